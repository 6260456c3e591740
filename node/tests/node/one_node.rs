//! Tests of a node in this process, over its client port.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on shall end")]

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use sched_proto::rpc::{Stub, UnaryRpc};
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{self, move_request::Start, schedule::Form, wait_request};
use sched_trust::{CLUSTER_TLS_SERVER_NAME, ClusterKey, TrustAnchor};
use schednode::config::{Config, Settings};
use schednode::node::{Listeners, Node, StartError};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// Timeout for anything that is expected to happen.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The key of all test clusters. Those of this machine's user are left alone.
pub(crate) static CLUSTER_KEY: LazyLock<ClusterKey> =
    LazyLock::new(|| ClusterKey::generate().unwrap());

/// A connection with a token.
pub(crate) type AuthenticatedChannel = InterceptedService<Channel, Bearer>;

/// Sends a token with each call.
#[derive(Clone)]
pub(crate) struct Bearer(pub(crate) MetadataValue<Ascii>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert("authorization", self.0.clone());
        Ok(request)
    }
}

pub(crate) struct TestNode {
    pub(crate) node: Node,
    pub(crate) client: SchedulerClient<AuthenticatedChannel>,
    pub(crate) address: String,
    channel: AuthenticatedChannel,
    _dir: TempDir,
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Starts a node with changed settings.
    pub(crate) async fn start_with(more: impl FnOnce(&mut Settings)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (node, address) = start_in(&dir, more).await;
        let channel = admin_channel(&address).await;
        Self { node, client: SchedulerClient::new(channel.clone()), address, channel, _dir: dir }
    }

    /// Makes a call as the admin. Adds a new request key if the call takes one and has none.
    pub(crate) async fn call<R: UnaryRpc>(&self, request: R) -> Result<R::Reply, Status> {
        let request = Request::new(request.with_request_key(|| new_request_key().unwrap()));
        let reply = Stub::new(self.channel.clone()).unary(request).await;
        reply.map(|reply| reply.into_inner())
    }

    pub(crate) async fn task_details(&self, id: u64) -> v1::GetTaskReply {
        self.call(v1::GetTaskRequest { task: task_ref(id) }).await.unwrap()
    }

    pub(crate) async fn task(&self, id: u64) -> v1::Task {
        self.task_details(id).await.task.unwrap()
    }

    pub(crate) async fn list_tasks(&self) -> Vec<v1::Task> {
        self.call(v1::ListTasksRequest::default()).await.unwrap().tasks
    }

    pub(crate) async fn submit(&self, spec: v1::TaskSpec) -> Result<v1::TaskReply, Status> {
        self.call(submit_request(spec)).await
    }

    pub(crate) async fn wait_run(&mut self, task: u64, number: u64) -> v1::Run {
        let subject = Some(wait_request::Subject::Run(v1::RunId { task, number }));
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let request = v1::WaitRequest { subject: subject.clone(), timeout_ms: 5_000 };
            match self.client.wait(request).await {
                Ok(reply) if reply.get_ref().ended => return reply.into_inner().run.unwrap(),
                Ok(_) => {}
                // Not created yet.
                Err(e) if e.code() == Code::NotFound => tokio::task::yield_now().await,
                Err(e) => panic!("{e}"),
            }
            assert!(Instant::now() < until, "run {task}:{number} has not ended");
        }
    }

    async fn wait_task(&self, task: u64) -> v1::WaitReply {
        let reply = self.call(wait_task_request(task)).await.unwrap();
        assert!(reply.ended, "{reply:?}");
        reply
    }
}

pub(crate) fn endpoint(address: &str) -> Endpoint {
    let trusted = TrustAnchor::Cluster(CLUSTER_KEY.fingerprint());
    sched_trust::endpoint(address, trusted, None, WAIT_TIMEOUT).unwrap()
}

/// Connects with the rights of an admin.
async fn admin_channel(address: &str) -> AuthenticatedChannel {
    let bearer = Bearer(CLUSTER_KEY.admin_token().to_authorization());
    InterceptedService::new(endpoint(address).connect().await.unwrap(), bearer)
}

async fn connect(address: &str) -> SchedulerClient<AuthenticatedChannel> {
    SchedulerClient::new(admin_channel(address).await)
}

/// Opens a TLS connection for a program that does not speak gRPC.
pub(crate) async fn connect_tls(address: &str) -> TlsStream<TcpStream> {
    let config = ClientConfig::builder_with_provider(Arc::new(sched_trust::crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().dangerous();
    let trusted = TrustAnchor::Cluster(CLUSTER_KEY.fingerprint());
    let config = config.with_custom_certificate_verifier(Arc::new(trusted)).with_no_client_auth();
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from(CLUSTER_TLS_SERVER_NAME).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap()
}

/// Waits until the node closes a connection, with or without an error.
async fn wait_for_close(mut stream: impl AsyncRead + Unpin) {
    let mut received = Vec::new();
    let _ = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut received)).await.unwrap();
}

async fn start_in(dir: &TempDir, more: impl FnOnce(&mut Settings)) -> (Node, String) {
    let (node, address) = try_start_in(dir, more).await.unwrap();
    timeout(WAIT_TIMEOUT, node.wait_until_ready()).await.unwrap();
    (node, address)
}

/// Starts a node, and does not wait for a leader.
pub(crate) async fn try_start_in(
    dir: &TempDir,
    more: impl FnOnce(&mut Settings),
) -> Result<(Node, String), StartError> {
    // A member must know its own address before it starts. Keep the ports bound until then, or
    // another process may take them.
    let [client, peers] = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let peer = peers.local_addr().unwrap().to_string();
    let key_file = dir.path().join("cluster.key");
    CLUSTER_KEY.save(&key_file).unwrap();
    let mut settings = Settings {
        data_dir: Some(dir.path().join("data")),
        listen: Some(client.local_addr().unwrap().to_string()),
        peer_listen: Some(peer.clone()),
        initial_cluster: Some(vec![peer]),
        cluster_key_file: Some(key_file),
        slots: Some(8),
        ..Settings::default()
    };
    more(&mut settings);
    let mut config = Config::resolve(settings).unwrap();
    let listeners = Listeners::from_sockets(&mut config, client, peers).unwrap();
    let address = config.listen.to_string();
    // This test process cannot act as the supervisor.
    let supervisor = env!("CARGO_BIN_EXE_schednode").into();
    Ok((Node::start_with(config, listeners, supervisor).await?, address))
}

pub(crate) fn new_request_key() -> Option<v1::RequestKey> {
    let key = format!("{:032x}", rand::random::<u128>());
    let caller = v1::CallerKey { namespace: String::new(), key };
    Some(v1::RequestKey { key: Some(v1::request_key::Key::Caller(caller)) })
}

pub(crate) fn task_ref(id: u64) -> Option<v1::TaskRef> {
    Some(v1::TaskRef { by: Some(v1::task_ref::By::Id(id)) })
}

pub(crate) fn submit_request(spec: v1::TaskSpec) -> v1::SubmitRequest {
    v1::SubmitRequest {
        request: new_request_key(),
        task: Some(spec),
        late_ok: false,
        advise: false,
    }
}

pub(crate) fn wait_task_request(task: u64) -> v1::WaitRequest {
    v1::WaitRequest { subject: task_ref(task).map(wait_request::Subject::Task), timeout_ms: 30_000 }
}

pub(crate) fn trigger_request(task: u64, params: Vec<v1::Param>) -> v1::TriggerRequest {
    v1::TriggerRequest { request: new_request_key(), task: task_ref(task), params }
}

pub(crate) fn spec(form: Form, kind: v1::action::Kind) -> v1::TaskSpec {
    v1::TaskSpec {
        schedule: Some(v1::Schedule { form: Some(form) }),
        action: Some(v1::Action { kind: Some(kind) }),
        ..v1::TaskSpec::default()
    }
}

fn sample(form: Form) -> v1::TaskSpec {
    let sample = v1::SampleAction { succeed: true, ..v1::SampleAction::default() };
    spec(form, v1::action::Kind::Sample(sample))
}

pub(crate) fn manual() -> Form {
    Form::Manual(v1::ManualSchedule {})
}

pub(crate) fn now() -> Form {
    Form::Now(v1::NowSchedule {})
}

pub(crate) fn every(every_ms: u64) -> Form {
    Form::Every(v1::EverySchedule { every_ms, anchor_unix_ms: None })
}

fn after_delay(delay_ms: u64) -> Form {
    Form::In(v1::InSchedule { delay_ms })
}

pub(crate) fn shell(form: Form, script: &str) -> v1::TaskSpec {
    let argv = vec!["/bin/sh".into(), "-c".into(), script.into()];
    spec(
        form,
        v1::action::Kind::Command(v1::CommandAction { argv, ..v1::CommandAction::default() }),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_runs_when_due_and_is_listed_afterwards() {
    let mut one = TestNode::start().await;
    let task = one.submit(sample(after_delay(300))).await.unwrap();
    assert_eq!(task.state(), v1::TaskState::Queued);
    let ended = one.wait_task(task.id).await;
    assert_eq!(ended.task.unwrap().state(), v1::TaskState::Finished);
    let run = ended.run.unwrap();
    assert_eq!(run.state(), v1::RunState::Finished);
    assert!((0..5000).contains(&run.late_ms.unwrap()), "{run:?}");

    let items = (0..20).map(|_| submit_request(sample(now())));
    let many = v1::SubmitManyRequest { items: items.collect() };
    for result in one.client.submit_many(many).await.unwrap().into_inner().results {
        let Some(v1::submit_result::Result::Accepted(accepted)) = result.result else {
            panic!("{result:?}")
        };
        one.wait_task(accepted.id).await;
    }
    let mut cursor = String::new();
    let mut seen = Vec::new();
    loop {
        let request = v1::ListRunsRequest { limit: 7, cursor, ..v1::ListRunsRequest::default() };
        let page = one.client.list_runs(request).await.unwrap().into_inner();
        assert!(page.runs.len() <= 7);
        seen.extend(page.runs.iter().map(|run| run.id.unwrap().task));
        cursor = page.cursor;
        if cursor.is_empty() {
            break;
        }
    }
    seen.sort_unstable();
    assert_eq!(seen, (1..=21).collect::<Vec<_>>(), "every run is on exactly one page");
    let status = one.client.status(v1::StatusRequest {}).await.unwrap().into_inner();
    assert!(
        status.confirmed && status.workers == 1 && status.slots == 8 && status.finished == 21,
        "{status:?}"
    );
    let check = one.call(v1::CheckRequest::default()).await.unwrap();
    let broken: Vec<_> = check.findings.iter().filter(|finding| finding.area != "disk").collect();
    assert!(broken.is_empty() && check.complete, "{check:?}");
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn output_is_read_and_followed_while_a_command_runs() {
    let mut one = TestNode::start().await;
    let script = "echo begin; while [ ! -e go ]; do sleep 0.05; done; echo end; rm go; exit 3";
    let task = one.submit(shell(now(), script)).await.unwrap();
    let run = Some(v1::RunId { task: task.id, number: 1 });
    let request = v1::LogsRequest { run, follow: true, ..v1::LogsRequest::default() };
    let mut logs = one.client.logs(request).await.unwrap().into_inner();
    let mut text = Vec::new();
    while !text.ends_with(b"begin\n") {
        let chunk = timeout(WAIT_TIMEOUT, logs.message()).await.unwrap().unwrap();
        text.extend(chunk.unwrap().data);
    }
    std::fs::write(one.node.config().data_dir.join("worker/work/go"), b"").unwrap();
    while let Some(chunk) = timeout(WAIT_TIMEOUT, logs.message()).await.unwrap().unwrap() {
        text.extend(chunk.data);
    }
    assert_eq!(text, b"begin\nend\n");
    let ended = one.wait_run(task.id, 1).await;
    assert_eq!((ended.state(), ended.exit_code), (v1::RunState::Failed, Some(3)));
    let request = v1::LogsRequest { run, tail: Some(4), ..v1::LogsRequest::default() };
    let mut logs = one.client.logs(request).await.unwrap().into_inner();
    let chunk = logs.message().await.unwrap().unwrap();
    assert_eq!(chunk.data, b"end\n".as_slice());
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_are_moved_paused_triggered_and_cancelled() {
    let mut one = TestNode::start().await;
    let far = one.submit(sample(after_delay(3_600_000))).await.unwrap();
    let move_request = |task, start| v1::MoveRequest {
        request: new_request_key(),
        task: task_ref(task),
        start: Some(start),
        ..v1::MoveRequest::default()
    };
    let request = move_request(far.id, Start::InMs(200));
    one.client.r#move(request.clone()).await.unwrap();
    one.wait_task(far.id).await;
    let again = one.client.r#move(request).await.unwrap().into_inner();
    assert_eq!(again.state(), v1::TaskState::Queued, "a repeated call gets the first reply");

    // An alarm keeps its distance to a moved event.
    let event = 4_000_000_000_000;
    let before_ms = 900_000;
    let form = Form::Before(v1::BeforeSchedule { event_unix_ms: event, before_ms });
    let alarm = one.submit(sample(form)).await.unwrap();
    let due = |at: i64| v1::NextRun { next: Some(v1::next_run::Next::AtUnixMs(at - 900_000)) };
    assert_eq!(alarm.next_run, Some(due(event)));
    let request = move_request(alarm.id, Start::AtUnixMs(event + 60_000));
    let moved = one.client.r#move(request).await.unwrap().into_inner();
    assert_eq!(moved.next_run, Some(due(event + 60_000)));

    let every = one.submit(sample(every(100))).await.unwrap().id;
    one.wait_run(every, 3).await;
    let pause = v1::PauseRequest {
        request: new_request_key(),
        task: task_ref(every),
        ..v1::PauseRequest::default()
    };
    one.client.pause(pause).await.unwrap();
    let task = one.task(every).await;
    assert!(task.pause.is_some());
    let resume = v1::ResumeRequest { request: new_request_key(), task: task_ref(every) };
    one.call(resume).await.unwrap();
    one.wait_run(every, task.runs_created + 2).await;
    let dequeue =
        v1::DequeueRequest { request: new_request_key(), task: task_ref(every), kill: true };
    one.call(dequeue).await.unwrap();

    let manual = one.submit(shell(manual(), "sleep 600")).await.unwrap().id;
    let run = one.call(trigger_request(manual, Vec::new())).await.unwrap().run;
    one.call(v1::CancelRequest { request: None, run, only_pending: false }).await.unwrap();
    assert_eq!(one.wait_run(manual, 1).await.state(), v1::RunState::Terminated);
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_stay_in_the_spool_during_a_shutdown() {
    let one = TestNode::start().await;
    let before = one.submit(sample(after_delay(1500))).await.unwrap();
    let shutdown = v1::ShutdownRequest { request: new_request_key(), message: "service".into() };
    one.call(shutdown).await.unwrap();
    let spooled = one.submit(sample(now())).await.unwrap();
    assert_eq!(spooled.state(), v1::TaskState::Spooled);
    let show = one.call(v1::ShowSpoolRequest::default()).await.unwrap();
    assert_eq!(show.ops.len(), 1);
    let cleared = one.call(v1::ClearSpoolRequest::default()).await.unwrap();
    assert_eq!(cleared.removed, 1);
    let spooled = one.submit(sample(now())).await.unwrap();
    one.call(v1::StartRequest::default()).await.unwrap();
    one.wait_task(spooled.id).await;
    one.wait_task(before.id).await;
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tasks_are_rejected_with_the_field_name() {
    let mut one = TestNode::start().await;
    let cron = |expr: &str| {
        Form::Cron(v1::CronSchedule { expr: expr.into(), ..v1::CronSchedule::default() })
    };
    let named = |name: String| v1::TaskSpec { name: Some(name), ..sample(after_delay(60_000)) };
    let payload = vec![0; 64 * 1024 + 1].into();
    let big = v1::SampleAction { succeed: true, duration_ms: 0, payload };
    let cases = [
        (sample(cron("61 * * * *")), "schedule"),
        (sample(cron("0 0 30 2 *")), "schedule"),
        (sample(Form::At(v1::AtSchedule { at_unix_ms: 1000 })), "schedule.at"),
        (named("n".repeat(257)), "name"),
        (named("42".into()), "name"),
        (spec(after_delay(1), v1::action::Kind::Sample(big)), "action"),
        (v1::TaskSpec { action: None, ..sample(after_delay(1)) }, "action"),
    ];
    for (spec, field) in cases {
        let e = one.submit(spec).await.unwrap_err();
        let failure = sched_proto::convert::failure_from_status(&e).unwrap();
        assert_eq!((e.code(), failure.field.as_str()), (Code::InvalidArgument, field), "{e}");
    }
    let e = one.call(v1::GetTaskRequest { task: task_ref(99) }).await.unwrap_err();
    assert_eq!(e.code(), Code::NotFound);
    one.submit(named("taken".into())).await.unwrap();
    assert_eq!(one.submit(named("taken".into())).await.unwrap_err().code(), Code::AlreadyExists);
    let status = one.client.status(v1::StatusRequest {}).await.unwrap();
    assert_eq!(status.metadata().get("sched-leader").unwrap(), one.address.as_str());
    assert_eq!(one.list_tasks().await.len(), 1);
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_bytes_close_the_connection_but_not_the_node() {
    let one = TestNode::start().await;
    let nothing = b"\x00\xff\x13\x37 nothing that anybody speaks, longer than a preface".as_slice();
    let bad_frame =
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff\xff\xff\xff\xff".as_slice();
    for garbage in [nothing, bad_frame] {
        let mut stream = TcpStream::connect(&one.address).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        wait_for_close(stream).await;
    }
    // A silent connection is closed too, after a timeout: before the handshake and after it.
    wait_for_close(TcpStream::connect(&one.address).await.unwrap()).await;
    wait_for_close(connect_tls(&one.address).await).await;

    let mut http = connect_tls(&one.address).await;
    let token = CLUSTER_KEY.admin_token().to_text();
    let request = format!(
        "GET /metrics HTTP/1.1\r\n\
         Host: localhost\r\n\
         Authorization: Bearer {}\r\n\
         Connection: close\r\n\
         \r\n",
        *token
    );
    http.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    http.read_to_string(&mut text).await.unwrap();
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    assert!(text.contains("sched_connections_timed_out_total 1"), "{text}");
    let mut families = std::collections::BTreeSet::new();
    for line in text.lines().filter(|line| line.starts_with("# TYPE ")) {
        assert!(families.insert(line), "twice: {line}");
    }
    one.submit(sample(after_delay(1))).await.unwrap();
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_tasks_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (node, address) = start_in(&dir, |_| {}).await;
    let request = submit_request(sample(after_delay(1000)));
    let id = connect(&address).await.submit(request).await.unwrap().into_inner().id;
    node.stop().await;
    let (node, address) = start_in(&dir, |_| {}).await;
    let request = wait_task_request(id);
    let reply = connect(&address).await.wait(request).await.unwrap().into_inner();
    assert!(reply.ended);
    assert_eq!(reply.run.unwrap().state(), v1::RunState::Finished);
    node.stop().await;
    let report = schednode::node::inspect::inspect_data_folder(&dir.path().join("data")).unwrap();
    assert!(report.sound, "{}", report.text);
}

#[tokio::test(flavor = "multi_thread")]
async fn accepted_requests_can_be_repeated_while_the_disk_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let (node, address) = start_in(&dir, |_| {}).await;
    let submit = submit_request(sample(manual()));
    let trigger = trigger_request(1, Vec::new());
    let calls =
        vec![v1::NewCall { job: "shop.send".into(), args: "{}".into(), ..Default::default() }];
    let enqueue =
        v1::EnqueueRequest { request: new_request_key(), namespace: String::new(), calls };
    let send_all = async |address: &str| {
        let mut client = connect(address).await;
        let task = client.submit(submit.clone()).await.unwrap().into_inner().id;
        let run = client.trigger(trigger.clone()).await.unwrap().into_inner().run;
        (task, run, client.enqueue(enqueue.clone()).await.unwrap().into_inner().runs)
    };
    let accepted = send_all(&address).await;
    node.stop().await;
    let (node, address) =
        start_in(&dir, |settings| settings.disk_reserve = Some("900000000M".into())).await;
    let mut client = connect(&address).await;
    let until = Instant::now() + WAIT_TIMEOUT;
    while !client.status(v1::StatusRequest {}).await.unwrap().into_inner().refuses_work {
        assert!(Instant::now() < until, "new work is still accepted");
    }
    assert_eq!(send_all(&address).await, accepted);
    let refused = client.submit(submit_request(sample(manual()))).await.unwrap_err();
    assert!(refused.message().contains("disk space"), "{refused}");
    node.stop().await;
}
