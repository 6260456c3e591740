//! Counts durations, so that their percentiles can be estimated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Durations that differ only after this many leading bits share a bucket, as in an HDR histogram.
/// So an estimate is off by at most an eighth.
const SIGNIFICANT_BITS: u32 = 3;

/// Number of buckets from one power of two to the next.
const BUCKETS_PER_DOUBLING: u64 = 1 << (SIGNIFICANT_BITS - 1);

/// Numbers of durations by bucket. Empty buckets are not stored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Histogram(BTreeMap<u8, u64>);

impl Histogram {
    /// Counts a duration.
    pub fn record(&mut self, ms: u64) {
        let shift = (u64::BITS - ms.leading_zeros()).saturating_sub(SIGNIFICANT_BITS);
        let bucket = u64::from(shift) * BUCKETS_PER_DOUBLING + (ms >> shift);
        *self.0.entry(bucket as u8).or_default() += 1;
    }

    /// Adds the counts of another histogram.
    pub fn merge(&mut self, other: &Self) {
        for (bucket, count) in &other.0 {
            *self.0.entry(*bucket).or_default() += count;
        }
    }

    /// Estimates the duration in milliseconds that `percent` of the durations do not exceed.
    /// Returns `None` if none was counted.
    pub fn percentile(&self, percent: u64) -> Option<u64> {
        let total: u64 = self.0.values().sum();
        let rank = (total * percent).div_ceil(100);

        let mut seen = 0;
        for (bucket, count) in &self.0 {
            seen += count;
            if seen >= rank {
                return Some(middle_of(*bucket));
            }
        }
        None
    }
}

fn middle_of(bucket: u8) -> u64 {
    let bucket = u64::from(bucket);
    let shift = (bucket / BUCKETS_PER_DOUBLING).saturating_sub(1);

    let lowest = (bucket - shift * BUCKETS_PER_DOUBLING) << shift;
    lowest + (1 << shift) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_is_within_an_eighth() {
        for ms in (0..3000).chain([86_400_000, u64::MAX]) {
            let mut histogram = Histogram::default();
            histogram.record(ms);
            assert!(histogram.percentile(50).unwrap().abs_diff(ms) <= ms / 8, "{ms}");
        }
    }

    #[test]
    fn percentiles_follow_the_counts_of_all_merged_histograms() {
        let mut all = Histogram::default();
        assert_eq!(all.percentile(50), None);

        for (ms, count) in [(1, 50), (2, 45), (5, 4), (7, 1)] {
            let mut part = Histogram::default();
            for _ in 0..count {
                part.record(ms);
            }
            all.merge(&part);
        }
        let estimates = [50, 51, 95, 99, 100].map(|percent| all.percentile(percent).unwrap());
        assert_eq!(estimates, [1, 2, 2, 5, 7]);
    }
}
