//! Dates that not every month or year has: day 31, 29 February.

use super::civil::to_unix_seconds;
use super::cron::{Cron, ExpressionFields};
use super::parts::RruleParts;
use super::spec::Schedule;
use super::zone::{Zone, Zones};

/// Bits 1 to 12.
pub(super) const EVERY_MONTH: u16 = 0b1_1111_1111_1110;
const FEBRUARY: u16 = 1 << 2;
/// April, June, September and November.
const MONTHS_WITH_30_DAYS: u16 = 1 << 4 | 1 << 6 | 1 << 9 | 1 << 11;
/// Rules with more selected days get no warning: they are steps such as `*/2`, where nobody expects day 31 in every month.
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
            let mut parts = RruleParts::parse(rule).ok()?;
            if parts.month_days == 0 {
                parts.fill_in_days(Zone::find(zone, zones).ok()?.to_local(to_unix_seconds(*dtstart)));
            }
            (parts.month_days != 0 && !parts.has_other_day_parts()).then_some((parts.month_days, parts.months))
        }
        _ => None,
    }
}
