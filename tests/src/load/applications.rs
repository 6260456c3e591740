//! Callers and workers of the job libraries during faults. `clients/conformance/chaos_load.py` runs
//! and checks them.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use crate::{Cluster, binaries, eventually};

/// The running load. If it is dropped, its input closes, and it kills its workers and exits.
#[derive(Debug)]
pub struct Applications(Child);

impl Applications {
    /// Starts the load, with the addresses of all nodes, spare ones included. Returns when both
    /// libraries have run a job: their start saturates a small machine, and a fault at that time
    /// would meet workers whose heartbeats are late already.
    ///
    /// # Errors
    /// The cluster creates no token, or Python is not set up.
    pub async fn start(cluster: &Cluster, seed: u64, deletes_calls: bool) -> Result<Self> {
        let token =
            cluster.cli_ok(&["token", "create", "jobs", "--role", "app", "--program"]).await?;
        let child = Command::new(binaries::repository().join(".tools/python/bin/python"))
            .arg(binaries::repository().join("clients/conformance/chaos_load.py"))
            .arg(cluster.folder())
            .arg(seed.to_string())
            .env("SCHED_ENDPOINT", cluster.endpoints().join(","))
            .env("SCHED_TOKEN", token.trim())
            .env("DELETES_CALLS", deletes_calls.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let child = child.context("starting Python; `scripts/setup.sh client` installs it")?;
        eventually("both libraries run jobs", Duration::from_secs(60), async || {
            ensure!(
                ["python", "typescript"]
                    .iter()
                    .all(|library| cluster.file(library).join("events").exists())
            );
            Ok(())
        })
        .await?;
        Ok(Self(child))
    }

    /// Ends the load, waits for its jobs, and returns the violations.
    ///
    /// # Errors
    /// Its output cannot be read.
    pub async fn finish(mut self) -> Result<Vec<String>> {
        // If the load has died, its exit status says more than this error.
        let _ = self.0.stdin.take().context("its input")?.write_all(b"\n").await;
        let output = self.0.wait_with_output().await?;
        let failure = (!output.status.success())
            .then(|| format!("the load of jobs ended with {}", output.status));
        Ok(String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(str::to_owned)
            .chain(failure)
            .collect())
    }
}
