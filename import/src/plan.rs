//! The result of an import: for each job, its task and how the task behaves differently.
//!
//! Every importer fills in a [`JobDraft`], so validation and the preview of runs exist once. A job that cannot be imported stays in the
//! plan with the reason. Nothing here talks to a cluster.

use crate::error::TranslationError;
use crate::expression::{Context, Expression, collect_runs};
use crate::origin::Origin;
use crate::shell;
use sched_core::Timestamp;
use sched_core::schedule::{Bounds, Jitter, Recurrence, Schedule, explain};
use sched_core::task::validate::validate_task_spec;
use sched_core::task::{Policy, PolicySpec, TaskSpec};
use sched_proto::action::Action;
use sched_proto::params::check_declarations;
use serde_json::Value;
use std::collections::BTreeMap;

/// The label of imported tasks. Its value is the system that they come from.
pub const IMPORT_LABEL: &str = "imported";
/// Next runs that a plan shows.
const PREVIEW_RUNS: usize = 3;
/// The longest grace of a task, for jobs that make up for a missed run however old it is.
const MISSED_RUN_GRACE_MAX: &str = "3650d";
/// Exit code 75 asks for a snooze of one minute. This lower limit turns it into a failure, so the command does not start again.
const SINGLE_START_SNOOZE_MAX: &str = "59s";
/// Maximum number of other jobs with the same name that a message lists.
const NAMED_SOURCES_MAX: usize = 5;

/// A file of the other system.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct File {
    /// The path of the file, or `-` for standard input.
    pub path: String,
    /// Its content. U+FFFD stands for bytes that are not UTF-8.
    pub text: String,
    /// The user whose crontab or unit it is, as the operator states. `None` means the one that its path names.
    pub owner: Option<String>,
    /// Whether the operator states that it is a crontab or unit of the system, whose jobs name their users.
    pub is_of_system: bool,
    /// Why none of its jobs is imported, for example because the cron there rejects its owner.
    pub refusal: Option<String>,
    /// Whether a byte order mark was removed from its content.
    pub has_bom: bool,
}

impl File {
    /// Returns a job that stands for the whole file.
    pub(crate) fn to_draft(&self) -> JobDraft {
        JobDraft { source: self.path.clone(), name: self.name().to_owned(), ..JobDraft::default() }
    }

    /// Returns the last part of the path.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the name of the folder.
    pub(crate) fn folder(&self) -> &str {
        let mut folders = self.path.rsplit('/').skip(1);
        folders.find(|name| !matches!(*name, "" | ".")).unwrap_or_default()
    }
}

/// A job of another system.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Job {
    /// Its location, such as `/etc/crontab:12`.
    pub source: String,
    /// Its lines or timer, if it is a job of cron or systemd.
    pub origin: Option<Origin>,
    /// The name of the task. Jobs with the same name share one task.
    pub name: String,
    /// The namespace of the task.
    pub namespace: String,
    /// Whether the other system rejects it. Its name is then a guess.
    pub is_invalid: bool,
    /// The schedule as it is written in the other system.
    pub schedule: String,
    /// Its schedule in words.
    pub words: String,
    /// User and command in words; empty for other actions.
    pub action_words: String,
    /// The next runs in the other system; empty if they cannot be known.
    pub there: Vec<Timestamp>,
    /// The next runs of the imported task.
    pub here: Vec<Timestamp>,
    /// Differences in behaviour here.
    pub differences: Vec<String>,
    /// Settings without a counterpart here; without a task, the reason for that.
    pub left_out: Vec<String>,
    /// The task, if there is one.
    pub task: Option<TaskSpec>,
}

/// A job while it is read.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobDraft {
    pub(crate) source: String,
    pub(crate) origin: Option<Origin>,
    pub(crate) name: String,
    pub(crate) namespace: Option<String>,
    pub(crate) description: String,
    pub(crate) owner: String,
    pub(crate) schedule: String,
    /// Whether the run times in the other system depend on something that the files do not say.
    pub(crate) has_unknown_times: bool,
    pub(crate) jitter_ms: u64,
    pub(crate) policy: PolicySpec,
    pub(crate) bounds: Bounds,
    pub(crate) differences: Vec<String>,
    pub(crate) left_out: Vec<String>,
}

impl JobDraft {
    /// Sets a policy, in the syntax of a task document. An invalid value is reported as left out.
    pub(crate) fn set_policy(&mut self, name: &str, text: &str) {
        if self.policy.set(name, text).is_err() {
            self.left_out.push(format!("{name}: {text}"));
        }
    }

    /// Adds an item to a policy that is a list. An invalid item is reported as left out.
    pub(crate) fn add_policy_item(&mut self, name: &str, text: &str) {
        if self.policy.add(name, text).is_err() {
            self.left_out.push(format!("{name}: {text}"));
        }
    }

    /// Reports a way in which the task behaves differently from the original job.
    pub(crate) fn report_difference(&mut self, what: impl Into<String>) {
        self.differences.push(what.into());
    }

    /// Starts each occurrence at most once, whatever its exit code.
    pub(crate) fn start_once(&mut self) {
        self.set_policy("delivery", "at-most-once");
        self.set_policy("snooze_max", SINGLE_START_SNOOZE_MAX);
    }

    /// Makes up for the latest missed run, however old it is.
    pub(crate) fn catch_up(&mut self) {
        self.set_policy("missed", "latest");
        self.set_policy("grace", MISSED_RUN_GRACE_MAX);
    }

    /// Reports that the other system counts an interval from `event`. The task counts from 1970, so that every import gives the same task.
    pub(crate) fn report_moved_interval(&mut self, event: &str) {
        self.has_unknown_times = true;
        self.differences.push(format!(
            "its interval counts from {event} there; here it starts at fixed times with the same distance"
        ));
    }

    /// Reports the fields of an object that are not among those that the caller understands.
    pub(crate) fn report_other_fields(&mut self, prefix: &str, object: &Value, understood: &[&str]) {
        for (name, value) in object.as_object().into_iter().flatten() {
            let is_empty = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
            if !is_empty && !understood.contains(&name.as_str()) {
                self.left_out.push(format!("{prefix}{name}"));
            }
        }
    }

    /// Sends a mail to an address when a run fails.
    pub(crate) fn mail_on_failure(&mut self, to: &str) {
        if self.policy.add("notify", &format!("mailto:{to}")).is_err() {
            self.left_out.push(format!("mail to {to:?}"));
        }
    }

    fn namespace(&self) -> String {
        self.namespace.as_deref().unwrap_or("default").to_owned()
    }

    /// Returns a job that the other system rejects.
    pub(crate) fn into_invalid_job(self, why: impl Into<String>) -> Job {
        Job { is_invalid: true, ..self.into_skipped_job(why) }
    }

    /// Returns a job that has no task.
    pub(crate) fn into_skipped_job(self, why: impl Into<String>) -> Job {
        Job {
            namespace: self.namespace(),
            source: self.source,
            origin: self.origin,
            name: self.name,
            schedule: self.schedule,
            left_out: vec![why.into()],
            ..Job::default()
        }
    }

    /// Returns the job with its task.
    pub(crate) fn finish(
        mut self,
        system: &str,
        expression: Result<Expression, TranslationError>,
        action: Action,
        context: &Context<'_>,
    ) -> Job {
        let expression = match expression {
            Ok(expression) => expression,
            Err(problem @ TranslationError::Refused(_)) => return self.into_invalid_job(problem.to_string()),
            Err(problem) => return self.into_skipped_job(problem.to_string()),
        };
        let mut action_words = String::new();
        if let Action::Command(command) = &action {
            let user = command.user.as_deref().unwrap_or("the worker's user");
            let text = match &command.argv[..] {
                [program, flag, script] if flag == "-c" && shell::is_shell(program) => script.clone(),
                words => words.iter().map(|word| shell::quote(word)).collect::<Vec<_>>().join(" "),
            };
            action_words = format!("as {user}: {}", text.replace('\n', "\\n"));
            let words = command.argv.iter().chain(command.env.values());
            self.differences.extend(shell::wrapper_differences(words));
        }
        let action = match action.check_and_encode() {
            Ok(action) => action,
            Err(problem) => return self.into_skipped_job(problem.to_string()),
        };
        if action.bytes.windows(3).any(|bytes| bytes == "\u{fffd}".as_bytes()) {
            return self.into_skipped_job("has bytes that are not UTF-8 in what it runs");
        }
        let first = self.bounds.not_before.map(|first| first.plus_millis(-1));
        let after = first.unwrap_or(context.now).max(context.now);
        let (mut there, mut here) = (
            expression.next_runs_in_source(after, PREVIEW_RUNS),
            expression.next_runs_after_import(after, PREVIEW_RUNS),
        );
        let is_in_bounds = |at: &Timestamp| self.bounds.until.is_none_or(|until| *at <= until);
        here.retain(is_in_bounds);
        there.retain(|at| is_in_bounds(at) && !self.has_unknown_times);
        let has_times = !matches!(expression.schedule, Schedule::Manual | Schedule::After { .. });
        if here.is_empty() && has_times {
            return self.into_skipped_job("never runs again");
        }
        self.differences.splice(0..0, expression.differences(context.now));
        if self.jitter_ms > 0 {
            self.bounds.jitter = Some(Jitter { ms: self.jitter_ms, seed: 0 });
        }
        let mut task = TaskSpec {
            params: Default::default(),
            namespace: self.namespace(),
            name: Some(self.name.clone()),
            labels: BTreeMap::from([(IMPORT_LABEL.to_owned(), system.to_owned())]),
            owner: self.owner.clone(),
            description: self.description.clone(),
            schedule: expression.schedule,
            action,
            policy: self.policy.clone(),
            bounds: self.bounds.clone(),
            zone: None,
        };
        let validate =
            |task: &TaskSpec| validate_task_spec(task, &Policy::default()).and_then(|_| check_declarations(task));
        // `123` cannot be the name of a task, but `123.timer` can. The timer of a user must keep that user in its name.
        if let (Err(_), Some(Origin::Timer { unit, .. })) = (validate(&task), &self.origin)
            && !self.name.contains('~')
        {
            task.name = Some(unit.clone());
        }
        if let Err(problem) = validate(&task) {
            return self.into_skipped_job(format!("its task would be refused: {problem}"));
        }
        Job {
            namespace: task.namespace.clone(),
            is_invalid: false,
            source: self.source,
            origin: self.origin,
            name: task.name.clone().unwrap_or(self.name),
            schedule: self.schedule,
            words: expression.words,
            action_words,
            there,
            here,
            differences: self.differences,
            left_out: self.left_out,
            task: Some(task),
        }
    }
}

/// Returns a short hash of a string, for the end of a name.
pub(crate) fn short_hash(text: &str) -> String {
    let hash = sched_core::hash::stable_hash(text.as_bytes());
    format!("{:06x}", (hash ^ (hash >> 24) ^ (hash >> 48)) & 0xff_ffff)
}

impl Job {
    /// Removes the job's task, and records why.
    pub fn skip(&mut self, why: String) {
        self.task = None;
        self.there.clear();
        self.here.clear();
        self.differences.clear();
        self.left_out = vec![why];
    }
}

/// Resolves jobs with the same name: equal jobs share a task, and different jobs are all skipped. Numbering them by order or path could
/// give one job the task of another, with its pause and history.
pub(crate) fn check_names(mut jobs: Vec<Job>, context: &Context<'_>) -> Vec<Job> {
    let mut namesakes = BTreeMap::<_, Vec<usize>>::new();
    for (index, job) in jobs.iter().enumerate().filter(|(_, job)| job.task.is_some()) {
        let key = (job.namespace.clone(), job.name.clone());
        namesakes.entry(key).or_default().push(index);
    }
    for indexes in namesakes.values().filter(|indexes| indexes.len() > 1) {
        let are_equal = indexes.iter().all(|index| jobs[*index].task == jobs[indexes[0]].task);
        for index in indexes {
            let others = indexes.iter().filter(|other| *other != index).take(NAMED_SOURCES_MAX);
            let others = others.map(|other| jobs[*other].source.as_str()).collect::<Vec<_>>();
            let (others, job) = (others.join(", "), &mut jobs[*index]);
            if are_equal {
                job.differences
                    .push(format!("shares its task with {others}; it starts once when their times coincide"));
            } else {
                job.is_invalid = true;
                job.skip(format!(
                    "has the name of a different job, at {others}; import each into a namespace of its own"
                ));
            }
        }
    }
    for job in &mut jobs {
        let Some(task) = &job.task else { continue };
        // cronie's random `~` became `H`, a hash of the task's name, so compute the preview again with that name.
        if matches!(&task.schedule, Schedule::Cron { expr, .. } if expr.contains('H'))
            && let Ok(recurrence) = Recurrence::compile(&task.schedule, &job.name, context.zones)
            && let Ok(words) = explain(&task.schedule, &job.name, context.zones)
        {
            job.words = words;
            job.there.clear();
            job.here = collect_runs(context.now, PREVIEW_RUNS, |after| recurrence.next_after(after).at());
        }
    }
    jobs
}
