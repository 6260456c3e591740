//! Finds the [problems](sched_core::alerts::problem) that `apply` cannot see: alarms, runs without
//! a worker, stalled queues and jobs, workers that disagree on a job, and runs that take too long.
//! This module also reviews all open problems, to send reminders and to notify newly added
//! receivers.
//!
//! Each round of checks produces *findings*, the things that are wrong at that moment. They exist
//! only in memory, and are compared with the open problems:
//!
//! - A finding opens a problem once it has lasted for its *grace period*.
//! - A problem closes once it has no finding. An *alarm*, which is a problem of the cluster itself,
//!   closes only after [`RESOLVE_DELAY`].
//!
//! Problems are part of the replicated state, so a new leader does not announce them again. Each
//! round reads only one page from each large table. But it always inspects the runs that open
//! problems name, so that a problem does not close just because its run is on another page.

mod stalls;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::{Incident, Report};
use sched_core::command::Command;
use sched_core::explain::describe_worker_requirements;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::jobs::ReleaseId;
use sched_core::limits::PROPOSED_PROBLEMS_MAX;
use sched_core::plan::WorkerRequirements;
use sched_core::run::{Attempt, Run, RunState};
use sched_core::schedule::format_approx_duration;
use sched_core::tables::{Key, Pair, Table, View, decode_record, keys};
use sched_core::task::{HOST_LABEL, OccurrenceOutcome, RecentActivity, TaskStatus};
use sched_core::{StorageFault, Timestamp};
use tokio::time::{Instant, sleep};

use crate::leader::cluster::health_snapshot;
use crate::leader::{LeaderTerm, key_after};
use crate::shared::{StopOnFault, offload};
use crate::{health, state};

/// Interval between two rounds of checking for problems.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An alarm is closed once its fault has been absent for this long.
const RESOLVE_DELAY: Duration = Duration::from_secs(60);

/// A problem is opened if a ready run has waited this long and no connected worker can take it.
const WAIT_MS_MAX: i64 = 5 * 60_000;

/// The leader opens a problem only after it has observed for this long that a run has no suitable
/// worker. The run's age alone would be misleading: workers need time to reconnect after an
/// election, and a retried run keeps its old due time.
const WORKER_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Workers may disagree on the definition of a job for this long, which is enough for a rolling
/// deployment.
const DISAGREEMENT_MS_MAX: i64 = 10 * 60_000;

/// A run counts as slow if it takes twice its usual time, and also exceeds its usual time by at
/// least this margin.
const SLOW_MARGIN_MS: u64 = 30_000;

/// An attempt whose duration varies is not slow before this time. Many jobs mostly exit at once,
/// and sometimes work for minutes.
const HANG_MS_MIN: u64 = 3_600_000;

/// Replaces `HANG_MS_MIN` if a task has finished before and is due again, because the run then
/// holds up its successors.
const OVERDUE_HANG_MS_MIN: u64 = 10 * 60_000;

/// Replaces `HANG_MS_MIN` until a task has finished once or is due again, because its first run may
/// be a backup that takes all night.
const FIRST_HANG_MS_MIN: u64 = 24 * HANG_MS_MIN;

/// Number of records read from each large table in one round of checks.
const PAGE_ITEMS: usize = 500;

/// Limits how many runs without a suitable worker are read in one round of checks. The limit
/// applies separately to each set of worker requirements.
const RUNS_PER_CLASS_MAX: usize = 100;

/// Maximum number of open problems read per round, for each kind of problem that this module
/// detects.
const OBSERVED_PER_KIND_MAX: usize = 2000;

/// Maximum number of problems in each list (`open`, `close` and `review`) of a `Problems` command.
/// This keeps the command far below the size limit of a log entry.
const PROBLEMS_PER_COMMAND_MAX: usize = 100;

/// The findings from one round of checks. Each finding has a report and a duration. A problem is
/// opened once the finding has persisted for that duration.
type Findings = BTreeMap<ProblemId, (Report, Duration)>;

/// The state that the problem checks keep from one round to the next.
#[derive(Default)]
struct Observer {
    /// The time at which each current finding was first seen.
    first_seen: BTreeMap<ProblemId, Instant>,
    /// The time at which the finding disappeared, for each open problem that has no finding.
    absent_since: BTreeMap<ProblemId, Instant>,

    /// Start keys for the next page of running runs, unfinished runs and open problems,
    /// respectively. An empty key means the first page.
    next_run: Vec<u8>,
    next_unfinished: Vec<u8>,
    next_problem: Vec<u8>,

    lines: stalls::Lines,
}

/// Opens, reviews and closes problems until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut observer = Observer::default();
    loop {
        sleep(CHECK_INTERVAL).await;

        // The observer moves to the thread that plans the round, and comes back with the result.
        let leader = term.clone();
        let round = offload(move || {
            let commands = observer.plan_round(&leader).or_stop();
            (commands, observer)
        });
        // A panic in the round takes the observer with it, so continue with a new one. The call of
        // `offload` above has logged the panic.
        let (commands, next_observer) = round.await.unwrap_or_default();
        observer = next_observer;

        for command in commands {
            let is_applied =
                term.try_propose(vec![command], "problems not recorded, retrying").await;
            if !is_applied {
                break;
            }
        }
    }
}

impl Observer {
    /// Runs one round of checks. Returns the commands that open, close and review problems.
    fn plan_round(&mut self, term: &LeaderTerm) -> Result<Vec<Command>, StorageFault> {
        let view = term.replica.view();
        let now = term.clock.now();
        let meta = state::read_counters_and_flags(&view)?;
        // A cluster that was restored from a backup reports no problems until its scheduler is
        // started.
        if meta.restored_from.is_some() {
            return Ok(Vec::new());
        }

        let problems = read_observed_problems(&view)?;
        let is_shut_down = meta.shutdown.is_some();
        let findings = self.collect_findings(term, &view, &problems, is_shut_down, now)?;

        let (mut to_open, to_close) = self.debounce(findings, &problems, Instant::now());
        // Do not open a problem if `OBSERVED_PER_KIND_MAX` problems of its kind are already open.
        // Each round of checks reads only that many, so any further problems would never be closed.
        to_open.retain(|(id, _)| meta.problems[id.kind as usize] < OBSERVED_PER_KIND_MAX as u64);
        log_alarms(term, &to_open, &to_close);

        let to_review = self.find_due_reviews(&view, now)?;
        Ok(split_into_commands(to_open, to_close, to_review))
    }

    /// Checks the cluster, runs, jobs and queues. `problems` are the problems that are open.
    fn collect_findings(
        &mut self,
        term: &LeaderTerm,
        view: &impl View,
        problems: &[Problem],
        is_shut_down: bool,
        now: Timestamp,
    ) -> Result<Findings, StorageFault> {
        let mut findings = find_alarms(term);
        let has_worker =
            |run: &Run| term.registry.has_matching_worker(&WorkerRequirements::from_run(run));

        // Inspect the runs of the open problems, a page of the running runs, and the runs that no
        // worker can take.
        let mut runs: Vec<_> = problems.iter().filter_map(|problem| problem.report.run).collect();
        let mut entries =
            next_page(view, Table::Running, keys::Running::all(), &mut self.next_run)?;
        if !is_shut_down {
            entries.extend(read_unserved_runs(view, now, has_worker)?);
        }
        for (key, _) in entries {
            runs.push(state::decode_run_id(&key)?);
        }
        for id in runs {
            if let Some(run) = state::read_run(view, id)? {
                inspect_run(view, &run, now, has_worker, &mut findings)?;
            }
        }

        find_disagreements(view, now, &mut findings)?;

        // Look for stalled queues, unless the scheduler is shut down.
        let advanced_lines = std::mem::take(&mut *term.advanced_lines.lock());
        if is_shut_down {
            self.lines = stalls::Lines::default();
            return Ok(findings);
        }

        // Also scan the index of unfinished runs, because no other index lists all runs that are
        // prefetched or wait for another run.
        let page =
            next_page(view, Table::Running, keys::Unfinished::all(), &mut self.next_unfinished)?;
        self.lines.update(view, &page, problems, &advanced_lines, now)?;
        for (id, report) in self.lines.report_stalls(view, problems, now, has_worker)? {
            findings.entry(id).or_insert((report, Duration::ZERO));
        }

        Ok(findings)
    }

    /// Reads the next page of open problems, and returns those that need a review.
    fn find_due_reviews(
        &mut self,
        view: &impl View,
        now: Timestamp,
    ) -> Result<Vec<ProblemId>, StorageFault> {
        let page = next_page(view, Table::Notices, keys::Problem::all(), &mut self.next_problem)?;

        let mut to_review = Vec::new();
        for (key, value) in page {
            let problem: Problem = decode_record(Table::Notices, &key, &value)?;
            if problem.needs_review(view, now)? {
                to_review.push(problem.id);
            }
        }
        Ok(to_review)
    }

    /// Applies the grace periods to the current findings. Returns the problems to open and the
    /// problems to close.
    fn debounce(
        &mut self,
        findings: Findings,
        problems: &[Problem],
        now: Instant,
    ) -> (Vec<(ProblemId, Report)>, Vec<ProblemId>) {
        let open_reports: BTreeMap<_, _> =
            problems.iter().map(|problem| (&problem.id, &problem.report)).collect();
        let mut open_counts = BTreeMap::new();
        for id in open_reports.keys() {
            *open_counts.entry((id.kind, id.namespace.clone())).or_insert(0) += 1;
        }

        // Forget the timers that no longer run.
        self.first_seen.retain(|id, _| findings.contains_key(id));
        self.absent_since
            .retain(|id, _| !findings.contains_key(id) && open_reports.contains_key(id));

        // Close the problems without a finding: an alarm after a delay, and any other at once.
        let mut to_close = Vec::new();
        for &id in open_reports.keys() {
            if findings.contains_key(id) {
                continue;
            }
            let absent_since = *self.absent_since.entry(id.clone()).or_insert(now);
            if id.kind != ProblemKind::Cluster || now >= absent_since + RESOLVE_DELAY {
                to_close.push(id.clone());
            }
        }

        let mut to_open = Vec::new();
        for (id, (report, grace_period)) in findings {
            let first_seen = *self.first_seen.entry(id.clone()).or_insert(now);

            // Do not propose a problem beyond the limit: `apply` would ignore it, and every round
            // would propose it again.
            let open_count = open_counts.get(&(id.kind, id.namespace.clone()));
            let is_full = open_count.is_some_and(|count| *count >= PROPOSED_PROBLEMS_MAX);

            // To detect a changed problem, compare its advice rather than its message. The advice
            // changes only if the cause changes, while the message can differ in every round.
            let is_reported = open_reports
                .get(&id)
                .is_some_and(|old| old.run == report.run && old.advice() == report.advice());

            if !is_reported && now >= first_seen + grace_period && !is_full {
                to_open.push((id, report));
            }
        }

        (to_open, to_close)
    }
}

/// Reads the open problems of the kinds that this module detects.
fn read_observed_problems(view: &impl View) -> Result<Vec<Problem>, StorageFault> {
    let mut problems = Vec::new();
    for kind in ProblemKind::OBSERVED {
        let range = keys::Problem::with(kind as u8).all();
        problems.extend(Problem::scan(view, range, OBSERVED_PER_KIND_MAX)?);
    }
    Ok(problems)
}

/// Returns the faults of the cluster that raise an alarm if they last.
fn find_alarms(term: &LeaderTerm) -> Findings {
    let snapshot = health_snapshot::take(term, Some(term));

    let mut findings = Findings::new();
    for finding in health::examine(&snapshot) {
        if let Some(grace_period) = finding.grace_period() {
            let report = Report::observed(&finding.text, &finding.advice);
            findings.insert(finding.id(), (report, grace_period));
        }
    }
    findings
}

/// Logs the alarms among the problems that are about to be opened or closed.
fn log_alarms(term: &LeaderTerm, to_open: &[(ProblemId, Report)], to_close: &[ProblemId]) {
    for (id, report) in to_open.iter().filter(|(id, _)| id.kind == ProblemKind::Cluster) {
        tracing::error!(
            name = id.subject,
            text = report.message(),
            advice = report.advice(),
            term = term.number,
            "alarm"
        );
    }

    for id in to_close.iter().filter(|id| id.kind == ProblemKind::Cluster) {
        tracing::info!(name = id.subject, term = term.number, "alarm is over");
    }
}

/// Spreads the changes of one round over as many commands as they need.
fn split_into_commands(
    mut to_open: Vec<(ProblemId, Report)>,
    mut to_close: Vec<ProblemId>,
    mut to_review: Vec<ProblemId>,
) -> Vec<Command> {
    let mut commands = Vec::new();
    while !to_open.is_empty() || !to_close.is_empty() || !to_review.is_empty() {
        commands.push(Command::Problems {
            open: take_part(&mut to_open),
            close: take_part(&mut to_close),
            review: take_part(&mut to_review),
        });
    }
    commands
}

/// Removes and returns the first items, as many as fit into one command.
fn take_part<T>(items: &mut Vec<T>) -> Vec<T> {
    let count = items.len().min(PROBLEMS_PER_COMMAND_MAX);
    items.drain(..count).collect()
}

/// Reads one page of a key range, starting at `next`, and advances `next`. After the last page, it
/// wraps around to the first page.
fn next_page(
    view: &impl View,
    table: Table,
    (from, to): (Vec<u8>, Vec<u8>),
    next: &mut Vec<u8>,
) -> Result<Vec<Pair>, StorageFault> {
    let start = from.max(std::mem::take(next));
    let page = view.scan(table, &start, &to, PAGE_ITEMS)?;

    // After a full page, continue just behind its last key. Otherwise `next` stays empty.
    if let Some((last_key, _)) = page.get(PAGE_ITEMS - 1) {
        *next = key_after(last_key);
    }
    Ok(page)
}

/// Returns the index entries of ready runs that no connected worker can take. Runs are grouped by
/// their worker requirements. A group is reported only if its first run has waited at least
/// `WAIT_MS_MAX`, and only its oldest runs are returned.
fn read_unserved_runs(
    view: &impl View,
    now: Timestamp,
    has_worker: impl Fn(&Run) -> bool,
) -> Result<Vec<Pair>, StorageFault> {
    let mut entries = Vec::new();
    for first in state::oldest_ready_runs(view)? {
        if now.millis_since(first.due) < WAIT_MS_MAX {
            continue;
        }
        let is_unserved = state::read_run(view, first.run)?.is_some_and(|run| !has_worker(&run));
        if !is_unserved {
            continue;
        }

        let limit = if entries.len() < OBSERVED_PER_KIND_MAX { RUNS_PER_CLASS_MAX } else { 1 };
        let from = Key::Ready(first).encode();
        let to = Key::end_of_ready_runs_with_priority(first);
        entries.extend(view.scan(Table::Ready, &from, &to, limit)?);
    }
    Ok(entries)
}

/// Adds a finding for each job that the workers of two releases have defined differently for too
/// long. A release is a version of an application's code, and is *live* while one of its workers
/// has a session.
fn find_disagreements(
    view: &impl View,
    now: Timestamp,
    findings: &mut Findings,
) -> Result<(), StorageFault> {
    let jobs = state::job_ids(view)?;
    if jobs.is_empty() {
        return Ok(());
    }

    let sessions = state::sessions(view)?;
    let live_releases: BTreeSet<_> =
        sessions.iter().filter_map(|(_, session)| ReleaseId::of_worker(&session.labels)).collect();

    // A job is a task that workers publish, so its id is a task id.
    for task in jobs {
        let status = state::read_task_status(view, task)?.filter(|status| !status.state.is_ended());
        let Some(status) = status else { continue };
        let Some(since) = disagreement_start(&status, &live_releases) else { continue };
        if now.millis_since(since) < DISAGREEMENT_MS_MAX {
            continue;
        }

        let message =
            format!("keeps its old options: its workers have disagreed on them since {since}.");
        let advice = "stop the workers of the outdated version (`schedcli workers`)".to_owned();
        let report = Report::for_task(view, task, Incident::Observed { message, advice })?;
        let id =
            ProblemId::new(ProblemKind::Waiting, &status.namespace, format!("{task}-versions"));
        findings.insert(id, (report, WORKER_GRACE_PERIOD));
    }
    Ok(())
}

/// Returns when a live release first defined a job differently from the oldest live release.
/// Returns `None` if all live releases agree.
fn disagreement_start(
    status: &TaskStatus,
    live_releases: &BTreeSet<ReleaseId>,
) -> Option<Timestamp> {
    let job = status.job.as_ref()?;
    let mut releases = job.releases.iter().filter(|release| live_releases.contains(&release.id));

    let oldest = releases.next()?;
    let dissenter = releases.find(|release| release.definition != oldest.definition)?;
    Some(dissenter.since)
}

/// What is wrong with a run that waits or runs for too long.
struct Diagnosis {
    kind: ProblemKind,
    grace_period: Duration,
    message: String,
    advice: String,
}

/// Adds a finding if a run has been waiting or running for too long. If this applies to several
/// runs of a task, only the first run is reported.
fn inspect_run(
    view: &impl View,
    run: &Run,
    now: Timestamp,
    has_worker: impl Fn(&Run) -> bool,
    findings: &mut Findings,
) -> Result<(), StorageFault> {
    let Some(status) = state::read_task_status(view, run.id.task)? else {
        return Ok(());
    };

    let is_unserved = run.state.is_ready()
        && now.millis_since(run.due_since()) >= WAIT_MS_MAX
        && !has_worker(run);

    // The local tasks of a server share one problem, unless they have receivers of their own.
    if is_unserved
        && let Some(host) = run.policy.placement.require.get(HOST_LABEL)
        && status.is_local()
        && status.policy.notify.is_empty()
    {
        add_absent_host(run, host, findings);
        return Ok(());
    }

    let diagnosis = if is_unserved {
        Some(diagnose_unserved_run(run))
    } else {
        diagnose_slow_run(view, run, &status, now)?
    };
    let Some(Diagnosis { kind, grace_period, message, advice }) = diagnosis else {
        return Ok(());
    };

    let id = ProblemId::for_task(kind, run.id.task, &status);
    if let Entry::Vacant(entry) = findings.entry(id) {
        let report = Report::for_task(view, run.id.task, Incident::Observed { message, advice })?;
        entry.insert((Report { run: Some(run.id), ..report }, grace_period));
    }
    Ok(())
}

/// Adds the finding that a server takes no runs, unless the alarm about its node tells the same
/// receivers.
fn add_absent_host(run: &Run, host: &str, findings: &mut Findings) {
    let node_down = ProblemId::new(ProblemKind::Cluster, "", format!("down:{host}"));
    if run.namespace == DEFAULT_NAMESPACE && findings.contains_key(&node_down) {
        return;
    }

    let message = "has no worker that takes runs. If it is only cut off, it starts its local tasks \
                   by itself.";
    let advice = "check the server and its network, and see `schedcli workers`";
    let report =
        Report { name: Some(format!("Server {host}")), ..Report::observed(message, advice) };

    let id = ProblemId::new(ProblemKind::Waiting, &run.namespace, format!("host={host}"));
    findings.insert(id, (report, WORKER_GRACE_PERIOD));
}

/// Describes a ready run that no connected worker can take.
fn diagnose_unserved_run(run: &Run) -> Diagnosis {
    let due = run.due_since();
    let requirements = describe_worker_requirements(run);
    let advice = if run.releases.is_some() {
        "start a worker whose code has this job, in this namespace; if the job was renamed or \
         removed, cancel its calls"
    } else {
        "start such a worker, or correct the task"
    };

    Diagnosis {
        kind: ProblemKind::Waiting,
        grace_period: WORKER_GRACE_PERIOD,
        message: format!(
            "was due at {due} and cannot start: no worker{requirements} is connected."
        ),
        advice: advice.to_owned(),
    }
}

/// Describes a run whose current attempt takes too long. Returns `None` for any other run, and for
/// the runs of a shared queue.
fn diagnose_slow_run(
    view: &impl View,
    run: &Run,
    status: &TaskStatus,
    now: Timestamp,
) -> Result<Option<Diagnosis>, StorageFault> {
    let is_running = matches!(run.state, RunState::Running { .. });
    if !is_running || status.shared_queue().is_some() {
        return Ok(None);
    }
    let Some(attempt) = run.attempts.last() else {
        return Ok(None);
    };

    // A line that has never finished may be one that keeps a daemon alive.
    if status.is_watched() && status.recent.usual_ms.is_none() {
        return Ok(None);
    }

    // Return before the task is read, if neither of the two rules below can apply.
    let ran_ms = u64::try_from(now.millis_since(attempt.assigned_at)).unwrap_or(0);
    let slowness = describe_slowness(ran_ms, &status.recent);
    if slowness.is_none() && ran_ms <= OVERDUE_HANG_MS_MIN {
        return Ok(None);
    }

    // If the run's duration varies, report only a possible hang. Otherwise report any slowness.
    let varies = has_varying_duration(view, run, attempt)?;
    let reason = if !varies {
        slowness
    } else if ran_ms > hang_threshold_ms(run, status) {
        Some("It may hang".to_owned())
    } else {
        None
    };
    let Some(reason) = reason else { return Ok(None) };

    let message = format!(
        "has been running on {} since {} as run {}. {reason}.",
        attempt.worker, attempt.assigned_at, run.id
    );

    let what_to_stop = match status.live.len() {
        count @ 2.. if status.job.is_none() => {
            format!("all {count} runs with `schedcli cancel --all {}`", run.id.task)
        }
        _ => format!("it with `schedcli cancel {}`", run.id),
    };
    let mut advice = format!("see `schedcli logs {}`, or stop {what_to_stop}", run.id);
    if varies {
        advice += "; if it may take this long, give its task a time limit that allows it";
    }

    Ok(Some(Diagnosis { kind: ProblemKind::Slow, grace_period: Duration::ZERO, message, advice }))
}

/// Whether the usual duration of a run's task says little about this attempt.
fn has_varying_duration(
    view: &impl View,
    run: &Run,
    attempt: &Attempt,
) -> Result<bool, StorageFault> {
    // The work of a call depends on its arguments, and that of an attempt with steps on the steps
    // that are left. A prefetched attempt may have waited for a slot.
    if run.call.is_some() || run.steps.is_some() || attempt.is_prefetched {
        return Ok(true);
    }

    // Jobs from cron and systemd were written for schedulers that do not mind how long they take.
    let task = state::task(view, run.id.task)?;
    Ok(task.is_some_and(|task| sched_import::is_from_machine(&task.spec)))
}

/// Returns the reason why a run counts as slow, or `None` if it is not slow. A task that has never
/// finished has no usual duration to compare with. A run of such a task counts as slow if it has
/// lasted longer than `WAIT_MS_MAX` and the task's latest occurrence was skipped.
fn describe_slowness(ran_ms: u64, recent: &RecentActivity) -> Option<String> {
    let Some(usual_ms) = recent.usual_ms else {
        let has_skipped = recent.strip.outcomes().next() == Some(OccurrenceOutcome::Skipped);
        if has_skipped && ran_ms > WAIT_MS_MAX.unsigned_abs() {
            return Some("It has never finished, and starts are skipped".to_owned());
        }
        return None;
    };

    let margin_ms = usual_ms.max(SLOW_MARGIN_MS);
    if ran_ms <= usual_ms.saturating_add(margin_ms) {
        return None;
    }
    Some(format!("It usually takes {}", format_approx_duration(usual_ms)))
}

/// Returns the time after which the current attempt of a run counts as slow, if the run's duration
/// varies. A time limit says how long the attempt may take. The task's limit counts even if it is
/// newer than the attempt, so that it closes the problem of a daemon.
fn hang_threshold_ms(run: &Run, status: &TaskStatus) -> u64 {
    let is_due_again = run.call.is_none() && status.last_scheduled > Some(run.scheduled_at);
    let expected_ms = match status.recent.usual_ms {
        Some(usual_ms) if is_due_again => usual_ms.saturating_mul(2).max(OVERDUE_HANG_MS_MIN),
        Some(usual_ms) => usual_ms.saturating_mul(2).max(HANG_MS_MIN),
        None if run.call.is_some() || run.steps.is_some() || is_due_again => HANG_MS_MIN,
        None => FIRST_HANG_MS_MIN,
    };

    let attempt_limit_ms = run.attempts.last().and_then(|attempt| attempt.time_limit_ms);
    let limit_ms = attempt_limit_ms.max(status.policy.time_limit_ms).unwrap_or(0);
    expected_ms.max(limit_ms.saturating_add(SLOW_MARGIN_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_is_raised_and_resolved_only_after_its_delay() {
        let mut observer = Observer::default();
        let start = Instant::now();
        let id = ProblemId::new(ProblemKind::Cluster, "", "down:n3");
        let open = [Problem::new(id.clone(), Report::default(), Timestamp::EPOCH)];

        for (second, is_found, known, expected) in [
            (0, true, 0, (0, 0)),
            // It was a restart.
            (30, false, 0, (0, 0)),
            (61, true, 0, (0, 0)),
            (121, true, 0, (1, 0)),
            (122, true, 1, (0, 0)),
            (130, false, 1, (0, 0)),
            // The calm begins again.
            (140, true, 1, (0, 0)),
            (191, false, 1, (0, 0)),
            (251, false, 1, (0, 1)),
        ] {
            let mut found = Findings::new();
            if is_found {
                found.insert(id.clone(), (Report::default(), Duration::from_secs(60)));
            }

            let (opened, closed) =
                observer.debounce(found, &open[..known], start + Duration::from_secs(second));
            assert_eq!((opened.len(), closed.len()), expected, "at {second} s");
        }
    }

    #[test]
    fn run_is_slow_by_its_usual_duration_or_by_skipped_starts() {
        use OccurrenceOutcome::{Failed, Finished, Skipped};
        for (ran_s, usual_s, last, is_slow) in [
            (31, Some(1), Finished, false),
            (32, Some(1), Finished, true),
            (200, Some(100), Skipped, false),
            (201, Some(100), Finished, true),
            (9000, None, Failed, false),
            (300, None, Skipped, false),
            (301, None, Skipped, true),
        ] {
            let mut recent =
                RecentActivity { usual_ms: usual_s.map(|s| s * 1000), ..RecentActivity::default() };
            recent.strip.push(last);
            assert_eq!(
                describe_slowness(ran_s * 1000, &recent).is_some(),
                is_slow,
                "{ran_s} s, usually {usual_s:?}"
            );
        }
    }

    #[test]
    fn releases_with_workers_may_disagree_for_ten_minutes() {
        use sched_core::ids::{TaskId, TaskRef};
        use sched_core::jobs::{APP_LABEL, NAMESPACE_LABEL, Release, VERSION_LABEL};

        use crate::testing::{TestState, calls_command, session_open_command};

        let mut state = TestState::default();
        state.apply(0, calls_command("shop.send", &[], 1, 2));

        for (number, definition, has_worker, expected) in
            [(1, 7, true, 0), (2, 7, true, 0), (3, 8, false, 0), (4, 8, true, 1)]
        {
            let version = format!("v{number}");
            let mut open = session_open_command();
            if has_worker && let Command::SessionOpen { worker, journal, labels, .. } = &mut open {
                let own = [
                    (APP_LABEL, "shop"),
                    (NAMESPACE_LABEL, "default"),
                    (VERSION_LABEL, version.as_str()),
                ];
                labels.extend(own.map(|(label, value)| (label.to_owned(), value.to_owned())));
                *worker = version.clone();
                *journal = number;
                state.apply(0, open);
            }

            let add = Some(Release {
                id: ReleaseId::new("default", "shop", &version),
                definition,
                since: Timestamp::EPOCH,
            });
            let task = TaskRef::Id(TaskId(1));
            state.apply(
                0,
                Command::Publish { task, add, remove: Vec::new(), policy: None, retires: false },
            );

            for (now_ms, expected) in
                [(DISAGREEMENT_MS_MAX - 1, 0), (DISAGREEMENT_MS_MAX, expected)]
            {
                let mut found = Findings::new();
                find_disagreements(&state.tables, Timestamp::from_millis(now_ms), &mut found)
                    .unwrap();
                assert_eq!(found.len(), expected, "{version} at {now_ms}");
            }
        }
    }

    #[test]
    fn run_of_varying_duration_is_slow_only_after_a_long_time() {
        use sched_core::command::AssignItem;
        use sched_core::ids::{AttemptToken, RunId, SessionId, TaskId};
        use sched_core::schedule::Schedule;
        use sched_core::task::{DeliveryGuarantee, EncodedAction, NextRun, Policy, TaskSpec};

        use crate::testing::{TestState, calls_command, session_open_command, submit_command};

        let mut state = TestState::default();
        let mut spec = TaskSpec::new(Schedule::Now, EncodedAction::default());
        spec.name = Some("backup".to_owned());
        spec.labels.insert(sched_import::IMPORT_LABEL.to_owned(), "crontab".to_owned());
        let policy = Policy { delivery: Some(DeliveryGuarantee::AtLeastOnce), ..Policy::default() };
        state.apply(0, submit_command(spec, policy, NextRun::Never));

        state.apply(0, session_open_command());
        let session = SessionId(AttemptToken { index: 2, position: 0 });
        state.apply(
            0,
            Command::Assign { items: vec![AssignItem::new(RunId::new(TaskId(1), 1), session)] },
        );

        state.apply(0, calls_command("shop.send", &[], 1, 2));
        state.apply(0, calls_command("shop.export", &[("time_limit", "5h")], 1, 2));

        let read =
            |task| state::read_run(&state.tables, RunId::new(TaskId(task), 1)).unwrap().unwrap();
        for (task, is_prefetched, hours) in
            [(1, false, 24), (2, false, 1), (2, true, 1), (3, false, 5)]
        {
            let mut run = Run { state: read(1).state, attempts: read(1).attempts, ..read(task) };
            run.attempts[0].is_prefetched = is_prefetched;
            for (minutes, expected) in [(hours * 60 - 1, 0), (hours * 60 + 1, 1)] {
                let mut found = Findings::new();
                inspect_run(
                    &state.tables,
                    &run,
                    Timestamp::from_millis(minutes * 60_000),
                    |_| true,
                    &mut found,
                )
                .unwrap();
                assert_eq!(found.len(), expected, "task {task} after {minutes} minutes");
            }
        }

        let mut status = state::read_task_status(&state.tables, TaskId(1)).unwrap().unwrap();
        status.recent.usual_ms = Some(80);
        assert_eq!(hang_threshold_ms(&read(1), &status), 3_600_000);
        status.last_scheduled = Some(read(1).scheduled_at.plus_millis(60_000));
        assert_eq!(hang_threshold_ms(&read(1), &status), 600_000, "it holds up the next run");
    }
}
