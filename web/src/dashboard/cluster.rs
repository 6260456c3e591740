//! The cluster page: problems, nodes and settings.

use super::format::{ViewerClock, escape, format_count, format_number};
use super::now::fetch_status;
use super::visit::{PageContent, PageRequest};
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_proto::v1::{self, FailureKind, NodeRole, Severity};

/// Rows of each table. The command line has the rest.
const ROWS_MAX: u32 = 100;
/// Number of objects to show for a line of the audit log. Batches can have many.
const AUDIT_OBJECTS_SHOWN_MAX: usize = 5;

#[derive(Template)]
#[template(path = "cluster.html")]
struct Page {
    is_bad: bool,
    headline: String,
    checked: String,
    findings: Vec<HealthCheckFinding>,
    may_manage: bool,
    is_shut_down: bool,
    tables: Vec<Table>,
}

struct HealthCheckFinding {
    kind: &'static str,
    area: String,
    text: String,
    advice: String,
}

struct Table {
    id: &'static str,
    name: &'static str,
    /// HTML.
    note: String,
    columns: Vec<&'static str>,
    /// HTML of the cells.
    rows: Vec<Vec<String>>,
    empty: &'static str,
    /// Buttons below the table, as HTML.
    actions: String,
}

impl Table {
    fn new<const N: usize>(
        (id, name): (&'static str, &'static str),
        columns: [&'static str; N],
        rows: impl IntoIterator<Item = [String; N]>,
        empty: &'static str,
    ) -> Self {
        Self {
            id,
            name,
            note: String::new(),
            columns: columns.into(),
            rows: rows.into_iter().map(Into::into).collect(),
            empty,
            actions: String::new(),
        }
    }

    fn with_note(self, note: String) -> Self {
        Self { note, ..self }
    }
}

fn state_badge(text: &str, kind: &str) -> String {
    format!("<span class=\"state {kind}\">{}</span>", escape(text))
}

/// Returns a button, if the caller may press it.
fn button(may: bool, action: &str, subject: &str, text: &str) -> String {
    if !may {
        return String::new();
    }
    let value = escape(&format!("{action} {subject}"));
    format!("<button name=\"do\" value=\"{}\">{text}</button>", value.trim_end())
}

pub(super) async fn show(visit: &PageRequest) -> Result<PageContent, Problem> {
    let (status, check) = tokio::try_join!(fetch_status(visit), run_quick_check(visit))?;
    let clock = &visit.clock;
    let tables = [
        Some(nodes_table(&status)),
        omit_if_denied(groups_table(visit).await)?,
        omit_if_denied(spool_table(visit).await)?,
        omit_if_denied(calendars_table(visit).await)?,
        omit_if_denied(settings_table(visit).await)?,
        // The newest lines matter, and reading them needs a leader.
        if visit.is_allowed(Call::Audit) { omit_if_denied(audit_table(visit, clock).await)? } else { None },
    ];
    let findings: Vec<_> = check.findings.into_iter().map(to_finding).collect();
    let is_shut_down = status.state() == v1::SchedulerState::Shutdown;
    let page = Page {
        is_bad: findings.iter().any(|finding| !finding.kind.is_empty()) || !visit.is_confirmed || is_shut_down,
        headline: match (visit.is_confirmed, findings.len() as u64, is_shut_down) {
            (false, ..) => "The cluster was not checked, because no quorum answers.".to_owned(),
            (_, _, true) => format!("The scheduler is shut down, and starts nothing. {}", status.shutdown_message),
            (_, 0, _) => "All is well.".to_owned(),
            (_, findings, _) => format!("{}.", format_count(findings, "finding")),
        },
        checked: match check.summary.as_str() {
            "" => String::new(),
            summary => format!("Checked: {summary}. The command schedcli check looks deeper."),
        },
        findings,
        may_manage: visit.is_allowed(Call::Shutdown),
        is_shut_down,
        tables: tables.into_iter().flatten().collect(),
    };
    PageContent::new("Cluster", &page)
}

/// Leaves out what the caller may not see.
fn omit_if_denied(table: Result<Table, Problem>) -> Result<Option<Table>, Problem> {
    match table {
        Err(problem) if problem.has_kind(FailureKind::Denied) => Ok(None),
        table => table.map(Some),
    }
}

async fn run_quick_check(visit: &PageRequest) -> Result<v1::CheckReply, Problem> {
    if !visit.is_confirmed {
        return Ok(v1::CheckReply::default());
    }
    Ok(visit.grpc_client().check(v1::CheckRequest { quick: true }).await?.into_inner())
}

fn to_finding(finding: v1::Finding) -> HealthCheckFinding {
    HealthCheckFinding {
        kind: match finding.severity() {
            Severity::Error | Severity::Warning => "failed",
            Severity::Note | Severity::Unspecified => "",
        },
        area: finding.area,
        text: finding.text,
        advice: finding.advice,
    }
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
    Table::new(("nodes", "Nodes"), columns, rows, "").with_note(note)
}

async fn groups_table(visit: &PageRequest) -> Result<Table, Problem> {
    let request = v1::ListGroupsRequest { limit: ROWS_MAX, ..v1::ListGroupsRequest::default() };
    let groups = visit.read_local(request).await?.groups;
    let rows = groups.iter().map(|group| {
        [escape(&group.name), escape(&group.namespace), format_number(group.taken), format_number(group.blocked)]
    });
    let columns = ["Group", "Namespace", "Runs that use it", "Runs that wait for it"];
    Ok(Table::new(("groups", "Groups"), columns, rows, "No group's capacity is in use."))
}

async fn spool_table(visit: &PageRequest) -> Result<Table, Problem> {
    let request = v1::ShowSpoolRequest { limit: ROWS_MAX, ..v1::ShowSpoolRequest::default() };
    let reply = visit.read_local(request).await?;
    let clock = &visit.clock;
    let rows = reply.ops.iter().map(|op| {
        let name = op.task_name.clone().unwrap_or_else(|| format!("task {}", op.task));
        [escape(&op.kind), escape(&name), clock.exact_html(op.accepted_at_unix_ms), escape(&op.principal)]
    });
    let columns = ["Operation", "Task", "Accepted", "By"];
    let clear = button(visit.is_allowed(Call::ClearSpool) && !reply.ops.is_empty(), "clear-spool", "", "Clear…");
    Ok(Table { actions: clear, ..Table::new(("spool", "Spool"), columns, rows, "No operation waits.") })
}

async fn calendars_table(visit: &PageRequest) -> Result<Table, Problem> {
    let calendars = visit.read_local(v1::ListCalendarsRequest::default()).await?.calendars;
    let clock = &visit.clock;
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
            clock.short_html(calendar.changed_at_unix_ms),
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
    Ok(Table::new(("calendars", "Calendars"), columns, rows, "There is no calendar.").with_note(note))
}

async fn settings_table(visit: &PageRequest) -> Result<Table, Problem> {
    let settings = visit.read_local(v1::GetConfigRequest {}).await?.settings;
    let rows = settings.iter().map(|setting| {
        let value = escape(&setting.value);
        [escape(&setting.key), if setting.set { format!("<b>{value}</b>") } else { value }, escape(&setting.built_in)]
    });
    let note = "change them with <code>schedcli config set</code>".to_owned();
    Ok(Table::new(("settings", "Settings"), ["Setting", "Value", "Built in"], rows, "").with_note(note))
}

async fn audit_table(visit: &PageRequest, clock: &ViewerClock) -> Result<Table, Problem> {
    let request = v1::AuditRequest {
        since_unix_ms: Some(clock.now - 86_400_000),
        limit: ROWS_MAX,
        ..v1::AuditRequest::default()
    };
    let lines = visit.read_local(request).await?.lines;
    let rows = lines.iter().rev().map(|line| {
        let call = escape(&line.call);
        [
            clock.exact_html(line.at_unix_ms),
            escape(&line.name),
            escape(&line.address),
            if line.refused > 0 { format!("{call} {}", state_badge("REFUSED", "failed")) } else { call },
            escape(&format_objects(&line.objects)),
        ]
    });
    let columns = ["Time", "Who", "From", "Call", "What"];
    let note = "the first lines of the last 24 h; <code>schedcli audit</code> has all".to_owned();
    Ok(Table::new(("audit", "Audit"), columns, rows, "Nothing was changed in the last 24 h.").with_note(note))
}

/// Returns the first objects, and how many more there are.
fn format_objects(all: &[String]) -> String {
    let shown: Vec<&str> = all.iter().take(AUDIT_OBJECTS_SHOWN_MAX).map(String::as_str).collect();
    match all.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {} more", shown.join(", "), format_number(more as u64)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_audit_object_lists_are_truncated() {
        let of = |count: u64| format_objects(&(1..=count).map(|id| format!("task {id}")).collect::<Vec<_>>());
        assert_eq!(of(0), "");
        assert_eq!(of(5), "task 1, task 2, task 3, task 4, task 5");
        assert_eq!(of(1005), "task 1, task 2, task 3, task 4, task 5 and 1,000 more");
    }
}
