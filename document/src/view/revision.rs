//! Output for a task's revisions: its current and earlier definitions.

use sched_core::Timestamp;
use sched_core::task::TaskSpec;
use sched_proto::convert::from_wire;
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use crate::{Document, fields};

/// A definition of a task.
#[derive(Serialize, JsonSchema, Debug)]
pub struct RevisionView {
    /// The revision.
    #[serde(flatten)]
    pub revision: v1::Revision,
    /// The definition as a task document. Absent if this release cannot decode the definition.
    pub document: Option<Document>,
}

/// A field that differs between two definitions, with its old and new values.
#[derive(Serialize, Debug, PartialEq)]
pub struct FieldDifference {
    /// Its name.
    pub field: &'static str,
    /// Its old items.
    pub from: Vec<String>,
    /// Its new items.
    pub to: Vec<String>,
}

/// Decodes the task definition in a revision. Returns `None` if the definition uses a form that
/// this release does not know.
pub fn decode_revision_spec(revision: &v1::Revision) -> Option<TaskSpec> {
    let spec = revision.spec.clone()?;
    let at = Timestamp::from_millis(revision.at_unix_ms);
    from_wire::task_spec(spec, at).ok()
}

impl From<v1::Revision> for RevisionView {
    fn from(revision: v1::Revision) -> Self {
        Self {
            document: decode_revision_spec(&revision).map(|spec| Document::from_spec(&spec)),
            revision,
        }
    }
}

impl FieldDifference {
    /// Returns the fields in which two documents differ.
    pub fn between(from: &Document, to: &Document) -> Vec<Self> {
        fields()
            .iter()
            .map(|field| Self {
                field: field.name.as_str(),
                from: printable_items(from, &field.name),
                to: printable_items(to, &field.name),
            })
            .filter(|difference| difference.from != difference.to)
            .collect()
    }
}

/// Returns the items of a field. Binary content becomes one item, with escapes.
fn printable_items(document: &Document, name: &str) -> Vec<String> {
    match document.bytes(name) {
        Some(bytes) => vec![bytes.escape_ascii().to_string()],
        None => document.list(name).to_vec(),
    }
}
