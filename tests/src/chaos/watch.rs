//! Measures the time without a leader.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::future::select_all;
use sched_proto::v1::StatusRequest;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::{metadata, v1};
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;

use crate::Node;
use crate::keys::Link;

/// Polling interval per node, which is the precision of the measurement.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of a call, short because a node may be unreachable.
const CALL_TIMEOUT: Duration = Duration::from_millis(400);
/// Longest wait for a leader.
const LEADER_LIMIT: Duration = Duration::from_secs(30);

/// Waits until a quorum confirms one of these nodes as leader. Returns its index in the list and
/// the time since `since`.
///
/// # Errors
/// No node becomes leader within 30 s.
pub(super) async fn next_leader(nodes: &[&Node], since: Instant) -> Result<(usize, Duration)> {
    let apis = nodes.iter().map(|node| node.api_as_member()).collect::<Result<Vec<_>>>()?;
    let looks = apis
        .into_iter()
        .enumerate()
        .map(|(place, api)| wait_until_leader(api).map(move |()| place).boxed());
    let found = timeout(LEADER_LIMIT, select_all(looks)).await;
    let (place, ..) = found.with_context(|| {
        format!("no leader among {} nodes within {LEADER_LIMIT:?}", nodes.len())
    })?;
    Ok((place, since.elapsed()))
}

async fn wait_until_leader(mut api: SchedulerClient<Link>) {
    while !matches!(timeout(CALL_TIMEOUT, is_serving_leader(&mut api)).await, Ok(Ok(true))) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a node leads, and answers a read that needs a quorum. A confirmed status would come too
/// late: for its first second, a leader waits to hear from all members before it describes them.
async fn is_serving_leader(api: &mut SchedulerClient<Link>) -> Result<bool> {
    let mut request = Request::new(StatusRequest {});
    request.metadata_mut().insert(metadata::UNCONFIRMED_READ, "1".parse()?);
    let status = api.status(request).await?.into_inner();
    Ok(status.leader == Some(status.node) && api.get_config(v1::GetConfigRequest {}).await.is_ok())
}

/// Returns the status of a node that does not ask others. If the node leads, a quorum has confirmed
/// it. Only members can ask so: see [`Node::api_as_member`].
///
/// # Errors
/// The node does not answer in time.
pub(super) async fn local_status(api: &mut SchedulerClient<Link>) -> Result<v1::StatusReply> {
    let mut request = Request::new(StatusRequest {});
    metadata::set_forwarded_for(request.metadata_mut(), 0, 0);
    let answer = timeout(CALL_TIMEOUT, api.status(request)).await;
    Ok(answer.context("the node does not answer")??.into_inner())
}
