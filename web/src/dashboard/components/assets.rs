//! Serves the dashboard's stylesheet, script and icon. Also compresses responses and adds security
//! headers.

use std::io::{self, Write as _};
use std::sync::{LazyLock, OnceLock};

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use sched_core::hash;

static STYLE: Asset = Asset::new("text/css; charset=utf-8", include_str!("../style.css"));
static SCRIPT: Asset = Asset::new("text/javascript; charset=utf-8", include_str!("../app.js"));
static ICON: Asset = Asset::new("image/svg+xml", include_str!("../icon.svg"));

/// Content type of pages.
pub(crate) const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";

/// Minimum size at which a response is compressed.
const COMPRESSED_BYTES_MIN: usize = 1024;

/// The content security policy. Pages may load resources only from this server, and may post forms
/// only to this server.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; worker-src 'self'; \
                              style-src 'self'; img-src 'self'; connect-src 'self'; \
                              form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// A file that is built into the program.
struct Asset {
    content_type: &'static str,
    text: &'static str,
    compressed: OnceLock<Option<Vec<u8>>>,
}

impl Asset {
    const fn new(content_type: &'static str, text: &'static str) -> Self {
        Self { content_type, text, compressed: OnceLock::new() }
    }

    /// Returns the text in gzip format. It is compressed only once, so the slowest level is cheap.
    fn compressed(&self) -> Option<&[u8]> {
        self.compressed.get_or_init(|| gzip(self.text, Compression::best()).ok()).as_deref()
    }
}

/// Returns a hash of the assets. Asset URLs include it, so that browsers fetch the new files after
/// an update.
pub(crate) fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let assets = [STYLE.text, SCRIPT.text, ICON.text].concat();
        format!("{:016x}", hash::stable_hash(assets.as_bytes()))
    });
    &VERSION
}

/// Serves the stylesheet, the script or the icon, depending on the request path.
pub(crate) async fn get(request: Request) -> Response {
    let asset = match request.uri().path().rsplit('/').next() {
        Some("style.css") => &STYLE,
        Some("app.js") => &SCRIPT,
        _ => &ICON,
    };

    let type_header = (header::CONTENT_TYPE, asset.content_type);
    let response = if accepts_gzip(request.headers())
        && let Some(bytes) = asset.compressed()
    {
        let encoding_header = (header::CONTENT_ENCODING, "gzip");
        ([type_header, encoding_header], bytes).into_response()
    } else {
        ([type_header], asset.text).into_response()
    };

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
    if !accepts_gzip(request_headers) || text.len() < COMPRESSED_BYTES_MIN {
        return (status, [type_header], text).into_response();
    }

    match gzip(&text, Compression::fast()) {
        Ok(bytes) => {
            let encoding_header = (header::CONTENT_ENCODING, "gzip");
            (status, [type_header, encoding_header], bytes).into_response()
        }
        Err(_) => (status, [type_header], text).into_response(),
    }
}

fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    request_headers
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|encodings| encodings.contains("gzip"))
}

/// Compresses `text`. The encoder writes into memory, which cannot fail.
fn gzip(text: &str, level: Compression) -> io::Result<Vec<u8>> {
    let buffer = Vec::with_capacity(text.len() / 4);
    let mut encoder = GzEncoder::new(buffer, level);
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
    use axum::body::{Body, to_bytes};

    use super::*;

    #[test]
    fn the_script_stays_small() {
        let lines = SCRIPT.text.lines().count();
        assert!(lines < 750, "{lines} lines");

        let sizes = [&STYLE, &SCRIPT, &ICON].map(|asset| asset.compressed().unwrap().len());
        let sent: usize = sizes.iter().sum();
        assert!(sent < 15_000, "{sent} bytes of the 40 KB for the first visit");
    }

    #[tokio::test]
    async fn assets_are_compressed_if_the_browser_can_read_them() {
        for (accepted, expected_encoding, expected_body) in [
            ("gzip, br", Some("gzip"), SCRIPT.compressed().unwrap()),
            ("identity", None, SCRIPT.text.as_bytes()),
        ] {
            let request = Request::get("/app.js").header(header::ACCEPT_ENCODING, accepted);
            let (head, body) = get(request.body(Body::empty()).unwrap()).await.into_parts();

            let encoding = head.headers.get(header::CONTENT_ENCODING);
            assert_eq!(encoding.map(|value| value.to_str().unwrap()), expected_encoding);
            assert_eq!(head.headers[header::CONTENT_TYPE], SCRIPT.content_type);
            assert_eq!(to_bytes(body, usize::MAX).await.unwrap(), expected_body);
        }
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
