//! Workers.

use super::{instant, word};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// A worker.
#[derive(Serialize, JsonSchema, Debug)]
pub struct WorkerView {
    pub name: String,
    /// `CONNECTED`, `DISCONNECTED`, `LEAVING`, `GONE` or `FAULTY`.
    pub state: String,
    pub drained: bool,
    pub drained_since: Option<String>,
    pub drain_note: Option<String>,
    pub slots: u32,
    pub running: u32,
    /// A stand-alone worker has none.
    pub node: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub session: Option<String>,
    pub last_contact_ms: Option<u64>,
    /// Its fault, if it has one.
    pub fault: Option<String>,
}

impl WorkerView {
    pub fn new(worker: v1::Worker) -> Self {
        let state = word(worker.state().as_str_name(), "WORKER_STATE_");
        let drain = worker.drain.as_ref();
        Self {
            state,
            drained: drain.is_some(),
            drained_since: drain.map(|drain| instant(drain.since_unix_ms)),
            drain_note: drain.map(|drain| drain.note.clone()).filter(|note| !note.is_empty()),
            name: worker.name,
            slots: worker.slots,
            running: worker.running,
            node: worker.node.map(|node| node.to_string()),
            labels: worker.labels.into_iter().collect(),
            session: Some(worker.session).filter(|session| !session.is_empty()),
            last_contact_ms: worker.last_contact_ms,
            fault: Some(worker.fault).filter(|fault| !fault.is_empty()),
        }
    }
}
