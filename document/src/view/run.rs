//! Runs.

use super::{instant, instant_or_none, run_id, run_state, word};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// A run after a change.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct RunHandle {
    /// Absent when the operation went into the spool.
    pub run: Option<String>,
    pub task: u64,
}

impl From<v1::RunReply> for RunHandle {
    fn from(reply: v1::RunReply) -> Self {
        Self {
            run: reply.run.map(run_id),
            task: reply.task,
        }
    }
}

/// A run.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct RunView {
    pub run: String,
    pub task: u64,
    pub name: Option<String>,
    pub state: String,
    /// Why a pending run does not run: `ready`, `delayed`, `deferred`, `blocked` or `paused`.
    pub pending: Option<String>,
    pub delayed_until: Option<String>,
    /// The zone of its task's times, by its IANA name.
    pub time_zone: String,
    pub manual: bool,
    pub scheduled_at: String,
    pub assigned_at: Option<String>,
    pub started_at: Option<String>,
    pub ended_at: Option<String>,
    /// How long its newest attempt ran, by the worker's clock; absent until it has ended.
    pub ran_ms: Option<u64>,
    pub late_ms: Option<i64>,
    pub worker: Option<String>,
    pub attempts: u32,
    pub exit_code: Option<i32>,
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
}

/// Progress of a run.
#[derive(Serialize, JsonSchema, Debug, PartialEq)]
pub struct ProgressView {
    pub percent: Option<u32>,
    pub message: String,
    pub reported_at: String,
}

impl ProgressView {
    fn new(progress: v1::Progress) -> Self {
        Self {
            percent: progress.percent,
            reported_at: instant(progress.reported_at_unix_ms),
            message: progress.message,
        }
    }
}

impl RunView {
    pub fn new(run: v1::Run) -> Self {
        let id = run.id.unwrap_or_default();
        let is_alive = matches!(run.state(), v1::RunState::Assigned | v1::RunState::Running);
        // The worker reports neither value while the attempt is in progress.
        let started = if is_alive {
            run.attempts.last().map(|attempt| attempt.assigned_at_unix_ms)
        } else {
            run.started_at_unix_ms
        };
        let pending = match run.pending() {
            v1::Pending::Unspecified => None,
            pending => Some(word(pending.as_str_name(), "PENDING_").to_ascii_lowercase()),
        };
        Self {
            run: run_id(id),
            task: id.task,
            state: run_state(run.state()),
            pending,
            delayed_until: instant_or_none(run.delayed_until_unix_ms),
            manual: run.manual,
            scheduled_at: instant(run.scheduled_at_unix_ms),
            assigned_at: instant_or_none(run.assigned_at_unix_ms),
            started_at: instant_or_none(started),
            time_zone: Some(run.zone)
                .filter(|zone| !zone.is_empty())
                .unwrap_or_else(|| "UTC".to_owned()),
            ended_at: instant_or_none(run.ended_at_unix_ms),
            ran_ms: run.ran_ms,
            late_ms: run.late_ms,
            attempts: run.attempts_count,
            exit_code: run.exit_code.filter(|_| !is_alive),
            cancelling: run.cancelling,
            losses: run.losses,
            stale_reports: run.stale_reports,
            priority: run.priority,
            params: run.params.into_iter().map(|param| (param.key, param.value)).collect(),
            name: run.task_name,
            worker: Some(run.worker).filter(|worker| !worker.is_empty()),
            reason: run.reason,
            queue: run.queue,
            progress: run.progress.map(ProgressView::new),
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
    /// Result of a remote worker: the value if it is JSON, otherwise a text.
    pub result: Option<serde_json::Value>,
}

/// One try of a run.
#[derive(Serialize, JsonSchema, Debug)]
pub struct AttemptView {
    pub token: String,
    pub worker: String,
    pub assigned_at: String,
    /// Absent while it is in progress.
    pub ended: Option<String>,
}

impl RunDetails {
    pub fn new(reply: v1::GetRunReply) -> Self {
        let run = reply.run.unwrap_or_default();
        let attempt = |attempt: &v1::Attempt| AttemptView {
            token: format!("{}.{}", attempt.token_index, attempt.token_position),
            worker: attempt.worker.clone(),
            assigned_at: instant(attempt.assigned_at_unix_ms),
            ended: match attempt.ended() {
                v1::AttemptEnd::Unspecified => None,
                ended => Some(word(ended.as_str_name(), "ATTEMPT_END_").to_ascii_lowercase()),
            },
        };
        Self {
            attempt_list: run.attempts.iter().map(attempt).collect(),
            run: RunView::new(run),
            output_tail: String::from_utf8_lossy(&reply.output_tail).into_owned(),
            result: result(&reply.result),
        }
    }
}

fn result(bytes: &[u8]) -> Option<serde_json::Value> {
    let text = || serde_json::Value::from(String::from_utf8_lossy(bytes));
    (!bytes.is_empty()).then(|| serde_json::from_slice(bytes).unwrap_or_else(|_| text()))
}
