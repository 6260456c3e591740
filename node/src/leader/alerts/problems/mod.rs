//! Finds the [problems](sched_core::alerts::problem) that `apply` cannot see: alarms, runs without a worker, queues that stand still, and runs
//! that take too long. It also reviews all open problems, for reminders and new receivers.
//!
//! Problems are part of the state, so a new leader does not announce them again. Long tables are read a page in each round.

mod stalls;

use crate::leader::cluster::health_snapshot;
use crate::leader::{LeaderTerm, propose_one};
use crate::shared::{StopOnFault, offload};
use crate::{health, state};
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::{Incident, Report};
use sched_core::command::Command;
use sched_core::explain::describe_worker_requirements;
use sched_core::limits::PROPOSED_PROBLEMS_MAX;
use sched_core::plan::WorkerRequirements;
use sched_core::run::WaitReason::Ready;
use sched_core::run::{Run, RunState};
use sched_core::schedule::format_approx_duration;
use sched_core::tables::{Key, Pair, Table, View, decode_record, keys};
use sched_core::task::{OccurrenceOutcome, RecentActivity};
use sched_core::{StorageFault, Timestamp};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between two rounds.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a fault of the cluster must be away before its alarm is over.
const RESOLVE_DELAY: Duration = Duration::from_secs(60);
/// Age at which a ready run that no connected worker can take is a problem.
const WAIT_MS_MAX: i64 = 5 * 60_000;
/// How long this leader must have seen such a run. Workers reconnect after an election, and a retried run is old from the start.
const WORKER_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// A run is slow if it takes twice as long as usual, and at least this much longer.
const SLOW_MARGIN_MS: u64 = 30_000;
/// Records that a round reads of each long table.
const PAGE_ITEMS: usize = 500;
/// Runs that a round reads of each class of requirements that no worker meets.
const RUNS_PER_CLASS_MAX: usize = 100;
/// Open problems of each observed kind that a round reads.
const OBSERVED_PER_KIND_MAX: usize = 2000;
/// Problems in one command, which keeps it far below the size of a log entry.
const PROBLEMS_PER_COMMAND_MAX: usize = 100;

/// What one round sees: reports, each with how long it must last before its problem opens.
type Findings = BTreeMap<ProblemId, (Report, Duration)>;

/// The memory of this duty between its rounds.
#[derive(Default)]
struct Observer {
    /// When each current finding was first seen. `away` has the time at which the finding of an open problem disappeared.
    lasting: BTreeMap<ProblemId, Instant>,
    away: BTreeMap<ProblemId, Instant>,
    /// Where the next pages of running runs, of unfinished ones and of open problems begin; empty for the first.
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
        // `offload` has logged any panic.
        let (commands, next) = round.await.unwrap_or_default();
        observer = next;
        for command in commands {
            if let Err(e) = propose_one(&term, command).await {
                tracing::info!(error = %e, term = term.number, "problems not recorded, retrying");
                break;
            }
        }
    }
}

impl Observer {
    fn plan_round(&mut self, term: &LeaderTerm) -> Result<Vec<Command>, StorageFault> {
        let (view, now) = (term.replica.view(), term.clock.now());
        let meta = state::read_counters_and_flags(&view)?;
        // A restored cluster reports nothing before it is started.
        if meta.restored_from.is_some() {
            return Ok(Vec::new());
        }
        let mut known = Vec::new();
        for kind in ProblemKind::OBSERVED {
            known.extend(Problem::scan(&view, keys::Problem::with(kind as u8).all(), OBSERVED_PER_KIND_MAX)?);
        }
        let mut found = Findings::new();
        for finding in health::examine(&health_snapshot::take(term, Some(term))) {
            let report = Report::observed(&finding.text, finding.advice);
            found.extend(finding.grace_period().map(|period| (finding.id(), (report, period))));
        }
        let has_worker = |run: &Run| term.registry.has_matching_worker(&WorkerRequirements::from_run(run));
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
        let advanced = std::mem::take(&mut *term.advanced_lines.lock());
        if meta.shutdown.is_none() {
            // Only this list has the runs that are snoozed or prefetched, or that wait for another run.
            let page = next_page(&view, Table::Running, keys::Unfinished::all(), &mut self.next_unfinished)?;
            self.lines.update(&view, &page, &known, &advanced, now)?;
            for (id, report) in self.lines.report_stalls(&view, &known, now, has_worker)? {
                found.entry(id).or_insert((report, Duration::ZERO));
            }
        } else {
            self.lines = stalls::Lines::default();
        }
        let (mut open, mut close) = self.debounce(found, &known, Instant::now());
        // Stop at the limit: each round reads only that many problems, so further ones would never close.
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
        let (mut review, mut commands) = (self.find_due_reviews(&view, now)?, Vec::new());
        while !(open.is_empty() && close.is_empty() && review.is_empty()) {
            commands.push(Command::Problems {
                open: take_part(&mut open),
                close: take_part(&mut close),
                review: take_part(&mut review),
            });
        }
        Ok(commands)
    }

    fn find_due_reviews(&mut self, view: &impl View, now: Timestamp) -> Result<Vec<ProblemId>, StorageFault> {
        let mut due = Vec::new();
        for (key, value) in next_page(view, Table::Notices, keys::Problem::all(), &mut self.next_problem)? {
            let problem: Problem = decode_record(Table::Notices, &key, &value)?;
            due.extend(problem.needs_review(view, now)?.then_some(problem.id));
        }
        Ok(due)
    }

    /// Returns the problems to open, and those that are over.
    fn debounce(
        &mut self,
        found: Findings,
        known: &[Problem],
        now: Instant,
    ) -> (Vec<(ProblemId, Report)>, Vec<ProblemId>) {
        let known: BTreeMap<_, _> = known.iter().map(|problem| (&problem.id, &problem.report)).collect();
        self.lasting.retain(|id, _| found.contains_key(id));
        self.away.retain(|id, _| !found.contains_key(id) && known.contains_key(id));
        let (mut open, mut close, mut counts) = (Vec::new(), Vec::new(), BTreeMap::new());
        for &id in known.keys() {
            *counts.entry((id.kind, id.namespace.clone())).or_insert(0) += 1;
            if !found.contains_key(id) {
                let since = *self.away.entry(id.clone()).or_insert(now);
                close.extend((id.kind != ProblemKind::Cluster || now >= since + RESOLVE_DELAY).then(|| id.clone()));
            }
        }
        for (id, (report, grace_period)) in found {
            let since = *self.lasting.entry(id.clone()).or_insert(now);
            // Do not propose a problem beyond the limit: `apply` would ignore it, and every round would propose it again.
            let is_full = counts.get(&(id.kind, id.namespace.clone())) >= Some(&PROPOSED_PROBLEMS_MAX);
            // Compare the advice, which changes only with the cause. The message can change in every round.
            let is_known = known.get(&id).is_some_and(|old| (old.run, old.advice()) == (report.run, report.advice()));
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

/// Reads the page of a range that begins at `next`, and moves `next` on. The first page follows the last.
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

/// Returns the oldest entries of the ready list in each class that has waited too long for a worker.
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
            let (from, to) = (Key::Ready(first).encode(), Key::end_of_ready_runs_with_priority(first));
            entries.extend(view.scan(Table::Ready, &from, &to, limit)?);
        }
    }
    Ok(entries)
}

/// Adds a finding if a run waits or runs for too long. The first such run stands for its task.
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
        (RunState::Pending(Ready), _) if now.millis_since(run.scheduled_at) >= WAIT_MS_MAX && !has_worker(run) => {
            let (due, wanted) = (run.scheduled_at, describe_worker_requirements(run));
            let text = format!("was due at {due} and cannot start: no worker{wanted} is connected.");
            let advice = "start such a worker, or correct the task";
            (ProblemKind::Waiting, WORKER_GRACE_PERIOD, text, advice)
        }
        // The start of a prefetched attempt is not known.
        (RunState::Running { .. }, Some(attempt)) if !attempt.is_prefetched && status.shared_queue().is_none() => {
            let ran_ms = u64::try_from(now.millis_since(attempt.assigned_at)).unwrap_or(0);
            let Some(measure) = describe_slowness(ran_ms, &status.recent) else {
                return Ok(());
            };
            let text = format!("has been running on {} since {}. {measure}.", attempt.worker, attempt.assigned_at);
            (ProblemKind::Slow, Duration::ZERO, text, "")
        }
        _ => return Ok(()),
    };
    if let Entry::Vacant(place) = found.entry(ProblemId::for_task(kind, run.id.task, &status)) {
        let report =
            Report::for_task(view, run.id.task, Incident::Observed { message: text, advice: advice.to_owned() })?;
        place.insert((Report { run: Some(run.id), ..report }, grace_period));
    }
    Ok(())
}

/// Says why a run counts as slow, if it does. A task that has never finished has no usual duration, so skipped starts are the sign.
fn describe_slowness(ran_ms: u64, recent: &RecentActivity) -> Option<String> {
    let Some(usual_ms) = recent.usual_ms else {
        let has_skipped = recent.strip.outcomes().next() == Some(OccurrenceOutcome::Skipped);
        return (has_skipped && ran_ms > WAIT_MS_MAX.unsigned_abs())
            .then(|| "It has never finished, and starts are skipped".to_owned());
    };
    let is_slow = ran_ms > usual_ms.saturating_add(usual_ms.max(SLOW_MARGIN_MS));
    is_slow.then(|| format!("It usually takes {}", format_approx_duration(usual_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_is_raised_and_resolved_only_after_its_delay() {
        let (mut observer, start) = (Observer::default(), Instant::now());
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
            let found =
                Findings::from_iter(is_found.then(|| (id.clone(), (Report::default(), Duration::from_secs(60)))));
            let (opened, closed) = observer.debounce(found, &open[..known], start + Duration::from_secs(second));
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
            let mut recent = RecentActivity { usual_ms: usual_s.map(|s| s * 1000), ..RecentActivity::default() };
            recent.strip.push(last);
            assert_eq!(describe_slowness(ran_s * 1000, &recent).is_some(), is_slow, "{ran_s} s, usually {usual_s:?}");
        }
    }
}
