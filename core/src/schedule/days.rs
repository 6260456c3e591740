//! The days of a year that a rule selects.
//!
//! Apart from Easter, the selected days depend only on the kind of year: its first weekday, its
//! length and, for week numbers, the length of the year before. The selected days for every kind of
//! year are computed when the rule is compiled, so that a search only reads bits.
//!
//! A `DaySet` numbers the days within one year, from 0. `SelectedDays` covers all years, and
//! numbers days from 1970-01-01.

use super::civil::{self, DAY_S};
use super::search::{RemainingSearchSteps, SearchError, SearchResult, not_after};
use super::times::nth_bit;

/// A set of days of one year; day 0 is 1 January.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct DaySet([u64; 6]);

impl DaySet {
    /// Adds a day; ignores days outside of the year.
    pub(super) fn insert(&mut self, day: i64) {
        if (0..366).contains(&day) {
            self.0[day as usize / 64] |= 1 << (day % 64);
        }
    }

    /// Adds the days of one month. `first` is the day of the year on which the month begins, and
    /// bit 0 of `days` stands for that day.
    pub(super) fn insert_month(&mut self, first: i64, days: u32) {
        let word = first as usize / 64;
        let shifted = u128::from(days) << (first % 64);
        self.0[word] |= shifted as u64;
        if let Some(next) = self.0.get_mut(word + 1) {
            *next |= (shifted >> 64) as u64;
        }
    }

    /// Returns the intersection.
    pub(super) fn intersection(self, other: Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] & other.0[i]))
    }

    /// Whether the set contains `day`, which must be between 0 and 365.
    pub(super) fn contains(&self, day: i64) -> bool {
        self.0[day as usize / 64] & (1 << (day % 64)) != 0
    }

    /// Returns the nth day in the set that is at or after `from`, counted from 0.
    fn nth_day_from(&self, from: i64, number: u64) -> Option<i64> {
        let mut days_to_skip = number;
        for (word, all_bits) in self.0.iter().enumerate() {
            // Ignore the days before `from`.
            let word_start = word as i64 * 64;
            let ignored_days = (from - word_start).max(0);
            if ignored_days >= 64 {
                continue;
            }
            let bits = all_bits & (u64::MAX << ignored_days);

            let count = u64::from(bits.count_ones());
            if days_to_skip < count {
                return Some(word_start + i64::from(nth_bit(bits, days_to_skip)));
            }
            days_to_skip -= count;
        }
        None
    }

    /// Whether the set is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.0 == [0; 6]
    }

    /// Returns the first day in the set that is at or after `day`. `day` may lie past the end of
    /// the year.
    fn first_day_from(&self, day: i64) -> Option<i64> {
        if day >= 366 {
            return None;
        }

        let mut word = day as usize / 64;
        let mut bits = self.0[word] & (u64::MAX << (day % 64));
        while bits == 0 {
            word += 1;
            bits = *self.0.get(word)?;
        }
        Some(word as i64 * 64 + i64::from(bits.trailing_zeros()))
    }

    /// Counts the set's days in `from..to`. Both bounds must be between 0 and 366.
    fn count(&self, from: i64, to: i64) -> u32 {
        let mut count = 0;
        for (word, bits) in self.0.iter().enumerate() {
            let word_start = word as i64 * 64;
            let range_mask = bits_below(to - word_start) & !bits_below(from - word_start);
            count += (bits & range_mask).count_ones();
        }
        count
    }
}

/// Returns a mask of the bits below position `limit`, which may be negative or above 63.
fn bits_below(limit: i64) -> u64 {
    match limit {
        ..=0 => 0,
        64.. => u64::MAX,
        _ => (1 << limit) - 1,
    }
}

impl FromIterator<i64> for DaySet {
    fn from_iter<I: IntoIterator<Item = i64>>(days: I) -> Self {
        let mut set = Self::default();
        for day in days {
            set.insert(day);
        }
        set
    }
}

/// The properties of a year that matter to a schedule rule. A rule selects the same days in all
/// years of the same kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct YearKind {
    /// Weekday of 1 January (Monday is 0).
    pub(super) jan1: u8,
    /// Whether the year has 366 days.
    pub(super) leap: bool,
    /// Whether the year before has 366 days.
    pub(super) after_leap: bool,
}

impl YearKind {
    /// Number of distinct year kinds: 7 weekdays times 3 combinations of `leap` and `after_leap`.
    /// The two flags are never both true, because a leap year never follows a leap year.
    const COUNT: usize = 21;

    fn from_index(index: usize) -> Self {
        // The weekday is below 7, so the cast is lossless.
        Self { jan1: (index / 3) as u8, leap: index % 3 == 2, after_leap: index % 3 == 1 }
    }

    /// Returns the index of the kind of `year`, whose first day is `start`.
    fn index_for_year(year: i64, start: i64) -> usize {
        let shape = match (civil::is_leap(year), civil::is_leap(year - 1)) {
            (true, _) => 2,
            (false, true) => 1,
            (false, false) => 0,
        };
        usize::from(civil::weekday_from_day(start)) * 3 + shape
    }

    /// Returns the length of the year.
    pub(super) fn day_count(self) -> i64 {
        civil::year_length(self.leap)
    }

    /// Returns the weekday of a day, which may be outside of the year.
    pub(super) fn weekday(self, day: i64) -> u8 {
        // The weekday is below 7, so the cast is lossless.
        (i64::from(self.jan1) + day).rem_euclid(7) as u8
    }
}

/// The years that a cron expression selects.
pub(super) type Years = std::collections::BTreeSet<i64>;

/// The selected days of every year.
#[derive(Clone, Debug)]
pub(super) struct SelectedDays {
    kinds: Box<[DaySet; YearKind::COUNT]>,
    /// The years to which the rule is restricted, or `None` if it applies in all years.
    years: Option<Years>,
    /// Selected days, given as offsets in days from Easter Sunday. Empty if the rule does not use
    /// Easter.
    easter: Vec<i16>,
}

/// The selected days of one specific year. A search caches this value until it moves on to another
/// year.
#[derive(Clone, Copy, Debug)]
pub(super) struct SelectedDaysOfYear {
    number: i64,
    /// The first day of the year, in days since 1970-01-01.
    start: i64,
    /// The first day of the next year.
    end: i64,
    days: DaySet,
}

impl SelectedDaysOfYear {
    /// Counts the selected days of the year in `from..to`.
    fn count(&self, from: i64, to: i64) -> u64 {
        let day_of_year = |day: i64| (day - self.start).clamp(0, 366);
        let count = self.days.count(day_of_year(from), day_of_year(to));
        u64::from(count)
    }
}

impl SelectedDays {
    /// Precomputes the selected days by calling `days_of_kind` for every kind of year. `easter`
    /// lists offsets from Easter Sunday, in days, of at most one year. If that list is not empty, a
    /// day is selected only if it also lies at one of the offsets.
    pub(super) fn new(days_of_kind: impl Fn(YearKind) -> DaySet, easter: Vec<i16>) -> Self {
        let mut kinds = Box::new([DaySet::default(); YearKind::COUNT]);
        for (index, days) in kinds.iter_mut().enumerate() {
            let kind = YearKind::from_index(index);
            *days = days_of_kind(kind);
            if !kind.leap {
                // Remove the 366th day (index 365), which only a leap year has.
                days.0[5] &= !(1 << 45);
            }
        }
        Self { kinds, years: None, easter }
    }

    /// Restricts the selection to `years`. `None` allows all years.
    pub(super) fn with_years(self, years: Option<Years>) -> Self {
        Self { years, ..self }
    }

    /// Returns 31 December of the last selected year, or `None` if the years are not restricted.
    pub(super) fn end_of_last_selected_year(&self) -> Option<i64> {
        let last = self.years.as_ref()?.last()?;
        Some(civil::year_start(last + 1) - 1)
    }

    /// Whether the selection is empty for every possible year. Days that are selected relative to
    /// Easter are not taken into account.
    pub(super) fn is_empty(&self) -> bool {
        self.kinds.iter().all(DaySet::is_empty)
    }

    /// Returns the largest number of selected days in any year.
    pub(super) fn max_days_per_year(&self) -> u64 {
        let counts = self.kinds.iter().map(|days| days.count(0, 366));
        u64::from(counts.max().unwrap_or(0))
    }

    /// Returns the largest number of selected days in any month.
    pub(super) fn max_days_per_month(&self) -> u64 {
        let mut count_max: u32 = 0;
        for (index, days) in self.kinds.iter().enumerate() {
            let starts = civil::month_starts(YearKind::from_index(index).leap);
            for month_bounds in starts.windows(2) {
                let first = i64::from(month_bounds[0]);
                let end = i64::from(month_bounds[1]);
                count_max = count_max.max(days.count(first, end));
            }
        }
        u64::from(count_max)
    }

    /// Returns the weekdays of the selected days as bits (Monday is bit 0).
    pub(super) fn weekdays(&self) -> u8 {
        let mut weekdays = 0;
        for (index, days) in self.kinds.iter().enumerate() {
            let kind = YearKind::from_index(index);
            let mut from = 0;
            while let Some(day) = days.first_day_from(from) {
                weekdays |= 1 << kind.weekday(day);
                from = day + 1;
            }
        }
        weekdays
    }

    /// Returns the selected days for the year that contains `day`.
    pub(super) fn year_at(&self, day: i64) -> SelectedDaysOfYear {
        let number = civil::year_from_day(day);
        self.year(number, civil::year_start(number))
    }

    /// Returns the selected days for the year `number`. `start` is the first day of that year.
    fn year(&self, number: i64, start: i64) -> SelectedDaysOfYear {
        let mut days = match &self.years {
            Some(years) if !years.contains(&number) => DaySet::default(),
            _ => self.kinds[YearKind::index_for_year(number, start)],
        };
        if !self.easter.is_empty() && !days.is_empty() {
            days = days.intersection(self.days_around_easter(number, start));
        }

        let end = start + civil::year_length(civil::is_leap(number));
        SelectedDaysOfYear { number, start, end, days }
    }

    /// Returns the days of the year `number` that lie at one of the selected offsets from Easter.
    /// `start` is the first day of that year.
    fn days_around_easter(&self, number: i64, start: i64) -> DaySet {
        let mut days = DaySet::default();
        // An offset from Easter of an adjacent year can also reach into this year.
        for year in [number - 1, number, number + 1] {
            let sunday = civil::easter(year) - start;
            for offset in &self.easter {
                days.insert(sunday + i64::from(*offset));
            }
        }
        days
    }

    fn year_after(&self, year: &SelectedDaysOfYear) -> SelectedDaysOfYear {
        self.year(year.number + 1, year.end)
    }

    /// Whether a day is selected.
    pub(super) fn contains(&self, day: i64) -> bool {
        let year = self.year_at(day);
        year.days.contains(day - year.start)
    }

    /// Returns the first selected day in `day..=last`.
    pub(super) fn next_selected_day(
        &self,
        day: i64,
        last: i64,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        if day > last {
            return Err(SearchError::End);
        }
        let mut year = self.year_at(day);
        self.next_selected_day_cached(&mut year, day, last, steps)
    }

    /// Returns the first selected day in `day..=last`. `year` is a cache: the caller may pass any
    /// year, and it is updated to the year that contains the result.
    pub(super) fn next_selected_day_cached(
        &self,
        year: &mut SelectedDaysOfYear,
        day: i64,
        last: i64,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        if day > last {
            return Err(SearchError::End);
        }
        if !(year.start..year.end).contains(&day) {
            *year = self.year_at(day);
        }

        let mut from = day - year.start;
        loop {
            if let Some(day_of_year) = year.days.first_day_from(from) {
                return not_after(year.start + day_of_year, last);
            }

            *year = self.year_after(year);
            from = 0;
            if year.start > last {
                return Err(SearchError::End);
            }
            steps.consume(1, year.start * DAY_S)?;
        }
    }

    /// Counts the selected days in `from..to`. Walks over the years in between, so the range must
    /// be short.
    pub(super) fn count(&self, from: i64, to: i64) -> u64 {
        let mut year = self.year_at(from);
        let mut total = year.count(from, to);
        while year.end < to {
            year = self.year_after(&year);
            total += year.count(from, to);
        }
        total
    }

    /// Returns the nth selected day in `from..to`, counted from 0.
    pub(super) fn nth_selected_day(&self, from: i64, to: i64, number: u64) -> Option<i64> {
        let mut year = self.year_at(from);
        let mut days_to_skip = number;
        while year.start < to {
            let first = (from - year.start).max(0);
            if let Some(day_of_year) = year.days.nth_day_from(first, days_to_skip) {
                let day = year.start + day_of_year;
                return (day < to).then_some(day);
            }

            days_to_skip -= year.count(from, year.end);
            year = self.year_after(&year);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_and_select_match_a_day_by_day_loop() {
        let days = SelectedDays::new(
            |kind| {
                let mut set = DaySet::default();
                (0..kind.day_count())
                    .filter(|d| kind.weekday(*d) == 2 || d % 61 == 60)
                    .for_each(|d| set.insert(d));
                set
            },
            Vec::new(),
        );
        let from = civil::year_start(2023) + 100;
        let to = civil::year_start(2026) + 3;
        let each: Vec<i64> = (from..to).filter(|d| days.contains(*d)).collect();

        assert_eq!(days.count(from, to), each.len() as u64);
        for (number, day) in each.iter().enumerate() {
            assert_eq!(days.nth_selected_day(from, to, number as u64), Some(*day));
            assert_eq!(
                days.next_selected_day(*day, to, &mut RemainingSearchSteps::new(1)),
                Ok(*day)
            );
            let next = each.get(number + 1).copied().ok_or(SearchError::End);
            assert_eq!(
                days.next_selected_day(day + 1, to - 1, &mut RemainingSearchSteps::new(9)),
                next
            );
        }

        assert_eq!(days.nth_selected_day(from, to, each.len() as u64), None);
        let leap_day = days.contains(civil::year_start(2024) + 365);
        assert_eq!(leap_day, each.contains(&(civil::year_start(2024) + 365)));
    }

    #[test]
    fn all_days_follow_the_length_of_the_year() {
        let all = SelectedDays::new(|_| (0..366).collect(), Vec::new());

        assert_eq!(
            all.count(civil::year_start(2023), civil::year_start(2027)),
            365 + 366 + 365 + 365
        );
        let easter = SelectedDays::new(|_| (0..366).collect(), vec![0, 1]);
        assert!(!easter.is_empty());
        assert_eq!(easter.count(civil::year_start(2023), civil::year_start(2027)), 8);
    }
}
