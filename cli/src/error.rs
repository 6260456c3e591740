//! Errors, and their exit codes.
//!
//! Verbs return an error instead of exiting, so that `main` prints it and picks the exit code in
//! one place. Scripts rely on these codes to tell a rejected request from an unreachable cluster.

use std::fmt;
use std::io;

use sched_client::ClientError;

/// Exit code if the cluster rejected the request, or if the awaited task or run has failed.
pub(crate) const REFUSED: u8 = 1;

/// Wrong usage; nothing was sent.
pub(crate) const USAGE: u8 = 2;

/// No node replied.
pub(crate) const UNREACHABLE: u8 = 3;

/// No such task or run.
pub(crate) const NOT_FOUND: u8 = 4;

/// A task file differs from the cluster, and `--exit-code` was given.
pub(crate) const DIFFERENT: u8 = 5;

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// Wrong usage.
    #[error("{0}")]
    Usage(String),
    /// A request failed.
    #[error("{0}")]
    Client(Box<ClientError>),
    /// A request failed for one of several items. The string names that item.
    #[error("{0}: {1}")]
    About(String, Box<ClientError>),
    /// Another error, with advice for the user.
    #[error("{0}\n{1}")]
    Advised(Box<CliError>, String),
    /// The command failed, and its messages are already printed.
    #[error("")]
    AlreadyReported(u8),
    /// The data could not be written.
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
    /// No task or run matches the arguments.
    #[error("{0}")]
    NotFound(String),
    /// A check, or a step on this machine, has failed.
    #[error("{0}")]
    Failed(String),
}

impl CliError {
    /// Returns a usage error with the given message.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        CliError::Usage(message.to_string())
    }

    /// Returns a function for `map_err` that makes a usage error about `subject`, such as a flag or
    /// a file.
    pub(crate) fn usage_of<E: fmt::Display>(subject: impl fmt::Display) -> impl Fn(E) -> Self {
        move |error| CliError::Usage(format!("{subject}: {error}"))
    }

    /// Returns the exit code.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            CliError::Usage(_) => USAGE,
            CliError::Client(error) | CliError::About(_, error) => match **error {
                ClientError::Endpoint { .. }
                | ClientError::Credentials(_)
                | ClientError::Invalid(_) => USAGE,
                _ if error.is_unreachable() => UNREACHABLE,
                _ if error.is_not_found() => NOT_FOUND,
                _ => REFUSED,
            },
            CliError::Advised(error, _) => error.exit_code(),
            CliError::NotFound(_) => NOT_FOUND,
            CliError::AlreadyReported(code) => *code,
            // A closed pipe is not an error: in `schedcli list | head`, the reader stops on
            // purpose.
            CliError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            CliError::Output(_) | CliError::Failed(_) => REFUSED,
        }
    }

    /// Whether the error needs no message.
    pub(crate) fn is_silent(&self) -> bool {
        matches!(self, CliError::AlreadyReported(_)) || self.exit_code() == 0
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        CliError::Client(Box::new(error))
    }
}
