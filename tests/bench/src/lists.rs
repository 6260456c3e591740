//! Latency of list pages with many tasks and runs.

use std::time::Instant;

use anyhow::Result;
use sched_proto::v1;
use sched_tests::stats::Samples;
use sched_tests::tasks;

use super::long::LongQueue;
use super::{Figure, Row, Settings};

/// Pages read of each list.
const PAGES_PER_LIST: usize = 300;
/// Entries of a page.
const PAGE_SIZE: u32 = 100;

pub(super) async fn rows(settings: &Settings, long: &mut LongQueue) -> Result<Vec<Row>> {
    let filled = long.get_or_fill_with_runs(settings).await?;
    let cluster = &filled.cluster;
    let count = filled.count;
    let mut api = cluster.nodes[cluster.leader().await?].api();
    let mut lists = Samples::default();
    let mut runs = Samples::default();
    let mut states = Samples::default();
    let mut tasks_cursor = String::new();
    let mut runs_cursor = String::new();
    for _ in 0..PAGES_PER_LIST {
        let start = Instant::now();
        let request = v1::ListTasksRequest {
            limit: PAGE_SIZE,
            cursor: tasks_cursor,
            ..v1::ListTasksRequest::default()
        };
        tasks_cursor = api.list_tasks(request).await?.into_inner().cursor;
        lists.record(start.elapsed());
        let start = Instant::now();
        let request = v1::ListRunsRequest {
            states: vec![v1::RunState::Finished.into()],
            limit: PAGE_SIZE,
            cursor: runs_cursor,
            ..v1::ListRunsRequest::default()
        };
        runs_cursor = api.list_runs(request).await?.into_inner().cursor;
        runs.record(start.elapsed());
        let start = Instant::now();
        api.status(v1::StatusRequest {}).await?;
        states.record(start.elapsed());
    }
    let p99 = |name: &str, samples: &Samples| {
        Figure::new(name, samples.summary().p99_ms, " ms").at_most(20.0)
    };
    let figures = vec![p99("list p99", &lists), p99("runs p99", &runs), p99("status p99", &states)];
    let setting = format!("{count} queued tasks, {count} ended runs, pages of {PAGE_SIZE}");
    let row = Row::new("a page of a list", &setting, figures);
    Ok(vec![row.with_remarks(format!("measured at {}", tasks::rfc3339(tasks::now_ms())))])
}
