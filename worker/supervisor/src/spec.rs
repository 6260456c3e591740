//! Describes a process and how to supervise it. The worker writes this description to the supervisor's socket.
//!
//! The encoding is a list of `name=value` strings, which needs no serialization library and keeps the supervisor program small. Unknown
//! names are rejected.

use crate::Lease;
use crate::assignment::{assignment, split_assignment};
use crate::cgroup::{CgroupVersion, RunCgroup};
use crate::pam::Login;
use crate::pre_exec::{Credentials, Limits};
use data_encoding::BASE64;
use rustix::io::Errno;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// Separator between the settings and the process's arguments in an encoded process description.
const ARGV_SEPARATOR: &str = "--";
/// Size of the length prefix in an encoded description. The prefix counts all the bytes that follow it.
const LENGTH_BYTES: usize = size_of::<u32>();
/// Maximum size of an encoded process description. This is ample, because the kernel accepts less than 8 MiB of arguments and environment.
const BYTES_MAX: usize = 16 * 1024 * 1024;

/// Description of a process and its supervision.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ProcessSpec {
    /// Program and arguments.
    pub argv: Vec<String>,
    /// The whole environment of the process.
    pub env: Vec<(OsString, OsString)>,
    /// Candidates for the working directory. If the process can enter several of them, it starts in the one that is listed last.
    pub dirs: Vec<PathBuf>,
    /// User, if it differs from the supervisor's.
    pub user: Option<Credentials>,
    /// File mode creation mask, if it differs from the supervisor's.
    pub umask: Option<u32>,
    /// A folder that the process enters before it switches user, because the new user may lack access to the parent folders.
    pub entry: Option<PathBuf>,
    /// The PAM session to open for the user. Variables in [`env`](Self::env) override the variables that the session sets.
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
    /// The worker's description of the attempt, which the supervisor writes to the attempt file unchanged.
    pub record: Vec<u8>,
    /// Secret values to mask before output is written to the attempt file.
    pub secrets: Vec<Vec<u8>>,
}

impl ProcessSpec {
    /// Encodes this `ProcessSpec` as a length prefix followed by zero-terminated strings.
    ///
    /// # Errors
    /// Fails if a string contains a zero byte, or if the encoded result is too long.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; LENGTH_BYTES];
        for text in self.to_args() {
            if text.as_bytes().contains(&0) {
                let problem = "an argument, a variable or a path contains a zero byte";
                return Err(io::Error::new(ErrorKind::InvalidInput, problem));
            }
            bytes.extend_from_slice(text.as_bytes());
            bytes.push(0);
        }
        let length = bytes.len() - LENGTH_BYTES;
        let length = u32::try_from(length).ok().filter(|_| length <= BYTES_MAX);
        bytes[..LENGTH_BYTES].copy_from_slice(&length.ok_or(Errno::TOOBIG)?.to_le_bytes());
        Ok(bytes)
    }

    /// Reads exactly one encoded description, and leaves any later bytes unread.
    pub(crate) fn read(mut from: impl Read) -> io::Result<Self> {
        let mut length = [0; LENGTH_BYTES];
        from.read_exact(&mut length)?;
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        if length > BYTES_MAX {
            return Err(Errno::TOOBIG.into());
        }
        let mut bytes = vec![0; length];
        from.read_exact(&mut bytes)?;
        Self::decode(&bytes).ok_or_else(|| Errno::INVAL.into())
    }

    /// Converts this spec to a list of strings: first the settings as `name=value`, then a separator, and then the process's arguments.
    fn to_args(&self) -> Vec<OsString> {
        let mut args = Vec::new();
        let mut number = |name: &str, value: Option<u64>| {
            args.extend(value.map(|value| OsString::from(format!("{name}={value}"))));
        };
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        if let Some(user) = &self.user {
            number("uid", Some(user.uid.into()));
            number("gid", Some(user.gid.into()));
            user.groups.iter().for_each(|group| number("group", Some((*group).into())));
        }
        number("umask", self.umask.map(u64::from));
        number("keep_processes", self.keep_processes.then_some(1));
        number("cpu_s", self.limits.cpu_s);
        number("memory_bytes", self.limits.memory_bytes);
        number("files", self.limits.files.map(u64::from));
        number("time_limit_ms", self.time_limit.map(millis));
        number("grace_ms", Some(millis(self.grace)));
        number("starts_by_ms", self.starts_by.map(millis));
        number("lease_since_ms", self.lease.map(|lease| millis(lease.since)));
        number("lease_ms", self.lease.map(|lease| millis(lease.length)));
        if let Some(leaf) = &self.leaf {
            args.push(assignment(leaf.version().name(), leaf.dir()));
        }
        if let Some(login) = &self.login {
            args.push(assignment("pam_service", &login.service));
            args.push(assignment("pam_user", &login.user));
        }
        args.extend(self.entry.iter().map(|entry| assignment("entry", entry)));
        args.extend(self.dirs.iter().map(|dir| assignment("dir", dir)));
        args.extend(self.env.iter().map(|(name, value)| assignment("env", assignment(name, value))));
        args.push(assignment("record", BASE64.encode(&self.record)));
        args.extend(self.secrets.iter().map(|secret| assignment("secret", BASE64.encode(secret))));
        args.push(ARGV_SEPARATOR.into());
        args.extend(self.argv.iter().map(OsString::from));
        args
    }

    /// Decodes the bytes after the length prefix. Returns `None` if they are malformed, or contain a setting that this version does not
    /// know.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut spec = Self::default();
        let (mut uid, mut gid, mut groups) = (None, None, Vec::new());
        let (mut since, mut length) = (None, None);
        let mut texts = bytes.strip_suffix(&[0])?.split(|byte| *byte == 0);
        loop {
            let text = texts.next()?;
            if text == ARGV_SEPARATOR.as_bytes() {
                break;
            }
            let (name, value) = split_assignment(text)?;
            let name = name.to_str()?;
            let number = || value.to_str()?.parse::<u64>().ok();
            let millis = || Some(Duration::from_millis(number()?));
            match name {
                "uid" => uid = Some(u32::try_from(number()?).ok()?),
                "gid" => gid = Some(u32::try_from(number()?).ok()?),
                "group" => groups.push(u32::try_from(number()?).ok()?),
                "umask" => spec.umask = Some(u32::try_from(number()?).ok()?),
                "entry" => spec.entry = Some(value.into()),
                "pam_service" => value.to_str()?.clone_into(&mut spec.login.get_or_insert_default().service),
                "pam_user" => value.to_str()?.clone_into(&mut spec.login.get_or_insert_default().user),
                "keep_processes" => spec.keep_processes = number()? == 1,
                "cpu_s" => spec.limits.cpu_s = Some(number()?),
                "memory_bytes" => spec.limits.memory_bytes = Some(number()?),
                "files" => spec.limits.files = Some(u32::try_from(number()?).ok()?),
                "time_limit_ms" => spec.time_limit = Some(millis()?),
                "grace_ms" => spec.grace = millis()?,
                "starts_by_ms" => spec.starts_by = Some(millis()?),
                "lease_since_ms" => since = Some(millis()?),
                "lease_ms" => length = Some(millis()?),
                "record" => spec.record = BASE64.decode(value.as_bytes()).ok()?,
                "secret" => spec.secrets.push(BASE64.decode(value.as_bytes()).ok()?),
                "dir" => spec.dirs.push(value.into()),
                "env" => {
                    let (name, value) = split_assignment(value.as_bytes())?;
                    spec.env.push((name.to_owned(), value.to_owned()));
                }
                name => spec.leaf = Some(RunCgroup::new(CgroupVersion::from_name(name)?, value.into())),
            }
        }
        spec.user = uid.zip(gid).map(|(uid, gid)| Credentials { uid, gid, groups });
        spec.lease = since.zip(length).map(|(since, length)| Lease { since, length });
        spec.argv = texts.map(|text| String::from_utf8(text.to_vec()).ok()).collect::<Option<_>>()?;
        (!spec.argv.is_empty()).then_some(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specs_survive_a_round_trip() {
        let full = ProcessSpec {
            argv: vec!["/bin/sh".into(), "--".into(), "a=b".into(), String::new()],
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
        for invalid in
            ["", "x", "--\0", "dir=x\0", "what=1\0--\0x\0", "uid=-1\0--\0x\0", "env=A\0--\0x\0", "x\0--\0y\0", "--\0y"]
        {
            assert_eq!(ProcessSpec::decode(invalid.as_bytes()), None, "{invalid:?}");
        }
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
