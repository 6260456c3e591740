//! `enqueue -f`: submits the tasks of a file in batches. If a task's name is already taken, the
//! task is sent again with `Apply`, which updates the existing task if the definitions differ.
//!
//! 1. All documents are checked, and sorted so that each task follows its *upstream* tasks, the
//!    ones that it depends on. A mistake found here stops the command before anything is sent.
//! 2. The tasks are sent. If the cluster rejects one, the others still go in.
//! 3. `--prune` dequeues the named tasks that the cluster has in the file's namespaces, but the
//!    file does not. This step is left out after any rejection.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::path::Path;

use futures::{StreamExt as _, stream};
use sched_client::{ClientError, Submission, v1};
use sched_core::ids::{TaskId, TaskRef};
use sched_core::schedule::{Schedule, format_approx_duration};
use sched_core::task::TaskSpec;
use sched_core::text::decode_text_with_bom;
use sched_document::view::{AppliedTaskView, FieldDifference};
use sched_document::{Context, Document};
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::show::decode_task_spec;

use super::export::is_defined_elsewhere;
use super::order::{prerequisites, sort_upstream_first};
use super::{
    CommandContext, TaskOrRun, confirm, current_folder, document_context, runs, tasks,
    to_submission, warnings,
};
use crate::args::{Enqueue, PruneSelector};
use crate::error::{CliError, DIFFERENT, REFUSED};
use crate::view::time::now;
use crate::{input, output, view};

/// Maximum size of a task file, in bytes. This is enough for hundreds of thousands of tasks.
const FILE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Maximum number of rejections to print individually. Further rejections are only counted.
const REJECTIONS_PRINTED_MAX: usize = 20;

/// Maximum number of concurrent `Apply` requests. The leader can batch concurrent requests into one
/// Raft log entry.
const CONCURRENT_APPLIES_MAX: usize = 32;

/// Maximum number of tasks to fetch again after they are enqueued, at one request per task. Only
/// tasks with calendars or `needs` (dependencies on other tasks) are fetched.
const CALENDAR_LOOKUPS_MAX: usize = 100;

/// Maximum number of tasks per file for which the node is asked to compute warnings. Computing
/// warnings is slow, so the remaining tasks are enqueued without warnings.
const ADVISED_TASKS_MAX: usize = 1000;

/// Options for applying a task file: dry run, pruning and waiting.
#[derive(Default)]
pub(super) struct ApplyOptions {
    pub(super) dry_run: bool,
    /// Whether a dry run fails if anything would change.
    pub(super) fails_on_difference: bool,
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

/// Reads a task file, and creates or updates its tasks.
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
    let options = ApplyOptions {
        dry_run: args.dry_run,
        fails_on_difference: args.exit_code,
        prune: args.prune.clone(),
        wait: args.wait,
        ..Default::default()
    };
    apply_documents(cluster, &folder, name, &documents, &options).await
}

/// Creates or updates tasks, and prunes the others if the options ask for it. `source` identifies
/// the documents in messages, and relative paths start at `folder`.
pub(super) async fn apply_documents(
    cluster: &CommandContext,
    folder: &Path,
    source: String,
    documents: &[Document],
    options: &ApplyOptions,
) -> Result<(), CliError> {
    let context = document_context(folder, cluster.global.namespace());
    let submissions = parse_submissions(&source, documents, &context)?;
    let (submissions, numbers) = sort_submissions(&source, submissions)?;

    let mut rejections = RejectionPrinter { source, numbers, count: 0 };
    let mut applied = if options.dry_run {
        dry_run(cluster, &submissions, &mut rejections).await?
    } else {
        submit(cluster, &submissions, &mut rejections).await?
    };
    warnings::print_from_node(cluster, applied.iter().map(|applied| &applied.task));

    let mut pruned = Vec::new();
    if let Some(prune) = &options.prune {
        if rejections.count == 0 {
            pruned = find_tasks_to_prune(cluster, prune, &submissions).await?;
            remove_spared_tasks(&mut pruned, options);
        } else {
            output::print_notice("nothing is dequeued, because tasks of the file were refused");
        }
    }
    if !options.dry_run {
        dequeue_pruned_tasks(cluster, &pruned).await?;
    }

    let pruned_ids: Vec<u64> = pruned.iter().map(|task| task.id).collect();
    let removed = if options.dry_run { "would be removed" } else { "removed" };
    applied.extend(pruned.into_iter().map(|task| AppliedTaskView::new(task, removed)));
    cluster.print(&applied[..], view::format_apply_results)?;
    if options.dry_run {
        rejections.outcome()?;
        let has_difference = applied.iter().any(|row| row.result != "unchanged");
        let has_failed = has_difference && options.fails_on_difference;
        return if has_failed { Err(CliError::AlreadyReported(DIFFERENT)) } else { Ok(()) };
    }

    tasks::warn_about_live_runs(cluster, &pruned_ids).await;
    if options.wait {
        for row in applied.iter().filter(|row| !pruned_ids.contains(&row.task.id)) {
            let task = TaskRef::Id(TaskId(row.task.id));
            runs::wait_and_report(cluster, TaskOrRun::Task(task)).await?;
        }
    }
    rejections.outcome()
}

/// Removes from `pruned` the tasks that `--prune` must keep, and warns about each paused task among
/// them.
fn remove_spared_tasks(pruned: &mut Vec<v1::TaskReply>, options: &ApplyOptions) {
    let is_spared = |name: &String| {
        options.spared.contains(name)
            || options.spared_prefixes.iter().any(|prefix| name.starts_with(prefix))
    };
    pruned.retain(|task| !task.name.as_ref().is_some_and(is_spared));

    if options.spares_paused {
        for task in pruned.extract_if(.., |task| task.paused) {
            output::print_warning(&format!("{} is paused, so --prune keeps it", task.name()));
        }
    }
}

/// Dequeues the tasks that `--prune` has selected. At a terminal, asks the user first.
async fn dequeue_pruned_tasks(
    cluster: &CommandContext,
    pruned: &[v1::TaskReply],
) -> Result<(), CliError> {
    // A person may have forgotten a file. In a script, `--prune` itself is the consent.
    if !pruned.is_empty() && std::io::stdin().is_terminal() {
        let names: Vec<_> = pruned.iter().map(v1::TaskReply::name).collect();
        let question = format!("Dequeue {}?", names.join(", "));
        confirm(&output::escape_controls(&question), "applied; nothing was dequeued")?;
    }

    // Dequeue the newest tasks first, so that downstream tasks go before their upstream tasks. This
    // avoids warnings about downstream tasks that are being pruned anyway.
    let kill = false;
    for task in pruned.iter().rev() {
        let id = TaskRef::Id(TaskId(task.id));
        let reply = cluster.client.dequeue(&id, kill).await?;
        tasks::warn_about_orphans(&reply);
    }
    Ok(())
}

/// Submits the tasks, prints the rejections, and returns the results for the accepted tasks.
async fn submit(
    cluster: &CommandContext,
    submissions: &[Submission],
    rejections: &mut RejectionPrinter,
) -> Result<Vec<AppliedTaskView>, CliError> {
    // If tasks depend on each other, send one request at a time, so that upstream tasks exist
    // first.
    let has_dependencies =
        submissions.iter().any(|submission| !prerequisites(&submission.spec).is_empty());
    let batch_size =
        if has_dependencies { SUBMIT_MANY_ITEMS_MAX } else { submissions.len().max(1) };
    let concurrency = if has_dependencies { 1 } else { CONCURRENT_APPLIES_MAX };

    // The stream yields one reply for each submission, in the same order.
    let replies = stream::iter(submissions.chunks(batch_size))
        .flat_map(|batch| cluster.client.submit_all(stream::iter(batch.iter().cloned())))
        .zip(stream::iter(submissions))
        .map(|(reply, submission)| apply_task_if_name_may_be_taken(cluster, submission, reply))
        .buffered(concurrency);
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
                let progress = format!(
                    "{}: {} of {} tasks are in, then",
                    rejections.source,
                    accepted.len(),
                    submissions.len()
                );
                return Err(CliError::About(progress, Box::new(error)));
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
    let has_calendars_or_needs =
        |spec: &TaskSpec| !spec.bounds.calendars.is_empty() || spec.policy.get("needs").is_some();
    let to_fetch = accepted.iter_mut().filter(|(submission, applied)| {
        applied.result != "unchanged" && has_calendars_or_needs(&submission.spec)
    });

    for (_, applied) in to_fetch.take(CALENDAR_LOOKUPS_MAX) {
        let id = TaskRef::Id(TaskId(applied.task.id));
        let Ok(Some(task)) = cluster.find_task(&id).await else {
            continue;
        };

        if let Some(note) = AppliedTaskView::needs_note(&task) {
            applied.note = Some(note);
        }
        let warnings = std::mem::take(&mut applied.task.warnings);
        applied.task = v1::TaskReply { warnings, ..v1::TaskReply::from(&task) };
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
    let mut names_by_namespace: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for Submission { spec, .. } in submissions {
        let names = names_by_namespace.entry(spec.namespace.as_str()).or_default();
        if let Some(name) = spec.name.as_deref() {
            names.insert(name);
        }
    }

    let mut surplus = Vec::new();
    for (namespace, names_in_file) in names_by_namespace {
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
                && !is_defined_elsewhere(&task)
                && name.is_some_and(|name| !names_in_file.contains(name))
            {
                surplus.push(v1::TaskReply::from(&task));
            }
        }
    }
    Ok(surplus)
}

/// Returns one submission for each document. Fails if a task is invalid, or if two tasks have the
/// same name.
fn parse_submissions(
    source: &str,
    documents: &[Document],
    context: &Context<'_>,
) -> Result<Vec<Submission>, CliError> {
    let mut submissions = Vec::with_capacity(documents.len());
    let mut number_by_name = BTreeMap::new();
    for (index, document) in documents.iter().enumerate() {
        let number = index + 1;
        let task = document.to_task(context).map_err(|error| {
            let name = document.text("name").map(|name| format!(" ({name})")).unwrap_or_default();
            CliError::Usage(format!("{source}, task {number}{name}: {error}"))
        })?;

        if let Some(name) = &task.spec.name {
            let key = (task.spec.namespace.clone(), name.clone());
            let earlier = number_by_name.insert(key, number);
            if let Some(earlier) = earlier {
                return Err(CliError::Usage(format!(
                    "{source}: tasks {earlier} and {number} are both named {name:?}; give each a \
                     name of its own"
                )));
            }
        }

        submissions.push(Submission { advise: index < ADVISED_TASKS_MAX, ..to_submission(task) });
    }
    Ok(submissions)
}

/// Sorts the submissions so that upstream tasks come first. Also returns the position that each of
/// them has in the file, counted from 1. Fails if tasks depend on each other in a cycle.
fn sort_submissions(
    source: &str,
    submissions: Vec<Submission>,
) -> Result<(Vec<Submission>, Vec<usize>), CliError> {
    let specs: Vec<&TaskSpec> = submissions.iter().map(|submission| &submission.spec).collect();
    let order = sort_upstream_first(&specs).map_err(|cycle| {
        let names: Vec<&str> =
            cycle.iter().filter_map(|index| specs[*index].name.as_deref()).collect();
        let message = match names[..] {
            [name] => format!("task {name} follows itself"),
            _ => format!("these tasks follow each other in a circle: {}", names.join(", ")),
        };
        CliError::Usage(format!("{source}: {message}; none of them could ever start"))
    })?;

    // Wrap each submission in an `Option`, so that it can be moved out without a clone.
    let mut unsorted: Vec<Option<Submission>> = submissions.into_iter().map(Some).collect();
    let sorted = order.iter().filter_map(|index| unsorted[*index].take()).collect();
    let numbers = order.iter().map(|index| index + 1).collect();
    Ok((sorted, numbers))
}

/// Sends a rejected submission again as an `Apply` request, if a task with the same name may
/// already exist. A submission that was rejected as invalid is retried too, because it may describe
/// an existing task whose start time has already passed.
async fn apply_task_if_name_may_be_taken(
    cluster: &CommandContext,
    submission: &Submission,
    reply: Result<v1::TaskReply, ClientError>,
) -> Result<AppliedTaskView, ClientError> {
    let may_exist = [Some(v1::FailureKind::NameTaken), Some(v1::FailureKind::Invalid)];
    match reply {
        Err(error) if submission.spec.name.is_some() && may_exist.contains(&error.refusal()) => {
            let reply = cluster.client.call(submission.to_apply_request()).await?;
            let is_dry_run = false;
            Ok(AppliedTaskView::from_reply(reply, is_dry_run))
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
    let mut created: BTreeSet<(&String, Option<&String>)> = BTreeSet::new();
    for (index, submission) in submissions.iter().enumerate() {
        let spec = &submission.spec;

        // A dry run creates nothing, so the request names the upstream tasks that a real run would
        // have created by now.
        let mut created_before = Vec::new();
        for upstream in prerequisites(spec) {
            if let TaskRef::Name { namespace, name } = &upstream
                && created.contains(&(namespace, Some(name)))
            {
                created_before.push(name.clone());
            }
        }

        let request =
            v1::ApplyRequest { dry_run: true, created_before, ..submission.to_apply_request() };
        match cluster.client.call(request).await {
            Ok(reply) => {
                if reply.result() == v1::ApplyResult::Created {
                    created.insert((&spec.namespace, spec.name.as_ref()));
                }
                let changes = find_changed_fields(cluster, &reply).await?;
                applied.push(AppliedTaskView { changes, ..dry_run_result(reply, spec) });
            }
            Err(error) if error.is_unreachable() => return Err(error),
            Err(error) => rejections.report(index, spec, &error),
        }
    }
    Ok(applied)
}

/// Returns the fields that a dry run would change in a stored task.
async fn find_changed_fields(
    cluster: &CommandContext,
    reply: &v1::ApplyReply,
) -> Result<Vec<FieldDifference>, ClientError> {
    if reply.result() != v1::ApplyResult::Updated {
        return Ok(Vec::new());
    }

    let Some(updated) = &reply.task else { return Ok(Vec::new()) };
    let stored = cluster.find_task(&TaskRef::Id(TaskId(updated.id))).await?;

    let to_document = |task: &v1::Task| Some(Document::from_spec(&decode_task_spec(task)?));
    let documents = stored.as_ref().and_then(to_document).zip(to_document(updated));
    Ok(documents.map(|(from, to)| FieldDifference::between(&from, &to)).unwrap_or_default())
}

/// Builds a result row from a dry run's reply. Adds a note if the task would run at once.
pub(super) fn dry_run_result(reply: v1::ApplyReply, spec: &TaskSpec) -> AppliedTaskView {
    let has_new_schedule = reply.result() == v1::ApplyResult::Created
        || reply.changed.iter().any(|part| part == "schedule");
    let is_dry_run = true;
    let mut applied = AppliedTaskView::from_reply(reply, is_dry_run);

    if has_new_schedule && let Some(note) = runs_at_once_note(&spec.schedule) {
        applied.note = Some(note);
        applied.task.next_run = None;
    }
    applied
}

/// Returns a note if the schedule is `now`, or an instant that has passed.
fn runs_at_once_note(schedule: &Schedule) -> Option<String> {
    if let Some(at) = schedule.instant()
        && let Ok(late_ms) = u64::try_from(now().millis_since(at))
    {
        return Some(format!("runs at once, {} late", format_approx_duration(late_ms)));
    }
    if *schedule == Schedule::Now { Some("runs at once".to_owned()) } else { None }
}

/// Builds the result row of a new task.
fn created_result(accepted: v1::TaskReply, submission: &Submission) -> AppliedTaskView {
    let runs_once = matches!(submission.spec.schedule, Schedule::After { each: false, .. });
    let task = v1::TaskReply {
        zone: submission.spec.time_zone().unwrap_or_default().to_owned(),
        ..accepted
    };
    AppliedTaskView {
        note: runs_once.then(|| "runs once; with after_each, after every run".to_owned()),
        ..AppliedTaskView::new(task, "created")
    }
}

/// Prints rejections as they arrive, up to a limit.
struct RejectionPrinter {
    /// Name of the file, or of another source of the tasks.
    source: String,
    /// For each submitted task, its position in the file, counted from 1.
    numbers: Vec<usize>,
    /// Number of rejections so far, including those that were not printed.
    count: usize,
}

impl RejectionPrinter {
    /// Prints why a task was rejected. `index` is the task's position in the order of submission.
    fn report(&mut self, index: usize, spec: &TaskSpec, error: &ClientError) {
        self.count += 1;
        if self.count > REJECTIONS_PRINTED_MAX {
            return;
        }

        let source = &self.source;
        let number = self.numbers[index];
        let name = spec.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        output::print_message(&format!("schedcli: {source}, task {number}{name}: {error}"));
    }

    /// Fails if a task was rejected. The error has the total if some rejections were not printed.
    fn outcome(&self) -> Result<(), CliError> {
        match self.count {
            0 => Ok(()),
            1..=REJECTIONS_PRINTED_MAX => Err(CliError::AlreadyReported(REFUSED)),
            count => Err(CliError::Failed(format!("{}: {count} tasks were refused", self.source))),
        }
    }
}
