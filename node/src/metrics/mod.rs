//! The metrics page for Prometheus.
//!
//! The page is built for each scrape from existing counters, so its cost does not depend on the
//! number of tasks. Task and run counts come from this node's tables. Every node reports these
//! counts, but they are outdated on a node that has lost contact with the cluster. Most other
//! metrics describe this node, or its work as the leader.

mod text;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::{EncodeGaugeValue, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use sched_core::StorageFault;
use sched_core::access::account::Usage;
use sched_core::alerts::problem::{Problem, ProblemKind};
use sched_core::config::Config;
use sched_core::history::lineage::LostHistory;
use sched_core::history::minute::MINUTE_MS;
use sched_core::jobs::JobMinute;
use sched_core::jobs::histogram::Histogram;
use sched_core::tables::{Key, keys, read_record};
use sched_raft::Metrics;
use text::TextFormat;

use crate::leader::LeaderTerm;
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;

/// Maximum number of problems per kind that are exported as individual time series.
const PROBLEM_SERIES_MAX: usize = 500;

/// Maximum number of jobs that get time series of their own.
const JOB_SERIES_MAX: usize = 1000;

/// Number of minutes, with the current one, over which the percentiles of a job are taken.
const PERCENTILE_MINUTES: i64 = 5;

/// Labels of a series.
type Labels = Vec<(&'static str, String)>;

/// Returns the metrics page, in the format that the `Accept` header asks for. `term` is `None`
/// unless this node leads.
pub(crate) async fn handle_scrape(
    shared: Arc<SharedNodeState>,
    term: Option<Arc<LeaderTerm>>,
    headers: &HeaderMap,
) -> Response {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let format = TextFormat::from_accept_header(accept.unwrap_or_default());

    // Collect the metrics off the async threads, because this reads tasks and can block on the
    // disk.
    let rendering = offload(move || {
        let registry = collect_metrics(&shared, term.as_deref());
        format.render(&registry)
    });
    match rendering.await {
        Ok(text) => ([(header::CONTENT_TYPE, format.content_type())], text).into_response(),
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "see the log of the node\n").into_response(),
    }
}

/// Collects all metrics.
fn collect_metrics(shared: &SharedNodeState, term: Option<&LeaderTerm>) -> Registry {
    let mut page = MetricsPage { registry: Registry::with_prefix("sched") };
    add_node_metrics(shared, &mut page);
    add_cluster_metrics(shared, &mut page);
    add_replica_metrics(shared, &mut page);
    shared.counters.register(&mut page.registry);
    add_trace_metrics(shared, &mut page);
    if let Some(term) = term {
        add_leader_metrics(term, &mut page);
        add_job_metrics(shared, &mut page).or_stop();
    }
    add_problem_metrics(shared, &mut page);
    page.registry
}

/// A page of metrics under construction. Pass help texts without a final full stop, because the
/// metrics library adds it.
struct MetricsPage {
    registry: Registry,
}

impl MetricsPage {
    fn gauge(&mut self, name: &str, help: &str, value: impl Into<u64>) {
        self.registry.register(name, help, ConstGauge::new(value.into()));
    }

    fn bytes_gauge(&mut self, name: &str, help: &str, value: u64) {
        self.registry.register_with_unit(name, help, Unit::Bytes, ConstGauge::new(value));
    }

    fn seconds_gauge(&mut self, name: &str, help: &str, value: Duration) {
        self.registry.register_with_unit(
            name,
            help,
            Unit::Seconds,
            ConstGauge::new(value.as_secs_f64()),
        );
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.registry.register(name, help, ConstCounter::new(value));
    }

    /// Adds gauges that differ by their labels.
    fn labeled_gauges<N: EncodeGaugeValue + fmt::Debug + Send + Sync + 'static>(
        &mut self,
        name: &str,
        help: &str,
        values: Vec<(Labels, N)>,
    ) {
        self.registry.register(name, help, Series(values));
    }
}

/// The values of one gauge metric, each with its own labels. They are written in list order.
#[derive(Debug)]
struct Series<N>(Vec<(Labels, N)>);

impl<N: EncodeGaugeValue> EncodeMetric for Series<N> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, value) in &self.0 {
            encoder.encode_family(labels)?.encode_gauge(value)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Adds the identity, role and condition of this node.
fn add_node_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let identity: Labels = vec![
        ("node", shared.replica.node().to_string()),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    page.registry.register("node", "Identity and version of this node", Info::new(identity));

    let role = shared.role();
    page.gauge("leader", "1 while this node leads", role.leading);
    page.gauge("leader_known", "1 while this node knows a leader", role.leader.is_some());
    page.gauge("term", "Newest known term", role.term);

    if let Some(free) = shared.disk.free_bytes() {
        page.bytes_gauge("disk_free", "Free space on the disk of the data folder", free);
    }
    page.bytes_gauge("disk_reserve", "Disk space to keep free", shared.disk.reserve_bytes());
    page.gauge("disk_low", "1 while free disk space is below the reserve", shared.disk.is_low());

    let is_stalled = shared.replica.stall().is_some();
    page.gauge("stalled", "1 while writes to this node's disk do not return", is_stalled);

    let loss = LostHistory::read(&shared.replica.view()).or_stop();
    let has_open_loss = loss.is_some_and(|loss| !loss.is_dismissed);
    page.gauge("history_lost", "1 from a loss of changes until it is dismissed", has_open_loss);

    page.gauge(
        "worker_faulty",
        "1 while this node's own worker takes no runs because its journal cannot be read or \
         written",
        shared.worker_fault.get().is_some(),
    );
}

/// Adds the cluster's metrics from this node's tables.
fn add_cluster_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let view = shared.replica.view();
    let meta = state::read_counters_and_flags(&view).or_stop();

    // Export only 32 bits of the hash, because a metric's value is a floating-point number and
    // cannot hold all 64 bits exactly.
    page.gauge(
        "state_hash",
        "Hash of all changes of the tables; equal at equal log positions",
        meta.history >> 32,
    );

    page.gauge("tasks", "Tasks kept", meta.tasks);
    page.gauge("tasks_ended", "Ended tasks kept", meta.ended_tasks + meta.named_ended_tasks);
    page.gauge("replies", "Replies kept for repeated calls of the clients", meta.requests);

    let key_counts = state::request_key_counts(&view).or_stop();
    let highest_count = key_counts.into_iter().map(|(_, count)| count).max().unwrap_or(0);
    page.gauge("request_keys", "Request keys of the namespace that has most", highest_count);
    let quota = Config::read(&view).or_stop().request_keys_max();
    page.gauge("request_keys_max", "Request keys that each namespace may have", quota);

    let usages = Usage::read_all(&view, meta.disks).or_stop();
    let percent = |usage: &Usage| usage.used_bytes().saturating_mul(100) / usage.quota().max(1);
    let highest_percent = usages.iter().map(|(_, usage)| percent(usage)).max().unwrap_or(0);
    page.gauge("quota_used_percent", "Use of its quota by the fullest namespace", highest_percent);
    let waiting_runs: u64 = usages.iter().map(|(_, usage)| usage.account.waiting_runs).sum();
    page.gauge("runs_awaiting_room", "Runs that wait for room in their namespace", waiting_runs);

    page.gauge("tasks_waiting", "Tasks that wait for their time or for a trigger", meta.waiting);
    page.gauge("spool_operations", "Operations in the spool", meta.spool_len());
    page.gauge(
        "scheduler_shut_down",
        "1 while the scheduler is shut down",
        meta.shutdown.is_some(),
    );

    let run_counts = [
        ("ready", meta.ready),
        ("running", meta.running),
        ("delayed", meta.delayed),
        ("lost", meta.lost),
        ("finished", meta.finished),
        ("failed", meta.failed),
    ];
    let series = run_counts.map(|(state, count)| (vec![("state", state.to_owned())], count));
    let help = "Runs kept: ready for a worker, running, waiting for a delay or another run, with \
                unknown outcome, finished, failed";
    page.labeled_gauges("runs", help, series.into());
}

/// Adds how long the calls of each job have waited and run. An idle job has no series.
fn add_job_metrics(shared: &SharedNodeState, page: &mut MetricsPage) -> Result<(), StorageFault> {
    let view = shared.replica.view();
    let now = shared.clock.now();

    let mut wait_series = Vec::new();
    let mut duration_series = Vec::new();
    for id in state::job_ids(&view)?.into_iter().take(JOB_SERIES_MAX) {
        let mut waits = Histogram::default();
        let mut durations = Histogram::default();
        for age in 0..PERCENTILE_MINUTES {
            if let Some(minute) = JobMinute::read(&view, id, now.plus_millis(-age * MINUTE_MS))? {
                waits.merge(&minute.waits);
                durations.merge(&minute.durations);
            }
        }

        // A dequeued job may share its name with a newer one.
        let Some(task) = state::task(&view, id)? else { continue };
        let name = task.spec.name.unwrap_or_default();
        if read_record(&view, &Key::Name(&task.spec.namespace, &name))? != Some(id) {
            continue;
        }

        let labels = vec![("namespace", task.spec.namespace), ("task", name)];
        wait_series.extend(percentile_series(&labels, &waits));
        duration_series.extend(percentile_series(&labels, &durations));
    }

    let help = "Time from a call's due time to its first assignment, in the last five minutes";
    page.registry.register_with_unit("job_wait", help, Unit::Seconds, Series(wait_series));
    let help = "Duration of the calls that have finished in the last five minutes";
    page.registry.register_with_unit("job_duration", help, Unit::Seconds, Series(duration_series));
    Ok(())
}

/// Returns the percentiles of a histogram in seconds, or nothing if it is empty.
fn percentile_series(labels: &Labels, histogram: &Histogram) -> Vec<(Labels, f64)> {
    let mut series = Vec::new();
    for percent in [50, 95, 99] {
        let Some(ms) = histogram.percentile(percent) else { break };
        let mut labels = labels.clone();
        labels.push(("percentile", percent.to_string()));
        series.push((labels, Duration::from_millis(ms).as_secs_f64()));
    }
    series
}

fn add_trace_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    page.counter(
        "spans_exported",
        "Spans of traces that the collector accepted",
        shared.tracer.exported_count(),
    );
    page.counter(
        "spans_dropped",
        "Spans of traces that were dropped",
        shared.tracer.dropped_count(),
    );
}

/// Adds the number of open problems of each kind, and the start times of individual problems.
fn add_problem_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let view = shared.replica.view();
    let meta = state::read_counters_and_flags(&view).or_stop();

    let mut counts = Vec::new();
    let mut start_times = Vec::new();
    for (kind, count) in ProblemKind::ALL.into_iter().zip(meta.problems) {
        let kind_label = ("kind", kind.as_str().to_owned());
        let range = keys::Problem::with(kind as u8).all();
        let problems = Problem::scan(&view, range, PROBLEM_SERIES_MAX).or_stop();

        for Problem { id, report, since, .. } in problems {
            let labels = vec![
                kind_label.clone(),
                ("problem", id.to_string()),
                ("namespace", id.namespace),
                ("name", report.subject()),
            ];
            start_times.push((labels, since.as_millis() as f64 / 1000.0));
        }
        counts.push((vec![kind_label], count));
    }

    page.labeled_gauges("problems", "Open problems", counts);
    page.labeled_gauges("problem_start_timestamp_seconds", "When a problem opened", start_times);
}

/// Adds the metrics that only the leader knows.
fn add_leader_metrics(term: &LeaderTerm, page: &mut MetricsPage) {
    page.gauge(
        "clocks_apart",
        "1 while this leader fires nothing because no majority's clocks confirm its own",
        term.has_clock_skew(),
    );
    page.gauge(
        "work_refused",
        "1 while this leader rejects new work because too few voters have free disk space",
        term.refuses_work(),
    );

    let (workers, slots, free) = term.registry.capacity();
    page.gauge("workers", "Workers connected to this leader", workers);
    page.gauge("worker_slots", "Slots of the connected workers", slots);
    page.gauge("worker_slots_free", "Free slots of the connected workers", free);

    let mut series = Vec::new();
    for skew in term.clocks.lock().iter() {
        let labels = vec![("node", skew.node.to_string())];
        series.push((labels, skew.ahead_ms as f64 / 1000.0));
    }
    let help = "How far a voter's clock is ahead of leader time, negative when behind";
    page.labeled_gauges("voter_clock_ahead_seconds", help, series);
}

/// Adds the metrics of this node's Raft replica.
fn add_replica_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let metrics = shared.replica.metrics();
    add_replica_gauges(&metrics, page);
    add_replica_counters(&metrics, page);

    page.seconds_gauge(
        "election_lease",
        "Time for which this node trusts a silent leader; it grows on a busy machine",
        Duration::from_millis(metrics.lease_ms),
    );

    if let Some(monitor) = shared.stall_monitor.get() {
        let help = "Most processor time that the thread of consensus has spent without a break";
        page.seconds_gauge("consensus_longest_hold", help, monitor.longest_step());

        let help = "Times that the thread of consensus computed for 250 ms or more without a break";
        page.counter("consensus_stalls", help, monitor.stalls());
    }

    let sync_seconds = ConstCounter::new(metrics.log_sync_ns as f64 / 1e9);
    page.registry.register_with_unit(
        "log_sync",
        "Time spent in synced writes of the log",
        Unit::Seconds,
        sync_seconds,
    );
}

fn add_replica_gauges(metrics: &Metrics, page: &mut MetricsPage) {
    let gauges = [
        ("log_last_index", "Newest entry of the log", metrics.last_log_index),
        ("log_committed_index", "Newest entry known to be on a quorum", metrics.committed_index),
        ("log_applied_index", "Newest entry applied to the tables", metrics.applied_index),
        ("log_snapshot_index", "Newest entry in a snapshot", metrics.snapshot_index),
        ("log_purged_index", "Newest entry purged from the log", metrics.purged_index),
        ("proposals_waiting", "Commands waiting to be proposed", metrics.waiting_items),
    ];
    for (name, help, value) in gauges {
        page.gauge(name, help, value);
    }
}

fn add_replica_counters(metrics: &Metrics, page: &mut MetricsPage) {
    let counters = [
        ("proposed_commands", "Commands taken by the proposer", metrics.proposed_items),
        ("proposed_entries", "Log entries proposed for these commands", metrics.proposed_entries),
        (
            "proposals_overloaded",
            "Requests rejected because the proposer's queue was full",
            metrics.overloaded,
        ),
        ("proposals_unknown", "Commands with unknown outcome", metrics.unknown),
        ("elections_won", "Elections this node has won", metrics.elections_won),
        (
            "consensus_delays",
            "Times that consensus ran too late, usually because the machine is busy",
            metrics.delays,
        ),
        ("snapshots_built", "Snapshots built", metrics.snapshots_built),
        ("snapshots_installed", "Snapshots installed from others", metrics.snapshots_installed),
        ("peer_messages_refused", "Peer messages refused by this node", metrics.peer_refused),
        (
            "refused_by_peers",
            "Messages of this node that peers refused, because of another cluster or a wrong \
             recipient",
            metrics.refused_by_peers,
        ),
        (
            "appends_sent",
            "Messages to followers with entries, or only with a commit index",
            metrics.appends_sent,
        ),
        (
            "peer_heartbeats_sent",
            "Heartbeats sent to followers; a quorum round sends one to each",
            metrics.pings_sent,
        ),
        (
            "quorum_rounds",
            "Rounds in which a quorum was asked to confirm this leader",
            metrics.quorum_rounds,
        ),
        ("log_syncs", "Synced writes of the log", metrics.log_syncs),
    ];
    for (name, help, value) in counters {
        page.counter(name, help, value);
    }
}
