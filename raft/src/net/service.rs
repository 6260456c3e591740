//! The gRPC service that other nodes (peers) call. It checks the sender and the intended receiver
//! of every request. Invalid input ends only the request or stream that carried it.
//!
//! A *route* is the header of a message: it names the cluster, the sender and the receiver. On a
//! stream, only the first message has one. The route is compared with this node, and its sender
//! with the certificate of the connection (see [`super::senders`]).
//!
//! A leader has two streams of appends to each follower. `append_stream` carries the log entries.
//! `append` carries the heartbeats, on another connection, so that they never wait behind entries.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{Stream, StreamExt, future, stream};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use sched_core::text::hex;
use sched_proto::peer::snapshot_part::Part;
use sched_proto::peer::{
    self, AppendReply, AppendRequest, CompareReply, CompareRequest, HelloReply, HelloRequest,
    JoinReply, JoinRequest, ReadIndexReply, ReadIndexRequest, Route, SnapshotPart, SnapshotReply,
    TransferLeaderReply, TransferLeaderRequest, VoteReply, VoteRequest,
};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::senders::{check_member, check_sender, request_remote};
use super::{CALL_TIMEOUT, snapshot, stopping, wire};
use crate::core::{RaftGroup, not_leader_reply};
use crate::error::ProposeError;
use crate::log::UNAPPLIED_BYTES_MAX;
use crate::machine::{Snapshot, SnapshotData, to_snapshot_meta};
use crate::membership::bootstrap::current_agreement;
use crate::membership::join::{self, ANY_NODE};
use crate::transport::RemoteEnd;
use crate::types::{LogId, TypeConfig, Vote};
use crate::{election, forks, reads};

/// The peer service of one replica. It holds only a weak reference to the Raft group, so that a
/// connection does not keep a stopped replica's data folder in use.
#[derive(Clone)]
pub(crate) struct Service {
    core: Weak<RaftGroup>,
    /// Allows one incoming snapshot at a time, as each needs disk space for a full copy.
    receiving: Arc<Semaphore>,
}

/// Advice that is added to the error when a message reaches the wrong node. The advice blames
/// neither the sender nor the receiver, because only an operator can tell which node is
/// misconfigured.
const WRONG_NODE_ADVICE: &str = "one of the two nodes was started with the data folder or \
                                 address of another: stop it, and start it with its own folder, \
                                 or with an empty one and --join";

/// Maximum time that the reply to a heartbeat waits for this node's disk.
const HEARTBEAT_DISK_WAIT_MAX: Duration = Duration::from_millis(10);

type Replies = Pin<Box<dyn Stream<Item = Result<AppendReply, Status>> + Send>>;

impl Service {
    pub(crate) fn new(core: &Arc<RaftGroup>) -> Self {
        Self { core: Arc::downgrade(core), receiving: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the replica and the message of a request, after checking the route and the sender of
    /// the message.
    fn accept<T>(
        &self,
        request: Request<T>,
        route: fn(&T) -> &Option<Route>,
    ) -> Result<(Arc<RaftGroup>, T), Status> {
        let core = self.core()?;
        let remote = request_remote(&request)?;
        check_route_and_sender(&core, &remote, route(request.get_ref()).as_ref())?;
        Ok((core, request.into_inner()))
    }

    fn core(&self) -> Result<Arc<RaftGroup>, Status> {
        let core = self.core.upgrade().filter(|core| !core.stop.is_cancelled());
        core.ok_or_else(stopping)
    }
}

/// Checks that a message is for this node, and comes from a node that may send it.
fn check_route_and_sender(
    core: &RaftGroup,
    remote: &RemoteEnd,
    route: Option<&Route>,
) -> Result<(), Status> {
    let route = check_receiver(core, route)?;
    check_member(core, remote, route.from)
}

/// Like [`check_route`], but also refuses a sender whose history has forked from this node's.
/// Counts and logs a refusal.
fn check_receiver<'a>(core: &RaftGroup, route: Option<&'a Route>) -> Result<&'a Route, Status> {
    let checked = check_route(core, route).and_then(|route| {
        forks::check_lineage(core, route)?;
        Ok(route)
    });
    if let Err(status) = &checked {
        core.board.counters.lock().peer_refused += 1;
        let from = route.map_or(0, |route| route.from);
        if core.refusal_log.should_log(from) {
            tracing::warn!(
                node = core.node,
                from,
                why = status.message(),
                "a peer's message was refused"
            );
        }
    }
    checked
}

/// Checks that a message is for this node and comes from another node of its cluster.
fn check_route<'a>(core: &RaftGroup, route: Option<&'a Route>) -> Result<&'a Route, Status> {
    let node = core.node;
    let Some(route) = route else {
        return Err(Status::failed_precondition("the route is missing"));
    };
    let Some(cluster) = core.peers.cluster() else {
        return Err(Status::failed_precondition("this node belongs to no cluster yet"));
    };

    if route.cluster != cluster[..] {
        // Show only 16 bytes, the length of a valid cluster id, because the sender may have sent
        // arbitrary data.
        let sender_cluster = hex(route.cluster.get(..16).unwrap_or(&route.cluster));
        let own_cluster = hex(&cluster);
        let sender = route.from;
        return Err(Status::failed_precondition(format!(
            "this is node {node} of cluster {own_cluster}, the message comes from node {sender} \
             of cluster {sender_cluster}; {WRONG_NODE_ADVICE}"
        )));
    }

    if route.to != node {
        let message = format!("this is node {node}, not {}; {WRONG_NODE_ADVICE}", route.to);
        return Err(Status::failed_precondition(message));
    }
    if route.from == node {
        return Err(Status::failed_precondition(format!("node {node} sent a message to itself")));
    }
    Ok(route)
}

fn fatal_status(error: &Fatal<TypeConfig>) -> Status {
    Status::unavailable(format!("consensus has stopped on this node: {error}"))
}

#[tonic::async_trait]
impl peer::peer_server::Peer for Service {
    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let core = self.core()?;
        let request = request.into_inner();
        if request.to != ANY_NODE && request.to != core.node {
            let message = format!("this is node {}, not {}", core.node, request.to);
            return Err(Status::failed_precondition(message));
        }

        let mut initial_cluster = core.options.initial_cluster.clone();
        initial_cluster.sort();
        let cluster = core.peers.cluster().map(|id| id.to_vec());
        let agreed_cluster =
            current_agreement(&core).map(|agreement| agreement.cluster_id().to_vec());

        Ok(Response::new(HelloReply {
            node: core.node,
            cluster: cluster.unwrap_or_default().into(),
            agreed: agreed_cluster.unwrap_or_default().into(),
            initial_cluster,
            client_address: core.options.client_advertise.clone(),
            name: core.options.name.clone(),
            key: core.options.network.public_key_hash().0.to_vec().into(),
        }))
    }

    type AppendStreamStream = Replies;

    async fn append_stream(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let core = self.core()?;
        let remote = request_remote(&request)?;
        let replies = append_stream(core, remote, request.into_inner()).await;
        Ok(Response::new(replies))
    }

    type AppendStream = Replies;

    /// Answers a stream of heartbeats, one at a time.
    async fn append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Replies>, Status> {
        let core = self.core()?;
        let remote = request_remote(&request)?;
        let mut inbound = request.into_inner();

        // The first message names the sender. If there is none, the default is refused because it
        // has no route.
        let first = match timeout(CALL_TIMEOUT, inbound.message()).await {
            Ok(message) => message?.unwrap_or_default(),
            Err(_) => AppendRequest::default(),
        };
        let from = check_receiver(&core, first.route.as_ref())?.from;

        let mut heartbeats =
            HeartbeatStream { service: self.clone(), remote, from, accepted: None };
        let first_reply = heartbeats.answer(first).await?;

        let state = (inbound, heartbeats);
        let later_replies = stream::try_unfold(state, |(mut inbound, mut heartbeats)| async move {
            let Some(request) = inbound.message().await? else { return Ok(None) };
            let reply = heartbeats.answer(request).await?;
            Ok(Some((reply, (inbound, heartbeats))))
        });

        let stopped = core.stop.clone().cancelled_owned();
        let replies = stream::iter([Ok(first_reply)]).chain(later_replies).take_until(stopped);
        Ok(Response::new(Box::pin(replies)))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let (core, request) = self.accept(request, |request| &request.route)?;
        let is_transfer = request.transfer;
        let mut request = wire::decode_vote_request(&request)?;

        // While the leader's lease lasts, only the successor in a transfer can get a vote.
        let is_within_lease = !is_transfer && core.timers.has_leader();
        let is_acceptable = election::is_acceptable_candidate(&core, request.last_log_id)
            && core.forks.may_vote_in(request.vote.leader_id().term);
        if is_within_lease || !is_acceptable {
            let denial = election::denied_vote_response(&core);
            return Ok(Response::new(wire::encode_vote_reply(&denial)));
        }

        // Mark the request as a leadership transfer, so that openraft ignores its own leader lease,
        // which is longer than the lease checked above. The mark has no other effect.
        request.leadership_transfer_from = core.timers.vote();
        let reply = core
            .raft
            .vote(request)
            .await
            .map_err(|error| Status::unavailable(format!("consensus: {error}")))?;
        Ok(Response::new(wire::encode_vote_reply(&reply)))
    }

    async fn pre_vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let (core, request) = self.accept(request, |request| &request.route)?;
        let request = wire::decode_vote_request(&request)?;
        let reply = election::answer_pre_vote(&core, &request).await;
        Ok(Response::new(wire::encode_vote_reply(&reply)))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        let (core, request) = self.accept(request, |request| &request.route)?;
        let request = wire::decode_transfer_request(&request)?;

        match core.raft.handle_transfer_leader(request).await {
            Ok(Ok(_)) => Ok(Response::new(TransferLeaderReply {})),
            Ok(Err(refusal)) => Err(Status::aborted(refusal.to_string())),
            Err(error) => Err(fatal_status(&error)),
        }
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<SnapshotReply>, Status> {
        let core = self.core()?;
        let remote = request_remote(&request)?;
        let Ok(_permit) = self.receiving.clone().try_acquire_owned() else {
            return Err(Status::resource_exhausted("another snapshot is being received"));
        };

        let mut inbound = request.into_inner();
        tokio::select! {
            reply = receive_snapshot(&core, &remote, &mut inbound) => reply.map(Response::new),
            () = core.stop.cancelled() => Err(stopping()),
        }
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexReply>, Status> {
        use peer::read_index_reply::Outcome;

        let (core, request) = self.accept(request, |request| &request.route)?;

        // The follower waits for entries and commits, so stop holding them back.
        core.factory.pace.spares.suspend();
        if request.has_watcher {
            core.factory.pace.record_follower_watcher();
            core.queue.flush();
        }

        let outcome = match reads::read_index_for_peer(&core).await {
            Ok(index) => {
                // The term need not be exact. Only the index matters, because all nodes apply the
                // same entries up to a committed index.
                let last =
                    index.map(|index| peer::Position { term: core.roles.borrow().term, index });
                Outcome::Read(peer::Accepted { last })
            }
            Err(ProposeError::NotLeader { leader }) => {
                Outcome::NotLeader(not_leader_reply(&core, leader))
            }
            Err(ProposeError::Overloaded { .. }) => {
                return Err(Status::resource_exhausted("too many reads wait"));
            }
            Err(_) => return Err(stopping()),
        };
        Ok(Response::new(ReadIndexReply { outcome: Some(outcome) }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let core = self.core()?;
        let remote = request_remote(&request)?;
        let request = request.into_inner();

        let route = check_receiver(&core, request.route.as_ref())?;
        // The sender need not be a member, because a removed node uses this method to ask whether
        // it is still a member.
        let sender = check_sender(&core, &remote, route.from)?;

        let reply = join::handle_request(&core, &sender, &request).await;
        Ok(Response::new(reply))
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<CompareReply>, Status> {
        let core = self.core()?;
        let remote = request_remote(&request)?;
        let request = request.into_inner();

        let route = check_route(&core, request.route.as_ref())?;
        check_member(&core, &remote, route.from)?;

        let lineage = wire::decode_lineage(route)?;
        let committed = request.committed.as_ref().map(wire::decode_log_id);
        Ok(Response::new(forks::answer_comparison(&core, route.from, lineage, committed).await))
    }
}

/// The follower's end of a stream of heartbeats.
struct HeartbeatStream {
    service: Service,
    remote: RemoteEnd,
    from: u64,
    /// The last heartbeat that openraft has accepted.
    accepted: Option<Heartbeat>,
}

/// The content of an append without entries.
#[derive(Clone, Copy, PartialEq)]
struct Heartbeat {
    leader: Vote,
    previous: Option<LogId>,
    committed: Option<LogId>,
}

impl HeartbeatStream {
    /// Returns the reply to one message. A heartbeat from the accepted leader is acknowledged
    /// without openraft if it repeats the previous heartbeat, or if openraft is slow.
    async fn answer(&mut self, request: AppendRequest) -> Result<AppendReply, Status> {
        let core = self.service.core()?;
        // Check membership for every message, because the sender may be removed from the cluster
        // while the stream is open.
        check_member(&core, &self.remote, self.from)?;

        let append = wire::decode_append_request(request)?;
        forks::check_append(&core, &append)?;
        core.leader_contacts.fetch_add(1, Ordering::Relaxed);
        core.timers.record_leader_contact(&append.vote);

        let leader = append.vote;
        let previous = append.prev_log_id;
        let is_heartbeat = append.entries.is_empty();
        let heartbeat = Heartbeat { leader, previous, committed: append.leader_commit };

        // Tell the leader of a stall. openraft is not asked, because it may wait for the disk.
        if let Some(stall) = core.stall() {
            let can_acknowledge = is_heartbeat && core.timers.is_following(&leader);
            let mut reply = if can_acknowledge {
                wire::encode_append_reply(&Ok(previous))
            } else {
                AppendReply::default()
            };
            reply.set_stall(wire::encode_stall(stall));
            return Ok(reply);
        }

        // An idle leader repeats the same heartbeat, which tells openraft nothing new.
        if is_heartbeat && self.accepted == Some(heartbeat) && core.timers.is_following(&leader) {
            return Ok(wire::encode_append_reply(&Ok(previous)));
        }

        // Pass the request to openraft as a stream with one item, because only its stream API
        // reports the position of a log conflict.
        let replies = core.stream_append(stream::iter([append])).await;
        let mut replies = std::pin::pin!(replies);
        let mut reply = timeout(HEARTBEAT_DISK_WAIT_MAX, replies.next()).await;
        if reply.is_err() {
            // Answer the heartbeat here, because openraft does not reply while it waits for the
            // disk. This is safe, because the reply claims only two things: this node has voted for
            // no other leader, and it has an entry that it already acknowledged.
            if is_heartbeat && core.timers.is_following(&leader) {
                return Ok(wire::encode_append_reply(&Ok(previous)));
            }
            reply = timeout(CALL_TIMEOUT, replies.next()).await;
        }

        let result = match reply {
            Ok(Some(Ok(result))) => result,
            Ok(Some(Err(error))) => return Err(fatal_status(&error)),
            Ok(None) => return Err(Status::unavailable("consensus has stopped")),
            Err(_) => return Err(Status::deadline_exceeded("the append was not written in time")),
        };
        self.accepted = if is_heartbeat && result.is_ok() { Some(heartbeat) } else { None };
        Ok(wire::encode_append_reply(&result))
    }
}

/// Passes a stream of appends to openraft and returns its replies. Ends at the first invalid
/// message.
async fn append_stream(
    core: Arc<RaftGroup>,
    remote: RemoteEnd,
    inbound: Streaming<AppendRequest>,
) -> Replies {
    let failure = Arc::new(Mutex::new(None));
    let appends = checked_appends(Arc::downgrade(&core), remote, inbound, failure.clone());
    let replies = core.stream_append(appends).await.map(|reply| match reply {
        Ok(result) => Ok(wire::encode_append_reply(&result)),
        Err(error) => Err(fatal_status(&error)),
    });

    // If an error has ended the appends, it follows the last reply.
    let final_error = stream::once(async move { failure.lock().take() })
        .filter_map(|status| future::ready(status.map(Err)));

    let stopped = core.stop.clone().cancelled_owned();
    Box::pin(replies.chain(final_error).take_until(stopped))
}

/// Returns the append requests of `inbound`, up to the first error. That error is stored in
/// `failure`, because openraft takes a stream without errors.
fn checked_appends(
    core: Weak<RaftGroup>,
    remote: RemoteEnd,
    inbound: Streaming<AppendRequest>,
    failure: Arc<Mutex<Option<Status>>>,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    stream::unfold((inbound, None), move |(mut inbound, mut sender)| {
        let core = core.clone();
        let remote = remote.clone();
        let failure = failure.clone();
        async move {
            match next_append(&core, &remote, &mut inbound, &mut sender).await {
                Ok(append) => append.map(|append| (append, (inbound, sender))),
                Err(status) => {
                    *failure.lock() = Some(status);
                    None
                }
            }
        }
    })
}

/// Returns the next append request from the stream. Only the stream's first message identifies the
/// sending node, so this function saves that node's id in `sender` for the later messages.
async fn next_append(
    core: &Weak<RaftGroup>,
    remote: &RemoteEnd,
    inbound: &mut Streaming<AppendRequest>,
    sender: &mut Option<u64>,
) -> Result<Option<AppendEntriesRequest<TypeConfig>>, Status> {
    let Some(request) = inbound.message().await? else {
        return Ok(None);
    };
    let core = core.upgrade().ok_or_else(stopping)?;

    let from = match *sender {
        Some(from) => from,
        None => check_receiver(&core, request.route.as_ref())?.from,
    };
    // Check membership for every message, because the sender may be removed from the cluster while
    // the stream is open.
    check_member(&core, remote, from)?;
    *sender = Some(from);

    let append = wire::decode_append_request(request)?;
    forks::check_append(&core, &append)?;
    core.leader_contacts.fetch_add(1, Ordering::Relaxed);
    core.timers.record_leader_contact(&append.vote);

    wait_for_apply(&core).await?;
    Ok(Some(append))
}

/// Waits until at most [`UNAPPLIED_BYTES_MAX`] bytes of committed entries are left to apply.
/// Uncommitted entries do not count, because committing them may require this node to process the
/// next append request first.
async fn wait_for_apply(core: &RaftGroup) -> Result<(), Status> {
    let sizes = core.log.sizes();
    let mut applied = core.board.applied.subscribe();
    let committed = core.log_store.committed().map_or(0, |position| position.index);

    let has_room = applied.wait_for(|position| {
        sizes.bytes_after(position.index) <= sizes.bytes_after(committed) + UNAPPLIED_BYTES_MAX
    });
    match core.stop.run_until_cancelled(timeout(CALL_TIMEOUT, has_room)).await {
        Some(Ok(Ok(_))) => Ok(()),
        _ => Err(Status::unavailable("earlier entries are not applied yet")),
    }
}

/// Receives and installs a snapshot, and replies with this node's vote.
async fn receive_snapshot(
    core: &RaftGroup,
    remote: &RemoteEnd,
    inbound: &mut Streaming<SnapshotPart>,
) -> Result<SnapshotReply, Status> {
    let Some(Part::Head(head)) = snapshot::next_part(inbound).await? else {
        return Err(Status::invalid_argument("a snapshot must begin with its head"));
    };
    check_route_and_sender(core, remote, head.route.as_ref())?;

    let vote = wire::decode_ballot(head.ballot.as_ref())?;
    let own_vote = core.raft.server_metrics().borrow_watched().vote;
    if own_vote > vote {
        // The sender is an outdated leader. Reply with the newer vote now, so that it does not send
        // the whole snapshot in vain.
        return Ok(SnapshotReply { ballot: Some(wire::encode_ballot(&own_vote)) });
    }

    let manifest = snapshot::decode_manifest(&head)?;
    let meta = to_snapshot_meta(&manifest.applied).map_err(Status::invalid_argument)?;
    tracing::info!(
        node = core.node,
        snapshot = %manifest.id,
        bytes = manifest.total_bytes(),
        "receiving a snapshot"
    );
    let received = snapshot::receive(&core.snapshots, manifest, inbound).await?;

    let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(received) };
    let response = core
        .raft
        .install_full_snapshot(vote, snapshot)
        .await
        .map_err(|error| fatal_status(&error))?;
    Ok(SnapshotReply { ballot: Some(wire::encode_ballot(&response.vote)) })
}
