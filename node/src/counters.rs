//! Counters of a node, for its metrics. They are never updated in `apply`, because replaying the
//! log would count events twice.
//!
//! Each counter is an atomic number that starts at 0 with the process. Figures that must survive a
//! restart are in the tables instead.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::{Registry, Unit};

/// Upper bounds, in milliseconds, of the histogram buckets that count how late runs start. An extra
/// last bucket takes all larger values.
const LATENESS_BOUNDS_MS: [u64; 14] =
    [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 15_000, 60_000];

/// Number of lateness buckets.
const LATENESS_BUCKETS: usize = LATENESS_BOUNDS_MS.len() + 1;

/// A counter that only increases. It is 0 when the process starts.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Returns the value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Histogram of how late runs were sent to workers.
#[derive(Debug, Default)]
pub struct LatenessHistogram {
    buckets: [AtomicU64; LATENESS_BUCKETS],
    sum_ms: AtomicU64,
}

impl LatenessHistogram {
    /// Records one run.
    pub fn observe(&self, late_ms: u64) {
        let bucket = LATENESS_BOUNDS_MS.partition_point(|bound| *bound < late_ms);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_ms.fetch_add(late_ms, Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound and run count. The last bucket has no upper bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bounds = LATENESS_BOUNDS_MS.iter().copied().map(Some).chain([None]);
        let counts = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed));
        bounds.zip(counts)
    }

    /// Returns the histogram's current values for export as a metric.
    fn snapshot(&self) -> HistogramSnapshot {
        let seconds = |bound: Option<u64>| bound.map_or(f64::INFINITY, ms_to_seconds);
        HistogramSnapshot {
            sum_s: ms_to_seconds(self.sum_ms.load(Ordering::Relaxed)),
            buckets: self.buckets().map(|(bound, runs)| (seconds(bound), runs)).collect(),
        }
    }
}

fn ms_to_seconds(ms: u64) -> f64 {
    // The cast to `f64` is exact for durations below 285,000 years.
    ms as f64 / 1000.0
}

/// The content of a histogram.
#[derive(Debug)]
struct HistogramSnapshot {
    sum_s: f64,
    /// Each bucket's upper bound and count. The counts are not cumulative.
    buckets: Vec<(f64, u64)>,
}

impl EncodeMetric for HistogramSnapshot {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count: u64 = self.buckets.iter().map(|(_, runs)| runs).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum_s, count, &self.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Defines the counters, each with the name and the help text of its metric.
macro_rules! counters {
    ($($counter:ident: $name:literal, $help:literal;)*) => {
        /// All counters of a node.
        #[derive(Debug, Default)]
        pub struct Counters {
            $(#[doc = $help] pub $counter: Counter,)*
            /// Histogram of how late runs were sent to workers.
            pub lateness: LatenessHistogram,
        }

        impl Counters {
            /// Registers the current value of every counter in the metrics registry `page`.
            pub(crate) fn register(&self, page: &mut Registry) {
                $(page.register($name, $help, ConstCounter::new(self.$counter.get()));)*

                let help = "Time from a run's scheduled time until it was sent to a worker";
                let lateness = self.lateness.snapshot();
                page.register_with_unit("run_lateness", help, Unit::Seconds, lateness);
            }
        }
    };
}

counters! {
    submitted: "tasks_submitted", "Tasks accepted through this node";
    fired: "runs_fired", "Runs created by this node as leader";
    finished: "runs_finished", "Runs that finished under this node as leader";
    failed: "runs_failed", "Runs that failed for good under this node as leader";
    closed: "occurrences_closed",
        "Occurrences skipped because of a calendar by this node as leader";
    missed: "occurrences_missed", "Occurrences recorded as missed by this node as leader";
    assigned: "attempts_assigned", "Attempts assigned to workers by this node as leader";
    refused: "plans_refused", "Planned fires and assignments that were rejected";
    completed: "reports_recorded", "Worker reports recorded by this node as leader";
    stale: "reports_stale", "Reports with a stale token";
    reports_refused: "reports_refused",
        "Reports rejected because the attempt was never assigned to that worker";
    workers_refused: "workers_refused",
        "Workers refused because they belong to another cluster, or their name is in use";
    journals_refused: "journals_refused",
        "Worker journals refused because they were restored or copied";
    nacked: "attempts_nacked", "Attempts that workers did not start";
    sessions_expired: "sessions_expired", "Worker sessions closed because their lease expired";
    gave_up: "searches_gave_up", "Searches for a next run time that reached their limit";
    notices_sent: "notifications_sent", "Notifications sent by this node as leader";
    notices_failed: "notifications_failed", "Notifications that this node as leader gave up";
    notices_dropped: "notifications_dropped",
        "Notifications dropped by this node as leader because the queue was full";
    requests: "requests", "Client requests received";
    forwarded: "requests_forwarded", "Client requests forwarded to the leader";
    overloaded: "requests_overloaded", "Client requests rejected because too many were in progress";
    connections: "connections", "Connections accepted on the client port";
    connections_timed_out: "connections_timed_out",
        "Connections closed because the first bytes did not arrive in time";
    pings_sent: "pings_sent", "Pings that monitoring services accepted";
    pings_failed: "pings_failed", "Pings that were dropped or given up";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lateness_buckets_are_cumulative() {
        let counters = Counters::default();
        for late in [0, 1, 2, 50, 51, 100_000] {
            counters.lateness.observe(late);
        }

        let mut page = Registry::default();
        let mut text = String::new();
        counters.register(&mut page);
        prometheus_client::encoding::text::encode(&mut text, &page).unwrap();

        for line in [
            "run_lateness_seconds_bucket{le=\"0.001\"} 2",
            "run_lateness_seconds_bucket{le=\"0.05\"} 4",
            "run_lateness_seconds_bucket{le=\"60.0\"} 5",
            "run_lateness_seconds_bucket{le=\"+Inf\"} 6",
            "run_lateness_seconds_sum 100.104",
            "run_lateness_seconds_count 6",
        ] {
            assert!(text.contains(&format!("{line}\n")), "{line} in\n{text}");
        }
    }
}
