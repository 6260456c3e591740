//! Manages the limit on open files.
//!
//! Client sockets must not use up all file descriptors, because a node stops if it cannot open a
//! database file. The node therefore raises the limit at startup, reserves some descriptors for
//! files, and derives the connection limit from the rest.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Soft limit on open files that a node asks for. Its systemd unit sets the same value. The limit
/// is not higher because commands inherit it, and some commands try to close every possible
/// descriptor.
const SOFT_LIMIT_TARGET: u64 = 65_536;
/// Number of file descriptors reserved for the log, tables, peers and runs. At most half of the
/// open-file limit is reserved.
const RESERVED_FILES: u64 = 2048;

/// Raises this process's soft limit on open files, within the hard limit. In shells and containers,
/// the soft limit is often only 1,024.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(SOFT_LIMIT_TARGET, |maximum| maximum.min(SOFT_LIMIT_TARGET));
    if current.is_some_and(|current| current < wanted) {
        // Ignore a failure, because `SocketLimits::from_rlimit` warns if the limit stays too low.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

/// Limits of the client port.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct SocketLimits {
    pub(crate) connections_max: u32,
    pub(crate) handshakes_max: u32,
}

impl SocketLimits {
    /// Derives the socket limits from the setting `connections_max` and the open-file limit. Warns
    /// if fewer connections are possible than configured.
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

    /// Divides up the unreserved file descriptors: 4/6 for connections, 1/6 for handshakes, and 1/6
    /// for the streams that a follower forwards to the leader.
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
