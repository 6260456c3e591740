//! `audit`: shows the audit log.

use crate::args::Format;
use crate::args::access::Audit;
use crate::error::CliError;
use crate::output;
use crate::verbs::{CommandContext, PAGE_ITEMS};
use crate::view::access as view;
use futures::future::try_join;
use sched_client::{Client, ClientError, v1};
use sched_document::request::InstantOrAge;
use sched_proto::show::Instant;

/// How long a node waits for a new audit line before it replies. The client then repeats the request.
const WAIT_MS: u32 = 30_000;

/// Reads one part of the audit log (cluster or tasks), and remembers its position.
struct Reader {
    part: v1::AuditPart,
    from: u64,
    /// Only lines from this time on are read. The value is needed only for the first request.
    since: Option<i64>,
}

impl Reader {
    /// Reads the next page, and waits up to `wait_ms` for its first line.
    async fn read_page(
        &mut self,
        client: &Client,
        limit: u32,
        wait_ms: u32,
    ) -> Result<Vec<v1::AuditLine>, ClientError> {
        let request = v1::AuditRequest {
            part: self.part.into(),
            from: self.from,
            since_unix_ms: self.since,
            limit: limit.min(PAGE_ITEMS),
            wait_ms,
        };
        let reply = client.audit(request).await?;
        self.from = reply.next;
        self.since = None;
        Ok(reply.lines)
    }

    /// Reads up to `limit` lines.
    async fn read_lines(&mut self, client: &Client, limit: usize) -> Result<Vec<v1::AuditLine>, ClientError> {
        let mut lines = Vec::new();
        while lines.len() < limit {
            let left = u32::try_from(limit - lines.len()).unwrap_or(u32::MAX);
            let page = self.read_page(client, left, 0).await?;
            if page.is_empty() {
                break;
            }
            lines.extend(page);
        }
        Ok(lines)
    }
}

pub(in crate::verbs) async fn audit(cluster: &CommandContext, args: &Audit) -> Result<(), CliError> {
    let since = cluster
        .build_request(args.zone.tz.as_deref(), |scope| InstantOrAge::optional_unix_ms(&args.since, "since", scope))?;
    let parts = [v1::AuditPart::Cluster, v1::AuditPart::Tasks];
    let [mut changes, mut tasks] = parts.map(|part| Reader { part, from: 0, since });
    let has_limit = args.limit > 0 && !args.follow;
    let limit = if has_limit { args.limit as usize } else { usize::MAX };
    // Read one line beyond the limit, to learn whether there are more.
    let limit_each = limit.saturating_add(1);
    let mut lines = changes.read_lines(&cluster.client, limit_each).await?;
    lines.extend(tasks.read_lines(&cluster.client, limit_each).await?);
    // Merge the two parts of the audit log by time. The sort is stable, so lines with the same time keep their order.
    lines.sort_by_key(|line| line.at_unix_ms);
    if args.follow {
        print_lines(cluster, lines)?;
        // Follow both parts of the audit log until the user stops the command.
        try_join(follow(cluster, changes), follow(cluster, tasks)).await?;
        return Ok(());
    }
    if let Some(next) = lines.get(limit) {
        let next = Instant::from(next.at_unix_ms);
        output::print_message(&format!("more: --since {next}"));
        lines.truncate(limit);
    }
    cluster.print(&lines[..], view::format_audit_table)
}

/// Prints the new lines in one part of the audit log as they arrive.
async fn follow(cluster: &CommandContext, mut part: Reader) -> Result<(), CliError> {
    loop {
        let lines = part.read_page(&cluster.client, PAGE_ITEMS, WAIT_MS).await?;
        print_lines(cluster, lines)?;
    }
}

/// Prints audit lines one by one, so that a program can process them as they arrive. In JSON, each audit line is a single line of output.
/// In YAML, all audit lines form one list.
fn print_lines(cluster: &CommandContext, lines: Vec<v1::AuditLine>) -> Result<(), CliError> {
    for line in lines {
        match cluster.global.output {
            Format::Json => {
                let json = serde_json::to_string(&line).map_err(std::io::Error::other)?;
                output::write(format!("{json}\n").as_bytes())?;
            }
            format => {
                output::write(output::format_data(format, &[line], |lines| view::audit_lines(lines))?.as_bytes())?
            }
        }
    }
    Ok(())
}
