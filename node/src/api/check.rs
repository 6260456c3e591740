//! Checks the cluster for problems and says how to fix them.

use super::members::wait_for_member_contact;
use super::overview::{self, forwarded_request, remote_leader_client};
use super::{ApiContext, problems};
use crate::auth::Caller;
use crate::leader::{self, clocks};
use crate::shared::{StopOnFault, offload};
use crate::state::{self, END_KEY};
use crate::status;
use sched_core::access::Access;
use sched_core::calendar::{CALENDAR_END_WARNING_MS, Calendar};
use sched_core::call::Call;
use sched_core::codec::Kind;
use sched_core::explain::describe_worker_requirements;
use sched_core::schedule::format_approx_duration;
use sched_core::tables::{
    Key, ReadyPosition, SchedulerMetadata, Table, View, WaitingEntry, decode_trailing_task_id,
    decode_waiting_queue_key, keys, read_record,
};
use sched_core::task::NextRun;
use sched_core::{StorageFault, Timestamp};
use sched_proto::metadata::is_forwarded;
use sched_proto::v1::{CheckReply, CheckRequest, Finding, Severity};
use sched_raft::BootstrapState;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// Timeout for the leader's answer, which requires reading its tables.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of records read. More would use too much of the leader's processor and memory.
const CHECKED_RECORDS_MAX: u64 = 200_000;
/// The same for a quick check, which the dashboard repeats after each change.
const QUICK_CHECK_RECORDS_MAX: u64 = 4_000;
/// Runs that are ready for longer than this are reported.
const READY_WAIT_MS_MAX: i64 = 60_000;
/// Clock differences above this are reported. Above five times this, nothing is fired.
const CLOCK_SKEW_WARNING_MS: i64 = 100;
/// Maximum lag of a follower, in log entries.
const LAG_ENTRIES_MAX: u64 = 10_000;
/// Maximum number of findings per area. Further ones are only counted.
const FINDINGS_PER_AREA_MAX: usize = 20;
/// Maximum number of running runs checked.
const CHECKED_RUNNING_RUNS_MAX: usize = 20_000;
/// How long a run may exceed its time limit: its process tree must be killed, and its session's lease may have to expire first.
const OVERTIME_MS_MAX: i64 = 30_000;
const DAY_MS: i64 = 86_400_000;

/// Free space below which a warning is given.
const DISK_WARNING_BYTES: u64 = 2 * 1024 * 1024 * 1024;

pub(super) async fn check_cluster(
    api: &ApiContext,
    caller: &Caller,
    metadata: &MetadataMap,
    call: CheckRequest,
) -> Result<CheckReply, Status> {
    let mut findings = Findings::default();
    if let Some(mut leader) = remote_leader_client(api, metadata) {
        let request = forwarded_request(api, metadata, call);
        let asked = timeout(LEADER_TIMEOUT, leader.check(request)).await;
        if let Ok(Ok(reply)) = asked {
            // The leader only knows whether the disk of a voter is below its reserve.
            check_disk(api, &mut findings);
            let mut reply = reply.into_inner();
            reply.findings.extend(findings.0);
            reply.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
            return Ok(reply);
        }
        let text = "the leader did not answer a check";
        findings.error("quorum", text.to_owned(), "see the leader's log; try again");
    } else if is_forwarded(metadata) && !api.replica.watch_role().borrow().leading {
        return Err(status::from_propose_error(&sched_raft::ProposeError::NotLeader { leader: None }));
    }
    check_quorum(api, &mut findings).await;
    wait_for_member_contact(api).await;
    check_members(api, &mut findings);
    check_zone_data(api, api.clock.now(), &mut findings);
    check_clock_skew(api, &mut findings).await;
    check_disk(api, &mut findings);
    check_other_disks(api, &mut findings);
    let view = api.replica.view();
    let access = caller.authorize(&view, Call::Check)?;
    let sees_all = access.rights.namespaces.is_any();
    let meta = state::read_counters_and_flags(&view).or_stop();
    check_workers(api, &meta, &mut findings);
    let now = api.clock.now();
    let (runs, complete) = offload(move || {
        let mut found = Findings::default();
        let seen = (&view, &access);
        let complete = check_runs(seen, &meta, now, &mut found).or_stop();
        if !call.quick || meta.waiting + meta.delayed + meta.lost <= QUICK_CHECK_RECORDS_MAX {
            check_schedule_searches(seen, &meta, &mut found).or_stop();
        }
        check_calendars(seen, now, &mut found).or_stop();
        check_calendar_sources(seen, &mut found).or_stop();
        report_problems(seen, &mut found).or_stop();
        // They concern all namespaces.
        let all = !call.quick && (!sees_all || check_invariants(&view, &meta, &mut found).or_stop());
        (found, complete && all)
    })
    .await?;
    findings.0.extend(runs.0);
    findings.0.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let meta = state::read_counters_and_flags(&api.replica.view()).or_stop();
    let kept = meta.ready + meta.running + meta.delayed + meta.lost + meta.finished + meta.failed;
    let nodes = api.replica.members().len();
    let counts = format!("{} tasks, {kept} runs, {} operations in the spool, ", meta.tasks, meta.spool_len());
    let summary = format!("{}{nodes} nodes", if sees_all { counts.as_str() } else { "" });
    Ok(CheckReply { findings: findings.0, summary, complete })
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, severity: Severity, area: &str, text: String, advice: &str) {
        let finding = Finding { severity: severity.into(), area: area.into(), text, advice: advice.into() };
        self.0.push(finding);
    }

    fn error(&mut self, area: &str, text: String, advice: &str) {
        self.add(Severity::Error, area, text, advice);
    }

    fn warn(&mut self, area: &str, text: String, advice: &str) {
        self.add(Severity::Warning, area, text, advice);
    }

    fn note(&mut self, area: &str, text: String, advice: &str) {
        self.add(Severity::Note, area, text, advice);
    }
}

async fn check_quorum(api: &ApiContext, findings: &mut Findings) {
    match &*api.replica.watch_bootstrap_state().borrow() {
        BootstrapState::Done { .. } => {}
        BootstrapState::Waiting { waiting } => {
            let text = format!("the cluster is not formed yet: {}", waiting.join("; "));
            let advice = "start every initial member with the same --initial-cluster";
            findings.error("quorum", text, advice);
        }
        BootstrapState::Failed { reason } => {
            let text = format!("the cluster is not formed: {reason}");
            findings.error("quorum", text, "see the node's log");
        }
    }
    if let Err(e) = api.replica.read_barrier().await {
        let advice = "start enough nodes that more than half of the voters run and reach each other";
        findings.error("quorum", format!("no quorum confirmed this node: {e}"), advice);
    }
}

fn check_members(api: &ApiContext, findings: &mut Findings) {
    for member in api.replica.members() {
        let (node, address) = (format!("{} ({})", member.name, member.node), &member.peer_address);
        if let Some(why) = &member.refuses {
            let text = format!("node {node} at {address} refuses this node's messages: {why}");
            findings.error("nodes", text, "start each node with its own data folder and address");
        } else if member.reachable == Some(false) {
            let advice = "start it, or check the network between the nodes; if it is lost for good, see `schedcli cluster replace`";
            let text = format!("node {node} at {address} does not answer the leader");
            findings.error("nodes", text, advice);
        } else if member.needs_snapshot {
            let text = format!("node {node} at {address} needs a snapshot of the state, and has not received it yet");
            findings.warn("nodes", text, leader::alarms::SNAPSHOT_ADVICE);
        } else if let Some(lag) = member.lag_entries.filter(|lag| *lag > LAG_ENTRIES_MAX) {
            let advice = "it should catch up by itself; if not, check its disk and network";
            let text = format!("node {node} at {address} is {lag} entries behind");
            findings.warn("nodes", text, advice);
        }
    }
    for (node, address) in api.replica.restarted_removed_nodes() {
        let text = format!(
            "node {node} at {address} was removed from the cluster, and was started again within the last hour"
        );
        let advice = "stop it permanently, or empty its data folder and start it with --join as a new node";
        findings.warn("nodes", text, advice);
    }
    let voters = api.replica.members().iter().filter(|member| member.voter).count();
    if voters == 2 {
        let text = "two voters: the loss of either stops the cluster".to_owned();
        findings.warn("nodes", text, "use one, three or five");
    }
}

/// Checks time zone data. If it differs between nodes, a new leader would compute other run times.
fn check_zone_data(api: &ApiContext, now: Timestamp, findings: &mut Findings) {
    let role = api.replica.watch_role().borrow().clone();
    let nodes = overview::members(api, &role);
    let known = nodes.iter().filter(|node| !node.zone_data.is_empty());
    // Version and source, such as `2026b (system)`.
    let versions: BTreeSet<&str> = known.filter_map(|node| node.zone_data.split(' ').next()).collect();
    // The version starts with its year.
    let year = |text: &str| text.get(..4).and_then(|year| year.parse::<u32>().ok());
    if let Some(newest) = versions.last()
        && let (Some(of), Some(this)) = (year(newest), year(&now.to_string()))
        && this > of + 1
    {
        let text = format!("the newest time zone data of the nodes is {newest}, more than a year old");
        let advice = "update the package tzdata, or this software: countries change their clocks every year";
        findings.warn("zones", text, advice);
    }
    if versions.len() > 1 {
        let text =
            format!("the nodes have different time zone data: {}", versions.into_iter().collect::<Vec<_>>().join(", "));
        let advice =
            "update the package tzdata on all nodes and restart them; `schedcli cluster nodes` shows what each has";
        findings.warn("zones", text, advice);
    }
}

async fn check_clock_skew(api: &ApiContext, findings: &mut Findings) {
    if api.leadership.term().is_some_and(|term| term.has_clock_skew()) {
        let text = "no majority of the voters' clocks confirms leader time: no scheduled tasks are fired".to_owned();
        let advice = "correct the wrong clocks (NTP), or start the voters that are down";
        findings.error("clock", text, advice);
    }
    for difference in clocks::measure_skews(api, usize::MAX).await {
        let ms = difference.ahead_ms;
        if ms.saturating_abs() > CLOCK_SKEW_WARNING_MS {
            let text = format!(
                "the clock of node {} at {} is {} {}",
                difference.node,
                difference.address,
                format_approx_duration(ms.unsigned_abs()),
                describe_skew_direction(ms)
            );
            let severity =
                if ms.saturating_abs() > 5 * CLOCK_SKEW_WARNING_MS { Severity::Error } else { Severity::Warning };
            findings.add(severity, "clock", text, "use NTP to set the clocks of all nodes");
        }
    }
}

fn describe_skew_direction(ms: i64) -> &'static str {
    if ms > 0 { "ahead of leader time" } else { "behind leader time" }
}

fn check_disk(api: &ApiContext, findings: &mut Findings) {
    let folder = &api.config.data_dir;
    let path = folder.display();
    match rustix::fs::statvfs(folder) {
        Ok(stat) => {
            let free = stat.f_bavail.saturating_mul(stat.f_frsize);
            let (text, advice) = (
                format!("{path}: {} MiB free, the reserve is {} MiB", free >> 20, api.disk.reserve_bytes() >> 20),
                "free disk space: a full disk stops the node, and new work is rejected unless a majority of the voters has its reserve",
            );
            if free < api.disk.reserve_bytes() {
                findings.error("disk", text, advice);
            } else if free < DISK_WARNING_BYTES {
                findings.warn("disk", text, advice);
            }
            if stat.f_files > 0 && stat.f_favail < 1000 {
                findings.warn("disk", format!("{path}: {} inodes free", stat.f_favail), advice);
            }
        }
        Err(e) => findings.warn("disk", format!("{path}: free space unknown: {e}"), "check the data folder"),
    }
}

/// Checks the disks of the other voters, as the leader knows them.
fn check_other_disks(api: &ApiContext, findings: &mut Findings) {
    let role = api.replica.watch_role().borrow().clone();
    for node in overview::members(api, &role) {
        if node.disk_low && node.id != api.replica.node().0 {
            let text = format!("the disk of node {} ({}) has less free than its reserve", node.name, node.id);
            findings.error("disk", text, "free disk space: a full disk stops the node");
        }
    }
}

fn check_workers(api: &ApiContext, meta: &SchedulerMetadata, findings: &mut Findings) {
    for (node, fault) in super::workers::worker_faults(api) {
        let text = format!("worker {:?} of node {node} takes no runs: {}", fault.worker, fault.reason);
        let advice = "follow that advice; `schedcli runs --state lost` lists the runs that need `schedcli resolve`";
        findings.error("workers", text, advice);
    }
    let Some(term) = api.leadership.term() else { return };
    let (workers, slots, free) = term.registry.capacity();
    if workers == 0 {
        let text = "no worker is connected: nothing can run".to_owned();
        findings.error("workers", text, "start a schedworker, and check its log");
    } else if free == 0 && meta.ready > 0 {
        let text = format!("all {slots} slots are in use and {} runs are waiting", meta.ready);
        findings.warn("workers", text, "add workers or slots, or run the tasks less often");
    }
}

/// Repeats the open problems that a check does not find by itself. Those of tasks are warnings: they are no reason to stop an upgrade.
fn report_problems((view, access): (&impl View, &Access), findings: &mut Findings) -> Result<(), StorageFault> {
    let (open, omitted) = problems::read_visible(view, access)?;
    for problem in open.iter().filter(|problem| !problems::is_alarm_of(problem, &leader::alarms::KINDS_FOUND_BY_CHECK))
    {
        let severity = if problem.id.namespace.is_empty() { Severity::Error } else { Severity::Warning };
        findings.add(severity, problem.id.kind.as_str(), problem.report.sentence(), &problem.report.advice());
    }
    if omitted > 0 {
        findings.warn("problems", format!("{omitted} more problems are open"), "");
    }
    Ok(())
}

/// Checks for runs that are stuck. Returns false if not all runs were checked.
fn check_runs(
    (view, access): (&impl View, &Access),
    meta: &SchedulerMetadata,
    now: Timestamp,
    findings: &mut Findings,
) -> Result<bool, StorageFault> {
    if let Some(message) = &meta.shutdown {
        let text = format!("the scheduler is shut down: {message:?}");
        findings.note("scheduler", text, "start it with `schedcli start`");
    } else {
        let mut waiting = Vec::new();
        let mut oldest = state::oldest_ready_runs(view)?;
        oldest.sort_by_key(|place| (place.class, place.due));
        oldest.dedup_by_key(|place| place.class);
        for ReadyPosition { due, run: id, .. } in oldest {
            let late = now.millis_since(due);
            if late > READY_WAIT_MS_MAX {
                waiting.extend(
                    state::read_run(view, id)?
                        .filter(|run| access.can_access_namespace(&run.namespace))
                        .map(|run| (late, run)),
                );
            }
        }
        waiting.sort_by_key(|(late, _)| -late);
        let more = waiting.len().saturating_sub(FINDINGS_PER_AREA_MAX);
        for (late, run) in waiting.into_iter().take(FINDINGS_PER_AREA_MAX) {
            let id = run.id;
            let text = format!(
                "run {id} has been ready for {}; it needs a free slot on a worker{}",
                format_approx_duration(late.unsigned_abs()),
                describe_worker_requirements(&run)
            );
            let advice = "`schedcli workers` shows free slots and labels, and `schedcli explain` other reasons";
            findings.warn("runs", text, advice);
        }
        if more > 0 {
            let text = format!("runs with {more} other demands wait for a worker too");
            findings.warn("runs", text, "");
        }
    }
    let sees_all = access.rights.namespaces.is_any();
    if meta.lost > 0 && sees_all {
        let text = format!("{} runs are LOST: their workers disappeared after the start", meta.lost);
        let advice =
            "find out the outcome of each (`schedcli runs --state lost`), then record it with `schedcli resolve`";
        findings.warn("runs", text, advice);
    }
    if meta.stale_reports > 0 && sees_all {
        let text = format!("{} reports in total had a stale token", meta.stale_reports);
        let advice = "these attempts may have overlapped with others; see stale_reports of the runs";
        findings.note("runs", text, advice);
    }
    let (from, to) = keys::Running::all();
    let running = view.scan(Table::Running, &from, &to, CHECKED_RUNNING_RUNS_MAX)?;
    let complete = running.len() < CHECKED_RUNNING_RUNS_MAX;
    let mut stuck = 0;
    for (key, _) in running {
        let id = state::decode_run_id(&key)?;
        let run = state::read_run(view, id)?.filter(|run| access.can_access_namespace(&run.namespace));
        let (Some(run), Some(status)) = (run, state::read_task_status(view, id.task)?) else {
            continue;
        };
        let attempt = run.attempts.last();
        // The start of a prefetched attempt is not known.
        let since = attempt.filter(|attempt| !attempt.is_prefetched).map(|attempt| attempt.assigned_at);
        let limit = status.policy.time_limit_ms.and_then(|ms| i64::try_from(ms).ok());
        let (Some(since), Some(limit)) = (since, limit) else {
            continue;
        };
        let over = now.millis_since(since) - limit;
        if over > OVERTIME_MS_MAX {
            stuck += 1;
            if stuck <= FINDINGS_PER_AREA_MAX {
                let worker = attempt.map(|attempt| attempt.worker.as_str()).unwrap_or_default();
                let text = format!(
                    "run {id} on {worker} is {} over its time limit",
                    format_approx_duration(over.unsigned_abs())
                );
                findings.error("runs", text, "check the worker; cancel the run");
            }
        }
    }
    if stuck > FINDINGS_PER_AREA_MAX {
        let text = format!("{} more runs are over their time limit", stuck - FINDINGS_PER_AREA_MAX);
        findings.error("runs", text, "");
    }
    Ok(complete)
}

/// Checks for tasks whose search for the next run time gave up. They do not run until a search succeeds.
fn check_schedule_searches(
    (view, access): (&impl View, &Access),
    meta: &SchedulerMetadata,
    findings: &mut Findings,
) -> Result<(), StorageFault> {
    let waiting = meta.waiting + meta.delayed + meta.lost;
    if waiting > CHECKED_RECORDS_MAX {
        // There are too many to check. The finding about invariants says so.
        return Ok(());
    }
    let limit = usize::try_from(waiting).unwrap_or(usize::MAX);
    let mut given_up = 0;
    for (key, _) in view.scan(Table::Waiting, &[], &END_KEY, limit)? {
        let Some((_, WaitingEntry::Task(id))) = decode_waiting_queue_key(&key) else {
            continue;
        };
        let status = state::read_task_status(view, id)?.filter(|status| access.can_access_namespace(&status.namespace));
        let Some(NextRun::GaveUp { retry_at, .. }) = status.map(|status| status.next) else {
            continue;
        };
        given_up += 1;
        if given_up <= FINDINGS_PER_AREA_MAX {
            let text = format!(
                "the search for the next run time of task {id} reached its limit; it will be repeated at {retry_at}"
            );
            let advice = "the task does not run until then; give it a simpler schedule";
            findings.error("schedules", text, advice);
        }
    }
    if given_up > FINDINGS_PER_AREA_MAX {
        let text = format!("{} more searches reached their limit", given_up - FINDINGS_PER_AREA_MAX);
        findings.error("schedules", text, "");
    }
    Ok(())
}

/// Checks for calendars that do not follow their sources any more.
fn check_calendar_sources((view, access): (&impl View, &Access), findings: &mut Findings) -> Result<(), StorageFault> {
    let failing = state::calendar_sources(view)?
        .into_iter()
        .filter(|(namespace, _, status)| status.is_failing() && access.can_access_namespace(namespace));
    for (namespace, name, status) in failing.take(FINDINGS_PER_AREA_MAX) {
        let text = leader::alarms::describe_unreadable_source(&namespace, &name, &status);
        findings.warn("calendars", text, leader::alarms::UNREADABLE_SOURCE_ADVICE);
    }
    Ok(())
}

/// Checks for calendars without future closed days. Most likely the next year was not added yet.
fn check_calendars(
    (view, access): (&impl View, &Access),
    now: Timestamp,
    findings: &mut Findings,
) -> Result<(), StorageFault> {
    let (mut from, to) = keys::CalendarUse::all();
    let mut used = BTreeSet::new();
    while let Some((key, _)) = view.scan(Table::Calendars, &from, &to, 1)?.pop() {
        // One use of each calendar is enough. Keys end with the task.
        from = [&key[..key.len().saturating_sub(size_of::<u64>())], &[0xff; 9]].concat();
        if let Some(status) =
            decode_trailing_task_id(&key).map(|id| state::read_task_status(view, id)).transpose()?.flatten()
        {
            let names = status.bounds.calendars.into_iter();
            used.extend(names.map(|name| (status.namespace.clone(), name)));
        }
    }
    used.retain(|(namespace, _)| access.can_access_namespace(namespace));
    for (namespace, name) in used {
        let calendar: Option<Calendar> = read_record(view, &Key::Calendar(&namespace, &name), Kind::Calendar)?;
        let Some(spec) = calendar.map(|calendar| calendar.spec) else {
            continue;
        };
        // A precision of one day is enough, so ignore the zone.
        let day = spec.days.last().map(|day| (i64::from(*day) + 1) * DAY_MS);
        let end = day.max(spec.intervals.last().map(|interval| interval.to.as_millis()));
        let Some(end) = end.map(Timestamp::from_millis) else {
            continue;
        };
        let advice = if spec.source.is_some() {
            "its source has no later ones: add them there; without them, tasks run on days that should be closed"
        } else {
            "add future days with `schedcli calendar`; without them, tasks run on days that should be closed"
        };
        if end < now {
            let text = format!("calendar {name:?} in namespace {namespace:?} has had no closed days since {end}");
            findings.error("calendars", text, advice);
        } else if end.millis_since(now) < CALENDAR_END_WARNING_MS {
            let text = format!("calendar {name:?} in namespace {namespace:?} has no closed days after {end}");
            findings.warn("calendars", text, advice);
        }
    }
    Ok(())
}

/// Checks the invariants of the state. Returns false if there are too many records.
fn check_invariants(view: &impl View, meta: &SchedulerMetadata, findings: &mut Findings) -> Result<bool, StorageFault> {
    let runs = meta.ready + meta.running + meta.delayed + meta.lost + meta.finished + meta.failed;
    if meta.tasks + runs > CHECKED_RECORDS_MAX {
        let text = format!("the invariants were not checked: more than {CHECKED_RECORDS_MAX} records");
        let advice = "stop a follower and run `schednode check` on its data folder";
        findings.note("invariant", text, advice);
        return Ok(false);
    }
    let broken = sched_core::check::check(view)?;
    for text in broken.iter().take(FINDINGS_PER_AREA_MAX) {
        let advice = "this is a bug: keep the data folder and report it";
        findings.error("invariant", text.clone(), advice);
    }
    if broken.len() > FINDINGS_PER_AREA_MAX {
        let text = format!("{} more", broken.len() - FINDINGS_PER_AREA_MAX);
        findings.error("invariant", text, "");
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestState, submit_command};
    use sched_core::access::Principal;
    use sched_core::schedule::Schedule;
    use sched_core::task::{EncodedAction, TaskSpec};

    #[test]
    fn abandoned_next_run_search_is_reported_as_an_error() {
        let mut cluster = TestState::default();
        let every = Schedule::Every { every_ms: 1000, anchor: Timestamp::EPOCH };
        let spec = TaskSpec::new(every, EncodedAction::default());
        let gave_up = NextRun::GaveUp { retry_at: Timestamp::from_millis(3_600_000), searched_until: Timestamp::EPOCH };
        for first in [NextRun::At(Timestamp::from_millis(1000)), gave_up, NextRun::Never] {
            cluster.apply(0, submit_command(spec.clone(), Default::default(), first));
        }
        let tables = cluster.tables;
        let mut findings = Findings::default();
        let admin = Principal::Key { epoch: 0 };
        let access = Access::read(&tables, admin).unwrap().unwrap();
        let meta = state::read_counters_and_flags(&tables).unwrap();
        check_schedule_searches((&tables, &access), &meta, &mut findings).unwrap();
        let [finding] = &findings.0[..] else {
            panic!("{:?}", findings.0);
        };
        assert_eq!(finding.severity(), Severity::Error);
        assert!(finding.text.contains("task 2 ") && finding.text.contains("01:00:00"), "{finding:?}");
    }
}
