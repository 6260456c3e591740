//! Types for output that needs more information than a single protobuf reply contains.
//!
//! An ordinary reply is converted directly to JSON (`proto/proto/json.proto`). The types here add
//! what a reply lacks: a task's document, what the caller asked for, or a list that is merged from
//! several replies. The output has the same keys in JSON and in YAML. The key names are part of the
//! public interface.

mod change;
mod ledger;
mod revision;
mod task;

pub use change::{
    AppliedTaskView, ChangedSecretView, ForgottenWorkerView, NewToken, SchedulerState,
    WorkerDrainView,
};
pub use ledger::{OccurrenceView, list_occurrences_newest_first};
pub use revision::{FieldDifference, RevisionView, decode_revision_spec};
pub use task::TaskDetails;
