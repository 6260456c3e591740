//! Verbs that manage workers.

use std::time::Duration;

use sched_client::v1;
use sched_document::view::{ForgottenWorkerView, WorkerDrainView};

use super::CommandContext;
use crate::args::WorkersVerb;
use crate::error::CliError;
use crate::{output, view};

/// How often to check whether a drained worker still has runs.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run_workers_command(
    cluster: &CommandContext,
    verb: Option<WorkersVerb>,
) -> Result<(), CliError> {
    match verb {
        None => {
            let workers = cluster.client.list_all(v1::WorkersRequest::default()).await?;
            cluster.print(&workers[..], view::format_worker_table)
        }
        Some(WorkersVerb::Drain { worker, note, wait }) => {
            let request = v1::DrainWorkerRequest { request: None, worker: worker.clone(), note };
            cluster.client.call(request).await?;
            if wait {
                wait_until_drained(cluster, &worker).await?;
            }

            let result = WorkerDrainView { worker, drained: true };
            cluster.print(&result, |result| format!("{} drained\n", result.worker))
        }
        Some(WorkersVerb::Undrain { worker }) => {
            let request = v1::UndrainWorkerRequest { request: None, worker: worker.clone() };
            cluster.client.call(request).await?;

            let result = WorkerDrainView { worker, drained: false };
            cluster.print(&result, |result| format!("{} gets runs again\n", result.worker))
        }
        Some(WorkersVerb::Forget { worker }) => {
            let request = v1::ForgetWorkerRequest { request: None, worker: worker.clone() };
            cluster.client.call(request).await?;

            let result = ForgottenWorkerView { worker };
            cluster.print(&result, |result| format!("{} forgotten\n", result.worker))
        }
    }
}

/// Waits until a drained worker holds no runs.
async fn wait_until_drained(cluster: &CommandContext, name: &str) -> Result<(), CliError> {
    let mut previously_running = 0;
    loop {
        let workers = cluster.client.list_all(v1::WorkersRequest::default()).await?;
        let worker = workers.iter().find(|worker| worker.name == name);
        let running = worker.map_or(0, |worker| worker.running);
        if running == 0 {
            return Ok(());
        }

        if running != previously_running && cluster.is_human_readable() {
            let runs = if running == 1 { "run" } else { "runs" };
            output::print_message(&format!("waiting for {running} {runs} of {name}"));
        }
        previously_running = running;
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}
