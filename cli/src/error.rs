//! Errors, and their exit codes.

use sched_client::ClientError;
use std::fmt;
use std::io;

/// Refused by the cluster, or the awaited task or run has failed.
pub(crate) const REFUSED: u8 = 1;
/// Wrong usage; nothing was sent.
pub(crate) const USAGE: u8 = 2;
/// No node answered.
pub(crate) const UNREACHABLE: u8 = 3;
/// No such task or run.
pub(crate) const NOT_FOUND: u8 = 4;

/// Why a command did not succeed.
#[derive(Debug)]
pub(crate) enum CliError {
    /// Wrong usage.
    Usage(String),
    /// A call failed.
    Client(Box<ClientError>),
    /// A call for one of several things failed.
    About(String, Box<ClientError>),
    /// A call failed; with advice for the user.
    Advised(Box<ClientError>, &'static str),
    /// The command failed, and its messages are already printed.
    AlreadyReported(u8),
    /// The data could not be written.
    Output(io::Error),
    /// A check, or a step on this machine, has failed.
    Failed(String),
}

impl CliError {
    /// Returns wrong usage with the message of another error.
    pub(crate) fn usage(problem: impl fmt::Display) -> Self {
        CliError::Usage(problem.to_string())
    }

    /// Returns the exit code.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            CliError::Usage(_) => USAGE,
            CliError::Client(error) | CliError::About(_, error) | CliError::Advised(error, _) => {
                client_exit_code(error)
            }
            CliError::AlreadyReported(code) => *code,
            // The reader has seen enough: `schedcli list | head`.
            CliError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            CliError::Output(_) | CliError::Failed(_) => REFUSED,
        }
    }

    /// Whether the error needs no message.
    pub(crate) fn is_silent(&self) -> bool {
        match self {
            CliError::AlreadyReported(_) => true,
            CliError::Output(error) => error.kind() == io::ErrorKind::BrokenPipe,
            _ => false,
        }
    }
}

fn client_exit_code(error: &ClientError) -> u8 {
    match error {
        ClientError::Endpoint { .. } | ClientError::Credentials(_) | ClientError::Invalid(_) => USAGE,
        ClientError::Unreachable { .. } | ClientError::Protocol { .. } | ClientError::Untrusted { .. } => UNREACHABLE,
        ClientError::Refused(_) if error.is_not_found() => NOT_FOUND,
        ClientError::Refused(_) => REFUSED,
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CliError::Usage(problem) | CliError::Failed(problem) => f.write_str(problem),
            CliError::Client(error) => error.fmt(f),
            CliError::About(what, error) => write!(f, "{what}: {error}"),
            CliError::Advised(error, advice) => write!(f, "{error}\n{advice}"),
            CliError::AlreadyReported(_) => Ok(()),
            CliError::Output(error) => write!(f, "standard output: {error}"),
        }
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        CliError::Client(Box::new(error))
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        CliError::Output(error)
    }
}
