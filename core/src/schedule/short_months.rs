//! Dates that not every month or year has: day 31, 29 February.

use super::civil::{self, DAY_S};
use super::cron::{Cron, ExpressionFields};
use super::parts::RruleParts;
use super::zone::Zone;
use super::{Schedule, Zones, to_unix_seconds};
use rrule::Frequency;

/// Bits 1 to 12.
pub(super) const EVERY_MONTH: u16 = 0b1_1111_1111_1110;
const FEBRUARY: u16 = 1 << 2;
/// April, June, September and November.
const MONTHS_WITH_30_DAYS: u16 = 1 << 4 | 1 << 6 | 1 << 9 | 1 << 11;
/// More selected days are a step such as `*/2`, where day 31 of every month is not expected.
const SELECTED_DAYS_MAX: u32 = 4;

/// Returns what a rule skips because it lacks one of the selected days: `months`, or `years` without 29 February. `months` is 0 if the rule
/// selects no months.
///
/// Returns `None` if day 28 is selected too: days 28 to 31 stand for the end of each month.
pub(super) fn skipped_period_name(days: u32, months: u16) -> Option<&'static str> {
    let months = if months == 0 { EVERY_MONTH } else { months };
    let selects = |day: u32| (days >> day) & 1 == 1;
    let is_missing = |day: u32, lacking: u16| selects(day) && months & lacking != 0;
    let misses_some =
        is_missing(29, FEBRUARY) || is_missing(30, FEBRUARY) || is_missing(31, FEBRUARY | MONTHS_WITH_30_DAYS);
    match misses_some && !selects(28) {
        false => None,
        true if months == FEBRUARY => Some("years"),
        true => Some("months"),
    }
}

/// Describes which months or years a schedule skips because they do not have its day: `months without day 31 are skipped`.
///
/// Returns `None` for schedules that skip none, that consist of several rules, or that do not compile.
pub fn describe_skipped_months(schedule: &Schedule, hash_key: &str, zones: &dyn Zones) -> Option<String> {
    let (days, months) = selected_days_and_months(schedule, hash_key, zones)?;
    if days.count_ones() > SELECTED_DAYS_MAX {
        return None;
    }
    Some(match skipped_period_name(days, months)? {
        "years" => "years without 29 February are skipped".to_owned(),
        _ => format!("months without day {} are skipped", days.ilog2()),
    })
}

/// Returns the days of the month and the months of a schedule that selects its days by nothing else.
fn selected_days_and_months(schedule: &Schedule, hash_key: &str, zones: &dyn Zones) -> Option<(u32, u16)> {
    match schedule {
        Schedule::Cron { expr, .. } => {
            let Cron::Fields(fields) = Cron::parse(expr, hash_key).ok()? else {
                return None;
            };
            let [ExpressionFields { rule, .. }] = &fields[..] else {
                return None;
            };
            let days = &rule.month_days;
            let is_only_by_day = (rule.both || rule.weekdays.wildcard) && !days.wildcard;
            let has_others = days.back != 0 || days.nearest != 0 || days.nearest_back != 0;
            (is_only_by_day && !has_others).then_some((days.days, rule.months))
        }
        Schedule::Rrule { rules, dtstart, zone, .. } => {
            let [rule] = &rules[..] else {
                return None;
            };
            let parts = RruleParts::parse(rule).ok()?;
            let has_others = parts.month_days_back != 0
                || parts.weekdays != 0
                || !parts.nth_weekdays.is_empty()
                || !parts.year_days.is_empty()
                || !parts.week_numbers.is_empty()
                || !parts.easter.is_empty();
            if has_others {
                return None;
            }
            if parts.month_days != 0 {
                return Some((parts.month_days, parts.months));
            }
            // The day comes from the start of the rule.
            let start = to_unix_seconds(*dtstart);
            let zone = Zone::find(zone, zones).ok()?;
            let day = (start + zone.offset_at(start)).div_euclid(DAY_S);
            let year = civil::year_from_day(day);
            let (month, day) = civil::month_and_day(civil::is_leap(year), day - civil::year_start(year));
            match parts.freq {
                Frequency::Yearly if parts.months == 0 => Some((1 << day, 1 << month)),
                Frequency::Yearly | Frequency::Monthly => Some((1 << day, parts.months)),
                _ => None,
            }
        }
        _ => None,
    }
}
