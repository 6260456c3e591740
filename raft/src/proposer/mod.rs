//! Group commit: packs the waiting commands of all callers into log entries, so that many commands
//! share one synced write and one quorum round.
//!
//! There is no batching delay. If the limit on in-flight entries is not reached, all waiting
//! commands are proposed immediately. Otherwise they accumulate for the next entry. So a single
//! command is not delayed, and groups grow with the load. Callers that are ready to run at the same
//! time share an entry, because an extra entry costs every node much more than an extra command
//! does. For the same reason, commands that are not urgent can be delayed until the next entry is
//! proposed anyway ([`crate::Replica::propose_within_delay`]).
//!
//! Clients share the proposer by fair queuing: see [`fair`]. Fair queuing alone would have little
//! effect, because a single group has room for all waiting commands from a few hundred callers. So
//! the number of client commands in flight is limited too, which bounds the work ahead of a new
//! command. While busy clients use up this limit, commands from clients within their fair share are
//! still proposed at once, in small separate entries.
//!
//! Fair queuing cannot keep an application's large commands from delaying its small ones, because
//! both come from the same client. So large commands wait in a separate queue, the bulk *lane*.
//!
//! A command takes these steps:
//!
//! 1. [`propose`], in the caller's task, splits the caller's commands into *parts* that each fit
//!    into one entry. It queues each part as a *proposal*: see [`queue`].
//! 2. [`run`], the proposer's task, takes a *group* of proposals from the queue, and passes it to
//!    openraft as one entry. The entry is *in flight* until it is applied or has failed.
//! 3. openraft calls back, and [`answer_callers`] gives each caller its share of the replies.
//!
//! If the caller's timeout ends while its part is still queued, the part is withdrawn and will
//! never be executed (`Overloaded`). After step 2, it may still be committed (`Unknown`).

mod fair;
mod queue;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use fair::{FairQueue, Ticket};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
pub use queue::CommandOrigin;
use queue::{Caller, Proposal, ProposalGroup, ProposeResult, RETRY_AFTER_MS, reply_with_error};
pub(crate) use queue::{ProposalSource, Queue};
use sched_core::command::CommandWithOrigin;
use sched_core::limits::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX};
use sched_core::tables::codec::{self, EncodedItem};
use sched_core::{Rejection, Reply, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::core::RaftGroup;
use crate::error::ProposeError;
use crate::role::Role;
use crate::types::{CommittedLeaderId, EncodedCommands, ProposalCallback, Replies, TypeConfig};

/// Maximum number of entries proposed and not yet applied. A higher limit hides disk latency. A
/// lower limit packs more commands into each entry.
const IN_FLIGHT_ENTRIES_MAX: usize = 4;

/// Maximum size of a command. It is half the maximum size of a log record, which leaves room for
/// the rest of the log entry.
pub(crate) const COMMAND_BYTES_MAX: usize = sched_core::limits::RECORD_BYTES_MAX / 2;

/// Size from which a client's command counts as large.
const BULK_BYTES_MIN: usize = 128 * 1024;

/// Encoded commands of one caller that go into the same log entry.
struct Part {
    items: Vec<EncodedItem>,
    bytes: usize,
}

/// A part that the queue has accepted.
struct QueuedPart {
    /// Number of commands in the part.
    items: usize,
    ticket: Ticket,
    replies: oneshot::Receiver<Vec<ProposeResult>>,
}

/// Proposes commands and waits for their replies, one per item, in order.
pub(crate) async fn propose(
    core: &RaftGroup,
    source: ProposalSource,
    items: Vec<CommandWithOrigin>,
) -> Vec<ProposeResult> {
    if !core.is_leader() {
        let error =
            if core.stop.is_cancelled() { ProposeError::Stopped } else { core.not_leader_error() };
        return vec![Err(error); items.len()];
    }

    let deadline = Instant::now() + Duration::from_millis(core.options.propose_timeout_ms);
    let mut replies = Vec::with_capacity(items.len());
    let parts = split_into_parts(items, source);
    let lane = choose_lane(source, &parts);

    // Queue all parts before waiting for the first, so that they end up in adjacent entries.
    let mut queued_parts = Vec::with_capacity(parts.len());
    for part in parts {
        let count = part.items.len();
        queued_parts.push((count, enqueue(core, lane, part)));
    }
    core.queue.notify_proposer(lane).await;

    for (count, queued) in queued_parts {
        let outcome = match queued {
            Ok(part) => wait_for_replies(core, lane, part, deadline).await,
            Err(error) => Err(error),
        };
        match outcome {
            Ok(part_replies) => replies.extend(part_replies),
            Err(error) => replies.extend(std::iter::repeat_n(Err(error), count)),
        }
    }
    replies
}

/// Splits a caller's commands into parts that each fit into one log entry. A command too large for
/// any entry gets its own part.
///
/// This function also encodes the commands. It runs in the caller's async task, so the proposer
/// only has to concatenate the encoded bytes.
fn split_into_parts(items: Vec<CommandWithOrigin>, source: ProposalSource) -> Vec<Part> {
    let items_max = match source {
        ProposalSource::Internal | ProposalSource::Rider => ENTRY_COMMANDS_MAX,
        // Limit each part to half of `IN_FLIGHT_ITEMS_MAX`, so that a single client request does
        // not use up all in-flight capacity.
        ProposalSource::Client(_) | ProposalSource::Bulk(_) => queue::IN_FLIGHT_ITEMS_MAX / 2,
    };

    let mut parts: Vec<Part> = Vec::new();
    for item in items {
        let encoded = item.encoded();
        let bytes = encoded.len();
        match parts.last_mut() {
            Some(part) if part.items.len() < items_max && part.bytes + bytes <= ENTRY_BYTES_MAX => {
                part.items.push(encoded);
                part.bytes += bytes;
            }
            _ => parts.push(Part { items: vec![encoded], bytes }),
        }
    }
    parts
}

/// Moves a client to the bulk lane if any of its commands is large. All parts take the same lane,
/// so that they keep their order.
fn choose_lane(source: ProposalSource, parts: &[Part]) -> ProposalSource {
    let has_large_command =
        parts.iter().flat_map(|part| &part.items).any(|item| item.len() >= BULK_BYTES_MIN);
    match source {
        ProposalSource::Client(origin) if has_large_command => ProposalSource::Bulk(origin),
        _ => source,
    }
}

/// Adds a part to the queue, without waking the proposer.
fn enqueue(core: &RaftGroup, lane: ProposalSource, part: Part) -> Result<QueuedPart, ProposeError> {
    let Part { items, bytes } = part;
    if bytes > COMMAND_BYTES_MAX {
        return Err(ProposeError::TooLarge { bytes, bytes_max: COMMAND_BYTES_MAX });
    }

    let count = items.len();
    let (reply, replies) = oneshot::channel();
    match core.queue.push(lane, Proposal { items, bytes, reply }) {
        Ok(ticket) => {
            core.board.counters.lock().proposed_items += count as u64;
            Ok(QueuedPart { items: count, ticket, replies })
        }
        Err(error) => {
            core.board.counters.lock().overloaded += 1;
            Err(error)
        }
    }
}

/// Waits until `deadline` for the replies to a part. An error applies to all of its commands.
async fn wait_for_replies(
    core: &RaftGroup,
    lane: ProposalSource,
    part: QueuedPart,
    deadline: Instant,
) -> Result<Vec<ProposeResult>, ProposeError> {
    let QueuedPart { items, ticket, replies } = part;
    match timeout_at(deadline, replies).await {
        Ok(Ok(replies)) => Ok(replies),
        Ok(Err(_)) => Err(record_unknown_outcome(core, items, "the replica stopped")),
        Err(_) => {
            // A part that has left the queue may still be committed.
            let was_queued = core.queue.withdraw(lane, ticket);
            if !was_queued {
                return Err(record_unknown_outcome(core, items, "no quorum answered in time"));
            }

            core.board.counters.lock().overloaded += 1;
            Err(ProposeError::Overloaded {
                waiting: core.queue.queued_items(),
                retry_after_ms: RETRY_AFTER_MS,
            })
        }
    }
}

/// Counts `items` commands whose outcome is unknown, and returns the error for them.
fn record_unknown_outcome(core: &RaftGroup, items: usize, reason: &str) -> ProposeError {
    core.board.counters.lock().unknown += items as u64;
    ProposeError::Unknown { reason: reason.to_owned() }
}

/// Proposes queued commands until the replica stops.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_ENTRIES_MAX));
    let mut roles = core.roles.subscribe();

    loop {
        // Wait until another entry may be in flight. Commands accumulate meanwhile.
        let next_permit = permits.clone().acquire_owned();
        let permit = wait_refusing_on_leadership_loss(&core, &mut roles, next_permit).await;
        let Some(Ok(permit)) = permit else { break };

        let next_group = core.queue.next_group();
        let group = wait_refusing_on_leadership_loss(&core, &mut roles, next_group).await;
        let Some(group) = group else { break };

        // Read the clock as late as possible. `apply` makes sure that time never runs backwards.
        let stamp = (core.options.clock)();
        let in_flight = InFlightEntry {
            core: core.clone(),
            client_items: group.client_items,
            is_bulk: group.is_bulk,
            _permit: permit,
            _tracked: core.tasks.token(),
        };
        propose_group(group, stamp, in_flight).await;
    }

    core.queue.close();
}

/// An entry proposed and not yet applied. Dropping it frees its share of all in-flight limits.
struct InFlightEntry {
    core: Arc<RaftGroup>,
    /// Number of its commands that count towards the limit on client commands in flight.
    client_items: usize,
    is_bulk: bool,
    _permit: OwnedSemaphorePermit,
    /// Makes the shutdown of the replica wait for this entry.
    _tracked: TaskTrackerToken,
}

impl Drop for InFlightEntry {
    fn drop(&mut self) {
        self.core.queue.release_in_flight(self.client_items);
        if self.is_bulk {
            self.core.queue.release_bulk();
        }
    }
}

/// Awaits the future `wait`. If this node loses leadership meanwhile, all queued proposals are
/// rejected, because the entries in flight ahead of them may never complete. Returns `None` when
/// the replica stops.
async fn wait_refusing_on_leadership_loss<T>(
    core: &RaftGroup,
    roles: &mut watch::Receiver<Role>,
    wait: impl Future<Output = T>,
) -> Option<T> {
    tokio::pin!(wait);
    loop {
        tokio::select! {
            output = &mut wait => return Some(output),
            changed = roles.changed() => {
                changed.ok()?;
                if !core.is_leader() {
                    core.queue.refuse_all(&core.not_leader_error());
                }
            }
            () = core.stop.cancelled() => return None,
        }
    }
}

/// Passes a group to openraft as one log entry. Does not wait for the commit: a callback sends the
/// replies.
async fn propose_group(group: ProposalGroup, stamp: Timestamp, in_flight: InFlightEntry) {
    let core = in_flight.core.clone();
    let ProposalGroup { items, callers, .. } = group;

    // Go by the role that callers see. `Raft::as_leader` of openraft 0.10.2 reads metrics that can
    // still deny the leadership after the term's first entry has been applied.
    if !core.is_leader() {
        return refuse_callers(callers, &core.not_leader_error());
    }

    let term = core.roles.borrow().term;
    // The seed differs in each process, so a restored node that leads this term again gets another
    // epoch.
    let epoch = core.options.seed.wrapping_add(term);
    let commands = EncodedCommands(codec::encode_entry(term, epoch, stamp, &items).into());
    drop(items);
    core.board.counters.lock().proposed_entries += 1;

    // If the callback is dropped without being called, the reply channels in `callers` close, and
    // the callers report an unknown outcome.
    let callback = ProposalCallback::new({
        let core = core.clone();
        move |outcome| {
            drop(in_flight);
            answer_callers(&core, callers, outcome);
        }
    });

    // The entry contains the leader's timestamp and term, so only the leader of that exact term may
    // append it.
    let leader = CommittedLeaderId::new(term);
    let write = core.raft.write(commands).with_leader(leader).responder(callback);
    if let Err(error) = write.await {
        tracing::debug!(%error, "entry not proposed");
    }
}

/// Sends the replies of one entry to its callers.
fn answer_callers(core: &RaftGroup, callers: Vec<Caller>, outcome: ClientWriteResult<TypeConfig>) {
    let items: usize = callers.iter().map(|caller| caller.items).sum();

    let error = match outcome {
        Ok(response) => {
            let Replies(replies) = response.data;
            if replies.len() == items {
                return distribute_replies(callers, replies);
            }
            // This should not happen, because `apply` returns one reply per command. No caller must
            // get a reply meant for another caller.
            record_unknown_outcome(core, items, "the answer was lost")
        }
        Err(ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_)) => {
            core.not_leader_error()
        }
        Err(ClientWriteError::LogEntryDiscarded(_)) => {
            let reason = "the leader changed while the command was in flight";
            record_unknown_outcome(core, items, reason)
        }
        Err(ClientWriteError::ChangeMembershipError(_)) => {
            let reason = "the replica stopped while the command was in flight";
            record_unknown_outcome(core, items, reason)
        }
    };

    refuse_callers(callers, &error);
}

/// Gives each caller, in order, as many replies as it has commands in the entry.
fn distribute_replies(callers: Vec<Caller>, replies: Vec<Result<Reply, Rejection>>) {
    let mut results = replies.into_iter().map(|reply| reply.map_err(ProposeError::from));
    for caller in callers {
        let caller_results = results.by_ref().take(caller.items).collect();
        // The caller may have stopped waiting.
        let _ = caller.reply.send(caller_results);
    }
}

fn refuse_callers(callers: Vec<Caller>, error: &ProposeError) {
    for caller in callers {
        reply_with_error(caller.reply, caller.items, error);
    }
}
