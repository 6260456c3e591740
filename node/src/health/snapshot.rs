//! What a node knows about the cluster at one moment.

use std::collections::BTreeMap;

use sched_core::Timestamp;
use sched_core::access::account::Usage;
use sched_core::calendar::SourceStatus;
use sched_core::history::lineage::LostHistory;
use sched_core::tables::SchedulerMetadata;
use sched_proto::v1::{ComparePoint, WorkerFault};
use sched_raft::{BootstrapState, Member};

/// Key of this node's own hashes in [`Snapshot::replica_hashes`].
pub(crate) const OWN_REPLICA: u64 = 0;

/// The input to the health checks. Fields that this node does not know keep their default values,
/// which never cause a finding.
#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) now: Timestamp,
    pub(crate) meta: SchedulerMetadata,
    pub(crate) bootstrap: Option<BootstrapState>,

    /// The error from the quorum check, if the check failed. Each caller that takes a snapshot sets
    /// this field itself, because the callers use different timeouts for the check.
    pub(crate) quorum_error: Option<String>,
    /// Whether a task has been due for too long. Only `schedcli check` and the monitoring ping set
    /// this field, because it requires a scan that can be slow.
    pub(crate) is_overdue: bool,
    /// Whether the leader starts no due task, because no majority confirms its clock.
    pub(crate) clocks_disagree: bool,
    /// Whether the leader rejects new work, because too few voters have free disk space.
    pub(crate) rejects_work: bool,
    pub(crate) are_slots_full: bool,

    pub(crate) members: Vec<MemberHealth>,
    /// Each replica's state hashes at certain log indexes, keyed by node id. This node's own hashes
    /// have the key [`OWN_REPLICA`].
    pub(crate) replica_hashes: BTreeMap<u64, Vec<ComparePoint>>,

    /// Namespace, name and fetch status of each calendar that is imported from a URL.
    pub(crate) calendar_sources: Vec<(String, String, SourceStatus)>,
    /// Request keys in use, by namespace.
    pub(crate) request_keys: Vec<(String, u64)>,
    pub(crate) request_keys_max: u64,
    /// The account and quota of each namespace.
    pub(crate) usages: Vec<(String, Usage)>,
    /// The history that the leader has deleted before its time, by namespace.
    pub(crate) deleted_history: BTreeMap<String, DeletedHistory>,
    /// Only the leader knows this.
    pub(crate) machines: MachineHealth,
    /// Names of the workers that cannot write their journals.
    pub(crate) stalled_journals: Vec<String>,
    pub(crate) lost_history: Option<LostHistory>,
}

/// History of one namespace that was deleted to free disk space.
#[derive(Clone, Copy, Default)]
pub(crate) struct DeletedHistory {
    /// Number of runs and tasks.
    pub(crate) count: u64,
    /// The latest end among them.
    pub(crate) ended_until: Timestamp,
    /// Time of the last deletion.
    pub(crate) deleted_at: Timestamp,
}

impl DeletedHistory {
    pub(crate) fn add(&mut self, later: Self) {
        self.count += later.count;
        self.ended_until = self.ended_until.max(later.ended_until);
        self.deleted_at = later.deleted_at;
    }
}

/// The health of one cluster member. A follower knows only its own health, while the leader knows
/// the health of all members.
pub(crate) struct MemberHealth {
    pub(crate) member: Member,
    pub(crate) disk_low: bool,
    pub(crate) worker_fault: Option<WorkerFault>,
    /// How far the member's clock is ahead of leader time. The value is negative if the clock is
    /// behind.
    pub(crate) clock_ahead_ms: Option<i64>,
    /// Version and source of the member's time zone data, such as `2026b (system)`.
    pub(crate) zone_data: Option<String>,
}

impl MemberHealth {
    /// Returns the member's name, or its id while the name is unknown.
    pub(super) fn name(&self) -> String {
        if self.member.name.is_empty() {
            self.member.node.to_string()
        } else {
            self.member.name.clone()
        }
    }
}

/// What is wrong with the machines whose jobs are watched.
#[derive(Default)]
pub(crate) struct MachineHealth {
    /// What each machine has reported, with the name of its worker.
    pub(crate) faults: Vec<(String, sched_proto::worker::MachineFault)>,
    /// The workers that are not connected, although their machines have jobs.
    pub(crate) absent: Vec<String>,
    /// The namespace and name of each task that repeats a line, and the place of that line.
    pub(crate) doubled: Vec<(String, String, String)>,
    /// Each name that two machines claim, with the addresses of the connected and the refused one.
    pub(crate) twins: Vec<(String, [Option<std::net::IpAddr>; 2])>,
}
