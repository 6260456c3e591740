//! Access control: access tokens with roles, rules of namespaces, secrets, and the audit log.
//!
//! A caller authenticates with a token. The API layer compares the secret with the hash in the
//! token's record, and passes on the token's id: the [`Principal`] of the command. `apply` then
//! checks the caller's rights as they are at the command's position in the log. So a revocation
//! holds for every later command, whichever node has forwarded it. The same [`Access`] type
//! authorizes reads, using the view of the tables that the read uses.
//!
//! [`ApiMethod::permission`](crate::api_method::ApiMethod::permission) defines the permission that
//! each call requires. If a caller has no access to a namespace, its records appear not to exist.
//!
//! The API layer needs three things.
//! [`ApiMethod::from_name`](crate::api_method::ApiMethod::from_name) finds the call by its name.
//! [`Access::read`] says what a token may do, and [`Access::check_method`] checks that it may make
//! the call. [`Access::can_access_task`] decides which records the reply may contain. Before a task
//! is submitted and before it starts, [`NamespaceRules::check`] checks its action.
//!
//! Generating and comparing token secrets (`sched-trust`), rate limits and decryption are
//! implemented elsewhere, because they need randomness, clocks or keys.

mod allow_list;
mod audit;
mod audit_object;
pub mod egress;
mod image;
mod namespace;
mod provider;
mod refusals;
mod rights;
mod secret;
mod token;
mod trust;

use std::collections::{BTreeMap, BTreeSet};

pub use allow_list::AllowList;
pub use audit::{AuditLine, AuditOutcome, first_line_since};
pub use audit_object::{AuditObject, BackupContent};
pub use namespace::{ACTION_KINDS, ActionSummary, Namespace, NamespaceRules, is_root};
pub use provider::{Claims, Person, Provider, SignOnRule};
pub use refusals::{Refusal, RefusalCounter};
pub use rights::{Grant, Rights, Role};
pub use secret::{EncryptedValue, Secret};
use serde::{Deserialize, Serialize};
pub use token::{AccessToken, NewToken, TokenExchangeTerms};
pub use trust::ClusterKeyRecord;

use crate::api_method::ApiMethod;
use crate::error::{Rejection, StorageFault};
use crate::ids::{RequestKey, TaskId};
use crate::run::queue::{ACTION_KIND_QUEUE_PREFIX, NODE_QUEUE};
use crate::tables::{Key, SchedulerMetadata, View, read_record};
use crate::task::Task;
use crate::time::Timestamp;
use crate::workers::session::Session;

/// The caller of a command.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, strum::Display,
)]
pub enum Principal {
    /// The leader, for commands that it proposes on its own. A client's call never has this
    /// principal.
    #[strum(to_string = "leader")]
    Leader,
    /// A holder of the cluster key, who is an admin.
    #[strum(to_string = "key {epoch}")]
    Key {
        /// The key's epoch, see [`ClusterKeyRecord`].
        epoch: u32,
    },
    /// The holder of an access token, given by its id.
    #[strum(to_string = "token {0}")]
    Token(u64),
}

impl Principal {
    /// Returns the id under which a request key of this principal is stored. This is the token id,
    /// or 0 for the cluster key and the leader.
    ///
    /// Keys that begin with `outbox:` belong to their namespace, because any worker may repeat a
    /// row of an outbox, with any token.
    pub fn request_key_owner_id(self, request: &RequestKey) -> u64 {
        match self {
            _ if matches!(
                request,
                RequestKey::Caller { key, .. } if key.starts_with("outbox:")
            ) =>
            {
                0
            }
            Principal::Token(id) => id,
            Principal::Leader | Principal::Key { .. } => 0,
        }
    }
}

/// Name of the leader in the audit log.
const LEADER_NAME: &str = "leader";
/// User name given to every caller who authenticates with the cluster key.
const ADMIN_NAME: &str = "admin";

/// A caller and its rights, as read from the replicated state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Access {
    /// The principal.
    pub principal: Principal,
    /// Name of the caller's token, or an empty string for the leader. Several tokens can have the
    /// same name.
    pub name: String,
    /// The caller's rights.
    pub rights: Rights,
    /// Whether the caller has a one-time token, which can only be exchanged for a personal token or
    /// for cluster membership.
    pub is_exchange_only: bool,
}

impl Access {
    /// Reads a caller's rights. Token expiry is checked against the state machine's time, so a
    /// token does not expire while that time stands still.
    ///
    /// The inner error is the rejection to send to the caller if the token is unknown, revoked or
    /// expired.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(
        view: &impl View,
        principal: Principal,
    ) -> Result<Result<Self, Rejection>, StorageFault> {
        Self::read_at(view, principal, || Ok(SchedulerMetadata::read(view)?.now))
    }

    /// Reads a caller's rights at the time that `now` returns. `now` is called only if the token
    /// has an expiry time.
    pub(crate) fn read_at(
        view: &impl View,
        principal: Principal,
        now: impl FnOnce() -> Result<Timestamp, StorageFault>,
    ) -> Result<Result<Self, Rejection>, StorageFault> {
        match principal {
            Principal::Leader => Ok(Ok(Self::for_leader())),
            Principal::Key { epoch } => {
                let trust: ClusterKeyRecord = read_record(view, &Key::Trust)?.unwrap_or_default();
                Ok(if trust.accepts(epoch) {
                    Ok(Self::with_admin_rights(principal, ADMIN_NAME))
                } else {
                    Err(unauthenticated_error("the cluster key was replaced; use the new one"))
                })
            }
            Principal::Token(id) => {
                let token: Option<AccessToken> = read_record(view, &Key::AccessToken(id))?;
                Ok(match token {
                    None => Err(unauthenticated_error(format!(
                        "token {id} was revoked, or expired long ago; ask an admin for a new one"
                    ))),
                    Some(token) if token.expires_at.is_some() && token.is_expired(now()?) => {
                        Err(unauthenticated_error(format!(
                            "token {id} ({}) has expired; ask an admin for a new one",
                            token.name
                        )))
                    }
                    Some(token) => Ok(Self {
                        principal,
                        name: token.name,
                        rights: token.rights,
                        is_exchange_only: token.exchange.is_some(),
                    }),
                })
            }
        }
    }

    /// Returns the rights with which the leader's own commands run.
    pub(crate) fn for_leader() -> Self {
        Self::with_admin_rights(Principal::Leader, "")
    }

    fn with_admin_rights(principal: Principal, name: &str) -> Self {
        Self {
            principal,
            name: name.to_owned(),
            rights: Rights::from_role(Role::Admin),
            is_exchange_only: false,
        }
    }

    /// Checks that the principal may make a call, and that it has access to the namespace that the
    /// call names. If `namespace` is `None`, the calling code must check
    /// [`can_access_namespace`](Self::can_access_namespace) for each record.
    ///
    /// # Errors
    /// The error names the missing right.
    pub fn check_method(
        &self,
        method: ApiMethod,
        namespace: Option<&str>,
    ) -> Result<(), Rejection> {
        let name = &self.name;
        let Some(needed) = method.permission() else {
            return match self.principal {
                Principal::Leader => Ok(()),
                _ => Err(denied_error("only the leader itself can do this")),
            };
        };
        let role = self.rights.role;
        if self.is_exchange_only && !matches!(method, ApiMethod::Login | ApiMethod::Enter) {
            let command =
                if role == Role::Node { "schednode run --join" } else { "schedcli login" };
            return Err(denied_error(format!(
                "the token of {name:?} works only once, for `{command}`"
            )));
        }
        let refuse = |reason: String, role: Role| {
            let purpose = method.purpose();
            let command = self.token_creation_command(role, needed.everywhere);
            Err(denied_error(format!(
                "{name:?} cannot {purpose}, because it has {reason}; ask an admin for another \
                 token: `{command}`"
            )))
        };
        let fitting = || self.rights.grants().filter(|(role, ..)| role.includes(needed.role));
        let Some((role, namespaces, _)) = fitting().next() else {
            return refuse(format!("the role {role}"), needed.role);
        };
        if needed.everywhere && !namespaces.is_any() {
            return refuse(format!("access only to {namespaces}"), role);
        }
        match namespace {
            Some(namespace)
                if !fitting().any(|(_, namespaces, _)| namespaces.allows(namespace)) =>
            {
                self.check_namespace(namespace)?;
                refuse(format!("a lower role in namespace {namespace:?}"), needed.role)
            }
            _ => Ok(()),
        }
    }

    /// Removes the grants whose role is too low for `method`. After that, a handler only has to
    /// check namespaces and tasks, and can ignore roles.
    #[must_use]
    pub fn for_method(mut self, method: ApiMethod) -> Self {
        if let Some(needed) = method.permission().filter(|_| !self.rights.more.is_empty()) {
            let fitting = self.rights.grants().filter(|(role, ..)| role.includes(needed.role));
            let grants = fitting.map(|(role, namespaces, tasks)| Grant {
                role,
                namespaces: namespaces.clone(),
                tasks: tasks.clone(),
            });
            // If no grant has a sufficient role, keep the rights unchanged, because `check_method`
            // rejects the call anyway.
            self.rights = Rights::from_grants(grants).unwrap_or(self.rights);
        }
        self
    }

    /// Returns a `schedcli token create` command to suggest in an error message. The suggested
    /// token has the caller's name and the given `role`. It keeps the caller's namespaces, unless
    /// `everywhere` asks for all namespaces.
    fn token_creation_command(&self, role: Role, everywhere: bool) -> String {
        let name = Some(self.name.as_str()).filter(|name| is_plain_word(name));
        let command = format!("schedcli token create {} --role {role}", name.unwrap_or("NAME"));
        match self.rights.namespaces.names() {
            Some(names) if !everywhere && role != Role::Node => {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                let is_plain = names.iter().all(|name| is_plain_word(name));
                let names = if is_plain { names.join(",") } else { "NS,…".to_owned() };
                format!("{command} -n {names}")
            }
            _ => command,
        }
    }

    /// Checks that the principal has access to `namespace`.
    ///
    /// # Errors
    /// Fails if the principal's token has no access to the namespace.
    pub fn check_namespace(&self, namespace: &str) -> Result<(), Rejection> {
        if self.rights.reaches(namespace) {
            return Ok(());
        }
        let name = &self.name;
        let namespaces = self.rights.all_namespaces();
        Err(missing_right_error(&format!(
            "{name:?} has no access to namespace {namespace:?}, only to {namespaces}"
        )))
    }

    /// Whether the principal has access to all tasks in a namespace. Records that the principal
    /// cannot access must appear not to exist.
    pub fn can_access_namespace(&self, namespace: &str) -> bool {
        self.rights
            .grants()
            .any(|(_, namespaces, tasks)| namespaces.allows(namespace) && tasks.is_any())
    }

    /// Whether the principal has access to a task and its runs. This reads the task from the tables
    /// only if the token is limited to certain task names.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn can_access_task(
        &self,
        view: &impl View,
        namespace: &str,
        id: TaskId,
    ) -> Result<bool, StorageFault> {
        let has_all = self.can_access_namespace(namespace);
        if has_all || !self.rights.reaches(namespace) {
            return Ok(has_all);
        }
        let task: Option<Task> = read_record(view, &Key::Task(id))?;
        Ok(task
            .and_then(|task| task.spec.name)
            .is_some_and(|name| self.rights.has_role(Role::Viewer, namespace, Some(&name))))
    }

    /// Checks the name, queues and labels that a worker announces.
    ///
    /// # Errors
    /// Fails if the token does not allow the name, a queue or a label. The error reports the first
    /// violation.
    pub fn check_worker(
        &self,
        worker: &str,
        labels: &BTreeMap<String, String>,
        queues: &BTreeSet<String>,
    ) -> Result<(), Rejection> {
        let name = &self.name;
        let names = &self.rights.workers;
        let allowed = &self.rights.queues;
        if !names.allows_by_prefix(worker) {
            return Err(missing_right_error(&format!(
                "the token of {name:?} is for workers whose names begin with {names}, not for \
                 {worker:?}"
            )));
        }
        if queues.contains(NODE_QUEUE) && !matches!(self.principal, Principal::Key { .. }) {
            return Err(denied_error(format!(
                "the queue {NODE_QUEUE:?} is for the cluster itself; only the workers of nodes \
                 can serve it"
            )));
        }
        // A worker with the role `app` must not serve built-in actions, because workers for these
        // actions receive secrets. Without this check, an application could submit a task, run it
        // on its own worker, and so read secrets that are restricted to certain hosts.
        let is_built_in = |queue: &String| queue.starts_with(ACTION_KIND_QUEUE_PREFIX);
        if self.rights.role == Role::App && (queues.is_empty() || queues.iter().any(is_built_in)) {
            return Err(denied_error(format!(
                "the token of {name:?} has the role app, which serves only named queues; a \
                 worker for commands and other built-in actions needs the role worker"
            )));
        }
        if !allowed.is_any() && queues.is_empty() {
            return Err(missing_right_error(&format!(
                "the token of {name:?} is for workers of the queues {allowed}, and {worker:?} \
                 serves none"
            )));
        }
        if let Some(queue) = queues.iter().find(|queue| !allowed.allows(queue)) {
            return Err(missing_right_error(&format!(
                "the token of {name:?} is for the queues {allowed}, not for {queue:?}"
            )));
        }
        let allowed = &self.rights.labels;
        let is_allowed = |(label, value): &(&String, &String)| {
            allowed.is_any() || allowed.allows(label) || allowed.allows(&format!("{label}={value}"))
        };
        match labels.iter().find(|label| !is_allowed(label)) {
            Some((label, value)) => Err(missing_right_error(&format!(
                "the token of {name:?} is for the labels {allowed}, not for {label}={value}"
            ))),
            None => Ok(()),
        }
    }

    /// Whether the principal may resume a worker's session. The principal must either have opened
    /// the session, or have a token that would allow opening an identical session.
    pub(crate) fn can_resume_session(&self, session: &Session) -> bool {
        self.principal == session.principal
            || (self.rights.namespaces.is_superset_of(&session.namespaces)
                && self.check_worker(&session.worker, &session.labels, &session.queues).is_ok())
    }
}

/// Whether `name` can appear unquoted in a suggested shell command. Other names would look like
/// flags or need quoting, and quoting differs between shells.
pub(crate) fn is_plain_word(name: &str) -> bool {
    !name.starts_with('-') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c))
}

pub(crate) fn denied_error(problem: impl Into<String>) -> Rejection {
    Rejection::Denied { problem: problem.into() }
}

/// Returns the rejection for something that an admin can allow, with that advice.
fn missing_right_error(problem: &str) -> Rejection {
    denied_error(format!("{problem}; an admin of the cluster can allow it"))
}

pub(crate) fn unauthenticated_error(problem: impl Into<String>) -> Rejection {
    Rejection::Unauthenticated { problem: problem.into() }
}

#[cfg(test)]
mod tests;
