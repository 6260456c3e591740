//! Browser sessions, and protection against cross-site request forgery (CSRF).
//!
//! A session is a personal token in a cookie that only the browser and the node see. It is valid
//! for 12 h. A logout revokes the token with one log entry, which ends the session on every node
//! and in every browser that has the cookie. Short-lived tokens with renewal would add log entries
//! all the time, and a logout would take effect later. A browser behind `schedcli ui` needs no
//! session, because that command sends its own token with each request.
//!
//! Each form carries a random key, and an HMAC of that key computed with the caller's token.
//! Another site cannot compute the HMAC, so it cannot forge a form. The key also serves as an
//! idempotency key, so a form that is sent twice takes effect once. Each page gets a new key, so an
//! attacker cannot infer the key from the sizes of compressed pages.

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use data_encoding::HEXLOWER;
use ring::hmac;
use sched_core::hash;
use sched_core::limits::SESSION_LIFETIME_MS;
use sched_proto::v1::{CallerKey, FailureKind, RequestKey, request_key};
use sched_trust::Token;

use super::fields::Fields;
use crate::backend::Backend;
use crate::error::HttpError;

/// Name of the cookie that holds the session token. The `__Host-` prefix makes browsers send it
/// only to this host, and only over TLS.
const SESSION_COOKIE: &str = "__Host-sched";

/// Name of the session cookie if a proxy serves the dashboard under a path prefix. The usual name
/// does not work there, because browsers accept `__Host-` cookies only with the path `/`.
const SUBPATH_SESSION_COOKIE: &str = "__Secure-sched";

/// Returns the value of a cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get_all(header::COOKIE)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(';'))
        .find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Returns the path prefix under which the browser reaches this node, with a final slash. If the
/// request's host matches `--web-url`, the prefix is that URL's path, which a reverse proxy has
/// stripped from the request. For any other host, the prefix is `/`.
pub(crate) fn base_path(node: &dyn Backend, request: &Parts) -> String {
    let host = request_host(request);
    let public_url = Uri::try_from(node.public_url());

    let path = match &public_url {
        Ok(url) if host.is_some() && url.authority() == host.as_ref() => url.path(),
        _ => "",
    };
    format!("{}/", path.trim_end_matches('/'))
}

/// Returns the host and port that a request names.
pub(crate) fn request_host(request: &Parts) -> Option<Authority> {
    if let Some(authority) = request.uri.authority() {
        return Some(authority.clone());
    }

    let host_header = request.headers.get(header::HOST)?;
    Authority::try_from(host_header.as_bytes()).ok()
}

/// Adds a session cookie with `token` to a response. Here and below, `root` is the path prefix that
/// [`base_path`] returns.
pub(crate) fn with_session(response: Response, root: &str, token: &Token) -> Response {
    let name = session_cookie_name(root);
    let lifetime_s = SESSION_LIFETIME_MS / 1000;
    let cookie = secret_cookie(name, root, &token.to_text(), lifetime_s);
    with_cookie(response, cookie)
}

/// Returns a `Set-Cookie` value for a secret. The `Path` attribute hides the cookie from other
/// applications on the same host. The cookie is `SameSite=Lax`, because browsers would not send a
/// `Strict` cookie when the user returns from an identity provider.
pub(crate) fn secret_cookie(name: &str, root: &str, token: &str, lifetime_s: u64) -> String {
    format!("{name}={token}; Path={root}; Max-Age={lifetime_s}; Secure; HttpOnly; SameSite=Lax")
}

pub(crate) fn session_cookie_name(root: &str) -> &'static str {
    if root == "/" { SESSION_COOKIE } else { SUBPATH_SESSION_COOKIE }
}

/// Copies the session cookie into the `Authorization` header, unless that header is already set.
/// Returns whether the cookie was copied.
pub(crate) fn set_authorization_from_cookie(request: &mut Parts, root: &str) -> bool {
    if request.headers.contains_key(header::AUTHORIZATION) {
        return false;
    }
    let Some(token) = cookie(&request.headers, session_cookie_name(root)) else {
        return false;
    };

    let token = token.to_owned();
    set_bearer_token(request, &token)
}

/// Sets the `Authorization` header. Returns false if the token is not valid in a header.
pub(crate) fn set_bearer_token(request: &mut Parts, token: &str) -> bool {
    let Ok(mut value) = HeaderValue::try_from(format!("Bearer {token}")) else {
        return false;
    };

    value.set_sensitive(true);
    request.headers.insert(header::AUTHORIZATION, value);
    true
}

/// Protects the forms on one page against forgery. `key` is random, and `proof` is its HMAC,
/// computed with the caller's token.
#[derive(Clone, Debug)]
pub(crate) struct CsrfToken {
    pub(crate) key: String,
    pub(crate) proof: String,
}

/// Returns the HMAC key for a caller's forms, which is the caller's `Authorization` header.
fn form_signing_key(headers: &HeaderMap) -> hmac::Key {
    let token = headers.get(header::AUTHORIZATION).map_or(&[][..], HeaderValue::as_bytes);
    hmac::Key::new(hmac::HMAC_SHA256, token)
}

impl CsrfToken {
    /// Generates a CSRF token for the caller that sent these headers.
    pub(crate) fn new(headers: &HeaderMap) -> Self {
        let key = HEXLOWER.encode(&rand::random::<[u8; 12]>());
        let signature = hmac::sign(&form_signing_key(headers), key.as_bytes());
        let proof = HEXLOWER.encode(signature.as_ref());
        Self { key, proof }
    }

    /// Reads and verifies the CSRF token in a submitted form.
    ///
    /// # Errors
    /// Fails if the token is missing or was not issued to this caller.
    pub(crate) fn from_form(headers: &HeaderMap, form: &Fields) -> Result<Self, HttpError> {
        let key = form.get("key");
        let proof = form.get("proof");
        let signature = HEXLOWER.decode(proof.as_bytes()).unwrap_or_default();

        let is_valid = !key.is_empty()
            && hmac::verify(&form_signing_key(headers), key.as_bytes(), &signature).is_ok();
        if !is_valid {
            let message = "the form was made for another login; reload the page and try again";
            return Err(HttpError::new(FailureKind::Denied, message));
        }

        Ok(Self { key: key.to_owned(), proof: proof.to_owned() })
    }

    /// Returns the idempotency key for one request that a form causes. If the form is submitted
    /// twice, that request takes effect only once.
    ///
    /// All forms of a page share this token, and one form can cause several requests. So `purpose`
    /// must differ between any two requests that should both take effect.
    pub(crate) fn request_key_for(&self, purpose: &str) -> Option<RequestKey> {
        let purpose_hash = hash::stable_hash(purpose.as_bytes());
        to_request_key(format!("form-{}-{purpose_hash:016x}", self.key))
    }
}

/// Wraps a string as the idempotency key of a request.
pub(crate) fn to_request_key(key: String) -> Option<RequestKey> {
    let key = request_key::Key::Caller(CallerKey { namespace: String::new(), key });
    Some(RequestKey { key: Some(key) })
}

/// Returns the page to redirect to after a login. That is `to` if it is a dashboard page, and
/// otherwise `ui/now`, so a crafted link cannot redirect elsewhere.
pub(crate) fn safe_redirect_target(to: &str) -> &str {
    // Decode `%2e` and reject control characters, because both could disguise a `..` segment:
    // browsers read `%2e` as a dot, and drop tabs and line breaks.
    let raw_path = to.split(['?', '#']).next().unwrap_or_default();
    let path = raw_path.to_ascii_lowercase().replace("%2e", ".");
    let has_parent_segment = path.split('/').any(|segment| segment.trim_end() == "..");
    let has_unsafe_characters =
        to.contains("//") || to.contains(|c: char| c == '\\' || c.is_control());

    let is_page = to.starts_with("ui/") && !has_parent_segment && !has_unsafe_characters;
    if is_page { to } else { "ui/now" }
}

/// Returns the relative URL of the login page, which leads back to `page` afterwards.
pub(crate) fn login_link(page: &Uri, up: &str) -> String {
    let path = page.path_and_query().map_or("", |path| path.as_str());
    let query = Fields::default().with("to", path.trim_start_matches('/'));
    query.to_url(&format!("{up}../login"))
}

/// Adds a cookie to a response.
pub(crate) fn with_cookie(mut response: Response, cookie: String) -> Response {
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
    response
}

/// Redirects the browser to another page. The target is relative, so that it works behind any path
/// prefix.
pub(crate) fn redirect(to: &str) -> Response {
    match HeaderValue::try_from(to) {
        Ok(to) => (StatusCode::SEE_OTHER, [(header::LOCATION, to)]).into_response(),
        Err(_) => StatusCode::BAD_REQUEST.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &str)| {
            let name = axum::http::HeaderName::from_static(name);
            (name, HeaderValue::from_str(value).unwrap())
        };
        pairs.iter().map(pair).collect::<HeaderMap>()
    }

    #[test]
    fn cookies_are_found_by_their_whole_name() {
        let headers = headers(&[("cookie", "a=1; __Host-sched=x_y; __Host-sched-b=2")]);
        assert_eq!(cookie(&headers, SESSION_COOKIE), Some("x_y"));
        assert_eq!(cookie(&headers, "a"), Some("1"));
        assert_eq!(cookie(&headers, "sched"), None);
    }

    #[test]
    fn csrf_token_is_valid_only_for_its_session() {
        let ann = headers(&[("authorization", "Bearer ann")]);
        let made = CsrfToken::new(&ann);
        let form = Fields::default().with("key", &made.key).with("proof", &made.proof);
        let read = CsrfToken::from_form(&ann, &form).unwrap();
        assert_eq!(read.request_key_for("retry 1:2"), made.request_key_for("retry 1:2"));
        assert_ne!(made.request_key_for("retry 1:2"), made.request_key_for("retry 1:3"));

        let bob = headers(&[("authorization", "Bearer bob")]);
        for (headers, form) in [
            (&bob, form.clone()),
            (&ann, form.with("key", "other")),
            (&ann, form.with("proof", "")),
            (&ann, form.with("proof", "zz")),
            (&ann, Fields::default()),
        ] {
            assert_eq!(
                CsrfToken::from_form(headers, &form).unwrap_err().status,
                StatusCode::FORBIDDEN
            );
        }
    }

    #[test]
    fn a_login_leads_to_a_page_of_the_dashboard() {
        assert_eq!(safe_redirect_target("ui/runs/42:1?from=7"), "ui/runs/42:1?from=7");
        for foreign in [
            "",
            "//example.org",
            "https://example.org",
            "ui//example.org",
            "/ui/now",
            "ui/\\x",
            "ui/\r\nx",
            "ui/../../x",
            "ui/.%2E/x",
            "ui/.\t./x",
        ] {
            assert_eq!(safe_redirect_target(foreign), "ui/now", "{foreign}");
        }
    }
}
