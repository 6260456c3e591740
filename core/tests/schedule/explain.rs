//! Schedules in plain English, and the clock changes that affect them.

use sched_core::Timestamp;
use sched_core::ids::{TaskId, TaskRef};
use sched_core::schedule::{
    ClockBehavior, DstPolicy, RepeatedTimePolicy, RequiredOutcome, Schedule, SkippedTimePolicy,
    describe_skipped_months, explain,
};

use crate::support::{BundledZones, compile, compile_valid, cron, cron_in, rrule, rrule_in, t};

/// A Thursday.
const START: &str = "2026-01-15T10:30:40Z";

fn explain_schedule(schedule: &Schedule) -> String {
    explain(schedule, "backup", &BundledZones::new())
        .unwrap_or_else(|error| panic!("{schedule}: {error}"))
}

#[test]
fn cron_expressions_are_explained_in_english() {
    for (expr, expected) in [
        ("* * * * *", "every minute, UTC"),
        ("* * * * * *", "every second, UTC"),
        ("*/10 * * * * *", "every 10 seconds, UTC"),
        ("40 * * * * *", "every minute at second 40, UTC"),
        ("*/15 * * * *", "every 15 minutes, UTC"),
        ("*/7 * * * *", "every hour at minutes 0, 7, 14, 21, 28, 35, 42, 49 and 56, UTC"),
        ("30 * * * *", "every hour at minute 30, UTC"),
        ("30 2 * * *", "every day at 02:30, UTC"),
        ("30 2 * * 1-5", "at 02:30 on weekdays, UTC"),
        ("0 9,17 * * SAT,SUN", "at 09:00 and 17:00 on weekends, UTC"),
        ("*/15 9-17 * * MON-FRI", "every 15 minutes in hours 9 to 17 on weekdays, UTC"),
        (
            "0 */2 * * *",
            "every day at minute 0 in hours 0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20 and 22, UTC",
        ),
        ("0 0 1,15 * *", "at 00:00 on days 1 and 15 of the month, UTC"),
        ("0 0 13 * FRI", "at 00:00 on day 13 of the month or Friday, UTC"),
        ("0 0 L * *", "at 00:00 on the last day of the month, UTC"),
        ("0 0 L-3 * *", "at 00:00 on 3 days before the last day of the month, UTC"),
        ("0 0 LW * *", "at 00:00 on the last working day of the month, UTC"),
        ("0 0 15W * *", "at 00:00 on the working day nearest to day 15 of the month, UTC"),
        (
            "0 0 L-1W,L-3W * *",
            "at 00:00 on the working day nearest to the day before the last day of the month or \
             the working day nearest to 3 days before the last day of the month, UTC",
        ),
        ("0 0 */9 * +MON", "at 00:00 on Monday, only on days 1, 10, 19 and 28 of the month, UTC"),
        (
            "0 0 9 1 1 ? 2027-2029",
            "at 09:00 on day 1 of the month in January, from 2027 to 2029, UTC",
        ),
        ("0 0 9 * * ? 2027,2029", "every day at 09:00, in 2027 and 2029, UTC"),
        ("0 9 * * 1-5; 30 12 * * SAT", "at 09:00 on weekdays; and at 12:30 on Saturday, UTC"),
        ("0 0 * * 5L", "at 00:00 on the last Friday of the month, UTC"),
        ("0 0 * * 5#2", "at 00:00 on the 2nd Friday of the month, UTC"),
        ("0 0 1 1,6-9 *", "at 00:00 on day 1 of the month in January and June to September, UTC"),
        ("0 0 * 2 *", "every day at 00:00 in February, UTC"),
        ("@daily", "every day at 00:00, UTC"),
        ("@hourly", "every hour at minute 0, UTC"),
        ("@yearly", "at 00:00 on day 1 of the month in January, UTC"),
        ("@every 90m", "every 1h30m, counted from 1970-01-01T00:00:00Z"),
        // The text shows the value of `H`, not `H` itself.
        ("H H * * *", "every day at 15:13, UTC"),
        ("5 30 9 * * *", "every day at 09:30:05, UTC"),
    ] {
        assert_eq!(explain_schedule(&cron(expr)), expected, "{expr}");
    }
    let zurich = cron_in("30 2 * * 1-5", "Europe/Zurich", DstPolicy::Shift);
    assert_eq!(explain_schedule(&zurich), "at 02:30 on weekdays, Europe/Zurich");
}

#[test]
fn rrules_are_explained_in_english() {
    for (rule, expected) in [
        ("FREQ=MINUTELY;BYSECOND=40", "every minute at second 40"),
        ("FREQ=MINUTELY", "every minute, counted from 2026-01-15T10:30:40Z"),
        (
            "FREQ=MINUTELY;INTERVAL=5;BYSECOND=0",
            "every 5 minutes at second 0, counted from 2026-01-15T10:30:40Z",
        ),
        (
            "FREQ=MINUTELY;BYHOUR=9,10;BYMINUTE=0;BYSECOND=0",
            "every minute at second 0, only in minute 0, only in hours 9 and 10",
        ),
        ("FREQ=SECONDLY;INTERVAL=7", "every 7 seconds, counted from 2026-01-15T10:30:40Z"),
        ("FREQ=SECONDLY;BYSECOND=0,30", "every second, only at seconds 0 and 30"),
        ("FREQ=HOURLY", "every hour, counted from 2026-01-15T10:30:40Z"),
        (
            "FREQ=HOURLY;INTERVAL=6;BYMINUTE=0;BYSECOND=0",
            "every 6 hours at minute 0, second 0, counted from 2026-01-15T10:30:40Z",
        ),
        (
            "FREQ=HOURLY;BYMINUTE=0,30;BYSECOND=0;BYDAY=MO",
            "every hour at minutes 0 and 30, second 0 on Monday",
        ),
        ("FREQ=DAILY", "every day at 10:30:40"),
        ("FREQ=DAILY;BYHOUR=9;BYMINUTE=0;BYSECOND=0", "every day at 09:00"),
        (
            "FREQ=DAILY;INTERVAL=3;BYHOUR=9;BYMINUTE=0;BYSECOND=0",
            "every 3 days at 09:00, counted from 2026-01-15T10:30:40Z",
        ),
        (
            "FREQ=DAILY;BYDAY=MO,TU,WE,TH,FR;BYHOUR=9;BYMINUTE=0;BYSECOND=0;COUNT=10",
            "every day at 09:00 on weekdays, 10 times in all",
        ),
        ("FREQ=DAILY;BYMONTH=12;BYHOUR=9;BYMINUTE=0;BYSECOND=0", "every day at 09:00 in December"),
        ("FREQ=WEEKLY;BYHOUR=9;BYMINUTE=0;BYSECOND=0", "every week at 09:00 on Thursday"),
        (
            "FREQ=WEEKLY;INTERVAL=2;BYDAY=MO,WE;WKST=SU",
            "every 2 weeks at 10:30:40 on Monday and Wednesday, counted from \
             2026-01-15T10:30:40Z in weeks that begin on Sunday",
        ),
        ("FREQ=MONTHLY", "every month at 10:30:40 on day 15 of the month"),
        ("FREQ=MONTHLY;BYMONTHDAY=-1", "every month at 10:30:40 on the last day of the month"),
        (
            "FREQ=MONTHLY;BYMONTHDAY=1,15,-2",
            "every month at 10:30:40 on days 1 and 15 and the 2nd last day of the month",
        ),
        ("FREQ=MONTHLY;BYDAY=-1FR", "every month at 10:30:40 on the last Friday of the month"),
        (
            "FREQ=MONTHLY;BYDAY=FR;BYMONTHDAY=13",
            "every month at 10:30:40 on Friday and only on day 13 of the month",
        ),
        (
            "FREQ=MONTHLY;BYDAY=MO,TU,WE,TH,FR;BYSETPOS=-1",
            "every month at 10:30:40 on weekdays, of these the last in each month",
        ),
        (
            "FREQ=MONTHLY;BYDAY=MO,2TU",
            "every month at 10:30:40 on Monday and the 2nd Tuesday of the month",
        ),
        ("FREQ=YEARLY", "every year at 10:30:40 on 15 January"),
        (
            "FREQ=YEARLY;BYMONTH=3,6",
            "every year at 10:30:40 on day 15 of the month in March and June",
        ),
        ("FREQ=YEARLY;BYDAY=20MO", "every year at 10:30:40 on the 20th Monday of the year"),
        (
            "FREQ=YEARLY;BYMONTH=11;BYDAY=4TH",
            "every year at 10:30:40 on the 4th Thursday of the month and only in November",
        ),
        (
            "FREQ=YEARLY;BYYEARDAY=100,-1",
            "every year at 10:30:40 on the last and 100th day of the year",
        ),
        (
            "FREQ=YEARLY;BYWEEKNO=20",
            "every year at 10:30:40 in the 20th week of the year, weeks beginning on Monday",
        ),
        ("FREQ=YEARLY;BYEASTER=0", "every year at 10:30:40 on Easter Sunday"),
        (
            "FREQ=YEARLY;BYEASTER=-2,1,39",
            "every year at 10:30:40 on 2 days before Easter Sunday, 1 day after Easter Sunday \
             and 39 days after Easter Sunday",
        ),
        ("FREQ=DAILY;UNTIL=20261231T000000Z", "every day at 10:30:40, until 2026-12-31T00:00:00Z"),
        ("FREQ=DAILY;UNTIL=20261231", "every day at 10:30:40, until 2026-12-31 00:00 local time"),
        ("FREQ=DAILY;COUNT=1", "every day at 10:30:40, once"),
        (
            "FREQ=DAILY;BYHOUR=1,2,3,4;BYMINUTE=0,30;BYSECOND=0;BYSETPOS=1,-1",
            "every day, every 30 minutes in hours 1 to 4, of these the last and the 1st in each \
             day",
        ),
    ] {
        assert_eq!(explain_schedule(&rrule(rule, START)), format!("{expected}, UTC"), "{rule}");
    }
    // Missing parts come from the local time at the start.
    let local = rrule_in("FREQ=DAILY", "2026-07-15T22:30:00Z", "Asia/Tokyo", DstPolicy::Shift);
    assert_eq!(explain_schedule(&local), "every day at 07:30, Asia/Tokyo");
}

#[test]
fn other_schedule_forms_are_explained_in_english() {
    let all = Schedule::Rrule {
        rules: vec!["FREQ=DAILY".to_owned(), "FREQ=WEEKLY".to_owned()],
        dtstart: t(START),
        rdates: vec![t("2026-02-01T00:00:00Z")],
        exdates: (1..5).map(|n| t(START).plus_millis(n * 86_400_000)).collect(),
        zone: "UTC".to_owned(),
        dst: DstPolicy::Shift,
    };
    let parents = [42, 7].map(|id| TaskRef::Id(TaskId(id)));
    let after = |on, each| Schedule::After { parents: parents.to_vec(), on, each };
    let every = |every_ms, anchor| Schedule::Every { every_ms, anchor };
    for (schedule, expected) in [
        (Schedule::Now, "once, at once"),
        (Schedule::Manual, "only when triggered"),
        (Schedule::In { delay_ms: 90_000 }, "once, 1m30s after it is accepted"),
        (Schedule::At(t(START)), "once, at 2026-01-15T10:30:40Z"),
        (
            after(RequiredOutcome::Failure, false),
            "once, when all of these have failed: task 42, task 7",
        ),
        (
            after(RequiredOutcome::Success, true),
            "after each run of task 42 or task 7 that succeeds",
        ),
        (every(300_000, Timestamp::EPOCH), "every 5m, counted from 1970-01-01T00:00:00Z"),
        (every(1500, t(START)), "every 1s500ms, counted from 2026-01-15T10:30:40Z"),
        (
            all,
            "every day at 10:30:40; and every week at 10:30:40 on Thursday, and also at \
             2026-02-01T00:00:00Z, but not at 4 given instants, UTC",
        ),
    ] {
        assert_eq!(explain_schedule(&schedule), expected, "{schedule}");
    }
    // Invalid schedules are not explained.
    for refused in [cron("0 0 30 2 *"), rrule("FREQ=DAILY;BYSETPOS=2", START)] {
        let ours = explain(&refused, "", &BundledZones::new()).expect_err("never occurs");
        assert_eq!(ours, compile(&refused).expect_err("never occurs"));
    }
}

#[test]
fn skipped_months_and_years_are_named() {
    let day_31 = Some("months without day 31 are skipped");
    let leap = Some("years without 29 February are skipped");
    for (schedule, expected) in [
        (cron("0 0 31 * *"), day_31),
        (cron("0 0 15,31 * *"), day_31),
        (cron("0 0 30 * *"), Some("months without day 30 are skipped")),
        (cron("0 0 29 2 *"), leap),
        // These months have the day.
        (cron("0 0 31 1,12 *"), None),
        (cron("0 0 28-31 * *"), None),
        (cron("0 0 L * *"), None),
        (cron("0 0 */2 * *"), None),
        (cron("0 0 * * *"), None),
        // Fridays count, too.
        (cron("0 0 31 * FRI"), None),
        (rrule("FREQ=MONTHLY;BYMONTHDAY=31", START), day_31),
        (rrule("FREQ=MONTHLY;BYMONTHDAY=-1", START), None),
        (rrule("FREQ=MONTHLY", "2027-01-31T09:00:00Z"), day_31),
        (rrule("FREQ=YEARLY", "2028-02-29T09:00:00Z"), leap),
        (rrule("FREQ=MONTHLY", START), None),
        (Schedule::Manual, None),
    ] {
        let found = describe_skipped_months(&schedule, "", &BundledZones::new());
        assert_eq!(found.as_deref(), expected, "{schedule}");
    }
    assert_eq!(
        explain_schedule(&rrule("FREQ=YEARLY", "2028-02-29T09:00:00Z")),
        "every year at 09:00 on 29 February (years without it are skipped), UTC"
    );
    for fifth in [cron("0 9 * * MON#5"), rrule("FREQ=MONTHLY;BYDAY=5MO", START)] {
        let text = explain_schedule(&fifth);
        assert!(
            text.contains("on the 5th Monday of the month (months without it are skipped)"),
            "{text}"
        );
    }
    assert_eq!(
        explain_schedule(&cron("0 0 31 12 *")),
        "at 00:00 on day 31 of the month in December, UTC"
    );
}

const FROM: &str = "2026-11-23T00:00:00Z";
const TO: &str = "2028-11-23T00:00:00Z";

fn changes(schedule: &Schedule, zone: &str) -> Vec<String> {
    let changes = compile_valid(schedule).clock_changes(t(FROM), t(TO), zone);
    changes.into_iter().map(|change| change.text).collect()
}

#[test]
fn clock_changes_that_affect_a_rule_are_described() {
    let rows: [(&str, &str, DstPolicy, &[&str]); 11] = [
        (
            "30 2 * * *",
            "Europe/Berlin",
            DstPolicy::Shift,
            &[
                "2027-03-28: 02:30 does not exist in Europe/Berlin; runs at 03:00 instead \
                 (dst=shift)",
                "2027-10-31: 02:30 happens twice in Europe/Berlin; runs the first time only",
                "2028-03-26: 02:30 does not exist in Europe/Berlin; runs at 03:00 instead \
                 (dst=shift)",
                "2028-10-29: 02:30 happens twice in Europe/Berlin; runs the first time only",
            ],
        ),
        (
            "30 2 * 1-5 *",
            "Europe/Berlin",
            DstPolicy::Skip,
            &[
                "2027-03-28: 02:30 does not exist in Europe/Berlin; does not run (dst=skip)",
                "2028-03-26: 02:30 does not exist in Europe/Berlin; does not run (dst=skip)",
            ],
        ),
        // Clocks change on Sundays.
        ("30 2 * * 1-5", "Europe/Berlin", DstPolicy::Shift, &[]),
        ("0 9 * * *", "Europe/Berlin", DstPolicy::Shift, &[]),
        ("30 2 * * *", "UTC", DstPolicy::Shift, &[]),
        ("30 2 * * *", "Asia/Tokyo", DstPolicy::Shift, &[]),
        (
            "*/10 2 28 3 *",
            "Europe/Berlin",
            DstPolicy::Shift,
            &["2027-03-28: 02:00, 02:10, 02:20, 02:30 and more do not exist in Europe/Berlin; \
               one run at 03:00 instead (dst=shift)"],
        ),
        (
            "45 1 * 4 *",
            "Australia/Lord_Howe",
            DstPolicy::Shift,
            &[
                "2027-04-04: 01:45 happens twice in Australia/Lord_Howe; runs the first time only",
                "2028-04-02: 01:45 happens twice in Australia/Lord_Howe; runs the first time only",
            ],
        ),
        (
            "30 2 * 3,10 *",
            "Europe/Berlin",
            DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::Second),
            &[
                "2027-03-28: 02:30 does not exist in Europe/Berlin; runs 1h later \
                 (dst=later-second)",
                "2027-10-31: 02:30 happens twice in Europe/Berlin; runs the second time only",
                "2028-03-26: 02:30 does not exist in Europe/Berlin; runs 1h later \
                 (dst=later-second)",
                "2028-10-29: 02:30 happens twice in Europe/Berlin; runs the second time only",
            ],
        ),
        // Absolute time.
        ("*/30 * * * *", "Europe/Berlin", DstPolicy::Shift, &[]),
        ("30 2 * * *", "Europe/Berlin", DstPolicy::FOLLOW_WALL_CLOCK, &[]),
    ];
    for (expr, zone, dst, expected) in rows {
        let schedule = cron_in(expr, zone, dst);
        assert_eq!(changes(&schedule, zone), expected, "{expr} {zone}");
    }
    let rule = "FREQ=MONTHLY;BYDAY=-1SU;BYHOUR=2;BYMINUTE=0,15;BYSECOND=0;UNTIL=20270401T000000Z";
    let schedule = rrule_in(rule, START, "Europe/Berlin", DstPolicy::Shift);
    assert_eq!(
        changes(&schedule, "Europe/Berlin"),
        ["2027-03-28: 02:00 and 02:15 do not exist in Europe/Berlin; one run at 03:00 instead \
          (dst=shift)"]
    );
}

/// The search treats each clock change as described.
#[test]
fn searches_match_the_described_clock_changes() {
    for zone in ["Europe/Berlin", "America/Havana", "Australia/Lord_Howe", "Africa/Casablanca"] {
        for expr in ["30 2 * * *", "0 0 * * *", "*/20 0,2 * * *"] {
            for (dst, word) in DstPolicy::ALL {
                let recurrence = compile_valid(&cron_in(expr, zone, dst));
                for change in recurrence.clock_changes(t(FROM), t(TO), zone) {
                    let Some(runs_at) = change.runs_at else {
                        let next = recurrence.next_after(change.at.plus_millis(-1)).at();
                        assert!(change.gap && word.starts_with("skip"), "{change:?}");
                        assert!(next > Some(change.at), "{zone} {expr} {change:?}");
                        continue;
                    };
                    let next = recurrence.next_after(runs_at.plus_millis(-1)).at();
                    assert_eq!(next, Some(runs_at), "{zone} {expr} {change:?}");
                }
            }
        }
    }
}

#[test]
fn clock_behavior_depends_on_expression_and_zone() {
    for (expr, zone, expected) in [
        ("30 2 * * *", "Europe/Berlin", ClockBehavior::Wall),
        ("30 * * * *", "Europe/Berlin", ClockBehavior::Absolute),
        ("@every 1h", "Europe/Berlin", ClockBehavior::Untouched),
        ("30 2 * * *", "UTC", ClockBehavior::Untouched),
        ("30 2 * * *", "Asia/Tokyo", ClockBehavior::Untouched),
    ] {
        let recurrence = compile_valid(&cron_in(expr, zone, DstPolicy::Shift));
        assert_eq!(recurrence.clock_behavior(t(FROM), t(TO)), expected, "{expr} {zone}");
    }
}
