//! Collects rejected requests and token uses on a node until they are reported to the leader.

use std::collections::BTreeSet;
use std::net::IpAddr;

use sched_core::Timestamp;
use sched_core::access::{AccessToken, Principal, Refusal, RefusalCounter};
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::limits::ITEMS_PER_COMMAND_MAX;

const DAY_MS: i64 = 86_400_000;

/// The requests that were rejected and the access tokens that were used since the last report to
/// the leader.
#[derive(Default)]
pub(crate) struct UsageLog {
    refusals: RefusalCounter,
    tokens_used: BTreeSet<u64>,
}

impl UsageLog {
    /// Counts a rejected request.
    pub(crate) fn record_refusal(
        &mut self,
        principal: Option<Principal>,
        address: Option<IpAddr>,
        method: ApiMethod,
    ) {
        self.refusals.record(principal, address, method);
    }

    /// Records that a token was used, unless its last recorded use is from today. This limits each
    /// token to one write per day. If the report is full, the use is dropped, and a later use of
    /// the token is recorded instead.
    pub(crate) fn record_token_use(&mut self, id: u64, token: &AccessToken, now: Timestamp) {
        let day = |at: Timestamp| at.as_millis().div_euclid(DAY_MS);
        let is_recorded_today = token.last_used.map(day) == Some(day(now));
        if !is_recorded_today && self.tokens_used.len() < ITEMS_PER_COMMAND_MAX {
            self.tokens_used.insert(id);
        }
    }

    /// Returns the rejected requests and the ids of the used tokens, and clears both for the next
    /// report.
    pub(crate) fn take(&mut self) -> (Vec<Refusal>, Vec<u64>) {
        let refusals = match self.refusals.take() {
            Some(AccessChange::RequestsRefused(refusals)) => refusals,
            _ => Vec::new(),
        };
        let tokens_used = std::mem::take(&mut self.tokens_used).into_iter().collect();
        (refusals, tokens_used)
    }
}
