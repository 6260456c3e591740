//! A worker that sends what a test tells it to.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use sched_proto::convert::worker::PROTOCOL_VERSION;
use sched_proto::worker as pb;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_trust::Token;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::Node;

/// Timeout for an answer of the leader.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause between two heartbeats. It is that of a real worker.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The stream of such a worker. Dropping it ends the stream.
#[derive(Debug)]
pub struct FakeWorker {
    tx: mpsc::Sender<pb::FromWorker>,
    rx: Streaming<pb::ToWorker>,
}

/// Returns the first message of a worker.
pub fn hello(worker: &str, journal: u64, records: u64, openings: &[u64]) -> pb::Hello {
    pb::Hello {
        protocol_version: PROTOCOL_VERSION,
        worker: worker.to_owned(),
        journal_high: 1,
        journal_low: journal,
        journal_position: Some(pb::JournalPosition { length: records, head: vec![7; 16].into() }),
        slots: 1,
        labels: [("impostor".to_owned(), worker.to_owned())].into(),
        openings: openings.to_vec(),
        ..Default::default()
    }
}

impl FakeWorker {
    /// Opens the stream.
    ///
    /// # Errors
    /// The node does not answer, or refuses the token.
    pub async fn connect(node: &Node, token: &Token, hello: pb::Hello) -> Result<Self> {
        let (tx, rx) = mpsc::channel(16);
        let first = pb::FromWorker { hello: Some(hello), ..Default::default() };
        tx.send(first).await?;
        let mut client = WorkerGatewayClient::new(node.dial(token)?);
        let rx = client.connect(ReceiverStream::new(rx)).await?.into_inner();
        Ok(Self { tx, rx })
    }

    /// Opens the stream, waits until the leader accepts the worker, and keeps the session alive
    /// with heartbeats, however long the test takes.
    ///
    /// # Errors
    /// As [`FakeWorker::connect`], or the leader refuses the worker.
    pub async fn open_session(node: &Node, token: &Token, hello: pb::Hello) -> Result<Self> {
        let worker = Self::open_silent_session(node, token, hello).await?;
        worker.start_heartbeats();
        Ok(worker)
    }

    /// Opens a session without heartbeats, so its lease expires.
    ///
    /// # Errors
    /// As [`FakeWorker::open_session`].
    pub async fn open_silent_session(node: &Node, token: &Token, hello: pb::Hello) -> Result<Self> {
        let mut worker = Self::connect(node, token, hello).await?;
        worker.wait_for_message("welcome", |message| message.welcome.is_some()).await?;
        Ok(worker)
    }

    /// Sends heartbeats until the stream ends.
    fn start_heartbeats(&self) {
        // A strong handle would keep the stream open after the worker is dropped.
        let weak_tx = self.tx.downgrade();

        tokio::spawn(async move {
            for seq in 1.. {
                sleep(HEARTBEAT_INTERVAL).await;
                let Some(tx) = weak_tx.upgrade() else { return };

                let batch = pb::FromWorker {
                    heartbeat: Some(pb::Heartbeat { seq, ..Default::default() }),
                    ..Default::default()
                };
                if tx.send(batch).await.is_err() {
                    return;
                }
            }
        });
    }

    /// Waits for a message.
    ///
    /// # Errors
    /// The stream ends before it, with the reason that the leader gives.
    pub async fn wait_for_message(
        &mut self,
        what: &str,
        is_it: impl Fn(&pb::ToWorker) -> bool,
    ) -> Result<pb::ToWorker> {
        let heard = timeout(REPLY_TIMEOUT, async {
            while let Some(message) = self.rx.message().await? {
                if is_it(&message) {
                    return Ok(message);
                }
            }
            bail!("the stream ended")
        });
        heard.await.with_context(|| format!("waiting for {what}"))?
    }

    /// Returns the reason of the rejection that ends the stream, and whether a new journal is
    /// requested.
    ///
    /// # Errors
    /// The worker is not refused.
    pub async fn wait_for_refusal(&mut self) -> Result<(String, bool)> {
        let message =
            self.wait_for_message("a refusal", |message| message.refused.is_some()).await?;
        let refused = message.refused.unwrap_or_default();
        Ok((refused.reason, refused.new_journal))
    }

    /// Returns the attempts whose reports the leader has answered.
    ///
    /// # Errors
    /// There is no answer.
    pub async fn wait_for_recorded_attempts(&mut self) -> Result<Vec<pb::Attempt>> {
        let message =
            self.wait_for_message("a record", |message| !message.recorded.is_empty()).await?;
        Ok(message.recorded)
    }

    /// Says that it holds nothing and leaves. Returns when the leader has closed the session.
    ///
    /// # Errors
    /// The leader does not end the stream.
    pub async fn leave(mut self) -> Result<()> {
        let goodbye = pb::Goodbye { empty: true, ..Default::default() };
        let batch = pb::FromWorker { goodbye: Some(goodbye), ..Default::default() };
        self.tx.send(batch).await?;
        self.wait_for_refusal().await.map(drop)
    }

    /// Waits for a run, and returns its attempt.
    ///
    /// # Errors
    /// The stream ends before it.
    pub async fn wait_for_attempt(&mut self) -> Result<pb::Attempt> {
        let message = self.wait_for_message("a run", |message| !message.runs.is_empty()).await?;
        message.runs[0].attempt.context("a run without an attempt")
    }

    /// Reports that an attempt has succeeded.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn complete(&self, attempt: pb::Attempt) -> Result<()> {
        let result = pb::Result { verdict: pb::Verdict::Success.into(), ..Default::default() };
        let completed = pb::Completed { attempt: Some(attempt), result: Some(result) };
        let batch = pb::FromWorker { completed: vec![completed], ..Default::default() };
        Ok(self.tx.send(batch).await?)
    }
}
