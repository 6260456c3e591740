//! Implements openraft's network interface. openraft can create several clients ([`RaftClient`])
//! for the same member, each for a different purpose. These clients share their connections.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use sched_proto::peer::{AppendReply, AppendRequest, Route};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::pace::Pace;
use super::peers::{PeerConnections, Peers};
use super::wire::{RpcError, status_to_rpc_error, unreachable_error};
use super::{append, snapshot, wire};
use crate::machine::{Snapshot, SnapshotData};
use crate::role::Metrics;
use crate::timers::ElectionTimers;
use crate::types::{MemberInfo, TypeConfig, Vote};

/// Creates network clients. openraft uses a separate client for each member, and for each purpose
/// for which it contacts that member.
#[derive(Clone)]
pub(crate) struct ClientFactory {
    pub(crate) timers: Arc<ElectionTimers>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) counters: Arc<Mutex<Metrics>>,
    /// Index of the last entry of this node's log.
    pub(crate) log_end: watch::Receiver<u64>,
    pub(crate) pace: Arc<Pace>,
    /// Cancels the append streams at shutdown. Otherwise openraft would wait for outstanding
    /// replies, and keep the log open meanwhile.
    pub(crate) stop: CancellationToken,
}

/// The network client for one member.
pub(crate) struct RaftClient {
    shared: ClientFactory,
    target: u64,
    addresses: MemberInfo,
    heartbeat: bool,
    /// The stream of heartbeats, while it is open and no reply is outstanding.
    stream: Mutex<Option<(mpsc::Sender<AppendRequest>, Streaming<AppendReply>)>>,
}

impl ClientFactory {
    pub(crate) fn create_client(
        &self,
        target: u64,
        addresses: &MemberInfo,
        heartbeat: bool,
    ) -> RaftClient {
        RaftClient {
            shared: self.clone(),
            target,
            addresses: addresses.clone(),
            heartbeat,
            stream: Mutex::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, addresses: &MemberInfo) -> RaftClient {
        self.create_client(target, addresses, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, addresses: &MemberInfo) -> RaftClient {
        self.create_client(target, addresses, true)
    }
}

impl RaftClient {
    /// Returns the current connections to the target member, and the routing header. They are
    /// looked up on every call, because the member's address may have changed since this client was
    /// created.
    fn peer_and_route(&self) -> Result<(PeerConnections, Route), RpcError> {
        let route = self.shared.peers.route(self.target);
        let route =
            route.ok_or_else(|| unreachable_error("this node belongs to no cluster yet"))?;
        let peer = match self.shared.peers.get(self.target) {
            Some(peer) => peer,
            None => self
                .shared
                .peers
                .connect(self.target, &self.addresses)
                .map_err(unreachable_error)?,
        };
        Ok((peer, route))
    }

    /// Waits up to `limit` for a call to finish, and records whether the member rejected the call.
    async fn call_with_timeout<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RpcError> {
        match tokio::time::timeout(limit, request).await {
            Ok(Ok(answer)) => {
                self.shared.peers.refusals.clear(self.target);
                Ok(answer)
            }
            Ok(Err(status)) => {
                if status.code() == Code::FailedPrecondition {
                    self.shared.counters.lock().refused_by_peers += 1;
                    self.shared.peers.refusals.record(
                        self.target,
                        &self.addresses.peer_address,
                        status.message(),
                    );
                }
                Err(status_to_rpc_error(&status))
            }
            Err(_) => Err(self.timeout_error(action, limit)),
        }
    }

    fn timeout_error(&self, action: RPCTypes, timeout: Duration) -> RpcError {
        RPCError::Timeout(Timeout {
            action,
            id: self.shared.peers.local_node_id(),
            target: self.target,
            timeout,
        })
    }

    /// Sends one append on the control connection.
    async fn append_once(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        limit: Duration,
    ) -> Result<wire::StreamAppendResult, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        self.shared.counters.lock().pings_sent += 1;
        // A failure or timeout drops the stream, so that a late reply is never taken for that of a
        // newer heartbeat.
        let open = self.stream.lock().take();
        let reply = self.call_with_timeout(RPCTypes::AppendEntries, limit, async {
            let ended = || Status::unavailable("the stream of heartbeats has ended");
            let (requests, mut replies) = if let Some((requests, replies)) = open {
                requests
                    .try_send(wire::encode_append_request(None, &request))
                    .map_err(|_| ended())?;
                (requests, replies)
            } else {
                let (requests, others) = mpsc::channel(1);
                let first = stream::iter([wire::encode_append_request(Some(route), &request)]);
                (
                    requests,
                    peer.control
                        .append(first.chain(ReceiverStream::new(others)))
                        .await?
                        .into_inner(),
                )
            };
            let reply = replies.message().await?.ok_or_else(ended)?;
            *self.stream.lock() = Some((requests, replies));
            Ok(reply)
        });
        let last = request.entries.last().map(|entry| entry.id()).or(request.prev_log_id);
        let result = wire::decode_append_reply(reply.await?, request.prev_log_id, last)
            .map_err(|e| status_to_rpc_error(&e))?;
        self.shared.peers.check_append_result(self.target, request.vote.leader_id().term, result)
    }
}

impl Peers {
    /// Checks a member's reply to an append, and normally returns it unchanged. If the member lacks
    /// an entry that it has already acknowledged to this leader, returns an "unreachable" error
    /// instead.
    fn check_append_result(
        &self,
        member: u64,
        term: u64,
        result: wire::StreamAppendResult,
    ) -> Result<wire::StreamAppendResult, RpcError> {
        match &result {
            Ok(matched) => self.acked.record(member, term, *matched),
            Err(AppendError::Conflict { log_id: lacking, .. })
                if self.acked.has_lost_acked_entry(member, term, *lacking) =>
            {
                let index = lacking.index();
                tracing::error!(
                    member,
                    index,
                    "a member lost log entries that it had acknowledged, its data folder was \
                     restored or copied; replace the node"
                );
                return Err(unreachable_error(format!(
                    "its log went backwards, it lacks entry {index}"
                )));
            }
            Err(_) => {}
        }
        Ok(result)
    }
}

impl RaftNetworkV2<TypeConfig> for RaftClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<wire::StreamAppendResult, RpcError> {
        self.append_once(request, option.hard_ttl()).await
    }

    /// Sends heartbeats one at a time on the control connection, and entries as one long stream on
    /// the log connection.
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<wire::StreamAppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if !self.heartbeat {
                let (peer, route) = self.peer_and_route()?;
                let limit = |limit| self.timeout_error(RPCTypes::AppendEntries, limit);
                // Remember the term from the outgoing appends, to check the replies. A single value
                // is enough, because all appends on a stream come from the same leader.
                let term = Arc::new(AtomicU64::new(0));
                let seen = term.clone();
                let counters = self.shared.counters.clone();
                let input = input.inspect(move |request: &AppendEntriesRequest<TypeConfig>| {
                    counters.lock().appends_sent += 1;
                    seen.store(request.vote.leader_id().term, Ordering::Relaxed);
                });
                let open = append::open_stream(
                    peer.log,
                    route,
                    input,
                    self.shared.log_end.clone(),
                    self.shared.pace.clone(),
                    limit,
                );
                let opened = self.shared.stop.run_until_cancelled(open).await;
                let exchange = opened.ok_or_else(|| unreachable_error("this node stops"))??;
                let peers = self.shared.peers.clone();
                let target = self.target;
                let replies = exchange.map(move |reply| {
                    peers.check_append_result(target, term.load(Ordering::Relaxed), reply?)
                });
                let replies: BoxStream<'s, _> =
                    Box::pin(replies.take_until(self.shared.stop.cancelled()));
                return Ok(replies);
            }
            if self.shared.timers.is_withholding_heartbeats() {
                return Err(unreachable_error(
                    "no quorum answers, so the followers may elect another leader",
                ));
            }
            let limit = self.shared.timers.heartbeat_timeout();
            let first = futures::StreamExt::next(&mut input).await;
            let answer = match first {
                Some(request) => Some(self.append_once(request, limit).await?),
                None => None,
            };
            let replies: BoxStream<'s, _> = Box::pin(stream::iter(answer.map(Ok)));
            Ok(replies)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        let wire = wire::encode_vote_request(route, &request);
        let call = async { wire::decode_vote_reply(&peer.control.vote(wire).await?.into_inner()) };
        self.call_with_timeout(RPCTypes::Vote, option.hard_ttl(), call).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        let wire = wire::encode_vote_request(route, &request);
        let call =
            async { wire::decode_vote_reply(&peer.control.pre_vote(wire).await?.into_inner()) };
        self.call_with_timeout(RPCTypes::Vote, option.hard_ttl(), call).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        self.shared.pace.spares.suspend();
        let wire = wire::encode_transfer_request(route, &request);
        let call = async { peer.control.transfer_leader(wire).await.map(|_| Ok(())) };
        // Double the timeout, because the receiver may wait up to one election timeout for missing
        // log entries before it replies.
        self.call_with_timeout(RPCTypes::TransferLeader, option.hard_ttl() * 2, call).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (peer, route) = self.peer_and_route()?;
        let SnapshotData::Stored(reader) = snapshot.snapshot else {
            return Err(NetworkError::from_string("only a stored snapshot can be sent").into());
        };
        let timeout = |limit| self.timeout_error(RPCTypes::InstallSnapshot, limit);
        let sent = snapshot::send(peer.bulk, route, &vote, reader, timeout);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            reply = sent => {
                // Log the error, because openraft retries silently. The cause can be a damaged file
                // on this node, or a full disk on the receiver.
                let vote = reply.inspect_err(|error| {
                    if self.shared.peers.unsent_snapshots.should_log(self.target) {
                        tracing::warn!(member = self.target, %error, "snapshot not sent, retrying");
                    }
                })?;
                Ok(SnapshotResponse::new(vote))
            }
        }
    }
}
