//! Runs `schedcli` and checks its output.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::{binaries, keys};

/// Timeout of a command. It is longer than the deadline of its calls, so that the command can say
/// what it has waited for.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(70);

/// Success.
pub const SUCCESS: i32 = 0;
/// Rejected by the cluster.
pub const REFUSED: i32 = 1;
/// Invalid usage.
pub const USAGE: i32 = 2;
/// No node responded.
pub const UNREACHABLE: i32 = 3;
/// No such task or run.
pub const NOT_FOUND: i32 = 4;

/// Result of a `schedcli` command.
#[derive(Clone, Debug)]
pub struct CliOutput {
    line: String,
    /// Exit code; -1 if a signal ended it.
    pub code: i32,
    /// Standard output: data.
    pub stdout: String,
    /// Standard error: messages.
    pub stderr: String,
}

impl CliOutput {
    /// Returns the standard output of a successful command.
    ///
    /// # Errors
    /// The exit code is not 0.
    pub fn expect_success(self) -> Result<String> {
        ensure!(self.code == SUCCESS, "expected exit code 0: {self}");
        Ok(self.stdout)
    }

    /// Returns the JSON document printed by a successful command.
    ///
    /// # Errors
    /// The exit code is not 0, or the output is not JSON.
    pub fn json(self) -> Result<Value> {
        let shown = self.to_string();
        let text = self.expect_success()?;
        serde_json::from_str(&text).with_context(|| format!("not a JSON document: {shown}"))
    }

    /// Checks that the command failed with this code, printed no data, and that standard error
    /// contains all `parts`.
    ///
    /// # Errors
    /// The command did something else.
    pub fn expect_failure(self, code: i32, parts: &[&str]) -> Result<()> {
        ensure!(self.code == code, "expected exit code {code}: {self}");
        ensure!(self.stdout.is_empty(), "expected nothing on standard output: {self}");
        ensure!(!self.stderr.contains("panicked at"), "the command panicked: {self}");
        for part in parts {
            ensure!(self.stderr.contains(part), "expected {part:?} on standard error: {self}");
        }
        Ok(())
    }
}

impl std::fmt::Display for CliOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { line, code, stdout, stderr } = self;
        write!(
            f,
            "`{line:.2000}` exited with {code}\nstdout: {stdout:.4000}\nstderr: {stderr:.4000}"
        )
    }
}

/// Returns a command without endpoints and credentials, and without starting it.
///
/// # Errors
/// The binary is missing.
pub fn command(arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(binaries::path("schedcli")?);
    keys::isolate_environment(&mut command, &binaries::scratch_folder()?.join("nobody"));
    command.args(arguments).kill_on_drop(true);
    Ok(command)
}

/// Runs a command that needs no cluster.
///
/// # Errors
/// The command cannot be started, or does not end in time.
pub async fn run_without_cluster(arguments: &[&str]) -> Result<CliOutput> {
    run(command(arguments)?, None).await
}

/// Runs a command to its end.
///
/// # Errors
/// The command cannot be started, or does not end in time.
pub async fn run(mut command: Command, input: Option<&[u8]>) -> Result<CliOutput> {
    let arguments: Vec<_> =
        command.as_std().get_args().map(|argument| argument.to_string_lossy()).collect();
    let line = format!("schedcli {}", arguments.join(" "));
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("starting `{line:.200}`"))?;
    if let Some((mut pipe, input)) = child.stdin.take().zip(input) {
        // A command that fails early does not read its input. Its output is checked instead.
        let _ = pipe.write_all(input).await;
    }
    let output = timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
    let output = output
        .with_context(|| format!("`{line:.200}` has not ended within {COMMAND_TIMEOUT:?}"))??;
    Ok(CliOutput {
        line,
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// Returns the standard output of a process, followed by its standard error.
pub fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}
