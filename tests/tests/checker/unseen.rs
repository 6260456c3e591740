//! Attempts whose machine died before the recorder saw their process.

use sched_tests::checker::{
    Answer, Bounds, Death, Delivery, FORMAT_VERSION, History, Plan, Process, Replica, StoredRun,
    SubmittedTask, Verdict, check,
};

use crate::generate::{finished_run, queued_task};

const DUE_S: i64 = 100;
/// With this lease, the next attempt must start 55 s after a death.
const LEASE_MS: i64 = 50_000;

/// Returns the history of a one-shot. `starts` has the number and time of each attempt that the
/// recorder saw. A process ends in the second of its start: with its machine if one dies then, else
/// with success.
fn history(deaths_s: &[i64], starts: &[(u32, i64)], run: StoredRun, read_at_s: i64) -> History {
    let key = "report".to_owned();
    let process = |&(attempt, at_s): &(u32, i64)| Process {
        key: key.clone(),
        run: run.run.clone(),
        attempt,
        token: format!("{attempt}.0"),
        scheduled_at_ms: DUE_S * 1000,
        started_at_ms: at_s * 1000,
        ended_at_ms: Some(at_s * 1000 + 10),
        exit_code: (!deaths_s.contains(&at_s)).then_some(0),
        worker: String::new(),
    };
    let death = |at_s: &i64| Death {
        worker: format!("w{at_s}"),
        from_ms: at_s * 1000 + 5,
        to_ms: at_s * 1000 + 20,
    };
    History {
        format: FORMAT_VERSION,
        label: String::new(),
        seed: 0,
        bounds: Bounds::default(),
        started_at_ms: 0,
        ended_at_ms: read_at_s * 1000,
        nodes: vec!["n1".to_owned()],
        tasks: vec![one_shot(&key)],
        processes: starts.iter().map(process).collect(),
        intended: Vec::new(),
        faults: Vec::new(),
        deaths: deaths_s.iter().map(death).collect(),
        replicas: vec![Replica {
            node: "n1".to_owned(),
            read_at_ms: read_at_s * 1000,
            applied: None,
            state_hash: None,
            tasks: vec![queued_task(key, 1, vec![run])],
        }],
        operations: Vec::new(),
    }
}

fn one_shot(key: &str) -> SubmittedTask {
    let answer = Answer::Accepted { task: 1, at_ms: 0 };
    let plan = Plan::Times(vec![DUE_S * 1000]);
    SubmittedTask {
        lease_ms: LEASE_MS,
        ..SubmittedTask::new(key.to_owned(), 0, answer, Delivery::AtLeastOnce, plan)
    }
}

/// Returns a run whose earlier attempts were granted and lost.
fn stored_run(state: &str, attempts: u32) -> StoredRun {
    StoredRun {
        state: state.to_owned(),
        attempts,
        losses: attempts - 1,
        ..finished_run("1:1".to_owned(), DUE_S * 1000, false)
    }
}

/// Asserts that the history passes with `limit_s`, and has a violation with one second more.
#[track_caller]
fn assert_limit(limit_s: i64, history: impl Fn(i64) -> History) {
    let report = check(&history(limit_s));
    assert_eq!(report.verdict(), Verdict::Passed, "{report}");
    let report = check(&history(limit_s + 1));
    assert_eq!(report.violations.len(), 1, "{report}");
}

#[track_caller]
fn assert_latest_start(deaths_s: &[i64], earlier: &[(u32, i64)], attempt: u32, limit_s: i64) {
    assert_limit(limit_s, |at_s| {
        let starts = [earlier, &[(attempt, at_s)]].concat();
        history(deaths_s, &starts, stored_run("FINISHED", attempt), 1_000)
    });
}

#[test]
fn attempt_after_an_unseen_one_may_wait_for_the_lease() {
    assert_latest_start(&[100], &[], 2, 155);
    assert_latest_start(&[100, 150], &[], 3, 205);
    assert_latest_start(&[100, 150], &[(1, 100)], 3, 205);
}

#[test]
fn death_excuses_nothing_without_an_unseen_attempt() {
    assert_latest_start(&[100], &[], 1, 115);
    assert_latest_start(&[100, 150], &[], 2, 155);
    assert_latest_start(&[100, 150], &[(1, 100)], 2, 155);
}

#[test]
fn unseen_attempt_excuses_nothing_without_a_death_while_it_was_due() {
    assert_latest_start(&[], &[], 2, 115);
    assert_latest_start(&[99, 120], &[], 2, 115);
    assert_latest_start(&[100], &[], 3, 155);
}

#[test]
fn unseen_attempt_may_count_as_running_until_its_lease_ends() {
    assert_limit(155, |read_at_s| history(&[100], &[], stored_run("RUNNING", 1), read_at_s));
    assert_limit(205, |read_at_s| {
        history(&[100, 150], &[(1, 100)], stored_run("RUNNING", 2), read_at_s)
    });
}

#[test]
fn attempt_that_was_never_granted_has_no_lease() {
    let run = StoredRun { losses: 0, ..stored_run("FINISHED", 2) };
    assert_limit(115, |at_s| history(&[100], &[(2, at_s)], run.clone(), 1_000));
    for state in ["PENDING", "ASSIGNED"] {
        let report = check(&history(&[100], &[], stored_run(state, 1), 150));
        assert_eq!(report.violations.len(), 1, "{report}");
    }
}
