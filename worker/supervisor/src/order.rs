//! Commands from a worker to a supervisor, and the reasons for stopping an attempt. Their numeric
//! codes are stored in [attempt files](crate::AttemptFile).
//!
//! Elsewhere in this crate, a [`SupervisorCommand`] is called an *order*, to tell it from the
//! command that a task runs.

/// Why an attempt is ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// The cluster has cancelled the attempt, or the attempt file was deleted.
    Cancelled = 1,
    /// The worker is stopping, and the attempt cannot keep running without it.
    Leaving = 2,
    /// The attempt's lease has expired, because there was no contact with the leader.
    Contact = 3,
    /// The attempt has reached its time limit.
    Limit = 4,
}

impl StopReason {
    /// Returns the reason with this number.
    pub fn from_code(code: u64) -> Option<Self> {
        [Self::Cancelled, Self::Leaving, Self::Contact, Self::Limit]
            .into_iter()
            .find(|reason| *reason as u64 == code)
    }
}

/// A command from the worker to a supervisor. Sending the same command again has no further effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SupervisorCommand {
    /// Sends SIGTERM, and SIGKILL after the grace time.
    Terminate(StopReason),
    /// Sends SIGKILL.
    Kill(StopReason),
    /// Tells a container's supervisor to exit, because the container has ended.
    Release,
}

impl SupervisorCommand {
    /// Returns the command's numeric code. Its lowest byte is the [`StopReason`], and the next byte
    /// is the kind of command.
    pub fn code(self) -> u64 {
        match self {
            SupervisorCommand::Terminate(reason) => 0x100 | reason as u64,
            SupervisorCommand::Kill(reason) => 0x200 | reason as u64,
            SupervisorCommand::Release => 0x300,
        }
    }

    /// Decodes a command from its numeric code. Returns `None` for an unknown code, which a newer
    /// worker may send.
    pub(crate) fn from_code(code: u64) -> Option<Self> {
        match code >> 8 {
            1 => StopReason::from_code(code & 0xff).map(SupervisorCommand::Terminate),
            2 => StopReason::from_code(code & 0xff).map(SupervisorCommand::Kill),
            3 => Some(SupervisorCommand::Release),
            _ => None,
        }
    }
}
