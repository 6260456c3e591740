//! Answers `runs`, `logs`, `pause` and `resume` for a job of this machine, if the cluster does not.
//!
//! The machine has the records of all starts that the cluster has not heard of, and no older ones.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use sched_core::Timestamp;
use sched_cron::attempts::{self, AttemptFile, AttemptName, ProcessEnd, StartRecord};
use sched_cron::{LineId, Overrides, Paths, TaskNames};

use crate::args::{GlobalOptions, TaskSelection, Verb};
use crate::error::CliError;
use crate::output;
use crate::table::Table;

/// Number of starts that `runs` lists.
const LISTED_STARTS_MAX: usize = 50;

#[derive(Clone, Copy)]
enum Question {
    Runs,
    Logs,
    Pause,
    Resume,
}

/// A command about one job of this machine.
pub(in crate::verbs) struct LocalRequest {
    question: Question,
    task: String,
}

impl LocalRequest {
    /// Returns the request that the machine can answer in place of a command. Programs get no such
    /// answer, because it has another form.
    pub(in crate::verbs) fn of(global: &GlobalOptions, verb: &Verb) -> Option<Self> {
        let only_task = |selection: &TaskSelection| match &selection.tasks[..] {
            [task] => Some(task.clone()),
            _ => None,
        };
        let (question, task) = match verb {
            Verb::Runs(runs) => (Question::Runs, runs.request.task.clone()?),
            Verb::Logs(logs) => (Question::Logs, logs.run.clone()),
            Verb::Pause(pause) if pause.group_key.is_none() => {
                (Question::Pause, only_task(&pause.tasks)?)
            }
            Verb::Resume(resume) if resume.group_key.is_none() => {
                (Question::Resume, only_task(&resume.tasks)?)
            }
            _ => return None,
        };

        let request = Self { question, task };
        let is_own_job = global.output.is_human_readable() && request.find_line().is_some();
        is_own_job.then_some(request)
    }

    fn find_line(&self) -> Option<LineId> {
        let names = TaskNames::read(&Paths::of_machine()).ok()?;
        names.0.into_iter().find(|(_, name)| *name == self.task).map(|(line, _)| line)
    }

    pub(in crate::verbs) fn answer(&self) -> Result<(), CliError> {
        let paths = Paths::of_machine();
        let line = self.find_line().unwrap_or_default();
        output::print_notice(
            "the cluster does not answer, so this machine answers for its own job",
        );

        match self.question {
            Question::Runs => print_starts(&paths, line),
            Question::Logs => print_latest_output(&paths, line),
            Question::Pause => self.pause(&paths, line),
            Question::Resume => self.resume(&paths, line),
        }
    }

    fn pause(&self, paths: &Paths, line: LineId) -> Result<(), CliError> {
        if sched_cron::inspect(paths).lines.iter().all(|known| known.id != line) {
            let message =
                format!("{} is no line of a crontab; stop a timer with systemctl", self.task);
            return Err(CliError::Failed(message));
        }

        sched_cron::set_local_pause(paths, line, true).map_err(file_error)?;
        output::print_text(&format!("{} is paused, until you resume it.\n", self.task))
    }

    fn resume(&self, paths: &Paths, line: LineId) -> Result<(), CliError> {
        sched_cron::set_local_pause(paths, line, false).map_err(file_error)?;

        if Overrides::read(paths).map_err(file_error)?.of(line).paused_until_ms.is_some() {
            let message = format!("the cluster has paused {}, and only it can end that", self.task);
            return Err(CliError::Failed(message));
        }
        output::print_text(&format!("{} is resumed.\n", self.task))
    }
}

/// Returns the records of a line's starts, the newest first.
fn open_starts(paths: &Paths, line: LineId) -> Result<impl Iterator<Item = AttemptFile>, CliError> {
    let names = attempts::list(paths).map_err(file_error)?;
    let of_line = names.into_iter().rev().filter(move |name| name.line == line);
    Ok(of_line.filter_map(|name: AttemptName| name.open(paths).ok()))
}

fn print_starts(paths: &Paths, line: LineId) -> Result<(), CliError> {
    let mut table = Table::new(&["STARTED", "END"]);
    for file in open_starts(paths, line)?.take(LISTED_STARTS_MAX) {
        let Some(record) = StartRecord::read(&file) else { continue };

        let end = match file.process_end() {
            Some((ProcessEnd::Exited(status), _)) => ExitStatus::from_raw(status).to_string(),
            Some((ProcessEnd::NotStarted(_), _)) => "not started".to_owned(),
            None if file.is_supervised() => "running".to_owned(),
            None if file.findings() & attempts::SKIPPED_OVERLAP != 0 => "skipped".to_owned(),
            None if file.findings() & attempts::SKIPPED_PAUSED != 0 => "paused".to_owned(),
            None => "unknown".to_owned(),
        };
        table.add_row([Timestamp::from_millis(record.started_at_ms).to_string(), end]);
    }
    output::print_text(&table.render())
}

fn print_latest_output(paths: &Paths, line: LineId) -> Result<(), CliError> {
    let Some(file) = open_starts(paths, line)?
        .find(|file| file.process_id().is_some() || file.output_bytes() > 0)
    else {
        return Err(CliError::Failed("it has not started since the cluster was lost".to_owned()));
    };

    let mut offset = 0;
    while let Some((from, bytes)) = file.read_output_chunk(offset).map_err(file_error)? {
        output::print_text(&output::escape_controls(&String::from_utf8_lossy(&bytes)))?;
        offset = from + bytes.len() as u64;
    }
    Ok(())
}

fn file_error(error: std::io::Error) -> CliError {
    CliError::Failed(format!("the records of this machine: {error}"))
}
