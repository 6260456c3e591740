//! The page of metrics costs the same however many tasks there are.

use anyhow::{Result, ensure};
use sched_tests::tasks::{now_ms, sample, schedule_at, submission, task};
use sched_tests::{Plan, figures, scenario};
use std::time::Duration;
use tokio::time::Instant;

const TASKS: usize = 1_000_000;
/// As many as the page shows. Each costs two reads.
const MONITORED_TASKS: usize = 500;
const SCRAPES: usize = 51;
/// Longest time of the median scrape, with a new connection.
const SCRAPE_LIMIT: Duration = Duration::from_millis(20);

#[test]
fn metrics_of_a_million_tasks_take_less_than_20_ms() {
    scenario(Plan::nodes(1), Duration::from_secs(600), async |cluster| {
        let in_a_day = now_ms() + 24 * 3600 * 1000;
        let monitored = (0..MONITORED_TASKS).map(|_| {
            let mut task = task(schedule_at(in_a_day), sample(0, 0));
            task.labels.insert("monitor".to_owned(), "26h".to_owned());
            submission(task)
        });
        let monitored = monitored.collect::<Result<Vec<_>>>()?;
        for accepted in cluster.client()?.submit_many(&monitored).await? {
            accepted?;
        }
        figures::fill_queue(cluster, TASKS).await?;

        let mut times = Vec::with_capacity(SCRAPES);
        for _ in 0..SCRAPES {
            let start = Instant::now();
            let (status, page) = cluster.nodes[0].get("/metrics").await?;
            times.push(start.elapsed());
            let series = page.matches("\nsched_task_last_success_timestamp_seconds{").count();
            ensure!(
                status == 200 && series == MONITORED_TASKS,
                "status {status}, {series} tasks"
            );
        }
        times.sort_unstable();
        let (median, longest) = (times[SCRAPES / 2], times[SCRAPES - 1]);
        println!(
            "metrics of {TASKS} tasks, {MONITORED_TASKS} of them monitored: p50 {median:.1?}, longest {longest:.1?}"
        );
        ensure!(median < SCRAPE_LIMIT, "{median:?}");
        Ok(())
    });
}
