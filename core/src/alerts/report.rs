//! Reports: the content of a [problem](crate::alerts::problem) or a [notification](crate::alerts::notice).
//!
//! A report copies what it needs from its task and run, because retention may delete those before anyone reads it. Like a
//! [reason](crate::run::reason), it holds values, which [`crate::explain::wording`] turns into English.

use crate::error::StorageFault;
use crate::history::ledger::MissedRange;
use crate::ids::{RunId, TaskId};
use crate::run::reason::{NoRunReason, RunReason};
use crate::run::{Run, RunState};
use crate::tables::{Key, View, read_record};
use crate::task::Task;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Maximum size of the output in a report: enough for the end of a stack trace, and half of what the strictest chat accepts.
pub(crate) const OUTPUT_BYTES_MAX: usize = 1000;

/// What has happened, and to whom.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// What has happened.
    pub incident: Incident,
    /// Task.
    pub task: Option<TaskId>,
    /// Run.
    pub run: Option<RunId>,
    /// Name of the task or of the receiver.
    pub name: Option<String>,
    /// The task's [`job_title`](crate::task::TaskSpec::job_title).
    pub job_title: Option<String>,
    /// The [shared queue](crate::task::TaskStatus::shared_queue) that the report is about. The task is then only an example.
    pub queue: Option<String>,
    /// Number of failures in that queue, of which the incident is the newest; otherwise 0.
    pub queue_failures: u64,
    /// End of the run's output, or of a receiver's response.
    #[serde(with = "serde_bytes")]
    pub output: Vec<u8>,
    /// Whether the report tells a receiver that the problem now goes to others.
    pub is_rerouted: bool,
}

/// What a report tells. The variants from `Recovered` on close a problem. Their order is part of the disk format.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comment of a variant describes its fields")]
pub enum Incident {
    /// Something that only the leader can see, in the leader's words. They arrive in the log, so all replicas store the same, and a new
    /// kind of alarm needs no new format.
    Observed { message: String, advice: String },
    /// A queue stands still. The message is the leader's.
    Stalled(String),
    /// A run has ended.
    RunEnded(RunSummary),
    /// A run has failed or was lost, as the newest of `failures` in a row.
    Failing { run: RunSummary, failures: u32, last_success: Option<Timestamp> },
    /// Occurrences were missed. Only those of a recurring task can be backfilled.
    Missed { range: MissedRange, can_backfill: bool },
    /// The task has lost its upstream tasks.
    Orphaned(NoRunReason),
    /// A run has finished after failures.
    Recovered(RunSummary),
    /// The task has a run again after missed occurrences.
    #[default]
    RunsAgain,
    /// No run waits for a worker any more.
    Served,
    /// No run takes too long any more.
    NoLongerSlow,
    /// The receiver accepts notifications again.
    Delivered,
    /// Nothing has failed since this time.
    QuietSince(Timestamp),
    /// The caller with this name has dismissed the problem.
    DismissedBy(String),
    /// The caller `by` has retried or dismissed the failed jobs of the queue.
    QueueSettled { by: String, is_retried: bool },
    /// The task was dequeued or deleted.
    TaskRemoved,
    /// The channel was set again.
    ChannelSet,
    /// The channel was deleted.
    ChannelDeleted,
}

/// What a report keeps of a run that has ended or was lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunSummary {
    /// State of the run.
    pub state: RunState,
    /// Why the run is in that state.
    pub reason: RunReason,
    /// When the run reached that state.
    pub at: Timestamp,
    /// Worker of the newest attempt.
    pub worker: Option<String>,
    /// Duration of the newest attempt.
    pub ran_ms: Option<u64>,
}

impl RunSummary {
    pub(crate) fn new(run: &Run, at: Timestamp) -> Self {
        let worker = run.attempts.last().map(|attempt| attempt.worker.clone());
        Self { state: run.state, reason: run.reason.clone(), at, worker, ran_ms: run.ran_ms }
    }
}

impl Report {
    /// Returns a report in the leader's words, about no task.
    pub fn observed(message: impl Into<String>, advice: &str) -> Self {
        Self { incident: Incident::Observed { message: message.into(), advice: advice.into() }, ..Self::default() }
    }

    /// Returns a report about a task.
    ///
    /// # Errors
    /// The tables cannot be read.
    pub fn for_task(view: &impl View, id: TaskId, incident: Incident) -> Result<Self, StorageFault> {
        let task: Option<Task> = read_record(view, &Key::Task(id))?;
        let (job_title, name) = task.map(|task| (task.spec.job_title(), task.spec.name)).unwrap_or_default();
        Ok(Self { incident, name, job_title, task: Some(id), ..Self::default() })
    }

    /// Returns a report about a run, with the end of its output.
    pub(crate) fn for_run(view: &impl View, run: &Run, incident: Incident) -> Result<Self, StorageFault> {
        Ok(Self { run: Some(run.id), ..Self::for_task(view, run.id.task, incident)? }.with_output(&run.output_tail))
    }

    /// Adds as much of the end of an output as a report keeps.
    #[must_use]
    pub fn with_output(self, output: &[u8]) -> Self {
        let output = output.trim_ascii_end();
        Self { output: output[output.len().saturating_sub(OUTPUT_BYTES_MAX)..].to_vec(), ..self }
    }

    /// Returns the first and the last missed occurrence, if a backfill can make up for them.
    pub fn backfill_range(&self) -> Option<(Timestamp, Timestamp)> {
        match &self.incident {
            Incident::Missed { range, can_backfill: true } => Some((range.first, range.last)),
            _ => None,
        }
    }

    /// Returns the report that closes the problem of this one. Without an `ending`, it repeats what was wrong, but not the advice.
    #[must_use]
    pub fn into_closing(self, ending: Option<Incident>) -> Self {
        let mut incident = ending.unwrap_or(self.incident);
        if let Incident::Observed { advice, .. } = &mut incident {
            advice.clear();
        }
        Self { incident, run: None, queue_failures: 0, output: Vec::new(), ..self }
    }
}
