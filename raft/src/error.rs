//! Errors of the public API.
//!
//! They tell a caller what it may assume: that nothing has changed, or that the outcome is unknown.
//! No error exposes an openraft type.

use sched_core::Rejection;

use crate::role::{Leader, Stall};

/// Why a command was not executed, or why its outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// `apply` rejected the command; nothing changed.
    #[error(transparent)]
    Reject(#[from] Rejection),
    /// Another node leads; nothing changed.
    #[error("this node is not the leader; {}", leader_hint(.leader.as_ref()))]
    NotLeader {
        /// Leader known to this node.
        leader: Option<Leader>,
    },
    /// The command may or may not be executed. Retry with the same request key, or check the state
    /// before you repeat the command.
    #[error("the outcome is unknown: {reason}; retry with the same request key")]
    Unknown {
        /// Human-readable cause.
        reason: String,
    },
    /// The proposal queue is full, or the command timed out in the queue. Nothing was proposed;
    /// retry after the delay.
    #[error("the proposal queue is full ({waiting} commands); try again in {retry_after_ms} ms")]
    Overloaded {
        /// Number of commands in the proposal queue.
        waiting: usize,
        /// Delay before the next try, in milliseconds.
        retry_after_ms: u64,
    },
    /// The command exceeds the size limit.
    #[error("the command has {bytes} bytes, the limit is {bytes_max}")]
    TooLarge {
        /// Size of the command.
        bytes: usize,
        /// Size limit.
        bytes_max: usize,
    },
    /// This node makes no progress; nothing was proposed.
    #[error("this node stands still: {0}; use another one")]
    Stalled(Stall),
    /// This node is stopping; nothing was proposed.
    #[error("this node is stopping; use another one")]
    Stopped,
}

fn leader_hint(leader: Option<&Leader>) -> String {
    match leader {
        Some(leader) => format!("node {} at {} is", leader.node, leader.client_address),
        None => "no leader is known, an election may be in progress".to_owned(),
    }
}

/// Why a replica did not start or a cluster change failed.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// Invalid option.
    #[error("{option}: {problem}")]
    Option {
        /// Name of the invalid option.
        option: &'static str,
        /// What is wrong and what is expected.
        problem: String,
    },
    /// The data folder could not be opened or read.
    #[error(transparent)]
    Storage(#[from] sched_storage::StorageError),
    /// The replica failed while it started.
    #[error(transparent)]
    Fatal(#[from] FatalError),
    /// The data folder is damaged or inconsistent.
    #[error(
        "{0}; start this node with an empty data folder and add it to the cluster as a new member"
    )]
    Data(String),
    /// The cluster bootstrap failed.
    #[error("cluster bootstrap failed: {0}")]
    Bootstrap(String),
    /// The membership change was rejected.
    #[error("the membership was not changed: {0}")]
    Membership(String),
    /// Another node leads.
    #[error("this node is not the leader; {}", leader_hint(.leader.as_ref()))]
    NotLeader {
        /// Leader known to this node.
        leader: Option<Leader>,
    },
    /// An operation timed out.
    #[error("{what} timed out after {after_ms} ms")]
    Timeout {
        /// Operation.
        what: &'static str,
        /// Timeout in milliseconds.
        after_ms: u64,
    },
    /// The replica has stopped.
    #[error("the replica has stopped: {0}")]
    Stopped(String),
}

impl RaftError {
    pub(crate) fn stopped(cause: impl ToString) -> Self {
        Self::Stopped(cause.to_string())
    }
}

/// The failure that stopped the replica. The process must exit, as it can no longer serve.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("node {node} in {folder}: {problem}; {advice}")]
pub struct FatalError {
    /// Node id.
    pub node: u64,
    /// Data folder.
    pub folder: String,
    /// Problem.
    pub problem: String,
    /// Remedy.
    pub advice: String,
}
