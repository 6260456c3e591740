//! The authenticator identifies the caller of each request on the client port, and rejects requests
//! that the caller may not make.
//!
//! Four terms describe who is behind a request:
//!
//! * The *caller* ([`Caller`]) is whoever the request's token identifies. It decides what the
//!   request may do. The token is a stored *access token*, or the *admin token*, which is derived
//!   from the cluster key.
//! * The *connection* ([`Connection`]) is what the request arrived on. Its other end is a client,
//!   or a *member*: a node of this cluster.
//! * The *sender* ([`RequestSender`]) is what is known without the token: the client's address, and
//!   whether a member has forwarded the request or makes it for itself.
//! * The *origin* ([`mod@origin`]) is the number under which the request waits in queues that serve
//!   clients in turn. It grants no rights.
//!
//! [`authenticate_request`] lists the steps for a gRPC request. The HTTP API and the dashboard
//! begin at [`authenticate_http`].
//!
//! The authenticator uses this node's own tables to reject forbidden requests early. The
//! authoritative check comes later: `apply` authorizes each command at its position in the log, and
//! each read is authorized against the tables that it reads ([`Caller::authorize`]). A revocation
//! therefore takes effect as soon as it is acknowledged, even on a node that lags behind.
//! Long-lived requests are rechecked regularly ([`wait_for_revocation`]).
//!
//! A follower forwards a request with the caller's token, and the leader checks the forwarded
//! request like any other request. The leader takes the caller's identity from the token, not from
//! a separate header that could be forged. Headers that state a request's sender or origin are
//! trusted only on a connection from a cluster member.
//!
//! A member's own requests need no valid token, because its node key already proves its identity.
//! This exception matters when the cluster key changes, because members receive the new key at
//! different times.

pub(crate) mod cross_site;
pub(crate) mod effort;
mod fair_semaphore;
pub(crate) mod oidc;
pub(crate) mod origin;
pub(crate) mod rate_limit;
pub(crate) mod reporter;
pub(crate) mod rules;
mod usage;

use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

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
use origin::{Connection, RequestSource};
use parking_lot::{Mutex, MutexGuard};
use rate_limit::RateLimiter;
use sched_core::Rejection;
use sched_core::access::{Access, AccessToken, Principal};
use sched_core::api_method::ApiMethod;
use sched_core::tables::{SchedulerMetadata, View};
use sched_core::task::trace::TraceContext;
use sched_proto::metadata::{CLIENT_ADDRESS_KEY, CLIENT_ORIGIN_KEY, FORWARDED_FOR, TRACEPARENT};
use sched_proto::v1::FailureKind;
use sched_trust::{SecretHash, Token};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};
use usage::UsageLog;

use crate::keys::Keys;
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;
use crate::status::{self, ApiError};

/// Paths that need no token. They reveal nothing secret.
const PUBLIC_PATHS: [&str; 3] = ["/livez", "/readyz", "/trust"];
/// How long a follower waits to catch up with the leader before it rejects an unknown access token.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval at which the caller of a long-lived request is authorized again. Polling is needed
/// because no notification is sent when a token expires or a snapshot replaces the tables. Requests
/// end within 5 s of a revocation.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Retry delay for a request whose admin token belongs to a key that is not recorded yet.
const UNRECORDED_KEY_RETRY_AFTER_MS: u64 = 500;
/// Unused entries are removed from `ConnectionsByToken` once it has this many entries.
const TOKEN_CONNECTIONS_CLEANUP_THRESHOLD: usize = 1024;

/// The authenticated caller. Every request on the client port carries this value in its extensions.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    /// The caller's rights at the time the request arrived, according to this node's tables.
    pub(crate) access: Access,
    pub(crate) address: Option<IpAddr>,
    /// Trace to which the request belongs.
    pub(crate) trace: Option<TraceContext>,
}

impl Caller {
    /// Returns a caller that has neither a network address nor a trace context.
    pub(crate) fn from_access(access: Access) -> Self {
        Self { principal: access.principal, access, address: None, trace: None }
    }

    /// Reads the caller's rights from `view`, checks that they allow `method`, and returns them.
    ///
    /// # Errors
    /// Fails if the token was revoked or has expired since the request arrived.
    pub(crate) fn authorize(&self, view: &impl View, method: ApiMethod) -> Result<Access, Status> {
        check_permission(view, self.principal, method)
            .map_err(|refusal| status::from_reject(&refusal))
    }
}

fn check_permission(
    view: &impl View,
    principal: Principal,
    method: ApiMethod,
) -> Result<Access, Rejection> {
    let access = Access::read(view, principal).or_stop()?;
    access.check_method(method, None)?;
    Ok(access.for_method(method))
}

fn unauthenticated(message: impl Into<String>) -> Rejection {
    Rejection::Unauthenticated { problem: message.into() }
}

/// The state that the authenticator keeps between requests. It exists only in memory.
pub(crate) struct Authenticator {
    pub(crate) shared: Arc<SharedNodeState>,
    usage: Mutex<UsageLog>,
    /// Rate limiter for gRPC requests. Only the leader counts them.
    grpc_rates: Mutex<RateLimiter>,
    /// Rate limiter for HTTP API requests that change something. Every node counts the requests
    /// that it receives, even if they never lead to a gRPC request.
    http_rates: Mutex<RateLimiter>,
    pub(crate) effort: WorkLimiter,
    pub(crate) token_connections: ConnectionsByToken,
    /// Limits how many requests are authenticated, decoded and checked at once.
    turns: FairSemaphore,
}

impl Authenticator {
    pub(crate) fn new(shared: Arc<SharedNodeState>) -> Self {
        Self {
            shared,
            usage: Mutex::default(),
            grpc_rates: Mutex::default(),
            http_rates: Mutex::default(),
            effort: WorkLimiter::default(),
            token_connections: ConnectionsByToken::default(),
            turns: FairSemaphore::default(),
        }
    }

    /// Returns the token uses and rejected requests that this node has recorded since its last
    /// report.
    pub(crate) fn usage(&self) -> MutexGuard<'_, UsageLog> {
        self.usage.lock()
    }
}

/// Maps each token id to a virtual connection, which counts the token's requests in progress across
/// all real connections.
#[derive(Default)]
pub(crate) struct ConnectionsByToken(Mutex<HashMap<u64, Weak<Connection>>>);

impl ConnectionsByToken {
    /// Returns the `Connection` that all requests with the caller's token share for fair queuing,
    /// or `None` for callers with the cluster key.
    pub(crate) fn shared_connection_for_caller(&self, caller: &Caller) -> Option<Arc<Connection>> {
        let Principal::Token(id) = caller.principal else {
            return None;
        };

        let mut connections = self.0.lock();
        if let Some(connection) = connections.get(&id).and_then(Weak::upgrade) {
            return Some(connection);
        }

        if connections.len() >= TOKEN_CONNECTIONS_CLEANUP_THRESHOLD {
            connections.retain(|_, connection| connection.strong_count() > 0);
        }

        let connection = Arc::new(Connection::for_token(id));
        connections.insert(id, Arc::downgrade(&connection));
        Some(connection)
    }
}

/// A caller whose token is valid.
struct Identity {
    access: Access,
    /// The token's stored record, or `None` for an admin token.
    token: Option<AccessToken>,
}

/// Authenticates the holder of a token. `bearer` is either the bare token or the value of an
/// `authorization` header.
///
/// # Errors
/// Fails if the token is malformed, unknown, revoked or expired.
pub(crate) async fn authenticate(
    shared: &SharedNodeState,
    bearer: &str,
) -> Result<Access, ApiError> {
    let token = parse_bearer(bearer)?;
    let is_member = false;
    let identity = identify_retrying_after_catch_up(shared, &token, is_member).await?;
    Ok(identity.access)
}

/// Authenticates a request to the HTTP API or the dashboard before its body is read, and returns
/// the caller's rights. `methods` lists the API methods that the request will use. Each method is
/// also checked when it is used. A request that changes something needs permission for all
/// `methods`, and counts against the token's rate limit.
///
/// # Errors
/// Fails if the token is missing, malformed, unknown, revoked or expired. Also fails if the token
/// may not make the change or has exceeded its rate limit.
pub(crate) async fn authenticate_http(
    auth: &Authenticator,
    request: &Parts,
    methods: &[ApiMethod],
) -> Result<Access, Status> {
    let connection = request.extensions.get::<Arc<Connection>>();
    let address = connection.and_then(|connection| connection.address());

    let is_member = false;
    let identity = match bearer_token(&request.headers) {
        Ok(token) => identify_retrying_after_catch_up(&auth.shared, &token, is_member).await,
        Err(refusal) => Err(refusal.into()),
    };
    let Identity { access, token } = match identity {
        Ok(identity) => identity,
        Err(ApiError(status)) => {
            if let Some(method) = methods.first()
                && is_refusal(&status)
            {
                auth.usage().record_refusal(None, address, *method);
            }
            return Err(status);
        }
    };

    // The remaining checks apply only to requests that change something.
    if request.method == Method::GET || methods.is_empty() {
        return Ok(access);
    }

    for method in methods {
        if let Err(refusal) = access.check_method(*method, None) {
            let status = status::from_reject(&refusal);
            if is_refusal(&status) {
                auth.usage().record_refusal(Some(access.principal), address, *method);
            }
            return Err(status);
        }
    }

    if let Principal::Token(id) = access.principal
        && let Some(rate_max) = token.and_then(|token| token.requests_per_second_max)
    {
        let outcome =
            auth.http_rates.lock().try_acquire(id, rate_max, auth.shared.clock.since_boot());
        outcome.map_err(|refusal| status::from_reject(&refusal))?;
    }

    Ok(access)
}

/// Returns the token of a request.
fn bearer_token(headers: &HeaderMap) -> Result<Token, Rejection> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        let message = "this call needs a token; run `schedcli login`, or set SCHED_TOKEN";
        return Err(unauthenticated(message));
    };
    parse_bearer(value.to_str().unwrap_or_default())
}

fn parse_bearer(bearer: &str) -> Result<Token, Rejection> {
    let token = if bearer.starts_with("sched_") {
        bearer.parse()
    } else {
        Token::from_authorization(bearer)
    };
    token.map_err(|error| unauthenticated(error.to_string()))
}

/// Checks a token against this node's tables and keys, which may lag behind the leader's.
fn identify(view: &impl View, keys: &Keys, token: &Token) -> Result<Identity, Rejection> {
    if !token.is_admin() {
        return identify_token_holder(view, token);
    }

    let principal = admin_principal(view, keys, token)?;
    let access = Access::read(view, principal).or_stop()?;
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

/// Returns the principal that an admin token stands for. Anyone who has a valid cluster key can
/// derive an admin token from it.
fn admin_principal(view: &impl View, keys: &Keys, token: &Token) -> Result<Principal, Rejection> {
    let mut newest_first = keys.all_cluster_keys().into_iter().rev();
    let Some((_, key)) = newest_first.find(|(_, key)| key.is_admin_token(token)) else {
        let message = "the admin token belongs to another cluster key; use the newest one";
        return Err(unauthenticated(message));
    };

    let key_record = state::read_cluster_key_record(view).or_stop();
    let fingerprint = key.fingerprint().0;
    match key_record.find_epoch(&fingerprint) {
        Some(epoch) => Ok(Principal::Key { epoch }),
        // The first leader has not recorded the key yet.
        None if key_record.keys.is_empty() => Ok(Principal::Key { epoch: 0 }),
        None if key_record.invalid.contains(&fingerprint) => {
            Err(unauthenticated("the cluster key was replaced; use the new one"))
        }
        None => Err(Rejection::overloaded(
            "the cluster has not recorded its new key yet",
            UNRECORDED_KEY_RETRY_AFTER_MS,
        )),
    }
}

/// Builds a request that this node sends on its own behalf. The request carries the admin token,
/// which is derived from the cluster key.
pub(crate) fn internal_request<T>(shared: &SharedNodeState, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let token = shared.keys.admin_token().to_authorization();
    request.metadata_mut().insert("authorization", token);
    request
}

/// Splits a request into its caller and its message.
///
/// # Errors
/// Fails if the request has not passed through the authenticator, which would be a bug.
pub(crate) fn split_request<T>(request: tonic::Request<T>) -> Result<(Caller, T), Status> {
    let (_, mut extensions, message) = request.into_parts();
    let caller = extensions.remove::<Caller>();
    let caller = caller.ok_or_else(|| status::internal_error("a call without a caller"))?;
    Ok((caller, message))
}

/// Adds authentication to `routes`. Every route then needs an access token, except for
/// [`PUBLIC_PATHS`].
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

/// Marks a request from within this process as coming from an admin.
pub(crate) fn attach_internal_admin_caller(
    shared: &SharedNodeState,
    request: &mut Request<Body>,
) -> Result<(), Status> {
    let unknown_method = || Status::unimplemented("unknown method");
    let method = method_for_path(request.uri().path()).ok_or_else(unknown_method)?;
    let caller = internal_caller(shared).map_err(|_| unknown_method())?;

    request.extensions_mut().insert(method);
    request.extensions_mut().insert(caller);
    Ok(())
}

/// Returns a `Caller` that represents this node. It has the same rights as a holder of the cluster
/// key.
pub(crate) fn internal_caller(shared: &SharedNodeState) -> Result<Caller, Rejection> {
    let access = cluster_key_access(&shared.replica.shared_view())?;
    Ok(Caller::from_access(access))
}

/// Returns the rights that the newest cluster key grants.
fn cluster_key_access(view: &impl View) -> Result<Access, Rejection> {
    let epoch = state::read_cluster_key_record(view).or_stop().epoch();
    Access::read(view, Principal::Key { epoch }).or_stop()
}

/// Returns the `ApiMethod` that a request path refers to.
fn method_for_path(path: &str) -> Option<ApiMethod> {
    match path {
        "/metrics" => Some(ApiMethod::Metrics),
        _ => ApiMethod::from_name(path.rsplit('/').next()?),
    }
}

/// Passes a request to `next` if its caller may use the requested method. The steps are:
///
/// 1. [`resolve_sender_and_rewrite_headers`] removes the headers that a client could have forged.
/// 2. The request waits for its turn, so that a flood from one client does not delay the others.
/// 3. [`authenticate_caller`] checks the token, its right to the method, and its rate limit.
/// 4. `next` gets the request, with the [`Caller`] and the [`ApiMethod`] in its extensions.
///
/// Steps 3 and 4 are in [`authenticate_and_run`].
pub(crate) async fn authenticate_request<B, F: Future<Output = Response<Body>>>(
    auth: &Authenticator,
    mut request: Request<B>,
    next: impl FnOnce(Request<B>) -> F,
) -> Response<Body> {
    if PUBLIC_PATHS.contains(&request.uri().path()) {
        // Box this future, because storing it inline would enlarge the future of
        // `authenticate_request` for every request.
        return Box::pin(next(request)).await;
    }

    let Some(method) = method_for_path(request.uri().path()) else {
        let status = Status::unimplemented(format!("unknown method {}", request.uri().path()));
        return refusal_response(&status, is_grpc(request.headers()));
    };
    let sender = resolve_sender_and_rewrite_headers(&auth.shared, &mut request);

    // The caller is not authenticated yet, so requests are queued per connection instead of per
    // token.
    let connection = request.extensions().get::<Arc<Connection>>();
    let origin = RequestSource::from_request(request.headers(), connection).origin();
    let permit = auth.turns.acquire(origin).await;

    // The turn shares out CPU time, so it ends when the request first has to wait. If it lasted
    // until the response, a few requests that wait for the Raft log would hold up all others.
    let response = pin!(authenticate_and_run(auth, request, next, method, &sender));
    permit.hold_for_first_poll(response).await
}

/// Passes a request to `next` if [`authenticate_caller`] accepts it. Records a refusal for the
/// audit log.
async fn authenticate_and_run<B, F: Future<Output = Response<Body>>>(
    auth: &Authenticator,
    mut request: Request<B>,
    next: impl FnOnce(Request<B>) -> F,
    method: ApiMethod,
    sender: &RequestSender,
) -> Response<Body> {
    let is_grpc = is_grpc(request.headers());
    let (principal, status, response) =
        match authenticate_caller(auth, request.headers(), method, sender).await {
            Ok(caller) => {
                let principal = caller.principal;
                request.extensions_mut().insert(method);
                request.extensions_mut().insert(caller);
                let response = next(request).await;
                (Some(principal), Status::from_header_map(response.headers()), response)
            }
            Err((principal, ApiError(status))) => {
                let response = refusal_response(&status, is_grpc);
                (principal, Some(status), response)
            }
        };

    // Check the final status, because an authenticated request can still be rejected later, by a
    // namespace check or by `apply`.
    let is_refused = status.as_ref().is_some_and(is_refusal);
    // Skip forwarded requests, because the node that first received the request records the
    // rejection.
    if is_refused && !sender.is_forwarded {
        auth.usage().record_refusal(principal, sender.address, method);
    }

    response
}

/// Whether a request has failed because of its token.
fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
}

/// What the connection and the headers tell about where a request comes from.
struct RequestSender {
    /// Address of the client.
    address: Option<IpAddr>,
    /// Whether another cluster member received the request and forwarded it here.
    is_forwarded: bool,
    /// Whether a cluster member makes the request on its own behalf, rather than for a client.
    is_member: bool,
}

/// Determines where a request comes from, and writes the client's address into the request headers.
/// Removes the forwarding headers unless a cluster member sent the request.
fn resolve_sender_and_rewrite_headers<B>(
    shared: &SharedNodeState,
    request: &mut Request<B>,
) -> RequestSender {
    let connection = request.extensions().get::<Arc<Connection>>().cloned();
    let is_member_connection =
        connection.as_ref().is_some_and(|connection| connection.is_member(shared));
    let headers = request.headers_mut();
    if !is_member_connection {
        for name in [FORWARDED_FOR, CLIENT_ORIGIN_KEY, CLIENT_ADDRESS_KEY] {
            headers.remove(name);
        }
    }

    // A member that acts for a client states the client's address. A member that states none
    // therefore acts for itself.
    let address_header = headers.get(CLIENT_ADDRESS_KEY);
    let is_member = is_member_connection && address_header.is_none();
    let stated_address =
        address_header.and_then(|value| value.to_str().ok()?.parse::<IpAddr>().ok());
    let address = stated_address.or_else(|| connection?.address());

    // If this request is forwarded, the header tells the leader that it is a client's request.
    if !is_member
        && let Some(address) = address
        && let Ok(value) = HeaderValue::try_from(address.to_string())
    {
        headers.insert(CLIENT_ADDRESS_KEY, value);
    }

    RequestSender { address, is_forwarded: headers.contains_key(FORWARDED_FOR), is_member }
}

/// Authenticates the caller and checks that it may use `method`. If the token is valid but the
/// request is rejected, the error includes the caller's principal.
async fn authenticate_caller(
    auth: &Authenticator,
    headers: &HeaderMap,
    method: ApiMethod,
    sender: &RequestSender,
) -> Result<Caller, (Option<Principal>, ApiError)> {
    let token = bearer_token(headers).map_err(|refusal| (None, refusal.into()))?;
    let Identity { access, token } =
        identify_retrying_after_catch_up(&auth.shared, &token, sender.is_member)
            .await
            .map_err(|error| (None, error))?;

    let principal = access.principal;
    let with_principal = |refusal: Rejection| (Some(principal), refusal.into());
    access.check_method(method, None).map_err(with_principal)?;

    // Record the use of an access token. The leader also applies the token's rate limit.
    if let Principal::Token(id) = principal
        && let Some(token) = token
    {
        let clock = &auth.shared.clock;
        auth.usage().record_token_use(id, &token, clock.now());
        if auth.shared.is_leading()
            && let Some(rate_max) = token.requests_per_second_max
        {
            let outcome = auth.grpc_rates.lock().try_acquire(id, rate_max, clock.since_boot());
            outcome.map_err(with_principal)?;
        }
    }

    Ok(Caller {
        principal,
        access: access.for_method(method),
        address: sender.address,
        // A malformed `traceparent` header is ignored.
        trace: headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()?.parse().ok()),
    })
}

/// Identifies the caller. If that fails on a follower, the follower catches up with the leader and
/// tries again, because its tables may lack the newest tokens and keys. `is_member` says that a
/// cluster member makes the request on its own behalf.
async fn identify_retrying_after_catch_up(
    shared: &SharedNodeState,
    token: &Token,
    is_member: bool,
) -> Result<Identity, ApiError> {
    let try_identify = || identify(&shared.replica.shared_view(), &shared.keys, token);
    let refusal = match try_identify() {
        Ok(identity) => return Ok(identity),
        Err(refusal) => refusal,
    };

    // A member's node key already proves its identity, so its admin token need not be valid.
    if is_member && token.is_admin() {
        let access = cluster_key_access(&shared.replica.shared_view())?;
        return Ok(Identity { access, token: None });
    }
    if shared.is_leading() {
        return Err(refusal.into());
    }

    // The future is boxed so that it does not enlarge the enclosing future, which every request
    // creates.
    let catch_up = Box::pin(timeout(CATCH_UP_TIMEOUT, shared.replica.read_barrier()));
    let has_caught_up = matches!(catch_up.await, Ok(Ok(_)));

    // Tokens are numbered in order. A node that is behind can still judge the tokens and keys that
    // it has seen, but a newer one may be valid.
    if !has_caught_up {
        let metadata = SchedulerMetadata::read(&shared.replica.shared_view()).or_stop();
        let may_be_newer = if token.is_admin() {
            !shared.keys.all_cluster_keys().iter().any(|(_, key)| key.is_admin_token(token))
        } else {
            token.id > metadata.last_access_token
        };
        if may_be_newer {
            let message = "this node does not know the token yet, and reaches no quorum to ask";
            return Err(status::failure(FailureKind::NoQuorum, message).into());
        }
    }

    Ok(try_identify()?)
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
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::NOT_FOUND,
    };
    let text = format!("{}\n", status.message());
    (code, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response().map(Body::new)
}

/// Waits until the caller loses permission for `method`, and returns the rejection. The permission
/// is checked whenever access records change, and also every few seconds.
pub(crate) async fn wait_for_revocation(
    shared: &SharedNodeState,
    principal: Principal,
    method: ApiMethod,
) -> Status {
    let mut changes = shared.watchers.access_changes();
    loop {
        // Mark the changes as seen before the tables are read, so that no change is missed.
        changes.borrow_and_update();
        if let Err(refusal) = check_permission(&shared.replica.shared_view(), principal, method) {
            return status::from_reject(&refusal);
        }

        // The sender lives as long as this node, so the wait cannot fail.
        let _ = timeout(REVOCATION_CHECK_INTERVAL, changes.changed()).await;
    }
}

/// Wraps the reply stream of a long-lived request. If the caller loses permission for `method`, the
/// stream ends with an error.
pub(crate) fn end_stream_on_revocation<T: Send + 'static>(
    shared: Arc<SharedNodeState>,
    principal: Principal,
    method: ApiMethod,
    replies: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> impl Stream<Item = Result<T, Status>> + Send {
    end_stream_on(replies, async move { wait_for_revocation(&shared, principal, method).await })
}

/// Yields the items of a stream until `end` completes, then yields the status from `end` as a final
/// error.
fn end_stream_on<T: Send + 'static>(
    items: impl Stream<Item = Result<T, Status>> + Send + 'static,
    end: impl Future<Output = Status> + Send + 'static,
) -> impl Stream<Item = Result<T, Status>> + Send {
    // The state becomes `None` after the final error, which ends the stream.
    let state = Some((Box::pin(items), Box::pin(end)));
    stream::unfold(state, |state| async move {
        let (mut items, mut end) = state?;
        tokio::select! {
            biased;
            refusal = &mut end => Some((Err(refusal), None)),
            item = items.next() => Some((item?, Some((items, end)))),
        }
    })
}

#[cfg(test)]
mod tests;
