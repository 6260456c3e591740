//! A fake leader that lets a test control the leader's side of each worker stream.

use std::net::SocketAddr;
use std::time::Duration;

use sched_core::ids::{AttemptToken, RunId};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker::worker_gateway_server::{WorkerGateway, WorkerGatewayServer};
use sched_proto::worker::{self as pb, FromWorker, ToWorker};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Timeout for every wait in this module. A passing test never reaches it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A fake leader that workers connect to. Its server stops when this value is dropped.
#[derive(Debug)]
pub struct FakeLeader {
    address: SocketAddr,
    streams: mpsc::Receiver<WorkerStream>,
    server: tokio::task::JoinHandle<()>,
}

/// The leader's side of one worker's stream. The stream closes when this value is dropped.
#[derive(Debug)]
pub struct WorkerStream {
    /// The worker's first message.
    pub hello: pb::Hello,
    inbound: Streaming<FromWorker>,
    outbound: mpsc::Sender<Result<ToWorker, Status>>,
    /// Whether heartbeats are acknowledged automatically when they are read.
    pub acknowledges: bool,
}

impl FakeLeader {
    /// Starts a fake leader on the loopback interface.
    ///
    /// # Panics
    ///
    /// Panics if it cannot listen on a loopback port.
    pub async fn start() -> Self {
        let listener =
            TcpListener::bind("127.0.0.1:0").await.expect("a port on the loopback device");
        let address = listener.local_addr().expect("the address just bound");

        let (tx, streams) = mpsc::channel(16);
        let server = tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(WorkerGatewayServer::new(Gateway { tx }))
                .serve_with_incoming(super::accept_tls_connections(listener))
                .await
                .expect("the server ends only with its task");
        });

        Self { address, streams, server }
    }

    /// Returns the fake leader's address as `host:port`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Waits for a worker to dial, and reads its Hello.
    ///
    /// # Panics
    ///
    /// Panics if no worker connects before the timeout.
    pub async fn accept(&mut self) -> WorkerStream {
        let stream = timeout(WAIT_TIMEOUT, self.streams.recv()).await;
        stream.expect("a worker dials in time").expect("the server runs")
    }

    /// Waits for a worker to connect, and sends it a `Welcome` with this lease. The worker keeps
    /// all its current attempts.
    ///
    /// # Panics
    ///
    /// Panics if no worker connects before the timeout.
    pub async fn accept_and_welcome_worker(&mut self, lease: Duration) -> WorkerStream {
        let stream = self.accept().await;

        let lease_ms = u32::try_from(lease.as_millis()).unwrap_or(u32::MAX);
        let welcome = pb::Welcome {
            session: Some(pb::Token { index: 1, position: 0 }),
            term: 1,
            lease_ms,
            heartbeat_ms: lease_ms / 10,
            cluster: String::new(),
        };
        stream.send(ToWorker { welcome: Some(welcome), ..ToWorker::default() }).await;

        stream
    }
}

impl Drop for FakeLeader {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl WorkerStream {
    /// Sends a message to the worker. If the worker has disconnected, the message is dropped
    /// silently.
    pub async fn send(&self, message: ToWorker) {
        let _ = self.outbound.send(Ok(message)).await;
    }

    /// Sends runs.
    pub async fn send_runs(&self, runs: Vec<pb::Run>) {
        self.send(ToWorker { runs, ..ToWorker::default() }).await;
    }

    /// Notifies the worker that the end of an attempt is recorded.
    pub async fn send_result_recorded(&self, run: RunId, token: AttemptToken) {
        let recorded = vec![attempt_to_wire(run, token)];
        self.send(ToWorker { recorded, ..ToWorker::default() }).await;
    }

    /// Tells the worker to end an attempt.
    pub async fn kill(&self, run: RunId, token: AttemptToken) {
        let kills = vec![attempt_to_wire(run, token)];
        self.send(ToWorker { kills, ..ToWorker::default() }).await;
    }

    /// Waits for the worker's next message that contains more than a heartbeat. Returns `None` if
    /// the worker has closed the stream.
    ///
    /// # Panics
    ///
    /// Panics if no such message arrives before the timeout.
    pub async fn next_non_heartbeat_batch(&mut self) -> Option<FromWorker> {
        let next = async {
            loop {
                let Ok(Some(mut batch)) = self.inbound.message().await else {
                    return None;
                };

                let heartbeat = batch.heartbeat.take();
                if self.acknowledges
                    && let Some(pb::Heartbeat { seq, .. }) = heartbeat
                {
                    let heartbeat_ack = Some(pb::HeartbeatAck { seq });
                    self.send(ToWorker { heartbeat_ack, ..ToWorker::default() }).await;
                }

                if batch != FromWorker::default() {
                    return Some(batch);
                }
            }
        };

        timeout(WAIT_TIMEOUT, next).await.expect("the worker says something in time")
    }

    /// Waits for the report of an attempt that ended.
    ///
    /// # Panics
    ///
    /// Panics if the worker closes the stream, or if no message arrives before the timeout.
    pub async fn wait_for_completion_report(&mut self) -> pb::Completed {
        loop {
            let mut batch = self.next_non_heartbeat_batch().await.expect("the stream goes on");
            if let Some(completed) = batch.completed.pop() {
                return completed;
            }
        }
    }
}

struct Gateway {
    tx: mpsc::Sender<WorkerStream>,
}

#[tonic::async_trait]
impl WorkerGateway for Gateway {
    type ConnectStream = ReceiverStream<Result<ToWorker, Status>>;

    async fn poll(&self, _: Request<pb::PollRequest>) -> Result<Response<pb::PollReply>, Status> {
        Err(Status::unimplemented("workers in Rust use the stream"))
    }

    async fn connect(
        &self,
        request: Request<Streaming<FromWorker>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let mut inbound = request.into_inner();
        let (outbound, rx) = mpsc::channel(64);
        let tx = self.tx.clone();

        tokio::spawn(async move {
            let Ok(Some(FromWorker { hello: Some(hello), .. })) = inbound.message().await else {
                return;
            };

            let stream = WorkerStream { hello, inbound, outbound, acknowledges: true };
            // Ignore a send error, because the test may have finished already.
            let _ = tx.send(stream).await;
        });

        Ok(Response::new(ReceiverStream::new(rx)))
    }
}
