//! Reads crontabs exactly as Debian's cron does, and inspects the shell commands in them.
//!
//! The stand-in for cron starts jobs by this reader, as root and on every server. So the crate does
//! no I/O, and depends on no other part of the scheduler.
//!
//! The rules are those of cron 3.0pl1-162, including its oddities: a crontab that works today must
//! work unchanged. Crontabs are bytes, because cron knows no encoding.
#![forbid(unsafe_code)]

mod error;
mod reader;
mod schedule;
pub mod shell;

pub use error::{CrontabError, SyntaxError};
pub use reader::{
    CrontabKind, Job, Variables, parse_variable, read_crontab, split_command_and_input,
};
pub use schedule::{LocalMinute, Schedule, Times};

/// Prefixes of the comments in which configuration tools name the jobs that they manage.
const MANAGED_NAME_PREFIXES: [&str; 3] = ["Ansible: ", "Puppet Name: ", "Chef Name: "];

/// Returns the name that Ansible, Puppet or Chef has given to a job. `comment` is the line above
/// the job, without its `#`.
pub fn managed_name(comment: &str) -> Option<&str> {
    MANAGED_NAME_PREFIXES.iter().find_map(|prefix| comment.strip_prefix(prefix))
}
