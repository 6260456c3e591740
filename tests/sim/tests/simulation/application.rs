//! A worker of an application, for the scenarios that call jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sched_core::ids::{AttemptToken, RunId};
use sched_core::jobs::{APP_LABEL, NAMESPACE_LABEL, VERSION_LABEL};
use sched_core::tables::SchedulerMetadata;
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
use crate::scenario::{PATIENCE, REQUEST_TIMEOUT, Scenario};
use crate::steps::STEPPED;

const NODES: u64 = 3;

/// Pause before a request is repeated on the next node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Returns the greeting of a worker of the application with one slot.
pub(crate) fn hello(name: &str) -> pb::Hello {
    let own = publish_request();
    let labels =
        [(APP_LABEL, own.app), (NAMESPACE_LABEL, own.namespace), (VERSION_LABEL, own.version)];
    pb::Hello {
        protocol_version: PROTOCOL_VERSION,
        worker: name.to_owned(),
        journal_low: sched_core::hash::identity_hash(name.as_bytes()),
        slots: 1,
        queues: vec![QUEUE.to_owned()],
        labels: labels.map(|(label, value)| (label.to_owned(), value)).into(),
        ..pb::Hello::default()
    }
}

/// A worker of the application with one slot. Its job `STEPPED` performs `steps`, and all its other
/// jobs succeed at once.
pub(crate) struct Application {
    name: &'static str,
    port: Port,
    steps: Vec<Action>,
}

impl Application {
    pub(crate) fn start(name: &'static str, steps: Vec<Action>) {
        tokio::spawn(Self { name, port: Port::new(name), steps }.work());
    }

    /// Polls for ever. Attempts run beside the polls, which keep their leases alive.
    async fn work(self) {
        let this = Arc::new(self);
        let mut held = BTreeMap::new();
        let mut completed = Vec::new();
        let mut node = 1;

        for seq in 1..u64::MAX {
            let mut hello = hello(this.name);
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
    pub(crate) async fn publish_jobs(&self) {
        self.publish(publish_request()).await;
    }

    pub(crate) async fn publish(&self, request: v1::ApplyAppRequest) {
        let publish = async || {
            let mut client = self.client(&*self.leader().await);
            client.apply_app(request.clone()).await.is_ok()
        };
        self.wait_until("the jobs are published", PATIENCE, publish).await;
    }

    /// Enqueues calls in one request, and returns whether they were accepted.
    pub(crate) async fn enqueue(&self, calls: Vec<v1::NewCall>) -> bool {
        let request =
            v1::EnqueueRequest { request: self.request_key(), calls, ..Default::default() };
        self.client(&*self.leader().await).enqueue(request).await.is_ok()
    }

    pub(crate) async fn meta(&self) -> SchedulerMetadata {
        SchedulerMetadata::read(&self.view().await).expect("the tables are readable")
    }

    /// Waits until no run is left to do, and checks the state.
    pub(crate) async fn wait_until_all_finished(&self, within: Duration) {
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
