//! `revisions`: lists, shows and compares the definitions that a task has had.

use sched_client::v1;
use sched_core::ids::TaskRef;
use sched_core::task::TaskSpec;
use sched_document::view::{FieldDifference, RevisionView, decode_revision_spec};
use sched_document::{Document, yaml};
use sched_proto::convert::to_wire;
use sched_proto::show::Instant;

use super::CommandContext;
use crate::args::RevisionsArgs;
use crate::error::CliError;
use crate::table::Table;
use crate::view::or_dash;

/// Lists the revisions of a task, prints one of them, or prints the differences between two.
pub(super) async fn show_revisions(
    cluster: &CommandContext,
    args: &RevisionsArgs,
) -> Result<(), CliError> {
    let revisions = fetch_revisions(cluster, &cluster.task_ref(&args.task)).await?;
    if args.revision.is_none() && args.diff.is_none() {
        let list: Vec<RevisionView> = revisions.into_iter().map(RevisionView::from).collect();
        return cluster.print(&list[..], format_revision_table);
    }

    let current = revisions.first().map_or(1, |revision| revision.number);
    let spec = find_revision(&revisions, args.revision.unwrap_or(current))?;
    let document = Document::from_spec(&spec);
    let Some(base_number) = args.diff else {
        let text = yaml::to_string(&document).map_err(std::io::Error::other)?;
        return cluster.print(&document, |_| text);
    };

    let base = Document::from_spec(&find_revision(&revisions, base_number)?);
    let differences = FieldDifference::between(&base, &document);
    cluster.print(&differences, |list| crate::view::format_differences(list))
}

pub(super) async fn fetch_revisions(
    cluster: &CommandContext,
    task: &TaskRef,
) -> Result<Vec<v1::Revision>, CliError> {
    let task = Some(to_wire::task_ref(task));
    Ok(cluster.client.call(v1::ListRevisionsRequest { task }).await?.revisions)
}

/// Returns the task definition that has the given revision number.
pub(super) fn find_revision(revisions: &[v1::Revision], number: u64) -> Result<TaskSpec, CliError> {
    let Some(revision) = revisions.iter().find(|revision| revision.number == number) else {
        let oldest = revisions.last().map_or(1, |revision| revision.number);
        let newest = revisions.first().map_or(1, |revision| revision.number);
        let message = format!("the task has no revision {number}; expected {oldest} to {newest}");
        return Err(CliError::Usage(message));
    };

    decode_revision_spec(revision).ok_or_else(|| {
        CliError::Usage(format!("revision {number} has a form that this release does not know"))
    })
}

fn format_revision_table(list: &[RevisionView]) -> String {
    Table::format(["REVISION", "AT", "BY", "CHANGED"], list, |RevisionView { revision, .. }| {
        let at = Instant::from(revision.at_unix_ms).to_string();
        let by = or_dash(Some(&revision.by));
        let changed = or_dash(Some(revision.changed.join(", ")));
        [revision.number.to_string(), at, by, changed]
    })
}
