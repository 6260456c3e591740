//! Reads the schedules and jobs of other schedulers, and translates them into tasks.
//!
//! The input is text, and the output is a plan: for each job, the schedule in words, the next run
//! times in both systems, the differences, and the task. Throughout this crate, "there" means the
//! other system and "here" means this scheduler.
//!
//! An expression is parsed by the rules of its own system (`dialects/`) and written in native
//! syntax (`fields.rs`), so the scheduler itself never evaluates another dialect. Quirks that no
//! native schedule can express are imitated in `expression.rs`, so that a plan can name the runs
//! that differ.
//!
//! Each importer lists what it understands, and reports every other key, line and prefix. A task's
//! name and definition depend only on its own job: not on its position or on the time of the
//! import. Only if two lines of a crontab would have one name, each gets a hash.
//!
//! [`calendar`] reads iCalendar files, which define the times in which tasks do not run.
#![forbid(unsafe_code)]

mod apscheduler;
pub mod calendar;
mod clock;
mod crontab;
mod dialects;
mod error;
mod expression;
mod fields;
mod kubernetes;
mod plan;
mod systemd;

pub use crontab::{CrontabPlace, import_crontabs};
pub use dialects::{Dialect, translate_expression};
pub use error::TranslationError;
pub use expression::{Context, Expression};
pub use kubernetes::{CronJobAction, import_kubernetes};
pub use plan::{File, IMPORT_LABEL, ImportedJob, is_from_machine};
pub use systemd::{Manager, import_systemd, is_unit_link, is_unit_subfolder};
