//! The process supervisor: a small process that owns one run at a time, and outlives the worker.
//!
//! ```text
//! worker -- orders, contact -->  supervisor  -- parent, subreaper -->  the run's process
//!        <-- output, end -----       |                                 and its descendants
//!                               attempt file  <-->  a later worker
//! ```
//!
//! Supervisors are forked by a [`ForkServer`], which is cheaper than executing a new program for
//! each supervisor. If a run leaves no processes behind, its supervisor can get another run through
//! [`send_request`], which also avoids the fork.
//!
//! The supervisor starts the run's process. The worker sends it *orders* to terminate or kill the
//! run, and reports each *contact*: a heartbeat that the leader has acknowledged. A contact renews
//! the [`Lease`], after whose end the leader may give the run to another worker.
//!
//! The supervisor ends the process tree on its own when the lease or the time limit expires, even
//! if the worker is stopped, starved or dead. The run continues if the worker exits: output and
//! exit status go to an [`AttemptFile`], through which the next worker continues the attempt.
//!
//! No process can leave the tree. The supervisor is a *subreaper*: processes that lose their parent
//! become its children, and a run is over only when the kernel reports that the supervisor has no
//! children left. If the worker is configured to use cgroups, the tree also has its own cgroup.
//! Then even processes that fork faster than the supervisor finds them are killed at once, and
//! processes that outlive a killed supervisor are still found.
//!
//! If a task names a user, its process runs in a PAM session ([`Login`]), as under cron.
//!
//! A container has a supervisor of another kind ([`container`]). The stand-in for cron supervises
//! its jobs without a worker ([`alone`]).
//!
//! The supervisor is a separate package to get a small program, because the cost of a fork grows
//! with the memory of the process.
#![deny(unsafe_code)]

pub mod alone;
mod attempt;
mod backstop;
mod cgroup;
mod clock;
pub mod container;
mod fork;
mod lease;
mod mask;
mod order;
mod output;
mod pam;
mod pre_exec;
mod procs;
mod request;
mod result;
mod run;
mod server;
mod spawn;
mod spec;
mod supervisor;
mod tree;
mod usage;

pub use attempt::{AttemptFile, ProcessEnd};
pub use cgroup::{CgroupVersion, RunCgroup};
pub use clock::time_since_boot;
pub use fork::{ForkSide, block_hangups, fork, lower_priorities};
pub use lease::Lease;
pub use mask::SecretRedactor;
pub use order::{StopReason, SupervisorCommand};
pub use pam::{ACCOUNT_REFUSED_ERRNO, Login, SESSION_FAILED_ERRNO};
pub use procs::{ProcessStat, processes};
pub use request::{Files, send_request};
pub use result::{RESULT_VARIABLE, read_regular_file};
pub use server::{ForkServer, main, supervisor_program};
pub use spec::{Credentials, Limits, ProcessSpec};
pub use tree::{halt_processes_of, kill_processes_of};

/// Interval for polling an attempt file. After a worker restart, both the supervisor and the new
/// worker poll the file, because they have no socket between them.
pub const ATTEMPT_FILE_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

/// If this is the first command-line argument, the daemon's executable runs as a fork server or as
/// a container's supervisor.
pub const SUPERVISOR_ARG: &str = "supervise-process";

/// File name of the supervisor program. The number is the protocol version, so that the daemon
/// never starts an incompatible supervisor.
pub const PROGRAM: &str = "sched-supervise-8";
