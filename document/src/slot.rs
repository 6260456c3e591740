//! Converts between an action's struct members and the fields of a task document.
//!
//! A field's *slot* is the struct member that stores its value, such as `body` of an HTTP action
//! for `action.body`. The table in [`mod@crate::field`] gives each slot as an [`ActionFieldRef`],
//! whose variant says what kind of value it holds. All fields of the same kind share one parser and
//! one writer.

use sched_core::Rejection;
use sched_core::schedule::parse_duration;
use sched_core::text::truncate_for_message;
use sched_proto::action::{Header, PullPolicy, Volume};

use crate::document::Document;
use crate::field::{ActionFieldRef, name};
use crate::secret;

impl ActionFieldRef<'_> {
    /// Parses the document's field `name`, and stores the value in the action field that `self`
    /// refers to.
    pub(crate) fn read(self, document: &Document, name: &str) -> Result<(), Rejection> {
        let text = document.text(name);
        let items = document.list(name);
        let invalid = |message| Rejection::invalid(name, message);

        match self {
            ActionFieldRef::Text(value) => text.unwrap_or_default().clone_into(value),
            ActionFieldRef::Optional(value) => *value = text.map(str::to_owned),
            ActionFieldRef::Texts(value) => items.clone_into(value),
            ActionFieldRef::Map(value) => *value = document.parse_key_value_field(name)?,
            ActionFieldRef::Content(value) => *value = document.field_bytes(name).into(),
            ActionFieldRef::Flag(value) => *value = document.has(name),
            ActionFieldRef::Count(value) => *value = document.numbers(name)?.pop(),
            ActionFieldRef::Codes(value) => *value = document.numbers(name)?,
            ActionFieldRef::Statuses(value) => *value = document.numbers(name)?,
            ActionFieldRef::Duration(value) => *value = document.duration(name)?,
            ActionFieldRef::Seconds(value) => *value = document.read(name, parse_whole_seconds)?,
            ActionFieldRef::Size(value) => *value = document.read(name, parse_size)?,
            ActionFieldRef::Cpus(value) => *value = document.read(name, parse_millicpus)?,
            ActionFieldRef::Secret(value) => {
                *value = text.map(|text| secret::read(name, text)).transpose()?
            }
            ActionFieldRef::Secrets(value) => {
                for (key, text) in document.parse_key_value_field(name)? {
                    value.insert(key, secret::read(name, &text)?);
                }
            }
            ActionFieldRef::Headers(value) => {
                for text in items {
                    value.push(parse_header(name, text).map_err(invalid)?);
                }
            }
            ActionFieldRef::Volumes(value) => {
                for text in items {
                    value.push(parse_volume(text).map_err(invalid)?);
                }
            }
            ActionFieldRef::Pull(value) => {
                let policy = PULL_POLICIES.iter().find(|(word, _)| Some(*word) == text);
                *value = policy.map_or(PullPolicy::Unspecified, |(_, policy)| *policy) as i32;
            }
        }
        Ok(())
    }

    /// Writes the value of this action field into `document`, under `name`.
    pub(crate) fn write(self, document: &mut Document, name: &str) {
        match self {
            ActionFieldRef::Text(value) => document.write_field(name, [value]),
            ActionFieldRef::Optional(value) => document.write_field(name, value),
            ActionFieldRef::Texts(value) => document.write_field(name, value),
            ActionFieldRef::Map(value) => document.write_map(name, value),
            ActionFieldRef::Content(value) => document.write_content(name, value),
            ActionFieldRef::Flag(value) => document.write_field(name, value.then_some(true)),
            ActionFieldRef::Count(value) => document.write_field(name, value),
            ActionFieldRef::Size(value) => document.write_field(name, value),
            ActionFieldRef::Codes(value) => document.write_field(name, value),
            ActionFieldRef::Statuses(value) => document.write_field(name, value),
            ActionFieldRef::Duration(value) => document.write_duration(name, *value),
            ActionFieldRef::Seconds(value) => {
                let ms = value.map(|seconds| seconds.saturating_mul(1000));
                document.write_duration(name, ms);
            }
            ActionFieldRef::Cpus(value) => document.write_field(name, value.map(format_millicpus)),
            ActionFieldRef::Secret(value) => {
                document.write_field(name, value.as_ref().map(secret::write))
            }
            ActionFieldRef::Secrets(value) => {
                let pairs =
                    value.iter().map(|(key, secret)| format!("{key}={}", secret::write(secret)));
                document.write_field(name, pairs);
            }
            ActionFieldRef::Headers(value) => {
                let lines = value.iter().map(|header| format!("{}: {}", header.name, header.value));
                document.write_field(name, lines);
            }
            ActionFieldRef::Volumes(value) => {
                document.write_field(name, value.iter().map(format_volume));
            }
            ActionFieldRef::Pull(value) => {
                let policy = PULL_POLICIES.iter().find(|(_, policy)| *policy as i32 == *value);
                document.write_field(name, policy.map(|(word, _)| word));
            }
        }
    }
}

/// The image pull policies other than the default, each with the keyword that documents use.
const PULL_POLICIES: [(&str, PullPolicy); 2] =
    [("always", PullPolicy::Always), ("never", PullPolicy::Never)];

/// Parses `Name: value`. `field` only selects the wording of the error.
fn parse_header(field: &str, text: &str) -> Result<Header, String> {
    if let Some((name, value)) = text.split_once(':')
        && !name.trim().is_empty()
    {
        return Ok(Header { name: name.trim().to_owned(), value: value.trim().to_owned() });
    }

    if field == name::ACTION_EXPECT_HEADER {
        Err(format!("{text:?} is not \"Name: regular expression\", such as Content-Type: json"))
    } else {
        Err(format!("{text:?} is not \"Name: value\""))
    }
}

/// Parses a duration that must be a whole number of seconds, because the kernel limits processor
/// time in whole seconds.
fn parse_whole_seconds(text: &str) -> Result<u64, String> {
    match parse_duration(text).map_err(|error| error.to_string())? {
        ms if ms > 0 && ms % 1000 == 0 => Ok(ms / 1000),
        _ => Err(format!("{text:?} is not a number of whole seconds; expected for example 90s")),
    }
}

/// Parses a size in bytes. The suffixes K, M, G and T stand for powers of 1024.
///
/// # Errors
/// Fails if the text is not a size.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("{text:?} is not a size; expected for example 512M or 2G");

    let unit_start = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(unit_start);
    let unit_bytes: u64 = match unit {
        "" => 1,
        "K" | "KiB" => 1 << 10,
        "M" | "MiB" => 1 << 20,
        "G" | "GiB" => 1 << 30,
        "T" | "TiB" => 1 << 40,
        _ => return Err(invalid()),
    };

    let count: u64 = digits.parse().map_err(|_| invalid())?;
    count.checked_mul(unit_bytes).ok_or_else(invalid)
}

/// Parses a CPU count into thousandths of a CPU. For example, `0.5` becomes 500.
fn parse_millicpus(text: &str) -> Result<u32, String> {
    let invalid =
        || format!("{text:?} is not a number of processors; expected for example 0.5 or 2");

    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    if !is_number(whole) || !is_number(fraction) || fraction.len() > 3 {
        return Err(invalid());
    }

    let cpus: u32 = whole.parse().map_err(|_| invalid())?;
    // Pad the fraction with zeros to three digits.
    let thousandths: u32 = format!("{fraction:0<3}").parse().map_err(|_| invalid())?;

    let whole_millicpus = cpus.checked_mul(1000).ok_or_else(invalid)?;
    whole_millicpus.checked_add(thousandths).ok_or_else(invalid)
}

/// Parses `SOURCE:TARGET`, with an optional `:ro` or `:rw`.
fn parse_volume(text: &str) -> Result<Volume, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, read_only) = match parts[..] {
        [source, target] | [source, target, "rw"] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        _ => {
            let text = truncate_for_message(text);
            return Err(format!(
                "{text:?} is not a volume; expected for example /srv/backup:/backup, or \
                 /etc/app:/etc/app:ro"
            ));
        }
    };

    Ok(Volume { source: source.to_owned(), target: target.to_owned(), read_only })
}

/// Formats a volume in the form that [`parse_volume`] reads.
fn format_volume(volume: &Volume) -> String {
    let mode = if volume.read_only { ":ro" } else { "" };
    format!("{}:{}{mode}", volume.source, volume.target)
}

/// Formats thousandths of a processor as a decimal number: 500 becomes `0.5`.
fn format_millicpus(thousandths: u32) -> String {
    let text = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
