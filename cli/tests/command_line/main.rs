//! The built `schedcli` against a cluster in memory: its help, its data in every form, its messages
//! and exit codes.
//!
//! `UPDATE_GOLDEN=1` rewrites the expected texts; read the diff.

mod access;
mod answers;
mod calendars;
mod daily;
mod definitions;
mod docs;
mod dry_run;
mod enqueue;
mod export;
mod fixture;
mod golden;
mod import;
mod jobs;
mod messages;
mod next;
mod support;
mod verbs;
mod wrong_values;
