//! Leases: how long the cluster waits for a silent worker. `docs/contributing/protocol.md` has the
//! rules.
//!
//! A worker that has lost contact with the leader stops its attempts shortly before their lease
//! ends. The leader takes the attempts back shortly after the lease has ended. The worker and the
//! leader both use this module to compute these times, so their results agree. Each side measures
//! the elapsed time with its own clock. With the shortest lease, 10 s:
//!
//! ```text
//!  0 s  last contact
//!  6 s  the worker asks the attempt to stop
//!  8 s  the worker kills the attempt
//! 10 s  the lease ends
//! 11 s  the leader takes the attempt back
//! ```
//!
//! A worker's session has a lease, and so does each attempt, whose lease can be longer. A *grant*
//! is the leader's permission to start an attempt. Some attempts must ask for one
//! ([`needs_grant`]), so that the leader knows whether they may have started.

use std::time::Duration;

/// Lease of a session, in milliseconds. It is also the shortest lease that an attempt can have.
pub const SESSION_LEASE_MS: u64 = 10_000;

/// Minimum lease for a run that must execute [alone](crate::run::queue::Isolation::Alone) on its
/// worker. This lease is long enough that the run [needs a grant](needs_grant) from the leader
/// before it starts. The leader thus knows whether the run may have started, and does not blame a
/// worker's crash on a run that was still waiting.
pub const LONE_RUN_LEASE_MS_MIN: u64 = SESSION_LEASE_MS + 1000;

/// Default lease for an action that keeps running after its worker exits. The lease outlasts an
/// upgrade, a restart or a short network outage.
pub const DETACHED_ACTION_LEASE_DEFAULT_MS: u64 = 5 * 60 * 1000;

/// Maximum lease, and thus the longest time for which a dead machine can block its runs.
pub const MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns how long a worker must be silent before the leader ends its lease: the lease, plus 1 %
/// for clock drift, plus a fixed margin.
pub const fn with_margin_ms(lease_ms: u64) -> u64 {
    lease_ms.saturating_add(lease_ms / 100).saturating_add(900)
}

/// Upper limit for the safety margin before a lease ends. An attempt is asked to stop when the time
/// left on its lease is twice the margin. It is killed when the time left equals the margin.
const STOP_MARGIN_MAX: Duration = Duration::from_secs(10);

/// Returns two timeouts for an attempt with this lease, both counted from the last contact with the
/// leader. After the first, the attempt is asked to stop. After the second, it is killed.
pub fn stop_and_kill_timeouts(lease: Duration) -> (Duration, Duration) {
    let margin = (lease / 5).min(STOP_MARGIN_MAX);
    (lease - 2 * margin, lease - margin)
}

/// Whether the worker must wait for a `Grant` from the leader before it starts an attempt. An
/// attempt that still waits for its grant cannot have started, so the leader takes that attempt
/// back as soon as the session's lease ends.
pub const fn needs_grant(at_most_once: bool, lease_ms: u64) -> bool {
    at_most_once || lease_ms > SESSION_LEASE_MS
}

/// Returns the default lease of an action that keeps running after its worker exits. `period_ms` is
/// the time between two occurrences of a recurring task.
///
/// Where possible, the lease plus its safety margin fits into one period. If the worker's machine
/// dies, its run then holds up at most one further occurrence.
pub fn default_detached_lease_ms(period_ms: Option<u64>) -> u64 {
    match period_ms {
        Some(period) => (period / 10 * 9).clamp(SESSION_LEASE_MS, DETACHED_ACTION_LEASE_DEFAULT_MS),
        None => DETACHED_ACTION_LEASE_DEFAULT_MS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_lease_of_a_recurring_task_ends_within_its_period() {
        assert_eq!(with_margin_ms(SESSION_LEASE_MS), 11_000);
        assert_eq!(default_detached_lease_ms(None), DETACHED_ACTION_LEASE_DEFAULT_MS);
        assert_eq!(default_detached_lease_ms(Some(1000)), SESSION_LEASE_MS);
        assert_eq!(default_detached_lease_ms(Some(u64::MAX)), DETACHED_ACTION_LEASE_DEFAULT_MS);
        for period in (12..4000).map(|seconds| seconds * 1000) {
            assert!(with_margin_ms(default_detached_lease_ms(Some(period))) < period, "{period}");
        }
    }
}
