//! The peer protocol: wire types, connections to peers, and the gRPC service.
//!
//! Each member gets separate connections for log entries, votes and snapshots, so that large
//! messages never delay urgent ones. All input is checked before openraft sees it. Sockets and TLS
//! are left to [`crate::transport`].

mod acked;
pub(crate) mod append;
pub(crate) mod client;
pub(crate) mod enroll;
pub(crate) mod pace;
pub(crate) mod peers;
pub(crate) mod refusals;
pub(crate) mod senders;
pub(crate) mod service;
pub(crate) mod snapshot;
pub(crate) mod spare;
pub(crate) mod stalls;
pub(crate) mod wire;

use std::time::Duration;

/// Maximum size of a peer message. It has room for one log record of the maximum size, or several
/// small records, plus framing overhead.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// HTTP/2 flow control window per stream. The default of 64 KiB is so small that sending log
/// entries would stall.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// Flow control window of a connection.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// Maximum size of an HTTP/2 frame. A frame and its header just fit into the 64 KiB that the TLS
/// layer encrypts per write. With the default of 16 KiB, a large entry would take four times as
/// many writes.
pub(crate) const FRAME_BYTES_MAX: u32 = 60 * 1024;

/// Connect timeout, including name resolution.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Interval of keep-alive pings on a connection.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for the reply to a keep-alive ping. If no reply arrives in time, the connection is
/// closed.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout of requests other than votes and heartbeats.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

fn stopping() -> tonic::Status {
    tonic::Status::unavailable("the node is stopping")
}
