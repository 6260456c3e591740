//! Manages connections to the client port after their TLS handshake. Limits their number, and
//! closes connections that send nothing.
//!
//! At the limit, a new connection replaces an idle connection. A flood of connections therefore
//! cannot lock out clients or health probes. This project's clients reconnect when needed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use sched_trust::{Listener, Peer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, timeout};
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::auth::origin::Connection;
use crate::shared::SharedNodeState;

/// A new connection is closed if it does not send its first bytes within this time.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of initial bytes needed to tell HTTP/2 from HTTP/1. Once these bytes have arrived, the
/// protocol's own timeouts apply.
const PROTOCOL_PREFACE_BYTES: usize = 24;
/// How often to look for an idle connection to close, while the connection limit is reached and all
/// connections are busy.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A write of at least this size is sent at once, without waiting for more replies. Such a write
/// holds a few dozen replies, which is enough to justify a system call.
const UNCOALESCED_WRITE_BYTES_MIN: usize = 4096;

/// The open connections, by their numbers.
type OpenConnections = Mutex<BTreeMap<u64, Arc<Connection>>>;

/// Closes one idle connection. Prefers the IP address with the most connections, and picks the
/// oldest idle connection from that address.
fn close_idle(open: &OpenConnections) {
    let mut open = open.lock();
    let mut count_by_address: HashMap<_, usize> = HashMap::new();
    for connection in open.values() {
        *count_by_address.entry(connection.address()).or_default() += 1;
    }

    // `min_by_key` returns the first of several equal connections, which is the oldest.
    let victim = open
        .values()
        .filter(|connection| connection.is_idle())
        .min_by_key(|connection| Reverse(count_by_address[&connection.address()]))
        .cloned();
    if let Some(connection) = victim {
        open.remove(&connection.number());
        connection.close();
    }
}

/// Returns a stream of accepted connections. If the connection limit is reached, a new connection
/// waits until another one closes or becomes idle.
pub(super) fn accept(
    listener: Listener,
    shared: Arc<SharedNodeState>,
) -> impl Stream<Item = io::Result<ClientStream>> {
    let permits = Arc::new(Semaphore::new(shared.config.connections_max as usize));
    let open = Arc::new(OpenConnections::default());

    futures::stream::unfold(listener, move |mut listener| {
        let shared = shared.clone();
        let permits = permits.clone();
        let open = open.clone();
        async move {
            let (io, address) = listener.accept().await?;
            let permit = wait_for_permit(&permits, &open).await?;

            shared.counters.connections.add(1);
            let peer = Peer::from_tls_stream(&io, shared.keys.fingerprint());
            let connection = Connection::new(&shared, peer, address.ip().to_canonical());
            open.lock().insert(connection.number(), connection.clone());

            let stream = ClientStream {
                io,
                coalescer: WriteCoalescer::default(),
                first_bytes: Some(FirstBytesTimer::start()),
                connection,
                shared,
                open,
                _permit: permit,
            };
            Some((Ok(stream), listener))
        }
    })
}

/// Waits until the connection limit allows one more connection, and closes idle connections to get
/// there. Returns `None` if the semaphore is closed.
async fn wait_for_permit(
    permits: &Arc<Semaphore>,
    open: &OpenConnections,
) -> Option<OwnedSemaphorePermit> {
    loop {
        // `try_acquire_owned` uses none of tokio's cooperative budget, so the server can take more
        // connections before it must yield.
        if let Ok(permit) = permits.clone().try_acquire_owned() {
            return Some(permit);
        }

        close_idle(open);
        if let Ok(permit) = timeout(IDLE_CHECK_INTERVAL, permits.clone().acquire_owned()).await {
            return permit.ok();
        }
    }
}

/// Limits the time that a new connection has to send its first bytes.
struct FirstBytesTimer {
    bytes_read: usize,
    timeout: Pin<Box<Sleep>>,
}

impl FirstBytesTimer {
    fn start() -> Self {
        Self { bytes_read: 0, timeout: Box::pin(tokio::time::sleep(FIRST_BYTES_TIMEOUT)) }
    }
}

/// Briefly delays a write, so that replies to several requests are sent together.
///
/// All commands in a log entry get their replies at the same moment. But each reply wakes the
/// connection's task, and tokio runs the most recently woken task first. So without this delay, the
/// connection would write each reply separately. Every write costs a system call, a packet and a
/// wake-up of the client.
#[derive(Default)]
struct WriteCoalescer {
    has_waited: bool,
}

impl WriteCoalescer {
    /// Completes when the write may proceed. If the write is small and several requests share the
    /// connection (`is_shared`), yields once so that other ready tasks can run first.
    fn poll(&mut self, cx: &mut Context<'_>, is_shared: bool, bytes: usize) -> Poll<()> {
        if self.has_waited || !is_shared || bytes >= UNCOALESCED_WRITE_BYTES_MIN {
            return Poll::Ready(());
        }
        self.has_waited = true;
        // Polling `yield_now` once is enough, because the first poll already schedules the wake-up
        // of this task.
        pin!(tokio::task::yield_now()).poll(cx)
    }
}

/// An accepted connection.
pub(super) struct ClientStream {
    io: TlsStream<TcpStream>,
    coalescer: WriteCoalescer,
    /// Set until the first bytes have arrived.
    first_bytes: Option<FirstBytesTimer>,
    connection: Arc<Connection>,
    shared: Arc<SharedNodeState>,
    open: Arc<OpenConnections>,
    _permit: OwnedSemaphorePermit,
}

impl ClientStream {
    fn poll_coalesce(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<()> {
        self.coalescer.poll(cx, self.connection.has_concurrent_requests(), bytes)
    }
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        self.open.lock().remove(&self.connection.number());
    }
}

impl Connected for ClientStream {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.connection.clone()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        if let Poll::Ready(result) = Pin::new(&mut self.io).poll_read(cx, buf) {
            if let Some(timer) = &mut self.first_bytes {
                timer.bytes_read += buf.filled().len() - filled_before;
                if timer.bytes_read >= PROTOCOL_PREFACE_BYTES {
                    self.first_bytes = None;
                }
            }
            return Poll::Ready(result);
        }

        // There is nothing to read. Fail if the connection was closed, or its first bytes are late.
        if self.connection.poll_closed(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let Some(timer) = &mut self.first_bytes else {
            return Poll::Pending;
        };
        ready!(timer.timeout.as_mut().poll(cx));
        self.shared.counters.connections_timed_out.add(1);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_coalesce(cx, buf.len()));
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.coalescer = WriteCoalescer::default();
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
        let bytes: usize = bufs.iter().map(|buf| buf.len()).sum();
        ready!(self.poll_coalesce(cx, bytes));
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn ready_tasks_run_before_a_small_write_on_a_shared_connection() {
        for (is_shared, bytes, expected) in
            [(true, 100, true), (true, UNCOALESCED_WRITE_BYTES_MIN, false), (false, 100, false)]
        {
            let other = tokio::spawn(std::future::ready(()));
            let mut coalescer = WriteCoalescer::default();
            poll_fn(|cx| coalescer.poll(cx, is_shared, bytes)).await;
            assert_eq!(other.is_finished(), expected, "{is_shared}, {bytes} bytes");
            let is_ready =
                poll_fn(|cx| Poll::Ready(coalescer.poll(cx, is_shared, bytes).is_ready())).await;
            assert!(is_ready, "the rest of the write does not wait again");
        }
    }
}
