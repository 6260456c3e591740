//! HTTP routes for queues.

use sched_proto::v1;

use super::plain::plain;
use super::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        plain!(
            GET "/queues" ListQueuesRequest { namespace: query },
            "Lists the queues that have work or workers"
        )
        .pages("queues"),
        plain!(
            POST "/queues/{queue}/retry" SettleQueueRequest { queue: path, namespace: namespace },
            "Retries all failed calls and tasks of a queue"
        )
        .request(|_| Ok(v1::SettleQueueRequest { retry: true, ..Default::default() }))
        .document(),
        plain!(
            POST "/queues/{queue}/dismiss" SettleQueueRequest { queue: path, namespace: namespace },
            "Dismisses all failed calls and tasks of a queue; their runs are kept"
        )
        .document(),
    ]
}
