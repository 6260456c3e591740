//! Opens, announces and closes [problems](crate::problem). `Problems` and `DismissProblem`.

use super::ctx::{ApplyContext, HandlerError};
use crate::call::Call;
use crate::codec::Kind;
use crate::command::{MissedRange, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::TaskId;
use crate::limits::{ITEMS_PER_COMMAND_MAX, PROPOSED_PROBLEMS_MAX};
use crate::notice::{Notification, Stage};
use crate::problem::{Problem, ProblemId, ProblemKind, Report, last_lines};
use crate::run::{Run, RunOrigin, RunState};
use crate::schedule::format_approx_duration;
use crate::tables::{Key, Table, View};
use crate::task::{ScheduleKind, TaskState, TaskStatus};
use crate::text::shortened_to;

/// Length of the reason of a run in a report, which leaves room for its output in a message.
const REASON_CHARS_MAX: usize = 300;

/// Applies what the leader has found. It finds again whatever does not fit into this step.
pub(super) fn update<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    open: &[(ProblemId, Report)],
    close: &[ProblemId],
    review: &[ProblemId],
) -> Result<Reply, HandlerError> {
    for id in close.iter().take(ITEMS_PER_COMMAND_MAX) {
        ctx.close_problem(id, |old| match id.kind {
            ProblemKind::Undelivered => "accepts notifications again.".to_owned(),
            ProblemKind::Waiting => "no longer waits for a worker.".to_owned(),
            ProblemKind::Slow => "no longer has a run that takes too long.".to_owned(),
            _ => old.text.clone(),
        })?;
    }
    for (id, report) in open.iter().take(ITEMS_PER_COMMAND_MAX) {
        let (from, to) = Key::problems_range(id.kind as u8, Some(&id.namespace));
        let is_full = ctx.meta.problems[id.kind as usize] >= PROPOSED_PROBLEMS_MAX as u64
            && ctx.staged.scan(Table::Notices, &from, &to, PROPOSED_PROBLEMS_MAX)?.len() == PROPOSED_PROBLEMS_MAX;
        if !is_full || Problem::read(&*ctx.staged, id)?.is_some() {
            ctx.open_problem(id.clone(), |_| report.clone())?;
        }
    }
    for id in review.iter().take(ITEMS_PER_COMMAND_MAX) {
        match Problem::read(&*ctx.staged, id)? {
            Some(problem) if problem.is_quiet(ctx.now()) => {
                ctx.close_problem(id, |_| format!("had no failure since {}.", problem.reported_at))?;
            }
            Some(problem) => ctx.announce_problem(problem)?,
            None => {}
        }
    }
    Ok(Reply::Done)
}

pub(super) fn dismiss<V: View>(ctx: &mut ApplyContext<'_, V>, id: &ProblemId) -> Result<Reply, HandlerError> {
    ctx.caller.check_call(Call::DismissProblem, Some(&id.namespace))?;
    if ProblemKind::OBSERVED.contains(&id.kind) {
        return Err(
            Rejection::invalid("problem", format!("{id} cannot be dismissed; it closes when its cause ends")).into()
        );
    }
    if Problem::read(&*ctx.staged, id)?.is_none() {
        return Err(Rejection::not_found(format!("problem {id} in namespace {:?}", id.namespace)).into());
    }
    let text = format!("had a problem, which {} has dismissed.", ctx.by);
    ctx.close_problem(id, |_| text)?;
    Ok(Reply::Done)
}

impl<V: View> ApplyContext<'_, V> {
    /// Describes a run that has just ended or was lost.
    pub(super) fn report_of_run(&self, run: &Run) -> Result<Report, StorageFault> {
        let verb = match run.state {
            RunState::Finished => "finished",
            RunState::Failed => "failed",
            RunState::Terminated => "was cancelled",
            _ => "was lost",
        };
        let mut text = format!("{verb} at {}", self.now());
        text.extend(run.attempts.last().map(|attempt| format!(" on {}", attempt.worker)));
        text.extend(run.ran_ms.map(|ms| format!(" after {}", format_approx_duration(ms))));
        if run.state != RunState::Finished && !run.reason.is_empty() {
            text += &format!(": {}", shortened_to(run.reason.trim_end_matches('.'), REASON_CHARS_MAX));
        }
        Ok(Report {
            run: Some(run.id),
            output: last_lines(&run.output_tail),
            ..Report::for_task(&*self.staged, run.id.task, text + ".")?
        })
    }

    /// Counts a run that shows the health of its task and has finished, failed or is LOST. The caller writes `status`.
    pub(super) fn record_health(&mut self, status: &mut TaskStatus, run: &Run) -> Result<(), StorageFault> {
        let recent = &mut status.recent;
        let is_counted = std::mem::replace(&mut recent.health_run, run.id.number) == run.id.number;
        if run.state == RunState::Finished {
            if std::mem::take(&mut recent.failures) > 0 {
                let id = ProblemId::new(ProblemKind::Failing, &status.namespace, run.id.task);
                let text = format!("has recovered: it {}", self.report_of_run(run)?.text);
                self.close_problem(&id, |_| text)?;
            }
            return Ok(());
        }
        recent.failures = recent.failures.saturating_add((!is_counted).into()).max(1);
        // A task that runs once has no further run to wait for.
        if recent.failures < status.policy.alert_after && status.kind != ScheduleKind::OneShot {
            return Ok(());
        }
        let mut report = self.report_of_run(run)?;
        if recent.failures > 1 {
            report.text += &format!(" {} runs in a row have failed.", recent.failures);
        }
        report.text.extend(recent.finished_at.map(|at| format!(" Last success: {at}.")));
        if run.state.is_lost() {
            report.advice = format!("find out its outcome, and record it: `schedcli resolve {}`", run.id);
        }
        self.open_task_problem(ProblemKind::Failing, run.id.task, status, report)
    }

    /// Opens the problem of a task that has missed occurrences by accident.
    pub(super) fn report_missed(
        &mut self,
        task: TaskId,
        status: &TaskStatus,
        range: &MissedRange,
    ) -> Result<(), StorageFault> {
        let MissedRange { first, last, count, reason } = range;
        let text = match count {
            _ if status.is_orphan => format!("runs no more: {reason}."),
            1 => format!("missed its start at {first}: {reason}."),
            _ => format!("missed {count} starts from {first} to {last}: {reason}."),
        };
        let report = Report {
            missed: (status.kind == ScheduleKind::Periodic).then_some((*first, *last)),
            ..Report::for_task(&*self.staged, task, text)?
        };
        self.open_task_problem(ProblemKind::Missed, task, status, report)
    }

    /// Closes the problem of missed occurrences if a new run is the next regular one, or makes up for the last of them.
    pub(super) fn close_missed_problem(&mut self, status: &TaskStatus, run: &Run) -> Result<(), StorageFault> {
        // The runs of the step that has found the gap do not end it.
        if status.recent.missed_at.is_none_or(|at| at == self.now())
            || run.origin == RunOrigin::CatchUp
            || status.is_orphan
        {
            return Ok(());
        }
        let id = ProblemId::new(ProblemKind::Missed, &status.namespace, run.id.task);
        let missed = Problem::read(&*self.staged, &id)?.and_then(|problem| problem.report.missed);
        if run.origin.is_current() || missed.is_some_and(|(_, last)| last == run.scheduled_at) {
            self.close_problem(&id, |_| "runs again.".to_owned())?;
        }
        Ok(())
    }

    /// Closes the problems of a task that is dequeued or deleted.
    pub(super) fn close_task_problems(&mut self, task: TaskId, status: &TaskStatus) -> Result<(), StorageFault> {
        if status.recent.failures > 0 || status.recent.missed_at.is_some() {
            for kind in [ProblemKind::Failing, ProblemKind::Missed] {
                self.close_problem(&ProblemId::new(kind, &status.namespace, task), |_| "was removed.".to_owned())?;
            }
        }
        Ok(())
    }

    fn open_task_problem(
        &mut self,
        kind: ProblemKind,
        task: TaskId,
        status: &TaskStatus,
        mut report: Report,
    ) -> Result<(), StorageFault> {
        if status.state == TaskState::Terminated {
            return Ok(());
        }
        self.open_problem(ProblemId::for_task(kind, task, status), |count| {
            if let Some(queue) = status.shared_queue() {
                report.text = match count {
                    1 => format!("had a failure: {}", report.sentence()),
                    _ => format!("had {count} failures. The newest: {}", report.sentence()),
                };
                report.name =
                    if queue.is_empty() { "Tasks without a name".to_owned() } else { format!("Queue {queue}") };
            }
            report
        })
    }

    /// Opens a problem, or replaces its report. `report` gets the number of reports, its own included.
    fn open_problem(&mut self, id: ProblemId, report: impl FnOnce(u64) -> Report) -> Result<(), StorageFault> {
        let Some(mut problem) = Problem::read(&*self.staged, &id)? else {
            self.meta.problems[id.kind as usize] += 1;
            return self.announce_problem(Problem::new(id, report(1), self.now()));
        };
        problem.reports += 1;
        (problem.report, problem.reported_at) = (report(problem.reports), self.now());
        if problem.has_doubled() {
            return self.announce_problem(problem);
        }
        self.put(&id.key(), Kind::Problem, &problem);
        Ok(())
    }

    /// Stores a problem, and the notifications that are due about it.
    fn announce_problem(&mut self, mut problem: Problem) -> Result<(), StorageFault> {
        let now = self.now();
        let due = problem.due_announcement(&*self.staged, now)?;
        // Their incident would otherwise stay open for ever.
        for to in problem.receivers.iter().filter(|to| !due.receivers.contains(to)) {
            let mut notice = Notification::for_problem(to, &problem, Stage::Closed, now);
            notice.report.text += " This problem goes on, but is no longer sent here.";
            self.notify(&notice);
        }
        for to in due.receivers.iter().filter(|to| due.is_reminder || due.new.contains(to)) {
            let stage = if due.new.contains(to) { Stage::Opened } else { Stage::Reminder };
            self.notify(&Notification::for_problem(to, &problem, stage, now));
            problem.announced_at = now;
        }
        problem.receivers = due.receivers;
        self.put(&problem.id.key(), Kind::Problem, &problem);
        Ok(())
    }

    /// Closes a problem if it is open. `text` gets its last report, and returns the text for its receivers.
    pub(super) fn close_problem(
        &mut self,
        id: &ProblemId,
        text: impl FnOnce(&Report) -> String,
    ) -> Result<(), StorageFault> {
        let Some(mut problem) = Problem::read(&*self.staged, id)? else {
            return Ok(());
        };
        self.delete(&id.key());
        self.meta.problems[id.kind as usize] -= 1;
        let text = text(&problem.report);
        problem.report = problem.report.into_closing(text);
        for to in &problem.receivers {
            self.notify(&Notification::for_problem(to, &problem, Stage::Closed, self.now()));
        }
        Ok(())
    }
}
