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

/// Converts the value of `RANDOM_DELAY`, if it is set, into the task's jitter.
pub(super) fn convert_random_delay(value: Option<&String>, draft: &mut ImportedJob) {
    let Some(text) = value else { return };

    match text.parse::<u32>() {
        Ok(0) => {}
        Ok(minutes) => {
            draft.jitter_ms = u64::from(minutes) * 60_000;
            draft.report_difference(
                "the random delay is one for all jobs there, until the cron restarts; here each \
                 run has its own",
            );
        }
        Err(_) => draft.left_out.push(format!("RANDOM_DELAY={text}")),
    }
}

/// Returns the action that runs a command in a shell, as cron does.
pub(super) fn convert_command(
    command: &str,
    user: &str,
    env: Variables,
    draft: &mut ImportedJob,
) -> CommandAction {
    draft.set_single_start_policies();

    for name in MAIL_VARIABLES {
        if env.contains_key(name) {
            draft.left_out.push(format!("the effect of {name} on mails"));
        }
    }
    for (substrings, warning) in MACHINE_DIFFERENCES {
        if substrings.iter().any(|substring| command.contains(substring)) {
            draft.report_difference(warning);
        }
    }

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

/// Splits `text` into its first `count` words and the rest.
pub(super) fn split_words(text: &str, count: usize) -> (&str, &str) {
    let mut rest = text;
    for _ in 0..count {
        rest = rest.trim_start();
        let word_end = rest.find(char::is_whitespace).unwrap_or(rest.len());
        rest = &rest[word_end..];
    }

    let words = &text[..text.len() - rest.len()];
    (words.trim(), rest.trim_start())
}
