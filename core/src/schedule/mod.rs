//! Schedules, and the search for their next occurrence.
//!
//! [`Schedule`] is the stored form, and [`Recurrence`] is the compiled form. A search jumps
//! directly to the requested time instead of iterating from the start, so its cost does not depend
//! on how long ago the schedule began. Zone data comes from the caller through [`Zones`]; nothing
//! here reads a clock, a file or the environment. `apply` must not use this module, because zone
//! data differs between hosts.
//!
//! An *occurrence* is a time at which a schedule is due. Searches for it use two kinds of time,
//! both as an `i64` of seconds since 1970. An *instant* is absolute time. A *local time* is what
//! the clock of a zone shows. At a *clock change*, the zone's offset from UTC changes, so that some
//! local times are skipped or happen twice.
//!
//! A search passes through these layers, from the outside in:
//!
//! | File | Its part of the search |
//! |------|------------------------|
//! | `within.rs` | Passes over closed calendar times, and limits the work for one task. |
//! | `recurrence.rs` | Applies bounds and jitter, and moves occurrences to open days. |
//! | `rule.rs` | Merges the rules of a schedule, and handles clock changes. |
//! | `calendar.rs` | Searches a rule that follows the wall clock, such as "daily at 09:00". |
//! | `slots.rs` | Searches a rule that follows elapsed time, such as "every 5 hours". |
//! | `days.rs`, `times.rs` | Hold the days and the times of day that a rule selects, as bits. |
//!
//! Cron expressions (`cron.rs`) and RRULEs (`parts.rs`), the recurrence rules of iCalendar, compile
//! to the same two kinds of rules.

mod calendar;
mod changes;
mod civil;
mod closed;
mod cron;
mod days;
mod dst;
mod duration;
mod error;
mod explain;
mod open_days;
mod parts;
mod positions;
mod recurrence;
mod rule;
mod search;
mod short_months;
mod slots;
mod spec;
mod times;
mod within;
mod words;
mod yearly;
mod zone;

pub use changes::{ClockBehavior, ClockChange};
pub use civil::{from_unix_seconds, to_unix_seconds};
pub(crate) use closed::merge_intervals;
pub use closed::{Calendars, ClosedTimes, Interval};
pub use cron::{CRON_MONTH_NAMES, expand_cron_macro, range_bits};
pub use dst::{DstPolicy, RepeatedTimePolicy, SkippedTimePolicy};
pub use duration::{format_approx_duration, format_duration, parse_duration};
pub use error::ScheduleError;
pub use explain::explain;
pub use recurrence::{NextOccurrence, Recurrence};
pub use short_months::describe_skipped_months;
pub use spec::{Bounds, ClosedTimePolicy, Jitter, RequiredOutcome, Schedule};
pub use within::{DECISION_STEPS_MAX, Occurrences};
pub use words::{bit_ranges, format_instant};
pub use zone::{Zones, day_bounds};
