//! Reads the state of a single node.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use sched_core::jobs::APP_LABEL;
use sched_proto::{metadata, v1};

use super::recorder::Clock;
use super::workload::CALLS_PREFIX;
use crate::Node;
use crate::checker::{Replica, StoredRun, StoredTask};

/// Entries per page.
const PAGE_SIZE: u32 = 1000;

/// Reads all tasks and runs of a node.
///
/// # Errors
/// The node does not answer, or its answer is invalid.
pub async fn replica(node: &Node, clock: &Clock) -> Result<Replica> {
    let read_at_ms = clock.now_ms();
    let applied = node.metric("sched_log_applied_index").await?;
    let mut tasks = tasks(node).await.with_context(|| format!("tasks of {}", node.name))?;
    runs(node, &mut tasks).await.with_context(|| format!("runs of {}", node.name))?;
    let after = node.metric("sched_log_applied_index").await?;
    Ok(Replica {
        node: node.name.clone(),
        read_at_ms,
        // If the state changed between pages, they belong to no single index.
        applied: (applied == after).then_some(applied as u64),
        state_hash: None,
        tasks: tasks.into_values().collect(),
    })
}

async fn tasks(node: &Node) -> Result<BTreeMap<u64, StoredTask>> {
    let mut found = BTreeMap::new();
    let mut cursor = String::new();
    loop {
        let request =
            v1::ListTasksRequest { limit: PAGE_SIZE, cursor, ..v1::ListTasksRequest::default() };
        let reply = node.api().list_tasks(request).await?.into_inner();
        for task in reply.tasks {
            let state = strip_enum_prefix(task.state().as_str_name(), "TASK_STATE_");
            let spec = task.spec.unwrap_or_default();
            let key = spec.name.unwrap_or_default();
            // The applications check their own jobs.
            if key.starts_with(CALLS_PREFIX) || spec.labels.contains_key(APP_LABEL) {
                continue;
            }
            // Read the ledger only if an occurrence did not become a run.
            let ledger = if task.occurrences > task.runs_created || state == "FAILED" {
                ledger(node, task.id).await?
            } else {
                Vec::new()
            };
            let task = StoredTask { key, id: task.id, state, runs: Vec::new(), ledger };
            found.insert(task.id, task);
        }
        cursor = reply.cursor;
        if cursor.is_empty() {
            return Ok(found);
        }
    }
}

async fn ledger(node: &Node, id: u64) -> Result<Vec<(i64, i64)>> {
    let by = Some(v1::task_ref::By::Id(id));
    let request = v1::GetTaskRequest { task: Some(v1::TaskRef { by }) };
    let reply = node.api().get_task(request).await?.into_inner();
    let range = |line: v1::LedgerLine| line.first_unix_ms.zip(line.last_unix_ms);
    Ok(reply.ledger.into_iter().filter_map(range).collect())
}

async fn runs(node: &Node, tasks: &mut BTreeMap<u64, StoredTask>) -> Result<()> {
    let mut cursor = String::new();
    loop {
        let request =
            v1::ListRunsRequest { limit: PAGE_SIZE, cursor, ..v1::ListRunsRequest::default() };
        // Read this node's own state, not the leader's.
        let mut request = tonic::Request::new(request);
        metadata::set_local_read(request.metadata_mut());
        let reply = node.api().list_runs(request).await?.into_inner();
        for run in reply.runs {
            let id = run.id.context("a run without an id")?;
            // Skip tasks that were created after the tasks were read.
            if let Some(task) = tasks.get_mut(&id.task) {
                task.runs.push(to_stored_run(&run, id));
            }
        }
        cursor = reply.cursor;
        if cursor.is_empty() {
            return Ok(());
        }
    }
}

fn to_stored_run(run: &v1::Run, id: v1::RunId) -> StoredRun {
    let token =
        |attempt: &v1::Attempt| format!("{}.{}", attempt.token_index, attempt.token_position);
    let succeeded = |attempt: &&v1::Attempt| attempt.ended() == v1::AttemptEnd::Success;
    StoredRun {
        run: format!("{}:{}", id.task, id.number),
        state: strip_enum_prefix(run.state().as_str_name(), "RUN_STATE_"),
        scheduled_at_ms: run.scheduled_at_unix_ms,
        manual: run.origin == i32::from(v1::RunOrigin::Manual),
        waits: matches!(
            run.pending(),
            v1::Pending::Delayed
                | v1::Pending::Deferred
                | v1::Pending::Blocked
                | v1::Pending::Paused
                | v1::Pending::Needing
        ),
        attempts: run.attempts_count,
        success_token: run.attempts.iter().find(succeeded).map(token),
        stale_reports: run.stale_reports,
        losses: run.losses,
    }
}

fn strip_enum_prefix(name: &str, prefix: &str) -> String {
    name.strip_prefix(prefix).unwrap_or(name).to_owned()
}
