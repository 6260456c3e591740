//! Login and logout. A user logs in with a one-time token, or at `/sign-on/PROVIDER`. That URL
//! redirects the browser to an identity provider, and also handles the provider's callback.
//!
//! Each provider has its own URL, so that one provider cannot pass off another provider's
//! authorization code as its own (RFC 9700, 4.4).

use askama::Template;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use sched_core::limits::{SESSION_LIFETIME_MS, SIGN_ON_STEP_MS_MAX};
use sched_proto::rpc::UnaryRpc;
use sched_proto::v1::{FailureKind, LoginRequest, LogoutRequest};
use sched_trust::{Secret, Token};
use tokio::time::Instant;

use crate::backend::{InProcessTransport, SignOnGoal};
use crate::dashboard::components::assets::{self, respond};
use crate::dashboard::components::calls::{RETRY_TIMEOUT, retry_until};
use crate::dashboard::components::fields::Fields;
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

pub(crate) async fn handle(
    State(ui): State<DashboardState>,
    Path(provider): Path<String>,
    mut parts: Parts,
) -> Response {
    confirm_quorum(&*ui.node).await;
    let query = Fields::from_query(&parts.uri);
    let step = if !query.has("code") && !query.has("error") {
        begin(&ui, &parts, &provider, &query).await
    } else {
        finish(&ui, &mut parts, &provider, &query).await
    };
    let response = step.unwrap_or_else(|error| {
        let text = format!("The sign-on failed: {}", error.failure.message);
        LoginPage { up: "../", ..LoginPage::new(&ui, query.get("to"), &text) }.respond(error.status)
    });
    ([(header::CACHE_CONTROL, "no-store")], response).into_response()
}

async fn begin(
    ui: &DashboardState,
    parts: &Parts,
    provider: &str,
    query: &Fields,
) -> Result<Response, HttpError> {
    let host = request_host(parts)
        .ok_or_else(|| HttpError::malformed("host", "the request names no host"))?;
    let back = sign_on_url(ui.node.public_url(), host.as_str(), provider);
    // The sign-on cookie must be set on the host to which the identity provider sends the browser
    // back, so redirect to that host first. The query parameter `moved` prevents a redirect loop
    // behind a proxy that rewrites the host.
    let is_elsewhere = Uri::try_from(&back).is_ok_and(|back| back.host() != Some(host.host()));
    if is_elsewhere
        && !query.has("moved")
        && ui.node.sign_on().providers().iter().any(|name| name == provider)
    {
        return Ok(redirect(&query.with("moved", "1").to_url(&back)));
    }
    let goal = match (query.get("for"), query.get("to")) {
        ("schedcli", _) => SignOnGoal::CommandLine,
        (_, to) if to.len() > TARGET_BYTES_MAX => SignOnGoal::Page(String::new()),
        (_, to) => SignOnGoal::Page(to.to_owned()),
    };
    let (url, ticket) = ui.node.sign_on().begin(parts, provider, back, goal).await?;
    let root = base_path(&*ui.node, parts);
    Ok(with_cookie(
        redirect(&url),
        secret_cookie(&ticket_cookie_name(&root), &root, &ticket, SIGN_ON_STEP_MS_MAX / 1000),
    ))
}

async fn finish(
    ui: &DashboardState,
    parts: &mut Parts,
    provider: &str,
    query: &Fields,
) -> Result<Response, HttpError> {
    let root = base_path(&*ui.node, parts);
    let ticket =
        session::cookie(&parts.headers, &ticket_cookie_name(&root)).unwrap_or_default().to_owned();
    // If the browser has a session cookie but no sign-on cookie (the ticket), the page was reloaded
    // after a successful sign-on. Go on to the dashboard.
    if ticket.is_empty() && set_authorization_from_cookie(parts, &root) {
        return Ok(redirect("../ui/now"));
    }
    let code = match query.get("error") {
        "" => Ok(query.get("code")),
        error => {
            Err(format!("the provider answers {error:.50} {:.300}", query.get("error_description")))
        }
    };
    let service = ui.node.sign_on();
    let response = match service
        .finish(parts, provider, &ticket, (query.get("state"), code))
        .await?
    {
        (token, SignOnGoal::Page(to)) => {
            with_session(redirect(&format!("../{}", safe_redirect_target(&to))), &root, &token)
        }
        (token, SignOnGoal::CommandLine) => {
            let command =
                &format!("echo {} | schedcli login {}", *token.to_text(), service.client_address());
            LoginPage { up: "../", command, ..LoginPage::new(ui, "", "") }.respond(StatusCode::OK)
        }
    };
    Ok(with_cookie(response, secret_cookie(&ticket_cookie_name(&root), &root, "", 0)))
}

fn ticket_cookie_name(root: &str) -> String {
    format!("{}-sign-on", session_cookie_name(root))
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    /// Relative path from this page to the node's root URL.
    up: &'a str,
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
        Fields::default().with("to", self.to).to_url(&format!("{}sign-on/{provider}", self.up))
    }

    fn respond(&self, status: StatusCode) -> Response {
        render_template(self)
            .map(|page| respond(status, &HeaderMap::new(), assets::HTML_CONTENT_TYPE, page))
            .into_response()
    }
}

/// Shows the login page.
pub(crate) async fn show_login_form(State(ui): State<DashboardState>, uri: Uri) -> Response {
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
        Ok(token) => Ok(with_session(
            redirect(safe_redirect_target(to)),
            &base_path(&*ui.node, &parts),
            &token,
        )),
        Err(error) => Ok(LoginPage::new(&ui, to, &error.failure.message).respond(error.status)),
    }
}

async fn exchange_login_token_for_session(
    ui: &DashboardState,
    parts: &mut Parts,
    given: &str,
) -> Result<Token, HttpError> {
    let refused = |error: String| HttpError::new(FailureKind::Unauthenticated, error);
    let one_time: Token =
        given.parse().map_err(|error: sched_trust::TokenError| refused(error.to_string()))?;
    // The text of a token is always valid in a header.
    set_bearer_token(parts, &one_time.to_text());
    let secret = Secret::generate().map_err(HttpError::internal)?;
    let request = LoginRequest {
        request: to_request_key(format!("login-{:032x}", rand::random::<u128>())),
        secret_sha256: secret.hash().0.to_vec().into(),
        lifetime_ms: Some(SESSION_LIFETIME_MS),
    };
    let id = call_with_retries(ui, parts, request).await?.token.map_or(0, |token| token.id);
    Ok(Token::new(one_time.cluster, id, secret))
}

/// Ends a session on all nodes. The browser's cookie is deleted even if that fails.
pub(crate) async fn log_out(
    State(ui): State<DashboardState>,
    mut parts: Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let root = base_path(&*ui.node, &parts);
    // Revoke the access token only if it came from the session cookie. The token that `schedcli ui`
    // uses does not belong to a session, so it stays valid.
    let is_session = set_authorization_from_cookie(&mut parts, &root);
    let form = read_form(body).await?;
    CsrfToken::from_form(&parts.headers, &form)?;
    let ended = if is_session { revoke_session(&ui, &parts).await } else { Ok(()) };
    let response = match ended {
        Ok(()) => redirect("login"),
        Err(error) => {
            let text = "You are logged out here, but the session could not be ended for others \
                        who may have its cookie";
            LoginPage::new(&ui, "", &format!("{text}: {}", error.failure.message))
                .respond(error.status)
        }
    };
    Ok(with_cookie(response, secret_cookie(session_cookie_name(&root), &root, "", 0)))
}

/// Repeats a call while the cluster cannot serve it. Each try has the same request key, so the call
/// takes effect once.
async fn call_with_retries<R: UnaryRpc + Clone>(
    ui: &DashboardState,
    parts: &Parts,
    message: R,
) -> Result<R::Reply, HttpError> {
    retry_until(Instant::now() + RETRY_TIMEOUT, || {
        InProcessTransport::new(&ui.node, parts).unary(message.clone())
    })
    .await
}

/// Revokes the token of a session.
async fn revoke_session(ui: &DashboardState, parts: &Parts) -> Result<(), HttpError> {
    let request = LogoutRequest {
        request: to_request_key(format!("logout-{:032x}", rand::random::<u128>())),
    };
    match call_with_retries(ui, parts, request).await {
        // `Unauthenticated` counts as success: the token is already revoked, perhaps by a try whose
        // reply was lost.
        Err(error) if !error.has_kind(FailureKind::Unauthenticated) => Err(error),
        _ => Ok(()),
    }
}
