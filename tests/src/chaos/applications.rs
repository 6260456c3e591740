//! Callers and workers of the job libraries during faults. `clients/conformance/chaos_load.py` runs and checks them.

use crate::{Cluster, binaries};
use anyhow::{Context, Result};
use std::process::Stdio;
use tokio::process::{Child, Command};

/// The running load.
pub(super) struct Applications(Child);

impl Applications {
    /// Starts the load, with the addresses of all nodes, spare ones included.
    ///
    /// # Errors
    /// The cluster creates no token, or Python is not set up.
    pub(super) async fn start(cluster: &Cluster, seed: u64, has_low_disks: bool) -> Result<Self> {
        let token = cluster.cli_ok(&["token", "create", "jobs", "--role", "app", "--program"]).await?;
        let child = Command::new(binaries::repository().join(".tools/python/bin/python"))
            .arg(binaries::repository().join("clients/conformance/chaos_load.py"))
            .arg(cluster.folder())
            .arg(seed.to_string())
            .env("SCHED_ENDPOINT", cluster.endpoints().join(","))
            .env("SCHED_TOKEN", token.trim())
            .env("LOW_DISKS", has_low_disks.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        Ok(Self(child.context("starting Python; `scripts/setup.sh client` installs it")?))
    }

    /// Ends the load by closing its input, waits for its jobs, and returns the violations.
    ///
    /// # Errors
    /// Its output cannot be read.
    pub(super) async fn finish(self) -> Result<Vec<String>> {
        let output = self.0.wait_with_output().await?;
        let failure = (!output.status.success()).then(|| format!("the load of jobs ended with {}", output.status));
        Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).chain(failure).collect())
    }
}
