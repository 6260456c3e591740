//! The cluster as a whole.

use super::{Instant, ProblemView, State, format_instant, strip_enum_prefix};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// Status of the cluster. Numbers of tasks, runs and occurrences are `null` for callers with access to some namespaces only.
#[derive(Serialize, JsonSchema, Debug)]
pub struct StatusView {
    /// `RUNNING`, `SHUTDOWN`, or `NO QUORUM` when no majority confirms anything: then no task is started.
    pub state: String,
    pub shutdown_message: Option<String>,
    /// Open problems, the worst kind first, and at most 100 of each; empty if all is well.
    pub problems: Vec<ProblemView>,
    /// Number of further problems.
    pub problems_omitted: u64,
    /// A node's id.
    pub leader: Option<String>,
    pub term: u64,
    pub nodes: Vec<NodeView>,
    pub spooled: Option<u64>,
    pub waiting: Option<u64>,
    pub ready: Option<u64>,
    pub running: Option<u64>,
    pub failed: Option<u64>,
    pub finished: Option<u64>,
    /// Wait for a delay, for an earlier run, or for capacity in their group.
    pub delayed: Option<u64>,
    pub lost: Option<u64>,
    pub missed: Option<u64>,
    pub skipped: Option<u64>,
    pub stale_reports: Option<u64>,
    /// Too few nodes have enough free disk space.
    pub refuses_work: bool,
    /// No majority of the clocks confirms leader time: nothing that waits for a time is started.
    pub clocks_apart: bool,
    pub lateness: Option<Vec<LatenessView>>,
    pub workers: u32,
    pub slots: u32,
    /// False: no quorum confirmed it.
    pub confirmed: bool,
    pub cluster: String,
    /// The node that answered.
    pub node: String,
    pub version: String,
    pub zone_data: String,
    pub now: Instant,
}

/// Runs in one bucket of lateness.
#[derive(Serialize, JsonSchema, Debug)]
pub struct LatenessView {
    /// Upper bound of the bucket; absent for runs that were later than all bounds.
    pub late_ms_max: Option<u64>,
    pub runs: u64,
}

/// A node.
#[derive(Serialize, JsonSchema, Debug)]
pub struct NodeView {
    pub name: String,
    /// A text: it has up to 19 digits, more than most readers of JSON keep of a number.
    pub id: String,
    pub role: State<v1::NodeRole>,
    pub client_address: String,
    pub peer_address: String,
    pub reachable: bool,
    pub lag_entries: Option<u64>,
    /// The leader's log no longer has the entries that this node lacks.
    pub needs_snapshot: bool,
    pub disk_low: bool,
    /// Why its own worker takes no runs.
    pub worker_fault: Option<String>,
    pub clock_ahead_ms: Option<i64>,
    /// Version of its time zone data; empty when not known.
    pub zone_data: String,
}

impl NodeView {
    pub fn new(node: v1::Node) -> Self {
        let role = node.role();
        let v1::Node {
            id,
            role: _,
            client_address,
            peer_address,
            reachable,
            lag_entries,
            disk_low,
            worker_fault,
            clock_ahead_ms,
            zone_data,
            name,
            needs_snapshot,
        } = node;
        Self {
            name,
            id: id.to_string(),
            role: State(role),
            client_address,
            peer_address,
            reachable,
            lag_entries,
            needs_snapshot,
            disk_low,
            worker_fault: worker_fault.map(|fault| fault.reason),
            clock_ahead_ms,
            zone_data,
        }
    }
}

impl StatusView {
    pub fn new(reply: v1::StatusReply) -> Self {
        let state = reply.state();
        let v1::StatusReply {
            state: _,
            shutdown_message,
            leader,
            term,
            nodes,
            spooled,
            waiting,
            ready,
            running,
            failed,
            finished,
            confirmed,
            node,
            version,
            zone_data,
            cluster,
            now_unix_ms,
            workers,
            slots,
            delayed,
            lost,
            missed,
            skipped,
            stale_reports,
            lateness,
            refuses_work,
            clocks_apart,
            counts_hidden,
            failing: _,
            paused: _,
            tasks: _,
            state_unix_ms: _,
            problems,
            problems_omitted,
            replica: _,
        } = reply;
        let counted = |number: u64| (!counts_hidden).then_some(number);
        let lateness =
            lateness.iter().map(|bucket| LatenessView { late_ms_max: bucket.late_ms_max, runs: bucket.runs });
        Self {
            state: match confirmed {
                true => strip_enum_prefix(state.as_str_name(), "SCHEDULER_STATE_"),
                false => "NO QUORUM".to_owned(),
            },
            shutdown_message: Some(shutdown_message).filter(|message| !message.is_empty()),
            leader: leader.map(|leader| leader.to_string()),
            problems: problems.into_iter().map(ProblemView::from).collect(),
            problems_omitted,
            term,
            nodes: nodes.into_iter().map(NodeView::new).collect(),
            spooled: counted(spooled),
            waiting: counted(waiting),
            ready: counted(ready),
            running: counted(running),
            failed: counted(failed),
            finished: counted(finished),
            delayed: counted(delayed),
            lost: counted(lost),
            missed: counted(missed),
            skipped: counted(skipped),
            stale_reports: counted(stale_reports),
            refuses_work,
            clocks_apart,
            lateness: (!counts_hidden).then(|| lateness.collect()),
            workers,
            slots,
            confirmed,
            cluster,
            node: node.to_string(),
            version,
            zone_data,
            now: format_instant(now_unix_ms),
        }
    }
}

/// An operation in the spool.
#[derive(Serialize, JsonSchema, Debug)]
pub struct SpoolView {
    pub seq: u64,
    pub kind: String,
    pub task: u64,
    pub name: Option<String>,
    pub accepted_at: Instant,
    pub principal: String,
}

impl SpoolView {
    pub fn new(op: v1::SpoolOp) -> Self {
        Self {
            seq: op.seq,
            kind: op.kind,
            task: op.task,
            name: op.task_name,
            accepted_at: format_instant(op.accepted_at_unix_ms),
            principal: op.principal,
        }
    }
}

/// Result of a check.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ClusterCheckView {
    /// No error was found.
    pub ok: bool,
    pub summary: String,
    /// False: not everything was checked.
    pub complete: bool,
    pub findings: Vec<FindingView>,
}

/// One problem.
#[derive(Serialize, JsonSchema, Debug)]
pub struct FindingView {
    /// `error`, `warning` or `note`.
    pub severity: String,
    pub area: String,
    pub text: String,
    pub advice: String,
}

impl ClusterCheckView {
    pub fn new(reply: v1::CheckReply) -> Self {
        // An unknown severity comes from a newer node and counts as an error: a false alarm is better than a missed one.
        let harmless = |finding: &v1::Finding| {
            matches!(v1::Severity::try_from(finding.severity), Ok(v1::Severity::Note | v1::Severity::Warning))
        };
        Self {
            ok: reply.findings.iter().all(harmless),
            summary: reply.summary,
            complete: reply.complete,
            findings: reply.findings.into_iter().map(finding_view).collect(),
        }
    }
}

fn finding_view(finding: v1::Finding) -> FindingView {
    FindingView {
        severity: match finding.severity() {
            v1::Severity::Unspecified => "error".to_owned(),
            severity => strip_enum_prefix(severity.as_str_name(), "SEVERITY_").to_ascii_lowercase(),
        },
        area: finding.area,
        text: finding.text,
        advice: finding.advice,
    }
}

/// A setting.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct SettingView {
    pub key: String,
    pub value: String,
    pub built_in: String,
    /// It was set explicitly, even if to the built-in value.
    pub set: bool,
}

impl From<v1::Setting> for SettingView {
    fn from(setting: v1::Setting) -> Self {
        let v1::Setting { key, value, built_in, set } = setting;
        Self { key, value, built_in, set }
    }
}
