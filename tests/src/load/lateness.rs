//! Lateness of tasks that are due at a steady rate.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use tokio::time::{Instant, sleep_until};

use super::{Meter, Report};
use crate::keys::Link;
use crate::stats::Samples;
use crate::tasks;

/// Label of the tasks of one measurement.
const LABEL: &str = "lateness";
/// Tasks per call.
const BATCH_SIZE: usize = 500;
/// Runs per page.
const PAGE_SIZE: u32 = 1000;
/// Longest time for all runs to end after the last task was due.
const RUNS_END_TIMEOUT: Duration = Duration::from_secs(60);

/// One-shots with the `sample` action, due at equal intervals.
#[derive(Clone, Debug)]
pub struct Lateness {
    /// Tasks due per second.
    pub rate: f64,
    /// Length of the measurement.
    pub duration: Duration,
    /// Pause between submitting the tasks and the first due time.
    pub lead: Duration,
    /// Processes whose cost is measured.
    pub pids: Vec<u32>,
}

impl Lateness {
    /// Submits the tasks, waits until they have run, and reads the lateness of each run.
    ///
    /// # Errors
    /// A task was rejected, or did not run.
    pub async fn run(&self, client: &mut SchedulerClient<Link>, name: &str) -> Result<Report> {
        let count = (self.rate * self.duration.as_secs_f64()).ceil() as usize;
        // Submitting is not measured. This allows for 2,000 tasks per second.
        let loading = Duration::from_secs_f64(count as f64 / 2_000.0);
        let first_ms = tasks::now_ms() + i64::try_from((loading + self.lead).as_millis())?;
        let ids = self.submit_tasks(client, count, first_ms).await?;
        ensure!(
            tasks::now_ms() < first_ms,
            "submitting {count} tasks took longer than {:?}",
            loading + self.lead
        );

        let wait_ms = u64::try_from(first_ms - tasks::now_ms()).unwrap_or(0);
        let begin = Instant::now() + Duration::from_millis(wait_ms);
        sleep_until(begin).await;
        let meter = Meter::start(&self.pids)?;
        sleep_until(begin + self.duration).await;
        let (seconds, cost) = meter.stop(count as u64)?;
        let latency = self.collect(client, &ids, begin + self.duration + RUNS_END_TIMEOUT).await?;
        Ok(Report {
            name: name.to_owned(),
            seconds,
            ops: latency.len() as u64,
            errors: 0,
            last_error: None,
            ops_per_second: latency.len() as f64 / seconds,
            latency: latency.summary(),
            cost,
        })
    }

    async fn submit_tasks(
        &self,
        client: &mut SchedulerClient<Link>,
        count: usize,
        first_ms: i64,
    ) -> Result<Vec<u64>> {
        let mut ids = Vec::with_capacity(count);
        let label = first_ms.to_string();
        for start in (0..count).step_by(BATCH_SIZE) {
            let items = (start..count.min(start + BATCH_SIZE)).map(|index| {
                let due = first_ms + (index as f64 * 1000.0 / self.rate) as i64;
                let mut task = tasks::task(tasks::schedule_at(due), tasks::sample(0, 0));
                task.labels.insert(LABEL.to_owned(), label.clone());
                tasks::submit_request(task)
            });
            let request = v1::SubmitManyRequest { items: items.collect() };
            let reply = client.submit_many(request).await.context("submitting tasks")?.into_inner();
            for result in reply.results {
                match result.result {
                    Some(v1::submit_result::Result::Accepted(reply)) => ids.push(reply.id),
                    other => bail!("a task was not accepted: {other:?}"),
                }
            }
        }
        Ok(ids)
    }

    /// Reads finished runs, newest first, until all tasks are found.
    async fn collect(
        &self,
        client: &mut SchedulerClient<Link>,
        ids: &[u64],
        end: Instant,
    ) -> Result<Samples> {
        let mut late: BTreeMap<u64, Option<i64>> = ids.iter().map(|id| (*id, None)).collect();
        loop {
            let mut cursor = String::new();
            loop {
                let states = vec![v1::RunState::Finished.into()];
                let request = v1::ListRunsRequest {
                    states,
                    limit: PAGE_SIZE,
                    cursor,
                    ..v1::ListRunsRequest::default()
                };
                let reply =
                    client.list_runs(request).await.context("reading finished runs")?.into_inner();
                for run in reply.runs {
                    if let Some(seen) = run.id.and_then(|id| late.get_mut(&id.task)) {
                        *seen = Some(run.late_ms.context("a finished run says how late it was")?);
                    }
                }
                cursor = reply.cursor;
                if cursor.is_empty() || late.values().all(Option::is_some) {
                    break;
                }
            }
            let missing = late.values().filter(|seen| seen.is_none()).count();
            if missing == 0 {
                break;
            }
            if Instant::now() >= end {
                let first = late.iter().find(|(_, seen)| seen.is_none()).map(|(id, _)| *id);
                let task = v1::TaskRef { by: first.map(v1::task_ref::By::Id) };
                let subject = Some(v1::explain_request::Subject::Task(task));
                let told = client.explain(v1::ExplainRequest { subject }).await;
                bail!("{missing} of {} tasks have not finished; the first: {told:?}", ids.len());
            }
            sleep_until(Instant::now() + Duration::from_millis(200)).await;
        }
        let samples = late
            .into_values()
            .flatten()
            .map(|ms| Duration::from_millis(u64::try_from(ms).unwrap_or(0)));
        Ok(samples.collect())
    }
}
