//! A summary of the log's contents, which detects lost or outdated entries at startup.
//!
//! RocksDB's checksums detect altered bytes, but not intact data that is outdated. A database with
//! a truncated file list opens without an error, although entries are missing and overwritten
//! entries have reappeared. So each write to the log also stores a summary: the log's range and the
//! sum of all entries' fingerprints. At startup every entry is read and the sums are compared. This
//! takes eight bytes of memory per entry.

use std::collections::VecDeque;

use sched_core::tables::codec;
use serde::{Deserialize, Serialize};

use crate::record::LogPosition;

/// Summary of the log, stored with each write.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct LogSummary {
    /// Sequence number of the write, counted over the life of the log.
    pub(super) number: u64,
    /// Index of the first entry. Equal to `next` if the log is empty.
    pub(super) first: u64,
    /// The index after the last entry.
    pub(super) next: u64,
    /// Wrapping sum of all entries' fingerprints.
    pub(super) sum: u64,
    /// The vote, in the Raft layer's encoding.
    pub(super) vote: Option<Vec<u8>>,
    /// Position of the last purged entry.
    pub(super) purged: Option<LogPosition>,
}

/// The current `LogSummary`, and the data needed to update it.
#[derive(Default)]
pub(super) struct LogSummaryTracker {
    summary: LogSummary,
    /// Fingerprints of all entries, in log order.
    fingerprints: VecDeque<u64>,
}

/// Returns a hash of an entry's index and content.
pub(super) fn hash_entry(index: u64, bytes: &[u8]) -> u64 {
    let checksum = u64::from(codec::checksum_of_records(bytes));
    let content = (checksum << 32) ^ (bytes.len() as u64);

    // The finalizer of splitmix64: every input bit affects every output bit.
    let mut x = content ^ index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

impl LogSummaryTracker {
    /// Returns a tracker for an empty log that begins at `summary.first`. The caller then adds the
    /// entries found on disk.
    pub(super) fn empty_at(summary: &LogSummary) -> Self {
        let summary = LogSummary { next: summary.first, sum: 0, ..summary.clone() };
        Self { summary, fingerprints: VecDeque::new() }
    }

    pub(super) fn summary(&self) -> &LogSummary {
        &self.summary
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fingerprints.is_empty()
    }

    /// Increments the write number, and returns the summary to store with the next write.
    pub(super) fn next_write_summary(&mut self) -> LogSummary {
        self.summary.number += 1;
        self.summary.clone()
    }

    /// Adds the next entry.
    pub(super) fn append(&mut self, fingerprint: u64) {
        self.fingerprints.push_back(fingerprint);
        self.summary.sum = self.summary.sum.wrapping_add(fingerprint);
        self.summary.next += 1;
    }

    /// Sets the first index of a log without entries.
    pub(super) fn set_first_index(&mut self, first: u64) {
        debug_assert!(self.is_empty(), "only a log without entries can change its first index");
        self.summary.first = first;
        self.summary.next = first;
    }

    /// Removes all entries from index `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.summary.next > next
            && let Some(fingerprint) = self.fingerprints.pop_back()
        {
            self.summary.sum = self.summary.sum.wrapping_sub(fingerprint);
            self.summary.next -= 1;
        }

        if self.is_empty() {
            self.set_first_index(self.summary.next.min(next));
        }
    }

    /// Removes all entries up to and including `upto`. If `upto` is past the end of the log, the
    /// next entry will follow `upto`.
    pub(super) fn purge(&mut self, upto: LogPosition) {
        let first = upto.index + 1;
        while self.summary.first < first
            && let Some(fingerprint) = self.fingerprints.pop_front()
        {
            self.summary.sum = self.summary.sum.wrapping_sub(fingerprint);
            self.summary.first += 1;
        }

        if self.is_empty() {
            self.set_first_index(self.summary.next.max(first));
        }
        self.summary.purged = Some(upto);
    }

    pub(super) fn set_vote(&mut self, vote: Vec<u8>) {
        self.summary.vote = Some(vote);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inventory_with_entries(range: std::ops::Range<u64>) -> LogSummaryTracker {
        let mut inventory = LogSummaryTracker::default();
        inventory.set_first_index(range.start);
        range.for_each(|i| inventory.append(hash_entry(i, b"same")));
        inventory
    }

    fn position_at(index: u64) -> LogPosition {
        LogPosition { term: 1, node: 1, index }
    }

    #[test]
    fn log_checksum_covers_exactly_the_remaining_entries() {
        let range_and_sum = |inventory: &LogSummaryTracker| {
            let summary = inventory.summary();
            (summary.first, summary.next, summary.sum)
        };
        let mut inventory = inventory_with_entries(5..100);
        inventory.truncate(50);
        inventory.purge(position_at(19));
        assert_eq!(
            range_and_sum(&inventory),
            (20, 50, inventory_with_entries(20..50).summary().sum)
        );
        inventory.truncate(7);
        assert_eq!(range_and_sum(&inventory), (7, 7, 0));
        let mut inventory = inventory_with_entries(5..9);
        inventory.purge(position_at(500));
        assert_eq!(range_and_sum(&inventory), (501, 501, 0));
    }

    #[test]
    fn swapped_altered_and_missing_entries_change_the_log_checksum() {
        let sum = |entries: &[(u64, &[u8])]| {
            entries.iter().fold(0u64, |sum, (i, bytes)| sum.wrapping_add(hash_entry(*i, bytes)))
        };
        let whole = sum(&[(1, b"a"), (2, b"b"), (3, b"c")]);
        assert_ne!(whole, sum(&[(1, b"b"), (2, b"a"), (3, b"c")]));
        assert_ne!(whole, sum(&[(1, b"a"), (2, b"b"), (3, b"d")]));
        assert_ne!(whole, sum(&[(1, b"a"), (2, b"b")]));
        assert_ne!(whole, sum(&[(1, b"a"), (2, b"b"), (4, b"c")]));
    }

    #[test]
    fn entries_of_two_terms_have_different_hashes_although_each_ends_with_its_checksum() {
        let [overwritten, current] =
            [1u64, 2].map(|term| hash_entry(7, &codec::encode(codec::Kind::LogEntry, &term)));
        assert_ne!(overwritten, current);
    }
}
