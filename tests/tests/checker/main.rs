//! Tests of the checker: it accepts generated valid histories, and finds the violation in each
//! corrupted one.
//!
//! Tier: prove.

mod calls;
mod generate;
mod mutate;
mod unseen;

use std::collections::BTreeMap;

use generate::{finished_run, queued_task};
use mutate::Mutation;
use sched_tests::checker::{
    Answer, Delivery, History, Plan, Process, SubmittedTask, Verdict, ViolationClass, check,
};

const VALID_HISTORIES: u64 = 1_500;
/// Corrupted histories per class of violation.
const CORRUPTED_HISTORIES_PER_CLASS: usize = 150;

/// Returns the seed from `SEED`. The default is fixed, so that failures are the same on all
/// machines.
fn seed() -> u64 {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("checker: seed {seed} (SEED=n for another)");
    seed
}

#[test]
fn valid_histories_pass() {
    let first = seed() * 1_000_000;
    let mut occurrences = 0;
    let mut faults = 0;
    let mut calls = 0;
    let mut flagged = 0;
    let mut lost = 0;
    for seed in first..first + VALID_HISTORIES {
        let history = generate::history(seed).history;
        let report = check(&history);
        assert_eq!(
            report.verdict(),
            Verdict::Passed,
            "seed {seed}: {report}\n{}",
            save_history(&history)
        );
        occurrences += report.figures.occurrences;
        faults += history.faults.len();
        calls += report.figures.operations;
        flagged += report.figures.flagged_overlaps;
        lost += report.figures.lost;
    }
    println!(
        "checker: {VALID_HISTORIES} valid histories, {occurrences} occurrences, {faults} faults, \
         {calls} calls: no violations"
    );
    // The histories must contain enough to check.
    assert!(
        occurrences > 20 * VALID_HISTORIES
            && faults as u64 > VALID_HISTORIES
            && calls > 10 * VALID_HISTORIES
            && flagged > 20
            && lost > 100
    );
}

/// Saves a history and returns the command that checks it.
fn save_history(history: &History) -> String {
    let file = std::env::temp_dir().join(format!("history-{}.json", history.seed));
    match std::fs::write(&file, serde_json::to_vec_pretty(history).expect("plain data")) {
        Ok(()) => format!("cargo run -p sched-tests --bin sched-check {}", file.display()),
        Err(error) => format!("{}: {error}", file.display()),
    }
}

/// Corrupts histories with each mutation in turn, and returns how often each was applied.
fn check_corrupted_histories(
    first: u64,
    ways: &[Mutation],
    wanted: usize,
    mut checked: impl FnMut(u64, &str, &History),
) -> BTreeMap<&'static str, usize> {
    let mut done: BTreeMap<&str, usize> = BTreeMap::new();
    let mut count = 0;
    for seed in first.. {
        assert!(seed < first + 200 * wanted as u64, "the mutations rarely apply: {done:?}");
        let mut made = generate::history(seed);
        let Some(how) = ways[(seed - first) as usize % ways.len()](&mut made) else {
            continue;
        };
        checked(seed, how, &made.history);
        *done.entry(how).or_default() += 1;
        count += 1;
        if count >= wanted && done.len() >= ways.len() {
            break;
        }
    }
    done
}

#[test]
fn every_violation_is_detected() {
    let first = seed() * 1_000_000 + 100_000;
    let mut all = 0;
    for (class, ways) in mutate::VIOLATING_MUTATIONS {
        let done = check_corrupted_histories(
            first,
            ways,
            CORRUPTED_HISTORIES_PER_CLASS,
            |seed, how, history| {
                let report = check(history);
                let detected = report.violations.iter().any(|violation| violation.class == *class);
                assert!(
                    detected,
                    "seed {seed}, {how}: {class} is not among\n{report}\n{}",
                    save_history(history)
                );
            },
        );
        let count: usize = done.values().sum();
        println!("checker: {class}: {count} histories, all detected: {done:?}");
        assert!(count >= 50);
        all += count;
    }
    assert!(
        mutate::VIOLATING_MUTATIONS.len() == ViolationClass::ALL.len() && all >= 1_000,
        "{all} corrupted histories"
    );
}

#[test]
fn inconclusive_histories_are_rejected() {
    let first = seed() * 1_000_000 + 200_000;
    let done = check_corrupted_histories(
        first,
        mutate::INCONCLUSIVE_MUTATIONS,
        300,
        |seed, how, history| {
            let report = check(history);
            assert!(!report.rejections.is_empty(), "seed {seed}, {how}:\n{report}");
            assert_ne!(report.verdict(), Verdict::Passed, "seed {seed}, {how}");
        },
    );
    println!("checker: rejected: {done:?}");
}

#[test]
fn history_survives_saving_and_loading() {
    let mut made = generate::history(seed());
    made.history.label = "a \"quoted\" label".to_owned();
    let text = serde_json::to_string(&made.history).expect("plain data");
    let again: History = serde_json::from_str(&text).expect("what was written is read");
    assert_eq!(again, made.history);
    let unknown = text.replacen("\"label\"", "\"lable\"", 1);
    let error = serde_json::from_str::<History>(&unknown).expect_err("an unknown field is refused");
    assert!(error.to_string().contains("lable"), "{error}");
}

#[test]
fn sched_check_reports_the_verdict_as_exit_status() {
    let mut made = generate::history(seed());
    let folder = tempfile::tempdir().expect("a folder");
    let checked = |name: &str, text: &[u8]| {
        let file = folder.path().join(name);
        std::fs::write(&file, text).expect("written");
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_sched-check"))
            .arg(&file)
            .output()
            .expect("it runs");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let json = |history: &History| serde_json::to_vec(history).expect("plain data");
    assert_eq!(checked("good", &json(&made.history)).0, Some(0));
    let nodes = made.history.nodes.clone();
    made.history.nodes.push("n9".to_owned());
    assert_eq!(checked("empty", &json(&made.history)).0, Some(3));
    made.history.nodes = nodes;
    let process = made.history.processes[0].clone();
    made.history.processes.push(process);
    let (status, text) = checked("wrong", &json(&made.history));
    assert!(status == Some(1) && text.contains("doubled"), "{status:?} {text}");
    assert_eq!(checked("nonsense", b"{}").0, Some(2));
}

/// As long as a night of fault tests: a checker with quadratic run time would be useless.
#[test]
fn long_history_is_checked_in_seconds() {
    const SUBMITS: u64 = 100_000;
    const OCCURRENCES: i64 = 40_000;
    let mut history = generate::history(seed()).history;
    let started = history.started_at_ms;
    let id = 1_000_000;
    history.ended_at_ms = started + OCCURRENCES * 100 + 60_000;
    let accepted = |task| Answer::Accepted { task, at_ms: started };
    let asked = |key, task, plan| {
        SubmittedTask::new(key, started, accepted(task), Delivery::AtLeastOnce, plan)
    };
    let every = Plan::Every {
        first_ms: started + 100,
        every_ms: 100,
        last_ms: Some(started + OCCURRENCES * 100),
    };
    history.tasks = vec![asked("often".to_owned(), id, every)];
    history.tasks.extend((1..=SUBMITS).map(|n| asked(format!("t{n}"), n, Plan::Manual)));
    let run = |n: i64| finished_run(format!("{id}:{n}"), started + n * 100, false);
    let mut tasks = vec![queued_task("often".to_owned(), id, (1..=OCCURRENCES).map(run).collect())];
    tasks.extend((1..=SUBMITS).map(|n| queued_task(format!("t{n}"), n, Vec::new())));
    let process = |n: i64| Process {
        key: "often".to_owned(),
        run: format!("{id}:{n}"),
        attempt: 1,
        token: format!("{n}.0"),
        scheduled_at_ms: started + n * 100,
        started_at_ms: started + n * 100 + 7,
        ended_at_ms: Some(started + n * 100 + 9),
        exit_code: Some(0),
        worker: String::new(),
    };
    history.processes = (1..=OCCURRENCES).map(process).collect();
    for replica in &mut history.replicas {
        replica.read_at_ms = history.ended_at_ms;
        replica.tasks.clone_from(&tasks);
    }
    let begun = cpu_time();
    let report = check(&history);
    let took = cpu_time() - begun;
    assert_eq!(report.verdict(), Verdict::Passed, "{report}");
    println!(
        "checker: {SUBMITS} tasks and {OCCURRENCES} occurrences on {} replicas: {took:?}",
        history.nodes.len()
    );
    // Takes some seconds without optimisation.
    assert!(took < std::time::Duration::from_secs(30), "{took:?}");
}

/// Returns the CPU time of this thread, which does not depend on other load.
fn cpu_time() -> std::time::Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    std::time::Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}
