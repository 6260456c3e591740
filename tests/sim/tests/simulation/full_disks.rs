//! Quotas and disks that fill up while accepted work is under way.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sched_core::access::account::Usage;
use sched_core::ids::{AttemptToken, RunId};
use sched_core::jobs::{APP_LABEL, NAMESPACE_LABEL, VERSION_LABEL};
use sched_core::tables::{DiskLevel, SchedulerMetadata};
use sched_proto::action::Action as TaskAction;
use sched_proto::convert::to_wire;
use sched_proto::convert::worker::{PROTOCOL_VERSION, attempt_from_wire, attempt_to_wire};
use sched_proto::v1::write_step_request::Action;
use sched_proto::v1::{self, scheduler_client::SchedulerClient};
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::worker::{self as pb, Verdict};
use sched_sim::{Port, client_address};
use tokio::time::{sleep, timeout};

use crate::jobs::{QUEUE, new_call, publish_request};
use crate::scenario::{
    PATIENCE, REQUEST_TIMEOUT, Scenario, count_starts, immediate_task, run_scenario,
};
use crate::steps::STEPPED;

const NODES: u64 = 3;

const MIB: u64 = 1 << 20;

/// Pause before a request is repeated on the next node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A worker of the application with one slot. Its job `STEPPED` performs `steps`, and all its other
/// jobs succeed at once.
struct Application {
    name: &'static str,
    port: Port,
    steps: Vec<Action>,
}

impl Application {
    fn start(name: &'static str, steps: Vec<Action>) {
        tokio::spawn(Self { name, port: Port::new(name), steps }.work());
    }

    fn hello(&self) -> pb::Hello {
        let own = publish_request();
        let labels =
            [(APP_LABEL, own.app), (NAMESPACE_LABEL, own.namespace), (VERSION_LABEL, own.version)];
        pb::Hello {
            protocol_version: PROTOCOL_VERSION,
            worker: self.name.to_owned(),
            journal_low: sched_core::hash::identity_hash(self.name.as_bytes()),
            slots: 1,
            queues: vec![QUEUE.to_owned()],
            labels: labels.map(|(label, value)| (label.to_owned(), value)).into(),
            ..pb::Hello::default()
        }
    }

    /// Polls for ever. Attempts run beside the polls, which keep their leases alive.
    async fn work(self) {
        let this = Arc::new(self);
        let mut held = BTreeMap::new();
        let mut completed = Vec::new();
        let mut node = 1;

        for seq in 1.. {
            let mut hello = this.hello();
            hello.held = held.keys().map(|(run, token)| attempt_to_wire(*run, *token)).collect();
            let request = pb::PollRequest {
                hello: Some(hello),
                seq,
                completed: completed.clone(),
                ..pb::PollRequest::default()
            };

            // A poll without reports waits for work. Give it up soon if an attempt may end.
            let wait = if held.is_empty() { 2 * REQUEST_TIMEOUT } else { RETRY_PAUSE };
            let mut client = WorkerGatewayClient::new(this.port.channel(&client_address(node)));
            match timeout(wait, client.poll(request)).await {
                Ok(Ok(reply)) => {
                    let reply = reply.into_inner();
                    completed.retain(|report: &pb::Completed| {
                        !reply.recorded.iter().any(|attempt| Some(*attempt) == report.attempt)
                    });
                    for start in reply.start {
                        let attempt = attempt_from_wire(start.attempt.as_ref()).expect("valid");
                        let execute = || tokio::spawn(this.clone().execute(attempt, start));
                        held.entry(attempt).or_insert_with(execute);
                    }
                }
                Ok(Err(_)) => {
                    node = node % NODES + 1;
                    sleep(RETRY_PAUSE).await;
                }
                Err(_) => {}
            }

            for ((run, token), attempt) in held.extract_if(.., |_, attempt| attempt.is_finished()) {
                let verdict = attempt.await.expect("the job does not panic");
                let result = pb::Result { verdict: verdict.into(), ..pb::Result::default() };
                let attempt = Some(attempt_to_wire(run, token));
                completed.push(pb::Completed { attempt, result: Some(result) });
            }
        }
    }

    async fn execute(
        self: Arc<Self>,
        (run, token): (RunId, AttemptToken),
        start: pb::Run,
    ) -> Verdict {
        let Ok(TaskAction::Worker(action)) = TaskAction::decode(&start.action) else {
            panic!("a worker of a queue got another action");
        };
        if action.payload != new_call(STEPPED).args {
            return Verdict::Success;
        }

        for (number, action) in self.steps.iter().enumerate() {
            let request = v1::WriteStepRequest {
                run: Some(to_wire::run_id(run)),
                token_index: token.index,
                token_position: token.position,
                name: number.to_string(),
                action: Some(action.clone()),
                ..v1::WriteStepRequest::default()
            };
            if self.write_step(request).await.must_suspend {
                return Verdict::Snooze;
            }
        }
        Verdict::Success
    }

    /// Repeats a request until it gets a reply, as the libraries do.
    async fn write_step(&self, request: v1::WriteStepRequest) -> v1::WriteStepReply {
        let mut node = 1;
        loop {
            let mut client = SchedulerClient::new(self.port.channel(&client_address(node)));
            if let Ok(Ok(reply)) =
                timeout(REQUEST_TIMEOUT, client.write_step(request.clone())).await
            {
                return reply.into_inner();
            }
            node = node % NODES + 1;
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Scenario {
    async fn publish_jobs(&self) {
        let publish = async || {
            let mut client = self.client(&*self.leader().await);
            client.apply_app(publish_request()).await.is_ok()
        };
        self.wait_until("the jobs are published", PATIENCE, publish).await;
    }

    /// Enqueues calls in one request, and returns whether they were accepted.
    async fn enqueue(&self, calls: Vec<v1::NewCall>) -> bool {
        let request =
            v1::EnqueueRequest { request: self.request_key(), calls, ..Default::default() };
        self.client(&*self.leader().await).enqueue(request).await.is_ok()
    }

    async fn meta(&self) -> SchedulerMetadata {
        SchedulerMetadata::read(&self.view().await).expect("the tables are readable")
    }

    async fn usage(&self) -> Usage {
        let disks = self.meta().await.disks;
        Usage::read(&self.view().await, "default", disks).expect("the tables are readable")
    }

    /// Gives all disks this size, and waits until the default quota follows.
    async fn resize_disks(&self, size_bytes: u64) {
        let old_quota = self.meta().await.disks.default_quota;
        for host in &self.hosts {
            host.disk.set_size(size_bytes);
        }

        let has_changed = async || self.meta().await.disks.default_quota != old_quota;
        self.wait_until("the default quota follows the disks", PATIENCE, has_changed).await;

        // The quota follows the leader's disk. No real disk shrinks at once, so also give the
        // followers the time to measure theirs, and the leader the time to ask them.
        sleep(Duration::from_secs(6)).await;
    }

    /// Starts calls that store about `mib` MiB of steps each, and then sleep.
    async fn start_flood(&self, calls: usize, mib: usize, sleep: Duration) {
        self.publish_jobs().await;
        self.require(self.enqueue(vec![new_call(STEPPED); calls]).await, "the calls are accepted");

        let value = format!("{:?}", "x".repeat(64_000));
        let mut steps = vec![Action::ValueJson(value); 16 * mib];
        steps.push(Action::SleepMs(sleep.as_millis() as u64));
        for name in ["p1", "p2"] {
            Application::start(name, steps.clone());
        }
    }

    /// Waits until no run is left to do, and checks the state.
    async fn wait_until_all_finished(&self, within: Duration) {
        let is_idle = async || {
            let meta = self.meta().await;
            meta.ready + meta.running + meta.delayed == 0
        };
        self.wait_until("all calls end", within, is_idle).await;

        self.require(self.meta().await.failed == 0, "no call has failed");
        let findings = sched_core::check::check(&self.view().await);
        self.require(findings == Ok(Vec::new()), &format!("there is none of {findings:?}"));
    }
}

#[test]
fn gathering_calls_finish_although_they_have_filled_the_quota() {
    run_scenario(1, async |cluster| {
        cluster.publish_jobs().await;
        let mut access = cluster.access_client(&*cluster.leader().await);
        let rules = v1::NamespaceRules { backlog_bytes_max: Some(24_000), ..Default::default() };
        let request = v1::SetNamespaceRequest {
            request: cluster.request_key(),
            name: "default".to_owned(),
            rules: Some(rules),
            generation: None,
        };
        access.set_namespace(request).await.expect("the rules are valid");

        let mut accepted = 0;
        while cluster.enqueue(vec![new_call(STEPPED)]).await {
            accepted += 1;
        }
        cluster.require(accepted > 4, "the quota takes some calls");

        let calls = vec![new_call("plain"); 3];
        for name in ["p1", "p2"] {
            Application::start(
                name,
                vec![Action::Gather(v1::NewSubtasks { calls: calls.clone() })],
            );
        }
        cluster.wait_until_all_finished(PATIENCE).await;
    });
}

#[test]
fn flood_of_steps_stops_at_its_quota_and_finishes_once_there_is_room() {
    run_scenario(1, async |cluster| {
        let worker = cluster.start_worker("w1");
        cluster.resize_disks(40 * MIB).await;
        cluster.start_flood(21, 2, Duration::from_secs(60)).await;

        let is_held_up = async || {
            cluster.usage().await.account.waiting_runs > 0 && cluster.meta().await.running == 0
        };
        cluster.wait_until("runs wait for room without a slot", PATIENCE, is_held_up).await;
        cluster.wait_for_problem("cluster:quota:default").await;

        let other = v1::TaskSpec { namespace: "other".to_owned(), ..immediate_task("other") };
        let task = cluster.submit(other).await;
        let has_started = async || count_starts(&worker, task) == 1;
        cluster.wait_until("another namespace's task starts", PATIENCE, has_started).await;

        cluster.resize_disks(1024 * MIB).await;
        cluster.wait_until_all_finished(2 * PATIENCE).await;
    });
}

#[test]
fn flood_of_steps_spares_the_reserve_of_disks_that_are_smaller_than_its_margins() {
    run_scenario(1, async |cluster| {
        cluster.resize_disks(10 * MIB).await;
        cluster.start_flood(6, 2, Duration::from_secs(60)).await;

        let all_wait = async || cluster.meta().await.delayed == 6;
        cluster.wait_until("all runs wait without a slot", PATIENCE, all_wait).await;
        sleep(Duration::from_secs(20)).await;
        cluster.require(cluster.hosts.iter().all(|host| host.replica().is_some()), "all nodes run");

        cluster.resize_disks(1024 * MIB).await;
        cluster.wait_until_all_finished(PATIENCE).await;
    });
}

#[test]
fn history_is_deleted_early_only_if_a_majority_is_short_of_space() {
    run_scenario(1, async |cluster| {
        // The share of history is 1 MiB.
        cluster.resize_disks(16 * MIB).await;
        cluster.start_flood(2, 1, Duration::ZERO).await;
        cluster.wait_until_all_finished(PATIENCE).await;

        let followers = cluster.others(&*cluster.leader().await);
        followers[0].disk.set_foreign_bytes(11 * MIB);
        cluster.wait_for_problem(&format!("cluster:disk:{}", followers[0].name)).await;
        sleep(Duration::from_secs(60)).await;
        let meta = cluster.meta().await;
        cluster.require(meta.finished == 2, "one low disk deletes no history");
        cluster.require(meta.disks.level == DiskLevel::Ample, "one low disk limits nothing");

        followers[1].disk.set_foreign_bytes(11 * MIB);
        let alarm = cluster.wait_for_problem("cluster:history:default").await;
        cluster.require(alarm.contains("were deleted"), "the alarm tells of the deletion");
        cluster.require(cluster.usage().await.excess_history_bytes() == 0, "the excess is gone");
    });
}

#[test]
fn alarm_about_a_low_disk_outlasts_its_node() {
    run_scenario(1, async |cluster| {
        cluster.resize_disks(16 * MIB).await;
        let follower = cluster.others(&*cluster.leader().await).remove(0);
        let alarm = format!("cluster:disk:{}", follower.name);

        follower.disk.set_foreign_bytes(15 * MIB);
        cluster.wait_for_problem(&alarm).await;

        follower.crash();
        cluster.wait_for_problem(&format!("cluster:down:{}", follower.name)).await;
        sleep(Duration::from_secs(120)).await;
        cluster.wait_for_problem(&alarm).await;
    });
}
