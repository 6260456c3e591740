//! Nodes that return from old copies of their disks, as virtual machines do from their snapshots.

use std::sync::Arc;
use std::time::Duration;

use sched_proto::v1::{self, schedule::Form};
use sched_sim::{DiskCopy, Host};
use tokio::time::sleep;

use crate::scenario::{
    PATIENCE, Scenario, command_task, count_starts, immediate_task, manual_task, run_scenario,
};

/// The orders in which three nodes can start.
const START_ORDERS: [[usize; 3]; 6] =
    [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

/// Time in which an idle cluster brings all disks up to date.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// Submits `count` tasks, and returns their descriptions.
async fn submit_batch(cluster: &Scenario, batch: &str, count: u64) -> Vec<String> {
    let mut descriptions = Vec::new();
    for number in 0..count {
        let description = format!("{batch} {number}");
        cluster.submit(manual_task(&description)).await;
        descriptions.push(description);
    }
    sleep(SETTLING_TIME).await;
    descriptions
}

fn roll_back(host: &Arc<Host>, copy: &DiskCopy) {
    host.crash();
    host.disk.restore(copy);
}

async fn has_all_tasks(cluster: &Scenario, expected: &[String]) -> bool {
    let stored = cluster.task_descriptions().await;
    expected.iter().all(|description| stored.contains(description))
}

#[test]
fn nodes_from_copies_of_different_ages_become_equal_and_tell_what_was_lost() {
    run_scenario(12, async |cluster| {
        let mut chance = cluster.env.fork_rng();
        let hosts = &cluster.hosts;

        // The first node has the oldest copy. The second is as old in half of the seeds.
        let oldest_tasks = submit_batch(cluster, "oldest", 3).await;
        let mut copies: Vec<DiskCopy> = hosts.iter().map(|host| host.disk.copy()).collect();
        let mut later_tasks = submit_batch(cluster, "later", chance.range(1, 30)).await;
        if cluster.env.seed % 12 >= 6 {
            copies[1] = hosts[1].disk.copy();
        }
        if chance.chance_permille(500) {
            let hand_over = cluster.leader().await.transfer_leadership(SETTLING_TIME);
            hand_over.expect("the leader runs").await;
        }
        later_tasks.extend(submit_batch(cluster, "latest", chance.range(2, 30)).await);
        copies[2] = hosts[2].disk.copy();

        cluster.env.allow_forks();
        for (host, copy) in hosts.iter().zip(&copies) {
            roll_back(host, copy);
        }

        // Two nodes go on for a while before the last one starts.
        let [first, second, last] = START_ORDERS[cluster.env.seed as usize % START_ORDERS.len()];
        hosts[first].start().await;
        hosts[second].start().await;
        let new_tasks = submit_batch(cluster, "new", chance.range(1, 70)).await;
        hosts[last].start().await;
        cluster.wait_for_equal_replicas().await;

        cluster.require(has_all_tasks(cluster, &oldest_tasks).await, "what all had is kept");
        cluster.require(has_all_tasks(cluster, &new_tasks).await, "what is new is kept");
        if last == 2 {
            cluster.wait_for_problem("cluster:lost").await;
        } else {
            cluster.require(has_all_tasks(cluster, &later_tasks).await, "the newest copy wins");
        }
    });
}

#[test]
fn followers_from_old_copies_lose_nothing_that_the_leader_still_has() {
    run_scenario(4, async |cluster| {
        let leader = cluster.leader().await;
        let followers = cluster.others(&leader);
        sleep(SETTLING_TIME).await;
        let copies: Vec<DiskCopy> = followers.iter().map(|host| host.disk.copy()).collect();

        // The second follower either misses the tasks, or forgets them as the first one does.
        let is_second_lagging = cluster.env.seed.is_multiple_of(2);
        if is_second_lagging {
            followers[1].crash();
        }
        let count = cluster.env.with_rng(|chance| chance.range(1, 70));
        let tasks = submit_batch(cluster, "acknowledged", count).await;

        cluster.env.allow_forks();
        roll_back(&followers[0], &copies[0]);
        roll_back(&followers[1], &copies[1]);
        sleep(Duration::from_millis(cluster.env.with_rng(|chance| chance.range(1, 5_000)))).await;
        followers[0].start().await;
        if !is_second_lagging {
            followers[1].start().await;
        }
        sleep(Duration::from_secs(10)).await;

        leader.crash();
        followers[1].start().await;
        cluster.require(has_all_tasks(cluster, &tasks).await, "no acknowledged task is lost");
        leader.start().await;
        cluster.wait_for_equal_replicas().await;
    });
}

#[test]
fn worker_that_remembers_a_later_state_keeps_ids_and_occurrences_from_being_used_twice() {
    run_scenario(2, async |cluster| {
        let worker = cluster.start_worker("w1");
        let in_ten_seconds = Form::In(v1::InSchedule { delay_ms: 10_000 });
        let mut payment = command_task("payment", in_ten_seconds);
        payment.policy = vec![v1::Param::new("delivery", "at-most-once")];
        let payment = cluster.submit(payment).await;
        sleep(SETTLING_TIME).await;
        let copies: Vec<DiskCopy> = cluster.hosts.iter().map(|host| host.disk.copy()).collect();

        let lost_task = cluster.submit(immediate_task("lost")).await;
        let has_paid = async || count_starts(&worker, payment) == 1;
        cluster.wait_until("the payment starts", PATIENCE, has_paid).await;
        sleep(Duration::from_secs(5)).await;

        cluster.env.allow_forks();
        for (host, copy) in cluster.hosts.iter().zip(&copies) {
            roll_back(host, copy);
        }
        let is_worker_restarted = cluster.env.seed % 2 == 1;
        if is_worker_restarted {
            worker.crash(true);
            sleep(SETTLING_TIME).await;
            worker.start();
        }
        for host in &cluster.hosts {
            host.start().await;
        }
        cluster.wait_for_problem("cluster:lost").await;

        let new_task = cluster.submit(immediate_task("new")).await;
        cluster.require(new_task > lost_task, "the id of the lost task is not used again");
        let has_started = async || count_starts(&worker, new_task) == 1;
        cluster.wait_until("the worker starts new runs", PATIENCE, has_started).await;
        cluster.require(count_starts(&worker, payment) == 1, "the payment has started once");
    });
}

#[test]
fn overdue_run_waits_for_the_worker_that_may_remember_its_start() {
    run_scenario(2, async |cluster| {
        let witness = cluster.start_worker("witness");
        let in_ten_seconds = Form::In(v1::InSchedule { delay_ms: 10_000 });
        let mut payment = command_task("payment", in_ten_seconds);
        payment.policy = vec![v1::Param::new("delivery", "at-most-once")];
        let payment = cluster.submit(payment).await;
        sleep(SETTLING_TIME).await;
        let copies: Vec<DiskCopy> = cluster.hosts.iter().map(|host| host.disk.copy()).collect();

        let has_paid = async || count_starts(&witness, payment) == 1;
        cluster.wait_until("the payment starts", PATIENCE, has_paid).await;
        sleep(Duration::from_secs(5)).await;

        cluster.env.allow_forks();
        witness.crash(true);
        for (host, copy) in cluster.hosts.iter().zip(&copies) {
            roll_back(host, copy);
        }
        for host in &cluster.hosts {
            host.start().await;
        }

        // A worker that remembers nothing is there first.
        let newcomer = cluster.start_worker("newcomer");
        cluster.submit(immediate_task("first")).await;
        sleep(Duration::from_secs(2)).await;
        witness.start();

        cluster.wait_for_problem("cluster:lost").await;
        cluster.require(count_starts(&newcomer, payment) == 0, "the payment has started once");
    });
}

#[test]
fn loss_reaches_beyond_what_the_witness_remembers_until_the_cluster_went_on() {
    run_scenario(2, async |cluster| {
        let witness = cluster.start_worker("witness");
        let in_twenty_seconds = Form::In(v1::InSchedule { delay_ms: 20_000 });
        let mut payment = command_task("payment", in_twenty_seconds);
        payment.policy = vec![v1::Param::new("delivery", "at-most-once")];
        let payment = cluster.submit(payment).await;
        sleep(SETTLING_TIME).await;
        let copies: Vec<DiskCopy> = cluster.hosts.iter().map(|host| host.disk.copy()).collect();

        let remembered = cluster.submit(immediate_task("remembered")).await;
        let has_started = async || count_starts(&witness, remembered) == 1;
        cluster.wait_until("the witness starts a run", PATIENCE, has_started).await;
        sleep(Duration::from_secs(5)).await;
        witness.crash(true);

        // The worker that pays never returns.
        let payer = cluster.start_worker("payer");
        let has_paid = async || count_starts(&payer, payment) == 1;
        cluster.wait_until("the payment starts", PATIENCE, has_paid).await;
        payer.crash(true);

        cluster.env.allow_forks();
        for (host, copy) in cluster.hosts.iter().zip(&copies) {
            roll_back(host, copy);
        }
        for host in &cluster.hosts {
            host.start().await;
        }
        witness.start();

        let alarm = cluster.wait_for_problem("cluster:lost").await;
        cluster.require(alarm.contains("changes from "), "the alarm says when the loss began");
        let later = cluster.submit(immediate_task("later")).await;
        let has_started = async || count_starts(&witness, later) == 1;
        cluster.wait_until("the witness starts new runs", PATIENCE, has_started).await;
        cluster.require(count_starts(&witness, payment) == 0, "the payment has started once");
    });
}
