//! The objects that an audit line names.
//!
//! The order of the variants is part of the disk format. The variant names in snake case are the
//! codes of the API. The hash chain covers codes and ids, so neither may change.
//! [`crate::explain::wording`] turns them into English.
#![expect(missing_docs, reason = "the comment of a variant describes its fields")]

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::alerts::problem::ProblemId;
use crate::ids::{NodeId, RunId, TaskId, TaskRef};

/// An object that a request has changed, or that a backup has given away.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum AuditObject {
    /// A task.
    Task(TaskId),
    /// A task that the request has identified by its name.
    NamedTask { namespace: String, name: String },
    /// A run.
    Run(RunId),
    /// The calls of one token in one minute: their number, the first and the last.
    Calls { count: u64, first: RunId, last: RunId },
    /// A calendar.
    Calendar { namespace: String, name: String },
    /// The worker with this name.
    Worker(String),
    /// A problem.
    Problem(ProblemId),
    /// A queue.
    Queue { namespace: String, name: String },
    /// The settings of the cluster.
    Settings,
    /// The spool.
    Spool,
    /// The scheduler, which was shut down or started.
    Scheduler,
    /// The clock of the cluster.
    Clock,
    /// The feature level.
    FeatureLevel,
    /// The token with this id.
    Token(u64),
    /// A token that was created with this name.
    NewToken { id: u64, name: String },
    /// A token that a person has got by signing on.
    SignOnToken { id: u64, provider: String, name: String, subject: String },
    /// A node.
    Node(NodeId),
    /// The identity provider with this name.
    Provider(String),
    /// The channel with this name.
    Channel(String),
    /// The namespace with this name.
    Namespace(String),
    /// A secret.
    Secret { namespace: String, name: String },
    /// The cluster key.
    ClusterKey,
    /// The cluster key, and all tokens that were revoked with it.
    ClusterKeyAndTokens,
    /// A backup.
    #[strum(transparent)]
    Backup(BackupContent),
    /// An answer for a run, or for a call of `task` that does not exist yet.
    Answer { task: TaskId, run: Option<RunId>, name: String, verdict: AnswerVerdict },
    /// The step of a run at which a retry begins, or whose sleep was ended.
    Step { run: RunId, name: String },
    /// The calls with an external id.
    ExternalId { namespace: String, name: String },
    /// A group key of a job. The job is named as the request has named it.
    GroupKey { task: TaskRef, name: String },
}

/// What the audit log keeps of an answer's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum AnswerVerdict {
    /// `true`.
    Yes,
    /// `false`.
    No,
    /// Any other value. It is left out, because it may be sensitive.
    Value,
}

impl AnswerVerdict {
    /// Returns the verdict for an answer's JSON.
    pub fn of(value: &str) -> Self {
        match value {
            "true" => Self::Yes,
            "false" => Self::No,
            _ => Self::Value,
        }
    }
}

/// Whether and how a backup contains the cluster key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case", prefix = "backup_")]
pub enum BackupContent {
    /// It has only the state.
    WithoutKey,
    /// Everyone who has the backup can read the key.
    WithKey,
    /// A passphrase protects the key.
    WithEncryptedKey,
}

impl AuditObject {
    /// Returns the code for the kind of object, such as `task`.
    pub fn code(&self) -> &'static str {
        self.into()
    }

    /// Returns the ids and names that distinguish the object from others with the same code.
    pub fn ids(&self) -> Vec<&dyn Display> {
        use AuditObject::*;
        match self {
            Task(id) => vec![id],
            Run(id) => vec![id],
            Calls { count, first, last } => vec![count, first, last],
            NamedTask { namespace, name }
            | Calendar { namespace, name }
            | Queue { namespace, name }
            | ExternalId { namespace, name }
            | Secret { namespace, name } => {
                vec![namespace, name]
            }
            Worker(name) | Provider(name) | Channel(name) | Namespace(name) => vec![name],
            Problem(id) => vec![&id.namespace, id],
            Answer { run: Some(run), name, verdict, .. } => vec![run, name, verdict],
            Answer { task, name, verdict, .. } => vec![task, name, verdict],
            Step { run, name } => vec![run, name],
            GroupKey { task, name } => vec![task, name],
            Token(id) => vec![id],
            NewToken { id, name } => vec![id, name],
            SignOnToken { id, provider, name, subject } => vec![id, provider, name, subject],
            Node(id) => vec![id],
            Settings | Spool | Scheduler | Clock | FeatureLevel | ClusterKey
            | ClusterKeyAndTokens | Backup(_) => Vec::new(),
        }
    }
}
