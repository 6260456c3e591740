//! Stands between a worker and its container engine, and spoils single exchanges.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How much later an answer arrives: after the end of a short job.
const RESPONSE_DELAY: Duration = Duration::from_secs(4);
/// Time for an expected request.
const REQUEST_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// More than a worker sends.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// What happens to an exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// The engine does what it is asked, and the answer is lost.
    Lost,
    /// The answer is late.
    Late,
    /// The engine gets the request twice, and the second answer arrives.
    Twice,
    /// The request waits until the test lets it go on.
    Held,
}

/// The proxy. It ends when it is dropped.
pub(crate) struct Proxy {
    /// Where it listens.
    pub(crate) socket: PathBuf,
    plan: Arc<Plan>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Plan {
    /// A part of the first line of a request, and what happens to the next one that has it.
    next: Mutex<Option<(&'static str, Fault)>>,
    arrived: Notify,
    released: Notify,
}

impl Proxy {
    /// Listens at `socket` for the engine at another one.
    pub(crate) fn start(socket: PathBuf, engine: PathBuf) -> Result<Self> {
        let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
        let plan = Arc::new(Plan::default());
        let shared = plan.clone();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let plan = shared.clone();
                let engine = engine.clone();
                // Errors are those of clients that have gone, or of the engine, and then the client
                // sees them.
                tokio::spawn(async move { exchange(client, &engine, &plan).await });
            }
        });
        Ok(Self { socket, plan, task })
    }

    /// Spoils the next exchange whose first line contains `part`.
    pub(crate) fn inject_fault(&self, part: &'static str, fault: Fault) {
        *self.plan.next.lock() = Some((part, fault));
    }

    /// Waits until a request is held.
    pub(crate) async fn wait_for_held_request(&self) -> Result<()> {
        timeout(REQUEST_WAIT_TIMEOUT, self.plan.arrived.notified())
            .await
            .context("no request to hold")
    }

    /// Lets the request that is held go on.
    pub(crate) fn release(&self) {
        self.plan.released.notify_one();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Plan {
    fn take_fault(&self, line: &str) -> Option<Fault> {
        let mut next = self.next.lock();
        let (_, fault) = next.take_if(|(part, _)| line.contains(*part))?;
        Some(fault)
    }
}

/// Passes on one request and its answer. The engine closes the connection then, so that each
/// request has one of its own.
async fn exchange(mut client: UnixStream, engine: &Path, plan: &Plan) -> io::Result<()> {
    let request = read_request(&mut client).await?;
    let end = request.iter().position(|byte| *byte == b'\n').ok_or(ErrorKind::InvalidData)?;
    let (line, rest) = request.split_at(end + 1);
    let fault = plan.take_fault(&String::from_utf8_lossy(line));
    let request = [line, b"Connection: close\r\n", rest].concat();
    if fault == Some(Fault::Held) {
        plan.arrived.notify_one();
        plan.released.notified().await;
    }
    if fault == Some(Fault::Twice) {
        let mut first = UnixStream::connect(engine).await?;
        first.write_all(&request).await?;
        copy(&mut first, &mut sink()).await?;
    }
    let mut stream = UnixStream::connect(engine).await?;
    stream.write_all(&request).await?;
    if fault == Some(Fault::Lost) {
        return copy(&mut stream, &mut sink()).await.map(drop);
    }
    if fault == Some(Fault::Late) {
        sleep(RESPONSE_DELAY).await;
    }
    copy(&mut stream, &mut client).await.map(drop)
}

async fn read_request(client: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut request = Vec::new();
    loop {
        if let Some(end) = request.windows(4).position(|part| part == b"\r\n\r\n") {
            let head = String::from_utf8_lossy(&request[..end]).to_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
            let length: usize = length.and_then(|length| length.trim().parse().ok()).unwrap_or(0);
            if request.len() >= end + 4 + length {
                return Ok(request);
            }
        }
        if request.len() > REQUEST_BYTES_MAX || client.read_buf(&mut request).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
}
