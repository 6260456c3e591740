//! A worker that prefetches some jobs, and needs a free slot for others.

use std::time::Duration;

use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::worker::{self as pb, Verdict};
use sched_raft::Channel;
use sched_sim::{Port, client_address};
use tokio::time::Instant;

use crate::application::hello;
use crate::jobs::new_call;
use crate::scenario::{Scenario, run_scenario};

/// The time for which the leader holds back a result that nothing waits for.
const DEFERRAL: Duration = Duration::from_millis(30);

/// A worker with one slot, and room for one prefetched attempt.
struct Worker {
    gateway: WorkerGatewayClient<Channel>,
    seq: u64,
    /// The attempts that it has got, oldest first.
    held: Vec<pb::Attempt>,
}

impl Worker {
    async fn connect(cluster: &Scenario) -> Self {
        let channel = Port::new("p1").channel(&client_address(cluster.leader().await.id));
        let mut worker = Self { gateway: WorkerGatewayClient::new(channel), seq: 0, held: vec![] };
        worker.poll(Vec::new()).await;
        worker
    }

    async fn poll(&mut self, completed: Vec<pb::Completed>) -> pb::PollReply {
        self.seq += 1;
        let hello = Some(pb::Hello { prefetch: 1, held: self.held.clone(), ..hello("p1") });
        let request = pb::PollRequest { hello, seq: self.seq, completed, ..Default::default() };

        let reply = self.gateway.poll(request).await.expect("the leader answers").into_inner();
        self.held.extend(reply.start.iter().filter_map(|start| start.attempt));
        reply
    }

    async fn wait_until_it_holds(&mut self, count: usize) {
        while self.held.len() < count {
            self.poll(Vec::new()).await;
        }
    }

    /// Reports the success of the oldest attempt. Returns the time until that is recorded.
    async fn finish_oldest(&mut self) -> Duration {
        let attempt = self.held.remove(0);
        let result = pb::Result { verdict: Verdict::Success.into(), ..Default::default() };
        let report = pb::Completed { attempt: Some(attempt), result: Some(result) };

        let began = Instant::now();
        while !self.poll(vec![report.clone()]).await.recorded.contains(&attempt) {}
        began.elapsed()
    }
}

/// The worker sends no further result until the first one is recorded. So a delay would keep its
/// slot from the call that cannot be prefetched.
#[test]
fn result_is_not_deferred_while_a_call_waits_for_a_free_slot() {
    run_scenario(1, async |cluster| {
        cluster.publish_jobs().await;
        let mut worker = Worker::connect(cluster).await;

        let mut times = Vec::new();
        for _ in 0..5 {
            cluster
                .require(cluster.enqueue(vec![new_call("plain"); 2]).await, "calls are accepted");
            worker.wait_until_it_holds(2).await;
            cluster.require(cluster.enqueue(vec![new_call("single")]).await, "a call is accepted");

            times.push(worker.finish_oldest().await);
            worker.finish_oldest().await;
            worker.wait_until_it_holds(1).await;
            worker.finish_oldest().await;
        }

        // The simulated disks and networks have outliers.
        times.sort();
        cluster.require(times[2] < DEFERRAL, &format!("most of {times:?} are below {DEFERRAL:?}"));
    });
}
