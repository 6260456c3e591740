//! The stand-in's main loop. Once a minute it reads the crontabs, and forks a process for each line
//! that is due.
//!
//! Only two failures end the loop: another cron runs, or `/run` cannot be written at the start. All
//! others are logged, and cost at most the record of a start. The process has one thread, because
//! it forks.

use std::convert::Infallible;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use rustix::event::{Timespec, poll};
use rustix::fs::Mode;
use sched_crontab::{Job, Schedule};
use sched_supervisor::{ForkSide, block_hangups, fork, lower_priorities};
use sd_notify::NotifyState;

use crate::attempts::{self, AttemptName, Occasion};
use crate::clock::{MINUTE_MS, MinuteClock, Zone, now_ms};
use crate::crontabs::Crontabs;
use crate::job::Start;
use crate::minute_log::MinuteLog;
use crate::syslog::{log, log_error};
use crate::{Inventory, LineId, Options, Overrides, Paths};

/// Lines start this long after the turn of the minute. Cron waits for one to two seconds.
const START_DELAY_MS: i64 = 500;

/// Longest sleep. After each, the stand-in looks at the clock, which may have been set, and tells
/// systemd that it lives.
const SLEEP_MS_MAX: i64 = 5000;

/// Time without that message after which systemd restarts the stand-in. The successor is then still
/// in time for the minute.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of minutes after which earlier failures of the stand-in no longer count towards the
/// return of the real cron.
const GOOD_MINUTES: u64 = 10;

/// Number of minutes between two checks of the size of the attempts' folder.
const PRUNE_INTERVAL_MINUTES: u64 = 10;

/// The umask that systemd gives cron.
const SERVICE_UMASK: Mode = Mode::WGRP.union(Mode::WOTH);

/// Runs the lines of a machine's crontabs until the process is ended.
///
/// # Errors
/// Fails if another cron runs, or if the files in `/run` cannot be created.
pub fn run_daemon(paths: Paths, options: Options) -> io::Result<Infallible> {
    block_hangups()?;
    let pid_file = lock_pid_file(&paths)?;

    // The unit has no `WatchdogSec`, because that would also apply to the real cron.
    let timeout_us = WATCHDOG_TIMEOUT.as_micros() as u32;
    let _ = sd_notify::notify(&[NotifyState::WatchdogUsec(timeout_us)]);

    let mut daemon = Daemon::new(paths, options, pid_file)?;
    daemon.reload();
    daemon.start_reboot_lines()?;
    daemon.store_inventory();

    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        daemon.start_due_lines();
        sleep_until_next_check();
    }
}

/// Takes the lock that keeps a second cron from starting, and writes this process's id.
fn lock_pid_file(paths: &Paths) -> io::Result<File> {
    fs::create_dir_all(paths.runtime_folder())?;
    let path = paths.pid_file();
    let mut file = File::options().append(true).create(true).mode(0o644).open(&path)?;

    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::Error(error)) => return Err(error),
        Err(TryLockError::WouldBlock) => {
            return Err(io::Error::other(format!("another cron has locked {}", path.display())));
        }
    }

    // If another cron has run since the last stand-in, it has started the minutes in between.
    let own_pid_path = paths.runtime_folder().join("pid");
    if fs::read(&own_pid_path).ok() != Some(fs::read(&path)?) {
        MinuteLog::delete(paths)?;
    }

    let pid_line = format!("{}\n", std::process::id());
    fs::write(own_pid_path, &pid_line)?;
    file.set_len(0)?;
    file.write_all(pid_line.as_bytes())?;
    Ok(file)
}

fn sleep_until_next_check() {
    let into_minute_ms = (now_ms() - START_DELAY_MS).rem_euclid(MINUTE_MS);
    let sleep_ms = (MINUTE_MS - into_minute_ms).min(SLEEP_MS_MAX);

    let timeout = Timespec { tv_sec: sleep_ms / 1000, tv_nsec: sleep_ms % 1000 * 1_000_000 };
    let _ = poll(&mut [], Some(&timeout));
}

struct Daemon {
    paths: Paths,
    options: Options,
    /// Holds the lock. A job's process gives it up, so that it does not keep out a successor.
    pid_file: Option<File>,

    zone: Zone,
    clock: MinuteClock,
    minute_log: MinuteLog,
    /// Number of minutes that this process has handled.
    rounds: u64,

    crontabs: Crontabs,
    inventory: Inventory,
    is_inventory_stored: bool,
    overrides: Overrides,
}

/// A line that is to start.
struct DueLine {
    /// Its position in the inventory.
    position: usize,
    /// The local minute for which it starts.
    minute: i64,
}

impl Daemon {
    fn new(paths: Paths, options: Options, pid_file: File) -> io::Result<Self> {
        let zone = Zone::read(&paths);
        let (minute_log, clock) = MinuteLog::open(&paths, zone.local_minute(now_ms()))?;

        let inventory = Inventory::read(&paths).unwrap_or_else(|error| {
            log_error(&paths, format_args!("inventory not read, edited lines are new: {error}"));
            Inventory::default()
        });

        Ok(Self {
            paths,
            options,
            pid_file: Some(pid_file),
            zone,
            clock,
            minute_log,
            rounds: 0,
            crontabs: Crontabs::default(),
            inventory,
            is_inventory_stored: false,
            overrides: Overrides::default(),
        })
    }

    /// Reads the crontabs and the overrides again.
    fn reload(&mut self) {
        self.crontabs.reload(&self.paths);
        let inventory = self.inventory.updated(&self.crontabs, &self.zone, now_ms());

        for fault in inventory.faults.iter().filter(|new| !self.inventory.faults.contains(new)) {
            log(&self.paths, "CRON", "ERROR", &format!("this crontab is ignored: {fault}"));
        }
        if inventory != self.inventory {
            self.inventory = inventory;
            self.is_inventory_stored = false;
        }

        match Overrides::read(&self.paths) {
            Ok(overrides) => self.overrides = overrides,
            Err(error) => log_error(&self.paths, format_args!("overrides not read: {error}")),
        }
    }

    fn store_inventory(&mut self) {
        if self.is_inventory_stored {
            return;
        }

        match self.inventory.write(&self.paths) {
            Ok(()) => self.is_inventory_stored = true,
            Err(error) => log_error(&self.paths, format_args!("inventory not stored: {error}")),
        }
    }

    /// Starts the `@reboot` lines, unless a cron has run since the boot.
    fn start_reboot_lines(&mut self) -> io::Result<()> {
        let marker = self.paths.resolve("/run/crond.reboot");
        if marker.exists() {
            return Ok(());
        }
        File::create(marker)?;

        let due_ms = now_ms();
        let positions = self.find_lines(|job| job.schedule == Schedule::Reboot);
        for position in positions {
            self.start(position, due_ms);
        }
        Ok(())
    }

    /// Returns the positions of the jobs that meet a condition.
    fn find_lines(&self, condition: impl Fn(&Job) -> bool) -> Vec<usize> {
        let jobs = self.crontabs.jobs().enumerate();
        jobs.filter(|(_, (_, job))| condition(job)).map(|(position, _)| position).collect()
    }

    /// Does a round, if a new minute has begun.
    fn start_due_lines(&mut self) {
        let now_ms = now_ms();
        if self.zone.local_minute(now_ms) == self.clock.seen {
            return;
        }

        self.zone = Zone::read(&self.paths);
        self.reload();

        for DueLine { position, minute } in self.advance_clock(now_ms) {
            let line = self.inventory.lines[position].id;
            let is_first_start = self.minute_log.claim(line, minute).unwrap_or_else(|error| {
                self.discard_minute_log(&error);
                true
            });
            if is_first_start {
                self.start(position, self.zone.start_ms(minute, now_ms));
            }
        }
        if let Err(error) = self.minute_log.complete_round(self.clock) {
            self.discard_minute_log(&error);
        }

        // Everything that writes to the disk comes after the starts.
        self.store_inventory();
        self.tidy_up();
    }

    fn advance_clock(&mut self, now_ms: i64) -> Vec<DueLine> {
        let mut due_lines = Vec::new();
        for minute in self.clock.advance(self.zone.local_minute(now_ms)) {
            let positions = self.find_lines(|job| match &job.schedule {
                Schedule::Times(times) => minute.starts(times),
                Schedule::Reboot => false,
            });
            for position in positions {
                due_lines.push(DueLine { position, minute: minute.number });
            }
        }
        due_lines
    }

    fn discard_minute_log(&self, error: &io::Error) {
        log_error(&self.paths, format_args!("a restart would not complete this minute: {error}"));
        self.minute_log.discard();
    }

    /// Forks the process that runs a line, unless the line is paused.
    fn start(&mut self, position: usize, due_ms: i64) {
        let line = self.inventory.lines[position].id;
        let overrides = self.overrides.of(line);

        // The cluster does not know of a local pause yet, so it expects a record of each start.
        if overrides.is_paused(due_ms) && !overrides.is_paused_locally {
            return;
        }

        match fork() {
            Ok(ForkSide::Parent) => {}
            Err(error) => log_error(&self.paths, format_args!("can't fork: {error}")),
            Ok(ForkSide::Child) => {
                self.pid_file = None;

                if let Some((_, job)) = self.crontabs.jobs().nth(position) {
                    let name = AttemptName { occasion: Occasion::Due(due_ms), line };
                    Start::new(&self.paths, self.options, job, overrides).run_due(&name);
                }
                std::process::exit(0);
            }
        }
    }

    fn tidy_up(&mut self) {
        self.rounds += 1;
        if self.rounds == GOOD_MINUTES {
            let _ = fs::remove_file(self.paths.runtime_folder().join("failures"));
        }

        if self.rounds.is_multiple_of(PRUNE_INTERVAL_MINUTES) {
            match attempts::prune(&self.paths, &self.inventory.lines) {
                Ok(0) => {}
                Ok(count) => {
                    let detail = format!("no worker has reported {count} starts; records deleted");
                    log_error(&self.paths, detail);
                }
                Err(error) => log_error(&self.paths, format_args!("records not deleted: {error}")),
            }
        }
    }
}

/// Why a line could not be started on request.
#[derive(Debug)]
pub enum StartError {
    /// No crontab that cron obeys has the line.
    NoLine,
    /// The attempt file or the process could not be created.
    System(io::Error),
}

/// Starts a line at once, as its crontab has it now. A pause does not apply. Returns when the
/// attempt file exists, while the job goes on in a forked process. The caller must have one thread.
///
/// # Errors
/// Fails if the line was not started.
pub fn start_line(paths: &Paths, line: LineId, occasion: Occasion) -> Result<(), StartError> {
    // The worker runs with raised priorities and a strict umask, which the job must not inherit.
    lower_priorities();
    rustix::process::umask(SERVICE_UMASK);

    let mut crontabs = Crontabs::default();
    crontabs.reload(paths);
    let stored = Inventory::read(paths).map_err(StartError::System)?;
    let inventory = stored.updated(&crontabs, &Zone::read(paths), now_ms());

    let mut jobs = inventory.lines.iter().zip(crontabs.jobs());
    let (_, (_, job)) = jobs.find(|(known, _)| known.id == line).ok_or(StartError::NoLine)?;

    let overrides = Overrides::read(paths).map_err(StartError::System)?.of(line);
    let start = Start::new(paths, Options::default(), job, overrides);
    let file = start.create_file(&AttemptName { occasion, line }).map_err(StartError::System)?;

    if fork().map_err(StartError::System)? == ForkSide::Child {
        start.run(line, file);
        std::process::exit(0);
    }
    Ok(())
}
