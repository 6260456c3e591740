//! cron-parser, cron, croner and node-cron.

use super::{WORDS, expanded, split};
use crate::clock::{self, next_fold};
use crate::expression::{Answers, Context, Translated, TranslationError, by_clock};
use crate::fields::{
    Field, Fields, Forms, HOUR, MINUTE, MONTH, MONTH_DAY, Reversed, SECOND, Start, Unit, WEEKDAY, WEEKDAY_TO_7,
};
use sched_core::schedule::{Fold, Gap};

/// Behaviour in which the libraries differ.
struct Library {
    forms: Forms,
    /// Whether `L`, `5L` and `1#1` are understood.
    last: bool,
    /// Whether `15W` and `LW` are understood.
    workdays: bool,
    /// Whether a list may name a value twice.
    repeats: bool,
    /// Whether a step may be larger than the field.
    large_steps: bool,
}

const TO_END: Forms = Forms {
    open: "*?",
    start: Start::ToEnd,
    reversed: Reversed::Refused,
};
const WITH_END: Forms = Forms {
    start: Start::Refused,
    ..TO_END
};

impl Library {
    /// Reads five fields, or six with the second first. Returns the texts of the day fields too.
    fn read(&self, text: &str) -> Result<(Fields, String, String), TranslationError> {
        let text = expanded(text, &WORDS);
        let with_second = match text.split_ascii_whitespace().count() {
            5 => format!("0 {text}"),
            _ => text,
        };
        let [second, minute, hour, day, month, weekday] = split(&with_second)?;
        let field = |unit: &Unit, text: &str| self.field(unit, text);
        let fields = Fields {
            seconds: field(&SECOND, second)?,
            ..Fields::of_minutes(
                field(&MINUTE, minute)?,
                field(&HOUR, hour)?,
                field(&MONTH_DAY, day)?,
                field(&MONTH, month)?,
                field(&WEEKDAY_TO_7, weekday)?,
            )
        };
        Ok((fields, day.to_owned(), weekday.to_owned()))
    }

    fn field(&self, unit: &Unit, text: &str) -> Result<Field, TranslationError> {
        let mut field = unit.of("", 0);
        for item in text.split(',') {
            let size = u32::from(unit.end.min(unit.least + 59) - unit.least) + u32::from(*unit != WEEKDAY_TO_7);
            let step = item.split_once('/').and_then(|(_, step)| step.parse::<u32>().ok());
            if !self.large_steps && step.is_some_and(|step| step > size) {
                return Err(unit.refused(item));
            }
            let item = match self.special(unit, item)? {
                Some(special) => Field::special(special),
                None => unit.field(item, self.forms)?,
            };
            if !self.repeats && field.numbers & item.numbers != 0 {
                let what = format!("{} {text:?} names a value twice, which it refuses", unit.name);
                return Err(TranslationError::Refused(what));
            }
            field.add(item);
        }
        Ok(field)
    }

    /// Reads a day that is not a fixed number.
    fn special(&self, unit: &Unit, item: &str) -> Result<Option<String>, TranslationError> {
        let upper = item.to_ascii_uppercase();
        let number = |text: &str| Ok(unit.number(text)? % if *unit == MONTH_DAY { 32 } else { 7 });
        Ok(match (*unit, upper.as_str()) {
            (MONTH_DAY, "L") if self.last => Some(upper),
            (MONTH_DAY, "LW") if self.workdays => Some(upper),
            (MONTH_DAY, day) if self.workdays && day.ends_with('W') => {
                Some(format!("{}W", number(day.trim_end_matches('W'))?))
            }
            (WEEKDAY_TO_7, day) if self.last && day.len() > 1 && day.ends_with('L') => {
                Some(format!("{}L", number(&day[..day.len() - 1])?))
            }
            (WEEKDAY_TO_7, day) if self.last && day.contains('#') => {
                let (day, nth) = day.split_once('#').unwrap_or_default();
                let nth = nth.parse::<u8>().ok().filter(|nth| (1..=5).contains(nth));
                Some(format!("{}#{}", number(day)?, nth.ok_or_else(|| unit.refused(item))?))
            }
            _ => None,
        })
    }
}

fn is_open(text: &str) -> bool {
    matches!(text, "*" | "?")
}

/// Reads an expression of cron-parser.
pub(super) fn cron_parser(text: &str) -> Result<Translated, TranslationError> {
    let library = Library {
        forms: TO_END,
        last: true,
        workdays: false,
        repeats: false,
        large_steps: true,
    };
    let (mut fields, day, weekday) = library.read(text)?;
    if weekday.contains('#') && weekday.contains([',', '-', '/', 'L']) {
        return Err(TranslationError::Refused(format!(
            "weekday {weekday:?}: `#` stands alone there"
        )));
    }
    fields.both = is_open(&day) || is_open(&weekday);
    let fold = match fields.hours.numbers == HOUR.all() {
        true => Fold::Both,
        false => Fold::First,
    };
    Ok(by_clock(fields.write()?, (Gap::Later, fold)))
}

/// Reads an expression of the package `cron`.
pub(super) fn npm_cron(text: &str, context: &Context<'_>) -> Result<Translated, TranslationError> {
    let library = Library {
        forms: TO_END,
        last: false,
        workdays: false,
        repeats: true,
        large_steps: true,
    };
    let (mut fields, ..) = library.read(text)?;
    fields.both = fields.days.numbers == MONTH_DAY.all() || fields.weekdays.numbers == WEEKDAY.all();
    // A repeated time runs again only if the job also runs in the hour after it, which can be on the next day.
    let again = context.zones.zone(context.zone).is_some_and(|zone| {
        next_fold(&zone, context.now).is_some_and(|fold| {
            let after = clock::local(&zone, clock::timestamp(fold.at + fold.before - fold.after));
            fields.hours.numbers >> after.hour() & 1 == 1 && (after.hour() != 0 || fields.has_day(after.date()))
        })
    });
    let first_second = i64::from(fields.seconds.numbers.trailing_zeros());
    Ok(Translated {
        answers: match first_second {
            0 => Answers::Fixed,
            second => Answers::SecondsAfterGap(second),
        },
        ..by_clock(
            fields.write()?,
            (Gap::Shift, if again { Fold::Both } else { Fold::First }),
        )
    })
}

/// Reads an expression of croner.
pub(super) fn croner(text: &str) -> Result<Translated, TranslationError> {
    let library = Library {
        forms: WITH_END,
        last: true,
        workdays: true,
        repeats: true,
        large_steps: false,
    };
    // A `+` before the weekday makes both day fields necessary.
    let (before, weekday) = text.rsplit_once(' ').unwrap_or(("", text));
    let both = weekday.starts_with('+');
    // At the end of a range, Sunday is 7.
    let weekday = weekday
        .trim_start_matches('+')
        .to_ascii_lowercase()
        .replace("sun-sun", "7-7")
        .replace("-sun", "-7");
    let plain = format!("{before} {weekday}");
    let (mut fields, day, weekday) = library.read(plain.trim())?;
    // The first item of a list decides.
    let is_open = |text: &str| text.starts_with("*,") || is_open(text);
    fields.both = both || is_open(&day) || is_open(&weekday);
    let times = [&fields.seconds, &fields.minutes, &fields.hours];
    let is_fixed = |field: &Field| field.numbers.count_ones() == 1 && !field.text.contains('/');
    let clock = match times.into_iter().all(is_fixed) {
        true => (Gap::Shift, Fold::First),
        false => (Gap::Skip, Fold::Both),
    };
    Ok(by_clock(fields.write()?, clock))
}

/// Reads an expression of node-cron.
pub(super) fn node_cron(text: &str, context: &Context<'_>) -> Result<Translated, TranslationError> {
    let library = Library {
        forms: Forms {
            reversed: Reversed::Round,
            ..WITH_END
        },
        last: true,
        workdays: true,
        repeats: true,
        large_steps: true,
    };
    let (fields, ..) = library.read(text)?;
    // The offset is that of the instant at which a clock of UTC shows the local time.
    let fold = context
        .zones
        .zone(context.zone)
        .and_then(|zone| next_fold(&zone, context.now));
    let fold = match fold.is_some_and(|fold| fold.after >= 0) {
        true => Fold::Second,
        false => Fold::First,
    };
    Ok(by_clock(fields.write()?, (Gap::Skip, fold)))
}
