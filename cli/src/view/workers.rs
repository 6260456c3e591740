//! Formats the list of workers.

use std::fmt::Write as _;

use sched_proto::show::State;
use sched_proto::v1;

use super::{escape_line, or_dash};
use crate::table::Table;

/// Lists workers.
pub(crate) fn format_worker_table(workers: &[v1::Worker]) -> String {
    let mut text = Table::format(
        ["WORKER", "STATE", "DRAINED", "RUNNING", "SLOTS", "NODE", "CONTACT", "SESSION", "LABELS"],
        workers,
        |worker| {
            let mut labels = sched_core::text::format_pairs(&worker.labels);
            labels.extend(worker.dedicated.then(|| "(dedicated)".to_owned()));
            let contact =
                worker.last_contact_ms.map(|ms| format!("{}.{} s ago", ms / 1000, ms % 1000 / 100));
            [
                worker.name.clone(),
                State(worker.state()).to_string(),
                match &worker.drain {
                    Some(drain) if drain.note.is_empty() => "yes".to_owned(),
                    Some(drain) => format!("yes: {}", drain.note),
                    None => "no".to_owned(),
                },
                worker.running.to_string(),
                worker.slots.to_string(),
                or_dash(worker.node),
                or_dash(contact),
                or_dash(Some(&worker.session)),
                or_dash(Some(labels.join(" "))),
            ]
        },
    );
    for worker in workers {
        if !worker.fault.is_empty() {
            // Print the worker's fault message below the table, because it is a whole sentence.
            // Writing into a String cannot fail.
            let _ =
                writeln!(text, "\n{}: {}", escape_line(&worker.name), escape_line(&worker.fault));
        }
    }
    text
}
