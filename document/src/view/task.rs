//! The detailed view of a task, which includes the task's document.

use std::collections::BTreeMap;

use sched_proto::show::{decode_task_spec, params_by_key};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use crate::Document;

/// A task with all details.
#[derive(Serialize, JsonSchema, Debug)]
pub struct TaskDetails {
    /// The task.
    #[serde(flatten)]
    pub task: v1::Task,
    /// The task as a document that can be edited and enqueued again.
    pub document: Option<Document>,
    /// Values for the policies that the task does not set. They were copied from the cluster's
    /// defaults when the task was accepted.
    pub policy_defaults: BTreeMap<String, String>,
    /// The task's ledger lines, newest first.
    pub ledger: Vec<v1::LedgerLine>,
}

impl TaskDetails {
    /// Builds the details from a `GetTask` reply, and adds the task as a document.
    pub fn new(reply: v1::GetTaskReply) -> Self {
        let task = reply.task.unwrap_or_default();
        Self {
            document: decode_task_spec(&task).map(|spec| Document::from_spec(&spec)),
            policy_defaults: params_by_key(&reply.policy_defaults),
            task,
            ledger: reply.ledger,
        }
    }
}
