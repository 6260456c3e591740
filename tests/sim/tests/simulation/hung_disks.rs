//! Disks whose syncs never return, on machines that otherwise work.

use std::time::Duration;

use sched_core::command::{Command, CommandWithOrigin};
use sched_proto::v1;
use tokio::time::sleep;

use crate::scenario::{PATIENCE, count_starts, immediate_task, run_scenario};

/// The promised time from the hang of the leader's disk until another node leads.
const TAKE_OVER_TIME_MAX: Duration = Duration::from_secs(15);

#[test]
fn leader_with_a_hung_disk_is_replaced_and_named_in_an_alarm() {
    run_scenario(2, async |cluster| {
        let worker = cluster.start_worker("w1");
        let sick = cluster.leader().await;
        sleep(Duration::from_secs(3)).await;

        sick.disk.set_hung(true);
        let has_load = cluster.env.seed % 2 == 1;
        if has_load {
            cluster.submit(immediate_task("during the hang")).await;
        }
        let has_successor = async || cluster.others(&sick).iter().any(|host| host.is_leader());
        cluster.wait_until("another node leads", TAKE_OVER_TIME_MAX, has_successor).await;
        cluster.require(!sick.is_leader(), "the sick node has given up its duties");

        let task = cluster.submit(immediate_task("after the election")).await;
        let has_started = async || count_starts(&worker, task) == 1;
        cluster.wait_until("a task starts", Duration::from_secs(5), has_started).await;
        cluster.wait_for_problem(&format!("cluster:stalled:{}", sick.name)).await;

        // A client that asks the sick node must be sent on, and not be told of an outage.
        let mut client = cluster.client(&sick);
        let status = client.status(v1::StatusRequest {}).await;
        let is_true = status.ok().is_none_or(|status| status.get_ref().confirmed);
        cluster.require(is_true, "the sick node shows no outdated status");

        let check = client.check(v1::CheckRequest::default()).await;
        let findings = check.map(|check| check.into_inner().findings).unwrap_or_default();
        let blames_others = findings.iter().any(|finding| finding.area == "quorum");
        cluster.require(!blames_others, "the sick node reports no lack of a quorum");

        sick.disk.set_hung(false);
        cluster.wait_for_equal_replicas().await;
    });
}

#[test]
fn leader_is_replaced_although_a_follower_has_just_recovered_from_a_hang() {
    run_scenario(2, async |cluster| {
        let sick = cluster.leader().await;
        let follower = cluster.others(&sick).remove(0);
        sleep(Duration::from_secs(3)).await;

        follower.disk.set_hung(true);
        cluster.wait_for_problem(&format!("cluster:stalled:{}", follower.name)).await;
        follower.disk.set_hung(false);

        sick.disk.set_hung(true);
        let has_successor = async || cluster.others(&sick).iter().any(|host| host.is_leader());
        cluster.wait_until("another node leads", TAKE_OVER_TIME_MAX, has_successor).await;
        sick.disk.set_hung(false);
    });
}

#[test]
fn leader_stays_while_all_disks_are_equally_slow() {
    run_scenario(2, async |cluster| {
        let leader = cluster.leader().await.replica().expect("it runs");
        sleep(Duration::from_secs(3)).await;
        let term = leader.metrics().term;

        // The longer sync counts as a stall, but no other node would do better.
        let sync_ms = [1_000, 8_000][cluster.env.seed as usize % 2];
        for host in &cluster.hosts {
            host.disk.slow_down(sync_ms);
        }
        for _ in 0..12 {
            // A proposal that outlasts its timeout still reaches the disks.
            let beat = CommandWithOrigin::from_leader(Command::Beat);
            leader.propose_internal(vec![beat]).await;
        }

        cluster.require(leader.metrics().term == term, "there was no election");
    });
}

#[test]
fn runs_of_a_worker_with_a_hung_journal_go_to_another_worker() {
    run_scenario(1, async |cluster| {
        let sick = cluster.start_worker("sick");
        sleep(Duration::from_secs(5)).await;
        sick.actor.set_journal_hung(true);
        let task = cluster.submit(immediate_task("first")).await;
        sleep(Duration::from_secs(1)).await;

        let healthy = cluster.start_worker("healthy");
        let has_moved = async || count_starts(&healthy, task) == 1;
        cluster.wait_until("the run starts elsewhere", TAKE_OVER_TIME_MAX, has_moved).await;
        cluster.wait_for_problem("cluster:journal:sick").await;

        // The worker takes runs again once its disk works, but not the one that it gave back.
        sick.actor.set_journal_hung(false);
        healthy.actor.leave();
        let later_task = cluster.submit(immediate_task("second")).await;
        let has_recovered = async || count_starts(&sick, later_task) == 1;
        cluster.wait_until("the worker starts runs again", PATIENCE, has_recovered).await;
        cluster.require(count_starts(&sick, task) == 0, "the first run has started once");
    });
}

#[test]
fn hung_journal_is_noticed_while_the_worker_only_waits_for_a_run() {
    run_scenario(1, async |cluster| {
        let sick = cluster.start_worker("sick");
        let day_long = v1::SampleAction { duration_ms: 86_400_000, ..Default::default() };
        let action = Some(v1::Action { kind: Some(v1::action::Kind::Sample(day_long)) });
        cluster.submit(v1::TaskSpec { action, ..immediate_task("long") }).await;
        sleep(Duration::from_secs(5)).await;

        sick.actor.set_journal_hung(true);
        cluster.wait_for_problem("cluster:journal:sick").await;
    });
}
