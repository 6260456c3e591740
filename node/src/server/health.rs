//! Health checks and metrics over HTTP.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use sched_raft::BootstrapState;
use sched_trust::PlaintextHandler;

use crate::api::ApiContext;
use crate::metrics;
use crate::shared::SharedNodeState;

/// Returns the routes.
pub(super) fn router(api: Arc<ApiContext>) -> Router {
    Router::new()
        .route("/livez", get(handle_livez))
        .route("/readyz", get(handle_readyz))
        .route("/trust", get(certificates))
        .route("/metrics", get(handle_metrics))
        .with_state(api)
}

/// Handles unknown paths, over HTTP and gRPC.
pub(super) async fn unknown_path(request: Request) -> Response {
    let content_type = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    if content_type.is_some_and(|value| value.starts_with(b"application/grpc")) {
        let message = format!("unknown method {}", request.uri().path());
        return tonic::Status::unimplemented(message).into_http();
    }
    if request.uri().path().starts_with(sched_web::PREFIX) {
        return sched_web::handle_unknown_path(&request);
    }

    let text = "not found: open /ui, use GET /livez, /readyz or /metrics, or call gRPC\n";
    (StatusCode::NOT_FOUND, text).into_response()
}

async fn handle_livez(State(api): State<Arc<ApiContext>>) -> impl IntoResponse {
    liveness(&api).map_err(|text| (StatusCode::SERVICE_UNAVAILABLE, text))
}

async fn handle_readyz(State(api): State<Arc<ApiContext>>) -> impl IntoResponse {
    readiness(&api).map_err(|text| (StatusCode::SERVICE_UNAVAILABLE, text))
}

/// Returns the chain of certificates of the cluster key that has signed this node's certificate.
async fn certificates(State(api): State<Arc<ApiContext>>) -> String {
    api.keys.issuer().certificates()
}

/// Returns the handler for clients that connect without TLS.
pub(crate) fn plaintext_responder(shared: &Arc<SharedNodeState>) -> PlaintextHandler {
    let issuer = shared.keys.issuer();
    let for_readiness = shared.clone();
    let for_liveness = shared.clone();
    PlaintextHandler::new(&issuer, move || readiness(&for_readiness))
        .with_liveness(move || liveness(&for_liveness))
}

/// Checks whether the node makes progress. It is alive even without a quorum, because restarting it
/// would not bring its peers back.
fn liveness(shared: &SharedNodeState) -> Result<String, String> {
    match shared.replica.stall() {
        Some(stall) => Err(format!("this node stands still: {stall}\n")),
        None => Ok("alive\n".to_owned()),
    }
}

/// Checks whether the node is ready. It must be alive, belong to a cluster, know a leader and have
/// caught up with the log, and the other members must know its current addresses. With a weaker
/// check, a rolling restart could stop the next node too early. The error says which condition is
/// not met.
fn readiness(shared: &SharedNodeState) -> Result<String, String> {
    liveness(shared)?;
    if let BootstrapState::Waiting { waiting } = &*shared.replica.watch_bootstrap_state().borrow() {
        return Err(format!("the cluster is forming\n{}\n", waiting.join("\n")));
    }

    // Ignore a leader that rejects this node. A restarted node remembers its last leader, even if
    // that leader no longer accepts it.
    let leader = shared.role().leader;
    let Some(leader) = leader.filter(|leader| !shared.is_refused_by(leader.node)) else {
        return Err(format!("no leader is known\n{}", describe_obstacles(shared)));
    };

    if !shared.replica.is_own_address_published() {
        let text = "the other members have an old name or address of this node; it is telling the \
                    leader\n";
        return Err(text.to_owned());
    }
    if !shared.has_caught_up.load(Ordering::Relaxed) {
        let text = "no leader has reached this node since its start, or it is still catching up";
        return Err(format!("{text}\n{}", describe_obstacles(shared)));
    }
    if shared.stateful_set.get().is_some() && !is_sole_voter_of_pod(shared) {
        let text = "this pod has no vote yet, so the cluster could not lose another one\n";
        return Err(text.to_owned());
    }

    Ok(format!("ready, node {} leads\n", leader.node))
}

/// Returns one line for each member that rejects this node's messages, and one if this node takes
/// no part in elections.
fn describe_obstacles(shared: &SharedNodeState) -> String {
    let mut lines = shared.replica.abstention().map(|reason| reason + "\n").unwrap_or_default();
    for member in shared.replica.members() {
        if let Some(reason) = member.refuses {
            let node = member.node;
            let address = member.peer_address;
            lines += &format!("node {node} at {address} refuses this node: {reason}\n");
        }
    }
    lines
}

/// Whether this node is the only voter that is named after this pod. A node that ran earlier in the
/// same pod had the same name, and may still be listed as a voter.
fn is_sole_voter_of_pod(shared: &SharedNodeState) -> bool {
    let members = shared.replica.members();
    let voters_of_pod =
        members.iter().filter(|member| member.voter && member.name == shared.config.name);
    voters_of_pod.map(|member| member.node).eq([shared.replica.node()])
}

/// Returns the metrics for Prometheus.
async fn handle_metrics(State(api): State<Arc<ApiContext>>, headers: HeaderMap) -> Response {
    metrics::handle_scrape(api.shared.clone(), api.leadership.term(), &headers).await
}
