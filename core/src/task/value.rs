//! Parses the values of policies from text, and formats them as text.
//!
//! A `PolicyValue` is a mutable reference to one field of a `Policy`, tagged with the syntax of
//! that field. Each row of `POLICIES` returns one, so the same row serves to read and to write its
//! field.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::{
    ConcurrencyGroup, DeliveryGuarantee, MissedRunPolicy, NotifyRule, OverlapPolicy,
    PolicyValueKind,
};
use crate::limits::{
    CATCH_UP_MAX, CHILDREN_MAX, DURATION_MS_MAX, GROUP_LIMIT_MAX, LABELS_MAX, NEEDS_MAX,
    NOTIFY_URL_BYTES_MAX, RECEIVERS_MAX,
};
use crate::run::rate::Rate;
use crate::schedule::{format_duration, parse_duration};
use crate::text::{format_pairs, is_http_url, is_valid_name, truncate_for_message};
use crate::workers::lease;

/// The value of a policy, with its type and range.
pub(super) enum PolicyValue<'a> {
    /// A duration.
    Duration(&'a mut u64),
    /// A duration above 0, or `none`.
    Limit(&'a mut Option<u64>),
    /// A whole number in a range.
    Number(&'a mut u32, RangeInclusive<u32>),
    /// True or false. False is treated as not set. A flag therefore has no built-in default, and
    /// the cluster's settings cannot give it a default either.
    Flag(&'a mut bool),
    /// A number of workers.
    Workers(&'a mut Option<u32>),
    /// A number of runs at once.
    Runs(&'a mut Option<u32>),
    /// A priority.
    Priority(&'a mut i8),
    /// A factor, stored in hundredths.
    Factor(&'a mut u32),
    Missed(&'a mut MissedRunPolicy),
    Overlap(&'a mut OverlapPolicy),
    Delivery(&'a mut Option<DeliveryGuarantee>),
    /// A duration that is valid for a lease.
    Lease(&'a mut Option<u64>),
    Group(&'a mut Option<ConcurrencyGroup>),
    Rate(&'a mut Option<Rate>),
    Labels(&'a mut BTreeMap<String, String>),
    Notify(&'a mut Vec<NotifyRule>),
    /// Task names. One string may contain several names, separated by commas.
    Tasks(&'a mut Vec<String>),
    /// Names of tokens and people.
    Names(&'a mut Vec<String>),
    /// An http or https URL.
    Url(&'a mut Option<String>),
}

/// The priorities that a task may have.
const PRIORITIES: RangeInclusive<i8> = -100..=100;

/// The text for a limit that is not set.
const NONE_KEYWORD: &str = "none";

impl PolicyValue<'_> {
    /// Returns the type that the value has in a task document.
    pub(super) fn value_kind(&self) -> PolicyValueKind {
        match self {
            PolicyValue::Flag(_) => PolicyValueKind::Flag,
            PolicyValue::Number(..)
            | PolicyValue::Workers(_)
            | PolicyValue::Runs(_)
            | PolicyValue::Priority(_)
            | PolicyValue::Factor(_) => PolicyValueKind::Number,
            PolicyValue::Overlap(_) => PolicyValueKind::Word(keywords_with_help::<OverlapPolicy>()),
            PolicyValue::Delivery(_) => {
                PolicyValueKind::Word(keywords_with_help::<DeliveryGuarantee>())
            }
            PolicyValue::Labels(_) => PolicyValueKind::Map,
            PolicyValue::Notify(_) | PolicyValue::Tasks(_) | PolicyValue::Names(_) => {
                PolicyValueKind::List
            }
            _ => PolicyValueKind::Text,
        }
    }

    /// Formats the value. A list gives one string per item. The result is empty if the value is not
    /// set.
    pub(super) fn format(self) -> Vec<String> {
        match self {
            PolicyValue::Duration(ms) => vec![format_duration(*ms)],
            PolicyValue::Limit(Some(ms)) => vec![format_duration(*ms)],
            PolicyValue::Limit(None) => vec![NONE_KEYWORD.to_owned()],
            PolicyValue::Number(number, _) => vec![number.to_string()],
            PolicyValue::Flag(true) => vec!["true".to_owned()],
            PolicyValue::Flag(false) => Vec::new(),
            PolicyValue::Workers(count) | PolicyValue::Runs(count) => {
                count.iter().map(u32::to_string).collect()
            }
            PolicyValue::Priority(priority) => vec![priority.to_string()],
            PolicyValue::Factor(percent) => vec![(f64::from(*percent) / 100.0).to_string()],
            PolicyValue::Missed(MissedRunPolicy::Skip) => vec!["skip".to_owned()],
            PolicyValue::Missed(MissedRunPolicy::Latest) => vec!["latest".to_owned()],
            PolicyValue::Missed(MissedRunPolicy::All { max }) => vec![format!("all:{max}")],
            PolicyValue::Overlap(overlap) => vec![to_keyword(*overlap).to_owned()],
            PolicyValue::Delivery(Some(delivery)) => vec![to_keyword(*delivery).to_owned()],
            PolicyValue::Delivery(None) => Vec::new(),
            PolicyValue::Lease(lease) => lease.iter().copied().map(format_duration).collect(),
            PolicyValue::Rate(rate) => rate.iter().map(Rate::to_string).collect(),
            PolicyValue::Group(group) => group.iter().map(format_group).collect(),
            PolicyValue::Labels(labels) => format_pairs(labels),
            PolicyValue::Notify(rules) => rules.iter().map(ToString::to_string).collect(),
            PolicyValue::Tasks(names) | PolicyValue::Names(names) => names.clone(),
            PolicyValue::Url(url) => url.iter().cloned().collect(),
        }
    }

    /// Parses `text` and stores the value. If the policy is a list, the value is appended.
    ///
    /// # Errors
    /// The error describes what is wrong with the text.
    pub(super) fn parse_and_store(self, text: &str) -> Result<(), String> {
        match self {
            PolicyValue::Duration(ms) => {
                *ms = parse_duration_in_range(text, 0..=DURATION_MS_MAX)
                    .ok_or_else(|| mismatch(text, "a duration of at most ten years"))?;
            }
            PolicyValue::Limit(limit) => *limit = parse_limit(text)?,
            PolicyValue::Number(number, range) => *number = parse_in_range(text, &range)?,
            PolicyValue::Flag(flag) => {
                *flag = text.parse().map_err(|_| mismatch(text, "true or false"))?;
            }
            PolicyValue::Workers(count) => {
                let range = 1..=CHILDREN_MAX as u32;
                *count = Some(parse_in_range(text, &range)?);
            }
            PolicyValue::Runs(count) => {
                *count = Some(parse_in_range(text, &(1..=GROUP_LIMIT_MAX))?)
            }
            PolicyValue::Priority(priority) => *priority = parse_in_range(text, &PRIORITIES)?,
            PolicyValue::Factor(percent) => *percent = parse_factor_as_percent(text)?,
            PolicyValue::Missed(missed) => *missed = parse_missed_policy(text)?,
            PolicyValue::Overlap(overlap) => *overlap = parse_keyword(text)?,
            PolicyValue::Delivery(delivery) => *delivery = Some(parse_keyword(text)?),
            PolicyValue::Lease(lease) => *lease = Some(parse_lease(text)?),
            PolicyValue::Rate(rate) => *rate = Some(parse_rate(text)?),
            PolicyValue::Group(group) => *group = Some(parse_group(text)?),
            PolicyValue::Labels(labels) => add_label(labels, text)?,
            PolicyValue::Url(url) => *url = Some(parse_url(text)?),
            PolicyValue::Tasks(names) => add_task_names(names, text)?,
            PolicyValue::Names(names) => add_caller_names(names, text)?,
            PolicyValue::Notify(rules) => add_notify_rule(rules, text)?,
        }
        Ok(())
    }
}

/// Formats a group as `NAME:LIMIT`, or as `NAME` if it has no concurrency limit.
fn format_group(group: &ConcurrencyGroup) -> String {
    if group.limit == ConcurrencyGroup::UNLIMITED {
        group.name.clone()
    } else {
        format!("{}:{}", group.name, group.limit)
    }
}

/// Returns the error message for a text that does not have the expected form.
fn mismatch(text: &str, expected: &str) -> String {
    format!("{:?} is not {expected}", truncate_for_message(text))
}

fn parse_in_range<T: FromStr + PartialOrd + std::fmt::Display>(
    text: &str,
    range: &RangeInclusive<T>,
) -> Result<T, String> {
    let number = text.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| {
        let expected = format!("a whole number from {} to {}", range.start(), range.end());
        mismatch(text, &expected)
    })
}

fn parse_duration_in_range(text: &str, range_ms: RangeInclusive<u64>) -> Option<u64> {
    parse_duration(text).ok().filter(|ms| range_ms.contains(ms))
}

/// Parses a duration above 0, or the keyword `none`.
fn parse_limit(text: &str) -> Result<Option<u64>, String> {
    if text == NONE_KEYWORD {
        return Ok(None);
    }

    let ms = parse_duration_in_range(text, 1..=DURATION_MS_MAX)
        .ok_or_else(|| mismatch(text, "a duration above 0, or none"))?;
    Ok(Some(ms))
}

/// Parses a factor into a percentage, for example 1.25 into 125. For factors from 1 to 100, this
/// keeps two decimal places exactly.
fn parse_factor_as_percent(text: &str) -> Result<u32, String> {
    match text.parse::<f64>() {
        Ok(factor) if (1.0..=100.0).contains(&factor) => Ok((factor * 100.0).round() as u32),
        _ => Err(mismatch(text, "a number from 1 to 100")),
    }
}

/// Parses `skip`, `latest` or `all:N`.
fn parse_missed_policy(text: &str) -> Result<MissedRunPolicy, String> {
    if text == "skip" {
        return Ok(MissedRunPolicy::Skip);
    }
    if text == "latest" {
        return Ok(MissedRunPolicy::Latest);
    }
    if let Some(number) = text.strip_prefix("all:")
        && let Ok(max) = number.trim().parse::<u32>()
        && (1..=CATCH_UP_MAX).contains(&max)
    {
        return Ok(MissedRunPolicy::All { max });
    }

    let expected = format!("skip, latest, or all:N with N from 1 to {CATCH_UP_MAX}");
    Err(mismatch(text, &expected))
}

fn parse_lease(text: &str) -> Result<u64, String> {
    parse_duration_in_range(text, lease::SESSION_LEASE_MS..=lease::MAX_MS)
        .ok_or_else(|| mismatch(text, "a duration from 10s to 1d"))
}

fn parse_rate(text: &str) -> Result<Rate, String> {
    let expected = "a number of starts per duration of at most 31d";
    Rate::parse(text).ok_or_else(|| mismatch(text, expected))
}

/// Parses `NAME:LIMIT`, or `NAME` for a group without a concurrency limit.
fn parse_group(text: &str) -> Result<ConcurrencyGroup, String> {
    if is_valid_name(text) && !text.contains([':', ',']) {
        return Ok(ConcurrencyGroup { name: text.to_owned(), limit: ConcurrencyGroup::UNLIMITED });
    }
    if let Some((name, limit)) = text.rsplit_once(':')
        && is_valid_name(name)
        && let Ok(limit) = parse_in_range(limit.trim(), &(1..=GROUP_LIMIT_MAX))
    {
        return Ok(ConcurrencyGroup { name: name.to_owned(), limit });
    }

    let expected = format!("NAME:LIMIT with a limit from 1 to {GROUP_LIMIT_MAX}");
    Err(mismatch(text, &expected))
}

/// Parses `KEY=VALUE` and adds it to `labels`. The value may be empty.
fn add_label(labels: &mut BTreeMap<String, String>, text: &str) -> Result<(), String> {
    let (label, value) = text.split_once('=').ok_or_else(|| mismatch(text, "KEY=VALUE"))?;
    let is_valid_value = value.is_empty() || is_valid_name(value);
    if !is_valid_name(label) || !is_valid_value {
        return Err(mismatch(text, "KEY=VALUE with names of at most 256 bytes"));
    }

    let previous = labels.insert(label.to_owned(), value.to_owned());
    if previous.is_some() {
        return Err(format!("{:?} has a label that is given twice", truncate_for_message(text)));
    }
    if labels.len() > LABELS_MAX {
        return Err(format!("more than {LABELS_MAX} labels are given"));
    }
    Ok(())
}

fn parse_url(text: &str) -> Result<String, String> {
    if !is_http_url(text) || text.len() > NOTIFY_URL_BYTES_MAX {
        let expected = format!("an http or https address of at most {NOTIFY_URL_BYTES_MAX} bytes");
        return Err(mismatch(text, &expected));
    }
    Ok(text.to_owned())
}

/// Parses a comma-separated list of task names, and appends the names that are new to `names`.
fn add_task_names(names: &mut Vec<String>, text: &str) -> Result<(), String> {
    for name in text.split(',').map(str::trim) {
        if !is_valid_name(name) || name.parse::<u64>().is_ok() {
            return Err(mismatch(text, "a list of names of tasks; ids are not accepted"));
        }

        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
        if names.len() > NEEDS_MAX {
            return Err(format!("too many tasks are given, at most {NEEDS_MAX}"));
        }
    }
    Ok(())
}

/// Parses a comma-separated list of callers, and appends the names that are new to `names`.
fn add_caller_names(names: &mut Vec<String>, text: &str) -> Result<(), String> {
    /// The status of the task holds them all.
    const NAMES_MAX: usize = 32;

    for name in text.split(',').map(str::trim) {
        if !is_valid_name(name) {
            return Err(mismatch(text, "a list of names of tokens or people"));
        }

        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
        if names.len() > NAMES_MAX {
            return Err(format!("too many names are given, at most {NAMES_MAX}"));
        }
    }
    Ok(())
}

/// Parses an item of the policy `notify` and appends it to `rules`.
fn add_notify_rule(rules: &mut Vec<NotifyRule>, text: &str) -> Result<(), String> {
    rules.push(text.parse()?);

    let count = rules.len();
    if count > RECEIVERS_MAX {
        return Err(format!("{count} given, at most {RECEIVERS_MAX}; a mailing list reaches more"));
    }
    Ok(())
}

/// A value that is one of a few words.
trait Keyword: Copy + PartialEq + 'static {
    /// All values.
    const ALL: &'static [Choice<Self>];
}

/// A value of a [`Keyword`] type, with its word and the meaning that help texts show.
struct Choice<T> {
    value: T,
    word: &'static str,
    meaning: &'static str,
}

impl Keyword for OverlapPolicy {
    const ALL: &'static [Choice<Self>] = &[
        Choice { value: Self::Allow, word: "allow", meaning: "Both run" },
        Choice { value: Self::Skip, word: "skip", meaning: "The new one is skipped" },
        Choice {
            value: Self::QueueOne,
            word: "queue-one",
            meaning: "One waits, further ones are skipped",
        },
        Choice { value: Self::QueueAll, word: "queue-all", meaning: "All wait, in order" },
        Choice {
            value: Self::Replace,
            word: "replace",
            meaning: "The running one is cancelled, the new one follows it",
        },
    ];
}

impl Keyword for DeliveryGuarantee {
    const ALL: &'static [Choice<Self>] = &[
        Choice {
            value: Self::AtLeastOnce,
            word: "at-least-once",
            meaning: "Try again: two starts are better than none",
        },
        Choice { value: Self::AtMostOnce, word: "at-most-once", meaning: "Never start twice" },
    ];
}

fn keywords_with_help<T: Keyword>() -> Vec<(&'static str, &'static str)> {
    T::ALL.iter().map(|choice| (choice.word, choice.meaning)).collect()
}

fn to_keyword<T: Keyword>(value: T) -> &'static str {
    T::ALL.iter().find(|choice| choice.value == value).map_or("", |choice| choice.word)
}

fn parse_keyword<T: Keyword>(text: &str) -> Result<T, String> {
    if let Some(choice) = T::ALL.iter().find(|choice| choice.word == text) {
        return Ok(choice.value);
    }

    let words: Vec<&str> = T::ALL.iter().map(|choice| choice.word).collect();
    let expected = format!("one of {}", words.join(", "));
    Err(mismatch(text, &expected))
}
