//! The rules for commands that come from cron or systemd: they give way to an original that is
//! active again, and their output is news.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::{Uid, User};
use sched_core::run::{RunResult, Verdict};
use sched_import::{Original, TAKE_OVER_DROP_IN};
use sched_proto::action::{Action, CommandAction};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use crate::executors::ProcessExit;
use crate::output::OutputStore;
use crate::wire::Assignment;

/// The program with which cron sends mail.
const SENDMAIL: &str = "/usr/sbin/sendmail";
const SENDMAIL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a crontab that is read, and of the output in a mail.
const TEXT_BYTES_MAX: usize = 1024 * 1024;

/// If cron or systemd runs the job that this action has replaced, returns its crontab or timer.
/// Blocks.
pub(crate) fn find_active_original(action: &Action) -> Option<String> {
    let Action::Command(CommandAction { replaces: Some(replaces), user: Some(user), .. }) = action
    else {
        return None;
    };
    match Original::parse(replaces)? {
        Original::Timer(unit) if user == "root" => {
            let is_off =
                Path::new(&format!("/etc/systemd/system/{unit}.d/{TAKE_OVER_DROP_IN}")).exists();
            (!is_off && sched_client::machine::systemctl(&["is-active", "--", unit]).is_ok())
                .then(|| unit.to_owned())
        }
        Original::Line(line) if is_crontab_for(Path::new(line.path), user) => {
            let file = File::options()
                .read(true)
                .custom_flags(nix::libc::O_NONBLOCK)
                .open(line.path)
                .ok()?;
            let mut crontab = Vec::new();
            file.take(TEXT_BYTES_MAX as u64).read_to_end(&mut crontab).ok()?;
            (!line.find_active(&String::from_utf8_lossy(&crontab)).is_empty() && is_cron_running())
                .then(|| line.path.to_owned())
        }
        _ => None,
    }
}

/// Whether cron reads jobs of `user` from this file. A task's author chooses the path, and the
/// worker may be root, so it opens no other file. The variable replaces `/`, as it does for the
/// import.
fn is_crontab_for(path: &Path, user: &str) -> bool {
    let relative = path.strip_prefix(std::env::var_os("SCHED_IMPORT_ROOT").unwrap_or("/".into()));
    match relative.ok().and_then(Path::to_str).unwrap_or_default().split('/').collect::<Vec<_>>()[..]
    {
        ["etc", "crontab"] | ["etc", "cron.d", _] => true,
        ["var", "spool", "cron", owner] | ["var", "spool", "cron", "crontabs" | "tabs", owner] => {
            owner == user
        }
        _ => false,
    }
}

fn is_cron_running() -> bool {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut names =
        processes.filter_map(|process| fs::read_to_string(process.path().join("comm")).ok());
    names.any(|name| matches!(name.trim_end(), "cron" | "crond"))
}

/// Judges a command with `like_cron` by cron's rule, and mails its output if the machine can. A
/// crontab line that was taken over keeps its mail even without `like_cron`.
pub(crate) async fn apply_rule(
    assignment: &Assignment,
    exit: ProcessExit,
    result: &mut RunResult,
    store: &Arc<OutputStore>,
) {
    let Action::Command(action) = &assignment.action else { return };
    let has_output = !result.output_tail.trim_ascii().is_empty();
    let is_news = has_output && action.env.get("MAILTO").is_none_or(|to| !to.is_empty());
    // A shell exits with these codes if a program is missing or not executable. But dash 0.5 also
    // returns 127 from `command -v` and `type`, with which healthy lines test whether their program
    // is installed.
    let has_guard = action.argv.iter().any(|script| {
        script.contains("command -v") || script.split(' ').any(|word| word == "type")
    });
    let cannot_start = matches!(result.exit_code, Some(126 | 127)) && !has_guard;
    match &result.verdict {
        _ if !action.like_cron => {}
        Verdict::Success if is_news => result.verdict = Verdict::Printed,
        // Healthy lines end with all kinds of codes: `grep` with 1, `ls` with 2,
        // `systemctl is-active` with 3, `timeout` with 124.
        Verdict::Failure { .. } | Verdict::Snooze { .. }
            if !has_output && !cannot_start && exit == ProcessExit::FailureCode =>
        {
            result.verdict = Verdict::Success
        }
        // Cron says nothing when a reboot ends a job, and a job that keeps a daemon alive ends in
        // no other way.
        Verdict::Abandoned { reason, stopping: true } if !is_news => {
            result.verdict = Verdict::Terminated { reason: reason.clone() }
        }
        _ => {}
    }
    let was_in_crontab =
        matches!(action.replaces.as_deref().and_then(Original::parse), Some(Original::Line(_)));
    if is_news && (action.like_cron || was_in_crontab) && Path::new(SENDMAIL).exists() {
        let sent = timeout(SENDMAIL_TIMEOUT, mail_output(assignment, action, store)).await;
        if let Err(error) = sent.unwrap_or_else(|late| Err(late.into())) {
            tracing::warn!(run = %assignment.run, %error, "output not mailed");
        }
    }
}

/// Mails the output with cron's subject, so that existing filters still match. `sendmail` runs as
/// the command's user, as under cron.
async fn mail_output(
    assignment: &Assignment,
    action: &CommandAction,
    store: &Arc<OutputStore>,
) -> io::Result<()> {
    let Some(name) = action.user.clone() else { return Ok(()) };
    let user = tokio::task::spawn_blocking(move || User::from_name(&name))
        .await??
        .ok_or(io::ErrorKind::NotFound)?;
    let header = |name: &str, default: &str| {
        action.env.get(name).map_or(default, String::as_str).replace(char::is_control, " ")
    };
    let script = action.argv.last().and_then(|script| script.lines().next()).unwrap_or_default();
    let mut mail = format!(
        "From: {}\n\
         To: {}\n\
         Subject: Cron <{}@{}> {script}\n\
         MIME-Version: 1.0\n\
         Content-Type: {}\n\
         Auto-Submitted: auto-generated\n\n",
        header("MAILFROM", "root"),
        header("MAILTO", &user.name),
        user.name,
        crate::standalone::hostname(),
        header("CONTENT_TYPE", "text/plain; charset=UTF-8"),
    )
    .into_bytes();
    let mut offset = 0;
    while mail.len() < TEXT_BYTES_MAX
        && let Ok(chunk) = store
            .read(assignment.run, assignment.attempt_number, offset, TEXT_BYTES_MAX, Duration::ZERO)
            .await
        && !chunk.data.is_empty()
    {
        mail.extend(chunk.data);
        offset = chunk.next_offset;
    }
    let mut sendmail = Command::new(SENDMAIL);
    if Uid::effective().is_root() {
        sendmail.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    }
    sendmail
        .args(["-i", "-t"])
        .env_clear()
        .env("HOME", user.dir)
        .current_dir("/")
        .stdin(Stdio::piped());
    let mut child = sendmail.kill_on_drop(true).spawn()?;
    child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&mail).await?;
    let status = child.wait().await?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_can_name_only_a_crontab_that_may_have_jobs_of_its_user() {
        for (path, expected) in [
            ("/etc/cron.d/shop", true),
            ("/var/spool/cron/crontabs/ann", true),
            ("/var/spool/cron/crontabs/root", false),
            ("/tmp/etc/cron.d/shop", false),
            ("/etc/cron.d/../hostname", false),
        ] {
            assert_eq!(is_crontab_for(Path::new(path), "ann"), expected, "{path}");
        }
    }
}
