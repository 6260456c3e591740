//! Verbs on workers.

use super::CommandContext;
use crate::args::{WorkersArgs, WorkersVerb};
use crate::error::CliError;
use crate::{output, view};
use sched_client::v1;
use sched_document::view::{ForgottenWorkerView, WorkerDrainView};
use std::time::Duration;

/// Pause between two looks at a worker that is being drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run_workers_command(cluster: &CommandContext, args: &WorkersArgs) -> Result<(), CliError> {
    match &args.what {
        None => list(cluster).await,
        Some(WorkersVerb::Drain { worker, note, wait }) => {
            cluster.client.drain_worker(worker, note).await?;
            if *wait {
                wait_until_drained(cluster, worker).await?;
            }
            print_drain_state(cluster, worker, true)
        }
        Some(WorkersVerb::Undrain { worker }) => {
            cluster.client.undrain_worker(worker).await?;
            print_drain_state(cluster, worker, false)
        }
        Some(WorkersVerb::Forget { worker }) => {
            let request = v1::ForgetWorkerRequest { request: None, worker: worker.clone() };
            cluster.client.call(request).await?;
            let worker = worker.clone();
            cluster.print(&ForgottenWorkerView { worker }, |now| {
                format!("{} forgotten\n", output::escape_controls(&now.worker))
            })
        }
    }
}

/// Waits until a drained worker holds no runs.
async fn wait_until_drained(cluster: &CommandContext, name: &str) -> Result<(), CliError> {
    let mut told = 0;
    loop {
        let workers = cluster.client.list_all(v1::WorkersRequest::default()).await?;
        let worker = workers.iter().find(|worker| worker.name == name);
        let running = worker.map_or(0, |worker| worker.running);
        if running == 0 {
            return Ok(());
        }
        if std::mem::replace(&mut told, running) != running && cluster.global.output.is_human_readable() {
            let runs = if running == 1 { "run" } else { "runs" };
            output::print_message(&format!("waiting for {running} {runs} of {}", output::escape_controls(name)));
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

fn print_drain_state(cluster: &CommandContext, worker: &str, drained: bool) -> Result<(), CliError> {
    let worker = worker.to_owned();
    cluster.print(&WorkerDrainView { worker, drained }, |now| {
        let what = if now.drained { "drained" } else { "gets runs again" };
        format!("{} {what}\n", output::escape_controls(&now.worker))
    })
}

async fn list(cluster: &CommandContext) -> Result<(), CliError> {
    let workers = cluster.client.list_all(v1::WorkersRequest::default()).await?;
    cluster.print(&workers, |workers| view::format_worker_table(workers))
}
