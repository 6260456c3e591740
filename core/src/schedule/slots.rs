//! Rules on absolute time: HOURLY, MINUTELY, SECONDLY, and cron with a wildcard or a step in the hour field.
//!
//! Time is divided into slots of an hour, a minute or a second. Every nth slot from the start, in absolute time, belongs to the rule. The
//! BY-parts filter these slots by local time, and expand them if they are finer. Between two offset changes of a zone, local time is
//! absolute time plus a constant, so the search treats each such *stretch* like UTC.

use super::civil::{self, DAY_S};
use super::days::SelectedDays;
use super::positions::BySetPositions;
use super::search::{RemainingSearchSteps, SearchError, SearchResult, not_after};
use super::times::TimesOfDay;
use super::zone::Zone;

/// Steps charged for finding the zone's next offset change. Evaluating a day costs one step.
const OFFSET_PERIOD_STEP_COST: u32 = 40;

/// Slots of a week to examine at most when a rule is compiled.
const WEEK_SLOTS_CHECKED_MAX: i64 = 20_000;

/// The length of a slot, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SlotLength {
    Hour = 3600,
    Minute = 60,
    Second = 1,
}

impl SlotLength {
    /// Returns the length in seconds.
    pub(super) const fn seconds(self) -> i64 {
        self as i64
    }
}

/// A rule on absolute time.
#[derive(Clone, Debug)]
pub(super) struct AbsoluteRule {
    unit: SlotLength,
    /// The slots that the interval selects.
    grid: SlotGrid,
    /// The selected days.
    pub(super) days: SelectedDays,
    /// The slots of a day that pass the filter, by their first seconds.
    filter: TimesOfDay,
    /// The offsets within each slot at which the rule occurs, in seconds.
    expand: TimesOfDay,
    positions: BySetPositions,
    /// Start of the first slot, in absolute time.
    origin: i64,
    /// Start of the rule, in absolute time.
    start: i64,
}

/// A period without offset changes: local seconds `from..to`.
#[derive(Clone, Copy)]
struct LocalTimeRange {
    from: i64,
    to: i64,
    offset: i64,
}

impl AbsoluteRule {
    /// Returns a rule that starts at `start` in absolute time; `local_start` is the local time at that instant.
    pub(super) fn new(
        unit: SlotLength,
        interval: i64,
        days: SelectedDays,
        times: TimesOfDay,
        positions: BySetPositions,
        start: i64,
        local_start: i64,
    ) -> Self {
        let (filter, expand) = match unit {
            SlotLength::Hour => (TimesOfDay { minutes: 1, seconds: 1, ..times }, TimesOfDay { hours: 1, ..times }),
            SlotLength::Minute => (TimesOfDay { seconds: 1, ..times }, TimesOfDay { hours: 1, minutes: 1, ..times }),
            SlotLength::Second => (times, TimesOfDay { hours: 1, minutes: 1, seconds: 1 }),
        };
        let origin = start - local_start.rem_euclid(unit.seconds());
        Self { unit, grid: SlotGrid::new(interval, unit, filter), days, filter, expand, positions, origin, start }
    }

    /// Returns the nth occurrence in `from..=end`, counted from 1.
    pub(super) fn nth_from(
        &self,
        from: i64,
        number: u64,
        end: i64,
        zone: &Zone,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        let mut from = from.max(self.start);
        let mut left = number;
        loop {
            if from > end {
                return Err(SearchError::End);
            }
            let offset = zone.offset_at(from);
            let change = zone.next_change(from);
            let to = change.unwrap_or(i64::MAX).min(end.saturating_add(1)).saturating_add(offset);
            let mut stretch = LocalTimeRange { from: from + offset, to, offset };
            let missed = loop {
                match self.next_in_range(stretch, steps) {
                    Ok(found) if left == 1 => return Ok(found - offset),
                    Ok(found) => {
                        left -= 1;
                        stretch.from = found + 1;
                        steps.consume(2, found - offset)?;
                    }
                    Err(missed) => break missed,
                }
            };
            match (missed, change) {
                (SearchError::Budget { until }, _) => return Err(SearchError::Budget { until: until - offset }),
                (SearchError::End, Some(change)) => from = change,
                (SearchError::End, None) => return Err(SearchError::End),
            }
            steps.consume(OFFSET_PERIOD_STEP_COST, from)?;
        }
    }

    /// Returns the first occurrence in a stretch, as a local second.
    fn next_in_range(&self, stretch: LocalTimeRange, steps: &mut RemainingSearchSteps) -> SearchResult {
        let size = self.unit.seconds();
        let phase = (self.origin + stretch.offset).div_euclid(size).rem_euclid(self.grid.interval);
        if !self.grid.can_pass_filter(phase) || self.bysetpos_excludes_all() {
            return Err(SearchError::End);
        }
        let mut from = stretch.from;
        loop {
            let slot = self.next_slot(from.div_euclid(size), stretch.to, phase, steps)? * size;
            match self.next_in_slot(slot, from) {
                Some(found) if found < stretch.to => return Ok(found),
                Some(_) => return Err(SearchError::End),
                None => from = slot + size,
            }
            steps.consume(1, from)?;
        }
    }

    /// Whether BYSETPOS removes every member of a slot.
    pub(super) fn bysetpos_excludes_all(&self) -> bool {
        self.positions.next_kept_index(self.expand.len(), 0).is_none()
    }

    /// Whether, in UTC, the interval never selects a slot that passes the filter on a selected weekday.
    ///
    /// The slots of a week repeat, so one week is enough. If that takes too many steps, this returns false and a search decides.
    pub(super) fn never_reaches_selected_weekdays(&self) -> bool {
        let per_day = self.grid.slots;
        let divisor = gcd(self.grid.interval, 7 * per_day);
        let weekdays = self.days.weekdays();
        if divisor == 1 || weekdays == 0b111_1111 || 7 * per_day / divisor > WEEK_SLOTS_CHECKED_MAX {
            return false;
        }
        let size = self.unit.seconds();
        let mut slot = self.origin.div_euclid(size).rem_euclid(divisor);
        while slot < 7 * per_day {
            let second = slot % per_day * size;
            if weekdays & (1 << civil::weekday_from_day(slot / per_day)) != 0
                && self.filter.next(second) == Some(second)
            {
                return false;
            }
            slot += divisor;
        }
        true
    }

    /// Returns the first occurrence at or after `from` in the slot that starts at `slot`.
    fn next_in_slot(&self, slot: i64, from: i64) -> Option<i64> {
        let rank = if from <= slot { 0 } else { self.expand.count_before(from - slot) };
        let index = self.positions.next_kept_index(self.expand.len(), rank)?;
        Some(slot + self.expand.nth_second(index))
    }

    /// Returns the first slot of the rule from `slot` on that starts before local second `to`.
    fn next_slot(&self, mut slot: i64, to: i64, phase: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        let size = self.unit.seconds();
        let per_day = DAY_S / size;
        let last = (to - 1).div_euclid(DAY_S).min(civil::LAST_DAY);
        let mut year = self.days.year_at(slot.div_euclid(per_day));
        loop {
            let day = slot.div_euclid(per_day);
            let selected = self.days.next_from(&mut year, day, last, steps)?;
            slot = slot.max(selected * per_day);
            let (candidate, is_slot) = self.next_candidate(slot, phase);
            if candidate * size >= to {
                return Err(SearchError::End);
            }
            if is_slot && candidate.div_euclid(per_day) == selected {
                return Ok(candidate);
            }
            slot = candidate;
            steps.consume(self.grid.cost(), slot * size)?;
        }
    }

    /// Returns the next candidate from `slot` on, and whether it passes the filter and the interval. No slot before it does, on any day.
    fn next_candidate(&self, slot: i64, phase: i64) -> (i64, bool) {
        let size = self.unit.seconds();
        let per_day = DAY_S / size;
        let on_interval = |slot: i64| slot + (phase - slot).rem_euclid(self.grid.interval);
        if !self.grid.members.is_empty() {
            let first = on_interval(slot);
            return (first + self.grid.slots_to_next_match(first.rem_euclid(per_day)), true);
        }
        let day = slot.div_euclid(per_day);
        match self.filter.next(slot.rem_euclid(per_day) * size) {
            Some(second) => {
                let passes = day * per_day + second / size;
                let hits = on_interval(passes);
                (hits, hits == passes)
            }
            None => ((day + 1) * per_day, false),
        }
    }

    /// Returns the nth occurrence, counted from 1 and not after instant `end`.
    pub(super) fn nth(&self, number: u64, end: i64, zone: &Zone, steps: &mut RemainingSearchSteps) -> SearchResult {
        if let Some(found) = self.nth_unfiltered(number) {
            return not_after(found, end);
        }
        let (from, counted) = zone.is_utc().then(|| self.skip_days(number, steps)).flatten().unwrap_or((self.start, 0));
        self.nth_from(from, number - counted, end, zone, steps)
    }

    /// Returns the nth occurrence of a rule without BY-parts, by arithmetic in any zone.
    fn nth_unfiltered(&self, number: u64) -> Option<i64> {
        let plain = self.unit == SlotLength::Second
            && self.filter == TimesOfDay::ALL
            && self.days.contains_every_day()
            && self.positions.count(1) == 1;
        // A saturated result is beyond every search limit.
        let distance = i64::try_from(number - 1).unwrap_or(i64::MAX).saturating_mul(self.grid.interval);
        plain.then_some(self.start.saturating_add(distance))
    }

    /// Skips whole days in UTC if all days have the same occurrences. Returns an instant and the number of occurrences before it, which is
    /// less than `number`.
    fn skip_days(&self, number: u64, steps: &mut RemainingSearchSteps) -> Option<(i64, u64)> {
        let SlotGrid { slots, interval, .. } = self.grid;
        let size = self.unit.seconds();
        if slots % interval != 0 {
            return None;
        }
        let phase = self.origin.div_euclid(size).rem_euclid(interval);
        let passing = |from: i64| {
            let seconds = (phase..slots).step_by(interval.unsigned_abs() as usize).map(|slot| slot * size);
            seconds.filter(|s| *s >= from && self.filter.next(*s) == Some(*s)).count() as u64
        };
        let per_slot = self.positions.count(self.expand.len());
        let per_day = passing(0) * per_slot;
        // The first day may be partial. The slot in progress is counted by a search; all later slots are complete.
        let mut day = self.start.div_euclid(DAY_S);
        let mut counted = 0;
        if self.days.contains(day) {
            let begun = self.start.div_euclid(size) * size;
            let next = begun + size;
            counted = passing(next - day * DAY_S) * per_slot;
            let mut at = self.start;
            while let Ok(found) = self.nth_from(at, 1, next - 1, &Zone::Utc, steps) {
                counted += 1;
                at = found + 1;
            }
        }
        if counted >= number || per_day == 0 {
            return None;
        }
        day += 1;
        loop {
            let next_year = self.days.year_at(day).end;
            let in_year = self.days.count(day, next_year);
            let wanted = (number - counted - 1) / per_day;
            if wanted < in_year {
                let day = self.days.nth_selected_day(day, next_year, wanted)?;
                return Some((day * DAY_S, counted + wanted * per_day));
            }
            counted += in_year * per_day;
            day = next_year;
            if day > civil::LAST_DAY || steps.consume(1, day * DAY_S).is_err() {
                return None;
            }
        }
    }
}

/// Largest number of filter members to examine one by one. With more of them, the interval soon selects one.
const ENUMERATED_FILTER_SLOTS_MAX: u64 = 32;

/// The slots of a day that an interval selects. From day to day the selection wraps around, as on a circle.
///
/// `divisor` and `members` replace stepping around that circle, which could take as many rounds as a day has seconds. They tell whether the
/// interval ever selects a slot that passes the filter (two-second steps from an even second never reach an odd one), and when it does
/// so next.
#[derive(Clone, Debug)]
struct SlotGrid {
    /// Interval in slots, at least 1.
    interval: i64,
    /// Slots per day.
    slots: i64,
    /// Greatest common divisor of `interval` and `slots`.
    divisor: i64,
    /// Bit r is set if a slot with remainder r by the divisor passes the filter; empty if all remainders pass.
    remainders: Vec<u64>,
    /// The slots of a day that pass the filter, if there are few and the interval is not 1.
    members: Vec<i64>,
    /// Modular inverse of interval / divisor, modulo slots / divisor.
    inverse: i64,
}

impl SlotGrid {
    fn new(interval: i64, unit: SlotLength, filter: TimesOfDay) -> Self {
        let slots = DAY_S / unit.seconds();
        let divisor = gcd(interval, slots);
        let mut remainders = Vec::new();
        let mut members = Vec::new();
        if interval > 1 && filter.len() < slots.unsigned_abs() {
            // The divisor is at most the number of slots in a day, so this takes at most 11 KB.
            remainders = vec![0u64; divisor as usize / 64 + 1];
            let mut second = filter.next(0);
            while let Some(found) = second {
                let slot = found / unit.seconds();
                let remainder = (slot % divisor) as usize;
                remainders[remainder / 64] |= 1 << (remainder % 64);
                if filter.len() <= ENUMERATED_FILTER_SLOTS_MAX {
                    members.push(slot);
                }
                second = filter.next(found + 1);
            }
        }
        let inverse = modular_inverse(interval / divisor, slots / divisor);
        Self { interval, slots, divisor, remainders, members, inverse }
    }

    /// Returns the cost of a step of the search.
    fn cost(&self) -> u32 {
        // At most 32 members; examining four costs about as much as the rest of the step.
        1 + self.members.len() as u32 / 4
    }

    /// Whether the filter passes any slot with this phase, modulo the interval.
    fn can_pass_filter(&self, phase: i64) -> bool {
        if self.remainders.is_empty() {
            return true;
        }
        let remainder = (phase % self.divisor) as usize;
        self.remainders[remainder / 64] & (1 << (remainder % 64)) != 0
    }

    /// Returns the distance from a selected slot of a day to the next member, in slots; it may span days.
    fn slots_to_next_match(&self, slot: i64) -> i64 {
        let circle = self.slots / self.divisor;
        let rounds = |member: &i64| {
            let distance = (member - slot).rem_euclid(self.slots);
            (distance % self.divisor == 0).then(|| distance / self.divisor * self.inverse % circle)
        };
        // The caller has checked `can_pass_filter`, so some member is reached.
        self.members.iter().filter_map(rounds).min().unwrap_or(circle) * self.interval
    }
}

/// Returns the modular inverse of `number`; `number` and `modulus` are coprime.
fn modular_inverse(number: i64, modulus: i64) -> i64 {
    let (mut old, mut rest) = (number % modulus, modulus);
    let (mut factor, mut next) = (1, 0);
    while rest != 0 {
        let quotient = old / rest;
        (old, rest) = (rest, old - quotient * rest);
        (factor, next) = (next, factor - quotient * next);
    }
    factor.rem_euclid(modulus)
}

/// Returns the greatest common divisor of two positive numbers.
fn gcd(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
