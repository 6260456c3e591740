//! Calls repeated across elections are carried out once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use sched_client::{Client, ClientError, Options};
use sched_proto::v1;
use sched_tests::{Cluster, Plan, eventually, is_prove_run, scenario, tasks};
use tokio::task::JoinSet;

/// Concurrent callers.
const CALLERS: usize = 32;
/// Label with the number of the call.
const LABEL: &str = "call";
/// Accepted tasks between two kills.
const TASKS_BETWEEN_KILLS: usize = 200;

/// State shared by all callers.
struct CallerState {
    client: Client,
    stop: AtomicBool,
    accepted: AtomicUsize,
}

#[test]
fn call_repeated_across_an_election_is_executed_once() {
    let kills = if is_prove_run() { 8 } else { 1 };
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let options = Options { deadline: Duration::from_secs(20), ..Options::default() };
        let client = cluster.client_with(options)?;
        let course = Arc::new(CallerState {
            client,
            stop: AtomicBool::new(false),
            accepted: AtomicUsize::new(0),
        });
        let mut callers = JoinSet::new();
        for caller in 0..CALLERS {
            callers.spawn(submit_until_stopped(caller, Arc::clone(&course)));
        }
        for _ in 0..kills {
            wait_for_progress(&course).await?;
            let leader = cluster.kill_leader().await?;
            wait_for_progress(&course).await?;
            cluster.start_and_wait(leader).await?;
        }
        course.stop.store(true, Ordering::Relaxed);
        let mut accepted = BTreeMap::new();
        while let Some(calls) = callers.join_next().await {
            accepted.extend(calls??);
        }
        let held = stored_task_ids(cluster).await?;
        for (number, ids) in &held {
            let times = ids.len();
            ensure!(times == 1, "call {number} was carried out {times} times: {ids:?}");
        }
        for (number, id) in &accepted {
            ensure!(
                held.get(number).is_some_and(|ids| ids == &[*id]),
                "call {number} was acknowledged as {id}, but is lost"
            );
        }
        println!(
            "{kills} leaders killed under {CALLERS} callers: {} calls acknowledged, each carried \
             out once",
            accepted.len()
        );
        Ok(())
    });
}

/// Enqueues tasks until stopped. A failed call is not repeated, and may have been carried out once.
async fn submit_until_stopped(
    caller: usize,
    course: Arc<CallerState>,
) -> Result<Vec<(String, u64)>> {
    let mut accepted = Vec::new();
    let mut number = 0;
    while !course.stop.load(Ordering::Relaxed) {
        let name = format!("{caller}-{number}");
        number += 1;
        let mut task = tasks::task_due_tomorrow(64);
        task.labels.insert(LABEL.to_owned(), name.clone());
        match course.client.submit(tasks::submission(task)?).await {
            Ok(reply) => {
                accepted.push((name, reply.id));
                course.accepted.fetch_add(1, Ordering::Relaxed);
            }
            Err(error @ ClientError::Unreachable { .. }) => eprintln!("call {name}: {error}"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(accepted)
}

async fn wait_for_progress(course: &CallerState) -> Result<()> {
    let before = course.accepted.load(Ordering::Relaxed);
    eventually("calls are acknowledged", Duration::from_secs(30), async || {
        let since = course.accepted.load(Ordering::Relaxed) - before;
        ensure!(since >= TASKS_BETWEEN_KILLS, "{since} of {TASKS_BETWEEN_KILLS}");
        Ok(())
    })
    .await
}

async fn stored_task_ids(cluster: &Cluster) -> Result<BTreeMap<String, Vec<u64>>> {
    let client = cluster.bulk_read_client()?;
    let mut held: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for task in client.list_all(v1::ListTasksRequest::default()).await? {
        let name = task.spec.and_then(|spec| spec.labels.get(LABEL).cloned());
        held.entry(name.unwrap_or_default()).or_default().push(task.id);
    }
    Ok(held)
}
