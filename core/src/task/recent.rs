//! A summary of a task's past, so that lists and charts need not read its runs.
//!
//! A task is *flapping* if it keeps alternating between failure and success. Its problem (the alert
//! about its failures) then stays open after a success, instead of opening again each time.

use serde::{Deserialize, Serialize};

use super::{TaskState, TaskStatus};
use crate::run::RunState;
use crate::run::reason::RunReason;
use crate::time::Timestamp;

/// Outcome of an occurrence. The numbers are part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum OccurrenceOutcome {
    /// Its run finished.
    Finished = 1,
    /// Its run failed.
    Failed = 2,
    /// The occurrence's run was cancelled.
    Cancelled = 3,
    /// The occurrence got no run, because no leader could start it in time.
    Missed = 4,
    /// The occurrence was skipped on purpose, because of the overlap policy or a calendar.
    Skipped = 5,
    /// Its run finished, but nothing shows whether the job has worked. Only the newest outcomes of
    /// a task tell this from `Finished`.
    Unverified = 6,
}

impl OccurrenceOutcome {
    /// All outcomes.
    pub const ALL: [OccurrenceOutcome; 6] = [
        OccurrenceOutcome::Finished,
        OccurrenceOutcome::Failed,
        OccurrenceOutcome::Cancelled,
        OccurrenceOutcome::Missed,
        OccurrenceOutcome::Skipped,
        OccurrenceOutcome::Unverified,
    ];

    /// Returns the name of the outcome for display.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The outcomes of the newest occurrences, four bits each. The newest is in the lowest bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OutcomeHistory(u64);

impl OutcomeHistory {
    /// Number of outcomes that are kept.
    pub const OUTCOMES_MAX: u32 = 16;

    /// Adds an outcome. If the history is full, the oldest outcome is dropped.
    pub fn push(&mut self, outcome: OccurrenceOutcome) {
        self.0 = (self.0 << 4) | outcome as u64;
    }

    /// Returns the outcomes, newest first.
    pub fn outcomes(self) -> impl Iterator<Item = OccurrenceOutcome> {
        // An unused place holds 0, which is no outcome and ends the iteration.
        (0..Self::OUTCOMES_MAX).map_while(move |age| {
            let number = (self.0 >> (4 * age)) & 0xf;
            OccurrenceOutcome::ALL.into_iter().find(|outcome| *outcome as u64 == number)
        })
    }
}

/// Summary of a task's recent runs. Before the first run, each field takes only one byte when
/// serialized.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecentActivity {
    /// Outcomes of the newest occurrences.
    pub strip: OutcomeHistory,
    /// End time of the newest finished run.
    pub finished_at: Option<Timestamp>,
    /// Whether the line of that run hides its exit code.
    pub is_finish_unverified: bool,
    /// End time of the newest failed run.
    pub failed_at: Option<Timestamp>,
    /// Time at which the newest missed occurrence was recorded.
    pub missed_at: Option<Timestamp>,
    /// Time at which the current streak of failures began. A run with an unknown outcome counts as
    /// a failure. Cancelled runs are ignored.
    pub failing_since: Option<Timestamp>,
    /// Number of consecutive runs that failed or have an unknown outcome.
    pub failures: u32,
    /// Number of the last run whose outcome (finished, failed or lost) counted towards the task's
    /// health. It is 0 if there is no such run yet.
    pub health_run: u64,
    /// Usual duration of successful runs, as a moving average in milliseconds.
    pub usual_ms: Option<u64>,
    /// Whether the task's problem has stayed open after a success, because the task fails again and
    /// again.
    pub is_flapping: bool,
}

/// Failures that are further apart than this are separate problems, so a daily task never counts as
/// flapping.
pub(crate) const FLAPPING_GAP_MS_MAX: i64 = 6 * 3_600_000;

impl RecentActivity {
    /// Returns the end time of the newest finished run, if that is known to have succeeded.
    pub fn last_success(&self) -> Option<Timestamp> {
        if self.is_finish_unverified { None } else { self.finished_at }
    }

    /// Whether a task that has just succeeded is likely to fail again. That holds from its second
    /// recovery within the kept outcomes, until none of them is a failure.
    pub(crate) fn is_likely_to_fail_again(&self, now: Timestamp) -> bool {
        use OccurrenceOutcome::{Failed, Finished, Unverified};

        // Count the streaks of consecutive failures.
        let shows_health = |outcome: &_| matches!(outcome, Failed | Finished | Unverified);
        let mut outcomes: Vec<_> = self.strip.outcomes().filter(shows_health).collect();
        outcomes.dedup();
        let streaks = outcomes.into_iter().filter(|outcome| *outcome == Failed).count();

        let streaks_min = if self.is_flapping { 1 } else { 2 };
        let has_failed_recently = self.failed_at > Some(now.plus_millis(-FLAPPING_GAP_MS_MAX));
        streaks >= streaks_min && has_failed_recently
    }

    /// Records the end of a run.
    pub(crate) fn record_run_end(
        &mut self,
        state: RunState,
        reason: &RunReason,
        ran_ms: Option<u64>,
        now: Timestamp,
    ) {
        match state {
            RunState::Finished => {
                self.strip.push(match reason {
                    RunReason::Unverified { .. } => OccurrenceOutcome::Unverified,
                    _ => OccurrenceOutcome::Finished,
                });
                self.finished_at = Some(now);
                self.is_finish_unverified = reason.is_unverified();
                self.failing_since = None;
                if let Some(ran_ms) = ran_ms {
                    let usual_ms = self.usual_ms.unwrap_or(ran_ms);
                    self.usual_ms = Some(moving_average(usual_ms, ran_ms));
                }
            }
            RunState::Failed => {
                self.strip.push(OccurrenceOutcome::Failed);
                self.failed_at = Some(now);
                self.failing_since.get_or_insert(now);
            }
            // A cancelled run shows neither success nor failure.
            _ => self.strip.push(OccurrenceOutcome::Cancelled),
        }
    }

    /// Records occurrences without a run.
    pub(crate) fn record_occurrences_without_run(
        &mut self,
        outcome: OccurrenceOutcome,
        count: u64,
    ) {
        for _ in 0..count.min(OutcomeHistory::OUTCOMES_MAX.into()) {
            self.strip.push(outcome);
        }
    }
}

/// Returns the moving average after adding `value`, which has a weight of 1/8.
fn moving_average(before: u64, value: u64) -> u64 {
    let sum = before.saturating_mul(7).saturating_add(value);
    // Adding half of the divisor rounds to the nearest number.
    sum.saturating_add(4) / 8
}

impl TaskStatus {
    /// Returns the time since which the task has been failing. A task is failing if its runs fail,
    /// or if its only occurrence was missed. A job is also failing while it has failed calls.
    /// Returns `None` for a dequeued task.
    pub fn failing_since(&self) -> Option<Timestamp> {
        if self.state == TaskState::Terminated {
            return None;
        }

        let is_missed = self.state == TaskState::Failed
            && self.recent.strip.outcomes().next() == Some(OccurrenceOutcome::Missed);
        let missed_at = if is_missed { self.ended_at } else { None };

        self.recent.failing_since.or(missed_at).or_else(|| self.job.as_ref()?.failing_since())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strip(marks: &[OccurrenceOutcome]) -> OutcomeHistory {
        let mut strip = OutcomeHistory::default();
        for mark in marks {
            strip.push(*mark);
        }
        strip
    }

    #[test]
    fn history_keeps_newest_outcomes_in_order() {
        assert_eq!(OutcomeHistory::default().outcomes().count(), 0);
        let mut marks: Vec<OccurrenceOutcome> =
            OccurrenceOutcome::ALL.into_iter().cycle().take(40).collect();
        let strip = strip(&marks);
        marks.reverse();
        marks.truncate(16);
        assert_eq!(strip.outcomes().collect::<Vec<_>>(), marks);
    }

    #[test]
    fn usual_duration_is_a_moving_average() {
        let mut recent = RecentActivity::default();
        let mut end = |ran| {
            recent.record_run_end(
                RunState::Finished,
                &RunReason::None,
                Some(ran),
                Timestamp::EPOCH,
            );
            recent.usual_ms
        };
        assert_eq!(end(1000), Some(1000));
        assert_eq!(end(1000), Some(1000));
        assert_eq!(end(9000), Some(2000));
        assert!(end(u64::MAX).is_some());
    }
}
