//! The cluster page: problems, nodes and settings.

use crate::dashboard::components::{
    format::{Html, escape, format_count, format_number, name_first, state_badge},
    renders::PageContent,
    request::PageRequest,
};
use crate::problem::Problem;
use askama::Template;
use sched_core::alerts::problem::ProblemKind::{Approval, Failing, Missed, Queue, Slow, Waiting};
use sched_core::call::Call;
use sched_proto::v1::{self, FailureKind, NodeRole, Severity};

/// Maximum number of rows in each table. The complete lists are available on the command line.
const ROWS_MAX: u32 = 100;
/// Longer tables are folded, except that of the nodes.
const OPEN_ROWS_MAX: usize = 5;
/// Maximum number of affected objects to show for one line of the audit log. A batch call can affect many objects.
const AUDIT_OBJECTS_SHOWN_MAX: usize = 5;

#[derive(Template)]
#[template(path = "cluster.html")]
struct Page {
    is_bad: bool,
    headline: String,
    check: v1::CheckReply,
    may_manage: bool,
    is_shut_down: bool,
    tables: Vec<Table>,
}

struct Table {
    name: &'static str,
    note: Html,
    columns: Vec<&'static str>,
    rows: Vec<Vec<Html>>,
    empty: &'static str,
    /// Whether the button that clears the spool is shown below the table.
    may_clear: bool,
}

impl Table {
    /// Returns a table. Each cell of `rows` is HTML that the caller has escaped.
    fn new<const N: usize>(
        name: &'static str,
        columns: [&'static str; N],
        rows: impl IntoIterator<Item = [String; N]>,
        empty: &'static str,
    ) -> Self {
        Self {
            name,
            note: Html::default(),
            columns: columns.into(),
            rows: rows.into_iter().map(|cells| cells.map(Html).into()).collect(),
            empty,
            may_clear: false,
        }
    }

    fn is_full(&self) -> bool {
        self.rows.len() == ROWS_MAX as usize
    }

    fn with_note(self, note: String) -> Self {
        Self { note: Html(note), ..self }
    }
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, Problem> {
    let (status, check) = tokio::try_join!(request.read_from_leader(v1::StatusRequest {}), run_quick_check(request))?;
    let tables = [
        Some(nodes_table(&status)),
        omit_if_denied(groups_table(request).await)?,
        omit_if_denied(spool_table(request).await)?,
        omit_if_denied(calendars_table(request).await)?,
        omit_if_denied(settings_table(request).await)?,
        // The audit log is read only for callers who may see it.
        if request.is_allowed(Call::Audit) { omit_if_denied(audit_table(request).await)? } else { None },
    ];
    let is_shut_down = status.state() == v1::SchedulerState::Shutdown;
    let page = Page {
        is_bad: check.findings.iter().any(is_serious) || !request.is_confirmed || is_shut_down,
        headline: match (request.is_confirmed, check.findings.len() as u64, is_shut_down) {
            (false, ..) => "The cluster was not checked, because no quorum answers.".to_owned(),
            (_, _, true) => format!("The scheduler is shut down, and starts nothing. {}", status.shutdown_message),
            (_, 0, _) => "The cluster is healthy.".to_owned(),
            (_, findings, _) => format!("{}.", format_count(findings, "finding")),
        },
        check,
        may_manage: request.is_allowed(Call::Shutdown),
        is_shut_down,
        tables: tables.into_iter().flatten().collect(),
    };
    PageContent::new("Cluster", &page)
}

/// Turns a `Denied` error into `None`, so that the page omits a table that the caller may not see.
fn omit_if_denied(table: Result<Table, Problem>) -> Result<Option<Table>, Problem> {
    match table {
        Err(problem) if problem.has_kind(FailureKind::Denied) => Ok(None),
        table => table.map(Some),
    }
}

async fn run_quick_check(request: &PageRequest) -> Result<v1::CheckReply, Problem> {
    if !request.is_confirmed {
        return Ok(v1::CheckReply::default());
    }
    let mut check = request.send(v1::CheckRequest { quick: true }).await?;
    // The problems of tasks are on the page Now.
    check.findings.retain(|finding| {
        [Failing, Waiting, Missed, Slow, Queue, Approval].iter().all(|kind| kind.as_str() != finding.area)
    });
    for finding in &mut check.findings {
        finding.text = request.clock.localize_instants(&finding.text);
    }
    Ok(check)
}

fn is_serious(finding: &v1::Finding) -> bool {
    matches!(finding.severity(), Severity::Error | Severity::Warning)
}

fn nodes_table(status: &v1::StatusReply) -> Table {
    let rows = status.nodes.iter().map(|node| {
        let role = match node.role() {
            NodeRole::Leader => state_badge("LEADER", ""),
            NodeRole::Follower => state_badge("FOLLOWER", "off"),
            NodeRole::Learner => state_badge("LEARNER", "off"),
            NodeRole::Candidate | NodeRole::Unspecified => state_badge("CANDIDATE", "failed"),
        };
        let reach = if node.reachable { String::new() } else { state_badge("NO ANSWER", "failed") };
        let disk = if node.disk_low { state_badge("DISK FULL", "failed") } else { String::new() };
        [
            format!("<b>{}</b> <small>{}</small>", escape(&node.name), node.id),
            format!("{role} {reach} {disk}"),
            escape(&node.client_address),
            match node.lag_entries {
                _ if node.needs_snapshot => "needs a snapshot".to_owned(),
                lag => lag.map(format_number).unwrap_or_default(),
            },
            node.clock_ahead_ms.map(|ms| format!("{ms:+} ms")).unwrap_or_default(),
            escape(&node.zone_data),
        ]
    });
    let columns = ["Node", "Role", "Address", "Entries behind", "Clock", "Time zones"];
    let note = format!("node {} shows this page, version {}", status.node, escape(&status.version));
    Table::new("Nodes", columns, rows, "").with_note(note)
}

async fn groups_table(request: &PageRequest) -> Result<Table, Problem> {
    let call = v1::ListGroupsRequest { limit: ROWS_MAX, ..v1::ListGroupsRequest::default() };
    let groups = request.read_local(call).await?.groups;
    let rows = groups.iter().map(|group| {
        [escape(&group.name), escape(&group.namespace), format_number(group.taken), format_number(group.blocked)]
    });
    let columns = ["Group", "Namespace", "Runs that use it", "Runs that wait for it"];
    Ok(Table::new("Groups", columns, rows, "No group's capacity is in use."))
}

async fn spool_table(request: &PageRequest) -> Result<Table, Problem> {
    let call = v1::ShowSpoolRequest { limit: ROWS_MAX, ..v1::ShowSpoolRequest::default() };
    let reply = request.read_local(call).await?;
    let clock = &request.clock;
    let rows = reply.ops.iter().map(|op| {
        let name = op.task_name.clone().unwrap_or_else(|| format!("task {}", op.task));
        [escape(&op.kind), escape(&name), clock.exact_html(op.accepted_at_unix_ms).0, escape(&op.principal)]
    });
    let columns = ["Operation", "Task", "Accepted", "By"];
    let may_clear = request.is_allowed(Call::ClearSpool);
    Ok(Table { may_clear, ..Table::new("Spool", columns, rows, "No operation waits.") })
}

async fn calendars_table(request: &PageRequest) -> Result<Table, Problem> {
    let calendars = request.read_local(v1::ListCalendarsRequest::default()).await?.calendars;
    let clock = &request.clock;
    let rows = calendars.iter().map(|calendar| {
        [
            escape(&calendar.name),
            escape(&calendar.description),
            format!(
                "{}, {}",
                format_count(calendar.days.into(), "day"),
                format_count(calendar.intervals.into(), "interval")
            ),
            escape(&calendar.zone),
            clock.short_html(calendar.changed_at_unix_ms).0,
            calendar.source.as_ref().map_or_else(String::new, |source| {
                let read = format!("read {}", clock.short_html(source.read_at_unix_ms));
                if source.failures == 0 {
                    return read;
                }
                format!("{read}; {} {}", state_badge("FAILING", "failed"), escape(&source.problem))
            }),
        ]
    });
    let columns = ["Calendar", "Description", "Closed", "Zone", "Changed", "Source"];
    let note = "of the namespace default".to_owned();
    Ok(Table::new("Calendars", columns, rows, "There is no calendar.").with_note(note))
}

async fn settings_table(request: &PageRequest) -> Result<Table, Problem> {
    let settings = request.read_local(v1::GetConfigRequest {}).await?.settings;
    let rows = settings.iter().map(|setting| {
        let value = escape(&setting.value);
        [escape(&setting.key), if setting.set { format!("<b>{value}</b>") } else { value }, escape(&setting.built_in)]
    });
    let note = "change them with <code>schedcli config set</code>".to_owned();
    Ok(Table::new("Settings", ["Setting", "Value", "Built in"], rows, "").with_note(note))
}

async fn audit_table(request: &PageRequest) -> Result<Table, Problem> {
    let clock = &request.clock;
    let call = v1::AuditRequest {
        since_unix_ms: Some(clock.now - 86_400_000),
        limit: ROWS_MAX,
        ..v1::AuditRequest::default()
    };
    let lines = request.read_local(call).await?.lines;
    let rows = lines.iter().rev().map(|line| {
        let call = escape(&line.call);
        [
            clock.exact_html(line.at_unix_ms).0,
            escape(&line.name),
            escape(&line.address),
            if line.refused > 0 { format!("{call} {}", state_badge("REFUSED", "failed")) } else { call },
            escape(&name_first(&line.objects, AUDIT_OBJECTS_SHOWN_MAX)),
        ]
    });
    let columns = ["Time", "Who", "From", "Call", "What"];
    let note = "the first lines of the last 24 h; <code>schedcli audit</code> has all".to_owned();
    Ok(Table::new("Audit", columns, rows, "Nothing was changed in the last 24 h.").with_note(note))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_audit_object_lists_are_truncated() {
        let of = |count: u64| {
            name_first(&(1..=count).map(|id| format!("task {id}")).collect::<Vec<_>>(), AUDIT_OBJECTS_SHOWN_MAX)
        };
        assert_eq!(of(0), "");
        assert_eq!(of(5), "task 1, task 2, task 3, task 4, task 5");
        assert_eq!(of(1005), "task 1, task 2, task 3, task 4, task 5 and 1,000 more");
    }
}
