//! Measures the CPU time and memory that one run's processes use.
//!
//! The kernel's totals for all children cannot be used, because a supervisor serves several runs.
#![allow(unsafe_code, reason = "rustix has no `wait4`")]

use std::io;
use std::mem::MaybeUninit;

use rustix::process::Pid;

/// Reaps a run's child processes, and tracks their CPU time and peak memory. A child's usage
/// includes the descendants that this child has reaped.
#[derive(Default)]
pub(crate) struct Reaper {
    cpu_us: u64,
    memory_peak_kib: u64,
}

impl Reaper {
    /// Reaps one child that has exited, and returns its id and wait status. Returns `None` if all
    /// children are still running.
    ///
    /// # Errors
    /// Fails only if no child is left. A signal cannot interrupt the call, because it does not
    /// block.
    pub(crate) fn reap_child(&mut self) -> io::Result<Option<(Pid, i32)>> {
        let mut status = 0;
        let mut usage = MaybeUninit::<libc::rusage>::zeroed();
        // SAFETY: both pointers are valid for the call. `rusage` consists of integers, so the
        // zeroed value is valid even if the call does not fill it in.
        let (pid, usage) = unsafe {
            let pid = libc::wait4(-1, &raw mut status, libc::WNOHANG, usage.as_mut_ptr());
            (pid, usage.assume_init())
        };
        if pid < 0 {
            return Err(io::Error::last_os_error());
        }

        for time in [usage.ru_utime, usage.ru_stime] {
            let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
            let micros = u64::try_from(time.tv_usec).unwrap_or(0);
            self.cpu_us += seconds * 1_000_000 + micros;
        }
        let peak_kib = u64::try_from(usage.ru_maxrss).unwrap_or(0);
        self.memory_peak_kib = self.memory_peak_kib.max(peak_kib);

        Ok(Pid::from_raw(pid).map(|pid| (pid, status)))
    }

    /// Returns the processor time of all reaped processes in milliseconds, and the peak memory of
    /// the largest one in bytes.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.cpu_us / 1000, self.memory_peak_kib * 1024)
    }
}
