//! Keeps a watched task in step with each job that a machine has listed.
//!
//! | The job       | Its task                                                                 |
//! |---------------|--------------------------------------------------------------------------|
//! | is new        | is created, with a name that then stays                                  |
//! | has changed   | is updated; the policies and the pause of an operator stay               |
//! | is not listed | is *gone*: it loses its schedule and source, and is dequeued after a month |
//!
//! The commands have the leader's rights. A worker chooses only the texts of its own tasks, in a
//! namespace that its token allows, and none of these texts is ever executed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sched_core::access::NamespaceRules;
use sched_core::command::{Command, CommandWithOrigin};
use sched_core::ids::TaskRef;
use sched_core::limits::MACHINE_JOBS_MAX;
use sched_core::plan::first_run;
use sched_core::schedule::{Calendars, Occurrences, Schedule};
use sched_core::tables::{Key, View, read_record};
use sched_core::task::watched::{MACHINE_LABEL, SOURCE_LABEL, TIMER_LABEL};
use sched_core::task::{NextRun, Policy, Task, TaskSpec, TaskStatus, compile_schedule, validate};
use sched_core::text::truncate_for_message;
use sched_core::{Rejection, StorageFault, TaskId, Timestamp};
use sched_crontab::{managed_name, shell};
use sched_import::{Context, Dialect, translate_expression};
use sched_proto::action::{Action, WatchedAction};
use sched_proto::worker as pb;
use sched_raft::ProposeError;
use tokio::sync::mpsc;

use crate::auth::rules::check_task;
use crate::leader::LeaderTerm;
use crate::leader::workers::link::{Link, PublishedJobs};
use crate::shared::StopOnFault;
use crate::state;

/// Number of lists that can wait. A worker whose list finds no room sends it again.
pub(crate) const QUEUE_LENGTH: usize = 16;

/// Maximum number of faults that are kept of one machine.
const FAULTS_MAX: usize = 20;

/// How long the task of a gone job stays. The stand-in remembers the job's id for as long.
const GONE_KEPT_MS: i64 = 30 * 24 * 3_600_000;

/// Maximum length of the part of a name that comes from the job.
const TITLE_CHARS_MAX: usize = 60;

const DEFAULT_NAMESPACE: &str = "default";

/// A list of jobs, with the worker that has sent it.
pub(crate) struct Publication {
    pub(crate) worker: String,
    /// The namespaces that the worker's token allows, or `None` for all.
    pub(crate) namespaces: Option<BTreeSet<String>>,
    pub(crate) link: Arc<Link>,
    pub(crate) jobs: pb::MachineJobs,
}

/// Publishes the lists of machines, one after the other, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>, mut queue: mpsc::Receiver<Publication>) {
    while let Some(publication) = queue.recv().await {
        // Schedules need a time that the other nodes have confirmed.
        if term.has_clock_skew() || term.replica.read_barrier().await.is_err() {
            continue;
        }

        let link = publication.link.clone();
        let version = publication.jobs.version;
        let leader = term.clone();
        let planning = term.plan(move |view, _| Planner::new(&leader, view, &publication).plan());
        let Some(Plan { commands, mut faults }) = planning.await else { continue };

        let items = commands.into_iter().map(CommandWithOrigin::from_leader).collect::<Vec<_>>();
        let replies =
            if items.is_empty() { Vec::new() } else { term.replica.propose_internal(items).await };

        // The worker repeats a list that is not complete, and a passing cause is then gone.
        let error = replies.into_iter().find_map(Result::err);
        if let Some(ProposeError::Reject(rejection)) = &error {
            faults.insert(0, describe_refusal("tasks", "jobs have no task", rejection));
        }

        faults.truncate(FAULTS_MAX);
        let jobs_version = if error.is_none() { version } else { 0 };
        *link.published_jobs.lock() = Some(PublishedJobs { version: jobs_version, faults });
        term.local_tasks.notify_one();
    }
}

struct Plan {
    commands: Vec<Command>,
    faults: Vec<pb::MachineFault>,
}

/// A watched task of the machine.
struct StoredTask {
    id: TaskId,
    task: Task,
    status: TaskStatus,
}

struct Planner<'a, V> {
    term: &'a LeaderTerm,
    view: &'a V,
    publication: &'a Publication,
    now: Timestamp,
    /// The names that this plan gives to new tasks.
    new_names: BTreeSet<String>,
    commands: Vec<Command>,
}

impl<'a, V: View> Planner<'a, V> {
    fn new(term: &'a LeaderTerm, view: &'a V, publication: &'a Publication) -> Self {
        let now = term.clock.now();
        Self { term, view, publication, now, new_names: BTreeSet::new(), commands: Vec::new() }
    }

    fn plan(mut self) -> Result<Plan, StorageFault> {
        let list = &self.publication.jobs;
        let mut faults: Vec<_> = list.faults.iter().take(FAULTS_MAX).map(shorten_fault).collect();

        let mut stored = self.read_tasks()?;
        let mut seen_ids = BTreeSet::new();
        for job in list.jobs.iter().take(MACHINE_JOBS_MAX) {
            let Some(action) = job.action.as_ref().filter(|action| seen_ids.insert(&action.id))
            else {
                continue;
            };

            if let Err(rejection) = self.plan_job(job, action, stored.remove(&action.id)) {
                let place = truncate_for_message(&describe_source(job));
                faults.push(describe_refusal(&place, &format!("{place} has no task"), &rejection));
            }
        }

        // A machine that keeps changing its lines must not collect tasks without end.
        let mut gone: Vec<StoredTask> = stored.into_values().collect();
        gone.sort_by_key(|old| std::cmp::Reverse(old.id));
        for (position, old) in gone.into_iter().enumerate() {
            self.plan_gone_job(old, position >= MACHINE_JOBS_MAX);
        }

        Ok(Plan { commands: self.commands, faults })
    }

    /// Returns the machine's tasks by the ids of their jobs.
    fn read_tasks(&self) -> Result<BTreeMap<String, StoredTask>, StorageFault> {
        let mut tasks = BTreeMap::new();
        for id in state::tasks_of_machines(self.view)? {
            let Some(status) = state::read_task_status(self.view, id)? else { continue };
            let is_own = status.watched_machine() == Some(&self.publication.worker)
                && self.may_use(&status.namespace);
            if !is_own {
                continue;
            }

            if let Some(task) = state::task(self.view, id)?
                && let Ok(Action::Watched(action)) = Action::decode(&task.spec.action.bytes)
            {
                tasks.insert(action.id, StoredTask { id, task, status });
            }
        }
        Ok(tasks)
    }

    fn may_use(&self, namespace: &str) -> bool {
        self.publication.namespaces.as_ref().is_none_or(|allowed| allowed.contains(namespace))
    }

    /// Returns the namespace of new tasks: the default one, or else the first that is allowed.
    fn namespace(&self) -> &'a str {
        let first_allowed = self.publication.namespaces.iter().flatten().next();
        match first_allowed {
            Some(namespace) if !self.may_use(DEFAULT_NAMESPACE) => namespace,
            _ => DEFAULT_NAMESPACE,
        }
    }

    fn plan_job(
        &mut self,
        job: &pb::MachineJob,
        action: &WatchedAction,
        old: Option<StoredTask>,
    ) -> Result<(), Rejection> {
        let encoded_action = Action::Watched(action.clone()).check_and_encode()?;
        let schedule = self.translate_schedule(job);

        let mut spec = match &old {
            Some(old) => TaskSpec { action: encoded_action, schedule, ..old.task.spec.clone() },
            None => TaskSpec {
                namespace: self.namespace().to_owned(),
                name: Some(self.choose_name(job, action)),
                description: job.comment.clone(),
                ..TaskSpec::new(schedule, encoded_action)
            },
        };
        spec.labels.insert(MACHINE_LABEL.to_owned(), self.publication.worker.clone());
        spec.labels.insert(SOURCE_LABEL.to_owned(), describe_source(job));
        if is_timer(job) {
            spec.labels.insert(TIMER_LABEL.to_owned(), job.file.clone());
        }

        let Some(old) = old else {
            let policy = self.resolve_policy(&spec)?;
            let first = self.first_run(&spec, &policy)?;
            self.commands.push(Command::Submit { spec: spec.into(), policy: policy.into(), first });
            return Ok(());
        };

        self.plan_update(&old, spec)?;
        if job.is_paused && old.status.pause.is_none() {
            let note = "paused on its machine, while the cluster was out of reach".to_owned();
            self.commands.push(Command::Pause { task: TaskRef::Id(old.id), until: None, note });
        }
        Ok(())
    }

    fn plan_update(&mut self, old: &StoredTask, spec: TaskSpec) -> Result<(), Rejection> {
        if spec == old.task.spec {
            return Ok(());
        }

        let policy = self.resolve_policy(&spec)?;
        let has_new_schedule = spec.schedule != old.task.spec.schedule;
        let next = if has_new_schedule { Some(self.first_run(&spec, &policy)?) } else { None };

        self.commands.push(Command::Update {
            task: TaskRef::Id(old.id),
            generation: old.status.generation,
            spec: spec.into(),
            policy: policy.into(),
            next,
            // The machine has read the change before it started the occurrence that is due.
            due: None,
        });
        Ok(())
    }

    fn plan_gone_job(&mut self, old: StoredTask, is_one_too_many: bool) {
        let mut spec = TaskSpec { schedule: Schedule::Manual, ..old.task.spec.clone() };
        let has_just_gone = spec.labels.remove(SOURCE_LABEL).is_some();

        let gone_ms = self.now.millis_since(old.task.last_change().at);
        if is_one_too_many || (!has_just_gone && gone_ms > GONE_KEPT_MS) {
            self.commands.push(Command::Dequeue { task: TaskRef::Id(old.id), kill: false });
        } else if let Err(rejection) = self.plan_update(&old, spec) {
            tracing::warn!(task = %old.id, %rejection, "task of a gone job not updated");
        }
    }

    /// Returns the schedule at which reports are expected. There is none for a timer, for
    /// `@reboot`, and for a line that is never due.
    fn translate_schedule(&self, job: &pb::MachineJob) -> Schedule {
        let zone = &self.publication.jobs.zone;
        let context = Context { zones: &*self.term.zones, zone, now: self.now };
        match translate_expression(Dialect::Debian, &job.schedule, &context) {
            Ok(expression) => expression.schedule,
            Err(_) => Schedule::Manual,
        }
    }

    fn resolve_policy(&self, spec: &TaskSpec) -> Result<Policy, Rejection> {
        let policy = validate::validate_task_spec(spec, &Policy::default())?;
        let rules = NamespaceRules::read(self.view, &spec.namespace).or_stop();
        check_task(&rules, spec, &policy)?;
        Ok(policy)
    }

    fn first_run(&self, spec: &TaskSpec, policy: &Policy) -> Result<NextRun, Rejection> {
        let recurrence = compile_schedule(spec, &*self.term.zones)?;
        let no_calendars = Calendars::default();
        let occurrences = Occurrences::new(&recurrence, &no_calendars);

        let late_ok = false;
        first_run(&spec.schedule, &occurrences, policy, late_ok, self.now)
    }

    /// Returns a free name for the task of a new job.
    fn choose_name(&mut self, job: &pb::MachineJob, action: &WatchedAction) -> String {
        let wanted = format!("{}.{}", self.publication.worker, title(job, action));
        let is_free = |name: &String| {
            let key = Key::Name(self.namespace(), name);
            let holder: Option<TaskId> = read_record(self.view, &key).or_stop();
            holder.is_none() && !self.new_names.contains(name)
        };

        let numbered = (2..).map(|number: u64| format!("{wanted}-{number}"));
        let name =
            std::iter::once(wanted.clone()).chain(numbered).find(is_free).unwrap_or_default();
        self.new_names.insert(name.clone());
        name
    }
}

fn is_timer(job: &pb::MachineJob) -> bool {
    job.line == 0
}

fn describe_source(job: &pb::MachineJob) -> String {
    if is_timer(job) { job.file.clone() } else { format!("{}:{}", job.file, job.line) }
}

/// Returns what a person would call a job. The name of a job in a user's crontab begins with that
/// user, unless it is root. So no user can take the name that another's job would get.
fn title(job: &pb::MachineJob, action: &WatchedAction) -> String {
    let text = if is_timer(job) {
        job.file.clone()
    } else if let Some(name) = managed_name(&job.comment) {
        name.to_lowercase()
    } else {
        shell::name_from_command(&action.command)
    };

    let is_separator = |c: char| !c.is_alphanumeric() && !"._@".contains(c);
    let words: Vec<&str> = text.split(is_separator).filter(|word| !word.is_empty()).collect();
    let mut title: String = words.join("-").chars().take(TITLE_CHARS_MAX).collect();
    if title.is_empty() {
        title.push_str("job");
    }

    let is_of_user = job.file.starts_with("/var/spool/") && action.user != "root";
    if is_of_user { format!("{}~{title}", action.user) } else { title }
}

fn shorten_fault(fault: &pb::MachineFault) -> pb::MachineFault {
    let shorten =
        |text: &str| sched_core::run::truncate_reason(text).replace(char::is_control, " ");
    pb::MachineFault {
        subject: shorten(&truncate_for_message(&fault.subject)),
        text: shorten(&fault.text),
        kind: fault.kind,
    }
}

fn describe_refusal(subject: &str, consequence: &str, rejection: &Rejection) -> pb::MachineFault {
    shorten_fault(&pb::MachineFault {
        subject: subject.to_owned(),
        text: format!("{consequence}: {rejection}"),
        kind: pb::MachineFaultKind::NoTask.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn title_has_no_date_and_no_key() {
        for (file, line, comment, command, expected) in [
            ("/etc/cron.d/a", 1, "Ansible: Send the invoices", "php app", "send-the-invoices"),
            ("/etc/cron.d/a", 1, "", "curl -s https://example.org/cron/KEY", "curl-example.org"),
            ("/var/spool/cron/crontabs/ann", 1, "", "cd releases/20270105 && rake a", "ann~rake-a"),
            ("/etc/crontab", 1, "", ":", "job"),
            ("backup@home.timer", 0, "Backup", "", "backup@home.timer"),
        ] {
            let action =
                WatchedAction { user: "ann".into(), command: command.into(), ..Default::default() };
            let job = pb::MachineJob {
                file: file.into(),
                line,
                comment: comment.into(),
                ..Default::default()
            };
            assert_eq!(title(&job, &action), expected);
        }
    }
}
