//! Workers of one token that ask for far more work than they take in.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use sched_core::tables::SchedulerMetadata;
use sched_proto::convert::worker::{PROTOCOL_VERSION, attempt_from_wire};
use sched_proto::v1::{self, action::Kind};
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::worker::{FromWorker, Hello, PollRequest};
use sched_raft::Channel;
use sched_sim::{Port, client_address};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::scenario::{PATIENCE, Scenario, immediate_task, run_scenario};

const QUEUE: &str = "q";
const PAYLOAD_BYTES: usize = 64_000;

/// Number of waiting runs. Together they are larger than the share of a token.
const RUNS: usize = 640;

/// What the leader may hold for the workers of one token.
const HELD_BYTES_MAX: usize = 32 * 1024 * 1024;

async fn submit_large_runs(cluster: &Scenario) {
    let payload = vec![b'1'; PAYLOAD_BYTES].into();
    let action = v1::WorkerAction { queue: QUEUE.to_owned(), payload, ..Default::default() };
    let action = Some(v1::Action { kind: Some(Kind::Worker(action)) });
    let task = v1::TaskSpec { action, ..immediate_task("large") };

    for _ in 0..RUNS / 32 {
        join_all((0..32).map(|_| cluster.submit(task.clone()))).await;
    }
}

fn hello(number: u64, slots: u32) -> Option<Hello> {
    Some(Hello {
        protocol_version: PROTOCOL_VERSION,
        worker: format!("greedy-{number}"),
        journal_low: number + 1,
        slots,
        queues: vec![QUEUE.to_owned()],
        ..Hello::default()
    })
}

async fn gateway(cluster: &Scenario) -> WorkerGatewayClient<Channel> {
    let leader = cluster.leader().await;
    WorkerGatewayClient::new(Port::new("greedy").channel(&client_address(leader.id)))
}

// Tier: ci.
#[test]
fn replies_to_many_pollers_of_one_token_are_limited_in_bytes() {
    run_scenario(1, async |cluster| {
        submit_large_runs(cluster).await;
        let gateway = gateway(cluster).await;

        // Each worker polls until it gets runs, and never confirms that they have arrived.
        let count_runs = async |number| {
            for seq in 1..=2 {
                let hello = hello(number, 4);
                let request = PollRequest { hello, seq, wait_ms: Some(300), ..Default::default() };
                let reply = gateway.clone().poll(request).await.unwrap().into_inner();
                if !reply.start.is_empty() {
                    return reply.start.len();
                }
            }
            0
        };
        let runs: usize = join_all((0..RUNS as u64 / 4).map(count_runs)).await.into_iter().sum();

        let bytes = runs * PAYLOAD_BYTES;
        let is_limited = (1..HELD_BYTES_MAX).contains(&bytes);
        cluster.require(is_limited, &format!("{bytes} bytes on their way are within the share"));
    });
}

// Tier: ci.
#[test]
fn stream_that_is_read_late_gets_the_runs_that_had_to_wait() {
    run_scenario(1, async |cluster| {
        submit_large_runs(cluster).await;
        let (sender, outbound) = mpsc::channel(1);
        sender.send(FromWorker { hello: hello(0, 10_000), ..Default::default() }).await.unwrap();
        let stream = gateway(cluster).await.connect(ReceiverStream::new(outbound)).await;
        let mut stream = stream.unwrap().into_inner();

        let are_assigned =
            async || SchedulerMetadata::read(&cluster.view().await).unwrap().running == RUNS as u64;
        cluster.wait_until("all runs are assigned", PATIENCE, are_assigned).await;
        sleep(Duration::from_secs(1)).await;

        let mut attempts = BTreeSet::new();
        while let Ok(Ok(Some(message))) = timeout(Duration::from_secs(2), stream.message()).await {
            let started = message.runs.iter().map(|run| attempt_from_wire(run.attempt.as_ref()));
            attempts.extend(started.flatten());
        }
        cluster.require(attempts.len() == RUNS, &format!("{} runs are all", attempts.len()));
    });
}
