//! Login and logout. A user logs in with a one-time token, or at `/sign-on/PROVIDER`. That URL
//! redirects the browser to an identity provider, and also handles the provider's callback.
//!
//! Each provider has its own URL, so that one provider cannot pass off another provider's
//! authorization code as its own (RFC 9700, 4.4).
//!
//! A *sign-on* with a provider takes two requests to that URL:
//!
//! 1. [`begin`] sends the browser to the provider. It stores a *ticket* in a cookie, which ties the
//!    provider's answer to this browser and remembers what the person wanted.
//! 2. The provider sends the browser back with a code. [`finish`] has the node exchange ticket and
//!    code for a token. That token starts a session, or is shown as a command for `schedcli`.

use askama::Template;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use sched_core::limits::{SESSION_LIFETIME_MS, SIGN_ON_STEP_MS_MAX};
use sched_proto::rpc::UnaryRpc;
use sched_proto::v1::{FailureKind, LoginRequest, LogoutRequest, RequestKey};
use sched_trust::{Secret, Token};
use tokio::time::Instant;

use crate::backend::{InProcessTransport, SignOnGoal};
use crate::dashboard::components::assets::{self, respond};
use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::node_requests::{RETRY_TIMEOUT, retry_until};
use crate::dashboard::components::renders::render_template;
use crate::dashboard::components::request::{DashboardState, confirm_quorum, read_form};
use crate::dashboard::components::session::{
    self, CsrfToken, base_path, redirect, request_host, safe_redirect_target, secret_cookie,
    session_cookie_name, set_authorization_from_cookie, set_bearer_token, to_request_key,
    with_cookie, with_session,
};
use crate::error::HttpError;

/// Maximum length of the URL to open after the sign-on. It has to fit into a cookie.
const TARGET_BYTES_MAX: usize = 1024;

/// Returns the URL to which a provider sends browsers back. Uses `host` if `web_url` is empty.
pub fn sign_on_url(web_url: &str, host: &str, provider: &str) -> String {
    match web_url {
        "" => format!("https://{host}/sign-on/{provider}"),
        url => format!("{url}/sign-on/{provider}"),
    }
}

/// Begins a sign-on, or finishes it if the request is the identity provider's callback. If either
/// fails, shows the login page with the error.
pub(crate) async fn handle(
    State(ui): State<DashboardState>,
    Path(provider): Path<String>,
    mut parts: Parts,
) -> Response {
    // Bring this node's list of providers up to date. Without a quorum, go on with the old one.
    confirm_quorum(&*ui.node).await;

    let query = Fields::from_query(&parts.uri);
    let is_callback = query.has("code") || query.has("error");
    let result = if is_callback {
        finish(&ui, &mut parts, &provider, &query).await
    } else {
        begin(&ui, &parts, &provider, &query).await
    };

    let response = result.unwrap_or_else(|error| {
        let message = format!("The sign-on failed: {}", error.failure.message);
        let page = LoginPage { up: "../", ..LoginPage::new(&ui, query.get("to"), &message) };
        page.respond(error.status)
    });
    ([(header::CACHE_CONTROL, "no-store")], response).into_response()
}

/// Redirects the browser to the identity provider, and stores the sign-on's ticket in a cookie.
async fn begin(
    ui: &DashboardState,
    parts: &Parts,
    provider: &str,
    query: &Fields,
) -> Result<Response, HttpError> {
    let host = request_host(parts)
        .ok_or_else(|| HttpError::malformed("host", "the request names no host"))?;
    let callback_url = sign_on_url(ui.node.public_url(), host.as_str(), provider);

    // The sign-on cookie must be set on the host to which the identity provider sends the browser
    // back, so redirect to that host first. The query parameter `moved` prevents a redirect loop
    // behind a proxy that rewrites the host.
    let is_elsewhere =
        Uri::try_from(&callback_url).is_ok_and(|url| url.host() != Some(host.host()));
    if is_elsewhere
        && !query.has("moved")
        && ui.node.sign_on().providers().iter().any(|name| name == provider)
    {
        let url = query.with("moved", "1").to_url(&callback_url);
        return Ok(redirect(&url));
    }

    let goal = match (query.get("for"), query.get("to")) {
        ("schedcli", _) => SignOnGoal::CommandLine,
        (_, to) if to.len() > TARGET_BYTES_MAX => SignOnGoal::Page(String::new()),
        (_, to) => SignOnGoal::Page(to.to_owned()),
    };
    let (provider_url, ticket) =
        ui.node.sign_on().begin(parts, provider, callback_url, goal).await?;

    let root = base_path(&*ui.node, parts);
    let lifetime_s = SIGN_ON_STEP_MS_MAX / 1000;
    let cookie = secret_cookie(&ticket_cookie_name(&root), &root, &ticket, lifetime_s);
    Ok(with_cookie(redirect(&provider_url), cookie))
}

/// Handles the identity provider's callback, and exchanges the ticket for an access token. Then
/// starts a session in the browser, or shows the command that logs `schedcli` in.
async fn finish(
    ui: &DashboardState,
    parts: &mut Parts,
    provider: &str,
    query: &Fields,
) -> Result<Response, HttpError> {
    let root = base_path(&*ui.node, parts);
    let cookie_name = ticket_cookie_name(&root);
    let ticket = session::cookie(&parts.headers, &cookie_name).unwrap_or_default().to_owned();

    // If the browser has a session cookie but no sign-on cookie (the ticket), the page was reloaded
    // after a successful sign-on. Go on to the dashboard.
    if ticket.is_empty() && set_authorization_from_cookie(parts, &root) {
        return Ok(redirect("../ui/now"));
    }

    let code = match query.get("error") {
        "" => Ok(query.get("code")),
        error => {
            let description = query.get("error_description");
            Err(format!("the provider answers {error:.50} {description:.300}"))
        }
    };
    let service = ui.node.sign_on();
    let provider_reply = (query.get("state"), code);
    let (token, goal) = service.finish(parts, provider, &ticket, provider_reply).await?;

    let response = match goal {
        SignOnGoal::Page(to) => {
            let url = format!("../{}", safe_redirect_target(&to));
            with_session(redirect(&url), &root, &token)
        }
        SignOnGoal::CommandLine => {
            let address = service.client_address();
            let command = format!("echo {} | schedcli login {address}", *token.to_text());
            let page = LoginPage { up: "../", command: &command, ..LoginPage::new(ui, "", "") };
            page.respond(StatusCode::OK)
        }
    };

    let expired_cookie = secret_cookie(&cookie_name, &root, "", 0);
    Ok(with_cookie(response, expired_cookie))
}

fn ticket_cookie_name(root: &str) -> String {
    format!("{}-sign-on", session_cookie_name(root))
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    /// Relative path from this page to the node's root URL.
    up: &'a str,
    /// Error message, or an empty string.
    problem: &'a str,
    /// Page to open after the login.
    to: &'a str,
    providers: Vec<String>,
    /// The login command for `schedcli`. If this field is not empty, the page shows the command
    /// instead of the login form.
    command: &'a str,
}

impl<'a> LoginPage<'a> {
    fn new(ui: &DashboardState, to: &'a str, error: &'a str) -> Self {
        Self {
            up: "",
            problem: error,
            to: safe_redirect_target(to),
            providers: ui.node.sign_on().providers(),
            command: "",
        }
    }

    fn sign_on_link(&self, provider: &str) -> String {
        let path = format!("{}sign-on/{provider}", self.up);
        Fields::default().with("to", self.to).to_url(&path)
    }

    fn respond(&self, status: StatusCode) -> Response {
        render_template(self)
            .map(|page| respond(status, &HeaderMap::new(), assets::HTML_CONTENT_TYPE, page))
            .into_response()
    }
}

/// Shows the login page.
pub(crate) async fn show_login_form(State(ui): State<DashboardState>, uri: Uri) -> Response {
    // Bring this node's list of providers up to date. Without a quorum, go on with the old one.
    confirm_quorum(&*ui.node).await;
    let fields = Fields::from_query(&uri);
    LoginPage::new(&ui, fields.get("to"), "").respond(StatusCode::OK)
}

/// Exchanges a one-time token for a session.
pub(crate) async fn log_in(
    State(ui): State<DashboardState>,
    mut parts: Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let form = read_form(body).await?;
    let to = form.get("to");

    match exchange_login_token_for_session(&ui, &mut parts, form.get("token")).await {
        Ok(token) => {
            let response = redirect(safe_redirect_target(to));
            let root = base_path(&*ui.node, &parts);
            Ok(with_session(response, &root, &token))
        }
        Err(error) => Ok(LoginPage::new(&ui, to, &error.failure.message).respond(error.status)),
    }
}

/// Logs in with a one-time token, and returns the token of the new session. The session's secret is
/// generated here, and the request carries only its hash.
async fn exchange_login_token_for_session(
    ui: &DashboardState,
    parts: &mut Parts,
    token_text: &str,
) -> Result<Token, HttpError> {
    let one_time_token = token_text
        .parse::<Token>()
        .map_err(|error| HttpError::new(FailureKind::Unauthenticated, error.to_string()))?;
    // The text of a token is always valid in a header.
    set_bearer_token(parts, &one_time_token.to_text());

    let secret = Secret::generate().map_err(HttpError::internal)?;
    let request = LoginRequest {
        request: random_request_key("login"),
        secret_sha256: secret.hash().0.to_vec().into(),
        lifetime_ms: Some(SESSION_LIFETIME_MS),
    };
    let reply = send_with_retries(ui, parts, request).await?;

    let id = reply.token.map_or(0, |token| token.id);
    Ok(Token::new(one_time_token.cluster, id, secret))
}

/// Ends a session on all nodes. The browser's cookie is deleted even if that fails.
pub(crate) async fn log_out(
    State(ui): State<DashboardState>,
    mut parts: Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let root = base_path(&*ui.node, &parts);
    let is_session = set_authorization_from_cookie(&mut parts, &root);
    let form = read_form(body).await?;
    CsrfToken::from_form(&parts.headers, &form)?;

    // Revoke the access token only if it came from the session cookie. The token that `schedcli ui`
    // uses does not belong to a session, so it stays valid.
    let revocation = if is_session { revoke_session(&ui, &parts).await } else { Ok(()) };
    let response = match revocation {
        Ok(()) => redirect("login"),
        Err(error) => {
            let warning = "You are logged out here, but the session could not be ended for others \
                           who may have its cookie";
            let message = format!("{warning}: {}", error.failure.message);
            LoginPage::new(&ui, "", &message).respond(error.status)
        }
    };

    let expired_cookie = secret_cookie(session_cookie_name(&root), &root, "", 0);
    Ok(with_cookie(response, expired_cookie))
}

/// Repeats an API request while the cluster cannot serve it. Each try has the same request key, so
/// the request takes effect once.
async fn send_with_retries<R: UnaryRpc + Clone>(
    ui: &DashboardState,
    parts: &Parts,
    message: R,
) -> Result<R::Reply, HttpError> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    retry_until(deadline, || InProcessTransport::new(&ui.node, parts).unary(message.clone())).await
}

/// Revokes the token of a session.
async fn revoke_session(ui: &DashboardState, parts: &Parts) -> Result<(), HttpError> {
    let request = LogoutRequest { request: random_request_key("logout") };
    match send_with_retries(ui, parts, request).await {
        // `Unauthenticated` counts as success: the token is already revoked, perhaps by a try whose
        // reply was lost.
        Err(error) if !error.has_kind(FailureKind::Unauthenticated) => Err(error),
        _ => Ok(()),
    }
}

fn random_request_key(prefix: &str) -> Option<RequestKey> {
    to_request_key(format!("{prefix}-{:032x}", rand::random::<u128>()))
}
