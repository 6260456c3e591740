//! The plan that an import produces. For each job, the plan holds the resulting task, and lists how
//! that task behaves differently from the original job.
//!
//! Every importer fills in an [`ImportedJob`], so all importers share the code that validates tasks
//! and previews their runs. A job that cannot be imported stays in the plan, together with an
//! explanation. Nothing here talks to a cluster.
//!
//! In this crate, a *job* is an entry of the other scheduler, such as a crontab line. While an
//! importer fills it in, it is called a *draft*. A draft ends in one of three ways:
//!
//! * [`ImportedJob::finish`] builds its task. If that fails, the job ends in one of the other ways.
//! * It is *skipped*: it gets no task, and `left_out` holds the reason.
//! * It is *invalid*: it is skipped because the other scheduler would reject it too, or because a
//!   different job has its name.

use std::collections::BTreeMap;

use sched_core::schedule::{Jitter, Recurrence, Schedule, explain};
use sched_core::task::validate::validate_task_spec;
use sched_core::task::{Policy, PolicySpec, TaskSpec};
use sched_core::{Rejection, Timestamp};
use sched_crontab::shell;
use sched_proto::action::{Action, CommandAction};
use sched_proto::params::check_declarations;
use sched_proto::show::shell_quote;
use serde_json::Value;

use crate::error::TranslationError;
use crate::expression::{Context, Expression, collect_runs};

/// Name of the label that marks imported tasks. The label's value is the system from which the task
/// was imported.
pub const IMPORT_LABEL: &str = "imported";

/// Whether a task is or was a job of cron or systemd.
pub fn is_from_machine(task: &TaskSpec) -> bool {
    let system = task.labels.get(IMPORT_LABEL).map(String::as_str);
    task.is_watched() || matches!(system, Some("crontab" | "systemd"))
}

/// Number of upcoming run times that an import plan shows for each job.
const PREVIEW_RUNS: usize = 3;

/// The largest allowed value of the policy `grace`. It is used for jobs that catch up on a missed
/// run, however old that run is.
const MISSED_RUN_GRACE_MAX: &str = "3650d";

/// Value of `snooze_max` for jobs that must start only once. A command that exits with code 75 is
/// normally snoozed, and starts again after one minute. Because this limit is shorter than a
/// minute, the run fails instead.
const SINGLE_START_SNOOZE_MAX: &str = "59s";

/// If several jobs have the same name, the warning lists at most this many of the other jobs.
const NAMED_SOURCES_MAX: usize = 5;

/// An input file from the scheduler whose jobs are imported.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct File {
    /// The path of the file, or `-` for standard input.
    pub path: String,
    /// The file's content. Bytes that are not valid UTF-8 are replaced with U+FFFD.
    pub text: String,
    /// The user who owns this crontab or unit, as given by the operator. If this is `None`, the
    /// user is derived from the path.
    pub owner: Option<String>,
    /// Whether the operator declared the file to be a system crontab or unit. In such a file, each
    /// job names the user that it runs as.
    pub is_of_system: bool,
    /// The reason why none of the file's jobs is imported, for example that cron rejects the file's
    /// owner. `None` if the file can be imported.
    pub refusal: Option<String>,
    /// Whether a byte order mark was removed from the file's content.
    pub has_bom: bool,
}

impl File {
    /// Returns a draft job that represents the whole file, for reporting a problem with the file.
    pub(crate) fn to_draft(&self) -> ImportedJob {
        ImportedJob {
            source: self.path.clone(),
            name: self.name().to_owned(),
            ..ImportedJob::default()
        }
    }

    /// Returns the last part of the path.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the name of the folder that contains the file.
    pub(crate) fn folder(&self) -> &str {
        let mut folders = self.path.rsplit('/').skip(1);
        folders.find(|name| !matches!(*name, "" | ".")).unwrap_or_default()
    }
}

/// A job from the scheduler whose jobs are being imported.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ImportedJob {
    /// Where the job is defined, such as `/etc/crontab:12`.
    pub source: String,
    /// The name of the systemd timer that the job comes from.
    pub(crate) timer: Option<String>,
    /// The name of the task. Jobs with the same name share one task.
    pub name: String,
    /// The namespace that the source names.
    pub(crate) namespace: Option<String>,
    /// Whether the job is invalid even in the scheduler that it is imported from. If so, `name` is
    /// only a guess.
    pub is_invalid: bool,

    /// A description of the job's schedule in words.
    pub words: String,
    /// The user and the command, formatted for display. It is empty if the action is not a command.
    pub action_words: String,
    /// The job's next run times in the scheduler that it is imported from. Empty if they cannot be
    /// determined.
    pub there: Vec<Timestamp>,
    /// The next runs of the imported task.
    pub here: Vec<Timestamp>,

    /// The ways in which the imported task behaves differently from the original job.
    pub differences: Vec<String>,
    /// Settings that could not be imported. If `task` is `None`, this holds the reason why the job
    /// was skipped.
    pub left_out: Vec<String>,
    /// Whether the job may not run at all in its own system, so that its task could start an
    /// unexpected command. `differences` says why.
    pub may_be_idle: bool,

    /// The task, if there is one.
    pub task: Option<TaskSpec>,

    pub(crate) description: String,
    /// Whether the job's run times in the original scheduler depend on information that is not in
    /// the imported files.
    pub(crate) has_unknown_times: bool,
    /// The longest random delay of a run, or 0 for none.
    pub(crate) jitter_ms: u64,
    pub(crate) policy: PolicySpec,
}

impl ImportedJob {
    /// Sets a policy, using the syntax of a task document. An invalid value is added to `left_out`
    /// instead.
    pub(crate) fn set_policy(&mut self, name: &str, text: &str) {
        if self.policy.set(name, text).is_err() {
            self.left_out.push(format!("{name}: {text}"));
        }
    }

    /// Reports a way in which the task behaves differently from the original job.
    pub(crate) fn report_difference(&mut self, difference: impl Into<String>) {
        self.differences.push(difference.into());
    }

    /// Sets the policies so that each occurrence starts at most once, whatever its exit code.
    pub(crate) fn set_single_start_policies(&mut self) {
        self.set_policy("delivery", "at-most-once");
        self.set_policy("snooze_max", SINGLE_START_SNOOZE_MAX);
    }

    /// Sets the policies so that the task catches up on its latest missed run, however old that run
    /// is.
    pub(crate) fn set_catch_up_policies(&mut self) {
        self.set_policy("missed", "latest");
        self.set_policy("grace", MISSED_RUN_GRACE_MAX);
    }

    /// Warns that the import shifts the job's run times. The original scheduler counts the job's
    /// interval from `event`. The imported task counts the interval from 1970 instead, so that
    /// every import produces the same task.
    pub(crate) fn report_moved_interval(&mut self, event: &str) {
        self.has_unknown_times = true;
        self.differences.push(format!(
            "its interval counts from {event} there; here it starts at fixed times with the same \
             distance"
        ));
    }

    /// Reports each non-empty field of `object` as not imported, unless it is listed in
    /// `understood`.
    pub(crate) fn report_other_fields(
        &mut self,
        prefix: &str,
        object: &Value,
        understood: &[&str],
    ) {
        let Some(fields) = object.as_object() else { return };
        for (name, value) in fields {
            let is_empty = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
            if !is_empty && !understood.contains(&name.as_str()) {
                self.left_out.push(format!("{prefix}{name}"));
            }
        }
    }

    /// Removes the job's task, and records why.
    pub fn skip(&mut self, reason: String) {
        self.task = None;
        self.there.clear();
        self.here.clear();
        self.differences.clear();
        self.left_out = vec![reason];
    }

    /// Converts the draft to a skipped job, and marks that job as invalid. This means that even the
    /// original scheduler would not accept it.
    pub(crate) fn into_invalid_job(self, reason: impl Into<String>) -> ImportedJob {
        ImportedJob { is_invalid: true, ..self.into_skipped_job(reason) }
    }

    /// Finishes the draft as a job that is not imported, and records the reason.
    pub(crate) fn into_skipped_job(mut self, reason: impl Into<String>) -> ImportedJob {
        self.skip(reason.into());
        self
    }

    /// Builds and validates the task, and returns the finished job. If no valid task results, the
    /// job is returned as skipped or invalid. `system` is the value for [`IMPORT_LABEL`].
    pub(crate) fn finish(
        mut self,
        system: &str,
        expression: Result<Expression, TranslationError>,
        action: Action,
        context: &Context<'_>,
    ) -> ImportedJob {
        let expression = match expression {
            Ok(expression) => expression,
            Err(error @ TranslationError::Refused(_)) => {
                return self.into_invalid_job(error.to_string());
            }
            Err(error) => return self.into_skipped_job(error.to_string()),
        };

        if let Action::Command(command) = &action {
            self.describe_command(command, system);
        }
        let action = match action.check_and_encode() {
            Ok(action) => action,
            Err(error) => return self.into_skipped_job(error.to_string()),
        };
        if has_replacement_character(&action.bytes) {
            return self.into_skipped_job("has bytes that are not UTF-8 in what it runs");
        }

        // Preview the next runs in both systems. Their differences come first in the list.
        let here = expression.next_runs_after_import(context.now, PREVIEW_RUNS);
        let there = if self.has_unknown_times {
            Vec::new()
        } else {
            expression.next_runs_in_source(context.now, PREVIEW_RUNS)
        };
        if here.is_empty() {
            return self.into_skipped_job("never runs again");
        }
        self.differences.splice(0..0, expression.differences(context.now));

        let mut task = TaskSpec {
            namespace: self.namespace.as_deref().unwrap_or("default").to_owned(),
            name: Some(self.name.clone()),
            labels: BTreeMap::from([(IMPORT_LABEL.to_owned(), system.to_owned())]),
            description: self.description.clone(),
            policy: self.policy.clone(),
            ..TaskSpec::new(expression.schedule, action)
        };
        task.bounds.jitter = (self.jitter_ms > 0).then_some(Jitter { ms: self.jitter_ms, seed: 0 });

        // The name may be what is invalid, and a timer has a second name to try.
        if validate_task(&task).is_err() {
            self.rename_to_unit(&mut task);
        }
        if let Err(error) = validate_task(&task) {
            return self.into_skipped_job(format!("its task would be refused: {error}"));
        }

        ImportedJob { words: expression.words, there, here, task: Some(task), ..self }
    }

    /// Sets `action_words`, and reports the ways in which the command can fail unnoticed.
    fn describe_command(&mut self, command: &CommandAction, system: &str) {
        let user = command.user.as_deref().unwrap_or("the worker's user");
        let text = format_command(&command.argv, system);
        self.action_words = format!("as {user}: {}", text.replace('\n', "\\n"));

        // A pipeline has the exit code of its last program. So a failure before the `|` shows only
        // in the error output, which nobody sees if it is redirected or if `MAILTO` is empty.
        let redirects_errors = text.contains("2>") || text.contains("&>");
        let is_silent = redirects_errors || command.env.get("MAILTO").is_some_and(String::is_empty);
        if is_silent && text.replace("||", "").contains('|') {
            self.report_difference(
                "can fail unnoticed before its |; fix: call a script that has set -o pipefail",
            );
        }
    }

    /// Gives a timer's job and task the full unit name: `123` is not a valid task name, but
    /// `123.timer` is. A user's timer is not renamed, because it must keep the suffix `~USER`.
    fn rename_to_unit(&mut self, task: &mut TaskSpec) {
        if let Some(unit) = &self.timer
            && !self.name.contains('~')
        {
            self.name.clone_from(unit);
            task.name = Some(unit.clone());
        }
    }
}

/// Formats a command for display, without the shell or script that the importer wraps around it.
fn format_command(argv: &[String], system: &str) -> String {
    match argv {
        // `systemd/service.rs` ends the arguments with the service, and `--system` or `--user`.
        [.., service, _] if system == "systemd" => format!("systemctl start --wait {service}"),
        [program, flag, script] if flag == "-c" && shell::is_shell(program) => script.clone(),
        _ => {
            let words: Vec<String> = argv.iter().map(|word| shell_quote(word)).collect();
            words.join(" ")
        }
    }
}

/// Whether `bytes` contain U+FFFD, which stands for bytes of a [`File`] that were not valid UTF-8.
fn has_replacement_character(bytes: &[u8]) -> bool {
    let replacement = "\u{fffd}".as_bytes();
    bytes.windows(replacement.len()).any(|window| window == replacement)
}

fn validate_task(task: &TaskSpec) -> Result<(), Rejection> {
    validate_task_spec(task, &Policy::default())?;
    check_declarations(task)
}

/// Returns a short hash of a string, for use as a suffix in a task name.
pub(crate) fn short_hash(text: &str) -> String {
    let hash = sched_core::hash::stable_hash(text.as_bytes());
    format!("{:06x}", (hash ^ (hash >> 24) ^ (hash >> 48)) & 0xff_ffff)
}

/// Resolves name conflicts. Identical jobs with the same name share one task. If jobs with the same
/// name differ, they are all skipped. Numbering such jobs by order or path would be unsafe: a later
/// import could number them differently, and one job would inherit another job's task, pause and
/// history.
///
/// Every importer calls this last. It also corrects the previews that depend on a task's name.
pub(crate) fn resolve_names(mut jobs: Vec<ImportedJob>, context: &Context<'_>) -> Vec<ImportedJob> {
    let mut indexes_by_name = BTreeMap::<_, Vec<usize>>::new();
    for (index, job) in jobs.iter().enumerate() {
        let Some(task) = &job.task else { continue };
        let key = (task.namespace.clone(), job.name.clone());
        indexes_by_name.entry(key).or_default().push(index);
    }

    for indexes in indexes_by_name.values() {
        if indexes.len() > 1 {
            resolve_name_conflict(&mut jobs, indexes);
        }
    }

    for job in &mut jobs {
        preview_hashed_schedule(job, context);
    }
    jobs
}

/// Lets the jobs at `indexes` share a task if their tasks are equal, and skips them all otherwise.
fn resolve_name_conflict(jobs: &mut [ImportedJob], indexes: &[usize]) {
    let first_task = &jobs[indexes[0]].task;
    let are_equal = indexes.iter().all(|index| jobs[*index].task == *first_task);

    for index in indexes {
        let other_sources: Vec<&str> = indexes
            .iter()
            .filter(|other| *other != index)
            .take(NAMED_SOURCES_MAX)
            .map(|other| jobs[*other].source.as_str())
            .collect();
        let others = other_sources.join(", ");

        let job = &mut jobs[*index];
        if are_equal {
            job.differences.push(format!(
                "shares its task with {others}; it starts once when their times coincide"
            ));
        } else {
            job.is_invalid = true;
            job.skip(format!(
                "has the name of a different job, at {others}; import each into a namespace \
                 of its own"
            ));
        }
    }
}

/// Computes the preview again with the task's name, if the schedule contains `H`. cronie's random
/// `~` was translated to `H`, whose value depends on a hash of that name.
fn preview_hashed_schedule(job: &mut ImportedJob, context: &Context<'_>) {
    let Some(task) = &job.task else { return };
    let is_hashed = matches!(&task.schedule, Schedule::Cron { expr, .. } if expr.contains("H("));
    if !is_hashed {
        return;
    }

    let Ok(recurrence) = Recurrence::compile(&task.schedule, &job.name, context.zones) else {
        return;
    };
    let Ok(words) = explain(&task.schedule, &job.name, context.zones) else { return };

    job.words = words;
    job.there.clear();
    job.here = collect_runs(context.now, PREVIEW_RUNS, |after| recurrence.next_after(after).at());
}
