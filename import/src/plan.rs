//! The jobs of an import: their tasks, and the differences.

use crate::expression::{Context, Expression, TranslationError, collect_runs};
use crate::origin::Origin;
use sched_core::Timestamp;
use sched_core::schedule::{Bounds, Jitter, Recurrence, Schedule, explain};
use sched_core::task::{PolicySpec, TaskSpec};
use sched_proto::action::Action;
use std::collections::{BTreeMap, BTreeSet};

/// The label of imported tasks. Its value is the system that they come from.
pub const IMPORT_LABEL: &str = "imported";
/// Next runs that a plan shows.
const PREVIEW_RUNS: usize = 3;

/// A file of the other system.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct File {
    /// Its path there, or `-`.
    pub path: String,
    /// Its content.
    pub text: String,
    /// Owner of the crontab, if its path does not name one.
    pub owner: Option<String>,
}

impl File {
    /// Returns the last part of the path.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the name of the folder.
    pub(crate) fn folder(&self) -> &str {
        self.path.rsplit('/').nth(1).unwrap_or_default()
    }
}

/// A job of another system.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// Its location, such as `/etc/crontab:12`.
    pub source: String,
    /// Its line or timer, if it is a job of cron or systemd.
    pub origin: Option<Origin>,
    /// The name of the task.
    pub name: String,
    /// The namespace of the task.
    pub namespace: String,
    /// Whether the other system refuses it. Its name is then a guess.
    pub is_invalid: bool,
    /// Its schedule, as it is written there.
    pub schedule: String,
    /// Its schedule in words.
    pub words: String,
    /// The next runs there; none if they cannot be known.
    pub there: Vec<Timestamp>,
    /// The next runs here.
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
    pub(crate) jitter_ms: u64,
    pub(crate) policy: PolicySpec,
    pub(crate) bounds: Bounds,
    pub(crate) differences: Vec<String>,
    pub(crate) left_out: Vec<String>,
}

impl JobDraft {
    /// States a policy, in the text of a task document. Values that have no counterpart are left out.
    pub(crate) fn set_policy(&mut self, name: &str, text: &str) {
        if self.policy.set(name, text).is_err() {
            self.left_out.push(format!("{name}: {text}"));
        }
    }

    /// The same for one more item of a policy that is a list.
    pub(crate) fn add_policy_item(&mut self, name: &str, text: &str) {
        if self.policy.add(name, text).is_err() {
            self.left_out.push(format!("{name}: {text}"));
        }
    }

    /// Sends a mail to an address when a run fails.
    pub(crate) fn mail_on_failure(&mut self, to: &str) {
        if self.policy.add("notify", &format!("failure=mailto:{to}")).is_err() {
            self.left_out.push(format!("mail to {to:?}"));
        }
    }

    fn namespace(&self) -> String {
        self.namespace.as_deref().unwrap_or("default").to_owned()
    }

    /// Returns a job that the other system refuses.
    pub(crate) fn into_invalid_job(self, why: impl Into<String>) -> Job {
        Job {
            is_invalid: true,
            ..self.into_skipped_job(why)
        }
    }

    /// Returns a job that has no task.
    pub(crate) fn into_skipped_job(self, why: impl Into<String>) -> Job {
        Job {
            namespace: self.namespace(),
            is_invalid: false,
            source: self.source,
            origin: self.origin,
            name: self.name,
            schedule: self.schedule,
            words: String::new(),
            there: Vec::new(),
            here: Vec::new(),
            differences: Vec::new(),
            left_out: vec![why.into()],
            task: None,
        }
    }

    /// Returns the job with its task.
    pub(crate) fn finish(
        mut self,
        system: &str,
        expression: Result<Expression, TranslationError>,
        mut action: Action,
        context: &Context<'_>,
    ) -> Job {
        if let Action::Command(command) = &mut action
            && command.user.as_deref() == Some("root")
        {
            command.user = None;
            let what = "runs as root there; here commands never do: it runs as the user that the worker chooses";
            self.differences.push(what.to_owned());
        }
        let expression = match expression {
            Ok(expression) => expression,
            Err(problem @ TranslationError::Refused(_)) => return self.into_invalid_job(problem.to_string()),
            Err(problem) => return self.into_skipped_job(problem.to_string()),
        };
        let action = match action.check_and_encode() {
            Ok(action) => action,
            Err(problem) => return self.into_skipped_job(problem.to_string()),
        };
        let (there, here) = (
            expression.next_runs_in_source(context.now, PREVIEW_RUNS),
            expression.next_runs_after_import(context.now, PREVIEW_RUNS),
        );
        let has_times = !matches!(expression.schedule, Schedule::Manual | Schedule::After { .. });
        if here.is_empty() && has_times {
            return self.into_skipped_job("never runs again");
        }
        self.differences.splice(0..0, expression.differences(context.now));
        if self.jitter_ms > 0 {
            self.bounds.jitter = Some(Jitter {
                ms: self.jitter_ms,
                seed: 0,
            });
        }
        let task = TaskSpec {
            namespace: self.namespace(),
            name: Some(self.name.clone()),
            labels: BTreeMap::from([(IMPORT_LABEL.to_owned(), system.to_owned())]),
            owner: self.owner,
            description: self.description,
            schedule: expression.schedule,
            action,
            policy: self.policy,
            bounds: self.bounds,
            zone: None,
        };
        Job {
            namespace: task.namespace.clone(),
            is_invalid: false,
            source: self.source,
            origin: self.origin,
            name: self.name,
            schedule: self.schedule,
            words: expression.words,
            there,
            here,
            differences: self.differences,
            left_out: self.left_out,
            task: Some(task),
        }
    }
}

/// Returns a short hash of a text, for the end of a name.
pub(crate) fn short_hash(text: &str) -> String {
    let hash = sched_core::hash::stable_hash(text.as_bytes());
    format!("{:06x}", (hash ^ (hash >> 24) ^ (hash >> 48)) & 0xff_ffff)
}

/// Tells jobs with the same name apart by a hash of what `differs` between them. None keeps the plain name, and their order does not count:
/// a job must never take over the task of another one, with its pause and history. Only jobs that are equal in that, too, get numbers.
pub(crate) fn make_names_unique(mut jobs: Vec<Job>, differs: fn(&Job) -> &str, context: &Context<'_>) -> Vec<Job> {
    let key = |job: &Job| (job.namespace.clone(), job.name.clone());
    let mut counts = BTreeMap::new();
    for job in &jobs {
        *counts.entry(key(job)).or_insert(0) += 1;
    }
    let mut taken = BTreeSet::new();
    for job in &mut jobs {
        if counts.get(&key(job)) > Some(&1) {
            job.name = format!("{}-{}", job.name, short_hash(differs(job)));
        }
        let name = job.name.clone();
        let mut number = 1;
        while !taken.insert(key(job)) {
            number += 1;
            job.name = format!("{name}-{number}");
        }
        let Some(task) = &mut job.task else { continue };
        task.name = Some(job.name.clone());
        // A number that is random there is a hash of the name here.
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
