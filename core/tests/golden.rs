//! Runs every script in `testscripts/` and compares its output with the expected one. `make golden`
//! rewrites the expected output: read the diff.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod script;

use std::path::PathBuf;

use sched_core::alerts::problem::Problem;
use sched_core::alerts::report::Incident;
use sched_core::hash::stable_hash;
use sched_core::jobs::calls::validate_external_id;
use sched_core::limits::{ITEMS_PER_COMMAND_MAX, PROPOSED_PROBLEMS_MAX};
use sched_core::tables::keys;

#[test]
fn scripts_match_their_expected_output() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testscripts");
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut files: Vec<PathBuf> = std::fs::read_dir(&folder)
        .expect("testscripts")
        .map(|entry| entry.expect("entry").path())
        .collect();
    files.sort();
    assert!(files.len() >= 40, "only {} scripts in {}", files.len(), folder.display());
    let mut wrong = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).expect("readable script");
        assert!(
            text.starts_with("# "),
            "{}: the first line must describe the script",
            file.display()
        );
        let (commands, expected) = text.split_once("---\n").unwrap_or((&text, ""));
        let actual = script::ScriptRunner::new().run(commands);
        if update {
            std::fs::write(&file, format!("{}\n---\n{actual}", commands.trim_end()))
                .expect("writable script");
        } else if actual != expected {
            wrong.push(format!("{}\nexpected:\n{expected}\nactual:\n{actual}", file.display()));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// This script is too long to be read as a file.
#[test]
fn approvals_beyond_the_limit_are_announced_when_there_is_room() {
    let count = PROPOSED_PROBLEMS_MAX + 4;
    let mut commands = "submit a job manual queue=q\npublish a v1\n".to_owned();
    commands += &format!("open w queues=q release=v1\ncall a count={count}\n");
    for number in 1..=count {
        commands += &format!("assign 1:{number}>w\nstep 1:{number} ok wait=500 prompt=Ship?\n");
        commands += &format!("complete 1:{number} snooze by=1\n");
    }

    // Returns the numbers of the last runs that are announced, and whether a problem says that
    // others are not.
    let mut runner = script::ScriptRunner::new();
    let mut play = |commands: &str| {
        runner.run(commands);
        let problems = Problem::scan(runner.tables(), keys::Problem::all(), usize::MAX);
        let reports: Vec<_> =
            problems.expect("tables").into_iter().map(|open| open.report).collect();

        let numbers = reports.iter().filter_map(|report| Some(report.run?.number));
        let last: Vec<u64> = numbers.filter(|number| *number > 200).collect();
        (last, reports.iter().any(|report| report.incident == Incident::TooManyAsk))
    };

    assert_eq!(play(&commands), (vec![], true));
    assert_eq!(play("answer 1:1 ok true"), (vec![201], true));
    assert_eq!(play("cancel 1:202"), (vec![201], true));
    assert_eq!(play("cancel 1:2"), (vec![201, 203], true));

    let subject = format!("1:3-{:08x}", stable_hash(b"ok") as u32);
    assert_eq!(play(&format!("dismiss approval:{subject}")), (vec![201, 203, 204], false));
}

/// This script is too long to be read as a file.
#[test]
fn many_calls_that_the_failure_job_must_read_do_not_stop_retention() {
    let unread = ITEMS_PER_COMMAND_MAX;
    let last = unread + 1;
    let mut commands =
        "submit s.a job manual queue=q\nsubmit s.on_failure job manual queue=q\n".to_owned();
    commands += "publish s.a v1\npublish s.on_failure v1\n";
    for number in 1..=unread {
        commands += &format!("call s.a id=x{number}\ncancel 1:{number}\n");
    }
    commands += &format!("call s.a\ncancel 1:{last}\n");

    let mut runner = script::ScriptRunner::new();
    runner.run(&commands);
    let batch = format!("delete-calls 1 count={last}\n");
    let output = runner.run(&format!("{batch}{batch}at 200000\n{batch}{batch}"));

    let replies: Vec<&str> = output.lines().filter(|line| line.contains("count")).collect();
    assert_eq!(replies, ["ok count 0 []", "ok count 0 []", "ok count 0 []", "ok count 1 []"]);
}

#[test]
fn no_caller_may_use_the_external_id_of_a_failure_call() {
    assert!(validate_external_id("on_failure:7:3").is_err());
    assert!(validate_external_id("on_failure").is_ok());
}
