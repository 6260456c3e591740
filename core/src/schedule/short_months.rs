//! Detects schedules that select a date that some months or years lack, such as day 31 or 29
//! February.

use super::civil::to_unix_seconds;
use super::cron::{Cron, ExpressionFields};
use super::parts::RruleParts;
use super::spec::Schedule;
use super::zone::{Zone, Zones};

/// Mask that selects all months: bits 1 to 12 are set.
pub(super) const EVERY_MONTH: u16 = 0b1_1111_1111_1110;

const FEBRUARY: u16 = 1 << 2;

/// April, June, September and November.
const MONTHS_WITH_30_DAYS: u16 = 1 << 4 | 1 << 6 | 1 << 9 | 1 << 11;

/// The warning about skipped months applies only to rules that select at most this many days per
/// month. A rule with more days typically uses a step like `*/2`, and users do not expect such a
/// rule to run on day 31 of every month.
const SELECTED_DAYS_MAX: u32 = 4;

/// Checks whether a rule selects a day that some months lack, and returns the word for what is
/// skipped: `"years"` for a rule on 29 February, and otherwise `"months"`. `days` and `months` are
/// bit masks, and a `months` of 0 means all months.
///
/// Returns `None` if nothing is skipped. Also returns `None` if day 28 is selected too, because
/// users select days 28 to 31 to mean the end of each month.
pub(super) fn skipped_period_name(days: u32, months: u16) -> Option<&'static str> {
    let months = if months == 0 { EVERY_MONTH } else { months };
    let selects = |day: u32| (days >> day) & 1 == 1;
    let is_missing = |day: u32, short_months: u16| selects(day) && months & short_months != 0;

    let selects_missing_day = is_missing(29, FEBRUARY)
        || is_missing(30, FEBRUARY)
        || is_missing(31, FEBRUARY | MONTHS_WITH_30_DAYS);
    if !selects_missing_day || selects(28) {
        return None;
    }

    Some(if months == FEBRUARY { "years" } else { "months" })
}

/// Returns a warning if the schedule selects a day that some months or years lack, for example
/// `months without day 31 are skipped`.
///
/// Returns `None` if the schedule skips nothing, consists of several rules, or does not compile.
pub fn describe_skipped_months(
    schedule: &Schedule,
    hash_key: &str,
    zones: &dyn Zones,
) -> Option<String> {
    let (days, months) = selected_days_and_months(schedule, hash_key, zones)?;
    if days.count_ones() > SELECTED_DAYS_MAX {
        return None;
    }

    Some(match skipped_period_name(days, months)? {
        "years" => "years without 29 February are skipped".to_owned(),
        // `ilog2` gives the highest selected day.
        _ => format!("months without day {} are skipped", days.ilog2()),
    })
}

/// Returns two bit masks: one for the schedule's days of the month, and one for its months. Returns
/// `None` if the schedule also selects days in another way, such as by weekday.
fn selected_days_and_months(
    schedule: &Schedule,
    hash_key: &str,
    zones: &dyn Zones,
) -> Option<(u32, u16)> {
    match schedule {
        Schedule::Cron { expr, .. } => {
            let Cron::Fields(fields) = Cron::parse(expr, hash_key).ok()? else {
                return None;
            };
            let [ExpressionFields { rule, .. }] = &fields[..] else {
                return None;
            };

            let days = &rule.month_days;
            let is_only_by_day = (rule.requires_both || rule.weekdays.wildcard) && !days.wildcard;
            let has_relative_days = days.back != 0 || days.nearest != 0 || days.nearest_back != 0;
            if !is_only_by_day || has_relative_days {
                return None;
            }
            Some((days.days, rule.months))
        }
        Schedule::Rrule { rules, dtstart, zone, .. } => {
            let [rule] = &rules[..] else {
                return None;
            };

            let mut parts = RruleParts::parse(rule).ok()?;
            if parts.month_days == 0 {
                let zone = Zone::find(zone, zones).ok()?;
                let local_start = zone.to_local(to_unix_seconds(*dtstart));
                parts.fill_in_days(local_start);
            }

            if parts.month_days == 0 || parts.has_other_day_parts() {
                return None;
            }
            Some((parts.month_days, parts.months))
        }
        _ => None,
    }
}
