//! Identifiers: serial numbers, log positions and request keys.
//!
//! Replicas must create the same ids without randomness, so tasks and runs get serial numbers, and
//! attempts and sessions are named by their position in the log. Each kind of id has its own type,
//! so that different kinds cannot be mixed up.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::hash::identity_hash;
use crate::time::Timestamp;

/// A task's serial number, assigned on acceptance and never reused.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct TaskId(pub u64);

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The namespace that is used if a task does not specify a namespace. Its rules also apply to every
/// namespace that has no rules of its own.
pub const DEFAULT_NAMESPACE: &str = "default";

/// How a caller names a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskRef {
    /// Refers to the task by its id, a serial number.
    Id(TaskId),
    /// Refers to a task by its unique name.
    Name {
        /// The namespace; `default` if none is given.
        namespace: String,
        /// The name.
        name: String,
    },
}

impl TaskRef {
    /// Parses a task reference that a user has typed. A number is taken as an id, and anything else
    /// as a name.
    pub fn parse(word: &str, namespace: &str) -> Self {
        match word.parse() {
            Ok(id) => TaskRef::Id(TaskId(id)),
            Err(_) => TaskRef::Name { namespace: namespace.to_owned(), name: word.to_owned() },
        }
    }
}

/// Writes the task's id or name. A name is prefixed with its namespace, unless the namespace is
/// `default`.
impl fmt::Display for TaskRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TaskRef::Id(id) => write!(f, "{id}"),
            TaskRef::Name { namespace, name } if namespace == "default" => f.write_str(name),
            TaskRef::Name { namespace, name } => write!(f, "{namespace}/{name}"),
        }
    }
}

/// Identifies a run of a task. Its string form is `task:number`, such as `42:3`. Run numbers start
/// at 1.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct RunId {
    /// The task.
    pub task: TaskId,
    /// The serial number of the run within its task.
    pub number: u64,
}

impl RunId {
    /// Builds a run id from a task id and a run number.
    pub const fn new(task: TaskId, number: u64) -> Self {
        Self { task, number }
    }

    /// Returns the id under which a worker starts an occurrence without the cluster. Its number is
    /// the due time in milliseconds since 1970, which is far beyond all serial numbers.
    pub fn provisional(task: TaskId, at: Timestamp) -> Self {
        Self::new(task, at.as_millis().unsigned_abs())
    }

    /// Returns the due time in a [provisional](Self::provisional) id.
    pub fn provisional_time(self) -> Timestamp {
        Timestamp::from_millis(i64::try_from(self.number).unwrap_or(i64::MAX))
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.task.0, self.number)
    }
}

/// Error for text that is not a run id.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a run id; expected TASK:NUMBER, for example 42:3")]
pub struct ParseRunIdError(pub String);

impl FromStr for RunId {
    type Err = ParseRunIdError;

    fn from_str(text: &str) -> Result<Self, ParseRunIdError> {
        let invalid = || ParseRunIdError(text.to_owned());
        let (task, number) = text.split_once(':').ok_or_else(invalid)?;
        let task = task.parse::<u64>().map_err(|_| invalid())?;
        let number = number.parse::<u64>().map_err(|_| invalid())?;
        Ok(RunId::new(TaskId(task), number))
    }
}

/// The log position of a command: unique in the cluster and strictly increasing.
///
/// One log entry holds many commands, so the index alone is not unique.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
/// The log position of a command: unique in the cluster and strictly increasing.
///
/// An attempt is identified by the position of the command that assigned it. Its worker sends this
/// token with each report, so that a report of an attempt that was given up is recognized. The type
/// also serves for the positions of other commands, as in [`SessionId`].
///
/// One log entry holds many commands, so the index alone is not unique.
pub struct AttemptToken {
    /// The index of the log entry.
    pub index: u64,
    /// The position within the entry, from 0.
    pub position: u32,
}

impl AttemptToken {
    /// Whether a worker has made this token, for an attempt that it started without the cluster.
    /// Such a token has the index 0, which no command has, and is unique only on that worker.
    pub fn is_offline(self) -> bool {
        self.index == 0 && self.position > 0
    }
}

impl fmt::Display for AttemptToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.position)
    }
}

/// Identifies a worker's session by the log position of the `SessionOpen` that created it. The id
/// stays the same across reconnects and leader changes.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct SessionId(pub AttemptToken);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node's random 63-bit number, created with its data folder and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies a request, so that a retry is not executed twice.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum RequestKey {
    /// A key that the client library generates. It contains an expiry time, after which retries are
    /// rejected.
    Client {
        /// The request is rejected after this time, according to the leader's clock. The time may
        /// be at most [`crate::limits::REQUEST_TTL_MS`] in the future.
        expires_at: Timestamp,
        /// Random number that makes the key unique.
        nonce: u128,
    },
    /// A key that the caller chooses. The cluster remembers it for
    /// [`crate::limits::CALLER_KEY_TTL_MS`].
    Caller {
        /// The namespace in which the key is unique.
        namespace: String,
        /// The caller's text.
        key: String,
    },
}

/// Upper bound on the number of ids of one kind that a cluster issues in a millisecond. Even after
/// a century at this rate, ids still fit into a JSON number.
const IDS_PER_MS_MAX: u64 = 1000;

/// How far the present clock may lag behind that of a history which was left.
const CLOCK_LAG_MS_MAX: u64 = 600_000;

/// Returns how many ids a cluster must skip if it goes on, at `now`, from a state of the time
/// `since`. That covers the history which it has left, and every earlier return to the same state.
pub fn ids_issued_at_most(since: Timestamp, now: Timestamp) -> u64 {
    let elapsed_ms = u64::try_from(now.millis_since(since)).unwrap_or(0);
    elapsed_ms.saturating_add(CLOCK_LAG_MS_MAX).saturating_mul(IDS_PER_MS_MAX)
}

/// Id of a [rotation](crate::jobs::lanes): a hash of its priority and queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct RotationId(pub u64);

impl RotationId {
    /// Returns the id of the rotation whose admitted calls have this priority and queue.
    pub fn new(priority: i8, queue: &str) -> Self {
        Self(identity_hash(&[&[priority.cast_unsigned()], queue.as_bytes()].concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_ids_round_trip_and_invalid_text_is_rejected() {
        let id = RunId::new(TaskId(42), 3);
        assert_eq!("42:3".parse::<RunId>(), Ok(id));
        assert_eq!(id.to_string(), "42:3");
        for bad in ["", "42", "42:", ":3", "42:3:1", "-1:2", "a:b", "18446744073709551616:1"] {
            assert!(bad.parse::<RunId>().is_err(), "{bad}");
        }
    }
}
