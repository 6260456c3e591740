//! Gaps: key ranges of a table that are known to be empty.
//!
//! Most tables are queues: keys are added at one end and removed at the other. RocksDB keeps a tombstone for each removed
//! key until a compaction drops it, and every scan reads them all. After some hundred thousand runs, reading the head of
//! the queue would take tens of milliseconds. So a scan that read many tombstones records the gap, and later scans skip it.
//!
//! Gaps belong to one unchanging state of the database. The next state inherits them, without the keys that were put in between.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// Minimum number of consecutive tombstones worth recording. Reading fewer is cheaper than a seek.
pub(super) const SKIPPED_MIN: u64 = 32;
/// Maximum number of gaps per table. Beyond it, the gap that saves the least is dropped.
const GAPS_MAX: usize = 64;

/// Gaps of one table at one point in time.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub(super) struct Gaps {
    /// First key of each gap, with the gap's end (exclusive) and the number of tombstones it skips.
    ranges: BTreeMap<Vec<u8>, (Vec<u8>, u64)>,
}

/// A gap found by a scan.
pub(super) struct Found {
    pub(super) from: Vec<u8>,
    pub(super) to: Vec<u8>,
    pub(super) skipped: u64,
}

/// Returns the first key after `key`.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}

impl Gaps {
    /// Returns the end of the gap that contains `at`.
    pub(super) fn gap_end(&self, at: &[u8]) -> Option<&[u8]> {
        let (_, (end, _)) = self.ranges.range::<[u8], _>((Unbounded, Included(at))).next_back()?;
        (at < end.as_slice()).then_some(end)
    }

    /// Returns the start of the gap that contains `end` or ends there.
    pub(super) fn gap_start(&self, end: &[u8]) -> Option<&[u8]> {
        let (start, (range_end, _)) = self.ranges.range::<[u8], _>((Unbounded, Excluded(end))).next_back()?;
        (end <= range_end.as_slice()).then_some(start)
    }

    /// Adds a gap and merges it with those that touch or overlap it.
    fn insert(&mut self, mut from: Vec<u8>, mut to: Vec<u8>, mut saves: u64) {
        if from >= to {
            return;
        }
        // Existing gaps do not touch each other, so the ones to merge are the last ones that begin at or before the new gap's end.
        while let Some((start, (end, _))) = self
            .ranges
            .range::<[u8], _>((Unbounded, Included(to.as_slice())))
            .next_back()
            && *end >= from
        {
            let start = start.clone();
            let Some((end, saved)) = self.ranges.remove(&start) else {
                break;
            };
            from = from.min(start);
            to = to.max(end);
            saves += saved;
        }
        self.ranges.insert(from, (to, saves));
        if self.ranges.len() > GAPS_MAX
            && let Some(least) = self
                .ranges
                .iter()
                .min_by_key(|(_, (_, saves))| *saves)
                .map(|(start, _)| start.clone())
        {
            self.ranges.remove(&least);
        }
    }

    /// Notes a key that was put, which splits its gap.
    pub(super) fn put(&mut self, key: &[u8]) {
        let holds = |(start, (end, saves)): (&Vec<u8>, &(Vec<u8>, u64))| {
            (key < end.as_slice()).then(|| (start.clone(), end.clone(), *saves))
        };
        let Some((start, end, saves)) = self
            .ranges
            .range::<[u8], _>((Unbounded, Included(key)))
            .next_back()
            .and_then(holds)
        else {
            return;
        };
        self.ranges.remove(&start);
        self.insert(start, key.to_vec(), saves / 2);
        self.insert(after(key), end, saves / 2);
    }

    /// Notes a deleted key, which extends a gap that ends right before it or begins right after it.
    pub(super) fn deleted(&mut self, key: &[u8]) {
        // The key after it is the same with a zero at its end.
        let next = self.ranges.range::<[u8], _>((Excluded(key), Unbounded)).next();
        if self.gap_start(key).is_some() || next.is_some_and(|(start, _)| start.split_last() == Some((&0, key))) {
            self.insert(key.to_vec(), after(key), 1);
        }
    }

    /// Adds the gaps that a scan has found.
    pub(super) fn learn(&mut self, found: Vec<Found>) {
        for Found { from, to, skipped } in found {
            self.insert(from, to, skipped);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use std::collections::BTreeSet;

    fn key(i: u64) -> Vec<u8> {
        i.to_be_bytes().to_vec()
    }

    fn known(of: &[(u64, u64)]) -> Gaps {
        let mut known = Gaps::default();
        of.iter().for_each(|(from, to)| known.insert(key(*from), key(*to), 10));
        known
    }

    fn ranges(known: &Gaps) -> Vec<(Vec<u8>, Vec<u8>)> {
        known
            .ranges
            .iter()
            .map(|(from, (to, _))| (from.clone(), to.clone()))
            .collect()
    }

    #[test]
    fn touching_gaps_are_merged() {
        assert_eq!(ranges(&known(&[(1, 3), (5, 7)])).len(), 2);
        for joined in [
            &[(1, 3), (3, 9)][..],
            &[(3, 9), (1, 3)],
            &[(1, 5), (2, 9)],
            &[(2, 3), (5, 6), (1, 9)],
        ] {
            assert_eq!(ranges(&known(joined)), [(key(1), key(9))], "{joined:?}");
        }
        assert_eq!(ranges(&known(&[(4, 4), (9, 2)])), []);
    }

    #[test]
    fn gap_ends_are_found_from_inside_and_from_the_edges() {
        let known = known(&[(10, 20), (30, 40)]);
        let end = |at| known.gap_end(&key(at)).map(<[u8]>::to_vec);
        let start = |at| known.gap_start(&key(at)).map(<[u8]>::to_vec);
        assert_eq!(
            [end(9), end(10), end(19), end(20)],
            [None, Some(key(20)), Some(key(20)), None]
        );
        assert_eq!(
            [start(10), start(11), start(20), start(21)],
            [None, Some(key(10)), Some(key(10)), None]
        );
        assert_eq!([end(35), start(35)], [Some(key(40)), Some(key(30))]);
    }

    #[test]
    fn putting_a_key_splits_its_gap_and_deleting_it_merges_them() {
        let mut gaps = known(&[(1, 9)]);
        gaps.put(&key(5));
        assert_eq!(ranges(&gaps), [(key(1), key(5)), (after(&key(5)), key(9))]);
        gaps.deleted(&key(5));
        assert_eq!(ranges(&gaps), [(key(1), key(9))]);
    }

    #[test]
    fn gaps_are_bounded_and_never_contain_existing_keys() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut gaps, mut live) = (Gaps::default(), BTreeSet::new());
        for _ in 0..20_000 {
            if rng.random_bool(0.3) {
                let from = key(rng.random_range(0..2000));
                let to = live.range(from.clone()..).next().cloned().unwrap_or_else(|| key(2000));
                gaps.learn(vec![Found { from, to, skipped: 40 }]);
            }
            let key = key(rng.random_range(0..2000));
            if rng.random_bool(0.5) {
                gaps.put(&key);
                live.insert(key.clone());
            } else {
                gaps.deleted(&key);
                live.remove(&key);
            }
            assert!(gaps.ranges.len() <= GAPS_MAX);
            assert!(gaps.gap_end(&key).is_none() || !live.contains(&key));
        }
        assert!(live.iter().all(|key| gaps.gap_end(key).is_none()));
        assert!(!gaps.ranges.is_empty());
    }
}
