//! Cached connections to the client ports of other nodes. Host names are resolved on every
//! connection attempt.
//!
//! Forwarded requests share one connection per node, which saves a TLS handshake per request.
//! Workers' long polls and streams use separate connections, because these requests stay open for a
//! long time. Raft has its own connections, to the peer ports.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
pub(crate) use sched_raft::Channel;
use tonic::Status;
use tower::ServiceExt;

use crate::keys::Keys;

/// Maximum number of cached connections. There is room for a connection to every member, plus the
/// connections for workers' polls.
const CACHED_CHANNELS_MAX: usize = 32;
/// Number of connections used to forward workers' long polls to the leader. Each connection carries
/// about a thousand concurrent requests.
const POLL_CHANNELS: usize = 8;
/// Index of the connection for ordinary requests. The connections for polls have the indexes after
/// this one.
const ORDINARY_INDEX: usize = 0;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// Interval between HTTP/2 keepalive pings. A dead connection is detected after this interval plus
/// `KEEPALIVE_TIMEOUT`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 window, large enough for a batch or a page of tasks.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Returns a new connection to an address, `host:port`, or `None` if the address is invalid.
type ConnectFn = Box<dyn Fn(&str) -> Option<Channel> + Send + Sync>;

/// Cached connections.
pub(crate) struct Channels {
    connect: ConnectFn,
    /// The cached connections, oldest first.
    cache: Mutex<VecDeque<CachedChannel>>,
    /// Counts the polls, to spread them evenly over their connections.
    polls: AtomicUsize,
}

struct CachedChannel {
    address: String,
    /// Tells the connections to one address apart; see [`ORDINARY_INDEX`].
    index: usize,
    channel: Channel,
}

impl Channels {
    /// Returns an empty cache. `connect` is described at [`ConnectFn`].
    pub(crate) fn new(connect: impl Fn(&str) -> Option<Channel> + Send + Sync + 'static) -> Self {
        Self { connect: Box::new(connect), cache: Mutex::default(), polls: AtomicUsize::new(0) }
    }

    /// Returns the connection to an address, or `None` if the address is invalid.
    pub(crate) fn get(&self, address: &str) -> Option<Channel> {
        self.get_or_connect(address, ORDINARY_INDEX)
    }

    /// Returns a connection for a worker's long poll. Polls use separate connections, because
    /// waiting polls would use up the HTTP/2 streams that ordinary requests need.
    pub(crate) fn get_for_poll(&self, address: &str) -> Option<Channel> {
        let poll_number = self.polls.fetch_add(1, Ordering::Relaxed);
        self.get_or_connect(address, ORDINARY_INDEX + 1 + poll_number % POLL_CHANNELS)
    }

    /// Returns the cached connection with this address and index, or creates and caches one.
    fn get_or_connect(&self, address: &str, index: usize) -> Option<Channel> {
        let mut cache = self.cache.lock();
        let cached = cache.iter().find(|entry| entry.address == address && entry.index == index);
        if let Some(entry) = cached {
            return Some(entry.channel.clone());
        }

        let channel = (self.connect)(address)?;
        if cache.len() >= CACHED_CHANNELS_MAX {
            cache.pop_front();
        }
        let entry = CachedChannel { address: address.to_owned(), index, channel: channel.clone() };
        cache.push_back(entry);
        Some(channel)
    }

    /// Returns a new connection that is not cached or shared. The connection closes when its last
    /// request ends.
    pub(crate) fn connect_dedicated(&self, address: &str) -> Option<Channel> {
        (self.connect)(address)
    }

    /// Forgets all connections, because they trust a cluster key that was replaced. Requests in
    /// progress continue.
    pub(crate) fn clear(&self) {
        self.cache.lock().clear();
    }
}

/// Returns a TLS-over-TCP channel to `address`. The channel does not connect until it is first
/// used.
pub(crate) fn dial(keys: &Keys, address: &str) -> Option<Channel> {
    let certificate = keys.certificate();
    let endpoint =
        sched_trust::endpoint(address, keys.trusted_servers(), Some(&certificate), CONNECT_TIMEOUT);

    let channel = endpoint
        .ok()?
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .connect_lazy();

    let service = channel.map_err(|error| Status::from_error(error.into()));
    Some(Channel::new(service))
}
