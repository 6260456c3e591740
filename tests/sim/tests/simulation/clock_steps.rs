//! Clocks that are all set back, as NTP does when their common server was fast.

use std::time::Duration;

use sched_core::alerts::problem::ProblemKind;
use sched_core::run::{Run, RunState, WaitReason};
use sched_core::tables::{Key, SchedulerMetadata, read_record};
use sched_proto::convert::from_wire;
use sched_proto::v1::{self, new_call::Start, schedule::Form};
use tokio::time::sleep;

use crate::jobs::new_call;
use crate::scenario::{PATIENCE, Scenario, command_task, count_starts, run_scenario};

const PERIOD_MS: u64 = 120_000;
const DAY_MS: i64 = 86_400_000;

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
