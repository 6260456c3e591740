//! Lists [queues](sched_core::run::queue).

use std::collections::BTreeMap;

use sched_core::StorageFault;
use sched_core::api_method::ApiMethod;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::jobs::NAMESPACE_LABEL;
use sched_core::run::queue::{QueueCounts, is_application_queue};
use sched_core::tables::{Key, Table, View, decode_record, keys};
use sched_core::workers::session::Session;
use sched_proto::v1::{ListQueuesReply, ListQueuesRequest, Queue};
use tonic::Status;

use super::CallerApi;
use super::jobs::figures::{available_workers, oldest_waiting_call};
use super::lists::page_size;
use super::tasks::task_filter::Filter;
use super::tasks::task_lists::{decode_cursor, encode_cursor};
use crate::shared::{StopOnFault, offload};
use crate::state;

/// Maximum number of jobs that are searched for the oldest waiting call of a queue.
const JOBS_PER_QUEUE_MAX: usize = 1000;

/// Handles `ListQueues`.
pub(crate) async fn list(
    api: &CallerApi,
    request: ListQueuesRequest,
) -> Result<ListQueuesReply, Status> {
    let limit = page_size(request.limit)?;
    let (_, after) = decode_cursor(&request.cursor)?;
    let filter = Filter::new(request.namespace, BTreeMap::new(), "")?;
    let (view, access) = api.read(ApiMethod::ListQueues).await?;
    filter.check_access(&access, ApiMethod::ListQueues)?;
    let mut namespaces = filter.namespaces_to_read(&access);
    // Require access to the whole namespace, so that a token limited to certain tasks learns
    // nothing about other tasks.
    namespaces.retain(|name| access.can_access_namespace(name.as_deref().unwrap_or_default()));
    offload(move || read_page(&view, &namespaces, &after, limit).or_stop()).await
}

/// Returns one page of queues, starting after the key `after`. A `None` in `namespaces` means all
/// namespaces.
fn read_page(
    view: &impl View,
    namespaces: &[Option<String>],
    after: &[u8],
    limit: usize,
) -> Result<ListQueuesReply, StorageFault> {
    let workers = available_workers(view)?;
    let oldest = oldest_due_times(view)?;
    let mut found: BTreeMap<Vec<u8>, QueueCounts> = BTreeMap::new();
    for namespace in namespaces {
        let (first, to) = keys::Queue::matching(namespace.as_deref());
        let range = first.max([after, &[0]].concat())..to;
        if !range.is_empty() {
            let idle = workers.iter().flat_map(served_queues).filter(|key| range.contains(key));
            found.extend(idle.map(|key| (key, QueueCounts::default())));
            for (key, value) in view.scan(Table::Groups, &range.start, &range.end, limit + 1)? {
                let counts = decode_record(Table::Groups, &key, &value)?;
                found.insert(key, counts);
            }
        }
    }
    let last = found.keys().nth(limit - 1).filter(|_| found.len() > limit);
    let cursor = last.map(|key| encode_cursor(&(0, key.clone()))).unwrap_or_default();
    let queues =
        found.into_iter().take(limit).map(|(key, [scheduled, waiting, running, failed])| {
            let (namespace, name) = keys::Queue::decode(&key).unwrap_or_default();
            let serves = |worker: &&Session| {
                worker.queues.contains(name)
                    && worker.namespaces.allows(namespace)
                    && worker.labels.get(NAMESPACE_LABEL).is_none_or(|own| own == namespace)
            };
            // A paused job has no ready or blocked runs, so look into the backlogs too.
            let mut due = Vec::from_iter(oldest.get(&key).copied());
            if waiting > 0 {
                for (job, _) in
                    keys::Job::with(namespace).with(name).scan(view, JOBS_PER_QUEUE_MAX)?
                {
                    due.extend(oldest_waiting_call(view, keys::Job::parts(&job)?.2)?);
                }
            }
            Ok(Queue {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                scheduled,
                waiting,
                running,
                failed,
                oldest_unix_ms: due.into_iter().min(),
                workers: workers.iter().filter(serves).count() as u32,
            })
        });
    Ok(ListQueuesReply { queues: queues.collect::<Result<_, StorageFault>>()?, cursor })
}

/// Returns the table keys of the queues that a worker serves. They are in the namespace of its
/// application, or else in its first namespace. The queue list includes these queues even if they
/// are empty.
fn served_queues(worker: &Session) -> impl Iterator<Item = Vec<u8>> {
    let first = worker.namespaces.names().and_then(|names| names.first());
    let own = worker.labels.get(NAMESPACE_LABEL).filter(|own| worker.namespaces.allows(own));
    let namespace = own.or(first).map_or(DEFAULT_NAMESPACE, String::as_str);
    let queues = worker.queues.iter().filter(|name| is_application_queue(name));
    queues.map(move |name| Key::Queue(namespace, name).encode())
}

/// Maps each queue's key to the due time of its oldest ready or blocked run. The map is computed on
/// demand, because an index by queue would add two writes per job.
fn oldest_due_times(view: &impl View) -> Result<BTreeMap<Vec<u8>, i64>, StorageFault> {
    let mut oldest = BTreeMap::new();
    for run in state::first_waiting_runs(view)? {
        if let Some(queue) = &run.queue {
            let due = oldest.entry(Key::Queue(&run.namespace, queue).encode()).or_insert(i64::MAX);
            *due = run.due_since().as_millis().min(*due);
        }
    }
    Ok(oldest)
}

#[cfg(test)]
mod tests {
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::api::lists::tests::{apply, submit};

    #[test]
    fn queues_are_listed_page_by_page_with_their_oldest_run() {
        let mut tables = MemTables::new();
        let jobs = [
            ("shop", "a", "0"),
            ("shop", "a", "9"),
            ("shop", "@container", "0"),
            ("shop", "b", "0"),
            ("shops", "a", "0"),
        ];
        for (second, (namespace, queue, priority)) in (1..).zip(jobs) {
            let mut spec = TaskSpec::new(Schedule::Now, EncodedAction::default());
            spec.namespace = namespace.to_owned();
            spec.action.queue = Some(queue.to_owned());
            spec.policy.set("priority", priority).unwrap();
            apply(&mut tables, second as u64, second, submit(spec));
        }
        let page = |cursor: &str| {
            let page = read_page(
                &tables,
                &[Some("shop".to_owned())],
                &decode_cursor(cursor).unwrap().1,
                1,
            )
            .unwrap();
            let [queue] = &page.queues[..] else { panic!("{page:?}") };
            (format!("{} {} {}", queue.name, queue.waiting, queue.oldest_unix_ms()), page.cursor)
        };
        let (first, cursor) = page("");
        assert_eq!(first, "a 2 1000");
        assert_eq!(page(&cursor), ("b 1 4000".to_owned(), String::new()));
        assert_eq!(read_page(&tables, &[None], &[], 9).unwrap().queues.len(), 3);
    }
}
