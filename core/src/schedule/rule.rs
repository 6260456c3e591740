//! Compiled recurrence rules (`Rule`), and their combination with extra and excluded dates
//! (`RuleSet`). Both types return occurrences as instants, not as local times.
//!
//! A rule is of one of two kinds, which differ when the zone's clock changes:
//!
//! - A *wall-clock* rule, such as "daily at 02:30", names local times. If a clock change skips or
//!   repeats such a time, the `DstPolicy` decides when the occurrence runs. RRULEs from DAILY to
//!   YEARLY are of this kind, and by default so are cron expressions with fixed hours.
//! - An *absolute* rule, such as "every 5 hours", counts elapsed time, and uses local time only as
//!   a filter. It needs no such policy. All other rules are of this kind.
//!
//! A `WallClockRule` knows nothing of zones. `Rule::next_by_wall_clock` maps its local times to
//! instants one *stretch* at a time, which is the time between two clock changes.

use std::ops::RangeInclusive;

use rrule::Frequency;

use super::calendar::{Period, WallClockRule};
use super::civil::{self, DAY_S, from_unix_seconds};
use super::cron::ExpressionFields;
use super::days::{SelectedDays, YearKind};
use super::dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
use super::error::{ScheduleError, truncate_for_message};
use super::parts::{RruleParts, Until};
use super::positions::BySetPositions;
use super::search::{RemainingSearchSteps, SearchError, SearchResult, not_after};
use super::slots::{AbsoluteRule, SlotLength};
use super::times::{ALL_HOURS, ALL_MINUTES_OR_SECONDS, TimesOfDay};
use super::yearly;
use super::zone::{Stretch, Zone};

/// Cost of converting a local time to an instant, in steps of the search budget.
const ZONE_LOOKUP_STEPS: u32 = 8;

/// A compiled recurrence rule, with its start and end in Unix seconds.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    kind: RuleKind,
    /// The rule's start. All occurrences are at or after this instant.
    begin: i64,
    /// No occurrence is after this instant.
    end: i64,
}

#[derive(Clone, Debug)]
enum RuleKind {
    Wall(WallClockRule),
    Absolute(AbsoluteRule),
}

impl Rule {
    /// Compiles an RRULE that starts at instant `begin`.
    ///
    /// # Errors
    ///
    /// Fails if the rule is malformed, never occurs, or takes too many search steps to evaluate.
    pub(super) fn from_rrule(
        text: &str,
        begin: i64,
        zone: &Zone,
        dst: DstPolicy,
    ) -> Result<Self, ScheduleError> {
        let mut parts = RruleParts::parse(text)?;
        let local_start = zone.to_local(begin);
        parts.fill_in_days(local_start);

        let end = last_allowed_instant(&parts, zone, dst);
        let kind = if follows_wall_clock(parts.freq) {
            RuleKind::Wall(compile_wall_clock_rule(&parts, local_start))
        } else {
            RuleKind::Absolute(compile_absolute_rule(&parts, begin, local_start, zone))
        };
        let mut rule = Self { kind, begin, end };

        rule.reject_impossible_rule(text, zone)?;
        if let Some(count) = parts.count {
            rule.convert_count_to_end_time(count, text, zone, dst)?;
        }
        Ok(rule)
    }

    /// Compiles a cron expression into a rule. Unlike an RRULE, a cron rule has no start time.
    pub(super) fn from_cron(fields: ExpressionFields, zone: &Zone, dst: DstPolicy) -> Self {
        let ExpressionFields { days, times, fixed_hours, .. } = fields;
        // Despite its name, `FOLLOW_WALL_CLOCK` needs an absolute rule. A rule that filters every
        // elapsed second by its local time occurs exactly when the clock shows a matching time.
        let on_wall_clock = match dst {
            DstPolicy::Shift | DstPolicy::Skip => fixed_hours,
            DstPolicy::Exactly(..) => dst != DstPolicy::FOLLOW_WALL_CLOCK,
        };

        // End one day after the last selected year. This margin covers every time zone, because no
        // UTC offset exceeds a day.
        let end = days.end_of_last_selected_year().map_or(i64::MAX, |last| (last + 2) * DAY_S);
        let begin = civil::FIRST_DAY * DAY_S;

        let kind = if on_wall_clock {
            RuleKind::Wall(WallClockRule {
                period: Period::Day,
                interval: 1,
                days,
                times,
                positions: BySetPositions::default(),
                // Leave the local times unbounded, so that only the bounds of `Rule` apply.
                start: begin - DAY_S,
                end: i64::MAX,
            })
        } else {
            let interval = 1;
            RuleKind::Absolute(AbsoluteRule::new(
                SlotLength::Second,
                interval,
                days,
                times,
                BySetPositions::default(),
                begin,
                begin,
            ))
        };

        Self { kind, begin, end: zone.last_instant().min(end) }
    }

    /// Returns the first occurrence at or after instant `from`.
    pub(super) fn next(
        &self,
        from: i64,
        zone: &Zone,
        dst: DstPolicy,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        let from = from.max(self.begin);
        if from > self.end {
            return Err(SearchError::End);
        }

        match &self.kind {
            RuleKind::Wall(rule) => self.next_by_wall_clock(rule, from, zone, dst, steps),
            RuleKind::Absolute(rule) => rule.next_occurrence(from, self.end, zone, steps),
        }
    }

    /// Returns the first occurrence of a wall-clock rule at or after `from`. The search handles the
    /// time between two clock changes as one stretch. Within a stretch, the UTC offset is constant,
    /// so local time is as simple as UTC.
    fn next_by_wall_clock(
        &self,
        rule: &WallClockRule,
        mut from: i64,
        zone: &Zone,
        dst: DstPolicy,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        loop {
            let stretch = zone.stretch_at(from);

            // An occurrence in this stretch either runs at its own local time, or was moved here
            // because the clock skipped that time.
            let (local_from, local_end) = stretch.local_range(from, dst.repeated_time_policy());
            let regular_occurrence = next_local_time(rule, local_from, from, zone, steps)?
                .filter(|local| *local < local_end)
                .map(|local| local - stretch.offset);
            let moved_occurrence = next_moved_occurrence(rule, &stretch, from, zone, dst, steps)?;
            if let Some(earliest) = regular_occurrence.into_iter().chain(moved_occurrence).min() {
                return not_after(earliest, self.end);
            }

            // Jump ahead to one day before the next matching local time, and continue the search
            // from there. This skips all clock changes in between.
            let (change, next_offset) = stretch.end.ok_or(SearchError::End)?;
            let local_change = change + stretch.offset.min(next_offset);
            let Some(local) = next_local_time(rule, local_change, from, zone, steps)? else {
                return Err(SearchError::End);
            };
            from = change.max(local - DAY_S);
            steps.consume(ZONE_LOOKUP_STEPS, from - 1)?;
        }
    }

    /// Rejects a rule that never occurs. It first checks for known mistakes, such as 30 February,
    /// to give a precise error message. Only then does it search for an occurrence.
    fn reject_impossible_rule(&self, text: &str, zone: &Zone) -> Result<(), ScheduleError> {
        let impossible = |why: String| ScheduleError::Impossible {
            form: "rrule",
            rule: truncate_for_message(text),
            why,
        };
        if let Some(mistake) = self.find_known_mistake(zone) {
            return Err(impossible(mistake.to_owned()));
        }

        // A clock change can skip local times. Search with `Shift`, so that such times still count
        // as occurrences. A rule that matches only skipped times is therefore accepted.
        let steps = &mut RemainingSearchSteps::default();
        match self.next(self.begin, zone, DstPolicy::Shift, steps) {
            Ok(_) => Ok(()),
            Err(SearchError::End) => {
                let end = from_unix_seconds(self.end);
                Err(impossible(format!(
                    "no time from its start to {end} satisfies all its parts and its interval"
                )))
            }
            Err(SearchError::Budget { until }) => {
                let until = from_unix_seconds(until);
                let why = format!(
                    "no occurrence found until {until}; check whether its parts contradict \
                     each other"
                );
                Err(ScheduleError::TooCostly { rule: truncate_for_message(text), why })
            }
        }
    }

    /// Returns why the rule never occurs, if that can be seen without a search.
    fn find_known_mistake(&self, zone: &Zone) -> Option<&'static str> {
        let (days, bysetpos_excludes_all) = match &self.kind {
            RuleKind::Wall(rule) => (&rule.days, rule.bysetpos_excludes_all()),
            RuleKind::Absolute(rule) => (&rule.days, rule.bysetpos_excludes_all()),
        };
        if days.is_empty() {
            return Some("no year has a day that satisfies all its parts, like 30 February");
        }
        if bysetpos_excludes_all {
            return Some("BYSETPOS exceeds the number of times in every period");
        }

        if let RuleKind::Absolute(rule) = &self.kind
            && zone.is_utc()
            && rule.never_reaches_selected_weekdays()
        {
            return Some("its interval never reaches the given times on the given weekdays");
        }
        None
    }

    /// Converts COUNT into an end time when the rule is compiled, so that searches need not count
    /// occurrences.
    ///
    /// Clock changes affect the count. An occurrence that is moved out of a skipped hour counts,
    /// even if it then coincides with another occurrence. A dropped occurrence does not count, as
    /// in RFC 5545. An occurrence that runs twice counts twice.
    fn convert_count_to_end_time(
        &mut self,
        count: u64,
        text: &str,
        zone: &Zone,
        dst: DstPolicy,
    ) -> Result<(), ScheduleError> {
        let drops_or_repeats = dst.skipped_time_policy() == SkippedTimePolicy::Skip
            || dst.repeated_time_policy() == RepeatedTimePolicy::Both;
        let counts_instants = drops_or_repeats && !zone.is_utc();

        // Unless clock changes add or drop occurrences, a rule on the wall clock is counted in
        // local time.
        let result = match &mut self.kind {
            RuleKind::Wall(rule) if !counts_instants => end_after_local_times(rule, count),
            _ => self.end_after_instants(count, zone, dst),
        };

        match result {
            Ok(()) => Ok(()),
            // Keep the existing end, because the rule has fewer than COUNT occurrences in the
            // supported range of dates.
            Err(SearchError::End) => Ok(()),
            Err(SearchError::Budget { .. }) => Err(ScheduleError::TooCostly {
                rule: truncate_for_message(text),
                why: format!("COUNT={count} takes too long to evaluate; use UNTIL instead"),
            }),
        }
    }

    /// Ends the rule after `count` occurrences, which are counted in absolute time.
    fn end_after_instants(
        &mut self,
        count: u64,
        zone: &Zone,
        dst: DstPolicy,
    ) -> Result<(), SearchError> {
        let steps = &mut RemainingSearchSteps::default();
        let mut last = self.begin - 1;
        for _ in 0..count {
            steps.consume(ZONE_LOOKUP_STEPS, last)?;
            last = self.next(last + 1, zone, dst, steps)?;
        }

        self.end = last;
        Ok(())
    }
}

/// Ends a wall-clock rule after `count` occurrences, which are counted in local time.
fn end_after_local_times(rule: &mut WallClockRule, count: u64) -> Result<(), SearchError> {
    let steps = &mut RemainingSearchSteps::default();
    let mut last = rule.start - 1;
    for _ in 0..count {
        steps.consume(ZONE_LOOKUP_STEPS, last)?;
        last = rule.next_occurrence(last + 1, steps)?;
    }

    rule.end = last;
    Ok(())
}

/// Returns the first local time of `rule` at or after `local_from`, or `None` if the rule has
/// ended. `from` is the instant that the whole search has reached.
fn next_local_time(
    rule: &WallClockRule,
    local_from: i64,
    from: i64,
    zone: &Zone,
    steps: &mut RemainingSearchSteps,
) -> Result<Option<i64>, SearchError> {
    match rule.next_occurrence(local_from, steps) {
        Ok(local) => Ok(Some(local)),
        Err(SearchError::End) => Ok(None),
        // `until` is a local time, but a later search needs a UTC instant to resume from. No UTC
        // offset exceeds a day, so subtracting one day ensures that the later search misses
        // nothing.
        Err(SearchError::Budget { until }) if !zone.is_utc() => {
            Err(SearchError::Budget { until: (until - DAY_S).max(from - 1) })
        }
        Err(error) => Err(error),
    }
}

/// Returns the first instant at or after `from` to which `dst` moves an occurrence, because the
/// clock change at the start of `stretch` skipped its local time.
fn next_moved_occurrence(
    rule: &WallClockRule,
    stretch: &Stretch,
    from: i64,
    zone: &Zone,
    dst: DstPolicy,
    steps: &mut RemainingSearchSteps,
) -> Result<Option<i64>, SearchError> {
    let Some((change, old_offset)) = stretch.start else {
        return Ok(None);
    };
    let jumps_forward = old_offset < stretch.offset;
    if !jumps_forward {
        return Ok(None);
    }

    let is_skipped = |local: &i64| *local < change + stretch.offset;
    match dst.skipped_time_policy() {
        // All skipped times run at the instant of the change.
        SkippedTimePolicy::Shift if from == change => {
            let local = next_local_time(rule, change + old_offset, from, zone, steps)?;
            Ok(local.filter(is_skipped).map(|_| change))
        }
        // A skipped time runs as if the old offset still applied.
        SkippedTimePolicy::Later => {
            let local = next_local_time(rule, from + old_offset, from, zone, steps)?;
            Ok(local.filter(is_skipped).map(|local| local - old_offset))
        }
        SkippedTimePolicy::Shift | SkippedTimePolicy::Skip => Ok(None),
    }
}

/// Whether an RRULE with this frequency follows the wall clock: YEARLY, MONTHLY, WEEKLY and DAILY.
fn follows_wall_clock(freq: Frequency) -> bool {
    freq <= Frequency::Daily
}

/// Returns the last instant at which an RRULE may occur, given its UNTIL and the range of searches.
fn last_allowed_instant(parts: &RruleParts, zone: &Zone, dst: DstPolicy) -> i64 {
    let end = match parts.until {
        Some(Until::Instant(until)) => until,
        Some(Until::Local(until)) => {
            let policy = match dst {
                // Around a clock change, the local UNTIL time can map to more than one instant. Use
                // the latest one. It does no harm if this bound is too late, because the wall-clock
                // rule also checks the exact local end time.
                DstPolicy::Exactly(..) if follows_wall_clock(parts.freq) => {
                    DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::Second)
                }
                // If a clock change skips or repeats the local UNTIL time, use the earliest instant
                // that it can mean.
                _ => DstPolicy::Shift,
            };
            zone.local_to_instant(until, policy).unwrap_or(until)
        }
        None => zone.last_instant(),
    };
    end.min(zone.last_instant())
}

fn compile_days(parts: &RruleParts) -> SelectedDays {
    SelectedDays::new(|kind| yearly::matching_days(parts, kind), parts.easter.clone())
}

/// Returns the rule's selected days, restricted to the weekday on which the rule starts. This
/// function is for rules whose interval is a whole number of weeks, because such rules never reach
/// another weekday. The restriction reveals contradictory rules and shortens searches.
fn days_on_weekday(parts: &RruleParts, local_start: i64) -> SelectedDays {
    let weekday = civil::weekday_from_day(local_start.div_euclid(DAY_S));
    let days_of_kind = |kind: YearKind| {
        let same_weekday = (0..366).filter(|day| kind.weekday(*day) == weekday).collect();
        yearly::matching_days(parts, kind).intersection(same_weekday)
    };
    SelectedDays::new(days_of_kind, parts.easter.clone())
}

/// Compiles a YEARLY, MONTHLY, WEEKLY or DAILY rule.
fn compile_wall_clock_rule(parts: &RruleParts, local_start: i64) -> WallClockRule {
    WallClockRule {
        period: match parts.freq {
            Frequency::Yearly => Period::Year,
            Frequency::Monthly => Period::Month,
            Frequency::Weekly => Period::Week { start: parts.week_start },
            _ => Period::Day,
        },
        interval: parts.interval,
        days: match parts.freq {
            Frequency::Daily if parts.interval % 7 == 0 => days_on_weekday(parts, local_start),
            _ => compile_days(parts),
        },
        times: parts.times_of_day(local_start),
        positions: BySetPositions(parts.positions.clone()),
        start: local_start,
        end: match parts.until {
            Some(Until::Local(until)) => until,
            _ => i64::MAX,
        },
    }
}

/// Compiles an HOURLY, MINUTELY or SECONDLY rule. If the rule omits minutes or seconds, it repeats
/// after a fixed amount of elapsed time, measured from the rule's start. For example, an hourly
/// rule without BYMINUTE and BYSECOND occurs every 3600 seconds, even if the zone's offset changes
/// by part of an hour.
fn compile_absolute_rule(
    parts: &RruleParts,
    begin: i64,
    local_start: i64,
    zone: &Zone,
) -> AbsoluteRule {
    // BYMINUTE selects times within an hour, and BYSECOND within a minute, so that is the length of
    // a slot. Without these parts, the interval is counted in seconds.
    let (unit, interval) = match parts.freq {
        Frequency::Hourly if parts.minutes != 0 => (SlotLength::Hour, parts.interval),
        Frequency::Hourly if parts.seconds != 0 => (SlotLength::Minute, parts.interval * 60),
        Frequency::Hourly => (SlotLength::Second, parts.interval * 3600),
        Frequency::Minutely if parts.seconds != 0 => (SlotLength::Minute, parts.interval),
        Frequency::Minutely => (SlotLength::Second, parts.interval * 60),
        _ => (SlotLength::Second, parts.interval),
    };

    let mask_or_all = |mask: u64| if mask != 0 { mask } else { ALL_MINUTES_OR_SECONDS };
    let hours = if parts.hours != 0 { parts.hours } else { ALL_HOURS };
    let minutes = mask_or_all(parts.minutes);
    let seconds = match unit {
        SlotLength::Hour => parts.times_of_day(local_start).seconds,
        SlotLength::Minute | SlotLength::Second => mask_or_all(parts.seconds),
    };
    let times = TimesOfDay { hours, minutes, seconds };
    let positions = BySetPositions(parts.positions.clone());

    // In UTC, an interval of whole weeks always lands on the same weekday. In other zones, a change
    // of the UTC offset can move it to another weekday.
    let keeps_weekday = zone.is_utc() && (interval * unit.seconds()) % (7 * DAY_S) == 0;
    let days =
        if keeps_weekday { days_on_weekday(parts, local_start) } else { compile_days(parts) };

    AbsoluteRule::new(unit, interval, days, times, positions, begin, local_start)
}

/// All rules of one schedule: either RRULEs with their RDATEs and EXDATEs, or compiled cron
/// expressions.
#[derive(Clone, Debug)]
pub(super) struct RuleSet {
    pub(super) rules: Vec<Rule>,
    /// Extra occurrences (RDATE) in Unix seconds, sorted and without duplicates.
    pub(super) rdates: Vec<i64>,
    /// Excluded occurrences (EXDATE) in Unix seconds, sorted and without duplicates.
    pub(super) exdates: Vec<i64>,
    pub(super) zone: Zone,
    pub(super) dst: DstPolicy,
}

impl RuleSet {
    /// Whether an EXDATE excludes this instant.
    pub(super) fn is_excluded(&self, instant: i64) -> bool {
        self.exdates.binary_search(&instant).is_ok()
    }

    /// Returns each wall-clock rule together with the time range in which the rule applies.
    pub(super) fn wall_clock_rules(
        &self,
    ) -> impl Iterator<Item = (&WallClockRule, RangeInclusive<i64>)> {
        self.rules.iter().filter_map(|rule| match &rule.kind {
            RuleKind::Wall(wall_rule) => Some((wall_rule, rule.begin..=rule.end)),
            RuleKind::Absolute(_) => None,
        })
    }

    /// Returns the first occurrence at or after instant `from`.
    pub(super) fn next(&self, mut from: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        loop {
            let occurrence = self.next_ignoring_exdates(from, steps)?;
            if !self.is_excluded(occurrence) {
                return Ok(occurrence);
            }

            from = occurrence + 1;
            steps.consume(1, occurrence)?;
        }
    }

    /// Returns the first occurrence at or after `from`, before EXDATEs are applied.
    fn next_ignoring_exdates(&self, from: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        let rdate_index = self.rdates.partition_point(|date| *date < from);
        let mut earliest = self.rdates.get(rdate_index).copied();

        // The earliest time at which the search in a rule ran out of steps.
        let mut gave_up_at: Option<i64> = None;
        for rule in &self.rules {
            match rule.next(from, &self.zone, self.dst, steps) {
                Ok(at) => earliest = Some(earliest.map_or(at, |other| other.min(at))),
                Err(SearchError::Budget { until }) => {
                    gave_up_at = Some(gave_up_at.map_or(until, |other| other.min(until)));
                }
                Err(SearchError::End) => {}
            }
        }

        // A rule whose search gave up before `earliest` may have an earlier occurrence.
        if let Some(until) = gave_up_at
            && earliest.is_none_or(|at| at > until)
        {
            return Err(SearchError::Budget { until });
        }
        earliest.ok_or(SearchError::End)
    }
}
