//! HTTP clients that connect only to the addresses that a namespace's egress rule allows.
//!
//! A host name can resolve to any address, and to a different address a moment later. So the check
//! happens while connecting: the client resolves the name itself, and dials only the allowed
//! addresses.
//!
//! A proxy resolves the name again, and may get another address. [`may_use_proxy`] decides when
//! that is acceptable. All other requests are dialled directly.

use std::error::Error;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, Proxy, Url, redirect};
use sched_core::access::NamespaceRules;
use sched_core::access::egress::EgressRule;
use sched_core::text::format_error_chain;

use crate::offload::NamespaceThreads;

/// Connect timeout. The timeout of the whole request may be shorter.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the lookup before a request to a proxy. It is short, because name servers behind a
/// proxy may never answer for outside names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of cached HTTP clients. Each egress rule needs its own client. Clients are cached
/// because creating a client reads the system's trusted certificates, which takes milliseconds.
const CLIENTS_MAX: usize = 32;
/// A host name that never resolves. If a request goes to a forbidden address, the client uses this
/// host as the proxy, so that the request fails.
const BLOCKED_HOST: &str = "out-of-reach.invalid";

type BoxedError = Box<dyn Error + Send + Sync>;

/// Cached HTTP clients, ordered from least to most recently used.
static CLIENTS: Mutex<Vec<(Option<EgressRule>, Client)>> = Mutex::new(Vec::new());
/// Threads for DNS lookups. A hostile name server can block a lookup for a long time.
static LOOKUP_THREADS: NamespaceThreads = NamespaceThreads::new(32);

tokio::task_local! {
    static REQUEST_NAMESPACE: String;
}

/// Runs `requests`, and counts their DNS lookups against the namespace's limit on concurrent
/// lookups. Pass an empty namespace for the cluster's own requests.
pub async fn on_behalf_of<T>(namespace: &str, requests: impl Future<Output = T>) -> T {
    REQUEST_NAMESPACE.scope(namespace.to_owned(), requests).await
}

/// Returns an HTTP client for a request to `url` under a namespace's rules. The client must not be
/// used for another host, because it may use the proxy from the environment variables.
///
/// The client follows no redirects. It opens a new connection for each request, because a pooled
/// connection would keep reaching the old machine after a DNS change.
///
/// # Errors
/// Fails if this process has no TLS provider, or if the system has no trusted certificates.
pub async fn egress_client(rules: &NamespaceRules, url: &Url) -> Result<Client, String> {
    // reqwest uses the same matcher, so the client for the proxy never dials the host itself.
    if url
        .as_str()
        .parse::<http::Uri>()
        .is_ok_and(|uri| Matcher::from_env().intercept(&uri).is_some())
    {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, look_up(host.to_owned())).await;
        if may_use_proxy(rules, url, &found.ok().and_then(Result::ok).unwrap_or_default()) {
            return cached_client(None);
        }
    }
    cached_client(Some(rules.egress_rule()))
}

/// Whether a request may go through the proxy. `found` has the addresses to which this machine
/// resolves the host.
fn may_use_proxy(rules: &NamespaceRules, url: &Url, found: &[SocketAddr]) -> bool {
    let reach = rules.egress_rule();
    // At the proxy, a loopback address would mean another machine.
    if found.iter().any(|address| {
        address.ip().to_canonical().is_loopback() || reach.check(address.ip()).is_err()
    }) {
        return false;
    }
    let is_name = url.domain().is_some();
    // A namespace with commands and without a rule of its own could ask the proxy for any name
    // anyway.
    if is_name && rules.http.is_none() && rules.actions.allows("command") {
        return true;
    }
    // The owner of a name can give the proxy another address. With TLS, the request then reaches
    // only a server that has a certificate for this name. That server can be anywhere on the
    // internet, so the rule must allow all public addresses.
    !found.is_empty() && (!is_name || (url.scheme() == "https" && reach.allows_public()))
}

/// Returns the client that dials only what `reach` allows, or for `None` the client for the proxy.
fn cached_client(reach: Option<EgressRule>) -> Result<Client, String> {
    let mut clients = CLIENTS.lock();
    let known = clients.iter().position(|(known, _)| *known == reach);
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

fn build_egress_client(reach: Option<EgressRule>) -> Result<Client, String> {
    // Check for a TLS provider, because building the client would panic without it. The daemon
    // installs the provider at startup.
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        return Err("no HTTP client: no TLS provider is installed in this process".to_owned());
    }
    let mut builder = Client::builder();
    if let Some(reach) = reach {
        // Our DNS resolver blocks forbidden addresses, but it is not called if the URL contains an
        // IP address. So also check the host in the hook that chooses a proxy. If the address is
        // forbidden, the hook returns `BLOCKED_HOST` as the proxy. The resolver rejects that name,
        // so the request fails.
        let rule = reach.clone();
        let forbidden = Proxy::custom(move |url| {
            let host = url.host_str().unwrap_or_default();
            rule.check_host(host).is_err().then(|| format!("http://{BLOCKED_HOST}"))
        });
        builder = builder.no_proxy().proxy(forbidden).dns_resolver(EgressResolver(reach));
    }
    builder
        .user_agent(concat!("sched/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_max_idle_per_host(0)
        .redirect(redirect::Policy::none())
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
        return Err(format!(
            "the namespace does not allow requests to this address; its rule is http {reach}"
        )
        .into());
    }
    let found = look_up(name.as_str().to_owned()).await?;
    Ok(Box::new(filter_allowed(&reach, found.into_iter())?.into_iter()))
}

async fn look_up(name: String) -> Result<Vec<SocketAddr>, BoxedError> {
    let namespace = REQUEST_NAMESPACE.try_with(String::clone).unwrap_or_default();
    let lookup = LOOKUP_THREADS.offload(&namespace, move || (name.as_str(), 0).to_socket_addrs());
    Ok(lookup.await.ok_or("the process stops")??.collect())
}

/// Returns the addresses in `found` that the rule allows. If the rule rejects every address,
/// returns the first rejection as an error.
fn filter_allowed(
    reach: &EgressRule,
    found: impl Iterator<Item = SocketAddr>,
) -> Result<Vec<SocketAddr>, BoxedError> {
    let (allowed, refused): (Vec<_>, Vec<_>) =
        found.partition(|address| reach.check(address.ip()).is_ok());
    if let Some(first) = refused.first().filter(|_| allowed.is_empty()) {
        reach.check(first.ip())?;
    }
    Ok(allowed)
}

#[cfg(test)]
#[path = "../tests/egress.rs"]
mod tests;
