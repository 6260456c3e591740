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
use sched_core::alerts::problem::{Problem, ProblemKind};
use sched_core::tables::keys;
use text::TextFormat;

use crate::leader::LeaderTerm;
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;

/// Maximum number of problems per kind that are exported as individual time series.
const PROBLEM_SERIES_MAX: usize = 500;

/// Labels of a series.
type Labels = Vec<(&'static str, String)>;

/// Returns the metrics page, in the format that the `Accept` header asks for.
pub(crate) async fn handle_scrape(
    shared: Arc<SharedNodeState>,
    term: Option<Arc<LeaderTerm>>,
    headers: &HeaderMap,
) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let form = TextFormat::from_accept_header(accepted.unwrap_or_default());
    // Collect the metrics off the async threads, because this reads tasks and can block on the
    // disk.
    match offload(move || form.render(&collect_metrics(&shared, term.as_deref()))).await {
        Ok(text) => ([(header::CONTENT_TYPE, form.content_type())], text).into_response(),
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "see the log of the node\n").into_response(),
    }
}

/// Collects all metrics.
fn collect_metrics(shared: &SharedNodeState, term: Option<&LeaderTerm>) -> Registry {
    let mut page = MetricsPage(Registry::with_prefix("sched"));
    add_node_metrics(shared, &mut page);
    add_cluster_metrics(shared, &mut page);
    add_replica_metrics(shared, &mut page);
    shared.counters.register(&mut page.0);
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
    if let Some(term) = term {
        add_leader_metrics(term, &mut page);
    }
    add_problem_metrics(shared, &mut page);
    page.0
}

/// A page of metrics under construction. Pass help texts without a final full stop, because the
/// metrics library adds it.
struct MetricsPage(Registry);

impl MetricsPage {
    fn gauge(&mut self, name: &str, help: &str, value: impl Into<u64>) {
        self.0.register(name, help, ConstGauge::new(value.into()));
    }

    fn add_bytes_gauge(&mut self, name: &str, help: &str, value: u64) {
        self.0.register_with_unit(name, help, Unit::Bytes, ConstGauge::new(value));
    }

    fn add_seconds_gauge(&mut self, name: &str, help: &str, value: Duration) {
        self.0.register_with_unit(name, help, Unit::Seconds, ConstGauge::new(value.as_secs_f64()));
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.0.register(name, help, ConstCounter::new(value));
    }

    /// Adds gauges that differ by their labels.
    fn add_labeled_gauges<N: EncodeGaugeValue + fmt::Debug + Send + Sync + 'static>(
        &mut self,
        name: &str,
        help: &str,
        values: Vec<(Labels, N)>,
    ) {
        self.0.register(name, help, Series(values));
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

fn add_node_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let identity: Labels = vec![
        ("node", shared.replica.node().to_string()),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    page.0.register("node", "Identity and version of this node", Info::new(identity));
    let role = shared.role();
    page.gauge("leader", "1 while this node leads", role.leading);
    page.gauge("leader_known", "1 while this node knows a leader", role.leader.is_some());
    page.gauge("term", "Newest known term", role.term);
    if let Some(free) = shared.disk.free_bytes() {
        page.add_bytes_gauge("disk_free", "Free space on the disk of the data folder", free);
    }
    page.add_bytes_gauge("disk_reserve", "Disk space to keep free", shared.disk.reserve_bytes());
    page.gauge("disk_low", "1 while free disk space is below the reserve", shared.disk.is_low());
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
    let keys = state::request_key_counts(&view).or_stop();
    let keys = keys.into_iter().map(|(_, keys)| keys).max().unwrap_or(0);
    page.gauge("request_keys", "Request keys of the namespace that has most", keys);
    let most = sched_core::config::Config::read(&view).or_stop().request_keys_max();
    page.gauge("request_keys_max", "Request keys that each namespace may have", most);
    page.gauge("tasks_waiting", "Tasks that wait for their time or for a trigger", meta.waiting);
    page.gauge("spool_operations", "Operations in the spool", meta.spool_len());
    page.gauge(
        "scheduler_shut_down",
        "1 while the scheduler is shut down",
        meta.shutdown.is_some(),
    );
    let runs = [
        ("ready", meta.ready),
        ("running", meta.running),
        ("delayed", meta.delayed),
        ("lost", meta.lost),
        ("finished", meta.finished),
        ("failed", meta.failed),
    ];
    let runs = runs.map(|(state, runs)| (vec![("state", state.to_owned())], runs));
    let help = "Runs kept: ready for a worker, running, waiting for a delay or another run, with \
                unknown outcome, finished, failed";
    page.add_labeled_gauges("runs", help, runs.into());
}

fn add_problem_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let view = shared.replica.view();
    let mut counts = Vec::new();
    let mut open = Vec::new();
    for (kind, count) in
        ProblemKind::ALL.into_iter().zip(state::read_counters_and_flags(&view).or_stop().problems)
    {
        let label = ("kind", kind.as_str().to_owned());
        for Problem { id, report, since, .. } in
            Problem::scan(&view, keys::Problem::with(kind as u8).all(), PROBLEM_SERIES_MAX)
                .or_stop()
        {
            let labels = vec![
                label.clone(),
                ("problem", id.to_string()),
                ("namespace", id.namespace),
                ("name", report.subject()),
            ];
            open.push((labels, since.as_millis() as f64 / 1000.0));
        }
        counts.push((vec![label], count));
    }
    page.add_labeled_gauges("problems", "Open problems", counts);
    page.add_labeled_gauges("problem_start_timestamp_seconds", "When a problem opened", open);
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
    let clocks = term.clocks.lock();
    let ahead = clocks
        .iter()
        .map(|clock| (vec![("node", clock.node.to_string())], clock.ahead_ms as f64 / 1000.0));
    let help = "How far a voter's clock is ahead of leader time, negative when behind";
    page.add_labeled_gauges("voter_clock_ahead_seconds", help, ahead.collect());
}

fn add_replica_metrics(shared: &SharedNodeState, page: &mut MetricsPage) {
    let m = shared.replica.metrics();
    for (name, help, value) in [
        ("log_last_index", "Newest entry of the log", m.last_log_index),
        ("log_committed_index", "Newest entry known to be on a quorum", m.committed_index),
        ("log_applied_index", "Newest entry applied to the tables", m.applied_index),
        ("log_snapshot_index", "Newest entry in a snapshot", m.snapshot_index),
        ("log_purged_index", "Newest entry purged from the log", m.purged_index),
        ("proposals_waiting", "Commands waiting to be proposed", m.waiting_items),
    ] {
        page.gauge(name, help, value);
    }
    for (name, help, value) in [
        ("proposed_commands", "Commands taken by the proposer", m.proposed_items),
        ("proposed_entries", "Log entries proposed for these commands", m.proposed_entries),
        (
            "proposals_overloaded",
            "Calls rejected because the proposer's queue was full",
            m.overloaded,
        ),
        ("proposals_unknown", "Commands with unknown outcome", m.unknown),
        ("elections_won", "Elections this node has won", m.elections_won),
        (
            "consensus_delays",
            "Times that consensus ran too late, usually because the machine is busy",
            m.delays,
        ),
        ("snapshots_built", "Snapshots built", m.snapshots_built),
        ("snapshots_installed", "Snapshots installed from others", m.snapshots_installed),
        ("peer_messages_refused", "Peer messages refused by this node", m.peer_refused),
        (
            "refused_by_peers",
            "Messages of this node that peers refused, because of another cluster or a wrong \
             recipient",
            m.refused_by_peers,
        ),
        (
            "appends_sent",
            "Messages to followers with entries, or only with a commit index",
            m.appends_sent,
        ),
        (
            "peer_heartbeats_sent",
            "Heartbeats sent to followers; a quorum round sends one to each",
            m.pings_sent,
        ),
        (
            "quorum_rounds",
            "Rounds in which a quorum was asked to confirm this leader",
            m.quorum_rounds,
        ),
        ("log_syncs", "Synced writes of the log", m.log_syncs),
    ] {
        page.counter(name, help, value);
    }
    page.add_seconds_gauge(
        "election_lease",
        "Time for which this node trusts a silent leader; it grows on a busy machine",
        Duration::from_millis(m.lease_ms),
    );
    if let Some(holds) = shared.holds.get() {
        let help = "Most processor time that the thread of consensus has spent without a break";
        page.add_seconds_gauge("consensus_longest_hold", help, holds.longest_step());
        let help = "Times that the thread of consensus computed for 250 ms or more without a break";
        page.counter("consensus_stalls", help, holds.stalls());
    }
    let synced = ConstCounter::new(m.log_sync_ns as f64 / 1e9);
    page.0.register_with_unit(
        "log_sync",
        "Time spent in synced writes of the log",
        Unit::Seconds,
        synced,
    );
}
