//! The dispatcher assigns ready runs to workers with free slots.

use super::{RETRY, Term};
use crate::shared::{OrStop, Shared};
use crate::state::{self, END};
use sched_core::access::DEFAULT_NAMESPACE;
use sched_core::command::{AssignItem, Command, Fault, Reply};
use sched_core::ids::RunId;
use sched_core::limits::ROUND_ITEMS_MAX;
use sched_core::plan::Candidate;
use sched_core::tables::{Key, Table, View, decode_ready};
use sched_core::task::Placement;
use sched_raft::ProposeError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long the remembered heads of the ready list are trusted. The list has parts, one for each set of demands on workers. Each part is
/// read from its head, because before it are only deleted entries that the database has not compacted yet. A run with a higher priority may
/// be added before the head; it is found within this time.
const HEAD_TRUSTED: Duration = Duration::from_millis(100);
/// Parts of the ready list read per round. The next round continues after the last one.
const PARTS_MAX: usize = 256;

/// Runs read per round from one part with demands.
const PART_RUNS_MAX: usize = 64;

/// Assigns ready runs until the term ends.
pub(super) async fn run(shared: Arc<Shared>, term: Arc<Term>) {
    let mut heads = Heads::default();
    loop {
        match round(&shared, &term, &mut heads).await {
            Round::Idle => term.dispatch.notified().await,
            Round::Again => {}
            Round::Failed => tokio::time::sleep(RETRY).await,
        }
    }
}

enum Round {
    /// No run is ready, or no slot is free.
    Idle,
    Again,
    Failed,
}

async fn round(shared: &Shared, term: &Term, heads: &mut Heads) -> Round {
    let free = term.registry.free().min(ROUND_ITEMS_MAX);
    if free == 0 {
        heads.note_change();
        return Round::Idle;
    }
    let ready = heads
        .ready(&shared.replica.view(), free, |queue, placement, namespace| {
            term.registry.fits(queue, placement, namespace)
        })
        .or_stop();
    let items = term.registry.place(&ready);
    if items.is_empty() {
        if heads.is_search_over() {
            return Round::Idle;
        }
        // Other tasks share this thread.
        tokio::task::yield_now().await;
        return Round::Again;
    }
    heads.note_change();
    let result = super::propose_one(shared, Command::Assign { items: items.clone() }).await;
    if settle(shared, term, &items, result).await {
        Round::Again
    } else {
        Round::Failed
    }
}

/// Frees the slots of runs that were not assigned. Returns false if nothing was assigned, for a temporary reason.
pub(super) async fn settle(
    shared: &Shared,
    term: &Term,
    items: &[AssignItem],
    result: Result<Reply, ProposeError>,
) -> bool {
    match result {
        Ok(Reply::Assigned(tokens)) => {
            // A worker whose token has just expired gets nothing. Its stream ends soon.
            let is_any_assigned = tokens.iter().any(Option::is_some);
            for (n, item) in items.iter().enumerate() {
                if tokens.get(n).copied().flatten().is_some() {
                    shared.counters.assigned.add(1);
                } else {
                    shared.counters.refused.add(1);
                    term.registry.release(item.session, item.run);
                }
            }
            is_any_assigned
        }
        Err(ProposeError::Unknown { reason }) => {
            tracing::warn!(
                reason,
                term = term.number,
                "outcome of assignment unknown, reading the tables"
            );
            find_out(shared, term, items).await;
            false
        }
        other => {
            if let Err(e) = other {
                tracing::info!(error = %e, term = term.number, "runs not assigned");
            }
            items
                .iter()
                .for_each(|item| term.registry.release(item.session, item.run));
            false
        }
    }
}

/// Reads the tables to resolve an assignment with unknown outcome. Its slots stay reserved until then.
async fn find_out(shared: &Shared, term: &Term, items: &[AssignItem]) {
    while let Err(e) = shared.replica.read_barrier().await {
        tracing::info!(error = %e, term = term.number, "read barrier failed, retrying");
        tokio::time::sleep(RETRY).await;
    }
    let view = shared.replica.view();
    for item in items {
        let run = state::run(&view, item.run).or_stop();
        let holder = run.and_then(|run| run.state.holder());
        if holder.is_none_or(|(_, session)| session != item.session) {
            term.registry.release(item.session, item.run);
        }
    }
}

/// Known heads of the parts of the ready list.
#[derive(Default)]
struct Heads {
    /// Runs that any worker can take.
    anywhere: Head,
    /// The other parts, while they are not empty.
    parts: BTreeMap<u64, Head>,
    /// The part to start the next round with, if there are more parts than one round reads. Otherwise 0.
    begin: u64,
    /// Whether parts before `begin` may have runs for a free slot.
    are_earlier_parts_open: bool,
}

impl Heads {
    /// Notes that runs were assigned or slots will be freed, so that the parts that were already read must be read again.
    fn note_change(&mut self) {
        self.are_earlier_parts_open |= self.begin != 0;
    }

    /// After a round that has placed nothing: whether all parts were read without a result.
    fn is_search_over(&mut self) -> bool {
        self.begin == 0 && !std::mem::take(&mut self.are_earlier_parts_open)
    }

    /// Returns the first ready runs of each part that fits a free slot, by priority and due time.
    fn ready(
        &mut self,
        view: &impl View,
        limit: usize,
        fits: impl Fn(Option<&str>, &Placement, &str) -> bool,
    ) -> Result<Vec<Candidate>, Fault> {
        let begin = std::mem::take(&mut self.begin);
        let meta = state::meta(view)?;
        if meta.shutdown.is_some() || meta.ready == 0 {
            return Ok(Vec::new());
        }
        let expected = usize::try_from(meta.ready).unwrap_or(usize::MAX).min(limit);
        // All workers with free slots may be serving queues.
        let plain = if fits(None, &Placement::default(), DEFAULT_NAMESPACE) {
            self.anywhere.read(view, 0, expected, limit)?
        } else {
            Vec::new()
        };
        let anywhere = plain.into_iter().map(|(key, run)| (key, Candidate::anywhere(run)));
        let mut found: Vec<(Vec<u8>, Candidate)> = anywhere.collect();
        if usize::try_from(meta.ready).is_ok_and(|ready| found.len() == ready) {
            return Ok(found.into_iter().map(|(_, candidate)| candidate).collect());
        }
        self.demanding(view, begin, limit.min(PART_RUNS_MAX), fits, &mut found)?;
        // Merge the parts, which are each sorted by the same key.
        found.sort_by(|(a, _), (b, _)| a.cmp(b));
        // Do not truncate to the number of free slots: the first runs may all be for a worker that has none.
        Ok(found.into_iter().map(|(_, candidate)| candidate).collect())
    }

    /// Adds the first runs of the parts with demands. Runs that no worker can take stay in their parts and block no others.
    fn demanding(
        &mut self,
        view: &impl View,
        begin: u64,
        limit: usize,
        fits: impl Fn(Option<&str>, &Placement, &str) -> bool,
        found: &mut Vec<(Vec<u8>, Candidate)>,
    ) -> Result<(), Fault> {
        let mut class = begin.max(1);
        for _ in 0..PARTS_MAX {
            let (from, _) = Key::ready_of(class);
            let first = view.scan(Table::Ready, &from, &END, 1)?;
            let Some(part) = first
                .first()
                .and_then(|(key, _)| decode_ready(key))
                .map(|(part, ..)| part)
            else {
                return Ok(());
            };
            let runs = self.parts.entry(part).or_default().read(view, part, limit, limit)?;
            if runs.is_empty() {
                self.parts.remove(&part);
            }
            for (key, id) in runs {
                let Some(run) = state::run(view, id)? else { continue };
                // All runs of a part have the same demands.
                if !fits(run.queue.as_deref(), &run.policy.placement, &run.namespace) {
                    break;
                }
                let avoid = run.avoids().map(str::to_owned);
                let candidate = Candidate {
                    run: id,
                    placement: run.policy.placement,
                    avoid,
                    queue: run.queue,
                    namespace: run.namespace.into(),
                };
                found.push((key, candidate));
            }
            let Some(next) = part.checked_add(1) else {
                return Ok(());
            };
            class = next;
        }
        self.begin = class;
        // Bound the kept heads: some belong to parts that are empty by now.
        while self.parts.len() > 2 * PARTS_MAX {
            self.parts.pop_first();
        }
        Ok(())
    }
}

/// Known head of one part of the ready list.
#[derive(Default)]
struct Head {
    key: Vec<u8>,
    read_whole: Option<Instant>,
}

impl Head {
    /// Returns the first runs of a part with their sort keys. `expected` is their number unless other parts hold some of them.
    fn read(
        &mut self,
        view: &impl View,
        class: u64,
        expected: usize,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, RunId)>, Fault> {
        let trusted = self.read_whole.is_some_and(|at| at.elapsed() < HEAD_TRUSTED);
        if trusted {
            let found = self.take_from_head(view, class, limit)?;
            // If there are fewer, some may be before the head.
            if found.len() == expected {
                return Ok(found);
            }
        }
        self.key.clear();
        self.read_whole = Some(Instant::now());
        self.take_from_head(view, class, limit)
    }

    fn take_from_head(&mut self, view: &impl View, class: u64, limit: usize) -> Result<Vec<(Vec<u8>, RunId)>, Fault> {
        let (from, to) = Key::ready_of(class);
        let pairs = view.scan(Table::Ready, self.key.as_slice().max(&from), &to, limit)?;
        if let Some((first, _)) = pairs.first() {
            self.key.clone_from(first);
        }
        let order = |key: &[u8]| Some((key.get(8..)?.to_vec(), decode_ready(key)?.3));
        let runs: Option<Vec<_>> = pairs.iter().map(|(key, _)| order(key)).collect();
        runs.ok_or_else(|| Fault::Inconsistent("key of the ready list".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sched_core::Timestamp;
    use sched_core::codec::{Kind, encode};
    use sched_core::ids::TaskId;
    use sched_core::tables::{Change, MemTables, Meta};

    fn tables(keys: &[(i8, i64, u64)]) -> MemTables {
        let put = |key: Key<'_>, value| Change::Put {
            table: key.table(),
            key: key.encode(),
            value,
        };
        let mut tables = MemTables::new();
        let ready = keys.iter().map(|(priority, due, task)| {
            let run = RunId::new(TaskId(*task), 1);
            put(Key::Ready(0, *priority, Timestamp::from_millis(*due), run), Vec::new())
        });
        tables.write(ready.collect());
        let meta = Meta {
            ready: keys.len() as u64,
            ..Meta::default()
        };
        tables.write(vec![put(Key::Meta, encode(Kind::Meta, &meta))]);
        tables
    }

    fn tasks(runs: &[Candidate]) -> Vec<u64> {
        runs.iter().map(|candidate| candidate.run.task.0).collect()
    }

    #[test]
    fn ready_runs_before_the_head_are_found() {
        let mut head = Heads::default();
        let found = head
            .ready(&tables(&[(0, 5, 1), (0, 6, 2), (0, 7, 3)]), 2, |_, _, _| true)
            .unwrap();
        assert_eq!(tasks(&found), [1, 2]);
        let found = head.ready(&tables(&[(0, 6, 2), (0, 7, 3)]), 8, |_, _, _| true).unwrap();
        assert_eq!(tasks(&found), [2, 3]);
        let found = head.ready(&tables(&[(9, 9, 4), (0, 7, 3)]), 8, |_, _, _| true).unwrap();
        assert_eq!(
            tasks(&found),
            [4, 3],
            "a run with a higher priority was added before the head"
        );
        assert!(head.ready(&tables(&[]), 8, |_, _, _| true).unwrap().is_empty());
    }
}
