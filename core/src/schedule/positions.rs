//! BYSETPOS: selects members of each period by their position.

/// Positions in the ordered members of a period; 1 is the first, -1 the last, and none is 0. Empty means all members.
#[derive(Clone, Debug, Default)]
pub(super) struct BySetPositions(pub(super) Vec<i16>);

impl BySetPositions {
    /// Whether all members are kept.
    pub(super) fn keeps_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the cost of evaluating a period, in steps.
    pub(super) fn cost(&self) -> u32 {
        // Counting and selecting in a period costs as much as several days; there are at most 732 positions.
        4 + self.0.len() as u32 / 8
    }

    /// Returns the first kept index from `from` on, among `len` members; indexes count from 0.
    pub(super) fn next_kept_index(&self, len: u64, from: u64) -> Option<u64> {
        if self.keeps_all() {
            return (from < len).then_some(from);
        }
        let index = |position: &i16| match u64::from(position.unsigned_abs()) {
            distance if *position > 0 => Some(distance - 1),
            distance => len.checked_sub(distance),
        };
        self.0.iter().filter_map(index).filter(|i| (from..len).contains(i)).min()
    }

    /// Whether nothing is kept in any period of up to `days` days with `per_day` members each.
    pub(super) fn excludes_all(&self, days: u64, per_day: u64) -> bool {
        // The longest period has every position that a shorter one has.
        self.next_kept_index(days * per_day, 0).is_none()
    }

    /// Counts the kept members of a period with `len` members.
    pub(super) fn count(&self, len: u64) -> u64 {
        if self.keeps_all() {
            return len;
        }
        let mut kept = 0;
        let mut from = 0;
        while let Some(index) = self.next_kept_index(len, from) {
            kept += 1;
            from = index + 1;
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_beyond_the_period_length_are_ignored() {
        let all = BySetPositions::default();
        assert_eq!(
            (all.next_kept_index(3, 0), all.next_kept_index(3, 2), all.next_kept_index(3, 3), all.count(7)),
            (Some(0), Some(2), None, 7)
        );
        let some = BySetPositions(vec![-1, 2, -4, 9]);
        assert_eq!([0, 1, 2, 4].map(|from| some.next_kept_index(4, from)), [Some(0), Some(1), Some(3), None]);
        assert_eq!([4, 1, 2, 0, 10].map(|length| some.count(length)), [3, 1, 1, 0, 4]);
    }
}
