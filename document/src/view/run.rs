//! Runs.

use super::{Instant, State, format_instant, format_optional_instant, format_run_id, strip_enum_prefix};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// A run after a change.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct ChangedRunView {
    /// Absent when the operation went into the spool.
    pub run: Option<String>,
    pub task: u64,
}

impl From<v1::RunReply> for ChangedRunView {
    fn from(reply: v1::RunReply) -> Self {
        Self { run: reply.run.map(format_run_id), task: reply.task }
    }
}

impl From<v1::RunId> for ChangedRunView {
    fn from(run: v1::RunId) -> Self {
        Self { run: Some(format_run_id(run)), task: run.task }
    }
}

/// Result of a backfill.
#[derive(Serialize, JsonSchema, Debug)]
pub struct BackfillView {
    pub runs: Vec<BackfilledRunView>,
    /// Number of occurrences that have finished or have an unfinished run.
    pub left_out: u64,
}

/// An occurrence of a backfill.
#[derive(Serialize, JsonSchema, Debug)]
pub struct BackfilledRunView {
    /// Absent after a dry run.
    pub run: Option<String>,
    pub task: u64,
    pub scheduled_at: Instant,
}

impl BackfillView {
    /// Shows a reply.
    pub fn new(reply: v1::BackfillReply, is_dry_run: bool) -> Self {
        let view = |(run, at): (v1::RunId, i64)| BackfilledRunView {
            run: (!is_dry_run).then(|| format_run_id(run)),
            task: run.task,
            scheduled_at: format_instant(at),
        };
        Self {
            runs: reply.runs.into_iter().zip(reply.scheduled_at_unix_ms).map(view).collect(),
            left_out: reply.left_out,
        }
    }
}

/// A run.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct RunView {
    pub run: String,
    pub task: u64,
    pub name: Option<String>,
    /// Queue and function of a job, as in `shop/send_invoice`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_title: Option<String>,
    pub state: State<v1::RunState>,
    /// Why a pending run does not run: `ready`, `delayed`, `deferred`, `blocked`, `paused`, `absent` or `needing`.
    pub pending: Option<String>,
    pub delayed_until: Option<Instant>,
    /// The zone of its task's times, by its IANA name.
    pub time_zone: String,
    /// Why it exists: `schedule`, `catch_up`, `manual`, `after` or `backfill`.
    pub origin: String,
    /// The run of another task that it follows.
    pub follows: Option<String>,
    pub scheduled_at: Instant,
    pub assigned_at: Option<Instant>,
    pub started_at: Option<Instant>,
    pub ended_at: Option<Instant>,
    /// How long its newest attempt ran, by the worker's clock; absent until it has ended.
    pub ran_ms: Option<u64>,
    pub late_ms: Option<i64>,
    pub worker: Option<String>,
    pub attempts: u32,
    pub exit_code: Option<i32>,
    /// Processor time of all processes of the newest attempt of a command; absent when unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_ms: Option<u64>,
    /// Peak resident memory of the largest of these processes; absent when unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_peak_bytes: Option<u64>,
    pub reason: String,
    pub cancelling: bool,
    pub losses: u32,
    pub stale_reports: u32,
    pub priority: i32,
    pub params: BTreeMap<String, String>,
    /// The queue whose workers take it.
    pub queue: Option<String>,
    /// Its newest progress report, while it runs.
    pub progress: Option<ProgressView>,
    /// The generation of the task that created it.
    pub generation: u64,
    pub snoozes: u32,
    /// Usual duration of the task's runs that finish.
    pub usual_ms: Option<u64>,
    /// Last line of the output, if it failed.
    pub last_line: Option<String>,
    /// Of a child: the run whose work it does on one worker.
    pub parent: Option<String>,
    /// Of a run for each worker: numbers of its children.
    pub children: Option<ChildrenView>,
    /// It is a child that was left out on purpose.
    pub skipped: bool,
    /// The runs of other tasks that it needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
}

/// Numbers of a run's children. Those that are in none of the others wait or run.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct ChildrenView {
    pub total: u32,
    pub finished: u32,
    pub failed: u32,
    pub cancelled: u32,
    pub skipped: u32,
    pub lost: u32,
}

/// Progress of a run.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct ProgressView {
    pub percent: Option<u32>,
    pub message: String,
    pub reported_at: Instant,
}

impl ProgressView {
    fn new(progress: v1::Progress) -> Self {
        Self {
            percent: progress.percent,
            reported_at: format_instant(progress.reported_at_unix_ms),
            message: progress.message,
        }
    }
}

impl RunView {
    pub fn new(run: v1::Run) -> Self {
        let pending = run.pending();
        let state = run.state();
        let origin = strip_enum_prefix(run.origin().as_str_name(), "RUN_ORIGIN_").to_ascii_lowercase();
        let v1::Run {
            id,
            task_name,
            job_title,
            state: _,
            pending: _,
            delayed_until_unix_ms,
            origin: _,
            follows,
            scheduled_at_unix_ms,
            assigned_at_unix_ms,
            started_at_unix_ms,
            ended_at_unix_ms,
            late_ms,
            worker,
            attempts_count,
            attempts,
            exit_code,
            reason,
            priority,
            params,
            cancelling,
            losses,
            stale_reports,
            generation,
            snoozes,
            progress,
            queue,
            zone,
            ran_ms,
            usual_ms,
            last_line,
            usage,
            parent,
            children,
            skipped,
            needs,
        } = run;
        let id = id.unwrap_or_default();
        let is_alive = matches!(state, v1::RunState::Assigned | v1::RunState::Running);
        // The worker reports neither value while the attempt is in progress.
        let started = if is_alive {
            attempts.last().map(|attempt| attempt.assigned_at_unix_ms).or(started_at_unix_ms)
        } else {
            started_at_unix_ms
        };
        let pending = match pending {
            v1::Pending::Unspecified => None,
            pending => Some(strip_enum_prefix(pending.as_str_name(), "PENDING_").to_ascii_lowercase()),
        };
        Self {
            run: format_run_id(id),
            task: id.task,
            state: State(state),
            pending,
            delayed_until: format_optional_instant(delayed_until_unix_ms),
            origin,
            follows: follows.map(format_run_id),
            scheduled_at: format_instant(scheduled_at_unix_ms),
            assigned_at: format_optional_instant(assigned_at_unix_ms),
            started_at: format_optional_instant(started),
            time_zone: Some(zone).filter(|zone| !zone.is_empty()).unwrap_or_else(|| "UTC".to_owned()),
            ended_at: format_optional_instant(ended_at_unix_ms),
            ran_ms,
            late_ms,
            attempts: attempts_count,
            exit_code: exit_code.filter(|_| !is_alive),
            cpu_ms: usage.map(|usage| usage.cpu_ms),
            memory_peak_bytes: usage.map(|usage| usage.memory_peak_bytes),
            cancelling,
            losses,
            stale_reports,
            priority,
            params: params.into_iter().map(|param| (param.key, param.value)).collect(),
            name: task_name,
            job_title,
            worker: Some(worker).filter(|worker| !worker.is_empty()),
            reason,
            queue,
            progress: progress.map(ProgressView::new),
            generation,
            snoozes,
            usual_ms,
            last_line: Some(last_line).filter(|line| !line.is_empty()),
            parent: parent.map(format_run_id),
            children: children.map(|children| ChildrenView {
                total: children.total,
                finished: children.finished,
                failed: children.failed,
                cancelled: children.cancelled,
                skipped: children.skipped,
                lost: children.lost,
            }),
            skipped,
            needs: needs.into_iter().map(format_run_id).collect(),
        }
    }
}

/// A run with all details.
#[derive(Serialize, JsonSchema, Debug)]
pub struct RunDetails {
    #[serde(flatten)]
    pub run: RunView,
    /// The newest, oldest first.
    pub attempt_list: Vec<AttemptView>,
    /// The end of the output; bytes that are no text are replaced.
    pub output_tail: String,
    /// Its result: the value if it is JSON, otherwise a text.
    pub result: Option<serde_json::Value>,
}

/// One try of a run.
#[derive(Serialize, JsonSchema, Debug)]
pub struct AttemptView {
    pub token: String,
    pub worker: String,
    pub assigned_at: Instant,
    /// Absent while it is in progress.
    pub ended: Option<String>,
    /// Processor time of all processes of a command; absent when unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_ms: Option<u64>,
    /// Peak resident memory of the largest of these processes; absent when unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_peak_bytes: Option<u64>,
}

impl RunDetails {
    pub fn new(reply: v1::GetRunReply) -> Self {
        let run = reply.run.unwrap_or_default();
        let attempt = |attempt: &v1::Attempt| AttemptView {
            token: format!("{}.{}", attempt.token_index, attempt.token_position),
            worker: attempt.worker.clone(),
            assigned_at: format_instant(attempt.assigned_at_unix_ms),
            ended: match attempt.ended() {
                v1::AttemptEnd::Unspecified => None,
                ended => Some(strip_enum_prefix(ended.as_str_name(), "ATTEMPT_END_").to_ascii_lowercase()),
            },
            cpu_ms: attempt.usage.map(|usage| usage.cpu_ms),
            memory_peak_bytes: attempt.usage.map(|usage| usage.memory_peak_bytes),
        };
        Self {
            attempt_list: run.attempts.iter().map(attempt).collect(),
            run: RunView::new(run),
            output_tail: String::from_utf8_lossy(&reply.output_tail).into_owned(),
            result: decode_result(&reply.result),
        }
    }
}

/// Returns a result as JSON, or else as a text; `None` for an empty one.
pub fn decode_result(bytes: &[u8]) -> Option<serde_json::Value> {
    let text = || serde_json::Value::from(String::from_utf8_lossy(bytes));
    (!bytes.is_empty()).then(|| serde_json::from_slice(bytes).unwrap_or_else(|_| text()))
}
