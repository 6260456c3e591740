//! Workers.

use super::{Instant, State, format_instant};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// A worker.
#[derive(Serialize, JsonSchema, Debug)]
pub struct WorkerView {
    pub name: String,
    pub state: State<v1::WorkerState>,
    pub drained: bool,
    pub drained_since: Option<Instant>,
    pub drain_note: Option<String>,
    pub slots: u32,
    pub running: u32,
    /// A stand-alone worker has none.
    pub node: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// It takes only runs that require at least one of its labels.
    pub dedicated: bool,
    /// The cluster forgets it when it is gone.
    pub temporary: bool,
    pub session: Option<String>,
    pub last_contact_ms: Option<u64>,
    /// Its fault, if it has one.
    pub fault: Option<String>,
}

impl WorkerView {
    pub fn new(worker: v1::Worker) -> Self {
        let state = worker.state();
        let v1::Worker {
            name,
            state: _,
            node,
            session,
            slots,
            running,
            labels,
            last_contact_ms,
            drain,
            fault,
            queues: _,
            dedicated,
            temporary,
        } = worker;

        let drain = drain.as_ref();
        Self {
            state: State(state),
            drained: drain.is_some(),
            drained_since: drain.map(|drain| format_instant(drain.since_unix_ms)),
            drain_note: drain.map(|drain| drain.note.clone()).filter(|note| !note.is_empty()),
            name,
            slots,
            running,
            node: node.map(|node| node.to_string()),
            labels: labels.into_iter().collect(),
            dedicated,
            temporary,
            session: Some(session).filter(|session| !session.is_empty()),
            last_contact_ms,
            fault: Some(fault).filter(|fault| !fault.is_empty()),
        }
    }
}
