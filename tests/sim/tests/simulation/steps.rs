//! The job with steps: it stores a value, sleeps, and gathers two calls. All its attempts must get
//! the same closed steps.

use std::sync::Arc;
use std::time::Duration;

use sched_core::ids::{AttemptToken, RunId};
use sched_proto::convert::to_wire;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::write_step_request::Action;
use sched_proto::v1::{NewSubtasks, WriteStepRequest};
use sched_proto::worker::Verdict;
use sched_sim::{Port, client_address, env};
use tokio::time::{sleep, timeout};

use crate::client::ClientHistory;
use crate::jobs::new_call;

/// Name of the job.
pub(crate) const STEPPED: &str = "stepped";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs one attempt. It repeats each request until it gets a reply, or until its worker ends it.
pub(crate) async fn run_attempt(
    (host, nodes): (&str, u64),
    (token, run): (AttemptToken, RunId),
    history: Arc<ClientHistory>,
) -> Verdict {
    let calls = vec![new_call("plain"); if history.uses_jobs { 2 } else { 0 }];
    let actions = [
        Action::ValueJson(token.index.to_string()),
        Action::SleepMs(500),
        Action::Gather(NewSubtasks { calls }),
    ];
    let port = Port::new(host);
    let mut node = 1;
    for (number, action) in actions.into_iter().enumerate() {
        let request = WriteStepRequest {
            run: Some(to_wire::run_id(run)),
            token_index: token.index,
            token_position: token.position,
            name: number.to_string(),
            action: Some(action),
            ..WriteStepRequest::default()
        };
        let reply = loop {
            let mut client = SchedulerClient::new(port.channel(&client_address(node)));
            if let Ok(Ok(reply)) =
                timeout(REQUEST_TIMEOUT, client.write_step(request.clone())).await
            {
                break reply.into_inner();
            }
            node = node % nodes + 1;
            sleep(REQUEST_TIMEOUT / 10).await;
        };
        if reply.must_suspend {
            return Verdict::Snooze;
        }
        history.jobs.record_step(&env(), run, reply.step.unwrap_or_default());
    }
    Verdict::Success
}
