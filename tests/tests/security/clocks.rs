//! Wrong clocks lock no user out, and no token expires early or late.

use std::time::Duration;

use anyhow::{Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::chaos::shim::{self, Shim};
use sched_tests::{Cluster, Plan, Site, eventually, ports, scenario};
use sched_trust::Token;
use tonic::Code;

use crate::{EVENT_TIMEOUT, token};

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: i64 = 365 * DAY_MS;
/// Timeout of a scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(240);
/// Time in which the leader compares the clocks several times.
const CLOCK_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn cluster_serves_requests_with_clocks_thirty_years_off() {
    for off_ms in [-30 * YEAR_MS, 30 * YEAR_MS] {
        scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
            let clocks = start(cluster, off_ms).await?;
            check_task_runs(cluster).await?;
            // One clock is corrected, and now differs from the others.
            clocks[2].set_clock(0)?;
            check_task_runs(cluster).await
        });
    }
}

#[test]
fn tokens_expire_by_the_time_of_the_cluster() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let clocks = start(cluster, 0).await?;
        let short = token(cluster, "viewer", |request| {
            request.lifetime_ms = Some(90 * DAY_MS.unsigned_abs())
        })
        .await?;
        let endless = token(cluster, "viewer", |_| {}).await?;

        // The leader's clock jumps, and its machine restarts with it.
        let leader = cluster.leader().await?;
        clocks[leader].set_clock(3 * YEAR_MS)?;
        check_task_runs(cluster).await?;
        cluster.sigterm(leader).await?;
        cluster.start(leader)?;
        eventually("another node leads", CLOCK_CHECK_TIMEOUT, async || {
            ensure!(cluster.leader().await? != leader);
            Ok(())
        })
        .await?;
        check_task_runs(cluster).await?;
        for token in [&short, &endless] {
            ensure!(is_valid(cluster, token).await?, "a token has expired early");
        }

        // The machines are off for two years.
        for node in 0..3 {
            cluster.sigterm(node).await?;
        }
        for clock in &clocks {
            clock.set_clock(2 * YEAR_MS)?;
        }
        cluster.start_all().await?;
        check_task_runs(cluster).await?;
        eventually("the token has expired", EVENT_TIMEOUT, async || {
            ensure!(!is_valid(cluster, &short).await?);
            Ok(())
        })
        .await?;
        ensure!(is_valid(cluster, &endless).await?, "a token without an end has expired");
        Ok(())
    });
}

/// Starts three nodes whose clocks are off.
async fn start(cluster: &mut Cluster, off_ms: i64) -> Result<Vec<Shim>> {
    let library = shim::compile_library(cluster.folder())?;
    let mut sites = Vec::new();
    let mut clocks = Vec::new();
    for (node, ports) in ports::free(6)?.chunks(2).enumerate() {
        let clock = Shim::new(cluster.file(&format!("clock-{node}")))?;
        clock.set_clock(off_ms)?;
        let mut site =
            Site::new(format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
        site.environment = clock.environment(&library);
        sites.push(site);
        clocks.push(clock);
    }
    cluster.add_initial_nodes(Plan::nodes(3).with_sites(sites))?;
    cluster.start_all().await?;
    Ok(clocks)
}

/// Runs a task. Its request id does not depend on the client's clock, which is right.
async fn check_task_runs(cluster: &Cluster) -> Result<()> {
    let id = rand::random::<u64>().to_string();
    let line = ["enqueue", "--sample", "ok", "--wait", "--request-id", &id];
    cluster.cli_ok(&line).await.map(drop)
}

async fn is_valid(cluster: &Cluster, token: &Token) -> Result<bool> {
    let node = &cluster.nodes[cluster.leader().await?];
    match SchedulerClient::new(node.dial(token)?).status(v1::StatusRequest {}).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::Unauthenticated => Ok(false),
        Err(status) => Err(status.into()),
    }
}
