//! HTTP clients that reach only the addresses that a namespace may reach.
//!
//! A name can resolve to anything, and to something else a moment later. So the check is part of the connection: the client looks the name
//! up itself, and dials only the addresses that have passed.

use crate::offload::NamespaceThreads;
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, Proxy, redirect};
use sched_core::access::egress::EgressRule;
use sched_core::text::format_error_chain;
use std::error::Error;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

/// Connect timeout. The timeout of the whole request may be shorter.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients that are kept: one for each rule in use. Creating one reads the trusted certificates of the system, which takes milliseconds.
const CLIENTS_MAX: usize = 32;
/// A name that never exists. Connections to forbidden addresses are sent there.
const BLOCKED_HOST: &str = "out-of-reach.invalid";

type BoxedError = Box<dyn Error + Send + Sync>;

/// Cached clients, the most recently used one last.
static CLIENTS: Mutex<Vec<(EgressRule, Client)>> = Mutex::new(Vec::new());
/// Threads for DNS lookups. A hostile name server can block a lookup for a long time.
static LOOKUP_THREADS: NamespaceThreads = NamespaceThreads::new(32);

tokio::task_local! {
    static REQUEST_NAMESPACE: String;
}

/// Counts the DNS lookups of requests against the limit of a namespace. The empty namespace stands for the cluster.
pub async fn on_behalf_of<T>(namespace: &str, requests: impl Future<Output = T>) -> T {
    REQUEST_NAMESPACE.scope(namespace.to_owned(), requests).await
}

/// Returns a client that reaches only the addresses that a rule allows, whatever a URL or a name says.
///
/// It follows no redirects, uses no proxy, and opens a connection for each request: one that is kept would reach the old machine long after
/// a name has moved to another.
///
/// # Errors
/// The client cannot be created, because this process has no TLS provider or the system no trusted certificates.
pub fn egress_client(reach: &EgressRule) -> Result<Client, String> {
    let mut clients = CLIENTS.lock();
    let known = clients.iter().position(|(known, _)| known == reach);
    let entry = match known {
        Some(at) => clients.remove(at),
        None => (reach.clone(), build_egress_client(reach)?),
    };
    if clients.len() >= CLIENTS_MAX {
        clients.remove(0);
    }
    let client = entry.1.clone();
    clients.push(entry);
    Ok(client)
}

fn build_egress_client(reach: &EgressRule) -> Result<Client, String> {
    // Building a client without a provider would panic; the daemon installs one first thing.
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        return Err("no HTTP client: no TLS provider is installed in this process".to_owned());
    }
    // An IP address in a URL bypasses the resolver, so the proxy hook checks it. A forbidden address gets a proxy whose name the resolver
    // rejects, which fails the request.
    let rule = reach.clone();
    let forbidden = Proxy::custom(move |url| {
        let host = url.host_str().unwrap_or_default();
        rule.check_host(host).is_err().then(|| format!("http://{BLOCKED_HOST}"))
    });
    Client::builder()
        .user_agent(concat!("sched/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_max_idle_per_host(0)
        .redirect(redirect::Policy::none())
        .no_proxy()
        .proxy(forbidden)
        .dns_resolver(EgressResolver(reach.clone()))
        .build()
        .map_err(|e| format!("no HTTP client: {}", format_error_chain(&e)))
}

/// Resolves names to the addresses that a rule allows.
struct EgressResolver(EgressRule);

impl Resolve for EgressResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(resolve(self.0.clone(), name))
    }
}

async fn resolve(reach: EgressRule, name: Name) -> Result<Addrs, BoxedError> {
    if name.as_str() == BLOCKED_HOST {
        return Err(format!("the namespace does not allow requests to this address; its rule is http {reach}").into());
    }
    let namespace = REQUEST_NAMESPACE.try_with(String::clone).unwrap_or_default();
    let lookup = LOOKUP_THREADS.offload(&namespace, move || (name.as_str(), 0).to_socket_addrs());
    let found = lookup.await.ok_or("the process stops")??;
    Ok(Box::new(filter_allowed(&reach, found)?.into_iter()))
}

/// Returns the allowed ones of several addresses, or says why there are none.
fn filter_allowed(reach: &EgressRule, found: impl Iterator<Item = SocketAddr>) -> Result<Vec<SocketAddr>, BoxedError> {
    let mut refusal = None;
    let check = |address: &SocketAddr| match reach.check(address.ip()) {
        Ok(()) => true,
        Err(e) => {
            refusal.get_or_insert(e);
            false
        }
    };
    let allowed: Vec<SocketAddr> = found.filter(check).collect();
    match refusal {
        Some(refusal) if allowed.is_empty() => Err(refusal.into()),
        _ => Ok(allowed),
    }
}

#[cfg(test)]
#[path = "../tests/egress.rs"]
mod tests;
