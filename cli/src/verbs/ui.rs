//! `ui`: opens the dashboard through a proxy on this machine.
//!
//! The proxy adds the user's token to each request, and uses the same verified connection as every
//! other command. So the browser needs neither a login nor the cluster's certificate. It needs only
//! a cookie, which it gets by opening a one-time link. The proxy rejects cross-site requests, and
//! forwards only the headers that the dashboard needs.

use std::convert::Infallible;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use sched_client::Client;
use tokio::net::{TcpListener, TcpStream};

use super::CommandContext;
use crate::args::DashboardArgs;
use crate::error::CliError;
use crate::output;

/// Maximum size of a request body.
const BODY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// How long the proxy waits before it tries again, if it fails to accept a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Path prefix of the one-time login link.
const LOGIN_LINK_PREFIX: &str = "/enter/";

/// Request headers that the proxy forwards from the browser to the dashboard.
const FORWARDED_HEADERS: [header::HeaderName; 5] = [
    header::ACCEPT,
    header::ACCEPT_ENCODING,
    header::ACCEPT_LANGUAGE,
    header::CONTENT_TYPE,
    header::COOKIE,
];

/// Response headers that apply to a single connection, and that the proxy therefore removes.
const HOP_BY_HOP_HEADERS: [header::HeaderName; 3] =
    [header::CONNECTION, header::TRANSFER_ENCODING, header::CONTENT_LENGTH];

type Body = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// The proxy, and the secrets that give access to it.
struct Proxy {
    client: Client,
    port: u16,

    /// Value of the browser's cookie.
    secret: String,
    /// Secret code at the end of the one-time login link.
    code: String,
    /// Whether the one-time login link has been used.
    is_link_used: AtomicBool,

    /// The error of the most recent forwarded request, or an empty string if it succeeded. It is
    /// kept to avoid printing the same error repeatedly.
    last_error: Mutex<String>,
}

/// Prints the one-time login link, and runs the proxy until the user interrupts the command.
pub(super) async fn run_ui_command(
    cluster: &CommandContext,
    args: &DashboardArgs,
) -> Result<(), CliError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(|error| {
        CliError::Usage(format!("--port: {error}; leave it out to use a free one"))
    })?;
    let port = listener.local_addr()?.port();

    let random = || format!("{:032x}", rand::random::<u128>());
    let proxy = Arc::new(Proxy {
        client: cluster.client.clone(),
        port,
        secret: random(),
        code: random(),
        is_link_used: AtomicBool::new(false),
        last_error: Mutex::default(),
    });

    let link = format!("http://127.0.0.1:{port}{LOGIN_LINK_PREFIX}{}", proxy.code);
    output::write(format!("{link}\n").as_bytes())?;
    output::print_hint("The link works once. Stop the dashboard with Ctrl-C.");

    // Opening a browser puts the one-time login link on the browser's command line. Other users of
    // this machine can read it there, and could use it before the browser does.
    let mut is_link_public = false;
    if output::is_terminal() && !args.no_open {
        is_link_public = open_browser(&link);
    }

    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            // Probably too many files are open. Wait for a connection to close.
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if is_link_public && is_of_other_user(peer, port) {
            output::print_notice(
                "refused a connection of another user; if it is yours, use --no-open",
            );
            continue;
        }

        tokio::spawn(serve_connection(proxy.clone(), stream));
    }
}

/// Serves the requests of one connection of the browser.
async fn serve_connection(proxy: Arc<Proxy>, stream: TcpStream) {
    let service = service_fn(|request| {
        let proxy = proxy.clone();
        async move { Ok::<_, Infallible>(proxy.handle_request(request).await) }
    });

    // Ignore errors: they mean that the browser has closed the connection, or does not speak HTTP.
    let _ = auto::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// Opens a link in the user's browser. Returns whether the program that opens links could be
/// started.
fn open_browser(link: &str) -> bool {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let child = Command::new(opener)
        .arg(link)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    child.is_ok()
}

/// Whether a connection to port `to` on 127.0.0.1 might belong to another user. The socket's owner
/// can be checked only on Linux.
fn is_of_other_user(from: SocketAddr, to: u16) -> bool {
    if from.ip() != Ipv4Addr::LOCALHOST {
        return true;
    }
    let Ok(sockets) = std::fs::read_to_string("/proc/net/tcp") else {
        return false;
    };

    let own_uids = [Some(nix::unistd::getuid().to_string()), std::env::var("SUDO_UID").ok()];
    let localhost = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let from_address = format!("{localhost:08X}:{:04X}", from.port());
    let to_address = format!("{localhost:08X}:{to:04X}");

    let is_own_socket = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // Consider only established sockets (state 1), because a closed socket is listed with root
        // as its owner.
        let [_, local, remote, "01", _, _, _, uid, ..] = columns[..] else {
            return false;
        };
        let is_own_uid = own_uids.iter().flatten().any(|own_uid| own_uid == uid);
        local == from_address && remote == to_address && is_own_uid
    };
    !sockets.lines().any(is_own_socket)
}

fn text_response(status: StatusCode, text: &str) -> Response<Body> {
    let body = Full::new(Bytes::from(format!("{text}\n")));
    sched_trust::plain_text_response(status, body.map_err(|never| match never {}).boxed_unsync())
}

/// Compares secrets in constant time.
fn constant_time_eq(left: &str, right: &str) -> bool {
    if left.len() != right.len() {
        return false;
    }
    let differing_bits = left.bytes().zip(right.bytes()).fold(0, |bits, (a, b)| bits | (a ^ b));
    differing_bits == 0
}

impl Proxy {
    fn cookie_name(&self) -> String {
        // The name includes the port, because browsers share cookies between the ports of a host.
        format!("sched-ui-{}", self.port)
    }

    /// Forwards a request to the dashboard, if it comes from the browser that has used the link.
    async fn handle_request(&self, request: Request<Incoming>) -> Response<Body> {
        if let Err((status, message)) =
            self.check_host_and_origin(request.method(), request.headers())
        {
            return text_response(status, message);
        }

        if let Some(code) = request.uri().path().strip_prefix(LOGIN_LINK_PREFIX) {
            return self.redeem_login_link(code);
        }
        if !self.has_valid_cookie(request.headers()) {
            let message = "This browser has not used the link of `schedcli ui`. Run the command \
                           again, and open its link.";
            return text_response(StatusCode::FORBIDDEN, message);
        }

        match self.forward(request).await {
            Ok(response) => response,
            Err(message) => {
                let mut response = text_response(StatusCode::BAD_GATEWAY, &message);
                // Make the browser reload the page until the cluster responds again.
                response.headers_mut().insert("refresh", HeaderValue::from_static("3"));
                response
            }
        }
    }

    /// Rejects cross-site requests, and requests whose `Host` header does not name this proxy.
    fn check_host_and_origin(
        &self,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<(), (StatusCode, &'static str)> {
        let value = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));

        let own_hosts = ["127.0.0.1", "localhost"].map(|host| format!("{host}:{}", self.port));
        let is_own_host = |host: &&str| own_hosts.iter().any(|own_host| own_host == host);
        let Some(host) = value("host").filter(is_own_host) else {
            return Err((
                StatusCode::MISDIRECTED_REQUEST,
                "This is the dashboard of one user of this machine.",
            ));
        };

        let is_other_origin =
            value("origin").is_some_and(|origin| origin != format!("http://{host}"));
        let is_other_site =
            value("sec-fetch-site").is_some_and(|site| !["same-origin", "none"].contains(&site));

        // A user may follow a link from another site, so plain navigation is allowed.
        let is_navigation = method == Method::GET
            && value("origin").is_none()
            && value("sec-fetch-dest") == Some("document");
        if (is_other_origin || is_other_site) && !is_navigation {
            return Err((StatusCode::FORBIDDEN, "The request comes from a page of another site."));
        }
        Ok(())
    }

    /// Handles the one-time login link: sets the browser's cookie if `code` is correct and has not
    /// been used yet.
    fn redeem_login_link(&self, code: &str) -> Response<Body> {
        const REFUSAL: &str = "This link was used already. Run `schedcli ui` again.";
        if !constant_time_eq(code, &self.code) {
            return text_response(StatusCode::FORBIDDEN, REFUSAL);
        }
        let was_used = self.is_link_used.swap(true, Ordering::AcqRel);
        if was_used {
            return text_response(StatusCode::FORBIDDEN, REFUSAL);
        }

        let mut response = text_response(StatusCode::SEE_OTHER, "The dashboard is at /ui/now.");
        let headers = response.headers_mut();
        headers.insert(header::LOCATION, HeaderValue::from_static("/ui/now"));

        let cookie =
            format!("{}={}; Path=/; HttpOnly; SameSite=Lax", self.cookie_name(), self.secret);
        if let Ok(cookie) = HeaderValue::try_from(cookie) {
            headers.insert(header::SET_COOKIE, cookie);
        }
        response
    }

    fn has_valid_cookie(&self, headers: &HeaderMap) -> bool {
        let cookie_name = self.cookie_name();
        headers
            .get_all(header::COOKIE)
            .into_iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(';'))
            .filter_map(|pair| pair.trim().split_once('='))
            .any(|(name, value)| name == cookie_name && constant_time_eq(value, &self.secret))
    }

    /// Sends a request to the cluster, and returns its response, or a message for the user.
    async fn forward(&self, request: Request<Incoming>) -> Result<Response<Body>, String> {
        let (parts, body) = request.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| format!("The form did not arrive: {error}"))?.to_bytes();

        let mut request = Request::new(body);
        *request.method_mut() = parts.method;
        *request.uri_mut() = parts.uri;
        for name in FORWARDED_HEADERS {
            for value in parts.headers.get_all(&name) {
                request.headers_mut().append(name.clone(), value.clone());
            }
        }

        let response = match self.client.forward(&request).await {
            Ok(response) => response,
            Err(error) => {
                let message = error.to_string();
                self.report_error_once(&message);
                return Err(message);
            }
        };
        self.last_error.lock().clear();

        let mut response = response.map(|body| body.map_err(Into::into).boxed_unsync());
        for name in HOP_BY_HOP_HEADERS {
            response.headers_mut().remove(name);
        }
        *response.version_mut() = http::Version::default();
        Ok(response)
    }

    /// Prints `message`, unless the previous request has failed with the same message.
    fn report_error_once(&self, message: &str) {
        let mut last_error = self.last_error.lock();
        if *last_error == message {
            return;
        }

        message.clone_into(&mut last_error);
        if !message.is_empty() {
            output::print_message(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy() -> Proxy {
        let token = "sched_xj4bnp4pahh6uqkbidpf3lrcem_7_\
                     vov2xk5lvov2xk5lvov2xk5lvov2xk5lvov2xk5lvov2xk5lvovq";
        let token: sched_trust::Token = token.parse().expect("a token");
        let client = Client::builder()
            .endpoints(["127.0.0.1:1"])
            .credentials(sched_trust::Credentials::from(token));
        Proxy {
            client: client.build().expect("a client"),
            port: 5000,
            secret: "secret".to_owned(),
            code: "code".to_owned(),
            is_link_used: AtomicBool::new(false),
            last_error: Mutex::default(),
        }
    }

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (header::HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn proxy_refuses_foreign_hosts_and_cross_site_requests() {
        let proxy = proxy();
        let host = ("host", "127.0.0.1:5000");
        let other = ("sec-fetch-site", "cross-site");
        let page = ("sec-fetch-dest", "document");

        for (method, pairs, status) in [
            (Method::GET, &[host][..], 200),
            (Method::POST, &[host, ("origin", "http://127.0.0.1:5000")], 200),
            (Method::GET, &[("host", "localhost:5000")], 200),
            (Method::GET, &[host, other, page], 200),
            (Method::GET, &[], 421),
            (Method::GET, &[("host", "example.org")], 421),
            (Method::GET, &[("host", "127.0.0.1:5001")], 421),
            (Method::POST, &[host, ("origin", "http://127.0.0.1:5001")], 403),
            (Method::POST, &[host, ("origin", "null")], 403),
            (Method::POST, &[host, other, page], 403),
            (Method::GET, &[host, other], 403),
        ] {
            let judged = proxy.check_host_and_origin(&method, &headers(pairs));
            assert_eq!(
                judged.err().map_or(200, |(status, _)| status.as_u16()),
                status,
                "{method} {pairs:?}"
            );
        }
    }

    #[test]
    fn connection_is_own_only_if_the_kernel_says_so() {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let to = listener.local_addr().expect("bound");
        let stream = std::net::TcpStream::connect(to).expect("connected");
        let from = stream.local_addr().expect("bound");
        assert!(!is_of_other_user(from, to.port()));
        assert!(is_of_other_user(([127, 0, 0, 1], 1).into(), to.port()));
        assert!(is_of_other_user(([127, 0, 0, 2], from.port()).into(), to.port()));
    }

    #[test]
    fn login_link_works_once() {
        let proxy = proxy();
        assert_eq!(proxy.redeem_login_link("other").status(), StatusCode::FORBIDDEN);
        let first = proxy.redeem_login_link("code");
        assert_eq!(first.status(), StatusCode::SEE_OTHER);
        let cookie = first.headers()[header::SET_COOKIE].to_str().expect("ASCII");
        assert!(cookie.starts_with("sched-ui-5000=secret;"), "{cookie}");
        assert_eq!(proxy.redeem_login_link("code").status(), StatusCode::FORBIDDEN);
        assert!(proxy.has_valid_cookie(&headers(&[("cookie", "a=b; sched-ui-5000=secret")])));
        assert!(!proxy.has_valid_cookie(&headers(&[("cookie", "sched-ui-5000=secreT")])));
        assert!(!proxy.has_valid_cookie(&headers(&[("cookie", "sched-ui-5001=secret")])));
    }
}
