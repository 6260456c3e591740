//! Verbs that show and change existing tasks.

use sched_client::v1;
use sched_client::v1::explain_request::Subject;
use sched_core::TaskId;
use sched_core::ids::{RunId, TaskRef};
use sched_document::view::{TaskDetails, list_occurrences_newest_first};
use sched_proto::convert::to_wire;
use sched_proto::show::{Condition, decode_task_spec, sort_failing_first};
use sched_proto::v1::TaskState;

use super::group_keys;
use super::{CommandContext, Page, TaskOrRun, calls, fetch_list};
use crate::args::Resume;
use crate::args::{
    Dequeue, Format, LedgerArgs, ListTasksArgs, MoveTask, Pause, TaskOrRunArg, TaskSelection,
    TaskStateArg,
};
use crate::error::CliError;
use crate::output;
use crate::table::escape_line;
use crate::view::{self, time::localize_instants};

/// Maximum number of times to read a task's ledger if it keeps changing between reads. At this
/// limit, the latest result is shown.
const LEDGER_READS_MAX: u32 = 10;

/// Prints the changed tasks and their warnings. An empty list is printed only as JSON or YAML, and
/// only if no request has failed.
fn print_changed_tasks(
    cluster: &CommandContext,
    replies: &[v1::TaskReply],
    has_failed: bool,
) -> Result<(), CliError> {
    if replies.is_empty() && (has_failed || cluster.is_human_readable()) {
        return Ok(());
    }
    super::warnings::print_from_node(cluster, replies);
    cluster.print(replies, view::format_changed_tasks)
}

/// Dequeues tasks. Asks first if that would discard calls of a job.
pub(super) async fn dequeue(cluster: &CommandContext, args: &Dequeue) -> Result<(), CliError> {
    for (word, task) in calls::find_jobs(cluster, &args.tasks).await? {
        if !args.yes
            && let Some(job) = &task.job
            && view::job::has_open_calls(job)
        {
            calls::confirm_loss("discard its calls", word, job)?;
        }
    }

    let requests = args.tasks.iter().map(|word| {
        let task = cluster.wire_task_ref(word);
        (word, v1::DequeueRequest { request: None, task, kill: args.kill })
    });
    let (replies, outcome) = cluster.call_for_each(requests).await;

    for reply in &replies {
        warn_about_orphans(reply);
    }
    print_changed_tasks(cluster, &replies, outcome.is_err())?;
    if !args.kill {
        let ids: Vec<u64> = replies.iter().map(|reply| reply.id).collect();
        warn_about_live_runs(cluster, &ids).await;
    }
    outcome
}

/// Prints a warning that lists the downstream tasks of a dequeued task.
pub(super) fn warn_about_orphans(reply: &v1::TaskReply) {
    warn_about_dependents(reply, "cannot run without it");
}

/// Prints a warning that lists the downstream tasks of a changed task. `consequence` says how the
/// change affects them.
pub(super) fn warn_about_dependents(reply: &v1::TaskReply, consequence: &str) {
    if !reply.dependents.is_empty() {
        let task = reply.name.clone().unwrap_or_else(|| reply.id.to_string());
        output::print_notice(&format!(
            "these tasks depend on {task}, and {consequence}: {}",
            reply.dependents.join(", ")
        ));
    }
}

/// Warns about runs that are still running although their task was dequeued. A new task with the
/// same name would run concurrently with them.
pub(super) async fn warn_about_live_runs(cluster: &CommandContext, tasks: &[u64]) {
    for id in tasks {
        let Ok(reply) = cluster.client.task(&TaskRef::Id(TaskId(*id))).await else {
            continue;
        };
        for number in reply.task.unwrap_or_default().live {
            output::print_notice(&format!(
                "run {id}:{number} is still running; to end it: schedcli cancel {id}:{number}"
            ));
        }
    }
}

/// Moves a task to another time. Without `--tz`, a local time is in the task's own zone.
pub(super) async fn move_task(cluster: &CommandContext, args: &MoveTask) -> Result<(), CliError> {
    let request_in_zone = |tz: Option<&str>| {
        cluster.build_request(tz, |scope| args.request.to_message(&args.task, scope))
    };

    // Parse the time in UTC first, so that invalid input fails before the cluster is asked for the
    // task's zone.
    let mut request = request_in_zone(Some(args.tz.as_deref().unwrap_or("UTC")))?;
    if args.request.at.is_some() && args.tz.is_none() {
        let task = cluster.fetch_task(&args.task).await?;
        let spec = decode_task_spec(&task);
        let task_zone = spec.as_ref().and_then(|spec| spec.time_zone());
        request = request_in_zone(task_zone)?;
    }

    let reply = cluster.client.call(request).await?;
    cluster.print_one(&reply, view::format_changed_tasks)
}

/// The tasks among which `--label` selects.
enum PauseFilter {
    Paused,
    NotPaused,
}

/// Returns the tasks that the arguments name. With `--label`, returns the ids of the active tasks
/// that have those labels and match `filter`.
async fn select_tasks(
    cluster: &CommandContext,
    args: &TaskSelection,
    filter: PauseFilter,
) -> Result<Vec<String>, CliError> {
    if args.label.is_empty() {
        return Ok(args.tasks.clone());
    }

    let mut tasks = super::export::fetch_active_tasks(cluster, &args.label).await?;
    if tasks.is_empty() {
        return Err(CliError::NotFound("no active task has these labels".to_owned()));
    }

    tasks.retain(|task| match filter {
        PauseFilter::Paused => task.pause.is_some(),
        PauseFilter::NotPaused => task.pause.is_none(),
    });
    Ok(tasks.iter().map(|task| task.id.to_string()).collect())
}

pub(super) async fn pause(cluster: &CommandContext, args: &Pause) -> Result<(), CliError> {
    if let Some(group_key) = &args.group_key {
        let is_paused = true;
        return group_keys::set_paused(cluster, &args.tasks, group_key, is_paused).await;
    }

    let tasks = select_tasks(cluster, &args.tasks, PauseFilter::NotPaused).await?;
    let mut requests = Vec::new();
    for task in &tasks {
        let request = cluster
            .build_request(args.zone.tz.as_deref(), |scope| args.request.to_message(task, scope))?;
        requests.push((task.as_str(), request));
    }

    let (replies, outcome) = cluster.call_for_each(requests.into_iter()).await;
    print_changed_tasks(cluster, &replies, outcome.is_err())?;
    outcome
}

pub(super) async fn resume(cluster: &CommandContext, args: &Resume) -> Result<(), CliError> {
    if let Some(group_key) = &args.group_key {
        let is_paused = false;
        return group_keys::set_paused(cluster, &args.tasks, group_key, is_paused).await;
    }

    let tasks = select_tasks(cluster, &args.tasks, PauseFilter::Paused).await?;
    let requests = tasks
        .iter()
        .map(|task| (task, v1::ResumeRequest { request: None, task: cluster.wire_task_ref(task) }));
    let (replies, outcome) = cluster.call_for_each(requests).await;
    print_changed_tasks(cluster, &replies, outcome.is_err())?;
    outcome
}

pub(super) async fn get(cluster: &CommandContext, args: &TaskOrRunArg) -> Result<(), CliError> {
    match cluster.resolve_task_or_run(&args.what).await? {
        TaskOrRun::Task(task) => {
            let details = TaskDetails::new(cluster.client.task(&task).await?);
            cluster.print(&details, view::task_details)
        }
        TaskOrRun::Run(run) => print_run_details(cluster, run).await,
    }
}

/// Prints a run with its steps. The table formats also list its child runs.
async fn print_run_details(cluster: &CommandContext, run: RunId) -> Result<(), CliError> {
    let details = cluster.client.run(run).await?;
    let has_children = details.run.as_ref().is_some_and(|run| run.children.is_some());
    let has_steps = details.run.as_ref().is_some_and(|run| run.steps > 0);

    let mut children = Vec::new();
    if has_children && cluster.is_human_readable() {
        children = super::runs::list_children(cluster, run, None).await?;
    }

    let mut step_list = Vec::new();
    if has_steps {
        let run = Some(to_wire::run_id(run));
        let brief = cluster.is_human_readable();
        step_list = cluster.client.call(v1::ListStepsRequest { run, brief }).await?.steps;
    }

    cluster.print(&RunWithSteps { details, step_list }, |run| {
        view::run_details(&run.details, &children, &run.step_list)
    })
}

/// A run as `get` prints it. The run's own field `steps` is the number of its steps.
#[derive(serde::Serialize)]
struct RunWithSteps {
    #[serde(flatten)]
    details: v1::GetRunReply,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    step_list: Vec<v1::Step>,
}

/// Returns the task states that a value of `--state` can match.
fn to_task_states(word: TaskStateArg) -> &'static [TaskState] {
    match word {
        TaskStateArg::Spooled => &[TaskState::Spooled],
        TaskStateArg::Queued | TaskStateArg::Ok | TaskStateArg::New => &[TaskState::Queued],
        TaskStateArg::Running => &[TaskState::Running],
        TaskStateArg::Waiting => &[TaskState::Spooled, TaskState::Running],
        TaskStateArg::Failing => {
            &[TaskState::Queued, TaskState::Running, TaskState::Failed, TaskState::Finished]
        }
        TaskStateArg::Paused => &[TaskState::Spooled, TaskState::Queued, TaskState::Running],
        TaskStateArg::Failed => &[TaskState::Failed],
        TaskStateArg::Finished => &[TaskState::Finished],
        TaskStateArg::Terminated => &[TaskState::Terminated],
    }
}

/// Whether a task matches a value of `--state`.
fn matches_state_filter(task: &v1::Task, word: TaskStateArg) -> bool {
    if !to_task_states(word).contains(&task.state()) {
        return false;
    }

    match word {
        TaskStateArg::Running => !task.waiting,
        TaskStateArg::Waiting => task.waiting || task.state() == TaskState::Spooled,
        TaskStateArg::Ok => Condition::of(task) == Condition::Ok,
        TaskStateArg::New => Condition::of(task) == Condition::New,
        TaskStateArg::Failing => Condition::of(task) == Condition::Failing,
        TaskStateArg::Paused => task.pause.is_some(),
        _ => true,
    }
}

/// Lists tasks. The node filters by task state, and this command applies the finer values of
/// `--state` to the result.
pub(super) async fn list(cluster: &CommandContext, args: &ListTasksArgs) -> Result<(), CliError> {
    let mut states: Vec<TaskState> =
        args.state.iter().flat_map(|word| to_task_states(*word)).copied().collect();
    states.sort_unstable();
    states.dedup();

    // If only paused tasks are wanted, ask for `TaskOrder::Paused`, so that the node does not have
    // to read all other tasks.
    let order = match args.state[..] {
        [TaskStateArg::Paused] => v1::TaskOrder::Paused,
        _ => v1::TaskOrder::Unspecified,
    };
    let request = v1::ListTasksRequest {
        states: states.into_iter().map(i32::from).collect(),
        order: order.into(),
        ..cluster.build_request(None, |scope| args.request.to_message(scope))?
    };

    let is_wanted = |task: &v1::Task| {
        args.state.is_empty() || args.state.iter().any(|word| matches_state_filter(task, *word))
    };
    let mut tasks = fetch_list(cluster, request, &args.page, is_wanted).await?;

    // Only tables show the failing tasks first. Programs get the order of the API.
    if cluster.is_human_readable() {
        sort_failing_first(&mut tasks);
    }
    if args.by_host {
        tasks.sort_by_key(v1::Task::host);
    }

    let is_wide = cluster.global.output == Format::Wide;
    cluster.print(&tasks, |tasks| view::format_task_table(tasks, is_wide, args.by_host))
}

/// Prints the node's explanation of the state of a task or run.
pub(super) async fn explain(cluster: &CommandContext, args: &TaskOrRunArg) -> Result<(), CliError> {
    let client = &cluster.client;
    let format = cluster.global.output;

    let target = cluster.resolve_task_or_run(&args.what).await?;
    let subject = match &target {
        TaskOrRun::Task(task) => Subject::Task(to_wire::task_ref(task)),
        TaskOrRun::Run(run) => Subject::Run(to_wire::run_id(*run)),
    };
    let lines = client.call(v1::ExplainRequest { subject: Some(subject) }).await?.lines;

    // The times in the reply are in UTC. Only the table format converts them to the task's time
    // zone.
    let mut zone: Option<String> = None;
    if format == Format::Table {
        zone = match &target {
            // Ignore a failure, because only `Explain` finds a dequeued task by its name.
            TaskOrRun::Task(_) => {
                let task = cluster.fetch_task(&args.what).await.ok();
                task.map(|task| v1::TaskReply::from(&task).zone)
            }
            TaskOrRun::Run(run) => client.run(*run).await?.run.map(|run| run.zone),
        };
    }

    output::print_data(format, &lines, |lines| {
        let line = |line: &String| match &zone {
            Some(zone) => escape_line(&localize_instants(line, zone)) + "\n",
            None => escape_line(line) + "\n",
        };
        lines.iter().map(line).collect()
    })
}

/// Lists the outcome of each of a task's occurrences. The list combines the stored runs with the
/// ledger lines, which cover the occurrences that got no run.
pub(super) async fn show_ledger(
    cluster: &CommandContext,
    args: &LedgerArgs,
) -> Result<(), CliError> {
    let client = &cluster.client;
    let task = cluster.task_ref(&args.task);
    let request = cluster.build_request(args.zone.tz.as_deref(), |scope| {
        args.request.to_message(&args.task, scope)
    })?;

    let reply = client.task(&task).await?;
    let zone = match &reply.task {
        Some(task) if cluster.global.output != Format::Wide => Some(v1::TaskReply::from(task).zone),
        _ => None,
    };

    let before = request.before_unix_ms;
    let outcomes = client.call(request).await?;
    if outcomes.is_cut {
        output::print_notice(
            "this task has more outcomes than one list reads; --before shows older ones",
        );
    }

    // Repeat until the ledger stops changing. Ledger lines and runs come from separate requests, so
    // a line that is written between the requests would be missing from the list.
    let mut lines = reply.ledger;
    let mut runs = Vec::new();
    for _ in 0..LEDGER_READS_MAX {
        runs = fetch_runs_before(cluster, &task, before, args.limit).await?;
        let current_lines = client.task(&task).await?.ledger;
        if current_lines == lines {
            break;
        }
        lines = current_lines;
    }

    let mut list = list_occurrences_newest_first(runs, lines, &outcomes, before);
    list.truncate(usize::try_from(args.limit).unwrap_or(usize::MAX));
    cluster.print(&list, |list| view::occurrence_table(list, zone.as_deref()))
}

/// Fetches up to `limit` of a task's newest runs, optionally only those before an instant.
async fn fetch_runs_before(
    cluster: &CommandContext,
    task: &TaskRef,
    before_unix_ms: Option<i64>,
    limit: u32,
) -> Result<Vec<v1::Run>, CliError> {
    let request = v1::ListRunsRequest {
        task: Some(to_wire::task_ref(task)),
        until_unix_ms: before_unix_ms,
        ..Default::default()
    };
    let page = Page { limit, ..Page::default() };
    let (runs, _) = cluster.client.list(request, page, |_| true).await?;
    Ok(runs)
}
