//! Free ports that stay free while a node is down.

use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use anyhow::{Result, bail};
use rand::RngExt;

/// Below the range that Linux uses for outgoing connections (32768 and up). Otherwise a client
/// could take the port of a killed node before it restarts.
const RANGE: Range<u16> = 12_000..32_000;
/// Maximum number of attempts.
const TRIES_MAX: usize = 1000;

/// Returns a loopback address that no other test uses, for programs that choose their ports
/// themselves.
pub fn random_loopback_host() -> String {
    let mut random = rand::rng();
    let mut part = || random.random_range(2..=254);
    format!("127.{}.{}.{}", part(), part(), part())
}

/// Returns `count` unused ports of 127.0.0.1.
///
/// Another program may take a port before it is used. Then the node fails to start.
///
/// # Errors
/// Not enough free ports were found.
pub fn free(count: usize) -> Result<Vec<u16>> {
    let mut found = Vec::with_capacity(count);
    for _ in 0..TRIES_MAX {
        if found.len() == count {
            return Ok(found);
        }
        let port = rand::rng().random_range(RANGE);
        if reserve(port) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            found.push(port);
        }
    }
    bail!("no {count} free ports in {RANGE:?} on 127.0.0.1 after {TRIES_MAX} tries")
}

/// Keeps a port from all other tests until this process ends, with an abstract socket that is named
/// after it.
fn reserve(port: u16) -> bool {
    let address = SocketAddr::from_abstract_name(format!("sched-tests-port-{port}"));
    let socket = address.and_then(|address| UnixDatagram::bind_addr(&address));
    socket.map(std::mem::forget).is_ok()
}
