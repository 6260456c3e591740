//! A step budget that is shared by all schedule searches that the leader makes to plan one task.
//!
//! Each search has its own step limit, but that is not enough. Catching up after a period without a
//! leader takes hundreds of searches, and counting missed runs takes thousands. With an expensive
//! rule, these searches could take minutes, during which no other task would fire.
//!
//! If the task's policy `on_closed` moves occurrences to open days, every search here returns the
//! moved times. An occurrence that stays at a closed time is still returned, except by
//! `latest_by_time_before_jitter` and the methods with `allowed_by_calendars` in their names.
//!
//! A search for a *last* occurrence returns only an `Option`, which cannot say that the steps ran
//! out. It sets a flag instead, which `Occurrences::hit_step_limit` returns.

use super::closed::Calendars;
use super::recurrence::{NextOccurrence, Recurrence, find_last_occurrence};
use super::search::{RemainingSearchSteps, SearchStepBudget};
use super::spec::ClosedTimePolicy;
use crate::time::Timestamp;

/// Total number of search steps that the leader may spend each time it plans a task. Even with the
/// slowest rule, this takes less than a tenth of a second.
pub const DECISION_STEPS_MAX: u32 = 10 * RemainingSearchSteps::PER_SEARCH_MAX;

/// How far to look back for an earlier occurrence. The search tries these windows in order: a
/// minute, two days, and a century.
const LOOK_BACK_MS: [i64; 3] = [60_000, 2 * 86_400_000, 36_600 * 86_400_000];

/// Searches a task's occurrences, taking its calendars into account. All searches on one
/// `Occurrences` value share a step budget, except for [`first_from`](Self::first_from).
#[derive(Debug)]
pub struct Occurrences<'a> {
    recurrence: Recurrence,
    calendars: &'a Calendars,
    budget: SearchStepBudget,
}

impl<'a> Occurrences<'a> {
    /// Returns the occurrences of a schedule, with a full step budget.
    pub fn new(recurrence: &Recurrence, calendars: &'a Calendars) -> Self {
        Self {
            recurrence: recurrence.clone().with_calendars(calendars),
            calendars,
            budget: SearchStepBudget::new(DECISION_STEPS_MAX),
        }
    }

    /// If the task asks for occurrences to be moved to open days, but its schedule does not support
    /// that, returns the reason.
    pub fn reason_cannot_move_to_open_day(&self, from: Timestamp) -> Option<&'static str> {
        if self.recurrence.on_closed == ClosedTimePolicy::Skip {
            return None;
        }
        self.recurrence.reason_cannot_move_to_open_day(from)
    }

    /// Returns the task's calendars.
    pub fn calendars(&self) -> &'a Calendars {
        self.calendars
    }

    /// Drops occurrences after `until`.
    pub fn set_end(&mut self, until: Timestamp) {
        self.recurrence.until = self.recurrence.until.min(until);
    }

    /// Whether any search so far gave an incomplete result because the budget of search steps ran
    /// out.
    pub fn hit_step_limit(&self) -> bool {
        self.budget.incomplete.get()
    }

    /// Returns the number of steps taken.
    pub fn steps_taken(&self) -> u32 {
        DECISION_STEPS_MAX.saturating_sub(self.budget.left.get())
    }

    /// Returns the first occurrence after `after`, even if a calendar is closed at that time.
    pub fn next_after(&self, after: Timestamp) -> NextOccurrence {
        self.recurrence.search(after, &self.budget)
    }

    /// Returns the first occurrence at or after `from`, even if a calendar is closed at that time.
    /// `from` is the time at which the task is accepted. This search has a step budget of its own.
    pub fn first_from(&self, from: Timestamp) -> NextOccurrence {
        self.recurrence.first_from(from)
    }

    /// Like [`next_after`](Self::next_after), but also makes `hit_step_limit` return true if the
    /// search runs out of steps before it reaches `to`.
    pub fn next_after_or_mark_incomplete(&self, after: Timestamp, to: Timestamp) -> NextOccurrence {
        self.mark_if_incomplete(self.next_after(after), to)
    }

    /// Returns the first occurrence after `after` at which all calendars are open.
    pub fn next_allowed_by_calendars(&self, mut after: Timestamp) -> NextOccurrence {
        loop {
            let next = self.next_after(after);
            let NextOccurrence::At(at) = next else { return next };
            match self.calendars.closed_interval_at(at) {
                // Continue from the end of the closed interval, to skip all occurrences in it with
                // one search.
                Some((_, closed)) => after = closed.to.plus_millis(-1).max(at),
                None => return next,
            }
        }
    }

    /// Returns the last occurrence in `from..to`, even if a calendar is closed at that time.
    pub fn latest_in(&self, from: Timestamp, to: Timestamp) -> Option<Timestamp> {
        find_last_occurrence(|after| self.next_after_or_mark_incomplete(after, to), from, to)
    }

    /// Returns the last occurrence in `from..to` at which all calendars are open.
    pub fn latest_allowed_by_calendars_in(
        &self,
        from: Timestamp,
        to: Timestamp,
    ) -> Option<Timestamp> {
        let next_after = |after| self.mark_if_incomplete(self.next_allowed_by_calendars(after), to);
        find_last_occurrence(next_after, from, to)
    }

    /// Returns the time that the occurrence `at` had before jitter was added.
    pub fn time_before_jitter(&self, at: Timestamp) -> Timestamp {
        let from = at.plus_millis(1 - self.jitter_ms());
        let to = at.plus_millis(1);
        let next_without_jitter = |after| {
            let next = self.recurrence.next_on_open_day_after(after, &self.budget);
            self.mark_if_incomplete(next, to)
        };
        find_last_occurrence(next_without_jitter, from, to).unwrap_or(at)
    }

    /// Returns the last occurrence that was scheduled at or before `at`, judged by its time before
    /// jitter was added. Occurrences that a calendar excludes are ignored.
    pub(crate) fn latest_by_time_before_jitter(&self, at: Timestamp) -> Option<Timestamp> {
        // Jitter may have delayed the wanted occurrence past `at`, so extend the search by the
        // maximum jitter. There is no need to search beyond the next occurrence, because jitter
        // never delays an occurrence that far.
        let jitter_end = at.plus_millis(self.jitter_ms().max(1));
        let next = self.recurrence.next_on_open_day_after(at, &self.budget).at();
        let to = next.map_or(jitter_end, |next| next.min(jitter_end));

        LOOK_BACK_MS
            .into_iter()
            .find_map(|ms| self.latest_allowed_by_calendars_in(at.plus_millis(-ms), to))
    }

    fn jitter_ms(&self) -> i64 {
        self.recurrence.jitter.map_or(0, |jitter| i64::try_from(jitter.ms).unwrap_or(i64::MAX))
    }

    /// Counts the occurrences in `from..to`, including occurrences at which a calendar is closed.
    /// Also returns whether the count is complete. It is incomplete if there are more than
    /// `count_max` occurrences, or if the search ran out of steps.
    pub fn count_in(&self, from: Timestamp, to: Timestamp, count_max: u64) -> (u64, bool) {
        let mut count = 0;
        let mut next = self.next_after(from.plus_millis(-1));
        while let NextOccurrence::At(at) = next
            && at < to
            && count < count_max
        {
            count += 1;
            next = self.next_after(at);
        }

        let is_complete = match next {
            NextOccurrence::At(at) => at >= to,
            NextOccurrence::Exhausted => true,
            NextOccurrence::GaveUp { searched_until } => searched_until >= to,
        };
        (count, is_complete)
    }

    /// Returns `next` unchanged, and sets the `incomplete` flag if the search ran out of steps
    /// before it reached `to`.
    fn mark_if_incomplete(&self, next: NextOccurrence, to: Timestamp) -> NextOccurrence {
        if matches!(next, NextOccurrence::GaveUp { searched_until } if searched_until < to) {
            self.budget.incomplete.set(true);
        }
        next
    }
}
