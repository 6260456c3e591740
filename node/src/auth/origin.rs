//! The origin of a request, used for fair queuing between clients.
//!
//! An *origin* is a number that stands for one client. Where requests have to wait, the origins are
//! served in turn, so a client that sends many requests mostly delays itself.
//!
//! All requests with the same access token have the same origin, even on different connections.
//! Callers with the cluster key are told apart by their connections. A forwarded request keeps the
//! origin that the first node assigned to it. [`RequestSource`] chooses between these cases.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Context;

use futures::task::AtomicWaker;
use http::{HeaderMap, HeaderValue};
use sched_core::hash;
use sched_proto::metadata::{CLIENT_ORIGIN_KEY, FORWARDED_FOR};
use sched_raft::CommandOrigin;
use sched_trust::Peer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::shared::SharedNodeState;

tokio::task_local! {
    static CURRENT_ORIGIN: CommandOrigin;
}

/// Returns the origin of the current request, or the default origin outside of [`with_origin`].
pub(crate) fn current() -> CommandOrigin {
    CURRENT_ORIGIN.try_with(|origin| *origin).unwrap_or_default()
}

/// Runs `future` with `origin` as its current origin.
pub(crate) fn with_origin<F: Future>(
    origin: CommandOrigin,
    future: F,
) -> impl Future<Output = F::Output> {
    CURRENT_ORIGIN.scope(origin, future)
}

/// A client connection, or a virtual one that stands for a token ([`Connection::for_token`]).
#[derive(Debug, Default)]
pub(crate) struct Connection {
    origin: CommandOrigin,
    /// Address of the client.
    address: Option<IpAddr>,
    /// Sequence number of the connection. It is unique in this process and increases with each new
    /// connection.
    number: u64,
    /// The client's identity, if it has presented the certificate of a node.
    peer: Option<Peer>,

    /// Number of short requests in progress, each of which holds a [`RequestPermit`].
    permits_held: AtomicUsize,
    /// Number of requests whose response is not complete yet.
    requests: AtomicUsize,

    is_closed: AtomicBool,
    /// Wakes the task that reads from the connection when the connection is closed.
    reader: AtomicWaker,
}

impl Connection {
    /// Creates a connection. Fair queuing identifies the connection by its `origin`, which is the
    /// node id plus a sequence number. Node ids are random, so origins from different nodes do not
    /// collide.
    pub(crate) fn new(shared: &SharedNodeState, peer: Option<Peer>, address: IpAddr) -> Arc<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self {
            origin: CommandOrigin(shared.replica.node().0.wrapping_add(number)),
            address: Some(address),
            number,
            peer,
            ..Self::default()
        })
    }

    /// Returns a virtual connection that represents all connections that use one token. The virtual
    /// connection's origin (its key for fair queuing) is the same on every node.
    pub(crate) fn for_token(id: u64) -> Self {
        let origin = CommandOrigin(hash::stable_hash(&id.to_be_bytes()));
        Self { origin, ..Self::default() }
    }

    /// Returns the client's address, or `None` for a connection within this process.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.address
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Whether a member of the cluster has opened the connection. Headers that name the original
    /// client of a forwarded request are trusted only on such connections.
    pub(crate) fn is_member(&self, shared: &SharedNodeState) -> bool {
        self.peer.is_some_and(|peer| shared.replica.is_member(&peer))
    }

    /// Whether the connection has no request in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }

    /// Whether more than one request on this connection is still waiting for its complete response.
    pub(crate) fn has_concurrent_requests(&self) -> bool {
        self.requests.load(Ordering::Relaxed) > 1
    }

    /// Closes the connection: the next read fails.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.reader.wake();
    }

    /// Whether the connection was closed. Also registers the reading task to be woken if the
    /// connection is closed later.
    pub(crate) fn poll_closed(&self, cx: &Context<'_>) -> bool {
        self.reader.register(cx.waker());
        self.is_closed.load(Ordering::Acquire)
    }
}

/// Counts a request as in progress on its connection. The guard is held until the response ends.
#[derive(Debug)]
pub(crate) struct RequestGuard(Arc<Connection>);

impl RequestGuard {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        connection.requests.fetch_add(1, Ordering::Relaxed);
        Self(connection)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The way by which a request has reached this node. It determines the request's origin, and the
/// connection against which its [`RequestPermit`] counts.
pub(crate) enum RequestSource {
    /// Another node has already admitted the request, and forwarded it to this node.
    Forwarded(CommandOrigin),
    /// The request arrived on a direct connection to this node.
    Direct(Arc<Connection>),
    /// The request was made within this process, without a connection.
    InProcess,
}

impl RequestSource {
    pub(crate) fn from_request(headers: &HeaderMap, connection: Option<&Arc<Connection>>) -> Self {
        let parse_number = |value: &HeaderValue| value.to_str().ok()?.parse::<u64>().ok();
        if let Some(origin) = headers.get(CLIENT_ORIGIN_KEY).and_then(parse_number)
            && headers.contains_key(FORWARDED_FOR)
        {
            return Self::Forwarded(CommandOrigin(origin));
        }

        match connection {
            Some(connection) => Self::Direct(connection.clone()),
            None => Self::InProcess,
        }
    }

    /// Attributes a direct request to the virtual connection of the caller's token instead of its
    /// network connection. `of_token` is `None` for a caller with the cluster key.
    pub(crate) fn with_token_connection(self, of_token: Option<Arc<Connection>>) -> Self {
        match (self, of_token) {
            (Self::Direct(_), Some(connection)) => Self::Direct(connection),
            (source, _) => source,
        }
    }

    pub(crate) fn origin(&self) -> CommandOrigin {
        match self {
            Self::Forwarded(origin) => *origin,
            Self::Direct(connection) => connection.origin,
            Self::InProcess => CommandOrigin::default(),
        }
    }

    /// Takes a permit for a request. Rejects the request if its client already holds more permits
    /// than are still free. This leaves permits for other clients.
    pub(crate) fn admit(self, permits: &Arc<Semaphore>) -> Result<RequestPermit, &'static str> {
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            return Err("too many requests are in progress on this node");
        };

        let connection = match self {
            Self::Direct(connection) => Some(connection),
            Self::Forwarded(_) | Self::InProcess => None,
        };
        let already_held = match &connection {
            Some(connection) => connection.permits_held.fetch_add(1, Ordering::Relaxed),
            None => 0,
        };

        // Create the guard before the check, so that a rejection also lowers the count again.
        let request_permit = RequestPermit { connection, _permit: permit };
        if already_held > permits.available_permits() {
            return Err("too many requests of this client are in progress on this node");
        }
        Ok(request_permit)
    }
}

/// One of the limited places for requests in progress on this node. Dropping it frees the place.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    connection: Option<Arc<Connection>>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.permits_held.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(origin: u64) -> Arc<Connection> {
        Arc::new(Connection { origin: CommandOrigin(origin), ..Connection::default() })
    }

    #[test]
    fn a_flood_on_one_connection_leaves_permits_for_others() {
        let calls = Arc::new(Semaphore::new(100));
        let flood = connection(1);
        let other = connection(2);
        let admit = |of: &Arc<Connection>| RequestSource::Direct(of.clone()).admit(&calls);
        let mut held: Vec<_> = (0..200).filter_map(|_| admit(&flood).ok()).collect();
        assert_eq!(held.len(), 50);
        held.push(admit(&other).unwrap());
        assert_eq!(
            admit(&flood).unwrap_err(),
            "too many requests of this client are in progress on this node"
        );
        held.clear();
        assert_eq!(flood.permits_held.load(Ordering::Relaxed), 0);
        assert!(admit(&flood).is_ok(), "its calls have ended");
    }

    #[test]
    fn calls_beyond_the_limit_are_rejected() {
        let calls = Arc::new(Semaphore::new(2));
        let held = [(); 2].map(|()| RequestSource::InProcess.admit(&calls).unwrap());
        let refused = RequestSource::Direct(connection(1)).admit(&calls).unwrap_err();
        assert_eq!(refused, "too many requests are in progress on this node");
        drop(held);
    }

    #[test]
    fn all_connections_of_a_token_share_one_origin() {
        let flow = || Some(Arc::new(Connection::for_token(7)));
        let origin = |connection, flow| {
            RequestSource::Direct(connection).with_token_connection(flow).origin()
        };
        assert_eq!(origin(connection(1), flow()), origin(connection(2), flow()));
        assert_ne!(origin(connection(1), None), origin(connection(2), None));
        assert_eq!(
            RequestSource::Forwarded(CommandOrigin(9)).with_token_connection(flow()).origin(),
            CommandOrigin(9)
        );
    }

    #[test]
    fn a_forwarded_call_keeps_its_origin() {
        let here = connection(7);
        let origin =
            |headers: &HeaderMap| RequestSource::from_request(headers, Some(&here)).origin();
        let mut headers = HeaderMap::new();
        headers.insert(CLIENT_ORIGIN_KEY, HeaderValue::from_static("9"));
        assert_eq!(origin(&headers), CommandOrigin(7), "the header counts only in forwarded calls");
        headers.insert(FORWARDED_FOR, HeaderValue::from_static("1,1"));
        assert_eq!(origin(&headers), CommandOrigin(9));
        headers.insert(CLIENT_ORIGIN_KEY, HeaderValue::from_static("nonsense"));
        assert_eq!(origin(&headers), CommandOrigin(7));
        assert_eq!(RequestSource::from_request(&HeaderMap::new(), None).origin(), CommandOrigin(0));
    }
}
