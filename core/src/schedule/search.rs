//! Limits of a search.

use std::cell::Cell;

/// The result of a search: a day or a second.
pub(super) type SearchResult = Result<i64, SearchError>;

/// Why a search found nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SearchError {
    /// There are no more occurrences.
    End,
    /// The search ran out of steps. Nothing lies before second `until`, which is local or absolute like the search itself.
    Budget {
        /// End of the searched time.
        until: i64,
    },
}

/// The remaining steps of a search.
///
/// A step is the evaluation of one year, day, slot or stretch between two offset changes of a zone. It takes about ten to fifty
/// nanoseconds; a stretch takes longer and counts as several steps.
#[derive(Clone, Debug)]
pub(super) struct RemainingSearchSteps(u32);

impl RemainingSearchSteps {
    /// Limit for one search: keeps the slowest rule well below ten milliseconds.
    pub(super) const PER_SEARCH_MAX: u32 = 100_000;

    /// Returns a limit of this many steps.
    pub(super) fn new(steps: u32) -> Self {
        Self(steps)
    }

    /// Returns the number of remaining steps.
    pub(super) fn remaining(&self) -> u32 {
        self.0
    }

    /// Takes `count` steps; `until` is the second up to which the search has come.
    ///
    /// # Errors
    ///
    /// When no steps are left.
    pub(super) fn consume(&mut self, count: u32, until: i64) -> Result<(), SearchError> {
        let left = self.0.checked_sub(count);
        self.0 = left.unwrap_or(0);
        left.map(drop).ok_or(SearchError::Budget { until })
    }
}

impl Default for RemainingSearchSteps {
    fn default() -> Self {
        Self(Self::PER_SEARCH_MAX)
    }
}

/// Returns `found`, or ends the search if it is after `last`.
pub(super) fn not_after(found: i64, last: i64) -> SearchResult {
    if found <= last { Ok(found) } else { Err(SearchError::End) }
}

/// Step limit shared by several searches.
#[derive(Debug)]
pub(super) struct SearchStepBudget {
    pub(super) left: Cell<u32>,
    /// Whether a result is incomplete because the steps ran out.
    pub(super) incomplete: Cell<bool>,
}

impl SearchStepBudget {
    pub(super) fn new(steps: u32) -> Self {
        Self { left: Cell::new(steps), incomplete: Cell::new(false) }
    }

    /// Returns the budget for a single query, such as for the next occurrence.
    pub(super) fn for_single_query() -> Self {
        // With jitter, a single query takes about forty searches.
        Self::new(64 * RemainingSearchSteps::PER_SEARCH_MAX)
    }

    /// Returns the steps for the next search, or `None` if the budget is used up.
    pub(super) fn steps_for_next_search(&self) -> Option<RemainingSearchSteps> {
        match self.left.get() {
            0 => None,
            left => Some(RemainingSearchSteps::new(left.min(RemainingSearchSteps::PER_SEARCH_MAX))),
        }
    }

    /// Subtracts the steps of a search, and one for the search itself.
    pub(super) fn spend(&self, taken: u32) {
        self.left.set(self.left.get().saturating_sub(taken + 1));
    }
}
