//! `import --take-over` and `import undo`: move the jobs of this machine to the cluster and back,
//! so that each occurrence starts once.
//!
//! All checks come first. Then the jobs move one by one, so that an interruption leaves at most one
//! of them stopped:
//!
//! 1. The job is written to the record, a file on this machine that tracks the progress.
//! 2. The original crontab line or timer is switched off. The original has handled all occurrences
//!    up to that instant.
//! 3. The job's task is created, with the next occurrence as `not_before`. That time excludes
//!    jitter, which differs between the two systems.
//! 4. Occurrences that have passed since step 2 are backfilled.
//!
//! Each step is safe to repeat, so after an interruption the next take-over or undo continues from
//! the record. Once a job has moved, it is never imported again, because its task is now the source
//! of truth. If a take-over fails, it gives back the jobs that it has moved, as an undo does. Jobs
//! from a user's crontab are an exception: if such a job cannot be moved, it stays with cron and
//! the take-over continues. Without this exception, any user could block the whole take-over.
//!
//! A task names its original in `replaces`, and its worker skips it while that original is active.
//! So a job still starts once if a playbook restores its line, if the machine is reinstalled, or if
//! an undo cannot reach the cluster. The next take-over finds the task by that value.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use sched_client::{Submission, v1};
use sched_core::ids::TaskRef;
use sched_core::schedule::{Recurrence, Schedule};
use sched_core::task::TaskSpec;
use sched_core::workers::session::serves_queue;
use sched_core::{TaskId, Timestamp};
use sched_document::Document;
use sched_document::view::AppliedTaskView;
use sched_import::{CrontabPlace, IMPORT_LABEL, ImportedJob, Origin, Original, TAKE_OVER_LABEL};
use sched_proto::action::{Action, CommandAction};
use sched_proto::convert::to_wire;
use sched_proto::show::{decode_task_spec, next_run_time};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::{CommandContext, document_context, import, newest_runs, to_submission, warnings};
use crate::args::Import;
use crate::error::{CliError, UNREACHABLE};
use crate::machine::{self, TimerState, file_error};
use crate::view::time::{ZONES, now};
use crate::{output, view};

const RECORD_FOLDER: &str = "var/lib/sched-import";
const RECORD_FILE: &str = "var/lib/sched-import/taken-over.json";

/// After an interrupted take-over, missed occurrences up to this age are backfilled. If all missed
/// occurrences are older, only the latest is backfilled.
const BACKFILL_AGE_MS_MAX: i64 = 300_000;

/// How long to wait for this machine's worker to connect, and how often to check for it.
const WORKER_TIMEOUT: Duration = Duration::from_secs(15);
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A trial run checks whether a user can run commands. These two constants set the trial's timeout,
/// and how long the cluster keeps the record of the trial.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);
const TRIAL_KEEP_FOR: &str = "3s";

/// The on-disk record of the cron and systemd jobs that have moved from this machine to the
/// cluster.
#[derive(Serialize, Deserialize, Default)]
struct Record {
    /// The id of the cluster that now runs the jobs.
    cluster: String,
    /// Whether an undo has begun.
    is_undoing: bool,
    jobs: Vec<Handover>,
}

/// One job that moves, or has moved, from cron or systemd to the cluster.
#[derive(Serialize, Deserialize, Clone)]
struct Handover {
    namespace: String,
    name: String,
    origin: Origin,
    task: Document,
    /// All of the job's occurrences up to this time have already been started.
    handled_until: Timestamp,
    /// The id of the job's task. It is `None` at first, and is set when the take-over completes or
    /// when an undo looks up the task.
    id: Option<u64>,
    /// Whether the job has a task already and has not changed since, so that the task keeps what
    /// operators have made of it.
    #[serde(skip)]
    keeps_task: bool,
}

impl Record {
    /// Locks and reads the take-over record. The returned file holds the lock. Until that file is
    /// dropped, any other take-over or undo on this machine fails. The record must belong to
    /// `cluster`, unless that is empty.
    fn open(cluster: String) -> Result<(Self, File), CliError> {
        let folder = machine::resolve(RECORD_FOLDER);
        let path = machine::resolve(RECORD_FILE);

        // Make the folder private. Otherwise any user could open and lock it, and thus block every
        // take-over.
        let close = |()| std::fs::set_permissions(&folder, Permissions::from_mode(0o700));
        let lock =
            std::fs::create_dir_all(&folder).and_then(close).and_then(|()| File::open(&folder));
        let lock = lock.map_err(file_error(&folder))?;
        if lock.try_lock().is_err() {
            return Err(refuse("another take-over or undo runs on this machine"));
        }

        if !path.exists() {
            let record = Self { cluster, ..Self::default() };
            return Ok((record, lock));
        }

        let read =
            std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Self>(&bytes)?));
        let record = read.map_err(file_error(&path))?;
        if record.cluster != cluster && !cluster.is_empty() {
            let path = path.display();
            let other = &record.cluster;
            return Err(refuse(&format!(
                "{path}: the jobs of this machine are in cluster {other}, not in {cluster}; log \
                 in to that one"
            )));
        }
        Ok((record, lock))
    }

    fn save(&self) -> Result<(), CliError> {
        let path = machine::resolve(RECORD_FILE);
        if self.jobs.is_empty() {
            return if path.exists() {
                std::fs::remove_file(&path).map_err(file_error(&path))
            } else {
                Ok(())
            };
        }

        let text = serde_json::to_string_pretty(self).map_err(CliError::usage)?;
        machine::replace_file(&path, &text, 0o600)
    }

    /// Checks that the originals can be changed, and deletes the marked copies of lines that have
    /// come back.
    fn prepare_undo(&mut self) -> Result<(), CliError> {
        if !self.is_undoing {
            for job in &self.jobs {
                if machine::exists(&job.origin, &job.name)? {
                    machine::check_rights(&job.origin)?;
                    machine::drop_restored(&job.origin, &job.name)?;
                }
            }
        }

        self.is_undoing = true;
        self.save()
    }

    fn put(&mut self, job: &Handover) -> Result<(), CliError> {
        self.jobs.retain(|other| other.by_name() != job.by_name());
        self.jobs.push(job.clone());
        self.save()
    }

    fn remove(&mut self, job: &Handover) -> Result<(), CliError> {
        self.jobs.retain(|other| other.by_name() != job.by_name());
        self.save()
    }
}

impl Handover {
    fn by_name(&self) -> TaskRef {
        TaskRef::Name { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    fn task_ref(&self) -> TaskRef {
        self.id.map_or_else(|| self.by_name(), |id| TaskRef::Id(TaskId(id)))
    }

    /// Whether `error` should fail only this job, and not the whole take-over. This is true for a
    /// job from a user's crontab, because the user may have caused the error. An unreachable
    /// cluster always fails the whole take-over.
    fn fails_alone(&self, error: &CliError) -> bool {
        let is_of_user = matches!(
            &self.origin,
            Origin::CronLine { path, .. } if matches!(
                CrontabPlace::of(path),
                CrontabPlace::Spool(_)
            )
        );
        is_of_user && error.exit_code() != UNREACHABLE
    }

    fn report_staying(&self, error: &CliError) {
        output::print_notice(&format!("{} is not taken over: {error}", self.name));
    }

    fn is_among(&self, tasks: &BTreeSet<u64>) -> bool {
        self.id.is_some_and(|id| tasks.contains(&id))
    }

    /// Returns the task to submit, and its recurrence without jitter. The task begins with the
    /// first occurrence that has not started yet.
    fn compile(&self) -> Result<(Submission, Recurrence), CliError> {
        let context = document_context(Path::new("/"), &self.namespace);
        let mut submission = to_submission(self.task.to_task(&context).map_err(CliError::usage)?);
        let recurrence = Recurrence::compile(&submission.spec.schedule, &self.name, &*ZONES)
            .map_err(CliError::usage)?;
        submission.spec.bounds.not_before = recurrence.next_after(self.handled_until).at();
        Ok((submission, recurrence))
    }
}

/// Moves this machine's cron or systemd jobs to the cluster, except for the jobs that have already
/// moved.
pub(super) async fn take_over(cluster: &CommandContext, args: &Import) -> Result<(), CliError> {
    let host = machine::host_name(args)?;
    let mut jobs = import::read_jobs(args)?;
    jobs.retain(|job| {
        let origin = job.origin.as_ref();
        origin.is_none_or(|origin| machine::is_selected(origin, &args.paths))
    });

    let cluster_id = running_cluster_id(cluster).await?;
    let mut existing = read_existing_tasks(cluster, &host).await?;
    let mut planned = Vec::new();
    for job in &mut jobs {
        planned.extend(plan_handover(job, &host, cluster.global.namespace(), &mut existing)?);
    }
    if cluster.is_human_readable() && !jobs.is_empty() {
        output::print_text(&output::escape_controls(&format!("{}\n", import::format_plan(&jobs))))?;
    }

    let workers = wait_for_own_worker(cluster, &host).await?;
    let planned_names: BTreeSet<String> = planned.iter().map(|job| job.name.clone()).collect();
    let planned = check_handovers(cluster, planned, &host, &workers).await?;

    let (mut record, _lock) = Record::open(cluster_id)?;
    if record.is_undoing {
        return Err(refuse("an undo was interrupted; repeat `schedcli import undo` first"));
    }

    let earlier: BTreeSet<u64> =
        record.jobs.iter().chain(&planned).filter_map(|job| job.id).collect();
    let moved = move_jobs(cluster, &mut record, planned).await;
    if moved.is_err() {
        output::print_message(&roll_back(cluster, &mut record, &earlier).await);
    }
    let moved = moved?;

    warnings::print_from_node(cluster, moved.iter().map(|moved| &moved.task));
    let moved_names: BTreeSet<String> =
        moved.iter().filter_map(|moved| moved.task.name.clone()).collect();
    let staying = planned_names.difference(&moved_names).count();
    cluster.print(&moved, |moved| match moved.is_empty() {
        true if staying > 0 => String::new(),
        true => "There is nothing more to take over.\n".to_owned(),
        false => {
            view::format_apply_results(moved) + "\n`schedcli import undo` gives the jobs back.\n"
        }
    })?;

    match staying {
        0 => Ok(()),
        _ => Err(CliError::Failed(format!(
            "{staying} of {} jobs stay with cron; repeat the take-over when their causes are gone",
            planned_names.len()
        ))),
    }
}

/// Gives the jobs of a failed take-over back to cron or systemd. `earlier` holds the ids of the
/// tasks that previous take-overs created, and these tasks are kept. Returns a message that
/// describes the resulting state.
async fn roll_back(
    cluster: &CommandContext,
    record: &mut Record,
    earlier: &BTreeSet<u64>,
) -> String {
    // Check first that the cluster replies, because an undo must be completed once it has begun.
    let returned = match running_cluster_id(cluster).await {
        Ok(_) => return_jobs(cluster, record, earlier).await,
        Err(error) => Err(error),
    };
    let Err(error) = returned else {
        return "schedcli: the take-over has failed and is rolled back: its originals run, and \
                its tasks are dequeued"
            .to_owned();
    };

    let is_off = |job: &&Handover| machine::is_switched_off(&job.origin, &job.name).unwrap_or(true);
    let own = record.jobs.iter().filter(|job| !job.is_among(earlier));
    let names: Vec<&str> = own.filter(is_off).map(|job| job.name.as_str()).collect();
    match names.last() {
        None => {
            "schedcli: the take-over has failed. It has left no original switched off".to_owned()
        }
        Some(last) => format!(
            "schedcli: the take-over is incomplete, and its rollback has failed: {error}\n\
             The originals of {} are switched off, and {last} may have no task. `schedcli import \
             undo` restores all originals",
            names.join(", ")
        ),
    }
}

/// A task of an earlier take-over on this machine, or on one that had its name.
struct ExistingTask {
    id: u64,
    name: String,
    action: CommandAction,
}

impl ExistingTask {
    /// Whether the task has replaced this job. `crontab` is the text of the job's file.
    fn replaces(&self, origin: &Origin, crontab: &str) -> bool {
        match (self.action.replaces.as_deref().and_then(Original::parse), origin) {
            (Some(Original::Timer(replaced)), Origin::Timer { unit, .. }) => replaced == unit,
            (Some(Original::Line(line)), Origin::CronLine { path, number, .. }) => {
                line.path == path && line.find_active(crontab).contains(number)
            }
            _ => false,
        }
    }
}

async fn read_existing_tasks(
    cluster: &CommandContext,
    host: &str,
) -> Result<Vec<ExistingTask>, CliError> {
    let labels = [(TAKE_OVER_LABEL.to_owned(), host.to_owned())].into();
    let request = v1::ListTasksRequest {
        labels,
        namespace: Some(cluster.global.namespace().to_owned()),
        ..Default::default()
    };

    let read = |task: v1::Task| {
        let is_alive = matches!(task.state(), v1::TaskState::Queued | v1::TaskState::Running);
        if !is_alive {
            return None;
        }

        let spec = task.spec?;
        let Action::Command(action) = spec.action?.kind? else { return None };
        Some(ExistingTask { id: task.id, name: spec.name?, action })
    };
    Ok(cluster.client.list_all(request).await?.into_iter().filter_map(read).collect())
}

/// Plans a task that runs the job on this machine only. Returns `None` if the job has to stay with
/// cron or systemd.
fn plan_handover(
    job: &mut ImportedJob,
    host: &str,
    namespace: &str,
    existing: &mut Vec<ExistingTask>,
) -> Result<Option<Handover>, CliError> {
    let Some(mut task) = job.task.clone() else {
        return Ok(None);
    };
    let Some(origin) = job.origin.clone() else {
        job.skip("stays there: only lines of crontabs and timers can be taken over".to_owned());
        return Ok(None);
    };

    let (handled_until, reason_to_stay) = match &origin {
        Origin::CronLine { command, .. } => {
            let why = "stays with cron: it tests for systemd, which usually has a timer for the \
                       same work";
            (None, command.contains("/run/systemd/system").then_some(why))
        }
        Origin::Timer { unit, .. } => {
            let state = TimerState::read(unit)?;
            (
                state.handled_until,
                (!state.is_active).then_some("stays with systemd: the timer is not active"),
            )
        }
    };
    let is_single = !task.schedule.is_periodic();
    if let Some(why) = reason_to_stay.or(is_single.then_some("stays there: it does not recur")) {
        job.skip(why.to_owned());
        return Ok(None);
    }

    let crontab = if let Origin::CronLine { path, .. } = &origin {
        machine::read_crontab(path)?
    } else {
        Vec::new()
    };
    let crontab = String::from_utf8_lossy(&crontab);

    let wanted = format!("{host}.{}", job.name);
    let mut names =
        std::iter::once(wanted.clone()).chain((2..).map(|number| format!("{wanted}-{number}")));
    job.name =
        names.find(|name| existing.iter().all(|task| task.name != *name)).unwrap_or_default();
    let own = existing.iter_mut().find(|task| task.replaces(&origin, &crontab));
    for own in own.iter() {
        job.name.clone_from(&own.name);
    }

    let Ok(Action::Command(mut action)) = Action::decode(&task.action.bytes) else {
        return Ok(None);
    };
    action.replaces = Some(match &origin {
        Origin::CronLine { path, number, .. } => {
            Original::describe_line(path, &crontab, *number, &job.name)
        }
        Origin::Timer { unit, .. } => unit.clone(),
    });

    let id = own.as_ref().map(|own| own.id);
    // Taking the value keeps a second, equal line from getting the same task.
    let keeps_task = own.is_some_and(|own| {
        own.action.replaces.take() == action.replaces && own.action.env == action.env
    });

    // Reserve the name for the following jobs.
    existing.push(ExistingTask { id: 0, name: job.name.clone(), action: CommandAction::default() });

    task.action = Action::Command(action).check_and_encode().map_err(CliError::usage)?;
    task.name = Some(job.name.clone());
    task.labels.remove(IMPORT_LABEL);
    task.labels.insert(TAKE_OVER_LABEL.to_owned(), host.to_owned());
    let label = format!("host={host}");
    if !required_labels(&task).contains(&label.as_str()) {
        task.policy.add("require", &label).map_err(CliError::usage)?;
    }

    Ok(Some(Handover {
        namespace: namespace.to_owned(),
        name: job.name.clone(),
        origin,
        task: Document::from_spec(&task),
        handled_until: handled_until.unwrap_or_else(now),
        id,
        keeps_task,
    }))
}

fn required_labels(task: &TaskSpec) -> Vec<&str> {
    let required = task.policy.pairs().filter(|(name, _)| *name == "require");
    required.map(|(_, label)| label).collect()
}

/// Returns the id of the cluster. Fails if the scheduler is shut down, because changes would then
/// wait in the spool.
async fn running_cluster_id(cluster: &CommandContext) -> Result<String, CliError> {
    let status = cluster.client.confirmed_status().await?;
    if status.state() != v1::SchedulerState::Running {
        return Err(refuse("the scheduler is shut down; run `schedcli start` first"));
    }
    Ok(status.cluster)
}

/// Waits until this machine's worker is connected, because it may have been set up only a moment
/// ago. Returns the list of all workers, even if the wait times out.
async fn wait_for_own_worker(
    cluster: &CommandContext,
    host: &str,
) -> Result<Vec<v1::Worker>, CliError> {
    let is_own = |worker: &v1::Worker| {
        worker.state() == v1::WorkerState::Connected
            && worker.labels.get("host").is_some_and(|label| label == host)
    };

    let end = Instant::now() + WORKER_TIMEOUT;
    loop {
        let workers = cluster.client.list_all(v1::WorkersRequest::default()).await?;
        if workers.iter().any(is_own) || Instant::now() >= end {
            return Ok(workers);
        }
        tokio::time::sleep(WORKER_POLL_INTERVAL).await;
    }
}

/// Checks the planned jobs, and returns the jobs that can move to the cluster.
async fn check_handovers(
    cluster: &CommandContext,
    planned: Vec<Handover>,
    host: &str,
    workers: &[v1::Worker],
) -> Result<Vec<Handover>, CliError> {
    let mut passed = Vec::new();
    let mut trials = BTreeMap::new();
    for job in planned {
        machine::check_rights(&job.origin)?;
        let checked = match check_handover(cluster, &job, host, workers).await {
            Ok(()) => check_user(cluster, &job, &mut trials).await,
            failed => failed,
        };

        match checked {
            Ok(()) => passed.push(job),
            Err(error) if job.fails_alone(&error) => job.report_staying(&error),
            Err(CliError::Failed(why)) => return Err(refuse(&format!("{}: {why}", job.name))),
            Err(CliError::Client(error)) => return Err(CliError::About(job.name, error)),
            Err(error) => return Err(error),
        }
    }
    Ok(passed)
}

/// Checks that exactly one worker can run the job's task, and that no existing task would run the
/// job too.
async fn check_handover(
    cluster: &CommandContext,
    job: &Handover,
    host: &str,
    workers: &[v1::Worker],
) -> Result<(), CliError> {
    let (submission, _) = job.compile()?;
    let required = required_labels(&submission.spec);
    let is_suitable = |worker: &&v1::Worker| {
        let labels = sched_core::text::format_pairs(&worker.labels);
        serves_queue(&worker.queues.iter().cloned().collect(), None)
            && required.iter().all(|wanted| labels.iter().any(|label| label == wanted))
    };
    let takes_runs = |worker: &v1::Worker| {
        worker.state() == v1::WorkerState::Connected && worker.drain.is_none() && worker.slots > 0
    };

    let suitable = workers.iter().filter(is_suitable);
    let labels = required.join(" ");
    if !suitable.clone().any(takes_runs) {
        return Err(CliError::Failed(format!(
            "no worker with {labels} takes runs now; see `schedcli workers`"
        )));
    }

    // Make sure that only one worker matches, because machines in different domains can have the
    // same short host name.
    let names: BTreeSet<_> = suitable.map(|worker| worker.name.as_str()).collect();
    if names.len() > 1 {
        return Err(CliError::Failed(format!(
            "the workers {} all have {labels}, and it could run on each; --require another label \
             that only this machine has",
            Vec::from_iter(names).join(", ")
        )));
    }

    let request = v1::ApplyRequest { dry_run: true, ..submission.to_apply_request() };
    if cluster.client.call(request).await?.result() != v1::ApplyResult::Created && job.id.is_none()
    {
        return Err(CliError::Failed(
            "another task has its name; rename or dequeue that task".to_owned(),
        ));
    }

    if !job.keeps_task
        && let Some(stored) =
            cluster.find_task(&job.by_name()).await?.as_ref().and_then(decode_task_spec)
    {
        import::warn_of_overwritten_fields(&job.name, &stored, &job.task);
    }

    let imported_name = job.name.strip_prefix(&format!("{host}.")).unwrap_or(&job.name);
    let imported = cluster.find_task(&cluster.task_ref(imported_name)).await?;
    let is_for_other_host = |policy: &v1::Param| {
        policy.key == "require"
            && policy.value.strip_prefix("host=").is_some_and(|other| other != host)
    };
    if let Some(spec) = imported.and_then(|task| task.spec)
        && spec.labels.contains_key(IMPORT_LABEL)
        && !spec.policy.iter().any(is_for_other_host)
    {
        return Err(CliError::Failed(format!(
            "task {imported_name} of an earlier import would run too; dequeue it first"
        )));
    }
    Ok(())
}

/// Checks that the worker can run commands as the job's user. `trials` caches the result for each
/// user: an error message, or `None` if the trial run succeeded.
async fn check_user(
    cluster: &CommandContext,
    job: &Handover,
    trials: &mut BTreeMap<Option<String>, Option<String>>,
) -> Result<(), CliError> {
    let spec = job.compile()?.0.spec;
    let Ok(Action::Command(CommandAction { user, .. })) = Action::decode(&spec.action.bytes) else {
        return Ok(());
    };

    if !trials.contains_key(&user) {
        trials.insert(user.clone(), try_user(cluster, &spec, user.clone()).await?);
    }
    match &trials[&user] {
        Some(problem) => Err(CliError::Failed(format!("it could not run: {problem}"))),
        None => Ok(()),
    }
}

/// Runs a trial command as `user`. Returns the reason why the command failed, or `None` if it
/// succeeded.
///
/// A trial is needed because only the worker knows whether the machine's owner allows the user, and
/// whether the account may run jobs. This function creates a temporary file, and the command checks
/// that the file exists. The trial therefore also fails if the worker runs on another machine with
/// the same host name.
async fn try_user(
    cluster: &CommandContext,
    spec: &TaskSpec,
    user: Option<String>,
) -> Result<Option<String>, CliError> {
    // Prefer `/run`, because the worker may have a private `/tmp`. Fall back to `/tmp`, because
    // only root can write to `/run`.
    let marker = NamedTempFile::new_in("/run").or_else(|_| NamedTempFile::new_in("/tmp"));
    let marker = marker.map_err(file_error(Path::new("/tmp")))?;

    let action = CommandAction {
        argv: vec!["test".to_owned(), "-e".to_owned(), marker.path().display().to_string()],
        user,
        ..CommandAction::default()
    };
    let mut trial = sched_client::task(Schedule::Now, Action::Command(action))?;
    trial.namespace.clone_from(&spec.namespace);
    let required = required_labels(spec).into_iter().map(|label| ("require", label));
    for (name, value) in required.chain([("keep_for", TRIAL_KEEP_FOR), ("notify", "none")]) {
        trial.policy.add(name, value).map_err(CliError::usage)?;
    }

    let trial = cluster.client.submit(Submission::new(trial)).await?;
    let trial = TaskRef::Id(TaskId(trial.id));
    let outcome = cluster.client.wait_task(&trial, Some(TRIAL_TIMEOUT)).await?;
    Ok(match outcome.run {
        Some(run) if run.state() == v1::RunState::Finished => None,
        Some(run) if run.exit_code == Some(1) => Some(format!(
            "the worker {} does not see the files of this machine; set up a worker here, and \
             --require a label that only it has",
            run.worker
        )),
        Some(run) if outcome.ended => Some(run.reason),
        _ => {
            cluster.client.dequeue(&trial, true).await?;
            Some(format!("a trial has not ended within {} s", TRIAL_TIMEOUT.as_secs()))
        }
    })
}

/// Moves the planned jobs to the cluster. If an earlier take-over was interrupted in the middle of
/// a job, that job is completed first.
async fn move_jobs(
    cluster: &CommandContext,
    record: &mut Record,
    planned: Vec<Handover>,
) -> Result<Vec<AppliedTaskView>, CliError> {
    let mut moved = Vec::new();
    let interrupted: Vec<Handover> =
        record.jobs.iter().filter(|job| job.id.is_none()).cloned().collect();
    for job in interrupted {
        if machine::is_switched_off(&job.origin, &job.name)? {
            moved.extend(try_to_move_job(cluster, record, job).await?)
        } else {
            record.remove(&job)?
        }
    }

    for mut job in planned {
        machine::wait_for_quiet_time(&job.origin).await;
        if matches!(job.origin, Origin::CronLine { .. }) {
            job.handled_until = now();
        }

        // A job without an id counts as interrupted. That must also hold for a changed line, until
        // its task is updated.
        let id = if job.keeps_task { job.id } else { None };
        record.put(&Handover { id, ..job.clone() })?;
        moved.extend(try_to_move_job(cluster, record, job).await?);
    }
    Ok(moved)
}

/// Moves a job to the cluster. If a job from a user's crontab cannot be moved, only that job goes
/// back to cron, and the take-over continues with the other jobs.
async fn try_to_move_job(
    cluster: &CommandContext,
    record: &mut Record,
    job: Handover,
) -> Result<Option<AppliedTaskView>, CliError> {
    match move_job(cluster, record, job.clone()).await {
        Err(error) if job.fails_alone(&error) && job.id.is_none() => {
            let task = cluster.find_task(&job.by_name()).await?;
            return_job(
                cluster,
                &Handover { id: task.as_ref().map(|task| task.id), ..job.clone() },
                task,
            )
            .await?;
            record.remove(&job)?;
            job.report_staying(&error);
            Ok(None)
        }
        moved => moved.map(Some),
    }
}

/// Switches the original job off, creates its task, and backfills the occurrences that became due
/// between these two steps.
async fn move_job(
    cluster: &CommandContext,
    record: &mut Record,
    mut job: Handover,
) -> Result<AppliedTaskView, CliError> {
    machine::switch_off(&job.origin, &job.name)?;
    if let Origin::Timer { unit, .. } = &job.origin {
        let shown = TimerState::read(unit)?.handled_until;
        job.handled_until = job.handled_until.max(shown.unwrap_or(Timestamp::MIN));
        record.put(&job)?;
    }

    if job.keeps_task {
        return Ok(to_result(
            cluster.find_task(&job.task_ref()).await?.unwrap_or_default(),
            "switched off again",
        ));
    }

    let result = if job.id.is_some() { "updated from its changed line" } else { "taken over" };
    let (submission, recurrence) = job.compile()?;
    let reply = cluster.client.call(submission.to_apply_request()).await?;
    let task = reply.task.unwrap_or_default();
    job.id = Some(task.id);

    let first = job.handled_until.plus_millis(1);
    let end = schedule_start(cluster, &task).await?;
    if let Some(latest) = recurrence.latest_in(first, end) {
        let request = v1::BackfillRequest {
            task: Some(to_wire::task_ref(&job.task_ref())),
            from_unix_ms: latest.min(end.plus_millis(-BACKFILL_AGE_MS_MAX)).max(first).as_millis(),
            to_unix_ms: end.as_millis() - 1,
            ..Default::default()
        };
        let has_jitter = submission.spec.bounds.jitter.is_some();
        match cluster.client.call(request).await {
            Ok(_) => job.handled_until = latest,
            // Ignore this rejection: jitter has moved the occurrence into the future, so there is
            // nothing to backfill.
            Err(error) if has_jitter && error.refusal() == Some(v1::FailureKind::Invalid) => {}
            Err(error) => return Err(error.into()),
        }
    }

    record.put(&job)?;
    let mut moved = to_result(task, result);
    moved.task.warnings = reply.warnings;
    Ok(moved)
}

/// Returns the time at which a new task's own schedule takes effect. Occurrences from then on need
/// no backfill. Normally this is the task's creation time. If an earlier occurrence is already due
/// or has a run, that occurrence's time is returned instead.
async fn schedule_start(cluster: &CommandContext, task: &v1::Task) -> Result<Timestamp, CliError> {
    let next = next_run_time(task.next_run).map(|at| at.0.as_millis());
    let request = v1::ListRunsRequest {
        task: Some(to_wire::task_ref(&TaskRef::Id(TaskId(task.id)))),
        until_unix_ms: Some(task.created_at_unix_ms),
        ..Default::default()
    };
    let runs = cluster.client.list_all(request).await?;
    let times = runs.iter().map(|run| run.scheduled_at_unix_ms).chain(next);
    Ok(Timestamp::from_millis(times.fold(task.created_at_unix_ms, i64::min)))
}

/// Gives all jobs back to cron and systemd.
pub(super) async fn undo(cluster: &CommandContext) -> Result<(), CliError> {
    let path = machine::resolve(RECORD_FILE);
    if !path.try_exists().map_err(file_error(&path))? {
        return Err(refuse("no job of this machine is taken over"));
    }

    let (mut record, _lock) = Record::open(running_cluster_id(cluster).await?)?;
    record.prepare_undo()?;
    let returned = return_jobs(cluster, &mut record, &BTreeSet::new()).await?;
    cluster.print(&returned[..], view::format_apply_results)
}

/// Gives the jobs back after [`undo`] has failed with `error`. Their tasks stay in the cluster, but
/// give way to the originals.
pub(super) async fn undo_without_cluster(error: CliError) -> Result<(), CliError> {
    // A failed check or a failed step on this machine does not mean that the cluster is gone.
    if matches!(error, CliError::Failed(_)) || !machine::resolve(RECORD_FILE).exists() {
        return Err(error);
    }

    let (mut record, _lock) = Record::open(String::new())?;
    let mut names = String::new();
    record.prepare_undo()?;
    for job in &record.jobs {
        if machine::exists(&job.origin, &job.name)? {
            machine::wait_for_quiet_time(&job.origin).await;
            machine::switch_on(&job.origin, &job.name, now())?;
            names += &format!(" {}", job.task_ref());
        } else {
            output::print_warning(&format!("{} stays a task: its original is gone", job.name));
        }
    }

    output::print_warning(&format!(
        "{error}\n\
         The jobs are given back without the cluster. Their tasks are skipped; remove them with \
         `schedcli dequeue{names}`"
    ));
    Record::default().save()
}

/// Gives the recorded jobs back to cron or systemd, newest first. Skips the jobs whose task id is
/// in `kept`.
async fn return_jobs(
    cluster: &CommandContext,
    record: &mut Record,
    kept: &BTreeSet<u64>,
) -> Result<Vec<AppliedTaskView>, CliError> {
    record.is_undoing = true;
    record.save()?;

    let mut returned = Vec::new();
    while let Some(mut job) = record.jobs.iter().rfind(|job| !job.is_among(kept)).cloned() {
        let task = cluster.find_task(&job.task_ref()).await?;
        if !machine::exists(&job.origin, &job.name)? {
            returned.extend(task.map(|task| to_result(task, "kept: its original is gone")));
        } else {
            // Record the id first: once the task is dequeued, it cannot be found by name.
            job.id = task.as_ref().map(|task| task.id);
            record.put(&job)?;
            let task = return_job(cluster, &job, task).await?;
            returned.extend(task.map(|task| to_result(task, "given back")));
        }
        record.remove(&job)?;
    }

    record.is_undoing = false;
    record.save()?;
    returned.reverse();
    Ok(returned)
}

/// Dequeues the task that replaced a job, and switches the job's original crontab line or timer
/// back on. The job resumes after the last occurrence that was already started. Returns the
/// dequeued task.
async fn return_job(
    cluster: &CommandContext,
    job: &Handover,
    mut task: Option<v1::Task>,
) -> Result<Option<v1::Task>, CliError> {
    let (_, recurrence) = job.compile()?;
    machine::wait_for_quiet_time(&job.origin).await;
    if task.as_ref().is_some_and(|task| task.state() != v1::TaskState::Terminated) {
        cluster.client.dequeue(&job.task_ref(), false).await?;
        task = cluster.find_task(&job.task_ref()).await?;
    }

    let mut handled_until = job.handled_until;
    if let Some(task) = &task {
        let last = task.last_scheduled_at_unix_ms.unwrap_or_default();
        handled_until = handled_until.max(Timestamp::from_millis(last));
        // Dequeuing the task may have cancelled a run that was still waiting for a worker. Such a
        // run never started, so its occurrence must not count as handled.
        let runs =
            newest_runs(&cluster.client, &job.task_ref(), &[v1::RunState::Terminated], 1).await?;
        if let Some(run) = runs.first()
            && run.ended_at_unix_ms == task.ended_at_unix_ms
            && !has_started(cluster, run).await?
        {
            let end = Timestamp::from_millis(run.scheduled_at_unix_ms + 1);
            let cancelled = recurrence.latest_in(Timestamp::EPOCH, end);
            handled_until = cancelled.map_or(handled_until, |at| at.plus_millis(-1));
        }
    }

    machine::switch_on(&job.origin, &job.name, handled_until)?;
    let next = recurrence.next_after(handled_until).at();
    if matches!(job.origin, Origin::CronLine { .. }) && next.is_some_and(|next| next <= now()) {
        output::print_warning(&format!(
            "{} has not started its last occurrence, and cron does not make up for it",
            job.name
        ));
    }
    Ok(task)
}

/// Whether the run was ever assigned to a worker. For a task with `--each-worker`, this checks the
/// child runs, because the parent run has no attempts.
async fn has_started(cluster: &CommandContext, run: &v1::Run) -> Result<bool, CliError> {
    if run.children.is_none() {
        return Ok(run.attempts_count > 0);
    }
    let request = v1::ListRunsRequest { parent: run.id, ..Default::default() };
    let children = cluster.client.list_all(request).await?;
    Ok(children.iter().any(|child| child.attempts_count > 0))
}

fn to_result(task: v1::Task, result: &str) -> AppliedTaskView {
    AppliedTaskView::new(v1::TaskReply::from(&task), result)
}

fn refuse(why: &str) -> CliError {
    CliError::Failed(format!("{why}. Nothing has changed"))
}
