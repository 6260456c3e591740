//! Reads the system's process table, to find the descendants of a process.
//!
//! The table changes while it is read, and process ids are reused. So a process is identified by
//! its id together with its start time.

use std::fs;
use std::io;
use std::path::Path;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

/// An entry of the process table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessStat {
    /// Process id.
    pub pid: i32,
    /// Process id of the parent.
    pub parent: i32,
    /// Whether the process is a zombie: it has ended, but its status has not been collected.
    pub ended: bool,
    /// Start time in ticks since boot. Together with the process id it identifies a process
    /// uniquely.
    started: u64,
}

impl ProcessStat {
    /// Parses `pid (name) state parent …`. The name may contain any character, so it ends at the
    /// last parenthesis.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(text);
        let (front, rest) = text.rsplit_once(')')?;
        let (pid, _) = front.split_once(' ')?;

        let mut fields = rest.split_ascii_whitespace();
        let state = fields.next()?;
        let parent = fields.next()?.parse().ok()?;
        // The start time is field 22 of the line. The code above has already consumed four fields.
        let started = fields.nth(17).and_then(|field| field.parse().ok()).unwrap_or(0);

        let ended = state == "Z" || state == "X";
        Some(Self { pid: pid.parse().ok()?, parent, ended, started })
    }

    /// Returns the process's name. Keeps only letters, digits and a few other characters, because a
    /// process can set its own name.
    pub fn name(&self) -> String {
        let raw_name = fs::read_to_string(format!("/proc/{}/comm", self.pid)).unwrap_or_default();
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || "-_.:/+".contains(*c);
        let name: String = raw_name.chars().filter(is_plain).collect();
        if name.is_empty() { "?".to_owned() } else { name }
    }

    /// Sends a signal to the process that `self` describes. If that process has ended, this method
    /// does nothing and succeeds, even if another process now has the same id.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let Some(pid) = Pid::from_raw(self.pid).filter(|pid| !pid.is_init()) else {
            return Ok(());
        };

        let result = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(process) => {
                let current = read_process_stat(Path::new("/proc"), self.pid);
                let is_same_process = current.is_some_and(|stat| stat.started == self.started);
                if !is_same_process {
                    return Ok(());
                }
                pidfd_send_signal(&process, signal)
            }
            Err(Errno::SRCH) => return Ok(()),
            // Fall back to `kill` if the kernel has no pidfds. The process id was read a moment
            // ago, so it is unlikely to have been reused.
            Err(_) => kill_process(pid, signal),
        };

        match result {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the processes listed in the folder `proc`. The highest ids come first, because they
/// usually belong to the newest processes, which are the most likely to change. Each process's
/// status is read only when the iterator reaches it.
pub fn processes(proc: &Path) -> io::Result<impl Iterator<Item = ProcessStat> + '_> {
    let mut pids: Vec<i32> = Vec::new();
    for entry in fs::read_dir(proc)? {
        let name = entry?.file_name();
        if let Some(pid) = name.to_str().and_then(|name| name.parse::<i32>().ok()) {
            pids.push(pid);
        }
    }
    pids.sort_unstable_by(|a, b| b.cmp(a));

    // A process may have ended since it was listed.
    Ok(pids.into_iter().filter_map(move |pid| read_process_stat(proc, pid)))
}

fn read_process_stat(proc: &Path, pid: i32) -> Option<ProcessStat> {
    let path = proc.join(pid.to_string()).join("stat");
    let text = fs::read(path).ok()?;
    ProcessStat::parse(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_parsed_with_any_process_name() {
        let line = |name: &str| {
            format!("12 ({name}) S 7 1 1 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 1 0 4711 1 1")
        };
        for name in ["sh", "a) b", "x) Z 1 (y", ""] {
            let stat = ProcessStat::parse(line(name).as_bytes()).unwrap();
            assert_eq!(
                (stat.pid, stat.parent, stat.ended, stat.started),
                (12, 7, false, 4711),
                "{name}"
            );
        }
        assert!(ProcessStat::parse(b"13 (x) Z 7 0").is_some_and(|stat| stat.ended));
        for invalid in [&b"14"[..], b"", b"x (y) S 1", b"15 (a) S", b"16 (a) S x"] {
            assert_eq!(ProcessStat::parse(invalid), None, "{}", String::from_utf8_lossy(invalid));
        }
    }

    #[test]
    fn this_process_is_found_and_a_reused_id_is_not_signalled() {
        let this = rustix::process::getpid().as_raw_pid();
        let stat = processes(Path::new("/proc")).unwrap().find(|stat| stat.pid == this).unwrap();
        assert!(!stat.ended && stat.started > 0);
        let other = ProcessStat { started: stat.started + 1, ..stat };
        other.signal(Signal::KILL).unwrap();
    }
}
