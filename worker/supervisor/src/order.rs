//! What a worker tells a supervisor to do, and why an attempt is ended. The numbers are in [attempt files](crate::AttemptFile).

/// Why an attempt is ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// The cluster has cancelled it, or its file was deleted.
    Cancelled = 1,
    /// The worker stops, and the attempt cannot survive that.
    Leaving = 2,
    /// Its lease has expired.
    Contact = 3,
    /// Its time limit has expired.
    Limit = 4,
}

impl StopReason {
    /// Returns the reason with this number.
    pub fn from_code(code: u64) -> Option<Self> {
        [Self::Cancelled, Self::Leaving, Self::Contact, Self::Limit].into_iter().find(|why| *why as u64 == code)
    }
}

/// An order to a supervisor. Repeating it has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SupervisorCommand {
    /// Sends SIGTERM, and SIGKILL after the grace time.
    Terminate(StopReason),
    /// Sends SIGKILL.
    Kill(StopReason),
    /// Ends the supervisor of a container that is over.
    Release,
}

impl SupervisorCommand {
    /// Returns the number of the order.
    pub fn code(self) -> u64 {
        match self {
            SupervisorCommand::Terminate(why) => 0x100 | why as u64,
            SupervisorCommand::Kill(why) => 0x200 | why as u64,
            SupervisorCommand::Release => 0x300,
        }
    }

    /// Returns `None` for an order of a newer version.
    pub(crate) fn from_code(code: u64) -> Option<Self> {
        match code >> 8 {
            1 => StopReason::from_code(code & 0xff).map(SupervisorCommand::Terminate),
            2 => StopReason::from_code(code & 0xff).map(SupervisorCommand::Kill),
            3 => Some(SupervisorCommand::Release),
            _ => None,
        }
    }
}
