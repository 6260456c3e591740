//! Produces the English text for stored [reasons](crate::run::reason),
//! [reports](crate::alerts::report) and [objects of the audit log](AuditObject).
//!
//! Nothing from this module is stored, so a release may reword all of it. Instants are written in
//! RFC 3339 and UTC. The node does not know its reader's time zone, so front ends convert them with
//! [`rewrite_instants`](crate::time::rewrite_instants).

use std::fmt::{Display, Formatter, Result};

use crate::access::{AuditObject, BackupContent, is_plain_word};
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::history::ledger::{MissedRange, SpoolFailure, backfill_command};
use crate::ids::DEFAULT_NAMESPACE;
use crate::jobs::calls::FailureCause;
use crate::limits::{
    CHILDREN_MAX, DEPENDENTS_MAX, INPUTS_BYTES_MAX, LIVE_RUNS_MAX, RUNS_TO_FOLLOW_MAX, SNOOZES_MAX,
    UNFINISHED_CHILDREN_MAX, WORKER_LOSSES_MAX,
};
use crate::run::RunState;
use crate::run::children::Children;
use crate::run::queue::display_name;
use crate::run::reason::{
    AbsenceKind, Cause, NeedProgress, NeedSummary, NoRunReason, RequeueReason, RunReason,
    StopReason, WorkerAbsence,
};
use crate::schedule::{format_approx_duration, format_duration};
use crate::task::{MissedRunPolicy, TaskState};
use crate::text::{is_safe_to_display, shortened_to, strip_escape_sequences};

/// Maximum length of a run's reason in a report, so that a chat message has space left for the
/// output.
const REASON_CHARS_MAX: usize = 300;

/// Maximum number of lines of output in a report: enough for the end of a stack trace.
const OUTPUT_LINES_MAX: usize = 10;

impl Display for RunReason {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use RunReason::*;
        match self {
            None => Ok(()),
            Failed(cause) => cause.fmt(f),
            Requeued(reason) => reason.fmt(f),
            Dequeued(reason) => write!(f, "task was dequeued; {reason}"),
            Stopped(reason) => reason.fmt(f),
            Expired(at) => NoRunReason::Expired(*at).fmt(f),
            MayHaveStarted { lost_until } => write!(
                f,
                "may have started already, because the cluster has lost its history up to \
                 {lost_until}; retry it if it has not"
            ),
            SnoozedTooOften { count, total_ms, limit_ms, message } => write!(
                f,
                "snoozed too often: {count} times over {}, the limits are {SNOOZES_MAX} times \
                 and {}: {message}",
                format_approx_duration(*total_ms),
                format_duration(*limit_ms)
            ),
            WorkerLost => write!(f, "its worker was lost too often"),
            Lost(cause) => write!(f, "{cause}; the start was granted, the outcome is unknown"),
            OutcomeUnknown(cause) => write!(f, "{cause}; the outcome is unknown"),
            Resolved { outcome, by } => {
                let by = if by.is_empty() { "an operator" } else { by };
                write!(f, "lost, resolved as {} by {by}", outcome.as_str())
            }
            Retried => write!(f, "retried by an operator"),
            CatchUpInterval(ms) => {
                write!(f, "missed runs start at least {} apart", format_duration(*ms))
            }
            NeedImpossible(need) => write!(f, "it needs {need}"),
            NeedsUnmet(needs) if needs.is_empty() => {
                write!(f, "waited in vain for runs that finished too late")
            }
            NeedsUnmet(needs) => {
                let needs: Vec<_> = needs.iter().map(NeedSummary::to_string).collect();
                write!(f, "waited in vain for {}", needs.join(", and "))
            }
            InputsTooLarge(bytes) => write!(
                f,
                "the results that it needs have {bytes} bytes, at most {INPUTS_BYTES_MAX}; pass \
                 the address of large data"
            ),
            NoWorkerMatches => write!(f, "no worker matches the task"),
            TooManyWorkers => write!(
                f,
                "more than {CHILDREN_MAX} workers match the task; select fewer with labels"
            ),
            TooManyChildren => write!(
                f,
                "the task would have more than {UNFINISHED_CHILDREN_MAX} unfinished children"
            ),
            ChildrenEnded(children, Some(stop)) => write!(f, "{stop}; {children}"),
            ChildrenEnded(children, _) => children.fmt(f),
            WorkerAbsent(absence) if absence.skips_child => write!(f, "skipped: {absence}"),
            WorkerAbsent(absence) => absence.fmt(f),
            Terminated(message) => message.fmt(f),
            Printed => write!(f, "it has printed output"),
            Unverified { .. } => {
                write!(f, "its line has ended with 0, but hides the exit code of its job")
            }
            ResultDropped => write!(
                f,
                "its result was dropped, because its namespace was far over its quota or the disks \
                 were low"
            ),
            StepIgnored(name) => write!(
                f,
                "it went on without waiting for step {name:?}: do not catch the suspension; in a \
                 script, use `set -e`"
            ),
            Overlap(run) => {
                write!(
                    f,
                    "skipped: run {run} has not ended on this worker, and the overlap policy is \
                     skip"
                )
            }
        }
    }
}

impl FailureCause {
    /// Says what the failed calls have in common, such as `TimeoutError in charge (shop.py:42)` or
    /// `expired`.
    pub fn title(&self) -> String {
        if self.id == Self::OTHERS { "other causes".to_owned() } else { cause_title(&self.reason) }
    }
}

/// Returns the type and place of a raised error, or else the text of the reason.
fn cause_title(reason: &RunReason) -> String {
    let title = match (reason.raised_error(), reason) {
        (Some(error), _) if error.place.is_empty() => error.type_name.clone(),
        (Some(error), _) => format!("{} in {}", error.type_name, error.place),
        // The numbers and the message differ from call to call.
        (None, RunReason::SnoozedTooOften { .. }) => "snoozed too often".to_owned(),
        (None, _) => reason.to_string(),
    };
    if title.is_empty() { "no message".to_owned() } else { shortened_to(&title, REASON_CHARS_MAX) }
}

impl Display for RequeueReason {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use RequeueReason::*;
        match self {
            TryFailed { done, max, cause, .. } => write!(f, "try {done} of {max} failed: {cause}"),
            Snoozed { delay_ms, message } => {
                write!(f, "snoozed for {}: {message}", format_duration(*delay_ms))
            }
            Refused(message) => write!(f, "refused by its worker: {message}"),
            Unfit(message) => write!(f, "waits for a worker of another version: {message}"),
            Suspended(name) => write!(f, "waits for step {name:?}"),
            AwaitsRoom => write!(
                f,
                "waits for room, because its namespace is over its quota (--backlog-max) or the \
                 disks are low"
            ),
            Woken(_) => write!(f, "continues after a step"),
            Interrupted(cause) => cause.fmt(f),
            AttemptLost(losses, cause) => {
                write!(f, "worker lost ({losses} of {WORKER_LOSSES_MAX}): {cause}")
            }
            PrefetchLost(cause) => write!(f, "worker lost after it prefetched the run: {cause}"),
            AwaitsReattach(cause) => {
                write!(f, "continues, and waits for a worker to follow it: {cause}")
            }
        }
    }
}

impl Display for Cause {
    fn fmt(&self, f: &mut Formatter) -> Result {
        f.write_str(match self {
            Self::Reported(message) | Self::Raised { message, .. } => message,
            Self::Killed => "killed by its worker",
            Self::LeaseExpired => "its worker was silent until its lease expired",
            Self::WorkerLeft => "its worker has left",
        })
    }
}

impl Display for AuditObject {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use AuditObject::*;
        match self {
            Task(id) => write!(f, "task {id}"),
            NamedTask { namespace, name } if namespace == DEFAULT_NAMESPACE => {
                write!(f, "task {name}")
            }
            NamedTask { namespace, name } => write!(f, "task {namespace}/{name}"),
            Run(id) => write!(f, "run {id}"),
            Answer { run: Some(run), name, verdict, .. } => {
                write!(f, "run {run}, answer {name:?}: {verdict}")
            }
            Answer { task, name, verdict, .. } => {
                write!(f, "task {task}, answer {name:?}: {verdict}")
            }
            Step { run, name } => write!(f, "run {run}, step {name:?}"),
            Calls { count: 1, first, .. } => write!(f, "call {first}"),
            Calls { count, first, last } => write!(f, "{count} calls {first}..{last}"),
            Calendar { namespace, name } => write!(f, "calendar {namespace}/{name}"),
            Worker(name) => write!(f, "worker {name}"),
            Problem(id) => write!(f, "problem {}/{id}", id.namespace),
            Queue { namespace, name } => write!(f, "queue {namespace}/{name}"),
            ExternalId { namespace, name } => write!(f, "the calls with the id {namespace}/{name}"),
            GroupKey { task, name } => write!(f, "group key {name} of {task}"),
            Settings => write!(f, "settings"),
            Spool => write!(f, "spool"),
            Scheduler => write!(f, "scheduler"),
            Clock => write!(f, "clock"),
            FeatureLevel => write!(f, "feature level"),
            Token(id) => write!(f, "token {id}"),
            NewToken { id, name } => write!(f, "token {id} {name}"),
            SignOnToken { id, provider, name, subject } => {
                write!(f, "token {id} {provider}:{name}, subject {subject}")
            }
            Node(id) => write!(f, "node {id}"),
            Provider(name) => write!(f, "provider {name}"),
            Channel(name) => write!(f, "channel {name}"),
            Namespace(name) => write!(f, "namespace {name}"),
            Secret { namespace, name } => write!(f, "secret {namespace}/{name}"),
            ClusterKey => write!(f, "cluster key"),
            ClusterKeyAndTokens => write!(f, "cluster key and all other tokens"),
            Backup(BackupContent::WithoutKey) => write!(f, "state without cluster key"),
            Backup(BackupContent::WithKey) => write!(f, "state with cluster key"),
            Backup(BackupContent::WithEncryptedKey) => {
                write!(f, "state with encrypted cluster key")
            }
        }
    }
}

impl Display for StopReason {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use StopReason::*;
        match *self {
            Cancelled => write!(f, "cancelled"),
            Dequeued => write!(f, "task was dequeued"),
            Replaced => write!(f, "replaced by a later run"),
            ReplacedManually => write!(f, "replaced by a manual run"),
            Deadline(ms) => {
                write!(f, "not finished within {} of its scheduled time", format_duration(ms))
            }
            NeverReported => write!(f, "lost, and no result was reported"),
            ParentEnded => write!(f, "the run that started this subtask has ended"),
            SiblingsFailed(count) => {
                write!(f, "cancelled after failures on {}", count_workers(count))
            }
        }
    }
}

fn count_workers(count: u32) -> String {
    format!("{count} worker{}", if count == 1 { "" } else { "s" })
}

/// Formats the counts of child runs, for example as `1 of 3 workers finished, 2 failed`.
impl Display for Children {
    fn fmt(&self, f: &mut Formatter) -> Result {
        write!(f, "{} of {} finished", self.finished, count_workers(self.total))?;

        let other_outcomes = [
            (self.failed, "failed"),
            (self.lost, "lost"),
            (self.cancelled, "cancelled"),
            (self.skipped, "skipped"),
        ];
        for (count, word) in other_outcomes {
            if count > 0 {
                write!(f, ", {count} {word}")?;
            }
        }
        Ok(())
    }
}

impl Display for WorkerAbsence {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use AbsenceKind::*;
        let predicate = match self.kind {
            Drained => "is drained",
            Left => "has left the cluster",
            Disconnected(since) => &format!("has not been connected since {since}"),
            Stopped => "has stopped",
            Mismatch => "no longer matches the task",
        };
        write!(f, "worker {} {predicate}", self.worker)
    }
}

/// Formats the dependency as a phrase that can follow the words "it needs".
impl Display for NeedSummary {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use NeedProgress::*;
        let Self(name, progress) = self;
        match progress {
            Dequeued => write!(f, "task {name}, which was dequeued"),
            NoOccurrence => {
                write!(f, "an occurrence of {name} at or before its time, of which none is known")
            }
            NoRun(at) => write!(f, "the occurrence of {name} at {at}, which has no run"),
            Finished(at) => write!(f, "the occurrence of {name} at {at}, which has finished"),
            Run { number, state, ended_at } => {
                let since = prefixed(" since ", *ended_at);
                write!(f, "{name}:{number}, which is {}{since}", state.as_str())
            }
        }
    }
}

/// Returns `prefix` followed by `value`, or an empty string if `value` is `None`.
fn prefixed(prefix: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!("{prefix}{value}")).unwrap_or_default()
}

impl Display for NoRunReason {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use NoRunReason::*;
        match self {
            Paused(note) if note.is_empty() => write!(f, "paused"),
            Paused(note) => write!(f, "paused: {note}"),
            Dequeued => write!(f, "task was dequeued"),
            Rescheduled => write!(f, "the schedule was changed before it could start"),
            NoLongerScheduled => write!(f, "the schedule has changed and no longer includes it"),
            Closed(calendar) => write!(f, "calendar {calendar:?} closes that time"),
            Expired(at) => write!(f, "expired: it had to start by {at}"),
            Late { late_ms, grace_ms } => {
                write!(f, "{} late, ", format_approx_duration(*late_ms))?;
                match grace_ms {
                    Some(ms) => write!(f, "more than the grace period of {}", format_duration(*ms)),
                    None => write!(f, "and the missed-run policy is skip"),
                }
            }
            BeyondGrace => write!(f, "later than the grace period"),
            MissedPolicy(policy) => f.write_str(match policy {
                MissedRunPolicy::Skip => {
                    "the cluster was unavailable or late, and the missed-run policy is skip"
                }
                MissedRunPolicy::Latest => {
                    "the missed-run policy is latest, and a later one was due"
                }
                MissedRunPolicy::All { .. } => "more were due than the missed-run policy runs",
            }),
            Unreported => write!(f, "its machine has reported no start"),
            NoRoom => write!(f, "an earlier run has not ended, and the quota is far exceeded"),
            TooManyRuns => {
                write!(f, "the task has {LIVE_RUNS_MAX} unfinished runs, which is the maximum")
            }
            Overlap(run) => write!(f, "run {run} has not ended, and the overlap policy is skip"),
            OneQueued => {
                write!(f, "one run is already waiting, and the overlap policy is queue-one")
            }
            Unserved(run) => {
                write!(f, "run {run} was still waiting for a worker")
            }
            UpstreamDeleted(task) => write!(f, "task {task} no longer exists"),
            UpstreamRunsOnce(task) => write!(f, "task {task} runs only once"),
            UpstreamFull(task) => {
                write!(
                    f,
                    "task {task} already has {DEPENDENTS_MAX} waiting tasks, which is the maximum"
                )
            }
            UpstreamOutcome(task, TaskState::Terminated, _) => {
                write!(f, "task {task} was dequeued")
            }
            UpstreamOutcome(task, state, required) => {
                write!(f, "task {task} ended {}, expected {}", state.as_str(), required.as_str())
            }
            UpstreamRunOutcome(run, state, required) => {
                write!(f, "run {run} ended {}, expected {}", state.as_str(), required.as_str())
            }
            UpstreamEnded(name, state) => {
                write!(f, "task {name}, which it follows, is {}", state.as_str())
            }
            AllUpstreamEnded => write!(f, "all tasks that it follows have ended"),
            UpstreamBacklog(run) => {
                write!(
                    f,
                    "run {run} is not followed: {RUNS_TO_FOLLOW_MAX} others still wait, which is \
                     the maximum"
                )
            }
            InputsTooLarge(bytes) => {
                write!(
                    f,
                    "the results of the tasks that it waits for have {bytes} bytes, at most \
                     {INPUTS_BYTES_MAX}"
                )
            }
        }
    }
}

impl Display for SpoolFailure {
    fn fmt(&self, f: &mut Formatter) -> Result {
        match self {
            Self::Dequeue => write!(f, "dequeue: task was already dequeued"),
            Self::Run(reason) => write!(f, "run: {reason}"),
        }
    }
}

impl MissedRange {
    /// Returns a text that explains why the occurrences were missed. If `count` is only a lower
    /// bound, the text begins with "at least this many".
    pub fn explanation(&self) -> String {
        let prefix = if self.is_count_exact { "" } else { "at least this many; " };
        format!("{prefix}{}", self.reason)
    }
}

/// Formats the summary as a sentence without its subject. The caller puts the task's name in front.
impl Display for RunSummary {
    fn fmt(&self, f: &mut Formatter) -> Result {
        let verb = match self.state {
            RunState::Finished if self.reason.is_unverified() => "ended",
            RunState::Finished => "finished",
            RunState::Failed => "failed",
            RunState::Terminated => "was cancelled",
            _ => "was lost",
        };
        let worker = prefixed(" on ", self.worker.as_ref());
        let duration = prefixed(" after ", self.ran_ms.map(format_approx_duration));
        write!(f, "{verb} at {}{worker}{duration}", self.at)?;

        let reason = self.reason.to_string();
        let is_plain_success = self.state == RunState::Finished && !self.reason.is_unverified();
        if !is_plain_success && !reason.is_empty() {
            let short_reason = shortened_to(reason.trim_end_matches('.'), REASON_CHARS_MAX);
            write!(f, ": {short_reason}")?;
        }
        write!(f, ".")
    }
}

/// Formats the incident as a sentence without its subject. The caller puts the name of the task,
/// queue or receiver in front.
impl Display for Incident {
    fn fmt(&self, f: &mut Formatter) -> Result {
        use Incident::*;
        match self {
            Observed { message, .. } | Stalled(message) => message.fmt(f),
            RunEnded(run) => run.fmt(f),
            Printed(run) => write!(
                f,
                "{run} Its output is shown here once, and not again while it keeps printing."
            ),
            Failing { run, failures, last_success } => {
                run.fmt(f)?;
                if *failures > 1 {
                    write!(f, " {failures} runs in a row have failed.")?;
                }
                if let Some(at) = last_success {
                    write!(f, " Last success: {at}.")?;
                    if *at > run.at {
                        f.write_str(
                            " It has failed repeatedly, so this problem stays open a while.",
                        )?;
                    }
                }
                Ok(())
            }
            Missed { range, .. } => {
                let MissedRange { first, last, count, .. } = range;
                let reason = range.explanation();
                if *count == 1 && first == last {
                    write!(f, "missed its start at {first}: {reason}.")
                } else {
                    write!(f, "missed {count} of its starts from {first} to {last}: {reason}.")
                }
            }
            CallsFailed { run, count: 1, .. } => write!(f, "has a call that {run}"),
            CallsFailed { run, count, .. } => {
                write!(f, "has {count} failed calls with the same cause. The newest {run}")
            }
            CallsSettled(reason) => {
                write!(f, "has no more failed calls with the cause {}.", cause_title(reason))
            }
            Orphaned(reason) => write!(f, "runs no more: {reason}."),
            Recovered(run) if run.state != RunState::Finished || run.reason.is_unverified() => {
                write!(f, "shows no more failures, but no success either: it {run}")
            }
            Recovered(run) => write!(f, "has recovered: it {run}"),
            Unscheduled => write!(f, "has lost its schedule."),
            RunsAgain => write!(f, "runs again."),
            Rescheduled(..) => write!(f, "is scheduled again. It does not repeat missed starts."),
            Served => write!(f, "no longer waits for a worker."),
            NoLongerSlow => write!(f, "no longer has a run that takes too long."),
            Delivered => write!(f, "accepts notifications again."),
            QuietSince(at) => write!(f, "had no failure since {at}."),
            DismissedBy(by) => write!(f, "had a problem, which {by} has dismissed."),
            QueueSettled { by, is_retried } => {
                let verb = if *is_retried { "retried" } else { "dismissed" };
                write!(f, "had failures, which {by} has {verb}.")
            }
            TaskRemoved => write!(f, "was removed."),
            JobGone => write!(f, "is no longer watched on its machine. It has not recovered."),
            TooManyAsk => write!(
                f,
                "asks for an approval while its namespace has too many open. This request and \
                 further ones are announced when others have ended."
            ),
            Asks { prompt, key, until, .. } => {
                let question = shortened_to(prompt, REASON_CHARS_MAX);
                let for_key = prefixed(" for ", key.as_ref());
                write!(f, "asks {question:?}{for_key}, and waits until {until}.")
            }
            Answered { run, by, .. } if by.is_empty() => {
                write!(f, "asks no longer: run {run} got no answer.")
            }
            Answered { run, by, is_no } => {
                let verb = if *is_no { "rejected" } else { "answered" };
                write!(f, "asks no longer: {by} has {verb} run {run}.")
            }
            ChannelSet => write!(f, "was set again."),
            ChannelDeleted => write!(f, "was deleted."),
        }
    }
}

impl Report {
    /// Returns the display name of the task, queue or receiver that the report is about. The name
    /// is empty for an alarm.
    pub fn subject(&self) -> String {
        match self.queue.as_deref() {
            Some("") => "Tasks without a name".to_owned(),
            Some(queue) => format!("Queue {queue}"),
            None => self.task_or_receiver(),
        }
    }

    fn task_or_receiver(&self) -> String {
        match self.task {
            Some(id) => display_name(self.name.as_deref(), id),
            None => self.name.clone().unwrap_or_default(),
        }
    }

    /// Describes what has happened. The text continues a sentence that begins with the
    /// [subject](Self::subject).
    pub fn message(&self) -> String {
        let lead = match self.queue_failures {
            0 => String::new(),
            1 => format!("had a failure: {} ", self.task_or_receiver()),
            count => format!("had {count} failures. The newest: {} ", self.task_or_receiver()),
        };
        let rerouting_note = if self.is_rerouted {
            " This problem goes on, but is no longer sent here."
        } else {
            ""
        };
        format!("{lead}{}{rerouting_note}", self.incident)
    }

    /// Joins the report's subject and message into one sentence.
    pub fn sentence(&self) -> String {
        format!("{} {}", self.subject(), self.message()).trim_start().to_owned()
    }

    /// Returns what an operator should do. It is empty if there is no general advice.
    pub fn advice(&self) -> String {
        if let Some((task, (first, last))) = self.task.zip(self.backfill_range()) {
            return format!("catch up with `{}`", backfill_command(task, first, last));
        }

        match (&self.incident, self.run) {
            (Incident::Observed { advice, .. }, _) => advice.clone(),
            (Incident::Stalled(_), _) => "cancel the runs that hang (`schedcli cancel RUN`) and \
                                          give their jobs a time limit, or add workers"
                .into(),
            (Incident::Failing { run, .. } | Incident::CallsFailed { run, .. }, Some(id))
                if run.state.is_lost() =>
            {
                format!(
                    "find out its outcome, and record it: `schedcli resolve {id} --as \
                     finished|failed|retry`"
                )
            }
            (Incident::CallsFailed { cause, .. }, Some(id)) => {
                format!(
                    "mend the cause, and retry these calls: `schedcli retry {} --cause \
                     {cause:08x}`",
                    id.task
                )
            }
            (Incident::Unscheduled, _) => {
                // The name comes from an application, and people copy this command into a shell.
                let job = self.name.as_deref().filter(|name| is_plain_word(name)).unwrap_or("JOB");
                format!(
                    "deploy the job with its schedule again, or run `schedcli dismiss missed:{job}`"
                )
            }
            (Incident::TooManyAsk, _) => "answer the open requests, or cancel their runs".into(),
            (Incident::Asks { step, .. }, Some(id)) => {
                // The name comes from a worker, and people copy this command into a shell.
                let step = if is_plain_word(step) { step } else { "STEP" };
                format!("answer, for example with `schedcli answer {id} {step} yes`")
            }
            _ => String::new(),
        }
    }

    /// Returns the last lines of the output as a terminal would show them, without colours.
    pub fn last_lines(&self) -> String {
        let output = String::from_utf8_lossy(&self.output);
        let lines: Vec<String> =
            output.lines().map(visible_text).filter(|line| !line.trim().is_empty()).collect();

        let left_out = lines.len().saturating_sub(OUTPUT_LINES_MAX);
        lines[left_out..].join("\n")
    }
}

/// Returns the text after the line's last carriage return, without escape sequences and without
/// characters that are unsafe to display. Tabs stay.
fn visible_text(line: &str) -> String {
    let last_part = line.rsplit('\r').next().unwrap_or_default();
    strip_escape_sequences(last_part).replace(|c| c != '\t' && !is_safe_to_display(c), "")
}

#[cfg(test)]
mod tests {
    use crate::alerts::report::{Incident, OUTPUT_BYTES_MAX, Report};
    use crate::history::ledger::MissedRange;
    use crate::ids::TaskId;
    use crate::run::reason::NoRunReason;
    use crate::time::{Timestamp, rewrite_instants};

    fn last_lines(output: &[u8]) -> String {
        Report::default().with_output(output).last_lines()
    }

    #[test]
    fn missed_starts_get_a_backfill_command_that_front_ends_leave_alone() {
        let first = Timestamp::EPOCH;
        let last = Timestamp::from_millis(1000);
        let range =
            MissedRange { last, count: 2, ..MissedRange::single(first, NoRunReason::BeyondGrace) };
        let advice = |can_backfill| {
            let incident = Incident::Missed { range: range.clone(), can_backfill };
            Report { incident, task: Some(TaskId(7)), ..Report::default() }.advice()
        };
        let command = "`schedcli backfill 7 --from 1970-01-01T00:00:00.000+00:00 --to \
                       1970-01-01T00:00:01.000+00:00`";
        assert!(rewrite_instants(&advice(true), |_| String::new()).contains(command));
        assert_eq!(advice(false), "");
    }

    #[test]
    fn advice_repeats_no_name_that_a_shell_would_interpret() {
        for (name, expected) in [("shop.send", "missed:shop.send`"), ("shop.a b;c", "missed:JOB`")]
        {
            let name = Some(name.to_owned());
            let report = Report { incident: Incident::Unscheduled, name, ..Report::default() };
            assert!(report.advice().ends_with(expected), "{}", report.advice());
        }
    }

    #[test]
    fn last_lines_are_plain_and_bounded() {
        for (output, expected) in [
            ("", ""),
            ("a\r\n\n\tb\r\n\n", "a\n\tb"),
            ("10 %\r50 %\rdisk full\n", "disk full"),
            ("\u{1b}[1;31mred\u{1b}[0m \u{7}\u{202e}x\u{1b}", "red x"),
            ("\u{1b}]0;title\u{7}ä [b]", "ä [b]"),
            ("0\n1\n2\n3\n4\n5\n6\n7\n8\n9\n10", "1\n2\n3\n4\n5\n6\n7\n8\n9\n10"),
        ] {
            assert_eq!(last_lines(output.as_bytes()), expected);
        }
        assert_eq!(last_lines(&[b'x'; 5000]).len(), OUTPUT_BYTES_MAX);
    }
}
