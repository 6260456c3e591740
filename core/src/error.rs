//! The two kinds of errors of the state machine.
//!
//! A [`Rejection`] depends only on the command and the state, so every replica gives the same reply
//! and keeps running. A [`StorageFault`] concerns one machine, which must stop so that it does not
//! diverge from the others. Network errors belong to other crates.

use serde::{Deserialize, Serialize};

use crate::ids::{AttemptToken, RunId, SessionId, TaskId, TaskRef};
use crate::time::Timestamp;

/// The reason why a command was rejected. Every replica computes the same rejection, and a rejected
/// command changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The task, run, calendar or worker does not exist.
    #[error("{what} does not exist")]
    NotFound {
        /// What is missing, for example `task 42`.
        what: String,
    },
    /// The name belongs to another task.
    #[error("name {name:?} is taken by task {by}; choose another name, or dequeue that task first")]
    NameTaken {
        /// Requested name.
        name: String,
        /// Task that has the name.
        by: TaskId,
    },
    /// The command is not allowed in the current state of its subject, such as a task.
    #[error("{what} is {state}; {expected}")]
    WrongState {
        /// The object that is in the wrong state, for example `task 42`.
        what: String,
        /// Current state of the object that `what` names.
        state: String,
        /// What is expected instead.
        expected: String,
    },
    /// The request has an invalid field.
    #[error("{field}: {problem}")]
    Invalid {
        /// Field name.
        field: String,
        /// What is wrong and what is accepted.
        problem: String,
    },
    /// The request expired before it was applied, so it was not carried out.
    #[error(
        "the request expired at {expired_at}, now is {now}; if its outcome is unknown, check \
         before you repeat it"
    )]
    RequestExpired {
        /// When the request expired.
        expired_at: Timestamp,
        /// Leader time.
        now: Timestamp,
    },
    /// A limit is reached; the caller can retry later.
    #[error("{what}; try again in {retry_after_ms} ms")]
    Overloaded {
        /// Exceeded limit.
        what: String,
        /// Delay before the next try, in milliseconds.
        retry_after_ms: u64,
    },
    /// The attempt token does not belong to the run's current attempt.
    #[error("attempt {token} of run {run} is not current")]
    StaleAttempt {
        /// Run.
        run: RunId,
        /// The attempt token that the caller sent.
        token: AttemptToken,
    },
    /// The session does not exist or is closing.
    #[error("session {session} is not live; open a new one")]
    NoSession {
        /// Session.
        session: SessionId,
    },
    /// The worker's journal contradicts what its session has recorded, which means that the journal
    /// was restored or copied.
    #[error(
        "the journal of worker {worker:?} {problem}: it was restored or copied, and cannot be \
         used; join with a new journal"
    )]
    OtherJournal {
        /// Worker name.
        worker: String,
        /// The contradiction.
        problem: String,
    },
    /// The attempt was assigned to another worker.
    #[error(
        "attempt {token} of run {run} was never assigned to worker {worker:?}; only its own \
         worker can report it"
    )]
    NotYours {
        /// Run.
        run: RunId,
        /// The attempt token that the caller sent.
        token: AttemptToken,
        /// Name of the calling worker.
        worker: String,
    },
    /// The leader of an earlier term proposed the entry. Nothing was done; retry with the same
    /// request id.
    #[error("proposed in term {proposed}, committed in term {committed}")]
    WrongTerm {
        /// Term of the proposer.
        proposed: u64,
        /// Term of the log entry.
        committed: u64,
    },
    /// A record has changed since the caller read it.
    #[error("{what} is at generation {actual}, not {expected}; read it again and repeat")]
    Changed {
        /// Description of the affected record, for example `calendar "holidays"`.
        what: String,
        /// Generation that the caller expected, or 0 if the caller expected the record not to
        /// exist.
        expected: u64,
        /// Current generation, or 0 if the record does not exist.
        actual: u64,
    },
    /// The caller's token is not valid.
    #[error("{problem}")]
    Unauthenticated {
        /// What is wrong, and what to do.
        problem: String,
    },
    /// The caller lacks the required rights, or the namespace's rules forbid the operation.
    #[error("{problem}")]
    Denied {
        /// Message that says which permission is missing.
        problem: String,
    },
    /// There is no task with the given name.
    #[error("task {name:?} in namespace {namespace:?} does not exist")]
    UnknownName {
        /// Namespace in which the name was looked up.
        namespace: String,
        /// The name.
        name: String,
    },
    /// An upstream task does not exist.
    #[error("{field}: {}", describe_unknown_upstream(.namespace, .name))]
    UnknownUpstream {
        /// Field of the task definition that refers to the upstream task.
        field: String,
        /// Namespace of the downstream task.
        namespace: String,
        /// Name or id of the upstream task, as the caller wrote it.
        name: String,
    },
}

fn describe_unknown_upstream(namespace: &str, name: &str) -> String {
    format!("there is no task {name} in namespace {namespace:?}")
}

/// Rejects a field if `is_invalid`. With `format_args!` as the message, a valid field costs no
/// allocation.
pub(crate) fn reject_if(
    is_invalid: bool,
    field: &str,
    message: impl ToString,
) -> Result<(), Rejection> {
    if is_invalid { Err(Rejection::invalid(field, message.to_string())) } else { Ok(()) }
}

impl Rejection {
    /// Returns the rejection of an invalid field.
    pub fn invalid(field: impl Into<String>, message: impl Into<String>) -> Self {
        Rejection::Invalid { field: field.into(), problem: message.into() }
    }

    /// Returns the invalid field and what is wrong with it, if the rejection concerns a field.
    pub fn field_error(&self) -> Option<(&str, String)> {
        match self {
            Rejection::Invalid { field, problem } => Some((field, problem.clone())),
            Rejection::UnknownUpstream { field, namespace, name } => {
                Some((field, describe_unknown_upstream(namespace, name)))
            }
            _ => None,
        }
    }

    /// Prefixes the name of an invalid field with the position of its item in a list, as in
    /// `[3].name`.
    #[must_use]
    pub fn at_index(self, index: usize) -> Self {
        match self {
            Rejection::Invalid { field, problem } => {
                Self::invalid(format!("[{index}].{field}"), problem)
            }
            other => other,
        }
    }

    /// Returns the rejection for a request that refers to something that does not exist.
    pub fn not_found(what: impl Into<String>) -> Self {
        Rejection::NotFound { what: what.into() }
    }

    /// Returns the rejection for a request that names a task that does not exist.
    pub fn unknown_task(task: &TaskRef) -> Self {
        match task.clone() {
            TaskRef::Id(id) => Rejection::not_found(format!("task {id}")),
            TaskRef::Name { namespace, name } => Rejection::UnknownName { namespace, name },
        }
    }

    /// Builds the rejection for a request whose target, such as a task, is in the wrong state.
    pub fn wrong_state(
        what: impl Into<String>,
        state: impl Into<String>,
        expected: impl Into<String>,
    ) -> Self {
        Rejection::WrongState { what: what.into(), state: state.into(), expected: expected.into() }
    }

    /// Returns the rejection for a request that exceeds a limit now, but may succeed later.
    pub fn overloaded(what: impl Into<String>, retry_after_ms: u64) -> Self {
        Rejection::Overloaded { what: what.into(), retry_after_ms }
    }
}

/// Damaged data or a disk error in the storage that `apply` uses. The fault is local: it stops this
/// node, and never becomes the reply to a command.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StorageFault {
    /// The tables cannot be read or written.
    #[error("state tables: {0}")]
    Storage(String),
    /// A record cannot be decoded.
    #[error("state table {table}, key {key}: {problem}")]
    Damaged {
        /// Table name.
        table: &'static str,
        /// Key, in hex.
        key: String,
        /// Decoding error.
        problem: String,
    },
    /// Records contradict each other.
    #[error("state tables are inconsistent: {0}")]
    Inconsistent(String),
    /// The cluster uses features that this release does not know.
    #[error(
        "the cluster was upgraded to feature level {used}, this release knows level {known}: \
         start the newer release on this node"
    )]
    Release {
        /// Feature level that the cluster uses.
        used: u32,
        /// Highest feature level that this release supports.
        known: u32,
    },
}
