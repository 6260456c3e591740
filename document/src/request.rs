//! Requests as users write them. One struct gives the flags of a verb, the parameters of a route, and their description in OpenAPI.
//! Its doc comments are the help texts. Only requests whose values must be translated, such as local times and ages, have such a struct:
//! routes read all others straight into their messages.

mod runs;
mod tasks;
mod value;

pub use runs::{ListRuns, ResolveLostRun};
pub use tasks::{Backfill, DeleteHistory, ListOutcomes, ListTasks, MoveTask, Pause};
pub use value::{Duration, InstantOrAge, Label, Time};

use jiff::tz::TimeZone;
use sched_core::Timestamp;
use sched_core::ids::TaskRef;
use sched_proto::convert::to_wire;
use sched_proto::v1;

/// The namespace, current time and time zone in which the values of a request are read.
#[derive(Clone, Debug)]
pub struct RequestScope<'a> {
    /// The namespace that the user has named.
    pub namespace: Option<&'a str>,
    /// The time of the request.
    pub now: Timestamp,
    /// The zone of local times.
    pub zone: Option<TimeZone>,
}

impl RequestScope<'_> {
    /// Reads a task: digits are an id, everything else is a name.
    pub fn parse_task_ref(&self, word: &str) -> Option<v1::TaskRef> {
        Some(to_wire::task_ref(&TaskRef::parse(word, self.namespace.unwrap_or("default"))))
    }

    /// Returns the namespace that limits a list. With a task there is none: the namespace then belongs to the task's name.
    pub fn namespace_filter(&self, task: Option<&str>) -> Option<String> {
        self.namespace.filter(|_| task.is_none()).map(str::to_owned)
    }
}
