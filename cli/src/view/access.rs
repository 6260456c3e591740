//! Formats logins, tokens, namespace rules, secrets, cluster keys and the audit log.

use sched_proto::show::Instant;
use sched_proto::v1;
use serde::Serialize;

use super::{format_key_values, or_dash};
use crate::table::Table;

/// A cluster that the user has logged in to.
#[derive(Serialize, Debug)]
pub(crate) struct ContextView {
    pub(crate) name: String,
    pub(crate) current: bool,
    pub(crate) endpoints: Vec<String>,
    /// The fingerprint of the cluster.
    pub(crate) cluster: String,
    pub(crate) token_id: u64,
}

/// Formats the user's saved logins as a table.
pub(crate) fn format_context_table(contexts: &[ContextView]) -> String {
    Table::format(["NAME", "CURRENT", "CLUSTER", "TOKEN", "ENDPOINTS"], contexts, |context| {
        [
            context.name.clone(),
            if context.current { "yes" } else { "no" }.to_owned(),
            context.cluster.clone(),
            context.token_id.to_string(),
            context.endpoints.join(","),
        ]
    })
}

/// Formats an allow list as `any`, `none`, or names separated by commas.
fn format_allow_list(list: Option<&v1::AllowList>) -> String {
    match list.map(|list| &list.names) {
        None => "any".to_owned(),
        Some(names) if names.is_empty() => "none".to_owned(),
        Some(names) => names.join(","),
    }
}

/// Lists tokens.
pub(crate) fn format_token_table(tokens: &[v1::AccessToken]) -> String {
    let header = [
        "ID",
        "NAME",
        "ROLE",
        "NAMESPACES",
        "EXPIRES",
        "USES LEFT",
        "LAST USED",
        "CREATED BY",
        "LIMITS",
    ];
    Table::format(header, tokens, |token| {
        let expires = match token.expires_at_unix_ms {
            Some(unix_ms) => Instant::from(unix_ms).to_string(),
            None => "never".to_owned(),
        };

        // Show only the date, because the cluster records only the day on which a token was last
        // used.
        let last_used = token.last_used_unix_ms.map(|unix_ms| Instant::from(unix_ms).to_string());
        let last_used_date = last_used.map(|instant| format!("{instant:.10}"));

        [
            token.id.to_string(),
            token.name.clone(),
            token.role.clone(),
            format_allow_list(token.namespaces.as_ref()),
            expires,
            or_dash(token.uses_left),
            or_dash(last_used_date),
            or_dash(Some(&token.by)),
            or_dash(Some(format_token_limits(token))),
        ]
    })
}

/// Formats a token's allow lists, further roles and rate limit.
fn format_token_limits(token: &v1::AccessToken) -> String {
    let allow_lists = [
        ("tasks", &token.tasks),
        ("workers", &token.workers),
        ("queues", &token.queues),
        ("labels", &token.labels),
    ];

    let mut limits = Vec::new();
    for (subject, list) in allow_lists {
        if list.is_some() {
            limits.push(format!("{subject} {}", format_allow_list(list.as_ref())));
        }
    }
    for role in &token.more_roles {
        limits.push(format!("also {role}"));
    }
    if let Some(rate) = token.requests_per_second_max {
        limits.push(format!("{rate} requests/s"));
    }
    limits.join("; ")
}

/// Shows an identity provider and its rules.
pub(crate) fn format_provider(provider: &v1::Provider) -> String {
    let secret = if provider.has_client_secret { "with" } else { "without" };
    let settings = format_key_values(&[
        ("provider", Some(provider.name.clone())),
        ("issuer", Some(provider.issuer.clone())),
        ("client", Some(format!("{}, {secret} a secret", provider.client_id))),
        ("redirect address", Some(provider.redirect_url.clone())),
        ("scopes", Some(provider.scopes.join(", "))),
        ("email", provider.trust_email.then(|| "trusted".to_owned())),
    ]);
    if provider.rules.is_empty() {
        return format!("{settings}\nNobody gets in yet: add a rule with `schedcli sso allow`.\n");
    }

    let table = Table::format(["CLAIMS", "ROLE", "NAMESPACES", "TASKS"], &provider.rules, |rule| {
        let claims = sched_core::text::format_pairs(&rule.claims);
        [
            claims.join(" "),
            rule.role.clone(),
            format_allow_list(rule.namespaces.as_ref()),
            format_allow_list(rule.tasks.as_ref()),
        ]
    });
    format!("{settings}\n{table}")
}

/// Lists rules of namespaces.
pub(crate) fn format_namespace_table(namespaces: &[v1::Namespace]) -> String {
    let format_limit =
        |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());

    let header = [
        "NAME",
        "ACTIONS",
        "USERS",
        "HTTP",
        "MAIL DOMAINS",
        "IMAGES",
        "TASKS MAX",
        "RUNNING MAX",
        "BACKLOG MAX",
        "USED",
        "NOTIFY",
    ];
    Table::format(header, namespaces, |namespace| {
        let rules = namespace.rules.clone().unwrap_or_default();
        [
            namespace.name.clone(),
            format_allow_list(rules.actions.as_ref()),
            format_allow_list(rules.users.as_ref()),
            rules.http.unwrap_or_else(|| "default".to_owned()),
            format_allow_list(rules.mail_domains.as_ref()),
            format_allow_list(rules.images.as_ref()),
            format_limit(rules.tasks_max),
            format_limit(rules.running_max),
            rules.backlog_bytes_max.map_or("default".into(), sched_proto::show::format_memory),
            format_quota_use(namespace),
            or_dash(Some(&rules.notify.join(","))),
        ]
    })
}

/// Shows how much of its quota a namespace uses, as in `12M of 64M`.
fn format_quota_use(namespace: &v1::Namespace) -> String {
    let used = namespace.used_bytes.map(sched_proto::show::format_approx_memory);
    let quota = namespace.quota_bytes.map(sched_proto::show::format_approx_memory);
    match (used, quota) {
        (Some(used), Some(quota)) => format!("{used} of {quota}"),
        (used, _) => or_dash(used.as_deref()),
    }
}

/// Lists secrets.
pub(crate) fn format_secret_table(secrets: &[v1::SecretInfo]) -> String {
    let header = ["NAMESPACE", "NAME", "VERSION", "HOSTS", "CHANGED", "BY", "STATE"];
    Table::format(header, secrets, |secret| {
        let state = if secret.locked { "LOCKED: set it again" } else { "ok" };
        [
            secret.namespace.clone(),
            secret.name.clone(),
            secret.version.to_string(),
            format_allow_list(secret.hosts.as_ref()),
            Instant::from(secret.changed_at_unix_ms).to_string(),
            or_dash(Some(&secret.by)),
            state.to_owned(),
        ]
    })
}

/// Shows the cluster keys, and the progress of an unfinished rotation.
pub(crate) fn format_cluster_keys(trust: &v1::TrustReply) -> String {
    let table = Table::format(["KEY", "FINGERPRINT"], &trust.keys, |key| {
        [key.epoch.to_string(), key.fingerprint.clone()]
    });
    let is_rotation_done = trust.waiting_for.is_empty() && trust.secrets_left == 0;
    if is_rotation_done {
        return table;
    }

    let nodes: Vec<String> = trust.waiting_for.iter().map(u64::to_string).collect();
    let progress = format_key_values(&[
        ("nodes without the newest key", Some(nodes.join(", "))),
        ("secrets to encrypt again", Some(trust.secrets_left.to_string())),
    ]);
    format!("{table}\n{progress}")
}

/// Lists lines of the audit log.
pub(crate) fn format_audit_table(lines: &[v1::AuditLine]) -> String {
    Table::format(["AT", "WHO", "FROM", "METHOD", "WHAT"], lines, |line| {
        let who = match (line.name.as_str(), line.principal.as_str()) {
            ("", "") => "-".to_owned(),
            (name, principal) => format!("{name} ({principal})"),
        };
        let refused = match line.refused {
            0 => String::new(),
            1 => " REFUSED once".to_owned(),
            times => format!(" REFUSED {times} times"),
        };

        [
            Instant::from(line.at_unix_ms).to_string(),
            who,
            or_dash(Some(&line.address)),
            format!("{}{refused}", line.method),
            line.objects.join(", "),
        ]
    })
}
