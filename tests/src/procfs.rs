//! Process statistics from `/proc`: CPU time, memory and I/O.

use std::path::Path;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};

/// Linux counts CPU time in hundredths of a second on all current architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the CPU time of a process, over all its threads, in seconds.
///
/// # Errors
/// No such process.
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    let fields = stat(pid)?;
    let ticks = |index: usize| {
        fields.split_whitespace().nth(index).and_then(|field| field.parse::<f64>().ok())
    };
    let times = ticks(11).zip(ticks(12));
    let (user, system) = times.with_context(|| format!("process {pid} has no times: {fields}"))?;
    Ok((user + system) / TICKS_PER_SECOND)
}

/// Reads `/proc/PID/stat`, and returns the fields after the program's name: the state, the parent
/// and so on.
fn stat(pid: u32) -> Result<String> {
    let path = format!("/proc/{pid}/stat");
    let text = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    // The name is in parentheses, and may contain anything.
    let (_, fields) = text.rsplit_once(") ").with_context(|| format!("{path}: no name"))?;
    Ok(fields.to_owned())
}

/// Returns the state of a process as one letter: `R` runs, `S` sleeps, `T` is stopped, `Z` has
/// ended.
///
/// # Errors
/// No such process.
pub fn state(pid: u32) -> Result<char> {
    let state = stat(pid)?.chars().next();
    state.with_context(|| format!("process {pid} has no state"))
}

/// Returns the pids of a process's children, including zombies.
///
/// # Errors
/// `/proc` cannot be read.
pub fn children(parent: u32) -> Result<Vec<u32>> {
    let parent = parent.to_string();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").context("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // Other processes may end meanwhile.
        let fields = stat(pid).unwrap_or_default();
        if fields.split_whitespace().nth(1) == Some(parent.as_str()) {
            found.push(pid);
        }
    }
    Ok(found)
}

/// Returns the processes that have attempt files of a data folder open: its busy supervisors, and
/// its daemon if that runs.
///
/// # Errors
/// `/proc` cannot be read.
pub fn supervisors(data: &Path) -> Result<Vec<u32>> {
    let attempts = data.join("worker/outside");
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").context("/proc")? {
        let entry = entry?;
        // Other processes may end meanwhile.
        let mut files = std::fs::read_dir(entry.path().join("fd")).into_iter().flatten().flatten();
        if let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok())
            && files.any(|file| {
                std::fs::read_link(file.path()).is_ok_and(|path| path.starts_with(&attempts))
            })
        {
            found.push(pid);
        }
    }
    Ok(found)
}

/// Sends a signal to a process.
///
/// # Errors
/// The process has ended.
pub fn send_signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid.try_into()?).context("a pid is positive")?;
    Ok(kill_process(pid, signal)?)
}

/// Kills the supervisors and commands that have outlived the daemon of a data folder, as the death
/// of their machine would. They record nothing.
///
/// # Errors
/// `/proc` cannot be read.
pub fn kill_survivors(data: &Path) -> Result<()> {
    let signal = |pid: u32, signal| {
        // It may have ended.
        let _ = send_signal(pid, signal);
    };
    let supervisors = supervisors(data)?;
    for pid in supervisors.iter() {
        signal(*pid, Signal::STOP);
    }
    for supervisor in supervisors {
        // Children of a killed process become those of the supervisor.
        let mut is_empty = false;
        while !is_empty {
            let mut alive = children(supervisor)?;
            alive.retain(|pid| state(*pid).is_ok_and(|state| state != 'Z'));
            for pid in alive.iter() {
                signal(*pid, Signal::KILL);
            }
            is_empty = alive.is_empty();
        }
        signal(supervisor, Signal::KILL);
    }
    Ok(())
}

/// Returns the total CPU time of several processes, without those that have ended.
pub fn total_cpu_seconds(pids: &[u32]) -> f64 {
    pids.iter().filter_map(|pid| cpu_seconds(*pid).ok()).sum()
}

/// Returns the resident memory of a process in MiB.
///
/// # Errors
/// No such process.
pub fn resident_mib(pid: u32) -> Result<f64> {
    Ok(read_numeric_field(&format!("/proc/{pid}/status"), "VmRSS:")? / 1024.0)
}

/// Returns the peak resident memory of a process, in MiB.
///
/// # Errors
/// No such process.
pub fn peak_resident_mib(pid: u32) -> Result<f64> {
    Ok(read_numeric_field(&format!("/proc/{pid}/status"), "VmHWM:")? / 1024.0)
}

/// Returns the total bytes written to disk by several processes, without those that have ended.
pub fn total_written_bytes(pids: &[u32]) -> f64 {
    let written = |pid: &u32| read_numeric_field(&format!("/proc/{pid}/io"), "write_bytes:").ok();
    pids.iter().filter_map(written).sum()
}

/// Returns the bytes that programs on this machine have sent each other over loopback.
///
/// # Errors
/// `/proc/net/dev` cannot be read.
pub fn loopback_bytes() -> Result<f64> {
    read_numeric_field("/proc/net/dev", "    lo:")
}

/// Reads the number after a name in a `/proc` file.
fn read_numeric_field(path: &str, name: &str) -> Result<f64> {
    let text = std::fs::read_to_string(path).with_context(|| path.to_owned())?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .with_context(|| format!("{path}: no {name}"))?;
    let number = line.split_whitespace().next().unwrap_or_default();
    number.parse().with_context(|| format!("{path}: {name}{line}"))
}

/// Returns the total busy CPU time of the machine, in seconds.
///
/// # Errors
/// `/proc/stat` cannot be read.
pub fn machine_busy_seconds() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/stat").context("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let fields: Vec<f64> =
        line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect();
    // user, nice, system, irq, softirq. Without idle, iowait, and guest time, which is already in
    // user time.
    let busy = [0, 1, 2, 5, 6].iter().filter_map(|index| fields.get(*index)).sum::<f64>();
    Ok(busy / TICKS_PER_SECOND)
}
