//! Clocks that are all set back, as NTP does when their common server was fast, and two remaining
//! clocks that disagree.

use std::time::Duration;

use sched_core::alerts::problem::ProblemKind;
use sched_core::run::{Run, RunState, WaitReason};
use sched_core::tables::{Key, SchedulerMetadata, read_record};
use sched_proto::convert::from_wire;
use sched_proto::convert::worker::PROTOCOL_VERSION;
use sched_proto::v1::write_step_request::Action;
use sched_proto::v1::{self, new_call::Start, schedule::Form};
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::worker::{self as pb, PollRequest};
use sched_sim::{Port, client_address};
use tokio::time::sleep;

use crate::jobs::new_call;
use crate::scenario::{
    PATIENCE, Scenario, command_task, count_starts, immediate_task, run_scenario,
};

const PERIOD_MS: u64 = 120_000;
const DAY_MS: i64 = 86_400_000;

/// A difference between two clocks that is just too large for them to agree.
const SKEW_MS: i64 = 1000;

/// Time in which a leader is elected, and compares the clocks more than once.
const VERDICT_TIME: Duration = Duration::from_secs(20);

/// Sets the clocks of all nodes, and waits until the cluster's time has followed them.
async fn set_all_clocks(cluster: &Scenario, offset_ms: i64) {
    for host in &cluster.hosts {
        cluster.env.set_wall_offset(&host.name, offset_ms);
    }

    let has_followed = async || {
        let state_time = SchedulerMetadata::read(&cluster.view().await).expect("readable").now;
        let wall_ms = cluster.env.wall_ms(&cluster.hosts[0].name);
        (state_time.as_millis() - wall_ms).abs() < DAY_MS / 2
    };
    cluster.wait_until("the cluster's time follows the clocks", PATIENCE, has_followed).await;
}

#[test]
fn occurrence_that_has_a_run_gets_no_second_one_after_the_clocks_are_set_back() {
    run_scenario(2, async |cluster| {
        let worker = cluster.start_worker("w1");
        let first_due_ms = cluster.env.now_ms() + 10_000;
        let every = v1::EverySchedule { every_ms: PERIOD_MS, anchor_unix_ms: Some(first_due_ms) };
        let mut task = command_task("payment", Form::Every(every));
        task.policy = vec![v1::Param::new("delivery", "at-most-once")];
        let task = cluster.submit(task).await;

        let has_started = async || count_starts(&worker, task) == 1;
        cluster.wait_until("the first occurrence starts", PATIENCE, has_started).await;
        sleep(Duration::from_secs(1)).await;

        let step_ms = cluster.env.with_rng(|chance| chance.range(15_000, 40_000));
        for host in &cluster.hosts {
            cluster.env.set_wall_offset(&host.name, -step_ms.cast_signed());
        }
        sleep(Duration::from_millis(PERIOD_MS + step_ms + 10_000)).await;

        let starts = worker.actor.command_starts.lock();
        let times: Vec<i64> = starts.iter().map(|start| start.scheduled_at.as_millis()).collect();
        let expected = [first_due_ms, first_due_ms + PERIOD_MS.cast_signed()];
        cluster.require(times == expected, &format!("{times:?} are {expected:?}"));
    });
}

#[test]
fn delay_of_a_call_begins_again_after_the_clocks_are_set_back() {
    run_scenario(1, async |cluster| {
        set_all_clocks(cluster, DAY_MS).await;
        let call = v1::NewCall { start: Some(Start::DelayMs(60_000)), ..new_call("plain") };
        let request = v1::EnqueueRequest {
            request: cluster.request_key(),
            calls: vec![call],
            ..Default::default()
        };
        let reply = cluster.client(&*cluster.leader().await).enqueue(request).await.unwrap();
        let id = from_wire::run_id(reply.into_inner().runs.pop()).unwrap();

        set_all_clocks(cluster, 0).await;

        let is_due = async || {
            let run: Run = read_record(&cluster.view().await, &Key::Run(id)).unwrap().unwrap();
            !matches!(run.state, RunState::Pending(WaitReason::Delayed { .. }))
        };
        cluster.wait_until("the call is due", PATIENCE, is_due).await;
    });
}

#[test]
fn problem_of_starts_that_a_wrong_clock_has_passed_over_closes() {
    run_scenario(1, async |cluster| {
        let worker = cluster.start_worker("w1");
        let every = v1::EverySchedule { every_ms: 60_000, anchor_unix_ms: None };
        let task = cluster.submit(command_task("report", Form::Every(every))).await;
        set_all_clocks(cluster, DAY_MS).await;
        cluster.wait_for_problem(&format!("missed:{task}")).await;

        set_all_clocks(cluster, 0).await;
        let starts_before = count_starts(&worker, task);

        let has_recovered = async || {
            let problems = SchedulerMetadata::read(&cluster.view().await).unwrap().problems;
            let missed = problems[ProblemKind::Missed as usize];
            missed == 0 && count_starts(&worker, task) > starts_before
        };
        cluster.wait_until("the task runs, and has no problem", PATIENCE, has_recovered).await;
    });
}

#[test]
fn leader_with_a_confirmed_time_goes_on_when_the_only_other_clock_is_wrong() {
    run_scenario(1, async |cluster| {
        let worker = cluster.start_worker("w1");
        let every = v1::EverySchedule { every_ms: 5000, anchor_unix_ms: None };
        let task = cluster.submit(command_task("report", Form::Every(every))).await;

        let leader = cluster.leader().await;
        let followers = cluster.others(&leader);
        cluster.env.set_wall_offset(&followers[0].name, SKEW_MS);
        followers[1].crash();
        sleep(VERDICT_TIME).await;

        let starts_before = count_starts(&worker, task);
        let goes_on = async || count_starts(&worker, task) > starts_before;
        cluster.wait_until("the schedule goes on", PATIENCE, goes_on).await;

        let status = cluster.client(&leader).status(v1::StatusRequest {}).await.unwrap();
        let problems = status.into_inner().problems;
        let is_reported = problems.iter().any(|problem| problem.text.contains("clock of node"));
        cluster.require(is_reported, &format!("the wrong clock is among {problems:?}"));
    });
}

#[test]
fn sleep_gives_its_slot_back_and_gather_goes_on_under_a_leader_without_a_confirmed_time() {
    run_scenario(1, async |cluster| {
        let action = v1::WorkerAction { queue: "q".to_owned(), ..Default::default() };
        let action = Some(v1::Action { kind: Some(v1::action::Kind::Worker(action)) });
        cluster.submit(v1::TaskSpec { action, ..immediate_task("with steps") }).await;

        let old_leader = cluster.leader().await;
        cluster.env.set_wall_offset(&cluster.others(&old_leader)[0].name, SKEW_MS);
        old_leader.crash();
        sleep(VERDICT_TIME).await;

        let attempt = take_attempt(cluster, "q").await;
        let token = attempt.token.unwrap();
        let write_step = async |name: &str, action| {
            let request = v1::WriteStepRequest {
                run: attempt.run,
                token_index: token.index,
                token_position: token.position,
                name: name.to_owned(),
                action: Some(action),
                ..Default::default()
            };
            let reply = cluster.client(&*cluster.leader().await).write_step(request).await;
            cluster.require(reply.is_ok(), &format!("{name} is not refused: {reply:?}"));
            reply.unwrap().into_inner()
        };

        let reply = write_step("sleep", Action::SleepMs(60_000)).await;
        cluster.require(reply.must_suspend, "the attempt is told to give its slot back");

        let calls = vec![new_call("plain")];
        write_step("gather", Action::Gather(v1::NewSubtasks { calls })).await;
        let run = from_wire::run_id(attempt.run).unwrap();
        let run: Run = read_record(&cluster.view().await, &Key::Run(run)).unwrap().unwrap();
        let open_steps: Vec<String> = run.steps.unwrap_or_default().open.into_keys().collect();
        cluster.require(open_steps == ["gather"], &format!("{open_steps:?} is only the gather"));
    });
}

/// Polls as a new worker of `queue` until it gets an attempt.
async fn take_attempt(cluster: &Scenario, queue: &str) -> pb::Attempt {
    let hello = pb::Hello {
        protocol_version: PROTOCOL_VERSION,
        worker: "poller".to_owned(),
        journal_low: 1,
        slots: 1,
        queues: vec![queue.to_owned()],
        ..Default::default()
    };
    let port = Port::new("poller");

    let poll = async || {
        let leader = cluster.leader().await;
        let seq = cluster.env.now_ms().unsigned_abs();
        let request = PollRequest { hello: Some(hello.clone()), seq, ..Default::default() };
        let mut client = WorkerGatewayClient::new(port.channel(&client_address(leader.id)));
        client.poll(request).await.ok()?.into_inner().start.pop()?.attempt
    };
    cluster.wait_for("the worker gets an attempt", PATIENCE, poll).await
}
