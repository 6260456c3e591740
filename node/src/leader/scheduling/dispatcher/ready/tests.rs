use std::cell::Cell;
use std::sync::Arc;

use sched_core::LeaderHint;
use sched_core::access::{AllowList, NamespaceRules};
use sched_core::command::{AccessChange, Command, CommandWithOrigin, Reply};
use sched_core::ids::{AttemptToken, SessionId, TaskRef};
use sched_core::jobs::{APP_LABEL, NAMESPACE_LABEL, Release, ReleaseId, VERSION_LABEL};
use sched_core::run::{RunResult, Verdict};
use sched_core::schedule::Schedule;
use sched_core::tables::{MemTables, Pair};
use sched_core::task::{DeliveryGuarantee, EncodedAction, NextRun, Policy, TaskSpec};

use super::*;
use crate::leader::workers::link::Link;
use crate::leader::workers::registry::{SessionParams, WorkerRegistry};
use crate::testing::{calls_command, session_open_command, submit_command};

/// Tables, workers and the index, without a log.
struct Leader {
    tables: MemTables,
    registry: WorkerRegistry,
    list: ReadyList,
    index: u64,
    reads: Cell<usize>,
}

struct CountingView<'a>(&'a MemTables, &'a Cell<usize>);

impl View for CountingView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        self.1.set(self.1.get() + 1);
        self.0.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.1.set(self.1.get() + 1);
        self.0.scan(table, from, to, limit)
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.1.set(self.1.get() + 1);
        self.0.scan_back(table, from, to, limit)
    }
}

const WORKER: SessionId = SessionId(AttemptToken { index: 1, position: 0 });

impl Leader {
    /// Returns a leader with one worker, which serves the queues `a` and `b`.
    fn new(slots: u32) -> Self {
        Self::with_prefetch(slots, 0)
    }

    fn with_prefetch(slots: u32, prefetch: u32) -> Self {
        Self::with_worker(slots, prefetch, BTreeMap::new())
    }

    fn with_worker(slots: u32, prefetch: u32, labels: BTreeMap<String, String>) -> Self {
        let registry = WorkerRegistry::load(&MemTables::new(), Arc::default()).unwrap();
        let opened = SessionParams {
            worker: "w".into(),
            journal: 1,
            labels,
            slots,
            prefetch,
            queues: ["a", "b"].map(str::to_owned).into(),
            namespaces: AllowList::ANY,
            draining: false,
            opened_at_position: WORKER.0,
            dedicated: false,
        };
        registry.attach_link(WORKER, opened, &Link::new().0, MemTables::new).unwrap();

        Self {
            tables: MemTables::new(),
            registry,
            list: ReadyList::default(),
            index: 1,
            reads: Cell::new(0),
        }
    }

    fn submit_with(&mut self, queue: &str, policy: Policy) {
        self.submit_in("default", queue, policy);
    }

    /// Submits a task for now. Ids count from 1.
    fn submit_in(&mut self, namespace: &str, queue: &str, policy: Policy) {
        let now = Timestamp::from_millis(self.index as i64);
        let action = EncodedAction { queue: Some(queue.to_owned()), ..EncodedAction::default() };
        let mut spec = TaskSpec::new(Schedule::Now, action);
        spec.namespace = namespace.to_owned();
        self.apply(submit_command(spec, policy, NextRun::At(now)));
    }

    fn apply(&mut self, command: Command) -> Reply {
        let now = Timestamp::from_millis(self.index as i64);
        let outcome = self
            .tables
            .apply(self.index, now, vec![CommandWithOrigin::from_leader(command)])
            .unwrap()
            .remove(0);
        self.index += 1;
        for effect in outcome.effects {
            if let LeaderHint::RunReady(place) = effect {
                self.list.add(place);
            }
        }
        outcome.reply.unwrap()
    }

    fn submit(&mut self, queue: &str, priority: i8) {
        let mut policy = Policy::default();
        policy.run.priority = priority;
        self.submit_with(queue, policy);
    }

    /// Plans rounds until no other is needed. Nothing is applied, as if all of them were in flight.
    fn plan(&mut self) -> Vec<PlannedAssignment> {
        let mut slots = self.registry.slots();
        let mut planned = Vec::new();
        loop {
            self.list.mark_parts_for_freed_slots(&mut slots);
            planned.extend(
                self.list
                    .plan_assignments(&CountingView(&self.tables, &self.reads), &mut slots)
                    .unwrap(),
            );
            if !self.list.needs_another_batch() {
                return planned;
            }
        }
    }

    fn plan_task_ids(&mut self) -> Vec<u64> {
        self.plan().iter().map(|planned| planned.item.run.task.0).collect()
    }

    fn free_slot(&self, task: u64) {
        self.registry.slots().release(WORKER, RunId::new(TaskId(task), 1), None);
    }
}

#[test]
fn runs_are_planned_by_priority_then_due_time_across_queues() {
    let mut leader = Leader::new(4);
    for (queue, priority) in [("a", 0), ("b", 0), ("c", 9), ("a", -1), ("a", 0), ("b", 5)] {
        leader.submit(queue, priority);
    }
    assert_eq!(leader.plan_task_ids(), [6, 1, 2, 5]);
    leader.submit("b", 0);
    assert_eq!(leader.plan_task_ids(), [0; 0], "no slot is free");
    leader.free_slot(6);
    assert_eq!(leader.plan_task_ids(), [7]);
    leader.free_slot(7);
    assert_eq!(leader.plan_task_ids(), [4]);
}

#[test]
fn old_turn_of_a_line_does_not_let_its_new_run_pass_older_runs() {
    let mut leader = Leader::new(1);
    leader.submit("a", 0);
    leader.submit("a", 0);
    assert_eq!(leader.plan_task_ids(), [1]);

    // A partition without a worker keeps the line in the same way.
    for line in leader.list.lines.values_mut() {
        line.partition_count += 1;
    }
    leader.free_slot(1);
    assert_eq!(leader.plan_task_ids(), [2]);

    leader.submit("b", 0);
    leader.submit("a", 0);
    assert_eq!(leader.plan_task_ids(), [0; 0], "no slot is free");
    leader.free_slot(2);
    assert_eq!(leader.plan_task_ids(), [3]);
}

#[test]
fn a_refused_run_is_planned_again_and_one_in_flight_is_not() {
    let mut leader = Leader::new(9);
    (0..3).for_each(|_| leader.submit("a", 0));
    let planned = leader.plan();
    leader.list.start_full_scan();
    assert_eq!(leader.plan_task_ids(), [0; 0]);
    leader.list.requeue(&planned[1]);
    assert_eq!(leader.plan_task_ids(), [2]);
}

#[test]
fn full_scan_finds_all_ready_runs_across_several_batches() {
    let runs = 2 * ITEMS_PER_COMMAND_MAX + 1;
    let mut leader = Leader::new(10_000);
    (0..runs).for_each(|_| leader.submit("a", 0));
    (0..3 * READS_PER_BATCH_MAX).for_each(|n| leader.submit(&format!("unserved-{n}"), 1));
    leader.list = ReadyList::default();
    leader.list.start_full_scan();
    assert_eq!(leader.plan_task_ids(), (1..=runs as u64).collect::<Vec<_>>());
}

#[test]
fn freed_slot_costs_one_read_despite_queues_without_workers() {
    let mut leader = Leader::new(1);
    (0..1000).for_each(|_| leader.submit("a", 0));
    (0..1000).for_each(|n| leader.submit(&format!("unserved-{n}"), 1));
    assert_eq!(leader.plan_task_ids(), [1]);
    leader.reads.set(0);
    for task in 1..1000 {
        leader.free_slot(task);
        assert_eq!(leader.plan_task_ids(), [task + 1]);
    }
    assert_eq!(leader.reads.get(), 999);
}

#[test]
fn prefetched_runs_do_not_starve_one_that_needs_a_slot() {
    let mut leader = Leader::with_prefetch(1, 2);
    (0..2).for_each(|_| leader.submit("a", 0));
    let prefetched: Vec<bool> = leader.plan().iter().map(|planned| planned.item.prefetch).collect();
    assert_eq!(prefetched, [false, true]);
    let delivery = Some(DeliveryGuarantee::AtMostOnce);
    leader.submit_with("b", Policy { delivery, ..Policy::default() });
    for _ in 0..2 {
        leader.submit("a", 0);
        assert_eq!(leader.plan_task_ids(), [0; 0]);
    }
    leader.free_slot(1);
    assert_eq!(leader.plan_task_ids(), [0; 0]);
    leader.free_slot(2);
    assert_eq!(leader.plan_task_ids(), [3, 4, 5]);
}

#[test]
fn a_run_that_moves_while_it_is_being_assigned_is_planned_again() {
    let mut leader = Leader::new(2);
    leader.submit("a", 0);
    let planned = leader.plan();

    let mut spec = state::task(&leader.tables, TaskId(1)).unwrap().unwrap().spec;
    spec.action.queue = Some("b".to_owned());
    leader.apply(Command::Update {
        task: TaskRef::Id(TaskId(1)),
        generation: state::read_task_status(&leader.tables, TaskId(1)).unwrap().unwrap().generation,
        spec: Box::new(spec),
        policy: Box::default(),
        next: None,
        due: None,
    });
    assert!(leader.list.has_changes());
    assert_eq!(leader.plan_task_ids(), [0; 0]);

    leader.free_slot(1);
    leader.list.requeue(&planned[0]);
    assert_eq!(leader.plan_task_ids(), [1]);
}

#[test]
fn freed_slot_goes_to_the_namespace_with_fewest_whatever_the_priorities() {
    let mut leader = Leader::new(4);
    (0..9).for_each(|_| leader.submit("a", 100));
    assert_eq!(leader.plan_task_ids(), [1, 2, 3, 4], "a namespace alone gets all slots");
    (0..9).for_each(|_| leader.submit_in("shop", "a", Policy::default()));
    for (ended, next) in [(1, 10), (2, 11), (3, 5), (10, 12)] {
        leader.free_slot(ended);
        assert_eq!(leader.plan_task_ids(), [next], "after {ended}");
    }
}

#[test]
fn namespaces_with_equally_many_slots_take_turns() {
    let mut leader = Leader::new(1);
    (0..3).for_each(|_| leader.submit("a", 100));
    assert_eq!(leader.plan_task_ids(), [1]);
    (0..3).for_each(|_| leader.submit_in("shop", "b", Policy::default()));
    for (ended, next) in [(1, 4), (4, 2), (2, 5)] {
        leader.free_slot(ended);
        assert_eq!(leader.plan_task_ids(), [next], "after {ended}");
    }
}

#[test]
fn inherited_limit_holds_for_each_namespace_and_frees_its_runs_one_by_one() {
    let mut leader = Leader::new(9);
    let rules = NamespaceRules { running_max: Some(1), ..NamespaceRules::default() };
    leader.apply(Command::Access(Box::new(AccessChange::SetNamespace {
        namespace: "default".into(),
        rules: Box::new(rules),
        generation: None,
    })));
    leader.registry.slots().load_limits(&leader.tables).unwrap();
    (0..3).for_each(|_| leader.submit_in("shop", "a", Policy::default()));
    assert_eq!(leader.plan_task_ids(), [1]);
    leader.submit("a", 0);
    assert_eq!(leader.plan_task_ids(), [4]);
    leader.free_slot(1);
    assert_eq!(leader.plan_task_ids(), [2]);
}

#[test]
fn queues_take_turns_for_a_single_slot_also_under_a_new_leader() {
    for is_new_leader in [false, true] {
        let mut leader = Leader::new(1);
        (0..9).for_each(|_| leader.submit("a", 0));
        (0..2).for_each(|_| leader.submit("b", 0));
        if is_new_leader {
            leader.list = ReadyList::default();
            leader.list.start_full_scan();
        }
        for next in [1, 10, 2, 11, 3, 4] {
            assert_eq!(leader.plan_task_ids(), [next]);
            leader.free_slot(next);
        }
    }
}

/// Returns the command that makes one call of the job `shop.send` for each group key.
fn keyed_calls_command(group_keys: &[&str]) -> Command {
    let mut command = calls_command("shop.send", &[], group_keys.len(), 1);
    let Command::Enqueue { calls, .. } = &mut command else { unreachable!() };

    for (call, group_key) in calls.iter_mut().zip(group_keys) {
        call.options.group_key = Some((*group_key).to_owned());
    }
    command
}

/// Returns a leader with the published job `shop.send`, and a stored session that may run it.
fn leader_with_job() -> (Leader, SessionId) {
    let pairs = [(NAMESPACE_LABEL, "default"), (APP_LABEL, "shop"), (VERSION_LABEL, "1")];
    let release_labels = BTreeMap::from(pairs.map(|(name, value)| (name.into(), value.into())));
    let mut leader = Leader::with_worker(9, 0, release_labels.clone());

    let Command::Enqueue { mut new_jobs, .. } = keyed_calls_command(&[]) else { unreachable!() };
    let (spec, policy) = new_jobs.remove(0);
    leader.apply(submit_command(spec, policy, NextRun::Never));

    let task = TaskRef::Id(TaskId(1));
    let id = ReleaseId::of_worker(&release_labels).unwrap();
    let add = Some(Release { id, definition: 0, since: Timestamp::EPOCH });
    leader.apply(Command::Publish { task, add, remove: Vec::new(), policy: None, retires: false });

    let mut open = session_open_command();
    let Command::SessionOpen { labels, queues, .. } = &mut open else { unreachable!() };
    *labels = release_labels;
    queues.insert("a".to_owned());
    let Reply::Session { id: session, .. } = leader.apply(open) else { unreachable!() };
    (leader, session)
}

#[test]
fn call_that_comes_back_waits_for_its_turn_although_it_was_due_first() {
    let (mut leader, session) = leader_with_job();
    leader.apply(keyed_calls_command(&["ann"]));

    let run = RunId::new(TaskId(1), 1);
    let items = vec![AssignItem::new(run, session)];
    let Reply::Assigned(tokens) = leader.apply(Command::Assign { items }) else { unreachable!() };

    // The first call returns behind these. It avoids its worker, and so has its own partition.
    leader.apply(keyed_calls_command(&["ann", "ann", "bob"]));
    let token = tokens[0].unwrap();
    let verdict = Verdict::Lost { reason: "killed".to_owned() };
    let result = Box::new(RunResult::new(verdict, Timestamp::EPOCH, Timestamp::EPOCH));
    leader.apply(Command::Complete { run, token, session, position: None, result });
    assert_eq!(leader.list.parts.len(), 2);

    let numbers: Vec<_> = leader.plan().iter().map(|planned| planned.item.run.number).collect();
    assert_eq!(numbers, [2, 4, 3, 1]);
}

#[test]
fn large_calls_are_not_prefetched() {
    let mut leader = Leader::new(1);
    for (number, bytes, expected) in [(1, 1000, true), (2, 100_000, false)] {
        leader.apply(calls_command("shop.send", &[], 1, bytes));
        assert_eq!(
            may_be_prefetched(&leader.tables, RunId::new(TaskId(1), number), &LastRead::default())
                .unwrap(),
            expected
        );
    }
}
