//! Running the built command line.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use sched_fake::{admin_token, cluster_key};
use sched_tests::cluster::{Cluster, Plan};
use sched_trust::{ClusterKey, ClusterLogin, SavedClusterLogins, paths};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::fixture::Fixture;

/// What one run gave.
#[derive(Debug)]
pub(crate) struct CliOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CliOutput {
    pub(crate) fn expect_success(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.stdout
    }

    pub(crate) fn json(self) -> serde_json::Value {
        serde_json::from_str(&self.expect_success()).expect("one JSON document")
    }

    /// Checks that it failed so, printed no data, and said all of `parts`.
    pub(crate) fn expect_failure(self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        assert_eq!(self.stdout, "", "{self:?}");
        assert_contains_all(&self.stderr, parts);
    }

    #[track_caller]
    pub(crate) fn assert_stderr_contains(&self, part: &str) {
        assert!(self.stderr.contains(part), "{part:?} is not in {self:?}");
    }
}

#[track_caller]
pub(crate) fn assert_contains_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

/// Splits a command line at spaces, except within single quotes.
fn split_command_line(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (index, piece) in line.split('\'').enumerate() {
        if index % 2 == 1 {
            words.push(piece.to_owned());
        } else {
            words.extend(piece.split_whitespace().map(str::to_owned));
        }
    }
    words
}

pub(crate) fn command(endpoints: &str, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_schedcli"));
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("SCHED_") {
            command.env_remove(variable);
        }
    }
    command
        .env("SCHED_ENDPOINT", endpoints)
        .env("SCHED_TOKEN", admin_token().to_text().as_str())
        // The tests ignore the contexts and keys of the user who runs them.
        .env("XDG_CONFIG_HOME", "/nonexistent")
        .env("XDG_STATE_HOME", "/nonexistent")
        .env("USER", "ann")
        .env("TZ", "UTC")
        // The width of help texts.
        .env("COLUMNS", "100")
        .args(split_command_line(line))
        .kill_on_drop(true);
    command
}

fn to_cli_output(output: Output) -> CliOutput {
    CliOutput {
        code: output.status.code().expect("an exit code"),
        stdout: String::from_utf8(output.stdout).expect("UTF-8"),
        stderr: String::from_utf8(output.stderr).expect("UTF-8"),
    }
}

pub(crate) async fn run_at(endpoints: &str, line: &str, input: &[u8]) -> CliOutput {
    run_to_completion(command(endpoints, line), input).await
}

/// A user with a home folder, and without credentials before the first login.
#[derive(Debug)]
pub(crate) struct User {
    home: tempfile::TempDir,
}

impl User {
    pub(crate) fn new() -> Self {
        let home = tempfile::tempdir().expect("a folder");
        Self { home }
    }

    /// Adds a context for a cluster with this key, and makes it the current one.
    pub(crate) fn add_context(&self, name: &str, key: &ClusterKey) {
        let environment = |wanted: &str| {
            (wanted == "XDG_CONFIG_HOME").then(|| self.home.path().as_os_str().to_owned())
        };
        let file = paths::contexts_file_path(&environment).expect("a path");
        let context =
            ClusterLogin { endpoints: vec!["127.0.0.1:1".to_owned()], token: key.admin_token() };
        let known = SavedClusterLogins::update(&file, |contexts| {
            contexts.contexts.insert(name.to_owned(), context);
            contexts.current = Some(name.to_owned());
        });
        known.expect("written");
    }

    /// Runs a command that can create a cluster key of this user.
    pub(crate) async fn run_with_own_key(&self, endpoints: &str, line: &str) -> CliOutput {
        let mut command = command(endpoints, line);
        command.env_remove("SCHED_TOKEN").env("XDG_STATE_HOME", self.home.path());
        run_to_completion(command, b"").await
    }

    /// Runs a command. Without `endpoints`, the context says where the cluster is.
    pub(crate) async fn run(&self, endpoints: &str, line: &str, input: &str) -> CliOutput {
        let mut command = command(endpoints, line);
        command.env_remove("SCHED_TOKEN").env("XDG_CONFIG_HOME", self.home.path());
        run_to_completion(command, input.as_bytes()).await
    }

    pub(crate) async fn log_in(&self, endpoint: &str, token: &str) {
        self.run("", &format!("login {endpoint}"), token).await.expect_success();
    }

    pub(crate) async fn run_ok(&self, line: &str) {
        self.run("", line, "").await.expect_success();
    }

    pub(crate) async fn assert_fails(&self, line: &str, code: i32, parts: &[&str]) {
        self.run("", line, "").await.expect_failure(code, parts);
    }
}

pub(crate) async fn run_to_completion(mut command: Command, input: &[u8]) -> CliOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts");
    let mut stdin = child.stdin.take().expect("piped");
    // One that refuses early reads nothing.
    let _ = stdin.write_all(input).await;
    drop(stdin);
    to_cli_output(child.wait_with_output().await.expect("ends"))
}

pub(crate) async fn run(cluster: &impl Endpoints, line: &str) -> CliOutput {
    run_at(&cluster.endpoint_list(), line, b"").await
}

/// Runs a command that must succeed, and returns its output.
pub(crate) async fn run_ok(cluster: &impl Endpoints, line: &str) -> String {
    run(cluster, line).await.expect_success()
}

pub(crate) async fn run_json(cluster: &impl Endpoints, line: &str) -> serde_json::Value {
    run(cluster, line).await.json()
}

pub(crate) async fn run_with_input(
    cluster: &impl Endpoints,
    line: &str,
    input: &[u8],
) -> CliOutput {
    run_at(&cluster.endpoint_list(), line, input).await
}

pub(crate) async fn run_ok_with_input(
    cluster: &impl Endpoints,
    line: &str,
    input: &[u8],
) -> String {
    run_with_input(cluster, line, input).await.expect_success()
}

/// Runs a command that must fail with `code` and say all of `parts`.
pub(crate) async fn assert_fails(cluster: &impl Endpoints, line: &str, code: i32, parts: &[&str]) {
    run(cluster, line).await.expect_failure(code, parts);
}

/// Runs a command in a folder.
pub(crate) async fn run_in(folder: &Path, cluster: &impl Endpoints, line: &str) -> CliOutput {
    let mut command = command(&cluster.endpoint_list(), line);
    command.current_dir(folder);
    run_to_completion(command, b"").await
}

/// Runs what needs no cluster.
pub(crate) async fn run_without_cluster(line: &str) -> CliOutput {
    run_at("127.0.0.1:1", line, b"").await
}

pub(crate) async fn assert_fails_without_cluster(line: &str, code: i32, parts: &[&str]) {
    run_without_cluster(line).await.expect_failure(code, parts);
}

fn golden_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/command_line/golden").join(name)
}

/// Returns what [`assert_golden`] compares with.
pub(crate) fn read_golden(name: &str) -> String {
    let path = golden_path(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Compares with a file, or rewrites it.
pub(crate) fn assert_golden(name: &str, text: &str) {
    let path = golden_path(name);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, text).expect("writable");
        return;
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    if expected != text {
        let differs = expected.lines().zip(text.lines()).position(|(a, b)| a != b);
        let line = differs.unwrap_or_else(|| expected.lines().count().min(text.lines().count()));
        panic!(
            "{name} differs from line {} on; UPDATE_GOLDEN=1 rewrites it\n\
             expected: {:?}\n     now: {:?}",
            line + 1,
            expected.lines().nth(line),
            text.lines().nth(line),
        );
    }
}

/// A real or a fake cluster.
pub(crate) trait Endpoints {
    /// Returns the value of `--endpoint`.
    fn endpoint_list(&self) -> String;
}

impl Endpoints for Cluster {
    fn endpoint_list(&self) -> String {
        self.endpoints().join(",")
    }
}

impl Endpoints for Fixture {
    fn endpoint_list(&self) -> String {
        self.endpoints().join(",")
    }
}

/// Starts a real node without a worker, for tests that depend on its rules.
pub(crate) async fn start_node() -> Cluster {
    start_node_with_slots(0).await
}

/// Starts a real node. It has the key of the fake ones, so that one token serves for both.
pub(crate) async fn start_node_with_slots(slots: u32) -> Cluster {
    let plan = Plan::nodes(1).with_arg(&format!("--slots={slots}")).not_started();
    let mut cluster = Cluster::new(plan).await.expect("a folder");
    cluster.use_key(cluster_key()).expect("written");
    cluster.start(0).expect("starts");
    cluster.wait_until_ready().await.expect("leads");
    cluster
}
