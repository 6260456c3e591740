//! Serves the dashboard's stylesheet, script and icon. Also compresses responses and adds security
//! headers.

use std::io::Write as _;
use std::sync::LazyLock;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use sched_core::hash;

const STYLE: &str = include_str!("../style.css");
const SCRIPT: &str = include_str!("../app.js");
const ICON: &str = include_str!("../icon.svg");

/// Content type of pages.
pub(crate) const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
/// Minimum size at which a response is compressed.
const COMPRESSED_BYTES_MIN: usize = 1024;

/// The content security policy. Pages may load resources only from this server, and may post forms
/// only to this server.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; worker-src 'self'; \
                              style-src 'self'; img-src 'self'; connect-src 'self'; form-action \
                              'self'; base-uri 'none'; frame-ancestors 'none'";

/// Returns a hash of the assets. Asset URLs include it, so that browsers fetch the new files after
/// an update.
pub(crate) fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let all = [STYLE, SCRIPT, ICON].concat();
        format!("{:016x}", hash::stable_hash(all.as_bytes()))
    });
    &VERSION
}

/// Serves the stylesheet, the script or the icon, depending on the request path.
pub(crate) async fn get(request: Request) -> Response {
    let (kind, text) = match request.uri().path().rsplit('/').next() {
        Some("style.css") => ("text/css; charset=utf-8", STYLE),
        Some("app.js") => ("text/javascript; charset=utf-8", SCRIPT),
        _ => ("image/svg+xml", ICON),
    };
    // Browsers may cache the file forever, because its URL contains the version.
    let kept = [(header::CACHE_CONTROL, "public, max-age=31536000, immutable")];
    (kept, respond(StatusCode::OK, request.headers(), kind, text.to_owned())).into_response()
}

/// Builds a response. Compresses the body if it is large enough and the browser accepts gzip.
pub(crate) fn respond(
    status: StatusCode,
    request: &HeaderMap,
    kind: &'static str,
    text: String,
) -> Response {
    let accepted = request.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    let is_accepted = accepted.is_some_and(|accepted| accepted.contains("gzip"));
    let kind = (header::CONTENT_TYPE, kind);
    if !is_accepted || text.len() < COMPRESSED_BYTES_MIN {
        return (status, [kind], text).into_response();
    }
    let mut encoder = GzEncoder::new(Vec::with_capacity(text.len() / 4), Compression::fast());
    // Writing into memory cannot fail.
    match encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish()) {
        Ok(bytes) => (status, [kind, (header::CONTENT_ENCODING, "gzip")], bytes).into_response(),
        Err(_) => (status, [kind], text).into_response(),
    }
}

/// Adds the security headers to a response of the dashboard.
pub(crate) async fn add_security_headers(mut response: Response) -> Response {
    response
        .headers_mut()
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("private, no-cache"));
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::VARY, "accept-encoding, cookie"),
    ];
    (headers, response).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_stays_small() {
        assert!(SCRIPT.lines().count() < 750, "{} lines", SCRIPT.lines().count());
        let sent: usize = [STYLE, SCRIPT, ICON]
            .into_iter()
            .map(|text| {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(text.as_bytes()).unwrap();
                encoder.finish().unwrap().len()
            })
            .sum();
        assert!(sent < 25_000, "{sent} bytes of the 40 KB for the first visit");
    }

    #[test]
    fn responses_are_compressed_if_the_browser_can_read_them() {
        let mut headers = HeaderMap::new();
        let sent = |headers: &HeaderMap, text: String| {
            let response = respond(StatusCode::OK, headers, HTML_CONTENT_TYPE, text);
            response.headers().contains_key(header::CONTENT_ENCODING)
        };
        assert!(!sent(&headers, "x".repeat(5000)));
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("gzip, br"));
        assert!(sent(&headers, "x".repeat(5000)));
        assert!(!sent(&headers, "x".to_owned()));
    }
}
