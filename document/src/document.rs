//! A task document in memory, and its conversion from and to JSON and YAML.
//!
//! A *document* is a task as a user writes it. In a file it is nested, but in memory it is flat:
//! each *field* has a dotted name and a list of strings, its *items*. The fields whose names share
//! a prefix, such as `action`, form a *section*.
//!
//! ```text
//! schedule: {cron: "@daily"}         schedule.cron       ["@daily"]
//! action:
//!   command: [backup, --all]         action.command      ["backup", "--all"]
//!   env: {A: x, B: {secret: db}}     action.env          ["A=x"]
//!                                    action.secret_env   ["B=db"]
//! ```
//!
//! As the example shows, one key of a file can fill two fields. A file writes references to secrets
//! under `env`, `headers` and `input`, but in memory they have the fields `secret_env`,
//! `secret_header` and `secret_input`. A field without items counts as absent.
//!
//! Values stay strings here, so that flags and files fill the same structure and can be merged. The
//! module `task` interprets the values later. The serde code is written by hand, so that it can use
//! the table of known fields and suggest corrections for misspelled names.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use sched_core::Rejection;
use sched_core::text::{closest_match, format_pairs};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{SerializeMap as _, Serializer};
use serde::{Deserialize, Serialize};

use crate::field::{Field, ValueKind, field, fields, is_within, name};
use crate::secret::{self, SecretOrText};

/// Pairs of fields that set the same thing, the first in plain text and the second from a secret.
const PLAIN_AND_SECRET_FIELDS: [(&str, &str); 4] = [
    (name::ACTION_ENV, name::ACTION_SECRET_ENV),
    (name::ACTION_HEADER, name::ACTION_SECRET_HEADER),
    (name::ACTION_STDIN, name::ACTION_SECRET_INPUT),
    (name::ACTION_BODY, name::ACTION_SECRET_INPUT),
];

/// A task as the user wrote it, before the values are parsed. Each field holds one string per item.
/// Defaults apply to absent fields.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Document {
    texts: BTreeMap<&'static str, Vec<String>>,
    /// Values that were given as raw bytes, such as the content of a binary file.
    bytes: BTreeMap<&'static str, Vec<u8>>,
}

impl Document {
    /// Whether no field is set.
    pub fn is_empty(&self) -> bool {
        self.texts.is_empty() && self.bytes.is_empty()
    }

    /// Whether the field is set.
    pub fn has(&self, name: &str) -> bool {
        debug_assert!(field(name).is_some(), "{name} is a field");
        self.texts.contains_key(name) || self.bytes.contains_key(name)
    }

    /// Whether any field is set in `section`, for example `schedule`.
    pub fn has_section(&self, section: &str) -> bool {
        let mut names = self.texts.keys().chain(self.bytes.keys());
        names.any(|name| is_within(name, section))
    }

    /// Returns the text of a field. If the field is a list, returns its first item.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.list(name).first().map(String::as_str)
    }

    /// Returns all items of a field. If the field is a mapping, each item has the form `KEY=VALUE`.
    pub fn list(&self, name: &str) -> &[String] {
        debug_assert!(field(name).is_some(), "{name} is a field");
        self.texts.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the total size of the document's strings in bytes, counting one separator byte per
    /// string.
    pub(crate) fn text_bytes(&self) -> usize {
        self.texts.values().flatten().map(|text| 1 + text.len()).sum()
    }

    /// Returns the content of a field, if it was set as bytes.
    pub fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.bytes.get(name).map(Vec::as_slice)
    }

    /// Returns the name of the first field whose content a file of YAML or JSON cannot hold: bytes
    /// that are no text, or JSON that is nested too deeply.
    pub fn find_unwritable_field(&self) -> Option<&'static str> {
        let is_json_field = |name| field(name).is_some_and(|field| field.form == ValueKind::Json);

        for (name, bytes) in &self.bytes {
            if !is_json_field(name) || !is_writable_json(bytes) {
                return Some(*name);
            }
        }
        for (name, texts) in &self.texts {
            if is_json_field(name) && !texts.iter().all(|text| is_writable_json(text.as_bytes())) {
                return Some(*name);
            }
        }
        None
    }

    /// Sets a field. An empty list removes the field.
    pub fn set(&mut self, field: &'static Field, items: Vec<String>) {
        self.bytes.remove(field.name.as_str());
        if items.is_empty() {
            self.texts.remove(field.name.as_str());
        } else {
            self.texts.insert(&field.name, items);
        }
    }

    /// Removes a field, so that its default applies.
    pub fn remove(&mut self, field: &'static Field) {
        self.set(field, Vec::new());
    }

    /// Adds an item to a field.
    fn push(&mut self, name: &'static str, item: String) {
        self.texts.entry(name).or_default().push(item);
    }

    /// Sets a field from bytes, which need not be UTF-8. Only valid UTF-8 in a
    /// [`ValueKind::Content`] field is stored as text. Everything else stays bytes, so that a
    /// payload from a file is not reformatted as JSON.
    pub fn set_bytes(&mut self, field: &'static Field, bytes: Vec<u8>) {
        self.texts.remove(field.name.as_str());

        match String::from_utf8(bytes) {
            Ok(text) if field.form == ValueKind::Content => {
                self.texts.insert(&field.name, vec![text]);
            }
            Ok(text) => {
                self.bytes.insert(&field.name, text.into_bytes());
            }
            Err(error) => {
                self.bytes.insert(&field.name, error.into_bytes());
            }
        }
    }

    /// Merges `changes` into this document. Mappings and headers are merged key by key. Any other
    /// field is replaced.
    pub(crate) fn merge(&mut self, changes: &Document) {
        for (name, items) in &changes.texts {
            let has_keys = *name == name::ACTION_HEADER
                || field(name).is_some_and(|field| field.form == ValueKind::Map);
            if has_keys {
                self.remove_keys(name, items);
                self.texts.entry(name).or_default().extend_from_slice(items);
            } else {
                self.write_field(name, items);
            }
        }

        for (name, bytes) in &changes.bytes {
            self.texts.remove(name);
            self.bytes.insert(name, bytes.clone());
        }
    }

    /// Removes the items of a mapping, or the headers, that have the key of one of `items`.
    fn remove_keys(&mut self, name: &str, items: &[String]) {
        let removed_keys: Vec<String> = items.iter().map(|item| item_key(name, item)).collect();

        let mut kept_items = self.list(name).to_vec();
        kept_items.retain(|item| !removed_keys.contains(&item_key(name, item)));
        self.write_field(name, kept_items);
    }

    /// Removes each plain variable, header or input that `changes` sets as a secret, and the other
    /// way round.
    pub(crate) fn remove_overridden_values(&mut self, changes: &Document) {
        for (plain, secret) in PLAIN_AND_SECRET_FIELDS {
            // Variables and headers are overridden key by key, and an input as a whole.
            let has_keys = secret != name::ACTION_SECRET_INPUT;
            for (new_field, old_field) in [(plain, secret), (secret, plain)] {
                if has_keys {
                    self.remove_keys(old_field, changes.list(new_field));
                } else if changes.has(new_field) {
                    self.retain(|field| field.name != old_field);
                }
            }
        }
    }

    /// Copies the binary fields back from `original`, because a round trip through JSON turns them
    /// into strings. A field whose value was changed in between is left alone.
    pub(crate) fn restore_binary_fields(&mut self, original: &Document) {
        for (name, bytes) in &original.bytes {
            let Some(field) = field(name) else { continue };
            let original_text = if field.form == ValueKind::Json {
                bytes_as_json(field, bytes).to_string()
            } else {
                String::from_utf8_lossy(bytes).into_owned()
            };

            if self.text(name) == Some(original_text.as_str()) {
                self.texts.remove(name);
                self.bytes.insert(name, bytes.clone());
            }
        }
    }

    /// Removes the fields for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(&Field) -> bool) {
        let is_kept = |name: &str| field(name).is_some_and(&keep);
        self.texts.retain(|name, _| is_kept(name));
        self.bytes.retain(|name, _| is_kept(name));
    }

    /// Removes a field such as `policy.tries`, or one key of a mapping, such as `labels.team`. A
    /// policy may be named without `policy.`, and with the hyphens of its flag, as in `time-limit`.
    pub(crate) fn unset(&mut self, name: &str) -> Result<(), Rejection> {
        let policy_field = || field(&format!("policy.{}", name.replace('-', "_")));
        if let Some(field) = field(name).or_else(policy_field) {
            self.remove(field);
            return Ok(());
        }

        let Some((mapping, key)) = split_mapping_path(name) else {
            let message = format!(
                "{name:.100?} is not a field of a task document; expected for example \
                 policy.tries, schedule.until, action.dir, owner or labels.team"
            );
            return Err(Rejection::invalid("unset", message));
        };
        self.remove_keys(&mapping.name, &[key.to_owned()]);
        Ok(())
    }
}

/// Returns the key of an item of a mapping, or the name of a header.
fn item_key(field_name: &str, item: &str) -> String {
    if field_name.ends_with("header") {
        // Header names are case-insensitive.
        let header_name = item.split(['=', ':']).next().unwrap_or_default();
        header_name.trim().to_ascii_lowercase()
    } else {
        item.split('=').next().unwrap_or_default().to_owned()
    }
}

/// Splits a path such as `labels.team` into a field that is a mapping, and a key of that mapping.
fn split_mapping_path(path: &str) -> Option<(&'static Field, &str)> {
    let mut mappings = fields().iter().filter(|field| field.form == ValueKind::Map);
    mappings.find_map(|field| {
        let key = path.strip_prefix(field.name.as_str())?.strip_prefix('.')?;
        Some((field, key))
    })
}

/// A part of a document: the fields whose names begin with a prefix.
struct Section<'a> {
    document: &'a Document,
    prefix: &'a str,
}

impl Serialize for Document {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Section { document: self, prefix: "" }.serialize(serializer)
    }
}

impl Serialize for Section<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let document = self.document;
        let mut map = serializer.serialize_map(None)?;
        let mut last_subsection = "";

        for field in fields() {
            let Some(relative_name) = field.name.strip_prefix(self.prefix) else {
                continue;
            };

            match relative_name.split_once('.') {
                // A field of this section.
                None => {
                    // Plain environment variables are written later, in the same `env` mapping as
                    // the secret variables.
                    let is_written_later =
                        field.name == name::ACTION_ENV && document.has(name::ACTION_SECRET_ENV);
                    if !is_written_later && document.has(&field.name) {
                        let value = FieldValue { document, field };
                        map.serialize_entry(serialized_key(relative_name), &value)?;
                    }
                }
                // The first field of a subsection. The whole subsection is written here.
                Some((subsection, _)) if subsection != last_subsection => {
                    last_subsection = subsection;
                    let path = format!("{}{subsection}", self.prefix);
                    // Top-level sections are written even if they are empty.
                    if self.prefix.is_empty() || document.has_section(&path) {
                        let prefix = &format!("{path}.");
                        map.serialize_entry(subsection, &Section { document, prefix })?;
                    }
                }
                // A later field of a subsection that is already written.
                Some(_) => {}
            }
        }

        map.end()
    }
}

/// Returns the key under which a field is written in its section. The fields for secrets are
/// written under the keys that accept a reference such as `{secret: api}`.
fn serialized_key(relative_name: &str) -> &str {
    match relative_name {
        "secret_env" => "env",
        "secret_header" => "headers",
        "secret_input" => "input",
        _ => relative_name,
    }
}

/// The value of a field.
struct FieldValue<'a> {
    document: &'a Document,
    field: &'a Field,
}

impl Serialize for FieldValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let name = &self.field.name;
        let items = self.document.list(name);
        let text = self.document.text(name).unwrap_or_default();

        // Secret references are written as objects, such as `{secret: api}`.
        match name.as_str() {
            name::ACTION_SECRET_INPUT => return secret::to_value(text).serialize(serializer),
            name::ACTION_SECRET_HEADER => return serializer.collect_map(secret_entries(items)),
            name::ACTION_SECRET_ENV => {
                let plain_variables = plain_entries(self.document.list(name::ACTION_ENV));
                return serializer.collect_map(plain_variables.chain(secret_entries(items)));
            }
            _ => {}
        }

        if let Some(bytes) = self.document.bytes(name) {
            return bytes_as_json(self.field, bytes).serialize(serializer);
        }

        match self.field.form {
            ValueKind::Text | ValueKind::Content | ValueKind::Word(_) => {
                serializer.serialize_str(text)
            }
            ValueKind::Json | ValueKind::Number => text_as_json(text).serialize(serializer),
            ValueKind::Flag => serializer.serialize_bool(true),
            ValueKind::Texts | ValueKind::Command => items.serialize(serializer),
            ValueKind::Numbers => {
                let numbers = items.iter().map(|item| text_as_json(item));
                serializer.collect_seq(numbers)
            }
            ValueKind::Map => {
                let entries = items.iter().map(|item| item.split_once('=').unwrap_or((item, "")));
                serializer.collect_map(entries)
            }
        }
    }
}

/// Converts `KEY=VALUE` items into map entries for a task document.
fn plain_entries(items: &[String]) -> impl Iterator<Item = (&str, serde_json::Value)> {
    let pairs = items.iter().filter_map(|item| item.split_once('='));
    pairs.map(|(key, text)| (key, serde_json::Value::from(text)))
}

/// Converts `KEY=SECRET` items into map entries for a task document. Each entry maps the key to a
/// secret reference.
fn secret_entries(items: &[String]) -> impl Iterator<Item = (&str, serde_json::Value)> {
    let pairs = items.iter().filter_map(|item| item.split_once('='));
    pairs.map(|(key, text)| (key, secret::to_value(text)))
}

/// Parses a text as JSON. A text that is not valid JSON becomes a string.
fn text_as_json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|_| serde_json::Value::from(text))
}

/// Maps the field names that other tools use to our field names.
const FIELD_NAMES_OF_OTHER_TOOLS: [(&str, &str); 8] = [
    ("retries", "tries"),
    ("timeout", "time_limit"),
    ("timezone", "tz"),
    ("concurrency", "overlap"),
    ("concurrency_policy", "overlap"),
    ("script", "command"),
    ("starting_deadline", "grace"),
    ("depends_on", "after"),
];

/// Top-level key for a list of tasks. A file with this key has no other top-level keys.
pub(crate) const TASKS_KEY: &str = "tasks";

/// Deserializes one section, such as `schedule`, and stores its fields in `document`.
pub(crate) struct SectionVisitor<'a> {
    pub(crate) document: &'a mut Document,
    pub(crate) prefix: &'a str,
    /// Receives the list under the key `tasks`. It is `Some` only when the top level of a file is
    /// being read.
    pub(crate) tasks: Option<&'a mut Option<Vec<Document>>>,
}

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut document = Document::default();
        let visitor = SectionVisitor { document: &mut document, prefix: "", tasks: None };
        visitor.deserialize(deserializer)?;
        Ok(document)
    }
}

impl<'de> DeserializeSeed<'de> for SectionVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for SectionVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.prefix {
            "schedule." => {
                "a mapping with the form of the schedule, for example schedule: {cron: \"*/5 * * \
                 * *\"}"
            }
            "action." => {
                "a mapping with what to do, for example action: {command: [/usr/bin/report, \
                 --daily]}"
            }
            "policy." => "a mapping, for example policy: {tries: 3}",
            "action.mail." => {
                "a mapping, for example mail: {to: ann@example.org, subject: Backup is due}"
            }
            _ => "a task",
        })
    }

    /// Accepts an empty section, such as `policy:`.
    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        match self.prefix {
            "" => Err(E::invalid_type(de::Unexpected::Other("nothing"), &self)),
            _ => Ok(()),
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        let mut seen_keys: Vec<String> = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            if seen_keys.contains(&key) {
                return Err(de::Error::custom(format!("duplicate field `{key}`")));
            }

            self.visit_entry(&key, &seen_keys, &mut map)?;
            seen_keys.push(key);
        }
        Ok(())
    }
}

impl SectionVisitor<'_> {
    /// Reads the value of `key` from `map`. The key names a field, a subsection or the list of
    /// tasks. Any other key is an error.
    fn visit_entry<'de, A: MapAccess<'de>>(
        &mut self,
        key: &str,
        earlier_keys: &[String],
        map: &mut A,
    ) -> Result<(), A::Error> {
        let is_calendars_alias = self.prefix == "schedule." && key == "calendar";
        let relative_name = if is_calendars_alias { "calendars" } else { key };
        let name = format!("{}{relative_name}", self.prefix);

        // Values that can hold secrets come first, because `action.env` is also an ordinary field.
        match name.as_str() {
            name::ACTION_ENV => {
                return self.visit_secret_map(name::ACTION_ENV, "=", name::ACTION_SECRET_ENV, map);
            }
            "action.headers" => {
                let secret_field = name::ACTION_SECRET_HEADER;
                return self.visit_secret_map(name::ACTION_HEADER, ": ", secret_field, map);
            }
            "action.input" => return self.visit_secret_input(map),
            _ => {}
        }

        if let Some(field) = field(&name) {
            return self.visit_field(key, field, map);
        }

        let prefix = format!("{name}.");
        let is_subsection = fields().iter().any(|field| field.name.starts_with(&prefix));
        if is_subsection {
            let visitor = SectionVisitor { document: self.document, prefix: &prefix, tasks: None };
            return map.next_value_seed(visitor);
        }

        if key == TASKS_KEY
            && let Some(tasks) = &mut self.tasks
        {
            **tasks = Some(map.next_value()?);
            return Ok(());
        }

        // The key is unknown.
        if is_previous_field_cron(earlier_keys) && is_part_of_cron(key) {
            return Err(de::Error::custom(format!(
                "`{key}` is cut off from the expression before it; quote the expression: \
                 cron: \"0 3 * * 1,2\""
            )));
        }
        Err(de::Error::custom(unknown_field_message(self.prefix, key)))
    }

    /// Reads the value of `field` from `map`. `key` is the field's name as the user wrote it.
    fn visit_field<'de, A: MapAccess<'de>>(
        &mut self,
        key: &str,
        field: &'static Field,
        map: &mut A,
    ) -> Result<(), A::Error> {
        if self.document.has(&field.name) && !field.form.is_list() {
            return Err(de::Error::custom(format!("`{key}` is given twice, in two ways")));
        }

        let visitor = FieldValueVisitor { form: &field.form, in_list: false };
        for item in map.next_value_seed(visitor)? {
            self.document.push(&field.name, item);
        }
        Ok(())
    }

    /// Reads a mapping of texts and secrets from `map`. Texts are stored in `plain_field`, with
    /// `separator` between key and text. Secrets are stored in `secret_field`.
    fn visit_secret_map<'de, A: MapAccess<'de>>(
        &mut self,
        plain_field: &'static str,
        separator: &str,
        secret_field: &'static str,
        map: &mut A,
    ) -> Result<(), A::Error> {
        for (key, value) in map.next_value_seed(SecretMapVisitor)? {
            match value {
                SecretOrText::Text(text) => {
                    self.document.push(plain_field, format!("{key}{separator}{text}"))
                }
                SecretOrText::Secret(secret) => {
                    self.document.push(secret_field, format!("{key}={secret}"))
                }
            }
        }
        Ok(())
    }

    /// Reads the value of `action.input` from `map`. It must be a secret.
    fn visit_secret_input<'de, A: MapAccess<'de>>(&mut self, map: &mut A) -> Result<(), A::Error> {
        let SecretOrText::Secret(secret) = map.next_value()? else {
            let message = "found a text, expected a secret, for example {secret: api}";
            return Err(de::Error::custom(message));
        };
        if self.document.has(name::ACTION_SECRET_INPUT) {
            return Err(de::Error::custom("`input` is given twice, in two ways"));
        }

        self.document.push(name::ACTION_SECRET_INPUT, secret);
        Ok(())
    }
}

/// Reads a mapping whose values can be secrets.
struct SecretMapVisitor;

type Entries = BTreeMap<String, SecretOrText>;

impl<'de> DeserializeSeed<'de> for SecretMapVisitor {
    type Value = Entries;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Entries, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for SecretMapVisitor {
    type Value = Entries;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping of texts to texts or secrets")
    }

    fn visit_unit<E>(self) -> Result<Entries, E> {
        Ok(Entries::new())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Entries, A::Error> {
        read_unique_entries(map, PhantomData)
    }
}

/// Whether the previous key was `cron`. If so, the current key may be the rest of the expression,
/// because YAML ends an unquoted value at a comma, as in `{cron: 0 3 * * 1,2}`.
fn is_previous_field_cron(earlier_keys: &[String]) -> bool {
    earlier_keys.last().is_some_and(|last| last == "cron")
}

/// Whether a key looks like the text after a comma in a cron expression, such as `2`, `4-6` or
/// `TUE`.
fn is_part_of_cron(key: &str) -> bool {
    const WEEKDAY_AND_MONTH_NAMES: &str =
        "sun mon tue wed thu fri sat jan feb mar apr may jun jul aug sep oct nov dec";

    let first_word = key.split(['-', ' ', '#']).next().unwrap_or_default().to_ascii_lowercase();
    first_word.starts_with(|c: char| c.is_ascii_digit() || c == '*')
        || WEEKDAY_AND_MONTH_NAMES.split(' ').any(|name| name == first_word)
}

/// Returns the error for an unknown field, with the field that was probably meant.
pub(crate) fn unknown_field_message(prefix: &str, key: &str) -> String {
    // List the keys of the section. The fields of a subsection are adjacent and share one key.
    let mut known_keys: Vec<&str> = Vec::new();
    for relative_name in fields().iter().filter_map(|field| field.name.strip_prefix(prefix)) {
        let known_key = relative_name.split('.').next().unwrap_or(relative_name);
        if known_keys.last() != Some(&known_key) {
            known_keys.push(known_key);
        }
    }

    let synonym = FIELD_NAMES_OF_OTHER_TOOLS
        .iter()
        .find(|(foreign_name, our_name)| *foreign_name == key && known_keys.contains(our_name))
        .map(|(_, our_name)| *our_name);

    match synonym.or_else(|| closest_match(key, &known_keys)) {
        Some(suggestion) => format!("unknown field `{key}`; did you mean `{suggestion}`?"),
        None => format!("unknown field `{key}`, expected one of `{}`", known_keys.join("`, `")),
    }
}

/// Deserializes the value of a field into its items. No items mean that the field is absent, as for
/// `null`. `form` is the expected type of the value.
#[derive(Clone, Copy)]
struct FieldValueVisitor<'a> {
    form: &'a ValueKind,
    /// Whether the value is an item of a list. An item can be neither a list nor null.
    in_list: bool,
}

impl<'de> DeserializeSeed<'de> for FieldValueVisitor<'_> {
    type Value = Vec<String>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<String>, D::Error> {
        match self.form {
            // Do not let the parser guess the type here, so that text which looks like a number
            // stays a string.
            ValueKind::Text | ValueKind::Content | ValueKind::Word(_) => {
                deserializer.deserialize_option(self)
            }
            ValueKind::Json => {
                let value = serde_json::Value::deserialize(deserializer)?;
                Ok(vec![value.to_string()])
            }
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for FieldValueVisitor<'_> {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.form {
            ValueKind::Texts if self.in_list => "a text",
            ValueKind::Numbers if self.in_list => "a number",
            ValueKind::Text | ValueKind::Content | ValueKind::Word(_) => "a text",
            ValueKind::Number => "a number, for example 10",
            ValueKind::Numbers => "a number or a list of numbers, for example [0, 3]",
            ValueKind::Flag => "true or false",
            ValueKind::Command => {
                "a list of words such as [find, /tmp, -delete]; for a shell line [/bin/sh, -c, \
                 \"…\"]"
            }
            ValueKind::Map => "a mapping of texts to texts",
            _ => "a text or a list of texts",
        })
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Vec<String>, E> {
        match self.form {
            ValueKind::Text | ValueKind::Content | ValueKind::Texts => Ok(vec![text.to_owned()]),
            ValueKind::Word(_) => {
                self.form.check(text).map_err(E::custom)?;
                Ok(vec![text.to_owned()])
            }
            _ => Err(E::invalid_type(de::Unexpected::Str(text), &self)),
        }
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Vec<String>, E> {
        match self.form {
            // A list of strings accepts numbers, because they can be task ids.
            ValueKind::Number | ValueKind::Numbers | ValueKind::Texts => {
                Ok(vec![number.to_string()])
            }
            _ => Err(E::invalid_type(de::Unexpected::Unsigned(number), &self)),
        }
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Vec<String>, E> {
        match self.form {
            ValueKind::Number | ValueKind::Numbers => Ok(vec![number.to_string()]),
            _ => Err(E::invalid_type(de::Unexpected::Signed(number), &self)),
        }
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Vec<String>, E> {
        match self.form {
            ValueKind::Number => Ok(vec![number.to_string()]),
            _ => Err(E::invalid_type(de::Unexpected::Float(number), &self)),
        }
    }

    fn visit_bool<E: de::Error>(self, flag: bool) -> Result<Vec<String>, E> {
        match self.form {
            ValueKind::Flag if flag => Ok(vec![flag.to_string()]),
            // A flag that is false counts as absent.
            ValueKind::Flag => Ok(Vec::new()),
            _ => Err(E::invalid_type(de::Unexpected::Bool(flag), &self)),
        }
    }

    fn visit_none<E: de::Error>(self) -> Result<Vec<String>, E> {
        self.visit_unit()
    }

    fn visit_unit<E: de::Error>(self) -> Result<Vec<String>, E> {
        if self.in_list {
            Err(E::invalid_type(de::Unexpected::Other("nothing"), &self))
        } else {
            Ok(Vec::new())
        }
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<String>, D::Error> {
        deserializer.deserialize_str(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<String>, A::Error> {
        let mut items = Vec::new();
        match self.form {
            ValueKind::Command => {
                while let Some(word) = list.next_element_seed(StringVisitor)? {
                    items.push(word);
                }
            }
            ValueKind::Texts | ValueKind::Numbers if !self.in_list => {
                let item_visitor = FieldValueVisitor { form: self.form, in_list: true };
                while let Some(item) = list.next_element_seed(item_visitor)? {
                    items.extend(item);
                }
            }
            _ => return Err(de::Error::invalid_type(de::Unexpected::Seq, &self)),
        }
        Ok(items)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Vec<String>, A::Error> {
        if *self.form != ValueKind::Map {
            return Err(de::Error::invalid_type(de::Unexpected::Map, &self));
        }

        let pairs = read_unique_entries(map, StringVisitor)?;
        Ok(format_pairs(pairs))
    }
}

/// Deserializes a string inside a list or a mapping.
#[derive(Clone, Copy)]
struct StringVisitor;

impl<'de> DeserializeSeed<'de> for StringVisitor {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for StringVisitor {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Suggest quotes, because YAML parses unquoted text with a colon and a space as a mapping.
        f.write_str("a text; quote one that has a colon, for example \"Name: value\"")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }
}

/// Reads a mapping. A repeated key is an error, because one of its values would be lost silently.
fn read_unique_entries<'de, A: MapAccess<'de>, S: DeserializeSeed<'de> + Copy>(
    mut map: A,
    seed: S,
) -> Result<BTreeMap<String, S::Value>, A::Error> {
    let mut entries = BTreeMap::new();
    while let Some((key, value)) = map.next_entry_seed(PhantomData::<String>, seed)? {
        if entries.contains_key(&key) {
            return Err(de::Error::custom(format!("{key:?} is given twice")));
        }
        entries.insert(key, value);
    }
    Ok(entries)
}

/// Converts a field's bytes to JSON. If the field has the JSON type and the bytes are valid JSON,
/// they are parsed. Otherwise they become a string, with invalid UTF-8 replaced.
fn bytes_as_json(field: &Field, bytes: &[u8]) -> serde_json::Value {
    match serde_json::from_slice(bytes) {
        Ok(value) if field.form == ValueKind::Json => value,
        _ => String::from_utf8_lossy(bytes).into(),
    }
}

/// Whether bytes are JSON that stays within the reader's 64 levels when it is part of a document.
fn is_writable_json(bytes: &[u8]) -> bool {
    const LEVELS_MAX: usize = 60;

    fn count_levels(value: &serde_json::Value) -> usize {
        match value {
            serde_json::Value::Array(items) => {
                1 + items.iter().map(count_levels).max().unwrap_or(0)
            }
            serde_json::Value::Object(map) => 1 + map.values().map(count_levels).max().unwrap_or(0),
            _ => 0,
        }
    }
    serde_json::from_slice(bytes).is_ok_and(|value| count_levels(&value) <= LEVELS_MAX)
}
