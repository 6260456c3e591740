//! The error type for a schedule that cannot be translated.
//!
//! Its variants separate jobs that are broken in the other system from valid jobs that cannot be
//! imported.

/// The reason why a schedule from another system cannot be translated.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TranslationError {
    /// The other system rejects the schedule too.
    #[error("{0}")]
    Refused(String),
    /// The other system accepts the schedule, but no time ever matches it.
    #[error("never runs there: no time matches")]
    Never,
    /// The schedule is valid in the other system, but our schedules cannot express its run times.
    #[error("{0}")]
    Unsupported(String),
}
