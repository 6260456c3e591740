//! Serves the dashboard's stylesheet, script and icon. Also compresses responses and adds security
//! headers.

use std::io::{self, Write as _};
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
                              style-src 'self'; img-src 'self'; connect-src 'self'; \
                              form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Returns a hash of the assets. Asset URLs include it, so that browsers fetch the new files after
/// an update.
pub(crate) fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let assets = [STYLE, SCRIPT, ICON].concat();
        format!("{:016x}", hash::stable_hash(assets.as_bytes()))
    });
    &VERSION
}

/// Serves the stylesheet, the script or the icon, depending on the request path.
pub(crate) async fn get(request: Request) -> Response {
    let (content_type, text) = match request.uri().path().rsplit('/').next() {
        Some("style.css") => ("text/css; charset=utf-8", STYLE),
        Some("app.js") => ("text/javascript; charset=utf-8", SCRIPT),
        _ => ("image/svg+xml", ICON),
    };
    let response = respond(StatusCode::OK, request.headers(), content_type, text.to_owned());

    // Browsers may cache the file forever, because its URL contains the version.
    let cache_header = [(header::CACHE_CONTROL, "public, max-age=31536000, immutable")];
    (cache_header, response).into_response()
}

/// Builds a response. Compresses the body if it is large enough and the browser accepts gzip.
pub(crate) fn respond(
    status: StatusCode,
    request_headers: &HeaderMap,
    content_type: &'static str,
    text: String,
) -> Response {
    let type_header = (header::CONTENT_TYPE, content_type);
    let accepts_gzip = request_headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|encodings| encodings.contains("gzip"));
    if !accepts_gzip || text.len() < COMPRESSED_BYTES_MIN {
        return (status, [type_header], text).into_response();
    }

    match gzip(&text) {
        Ok(bytes) => {
            let encoding_header = (header::CONTENT_ENCODING, "gzip");
            (status, [type_header, encoding_header], bytes).into_response()
        }
        Err(_) => (status, [type_header], text).into_response(),
    }
}

/// Compresses `text`. The encoder writes into memory, which cannot fail.
fn gzip(text: &str) -> io::Result<Vec<u8>> {
    let buffer = Vec::with_capacity(text.len() / 4);
    let mut encoder = GzEncoder::new(buffer, Compression::fast());
    encoder.write_all(text.as_bytes())?;
    encoder.finish()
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
