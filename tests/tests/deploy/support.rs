//! Helpers: commands with a timeout, access to JSON documents, and skipped tests.

use std::fmt::Display;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use sched_tests::binaries;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

/// Prints why a test is skipped on this machine; with `CI=true` it fails instead.
///
/// # Errors
/// `CI` is set.
pub(crate) fn skip_test(reason: impl Display) -> Result<()> {
    if std::env::var("CI").is_ok_and(|value| value == "true" || value == "1") {
        bail!("cannot be skipped, since CI is set: {reason}");
    }
    eprintln!("NOT RUN: {reason}");
    Ok(())
}

/// Returns whether a program is installed.
pub(crate) async fn is_installed(program: &str) -> bool {
    let mut command = Command::new("sh");
    command.args(["-c", "command -v \"$1\"", "sh", program]);
    run(command, Duration::from_secs(10)).await.is_ok()
}

/// Returns a program that `scripts/setup.sh` has put into `.tools`, or that is installed.
pub(crate) async fn find_tool(name: &str) -> Option<PathBuf> {
    let own = binaries::repository().join(".tools/bin").join(name);
    if own.exists() {
        return Some(own);
    }
    is_installed(name).await.then(|| name.into())
}

/// Runs a command and returns its output. A non-zero exit code or a timeout is an error.
pub(crate) async fn run(mut command: Command, limit: Duration) -> Result<String> {
    let line = format!("{:?}", command.as_std());
    command.kill_on_drop(true).stdin(Stdio::null());
    let output = timeout(limit, command.output()).await;
    let output = output
        .with_context(|| format!("{line}: no end within {limit:?}"))?
        .with_context(|| line.clone())?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(stdout);
    }
    bail!("{line}: {}\n{stdout}{}", output.status, String::from_utf8_lossy(&output.stderr))
}

/// Like [`run`], for a command that prints one JSON document.
pub(crate) async fn run_json(command: Command, limit: Duration) -> Result<Value> {
    let line = format!("{:?}", command.as_std());
    let text = run(command, limit).await?;
    serde_json::from_str(&text).with_context(|| format!("{line}: not JSON: {text:?}"))
}

/// Returns the value at a JSON pointer, or an error that names it.
pub(crate) fn value_at<'a>(document: &'a Value, pointer: &str) -> Result<&'a Value> {
    document.pointer(pointer).with_context(|| format!("no {pointer} in {document}"))
}

/// Like [`at`], for a string.
pub(crate) fn text_at<'a>(document: &'a Value, pointer: &str) -> Result<&'a str> {
    value_at(document, pointer)?
        .as_str()
        .with_context(|| format!("{pointer} is not a text in {document}"))
}

/// Like [`at`], for a list.
pub(crate) fn list_at<'a>(document: &'a Value, pointer: &str) -> Result<&'a Vec<Value>> {
    value_at(document, pointer)?
        .as_array()
        .with_context(|| format!("{pointer} is not a list in {document}"))
}

/// Like [`at`], for a map.
pub(crate) fn map_at<'a>(
    document: &'a Value,
    pointer: &str,
) -> Result<&'a serde_json::Map<String, Value>> {
    value_at(document, pointer)?
        .as_object()
        .with_context(|| format!("{pointer} is not a map in {document}"))
}

/// Like [`at`], for a whole number.
pub(crate) fn number_at(document: &Value, pointer: &str) -> Result<u64> {
    value_at(document, pointer)?
        .as_u64()
        .with_context(|| format!("{pointer} is not a number in {document}"))
}
