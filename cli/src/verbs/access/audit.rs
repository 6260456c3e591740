//! `audit`: shows the audit log.

use sched_client::v1;
use sched_document::request::InstantOrAge;
use sched_proto::show::Instant;

use crate::args::access::Audit;
use crate::error::CliError;
use crate::output;
use crate::verbs::{CommandContext, PAGE_ITEMS};
use crate::view::access as view;

/// Prints the audit log, oldest first. This merges the two parts in which the cluster keeps it: one
/// for changes of access, configuration and members, and one for everything else.
pub(in crate::verbs) async fn audit(
    cluster: &CommandContext,
    args: &Audit,
) -> Result<(), CliError> {
    let since = cluster.build_request(args.zone.tz.as_deref(), |scope| {
        InstantOrAge::optional_unix_ms(&args.since, "since", scope)
    })?;
    let limit = if args.limit > 0 { args.limit } else { u32::MAX };

    // Read one line beyond the limit, to learn whether there are more.
    let mut lines = Vec::new();
    for part in [v1::AuditPart::Cluster, v1::AuditPart::Tasks] {
        lines.extend(fetch_lines(cluster, part, since, limit.saturating_add(1)).await?);
    }

    // The sort is stable, so lines with the same time keep their order.
    lines.sort_by_key(|line| line.at_unix_ms);

    if let Some(next) = lines.get(limit as usize) {
        output::print_message(&format!("more: --since {}", Instant::from(next.at_unix_ms)));
        lines.truncate(limit as usize);
    }
    cluster.print(&lines[..], view::format_audit_table)
}

/// Fetches up to `limit` lines of one part of the audit log, page by page.
async fn fetch_lines(
    cluster: &CommandContext,
    part: v1::AuditPart,
    mut since_unix_ms: Option<i64>,
    limit: u32,
) -> Result<Vec<v1::AuditLine>, CliError> {
    let mut lines = Vec::new();
    let mut from = 0;
    let mut remaining = limit;
    while remaining > 0 {
        let request = v1::AuditRequest {
            part: part.into(),
            from,
            since_unix_ms,
            limit: remaining.min(PAGE_ITEMS),
            wait_ms: 0,
        };
        let page = cluster.client.audit(request).await?;
        if page.lines.is_empty() {
            break;
        }

        // Only the first request needs the time. The others continue at a line number.
        since_unix_ms = None;
        from = page.next;
        remaining = remaining.saturating_sub(page.lines.len() as u32);
        lines.extend(page.lines);
    }
    Ok(lines)
}
