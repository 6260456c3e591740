//! Describes a process and how to supervise it. The worker writes this description to the
//! supervisor's socket.

use std::ffi::OsString;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::Lease;
use crate::cgroup::RunCgroup;
use crate::pam::Login;

/// Maximum size of an encoded process description. This is ample, because a task and its secrets
/// are limited to about 1 MiB.
const BYTES_MAX: usize = 16 * 1024 * 1024;

/// User and group ids of a process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// All group ids, including the primary one.
    pub groups: Vec<u32>,
}

/// Resource limits of a process, enforced by the system. If a field is `None`, the process inherits
/// the worker's limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Processor time in seconds, after which the process is ended.
    pub cpu_s: Option<u64>,
    /// Maximum size of the address space, in bytes. Allocations that would exceed this size fail.
    pub memory_bytes: Option<u64>,
    /// Maximum number of open files.
    pub files: Option<u32>,
}

/// Description of a process and its supervision.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ProcessSpec {
    /// Program and arguments.
    pub argv: Vec<OsString>,
    /// The whole environment of the process.
    pub env: Vec<(OsString, OsString)>,
    /// Candidates for the working directory. If the process can enter several of them, it starts in
    /// the one that is listed last.
    pub dirs: Vec<PathBuf>,

    /// User, if it differs from the supervisor's.
    pub user: Option<Credentials>,
    /// File mode creation mask, if it differs from the supervisor's.
    pub umask: Option<u32>,
    /// A folder that the process enters before it switches user, because the new user may lack
    /// access to the parent folders.
    pub entry: Option<PathBuf>,
    /// The PAM session to open for the user. Variables in [`env`](Self::env) override the variables
    /// that the session sets.
    pub login: Option<Login>,
    /// Resource limits.
    pub limits: Limits,

    /// Whether processes may continue after the main process has ended.
    pub keep_processes: bool,
    /// Maximum run time.
    pub time_limit: Option<Duration>,
    /// Time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// Deadline for starting the process, as time since boot.
    pub starts_by: Option<Duration>,
    /// The attempt's lease. `None` if the process may run without contact to the leader.
    pub lease: Option<Lease>,
    /// Cgroup of the run.
    pub leaf: Option<RunCgroup>,

    /// The worker's description of the attempt, which the supervisor writes to the attempt file
    /// unchanged.
    pub record: Vec<u8>,
    /// Secret values to mask before output is written to the attempt file.
    pub secrets: Vec<Vec<u8>>,
}

impl ProcessSpec {
    /// Encodes this `ProcessSpec` as a length prefix followed by JSON.
    ///
    /// # Errors
    /// Fails if a string contains a zero byte, if a path is not UTF-8, or if the encoded result is
    /// too long.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let variables =
            self.env.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let arguments = self.argv.iter().map(|argument| argument.as_bytes());
        let has_zero_byte = variables.chain(arguments).any(|text| text.contains(&0));
        if has_zero_byte {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                "an argument or a variable contains a zero byte",
            ));
        }

        let json = serde_json::to_vec(self)?;
        if json.len() > BYTES_MAX {
            return Err(Errno::TOOBIG.into());
        }

        let prefix = (json.len() as u32).to_le_bytes();
        Ok([&prefix[..], &json[..]].concat())
    }

    /// Reads exactly one encoded description, and leaves any later bytes unread.
    pub(crate) fn read(mut reader: impl Read) -> io::Result<Self> {
        let mut prefix = [0; 4];
        reader.read_exact(&mut prefix)?;
        let length = u32::from_le_bytes(prefix) as usize;
        if length > BYTES_MAX {
            return Err(Errno::TOOBIG.into());
        }

        let mut bytes = vec![0; length];
        reader.read_exact(&mut bytes)?;
        serde_json::from_slice(&bytes).map_err(|_| Errno::INVAL.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CgroupVersion;

    #[test]
    fn specs_survive_a_round_trip() {
        let full = ProcessSpec {
            argv: vec!["/bin/sh".into(), "--".into(), "a=b".into(), OsString::new()],
            env: vec![("A".into(), "b=c\n".into()), ("EMPTY".into(), OsString::new())],
            dirs: vec!["/".into(), "/a b/=c".into()],
            user: Some(Credentials { uid: 34, gid: 35, groups: vec![35, 4] }),
            umask: Some(0o27),
            entry: Some("/data/work".into()),
            login: Some(Login { service: "cron".into(), user: "ann".into() }),
            keep_processes: true,
            limits: Limits { cpu_s: Some(1), memory_bytes: Some(u64::MAX), files: Some(3) },
            time_limit: Some(Duration::from_millis(1500)),
            grace: Duration::from_secs(5),
            starts_by: Some(Duration::from_secs(4)),
            lease: Some(Lease { since: Duration::from_secs(100), length: Duration::from_secs(10) }),
            leaf: Some(RunCgroup::new(CgroupVersion::V2, "/sys/fs/cgroup/x".into())),
            record: vec![0, 255, b'='],
            secrets: vec![Vec::new(), b"a\0b".to_vec()],
        };
        let bare = ProcessSpec { argv: vec!["true".into()], ..ProcessSpec::default() };

        for spec in [full, bare] {
            let mut sent = spec.encode().unwrap();
            sent.extend_from_slice(b"kill\n");
            let mut from = &sent[..];
            assert_eq!(ProcessSpec::read(&mut from).unwrap(), spec);
            assert_eq!(from, b"kill\n", "an order that follows is not touched");
        }
    }

    #[test]
    fn invalid_specs_are_refused() {
        let incomplete = ProcessSpec::read(&b"\x02\0\0\0{}"[..]).unwrap_err();
        assert_eq!(Errno::from_io_error(&incomplete), Some(Errno::INVAL));
        let cut = ProcessSpec::read(&b"\x09\0\0\0--\0x"[..]).unwrap_err();
        assert_eq!(cut.kind(), ErrorKind::UnexpectedEof);
        let endless = ProcessSpec::read(&[0xff_u8; 64][..]).unwrap_err();
        assert_eq!(Errno::from_io_error(&endless), Some(Errno::TOOBIG));

        for (argument, value) in [("a\0b", ""), ("a", "b\0c")] {
            let spec = ProcessSpec {
                argv: vec![argument.into()],
                env: vec![("A".into(), value.into())],
                ..ProcessSpec::default()
            };
            assert_eq!(spec.encode().unwrap_err().kind(), ErrorKind::InvalidInput);
        }
    }
}
