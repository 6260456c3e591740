//! The wire protocol: generated types and services, and their conversions to and from `sched-core`.
//!
//! The `.proto` files are the only description of each message, for gRPC, JSON and OpenAPI. The
//! state machine has its own types, so that the API and the stored format can change separately.
//! The node implements the request handlers, and the client implements retries.
#![forbid(unsafe_code)]

pub mod action;
pub mod convert;
mod json;
pub mod limits;
pub mod metadata;
pub mod params;
pub mod pattern;
pub mod redact;
pub mod rpc;
mod secret;
pub mod show;

/// Generated code. The modules are nested like the protobuf packages, because the generated code
/// relies on those relative paths.
#[allow(
    missing_docs,
    clippy::large_enum_variant,
    reason = "generated; the .proto files carry the documentation"
)]
mod sched {
    pub mod v1 {
        tonic::include_proto!("sched.v1");
    }
    pub(crate) mod worker {
        pub mod v1 {
            tonic::include_proto!("sched.worker.v1");
        }
    }
    pub(crate) mod peer {
        pub mod v1 {
            tonic::include_proto!("sched.peer.v1");
        }
    }
}

/// Messages between the nodes of one cluster.
pub use sched::peer::v1 as peer;
/// The client API.
pub use sched::v1;
/// Messages between a worker and the leader.
pub use sched::worker::v1 as worker;

impl v1::Param {
    /// Returns a pair of a name and a value.
    pub fn new(key: impl Into<String>, value: impl Into<String>) -> Self {
        Self { key: key.into(), value: value.into() }
    }
}

impl v1::RequestKey {
    /// Derives a separate request key for one step of a multi-step request, such as the change of
    /// one run among many.
    ///
    /// The cluster takes a key that it has seen before for a repeated request, so the steps cannot
    /// share one. The same key and `step` always give the same result, so a retry is still
    /// recognized.
    #[must_use]
    pub fn for_step(mut self, step: &str) -> Self {
        match &mut self.key {
            Some(v1::request_key::Key::Caller(caller)) => {
                caller.key = format!("{}/{step}", caller.key);
            }
            Some(v1::request_key::Key::Client(client)) => {
                let step_hash = sched_core::hash::stable_hash(step.as_bytes());
                client.nonce_low = client.nonce_low.wrapping_add(step_hash);
            }
            None => {}
        }
        self
    }
}

impl v1::RunChange {
    /// Returns the run states that this change applies to by default, if the caller specifies
    /// neither runs nor states.
    pub fn usual_states(self) -> &'static [v1::RunState] {
        use v1::RunState::{Assigned, Failed, Lost, Pending, Running, Terminated};
        match self {
            Self::Retry => &[Failed, Terminated],
            Self::Cancel => &[Running, Assigned, Pending, Lost],
            Self::Resolve | Self::Unspecified => &[Lost],
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn calls_and_fields_are_only_added() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/wire.txt");
        let recorded = std::fs::read_to_string(path).expect("the recorded wire format");
        let current = include_str!(concat!(env!("OUT_DIR"), "/wire.txt"));

        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            // No release is published yet. After the first one, the check for changed lines belongs
            // before this.
            return std::fs::write(path, current).expect("writable");
        }

        let lines: std::collections::BTreeSet<&str> = current.lines().collect();
        let changed: Vec<&str> = recorded.lines().filter(|line| !lines.contains(line)).collect();
        assert!(changed.is_empty(), "other releases rely on {changed:#?}");
        assert!(recorded == current, "record the additions with `make golden`");
    }
}
