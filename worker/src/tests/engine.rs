//! A container engine with room for one container.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};

use super::support::read_http_request;

/// Exit code of the container.
pub(crate) const EXIT_CODE: i32 = 3;

#[derive(Default)]
struct State {
    /// How it was created.
    container: Option<Value>,
    starts: usize,
    stops: usize,
    /// The answer to the next call whose path contains this is lost.
    lost: Option<&'static str>,
}

/// The engine. It answers as long as the test runs.
pub(crate) struct FakeEngine {
    pub(crate) socket: PathBuf,
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    started: Notify,
    followed: Notify,
    /// Whether the container has ended.
    ended: watch::Sender<bool>,
}

impl FakeEngine {
    /// Starts an engine whose container ends by itself if `ends`.
    pub(crate) fn start(folder: &Path, ends: bool) -> Self {
        let socket = folder.join("engine.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            started: Notify::new(),
            followed: Notify::new(),
            ended: watch::Sender::new(ends),
        });
        let served = shared.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, served.clone()));
            }
        });
        Self { socket, shared }
    }

    pub(crate) fn drop_next_response(&self, call: &'static str) {
        self.shared.state.lock().lost = Some(call);
    }

    /// Waits until the container is started.
    pub(crate) async fn wait_for_start(&self) {
        self.shared.started.notified().await;
    }

    /// Waits until a client follows the container's log.
    pub(crate) async fn wait_for_follower(&self) {
        self.shared.followed.notified().await;
    }

    pub(crate) fn end_container(&self) {
        self.shared.ended.send_replace(true);
    }

    /// Returns how often the container was started and stopped.
    pub(crate) fn start_and_stop_counts(&self) -> (usize, usize) {
        let state = self.shared.state.lock();
        (state.starts, state.stops)
    }

    pub(crate) fn has_container(&self) -> bool {
        self.shared.state.lock().container.is_some()
    }
}

/// Answers one request. The client needs a new connection for the next one.
async fn serve(mut stream: UnixStream, shared: Arc<Shared>) {
    let Some((head, body)) = read_http_request(&mut stream).await else {
        return;
    };

    let line = head.lines().next().unwrap();
    if line.contains("follow=true") {
        shared.followed.notify_one();
    }
    if line.contains("/wait") || line.contains("follow=true") {
        // The sender is ours, so this cannot fail.
        let _ = shared.ended.subscribe().wait_for(|ended| *ended).await;
    }

    let (status, answer) = answer(line, &body, &shared);
    let is_lost = shared.state.lock().lost.take_if(|call| line.contains(*call)).is_some();
    if !is_lost {
        let length = answer.len();
        let head =
            format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
        // The client may have gone.
        let _ = stream.write_all(&[head.as_bytes(), &answer].concat()).await;
    }
}

fn answer(line: &str, body: &[u8], shared: &Shared) -> (u16, Vec<u8>) {
    let mut state = shared.state.lock();
    let text = |status: u16, value: Value| (status, value.to_string().into_bytes());
    let missing = || text(404, json!({ "message": "there is none" }));

    let (method, path) = line.split_once(' ').unwrap();
    match (method, state.container.clone()) {
        _ if path.contains("/images/") => text(200, json!({})),
        ("POST", Some(_)) if path.contains("/create") => {
            text(409, json!({ "message": "the name is in use" }))
        }
        ("POST", None) if path.contains("/create") => {
            state.container = Some(serde_json::from_slice(body).unwrap());
            text(201, json!({ "Id": "c1", "Warnings": [] }))
        }
        (_, None) => missing(),
        ("DELETE", _) => {
            state.container = None;
            (204, Vec::new())
        }
        ("POST", _) if path.contains("/start") => {
            state.starts += 1;
            shared.started.notify_one();
            (204, Vec::new())
        }
        ("POST", _) if path.contains("/stop") => {
            state.stops += 1;
            shared.ended.send_replace(true);
            (204, Vec::new())
        }
        ("POST", _) => text(200, json!({ "StatusCode": EXIT_CODE })),
        // One frame of the standard output, and at the end one of the errors.
        _ if path.contains("/logs") && !*shared.ended.borrow() => {
            (200, b"\x01\0\0\0\0\0\0\x04out\n".to_vec())
        }
        _ if path.contains("/logs") => {
            (200, b"\x01\0\0\0\0\0\0\x04out\n\x02\0\0\0\0\0\0\x04err\n".to_vec())
        }
        (_, Some(container)) => {
            let (status, at) = match (state.starts, *shared.ended.borrow()) {
                (0, _) => ("created", "0001-01-01T00:00:00Z"),
                (_, false) => ("running", "2027-01-01T00:00:00Z"),
                (_, true) => ("exited", "2027-01-01T00:00:00Z"),
            };
            let about = json!({ "Status": status, "StartedAt": at, "ExitCode": EXIT_CODE });
            let config = json!({ "Labels": container["Labels"], "Env": container["Env"] });
            text(200, json!({ "Id": "c1", "State": about, "Config": config }))
        }
    }
}
