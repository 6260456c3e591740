//! Leases. A heartbeat counts once a quorum has confirmed that this node still leads, and so does the silence of a worker.

use super::registry::Expiry;
use super::{RETRY, Term, propose_one};
use crate::shared::{OrStop, Shared};
use crate::state;
use sched_core::command::{Command, Reject, Reply};
use sched_raft::ProposeError;
use std::sync::Arc;
use std::time::Duration;

/// Interval between two looks at the leases. While a worker is silent, each of them confirms the quorum.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Shortest time between two confirmations, so that the heartbeats of many workers share one.
const CONFIRM_EVERY: Duration = Duration::from_millis(100);

/// Confirms heartbeats. One quorum check, started after their receipt, serves all workers, so a deposed leader cannot extend a lease.
pub(super) async fn confirm_heartbeats(shared: Arc<Shared>, term: Arc<Term>) {
    loop {
        term.registry.beat.notified().await;
        let beats = term.registry.take_beats();
        if beats.is_empty() {
            continue;
        }
        // Confirm only the leadership: a worker is not to blame for tables that lag behind.
        match shared.replica.confirm_leadership().await {
            Ok(()) => term.registry.confirm(beats),
            // Unconfirmed heartbeats are not acknowledged. The workers send new ones.
            Err(e) => tracing::warn!(error = %e, term = term.number, "heartbeats not confirmed"),
        }
        tokio::time::sleep(CONFIRM_EVERY).await;
    }
}

/// Takes back the runs of silent workers as their leases expire.
pub(super) async fn expire_sessions(shared: Arc<Shared>, term: Arc<Term>) {
    let registry = &term.registry;
    loop {
        let wait = registry.until_expiry(shared.clock.boot()).unwrap_or(LOOK_EVERY);
        tokio::time::sleep(wait.clamp(RETRY, LOOK_EVERY)).await;
        if !registry.is_any_silent(shared.clock.boot()) || shared.replica.confirm_leadership().await.is_err() {
            continue;
        }
        for expiry in registry.expired(shared.clock.boot()) {
            let session = expiry.session;
            if expiry.is_first {
                tracing::warn!(%session, worker = expiry.worker, term = term.number, "worker lease expired");
            }
            if expire(&shared, &expiry).await && expiry.is_first {
                shared.counters.sessions_expired.add(1);
            }
            match state::session(&shared.replica.view(), session).or_stop() {
                None => registry.remove(session, "the lease expired: no heartbeat was confirmed in time"),
                Some(stays) => match stays.silence {
                    Some(silence) => registry.stays_silent(session, stays.bound, silence),
                    // The connection that opened it again renews the lease, unless it broke before.
                    None => registry.opened_again(session, stays.bound),
                },
            }
        }
    }
}

/// Returns false if the session was opened again.
async fn expire(shared: &Shared, expiry: &Expiry) -> bool {
    let command = Command::SessionExpire {
        session: expiry.session,
        bound: expiry.bound,
        silent_ms: u64::try_from(expiry.silence.as_millis()).unwrap_or(u64::MAX),
    };
    loop {
        match propose_one(shared, command.clone()).await {
            Ok(Reply::Count { more: true, .. }) => {}
            Ok(_) | Err(ProposeError::Reject(Reject::NoSession { .. })) => return true,
            Err(ProposeError::Reject(_)) => return false,
            Err(e) => {
                tracing::warn!(error = %e, session = %expiry.session, "session not expired, retrying");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
