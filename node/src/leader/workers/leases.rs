//! Leases. A heartbeat counts once a quorum has confirmed that this node still leads, and so does the silence of a worker.

use super::registry::DueSessionExpiry;
use crate::leader::{LeaderTerm, RETRY_DELAY, propose_until_complete};
use crate::shared::StopOnFault;
use crate::state;
use futures::{StreamExt, stream};
use sched_core::Rejection;
use sched_core::command::Command;
use sched_raft::ProposeError;
use std::sync::Arc;
use std::time::Duration;

/// How often to check the leases. While a worker is silent, each check also confirms the quorum.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Sessions that are expired at once, so that a whole rack shares a few log entries.
const CONCURRENT_EXPIRIES_MAX: usize = 256;

/// Shortest time between two confirmations, so that the heartbeats of many workers share one. An urgent one does not wait.
const CONFIRM_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Confirms heartbeats. One quorum check, started after their receipt, serves all workers, so a deposed leader cannot extend a lease.
pub(crate) async fn confirm_heartbeats(term: Arc<LeaderTerm>) {
    loop {
        term.registry.beat.notified().await;
        let beats = term.registry.take_heartbeats();
        if beats.is_empty() {
            continue;
        }
        // Confirm only the leadership: a worker is not to blame for tables that lag behind.
        match term.replica.confirm_leadership().await {
            Ok(()) => term.registry.confirm_heartbeats(beats),
            // Unconfirmed heartbeats are not acknowledged. The workers send new ones.
            Err(e) => tracing::warn!(error = %e, term = term.number, "heartbeats not confirmed"),
        }
        let _ = tokio::time::timeout(CONFIRM_INTERVAL_MIN, term.registry.urgent_beat.notified()).await;
    }
}

/// Takes back the runs of silent workers as their leases expire.
pub(crate) async fn expire_sessions(term: Arc<LeaderTerm>) {
    let registry = &term.registry;
    loop {
        let wait = registry.time_until_next_expiry(term.clock.since_boot()).unwrap_or(LEASE_CHECK_INTERVAL);
        tokio::time::sleep(wait.clamp(RETRY_DELAY, LEASE_CHECK_INTERVAL)).await;
        if !registry.has_worker_missed_heartbeat(term.clock.since_boot())
            || term.replica.confirm_leadership().await.is_err()
        {
            continue;
        }
        let expiries = stream::iter(registry.expire_due_leases(term.clock.since_boot()));
        expiries.for_each_concurrent(CONCURRENT_EXPIRIES_MAX, |expiry| expire_session(&term, expiry)).await;
    }
}

async fn expire_session(term: &LeaderTerm, expiry: DueSessionExpiry) {
    let session = expiry.session;
    if expiry.is_first {
        tracing::warn!(%session, worker = expiry.worker, term = term.number, "worker lease expired");
    }
    let command = Command::SessionExpire {
        session,
        opened_at_position: expiry.opened_at_position,
        silent_ms: u64::try_from(expiry.silence.as_millis()).unwrap_or(u64::MAX),
    };
    // Any other rejection means that the session was opened again.
    let has_expired = matches!(
        propose_until_complete(term, command).await,
        Ok(()) | Err(ProposeError::Reject(Rejection::NoSession { .. }))
    );
    if has_expired && expiry.is_first {
        term.counters.sessions_expired.add(1);
    }
    match state::session(&term.replica.view(), session).or_stop() {
        None => term.registry.remove(session, "the lease expired: no heartbeat was confirmed in time"),
        Some(stays) => match stays.silence {
            Some(silence) => term.registry.schedule_next_expiry(session, stays.opened_at_position, silence),
            // The session was opened again. Restart its lease here, in case the new connection broke before it could do so.
            None => term.registry.restart_lease(session, stays.opened_at_position),
        },
    }
}
