//! A TCP proxy per directed link that delays data. The kernel of the test machines has no delay of
//! its own.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::net::{self, BRIDGE_ADDRESS, Link, Network};

/// Maximum number of delayed chunks per connection and direction. Beyond it, the proxy stops
/// reading.
const DELAYED_CHUNKS_MAX: usize = 1024;
/// Maximum chunk size.
const CHUNK_BYTES: usize = 16 * 1024;

/// Settings and counter shared by all proxies.
#[derive(Debug, Default)]
struct DelayControl {
    /// Delay in each direction, in milliseconds.
    delay_ms: AtomicU64,
    /// Maximum random extra delay per chunk. The order is kept.
    jitter_ms: AtomicU64,
    /// Bytes delayed so far.
    held_bytes: AtomicU64,
}

/// Proxies for every directed link and port.
#[derive(Debug)]
pub(super) struct Proxies {
    orders: Arc<DelayControl>,
    listeners: Vec<JoinHandle<()>>,
}

impl Proxies {
    /// Redirects all new connections between nodes through proxies.
    ///
    /// # Errors
    /// A port cannot be bound, or the firewall rejects a rule.
    pub(super) async fn start(network: &Network, nodes: usize, ports: &[u16]) -> Result<Self> {
        let orders = Arc::new(DelayControl::default());
        let mut listeners = Vec::new();
        let links = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
        for (from, to) in links.filter(|link: &Link| link.0 != link.1) {
            for port in ports {
                let listener =
                    TcpListener::bind((BRIDGE_ADDRESS, 0)).await.context("a port for a proxy")?;
                let own = listener.local_addr()?.port();
                network.divert(from, (net::address(to), *port), (BRIDGE_ADDRESS, own))?;
                let target = SocketAddr::new(IpAddr::V4(net::address(to)), *port);
                listeners.push(tokio::spawn(serve(listener, target, orders.clone())));
            }
        }
        Ok(Self { orders, listeners })
    }

    /// Delays all data from now on, in each direction.
    pub(super) fn set_delay(&self, delay: Duration, jitter: Duration) {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.orders.delay_ms.store(ms(delay), Ordering::Relaxed);
        self.orders.jitter_ms.store(ms(jitter), Ordering::Relaxed);
    }

    /// Bytes delayed so far.
    pub(super) fn delayed_bytes(&self) -> u64 {
        self.orders.held_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        self.listeners.iter().for_each(JoinHandle::abort);
    }
}

async fn serve(listener: TcpListener, target: SocketAddr, orders: Arc<DelayControl>) {
    let mut connections = BTreeMap::new();
    for number in 0_u64.. {
        let Ok((near, _)) = listener.accept().await else { return };
        connections.retain(|_, pump: &mut AbortOnDrop| !pump.0.is_finished());
        connections
            .insert(number, AbortOnDrop(tokio::spawn(connect(near, target, orders.clone()))));
    }
}

/// Aborts a connection together with its listener.
struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn connect(near: TcpStream, target: SocketAddr, orders: Arc<DelayControl>) {
    // If the target is unreachable, close the connection, which the caller sees as broken.
    let Ok(far) = TcpStream::connect(target).await else {
        return;
    };
    if near.set_nodelay(true).and_then(|()| far.set_nodelay(true)).is_err() {
        return;
    }
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    tokio::select! {
        () = copy_with_delay(near_in, far_out, &orders) => {}
        () = copy_with_delay(far_in, near_out, &orders) => {}
    }
}

async fn copy_with_delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, orders: &DelayControl) {
    let (held, mut due) = mpsc::channel::<(Instant, Vec<u8>)>(DELAYED_CHUNKS_MAX);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count) = from.read(&mut buffer).await
            && count > 0
        {
            let delay = orders.delay_ms.load(Ordering::Relaxed);
            let jitter = orders.jitter_ms.load(Ordering::Relaxed);
            let wait = delay + rand::rng().random_range(0..=jitter);
            if wait > 0 {
                orders.held_bytes.fetch_add(count as u64, Ordering::Relaxed);
            }
            let at = Instant::now() + Duration::from_millis(wait);
            if held.send((at, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((at, chunk)) = due.recv().await {
            sleep_until(at).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
