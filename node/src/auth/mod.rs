//! The authenticator identifies the caller of each request on the client port, and rejects calls that the caller may not make.
//!
//! The authenticator looks at this node's own tables, so that wrong calls end early. What counts is decided later: `apply` decides about
//! each command at its place in the log, and each read on the tables that it reads ([`Caller::authorize`]). So a revocation holds from its
//! acknowledgement on, also on a node that lags behind. Calls that last long are checked again and again ([`wait_for_revocation`]).
//!
//! A follower forwards a call with the caller's token, and the leader checks it like any other. There is no identity header to forge, and
//! what a forwarded call says of its origin counts only on the connection of a member. Calls that a member makes itself need no valid
//! token: its node key has proved who it is, and after a change of the cluster key the members get the new one at different times.

pub(crate) mod cross_site;
pub(crate) mod effort;
mod fair_semaphore;
pub(crate) mod oidc;
pub(crate) mod origin;
pub(crate) mod rate_limit;
pub(crate) mod reporter;
pub(crate) mod rules;
mod usage;

use crate::keys::Keys;
use crate::shared::{SharedNodeState, StopOnFault};
use crate::{state, status};
use axum::Router;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::IntoResponse;
use cross_site::is_grpc;
use effort::WorkLimiter;
use fair_semaphore::FairSemaphore;
use futures::{Stream, StreamExt, stream};
use origin::{CallSource, Connection};
use parking_lot::{Mutex, MutexGuard};
use rate_limit::RateLimiter;
use sched_core::Rejection;
use sched_core::access::{Access, AccessToken, Principal};
use sched_core::call::Call;
use sched_core::tables::View;
use sched_core::trace::TraceContext;
use sched_proto::metadata::{CLIENT_ADDRESS_KEY, CLIENT_ORIGIN_KEY, FORWARDED_FOR, TRACEPARENT};
use sched_trust::{SecretHash, Token};
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};
use usage::UsageLog;

/// Paths that need no token. They reveal nothing secret.
const PUBLIC_PATHS: [&str; 3] = ["/livez", "/readyz", "/trust"];
/// How long a follower waits for newer tables before it rejects a token that it does not know.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval at which the right to a long call is checked: tokens also expire, and a snapshot replaces tables without a notice. Calls end
/// within 5 s of a revocation.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Size of the map of connections by token at which unused entries are removed.
const TOKEN_CONNECTIONS_CLEANUP_THRESHOLD: usize = 1024;

/// Who has made a call. Each request on the client port has it in its extensions.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    /// What the caller could do when the call arrived, according to this node's tables.
    pub(crate) access: Access,
    pub(crate) address: Option<IpAddr>,
    /// Trace to which the call belongs.
    pub(crate) trace: Option<TraceContext>,
}

impl Caller {
    /// Returns a caller without an address and a trace.
    pub(crate) fn from_access(access: Access) -> Self {
        Self { principal: access.principal, access, address: None, trace: None }
    }

    /// Returns what the caller may do according to the tables that a call reads.
    ///
    /// # Errors
    /// The token was revoked or has expired meanwhile.
    pub(crate) fn authorize(&self, view: &impl View, call: Call) -> Result<Access, Status> {
        check_permission(view, self.principal, call).map_err(|refusal| status::from_reject(&refusal))
    }
}

fn check_permission(view: &impl View, principal: Principal, call: Call) -> Result<Access, Rejection> {
    let access = Access::read(view, principal).or_stop()?;
    access.check_call(call, None)?;
    Ok(access.for_call(call))
}

fn unauthenticated(problem: impl Into<String>) -> Rejection {
    Rejection::Unauthenticated { problem: problem.into() }
}

/// What the authenticator remembers between calls. It is lost with the process.
pub(crate) struct Authenticator {
    pub(crate) shared: Arc<SharedNodeState>,
    notes: Mutex<UsageLog>,
    rates: Mutex<RateLimiter>,
    /// Requests of the HTTP API that change something. Each node counts them, also those that never become a call.
    requests: Mutex<RateLimiter>,
    pub(crate) effort: WorkLimiter,
    pub(crate) flows: ConnectionsByToken,
    /// Limits how many calls are authenticated, decoded and checked at once.
    working: FairSemaphore,
}

impl Authenticator {
    pub(crate) fn new(shared: Arc<SharedNodeState>) -> Self {
        Self {
            shared,
            notes: Mutex::default(),
            rates: Mutex::default(),
            requests: Mutex::default(),
            effort: WorkLimiter::default(),
            flows: ConnectionsByToken::default(),
            working: FairSemaphore::default(),
        }
    }

    /// Returns what happened on this node since the last report.
    pub(crate) fn usage(&self) -> MutexGuard<'_, UsageLog> {
        self.notes.lock()
    }
}

/// Calls in progress of each token, whatever connection they came on.
#[derive(Default)]
pub(crate) struct ConnectionsByToken(Mutex<HashMap<u64, Weak<Connection>>>);

impl ConnectionsByToken {
    /// Returns the `Connection` that all calls with the caller's token share for fair queuing, or `None` for callers with the cluster key.
    pub(crate) fn shared_connection_for_caller(&self, caller: &Caller) -> Option<Arc<Connection>> {
        let Principal::Token(id) = caller.principal else {
            return None;
        };
        let mut flows = self.0.lock();
        if let Some(flow) = flows.get(&id).and_then(Weak::upgrade) {
            return Some(flow);
        }
        if flows.len() >= TOKEN_CONNECTIONS_CLEANUP_THRESHOLD {
            flows.retain(|_, flow| flow.strong_count() > 0);
        }
        let flow = Arc::new(Connection::for_token(id));
        flows.insert(id, Arc::downgrade(&flow));
        Some(flow)
    }
}

/// A caller whose token is valid.
struct Identity {
    access: Access,
    /// The record of the token, unless it is an admin token.
    token: Option<AccessToken>,
}

/// Authenticates the holder of a token, given as text or as the value of `authorization`.
///
/// # Errors
/// The token is damaged, unknown, revoked or expired.
pub(crate) fn authenticate(shared: &SharedNodeState, bearer: &str) -> Result<Access, Status> {
    let known = parse_bearer(bearer).and_then(|token| identify(&shared.replica.shared_view(), &shared.keys, &token));
    known.map(|known| known.access).map_err(|refusal| status::from_reject(&refusal))
}

/// Authenticates the caller of the HTTP API or the dashboard before the body of its request is read, and returns what it may do. The
/// authenticator checks each call itself. `calls` are those that the request leads to. A request for a change needs the right to all of
/// them, and counts against the token's rate.
///
/// # Errors
/// There is no token, or it is damaged, unknown, revoked or expired. It may not make the change, or not yet.
pub(crate) async fn authenticate_http(auth: &Authenticator, request: &Parts, calls: &[Call]) -> Result<Access, Status> {
    let connection = request.extensions.get::<Arc<Connection>>();
    let sender = RequestSender {
        address: connection.and_then(|connection| connection.address()),
        is_forwarded: false,
        is_member: false,
    };
    let known = async {
        let token = bearer_token(&request.headers)?;
        identify_retrying_after_catch_up(&auth.shared, &token, &sender).await
    };
    let refused = |principal, call: Option<&Call>, refusal| {
        if let Some(call) = call {
            auth.usage().record_refusal(principal, sender.address, *call);
        }
        status::from_reject(&refusal)
    };
    let Identity { access, token } = known.await.map_err(|refusal| refused(None, calls.first(), refusal))?;
    if request.method == Method::GET || calls.is_empty() {
        return Ok(access);
    }
    for call in calls {
        let allowed = access.check_call(*call, None);
        allowed.map_err(|refusal| refused(Some(access.principal), Some(call), refusal))?;
    }
    if let (Principal::Token(id), Some(most)) = (access.principal, token.and_then(|token| token.calls_per_second_max)) {
        let counted = auth.requests.lock().try_acquire(id, most, auth.shared.clock.since_boot());
        counted.map_err(|refusal| status::from_reject(&refusal))?;
    }
    Ok(access)
}

/// Returns the token of a request.
fn bearer_token(headers: &HeaderMap) -> Result<Token, Rejection> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        let problem = "this call needs a token; run `schedcli login`, or set SCHED_TOKEN";
        return Err(unauthenticated(problem));
    };
    parse_bearer(value.to_str().unwrap_or_default())
}

fn parse_bearer(bearer: &str) -> Result<Token, Rejection> {
    let token = if bearer.starts_with("sched_") { bearer.parse() } else { Token::from_authorization(bearer) };
    token.map_err(|problem| unauthenticated(problem.to_string()))
}

fn identify(view: &impl View, keys: &Keys, token: &Token) -> Result<Identity, Rejection> {
    if !token.is_admin() {
        return identify_token_holder(view, token);
    }
    let access = Access::read(view, admin_principal(view, keys, token)?).or_stop()?;
    Ok(Identity { access, token: None })
}

fn identify_token_holder(view: &impl View, token: &Token) -> Result<Identity, Rejection> {
    let record = state::access_token(view, token.id).or_stop();
    // Check the secret first: only the token's holder may learn anything else about the token.
    if record.as_ref().is_some_and(|record| !SecretHash(record.hash).matches(token)) {
        return Err(unauthenticated("the token's secret is wrong; copy the token again"));
    }
    let access = Access::read(view, Principal::Token(token.id)).or_stop()?;
    Ok(Identity { access, token: record })
}

/// Returns the principal of an admin token, which every holder of a valid cluster key can compute.
fn admin_principal(view: &impl View, keys: &Keys, token: &Token) -> Result<Principal, Rejection> {
    let newest_first = keys.all_cluster_keys().into_iter().rev();
    let mut keys = newest_first.map(|(_, key)| key);
    let Some(key) = keys.find(|key| key.is_admin_token(token)) else {
        let problem = "the admin token belongs to another cluster key; use the newest one";
        return Err(unauthenticated(problem));
    };
    let (trust, fingerprint) = (state::read_cluster_key_record(view).or_stop(), key.fingerprint().0);
    match trust.find_epoch(&fingerprint) {
        Some(epoch) => Ok(Principal::Key { epoch }),
        // The first leader has not recorded the key yet.
        None if trust.keys.is_empty() => Ok(Principal::Key { epoch: 0 }),
        None if trust.invalid.contains(&fingerprint) => {
            Err(unauthenticated("the cluster key was replaced; use the new one"))
        }
        None => Err(Rejection::overloaded("the cluster has not recorded its new key yet", 500)),
    }
}

/// Returns a call that this node makes itself, with the rights of all who have the cluster key.
pub(crate) fn internal_request<T>(shared: &SharedNodeState, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let token = shared.keys.admin_token().to_authorization();
    request.metadata_mut().insert("authorization", token);
    request
}

/// Splits a request into its caller and its message.
///
/// # Errors
/// The request has not passed the authenticator, which never happens.
pub(crate) fn split_request<T>(request: tonic::Request<T>) -> Result<(Caller, T), Status> {
    let (_, mut extensions, message) = request.into_parts();
    let caller = extensions.remove::<Caller>();
    let caller = caller.ok_or_else(|| status::internal_error("a call without a caller"))?;
    Ok((caller, message))
}

/// Adds the authenticator to routes: all of them need a token, except for [`PUBLIC_PATHS`].
pub(crate) fn require_authentication(auth: &Arc<Authenticator>, routes: Router) -> Router {
    async fn authentication_middleware(
        State(auth): State<Arc<Authenticator>>,
        request: axum::extract::Request,
        next: Next,
    ) -> Response<Body> {
        let next = |request| async move { next.run(request).await.map(Body::new) };
        authenticate_request(&auth, request, next).await
    }
    routes.route_layer(middleware::from_fn_with_state(auth.clone(), authentication_middleware))
}

/// Adds an admin as the caller to a request that this process has made.
pub(crate) fn attach_internal_admin_caller(
    shared: &SharedNodeState,
    request: &mut Request<Body>,
) -> Result<(), Status> {
    let (Some(call), Ok(caller)) = (call_for_path(request.uri().path()), internal_caller(shared)) else {
        return Err(Status::unimplemented("unknown method"));
    };
    request.extensions_mut().insert(call);
    request.extensions_mut().insert(caller);
    Ok(())
}

/// Returns this node as a caller, with the rights of all who have the cluster key.
pub(crate) fn internal_caller(shared: &SharedNodeState) -> Result<Caller, Rejection> {
    let access = cluster_key_access(&shared.replica.shared_view())?;
    Ok(Caller::from_access(access))
}

/// Returns the rights of those who have the newest cluster key.
fn cluster_key_access(view: &impl View) -> Result<Access, Rejection> {
    let epoch = state::read_cluster_key_record(view).or_stop().epoch();
    Access::read(view, Principal::Key { epoch }).or_stop()
}

/// Returns the call behind a path.
fn call_for_path(path: &str) -> Option<Call> {
    match path {
        "/metrics" => Some(Call::Metrics),
        _ => Call::from_name(path.rsplit('/').next()?),
    }
}

/// Passes a request to `next` if its caller may make the call.
pub(crate) async fn authenticate_request<B, F: Future<Output = Response<Body>>>(
    auth: &Authenticator,
    mut request: Request<B>,
    next: impl FnOnce(Request<B>) -> F,
) -> Response<Body> {
    if PUBLIC_PATHS.contains(&request.uri().path()) {
        // Boxed, so that the state of all other calls stays small.
        return Box::pin(next(request)).await;
    }
    let Some(call) = call_for_path(request.uri().path()) else {
        let unknown = Status::unimplemented(format!("unknown method {}", request.uri().path()));
        return refusal_response(&unknown, is_grpc(request.headers()));
    };
    let sender = resolve_sender(&auth.shared, &mut request);
    // The caller is not known yet, so fair queuing goes by connection.
    let origin = CallSource::from_request(request.headers(), request.extensions().get()).origin();
    let permit = auth.working.acquire(origin).await;
    let passed = pin!(admit_and_run(auth, request, next, call, &sender));
    permit.hold_for_first_poll(passed).await
}

async fn admit_and_run<B, F: Future<Output = Response<Body>>>(
    auth: &Authenticator,
    mut request: Request<B>,
    next: impl FnOnce(Request<B>) -> F,
    call: Call,
    sender: &RequestSender,
) -> Response<Body> {
    let is_grpc = is_grpc(request.headers());
    let (principal, status, response) = match admit(auth, request.headers(), call, sender).await {
        Ok(caller) => {
            let principal = caller.principal;
            request.extensions_mut().insert(call);
            request.extensions_mut().insert(caller);
            let response = next(request).await;
            (Some(principal), Status::from_header_map(response.headers()), response)
        }
        Err((principal, refusal)) => {
            let status = status::from_reject(&refusal);
            let response = refusal_response(&status, is_grpc);
            (principal, Some(status), response)
        }
    };
    // What the authenticator lets through can still be rejected: for a namespace, or by `apply`.
    let is_refused =
        status.is_some_and(|status| matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated));
    // A forwarded call is counted where it arrived first.
    if is_refused && !sender.is_forwarded {
        auth.usage().record_refusal(principal, sender.address, call);
    }
    response
}

/// Where a request comes from.
struct RequestSender {
    /// Address of the client.
    address: Option<IpAddr>,
    /// A member has received the request first.
    is_forwarded: bool,
    /// A member makes the call itself.
    is_member: bool,
}

/// Returns where a request comes from, and writes the client's address into its headers. Removes what only members may say.
fn resolve_sender<B>(shared: &SharedNodeState, request: &mut Request<B>) -> RequestSender {
    let connection = request.extensions().get::<Arc<Connection>>().cloned();
    let on_member = connection.as_ref().is_some_and(|connection| connection.is_member(shared));
    let headers = request.headers_mut();
    if !on_member {
        for name in [FORWARDED_FOR, CLIENT_ORIGIN_KEY, CLIENT_ADDRESS_KEY] {
            headers.remove(name);
        }
    }
    let of_client = headers.get(CLIENT_ADDRESS_KEY);
    let is_member = on_member && of_client.is_none();
    let of_client = of_client.and_then(|value| value.to_str().ok()?.parse::<IpAddr>().ok());
    let address = of_client.or_else(|| connection?.address());
    let value = address.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
    if let Some(value) = value.filter(|_| !is_member) {
        headers.insert(CLIENT_ADDRESS_KEY, value);
    }
    RequestSender { address, is_forwarded: headers.contains_key(FORWARDED_FOR), is_member }
}

/// Authenticates the caller and checks that it may make the call. An error names the caller, if its token is valid.
async fn admit(
    auth: &Authenticator,
    headers: &HeaderMap,
    call: Call,
    sender: &RequestSender,
) -> Result<Caller, (Option<Principal>, Rejection)> {
    let nobody = |refusal| (None, refusal);
    let token = bearer_token(headers).map_err(nobody)?;
    let Identity { access, token } =
        identify_retrying_after_catch_up(&auth.shared, &token, sender).await.map_err(nobody)?;
    let principal = access.principal;
    let refused = |refusal| (Some(principal), refusal);
    access.check_call(call, None).map_err(refused)?;
    if let (Principal::Token(id), Some(token)) = (principal, token) {
        auth.usage().record_token_use(id, &token, auth.shared.clock.now());
        let is_limited = auth.shared.is_leading();
        if let Some(most) = token.calls_per_second_max.filter(|_| is_limited) {
            auth.rates.lock().try_acquire(id, most, auth.shared.clock.since_boot()).map_err(refused)?;
        }
    }
    Ok(Caller {
        principal,
        access: access.for_call(call),
        address: sender.address,
        // A trace that cannot be read counts as none.
        trace: headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()?.parse().ok()),
    })
}

/// Identifies the caller. A follower's tables may lack the newest tokens and keys, so it brings them up to date before it rejects one.
async fn identify_retrying_after_catch_up(
    shared: &SharedNodeState,
    token: &Token,
    sender: &RequestSender,
) -> Result<Identity, Rejection> {
    let look = || identify(&shared.replica.shared_view(), &shared.keys, token);
    let first = look();
    if first.is_err() && token.is_admin() && sender.is_member {
        let access = cluster_key_access(&shared.replica.shared_view())?;
        return Ok(Identity { access, token: None });
    }
    if first.is_ok() || shared.is_leading() {
        return first;
    }
    // Without a quorum, this node's own tables decide. Boxed, so that the state of all other calls stays small.
    let _ = Box::pin(timeout(CATCH_UP_TIMEOUT, shared.replica.read_barrier())).await;
    look()
}

/// Returns the reply to a rejected request, over gRPC or plain HTTP.
fn refusal_response(status: &Status, is_grpc: bool) -> Response<Body> {
    if is_grpc {
        return status.clone().into_http();
    }
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::NOT_FOUND,
    };
    let text = format!("{}\n", status.message());
    (code, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response().map(Body::new)
}

/// Waits until a caller may no longer make a call, and returns the rejection. Checks when access records change, and every few seconds.
pub(crate) async fn wait_for_revocation(shared: &SharedNodeState, principal: Principal, call: Call) -> Status {
    let mut changes = shared.watchers.access_changes();
    loop {
        // Mark the changes as seen before the tables are read, so that none is missed.
        changes.borrow_and_update();
        if let Err(refusal) = check_permission(&shared.replica.shared_view(), principal, call) {
            return status::from_reject(&refusal);
        }
        // The sender lives as long as this node, so the wait cannot fail.
        let _ = timeout(REVOCATION_CHECK_INTERVAL, changes.changed()).await;
    }
}

/// Ends the replies to a long call with the rejection once its caller may no longer make it.
pub(crate) fn end_stream_on_revocation<T: Send + 'static>(
    shared: Arc<SharedNodeState>,
    principal: Principal,
    call: Call,
    answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> impl Stream<Item = Result<T, Status>> + Send {
    end_stream_on(answers, async move { wait_for_revocation(&shared, principal, call).await })
}

/// Passes on the items of a stream until `end` completes, whose result is the last one.
fn end_stream_on<T: Send + 'static>(
    items: impl Stream<Item = Result<T, Status>> + Send + 'static,
    end: impl Future<Output = Status> + Send + 'static,
) -> impl Stream<Item = Result<T, Status>> + Send {
    let open = Some((Box::pin(items), Box::pin(end)));
    stream::unfold(open, |open| async move {
        let (mut items, mut end) = open?;
        tokio::select! {
            biased;
            refusal = &mut end => Some((Err(refusal), None)),
            item = items.next() => Some((item?, Some((items, end)))),
        }
    })
}

#[cfg(test)]
mod tests;
