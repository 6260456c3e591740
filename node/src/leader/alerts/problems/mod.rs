//! Finds the [problems](sched_core::alerts::problem) that `apply` cannot see: alarms, runs without
//! a worker, stalled queues and jobs, workers that disagree on a job, and runs that take too long.
//! This module also reviews all open problems, to send reminders and to notify newly added
//! receivers.
//!
//! Problems are part of the replicated state, so a new leader does not announce them again. Each
//! round of checks reads only one page from each large table.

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
use sched_core::run::WaitReason::Ready;
use sched_core::run::{Run, RunState};
use sched_core::schedule::format_approx_duration;
use sched_core::tables::{Key, Pair, Table, View, decode_record, keys};
use sched_core::task::{HOST_LABEL, OccurrenceOutcome, RecentActivity, TaskStatus};
use sched_core::{StorageFault, Timestamp};
use tokio::time::{Instant, sleep};

use crate::leader::LeaderTerm;
use crate::leader::cluster::health_snapshot;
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
    /// `lasting` holds the time at which each current finding was first seen. If a finding has
    /// disappeared but its problem is still open, `away` holds the time of the disappearance.
    lasting: BTreeMap<ProblemId, Instant>,
    away: BTreeMap<ProblemId, Instant>,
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
        let leader = term.clone();
        let round = offload(move || (observer.plan_round(&leader).or_stop(), observer));
        // If the round panicked, continue with a new observer. `offload` has already logged the
        // panic.
        let (commands, next) = round.await.unwrap_or_default();
        observer = next;
        for command in commands {
            if !term.try_propose(vec![command], "problems not recorded, retrying").await {
                break;
            }
        }
    }
}

impl Observer {
    fn plan_round(&mut self, term: &LeaderTerm) -> Result<Vec<Command>, StorageFault> {
        let view = term.replica.view();
        let now = term.clock.now();
        let meta = state::read_counters_and_flags(&view)?;
        // A cluster that was restored from a backup reports no problems until its scheduler is
        // started.
        if meta.restored_from.is_some() {
            return Ok(Vec::new());
        }
        let mut known = Vec::new();
        for kind in ProblemKind::OBSERVED {
            known.extend(Problem::scan(
                &view,
                keys::Problem::with(kind as u8).all(),
                OBSERVED_PER_KIND_MAX,
            )?);
        }
        let mut found = Findings::new();
        for finding in health::examine(&health_snapshot::take(term, Some(term))) {
            let report = Report::observed(&finding.text, finding.advice);
            found.extend(finding.grace_period().map(|period| (finding.id(), (report, period))));
        }
        let has_worker =
            |run: &Run| term.registry.has_matching_worker(&WorkerRequirements::from_run(run));
        let mut runs: Vec<_> = known.iter().filter_map(|problem| problem.report.run).collect();
        let mut keys = next_page(&view, Table::Running, keys::Running::all(), &mut self.next_run)?;
        if meta.shutdown.is_none() {
            keys.extend(read_unserved_runs(&view, now, has_worker)?);
        }
        for (key, _) in keys {
            runs.push(state::decode_run_id(&key)?);
        }
        for id in runs {
            if let Some(run) = state::read_run(&view, id)? {
                inspect_run(&view, &run, now, has_worker, &mut found)?;
            }
        }
        find_disagreements(&view, now, &mut found)?;
        let advanced = std::mem::take(&mut *term.advanced_lines.lock());
        if meta.shutdown.is_none() {
            // Also scan the index of unfinished runs, because no other index lists all runs that
            // are prefetched or wait for another run.
            let page = next_page(
                &view,
                Table::Running,
                keys::Unfinished::all(),
                &mut self.next_unfinished,
            )?;
            self.lines.update(&view, &page, &known, &advanced, now)?;
            for (id, report) in self.lines.report_stalls(&view, &known, now, has_worker)? {
                found.entry(id).or_insert((report, Duration::ZERO));
            }
        } else {
            self.lines = stalls::Lines::default();
        }
        let (mut open, mut close) = self.debounce(found, &known, Instant::now());
        // Do not open a problem if `OBSERVED_PER_KIND_MAX` problems of its kind are already open.
        // Each round of checks reads only that many, so any further problems would never be closed.
        open.retain(|(id, _)| meta.problems[id.kind as usize] < OBSERVED_PER_KIND_MAX as u64);
        for (id, report) in open.iter().filter(|(id, _)| id.kind == ProblemKind::Cluster) {
            tracing::error!(
                name = id.subject,
                text = report.message(),
                advice = report.advice(),
                term = term.number,
                "alarm"
            );
        }
        for id in close.iter().filter(|id| id.kind == ProblemKind::Cluster) {
            tracing::info!(name = id.subject, term = term.number, "alarm is over");
        }
        let mut review = self.find_due_reviews(&view, now)?;
        let mut commands = Vec::new();
        while !(open.is_empty() && close.is_empty() && review.is_empty()) {
            commands.push(Command::Problems {
                open: take_part(&mut open),
                close: take_part(&mut close),
                review: take_part(&mut review),
            });
        }
        Ok(commands)
    }

    fn find_due_reviews(
        &mut self,
        view: &impl View,
        now: Timestamp,
    ) -> Result<Vec<ProblemId>, StorageFault> {
        let mut due = Vec::new();
        for (key, value) in
            next_page(view, Table::Notices, keys::Problem::all(), &mut self.next_problem)?
        {
            let problem: Problem = decode_record(Table::Notices, &key, &value)?;
            due.extend(problem.needs_review(view, now)?.then_some(problem.id));
        }
        Ok(due)
    }

    /// Applies the grace periods to the current findings. Returns the problems to open and the
    /// problems to close.
    fn debounce(
        &mut self,
        found: Findings,
        known: &[Problem],
        now: Instant,
    ) -> (Vec<(ProblemId, Report)>, Vec<ProblemId>) {
        let known: BTreeMap<_, _> =
            known.iter().map(|problem| (&problem.id, &problem.report)).collect();
        self.lasting.retain(|id, _| found.contains_key(id));
        self.away.retain(|id, _| !found.contains_key(id) && known.contains_key(id));
        let mut open = Vec::new();
        let mut close = Vec::new();
        let mut counts = BTreeMap::new();
        for &id in known.keys() {
            *counts.entry((id.kind, id.namespace.clone())).or_insert(0) += 1;
            if !found.contains_key(id) {
                let since = *self.away.entry(id.clone()).or_insert(now);
                close.extend(
                    (id.kind != ProblemKind::Cluster || now >= since + RESOLVE_DELAY)
                        .then(|| id.clone()),
                );
            }
        }
        for (id, (report, grace_period)) in found {
            let since = *self.lasting.entry(id.clone()).or_insert(now);
            // Do not propose a problem beyond the limit: `apply` would ignore it, and every round
            // would propose it again.
            let is_full =
                counts.get(&(id.kind, id.namespace.clone())) >= Some(&PROPOSED_PROBLEMS_MAX);
            // To detect a changed problem, compare its advice rather than its message. The advice
            // changes only if the cause changes, while the message can differ in every round.
            let is_known = known
                .get(&id)
                .is_some_and(|old| (old.run, old.advice()) == (report.run, report.advice()));
            if !is_known && now >= since + grace_period && !is_full {
                open.push((id, report));
            }
        }
        (open, close)
    }
}

fn take_part<T>(items: &mut Vec<T>) -> Vec<T> {
    items.drain(..items.len().min(PROBLEMS_PER_COMMAND_MAX)).collect()
}

/// Reads one page of a key range, starting at `next`, and advances `next`. After the last page, it
/// wraps around to the first page.
fn next_page(
    view: &impl View,
    table: Table,
    (from, to): (Vec<u8>, Vec<u8>),
    next: &mut Vec<u8>,
) -> Result<Vec<Pair>, StorageFault> {
    let page = view.scan(table, &from.max(std::mem::take(next)), &to, PAGE_ITEMS)?;
    if let Some((last, _)) = page.get(PAGE_ITEMS - 1) {
        *next = [last.as_slice(), &[0]].concat();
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
        if now.millis_since(first.due) >= WAIT_MS_MAX
            && state::read_run(view, first.run)?.is_some_and(|run| !has_worker(&run))
        {
            let limit = if entries.len() < OBSERVED_PER_KIND_MAX { RUNS_PER_CLASS_MAX } else { 1 };
            let from = Key::Ready(first).encode();
            let to = Key::end_of_ready_runs_with_priority(first);
            entries.extend(view.scan(Table::Ready, &from, &to, limit)?);
        }
    }
    Ok(entries)
}

/// Adds a finding for each job that the workers of two releases have defined differently for too
/// long.
fn find_disagreements(
    view: &impl View,
    now: Timestamp,
    found: &mut Findings,
) -> Result<(), StorageFault> {
    let jobs = state::job_ids(view)?;
    let sessions = if jobs.is_empty() { Vec::new() } else { state::sessions(view)? };
    let live: BTreeSet<_> =
        sessions.iter().filter_map(|(_, session)| ReleaseId::of_worker(&session.labels)).collect();
    for task in jobs {
        let status = state::read_task_status(view, task)?.filter(|status| !status.state.is_ended());
        let Some(status) = status else { continue };
        let mut releases = status
            .job
            .iter()
            .flat_map(|job| &job.releases)
            .filter(|release| live.contains(&release.id));
        if let Some(oldest) = releases.next()
            && let Some(other) = releases.find(|release| release.definition != oldest.definition)
            && now.millis_since(other.since) >= DISAGREEMENT_MS_MAX
        {
            let message = format!(
                "keeps its old options: its workers have disagreed on them since {}.",
                other.since
            );
            let advice = "stop the workers of the outdated version (`schedcli workers`)".to_owned();
            let id =
                ProblemId::new(ProblemKind::Waiting, &status.namespace, format!("{task}-versions"));
            let report = Report::for_task(view, task, Incident::Observed { message, advice })?;
            found.insert(id, (report, WORKER_GRACE_PERIOD));
        }
    }
    Ok(())
}

/// Adds a finding if a run has been waiting or running for too long. If this applies to several
/// runs of a task, only the first run is reported.
fn inspect_run(
    view: &impl View,
    run: &Run,
    now: Timestamp,
    has_worker: impl Fn(&Run) -> bool,
    found: &mut Findings,
) -> Result<(), StorageFault> {
    let Some(status) = state::read_task_status(view, run.id.task)? else {
        return Ok(());
    };
    let (kind, grace_period, text, advice) = match (run.state, run.attempts.last()) {
        (RunState::Pending(Ready), _)
            if now.millis_since(run.due_since()) >= WAIT_MS_MAX && !has_worker(run) =>
        {
            // The local tasks of a server share one problem, unless they have receivers of their
            // own.
            if let Some(host) = run.policy.placement.require.get(HOST_LABEL)
                && status.is_local()
                && status.policy.notify.is_empty()
            {
                add_absent_host(run, host, found);
                return Ok(());
            }
            let due = run.due_since();
            let wanted = describe_worker_requirements(run);
            let text =
                format!("was due at {due} and cannot start: no worker{wanted} is connected.");
            let advice = match run.releases {
                Some(_) => {
                    "start a worker whose code has this job, in this namespace; if the job was \
                     renamed or removed, cancel its calls"
                }
                None => "start such a worker, or correct the task",
            };
            (ProblemKind::Waiting, WORKER_GRACE_PERIOD, text, advice.to_owned())
        }
        (RunState::Running { .. }, Some(attempt)) if status.shared_queue().is_none() => {
            let ran_ms = u64::try_from(now.millis_since(attempt.assigned_at)).unwrap_or(0);
            let slowness = describe_slowness(ran_ms, &status.recent);
            if slowness.is_none() && ran_ms <= OVERDUE_HANG_MS_MIN {
                return Ok(());
            }
            // The work of a call depends on its arguments, and that of an attempt with steps on the
            // steps that are left. A prefetched attempt may have waited for a slot. Jobs from cron
            // and systemd were written for schedulers that do not mind how long they take.
            let varies = run.call.is_some()
                || run.steps.is_some()
                || attempt.is_prefetched
                || state::task(view, run.id.task)?
                    .is_some_and(|task| sched_import::is_from_machine(&task.spec));
            let (measure, alternative) = if varies {
                let alternative =
                    "; if it may take this long, give its task a time limit that allows it";
                (
                    (ran_ms > hang_threshold_ms(run, &status)).then(|| "It may hang".to_owned()),
                    alternative,
                )
            } else {
                (slowness, "")
            };
            let Some(measure) = measure else { return Ok(()) };
            let text = format!(
                "has been running on {} since {} as run {}. {measure}.",
                attempt.worker, attempt.assigned_at, run.id
            );
            let stop = match status.live.len() {
                count @ 2.. if status.job.is_none() => {
                    format!("all {count} runs with `schedcli cancel --all {}`", run.id.task)
                }
                _ => format!("it with `schedcli cancel {}`", run.id),
            };
            let advice = format!("see `schedcli logs {}`, or stop {stop}{alternative}", run.id);
            (ProblemKind::Slow, Duration::ZERO, text, advice)
        }
        _ => return Ok(()),
    };
    if let Entry::Vacant(place) = found.entry(ProblemId::for_task(kind, run.id.task, &status)) {
        let report =
            Report::for_task(view, run.id.task, Incident::Observed { message: text, advice })?;
        place.insert((Report { run: Some(run.id), ..report }, grace_period));
    }
    Ok(())
}

/// Adds the finding that a server takes no runs, unless the alarm about its node tells the same
/// receivers.
fn add_absent_host(run: &Run, host: &str, found: &mut Findings) {
    let node_down = ProblemId::new(ProblemKind::Cluster, "", format!("down:{host}"));
    if run.namespace != DEFAULT_NAMESPACE || !found.contains_key(&node_down) {
        let text = "has no worker that takes runs. If it is only cut off, it starts its local \
                    tasks by itself.";
        let advice = "check the server and its network, and see `schedcli workers`";
        let report =
            Report { name: Some(format!("Server {host}")), ..Report::observed(text, advice) };
        found.insert(
            ProblemId::new(ProblemKind::Waiting, &run.namespace, format!("host={host}")),
            (report, WORKER_GRACE_PERIOD),
        );
    }
}

/// Returns the reason why a run counts as slow, or `None` if it is not slow. A task that has never
/// finished has no usual duration to compare with. A run of such a task counts as slow if it has
/// lasted longer than `WAIT_MS_MAX` and the task's latest occurrence was skipped.
fn describe_slowness(ran_ms: u64, recent: &RecentActivity) -> Option<String> {
    let Some(usual_ms) = recent.usual_ms else {
        let has_skipped = recent.strip.outcomes().next() == Some(OccurrenceOutcome::Skipped);
        return (has_skipped && ran_ms > WAIT_MS_MAX.unsigned_abs())
            .then(|| "It has never finished, and starts are skipped".to_owned());
    };
    let is_slow = ran_ms > usual_ms.saturating_add(usual_ms.max(SLOW_MARGIN_MS));
    is_slow.then(|| format!("It usually takes {}", format_approx_duration(usual_ms)))
}

/// Returns the time after which the current attempt of a run counts as slow, if the run's duration
/// varies. A time limit says how long the attempt may take. The task's limit counts even if it is
/// newer than the attempt, so that it closes the problem of a daemon.
fn hang_threshold_ms(run: &Run, status: &TaskStatus) -> u64 {
    let is_due_again = run.call.is_none() && status.last_scheduled > Some(run.scheduled_at);
    let expected_ms = match status.recent.usual_ms {
        Some(usual_ms) => usual_ms.saturating_mul(2).max(if is_due_again {
            OVERDUE_HANG_MS_MIN
        } else {
            HANG_MS_MIN
        }),
        None if run.call.is_some() || run.steps.is_some() || is_due_again => HANG_MS_MIN,
        None => FIRST_HANG_MS_MIN,
    };
    let limit_ms = run
        .attempts
        .last()
        .and_then(|attempt| attempt.time_limit_ms)
        .max(status.policy.time_limit_ms);
    expected_ms.max(limit_ms.unwrap_or(0).saturating_add(SLOW_MARGIN_MS))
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
            let found = Findings::from_iter(
                is_found.then(|| (id.clone(), (Report::default(), Duration::from_secs(60)))),
            );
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
