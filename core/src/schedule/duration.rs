//! Parsing and formatting of durations.

use std::fmt::Write as _;

use super::error::ScheduleError;

/// Maximum length of a duration string, in bytes.
const DURATION_BYTES_MAX: usize = 64;

/// Expected format, for error messages.
const EXPECTED_FORMAT: &str = "a duration such as 500ms, 1s, 90m, 1h30m, 2d, 1w or PT5M";

/// Maximum number of digits after the decimal point. With this limit, multiplying them by a unit's
/// length cannot overflow 64 bits.
const FRACTION_DIGITS_MAX: usize = 9;

/// Each unit's suffix and its length in milliseconds, longest unit first.
const UNITS: [(&str, u64); 6] = [
    ("w", 604_800_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

/// Formats a duration approximately, for example as `16 days`. Uses the largest unit that gives a
/// number of at least 2.
pub fn format_approx_duration(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes"), (1000, "s")];
    match units.into_iter().find(|(unit, _)| ms >= 2 * unit) {
        Some((unit, name)) => format!("{} {name}", ms / unit),
        None => format!("{ms} ms"),
    }
}

/// Parses a duration into milliseconds.
///
/// Accepts numbers with units from long to short (`1h30m`, `2d`, `500ms`, `1.5s`; units
/// `w d h m s ms`) and ISO 8601 durations without years and months (`PT5M`, `P1DT12H`, `P2W`),
/// because years and months have no fixed length. A day has 24 hours.
///
/// # Errors
///
/// Fails if the text is malformed, has fractions of a millisecond, or exceeds 64 bits of
/// milliseconds.
pub fn parse_duration(text: &str) -> Result<u64, ScheduleError> {
    let invalid = || ScheduleError::invalid("duration", "value", text, EXPECTED_FORMAT);
    let trimmed = text.trim();
    if trimmed.is_empty() || trimmed.len() > DURATION_BYTES_MAX || !trimmed.is_ascii() {
        return Err(invalid());
    }

    let lower = trimmed.to_ascii_lowercase();
    let ms = match lower.strip_prefix('p') {
        Some(iso) => parse_iso(iso),
        None => parse_units(&lower, &UNITS),
    };
    ms.ok_or_else(invalid)
}

/// Parses the part after the `P` of an ISO 8601 duration.
fn parse_iso(text: &str) -> Option<u64> {
    let (date, time) = match text.split_once('t') {
        Some((date, time)) if !time.is_empty() => (date, time),
        Some(_) => return None,
        None => (text, ""),
    };
    if date.is_empty() && time.is_empty() {
        return None;
    }

    // The date has weeks and days. The time has hours, minutes and seconds.
    let date_ms = parse_units(date, &UNITS[..2])?;
    let time_ms = parse_units(time, &UNITS[2..5])?;
    date_ms.checked_add(time_ms)
}

/// Parses numbers with units in descending order, such as `1h30m`.
fn parse_units(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let mut rest = text;
    let mut allowed_units = units;
    let mut total_ms = 0u64;
    while !rest.is_empty() {
        let number_len = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(number_len);
        let unit_len = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_len);

        let unit_index = allowed_units.iter().position(|(name, _)| *name == unit)?;
        let (_, unit_ms) = allowed_units[unit_index];
        let ms = parse_scaled_number(number, unit_ms)?;
        total_ms = total_ms.checked_add(ms)?;

        // Only shorter units may follow.
        allowed_units = &allowed_units[unit_index + 1..];
        rest = tail.trim_start();
    }
    Some(total_ms)
}

/// Parses `number`, which may have a decimal fraction, and multiplies it by `unit_ms`. Returns
/// `None` if the product is not a whole number.
fn parse_scaled_number(number: &str, unit_ms: u64) -> Option<u64> {
    let (whole, fraction) = match number.split_once('.') {
        Some((_, "")) => return None,
        Some((whole, fraction)) => (whole, fraction),
        None => (number, ""),
    };

    let whole_ms = whole.parse::<u64>().ok()?.checked_mul(unit_ms)?;
    if fraction.is_empty() {
        return Some(whole_ms);
    }
    if fraction.len() > FRACTION_DIGITS_MAX {
        return None;
    }

    let digit_count = u32::try_from(fraction.len()).ok()?;
    let denominator = 10u64.pow(digit_count);
    let numerator = fraction.parse::<u64>().ok()?.checked_mul(unit_ms)?;
    if numerator % denominator != 0 {
        return None;
    }
    whole_ms.checked_add(numerator / denominator)
}

/// Formats milliseconds so that [`parse_duration`] can read them, such as `1h30m`. Days are the
/// longest unit.
pub fn format_duration(ms: u64) -> String {
    if ms == 0 {
        return "0s".to_owned();
    }

    let mut text = String::new();
    let mut rest = ms;
    for (name, unit_ms) in &UNITS[1..] {
        if rest >= *unit_ms {
            // Writing to a String cannot fail.
            let _ = write!(text, "{}{name}", rest / unit_ms);
            rest %= unit_ms;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_durations_are_parsed() {
        let table = [
            ("1s", 1_000),
            ("90m", 5_400_000),
            ("1h30m", 5_400_000),
            ("1h 30m", 5_400_000),
            ("2d", 172_800_000),
            ("1w", 604_800_000),
            ("500ms", 500),
            ("1s500ms", 1_500),
            ("1.5s", 1_500),
            ("0.25h", 900_000),
            ("0s", 0),
            ("PT5M", 300_000),
            ("pt5m", 300_000),
            ("P1DT12H", 129_600_000),
            ("P2W", 1_209_600_000),
            ("PT0.5S", 500),
            (" 1s ", 1_000),
        ];
        for (text, ms) in table {
            assert_eq!(parse_duration(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        let long = "1".repeat(100);
        let table = [
            "",
            " ",
            "5",
            "s",
            "1x",
            "-1s",
            "1m1h",
            "1s1s",
            "P",
            "PT",
            "P1Y",
            "P1M",
            "P1DT",
            "1h30",
            "1..5s",
            "1.s",
            "0.0001s",
            "1,5s",
            "99999999999999999999s",
            "9999999999999999999w",
            "PT5MS",
            "1µs",
            &long,
            "0.1234567891s",
        ];
        for text in table {
            let error = parse_duration(text).expect_err(text);
            assert!(error.to_string().contains("1h30m"), "{error}");
        }
    }

    #[test]
    fn formatted_durations_parse_back() {
        for ms in
            [0, 1, 999, 1_000, 61_000, 3_600_000, 5_400_000, 90_061_001, 172_800_000, u64::MAX]
        {
            assert_eq!(parse_duration(&format_duration(ms)), Ok(ms), "{ms}");
        }
        assert_eq!(format_duration(5_400_000), "1h30m");
        assert_eq!(format_duration(300_000), "5m");
    }
}
