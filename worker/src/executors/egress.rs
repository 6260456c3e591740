//! HTTP clients that connect only to the addresses that a namespace's egress rule allows.
//!
//! A host name can resolve to any address, and to a different address a moment later. So the check happens while connecting: the client
//! resolves the name itself, and dials only the allowed addresses.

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
/// Maximum number of cached HTTP clients. Each egress rule needs its own client. Clients are cached because creating a client reads the
/// system's trusted certificates, which takes milliseconds.
const CLIENTS_MAX: usize = 32;
/// A host name that never resolves. If a request goes to a forbidden address, the client uses this host as the proxy, so that the request
/// fails.
const BLOCKED_HOST: &str = "out-of-reach.invalid";

type BoxedError = Box<dyn Error + Send + Sync>;

/// Cached HTTP clients, ordered from least to most recently used.
static CLIENTS: Mutex<Vec<(EgressRule, Client)>> = Mutex::new(Vec::new());
/// Threads for DNS lookups. A hostile name server can block a lookup for a long time.
static LOOKUP_THREADS: NamespaceThreads = NamespaceThreads::new(32);

tokio::task_local! {
    static REQUEST_NAMESPACE: String;
}

/// Runs `requests`, and counts their DNS lookups against the namespace's limit on concurrent lookups. Pass an empty namespace for the
/// cluster's own requests.
pub async fn on_behalf_of<T>(namespace: &str, requests: impl Future<Output = T>) -> T {
    REQUEST_NAMESPACE.scope(namespace.to_owned(), requests).await
}

/// Returns an HTTP client that connects only to addresses that `reach` allows, whether the URL has an IP address or a host name.
///
/// The client follows no redirects and uses no proxy. It opens a new connection for each request, because a pooled connection would keep
/// reaching the old machine after a DNS change.
///
/// # Errors
/// Fails if this process has no TLS provider, or if the system has no trusted certificates.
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
    // Check for a TLS provider, because building the client would panic without it. The daemon installs the provider at startup.
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        return Err("no HTTP client: no TLS provider is installed in this process".to_owned());
    }
    // Our DNS resolver blocks forbidden addresses, but it is not called if the URL contains an IP address. So also check the host in the
    // hook that chooses a proxy. If the address is forbidden, the hook returns `BLOCKED_HOST` as the proxy. The resolver rejects that name,
    // so the request fails.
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

/// A DNS resolver that returns only the IP addresses allowed by an egress rule.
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

/// Returns the addresses in `found` that the rule allows. If the rule rejects every address, returns the first rejection as an error.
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
