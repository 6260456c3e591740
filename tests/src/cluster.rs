//! A cluster of nodes on this machine.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_client::{Client, Options};
use sched_proto::v1;
use sched_trust::{ClusterKey, Token};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::cli::{self, CliOutput};
use crate::guard::CleanupGuard;
use crate::keys::{self, Keys};
use crate::{Node, Site, binaries, eventually, http, ports, promptly, share};

/// Longest time for a cluster to form or elect a leader, on two busy cores.
pub const READY_LIMIT: Duration = Duration::from_secs(30);
/// Deadline of a test's calls. A busy machine can starve a node for longer than the 5 s that users
/// have by default.
const CALL_DEADLINE: Duration = Duration::from_secs(60);
/// [`CALL_DEADLINE`] for `schedcli`.
const DEADLINE_FLAG: &str = "--deadline=60s";
/// Environment variable that keeps the folders of failed tests.
const KEEP_VARIABLE: &str = "SCHED_TEST_KEEP";

/// Configuration of a test cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of nodes.
    pub nodes: usize,
    /// Arguments of each node, after the addresses.
    pub arguments: Vec<String>,
    /// Whether to start the nodes.
    pub start: bool,
    /// Addresses and environment of each node; empty: free ports on loopback.
    pub sites: Vec<Site>,
}

impl Plan {
    /// Plans `nodes` nodes with default settings, which are started.
    pub fn nodes(nodes: usize) -> Self {
        Self { nodes, arguments: Vec::new(), start: true, sites: Vec::new() }
    }

    /// Plans no nodes: only a folder, which is removed afterwards.
    pub fn empty() -> Self {
        Self::nodes(0).not_started()
    }

    /// Adds an argument to each node.
    #[must_use]
    pub fn with_arg(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Adds a flag and its value to each node.
    #[must_use]
    pub fn with_option(self, flag: &str, value: &str) -> Self {
        self.with_arg(flag).with_arg(value)
    }

    /// Runs the nodes at these sites.
    #[must_use]
    pub fn with_sites(mut self, sites: Vec<Site>) -> Self {
        self.nodes = sites.len();
        self.sites = sites;
        self
    }

    /// Does not start the nodes.
    #[must_use]
    pub fn not_started(mut self) -> Self {
        self.start = false;
        self
    }
}

/// Nodes and their folders. Everything is cleaned up on drop.
#[derive(Debug)]
pub struct Cluster {
    /// Nodes, in the order of the initial list of members.
    pub nodes: Vec<Node>,
    /// The cluster key, which no other cluster has.
    pub keys: Keys,
    // Dropped before the folder, so that processes end first.
    guard: CleanupGuard,
    folder: TempDir,
}

impl Cluster {
    /// Creates the cluster. If the plan starts the nodes, waits until they are ready.
    ///
    /// # Errors
    /// A node ends by itself, or the cluster does not form in time.
    pub async fn new(plan: Plan) -> Result<Self> {
        let folder =
            tempfile::Builder::new().prefix("cluster-").tempdir_in(binaries::scratch_folder()?)?;
        share::allow_command_access(folder.path())?;
        let guard = CleanupGuard::new(folder.path())?;
        let mut cluster = Self {
            nodes: Vec::new(),
            keys: Keys::save(folder.path().join("home"), &ClusterKey::generate()?)?,
            guard,
            folder,
        };
        let start = plan.start;
        cluster.add_initial_nodes(plan)?;
        if start {
            cluster.start_all().await?;
        }
        Ok(cluster)
    }

    /// Adds the initial members without starting them.
    ///
    /// # Errors
    /// The cluster already has nodes, or there are no free ports.
    pub fn add_initial_nodes(&mut self, plan: Plan) -> Result<()> {
        ensure!(self.nodes.is_empty(), "there are nodes already");
        let sites = if plan.sites.is_empty() { loopback_sites(plan.nodes)? } else { plan.sites };
        let members: Vec<&str> = sites.iter().map(|site| site.peer.as_str()).collect();
        let mut arguments = vec!["--initial-cluster".to_owned(), members.join(",")];
        arguments.extend(plan.arguments);
        sites.into_iter().try_for_each(|site| self.push_node(site, arguments.clone()))
    }

    fn push_node(&mut self, site: Site, arguments: Vec<String>) -> Result<()> {
        let name = format!("n{}", self.nodes.len() + 1);
        let node = Node::new(self.folder.path(), &name, site, arguments, &self.keys)?;
        self.nodes.push(node);
        Ok(())
    }

    /// Starts a stopped node without waiting for it.
    ///
    /// # Errors
    /// The node already runs, or cannot be started.
    pub fn start(&mut self, index: usize) -> Result<()> {
        self.nodes[index].start()?;
        self.guard.add(self.nodes[index].pid()?)
    }

    /// Starts a stopped node and waits until the cluster is ready.
    ///
    /// # Errors
    /// As [`Cluster::start`] and [`Cluster::wait_until_ready`].
    pub async fn start_and_wait(&mut self, index: usize) -> Result<()> {
        self.start(index)?;
        self.wait_until_ready().await
    }

    /// Like [`Cluster::start_and_wait`], for all nodes.
    ///
    /// # Errors
    /// As [`Cluster::start_and_wait`].
    pub async fn start_all(&mut self) -> Result<()> {
        (0..self.nodes.len()).try_for_each(|index| self.start(index))?;
        self.wait_until_ready().await
    }

    /// Starts a node that must exit with an error that contains all `parts`.
    ///
    /// # Errors
    /// The node does something else.
    pub async fn expect_start_failure(&mut self, index: usize, parts: &[&str]) -> Result<()> {
        let seen = self.nodes[index].log().map_or(0, |log| log.len());
        self.start(index)?;
        let status = self.wait_for_exit(index, Duration::from_secs(20)).await?;
        let log = self.nodes[index].log()?;
        let said = log.get(seen..).context("a log only grows")?;
        ensure!(
            !status.success() && status.code().is_some(),
            "expected a failure, ended with {status}: {said}"
        );
        ensure!(!said.contains("panicked"), "panicked: {said}");
        for part in parts {
            ensure!(said.contains(part), "expected {part:?} in: {said}");
        }
        Ok(())
    }

    /// Adds a node without starting it. It will join through all others. Returns its index.
    ///
    /// # Errors
    /// There is no free port.
    pub fn add(&mut self, arguments: &[&str]) -> Result<usize> {
        let site = loopback_sites(1)?.pop().context("a site was asked for")?;
        self.add_at(site, arguments)
    }

    /// Like [`Cluster::add`], at this site.
    ///
    /// # Errors
    /// An address does not make a URL.
    pub fn add_at(&mut self, site: Site, arguments: &[&str]) -> Result<usize> {
        let peers: Vec<_> = self.nodes.iter().map(|node| node.peer.clone()).collect();
        let mut all = vec!["--join".to_owned(), peers.join(",")];
        all.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        self.push_node(site, all)?;
        Ok(self.nodes.len() - 1)
    }

    /// Uses another cluster key from now on: for calls, and for nodes that start without one.
    ///
    /// # Errors
    /// The key cannot be written.
    pub fn use_key(&mut self, key: &ClusterKey) -> Result<()> {
        self.keys = Keys::save(self.file(&format!("home-{}", key.fingerprint())), key)?;
        self.nodes.iter_mut().try_for_each(|node| node.use_keys(&self.keys))
    }

    /// Kills a process group when the test ends in any way.
    ///
    /// # Errors
    /// The cleanup process is gone.
    pub fn kill_at_end(&mut self, group: u32) -> Result<()> {
        self.guard.add(group)
    }

    /// Removes an ended process group from the cleanup, since its id may be reused.
    ///
    /// # Errors
    /// As [`Cluster::kill_at_end`].
    pub fn cancel_kill_at_end(&mut self, group: u32) -> Result<()> {
        self.guard.remove(group)
    }

    /// Kills a node with SIGKILL and waits for its end.
    ///
    /// # Errors
    /// The node does not run.
    pub async fn kill9(&mut self, index: usize) -> Result<()> {
        let group = self.nodes[index].pid()?;
        self.nodes[index].kill9().await?;
        self.guard.remove(group)
    }

    /// Like [`Cluster::kill9`], for the leader. Returns its index.
    ///
    /// # Errors
    /// No leader is confirmed in time.
    pub async fn kill_leader(&mut self) -> Result<usize> {
        let leader = self.leader().await?;
        self.kill9(leader).await?;
        Ok(leader)
    }

    /// Kills a node, and its supervisors and commands.
    ///
    /// # Errors
    /// The node does not run.
    pub async fn kill_machine(&mut self, index: usize) -> Result<()> {
        self.kill9(index).await?;
        crate::procfs::kill_survivors(&self.nodes[index].data)
    }

    /// Sends SIGTERM to a node and waits for its end.
    ///
    /// # Errors
    /// The node does not run, or does not end in time.
    pub async fn sigterm(&mut self, index: usize) -> Result<ExitStatus> {
        self.nodes[index].signal(Signal::TERM)?;
        self.wait_for_exit(index, Duration::from_secs(30)).await
    }

    /// Waits for a node's process to end.
    ///
    /// # Errors
    /// The node does not end in time.
    pub async fn wait_for_exit(&mut self, index: usize, limit: Duration) -> Result<ExitStatus> {
        let group = self.nodes[index].pid()?;
        let status = self.nodes[index].wait_for_exit(limit).await?;
        self.guard.remove(group)?;
        Ok(status)
    }

    /// Stops a node with SIGSTOP.
    ///
    /// # Errors
    /// The node does not run.
    pub fn sigstop(&self, index: usize) -> Result<()> {
        self.nodes[index].signal(Signal::STOP)
    }

    /// Continues a node with SIGCONT.
    ///
    /// # Errors
    /// The node does not run.
    pub fn sigcont(&self, index: usize) -> Result<()> {
        self.nodes[index].signal(Signal::CONT)
    }

    /// Waits until every running node is ready, knows the leader, and is reachable from it.
    ///
    /// # Errors
    /// A node has ended, or it takes too long.
    pub async fn wait_until_ready(&mut self) -> Result<()> {
        let running = self.nodes.iter().filter(|node| node.is_running()).count();
        promptly("all running nodes ready", READY_LIMIT, async || {
            for node in self.nodes.iter_mut().filter(|node| node.is_running()) {
                node.check_alive()?;
                let (status, body) = http::get(&node.client, "/readyz").await?;
                ensure!(status == 200, "{} answers {status} at /readyz: {body}", node.name);
            }
            let status = self.nodes[find_leader(&self.nodes).await?].status().await?;
            let reached = status.nodes.iter().filter(|node| node.reachable).count();
            ensure!(
                reached >= running,
                "the leader reaches {reached} of {running}: {:?}",
                status.nodes
            );
            Ok(())
        })
        .await
    }

    /// Waits until a quorum confirms a leader and returns its index.
    ///
    /// # Errors
    /// No leader is confirmed in time.
    pub async fn leader(&self) -> Result<usize> {
        promptly("a leader", READY_LIMIT, async || find_leader(&self.nodes).await).await
    }

    /// Returns the index of a running follower.
    ///
    /// # Errors
    /// There is no leader or no follower.
    pub async fn follower(&self) -> Result<usize> {
        let leader = self.leader().await?;
        (0..self.nodes.len())
            .find(|index| *index != leader && self.nodes[*index].is_running())
            .context("no follower runs")
    }

    /// Returns the client addresses of all nodes, as `--endpoint` takes them.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// Returns the process ids of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.pid().ok()).collect()
    }

    /// Returns a client for all nodes, with the rights of an admin.
    ///
    /// # Errors
    /// The client does not accept the addresses.
    pub fn client(&self) -> Result<Client> {
        self.client_as(self.keys.admin())
    }

    /// Returns a client for reading all that a test has stored. On a busy machine, unoptimised
    /// nodes need longer for a page of a thousand tasks than the default allows.
    ///
    /// # Errors
    /// The client does not accept the addresses.
    pub fn bulk_read_client(&self) -> Result<Client> {
        self.client_with(Options {
            deadline: CALL_DEADLINE,
            attempt_timeout: Duration::from_secs(15),
            ..Options::default()
        })
    }

    /// Like [`Cluster::client`], with other timeouts.
    ///
    /// # Errors
    /// As [`Cluster::client`].
    pub fn client_with(&self, options: Options) -> Result<Client> {
        keys::client(self.endpoints(), options, self.keys.admin())
    }

    /// Like [`Cluster::client`], with the rights of a token.
    ///
    /// # Errors
    /// As [`Cluster::client`].
    pub fn client_as(&self, token: &Token) -> Result<Client> {
        keys::client(
            self.endpoints(),
            Options { deadline: CALL_DEADLINE, ..Options::default() },
            token,
        )
    }

    /// Runs `schedcli` against all nodes. A test that expects the deadline to pass sets
    /// `--deadline` itself.
    ///
    /// # Errors
    /// The command cannot be started, or does not end in time.
    pub async fn cli(&self, arguments: &[&str]) -> Result<CliOutput> {
        self.cli_with_input(arguments, None).await
    }

    /// Like [`Cluster::cli`], for a command that must succeed. Returns its standard output.
    ///
    /// # Errors
    /// As [`Cluster::cli`] and [`CliOutput::expect_success`].
    pub async fn cli_ok(&self, arguments: &[&str]) -> Result<String> {
        self.cli(arguments).await?.expect_success()
    }

    /// Like [`Cluster::cli`], for a command that must fail with this code and a message that
    /// contains all `parts`.
    ///
    /// # Errors
    /// As [`Cluster::cli`] and [`CliOutput::expect_failure`].
    pub async fn cli_fails(&self, arguments: &[&str], code: i32, parts: &[&str]) -> Result<()> {
        self.cli(arguments).await?.expect_failure(code, parts)
    }

    /// Like [`Cluster::cli`], with standard input.
    ///
    /// # Errors
    /// As [`Cluster::cli`].
    pub async fn cli_with_input(
        &self,
        arguments: &[&str],
        input: Option<&[u8]>,
    ) -> Result<CliOutput> {
        cli::run(self.command(&with_deadline(arguments))?, input).await
    }

    /// Runs `schedcli` against one node.
    ///
    /// # Errors
    /// As [`Cluster::cli`].
    pub async fn cli_at(&self, index: usize, arguments: &[&str]) -> Result<CliOutput> {
        cli::run(self.command_at(index, &with_deadline(arguments))?, None).await
    }

    /// Like [`Cluster::cli_ok`], against one node.
    ///
    /// # Errors
    /// As [`Cluster::cli_ok`].
    pub async fn cli_ok_at(&self, index: usize, arguments: &[&str]) -> Result<String> {
        self.cli_at(index, arguments).await?.expect_success()
    }

    /// Returns a command of `schedcli` against all nodes without starting it. It has the default
    /// deadline, as a user's command does.
    ///
    /// # Errors
    /// The binary is missing.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = cli::command(arguments)?;
        self.keys.set_credentials(&mut command);
        command.env("SCHED_ENDPOINT", self.endpoints().join(","));
        Ok(command)
    }

    /// Like [`Cluster::command`], against one node.
    ///
    /// # Errors
    /// As [`Cluster::command`].
    pub fn command_at(&self, index: usize, arguments: &[&str]) -> Result<Command> {
        let mut command = self.command(arguments)?;
        command.env("SCHED_ENDPOINT", &self.nodes[index].client);
        Ok(command)
    }

    /// Runs `schedcli` against all nodes with the rights of a token.
    ///
    /// # Errors
    /// As [`Cluster::cli`].
    pub async fn cli_as(&self, token: &Token, arguments: &[&str]) -> Result<CliOutput> {
        let mut command = cli::command(&with_deadline(arguments))?;
        command.env("SCHED_ENDPOINT", self.endpoints().join(","));
        command.env("SCHED_TOKEN", token.to_text().as_str());
        cli::run(command, None).await
    }

    /// Runs `schedcli --output json` against all nodes and returns the printed document.
    ///
    /// # Errors
    /// As [`Cluster::cli`], or the command failed or printed no JSON.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value> {
        self.cli(&[&["--output", "json"], arguments].concat()).await?.json()
    }

    /// Like [`Cluster::json`], against one node.
    ///
    /// # Errors
    /// As [`Cluster::json`].
    pub async fn json_at(&self, index: usize, arguments: &[&str]) -> Result<Value> {
        let line = [&["--output", "json"], arguments].concat();
        self.cli_at(index, &line).await?.json()
    }

    /// Returns the number of rows that a command lists.
    ///
    /// # Errors
    /// As [`Cluster::json`], or the command printed no list.
    pub async fn count(&self, arguments: &[&str]) -> Result<usize> {
        let list = self.json(arguments).await?;
        Ok(list.as_array().with_context(|| format!("not a list: {list}"))?.len())
    }

    /// Enqueues a sample task and waits for its end.
    ///
    /// # Errors
    /// The task was rejected or has failed.
    pub async fn run_sample_task(&self) -> Result<()> {
        self.cli_ok(&["enqueue", "--sample", "ok", "--wait"]).await.map(drop)
    }

    /// Enqueues a task with these arguments and returns its id.
    ///
    /// # Errors
    /// The task was rejected, or no id was printed.
    pub async fn enqueue(&self, arguments: &[&str]) -> Result<u64> {
        let reply = self.json(&[&["enqueue"], arguments].concat()).await?;
        reply["id"].as_u64().with_context(|| format!("no id in {reply}"))
    }

    /// Like [`Cluster::enqueue`], for a task that starts a process.
    ///
    /// # Errors
    /// As [`Cluster::enqueue`].
    pub async fn enqueue_command(&self, flags: &[&str], argv: &[String]) -> Result<u64> {
        let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
        self.enqueue(&[flags, &["--"], &argv].concat()).await
    }

    /// Enqueues a shell script that runs in the cluster's folder and can call `schedcli`. It has
    /// one try, unless `flags` has `--tries`. Returns the id of its first run.
    ///
    /// # Errors
    /// As [`Cluster::enqueue`].
    pub async fn enqueue_script(&self, flags: &[&str], script: &str) -> Result<String> {
        let script = format!("cd {:?}\n{script}", self.folder());
        let tries: &[&str] = if flags.contains(&"--tries") { &[] } else { &["--tries", "1"] };
        let task =
            self.enqueue(&[flags, tries, &["--", "/bin/sh", "-c", &script]].concat()).await?;
        Ok(format!("{task}:1"))
    }

    /// Repeats a command until the document that it prints satisfies a condition, and returns that
    /// document.
    ///
    /// # Errors
    /// It takes longer than `limit`.
    pub async fn wait_for_json(
        &self,
        what: &str,
        arguments: &[&str],
        limit: Duration,
        fits: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        eventually(what, limit, async || {
            let shown = self.json(arguments).await?;
            ensure!(fits(&shown), "{shown}");
            Ok(shown)
        })
        .await
    }

    /// Waits until a task or run is in a state, and returns it.
    ///
    /// # Errors
    /// It takes longer than `limit`.
    pub async fn wait_for_state(
        &self,
        subject: &str,
        state: &str,
        limit: Duration,
    ) -> Result<Value> {
        let what = format!("{subject} is {state}");
        self.wait_for_json(&what, &["get", subject], limit, |shown| shown["state"] == state).await
    }

    /// Waits until the first listed run of a task satisfies a condition, and returns it.
    ///
    /// # Errors
    /// It takes longer than `limit`.
    pub async fn wait_for_run(
        &self,
        task: &str,
        limit: Duration,
        fits: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let what = format!("the expected run of task {task}");
        let arguments = ["runs", task];
        let runs = self.wait_for_json(&what, &arguments, limit, |runs| fits(&runs[0]));
        Ok(runs.await?[0].clone())
    }

    /// Returns a path in the cluster's folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the cluster's folder, which contains those of the nodes.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the ends of all logs, to find out why a test failed.
    pub fn log_tails(&self) -> String {
        let tail = |node: &Node| {
            format!("---- {} ({}) ----\n{}\n", node.name, node.client, node.log_tail())
        };
        self.nodes.iter().map(tail).collect()
    }

    /// Keeps the folder of a failed test if the environment says so.
    pub fn keep_folder_if_requested(&mut self) {
        if std::env::var_os(KEEP_VARIABLE).is_some() && self.guard.keep().is_ok() {
            self.folder.disable_cleanup(true);
            eprintln!("kept: {}", self.folder.path().display());
        }
    }
}

/// Returns sites on free loopback ports.
///
/// # Errors
/// There are no free ports.
pub fn loopback_sites(nodes: usize) -> Result<Vec<Site>> {
    let ports = ports::free(2 * nodes)?;
    let (clients, peers) = ports.split_at(nodes);
    let site =
        |(client, peer)| Site::new(format!("127.0.0.1:{client}"), format!("127.0.0.1:{peer}"));
    Ok(clients.iter().zip(peers).map(site).collect())
}

/// Adds [`DEADLINE_FLAG`] to the arguments of `schedcli`, unless they have a deadline.
fn with_deadline<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let has_deadline = arguments.iter().any(|argument| argument.starts_with("--deadline"));
    if has_deadline { arguments.to_vec() } else { [&[DEADLINE_FLAG], arguments].concat() }
}

/// Returns the index of the leader, if a quorum confirms it.
async fn find_leader(nodes: &[Node]) -> Result<usize> {
    let mut last = anyhow::anyhow!("no node runs");
    for (index, node) in nodes.iter().enumerate().filter(|(_, node)| node.is_running()) {
        match node.status().await {
            Ok(status) if is_confirmed_leader(&status) => return Ok(index),
            Ok(status) => {
                last = anyhow::anyhow!(
                    "{} says leader {:?}, confirmed {}",
                    node.name,
                    status.leader,
                    status.confirmed
                )
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn is_confirmed_leader(status: &v1::StatusReply) -> bool {
    status.confirmed && status.leader == Some(status.node)
}
