//! A `schednode` process.

use std::fs::OpenOptions;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use sched_proto::v1;
use sched_proto::v1::access_client::AccessClient;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_trust::{ClusterKey, NodeCertificate, NodeKey, Token, paths};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tonic::service::interceptor::InterceptedService;

use crate::keys::{self, Keys, Link};
use crate::{binaries, eventually, http, procfs};

/// Longest time for a process to end after SIGKILL.
const REAP_LIMIT: Duration = Duration::from_secs(10);
/// Maximum size of a reply: a page of large tasks.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Length of the log shown when a test fails.
const TAIL_BYTES: u64 = 6 * 1024;

/// Addresses and environment of a node.
#[derive(Clone, Debug)]
pub struct Site {
    /// `--listen`.
    pub client: String,
    /// `--peer-listen`.
    pub peer: String,
    /// `--data-dir`; `None`: a folder of the cluster.
    pub data: Option<PathBuf>,
    /// Command prefix, which replaces itself with the node.
    pub prefix: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, PathBuf)>,
}

impl Site {
    /// Creates a site with these addresses and defaults for the rest.
    pub fn new(client: String, peer: String) -> Self {
        Self { client, peer, data: None, prefix: Vec::new(), environment: Vec::new() }
    }
}

/// A node, running or stopped. Its process is killed on drop.
#[derive(Debug)]
pub struct Node {
    /// `--name`.
    pub name: String,
    /// `--listen`.
    pub client: String,
    /// `--peer-listen`.
    pub peer: String,
    /// `--data-dir`.
    pub data: PathBuf,
    prefix: Vec<String>,
    environment: Vec<(String, PathBuf)>,
    arguments: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
    pid: Option<u32>,
    keys: Keys,
    /// Whether it gets the cluster key at its first start.
    has_key: bool,
    link: Link,
}

impl Node {
    /// Describes a node. Its data is in `folder/NAME` unless the site has another folder.
    /// `arguments` are added to those of every node.
    ///
    /// # Errors
    /// An address is invalid.
    pub fn new(
        folder: &Path,
        name: &str,
        site: Site,
        arguments: Vec<String>,
        keys: &Keys,
    ) -> Result<Self> {
        let Site { client, peer, data, prefix, environment } = site;
        let link = keys::dial(&client, keys.admin())?;
        let data = data.unwrap_or_else(|| folder.join(name));
        let log = folder.join(format!("{name}.log"));
        Ok(Self {
            name: name.to_owned(),
            client,
            peer,
            data,
            prefix,
            environment,
            arguments,
            log,
            child: None,
            pid: None,
            keys: keys.clone(),
            has_key: true,
            link,
        })
    }

    /// Uses another cluster key from now on.
    ///
    /// # Errors
    /// The node's address is invalid.
    pub fn use_keys(&mut self, keys: &Keys) -> Result<()> {
        self.link = keys::dial(&self.client, keys.admin())?;
        self.keys = keys.clone();
        Ok(())
    }

    /// Lets the node start without the cluster key, as on another machine. It needs a join token
    /// then.
    pub fn without_key(&mut self) {
        self.has_key = false;
    }

    /// Starts the process and appends its output to the log file.
    ///
    /// # Errors
    /// The node already runs, or cannot be started.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.name);
        let log =
            OpenOptions::new().create(true).append(true).open(&self.log).context("the log file")?;
        let program = binaries::path("schednode")?;
        let mut command = match self.prefix.split_first() {
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
            None => Command::new(program),
        };
        command.args([
            "run",
            "--name",
            &self.name,
            "--listen",
            &self.client,
            "--peer-listen",
            &self.peer,
        ]);
        command.arg("--data-dir").arg(&self.data).args(&self.arguments);
        if self.has_key {
            command.arg("--cluster-key-file").arg(self.keys.file()?);
        }
        // The node has no home with other credentials.
        keys::isolate_environment(&mut command, &self.log.with_extension("home"));
        command
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true);
        let child = command.spawn().with_context(|| format!("starting {}", self.name))?;
        self.pid = child.id();
        self.child = Some(child);
        Ok(())
    }

    /// Returns the additional arguments.
    pub fn arguments(&self) -> &[String] {
        &self.arguments
    }

    /// Replaces the additional arguments from the next start on.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.arguments = arguments;
    }

    /// Replaces the command prefix from the next start on; see [`Site::prefix`].
    pub fn set_prefix(&mut self, prefix: Vec<String>) {
        self.prefix = prefix;
    }

    /// Returns whether a process was started and its end not yet seen.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the process id, which is also the id of its process group.
    ///
    /// # Errors
    /// The node does not run.
    pub fn pid(&self) -> Result<u32> {
        ensure!(self.child.is_some(), "{} does not run", self.name);
        // Also for a process that has ended but was not waited for: its group may have other
        // processes.
        self.pid.with_context(|| format!("{} was never started", self.name))
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The node does not run.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        procfs::send_signal(self.pid()?, signal)
            .with_context(|| format!("signal {signal:?} to {}", self.name))
    }

    /// Waits for the process to end and returns its exit status.
    ///
    /// # Errors
    /// The node does not run, or does not end within the limit.
    pub async fn wait_for_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let child = self.child.as_mut().with_context(|| format!("{} does not run", self.name))?;
        let status = timeout(limit, child.wait()).await;
        let status =
            status.with_context(|| format!("{} has not ended within {limit:?}", self.name))??;
        self.child = None;
        Ok(status)
    }

    /// Kills the process with SIGKILL and waits for its end.
    ///
    /// # Errors
    /// The node does not run.
    pub async fn kill9(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.wait_for_exit(REAP_LIMIT).await.map(drop)
    }

    /// Checks that the process has not ended by itself.
    ///
    /// # Errors
    /// The process has ended; the error contains the end of its log.
    pub fn check_alive(&mut self) -> Result<()> {
        let child = self.child.as_mut().with_context(|| format!("{} does not run", self.name))?;
        if let Some(status) = child.try_wait()? {
            bail!("{} has ended by itself ({status}):\n{}", self.name, self.log_tail());
        }
        Ok(())
    }

    /// Returns a client for this node only, which neither retries nor follows the leader. It has
    /// the rights of an admin.
    pub fn api(&self) -> SchedulerClient<Link> {
        SchedulerClient::new(self.link.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a connection of its own to this node, with the rights of a token.
    ///
    /// # Errors
    /// The node's address is invalid.
    pub fn dial(&self, token: &Token) -> Result<Link> {
        keys::dial(&self.client, token)
    }

    /// Like [`Node::api`], for tokens, namespaces, secrets, cluster keys and the audit log.
    pub fn access_api(&self) -> AccessClient<Link> {
        AccessClient::new(self.link.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Like [`Node::api`], over a connection that belongs to the node itself. It then answers
    /// without asking others.
    ///
    /// # Errors
    /// The node has no keys yet.
    pub fn api_as_member(&self) -> Result<SchedulerClient<Link>> {
        let admin = self.keys.admin();
        let endpoint = keys::endpoint(&self.client, admin.cluster, Some(&self.certificate()?))?;
        Ok(SchedulerClient::new(InterceptedService::new(endpoint.connect_lazy(), admin.into())))
    }

    /// Returns the certificate that the node shows to other nodes, from the keys in its data
    /// folder.
    ///
    /// # Errors
    /// The node has no keys yet.
    pub fn certificate(&self) -> Result<NodeCertificate> {
        let cluster = ClusterKey::read(&paths::cluster_key_path(&self.data))?;
        let cluster = cluster.with_context(|| format!("{} has no cluster key", self.name))?;
        let id = self.id()?;
        let key = NodeKey::read_or_create(&paths::node_key_path(&self.data))?;
        Ok(cluster.issue_node_certificate(&key, id)?)
    }

    /// Returns the node's number, which it prints when it starts.
    ///
    /// # Errors
    /// The node has never started.
    pub fn id(&self) -> Result<u64> {
        let log = self.log()?;
        let greeting = |line: &str| {
            line.strip_prefix("schednode ")?
                .split(", node ")
                .nth(1)?
                .split(',')
                .next()?
                .parse()
                .ok()
        };
        let number = log.lines().rev().find_map(greeting);
        number.with_context(|| format!("{} has not printed its number", self.name))
    }

    /// Reads a page of the client port with the rights of an admin, and returns status and body.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn get(&self, path: &str) -> Result<(u16, String)> {
        let response = self.http(("GET", path), &[], "").await?;
        Ok((response.status, response.body))
    }

    /// Sends a request of the HTTP API, for example `("POST", "/v1/tasks")`, with the rights of an
    /// admin.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn http(
        &self,
        target: (&str, &str),
        headers: &[&str],
        body: &str,
    ) -> Result<http::Response> {
        let admin = self.keys.admin();
        http::call(&self.client, Some(admin), admin.cluster, target, headers, body).await
    }

    /// Reads a metric without labels.
    ///
    /// # Errors
    /// The node does not answer, or has no such metric.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let (_, page) = self.get("/metrics").await?;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.with_context(|| format!("{} has no metric {name}", self.name))?;
        let number = value.trim().parse();
        number.with_context(|| format!("{name} of {} is {value:?}", self.name))
    }

    /// Returns the cluster status as reported by this node.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn status(&self) -> Result<v1::StatusReply> {
        let reply = self.api().status(v1::StatusRequest {}).await;
        Ok(reply.with_context(|| format!("status of {}", self.name))?.into_inner())
    }

    /// Returns the path of the log file.
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Returns the log.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn log(&self) -> Result<String> {
        let bytes =
            std::fs::read(&self.log).with_context(|| format!("reading {}", self.log.display()))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Waits until the log contains a text.
    ///
    /// # Errors
    /// It takes longer than `limit`.
    pub async fn wait_for_log(&self, text: &str, limit: Duration) -> Result<()> {
        eventually(&format!("{} logs {text:?}", self.name), limit, async || {
            ensure!(self.log()?.contains(text), "{}", self.log_tail());
            Ok(())
        })
        .await
    }

    /// Returns the end of the log.
    pub fn log_tail(&self) -> String {
        let read = || -> std::io::Result<String> {
            let mut file = std::fs::File::open(&self.log)?;
            let size = file.metadata()?.len();
            file.seek(SeekFrom::Start(size.saturating_sub(TAIL_BYTES)))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        read().unwrap_or_else(|error| format!("(no log: {error})"))
    }
}
