//! Formats instants and durations for human readers. JSON and YAML output uses RFC 3339 in UTC
//! instead.

use std::sync::LazyLock;

use sched_client::worker::WorkerClock;
use sched_client::zones::SystemZones;
use sched_core::Timestamp;
use sched_core::schedule::Zones as _;
use sched_core::time::rewrite_instants;
use sched_proto::show::Instant;

const SECOND_MS: u64 = 1000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The time zone data of this machine.
pub(crate) static ZONES: LazyLock<SystemZones> = LazyLock::new(SystemZones::open);

/// Returns this machine's time.
pub(crate) fn now() -> Timestamp {
    WorkerClock::system().wall_clock_time()
}

/// Writes an instant in a time zone, as `systemctl list-timers` does: `Fri 2026-12-18 03:00 CET`.
/// Seconds are shown only if they are not zero. If the zone is unknown, UTC is used.
pub(crate) fn format_in_zone(at: Timestamp, zone: &str) -> String {
    let Some(zoned) = to_zoned(at, zone) else {
        return at.to_string();
    };

    let format =
        if zoned.second() == 0 { "%a %Y-%m-%d %H:%M %Z" } else { "%a %Y-%m-%d %H:%M:%S %Z" };
    zoned.strftime(format).to_string()
}

fn to_zoned(at: Timestamp, zone: &str) -> Option<jiff::ZonedDateTime> {
    let zone = ZONES.zone(if zone.is_empty() { "UTC" } else { zone });
    let instant = jiff::Timestamp::from_millisecond(at.as_millis()).ok()?;
    Some(instant.to_zoned_datetime(zone.unwrap_or(jiff::tz::TimeZone::UTC)))
}

/// Like [`format_in_zone`], but shows milliseconds unless they are zero, because several
/// occurrences can share a second.
pub(crate) fn format_occurrence(at: Instant, zone: &str) -> String {
    match to_zoned(at.0, zone) {
        Some(zoned) if zoned.subsec_nanosecond() != 0 => {
            zoned.strftime("%a %Y-%m-%d %H:%M:%S%.f %Z").to_string()
        }
        _ => format_in_zone(at.0, zone),
    }
}

/// Like [`format_in_zone`], for an instant that may be absent.
pub(crate) fn format_instant(at: Option<impl Into<Instant>>, zone: &str) -> Option<String> {
    at.map(|at| format_in_zone(at.into().0, zone))
}

/// Like [`format_in_zone`], but without the weekday, for narrow columns: `2026-12-18 03:00 CET`.
pub(crate) fn format_instant_without_weekday(at: impl Into<Instant>, zone: &str) -> String {
    let text = format_in_zone(at.into().0, zone);
    match text.split_once(' ') {
        Some((_, rest)) => rest.to_owned(),
        None => text,
    }
}

/// Formats an instant, and omits its date if `earlier` has the same date and UTC offset.
pub(crate) fn format_omitting_same_date(instant: Instant, earlier: Instant, zone: &str) -> String {
    if let Some(at) = to_zoned(instant.0, zone)
        && let Some(earlier) = to_zoned(earlier.0, zone)
        && at.date() == earlier.date()
        && at.offset() == earlier.offset()
    {
        return at.strftime("%H:%M:%S").to_string();
    }
    format_instant_without_weekday(instant, zone)
}

/// Returns the name of this machine's time zone.
pub(crate) fn local_zone() -> String {
    jiff::tz::TimeZone::system().iana_name().unwrap_or("UTC").to_owned()
}

/// Converts all timestamps in `text` to the given time zone.
pub(crate) fn localize_instants(text: &str, zone: &str) -> String {
    rewrite_instants(text, |at| format_in_zone(at, zone))
}

/// Writes a length of time in its two largest units: `2m10s`, `3d4h`, `250ms`.
pub(crate) fn format_duration(ms: u64) -> String {
    let precision_ms = match ms {
        0..SECOND_MS => return format!("{ms}ms"),
        SECOND_MS..HOUR_MS => SECOND_MS,
        HOUR_MS..DAY_MS => MINUTE_MS,
        _ => HOUR_MS,
    };
    sched_core::schedule::format_duration(ms - ms % precision_ms)
}

/// Formats the time that has passed since an instant.
pub(crate) fn format_age(unix_ms: i64) -> String {
    let Instant(since) = Instant::from(unix_ms);
    let age_ms = u64::try_from(now().millis_since(since)).unwrap_or(0);
    format_duration(age_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instant(text: &str) -> Instant {
        Instant(text.parse().expect("an instant"))
    }

    #[test]
    fn instants_are_formatted_in_the_given_zone() {
        let at: Timestamp = "2026-12-18T02:00:00Z".parse().expect("an instant");
        assert_eq!(format_in_zone(at, "Europe/Zurich"), "Fri 2026-12-18 03:00 CET");
        assert_eq!(format_in_zone(at.plus_millis(7001), ""), "Fri 2026-12-18 02:00:07 UTC");
        assert_eq!(
            format_instant(Some(instant("2026-12-18T02:00:00.000Z")), "Mars/Olympus").as_deref(),
            Some("Fri 2026-12-18 02:00 UTC")
        );
    }

    #[test]
    fn occurrences_show_milliseconds_when_nonzero() {
        let zone = "Europe/Zurich";
        assert_eq!(
            format_occurrence(instant("2026-12-18T02:00:00.250Z"), zone),
            "Fri 2026-12-18 03:00:00.25 CET"
        );
        assert_eq!(
            format_occurrence(instant("2026-12-18T02:00:00.000Z"), zone),
            "Fri 2026-12-18 03:00 CET"
        );
    }

    #[test]
    fn start_time_omits_date_when_same_as_scheduled() {
        let scheduled = "2026-12-18T02:00:00.000Z";
        assert_eq!(
            format_instant_without_weekday(instant(scheduled), "Europe/Zurich"),
            "2026-12-18 03:00 CET"
        );
        for (started, expected) in [
            ("2026-12-18T02:00:07.001Z", "03:00:07"),
            ("2026-12-18T23:30:00.000Z", "2026-12-19 00:30 CET"),
        ] {
            assert_eq!(
                format_omitting_same_date(instant(started), instant(scheduled), "Europe/Zurich"),
                expected
            );
        }

        // The clock is set back: 02:30 is there twice.
        let first = "2026-10-25T00:30:00.000Z";
        let second = "2026-10-25T01:30:00.000Z";
        assert_eq!(
            format_omitting_same_date(instant(second), instant(first), "Europe/Zurich"),
            "2026-10-25 02:30 CET"
        );
    }

    #[test]
    fn instants_in_text_are_converted_to_the_zone() {
        for (text, expected) in [
            (
                "It is next due at 2026-12-18T02:00:00.000Z.",
                "It is next due at Fri 2026-12-18 03:00 CET.",
            ),
            (
                "2026-12-18T02:00:00Z to 2026-07-18T02:00:30.500Z",
                "Fri 2026-12-18 03:00 CET to Sat 2026-07-18 04:00:30 CEST",
            ),
            ("UNTIL=20261218T020000Z, Zürich, 日Z", "UNTIL=20261218T020000Z, Zürich, 日Z"),
        ] {
            assert_eq!(localize_instants(text, "Europe/Zurich"), expected);
        }
    }

    #[test]
    fn durations_show_at_most_two_units() {
        for (ms, text) in [
            (0, "0ms"),
            (250, "250ms"),
            (1_250, "1s"),
            (130_000, "2m10s"),
            (7_200_000, "2h"),
            (1_414_007_821, "16d8h"),
        ] {
            assert_eq!(format_duration(ms), text);
        }
    }
}
