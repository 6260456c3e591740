//! Problems and notifications in scripts.

use std::fmt::Write;

use sched_core::alerts::notice::{Event, Notification};
use sched_core::alerts::problem::Problem;
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{MemTables, Table, View, keys};
use sched_core::time::rewrite_instants;
use sched_core::{Command, Timestamp};

fn open_problems(tables: &MemTables) -> Vec<Problem> {
    Problem::scan(tables, keys::Problem::all(), usize::MAX).expect("readable")
}

/// Shows all notifications about problems so far, and the open problems.
pub(super) fn show(tables: &MemTables, out: &mut String) {
    let short = |text: String| rewrite_instants(&text, |at| at.as_millis().to_string());
    let (from, to) = keys::Notice::all();
    for (_, value) in tables.scan(Table::Notices, &from, &to, usize::MAX).expect("readable") {
        let Notification { to, event, report, .. } =
            decode(Kind::Notice, &value).expect("a notification");
        if let Event::Problem { stage, .. } = event {
            let _ = writeln!(out, "  to {to}, {}: {}", stage.as_str(), short(report.sentence()));
        }
    }
    for problem in open_problems(tables) {
        let _ = writeln!(out, "  open {}: {}", problem.id, short(problem.report.sentence()));
    }
}

/// Returns the review that the leader would propose.
pub(super) fn plan_review(tables: &MemTables, now: Timestamp) -> Command {
    let due = open_problems(tables)
        .into_iter()
        .filter(|problem| problem.needs_review(tables, now).expect("readable"));
    Command::Problems {
        open: Vec::new(),
        close: Vec::new(),
        review: due.map(|problem| problem.id).collect(),
    }
}
