//! Parameters of requests: the query parameters and body fields that a route accepts.

use crate::problem::Problem;
use sched_core::schedule::parse_duration;
use sched_core::text::{nearest, shortened};
use sched_core::{Reject, Timestamp};
use sched_document::view::day_of;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

/// A parameter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) help: &'static str,
    /// Whether a body must have this field.
    pub(super) is_required: bool,
}

impl Parameter {
    pub(super) const fn new(name: &'static str, kind: Kind, help: &'static str) -> Self {
        Self {
            name,
            kind,
            help,
            is_required: false,
        }
    }

    pub(super) const fn required(self) -> Self {
        Self {
            is_required: true,
            ..self
        }
    }
}

/// How a parameter is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Text,
    /// RFC 3339.
    Instant,
    /// RFC 3339, or how long ago: `24h`.
    Past,
    /// For example `90s`.
    Duration,
    /// A whole number up to this one.
    Number(u64),
    /// Given or not.
    Flag,
    /// One of these.
    Word(&'static [&'static str]),
    /// Some of these.
    Words(&'static [&'static str]),
    /// Several texts.
    Texts,
    /// Dates, for example `2027-12-24`.
    Days,
    /// Stretches of time, each with `from` and `to`.
    Intervals,
    /// Names with values.
    Map,
}

impl Kind {
    fn is_list(self) -> bool {
        matches!(
            self,
            Kind::Words(_) | Kind::Texts | Kind::Days | Kind::Intervals | Kind::Map
        )
    }

    /// Describes the accepted values.
    fn expected(self) -> String {
        match self {
            Kind::Text => "a text".to_owned(),
            Kind::Instant => "an instant, for example 2027-03-01T09:00:00Z".to_owned(),
            Kind::Past => "an instant such as 2027-03-01T09:00:00Z, or how long ago: 24h".to_owned(),
            Kind::Duration => "a length of time, for example 90s".to_owned(),
            Kind::Number(u64::MAX) => "a whole number, for example 10".to_owned(),
            Kind::Number(most) => format!("a whole number up to {most}"),
            Kind::Flag => "true or false".to_owned(),
            Kind::Word(words) | Kind::Words(words) => format!("one of {}", words.join(", ")),
            Kind::Texts => "a list of texts".to_owned(),
            Kind::Days => "a list of dates, for example [\"2027-12-24\"]".to_owned(),
            Kind::Intervals => {
                "a list of intervals, for example [{\"from\": \"2027-03-01T18:00:00Z\", \"to\": \"2027-03-02T06:00:00Z\"}]"
                    .to_owned()
            }
            Kind::Map => "names with texts, for example {\"size\": \"large\"}; KEY=VALUE in a query".to_owned(),
        }
    }

    /// Returns the JSON schema.
    pub(super) fn schema(self) -> Value {
        match self {
            Kind::Text | Kind::Past | Kind::Duration => json!({ "type": "string" }),
            Kind::Instant => json!({ "type": "string", "format": "date-time" }),
            Kind::Number(most) => json!({ "type": "integer", "minimum": 0, "maximum": most }),
            Kind::Flag => json!({ "type": "boolean" }),
            Kind::Word(words) => json!({ "enum": words }),
            Kind::Words(words) => json!({ "type": "array", "items": { "enum": words } }),
            Kind::Texts => json!({ "type": "array", "items": { "type": "string" } }),
            Kind::Days => json!({ "type": "array", "items": { "type": "string", "format": "date" } }),
            Kind::Intervals => {
                let instant = Kind::Instant.schema();
                json!({
                    "type": "array",
                    "items": {
                        "type": "object",
                        "properties": { "from": instant, "to": instant },
                        "required": ["from", "to"],
                        "additionalProperties": false,
                    },
                })
            }
            Kind::Map => json!({
                "type": "object",
                "propertyNames": { "pattern": "^[^=]+$" },
                "additionalProperties": { "type": "string" },
            }),
        }
    }

    /// Whether a text can be a value.
    fn takes(self, text: &str) -> bool {
        match self {
            Kind::Text | Kind::Texts => true,
            Kind::Instant => instant(text).is_some(),
            Kind::Past => instant(text).is_some() || parse_duration(text).is_ok(),
            Kind::Duration => parse_duration(text).is_ok(),
            Kind::Number(most) => text.parse::<u64>().is_ok_and(|number| number <= most),
            Kind::Flag => text == TRUE,
            Kind::Word(words) | Kind::Words(words) => words.contains(&text),
            Kind::Days => day_of(text).is_some(),
            Kind::Intervals => interval(text).is_some(),
            Kind::Map => text.split_once('=').is_some_and(|(name, _)| !name.is_empty()),
        }
    }
}

/// A flag that is given.
const TRUE: &str = "true";

/// Values of parameters, as texts that were checked.
#[derive(Clone, Default, Debug)]
pub(super) struct Values(BTreeMap<&'static str, Vec<String>>);

impl Values {
    /// Reads a query.
    ///
    /// # Errors
    /// It has a parameter that the route does not know, or a wrong value.
    pub(super) fn of_query(query: &str, known: &[Parameter]) -> Result<Self, Problem> {
        let mut values = Self::default();
        for (name, text) in form_urlencoded::parse(query.as_bytes()) {
            let parameter = find(&name, known)?;
            let items = match parameter.kind {
                Kind::Flag if ["", "1", TRUE].contains(&&*text) => vec![TRUE.to_owned()],
                Kind::Flag if ["0", "false"].contains(&&*text) => Vec::new(),
                // Words are also written in capitals, as in documents.
                Kind::Word(_) => vec![text.to_lowercase()],
                Kind::Words(_) => text.to_lowercase().split(',').map(str::to_owned).collect(),
                // A plus sign that is not encoded arrives as a space.
                Kind::Instant | Kind::Past => vec![text.replace(' ', "+")],
                _ => vec![text.into_owned()],
            };
            values.add(parameter, items)?;
        }
        Ok(values)
    }

    /// Reads the fields of a body. `null` stands for an absent one.
    ///
    /// # Errors
    /// A field is unknown, has a wrong value, or is required and missing.
    pub(super) fn of_fields(fields: &serde_json::Map<String, Value>, known: &[Parameter]) -> Result<Self, Problem> {
        let mut values = Self::default();
        for (name, value) in fields {
            let parameter = find(name, known)?;
            let Some(items) = texts(parameter.kind, value) else {
                return Err(wrong(parameter, &shortened(&value.to_string())));
            };
            if !value.is_null() {
                values.add(parameter, items)?;
            }
        }
        let is_missing = |field: &&Parameter| field.is_required && !values.has(field.name);
        if let Some(field) = known.iter().find(is_missing) {
            let problem = format!("is missing; expected {}", field.kind.expected());
            return Err(Reject::invalid(field.name, problem).into());
        }
        Ok(values)
    }

    /// Adds the values of another part of the request. A route uses each name once.
    pub(super) fn extend(&mut self, others: Self) {
        self.0.extend(others.0);
    }

    fn add(&mut self, parameter: &Parameter, items: Vec<String>) -> Result<(), Problem> {
        if let Some(text) = items.iter().find(|text| !parameter.kind.takes(text)) {
            return Err(wrong(parameter, &format!("{:?}", shortened(text))));
        }
        if parameter.kind == Kind::Flag && items.is_empty() {
            return Ok(());
        }
        let all = self.0.entry(parameter.name).or_default();
        if !all.is_empty() && !parameter.kind.is_list() {
            return Err(Problem::malformed(
                parameter.name,
                format!("{} is given twice", parameter.name),
            ));
        }
        all.extend(items);
        Ok(())
    }

    /// Whether a parameter is given. An empty list counts as given.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns all values of a list.
    pub(super) fn list(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.list(name).first().map(String::as_str)
    }

    /// Returns a text, or an empty one.
    pub(super) fn text_or_empty(&self, name: &str) -> String {
        self.text(name).unwrap_or_default().to_owned()
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        let Some(text) = self.text(name) else { return Ok(None) };
        match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(Reject::invalid(name, format!("{:?} is not a number", shortened(text))).into()),
        }
    }

    pub(super) fn duration(&self, name: &str) -> Option<Duration> {
        let ms = parse_duration(self.text(name)?).ok()?;
        Some(Duration::from_millis(ms))
    }

    /// Returns an instant in milliseconds since 1970. A duration counts back from `now`.
    pub(super) fn instant(&self, name: &str, now: Timestamp) -> Option<i64> {
        let text = self.text(name)?;
        if let Some(at) = instant(text) {
            return Some(at.as_millis());
        }
        let ago = parse_duration(text).ok()?;
        Some(now.plus_millis(-i64::try_from(ago).unwrap_or(i64::MAX)).as_millis())
    }

    pub(super) fn map(&self, name: &str) -> BTreeMap<String, String> {
        let pairs = self.list(name).iter().filter_map(|text| text.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns days since 1970.
    pub(super) fn days(&self, name: &str) -> Vec<i32> {
        self.list(name).iter().filter_map(|text| day_of(text)).collect()
    }

    pub(super) fn intervals(&self, name: &str) -> Vec<(Timestamp, Timestamp)> {
        self.list(name).iter().filter_map(|text| interval(text)).collect()
    }
}

fn find<'a>(name: &str, known: &'a [Parameter]) -> Result<&'a Parameter, Problem> {
    if let Some(parameter) = known.iter().find(|parameter| parameter.name == name) {
        return Ok(parameter);
    }
    let name = shortened(name);
    let names: Vec<&str> = known.iter().map(|parameter| parameter.name).collect();
    let detail = match (nearest(&name, &names), names.is_empty()) {
        (Some(meant), _) => format!("unknown parameter {name:?}; did you mean {meant:?}?"),
        (None, true) => format!("unknown parameter {name:?}; this request has none"),
        (None, false) => format!("unknown parameter {name:?}; expected {}", names.join(", ")),
    };
    Err(Problem::malformed(&name, detail))
}

fn wrong(parameter: &Parameter, given: &str) -> Problem {
    let problem = format!("{given} is not {}", parameter.kind.expected());
    Reject::invalid(parameter.name, problem).into()
}

/// Returns the texts of a JSON value, unless it has the wrong type.
fn texts(kind: Kind, value: &Value) -> Option<Vec<String>> {
    match (kind, value) {
        (_, Value::Null) => Some(Vec::new()),
        (Kind::Flag, Value::Bool(is_set)) => Some(is_set.then(|| TRUE.to_owned()).into_iter().collect()),
        (Kind::Number(_), Value::Number(number)) => Some(vec![number.to_string()]),
        (Kind::Map, Value::Object(entries)) => {
            let pair = |(name, value): (&String, &Value)| Some(format!("{name}={}", value.as_str()?));
            // The sign would end the name too early.
            let is_name = |name: &String| !name.is_empty() && !name.contains('=');
            entries
                .keys()
                .all(is_name)
                .then(|| entries.iter().map(pair).collect())?
        }
        (Kind::Intervals, Value::Array(items)) => items
            .iter()
            .map(|item| {
                let fields = item.as_object().filter(|fields| fields.len() == 2)?;
                Some(format!(
                    "{}/{}",
                    fields.get("from")?.as_str()?,
                    fields.get("to")?.as_str()?
                ))
            })
            .collect(),
        (Kind::Words(_) | Kind::Texts | Kind::Days, Value::Array(items)) => {
            items.iter().map(|item| item.as_str().map(str::to_owned)).collect()
        }
        (Kind::Text | Kind::Instant | Kind::Past | Kind::Duration | Kind::Word(_), Value::String(text)) => {
            Some(vec![text.clone()])
        }
        _ => None,
    }
}

fn instant(text: &str) -> Option<Timestamp> {
    text.parse().ok()
}

fn interval(text: &str) -> Option<(Timestamp, Timestamp)> {
    let (from, to) = text.split_once('/')?;
    Some((instant(from)?, instant(to)?)).filter(|(from, to)| from < to)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &[Parameter] = &[
        parameter("name", Kind::Text).required(),
        parameter("since", Kind::Past),
        parameter("limit", Kind::Number(1000)),
        parameter("failing", Kind::Flag),
        parameter("state", Kind::Words(&["failed", "lost"])),
        parameter("label", Kind::Map),
        parameter("days", Kind::Days),
        parameter("intervals", Kind::Intervals),
    ];

    const fn parameter(name: &'static str, kind: Kind) -> Parameter {
        Parameter::new(name, kind, "")
    }

    #[test]
    fn queries_are_read_by_their_parameters() {
        let now = Timestamp::from_millis(100_000_000);
        let query = "name=a+b&since=1h&limit=7&failing&state=FAILED,lost&label=a=b%3Dc&label=d=";
        let values = Values::of_query(query, KNOWN).unwrap();
        assert_eq!(values.text("name"), Some("a b"));
        assert_eq!(values.instant("since", now), Some(96_400_000));
        assert_eq!(values.number::<u32>("limit").unwrap(), Some(7));
        assert!(values.has("failing") && !values.has("days"));
        assert_eq!(values.list("state"), ["failed", "lost"]);
        let labels = [("a", "b=c"), ("d", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(values.map("label"), labels.into());
        let values = Values::of_query("since=1970-01-02T01:00:00+01:00&failing=false", KNOWN).unwrap();
        assert_eq!(values.instant("since", now), Some(86_400_000));
        assert!(!values.has("failing"));
    }

    #[test]
    fn wrong_queries_name_the_parameter_and_what_is_accepted() {
        for (query, field, status, part) in [
            ("nam=x", "nam", 400, "did you mean \"name\"?"),
            ("x", "x", 400, "expected name, since"),
            ("name=a&name=b", "name", 400, "twice"),
            ("limit=-1", "limit", 422, "a whole number"),
            ("limit=1001", "limit", 422, "up to 1000"),
            ("since=soon", "since", 422, "24h"),
            ("state=dead", "state", 422, "failed, lost"),
            ("failing=perhaps", "failing", 422, "true or false"),
            ("label=x", "label", 422, "KEY=VALUE"),
        ] {
            let problem = Values::of_query(query, KNOWN).unwrap_err();
            assert_eq!(
                (problem.status.as_u16(), problem.failure.field.as_str()),
                (status, field),
                "{query}"
            );
            assert!(
                problem.failure.message.contains(part),
                "{query}: {}",
                problem.failure.message
            );
        }
    }

    #[test]
    fn fields_have_the_types_of_their_schema() {
        let read = |value: Value| Values::of_fields(value.as_object().unwrap(), KNOWN);
        let values = read(json!({
            "name": "a", "limit": 7, "failing": true, "label": { "a": "b" }, "days": ["1970-01-03"],
            "intervals": [{ "from": "1970-01-01T00:00:00Z", "to": "1970-01-01T00:00:01Z" }], "since": null,
        }));
        let values = values.unwrap();
        assert_eq!(values.days("days"), [2]);
        let second = (Timestamp::from_millis(0), Timestamp::from_millis(1000));
        assert_eq!(values.intervals("intervals"), [second]);
        assert!(values.has("failing") && !values.has("since"));
        for (value, field, status) in [
            (json!({ "name": 7 }), "name", 422),
            (json!({ "name": null, "limit": 7 }), "name", 422),
            (json!({ "limit": "7" }), "limit", 422),
            (json!({ "limit": 1.5 }), "limit", 422),
            (json!({ "failing": "true" }), "failing", 422),
            (json!({ "label": { "a=b": "c" } }), "label", 422),
            (json!({ "label": ["a=b"] }), "label", 422),
            (json!({ "days": ["1970-02-30"] }), "days", 422),
            (json!({ "days": "1970-02-28" }), "days", 422),
            (
                json!({ "intervals": [{ "from": "1970-01-02T00:00:00Z", "to": "1970-01-01T00:00:00Z" }] }),
                "intervals",
                422,
            ),
            (json!({ "nmae": "a" }), "nmae", 400),
        ] {
            let problem = read(value.clone()).unwrap_err();
            assert_eq!(
                (problem.failure.field.as_str(), problem.status.as_u16()),
                (field, status),
                "{value}"
            );
        }
    }
}
