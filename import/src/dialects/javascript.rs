//! Cron dialects of the JavaScript libraries cron-parser, cron, croner and node-cron.

use sched_core::schedule::{
    RepeatedTimePolicy, SkippedTimePolicy, expand_cron_macro, from_unix_seconds,
};

use crate::clock::{self, next_backward_clock_change};
use crate::error::TranslationError;
use crate::expression::{Context, SearchBehavior, Translation};
use crate::fields::{
    Field, FieldSpec, Fields, HOUR, MONTH_DAY, NATIVE_SYNTAX, ReversedRange, StepWithoutEndRule,
    SyntaxRules, WEEKDAY, WEEKDAY_WILDCARD_INCLUDES_7, is_wildcard, split_fields,
};

/// Behaviour in which the libraries differ.
struct LibraryRules {
    forms: SyntaxRules,
    /// Whether `L`, `5L` and `1#1` are understood.
    last: bool,
    /// Whether `15W` and `LW` are understood.
    workdays: bool,
    /// Whether a list may name a value twice.
    repeats: bool,
    /// Whether a step may be larger than the field's range of values.
    large_steps: bool,
}

/// Rules that accept every syntax form. The rules for each library start from this value and
/// override single fields.
const LENIENT: LibraryRules = LibraryRules {
    forms: NATIVE_SYNTAX,
    last: true,
    workdays: true,
    repeats: true,
    large_steps: true,
};
const SYNTAX_REJECTING_STEP_WITHOUT_END: SyntaxRules =
    SyntaxRules { start: StepWithoutEndRule::Rejected, ..NATIVE_SYNTAX };

impl LibraryRules {
    /// Parses five fields, or six fields that start with the seconds. Also returns the original
    /// text of the day-of-month and weekday fields.
    fn read(&self, text: &str) -> Result<(Fields, String, String), TranslationError> {
        let text = expand_cron_macro(text);
        let with_second = match text.split_ascii_whitespace().count() {
            5 => format!("0 {text}"),
            _ => text.to_owned(),
        };
        let texts @ [.., day, _, weekday] = split_fields::<6>(&with_second)?;
        let fields = Fields::parse(texts, &WEEKDAY_WILDCARD_INCLUDES_7, |unit, text| {
            self.parse_field(unit, text)
        })?;
        Ok((fields, day.to_owned(), weekday.to_owned()))
    }

    fn parse_field(&self, unit: &FieldSpec, text: &str) -> Result<Field, TranslationError> {
        let mut field = Field::default();
        for item in text.split(',') {
            let size = u32::from(unit.end.min(unit.least + 59) - unit.least)
                + u32::from(*unit != WEEKDAY_WILDCARD_INCLUDES_7);
            let step = item.split_once('/').and_then(|(_, step)| step.parse::<u32>().ok());
            if !self.large_steps && step.is_some_and(|step| step > size) {
                return Err(unit.invalid_value_error(item));
            }
            let item = match self.parse_special_day(unit, item)? {
                Some(special) => Field::from_special_forms(special),
                None => unit.parse_field(item, self.forms)?,
            };
            if !self.repeats && field.numbers & item.numbers != 0 {
                let what = format!("{} {text:?} names a value twice, which it refuses", unit.name);
                return Err(TranslationError::Refused(what));
            }
            field.add(item);
        }
        Ok(field)
    }

    /// Parses a special day such as `L`, `15W` or `1#2`. Returns `None` for any other item.
    fn parse_special_day(
        &self,
        unit: &FieldSpec,
        item: &str,
    ) -> Result<Option<String>, TranslationError> {
        let upper = item.to_ascii_uppercase();
        let number =
            |text: &str| Ok(unit.parse_number(text)? % if *unit == MONTH_DAY { 32 } else { 7 });
        Ok(match (*unit, upper.as_str()) {
            (MONTH_DAY, "L") if self.last => Some(upper),
            (MONTH_DAY, "LW") if self.workdays => Some(upper),
            (MONTH_DAY, day) if self.workdays && day.ends_with('W') => {
                Some(format!("{}W", number(day.trim_end_matches('W'))?))
            }
            (WEEKDAY_WILDCARD_INCLUDES_7, day)
                if self.last && day.len() > 1 && day.ends_with('L') =>
            {
                Some(format!("{}L", number(&day[..day.len() - 1])?))
            }
            (WEEKDAY_WILDCARD_INCLUDES_7, day) if self.last && day.contains('#') => {
                let (day, nth) = day.split_once('#').unwrap_or_default();
                Some(format!("{}#{}", number(day)?, unit.parse_nth(nth, item)?))
            }
            _ => None,
        })
    }
}

/// Translates an expression that was written for the JavaScript library cron-parser.
pub(super) fn translate_cron_parser(text: &str) -> Result<Translation, TranslationError> {
    let library = LibraryRules { workdays: false, repeats: false, ..LENIENT };
    let (mut fields, day, weekday) = library.read(text)?;
    if weekday.contains('#') && weekday.contains([',', '-', '/', 'L']) {
        return Err(TranslationError::Refused(format!(
            "weekday {weekday:?}: `#` stands alone there"
        )));
    }
    fields.both = is_wildcard(&day) || is_wildcard(&weekday);
    let fold = if fields.hours.numbers == HOUR.wildcard_bits() {
        RepeatedTimePolicy::Both
    } else {
        RepeatedTimePolicy::First
    };
    fields.to_translation((SkippedTimePolicy::Later, fold))
}

/// Translates an expression for the npm package `cron`.
pub(super) fn translate_npm_cron(
    text: &str,
    context: &Context<'_>,
) -> Result<Translation, TranslationError> {
    let library = LibraryRules { last: false, workdays: false, ..LENIENT };
    let (mut fields, ..) = library.read(text)?;
    fields.both = fields.days.numbers == MONTH_DAY.wildcard_bits()
        || fields.weekdays.numbers == WEEKDAY.wildcard_bits();
    // When the clock is set back, some local times occur twice. This library runs the job both
    // times only if the job is also scheduled in the following hour. That hour can be on the next
    // day.
    let again = context.zones.zone(context.zone).is_some_and(|zone| {
        next_backward_clock_change(&zone, context.now).is_some_and(|fold| {
            let after =
                clock::to_local_time(&zone, from_unix_seconds(fold.at + fold.before - fold.after));
            fields.hours.numbers >> after.hour() & 1 == 1
                && (after.hour() != 0 || fields.runs_on_day(after.date()))
        })
    });
    let first_second = i64::from(fields.seconds.numbers.trailing_zeros());
    let fold = if again { RepeatedTimePolicy::Both } else { RepeatedTimePolicy::First };
    Ok(Translation {
        search: match first_second {
            0 => SearchBehavior::Fixed,
            second => SearchBehavior::SecondsAfterGap(second),
        },
        ..fields.to_translation((SkippedTimePolicy::Shift, fold))?
    })
}

/// Translates an expression for the library croner.
pub(super) fn translate_croner(text: &str) -> Result<Translation, TranslationError> {
    let library =
        LibraryRules { forms: SYNTAX_REJECTING_STEP_WITHOUT_END, large_steps: false, ..LENIENT };
    // With a `+` before the weekday, a date must match both the day of the month and the weekday.
    let (before, weekday) = text.rsplit_once(' ').unwrap_or(("", text));
    let both = weekday.starts_with('+');
    // Read `sun` as 7 if it ends a range of weekdays.
    let weekday = weekday
        .trim_start_matches('+')
        .to_ascii_lowercase()
        .replace("sun-sun", "7-7")
        .replace("-sun", "-7");
    let plain = format!("{before} {weekday}");
    let (mut fields, day, weekday) = library.read(plain.trim())?;
    // A list counts as a wildcard if its first item is `*`.
    let is_open = |text: &str| text.starts_with("*,") || is_wildcard(text);
    fields.both = both || is_open(&day) || is_open(&weekday);
    let times = [&fields.seconds, &fields.minutes, &fields.hours];
    let is_fixed = |field: &Field| field.numbers.count_ones() == 1 && !field.text.contains('/');
    let clock = if times.into_iter().all(is_fixed) {
        (SkippedTimePolicy::Shift, RepeatedTimePolicy::First)
    } else {
        (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both)
    };
    fields.to_translation(clock)
}

/// Translates an expression for the library node-cron.
pub(super) fn translate_node_cron(
    text: &str,
    context: &Context<'_>,
) -> Result<Translation, TranslationError> {
    let library = LibraryRules {
        forms: SyntaxRules { reversed: ReversedRange::Round, ..SYNTAX_REJECTING_STEP_WITHOUT_END },
        ..LENIENT
    };
    let (fields, ..) = library.read(text)?;
    // If a local time occurs twice, node-cron picks the later instant in zones east of Greenwich.
    // This happens because node-cron looks up the UTC offset as if the local time were UTC.
    let fold = context
        .zones
        .zone(context.zone)
        .and_then(|zone| next_backward_clock_change(&zone, context.now));
    let fold = if fold.is_some_and(|fold| fold.after >= 0) {
        RepeatedTimePolicy::Second
    } else {
        RepeatedTimePolicy::First
    };
    fields.to_translation((SkippedTimePolicy::Skip, fold))
}
