//! Verbs that start, change, list and wait for runs.
//!
//! `retry`, `cancel` and `dismiss` act either on single runs, or on many calls of a job at once.
//! Each first offers its arguments to [`calls::try_sweep`], which handles the second case. `cancel
//! --backfills` skips that step.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use sched_client::{ClientError, WaitOutcome, v1};
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_proto::convert::to_wire;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::{
    Instant, State, answer_to_json, decode_task_spec, format_run_id, format_run_state,
};

use super::order::sort_upstream_first;
use super::{
    CommandContext, TaskOrRun, alerts, calls, confirm, fetch_list, require_terminal, to_core_run_id,
};
use crate::args::{
    Answer, Backfill, Cancel, DeleteHistory, Dismiss, Format, ListRuns, Logs, ResolveLostRunArgs,
    Retry, RunNow, WaitArgs, Wake,
};
use crate::error::{CliError, REFUSED};
use crate::output::{self, TerminalFilter};
use crate::view::{self, time::localize_instants};

/// How often `--wait` checks whether a try has failed. This interval does not delay the final
/// result, which the node reports as soon as the run ends.
const TRY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a manual run of a task. With `--wait`, waits for the end of that run.
pub(super) async fn trigger_run(cluster: &CommandContext, args: &RunNow) -> Result<(), CliError> {
    let task = cluster.task_ref(&args.task);
    let reply = match &args.args {
        Some(arguments) => calls::call_job(cluster, args, arguments).await?,
        None => cluster.client.trigger(&task, &args.param, args.request_id.as_deref()).await?,
    };
    cluster.print_one(&reply, format_run_ids)?;

    let v1::RunReply { run, warnings, .. } = reply;
    if cluster.is_human_readable()
        && let Ok(task) = cluster.fetch_task(&args.task).await
        && let Some(spec) = decode_task_spec(&task)
    {
        if spec.policy.get("needs").is_some() {
            output::print_notice(
                "a manual run does not wait for the tasks of --needs, and gets no inputs",
            );
        }
        for warning in warnings {
            output::print_warning(&warning);
        }
    }

    if !args.wait {
        return Ok(());
    }
    match run {
        Some(run) => wait_and_report(cluster, TaskOrRun::Run(to_core_run_id(run))).await,
        None => Err(CliError::Failed(
            "the scheduler is shut down: the run waits in the spool until `schedcli start`"
                .to_owned(),
        )),
    }
}

/// Retries the selected calls of a job, or else the runs that the arguments name.
pub(super) async fn retry(cluster: &CommandContext, args: &Retry) -> Result<(), CliError> {
    let mut words = args.runs.runs.clone();

    // A retry gives up no calls, so it needs no confirmation.
    let is_confirmed = true;
    let is_swept = calls::try_sweep(
        cluster,
        &words,
        &args.calls,
        v1::CallChange::Retry,
        args.from.clone(),
        is_confirmed,
    )
    .await?;
    if is_swept {
        return Ok(());
    }

    // If an argument names a task that has a delayed run, retry that run.
    let can_rewind = args.from.is_some();
    for word in &mut words {
        if let TaskOrRun::Task(task) = cluster.resolve_task_or_run(word).await?
            && let Some(run) = find_delayed_run(cluster, &task, can_rewind).await?
        {
            *word = format_run_id(run);
        }
    }

    let options = v1::ChangeRunsRequest { from: args.from.clone(), ..Default::default() };
    change_runs(cluster, &words, v1::RunChange::Retry, options).await
}

/// Returns the newest run of a task that is delayed, for example until its next try. `can_rewind`
/// means that `--from` names a step to go back to. A run that is suspended in a step then counts
/// too.
async fn find_delayed_run(
    cluster: &CommandContext,
    task: &TaskRef,
    can_rewind: bool,
) -> Result<Option<v1::RunId>, ClientError> {
    let states = [v1::RunState::Pending];
    let pending = super::newest_runs(&cluster.client, task, &states, PAGE_ITEMS_MAX).await?;

    let delayed = pending.iter().find(|run| match run.pending() {
        v1::Pending::Delayed => true,
        v1::Pending::Suspended => can_rewind,
        _ => false,
    });
    Ok(delayed.and_then(|run| run.id))
}

pub(super) async fn answer(
    cluster: &CommandContext,
    Answer { what, name, value, key }: Answer,
) -> Result<(), CliError> {
    let value_json = answer_to_json(&value);
    let request = v1::AnswerRequest { key, name, value_json, ..Default::default() };
    send_answer(cluster, &what, request).await
}

pub(super) async fn wake(
    cluster: &CommandContext,
    Wake { what, name }: Wake,
) -> Result<(), CliError> {
    let request = v1::AnswerRequest { name, ends_sleep: true, ..Default::default() };
    send_answer(cluster, &what, request).await
}

/// Sends a request to the run or task that the argument `what` names.
async fn send_answer(
    cluster: &CommandContext,
    what: &str,
    mut request: v1::AnswerRequest,
) -> Result<(), CliError> {
    match cluster.resolve_task_or_run(what).await? {
        TaskOrRun::Run(_) if request.key.is_some() => {
            return Err(CliError::usage("--key: expected a job, not a run"));
        }
        TaskOrRun::Run(run) => request.run = Some(to_wire::run_id(run)),
        TaskOrRun::Task(task) => request.task = Some(to_wire::task_ref(&task)),
    }

    let reply = cluster.client.call(request).await?;

    for warning in &reply.warnings {
        output::print_warning(warning);
    }
    cluster.print_one(&reply, format_run_ids)
}

pub(super) async fn resolve_lost_runs(
    cluster: &CommandContext,
    args: &ResolveLostRunArgs,
) -> Result<(), CliError> {
    let options =
        v1::ChangeRunsRequest { resolution: args.request.resolution(), ..Default::default() };
    change_runs(cluster, &args.runs.runs, v1::RunChange::Resolve, options).await
}

/// Cancels the selected calls of a job, all runs of tasks, or single runs.
pub(super) async fn cancel(cluster: &CommandContext, args: &Cancel) -> Result<(), CliError> {
    let words = &args.runs.runs;
    if !args.backfills {
        let is_swept =
            calls::try_sweep(cluster, words, &args.calls, v1::CallChange::Cancel, None, args.yes)
                .await?;
        if is_swept {
            return Ok(());
        }
    }
    if args.calls.all {
        return cancel_all(cluster, words, args.backfills).await;
    }

    // An argument that names a task cancels only one of its runs.
    for word in words.iter().filter(|word| !word.contains(':')) {
        if let Ok(task) = cluster.fetch_task(word).await
            && task.live.len() + task.deferred.len() > 1
        {
            output::print_notice(&format!("{word} has more runs; --all cancels them too"));
        }
    }

    change_runs(cluster, words, v1::RunChange::Cancel, Default::default()).await
}

/// Dismisses the selected calls of a job, or else the problems and failed calls that the arguments
/// name.
pub(super) async fn dismiss(cluster: &CommandContext, args: &Dismiss) -> Result<(), CliError> {
    let is_swept =
        calls::try_sweep(cluster, &args.ids, &args.calls, v1::CallChange::Dismiss, None, args.yes)
            .await?;
    if is_swept {
        return Ok(());
    }

    // A call begins with its job's id, or with its job's name, which has a dot. A problem begins
    // with a plain word, as in `failing:12`.
    let is_call = |id: &String| {
        id.split_once(':').is_some_and(|(job, _)| job.contains('.')) || id.parse::<RunId>().is_ok()
    };
    let (runs, problems): (Vec<_>, Vec<_>) = args.ids.iter().cloned().partition(is_call);

    // `Cancel` dismisses a failed call, but it would also stop a run that has not ended.
    for word in &runs {
        let id = cluster.resolve_run(word, &[]).await?;
        let run = cluster.client.run(id).await?.run;
        let failure_cause = run.and_then(|run| run.call?.cause);
        if failure_cause.is_none() {
            return Err(CliError::Failed(format!(
                "run {word} is not a failed call, or is already dismissed"
            )));
        }
    }

    // Dismiss the calls even if a problem cannot be dismissed.
    let problems_outcome = alerts::dismiss(cluster, &problems).await;
    let runs_outcome = change_runs(cluster, &runs, v1::RunChange::Cancel, Default::default()).await;
    problems_outcome.and(runs_outcome)
}

/// Implements `cancel --all`, and prints the cancelled runs.
async fn cancel_all(
    cluster: &CommandContext,
    tasks: &[String],
    backfills: bool,
) -> Result<(), CliError> {
    if let Some(run) = tasks.iter().find(|word| word.parse::<RunId>().is_ok()) {
        return Err(CliError::Usage(format!(
            "--all: {run} is a run; expected the id or name of a task"
        )));
    }

    let requests = tasks.iter().map(|task| {
        (task, v1::CancelAllRequest { request: None, task: cluster.wire_task_ref(task), backfills })
    });
    let (replies, outcome) = cluster.call_for_each(requests).await;

    let run_replies: Vec<v1::RunReply> =
        replies.into_iter().flat_map(|reply| reply.runs).map(v1::RunReply::from).collect();
    if !run_replies.is_empty() || outcome.is_ok() {
        cluster.print(&run_replies[..], format_run_ids)?;
    }
    outcome
}

/// Creates runs for past occurrences of the tasks, upstream tasks first.
pub(super) async fn backfill(cluster: &CommandContext, args: &Backfill) -> Result<(), CliError> {
    let mut requests: Vec<(&str, v1::BackfillRequest)> = Vec::new();
    for task in sort_needed_first(cluster, &args.tasks).await? {
        let request = cluster
            .build_request(args.zone.tz.as_deref(), |scope| args.request.to_message(task, scope))?;
        requests.push((task, request));
    }

    // Make a dry run for all tasks first, so that nothing is backfilled if one of them is rejected.
    let has_several = requests.len() > 1;
    if has_several && !args.request.dry_run {
        let dry_runs = requests
            .iter()
            .cloned()
            .map(|(task, request)| (task, v1::BackfillRequest { dry_run: true, ..request }));
        let (_, outcome) = cluster.call_for_each(dry_runs).await;
        outcome?;
    }

    let mut runs = Vec::new();
    let mut outcome = Ok(());
    for (task, request) in requests {
        let reply = match cluster.client.call(request).await {
            Ok(reply) => reply,
            Err(error) if !has_several => return Err(error.into()),
            // Stop at the first failure, because later tasks may depend on this task.
            Err(error) => {
                outcome = Err(CliError::About(format!("stopped at {task}"), Box::new(error)));
                break;
            }
        };

        if reply.left_out > 0 {
            let count = reply.left_out;
            output::print_notice(&format!(
                "{task}: occurrences left out: {count}; they have finished or have an unfinished \
                 run, and --repeat runs them too"
            ));
        }
        runs.extend(reply.runs);
    }

    cluster.print(&runs, |runs| runs.iter().map(format_backfilled_run).collect())?;
    outcome
}

/// Formats one line: the id of the new run, or for a dry run the occurrence that would get a run.
fn format_backfilled_run(backfilled: &v1::BackfilledRun) -> String {
    match backfilled.run {
        Some(run) => format!("{}\n", format_run_id(run)),
        None => {
            let occurrence = Instant::from(backfilled.scheduled_at_unix_ms);
            format!("task {} would run for {occurrence}\n", backfilled.task)
        }
    }
}

/// Removes duplicate tasks, and sorts the rest so that each task comes after the upstream tasks in
/// its `needs`. If a downstream task were backfilled first, its new run would use the old upstream
/// run instead of the backfilled upstream run.
async fn sort_needed_first<'a>(
    cluster: &CommandContext,
    words: &'a [String],
) -> Result<Vec<&'a str>, CliError> {
    if let [word] = words {
        return Ok(vec![word.as_str()]);
    }

    let requests =
        words.iter().map(|word| (word, v1::GetTaskRequest { task: cluster.wire_task_ref(word) }));
    let (replies, outcome) = cluster.call_for_each(requests).await;
    outcome?;

    let mut seen = BTreeSet::new();
    let mut names = Vec::new();
    let mut specs = Vec::new();
    for (word, reply) in words.iter().zip(replies) {
        let task = reply.task.unwrap_or_default();
        let is_new = seen.insert(task.id);
        if !is_new {
            continue;
        }

        let Some(spec) = decode_task_spec(&task) else {
            return Err(CliError::Usage(format!(
                "task {} has a form that this release does not know",
                task.id
            )));
        };
        specs.push(spec);
        names.push(word.as_str());
    }

    // If there is a cycle, keep the given order. Only tasks with `after` or `after_each` can form a
    // cycle, and the cluster rejects a backfill of such tasks anyway.
    let specs: Vec<_> = specs.iter().collect();
    match sort_upstream_first(&specs) {
        Ok(order) => Ok(order.into_iter().map(|index| names[index]).collect()),
        Err(_) => Ok(names),
    }
}

/// Retries, cancels or resolves runs. If an argument names a task, the change applies to the task's
/// newest run in a suitable state. The first rejection determines the exit code.
async fn change_runs(
    cluster: &CommandContext,
    words: &[String],
    change: v1::RunChange,
    options: v1::ChangeRunsRequest,
) -> Result<(), CliError> {
    // Resolve all arguments before changing any run, so that a typing error changes nothing.
    let mut runs = Vec::with_capacity(words.len());
    for word in words {
        let run = cluster.resolve_run(word, change.usual_states()).await?;
        runs.push(to_wire::run_id(run));
    }

    let is_single = runs.len() == 1;
    let mut changed = Vec::new();
    let mut outcome = Ok(());
    for page in runs.chunks(PAGE_ITEMS_MAX as usize) {
        let request =
            v1::ChangeRunsRequest { change: change.into(), runs: page.to_vec(), ..options.clone() };
        let reply = cluster.client.call(request).await?;
        changed.extend(reply.changed.into_iter().map(v1::RunReply::from));

        for v1::RejectedRun { run, failure } in reply.rejected {
            let error = ClientError::Refused(failure.unwrap_or_default());
            let run = format_run_id(run.unwrap_or_default());
            let error = super::report_item_error(run, error, is_single);
            if outcome.is_ok() {
                outcome = Err(error);
            }
        }
    }

    if !changed.is_empty() {
        cluster.print(&changed[..], format_run_ids)?;
    }
    outcome
}

fn format_run_ids(replies: &[v1::RunReply]) -> String {
    let line = |reply: &v1::RunReply| match reply.run {
        Some(run) => format!("{}\n", format_run_id(run)),
        None => "in the spool\n".to_owned(),
    };
    replies.iter().map(line).collect()
}

pub(super) async fn list(cluster: &CommandContext, args: &ListRuns) -> Result<(), CliError> {
    let request =
        cluster.build_request(args.zone.tz.as_deref(), |scope| args.request.to_message(scope))?;
    let asks_for_pending = request.states.contains(&v1::RunState::Pending.into());
    if asks_for_pending && request.task.is_none() {
        output::print_notice(
            "calls that are delayed, suspended or in a backlog are listed only with their job; \
             `schedcli list --jobs` counts them",
        );
    }

    let runs = fetch_list(cluster, request, &args.page, |_| true).await?;
    cluster.print(&runs, |runs| match cluster.global.output {
        Format::Wide => view::format_wide_run_table(runs),
        _ => view::format_run_table(runs, args.request.task.is_some()),
    })
}

/// Copies the output of a run to standard output. For a terminal, control characters are escaped.
pub(super) async fn logs(cluster: &CommandContext, args: &Logs) -> Result<(), CliError> {
    let run = resolve_run_for_logs(cluster, args).await?;
    let mut chunks = cluster.client.logs(v1::LogsRequest {
        run: Some(to_wire::run_id(run)),
        attempt: args.attempt.unwrap_or(0),
        offset: 0,
        tail: args.tail,
        follow: args.follow,
    });

    let mut filter = output::is_terminal().then(TerminalFilter::default);
    let mut expected_offset = None;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        print_chunk_notices(&chunk, expected_offset, args);
        expected_offset = Some(chunk.offset + chunk.data.len() as u64);

        match &mut filter {
            Some(filter) => output::write(filter.filter_chunk(&chunk.data).as_bytes())?,
            None => output::write(&chunk.data)?,
        }
    }

    match &mut filter {
        Some(filter) => output::write(filter.finish().as_bytes()),
        None => Ok(()),
    }
}

/// Returns the run whose output `logs` shows. A task stands for its newest run, and `--worker`
/// selects a child of the run.
async fn resolve_run_for_logs(cluster: &CommandContext, args: &Logs) -> Result<RunId, CliError> {
    let run = match cluster.resolve_task_or_run(&args.run).await? {
        TaskOrRun::Run(run) => run,
        TaskOrRun::Task(_) => {
            let task = cluster.fetch_task(&args.run).await?;
            if task.newest_run == 0 {
                return Err(CliError::NotFound(format!("task {} has had no run yet", task.id)));
            }
            RunId::new(TaskId(task.id), task.newest_run)
        }
    };

    match &args.worker {
        Some(worker) => child_on_worker(cluster, run, worker).await,
        None => Ok(run),
    }
}

/// Tells the user if the output is incomplete, or covers more than the requested attempt.
/// `expected_offset` is the end of the previous chunk, or `None` for the first chunk.
fn print_chunk_notices(chunk: &v1::LogsChunk, expected_offset: Option<u64>, args: &Logs) {
    if let Some(expected_offset) = expected_offset
        && expected_offset < chunk.offset
    {
        let missing = chunk.offset - expected_offset;
        output::print_notice(&format!("{missing} bytes are gone from the worker's file"));
    }

    if chunk.all_attempts && args.attempt.is_some() {
        output::print_notice("this is the output of all attempts; no worker keeps this one apart");
    }

    if chunk.tail_only && expected_offset.is_none() {
        if chunk.data.is_empty() {
            output::print_hint("no output");
        } else {
            output::print_notice(
                "this is the end of the output; its worker has no more, or is out of reach",
            );
        }
    }
}

/// Returns the child run of `parent` that belongs to `worker`. Without a worker, returns all
/// child runs.
pub(super) async fn list_children(
    cluster: &CommandContext,
    parent: RunId,
    worker: Option<&str>,
) -> Result<Vec<v1::Run>, CliError> {
    let request = v1::ListRunsRequest {
        parent: Some(to_wire::run_id(parent)),
        worker: worker.unwrap_or_default().to_owned(),
        ..Default::default()
    };
    Ok(cluster.client.list_all(request).await?)
}

async fn child_on_worker(
    cluster: &CommandContext,
    parent: RunId,
    worker: &str,
) -> Result<RunId, CliError> {
    if worker.is_empty() {
        return Err(CliError::usage("--worker: is empty; expected the name of a worker"));
    }

    let mut children = list_children(cluster, parent, Some(worker)).await?;
    let child = children.pop().and_then(|child| child.id);
    child.map(to_core_run_id).ok_or_else(|| {
        CliError::NotFound(format!("run {parent} has no child on worker {worker:?}"))
    })
}

pub(super) async fn wait(cluster: &CommandContext, args: &WaitArgs) -> Result<(), CliError> {
    let timeout = match &args.timeout {
        Some(text) => Some(super::parse_duration_flag("--timeout", text)?),
        None => None,
    };
    let subject = cluster.resolve_task_or_run(&args.what).await?;
    let outcome = wait_once(cluster, &subject, timeout).await?;

    if let Some(task) = &outcome.task {
        cluster.print(task, |task| format!("{}\n", State(task.state())))?;
    } else if let Some(run) = &outcome.run {
        cluster.print(run, |run| format!("{}\n", format_run_state(run)))?;
    }
    check_wait_outcome(&outcome)
}

/// Waits for the end of a task or run. The outcome has a task only if the subject is a task.
async fn wait_once(
    cluster: &CommandContext,
    subject: &TaskOrRun,
    timeout: Option<Duration>,
) -> Result<WaitOutcome, ClientError> {
    match subject {
        TaskOrRun::Task(task) => cluster.client.wait_task(task, timeout).await,
        TaskOrRun::Run(run) => cluster.client.wait_run(*run, timeout).await,
    }
}

/// Implements `--wait`. The outcome and the reason for each further attempt go to standard error,
/// because the command has already printed its result to standard output.
pub(super) async fn wait_and_report(
    cluster: &CommandContext,
    subject: TaskOrRun,
) -> Result<(), CliError> {
    let mut reported_attempts = 0;
    loop {
        let outcome = wait_once(cluster, &subject, Some(TRY_POLL_INTERVAL)).await?;
        if outcome.ended {
            if cluster.is_human_readable() {
                print_final_state(&subject, &outcome);
            }
            return check_wait_outcome(&outcome);
        }

        // Print once after each attempt why the run has to wait.
        if let Some(run) = outcome.run
            && matches!(run.pending(), v1::Pending::Delayed | v1::Pending::Suspended)
            && run.attempts_count != reported_attempts
        {
            reported_attempts = run.attempts_count;
            output::print_message(&localize_instants(&run.reason, &run.zone));
        }
    }
}

/// Prints the state in which the awaited task or run has ended.
fn print_final_state(subject: &TaskOrRun, outcome: &WaitOutcome) {
    if let TaskOrRun::Run(id) = subject
        && let Some(run) = &outcome.run
    {
        output::print_message(&format!("run {id} is {}", format_run_state(run)));
    } else if let Some(task) = &outcome.task {
        output::print_message(&format!("task {} is {}", task.id, State(task.state())));
    }
}

/// Succeeds if the awaited task or run has finished. Otherwise prints the reason, and fails.
fn check_wait_outcome(outcome: &WaitOutcome) -> Result<(), CliError> {
    let is_finished = match &outcome.task {
        Some(task) => task.state() == v1::TaskState::Finished,
        None => outcome.run.as_ref().is_some_and(|run| run.state() == v1::RunState::Finished),
    };
    if outcome.ended && is_finished {
        return Ok(());
    }

    if !outcome.ended {
        output::print_notice("the time passed before it ended");
    } else if let Some(run) = &outcome.run {
        output::print_message(&format_run_failure(run));
    }
    Err(CliError::AlreadyReported(REFUSED))
}

/// Formats the state and the reason of an unsuccessful run, and the command that shows more.
fn format_run_failure(run: &v1::Run) -> String {
    let name = run.id.map(format_run_id).unwrap_or_default();
    let reason = match run.reason.as_str() {
        "" => "no reason is known".to_owned(),
        reason => localize_instants(reason, &run.zone),
    };

    // Suggest `schedcli logs` only if the run had an attempt, because otherwise there is no output.
    let advice = if run.attempts_count > 0 {
        format!("; output: schedcli logs {name}")
    } else if run.children.is_some() {
        format!("; workers: schedcli get {name}")
    } else {
        String::new()
    };

    format!("schedcli: run {name} is {}: {reason}{advice}", format_run_state(run))
}

pub(super) async fn delete_history(
    cluster: &CommandContext,
    args: &DeleteHistory,
) -> Result<(), CliError> {
    let request = cluster.build_request(args.zone.tz.as_deref(), |scope| {
        args.request.to_message(&args.task, scope)
    })?;

    if !args.yes {
        require_terminal("delete-history deletes for good")?;
        let task = output::escape_controls(&args.task);
        confirm(&format!("Delete history of task {task} for good?"), "nothing was deleted")?;
    }

    let deleted = cluster.client.call(request).await?;
    cluster.print(&deleted, |deleted| {
        format!("{} runs and {} ledger lines deleted\n", deleted.runs, deleted.ledger_lines)
    })
}
