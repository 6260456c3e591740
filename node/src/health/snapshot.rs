//! What a node knows about the cluster at one moment.

use sched_core::Timestamp;
use sched_core::calendar::SourceStatus;
use sched_core::tables::SchedulerMetadata;
use sched_proto::v1::{ComparePoint, WorkerFault};
use sched_raft::{BootstrapState, Member};
use std::collections::BTreeMap;

/// The facts from which findings follow. What a node does not know has its default, which gives no finding.
#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) now: Timestamp,
    pub(crate) meta: SchedulerMetadata,
    pub(crate) bootstrap: Option<BootstrapState>,
    /// Why no quorum confirmed this node. The user of the snapshot fills this in, because each has its own timeout for the quorum.
    pub(crate) quorum_error: Option<String>,
    /// Whether a task has been due for too long. Only `check` and the ping find that out, because the scan can be slow.
    pub(crate) is_overdue: bool,
    pub(crate) clocks_disagree: bool,
    pub(crate) rejects_work: bool,
    pub(crate) are_slots_full: bool,
    pub(crate) members: Vec<MemberHealth>,
    /// Ids and addresses of removed nodes that were started again.
    pub(crate) removed_nodes: Vec<(sched_core::NodeId, String)>,
    /// Points at which replicas compare their hashes, by node id. Those of this node have the id 0.
    pub(crate) replica_hashes: BTreeMap<u64, Vec<ComparePoint>>,
    /// Namespace, name and status of each calendar with a source.
    pub(crate) calendar_sources: Vec<(String, String, SourceStatus)>,
    /// Request keys in use, by namespace.
    pub(crate) request_keys: Vec<(String, u64)>,
    pub(crate) request_keys_max: u64,
}

/// The condition of one member. Every node knows its own, and the leader that of all members.
pub(crate) struct MemberHealth {
    pub(crate) member: Member,
    pub(crate) disk_low: bool,
    pub(crate) worker_fault: Option<WorkerFault>,
    /// How far its clock is ahead of leader time; negative if it is behind.
    pub(crate) clock_ahead_ms: Option<i64>,
    /// Version and source of its time zone data, such as `2026b (system)`.
    pub(crate) zone_data: Option<String>,
}

impl MemberHealth {
    /// Returns the member's name, or its id while the name is unknown.
    pub(super) fn name(&self) -> String {
        if self.member.name.is_empty() { self.member.node.to_string() } else { self.member.name.clone() }
    }
}
