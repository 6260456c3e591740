//! Cron dialects of the JavaScript libraries cron-parser, cron, croner and node-cron.
//!
//! A *gap* is the local times that are skipped when the clock is set forward, and a *fold* is those
//! that occur twice when it is set back.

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
    syntax: SyntaxRules,
    /// Whether `L`, `5L` and `1#1` are understood.
    last_and_nth: bool,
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
    syntax: NATIVE_SYNTAX,
    last_and_nth: true,
    workdays: true,
    repeats: true,
    large_steps: true,
};

const SYNTAX_REJECTING_STEP_WITHOUT_END: SyntaxRules =
    SyntaxRules { step_without_end: StepWithoutEndRule::Rejected, ..NATIVE_SYNTAX };

/// The fields of an expression, with the original text of its two day fields.
struct ParsedExpression {
    fields: Fields,
    day: String,
    weekday: String,
}

impl LibraryRules {
    /// Parses five fields, or six fields that start with the seconds.
    fn parse(&self, text: &str) -> Result<ParsedExpression, TranslationError> {
        let text = expand_cron_macro(text);
        let with_second = match text.split_ascii_whitespace().count() {
            5 => format!("0 {text}"),
            _ => text.to_owned(),
        };

        let texts = split_fields::<6>(&with_second)?;
        let fields = Fields::parse(texts, &WEEKDAY_WILDCARD_INCLUDES_7, |spec, list| {
            self.parse_field(spec, list)
        })?;

        let [.., day, _month, weekday] = texts;
        Ok(ParsedExpression { fields, day: day.to_owned(), weekday: weekday.to_owned() })
    }

    /// Parses a comma-separated list, and rejects the forms that the library does not accept.
    fn parse_field(&self, spec: &FieldSpec, text: &str) -> Result<Field, TranslationError> {
        // Sunday is both 0 and 7, but counts once.
        let value_count = match *spec {
            WEEKDAY_WILDCARD_INCLUDES_7 => 7,
            _ => u32::from(spec.end - spec.min) + 1,
        };

        let mut field = Field::default();
        for item in text.split(',') {
            let step = item.split_once('/').and_then(|(_, step)| step.parse::<u32>().ok());
            if !self.large_steps && step.is_some_and(|step| step > value_count) {
                return Err(spec.invalid_value_error(item));
            }

            let values = match self.parse_special_day(spec, item)? {
                Some(special) => Field::from_special_item(special),
                None => spec.parse_field(item, self.syntax)?,
            };

            let is_repeated = (field.numbers & values.numbers) != 0;
            if is_repeated && !self.repeats {
                let message =
                    format!("{} {text:?} names a value twice, which it refuses", spec.name);
                return Err(TranslationError::Refused(message));
            }
            field.add(values);
        }
        Ok(field)
    }

    /// Parses a special day such as `L`, `15W` or `1#2`. Returns `None` for any other item.
    fn parse_special_day(
        &self,
        spec: &FieldSpec,
        item: &str,
    ) -> Result<Option<String>, TranslationError> {
        let upper = item.to_ascii_uppercase();

        if *spec == MONTH_DAY {
            if (self.last_and_nth && upper == "L") || (self.workdays && upper == "LW") {
                return Ok(Some(upper));
            }

            if self.workdays && upper.ends_with('W') {
                let day = spec.parse_number(upper.trim_end_matches('W'))?;
                return Ok(Some(format!("{day}W")));
            }
        }

        if *spec == WEEKDAY_WILDCARD_INCLUDES_7 && self.last_and_nth {
            if let Some(weekday) = upper.strip_suffix('L')
                && !weekday.is_empty()
            {
                let weekday = spec.parse_number(weekday)? % 7;
                return Ok(Some(format!("{weekday}L")));
            }

            if let Some((weekday, nth)) = upper.split_once('#') {
                let weekday = spec.parse_number(weekday)? % 7;
                let nth = spec.parse_nth(nth, item)?;
                return Ok(Some(format!("{weekday}#{nth}")));
            }
        }

        Ok(None)
    }
}

/// Translates an expression that was written for the JavaScript library cron-parser.
pub(super) fn translate_cron_parser(text: &str) -> Result<Translation, TranslationError> {
    let library = LibraryRules { workdays: false, repeats: false, ..LENIENT };
    let ParsedExpression { mut fields, day, weekday } = library.parse(text)?;
    if weekday.contains('#') && weekday.contains([',', '-', '/', 'L']) {
        let message = format!("weekday {weekday:?}: `#` stands alone there");
        return Err(TranslationError::Refused(message));
    }

    fields.needs_day_and_weekday = is_wildcard(&day) || is_wildcard(&weekday);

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
    let library = LibraryRules { last_and_nth: false, workdays: false, ..LENIENT };
    let mut fields = library.parse(text)?.fields;
    fields.needs_day_and_weekday = fields.days.numbers == MONTH_DAY.wildcard_bits()
        || fields.weekdays.numbers == WEEKDAY.wildcard_bits();

    // When the clock is set back, some local times occur twice. This library runs the job both
    // times only if the job is also scheduled in the following hour.
    let fold = if runs_in_hour_after_fold(&fields, context) {
        RepeatedTimePolicy::Both
    } else {
        RepeatedTimePolicy::First
    };
    let translation = fields.to_translation((SkippedTimePolicy::Shift, fold))?;

    let first_second = i64::from(fields.seconds.numbers.trailing_zeros());
    let search = match first_second {
        0 => SearchBehavior::Fixed,
        second => SearchBehavior::SecondsAfterGap(second),
    };
    Ok(Translation { search, ..translation })
}

/// Whether the job is scheduled in the hour that follows the next repeated local times. That hour
/// can be on the next day.
fn runs_in_hour_after_fold(fields: &Fields, context: &Context<'_>) -> bool {
    let Some(zone) = context.zones.zone(context.zone) else { return false };
    let Some(fold) = next_backward_clock_change(&zone, context.now) else { return false };

    let fold_end = from_unix_seconds(fold.at + fold.before - fold.after);
    let local = clock::to_local_time(&zone, fold_end);
    let is_same_day = local.hour() != 0;
    fields.hours.contains(local.hour()) && (is_same_day || fields.runs_on_day(local.date()))
}

/// Translates an expression for the library croner.
pub(super) fn translate_croner(text: &str) -> Result<Translation, TranslationError> {
    let library =
        LibraryRules { syntax: SYNTAX_REJECTING_STEP_WITHOUT_END, large_steps: false, ..LENIENT };

    // With a `+` before the weekday, a date must match both the day of the month and the weekday.
    let (other_fields, last_field) = text.rsplit_once(' ').unwrap_or(("", text));
    let has_plus = last_field.starts_with('+');

    // Read `sun` as 7 if it ends a range of weekdays.
    let last_field = last_field
        .trim_start_matches('+')
        .to_ascii_lowercase()
        .replace("sun-sun", "7-7")
        .replace("-sun", "-7");
    let plain_text = format!("{other_fields} {last_field}");
    let ParsedExpression { mut fields, day, weekday } = library.parse(plain_text.trim())?;

    // A list counts as a wildcard if its first item is `*`.
    let counts_as_wildcard = |list: &str| list.starts_with("*,") || is_wildcard(list);
    fields.needs_day_and_weekday =
        has_plus || counts_as_wildcard(&day) || counts_as_wildcard(&weekday);

    let time_fields = [&fields.seconds, &fields.minutes, &fields.hours];
    let is_fixed = |field: &Field| field.numbers.count_ones() == 1 && !field.text.contains('/');
    let dst = if time_fields.into_iter().all(is_fixed) {
        (SkippedTimePolicy::Shift, RepeatedTimePolicy::First)
    } else {
        (SkippedTimePolicy::Skip, RepeatedTimePolicy::Both)
    };
    fields.to_translation(dst)
}

/// Translates an expression for the library node-cron.
pub(super) fn translate_node_cron(
    text: &str,
    context: &Context<'_>,
) -> Result<Translation, TranslationError> {
    let syntax =
        SyntaxRules { reversed: ReversedRange::Wrapping, ..SYNTAX_REJECTING_STEP_WITHOUT_END };
    let library = LibraryRules { syntax, ..LENIENT };
    let fields = library.parse(text)?.fields;

    // If a local time occurs twice, node-cron picks the later instant in zones east of Greenwich.
    // This happens because node-cron looks up the UTC offset as if the local time were UTC.
    let zone = context.zones.zone(context.zone);
    let change = zone.and_then(|zone| next_backward_clock_change(&zone, context.now));
    let is_east_of_greenwich = change.is_some_and(|change| change.after >= 0);
    let fold =
        if is_east_of_greenwich { RepeatedTimePolicy::Second } else { RepeatedTimePolicy::First };
    fields.to_translation((SkippedTimePolicy::Skip, fold))
}
