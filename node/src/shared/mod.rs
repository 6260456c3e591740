//! State shared by all parts of the node.
//!
//! The replica, the clock and the keys live as long as the node. This module is the node's lowest
//! layer: nothing here depends on the API or the leader's duties. State that lasts for only one
//! leadership term is in `leader`. A storage fault stops the process. Stopping is safe, because the
//! other members still have sound data.

pub(crate) mod connection_pool;
pub(crate) mod consensus;
pub(crate) mod disk;
pub(crate) mod events;
pub(crate) mod shares;
pub(crate) mod watchers;

use std::io::Write;
use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sched_core::access::ClusterKeyRecord;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::limits::REQUEST_TTL_MS;
use sched_core::tables::SchedulerMetadata;
use sched_core::text::hex;
use sched_core::{NodeId, Rejection, StorageFault, Timestamp};
use sched_proto::v1;
use sched_raft::{BootstrapState, CommandOrigin, ProposeError, Replica, Role};
use sched_worker::executors::MailOptions;
use sched_worker::traces::Tracer;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::config::Config;
use crate::counters::Counters;
use crate::keys::Keys;
pub(crate) use crate::offload::offload;
use crate::shared::connection_pool::Channels;
use crate::shared::disk::Disk;
use crate::shared::events::Events;
use crate::shared::watchers::Watchers;
use crate::state;
use crate::zones::SystemZones;

/// How long a request waits for a majority of nodes to confirm a newly elected leader's clock. The
/// leader retries the clock comparison every 200 ms. This timeout is shorter than the clients'
/// timeout of 1.5 s, so clients receive an explanatory error instead of timing out.
const CLOCK_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry delay for a request that is rejected because the leader's clock is not confirmed.
const UNCONFIRMED_CLOCK_RETRY_AFTER_MS: u64 = 500;

/// State shared by the leader's duties and the APIs. It dereferences to its [`NodeParts`].
///
/// The trait object exists only to shorten compilation. Nearly every future of the node holds this
/// state. If the types of the parts were visible, rustc would prove again for each future that all
/// of them are `Send` and `Sync`.
pub(crate) struct SharedNodeState(Box<dyn Deref<Target = NodeParts> + Send + Sync>);

impl From<NodeParts> for SharedNodeState {
    fn from(parts: NodeParts) -> Self {
        // The inner box is the value that implements `Deref<Target = NodeParts>`.
        Self(Box::new(Box::new(parts)))
    }
}

impl Deref for SharedNodeState {
    type Target = NodeParts;

    fn deref(&self) -> &NodeParts {
        &self.0
    }
}

/// The fields of [`SharedNodeState`].
pub(crate) struct NodeParts {
    pub(crate) config: Config,
    pub(crate) replica: Replica,
    pub(crate) clock: Arc<Clock>,
    pub(crate) zones: Arc<SystemZones>,
    pub(crate) counters: Counters,
    /// Exports tracing spans for runs, and for the attempts that this node's worker executes.
    pub(crate) tracer: Tracer,
    pub(crate) disk: Arc<Disk>,
    pub(crate) keys: Arc<Keys>,
    /// Connections to the other nodes' client ports.
    pub(crate) channels: Channels,
    /// Wakes requests that wait for a change of a task, a run or an access record.
    pub(crate) watchers: Arc<Watchers>,
    /// The recent changes of tasks and runs, for clients that follow them as a stream.
    pub(crate) events: Arc<Events>,

    /// Cancelled when the node begins to stop, so that waiting callers switch to another node.
    pub(crate) stopping: CancellationToken,
    /// Set once this node has heard from a leader and caught up with the log, for the first time
    /// since startup.
    pub(crate) has_caught_up: AtomicBool,
    /// The fault that keeps this node's own worker from taking runs, with advice for the operator.
    /// Once set, it is not cleared until the node restarts.
    pub(crate) worker_fault: OnceLock<String>,
    /// The StatefulSet of this node, if it runs as a pod.
    pub(crate) stateful_set: OnceLock<Arc<crate::stateful_set::StatefulSet>>,
    /// Measures stalls of the consensus thread. It is unset in the simulation, which has no such
    /// thread.
    pub(crate) stall_monitor: OnceLock<Arc<crate::shared::consensus::StallMonitor>>,
}

/// Whether a command may be applied while the state's time stands still. The parts of these
/// commands that need a confirmed time have checks of their own.
fn tolerates_stale_time(command: &Command) -> bool {
    matches!(
        command,
        Command::Enqueue { .. } | Command::AssignSubmitted { .. } | Command::Step { .. }
    )
}

fn unconfirmed_clock_error() -> Rejection {
    let message = "the clocks of a majority of nodes do not confirm the leader's";
    Rejection::overloaded(message, UNCONFIRMED_CLOCK_RETRY_AFTER_MS)
}

impl SharedNodeState {
    /// Reads the state's counters and flags from this node's tables.
    pub(crate) fn metadata(&self) -> SchedulerMetadata {
        state::read_counters_and_flags(&self.replica.view()).or_stop()
    }

    /// Reads the record of valid cluster keys from this node's tables.
    pub(crate) fn key_record(&self) -> ClusterKeyRecord {
        state::read_cluster_key_record(&self.replica.view()).or_stop()
    }

    /// Returns the cluster id in hexadecimal, or an empty string before the cluster is
    /// bootstrapped.
    pub(crate) fn cluster_id(&self) -> String {
        cluster_id_hex(&self.replica.watch_bootstrap_state().borrow())
    }

    pub(crate) fn role(&self) -> Role {
        self.replica.watch_role().borrow().clone()
    }

    pub(crate) fn is_leading(&self) -> bool {
        self.replica.watch_role().borrow().leading
    }

    /// Proposes client commands.
    ///
    /// The time in the replicated state does not advance until a majority of nodes confirm the
    /// leader's clock. A small lag is harmless, but a large lag would make request keys seem to
    /// come from the future. So if the lag is large, this function first waits until the clock is
    /// confirmed. If the wait times out, the commands are rejected with a temporary error, unless
    /// they only keep the calls of applications going.
    pub(crate) async fn propose(
        &self,
        origin: CommandOrigin,
        items: Vec<CommandWithOrigin>,
    ) -> Vec<Result<Reply, ProposeError>> {
        let mut confirmed = self.clock.watch_confirmed();
        // Apply this check even if this node does not seem to be the leader yet. A new leader
        // begins to accept proposals shortly before its duties (background loops) start.
        let must_wait = !*confirmed.borrow_and_update() && self.is_replicated_time_stale();
        if must_wait {
            let confirmation = confirmed.wait_for(|is_confirmed| *is_confirmed);
            let has_timed_out = timeout(CLOCK_CONFIRM_TIMEOUT, confirmation).await.is_err();
            if has_timed_out && !items.iter().all(|item| tolerates_stale_time(&item.command)) {
                let error = ProposeError::Reject(unconfirmed_clock_error());
                return vec![Err(error); items.len()];
            }
        }

        self.replica.propose(origin, items).await
    }

    /// Returns the leader's time, once a majority of nodes have confirmed its clock. Use it to
    /// compute stored values, such as a first run time.
    ///
    /// # Errors
    /// Fails if the clock is not confirmed within `CLOCK_CONFIRM_TIMEOUT`, or if another node has
    /// become the leader.
    pub(crate) async fn leader_time(&self) -> Result<Timestamp, Rejection> {
        let mut confirmed = self.clock.watch_confirmed();
        if *confirmed.borrow() {
            return Ok(self.clock.now());
        }

        let mut roles = self.replica.watch_role();
        let this_node = self.replica.node();
        let is_deposed =
            |role: &Role| role.leader.as_ref().is_some_and(|leader| leader.node != this_node);
        let confirmation = confirmed.wait_for(|is_confirmed| *is_confirmed);
        tokio::select! {
            biased;
            outcome = timeout(CLOCK_CONFIRM_TIMEOUT, confirmation) => match outcome {
                Ok(_) => Ok(self.clock.now()),
                Err(_) => Err(unconfirmed_clock_error()),
            },
            _ = roles.wait_for(is_deposed) => {
                // The new leader is known, so the client need not wait before it tries again.
                let retry_after_ms = 1;
                Err(Rejection::overloaded("another node leads now", retry_after_ms))
            }
        }
    }

    fn is_replicated_time_stale(&self) -> bool {
        let now = self.clock.now();
        let metadata = state::read_counters_and_flags(&self.replica.shared_view()).or_stop();
        is_too_far_from_state_time(now, metadata.now)
    }

    /// Returns the fault of this node's own worker.
    pub(crate) fn worker_fault(&self) -> Option<v1::WorkerFault> {
        let worker = self.config.worker_name();
        let reason = self.worker_fault.get()?.clone();
        Some(v1::WorkerFault { worker, reason })
    }

    /// Returns the leader's client address. If this node is the leader, the address comes from its
    /// configuration, because the member list may still have an older address.
    pub(crate) fn leader_address(&self) -> Option<String> {
        let leader = self.role().leader?;
        if leader.node == self.replica.node() {
            return Some(self.config.advertise.clone());
        }
        Some(leader.client_address)
    }

    /// Returns the mail options, for this node's worker and for notifications.
    pub(crate) fn mail_options(&self) -> MailOptions {
        let bootstrap = self.replica.watch_bootstrap_state();
        self.config.mail.options(move || cluster_id_hex(&bootstrap.borrow()))
    }

    /// Returns the leader's client address, if the leader is another node and accepts this node's
    /// messages.
    pub(crate) fn remote_leader_address(&self) -> Option<String> {
        let leader = self.role().leader?;
        if leader.node == self.replica.node() || self.is_refused_by(leader.node) {
            return None;
        }
        Some(leader.client_address)
    }

    /// Whether a member rejects this node's messages. This can happen if the address stored for a
    /// former leader now belongs to another cluster.
    pub(crate) fn is_refused_by(&self, node: NodeId) -> bool {
        let members = self.replica.members();
        members.iter().any(|member| member.node == node && member.refuses.is_some())
    }
}

/// Whether the leader's clock differs so much from the time in the replicated state that the leader
/// cannot handle a request. For example, a leader whose clock is years behind would resolve
/// "in 2 s" to a time long past.
fn is_too_far_from_state_time(leader: Timestamp, state: Timestamp) -> bool {
    let ahead_ms = leader.as_millis().saturating_sub(state.as_millis());
    ahead_ms.saturating_abs() > REQUEST_TTL_MS
}

/// Returns the cluster id in hexadecimal, or an empty string before the cluster is bootstrapped.
fn cluster_id_hex(bootstrap: &BootstrapState) -> String {
    match bootstrap {
        BootstrapState::Done { cluster } => hex(cluster),
        BootstrapState::Waiting { .. } | BootstrapState::Failed { .. } => String::new(),
    }
}

/// Stops the process, because this node's tables are damaged or unreadable. No acknowledged write
/// is lost, because the other nodes have copies.
pub(crate) fn stop_on_fault(fault: &StorageFault) -> ! {
    tracing::error!(error = %fault, "state tables unusable");
    // Print it too, in case logging is off.
    let _ = writeln!(
        std::io::stderr(),
        "schednode: {fault}; this node stops. Keep its data folder for analysis, start it with \
         an empty one and add it to the cluster as a new member; the other members hold all \
         acknowledged data"
    );
    std::process::exit(sched_raft::FATAL_EXIT_CODE)
}

/// Unwraps a result, or stops the process if the result is a storage fault.
pub(crate) trait StopOnFault<T> {
    /// See [`stop_on_fault`].
    fn or_stop(self) -> T;
}

impl<T> StopOnFault<T> for Result<T, StorageFault> {
    fn or_stop(self) -> T {
        self.unwrap_or_else(|fault| stop_on_fault(&fault))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_time_too_far_from_the_state_is_detected() {
        let state = Timestamp::from_millis(1_800_000_000_000);
        for (ahead_ms, expected) in [
            (0, false),
            (REQUEST_TTL_MS, false),
            (-REQUEST_TTL_MS, false),
            (REQUEST_TTL_MS + 1, true),
            (-REQUEST_TTL_MS - 1, true),
            (-94_608_000_000, true),
        ] {
            assert_eq!(
                is_too_far_from_state_time(state.plus_millis(ahead_ms), state),
                expected,
                "{ahead_ms}"
            );
        }
        assert!(is_too_far_from_state_time(Timestamp::MIN, Timestamp::MAX));
    }
}
