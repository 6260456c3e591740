//! Ten thousand workers lose their leader.

use std::time::Duration;

use anyhow::Result;
use rustix::process::{Resource, getrlimit, setrlimit};
use sched_tests::{Cluster, Fleet, Plan, procfs, promptly};
use tokio::time::{Instant, sleep};

use super::{Figure, Row};

/// Workers, with a connection each.
const WORKERS: usize = 10_000;
/// Longest wait for all workers.
const TIMEOUT: Duration = Duration::from_secs(60);
/// More than a lease: by then, every session has been renewed or has expired.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(12);

pub(super) async fn rows() -> Result<Vec<Row>> {
    let mut cluster = Cluster::new(Plan::nodes(3).with_option("--slots", "0")).await?;
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let mut fleet = Fleet::start(&cluster, WORKERS, 1);
    fleet.wait_until_connected(TIMEOUT).await?;
    sleep(LEASE_EXPIRY_WAIT).await;
    fleet.wait_until_connected(TIMEOUT).await?;
    fleet.take_stats();
    let old = cluster.leader().await?;
    let killed = Instant::now();
    cluster.kill9(old).await?;
    let new = promptly("another leader", TIMEOUT, async || cluster.leader().await).await?;
    fleet.wait_until_connected(TIMEOUT).await?;
    let seconds = killed.elapsed().as_secs_f64();
    sleep(LEASE_EXPIRY_WAIT).await;
    let leader = &cluster.nodes[new];
    let figures = vec![
        Figure::new("all are back after", seconds, " s"),
        Figure::new("expired", leader.metric("sched_sessions_expired_total").await?, "")
            .at_most(0.0),
        Figure::new(
            "longest time without contact",
            fleet.stats().oldest_contact.as_secs_f64(),
            " s",
        ),
        Figure::new("RSS of the leader", procfs::resident_mib(leader.pid()?)?, " MiB"),
    ];
    Ok(vec![Row::new("failover", "10,000 idle workers", figures)])
}
