//! `audit`: shows the audit log.

use sched_client::v1;
use sched_document::request::InstantOrAge;
use sched_proto::show::Instant;

use crate::args::access::Audit;
use crate::error::CliError;
use crate::output;
use crate::verbs::{CommandContext, PAGE_ITEMS};
use crate::view::access as view;

pub(in crate::verbs) async fn audit(
    cluster: &CommandContext,
    args: &Audit,
) -> Result<(), CliError> {
    let since = cluster.build_request(args.zone.tz.as_deref(), |scope| {
        InstantOrAge::optional_unix_ms(&args.since, "since", scope)
    })?;
    let limit = if args.limit > 0 { args.limit } else { u32::MAX };
    let mut lines = Vec::new();
    for part in [v1::AuditPart::Cluster, v1::AuditPart::Tasks] {
        // Read one line beyond the limit, to learn whether there are more. Only the first request
        // needs the time.
        let mut from = 0;
        let mut since_unix_ms = since;
        let mut left = limit.saturating_add(1);
        while left > 0 {
            let request = v1::AuditRequest {
                part: part.into(),
                from,
                since_unix_ms,
                limit: left.min(PAGE_ITEMS),
                wait_ms: 0,
            };
            let page = cluster.client.audit(request).await?;
            if page.lines.is_empty() {
                break;
            }
            from = page.next;
            since_unix_ms = None;
            left = left.saturating_sub(page.lines.len() as u32);
            lines.extend(page.lines);
        }
    }
    // Merge the two parts of the audit log by time. The sort is stable, so lines with the same time
    // keep their order.
    lines.sort_by_key(|line| line.at_unix_ms);
    if let Some(next) = lines.get(limit as usize) {
        output::print_message(&format!("more: --since {}", Instant::from(next.at_unix_ms)));
        lines.truncate(limit as usize);
    }
    cluster.print(&lines[..], view::format_audit_table)
}
