//! Tests of the recurrence engine through its public API: against python-dateutil, our own slow
//! models and other crates, across the clock changes of many zones, and with invalid input.
//!
//! Random tests print their seed; `SEED=n cargo test -p sched-core --test schedule` replays one.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod cron;
mod cron_model;
mod dateutil;
mod dst;
mod explain;
mod forms;
mod hostile;
mod model;
mod needs;
mod open_days;
mod oracle;
mod support;
