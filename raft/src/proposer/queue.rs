//! The proposal queue, which decides which waiting commands go into the next log entry.
//!
//! A *proposal* is a list of one caller's commands that must go into the same entry. Each command
//! is an *item*. A *group* is the proposals that are taken for one entry, and it is *in flight*
//! from then until the entry is applied or has failed. Proposals wait in one of three *lanes*,
//! within which the clients take turns by [fair queuing](super::fair):
//!
//! | lane | holds | limit |
//! |---|---|---|
//! | `internal` | the leader's own commands | leaves part of an entry to waiting clients |
//! | `clients` | client commands | about [`IN_FLIGHT_ITEMS_MAX`] commands in flight |
//! | `bulk` | client requests with a large command | one entry in flight |
//!
//! A *bulk* group comes from `bulk` alone, and an *ordinary* group from the other two lanes. If
//! both kinds are ready, they alternate. An ordinary group is filled in this order:
//!
//! 1. Client commands, but only if none fitted into the previous ordinary group.
//! 2. The leader's commands, up to the share that is reserved for waiting clients.
//! 3. Client commands, up to their in-flight limit. If that limit is already reached, a few
//!    commands of clients that are within their fair share are taken anyway.
//! 4. More of the leader's commands, in the space that is left.

use parking_lot::Mutex;
use sched_core::command::Reply;
use sched_core::limits::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX};
use sched_core::tables::codec::EncodedItem;
use tokio::sync::{Notify, oneshot};

use super::fair::{FairQueue, Ticket};
use crate::error::ProposeError;

/// Maximum number of commands in the proposal queue; more are rejected as overloaded.
const QUEUE_ITEMS_MAX: usize = 32 * 1024;

/// Maximum size of the commands in the proposal queue.
const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Approximate maximum number of client commands that are proposed and not yet applied. A new
/// command may have to wait for this many earlier commands. Requests with many commands are split
/// into parts of half this size. A higher limit raises the throughput with distant peers: with a
/// round trip of 10 ms, a limit of 512 allows 51,000 commands per second. A lower limit shortens
/// the time that a client with few commands waits behind busy clients.
pub(super) const IN_FLIGHT_ITEMS_MAX: usize = 512;

/// Delay that a caller should wait before it retries when the queue is full. It is about the time
/// needed to commit a few dozen entries.
pub(super) const RETRY_AFTER_MS: u64 = 100;

/// If both the leader and clients have commands queued, 1/n of each log entry is reserved for
/// client commands, where n is this number.
const CLIENT_SHARE_DIVISOR: usize = 4;

/// Fair queuing counts this many bytes as one extra command, so that large commands cost more than
/// small ones.
const BYTES_PER_COST_UNIT: usize = 2048;

/// Maximum number of commands per log entry that may bypass the in-flight limit. A client's
/// commands may bypass the limit if the client is within its fair share. The number is small, so
/// that these commands hardly delay the next entry.
const FAIR_SHARE_COMMANDS_MAX: usize = 64;

/// The source of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProposalSource {
    /// One of the leader's background tasks (its duties).
    Internal,
    /// One of the leader's background tasks (its duties), proposing commands that are not urgent.
    /// Such commands do not trigger a log entry, but join the next entry that is proposed anyway.
    Rider,
    /// A client.
    Client(CommandOrigin),
    /// A client with a large command. Only one entry of such commands is in flight, so other
    /// commands wait for at most one.
    Bulk(CommandOrigin),
}

/// Commands of one caller that go into the same entry.
pub(super) struct Proposal {
    pub(super) items: Vec<EncodedItem>,
    pub(super) bytes: usize,
    pub(super) reply: oneshot::Sender<Vec<ProposeResult>>,
}

/// The proposals of one lane by origin, with their total size. The leader counts as one origin.
#[derive(Default)]
struct Lane {
    proposals: FairQueue<CommandOrigin, Proposal>,
    items: usize,
    bytes: usize,
}

/// The three lanes, and the state that decides which of them goes next.
#[derive(Default)]
struct Lanes {
    internal: Lane,
    clients: Lane,
    bulk: Lane,

    is_bulk_in_flight: bool,
    /// Whether the previous entry came from `bulk`. The other lanes then go first, in case only one
    /// entry can be in flight.
    was_bulk_last: bool,

    /// Number of client commands proposed and not yet applied. Commands taken by
    /// [`Lanes::take_commands_within_fair_share`] are not counted.
    in_flight: usize,
    /// Whether client commands go first into the next log entry. Set if the previous entry had no
    /// room for a waiting client proposal.
    clients_first: bool,

    closed: bool,
}

/// The proposal queue. Its size limits apply separately to each lane.
pub(crate) struct Queue {
    lanes: Mutex<Lanes>,
    wake: Notify,
    items_max: usize,
    bytes_max: usize,
    in_flight_max: usize,
}

impl Queue {
    pub(crate) fn new() -> Self {
        Self {
            lanes: Mutex::new(Lanes::default()),
            wake: Notify::new(),
            items_max: QUEUE_ITEMS_MAX,
            bytes_max: QUEUE_BYTES_MAX,
            in_flight_max: IN_FLIGHT_ITEMS_MAX,
        }
    }

    /// Returns the number of queued commands.
    pub(crate) fn queued_items(&self) -> usize {
        self.lanes.lock().items()
    }

    /// Queues a proposal for the next log entry, without waking the proposer.
    pub(super) fn push(
        &self,
        lane: ProposalSource,
        proposal: Proposal,
    ) -> Result<Ticket, ProposeError> {
        let mut lanes = self.lanes.lock();
        if lanes.closed {
            return Err(ProposeError::Stopped);
        }

        let (queue, client) = lanes.lane_mut(lane);
        let items = queue.items + proposal.items.len();
        let bytes = queue.bytes + proposal.bytes;
        let is_full = items > self.items_max || bytes > self.bytes_max;

        // Compute how much room the queue would have left after this proposal. If this client
        // already occupies more than that, reject the proposal. This rule always leaves room for
        // another client.
        let free_items = self.items_max.saturating_sub(items);
        let free_bytes = self.bytes_max.saturating_sub(bytes);
        let free_cost = free_items.min(free_bytes / BYTES_PER_COST_UNIT) as u64;
        let is_hogging_lane =
            client.is_some_and(|origin| queue.proposals.queued_cost(origin) > free_cost);

        // An empty queue accepts a proposal of any size. Without this exception, a proposal that is
        // larger than the queue's limit would always be rejected.
        if (is_full || is_hogging_lane) && !queue.proposals.is_empty() {
            return Err(ProposeError::Overloaded {
                waiting: queue.items,
                retry_after_ms: RETRY_AFTER_MS,
            });
        }

        queue.items = items;
        queue.bytes = bytes;
        let origin = client.unwrap_or_default();
        Ok(queue.proposals.push(origin, proposal.cost(), proposal))
    }

    /// Wakes the proposer after a [`push`](Self::push), unless the source is `Rider`, whose
    /// commands wait for the next log entry.
    ///
    /// For a client's command, this function first yields, so that the other async tasks on this
    /// thread can queue their commands too. Otherwise the proposer, which has its own thread, would
    /// create an entry for the first client alone. If no client command is in flight, the function
    /// does not yield, so a lone client is not delayed.
    pub(super) async fn notify_proposer(&self, lane: ProposalSource) {
        match lane {
            ProposalSource::Rider => return,
            ProposalSource::Client(_) if self.lanes.lock().in_flight > 0 => {
                tokio::task::yield_now().await
            }
            ProposalSource::Client(_) | ProposalSource::Bulk(_) | ProposalSource::Internal => {}
        }

        self.flush();
    }

    /// Wakes the proposer if any commands are queued.
    pub(crate) fn flush(&self) {
        if self.queued_items() > 0 {
            self.wake.notify_one();
        }
    }

    /// Removes a proposal from the queue. Returns true if it was still queued, in which case it
    /// will never be proposed.
    pub(super) fn withdraw(&self, lane: ProposalSource, ticket: Ticket) -> bool {
        let mut lanes = self.lanes.lock();
        let (queue, _) = lanes.lane_mut(lane);
        let Some(proposal) = queue.proposals.withdraw(ticket) else {
            return false;
        };

        queue.items -= proposal.items.len();
        queue.bytes -= proposal.bytes;
        true
    }

    /// Waits until the proposer is woken and the queue contains commands. Then takes the commands
    /// for the next log entry.
    pub(super) async fn next_group(&self) -> ProposalGroup {
        loop {
            self.wake.notified().await;
            let group = self.take_group();
            if !group.items.is_empty() {
                return group;
            }
        }
    }

    /// Takes as many commands as fit into one log entry. Drops commands whose callers have stopped
    /// waiting.
    fn take_group(&self) -> ProposalGroup {
        let mut lanes = self.lanes.lock();
        let Some(group) = lanes.take_next_group(self.in_flight_max) else {
            return ProposalGroup::default();
        };
        lanes.was_bulk_last = group.is_bulk;

        if lanes.items() > 0 {
            // Wake the proposer again for the commands that did not fit.
            self.wake.notify_one();
        }
        group
    }

    /// Subtracts applied client commands from the in-flight count. Wakes the proposer only if
    /// queued commands may be waiting for the count to drop.
    pub(super) fn release_in_flight(&self, client_items: usize) {
        if client_items == 0 {
            return;
        }

        let mut lanes = self.lanes.lock();
        let was_full = lanes.in_flight >= self.in_flight_max;
        lanes.in_flight -= client_items;

        // Also wake the proposer when nothing is in flight any more. A client stream under
        // backpressure can stall between `push` and `notify_proposer`, and without this wake-up the
        // proposer would not notice the stream's commands.
        let should_wake = (was_full || lanes.in_flight == 0) && !lanes.clients.proposals.is_empty();
        drop(lanes);

        if should_wake {
            self.wake.notify_one();
        }
    }

    /// Lets the next large commands follow those that were just applied.
    pub(super) fn release_bulk(&self) {
        let mut lanes = self.lanes.lock();
        lanes.is_bulk_in_flight = false;
        if lanes.bulk.items > 0 {
            self.wake.notify_one();
        }
    }

    /// Rejects all queued proposals with `error`. Their commands have not reached the log.
    pub(super) fn refuse_all(&self, error: &ProposeError) {
        let mut lanes = self.lanes.lock();
        let waiting: Vec<Proposal> =
            lanes.internal.drain().chain(lanes.clients.drain()).chain(lanes.bulk.drain()).collect();
        drop(lanes);

        for proposal in waiting {
            reply_with_error(proposal.reply, proposal.items.len(), error);
        }
    }

    /// Closes the queue and rejects all queued proposals.
    pub(crate) fn close(&self) {
        self.lanes.lock().closed = true;
        self.refuse_all(&ProposeError::Stopped);
        self.wake.notify_one();
    }
}

impl Lanes {
    fn items(&self) -> usize {
        self.internal.items + self.clients.items + self.bulk.items
    }

    /// Returns the lane for a source, and the origin if the source is a client.
    fn lane_mut(&mut self, source: ProposalSource) -> (&mut Lane, Option<CommandOrigin>) {
        match source {
            ProposalSource::Internal | ProposalSource::Rider => (&mut self.internal, None),
            ProposalSource::Client(origin) => (&mut self.clients, Some(origin)),
            ProposalSource::Bulk(origin) => (&mut self.bulk, Some(origin)),
        }
    }

    /// Takes the commands for the next log entry. Large commands and ordinary commands take turns.
    fn take_next_group(&mut self, in_flight_max: usize) -> Option<ProposalGroup> {
        if !self.was_bulk_last
            && let Some(group) = self.take_bulk_group()
        {
            return Some(group);
        }
        self.take_ordinary_group(in_flight_max).or_else(|| self.take_bulk_group())
    }

    /// Takes large commands, unless an entry of them is already in flight.
    fn take_bulk_group(&mut self) -> Option<ProposalGroup> {
        if self.is_bulk_in_flight {
            return None;
        }

        let mut group = ProposalGroup { is_bulk: true, ..ProposalGroup::default() };
        self.bulk.move_fitting_proposals_to_group(&mut group, ENTRY_COMMANDS_MAX, ENTRY_BYTES_MAX);
        if group.items.is_empty() {
            return None;
        }

        self.is_bulk_in_flight = true;
        Some(group)
    }

    /// Takes commands of the leader and of clients, so that neither starves the other.
    fn take_ordinary_group(&mut self, in_flight_max: usize) -> Option<ProposalGroup> {
        let mut group = ProposalGroup::default();
        if self.clients_first {
            self.take_client_commands(&mut group, in_flight_max);
        }

        // The leader's commands have priority, but leave a share of the entry to waiting clients.
        let mut items_max = ENTRY_COMMANDS_MAX;
        let mut bytes_max = ENTRY_BYTES_MAX;
        if !self.clients.proposals.is_empty() {
            items_max -= ENTRY_COMMANDS_MAX / CLIENT_SHARE_DIVISOR;
            bytes_max -= ENTRY_BYTES_MAX / CLIENT_SHARE_DIVISOR;
        }
        self.internal.move_fitting_proposals_to_group(&mut group, items_max, bytes_max);

        let were_clients_eligible = self.take_client_commands(&mut group, in_flight_max);
        // If no client proposal fitted into this log entry, let clients go first in the next entry.
        // Without this rule, a proposal would wait for ever if it exceeded the space reserved for
        // clients.
        self.clients_first = were_clients_eligible && group.client_items == 0;

        // The leader's commands fill the space that clients have left.
        self.internal.move_fitting_proposals_to_group(
            &mut group,
            ENTRY_COMMANDS_MAX,
            ENTRY_BYTES_MAX,
        );

        if group.items.is_empty() { None } else { Some(group) }
    }

    /// Adds client commands to `group` until the next command does not fit or the in-flight limit
    /// is reached. Returns whether clients were eligible: a command was queued, and the limit was
    /// not yet reached. If they were eligible and nothing was added, the group lacked the room.
    fn take_client_commands(&mut self, group: &mut ProposalGroup, in_flight_max: usize) -> bool {
        if self.clients.proposals.is_empty() {
            return false;
        }

        let in_flight_room = in_flight_max.saturating_sub(self.in_flight);
        if in_flight_room == 0 {
            self.take_commands_within_fair_share(group);
            return false;
        }

        let items_before = group.items.len();
        let items_max = ENTRY_COMMANDS_MAX.min(items_before.saturating_add(in_flight_room));
        self.clients.move_fitting_proposals_to_group(group, items_max, ENTRY_BYTES_MAX);

        let items_taken = group.items.len() - items_before;
        group.client_items += items_taken;
        self.in_flight += items_taken;
        true
    }

    /// Adds commands from clients that are within their fair share, even though the limit on
    /// commands in flight is reached. Such a client then waits only for the log entries that are
    /// already in flight, instead of also waiting for the next large entry. The number of commands
    /// above the limit stays bounded, because only a limited number of entries can be in flight.
    fn take_commands_within_fair_share(&mut self, group: &mut ProposalGroup) {
        let items_max = ENTRY_COMMANDS_MAX.min(group.items.len() + FAIR_SHARE_COMMANDS_MAX);
        while let Some(next) = self.clients.proposals.peek_if_within_fair_share()
            && (next.reply.is_closed() || group.has_room(next, items_max, ENTRY_BYTES_MAX))
        {
            self.clients.move_next(group);
        }
    }
}

impl Proposal {
    /// Returns the proposal's cost for fair queuing. A large command counts as several commands.
    fn cost(&self) -> u64 {
        (self.items.len() + self.bytes / BYTES_PER_COST_UNIT) as u64
    }
}

impl Lane {
    /// Moves proposals into `group` until the next one would exceed a limit. An empty group accepts
    /// a proposal of any size.
    fn move_fitting_proposals_to_group(
        &mut self,
        group: &mut ProposalGroup,
        items_max: usize,
        bytes_max: usize,
    ) {
        while let Some(next) = self.proposals.peek() {
            let fits = group.items.is_empty() || group.has_room(next, items_max, bytes_max);
            // A proposal whose caller has stopped waiting need not fit, as `move_next` drops it.
            if !fits && !next.reply.is_closed() {
                return;
            }
            self.move_next(group);
        }
    }

    /// Moves the next queued proposal into `group`, or drops it if its caller has stopped waiting
    /// for the reply.
    fn move_next(&mut self, group: &mut ProposalGroup) {
        let Some(proposal) = self.proposals.pop() else {
            return;
        };
        self.items -= proposal.items.len();
        self.bytes -= proposal.bytes;

        if !proposal.reply.is_closed() {
            group.add(proposal);
        }
    }

    fn drain(&mut self) -> impl Iterator<Item = Proposal> + use<> {
        self.items = 0;
        self.bytes = 0;
        self.proposals.drain()
    }
}

/// The commands of one entry, and the callers that wait for the replies.
#[derive(Default)]
pub(super) struct ProposalGroup {
    pub(super) items: Vec<EncodedItem>,
    bytes: usize,
    /// Number of client commands in `items` that count towards the in-flight limit.
    pub(super) client_items: usize,
    /// Whether the commands come from [`ProposalSource::Bulk`].
    pub(super) is_bulk: bool,
    pub(super) callers: Vec<Caller>,
}

/// A caller that waits for the replies to its commands in an entry.
pub(super) struct Caller {
    /// Number of the caller's commands.
    pub(super) items: usize,
    pub(super) reply: oneshot::Sender<Vec<ProposeResult>>,
}

impl ProposalGroup {
    fn has_room(&self, next: &Proposal, items_max: usize, bytes_max: usize) -> bool {
        self.items.len() + next.items.len() <= items_max && self.bytes + next.bytes <= bytes_max
    }

    fn add(&mut self, proposal: Proposal) {
        self.callers.push(Caller { items: proposal.items.len(), reply: proposal.reply });
        self.bytes += proposal.bytes;
        self.items.extend(proposal.items);
    }
}

/// The reply to one command.
pub(crate) type ProposeResult = Result<Reply, ProposeError>;

/// Identifies the sender of commands, for fair queuing. If an origin sends many commands, it mainly
/// delays its own commands, not those of other origins. The caller decides what an origin
/// represents, such as a connection or a user.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct CommandOrigin(pub u64);

/// Sends `error` as the reply to each of a caller's `items` commands.
pub(super) fn reply_with_error(
    reply: oneshot::Sender<Vec<ProposeResult>>,
    items: usize,
    error: &ProposeError,
) {
    // Ignore a send error, because the caller may have stopped waiting.
    let _ = reply.send(vec![Err(error.clone()); items]);
}

#[cfg(test)]
mod tests {
    use sched_core::Command;
    use sched_core::command::CommandWithOrigin;

    use super::*;

    const CLIENT: ProposalSource = ProposalSource::Client(CommandOrigin(1));

    fn queue(items_max: usize) -> Queue {
        Queue {
            lanes: Mutex::default(),
            wake: Notify::new(),
            items_max,
            bytes_max: usize::MAX,
            in_flight_max: usize::MAX,
        }
    }

    fn push(
        queue: &Queue,
        lane: ProposalSource,
        items: usize,
        bytes: usize,
    ) -> Result<oneshot::Receiver<Vec<ProposeResult>>, ProposeError> {
        let (reply, answer) = oneshot::channel();
        let items = vec![CommandWithOrigin::from_leader(Command::Start).encoded(); items];
        queue.push(lane, Proposal { items, bytes, reply }).map(|_| answer)
    }

    #[tokio::test]
    async fn deferred_commands_do_not_wake_proposer_and_precede_client_commands() {
        use futures::FutureExt;
        let queue = queue(usize::MAX);
        let is_woken = || queue.wake.notified().now_or_never().is_some();

        let rider = push(&queue, ProposalSource::Rider, 2, 10).unwrap();
        queue.notify_proposer(ProposalSource::Rider).await;
        assert!(!is_woken());
        queue.flush();
        assert!(is_woken());

        let client = push(&queue, CLIENT, 1, 10).unwrap();
        queue.notify_proposer(CLIENT).await;
        assert!(is_woken());
        let sizes: Vec<_> = queue.take_group().callers.iter().map(|caller| caller.items).collect();
        assert_eq!(sizes, [2, 1]);
        queue.flush();
        assert!(!is_woken(), "nothing waits");
        drop((rider, client));
    }

    #[test]
    fn proposals_beyond_entry_limit_go_into_the_next_entry() {
        let queue = queue(usize::MAX);
        let waiting: Vec<_> = (0..3).map(|_| push(&queue, CLIENT, 500, 1000).unwrap()).collect();
        assert_eq!(queue.take_group().callers.len(), 2, "a third does not fit");
        assert_eq!(queue.take_group().callers.len(), 1);
        assert!(queue.take_group().items.is_empty());
        drop(waiting);
    }

    /// Both callers are ready at the same time, and the proposer runs as soon as the first one
    /// wakes it.
    #[tokio::test]
    async fn ready_callers_share_an_entry_only_if_commands_are_in_flight() {
        for (in_flight, expected) in [(0, 1), (1, 2)] {
            let queue = std::sync::Arc::new(queue(usize::MAX));
            queue.lanes.lock().in_flight = in_flight;
            let first = push(&queue, CLIENT, 1, 10).unwrap();
            let second = tokio::spawn({
                let queue = queue.clone();
                async move { push(&queue, CLIENT, 1, 10) }
            });
            queue.notify_proposer(CLIENT).await;
            assert_eq!(queue.next_group().await.client_items, expected);
            drop((first, second.await.unwrap().unwrap()));
        }
    }

    #[test]
    fn releasing_last_in_flight_entry_wakes_proposer_for_queued_commands() {
        use futures::FutureExt;
        let queue = queue(usize::MAX);
        queue.lanes.lock().in_flight = 2;
        let _answer = push(&queue, CLIENT, 1, 10).unwrap();
        queue.release_in_flight(1);
        assert!(queue.next_group().now_or_never().is_none());
        queue.release_in_flight(1);
        assert!(queue.next_group().now_or_never().is_some());
    }

    #[test]
    fn one_flush_proposes_all_queued_entries() {
        use futures::FutureExt;
        let queue = queue(usize::MAX);
        let waiting = [(); 3].map(|()| push(&queue, CLIENT, ENTRY_COMMANDS_MAX, 10).unwrap());
        queue.flush();
        assert_eq!(std::iter::from_fn(|| queue.next_group().now_or_never()).count(), 3);
        drop(waiting);
    }

    #[test]
    fn clients_and_leader_do_not_starve_each_other() {
        let queue = queue(usize::MAX);
        let clients: Vec<_> = (0..2000).map(|_| push(&queue, CLIENT, 1, 10).unwrap()).collect();
        let internal: Vec<_> =
            (0..2000).map(|_| push(&queue, ProposalSource::Internal, 1, 10).unwrap()).collect();
        let group = queue.take_group();
        assert_eq!(group.items.len(), ENTRY_COMMANDS_MAX);
        let lanes = queue.lanes.lock();
        assert_eq!(lanes.internal.items, 2000 - ENTRY_COMMANDS_MAX * 3 / 4);
        assert_eq!(lanes.clients.items, 2000 - ENTRY_COMMANDS_MAX / 4);
        drop((lanes, clients, internal));
    }

    #[test]
    fn oversized_proposal_gets_its_own_group() {
        let queue = queue(usize::MAX);
        let large = push(&queue, CLIENT, 1, 2 * ENTRY_BYTES_MAX).unwrap();
        let small = push(&queue, CLIENT, 1, 10).unwrap();
        assert_eq!(queue.take_group().items.len(), 1);
        assert_eq!(queue.take_group().items.len(), 1);
        drop((large, small));
    }

    #[test]
    fn full_client_queue_does_not_block_leader_commands() {
        let queue = queue(10);
        let waiting = push(&queue, CLIENT, 10, 10).unwrap();
        assert!(matches!(
            push(&queue, CLIENT, 1, 1),
            Err(ProposeError::Overloaded { waiting: 10, .. })
        ));
        assert!(push(&queue, ProposalSource::Internal, 1, 1).is_ok());
        drop(waiting);
    }

    #[test]
    fn flooding_client_leaves_room_for_another() {
        let queue = queue(100);
        let mut waiting: Vec<_> =
            (0..200).filter_map(|_| push(&queue, CLIENT, 1, 10).ok()).collect();
        assert!((50..=51).contains(&waiting.len()), "{}", waiting.len());
        waiting.push(push(&queue, ProposalSource::Client(CommandOrigin(2)), 1, 10).unwrap());
        let second = queue.take_group();
        let reply = waiting.pop().unwrap();
        assert_eq!(second.items.len(), waiting.len() + 1);
        drop(reply);
    }

    fn queue_with_in_flight_max(in_flight_max: usize) -> Queue {
        Queue { in_flight_max, ..queue(usize::MAX) }
    }

    #[test]
    fn client_commands_in_flight_are_limited() {
        let queue = queue_with_in_flight_max(10);
        let clients: Vec<_> = (0..30).map(|_| push(&queue, CLIENT, 1, 10).unwrap()).collect();
        assert_eq!(queue.take_group().client_items, 10);
        assert!(queue.take_group().items.is_empty(), "the rest waits");

        let internal = push(&queue, ProposalSource::Internal, 20, 10).unwrap();
        assert_eq!(
            (queue.take_group().items.len(), queue.lanes.lock().in_flight),
            (20, 10),
            "the limit does not apply to the leader"
        );

        // A new client is served before the rest of the flood.
        let other = push(&queue, ProposalSource::Client(CommandOrigin(2)), 1, 10).unwrap();
        queue.release_in_flight(2);
        let mut next = queue.take_group();
        assert_eq!(next.client_items, 2);
        let Caller { reply, .. } = next.callers.pop().unwrap();
        assert!(reply.send(Vec::new()).is_ok());
        drop((clients, internal, other));
    }

    #[test]
    fn release_wakes_proposer_only_if_commands_are_queued() {
        use futures::FutureExt;
        let queue = queue_with_in_flight_max(1);
        let is_woken = || queue.wake.notified().now_or_never().is_some();
        let first = push(&queue, CLIENT, 1, 10).unwrap();
        assert_eq!((queue.take_group().client_items, is_woken()), (1, false));
        queue.release_in_flight(1);
        assert!(!is_woken(), "nothing waits");
        let second = [(); 2].map(|()| push(&queue, CLIENT, 1, 10).unwrap());
        assert_eq!((queue.take_group().client_items, is_woken()), (1, true));
        queue.release_in_flight(1);
        assert!(is_woken(), "one command waits for the limit");
        drop((first, second));
    }

    #[test]
    fn low_traffic_client_bypasses_in_flight_limit_during_flood() {
        let queue = queue_with_in_flight_max(10);
        let flood: Vec<_> = (0..30).map(|_| push(&queue, CLIENT, 1, 10).unwrap()).collect();
        assert_eq!(queue.take_group().client_items, 10);

        let other = ProposalSource::Client(CommandOrigin(2));
        let mut sparse: Vec<_> = (0..2).map(|_| push(&queue, other, 1, 10).unwrap()).collect();
        let group = queue.take_group();
        assert_eq!((group.items.len(), group.client_items), (1, 0));
        assert_eq!(queue.lanes.lock().in_flight, 10, "the limit of the flood stays the same");
        for Caller { reply, .. } in group.callers {
            assert!(reply.send(Vec::new()).is_ok());
        }
        assert!(sparse[0].try_recv().is_ok());
        assert!(queue.take_group().items.is_empty(), "its second command waits for its turn");

        let large =
            push(&queue, ProposalSource::Client(CommandOrigin(3)), FAIR_SHARE_COMMANDS_MAX + 1, 10)
                .unwrap();
        assert!(queue.take_group().items.is_empty(), "so do many commands at once");
        drop((flood, sparse, large));
    }

    #[test]
    fn large_client_proposal_is_not_starved_by_the_leader() {
        let queue = queue(usize::MAX);
        let large = push(&queue, CLIENT, ENTRY_COMMANDS_MAX, 10).unwrap();
        let internal: Vec<_> =
            (0..4000).map(|_| push(&queue, ProposalSource::Internal, 1, 10).unwrap()).collect();
        assert_eq!(queue.take_group().client_items, 0, "it exceeds the clients' share");
        assert_eq!(queue.take_group().client_items, ENTRY_COMMANDS_MAX, "so it goes next");
        drop((large, internal));
    }

    #[test]
    fn withdrawn_proposal_frees_queue_capacity() {
        let queue = queue(10);
        let proposal = |items: usize| {
            let (reply, answer) = oneshot::channel();
            let items = vec![CommandWithOrigin::from_leader(Command::Start).encoded(); items];
            (Proposal { items, bytes: 1, reply }, answer)
        };
        let (first, _first) = proposal(10);
        let ticket = queue.push(CLIENT, first).unwrap();
        let (second, _second) = proposal(1);
        assert!(queue.push(CLIENT, second).is_err());
        assert!(queue.withdraw(CLIENT, ticket));
        assert!(!queue.withdraw(CLIENT, ticket));
        let (third, _third) = proposal(3);
        let ticket = queue.push(CLIENT, third).unwrap();
        assert_eq!(queue.take_group().items.len(), 3);
        assert!(!queue.withdraw(CLIENT, ticket), "it is already proposed");
    }

    #[test]
    fn proposals_of_dropped_callers_are_skipped() {
        let queue = queue(usize::MAX);
        drop(push(&queue, CLIENT, 1, 1).unwrap());
        let stays = push(&queue, CLIENT, 2, 1).unwrap();
        assert_eq!(queue.take_group().items.len(), 2);
        drop(stays);
    }

    #[test]
    fn close_rejects_queued_proposals() {
        let queue = queue(usize::MAX);
        let mut waiting = push(&queue, CLIENT, 2, 1).unwrap();
        queue.close();
        assert_eq!(waiting.try_recv().unwrap(), vec![Err(ProposeError::Stopped); 2]);
        assert!(matches!(push(&queue, CLIENT, 1, 1), Err(ProposeError::Stopped)));
    }

    #[test]
    fn small_command_waits_for_one_large_command_even_of_its_own_client() {
        use futures::FutureExt;
        let queue = queue(usize::MAX);
        let large = [(); 4].map(|()| {
            push(&queue, ProposalSource::Bulk(CommandOrigin(1)), 1, ENTRY_BYTES_MAX).unwrap()
        });
        let next = || queue.next_group().now_or_never().map(|group| group.bytes);

        let _first = push(&queue, CLIENT, 1, 10).unwrap();
        queue.flush();
        assert_eq!([next(), next(), next()], [Some(ENTRY_BYTES_MAX), Some(10), None]);
        queue.release_bulk();
        assert_eq!([next(), next()], [Some(ENTRY_BYTES_MAX), None]);

        let _second = push(&queue, CLIENT, 1, 20).unwrap();
        queue.release_bulk();
        assert_eq!(
            [next(), next(), next()],
            [Some(20), Some(ENTRY_BYTES_MAX), None],
            "the lanes take turns"
        );

        queue.close();
        let [.., mut last] = large;
        assert!(matches!(last.try_recv().unwrap()[..], [Err(ProposeError::Stopped)]));
    }
}
