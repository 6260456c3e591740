//! Who may call a node: each call needs a valid token, and calls in progress end with theirs.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use sched_proto::rpc::{Stub, UnaryRpc};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::worker::{FromWorker, Hello, ToWorker};
use sched_trust::{Secret, Token};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tower::{Service, ServiceExt};

use super::one_node::{
    CLUSTER_KEY, TestNode, WAIT_TIMEOUT, endpoint, manual, new_request_key, spec, submit_request,
    task_ref, trigger_request, wait_task_request,
};

/// Time within which a call must end after its token was revoked.
const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(5);

/// A node, and a connection without a token.
struct Cluster {
    one: TestNode,
    channel: Channel,
}

impl Cluster {
    async fn start() -> Self {
        let one = TestNode::start().await;
        let channel = endpoint(&one.address).connect().await.unwrap();
        Self { one, channel }
    }

    fn scheduler(&self) -> SchedulerClient<Channel> {
        SchedulerClient::new(self.channel.clone())
    }

    /// Creates a token for a namespace.
    async fn create_token(&self, role: &str, lifetime_ms: Option<u64>) -> Token {
        let secret = Secret::generate().unwrap();
        let request = v1::CreateTokenRequest {
            request: new_request_key(),
            name: "ann".into(),
            secret_sha256: secret.hash().0.to_vec().into(),
            role: role.into(),
            namespaces: Some(v1::AllowList { names: vec!["shop".into()] }),
            lifetime_ms,
            ..v1::CreateTokenRequest::default()
        };
        let created = self.one.call(request).await.unwrap();
        Token::new(CLUSTER_KEY.fingerprint(), created.id, secret)
    }

    async fn revoke(&self, token: &Token) {
        let request = v1::RevokeTokenRequest { request: new_request_key(), id: token.id };
        self.one.call(request).await.unwrap();
    }

    /// Submits a task that waits to be triggered, and returns its id.
    async fn submit(&self, token: &Token, namespace: &str) -> Result<u64, Status> {
        let sample = v1::action::Kind::Sample(v1::SampleAction::default());
        let task = v1::TaskSpec { namespace: namespace.into(), ..spec(manual(), sample) };
        Ok(self.call_as(token, submit_request(task)).await?.id)
    }

    async fn call_as<R: UnaryRpc>(&self, token: &Token, request: R) -> Result<R::Reply, Status> {
        let request = request_with_token(token, request);
        let reply = Stub::new(self.channel.clone()).unary(request).await;
        reply.map(|reply| reply.into_inner())
    }

    /// Makes a call without a message, and returns the status.
    async fn call(&self, path: &str, authorization: Option<&str>) -> Code {
        let mut request = http::Request::post(path)
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization);
        }
        let mut channel = self.channel.clone();
        let response = channel.ready().await.unwrap().call(request.body(Body::empty()).unwrap());
        let response = timeout(WAIT_TIMEOUT, response).await.unwrap().unwrap();
        Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
    }
}

fn request_with_token<T>(token: &Token, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("authorization", token.to_authorization());
    request
}

/// Returns the paths of all calls in the `.proto` files that the client port serves.
fn rpc_paths() -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/proto");
    let mut paths = BTreeSet::new();
    for file in ["scheduler.proto", "access.proto", "maintenance.proto", "worker.proto"] {
        let text = std::fs::read_to_string(folder.join(file)).unwrap();
        let mut package = String::new();
        let mut service = String::new();
        for line in text.lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("package ") {
                package = rest.trim_end_matches(';').to_owned();
            } else if let Some(rest) = line.strip_prefix("service ") {
                service = rest.trim_end_matches('{').trim().to_owned();
            } else if let Some((name, _)) =
                line.strip_prefix("rpc ").and_then(|rest| rest.split_once('('))
            {
                paths.insert(format!("/{package}.{service}/{name}"));
            }
        }
    }
    paths
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_needs_a_valid_token() {
    let cluster = Cluster::start().await;
    let revoked = cluster.create_token("viewer", None).await;
    let expired = cluster.create_token("viewer", Some(1)).await;
    // The lifetime of the other one.
    tokio::time::sleep(Duration::from_millis(2)).await;
    cluster.revoke(&revoked).await;
    let guessed =
        Token::new(CLUSTER_KEY.fingerprint(), revoked.id + 1, Secret::generate().unwrap());
    let bearer = |token: &Token| format!("Bearer {}", *token.to_text());
    let tokens = [
        None,
        Some(String::new()),
        Some("Bearer sched_x".to_owned()),
        Some("Basic eDp5".to_owned()),
        Some(bearer(&revoked)),
        Some(bearer(&expired)),
        Some(bearer(&guessed)),
    ];
    let paths = rpc_paths();
    assert!(paths.len() > 50, "{paths:?}");
    for path in &paths {
        for token in &tokens {
            let code = cluster.call(path, token.as_deref()).await;
            assert_eq!(code, Code::Unauthenticated, "{path} with {token:?}");
        }
        let code = cluster.call(path, Some(&bearer(&CLUSTER_KEY.admin_token()))).await;
        assert!(
            !matches!(code, Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented),
            "{path}: {code:?}"
        );
    }
    cluster.one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_of_other_namespaces_are_invisible() {
    let cluster = Cluster::start().await;
    let ann = cluster.create_token("submitter", None).await;
    let admin = CLUSTER_KEY.admin_token();
    let own = cluster.submit(&ann, "shop").await.unwrap();
    let hidden = cluster.submit(&admin, "office").await.unwrap();
    let refused = cluster.submit(&ann, "office").await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);

    let list = v1::ListTasksRequest::default();
    let tasks = cluster.call_as(&ann, list).await.unwrap();
    let ids: Vec<u64> = tasks.tasks.iter().map(|task| task.id).collect();
    assert_eq!(ids, [own]);
    let mut problems = Vec::new();
    for id in [hidden, hidden + 77] {
        let get = v1::GetTaskRequest { task: task_ref(id) };
        let error = cluster.call_as(&ann, get).await.unwrap_err();
        let trigger = trigger_request(id, Vec::new());
        let change = cluster.call_as(&ann, trigger).await.unwrap_err();
        assert_eq!((error.code(), change.code()), (Code::NotFound, Code::NotFound));
        problems.push([error, change].map(|error| error.message().replace(&id.to_string(), "N")));
    }
    assert_eq!(problems[0], problems[1], "worded as for a task that does not exist");
    let status = cluster.call_as(&ann, v1::StatusRequest {}).await;
    assert!(status.unwrap().counts_hidden);
    cluster.one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_calls_end_when_their_token_is_revoked() {
    let cluster = Cluster::start().await;
    let ann = cluster.create_token("submitter", None).await;
    let img = cluster.create_token("worker", None).await;
    let task = cluster.submit(&ann, "shop").await.unwrap();

    let mut scheduler = cluster.scheduler();
    let waiting = tokio::spawn({
        let request = request_with_token(&ann, wait_task_request(task));
        async move { scheduler.wait(request).await }
    });
    let events =
        cluster.scheduler().watch(request_with_token(&ann, v1::WatchRequest::default())).await;
    let mut events = events.unwrap().into_inner();
    let (messages, inbound) = tokio::sync::mpsc::channel(8);
    messages.send(hello()).await.unwrap();
    let inbound = tokio_stream::wrappers::ReceiverStream::new(inbound);
    let mut gateway = WorkerGatewayClient::new(cluster.channel.clone());
    let mut worker = gateway.connect(request_with_token(&img, inbound)).await.unwrap().into_inner();
    let welcome = timeout(WAIT_TIMEOUT, worker.message()).await.unwrap().unwrap().unwrap();
    assert!(welcome.welcome.is_some(), "{welcome:?}");

    cluster.revoke(&ann).await;
    cluster.revoke(&img).await;
    let revoked_at = Instant::now();
    let error = timeout(WAIT_TIMEOUT, waiting).await.unwrap().unwrap().unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    let error = loop {
        match timeout(WAIT_TIMEOUT, events.message()).await.unwrap() {
            Ok(event) => assert!(event.is_some(), "the stream ended without an error"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.code(), Code::Unauthenticated, "{error}");
    let last = timeout(WAIT_TIMEOUT, last_message(&mut worker)).await.unwrap();
    assert!(last.refused.is_some(), "{last:?}");
    assert!(revoked_at.elapsed() < REVOCATION_DELAY_MAX);
    cluster.one.node.stop().await;
}

fn hello() -> FromWorker {
    let hello = Hello {
        protocol_version: sched_proto::convert::worker::PROTOCOL_VERSION,
        worker: "img-1".into(),
        journal_low: 1,
        slots: 1,
        queues: vec!["images".into()],
        ..Hello::default()
    };
    FromWorker { hello: Some(hello), ..FromWorker::default() }
}

async fn last_message(worker: &mut tonic::Streaming<ToWorker>) -> ToWorker {
    let mut last = ToWorker::default();
    while let Ok(Some(message)) = worker.message().await {
        last = message;
    }
    last
}
