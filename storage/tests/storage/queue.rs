//! Tables used as queues: reading the head stays fast, and every view is consistent.
//!
//! Tier: ci.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sched_core::tables::{Change, Changes, MemTables, Table, View};
use sched_storage::{AppliedState, StateStore, StateView};

use crate::support::*;

const TABLE: Table = Table::Ready;

fn key(i: u64) -> Vec<u8> {
    i.to_be_bytes().to_vec()
}

fn put(i: u64) -> Change {
    Change::Put { table: TABLE, key: key(i), value: i.to_le_bytes().to_vec() }
}

fn delete(i: u64) -> Change {
    Change::Delete { table: TABLE, key: key(i) }
}

/// Compares random scans of a view with the model.
fn assert_matches_model(view: &impl View, model: &MemTables, rng: &mut StdRng, keys: u64) {
    let edge = |rng: &mut StdRng| match rng.random_range(0..4) {
        0 => Vec::new(),
        1 => KEY_UPPER_BOUND.to_vec(),
        _ => key(rng.random_range(0..keys)),
    };

    for _ in 0..4 {
        let from = edge(rng);
        let to = edge(rng);
        let limit = rng.random_range(0..40);
        let up = view.scan(TABLE, &from, &to, limit);
        let down = view.scan_back(TABLE, &from, &to, limit);
        assert!(up == model.scan(TABLE, &from, &to, limit), "{from:?}..{to:?}, {limit}");
        assert!(
            down == model.scan_back(TABLE, &from, &to, limit),
            "back {from:?}..{to:?}, {limit}"
        );

        let key = key(rng.random_range(0..keys));
        assert_eq!(view.get(TABLE, &key), model.get(TABLE, &key), "{key:?}");
    }

    assert!(
        view.scan(TABLE, &[], KEY_UPPER_BOUND, 5) == model.scan(TABLE, &[], KEY_UPPER_BOUND, 5),
        "the head"
    );
}

/// Returns a batch that clears a key range, fills one, or changes a few keys.
fn random_batch(rng: &mut StdRng, keys: u64) -> Changes {
    let from = rng.random_range(0..keys);
    let to = (from + rng.random_range(0..200)).min(keys);
    match rng.random_range(0..8) {
        0..3 => (from..to).map(delete).collect(),
        3 => (from..to).map(put).collect(),
        4 => vec![Change::DeleteRange { table: TABLE, from: key(from), to: key(to) }],
        // The same key twice in a batch, in either order.
        5 => vec![put(from), delete(from), delete(to), put(to)],
        _ => (0..5)
            .map(|_| if rng.random_bool(0.4) { put } else { delete }(rng.random_range(0..keys)))
            .collect(),
    }
}

#[test]
fn old_and_new_views_stay_consistent() {
    const KEYS: u64 = 1500;
    let seed = choose_seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let tmp = temp_folder();
    let (_dir, group) = open(tmp.path()).unwrap();
    let state = &group.state;
    let mut model = MemTables::new();
    let mut older: VecDeque<(StateView, MemTables)> = VecDeque::new();

    // Each step reads more deleted keys than the one before. `make prove` sets `PROVE`, and has an
    // optimised RocksDB.
    let steps = if std::env::var_os("PROVE").is_some() { 1500 } else { 400 };
    for _ in 0..steps {
        let batch = random_batch(&mut rng, KEYS);
        model.write(batch.clone());
        state.write(batch, &AppliedState::default()).unwrap();
        assert_matches_model(&state.view(), &model, &mut rng, KEYS);

        if rng.random_bool(0.2) {
            older.push_back((state.view(), model.clone()));
        }
        if older.len() > 12 {
            older.pop_front();
        }
        if let Some((view, model)) = older.get(rng.random_range(0..12)) {
            assert_matches_model(view, model, &mut rng, KEYS);
        }
    }
}

/// Takes items from the head of a queue and adds others at its end. Returns the total time spent
/// reading the head.
fn churn(state: &Arc<dyn StateStore>, rounds: u64, urgent: bool) -> Duration {
    const DEPTH: u64 = 200;
    const ROUND: u64 = 50;
    let base = 1 << 32;
    let mut looking = Duration::ZERO;

    for round in 0..rounds {
        let from = base + round * ROUND;
        let mut changes: Changes = (from..from + ROUND)
            .map(|i| put(i + DEPTH))
            .chain((from..from + ROUND).map(delete))
            .collect();
        if urgent {
            // An item that sorts before all others is added and removed.
            changes.push(put(round));
            changes.extend(round.checked_sub(1).map(delete));
        }
        state.write(changes, &AppliedState::default()).unwrap();

        let view = state.view();
        let looked = Instant::now();
        let head = view.scan(TABLE, &[], KEY_UPPER_BOUND, 10).unwrap();
        looking += looked.elapsed();

        let first = if urgent { round } else { from + ROUND };
        // The first rounds remove items that never existed.
        if round * ROUND > DEPTH {
            assert_eq!(head.first().map(|(k, _)| k.clone()), Some(key(first)));
            assert_eq!(head.len(), 10);
        }
    }
    looking
}

/// The keys are in the database before they are deleted, so each leaves a tombstone there.
#[test]
fn reading_first_queue_entry_stays_fast_while_a_long_queue_drains() {
    const ROUND: u64 = 400;
    const ROUNDS: u64 = 50;
    let tmp = temp_folder();
    let options = sched_storage::StorageOptions {
        // No flush, and so no compaction.
        state_buffer_bytes: 256 << 20,
        // Each batch fills a buffer.
        write_back_bytes: 1,
        ..small_options()
    };
    let dir = sched_storage::DataDir::open_with(tmp.path(), options).unwrap();
    let state = dir.open_raft_group().unwrap().state;

    let write = |changes: Changes| state.write(changes, &AppliedState::default()).unwrap();
    let keys = |round: u64| round * ROUND..(round + 1) * ROUND;
    for round in 0..=ROUNDS {
        write(keys(round).map(put).collect());
    }

    for round in 0..ROUNDS {
        write(keys(round).map(delete).collect());
        // This view fails if it has to skip a thousand tombstones.
        let view = loop {
            match state.nonblocking_view() {
                Some(view) => break view,
                None => std::thread::yield_now(),
            }
        };
        let head = view.scan(TABLE, &[], KEY_UPPER_BOUND, 1).unwrap();
        assert_eq!(head[0].0, key((round + 1) * ROUND));
    }
}

#[test]
fn reading_first_queue_entry_stays_fast_after_many_removals() {
    for urgent in [false, true] {
        let tmp = temp_folder();
        let dir = sched_storage::DataDir::open(tmp.path()).unwrap();
        let group = dir.open_raft_group().unwrap();
        churn(&group.state, 20, urgent);
        let early = churn(&group.state, 200, urgent);
        let late = churn(&group.state, 2000, urgent) / 10;
        // Without gap tracking, later reads would skip a hundred thousand tombstones and take a
        // hundred times as long.
        assert!(
            late < early * 8 + Duration::from_millis(20),
            "urgent {urgent}: {early:?}, then {late:?}"
        );
    }
}
