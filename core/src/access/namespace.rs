//! Rules of namespaces: what their tasks may do.
//!
//! The leader checks a task when it is submitted. Leader and worker check it again at each start, because the rules may be newer.

use super::{AllowList, denied_error, image, is_plain_word};
use crate::access::egress::EgressRule;
use crate::error::{Rejection, StorageFault};
use crate::ids::DEFAULT_NAMESPACE;
use crate::tables::{Key, View, read_record};
use serde::{Deserialize, Serialize};

/// Kinds of actions that rules can name.
pub const ACTION_KINDS: [&str; 7] = ["command", "http", "mail", "sample", "worker", "container", "kubernetes"];

/// Whether a user is root, by name or by a spelling of the number 0. Only a worker knows the other names that its machine has for root.
pub fn is_root(user: &str) -> bool {
    user == "root" || user.parse::<i64>() == Ok(0)
}

/// What a task does, as far as the rules of its namespace concern it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ActionSummary<'a> {
    /// Starts a process.
    Command {
        /// User that the task names.
        user: Option<&'a str>,
    },
    /// Sends an HTTP request.
    Http {
        /// Host, as the URL parser returns it. The code that dials it checks its addresses, too: see [`NamespaceRules::egress_rule`].
        host: &'a str,
    },
    /// Sends a mail.
    Mail {
        /// Addresses of all recipients.
        to: &'a [&'a str],
    },
    /// Sleeps.
    Sample,
    /// Runs on a worker of a queue.
    Worker,
    /// Runs a container.
    Container {
        /// Its image.
        image: &'a str,
    },
    /// Runs a Kubernetes Job.
    Kubernetes {
        /// Images of its containers.
        images: &'a [&'a str],
    },
}

/// The rules of a namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NamespaceRules {
    /// Kinds of actions, see [`ACTION_KINDS`].
    pub actions: AllowList,
    /// Users that commands may name. Without a name, they run as the user that the worker chooses. `any` does not include root.
    pub users: AllowList,
    /// Addresses that http tasks and webhooks may reach. Without a value, the default depends on whether commands are allowed.
    pub http: Option<EgressRule>,
    /// Domains to which mails may go, of tasks and notifications.
    pub mail_domains: AllowList,
    /// Maximum number of tasks that have a name or have not ended. Dequeued ones do not count.
    pub tasks_max: Option<u64>,
    /// Images that containers and Jobs may have: `ghcr.io/acme/backup:1.4`, `ghcr.io/acme/backup` with any tag, or all below
    /// `ghcr.io/acme/`.
    pub images: AllowList,
    /// Maximum number of runs that have a slot. The leader assigns no further ones.
    pub running_max: Option<u64>,
    /// Channels for the problems of tasks that name none. If it is empty, the default channels of the cluster get them.
    pub notify: Vec<String>,
}

impl Default for NamespaceRules {
    /// Everything is allowed, except that commands choose their user.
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
    /// Reads the rules that apply to a namespace: its own, those that it [inherits](Self::into_inherited) from `default`, or the built-in
    /// ones.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn read(view: &impl View, namespace: &str) -> Result<Self, StorageFault> {
        for name in [namespace, DEFAULT_NAMESPACE] {
            let found: Option<Namespace> = read_record(view, &Key::Namespace(name))?;
            if let Some(found) = found {
                let rules = found.rules;
                return Ok(if name == namespace { rules } else { rules.into_inherited() });
            }
        }
        Ok(Self::default())
    }

    /// Returns the rules of `default` as they apply to another namespace: without users. Commands of one user can read each other, so an
    /// admin allows users for each namespace.
    pub fn into_inherited(self) -> Self {
        Self { users: Self::default().users, ..self }
    }

    /// Whether commands may run as root: only if the list of users names it.
    pub fn allows_root(&self) -> bool {
        self.users.names().into_iter().flatten().any(|user| is_root(user))
    }

    /// Checks what a task of a namespace does.
    ///
    /// # Errors
    /// Names the rule, and what it allows.
    pub fn check(&self, namespace: &str, activity: ActionSummary<'_>) -> Result<(), Rejection> {
        let kind: &str = activity.into();
        if !self.actions.allows(kind) {
            return Err(denied_error(format_refusal("the action", kind, &self.actions)));
        }
        match activity {
            ActionSummary::Command { user } => user.map_or(Ok(()), |user| self.check_user(namespace, user)),
            ActionSummary::Http { host } => self.check_host(host),
            ActionSummary::Mail { to } => to.iter().try_for_each(|to| self.check_recipient(to)),
            ActionSummary::Sample | ActionSummary::Worker => Ok(()),
            ActionSummary::Container { image } => self.check_images(&[image]),
            ActionSummary::Kubernetes { images } => self.check_images(images),
        }
    }

    fn check_user(&self, namespace: &str, user: &str) -> Result<(), Rejection> {
        let (user, is_allowed) =
            if is_root(user) { ("root", self.allows_root()) } else { (user, self.users.allows(user)) };
        if is_allowed {
            return Ok(());
        }
        // `--users` replaces the list, so the command repeats it.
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
            "{refusal}; an admin can allow it with `schedcli namespace set {namespace} --users {users}`"
        )))
    }

    fn check_images(&self, images: &[&str]) -> Result<(), Rejection> {
        match images.iter().find(|image| !image::is_allowed(&self.images, image)) {
            None => Ok(()),
            Some(image) => Err(denied_error(format_refusal("the image", image, &self.images))),
        }
    }

    /// Checks the host of an http task or webhook, if it is an address. The code that dials a name checks each of its addresses.
    ///
    /// # Errors
    /// Names the rule that forbids the address.
    pub fn check_host(&self, host: &str) -> Result<(), Rejection> {
        self.egress_rule().check_host(host).map_err(|e| denied_error(e.to_string()))
    }

    /// Checks the address of a recipient.
    ///
    /// # Errors
    /// Names the allowed domains.
    pub fn check_recipient(&self, address: &str) -> Result<(), Rejection> {
        // Relays pass `ann%other.org@example.org` and `other.org!ann@example.org` on to the other domain.
        let domain = match address.rsplit_once('@') {
            Some((local, domain)) if !local.contains(['%', '!']) => domain,
            _ => address,
        };
        if self.mail_domains.allows(&domain.to_ascii_lowercase()) {
            return Ok(());
        }
        Err(denied_error(format_refusal("mails to", domain, &self.mail_domains)))
    }

    /// Returns the addresses that http tasks and webhooks may reach. Commands can connect to private addresses anyway, so these are allowed
    /// by default where commands are.
    pub fn egress_rule(&self) -> EgressRule {
        let default = || {
            if self.actions.allows("command") { EgressRule::PRIVATE } else { EgressRule::PUBLIC }
        };
        self.http.clone().unwrap_or_else(default)
    }

    /// Checks new rules.
    pub(crate) fn validate(&self) -> Result<(), Rejection> {
        crate::alerts::channel::check_names(&self.notify).map_err(|problem| Rejection::invalid("notify", problem))?;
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
            return Err(Rejection::invalid(
                "actions",
                format!("{unknown:?} is not an action; expected one of {}", ACTION_KINDS.join(", ")),
            ));
        }
        let mut domains = self.mail_domains.names().into_iter().flatten();
        if let Some(domain) = domains.find(|domain| domain.contains('@') || domain.to_ascii_lowercase() != **domain) {
            return Err(Rejection::invalid(
                "mail_domains",
                format!("{domain:?} is not a domain in lower case; expected for example example.org"),
            ));
        }
        self.http.as_ref().map_or(Ok(()), EgressRule::validate)
    }
}

/// Says that a rule does not allow a name, and which names it allows.
fn format_refusal(what: &str, given: &str, allowed: &AllowList) -> String {
    let others = match allowed.names() {
        None => ", which `any` does not include".to_owned(),
        Some(names) if names.is_empty() => " or any other".to_owned(),
        Some(_) => format!(", only {allowed}"),
    };
    format!("the namespace does not allow {what} {given:?}{others}")
}
