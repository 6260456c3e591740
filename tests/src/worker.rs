//! A `schedworker` process.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use sched_trust::Token;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::{Cluster, binaries, keys, procfs};

/// Longest time for a process to end after SIGKILL.
const REAP_LIMIT: Duration = Duration::from_secs(10);

/// A stand-alone worker, running or stopped. Its process is killed on drop.
#[derive(Debug)]
pub struct Worker {
    /// `--name`.
    pub name: String,
    /// `--data-dir`.
    pub data: PathBuf,
    /// Its token; `None`: it finds the cluster key.
    pub token: Option<Token>,
    /// More environment variables.
    pub environment: Vec<(String, String)>,
    arguments: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
}

impl Worker {
    /// Describes a worker whose data is in the cluster's folder. `arguments` are added to name,
    /// folder and nodes.
    pub fn new(cluster: &Cluster, name: &str, arguments: &[&str]) -> Self {
        let join: Vec<&str> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
        let mut line = vec!["--join".to_owned(), join.join(",")];
        line.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        Self {
            name: name.to_owned(),
            data: cluster.file(name),
            token: None,
            environment: Vec::new(),
            arguments: line,
            log: cluster.file(&format!("{name}.log")),
            child: None,
        }
    }

    /// Starts the process and appends its output to the log file.
    ///
    /// # Errors
    /// The worker already runs, or cannot be started.
    pub fn start(&mut self, cluster: &mut Cluster) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(binaries::path("schedworker")?);
        command.args(["--name", &self.name, "--data-dir"]).arg(&self.data).args(&self.arguments);
        match &self.token {
            Some(token) => {
                keys::isolate_environment(&mut command, &self.log.with_extension("home"));
                command.env("SCHED_TOKEN", token.to_text().as_str());
            }
            None => cluster.keys.set_credentials(&mut command),
        }
        command
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true);
        self.child = Some(command.spawn().with_context(|| format!("starting {}", self.name))?);
        cluster.kill_at_end(self.pid()?)
    }

    /// Returns the process id, which is also the id of its process group.
    ///
    /// # Errors
    /// The worker does not run.
    pub fn pid(&self) -> Result<u32> {
        let child = self.child.as_ref().with_context(|| format!("{} does not run", self.name))?;
        child.id().with_context(|| format!("{} has ended", self.name))
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The worker does not run.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        procfs::send_signal(self.pid()?, signal)
            .with_context(|| format!("signal {signal:?} to {}", self.name))
    }

    /// Waits for the process to end and returns its exit status.
    ///
    /// # Errors
    /// The worker does not run, or does not end within the limit.
    pub async fn wait_for_exit(
        &mut self,
        cluster: &mut Cluster,
        limit: Duration,
    ) -> Result<ExitStatus> {
        let group = self.pid()?;
        let Some(child) = self.child.as_mut() else { bail!("{} does not run", self.name) };
        let status = timeout(limit, child.wait()).await;
        let status = status.with_context(|| {
            format!("{} has not ended within {limit:?}:\n{}", self.name, self.log())
        })??;
        self.child = None;
        cluster.cancel_kill_at_end(group)?;
        Ok(status)
    }

    /// Kills the process with SIGKILL and waits for its end.
    ///
    /// # Errors
    /// The worker does not run.
    pub async fn kill9(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.wait_for_exit(cluster, REAP_LIMIT).await.map(drop)
    }

    /// Kills the process, and its supervisors and commands.
    ///
    /// # Errors
    /// The worker does not run.
    pub async fn kill_machine(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.kill9(cluster).await?;
        procfs::kill_survivors(&self.data)
    }

    /// Returns its output, or the reason why it cannot be read.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_else(|error| format!("(no log: {error})"))
    }
}
