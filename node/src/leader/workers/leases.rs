//! Worker leases. A heartbeat extends a lease, and a long silence makes it expire. Before the
//! leader extends or expires a lease, it asks a quorum to confirm its leadership.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use sched_core::Rejection;
use sched_core::command::Command;
use sched_raft::ProposeError;
use tokio::time::{Instant, timeout_at};

use super::registry::DueSessionExpiry;
use crate::leader::{LeaderTerm, RETRY_DELAY, propose_until_complete};
use crate::shared::StopOnFault;
use crate::state;

/// How often to check for expired leases. If a worker has missed a heartbeat, each check also asks
/// a quorum to confirm this node's leadership.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of sessions that the leader expires concurrently. Concurrent expiries can share a
/// log entry, so the failure of a whole rack of workers takes only a few entries.
const CONCURRENT_EXPIRIES_MAX: usize = 256;

/// How long a heartbeat waits to be confirmed by the messages that the nodes exchange anyway. After
/// that, the leader asks a quorum just for the heartbeats. It asks at once if a heartbeat is
/// *urgent*, which means that the reply to a polling worker waits for it.
const CONFIRM_DELAY: Duration = Duration::from_millis(300);

/// Confirms worker heartbeats in batches. That takes a quorum's replies to messages that were sent
/// after the heartbeat arrived, so a deposed leader cannot extend a lease.
pub(crate) async fn confirm_heartbeats(term: Arc<LeaderTerm>) {
    let mut is_urgent = false;
    loop {
        let Some(waits_since) = term.confirm_proven_heartbeats() else {
            term.registry.beat.notified().await;
            is_urgent = false;
            continue;
        };

        // Give the usual messages between nodes time to confirm the remaining heartbeats.
        if !is_urgent && waits_since.elapsed() < CONFIRM_DELAY {
            let urgent_beat = term.registry.urgent_beat.notified();
            is_urgent = timeout_at(waits_since + CONFIRM_DELAY, urgent_beat).await.is_ok();
            continue;
        }

        is_urgent = false;
        let beats = term.registry.take_heartbeats();
        // Confirm leadership without waiting for the tables to catch up, so that a worker does not
        // lose its lease because the leader applies entries slowly.
        match term.replica.confirm_leadership().await {
            Ok(()) => term.registry.confirm_heartbeats(beats),
            // Leadership was not confirmed, so do not acknowledge these heartbeats. The workers
            // will send new heartbeats.
            Err(error) => tracing::warn!(%error, term = term.number, "heartbeats not confirmed"),
        }
    }
}

impl LeaderTerm {
    /// Confirms the heartbeats that need no quorum round any more. Returns the time at which the
    /// oldest remaining heartbeat began to wait.
    pub(super) fn confirm_proven_heartbeats(&self) -> Option<Instant> {
        self.registry.confirm_heartbeats_before(self.replica.confirmed_at(self.number))
    }
}

/// Expires the leases of workers that have stopped sending heartbeats, and takes back their runs.
pub(crate) async fn expire_sessions(term: Arc<LeaderTerm>) {
    let registry = &term.registry;
    loop {
        let until_expiry = registry
            .time_until_next_expiry(term.clock.since_boot())
            .unwrap_or(LEASE_CHECK_INTERVAL);
        let until_check = term.clock.until_tick(LEASE_CHECK_INTERVAL);
        tokio::time::sleep(until_expiry.min(until_check).max(RETRY_DELAY)).await;

        if !registry.has_worker_missed_heartbeat(term.clock.since_boot()) {
            continue;
        }
        // Without a quorum, no heartbeat can be confirmed, so the silence says nothing about the
        // worker.
        if term.replica.confirm_leadership().await.is_err() {
            continue;
        }

        let expiries = registry.expire_due_leases(term.clock.since_boot());
        stream::iter(expiries)
            .for_each_concurrent(CONCURRENT_EXPIRIES_MAX, |expiry| expire_session(&term, expiry))
            .await;
    }
}

/// Proposes `SessionExpire`, and updates the registry to match what is left of the session.
async fn expire_session(term: &LeaderTerm, expiry: DueSessionExpiry) {
    let session = expiry.session;
    if expiry.is_first {
        tracing::warn!(
            %session,
            worker = expiry.worker,
            term = term.number,
            "worker lease expired"
        );
    }

    let command = Command::SessionExpire {
        session,
        opened_at_position: expiry.opened_at_position,
        silent_ms: u64::try_from(expiry.silence.as_millis()).unwrap_or(u64::MAX),
    };
    let result = propose_until_complete(term, command).await;

    // `NoSession` means that the session is already gone, which counts as expired. Any other
    // rejection means that the worker has reopened the session.
    let has_expired =
        matches!(result, Ok(()) | Err(ProposeError::Reject(Rejection::NoSession { .. })));
    if has_expired && expiry.is_first {
        term.counters.sessions_expired.add(1);
    }

    let Some(stored) = state::session(&term.replica.view(), session).or_stop() else {
        term.registry.remove(session, "the lease expired: no heartbeat was confirmed in time");
        return;
    };
    match stored.silence {
        Some(silence) => {
            term.registry.schedule_next_expiry(session, stored.opened_at_position, silence)
        }
        // The worker has reopened the session. Normally its new connection restarts the lease. But
        // that connection may have broken too early, so restart the lease here as well.
        None => term.registry.restart_lease(session, stored.opened_at_position),
    }
}
