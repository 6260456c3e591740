//! Mutations of valid histories. Each must lead to one kind of violation, or make the history
//! inconclusive.

use rand::RngExt;
use rand::seq::IndexedRandom;
use sched_tests::checker::{
    Answer, Delivery, EvidenceKind, Plan, Process, RecordedCall, StoredRun, StoredTask,
    SubmittedTask, ViolationClass, last_heal_ms,
};

use crate::calls;
use crate::generate::{GeneratedHistory, GeneratedRun, queued_task};

/// Corrupts a history. Returns a description, or `None` if the mutation does not apply.
pub(crate) type Mutation = fn(&mut GeneratedHistory) -> Option<&'static str>;

/// Mutations by the violation that they cause.
pub(crate) const VIOLATING_MUTATIONS: &[(ViolationClass, &[Mutation])] = &[
    (
        ViolationClass::Missed,
        &[
            remove_required_run,
            start_run_late,
            fail_run_without_process,
            replace_run_with_ledger_line,
        ],
    ),
    (ViolationClass::Early, &[start_run_early]),
    (
        ViolationClass::Orphan,
        &[
            add_process_of_unknown_task,
            add_second_run_of_occurrence,
            add_process_of_refused_task,
            add_unknown_task,
            duplicate_task,
        ],
    ),
    (ViolationClass::Doubled, &[restart_at_most_once_run, start_token_twice]),
    (ViolationClass::UnflaggedOverlap, &[add_overlapping_attempt, clear_overlap_flag]),
    (ViolationClass::FalseSuccess, &[fail_processes_of_finished_run, set_unknown_success_token]),
    (
        ViolationClass::LostAcknowledgement,
        &[remove_accepted_task, undo_acknowledged_dequeue, remove_triggered_runs],
    ),
    (ViolationClass::Stuck, &[leave_run_pending, start_late_after_heal, restart_run_late]),
    (
        ViolationClass::ReplicasDiffer,
        &[change_result_on_one_replica, change_hash_on_one_replica, remove_run_from_one_replica],
    ),
    (ViolationClass::NotLinearizable, &[add_contradictory_calls]),
    (
        ViolationClass::NeedlessKill,
        &[
            kill_without_fault,
            kill_on_surviving_machine,
            kill_within_lease,
            move_death_to_other_machine,
        ],
    ),
];

/// Mutations that make a history inconclusive.
pub(crate) const INCONCLUSIVE_MUTATIONS: &[Mutation] = &[
    remove_evidence,
    change_evidence_kind,
    move_evidence_after_heal,
    remove_intended_fault,
    remove_heal,
    remove_replica,
    read_replica_too_soon,
];

impl GeneratedHistory {
    fn pick_run(
        &mut self,
        which: impl Fn(&GeneratedHistory, &GeneratedRun) -> bool,
    ) -> Option<GeneratedRun> {
        let facts: Vec<GeneratedRun> =
            self.facts.iter().filter(|fact| which(self, fact)).cloned().collect();
        facts.choose(&mut self.rng).cloned()
    }

    fn task(&self, fact: &GeneratedRun) -> &SubmittedTask {
        &self.history.tasks[fact.task]
    }

    fn process_indices(&self, fact: &GeneratedRun) -> Vec<usize> {
        let processes = self.history.processes.iter().enumerate();
        processes.filter(|(_, process)| process.run == fact.run).map(|(index, _)| index).collect()
    }

    /// Returns the run in the checked replica.
    fn stored_run(&self, fact: &GeneratedRun) -> Option<&StoredRun> {
        let runs = self.history.replicas[0].tasks.iter().flat_map(|task| &task.runs);
        runs.into_iter().find(|run| run.run == fact.run)
    }

    fn state(&self, fact: &GeneratedRun) -> &str {
        self.stored_run(fact).map_or("", |run| &run.state)
    }

    fn update_run_on_all_replicas(&mut self, fact: &GeneratedRun, change: impl Fn(&mut StoredRun)) {
        let tasks = self.history.replicas.iter_mut().flat_map(|replica| &mut replica.tasks);
        tasks.flat_map(|task| &mut task.runs).filter(|run| run.run == fact.run).for_each(change);
    }

    fn update_task_on_all_replicas(&mut self, key: &str, mut change: impl FnMut(&mut StoredTask)) {
        let tasks = self.history.replicas.iter_mut().flat_map(|replica| &mut replica.tasks);
        tasks.filter(|task| task.key == key).for_each(&mut change);
    }

    fn find_task_key(&self, which: impl Fn(&SubmittedTask) -> bool) -> Option<String> {
        let task = self.history.tasks.iter().find(|task| which(task))?;
        Some(task.key.clone())
    }

    fn remove_run(&mut self, fact: &GeneratedRun) {
        self.history.processes.retain(|process| process.run != fact.run);
        for task in self.history.replicas.iter_mut().flat_map(|replica| &mut replica.tasks) {
            task.runs.retain(|run| run.run != fact.run);
        }
    }
}

/// Returns whether the run has a due time from its task's plan, so that it cannot be confused with
/// another.
fn has_planned_due_time(made: &GeneratedHistory, fact: &GeneratedRun) -> bool {
    let due = made.stored_run(fact).map(|run| run.scheduled_at_ms);
    !made.stored_run(fact).is_some_and(|run| run.manual)
        && due.is_some_and(|due| due > made.task(fact).asked_at_ms)
}

fn remove_required_run(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| fact.must && made.stored_run(fact).is_some())?;
    made.remove_run(&fact);
    Some("never ran")
}

fn start_run_late(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        fact.must
            && fact.calm
            && has_planned_due_time(made, fact)
            && made.process_indices(fact).len() == 1
    })?;
    let index = made.process_indices(&fact)[0];
    let late = made.rng.random_range(2_310..20_000);
    let process = &mut made.history.processes[index];
    process.ended_at_ms = process.ended_at_ms.map(|ended| ended + late);
    process.started_at_ms += late;
    Some("began late")
}

fn fail_run_without_process(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| fact.must && !made.process_indices(fact).is_empty())?;
    made.history.processes.retain(|process| process.run != fact.run);
    made.update_run_on_all_replicas(&fact, |run| {
        run.state = "FAILED".to_owned();
        run.success_token = None;
    });
    Some("failed without a process")
}

fn replace_run_with_ledger_line(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        let task = made.task(fact);
        fact.must
            && !task.may_skip
            && matches!(task.plan, Plan::Every { .. })
            && !made.stored_run(fact).is_some_and(|run| run.manual)
    })?;
    let key = made.task(&fact).key.clone();
    made.remove_run(&fact);
    made.update_task_on_all_replicas(&key, |task| task.ledger.push((fact.due_ms, fact.due_ms)));
    Some("dropped, and the ledger says so")
}

fn start_run_early(made: &mut GeneratedHistory) -> Option<&'static str> {
    let started_at_ms = made.history.started_at_ms;
    let fact = made.pick_run(|made, fact| {
        let asked = made.task(fact).asked_at_ms;
        let manual = made.stored_run(fact).is_some_and(|run| run.manual);
        fact.due_ms - 2_000 > asked.max(started_at_ms)
            && !manual
            && made.process_indices(fact).len() == 1
    })?;
    let index = made.process_indices(&fact)[0];
    let early = made.rng.random_range(501..2_000);
    made.history.processes[index].started_at_ms = fact.due_ms - early;
    Some("began early")
}

fn random_process(made: &mut GeneratedHistory, key: &str, run: &str) -> Process {
    let from = made.history.started_at_ms;
    let to = made.history.ended_at_ms;
    let started_at_ms = made.rng.random_range(from..to - 1_000);
    Process {
        key: key.to_owned(),
        run: run.to_owned(),
        attempt: 1,
        token: format!("9{}.0", made.rng.random_range(1_000_000..2_000_000)),
        scheduled_at_ms: started_at_ms,
        started_at_ms,
        ended_at_ms: Some(started_at_ms + 100),
        exit_code: Some(0),
        worker: String::new(),
    }
}

fn add_process_of_unknown_task(made: &mut GeneratedHistory) -> Option<&'static str> {
    let process = random_process(made, "nobody", "900:1");
    made.history.processes.push(process);
    Some("a process of an unknown task")
}

fn add_second_run_of_occurrence(made: &mut GeneratedHistory) -> Option<&'static str> {
    let at_least_once =
        |task: &SubmittedTask| task.delivery == Delivery::AtLeastOnce && task.watched;
    let fact = made.pick_run(|made, fact| {
        fact.must && at_least_once(made.task(fact)) && !made.process_indices(fact).is_empty()
    })?;
    let index = made.process_indices(&fact)[0];
    let mut process = made.history.processes[index].clone();
    process.run = format!("{}:999", fact.run.split(':').next().unwrap_or_default());
    process.token = "999999.0".to_owned();
    // A second run for the same occurrence.
    made.history.processes.push(process);
    made.stored_run(&fact).is_some_and(|run| !run.manual).then_some("two runs of one occurrence")
}

fn add_process_of_refused_task(made: &mut GeneratedHistory) -> Option<&'static str> {
    let key = made.find_task_key(|task| matches!(task.answer, Answer::Refused { .. }))?;
    let process = random_process(made, &key, "901:1");
    made.history.processes.push(process);
    Some("a refused task ran")
}

fn add_unknown_task(made: &mut GeneratedHistory) -> Option<&'static str> {
    for replica in &mut made.history.replicas {
        replica.tasks.push(queued_task("nobody's".to_owned(), 902, Vec::new()));
    }
    Some("an unknown task")
}

fn duplicate_task(made: &mut GeneratedHistory) -> Option<&'static str> {
    let key = made.history.replicas[0].tasks.first()?.key.clone();
    for replica in &mut made.history.replicas {
        replica.tasks.push(queued_task(key.clone(), 903, Vec::new()));
    }
    Some("one submit made two tasks")
}

/// Returns a killed process of a task that was not dequeued, and its task.
fn find_killed_process(
    made: &GeneratedHistory,
    which: impl Fn(&Process, &SubmittedTask) -> bool,
) -> Option<(Process, usize)> {
    let processes = made.history.processes.iter();
    let mut killed =
        processes.filter(|process| process.exit_code.is_none() && process.ended_at_ms.is_some());
    killed.find_map(|process| {
        let fits = |task: &SubmittedTask| {
            task.key == process.key && task.dequeued.is_none() && which(process, task)
        };
        Some((process.clone(), made.history.tasks.iter().position(fits)?))
    })
}

fn is_in_a_fault(made: &GeneratedHistory, process: &Process, after_ms: i64) -> bool {
    let mut faults = made.history.faults.iter();
    faults.any(|fault| {
        Some(fault.applied_at_ms) <= process.ended_at_ms
            && fault.healed_at_ms.map(|healed| healed + after_ms) >= process.ended_at_ms
    })
}

fn kill_without_fault(made: &mut GeneratedHistory) -> Option<&'static str> {
    find_killed_process(made, |process, task| {
        task.delivery == Delivery::AtLeastOnce && !is_in_a_fault(made, process, 15_000)
    })?;
    made.history.deaths.clear();
    Some("killed without a fault")
}

fn kill_on_surviving_machine(made: &mut GeneratedHistory) -> Option<&'static str> {
    find_killed_process(made, |process, task| {
        task.delivery == Delivery::AtMostOnce && is_in_a_fault(made, process, 0)
    })?;
    made.history.deaths.clear();
    Some("an at-most-once process killed in a fault that its machine survived")
}

fn kill_within_lease(made: &mut GeneratedHistory) -> Option<&'static str> {
    let (process, task) = find_killed_process(made, |process, task| {
        task.delivery == Delivery::AtLeastOnce && is_in_a_fault(made, process, 0)
    })?;
    made.history.tasks[task].lease_ms = 300_000;
    made.history.deaths.retain(|death| death.worker != process.worker);
    Some("killed in a fault that was shorter than its lease")
}

fn move_death_to_other_machine(made: &mut GeneratedHistory) -> Option<&'static str> {
    let (process, _) = find_killed_process(made, |_, task| task.delivery == Delivery::AtMostOnce)?;
    let mut deaths = made.history.deaths.iter_mut();
    deaths.find(|death| death.worker == process.worker)?.worker = "another".to_owned();
    Some("killed when another machine died")
}

fn restart_at_most_once_run(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        made.task(fact).delivery == Delivery::AtMostOnce
            && made.task(fact).tries_max == 1
            && !made.process_indices(fact).is_empty()
    })?;
    let index = made.process_indices(&fact)[0];
    let mut again = made.history.processes[index].clone();
    let later = made.rng.random_range(0..20_000);
    again.started_at_ms = (again.started_at_ms + later).min(made.history.ended_at_ms);
    again.ended_at_ms = None;
    again.exit_code = None;
    again.attempt += 1;
    again.token = "999998.0".to_owned();
    made.history.processes.push(again);
    Some("an at-most-once run started again")
}

fn start_token_twice(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| !made.process_indices(fact).is_empty())?;
    let index = made.process_indices(&fact)[0];
    let again = made.history.processes[index].clone();
    made.history.processes.push(again);
    Some("a token started again")
}

/// Returns a process of the run that lasts long enough for another to overlap it.
fn find_long_process<'a>(made: &'a GeneratedHistory, fact: &GeneratedRun) -> Option<&'a Process> {
    let is_long = |process: &Process| {
        process.ended_at_ms.is_some_and(|ended| ended - process.started_at_ms > 200)
    };
    let mut processes = made.history.processes.iter();
    processes.find(|process| process.run == fact.run && is_long(process))
}

fn add_overlapping_attempt(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        let task = made.task(fact);
        let flagged = made.stored_run(fact).is_some_and(|run| run.stale_reports > 0);
        let long = find_long_process(made, fact).is_some();
        task.delivery == Delivery::AtLeastOnce && !flagged && long
    })?;
    let first = find_long_process(made, &fact)?.clone();
    let mut again = first.clone();
    again.started_at_ms = made.rng.random_range(first.started_at_ms..first.ended_at_ms? - 60);
    again.token = "999997.0".to_owned();
    again.attempt += 1;
    made.history.processes.push(again);
    Some("two attempts at once")
}

fn clear_overlap_flag(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact =
        made.pick_run(|made, fact| made.stored_run(fact).is_some_and(|run| run.stale_reports > 0))?;
    made.update_run_on_all_replicas(&fact, |run| run.stale_reports = 0);
    Some("the flag of an overlap is gone")
}

fn fail_processes_of_finished_run(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        made.state(fact) == "FINISHED" && !made.process_indices(fact).is_empty()
    })?;
    let code = [None, Some(1), Some(75)][made.rng.random_range(0..3)];
    for index in made.process_indices(&fact) {
        made.history.processes[index].exit_code = code;
    }
    Some("finished, and no process ended well")
}

fn set_unknown_success_token(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        made.state(fact) == "FINISHED" && !made.process_indices(fact).is_empty()
    })?;
    made.update_run_on_all_replicas(&fact, |run| run.success_token = Some("1.0".to_owned()));
    Some("finished by a token that never ran")
}

fn is_accepted(answer: &Answer) -> bool {
    matches!(answer, Answer::Accepted { .. })
}

fn remove_accepted_task(made: &mut GeneratedHistory) -> Option<&'static str> {
    let tasks: Vec<String> = made
        .history
        .tasks
        .iter()
        .filter(|task| is_accepted(&task.answer))
        .map(|task| task.key.clone())
        .collect();
    let key = tasks.choose(&mut made.rng)?.clone();
    let on_all = made.rng.random_bool(0.5);
    let count = made.history.replicas.len();
    let only = made.rng.random_range(0..count);
    for (index, replica) in made.history.replicas.iter_mut().enumerate() {
        if on_all || index == only {
            replica.tasks.retain(|task| task.key != key);
        }
    }
    Some("an accepted task is gone")
}

fn undo_acknowledged_dequeue(made: &mut GeneratedHistory) -> Option<&'static str> {
    let done =
        |task: &SubmittedTask| task.dequeued.as_ref().is_some_and(|call| is_accepted(&call.answer));
    let key = made.find_task_key(done)?;
    made.update_task_on_all_replicas(&key, |task| task.state = "QUEUED".to_owned());
    Some("an acknowledged dequeue had no effect")
}

fn remove_triggered_runs(made: &mut GeneratedHistory) -> Option<&'static str> {
    let acknowledged = |asked: &RecordedCall| is_accepted(&asked.answer);
    let key = made.find_task_key(|task| task.triggers.iter().any(acknowledged))?;
    made.update_task_on_all_replicas(&key, |task| task.runs.retain(|run| !run.manual));
    Some("an acknowledged trigger left no run")
}

fn leave_run_pending(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| fact.must && made.stored_run(fact).is_some())?;
    made.history.processes.retain(|process| process.run != fact.run);
    let state = ["PENDING", "ASSIGNED"][made.rng.random_range(0..2)];
    made.update_run_on_all_replicas(&fact, |run| {
        run.state = state.to_owned();
        run.success_token = None;
    });
    Some("pending for ever")
}

fn start_late_after_heal(made: &mut GeneratedHistory) -> Option<&'static str> {
    let last = last_heal_ms(&made.history.faults)?;
    let fact = made.pick_run(|made, fact| {
        let processes = made.process_indices(fact);
        fact.must
            && fact.healed_ms == Some(last)
            && has_planned_due_time(made, fact)
            && processes.len() == 1
    })?;
    let index = made.process_indices(&fact)[0];
    let process = &mut made.history.processes[index];
    process.started_at_ms = last + 15_001 + made.rng.random_range(0..5_000);
    process.ended_at_ms = Some(process.started_at_ms + 10);
    Some("began too late after the heal")
}

fn restart_run_late(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| {
        let calm = made.history.faults.is_empty();
        calm && made.task(fact).delivery == Delivery::AtLeastOnce
            && made.process_indices(fact).len() == 1
    })?;
    let delay = made.task(&fact).retry_delay_ms_max;
    let index = made.process_indices(&fact)[0];
    let mut again = made.history.processes[index].clone();
    let ended = made.history.processes[index].ended_at_ms?;
    made.history.processes[index].exit_code = None;
    again.started_at_ms = ended + delay + 15_001 + made.rng.random_range(0..1_000);
    again.ended_at_ms = Some(again.started_at_ms + 10);
    again.token = "999996.0".to_owned();
    made.update_run_on_all_replicas(&fact, |run| run.success_token = None);
    let within = again.started_at_ms + 10 < made.history.ended_at_ms;
    made.history.processes.push(again);
    within.then_some("ran again too late")
}

fn change_result_on_one_replica(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fact = made.pick_run(|made, fact| ["FINISHED", "FAILED"].contains(&made.state(fact)))?;
    let last = made.history.replicas.last_mut()?;
    let run =
        last.tasks.iter_mut().flat_map(|task| &mut task.runs).find(|run| run.run == fact.run)?;
    run.state = if run.state == "FAILED" { "FINISHED" } else { "FAILED" }.to_owned();
    Some("two ends of one run")
}

fn change_hash_on_one_replica(made: &mut GeneratedHistory) -> Option<&'static str> {
    let last = made.history.replicas.last_mut()?;
    last.applied?;
    last.state_hash = Some("123456".to_owned());
    Some("another hash at the same index")
}

fn remove_run_from_one_replica(made: &mut GeneratedHistory) -> Option<&'static str> {
    let ended = made.history.ended_at_ms;
    let fact = made
        .pick_run(|made, fact| fact.due_ms < ended - 20_000 && made.stored_run(fact).is_some())?;
    let last = made.history.replicas.last_mut()?;
    for task in &mut last.tasks {
        task.runs.retain(|run| run.run != fact.run);
    }
    Some("a run that one replica does not have")
}

fn add_contradictory_calls(made: &mut GeneratedHistory) -> Option<&'static str> {
    calls::add_contradiction(&mut made.rng, &mut made.history.operations)
}

fn remove_evidence(made: &mut GeneratedHistory) -> Option<&'static str> {
    made.history.faults.first_mut()?.evidence.clear();
    Some("no evidence")
}

fn change_evidence_kind(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fault = made.history.faults.last_mut()?;
    let other = if fault.kind.evidence_kinds().contains(&EvidenceKind::ClockOffset) {
        EvidenceKind::ProcessEnded
    } else {
        EvidenceKind::ClockOffset
    };
    fault.evidence[0].kind = other;
    Some("evidence of something else")
}

fn move_evidence_after_heal(made: &mut GeneratedHistory) -> Option<&'static str> {
    let fault = made.history.faults.first_mut()?;
    fault.evidence[0].at_ms = fault.healed_at_ms? + 1;
    Some("evidence after the heal")
}

fn remove_intended_fault(made: &mut GeneratedHistory) -> Option<&'static str> {
    let kind = made.history.faults.first()?.kind;
    made.history.faults.retain(|fault| fault.kind != kind);
    Some("not injected")
}

fn remove_heal(made: &mut GeneratedHistory) -> Option<&'static str> {
    made.history.faults.last_mut()?.healed_at_ms = None;
    Some("never healed")
}

fn remove_replica(made: &mut GeneratedHistory) -> Option<&'static str> {
    made.history.replicas.pop()?;
    Some("a replica was not read")
}

fn read_replica_too_soon(made: &mut GeneratedHistory) -> Option<&'static str> {
    let last = last_heal_ms(&made.history.faults)?;
    made.history.replicas.last_mut()?.read_at_ms = last + 14_999;
    Some("read too soon after the heal")
}
