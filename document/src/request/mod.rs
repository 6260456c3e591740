//! Request options that the command line and the HTTP API share. Each struct defines the flags of a
//! subcommand, the parameters of a route, and their description in OpenAPI. The struct's doc
//! comments are the help texts. A request has such a struct only if it contains values that need
//! conversion, such as local times or ages. Routes parse all other requests directly into protobuf
//! messages.

mod runs;
mod tasks;
mod value;

use jiff::tz::TimeZone;
pub use runs::{CallFilter, ListRuns, ResolveLostRun};
use sched_core::Timestamp;
use sched_core::ids::TaskRef;
use sched_proto::convert::to_wire;
use sched_proto::v1;
pub use tasks::{Backfill, DeleteHistory, ListOutcomes, ListTasks, MoveTask, Pause};
pub use value::{Duration, InstantOrAge, Label, Time};

/// The namespace, current time and time zone that are needed to interpret the values in a request.
#[derive(Clone, Debug)]
pub struct RequestScope<'a> {
    /// The namespace that the user has named.
    pub namespace: Option<&'a str>,
    /// The time of the request.
    pub now: Timestamp,
    /// Time zone in which local times are interpreted.
    pub zone: Option<TimeZone>,
}

impl RequestScope<'_> {
    /// Parses a reference to a task. A string of digits is an id, and anything else is a name.
    pub fn parse_task_ref(&self, word: &str) -> Option<v1::TaskRef> {
        let task = TaskRef::parse(word, self.namespace.unwrap_or("default"));
        Some(to_wire::task_ref(&task))
    }

    /// Returns the namespace by which to filter a list. Returns `None` if `task` is given, because
    /// the namespace is then used only to look up that task by name.
    pub fn namespace_filter(&self, task: Option<&str>) -> Option<String> {
        if task.is_some() {
            return None;
        }
        self.namespace.map(str::to_owned)
    }
}
