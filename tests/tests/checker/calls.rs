//! Generates linearizable histories of API calls, with overlapping calls and lost answers.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use sched_tests::checker::{ApiRequest, Operation, Reply};

/// Simple model of a task, as promised by the API.
#[derive(Clone, Debug)]
struct Task {
    id: u64,
    generation: u64,
    paused: Option<String>,
    at_ms: Option<i64>,
}

#[derive(Default)]
struct Register {
    task: Option<Task>,
    next_id: u64,
    remembered: BTreeMap<String, Reply>,
}

impl Register {
    fn answer(&mut self, call: &ApiRequest) -> Reply {
        let request = match call {
            ApiRequest::Get => None,
            ApiRequest::Submit { request, .. }
            | ApiRequest::Pause { request, .. }
            | ApiRequest::Resume { request }
            | ApiRequest::Dequeue { request }
            | ApiRequest::Move { request, .. } => Some(request.clone()),
        };
        if let Some(reply) = request.as_ref().and_then(|request| self.remembered.get(request)) {
            return reply.clone();
        }
        let reply = self.execute(call);
        if let (Some(request), Reply::Done { .. }) = (request, &reply) {
            self.remembered.insert(request, reply.clone());
        }
        reply
    }

    fn execute(&mut self, request: &ApiRequest) -> Reply {
        let Some(task) = &mut self.task else {
            if let ApiRequest::Submit { at_ms, .. } = request {
                self.next_id += 3;
                self.task =
                    Some(Task { id: self.next_id, generation: 1, paused: None, at_ms: *at_ms });
                return Reply::Done { id: self.next_id };
            }
            return Reply::NotFound;
        };
        let done = Reply::Done { id: task.id };
        match request {
            ApiRequest::Submit { .. } => return Reply::NameTaken { by: task.id },
            ApiRequest::Get => {
                return Reply::Found {
                    id: task.id,
                    generation: task.generation,
                    paused: task.paused.clone(),
                    at_ms: task.at_ms,
                };
            }
            ApiRequest::Pause { note, .. } => task.paused = Some(note.clone()),
            ApiRequest::Resume { .. } => {
                if task.paused.take().is_none() {
                    return Reply::WrongState;
                }
            }
            ApiRequest::Move { at_ms, generation, .. } => {
                if task.at_ms.is_none() {
                    return Reply::WrongState;
                }
                if generation.is_some_and(|wanted| wanted != task.generation) {
                    return Reply::Conflict { actual: task.generation };
                }
                task.at_ms = Some(*at_ms);
            }
            ApiRequest::Dequeue { .. } => {
                self.task = None;
                return done;
            }
        }
        task.generation += 1;
        done
    }
}

fn random_call(rng: &mut StdRng, request: String) -> ApiRequest {
    match rng.random_range(0..12) {
        0..3 => ApiRequest::Submit {
            request,
            at_ms: rng.random_bool(0.7).then(|| rng.random_range(1..1_000)),
        },
        3..6 => ApiRequest::Get,
        6 | 7 => ApiRequest::Pause { request, note: format!("note {}", rng.random_range(0..9)) },
        8 => ApiRequest::Resume { request },
        9 => ApiRequest::Dequeue { request },
        _ => ApiRequest::Move {
            request,
            at_ms: rng.random_range(1..1_000),
            generation: rng.random_bool(0.4).then(|| rng.random_range(1..4)),
        },
    }
}

/// Generates calls of several clients on several tasks. Each call takes effect at a time between
/// its start and its answer.
pub(crate) fn history(rng: &mut StdRng, started_us: i64) -> Vec<Operation> {
    let mut operations = Vec::new();
    for task in 0..rng.random_range(0..3) {
        operations.extend(generate_task_operations(rng, started_us, &format!("named-{task}")));
    }
    operations.shuffle(rng);
    operations
}

fn generate_task_operations(rng: &mut StdRng, started_us: i64, key: &str) -> Vec<Operation> {
    // Calls, with the time at which they take effect.
    let mut calls: Vec<(i64, Operation)> = Vec::new();
    let mut unknown = 0;
    for client in 0..rng.random_range(1..5) {
        let mut now = started_us + rng.random_range(0..1_000);
        for number in 0..rng.random_range(2..14) {
            let called_at_us = now;
            let answered = called_at_us + rng.random_range(100..5_000);
            // Sometimes repeat an earlier call with the same request key.
            let request = format!("{key}-{client}-{number}");
            let repeated: Vec<ApiRequest> = calls
                .iter()
                .map(|(_, op)| op.call.clone())
                .filter(|c| *c != ApiRequest::Get)
                .collect();
            let call = if rng.random_bool(0.1) && !repeated.is_empty() {
                repeated[rng.random_range(0..repeated.len())].clone()
            } else {
                random_call(rng, request)
            };
            let lost = unknown < 3 && rng.random_bool(0.1);
            unknown += u32::from(lost);
            // A call without an answer may take effect much later or never.
            let effect = match lost {
                true if rng.random_bool(0.5) => i64::MAX,
                true => called_at_us + rng.random_range(0..20_000),
                false => rng.random_range(called_at_us..=answered),
            };
            let reply =
                if !lost && rng.random_bool(0.05) { Reply::NotDone } else { Reply::Unknown };
            calls.push((
                effect,
                Operation {
                    key: key.to_owned(),
                    client,
                    called_at_us,
                    answered_at_us: (!lost).then_some(answered),
                    call,
                    reply,
                },
            ));
            now = answered + rng.random_range(1..2_000);
        }
    }
    calls.sort_by_key(|(effect, _)| *effect);
    let mut register = Register::default();
    for (effect, operation) in &mut calls {
        if *effect == i64::MAX || operation.reply == Reply::NotDone {
            continue;
        }
        let reply = register.answer(&operation.call);
        if operation.answered_at_us.is_some() {
            operation.reply = reply;
        }
    }
    calls.into_iter().map(|(_, operation)| operation).collect()
}

/// Makes the calls on one task contradict each other. Returns a description, or `None` if this is
/// not possible.
pub(crate) fn add_contradiction(
    rng: &mut StdRng,
    operations: &mut Vec<Operation>,
) -> Option<&'static str> {
    let last = operations.iter().filter_map(|op| op.answered_at_us).max()?;
    let fresh = |at: i64, call: ApiRequest, reply: Reply| Operation {
        key: "spoiled".to_owned(),
        client: 1,
        called_at_us: last + at,
        answered_at_us: Some(last + at + 50),
        call,
        reply,
    };
    let request = |n: u32| format!("spoiled-{n}");
    let submit = |n: u32| ApiRequest::Submit { request: request(n), at_ms: Some(7) };
    let shift = |n: u32| ApiRequest::Move { request: request(n), at_ms: 8, generation: Some(1) };
    let found = |generation: u64, at: i64| Reply::Found {
        id: 5,
        generation,
        paused: None,
        at_ms: Some(at),
    };
    let done = Reply::Done { id: 5 };
    let (more, what) = match rng.random_range(0..7) {
        0 => (
            vec![fresh(100, submit(1), done), fresh(200, ApiRequest::Get, Reply::NotFound)],
            "an acknowledged submit is not found",
        ),
        1 => (
            vec![
                fresh(100, submit(1), done.clone()),
                fresh(200, shift(2), done),
                fresh(300, ApiRequest::Get, found(1, 7)),
            ],
            "a read of what was",
        ),
        2 => (
            vec![
                fresh(100, submit(1), done.clone()),
                fresh(200, shift(2), done.clone()),
                fresh(300, shift(3), done),
            ],
            "two updates of one generation",
        ),
        3 => (
            vec![fresh(100, submit(1), done), fresh(200, submit(1), Reply::Done { id: 8 })],
            "a repeat is carried out again",
        ),
        4 => (
            vec![fresh(100, submit(1), done), fresh(200, submit(2), Reply::Done { id: 8 })],
            "one name for two tasks",
        ),
        5 => {
            let dequeue = ApiRequest::Dequeue { request: request(2) };
            let more = vec![
                fresh(100, submit(1), done.clone()),
                fresh(200, dequeue, done),
                fresh(300, ApiRequest::Get, found(2, 7)),
            ];
            (more, "found after its dequeue")
        }
        _ => {
            let reads: Vec<usize> = (0..operations.len())
                .filter(|index| matches!(operations[*index].reply, Reply::Found { .. }))
                .collect();
            let index = *reads.get(rng.random_range(0..reads.len().max(1)))?;
            if let Reply::Found { generation, .. } = &mut operations[index].reply {
                *generation += 1_000;
            }
            (Vec::new(), "a generation that never was")
        }
    };
    operations.extend(more);
    Some(what)
}
