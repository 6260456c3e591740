//! What a user may expect. Each function is one property; it comes from docs/ and not from the
//! code.
//!
//! When one fails, decide whether the product or the expectation is wrong. An exception needs a
//! sentence in docs/.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::parse_instant;
use crate::history::Timing;
use crate::state::{Kind, Origin, OutcomeKind, Phase, Run, RunKey, State, Task, run_word};
use crate::world::{DISPATCHED, ENDED, Event, RELEASED, Trace};

pub(crate) struct Violation {
    /// Position of the event that shows it.
    pub(crate) at: usize,
    pub(crate) message: String,
}

/// Time for which the outcome of an occurrence is remembered.
const REMEMBERED_MS: i64 = 400 * 86_400_000;

type Verdict = Result<(), Violation>;
pub(crate) type Property = (&'static str, fn(&Trace) -> Verdict);

macro_rules! properties {
    ($($name:ident,)*) => { &[$((stringify!($name), $name),)*] };
}

pub(crate) const PROPERTIES: &[Property] = properties![
    invariants_hold,
    paused_task_starts_nothing,
    every_occurrence_has_one_outcome,
    count_is_never_exceeded,
    no_occurrence_runs_twice,
    runs_overlap_only_if_allowed,
    backfill_displaces_no_occurrence,
    backfill_leaves_health_alone,
    backfill_repeats_nothing_that_finished,
    followed_run_has_one_outcome,
    follower_knows_its_day,
    follower_skips_nothing_by_default,
    follower_does_not_end_in_silence,
    follower_gets_the_result,
    run_starts_after_its_needs,
    met_needs_release_a_run,
    run_keeps_its_time_before_jitter,
    needed_run_is_kept,
    outcomes_are_remembered,
    revisions_are_the_earlier_definitions,
    cancel_of_backfills_spares_other_runs,
    export_gives_the_same_tasks,
    same_definition_changes_nothing,
    newest_run_is_kept,
    group_keeps_its_limit,
    rate_holds_in_every_window,
    accepted_call_has_a_start_ahead,
    call_is_never_dropped,
    calls_with_one_key_never_run_together,
    due_call_starts,
    job_keeps_its_concurrency,
    group_key_keeps_its_pause_and_concurrency,
    group_key_keeps_its_rate,
    group_key_keeps_strict_order,
    group_keys_take_turns,
    calls_leave_the_schedule_alone,
    group_with_capacity_blocks_nothing,
    group_serves_regular_runs_first,
    retry_starts_a_waiting_run,
    tries_keep_the_present_limit,
    finished_step_keeps_its_value,
    only_the_current_attempt_writes_steps,
    suspended_run_holds_no_slot,
    gather_closes_after_its_subtasks,
    rejection_changes_nothing,
    repetition_changes_nothing,
    namespaces_are_independent,
    explain_tells_the_future,
    everything_ends,
];

macro_rules! ensure {
    ($holds:expr, $($message:tt)*) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($message)*));
        }
    };
}

fn for_each_event<'a>(
    trace: &'a Trace,
    mut check: impl FnMut(&'a Event) -> Result<(), String>,
) -> Verdict {
    let mut events = trace.events.iter().enumerate();
    events.try_for_each(|(at, event)| check(event).map_err(|message| Violation { at, message }))
}

/// Whether the event gives a task its schedule, or another one.
fn sets_schedule(event: &Event, id: u64) -> bool {
    match (event.before.tasks.get(&id), event.after.tasks.get(&id)) {
        (Some(old), Some(new)) if old.state != "SPOOLED" => {
            let is_asked =
                ["update-schedule", "move", "restore"].iter().any(|verb| event.is_accepted(verb));
            // `H` in a cron expression depends on the name.
            let is_renamed = old.name != new.name && new.kind == Kind::Recurring;
            is_renamed
                || is_asked
                    && event.task == Some(id)
                    && !old.definition.has_same_schedule(&new.definition)
        }
        (_, new) => new.is_some(),
    }
}

/// The invariants of `core::check` hold, nothing panics, and the leader's duties come to rest.
fn invariants_hold(trace: &Trace) -> Verdict {
    let at = trace.events.len();
    let violation = |(_, message): &(_, String)| Violation { at, message: message.clone() };
    trace.panic.as_ref().map(violation).map_or(Ok(()), Err)
}

/// No attempt starts while its task is paused, and its schedule creates no run.
fn paused_task_starts_nothing(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (id, ..) in event.tasks().filter(|(_, old, new)| old.is_paused && new.is_paused) {
            ensure!(
                event.started_runs().all(|(key, _)| key.0 != id),
                "a run of paused task {id} starts"
            );
            let has_new_run = event.new_runs(id).any(|(_, run)| run.origin == Origin::Schedule);
            ensure!(!has_new_run, "the schedule of paused task {id} creates a run");
        }
        Ok(())
    })
}

/// The occurrences of one task.
#[derive(Default)]
struct Account {
    /// Those that have come due and have no outcome.
    open: BTreeSet<i64>,
    /// Those of a new schedule from its plan to its acceptance. They may get an outcome.
    optional: BTreeSet<i64>,
    decided: BTreeSet<i64>,
    count: u64,
}

/// Each occurrence of a recurring task gets one run or is counted in one ledger line, unless the
/// task is dequeued first. Nothing else is.
fn every_occurrence_has_one_outcome(trace: &Trace) -> Verdict {
    let mut accounts: BTreeMap<u64, Account> = BTreeMap::new();
    let recurs = |task: &Task| task.kind == Kind::Recurring && task.is_active();
    for_each_event(trace, |event| {
        let now = event.after.now;
        for (id, new) in &event.after.tasks {
            let account = accounts.entry(*id).or_default();
            let old = event.before.tasks.get(id);
            let old = old.filter(|old| recurs(old));
            if let Some(old) = old
                .filter(|old| now > event.before.now && old.count.is_none_or(|n| account.count < n))
            {
                account.open.extend(old.definition.occurrences(event.before.now + 1, now));
            }
            // The missed range of a replaced schedule can enclose a time that only the new one has.
            let mut only_new = BTreeSet::new();
            if recurs(new) && sets_schedule(event, *id) {
                only_new.extend(new.definition.occurrences(now - 1, now));
                account.optional.extend(&only_new);
                for at in old.into_iter().flat_map(|old| old.definition.occurrences(now - 1, now)) {
                    only_new.remove(&at);
                }
            }
            for outcome in event.new_outcomes(*id) {
                account.count += outcome.count;
                // The run of a new schedule `now` is no occurrence of the old one.
                if old.is_none() || new.kind != Kind::Recurring && outcome.kind == OutcomeKind::Run
                {
                    continue;
                }
                let range = outcome.first..=outcome.last;
                let optional = account
                    .optional
                    .range(range.clone())
                    .filter(|at| outcome.kind != OutcomeKind::Missed || !only_new.contains(at));
                let times = account.open.range(range).chain(optional);
                let times: BTreeSet<i64> =
                    times.filter(|at| !account.decided.contains(at)).copied().collect();
                let found = times.len() as u64;
                ensure!(
                    found == outcome.count,
                    "task {id} records {outcome:?}, but {found} such occurrences are open"
                );
                account.open.retain(|at| !times.contains(at));
                account.decided.extend(times);
            }
            for _ in 0..event.unseen_runs(*id) {
                account.count += 1;
                account.decided.extend(account.open.pop_first());
            }
            if event.before.tasks.get(id).is_some_and(|old| old.kind != Kind::Recurring) {
                account.count = 0;
            }
            // A change takes effect at the instant of its plan, and an occurrence at that instant
            // belongs to the new schedule.
            let begins_now = new.next == Some(now)
                || event.new_runs(*id).any(|(_, run)| run.scheduled_at == now);
            if sets_schedule(event, *id)
                && (begins_now || event.timing == Timing::Overtaken)
                && account.open.remove(&now)
            {
                account.optional.insert(now);
            }
            let is_counted_out =
                |task: &Task| task.count.is_some_and(|count| account.count >= count);
            if new.state == "TERMINATED" || is_counted_out(new) || old.is_some_and(is_counted_out) {
                account.open.clear();
            }
            let open = &account.open;
            ensure!(
                open.is_empty() || !new.is_up_to_date(now),
                "task {id} has no outcome for {open:?}"
            );
        }
        Ok(())
    })
}

/// `--count` limits the occurrences of a task, whether they run or not.
fn count_is_never_exceeded(trace: &Trace) -> Verdict {
    let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (id, old, new) in event.tasks() {
            let added = event.new_outcomes(id).iter().map(|outcome| outcome.count).sum::<u64>()
                + event.unseen_runs(id);
            let count = counts.entry(id).or_default();
            // The count begins when the task begins to recur.
            *count = if old.kind == Kind::Recurring { *count + added } else { 0 };
            let limit = old.count.zip(new.count).map_or(u64::MAX, |(old, new)| old.max(new));
            ensure!(
                added == 0 || *count <= limit,
                "task {id} has had {count} of {limit} occurrences"
            );
        }
        Ok(())
    })
}

/// A schedule creates one run for an occurrence, and one in all if the task runs once. A finished
/// run stays finished.
fn no_occurrence_runs_twice(trace: &Trace) -> Verdict {
    let mut seen: BTreeSet<(u64, Option<i64>)> = BTreeSet::new();
    for_each_event(trace, |event| {
        for (id, task) in event.after.tasks.iter().filter(|(_, task)| task.kind != Kind::Follower) {
            if sets_schedule(event, *id) {
                seen.remove(&(*id, None));
            }
            for (key, run) in event.new_runs(*id).filter(|(_, run)| run.origin == Origin::Schedule)
            {
                let occurrence = (task.kind == Kind::Recurring).then_some(run.scheduled_at);
                ensure!(
                    seen.insert((*id, occurrence)),
                    "run {} repeats an occurrence",
                    run_word(key)
                );
            }
        }
        for (key, _) in event.before.runs.iter().filter(|(_, run)| run.phase == Phase::Finished) {
            let stays = event.after.runs.get(key).is_none_or(|run| run.phase == Phase::Finished);
            ensure!(stays, "finished run {} begins again", run_word(*key));
        }
        Ok(())
    })
}

/// A run starts beside another one of its task only with `--overlap allow` or `backfill --at-once`.
/// With `--each-worker` the rule holds for each worker, which is not checked here.
fn runs_overlap_only_if_allowed(trace: &Trace) -> Verdict {
    let mut at_once: BTreeSet<RunKey> = BTreeSet::new();
    for_each_event(trace, |event| {
        if let Some(id) = event.task.filter(|_| event.line.contains(" at-once")) {
            at_once.extend(event.new_runs(id).map(|(key, _)| key));
        }
        let is_bound = |key: &RunKey, run: &Run| {
            run.parent.is_none() && !run.is_parent && !at_once.contains(key)
        };
        for (key, _) in event
            .started_runs()
            .filter(|(key, run)| is_bound(key, run) && run.origin != Origin::Call)
        {
            let task = &event.after.tasks[&key.0];
            if task.may_overlap || task.definition.states("each_worker") {
                continue;
            }
            for (other, beside) in event
                .after
                .runs_of(key.0)
                .filter(|(other, run)| *other != key && is_bound(other, run))
            {
                ensure!(
                    beside.phase != Phase::Executing,
                    "run {} starts beside {}",
                    run_word(key),
                    run_word(other)
                );
            }
        }
        Ok(())
    })
}

/// A regular occurrence is not skipped because of a backfill. It waits at most for a run of it that
/// is under way.
fn backfill_displaces_no_occurrence(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (id, _, task) in event
            .tasks()
            .filter(|(_, old, _)| old.kind == Kind::Recurring && event.command() == "fire")
        {
            let regular = |state: &State| {
                state.runs_of(id).filter(|(_, run)| !run.is_backfill && !run.has_ended()).count()
            };
            if regular(&event.before) > 0 || task.is_paused {
                continue;
            }
            let first_run = event.new_runs(id).find(|(_, run)| !run.has_ended());
            let is_skipped =
                event.new_outcomes(id).iter().any(|outcome| outcome.kind == OutcomeKind::Overlap);
            ensure!(
                !is_skipped || first_run.is_some(),
                "task {id} skips an occurrence, and has no regular run"
            );
            let is_deferred = first_run.is_some_and(|(_, run)| run.phase == Phase::Waiting);
            let is_under_way = |run: &Run| {
                run.is_suspended
                    || matches!(run.phase, Phase::Ready | Phase::Blocked | Phase::Executing)
            };
            let is_busy = event.after.runs_of(id).any(|(_, run)| is_under_way(run));
            ensure!(
                !is_deferred || is_busy,
                "task {id} defers an occurrence, and no run is under way"
            );
        }
        Ok(())
    })
}

/// The runs of a backfill neither make a task fail nor recover, and send no ping.
fn backfill_leaves_health_alone(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let is_backfill =
            |key: &RunKey| event.before.runs.get(key).is_some_and(|run| run.is_backfill);
        for (id, old, new) in event.tasks() {
            let has_changed = |key: &RunKey, run: &Run| {
                event.after.runs.get(key).is_none_or(|new| new.phase != run.phase)
            };
            let mut runs = event.before.runs.iter();
            let has_regular_change =
                runs.any(|(key, run)| key.0 == id && !run.is_backfill && has_changed(key, run));
            if has_regular_change
                || !event.effects.ended.iter().any(|(key, _)| key.0 == id && is_backfill(key))
            {
                continue;
            }
            let sent = &event.after.notifications[event.before.notifications.len()..];
            ensure!(!sent.contains(&(id, "recovery")), "a backfill of task {id} sends `recovery`");
            ensure!(
                old.failing_since == new.failing_since,
                "a backfill changes whether task {id} is failing"
            );
        }
        ensure!(!event.effects.pings.iter().any(is_backfill), "a backfill sends a ping");
        Ok(())
    })
}

/// A backfill leaves out the occurrences that have finished within the last 400 days, even if their
/// runs are deleted.
fn backfill_repeats_nothing_that_finished(trace: &Trace) -> Verdict {
    let mut finished: BTreeSet<(u64, i64)> = BTreeSet::new();
    for_each_event(trace, |event| {
        for (key, is_finished) in &event.effects.ended {
            let recurs =
                event.before.tasks.get(&key.0).is_some_and(|task| task.kind == Kind::Recurring);
            let run = event.before.runs.get(key).filter(|run| recurs && run.has_occurrence());
            // The last outcome counts, after `--repeat` or `retry`.
            if let Some(run) = run.filter(|run| run.parent.is_none()) {
                if *is_finished {
                    finished.insert((key.0, run.scheduled_at));
                } else if has_started(run) || !event.effects.cancelled.contains(key) {
                    finished.remove(&(key.0, run.scheduled_at));
                }
            }
        }
        let Some(id) = event.task.filter(|_| !event.line.contains(" repeat")) else {
            return Ok(());
        };
        for (key, run) in event.new_runs(id).filter(|(_, run)| run.origin == Origin::Backfill) {
            let is_repeated = finished.contains(&(id, run.scheduled_at))
                && event.after.now - run.scheduled_at < REMEMBERED_MS;
            ensure!(
                !is_repeated,
                "run {} repeats {}, which has finished",
                run_word(key),
                run.scheduled_at
            );
        }
        Ok(())
    })
}

/// Returns the runs that end in an event and that a task follows.
fn followed_runs<'a>(event: &'a Event, follower: &'a Task) -> impl Iterator<Item = RunKey> + 'a {
    let ended = event.effects.ended.iter().map(|(key, _)| *key);
    let is_child = |key: &RunKey| match event.before.runs.get(key) {
        Some(run) => run.parent.is_some(),
        None => event.command() == "expand",
    };
    // A dequeued task is no longer followed.
    let is_dequeued = |id| event.after.tasks.get(&id).is_none_or(|task| task.state == "TERMINATED");
    // Nor is a run of a backfill that is cancelled before its start.
    let is_withdrawn = |key: &RunKey| {
        let run = event.after.runs.get(key).or_else(|| event.before.runs.get(key));
        event.effects.cancelled.contains(key)
            && run.is_some_and(|run| run.is_backfill && !has_started(run))
    };
    ended.filter(move |key| !is_withdrawn(key)).filter(move |key| {
        follower.is_active()
            && follower.parents.contains(&key.0)
            && !is_child(key)
            && !is_dequeued(key.0)
    })
}

/// Each end of a run gives each task with `--after-each` one run or one ledger line.
fn followed_run_has_one_outcome(trace: &Trace) -> Verdict {
    let mut open: BTreeMap<u64, i64> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (id, old, new) in event.tasks() {
            if old.kind != Kind::Follower {
                continue;
            }
            let open = open.entry(id).or_default();
            let mut outcomes = event.new_outcomes(id);
            // The run of a new schedule `now` follows nothing.
            outcomes.retain(|outcome| new.kind == old.kind || outcome.kind != OutcomeKind::Run);
            let outcomes =
                outcomes.iter().map(|outcome| outcome.count).sum::<u64>() + event.unseen_runs(id);
            *open += followed_runs(event, old).count() as i64 - outcomes as i64;
            ensure!(*open >= 0, "task {id} has more outcomes than runs to follow");
            let is_idle = new.next.is_none() && !new.is_paused || new.kind != old.kind;
            ensure!(
                *open == 0 || !is_idle,
                "task {id} has no outcome for {open} runs that it follows"
            );
        }
        Ok(())
    })
}

/// The run of a follower learns the scheduled time of a run that it follows, and no two learn that
/// of the same run.
fn follower_knows_its_day(trace: &Trace) -> Verdict {
    let mut days: BTreeMap<u64, Vec<Option<i64>>> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (id, old, new) in event.tasks().filter(|(_, old, _)| old.kind == Kind::Follower) {
            let days = days.entry(id).or_default();
            let run_of =
                |key: RunKey| event.before.runs.get(&key).or_else(|| event.after.runs.get(&key));
            days.extend(followed_runs(event, old).map(|key| run_of(key).map(|run| run.day)));
            for (key, run) in event
                .new_runs(id)
                .filter(|(_, run)| run.origin == Origin::Schedule && new.kind == old.kind)
            {
                let position = |day| days.iter().position(|other| *other == day);
                let Some(found) = position(Some(run.day)).or_else(|| position(None)) else {
                    return Err(format!(
                        "run {} learns {}, but follows one of {days:?}",
                        run_word(key),
                        run.day
                    ));
                };
                days.remove(found);
            }
        }
        Ok(())
    })
}

/// A follower that states no `--overlap` loses no run because it is busy.
fn follower_skips_nothing_by_default(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (id, old, _) in event.tasks().filter(|(_, old, _)| old.kind == Kind::Follower) {
            let is_skipped =
                event.new_outcomes(id).iter().any(|outcome| outcome.kind == OutcomeKind::Overlap);
            ensure!(
                !is_skipped || old.definition.states("overlap"),
                "task {id} skips a run that it follows"
            );
        }
        Ok(())
    })
}

/// A follower that ends because the last task that it follows is dequeued says so in its ledger.
fn follower_does_not_end_in_silence(trace: &Trace) -> Verdict {
    let mut lines_before: BTreeMap<u64, u64> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (id, old, new) in
            event.tasks().filter(|(_, old, _)| old.kind == Kind::Follower && old.is_active())
        {
            let is_dequeued =
                |id| event.after.tasks.get(id).is_some_and(|task| task.state == "TERMINATED");
            if sets_schedule(event, id) {
                lines_before.remove(&id);
            } else if new.parents.is_empty() && old.parents.iter().any(is_dequeued) {
                lines_before.insert(id, old.ledger_lines);
            }
            let is_silent =
                new.state == "FINISHED" && lines_before.get(&id) == Some(&new.ledger_lines);
            ensure!(!is_silent, "task {id} ends with the task that it follows, without a word");
        }
        Ok(())
    })
}

/// The run of a follower gets the result with which the run that it follows has finished, and no
/// other.
fn follower_gets_the_result(trace: &Trace) -> Verdict {
    // A run that is retried ends several times. `None` is the result of a run that was deleted at
    // once.
    let mut results: BTreeMap<RunKey, Vec<Option<&str>>> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (key, is_finished) in &event.effects.ended {
            let result = event.after.runs.get(key).map(|run| &*run.result);
            results.entry(*key).or_default().push(if *is_finished { result } else { Some("") });
        }
        for (key, run) in event.after.tasks.keys().flat_map(|id| event.new_runs(*id)) {
            let Some(followed) = run.follows else { continue };
            let inputs: Vec<_> = run.inputs.values().map(String::as_str).collect();
            let fits = results
                .get(&followed)
                .into_iter()
                .flatten()
                .any(|result| result.is_none_or(|result| inputs == [result]));
            ensure!(fits, "run {} gets {inputs:?} from {}", run_word(key), run_word(followed));
        }
        Ok(())
    })
}

/// Returns a named task and its newest open occurrence at or before the time of a run. Times are
/// compared before jitter.
fn needed_occurrence(state: &State, of: RunKey, name: &str) -> Option<(u64, i64)> {
    let own = &state.tasks[&of.0];
    let run = &state.runs[&of];
    let at = run.paired_by.unwrap_or_else(|| own.definition.time_before_jitter(run.scheduled_at));
    let is_named =
        |task: &Task| task.namespace == own.namespace && task.name.as_deref() == Some(name);
    let (id, task) =
        state.tasks.iter().rfind(|(_, task)| is_named(task) && task.state != "TERMINATED")?;
    let last = (at + task.definition.jitter_ms()).min(task.counted_out_at.unwrap_or(i64::MAX));
    let newest_within = |ms: i64| {
        let times = state
            .records
            .open_times(&task.definition, task.definition.occurrences(last - ms, last));
        times.into_iter().rfind(|time| task.definition.time_before_jitter(*time) <= at)
    };
    let occurrence = (0..9).find_map(|step| newest_within(60_000 << (3 * step)))?;
    // In these two cases the pair depends on the history. Golden scripts check the leader's choice.
    if state.records.is_moved_after(*id, occurrence)
        || run.is_needing && own.definition.states("needs_all")
    {
        return Some((*id, state.records.paired_occurrence(of, *id)?));
    }
    Some((*id, occurrence))
}

/// Returns the newest run of that occurrence.
fn needed_run<'a>(state: &'a State, of: RunKey, name: &str) -> Option<(RunKey, &'a Run)> {
    let (id, occurrence) = needed_occurrence(state, of, name)?;
    state.runs_of(id).rfind(|(_, run)| run.scheduled_at == occurrence && run.has_occurrence())
}

/// Returns the results that a run needs, if all those occurrences have finished. One whose run is
/// deleted has none.
fn needed_results(state: &State, of: RunKey) -> Option<BTreeMap<String, String>> {
    let mut results = BTreeMap::new();
    for name in &state.tasks[&of.0].needs {
        let (id, at) = needed_occurrence(state, of, name)?;
        match needed_run(state, of, name) {
            Some((_, run)) if run.phase == Phase::Finished => {
                results.insert(name.clone(), run.result.clone())
            }
            None if state.records.outcome(id, at) == Some("finished") => continue,
            _ => return None,
        };
    }
    Some(results)
}

/// A run of a task with `--needs` starts only after the run of each needed occurrence has finished,
/// and gets exactly their results.
fn run_starts_after_its_needs(trace: &Trace) -> Verdict {
    let mut waiting: BTreeSet<RunKey> = BTreeSet::new();
    let mut released: BTreeMap<RunKey, BTreeMap<String, String>> = BTreeMap::new();
    for_each_event(trace, |event| {
        let state = &event.after;
        for (id, _) in state.tasks.iter().filter(|(_, task)| !task.needs.is_empty()) {
            let runs = event.new_runs(*id).filter(|(_, run)| run.has_occurrence());
            waiting.extend(runs.map(|(key, _)| key));
        }
        for key in waiting.clone() {
            if state.runs.get(&key).is_none_or(|run| run.is_needing || run.has_ended()) {
                continue;
            }
            let Some(results) = needed_results(state, key) else {
                return Err(format!("run {} is released before its needs are met", run_word(key)));
            };
            waiting.remove(&key);
            released.insert(key, results);
        }
        for (key, _) in event.started_runs() {
            ensure!(
                !waiting.contains(&key),
                "run {} starts before its needs are met",
                run_word(key)
            );
        }
        for (key, results) in &released {
            let inputs = state.runs.get(key).map_or(results, |run| &run.inputs);
            ensure!(inputs == results, "run {} has {inputs:?}, not {results:?}", run_word(*key));
        }
        Ok(())
    })
}

/// No run waits for needs that are met.
fn met_needs_release_a_run(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let runs =
            event.after.runs.iter().filter(|(_, run)| run.is_needing && event.line == RELEASED);
        for (key, _) in runs {
            ensure!(
                needed_results(&event.after, *key).is_none(),
                "run {} waits for runs that have finished",
                run_word(*key)
            );
        }
        Ok(())
    })
}

/// A run is paired by its time before jitter, which no later change of its task's schedule alters.
fn run_keeps_its_time_before_jitter(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, run) in &event.after.runs {
            let before = event.before.runs.get(key).and_then(|run| run.paired_by);
            let definition = &event.after.tasks[&key.0].definition;
            let expected = before
                .or_else(|| run.paired_by.map(|_| definition.time_before_jitter(run.scheduled_at)));
            ensure!(
                run.paired_by == expected,
                "run {} is paired by {:?}, not {expected:?}",
                run_word(*key),
                run.paired_by
            );
        }
        Ok(())
    })
}

/// Retention keeps a finished run while another run waits for it.
fn needed_run_is_kept(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let old = &event.before;
        let new = &event.after;
        if event.verb == "delete-history" || old.runs.keys().all(|key| new.runs.contains_key(key)) {
            return Ok(());
        }
        let waits = |state: &State, key| state.runs.get(key).is_some_and(|run| run.is_needing);
        for key in old.runs.keys().filter(|key| waits(old, *key) && waits(new, *key)) {
            for (needed, run) in
                old.tasks[&key.0].needs.iter().filter_map(|name| needed_run(old, *key, name))
            {
                let is_changed = event.task == Some(needed.0)
                    && matches!(event.command(), "update" | "move" | "dequeue");
                let is_kept =
                    new.runs.contains_key(&needed) || run.phase != Phase::Finished || is_changed;
                ensure!(
                    is_kept,
                    "run {} is deleted while {} waits for it",
                    run_word(needed),
                    run_word(*key)
                );
            }
        }
        Ok(())
    })
}

fn has_started(run: &Run) -> bool {
    run.attempts > 0 || run.has_children
}

/// The outcome of an occurrence is the last end of one of its runs, or else its ledger line. A run
/// that is cancelled before its start replaces no outcome. Neither retention nor `delete-history`
/// changes one.
fn outcomes_are_remembered(trace: &Trace) -> Verdict {
    let mut known: BTreeMap<(u64, i64), &str> = BTreeMap::new();
    for_each_event(trace, |event| {
        let state = &event.after;
        let mut touched = Vec::new();
        for (id, old, _) in event.tasks().filter(|(_, old, _)| old.kind == Kind::Recurring) {
            let mut without_start = Vec::new();
            for (key, is_finished) in event.effects.ended.iter().filter(|(key, _)| key.0 == id) {
                let run = state.runs.get(key).or_else(|| event.before.runs.get(key));
                let Some(run) = run.filter(|run| run.parent.is_none() && run.has_occurrence())
                else {
                    continue;
                };
                let outcome = match (is_finished, event.effects.cancelled.contains(key)) {
                    // The run has ended under another kind of schedule.
                    _ if state.tasks[&id].kind != old.kind => {
                        known.remove(&(id, run.scheduled_at));
                        continue;
                    }
                    (true, _) => "finished",
                    (_, false) => "failed",
                    _ if has_started(run) => "cancelled",
                    _ => {
                        without_start.push((run.scheduled_at, "cancelled"));
                        continue;
                    }
                };
                known.insert((id, run.scheduled_at), outcome);
                touched.push((id, run.scheduled_at));
            }
            for (number, line) in state.tasks[&id]
                .ledger
                .iter()
                .filter(|(number, line)| old.ledger.get(number) != Some(line))
            {
                let outcome = if line.kind == OutcomeKind::Missed { "missed" } else { "skipped" };
                without_start.push((line.last, outcome));
                without_start
                    .extend((!old.ledger.contains_key(number)).then_some((line.first, outcome)));
            }
            for (at, outcome) in without_start {
                let earlier = event.before.records.outcome(id, at);
                known.entry((id, at)).or_insert(earlier.unwrap_or(outcome));
                touched.push((id, at));
            }
        }
        if matches!(event.command(), "retain" | "delete-history") || event.line.starts_with(ENDED) {
            touched.extend(known.keys());
        }
        for (id, at) in touched
            .into_iter()
            .filter(|(id, at)| state.tasks.contains_key(id) && state.now - at < REMEMBERED_MS)
        {
            let found = state.records.outcome(id, at);
            let expected = known.get(&(id, at)).copied();
            ensure!(found == expected, "task {id} remembers {found:?} for {at}, not {expected:?}");
        }
        Ok(())
    })
}

/// A changed definition is kept as a revision, which stays as it is. Its restoration gives the task
/// that definition again.
fn revisions_are_the_earlier_definitions(trace: &Trace) -> Verdict {
    let mut earlier = BTreeMap::new();
    for_each_event(trace, |event| {
        let changed = event.tasks().filter(|(id, ..)| {
            event.task == Some(*id) && matches!(event.command(), "update" | "move" | "submit")
        });
        for (id, old, new) in changed {
            let is_changed = old.definition != new.definition;
            ensure!(
                new.revision == old.revision + u64::from(is_changed),
                "task {id} has revision {}",
                new.revision
            );
            let kept = event.after.records.revisions(id);
            if is_changed {
                earlier.insert((id, old.revision), &old.definition);
                ensure!(
                    kept.first().is_some_and(|(number, _)| *number == old.revision),
                    "task {id} loses a revision"
                );
            }
            for (number, definition) in &kept {
                ensure!(
                    earlier.get(&(id, *number)) == Some(&definition),
                    "revision {number} of task {id} has changed"
                );
            }
            if event.is_accepted("restore") {
                let number = event
                    .line
                    .split(' ')
                    .find_map(|word| word.strip_prefix("revision=")?.parse().ok());
                let restored = number.and_then(|number| earlier.get(&(id, number)));
                ensure!(
                    restored == Some(&&new.definition),
                    "task {id} differs from the restored revision"
                );
            }
        }
        Ok(())
    })
}

/// `cancel --backfills` stops all runs of backfills, and no others.
fn cancel_of_backfills_spares_other_runs(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let Some(id) = event.task.filter(|_| event.is_accepted("cancel-backfills")) else {
            return Ok(());
        };
        let is_stopped = |run: &Run| run.has_ended() || run.is_stopping;
        for (key, run) in event.before.runs_of(id).filter(|(_, run)| !is_stopped(run)) {
            let stops = event.after.runs.get(&key).is_none_or(is_stopped);
            ensure!(
                stops == run.is_backfill,
                "run {} is treated like one of another origin",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// Whether a task still waits for all tasks that its definition names, and those do too.
fn waits_for_all_parents(state: &State, id: u64) -> bool {
    state.tasks.get(&id).is_some_and(|task| {
        let named = task.definition.parents_word().map_or(0, |word| word.split(',').count());
        named == task.parents.len()
            && task.parents.iter().all(|id| waits_for_all_parents(state, *id))
    })
}

/// The stored definitions give an empty cluster the same named tasks, which wait for tasks with the
/// same names. A definition keeps the old name of a task that it no longer waits for.
fn export_gives_the_same_tasks(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let state = &event.after;
        let changes_names = matches!(
            event.command(),
            "submit" | "update" | "move" | "dequeue" | "retain" | "drain"
        );
        if !changes_names || state.tasks.values().all(|task| task.parents.is_empty()) {
            return Ok(());
        }
        let exported = || state.tasks.iter().filter(|(_, task)| task.state != "TERMINATED");
        // An id means nothing in another cluster.
        let has_id = |word: String| word.split(',').any(|parent| !parent.contains('/'));
        if exported().any(|(_, task)| {
            task.name.is_none() || task.definition.parents_word().is_some_and(has_id)
        }) {
            return Ok(());
        }
        let copy = state
            .records
            .export_to_empty_cluster(exported().map(|(id, _)| *id).collect(), state.now);
        let names = |state: &State, task: &Task| -> BTreeSet<_> {
            let parents = task.parents.iter().filter_map(|id| state.tasks.get(id));
            parents
                .filter(|task| task.state != "TERMINATED")
                .map(|task| task.name.clone())
                .collect()
        };
        for (id, task) in
            exported().filter(|(_, task)| task.is_active() && !task.parents.is_empty())
        {
            let loses_parent = event.command() == "dequeue" && task.kind == Kind::Follower;
            let was_whole = loses_parent && waits_for_all_parents(&event.before, *id);
            let are_parents_whole = task.parents.iter().all(|id| waits_for_all_parents(state, *id));
            if !(waits_for_all_parents(state, *id) || was_whole && are_parents_whole) {
                continue;
            }
            let twin = copy
                .tasks
                .values()
                .find(|twin| (&twin.namespace, &twin.name) == (&task.namespace, &task.name));
            let Some(twin) = twin else {
                return Err(format!("an empty cluster refuses the definition of task {id}"));
            };
            ensure!(
                names(state, task).is_subset(&names(&copy, twin)),
                "the copy of task {id} waits for other tasks"
            );
        }
        Ok(())
    })
}

/// The definition of a named task that was not dequeued can be submitted again at any time, and
/// changes nothing.
fn same_definition_changes_nothing(trace: &Trace) -> Verdict {
    let mut cleared: BTreeSet<String> = BTreeSet::new();
    for_each_event(trace, |event| {
        if event.is_accepted("clear-spool") {
            let gone =
                event.before.tasks.iter().filter(|(id, _)| !event.after.tasks.contains_key(id));
            cleared.extend(gone.filter_map(|(_, task)| task.name.clone()));
        }
        let is_cleared = event.line.split(' ').nth(1).is_some_and(|name| cleared.contains(name));
        let is_same =
            event.before.tasks == event.after.tasks && event.before.runs == event.after.runs;
        ensure!(
            event.verb != "submit-again" || is_cleared || is_same,
            "the same definition changes or creates a task"
        );
        Ok(())
    })
}

/// Retention deletes neither the newest run of a task that can still run or stays for its name, nor
/// a run at the end of its `retry`.
fn newest_run_is_kept(trace: &Trace) -> Verdict {
    let mut retried: BTreeSet<RunKey> = BTreeSet::new();
    let stays =
        |task: &Task| !task.has_ended() || task.name.is_some() && task.state != "TERMINATED";
    for_each_event(trace, |event| {
        retried.extend(event.run().filter(|_| event.is_accepted("retry")));
        for (id, _, task) in
            event.tasks().filter(|(.., task)| stays(task) && event.verb != "delete-history")
        {
            let newest = (id, task.newest_run);
            let is_deleted = event.before.runs_of(id).any(|(key, _)| key == newest)
                && !event.after.runs.contains_key(&newest);
            ensure!(!is_deleted, "run {} is deleted, and there is no newer one", run_word(newest));
        }
        // An ended task that expires takes its LOST runs with it.
        if let [(key, _)] = event.effects.ended[..]
            && event.after.tasks.contains_key(&key.0)
        {
            let is_deleted = retried.contains(&key) && !event.after.runs.contains_key(&key);
            ensure!(!is_deleted, "run {} is deleted when its retry ends", run_word(key));
        }
        Ok(())
    })
}

/// Returns the runs in a phase that share the group of a run.
fn group_members(state: &State, of: RunKey, phase: Phase) -> impl Iterator<Item = (RunKey, u32)> {
    let group =
        |key: &RunKey| Some((&state.tasks[&key.0].namespace, &state.runs[key].group.as_ref()?.0));
    let members =
        state.runs.iter().filter(move |(key, run)| run.phase == phase && group(key) == group(&of));
    members.filter_map(|(key, run)| Some((*key, run.group.as_ref()?.1)))
}

/// An attempt starts in the group that its task states now, and no more runs of a group execute
/// than the highest of their limits.
fn group_keeps_its_limit(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, run) in event.started_runs() {
            let word = run_word(key);
            let stated = &event.after.tasks[&key.0].group;
            ensure!(
                run.parent.is_some() || run.group == *stated,
                "run {word} starts in {:?}, not {stated:?}",
                run.group
            );
            let limits: Vec<u32> = group_members(&event.after, key, Phase::Executing)
                .map(|(_, limit)| limit)
                .collect();
            let limit = limits.iter().max().copied().unwrap_or(0) as usize;
            ensure!(
                limits.len() <= limit,
                "run {word} is one of {} in a group of {limit}",
                limits.len()
            );
        }
        Ok(())
    })
}

/// No attempt starts while its group has had all starts of its rate within the window.
fn rate_holds_in_every_window(trace: &Trace) -> Verdict {
    let mut starts: BTreeMap<_, Vec<i64>> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (key, run) in event.started_runs() {
            let (Some((group, _)), Some((most, window_ms))) = (&run.group, run.rate) else {
                continue;
            };
            let times = starts.entry((&event.after.tasks[&key.0].namespace, group)).or_default();
            times.push(event.after.now);
            times.retain(|at| event.after.now - at < window_ms);
            ensure!(times.len() <= most as usize, "group {group} has starts at {times:?}");
        }
        Ok(())
    })
}

/// The reply to a call names a run that has yet to start, also if the call is merged into another
/// one.
fn accepted_call_has_a_start_ahead(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for key in event.effects.runs.iter().filter(|_| event.is_accepted("call")) {
            let waits =
                event.after.runs.get(key).is_some_and(|run| !has_started(run) && !run.has_ended());
            ensure!(waits, "call {} will not start", run_word(*key));
        }
        Ok(())
    })
}

/// A call ends without an attempt only if an operator cancels it or dequeues its job, or at its
/// deadline. No policy of the job's schedule drops it.
fn call_is_never_dropped(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, run) in
            event.before.calls().filter(|(_, run)| !has_started(run) && !run.has_ended())
        {
            let only = event.option("group_key");
            let is_selected = only.is_none() || only == run.group_key.as_deref();
            let is_asked = match event.verb {
                "cancel" => event.run() == Some(key),
                "cancel-all" | "cancel-calls" | "dequeue" => {
                    event.task == Some(key.0) && is_selected
                }
                _ => false,
            };
            let after = event.after.runs.get(&key);
            let ends = after.is_none_or(Run::has_ended);
            let is_overdue = after.is_some_and(|run| run.has_missed_deadline);
            ensure!(
                ends == (is_overdue || (is_asked && event.is_accepted(event.verb))),
                "call {} ends: {ends}",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// Of the calls of a job with the same key, at most one executes.
fn calls_with_one_key_never_run_together(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let mut taken = BTreeSet::new();
        for (key, run) in event
            .after
            .calls()
            .filter(|(_, run)| run.phase == Phase::Executing && run.key.is_some())
        {
            ensure!(
                taken.insert((key.0, &run.key)),
                "call {} executes beside another one with its key",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// A due call without a key waits only for a pause, its group, its own group key or a worker.
/// Neither `--overlap` nor `--needs` holds it back.
fn due_call_starts(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, run) in
            event.after.calls().filter(|(_, run)| event.line == DISPATCHED && run.key.is_none())
        {
            let is_held =
                matches!(run.phase, Phase::Waiting | Phase::Needing(_) | Phase::Absent(_));
            // A lane admits few calls at a time. The others wait for the group behind those.
            let mut siblings = event.after.calls_of_group_key(key);
            let is_behind_blocked = siblings.any(|sibling| sibling.phase == Phase::Blocked);

            let is_paused = event.after.tasks[&key.0].is_paused;
            let may_wait =
                is_paused || is_behind_blocked || is_held_by_group_key(&event.after, key);
            ensure!(!is_held || may_wait, "call {} is {:?}", run_word(key), run.phase);
        }
        Ok(())
    })
}

/// Whether the pause or a limit of its group key lets a call wait.
fn is_held_by_group_key(state: &State, call: RunKey) -> bool {
    let job = &state.tasks[&call.0];
    let limits = job.limits_of(&state.runs[&call].group_key);
    let siblings = || state.calls_of_group_key(call);

    let is_admitted = |run: &Run| matches!(run.phase, Phase::Ready | Phase::Blocked);
    let has_place = |run: &&Run| {
        let keeps_order = job.has_strict_order && is_interrupted(run);
        is_admitted(run) || run.phase == Phase::Executing || keeps_order
    };
    let taken = siblings().filter(has_place).count();
    let is_full = limits.concurrency.is_some_and(|limit| taken >= limit as usize);

    let will_wake = siblings().any(|run| is_admitted(run) || run.rate_timer > Some(state.now));
    limits.is_paused || is_full || (limits.rate.is_some() && will_wake)
}

/// Whether a run has had an attempt, and waits for the time of its next one.
fn is_interrupted(run: &Run) -> bool {
    run.attempts > 0 && matches!(run.phase, Phase::Delayed(_))
}

fn started_calls(event: &Event) -> impl Iterator<Item = (RunKey, &Run)> {
    event.started_runs().filter(|(_, run)| run.origin == Origin::Call)
}

/// A job's `concurrency` counts all its calls, whatever their group keys.
fn job_keeps_its_concurrency(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, call) in started_calls(event) {
            let Some(limit) = event.after.tasks[&key.0].concurrency else { continue };

            // Calls that have started before an update may be in another group, or in none.
            let group = call.group.as_ref().map(|(name, _)| name);
            let is_counted = |(other, run): &(RunKey, &Run)| {
                let is_in_group = run.group.as_ref().map(|(name, _)| name) == group;
                other.0 == key.0 && run.phase == Phase::Executing && is_in_group
            };
            let count = event.after.calls().filter(is_counted).count();
            ensure!(count <= limit as usize, "call {} is one of {count}", run_word(key));
        }
        Ok(())
    })
}

/// No call starts while its group key is paused, or has as many calls at once as it may.
fn group_key_keeps_its_pause_and_concurrency(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, call) in started_calls(event) {
            let word = run_word(key);
            let limits = event.after.tasks[&key.0].limits_of(&call.group_key);
            ensure!(!limits.is_paused, "call {word} starts while its group key is paused");

            let siblings = event.after.calls_of_group_key(key);
            let count = siblings.filter(|run| run.phase == Phase::Executing).count();
            let is_allowed = limits.concurrency.is_none_or(|limit| count <= limit as usize);
            ensure!(is_allowed, "call {word} is one of {count} of its group key");
        }
        Ok(())
    })
}

/// No call starts while its group key has had all starts of its rate within the window. Only the
/// starts under the present rate count.
fn group_key_keeps_its_rate(trace: &Trace) -> Verdict {
    let mut starts: BTreeMap<_, Vec<i64>> = BTreeMap::new();
    for_each_event(trace, |event| {
        let now = event.after.now;
        for (key, call) in started_calls(event) {
            let rate = event.after.tasks[&key.0].limits_of(&call.group_key).rate;
            let Some((most, window_ms)) = rate else { continue };

            let times = starts.entry((key.0, &call.group_key, rate)).or_default();
            times.push(now);
            times.retain(|at| now - at < window_ms);
            ensure!(times.len() <= most as usize, "{:?} has starts at {times:?}", call.group_key);
        }
        Ok(())
    })
}

/// In strict order, a new call does not start while another call of its group key waits for its
/// next attempt.
fn group_key_keeps_strict_order(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, call) in started_calls(event) {
            let is_ordered = event.after.tasks[&key.0].has_strict_order && call.group_key.is_some();
            if is_ordered && call.attempts == 1 {
                let passes = event.after.calls_of_group_key(key).any(is_interrupted);
                ensure!(!passes, "call {} passes one that has started", run_word(key));
            }
        }
        Ok(())
    })
}

/// While a group key has a ready call, each other key starts new calls for at most two rounds. A
/// call that leaves the line without a start can cost its key one more round.
fn group_keys_take_turns(trace: &Trace) -> Verdict {
    // For each job and key: the calls that have left the line, and the starts of each other key.
    let mut lost_turns: BTreeMap<_, u32> = BTreeMap::new();
    let mut passed_by: BTreeMap<_, BTreeMap<_, u32>> = BTreeMap::new();

    for_each_event(trace, |event| {
        let is_in_line = |run: &Run| matches!(run.phase, Phase::Ready | Phase::Blocked);
        for (key, old) in event.before.calls().filter(|(_, run)| is_in_line(run)) {
            let stays = event.after.runs.get(&key).is_some_and(|new| {
                new.group_key == old.group_key && (is_in_line(new) || new.phase == Phase::Executing)
            });
            *lost_turns.entry((key.0, &old.group_key)).or_default() += u32::from(!stays);
        }

        let waiting: BTreeSet<_> = event
            .after
            .calls()
            .filter(|(_, run)| run.phase == Phase::Ready && !run.workers.is_empty())
            .map(|(key, run)| (key.0, &run.group_key))
            .collect();
        passed_by.retain(|waiter, _| waiting.contains(waiter));

        for (key, call) in started_calls(event) {
            passed_by.remove(&(key.0, &call.group_key));
            let weight = event.after.tasks[&key.0].limits_of(&call.group_key).weight.unwrap_or(1);

            let is_passed = |(job, group_key): &&(u64, &Option<String>)| {
                *job == key.0 && **group_key != call.group_key && call.attempts == 1
            };
            for waiter in waiting.iter().filter(is_passed) {
                let starts = passed_by.entry(*waiter).or_default().entry(&call.group_key);
                let starts = starts.and_modify(|count| *count += 1).or_insert(1);
                let rounds_max = 2 + lost_turns.get(waiter).copied().unwrap_or(0);
                ensure!(
                    *starts <= rounds_max * weight,
                    "{waiter:?} waits for {starts} calls of {:?}",
                    call.group_key
                );
            }
        }
        Ok(())
    })
}

/// The end of a call changes neither the health nor the next time of its job's schedule, and sends
/// no ping.
fn calls_leave_the_schedule_alone(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, _) in event.before.calls().filter(|(key, _)| event.run() == Some(*key)) {
            let [old, new] = [&event.before, &event.after]
                .map(|state| state.tasks.get(&key.0).map(|job| (job.failing_since, job.next)));
            ensure!(
                old == new && event.effects.pings.is_empty(),
                "call {} acts as an occurrence",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// A run that has a worker is not blocked while fewer runs of its group execute than all the
/// blocked ones allow, except by a rate.
fn group_with_capacity_blocks_nothing(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let state = &event.after;
        let blocked = state
            .runs
            .iter()
            .filter(|(_, run)| run.phase == Phase::Blocked && !run.workers.is_empty());
        for (key, _) in blocked.filter(|_| event.line == DISPATCHED) {
            let has_timer = group_members(state, *key, Phase::Blocked)
                .any(|(key, _)| state.runs[&key].rate_timer > Some(state.now));
            if has_timer
                || group_members(state, *key, Phase::Ready)
                    .any(|(key, _)| state.runs[&key].rate.is_some())
            {
                continue;
            }
            let executing = group_members(state, *key, Phase::Executing).count();
            let limit = group_members(state, *key, Phase::Blocked)
                .map(|(_, limit)| limit)
                .min()
                .unwrap_or(0);
            ensure!(
                executing >= limit as usize,
                "run {} is blocked, and {executing} of {limit} execute",
                run_word(*key)
            );
        }
        Ok(())
    })
}

/// The capacity that an attempt frees does not go to a backfill while a regular run waits for it.
fn group_serves_regular_runs_first(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let state = &event.after;
        let before = &event.before;
        let was_blocked =
            |key: &RunKey| before.runs.get(key).is_some_and(|run| run.phase == Phase::Blocked);
        for (key, run) in state.runs.iter().filter(|_| event.command() == "complete") {
            if run.is_backfill && run.phase == Phase::Ready && was_blocked(key) {
                let mut blocked = group_members(state, *key, Phase::Blocked);
                let overtakes = blocked
                    .any(|(other, _)| was_blocked(&other) && !state.runs[&other].is_backfill);
                ensure!(!overtakes, "run {} overtakes a regular run", run_word(*key));
            }
        }
        Ok(())
    })
}

/// `retry` of a run that waits for its next try ends the wait.
fn retry_starts_a_waiting_run(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let Some(key) = event.run().filter(|_| event.verb == "retry" && !event.is_repetition)
        else {
            return Ok(());
        };
        let waits = |state: &State| {
            let run = state.runs.get(&key).filter(|run| run.attempts > 0 && run.parent.is_none());
            run.is_some_and(|run| matches!(run.phase, Phase::Delayed(until) if until > state.now))
        };
        ensure!(!waits(&event.before) || !waits(&event.after), "run {} still waits", run_word(key));
        Ok(())
    })
}

/// A run that has failed as often as `--tries` now allows gets no other try, unless an operator
/// asks for it. A try that has begun goes on after a snooze or a loss. Each step gets all tries.
fn tries_keep_the_present_limit(trace: &Trace) -> Verdict {
    let mut failures: BTreeMap<RunKey, u32> = BTreeMap::new();
    let mut begun: BTreeSet<(RunKey, u32)> = BTreeSet::new();
    for_each_event(trace, |event| {
        if event.is_accepted("retry-calls") {
            failures
                .retain(|key, _| event.before.runs.get(key).is_some_and(|run| !run.has_ended()));
        }
        if let Some(key) = event.run() {
            let was_executing =
                event.before.runs.get(&key).is_some_and(|run| run.phase == Phase::Executing);
            if event.is_accepted("fail") && was_executing {
                *failures.entry(key).or_default() += 1;
            } else if event.command() == "step"
                && event.before.runs.get(&key) != event.after.runs.get(&key)
            {
                failures.remove(&key);
            } else if ["retry", "retry-from", "resolve"].iter().any(|verb| event.is_accepted(verb))
            {
                let is_child = |other: &RunKey| {
                    event.before.runs.get(other).is_some_and(|run| run.parent == Some(key.1))
                };
                failures.retain(|other, _| *other != key && !(other.0 == key.0 && is_child(other)));
            }
        }
        for (key, _) in event.started_runs() {
            let failed = failures.get(&key).copied().unwrap_or(0);
            let tries = event.after.tasks[&key.0].tries;
            ensure!(
                !begun.insert((key, failed)) || failed < tries,
                "run {} starts after {failed} of {tries} tries",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// A finished step keeps its value until its run is deleted, or is retried from that step or an
/// earlier one.
fn finished_step_keeps_its_value(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, name, old) in event
            .before
            .steps()
            .filter(|(key, _, old)| old.value.is_some() && event.after.runs.contains_key(key))
        {
            let from = event
                .line
                .split(' ')
                .nth(2)
                .filter(|_| event.is_accepted("retry-from") && event.run() == Some(key));
            let is_removed = from
                .and_then(|from| event.before.step(key, from))
                .is_some_and(|from| from.number <= old.number);
            let new = event.after.step(key, name);
            ensure!(
                new == (!is_removed).then_some(old),
                "step {name} of run {} becomes {new:?}",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// A step is refused unless it comes from the attempt that executes its run.
fn only_the_current_attempt_writes_steps(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        if let Some(key) =
            event.run().filter(|_| event.command() == "step" && !event.effects.is_refused)
        {
            ensure!(
                is_from_current_attempt(event, key),
                "an old attempt writes a step of run {}",
                run_word(key)
            );
        }
        Ok(())
    })
}

fn is_from_current_attempt(event: &Event, key: RunKey) -> bool {
    let run = event.before.runs.get(&key).filter(|run| run.phase == Phase::Executing);
    let sent = event.line.split(' ').find_map(|word| word.strip_prefix("token="));
    run.and_then(|run| run.attempt.as_ref()).is_some_and(|(token, _)| sent == Some(token))
}

/// After the snooze of an attempt that has met an open step, no worker has the run until a step is
/// over or the run is retried.
fn suspended_run_holds_no_slot(trace: &Trace) -> Verdict {
    let mut awaited: BTreeSet<(RunKey, &str)> = BTreeSet::new();
    let mut suspended: BTreeSet<RunKey> = BTreeSet::new();
    for_each_event(trace, |event| {
        let state = &event.after;
        let is_open = |key, name| {
            state.step(key, name).is_some_and(|step| {
                !step.is_closed && step.until.is_none_or(|until| until > state.now)
            })
        };
        if let Some(key) = event.run().filter(|_| !event.effects.is_refused) {
            match (event.command(), event.line.split(' ').nth(2)) {
                ("step", Some(name)) if !name.starts_with("code") && is_open(key, name) => {
                    _ = awaited.insert((key, name))
                }
                ("complete", Some("snooze")) if is_from_current_attempt(event, key) => {
                    suspended.extend(awaited.iter().any(|(run, _)| *run == key).then_some(key))
                }
                ("retry", _) => _ = suspended.remove(&key),
                _ => {}
            }
        }
        suspended.retain(|key| {
            awaited.iter().all(|(run, name)| run != key || is_open(*run, name))
                && !state.runs[key].has_ended()
        });
        for key in &suspended {
            ensure!(
                state.runs[key].attempt.is_none(),
                "suspended run {} has a worker",
                run_word(*key)
            );
        }
        awaited.retain(|(run, _)| event.started_runs().all(|(key, _)| key != *run));
        Ok(())
    })
}

/// A gather closes only when all its subtasks have ended.
fn gather_closes_after_its_subtasks(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        for (key, name, step) in event.after.steps() {
            let closes =
                step.is_closed && event.before.step(key, name).is_none_or(|old| !old.is_closed);
            let have_ended = step
                .subtasks
                .iter()
                .filter_map(|key| event.after.runs.get(key))
                .all(Run::has_ended);
            ensure!(
                !closes || have_ended,
                "step {name} of run {} closes before its subtasks end",
                run_word(key)
            );
        }
        Ok(())
    })
}

/// A refused command changes nothing.
fn rejection_changes_nothing(trace: &Trace) -> Verdict {
    for_each_event(
        trace,
        |event| if event.effects.is_refused { changes_nothing(event) } else { Ok(()) },
    )
}

/// A command that arrives again changes nothing.
fn repetition_changes_nothing(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| if event.is_repetition { changes_nothing(event) } else { Ok(()) })
}

fn changes_nothing(event: &Event) -> Result<(), String> {
    let table = event.before.records.changed_table(&event.after.records);
    table.map_or(Ok(()), |table| Err(format!("the table {table} changes")))
}

/// A command about a task changes no task or run of another namespace, although names and groups
/// are the same there.
fn namespaces_are_independent(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let Some(own) = event.task.and_then(|id| event.after.tasks.get(&id)) else {
            return Ok(());
        };
        for (id, old) in
            event.before.tasks.iter().filter(|(_, task)| task.namespace != own.namespace)
        {
            let is_same = event.after.tasks.get(id) == Some(old)
                && event.before.runs_of(*id).eq(event.after.runs_of(*id));
            ensure!(is_same, "task {id} in namespace {} changes", old.namespace);
        }
        Ok(())
    })
}

/// While nobody changes a recurring task, its next occurrence is the one that `explain` announces,
/// and there is none if it says so.
fn explain_tells_the_future(trace: &Trace) -> Verdict {
    let mut announced: BTreeMap<u64, Option<i64>> = BTreeMap::new();
    for_each_event(trace, |event| {
        for (id, old, new) in event.tasks().filter(|(.., new)| new.kind == Kind::Recurring) {
            // The leader's own end of a pause is part of the announcement, unless it comes late.
            let is_late = event.command() == "resume"
                && announced.get(&id).is_some_and(|at| *at < Some(event.after.now));
            let is_early = event.command() == "resume"
                && event.before.records.next_due() > Some(event.after.now);
            let is_asked =
                !event.verb.is_empty() || event.command() == "drain" && new.state != "TERMINATED";
            let is_changed = old.generation != new.generation && (is_asked || is_late || is_early)
                || event.is_accepted("dequeue") && event.task == Some(id);
            if is_changed
                || !old.is_active()
                || event.command() == "resume" && event.before.records.next_due().is_none()
            {
                announced.remove(&id);
            } else if event.verb == "explain" && event.task == Some(id) {
                let text = event.after.records.explain(id).unwrap_or_default();
                let due = text
                    .lines()
                    .find_map(|line| line.strip_prefix("It is next due at ")?.strip_suffix('.'));
                if due.is_some() || text.contains("no more occurrences") {
                    announced.insert(id, due.map(parse_instant));
                }
            } else if let Some(at) =
                announced.get(&id).copied().filter(|_| event.command() == "fire")
            {
                let outcomes = event.new_outcomes(id);
                let Some(first) = outcomes.iter().min_by_key(|outcome| outcome.first) else {
                    continue;
                };
                // A line about closed times may continue an older one.
                let continues = first.kind == OutcomeKind::Skipped
                    && at.is_some_and(|at| (first.first..=first.last).contains(&at));
                let fits = at == Some(first.first) || continues || event.unseen_runs(id) > 0;
                ensure!(
                    fits,
                    "task {id} was announced for {at:?}, and comes due at {}",
                    first.first
                );
                announced.remove(&id);
            } else if let Some(Some(at)) = announced.get(&id) {
                ensure!(!new.has_ended(), "task {id} was announced for {at}, and ends before");
            }
        }
        Ok(())
    })
}

/// With workers and time every run ends, and no task waits for tasks that have all ended. A job
/// outlives its schedule.
fn everything_ends(trace: &Trace) -> Verdict {
    for_each_event(trace, |event| {
        let (Some(open), state) = (event.line.strip_prefix(ENDED), &event.after) else {
            return Ok(());
        };
        for (key, run) in
            state.runs.iter().filter(|(key, _)| open.split(' ').any(|word| word == run_word(**key)))
        {
            // A backfill yields, also for ever: each new regular run can wait in vain for the last
            // occurrence of a task that has ended.
            let is_needing = |(_, other): (_, &Run)| {
                !other.is_backfill && matches!(other.phase, Phase::Needing(_))
            };
            let yields = run.is_backfill
                && run.phase == Phase::Waiting
                && state.runs_of(key.0).any(is_needing);
            ensure!(run.has_ended() || yields, "run {} stays {:?}", run_word(*key), run.phase);
        }
        for (id, task) in
            state.tasks.iter().filter(|(_, task)| !task.has_ended() && task.kind != Kind::Manual)
        {
            let is_busy = |id: u64| state.runs_of(id).any(|(_, run)| !run.has_ended());
            let can_end = |id: &u64| {
                state.tasks.get(id).is_some_and(|parent| !parent.has_ended() || is_busy(*id))
            };
            let has_future =
                task.next.is_some() || is_busy(*id) || task.parents.iter().any(can_end);
            ensure!(
                has_future || task.definition.is_job(),
                "task {id} stays {} and waits for nothing that can happen",
                task.state
            );
        }
        Ok(())
    })
}
