//! Access control: access tokens with roles, rules of namespaces, secrets, and the audit log.
//!
//! A caller authenticates with a token. The API layer compares the secret with the hash in the
//! token's record, and passes on the token's id: the [`Principal`] of the command. `apply` then
//! checks the caller's rights as they are at the command's position in the log. So a revocation
//! holds for every later command, whichever node has forwarded it. The same [`Access`] type
//! authorizes reads, using the view of the tables that the read uses.
//!
//! [`ApiMethod::permission`](crate::api_method::ApiMethod::permission) defines the permission that
//! each method requires. If a caller has no access to a namespace, its records appear not to exist.
//!
//! The API layer needs three things.
//! [`ApiMethod::from_name`](crate::api_method::ApiMethod::from_name) finds the method by its name.
//! [`Access::read`] says what a token may do, and [`Access::check_method`] checks that it may use
//! the method. [`Access::can_access_task`] decides which records the reply may contain. Before a
//! task is submitted and before it starts, [`NamespaceRules::check`] checks its action.
//!
//! Generating and comparing token secrets (`sched-trust`), rate limits and decryption are
//! implemented elsewhere, because they need randomness, clocks or keys.

pub mod account;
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
pub use audit::{AuditChain, AuditLine, AuditOutcome, first_line_since};
pub use audit_object::{AnswerVerdict, AuditObject, BackupContent};
pub use namespace::{ACTION_KINDS, ActionSummary, Namespace, NamespaceRules, is_root};
pub use provider::{Claims, Person, Provider, SignOnRule};
pub use refusals::{Refusal, RefusalCounter};
pub use rights::{Grant, Rights, Role};
pub use secret::{EncryptedValue, Secret};
use serde::{Deserialize, Serialize};
pub use token::{AccessToken, NewToken, TokenExchangeTerms};
pub use trust::ClusterKeyRecord;

use crate::api_method::{ApiMethod, Permission};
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
    /// The leader, for commands that it proposes on its own. A client's request never has this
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

/// The owner id of the request keys that belong to no single token.
const SHARED_OWNER_ID: u64 = 0;

impl Principal {
    /// Returns the id under which a request key of this principal is stored, so that the keys of
    /// different tokens do not collide. This is the token id, or 0 for the cluster key and the
    /// leader.
    ///
    /// Keys that begin with `outbox:` also get 0, and so belong to their namespace. An *outbox* is
    /// a table in an application's database with calls that are yet to be sent, and any worker may
    /// send one of its rows again, with any token.
    pub fn request_key_owner_id(self, request: &RequestKey) -> u64 {
        if let RequestKey::Caller { key, .. } = request
            && key.starts_with("outbox:")
        {
            return SHARED_OWNER_ID;
        }

        match self {
            Principal::Token(id) => id,
            Principal::Leader | Principal::Key { .. } => SHARED_OWNER_ID,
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
                if !trust.accepts(epoch) {
                    let message = "the cluster key was replaced; use the new one";
                    return Ok(Err(unauthenticated_error(message)));
                }
                Ok(Ok(Self::with_admin_rights(principal, ADMIN_NAME)))
            }
            Principal::Token(id) => Self::read_token(view, id, now),
        }
    }

    /// Does the work of [`read_at`](Self::read_at) for the holder of the access token `id`.
    fn read_token(
        view: &impl View,
        id: u64,
        now: impl FnOnce() -> Result<Timestamp, StorageFault>,
    ) -> Result<Result<Self, Rejection>, StorageFault> {
        let Some(token) = read_record::<AccessToken>(view, &Key::AccessToken(id))? else {
            let message =
                format!("token {id} was revoked, or expired long ago; ask an admin for a new one");
            return Ok(Err(unauthenticated_error(message)));
        };
        if token.expires_at.is_some() && token.is_expired(now()?) {
            let name = &token.name;
            let message = format!("token {id} ({name}) has expired; ask an admin for a new one");
            return Ok(Err(unauthenticated_error(message)));
        }

        Ok(Ok(Self {
            principal: Principal::Token(id),
            name: token.name,
            rights: token.rights,
            is_exchange_only: token.exchange.is_some(),
        }))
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

    /// Checks that the principal may use a method, and that it has access to the namespace that the
    /// request names. If `namespace` is `None`, the calling code must check
    /// [`can_access_namespace`](Self::can_access_namespace) for each record.
    ///
    /// The checks are, in order:
    ///
    /// 1. An internal method is only for the leader.
    /// 2. A one-time token can only be exchanged.
    /// 3. One of the caller's [`Grant`]s must have a sufficient role.
    /// 4. If the method affects the whole cluster, that grant must cover all namespaces.
    /// 5. A grant with a sufficient role must cover `namespace`.
    ///
    /// # Errors
    /// The error names the missing right.
    pub fn check_method(
        &self,
        method: ApiMethod,
        namespace: Option<&str>,
    ) -> Result<(), Rejection> {
        let Some(needed) = method.permission() else {
            return match self.principal {
                Principal::Leader => Ok(()),
                _ => Err(denied_error("only the leader itself can do this")),
            };
        };

        if self.is_exchange_only && !matches!(method, ApiMethod::Login | ApiMethod::Enter) {
            let name = &self.name;
            let command = match self.rights.role {
                Role::Node => "schednode run --join",
                _ => "schedcli login",
            };
            let message = format!("the token of {name:?} works only once, for `{command}`");
            return Err(denied_error(message));
        }

        // Examining the first sufficient grant is enough, because a grant for all namespaces always
        // comes first.
        let Some((role, namespaces, _)) = self.rights.grants_with_role(needed.role).next() else {
            let reason = format!("the role {}", self.rights.role);
            return Err(self.method_denied_error(method, &reason, needed));
        };
        if needed.everywhere && !namespaces.is_any() {
            let reason = format!("access only to {namespaces}");
            return Err(self.method_denied_error(method, &reason, Permission { role, ..needed }));
        }

        let Some(namespace) = namespace else {
            return Ok(());
        };
        let mut grants = self.rights.grants_with_role(needed.role);
        if grants.any(|(_, namespaces, _)| namespaces.allows(namespace)) {
            return Ok(());
        }

        // The caller has either no access to the namespace at all, or too low a role there.
        self.check_namespace(namespace)?;
        let reason = format!("a lower role in namespace {namespace:?}");
        Err(self.method_denied_error(method, &reason, needed))
    }

    /// Returns the rejection for a method that the caller may not use. `reason` completes the words
    /// "because it has". The message suggests a token with the permission `suggested`.
    fn method_denied_error(
        &self,
        method: ApiMethod,
        reason: &str,
        suggested: Permission,
    ) -> Rejection {
        let name = &self.name;
        let purpose = method.purpose();
        let command = self.token_creation_command(suggested);
        denied_error(format!(
            "{name:?} cannot {purpose}, because it has {reason}; ask an admin for another token: \
             `{command}`"
        ))
    }

    /// Removes the grants whose role is too low for `method`. After that, a handler only has to
    /// check namespaces and tasks, and can ignore roles.
    #[must_use]
    pub fn for_method(mut self, method: ApiMethod) -> Self {
        let Some(needed) = method.permission() else {
            return self;
        };
        if self.rights.more.is_empty() {
            return self;
        }

        let sufficient = self.rights.grants_with_role(needed.role);
        let grants = sufficient.map(|(role, namespaces, tasks)| Grant {
            role,
            namespaces: namespaces.clone(),
            tasks: tasks.clone(),
        });

        // If no grant has a sufficient role, keep the rights unchanged, because `check_method`
        // rejects the request anyway.
        self.rights = Rights::from_grants(grants).unwrap_or(self.rights);
        self
    }

    /// Returns a `schedcli token create` command to suggest in an error message. The suggested
    /// token has the caller's name and the given `role`. It keeps the caller's namespaces, unless
    /// `everywhere` asks for all namespaces.
    fn token_creation_command(&self, Permission { role, everywhere }: Permission) -> String {
        let name = if is_plain_word(&self.name) { self.name.as_str() } else { "NAME" };
        let command = format!("schedcli token create {name} --role {role}");
        if everywhere || role == Role::Node {
            return command;
        }
        let Some(namespaces) = self.rights.namespaces.names() else {
            return command;
        };

        let namespaces: Vec<&str> = namespaces.iter().map(String::as_str).collect();
        let is_plain = namespaces.iter().all(|namespace| is_plain_word(namespace));
        let list = if is_plain { namespaces.join(",") } else { "NS,…".to_owned() };
        format!("{command} -n {list}")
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
        if self.can_access_namespace(namespace) {
            return Ok(true);
        }
        if !self.rights.reaches(namespace) {
            return Ok(false);
        }

        let task: Option<Task> = read_record(view, &Key::Task(id))?;
        let name = task.and_then(|task| task.spec.name);
        Ok(name.is_some_and(|name| self.rights.has_role(Role::Viewer, namespace, Some(&name))))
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
        let prefixes = &self.rights.workers;
        if !prefixes.allows_by_prefix(worker) {
            return Err(missing_right_error(&format!(
                "the token of {name:?} is for workers whose names begin with {prefixes}, not for \
                 {worker:?}"
            )));
        }

        self.check_worker_queues(worker, queues)?;
        self.check_worker_labels(labels)
    }

    /// Checks that the token allows a worker to serve exactly these queues.
    fn check_worker_queues(
        &self,
        worker: &str,
        queues: &BTreeSet<String>,
    ) -> Result<(), Rejection> {
        let name = &self.name;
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

        let allowed = &self.rights.queues;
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
        Ok(())
    }

    /// Checks that the token allows each label of a worker, with any value or with the given one.
    fn check_worker_labels(&self, labels: &BTreeMap<String, String>) -> Result<(), Rejection> {
        let name = &self.name;
        let allowed = &self.rights.labels;
        for (label, value) in labels {
            if !allowed.allows(label) && !allowed.allows(&format!("{label}={value}")) {
                return Err(missing_right_error(&format!(
                    "the token of {name:?} is for the labels {allowed}, not for {label}={value}"
                )));
            }
        }
        Ok(())
    }

    /// Whether the principal may resume a worker's session. The principal must either have opened
    /// the session, or have a token that would allow opening an identical session.
    pub(crate) fn can_resume_session(&self, session: &Session) -> bool {
        if self.principal == session.principal {
            return true;
        }
        self.rights.namespaces.is_superset_of(&session.namespaces)
            && self.check_worker(&session.worker, &session.labels, &session.queues).is_ok()
    }
}

/// Whether `name` can appear unquoted in a suggested shell command. Other names would look like
/// flags or need quoting, and quoting differs between shells.
pub(crate) fn is_plain_word(name: &str) -> bool {
    !name.starts_with('-') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c))
}

/// Returns the rejection for a caller that lacks a right. `message` says which.
pub fn denied_error(message: impl Into<String>) -> Rejection {
    Rejection::Denied { problem: message.into() }
}

/// Returns the rejection for something that an admin can allow, with that advice.
fn missing_right_error(message: &str) -> Rejection {
    denied_error(format!("{message}; an admin of the cluster can allow it"))
}

pub(crate) fn unauthenticated_error(message: impl Into<String>) -> Rejection {
    Rejection::Unauthenticated { problem: message.into() }
}

#[cfg(test)]
mod tests;
