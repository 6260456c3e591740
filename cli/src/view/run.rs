//! Runs.

use super::{format_key_values, or_dash, time};
use crate::table::Table;
use sched_client::v1::RunState;
use sched_document::view::{Instant, ProgressView, RunDetails, RunView, format_memory};

fn format_run_state(run: &RunView) -> String {
    match (&run.pending, run.cancelling) {
        (Some(pending), _) => format!("{} ({pending})", run.state),
        (None, true) => format!("{} (cancelling)", run.state),
        (None, false) if run.skipped => format!("{} (skipped)", run.state),
        (None, false) => run.state.to_string(),
    }
}

/// How long it has run, or ran; unknown for a LOST run.
fn format_run_duration(run: &RunView) -> Option<String> {
    let ms = match run.state.0 {
        RunState::Assigned | RunState::Running => u64::try_from(time::now().millis_since(run.started_at?.0)).ok(),
        RunState::Lost => None,
        _ => run.ran_ms,
    };
    ms.map(time::format_duration)
}

/// Returns the reason for its state, or its progress while it runs.
fn reason_or_progress(run: &RunView) -> String {
    run.progress.as_ref().map_or_else(|| run.reason.clone(), format_progress)
}

/// In one line: `40 % resizing`.
fn format_progress(progress: &ProgressView) -> String {
    match (progress.percent, progress.message.as_str()) {
        (Some(percent), "") => format!("{percent} %"),
        (Some(percent), message) => format!("{percent} % {message}"),
        (None, message) => message.to_owned(),
    }
}

/// Place of the name among the columns of [`format_run_table`].
const NAME_COLUMN: usize = 1;

/// Lists runs so that the usual ones fit 100 columns. `is_of_one_task` leaves out the name, which all of them share.
pub(crate) fn format_run_table(runs: &[RunView], is_of_one_task: bool) -> String {
    // The reason of a failure has the exit code.
    let mut header = vec!["RUN", "NAME", "STATE", "SCHEDULED", "STARTED", "FOR", "REASON"];
    if is_of_one_task {
        header.remove(NAME_COLUMN);
    }
    let mut table = Table::new(&header);
    for run in runs {
        let started = run.started_at;
        let started = started.map(|started| time::format_omitting_same_date(started, run.scheduled_at, &run.time_zone));
        let mut cells = vec![
            run.run.clone(),
            or_dash(run.name.as_ref().or(run.job_title.as_ref())),
            format_run_state(run),
            time::format_instant_without_weekday(run.scheduled_at, &run.time_zone),
            or_dash(started.as_deref()),
            or_dash(format_run_duration(run).as_deref()),
            time::localize_instants(&reason_or_progress(run), &run.time_zone),
        ];
        if is_of_one_task {
            cells.remove(NAME_COLUMN);
        }
        table.add_row(cells);
    }
    table.render()
}

/// Lists runs with more columns, and instants in UTC.
pub(crate) fn format_wide_run_table(runs: &[RunView]) -> String {
    let header = ["RUN", "STATE", "SCHEDULED", "STARTED", "ENDED", "LATE MS", "WORKER", "ATTEMPTS", "EXIT", "REASON"];
    let mut table = Table::new(&header);
    for run in runs {
        table.add_row([
            run.run.clone(),
            format_run_state(run),
            run.scheduled_at.to_string(),
            or_dash(run.started_at),
            or_dash(run.ended_at),
            or_dash(run.late_ms),
            or_dash(run.worker.as_deref()),
            run.attempts.to_string(),
            or_dash(run.exit_code),
            reason_or_progress(run),
        ]);
    }
    table.render()
}

/// Shows one run, with its children.
pub(crate) fn run_details(details: &RunDetails, children: &[RunView]) -> String {
    let run = &details.run;
    let params: Vec<_> = run.params.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let clock = |instant: Option<Instant>| time::format_instant(instant, &run.time_zone);
    let mut text = format_key_values(&[
        ("run", Some(run.run.clone())),
        ("name", run.name.clone()),
        ("parent", run.parent.clone()),
        ("needs", Some(run.needs.join(" "))),
        ("follows", run.follows.clone()),
        ("state", Some(format_run_state(run))),
        ("origin", Some(run.origin.clone())),
        ("delayed until", clock(run.delayed_until)),
        ("scheduled", clock(Some(run.scheduled_at))),
        ("assigned", clock(run.assigned_at)),
        ("started", clock(run.started_at)),
        ("ended", clock(run.ended_at)),
        ("late", run.late_ms.map(|ms| format!("{ms} ms"))),
        ("queue", run.queue.clone()),
        ("worker", run.worker.clone()),
        (
            "progress",
            run.progress.as_ref().map(|last| {
                format!(
                    "{} (at {})",
                    format_progress(last),
                    time::format_instant_without_weekday(last.reported_at, &run.time_zone)
                )
            }),
        ),
        ("result", details.result.as_ref().map(serde_json::Value::to_string)),
        ("exit code", run.exit_code.map(|code| code.to_string())),
        ("processor time", run.cpu_ms.map(time::format_duration)),
        ("peak memory", run.memory_peak_bytes.map(format_memory)),
        ("reason", Some(time::localize_instants(&run.reason, &run.time_zone))),
        ("parameters", Some(params.join(", "))),
        ("workers lost", (run.losses > 0).then(|| run.losses.to_string())),
        ("stale reports", (run.stale_reports > 0).then(|| run.stale_reports.to_string())),
    ]);
    if !children.is_empty() {
        let mut table = Table::new(&["WORKER", "RUN", "STATE", "FOR", "REASON"]);
        for child in children {
            table.add_row([
                or_dash(child.worker.as_deref()),
                child.run.clone(),
                format_run_state(child),
                or_dash(format_run_duration(child).as_deref()),
                time::localize_instants(&reason_or_progress(child), &run.time_zone),
            ]);
        }
        text.push('\n');
        text.push_str(&table.render());
    }
    if !details.attempt_list.is_empty() {
        let mut table = Table::new(&["ATTEMPT", "WORKER", "ASSIGNED", "ENDED"]);
        for attempt in &details.attempt_list {
            let ended = or_dash(attempt.ended.as_deref());
            table.add_row([
                attempt.token.clone(),
                attempt.worker.clone(),
                clock(Some(attempt.assigned_at)).unwrap_or_default(),
                ended,
            ]);
        }
        text.push('\n');
        text.push_str(&table.render());
    }
    if !details.output_tail.is_empty() {
        text.push_str("\noutput:\n");
        text.push_str(&crate::output::escape_controls(&details.output_tail));
        if !text.ends_with('\n') {
            text.push('\n');
        }
    }
    text
}
