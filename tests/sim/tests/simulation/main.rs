//! The simulation: a whole cluster in one process and in virtual time. One seed determines
//! everything.
//!
//! Nodes run the product's own crates: consensus, the leader's duties, the client API, every
//! message in its gRPC encoding. Workers run the product's engine and driver, or poll.
//! Only their environment is simulated: disk, network, clock, randomness, and the processes of
//! runs.
//!
//! `make sim SEEDS=N SEED=S` runs more seeds. A failed seed prints its number and its event log,
//! and can be replayed. `SIM_SECONDS=N` runs as many as that time allows, `SIM_LOG=1` prints the
//! log of every seed, and `SIM_MUTANT=NAME` enables a mutant.
//!
//! Tier: ci.
#![allow(clippy::print_stderr, reason = "a test that fails should say where")]

mod actor;
mod application;
mod client;
mod clock_steps;
mod crowds;
mod customers;
mod faults;
mod full_disks;
mod greedy_workers;
mod group_keys;
mod hung_disks;
mod jobs;
mod offline;
mod old_copies;
mod poller;
mod prefetch;
mod recorder;
mod run;
mod scenario;
mod slow_disks;
mod spares;
mod steps;
mod verdict;

use std::time::{Duration, Instant};

use run::{Outcome, derive_seeds};
use sched_sim::Mutant;

/// Default number of seeds, without `SIM_SEEDS` and `SIM_SECONDS`. CI runs these, without
/// optimisation.
const SEEDS_DEFAULT: u64 = 2;
/// Maximum number of seeds to catch a mutant.
const MUTANT_SEEDS_MAX: usize = 40;

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text:?} is not a number")))
}

fn mutant_from_env() -> Option<Mutant> {
    let name = std::env::var("SIM_MUTANT").ok()?;
    let found = Mutant::ALL.into_iter().find(|mutant| format!("{mutant:?}") == name);
    Some(found.unwrap_or_else(|| panic!("SIM_MUTANT={name:?}; expected one of {:?}", Mutant::ALL)))
}

/// Prints the findings and returns the failed seeds.
fn report_failures(outcomes: &[Outcome]) -> Vec<u64> {
    let all = std::env::var_os("SIM_LOG").is_some();
    let mut failed = Vec::new();
    for outcome in outcomes {
        let bad = !outcome.findings.is_empty();
        if all || bad {
            eprintln!("seed {}\n{}", outcome.seed, outcome.log);
        }
        for finding in &outcome.findings {
            eprintln!("seed {}: {finding}", outcome.seed);
        }
        failed.extend(bad.then_some(outcome.seed));
    }
    failed
}

fn print_summary(outcomes: &[Outcome], began: Instant) {
    let sum = |of: fn(&Outcome) -> u64| outcomes.iter().map(of).sum::<u64>();
    let mut rest: Vec<u64> = outcomes.iter().filter_map(|outcome| outcome.rest_ms).collect();
    rest.sort_unstable();
    eprintln!(
        "{} seeds: {} events, {} states checked, {} processes started, {} jobs prefetched, {} \
         calls; at rest after p50 {:?} ms, at most {:?} ms; {:.1} s",
        outcomes.len(),
        sum(|outcome| outcome.trace.1),
        sum(|outcome| outcome.states),
        sum(|outcome| outcome.starts),
        sum(|outcome| outcome.prefetched),
        sum(|outcome| outcome.calls as u64),
        rest.get(rest.len() / 2),
        rest.last(),
        began.elapsed().as_secs_f64(),
    );
}

#[test]
fn invariants_hold_for_all_seeds() {
    let first = number_from_env("SIM_SEED").unwrap_or(1);
    let began = Instant::now();
    let time = number_from_env("SIM_SECONDS").map(Duration::from_secs);
    let count = number_from_env("SIM_SEEDS").unwrap_or(if time.is_some() {
        u64::MAX
    } else {
        SEEDS_DEFAULT
    });
    let seeds = (first..first.saturating_add(count))
        .take_while(|_| time.is_none_or(|time| began.elapsed() < time));
    let outcomes = run::run_seeds(seeds, mutant_from_env(), 3);
    let failed = report_failures(&outcomes);
    print_summary(&outcomes, began);
    assert!(failed.is_empty(), "`make sim SEED=N` replays each of {failed:?}");
    let count = outcomes.len() as u64;
    assert!(count > 0, "no seed was run");
    assert!(
        count < 10 || outcomes.iter().any(|outcome| outcome.prefetched > 0),
        "no job was prefetched"
    );
    let starts: u64 = outcomes.iter().map(|outcome| outcome.starts).sum();
    assert!(starts > 10 * count, "only {starts} processes were started: the seeds show nothing");
}

#[test]
fn a_seed_replays_to_the_same_trace() {
    let count = if std::env::var_os("PROVE").is_some() { 3 } else { 1 };
    for seed in derive_seeds(1).take(count) {
        let one = run::run_seed(seed, None);
        let other = run::run_seed(seed, None);
        assert_eq!(one.trace, other.trace, "seed {seed}\n{}\n{}", one.log, other.log);
        assert!(one.trace.1 > 1_000, "seed {seed} has {} events", one.trace.1);
    }
}

/// Seeds that caught each mutant. They are tried first, to save time. After a change of the
/// simulation they are like any others.
const MUTANT_CATCHING_SEEDS: [(Mutant, u64); 15] = [
    (Mutant::FsyncSkipped, 2_433_363_436),
    (Mutant::AckBeforeCommit, 2_433_363_436),
    (Mutant::TokenIgnored, 1_953_943_434),
    (Mutant::JournalNotRead, 3_203_108_257),
    (Mutant::CursorNotMoved, 2_433_363_436),
    (Mutant::VoteNotSaved, 4_170_425_070),
    (Mutant::SnapshotNewer, 1),
    (Mutant::LeaseNotAwaited, 2_433_363_436),
    (Mutant::DedupDropped, 2_433_363_436),
    (Mutant::DrainOutOfOrder, 2_433_363_436),
    (Mutant::ExclusiveJobKept, 8),
    (Mutant::GroupKeyDropped, 7),
    (Mutant::JobConcurrencyRaised, 23),
    (Mutant::GroupKeyConcurrencyRaised, 7),
    (Mutant::GroupKeyRateRaised, 15),
];

// Tier: prove.
#[test]
fn simulation_detects_every_injected_bug() {
    for mutant in Mutant::ALL {
        let known = MUTANT_CATCHING_SEEDS
            .iter()
            .filter(|(caught, _)| *caught == mutant)
            .map(|(_, seed)| *seed);
        let outcomes =
            run::run_seeds(known.chain(derive_seeds(1)).take(MUTANT_SEEDS_MAX), Some(mutant), 1);
        let caught = outcomes.iter().find(|outcome| !outcome.findings.is_empty());
        let Some(caught) = caught else {
            panic!("{mutant:?} is not caught by {MUTANT_SEEDS_MAX} seeds");
        };
        eprintln!(
            "{mutant:?}: {} seeds, caught by {}: {}",
            outcomes.len(),
            caught.seed,
            caught.findings[0]
        );
        // The same seed must pass without the mutant.
        let sound = run::run_seed(caught.seed, None);
        assert!(sound.findings.is_empty(), "seed {}: {:?}", caught.seed, sound.findings);
    }
}
