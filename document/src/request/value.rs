//! Types for the values in requests. Error messages use the `title` in a type's JSON schema to
//! describe the accepted values.

use std::collections::BTreeMap;
use std::str::FromStr;

use sched_core::Rejection;
use sched_core::schedule::parse_duration;
use schemars::JsonSchema;
use serde::Deserialize;

use super::RequestScope;

/// An instant in RFC 3339 format. The command line also accepts a local time.
#[derive(Deserialize, JsonSchema, Clone, Debug)]
#[schemars(title = "an instant, for example 2027-03-01T09:00:00Z", extend("format" = "date-time"))]
pub struct Time(String);

impl Time {
    /// Returns milliseconds since 1970.
    ///
    /// # Errors
    /// Fails if the text is not a valid time, or if it is a local time and `scope` has no time
    /// zone. The error names `field`.
    pub fn unix_ms(&self, field: &str, scope: &RequestScope<'_>) -> Result<i64, Rejection> {
        let instant = crate::parse_instant(&self.0, scope.zone.as_ref())
            .map_err(|error| Rejection::invalid(field, error))?;
        Ok(instant.as_millis())
    }

    /// Like [`Self::unix_ms`], for a field that may be absent.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::unix_ms`].
    pub fn optional_unix_ms(
        time: &Option<Self>,
        field: &str,
        scope: &RequestScope<'_>,
    ) -> Result<Option<i64>, Rejection> {
        time.as_ref().map(|time| time.unix_ms(field, scope)).transpose()
    }
}

impl From<String> for Time {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// A point in time, given as a timestamp or as a duration before now.
#[derive(Deserialize, JsonSchema, Clone, Debug)]
#[schemars(
    title = "an instant such as 2027-03-01T09:00:00Z, or how long ago: 24h",
    extend("format" = "date-time-or-age")
)]
pub struct InstantOrAge(String);

impl InstantOrAge {
    /// Returns the value as a duration, or `None` if it is not a duration.
    pub fn duration(&self) -> Option<Duration> {
        self.0.parse().ok()
    }

    /// Returns milliseconds since 1970, for a field that may be absent.
    ///
    /// # Errors
    /// Fails in the same cases as [`Time::unix_ms`].
    pub fn optional_unix_ms(
        value: &Option<Self>,
        field: &str,
        scope: &RequestScope<'_>,
    ) -> Result<Option<i64>, Rejection> {
        let Some(value) = value else { return Ok(None) };

        let unix_ms = match value.duration() {
            Some(age) => scope.now.plus_millis(-age.signed_ms()).as_millis(),
            None => Time(value.0.clone()).unix_ms(field, scope)?,
        };
        Ok(Some(unix_ms))
    }
}

impl From<String> for InstantOrAge {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// A length of time.
#[derive(Deserialize, JsonSchema, Clone, Copy, Default, Debug)]
#[serde(try_from = "String")]
#[schemars(title = "a length of time, for example 90s")]
pub struct Duration {
    /// Milliseconds.
    pub ms: u64,
}

impl Duration {
    /// Returns the milliseconds as a signed number, for arithmetic with timestamps.
    pub fn signed_ms(self) -> i64 {
        i64::try_from(self.ms).unwrap_or(i64::MAX)
    }
}

impl FromStr for Duration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_duration(text).map(|ms| Self { ms }).map_err(|error| error.to_string())
    }
}

impl TryFrom<String> for Duration {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// A label, written as `KEY=VALUE`.
#[derive(Deserialize, JsonSchema, Clone, Debug)]
#[serde(try_from = "String")]
#[schemars(title = "KEY=VALUE, for example gpu=yes", extend("pattern" = "^[^=]+="))]
pub struct Label {
    /// The label's key, which is never empty.
    pub key: String,
    /// Its value.
    pub value: String,
}

impl Label {
    /// Converts labels to the map that protobuf messages use.
    pub fn to_map(labels: &[Self]) -> BTreeMap<String, String> {
        labels.iter().map(|label| (label.key.clone(), label.value.clone())).collect()
    }
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => {
                Ok(Self { key: key.to_owned(), value: value.to_owned() })
            }
            _ => Err(format!("{text:?} is not KEY=VALUE, for example gpu=yes")),
        }
    }
}

impl TryFrom<String> for Label {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}
