//! Schedule errors.

use std::fmt::Display;

/// An invalid schedule.
///
/// Each message says what is wrong, where in the schedule the mistake is, and what would be
/// accepted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScheduleError {
    /// A part is malformed, missing, unknown or too big, or parts contradict each other.
    #[error("{0}")]
    Invalid(String),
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
    #[error("rrule: {rule:?} is too sparse or too large to evaluate: {why}")]
    TooCostly {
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
        form: &str,
        part: impl Display,
        value: &str,
        expected: impl Display,
    ) -> Self {
        let value = truncate_for_message(value);
        Self::Invalid(format!("{form}: {part} {value:?} is not valid: expected {expected}"))
    }
}

/// Rejects a size above `size_max`. `subject` names what was measured, for the message.
pub(super) fn check_size(
    form: &str,
    subject: &str,
    size: usize,
    size_max: usize,
) -> Result<(), ScheduleError> {
    if size > size_max {
        return Err(ScheduleError::Invalid(format!(
            "{form}: {subject} is {size}, at most {size_max} are accepted"
        )));
    }
    Ok(())
}
