//! HTTP clients that connect only to the addresses that a namespace's egress rule allows.
//!
//! The *egress rule* says to which IP addresses a namespace's tasks may send requests.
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

/// In place of an egress rule, selects the client that sends requests to the proxy. That client
/// checks no addresses, so [`may_use_proxy`] must have allowed the request.
const VIA_PROXY: Option<EgressRule> = None;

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
    if has_proxy(url) {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, look_up(host.to_owned())).await;
        let addresses = lookup.ok().and_then(Result::ok).unwrap_or_default();
        if may_use_proxy(rules, url, &addresses) {
            return cached_client(VIA_PROXY);
        }
    }

    cached_client(Some(rules.egress_rule()))
}

/// Whether the environment variables name a proxy for `url`. reqwest uses the same matcher, so the
/// client for the proxy never dials the host itself.
fn has_proxy(url: &Url) -> bool {
    let Ok(uri) = url.as_str().parse::<http::Uri>() else { return false };
    Matcher::from_env().intercept(&uri).is_some()
}

/// Whether a request may go through the proxy. `addresses` is what this machine resolves the
/// request's host to, and is empty if the lookup has failed.
///
/// The rule cannot be enforced on the address that the proxy dials. So none of `addresses` may be
/// forbidden or a loopback address, and one of the following must hold:
///
/// - The host is an IP address, which the proxy cannot resolve differently.
/// - The host is a name, and the namespace may run commands and has no rule of its own.
/// - The host is a name that this machine can resolve, the request uses TLS, and the rule allows
///   all public addresses.
fn may_use_proxy(rules: &NamespaceRules, url: &Url, addresses: &[SocketAddr]) -> bool {
    let rule = rules.egress_rule();

    // At the proxy, a loopback address would mean another machine.
    let is_forbidden = |address: &SocketAddr| {
        address.ip().to_canonical().is_loopback() || rule.check(address.ip()).is_err()
    };
    if addresses.iter().any(is_forbidden) {
        return false;
    }

    // A namespace that has no rule of its own and may run commands gains nothing here, because its
    // commands could ask the proxy for any name anyway.
    let is_name = url.domain().is_some();
    if is_name && rules.http.is_none() && rules.actions.allows("command") {
        return true;
    }

    // The owner of a name can give the proxy another address. With TLS, the request then reaches
    // only a server that has a certificate for this name. That server can be anywhere on the
    // internet, so the rule must allow all public addresses.
    let is_any_address_safe = url.scheme() == "https" && rule.allows_public();
    !addresses.is_empty() && (!is_name || is_any_address_safe)
}

/// Returns the client that dials only the addresses that `rule` allows. For [`VIA_PROXY`],
/// returns the client for the proxy.
fn cached_client(rule: Option<EgressRule>) -> Result<Client, String> {
    let mut clients = CLIENTS.lock();
    let position = clients.iter().position(|(cached_rule, _)| *cached_rule == rule);
    let (rule, client) = match position {
        Some(position) => clients.remove(position),
        None => (rule.clone(), build_egress_client(rule)?),
    };

    // Store the client as the most recently used. A full cache drops the least recently used.
    if clients.len() >= CLIENTS_MAX {
        clients.remove(0);
    }
    clients.push((rule, client.clone()));
    Ok(client)
}

/// Builds the client that [`cached_client`] returns for `rule`.
fn build_egress_client(rule: Option<EgressRule>) -> Result<Client, String> {
    // Check for a TLS provider, because building the client would panic without it. The daemon
    // installs the provider at startup.
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        return Err("no HTTP client: no TLS provider is installed in this process".to_owned());
    }

    let mut builder = Client::builder();
    if let Some(rule) = rule {
        // Our DNS resolver blocks forbidden addresses, but it is not called if the URL contains an
        // IP address. So also check the host in the hook that chooses a proxy. If the address is
        // forbidden, the hook returns `BLOCKED_HOST` as the proxy. The resolver rejects that name,
        // so the request fails.
        let hook_rule = rule.clone();
        let proxy_hook = Proxy::custom(move |url| {
            let host = url.host_str().unwrap_or_default();
            hook_rule.check_host(host).is_err().then(|| format!("http://{BLOCKED_HOST}"))
        });
        builder = builder.no_proxy().proxy(proxy_hook).dns_resolver(EgressResolver(rule));
    }

    builder
        .user_agent(concat!("sched/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_max_idle_per_host(0)
        .redirect(redirect::Policy::none())
        .build()
        .map_err(|error| format!("no HTTP client: {}", format_error_chain(&error)))
}

/// A DNS resolver that returns only the IP addresses allowed by an egress rule.
struct EgressResolver(EgressRule);

impl Resolve for EgressResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(resolve(self.0.clone(), name))
    }
}

/// Resolves a host name to the addresses that `rule` allows.
async fn resolve(rule: EgressRule, name: Name) -> Result<Addrs, BoxedError> {
    if name.as_str() == BLOCKED_HOST {
        let message = format!(
            "the namespace does not allow requests to this address; its rule is http {rule}"
        );
        return Err(message.into());
    }

    let addresses = look_up(name.as_str().to_owned()).await?;
    let allowed = filter_allowed(&rule, addresses.into_iter())?;
    Ok(Box::new(allowed.into_iter()))
}

/// Resolves a host name, on one of the lookup threads of the request's namespace.
async fn look_up(name: String) -> Result<Vec<SocketAddr>, BoxedError> {
    let namespace = REQUEST_NAMESPACE.try_with(String::clone).unwrap_or_default();
    let lookup = LOOKUP_THREADS.offload(&namespace, move || (name.as_str(), 0).to_socket_addrs());
    let addresses = lookup.await.ok_or("the process stops")??;
    Ok(addresses.collect())
}

/// Returns the addresses that the rule allows. If the rule rejects every address, returns the first
/// rejection as an error.
fn filter_allowed(
    rule: &EgressRule,
    addresses: impl Iterator<Item = SocketAddr>,
) -> Result<Vec<SocketAddr>, BoxedError> {
    let (allowed, refused): (Vec<_>, Vec<_>) =
        addresses.partition(|address| rule.check(address.ip()).is_ok());

    if allowed.is_empty()
        && let Some(first) = refused.first()
    {
        rule.check(first.ip())?;
    }
    Ok(allowed)
}

#[cfg(test)]
#[path = "../tests/egress.rs"]
mod tests;
