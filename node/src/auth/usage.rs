//! What callers did on a node, for the leader's records: rejected calls, and tokens that were used.

use sched_core::Timestamp;
use sched_core::access::{AccessToken, Principal, Refusal, RefusalCounter};
use sched_core::call::Call;
use sched_core::command::AccessChange;
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use std::collections::BTreeSet;
use std::net::IpAddr;

const DAY_MS: i64 = 86_400_000;

/// Rejected calls and used tokens since the last report to the leader.
#[derive(Default)]
pub(crate) struct UsageLog {
    refusals: RefusalCounter,
    tokens_used: BTreeSet<u64>,
}

impl UsageLog {
    /// Counts a rejected call.
    pub(crate) fn record_refusal(&mut self, principal: Option<Principal>, address: Option<IpAddr>, call: Call) {
        self.refusals.record(principal, address, call);
    }

    /// Notes the use of a token, unless one is recorded today. So each token costs at most one write a day.
    pub(crate) fn record_token_use(&mut self, id: u64, token: &AccessToken, now: Timestamp) {
        let day = |at: Timestamp| at.as_millis().div_euclid(DAY_MS);
        if token.last_used.map(day) != Some(day(now)) && self.tokens_used.len() < ITEMS_PER_COMMAND_MAX {
            self.tokens_used.insert(id);
        }
    }

    /// Returns the rejected calls and the tokens used, and begins the next report.
    pub(crate) fn take(&mut self) -> (Vec<Refusal>, Vec<u64>) {
        let refusals = match self.refusals.take() {
            Some(AccessChange::CallsRefused(refusals)) => refusals,
            _ => Vec::new(),
        };
        (refusals, std::mem::take(&mut self.tokens_used).into_iter().collect())
    }
}
