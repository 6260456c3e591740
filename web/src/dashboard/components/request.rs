//! A request to the dashboard: its caller, filters and time zone.
//!
//! Any node serves pages, from its own copy of the cluster's tables. To be sure that this copy is
//! current, the node must ask a *quorum*, a majority of the nodes. [`PageRequest::authenticate`]
//! does that once for the whole page, and calls the request *confirmed* if it succeeds in time. A
//! page then has three ways to reach the cluster:
//!
//! - [`PageRequest::read_local`] reads this node's tables, and works without a quorum.
//! - [`PageRequest::read_from_leader`] is for what only the leader knows. It falls back to this
//!   node's tables if the request is not confirmed.
//! - [`PageRequest::send`] sends a request as any client would. All changes use it.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::body::{Body, to_bytes};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::Response;
use jiff::tz::TimeZone;
use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_proto::metadata::{UNCONFIRMED_READ, set_local_read};
use sched_proto::rpc::{Stub, UnaryRpc};
use sched_proto::v1::StatusRequest;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;

use super::assets::{self, HTML_CONTENT_TYPE, respond};
use super::fields::Fields;
use super::format::{ViewerClock, escape, format_duration};
use super::renders::{PageCache, PageContent, render_template};
use super::session::{self, CsrfToken, redirect, with_cookie};
use crate::backend::{Backend, InProcessTransport};
use crate::error::HttpError;

/// Maximum size of a submitted form. It is large enough for a task document with its files.
const FORM_BYTES_MAX: usize = 1024 * 1024;

/// How long a page waits for a quorum to confirm that this node's data is current. After this
/// timeout, the page shows possibly stale data.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(300);

/// Name of the cookie that stores the viewer's time zone. `app.js` sets this cookie too.
pub(crate) const ZONE_COOKIE: &str = "sched-zone";

/// Cookie with the message that the next page shows.
const MESSAGE_COOKIE: &str = "sched-message";

/// URL path prefix of all dashboard pages.
const UI_PATH_PREFIX: &str = "/ui/";

/// Placeholder in templates for the hidden fields of a form. User input cannot contain it, because
/// templates escape `<`.
const FORM_FIELDS_PLACEHOLDER: &str = "<!--form-->";

/// A request to the dashboard.
pub(crate) struct PageRequest {
    pub(crate) ui: DashboardState,
    pub(crate) parts: Parts,
    pub(crate) access: Access,
    pub(crate) query: Fields,
    pub(crate) clock: ViewerClock,
    /// Relative path from this page to `/ui/`: an empty string or `../`.
    pub(crate) up: String,
    /// Whether a quorum has confirmed that this node's tables are current. If not, the page may be
    /// stale.
    pub(crate) is_confirmed: bool,

    /// URL path prefix under which the browser reaches this node. It is `/`, unless a reverse proxy
    /// adds a prefix.
    root: String,
    /// Whether the request was authenticated by a session cookie. If not, it came through the
    /// `schedcli ui` proxy, which adds its own token.
    is_session: bool,
}

/// Reads a form.
pub(crate) async fn read_form(body: Body) -> Result<Fields, HttpError> {
    match to_bytes(body, FORM_BYTES_MAX).await {
        Ok(bytes) => Ok(Fields::parse(&bytes)),
        Err(error) => {
            let message = format!("the form did not arrive: {error}");
            Err(HttpError::malformed("form", message))
        }
    }
}

/// The pages in the navigation bar. Each entry holds the page's name and the SVG path data for its
/// 16 by 16 icon. The page's URL path is its name in lower case.
const TABS: [(&str, &str); 8] = [
    ("Now", "M1 8h3l2.5-6 3 12L12 8h3"),
    ("Tasks", "M2 3.5h12V14H2zM2 7h12M5 1.5v3M11 1.5v3"),
    ("Runs", "M4 2l9 6-9 6z"),
    ("Jobs", "M2 3v10M5.5 3v10M9 8h6M12.5 5.5L15 8l-2.5 2.5"),
    ("Timeline", "M2 3h6M5 8h9M3 13h7"),
    ("Workers", "M2 2h12v5H2zM2 9h12v5H2zM5 4.5h1M5 11.5h1"),
    ("Channels", "M2 12h12l-2-3V6a4 4 0 0 0-8 0v3zM7 14.5h2"),
    ("Cluster", "M8 1l6 3.5v7L8 15l-6-3.5v-7zM2 4.5L8 8l6-3.5M8 8v7"),
];

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    request: &'a PageRequest,
    up: &'a str,
    version: &'a str,
    current_tab: &'a str,
    /// CSS class and message of each note above the content. Empty messages are not shown.
    notes: [(&'a str, &'a str); 3],
    content: &'a PageContent,
}

impl PageRequest {
    /// Authenticates the caller and reads the request's parameters. It first brings this node's
    /// tables up to date, so that a session that was ended on another node is rejected here too.
    ///
    /// # Errors
    /// Fails if the caller has no valid token.
    pub(crate) async fn authenticate(
        ui: DashboardState,
        mut parts: Parts,
    ) -> Result<Self, HttpError> {
        let is_confirmed = confirm_quorum(&*ui.node).await;

        let root = session::base_path(&*ui.node, &parts);
        let is_session = session::set_authorization_from_cookie(&mut parts, &root);
        let access = ui.node.authenticate(&parts, &[]).await?;

        let query = Fields::from_query(&parts.uri);
        let (zone, name) = viewer_zone(&ui, &parts, &query);
        let now = ui.node.now().as_millis();

        Ok(Self {
            up: relative_path_to_ui_root(parts.uri.path()),
            clock: ViewerClock { zone, name, now },
            ui,
            parts,
            access,
            query,
            is_confirmed,
            root,
            is_session,
        })
    }

    /// Returns a transport that sends requests with the caller's token.
    pub(crate) fn transport(&self) -> InProcessTransport {
        InProcessTransport::new(&self.ui.node, &self.parts)
    }

    /// Sends a request with the caller's rights, and returns its reply.
    pub(crate) async fn send<R: UnaryRpc>(&self, message: R) -> Result<R::Reply, HttpError> {
        self.transport().unary(message).await
    }

    /// Reads from this node's own tables without asking a quorum. `authenticate` has already
    /// brought the tables up to date, once for the whole page.
    pub(crate) async fn read_local<R: UnaryRpc>(&self, message: R) -> Result<R::Reply, HttpError> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert(UNCONFIRMED_READ, MetadataValue::from_static("1"));
        set_local_read(request.metadata_mut());

        Ok(Stub::new(self.transport()).unary(request).await?.into_inner())
    }

    /// Reads from the leader, because only the leader knows about the workers and the progress of
    /// runs. If there is no quorum, reads from this node instead.
    pub(crate) async fn read_from_leader<R: UnaryRpc>(
        &self,
        message: R,
    ) -> Result<R::Reply, HttpError> {
        if self.is_confirmed { self.send(message).await } else { self.read_local(message).await }
    }

    /// Returns the warning for a page whose data no quorum has confirmed. The warning says how old
    /// the data is.
    pub(crate) async fn stale_data_warning(&self) -> String {
        let Ok(status) = self.read_local(StatusRequest {}).await else {
            return "No quorum has confirmed this page. Changes are not possible.".to_owned();
        };

        let cause = match status.leader {
            Some(_) => "The leader does not answer.",
            None => "There is no leader.",
        };
        let node = status.node;
        let at = self.clock.format_short(status.state_unix_ms);
        let age = format_duration(self.clock.now.abs_diff(status.state_unix_ms));
        format!(
            "{cause} This is what node {node} knew at {at}, {age} ago. Changes are not possible."
        )
    }

    /// Whether the caller's role and namespaces allow an API method.
    pub(crate) fn is_allowed(&self, method: ApiMethod) -> bool {
        self.access.check_method(method, None).is_ok()
    }

    /// Whether the caller is allowed to use `method` on this task. The answer depends on the task,
    /// because a person who uses single sign-on can have a different role in each namespace.
    pub(crate) fn is_allowed_for(&self, method: ApiMethod, task: &sched_proto::v1::Task) -> bool {
        let Some(permission) = method.permission() else {
            return false;
        };
        let Some(spec) = &task.spec else {
            return false;
        };

        self.access.rights.has_role(permission.role, &spec.namespace, spec.name.as_deref())
    }

    /// Returns the key for the page cache. Viewers with the same URL, time zone and rights see the
    /// same content.
    pub(crate) fn cache_key(&self) -> String {
        let page = self.parts.uri.path_and_query().map_or("", |page| page.as_str());
        let rights = &self.access.rights;
        let zone = &self.clock.name;

        // A one-time token is valid only for logging in. Add `is_exchange_only` to the cache key,
        // so that such a token cannot get pages that were cached for other tokens with the same
        // rights.
        let is_exchange_only = self.access.is_exchange_only;
        format!("{page}\n{zone}\n{rights:?}\n{is_exchange_only}")
    }

    /// Whether the page shows the result of an action.
    pub(crate) fn has_message(&self) -> bool {
        session::cookie(&self.parts.headers, MESSAGE_COOKIE).is_some()
    }

    /// Wraps the page content in the layout for this viewer, and returns the response.
    pub(crate) fn respond(&self, content: &PageContent) -> Response {
        let page = self.parts.uri.path().strip_prefix(UI_PATH_PREFIX).unwrap_or("now");
        let back = self.query.to_url(page);
        let csrf_token = CsrfToken::new(&self.parts.headers);
        self.respond_with(content, &csrf_token, &back)
    }

    /// Wraps the page content in the layout, and returns the response. The page's forms carry
    /// `csrf_token`, and return to the URL `back` after they are submitted.
    pub(crate) fn respond_with(
        &self,
        content: &PageContent,
        csrf_token: &CsrfToken,
        back: &str,
    ) -> Response {
        let form_fields = render_hidden_fields(csrf_token, back);
        let page = match self.render_layout(content) {
            Ok(page) => page.replace(FORM_FIELDS_PLACEHOLDER, &form_fields),
            Err(error) => error.failure.message,
        };

        let mut response = respond(content.status, &self.parts.headers, HTML_CONTENT_TYPE, page);
        if let Some(seconds) = content.retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }

        // Delete the message's cookie, so that the message is shown only once.
        if self.has_message() {
            let expired_cookie = format!("{MESSAGE_COOKIE}=; Path={}; Max-Age=0", self.root);
            response = with_cookie(response, expired_cookie);
        }
        response
    }

    /// Renders the layout around `content`, with the result of the viewer's last action.
    fn render_layout(&self, content: &PageContent) -> Result<String, HttpError> {
        let cookie = session::cookie(&self.parts.headers, MESSAGE_COOKIE).unwrap_or_default();
        let message = Fields::parse(cookie.as_bytes());
        let path = self.parts.uri.path().strip_prefix(UI_PATH_PREFIX).unwrap_or_default();

        let layout = Layout {
            request: self,
            up: &self.up,
            version: assets::version(),
            current_tab: path.split('/').next().unwrap_or_default(),
            notes: [
                ("bad", &content.warning),
                ("bad result", message.get("bad")),
                ("good result", message.get("good")),
            ],
            content,
        };
        render_template(&layout)
    }

    /// Redirects the browser to another page, which shows `message` once, as a success.
    pub(crate) fn redirect_with_success(&self, to: &str, message: &str) -> Response {
        let is_good = true;
        self.redirect_with_message(to, is_good, message)
    }

    /// Redirects the browser to another page, which shows `message` once, as an error.
    pub(crate) fn redirect_with_error(&self, to: &str, message: &str) -> Response {
        let is_good = false;
        self.redirect_with_message(to, is_good, message)
    }

    /// Redirects the browser to another page, which shows a message once. The message travels in a
    /// cookie, which [`Self::respond_with`] deletes when it shows the message.
    pub(crate) fn redirect_with_message(&self, to: &str, is_good: bool, message: &str) -> Response {
        // Truncate the message, because browsers limit cookies to 4 KiB.
        let short_message = format!("{message:.400}");
        let kind = if is_good { "good" } else { "bad" };
        let value = Fields::default().with(kind, &short_message).to_query();

        let root = &self.root;
        let cookie =
            format!("{MESSAGE_COOKIE}={value}; Path={root}; Max-Age=60; HttpOnly; SameSite=Lax");
        with_cookie(redirect(to), cookie)
    }
}

/// Renders the hidden fields of every form: the CSRF token, and the URL to return to.
fn render_hidden_fields(csrf_token: &CsrfToken, back: &str) -> String {
    let hidden_input = |name: &str, value: &str| {
        format!("<input type=\"hidden\" name=\"{name}\" value=\"{}\">", escape(value))
    };
    let inputs = [
        hidden_input("key", &csrf_token.key),
        hidden_input("proof", &csrf_token.proof),
        hidden_input("back", back),
    ];
    inputs.concat()
}

/// Brings this node's tables up to date. Returns whether a quorum confirmed them in time.
pub(crate) async fn confirm_quorum(node: &dyn Backend) -> bool {
    timeout(QUORUM_TIMEOUT, node.sync_with_quorum()).await.unwrap_or(false)
}

/// Returns the relative path from a page to `/ui/`, such as `../`.
pub(crate) fn relative_path_to_ui_root(path: &str) -> String {
    let page = path.strip_prefix(UI_PATH_PREFIX).unwrap_or_default();
    "../".repeat(page.matches('/').count())
}

/// Returns the viewer's time zone and its name. Uses the `tz` query parameter if it is valid, then
/// the time zone cookie, and otherwise UTC.
fn viewer_zone(ui: &DashboardState, parts: &Parts, query: &Fields) -> (TimeZone, String) {
    // The cookie holds only the URL-encoded name of the zone, which parses as the name of a field.
    let cookie = session::cookie(&parts.headers, ZONE_COOKIE).unwrap_or_default();
    let cookie_fields = Fields::parse(cookie.as_bytes());
    let cookie_zone = cookie_fields.iter().next().map(|(name, _)| name);

    for name in [query.get("tz")].into_iter().chain(cookie_zone) {
        if let Some(zone) = ui.node.time_zones().zone(name) {
            return (zone, name.to_owned());
        }
    }
    (TimeZone::UTC, "UTC".to_owned())
}

/// State shared by all pages.
#[derive(Clone)]
pub(crate) struct DashboardState {
    pub(crate) node: Arc<dyn Backend>,
    pub(crate) renders: Arc<PageCache>,
    /// A counter that increases when the cluster's state changes, at most once per second.
    pub(crate) changes: watch::Receiver<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_to_ui_root_matches_page_depth() {
        for (path, way) in [
            ("/ui/now", ""),
            ("/ui/tasks/42", "../"),
            ("/ui/tasks/42/edit", "../../"),
            ("/ui/", ""),
        ] {
            assert_eq!(relative_path_to_ui_root(path), way, "{path}");
        }
    }
}
