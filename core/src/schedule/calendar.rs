//! Wall-clock rules: YEARLY, MONTHLY, WEEKLY, DAILY, and cron with fixed hours.
//!
//! All times here are local times, as if clock changes never skipped or repeated any time.
//! `rule.rs` maps these times to instants. A period (year, month, week or day) belongs to the rule
//! if its distance to the first period is a multiple of the interval. The search computes the next
//! selected day and period directly. Its cost does not depend on how long ago the rule started, and
//! a year without occurrences costs one step.
//!
//! The *candidates* of a period are all selected times of day on all its selected days. Without
//! BYSETPOS, each candidate is an occurrence. With it, only those at the listed positions are.
//!
//! The named calendars that keep a task from running are a different thing; see `closed.rs`.

use super::civil::{self, DAY_S};
use super::days::SelectedDays;
use super::positions::BySetPositions;
use super::search::{RemainingSearchSteps, SearchError, SearchResult, not_after};
use super::times::TimesOfDay;

/// The unit of a recurrence rule's INTERVAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Period {
    /// Calendar years.
    Year,
    /// Calendar months.
    Month,
    /// Weeks that start on this weekday (Monday is 0).
    Week {
        /// First weekday of the week (WKST in RFC 5545).
        start: u8,
    },
    /// Days.
    Day,
}

impl Period {
    /// Returns the number of the period that contains a day.
    fn number_for_day(self, day: i64) -> i64 {
        match self {
            Period::Year => civil::year_from_day(day),
            Period::Month => civil::month_from_day(day),
            // Add 3 because day -3 (1969-12-29) was a Monday. If weeks start on Monday, week 0
            // begins on that day.
            Period::Week { start } => (day + 3 - i64::from(start)).div_euclid(7),
            Period::Day => day,
        }
    }

    /// Returns the first day of a period.
    fn start(self, number: i64) -> i64 {
        match self {
            Period::Year => civil::year_start(number),
            Period::Month => civil::month_start(number),
            Period::Week { start } => number * 7 - 3 + i64::from(start),
            Period::Day => number,
        }
    }
}

/// A wall-clock rule.
#[derive(Clone, Debug)]
pub(super) struct WallClockRule {
    /// The unit in which `interval` is counted, such as days.
    pub(super) period: Period,
    /// The rule's INTERVAL, at least 1. A value of n selects every nth year, month, week or day.
    pub(super) interval: i64,
    /// The selected days.
    pub(super) days: SelectedDays,
    /// The selected times of day.
    pub(super) times: TimesOfDay,
    /// The BYSETPOS filter, which picks candidate times by their position within each period.
    pub(super) positions: BySetPositions,
    /// Start of the rule, in seconds since 1970 on the local clock. No occurrence is earlier.
    pub(super) start: i64,
    /// The last local second at which the rule can occur.
    pub(super) end: i64,
}

impl WallClockRule {
    /// Returns the first occurrence at or after local second `from`.
    pub(super) fn next_occurrence(
        &self,
        from: i64,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        let from = from.max(self.start);
        let occurrence = if self.positions.keeps_all() {
            self.next_without_bysetpos(from, steps)?
        } else {
            self.next_with_bysetpos(from, steps)?
        };
        not_after(occurrence, self.end)
    }

    /// Returns the first selected time on a selected day, at or after `from`.
    fn next_without_bysetpos(&self, from: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        let from_day = from.div_euclid(DAY_S);
        let mut day = self.next_day(from_day, steps)?;

        // On the day of `from`, only the remaining times count.
        if day == from_day {
            if let Some(second) = self.times.next(from.rem_euclid(DAY_S)) {
                return Ok(day * DAY_S + second);
            }
            day = self.next_day(from_day + 1, steps)?;
        }

        Ok(day * DAY_S + self.times.first())
    }

    /// Returns the first candidate time at or after `from` that BYSETPOS keeps.
    fn next_with_bysetpos(&self, from: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        let mut day = from.div_euclid(DAY_S);
        loop {
            // An occurrence can only fall on a selected day, so skip to the next selected day and
            // evaluate the whole period that contains it.
            day = self.next_day(day, steps)?;
            steps.consume(self.positions.cost(), day * DAY_S)?;

            let (first, end) = self.period_bounds(day);
            let per_day = self.times.len();
            let candidate_count = self.days.count(first, end) * per_day;
            let from_index = self.count_candidates_before(first, from);

            if let Some(index) = self.positions.next_kept_index(candidate_count, from_index)
                && let Some(kept_day) = self.days.nth_selected_day(first, end, index / per_day)
            {
                return Ok(kept_day * DAY_S + self.times.nth_second(index % per_day));
            }
            day = end;
        }
    }

    /// Counts a period's candidate times that lie before the local time `from`, without applying
    /// BYSETPOS. `first` is the period's first day.
    fn count_candidates_before(&self, first: i64, from: i64) -> u64 {
        let day = from.div_euclid(DAY_S);
        if day < first {
            return 0;
        }

        // The range from `first` to `day` is at most one period long, because the search never
        // evaluates a period that ends before `from`.
        let on_earlier_days = self.days.count(first, day) * self.times.len();
        if self.days.contains(day) {
            on_earlier_days + self.times.count_before(from.rem_euclid(DAY_S))
        } else {
            on_earlier_days
        }
    }

    /// Returns the first day of the period that contains `day`, and the first day after that
    /// period.
    fn period_bounds(&self, day: i64) -> (i64, i64) {
        let number = self.period.number_for_day(day);
        (self.period.start(number), self.period.start(number + 1))
    }

    /// Returns the first selected day at or after `day`, taking the rule's interval into account.
    /// For example, a weekly rule with an interval of 2 skips every other week.
    fn next_day(&self, mut day: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        let last = self.end.div_euclid(DAY_S).min(civil::LAST_DAY);
        loop {
            day = self.days.next_selected_day(day, last, steps)?;
            if self.interval == 1 {
                return Ok(day);
            }

            let period = self.period.number_for_day(day);
            let first_period = self.period.number_for_day(self.start.div_euclid(DAY_S));
            let remainder = (period - first_period).rem_euclid(self.interval);
            if remainder == 0 {
                return Ok(day);
            }

            // The interval skips this period, so jump to the next period that it reaches.
            day = self.period.start(period + self.interval - remainder);
            if day > last {
                return Err(SearchError::End);
            }
            steps.consume(1, day * DAY_S)?;
        }
    }

    /// Whether BYSETPOS filters out all candidate times in every period, so that the rule never
    /// occurs.
    pub(super) fn bysetpos_excludes_all(&self) -> bool {
        if self.positions.keeps_all() {
            return false;
        }

        let days_max = match self.period {
            Period::Year => self.days.max_days_per_year(),
            Period::Month => self.days.max_days_per_month(),
            Period::Week { .. } => self.days.weekdays().count_ones().into(),
            Period::Day => 1,
        };

        // Checking the longest period is enough. If a BYSETPOS position is out of range there, it
        // is also out of range in every shorter period.
        self.positions.next_kept_index(days_max * self.times.len(), 0).is_none()
    }
}
