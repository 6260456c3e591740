//! A single gRPC service for all methods. It passes the encoded requests to the handlers that a
//! test has set.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use sched_core::api_method::ApiMethod;
use sched_proto::convert::{failure, failure_from_status, not_leader, status_from_failure};
use sched_proto::rpc::BytesCodec;
use sched_proto::{metadata, v1};
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status, Streaming};

/// A fault that a node injects into its next request.
#[derive(Clone, PartialEq, Debug)]
pub enum Fault {
    /// The node executes the request, but never replies.
    AnswerLost,
    /// The node executes the request, but the stream breaks before the reply is sent.
    AnswerBroken,
    /// The node neither executes the request nor replies.
    Hang,
    /// The node rejects the request with this failure.
    Refuse(v1::Failure),
    /// The node rejects each item of a batch with this failure.
    RefuseItems(v1::Failure),
    /// The request fails with a bare gRPC status that a real node would not send.
    Foreign(tonic::Code),
}

/// The encoded replies to a request, or the status with which the request was rejected.
type Replies = Result<Vec<Result<Bytes, Status>>, Status>;

/// A function that replies to an encoded request, and appends the request to the list of executed
/// requests.
type RequestHandler = Box<dyn FnMut(Bytes, &mut Vec<Bytes>) -> Replies + Send>;

/// State shared by all nodes.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) leader: Option<usize>,
    pub(crate) authorization: Option<AsciiMetadataValue>,

    pub(crate) scripts: BTreeMap<ApiMethod, RequestHandler>,
    pub(crate) received: Vec<ApiMethod>,
    pub(crate) executed: BTreeMap<ApiMethod, Vec<Bytes>>,

    pub(crate) node_faults: BTreeMap<usize, VecDeque<Fault>>,
    pub(crate) method_faults: BTreeMap<ApiMethod, VecDeque<Fault>>,
}

impl State {
    fn leader_address(&self) -> Option<String> {
        self.leader.map(|leader| self.addresses[leader].to_string())
    }

    /// Passes a request to the handler of its method. Without a handler, the reply is empty.
    fn execute(&mut self, method: ApiMethod, request: Bytes) -> Replies {
        if method == ApiMethod::SubmitMany {
            return batch_reply(request, |item| {
                submit_result(self.execute(ApiMethod::Submit, item))
            });
        }

        let executed = self.executed.entry(method).or_default();
        match self.scripts.get_mut(&method) {
            Some(script) => script(request, executed),
            None => {
                executed.push(request);
                Ok(vec![Ok(Bytes::new())])
            }
        }
    }
}

fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, Status> {
    T::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Builds the reply to a `SubmitMany` request from the result of each encoded item.
fn batch_reply(
    request: Bytes,
    mut item_result: impl FnMut(Bytes) -> Result<v1::SubmitResult, Status>,
) -> Replies {
    let items = decode::<v1::SubmitManyRequest>(request)?.items;
    let results = items
        .iter()
        .map(|item| item_result(item.encode_to_vec().into()))
        .collect::<Result<_, _>>()?;

    let reply = v1::SubmitManyReply { results };
    Ok(vec![Ok(reply.encode_to_vec().into())])
}

/// Converts the reply to a `Submit` request into the result for one item of a batch.
fn submit_result(replies: Replies) -> Result<v1::SubmitResult, Status> {
    let result = match replies {
        Ok(mut replies) => v1::submit_result::Result::Accepted(decode(replies.remove(0)?)?),
        Err(status) => {
            v1::submit_result::Result::Refused(failure_from_status(&status).ok_or(status)?)
        }
    };

    Ok(v1::SubmitResult { result: Some(result) })
}

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) index: usize,
    pub(crate) state: Arc<Mutex<State>>,
}

impl Node {
    /// Serves every request as a bidirectional gRPC stream. This also works for unary methods,
    /// because they look the same on the wire.
    pub(crate) async fn serve(
        self,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Infallible> {
        let method_name = request.uri().path().rsplit('/').next();
        let Some(method) = method_name.and_then(ApiMethod::from_name) else {
            return Ok(Status::unimplemented("unknown method").into_http());
        };

        let service = tower::service_fn(move |request| self.clone().respond(method, request));
        Ok(tonic::server::Grpc::new(BytesCodec).streaming(service, request).await)
    }

    /// Checks the token and replies to the first message of a request. The response names the
    /// leader, if there is one.
    async fn respond(
        self,
        method: ApiMethod,
        request: Request<Streaming<Bytes>>,
    ) -> Result<Response<BoxStream<'static, Result<Bytes, Status>>>, Status> {
        if request.metadata().get("authorization") != self.state.lock().authorization.as_ref() {
            let revoked = failure(v1::FailureKind::Unauthenticated, "the token was revoked");
            return Err(status_from_failure(&revoked));
        }

        let mut messages = request.into_inner();
        let message = messages.message().await?.unwrap_or_default();
        let replies = self.reply(method, message).await?;

        let mut response = Response::new(stream::iter(replies).boxed());
        if let Some(leader) = self.state.lock().leader_address() {
            metadata::set_leader(response.metadata_mut(), &leader);
        }

        Ok(response)
    }

    /// Records a request and replies to it. If a fault is queued for this method or node,
    /// applies that fault.
    async fn reply(&self, method: ApiMethod, request: Bytes) -> Replies {
        let fault = {
            let mut state = self.state.lock();
            state.received.push(method);
            let method_fault = state.method_faults.entry(method).or_default().pop_front();
            method_fault.or_else(|| state.node_faults.entry(self.index).or_default().pop_front())
        };

        match fault {
            None => self.execute(method, request),
            Some(Fault::AnswerBroken) => {
                let _lost = self.execute(method, request);
                Err(Status::unknown("stream broken"))
            }
            Some(Fault::AnswerLost) => {
                let _lost = self.execute(method, request);
                std::future::pending().await
            }
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::Refuse(failure)) => Err(status_from_failure(&failure)),
            Some(Fault::RefuseItems(failure)) => {
                batch_reply(request, |_| submit_result(Err(status_from_failure(&failure))))
            }
            Some(Fault::Foreign(code)) => Err(Status::new(code, "from elsewhere")),
        }
    }

    /// Executes a request if this node is the leader, and rejects it otherwise.
    fn execute(&self, method: ApiMethod, request: Bytes) -> Replies {
        let mut state = self.state.lock();
        if state.leader != Some(self.index) {
            let leader = state.leader_address();
            return Err(status_from_failure(&not_leader(leader.as_deref())));
        }

        state.execute(method, request)
    }
}
