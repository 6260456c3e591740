//! The RRULE part BYSETPOS, which selects times by their position within a period. For example, in
//! a monthly rule, `BYSETPOS=-1` keeps only the last matching time of each month.

/// The BYSETPOS values: positions in a period's sorted list of candidate times. 1 is the first
/// candidate, -1 is the last, and 0 is not allowed. An empty list keeps all candidates.
#[derive(Clone, Debug, Default)]
pub(super) struct BySetPositions(pub(super) Vec<i16>);

impl BySetPositions {
    /// Whether all candidate times are kept, because the rule has no BYSETPOS.
    pub(super) fn keeps_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the cost of evaluating one period of the rule, measured in steps of the search
    /// budget.
    pub(super) fn cost(&self) -> u32 {
        // Charge 4 steps as a base, because evaluating a period takes as long as evaluating several
        // days. The cast is lossless, because there are at most 732 positions.
        4 + self.0.len() as u32 / 8
    }

    /// Returns the first zero-based index at or after `from` that BYSETPOS keeps in a period with
    /// `len` candidate times.
    pub(super) fn next_kept_index(&self, len: u64, from: u64) -> Option<u64> {
        if self.keeps_all() {
            return (from < len).then_some(from);
        }

        let to_index = |position: &i16| {
            let distance = u64::from(position.unsigned_abs());
            if *position > 0 { Some(distance - 1) } else { len.checked_sub(distance) }
        };
        self.0.iter().filter_map(to_index).filter(|index| (from..len).contains(index)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_beyond_the_period_length_are_ignored() {
        let all = BySetPositions::default();
        assert_eq!(
            (all.next_kept_index(3, 0), all.next_kept_index(3, 2), all.next_kept_index(3, 3)),
            (Some(0), Some(2), None)
        );
        let some = BySetPositions(vec![-1, 2, -4, 9]);
        assert_eq!(
            [0, 1, 2, 4].map(|from| some.next_kept_index(4, from)),
            [Some(0), Some(1), Some(3), None]
        );
    }
}
