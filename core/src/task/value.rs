//! Parses the values of policies from text, and formats them as text.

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
    /// An http or https URL.
    Url(&'a mut Option<String>),
}

const PRIORITIES: RangeInclusive<i8> = -100..=100;
const NONE_KEYWORD: &str = "none";

impl PolicyValue<'_> {
    pub(super) fn value_kind(&self) -> PolicyValueKind {
        match self {
            PolicyValue::Flag(_) => PolicyValueKind::Flag,
            PolicyValue::Number(..)
            | PolicyValue::Workers(_)
            | PolicyValue::Priority(_)
            | PolicyValue::Factor(_) => PolicyValueKind::Number,
            PolicyValue::Overlap(_) => PolicyValueKind::Word(keywords_with_help::<OverlapPolicy>()),
            PolicyValue::Delivery(_) => {
                PolicyValueKind::Word(keywords_with_help::<DeliveryGuarantee>())
            }
            PolicyValue::Labels(_) => PolicyValueKind::Map,
            PolicyValue::Notify(_) | PolicyValue::Tasks(_) => PolicyValueKind::List,
            _ => PolicyValueKind::Text,
        }
    }

    /// Formats the value. A list gives one string per item. The result is empty if the value is not
    /// set.
    pub(super) fn format(self) -> Vec<String> {
        let text = match self {
            PolicyValue::Duration(ms) => format_duration(*ms),
            PolicyValue::Limit(limit) => {
                limit.map_or_else(|| NONE_KEYWORD.to_owned(), format_duration)
            }
            PolicyValue::Number(number, _) => number.to_string(),
            PolicyValue::Flag(flag) => return flag.then(|| flag.to_string()).into_iter().collect(),
            PolicyValue::Workers(count) => return count.iter().map(u32::to_string).collect(),
            PolicyValue::Priority(priority) => priority.to_string(),
            PolicyValue::Factor(percent) => (f64::from(*percent) / 100.0).to_string(),
            PolicyValue::Missed(MissedRunPolicy::Skip) => "skip".to_owned(),
            PolicyValue::Missed(MissedRunPolicy::Latest) => "latest".to_owned(),
            PolicyValue::Missed(MissedRunPolicy::All { max }) => format!("all:{max}"),
            PolicyValue::Overlap(overlap) => to_keyword(*overlap).to_owned(),
            PolicyValue::Delivery(delivery) => {
                return delivery.iter().map(|value| to_keyword(*value).to_owned()).collect();
            }
            PolicyValue::Lease(lease) => {
                return lease.iter().copied().map(format_duration).collect();
            }
            PolicyValue::Rate(rate) => return rate.iter().map(Rate::to_string).collect(),
            PolicyValue::Group(Some(group)) if group.limit == ConcurrencyGroup::UNLIMITED => {
                group.name.clone()
            }
            PolicyValue::Group(group) => {
                return group
                    .iter()
                    .map(|group| format!("{}:{}", group.name, group.limit))
                    .collect();
            }
            PolicyValue::Labels(labels) => {
                return format_pairs(labels);
            }
            PolicyValue::Notify(list) => return list.iter().map(ToString::to_string).collect(),
            PolicyValue::Tasks(names) => return names.clone(),
            PolicyValue::Url(url) => return url.iter().cloned().collect(),
        };
        vec![text]
    }

    /// Parses `text` and stores the value. If the policy is a list, the value is appended.
    ///
    /// # Errors
    /// The error describes what is wrong with the text.
    pub(super) fn parse(self, text: &str) -> Result<(), String> {
        let not = |expected: &str| format!("{:?} is not {expected}", truncate_for_message(text));
        let duration = || parse_duration(text).ok().filter(|ms| *ms <= DURATION_MS_MAX);
        match self {
            PolicyValue::Duration(ms) => {
                *ms = duration().ok_or_else(|| not("a duration of at most ten years"))?
            }
            PolicyValue::Limit(limit) if text == NONE_KEYWORD => *limit = None,
            PolicyValue::Limit(limit) => {
                let ms = duration().filter(|ms| *ms > 0);
                *limit = Some(ms.ok_or_else(|| not("a duration above 0, or none"))?);
            }
            PolicyValue::Number(number, range) => *number = parse_in_range(text, &range)?,
            PolicyValue::Flag(flag) => *flag = text.parse().map_err(|_| not("true or false"))?,
            PolicyValue::Workers(count) => {
                *count = Some(parse_in_range(text, &(1..=CHILDREN_MAX as u32))?)
            }
            PolicyValue::Priority(priority) => *priority = parse_in_range(text, &PRIORITIES)?,
            PolicyValue::Factor(percent) => match text.parse::<f64>() {
                // Store the factor as a percentage, for example 1.25 as 125. For factors from 1 to
                // 100, this keeps two decimal places exactly.
                Ok(factor) if (1.0..=100.0).contains(&factor) => {
                    *percent = (factor * 100.0).round() as u32
                }
                _ => return Err(not("a number from 1 to 100")),
            },
            PolicyValue::Missed(missed) => {
                let max = text.strip_prefix("all:").and_then(|max| max.trim().parse().ok());
                *missed = match (text, max) {
                    ("skip", _) => MissedRunPolicy::Skip,
                    ("latest", _) => MissedRunPolicy::Latest,
                    (_, Some(max)) if (1..=CATCH_UP_MAX).contains(&max) => {
                        MissedRunPolicy::All { max }
                    }
                    _ => {
                        return Err(not(&format!(
                            "skip, latest, or all:N with N from 1 to {CATCH_UP_MAX}"
                        )));
                    }
                };
            }
            PolicyValue::Overlap(overlap) => *overlap = parse_keyword(text)?,
            PolicyValue::Delivery(delivery) => *delivery = Some(parse_keyword(text)?),
            PolicyValue::Lease(lease) => {
                let ms =
                    duration().filter(|ms| (lease::SESSION_LEASE_MS..=lease::MAX_MS).contains(ms));
                *lease = Some(ms.ok_or_else(|| not("a duration from 10s to 1d"))?);
            }
            PolicyValue::Rate(rate) => {
                *rate = Some(
                    Rate::parse(text)
                        .ok_or_else(|| not("a number of starts per duration of at most 31d"))?,
                );
            }
            PolicyValue::Group(group) if is_valid_name(text) && !text.contains([':', ',']) => {
                let name = text.to_owned();
                let limit = ConcurrencyGroup::UNLIMITED;
                *group = Some(ConcurrencyGroup { name, limit });
            }
            PolicyValue::Group(group) => {
                let invalid =
                    || not(&format!("NAME:LIMIT with a limit from 1 to {GROUP_LIMIT_MAX}"));
                let (name, limit) = text
                    .rsplit_once(':')
                    .filter(|(name, _)| is_valid_name(name))
                    .ok_or_else(invalid)?;
                let limit =
                    parse_in_range(limit.trim(), &(1..=GROUP_LIMIT_MAX)).map_err(|_| invalid())?;
                *group = Some(ConcurrencyGroup { name: name.to_owned(), limit });
            }
            PolicyValue::Labels(labels) => {
                let (label, value) = text.split_once('=').ok_or_else(|| not("KEY=VALUE"))?;
                if !is_valid_name(label) || !value.is_empty() && !is_valid_name(value) {
                    return Err(not("KEY=VALUE with names of at most 256 bytes"));
                }
                if labels.insert(label.to_owned(), value.to_owned()).is_some() {
                    return Err(format!(
                        "{:?} has a label that is given twice",
                        truncate_for_message(text)
                    ));
                }
                if labels.len() > LABELS_MAX {
                    return Err(format!("more than {LABELS_MAX} labels are given"));
                }
            }
            PolicyValue::Url(url) if is_http_url(text) && text.len() <= NOTIFY_URL_BYTES_MAX => {
                *url = Some(text.to_owned())
            }
            PolicyValue::Url(_) => {
                return Err(not(&format!(
                    "an http or https address of at most {NOTIFY_URL_BYTES_MAX} bytes"
                )));
            }
            PolicyValue::Tasks(names) => {
                for name in text.split(',').map(str::trim) {
                    if !is_valid_name(name) || name.parse::<u64>().is_ok() {
                        return Err(not("a list of names of tasks; ids are not accepted"));
                    }
                    if !names.iter().any(|known| known == name) {
                        names.push(name.to_owned());
                    }
                    if names.len() > NEEDS_MAX {
                        return Err(format!("too many tasks are given, at most {NEEDS_MAX}"));
                    }
                }
            }
            PolicyValue::Notify(list) => {
                list.push(text.parse()?);
                if list.len() > RECEIVERS_MAX {
                    return Err(format!(
                        "{} given, at most {RECEIVERS_MAX}; a mailing list reaches more",
                        list.len()
                    ));
                }
            }
        }
        Ok(())
    }
}

fn parse_in_range<T: FromStr + PartialOrd + std::fmt::Display>(
    text: &str,
    range: &RangeInclusive<T>,
) -> Result<T, String> {
    let number = text.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| {
        let from = range.start();
        let to = range.end();
        format!("{:?} is not a whole number from {from} to {to}", truncate_for_message(text))
    })
}

/// A value that is one of a few words.
trait Keyword: Copy + PartialEq + 'static {
    /// All values, each with its word and its meaning.
    const ALL: &'static [(Self, &'static str, &'static str)];
}

impl Keyword for OverlapPolicy {
    const ALL: &'static [(Self, &'static str, &'static str)] = &[
        (OverlapPolicy::Allow, "allow", "Both run"),
        (OverlapPolicy::Skip, "skip", "The new one is skipped"),
        (OverlapPolicy::QueueOne, "queue-one", "One waits, further ones are skipped"),
        (OverlapPolicy::QueueAll, "queue-all", "All wait, in order"),
        (OverlapPolicy::Replace, "replace", "The running one is cancelled, the new one follows it"),
    ];
}

impl Keyword for DeliveryGuarantee {
    const ALL: &'static [(Self, &'static str, &'static str)] = &[
        (
            DeliveryGuarantee::AtLeastOnce,
            "at-least-once",
            "Try again: two starts are better than none",
        ),
        (DeliveryGuarantee::AtMostOnce, "at-most-once", "Never start twice"),
    ];
}

fn keywords_with_help<T: Keyword>() -> Vec<(&'static str, &'static str)> {
    T::ALL.iter().map(|(_, word, meaning)| (*word, *meaning)).collect()
}

fn to_keyword<T: Keyword>(value: T) -> &'static str {
    T::ALL.iter().find(|row| row.0 == value).map_or("", |row| row.1)
}

fn parse_keyword<T: Keyword>(text: &str) -> Result<T, String> {
    T::ALL.iter().find(|row| row.1 == text).map(|row| row.0).ok_or_else(|| {
        let known: Vec<&str> = T::ALL.iter().map(|row| row.1).collect();
        format!("{:?} is not one of {}", truncate_for_message(text), known.join(", "))
    })
}
