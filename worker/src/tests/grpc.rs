//! The worker over a real connection: a small leader behind a real port.

use std::time::Duration;

use sched_fake::{accept_tls_connections, credentials};
use sched_proto::worker as pb;
use sched_proto::worker::worker_gateway_server::{WorkerGateway, WorkerGatewayServer};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::support::{
    assignment, command, create_fifo, message_with, sample, shell_assignment, worker_options,
};
use crate::wire::assignment_to_wire;
use crate::{Worker, WorkerHandle};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A stream that the server has taken.
struct AcceptedStream {
    rx: Streaming<pb::FromWorker>,
    tx: mpsc::Sender<Result<pb::ToWorker, Status>>,
}

impl AcceptedStream {
    async fn send(&mut self, message: pb::ToWorker) {
        self.tx.send(Ok(message)).await.unwrap();
    }

    async fn send_runs(&mut self, runs: Vec<pb::Run>) {
        self.send(message_with(|m| m.runs = runs)).await;
    }

    async fn send_recorded(&mut self, recorded: Vec<pb::Attempt>) {
        self.send(message_with(|m| m.recorded = recorded)).await;
    }
}

struct Gateway(mpsc::Sender<AcceptedStream>);

#[tonic::async_trait]
impl WorkerGateway for Gateway {
    type ConnectStream = ReceiverStream<Result<pb::ToWorker, Status>>;

    async fn poll(&self, _: Request<pb::PollRequest>) -> Result<Response<pb::PollReply>, Status> {
        Err(Status::unimplemented("workers in Rust use the stream"))
    }

    async fn connect(
        &self,
        request: Request<Streaming<pb::FromWorker>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let (tx, rx) = mpsc::channel(16);
        let taken = AcceptedStream { rx: request.into_inner(), tx };
        self.0.send(taken).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(rx)))
    }
}

/// A server on a port of its own; it dies when it is dropped.
struct Server {
    address: String,
    taken: mpsc::Receiver<AcceptedStream>,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (tx, taken) = mpsc::channel(4);
        let server =
            tonic::transport::Server::builder().add_service(WorkerGatewayServer::new(Gateway(tx)));
        let task = tokio::spawn(async move {
            server.serve_with_incoming(accept_tls_connections(listener)).await.unwrap()
        });
        Self { address, taken, task }
    }

    /// The next stream after its Hello, welcomed.
    async fn accept_and_welcome(&mut self) -> (AcceptedStream, pb::Hello) {
        let mut taken = timeout(TIMEOUT, self.taken.recv()).await.unwrap().unwrap();
        let hello = taken.rx.message().await.unwrap().unwrap().hello.unwrap();
        let session = Some(pb::Token { index: 1, position: 0 });
        let welcome = Some(pb::Welcome {
            session,
            term: 1,
            lease_ms: 10_000,
            heartbeat_ms: 2_000,
            cluster: "c1".to_owned(),
        });
        taken.send(message_with(|m| m.welcome = welcome)).await;
        (taken, hello)
    }
}

fn worker(nodes: watch::Receiver<Vec<String>>) -> (WorkerHandle, TempDir) {
    sched_trust::install_crypto_provider();
    let dir = tempfile::tempdir().unwrap();
    let options = worker_options(100, dir.path(), nodes);
    (Worker::start(options, credentials()).unwrap(), dir)
}

/// Reads until so many completions have come.
async fn read_completions(taken: &mut AcceptedStream, count: usize) -> Vec<pb::Completed> {
    let mut all = Vec::new();
    while all.len() < count {
        let message = timeout(TIMEOUT, taken.rx.message()).await.unwrap().unwrap().unwrap();
        if let Some(heartbeat) = message.heartbeat {
            let heartbeat_ack = Some(pb::HeartbeatAck { seq: heartbeat.seq });
            taken.send(message_with(|m| m.heartbeat_ack = heartbeat_ack)).await;
        }
        all.extend(message.completed);
    }
    all
}

#[tokio::test]
async fn a_worker_follows_its_leader_to_another_port_and_loses_nothing() {
    let mut first = Server::start().await;
    let (leader, follows) = watch::channel(vec![first.address.clone()]);
    let (worker, dir) = worker(follows);
    let (mut taken, hello) = first.accept_and_welcome().await;

    let fifo = dir.path().join("go");
    create_fifo(&fifo);
    let waits = shell_assignment(2, &format!("read line < {}; echo got $line", fifo.display()));
    let runs = vec![
        assignment_to_wire(&assignment(1, command(&["/bin/echo", "hello"]))),
        assignment_to_wire(&waits),
    ];
    taken.send_runs(runs).await;

    let one = read_completions(&mut taken, 1).await.remove(0);
    assert_eq!(&one.result.unwrap().output_tail[..], b"hello\n");

    // The leader dies without having recorded the first run; the second goes on meanwhile.
    let mut second = Server::start().await;
    drop((taken, first));
    leader.send_replace(vec![second.address.clone()]);
    let (mut taken, again) = second.accept_and_welcome().await;
    assert_eq!((again.journal_high, again.journal_low), (hello.journal_high, hello.journal_low));
    assert_eq!(again.held.len(), 2);
    let one = read_completions(&mut taken, 1).await.remove(0);
    assert_eq!(one.attempt.unwrap().token.unwrap().index, 1, "told again");

    tokio::fs::write(&fifo, "word\n").await.unwrap();
    let two = read_completions(&mut taken, 1).await.remove(0);
    assert_eq!(&two.result.unwrap().output_tail[..], b"got word\n");

    let recorded = [1, 2].map(super::attempt);
    taken.send_recorded(recorded.into()).await;
    worker.status().wait_for(|status| status.engine.unrecorded == 0).await.unwrap();

    let left = tokio::spawn(async move { worker.drain(Duration::ZERO).await });
    let mut goodbyes = Vec::new();
    while let Ok(Some(message)) = taken.rx.message().await {
        goodbyes.extend(message.goodbye.map(|goodbye| goodbye.empty));
    }
    drop(taken);
    left.await.unwrap();
    assert!(goodbyes.ends_with(&[true]), "{goodbyes:?}");
}

// Tier: ci.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_runs_pass_through_one_stream() {
    let mut server = Server::start().await;
    let (_leader, follows) = watch::channel(vec![server.address.clone()]);
    let (_worker, _dir) = worker(follows);
    let (mut taken, _) = server.accept_and_welcome().await;

    let begin = std::time::Instant::now();
    let mut next = 1;
    // As many as there are slots, then as many as have ended, as a leader does.
    let mut free = 100;
    let mut done = 0;
    while done < 20_000 {
        let runs: Vec<_> =
            (next..next + free).map(|n| assignment_to_wire(&sample(n, Duration::ZERO))).collect();
        next += free;
        taken.send_runs(runs).await;
        let ended = read_completions(&mut taken, 1).await;
        let recorded = ended.iter().filter_map(|completed| completed.attempt).collect();
        taken.send_recorded(recorded).await;
        free = ended.len() as u64;
        done += ended.len();
    }

    println!("{:.0} runs a second", f64::from(done as u32) / begin.elapsed().as_secs_f64());
}
