//! The limit of open files. Sockets of callers must not use it up: a node that cannot open a file of its tables stops.
//!
//! So the node raises the limit at its start, keeps a reserve for files, and derives the limit of connections from the rest.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Soft limit that a node asks for, as in its systemd unit. Commands inherit it, and some of them close each possible descriptor.
const SOFT_LIMIT_TARGET: u64 = 65_536;
/// Files that are kept for log, tables, peers and runs, or half of a lower limit.
const RESERVED_FILES: u64 = 2048;

/// Raises the soft limit of this process, as far as the hard limit allows. Shells and containers often begin with 1,024.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(SOFT_LIMIT_TARGET, |maximum| maximum.min(SOFT_LIMIT_TARGET));
    if current.is_some_and(|current| current < wanted) {
        let current = Some(wanted);
        // `SocketLimits::from_rlimit` reports a limit that stays too low.
        let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
    }
}

/// Limits of the client port.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct SocketLimits {
    pub(crate) connections_max: u32,
    pub(crate) handshakes_max: u32,
}

impl SocketLimits {
    /// Returns the limits for a setting, and warns if the limit of open files lowers it.
    pub(crate) fn from_rlimit(connections_max: u32) -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let sockets = Self::from_file_limit(files, connections_max);
        if sockets.connections_max < connections_max {
            tracing::warn!(
                files,
                connections_max = sockets.connections_max,
                "the limit of open files lowers the limit of connections"
            );
        }
        sockets
    }

    /// Of six spare files, connections get four, handshakes one, and the streams that a follower passes on to the leader one.
    fn from_file_limit(files: u64, connections_max: u32) -> Self {
        let spare = files - RESERVED_FILES.min(files / 2);
        let sixth = u32::try_from(spare / 6).unwrap_or(u32::MAX).max(1);
        Self {
            connections_max: connections_max.min(sixth.saturating_mul(4)),
            handshakes_max: connections_max.min(sixth),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_limits_leave_file_descriptors_for_storage() {
        for (files, setting, connections_max, handshakes_max) in [
            (0, 16_384, 4, 1),
            (1024, 16_384, 340, 85),
            (20_000, 16_384, 11_968, 2992),
            (SOFT_LIMIT_TARGET, 16_384, 16_384, 10_581),
            (SOFT_LIMIT_TARGET, 10, 10, 10),
            (u64::MAX, u32::MAX, u32::MAX, u32::MAX),
        ] {
            let expected = SocketLimits { connections_max, handshakes_max };
            assert_eq!(SocketLimits::from_file_limit(files, setting), expected, "{files} files");
        }
    }
}
