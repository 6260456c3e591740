//! Checks the cluster for problems and says how to fix them. It combines the findings of
//! [`crate::health`] with table scans that are too expensive to run regularly.
//!
//! A *finding* is one line of the result: a severity, the area concerned, what is wrong, and
//! advice. The leader makes the check if it can be reached ([`check_cluster`]). It collects
//! findings about:
//!
//! 1. The node's disk, the cluster's health, the open problems, and a missing ping.
//! 2. Lost runs and stale reports.
//! 3. Tasks whose next run time could not be found. A *quick* check leaves this out in a large
//!    cluster.
//! 4. Calendars that are running out of closed days.
//! 5. The invariants of the tables. A quick check always leaves this out.
//!
//! Steps 2 and 5 cover all namespaces, so they are made only for a caller who may see them all.

use std::time::Duration;

use sched_core::access::Access;
use sched_core::alerts::channel::{Channel, Format};
use sched_core::alerts::problem::ProblemKind;
use sched_core::api_method::ApiMethod;
use sched_core::calendar::{CALENDAR_END_WARNING_MS, Calendar, CalendarSpec};
use sched_core::tables::{
    Key, SchedulerMetadata, Table, View, WaitingEntry, decode_waiting_queue_key, keys, read_record,
};
use sched_core::task::NextRun;
use sched_core::{StorageFault, Timestamp};
use sched_proto::metadata::is_forwarded;
use sched_proto::v1::{CheckReply, CheckRequest, Finding, Severity};
use tokio::time::timeout;
use tonic::Status;

use super::members::wait_for_member_contact;
use super::overview::{forwarded_request, refuse_if_stalled, remote_leader_client};
use super::problems;
use crate::api::{ApiContext, CallerApi};
use crate::health::{self, Snapshot};
use crate::leader::cluster::{clocks, health_snapshot};
use crate::shared::{StopOnFault, offload};
use crate::state::{self, END_KEY};
use crate::status;

/// Timeout for a check that is forwarded to the leader. It is long because the leader has to scan
/// its tables.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of records that a check reads. Reading more would use too much of the leader's
/// processor and memory.
const CHECKED_RECORDS_MAX: u64 = 200_000;

/// Maximum number of records read by a quick check, which the dashboard repeats after each change.
const QUICK_CHECK_RECORDS_MAX: u64 = 4_000;

/// Maximum number of similar findings to list for an area, such as `runs`. Further findings are
/// only counted.
const FINDINGS_PER_AREA_MAX: usize = 20;

const DAY_MS: i64 = 86_400_000;

/// Free space below which a warning is given.
const DISK_WARNING_BYTES: u64 = 2 * 1024 * 1024 * 1024;

/// Number of free inodes below which a warning is given.
const DISK_WARNING_INODES: u64 = 1000;

/// Returns the findings of the leader's check. If the leader does not reply, this node checks its
/// own state.
pub(crate) async fn check_cluster(
    api: &CallerApi,
    request: CheckRequest,
) -> Result<CheckReply, Status> {
    let mut findings = Findings::default();
    if let Some(mut leader) = remote_leader_client(api) {
        let forwarded = forwarded_request(api, request);
        if let Ok(Ok(reply)) = timeout(LEADER_TIMEOUT, leader.check(forwarded)).await {
            return Ok(add_local_findings(api, reply.into_inner()));
        }

        let text = "the leader did not answer a check";
        findings.add(Severity::Error, "quorum", text.to_owned(), "see the leader's log; try again");
    } else if is_forwarded(&api.headers) && !api.is_leading() {
        return Err(status::not_leader(None));
    }

    refuse_if_stalled(api)?;
    let snapshot = take_full_snapshot(api).await;
    check_disk(api, &mut findings);

    let view = api.replica.view();
    let access = api.caller.authorize(&view, ApiMethod::Check)?;
    let sees_all = access.rights.namespaces.is_any();
    let meta = state::read_counters_and_flags(&view).or_stop();
    add_health_and_problems(api, &snapshot, &access, &mut findings);
    check_ping(&view, &mut findings).or_stop();
    let summary = summarize(&meta, api.replica.members().len(), sees_all);

    offload(move || {
        if sees_all {
            check_runs(&meta, &mut findings);
        }

        let mut complete = !request.quick;
        if !request.quick || meta.waiting + meta.delayed + meta.lost <= QUICK_CHECK_RECORDS_MAX {
            complete &= check_schedule_searches(&view, &access, &meta, &mut findings).or_stop();
        }
        check_calendars(&view, &access, snapshot.now, &mut findings).or_stop();

        // Check the invariants only if the caller may see all namespaces, because the invariants
        // cover the whole state.
        if !request.quick && sees_all {
            complete &= check_invariants(&view, &meta, &mut findings).or_stop();
        }
        CheckReply { findings: findings.worst_first(), summary, complete }
    })
    .await
}

/// Adds the findings about this node's own health and disk to the leader's reply, which may lack
/// some of them.
fn add_local_findings(api: &ApiContext, reply: CheckReply) -> CheckReply {
    let faults = health::examine_member(&health_snapshot::this_node(api));
    let local = faults.iter().map(health::Finding::for_check);

    let mut findings = Findings::default();
    findings.0.extend(local.filter(|finding| !reply.findings.contains(finding)));
    findings.0.extend(reply.findings);
    check_disk(api, &mut findings);
    CheckReply { findings: findings.worst_first(), ..reply }
}

/// Describes the scope of a check. Only a caller who sees all namespaces gets the record counts.
fn summarize(meta: &SchedulerMetadata, nodes: usize, sees_all: bool) -> String {
    if !sees_all {
        return format!("{nodes} nodes");
    }

    let tasks = meta.tasks;
    let runs = count_runs(meta);
    let spooled = meta.spool_len();
    format!("{tasks} tasks, {runs} runs, {spooled} operations in the spool, {nodes} nodes")
}

fn count_runs(meta: &SchedulerMetadata) -> u64 {
    meta.ready + meta.running + meta.delayed + meta.lost + meta.finished + meta.failed
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, area: &str, text: String, advice: &str) {
        self.0.push(Finding {
            severity: severity.into(),
            area: area.into(),
            text,
            advice: advice.into(),
        });
    }

    /// Adds a finding for each of the first `FINDINGS_PER_AREA_MAX` texts. If there are more texts,
    /// one extra finding says how many were left out.
    fn add_first(
        &mut self,
        severity: Severity,
        area: &str,
        texts: impl IntoIterator<Item = String>,
        advice: &str,
    ) {
        let mut texts = texts.into_iter();
        for text in texts.by_ref().take(FINDINGS_PER_AREA_MAX) {
            self.add(severity, area, text, advice);
        }

        let more = texts.count();
        if more > 0 {
            self.add(severity, area, format!("{more} more of this kind"), "");
        }
    }

    fn worst_first(mut self) -> Vec<Finding> {
        self.0.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        self.0
    }
}

/// Returns a health snapshot that includes the slow checks, such as quorum and clock skew.
async fn take_full_snapshot(api: &ApiContext) -> Snapshot {
    let quorum_error = api.replica.read_barrier().await.err().map(|error| error.to_string());
    wait_for_member_contact(api).await;
    let all_voters = usize::MAX;
    let skews = clocks::measure_skews(api, all_voters).await;
    let is_overdue = health_snapshot::is_overdue(api).await;

    let mut snapshot = health_snapshot::take(api, api.leadership.term().as_deref());
    for health in &mut snapshot.members {
        let skew = skews.iter().find(|skew| skew.node == health.member.node.0);
        health.clock_ahead_ms = skew.map(|skew| skew.ahead_ms);
    }
    Snapshot { quorum_error, is_overdue, ..snapshot }
}

/// Adds the cluster's health findings and its open problems to `findings`. Problems of tasks are
/// reported as warnings rather than errors, because they are no reason to stop a cluster upgrade.
fn add_health_and_problems(
    api: &ApiContext,
    snapshot: &Snapshot,
    access: &Access,
    findings: &mut Findings,
) {
    let faults = health::examine(snapshot);
    let visible_faults = faults.iter().filter(|fault| fault.is_visible_to(access));
    findings.0.extend(visible_faults.map(health::Finding::for_check));

    let (open, omitted) = problems::read_visible(&api.replica.view(), access).or_stop();
    for problem in open.iter().filter(|problem| !problems::is_superseded(api, problem, &faults)) {
        let severity = if problem.id.kind == ProblemKind::Approval {
            Severity::Note
        } else if problem.id.namespace.is_empty() {
            // The problem concerns the cluster itself or a channel.
            Severity::Error
        } else {
            Severity::Warning
        };
        let report = &problem.report;
        findings.add(severity, problem.id.kind.as_str(), report.sentence(), &report.advice());
    }

    if omitted > 0 {
        let text = format!("{omitted} more problems are open");
        findings.add(Severity::Warning, "problems", text, "");
    }
}

/// Notes if somebody relies on alerts, and nothing would tell them of a cluster that is dead.
fn check_ping(view: &impl View, findings: &mut Findings) -> Result<(), StorageFault> {
    let channels = Channel::read_all(view)?;
    if channels.is_empty() || channels.iter().any(|channel| channel.format == Format::Ping) {
        return Ok(());
    }

    let text = "nobody is told if all nodes are down".to_owned();
    let advice = "create a check at a monitoring service, and run `schedcli channel set alive URL \
                  --format ping`";
    findings.add(Severity::Note, "alerts", text, advice);
    Ok(())
}

/// Warns if this node's disk is running out of space or inodes. The warning includes the exact
/// numbers, which only this node knows.
fn check_disk(api: &ApiContext, findings: &mut Findings) {
    let folder = &api.config.data_dir;
    let path = folder.display();
    let stat = match rustix::fs::statvfs(folder) {
        Ok(stat) => stat,
        Err(error) => {
            let text = format!("{path}: free space unknown: {error}");
            findings.add(Severity::Warning, "disk", text, "check the data folder");
            return;
        }
    };

    let advice = "free disk space: a full disk stops the node, and new work is rejected unless a \
                  majority of the voters has its reserve";
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let reserve = api.disk.reserve_bytes();
    let wanted = DISK_WARNING_BYTES.max(reserve);
    if free < wanted {
        let [free, wanted, reserve] = [free, wanted, reserve].map(|bytes| bytes >> 20);
        let text = format!(
            "{path}: {free} MiB free, less than {wanted} MiB; the reserve is {reserve} MiB"
        );
        findings.add(Severity::Warning, "disk", text, advice);
    }

    // A file system without a fixed number of inodes reports a total of 0.
    if stat.f_files > 0 && stat.f_favail < DISK_WARNING_INODES {
        let text = format!("{path}: {} inodes free", stat.f_favail);
        findings.add(Severity::Warning, "disk", text, advice);
    }
}

/// Reports lost runs, and stale reports, which workers have sent with an outdated attempt token.
/// Runs that wait or take too long need no check here, because they are among the open problems.
fn check_runs(meta: &SchedulerMetadata, findings: &mut Findings) {
    if meta.lost > 0 {
        let text =
            format!("{} runs are LOST: their workers disappeared after the start", meta.lost);
        let advice = "find out the outcome of each (`schedcli runs --state lost`), then record \
                      it with `schedcli resolve`";
        findings.add(Severity::Warning, "runs", text, advice);
    }

    if meta.stale_reports > 0 {
        let text = format!("{} reports in total had a stale token", meta.stale_reports);
        let advice =
            "these attempts may have overlapped with others; see stale_reports of the runs";
        findings.add(Severity::Note, "runs", text, advice);
    }
}

/// Reports tasks for which the scheduler gave up searching for the next run time. These tasks do
/// not run until a later search succeeds. Returns whether the check was made, which it is not if
/// there are too many records.
fn check_schedule_searches(
    view: &impl View,
    access: &Access,
    meta: &SchedulerMetadata,
    findings: &mut Findings,
) -> Result<bool, StorageFault> {
    if meta.waiting > CHECKED_RECORDS_MAX {
        let text = format!("the schedules were not checked: more than {CHECKED_RECORDS_MAX} tasks");
        findings.add(Severity::Note, "schedules", text, "");
        return Ok(false);
    }

    let mut given_up = Vec::new();
    for (key, _) in view.scan(Table::Waiting, &[], &END_KEY, CHECKED_RECORDS_MAX as usize)? {
        let Some((_, WaitingEntry::Task(id))) = decode_waiting_queue_key(&key) else {
            continue;
        };
        let status = state::read_task_status(view, id)?
            .filter(|status| access.can_access_namespace(&status.namespace));
        let Some(NextRun::GaveUp { retry_at, .. }) = status.map(|status| status.next) else {
            continue;
        };

        given_up.push(format!(
            "the search for the next run time of task {id} reached its limit; it will be \
             repeated at {retry_at}"
        ));
    }

    let advice = "the task does not run until then; give it a simpler schedule";
    findings.add_first(Severity::Error, "schedules", given_up, advice);
    Ok(true)
}

/// Reports calendars that are in use and have no future closed days, or will soon have none. The
/// usual cause is that the next year has not been added yet.
fn check_calendars(
    view: &impl View,
    access: &Access,
    now: Timestamp,
    findings: &mut Findings,
) -> Result<(), StorageFault> {
    let (mut from, to) = keys::CalendarUse::all();
    while let Some((key, _)) = view.scan(Table::Calendars, &from, &to, 1)?.pop() {
        // Skip ahead to the next calendar, because one task per calendar is enough to show that it
        // is in use.
        let (namespace, name, _) = keys::CalendarUse::parts(&key)?;
        (_, from) = keys::CalendarUse::with(namespace).with(name).all();

        let calendar: Option<Calendar> = read_record(view, &Key::Calendar(namespace, name))?;
        let Some(Calendar { spec, .. }) = calendar else {
            continue;
        };
        if !access.can_access_namespace(namespace) {
            continue;
        }
        let Some(end) = end_of_closed_times(&spec) else {
            continue;
        };

        let advice = if spec.source.is_some() {
            "its source has no later ones: add them there; without them, tasks run on days that \
             should be closed"
        } else {
            "add future days with `schedcli calendar`; without them, tasks run on days that \
             should be closed"
        };

        if end < now {
            let text = format!(
                "calendar {name:?} in namespace {namespace:?} has had no closed days since {end}"
            );
            findings.add(Severity::Error, "calendars", text, advice);
        } else if end.millis_since(now) < CALENDAR_END_WARNING_MS {
            let text = format!(
                "calendar {name:?} in namespace {namespace:?} has no closed days after {end}"
            );
            findings.add(Severity::Warning, "calendars", text, advice);
        }
    }
    Ok(())
}

/// Returns the end of a calendar's last closed day or interval, or `None` if it has neither. A
/// precision of one day is enough, so the zone is ignored.
fn end_of_closed_times(spec: &CalendarSpec) -> Option<Timestamp> {
    let days_end_ms = spec.days.last().map(|day| (i64::from(*day) + 1) * DAY_MS);
    let intervals_end_ms = spec.intervals.last().map(|interval| interval.to.as_millis());
    days_end_ms.max(intervals_end_ms).map(Timestamp::from_millis)
}

/// Adds a finding for each broken invariant of the state. Returns whether the check was made, which
/// it is not if there are too many records.
fn check_invariants(
    view: &impl View,
    meta: &SchedulerMetadata,
    findings: &mut Findings,
) -> Result<bool, StorageFault> {
    if meta.tasks + count_runs(meta) > CHECKED_RECORDS_MAX {
        let text =
            format!("the invariants were not checked: more than {CHECKED_RECORDS_MAX} records");
        let advice = "stop a follower and run `schednode check` on its data folder";
        findings.add(Severity::Note, "invariant", text, advice);
        return Ok(false);
    }

    let broken = sched_core::check::check(view)?;
    let advice = "this is a bug: keep the data folder and report it";
    findings.add_first(Severity::Error, "invariant", broken, advice);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use sched_core::access::Principal;
    use sched_core::schedule::Schedule;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::testing::{TestState, submit_command};

    #[test]
    fn abandoned_next_run_search_is_reported_as_an_error() {
        let mut cluster = TestState::default();
        let every = Schedule::Every { every_ms: 1000, anchor: Timestamp::EPOCH };
        let spec = TaskSpec::new(every, EncodedAction::default());
        let gave_up = NextRun::GaveUp {
            retry_at: Timestamp::from_millis(3_600_000),
            searched_until: Timestamp::EPOCH,
        };
        for first in [NextRun::At(Timestamp::from_millis(1000)), gave_up, NextRun::Never] {
            cluster.apply(0, submit_command(spec.clone(), Default::default(), first));
        }

        let tables = cluster.tables;
        let mut findings = Findings::default();
        let admin = Principal::Key { epoch: 0 };
        let access = Access::read(&tables, admin).unwrap().unwrap();
        let meta = state::read_counters_and_flags(&tables).unwrap();
        check_schedule_searches(&tables, &access, &meta, &mut findings).unwrap();

        let [finding] = &findings.0[..] else {
            panic!("{:?}", findings.0);
        };
        assert_eq!(finding.severity(), Severity::Error);
        assert!(
            finding.text.contains("task 2 ") && finding.text.contains("01:00:00"),
            "{finding:?}"
        );
    }

    #[test]
    fn schedule_check_that_is_skipped_for_its_size_says_so() {
        let tables = TestState::default().tables;
        let access = Access::read(&tables, Principal::Key { epoch: 0 }).unwrap().unwrap();
        let mut meta = state::read_counters_and_flags(&tables).unwrap();
        meta.waiting = CHECKED_RECORDS_MAX + 1;

        let mut findings = Findings::default();
        let was_checked = check_schedule_searches(&tables, &access, &meta, &mut findings).unwrap();

        assert!(!was_checked);
        assert!(findings.0[0].text.starts_with("the schedules were not checked"));
    }
}
