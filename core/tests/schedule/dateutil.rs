//! Compares the recurrence engine with python-dateutil on new random rules in each run.
//!
//! `SEED=n cargo test -p sched-core --test schedule fresh_rules` replays a seed.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::oracle::{assert_no_differences, compare};
use crate::support::{BundledZones, fresh_seed, stride};

/// Number of rules in a long test, over all processes.
const RULE_COUNT: usize = 1_000;
/// dateutil is slow and uses one processor, so two processes take half the time.
const PROCESSES: usize = 2;
/// Seconds after which a rule is replaced by another one: nine in ten rules take less.
const RULE_TIME_LIMIT_S: &str = "0.25";

const REPOSITORY_ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Returns a Python with dateutil: from `scripts/setup.sh dateutil`, or from the system.
pub(crate) fn python() -> Option<PathBuf> {
    let own = Path::new(REPOSITORY_ROOT).join(".tools/dateutil/bin/python");
    [own, "python3".into(), "/usr/bin/python3".into()].into_iter().find(|python| {
        let probe = Command::new(python).args(["-c", "import dateutil.rrule"]).output();
        probe.is_ok_and(|output| output.status.success())
    })
}

/// Prints why the test is skipped; fails instead if `CI` is set.
pub(crate) fn skip_or_fail_in_ci(reason: &str) {
    assert!(
        !std::env::var("CI").is_ok_and(|value| value == "true" || value == "1"),
        "cannot run here, and CI is set: {reason}"
    );
    eprintln!("NOT RUN: {reason}");
}

/// Returns random rules with dateutil's occurrences, one per line.
fn cases(python: &Path, seed: u64) -> String {
    let output = Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rrule_oracle.py"))
        .args(["--answered", "--limit-s", RULE_TIME_LIMIT_S])
        .args(["--seed", &seed.to_string()])
        .args(["--count", &(RULE_COUNT / stride()).div_ceil(PROCESSES).to_string()])
        .output()
        .unwrap_or_else(|error| panic!("{}: {error}", python.display()));
    assert!(
        output.status.success(),
        "{}: {}\n{}",
        python.display(),
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("JSON is UTF-8")
}

// Tier: prove, with dateutil.
#[test]
fn newly_generated_rrules_match_python_dateutil() {
    let Some(python) = python() else {
        return skip_or_fail_in_ci(
            "no Python with dateutil (scripts/setup.sh dateutil installs it into .tools/)",
        );
    };
    let seed = fresh_seed("newly_generated_rrules_match_python_dateutil");
    let parts: Vec<String> = std::thread::scope(|scope| {
        let processes: Vec<_> = (0..PROCESSES as u64)
            .map(|n| {
                let python = &python;
                scope.spawn(move || cases(python, seed.wrapping_add(n)))
            })
            .collect();
        processes
            .into_iter()
            .map(|process| process.join().expect("the process succeeded"))
            .collect()
    });
    let mut compared = compare(&parts.concat(), &BundledZones::new());
    // The engine rejects a COUNT that takes too long to evaluate, instead of blocking the leader.
    // Such rules are rare.
    let before = compared.differences.len();
    compared
        .differences
        .retain(|difference| !difference.contains("takes too long to evaluate; use UNTIL"));
    let rejected = before - compared.differences.len();
    assert!(rejected <= compared.answered / 20 + 1, "{rejected} rules rejected as too costly");
    assert!(
        compared.answered >= RULE_COUNT / stride(),
        "only {} rules answered",
        compared.answered
    );
    assert_no_differences(&compared.differences, compared.answered, &format!("SEED={seed}"));
}
