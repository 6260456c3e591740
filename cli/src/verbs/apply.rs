//! `enqueue -f`: submits the tasks of a file in batches. If a task's name is already taken, the
//! task is sent again with `Apply`, which updates the existing task if the definitions differ.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::path::Path;

use futures::{StreamExt as _, stream};
use sched_client::{ClientError, Submission, v1};
use sched_core::ids::{TaskId, TaskRef};
use sched_core::schedule::{Schedule, format_approx_duration};
use sched_core::task::TaskSpec;
use sched_core::text::decode_text_with_bom;
use sched_document::view::AppliedTaskView;
use sched_document::{Context, Document};
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;

use super::export::belongs_to_application;
use super::order::{prerequisites, sort_upstream_first};
use super::{
    CommandContext, TaskOrRun, confirm, current_folder, document_context, runs, tasks,
    to_submission, warnings,
};
use crate::args::{Enqueue, PruneSelector};
use crate::error::{CliError, REFUSED};
use crate::view::time::now;
use crate::{input, output, view};

/// Maximum size of a task file, in bytes. This is enough for hundreds of thousands of tasks.
const FILE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum number of rejections to print individually. Further rejections are only counted.
const REJECTIONS_PRINTED_MAX: usize = 20;
/// Maximum number of concurrent `Apply` calls. The leader can batch concurrent calls into one Raft
/// log entry.
const CONCURRENT_APPLIES_MAX: usize = 32;
/// Maximum number of tasks to fetch again after they are enqueued, at one call per task. Only tasks
/// with calendars or `needs` (dependencies on other tasks) are fetched.
const CALENDAR_LOOKUPS_MAX: usize = 100;
/// Maximum number of tasks per file for which the node is asked to compute warnings. Computing
/// warnings is slow, so the remaining tasks are enqueued without warnings.
const ADVISED_TASKS_MAX: usize = 1000;

/// Options for applying a task file: dry run, pruning and waiting.
#[derive(Default)]
pub(super) struct ApplyOptions {
    pub(super) dry_run: bool,
    pub(super) prune: Option<PruneSelector>,
    /// Names of tasks that `--prune` must keep, even though they are missing from the file.
    pub(super) spared: BTreeSet<String>,
    /// `--prune` also keeps the tasks whose names begin with one of these prefixes.
    pub(super) spared_prefixes: BTreeSet<String>,
    /// Whether `--prune` keeps paused tasks. The files of an import do not record a pause, so such
    /// a task would come back active.
    pub(super) spares_paused: bool,
    pub(super) wait: bool,
}

pub(super) async fn apply(
    cluster: &CommandContext,
    file: &Path,
    args: &Enqueue,
) -> Result<(), CliError> {
    let (name, bytes) = input::read_file_or_stdin(file, FILE_BYTES_MAX)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(CliError::Usage(format!(
            "{name}: is larger than {FILE_BYTES_MAX} bytes; split it"
        )));
    }
    let bytes = decode_text_with_bom(&bytes);
    let text =
        str::from_utf8(&bytes).map_err(CliError::usage_of(format!("{name}: is not UTF-8")))?;
    let documents = sched_document::read(&name, text).map_err(CliError::Usage)?;
    let folder = current_folder()?.join(file.parent().unwrap_or(Path::new("")));
    let changes = ApplyOptions {
        dry_run: args.dry_run,
        prune: args.prune.clone(),
        wait: args.wait,
        ..Default::default()
    };
    apply_documents(cluster, &folder, name, &documents, &changes).await
}

/// Creates or updates tasks. `name` identifies their source in messages, and relative paths start
/// at `folder`.
pub(super) async fn apply_documents(
    cluster: &CommandContext,
    folder: &Path,
    name: String,
    documents: &[Document],
    args: &ApplyOptions,
) -> Result<(), CliError> {
    let (submissions, numbers) =
        parse_submissions(&name, documents, &document_context(folder, cluster.global.namespace()))?;
    let mut rejections = RejectionPrinter { name, numbers, told: 0 };
    let mut applied = if args.dry_run {
        dry_run(cluster, &submissions, &mut rejections).await?
    } else {
        submit(cluster, &submissions, &mut rejections).await?
    };
    warnings::print_from_node(cluster, applied.iter().map(|applied| &applied.task));
    let mut pruned = Vec::new();
    if let Some(prune) = &args.prune {
        if rejections.told == 0 {
            pruned = find_tasks_to_prune(cluster, prune, &submissions).await?;
            let is_spared = |name: &String| {
                args.spared.contains(name)
                    || args.spared_prefixes.iter().any(|prefix| name.starts_with(prefix))
            };
            pruned.retain(|task| !task.name.as_ref().is_some_and(is_spared));
            for task in pruned.extract_if(.., |task| args.spares_paused && task.paused) {
                output::print_warning(&format!("{} is paused, so --prune keeps it", task.name()));
            }
        } else {
            output::print_notice("nothing is dequeued, because tasks of the file were refused");
        }
    }
    if !args.dry_run {
        // A person may have forgotten a file. In a script, `--prune` itself is the consent.
        if !pruned.is_empty() && std::io::stdin().is_terminal() {
            let names = pruned.iter().map(v1::TaskReply::name).collect::<Vec<_>>().join(", ");
            confirm(
                &output::escape_controls(&format!("Dequeue {names}?")),
                "applied; nothing was dequeued",
            )?;
        }
        // Dequeue the newest tasks first, so that downstream tasks go before their upstream tasks.
        // This avoids warnings about downstream tasks that are being pruned anyway.
        for handle in pruned.iter().rev() {
            let reply = cluster.client.dequeue(&TaskRef::Id(TaskId(handle.id)), false).await?;
            tasks::warn_about_orphans(&reply);
        }
    }
    let ids: Vec<u64> = pruned.iter().map(|handle| handle.id).collect();
    let removed = if args.dry_run { "would be removed" } else { "removed" };
    applied.extend(pruned.into_iter().map(|task| AppliedTaskView::new(task, removed)));
    cluster.print(&applied[..], view::format_apply_results)?;
    if args.dry_run {
        return rejections.outcome();
    }
    tasks::warn_about_live_runs(cluster, &ids).await;
    if args.wait {
        for task in applied.iter().filter(|task| !ids.contains(&task.task.id)) {
            runs::wait_and_report(cluster, TaskOrRun::Task(TaskRef::Id(TaskId(task.task.id))))
                .await?;
        }
    }
    rejections.outcome()
}

/// Submits the tasks, prints the rejections, and returns the results for the accepted tasks.
async fn submit(
    cluster: &CommandContext,
    submissions: &[Submission],
    rejections: &mut RejectionPrinter,
) -> Result<Vec<AppliedTaskView>, CliError> {
    // If tasks depend on each other, send one call at a time, so that upstream tasks exist first.
    let is_chained = |submission: &Submission| !prerequisites(&submission.spec).is_empty();
    let (batch, concurrent) = if submissions.iter().any(is_chained) {
        (SUBMIT_MANY_ITEMS_MAX, 1)
    } else {
        (submissions.len().max(1), CONCURRENT_APPLIES_MAX)
    };
    let batches = stream::iter(submissions.chunks(batch));
    let replies =
        batches.flat_map(|batch| cluster.client.submit_all(stream::iter(batch.iter().cloned())));
    let replies = replies.zip(stream::iter(submissions));
    let replies = replies
        .map(|(reply, submission)| apply_task_if_name_may_be_taken(cluster, submission, reply))
        .buffered(concurrent);
    let mut replies = std::pin::pin!(replies);
    let mut accepted: Vec<(&Submission, AppliedTaskView)> = Vec::with_capacity(submissions.len());
    for (index, submission) in submissions.iter().enumerate() {
        let Some(reply) = replies.next().await else {
            break;
        };
        match reply {
            Ok(task) => accepted.push((submission, task)),
            // Stop if the cluster is unreachable, because each remaining task would wait for its
            // own deadline and then fail the same way.
            Err(error) if error.is_unreachable() => {
                let done = format!(
                    "{}: {} of {} tasks are in, then",
                    rejections.name,
                    accepted.len(),
                    submissions.len()
                );
                return Err(CliError::About(done, Box::new(error)));
            }
            Err(error) => rejections.report(index, &submission.spec, &error),
        }
    }
    add_next_occurrences(cluster, &mut accepted).await;
    Ok(accepted.into_iter().map(|(_, applied)| applied).collect())
}

/// Fetches the created or updated tasks that have calendars or `needs` (dependencies on other
/// tasks). The output can then show when these tasks really run next, and what they wait for.
async fn add_next_occurrences(
    cluster: &CommandContext,
    accepted: &mut [(&Submission, AppliedTaskView)],
) {
    let has_more =
        |spec: &TaskSpec| !spec.bounds.calendars.is_empty() || spec.policy.get("needs").is_some();
    let with_calendars = accepted.iter_mut().filter(|(submission, applied)| {
        applied.result != "unchanged" && has_more(&submission.spec)
    });
    for (_, applied) in with_calendars.take(CALENDAR_LOOKUPS_MAX) {
        if let Ok(Some(task)) = cluster.find_task(&TaskRef::Id(TaskId(applied.task.id))).await {
            applied.note = AppliedTaskView::needs_note(&task).or(applied.note.take());
            applied.task = v1::TaskReply {
                warnings: std::mem::take(&mut applied.task.warnings),
                ..v1::TaskReply::from(&task)
            };
        }
    }
}

/// Returns the named tasks that exist in the cluster but not in the file. It searches only the
/// namespaces that the file uses, so that a file for one namespace cannot empty another namespace.
/// The result includes ended tasks, because they keep their name and count towards the quota until
/// they are dequeued.
async fn find_tasks_to_prune(
    cluster: &CommandContext,
    prune: &PruneSelector,
    submissions: &[Submission],
) -> Result<Vec<v1::TaskReply>, ClientError> {
    let mut kept: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for TaskSpec { namespace, name, .. } in submissions.iter().map(|submission| &submission.spec) {
        kept.entry(namespace).or_default().extend(name.as_deref());
    }
    let mut surplus = Vec::new();
    for (namespace, kept) in kept {
        let labels = match prune {
            PruneSelector::All => BTreeMap::new(),
            PruneSelector::Label(key, value) => [(key.clone(), value.clone())].into(),
        };
        let request = v1::ListTasksRequest {
            namespace: Some(namespace.to_owned()),
            labels,
            ..Default::default()
        };
        for task in cluster.client.list_all(request).await? {
            let name = task.spec.as_ref().and_then(|spec| spec.name.as_deref());
            if task.state() != v1::TaskState::Terminated
                && !belongs_to_application(&task)
                && name.is_some_and(|name| !kept.contains(name))
            {
                surplus.push(v1::TaskReply::from(&task));
            }
        }
    }
    Ok(surplus)
}

/// Parses the tasks in a file. Returns one submission per task, with upstream tasks first, and the
/// position of each task in the file. Fails if any task is invalid.
fn parse_submissions(
    name: &str,
    documents: &[Document],
    context: &Context<'_>,
) -> Result<(Vec<Submission>, Vec<usize>), CliError> {
    let mut submissions = Vec::with_capacity(documents.len());
    let mut names = BTreeMap::new();
    for (index, document) in documents.iter().enumerate() {
        let task = document.to_task(context).map_err(|problem| {
            let called = document.text("name").map(|name| format!(" ({name})")).unwrap_or_default();
            CliError::Usage(format!("{name}, task {}{called}: {problem}", index + 1))
        })?;
        if let Some(called) = &task.spec.name {
            let first = names.insert((task.spec.namespace.clone(), called.clone()), index + 1);
            if let Some(first) = first {
                return Err(CliError::Usage(format!(
                    "{name}: tasks {first} and {} are both named {called:?}; give each a name of \
                     its own",
                    index + 1
                )));
            }
        }
        submissions.push(Submission { advise: index < ADVISED_TASKS_MAX, ..to_submission(task) });
    }
    let specs: Vec<&TaskSpec> = submissions.iter().map(|submission| &submission.spec).collect();
    let order = sort_upstream_first(&specs).map_err(|circle| {
        let names: Vec<&str> =
            circle.iter().filter_map(|place| specs[*place].name.as_deref()).collect();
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

/// Sends a rejected submission again as an `Apply` call, if a task with the same name may already
/// exist. A submission that was rejected as invalid is retried too, because it may describe an
/// existing task whose start time has already passed.
async fn apply_task_if_name_may_be_taken(
    cluster: &CommandContext,
    submission: &Submission,
    reply: Result<v1::TaskReply, ClientError>,
) -> Result<AppliedTaskView, ClientError> {
    let may_exist = [Some(v1::FailureKind::NameTaken), Some(v1::FailureKind::Invalid)];
    match reply {
        Err(error) if submission.spec.name.is_some() && may_exist.contains(&error.refusal()) => {
            Ok(AppliedTaskView::from_reply(
                cluster.client.call(submission.to_apply_request()).await?,
                false,
            ))
        }
        reply => Ok(created_result(reply?, submission)),
    }
}

/// Asks the cluster what it would do with each task, without changing anything.
async fn dry_run(
    cluster: &CommandContext,
    submissions: &[Submission],
    rejections: &mut RejectionPrinter,
) -> Result<Vec<AppliedTaskView>, ClientError> {
    let mut applied = Vec::new();
    let mut created = BTreeSet::new();
    for (index, submission) in submissions.iter().enumerate() {
        let spec = &submission.spec;
        let mut request = v1::ApplyRequest { dry_run: true, ..submission.to_apply_request() };
        let created_name = |parent: &TaskRef| match parent {
            TaskRef::Name { namespace, name } if created.contains(&(namespace, Some(name))) => {
                Some(name.clone())
            }
            _ => None,
        };
        request.created_before = prerequisites(spec).iter().filter_map(created_name).collect();
        match cluster.client.call(request).await {
            Ok(reply) => {
                created.extend(
                    (reply.result() == v1::ApplyResult::Created)
                        .then_some((&spec.namespace, spec.name.as_ref())),
                );
                applied.push(dry_run_result(reply, spec));
            }
            Err(error) if error.is_unreachable() => return Err(error),
            Err(error) => rejections.report(index, spec, &error),
        }
    }
    Ok(applied)
}

/// Builds a result row from a dry run's reply. Adds a note if the task would run at once.
pub(super) fn dry_run_result(reply: v1::ApplyReply, spec: &TaskSpec) -> AppliedTaskView {
    let is_scheduled = reply.result() == v1::ApplyResult::Created
        || reply.changed.iter().any(|part| part == "schedule");
    let mut applied = AppliedTaskView::from_reply(reply, true);
    let late_ms = spec.schedule.instant().map(|at| now().millis_since(at));
    let note = match late_ms.and_then(|ms| u64::try_from(ms).ok()) {
        Some(ms) => Some(format!("runs at once, {} late", format_approx_duration(ms))),
        None => (spec.schedule == Schedule::Now).then(|| "runs at once".to_owned()),
    };
    if is_scheduled && note.is_some() {
        applied.note = note;
        applied.task.next_run = None;
    }
    applied
}

fn created_result(accepted: v1::TaskReply, submission: &Submission) -> AppliedTaskView {
    let runs_once = matches!(submission.spec.schedule, Schedule::After { each: false, .. });
    let handle = v1::TaskReply {
        zone: submission.spec.time_zone().unwrap_or_default().to_owned(),
        ..accepted
    };
    AppliedTaskView {
        note: runs_once.then(|| "runs once; with after_each, after every run".to_owned()),
        ..AppliedTaskView::new(handle, "created")
    }
}

/// Prints rejections as they arrive, up to a limit.
struct RejectionPrinter {
    name: String,
    /// For each submitted task, its position in the file, counted from 1.
    numbers: Vec<usize>,
    told: usize,
}

impl RejectionPrinter {
    /// Prints why a task was rejected. `index` is the task's position in the order of submission.
    fn report(&mut self, index: usize, spec: &TaskSpec, error: &ClientError) {
        self.told += 1;
        if self.told <= REJECTIONS_PRINTED_MAX {
            let called = spec.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
            let text =
                format!("schedcli: {}, task {}{called}: {error}", self.name, self.numbers[index]);
            output::print_message(&text);
        }
    }

    fn outcome(&self) -> Result<(), CliError> {
        match self.told {
            0 => Ok(()),
            1..=REJECTIONS_PRINTED_MAX => Err(CliError::AlreadyReported(REFUSED)),
            count => Err(CliError::Failed(format!("{}: {count} tasks were refused", self.name))),
        }
    }
}
