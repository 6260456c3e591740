//! Shows what lists and charts read: lists of tasks, their recent past, and totals per minute.

use std::fmt::Write;

use sched_core::history::minute::MinuteTotals;
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{Key, MemTables, Table, TaskList, View, keys};
use sched_core::task::{OccurrenceOutcome, TaskStatus};
use sched_core::{TaskId, Timestamp};

/// Shows every list that is not empty, and the recent past of each task.
pub(super) fn show(tables: &MemTables, out: &mut String) {
    for list in TaskList::ALL {
        let (from, to) = keys::Listed::with(list).with(None).all();
        let entries = tables.scan(Table::Lists, &from, &to, 1000).expect("readable");
        let entry = |key: &[u8]| {
            let (_, _, at, TaskId(id)) = keys::Listed::decode(key).expect("an entry");
            format!("{id}@{}", at.as_millis())
        };
        if !entries.is_empty() {
            let entries: Vec<String> = entries.iter().map(|(key, _)| entry(key)).collect();
            let _ = writeln!(out, "  {list:?}: {}", entries.join(" "));
        }
    }
    for (key, value) in tables.scan(Table::Status, &[], &[0xff; 32], 1000).expect("readable") {
        let id = keys::Task::decode(&key).expect("task key");
        let status: TaskStatus = decode(Kind::TaskStatus, &value).expect("status");
        let marks: Vec<&str> =
            status.recent.strip.outcomes().map(OccurrenceOutcome::as_str).collect();
        let _ =
            writeln!(out, "  task {id} [{}] usual={:?}", marks.join(" "), status.recent.usual_ms);
    }
}

/// Shows the totals of all minutes that have passed.
pub(super) fn show_minutes(tables: &MemTables, out: &mut String) {
    let (from, to) = Key::minutes_range(Timestamp::MIN, Timestamp::MAX);
    for (key, value) in tables.scan(Table::Meta, &from, &to, 1000).expect("readable") {
        let begins = keys::Minute::decode(&key).expect("a minute");
        let minute: MinuteTotals = decode(Kind::Minute, &value).expect("totals");
        let _ = writeln!(
            out,
            "  {} started={} failed={}",
            begins.as_millis(),
            minute.started,
            minute.failed
        );
    }
}

/// Shows the outcomes of a task's occurrences.
pub(super) fn show_outcomes(tables: &MemTables, out: &mut String, task: &str) {
    let task = TaskId(task.parse().expect("task id"));
    let list = sched_core::history::outcomes::list_outcomes(tables, task, Timestamp::MAX)
        .expect("readable");
    for (kind, spans) in [("span", list.spans), ("range", list.ranges)] {
        for span in spans {
            let first = span.first.as_millis();
            let last = span.last.as_millis();
            let outcome = span.outcome.as_str();
            let _ = writeln!(out, "  {kind} {first}..{last}/{} {outcome}", span.count);
        }
    }
}
