//! Result of a check.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Kinds of violations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ViolationClass {
    /// An occurrence did not run, or started after its deadline without a fault to excuse it.
    Missed,
    /// A run started before its occurrence was due.
    Early,
    /// An unexpected run: of a rejected or unknown task, or one more than there are occurrences.
    Orphan,
    /// An at-most-once occurrence, or one attempt token, was started twice.
    Doubled,
    /// Attempts of an at-least-once run overlapped without being flagged.
    UnflaggedOverlap,
    /// A run is FINISHED, but none of its processes succeeded.
    FalseSuccess,
    /// A replica lacks an acknowledged call.
    LostAcknowledgement,
    /// Due, but neither running nor terminal in time after a heal.
    Stuck,
    /// Two replicas differ.
    ReplicasDiffer,
    /// No order of the API calls explains their answers.
    NotLinearizable,
    /// An attempt was ended although its machine lived and its lease had not run out.
    NeedlessKill,
}

impl ViolationClass {
    /// All kinds.
    pub const ALL: [ViolationClass; 11] = [
        ViolationClass::Missed,
        ViolationClass::Early,
        ViolationClass::Orphan,
        ViolationClass::Doubled,
        ViolationClass::UnflaggedOverlap,
        ViolationClass::FalseSuccess,
        ViolationClass::LostAcknowledgement,
        ViolationClass::Stuck,
        ViolationClass::ReplicasDiffer,
        ViolationClass::NotLinearizable,
        ViolationClass::NeedlessKill,
    ];
}

impl fmt::Display for ViolationClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ViolationClass::Missed => "missed",
            ViolationClass::Early => "early",
            ViolationClass::Orphan => "orphan",
            ViolationClass::Doubled => "doubled",
            ViolationClass::UnflaggedOverlap => "unflagged overlap",
            ViolationClass::FalseSuccess => "false success",
            ViolationClass::LostAcknowledgement => "lost acknowledgement",
            ViolationClass::Stuck => "stuck after heal",
            ViolationClass::ReplicasDiffer => "replicas differ",
            ViolationClass::NotLinearizable => "not linearizable",
            ViolationClass::NeedlessKill => "needless kill",
        })
    }
}

/// A violation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Violation {
    /// What.
    pub class: ViolationClass,
    /// Task, run or node.
    pub subject: String,
    /// Observed and expected behaviour, with times.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.class, self.subject, self.detail)
    }
}

/// Numbers of checked items, so that zero violations means something.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Figures {
    /// Acknowledged submits, each checked in every replica.
    pub acknowledged: u64,
    /// Submits without a known outcome.
    pub unknown: u64,
    /// Occurrences that had to run.
    pub occurrences: u64,
    /// Those of them that belong to at-most-once tasks.
    pub at_most_once: u64,
    /// Processes seen.
    pub processes: u64,
    /// Attempts after the first one of a run.
    pub further_attempts: u64,
    /// Processes that ran when a fault began, and ended by themselves.
    pub survivors: u64,
    /// Overlaps that were flagged.
    pub flagged_overlaps: u64,
    /// Runs that are LOST.
    pub lost: u64,
    /// Calls checked for linearizability.
    pub operations: u64,
    /// Tasks for which the linearizability search reached its limit.
    pub operations_undecided: u64,
    /// Longest time from due to start in milliseconds, without faults.
    pub late_ms_max: i64,
    /// Longest time from a heal to the start of an occurrence due before, in milliseconds.
    pub after_heal_ms_max: i64,
    /// Number of faults by kind.
    pub faults: BTreeMap<String, u64>,
}

impl Figures {
    /// Adds the numbers of another history.
    pub fn add(&mut self, other: &Self) {
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.occurrences += other.occurrences;
        self.at_most_once += other.at_most_once;
        self.processes += other.processes;
        self.further_attempts += other.further_attempts;
        self.flagged_overlaps += other.flagged_overlaps;
        self.survivors += other.survivors;
        self.lost += other.lost;
        self.operations += other.operations;
        self.operations_undecided += other.operations_undecided;
        self.late_ms_max = self.late_ms_max.max(other.late_ms_max);
        self.after_heal_ms_max = self.after_heal_ms_max.max(other.after_heal_ms_max);
        for (kind, count) in &other.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
    }
}

/// Result of checking a history.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Violations found.
    #[serde(rename = "accusations")]
    pub violations: Vec<Violation>,
    /// Reasons why the history proves nothing: a fault did not take place, or data is missing.
    pub rejections: Vec<String>,
    /// Numbers of checked items.
    pub figures: Figures,
}

/// Overall result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Checked, without violations.
    Passed,
    /// The cluster violated a promise, whether or not the history is complete.
    #[serde(rename = "accused")]
    Failed,
    /// No violations, but no proof either.
    Rejected,
}

impl Report {
    /// Returns the overall result.
    pub fn verdict(&self) -> Verdict {
        if !self.violations.is_empty() {
            Verdict::Failed
        } else if !self.rejections.is_empty() {
            Verdict::Rejected
        } else {
            Verdict::Passed
        }
    }

    /// Returns the number of violations of each kind, including zeros.
    pub fn by_class(&self) -> BTreeMap<ViolationClass, u64> {
        let mut counts: BTreeMap<ViolationClass, u64> =
            ViolationClass::ALL.iter().map(|class| (*class, 0)).collect();
        for violation in &self.violations {
            *counts.entry(violation.class).or_default() += 1;
        }
        counts
    }

    pub(super) fn add_violation(
        &mut self,
        class: ViolationClass,
        subject: impl Into<String>,
        detail: impl Into<String>,
    ) {
        self.violations.push(Violation { class, subject: subject.into(), detail: detail.into() });
    }

    pub(super) fn reject(&mut self, why: impl Into<String>) {
        self.rejections.push(why.into());
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}", self.verdict())?;
        for why in &self.rejections {
            writeln!(f, "rejected: {why}")?;
        }
        // Show only the first ones: in a broken cluster, they are all alike.
        const PRINTED_VIOLATIONS_MAX: usize = 50;
        for violation in self.violations.iter().take(PRINTED_VIOLATIONS_MAX) {
            writeln!(f, "{violation}")?;
        }
        if self.violations.len() > PRINTED_VIOLATIONS_MAX {
            writeln!(f, "and {} more", self.violations.len() - PRINTED_VIOLATIONS_MAX)?;
        }
        for (class, count) in self.by_class() {
            writeln!(f, "{count:>8}  {class}")?;
        }
        let figures = &self.figures;
        writeln!(
            f,
            "of {} acknowledged submits, {} occurrences ({} at-most-once), {} processes, {} \
             calls, under {:?}",
            figures.acknowledged,
            figures.occurrences,
            figures.at_most_once,
            figures.processes,
            figures.operations,
            figures.faults
        )
    }
}
