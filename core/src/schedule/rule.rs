//! Compiled recurrence rules (`Rule`), and their combination with extra and excluded dates
//! (`RuleSet`). Both types return occurrences in absolute time instead of local time.

use std::ops::RangeInclusive;

use rrule::Frequency;

use super::calendar::{Period, WallClockRule};
use super::civil::{DAY_S, from_unix_seconds};
use super::cron::ExpressionFields;
use super::days::SelectedDays;
use super::dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
use super::error::{ScheduleError, truncate_for_message};
use super::parts::{RruleParts, Until};
use super::positions::BySetPositions;
use super::search::{RemainingSearchSteps, SearchError, SearchResult, not_after};
use super::slots::{AbsoluteRule, SlotLength};
use super::times::{ALL_HOURS, ALL_MINUTES_OR_SECONDS, TimesOfDay};
use super::yearly;
use super::zone::Zone;

/// Cost of converting a local time to an instant, in steps of the search budget.
const ZONE_LOOKUP_STEPS: u32 = 8;

/// A compiled recurrence rule, with its start and end in Unix seconds.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    engine: RuleKind,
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
        let local = zone.to_local(begin);
        parts.fill_in_days(local);
        let on_wall_clock = parts.freq <= Frequency::Daily;
        let end = match parts.until {
            Some(Until::Instant(until)) => until,
            Some(Until::Local(until)) => {
                let policy = match dst {
                    // Around a clock change, the local UNTIL time can map to more than one instant.
                    // Use the latest one. It does no harm if this bound is too late, because the
                    // wall-clock rule also checks the exact local end time.
                    DstPolicy::Exactly(..) if on_wall_clock => {
                        DstPolicy::Exactly(SkippedTimePolicy::Later, RepeatedTimePolicy::Second)
                    }
                    // If a clock change skips or repeats the local UNTIL time, use the earliest
                    // instant that it can mean.
                    _ => DstPolicy::Shift,
                };
                zone.local_to_instant(until, policy).unwrap_or(until)
            }
            None => zone.last_instant(),
        };
        let end = end.min(zone.last_instant());
        let engine = if on_wall_clock {
            RuleKind::Wall(compile_wall_clock_rule(&parts, local))
        } else {
            RuleKind::Absolute(compile_absolute_rule(&parts, begin, local, zone))
        };
        let mut rule = Self { engine, begin, end };
        rule.reject_impossible_rule(text, zone)?;
        if let Some(count) = parts.count {
            rule.convert_count_to_end_time(count, text, zone, dst)?;
        }
        Ok(rule)
    }

    /// Compiles a cron expression into a rule. Unlike an RRULE, a cron rule has no start time.
    pub(super) fn from_cron(fields: ExpressionFields, zone: &Zone, dst: DstPolicy) -> Self {
        let ExpressionFields { days, times, .. } = fields;
        let on_wall_clock = match dst {
            DstPolicy::Shift | DstPolicy::Skip => fields.fixed_hours,
            DstPolicy::Exactly(..) => dst != DstPolicy::FOLLOW_WALL_CLOCK,
        };
        // End one day after the last selected year. This margin covers every time zone, because no
        // UTC offset exceeds a day.
        let end = days.end_of_last_selected_year().map_or(i64::MAX, |last| (last + 2) * DAY_S);
        let begin = super::civil::FIRST_DAY * DAY_S;
        let engine = if on_wall_clock {
            RuleKind::Wall(WallClockRule {
                period: Period::Day,
                interval: 1,
                days,
                times,
                positions: BySetPositions::default(),
                start: begin - DAY_S,
                end: i64::MAX,
            })
        } else {
            RuleKind::Absolute(AbsoluteRule::new(
                SlotLength::Second,
                1,
                days,
                times,
                BySetPositions::default(),
                begin,
                begin,
            ))
        };
        Self { engine, begin, end: zone.last_instant().min(end) }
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
        match &self.engine {
            RuleKind::Wall(calendar) => self.next_by_wall_clock(calendar, from, zone, dst, steps),
            RuleKind::Absolute(slots) => slots.next_occurrence(from, self.end, zone, steps),
        }
    }

    /// Returns the first occurrence of a wall-clock rule at or after `from`. The search handles the
    /// time between two clock changes as one stretch. Within a stretch, the UTC offset is constant,
    /// so local time is as simple as UTC.
    fn next_by_wall_clock(
        &self,
        calendar: &WallClockRule,
        mut from: i64,
        zone: &Zone,
        dst: DstPolicy,
        steps: &mut RemainingSearchSteps,
    ) -> SearchResult {
        loop {
            let stretch = zone.offset_period_at(from);
            let mut next = |local: i64| match calendar.next_occurrence(local, steps) {
                Ok(found) => Ok(Some(found)),
                Err(SearchError::End) => Ok(None),
                // `until` is a local time, but a later search needs a UTC instant to resume from.
                // No UTC offset exceeds a day, so subtracting one day ensures that the later search
                // misses nothing.
                Err(SearchError::Budget { until }) if !zone.is_utc() => {
                    Err(SearchError::Budget { until: (until - DAY_S).max(from - 1) })
                }
                Err(miss) => Err(miss),
            };
            let (first, end) = stretch.local_range(from, dst.repeated_time_policy());
            let regular = next(first)?.filter(|local| *local < end);
            let skipped = match (stretch.start, dst.skipped_time_policy()) {
                (Some((change, before)), SkippedTimePolicy::Shift)
                    if before < stretch.offset && from == change =>
                {
                    next(change + before)?
                        .filter(|local| *local < change + stretch.offset)
                        .map(|_| change)
                }
                (Some((change, before)), SkippedTimePolicy::Later) if before < stretch.offset => {
                    next(from + before)?
                        .filter(|local| *local < change + stretch.offset)
                        .map(|local| local - before)
                }
                _ => None,
            };
            let regular = regular.map(|local| local - stretch.offset);
            if let Some(found) = regular.into_iter().chain(skipped).min() {
                return not_after(found, self.end);
            }
            let (change, offset) = stretch.end.ok_or(SearchError::End)?;
            // Jump ahead to one day before the next matching local time, and continue the search
            // from there. This skips all clock changes in between.
            let local = next(change + stretch.offset.min(offset))?.ok_or(SearchError::End)?;
            from = change.max(local - DAY_S);
            steps.consume(ZONE_LOOKUP_STEPS, from - 1)?;
        }
    }

    /// Rejects a rule that never occurs. It first checks for known mistakes, such as 30 February,
    /// to give a precise error message. Only then does it search for an occurrence.
    fn reject_impossible_rule(&self, text: &str, zone: &Zone) -> Result<(), ScheduleError> {
        let (days, keeps_none, misses) = match &self.engine {
            RuleKind::Wall(calendar) => (&calendar.days, calendar.bysetpos_excludes_all(), false),
            RuleKind::Absolute(slots) => (
                &slots.days,
                slots.bysetpos_excludes_all(),
                zone.is_utc() && slots.never_reaches_selected_weekdays(),
            ),
        };
        let why = if days.is_empty() {
            "no year has a day that satisfies all its parts, like 30 February"
        } else if keeps_none {
            "BYSETPOS exceeds the number of times in every period"
        } else if misses {
            "its interval never reaches the given times on the given weekdays"
        } else {
            // A clock change can skip local times. Search with `Shift`, so that such times still
            // count as occurrences. A rule that matches only skipped times is therefore accepted.
            match self.next(
                self.begin,
                zone,
                DstPolicy::Shift,
                &mut RemainingSearchSteps::default(),
            ) {
                Ok(_) => return Ok(()),
                Err(SearchError::End) => &format!(
                    "no time from its start to {} satisfies all its parts and its interval",
                    from_unix_seconds(self.end)
                ),
                Err(SearchError::Budget { until }) => {
                    let until = from_unix_seconds(until);
                    let why = format!(
                        "no occurrence found until {until}; check whether its parts contradict \
                         each other"
                    );
                    return Err(ScheduleError::TooCostly { rule: truncate_for_message(text), why });
                }
            }
        };
        Err(ScheduleError::Impossible {
            form: "rrule",
            rule: truncate_for_message(text),
            why: why.to_owned(),
        })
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
        let steps = &mut RemainingSearchSteps::default();
        let counts_instants = (dst.skipped_time_policy() == SkippedTimePolicy::Skip
            || dst.repeated_time_policy() == RepeatedTimePolicy::Both)
            && !zone.is_utc();
        // Unless clock changes add or drop occurrences, a rule on the wall clock is counted in
        // local time.
        let local = match &self.engine {
            RuleKind::Wall(calendar) if !counts_instants => Some(calendar),
            _ => None,
        };
        let start = local.map_or(self.begin, |calendar| calendar.start);
        let last: SearchResult = (0..count).try_fold(start - 1, |last, _| {
            steps.consume(ZONE_LOOKUP_STEPS, last)?;
            match local {
                Some(calendar) => calendar.next_occurrence(last + 1, steps),
                None => self.next(last + 1, zone, dst, steps),
            }
        });
        match (last, &mut self.engine) {
            (Ok(last), RuleKind::Wall(calendar)) if !counts_instants => calendar.end = last,
            (Ok(last), _) => self.end = last,
            // Keep the existing end, because the rule has fewer than COUNT occurrences in the
            // supported range of dates.
            (Err(SearchError::End), _) => {}
            (Err(SearchError::Budget { .. }), _) => {
                return Err(ScheduleError::TooCostly {
                    rule: truncate_for_message(text),
                    why: format!("COUNT={count} takes too long to evaluate; use UNTIL instead"),
                });
            }
        }
        Ok(())
    }
}

fn compile_days(parts: &RruleParts) -> SelectedDays {
    SelectedDays::new(|kind| yearly::matching_days(parts, kind), parts.easter.clone())
}

/// Returns the rule's selected days, restricted to the weekday on which the rule starts. This
/// function is for rules whose interval is a whole number of weeks, because such rules never reach
/// another weekday. The restriction reveals contradictory rules and shortens searches.
fn days_on_weekday(parts: &RruleParts, local: i64) -> SelectedDays {
    let weekday = super::civil::weekday_from_day(local.div_euclid(DAY_S));
    let on_it = |kind: super::days::YearKind| {
        (0..366).filter(|day| kind.weekday(*day) == weekday).collect()
    };
    SelectedDays::new(
        |kind| yearly::matching_days(parts, kind).intersection(on_it(kind)),
        parts.easter.clone(),
    )
}

fn compile_wall_clock_rule(parts: &RruleParts, local: i64) -> WallClockRule {
    WallClockRule {
        period: match parts.freq {
            Frequency::Yearly => Period::Year,
            Frequency::Monthly => Period::Month,
            Frequency::Weekly => Period::Week { start: parts.week_start },
            _ => Period::Day,
        },
        interval: parts.interval,
        days: match parts.freq {
            Frequency::Daily if parts.interval % 7 == 0 => days_on_weekday(parts, local),
            _ => compile_days(parts),
        },
        times: parts.times_of_day(local),
        positions: BySetPositions(parts.positions.clone()),
        start: local,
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
fn compile_absolute_rule(parts: &RruleParts, begin: i64, local: i64, zone: &Zone) -> AbsoluteRule {
    let hours = if parts.hours != 0 { parts.hours } else { ALL_HOURS };
    let all = |mask: u64| if mask != 0 { mask } else { ALL_MINUTES_OR_SECONDS };
    let (unit, interval) = match parts.freq {
        Frequency::Hourly if parts.minutes != 0 => (SlotLength::Hour, parts.interval),
        Frequency::Hourly if parts.seconds != 0 => (SlotLength::Minute, parts.interval * 60),
        Frequency::Hourly => (SlotLength::Second, parts.interval * 3600),
        Frequency::Minutely if parts.seconds != 0 => (SlotLength::Minute, parts.interval),
        Frequency::Minutely => (SlotLength::Second, parts.interval * 60),
        _ => (SlotLength::Second, parts.interval),
    };
    let seconds = match unit {
        SlotLength::Hour => parts.times_of_day(local).seconds,
        SlotLength::Minute | SlotLength::Second => all(parts.seconds),
    };
    let times = TimesOfDay { hours, minutes: all(parts.minutes), seconds };
    let positions = BySetPositions(parts.positions.clone());
    // In UTC, an interval of whole weeks always lands on the same weekday. In other zones, a change
    // of the UTC offset can move it to another weekday.
    let weekly = zone.is_utc() && interval * unit.seconds() % (7 * DAY_S) == 0;
    let days = if weekly { days_on_weekday(parts, local) } else { compile_days(parts) };
    AbsoluteRule::new(unit, interval, days, times, positions, begin, local)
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
        self.rules.iter().filter_map(|rule| match &rule.engine {
            RuleKind::Wall(calendar) => Some((calendar, rule.begin..=rule.end)),
            RuleKind::Absolute(_) => None,
        })
    }

    /// Returns the first occurrence at or after instant `from`.
    pub(super) fn next(&self, mut from: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        loop {
            let found = self.next_ignoring_exdates(from, steps)?;
            if !self.is_excluded(found) {
                return Ok(found);
            }
            from = found + 1;
            steps.consume(1, found)?;
        }
    }

    /// Returns the first occurrence at or after `from`, before EXDATEs are applied.
    fn next_ignoring_exdates(&self, from: i64, steps: &mut RemainingSearchSteps) -> SearchResult {
        let mut earliest =
            self.rdates.get(self.rdates.partition_point(|date| *date < from)).copied();
        let mut unsearched = None;
        for rule in &self.rules {
            match rule.next(from, &self.zone, self.dst, steps) {
                Ok(found) => earliest = Some(earliest.map_or(found, |e| e.min(found))),
                Err(SearchError::Budget { until }) => {
                    unsearched = Some(unsearched.map_or(until, |u: i64| u.min(until)))
                }
                Err(SearchError::End) => {}
            }
        }
        match (earliest, unsearched) {
            (_, Some(until)) if earliest.is_none_or(|found| found > until) => {
                Err(SearchError::Budget { until })
            }
            _ => earliest.ok_or(SearchError::End),
        }
    }
}
