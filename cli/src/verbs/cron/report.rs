//! Lists the lines of this machine's crontabs, with their tasks.

use sched_cron::{CronState, Inventory, Line, Overrides, Paths, TaskNames};
use serde::Serialize;

use crate::args::Format;
use crate::error::CliError;
use crate::output;
use crate::table::Table;
use crate::view::time::now;

#[derive(Serialize)]
struct Report {
    /// Which program starts the lines.
    state: &'static str,
    lines: Vec<LineView>,
    /// The crontabs that cron ignores.
    ignored: Vec<String>,
}

#[derive(Serialize)]
struct LineView {
    /// It is `None` until the cluster has made a task of the line.
    task: Option<String>,
    paused: bool,
    file: String,
    line: usize,
    user: String,
    schedule: String,
    command: String,
}

/// Prints the lines, and warns of the files that cron ignores.
pub(super) fn print_report(format: Format, paths: &Paths) -> Result<(), CliError> {
    let Inventory { lines, faults, .. } = sched_cron::inspect(paths);
    let names = TaskNames::read(paths).unwrap_or_default();
    let overrides = Overrides::read(paths).unwrap_or_default();

    let to_view = |line: Line| LineView {
        task: names.0.get(&line.id).cloned(),
        paused: overrides.of(line.id).is_paused(now().as_millis()),
        file: line.file,
        line: line.number,
        user: line.user,
        schedule: line.schedule,
        command: line.command,
    };
    let report = Report {
        state: name_state(paths.cron_state()),
        lines: lines.into_iter().map(to_view).collect(),
        ignored: faults.iter().map(|fault| fault.file.clone()).collect(),
    };
    output::print_data(format, &report, render_table)?;

    for fault in faults {
        output::print_warning(&format!("cron ignores all of {fault}"));
    }
    Ok(())
}

fn name_state(state: CronState) -> &'static str {
    match state {
        CronState::Off => "off",
        CronState::StandIn => "on",
        CronState::RealCron => "failed",
        CronState::Stopped => "stopped",
    }
}

fn render_table(report: &Report) -> String {
    let mut table = Table::new(&["TASK", "LINE", "USER", "SCHEDULE", "COMMAND"]);
    for line in &report.lines {
        let mut task = line.task.as_deref().unwrap_or("-").to_owned();
        if line.paused {
            task.push_str(" (paused)");
        }

        let place = format!("{}:{}", line.file, line.line);
        table.add_row([
            task,
            place,
            line.user.clone(),
            line.schedule.clone(),
            line.command.clone(),
        ]);
    }
    format!("{}\n", table.render())
}
