//! Verbs that list queues, and retry or dismiss their failures.

use sched_client::v1;

use super::CommandContext;
use crate::args::queues::QueuesVerb;
use crate::error::CliError;
use crate::output;
use crate::table::Table;
use crate::view::or_dash;
use crate::view::time::format_age;

pub(super) async fn run_queues_command(
    cluster: &CommandContext,
    verb: Option<QueuesVerb>,
) -> Result<(), CliError> {
    let (queue, retry, done) = match verb {
        None => return list(cluster).await,
        Some(QueuesVerb::Retry { queue }) => (queue, true, "retried"),
        Some(QueuesVerb::Dismiss { queue }) => (queue, false, "dismissed"),
    };
    let request = v1::SettleQueueRequest {
        request: None,
        namespace: cluster.global.namespace().to_owned(),
        queue,
        retry,
    };
    let reply = cluster.client.call(request).await?;
    if reply.jobs == 0 {
        output::print_hint("`schedcli queues` lists the queues and their failures");
    }
    cluster.print(&reply, |reply| format!("{} {done}\n", reply.jobs))
}

async fn list(cluster: &CommandContext) -> Result<(), CliError> {
    let request =
        v1::ListQueuesRequest { namespace: cluster.global.namespace.clone(), ..Default::default() };
    let queues = cluster.client.list_all(request).await?;
    cluster.print(&queues[..], format_queues)
}

fn format_queues(queues: &[v1::Queue]) -> String {
    Table::format(
        ["QUEUE", "NAMESPACE", "SCHEDULED", "WAITING", "RUNNING", "FAILED", "OLDEST", "WORKERS"],
        queues,
        |queue| {
            [
                queue.name.clone(),
                queue.namespace.clone(),
                queue.scheduled.to_string(),
                queue.waiting.to_string(),
                queue.running.to_string(),
                queue.failed.to_string(),
                or_dash(queue.oldest_unix_ms.map(format_age)),
                queue.workers.to_string(),
            ]
        },
    )
}
