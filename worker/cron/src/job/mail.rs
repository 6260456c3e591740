//! Mails what a job has printed. Headers and recipients are cron's, so that filters keep working.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Seek as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use sched_crontab::{Job, Variables};
use sched_supervisor::AttemptFile;

use super::account::Account;
use super::create_memory_file;
use crate::Paths;
use crate::syslog::{log, log_error};

const SENDMAIL: &str = "/usr/sbin/sendmail";

/// Time after which `sendmail` is killed. Some deliver at once, and wait for a remote server.
const SENDMAIL_TIMEOUT: Timespec = Timespec { tv_sec: 600, tv_nsec: 0 };

/// A mail that is ready to be sent.
pub(super) struct Mail {
    recipient: String,
    /// Headers and body.
    text: File,
}

/// Returns the mail with a job's output, or `None` if cron would send none.
pub(super) fn compose(
    paths: &Paths,
    job: &Job,
    variables: &Variables,
    has_failed: bool,
    file: &AttemptFile,
) -> Option<Mail> {
    if file.output_bytes() == 0 {
        return None;
    }

    let recipient = match variables.get(&b"MAILTO"[..]) {
        None => job.user.clone(),
        Some(address) if address.is_empty() => return None,
        Some(address) => check_address(paths, job, address)?,
    };
    if !paths.resolve(SENDMAIL).exists() {
        log(paths, "CRON", "info", "No MTA installed, discarding output");
        return None;
    }

    let sender = variables.get(&b"MAILFROM"[..]).filter(|address| !address.is_empty());
    let sender = sender.and_then(|address| check_address(paths, job, address));
    let headers = Headers { job, variables, sender, recipient: &recipient, has_failed };

    match write_text(&headers, file) {
        Ok(text) => Some(Mail { recipient, text }),
        Err(error) => {
            log_error(paths, format_args!("mail not written: {error}"));
            None
        }
    }
}

/// Returns an address that `sendmail` cannot take for an option or a program. Logs any other.
fn check_address(paths: &Paths, job: &Job, address: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(address).into_owned();

    let is_safe = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "@!:%-.,_+=/".contains(c));
    if !is_safe {
        log(paths, &job.user, "UNSAFE MAIL", &text);
        return None;
    }
    Some(text)
}

struct Headers<'a> {
    job: &'a Job,
    variables: &'a Variables,
    sender: Option<String>,
    recipient: &'a str,
    /// Whether the subject says that the job has failed.
    has_failed: bool,
}

impl Headers<'_> {
    /// Writes the headers, and the empty line after them.
    fn write(&self, text: &mut File) -> io::Result<()> {
        let sender = self.sender.as_deref().unwrap_or("root (Cron Daemon)");
        writeln!(text, "From: {sender}\nTo: {}", self.recipient)?;

        write!(text, "Subject: Cron <{}@{}> ", self.job.user, short_host_name())?;
        text.write_all(&self.job.command)?;
        writeln!(text, "{}", if self.has_failed { " (failed)" } else { "" })?;

        let content_type = self.variable("CONTENT_TYPE");
        let content_type = content_type.unwrap_or(format!("text/plain; charset={}", charset()));
        let encoding = self.variable("CONTENT_TRANSFER_ENCODING").unwrap_or("8bit".to_owned());
        writeln!(text, "MIME-Version: 1.0\nContent-Type: {content_type}")?;
        writeln!(text, "Content-Transfer-Encoding: {encoding}")?;

        for (name, value) in self.variables {
            text.write_all(&[b"X-Cron-Env: <", &name[..], b"=", value, b">\n"].concat())?;
        }
        writeln!(text)
    }

    fn variable(&self, name: &str) -> Option<String> {
        let value = self.variables.get(name.as_bytes())?;
        Some(String::from_utf8_lossy(value).into_owned())
    }
}

fn short_host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().split('.').next().unwrap_or_default().to_owned()
}

/// Returns the character set of the service's locale.
fn charset() -> String {
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].iter().find_map(|name| std::env::var(name).ok());
    match locale.unwrap_or_default().split_once('.') {
        Some((_, "utf8")) => "UTF-8".to_owned(),
        Some((_, charset)) => charset.to_owned(),
        None => "US-ASCII".to_owned(),
    }
}

/// Returns a file with the whole mail. Of a long output, it has the beginning and the end.
fn write_text(headers: &Headers<'_>, file: &AttemptFile) -> io::Result<File> {
    let mut text = create_memory_file()?;
    headers.write(&mut text)?;

    let mut offset = 0;
    while let Some((from, chunk)) = file.read_output_chunk(offset)? {
        if from > offset {
            writeln!(text, "\n[{} bytes left out]", from - offset)?;
        }
        text.write_all(&chunk)?;
        offset = from + chunk.len() as u64;
    }

    text.rewind()?;
    Ok(text)
}

impl Mail {
    /// Passes the mail to `sendmail`, which runs as the job's user and with the job's variables.
    pub(super) fn send(self, paths: &Paths, account: &Account, variables: &Variables) {
        let mut sendmail = Command::new(paths.resolve(SENDMAIL));
        if let Some(credentials) = account.credentials() {
            sendmail.uid(credentials.uid).gid(credentials.gid);
        }

        sendmail.env_clear();
        for (name, value) in variables {
            sendmail.env(OsStr::from_bytes(name), OsStr::from_bytes(value));
        }
        sendmail
            .args(["-FCronDaemon", "-i", "-B8BITMIME", "-oem", &self.recipient])
            .current_dir("/")
            .stdin(self.text)
            .stdout(Stdio::null());

        if let Err(error) = sendmail.spawn().and_then(wait_for_success) {
            log(paths, account.name(), "MAIL", &format!("output not mailed: {error}"));
        }
    }
}

fn wait_for_success(mut sendmail: Child) -> io::Result<()> {
    let process = pidfd_open(Pid::from_child(&sendmail), PidfdFlags::empty())?;
    let has_ended = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&SENDMAIL_TIMEOUT))? > 0;
    if !has_ended {
        sendmail.kill()?;
    }

    let status = sendmail.wait()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}
