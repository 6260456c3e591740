//! One start of a line, in the process that the stand-in has forked for it.
//!
//! The process supervises the job in a PAM session, as cron's own child does. It then completes the
//! attempt file, and mails the output. It outlives the stand-in, so a stop or restart of
//! `cron.service` ends no job.

mod account;
mod files;
mod links;
mod mail;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use account::Account;
use files::JobFiles;
use rustix::fs::{MemfdFlags, memfd_create};
use sched_crontab::{Job, Variables};
use sched_supervisor::alone::{self, LeftoverOutput};
use sched_supervisor::{AttemptFile, ProcessEnd, ProcessSpec, time_since_boot};

use crate::LineId;
use crate::attempts::{self, AttemptName, StartRecord};
use crate::syslog::{log, log_error};
use crate::{LineOverrides, Options, Paths, clock};

/// Time between SIGTERM and SIGKILL, if a job is cancelled or reaches its time limit.
const GRACE: Duration = Duration::from_secs(5);

/// The working directory of cron, in which a job stays if it cannot enter its home.
const CRON_FOLDER: &str = "/var/spool/cron";

/// A line that is about to start.
pub(crate) struct Start<'a> {
    paths: &'a Paths,
    options: Options,
    job: &'a Job,
    overrides: LineOverrides,
    record: StartRecord,
}

impl<'a> Start<'a> {
    pub(crate) fn new(
        paths: &'a Paths,
        options: Options,
        job: &'a Job,
        overrides: LineOverrides,
    ) -> Self {
        let record = StartRecord {
            boot_id: attempts::boot_id(),
            started_at_ms: clock::now_ms(),
            since_boot: time_since_boot(),
            command: String::from_utf8_lossy(&job.command).into_owned(),
            shell: job.shell(),
            wants_mail: job.variable("MAILTO").is_none_or(|to| !to.is_empty()),
            service_result: None,
        };
        Self { paths, options, job, overrides, record }
    }

    pub(crate) fn create_file(&self, name: &AttemptName) -> io::Result<AttemptFile> {
        attempts::create(self.paths, name, &serde_json::to_vec(&self.record)?)
    }

    /// Runs a line that is due. It runs even if its start cannot be recorded, because it may be the
    /// job that frees the disk.
    pub(crate) fn run_due(&self, name: &AttemptName) {
        let would_overlap =
            self.overrides.skips_overlap && attempts::is_running(self.paths, name.line);

        let file = self.create_file(name).or_else(|error| {
            log_error(self.paths, format_args!("start not recorded: {error}"));
            create_memory_file().map(AttemptFile::from)
        });

        match file {
            Ok(file) if self.overrides.is_paused_locally => {
                drop(file.set_findings(attempts::SKIPPED_PAUSED));
            }
            Ok(file) if would_overlap => drop(file.set_findings(attempts::SKIPPED_OVERLAP)),
            Ok(file) => self.run(name.line, file),
            Err(error) => log_error(self.paths, format_args!("job not started: {error}")),
        }
    }

    /// Runs the line, and returns when no process of it uses its output any more.
    pub(crate) fn run(&self, line: LineId, file: AttemptFile) {
        let account = match Account::find(&self.job.user) {
            Ok(account) => account,
            Err(error) => return self.report_start_failure(&file, &error),
        };
        let variables = account.complete_variables(&self.job.variables());
        let job_files = JobFiles::before_start(&self.record.command, &variables, &account);

        let (pid, leftovers) = match self.supervise(&account, &variables, &file) {
            Ok(supervised) => supervised,
            Err(error) => return self.report_start_failure(&file, &error),
        };

        let status = match file.process_end() {
            Some((ProcessEnd::Exited(status), _)) => ExitStatus::from_raw(status),
            _ => ExitStatus::default(),
        };
        let printed_bytes = file.output_bytes();
        let mut findings = if printed_bytes > 0 { attempts::PRINTED } else { 0 };
        if job_files.is_work_skipped {
            findings |= attempts::WORK_WAS_SKIPPED;
        }
        if job_files.has_met_taken_lock(status, &account) {
            findings |= attempts::LOCK_WAS_TAKEN;
            if !attempts::is_running(self.paths, line) {
                findings |= attempts::LOCK_WAS_FOREIGN;
            }
        }

        // The mail has only what the job has printed, so it is composed before the logs are added.
        let has_failed = self.options.logs_failures() && !status.success();
        let mail = mail::compose(self.paths, self.job, &variables, has_failed, &file);
        for log in job_files.read_logs(&account) {
            file.append_output(&log);
        }
        let _ = file.set_findings(findings);
        let _ = file.sync();

        // Closing the file tells the worker that it is complete.
        drop(file);

        self.log_end(pid, status);
        if let Some(mail) = mail {
            mail.send(self.paths, &account, &variables);
        }
        leftovers.discard();
    }

    /// Starts the job, and waits for its end. Returns its process id, and the output of what it has
    /// left behind.
    fn supervise(
        &self,
        account: &Account,
        variables: &Variables,
        file: &AttemptFile,
    ) -> io::Result<(i32, LeftoverOutput)> {
        let spec = self.process_spec(account, variables)?;
        let input = create_input(&self.job.input)?;

        let mut job_pid = 0;
        let leftovers = alone::supervise(&spec, file, input, |pid| {
            job_pid = pid;
            if self.options.logs_starts() {
                log(self.paths, &self.job.user, "CMD", &self.describe(pid));
            }

            // Without this, a power cut would leave no trace of a job that it has interrupted.
            let _ = file.sync();
            let _ = File::open(self.paths.attempts_folder()).and_then(|folder| folder.sync_all());
        })?;
        Ok((job_pid, leftovers))
    }

    fn process_spec(&self, account: &Account, variables: &Variables) -> io::Result<ProcessSpec> {
        let to_os_string = |bytes: &Vec<u8>| OsString::from_vec(bytes.clone());
        let variable = |name: &str| variables.get(name.as_bytes()).map(to_os_string);

        // Cron does not search `PATH` for the shell, and a relative home counts from its own
        // folder.
        let home = std::path::Path::new(CRON_FOLDER).join(variable("HOME").unwrap_or_default());
        let shell = std::path::Path::new(".").join(variable("SHELL").unwrap_or_default());

        let env = variables.iter().map(|(name, value)| (to_os_string(name), to_os_string(value)));
        Ok(ProcessSpec {
            argv: vec![shell.into(), "-c".into(), to_os_string(&self.job.command)],
            env: env.collect(),
            dirs: vec!["/".into(), CRON_FOLDER.into(), home],
            user: account.credentials(),
            login: account.login(),
            keep_processes: true,
            time_limit: self.overrides.time_limit_ms.map(Duration::from_millis),
            grace: GRACE,
            record: serde_json::to_vec(&self.record)?,
            ..ProcessSpec::default()
        })
    }

    /// Returns the command for the system's log.
    fn describe(&self, pid: i32) -> String {
        let command = &self.record.command;
        if self.options.logs_process_ids() { format!("[{pid}] {command}") } else { command.clone() }
    }

    fn log_end(&self, pid: i32, status: ExitStatus) {
        if self.options.logs_failures() {
            if let Some(code @ 1..) = status.code() {
                let detail = format_args!("grandchild #{pid} failed with exit status {code}");
                log_error(self.paths, detail);
            } else if let Some(signal) = status.signal() {
                let detail = format_args!("grandchild #{pid} terminated by signal {signal}");
                log_error(self.paths, detail);
            }
        }

        if self.options.logs_ends() {
            log(self.paths, &self.job.user, "END", &self.describe(pid));
        }
    }

    fn report_start_failure(&self, file: &AttemptFile, error: &io::Error) {
        if file.process_end().is_none() {
            file.set_start_failure(error, time_since_boot());
        }
        log_error(self.paths, format_args!("job of {} not started: {error}", self.job.user));
    }
}

/// Returns a file that needs no disk.
fn create_memory_file() -> io::Result<File> {
    Ok(memfd_create("sched-cron", MemfdFlags::CLOEXEC)?.into())
}

/// Returns a pipe that holds a job's standard input. The input is shorter than any pipe's buffer.
fn create_input(input: &[u8]) -> io::Result<OwnedFd> {
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(input)?;
    Ok(reader.into())
}
