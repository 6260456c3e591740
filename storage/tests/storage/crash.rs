//! Crash test with SIGKILL: no acknowledged operation is lost, and the data on disk is a consistent
//! earlier state.
//!
//! The test starts itself as a child process. The child runs a fixed sequence of operations from a
//! seed, keeps many of them in flight, and prints a line for each acknowledged one. The parent
//! kills it after some lines, opens the folder, and looks for the one point in the sequence, at or
//! after the last acknowledged operation, whose log matches the log on disk. The next child
//! continues from there.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sched_storage::{LogPosition, Manifest, RaftGroupStorage};

use crate::support::*;

/// Environment variable that passes the folder, the seed and the first operation to a child.
const CHILD_ENV_VAR: &str = "SCHED_STORAGE_CRASH_CHILD";
/// Number of operations after which a child ends if it is not killed.
const OPS_MAX: u64 = 100_000;

#[derive(Clone, Debug)]
enum Op {
    Append(Vec<(u64, Bytes)>),
    Vote(Bytes),
    Truncate(u64),
    /// Apply up to this entry, take a snapshot and purge up to the same entry.
    Purge(LogPosition),
    /// Apply up to this entry.
    Apply(u64),
    /// Replace the tables with the newest snapshot, as if a peer had sent it.
    Install,
}

/// The expected log after a number of operations, and the last entry that may be applied.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    ops: u64,
    entries: VecDeque<(u64, Bytes)>,
    next: u64,
    vote: Option<Bytes>,
    purged: Option<LogPosition>,
    applied: u64,
}

impl Model {
    /// Returns the next operation, which depends only on the seed and the position.
    fn next_op(&self, seed: u64) -> Op {
        let mut dice = StdRng::seed_from_u64(seed.wrapping_mul(1_000_003) ^ self.ops);
        let next = self.next.max(1);
        match dice.random_range(0..100) {
            0..60 => {
                let count = if dice.random_bool(0.1) { 200 } else { dice.random_range(1..8) };
                let text = |i: u64| {
                    Bytes::from(format!(
                        "{i} by {}: {}",
                        self.ops,
                        "y".repeat(self.ops as usize % 300)
                    ))
                };
                Op::Append((next..next + count).map(|i| (i, text(i))).collect())
            }
            60..70 => Op::Vote(Bytes::from(format!("vote {}", self.ops))),
            // Never truncate applied entries, as Raft never does.
            70..80 => {
                Op::Truncate((next - 1).saturating_sub(dice.random_range(0..20)).max(self.applied))
            }
            80..95 => Op::Apply((next - 1).min(self.applied + dice.random_range(0..200))),
            95..97 => Op::Install,
            _ => Op::Purge(position(self.applied)),
        }
    }

    fn apply(&mut self, op: Op) {
        self.ops += 1;
        match op {
            Op::Append(entries) => {
                self.next = entries.last().map_or(self.next, |(i, _)| i + 1);
                self.entries.extend(entries);
            }
            Op::Vote(vote) => self.vote = Some(vote),
            Op::Truncate(last) => {
                self.entries.retain(|(i, _)| *i <= last);
                self.next = self.next.min(last + 1);
            }
            Op::Apply(last) => self.applied = last.max(self.applied),
            Op::Purge(upto) if self.purged < Some(upto) && upto.index > 0 => {
                self.entries.retain(|(i, _)| *i > upto.index);
                self.purged = Some(upto);
                self.next = self.next.max(upto.index + 1);
            }
            Op::Purge(_) | Op::Install => {}
        }
    }

    fn has_same_log(&self, found: &Model) -> bool {
        self.entries == found.entries && self.vote == found.vote && self.purged == found.purged
    }
}

/// Reads the log on disk.
fn read_model(group: &RaftGroupStorage) -> Model {
    let entries: VecDeque<_> = group.log.read(0, u64::MAX, usize::MAX).unwrap().into();
    let vote = group.log.vote();
    let purged = group.log.last_purged_position();
    Model { entries, vote, purged, ..Model::default() }
}

/// Applies entries up to `last` to the tables, as the state machine would.
fn catch_up(group: &RaftGroupStorage, last: u64) {
    let from = group.state.applied_state().unwrap().index().unwrap_or(0);
    if from < last {
        apply(&group.state, from + 1..=last);
    }
}

/// Receives the newest snapshot under a different name and installs it.
fn install(group: &RaftGroupStorage, name: String) {
    let Some(reader) = group.snapshots.newest() else { return };
    let manifest = Manifest { id: name, ..reader.manifest().clone() };
    let mut writer = group.snapshots.begin_receive(manifest.clone()).unwrap();
    for file in &manifest.files {
        writer
            .write_chunk(&file.name, 0, &reader.read(&file.name, 0, usize::MAX).unwrap())
            .unwrap();
    }
    writer.finish().unwrap().install().unwrap();
}

fn acknowledge(op: u64) {
    let mut out = std::io::stdout().lock();
    // The parent may have exited already.
    let _ = writeln!(out, "ack {op}").and_then(|()| out.flush());
}

/// The child process. Does nothing unless started by [`run_child`].
#[test]
fn child() {
    let Ok(args) = std::env::var(CHILD_ENV_VAR) else { return };
    let mut args = args.split('|');
    let path = args.next().unwrap().to_owned();
    let [seed, ops] = [(); 2].map(|()| args.next().unwrap().parse::<u64>().unwrap());

    let mut model = Model::default();
    while model.ops < ops {
        model.apply(model.next_op(seed));
    }

    let (_dir, group) = open(Path::new(&path)).unwrap();
    // Apply again what was applied before the crash but is not in the tables.
    catch_up(&group, model.applied);

    while model.ops < OPS_MAX {
        let number = model.ops;
        let op = model.next_op(seed);
        match op.clone() {
            Op::Append(entries) => {
                let done = move |result: Result<(), _>| {
                    result.unwrap();
                    acknowledge(number);
                };
                group.log.append(entries, Box::new(done));
            }
            Op::Vote(vote) => {
                block_on(group.log.save_vote(vote)).unwrap();
                acknowledge(number);
            }
            Op::Truncate(last) => drop(group.log.truncate_after(Some(last))),
            Op::Apply(last) => {
                // Entries must be durable in the log before they are applied.
                block_on(group.log.truncate_after(Some(u64::MAX))).unwrap();
                catch_up(&group, last);
            }
            Op::Install => {
                install(&group, format!("installed-{number}-{}", std::process::id()));
                catch_up(&group, model.applied);
            }
            Op::Purge(upto) => {
                catch_up(&group, upto.index);
                if upto.index > 0 {
                    assert!(
                        group.snapshots.build().unwrap().manifest().applied.index()
                            >= Some(upto.index)
                    );
                    block_on(group.log.purge(upto)).unwrap();
                }
                acknowledge(number);
            }
        }

        model.apply(op);
    }
}

/// Runs a child, kills it after a number of acknowledgements, and returns the last acknowledged
/// operation.
fn run_child(path: &Path, seed: u64, ops: u64, acknowledgements: usize) -> Option<u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "crash::child", "--nocapture", "--test-threads=1"])
        .env(CHILD_ENV_VAR, format!("{}|{seed}|{ops}", path.display()))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let number = |line: std::io::Result<String>| {
        line.unwrap().split_once("ack ").map(|(_, n)| n.parse::<u64>().unwrap())
    };
    let mut last = lines.by_ref().filter_map(number).take(acknowledgements).last();
    // SIGKILL.
    child.kill().unwrap();
    last = last.max(lines.filter_map(number).last());
    let ended = child.wait().unwrap();
    // A child that exits by itself has failed; its output says why.
    assert_eq!(ended.code(), None, "the child was not killed: {ended}");
    last
}

// Tier: ci.
#[test]
fn no_acknowledged_operation_is_lost_after_sigkill() {
    let seed = choose_seed();
    let mut dice = StdRng::seed_from_u64(seed);
    let tmp = temp_folder();
    let mut model = Model::default();

    // `make prove` sets `PROVE` to run six times as many rounds.
    let rounds = if std::env::var_os("PROVE").is_some() { 30 } else { 5 };
    for round in 0..rounds {
        let acknowledgements = dice.random_range(1..400);
        let last = run_child(tmp.path(), seed, model.ops, acknowledgements);
        let (_dir, group) = open(tmp.path()).unwrap();
        let on_disk = read_model(&group);

        // Must match at or after the last acknowledged operation.
        while last.is_some_and(|last| model.ops <= last) {
            model.apply(model.next_op(seed));
        }

        let acknowledged = model.clone();
        while !model.has_same_log(&on_disk) {
            assert!(
                model.ops < acknowledged.ops + 5000,
                "round {round}: operation {last:?} was acknowledged, but the log on disk matches \
                 no later point: {:?}, {:?}",
                on_disk.entries.front().zip(on_disk.entries.back()),
                acknowledged.entries.front().zip(acknowledged.entries.back())
            );
            model.apply(model.next_op(seed));
        }

        let applied = group.state.applied_state().unwrap().index().unwrap_or(0);
        assert_eq!(
            dump(&group.state.view()),
            expected_tables(applied),
            "round {round}: tables match their log position"
        );
        assert!(
            applied >= model.purged.map_or(0, |p| p.index),
            "round {round}: the log begins after the end of the tables"
        );

        // Operations that do not change the log may have been ahead of the state on disk.
        catch_up(&group, model.applied.min(model.next.saturating_sub(1)));
    }

    assert!(model.ops > 30 * rounds, "only {} operations", model.ops);
}
