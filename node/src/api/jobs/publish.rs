//! `ApplyApp` publishes the jobs that one release of an application declares in its code.
//!
//! A *job* is a task that stands for a function of the application, and a *release* is one version
//! of the application's code. The *caller's release* is that of the worker that sends the request.
//! To *publish* a job is to record that a release knows it, and which policies it has in the code.
//! Where the job's stored policies differ from the published ones, an operator has set them. These
//! *overrides* are carried over to each new definition.
//!
//! The cluster cannot simply prefer the newest release, because a rollback brings back an old one.
//! Instead, a job's definition changes only when all releases that know the job and have workers
//! agree on it. Workers keep repeating the request. A repeated request completes an interrupted
//! change, and undoes an outdated change that arrived late. If nothing has to change, it proposes
//! nothing.
//!
//! [`Plan::new`] decides for each job:
//!
//! * The request defines it, and it does not exist: it is created.
//! * The request defines it differently: it is updated, unless a release that disagrees still has
//!   workers. The request is then *held back*, and [`complete_deployments`] can repeat it later.
//! * The request does not define it: once no release with workers knows it, it is *retired*. It is
//!   dequeued, or only loses its schedule if it has to stay ([`Plan::retire_if_forgotten`]).
//!
//! A request whose plan changes nothing is *settled*. Its reply is reused until the next log entry
//! is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use sched_core::access::Access;
use sched_core::alerts::problem::{Problem, ProblemId};
use sched_core::api_method::ApiMethod;
use sched_core::hash::stable_hash;
use sched_core::ids::TaskRef;
use sched_core::jobs::{APP_LABEL, CallStage, JobStatus, Release, ReleaseId, is_failure_job};
use sched_core::limits::RELEASES_MAX;
use sched_core::schedule::Schedule;
use sched_core::tables::{Key, StagedView, Table, View, decode_record, read_record};
use sched_core::task::{self, Policy, PolicySpec, TaskSpec, validate};
use sched_core::workers::session::{Session, serves_queue};
use sched_core::{Command, CommandWithOrigin, Rejection, Timestamp};
use sched_document::{Task, differences};
use sched_proto::action::Action;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::{self, ApplyAppReply, ApplyAppRequest};
use tonic::Code;

use crate::api::access::secrets::namespace_or_default;
use crate::api::idempotency::RequestContext;
use crate::api::tasks::apply::{submit_command, update_command};
use crate::api::tasks::changes::{TRIES_ON_CONFLICT_MAX, apply_to_staged_tables, load_task};
use crate::api::{CallerApi, HeldBackPublication, SettledPublication};
use crate::auth::origin;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Maximum number of task names to scan under the application's prefix. The limit leaves room for
/// its old and new jobs, and for unrelated tasks with the same prefix.
const NAMES_MAX: usize = 10 * SUBMIT_MANY_ITEMS_MAX;

/// Maximum number of workers that a reply lists as holding up a change.
const NAMED_WORKERS_MAX: usize = 10;

/// Maximum number of publications that the leader remembers as held back, and as settled.
const REMEMBERED_MAX: usize = 16;

/// Creates and updates the jobs that a release defines, and retires the jobs that have left the
/// application's code.
pub(crate) async fn apply_app(
    api: &CallerApi,
    mut request: ApplyAppRequest,
) -> Result<ApplyAppReply, ApiError> {
    request.namespace = namespace_or_default(request.namespace);
    check_and_label_jobs(&mut request)?;

    // All workers of a release repeat the same request. They need no quorum for this reply, because
    // a deposed leader can only delay a change until their next request.
    let release = ReleaseId::new(&request.namespace, &request.app, &request.version);
    let applied_index = api.replica.metrics().applied_index;
    if let Some(settled) = api.settled.lock().get(&release)
        && settled.applied_index == applied_index
        && *settled.request == request
    {
        api.caller.access.check_namespace(&request.namespace)?;
        return Ok(settled.reply.clone());
    }

    let (_, access) = api.read(ApiMethod::ApplyApp).await?;
    access.check_namespace(&request.namespace)?;

    // A job's definition and its published policies are stored by two commands. A request that
    // planned between the two would see them differ, and mistake the difference for overrides. So
    // the requests of one namespace take turns.
    let lock_index = stable_hash(request.namespace.as_bytes()) as usize % api.publishing.len();
    let _lock = api.publishing[lock_index].lock().await;

    let request = Arc::new(request);
    let mut tries = 1;
    loop {
        let now = api.leader_time().await?;
        let owned_api = api.clone();
        let owned_request = request.clone();
        let plan = api.compute(move || Plan::new(&owned_api, &owned_request, now)).await??;

        if plan.is_settled() {
            let settled = SettledPublication {
                applied_index,
                request: request.clone(),
                reply: plan.reply.clone(),
            };
            remember(&mut api.settled.lock(), release, settled);
        }

        let Plan { mut reply, changes, retirements, .. } = plan;
        match changes.propose(api, now).await {
            Ok(()) => {
                propose_retirements(api, retirements, now, &mut reply).await;
                update_held_back(api, release, request, &reply.waiting_for);
                return Ok(reply);
            }
            Err(error) if is_conflict(&error) && tries < TRIES_ON_CONFLICT_MAX => tries += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Whether a change may have failed because an operator has just changed one of the jobs, or
/// because a call has created it.
fn is_conflict(ApiError(status): &ApiError) -> bool {
    matches!(status.code(), Code::Aborted | Code::AlreadyExists | Code::FailedPrecondition)
}

/// Proposes the changes of each old job separately, and notes the outcomes in the reply. An old job
/// that has to stay, for example because another task needs it, must not keep the new release from
/// working.
async fn propose_retirements(
    api: &CallerApi,
    retirements: Vec<(String, Changes)>,
    now: Timestamp,
    reply: &mut ApplyAppReply,
) {
    for (name, changes) in retirements {
        let loses_schedule = !changes.definitions.is_empty();
        match changes.propose(api, now).await {
            Ok(()) if loses_schedule => {
                let warning =
                    format!("{name} is no longer in the code, so its schedule was removed.");
                reply.warnings.push(warning);
            }
            Ok(()) => {}
            Err(_) => reply.dequeued.retain(|dequeued| *dequeued != name),
        }
    }
}

/// Remembers a release's request for [`complete_deployments`] if it waits for other workers, and
/// forgets the release's earlier request.
fn update_held_back(
    api: &CallerApi,
    release: ReleaseId,
    request: Arc<ApplyAppRequest>,
    waiting_for: &[String],
) {
    let mut held_back = api.held_back.lock();
    held_back.remove(&release);

    if !waiting_for.is_empty() {
        let caller = api.caller.clone();
        let publication =
            HeldBackPublication { caller, request, waiting_for: waiting_for.to_vec() };
        remember(&mut held_back, release, Arc::new(publication));
    }
}

/// Stores a release's publication. If the map is full, another release's publication is evicted.
fn remember<T>(publications: &mut BTreeMap<ReleaseId, T>, release: ReleaseId, publication: T) {
    if publications.len() == REMEMBERED_MAX && !publications.contains_key(&release) {
        publications.pop_first();
    }
    publications.insert(release, publication);
}

/// Repeats the publications that no old worker holds back any more. The new workers would do so
/// within seconds, but an operator who stops the old workers and resumes or retries at once must
/// not get the old options.
pub(crate) async fn complete_deployments(api: &CallerApi) {
    let held_back = api.held_back.lock().clone();
    for (release, publication) in held_back {
        let mut workers = find_workers(&api.replica.view(), &publication.request, release);
        let new_workers = workers.remove(&release).unwrap_or_default();
        if new_workers.is_empty() {
            api.held_back.lock().remove(&release);
            continue;
        }

        let is_held_back = workers
            .values()
            .flatten()
            .any(|session| publication.waiting_for.contains(&session.worker));
        if !is_held_back {
            let publisher = CallerApi { caller: publication.caller.clone(), ..api.clone() };
            // The worker gets the error when it repeats its request.
            let _ = Box::pin(apply_app(&publisher, (*publication.request).clone())).await;
        }
    }
}

/// Validates the tasks, and marks them as jobs of the application.
fn check_and_label_jobs(request: &mut ApplyAppRequest) -> Result<(), Rejection> {
    validate::validate_name("namespace", &request.namespace)?;
    validate::validate_name("app", &request.app)?;
    validate::validate_name("version", &request.version)?;
    if request.tasks.len() > SUBMIT_MANY_ITEMS_MAX {
        let message = format!("expected at most {SUBMIT_MANY_ITEMS_MAX}");
        return Err(Rejection::invalid("tasks", message));
    }

    let prefix = format!("{}.", request.app);
    let mut names = BTreeSet::new();
    for (index, task) in request.tasks.iter_mut().enumerate() {
        let invalid = |field: &str, expected: &str| {
            Err(Rejection::invalid(field, format!("expected {expected}")).at_index(index))
        };

        let is_unique = names.insert(task.name().to_owned());
        if !task.name().starts_with(&prefix) || !is_unique {
            return invalid("name", &format!("a name of its own that begins with {prefix:?}"));
        }
        if namespace_or_default(task.namespace.clone()) != request.namespace {
            return invalid("namespace", &format!("{:?}, as in the call", request.namespace));
        }

        let form = task.schedule.as_ref().and_then(|schedule| schedule.form.as_ref());
        if !matches!(form, Some(Form::Cron(_) | Form::Every(_) | Form::Rrule(_) | Form::Manual(_)))
        {
            return invalid("schedule", "cron, every, rrule or manual");
        }
        let Some(v1::Action { kind: Some(Action::Worker(action)) }) = &mut task.action else {
            return invalid("action", "a queue");
        };

        action.job = true;
        task.labels.insert(APP_LABEL.to_owned(), request.app.clone());
    }

    Ok(())
}

/// A stored task whose name begins with the name of the application.
struct StoredJob {
    task: task::Task,
    generation: u64,
    is_paused: bool,
    /// Empty if the task is not a job.
    job: Box<JobStatus>,
    /// The policies in the application's code, if a worker has ever published the job.
    published: Option<PolicySpec>,
}

impl StoredJob {
    /// Returns the tasks whose names begin with the application's name and a dot, by name.
    fn read_all(
        view: &impl View,
        request: &ApplyAppRequest,
    ) -> Result<BTreeMap<String, Self>, Rejection> {
        let (from, to) = Key::task_names_range(&request.namespace, &format!("{}.", request.app));
        let entries = view.scan(Table::Names, &from, &to, NAMES_MAX + 1).or_stop();
        if entries.len() > NAMES_MAX {
            let message = format!(
                "more than {NAMES_MAX} names begin with it and a dot; rename the other tasks"
            );
            return Err(Rejection::invalid("app", message));
        }

        let jobs = entries.into_iter().filter_map(|(key, value)| {
            let id = decode_record(Table::Names, &key, &value).or_stop();
            let status = state::read_task_status(view, id).or_stop()?;
            let stored = Self {
                task: state::task(view, id).or_stop()?,
                generation: status.generation,
                is_paused: status.pause.is_some(),
                job: status.job.unwrap_or_default(),
                published: read_record(view, &Key::Published(id)).or_stop(),
            };
            Some((stored.task.spec.name.clone()?, stored))
        });
        Ok(jobs.collect())
    }

    fn is_served_by(&self, workers: &[Session]) -> bool {
        let queue = self.task.spec.action.queue.as_deref();
        workers.iter().any(|session| serves_queue(&session.queues, queue))
    }

    /// Returns the policies that an operator has set.
    fn overrides(&self) -> PolicySpec {
        let published = self.published.clone().unwrap_or_default();
        self.task.spec.policy.overrides_of(&published)
    }
}

fn task_ref(spec: &TaskSpec) -> TaskRef {
    TaskRef::Name { namespace: spec.namespace.clone(), name: spec.name.clone().unwrap_or_default() }
}

/// The changes that one `ApplyApp` request needs, and its reply if they succeed.
struct Plan {
    /// The caller's release.
    release: ReleaseId,
    /// The workers of each release that has any. The caller's release is always listed.
    workers: BTreeMap<ReleaseId, Vec<Session>>,
    /// The releases of the jobs whose queues the caller does not serve. They keep the
    /// `FAILURE_JOB` while they have no workers, because their calls can expire or become LOST
    /// meanwhile.
    other_programs: BTreeSet<ReleaseId>,
    /// False while the disks are full. New and changed definitions are then left to a later
    /// request, so that workers can still start and work off a backlog.
    may_define: bool,

    reply: ApplyAppReply,
    /// Changes of the jobs that the caller defines.
    changes: Changes,
    /// Changes of the jobs that no worker knows any more, by name.
    retirements: Vec<(String, Changes)>,
}

impl Plan {
    /// Compares the jobs in the request with the stored jobs of the application.
    fn new(api: &CallerApi, request: &ApplyAppRequest, now: Timestamp) -> Result<Self, Rejection> {
        let view = api.replica.view();
        let release = ReleaseId::new(&request.namespace, &request.app, &request.version);
        let workers = find_workers(&view, request, release);
        let mut stored = StoredJob::read_all(&view, request)?;
        let other_programs = find_other_programs(request, &stored, &workers[&release]);

        let mut plan = Self {
            release,
            workers,
            other_programs,
            may_define: !api.leadership.term().is_some_and(|term| term.lacks_disk_space()),
            reply: ApplyAppReply::default(),
            changes: Changes::default(),
            retirements: Vec::new(),
        };

        for (index, message) in request.tasks.iter().enumerate() {
            let old = stored.remove(message.name());
            if old.is_some() || plan.may_define {
                plan.create_or_update_job(message, old, now)
                    .map_err(|error| error.at_index(index))?;
            }
        }

        // Only the tasks that the request does not define are left.
        for (name, old) in stored {
            if old.task.spec.labels.get(APP_LABEL) != Some(&request.app) {
                continue;
            }
            let problem_id = ProblemId::for_lost_schedule(&request.namespace, &name);
            let has_problem = Problem::read(&view, &problem_id).or_stop().is_some();
            plan.retire_if_forgotten(name, old, has_problem);
        }

        Ok(plan)
    }

    /// Whether the plan changes nothing, although the disks have space for new jobs.
    fn is_settled(&self) -> bool {
        self.may_define
            && self.changes.is_empty()
            && self.retirements.iter().all(|(_, changes)| changes.is_empty())
    }

    /// Whether a release that has published the job with this name stays among the job's releases.
    fn keeps_release(&self, name: &str, release: ReleaseId) -> bool {
        self.workers.contains_key(&release)
            || (is_failure_job(name) && self.other_programs.contains(&release))
    }

    /// Plans the changes for a job that the caller defines.
    fn create_or_update_job(
        &mut self,
        message: &v1::TaskSpec,
        old: Option<StoredJob>,
        now: Timestamp,
    ) -> Result<(), Rejection> {
        let wanted = Task::from_message(message.clone(), now)?;
        let name = message.name().to_owned();

        // Hash the message, because `wanted` can contain the current time.
        let definition = stable_hash(&message.encode_to_vec());
        let release = Release { id: self.release, definition, since: now };

        match old {
            Some(old) => self.update_job(name, wanted, release, old)?,
            None => self.create_job(name, wanted, release),
        }
        Ok(())
    }

    /// Plans a new job, which only the caller's release knows.
    fn create_job(&mut self, name: String, wanted: Task, release: Release) {
        self.changes.publications.push(Command::Publish {
            task: task_ref(&wanted.spec),
            add: Some(release),
            remove: Vec::new(),
            policy: Some(wanted.spec.policy.clone()),
            retires: false,
        });
        self.changes.definitions.push((wanted, None));
        self.reply.created.push(name);
    }

    /// Plans the changes for a job that exists. Its definition and its published policies stay as
    /// they are while a release with another definition has workers.
    fn update_job(
        &mut self,
        name: String,
        mut wanted: Task,
        release: Release,
        old: StoredJob,
    ) -> Result<(), Rejection> {
        // Compare the caller's release with the releases that have published the job.
        let mut is_recorded = false;
        let mut remove = vec![];
        let mut opposed_workers: Vec<&String> = vec![];
        for recorded in &old.job.releases {
            let agrees = recorded.definition == release.definition;
            if !self.keeps_release(&name, recorded.id) {
                remove.push(recorded.id);
            } else if recorded.id == release.id {
                is_recorded |= agrees;
            } else if !agrees && let Some(workers) = self.workers.get(&recorded.id) {
                opposed_workers.extend(workers.iter().map(|session| &session.worker));
            }
        }
        let is_opposed = !opposed_workers.is_empty();

        // Publish the release and the policies in its code, unless they are already stored.
        let add = if is_recorded { None } else { Some(release) };
        let keeps_policy =
            is_opposed || !self.may_define || old.published.as_ref() == Some(&wanted.spec.policy);
        let policy = if keeps_policy { None } else { Some(wanted.spec.policy.clone()) };
        if add.is_some() || policy.is_some() || !remove.is_empty() {
            let task = task_ref(&wanted.spec);
            let publish = Command::Publish { task, add, remove, policy, retires: false };
            self.changes.publications.push(publish);
        }

        merge_overrides(&mut wanted.spec, &old, &name)?;
        let set_at = old.task.last_change().schedule_set_at;
        let changed =
            differences(&wanted.spec, wanted.starts_when_accepted, &old.task.spec, set_at);
        if changed.is_empty() || !self.may_define {
            return Ok(());
        }

        if is_opposed {
            let names: BTreeSet<_> = self.reply.waiting_for.iter().chain(opposed_workers).collect();
            self.reply.waiting_for = names.into_iter().take(NAMED_WORKERS_MAX).cloned().collect();
        } else {
            self.reply.updated.push(name);
            self.changes.definitions.push((wanted, Some(old.generation)));
        }
        Ok(())
    }

    /// Plans the changes for a job that the caller does not define. An application can have several
    /// kinds of workers that each know some of its jobs, so only a release that serves the job's
    /// queue can tell that the job has left the code.
    fn retire_if_forgotten(&mut self, name: String, old: StoredJob, has_problem: bool) {
        let remove: Vec<_> = old.job.releases.iter().map(|release| release.id).collect();

        // A call of the `FAILURE_JOB` goes to the queue of the run that has failed, so that job's
        // own queue may have no worker.
        let is_served = is_failure_job(&name) || old.is_served_by(&self.workers[&self.release]);
        let is_known = remove.iter().any(|release| self.keeps_release(&name, *release));
        if is_known || old.job.count(&CallStage::WAITING) > 0 {
            self.reply.unknown.push(name.clone());
        }
        if old.published.is_none() || is_known || !is_served {
            return;
        }

        // Keep a job that an operator has paused or changed, so that a rollback finds it that way.
        // A periodic job first only loses its schedule, which opens a problem (`has_problem`). Keep
        // it until that problem is dismissed, because a new task would not know which occurrences
        // have run, and a backfill would repeat them.
        let is_periodic = old.task.spec.schedule != Schedule::Manual;
        let has_only_history = old.job.count(&CallStage::ALL) == old.job.count(&CallStage::HISTORY);
        let must_stay = old.is_paused || is_periodic || has_problem;
        let retires = has_only_history && !must_stay && old.overrides() == PolicySpec::default();

        let task = task_ref(&old.task.spec);
        let mut changes = Changes::default();
        if retires {
            self.reply.dequeued.push(name.clone());
        } else if is_periodic {
            changes.definitions.push((without_schedule(old.task.spec), Some(old.generation)));
        }
        if retires || !remove.is_empty() {
            let publish = Command::Publish { task, add: None, remove, policy: None, retires };
            changes.publications.push(publish);
        }
        self.retirements.push((name, changes));
    }
}

/// Returns the releases of the jobs that the request does not define and whose queues the caller's
/// workers do not serve.
fn find_other_programs(
    request: &ApplyAppRequest,
    stored: &BTreeMap<String, StoredJob>,
    caller_workers: &[Session],
) -> BTreeSet<ReleaseId> {
    let defined: BTreeSet<_> = request.tasks.iter().map(v1::TaskSpec::name).collect();
    let other_jobs = stored.iter().filter(|(name, old)| {
        !defined.contains(name.as_str())
            && !is_failure_job(name)
            && !old.is_served_by(caller_workers)
    });
    let releases: BTreeSet<_> =
        other_jobs.flat_map(|(_, old)| &old.job.releases).map(|release| release.id).collect();

    // Programs that are gone for good must leave room for new releases.
    releases.into_iter().take(RELEASES_MAX / 2).collect()
}

/// Adds the policies that an operator has set on the stored job to its new definition. Fails if the
/// policies in the code are invalid, alone or together with the operator's.
fn merge_overrides(spec: &mut TaskSpec, old: &StoredJob, name: &str) -> Result<(), Rejection> {
    spec.resolve_policy(&Policy::default())?;

    spec.policy.merge(&old.overrides());
    if let Err(error) = spec.resolve_policy(&Policy::default()) {
        let advice = format!("remove that with `schedcli update {name} --unset POLICY`");
        let message = format!("contradicts what an operator has set ({error}); {advice}");
        return Err(Rejection::invalid("policy", message));
    }
    Ok(())
}

/// Turns the definition of a periodic job into a manual one.
fn without_schedule(spec: TaskSpec) -> Task {
    let mut spec =
        TaskSpec { schedule: Schedule::Manual, bounds: Default::default(), zone: None, ..spec };
    spec.policy.unset("needs");
    Task { spec, late_ok: false, request_id: None, starts_when_accepted: false }
}

/// Returns the application's workers by release. It reads the stored sessions instead of the live
/// connections, because after an election some workers may not have reconnected yet. It ignores
/// workers that lack permission to publish, because any worker can give itself the application's
/// labels.
fn find_workers(
    view: &impl View,
    request: &ApplyAppRequest,
    caller_release: ReleaseId,
) -> BTreeMap<ReleaseId, Vec<Session>> {
    let mut workers = BTreeMap::from([(caller_release, Vec::new())]);
    for (_, session) in state::sessions(view).or_stop() {
        if !session.closing
            && session.labels.get(APP_LABEL) == Some(&request.app)
            && let Some(release) = ReleaseId::of_worker(&session.labels)
            && let Ok(access) = Access::read(view, session.principal).or_stop()
            && access.check_method(ApiMethod::ApplyApp, Some(&request.namespace)).is_ok()
        {
            workers.entry(release).or_default().push(session);
        }
    }
    workers
}

/// Changes of jobs that are proposed together.
#[derive(Default)]
struct Changes {
    /// New definitions, each with the generation that it replaces if the job exists.
    definitions: Vec<(Task, Option<u64>)>,
    /// `Publish` commands.
    publications: Vec<Command>,
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.definitions.is_empty() && self.publications.is_empty()
    }

    /// Tries the commands on a copy of the tables, and proposes them only if they all succeed. If
    /// one job is invalid, no job is changed.
    async fn propose(self, api: &CallerApi, now: Timestamp) -> Result<(), ApiError> {
        let context = RequestContext::without_key(&api.caller);

        let mut definitions = Vec::new();
        for (wanted, generation) in self.definitions {
            let command = match generation {
                None => submit_command(api, &context, wanted, now).await?,
                Some(generation) => {
                    let mut stored = load_task(api, &task_ref(&wanted.spec))?;
                    // The update must fail if the job has changed since the plan, and must inherit
                    // no policy from the old code.
                    stored.status.generation = generation;
                    stored.published = PolicySpec::default();
                    let (command, _) = update_command(api, &context, wanted, stored, now).await?;
                    command
                }
            };
            definitions.push(context.to_proposal_item(command));
        }
        let publications: Vec<_> = self
            .publications
            .into_iter()
            .map(|command| context.to_proposal_item(command))
            .collect();

        // Publish only after the definitions are stored. Within one log entry, `Publish` would also
        // take effect after a rejected `Update`. Calls would then start with the old policies, and
        // those would count as an operator's from then on.
        let steps = [definitions, publications];

        let copies = steps.concat();
        if copies.is_empty() {
            return Ok(());
        }
        let view = api.replica.view();
        api.compute(move || rehearse(&view, copies, now)).await??;

        for items in steps {
            for outcome in api.propose(origin::current(), items).await {
                outcome?;
            }
        }
        Ok(())
    }
}

/// Applies commands to a temporary copy of the tables, and fails at the first rejection.
fn rehearse(
    view: &impl View,
    items: Vec<CommandWithOrigin>,
    now: Timestamp,
) -> Result<(), ApiError> {
    let mut tables = StagedView::new(view);
    for item in items {
        apply_to_staged_tables(&mut tables, now, vec![item])?;
    }
    Ok(())
}
