//! Live updates: one stream for each browser that signals only that something has changed. The page then loads itself again.

use super::Ui;
use super::renders::Renders;
use super::visit::{Visit, confirm};
use crate::api::ApiContext;
use crate::auth;
use crate::shared::Shared;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use sched_core::call::Call;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_stream::wrappers::WatchStream;

/// Viewers are notified of changes at most this often.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Pages that take long are loaded less often: rendering takes at most a tenth of the time.
const PAUSE_PER_RENDER: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Times on the pages grow old even if nothing changes.
const REFRESH: Duration = Duration::from_secs(60);
/// How often a node without changes checks for a quorum. A follower that is alone keeps its role, so it has no other way to notice.
const LOOK: Duration = Duration::from_secs(5);

/// Counts changes until the node stops: at most one a second, whatever happens.
pub(super) async fn count(shared: Arc<ApiContext>, renders: Arc<Renders>, changes: watch::Sender<u64>) {
    let (mut effects, mut roles) = (shared.replica.effects(), shared.replica.roles());
    let mut has_quorum = true;
    loop {
        tokio::select! {
            () = shared.stopping.cancelled() => return,
            effect = effects.recv() => if matches!(effect, Err(RecvError::Closed)) {
                return;
            },
            // Another leader, or none.
            role = roles.changed() => if role.is_err() {
                return;
            },
            () = quorum_changed(&shared, &renders, &mut has_quorum) => {}
            () = sleep(REFRESH) => {}
        }
        // Everything up to here is in the pages that are rendered from now on.
        while !matches!(effects.try_recv(), Err(TryRecvError::Empty | TryRecvError::Closed)) {}
        changes.send_modify(|changes| *changes += 1);
        let pause = renders.took().saturating_mul(PAUSE_PER_RENDER);
        tokio::select! {
            () = shared.stopping.cancelled() => return,
            () = sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)) => {}
        }
    }
}

/// Waits until the quorum is lost or back, or until a page wrongly shows that it is lost.
async fn quorum_changed(shared: &Shared, renders: &Renders, has_quorum: &mut bool) {
    loop {
        sleep(LOOK).await;
        let had_quorum = std::mem::replace(has_quorum, confirm(shared).await);
        let has_doubt = renders.take_doubt();
        if *has_quorum != had_quorum || *has_quorum && has_doubt {
            return;
        }
    }
}

/// Notifies a browser of changes until its login ends.
pub(super) async fn events(State(ui): State<Ui>, request: Request) -> Response {
    let visit = match Visit::open(ui.clone(), request.into_parts().0).await {
        Ok(visit) => visit,
        Err(problem) => return problem.into_response(),
    };
    let (shared, principal) = (ui.shared.clone(), visit.access.principal);
    let end = async move {
        tokio::select! {
            _ = auth::revoked(&shared, principal, Call::Status) => {}
            () = shared.stopping.cancelled() => {}
        }
    };
    let changes = WatchStream::new(ui.changes);
    let events = changes.map(|change| Ok::<_, Infallible>(Event::default().data(change.to_string())));
    let events = Sse::new(events.take_until(Box::pin(end))).keep_alive(KeepAlive::default());
    let mut response = events.into_response();
    // Reverse proxies would buffer events.
    let headers = response.headers_mut();
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}
