//! Step budgets that limit how much work a search for an occurrence may do.
//!
//! A valid rule can occur so rarely that a search for it would hold up the leader. So searches
//! count their work in *steps*, and give up at either of two limits:
//!
//! - `RemainingSearchSteps` limits a single search through the rules.
//! - `SearchStepBudget` limits a series of searches, such as a bisection. It hands out the steps
//!   for each search, and is charged for those that were taken.
//!
//! A search that gives up reports how far it got, so that a later search can continue from there.

use std::cell::Cell;

/// The result of a search. Depending on the function, the value counts days or seconds since 1970.
pub(super) type SearchResult = Result<i64, SearchError>;

/// Why a search found nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SearchError {
    /// There are no more occurrences.
    End,
    /// The search ran out of steps. There is no occurrence before `until`. That value is in local
    /// seconds if the search works in local time, and in Unix seconds otherwise.
    Budget {
        /// The time up to which the search got.
        until: i64,
    },
}

/// The number of steps that a search may still take.
///
/// One step evaluates one year, one day or one time slot, and takes about ten to fifty nanoseconds.
/// Evaluating the time between two offset changes of a time zone takes longer, and counts as
/// several steps.
#[derive(Clone, Debug)]
pub(super) struct RemainingSearchSteps(u32);

impl RemainingSearchSteps {
    /// Maximum number of steps in one search. It keeps a search well below ten milliseconds, even
    /// for the slowest rule.
    pub(super) const PER_SEARCH_MAX: u32 = 100_000;

    /// Creates a counter that allows a search to take `steps` steps.
    pub(super) fn new(steps: u32) -> Self {
        Self(steps)
    }

    /// Returns the number of remaining steps.
    pub(super) fn remaining(&self) -> u32 {
        self.0
    }

    /// Subtracts `count` steps. `until` is the time, in seconds, that the search has reached.
    ///
    /// # Errors
    /// Fails if fewer than `count` steps are left.
    pub(super) fn consume(&mut self, count: u32, until: i64) -> Result<(), SearchError> {
        if count > self.0 {
            self.0 = 0;
            return Err(SearchError::Budget { until });
        }

        self.0 -= count;
        Ok(())
    }
}

impl Default for RemainingSearchSteps {
    fn default() -> Self {
        Self(Self::PER_SEARCH_MAX)
    }
}

/// Returns `candidate` if it is at or before `last`. Otherwise ends the search.
pub(super) fn not_after(candidate: i64, last: i64) -> SearchResult {
    if candidate <= last { Ok(candidate) } else { Err(SearchError::End) }
}

/// Step limit shared by several searches.
#[derive(Debug)]
pub(super) struct SearchStepBudget {
    /// Number of steps that all further searches may take together.
    pub(super) left: Cell<u32>,
    /// Whether a result is incomplete because the steps ran out.
    pub(super) incomplete: Cell<bool>,
}

impl SearchStepBudget {
    pub(super) fn new(steps: u32) -> Self {
        Self { left: Cell::new(steps), incomplete: Cell::new(false) }
    }

    /// Returns the step budget for a single query, such as finding the next occurrence.
    pub(super) fn for_single_query() -> Self {
        // Allow 64 full searches, because a single query takes about forty searches if the schedule
        // has jitter.
        Self::new(64 * RemainingSearchSteps::PER_SEARCH_MAX)
    }

    /// Returns the number of steps that the next search may take, or `None` if the budget is used
    /// up.
    pub(super) fn steps_for_next_search(&self) -> Option<RemainingSearchSteps> {
        match self.left.get() {
            0 => None,
            left => Some(RemainingSearchSteps::new(left.min(RemainingSearchSteps::PER_SEARCH_MAX))),
        }
    }

    /// Subtracts the steps that a search has `taken`, plus one step as a fixed cost per search.
    pub(super) fn spend(&self, taken: u32) {
        let left = self.left.get().saturating_sub(taken + 1);
        self.left.set(left);
    }
}
