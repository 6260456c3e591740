//! Reports the status of the cluster and its nodes. The request is forwarded to the leader. If the
//! leader does not reply, this node replies from its own state. The reply says whether a quorum
//! confirmed the status. A forwarded request carries the caller's token, so the leader decides what
//! the caller may see.

use std::sync::Arc;
use std::time::Duration;

use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;
use sched_core::tables::{self, SchedulerMetadata, View};
use sched_core::workers::session::serves_users;
use sched_proto::metadata::{
    CLIENT_ADDRESS_KEY, FORWARDED_FOR, UNCONFIRMED_READ, is_forwarded, set_forwarded_for,
};
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{
    ChangeMembersRequest, ComparePoint, LatenessBucket, Node, NodeRole, NodesReply, NodesRequest,
    ReplicaState, SchedulerState, StatusReply, StatusRequest,
};
use sched_raft::{ProposeError, Role};
use tokio::time::timeout;
use tonic::{Request, Status};

use super::members::{change_membership, wait_for_member_contact};
use super::problems;
use crate::api::{ApiContext, CallerApi};
use crate::health::{self, Finding, MemberHealth, Snapshot};
use crate::leader::cluster::health_snapshot;
use crate::shared::StopOnFault;
use crate::shared::connection_pool::Channel;
use crate::state;
use crate::status::ApiError;

/// The gRPC metadata keys that carry the caller's token and address. They are copied into forwarded
/// requests.
const CALLER_METADATA_KEYS: [&str; 2] = ["authorization", CLIENT_ADDRESS_KEY];

/// How long to wait for the leader's reply, or for a quorum to confirm a read. The wait is short,
/// so that this node still has time to reply from its own state if the wait fails.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Returns a client for the leader. Returns `None` if no other node is known to be the leader, or
/// if this request was already forwarded.
pub(crate) fn remote_leader_client(api: &CallerApi) -> Option<SchedulerClient<Channel>> {
    if is_forwarded(&api.headers) {
        return None;
    }
    let leader = api.remote_leader_address()?;
    Some(SchedulerClient::new(api.channels.get(&leader)?))
}

/// Builds a request to forward to another node. It copies the caller's token and address from the
/// incoming request, and marks the new request as forwarded.
pub(crate) fn forwarded_request<T>(api: &CallerApi, message: T) -> Request<T> {
    let mut request = Request::new(message);
    for name in CALLER_METADATA_KEYS {
        if let Some(value) = api.headers.get(name) {
            request.metadata_mut().insert(name, value.clone());
        }
    }

    let term = api.replica.watch_role().borrow().term;
    set_forwarded_for(request.metadata_mut(), api.replica.node().0, term);
    request
}

/// Sends the client on to another node if this one stands still. It has heard nothing since, and so
/// would blame the healthy nodes.
pub(super) fn refuse_if_stalled(api: &ApiContext) -> Result<(), Status> {
    match api.replica.stall() {
        Some(stall) => Err(crate::status::from_propose_error(&ProposeError::Stalled(stall))),
        None => Ok(()),
    }
}

pub(crate) async fn status(api: &CallerApi, _: StatusRequest) -> Result<StatusReply, Status> {
    let with_problems = true;
    read_status(api, with_problems).await
}

/// Returns the cluster's status from the first of these sources that applies:
///
/// 1. If the caller accepts stale data: this node's own state, unconfirmed.
/// 2. If the request comes from a client, and another node leads and replies in time: the leader's
///    status, with this node's own data added.
/// 3. If another node has sent the request to this follower: this node's own state, unconfirmed and
///    without problems.
/// 4. Otherwise: this node's own state, which is *confirmed* if a quorum answers in time. A node
///    that stands still fails instead.
///
/// Collecting the problems takes long, so this node does it only if `with_problems` is set.
async fn read_status(api: &CallerApi, with_problems: bool) -> Result<StatusReply, Status> {
    let mut is_for_client = true;
    let mut confirmed = false;
    if !api.headers.contains_key(UNCONFIRMED_READ) {
        if let Some(mut leader) = remote_leader_client(api) {
            let request = forwarded_request(api, StatusRequest {});
            if let Ok(Ok(reply)) = timeout(REPLY_TIMEOUT, leader.status(request)).await {
                return Ok(add_local_node_data(api, reply.into_inner()));
            }
        }

        // If another node forwarded the request to this follower, skip the quorum check, because
        // the forwarding node wants this follower's own view.
        is_for_client = !is_forwarded(&api.headers) || api.is_leading();
        if is_for_client {
            refuse_if_stalled(api)?;
            let barrier = timeout(REPLY_TIMEOUT, api.replica.read_barrier()).await;
            confirmed = matches!(barrier, Ok(Ok(())));
        }
        wait_for_member_contact(api).await;
    }

    let view = api.replica.view();
    let access = api.caller.authorize(&view, ApiMethod::Status)?;
    let mut reply = local_status(api, &view, &access, confirmed);
    if is_for_client && with_problems {
        problems::add_to_status(api, &mut reply, &view, &access).or_stop();
    }
    Ok(reply)
}

/// Adds this node's own data to the leader's reply.
fn add_local_node_data(api: &ApiContext, mut reply: StatusReply) -> StatusReply {
    let this_node = api.replica.node().0;
    reply.node = this_node;
    reply.version = env!("CARGO_PKG_VERSION").to_owned();
    reply.zone_data = api.zones.version().to_string();

    for node in reply.nodes.iter_mut().filter(|node| node.id == this_node) {
        node.reachable = true;
        node.disk_low = api.disk.is_low();
        node.disk_tight = api.disk.stays_tight();
        node.disk_spare_bytes = api.disk.spare_bytes(api.replica.written_log_bytes());
        node.worker_fault = api.worker_fault();
        node.zone_data = api.zones.version().to_string();
    }

    let local_findings = health::examine_member(&health_snapshot::this_node(api));

    // If no quorum confirmed the reply, make sure that the reply lists the missing quorum as a
    // problem. This is needed because a node that has just lost leadership sends an unconfirmed
    // reply without listing any problem.
    let quorum_error = problems::quorum_error(&reply);
    let quorum_finding = health::examine_quorum(&Snapshot { quorum_error, ..Snapshot::default() });

    let findings = local_findings.iter().chain(&quorum_finding);
    for problem in findings.filter_map(Finding::for_status) {
        if reply.problems.iter().all(|known| known.id != problem.id) {
            reply.problems.insert(0, problem);
        }
    }
    reply
}

/// Builds the status from this node's own state, without the problems.
fn local_status(
    api: &ApiContext,
    view: &impl View,
    access: &Access,
    confirmed: bool,
) -> StatusReply {
    let role = api.role();
    let meta = state::read_counters_and_flags(view).or_stop();
    let backup_workers = count_backup_workers(api, view);
    let state =
        if meta.shutdown.is_some() { SchedulerState::Shutdown } else { SchedulerState::Running };

    let term = api.leadership.term();
    let members = health_snapshot::members(api, term.as_deref());
    // Replicas compare hashes of their history at these points of the log. An unused point has the
    // index 0.
    let points = meta.compare.iter().filter(|point| point.index > 0);
    let compare =
        points.map(|point| ComparePoint { log_index: point.index, hash: point.hash }).collect();

    let reply = StatusReply {
        state: state.into(),
        shutdown_message: meta.shutdown.clone().unwrap_or_default(),
        leader: role.leader.as_ref().map(|leader| leader.node.0),
        term: role.term,
        nodes: members.into_iter().map(|health| member_to_wire(api, &role, health)).collect(),
        confirmed,
        node: api.replica.node().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        zone_data: api.zones.version().to_string(),
        cluster: api.cluster_id(),
        now_unix_ms: api.clock.now().as_millis(),
        workers: u32::try_from(meta.sessions.saturating_sub(backup_workers)).unwrap_or(u32::MAX),
        slots: u32::try_from(meta.slots).unwrap_or(u32::MAX),
        refuses_work: term.as_ref().is_some_and(|term| term.refuses_work()),
        clocks_apart: term.as_ref().is_some_and(|term| term.has_clock_skew()),
        state_unix_ms: meta.now.as_millis(),
        replica: Some(ReplicaState {
            level: meta.level,
            supported_level: SUPPORTED_FEATURE_LEVEL_MAX,
            compare,
        }),
        counts_hidden: !access.rights.namespaces.is_any(),
        ..StatusReply::default()
    };

    // The counts cover all namespaces, so only a caller with access to all namespaces gets them.
    if reply.counts_hidden { reply } else { with_counts(api, &meta, reply) }
}

/// Counts the nodes' built-in workers that only make backups. The leader asks each node for its
/// status all the time, so this must not read all sessions.
fn count_backup_workers(api: &ApiContext, view: &impl View) -> u64 {
    let only_makes_backups = |member: &sched_raft::Member| {
        let worker = format!("{}.node", member.name);
        let id = tables::read_record(view, &tables::Key::Worker(&worker)).or_stop();
        let session = id.and_then(|id| state::session(view, id).or_stop());
        session.is_some_and(|session| !serves_users(&session.queues))
    };
    api.replica.members().into_iter().filter(only_makes_backups).count() as u64
}

/// Adds the cluster's counts of tasks and runs to a status.
fn with_counts(api: &ApiContext, meta: &SchedulerMetadata, reply: StatusReply) -> StatusReply {
    let buckets = api.counters.lateness.buckets();
    let lateness =
        buckets.map(|(late_ms_max, runs)| LatenessBucket { late_ms_max, runs }).collect();

    StatusReply {
        spooled: meta.spool_len(),
        waiting: meta.waiting,
        ready: meta.ready,
        running: meta.running,
        failed: meta.failed,
        finished: meta.finished,
        delayed: meta.delayed,
        lost: meta.lost,
        missed: meta.missed,
        skipped: meta.skipped,
        stale_reports: meta.stale_reports,
        lateness,
        failing: meta.failing,
        paused: meta.paused,
        tasks: meta.tasks,
        ..reply
    }
}

pub(crate) async fn list_nodes(api: &CallerApi, _: NodesRequest) -> Result<NodesReply, Status> {
    let with_problems = false;
    let StatusReply { nodes, confirmed, .. } = read_status(api, with_problems).await?;
    Ok(NodesReply { nodes, confirmed })
}

/// Handles `ChangeMembers`.
pub(crate) async fn change_and_list(
    api: &CallerApi,
    request: ChangeMembersRequest,
) -> Result<NodesReply, ApiError> {
    change_membership(api, request).await?;

    // Remove the forwarding marker, so that `list_nodes` can ask the leader even if this request
    // was already forwarded once. The leader has the best information about the nodes, and after
    // the membership change another node may be the leader.
    let mut api = api.clone();
    Arc::make_mut(&mut api.headers).remove(FORWARDED_FOR);
    Ok(list_nodes(&api, NodesRequest {}).await?)
}

fn member_to_wire(api: &ApiContext, role: &Role, health: MemberHealth) -> Node {
    let member = health.member;
    let leads = role.leader.as_ref().is_some_and(|leader| leader.node == member.node);
    let is_this = member.node == api.replica.node();
    let node_role = if leads {
        NodeRole::Leader
    } else if !member.voter {
        NodeRole::Learner
    } else if is_this && role.leader.is_none() {
        NodeRole::Candidate
    } else {
        NodeRole::Follower
    };

    let log_bytes = api.replica.written_log_bytes();
    let disk_spare_bytes = if is_this { api.disk.spare_bytes(log_bytes) } else { None };

    Node {
        id: member.node.0,
        role: node_role.into(),
        client_address: member.client_address,
        peer_address: member.peer_address,
        reachable: is_this || member.reachable.unwrap_or(false),
        lag_entries: member.lag_entries,
        needs_snapshot: member.needs_snapshot,
        disk_low: health.disk_low,
        disk_tight: is_this && api.disk.stays_tight(),
        disk_spare_bytes,
        worker_fault: health.worker_fault,
        zone_data: health.zone_data.unwrap_or_default(),
        name: member.name,
        clock_ahead_ms: health.clock_ahead_ms,
    }
}
