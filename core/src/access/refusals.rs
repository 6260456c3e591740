//! Counts refused requests, so that an attack leaves a few lines in the audit log instead of
//! millions.

use core::net::IpAddr;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Principal;
use crate::api_method::ApiMethod;
use crate::limits;

/// Number of rejected requests within one minute, for one caller and one method.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// Caller; absent if the request was not authenticated.
    pub principal: Option<Principal>,
    /// IP address from which the last rejected request came.
    pub address: Option<IpAddr>,
    /// The method of the rejected requests.
    pub method: ApiMethod,
    /// Number of requests.
    pub times: u64,
}

/// Refused requests since the last report. The leader keeps them in memory, and reports them every
/// minute.
#[derive(Default)]
pub struct RefusalCounter(pub(crate) BTreeMap<(Option<Principal>, ApiMethod), Refusal>);

impl RefusalCounter {
    /// Counts a rejected request. If the map is full and has no entry for this caller and method,
    /// the request is counted as if it came from an unauthenticated caller.
    pub fn record(
        &mut self,
        principal: Option<Principal>,
        address: Option<IpAddr>,
        method: ApiMethod,
    ) {
        let has_room = self.0.len() < limits::REFUSAL_RECORDS_PER_MINUTE_MAX
            || self.0.contains_key(&(principal, method));
        let principal = if has_room { principal } else { None };

        let empty = Refusal { principal, address, method, times: 0 };
        let refusal = self.0.entry((principal, method)).or_insert(empty);
        refusal.address = address;
        refusal.times += 1;
    }
}
