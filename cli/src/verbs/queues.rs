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
    let (queue, retry) = match verb {
        None => return list(cluster).await,
        Some(QueuesVerb::Retry { queue }) => (queue, true),
        Some(QueuesVerb::Dismiss { queue }) => (queue, false),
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
    let result = if retry { "retried" } else { "dismissed" };
    cluster.print(&reply, |reply| format!("{} {result}\n", reply.jobs))
}

async fn list(cluster: &CommandContext) -> Result<(), CliError> {
    let request =
        v1::ListQueuesRequest { namespace: cluster.global.namespace.clone(), ..Default::default() };
    let queues = cluster.client.list_all(request).await?;
    cluster.print(&queues[..], format_queues)
}

fn format_queues(queues: &[v1::Queue]) -> String {
    let header =
        ["QUEUE", "NAMESPACE", "SCHEDULED", "WAITING", "RUNNING", "FAILED", "OLDEST", "WORKERS"];
    Table::format(header, queues, |queue| {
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
    })
}
