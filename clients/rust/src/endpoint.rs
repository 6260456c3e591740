//! The address of a node, and the connection to it.
//!
//! A connection verifies the cluster's certificate before it sends the token, and reconnects by
//! itself. Which node to ask is decided in `targets`.

use std::time::Duration;

use sched_proto::rpc::Stub;
use sched_trust::{Credentials, Token, TrustAnchor};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::error::ClientError;

/// Default port, used if a node's address has no port.
const PORT_DEFAULT: u16 = 7400;

/// Environment variable that lists node addresses, separated by commas.
const ENDPOINT_VARIABLE: &str = "SCHED_ENDPOINT";

/// Default address, which points to a node on this machine.
const ADDRESS_DEFAULT: &str = "127.0.0.1:7400";

/// Maximum number of node addresses. The limit is generous, since a cluster has only three to seven
/// nodes.
const ADDRESSES_MAX: usize = 64;

/// Maximum length of an invalid address in an error message.
const SHOWN_ADDRESS_CHARS_MAX: usize = 100;

/// Timeout for connecting to a node. If the timeout expires, the client tries the next node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval and timeout of keep-alive pings, which are sent while requests are in flight. If a ping
/// times out, the connection is closed.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Size of the HTTP/2 receive window. It is large enough to receive a page of tasks or a log chunk
/// without a window update.
const RECEIVE_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// Reads `host:port`, `host` or `https://host:port`, and returns `host:port`.
pub(crate) fn parse_address(text: &str) -> Result<String, ClientError> {
    let invalid_address = |reason: &str| ClientError::Endpoint {
        endpoint: text.chars().take(SHOWN_ADDRESS_CHARS_MAX).collect(),
        problem: reason.to_owned(),
    };

    let trimmed = text.trim();
    if trimmed.starts_with("http://") {
        return Err(invalid_address("leave out http://, because nodes always use TLS"));
    }
    let authority = trimmed.strip_prefix("https://").unwrap_or(trimmed).trim_end_matches('/');

    // The last colon starts a port only if no `]` follows it, because an IPv6 address has colons
    // inside its brackets.
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'));
    let address =
        if has_port { authority.to_owned() } else { format!("{authority}:{PORT_DEFAULT}") };

    if !sched_proto::metadata::is_address(&address) {
        return Err(invalid_address("expected HOST:PORT, for example 127.0.0.1:7400"));
    }
    Ok(address)
}

/// Returns the node addresses from the first source that is set: `explicit`, the variable
/// `SCHED_ENDPOINT`, or the user's saved context. The fallback is the node on this machine.
pub(crate) fn resolve_addresses(
    explicit: Option<&[String]>,
    credentials: &Credentials,
) -> Result<Vec<String>, ClientError> {
    let variable = std::env::var(ENDPOINT_VARIABLE).unwrap_or_default();
    let texts: Vec<&str> = if let Some(addresses) = explicit {
        addresses.iter().map(String::as_str).collect()
    } else if !variable.is_empty() {
        variable.split(',').collect()
    } else if !credentials.endpoints().is_empty() {
        credentials.endpoints().iter().map(String::as_str).collect()
    } else {
        vec![ADDRESS_DEFAULT]
    };

    if texts.is_empty() || texts.len() > ADDRESSES_MAX {
        return Err(ClientError::Endpoint {
            endpoint: String::new(),
            problem: format!("{} addresses given, expected 1 to {ADDRESSES_MAX}", texts.len()),
        });
    }

    texts.into_iter().map(parse_address).collect()
}

/// A connection to a node, authenticated with the caller's token. It connects at the first request
/// and reconnects after each disconnect, resolving the host name every time.
#[derive(Debug)]
pub(crate) struct Connection {
    service: Service,
    bearer: BearerInterceptor,
}

/// A gRPC channel that adds the caller's token to each request.
pub(crate) type Service = InterceptedService<Channel, BearerInterceptor>;

impl Connection {
    /// Reads the token, and prepares a connection that trusts only the token's cluster.
    pub(crate) fn new(address: &str, credentials: &Credentials) -> Result<Self, ClientError> {
        let token = credentials.token()?;
        let anchor = TrustAnchor::Cluster(token.cluster);

        let endpoint =
            sched_trust::endpoint(address, anchor, None, CONNECT_TIMEOUT).map_err(|error| {
                ClientError::Endpoint { endpoint: address.to_owned(), problem: error.to_string() }
            })?;
        let channel = endpoint
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .initial_stream_window_size(RECEIVE_WINDOW_BYTES)
            .initial_connection_window_size(RECEIVE_WINDOW_BYTES)
            .connect_lazy();

        let bearer = BearerInterceptor::new(&token);
        let service = InterceptedService::new(channel, bearer.clone());
        Ok(Self { service, bearer })
    }

    /// Returns the underlying channel, for sending HTTP requests to the dashboard.
    pub(crate) fn service(&self) -> Service {
        self.service.clone()
    }

    /// Returns a gRPC stub that can call any method that takes a single request message.
    pub(crate) fn stub(&self) -> Stub<Service> {
        Stub::new(self.service.clone())
    }

    /// Whether both connections send the same token.
    pub(crate) fn has_same_token(&self, other: &Self) -> bool {
        self.bearer.authorization == other.bearer.authorization
    }
}

/// Adds the token and the current trace context to each request. The token is sent only after the
/// connection has verified the server.
#[derive(Clone, Debug)]
pub(crate) struct BearerInterceptor {
    authorization: MetadataValue<Ascii>,
}

impl BearerInterceptor {
    pub(crate) fn new(token: &Token) -> Self {
        Self { authorization: token.to_authorization() }
    }
}

impl Interceptor for BearerInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert("authorization", self.authorization.clone());
        crate::trace::inject_traceparent(request.metadata_mut());
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parses_to_host_and_port() {
        for (text, expected) in [
            ("127.0.0.1:7401", "127.0.0.1:7401"),
            (" https://node-1:7400/ ", "node-1:7400"),
            ("node-1:80", "node-1:80"),
            ("node-1", "node-1:7400"),
            ("[::1]", "[::1]:7400"),
            ("https://[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(parse_address(text).expect(text), expected);
        }
    }

    #[test]
    fn invalid_address_is_refused_with_an_example() {
        for text in ["", "https://", "ftp://x:1", "a:b", "a/b", "a b", "a:0", "a:70000"] {
            let error = parse_address(text).expect_err(text).to_string();
            assert!(error.contains("127.0.0.1:7400"), "{text}: {error}");
        }
        let plain = parse_address("http://node:7400").expect_err("not TLS").to_string();
        assert!(plain.contains("leave out http://"), "{plain}");
    }
}
