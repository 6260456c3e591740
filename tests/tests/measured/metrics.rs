//! The page of metrics costs the same however many tasks there are.

use std::time::Duration;

use anyhow::ensure;
use sched_tests::load::figures;
use sched_tests::tasks::failing_task;
use sched_tests::{Plan, eventually, scenario};
use tokio::time::Instant;

const TASKS: usize = 1_000_000;
/// As many as the page shows.
const FAILED_TASKS: usize = 500;
const PROBLEM_SERIES: &str = "\nsched_problem_start_timestamp_seconds{";
const SCRAPES: usize = 51;
/// Longest time of the median scrape, with a new connection.
const SCRAPE_LIMIT: Duration = Duration::from_millis(20);

#[test]
fn metrics_of_a_million_tasks_take_less_than_20_ms() {
    scenario(Plan::nodes(1), Duration::from_secs(600), async |cluster| {
        figures::submit_all(cluster, FAILED_TASKS, failing_task).await?;
        eventually("each failure is a problem", Duration::from_secs(60), async || {
            let (_, page) = cluster.nodes[0].get("/metrics").await?;
            ensure!(page.matches(PROBLEM_SERIES).count() == FAILED_TASKS, "{page}");
            Ok(())
        })
        .await?;
        figures::fill_queue(cluster, TASKS).await?;

        let mut times = Vec::with_capacity(SCRAPES);
        for _ in 0..SCRAPES {
            let start = Instant::now();
            let (status, page) = cluster.nodes[0].get("/metrics").await?;
            times.push(start.elapsed());
            let series = page.matches(PROBLEM_SERIES).count();
            ensure!(status == 200 && series == FAILED_TASKS, "status {status}, {series} tasks");
        }
        times.sort_unstable();
        let median = times[SCRAPES / 2];
        let longest = times[SCRAPES - 1];
        println!(
            "metrics of {TASKS} tasks, {FAILED_TASKS} of them failed: p50 {median:.1?}, longest \
             {longest:.1?}"
        );
        ensure!(median < SCRAPE_LIMIT, "{median:?}");
        Ok(())
    });
}
