//! Converts access tokens, namespace rules, secrets and audit log lines between wire messages and
//! `sched-core` types.
//!
//! An *allow list* is a set of permitted names, or permits every name. On the wire, an absent list
//! normally permits every name, and an empty list permits none. Where an absent list means
//! something else, the list is *explicit*: it permits every name by containing only [`ANY_NAME`].

use bytes::Bytes;
use sched_core::access::egress::EgressRule;
use sched_core::access::{
    AccessToken, AllowList, AuditLine, AuditObject, AuditOutcome, Grant, Namespace, NamespaceRules,
    NewToken, Principal, Provider, Refusal, Rights, Role, Secret, SignOnRule, TokenExchangeTerms,
};
use sched_core::api_method::ApiMethod;
use sched_core::tables::AuditLogPart;
use sched_core::{Rejection, Timestamp, limits};

use crate::v1;

/// Returns the wire form of an allow list, which is `None` if the list allows every name.
pub fn allow_list_to_wire(list: &AllowList) -> Option<v1::AllowList> {
    let names = list.names()?.iter().cloned().collect();
    Some(v1::AllowList { names })
}

/// Reads an allow list. An absent list allows every name.
///
/// # Errors
/// Fails if the list has too many names.
pub fn allow_list_from_wire(
    field: &str,
    list: Option<v1::AllowList>,
) -> Result<AllowList, Rejection> {
    let Some(v1::AllowList { names }) = list else {
        return Ok(AllowList::ANY);
    };

    let max = limits::ALLOW_LIST_NAMES_MAX;
    if names.len() > max {
        let message = format!("{} names given, at most {max}", names.len());
        return Err(Rejection::invalid(field, message));
    }
    Ok(AllowList::from_names(names))
}

/// The wildcard name. An allow list that contains only this name allows everything. The wildcard is
/// needed for fields in which an absent list does not mean "allow everything".
pub const ANY_NAME: &str = "any";

/// Reads an allow list in which the single entry [`ANY_NAME`] allows everything. Returns `None` if
/// the list is absent.
///
/// # Errors
/// Fails if the list has too many names.
pub fn explicit_allow_list_from_wire(
    field: &str,
    list: Option<v1::AllowList>,
) -> Result<Option<AllowList>, Rejection> {
    match list {
        None => Ok(None),
        Some(list) if list.names == [ANY_NAME] => Ok(Some(AllowList::ANY)),
        Some(list) => allow_list_from_wire(field, Some(list)).map(Some),
    }
}

/// Replaces an absent allow list with a list that contains only [`ANY_NAME`], which explicitly
/// allows everything.
pub fn explicit_allow_list(list: Option<v1::AllowList>) -> Option<v1::AllowList> {
    let names = vec![ANY_NAME.to_owned()];
    list.or(Some(v1::AllowList { names }))
}

/// Returns the wire form of the rules of a namespace.
pub fn rules_to_wire(rules: &NamespaceRules) -> v1::NamespaceRules {
    v1::NamespaceRules {
        actions: allow_list_to_wire(&rules.actions),
        users: explicit_allow_list(allow_list_to_wire(&rules.users)),
        http: rules.http.as_ref().map(ToString::to_string),
        mail_domains: allow_list_to_wire(&rules.mail_domains),
        tasks_max: rules.tasks_max,
        running_max: rules.running_max,
        backlog_bytes_max: rules.backlog_bytes_max,
        notify: rules.notify.clone(),
        images: allow_list_to_wire(&rules.images),
    }
}

/// Reads the rules of a namespace.
///
/// # Errors
/// Fails if a list has too many names, or `http` cannot be parsed.
pub fn rules_from_wire(rules: v1::NamespaceRules) -> Result<NamespaceRules, Rejection> {
    let actions = allow_list_from_wire("actions", rules.actions)?;
    // An absent list of users means the default, which allows no user rather than all.
    let users = explicit_allow_list_from_wire("users", rules.users)?;
    let http = rules
        .http
        .map(|text| text.parse::<EgressRule>())
        .transpose()
        .map_err(|message| Rejection::invalid("http", message))?;

    Ok(NamespaceRules {
        actions,
        users: users.unwrap_or(NamespaceRules::default().users),
        http,
        mail_domains: allow_list_from_wire("mail_domains", rules.mail_domains)?,
        tasks_max: rules.tasks_max,
        running_max: rules.running_max,
        backlog_bytes_max: rules.backlog_bytes_max,
        notify: rules.notify.clone(),
        images: allow_list_from_wire("images", rules.images)?,
    })
}

/// Returns the wire form of a namespace.
pub fn namespace_to_wire(name: &str, namespace: &Namespace) -> v1::Namespace {
    v1::Namespace {
        name: name.to_owned(),
        rules: Some(rules_to_wire(&namespace.rules)),
        generation: namespace.generation,
        ..v1::Namespace::default()
    }
}

/// Reads the hash of a token's secret.
///
/// # Errors
/// Fails if the hash is not 32 bytes long.
pub fn secret_hash_from_wire(hash: &[u8]) -> Result<[u8; 32], Rejection> {
    hash.try_into().map_err(|_| {
        let message =
            format!("has {} bytes; expected the SHA-256 of the secret, 32 bytes", hash.len());
        Rejection::invalid("secret_sha256", message)
    })
}

/// Reads a role, and the namespaces and tasks that it is limited to. If the role is `runner` and
/// the request lists tasks but no namespaces, the namespace is `default`, as in all other
/// requests.
fn grant_from_wire(
    role: &str,
    namespaces: Option<v1::AllowList>,
    tasks: Option<v1::AllowList>,
) -> Result<Grant, Rejection> {
    let role: Role = role.parse().map_err(|message| Rejection::invalid("role", message))?;
    let namespaces = match namespaces {
        None if tasks.is_some() && role == Role::Runner => AllowList::from_names(["default"]),
        namespaces => allow_list_from_wire("namespaces", namespaces)?,
    };
    let tasks = allow_list_from_wire("tasks", tasks)?;
    Ok(Grant { role, namespaces, tasks })
}

fn describe_grant(Grant { role, namespaces, tasks }: &Grant) -> String {
    if tasks.is_any() {
        format!("{role} in {namespaces}")
    } else {
        format!("{role} of {tasks} in {namespaces}")
    }
}

/// Reads an identity provider and its name. A rule that is given twice counts once.
///
/// # Errors
/// Fails if a role is unknown, or a list has too many names.
pub fn provider_from_wire(wire: v1::Provider) -> Result<(String, Provider), Rejection> {
    let mut rules = Vec::new();
    for wire_rule in wire.rules {
        let grant = grant_from_wire(&wire_rule.role, wire_rule.namespaces, wire_rule.tasks)?;
        let rule = SignOnRule { claims: wire_rule.claims, grant };
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }

    let provider = Provider {
        issuer: wire.issuer,
        client_id: wire.client_id,
        scopes: wire.scopes,
        trust_email: wire.trust_email,
        rules,
        generation: wire.generation,
    };
    Ok((wire.name, provider))
}

/// Returns the wire form of an identity provider. `has_client_secret` and `redirect_url` stay
/// unset, because the stored record does not contain them.
pub fn provider_to_wire(name: String, provider: Provider) -> v1::Provider {
    v1::Provider {
        name,
        issuer: provider.issuer,
        client_id: provider.client_id,
        scopes: provider.scopes,
        trust_email: provider.trust_email,
        rules: provider.rules.into_iter().map(sign_on_rule_to_wire).collect(),
        generation: provider.generation,
        ..v1::Provider::default()
    }
}

fn sign_on_rule_to_wire(SignOnRule { claims, grant }: SignOnRule) -> v1::SignOnRule {
    v1::SignOnRule {
        claims,
        role: grant.role.to_string(),
        namespaces: allow_list_to_wire(&grant.namespaces),
        tasks: allow_list_to_wire(&grant.tasks),
    }
}

/// Reads a request to create a token.
///
/// # Errors
/// Fails if the role is unknown, the hash is invalid, or a list has too many names. `apply` does
/// all other checks.
pub fn new_token_from_wire(request: v1::CreateTokenRequest) -> Result<NewToken, Rejection> {
    // A token with `uses` is not used directly. It is exchanged that many times for a personal
    // token, or used by a node to join the cluster.
    let exchange = request.uses.map(|uses_left| TokenExchangeTerms {
        uses_left,
        lifetime_ms: request.personal_lifetime_ms,
    });
    if exchange.is_none() && request.personal_lifetime_ms.is_some() {
        let message = "is only for tokens that are exchanged for personal ones; set uses, too";
        return Err(Rejection::invalid("personal_lifetime", message));
    }

    let hash = secret_hash_from_wire(&request.secret_sha256)?;
    let workers = allow_list_from_wire("workers", request.workers)?;
    let queues = allow_list_from_wire("queues", request.queues)?;
    let labels = allow_list_from_wire("labels", request.labels)?;
    let grant = grant_from_wire(&request.role, request.namespaces, request.tasks)?;

    Ok(NewToken {
        name: request.name,
        hash,
        rights: Rights { workers, queues, labels, ..grant.into() },
        exchange,
        lifetime_ms: request.lifetime_ms,
        requests_per_second_max: request.requests_per_second_max,
    })
}

/// Returns the wire form of a token, without its hash.
pub fn token_to_wire(id: u64, token: &AccessToken) -> v1::AccessToken {
    let rights = &token.rights;
    let person =
        token.person.as_ref().map(|person| format!("{}:{}", person.provider, person.subject));

    v1::AccessToken {
        id,
        name: token.name.clone(),
        role: rights.role.to_string(),
        namespaces: allow_list_to_wire(&rights.namespaces),
        tasks: allow_list_to_wire(&rights.tasks),
        person,
        more_roles: rights.more.iter().map(describe_grant).collect(),
        workers: allow_list_to_wire(&rights.workers),
        queues: allow_list_to_wire(&rights.queues),
        labels: allow_list_to_wire(&rights.labels),
        uses_left: token.exchange.map(|exchange| exchange.uses_left),
        expires_at_unix_ms: token.expires_at.map(Timestamp::as_millis),
        created_at_unix_ms: token.created_at.as_millis(),
        by: token.by.clone(),
        last_used_unix_ms: token.last_used.map(Timestamp::as_millis),
        requests_per_second_max: token.requests_per_second_max,
    }
}

/// Returns a secret's record without its value. `locked` means that the cluster has lost the key
/// that decrypts the secret.
pub fn secret_to_wire(
    namespace: &str,
    name: &str,
    secret: &Secret,
    locked: bool,
) -> v1::SecretInfo {
    v1::SecretInfo {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        version: secret.version,
        hosts: allow_list_to_wire(&secret.hosts),
        changed_at_unix_ms: secret.changed_at.as_millis(),
        by: secret.by.clone(),
        locked,
    }
}

/// Returns the wire form of a line of the audit log.
pub fn audit_line_to_wire(log: AuditLogPart, number: u64, line: &AuditLine) -> v1::AuditLine {
    let part = match log {
        AuditLogPart::Cluster => v1::AuditPart::Cluster,
        AuditLogPart::Tasks => v1::AuditPart::Tasks,
    };

    v1::AuditLine {
        part: part.into(),
        number,
        chain: line.chain.clone(),
        at_unix_ms: line.at.as_millis(),
        log_index: line.index,
        principal: line.principal.map(|principal| principal.to_string()).unwrap_or_default(),
        name: line.name.clone(),
        address: line.address.map(|address| address.to_string()).unwrap_or_default(),
        method: line.method.name().to_owned(),
        // On the wire, 0 rejections mean that the request was carried out.
        refused: match line.outcome {
            AuditOutcome::Done => 0,
            AuditOutcome::Refused(times) => times,
        },
        objects: line.objects.iter().map(ToString::to_string).collect(),
        object_codes: line.objects.iter().map(audit_object_to_wire).collect(),
        previous_sha256: Bytes::copy_from_slice(&line.previous),
    }
}

fn audit_object_to_wire(object: &AuditObject) -> v1::AuditObject {
    let ids = object.ids().iter().map(ToString::to_string).collect();
    v1::AuditObject { code: object.code().to_owned(), ids }
}

/// Converts a record of rejected requests to its wire form.
pub fn refusal_to_wire(refusal: &Refusal) -> v1::RefusedRequests {
    let (token, key_epoch) = match refusal.principal {
        Some(Principal::Token(id)) => (Some(id), None),
        Some(Principal::Key { epoch }) => (None, Some(epoch)),
        Some(Principal::Leader) | None => (None, None),
    };

    v1::RefusedRequests {
        token,
        key_epoch,
        address: refusal.address.map(|address| address.to_string()).unwrap_or_default(),
        method: refusal.method.name().to_owned(),
        times: refusal.times,
    }
}

/// Reads a node's report about rejected requests. Returns `None` if the report names a method that
/// only a newer release knows.
pub fn refusal_from_wire(refused: &v1::RefusedRequests) -> Option<Refusal> {
    let key = refused.key_epoch.map(|epoch| Principal::Key { epoch });
    Some(Refusal {
        principal: refused.token.map(Principal::Token).or(key),
        address: refused.address.parse().ok(),
        method: ApiMethod::from_name(&refused.method)?,
        times: refused.times,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> v1::CreateTokenRequest {
        v1::CreateTokenRequest {
            name: "ann".into(),
            secret_sha256: vec![7; 32].into(),
            role: "worker".into(),
            queues: Some(v1::AllowList { names: vec!["images".into()] }),
            ..v1::CreateTokenRequest::default()
        }
    }

    #[test]
    fn namespace_rules_round_trip() {
        let rules = NamespaceRules {
            actions: AllowList::from_names(["http", "worker"]),
            http: Some("public, 10.1.0.0/16".parse().unwrap()),
            tasks_max: Some(7),
            running_max: Some(3),
            backlog_bytes_max: Some(4096),
            notify: vec!["ops".to_owned()],
            images: AllowList::from_names(["alpine"]),
            ..NamespaceRules::default()
        };
        for rules in [rules, NamespaceRules::default()] {
            assert_eq!(rules_from_wire(rules_to_wire(&rules)), Ok(rules));
        }
    }

    #[test]
    fn a_token_is_read_with_its_limits() {
        let token = new_token_from_wire(request()).unwrap();
        assert_eq!((token.hash, token.exchange), ([7; 32], None));
        assert!(token.rights.queues.allows("images") && !token.rights.queues.allows("mails"));
        assert!(token.rights.namespaces.is_any());
    }

    #[test]
    fn invalid_token_request_error_names_the_field() {
        type InvalidateRequestFn = fn(&mut v1::CreateTokenRequest);
        let table: [(&str, InvalidateRequestFn); 4] = [
            ("secret_sha256", |request| request.secret_sha256 = vec![7; 31].into()),
            ("role", |request| request.role = "root".into()),
            ("personal_lifetime", |request| request.personal_lifetime_ms = Some(1)),
            ("labels", |request| {
                let names = (0..=limits::ALLOW_LIST_NAMES_MAX).map(|n| n.to_string()).collect();
                request.labels = Some(v1::AllowList { names });
            }),
        ];
        for (expected, spoil) in table {
            let mut request = request();
            spoil(&mut request);
            match new_token_from_wire(request) {
                Err(Rejection::Invalid { field, .. }) => assert_eq!(field, expected),
                other => panic!("{expected}: {other:?}"),
            }
        }

        let http = Some("everything".to_owned());
        let rules = v1::NamespaceRules { http, ..v1::NamespaceRules::default() };
        assert!(rules_from_wire(rules).is_err());
    }

    #[test]
    fn refused_call_records_round_trip() {
        for principal in [None, Some(Principal::Token(3)), Some(Principal::Key { epoch: 1 })] {
            let refusal = Refusal {
                principal,
                address: Some([10, 0, 0, 1].into()),
                method: ApiMethod::Submit,
                times: 9,
            };
            assert_eq!(refusal_from_wire(&refusal_to_wire(&refusal)), Some(refusal));
        }
        assert_eq!(refusal_from_wire(&v1::RefusedRequests::default()), None);
    }
}
