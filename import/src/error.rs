//! The error of translating a schedule.
//!
//! Its variants separate jobs that are broken in the other system from valid jobs that cannot be imported.

/// Why a schedule of another system has no counterpart here.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TranslationError {
    /// The other system rejects it.
    #[error("{0}")]
    Refused(String),
    /// The other system accepts the schedule, but no time ever matches it.
    #[error("never runs there: no time matches")]
    Never,
    /// The other system runs it, but not at times that a schedule can name.
    #[error("{0}")]
    Unsupported(String),
}
