//! openraft's log storage, on top of the log of `sched-storage`.
//!
//! This file only converts between types. The following guarantees come from `sched-storage`. Votes
//! and entries share one ordered stream of synced writes. Appended entries are readable at once,
//! and openraft is notified when they are durable. Once a write has failed, all later writes fail
//! too.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use sched_storage::{LogStore, offload};
use tokio::sync::watch;

use crate::fault::FirstFailureCell;
use crate::progress::activity::Activity;
use crate::record::{decode_entry, decode_vote, encode_vote, to_log_id, to_log_position};
use crate::timers::ElectionTimers;
use crate::types::{LogEntry, LogId, TypeConfig, Vote};

/// Maximum size of the entries in one message to a follower, and in one read of the log. The value
/// is far below the size limit for messages between peers, but large enough to make the cost per
/// message negligible.
pub(crate) const READ_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A follower stops accepting appends while its committed but unapplied entries exceed this size.
/// The limit is needed to bound memory use, because openraft 0.10.2 keeps a thousand such entries
/// regardless of their size. On a leader, the proposer limits the backlog instead.
pub(crate) const UNAPPLIED_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The log of one Raft group. Clones refer to the same log, and openraft uses them as log readers.
#[derive(Clone)]
pub(crate) struct Log {
    store: Arc<dyn LogStore>,
    faults: FirstFailureCell,
    timers: Arc<ElectionTimers>,
    sizes: EntrySizes,
    /// Index of the last entry.
    end: watch::Sender<u64>,
    /// Index of the last entry that is known to be committed.
    pub(crate) committed: watch::Sender<u64>,
    pub(crate) writing: Arc<Activity>,
}

impl Log {
    pub(crate) fn new(
        store: Arc<dyn LogStore>,
        faults: FirstFailureCell,
        timers: Arc<ElectionTimers>,
    ) -> Self {
        Self {
            store,
            faults,
            timers,
            sizes: EntrySizes::default(),
            end: watch::Sender::default(),
            committed: watch::Sender::default(),
            writing: Arc::default(),
        }
    }

    /// Returns the sizes of the entries that were appended since this process started.
    pub(crate) fn sizes(&self) -> EntrySizes {
        self.sizes.clone()
    }

    /// Returns a receiver that tracks the last entry's index.
    pub(crate) fn watch_last_index(&self) -> watch::Receiver<u64> {
        self.end.subscribe()
    }

    /// Begins a synced write without entries, to find out whether the disk still works.
    pub(crate) fn probe_disk(&self) {
        let pending = self.writing.begin();
        // A failure closes the log, so the next real write reports it.
        self.store.append(Vec::new(), Box::new(move |_| drop(pending)));
    }

    /// Returns the id of the entry at `index`, if the log has it.
    pub(crate) async fn id_at(&self, index: u64) -> Option<LogId> {
        let entries = self.clone().try_get_log_entries(index..=index).await.ok()?;
        entries.first().map(LogEntry::id)
    }

    /// Reads the entries from `from` up to, not including, `to`, or as many of them as fit into
    /// [`READ_BYTES_MAX`]. A read from disk runs on a blocking thread.
    async fn read_batch(&self, from: u64, to: u64) -> Result<Vec<LogEntry>, io::Error> {
        let result = if self.store.is_cached(from) {
            self.store.read(from, to, READ_BYTES_MAX)
        } else {
            let store = self.store.clone();
            let read = offload(move || store.read(from, to, READ_BYTES_MAX)).await;
            read.map_err(|error| self.faults.record(error))?
        };

        let records = result.map_err(|error| self.faults.record(error))?;
        records.into_iter().map(|(index, record)| self.decode(index, record)).collect()
    }

    /// Decodes the record that is stored at `index`, and checks that it belongs there.
    fn decode(&self, index: u64, record: Bytes) -> Result<LogEntry, io::Error> {
        let entry =
            decode_entry(record).map_err(|error| self.damaged_entry_error(index, &error))?;

        let actual_index = entry.id().index();
        if actual_index != index {
            let reason = format!("holds entry {actual_index}");
            return Err(self.damaged_entry_error(index, &reason));
        }
        Ok(entry)
    }

    fn damaged_entry_error(&self, index: u64, reason: &dyn std::fmt::Display) -> io::Error {
        self.faults.record(self.store.damaged_entry_error(index, &reason.to_string()))
    }

    /// Limits `range` to indexes that the log may hold, as a half-open range.
    fn clamp(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };

        let first_stored = self.store.first_index().unwrap_or(to);
        (from.max(first_stored), to)
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let (mut from, to) = self.clamp(&range);
        let mut entries: Vec<LogEntry> = Vec::new();

        while from < to {
            if !entries.is_empty() {
                // Yield between batches, so that reading a long range does not delay heartbeats.
                tokio::task::yield_now().await;
            }

            let batch = self.read_batch(from, to).await?;
            let Some(last) = batch.last() else { break };
            from = last.id().index() + 1;
            entries.extend(batch);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let decoded = self.store.vote().map(|bytes| decode_vote(&bytes)).transpose();
        let vote = decoded
            .map_err(|error| self.faults.record(format!("the stored vote is damaged: {error}")))?;
        self.timers.set_initial_vote(vote);
        Ok(vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, io::Error> {
        self.read_batch(start, end).await
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let purged = self.store.last_purged_position().map(|position| to_log_id(&position));
        let last_record = self.store.last_entry().map_err(|error| self.faults.record(error))?;
        let last = match last_record {
            Some((index, record)) => Some(self.decode(index, record)?.id()),
            None => None,
        };

        self.end.send_replace(last.map_or(0, |last| last.index()));
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let _pending = self.writing.begin();
        let write = async { self.store.save_vote(encode_vote(vote)).await };
        self.timers.track_vote_write(*vote, write).await.map_err(|error| self.faults.record(error))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.committed.send_replace(committed.map_or(0, |id| id.index()));
        let committed = committed.map(|id| to_log_position(&id));
        self.store.save_committed(committed).map_err(|error| self.faults.record(error))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.store.committed().map(|position| to_log_id(&position)))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records: Vec<(u64, Bytes)> =
            entries.into_iter().map(|entry| (entry.id().index(), entry.record())).collect();
        self.sizes.record_append(&records);

        let faults = self.faults.clone();
        let pending = self.writing.begin();
        let on_written = move |result: Result<(), sched_storage::StorageError>| {
            drop(pending);
            callback.io_completed(result.map_err(|error| faults.record(error)));
        };
        let end = records.last().map(|(index, _)| *index);
        self.store.append(records, Box::new(on_written));

        if let Some(end) = end {
            self.end.send_replace(end);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let last = last.map(|id| id.index());
        self.sizes.record_truncation(last);
        self.end.send_replace(last.unwrap_or(0));

        let _pending = self.writing.begin();
        self.store.truncate_after(last).await.map_err(|error| self.faults.record(error))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.sizes.record_purge(upto.index());

        // Do not wait for the purge to be synced, because that would stall consensus. This is safe,
        // because later writes are queued behind the purge and fail if it fails.
        match self.store.purge(to_log_position(&upto)).now_or_never() {
            Some(Err(error)) => Err(self.faults.record(error)),
            Some(Ok(())) | None => Ok(()),
        }
    }
}

/// Sizes of the entries appended since this process started. The sizes determine when a snapshot is
/// due and how much of the log is purged.
///
/// One size is kept per log entry, so purging the log also limits the memory used here.
#[derive(Clone, Default)]
pub(crate) struct EntrySizes {
    totals: Arc<Mutex<VecDeque<RunningTotal>>>,
}

/// The bytes that this process has appended, up to and including the entry at `index`.
struct RunningTotal {
    index: u64,
    bytes: u64,
}

impl EntrySizes {
    pub(crate) fn record_append(&self, records: &[(u64, Bytes)]) {
        let mut totals = self.totals.lock();
        for (index, record) in records {
            let bytes_before = totals.back().map_or(0, |total| total.bytes);
            let bytes = bytes_before + record.len() as u64;
            totals.push_back(RunningTotal { index: *index, bytes });
        }
    }

    /// Forgets the entries after `last`, or all entries if it is `None`.
    fn record_truncation(&self, last: Option<u64>) {
        let is_truncated = |total: &RunningTotal| last.is_none_or(|last| total.index > last);
        let mut totals = self.totals.lock();
        while totals.back().is_some_and(is_truncated) {
            totals.pop_back();
        }
    }

    fn record_purge(&self, upto: u64) {
        let mut totals = self.totals.lock();
        // Always keep at least one running total, because the sizes of later entries are computed
        // relative to it.
        while totals.len() > 1 && totals.front().is_some_and(|total| total.index < upto) {
            totals.pop_front();
        }
    }

    /// Whether the sizes of all entries after `index` are known.
    pub(crate) fn covers(&self, index: u64) -> bool {
        self.totals.lock().front().is_some_and(|first| first.index <= index)
    }

    /// Returns the total size of the entries after `index`. Entries that were appended before this
    /// process started are not counted.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let totals = self.totals.lock();
        let all_bytes = totals.back().map_or(0, |total| total.bytes);

        let end = totals.partition_point(|total| total.index <= index);
        let bytes_upto_index = if end == 0 { 0 } else { totals[end - 1].bytes };
        all_bytes.saturating_sub(bytes_upto_index)
    }

    /// Counts backwards from the entry `upto` for as long as the entries fit into `bytes` in total.
    /// Returns the lowest index that is reached, or 0 if all entries fit.
    pub(crate) fn first_index_within_bytes(&self, upto: u64, bytes: u64) -> u64 {
        let totals = self.totals.lock();
        let end = totals.partition_point(|total| total.index <= upto);
        if end == 0 {
            // These entries were written before this process started, so their size is unknown.
            // Return 0, so that only the caller's limit on the number of entries applies.
            return 0;
        }

        let excess_bytes = totals[end - 1].bytes.saturating_sub(bytes);
        if excess_bytes == 0 {
            return 0;
        }

        let start = totals.partition_point(|total| total.bytes < excess_bytes);
        totals.get(start).map_or(upto, |total| total.index.min(upto))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(sizes: &EntrySizes, entries: impl IntoIterator<Item = (u64, usize)>) {
        let records: Vec<(u64, Bytes)> =
            entries.into_iter().map(|(i, len)| (i, Bytes::from(vec![0; len]))).collect();
        sizes.record_append(&records);
    }

    #[test]
    fn sizes_follow_appends_truncations_and_purges() {
        let sizes = EntrySizes::default();
        append(&sizes, (1..=10).map(|i| (i, 100)));
        assert_eq!(sizes.bytes_after(0), 1000);
        assert_eq!(sizes.bytes_after(7), 300);
        assert_eq!(sizes.first_index_within_bytes(10, 250), 8);
        assert_eq!(sizes.first_index_within_bytes(10, 5000), 0, "all entries fit");
        sizes.record_truncation(Some(8));
        assert_eq!(sizes.bytes_after(0), 800);
        append(&sizes, [(9, 50)]);
        assert_eq!(sizes.bytes_after(8), 50);
        sizes.record_purge(5);
        assert_eq!(sizes.bytes_after(5), 350);
        sizes.record_truncation(None);
        assert_eq!(sizes.bytes_after(0), 0);
    }
}
