//! Manages connections to the client port after their TLS handshake. Limits their number, and closes connections that send nothing.
//!
//! At the limit, a new connection replaces an idle connection. A flood of connections therefore cannot lock out clients or health probes.
//! This project's clients reconnect when needed.

use crate::auth::origin::Connection;
use crate::shared::SharedNodeState;
use futures::Stream;
use parking_lot::Mutex;
use sched_trust::{Listener, Peer};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, timeout};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

/// A new connection is closed if it does not send its first bytes within this time.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of initial bytes needed to tell HTTP/2 from HTTP/1. Once these bytes have arrived, the protocol's own timeouts apply.
const PROTOCOL_PREFACE_BYTES: usize = 24;
/// How often to look for an idle connection to close, while the connection limit is reached and all connections are busy.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A write of at least this size is sent at once, without waiting for more replies. Such a write holds a few dozen replies, which is enough
/// to justify a system call.
const UNCOALESCED_WRITE_BYTES_MIN: usize = 4096;

/// The open connections.
#[derive(Default)]
struct OpenConnections {
    connections: Mutex<BTreeMap<u64, (IpAddr, Arc<Connection>)>>,
}

impl OpenConnections {
    fn register(self: &Arc<Self>, from: IpAddr, connection: Arc<Connection>) -> ConnectionRegistration {
        let number = connection.number();
        let mut open = self.connections.lock();
        open.insert(number, (from, connection));
        ConnectionRegistration { open: self.clone(), number }
    }

    /// Closes one idle connection. Prefers the IP address with the most connections, and picks the oldest idle connection from that
    /// address.
    fn close_idle(&self) {
        let mut open = self.connections.lock();
        let mut of_address: HashMap<IpAddr, usize> = HashMap::new();
        for (address, _) in open.values() {
            *of_address.entry(*address).or_default() += 1;
        }
        let idle = open.iter().filter(|(_, (_, connection))| connection.is_idle());
        let first = idle.min_by_key(|(number, (address, _))| (Reverse(of_address.get(address)), **number));
        if let Some(number) = first.map(|(number, _)| *number)
            && let Some((_, connection)) = open.remove(&number)
        {
            connection.close();
        }
    }
}

/// Registration of an open connection; dropping it removes the connection.
struct ConnectionRegistration {
    open: Arc<OpenConnections>,
    number: u64,
}

impl Drop for ConnectionRegistration {
    fn drop(&mut self) {
        let mut open = self.open.connections.lock();
        open.remove(&self.number);
    }
}

/// Accepts connections.
pub(super) struct Acceptor {
    listener: Listener,
    permits: Arc<Semaphore>,
    open: Arc<OpenConnections>,
    shared: Arc<SharedNodeState>,
}

impl Acceptor {
    pub(super) fn new(listener: Listener, shared: Arc<SharedNodeState>) -> Self {
        let permits = Arc::new(Semaphore::new(shared.config.connections_max as usize));
        Self { listener, permits, open: Arc::default(), shared }
    }

    /// Returns a stream of accepted connections. If the connection limit is reached and no connection is idle, a new connection waits
    /// briefly.
    pub(super) fn accept(self) -> impl Stream<Item = io::Result<ClientStream>> {
        futures::stream::unfold(self, |mut incoming| async move {
            let guarded = incoming.accept_next_connection().await?;
            Some((Ok(guarded), incoming))
        })
    }

    async fn accept_next_connection(&mut self) -> Option<ClientStream> {
        let (io, from) = self.listener.accept().await?;
        let permit = self.acquire_permit().await?;
        self.shared.counters.connections.add(1);
        let first = FirstBytesTimer { seen: 0, timeout: Box::pin(tokio::time::sleep(FIRST_BYTES_TIMEOUT)) };
        let (peer, address) = (Peer::from_tls_stream(&io, self.shared.keys.fingerprint()), from.ip().to_canonical());
        let connection = Connection::new(&self.shared, peer, address);
        Some(ClientStream {
            io,
            gather: WriteCoalescer::default(),
            first: Some(first),
            connection: connection.clone(),
            shared: self.shared.clone(),
            _entered: self.open.register(address, connection),
            _permit: permit,
        })
    }

    /// Waits for a permit for one more connection. Returns `None` only if the semaphore is closed, which never happens.
    async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return Some(permit);
        }
        loop {
            self.open.close_idle();
            if let Ok(permit) = timeout(IDLE_CHECK_INTERVAL, self.permits.clone().acquire_owned()).await {
                return permit.ok();
            }
        }
    }
}

struct FirstBytesTimer {
    seen: usize,
    timeout: Pin<Box<Sleep>>,
}

/// Briefly delays a write, so that replies to several calls are sent together.
///
/// All commands in a log entry get their replies at the same moment. But each reply wakes the connection's task, and tokio runs the most
/// recently woken task first. So without this delay, the connection would write each reply separately. Every write costs a system call, a
/// packet and a wake-up of the client.
#[derive(Default)]
struct WriteCoalescer {
    has_waited: bool,
}

impl WriteCoalescer {
    /// Completes when the write may proceed. If the write is small and several calls share the connection (`is_shared`), yields once so
    /// that other ready tasks can run first.
    fn poll(&mut self, cx: &mut Context<'_>, is_shared: bool, bytes: usize) -> Poll<()> {
        if self.has_waited || !is_shared || bytes >= UNCOALESCED_WRITE_BYTES_MIN {
            return Poll::Ready(());
        }
        self.has_waited = true;
        // Polling `yield_now` once is enough, because the first poll already schedules the wake-up of this task.
        pin!(tokio::task::yield_now()).poll(cx)
    }
}

/// An accepted connection.
pub(super) struct ClientStream {
    io: TlsStream<TcpStream>,
    gather: WriteCoalescer,
    /// Set until the first bytes have arrived.
    first: Option<FirstBytesTimer>,
    connection: Arc<Connection>,
    shared: Arc<SharedNodeState>,
    _entered: ConnectionRegistration,
    _permit: OwnedSemaphorePermit,
}

impl ClientStream {
    fn poll_coalesce(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<()> {
        self.gather.poll(cx, self.connection.has_concurrent_requests(), bytes)
    }
}

impl Connected for ClientStream {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.connection.clone()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if let Poll::Ready(result) = Pin::new(&mut self.io).poll_read(cx, buf) {
            let read = buf.filled().len() - before;
            if let Some(first) = &mut self.first {
                first.seen += read;
                if first.seen >= PROTOCOL_PREFACE_BYTES {
                    self.first = None;
                }
            }
            return Poll::Ready(result);
        }
        if self.connection.poll_closed(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let Some(first) = &mut self.first else {
            return Poll::Pending;
        };
        ready!(first.timeout.as_mut().poll(cx));
        self.shared.counters.connections_timed_out.add(1);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_coalesce(cx, buf.len()));
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.gather = WriteCoalescer::default();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_coalesce(cx, bufs.iter().map(|buf| buf.len()).sum()));
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    #[tokio::test]
    async fn ready_tasks_run_before_a_small_write_on_a_shared_connection() {
        for (is_shared, bytes, expected) in
            [(true, 100, true), (true, UNCOALESCED_WRITE_BYTES_MIN, false), (false, 100, false)]
        {
            let other = tokio::spawn(std::future::ready(()));
            let mut gather = WriteCoalescer::default();
            poll_fn(|cx| gather.poll(cx, is_shared, bytes)).await;
            assert_eq!(other.is_finished(), expected, "{is_shared}, {bytes} bytes");
            let is_ready = poll_fn(|cx| Poll::Ready(gather.poll(cx, is_shared, bytes).is_ready())).await;
            assert!(is_ready, "the rest of the write does not wait again");
        }
    }
}
