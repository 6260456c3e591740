//! Gaps: key ranges of a table that are known to be empty.
//!
//! Most tables are queues: keys are added at one end and removed at the other. RocksDB keeps a
//! tombstone for each removed key until a compaction drops it, and every scan reads them all. After
//! some hundred thousand runs, reading the head of the queue would take tens of milliseconds. So a
//! scan that read many tombstones records the gap, and later scans skip it.
//!
//! Gaps belong to one base layer, an unchanging view of the database (`base.rs`). The next base
//! layer inherits them, split at the keys that were written in the meantime. A gap includes its
//! start and excludes its end. For example, writing the key `m` splits a gap like this:
//!
//! ```text
//! before   [c, t)
//! after    [c, m)   [m\0, t)
//! ```
//!
//! A gap must never contain a live key, because scans would miss that key. Forgetting a gap, or a
//! part of one, only costs time. So the limits in this file all work by forgetting, and the counts
//! of tombstones need only be estimates.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// Minimum number of consecutive tombstones for which a scan records an empty key range. Stepping
/// over fewer tombstones is cheaper than seeking past them.
pub(super) const GAP_TOMBSTONES_MIN: u64 = 32;

/// Maximum number of gaps (empty key ranges) per table. If there are more, the gap that skips the
/// fewest tombstones is dropped.
const GAPS_MAX: usize = 64;

/// Maximum number of new keys at which one gap is split. If the gap has more new keys, the whole
/// range from the last split to the greatest new key no longer counts as empty.
const SPLIT_KEYS_MAX: usize = 16;

/// The key ranges (gaps) that are known to be empty in one table at one point in time.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub(super) struct EmptyKeyRanges {
    /// The gaps, by their start. No two of them overlap or touch.
    ranges: BTreeMap<Vec<u8>, Gap>,
}

/// An empty key range, without its start.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Gap {
    /// The exclusive end of the range.
    end: Vec<u8>,
    /// Estimated number of tombstones in the range.
    tombstones: u64,
}

/// An empty key range that a scan has found.
pub(super) struct FoundEmptyRange {
    pub(super) from: Vec<u8>,
    pub(super) to: Vec<u8>,
    /// Number of tombstones that the scan skipped in the range.
    pub(super) skipped: u64,
}

/// Returns the smallest possible key that is greater than `key`.
pub(super) fn successor_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl EmptyKeyRanges {
    /// Returns the end of the gap that contains the key `at`, if there is one. An ascending scan
    /// that has reached `at` can continue there.
    pub(super) fn gap_end(&self, at: &[u8]) -> Option<&[u8]> {
        let (_, gap) = self.ranges.range::<[u8], _>((Unbounded, Included(at))).next_back()?;
        let end = gap.end.as_slice();
        (at < end).then_some(end)
    }

    /// Returns the start of the gap that covers the keys just below `end`, if there is one. A
    /// descending scan of the keys below `end` can continue below that start.
    pub(super) fn gap_start(&self, end: &[u8]) -> Option<&[u8]> {
        let (start, gap) = self.ranges.range::<[u8], _>((Unbounded, Excluded(end))).next_back()?;
        (end <= gap.end.as_slice()).then_some(start)
    }

    /// Adds a gap, which is a range that contains no keys. Merges it with existing gaps that touch
    /// or overlap it.
    fn insert(&mut self, mut from: Vec<u8>, mut to: Vec<u8>, mut tombstones: u64) {
        if from >= to {
            return;
        }

        // Search backwards from the end of the new gap. Existing gaps do not touch each other, so
        // the search can stop at the first gap that ends before the new gap starts.
        while let Some((start, gap)) =
            self.ranges.range::<[u8], _>((Unbounded, Included(to.as_slice()))).next_back()
            && gap.end >= from
        {
            let start = start.clone();
            let Some(gap) = self.ranges.remove(&start) else {
                break;
            };
            from = from.min(start);
            to = to.max(gap.end);
            tombstones += gap.tombstones;
        }

        self.ranges.insert(from, Gap { end: to, tombstones });
        if self.ranges.len() > GAPS_MAX {
            self.remove_least_useful_gap();
        }
    }

    /// Removes the gap with the fewest tombstones.
    fn remove_least_useful_gap(&mut self) {
        let least_useful = self.ranges.iter().min_by_key(|(_, gap)| gap.tombstones);
        if let Some((start, _)) = least_useful {
            let start = start.clone();
            self.ranges.remove(&start);
        }
    }

    /// Returns the empty ranges that remain after new keys were written. `new_keys_in(from, to)`
    /// must return the new keys in that range, in ascending order.
    pub(super) fn split_at_keys<K: DoubleEndedIterator<Item = Vec<u8>>>(
        &self,
        new_keys_in: impl Fn(&[u8], &[u8]) -> K,
    ) -> Self {
        let mut remaining = Self::default();

        for (start, gap) in &self.ranges {
            let mut new_keys = new_keys_in(start, &gap.end);
            let mut from = start.clone();
            let mut tombstones_left = gap.tombstones;

            // Keep the part of the gap before each new key.
            for (number, key) in new_keys.by_ref().take(SPLIT_KEYS_MAX).enumerate() {
                // Assume that half of the gap's tombstones lie before the first new key, and half
                // after the last. This is a good estimate, because queues get new keys at their
                // ends.
                let tombstones = if number == 0 { tombstones_left / 2 } else { 0 };
                tombstones_left -= tombstones;

                let after_key = successor_key(&key);
                remaining.insert(from, key, tombstones);
                from = after_key;
            }

            // Keep the part after the greatest new key, which may lie beyond the limit of splits.
            if let Some(greatest_key) = new_keys.next_back() {
                from = successor_key(&greatest_key);
            }
            remaining.insert(from, gap.end.clone(), tombstones_left);
        }

        remaining
    }

    /// Adds the gaps that a scan has found.
    pub(super) fn insert_all(&mut self, found_gaps: Vec<FoundEmptyRange>) {
        for FoundEmptyRange { from, to, skipped } in found_gaps {
            self.insert(from, to, skipped);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn key(i: u64) -> Vec<u8> {
        i.to_be_bytes().to_vec()
    }

    fn gaps_from_ranges(of: &[(u64, u64)]) -> EmptyKeyRanges {
        let mut known = EmptyKeyRanges::default();
        for (from, to) in of {
            known.insert(key(*from), key(*to), 10);
        }
        known
    }

    fn ranges(known: &EmptyKeyRanges) -> Vec<(Vec<u8>, Vec<u8>)> {
        known.ranges.iter().map(|(from, gap)| (from.clone(), gap.end.clone())).collect()
    }

    #[test]
    fn adjacent_empty_ranges_are_merged() {
        assert_eq!(ranges(&gaps_from_ranges(&[(1, 3), (5, 7)])).len(), 2);
        for joined in
            [&[(1, 3), (3, 9)][..], &[(3, 9), (1, 3)], &[(1, 5), (2, 9)], &[(2, 3), (5, 6), (1, 9)]]
        {
            assert_eq!(ranges(&gaps_from_ranges(joined)), [(key(1), key(9))], "{joined:?}");
        }
        assert_eq!(ranges(&gaps_from_ranges(&[(4, 4), (9, 2)])), []);
    }

    #[test]
    fn empty_range_bounds_are_found_from_inside_and_from_the_edges() {
        let known = gaps_from_ranges(&[(10, 20), (30, 40)]);
        let end = |at| known.gap_end(&key(at)).map(<[u8]>::to_vec);
        let start = |at| known.gap_start(&key(at)).map(<[u8]>::to_vec);
        assert_eq!([end(9), end(10), end(19), end(20)], [None, Some(key(20)), Some(key(20)), None]);
        assert_eq!(
            [start(10), start(11), start(20), start(21)],
            [None, Some(key(10)), Some(key(10)), None]
        );
        assert_eq!([end(35), start(35)], [Some(key(40)), Some(key(30))]);
    }

    fn split_gaps(gaps: &EmptyKeyRanges, put: &BTreeSet<Vec<u8>>) -> EmptyKeyRanges {
        gaps.split_at_keys(|from, to| put.range(from.to_vec()..to.to_vec()).cloned())
    }

    #[test]
    fn new_keys_split_an_empty_range_and_keep_its_outer_parts() {
        let gaps = gaps_from_ranges(&[(1, 900)]);
        let split = ranges(&split_gaps(&gaps, &[key(5), key(900)].into()));
        assert_eq!(split, [(key(1), key(5)), (successor_key(&key(5)), key(900))]);
        let split = ranges(&split_gaps(&gaps, &(100..800).map(key).collect()));
        assert_eq!(split.len(), SPLIT_KEYS_MAX + 1);
        assert_eq!(
            (&split[0], &split[SPLIT_KEYS_MAX]),
            (&(key(1), key(100)), &(successor_key(&key(799)), key(900)))
        );
    }

    #[test]
    fn cached_empty_ranges_are_limited_and_hold_no_key() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut gaps = EmptyKeyRanges::default();
        let mut live = BTreeSet::<Vec<u8>>::new();

        for _ in 0..2000 {
            for _ in 0..3 {
                let from = key(rng.random_range(0..2000));
                let to = live.range(from.clone()..).next().cloned().unwrap_or_else(|| key(2000));
                gaps.insert_all(vec![FoundEmptyRange { from, to, skipped: 40 }]);
            }

            live.retain(|_| rng.random_bool(0.5));
            let put: BTreeSet<_> =
                (0..rng.random_range(0..60)).map(|_| key(rng.random_range(0..2000))).collect();
            gaps = split_gaps(&gaps, &put);
            live.extend(put);

            assert!(gaps.ranges.len() <= GAPS_MAX);
            assert!(live.iter().all(|key| gaps.gap_end(key).is_none()));
        }
        assert!(!gaps.ranges.is_empty());
    }
}
