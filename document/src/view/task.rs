//! A task with its document.

use crate::Document;
use sched_proto::show::{decode_task_spec, params_by_key};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// A task with all details.
#[derive(Serialize, JsonSchema, Debug)]
pub struct TaskDetails {
    /// The task.
    #[serde(flatten)]
    pub task: v1::Task,
    /// As a document, to be edited and enqueued again.
    pub document: Option<Document>,
    /// The policies that it does not state, as it got them from the cluster when it was accepted.
    pub policy_defaults: BTreeMap<String, String>,
    /// Newest first.
    pub ledger: Vec<v1::LedgerLine>,
}

impl TaskDetails {
    /// Adds the document to a reply.
    pub fn new(reply: v1::GetTaskReply) -> Self {
        let task = reply.task.unwrap_or_default();
        Self {
            document: decode_task_spec(&task).map(|spec| Document::from_spec(&spec)),
            policy_defaults: params_by_key(&task.policy_defaults),
            task,
            ledger: reply.ledger,
        }
    }
}
