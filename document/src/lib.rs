//! Tasks as people write them: from flags, YAML and JSON to a task, and back.
//!
//! A [`Document`] maps the names of fields ([`fields()`]) to their strings. [`Document::to_task`] reads it, and [`Document::from_spec`]
//! writes a task. Errors name fields by their path, such as `schedule.cron`. Inside a message the path is in backticks, so that the
//! command line can replace it by a flag.
//!
//! [`request`] has the other requests, and [`view`] the output that is more than one message. The crate prints nothing, and reads no files.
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
