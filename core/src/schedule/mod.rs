//! Schedules, and the search for their next occurrence.
//!
//! [`Schedule`] is the stored form, and [`Recurrence`] is the compiled form. A search jumps
//! directly to the requested time instead of iterating from the start, so its cost does not depend
//! on how long ago the schedule began. Zone data comes from the caller through [`Zones`]; nothing
//! here reads a clock, a file or the environment. `apply` must not use this module, because zone
//! data differs between hosts.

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
