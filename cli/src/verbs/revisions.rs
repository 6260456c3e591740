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
use crate::table::{Table, escape_line};
use crate::view::or_dash;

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
    let document =
        Document::from_spec(&find_revision(&revisions, args.revision.unwrap_or(current))?);
    let Some(from) = args.diff else {
        let text = yaml::to_string(&document).map_err(std::io::Error::other)?;
        return cluster.print(&document, |_| text);
    };
    let from = Document::from_spec(&find_revision(&revisions, from)?);
    cluster.print(&FieldDifference::between(&from, &document), |list| format_differences(list))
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
    let Some(found) = revisions.iter().find(|revision| revision.number == number) else {
        let [oldest, newest] =
            [revisions.last(), revisions.first()].map(|one| one.map_or(1, |one| one.number));
        let problem = format!("the task has no revision {number}; expected {oldest} to {newest}");
        return Err(CliError::Usage(problem));
    };
    decode_revision_spec(found).ok_or_else(|| {
        CliError::Usage(format!("revision {number} has a form that this release does not know"))
    })
}

fn format_revision_table(list: &[RevisionView]) -> String {
    Table::format(
        ["REVISION", "AT", "BY", "CHANGED"],
        list,
        |RevisionView { revision: one, .. }| {
            let by = or_dash(Some(&one.by));
            let changed = or_dash(Some(one.changed.join(", ")));
            [one.number.to_string(), Instant::from(one.at_unix_ms).to_string(), by, changed]
        },
    )
}

/// Formats the differences like a diff: each old value gets a line with `-`, and each new value a
/// line with `+`.
fn format_differences(list: &[FieldDifference]) -> String {
    let mut text = String::new();
    for one in list {
        for (sign, items) in [('-', &one.from), ('+', &one.to)] {
            for item in items {
                text.push_str(&format!("{sign} {}: {}\n", one.field, escape_line(item)));
            }
        }
    }
    text
}
