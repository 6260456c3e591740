//! Lists [queues](sched_core::run::queue). A *queue* is a name by which tasks and jobs address the
//! workers that serve it.

use std::collections::BTreeMap;

use sched_core::StorageFault;
use sched_core::api_method::ApiMethod;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::jobs::NAMESPACE_LABEL;
use sched_core::run::Run;
use sched_core::run::queue::{QueueCounts, is_application_queue};
use sched_core::tables::{Key, Table, View, decode_record, keys};
use sched_core::workers::session::Session;
use sched_proto::v1::{ListQueuesReply, ListQueuesRequest, Queue};
use tonic::Status;

use super::CallerApi;
use super::jobs::figures::{available_workers, oldest_waiting_call};
use super::lists::{key_after, page_size};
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
    // The cursor has the format of task lists: the number of an index scan, and a key. Queues need
    // only the key, so the number is always 0.
    let (_, after) = decode_cursor(&request.cursor)?;
    let filter = Filter::new(request.namespace, BTreeMap::new(), "")?;

    let (view, access) = api.read(ApiMethod::ListQueues).await?;
    filter.check_access(&access, ApiMethod::ListQueues)?;

    // Require access to the whole namespace, so that a token limited to certain tasks learns
    // nothing about other tasks.
    let mut namespaces = filter.namespaces_to_read(&access);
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

    let mut counts_by_key: BTreeMap<Vec<u8>, QueueCounts> = BTreeMap::new();
    for namespace in namespaces {
        let (first, to) = keys::Queue::matching(namespace.as_deref());
        let after_cursor = key_after(after);
        let range = first.max(after_cursor)..to;
        if range.is_empty() {
            continue;
        }

        // A queue that a worker serves is listed even if it has no record.
        let served = workers.iter().flat_map(served_queues).filter(|key| range.contains(key));
        counts_by_key.extend(served.map(|key| (key, QueueCounts::default())));
        for (key, value) in view.scan(Table::Groups, &range.start, &range.end, limit + 1)? {
            let counts = decode_record(Table::Groups, &key, &value)?;
            counts_by_key.insert(key, counts);
        }
    }

    let has_more = counts_by_key.len() > limit;
    let cursor = match counts_by_key.keys().nth(limit - 1) {
        Some(last) if has_more => encode_cursor(&(0, last.clone())),
        _ => String::new(),
    };

    let mut queues = Vec::new();
    for (key, counts) in counts_by_key.into_iter().take(limit) {
        let oldest_run_ms = oldest.get(&key).copied();
        queues.push(queue_to_wire(view, &key, counts, oldest_run_ms, &workers)?);
    }
    Ok(ListQueuesReply { queues, cursor })
}

/// Describes the queue that has the table key `key`. `oldest_run_ms` is the due time of its oldest
/// ready or blocked run.
fn queue_to_wire(
    view: &impl View,
    key: &[u8],
    counts: QueueCounts,
    oldest_run_ms: Option<i64>,
    workers: &[Session],
) -> Result<Queue, StorageFault> {
    let (namespace, name) = keys::Queue::decode(key).unwrap_or_default();
    let [scheduled, waiting, running, failed] = counts;

    // `oldest_run_ms` does not cover the calls that still wait in a job's backlog, which are all
    // waiting calls if the job is paused. So look into the backlogs too.
    let mut due_times: Vec<i64> = oldest_run_ms.into_iter().collect();
    if waiting > 0 {
        let jobs = keys::Job::with(namespace).with(name).scan(view, JOBS_PER_QUEUE_MAX)?;
        for (job_key, _) in jobs {
            let (_, _, task) = keys::Job::parts(&job_key)?;
            let is_here = |run: &Run| {
                let own_queue = run.call.as_ref().and_then(|call| call.options.queue.as_deref());
                own_queue.is_none_or(|queue| queue == name)
            };
            let oldest = oldest_waiting_call(view, task)?.filter(is_here);
            due_times.extend(oldest.map(|call| call.due_since().as_millis()));
        }
    }

    let serves_queue = |worker: &&Session| {
        worker.queues.contains(name)
            && worker.namespaces.allows(namespace)
            && worker.labels.get(NAMESPACE_LABEL).is_none_or(|label| label == namespace)
    };
    Ok(Queue {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        scheduled,
        waiting,
        running,
        failed,
        oldest_unix_ms: due_times.into_iter().min(),
        workers: workers.iter().filter(serves_queue).count() as u32,
    })
}

/// Returns the table keys of the queues that a worker serves. They are in the namespace of its
/// application, or else in its first namespace. The queue list includes these queues even if they
/// are empty.
fn served_queues(worker: &Session) -> impl Iterator<Item = Vec<u8>> {
    let first = worker.namespaces.names().and_then(|names| names.first());
    let label = worker.labels.get(NAMESPACE_LABEL).filter(|label| worker.namespaces.allows(label));
    let namespace = label.or(first).map_or(DEFAULT_NAMESPACE, String::as_str);

    let queues = worker.queues.iter().filter(|name| is_application_queue(name));
    queues.map(move |name| Key::Queue(namespace, name).encode())
}

/// Maps each queue's key to the due time of its oldest ready or blocked run. The map is computed on
/// demand, because an index by queue would add two writes per job.
fn oldest_due_times(view: &impl View) -> Result<BTreeMap<Vec<u8>, i64>, StorageFault> {
    let mut oldest = BTreeMap::new();
    for run in state::first_waiting_runs(view)? {
        if let Some(queue) = &run.queue {
            let key = Key::Queue(&run.namespace, queue).encode();
            let due = oldest.entry(key).or_insert(i64::MAX);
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
