//! Reports: the content of a [problem](crate::alerts::problem) or a
//! [notification](crate::alerts::notice).
//!
//! A report copies what it needs from its task and run, because retention may delete the task or
//! run before anyone reads the report. Like a [reason](crate::run::reason), a report holds
//! structured values, which [`crate::explain::wording`] turns into English.

use serde::{Deserialize, Serialize};

use crate::error::StorageFault;
use crate::history::ledger::MissedRange;
use crate::ids::{RunId, TaskId};
use crate::run::reason::{NoRunReason, RunReason};
use crate::run::{Run, RunState};
use crate::tables::{Key, View, read_record};
use crate::task::Task;
use crate::time::Timestamp;

/// Maximum size of the output in a report. It is enough for the end of a stack trace, and it is
/// half the message limit of the strictest chat service.
pub(crate) const OUTPUT_BYTES_MAX: usize = 1000;

/// Describes an incident, and the task, run, queue or receiver that it concerns.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The event that is reported.
    pub incident: Incident,
    /// Task.
    pub task: Option<TaskId>,
    /// Run.
    pub run: Option<RunId>,
    /// Name of the task or of the receiver.
    pub name: Option<String>,
    /// The [shared queue](crate::task::TaskStatus::shared_queue) that the report is about. If this
    /// is set, `task` is just one of the affected tasks.
    pub queue: Option<String>,
    /// Number of failures in `queue`, or 0 if the report is not about a queue. `incident` describes
    /// only the newest failure.
    pub queue_failures: u64,
    /// The last bytes of the run's output, or of the response from an alert receiver such as a
    /// webhook.
    #[serde(with = "serde_bytes")]
    pub output: Vec<u8>,
    /// Whether this report tells a receiver that notifications about the problem will go to other
    /// receivers from now on.
    pub is_rerouted: bool,
}

/// The event that a report describes. The variants from `Recovered` to `CallsSettled` close a
/// problem, and so do `Answered`, `Rescheduled` and `JobGone`. The order of the variants is part of
/// the disk format.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comment of a variant describes its fields")]
pub enum Incident {
    /// A condition that only the leader can detect. The leader writes the message and advice into
    /// the Raft log, so all replicas store the same strings, and a new kind of alarm needs no
    /// change to the disk format.
    Observed { message: String, advice: String },
    /// A queue makes no progress. The string is a message that the leader wrote.
    Stalled(String),
    /// A run has ended.
    RunEnded(RunSummary),
    /// A run has failed or was lost. `failures` counts the consecutive failures, including this
    /// run.
    Failing { run: RunSummary, failures: u32, last_success: Option<Timestamp> },
    /// Occurrences were missed. They can be backfilled only if the task is recurring.
    Missed { range: MissedRange, can_backfill: bool },
    /// The task has lost its upstream tasks.
    Orphaned(NoRunReason),
    /// `count` calls of a job have failed with the same `cause`, and `run` is the newest of them.
    CallsFailed { run: RunSummary, cause: u32, count: u64 },
    /// A run has succeeded after earlier runs failed.
    Recovered(RunSummary),
    /// The task got a new run after it had missed occurrences.
    #[default]
    RunsAgain,
    /// No run waits for a worker any more.
    Served,
    /// The task no longer has a run that is taking too long.
    NoLongerSlow,
    /// The receiver accepts notifications again.
    Delivered,
    /// Nothing has failed since this time.
    QuietSince(Timestamp),
    /// The caller with this name has dismissed the problem.
    DismissedBy(String),
    /// A user has retried or dismissed the queue's failed jobs. `by` is the user's name.
    QueueSettled { by: String, is_retried: bool },
    /// The task was dequeued or deleted.
    TaskRemoved,
    /// The channel was reconfigured.
    ChannelSet,
    /// The channel was deleted.
    ChannelDeleted,
    /// The last failed call with a cause was retried, dismissed or deleted. The value says why that
    /// call had failed.
    CallsSettled(RunReason),
    /// A task that follows cron's rule, by which any output is worth a message, has begun to print.
    /// Receivers are notified, but no problem opens.
    Printed(RunSummary),
    /// A [step](crate::run::steps) waits for an answer from people. If its run is a call with a
    /// key, `key` is that key.
    Asks { step: String, prompt: String, key: Option<String>, until: Timestamp },
    /// The step no longer asks. `by` is the caller that has answered, or empty.
    Answered { run: RunId, by: String, is_no: bool },
    /// A job has lost its schedule, usually through a deployment.
    Unscheduled,
    /// A task runs on its schedule again, and nothing has made up for the starts that it lost
    /// between these times.
    Rescheduled(Timestamp, Timestamp),
    /// A machine no longer reports a job. It may have left its file, or run without being watched.
    JobGone,
    /// Steps ask for answers, and wait until their namespace has room for more such problems.
    TooManyAsk,
}

/// The details that a report stores about an ended or lost run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunSummary {
    /// State of the run.
    pub state: RunState,
    /// Why the run is in the reported state.
    pub reason: RunReason,
    /// Time at which the run reached `state`.
    pub at: Timestamp,
    /// Worker of the newest attempt.
    pub worker: Option<String>,
    /// Duration of the newest attempt.
    pub ran_ms: Option<u64>,
    /// Exit code of the newest attempt.
    pub exit_code: Option<i32>,
}

impl RunSummary {
    pub(crate) fn new(run: &Run, now: Timestamp) -> Self {
        let worker = run.attempts.last().map(|attempt| attempt.worker.clone());
        Self {
            state: run.state,
            reason: run.reason.clone(),
            at: run.actual_end(now),
            worker,
            ran_ms: run.times.ran_ms,
            exit_code: run.exit_code,
        }
    }
}

impl Report {
    /// Creates a report from a message that the leader wrote. The report does not refer to a task.
    pub fn observed(message: impl Into<String>, advice: &str) -> Self {
        Self {
            incident: Incident::Observed { message: message.into(), advice: advice.into() },
            ..Self::default()
        }
    }

    /// Returns a report about a task.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn for_task(
        view: &impl View,
        id: TaskId,
        incident: Incident,
    ) -> Result<Self, StorageFault> {
        let task: Option<Task> = read_record(view, &Key::Task(id))?;
        Ok(Self {
            incident,
            name: task.and_then(|task| task.spec.name),
            task: Some(id),
            ..Self::default()
        })
    }

    /// Returns a report about a run, with the end of its output.
    pub(crate) fn for_run(
        view: &impl View,
        run: &Run,
        incident: Incident,
    ) -> Result<Self, StorageFault> {
        let mut report = Self::for_task(view, run.id.task, incident)?;
        report.run = Some(run.id);
        Ok(report.with_output(&run.output_tail))
    }

    /// Adds the end of `output` to the report, up to `OUTPUT_BYTES_MAX` bytes.
    #[must_use]
    pub fn with_output(self, output: &[u8]) -> Self {
        let output = output.trim_ascii_end();
        let start = output.len().saturating_sub(OUTPUT_BYTES_MAX);
        Self { output: output[start..].to_vec(), ..self }
    }

    /// Returns the first and the last missed occurrence, if a backfill can make up for them.
    pub fn backfill_range(&self) -> Option<(Timestamp, Timestamp)> {
        match &self.incident {
            Incident::Missed { range, can_backfill: true } => Some((range.first, range.last)),
            Incident::Rescheduled(from, to) => Some((*from, *to)),
            _ => None,
        }
    }

    /// Converts this report into the report that is sent when its problem closes. `ending` is the
    /// incident that has closed the problem. If it is `None`, the result repeats the original
    /// incident, without the advice.
    #[must_use]
    pub fn into_closing(self, ending: Option<Incident>) -> Self {
        let mut incident = ending.unwrap_or(self.incident);
        if let Incident::Observed { advice, .. } = &mut incident {
            advice.clear();
        }
        Self { incident, run: None, queue_failures: 0, output: Vec::new(), ..self }
    }
}
