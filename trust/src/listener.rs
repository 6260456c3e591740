//! Accepts connections: with TLS for the server, without it for [`PlaintextHandler`].
//!
//! Until the handshake is complete, a client has proved nothing. So the time and the number of these connections are limited. At the limit
//! a new connection replaces the oldest one of the network with the most of them. So a flood locks out only its own network, and health
//! checks are answered however busy the server is.

use crate::{PlaintextHandler, ServerTls};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::future::Future;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

/// Time until a new connection must have completed its handshake and been taken by the server, or have its plain response.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Lowest limit of concurrent handshakes. A handshake takes about a millisecond, so a few clients never reach it.
const HANDSHAKE_LIMIT_MIN: usize = 256;
/// First byte of a TLS connection: a record of the type "handshake". HTTP begins with a letter.
const TLS_HANDSHAKE_FIRST_BYTE: u8 = 22;
/// Pause after a failed accept. Usually the process is out of file handles, and an immediate retry only wastes CPU time.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

type Connection = (TlsStream<TcpStream>, SocketAddr);

/// Accepts the connections of a port until it is dropped.
#[derive(Debug)]
pub struct Listener {
    ready: mpsc::Receiver<Connection>,
    _accepting: AbortOnDropHandle<()>,
}

impl Listener {
    /// Starts to accept the connections of a few clients. Needs a tokio runtime.
    pub fn new(listener: TcpListener, tls: ServerTls, plain: PlaintextHandler) -> Self {
        Self::with_handshake_limit(0, listener, tls, plain)
    }

    /// Starts to accept connections, with up to `clients` concurrent handshakes and a limit of at least 256. After a failover, all
    /// workers connect at once. Needs a tokio runtime.
    pub fn with_handshake_limit(
        clients: usize,
        listener: TcpListener,
        tls: ServerTls,
        plain: PlaintextHandler,
    ) -> Self {
        // The channel holds only one connection, so that few complete their handshake and then wait for a busy server.
        let (sender, ready) = mpsc::channel(1);
        let port = ConnectionHandler { tls, plain, sender };
        let handshakes = PendingHandshakes::new(clients.max(HANDSHAKE_LIMIT_MIN));
        let accepting = tokio::spawn(accept(listener, Arc::new(port), handshakes));
        Self { ready, _accepting: AbortOnDropHandle::new(accepting) }
    }

    /// Returns the next connection with TLS and the client's address. Returns `None` only when the runtime ends.
    ///
    /// Cancelling the call loses no connection.
    pub async fn accept(&mut self) -> Option<Connection> {
        self.ready.recv().await
    }
}

struct ConnectionHandler {
    tls: ServerTls,
    plain: PlaintextHandler,
    sender: mpsc::Sender<Connection>,
}

async fn accept(listener: TcpListener, port: Arc<ConnectionHandler>, mut handshakes: PendingHandshakes) {
    loop {
        tokio::select! {
            Some(ended) = handshakes.tasks.join_next_with_id() => {
                handshakes.remove(ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => handshakes.start(from, port.clone().serve(stream, from)),
                Err(error) => {
                    tracing::warn!(%error, "connection not accepted");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Connections without a complete handshake.
#[derive(Default)]
struct PendingHandshakes {
    max: usize,
    tasks: JoinSet<()>,
    /// Number of the newest one.
    last: u64,
    /// The network and number of each task.
    running: HashMap<Id, (IpAddr, u64)>,
    /// The tasks of each network, by number.
    by_network: HashMap<IpAddr, BTreeMap<u64, AbortHandle>>,
    /// The oldest task of each network, in the order in which they are replaced.
    surplus: BTreeSet<(Reverse<usize>, u64, IpAddr)>,
}

impl PendingHandshakes {
    fn new(max: usize) -> Self {
        Self { max, ..Self::default() }
    }

    fn start(&mut self, from: SocketAddr, handshake: impl Future<Output = ()> + Send + 'static) {
        if self.running.len() >= self.max
            && let Some((_, number, network)) = self.surplus.first()
            && let Some(task) = self.by_network.get(network).and_then(|tasks| tasks.get(number))
        {
            task.abort();
            self.remove(task.id());
        }
        self.last += 1;
        let (network, number, task) = (network_prefix(from.ip()), self.last, self.tasks.spawn(handshake));
        self.running.insert(task.id(), (network, number));
        self.update_handshakes_of_network(network, |tasks| drop(tasks.insert(number, task)));
    }

    fn remove(&mut self, id: Id) {
        if let Some((network, number)) = self.running.remove(&id) {
            self.update_handshakes_of_network(network, |tasks| drop(tasks.remove(&number)));
        }
    }

    /// Changes the tasks of a network, and its place in the surplus.
    fn update_handshakes_of_network(&mut self, network: IpAddr, change: impl FnOnce(&mut BTreeMap<u64, AbortHandle>)) {
        let place = |tasks: &BTreeMap<u64, _>| Some((Reverse(tasks.len()), *tasks.keys().next()?, network));
        let mut tasks = self.by_network.remove(&network).unwrap_or_default();
        if let Some(before) = place(&tasks) {
            self.surplus.remove(&before);
        }
        change(&mut tasks);
        if let Some(after) = place(&tasks) {
            self.surplus.insert(after);
            self.by_network.insert(network, tasks);
        }
    }
}

/// Returns the part of an address that a client cannot choose: every host has a whole /64 of IPv6 addresses.
fn network_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl ConnectionHandler {
    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr) {
        match timeout(HANDSHAKE_TIMEOUT, self.handshake_or_serve_plain(stream, from)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%from, %error, "connection closed before the end of its handshake"),
            Err(_) => tracing::debug!(%from, "connection closed: no handshake in time"),
        }
    }

    async fn handshake_or_serve_plain(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        // Disable Nagle's algorithm, which would delay small messages.
        stream.set_nodelay(true)?;
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Ok(());
        }
        if first != [TLS_HANDSHAKE_FIRST_BYTE] {
            return self.plain.serve(stream).await;
        }
        let stream = self.tls.accept(stream).await?;
        // A closed channel means that the listener was dropped.
        let _ = self.sender.send((stream, from)).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn handshake_limit_evicts_oldest_connection_of_busiest_network() {
        for (addresses, expected) in [
            (&["10.0.0.1", "10.0.0.2"][..], 0),
            (&["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.2"], 1),
            (&["10.0.0.1", "2001:db8::1", "2001:db8::2", "2001:db8:0:1::"], 1),
            (&["10.0.0.1", "::ffff:10.0.0.2", "10.0.0.2"], 1),
        ] {
            let mut handshakes = PendingHandshakes::new(addresses.len());
            let mut ids = Vec::new();
            for address in addresses.iter().chain(&["10.0.0.9"]) {
                handshakes.start(SocketAddr::new(address.parse().unwrap(), 1), std::future::pending());
                let newest = handshakes.running.iter().max_by_key(|(_, (_, number))| *number);
                ids.extend(newest.map(|(id, _)| *id));
            }
            let ended = handshakes.tasks.join_next().await.unwrap().unwrap_err();
            assert!(ended.is_cancelled() && ended.id() == ids[expected], "{addresses:?}");
            assert_eq!(handshakes.running.len(), addresses.len());
            ids.into_iter().for_each(|id| handshakes.remove(id));
            assert!(handshakes.by_network.is_empty() && handshakes.surplus.is_empty());
        }
    }
}
