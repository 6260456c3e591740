//! More group keys than a rotation has seats, so that most lanes wait in its line.

use std::collections::BTreeSet;
use std::ops::Range;

use sched_core::command::AssignItem;
use sched_core::ids::TaskRef;
use sched_core::jobs::group_keys::GroupKeyChange;
use sched_core::jobs::lanes::{Rotation, SEATS};
use sched_core::jobs::{CallFilter, CallOptions, CallStage, NewCall, Release, SweepAction};
use sched_core::run::{Run, RunResult, Verdict};
use sched_core::tables::{Key, Table, keys, read_record};
use sched_core::task::{NextRun, TaskStatus};
use sched_core::{Command, RunId};

use super::{JOB, UNSET, World, is_on_worker, random_change, release, success};
use crate::seeds;

const KEY_COUNT: u64 = SEATS + 100;

/// The policies of the job. A seed selects one of these.
const POLICIES: [&[(&str, &str)]; 4] = [
    &[],
    &[("concurrency", "200"), ("group_key_concurrency", "1")],
    &[("group_key_rate", "1/s")],
    &[("group_key_ordered", "true")],
];

fn key_name(number: u64) -> String {
    format!("c{number:04}")
}

fn call_of(group_key: &str) -> NewCall {
    let options = CallOptions { group_key: Some(group_key.into()), ..CallOptions::default() };
    NewCall { job: "a".into(), options, ..NewCall::default() }
}

impl World {
    /// Returns a job whose keys all have `count` calls.
    fn with_crowd(seed: u64, policies: &[(&str, &str)], count: u64) -> Self {
        let mut world = Self::new(seed, policies);

        // The call that has created the job can start once the publication has reached it.
        world.tick();
        assert_eq!(world.serve(1), [""]);
        world.tick();

        let names = (0..count * KEY_COUNT).map(|number| key_name(number % KEY_COUNT));
        world.enqueue_calls(names.map(|name| call_of(&name)).collect());
        world
    }

    fn enqueue_calls(&mut self, calls: Vec<NewCall>) {
        self.apply(Command::Enqueue { namespace: "default".into(), calls, new_jobs: Vec::new() });
    }

    fn change_key(&mut self, group_key: &str, change: GroupKeyChange) {
        let task = TaskRef::Id(JOB);
        self.apply(Command::UpdateGroupKey { task, group_key: group_key.into(), change });
    }

    /// Enqueues one call each of the keys with these numbers.
    fn enqueue_keys(&mut self, numbers: Range<u64>) {
        self.enqueue_calls(numbers.map(|number| call_of(&key_name(number))).collect());
    }

    /// Starts the next `count` ready calls that the worker can run, with one command. Returns those
    /// that have started.
    fn start_calls(&mut self, count: usize) -> Vec<Run> {
        let ready = self.tables.dump(Table::Ready);
        let positions = ready.iter().map(|(key, _)| keys::Ready::decode(key).expect("ready key"));
        let suits_worker =
            |run: &RunId| self.calls[run].releases.iter().flatten().any(|id| *id == release("v1"));
        let runs: Vec<RunId> =
            positions.map(|position| position.run).filter(suits_worker).take(count).collect();

        self.assign(&runs)
    }

    /// Starts all ready calls of one key, and returns those that have started.
    fn start_calls_of(&mut self, group_key: &str) -> Vec<Run> {
        let ready = self.calls.values().filter(|call| call.state.is_ready());
        let of_key = ready.filter(|call| call.group_key() == group_key);
        let runs: Vec<RunId> = of_key.map(|call| call.id).collect();
        self.assign(&runs)
    }

    fn assign(&mut self, runs: &[RunId]) -> Vec<Run> {
        let session = self.session.expect("a session");
        let items = runs.iter().map(|run| AssignItem::new(*run, session)).collect();
        self.apply(Command::Assign { items });

        let calls = runs.iter().filter_map(|run| self.calls.get(run));
        calls.filter(|call| is_on_worker(call)).cloned().collect()
    }

    /// Starts and finishes the next `count` ready calls. Returns their group keys.
    fn serve(&mut self, count: usize) -> Vec<String> {
        let started = self.start_calls(count);
        self.end_running_calls(&Verdict::Success);
        started.iter().map(|call| call.group_key().to_owned()).collect()
    }

    fn end_running_calls(&mut self, verdict: &Verdict) {
        let mut commands = Vec::new();
        for call in self.calls.values() {
            if let Some((token, session)) = call.state.current_attempt_and_session() {
                let result = Box::new(RunResult { verdict: verdict.clone(), ..success(self.now) });
                let run = call.id;
                commands.push(Command::Complete { run, token, session, position: None, result });
            }
        }
        self.apply_all(commands);
    }

    fn status(&self) -> TaskStatus {
        read_record(&self.tables, &Key::Status(JOB)).expect("readable").expect("a job")
    }

    fn count_lanes_in_line(&self) -> u64 {
        let rotations = keys::Rotation::prefix().values(&self.tables, 100).expect("readable");
        rotations.iter().map(|rotation: &Rotation| rotation.in_line).sum()
    }

    fn resume_job(&mut self) {
        let generation = self.status().generation;
        let task = TaskRef::Id(JOB);
        self.apply(Command::Resume { task, generation, next: NextRun::Never, paused: None });
    }

    /// Does one of the things that change a line.
    fn disturb_crowd(&mut self) {
        // These keys meet often: some of the first with a seat, and of the first in the line.
        let group_key = key_name(self.rng.one_of([0, SEATS]) + self.rng.below(4));
        let task = TaskRef::Id(JOB);

        match self.rng.below(20) {
            // The priority 0 is the job's, so that key gets a second lane in the same rotation.
            0..4 => {
                let mut call = call_of(&group_key);
                call.options.priority = self.rng.one_of([None, Some(0), Some(5)]);
                self.enqueue_calls(vec![call; 2]);
            }
            4..7 => {
                let change = random_change(&mut self.rng);
                self.change_key(&group_key, change);
            }
            7 => {
                let stages = CallStage::WAITING.into();
                let filter =
                    CallFilter { stages, group_key: Some(group_key), ..Default::default() };
                self.apply(Command::ChangeCalls { task, action: SweepAction::Cancel, filter });
            }
            8 => {
                self.apply(Command::Pause { task, until: None, note: String::new() });
                self.tick();
                self.resume_job();
            }
            9..12 => self.tick(),
            12..15 => self.complete_one(),
            _ => {
                let count = self.rng.one_of([1, 3, 20]);
                let started = self.start_calls(count);
                self.check_concurrency_of_keys(&started);
            }
        }
    }

    /// Checks the limit that the job has for each key. No setting of a key raises it.
    fn check_concurrency_of_keys(&self, started: &[Run]) {
        let policy = self.policy.group_keys;
        let Some(limit) = policy.concurrency.or(policy.is_ordered.then_some(1)) else { return };

        for call in started {
            let running = self.calls.values().filter(|other| is_on_worker(other));
            let count = running.filter(|other| other.group_key() == call.group_key()).count();
            assert!(count <= limit as usize, "{} is one of {count}", call.id);
        }
    }

    fn unset_all_keys(&mut self) {
        for (key, _) in keys::GroupKey::prefix().scan(&self.tables, 1000).expect("readable") {
            let (_, group_key) = keys::GroupKey::decode(&key).expect("a group key");
            self.change_key(group_key, UNSET);
        }
    }

    fn drain_crowd(&mut self) {
        let mut idle_rounds = 0;
        while let Some(waiting) = self.calls.values().next() {
            assert!(idle_rounds < 10, "a call does not end: {waiting:?}");
            let before = self.calls.len();

            self.serve(SEATS as usize);
            if self.calls.len() < before {
                idle_rounds = 0;
            } else {
                idle_rounds += 1;
                self.now = self.now.plus_millis(1000);
                self.tick();
            }
        }
    }
}

#[test]
fn keys_beyond_the_seats_take_the_same_turns() {
    const ROUNDS: u64 = 3;
    const WEIGHT: u64 = 3;
    // No round ends with a batch.
    const BATCH: usize = 50;

    let mut world = World::with_crowd(1, &[], ROUNDS);
    world.enqueue_calls(vec![call_of("heavy"); (ROUNDS * WEIGHT) as usize]);
    let change = GroupKeyChange { weight: Some(Some(WEIGHT as u32)), ..Default::default() };
    world.change_key("heavy", change);

    let mut order = Vec::new();
    while !world.calls.is_empty() {
        let admitted = world.calls.values().filter(|call| call.state.is_ready());
        let seated: BTreeSet<_> = admitted.map(Run::group_key).collect();
        assert!(seated.len() as u64 <= SEATS, "{} keys have admitted calls", seated.len());

        order.extend(world.serve(BATCH));
    }

    let round_length = (KEY_COUNT + WEIGHT) as usize;
    assert_eq!(order.len(), ROUNDS as usize * round_length);

    for (round, starts) in order.chunks(round_length).enumerate() {
        let keys: BTreeSet<_> = starts.iter().collect();
        assert_eq!(keys.len() as u64, KEY_COUNT + 1, "each key starts in round {round}");

        // The last call of the heavy key in a round has the turn of the others. Its earlier calls
        // go first, as soon as a batch has freed a seat. In the first round, half of the seats have
        // calls of later rounds, and stay taken.
        let latest = if round == 0 { SEATS as usize / 2 + BATCH } else { BATCH + 1 };
        let heavy: Vec<_> = (0..round_length).filter(|at| starts[*at] == "heavy").collect();
        assert!(heavy[1] <= latest, "in round {round}, the heavy key starts at {heavy:?}");
    }
}

#[test]
fn replaced_call_does_not_send_its_lane_to_the_end_of_the_line() {
    let mut world = World::with_crowd(1, &[], 0);
    let mut debounced = call_of("ann");
    debounced.options.key = Some("sync".into());
    debounced.options.replaces = true;

    world.enqueue_calls(vec![call_of("first"), debounced.clone()]);
    world.enqueue_keys(0..KEY_COUNT);
    assert_eq!(world.serve(1), ["first"]);

    world.enqueue_calls(vec![debounced]);
    assert_eq!(world.serve(1), ["ann"]);
}

#[test]
fn new_key_waits_one_round_although_calls_of_later_rounds_have_started() {
    let mut world = World::with_crowd(1, &[], 0);
    world.enqueue_calls(vec![call_of("ann"); 200]);
    for _ in 0..3 {
        world.enqueue_keys(0..KEY_COUNT);
    }

    // This happens if more slots are free at once than calls of the present round are admitted.
    world.start_calls_of("ann");
    world.enqueue_calls(vec![call_of("new")]);

    // No call of the first round has started yet, and the new key has its turn in the next one.
    let order: Vec<_> = (0..6).flat_map(|_| world.serve(KEY_COUNT as usize / 3 + 1)).collect();
    assert!(order.contains(&"new".to_owned()), "it is not among {} starts", order.len());
}

#[test]
fn calls_that_wait_for_another_release_take_no_seat() {
    let mut world = World::with_crowd(1, &[], 0);
    let add = Some(Release { id: release("v2"), definition: 0, since: world.now });
    let task = TaskRef::Id(JOB);
    world.apply(Command::Publish { task, add, remove: Vec::new(), policy: None, retires: false });

    // Only v1 has a worker. It refuses the calls of twice as many keys as there are seats, which
    // then wait in the line.
    world.enqueue_keys(0..2 * SEATS);
    for _ in 0..2 {
        world.start_calls(SEATS as usize);
    }
    world.enqueue_keys(2 * SEATS..3 * SEATS);
    world.end_running_calls(&Verdict::Unfit { reason: "no".into() });
    world.now = world.now.plus_millis(1000);
    for _ in 0..5 {
        world.tick();
    }
    assert_eq!(world.count_lanes_in_line(), 2 * SEATS);

    // All seats become free at once, and no call that is admitted for them can start.
    world.enqueue_calls(vec![call_of("last")]);
    assert_eq!(world.serve(SEATS as usize).len() as u64, SEATS);
    assert_eq!(world.checker.findings(), Vec::<String>::new());

    world.tick();
    world.tick();
    assert_eq!(world.serve(1), ["last"]);
}

#[test]
fn rotations_share_the_seats_that_one_command_fills() {
    let mut world = World::with_crowd(1, &[], 0);
    for priority in [1, 2] {
        let mut calls: Vec<_> = (0..2 * SEATS).map(|number| call_of(&key_name(number))).collect();
        for call in &mut calls {
            call.options.priority = Some(priority);
        }
        world.enqueue_calls(calls);
    }

    world.apply(Command::Pause { task: TaskRef::Id(JOB), until: None, note: String::new() });
    for _ in 0..3 {
        world.tick();
    }
    world.resume_job();
    world.tick();
    world.tick();

    let admitted = world.status().job.expect("a job").count(&[CallStage::Admitted]);
    assert!((2..=SEATS).contains(&admitted), "one step has admitted {admitted} calls");
}

#[test]
fn crowd_is_served_to_the_end_whatever_disturbs_its_line() {
    for seed in seeds() {
        let policies = POLICIES[seed as usize % POLICIES.len()];
        println!("seed {seed} with {policies:?}");

        let mut world = World::with_crowd(seed, policies, 1);
        assert_eq!(world.count_lanes_in_line(), KEY_COUNT - SEATS);
        for _ in 0..40 {
            world.disturb_crowd();
        }

        world.unset_all_keys();
        world.drain_crowd();
        world.assert_nothing_is_left();
    }
}
