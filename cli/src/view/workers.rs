//! Formats the list of workers.

use std::fmt::Write as _;

use sched_proto::show::State;
use sched_proto::v1;

use super::{escape_line, or_dash};
use crate::table::Table;

/// Lists workers.
pub(crate) fn format_worker_table(workers: &[v1::Worker]) -> String {
    let header =
        ["WORKER", "STATE", "DRAINED", "RUNNING", "SLOTS", "NODE", "CONTACT", "SESSION", "LABELS"];
    let mut text = Table::format(header, workers, worker_row);

    // Print each fault message below the table, because it is a whole sentence.
    for worker in workers.iter().filter(|worker| !worker.fault.is_empty()) {
        // Writing into a String cannot fail.
        let _ = writeln!(text, "\n{}: {}", escape_line(&worker.name), escape_line(&worker.fault));
    }
    text
}

/// Returns a worker's cells for [`format_worker_table`].
fn worker_row(worker: &v1::Worker) -> [String; 9] {
    let drained = match &worker.drain {
        Some(drain) if drain.note.is_empty() => "yes".to_owned(),
        Some(drain) => format!("yes: {}", drain.note),
        None => "no".to_owned(),
    };
    let contact = worker.last_contact_ms.map(|ms| {
        let seconds = ms / 1000;
        let tenths = ms % 1000 / 100;
        format!("{seconds}.{tenths} s ago")
    });

    let mut labels = sched_core::text::format_pairs(&worker.labels);
    if worker.dedicated {
        labels.push("(dedicated)".to_owned());
    }

    [
        worker.name.clone(),
        State(worker.state()).to_string(),
        drained,
        worker.running.to_string(),
        worker.slots.to_string(),
        or_dash(worker.node),
        or_dash(contact),
        or_dash(Some(&worker.session)),
        or_dash(Some(labels.join(" "))),
    ]
}
