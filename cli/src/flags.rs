//! Flags that describe a task. Each field of a task document gets a flag, generated from the field
//! table in `sched-document`.
//!
//! The flags fill a document, which is then checked like a document from a file. A new field
//! therefore needs no code here. If the check fails, this module only replaces the field names in
//! the error message with flag names.

use std::path::Path;

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches};
use sched_core::Rejection;
use sched_core::limits::PAYLOAD_BYTES_MAX;
use sched_document::request::Label;
use sched_document::{ACTION_FIELDS, Document, Field, ValueKind, fields, name};

use crate::error::CliError;
use crate::input;

/// Reads `K=V`.
pub(crate) fn parse_key_value(text: &str) -> Result<(String, String), String> {
    text.parse().map(|Label { key, value }| (key, value))
}

/// Reads a whole number.
pub(crate) fn parse_integer<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| {
        format!("{text:?} is not a whole number within its bounds; expected for example 10")
    })
}

/// Returns the flag name for a field, without the leading dashes. The field `command` has no flag,
/// because users type the command after `--`.
pub(crate) fn flag_name(name: &str) -> String {
    match name {
        name::SCHEDULE_CALENDARS => "calendar".to_owned(),
        "labels" => "label".to_owned(),
        name::ACTION_MAIL_SUBJECT | name::ACTION_MAIL_TEXT => {
            name["action.mail.".len()..].to_owned()
        }
        name if name.starts_with("action.mail.") => name["action.".len()..].replace('.', "-"),
        name => name.rsplit('.').next().unwrap_or(name).replace('_', "-"),
    }
}

/// Returns how the command line spells a field: `--flag`, or `CMD` for the command.
fn flag_for_field(name: &str) -> Option<String> {
    // `unset` is not a document field, but the errors of `update` refer to it as if it were a
    // field.
    if name == "unset" {
        return Some("--unset".to_owned());
    }

    let field = sched_document::field(name)?;
    Some(match field.form {
        ValueKind::Command => "CMD".to_owned(),
        _ => format!("--{}", flag_name(name)),
    })
}

/// Returns the message for an invalid field, with flag names in place of field names.
pub(crate) fn describe_field_error(field: &str, error: &str) -> String {
    let flag = flag_for_field(field).unwrap_or_else(|| field.to_owned());
    format!("{flag}: {}", replace_fields_with_flags(error))
}

/// Replaces the field names between backticks with flag names.
pub(crate) fn replace_fields_with_flags(message: &str) -> String {
    let mut text = String::new();
    for (index, part) in message.split('`').enumerate() {
        let is_between_backticks = index % 2 == 1;
        if !is_between_backticks {
            text += part;
        } else if let Some(flag) = flag_for_field(part) {
            text += &flag;
        } else {
            text += &format!("`{part}`");
        }
    }
    text
}

/// Turns a rejected document into a usage error that names flags instead of fields.
impl From<Rejection> for CliError {
    fn from(reject: Rejection) -> Self {
        Self::Usage(match reject.field_error() {
            Some((field, error)) => describe_field_error(field, &error),
            None => replace_fields_with_flags(&reject.to_string()),
        })
    }
}

fn help_heading(field: &Field) -> &'static str {
    match field.name.split('.').next() {
        Some("schedule") => "Schedule (more kinds, and their details)",
        Some("action") => {
            "Action (one of -- CMD, --image, --kubernetes, --http, --mail-to, --queue, --sample)"
        }
        Some("policy") => {
            "Policies (defaults as built in; a cluster may have others: schedcli config list)"
        }
        _ => "Task",
    }
}

/// Returns the action fields that exclude each other. The command is not among them, because it can
/// be combined with an image.
pub(crate) fn exclusive_action_fields() -> impl Iterator<Item = &'static str> {
    ACTION_FIELDS.into_iter().filter(|kind| *kind != name::ACTION_COMMAND && has_flag(kind))
}

/// Whether people can set a field. Only a machine sets the action of a watched task.
pub(crate) fn has_flag(field: &str) -> bool {
    field != name::ACTION_WATCHED
}

/// Builds the command line argument for a field.
fn build_arg(field: &'static Field) -> Arg {
    let arg = Arg::new(field.name.as_str())
        .help(replace_fields_with_flags(&field.help))
        .help_heading(help_heading(field))
        .value_name(field.value);

    // The command comes after `--`. Of the other kinds of actions, it allows only an image.
    if field.form == ValueKind::Command {
        let conflicts = exclusive_action_fields().filter(|kind| *kind != name::ACTION_IMAGE);
        return arg.last(true).num_args(1..).conflicts_with_all(conflicts);
    }

    let arg = arg.long(flag_name(&field.name));
    if field.form == ValueKind::Flag {
        return arg.action(ArgAction::SetTrue).value_name(None);
    }

    let arg = arg.allow_negative_numbers(true);
    match &field.form {
        ValueKind::Word(words) => {
            let values =
                words.iter().map(|(word, meaning)| PossibleValue::new(word).help(*meaning));
            arg.value_parser(PossibleValuesParser::new(values))
        }
        form if form.is_list() => arg.action(ArgAction::Append),
        _ => arg,
    }
}

/// The group of all flags that describe a task.
pub(crate) const TASK_FLAGS_GROUP: &str = "task";

/// The flags for all fields of a task, except the namespace, which is a global flag.
pub(crate) type TaskFlags = FieldFlags<false>;

/// The flags that describe a recurring schedule.
pub(crate) type RecurrenceFlags = FieldFlags<true>;

/// Flags that fill a document. `ONLY_RECURRENCE` limits them to the fields of a recurring schedule.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldFlags<const ONLY_RECURRENCE: bool>(pub(crate) Document);

/// Returns the fields that get a flag.
pub(crate) fn flag_fields(only_recurrence: bool) -> impl Iterator<Item = &'static Field> + Clone {
    const RECURRENCE_FLAGS: [&str; 11] = [
        "every",
        "anchor",
        "cron",
        "rrule",
        "dtstart",
        "rdate",
        "exdate",
        "tz",
        "dst",
        "calendars",
        "on_closed",
    ];

    fields().iter().filter(move |field| {
        if only_recurrence {
            let name_in_schedule = field.name.strip_prefix("schedule.");
            name_in_schedule.is_some_and(|name| RECURRENCE_FLAGS.contains(&name))
        } else {
            field.name != "namespace" && has_flag(&field.name)
        }
    })
}

impl<const ONLY_RECURRENCE: bool> Args for FieldFlags<ONLY_RECURRENCE> {
    fn augment_args(command: Command) -> Command {
        let fields = flag_fields(ONLY_RECURRENCE);
        if ONLY_RECURRENCE {
            return command.args(fields.map(|field| build_arg(field).help_heading(None::<&str>)));
        }

        let ids = fields.clone().map(|field| field.name.as_str());
        let group = ArgGroup::new(TASK_FLAGS_GROUP).multiple(true).args(ids);

        // Put the schedule and action flags first, so that the help begins with them.
        let is_main = |field: &&Field| {
            field.name.starts_with("schedule.") || field.name.starts_with("action.")
        };
        let (main, rest): (Vec<_>, Vec<_>) = fields.partition(is_main);
        command.args(main.into_iter().chain(rest).map(build_arg)).group(group)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const ONLY_RECURRENCE: bool> FromArgMatches for FieldFlags<ONLY_RECURRENCE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut document = Document::default();
        for field in flag_fields(ONLY_RECURRENCE) {
            let id = field.name.as_str();
            let items = match field.form {
                ValueKind::Flag if matches.get_flag(id) => vec!["true".to_owned()],
                ValueKind::Flag => Vec::new(),
                _ => matches.get_many::<String>(id).into_iter().flatten().cloned().collect(),
            };
            document.set(field, items);
        }
        Ok(Self(document))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Fields that hold key-value pairs whose values can come from a file. Each entry has the field
/// name and the character that separates key and value.
const FIELDS_WITH_FILE_VALUES: [(&str, char); 2] =
    [(name::ACTION_ENV, '='), (name::ACTION_HEADER, ':')];

/// Returns a copy of `document` in which `@FILE` values are replaced with the contents of those
/// files.
pub(crate) fn expand_file_references(
    document: &Document,
    folder: &Path,
) -> Result<Document, CliError> {
    let mut document = document.clone();
    for field in fields() {
        // The whole value can be a file.
        if matches!(field.form, ValueKind::Content | ValueKind::Json) {
            if let Some(file) = document.text(&field.name).and_then(|text| text.strip_prefix('@')) {
                let bytes = read_referenced_file(field, folder, file)?;
                document.set_bytes(field, bytes);
            }
            continue;
        }

        // The value of each pair can be a file.
        let entry = FIELDS_WITH_FILE_VALUES.iter().find(|(name, _)| *name == field.name);
        if let Some(&(_, separator)) = entry {
            let mut pairs = document.list(&field.name).to_vec();
            for pair in &mut pairs {
                expand_pair(pair, separator, field, folder)?;
            }
            document.set(field, pairs);
        }
    }
    Ok(document)
}

/// Replaces the value of a pair such as `KEY=@FILE` with the text of that file. Other pairs stay as
/// they are.
fn expand_pair(
    pair: &mut String,
    separator: char,
    field: &Field,
    folder: &Path,
) -> Result<(), Rejection> {
    let Some((key, value)) = pair.split_once(separator) else { return Ok(()) };
    let value = value.strip_prefix(' ').unwrap_or(value);
    let Some(file) = value.strip_prefix('@') else { return Ok(()) };

    let bytes = read_referenced_file(field, folder, file)?;
    let Ok(text) = String::from_utf8(input::strip_trailing_newline(bytes)) else {
        return Err(Rejection::invalid(&field.name, format!("{file}: is not UTF-8 text")));
    };

    *pair = format!("{key}{separator}{text}");
    Ok(())
}

/// Reads the file that a value of `field` names. A relative path starts at `folder`.
fn read_referenced_file(field: &Field, folder: &Path, file: &str) -> Result<Vec<u8>, Rejection> {
    input::read_file(&folder.join(file), PAYLOAD_BYTES_MAX)
        .map_err(|error| Rejection::invalid(&field.name, format!("{file}: {error}")))
}
