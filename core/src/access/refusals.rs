//! Counts refused calls, so that an attack leaves a few lines in the audit log instead of millions.

use core::net::IpAddr;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Principal;
use crate::api_method::ApiMethod;
use crate::limits;

/// Number of rejected calls within one minute, for one caller and one kind of call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// Caller; absent if the call was not authenticated.
    pub principal: Option<Principal>,
    /// IP address from which the last rejected call came.
    pub address: Option<IpAddr>,
    /// The kind of call that was rejected.
    pub method: ApiMethod,
    /// Number of calls.
    pub times: u64,
}

/// Refused calls since the last report. The leader keeps them in memory, and reports them every
/// minute.
#[derive(Default)]
pub struct RefusalCounter(pub(crate) BTreeMap<(Option<Principal>, ApiMethod), Refusal>);

impl RefusalCounter {
    /// Counts a rejected call. If the map is full and has no entry for this caller and call, the
    /// call is counted as if it came from an unauthenticated caller.
    pub fn record(
        &mut self,
        principal: Option<Principal>,
        address: Option<IpAddr>,
        method: ApiMethod,
    ) {
        let is_full = self.0.len() >= limits::REFUSAL_RECORDS_PER_MINUTE_MAX
            && !self.0.contains_key(&(principal, method));
        let principal = principal.filter(|_| !is_full);
        let refusal = self.0.entry((principal, method)).or_insert(Refusal {
            principal,
            address,
            method,
            times: 0,
        });
        refusal.address = address;
        refusal.times += 1;
    }
}
