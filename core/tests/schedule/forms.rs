//! Forms of schedules: text, errors and queries.

use sched_core::Timestamp;
use sched_core::schedule::NextOccurrence::{At, Exhausted};
use sched_core::schedule::{DstPolicy, Occurrences, Schedule};

use crate::support::{
    compile, compile_valid, cron_in, format_occurrences_after, rrule, rrule_in, t,
};

const START: &str = "2026-01-01T00:00:00Z";

fn every(every_ms: u64, anchor: Timestamp) -> Schedule {
    Schedule::Every { every_ms, anchor }
}

#[test]
fn schedules_display_as_one_line() {
    let dates = Schedule::Rrule {
        rules: vec!["RRULE:FREQ=DAILY".to_owned(), "FREQ=WEEKLY;BYDAY=SU".to_owned()],
        dtstart: t(START),
        rdates: vec![t("2026-01-02T00:00:00Z")],
        exdates: vec![t("2026-01-03T00:00:00Z"), t("2026-01-04T00:00:00Z")],
        zone: "Asia/Tokyo".to_owned(),
        dst: DstPolicy::Skip,
    };
    let table = [
        (Schedule::Now, "now"),
        (Schedule::At(t(START)), "at 2026-01-01T00:00:00.000Z"),
        (Schedule::In { delay_ms: 5_400_000 }, "in 1h30m"),
        (
            Schedule::Before { event: t(START), before_ms: 900_000 },
            "15m before 2026-01-01T00:00:00.000Z",
        ),
        (every(300_000, Timestamp::EPOCH), "every 5m"),
        (every(300_000, t("2026-01-01T00:00:01Z")), "every 5m from 2026-01-01T00:00:01.000Z"),
        (
            cron_in("0  9 * * 1-5", "Europe/Zurich", DstPolicy::Shift),
            "cron 0 9 * * 1-5 Europe/Zurich",
        ),
        (cron_in("@daily", "UTC", DstPolicy::Skip), "cron @daily dst=skip"),
        (rrule("FREQ=DAILY", START), "rrule FREQ=DAILY from 2026-01-01T00:00:00.000Z"),
        (
            dates,
            "rrule FREQ=DAILY + FREQ=WEEKLY;BYDAY=SU from 2026-01-01T00:00:00.000Z +1 dates -2 \
             dates Asia/Tokyo dst=skip",
        ),
        (Schedule::Manual, "manual"),
    ];
    for (schedule, expected) in table {
        assert_eq!(schedule.to_string(), expected);
    }
}

#[test]
fn one_shot_schedules_occur_once_at_their_instant() {
    let now = t(START);
    let late = t("2025-01-01T00:00:00Z");
    let table = [
        (Schedule::Now, At(now), false),
        (Schedule::In { delay_ms: 1500 }, At(now.plus_millis(1500)), false),
        (Schedule::At(late), At(late), false),
        (Schedule::Manual, Exhausted, false),
        (every(60_000, Timestamp::EPOCH), At(now), true),
    ];
    for (schedule, first, periodic) in table {
        let recurrence = compile_valid(&schedule);
        assert_eq!(recurrence.first_from(now), first, "{schedule}");
        assert_eq!(recurrence.is_periodic(), periodic, "{schedule}");
        assert_eq!(schedule.is_periodic(), periodic, "{schedule}");
    }
    let once = compile_valid(&Schedule::At(now));
    assert_eq!(once.next_after(now), Exhausted);
    assert_eq!(once.next_after(late), At(now));
    let alarm = compile_valid(&Schedule::Before { event: now, before_ms: 1500 });
    let rings_at = now.plus_millis(-1500);
    assert_eq!(alarm.first_from(now), At(rings_at));
    assert_eq!(alarm.next_after(rings_at), Exhausted);
    assert_eq!(Schedule::In { delay_ms: 5 }.resolve_delay(now), Schedule::At(now.plus_millis(5)));
    assert_eq!(Schedule::Now.resolve_delay(now), Schedule::Now);
    assert_eq!(Schedule::Manual.resolve_delay(now), Schedule::Manual);
    assert_eq!(
        compile_valid(&Schedule::In { delay_ms: u64::MAX }).first_from(now),
        At(Timestamp::MAX)
    );
}

#[test]
fn interval_schedule_counts_from_its_anchor() {
    let anchor = t("2026-01-01T00:00:07.500Z");
    let recurrence = compile_valid(&every(60_000, anchor));
    assert_eq!(recurrence.next_after(Timestamp::MIN), At(anchor));
    let second = At(anchor.plus_millis(60_000));
    assert_eq!(recurrence.next_after(anchor), second);
    assert_eq!(recurrence.next_after(anchor.plus_millis(59_999)), second);
    assert_eq!(recurrence.next_after(Timestamp::MAX), Exhausted);
    for wrong in [0, 9, u64::MAX, 101 * 366 * 86_400_000] {
        let error = compile(&every(wrong, anchor)).expect_err("out of bounds").to_string();
        assert!(error.contains("for example 5m"), "{error}");
    }
}

#[test]
fn range_queries_return_count_and_latest_occurrence() {
    let hourly = compile_valid(&rrule("FREQ=HOURLY", "2026-01-01T00:30:00Z"));
    let burst = compile_valid(&rrule("FREQ=YEARLY;BYHOUR=1;BYMINUTE=2;BYSECOND=3,4,5", START));
    let minutes = compile_valid(&every(60_000, t(START)));
    let table = [
        (&hourly, "2026-01-01T00:30:00Z", "2026-01-01T03:30:00Z", 3, Some("2026-01-01T02:30:00Z")),
        (
            &hourly,
            "2026-01-01T00:30:00.001Z",
            "2026-01-01T03:30:00.001Z",
            3,
            Some("2026-01-01T03:30:00Z"),
        ),
        (&hourly, "2026-01-01T00:30:01Z", "2026-01-01T01:30:00Z", 0, None),
        (&hourly, "2026-01-01T03:00:00Z", "2026-01-01T03:00:00Z", 0, None),
        (&hourly, "2026-01-01T04:00:00Z", "2026-01-01T03:00:00Z", 0, None),
        (&hourly, "2025-01-01T00:00:00Z", "2025-06-01T00:00:00Z", 0, None),
        (&burst, "2025-01-01T00:00:00Z", "2030-01-01T00:00:00Z", 12, Some("2029-01-01T01:02:05Z")),
        (&burst, "2025-01-01T00:00:00Z", "2029-01-01T01:02:04Z", 10, Some("2029-01-01T01:02:03Z")),
        (
            &minutes,
            "2025-12-31T00:00:00Z",
            "2026-01-01T00:10:00Z",
            10,
            Some("2026-01-01T00:09:00Z"),
        ),
        (
            &minutes,
            "2026-01-01T00:00:00.001Z",
            "2026-01-01T00:10:00.001Z",
            10,
            Some("2026-01-01T00:10:00Z"),
        ),
        (&minutes, "2025-01-01T00:00:00Z", START, 0, None),
    ];
    for (recurrence, from, to, count, latest) in table {
        let count_up_to = |most| {
            Occurrences::new(recurrence, &Default::default()).count_in(t(from), t(to), most).0
        };
        assert_eq!([1000, 2].map(count_up_to), [count, count.min(2)], "{from} {to}");
        assert_eq!(recurrence.latest_in(t(from), t(to)), latest.map(t), "{from} {to}");
    }
}

#[test]
fn rdates_add_and_exdates_remove_occurrences() {
    let schedule = Schedule::Rrule {
        rules: vec![
            "FREQ=DAILY;COUNT=4".to_owned(),
            "RRULE:freq=daily;interval=2;count=3".to_owned(),
        ],
        dtstart: t("2026-01-01T09:00:00.250Z"),
        rdates: vec![t(START), t("2026-01-02T12:00:00Z"), t("2026-01-02T12:00:00Z")],
        exdates: vec![t("2026-01-03T09:00:00Z"), t("2027-01-01T00:00:00Z")],
        zone: "UTC".to_owned(),
        dst: DstPolicy::Shift,
    };
    let expected = [
        "2026-01-01T00:00:00Z",
        "2026-01-01T09:00:00Z",
        "2026-01-02T09:00:00Z",
        "2026-01-02T12:00:00Z",
        "2026-01-04T09:00:00Z",
        "2026-01-05T09:00:00Z",
    ];
    assert_eq!(format_occurrences_after(&schedule, Timestamp::MIN, 20), expected);
}

#[test]
fn weekdays_with_and_without_ordinal_are_combined() {
    let schedule = rrule("FREQ=MONTHLY;BYDAY=SU,2TU", START);
    let expected = [
        "2026-01-04T00:00:00Z",
        "2026-01-11T00:00:00Z",
        "2026-01-13T00:00:00Z",
        "2026-01-18T00:00:00Z",
    ];
    assert_eq!(format_occurrences_after(&schedule, Timestamp::MIN, 4), expected);
}

#[test]
fn early_january_days_belong_to_last_week_of_previous_year() {
    // 2021 has 52 weeks, 2026 and 2032 have 53.
    for (rule, expected) in [
        ("FREQ=YEARLY;BYWEEKNO=52;BYDAY=SA", ["2022-01-01T00:00:00Z", "2022-12-31T00:00:00Z"]),
        ("FREQ=YEARLY;BYWEEKNO=53;BYDAY=SA", ["2027-01-02T00:00:00Z", "2033-01-01T00:00:00Z"]),
    ] {
        let found =
            format_occurrences_after(&rrule(rule, "2021-06-01T00:00:00Z"), Timestamp::MIN, 2);
        assert_eq!(found, expected, "{rule}");
    }
}

#[test]
fn rules_with_large_count_end_at_the_correct_occurrence() {
    let table = [
        ("FREQ=SECONDLY;COUNT=10001", "2026-01-01T02:46:40Z"),
        ("FREQ=MINUTELY;COUNT=10001", "2026-01-07T22:40:00Z"),
        ("FREQ=DAILY;COUNT=10001", "2053-05-19T00:00:00Z"),
        ("FREQ=SECONDLY;INTERVAL=30;BYDAY=SU;COUNT=2881", "2026-01-11T00:00:00Z"),
        ("FREQ=MINUTELY;BYSECOND=40;COUNT=10001", "2026-01-07T22:40:40Z"),
    ];
    for (rule, last) in table {
        let recurrence = compile_valid(&rrule(rule, START));
        assert_eq!(recurrence.next_after(t(last).plus_millis(-1)), At(t(last)), "{rule}");
        assert_eq!(recurrence.next_after(t(last)), Exhausted, "{rule}");
    }
    let plain = compile_valid(&rrule_in(
        "FREQ=HOURLY;COUNT=10000",
        START,
        "Europe/Zurich",
        DstPolicy::Shift,
    ));
    assert_eq!(plain.next_after(t("2027-02-21T15:00:00Z")), Exhausted);
    assert_eq!(plain.next_after(t("2027-02-21T14:59:59Z")), At(t("2027-02-21T15:00:00Z")));
}

#[test]
fn errors_name_the_part_the_value_and_an_example() {
    let long = format!("FREQ=DAILY;BYHOUR={}", "1,".repeat(3000));
    let table = [
        ("", "\"\" is not valid: expected NAME=VALUE"),
        ("DAILY", "NAME=VALUE"),
        ("INTERVAL=2", "FREQ is missing"),
        ("FREQ=FORTNIGHTLY", "FREQ \"FORTNIGHTLY\""),
        ("FREQ=", "FREQ \"\""),
        ("FREQ=DAILY;FREQ=DAILY", "given twice"),
        ("FREQ=DAILY;BYDAY=MO;BYWEEKDAY=TU", "BYDAY is given twice"),
        ("FREQ=DAILY;INTERVAL=0", "INTERVAL \"0\""),
        ("FREQ=DAILY;INTERVAL=-1", "INTERVAL \"-1\""),
        ("FREQ=DAILY;INTERVAL=99999999999", "INTERVAL"),
        ("FREQ=DAILY;COUNT=0", "COUNT \"0\""),
        ("FREQ=DAILY;COUNT=x", "COUNT \"X\""),
        ("FREQ=DAILY;COUNT=3;UNTIL=20270101T000000Z", "exclude each other"),
        ("FREQ=DAILY;UNTIL=2027", "UNTIL \"2027\""),
        ("FREQ=DAILY;UNTIL=20270231T000000Z", "20261231T235959Z"),
        ("FREQ=DAILY;UNTIL=20270101T250000Z", "20261231T235959Z"),
        ("FREQ=DAILY;UNTIL=2027-01-01", "20261231T235959Z"),
        ("FREQ=DAILY;WKST=XX", "WKST \"XX\""),
        ("FREQ=DAILY;BYMONTH=13", "BYMONTH \"13\""),
        ("FREQ=DAILY;BYMONTH=", "BYMONTH \"\""),
        ("FREQ=DAILY;BYMONTHDAY=0", "BYMONTHDAY \"0\""),
        ("FREQ=DAILY;BYMONTHDAY=32", "BYMONTHDAY \"32\""),
        ("FREQ=YEARLY;BYYEARDAY=367", "BYYEARDAY \"367\""),
        ("FREQ=YEARLY;BYWEEKNO=54", "BYWEEKNO \"54\""),
        ("FREQ=YEARLY;BYEASTER=400", "BYEASTER \"400\""),
        ("FREQ=DAILY;BYDAY=1MO", "which only MONTHLY and YEARLY"),
        ("FREQ=MONTHLY;BYDAY=54MO", "BYDAY \"54MO\""),
        ("FREQ=MONTHLY;BYDAY=0MO", "BYDAY \"0MO\""),
        ("FREQ=DAILY;BYDAY=XX", "BYDAY \"XX\""),
        ("FREQ=DAILY;BYHOUR=24", "BYHOUR \"24\""),
        ("FREQ=DAILY;BYMINUTE=60", "BYMINUTE \"60\""),
        ("FREQ=DAILY;BYSECOND=60", "BYSECOND \"60\""),
        ("FREQ=DAILY;BYSETPOS=0", "BYSETPOS \"0\""),
        ("FREQ=DAILY;BYSETPOS=367", "BYSETPOS \"367\""),
        ("FREQ=DAILY;BYMOON=1", "BYMOON"),
        ("FREQ=DAILY;BYMONTH", "\"BYMONTH\""),
        ("FREQ=DAILY;UNTIL=20200101T000000Z", "never occurs"),
        (&long, "4096"),
    ];
    for (rule, expected) in table {
        let error = compile(&rrule(rule, START)).expect_err(rule).to_string();
        assert!(error.contains(expected), "{rule:?}: {error}");
        assert!(error.len() < 400, "{error}");
    }
    let daily_rules = |count, rdates| Schedule::Rrule {
        rules: vec!["FREQ=DAILY".to_owned(); count],
        dtstart: Timestamp::EPOCH,
        rdates,
        exdates: Vec::new(),
        zone: "UTC".to_owned(),
        dst: DstPolicy::Shift,
    };
    for (schedule, expected) in [
        (cron_in("@daily", "Mars/Olympus", DstPolicy::Shift), "\"Mars/Olympus\""),
        (daily_rules(0, vec![Timestamp::EPOCH]), "at least one"),
        (daily_rules(17, Vec::new()), "at most 16"),
    ] {
        let error = compile(&schedule).expect_err(expected).to_string();
        assert!(error.contains(expected), "{schedule}: {error}");
    }
}
