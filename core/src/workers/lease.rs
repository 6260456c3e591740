//! Leases: how long the cluster waits for a silent worker. `docs/contributing/protocol.md` has the rules.
//!
//! A worker without contact stops its attempts shortly before their lease ends, and the leader takes them back shortly after. Both compute
//! their margins here, so that they agree. They measure the time themselves.

use std::time::Duration;

/// Lease of a session, and the shortest of an attempt, in milliseconds.
pub const SESSION_LEASE_MS: u64 = 10_000;
/// Shortest lease of a run that must be [alone](crate::run::queue::Isolation::Alone). It [needs a grant](needs_grant), so the death of its
/// worker does not count against the run while it waits there.
pub const LONE_RUN_LEASE_MS_MIN: u64 = SESSION_LEASE_MS + 1000;
/// Default lease of an action that survives its worker: longer than an upgrade, a restart or a short outage of the network.
pub const DETACHED_ACTION_LEASE_DEFAULT_MS: u64 = 5 * 60 * 1000;
/// Longest lease: a dead machine holds up its runs for this long.
pub const MAX_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns the silence after which the leader ends a lease: 1 % more for clocks that differ in rate, and a margin.
pub const fn with_margin_ms(lease_ms: u64) -> u64 {
    lease_ms.saturating_add(lease_ms / 100).saturating_add(900)
}

/// Longest time between the request to end and the kill, and between the kill and the end of the lease.
const STOP_MARGIN_MAX: Duration = Duration::from_secs(10);

/// Returns the times without contact after which an attempt with this lease is asked to end, and is killed.
pub fn stop_and_kill_timeouts(lease: Duration) -> (Duration, Duration) {
    let margin = (lease / 5).min(STOP_MARGIN_MAX);
    (lease - 2 * margin, lease - margin)
}

/// Whether an attempt starts only after a `Grant`. Without one, the end of the session's lease takes it back, because it cannot have
/// started.
pub const fn needs_grant(at_most_once: bool, lease_ms: u64) -> bool {
    at_most_once || lease_ms > SESSION_LEASE_MS
}

/// Returns the default lease of an action that survives its worker. `period_ms` is the time between two occurrences of a recurring task.
///
/// The lease and its margin end within one period, so a dead machine costs at most one further occurrence.
pub fn default_detached_lease_ms(period_ms: Option<u64>) -> u64 {
    period_ms.map_or(DETACHED_ACTION_LEASE_DEFAULT_MS, |period| {
        (period / 10 * 9).clamp(SESSION_LEASE_MS, DETACHED_ACTION_LEASE_DEFAULT_MS)
    })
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
