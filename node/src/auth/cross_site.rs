//! Rejects requests that a browser sends on behalf of another site's page.
//!
//! A browser lets any page post a form to any address, including this machine's own. If an
//! attacker's domain resolves to 127.0.0.1 (DNS rebinding), the attacker's pages can send any
//! request to this node. Such requests have the attacker's domain as `Host` or `Origin`, and cannot
//! use HTTP/2 without TLS. So the `Host` and `Origin` headers must name this node, and gRPC paths
//! accept only gRPC requests. One exception: a link on another site's page may open a page of the
//! dashboard.

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, ORIGIN};
use axum::http::uri::{Authority, Uri};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Version, request};
use axum::response::{IntoResponse, Response};
use sched_proto::metadata::CLUSTER_HOST;
use tonic::Status;

use crate::config::Config;

/// Common prefix of the gRPC service paths.
const GRPC_PATH_PREFIX: &str = "/sched.";
const GRPC_CONTENT_TYPE: &str = "application/grpc";
/// Browser header that tells which site's page sent a request.
const SEC_FETCH_SITE: &str = "sec-fetch-site";

/// Host names under which a request may address this node, in addition to IP addresses and
/// `localhost`.
#[derive(Clone, Debug)]
pub(crate) struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// Returns the host names that are configured for this node.
    pub(crate) fn new(config: &Config) -> Self {
        let advertised = config.advertise.rsplit_once(':').map(|(host, _)| host);
        let names = config.web_names.iter().map(String::as_str).chain(advertised);
        Self(names.chain([CLUSTER_HOST]).map(str::to_ascii_lowercase).collect())
    }

    fn contains(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let is_localhost = host == "localhost" || host.ends_with(".localhost");
        is_localhost || is_ip_address(&host) || self.0.contains(&host)
    }

    /// Returns the error response for a request that must be rejected.
    pub(crate) fn rejection_response(&self, request: &request::Parts) -> Option<Response> {
        let (status, text) = self.check_request(request).err()?;
        tracing::debug!(path = request.uri.path(), %status, text, "request refused");

        if !is_grpc(&request.headers) {
            return Some((status, format!("{text}\n")).into_response());
        }

        // gRPC clients read the gRPC status, regardless of the HTTP status.
        let mut response: Response = Status::permission_denied(text).into_http();
        *response.status_mut() = status;
        Some(response)
    }

    /// Checks the host, the site that sent the request, and the protocol, in this order. An error
    /// holds the status and the text of the response.
    fn check_request(&self, request: &request::Parts) -> Result<(), (StatusCode, String)> {
        let host = self.check_host(request)?;

        if is_cross_site(&request.headers, host.as_ref()) && !is_page_navigation(request) {
            let origin = request.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
            let origin = origin.unwrap_or("missing");
            let host = host.as_ref().map_or("missing", Authority::as_str);
            let text = format!(
                "the request comes from a page of another site: Origin is {origin:.200}, Host is \
                 {host:.200}; a reverse proxy must keep Host with its port"
            );
            return Err((StatusCode::FORBIDDEN, text));
        }

        if request.uri.path().starts_with(GRPC_PATH_PREFIX) && !follows_grpc_protocol(request) {
            let text = format!(
                "this path accepts only gRPC calls: POST, HTTP/2, content type {GRPC_CONTENT_TYPE}"
            );
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        }

        Ok(())
    }

    /// Checks that the URI and every `Host` header name this node. Returns the last of these hosts.
    fn check_host(
        &self,
        request: &request::Parts,
    ) -> Result<Option<Authority>, (StatusCode, String)> {
        let misdirected = |host: &str| {
            let text = format!("{host:.200?} is not a name of this node; add it with --web-names");
            (StatusCode::MISDIRECTED_REQUEST, text)
        };

        let mut host = request.uri.authority().cloned();
        if let Some(authority) = &host
            && !self.allows_authority(authority)
        {
            return Err(misdirected(authority.as_str()));
        }

        for value in request.headers.get_all(HOST) {
            match Authority::try_from(value.as_bytes()) {
                Ok(authority) if self.allows_authority(&authority) => host = Some(authority),
                _ => return Err(misdirected(&String::from_utf8_lossy(value.as_bytes()))),
            }
        }

        Ok(host)
    }

    /// Whether an authority (`host:port`) names this node. One with a user name (`user@host`) never
    /// does.
    fn allows_authority(&self, authority: &Authority) -> bool {
        !authority.as_str().contains('@') && self.contains(authority.host())
    }
}

/// Whether a host is an IP address, with or without square brackets.
fn is_ip_address(host: &str) -> bool {
    let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    in_brackets.unwrap_or(host).parse::<IpAddr>().is_ok()
}

/// Whether the browser headers show that another site's page sent the request.
fn is_cross_site(headers: &HeaderMap, host: Option<&Authority>) -> bool {
    let has_foreign_origin =
        headers.get_all(ORIGIN).iter().any(|origin| !origin_matches_host(origin, host));
    if has_foreign_origin {
        return true;
    }

    // `none` means that the user caused the request, for example by typing the address.
    let sites = headers.get_all(SEC_FETCH_SITE);
    sites.iter().any(|site| !matches!(site.as_bytes(), b"same-origin" | b"none"))
}

fn origin_matches_host(origin: &HeaderValue, host: Option<&Authority>) -> bool {
    let Ok(origin) = Uri::try_from(origin.as_bytes()) else {
        return false;
    };
    host.is_some() && origin.authority() == host
}

/// Whether the request is a browser navigating to a dashboard page. Other sites may cause such
/// requests, so that links in notifications and chats work. This is safe because the request
/// changes nothing and the other site cannot read the page. The redirect back from an identity
/// provider is protected separately, by its `state` parameter.
fn is_page_navigation(request: &request::Parts) -> bool {
    let has_header = |name: &str, expected: &str| {
        request.headers.get(name).is_some_and(|value| value == expected)
    };
    let is_navigation = request.method == Method::GET
        && has_header("sec-fetch-mode", "navigate")
        && has_header("sec-fetch-dest", "document");

    let path = request.uri.path();
    let is_page = ["/", "/ui", "/login"].contains(&path)
        || path.starts_with("/ui/")
        || path.starts_with("/sign-on/");

    is_navigation && is_page && !request.headers.contains_key(ORIGIN)
}

/// Whether the request has the content type, HTTP version and HTTP method that gRPC requires.
fn follows_grpc_protocol(request: &request::Parts) -> bool {
    is_grpc(&request.headers)
        && request.version == Version::HTTP_2
        && request.method == Method::POST
}

/// Whether a gRPC client sent the request.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(content_type) = headers.get(CONTENT_TYPE) else {
        return false;
    };
    let suffix = content_type.as_bytes().strip_prefix(GRPC_CONTENT_TYPE.as_bytes());
    suffix.is_some_and(|suffix| matches!(suffix.first(), None | Some(b'+' | b';')))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    const SUBMIT_PATH: &str = "/sched.v1.Scheduler/Submit";

    fn response_status(version: Version, method: &str, uri: &str, headers: &[(&str, &str)]) -> u16 {
        let mut request = Request::builder().version(version).method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let names = AllowedHosts(vec!["node1".into(), CLUSTER_HOST.into()]);
        let judged = names.check_request(&request.body(()).unwrap().into_parts().0);
        judged.err().map_or(200, |(status, _)| status.as_u16())
    }

    #[test]
    fn service_paths_accept_only_grpc() {
        let grpc = ("content-type", "application/grpc");
        for (version, method, kind, status) in [
            (Version::HTTP_2, "POST", Some("application/grpc"), 200),
            (Version::HTTP_2, "POST", Some("application/grpc+proto"), 200),
            (Version::HTTP_2, "POST", Some("application/grpc;x=y"), 200),
            (Version::HTTP_2, "POST", Some("application/grpc-web"), 415),
            (Version::HTTP_2, "POST", Some("text/plain"), 415),
            (Version::HTTP_2, "POST", None, 415),
            (Version::HTTP_2, "GET", Some("application/grpc"), 415),
            (Version::HTTP_11, "POST", Some("application/grpc"), 415),
            (Version::HTTP_11, "POST", Some("text/plain"), 415),
            (Version::HTTP_11, "POST", Some("application/x-www-form-urlencoded"), 415),
            (Version::HTTP_11, "POST", Some("multipart/form-data; boundary=x"), 415),
        ] {
            let headers = kind.map(|kind| ("content-type", kind));
            assert_eq!(
                response_status(version, method, SUBMIT_PATH, headers.as_slice()),
                status,
                "{version:?} {method} {kind:?}"
            );
        }

        assert_eq!(
            response_status(
                Version::HTTP_2,
                "POST",
                "/sched.worker.v1.WorkerGateway/Work",
                &[grpc]
            ),
            200
        );
        assert_eq!(response_status(Version::HTTP_11, "GET", "/livez", &[]), 200);
    }

    #[test]
    fn request_with_unknown_host_is_rejected() {
        for (host, status) in [
            ("127.0.0.1:7400", 200),
            ("127.0.0.1", 200),
            ("[::1]:7400", 200),
            ("10.1.2.3:7400", 200),
            ("localhost:7400", 200),
            ("LocalHost.", 200),
            ("a.localhost", 200),
            ("node1:7400", 200),
            ("NODE1", 200),
            ("sched.internal", 200),
            ("example.org", 421),
            ("example.org:7400", 421),
            ("127.0.0.1.example.org", 421),
            ("localhost.example.org", 421),
            ("notlocalhost", 421),
            ("node1.example.org", 421),
            ("localhost@example.org", 421),
            ("example.org@localhost", 421),
            ("2130706433", 421),
            ("", 421),
            ("a b", 421),
        ] {
            assert_eq!(
                response_status(Version::HTTP_11, "GET", "/metrics", &[("host", host)]),
                status,
                "{host}"
            );
        }

        let grpc = ("content-type", "application/grpc");
        let call = |authority: &str, more: &[(&str, &str)]| {
            let uri = format!("http://{authority}{SUBMIT_PATH}");
            response_status(Version::HTTP_2, "POST", &uri, &[&[grpc], more].concat())
        };
        assert_eq!(call("sched.internal", &[]), 200);
        assert_eq!(call("example.org:7400", &[]), 421);
        assert_eq!(call("127.0.0.1:7400", &[("host", "example.org")]), 421);
        assert_eq!(
            call("127.0.0.1:7400", &[("host", "127.0.0.1:7400"), ("host", "example.org")]),
            421
        );
    }

    #[test]
    fn cross_site_navigation_may_open_dashboard_pages_only() {
        let host = ("host", "127.0.0.1:7400");
        let visit = [
            host,
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "document"),
        ];
        let framed = [visit[0], visit[1], visit[2], ("sec-fetch-dest", "iframe")];
        let fetched = [visit[0], visit[1], ("sec-fetch-mode", "no-cors"), visit[3]];

        for (method, path, headers, status) in [
            ("GET", "/ui/runs/42:1", visit, 200),
            ("GET", "/", visit, 200),
            ("GET", "/login?to=ui/now", visit, 200),
            ("GET", "/uix", visit, 403),
            ("GET", "/metrics", visit, 403),
            ("GET", "/v1/tasks", visit, 403),
            ("POST", "/ui/act", visit, 403),
            ("GET", "/ui/now", framed, 403),
            ("GET", "/ui/now", fetched, 403),
        ] {
            assert_eq!(
                response_status(Version::HTTP_11, method, path, &headers),
                status,
                "{method} {path} {headers:?}"
            );
        }

        let posted = [&visit[..], &[("origin", "https://example.org")]].concat();
        assert_eq!(response_status(Version::HTTP_11, "GET", "/ui/now", &posted), 403);
    }

    #[test]
    fn requests_from_pages_of_other_sites_are_refused() {
        let host = ("host", "127.0.0.1:7400");
        for (headers, status) in [
            (&[][..], 200),
            (&[("origin", "http://127.0.0.1:7400")], 200),
            (&[("origin", "http://127.0.0.1:7401")], 403),
            (&[("origin", "http://localhost:7400")], 403),
            (&[("origin", "https://example.org")], 403),
            (&[("origin", "null")], 403),
            (&[("origin", "")], 403),
            (&[("sec-fetch-site", "same-origin")], 200),
            (&[("sec-fetch-site", "none")], 200),
            (&[("sec-fetch-site", "same-site")], 403),
            (&[("sec-fetch-site", "cross-site")], 403),
            (&[("origin", "http://127.0.0.1:7400"), ("sec-fetch-site", "cross-site")], 403),
        ] {
            let all = [&[host], headers].concat();
            assert_eq!(
                response_status(Version::HTTP_11, "GET", "/metrics", &all),
                status,
                "{headers:?}"
            );
        }
    }
}
