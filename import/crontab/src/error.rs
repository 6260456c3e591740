//! The faults for which cron ignores a crontab.

/// Cron refuses a longer command, and silently cuts a longer line with a variable.
pub(crate) const TEXT_BYTES_MAX: usize = 998;

/// The reason why cron ignores a whole crontab.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CrontabError {
    /// Number of the line, from 1.
    pub line: usize,
    /// What is wrong with the line.
    pub error: SyntaxError,
}

/// A fault in a line. Its message never quotes the line, which may hold a password.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SyntaxError {
    /// The first field. A malformed variable fails here too, because cron then takes it for a job.
    #[error("the line begins with neither a minute from 0 to 59 nor a variable such as A=\"b\"")]
    Minute,
    /// The second field.
    #[error("the hour is invalid; expected 0 to 23")]
    Hour,
    /// The third field.
    #[error("the day of the month is invalid; expected 1 to 31")]
    Day,
    /// The fourth field.
    #[error("the month is invalid; expected 1 to 12, or jan to dec")]
    Month,
    /// The fifth field.
    #[error("the weekday is invalid; expected 0 to 7, or sun to sat")]
    Weekday,
    /// An unknown word after `@`.
    #[error("the word after @ is unknown; expected for example @daily or @reboot")]
    Macro,
    /// A line of a system crontab ends too early.
    #[error("the schedule must be followed by a user and a command")]
    NoCommand,
    /// The command of a user's crontab begins with a star.
    #[error("the schedule has more than five fields")]
    SixthField,
    /// The command is too long.
    #[error("the command has more than {TEXT_BYTES_MAX} bytes")]
    CommandTooLong,
    /// The file ends within a job or a variable.
    #[error("the last line has no line break")]
    NoLineBreak,
    /// The file is too long.
    #[error("the file has more than 10,000 lines")]
    TooManyLines,
}
