//! Opens, announces and closes [problems](crate::alerts::problem). `Problems` and `DismissProblem`.

use crate::alerts::notice::{Notification, Stage};
use crate::alerts::problem::{Problem, ProblemId, ProblemKind};
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::call::Call;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::MissedRange;
use crate::ids::TaskId;
use crate::limits::{ITEMS_PER_COMMAND_MAX, PROPOSED_PROBLEMS_MAX};
use crate::run::{Run, RunOrigin, RunState};
use crate::tables::keys;
use crate::task::{ScheduleKind, TaskState, TaskStatus};

/// Opens, closes and reviews problems for the leader. Items beyond the limit are dropped, and the leader proposes them again.
pub(crate) fn update(
    ctx: &mut ApplyContext<'_>,
    open: &[(ProblemId, Report)],
    close: &[ProblemId],
    review: &[ProblemId],
) -> Result<Reply, HandlerError> {
    for id in close.iter().take(ITEMS_PER_COMMAND_MAX) {
        let ending = match id.kind {
            ProblemKind::Undelivered => Some(Incident::Delivered),
            ProblemKind::Waiting => Some(Incident::Served),
            ProblemKind::Slow => Some(Incident::NoLongerSlow),
            _ => None,
        };
        ctx.close_problem(id, ending)?;
    }
    for (id, report) in open.iter().take(ITEMS_PER_COMMAND_MAX) {
        let similar = keys::Problem::with(id.kind as u8).with(&id.namespace);
        let is_full = ctx.meta.problems[id.kind as usize] >= PROPOSED_PROBLEMS_MAX as u64
            && similar.scan(&ctx.staged, PROPOSED_PROBLEMS_MAX)?.len() == PROPOSED_PROBLEMS_MAX;
        if !is_full || Problem::read(&ctx.staged, id)?.is_some() {
            ctx.open_problem(id.clone(), |_| report.clone())?;
        }
    }
    for id in review.iter().take(ITEMS_PER_COMMAND_MAX) {
        match Problem::read(&ctx.staged, id)? {
            Some(problem) if problem.is_quiet(ctx.now()) => {
                ctx.close_problem(id, Incident::QuietSince(problem.reported_at))?;
            }
            Some(problem) => ctx.announce_problem(problem)?,
            None => {}
        }
    }
    Ok(Reply::Done)
}

pub(crate) fn dismiss(ctx: &mut ApplyContext<'_>, id: &ProblemId) -> Result<Reply, HandlerError> {
    ctx.caller.check_call(Call::DismissProblem, Some(&id.namespace))?;
    if ProblemKind::OBSERVED.contains(&id.kind) {
        return Err(
            Rejection::invalid("problem", format!("{id} cannot be dismissed; it closes when its cause ends")).into()
        );
    }
    if Problem::read(&ctx.staged, id)?.is_none() {
        return Err(Rejection::not_found(format!("problem {id} in namespace {:?}", id.namespace)).into());
    }
    ctx.close_problem(id, Incident::DismissedBy(ctx.by.clone()))?;
    Ok(Reply::Done)
}

impl ApplyContext<'_> {
    /// Counts a run that shows the health of its task and has finished, failed or is LOST. The caller writes `status`.
    pub(crate) fn record_health(&mut self, status: &mut TaskStatus, run: &Run) -> Result<(), StorageFault> {
        let recent = &mut status.recent;
        let is_counted = std::mem::replace(&mut recent.health_run, run.id.number) == run.id.number;
        if run.state == RunState::Finished {
            if std::mem::take(&mut recent.failures) > 0 {
                let id = ProblemId::new(ProblemKind::Failing, &status.namespace, run.id.task);
                self.close_problem(&id, Incident::Recovered(RunSummary::new(run, self.now())))?;
            }
            return Ok(());
        }
        recent.failures = recent.failures.saturating_add((!is_counted).into()).max(1);
        // A task that runs once has no further run to wait for.
        if recent.failures < status.policy.alert_after && status.kind != ScheduleKind::OneShot {
            return Ok(());
        }
        let incident = Incident::Failing {
            run: RunSummary::new(run, self.now()),
            failures: recent.failures,
            last_success: recent.finished_at,
        };
        let report = Report::for_run(&self.staged, run, incident)?;
        self.open_task_problem(ProblemKind::Failing, run.id.task, status, report)
    }

    /// Opens the problem of a task that has missed occurrences by accident.
    pub(crate) fn report_missed(
        &mut self,
        task: TaskId,
        status: &TaskStatus,
        range: &MissedRange,
    ) -> Result<(), StorageFault> {
        let incident = if status.is_orphan {
            Incident::Orphaned(range.reason.clone())
        } else {
            Incident::Missed { range: range.clone(), can_backfill: status.kind == ScheduleKind::Periodic }
        };
        let report = Report::for_task(&self.staged, task, incident)?;
        self.open_task_problem(ProblemKind::Missed, task, status, report)
    }

    /// Closes the problem of missed occurrences if a new run is the next regular one, or makes up for the last of them.
    pub(crate) fn close_missed_problem(&mut self, status: &TaskStatus, run: &Run) -> Result<(), StorageFault> {
        // Runs that are created together with the miss, or that only catch up, do not close the problem.
        if status.recent.missed_at.is_none_or(|at| at == self.now())
            || run.origin == RunOrigin::CatchUp
            || status.is_orphan
        {
            return Ok(());
        }
        let id = ProblemId::new(ProblemKind::Missed, &status.namespace, run.id.task);
        let missed = Problem::read(&self.staged, &id)?.and_then(|problem| problem.report.backfill_range());
        if run.origin.is_current() || missed.is_some_and(|(_, last)| last == run.scheduled_at) {
            self.close_problem(&id, Incident::RunsAgain)?;
        }
        Ok(())
    }

    /// Closes the problems of a task that is dequeued or deleted.
    pub(crate) fn close_task_problems(&mut self, task: TaskId, status: &TaskStatus) -> Result<(), StorageFault> {
        if status.recent.failures > 0 || status.recent.missed_at.is_some() {
            for kind in [ProblemKind::Failing, ProblemKind::Missed] {
                self.close_problem(&ProblemId::new(kind, &status.namespace, task), Incident::TaskRemoved)?;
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
                report.queue = Some(queue.to_owned());
                report.queue_failures = count;
            }
            report
        })
    }

    /// Opens a problem, or replaces its report. `report` gets the number of reports, its own included.
    fn open_problem(&mut self, id: ProblemId, report: impl FnOnce(u64) -> Report) -> Result<(), StorageFault> {
        let Some(mut problem) = Problem::read(&self.staged, &id)? else {
            self.meta.problems[id.kind as usize] += 1;
            return self.announce_problem(Problem::new(id, report(1), self.now()));
        };
        problem.reports += 1;
        problem.report = report(problem.reports);
        problem.reported_at = self.now();
        if problem.has_doubled() {
            return self.announce_problem(problem);
        }
        self.put(&id.key(), &problem);
        Ok(())
    }

    /// Stores a problem, and the notifications that are due about it.
    fn announce_problem(&mut self, mut problem: Problem) -> Result<(), StorageFault> {
        let now = self.now();
        let due = problem.due_announcement(&self.staged, now)?;
        // Tell former receivers that the problem is closed for them. Their incident would otherwise stay open for ever.
        for to in problem.receivers.iter().filter(|to| !due.receivers.contains(to)) {
            let mut notice = Notification::for_problem(to, &problem, Stage::Closed, now);
            notice.report.is_rerouted = true;
            self.notify(&notice);
        }
        for to in due.receivers.iter().filter(|to| due.is_reminder || due.new.contains(to)) {
            let stage = if due.new.contains(to) { Stage::Opened } else { Stage::Reminder };
            self.notify(&Notification::for_problem(to, &problem, stage, now));
            problem.announced_at = now;
        }
        problem.receivers = due.receivers;
        self.put(&problem.id.key(), &problem);
        Ok(())
    }

    /// Closes a problem if it is open, and tells its receivers how it has ended.
    pub(crate) fn close_problem(
        &mut self,
        id: &ProblemId,
        ending: impl Into<Option<Incident>>,
    ) -> Result<(), StorageFault> {
        let Some(mut problem) = Problem::read(&self.staged, id)? else {
            return Ok(());
        };
        self.delete(&id.key());
        self.meta.problems[id.kind as usize] -= 1;
        problem.report = problem.report.into_closing(ending.into());
        for to in &problem.receivers {
            self.notify(&Notification::for_problem(to, &problem, Stage::Closed, self.now()));
        }
        Ok(())
    }
}
