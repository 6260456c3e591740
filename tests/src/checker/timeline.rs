//! Deadlines, adjusted for faults.

use super::history::{Bounds, Fault};

/// Faults of a history, by start.
#[derive(Debug)]
pub(super) struct Timeline {
    bounds: Bounds,
    // (applied, healed); `i64::MAX` if never healed.
    faults: Vec<(i64, i64)>,
}

/// A deadline, and whether a fault moved it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Deadline {
    pub(super) at_ms: i64,
    /// The heal from which it counts, if a fault moved it.
    pub(super) healed_at_ms: Option<i64>,
}

impl Timeline {
    pub(super) fn new(bounds: Bounds, faults: &[Fault]) -> Self {
        let mut faults: Vec<_> = faults
            .iter()
            .map(|fault| (fault.applied_at_ms, fault.healed_at_ms.unwrap_or(i64::MAX)))
            .collect();
        faults.sort_unstable();
        Self { bounds, faults }
    }

    /// Returns the deadline for something that could start from `since_ms` on.
    ///
    /// A fault that begins before the deadline, or from which the cluster has not recovered by
    /// `since_ms`, moves the deadline to `heal_ms_max` after its heal. This repeats for faults that
    /// begin before the new deadline.
    pub(super) fn deadline(&self, since_ms: i64) -> Deadline {
        self.deadline_within(since_ms, self.bounds.start_ms_max)
    }

    /// Like [`Timeline::deadline`], with another limit for the case without faults.
    pub(super) fn deadline_within(&self, since_ms: i64, bound_ms: i64) -> Deadline {
        let mut deadline =
            Deadline { at_ms: since_ms.saturating_add(bound_ms), healed_at_ms: None };
        for (applied, healed) in &self.faults {
            if *applied > deadline.at_ms {
                break;
            }
            let recovered = healed.saturating_add(self.bounds.heal_ms_max);
            if recovered >= since_ms && recovered > deadline.at_ms {
                deadline = Deadline { at_ms: recovered, healed_at_ms: Some(*healed) };
            }
        }
        deadline
    }

    /// Returns the time from which the shortest lease remains, of one that is `longer_ms` longer,
    /// if its worker fell silent at `since_ms`.
    ///
    /// Each new leader counts anew, until one has stored the silence. That takes up to `bound_ms`
    /// without a fault.
    pub(super) fn short_lease_start_ms(&self, since_ms: i64, bound_ms: i64, longer_ms: i64) -> i64 {
        match longer_ms {
            0 => since_ms,
            _ => (self.deadline_within(since_ms, bound_ms).at_ms - bound_ms)
                .saturating_add(longer_ms),
        }
    }

    /// Returns how long a worker can have been without contact at this time, if a fault lasts or
    /// the cluster still recovers from one. Faults that overlap count as one; workers have contact
    /// between the others.
    pub(super) fn longest_outage(&self, at_ms: i64) -> Option<i64> {
        let mut outages: Vec<(i64, i64)> = Vec::new();
        for &(applied, healed) in self.faults.iter().take_while(|(applied, _)| *applied <= at_ms) {
            match outages.last_mut() {
                Some((_, end)) if applied <= *end => *end = healed.max(*end),
                _ => outages.push((applied, healed)),
            }
        }
        let lasts =
            |(_, healed): &&(i64, i64)| healed.saturating_add(self.bounds.heal_ms_max) >= at_ms;
        outages.iter().find(lasts).map(|(applied, _)| at_ms.saturating_sub(*applied))
    }

    /// Returns the time of the last heal, if there were faults.
    pub(super) fn last_heal(&self) -> Option<i64> {
        self.faults.iter().map(|(_, healed)| *healed).max()
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::FaultKind;
    use super::*;

    fn timeline(faults: &[(i64, i64)]) -> Timeline {
        let faults: Vec<_> = faults
            .iter()
            .map(|(applied, healed)| Fault {
                kind: FaultKind::Kill,
                target: "n1".to_owned(),
                applied_at_ms: *applied,
                healed_at_ms: Some(*healed),
                evidence: Vec::new(),
            })
            .collect();
        let bounds = Bounds { start_ms_max: 1_000, heal_ms_max: 15_000, ..Bounds::default() };
        Timeline::new(bounds, &faults)
    }

    #[test]
    fn long_lease_counts_from_last_fault_before_worker_timeout_is_stored() {
        let extended = |faults: &[(i64, i64)], longer| {
            timeline(faults).short_lease_start_ms(100_000, 15_000, longer)
        };
        assert_eq!(extended(&[], 40_000), 140_000);
        assert_eq!(extended(&[(110_000, 111_000), (120_000, 121_000)], 40_000), 161_000);
        assert_eq!(extended(&[(120_000, 121_000)], 40_000), 140_000);
        assert_eq!(extended(&[(110_000, 111_000)], 0), 100_000);
    }

    #[test]
    fn deadlines_count_from_the_end_of_blocking_faults() {
        // Faults, since, deadline.
        #[allow(clippy::type_complexity, reason = "a table, read once")]
        let cases: &[(&[(i64, i64)], i64, i64)] = &[
            (&[], 100_000, 101_000),
            // Recovered before.
            (&[(10_000, 20_000)], 100_000, 101_000),
            // Healed before, not yet recovered.
            (&[(10_000, 90_000)], 100_000, 105_000),
            // In progress.
            (&[(90_000, 110_000)], 100_000, 125_000),
            // Begins before the deadline.
            (&[(100_900, 110_000)], 100_000, 125_000),
            // Begins after it.
            (&[(101_100, 110_000)], 100_000, 101_000),
            // The second begins before the recovery limit of the first.
            (&[(100_500, 101_000), (110_000, 120_000)], 100_000, 135_000),
            // The order of the list does not matter.
            (&[(110_000, 120_000), (100_500, 101_000)], 100_000, 135_000),
        ];
        for (faults, since, expected) in cases {
            assert_eq!(timeline(faults).deadline(*since).at_ms, *expected, "{faults:?} {since}");
        }
    }
}
