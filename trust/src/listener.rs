//! Accepts connections on a port. TLS connections go to the server, and all other connections go to
//! [`PlaintextHandler`].
//!
//! A client is unauthenticated until its handshake is complete, so pending handshakes are limited
//! in duration and number. When the limit is reached, the listener picks the source network with
//! the most pending handshakes, and closes the oldest pending connection from that network. So a
//! flood of connections locks out only the network that it comes from, and health checks are
//! answered however busy the server is.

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

use crate::{PlaintextHandler, ServerTls};

/// Time within which a new TLS connection must complete its handshake and be handed to the server.
/// A plaintext connection must receive its response within the same time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit on concurrent handshakes is never set lower than this. A handshake takes about a
/// millisecond, so a port with few clients never reaches the limit.
const HANDSHAKE_LIMIT_MIN: usize = 256;

/// Number of connections that can wait for the server after their handshake. They count towards the
/// limit on handshakes.
///
/// The server must be able to take connections as fast as the listener accepts them, and tokio lets
/// each task do 128 operations in a turn. Otherwise new handshakes use up the thread when all
/// workers connect at once, and the server only gets connections whose clients have given up.
const READY_CONNECTIONS_MAX: usize = 128;

/// First byte of a TLS connection, which marks a handshake record. In contrast, a plain HTTP
/// request begins with a letter.
const TLS_HANDSHAKE_FIRST_BYTE: u8 = 22;

/// Pause after a failed accept. Usually the process is out of file handles, and an immediate retry
/// only wastes CPU time.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

type Connection = (TlsStream<TcpStream>, SocketAddr);

/// A listener that accepts connections on a port. Dropping the listener stops it.
#[derive(Debug)]
pub struct Listener {
    ready: mpsc::Receiver<Connection>,
    _accepting: AbortOnDropHandle<()>,
}

impl Listener {
    /// Starts to accept connections with the minimum handshake limit, which suits a port with few
    /// clients. Needs a tokio runtime.
    pub fn new(listener: TcpListener, tls: ServerTls, plain: PlaintextHandler) -> Self {
        Self::with_handshake_limit(HANDSHAKE_LIMIT_MIN, listener, tls, plain)
    }

    /// Starts to accept connections. The limit on concurrent handshakes is `clients` or 256,
    /// whichever is larger. A high limit matters after a failover, when all workers connect at
    /// once. Needs a tokio runtime.
    pub fn with_handshake_limit(
        clients: usize,
        listener: TcpListener,
        tls: ServerTls,
        plain: PlaintextHandler,
    ) -> Self {
        let (sender, ready) = mpsc::channel(READY_CONNECTIONS_MAX);
        let handler = ConnectionHandler { tls, plain, sender };

        let handshakes = PendingHandshakes::new(clients.max(HANDSHAKE_LIMIT_MIN));
        let accepting = tokio::spawn(accept(listener, Arc::new(handler), handshakes));
        Self { ready, _accepting: AbortOnDropHandle::new(accepting) }
    }

    /// Returns the next TLS connection, together with the client's address. Returns `None` only
    /// when the runtime ends.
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

/// Accepts connections forever, and starts a handshake task for each one.
async fn accept(
    listener: TcpListener,
    handler: Arc<ConnectionHandler>,
    mut handshakes: PendingHandshakes,
) {
    loop {
        tokio::select! {
            Some(outcome) = handshakes.tasks.join_next_with_id() => {
                let id = match outcome {
                    Ok((id, ())) => id,
                    Err(error) => error.id(),
                };
                handshakes.remove(id);
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    handshakes.make_room(handler.ready_connections());
                    handshakes.start(from, handler.clone().serve(stream, from));
                }
                Err(error) => {
                    tracing::warn!(%error, "connection not accepted");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Connections that have not yet completed their TLS handshake, or been handed to the server.
///
/// `running`, `by_network` and `eviction_order` always describe the same handshakes, so that the
/// one to abort at the limit is found without a search. An aborted handshake leaves them at once,
/// but stays in `tasks` until its task has ended.
#[derive(Default)]
struct PendingHandshakes {
    max: usize,
    tasks: JoinSet<()>,
    /// Sequence number of the newest handshake.
    last_number: u64,
    /// The handshakes, by the id of their task.
    running: HashMap<Id, Handshake>,
    /// For each source network, its handshake tasks by sequence number.
    by_network: HashMap<IpAddr, BTreeMap<u64, AbortHandle>>,
    /// Candidates to abort when the limit is reached: the oldest handshake from each network. The
    /// network with the most handshakes sorts first.
    eviction_order: BTreeSet<EvictionCandidate>,
}

/// Source network and sequence number of a handshake.
struct Handshake {
    network: IpAddr,
    number: u64,
}

/// The oldest handshake of a network. Candidates are sorted by their fields, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionCandidate {
    /// Number of the network's pending handshakes.
    handshake_count: Reverse<usize>,
    /// Sequence number of the handshake.
    number: u64,
    network: IpAddr,
}

impl EvictionCandidate {
    /// Returns the candidate among a network's handshake `tasks`, or `None` if there are none.
    fn for_network(network: IpAddr, tasks: &BTreeMap<u64, AbortHandle>) -> Option<Self> {
        let oldest_number = *tasks.keys().next()?;
        Some(Self { handshake_count: Reverse(tasks.len()), number: oldest_number, network })
    }
}

impl PendingHandshakes {
    fn new(max: usize) -> Self {
        Self { max, ..Self::default() }
    }

    /// Aborts a handshake if the limit is reached. `ready` connections, which wait for the server,
    /// count towards it.
    fn make_room(&mut self, ready: usize) {
        if self.running.len() + ready >= self.max {
            self.abort_oldest_of_busiest_network();
        }
    }

    /// Runs a handshake as a task.
    fn start(&mut self, from: SocketAddr, handshake: impl Future<Output = ()> + Send + 'static) {
        self.last_number += 1;
        let number = self.last_number;
        let network = network_prefix(from.ip());

        let task = self.tasks.spawn(handshake);
        self.running.insert(task.id(), Handshake { network, number });
        self.update_handshakes_of_network(network, |tasks| {
            tasks.insert(number, task);
        });
    }

    fn abort_oldest_of_busiest_network(&mut self) {
        if let Some(candidate) = self.eviction_order.first()
            && let Some(tasks) = self.by_network.get(&candidate.network)
            && let Some(task) = tasks.get(&candidate.number)
        {
            task.abort();
            self.remove(task.id());
        }
    }

    fn remove(&mut self, id: Id) {
        if let Some(Handshake { network, number }) = self.running.remove(&id) {
            self.update_handshakes_of_network(network, |tasks| {
                tasks.remove(&number);
            });
        }
    }

    /// Applies `change` to the handshake tasks of a network, and updates the network's position in
    /// `eviction_order`.
    fn update_handshakes_of_network(
        &mut self,
        network: IpAddr,
        change: impl FnOnce(&mut BTreeMap<u64, AbortHandle>),
    ) {
        let mut tasks = self.by_network.remove(&network).unwrap_or_default();
        if let Some(old_candidate) = EvictionCandidate::for_network(network, &tasks) {
            self.eviction_order.remove(&old_candidate);
        }

        change(&mut tasks);

        // A network without handshakes stays removed from both collections.
        if let Some(new_candidate) = EvictionCandidate::for_network(network, &tasks) {
            self.eviction_order.insert(new_candidate);
            self.by_network.insert(network, tasks);
        }
    }
}

/// Returns the part of an IP address that a client cannot choose. For IPv4 that is the whole
/// address. For IPv6 it is the /64 prefix, because every host controls a whole /64.
fn network_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let prefix = address.to_bits() >> 64;
            Ipv6Addr::from_bits(prefix << 64).into()
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl ConnectionHandler {
    /// Returns the number of connections that wait for the server.
    fn ready_connections(&self) -> usize {
        self.sender.max_capacity() - self.sender.capacity()
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, from: SocketAddr) {
        match timeout(HANDSHAKE_TIMEOUT, self.handshake_or_serve_plain(stream, from)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(%from, %error, "connection closed before the end of its handshake")
            }
            Err(_) => tracing::debug!(%from, "connection closed: no handshake in time"),
        }
    }

    /// Completes the handshake of a TLS connection and hands it to the listener, or serves a
    /// plaintext connection. The connection's first byte decides which.
    async fn handshake_or_serve_plain(
        &self,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        // Disable Nagle's algorithm, which would delay small messages.
        stream.set_nodelay(true)?;

        let mut first_byte = [0];
        let bytes_read = stream.peek(&mut first_byte).await?;
        if bytes_read == 0 {
            // The client closed the connection without sending anything.
            return Ok(());
        }
        if first_byte != [TLS_HANDSHAKE_FIRST_BYTE] {
            return self.plain.serve(stream).await;
        }

        let stream = self.tls.accept(stream).await?;
        // Ignore a send error, which only means that the listener was dropped.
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
                handshakes.make_room(0);
                handshakes
                    .start(SocketAddr::new(address.parse().unwrap(), 1), std::future::pending());
                let newest = handshakes.running.iter().max_by_key(|(_, running)| running.number);
                ids.extend(newest.map(|(id, _)| *id));
            }

            let ended = handshakes.tasks.join_next().await.unwrap().unwrap_err();
            assert!(ended.is_cancelled() && ended.id() == ids[expected], "{addresses:?}");
            assert_eq!(handshakes.running.len(), addresses.len());

            for id in ids {
                handshakes.remove(id);
            }
            assert!(handshakes.by_network.is_empty() && handshakes.eviction_order.is_empty());
        }
    }
}
