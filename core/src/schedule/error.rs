//! Schedule errors.

/// An invalid schedule.
///
/// Each message says what is wrong, where in the schedule the mistake is, and what would be accepted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScheduleError {
    /// A malformed part.
    #[error("{form}: {part} {value:?} is not valid: expected {expected}")]
    Invalid {
        /// Form of schedule: `cron`, `rrule`, `every` or `duration`.
        form: &'static str,
        /// Name of the part, such as `BYMONTH` or `hour`.
        part: String,
        /// The given value, shortened if it is long.
        value: String,
        /// Accepted values, with an example.
        expected: String,
    },
    /// A missing part.
    #[error("{form}: {part} is missing: expected {expected}")]
    Missing {
        /// Form of schedule.
        form: &'static str,
        /// Name of the part.
        part: &'static str,
        /// Accepted values, with an example.
        expected: &'static str,
    },
    /// The schedule has parts that cannot be used together.
    #[error("{form}: {what}: {instead}")]
    Contradiction {
        /// Form of schedule.
        form: &'static str,
        /// The conflict.
        what: String,
        /// What to write instead.
        instead: String,
    },
    /// An exceeded limit.
    #[error("{form}: {what} is {size}, at most {most} are accepted")]
    TooBig {
        /// Form of schedule.
        form: &'static str,
        /// Description of the quantity that exceeds the limit, including its unit.
        what: &'static str,
        /// Actual size.
        size: u64,
        /// Largest accepted size.
        most: u64,
    },
    /// A time zone that this node's zone data does not have.
    #[error("time zone {zone:?} is not known: expected an IANA name such as \"UTC\" or \"Europe/Zurich\"")]
    UnknownZone {
        /// The given name, shortened if it is long.
        zone: String,
    },
    /// A rule without any occurrence.
    #[error("{form}: {rule:?} never occurs: {why}")]
    Impossible {
        /// Form of schedule.
        form: &'static str,
        /// The given rule, shortened if it is long.
        rule: String,
        /// The reason, if known.
        why: String,
    },
    /// A search for an occurrence, or the evaluation of COUNT, exceeded its step limit.
    #[error("{form}: {rule:?} is too sparse or too large to evaluate: {why}")]
    TooCostly {
        /// Form of schedule.
        form: &'static str,
        /// The given rule, shortened if it is long.
        rule: String,
        /// The exceeded limit, and what to write instead.
        why: String,
    },
}

/// Maximum number of characters of the caller's input that an error message quotes.
const QUOTED_CHARS_MAX: usize = 60;

/// Returns `text`, shortened for use in a message.
pub(crate) fn truncate_for_message(text: &str) -> String {
    crate::text::shortened_to(text, QUOTED_CHARS_MAX)
}

impl ScheduleError {
    /// Returns an error for a malformed part.
    pub(crate) fn invalid(
        form: &'static str,
        part: impl Into<String>,
        value: &str,
        expected: impl Into<String>,
    ) -> Self {
        Self::Invalid { form, part: part.into(), value: truncate_for_message(value), expected: expected.into() }
    }
}

/// Rejects a size above `most`.
pub(super) fn check_size(
    form: &'static str,
    what: &'static str,
    size: usize,
    most: usize,
) -> Result<(), ScheduleError> {
    if size > most {
        return Err(ScheduleError::TooBig { form, what, size: size as u64, most: most as u64 });
    }
    Ok(())
}
