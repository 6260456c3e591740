//! The Raft log, on a disk that loses what was not synced.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sched_storage::{
    LogPosition, LogStats, LogStore, Storage, StorageError, WriteCallback, WriteFuture,
};
use tokio::sync::{Notify, oneshot};

use crate::dir::{DataDir, Result};
use crate::environment::{Environment, env};
use crate::mutants::Mutant;

/// Time until writes reach the disk when syncs are skipped.
const UNSYNCED_WRITE_DELAY: Duration = Duration::from_secs(30);
const DAMAGE_REMEDY: &str = "this is a bug";

/// The contents of a log.
#[derive(Clone, Default)]
pub(crate) struct Image {
    entries: BTreeMap<u64, Bytes>,
    vote: Option<Bytes>,
    purged: Option<LogPosition>,
    committed: Option<LogPosition>,
}

enum Change {
    Append(Vec<(u64, Bytes)>),
    Vote(Bytes),
    /// Removes everything from this index on.
    Truncate(u64),
    Purge(LogPosition),
}

struct Write {
    change: Change,
    committed: Option<LogPosition>,
    done: WriteCallback,
}

impl Image {
    fn write(&mut self, change: &Change) {
        match change {
            Change::Append(entries) => self.entries.extend(entries.iter().cloned()),
            Change::Vote(vote) => self.vote = Some(vote.clone()),
            Change::Truncate(from) => drop(self.entries.split_off(from)),
            Change::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(*upto);
            }
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.entries.values().map(|entry| entry.len() as u64).sum()
    }

    fn next_index(&self) -> Option<u64> {
        let last = self.entries.keys().next_back().copied();
        last.or(self.purged.map(|purged| purged.index)).map(|last| last + 1)
    }
}

/// The log of one process.
pub(crate) struct Log {
    dir: DataDir,
    now: Mutex<LogState>,
    wake: Notify,
}

/// The log as its callers see it, including writes that are still queued.
struct LogState {
    image: Image,
    queue: VecDeque<Write>,
    failure: Option<StorageError>,
    stats: LogStats,
}

impl Log {
    pub(crate) fn open(dir: &DataDir) -> Arc<Self> {
        let log = Arc::new(Self {
            dir: dir.clone(),
            now: Mutex::new(LogState {
                image: dir.disk.durable_data().log.clone(),
                queue: VecDeque::new(),
                failure: None,
                stats: LogStats::default(),
            }),
            wake: Notify::new(),
        });
        tokio::spawn(run_writer(log.clone(), env()));
        log
    }

    fn lock_state(&self) -> MutexGuard<'_, LogState> {
        self.now.lock()
    }

    fn enqueue_write(&self, now: &mut LogState, change: Change, done: WriteCallback) {
        now.image.write(&change);
        let committed = now.image.committed;
        now.queue.push_back(Write { change, committed, done });
        self.wake.notify_one();
    }

    fn submit_change(&self, change: Change) -> WriteFuture {
        let (sender, reply) = oneshot::channel();
        let mut now = self.lock_state();
        // The receiver may be gone; that is not an error.
        let done: WriteCallback = Box::new(move |result| drop(sender.send(result)));
        match now.closed_error() {
            Some(e) => done(Err(e)),
            None => self.enqueue_write(&mut now, change, done),
        }
        let dir = self.dir.clone();
        Box::pin(async move { reply.await.unwrap_or_else(|_| Err(dir.crash_error())) })
    }

    fn fail_writes(&self, batch: Vec<Write>, error: &StorageError) {
        let waiting: Vec<Write> = {
            let mut now = self.lock_state();
            now.failure.get_or_insert_with(|| error.clone());
            batch.into_iter().chain(std::mem::take(&mut now.queue)).collect()
        };
        for write in waiting {
            (write.done)(Err(error.clone()));
        }
    }

    /// Makes one write durable.
    fn persist_write(&self, env: &Environment, write: &Write) {
        if env.has_mutant(Mutant::VoteNotSaved) && matches!(write.change, Change::Vote(_)) {
            return;
        }
        let mut kept = self.dir.disk.durable_data();
        kept.log.write(&write.change);
        kept.log.committed = write.committed;
    }
}

impl LogState {
    fn closed_error(&self) -> Option<StorageError> {
        self.failure.as_ref().map(|first| StorageError::Closed(Arc::new(first.clone())))
    }
}

impl LogStore for Log {
    fn append(&self, entries: Vec<(u64, Bytes)>, done: WriteCallback) {
        let mut now = self.lock_state();
        let next = now.image.next_index();
        let problem = match (entries.first(), next) {
            (Some((first, _)), Some(next)) if *first != next => {
                Some(format!("entry {first} after {next}"))
            }
            _ if entries.windows(2).any(|w| w[1].0 != w[0].0 + 1) => Some("a gap".to_owned()),
            _ => None,
        };
        let refusal =
            now.closed_error().or(problem
                .map(|problem| StorageError::precondition_violated(self.dir.path(), problem)));
        if let Some(e) = refusal {
            drop(now);
            return done(Err(e));
        }
        self.enqueue_write(&mut now, Change::Append(entries), done);
    }

    fn save_vote(&self, vote: Bytes) -> WriteFuture {
        self.submit_change(Change::Vote(vote))
    }

    fn truncate_after(&self, last: Option<u64>) -> WriteFuture {
        self.submit_change(Change::Truncate(last.map_or(0, |last| last + 1)))
    }

    fn purge(&self, upto: LogPosition) -> WriteFuture {
        self.submit_change(
            if self.last_purged_position().is_none_or(|purged| purged.index < upto.index) {
                Change::Purge(upto)
            } else {
                Change::Append(Vec::new())
            },
        )
    }

    fn save_committed(&self, committed: Option<LogPosition>) -> Result<()> {
        let mut now = self.lock_state();
        if let Some(e) = now.closed_error() {
            return Err(e);
        }
        now.image.committed = committed;
        Ok(())
    }

    fn vote(&self) -> Option<Bytes> {
        self.lock_state().image.vote.clone()
    }

    fn last_purged_position(&self) -> Option<LogPosition> {
        self.lock_state().image.purged
    }

    fn committed(&self) -> Option<LogPosition> {
        self.lock_state().image.committed
    }

    fn first_index(&self) -> Option<u64> {
        self.lock_state().image.entries.keys().next().copied()
    }

    fn last_entry(&self) -> Result<Option<(u64, Bytes)>> {
        let now = self.lock_state();
        let last = now.image.entries.iter().next_back();
        Ok(last.map(|(index, bytes)| (*index, bytes.clone())))
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<(u64, Bytes)>> {
        let now = self.lock_state();
        let mut found = Vec::new();
        let mut budget = max_bytes;
        if from < to {
            for (index, bytes) in now.image.entries.range(from..to) {
                if !found.is_empty() && bytes.len() > budget {
                    break;
                }
                budget = budget.saturating_sub(bytes.len());
                found.push((*index, bytes.clone()));
            }
        }
        Ok(found)
    }

    fn damaged_entry_error(&self, index: u64, problem: &str) -> StorageError {
        StorageError::damaged(
            self.dir.path(),
            format!("log entry {index}: {problem}"),
            DAMAGE_REMEDY,
        )
    }

    fn stats(&self) -> LogStats {
        self.lock_state().stats
    }
}

/// The writer: takes all waiting writes, syncs once, and reports them in order.
async fn run_writer(log: Arc<Log>, env: Arc<Environment>) {
    let disk = log.dir.disk.clone();
    loop {
        log.wake.notified().await;
        let batch: Vec<Write> = log.lock_state().queue.drain(..).collect();
        if batch.is_empty() {
            continue;
        }
        tokio::time::sleep(disk.sync_time()).await;
        disk.wait_while_hung().await;
        if !log.dir.is_alive() {
            // The machine crashed during the sync. Any prefix of the writes may have reached the
            // disk.
            let some = env.with_rng(|chance| chance.next_below(batch.len() as u64 + 1));
            if !env.has_mutant(Mutant::FsyncSkipped) && log.dir.may_persist_pending_writes() {
                let some = usize::try_from(some).unwrap_or(0);
                batch.iter().take(some).for_each(|write| log.persist_write(&env, write));
            }
            return log.fail_writes(batch, &log.dir.crash_error());
        }
        if disk.take_sync_failure() {
            env.log_event(format!("n{}: a sync fails", disk.node));
            let error =
                StorageError::io(log.dir.path(), "sync", io::Error::other("input/output error"));
            return log.fail_writes(batch, &error);
        }
        if disk.is_full() {
            let error = io::Error::other("no space left on device");
            return log.fail_writes(batch, &StorageError::io(log.dir.path(), "write", error));
        }
        if env.has_mutant(Mutant::FsyncSkipped) {
            acknowledge_without_sync(&log, &env, batch);
            continue;
        }
        let mut entries = 0;
        let mut bytes = 0;
        for write in &batch {
            log.persist_write(&env, write);
            if let Change::Append(list) = &write.change {
                entries += list.len() as u64;
                bytes += list.iter().map(|(_, entry)| entry.len() as u64).sum::<u64>();
            }
        }
        env.trace_event("sync", disk.node, entries);
        {
            let mut now = log.lock_state();
            now.stats.syncs += 1;
            now.stats.entries += entries;
            now.stats.bytes += bytes;
        }
        for write in batch.into_iter() {
            (write.done)(Ok(()));
        }
    }
}

/// Reports a batch as durable, which it becomes much later, unless the machine crashes before.
fn acknowledge_without_sync(log: &Arc<Log>, env: &Arc<Environment>, batch: Vec<Write>) {
    let mut late = Vec::with_capacity(batch.len());
    for write in batch {
        (write.done)(Ok(()));
        late.push(Write { done: Box::new(|_| ()), ..write });
    }
    let log = log.clone();
    let env = env.clone();
    tokio::spawn(async move {
        tokio::time::sleep(UNSYNCED_WRITE_DELAY).await;
        if log.dir.is_alive() {
            for write in late.iter() {
                log.persist_write(&env, write);
            }
        }
    });
}
