//! Imports a job's command and environment variables. These work the same way in crontabs and
//! anacrontabs.

use std::collections::BTreeMap;

use sched_proto::action::CommandAction;

use crate::plan::ImportedJob;

/// Mail variables that some crons read, and that the worker ignores.
const MAIL_VARIABLES: [&str; 2] = ["MAILSUBJECT", "CONTENT_TRANSFER_ENCODING"];

/// Substrings to look for in a command, each with a warning to report. A match shows that the
/// command depends on another scheduler on the machine.
const MACHINE_DIFFERENCES: [(&[&str], &str); 3] = [
    (
        &["/run/systemd/system"],
        "tests for systemd: on a machine with systemd, a timer usually does its work; import \
         that timer instead",
    ),
    (
        &["anacron"],
        "depends on anacron: where that is installed, the jobs are in /etc/anacrontab; import \
         either that file or this job",
    ),
    (
        &["/etc/cron.hourly", "/etc/cron.daily", "/etc/cron.weekly", "/etc/cron.monthly"],
        "many scripts in this folder end at once on a machine with systemd, since timers do \
         their work; import the timers too",
    ),
];

pub(super) type Variables = BTreeMap<String, String>;

pub(super) fn convert_random_delay(minutes: Option<&String>, draft: &mut ImportedJob) {
    match minutes.map(|minutes| (minutes, minutes.parse::<u32>())) {
        None | Some((_, Ok(0))) => {}
        Some((_, Ok(minutes))) => {
            draft.jitter_ms = u64::from(minutes) * 60_000;
            draft.report_difference(
                "the random delay is one for all jobs there, until the cron restarts; here each \
                 run has its own",
            );
        }
        Some((text, Err(_))) => draft.left_out.push(format!("RANDOM_DELAY={text}")),
    }
}

/// Returns the action that runs a command in a shell, as cron does.
pub(super) fn convert_command(
    command: &str,
    user: &str,
    env: Variables,
    draft: &mut ImportedJob,
) -> CommandAction {
    draft.start_once();
    let of_mail = MAIL_VARIABLES.iter().filter(|name| env.contains_key(**name));
    draft.left_out.extend(of_mail.map(|name| format!("the effect of {name} on mails")));
    let of_machine = MACHINE_DIFFERENCES
        .iter()
        .filter(|(parts, _)| parts.iter().any(|part| command.contains(part)));
    draft.differences.extend(of_machine.map(|(_, what)| (*what).to_owned()));
    let dir = env.get("HOME").cloned();
    let shell = env.get("SHELL").map_or("/bin/sh", String::as_str).to_owned();
    CommandAction {
        argv: vec![shell, "-c".to_owned(), command.to_owned()],
        env,
        dir,
        user: Some(user.to_owned()),
        // As under cron, daemons that the job starts keep running after it ends.
        keep_processes: true,
        like_cron: true,
        ..CommandAction::default()
    }
}

/// Splits `text` into its first `words` words and the rest.
pub(super) fn split_words(text: &str, words: usize) -> (&str, &str) {
    let mut rest = text;
    for _ in 0..words {
        rest = rest.trim_start();
        rest = &rest[rest.find(char::is_whitespace).unwrap_or(rest.len())..];
    }
    (text[..text.len() - rest.len()].trim(), rest.trim_start())
}
