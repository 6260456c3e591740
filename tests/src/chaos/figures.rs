//! Results of the scenarios, as a table of the project's promises and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::checker::{self, Report, Verdict, ViolationClass};
use crate::stats::Samples;

/// Result of a scenario.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// Name of the scenario.
    pub mix: String,
    /// Random seed; repeats the choices, not the timing.
    pub seed: u64,
    /// Duration in seconds.
    pub seconds: u64,
    /// Report of the checker.
    pub report: Report,
    /// Errors that the history does not show.
    pub wrongs: Vec<String>,
    /// Milliseconds without a leader, by fault.
    pub leaderless_ms: BTreeMap<String, Vec<u64>>,
    /// Milliseconds from a worker's death until its run started again.
    pub restarted_ms: Vec<u64>,
    /// The same, where the leader died too.
    pub restarted_with_leader_ms: Vec<u64>,
    /// Milliseconds from the return of power until calls were answered.
    pub serving_ms: Vec<u64>,
    /// Milliseconds from the hang of a disk until its node said so, and another node led.
    pub hang_ms: Vec<u64>,
    /// Number of damaged folders, by the node's reaction.
    pub damages: BTreeMap<String, u64>,
    /// Submits rejected by the disk guard.
    pub refused_for_room: u64,
}

impl Outcome {
    /// Returns whether the checker found no violation and the history is valid.
    pub fn passed(&self) -> bool {
        self.report.verdict() == Verdict::Passed && self.wrongs.is_empty()
    }
}

/// Results of several scenarios.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Figures {
    /// Results, in the order of the runs.
    pub outcomes: Vec<Outcome>,
}

/// Minimum number of samples for a percentile.
const PERCENTILE_SAMPLES_MIN: usize = 20;

/// A row of the table.
struct Row {
    what: &'static str,
    promised: String,
    measured: String,
    kept: bool,
}

impl Figures {
    /// Returns whether all scenarios passed and all figures are within their limits.
    pub fn all_passed(&self) -> bool {
        self.outcomes.iter().all(Outcome::passed) && self.rows().iter().all(|row| row.kept)
    }

    /// Formats the table as Markdown.
    pub fn table(&self) -> String {
        let mut text = "| what | promised | measured | |\n|---|---|---|---|\n".to_owned();
        for Row { what, promised, measured, kept } in self.rows() {
            let kept = if kept { "" } else { "NOT KEPT" };
            // Writing to a string cannot fail.
            let _ = writeln!(text, "| {what} | {promised} | {measured} | {kept} |");
        }
        text
    }

    /// Counts violations of these classes over all scenarios.
    fn count_violations(&self, classes: &[ViolationClass]) -> u64 {
        let counts = self.outcomes.iter().map(|outcome| outcome.report.by_class());
        counts.map(|counts| classes.iter().map(|class| counts[class]).sum::<u64>()).sum()
    }

    fn total(&self) -> checker::Figures {
        let mut total = checker::Figures::default();
        self.outcomes.iter().for_each(|outcome| total.add(&outcome.report.figures));
        total
    }

    fn samples(&self, of: impl Fn(&Outcome) -> Vec<u64>) -> Samples {
        self.outcomes.iter().flat_map(of).map(Duration::from_millis).collect()
    }

    fn rows(&self) -> Vec<Row> {
        let total = self.total();
        let zero = |what, classes: &[ViolationClass], of: String| {
            let count = self.count_violations(classes);
            Row {
                what,
                promised: "0".to_owned(),
                measured: format!("{count} of {of}"),
                kept: count == 0,
            }
        };
        let mut rows = vec![
            zero(
                "acknowledged calls lost",
                &[ViolationClass::LostAcknowledgement],
                total.acknowledged.to_string(),
            ),
            zero(
                "occurrences missed, early, orphan",
                &[ViolationClass::Missed, ViolationClass::Early, ViolationClass::Orphan],
                total.occurrences.to_string(),
            ),
            zero(
                "at-most-once double starts",
                &[ViolationClass::Doubled],
                total.at_most_once.to_string(),
            ),
            zero(
                "overlap of at-least-once runs not flagged; false successes",
                &[ViolationClass::UnflaggedOverlap, ViolationClass::FalseSuccess],
                format!(
                    "{} processes, {} further attempts, {} overlaps flagged",
                    total.processes, total.further_attempts, total.flagged_overlaps
                ),
            ),
            zero(
                "needless kills",
                &[ViolationClass::NeedlessKill],
                format!("{} processes survived a fault", total.survivors),
            ),
            zero(
                "linearizability violations",
                &[ViolationClass::NotLinearizable],
                format!("{} calls", total.operations),
            ),
            zero(
                "replicas that differ",
                &[ViolationClass::ReplicasDiffer],
                format!("{} runs of scenarios", self.outcomes.len()),
            ),
        ];
        rows.extend(self.leaderless_rows());
        rows.extend(self.max_duration_row(
            "at-least-once run started again after its worker died",
            12_000,
            |o| o.restarted_ms.clone(),
        ));
        rows.extend(self.max_duration_row("the same, when the leader died with it", 15_000, |o| {
            o.restarted_with_leader_ms.clone()
        }));
        rows.push(zero(
            "due and neither running nor terminal 15 s after a heal",
            &[ViolationClass::Stuck],
            format!(
                "{} faults; the latest start {} ms after a heal",
                total.faults.values().sum::<u64>(),
                total.after_heal_ms_max
            ),
        ));
        rows.extend(self.max_duration_row("serving after a power cut of all nodes", 10_000, |o| {
            o.serving_ms.clone()
        }));
        rows.extend(
            self.max_duration_row("going on without a hung disk", 15_000, |o| o.hang_ms.clone()),
        );
        rows.extend(self.damage_row());
        rows
    }

    fn leaderless_rows(&self) -> Vec<Row> {
        let mut by_fault: BTreeMap<&str, Samples> = BTreeMap::new();
        let mut all = Samples::default();
        for (fault, ms) in self.outcomes.iter().flat_map(|outcome| &outcome.leaderless_ms) {
            let samples: Samples = ms.iter().copied().map(Duration::from_millis).collect();
            all.add(&samples);
            by_fault.entry(fault).or_default().add(&samples);
        }
        if all.is_empty() {
            return Vec::new();
        }
        let each: Vec<String> = by_fault
            .iter()
            .map(|(fault, samples)| {
                format!("{fault} {}: p50 {:.0}", samples.len(), samples.summary().p50_ms)
            })
            .collect();
        let summary = all.summary();
        vec![Row {
            what: "time without a leader after kill, SIGSTOP, partition of the leader",
            promised: "p50 at most 1 s, p99 at most 2 s".to_owned(),
            measured: format!(
                "p50 {:.0} ms, p99 {:.0} ms, {} of them ({})",
                summary.p50_ms,
                summary.p99_ms,
                summary.count,
                each.join(", ")
            ),
            kept: summary.count < PERCENTILE_SAMPLES_MIN
                || (summary.p50_ms <= 1000.0 && summary.p99_ms <= 2000.0),
        }]
    }

    fn max_duration_row(
        &self,
        what: &'static str,
        limit_ms: u64,
        of: impl Fn(&Outcome) -> Vec<u64>,
    ) -> Option<Row> {
        let samples = self.samples(of);
        let summary = samples.summary();
        (!samples.is_empty()).then(|| Row {
            what,
            promised: format!("at most {} s", limit_ms / 1000),
            measured: format!(
                "p50 {:.1} s, longest {:.1} s, {} of them",
                summary.p50_ms / 1000.0,
                summary.max_ms / 1000.0,
                summary.count
            ),
            kept: summary.max_ms <= limit_ms as f64,
        })
    }

    fn damage_row(&self) -> Option<Row> {
        let mut by_end: BTreeMap<&str, u64> = BTreeMap::new();
        for (end, count) in self.outcomes.iter().flat_map(|outcome| &outcome.damages) {
            *by_end.entry(end).or_default() += count;
        }
        let ends: Vec<String> =
            by_end.iter().map(|(end, count)| format!("{count} {end}")).collect();
        let wrong = self
            .outcomes
            .iter()
            .filter(|outcome| !outcome.damages.is_empty())
            .any(|outcome| !outcome.wrongs.is_empty());
        (!by_end.is_empty()).then(|| Row {
            what: "bit flips and truncations on a minority",
            promised: "no wrong answer, no crash loop; the node stops itself and says how to \
                       replace it"
                .to_owned(),
            measured: format!("{}: {}", by_end.values().sum::<u64>(), ends.join(", ")),
            kept: !wrong,
        })
    }
}
