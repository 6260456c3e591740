//! Model checking of the protocol of one run: explores all interleavings of two workers, their
//! leader and its successors.
//!
//! `docs/contributing/proof.md` describes the model and its limits.
//!
//! Tier: prove.

mod offline;
mod polls;
mod properties;
mod protocol;
mod state;

use std::time::Instant;

use properties::{COMPLETION_COUNTS_ONCE, NO_NEEDLESS_KILL, NO_OVERLAP, ONE_START};
use protocol::{Delivery, Mutant, Protocol, Step};
use stateright::{Checker, HasDiscoveries, Model};

/// Explores all states and returns their number.
fn explore(name: &str, protocol: Protocol) -> usize {
    let begun = Instant::now();
    let checker = protocol.checker().threads(threads()).spawn_bfs().join();
    let states = checker.unique_state_count();
    println!(
        "model: {name}: {states} states, {} steps, depth {}, {:.1} s",
        checker.state_count(),
        checker.max_depth(),
        begun.elapsed().as_secs_f64()
    );
    checker.assert_properties();
    states
}

/// Explores until a promise is broken, and returns the shortest sequence of steps to it.
fn find_counterexample(name: &str, protocol: Protocol, promise: &'static str) -> Vec<Step> {
    let checker = protocol
        .checker()
        .threads(threads())
        .finish_when(HasDiscoveries::AnyOf([promise].into()))
        .spawn_bfs()
        .join();
    let path = checker.discovery(promise).unwrap_or_else(|| {
        panic!("{name}: nothing breaks {promise:?} in {} states", checker.unique_state_count())
    });
    let steps = path.into_actions();
    println!("model: {name}: {promise:?} is broken in {} steps: {steps:?}", steps.len());
    steps
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get().min(2))
}

/// Checks the number of states. Another number means that the explored protocol is not the
/// described one.
fn assert_state_count_near(states: usize, expected: usize) {
    let plausible = expected - expected / 5..=expected + expected / 5;
    assert!(
        plausible.contains(&states),
        "{states} states instead of about {expected}: say why, here and in \
         docs/contributing/proof.md"
    );
}

#[test]
fn at_most_once_never_starts_twice() {
    assert_state_count_near(
        explore("at-most-once", Protocol::new(Delivery::AtMostOnce, Mutant::None)),
        517_000,
    );
}

#[test]
fn at_least_once_never_overlaps_under_the_lease_rule() {
    assert_state_count_near(
        explore("at-least-once", Protocol::new(Delivery::AtLeastOnce, Mutant::None)),
        559_000,
    );
}

#[test]
fn run_with_long_lease_outlasts_its_session_and_attempts_never_overlap() {
    assert_state_count_near(
        explore("long lease", Protocol::with_long_lease(Mutant::None)),
        779_000,
    );
}

#[test]
fn removing_any_long_lease_rule_violates_a_property() {
    for (name, mutant, promise) in [
        ("a start without a grant", Mutant::NoGrant, NO_OVERLAP),
        ("a silence that stays after a return", Mutant::SilenceKept, NO_OVERLAP),
        ("a restart that kills", Mutant::NoAdoption, NO_NEEDLESS_KILL),
        ("a kill by the lease of the session", Mutant::SessionLease, NO_NEEDLESS_KILL),
    ] {
        let steps = find_counterexample(name, Protocol::with_long_lease(mutant), promise);
        assert!((6..=30).contains(&steps.len()), "{name}: {} steps", steps.len());
    }
}

#[test]
fn removing_any_protocol_rule_violates_a_property() {
    use Delivery::{AtLeastOnce, AtMostOnce};
    let mutants = [
        ("at-most-once without a journal", AtMostOnce, Mutant::NoJournal, ONE_START),
        ("at-least-once without a journal", AtLeastOnce, Mutant::NoJournal, NO_OVERLAP),
        ("expiry that ignores the lease rule", AtLeastOnce, Mutant::NoLease, NO_OVERLAP),
        ("completion that ignores the token", AtLeastOnce, Mutant::NoToken, COMPLETION_COUNTS_ONCE),
        ("a worker that does not kill without contact", AtLeastOnce, Mutant::NoKill, NO_OVERLAP),
        (
            "contact counted from the arrival of the answer",
            AtLeastOnce,
            Mutant::NoSendTime,
            NO_OVERLAP,
        ),
    ];
    for (name, delivery, mutant, promise) in mutants {
        let steps = find_counterexample(name, Protocol::new(delivery, mutant), promise);
        assert!((6..=20).contains(&steps.len()), "{name}: {} steps", steps.len());
    }
}
