//! Compares the recurrence engine with python-dateutil on a corpus of random rules and their
//! occurrences, in UTC.
//!
//! `SCHED_RRULE_CASES=FILE` uses another file of cases, plain or gzipped, in the format of
//! `rrule_oracle.py`.

use std::io::Read;

use sched_core::Timestamp;
use sched_core::schedule::{DstPolicy, NextOccurrence, Recurrence, Schedule, ScheduleError};
use serde_json::Value;

use crate::support::{BundledZones, occurrences_after};

/// In the corpus, `null` means no occurrence before this instant.
const HORIZON: &str = "2200-01-01T00:00:00Z";

fn instant(value: &Value) -> Timestamp {
    value
        .as_str()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(|| panic!("{value} is not an instant"))
}

fn instants(value: &Value) -> Vec<Timestamp> {
    value.as_array().expect("a list").iter().map(instant).collect()
}

fn schedule(case: &Value) -> Schedule {
    Schedule::Rrule {
        rules: vec![case["rrule"].as_str().expect("a rule").to_owned()],
        dtstart: instant(&case["dtstart"]),
        rdates: instants(&case["rdate"]),
        exdates: instants(&case["exdate"]),
        zone: "UTC".to_owned(),
        dst: DstPolicy::Shift,
    }
}

/// Returns the occurrence, unless it is after the corpus's horizon.
fn occurrence_within_horizon(next: NextOccurrence) -> Option<Timestamp> {
    assert!(!matches!(next, NextOccurrence::GaveUp { .. }), "gave up");
    next.at().filter(|at| *at <= HORIZON.parse().expect("an instant"))
}

/// Returns the first difference to the expected occurrences.
fn difference(case: &Value, zones: &BundledZones) -> Option<String> {
    let compiled = Recurrence::compile(&schedule(case), "", zones);
    let recurrence = match (compiled, case["verdict"].as_str()) {
        // Hitting the step limit at compile time is a rejection too.
        (
            Err(ScheduleError::Impossible { .. } | ScheduleError::TooCostly { .. }),
            Some("impossible"),
        ) => return None,
        (_, Some("slow")) => return None,
        (Ok(recurrence), Some("impossible")) => {
            let first = occurrence_within_horizon(
                recurrence.next_after(instant(&case["dtstart"]).plus_millis(-1)),
            );
            return first.map(|first| format!("impossible, but we found {first}"));
        }
        (Ok(recurrence), _) => recurrence,
        (Err(error), _) => return Some(format!("refused: {error}")),
    };
    let mut after = Timestamp::MIN;
    for (number, expected) in instants(&case["first"]).into_iter().enumerate() {
        let found = occurrence_within_horizon(recurrence.next_after(after));
        if found != Some(expected) {
            return Some(format!("occurrence {number} is {expected}, we found {found:?}"));
        }
        after = expected;
    }
    case["after"].as_array().expect("a list").iter().find_map(|pair| {
        let expected = if pair[1].is_null() { None } else { Some(instant(&pair[1])) };
        let found = recurrence.next_after(instant(&pair[0]));
        // Only some points have an expected occurrence after the horizon.
        let found = if expected.is_some() { found.at() } else { occurrence_within_horizon(found) };
        (found != expected)
            .then(|| format!("after {} comes {expected:?}, we found {found:?}", pair[0]))
    })
}

fn read_cases() -> (String, String) {
    let default = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rrule-6k.jsonl.gz").to_owned();
    let path = std::env::var("SCHED_RRULE_CASES").unwrap_or(default);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let mut text = String::new();
    if bytes.starts_with(&[0x1f, 0x8b]) {
        flate2::read::GzDecoder::new(&bytes[..]).read_to_string(&mut text).expect("gzipped text");
    } else {
        text = String::from_utf8(bytes).expect("text");
    }
    (path, text)
}

/// Result of comparing cases with the engine.
#[derive(Default)]
pub(crate) struct Comparison {
    /// Cases with an expected result.
    pub(crate) answered: usize,
    /// Cases in which the engine differs.
    pub(crate) differences: Vec<String>,
}

/// Compares cases, one per line, with the engine.
pub(crate) fn compare(lines: &str, zones: &BundledZones) -> Comparison {
    let mut compared = Comparison::default();
    for line in lines.lines() {
        let case: Value = serde_json::from_str(line).expect("a case per line");
        compared.answered += usize::from(case["verdict"] != "slow");
        if let Some(difference) = difference(&case, zones) {
            let rule = format!("{} from {}: {difference}", case["rrule"], case["dtstart"]);
            compared.differences.push(rule);
        }
    }
    compared
}

/// Fails if there are differences, and lists the first ones.
pub(crate) fn assert_no_differences(differences: &[String], cases: usize, source: &str) {
    assert!(
        differences.is_empty(),
        "{} differences in {cases} cases of {source}:\n{}",
        differences.len(),
        differences[..differences.len().min(20)].join("\n")
    );
}

// Tier: ci.
#[test]
fn rrule_corpus_matches_python_dateutil() {
    let (path, text) = read_cases();
    let compared = compare(&text, &BundledZones::new());
    assert!(compared.answered > 0, "{path} has no cases");
    assert_no_differences(&compared.differences, compared.answered, &path);
}

/// The rrule crate walks and has gaps, but evaluates calendar rules with independent code.
#[test]
fn calendar_rules_match_the_rrule_crate() {
    let zones = BundledZones::new();
    let mut compared = 0;
    for line in read_cases().1.lines() {
        let case: Value = serde_json::from_str(line).expect("a case per line");
        let rule = case["rrule"].as_str().expect("a rule");
        let on_calendar =
            ["YEARLY", "MONTHLY", "WEEKLY", "DAILY"].iter().any(|freq| rule.contains(freq));
        // Like dateutil, the crate counts BYSETPOS of the first week from DTSTART.
        let is_wrong = rule.contains("WEEKLY") && rule.contains("BYSETPOS");
        if !on_calendar
            || is_wrong
            || case["verdict"] != "ok"
            || case["first"].as_array().is_none_or(|first| first.len() < 8)
        {
            continue;
        }
        let dates = |name: &str, key: &str| -> String {
            instants(&case[key])
                .iter()
                .map(|at| format!("\n{name}:{}", format_ical_instant(*at)))
                .collect()
        };
        let start = format_ical_instant(instant(&case["dtstart"]));
        let text = format!(
            "DTSTART:{start}\nRRULE:{rule}{}{}",
            dates("RDATE", "rdate"),
            dates("EXDATE", "exdate")
        );
        // The crate rejects ordinals below -4 and BYEASTER.
        let Ok(theirs) = text.parse::<rrule::RRuleSet>() else {
            continue;
        };
        let expected: Vec<i64> =
            theirs.all(8).dates.into_iter().map(|at| at.timestamp_millis()).collect();
        let recurrence = Recurrence::compile(&schedule(&case), "", &zones)
            .unwrap_or_else(|error| panic!("{error}"));
        let found: Vec<i64> = occurrences_after(&recurrence, Timestamp::MIN, 8)
            .into_iter()
            .map(|at| at.as_millis())
            .collect();
        assert_eq!(found, expected, "{text}");
        compared += 1;
    }
    assert!(compared > 1000, "{compared} rules compared");
}

/// Formats an instant as in iCalendar.
fn format_ical_instant(at: Timestamp) -> String {
    at.to_string().replace(".000", "").replace(['-', ':'], "")
}
