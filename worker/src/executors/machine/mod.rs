//! Follows the starts of a machine's own jobs: the lines of its crontabs, and its timers.
//!
//! Each start has an attempt file in the folder of the [stand-in](sched_cron). The executor copies
//! the output from there, passes on requests to stop, and judges the end. For a run that the
//! cluster has assigned, it first has the job started. It names the job only by its id, so no
//! command comes from the cluster.

mod timers;
mod verdict;

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::Timestamp;
use sched_core::run::{RunResult, Verdict};
use sched_cron::attempts::{self, AttemptFile, AttemptName, Occasion, StartRecord};
use sched_cron::{EXIT_NO_LINE, LineId, Paths, TaskNames};
use sched_proto::action::{Action, WatchedAction};
use sched_proto::worker as pb;
use sched_supervisor::StopReason;
use timers::Timers;
pub(crate) use timers::{Timer, TimerList};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use verdict::{Ending, Habit};

use super::Outcome;
use crate::WorkerClock;
use crate::detached::{AttemptFileStore, StartTime};
use crate::output::OutputWriter;
use crate::stop::{StopCause, StopSignal};
use crate::supervisor_client::{ProcessEnd, SupervisorManager, cause_from_stop_reason};
use crate::wire::Assignment;

/// The file in the stand-in's folder that stores the [`Habit`] of each line.
const HABITS_FILE: &str = "habits.json";

/// Maximum number of lines whose habits are stored. It leaves room for lines that are gone.
const HABITS_MAX: usize = 10_000;

/// How long the stand-in may take to begin a line on request.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a run waits for the report of a start that the machine has made by itself.
const REPORT_SNOOZE_MS: u64 = 10_000;

/// Size of the output of anacron that is searched for failed jobs. It mails that of the jobs.
const ANACRON_OUTPUT_BYTES: u64 = 64 * 1024;

/// Size of the output in the preview of a result. It is as much as an alert shows.
const PREVIEW_OUTPUT_BYTES: u64 = 1000;

/// Follows the starts of a machine's own jobs.
pub struct MachineExecutor {
    pub(crate) paths: Paths,
    pub(crate) timers: Timers,
    supervisors: SupervisorManager,
    attempt_files: Arc<AttemptFileStore>,
    clock: WorkerClock,
    habits: Arc<Mutex<BTreeMap<LineId, Habit>>>,
}

impl MachineExecutor {
    pub(crate) fn new(
        paths: Paths,
        supervisors: SupervisorManager,
        attempt_files: Arc<AttemptFileStore>,
        clock: WorkerClock,
    ) -> Self {
        let habits = sched_cron::read_json(&paths.state_folder().join(HABITS_FILE));
        Self {
            timers: Timers::new(paths.clone(), clock.clone()),
            habits: Arc::new(Mutex::new(habits.unwrap_or_default())),
            paths,
            supervisors,
            attempt_files,
            clock,
        }
    }

    /// Follows a start to its end. Starts the job first, if the cluster has asked for this run.
    pub(crate) async fn run(
        &self,
        assignment: &Assignment,
        action: &WatchedAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let Some(name) = attempt_name(assignment, action) else {
            return Outcome::failure(format!("this machine has no job {:?}", action.id));
        };

        let is_adopted = self.attempt_files.file(assignment.token).is_some();
        if matches!(name.occasion, Occasion::Requested(_))
            && !is_adopted
            && let Err(outcome) = self.start(assignment, &name, stop).await
        {
            return outcome;
        }

        let is_service_stopped = self.timers.wait_for_end(&name, stop).await;

        let paths = self.paths.clone();
        let opened_name = name.clone();
        let opening = spawn_blocking(move || {
            let file = opened_name.open(&paths).ok()?;
            Some((StartRecord::read(&file)?, Arc::new(file)))
        });
        let Ok(Some((record, file))) = opening.await else {
            return Outcome::lost("the record of its start is missing or damaged");
        };

        let (ended, ended_at) =
            self.supervisors.adopt(assignment, file.clone(), stop, output).await;
        let mut outcome = match (ended.end, ended.why) {
            (ProcessEnd::Detached, _) => return Outcome::detached(),
            (ProcessEnd::SupervisorBlocked, _) => Outcome::stopped(),
            _ if is_service_stopped => Outcome::stopped(),
            (ProcessEnd::Exited(_), Some(StopReason::Leaving)) => {
                let reason = "ended by the shutdown of its machine".to_owned();
                Outcome::new(Verdict::Terminated { reason })
            }
            (ProcessEnd::Exited(_), Some(reason)) => {
                Outcome::stopped_with_cause(cause_from_stop_reason(reason, assignment))
            }
            (end, _) => self.judge(name.line, &record, read_ending(&file, &record, end)).await,
        };

        // Only one service hides the exit codes of its jobs.
        let is_anacron = record.service_result.is_some() && action.hides_exit_code;
        if is_anacron && outcome.verdict == Some(Verdict::Success) {
            let reading = spawn_blocking(move || read_output_tail(&file, ANACRON_OUTPUT_BYTES));
            let output = reading.await.unwrap_or_default();
            outcome = verdict::judge_anacron(&String::from_utf8_lossy(&output));
        }

        let ended_at = ended_at.map(|at| start_time(&record).to_wall_clock_time(at));
        Outcome { ended_at, usage: ended.usage, ..outcome }
    }

    /// Starts a job on request. Returns when its attempt file exists.
    async fn start(
        &self,
        assignment: &Assignment,
        name: &AttemptName,
        stop: &mut StopSignal,
    ) -> Result<(), Outcome> {
        // A backfill can arrive before the machine has reported its own start of that occurrence.
        // The cluster then gives this run to that start.
        let occasion = Occasion::Due(assignment.scheduled_at.as_millis());
        let own_start = AttemptName { occasion, line: name.line }.path(&self.paths);
        if tokio::fs::try_exists(own_start).await.unwrap_or(false) {
            let reason = "not started: its machine has started this occurrence, and will report it";
            return Err(Outcome::snooze(REPORT_SNOOZE_MS, reason));
        }

        if let Some(timer) = self.timers.find(name.line) {
            return self.timers.run_service(&timer, name, stop).await;
        }

        // With this record, the next worker process follows the job if this one ends.
        let attempt_files = self.attempt_files.clone();
        let owned = assignment.clone();
        let started = StartTime::now(&self.clock);
        let _ = spawn_blocking(move || attempt_files.write_record(&owned, "", started)).await;

        match timeout(START_TIMEOUT, self.start_line(assignment, name.line)).await {
            Ok(Ok(Some(0))) => Ok(()),
            Ok(Ok(Some(code))) if code == i32::from(EXIT_NO_LINE) => {
                Err(Outcome::failure("no crontab that cron obeys has this line any more"))
            }
            Ok(Ok(_)) => Err(Outcome::failure("not started; the worker's log says why")),
            Ok(Err(error)) => {
                Err(Outcome::failure(format!("{}: {error}", self.paths.program().display())))
            }
            Err(_) => Err(Outcome::lost("the stand-in for cron has not answered")),
        }
    }

    /// Returns the exit code of `sched-cron start`.
    async fn start_line(&self, assignment: &Assignment, line: LineId) -> io::Result<Option<i32>> {
        let mut command = Command::new(self.paths.program());
        command.args(["start", &line.to_string(), &assignment.token.to_string()]);
        command.env_clear().envs([self.paths.root_variable()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
        Ok(command.status().await?.code())
    }

    /// Judges the end of a start, and stores what that teaches about the job.
    async fn judge(&self, line: LineId, record: &StartRecord, ending: Ending) -> Outcome {
        let known_habit = self.habits.lock().get(&line).cloned().unwrap_or_default();
        let mut habit = known_habit.clone();
        let outcome = verdict::judge(record, ending, &mut habit);
        if habit == known_habit {
            return outcome;
        }

        let habits = self.habits.clone();
        let paths = self.paths.clone();
        let storing = spawn_blocking(move || {
            let mut habits = habits.lock();
            if habits.len() >= HABITS_MAX {
                // A line without its habit would have its next silent failure excused.
                let present = TaskNames::read(&paths)?;
                habits.retain(|line, _| present.0.contains_key(line));
            }
            habits.insert(line, habit);
            sched_cron::write_json(&paths.state_folder().join(HABITS_FILE), &*habits)
        });
        if let Ok(Err(error)) = storing.await {
            tracing::warn!(%error, "usual exit codes of the lines not stored");
        }
        outcome
    }

    /// Returns the result that an ended start will be reported with, and changes nothing. Returns
    /// `None` if its file records no end. This blocks.
    pub(crate) fn preview_result(
        &self,
        name: &AttemptName,
        time_limit: Option<Duration>,
    ) -> Option<RunResult> {
        let file = name.open(&self.paths).ok()?;
        let record = StartRecord::read(&file)?;
        let (end, ended_at) = file.process_end()?;

        let outcome = match file.stop_reason() {
            Some(StopReason::Limit) => {
                Outcome::new(StopCause::TimeLimit(time_limit.unwrap_or_default()).verdict())
            }
            Some(_) => return None,
            None => {
                let mut habit = self.habits.lock().get(&name.line).cloned().unwrap_or_default();
                verdict::judge(&record, read_ending(&file, &record, end.into()), &mut habit)
            }
        };

        let output_tail = read_output_tail(&file, PREVIEW_OUTPUT_BYTES);
        let started = start_time(&record);
        let ended_at = started.to_wall_clock_time(ended_at);
        let result = RunResult::new(outcome.verdict?, started.wall, ended_at);
        Some(RunResult { exit_code: outcome.exit_code, output_tail, ..result })
    }

    /// Deletes the attempt file of a start, if the assignment is one of a machine's job.
    pub(crate) async fn delete_record(&self, assignment: &Assignment) {
        let Action::Watched(action) = &assignment.action else { return };
        let Some(name) = attempt_name(assignment, action) else { return };

        // A file that stays is reported once more, and the cluster recognizes that.
        let _ = tokio::fs::remove_file(name.path(&self.paths)).await;
    }
}

/// Returns the last bytes of a start's output. This blocks.
fn read_output_tail(file: &AttemptFile, bytes_max: u64) -> Vec<u8> {
    let mut tail = Vec::new();
    let mut offset = file.output_bytes().saturating_sub(bytes_max);
    while let Ok(Some((from, chunk))) = file.read_output_chunk(offset) {
        offset = from + chunk.len() as u64;
        tail.extend(chunk);
    }
    tail
}

fn read_ending(file: &AttemptFile, record: &StartRecord, end: ProcessEnd) -> Ending {
    Ending {
        end,
        findings: file.findings(),
        has_output: file.output_bytes() > 0,
        has_rebooted: record.boot_id != attempts::boot_id(),
    }
}

fn attempt_name(assignment: &Assignment, action: &WatchedAction) -> Option<AttemptName> {
    let occasion = if assignment.token.is_offline() {
        Occasion::Due(assignment.scheduled_at.as_millis())
    } else {
        Occasion::requested(&assignment.token.to_string())?
    };
    Some(AttemptName { occasion, line: action.id.parse().ok()? })
}

/// Returns the job that a task stands for.
pub(crate) fn line_of(task: &pb::WatchedTask) -> Option<LineId> {
    match Action::decode(&task.run.as_ref()?.action).ok()? {
        Action::Watched(action) => action.id.parse().ok(),
        _ => None,
    }
}

/// Returns when the start in a record has begun.
pub(crate) fn start_time(record: &StartRecord) -> StartTime {
    StartTime { wall: Timestamp::from_millis(record.started_at_ms), boot: record.since_boot }
}
