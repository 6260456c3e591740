//! What the worker's tests share: assignments, a place to run one, and a leader played by the test.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use sched_client::worker::link::{Connection, Dialer, OpenLeaderStream};
use sched_core::access::{AllowList, NamespaceRules};
use sched_core::run::{RunResult, Verdict};
use sched_core::task::DeliveryGuarantee;
use sched_core::{AttemptToken, RunId, TaskId, Timestamp};
use sched_proto::action::{Action, CommandAction, SampleAction, SecretRef};
use sched_proto::worker as pb;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::attempt::AttemptRunner;
use crate::config::{EngineChoice, OwnerRules};
use crate::detached::AttemptFileStore;
use crate::executors::{
    BaseEnvironment, CommandExecutor, ContainerExecutor, Executors, HttpExecutor,
    KubernetesExecutor, MailExecutor, MailOptions,
};
use crate::journal::JournalOptions;
use crate::output::{OutputLimits, OutputStore};
use crate::stop::StopRequester;
use crate::supervisor_client::{ProcessContainment, SupervisorManager};
use crate::traces::Tracer;
use crate::users::CommandUsers;
use crate::wire::{Assignment, Secrets, assignment_to_wire, attempt_to_wire};
use crate::{TaskOptions, WorkerClock, WorkerHandle, WorkerOptions, WorkerStatus, start};

const GRACE: Duration = Duration::from_secs(5);

/// Returns the supervisor program in cargo's folder.
fn supervisor_program() -> PathBuf {
    // The test is `build/PACKAGE/HASH/out/NAME` in that folder.
    let test = std::env::current_exe().unwrap();
    let program = test.ancestors().nth(5).unwrap().join(sched_supervisor::PROGRAM);
    assert!(
        program.exists(),
        "{} is missing; run `cargo build -p sched-supervisor`",
        program.display()
    );
    program
}

/// Creates a named pipe that the user of any namespace can open.
pub(crate) fn create_fifo(path: &Path) {
    rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, 0o600.into(), 0)
        .unwrap();
    rustix::fs::chmod(path, 0o666.into()).unwrap();
}

/// Keeps paused time from running ahead of real processes, until the result is dropped.
pub(crate) fn hold_time() -> std::sync::mpsc::Sender<()> {
    let (hold, released) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || released.recv());
    hold
}

/// Clocks that follow tokio's, paused or not. They are ahead of the machine's, so that no lease
/// expires in a supervisor.
pub(crate) fn clock() -> WorkerClock {
    let start = Instant::now();
    let ahead = sched_supervisor::time_since_boot() + Duration::from_secs(1000);
    let boot = move || ahead + start.elapsed();
    let wall =
        move || Timestamp::from_millis(1_700_000_000_000 + start.elapsed().as_millis() as i64);
    WorkerClock::new(boot, wall)
}

pub(crate) fn token(index: u64) -> AttemptToken {
    AttemptToken { index, position: 0 }
}

/// A journal that writes at once: paused time would run ahead of a thread.
pub(crate) fn inline_journal_options() -> JournalOptions {
    JournalOptions { inline: true, ..JournalOptions::default() }
}

/// Run `n` of task 7 under token `n`.
pub(crate) fn assignment(n: u64, action: Action) -> Assignment {
    Assignment {
        run: RunId::new(TaskId(7), n),
        token: token(n),
        namespace: "default".into(),
        task_name: None,
        scheduled_at: Timestamp::from_millis(1_699_999_999_123),
        attempt_number: 1,
        action,
        time_limit: None,
        params: Vec::new(),
        inputs: Default::default(),
        follows: None,
        delivery: DeliveryGuarantee::AtLeastOnce,
        lease: Duration::from_secs(10),
        reattach_only: false,
        key: None,
        steps: Default::default(),
        last_result: Vec::new(),
        rules: NamespaceRules { users: AllowList::ANY, ..NamespaceRules::default() },
        secrets: Secrets::default(),
        try_number: 1,
        trace: None,
        worker: None,
    }
}

pub(crate) fn sample(n: u64, duration: Duration) -> Assignment {
    assignment(
        n,
        Action::Sample(SampleAction {
            succeed: true,
            duration_ms: duration.as_millis() as u64,
            ..SampleAction::default()
        }),
    )
}

pub(crate) fn command(argv: &[&str]) -> Action {
    Action::Command(CommandAction {
        argv: argv.iter().map(|arg| (*arg).to_owned()).collect(),
        ..CommandAction::default()
    })
}

pub(crate) fn shell_assignment(n: u64, script: &str) -> Assignment {
    assignment(n, command(&["/bin/sh", "-c", script]))
}

pub(crate) fn secret(name: &str, prefix: &str) -> SecretRef {
    SecretRef { name: name.to_owned(), prefix: prefix.to_owned() }
}

pub(crate) fn secrets(values: &[(&str, &'static str)]) -> Secrets {
    let pairs = values.iter().map(|&(name, value)| (name.to_owned(), value.into()));
    pairs.collect()
}

pub(crate) fn failure(reason: &str) -> Verdict {
    Verdict::Failure { reason: reason.into() }
}

/// Returns the reason of a failure. Any other verdict panics, with `context`.
#[track_caller]
pub(crate) fn expect_failure(verdict: Verdict, context: &str) -> String {
    match verdict {
        Verdict::Failure { reason } => reason,
        other => panic!("{context}: {other:?}"),
    }
}

/// Reads one HTTP request. Returns its head and its body, or `None` if the stream ends first.
pub(crate) async fn read_http_request(
    stream: &mut (impl AsyncRead + Unpin),
) -> Option<(String, Vec<u8>)> {
    let mut bytes = Vec::new();
    loop {
        if let Some(end) = bytes.windows(4).position(|part| part == b"\r\n\r\n") {
            let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
            let lowercase = head.to_lowercase();
            let length = lowercase.lines().find_map(|line| line.strip_prefix("content-length: "));
            let length: usize = length.map_or(0, |length| length.parse().unwrap());
            if bytes.len() >= end + 4 + length {
                return Some((head, bytes.split_off(end + 4)));
            }
        }
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    }
}

pub(crate) fn store(dir: &Path, limits: OutputLimits) -> Arc<OutputStore> {
    OutputStore::open(dir.join("output"), limits, clock()).unwrap()
}

/// A place to run single attempts.
pub(crate) struct RunnerHarness {
    pub(crate) dir: TempDir,
    pub(crate) runner: Arc<AttemptRunner>,
}

impl RunnerHarness {
    pub(crate) fn new() -> Self {
        Self::with_limits(OutputLimits::default(), GRACE)
    }

    pub(crate) fn with_mail(mail: MailOptions) -> Self {
        Self::set_up(OutputLimits::default(), GRACE, mail, EngineChoice::None)
    }

    pub(crate) fn with_limits(limits: OutputLimits, grace: Duration) -> Self {
        Self::set_up(limits, grace, MailOptions::default(), EngineChoice::None)
    }

    /// Runs containers on the engine with this socket.
    pub(crate) fn with_engine(socket: &Path) -> Self {
        let engine = EngineChoice::Socket(socket.to_owned());
        Self::set_up(OutputLimits::default(), GRACE, MailOptions::default(), engine)
    }

    fn set_up(
        limits: OutputLimits,
        grace: Duration,
        mail: MailOptions,
        engine: EngineChoice,
    ) -> Self {
        sched_trust::install_crypto_provider();

        let dir = tempfile::tempdir().unwrap();
        let surroundings = BaseEnvironment { path: "/usr/bin:/bin".into(), lang: "C".into() };
        let users = CommandUsers::in_folder(dir.path(), "/nowhere/x", "me");
        let attempt_files = Arc::new(AttemptFileStore::open(dir.path(), dir.path()).unwrap());
        let (_, cluster) = watch::channel("c1".to_owned());
        let supervisors = |program: PathBuf| {
            SupervisorManager::new(program, dir.path(), grace, ProcessContainment::default())
                .unwrap()
        };

        let executors = Executors {
            machine: None,
            command: CommandExecutor::new(
                surroundings,
                users,
                supervisors(supervisor_program()),
                attempt_files.clone(),
                clock(),
            ),
            http: HttpExecutor::new(clock(), cluster.clone()),
            mail: MailExecutor::new(mail, clock()),
            container: ContainerExecutor {
                engine,
                attempt_files: attempt_files.clone(),
                // Only the executor calls the engine, so that tests can count the calls.
                supervisors: supervisors("/bin/true".into()),
                cluster: cluster.clone(),
                clock: clock(),
            },
            kubernetes: KubernetesExecutor::new(OwnerRules::default(), cluster),
            node_tasks: None,
        };

        let runner = AttemptRunner {
            executors,
            output: store(dir.path(), limits),
            clock: clock(),
            grace,
            rules: OwnerRules::default(),
            attempt_files,
            tracer: Tracer::default(),
        };
        Self { dir, runner: Arc::new(runner) }
    }

    pub(crate) async fn run(&self, assignment: &Assignment) -> RunResult {
        self.runner.run(assignment, &StopRequester::new()).await.unwrap()
    }

    /// Runs an assignment in the background.
    pub(crate) fn spawn(
        &self,
        assignment: Assignment,
        stopper: StopRequester,
    ) -> JoinHandle<RunResult> {
        let runner = self.runner.clone();
        tokio::spawn(async move { runner.run(&assignment, &stopper).await.unwrap() })
    }

    pub(crate) async fn shell(&self, script: &str) -> RunResult {
        self.run(&shell_assignment(1, script)).await
    }

    /// Reads the output of run `n` from the files, from `offset`, waiting for it while it runs.
    pub(crate) async fn output(&self, n: u64, offset: u64) -> Vec<u8> {
        let run = RunId::new(TaskId(7), n);
        let wait = Duration::from_secs(30);
        let piece = self.runner.output.read(run, 1, offset, 0, wait).await;
        piece.unwrap().data.to_vec()
    }
}

/// A stream that a worker has opened to the leader played by the test.
pub(crate) struct Stream {
    pub(crate) address: String,
    pub(crate) hello: pb::Hello,
    pub(crate) tx: mpsc::Sender<Result<pb::ToWorker, String>>,
    pub(crate) rx: mpsc::Receiver<pb::FromWorker>,
    /// The heartbeats seen by [`reports`](Self::next_reports), not acknowledged.
    pub(crate) heartbeats: Vec<u64>,
    /// Acknowledge heartbeats as they come.
    pub(crate) confirm: bool,
}

struct Network(mpsc::Sender<Stream>);

struct FakeConnection(String, mpsc::Sender<Stream>);

impl Dialer for Network {
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>> {
        let dialed = FakeConnection(address.to_owned(), self.0.clone());
        async move {
            match dialed.0.as_str() {
                "nobody:1" => Err("connection refused".to_owned()),
                _ => Ok(Box::new(dialed) as Box<dyn Connection>),
            }
        }
        .boxed()
    }
}

impl Connection for FakeConnection {
    fn open(
        self: Box<Self>,
        hello: pb::FromWorker,
    ) -> BoxFuture<'static, Result<OpenLeaderStream, String>> {
        async move {
            let (to_leader, from_worker) = mpsc::channel(2);
            let (to_worker, from_leader) = mpsc::channel(64);
            let stream = Stream {
                address: self.0,
                hello: hello.hello.ok_or("no hello")?,
                tx: to_worker,
                rx: from_worker,
                heartbeats: Vec::new(),
                confirm: true,
            };
            self.1.send(stream).await.map_err(|e| e.to_string())?;
            Ok(OpenLeaderStream { tx: to_leader, rx: ReceiverStream::new(from_leader).boxed() })
        }
        .boxed()
    }
}

pub(crate) fn worker_options(
    slots: u32,
    dir: &Path,
    nodes: watch::Receiver<Vec<String>>,
) -> WorkerOptions {
    WorkerOptions {
        name: "w".into(),
        slots,
        labels: Default::default(),
        node: None,
        dir: dir.to_owned(),
        nodes,
        clock: clock(),
        supervisor: supervisor_program(),
        containment: ProcessContainment::default(),
        mail: MailOptions::default(),
        tasks: TaskOptions::default(),
        tracer: Tracer::default(),
        node_tasks: None,
        dedicated: false,
        temporary: false,
        machine: None,
    }
}

/// A worker whose leader is the test.
pub(crate) struct WorkerHarness {
    pub(crate) worker: WorkerHandle,
    pub(crate) leader: watch::Sender<Vec<String>>,
    streams: mpsc::Receiver<Stream>,
    pub(crate) dir: TempDir,
}

impl WorkerHarness {
    pub(crate) fn new(slots: u32) -> Self {
        Self::in_folder(slots, tempfile::tempdir().unwrap(), inline_journal_options())
    }

    /// Starts a worker and welcomes its first stream.
    pub(crate) async fn connect(slots: u32) -> (Self, Stream) {
        let mut play = Self::new(slots);
        let stream = play.accept_and_welcome().await;
        (play, stream)
    }

    pub(crate) fn in_folder(slots: u32, dir: TempDir, journal: JournalOptions) -> Self {
        sched_trust::install_crypto_provider();
        let (leader, follows) = watch::channel(vec!["a:1".to_owned()]);
        let mut options = worker_options(slots, dir.path(), follows);
        options.labels.insert("zone".to_owned(), "x".to_owned());
        let (tx, streams) = mpsc::channel(16);
        let worker = start(options, Arc::new(Network(tx)), None, journal).unwrap();
        Self { worker, leader, streams, dir }
    }

    /// Kills the worker as a crash of its process would, and returns its folder.
    pub(crate) async fn crash(self) -> TempDir {
        let mut status = self.worker.status();
        drop(self.worker);
        // The last sender ends with the journal.
        while status.changed().await.is_ok() {}
        self.dir
    }

    /// The next stream that the worker opens.
    pub(crate) async fn next_stream(&mut self) -> Stream {
        self.streams.recv().await.unwrap()
    }

    /// Names another leader and returns the stream that the worker opens to it.
    pub(crate) async fn switch_leader(&mut self, address: &str) -> Stream {
        self.leader.send_replace(vec![address.to_owned()]);
        loop {
            let stream = self.next_stream().await;
            if stream.address == address {
                return stream;
            }
        }
    }

    /// The next stream, welcomed. Every held attempt continues.
    pub(crate) async fn accept_and_welcome(&mut self) -> Stream {
        let stream = self.next_stream().await;
        stream.welcome(pb::ToWorker::default()).await;
        stream
    }

    /// Sends a run to an idle worker and waits until it runs.
    pub(crate) async fn start_run(&self, stream: &Stream, assignment: &Assignment) {
        stream.send_run(assignment).await;
        self.wait_for_status(|s| s.engine.running == 1).await;
    }

    /// Waits for a status.
    pub(crate) async fn wait_for_status(
        &self,
        what: impl FnMut(&WorkerStatus) -> bool,
    ) -> WorkerStatus {
        self.worker.status().wait_for(what).await.unwrap().clone()
    }
}

/// What a worker reports about an attempt.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum WorkerReport {
    Completed(u64, pb::Verdict),
    Nack(u64, String),
    WantsGrant(u64),
    Goodbye { empty: bool },
    Output(pb::OutputChunk),
}

pub(crate) fn succeeded(n: u64) -> WorkerReport {
    WorkerReport::Completed(n, pb::Verdict::Success)
}

pub(crate) fn cancelled(n: u64) -> WorkerReport {
    WorkerReport::Completed(n, pb::Verdict::Cancelled)
}

pub(crate) fn abandoned(n: u64) -> WorkerReport {
    WorkerReport::Completed(n, pb::Verdict::Abandoned)
}

pub(crate) fn nack(n: u64, reason: &str) -> WorkerReport {
    WorkerReport::Nack(n, reason.to_owned())
}

/// Returns a message to a worker with only the fields that `edit` sets.
pub(crate) fn message_with(edit: impl FnOnce(&mut pb::ToWorker)) -> pb::ToWorker {
    let mut message = pb::ToWorker::default();
    edit(&mut message);
    message
}

impl Stream {
    pub(crate) async fn send(&self, message: pb::ToWorker) {
        self.tx.send(Ok(message)).await.unwrap();
    }

    /// Answers Hello. `said` says what becomes of held attempts.
    pub(crate) async fn welcome(&self, said: pb::ToWorker) {
        let welcome = pb::Welcome {
            session: Some(pb::Token { index: 3, position: 0 }),
            term: 1,
            lease_ms: 10_000,
            heartbeat_ms: 2_000,
            cluster: String::new(),
        };
        self.send(pb::ToWorker { welcome: Some(welcome), ..said }).await;
    }

    /// Returns the numbers of the attempts that Hello named.
    pub(crate) fn held(&self) -> Vec<u64> {
        let held = self.hello.held.iter().filter_map(|attempt| Some(attempt.token?.index));
        held.collect()
    }

    pub(crate) async fn send_run(&self, assignment: &Assignment) {
        self.send_runs(std::slice::from_ref(assignment)).await;
    }

    pub(crate) async fn send_runs(&self, assignments: &[Assignment]) {
        let runs = assignments.iter().map(assignment_to_wire).collect();
        self.send(message_with(|m| m.runs = runs)).await;
    }

    pub(crate) async fn kill(&self, n: u64) {
        self.send(message_with(|m| m.kills = vec![attempt(n)])).await;
    }

    pub(crate) async fn grant(&self, n: u64) {
        self.send(message_with(|m| m.granted = vec![attempt(n)])).await;
    }

    pub(crate) async fn send_recorded(&self, n: u64) {
        self.send(message_with(|m| m.recorded = vec![attempt(n)])).await;
    }

    pub(crate) async fn acknowledge(&self, seq: u64) {
        let message = message_with(|m| m.heartbeat_ack = Some(pb::HeartbeatAck { seq }));
        // The worker may have left the stream meanwhile.
        let _ = self.tx.send(Ok(message)).await;
    }

    /// Waits for a batch that says more than a heartbeat; `None` when the worker has ended the
    /// stream.
    pub(crate) async fn next_reports(&mut self) -> Option<Vec<WorkerReport>> {
        loop {
            let batch = self.rx.recv().await?;
            if let Some(heartbeat) = &batch.heartbeat {
                self.heartbeats.push(heartbeat.seq);
                if self.confirm {
                    self.acknowledge(heartbeat.seq).await;
                }
            }
            let said = reports_from_batch(batch);
            if !said.is_empty() {
                return Some(said);
            }
        }
    }

    /// Waits for so many reports, in however many batches.
    pub(crate) async fn collect_reports(&mut self, count: usize) -> Vec<WorkerReport> {
        let mut all = Vec::new();
        while all.len() < count {
            all.extend(self.next_reports().await.unwrap());
        }
        all.sort_by_key(|said| format!("{said:?}"));
        all
    }

    /// Waits for exactly one report.
    pub(crate) async fn next_report(&mut self) -> WorkerReport {
        let mut said = self.next_reports().await.unwrap();
        assert_eq!(said.len(), 1, "{said:?}");
        said.remove(0)
    }
}

pub(crate) fn attempt(n: u64) -> pb::Attempt {
    attempt_to_wire(RunId::new(TaskId(7), n), token(n))
}

fn reports_from_batch(batch: pb::FromWorker) -> Vec<WorkerReport> {
    let index = |attempt: Option<pb::Attempt>| attempt.unwrap().token.unwrap().index;
    let mut said = Vec::new();
    for request in batch.grant_requests {
        said.push(WorkerReport::WantsGrant(index(Some(request))));
    }
    for completed in batch.completed {
        said.push(WorkerReport::Completed(
            index(completed.attempt),
            completed.result.unwrap().verdict(),
        ));
    }
    for nack in batch.nacks {
        said.push(WorkerReport::Nack(index(nack.attempt), nack.reason));
    }
    said.extend(batch.output.into_iter().map(WorkerReport::Output));
    said.extend(batch.goodbye.map(|goodbye| WorkerReport::Goodbye { empty: goodbye.empty }));
    said
}
