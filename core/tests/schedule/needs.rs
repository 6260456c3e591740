//! The pairing of runs with needed occurrences: against python-dateutil, and with jitter.

use std::process::Command;
use std::sync::Arc;

use sched_core::calendar::CalendarSpec;
use sched_core::dependencies::needs::pair;
use sched_core::schedule::{
    Bounds, Calendars, ClosedTimes, DstPolicy, Interval, Jitter, Occurrences, RepeatedTimePolicy,
    SkippedTimePolicy,
};
use serde_json::Value;

use crate::dateutil::{python, skip_or_fail_in_ci};
use crate::support::{
    BundledZones, compile_valid, cron, fresh_seed, from_unix_second, occurrences_after, rrule_in,
    stride, t,
};

/// Pairs of schedules in a long test.
const CASE_COUNT: usize = 2_000;
/// How dateutil treats changes of the clock.
const RFC_5545: DstPolicy = DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::First);

// Tier: prove, with dateutil.
#[test]
fn pairs_of_random_schedules_match_python_dateutil() {
    let Some(python) = python() else {
        return skip_or_fail_in_ci(
            "no Python with dateutil (scripts/setup.sh dateutil installs it into .tools/)",
        );
    };
    let seed = fresh_seed("pairs_of_random_schedules_match_python_dateutil");
    let count = CASE_COUNT / stride();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/needs_oracle.py");
    let output = Command::new(python)
        .args([script, &seed.to_string(), &count.to_string()])
        .output()
        .expect("Python starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let time = |value: &Value| value.as_i64().map(from_unix_second);
    let mut compared = 0;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let case: Value = serde_json::from_str(line).expect("JSON");
        let [own, needed] = ["own", "needed"].map(|task| {
            let text = |key: &str| case[task][key].as_str().expect("a text");
            compile_valid(&rrule_in(text("rule"), text("dtstart"), text("zone"), RFC_5545))
        });
        let [from, to] = [0, 1].map(|end| time(&case["closed"][end]).expect("a time"));
        let calendar =
            CalendarSpec::new(String::new(), "UTC".into(), Vec::new(), vec![Interval { from, to }]);
        let closed = ClosedTimes::compile(&calendar, &BundledZones::new()).expect("valid");
        let open = Calendars::default();
        let closed = Calendars::new(vec![("c".into(), Arc::new(closed))], 0);
        for expected in case["pairs"].as_array().expect("a list") {
            let at = time(&expected[0]).expect("a time");
            let found = pair(
                Occurrences::new(&own, &open).time_before_jitter(at),
                &Occurrences::new(&needed, &closed),
            );
            assert_eq!(found, time(&expected[1]), "SEED={seed}: the run at {at} of {line}");
            compared += 1;
        }
    }
    assert!(compared > count, "only {compared} pairs compared");
}

#[test]
fn jitter_of_either_task_changes_no_pair() {
    let open = Calendars::default();
    let jittered = |expr: &str, ms, seed| {
        let jitter = Some(Jitter { ms, seed });
        compile_valid(&cron(expr)).with_bounds(&Bounds { jitter, ..Bounds::default() })
    };
    let start = t("2027-01-01T00:00:00Z");
    // The second jitter is longer than the period. A task that is due a minute later belongs to the
    // night before.
    for ms in [3_600_000, 3 * 86_400_000] {
        for (needed, nights_back) in [("0 0 * * *", 0), ("1 0 * * *", 1)] {
            let own = jittered("0 0 * * *", ms, 1);
            let needed = jittered(needed, ms, 2);
            let night = |recurrence, offset_ms| {
                occurrences_after(recurrence, start.plus_millis(offset_ms - 1), 20)
            };
            let runs = night(&own, 0);
            let occurrences = night(&needed, 60_000 * nights_back as i64);
            for (run, expected) in runs[nights_back..].iter().zip(occurrences) {
                let found = pair(
                    Occurrences::new(&own, &open).time_before_jitter(*run),
                    &Occurrences::new(&needed, &open),
                );
                assert_eq!(found, Some(expected), "{ms} ms, the run at {run}");
            }
        }
    }
}
