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
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use sched_proto::peer::{AppendReply, AppendRequest, Route};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::pace::Pace;
use super::peers::{Client, PeerConnections, Peers};
use super::wire::{RpcError, status_to_rpc_error, unreachable_error};
use super::{append, snapshot, wire};
use crate::machine::{Snapshot, SnapshotData};
use crate::role::Metrics;
use crate::timers::ElectionTimers;
use crate::types::{MemberInfo, TypeConfig, Vote};

/// Both directions of an open stream of heartbeats.
type HeartbeatChannel = (mpsc::Sender<AppendRequest>, Streaming<AppendReply>);

/// A member's replies to a stream of appends.
type AppendResults<'s> = BoxStream<'s, Result<wire::StreamAppendResult, RpcError>>;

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
    is_for_heartbeats: bool,
    /// The stream of heartbeats, while it is open and no reply is outstanding.
    stream: Mutex<Option<HeartbeatChannel>>,
}

impl ClientFactory {
    pub(crate) fn create_client(&self, target: u64, addresses: &MemberInfo) -> RaftClient {
        RaftClient {
            shared: self.clone(),
            target,
            addresses: addresses.clone(),
            is_for_heartbeats: false,
            stream: Mutex::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, addresses: &MemberInfo) -> RaftClient {
        self.create_client(target, addresses)
    }

    async fn new_heartbeat_client(&mut self, target: u64, addresses: &MemberInfo) -> RaftClient {
        RaftClient { is_for_heartbeats: true, ..self.create_client(target, addresses) }
    }
}

impl RaftClient {
    /// Returns the current connections to the target member, and the routing header. They are
    /// looked up on every call, because the member's address may have changed since this client was
    /// created.
    fn peer_and_route(&self) -> Result<(PeerConnections, Route), RpcError> {
        let peers = &self.shared.peers;
        let Some(route) = peers.route(self.target) else {
            return Err(unreachable_error("this node belongs to no cluster yet"));
        };

        let peer = match peers.get(self.target) {
            Some(peer) => peer,
            None => peers.connect(self.target, &self.addresses).map_err(unreachable_error)?,
        };
        Ok((peer, route))
    }

    /// Waits up to `limit` for a reply, and records whether the member rejected the request.
    async fn call_with_timeout<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RpcError> {
        match tokio::time::timeout(limit, request).await {
            Ok(Ok(reply)) => {
                self.shared.peers.refusals.clear(self.target);
                Ok(reply)
            }
            Ok(Err(status)) => {
                if status.code() == Code::FailedPrecondition {
                    self.shared.counters.lock().refused_by_peers += 1;
                    let address = &self.addresses.peer_address;
                    self.shared.peers.refusals.record(self.target, address, status.message());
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
        let channel = self.stream.lock().take();
        let exchange = self.exchange_heartbeat(channel, &mut peer.control, route, &request);
        let reply = self.call_with_timeout(RPCTypes::AppendEntries, limit, exchange).await?;
        if let Some(stall) = wire::decode_stall(reply.stall()) {
            self.shared.peers.stalls.record(self.target, stall);
        }

        let last = request.entries.last().map(|entry| entry.id()).or(request.prev_log_id);
        let result = wire::decode_append_reply(reply, request.prev_log_id, last)
            .map_err(|status| status_to_rpc_error(&status))?;
        self.shared.peers.acked.record_reply(self.target, request.vote.leader_id().term, &result);
        Ok(result)
    }

    /// Sends `request` on the open `channel`, or on a new stream, and waits for the reply. After a
    /// reply, the stream is kept for the next heartbeat.
    async fn exchange_heartbeat(
        &self,
        channel: Option<HeartbeatChannel>,
        client: &mut Client,
        route: Route,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendReply, Status> {
        let ended = || Status::unavailable("the stream of heartbeats has ended");

        let (requests, mut replies) = match channel {
            Some((requests, replies)) => {
                let message = wire::encode_append_request(None, request);
                requests.try_send(message).map_err(|_| ended())?;
                (requests, replies)
            }
            None => {
                // Only the first message of a stream carries the route.
                let (requests, later_messages) = mpsc::channel(1);
                let first = wire::encode_append_request(Some(route), request);
                let messages = stream::iter([first]).chain(ReceiverStream::new(later_messages));
                let replies = client.append(messages).await?.into_inner();
                (requests, replies)
            }
        };

        let reply = replies.message().await?.ok_or_else(ended)?;
        *self.stream.lock() = Some((requests, replies));
        Ok(reply)
    }

    /// Sends the first heartbeat of `input`, and returns a stream with only its reply.
    async fn send_heartbeat<S>(&self, mut input: S) -> Result<AppendResults<'_>, RpcError>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.shared.timers.is_withholding_heartbeats() {
            return Err(unreachable_error(
                "this leader makes way, so that the followers may elect another one",
            ));
        }

        let limit = self.shared.timers.heartbeat_timeout();
        let first = input.next().await;
        let reply = match first {
            Some(request) => Some(self.append_once(request, limit).await?),
            None => None,
        };

        let replies: AppendResults<'_> = Box::pin(stream::iter(reply.map(Ok)));
        Ok(replies)
    }

    /// Sends the appends of `input` as one long stream on the log connection, and returns the
    /// replies. The stream ends when the replica stops.
    async fn stream_entries<S>(&self, input: S) -> Result<AppendResults<'_>, RpcError>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let (peer, route) = self.peer_and_route()?;

        // Remember the term from the outgoing appends, to check the replies. A single value is
        // enough, because all appends on a stream come from the same leader.
        let term = Arc::new(AtomicU64::new(0));
        let sent_term = term.clone();
        let counters = self.shared.counters.clone();
        let input = input.inspect(move |request: &AppendEntriesRequest<TypeConfig>| {
            counters.lock().appends_sent += 1;
            sent_term.store(request.vote.leader_id().term, Ordering::Relaxed);
        });

        let log_end = self.shared.log_end.clone();
        let pace = self.shared.pace.clone();
        let timeout_error = move |limit| self.timeout_error(RPCTypes::AppendEntries, limit);
        let open = append::open_stream(peer.log, route, input, log_end, pace, timeout_error);
        let opened = self.shared.stop.run_until_cancelled(open).await;
        let exchange = opened.ok_or_else(|| unreachable_error("this node stops"))??;

        let peers = self.shared.peers.clone();
        let target = self.target;
        let checked_replies = exchange.inspect(move |reply| {
            if let Ok(result) = reply {
                peers.acked.record_reply(target, term.load(Ordering::Relaxed), result);
            }
        });
        let stopped = self.shared.stop.cancelled();
        let replies: AppendResults<'_> = Box::pin(checked_replies.take_until(stopped));
        Ok(replies)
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
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.is_for_heartbeats {
            Box::pin(self.send_heartbeat(input))
        } else {
            Box::pin(self.stream_entries(input))
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        let message = wire::encode_vote_request(route, &request);

        let exchange = async {
            let reply = peer.control.vote(message).await?.into_inner();
            wire::decode_vote_reply(&reply)
        };
        self.call_with_timeout(RPCTypes::Vote, option.hard_ttl(), exchange).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        let message = wire::encode_vote_request(route, &request);

        let exchange = async {
            let reply = peer.control.pre_vote(message).await?.into_inner();
            wire::decode_vote_reply(&reply)
        };
        self.call_with_timeout(RPCTypes::Vote, option.hard_ttl(), exchange).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let (mut peer, route) = self.peer_and_route()?;
        self.shared.pace.spares.suspend();

        let message = wire::encode_transfer_request(route, &request);
        let exchange = async { peer.control.transfer_leader(message).await.map(|_| Ok(())) };
        // Double the timeout, because the receiver may wait up to one election timeout for missing
        // log entries before it replies.
        self.call_with_timeout(RPCTypes::TransferLeader, option.hard_ttl() * 2, exchange).await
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
        let transfer = snapshot::send(peer.bulk, route, &vote, reader, timeout);
        let result = tokio::select! {
            closed = cancel => return Err(closed.into()),
            result = transfer => result,
        };

        // Log the error, because openraft retries silently. The cause can be a damaged file on this
        // node, or a full disk on the receiver.
        if let Err(error) = &result
            && self.shared.peers.unsent_snapshots.should_log(self.target)
        {
            tracing::warn!(member = self.target, %error, "snapshot not sent, retrying");
        }

        let receiver_vote = result?;
        Ok(SnapshotResponse::new(receiver_vote))
    }
}
