//! Allow lists.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{Rejection, reject_if};
use crate::limits;
use crate::task::validate;

/// A set of allowed names. If the inner value is `None`, every name is allowed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AllowList(Option<BTreeSet<String>>);

impl AllowList {
    /// Allows every name.
    pub const ANY: Self = Self(None);

    /// Returns a list that allows only these names.
    pub fn from_names<N: Into<String>>(names: impl IntoIterator<Item = N>) -> Self {
        Self(Some(names.into_iter().map(Into::into).collect()))
    }

    /// Whether every name is allowed.
    pub fn is_any(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the allowed names, or `None` if every name is allowed.
    pub fn names(&self) -> Option<&BTreeSet<String>> {
        self.0.as_ref()
    }

    /// Whether a name is allowed.
    pub fn allows(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|names| names.contains(name))
    }

    /// Whether a name begins with an entry of the list.
    pub fn allows_by_prefix(&self, name: &str) -> bool {
        let Some(prefixes) = &self.0 else { return true };
        prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()))
    }

    /// Whether this list allows every name that `other` allows.
    pub fn is_superset_of(&self, other: &AllowList) -> bool {
        match (&self.0, &other.0) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(names), Some(others)) => others.is_subset(names),
        }
    }

    /// Returns the intersection of the two lists, or `None` if the intersection is empty.
    pub fn overlap(&self, other: &AllowList) -> Option<AllowList> {
        let intersection = match &self.0 {
            None => other.clone(),
            Some(names) => Self::from_names(names.iter().filter(|name| other.allows(name))),
        };
        let is_empty = intersection.names().is_some_and(BTreeSet::is_empty);
        if is_empty { None } else { Some(intersection) }
    }

    /// Checks that the list is not too long and that each name is valid.
    pub(crate) fn check(&self, field: &str) -> Result<(), Rejection> {
        let Some(names) = &self.0 else { return Ok(()) };

        let count = names.len();
        let count_max = limits::ALLOW_LIST_NAMES_MAX;
        reject_if(
            count > count_max,
            field,
            format_args!("{count} names given, at most {count_max}"),
        )?;

        for name in names {
            validate::validate_name(field, name)?;
        }
        Ok(())
    }
}

/// Writes the names, separated by commas. Writes `any` if every name is allowed, and `none` if the
/// list is empty.
impl fmt::Display for AllowList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            None => f.write_str("any"),
            Some(names) if names.is_empty() => f.write_str("none"),
            Some(names) => {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                f.write_str(&names.join(", "))
            }
        }
    }
}
