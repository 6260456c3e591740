//! Live updates. Each browser gets a stream that tells it when something has changed, but not what.
//! The page then reloads itself.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::request::Parts;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::task::unconstrained;
use tokio::time::sleep;
use tokio_stream::wrappers::WatchStream;

use crate::backend::Backend;
use crate::dashboard::components::renders::PageCache;
use crate::dashboard::components::request::{DashboardState, PageRequest, confirm_quorum};
use crate::error::HttpError;

/// Viewers are notified of changes at most this often.
const NOTIFY_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The pause between notifications is the duration of the last render multiplied by this factor.
/// Slow pages thus reload less often, and rendering takes at most a tenth of the time.
const RENDER_TIME_FACTOR: u32 = 10;

/// Longest pause between notifications. A page should render in 100 ms. One that takes seconds is
/// waiting for a worker or node that does not answer, which costs nothing and must not delay the
/// updates of all viewers.
const NOTIFY_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Pages are refreshed this often even without changes, because they show relative times such as "2
/// min ago".
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which a node checks for a quorum while nothing changes. An isolated follower stays a
/// follower, so it would not otherwise notice that the quorum is lost.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Increments the `changes` counter whenever pages should reload, but at most once a second. Each
/// increment notifies all browsers ([`stream_events`]), and outdates the cached pages. Runs until
/// the node stops.
pub(crate) async fn count_changes(
    node: Arc<dyn Backend>,
    renders: Arc<PageCache>,
    changes: watch::Sender<u64>,
) {
    let mut node_changes = node.subscribe_to_changes();
    let mut has_quorum = true;

    loop {
        // Wait for a reason to reload.
        tokio::select! {
            () = node.wait_for_shutdown() => return,
            change = node_changes.next() => if change.is_none() {
                return;
            },
            () = wait_for_quorum_change(&*node, &renders, &mut has_quorum) => {}
            () = sleep(IDLE_REFRESH_INTERVAL) => {}
        }

        // Discard queued changes: the one notification below covers them all.
        while let Some(change) = unconstrained(node_changes.next()).now_or_never() {
            if change.is_none() {
                return;
            }
        }
        changes.send_modify(|changes| *changes += 1);

        let pause = renders.last_render_time().saturating_mul(RENDER_TIME_FACTOR);
        tokio::select! {
            () = node.wait_for_shutdown() => return,
            () = sleep(pause.clamp(NOTIFY_INTERVAL_MIN, NOTIFY_INTERVAL_MAX)) => {}
        }
    }
}

/// Waits until the quorum is lost or regained. Also returns if a page was rendered with a "no
/// quorum" warning that no longer applies.
async fn wait_for_quorum_change(node: &dyn Backend, renders: &PageCache, has_quorum: &mut bool) {
    loop {
        sleep(QUORUM_CHECK_INTERVAL).await;
        let has_quorum_now = confirm_quorum(node).await;
        let had_quorum = std::mem::replace(has_quorum, has_quorum_now);

        let showed_warning = renders.take_rendered_without_quorum_flag();
        let is_warning_outdated = has_quorum_now && showed_warning;
        if has_quorum_now != had_quorum || is_warning_outdated {
            return;
        }
    }
}

/// Notifies a browser of changes until its login ends.
pub(crate) async fn stream_events(
    State(ui): State<DashboardState>,
    parts: Parts,
) -> Result<Response, HttpError> {
    let request = PageRequest::authenticate(ui.clone(), parts).await?;

    let node = ui.node.clone();
    let principal = request.access.principal;
    let stream_end = async move {
        tokio::select! {
            () = node.wait_for_token_end(principal) => {}
            () = node.wait_for_shutdown() => {}
        }
    };

    let events = WatchStream::new(ui.changes)
        .map(|change| Ok::<_, Infallible>(Event::default().data(change.to_string())))
        .take_until(Box::pin(stream_end));
    let body = Sse::new(events).keep_alive(KeepAlive::default());

    // Without this header, reverse proxies would buffer the events.
    Ok(([("x-accel-buffering", "no")], body).into_response())
}
