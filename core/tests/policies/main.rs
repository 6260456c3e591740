//! Compares the leader's plan and `apply` with a small independent model, for every combination of
//! missed-run policy, overlap policy, time without a leader and run length. Every occurrence ends
//! as exactly one of: a run, a ledger line for a skipped occurrence, or part of a missed range.
//!
//! Tier: ci.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod machine;
mod model;

use std::collections::BTreeMap;

use machine::Machine;
use model::Model;
use sched_core::task::{MissedRunPolicy, OverlapPolicy};

/// Time between occurrences, in milliseconds like all times here.
pub(crate) const INTERVAL: i64 = 10_000;
/// Grace: the latest start of an occurrence.
pub(crate) const GRACE: i64 = 3_600_000;
/// Time between two steps.
const STEP: i64 = 500;
/// When the leader is lost.
const LEADER_LOST_AT_MS: i64 = 35_000;
/// How long the test continues with the next leader.
const TIME_AFTER_OUTAGE_MS: i64 = 65_000;

/// The outcome of a task's occurrences.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Outcome {
    /// Start time of each occurrence that got a run; `None` if it never started.
    pub(crate) runs: BTreeMap<i64, Option<i64>>,
    /// Skipped occurrences.
    pub(crate) skipped: Vec<i64>,
    /// First, last and number of occurrences of each missed range.
    pub(crate) missed: Vec<(i64, i64, u64)>,
}

/// One task's life: with a leader, without one, and with the next one.
trait World {
    fn step(&mut self, now: i64, leader_since: i64);
    fn outcome(self) -> Outcome;
}

fn simulate_outage(mut world: impl World, outage: i64) -> Outcome {
    let back = LEADER_LOST_AT_MS + outage;
    let mut now = 0;
    while now <= back + TIME_AFTER_OUTAGE_MS {
        if now < LEADER_LOST_AT_MS {
            world.step(now, 0);
        } else if now >= back {
            world.step(now, back);
        }
        now += STEP;
    }
    world.outcome()
}

#[test]
fn every_policy_combination_matches_the_model() {
    let missed = [
        MissedRunPolicy::Skip,
        MissedRunPolicy::Latest,
        MissedRunPolicy::All { max: 1 },
        MissedRunPolicy::All { max: 3 },
    ];
    let overlaps = [
        OverlapPolicy::Allow,
        OverlapPolicy::Skip,
        OverlapPolicy::QueueOne,
        OverlapPolicy::QueueAll,
        OverlapPolicy::Replace,
    ];
    // No outage, an election, just late, just missed, some minutes, longer than the grace.
    let outages = [0, 1_500, 14_500, 26_000, 300_000, GRACE + 100_000];
    // Shorter than the interval, equal to it, longer than two intervals, endless.
    let lengths = [100, INTERVAL, 25_000, 10 * GRACE];
    let mut cells = 0;
    // `make prove` sets `PROVE` and checks all of them.
    let stride = if std::env::var_os("PROVE").is_some() { 1 } else { 5 };
    for missed in missed {
        for overlap in overlaps {
            for outage in outages {
                for length in lengths {
                    cells += 1;
                    if cells % stride != 0 {
                        continue;
                    }
                    let cell = format!(
                        "{missed:?}, {overlap:?}, {outage} ms without a leader, runs of {length} \
                         ms"
                    );
                    let found = simulate_outage(Machine::new(missed, overlap, length), outage);
                    let expected = simulate_outage(Model::new(missed, overlap, length), outage);
                    assert_eq!(found, expected, "{cell}");
                    assert_each_occurrence_once(
                        &found,
                        LEADER_LOST_AT_MS + outage + TIME_AFTER_OUTAGE_MS,
                        &cell,
                    );
                }
            }
        }
    }
    assert_eq!(cells, 480);
}

fn assert_each_occurrence_once(outcome: &Outcome, end: i64, cell: &str) {
    let mut seen: BTreeMap<i64, u32> = BTreeMap::new();
    let ranges = outcome.missed.iter().flat_map(|(first, last, count)| {
        let all: Vec<i64> = (*first..=*last).step_by(INTERVAL as usize).collect();
        assert_eq!(all.len() as u64, *count, "{cell}: {first} to {last}");
        all
    });
    for at in outcome.runs.keys().chain(&outcome.skipped).copied().chain(ranges) {
        *seen.entry(at).or_default() += 1;
    }
    let expected: BTreeMap<i64, u32> =
        (INTERVAL..=end).step_by(INTERVAL as usize).map(|at| (at, 1)).collect();
    assert_eq!(seen, expected, "{cell}");
}
