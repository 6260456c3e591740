//! Answers of a cluster, in the form that programs read: JSON and YAML have the same keys, and these are part of the interface.
#![allow(missing_docs, reason = "fields are keys of the output; those that need it have a comment")]

mod access;
mod action;
mod alerts;
mod calendar;
mod change;
mod cluster;
mod event;
mod ledger;
mod provider;
mod queue;
mod revision;
mod run;
mod task;
mod upcoming;
mod workers;

pub use access::{AuditLineView, ClusterKeyView, NamespaceView, SecretView, TokenView, TrustView};
pub use action::{format_action, shell_quote};
pub use alerts::{ChannelTestView, ChannelView, ProblemView};
pub use calendar::{
    CalendarSummary, CalendarView, ChangedCalendarView, IntervalView, SourceView, format_epoch_day, parse_epoch_day,
};
pub use change::{
    AppliedTaskView, ChangedSecretView, ClearedSpoolView, ClockView, DeletedHistoryView, ForgottenWorkerView, NewToken,
    SchedulerState, WorkerDrainView,
};
pub use cluster::{ClusterCheckView, FindingView, LatenessView, NodeView, SettingView, SpoolView, StatusView};
pub use event::{DeletedTaskOrRunView, EventView, MissedOccurrencesView};
pub use ledger::{LedgerView, OccurrenceView, list_occurrences_newest_first};
pub use provider::{ProviderView, SignOnRuleView};
pub use queue::{QueueView, SettledQueueView};
pub use revision::{FieldDifference, RevisionView, decode_revision_spec};
pub use run::{
    AttemptView, BackfillView, BackfilledRunView, ChangedRunView, ProgressView, RunDetails, RunView, decode_result,
};
pub use task::{ChangedTaskView, PauseView, TaskDetails, TaskView, decode_task_spec};
pub use upcoming::{ConcurrencyGroupView, MinuteTotalsView, UpcomingView};
pub use workers::WorkerView;

use sched_core::Timestamp;
use sched_proto::v1;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};
use std::borrow::Cow;
use std::fmt;

/// An instant. It is written as RFC 3339 in UTC with milliseconds.
#[derive(JsonSchema, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[schemars(with = "String", inline, extend("format" = "date-time"))]
pub struct Instant(pub Timestamp);

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Instant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

pub fn format_instant(unix_ms: i64) -> Instant {
    Instant(Timestamp::from_millis(unix_ms))
}

fn format_optional_instant(unix_ms: Option<i64>) -> Option<Instant> {
    unix_ms.map(format_instant)
}

/// Returns the word of an enumeration value: `TASK_STATE_QUEUED` is `QUEUED`.
fn strip_enum_prefix(name: &str, prefix: &str) -> String {
    name.strip_prefix(prefix).unwrap_or(name).to_owned()
}

/// A state. It is written as its word: `QUEUED`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct State<E>(pub E);

macro_rules! states {
    ($($states:ident $prefix:literal,)*) => {$(
        impl fmt::Display for State<v1::$states> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&strip_enum_prefix(self.0.as_str_name(), $prefix))
            }
        }

        impl Serialize for State<v1::$states> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl JsonSchema for State<v1::$states> {
            fn schema_name() -> Cow<'static, str> {
                stringify!($states).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                let states = (1..).map_while(|number| v1::$states::try_from(number).ok());
                json_schema!({ "type": "string", "enum": states.map(Self).collect::<Vec<_>>() })
            }
        }
    )*};
}

states! {
    Mark "MARK_",
    TaskState "TASK_STATE_",
    RunState "RUN_STATE_",
    WorkerState "WORKER_STATE_",
    NodeRole "NODE_ROLE_",
}

/// Returns the next run time, if there is one.
fn format_next_run(next: Option<v1::NextRun>) -> Option<Instant> {
    match next.and_then(|next| next.next) {
        Some(v1::next_run::Next::AtUnixMs(at)) => Some(format_instant(at)),
        _ => None,
    }
}

/// Writes the name of a run.
pub fn format_run_id(run: v1::RunId) -> String {
    format!("{}:{}", run.task, run.number)
}

/// Writes an amount of memory: `1.5 MiB`.
pub fn format_memory(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1_u32 << 20))
}
