//! The page `/sign-on/PROVIDER`, which sends a browser to an identity provider, and to which it comes back.
//!
//! Each provider has its own address, so that one provider cannot pass off another's code as its own (RFC 9700, 4.4).

use super::fields::Fields;
use super::session::{self, LoginPage, secret_cookie, with_cookie};
use super::visit::confirm_quorum;
use super::{DashboardState, redirect};
use crate::backend::SignOnGoal;
use crate::problem::Problem;
use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use sched_core::limits::SIGN_ON_STEP_MS_MAX;

/// A longer link to the first page would not fit a cookie.
const TARGET_BYTES_MAX: usize = 1024;

/// Returns the address to which a provider sends browsers back. `host` stands in for an empty `web_url`.
pub fn sign_on_url(web_url: &str, host: &str, provider: &str) -> String {
    match web_url {
        "" => format!("https://{host}/sign-on/{provider}"),
        url => format!("{url}/sign-on/{provider}"),
    }
}

pub(super) async fn handle(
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
    let response = step.unwrap_or_else(|problem| {
        let text = format!("The sign-on failed: {}", problem.failure.message);
        LoginPage { up: "../", ..LoginPage::new(&ui, query.get("to"), &text) }.respond(problem.status)
    });
    ([(header::CACHE_CONTROL, "no-store")], response).into_response()
}

async fn begin(ui: &DashboardState, parts: &Parts, provider: &str, query: &Fields) -> Result<Response, Problem> {
    let host = session::request_host(parts).ok_or_else(|| Problem::malformed("host", "the request names no host"))?;
    let back = sign_on_url(ui.node.public_url(), host.as_str(), provider);
    // The cookie must belong to the host to which the browser comes back. `moved` ends the circle behind a proxy that changes the host.
    let is_elsewhere = Uri::try_from(&back).is_ok_and(|back| back.host() != Some(host.host()));
    if is_elsewhere && !query.has("moved") && ui.node.sign_on().providers().iter().any(|name| name == provider) {
        return Ok(redirect(&query.with("moved", "1").to_url(&back)));
    }
    let goal = match (query.get("for"), query.get("to")) {
        ("schedcli", _) => SignOnGoal::CommandLine,
        (_, to) if to.len() > TARGET_BYTES_MAX => SignOnGoal::Page(String::new()),
        (_, to) => SignOnGoal::Page(to.to_owned()),
    };
    let (url, ticket) = ui.node.sign_on().begin(parts, provider, back, goal).await?;
    let root = session::base_path(&*ui.node, parts);
    Ok(with_cookie(
        redirect(&url),
        secret_cookie(&ticket_cookie_name(&root), &root, &ticket, SIGN_ON_STEP_MS_MAX / 1000),
    ))
}

async fn finish(ui: &DashboardState, parts: &mut Parts, provider: &str, query: &Fields) -> Result<Response, Problem> {
    let root = session::base_path(&*ui.node, parts);
    let ticket = session::cookie(&parts.headers, &ticket_cookie_name(&root)).unwrap_or_default().to_owned();
    // The page was loaded a second time.
    if ticket.is_empty() && session::set_authorization_from_cookie(parts, &root) {
        return Ok(redirect("../ui/now"));
    }
    let code = match query.get("error") {
        "" => Ok(query.get("code")),
        error => Err(format!("the provider answers {error:.50} {:.300}", query.get("error_description"))),
    };
    let service = ui.node.sign_on();
    let response = match service.finish(parts, provider, &ticket, (query.get("state"), code)).await? {
        (token, SignOnGoal::Page(to)) => {
            session::with_session(redirect(&format!("../{}", session::safe_redirect_target(&to))), &root, &token)
        }
        (token, SignOnGoal::CommandLine) => {
            let command = &format!("echo {} | schedcli login {}", *token.to_text(), service.client_address());
            LoginPage { up: "../", command, ..LoginPage::new(ui, "", "") }.respond(StatusCode::OK)
        }
    };
    Ok(with_cookie(response, secret_cookie(&ticket_cookie_name(&root), &root, "", 0)))
}

fn ticket_cookie_name(root: &str) -> String {
    format!("{}-sign-on", session::session_cookie_name(root))
}
