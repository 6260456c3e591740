//! The *stand-in*: a small program that runs as `cron.service` in place of Debian's cron.
//!
//! It starts the lines of the machine's crontabs as cron would, and never changes a crontab. What
//! it adds is a record of each start, which the worker on the machine reports to the cluster.
//!
//! ```text
//! crontabs --> stand-in --> inventory ------------------------> worker --> leader
//!                 |  ^----- overrides <------------------------   ^
//!                 '-- forks a supervisor --> attempt file --------'
//! ```
//!
//! The stand-in and the worker share only files, and the stand-in waits for none of them. So no
//! line depends on the worker, the cluster or the network.
//!
//! - The [`Inventory`] lists the lines, and the crontabs that cron would ignore. Each line has an
//!   id that outlasts ordinary edits.
//! - [`Overrides`] are what an operator has set for a line, such as a pause.
//! - An [attempt file](attempts) has the output and the end of one start.
//!
//! If the stand-in fails three times or is missing, systemd starts the real cron
//! (`deploy/systemd/cron.conf`).
//!
//! The stand-in differs from cron where cron loses a start by accident: it completes the minute in
//! which it was restarted, and it notices a changed file that has kept its old time.
#![forbid(unsafe_code)]

pub mod attempts;
mod clock;
mod crontabs;
mod daemon;
mod identity;
mod inventory;
mod job;
mod line;
mod minute_log;
mod options;
mod overrides;
mod paths;
mod syslog;

pub use daemon::{StartError, run_daemon, start_line};
pub use inventory::{Inventory, inspect};
pub use line::{Fault, Line, LineId};
pub use options::Options;
pub use overrides::{
    LineOverrides, Overrides, TaskNames, forget_original, local_pauses, set_local_pause,
};
pub use paths::{CronState, Paths, read_json, write_json};

/// The exit code of `sched-cron start` if the crontabs have no such line.
pub const EXIT_NO_LINE: u8 = 3;
