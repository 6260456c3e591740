//! Reads the audit log.
//!
//! The log has two *parts*, one for the cluster and one for tasks, and each numbers its lines
//! separately. A request for one part can therefore continue at a line number. A request for both
//! gets their lines merged by time, and can continue only at a time.

use std::time::Duration;

use sched_core::access::{AuditLine, first_line_since};
use sched_core::api_method::ApiMethod;
use sched_core::tables::{AuditLogPart, Table, View, decode_record, keys};
use sched_core::{Rejection, StorageFault, Timestamp};
use sched_proto::convert::access::audit_line_to_wire;
use sched_proto::v1::{AuditPart, AuditReply, AuditRequest};
use tokio::time::{Instant, sleep};

use crate::api::CallerApi;
use crate::api::lists::{check_at_most, page_size, parse_optional_instant};
use crate::shared::StopOnFault;
use crate::status::ApiError;
use crate::{state, status};

/// Longest wait for new lines.
const WAIT_MS_MAX: u32 = 60_000;

/// How often to check for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An audit line with its place in the audit log.
struct NumberedLine {
    part: AuditLogPart,
    /// The sequence number within `part`.
    number: u64,
    line: AuditLine,
}

/// Selects the audit lines to read.
struct Query {
    /// The parts of the audit log to read: cluster, tasks, or both.
    parts: Vec<AuditLogPart>,
    /// The sequence number of the first line.
    from: u64,
    /// If set, reading begins at this time instead of at `from`.
    since: Option<Timestamp>,
    limit: usize,
}

/// Returns the requested audit lines. If there are none yet, waits up to `wait_ms` for new lines.
pub(super) async fn read(api: &CallerApi, request: AuditRequest) -> Result<AuditReply, ApiError> {
    check_at_most("wait_ms", request.wait_ms, WAIT_MS_MAX)?;
    let until = Instant::now() + Duration::from_millis(request.wait_ms.into());
    let query = parse_query(&request)?;

    api.read_barrier().await?;
    loop {
        let (lines, next) = {
            let view = api.replica.view();
            api.caller.authorize(&view, ApiMethod::Audit)?;
            query.read_lines(&view).or_stop()
        };

        if !lines.is_empty() || Instant::now() >= until {
            let lines =
                lines.iter().map(|item| audit_line_to_wire(item.part, item.number, &item.line));
            return Ok(AuditReply { lines: lines.collect(), next });
        }

        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            () = api.stopping.cancelled() => return Err(status::node_stopping().into()),
        }
    }
}

fn parse_query(request: &AuditRequest) -> Result<Query, ApiError> {
    let parts = match AuditPart::try_from(request.part) {
        Ok(AuditPart::Unspecified) => AuditLogPart::ALL.to_vec(),
        Ok(AuditPart::Cluster) => vec![AuditLogPart::Cluster],
        Ok(AuditPart::Tasks) => vec![AuditLogPart::Tasks],
        Err(_) => {
            let message = format!("{} is not a part of the audit log", request.part);
            return Err(Rejection::invalid("part", message).into());
        }
    };
    if parts.len() > 1 && request.from > 0 {
        let message = "needs a part: each has its own numbers; use the time instead";
        return Err(Rejection::invalid("from", message).into());
    }

    let since = parse_optional_instant("since", request.since_unix_ms)?;
    Ok(Query { parts, from: request.from, since, limit: page_size(request.limit)? })
}

impl Query {
    /// Returns the matching lines, oldest first, and the line number at which the next request
    /// should continue. That number is 0 if the query reads both parts.
    fn read_lines(&self, view: &impl View) -> Result<(Vec<NumberedLine>, u64), StorageFault> {
        let heads = state::read_counters_and_flags(view)?.audit;
        let mut lines = Vec::new();
        let mut next = 0;

        for &part in &self.parts {
            let head = &heads[part as usize];
            let first = match self.since {
                Some(since) => first_line_since(view, part, head, since)?,
                None => self.from.max(head.first),
            };
            next = first;
            if first >= head.next {
                // No line with this number has been written yet.
                continue;
            }

            let (from, to) = keys::Audit::with(part).starting_at(first);
            for (key, value) in view.scan(Table::Audit, &from, &to, self.limit)? {
                let line: AuditLine = decode_record(Table::Audit, &key, &value)?;
                let (_, number) = keys::Audit::parts(&key)?;
                lines.push(NumberedLine { part, number, line });
                next = number + 1;
            }
        }

        // Merge the parts by time. Each has its own numbers, so there is no number to continue at.
        if self.parts.len() > 1 {
            lines.sort_by_key(|item| (item.line.at, item.part, item.number));
            lines.truncate(self.limit);
            next = 0;
        }
        Ok((lines, next))
    }
}

#[cfg(test)]
mod tests {
    use sched_core::command::{Command, CommandWithOrigin};
    use sched_core::tables::MemTables;

    use super::*;

    /// A log with one line of each part for each second.
    fn tables() -> MemTables {
        let mut tables = MemTables::new();
        let admin = |command| CommandWithOrigin {
            principal: sched_core::access::Principal::Key { epoch: 0 },
            ..CommandWithOrigin::from_leader(command)
        };
        for index in 1..=5 {
            let set = Command::SetCalendar {
                namespace: "default".to_owned(),
                name: format!("c{index}"),
                calendar: Box::default(),
                generation: None,
            };
            let message = String::new();
            let switch =
                if index % 2 == 1 { Command::Shutdown { message } } else { Command::Start };
            let now = Timestamp::from_millis(1000 * index as i64);
            let outcomes = tables.apply(index, now, vec![admin(set), admin(switch)]).unwrap();
            assert!(outcomes.iter().all(|outcome| outcome.reply.is_ok()), "{outcomes:?}");
        }
        tables
    }

    fn read(tables: &MemTables, request: &AuditRequest) -> (Vec<(AuditLogPart, u64)>, u64) {
        let (lines, next) = parse_query(request).unwrap().read_lines(tables).unwrap();
        (lines.into_iter().map(|item| (item.part, item.number)).collect(), next)
    }

    #[test]
    fn one_audit_log_is_read_in_pages_without_gaps() {
        let tables = tables();
        let mut request =
            AuditRequest { part: AuditPart::Tasks.into(), limit: 2, ..AuditRequest::default() };
        let mut lines = Vec::new();
        let mut hash = [0; 32];

        loop {
            let (page, next) = parse_query(&request).unwrap().read_lines(&tables).unwrap();
            if page.is_empty() {
                assert_eq!(next, request.from);
                break;
            }

            let page: Vec<AuditLine> = page.into_iter().map(|item| item.line).collect();
            for line in &page {
                assert_eq!(line.previous, hash);
                hash = line.hash();
            }
            lines.extend(page);
            request.from = next;
        }

        assert_eq!(lines.len(), 5);
    }

    #[test]
    fn both_audit_logs_are_merged_by_time() {
        use AuditLogPart::{Cluster, Tasks};
        let tables = tables();
        let request =
            AuditRequest { since_unix_ms: Some(4000), limit: 3, ..AuditRequest::default() };
        assert_eq!(read(&tables, &request), (vec![(Cluster, 3), (Tasks, 3), (Cluster, 4)], 0));
        let request = AuditRequest { from: 1, ..AuditRequest::default() };
        assert!(parse_query(&request).is_err(), "each part has its own numbers");
    }
}
