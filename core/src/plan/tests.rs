use super::*;
use crate::schedule::{Bounds, Jitter, Recurrence, Zones};
use crate::task::MissedRunPolicy::{All, Latest, Skip};
use crate::task::{EncodedAction, Policy, ScheduleKind, TaskSpec, TaskState};

pub(super) struct NoZones;
impl Zones for NoZones {
    fn zone(&self, name: &str) -> Option<jiff::tz::TimeZone> {
        (name == "UTC").then_some(jiff::tz::TimeZone::UTC)
    }
}

/// Plans without calendars.
fn plan_fire(
    id: TaskId,
    status: &TaskStatus,
    recurrence: &Recurrence,
    now: Timestamp,
) -> Option<FireItem> {
    let none = Calendars::default();
    super::plan_fire(id, status, &mut Occurrences::new(recurrence, &none), now)
}

pub(super) fn t(s: i64) -> Timestamp {
    Timestamp::from_millis(s * 1000)
}

pub(super) fn status(kind: ScheduleKind, cursor: Timestamp, policy: Policy) -> TaskStatus {
    let spec = TaskSpec::new(Schedule::Manual, EncodedAction::default());
    TaskStatus {
        state: TaskState::Queued,
        generation: 4,
        kind,
        ..TaskStatus::new(&spec, &policy, NextRun::At(cursor))
    }
}

pub(super) fn missed_policy(missed: MissedRunPolicy) -> Policy {
    Policy { missed, ..Policy::default() }
}

/// Returns the first and last missed occurrence in seconds, and their number.
pub(super) fn missed_seconds(item: &FireItem) -> Option<(i64, i64, u64)> {
    let missed = item.missed.as_ref()?;
    Some((missed.first.as_millis() / 1000, missed.last.as_millis() / 1000, missed.count))
}

pub(super) fn compile(schedule: &Schedule) -> Recurrence {
    Recurrence::compile(schedule, "t", &NoZones).expect("compiles")
}

pub(super) fn every(s: u64) -> (Schedule, Recurrence) {
    let schedule = Schedule::Every { every_ms: s * 1000, anchor: Timestamp::EPOCH };
    let recurrence = compile(&schedule);
    (schedule, recurrence)
}

pub(super) fn seconds(times: &[Timestamp]) -> Vec<i64> {
    times.iter().map(|at| at.as_millis() / 1000).collect()
}

/// (now, missed-run policy, grace period) -> runs, missed first..last/count, next; every ten
/// seconds, times in seconds.
#[test]
fn periodic_tasks_follow_missed_run_policy_after_outage() {
    let cursor = 100;
    let all = |max| All { max };
    let rows = [
        (100, Latest, 3600, 100..=100_i64, None, 110),
        // Less than fifteen seconds late: all run.
        (114, Skip, 3600, 100..=110, None, 120),
        (115, Skip, 3600, 110..=110, Some((100, 100, 1)), 120),
        // The policy applies to older occurrences; recent ones run.
        (200, Skip, 3600, 190..=200, Some((100, 180, 9)), 210),
        (200, Latest, 3600, 190..=200, Some((100, 180, 9)), 210),
        (200, all(3), 3600, 160..=200, Some((100, 150, 6)), 210),
        (200, all(30), 3600, 100..=200, None, 210),
        // The grace period limits what may still run.
        (200, all(30), 50, 150..=200, Some((100, 140, 5)), 210),
    ];

    for (now, missed, grace, runs, range, next) in rows {
        let runs: Vec<i64> = runs.step_by(10).collect();
        let policy = Policy { missed, grace_ms: grace * 1000, ..Policy::default() };
        let status = status(ScheduleKind::Periodic, t(cursor), policy);
        let (_, recurrence) = every(10);
        let item = plan_fire(TaskId(1), &status, &recurrence, t(now)).expect("due");

        let what = format!("cursor {cursor}, now {now}, {missed:?}, grace {grace}");
        assert_eq!(seconds(&item.runs), runs, "{what}");
        assert_eq!(missed_seconds(&item), range, "{what}");
        assert_eq!(item.next, NextRun::At(t(next)), "{what}");
        assert_eq!((item.generation, item.cursor), (4, t(cursor)), "{what}");
    }
}

#[test]
fn policy_latest_runs_newest_missed_occurrence_if_none_is_on_time() {
    let (_, recurrence) = every(100);
    let policy = missed_policy(Latest);
    let status = status(ScheduleKind::Periodic, t(100), policy);
    let item = plan_fire(TaskId(1), &status, &recurrence, t(480)).expect("due");
    assert_eq!(seconds(&item.runs), [400]);
    let missed = item.missed.expect("missed");
    assert_eq!((missed.first, missed.last, missed.count), (t(100), t(300), 3));
    assert_eq!(item.next, NextRun::At(t(500)));
}

#[test]
fn many_due_occurrences_need_several_plans() {
    let (_, recurrence) = every(1);
    let policy = missed_policy(All { max: 200 });
    let mut status = status(ScheduleKind::Periodic, t(1000), policy);
    let mut all = Vec::new();
    let mut rounds = 0;
    while let Some(item) = plan_fire(TaskId(1), &status, &recurrence, t(1150)) {
        assert!(item.runs.len() <= RUNS_PER_TASK_FIRING_MAX && item.missed.is_none(), "{item:?}");
        all.extend(seconds(&item.runs));
        status.next = item.next;
        rounds += 1;
        assert!(rounds < 10);
    }
    assert_eq!(all, (1000..=1150).collect::<Vec<_>>());
}

#[test]
fn overdue_one_shot_runs_or_is_missed_by_policy_and_grace() {
    let (_, recurrence) = every(1);
    for (late_s, missed, runs) in [
        (0, Skip, true),
        (14, Skip, true),
        (15, Skip, false),
        (15, Latest, true),
        (3600, Latest, true),
        (3601, Latest, false),
    ] {
        let status = status(ScheduleKind::OneShot, t(50), missed_policy(missed));
        let item = plan_fire(TaskId(1), &status, &recurrence, t(50 + late_s)).expect("due");
        assert_eq!(!item.runs.is_empty(), runs, "{late_s} s late, {missed:?}");
        assert_eq!(item.missed.is_none(), runs);
        assert_eq!(item.next, NextRun::Never);
    }
    let status = status(ScheduleKind::OneShot, t(50), Policy::default());
    assert!(plan_fire(TaskId(1), &status, &recurrence, t(49)).is_none());
}

#[test]
fn first_run_in_the_past_requires_grace_period_or_late_ok() {
    let at = |s| (Schedule::At(t(s)), compile(&Schedule::At(t(s))));
    let none = Calendars::default();
    let first = |(schedule, recurrence): (Schedule, Recurrence), policy: Policy, late_ok| {
        let occurrences = Occurrences::new(&recurrence, &none);
        first_run(&schedule, &occurrences, &policy, late_ok, t(10_000))
    };
    assert_eq!(first(at(10_001), Policy::default(), false), Ok(NextRun::At(t(10_001))));
    // Late, but within the grace period of an hour.
    assert_eq!(first(at(9_990), Policy::default(), false), Ok(NextRun::At(t(9_990))));
    let is_invalid =
        |result: Result<NextRun, Rejection>| matches!(result, Err(Rejection::Invalid { .. }));
    assert!(is_invalid(first(at(1_000), Policy::default(), false)));
    assert_eq!(first(at(1_000), Policy::default(), true), Ok(NextRun::At(t(10_000))));
    let strict = Policy { grace_ms: 0, ..Policy::default() };
    assert!(is_invalid(first(at(9_999), strict, false)));
    assert_eq!(first(every(30), Policy::default(), false), Ok(NextRun::At(t(10_020))));
}

#[test]
fn occurrences_stay_between_not_before_and_until() {
    let bounds = Bounds { not_before: Some(t(95)), until: Some(t(120)), ..Bounds::default() };
    let recurrence = every(10).1.with_bounds(&bounds);
    assert_eq!(recurrence.first_from(t(0)), NextOccurrence::At(t(100)));
    assert_eq!(recurrence.next_after(t(110)), NextOccurrence::At(t(120)));
    assert_eq!(recurrence.next_after(t(120)), NextOccurrence::Exhausted);
    assert_eq!(Occurrences::new(&recurrence, &Default::default()).count_in(t(0), t(1000), 99).0, 3);
    assert_eq!(recurrence.latest_in(t(0), t(1000)), Some(t(120)));
}

#[test]
fn count_includes_occurrences_that_do_not_run() {
    let (_, recurrence) = every(10);
    // count, occurrences so far, now -> runs, missed, next; the cursor is at 100, the missed-run
    // policy is `latest`.
    type Row = (u64, u64, i64, Vec<i64>, Option<(i64, i64, u64)>, Option<i64>);
    let rows: Vec<Row> = vec![
        (3, 0, 100, vec![100], None, Some(110)),
        (3, 2, 100, vec![100], None, None),
        (3, 1, 114, vec![100, 110], None, None),
        (3, 1, 109, vec![100], None, Some(110)),
        // After an outage: 100 to 120 are the only occurrences.
        (3, 0, 500, vec![120], Some((100, 110, 2)), None),
    ];

    for (count, decided, now, runs, missed, next) in rows {
        let mut status = status(ScheduleKind::Periodic, t(100), Policy::default());
        status.bounds.count = Some(count);
        status.occurrences = decided;
        let item = plan_fire(TaskId(1), &status, &recurrence, t(now)).expect("due");

        let shown = match item.next {
            NextRun::At(at) => Some(at.as_millis() / 1000),
            _ => None,
        };
        assert_eq!(
            (seconds(&item.runs), missed_seconds(&item), shown),
            (runs, missed, next),
            "count {count}, {decided} before, {now}"
        );
    }
}

#[test]
fn jitter_is_repeatable_and_keeps_the_order() {
    for (ms, seed) in [(1, 1), (2_000, 2), (9_999, 3), (10_000, 4), (600_000, 5)] {
        let bounds = Bounds { jitter: Some(Jitter { ms, seed }), ..Bounds::default() };
        let plain = every(10).1;
        let put_off = every(10).1.with_bounds(&bounds);
        let mut at = t(-1);
        let mut nominal = t(-1);
        let mut delays = std::collections::BTreeSet::new();
        for _ in 0..200 {
            (at, nominal) = match (put_off.next_after(at), plain.next_after(nominal)) {
                (NextOccurrence::At(at), NextOccurrence::At(nominal)) => (at, nominal),
                other => panic!("{other:?}"),
            };
            let delay = at.millis_since(nominal);
            assert!((0..ms.min(10_000) as i64).contains(&delay), "{delay} of {ms}");
            // Searches from any earlier instant find the same time.
            assert_eq!(put_off.next_after(at.plus_millis(-1)), NextOccurrence::At(at));
            delays.insert(delay);
        }
        assert!(ms == 1 || delays.len() > 50, "{} different delays of up to {ms}", delays.len());
    }
}

#[test]
fn occurrences_during_a_pause_are_reported_as_missed() {
    let mut status = status(ScheduleKind::Periodic, t(100), Policy::default());
    let (_, recurrence) = every(10);
    let none = Calendars::default();
    let paused_range = |status: &TaskStatus, now| {
        super::missed_during_pause(status, &mut Occurrences::new(&recurrence, &none), now)
    };
    assert_eq!(paused_range(&status, t(131)), None, "not paused");
    status.pause = Some(crate::task::Pause { note: "repairs".into(), until: None, since: t(95) });
    let range = paused_range(&status, t(131)).expect("a range");
    assert_eq!((range.first, range.last, range.count), (t(100), t(130), 4));
    assert_eq!(range.explanation(), "paused: repairs");
    assert_eq!(paused_range(&status, t(99)), None, "nothing was due");
}

#[test]
fn a_paused_task_runs_next_after_its_pause() {
    use ScheduleKind::{OneShot, Periodic};
    let (_, recurrence) = every(10);
    let none = Calendars::default();
    let next = |kind, pause, count| {
        let mut status = status(kind, t(100), Policy::default());
        status.bounds.count = count;
        status.pause = Some(crate::task::Pause { note: String::new(), until: pause, since: t(95) });
        next_after_pause(&status, &mut Occurrences::new(&recurrence, &none))
    };

    for (kind, until, count, expected) in [
        (Periodic, Some(t(98)), None, NextRun::At(t(100))),
        (Periodic, Some(t(125)), None, NextRun::At(t(130))),
        // Those that are due during the pause count.
        (Periodic, Some(t(125)), Some(3), NextRun::Never),
        (Periodic, Some(t(125)), Some(4), NextRun::At(t(130))),
        (Periodic, None, None, NextRun::Never),
        (OneShot, Some(t(125)), None, NextRun::At(t(125))),
        (OneShot, Some(t(98)), None, NextRun::At(t(100))),
        (OneShot, None, None, NextRun::Never),
    ] {
        assert_eq!(next(kind, until, count), expected, "{kind:?} {until:?} {count:?}");
    }
}

#[test]
fn backfill_covers_its_range() {
    let (_, recurrence) = every(10);
    let none = Calendars::default();
    let occurrences = Occurrences::new(&recurrence, &none);
    let plan = |from, to, now| {
        plan_backfill(&occurrences, t(from), t(to), t(now)).map(|times| seconds(&times))
    };
    assert_eq!(plan(100, 120, 500), Ok(vec![100, 110, 120]));
    for (from, to, now, problem) in [
        (100, 600, 500, "after now"),
        (120, 100, 500, "after the end"),
        (101, 109, 500, "no occurrence"),
        (0, 20_000, 30_000, "at most 1000 occurrences; end this one at 1970-01-01T02:46:30"),
    ] {
        let refused = plan(from, to, now).expect_err("refused").to_string();
        assert!(refused.contains(problem), "{refused}");
    }
}

#[test]
fn large_count_is_used_up_exactly_by_a_long_pause() {
    let mut status = status(ScheduleKind::Periodic, t(0), Policy::default());
    status.pause = Some(crate::task::Pause { note: String::new(), until: None, since: t(0) });
    let recurrence = every(1).1;
    let none = Calendars::default();
    for (count, expected) in [
        (Some(20_000), (t(14_999), 15_000, "paused")),
        (Some(12_000), (t(11_999), 12_000, "paused")),
        (None, (t(14_999), 10_000, "at least this many; paused")),
    ] {
        status.bounds.count = count;
        let range =
            missed_during_pause(&status, &mut Occurrences::new(&recurrence, &none), t(15_000))
                .expect("a range");
        assert_eq!((range.last, range.count, range.explanation().as_str()), expected);
    }
}

#[test]
fn long_outage_does_not_end_a_task_with_a_large_count() {
    let mut status = status(ScheduleKind::Periodic, t(0), missed_policy(Skip));
    status.bounds.count = Some(20_000);
    let item = plan_fire(TaskId(1), &status, &every(1).1, t(15_000)).expect("due");
    assert_eq!(missed_seconds(&item), Some((0, 9_999, 10_000)));
    assert_eq!((item.runs, item.next), (vec![], NextRun::At(t(10_000))));
}

#[test]
fn occurrence_at_the_instant_of_a_reschedule_belongs_to_one_schedule() {
    let status = status(ScheduleKind::Periodic, t(100), Policy::default());
    let recurrence = every(10).1;
    let none = Calendars::default();
    let due = |next, now| {
        let due = due_before_reschedule(
            &status,
            &mut Occurrences::new(&recurrence, &none),
            NextRun::At(next),
            now,
        );
        due.map(|due| (due.range.last, due.range.count))
    };
    assert_eq!(due(t(125), t(120)), Some((t(120), 3)));
    assert_eq!(due(t(120), t(120)), Some((t(110), 2)));
    assert_eq!(due(t(125), t(99)), None);
}

#[test]
fn due_cursor_is_kept_only_with_the_same_end_in_the_past() {
    let status = status(ScheduleKind::Periodic, t(100), Policy::default());
    let recurrence = every(10).1;
    let none = Calendars::default();
    let spec = |until: Option<i64>| {
        let mut spec = TaskSpec::new(Schedule::Manual, EncodedAction::default());
        spec.bounds.until = until.map(t);
        spec
    };

    for (old, new, is_kept) in [
        (Some(300), None, true),
        (Some(150), Some(150), true),
        (Some(150), None, false),
        (None, Some(150), false),
    ] {
        let occurrences = Occurrences::new(&recurrence, &none);
        let found = keeps_due_cursor(&status, (&spec(old), &spec(new)), &occurrences, t(200));
        assert_eq!(found, is_kept, "{old:?} to {new:?}");
    }
}

#[test]
fn first_run_in_the_past_names_the_policy_skip_as_the_obstacle() {
    let first = first_run_at(t(40), &Calendars::default(), &missed_policy(Skip), false, t(100));
    let message = first.expect_err("too late").to_string();
    assert!(message.contains("policy is skip") && !message.contains("grace"), "{message}");
}
