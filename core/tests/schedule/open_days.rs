//! Occurrences on closed days move to the open day before or after.

use std::sync::Arc;

use sched_core::calendar::CalendarSpec;
use sched_core::schedule::{
    Bounds, Calendars, ClosedTimePolicy, ClosedTimes, DstPolicy, NextOccurrence, Occurrences,
    Recurrence,
};

use crate::support::{BundledZones, cron_in, t};

/// Converts a day of March 2027 to days since 1970-01-01.
const fn march(day: i32) -> i32 {
    20_877 + day
}

/// Returns the local times of the occurrences in March 2027, with a calendar that closes these
/// days.
fn occurrences(cron: &str, on_closed: ClosedTimePolicy, closed: &[i32]) -> String {
    let zones = BundledZones::new();
    let schedule = cron_in(cron, "Europe/Zurich", DstPolicy::Shift);
    let bounds = Bounds { calendars: vec!["holidays".to_owned()], on_closed, ..Bounds::default() };
    let days = closed.iter().map(|day| march(*day)).collect();
    let calendar = CalendarSpec::new(String::new(), "Europe/Zurich".to_owned(), days, Vec::new());
    let calendar = ClosedTimes::compile(&calendar, &zones).expect("compiles");
    let calendars = Calendars::new(vec![("holidays".to_owned(), Arc::new(calendar))], 1);
    let recurrence =
        Recurrence::compile(&schedule, "", &zones).expect("compiles").with_bounds(&bounds);
    let occurrences = Occurrences::new(&recurrence, &calendars);
    let zone = jiff::tz::TimeZone::get("Europe/Zurich").expect("known");
    // Midnight in Zurich.
    let mut at = t("2027-02-28T23:00:00Z").plus_millis(-1);
    let mut found = Vec::new();
    while let NextOccurrence::At(next) = occurrences.next_after(at) {
        let local = jiff::Timestamp::from_millisecond(next.as_millis())
            .expect("in range")
            .to_zoned_datetime(zone.clone());
        if local.month() != 3 {
            break;
        }
        found.push(local.strftime("%d %H:%M").to_string());
        at = next;
    }
    found.join(", ")
}

/// March 2027 starts on a Monday; on the 28th, clocks jump from 02:00 to 03:00.
#[test]
fn occurrence_on_a_closed_day_moves_to_the_nearest_open_day() {
    use ClosedTimePolicy::{After, Before};
    for (cron, on_closed, closed, expected) in [
        ("0 9 5 * *", Before, &[5][..], "04 09:00"),
        ("0 9 5 * *", After, &[5], "06 09:00"),
        ("0 9 5 * *", After, &[5, 6, 7], "08 09:00"),
        ("0 9 5 * *", After, &[6], "05 09:00"),
        ("0 9 * * 5", Before, &[5, 12], "04 09:00, 11 09:00, 19 09:00, 26 09:00"),
        ("0 9 * * 5", After, &[5, 6, 7, 12], "08 09:00, 13 09:00, 19 09:00, 26 09:00"),
        // If the open day already has an occurrence, there is only one.
        ("0 9 1-5 * *", Before, &[3, 4], "01 09:00, 02 09:00, 05 09:00"),
        ("0 9 1-5 * *", After, &[3, 4], "01 09:00, 02 09:00, 05 09:00"),
        // On the new day, 02:30 does not exist.
        ("30 2 27 * *", After, &[27], "28 03:00"),
    ] {
        assert_eq!(
            occurrences(cron, on_closed, closed),
            expected,
            "{cron} {on_closed:?} {closed:?}"
        );
    }
}
