//! Converts flags, YAML and JSON into a task, and back.
//!
//! A [`Document`] maps field names ([`fields()`]) to string values. [`Document::to_task`] parses a
//! document into a task, and [`Document::from_spec`] does the reverse. Errors name fields by their
//! path, such as `schedule.cron`. Inside a message the path is in backticks, so that the command
//! line can replace it by a flag.
//!
//! [`request`] builds all other requests. [`view`] builds output that combines several messages.
//! The crate prints nothing, and reads no files.
#![forbid(unsafe_code)]

mod change;
mod closed;
mod compare;
mod document;
mod field;
mod instant;
mod next;
mod object;
mod params;
mod read;
pub mod request;
mod schema;
mod secret;
mod slot;
mod task;
pub mod view;
mod write;
pub mod yaml;

pub use change::{apply_changes, apply_merge_patch};
pub use closed::{parse_day_range, parse_interval, parse_open_times};
pub use compare::differences;
pub use document::Document;
pub use field::{ACTION_FIELDS, Field, SCHEDULE_FIELDS, ValueKind, field, fields, name};
pub use instant::parse_instant;
pub use next::{ClockChange, ScheduleExplanation, next_occurrences};
pub use object::Object;
pub use read::{ParseError, from_json, parse, parse_field, parse_one, read, read_without_aliases};
pub use schema::file_schema;
pub use slot::parse_size;
pub use task::{Context, Task};

#[cfg(test)]
mod tests;
