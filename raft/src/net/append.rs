//! Streams log entries to one follower. Several append requests can be in flight, and their replies
//! arrive in order.
//!
//! A follower gets a new commit index at most once per [`COMMIT_DELAY`], and so applies many
//! entries together. When the commit index advances and there are no new entries, openraft produces
//! an empty append. Under load, this would double the number of messages. So openraft is asked for
//! its next append only when the log has new entries, or after the delay. A read on a follower is
//! not slowed by the delay, because the read's quorum round carries the commit index.
//!
//! To *announce* a commit index is to put it into an append. Until the next announcement is due,
//! appends with uncommitted entries repeat the index that was announced last.
//!
//! A *streak* is a series of appends with entries that follow each other within the batching delay
//! of [`Pace`]. After [`APPENDS_FOR_STEADY_LOAD_MIN`] of them, the load counts as *steady*, and two
//! more savings apply. The batching delay replaces `COMMIT_DELAY`. And a follower that the quorum
//! does not need, a [spare](super::spare) one, gets its entries in batches, unless a follower has
//! reported a watcher.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::AppendEntriesRequest;
use sched_proto::peer::{AppendReply, AppendRequest, Route};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::pace::Pace;
use super::peers::Client;
use super::wire::{RpcError, status_to_rpc_error};
use super::{DIAL_TIMEOUT, wire};
use crate::types::{LogId, TypeConfig};

/// Maximum number of appends in flight to one follower: enough to overlap round trips and syncs.
const IN_FLIGHT_MAX: usize = 32;

/// Maximum size of the entries in flight to one follower. Limits the memory that a slow follower
/// costs.
const IN_FLIGHT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How long to wait for a follower's reply to an append. After a timeout, the stream is reopened.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the leader delays sending a new commit index to a follower. Clients that watch for
/// changes through a follower see them with this extra delay.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// A follower gets the commit index after this many bytes of entries at the latest, so that a new
/// leader has little to apply.
const UNANNOUNCED_BYTES_MAX: usize = 256 * 1024;

/// The load counts as steady after this many appends whose gaps are below the delay of [`Pace`].
/// That delay then replaces `COMMIT_DELAY`, because the next append carries the commit index
/// anyway. Running a single task causes fewer appends than this.
const APPENDS_FOR_STEADY_LOAD_MIN: u32 = 8;

/// An append request that was sent and has not been answered yet.
struct InFlightAppend {
    /// The entry before the first one of this append.
    previous: Option<LogId>,
    /// The last entry of this append, or `previous` if it has none.
    last: Option<LogId>,
    bytes: usize,
    /// When the append was sent.
    at: Instant,
}

/// A commit index that was sent to the follower, and the time of that announcement.
#[derive(Clone, Copy)]
struct Announcement {
    committed: Option<LogId>,
    at: Instant,
}

/// A series of non-empty appends that were sent in quick succession.
struct Streak {
    appends: u32,
    last_sent_at: Instant,
}

/// The leader's end of a stream of appends to one follower.
struct AppendStream<S, R> {
    /// The source of append requests. It is `None` once openraft has no more requests for this
    /// stream.
    input: Option<S>,
    outbound: Option<mpsc::Sender<AppendRequest>>,
    inbound: R,
    in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: usize,

    /// Index of the last entry of this node's log.
    log_end: watch::Receiver<u64>,
    pace: Arc<Pace>,
    follower: u64,
    /// Whether the follower is [spare](super::spare), judged by its last acknowledgement of
    /// entries.
    is_spare: bool,

    /// Last entry that was sent.
    sent_end: Option<LogId>,
    /// The commit index that was last announced to the follower.
    announced: Option<Announcement>,
    /// Size of the entries that were sent since that announcement.
    unannounced_bytes: usize,
    streak: Streak,
    /// Time of the last reply.
    replied_at: Instant,
    ended: bool,
}

/// Opens a stream of append requests to a peer, and returns the peer's replies. If the peer is too
/// slow, `timeout` is called to create the error.
///
/// Polling the replies drives the stream. Dropping the returned value ends the stream and releases
/// `input` at once. openraft cannot open the next stream until `input` is released.
pub(crate) async fn open_stream<'s, S, T>(
    mut client: Client,
    route: Route,
    mut input: S,
    log_end: watch::Receiver<u64>,
    pace: Arc<Pace>,
    timeout: T,
) -> Result<
    impl Stream<Item = Result<wire::StreamAppendResult, RpcError>> + Send + use<'s, S, T>,
    RpcError,
>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    T: Fn(Duration) -> RpcError + Send + Sync + 's,
{
    let follower = route.to;
    let (outbound, requests) = mpsc::channel(IN_FLIGHT_MAX);

    // Only the first request carries the route.
    let first = input.next().await;
    let sent = first.as_ref().map(InFlightAppend::from_request);
    if let Some(request) = &first {
        // Cannot fail: the channel is new and has room.
        let _ = outbound.try_send(wire::encode_append_request(Some(route), request));
    }

    let open_timeout = DIAL_TIMEOUT * 2;
    let open = client.append_stream(ReceiverStream::new(requests));
    let inbound = match tokio::time::timeout(open_timeout, open).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return Err(status_to_rpc_error(&status)),
        Err(_) => return Err(timeout(open_timeout)),
    };

    let exchange = AppendStream::new(input, outbound, inbound, sent, log_end, pace, follower);
    Ok(stream::unfold((exchange, timeout), |(mut exchange, timeout)| async move {
        let reply = exchange.next_reply(&timeout).await?;
        // Stop after any reply that is not an acknowledgement. The follower closes the stream after
        // such a reply, and openraft will open a new stream.
        exchange.ended = !matches!(reply, Ok(Ok(_)));
        Some((reply, (exchange, timeout)))
    }))
}

impl InFlightAppend {
    fn from_request(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last = request.entries.last().map(|entry| entry.id()).or(request.prev_log_id);
        let bytes = request.entries.iter().map(|entry| entry.record().len()).sum();
        Self { previous: request.prev_log_id, last, bytes, at: Instant::now() }
    }
}

impl<S, R> AppendStream<S, R>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    R: Stream<Item = Result<AppendReply, Status>> + Unpin,
{
    /// Creates the state for a stream that has just been opened. `first` is the append that was
    /// already sent, if any.
    fn new(
        input: S,
        outbound: mpsc::Sender<AppendRequest>,
        inbound: R,
        first: Option<InFlightAppend>,
        log_end: watch::Receiver<u64>,
        pace: Arc<Pace>,
        follower: u64,
    ) -> Self {
        Self {
            input: Some(input),
            outbound: Some(outbound),
            inbound,
            in_flight_bytes: first.as_ref().map_or(0, |sent| sent.bytes),
            log_end,
            pace,
            follower,
            is_spare: false,
            sent_end: first.as_ref().and_then(|sent| sent.last),
            announced: None,
            unannounced_bytes: 0,
            streak: Streak { appends: 0, last_sent_at: Instant::now() },
            replied_at: Instant::now(),
            ended: first.is_none(),
            in_flight: first.into_iter().collect(),
        }
    }

    /// Waits for the next reply, and keeps sending append requests while it waits. Returns `None`
    /// when the stream has ended.
    ///
    /// The next append is taken from openraft if the in-flight limits leave room, and either:
    ///
    /// - the log has entries that were not sent yet (for a spare follower, once its batch is due),
    /// - or the stream is *quiet*: all appends are answered, and the commit delay has passed since
    ///   the last reply. An append without entries may then announce the commit index.
    async fn next_reply(
        &mut self,
        timeout: &impl Fn(Duration) -> RpcError,
    ) -> Option<Result<wire::StreamAppendResult, RpcError>> {
        loop {
            let is_drained = self.input.is_none() && self.in_flight.is_empty();
            if self.ended || is_drained {
                return None;
            }

            let has_room =
                self.in_flight.len() < IN_FLIGHT_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX;
            let last_index = *self.log_end.borrow_and_update();
            let has_entries = self.sent_end.is_none_or(|sent| last_index > sent.index());

            // The timer limits the wait for the oldest reply. If no append is in flight, it ends
            // the commit delay instead, after which an append without entries may be sent.
            let is_awaiting_reply = !self.in_flight.is_empty();
            let wake_at = match self.in_flight.front() {
                Some(oldest) => oldest.at + REPLY_TIMEOUT,
                None => self.replied_at + self.commit_delay(),
            };
            let is_quiet = !is_awaiting_reply && wake_at <= Instant::now();
            let may_send = has_room && (has_entries || is_quiet) && self.input.is_some();

            // A spare follower gets new entries only when its next batch is due.
            let batch_wait = match self.sent_end {
                Some(sent) if has_entries && self.sends_in_batches() => {
                    Some((sent.index(), self.log_end.clone()))
                }
                _ => None,
            };
            let next_request = async {
                if let Some((sent_index, log_end)) = batch_wait {
                    let sent_at = self.streak.last_sent_at;
                    self.pace.spares.wait_for_batch(sent_index, sent_at, log_end).await;
                }
                self.input.as_mut()?.next().await
            };

            tokio::select! {
                reply = self.inbound.next() => return Some(self.handle_reply(reply)),
                request = next_request, if may_send => self.send(request),
                changed = self.log_end.changed(), if !has_entries && !is_quiet => changed.ok()?,
                () = tokio::time::sleep_until(wake_at), if !is_quiet => if is_awaiting_reply {
                    return Some(Err(timeout(REPLY_TIMEOUT)));
                },
            }
        }
    }

    /// Whether the follower currently gets its entries in batches.
    fn sends_in_batches(&self) -> bool {
        self.is_spare && self.is_load_steady() && !self.pace.is_watched()
    }

    fn is_load_steady(&self) -> bool {
        self.streak.appends >= APPENDS_FOR_STEADY_LOAD_MIN
    }

    fn commit_delay(&self) -> Duration {
        if self.is_load_steady() { self.pace.delay() } else { COMMIT_DELAY }
    }

    /// Sends an append to the follower. `None` means that openraft has no more requests.
    fn send(&mut self, request: Option<AppendEntriesRequest<TypeConfig>>) {
        let Some(mut request) = request else {
            self.input = None;
            self.outbound = None;
            return;
        };

        let append = InFlightAppend::from_request(&request);
        if !request.entries.is_empty() {
            self.update_streak(append.at);
        }
        self.delay_or_announce_commit(&mut request, &append);

        // The channel is never full, because it has room for all in-flight appends. `try_send`
        // therefore fails only if the stream has ended.
        let message = wire::encode_append_request(None, &request);
        let is_sent = match &self.outbound {
            Some(outbound) => outbound.try_send(message).is_ok(),
            None => false,
        };
        if !is_sent {
            self.input = None;
            return;
        }

        self.in_flight_bytes += append.bytes;
        self.sent_end = append.last;
        self.in_flight.push_back(append);
    }

    /// Adds a non-empty append to the streak, or begins a new streak after a long gap.
    fn update_streak(&mut self, sent_at: Instant) {
        let is_continued = sent_at < self.streak.last_sent_at + self.pace.delay();
        let appends = if is_continued { self.streak.appends.saturating_add(1) } else { 1 };
        self.streak = Streak { appends, last_sent_at: sent_at };
    }

    /// Puts the previous commit index into `request` if the new index can wait. Otherwise records
    /// that the new index is announced.
    fn delay_or_announce_commit(
        &mut self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        append: &InFlightAppend,
    ) {
        let has_uncommitted_entries =
            !request.entries.is_empty() && request.leader_commit < append.last;

        if let Some(announced) = self.announced
            && append.at < announced.at + self.commit_delay()
            && self.unannounced_bytes < UNANNOUNCED_BYTES_MAX
            && has_uncommitted_entries
        {
            // The follower will still get the new index, because another append follows once these
            // entries are committed.
            request.leader_commit = announced.committed;
            self.unannounced_bytes += append.bytes;
        } else {
            self.announced = Some(Announcement { committed: request.leader_commit, at: append.at });
            self.unannounced_bytes = 0;
        }
    }

    /// Matches a reply with the oldest append in flight, and decodes it.
    fn handle_reply(
        &mut self,
        reply: Option<Result<AppendReply, Status>>,
    ) -> Result<wire::StreamAppendResult, RpcError> {
        let broken = |reason: &str| RPCError::Network(NetworkError::from_string(reason));
        let reply = match reply {
            Some(Ok(reply)) => reply,
            Some(Err(status)) => return Err(status_to_rpc_error(&status)),
            None => return Err(broken("the follower ended the stream")),
        };

        let sent = self.in_flight.pop_front().ok_or_else(|| broken("a reply without a request"))?;
        self.in_flight_bytes -= sent.bytes;
        self.replied_at = Instant::now();

        let result = wire::decode_append_reply(reply, sent.previous, sent.last)
            .map_err(|status| status_to_rpc_error(&status))?;
        if result.is_ok() && sent.bytes > 0 {
            self.is_spare = self.pace.spares.record_acknowledgement(self.follower, sent.last);
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::record::new_vote;
    use crate::types::{LogEntry, log_id};

    type Replies = ReceiverStream<Result<AppendReply, Status>>;

    /// An exchange whose entry 1 is in flight, and the other ends of its streams.
    struct Fixture {
        exchange: AppendStream<ReceiverStream<AppendEntriesRequest<TypeConfig>>, Replies>,
        openraft: mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
        sent: mpsc::Receiver<AppendRequest>,
        follower: mpsc::Sender<Result<AppendReply, Status>>,
        log_end: watch::Sender<u64>,
    }

    /// Returns the append of the entries after `previous`, up to `last`.
    fn append(previous: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
        let entry = |index| LogEntry::new(log_id(1, index), EntryPayload::Blank);
        AppendEntriesRequest {
            vote: new_vote(1, 1, true),
            prev_log_id: Some(log_id(1, previous)),
            entries: (previous + 1..=last).map(entry).collect(),
            leader_commit: Some(log_id(1, previous)),
        }
    }

    impl Fixture {
        fn new() -> Self {
            let (openraft, input) = mpsc::channel(8);
            let (outbound, sent) = mpsc::channel(8);
            let (follower, inbound) = mpsc::channel(8);
            let (log_end, end) = watch::channel(1);
            let first = Some(InFlightAppend::from_request(&append(0, 1)));
            Self {
                exchange: AppendStream::new(
                    input.into(),
                    outbound,
                    inbound.into(),
                    first,
                    end,
                    Arc::default(),
                    2,
                ),
                openraft,
                sent,
                follower,
                log_end,
            }
        }

        /// Lets the exchange work. Returns the entry that it reports as acknowledged.
        fn poll(&mut self) -> Option<u64> {
            let timeout = |_| RPCError::Network(NetworkError::from_string("timeout"));
            let reply = self.exchange.next_reply(&timeout).now_or_never()?;
            reply.unwrap().unwrap().unwrap().map(|id| id.index())
        }

        fn acknowledge(&mut self, last: u64) -> Option<u64> {
            let reply = wire::encode_append_reply(&Ok(Some(log_id(1, last))));
            self.follower.try_send(Ok(reply)).unwrap();
            self.poll()
        }

        /// Returns the number of entries of the next append that was sent.
        fn next_sent_entry_count(&mut self) -> Option<usize> {
            assert_eq!(self.poll(), None);
            self.sent.try_recv().ok().map(|request| request.entries.len())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_only_append_is_delayed_but_entries_are_sent_at_once() {
        let mut scene = Fixture::new();
        scene.openraft.try_send(append(1, 2)).unwrap();
        scene.log_end.send_replace(2);
        assert_eq!(scene.next_sent_entry_count(), Some(1));
        scene.openraft.try_send(append(2, 2)).unwrap();
        tokio::time::advance(COMMIT_DELAY).await;
        assert_eq!(scene.next_sent_entry_count(), None, "appends are in flight");
        assert_eq!((scene.acknowledge(1), scene.acknowledge(2)), (Some(1), Some(2)));
        assert_eq!(scene.next_sent_entry_count(), None, "entries may follow");
        tokio::time::advance(COMMIT_DELAY).await;
        assert_eq!(scene.next_sent_entry_count(), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn appends_advance_commit_index_at_most_once_per_commit_delay() {
        let mut scene = Fixture::new();
        for (last, pause, committed) in [(2, 0, 1), (3, 0, 1), (4, 1, 3), (5, 0, 3)] {
            tokio::time::advance(COMMIT_DELAY * pause).await;
            scene.openraft.try_send(append(last - 1, last)).unwrap();
            scene.log_end.send_replace(last);
            assert_eq!(scene.poll(), None);
            let sent = scene.sent.try_recv().unwrap().committed;
            assert_eq!(sent.map(|at| at.index), Some(committed), "with entry {last}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn steady_load_extends_delay_of_commit_only_append() {
        let mut scene = Fixture::new();
        let last = 1 + u64::from(APPENDS_FOR_STEADY_LOAD_MIN);
        for index in 2..=last {
            scene.openraft.try_send(append(index - 1, index)).unwrap();
            scene.log_end.send_replace(index);
            assert_eq!(scene.next_sent_entry_count(), Some(1));
        }
        (1..=last).for_each(|index| assert_eq!(scene.acknowledge(index), Some(index)));
        scene.openraft.try_send(append(last, last)).unwrap();
        tokio::time::advance(Pace::default().delay() - COMMIT_DELAY).await;
        assert_eq!(scene.next_sent_entry_count(), None);
        tokio::time::advance(COMMIT_DELAY).await;
        assert_eq!(scene.next_sent_entry_count(), Some(0));
    }
}
