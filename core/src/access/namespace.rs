//! Rules of namespaces: what their tasks may do.
//!
//! The leader checks a task when it is submitted. The leader and the worker check the task again
//! whenever a run starts, because the rules may have changed.

use serde::{Deserialize, Serialize};

use super::{AllowList, denied_error, image, is_plain_word};
use crate::access::egress::EgressRule;
use crate::error::{Rejection, StorageFault};
use crate::ids::DEFAULT_NAMESPACE;
use crate::tables::{Key, View, read_record};

/// Kinds of actions that rules can name.
pub const ACTION_KINDS: [&str; 7] =
    ["command", "http", "mail", "sample", "worker", "container", "kubernetes"];

/// Whether `user` means root: the name `root`, or any string that parses as the number 0. Aliases
/// for root are not detected here, because only a worker knows the users of its machine.
pub fn is_root(user: &str) -> bool {
    user == "root" || user.parse::<i64>() == Ok(0)
}

/// The parts of a task's action that are checked against the namespace's rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ActionSummary<'a> {
    /// Starts a process.
    Command {
        /// The user that the task wants to run as, if any.
        user: Option<&'a str>,
    },
    /// Sends an HTTP request.
    Http {
        /// Host of the parsed URL. Its resolved addresses are also checked when the connection is
        /// made; see [`NamespaceRules::egress_rule`].
        host: &'a str,
    },
    /// Sends a mail.
    Mail {
        /// Addresses of all recipients.
        to: &'a [&'a str],
    },
    /// Runs the sample action, which only sleeps.
    Sample,
    /// Runs on a worker that serves a named queue.
    Worker,
    /// Runs a container.
    Container {
        /// The container's image.
        image: &'a str,
    },
    /// Runs a Kubernetes Job.
    Kubernetes {
        /// The images that the Job's containers use.
        images: &'a [&'a str],
    },
}

/// The rules of a namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NamespaceRules {
    /// The kinds of actions that tasks may use; see [`ACTION_KINDS`].
    pub actions: AllowList,
    /// Users that a command may ask to run as. If a command names no user, the worker chooses the
    /// user. The value `any` does not include root.
    pub users: AllowList,
    /// Addresses that http tasks and webhooks may reach. If this is `None`, the default depends on
    /// whether commands are allowed.
    pub http: Option<EgressRule>,
    /// Domains to which tasks and notifications may send mail.
    pub mail_domains: AllowList,
    /// Maximum number of tasks in the namespace. A task counts if it has a name or has not ended
    /// yet. Dequeued tasks never count.
    pub tasks_max: Option<u64>,
    /// Images that containers and Kubernetes Jobs may use. An entry is an exact image
    /// (`ghcr.io/acme/backup:1.4`), a repository with any tag (`ghcr.io/acme/backup`), or a prefix
    /// (`ghcr.io/acme/`).
    pub images: AllowList,
    /// Maximum number of runs that may occupy worker slots at the same time. At this limit, the
    /// leader assigns no more of the namespace's runs.
    pub running_max: Option<u64>,
    /// Channels that are notified of a task's problems if the task names no channel itself. If this
    /// list is empty, the cluster's default channels are used.
    pub notify: Vec<String>,
    /// Maximum total size of the calls that wait, run or have failed. The default depends on the
    /// size of the nodes' disks.
    pub backlog_bytes_max: Option<u64>,
}

impl Default for NamespaceRules {
    /// The default rules allow everything, with one exception: a command may not choose the user
    /// that it runs as.
    fn default() -> Self {
        Self {
            actions: AllowList::ANY,
            users: AllowList::from_names::<String>([]),
            http: None,
            mail_domains: AllowList::ANY,
            tasks_max: None,
            images: AllowList::ANY,
            running_max: None,
            notify: Vec::new(),
            backlog_bytes_max: None,
        }
    }
}

/// The record of a namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Namespace {
    /// Rules.
    pub rules: NamespaceRules,
    /// Log index of the last change.
    pub generation: u64,
}

impl NamespaceRules {
    /// Reads the rules that apply to a namespace. If the namespace has no rules, it
    /// [inherits](Self::into_inherited) the rules of the namespace `default`. If `default` has no
    /// rules either, the built-in rules apply.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(view: &impl View, namespace: &str) -> Result<Self, StorageFault> {
        for name in [namespace, DEFAULT_NAMESPACE] {
            let record: Option<Namespace> = read_record(view, &Key::Namespace(name))?;
            if let Some(Namespace { rules, .. }) = record {
                return Ok(if name == namespace { rules } else { rules.into_inherited() });
            }
        }
        Ok(Self::default())
    }

    /// Converts the rules of the namespace `default` into the rules that other namespaces inherit.
    /// The allowed users are not inherited, because commands that run as the same user can read
    /// each other's data. An admin must allow users separately for each namespace.
    pub fn into_inherited(self) -> Self {
        Self { users: Self::default().users, ..self }
    }

    /// Whether commands may run as root. Root is allowed only if `users` lists it explicitly.
    pub fn allows_root(&self) -> bool {
        self.users.names().is_some_and(|users| users.iter().any(|user| is_root(user)))
    }

    /// Checks that these rules allow a task's action.
    ///
    /// # Errors
    /// Fails if a rule forbids the action. The error names the rule and says what it allows.
    pub fn check(&self, namespace: &str, action: ActionSummary<'_>) -> Result<(), Rejection> {
        let kind: &str = action.into();
        if !self.actions.allows(kind) {
            return Err(rule_error("the action", kind, &self.actions));
        }

        match action {
            ActionSummary::Command { user: Some(user) } => self.check_user(namespace, user),
            ActionSummary::Command { user: None } => Ok(()),
            ActionSummary::Http { host } => self.check_host(host),
            ActionSummary::Mail { to } => {
                for address in to {
                    self.check_recipient(address)?;
                }
                Ok(())
            }
            ActionSummary::Sample | ActionSummary::Worker => Ok(()),
            ActionSummary::Container { image } => self.check_images(&[image]),
            ActionSummary::Kubernetes { images } => self.check_images(images),
        }
    }

    /// Checks that a command may run as `user`. The error suggests the command that allows it.
    fn check_user(&self, namespace: &str, user: &str) -> Result<(), Rejection> {
        let wants_root = is_root(user);
        let is_allowed = if wants_root { self.allows_root() } else { self.users.allows(user) };
        if is_allowed {
            return Ok(());
        }
        let user = if wants_root { "root" } else { user };

        // The suggested command must also list the users that are already allowed, because
        // `--users` replaces the whole list.
        let users = match self.users.names() {
            Some(names) => {
                let names: Vec<&str> = names.iter().map(String::as_str).chain([user]).collect();
                let is_plain = names.iter().all(|name| is_plain_word(name));
                if is_plain { names.join(",") } else { "USER,…".to_owned() }
            }
            None => "root,USER,…".to_owned(),
        };

        let namespace = if is_plain_word(namespace) { namespace } else { "NS" };
        let refusal = format_refusal("the user", user, &self.users);
        Err(denied_error(format!(
            "{refusal}; an admin can allow it with `schedcli namespace set {namespace} --users \
             {users}`"
        )))
    }

    fn check_images(&self, images: &[&str]) -> Result<(), Rejection> {
        match images.iter().find(|image| !image::is_allowed(&self.images, image)) {
            None => Ok(()),
            Some(image) => Err(rule_error("the image", image, &self.images)),
        }
    }

    /// Checks the host of an HTTP task or webhook, if the host is an IP address. For a host name,
    /// the resolved addresses are checked later, when the connection is made.
    ///
    /// # Errors
    /// Fails if the address is forbidden. The error names the rule.
    pub fn check_host(&self, host: &str) -> Result<(), Rejection> {
        self.egress_rule().check_host(host).map_err(|error| denied_error(error.to_string()))
    }

    /// Checks that mail may be sent to `address`.
    ///
    /// # Errors
    /// Fails if the domain is not allowed. The error lists the allowed domains.
    pub fn check_recipient(&self, address: &str) -> Result<(), Rejection> {
        // Do not trust the domain if the local part contains `%` or `!`, because mail relays
        // forward `ann%other.org@example.org` and `other.org!ann@example.org` to `other.org`.
        let domain = match address.rsplit_once('@') {
            Some((local, domain)) if !local.contains(['%', '!']) => domain,
            _ => address,
        };

        if self.mail_domains.allows(&domain.to_ascii_lowercase()) {
            return Ok(());
        }
        Err(rule_error("mails to", domain, &self.mail_domains))
    }

    /// Returns the rule for the addresses that HTTP tasks and webhooks may reach. If the namespace
    /// allows commands, the default includes private addresses, because a command could connect to
    /// them anyway.
    pub fn egress_rule(&self) -> EgressRule {
        match &self.http {
            Some(rule) => rule.clone(),
            None if self.actions.allows("command") => EgressRule::PRIVATE,
            None => EgressRule::PUBLIC,
        }
    }

    /// Checks new rules.
    pub(crate) fn validate(&self) -> Result<(), Rejection> {
        crate::alerts::channel::check_names(&self.notify)
            .map_err(|message| Rejection::invalid("notify", message))?;
        for (field, list) in [
            ("actions", &self.actions),
            ("users", &self.users),
            ("mail_domains", &self.mail_domains),
            ("images", &self.images),
        ] {
            list.check(field)?;
        }

        let mut actions = self.actions.names().into_iter().flatten();
        if let Some(unknown) = actions.find(|action| !ACTION_KINDS.contains(&action.as_str())) {
            let known = ACTION_KINDS.join(", ");
            let message = format!("{unknown:?} is not an action; expected one of {known}");
            return Err(Rejection::invalid("actions", message));
        }

        let is_valid =
            |domain: &str| !domain.contains('@') && domain.to_ascii_lowercase() == domain;
        let mut domains = self.mail_domains.names().into_iter().flatten();
        if let Some(domain) = domains.find(|domain| !is_valid(domain)) {
            let message = format!(
                "{domain:?} is not a domain in lower case; expected for example example.org"
            );
            return Err(Rejection::invalid("mail_domains", message));
        }

        if let Some(rule) = &self.http {
            rule.validate()?;
        }
        Ok(())
    }
}

/// Returns the rejection of a name that a rule does not allow, with the command that changes rules.
fn rule_error(kind: &str, name: &str, allowed: &AllowList) -> Rejection {
    let refusal = format_refusal(kind, name, allowed);
    denied_error(format!(
        "{refusal}; an admin of the cluster can allow it with `schedcli namespace set`"
    ))
}

/// Formats the error message for a name that a rule does not allow. The message also lists the
/// allowed names.
fn format_refusal(kind: &str, name: &str, allowed: &AllowList) -> String {
    let others = match allowed.names() {
        None => ", which `any` does not include".to_owned(),
        Some(names) if names.is_empty() => " or any other".to_owned(),
        Some(_) => format!(", only {allowed}"),
    };
    format!("the namespace does not allow {kind} {name:?}{others}")
}
