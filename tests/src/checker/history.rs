//! History of a test run under faults: the complete input of the checker.
//!
//! All times are in milliseconds since the Unix epoch, by **one** clock, the recorder's. It reads
//! the system clock once, at the start, and is monotonic from there. The recorder runs outside the
//! cluster and is not affected by faults. Field names end in their unit.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Format version of a saved history. Other versions are rejected.
pub const FORMAT_VERSION: u32 = 2;

/// A test run of a cluster under load and faults.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct History {
    /// [`FORMAT_VERSION`].
    pub format: u32,
    /// Name of the scenario, for display.
    pub label: String,
    /// Random seed.
    pub seed: u64,
    /// Limits that the cluster must keep.
    #[serde(default)]
    pub bounds: Bounds,
    /// Start of the load.
    pub started_at_ms: i64,
    /// Time at which the last replica was read. Occurrences due later are not checked.
    pub ended_at_ms: i64,
    /// Nodes whose tables must have been read.
    pub nodes: Vec<String>,
    /// Submitted tasks, including rejected ones: those must not run.
    pub tasks: Vec<SubmittedTask>,
    /// Processes seen by the recorder, in any order.
    pub processes: Vec<Process>,
    /// Fault kinds that the scenario must inject. If one is missing from [`History::faults`], the
    /// history is rejected.
    pub intended: Vec<FaultKind>,
    /// Injected faults.
    pub faults: Vec<Fault>,
    /// Machines that died with their processes. A fault that only ends a daemon has none.
    pub deaths: Vec<Death>,
    /// State of each node after the last heal.
    pub replicas: Vec<Replica>,
    /// Calls on tasks, for the linearizability check; may be empty.
    #[serde(default)]
    pub operations: Vec<Operation>,
}

/// Limits that the cluster must keep. The defaults are those of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Bounds {
    /// Longest time from due to start without faults. Far above the usual lateness: a start after
    /// it counts as missed.
    pub start_ms_max: i64,
    /// An occurrence may start this much early, because leader time and the clocks of a quorum may
    /// differ by as much.
    pub early_ms_max: i64,
    /// After a heal, everything due must be running or terminal within this time.
    pub heal_ms_max: i64,
    /// Longest delay with which the recorder sees a process end. Shorter overlaps are ignored.
    pub overlap_ms_max: i64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { start_ms_max: 15_000, early_ms_max: 500, heal_ms_max: 15_000, overlap_ms_max: 50 }
    }
}

/// A submitted task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubmittedTask {
    /// Unique key, passed to each of its processes. Joins processes, tasks and replicas. The task's
    /// name serves well.
    pub key: String,
    /// Time before the first call was sent.
    pub asked_at_ms: i64,
    /// Final answer, over all retries under one request key.
    pub answer: Answer,
    /// Delivery guarantee.
    pub delivery: Delivery,
    /// Lease of its attempts.
    pub lease_ms: i64,
    /// Schedule.
    pub plan: Plan,
    /// Whether its processes report to the recorder. For other tasks, only the replicas are
    /// checked.
    #[serde(default = "yes")]
    pub watched: bool,
    /// Exit codes of a successful process.
    #[serde(default = "zero")]
    pub success_codes: Vec<i32>,
    /// Maximum number of tries. Above 1, an at-most-once run may start again after a process that
    /// is known to have failed.
    #[serde(default = "one")]
    pub tries_max: u32,
    /// Whether the ledger may report occurrences as skipped or missed (overlap policy `skip`, a
    /// short grace, a pause). If not, such a ledger line is a violation.
    #[serde(default)]
    pub may_skip: bool,
    /// Longest delay between two tries, by its policy; 0 if failures are not retried.
    #[serde(default)]
    pub retry_delay_ms_max: i64,
    /// A call that dequeued the task. Later occurrences need not run, and live runs may end in any
    /// way.
    #[serde(default)]
    pub dequeued: Option<RecordedCall>,
    /// Calls that triggered the task. Each creates one run.
    #[serde(default)]
    pub triggers: Vec<RecordedCall>,
}

impl SubmittedTask {
    /// Returns a watched task with one try and the shortest lease, which was neither triggered nor
    /// dequeued.
    pub fn new(
        key: String,
        asked_at_ms: i64,
        answer: Answer,
        delivery: Delivery,
        plan: Plan,
    ) -> Self {
        Self {
            key,
            asked_at_ms,
            answer,
            delivery,
            lease_ms: 10_000,
            plan,
            watched: true,
            success_codes: vec![0],
            tries_max: 1,
            may_skip: false,
            retry_delay_ms_max: 0,
            dequeued: None,
            triggers: Vec::new(),
        }
    }
}

fn yes() -> bool {
    true
}

fn zero() -> Vec<i32> {
    vec![0]
}

fn one() -> u32 {
    1
}

/// A call and its answer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordedCall {
    /// Time before the call was sent.
    pub at_ms: i64,
    /// Final answer.
    pub answer: Answer,
}

/// Answer to a call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// Acknowledged: must never be lost.
    Accepted {
        /// Task id.
        task: u64,
        /// Time at which the answer arrived.
        at_ms: i64,
    },
    /// Rejected for good: must never have an effect.
    Refused {
        /// For display.
        reason: String,
    },
    /// No answer: carried out at most once.
    Unknown,
}

/// Delivery guarantee of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// Retried when the outcome is unknown; overlapping attempts are flagged.
    AtLeastOnce,
    /// Never started twice; an unknown outcome is LOST.
    AtMostOnce,
}

/// Schedule of a task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Plan {
    /// At these times, ascending. A time that had passed when the task was accepted counts from
    /// then. For a task due at once, use [`SubmittedTask::asked_at_ms`].
    Times(Vec<i64>),
    /// Every `every_ms` from `first_ms` to `last_ms`.
    Every {
        /// First occurrence after acceptance; if the answer is unknown, the first possible one.
        first_ms: i64,
        /// Interval; at least 1.
        every_ms: i64,
        /// Latest occurrence; `None`: until the task is dequeued.
        last_ms: Option<i64>,
    },
    /// Only when triggered.
    Manual,
}

/// A process of an attempt, as seen by the recorder.
///
/// The recorder must notice the end of a process by itself, for example by a closed connection,
/// even if the process was killed. A process without an end counts as running until the end of the
/// history.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Process {
    /// [`SubmittedTask::key`], as passed to the process.
    pub key: String,
    /// `task:number`.
    pub run: String,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// Attempt token, as passed to the process.
    pub token: String,
    /// Due time of the occurrence, as passed to the process.
    pub scheduled_at_ms: i64,
    /// Time at which the recorder saw the start.
    pub started_at_ms: i64,
    /// Time at which the recorder saw the end.
    pub ended_at_ms: Option<i64>,
    /// Exit code; `None` if the process was killed or still runs.
    pub exit_code: Option<i32>,
    /// Worker that started the process, if known.
    #[serde(default)]
    pub worker: String,
}

/// The death of a machine: of its daemon, its supervisors and their processes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Death {
    /// Its worker.
    pub worker: String,
    /// Time before the first of them was killed.
    pub from_ms: i64,
    /// Time after the last of them was gone.
    pub to_ms: i64,
}

/// An injected fault, with evidence.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// What.
    pub kind: FaultKind,
    /// Node names, or `n1|n2,n3` for a partition.
    pub target: String,
    /// Time at which it took effect.
    pub applied_at_ms: i64,
    /// Time at which it was over: processes run again, the network is whole.
    pub healed_at_ms: Option<i64>,
    /// Observations from outside that the fault took place. Without any, the history is rejected.
    pub evidence: Vec<Evidence>,
}

/// Returns the time at which the last of these faults was healed.
pub fn last_heal_ms(faults: &[Fault]) -> Option<i64> {
    faults.iter().filter_map(|fault| fault.healed_at_ms).max()
}

/// Kinds of faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// SIGKILL of nodes. [`History::deaths`] says whether their processes died too.
    Kill,
    /// SIGSTOP of nodes.
    Stop,
    /// SIGKILL of a worker that is not in a node.
    KillWorker,
    /// SIGSTOP of a worker that is not in a node.
    StopWorker,
    /// Nodes cannot reach each other.
    Partition,
    /// Packets are lost.
    Loss,
    /// Messages are delayed.
    Delay,
    /// The wall clock of a node jumps.
    ClockJump,
    /// A node's disk is full.
    DiskFull,
    /// Writes to a node's disk do not return.
    DiskHang,
    /// A node returns from an older copy of its folder.
    OldCopy,
    /// A node's fsync fails.
    SyncError,
    /// All nodes lose their unsynced data.
    PowerCut,
    /// Files of a stopped node are damaged.
    Damage,
    /// Members join or leave.
    Membership,
    /// Leadership is transferred, or nodes restart in order.
    Restart,
}

/// An observation that a fault took place.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Evidence {
    /// Time of the observation.
    pub at_ms: i64,
    /// What.
    pub kind: EvidenceKind,
    /// Details for display: a log line, a counter, a state in `/proc`.
    pub detail: String,
}

/// Observable effects of faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EvidenceKind {
    /// A process ended with the signal or exit status that the fault causes.
    ProcessEnded,
    /// `/proc` reports a process as stopped.
    ProcessStopped,
    /// Packets or connections were dropped, by the counter of the firewall or proxy.
    TrafficBlocked,
    /// The cluster reports a member as unreachable.
    PeerUnreachable,
    /// Packets or bytes were lost.
    TrafficLost,
    /// The proxy delayed bytes.
    TrafficDelayed,
    /// The clock of a node is off, by its own answer or by its process.
    ClockOffset,
    /// A write or fsync failed, by the node's log or the injector's counter.
    WriteRefused,
    /// A file system was shut down while in use.
    FilesystemDown,
    /// A node's probe says that it stands still.
    ProbeFailed,
    /// A file was changed.
    BytesChanged,
    /// The list of members changed.
    MembersChanged,
    /// The leader or its term changed.
    LeaderChanged,
}

impl FaultKind {
    /// Returns the evidence for this kind of fault; one of these is enough.
    pub fn evidence_kinds(self) -> &'static [EvidenceKind] {
        use EvidenceKind as E;
        match self {
            FaultKind::Kill | FaultKind::KillWorker => &[E::ProcessEnded],
            FaultKind::Stop | FaultKind::StopWorker => &[E::ProcessStopped],
            FaultKind::Partition => &[E::TrafficBlocked, E::PeerUnreachable],
            FaultKind::Loss => &[E::TrafficLost],
            FaultKind::Delay => &[E::TrafficDelayed],
            FaultKind::ClockJump => &[E::ClockOffset],
            FaultKind::DiskFull | FaultKind::SyncError => &[E::WriteRefused],
            FaultKind::PowerCut => &[E::FilesystemDown],
            FaultKind::DiskHang => &[E::ProbeFailed],
            FaultKind::Damage | FaultKind::OldCopy => &[E::BytesChanged],
            FaultKind::Membership => &[E::MembersChanged],
            FaultKind::Restart => &[E::ProcessEnded, E::LeaderChanged],
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {} at {}", self.kind, self.target, self.applied_at_ms)
    }
}

/// Tables of one node, read after the last heal.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// Node name, as in [`History::nodes`].
    pub node: String,
    /// Time at which reading began.
    pub read_at_ms: i64,
    /// Applied log index, if known. State hashes are compared only at the same index.
    #[serde(default)]
    pub applied: Option<u64>,
    /// Hash of all tables, if known.
    #[serde(default)]
    pub state_hash: Option<String>,
    /// All tasks, in any order.
    pub tasks: Vec<StoredTask>,
}

/// A task, as stored by a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredTask {
    /// [`SubmittedTask::key`], from the task's name or command line.
    pub key: String,
    /// Task id.
    pub id: u64,
    /// State, as named by the API (`QUEUED` and so on).
    pub state: String,
    /// Stored runs, in any order. Retention must keep all runs that are checked.
    pub runs: Vec<StoredRun>,
    /// Occurrences that the ledger reports as missed or skipped, as ranges from first to last.
    #[serde(default)]
    pub ledger: Vec<(i64, i64)>,
}

/// A run, as stored by a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredRun {
    /// `task:number`.
    pub run: String,
    /// State, as named by the API: `PENDING`, `ASSIGNED`, `RUNNING`, `LOST`, `FINISHED`, `FAILED`,
    /// `TERMINATED`.
    pub state: String,
    /// Due time of its occurrence.
    pub scheduled_at_ms: i64,
    /// Whether the run was triggered.
    #[serde(default)]
    pub manual: bool,
    /// Whether the run waits for a retry delay, an earlier run or group capacity, so that it is not
    /// due.
    #[serde(default)]
    pub waits: bool,
    /// Number of attempts.
    pub attempts: u32,
    /// Token of the successful attempt, if the run is FINISHED and the node reports it.
    #[serde(default)]
    pub success_token: Option<String>,
    /// Reports with a stale token, which flag an overlap.
    #[serde(default)]
    pub stale_reports: u32,
    /// Number of attempts whose worker was lost.
    #[serde(default)]
    pub losses: u32,
}

/// An API call on one task, and its answer. Times are in microseconds, because calls are short.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Name of the task. Each task is checked separately.
    pub key: String,
    /// Client; it makes one call at a time.
    pub client: u32,
    /// Time before the call was sent.
    pub called_at_us: i64,
    /// Time after the answer arrived, if there was one.
    pub answered_at_us: Option<i64>,
    /// Call.
    pub call: ApiRequest,
    /// Answer; [`Reply::Unknown`] if none arrived.
    #[serde(rename = "told")]
    pub reply: Reply,
}

/// A call on a named task that is never due during the test (manual, or far in the future).
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApiRequest {
    /// Submits the task by name.
    Submit {
        /// Request key: a repeated call gets the first answer.
        request: String,
        /// Due time; `None`: manual.
        at_ms: Option<i64>,
    },
    /// Reads the task by name.
    Get,
    /// Pauses the task with a note.
    Pause {
        /// Request key.
        request: String,
        /// For display.
        note: String,
    },
    /// Resumes the task.
    Resume {
        /// Request key.
        request: String,
    },
    /// Dequeues the task and frees its name.
    Dequeue {
        /// Request key.
        request: String,
    },
    /// Changes the due time.
    Move {
        /// Request key.
        request: String,
        /// New due time.
        at_ms: i64,
        /// Expected generation; any other is a conflict.
        generation: Option<u64>,
    },
}

/// Answer to a call.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Carried out.
    Done {
        /// Task id.
        id: u64,
    },
    /// The task, for [`ApiRequest::Get`].
    Found {
        /// Task id.
        id: u64,
        /// Generation.
        generation: u64,
        /// Note of the pause, while paused.
        paused: Option<String>,
        /// Due time; `None`: manual.
        at_ms: Option<i64>,
    },
    /// No task has this name.
    NotFound,
    /// Another task has this name.
    NameTaken {
        /// Task id.
        by: u64,
    },
    /// The task has another generation.
    Conflict {
        /// Current generation.
        actual: u64,
    },
    /// Not possible in the task's state.
    WrongState,
    /// Rejected before any effect (overloaded, no quorum, not the leader).
    NotDone,
    /// No answer, or one that leaves the outcome open.
    Unknown,
}
