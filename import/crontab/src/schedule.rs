//! The schedule at the start of a crontab's line.

use crate::SyntaxError;

const MONTH_NAMES: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAY_NAMES: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Sunday is both day 0 and day 7 of the week.
const SUNDAY_BITS: u64 = 1 | 1 << 7;

/// When a line is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Schedule {
    /// `@reboot`: when cron first starts after a boot.
    Reboot,
    /// At the minutes that match five fields.
    Times(Times),
}

/// The five fields of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Times {
    minutes: Field,
    hours: Field,
    days: Field,
    months: Field,
    weekdays: Field,
}

/// A minute as a clock on the wall shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalMinute {
    /// 0 to 59.
    pub minute: u8,
    /// 0 to 23.
    pub hour: u8,
    /// Day of the month, from 1.
    pub day: u8,
    /// 1 to 12.
    pub month: u8,
    /// 0 for Sunday, up to 6 for Saturday.
    pub weekday: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Field {
    /// Bit `n` is set if the field includes the number `n`.
    bits: u64,
    /// Whether the field's text begins with `*`, as `*/5` does too.
    is_starred: bool,
}

/// The numbers and names that one of the five fields accepts.
struct FieldRules {
    min: i64,
    max: i64,
    /// The names of the numbers from `min` on.
    names: &'static [&'static str],
    error: SyntaxError,
}

const MINUTE: FieldRules = FieldRules { min: 0, max: 59, names: &[], error: SyntaxError::Minute };
const HOUR: FieldRules = FieldRules { min: 0, max: 23, names: &[], error: SyntaxError::Hour };
const DAY: FieldRules = FieldRules { min: 1, max: 31, names: &[], error: SyntaxError::Day };
const MONTH: FieldRules =
    FieldRules { min: 1, max: 12, names: &MONTH_NAMES, error: SyntaxError::Month };
const WEEKDAY: FieldRules =
    FieldRules { min: 0, max: 7, names: &WEEKDAY_NAMES, error: SyntaxError::Weekday };

impl Schedule {
    /// Reads the schedule at the start of a line. Also returns the rest of the line, without the
    /// blanks before it.
    ///
    /// # Errors
    /// Fails with the first part that cron would refuse.
    pub fn parse(line: &[u8]) -> Result<(Self, &[u8]), SyntaxError> {
        if !line.starts_with(b"@") {
            let (times, rest) = Times::parse(line)?;
            return Ok((Self::Times(times), rest));
        }

        let (word, rest) = split_word(line);
        let fields: &[u8] = match word {
            b"@reboot" => return Ok((Self::Reboot, rest)),
            b"@yearly" | b"@annually" => b"0 0 1 1 *",
            b"@monthly" => b"0 0 1 * *",
            b"@weekly" => b"0 0 * * 0",
            b"@daily" | b"@midnight" => b"0 0 * * *",
            b"@hourly" => b"0 * * * *",
            _ => return Err(SyntaxError::Macro),
        };
        let (times, _) = Times::parse(fields)?;
        Ok((Self::Times(times), rest))
    }
}

impl Times {
    fn parse(line: &[u8]) -> Result<(Self, &[u8]), SyntaxError> {
        let (minutes, rest) = MINUTE.parse_field(line)?;
        let (hours, rest) = HOUR.parse_field(rest)?;
        let (days, rest) = DAY.parse_field(rest)?;
        let (months, rest) = MONTH.parse_field(rest)?;
        let (mut weekdays, rest) = WEEKDAY.parse_field(rest)?;

        if weekdays.bits & SUNDAY_BITS != 0 {
            weekdays.bits |= SUNDAY_BITS;
        }
        Ok((Self { minutes, hours, days, months, weekdays }, rest))
    }

    /// Whether the line is due in this minute.
    pub fn matches(&self, time: LocalMinute) -> bool {
        let is_day = self.days.includes(time.day);
        let is_weekday = self.weekdays.includes(time.weekday);

        // If neither field of the day begins with a star, one of them is enough.
        let needs_both = self.days.is_starred || self.weekdays.is_starred;
        let is_date = if needs_both { is_day && is_weekday } else { is_day || is_weekday };

        is_date
            && self.months.includes(time.month)
            && self.hours.includes(time.hour)
            && self.minutes.includes(time.minute)
    }

    /// Whether the line names its times of day, so that neither its minute nor its hour begins with
    /// a star. Such a line runs exactly once for each of them, also if the clock jumps.
    pub fn is_fixed(&self) -> bool {
        !self.minutes.is_starred && !self.hours.is_starred
    }
}

impl Field {
    fn includes(self, number: u8) -> bool {
        self.bits.checked_shr(number.into()).is_some_and(|bits| bits & 1 == 1)
    }
}

impl FieldRules {
    /// Reads a list of ranges. Cron ignores whatever follows the list up to the next blank, so
    /// `1#2` means `1`.
    fn parse_field<'a>(&self, text: &'a [u8]) -> Result<(Field, &'a [u8]), SyntaxError> {
        let (word, after_field) = split_word(text);

        let mut bits = 0;
        let mut list = word;
        loop {
            let (range_bits, rest) = self.parse_range(list).ok_or(self.error)?;
            bits |= range_bits;

            match rest.strip_prefix(b",") {
                Some(next_range) => list = next_range,
                None => break,
            }
        }

        Ok((Field { bits, is_starred: word.starts_with(b"*") }, after_field))
    }

    /// Reads `N`, `N-M` or `*`. The last two may have a step. A range that ends before it begins is
    /// valid, and empty.
    fn parse_range<'a>(&self, text: &'a [u8]) -> Option<(u64, &'a [u8])> {
        let (first, last, rest) = if let Some(rest) = text.strip_prefix(b"*") {
            (self.min, self.max, rest)
        } else {
            let (first, rest) = self.parse_value(text)?;
            match rest {
                [b'-', rest @ ..] => {
                    let (last, rest) = self.parse_value(rest)?;
                    (first, last, rest)
                }
                [b'/', ..] => return None,
                _ => (first, first, rest),
            }
        };

        let (step, rest) = match rest.strip_prefix(b"/") {
            Some(text) => {
                let (digits, rest) = split_alphanumeric(text);
                (parse_number(digits)?, rest)
            }
            None => (1, rest),
        };
        if step <= 0 {
            return None;
        }

        let numbers = (first..=last).step_by(step as usize);
        Some((numbers.fold(0, |bits, number| bits | 1 << number), rest))
    }

    /// Reads a number or a name that lies within the field's limits.
    fn parse_value<'a>(&self, text: &'a [u8]) -> Option<(i64, &'a [u8])> {
        let (word, rest) = split_alphanumeric(text);
        let position =
            self.names.iter().position(|name| word.eq_ignore_ascii_case(name.as_bytes()));

        let value = match position {
            Some(position) => self.min + position as i64,
            None => parse_number(word)?,
        };
        (self.min..=self.max).contains(&value).then_some((value, rest))
    }
}

/// Reads digits as C's `atoi` does, which keeps the lowest 32 bits of a larger number.
fn parse_number(digits: &[u8]) -> Option<i64> {
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let number: i64 = std::str::from_utf8(digits).ok()?.parse().unwrap_or(i64::MAX);
    Some((number as i32).into())
}

fn split_alphanumeric(text: &[u8]) -> (&[u8], &[u8]) {
    let length = text.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    text.split_at(length)
}

/// Whether a byte separates the words of a line. A carriage return does not.
pub(crate) fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

pub(crate) fn skip_blanks(text: &[u8]) -> &[u8] {
    let blanks = text.iter().take_while(|byte| is_blank(**byte)).count();
    &text[blanks..]
}

/// Returns the first word, and what follows the blanks after it.
pub(crate) fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    let length = text.iter().take_while(|byte| !is_blank(**byte)).count();
    let (word, rest) = text.split_at(length);
    (word, skip_blanks(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(text: &str) -> Times {
        match Schedule::parse(text.as_bytes()) {
            Ok((Schedule::Times(times), _)) => times,
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn fields_include_what_cron_includes() {
        for (field, expected) in [
            ("5", &[5][..]),
            ("05,7-9", &[5, 7, 8, 9]),
            ("10-30/10", &[10, 20, 30]),
            ("*/25", &[0, 25, 50]),
            ("*/90", &[0]),
            ("50-10", &[]),
            ("5#2,7", &[5]),
            ("1-2-9", &[1, 2]),
        ] {
            let minutes = times(&format!("{field} * * * *")).minutes;
            let included: Vec<u8> = (0..64).filter(|minute| minutes.includes(*minute)).collect();
            assert_eq!(included, expected, "{field}");
        }
    }

    #[test]
    fn first_invalid_part_is_named() {
        for (text, expected) in [
            ("60 * * * *", SyntaxError::Minute),
            ("5/10 * * * *", SyntaxError::Minute),
            ("*/0 * * * *", SyntaxError::Minute),
            ("1, 2 * * *", SyntaxError::Minute),
            ("* 0-24 * * *", SyntaxError::Hour),
            ("* * 0 * *", SyntaxError::Day),
            ("* * L * *", SyntaxError::Day),
            ("* * * january *", SyntaxError::Month),
            ("* * * * 8", SyntaxError::Weekday),
            ("* * * *", SyntaxError::Weekday),
            ("@Daily", SyntaxError::Macro),
        ] {
            assert_eq!(Schedule::parse(text.as_bytes()), Err(expected), "{text}");
        }
    }

    #[test]
    fn one_field_of_the_day_is_enough_unless_one_is_starred() {
        let sunday_the_second = LocalMinute { minute: 0, hour: 0, day: 2, month: 1, weekday: 0 };
        for (text, expected) in [
            ("0 0 1 * sun", true),
            ("0 0 2 * mon", true),
            ("0 0 1 * mon", false),
            ("0 0 */2 * 7", false),
            ("0 0 1-31/2 * 7", true),
            ("0 0 * JAN 5-7", true),
            ("@weekly", true),
            ("@monthly", false),
        ] {
            assert_eq!(times(text).matches(sunday_the_second), expected, "{text}");
        }
    }
}
