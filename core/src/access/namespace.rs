//! Rules of namespaces: what their tasks may do.
//!
//! The leader checks a task when it is submitted. Leader and worker check it again at each start, because the rules may be newer.

use super::{AllowList, denied_error, image};
use crate::codec::Kind;
use crate::egress::EgressRule;
use crate::error::{Rejection, StorageFault};
use crate::ids::DEFAULT_NAMESPACE;
use crate::tables::{Key, View, read_record};
use serde::{Deserialize, Serialize};

/// Kinds of actions that rules can name.
pub const ACTION_KINDS: [&str; 7] = ["command", "http", "mail", "sample", "worker", "container", "kubernetes"];

/// What a task does, as far as the rules of its namespace concern it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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

impl ActionSummary<'_> {
    fn kind(self) -> &'static str {
        match self {
            ActionSummary::Command { .. } => "command",
            ActionSummary::Http { .. } => "http",
            ActionSummary::Mail { .. } => "mail",
            ActionSummary::Sample => "sample",
            ActionSummary::Worker => "worker",
            ActionSummary::Container { .. } => "container",
            ActionSummary::Kubernetes { .. } => "kubernetes",
        }
    }
}

/// The rules of a namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NamespaceRules {
    /// Kinds of actions, see [`ACTION_KINDS`].
    pub actions: AllowList,
    /// Users that commands may name. Without a name, they run as the user that the node chooses; `root` is never allowed.
    pub users: AllowList,
    /// Addresses that http tasks and webhooks may reach. Without a value, the default depends on whether commands are allowed.
    pub http: Option<EgressRule>,
    /// Domains to which mails may go, of tasks and notifications.
    pub mail_domains: AllowList,
    /// Maximum number of tasks that have not ended.
    pub tasks_max: Option<u64>,
    /// Images that containers and Jobs may have: `ghcr.io/acme/backup:1.4`, `ghcr.io/acme/backup` with any tag, or all below `ghcr.io/acme/`.
    pub images: AllowList,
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
    /// Reads the rules that apply to a namespace: its own, those of `default`, or the built-in ones.
    ///
    /// # Errors
    /// When the tables cannot be read.
    pub fn read(view: &impl View, namespace: &str) -> Result<Self, StorageFault> {
        for name in [namespace, DEFAULT_NAMESPACE] {
            let found: Option<Namespace> = read_record(view, &Key::Namespace(name), Kind::Namespace)?;
            if let Some(found) = found {
                return Ok(found.rules);
            }
        }
        Ok(Self::default())
    }

    /// Checks what a task does.
    ///
    /// # Errors
    /// Names the rule, and what it allows.
    pub fn check(&self, activity: ActionSummary<'_>) -> Result<(), Rejection> {
        let refuse = |rule: &str, given: &str, allowed: &AllowList| {
            Err(denied_error(format!(
                "the namespace does not allow the {rule} {given:?}, only {allowed}"
            )))
        };
        let kind = activity.kind();
        if !self.actions.allows(kind) {
            return refuse("action", kind, &self.actions);
        }
        match activity {
            ActionSummary::Command { user } => match user {
                Some("root" | "0") => Err(denied_error("commands never run as root; name another user, or none")),
                Some(user) if !self.users.allows(user) => refuse("user", user, &self.users),
                _ => Ok(()),
            },
            ActionSummary::Http { host } => self.check_host(host),
            ActionSummary::Mail { to } => to.iter().try_for_each(|to| self.check_recipient(to)),
            ActionSummary::Sample | ActionSummary::Worker => Ok(()),
            ActionSummary::Container { image } => self.check_images(&[image]),
            ActionSummary::Kubernetes { images } => self.check_images(images),
        }
    }

    fn check_images(&self, images: &[&str]) -> Result<(), Rejection> {
        match images.iter().find(|image| !image::is_allowed(&self.images, image)) {
            None => Ok(()),
            Some(image) => Err(denied_error(format!(
                "the namespace does not allow the image {image:?}, only {}",
                self.images
            ))),
        }
    }

    /// Checks the host of an http task or webhook, if it is an address. The code that dials a name checks each of its addresses.
    ///
    /// # Errors
    /// Names the rule that forbids the address.
    pub fn check_host(&self, host: &str) -> Result<(), Rejection> {
        self.egress_rule()
            .check_host(host)
            .map_err(|e| denied_error(e.to_string()))
    }

    /// Checks the address of a recipient.
    ///
    /// # Errors
    /// Names the allowed domains.
    pub fn check_recipient(&self, address: &str) -> Result<(), Rejection> {
        let domain = address.rsplit_once('@').map_or(address, |(_, domain)| domain);
        if self.mail_domains.allows(&domain.to_ascii_lowercase()) {
            return Ok(());
        }
        Err(denied_error(format!(
            "the namespace does not allow mails to {domain:?}, only to {}",
            self.mail_domains
        )))
    }

    /// Returns the addresses that http tasks and webhooks may reach. Commands can connect to private addresses anyway, so these are allowed by
    /// default where commands are.
    pub fn egress_rule(&self) -> EgressRule {
        let default = || {
            if self.actions.allows("command") {
                EgressRule::PRIVATE
            } else {
                EgressRule::PUBLIC
            }
        };
        self.http.clone().unwrap_or_else(default)
    }

    /// Checks new rules.
    pub(crate) fn validate(&self) -> Result<(), Rejection> {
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
                format!(
                    "{unknown:?} is not an action; expected one of {}",
                    ACTION_KINDS.join(", ")
                ),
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
