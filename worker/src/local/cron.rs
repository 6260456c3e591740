//! The rules for commands that were imported from cron.
//!
//! Cron ignores a job's exit code, and mails whatever the job prints. Crontab lines are written for
//! that rule, so a command with `like_cron` is judged by it too ([`apply_rule`]):
//!
//! | The command                                            | Its verdict becomes |
//! |--------------------------------------------------------|---------------------|
//! | succeeds, with output that cron would mail             | `Printed`           |
//! | prints nothing, and its test or its lock has said no   | `Terminated`        |
//! | is ended by the worker's stop, with no output to mail  | `Terminated`        |
//!
//! Every other verdict stays.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::{Uid, User};
use sched_core::run::{RunResult, Verdict};
use sched_crontab::shell;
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

/// Maximum size of the output in a mail.
const TEXT_BYTES_MAX: usize = 1024 * 1024;

/// Judges a command with `like_cron` by cron's rule, and mails its output if the machine can.
pub(crate) async fn apply_rule(
    assignment: &Assignment,
    exit: ProcessExit,
    result: &mut RunResult,
    store: &Arc<OutputStore>,
) {
    let Action::Command(action @ CommandAction { like_cron: true, .. }) = &assignment.action else {
        return;
    };

    // An empty `MAILTO` turns cron's mail off.
    let wants_mail = action.env.get("MAILTO").is_none_or(|to| !to.is_empty());
    let has_output_to_mail = wants_mail && has_output(result);
    adjust_verdict(action, exit, has_output_to_mail, result);

    if has_output_to_mail && Path::new(SENDMAIL).exists() {
        let outcome = match timeout(SENDMAIL_TIMEOUT, mail_output(assignment, action, store)).await
        {
            Ok(outcome) => outcome,
            Err(elapsed) => Err(elapsed.into()),
        };
        if let Err(error) = outcome {
            tracing::warn!(run = %assignment.run, %error, "output not mailed");
        }
    }
}

/// Changes the verdict as the table at the top of this file says.
fn adjust_verdict(
    action: &CommandAction,
    exit: ProcessExit,
    has_output_to_mail: bool,
    result: &mut RunResult,
) {
    let code = result.exit_code.unwrap_or_default();
    let had_nothing_to_do =
        exit == ProcessExit::FailureCode && !has_output(result) && may_say_no(action, code);

    match &result.verdict {
        Verdict::Success if has_output_to_mail => result.verdict = Verdict::Printed,
        Verdict::Failure { .. } if had_nothing_to_do => {
            let reason =
                format!("ended silently with exit code {code}, as if it had nothing to do");
            result.verdict = Verdict::Terminated { reason };
        }
        // Cron says nothing when a reboot ends a job, and a job that keeps a daemon alive ends in
        // no other way.
        Verdict::Abandoned { reason, stopping: true } if !has_output_to_mail => {
            result.verdict = Verdict::Terminated { reason: reason.clone() }
        }
        _ => {}
    }
}

fn has_output(result: &RunResult) -> bool {
    !result.output_tail.trim_ascii().is_empty()
}

/// Whether a test or a lock in the command's script can explain its exit code.
fn may_say_no(action: &CommandAction, code: i32) -> bool {
    let Some(script) = action.argv.last() else { return false };
    shell::may_answer_no(script, code) || (code == 1 && shell::find_lock(script).is_some())
}

/// Mails a command's output to the recipient that cron would use.
async fn mail_output(
    assignment: &Assignment,
    action: &CommandAction,
    store: &Arc<OutputStore>,
) -> io::Result<()> {
    let Some(name) = action.user.clone() else { return Ok(()) };
    let lookup = tokio::task::spawn_blocking(move || User::from_name(&name));
    let user = lookup.await??.ok_or(io::ErrorKind::NotFound)?;

    let mut mail = mail_headers(action, &user.name).into_bytes();
    let mut offset = 0;
    while mail.len() < TEXT_BYTES_MAX {
        let attempt = assignment.attempt_number;
        let read = store.read(assignment.run, attempt, offset, TEXT_BYTES_MAX, Duration::ZERO);
        let Ok(chunk) = read.await else { break };
        if chunk.data.is_empty() {
            break;
        }

        mail.extend(chunk.data);
        offset = chunk.next_offset;
    }

    send_mail(&mail, &user).await
}

/// Returns the headers of the mail, and the empty line after them. The subject is cron's, so that
/// existing filters still match.
fn mail_headers(action: &CommandAction, user: &str) -> String {
    let variable = |name: &str, default: &str| {
        action.env.get(name).map_or(default, String::as_str).replace(char::is_control, " ")
    };
    let from = variable("MAILFROM", "root");
    let to = variable("MAILTO", user);
    let content_type = variable("CONTENT_TYPE", "text/plain; charset=UTF-8");

    let host = crate::standalone::hostname();
    let script = action.argv.last().and_then(|script| script.lines().next()).unwrap_or_default();

    format!(
        "From: {from}\n\
         To: {to}\n\
         Subject: Cron <{user}@{host}> {script}\n\
         MIME-Version: 1.0\n\
         Content-Type: {content_type}\n\
         Auto-Submitted: auto-generated\n\n"
    )
}

/// Passes a mail to `sendmail`, which runs as the command's user, as under cron.
async fn send_mail(mail: &[u8], user: &User) -> io::Result<()> {
    let mut sendmail = Command::new(SENDMAIL);
    if Uid::effective().is_root() {
        sendmail.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    }
    let mut child = sendmail
        .args(["-i", "-t"])
        .env_clear()
        .env("HOME", &user.dir)
        .current_dir("/")
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    // Closing the input ends the mail.
    let mut input = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    input.write_all(mail).await?;
    drop(input);

    let status = child.wait().await?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}
