//! Parses the dates and times that users enter.
//!
//! A local time needs an explicit time zone, because user, node and worker may all be in different
//! zones.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::text::truncate_for_message;

/// Parses an RFC 3339 timestamp with an offset, or a local date with an optional time. Local values
/// are interpreted in `zone`.
///
/// Clock changes are handled as in schedules. A local time that the clock skips is moved past the
/// gap. For a local time that occurs twice, the earlier instant is used.
///
/// # Errors
/// The error describes the problem and gives an example.
pub fn parse_instant(text: &str, zone: Option<&TimeZone>) -> Result<Timestamp, String> {
    let trimmed = text.trim();
    let unix_ms = match trimmed.parse::<jiff::Timestamp>() {
        Ok(at) => at.as_millisecond(),
        // `DateTime` would silently drop the zone of `2027-03-01T09:00[Asia/Tokyo]`.
        Err(_) if trimmed.contains('[') => return Err(invalid_instant_message(text)),
        Err(_) => {
            let local: DateTime = trimmed.parse().map_err(|_| invalid_instant_message(text))?;
            let zone = zone.ok_or_else(|| missing_zone_message(trimmed))?;
            let zoned = zone
                .to_ambiguous_zoned_datetime(local)
                .compatible()
                .map_err(|_| invalid_instant_message(text))?;
            zoned.timestamp().as_millisecond()
        }
    };

    // `from_millis` clamps a time that is out of range.
    let instant = Timestamp::from_millis(unix_ms);
    if instant.as_millis() == unix_ms {
        Ok(instant)
    } else {
        Err(format!("{text:?} is outside the years 1 to 9999"))
    }
}

fn invalid_instant_message(text: &str) -> String {
    format!(
        "invalid time {:?}; expected RFC 3339 such as 2027-03-01T09:00:00Z, or a local \
         2027-03-01T09:00 with a zone",
        truncate_for_message(text)
    )
}

/// Returns the error for a local time without a zone. The zone is not guessed, because a wrong
/// guess would silently start the task hours early or late.
fn missing_zone_message(text: &str) -> String {
    let system_zone = TimeZone::system();
    let example = system_zone
        .iana_name()
        .filter(|name| *name != "UTC" && *name != "Etc/UTC")
        .unwrap_or("Europe/Zurich");

    let time = if text.contains(':') { "" } else { "T00:00" };
    format!("{text} has no time zone; add `schedule.tz` {example}, or write {text}{time}Z for UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_are_read_in_their_zone() {
        let zurich = TimeZone::get("Europe/Zurich").expect("embedded");
        for (text, expected) in [
            ("2027-03-01T09:00:00Z", "2027-03-01T09:00:00.000Z"),
            ("2027-03-01T09:00:00.5+02:00", "2027-03-01T07:00:00.500Z"),
            ("2027-03-01T09:00", "2027-03-01T08:00:00.000Z"),
            ("2027-07-01 09:00:30", "2027-07-01T07:00:30.000Z"),
            ("2027-07-01", "2027-06-30T22:00:00.000Z"),
            // In the gap of the last Sunday of March, and in the fold of the last of October.
            ("2027-03-28T02:30", "2027-03-28T01:30:00.000Z"),
            ("2027-10-31T02:30", "2027-10-31T00:30:00.000Z"),
        ] {
            assert_eq!(
                parse_instant(text, Some(&zurich)).expect(text).to_string(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_instant_is_refused_with_an_example() {
        for text in [
            "",
            "tomorrow",
            "2027-02-30T00:00",
            "2027-03-01T25:00:00Z",
            "12:00",
            "1700000000",
            "2027-03-01T09:00[Asia/Tokyo]",
        ] {
            let problem = parse_instant(text, None).expect_err(text);
            assert!(problem.contains("2027-03-01T09:00:00Z"), "{problem}");
        }

        let problem = parse_instant("2027-03-01T09:00", None).expect_err("no zone");
        assert!(
            problem.starts_with("2027-03-01T09:00 has no time zone; add `schedule.tz` "),
            "{problem}"
        );
    }
}
