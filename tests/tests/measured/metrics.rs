//! The page of metrics costs the same however many tasks there are.

use anyhow::{Result, ensure};
use sched_tests::tasks::{now_ms, sample, schedule_at, submission, task};
use sched_tests::{Plan, figures, scenario};
use std::time::Duration;
use tokio::time::Instant;

const TASKS: usize = 1_000_000;
/// As many as the page shows.
const MISSED_TASKS: usize = 500;
const SCRAPES: usize = 51;
/// Longest time of the median scrape, with a new connection.
const SCRAPE_LIMIT: Duration = Duration::from_millis(20);

#[test]
fn metrics_of_a_million_tasks_take_less_than_20_ms() {
    scenario(Plan::nodes(1), Duration::from_secs(600), async |cluster| {
        let missed = (0..MISSED_TASKS).map(|number| {
            let mut task = task(schedule_at(now_ms() - 24 * 3600 * 1000), sample(0, 0));
            task.name = Some(format!("late-{number}"));
            submission(task)
        });
        let missed = missed.collect::<Result<Vec<_>>>()?;
        for accepted in cluster.client()?.submit_many(&missed).await? {
            accepted?;
        }
        figures::fill_queue(cluster, TASKS).await?;

        let mut times = Vec::with_capacity(SCRAPES);
        for _ in 0..SCRAPES {
            let start = Instant::now();
            let (status, page) = cluster.nodes[0].get("/metrics").await?;
            times.push(start.elapsed());
            let series = page.matches("\nsched_problem_start_timestamp_seconds{").count();
            ensure!(
                status == 200 && series == MISSED_TASKS,
                "status {status}, {series} tasks"
            );
        }
        times.sort_unstable();
        let (median, longest) = (times[SCRAPES / 2], times[SCRAPES - 1]);
        println!("metrics of {TASKS} tasks, {MISSED_TASKS} of them missed: p50 {median:.1?}, longest {longest:.1?}");
        ensure!(median < SCRAPE_LIMIT, "{median:?}");
        Ok(())
    });
}
