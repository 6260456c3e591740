//! Checks what a user may expect ([`expectations`]) on random histories of all verbs and policies
//! ([`history`]), against `apply` and the leader's plans. A failure is shrunk, and printed as a
//! script for `testscripts/`.
//!
//! | variable | effect |
//! |---|---|
//! | `PROPERTY_SECONDS=1800` | plays further seeds for this long; with `SEED`, from that seed |
//! | `PROVE=1` | goes on until all pairs of features have met |
//! | `SEED=n` | plays one history |
//! | `PROPERTY=name` | checks one property |
//! | `KEEP_GOING=1` | goes on after failures; prints the first of each property at each command |
//!
//! Left out: cluster settings, tokens, releases, slots, time zones and `--on-closed`. tests/random
//! and tests/schedule have those.
//!
//! Tier: ci.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod cluster;
mod coverage;
mod expectations;
mod history;
#[allow(dead_code, reason = "shared with tests/random")]
#[path = "../random/rng.rs"]
mod rng;
#[path = "../script/mod.rs"]
mod script;
mod shrink;
mod state;
mod world;

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use history::History;

/// Histories that CI plays. They are too few for all pairs of features to meet.
const HISTORIES_IN_CI: u64 = 48;
/// Histories of a proof without `PROPERTY_SECONDS`. It goes on while pairs are missing, with
/// histories that promise one.
const HISTORIES: u64 = 200;
/// Histories after which a missing pair is a failure.
const HISTORIES_MAX: u64 = 3000;
/// Histories that are played side by side. The number is fixed, so that every machine plays the
/// same seeds.
const BATCH: usize = 4;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Plays each history on a thread of its own, and returns it with its seed and its trace, in the
/// given order.
fn play_side_by_side(
    histories: impl Iterator<Item = (u64, History)>,
) -> VecDeque<(u64, History, world::Trace)> {
    let play = |(seed, history)| {
        let trace = world::play(&history);
        (seed, history, trace)
    };
    let threads: Vec<_> =
        histories.map(|history| std::thread::spawn(move || play(history))).collect();
    threads.into_iter().map(|thread| thread.join().expect("`play` catches panics")).collect()
}

#[test]
fn every_policy_has_values_to_generate() {
    let values = history::POLICY_VALUES.iter().chain(history::JOB_POLICY_VALUES);
    let generated: BTreeSet<_> = values.map(|(name, _)| *name).collect();
    assert_eq!(generated, cluster::policy_names().collect(), "see POLICY_VALUES");
}

#[test]
fn properties_hold_for_all_pairs_of_features() {
    let only = std::env::var("PROPERTY").ok().filter(|name| !name.is_empty());
    let mut properties = expectations::PROPERTIES.to_vec();
    properties.retain(|(name, _)| only.as_ref().is_none_or(|only| only == name));
    assert!(!properties.is_empty(), "{only:?} is not a property");
    let first = number("SEED");
    let duration = number("PROPERTY_SECONDS").map(Duration::from_secs);
    let is_replay = first.is_some() && duration.is_none();
    let is_short = !is_replay && duration.is_none() && std::env::var_os("PROVE").is_none();
    let keeps_going = number("KEEP_GOING").is_some();
    let began = Instant::now();
    let mut coverage = coverage::Coverage::new();
    let mut failures = BTreeSet::new();
    let mut histories = 0;
    let mut lines = 0;
    let mut released = 0;
    let mut candidates = (first.unwrap_or(1)..).map(|seed| (seed, history::generate(seed)));
    let mut played = VecDeque::new();
    loop {
        let Some((seed, history, trace)) = played.pop_front() else {
            let is_wanted = |(seed, history): &(u64, History)| {
                duration.is_some()
                    || histories < HISTORIES
                    || *seed >= HISTORIES_MAX
                    || coverage.is_promising(history)
            };
            played = play_side_by_side(candidates.by_ref().filter(is_wanted).take(if is_replay {
                1
            } else {
                BATCH
            }));
            continue;
        };
        coverage.add(&trace);
        released += trace
            .events
            .iter()
            .filter(|event| {
                event.line.starts_with("release")
                    && event.run().is_some_and(|key| {
                        event.after.runs.get(&key).is_some_and(|run| !run.inputs.is_empty())
                    })
            })
            .count();
        histories += 1;
        lines += trace.events.len();
        for property @ (name, check) in &properties {
            let Err(violation) = check(&trace) else { continue };
            let command = shrink::failing_command(&trace, &violation);
            if failures.insert((*name, command.clone())) {
                let script = shrink::script(
                    &shrink::shrink(history.clone(), *property, &command),
                    *property,
                );
                println!("\nSEED={seed} PROPERTY={name} fails:\n{script}");
                assert!(keeps_going, "SEED={seed} PROPERTY={name}: {}", violation.message);
            }
        }
        let is_covered = coverage.missing.is_empty() || histories >= HISTORIES_MAX;
        let has_had_time =
            duration.map_or(histories >= HISTORIES, |duration| began.elapsed() >= duration);
        let is_done = has_had_time && (is_covered || !failures.is_empty());
        if is_replay || is_done || (is_short && histories >= HISTORIES_IN_CI) {
            break;
        }
    }
    let possible = coverage.possible;
    let missing = coverage.missing;
    println!(
        "properties: {} on {histories} histories with {lines} lines and {released} met needs; {} \
         of {possible} pairs of features; {} s",
        properties.len(),
        possible - missing.len(),
        began.elapsed().as_secs()
    );
    assert!(failures.is_empty(), "failed: {failures:?}");
    assert!(is_replay || is_short || missing.is_empty(), "pairs that never met: {missing:?}");
}
