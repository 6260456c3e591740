//! The dashboard: pages under `/ui`, rendered by the node and readable without a script.
//!
//! A request becomes a [`PageRequest`]: the caller, the filters of its link, and its time zone. A
//! page first brings this node's tables up to date, and then reads them through the usual API.
//! Without a quorum it shows the contents of the tables, with a warning. A rendered page is cached
//! for a second, and shared by viewers with the same rights. Under overload, older cached pages are
//! served too ([`components::renders`]).
//!
//! Every change is made by posting a form. A form takes effect only once, even if it is posted
//! repeatedly ([`actions`], [`session`]). A stream notifies browsers of changes, and the script
//! loads the page again ([`live`]).
//!
//! [`pages`] are built from [`components`]. Templates escape every string. Only
//! [`Html`](components::format::Html), nested templates, charts and the output of runs are inserted
//! as they are; the code that builds them escapes untrusted text.

mod components;
mod pages;

use std::sync::Arc;

use askama::Template;
use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use components::renders::{PageCache, PageContent};
use components::request::{self, DashboardState, PageRequest, read_form};
use components::session::{self, CsrfToken, redirect};
use components::{assets, output};
pub use pages::sign_on::sign_on_url;
use pages::{
    actions, channels, cluster, edit, find, jobs, live, now, run, runs, sign_on, task, tasks,
    timeline, trigger, workers,
};
use sched_proto::v1::FailureKind;
use tokio::sync::watch;

use crate::backend::Backend;
use crate::error::HttpError;

/// Returns the routes of the dashboard.
pub(crate) fn routes(node: &Arc<dyn Backend>) -> Router {
    let renders = Arc::new(PageCache::default());
    let (sender, changes) = watch::channel(0);
    tokio::spawn(live::count_changes(node.clone(), renders.clone(), sender));

    let ui = DashboardState { node: node.clone(), renders, changes };
    Router::new()
        .route("/", get(redirect_to_dashboard))
        .route("/ui", get(|| async { redirect("ui/now") }))
        .route("/ui/", get(|| async { redirect("now") }))
        .route("/login", get(sign_on::show_login_form).post(sign_on::log_in))
        .route("/sign-on/{provider}", get(sign_on::handle))
        .route("/logout", post(sign_on::log_out))
        .route("/ui/style.css", get(assets::get))
        .route("/ui/app.js", get(assets::get))
        .route("/ui/icon.svg", get(assets::get))
        .route("/ui/events", get(live::stream_events))
        .route("/ui/find", get(find::redirect_to_search_result))
        .route("/ui/act", get(|| async { redirect("now") }).post(submit_form))
        .route("/ui/channels", get(show_page).post(submit_form))
        .route("/ui/zone", post(actions::set_time_zone))
        .route("/ui/runs/{run}/output", get(output::serve_run_output))
        .route("/ui/tasks/new", get(show_form).post(submit_form))
        .route("/ui/tasks/{task}/edit", get(show_form).post(submit_form))
        .route("/ui/tasks/{task}/run", get(show_form).post(submit_form))
        .route("/ui/{*page}", get(show_page))
        .route_layer(map_response(assets::add_security_headers))
        .with_state(ui)
}

/// Redirects to the dashboard's start page. If the node is behind a proxy with a path prefix, the
/// redirect uses an absolute path. A relative path would lose the prefix if the browser's URL had
/// no final slash.
async fn redirect_to_dashboard(State(ui): State<DashboardState>, parts: Parts) -> Response {
    match session::base_path(&*ui.node, &parts).as_str() {
        "/" => redirect("ui/now"),
        root => redirect(&format!("{root}ui/now")),
    }
}

/// Authenticates a request. Without a valid login, a GET is redirected to the login page, and other
/// methods get an error.
impl FromRequestParts<DashboardState> for PageRequest {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, ui: &DashboardState) -> Result<Self, Response> {
        match Self::authenticate(ui.clone(), parts.clone()).await {
            Ok(request) => Ok(request),
            Err(error)
                if error.status == StatusCode::UNAUTHORIZED && parts.method == Method::GET =>
            {
                let up = request::relative_path_to_ui_root(parts.uri.path());
                Err(redirect(&session::login_link(&parts.uri, &up)))
            }
            Err(error) => Err(error.into_response()),
        }
    }
}

/// Shows a page.
async fn show_page(request: PageRequest) -> Response {
    // Bypass the cache right after an action, so that the viewer sees its effect.
    let rendered =
        if request.has_message() { render(&request).await } else { render_cached(&request).await };

    match rendered {
        Ok(content) => request.respond(&content),
        Err(error) => error_page_response(&request, &error),
    }
}

/// Returns a page from the shared cache, and renders it if necessary.
async fn render_cached(request: &PageRequest) -> Result<Arc<PageContent>, HttpError> {
    let change = *request.ui.changes.borrow();
    let cache = &request.ui.renders;
    let rendered = cache.get_or_render(request.cache_key(), change, render(request)).await;

    // The cached error may belong to another viewer, whose access token was rejected. So render the
    // page again with this viewer's token. `Overloaded` is not retried, because a retry would add
    // to the load.
    if let Err(error) = &rendered
        && (error.has_kind(FailureKind::Unauthenticated) || error.has_kind(FailureKind::Denied))
    {
        return render(request).await;
    }

    rendered
}

/// Shows the form that starts a run, or the task editor. These pages bypass the shared page cache.
async fn show_form(task: Option<Path<String>>, request: PageRequest) -> Response {
    let content = match task {
        Some(task) if request.parts.uri.path().ends_with("/run") => {
            trigger::show(&request, &task).await
        }
        _ => edit::show(&request, task.as_deref()).await,
    };

    match content {
        Ok(content) => request.respond(&content),
        Err(error) => error_page_response(&request, &error),
    }
}

/// Handles a posted form. If that fails, responds with an error page.
async fn submit_form(task: Option<Path<String>>, request: PageRequest, body: Body) -> Response {
    let result = dispatch_form(task, &request, body).await;
    request.ui.renders.expire_all();

    match result {
        Ok(response) => response,
        Err(error) => error_page_response(&request, &error),
    }
}

/// Checks the CSRF token of a posted form, and passes the form to the handler of its page.
async fn dispatch_form(
    task: Option<Path<String>>,
    request: &PageRequest,
    body: Body,
) -> Result<Response, HttpError> {
    let form = read_form(body).await?;
    let key = CsrfToken::from_form(&request.parts.headers, &form)?;

    let last_segment = request.parts.uri.path().rsplit('/').next();
    match (last_segment, task) {
        (Some("act"), _) => actions::submit(request, &form, key).await,
        (Some("channels"), _) => Ok(channels::submit(request, &form, &key).await),
        (Some("run"), Some(task)) => trigger::submit(request, &form, &key, &task).await,
        (_, task) => edit::submit(request, &form, key, task.as_deref()).await,
    }
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorPage<'a> {
    heading: &'a str,
    text: &'a str,
    back: String,
}

/// Responds with an error page that explains why the requested page is unavailable.
fn error_page_response(request: &PageRequest, error: &HttpError) -> Response {
    let heading = match error.status {
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::FORBIDDEN => "Not allowed",
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => "Not possible now",
        _ => "This did not work",
    };
    let page =
        ErrorPage { heading, text: &error.failure.message, back: format!("{}now", request.up) };

    match PageContent::new(heading, &page) {
        Ok(content) => request.respond(&PageContent {
            status: error.status,
            retry_after_s: error.retry_after_s(),
            ..content
        }),
        Err(error) => error.into_response(),
    }
}

/// Renders the page that a request names.
async fn render(request: &PageRequest) -> Result<Arc<PageContent>, HttpError> {
    let path = request.parts.uri.path().strip_prefix("/ui/").unwrap_or_default();
    let decoded: Vec<String> = path.split('/').map(decode_path_segment).collect();
    let segments: Vec<&str> = decoded.iter().map(String::as_str).collect();

    let content = match segments.as_slice() {
        ["channels"] => channels::show(request).await,
        ["now"] => now::show(request).await,
        ["tasks"] => tasks::show(request).await,
        ["tasks", task] => task::show(request, task).await,
        ["runs"] => runs::show(request).await,
        ["runs", run] => run::show(request, run).await,
        ["jobs"] => jobs::show(request).await,
        ["workers"] => workers::show(request).await,
        ["timeline"] => timeline::show(request).await,
        ["cluster"] => cluster::show(request).await,
        _ => Err(HttpError::new(FailureKind::NotFound, "There is no such page.")),
    };

    let mut warning = String::new();
    if !request.is_confirmed {
        request.ui.renders.record_unconfirmed_render();
        warning = request.stale_data_warning().await;
    }

    let content = content?;
    Ok(Arc::new(PageContent { warning, ..content }))
}

/// Decodes the percent escapes in a segment of a path.
fn decode_path_segment(segment: &str) -> String {
    // Escape `+` and `&` first. They are literal in a path, but the query parser used here reads
    // them as a space and a separator.
    let escaped = segment.replace('+', "%2B").replace('&', "%26");
    let query = format!("={escaped}");
    let pair = form_urlencoded::parse(query.as_bytes()).next();
    pair.map_or_else(String::new, |(_, value)| value.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_paths_are_decoded() {
        assert_eq!(decode_path_segment("a&b"), "a&b");
        for (part, text) in
            [("42:1", "42:1"), ("a%2Fb+c%20d", "a/b+c d"), ("a%26b%3Dc", "a&b=c"), ("", "")]
        {
            assert_eq!(decode_path_segment(part), text);
        }
    }
}
