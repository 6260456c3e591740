//! Plans with calendars, and the search limit of a plan.

use std::sync::Arc;

use super::tests::{NoZones, compile, every, missed_policy, missed_seconds, seconds, status, t};
use super::*;
use crate::calendar::CalendarSpec;
use crate::schedule::{ClosedTimes, DstPolicy, Recurrence};
use crate::task::MissedRunPolicy::{All, Latest, Skip};

/// Builds one calendar per list of `from..to`, in seconds.
fn calendars(lists: &[(&str, &[(i64, i64)])]) -> Calendars {
    let closed = |list: &[(i64, i64)]| {
        let intervals = list.iter().map(|(from, to)| Interval { from: t(*from), to: t(*to) });
        let spec = CalendarSpec::new(String::new(), "UTC".into(), Vec::new(), intervals.collect());
        Arc::new(ClosedTimes::compile(&spec, &NoZones).expect("compiles"))
    };
    let named = lists.iter().map(|(name, list)| ((*name).to_owned(), closed(list)));
    Calendars::new(named.collect(), 7)
}

/// Formats the decisions: `run 100`, `missed 100..120/3`, `closed a 100..110/2`.
fn format_decisions(item: &FireItem) -> Vec<String> {
    let s = |at: Timestamp| at.as_millis() / 1000;
    let mut lines = Vec::new();
    if let Some((first, last, count)) = missed_seconds(item) {
        lines.push(format!("missed {first}..{last}/{count}"));
    }
    if let Some(closed) = &item.closed {
        let first = s(closed.first);
        let last = s(closed.last);
        lines.push(format!("closed {} {first}..{last}/{}", closed.calendar, closed.count));
    }
    lines.extend(seconds(&item.runs).iter().map(|at| format!("run {at}")));
    lines
}

/// Plans until nothing is due; each item continues where the previous one ended.
fn plan_all_due(
    mut status: TaskStatus,
    recurrence: &Recurrence,
    calendars: &Calendars,
    now: i64,
) -> (Vec<String>, NextRun) {
    let mut found = Vec::new();
    while let Some(item) =
        plan_fire(TaskId(1), &status, &mut Occurrences::new(recurrence, calendars), t(now))
    {
        assert_eq!(item.calendars, calendars.generation());
        assert!(found.len() < 100, "{found:?}");
        found.extend(format_decisions(&item));
        status.occurrences += item.runs.len() as u64
            + item.missed.map_or(0, |missed| missed.count)
            + item.closed.map_or(0, |closed| closed.count);
        status.next = item.next;
        if status.bounds.count.is_some_and(|count| status.occurrences >= count) {
            status.next = NextRun::Never;
        }
    }
    (found, status.next)
}

/// Every ten seconds from 100 on: closed times, now, policy, count -> decisions. Times in seconds.
#[test]
fn calendar_skipped_occurrences_are_listed_apart_from_missed_ones() {
    type Row = (&'static [(i64, i64)], i64, MissedRunPolicy, Option<u64>, &'static [&'static str]);
    let three = All { max: 3 };
    let rows: Vec<Row> = vec![
        (&[], 100, Latest, None, &["run 100"]),
        (&[(100, 101)], 100, Latest, None, &["closed a 100..100/1"]),
        // The end is exclusive.
        (&[(90, 100)], 100, Latest, None, &["run 100"]),
        (&[(95, 115)], 112, Latest, None, &["closed a 100..110/2"]),
        // After an outage, the latest open occurrence runs unless a later open one came due.
        (
            &[(150, 300)],
            200,
            Latest,
            None,
            &["missed 100..130/4", "run 140", "closed a 150..200/6"],
        ),
        (
            &[(150, 190)],
            200,
            Latest,
            None,
            &["missed 100..140/5", "closed a 150..180/4", "run 190", "run 200"],
        ),
        (
            &[(150, 190)],
            200,
            Skip,
            None,
            &["missed 100..140/5", "closed a 150..180/4", "run 190", "run 200"],
        ),
        // The last three open occurrences run, before and after the closed time.
        (
            &[(150, 170)],
            200,
            three,
            None,
            &[
                "missed 100..130/4",
                "run 140",
                "closed a 150..160/2",
                "run 170",
                "run 180",
                "run 190",
                "run 200",
            ],
        ),
        (
            &[(110, 120), (130, 140)],
            200,
            three,
            None,
            &[
                "missed 100..100/1",
                "closed a 110..110/1",
                "missed 120..120/1",
                "closed a 130..130/1",
                "missed 140..150/2",
                "run 160",
                "run 170",
                "run 180",
                "run 190",
                "run 200",
            ],
        ),
        // Closed occurrences count: the three are 100, 110 and 120.
        (
            &[(110, 115)],
            500,
            Latest,
            Some(3),
            &["missed 100..100/1", "closed a 110..110/1", "run 120"],
        ),
    ];

    for (closed, now, missed, count, expected) in rows {
        let mut status = status(ScheduleKind::Periodic, t(100), missed_policy(missed));
        status.bounds.count = count;
        let calendars = calendars(&[("a", closed)]);
        let (found, next) = plan_all_due(status, &every(10).1, &calendars, now);

        let what = format!("{closed:?}, now {now}, {missed:?}, {count:?}");
        assert_eq!(found, expected, "{what}");
        let expected = match count {
            Some(_) => NextRun::Never,
            None => NextRun::At(t(now / 10 * 10 + 10)),
        };
        assert_eq!(next, expected, "{what}");
    }
}

#[test]
fn skipped_range_names_the_first_calendar_that_excludes_it() {
    let calendars = calendars(&[("a", &[(120, 130)]), ("b", &[(100, 150)])]);
    let status = status(ScheduleKind::Periodic, t(100), Policy::default());
    let (found, _) = plan_all_due(status, &every(10).1, &calendars, 125);
    // The line of `b` continues: each line names one calendar, and each occurrence is in one line.
    assert_eq!(found, ["closed b 100..120/3"]);
}

#[test]
fn outdated_calendars_are_reported() {
    let day = 86_400;
    let calendars = calendars(&[
        ("old", &[(50, 60)]),
        ("soon", &[(50, 60), (20 * day, 20 * day + 1)]),
        ("good", &[(50, 40 * day)]),
    ]);
    let status = status(ScheduleKind::Periodic, t(40 * day), Policy::default());
    let (_, recurrence) = every(10);
    let over = |next| {
        let status = TaskStatus { next: NextRun::At(t(next)), ..status.clone() };
        let ahead = crate::explain::NextOccurrenceFacts::compute(
            &status,
            &mut Occurrences::new(&recurrence, &calendars),
        );
        let names: Vec<String> = ahead.over.into_iter().map(|(name, _)| name).collect();
        names.join(" ")
    };

    // A calendar is reported if it ends within 30 days after the next occurrence, even if that is
    // closed.
    assert_eq!((over(0), over(100)), ("old soon".to_owned(), "old soon".to_owned()));
    assert_eq!(over(11 * day), "old soon good");
}

#[test]
fn one_shot_in_closed_time_is_refused_or_missed() {
    let calendars = calendars(&[("a", &[(50, 60)])]);
    let schedule = Schedule::At(t(50));
    let recurrence = compile(&schedule);
    let occurrences = Occurrences::new(&recurrence, &calendars);
    let first =
        |now, late_ok| first_run(&schedule, &occurrences, &Policy::default(), late_ok, t(now));
    let refused = first(10, false).expect_err("closed").to_string();
    assert!(refused.contains("calendar \"a\"") && refused.contains("00:01:00"), "{refused}");
    // It is late, and its new start is open.
    assert_eq!(first(70, true), Ok(NextRun::At(t(70))));
    assert!(first(55, true).is_err());
    let status = status(ScheduleKind::OneShot, t(50), Policy::default());
    let (found, next) = plan_all_due(status, &recurrence, &calendars, 50);
    assert_eq!((found, next), (vec!["missed 50..50/1".to_owned()], NextRun::Never));
}

#[test]
fn backfill_skips_occurrences_excluded_by_calendars() {
    let calendars = calendars(&[("a", &[(105, 125)])]);
    let (_, recurrence) = every(10);
    let occurrences = Occurrences::new(&recurrence, &calendars);
    let plan =
        |from, to| plan_backfill(&occurrences, t(from), t(to), t(500)).map(|times| seconds(&times));
    assert_eq!(plan(100, 140), Ok(vec![100, 130, 140]));
    let refused = plan(110, 120).expect_err("none").to_string();
    assert!(refused.contains("calendars"), "{refused}");
}

/// Every search for this rule is expensive. The plan stays within its limit, applies the policy to
/// the occurrence that is due, and leaves the rest to a later search.
#[test]
fn plan_at_search_limit_decides_one_occurrence() {
    let schedule = Schedule::Rrule {
        rules: vec!["FREQ=YEARLY;BYEASTER=-14;BYMONTH=3;BYMONTHDAY=8".into()],
        dtstart: Timestamp::EPOCH,
        rdates: vec![t(1), t(2), t(3)],
        exdates: Vec::new(),
        zone: "UTC".into(),
        dst: DstPolicy::Shift,
    };
    let recurrence = compile(&schedule);
    let none = Calendars::default();
    let now = t(3_000_000_000);

    for (missed, grace_ms, runs) in [
        (Latest, 1, 0),
        (Latest, u64::MAX, 1),
        (Skip, u64::MAX, 0),
        (All { max: 1000 }, u64::MAX, 1),
    ] {
        let policy = Policy { missed, grace_ms, ..Policy::default() };
        let status = status(ScheduleKind::Periodic, t(1), policy);
        let mut due = Occurrences::new(&recurrence, &none);
        let item = plan_fire(TaskId(1), &status, &mut due, now).expect("due");

        let steps = due.steps_taken();
        assert!(steps <= crate::schedule::DECISION_STEPS_MAX, "{steps}");
        if due.hit_step_limit() {
            assert_eq!((item.runs.len(), item.missed.is_none()), (runs, runs == 1), "{missed:?}");
            assert!(matches!(
                item.next,
                NextRun::GaveUp { searched_until, .. } if searched_until == t(1)
            ));
        } else {
            assert!(item.missed.is_some() || !item.runs.is_empty());
        }
    }
}
