//! Rules that follow elapsed (absolute) time instead of the wall clock: HOURLY, MINUTELY, SECONDLY,
//! and cron with a wildcard or a step in the hour field.
//!
//! Time is divided into slots of an hour, a minute or a second. Every nth slot from the start, in
//! absolute time, belongs to the rule. Rule parts such as BYHOUR filter these slots by local time.
//! Parts with a unit smaller than a slot instead give the times within each slot. Between two
//! offset changes of a zone, local time is absolute time plus a constant, so the search treats each
//! such *stretch* like UTC.
//!
//! A slot has occurrences if it meets three conditions:
//!
//! - The interval *reaches* it. Slots are numbered in local time from 1970, and within a stretch
//!   the reached slots all have the same remainder modulo the interval, the *phase*.
//! - The *filter* allows its time of day.
//! - It lies on a selected day.
//!
//! For example, `FREQ=HOURLY;INTERVAL=5;BYHOUR=9;BYMINUTE=0,30` has slots of an hour. It reaches
//! every fifth one, allows those that begin at 09:00, and occurs twice within each of these.
//!
//! `next_occurrence` walks over the stretches, and calls `next_in_range` for each. That function
//! finds a slot with `next_slot`, and then a time within it with `next_in_slot`.

use super::civil::{self, DAY_S};
use super::days::SelectedDays;
use super::positions::BySetPositions;
use super::search::{RemainingSearchSteps, SearchError, SearchResult};
use super::times::TimesOfDay;
use super::zone::Zone;

/// Cost of finding the zone's next offset change, in steps of the search budget. For comparison,
/// evaluating one day costs one step.
const NEXT_CHANGE_STEPS: u32 = 40;

/// Maximum number of time slots that `never_reaches_selected_weekdays` examines when a rule is
/// compiled.
const WEEK_SLOTS_CHECKED_MAX: i64 = 20_000;

/// Mask that selects all seven weekdays.
const ALL_WEEKDAYS: u8 = 0b111_1111;

/// The length in seconds of the time slots that a rule steps through: an hour, a minute or a
/// second.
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

/// A rule that follows elapsed time instead of the wall clock, such as an HOURLY rule.
#[derive(Clone, Debug)]
pub(super) struct AbsoluteRule {
    unit: SlotLength,
    /// Selects every nth hour, minute or second, where n is the rule's INTERVAL.
    grid: SlotGrid,
    /// The selected days.
    pub(super) days: SelectedDays,
    /// The time slots of a day that the rule allows. Each slot is identified by its start time.
    filter: TimesOfDay,
    /// Times at which the rule occurs within each selected slot (an hour, minute or second), in
    /// seconds from the start of the slot.
    times_in_slot: TimesOfDay,
    positions: BySetPositions,
    /// Start of the rule's first time slot (an hour, minute or second), in absolute time.
    origin: i64,
    /// Start of the rule, in absolute time.
    start: i64,
}

/// A range of local time, `from..to` in seconds, during which the zone's UTC offset does not
/// change.
#[derive(Clone, Copy)]
struct LocalTimeRange {
    from: i64,
    to: i64,
    offset: i64,
}

impl AbsoluteRule {
    /// Creates a rule that starts at the instant `start`. `local_start` is the local time at that
    /// instant.
    pub(super) fn new(
        unit: SlotLength,
        interval: i64,
        days: SelectedDays,
        times: TimesOfDay,
        positions: BySetPositions,
        start: i64,
        local_start: i64,
    ) -> Self {
        // Split `times` in two. Units that are at least as long as a slot select the slots, and
        // shorter units give the times within a slot. A mask of 1 selects only the value 0.
        let filter = match unit {
            SlotLength::Hour => TimesOfDay { minutes: 1, seconds: 1, ..times },
            SlotLength::Minute => TimesOfDay { seconds: 1, ..times },
            SlotLength::Second => times,
        };
        let times_in_slot = match unit {
            SlotLength::Hour => TimesOfDay { hours: 1, ..times },
            SlotLength::Minute => TimesOfDay { hours: 1, minutes: 1, ..times },
            SlotLength::Second => TimesOfDay { hours: 1, minutes: 1, seconds: 1 },
        };

        let origin = start - local_start.rem_euclid(unit.seconds());
        let grid = SlotGrid::new(interval, unit, filter);
        Self { unit, grid, days, filter, times_in_slot, positions, origin, start }
    }

    /// Returns the first occurrence in `from..=end`.
    pub(super) fn next_occurrence(
        &self,
        from: i64,
        end: i64,
        zone: &Zone,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        let mut from = from.max(self.start);
        loop {
            if from > end {
                return Err(SearchError::End);
            }

            // Search in local time, as far as the offset stays the same.
            let offset = zone.offset_at(from);
            let change = zone.next_change(from);
            let to = change.unwrap_or(i64::MAX).min(end.saturating_add(1));
            let stretch =
                LocalTimeRange { from: from + offset, to: to.saturating_add(offset), offset };

            match self.next_in_range(stretch, steps) {
                Ok(local) => return Ok(local - offset),
                Err(SearchError::Budget { until }) => {
                    return Err(SearchError::Budget { until: until - offset });
                }
                Err(SearchError::End) => from = change.ok_or(SearchError::End)?,
            }
            steps.consume(NEXT_CHANGE_STEPS, from)?;
        }
    }

    /// Returns the first occurrence within `stretch`, as a local time in seconds.
    fn next_in_range(
        &self,
        stretch: LocalTimeRange,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        // In this stretch, the interval reaches the slots with `slot % interval == phase`.
        let size = self.unit.seconds();
        let origin_slot = (self.origin + stretch.offset).div_euclid(size);
        let phase = origin_slot.rem_euclid(self.grid.interval);
        if !self.grid.can_pass_filter(phase) || self.bysetpos_excludes_all() {
            return Err(SearchError::End);
        }

        let mut from = stretch.from;
        loop {
            let slot = self.next_slot(from.div_euclid(size), stretch.to, phase, steps)?;
            let slot_start = slot * size;
            match self.next_in_slot(slot_start, from) {
                Some(occurrence) if occurrence < stretch.to => return Ok(occurrence),
                Some(_) => return Err(SearchError::End),
                None => from = slot_start + size,
            }
            steps.consume(1, from)?;
        }
    }

    /// Whether BYSETPOS filters out all candidate times within a slot, so that the rule never
    /// occurs.
    pub(super) fn bysetpos_excludes_all(&self) -> bool {
        self.positions.next_kept_index(self.times_in_slot.len(), 0).is_none()
    }

    /// Whether the rule can never occur in UTC, because its INTERVAL always steps over the times of
    /// day and weekdays that the rule allows.
    ///
    /// Checking one week is enough, because the INTERVAL lands on times of the week in a repeating
    /// pattern. If the check would take too many steps, this function returns false, and the caller
    /// uses a normal search to find out whether the rule occurs.
    pub(super) fn never_reaches_selected_weekdays(&self) -> bool {
        let per_day = self.grid.slots_per_day;
        let per_week = 7 * per_day;
        let divisor = gcd(self.grid.interval, per_week);
        let weekdays = self.days.weekdays();

        let reaches_every_slot = divisor == 1;
        let is_too_costly = per_week / divisor > WEEK_SLOTS_CHECKED_MAX;
        if reaches_every_slot || weekdays == ALL_WEEKDAYS || is_too_costly {
            return false;
        }

        // Over time, the interval reaches the slots of the week that lie `divisor` slots apart.
        let size = self.unit.seconds();
        let mut slot = self.origin.div_euclid(size).rem_euclid(divisor);
        while slot < per_week {
            let weekday = civil::weekday_from_day(slot / per_day);
            let second = (slot % per_day) * size;
            if weekdays & (1 << weekday) != 0 && self.filter.next(second) == Some(second) {
                return false;
            }
            slot += divisor;
        }
        true
    }

    /// Returns the first occurrence at or after `from` in the slot that starts at `slot_start`.
    fn next_in_slot(&self, slot_start: i64, from: i64) -> Option<i64> {
        let from_index =
            if from <= slot_start { 0 } else { self.times_in_slot.count_before(from - slot_start) };
        let index = self.positions.next_kept_index(self.times_in_slot.len(), from_index)?;
        Some(slot_start + self.times_in_slot.nth_second(index))
    }

    /// Returns the first time slot at or after `slot` that the rule selects. The slot must start
    /// before the local time `to`.
    fn next_slot(
        &self,
        mut slot: i64,
        to: i64,
        phase: i64,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        let size = self.unit.seconds();
        let per_day = DAY_S / size;
        let last_day = (to - 1).div_euclid(DAY_S).min(civil::LAST_DAY);
        let mut year = self.days.year_at(slot.div_euclid(per_day));

        // Skip ahead by day and by time of day in turn, until both agree on a slot.
        loop {
            let day = slot.div_euclid(per_day);
            let selected_day =
                self.days.next_selected_day_cached(&mut year, day, last_day, steps)?;
            slot = slot.max(selected_day * per_day);

            let (candidate, is_match) = self.next_candidate(slot, phase);
            if candidate * size >= to {
                return Err(SearchError::End);
            }
            if is_match && candidate.div_euclid(per_day) == selected_day {
                return Ok(candidate);
            }

            slot = candidate;
            steps.consume(self.grid.cost(), slot * size)?;
        }
    }

    /// Skips ahead from `slot` to the next slot that could match both the time-of-day filter and
    /// the rule's INTERVAL. The returned flag says whether that slot is known to match. None of the
    /// skipped slots matches, regardless of which days are selected.
    fn next_candidate(&self, slot: i64, phase: i64) -> (i64, bool) {
        let size = self.unit.seconds();
        let per_day = DAY_S / size;
        let next_on_interval = |slot: i64| slot + (phase - slot).rem_euclid(self.grid.interval);

        // If the filter allows only a few slots, the grid computes the next match directly.
        if !self.grid.allowed_slots.is_empty() {
            let first = next_on_interval(slot);
            let distance = self.grid.slots_to_next_match(first.rem_euclid(per_day));
            return (first + distance, true);
        }

        let day = slot.div_euclid(per_day);
        match self.filter.next(slot.rem_euclid(per_day) * size) {
            Some(second) => {
                let allowed_slot = day * per_day + second / size;
                let reached_slot = next_on_interval(allowed_slot);
                (reached_slot, reached_slot == allowed_slot)
            }
            None => ((day + 1) * per_day, false),
        }
    }
}

/// Threshold between two ways to find a rule's next time slot (an hour, minute or second of the
/// day). If the rule allows at most this many slots per day, the search computes the distance to
/// each slot. With more slots, the search simply advances in steps of the rule's INTERVAL, which
/// finds a match quickly.
const ENUMERATED_FILTER_SLOTS_MAX: u64 = 32;

/// Finds which time slots (hours, minutes or seconds) of a day a rule reaches when it advances in
/// steps of its INTERVAL. Slot numbers wrap around at midnight, so this is modular arithmetic.
///
/// Stepping by the interval until a slot passes the time-of-day filter could take as many steps as
/// a day has seconds. Instead, the search uses `divisor` and `allowed_slots` to compute the next
/// allowed slot that the rule reaches. There may be no such slot. For example, two-second steps
/// from an even second never reach an odd second.
#[derive(Clone, Debug)]
struct SlotGrid {
    /// The rule's INTERVAL, as a number of slots (hours, minutes or seconds). It is at least 1.
    interval: i64,
    slots_per_day: i64,
    /// Greatest common divisor of `interval` and `slots_per_day`.
    divisor: i64,
    /// Bit r is set if the filter allows some slot with `slot % divisor == r`. An empty vector
    /// means that all remainders are allowed.
    remainders: Vec<u64>,
    /// The time slots (hours, minutes or seconds of a day) that the rule's time-of-day filter
    /// allows. The list is filled only if there are few such slots and `interval` is greater
    /// than 1.
    allowed_slots: Vec<i64>,
    /// Modular inverse of `interval / divisor`, modulo `slots_per_day / divisor`.
    inverse: i64,
}

impl SlotGrid {
    /// Prepares the grid for a rule that takes every `interval`th slot, and allows the slots in
    /// `filter`.
    fn new(interval: i64, unit: SlotLength, filter: TimesOfDay) -> Self {
        let slots_per_day = DAY_S / unit.seconds();
        let divisor = gcd(interval, slots_per_day);

        // The allowed slots are needed only if both the interval and the filter leave out slots.
        let mut remainders = Vec::new();
        let mut allowed_slots = Vec::new();
        if interval > 1 && filter.len() < slots_per_day.unsigned_abs() {
            // This bit set takes at most 11 KB, because `divisor` is at most the number of slots in
            // a day.
            remainders = vec![0u64; divisor as usize / 64 + 1];

            let mut from = 0;
            while let Some(second) = filter.next(from) {
                let slot = second / unit.seconds();
                let remainder = (slot % divisor) as usize;
                remainders[remainder / 64] |= 1 << (remainder % 64);
                if filter.len() <= ENUMERATED_FILTER_SLOTS_MAX {
                    allowed_slots.push(slot);
                }
                from = second + 1;
            }
        }

        let inverse = modular_inverse(interval / divisor, slots_per_day / divisor);
        Self { interval, slots_per_day, divisor, remainders, allowed_slots, inverse }
    }

    /// Returns the cost of one iteration of the slot search, in steps of the search budget.
    fn cost(&self) -> u32 {
        // Charge one extra step for every four entries in `allowed_slots`, because examining four
        // entries takes about as long as the rest of the iteration. The cast is lossless, because
        // there are at most 32 entries.
        1 + self.allowed_slots.len() as u32 / 4
    }

    /// Whether the rule's filter allows any slot (hour, minute or second) with
    /// `slot % interval == phase`.
    fn can_pass_filter(&self, phase: i64) -> bool {
        if self.remainders.is_empty() {
            return true;
        }
        let remainder = (phase % self.divisor) as usize;
        self.remainders[remainder / 64] & (1 << (remainder % 64)) != 0
    }

    /// Returns the distance from `slot` to the first of the `allowed_slots` that can be reached in
    /// steps of `interval`. The distance is measured in slots and may exceed a day.
    fn slots_to_next_match(&self, slot: i64) -> i64 {
        // After this many intervals, the rule is back at the same slot of the day.
        let cycle = self.slots_per_day / self.divisor;
        // Solve `slot + n * interval = allowed_slot` for n, modulo the slots of a day. Dividing by
        // `divisor` makes the interval invertible.
        let intervals_to_reach = |allowed_slot: &i64| {
            let distance = (allowed_slot - slot).rem_euclid(self.slots_per_day);
            let is_reachable = distance % self.divisor == 0;
            is_reachable.then(|| (distance / self.divisor * self.inverse) % cycle)
        };

        // The `unwrap_or` fallback is never used. The caller has checked `can_pass_filter`, so
        // stepping from `slot` by `self.interval` eventually reaches a slot in `allowed_slots`.
        let intervals =
            self.allowed_slots.iter().filter_map(intervals_to_reach).min().unwrap_or(cycle);
        intervals * self.interval
    }
}

/// Returns the modular inverse of `number`; `number` and `modulus` are coprime.
fn modular_inverse(number: i64, modulus: i64) -> i64 {
    // This is the extended Euclidean algorithm. Modulo `modulus`, each remainder equals its factor
    // times `number`.
    let mut remainder = number % modulus;
    let mut next_remainder = modulus;
    let mut factor: i64 = 1;
    let mut next_factor: i64 = 0;

    while next_remainder != 0 {
        let quotient = remainder / next_remainder;
        remainder -= quotient * next_remainder;
        factor -= quotient * next_factor;
        std::mem::swap(&mut remainder, &mut next_remainder);
        std::mem::swap(&mut factor, &mut next_factor);
    }
    factor.rem_euclid(modulus)
}

/// Returns the greatest common divisor of two positive numbers.
fn gcd(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
