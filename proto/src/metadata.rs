//! Metadata of requests: the leader's address, and headers that mark a request as forwarded.
//!
//! These values concern the route of a request and not its content, so they travel as gRPC headers
//! instead of in every message.

use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// Response metadata: the leader's client address, `host:port`.
pub const LEADER_ADDRESS_KEY: &str = "sched-leader";

/// Name of the trailer that carries a rejection's encoded `Failure`. The standard trailer
/// `grpc-status-details-bin` cannot be used, because it must contain a `google.rpc.Status`. With
/// any other content, gRPC for Go reports `Internal`.
pub const FAILURE_TRAILER_KEY: &str = "sched-failure-bin";

/// Metadata of a forwarded request: the forwarding node and that node's Raft term, in the form
/// `node,term`. A request with this key is never forwarded again.
pub const FORWARDED_FOR: &str = "sched-forwarded-for";

/// Metadata of a forwarded request: a number that identifies the original client.
pub const CLIENT_ORIGIN_KEY: &str = "sched-origin";

/// Metadata of a forwarded request: the original client's IP address. It is absent if a node
/// sent the request itself.
pub const CLIENT_ADDRESS_KEY: &str = "sched-address";

/// Request metadata that tells a node to answer a query about runs locally, instead of forwarding
/// the query to the leader. Callers set this key to compare the replies of different nodes. Its
/// value is ignored. A local reply is as up to date as the leader's reply, except that only the
/// leader knows the progress of running attempts.
pub const LOCAL_READ: &str = "sched-here";

/// Request metadata that makes the receiving node answer a read from its own tables, which may be
/// stale. The value is ignored. The node does not check with a quorum, so it replies even if the
/// cluster has no quorum.
pub const UNCONFIRMED_READ: &str = "sched-unconfirmed";

/// Request metadata that asks a follower to relay a worker's stream to the leader, because the
/// worker cannot reach the leader directly. The value is ignored.
pub const WORKER_RELAY_KEY: &str = "sched-relay";

/// Request metadata: the caller's trace, as W3C's Trace Context defines it.
pub const TRACEPARENT: &str = "traceparent";

/// The host name that our clients use for every node, in place of its address. Browsers never use
/// it.
pub const CLUSTER_HOST: &str = "sched.internal";

/// Maximum length of an address in gRPC metadata, in bytes. It is enough for a DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 262;

/// Adds the leader's client address to `metadata`. Does nothing if the address is not a valid
/// header value.
pub fn set_leader(metadata: &mut MetadataMap, client_address: &str) {
    if let Ok(value) = MetadataValue::<Ascii>::try_from(client_address) {
        metadata.insert(LEADER_ADDRESS_KEY, value);
    }
}

/// Returns the leader's client address from the metadata. Returns `None` if the value is missing or
/// is not a valid address.
pub fn leader(metadata: &MetadataMap) -> Option<&str> {
    let text = metadata.get(LEADER_ADDRESS_KEY)?.to_str().ok()?;
    is_address(text).then_some(text)
}

/// Whether the text has the form `host:port`; a bracketed IPv6 host is fine.
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };

    let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._[]:%".contains(&byte);
    let is_host = |host: &str| !host.is_empty() && host.bytes().all(is_host_byte);
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port != 0);
    text.len() <= ADDRESS_BYTES_MAX && is_host(host) && is_port(port)
}

/// Marks a request as forwarded.
pub fn set_forwarded_for(metadata: &mut MetadataMap, node: u64, term: u64) {
    if let Ok(value) = MetadataValue::<Ascii>::try_from(format!("{node},{term}")) {
        metadata.insert(FORWARDED_FOR, value);
    }
}

/// Whether another node has already forwarded this request.
pub fn is_forwarded(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FORWARDED_FOR)
}

/// Marks a read so that the receiving node serves it, instead of forwarding it to the leader.
pub fn set_local_read(metadata: &mut MetadataMap) {
    metadata.insert(LOCAL_READ, MetadataValue::from_static("1"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_address_accepts_only_host_and_port() {
        for good in ["127.0.0.1:7400", "node-1.sched:7400", "[::1]:7400", "localhost:1"] {
            assert!(is_address(good), "{good}");
        }

        for bad in [
            "",
            ":1",
            "host",
            "host:",
            "host:0",
            "host:65536",
            "a b:1",
            "http://a:1",
            "a/b:1",
            "a@b:1",
        ] {
            assert!(!is_address(bad), "{bad}");
        }

        assert!(!is_address(&format!("{}:1", "a".repeat(300))));
    }

    #[test]
    fn leader_address_round_trips_through_metadata() {
        let mut metadata = MetadataMap::new();
        assert_eq!(leader(&metadata), None);
        set_leader(&mut metadata, "node-2:7400");
        assert_eq!(leader(&metadata), Some("node-2:7400"));
        set_leader(&mut metadata, "bad\naddress");
        assert_eq!(leader(&metadata), Some("node-2:7400"));
    }

    #[test]
    fn forwarded_call_is_detected_from_metadata() {
        let mut metadata = MetadataMap::new();
        assert!(!is_forwarded(&metadata));
        set_forwarded_for(&mut metadata, 7, 3);
        assert!(is_forwarded(&metadata));
        assert_eq!(metadata.get(FORWARDED_FOR).and_then(|v| v.to_str().ok()), Some("7,3"));
    }
}
