//! Group commit: packs the waiting commands of all callers into log entries, so that many commands
//! share one synced write and one quorum round.
//!
//! There is no batching delay. If the limit on in-flight entries is not reached, all waiting
//! commands are proposed immediately. Otherwise they accumulate for the next entry. So a single
//! command is not delayed, and groups grow with the load. Callers that are ready to run at the same
//! time share an entry, because an extra entry costs every node much more than an extra command
//! does. For the same reason, commands that nobody waits for can be delayed until the next entry is
//! proposed anyway ([`crate::Replica::propose_within_delay`]).
//!
//! Clients share the proposer by fair queuing: see [`fair`]. Fair queuing alone would have little
//! effect, because a single group has room for all waiting commands from a few hundred callers. So
//! the number of client commands in flight is limited too, which bounds the work ahead of a new
//! command. While busy clients use up this limit, commands from clients within their fair share are
//! still proposed at once, in small separate entries.
//!
//! Large commands have a lane of their own, because an application sends its large and its small
//! calls with the same token.

mod fair;
mod queue;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use fair::{FairQueue, Ticket};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
pub use queue::CommandOrigin;
use queue::{Proposal, ProposalGroup, ProposeResult, RETRY_AFTER_MS, reply_with_error};
pub(crate) use queue::{ProposalSource, Queue};
use sched_core::Timestamp;
use sched_core::command::CommandWithOrigin;
use sched_core::limits::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX};
use sched_core::tables::codec::{self, EncodedItem};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::core::RaftGroup;
use crate::error::ProposeError;
use crate::role::Role;
use crate::types::{CommittedLeaderId, EncodedCommands, ProposalCallback, TypeConfig};

/// Maximum number of entries proposed and not yet applied. A higher limit hides disk latency. A
/// lower limit packs more commands into each entry.
const IN_FLIGHT_ENTRIES_MAX: usize = 4;
/// Maximum size of a command. It is half the maximum size of a log record, which leaves room for
/// the rest of the log entry.
pub(crate) const COMMAND_BYTES_MAX: usize = sched_core::limits::RECORD_BYTES_MAX / 2;
/// Size from which a client's command counts as large.
const BULK_BYTES_MIN: usize = 128 * 1024;

fn refuse_callers(
    callers: Vec<(usize, oneshot::Sender<Vec<ProposeResult>>)>,
    error: &ProposeError,
) {
    for (items, reply) in callers {
        reply_with_error(reply, items, error);
    }
}

/// Proposes commands and waits for their replies, one per item, in order.
pub(crate) async fn propose(
    core: &RaftGroup,
    lane: ProposalSource,
    items: Vec<CommandWithOrigin>,
) -> Vec<ProposeResult> {
    if !core.is_leader() {
        let error =
            if core.stop.is_cancelled() { ProposeError::Stopped } else { core.not_leader_error() };
        return vec![Err(error); items.len()];
    }
    let deadline =
        tokio::time::Instant::now() + Duration::from_millis(core.options.propose_timeout_ms);
    let mut answers = Vec::with_capacity(items.len());
    let part_items_max = match lane {
        ProposalSource::Internal | ProposalSource::Rider => ENTRY_COMMANDS_MAX,
        // The commands are split into parts below. Limit each part to half of
        // `IN_FLIGHT_ITEMS_MAX`, so that a single client call does not use up all in-flight
        // capacity.
        ProposalSource::Client(_) | ProposalSource::Bulk(_) => queue::IN_FLIGHT_ITEMS_MAX / 2,
    };
    let parts = split_into_parts(items, part_items_max);
    // All parts take the same lane, so that they keep their order.
    let is_bulk =
        parts.iter().flat_map(|(items, _)| items).any(|item| item.len() >= BULK_BYTES_MIN);
    let lane = match lane {
        ProposalSource::Client(origin) if is_bulk => ProposalSource::Bulk(origin),
        lane => lane,
    };
    // Queue all parts before waiting for the first, so that they end up in adjacent entries.
    let parts: Vec<_> = parts
        .into_iter()
        .map(|(items, bytes)| (items.len(), enqueue(core, lane, items, bytes)))
        .collect();
    core.queue.notify_proposer(lane).await;
    for (items, queued) in parts {
        match queued {
            Err(error) => answers.extend(std::iter::repeat_n(Err(error), items)),
            Ok((ticket, reply)) => match tokio::time::timeout_at(deadline, reply).await {
                Ok(Ok(part)) => answers.extend(part),
                Ok(Err(_)) => {
                    answers.extend(unknown_outcome_errors(core, items, "the replica stopped"))
                }
                Err(_) if core.queue.withdraw(lane, ticket) => {
                    core.board.counters.lock().overloaded += 1;
                    let error = ProposeError::Overloaded {
                        waiting: core.queue.queued_items(),
                        retry_after_ms: RETRY_AFTER_MS,
                    };
                    answers.extend(std::iter::repeat_n(Err(error), items));
                }
                Err(_) => answers.extend(unknown_outcome_errors(
                    core,
                    items,
                    "no quorum answered in time",
                )),
            },
        }
    }
    answers
}

/// Splits a caller's commands into parts that each have at most `part_items_max` commands and fit
/// into one log entry. A command too large for any entry gets its own part.
///
/// This function also encodes the commands. It runs in the caller's async task, so the proposer
/// only has to concatenate the encoded bytes.
fn split_into_parts(
    items: Vec<CommandWithOrigin>,
    part_items_max: usize,
) -> Vec<(Vec<EncodedItem>, usize)> {
    let mut parts: Vec<(Vec<EncodedItem>, usize)> = Vec::new();
    for item in items {
        let item = item.encoded();
        let bytes = item.len();
        match parts.last_mut() {
            Some((part, sum)) if part.len() < part_items_max && *sum + bytes <= ENTRY_BYTES_MAX => {
                part.push(item);
                *sum += bytes;
            }
            _ => parts.push((vec![item], bytes)),
        }
    }
    parts
}

fn enqueue(
    core: &RaftGroup,
    lane: ProposalSource,
    items: Vec<EncodedItem>,
    bytes: usize,
) -> Result<(Ticket, oneshot::Receiver<Vec<ProposeResult>>), ProposeError> {
    let count = items.len();
    if bytes > COMMAND_BYTES_MAX {
        return Err(ProposeError::TooLarge { bytes, bytes_max: COMMAND_BYTES_MAX });
    }
    let (reply, answer) = oneshot::channel();
    match core.queue.push(lane, Proposal { items, bytes, reply }) {
        Ok(ticket) => {
            core.board.counters.lock().proposed_items += count as u64;
            Ok((ticket, answer))
        }
        Err(error) => {
            core.board.counters.lock().overloaded += 1;
            Err(error)
        }
    }
}

fn unknown_outcome_errors(
    core: &RaftGroup,
    items: usize,
    reason: &str,
) -> impl Iterator<Item = ProposeResult> + use<> {
    core.board.counters.lock().unknown += items as u64;
    std::iter::repeat_n(Err(ProposeError::Unknown { reason: reason.to_owned() }), items)
}

/// Proposes queued commands until the replica stops.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_ENTRIES_MAX));
    let mut roles = core.roles.subscribe();
    loop {
        let permit =
            wait_refusing_on_leadership_loss(&core, &mut roles, in_flight.clone().acquire_owned())
                .await;
        let Some(Ok(permit)) = permit else { break };
        let Some(group) =
            wait_refusing_on_leadership_loss(&core, &mut roles, core.queue.next_group()).await
        else {
            break;
        };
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

/// An entry proposed and not yet applied.
struct InFlightEntry {
    core: Arc<RaftGroup>,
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
            done = &mut wait => return Some(done),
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

async fn propose_group(group: ProposalGroup, stamp: Timestamp, in_flight: InFlightEntry) {
    let core = in_flight.core.clone();
    let ProposalGroup { items, callers, .. } = group;
    // Go by the role that callers see. `Raft::as_leader` of openraft 0.10.2 reads metrics that can
    // still deny the leadership after the term's first entry has been applied.
    if !core.is_leader() {
        return refuse_callers(callers, &core.not_leader_error());
    }
    let term = core.roles.borrow().term;
    let commands = EncodedCommands(codec::encode_entry(term, stamp, &items).into());
    drop(items);
    core.board.counters.lock().proposed_entries += 1;
    // If the callback is dropped without being called, the reply channels in `callers` close, and
    // the callers report an unknown outcome.
    let answered = ProposalCallback::new({
        let core = core.clone();
        move |outcome| {
            drop(in_flight);
            answer_callers(&core, callers, outcome);
        }
    });
    // The entry contains the leader's timestamp and term, so only the leader of that exact term may
    // append it.
    let write =
        core.raft.write(commands).with_leader(CommittedLeaderId::new(term)).responder(answered);
    if let Err(e) = write.await {
        tracing::debug!(error = %e, "entry not proposed");
    }
}

/// Sends the replies of one entry to its callers.
fn answer_callers(
    core: &RaftGroup,
    callers: Vec<(usize, oneshot::Sender<Vec<ProposeResult>>)>,
    outcome: ClientWriteResult<TypeConfig>,
) {
    let expected: usize = callers.iter().map(|(items, _)| items).sum();
    let reason = match outcome {
        Ok(response) if response.data.0.len() == expected => {
            let mut replies =
                response.data.0.into_iter().map(|reply| reply.map_err(ProposeError::from));
            for (items, reply) in callers {
                // The caller may have stopped waiting.
                let _ = reply.send(replies.by_ref().take(items).collect());
            }
            return;
        }
        // This should not happen, because `apply` returns one reply per command. No caller must get
        // a reply meant for another caller.
        Ok(_) => "the answer was lost",
        Err(ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_)) => {
            return refuse_callers(callers, &core.not_leader_error());
        }
        Err(ClientWriteError::LogEntryDiscarded(_)) => {
            "the leader changed while the command was in flight"
        }
        Err(ClientWriteError::ChangeMembershipError(_)) => {
            "the replica stopped while the command was in flight"
        }
    };
    core.board.counters.lock().unknown += expected as u64;
    refuse_callers(callers, &ProposeError::Unknown { reason: reason.to_owned() });
}
