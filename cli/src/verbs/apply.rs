//! `enqueue -f`: the tasks of a file. An existing named task is left alone when it is equal, and changed when it differs, so that a file
//! can be edited and applied repeatedly. Policies that a file leaves to the cluster's defaults never count as a difference, even if the
//! defaults have changed.

use super::order::parents_first;
use super::{Cluster, context, current_folder, preview, runs, submission, tasks, update, warnings};
use crate::args::{Enqueue, Prune};
use crate::error::{CliError, REFUSED};
use crate::{output, view};
use futures::StreamExt as _;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use sched_client::zones::SystemZones;
use sched_client::{ClientError, Submission, Update, v1};
use sched_core::Timestamp;
use sched_core::ids::{TaskId, TaskRef};
use sched_core::schedule::Schedule;
use sched_core::task::TaskSpec;
use sched_core::text::without_mark;
use sched_document::differences;
use sched_document::view::{Applied, Handle, TaskView, spec_of};
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::path::Path;

/// Largest file, in bytes: hundreds of thousands of tasks.
const FILE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Number of tasks from which on progress is shown.
const PROGRESS_FROM: usize = 100;
/// Maximum number of refusals that are shown one by one; the rest is counted.
const REFUSALS_TOLD_MAX: usize = 20;
/// How often a task is read again because it changed in between.
const CONFLICTS_MAX: usize = 5;

/// Options for applying a file, apart from creating and updating its tasks.
pub(super) struct Changes {
    pub(super) dry_run: bool,
    pub(super) prune: Option<Prune>,
    /// Names that are not pruned, although the file has no task for them.
    pub(super) spared: BTreeSet<String>,
    pub(super) wait: bool,
}

pub(super) async fn apply(cluster: &Cluster, file: &Path, args: &Enqueue) -> Result<(), CliError> {
    let (name, text) = read(file)?;
    let changes = Changes {
        dry_run: args.dry_run,
        prune: args.prune.clone(),
        spared: BTreeSet::new(),
        wait: args.wait,
    };
    apply_text(cluster, file, name, &text, &changes).await
}

/// Applies task documents; `name` is their name in messages.
pub(super) async fn apply_text(
    cluster: &Cluster,
    file: &Path,
    name: String,
    text: &str,
    args: &Changes,
) -> Result<(), CliError> {
    let (submissions, numbers) = submissions(cluster, file, &name, text)?;
    let mut refusals = Refusals {
        name,
        numbers,
        told: 0,
        code: None,
    };
    let mut applied = if args.dry_run {
        preview::all(cluster, &submissions, &mut refusals).await?
    } else {
        submit(cluster, &submissions, &mut refusals).await?
    };
    let mut pruned = Vec::new();
    if let Some(prune) = &args.prune {
        if refusals.told == 0 {
            pruned = surplus(cluster, prune, &submissions).await?;
            pruned.retain(|task| task.name.as_ref().is_none_or(|name| !args.spared.contains(name)));
        } else {
            output::print_message("schedcli: nothing is dequeued, because tasks of the file were refused");
        }
    }
    if !args.dry_run {
        for handle in &pruned {
            cluster.client.dequeue(&TaskRef::Id(TaskId(handle.id)), false).await?;
        }
    }
    let ids: Vec<u64> = pruned.iter().map(|handle| handle.id).collect();
    let removed = if args.dry_run { "would be removed" } else { "removed" };
    applied.extend(pruned.into_iter().map(|task| Applied::new(task, removed)));
    output::data(cluster.global.output, &applied, |applied| view::applied(applied))?;
    if args.dry_run {
        return refusals.outcome();
    }
    tasks::tell_survivors(cluster, &ids).await;
    if args.wait {
        for task in applied.iter().filter(|task| !ids.contains(&task.task.id)) {
            runs::wait_for_task(cluster, &TaskRef::Id(TaskId(task.task.id)), None).await?;
        }
    }
    refusals.outcome()
}

/// Sends the tasks, and prints the result of each.
async fn submit(
    cluster: &Cluster,
    submissions: &[Submission],
    refusals: &mut Refusals,
) -> Result<Vec<Applied>, CliError> {
    let progress = progress(submissions.len());
    // Batches are sent concurrently. Where tasks follow others, each batch waits for the one before.
    let is_chained = |submission: &Submission| matches!(submission.spec.schedule, Schedule::After { .. });
    let side_by_side = if submissions.iter().any(is_chained) {
        SUBMIT_MANY_ITEMS_MAX
    } else {
        submissions.len().max(1)
    };
    let parts = futures::stream::iter(submissions.chunks(side_by_side));
    let replies = parts.flat_map(|part| {
        let part = futures::stream::iter(part.iter().cloned());
        cluster.client.submit_all(part)
    });
    let mut replies = std::pin::pin!(replies);
    let mut accepted: Vec<(&Submission, Applied)> = Vec::with_capacity(submissions.len());
    for (index, submission) in submissions.iter().enumerate() {
        let Some(reply) = replies.next().await else {
            break;
        };
        match settle(cluster, submission, reply).await {
            Ok(task) => accepted.push((submission, task)),
            // The rest of the file would fail the same way, each task after its own deadline.
            Err(error) if error.is_unreachable() => {
                progress.finish_and_clear();
                let done = format!(
                    "{}: {} of {} tasks are in, then",
                    refusals.name,
                    accepted.len(),
                    submissions.len()
                );
                return Err(CliError::About(done, Box::new(error)));
            }
            Err(error) => {
                progress.suspend(|| refusals.tell(index, &submission.spec, &error));
            }
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    if cluster.global.output.is_for_people() {
        for warning in warnings::of_file(cluster, &mut accepted).await {
            output::print_message(&format!("schedcli: warning: {warning}"));
        }
    }
    Ok(accepted.into_iter().map(|(_, applied)| applied).collect())
}

/// Returns the named tasks that have not ended and that the file does not have, in the namespaces of its tasks. A file for one namespace
/// must not empty another.
async fn surplus(cluster: &Cluster, prune: &Prune, submissions: &[Submission]) -> Result<Vec<Handle>, ClientError> {
    let mut kept: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for TaskSpec { namespace, name, .. } in submissions.iter().map(|submission| &submission.spec) {
        kept.entry(namespace).or_default().extend(name.as_deref());
    }
    let mut surplus = Vec::new();
    for (namespace, kept) in &kept {
        surplus.extend(surplus_in(cluster, namespace, prune, kept).await?);
    }
    Ok(surplus)
}

async fn surplus_in(
    cluster: &Cluster,
    namespace: &str,
    prune: &Prune,
    kept: &BTreeSet<&str>,
) -> Result<Vec<Handle>, ClientError> {
    let request = v1::ListTasksRequest {
        namespace: Some(namespace.to_owned()),
        labels: match prune {
            Prune::All => Default::default(),
            Prune::Label(key, value) => [(key.clone(), value.clone())].into_iter().collect(),
        },
        ..Default::default()
    };
    let tasks = cluster.client.list_all(request).await?;
    let is_surplus = |task: &v1::Task| {
        let name = task.spec.as_ref().and_then(|spec| spec.name.as_deref());
        task.ended_at_unix_ms.is_none() && name.is_some_and(|name| !kept.contains(name))
    };
    Ok(tasks.into_iter().filter(is_surplus).map(handle_of).collect())
}

/// Reads the file, or standard input for `-`.
fn read(file: &Path) -> Result<(String, String), CliError> {
    let is_stdin = file.as_os_str() == "-";
    let name = if is_stdin {
        "standard input".to_owned()
    } else {
        file.display().to_string()
    };
    let problem = |what: String| CliError::Usage(format!("{name}: {what}"));
    let source: Box<dyn std::io::Read> = if is_stdin {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file).map_err(|error| problem(error.to_string()))?)
    };
    let mut bytes = Vec::new();
    let bounded = source.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    bounded.map_err(|error| problem(error.to_string()))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(problem(format!("is larger than {FILE_BYTES_MAX} bytes; split it")));
    }
    let text = String::from_utf8(without_mark(&bytes).into_owned())
        .map_err(|error| problem(format!("is not UTF-8: {error}")))?;
    Ok((name, text))
}

/// Turns every task of the file into a submission; a mistake in one keeps all from being sent. A task that others follow is moved before
/// them. Also returns their numbers in the file.
fn submissions(
    cluster: &Cluster,
    file: &Path,
    name: &str,
    text: &str,
) -> Result<(Vec<Submission>, Vec<usize>), CliError> {
    let zones = SystemZones::open();
    let folder = current_folder()?.join(file.parent().unwrap_or(Path::new("")));
    let context = context(&zones, &folder, cluster.global.namespace());
    let documents = sched_document::read(name, text).map_err(CliError::Usage)?;
    let mut submissions = Vec::with_capacity(documents.len());
    let mut names = BTreeMap::new();
    for (index, document) in documents.iter().enumerate() {
        let task = document.task(&context).map_err(|problem| {
            let called = document
                .text("name")
                .map(|name| format!(" ({name})"))
                .unwrap_or_default();
            CliError::Usage(format!("{name}, task {}{called}: {problem}", index + 1))
        })?;
        if let Some(called) = &task.spec.name {
            let first = names.insert((task.spec.namespace.clone(), called.clone()), index + 1);
            if let Some(first) = first {
                return Err(CliError::Usage(format!(
                    "{name}: tasks {first} and {} are both named {called:?}; give each a name of its own",
                    index + 1
                )));
            }
        }
        submissions.push(submission(task));
    }
    let specs: Vec<&TaskSpec> = submissions.iter().map(|submission| &submission.spec).collect();
    let order = parents_first(&specs).map_err(|circle| {
        let names: Vec<&str> = circle
            .iter()
            .filter_map(|place| specs[*place].name.as_deref())
            .collect();
        let what = match names[..] {
            [name] => format!("task {name} follows itself"),
            _ => format!("these tasks follow each other in a circle: {}", names.join(", ")),
        };
        CliError::Usage(format!("{name}: {what}; none of them could ever start"))
    })?;
    let mut submissions: Vec<Option<Submission>> = submissions.into_iter().map(Some).collect();
    let in_order = order.iter().filter_map(|place| submissions[*place].take()).collect();
    Ok((in_order, order.iter().map(|place| place + 1).collect()))
}

fn progress(tasks: usize) -> ProgressBar {
    if tasks < PROGRESS_FROM {
        return ProgressBar::hidden();
    }
    // Draws on standard error, and only when that is a terminal.
    let bar = ProgressBar::with_draw_target(Some(tasks as u64), ProgressDrawTarget::stderr());
    match ProgressStyle::with_template("{pos}/{len} tasks {wide_bar} {per_sec}, {eta} left") {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// Handles the answer to one task; a name that is taken by an equal task is success.
async fn settle(
    cluster: &Cluster,
    submission: &Submission,
    reply: Result<v1::SubmitReply, ClientError>,
) -> Result<Applied, ClientError> {
    let mut failure = match reply {
        Ok(accepted) => return Ok(created(accepted, submission)),
        Err(ClientError::Refused(failure)) if failure.kind() == v1::FailureKind::NameTaken => failure,
        // Its time may have passed since it was accepted, and it is in the cluster as the file describes it.
        Err(ClientError::Refused(failure)) if failure.kind() == v1::FailureKind::Invalid => {
            return match existing(cluster, submission).await? {
                Some(task) if is_as_wanted(submission, &task) => Ok(Applied::new(handle_of(task), "unchanged")),
                _ => Err(ClientError::Refused(failure)),
            };
        }
        Err(error) => return Err(error),
    };
    let Some(id) = failure.existing_task else {
        return Err(ClientError::Refused(failure));
    };
    for attempt in 1.. {
        match change(cluster, submission, id).await {
            // It has changed since it was read.
            Err(error) if attempt < CONFLICTS_MAX && update::is_conflict(&error) => {}
            Err(ClientError::Refused(refused)) if refused.kind() == v1::FailureKind::WrongState => {
                failure.message = format!(
                    "the name is taken by another definition: {}; `schedcli dequeue {id}` frees the name",
                    refused.message
                );
                return Err(ClientError::Refused(failure));
            }
            outcome => return outcome,
        }
    }
    Err(ClientError::Refused(failure))
}

fn created(accepted: v1::SubmitReply, submission: &Submission) -> Applied {
    let runs_once = matches!(submission.spec.schedule, Schedule::After { each: false, .. });
    Applied {
        note: runs_once.then(|| "runs once; with after_each, after every run".to_owned()),
        ..Applied::new(in_zone(Handle::from(accepted), submission), "created")
    }
}

/// Returns the existing task with the same name.
pub(super) async fn existing(cluster: &Cluster, submission: &Submission) -> Result<Option<v1::Task>, ClientError> {
    let Some(name) = submission.spec.name.clone() else {
        return Ok(None);
    };
    let task = TaskRef::Name {
        namespace: submission.spec.namespace.clone(),
        name,
    };
    match cluster.client.task(&task).await {
        Ok(reply) => Ok(reply.task),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_as_wanted(submission: &Submission, task: &v1::Task) -> bool {
    differences_from(submission, task).is_some_and(|different| different.is_empty())
}

/// Returns the parts in which a task differs from the requested one; none if this release does not understand the task.
pub(super) fn differences_from(submission: &Submission, task: &v1::Task) -> Option<Vec<&'static str>> {
    let accepted_at = Timestamp::from_millis(task.created_at_unix_ms);
    Some(differences(
        &submission.spec,
        submission.starts_when_accepted,
        &spec_of(task)?,
        accepted_at,
    ))
}

/// Whether a task that follows others has ended with them, and there are runs to follow again.
pub(super) async fn is_to_be_anew(
    cluster: &Cluster,
    submission: &Submission,
    task: &v1::Task,
) -> Result<bool, ClientError> {
    let Schedule::After {
        parents, each: true, ..
    } = &submission.spec.schedule
    else {
        return Ok(false);
    };
    if task.ended_at_unix_ms.is_none() {
        return Ok(false);
    }
    for parent in parents {
        match cluster.client.task(parent).await {
            Ok(reply) if reply.task.as_ref().is_some_and(|task| task.ended_at_unix_ms.is_none()) => return Ok(true),
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

pub(super) fn handle_of(task: v1::Task) -> Handle {
    Handle::from(TaskView::new(task))
}

/// Adds the zone of the task's times, which the answer to a change does not have.
fn in_zone(handle: Handle, submission: &Submission) -> Handle {
    Handle {
        time_zone: submission.spec.time_zone().unwrap_or_default().to_owned(),
        ..handle
    }
}

/// Gives the existing task with this name the requested definition, unless it already has it.
async fn change(cluster: &Cluster, submission: &Submission, id: u64) -> Result<Applied, ClientError> {
    let existing = cluster
        .client
        .task(&TaskRef::Id(TaskId(id)))
        .await?
        .task
        .unwrap_or_default();
    if is_to_be_anew(cluster, submission, &existing).await? {
        cluster.client.dequeue(&TaskRef::Id(TaskId(id)), false).await?;
        return Ok(created(cluster.client.submit(submission.clone()).await?, submission));
    }
    let accepted_at = Timestamp::from_millis(existing.created_at_unix_ms);
    let Some(stored) = spec_of(&existing) else {
        let problem = format!("task {id} has a form that this release does not know; it cannot change it");
        return Err(ClientError::Invalid(sched_core::Reject::Invalid {
            field: "task".to_owned(),
            problem,
        }));
    };
    let generation = existing.generation;
    let different = differences(&submission.spec, submission.starts_when_accepted, &stored, accepted_at);
    if different.is_empty() {
        return Ok(Applied::new(handle_of(existing), "unchanged"));
    }
    let mut spec = submission.spec.clone();
    if !different.contains(&"schedule") {
        // Keep the schedule as it was resolved at acceptance, so that a delay does not start again.
        spec.schedule = stored.schedule;
    }
    let update = Update {
        task: TaskRef::Id(TaskId(id)),
        generation,
        spec,
        late_ok: submission.late_ok,
        starts_when_accepted: submission.starts_when_accepted,
    };
    let handle = Handle {
        paused: existing.pause.is_some(),
        ..Handle::from(cluster.client.update(update, None).await?)
    };
    Ok(Applied::new(in_zone(handle, submission), "updated"))
}

/// Prints refusals as they arrive, up to a limit.
pub(super) struct Refusals {
    name: String,
    /// The number of each task in the file.
    numbers: Vec<usize>,
    told: usize,
    code: Option<u8>,
}

impl Refusals {
    /// Prints why a task was refused; `index` is its place among those that were sent.
    pub(super) fn tell(&mut self, index: usize, spec: &TaskSpec, error: &ClientError) {
        self.told += 1;
        self.code.get_or_insert(REFUSED);
        if self.told <= REFUSALS_TOLD_MAX {
            let called = spec.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
            let text = format!("schedcli: {}, task {}{called}: {error}", self.name, self.numbers[index]);
            output::print_message(&output::visible(&text));
        }
    }

    fn outcome(&self) -> Result<(), CliError> {
        if self.told > REFUSALS_TOLD_MAX {
            output::print_message(&format!("schedcli: {}: {} tasks were refused", self.name, self.told));
        }
        self.code.map_or(Ok(()), |code| Err(CliError::Said(code)))
    }
}
