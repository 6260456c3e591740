//! Runs a test on a cluster.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tokio::time::timeout;

use crate::{Cluster, Plan};

/// Creates a cluster and runs `test` on it. Panics with the nodes' logs if the test returns an
/// error, panics or exceeds `limit`.
///
/// Several scenarios run at a time. Tests that measure belong to the proofs, which run one after
/// the other (`scripts/runner/parts.py`).
///
/// # Panics
/// If the test fails.
pub fn scenario(plan: Plan, limit: Duration, test: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.unwrap_or_else(|error| panic!("no runtime: {error}"));
    let start = Instant::now();
    runtime.block_on(async {
        let mut cluster =
            LogsOnPanic(Cluster::new(plan).await.unwrap_or_else(|error| panic!("{error:?}")));
        let formed = start.elapsed();
        let result = timeout(limit, test(&mut cluster.0))
            .await
            .with_context(|| format!("not done within {limit:?}"));
        if let Err(error) =
            result.and_then(|result| result).and_then(|()| check_no_consensus_stall(&cluster.0))
        {
            panic!("{error:?}");
        }
        eprintln!(
            "formed in {:.1} s, all took {:.1} s",
            formed.as_secs_f64(),
            start.elapsed().as_secs_f64()
        );
    });
}

/// Whether `make prove` runs this program.
pub fn is_prove_run() -> bool {
    std::env::var_os("PROVE").is_some()
}

/// Checks a delay in `make prove`, which runs the tests named `*_promptly` alone. Elsewhere, the
/// delay depends on the other tests.
///
/// # Errors
/// The delay is not below the limit.
pub fn check_delay(what: &str, delay: Duration, limit: Duration) -> Result<()> {
    if is_prove_run() {
        println!("{what}: {delay:.2?}");
        ensure!(delay < limit, "{what}: expected less than {limit:?}, got {delay:?}");
    }
    Ok(())
}

/// Checks that no node has computed for long on its thread of consensus. A node counts processor
/// time, so a busy machine is no excuse.
fn check_no_consensus_stall(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        // A node that was never started has no log.
        let log = node.log().unwrap_or_default();
        if let Some(line) = log.lines().find(|line| line.contains("consensus stalled")) {
            bail!("{}: {line}", node.name);
        }
    }
    Ok(())
}

/// Prints the logs on panic.
struct LogsOnPanic(Cluster);

impl Drop for LogsOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0.log_tails());
            self.0.keep_folder_if_requested();
        }
    }
}
