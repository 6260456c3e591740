//! A webhook that receives notifications.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Maximum length of a body.
const BODY_BYTES_MAX: usize = 1024 * 1024;

/// A received notification.
#[derive(Clone, Debug, PartialEq)]
pub struct Notification {
    /// Identifies it, however often it is sent.
    pub key: String,
    /// Contents.
    pub body: Value,
    /// Whether the answer was a success.
    pub accepted: bool,
}

impl Notification {
    /// Returns the stages of problems that it reports, each as `EVENT ID`.
    pub fn problems(&self) -> Vec<String> {
        let problems = self.body["problems"].as_array().into_iter().flatten();
        problems
            .map(|one| {
                ["event", "problem"].map(|key| one[key].as_str().unwrap_or_default()).join(" ")
            })
            .collect()
    }
}

/// An HTTP server on the loopback interface. It can refuse notifications for a while, as a receiver
/// that is being restarted does.
#[derive(Debug)]
pub struct Hook {
    /// Address for `--notify`.
    pub url: String,
    received: watch::Receiver<Vec<Notification>>,
    accepts: watch::Sender<bool>,
    server: JoinHandle<()>,
}

impl Hook {
    /// Starts to listen, and accepts notifications.
    ///
    /// # Errors
    /// There is no free port.
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/hook", listener.local_addr()?);
        let (add, received) = watch::channel(Vec::new());
        let (accepts, accepted) = watch::channel(true);
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let accepts = *accepted.borrow();
                match handle_request(stream, accepts).await {
                    Ok(one) => add.send_modify(|all| all.push(one)),
                    Err(error) => eprintln!("webhook: {error:#}"),
                }
            }
        });
        Ok(Self { url, received, accepts, server })
    }

    /// Starts a webhook, and makes it the default channel `ops` of a cluster.
    ///
    /// # Errors
    /// There is no free port, or the cluster refuses.
    pub async fn start_as_default(cluster: &crate::Cluster) -> Result<Self> {
        let hook = Self::start().await?;
        cluster.cli_ok(&["channel", "set", "ops", &hook.url]).await?;
        cluster.cli_ok(&["config", "set", "notify=ops"]).await?;
        Ok(hook)
    }

    /// Waits for an accepted message with a problem whose `EVENT ID` begins like this.
    ///
    /// # Errors
    /// None comes within the limit.
    pub async fn wait_for_problem(&self, beginning: &str, limit: Duration) -> Result<Notification> {
        let fits = |one: &Notification| {
            one.accepted && one.problems().iter().any(|stage| stage.starts_with(beginning))
        };
        self.wait_for_notification(beginning, limit, fits).await
    }

    /// Accepts or refuses notifications from now on.
    pub fn set_accepting(&self, accepts: bool) {
        self.accepts.send_replace(accepts);
    }

    /// Returns all notifications so far.
    pub fn received(&self) -> Vec<Notification> {
        self.received.borrow().clone()
    }

    /// Waits for a notification.
    ///
    /// # Errors
    /// None is as wanted within the limit.
    pub async fn wait_for_notification(
        &self,
        what: &str,
        limit: Duration,
        is_it: impl Fn(&Notification) -> bool,
    ) -> Result<Notification> {
        let mut received = self.received.clone();
        let heard = timeout(limit, received.wait_for(|all| all.iter().any(&is_it))).await;
        let heard = heard.with_context(|| {
            format!("{what}: not within {limit:?}; heard {:?}", self.received())
        })?;
        let found = heard.context("the webhook has ended")?.iter().find(|one| is_it(one)).cloned();
        found.context("it was there")
    }
}

impl Drop for Hook {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn handle_request(mut stream: TcpStream, accepts: bool) -> Result<Notification> {
    let mut key = String::new();
    let mut length = 0;
    let mut reader = BufReader::new(&mut stream);
    loop {
        let mut line = String::new();
        ensure!(reader.read_line(&mut line).await? > 0, "the request ends in its head");
        let Some((name, value)) = line.trim_end().split_once(':') else {
            if line.trim_end().is_empty() {
                break;
            }
            continue;
        };
        match name.to_ascii_lowercase().as_str() {
            "webhook-id" => key = value.trim().to_owned(),
            "content-length" => length = value.trim().parse()?,
            _ => {}
        }
    }
    ensure!(length <= BODY_BYTES_MAX, "a body of {length} bytes");
    let mut body = vec![0; length];
    reader.read_exact(&mut body).await?;
    let status = if accepts { "200 OK" } else { "503 Service Unavailable" };
    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.write_all(answer.as_bytes()).await?;
    Ok(Notification { key, body: serde_json::from_slice(&body)?, accepted: accepts })
}
