//! A revoked token has no effect from the moment at which the revocation is acknowledged, whatever
//! happens to the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::keys::Link;
use sched_tests::{Cluster, Plan, eventually, scenario, tasks};
use sched_trust::Token;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Code, Status};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, audit, revoke, token};

/// Number of killed leaders, unless `REVOCATIONS=N` is set.
const ROUNDS: u32 = 2;
/// Longest time for a round, on a busy machine.
const ROUND_LIMIT: Duration = Duration::from_secs(60);
/// Concurrent callers for each node.
const CALLERS: usize = 8;
/// Accepted tasks before the token is revoked.
const TASKS_BEFORE_REVOCATION: usize = 200;
/// Longest time for a stream to outlive its token, and extra time for a busy machine.
const STREAM_LIMIT: Duration = Duration::from_secs(5 + 3);

#[test]
fn revoked_token_submits_nothing_while_leaders_are_killed() {
    let rounds = std::env::var("REVOCATIONS")
        .map_or(ROUNDS, |text| text.parse().expect("REVOCATIONS is a number"));
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT + rounds * ROUND_LIMIT, async |cluster| {
        let mut accepted = 0;
        for _ in 0..rounds {
            accepted += revoke_during_leader_kill(cluster).await?;
        }
        println!(
            "{rounds} tokens revoked while the leader was killed: {accepted} tasks before, 0 after"
        );
        Ok(())
    });
}

/// Workers give up when their token is refused, but try another node when one is unavailable.
#[test]
fn node_that_cannot_catch_up_does_not_call_a_newer_token_revoked() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let revoked = token(cluster, "viewer", |_| {}).await?;
        revoke_through_any_node(cluster, &revoked).await?;
        let behind = cluster.follower().await?;
        let ask = async |cluster: &Cluster, token: &Token| {
            let mut api = SchedulerClient::new(cluster.nodes[behind].dial(token)?);
            api.status(v1::StatusRequest::default()).await.err().context("the token is accepted")
        };
        eventually("the follower knows of the revocation", EVENT_TIMEOUT, async || {
            ensure!(ask(cluster, &revoked).await?.code() == Code::Unauthenticated);
            Ok(())
        })
        .await?;
        cluster.sigterm(behind).await?;
        let valid = token(cluster, "submitter", |_| {}).await?;
        for other in (0..3).filter(|index| *index != behind) {
            cluster.kill9(other).await?;
        }
        cluster.start(behind)?;
        eventually(
            "the node refuses the revoked token without a quorum",
            EVENT_TIMEOUT,
            async || {
                ensure!(ask(cluster, &revoked).await?.code() == Code::Unauthenticated);
                Ok(())
            },
        )
        .await?;
        let status = ask(cluster, &valid).await?;
        ensure!(
            status.code() == Code::Unavailable && status.message().contains("no quorum"),
            "{status}"
        );
        Ok(())
    });
}

/// Revokes a token under load and kills the leader. Returns the number of accepted tasks.
async fn revoke_during_leader_kill(cluster: &mut Cluster) -> Result<usize> {
    let token = token(cluster, "submitter", |_| {}).await?;
    let count = Arc::new(AtomicUsize::new(0));
    let mut callers = JoinSet::new();
    for node in &cluster.nodes {
        for _ in 0..CALLERS {
            callers.spawn(submit(node.dial(&token)?, count.clone()));
        }
    }
    eventually("the load runs", EVENT_TIMEOUT, async || {
        ensure!(count.load(Ordering::Relaxed) >= TASKS_BEFORE_REVOCATION);
        Ok(())
    })
    .await?;
    let leader = cluster.leader().await?;
    // The request is on its way when the leader dies.
    let (revoked, killed) = tokio::join!(revoke_through_any_node(cluster, &token), async {
        cluster.nodes[leader].signal(rustix::process::Signal::KILL)
    });
    let revoked = revoked?;
    let () = killed?;
    cluster.wait_for_exit(leader, EVENT_TIMEOUT).await?;
    cluster.start_and_wait(leader).await?;
    while let Some(last) = callers.join_next().await {
        let last = last.context("a caller panicked")??;
        ensure!(last.is_none_or(|last| last <= revoked), "accepted after the revocation");
    }
    check_no_audit_line_after_revocation(cluster, &token).await?;
    wait_for_equal_task_counts(cluster).await?;
    Ok(count.load(Ordering::Relaxed))
}

/// Revokes a token through any node, and returns the time of the acknowledgement.
async fn revoke_through_any_node(cluster: &Cluster, token: &Token) -> Result<Instant> {
    let request = v1::RevokeTokenRequest { request: Some(tasks::request_key()), id: token.id };
    eventually("the token is revoked", ROUND_LIMIT, async || {
        let mut last = None;
        for node in &cluster.nodes {
            match node.access_api().revoke_token(request.clone()).await {
                Ok(_) => return Ok(Instant::now()),
                Err(status) => last = Some(status),
            }
        }
        Err(last.context("there are nodes")?.into())
    })
    .await
}

/// Submits tasks until the token is refused. Returns when the last accepted call began.
async fn submit(link: Link, count: Arc<AtomicUsize>) -> Result<Option<Instant>> {
    let mut api = SchedulerClient::new(link);
    let due = tasks::now_ms() + 24 * 3600 * 1000;
    let mut last = None;
    loop {
        let begun = Instant::now();
        let task = tasks::task(tasks::schedule_at(due), tasks::sample(0, 16));
        match api.submit(tasks::submit_request(task)).await {
            Ok(_) => {
                last = Some(begun);
                count.fetch_add(1, Ordering::Relaxed);
            }
            Err(status) if status.code() == Code::Unauthenticated => return Ok(last),
            // The node is down, or there is no leader.
            Err(_) => tokio::time::sleep_until(begun + Duration::from_millis(20)).await,
        }
    }
}

/// Checks that the log has no command of the token after its revocation.
async fn check_no_audit_line_after_revocation(cluster: &Cluster, token: &Token) -> Result<()> {
    let principal = format!("token {}", token.id);
    let lines = audit::lines(cluster, v1::AuditPart::Cluster).await?;
    let revoked = lines
        .iter()
        .find(|line| line.method == "RevokeToken" && line.objects == [principal.clone()]);
    let revoked = revoked.context("the revocation is not in the audit log")?.log_index;
    let lines = audit::lines(cluster, v1::AuditPart::Tasks).await?;
    let own = lines.iter().filter(|line| line.principal == principal && line.refused == 0);
    let last =
        own.map(|line| line.log_index).max().context("its tasks are not in the audit log")?;
    ensure!(last <= revoked, "revoked by entry {revoked}, and it submits with entry {last}");
    Ok(())
}

/// Waits until all nodes have the same number of tasks.
async fn wait_for_equal_task_counts(cluster: &Cluster) -> Result<()> {
    eventually("all nodes have the same tasks", EVENT_TIMEOUT, async || {
        let mut counts = Vec::new();
        for node in &cluster.nodes {
            counts.push(node.metric("sched_tasks").await?);
        }
        ensure!(counts.iter().all(|count| *count == counts[0]), "{counts:?}");
        Ok(())
    })
    .await
}

#[test]
fn streams_close_soon_after_token_revocation() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let user = token(cluster, "submitter", |_| {}).await?;
        let worker = token(cluster, "worker", |_| {}).await?;
        let long = cluster.enqueue(&["--", "/bin/sh", "-c", "echo begun; exec sleep 100"]).await?;
        let run = Some(v1::RunId { task: long, number: 1 });
        eventually("the run has output", EVENT_TIMEOUT, async || {
            let output = cluster.cli_ok(&["logs", &long.to_string()]).await?;
            ensure!(output == "begun\n", "{output:?}");
            Ok(())
        })
        .await?;
        let mut streams = JoinSet::new();
        for node in &cluster.nodes {
            let api = SchedulerClient::new(node.dial(&user)?);
            streams.spawn(follow_logs(api.clone(), run));
            streams.spawn(wait(api.clone(), run));
            streams.spawn(watch(api));
        }
        let leader = &cluster.nodes[cluster.leader().await?];
        let mut session = FakeWorker::open_session(leader, &worker, hello("w", 1, 1, &[1])).await?;
        streams.spawn(async move {
            let refused = session.wait_for_refusal().await;
            refused.map_or_else(|error| format!("{error:#}"), |(reason, _)| reason)
        });
        // All of them are open: the cluster answers others meanwhile, and none ends.
        cluster.run_sample_task().await?;
        ensure!(streams.try_join_next().is_none(), "a stream ended by itself");
        for token in [&user, &worker] {
            revoke(cluster, token).await?;
        }
        let end = Instant::now() + STREAM_LIMIT;
        while let Some(ended) = tokio::time::timeout_at(end, streams.join_next())
            .await
            .context("a stream is still open")?
        {
            let reason = ended.context("a stream panicked")?;
            ensure!(reason.contains("revoked"), "{reason}");
        }
        Ok(())
    });
}

fn reason(end: Option<Status>) -> String {
    end.map_or("nothing".to_owned(), |status| format!("{:?}: {}", status.code(), status.message()))
}

async fn follow_logs(mut api: SchedulerClient<Link>, run: Option<v1::RunId>) -> String {
    let request = v1::LogsRequest { run, follow: true, ..v1::LogsRequest::default() };
    let mut chunks = match api.logs(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return reason(Some(status)),
    };
    while let Some(chunk) = chunks.next().await {
        if let Err(status) = chunk {
            return reason(Some(status));
        }
    }
    reason(None)
}

async fn wait(mut api: SchedulerClient<Link>, run: Option<v1::RunId>) -> String {
    loop {
        let request =
            v1::WaitRequest { subject: run.map(v1::wait_request::Subject::Run), timeout_ms: 8_000 };
        if let Err(status) = api.wait(request).await {
            return reason(Some(status));
        }
    }
}

async fn watch(mut api: SchedulerClient<Link>) -> String {
    match api.watch(v1::WatchRequest::default()).await {
        Ok(reply) => reason(reply.into_inner().filter_map(Result::err).next().await),
        Err(status) => reason(Some(status)),
    }
}
