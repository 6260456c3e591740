//! Formats runs for display.

use sched_client::v1::{self, RunState};
use sched_core::text::{format_pairs, shortened_to};
use sched_proto::show::{
    Instant, State, format_memory, format_run_id, params_by_key, select_steps,
};

use super::{format_key_values, or_dash, time};
use crate::output::escape_controls;
use crate::table::{CELL_CHARS_MAX, Table};

fn format_run_state(run: &v1::Run) -> String {
    let state = sched_proto::show::format_run_state(run);
    match run.pending() {
        v1::Pending::Unspecified if run.cancelling => format!("{state} (cancelling)"),
        v1::Pending::Unspecified if run.skipped => format!("{state} (skipped)"),
        v1::Pending::Unspecified => state,
        pending => format!("{state} ({})", State(pending)),
    }
}

/// Formats the duration of a run so far. The duration of a LOST run is unknown.
fn format_run_duration(run: &v1::Run) -> Option<String> {
    let ms = match run.state() {
        RunState::Assigned | RunState::Running => {
            let Instant(started_at) = Instant::from(run.started_at_unix_ms?);
            u64::try_from(time::now().millis_since(started_at)).ok()
        }
        RunState::Lost => None,
        _ => run.ran_ms,
    };
    ms.map(time::format_duration)
}

/// Returns the progress of a run if it has any, or else the reason for its state.
fn reason_or_progress(run: &v1::Run) -> String {
    run.progress.as_ref().map_or_else(|| run.reason.clone(), format_progress)
}

/// Formats progress in one line: `40 % resizing`.
fn format_progress(progress: &v1::Progress) -> String {
    match (progress.percent, progress.message.as_str()) {
        (Some(percent), "") => format!("{percent} %"),
        (Some(percent), message) => format!("{percent} % {message}"),
        (None, message) => message.to_owned(),
    }
}

/// Maximum number of characters of a call's arguments in a table, so that the reason beside them
/// stays in view.
const ARGUMENT_CHARS_MAX: usize = 40;

/// Maximum number of characters of arguments or a result in the details of a run, so that the other
/// details stay on the screen.
const VALUE_CHARS_MAX: usize = 1000;

/// Formats the arguments or the result of a run.
fn format_value(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes.trim_ascii_end());
    if text.chars().count() <= VALUE_CHARS_MAX {
        return text.into_owned();
    }

    let beginning = shortened_to(&text, VALUE_CHARS_MAX);
    format!("{beginning} ({} bytes; -o json shows all)", bytes.len())
}

/// Formats runs as a table that usually fits into 100 terminal columns. If `is_of_one_task` is set,
/// the NAME column is left out, because all runs belong to the same task. The calls of one job are
/// shown with their keys and arguments.
pub(crate) fn format_run_table(runs: &[v1::Run], is_of_one_task: bool) -> String {
    // There is no column for the exit code, because the REASON column of a failed run already shows
    // it.
    let header = [
        "RUN",
        "NAME",
        "WORKER",
        "STATE",
        "SCHEDULED",
        "STARTED",
        "FOR",
        "KEY",
        "ARGUMENTS",
        "REASON",
    ];
    let mut hidden = hidden_columns(runs, is_of_one_task).to_vec();
    // Only the worker tells the children of a run apart.
    if runs.iter().all(|run| run.parent.is_none()) {
        hidden.push("WORKER");
    }

    // All rows use one time zone, so that their times can be compared.
    let zone = match runs {
        [first, others @ ..] if others.iter().all(|run| run.zone == first.zone) => {
            first.zone.clone()
        }
        _ => time::local_zone(),
    };

    Table::format_without(&hidden, header, runs, |run| {
        let call = run.call.clone().unwrap_or_default();
        let scheduled = Instant::from(run.scheduled_at_unix_ms);
        let started = run
            .started_at_unix_ms
            .map(|unix_ms| time::format_omitting_same_date(unix_ms.into(), scheduled, &zone));
        let reason = time::localize_instants(&reason_or_progress(run), &zone);

        [
            or_dash(run.id.map(format_run_id)),
            or_dash(run.task_name.as_ref()),
            run.worker.clone(),
            format_run_state(run),
            time::format_instant_without_weekday(run.scheduled_at_unix_ms, &zone),
            or_dash(started),
            or_dash(format_run_duration(run)),
            or_dash(call.key),
            shortened_to(&call.args_preview, ARGUMENT_CHARS_MAX),
            shortened_to(&reason, CELL_CHARS_MAX),
        ]
    })
}

/// Returns the columns that [`format_run_table`] leaves out.
fn hidden_columns(runs: &[v1::Run], is_of_one_task: bool) -> &'static [&'static str] {
    if !is_of_one_task {
        return &["KEY", "ARGUMENTS"];
    }

    let has_calls = runs.iter().any(|run| run.call.is_some());
    if !has_calls {
        return &["NAME", "KEY", "ARGUMENTS"];
    }

    let has_keys = runs.iter().filter_map(|run| run.call.as_ref()).any(|call| call.key.is_some());
    if has_keys { &["NAME", "STARTED"] } else { &["NAME", "STARTED", "KEY"] }
}

/// Lists runs with more columns, and instants in UTC.
pub(crate) fn format_wide_run_table(runs: &[v1::Run]) -> String {
    let header = [
        "RUN",
        "STATE",
        "SCHEDULED",
        "STARTED",
        "ENDED",
        "LATE MS",
        "WORKER",
        "ATTEMPTS",
        "EXIT",
        "REASON",
    ];
    Table::format(header, runs, |run| {
        [
            or_dash(run.id.map(format_run_id)),
            format_run_state(run),
            Instant::from(run.scheduled_at_unix_ms).to_string(),
            or_dash(run.started_at_unix_ms.map(Instant::from)),
            or_dash(run.ended_at_unix_ms.map(Instant::from)),
            or_dash(run.late_ms),
            or_dash(Some(&run.worker)),
            run.attempts_count.to_string(),
            or_dash(run.exit_code),
            reason_or_progress(run),
        ]
    })
}

/// Formats the steps of a run. The last column has the prompt of a wait, or the first subtasks of a
/// gather, beginning with failed ones.
fn format_steps(run: &v1::Run, steps: &[v1::Step]) -> String {
    let selected_steps = select_steps(steps);
    let has_omitted_steps = selected_steps.len() < steps.len();
    let now = time::now().as_millis();

    let header = ["STEP", "KIND", "STATE", "FOR", "DETAILS", "ABOUT"];
    let table = Table::format(header, selected_steps, |step| {
        let duration_ms = step.lasted_until(run, now).abs_diff(step.started_at_unix_ms);
        let subtasks: Vec<_> =
            step.subtasks.iter().filter_map(|subtask| subtask.run.map(format_run_id)).collect();

        [
            step.name.clone(),
            State(step.kind()).to_string(),
            State(step.state()).to_string(),
            time::format_duration(duration_ms),
            step.summary(|at| time::format_instant_without_weekday(at, &run.zone)),
            format!("{}{}", step.prompt, subtasks.join(" ")),
        ]
    });

    let footer = if has_omitted_steps { "-o json also shows the earlier steps\n" } else { "" };
    format!("\n{table}{footer}")
}

/// Shows one run, with its children, steps, attempts and the end of its output.
pub(crate) fn run_details(
    details: &v1::GetRunReply,
    children: &[v1::Run],
    steps: &[v1::Step],
) -> String {
    let run = &details.run.clone().unwrap_or_default();
    let mut text = format_run_summary(run, details);

    if !children.is_empty() {
        text.push('\n');
        text.push_str(&format_children(children, &run.zone));
    }
    if !steps.is_empty() {
        text.push_str(&format_steps(run, steps));
    }
    if !run.attempts.is_empty() {
        text.push('\n');
        text.push_str(&format_attempts(run));
    }

    if !details.output_tail.is_empty() {
        let output = String::from_utf8_lossy(&details.output_tail);
        text.push_str("\noutput:\n");
        text.push_str(&escape_controls(&output));
        if !text.ends_with('\n') {
            text.push('\n');
        }
    }
    text
}

/// Formats the `key  value` lines with which the details of a run begin.
fn format_run_summary(run: &v1::Run, details: &v1::GetRunReply) -> String {
    let call = run.call.clone().unwrap_or_default();
    let format_time = |instant: Option<i64>| time::format_instant(instant, &run.zone);

    let needs: Vec<_> = run.needs.iter().copied().map(format_run_id).collect();
    let params = format_pairs(params_by_key(&run.params));
    let arguments = if details.args.is_empty() && call.args_bytes > 0 {
        format!("{}… ({} bytes)", call.args_preview, call.args_bytes)
    } else {
        format_value(&details.args)
    };
    let progress = run.progress.as_ref().map(|progress| {
        let at = time::format_instant_without_weekday(progress.reported_at_unix_ms, &run.zone);
        format!("{} (at {at})", format_progress(progress))
    });

    format_key_values(&[
        ("run", run.id.map(format_run_id)),
        ("name", run.task_name.clone()),
        ("parent", run.parent.or(run.subtask_of).map(format_run_id)),
        ("needs", Some(needs.join(" "))),
        ("follows", run.follows.map(format_run_id)),
        ("state", Some(format_run_state(run))),
        ("origin", Some(State(run.origin()).to_string())),
        ("arguments", Some(arguments)),
        ("external id", call.external_id),
        ("key", call.key),
        ("group key", call.group_key),
        ("expires", format_time(call.expires_unix_ms)),
        ("delayed until", format_time(run.delayed_until_unix_ms)),
        ("scheduled", format_time(Some(run.scheduled_at_unix_ms))),
        ("assigned", format_time(run.assigned_at_unix_ms)),
        ("started", format_time(run.started_at_unix_ms)),
        ("ended", format_time(run.ended_at_unix_ms)),
        ("late", run.late_ms.map(|ms| format!("{ms} ms"))),
        ("queue", run.queue.clone()),
        ("worker", Some(run.worker.clone())),
        ("progress", progress),
        ("result", Some(format_value(&details.result))),
        ("exit code", run.exit_code.map(|code| code.to_string())),
        ("processor time", run.usage.map(|usage| time::format_duration(usage.cpu_ms))),
        ("peak memory", run.usage.map(|usage| format_memory(usage.memory_peak_bytes))),
        ("reason", Some(time::localize_instants(&run.reason, &run.zone))),
        ("cause", call.cause),
        ("parameters", Some(params.join(", "))),
        ("workers lost", (run.losses > 0).then(|| run.losses.to_string())),
        ("stale reports", (run.stale_reports > 0).then(|| run.stale_reports.to_string())),
    ])
}

/// Formats a table of a run's children, with instants in `zone`.
fn format_children(children: &[v1::Run], zone: &str) -> String {
    Table::format(["WORKER", "RUN", "STATE", "FOR", "REASON"], children, |child| {
        [
            or_dash(Some(&child.worker)),
            or_dash(child.id.map(format_run_id)),
            format_run_state(child),
            or_dash(format_run_duration(child)),
            time::localize_instants(&reason_or_progress(child), zone),
        ]
    })
}

/// Formats a table of a run's attempts.
fn format_attempts(run: &v1::Run) -> String {
    Table::format(["ATTEMPT", "WORKER", "ASSIGNED", "ENDED"], &run.attempts, |attempt| {
        let assigned_at = time::format_instant(Some(attempt.assigned_at_unix_ms), &run.zone);
        let ended = match attempt.ended() {
            v1::AttemptEnd::Unspecified => None,
            end => Some(State(end)),
        };

        [attempt.token(), attempt.worker.clone(), assigned_at.unwrap_or_default(), or_dash(ended)]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_of_different_zones_are_shown_in_one_zone() {
        let runs = ["Asia/Tokyo", "Europe/Zurich"]
            .map(|zone| v1::Run { zone: zone.into(), ..Default::default() });
        let table = format_run_table(&runs, false);
        assert_eq!(table.lines().nth(1), table.lines().nth(2));
        assert!(format_run_table(&runs[..1], false).contains("09:00 JST"));
    }

    #[test]
    fn large_arguments_and_results_are_cut() {
        let large = || vec![b'x'; 400_000].into();
        let text = run_details(
            &v1::GetRunReply { args: large(), result: large(), ..Default::default() },
            &[],
            &[],
        );
        assert_eq!(text.matches("x… (400000 bytes; -o json shows all)").count(), 2);
        assert!(text.len() < 3 * VALUE_CHARS_MAX);
    }
}
