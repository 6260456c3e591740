//! Quotas and disks that fill up while accepted work is under way.

use std::time::Duration;

use sched_core::access::account::Usage;
use sched_core::tables::DiskLevel;
use sched_proto::v1;
use sched_proto::v1::write_step_request::Action;
use tokio::time::sleep;

use crate::application::Application;
use crate::jobs::new_call;
use crate::scenario::{PATIENCE, Scenario, count_starts, immediate_task, run_scenario};
use crate::steps::STEPPED;

const MIB: u64 = 1 << 20;

impl Scenario {
    async fn usage(&self) -> Usage {
        let disks = self.meta().await.disks;
        Usage::read(&self.view().await, "default", disks).expect("the tables are readable")
    }

    /// Gives all disks this size, and waits until the default quota follows.
    async fn resize_disks(&self, size_bytes: u64) {
        let old_quota = self.meta().await.disks.default_quota;
        for host in &self.hosts {
            host.disk.set_size(size_bytes);
        }

        let has_changed = async || self.meta().await.disks.default_quota != old_quota;
        self.wait_until("the default quota follows the disks", PATIENCE, has_changed).await;

        // The quota follows the leader's disk. No real disk shrinks at once, so also give the
        // followers the time to measure theirs, and the leader the time to ask them.
        sleep(Duration::from_secs(6)).await;
    }

    /// Starts calls that store about `mib` MiB of steps each, and then sleep.
    async fn start_flood(&self, calls: usize, mib: usize, sleep: Duration) {
        self.publish_jobs().await;
        self.require(self.enqueue(vec![new_call(STEPPED); calls]).await, "the calls are accepted");

        let value = format!("{:?}", "x".repeat(64_000));
        let mut steps = vec![Action::ValueJson(value); 16 * mib];
        steps.push(Action::SleepMs(sleep.as_millis() as u64));
        for name in ["p1", "p2"] {
            Application::start(name, steps.clone());
        }
    }
}

#[test]
fn gathering_calls_finish_although_they_have_filled_the_quota() {
    run_scenario(1, async |cluster| {
        cluster.publish_jobs().await;
        let mut access = cluster.access_client(&*cluster.leader().await);
        let rules = v1::NamespaceRules { backlog_bytes_max: Some(24_000), ..Default::default() };
        let request = v1::SetNamespaceRequest {
            request: cluster.request_key(),
            name: "default".to_owned(),
            rules: Some(rules),
            generation: None,
        };
        access.set_namespace(request).await.expect("the rules are valid");

        let mut accepted = 0;
        while cluster.enqueue(vec![new_call(STEPPED)]).await {
            accepted += 1;
        }
        cluster.require(accepted > 4, "the quota takes some calls");

        let calls = vec![new_call("plain"); 3];
        for name in ["p1", "p2"] {
            Application::start(
                name,
                vec![Action::Gather(v1::NewSubtasks { calls: calls.clone() })],
            );
        }
        cluster.wait_until_all_finished(PATIENCE).await;
    });
}

#[test]
fn flood_of_steps_stops_at_its_quota_and_finishes_once_there_is_room() {
    run_scenario(1, async |cluster| {
        let worker = cluster.start_worker("w1");
        cluster.resize_disks(40 * MIB).await;
        cluster.start_flood(21, 2, Duration::from_secs(60)).await;

        let is_held_up = async || {
            cluster.usage().await.account.waiting_runs > 0 && cluster.meta().await.running == 0
        };
        cluster.wait_until("runs wait for room without a slot", PATIENCE, is_held_up).await;
        cluster.wait_for_problem("cluster:quota:default").await;

        let other = v1::TaskSpec { namespace: "other".to_owned(), ..immediate_task("other") };
        let task = cluster.submit(other).await;
        let has_started = async || count_starts(&worker, task) == 1;
        cluster.wait_until("another namespace's task starts", PATIENCE, has_started).await;

        cluster.resize_disks(1024 * MIB).await;
        cluster.wait_until_all_finished(2 * PATIENCE).await;
    });
}

#[test]
fn flood_of_steps_spares_the_reserve_of_disks_that_are_smaller_than_its_margins() {
    run_scenario(1, async |cluster| {
        cluster.resize_disks(10 * MIB).await;
        cluster.start_flood(6, 2, Duration::from_secs(60)).await;

        let all_wait = async || cluster.meta().await.delayed == 6;
        cluster.wait_until("all runs wait without a slot", PATIENCE, all_wait).await;
        sleep(Duration::from_secs(20)).await;
        cluster.require(cluster.hosts.iter().all(|host| host.replica().is_some()), "all nodes run");

        cluster.resize_disks(1024 * MIB).await;
        cluster.wait_until_all_finished(PATIENCE).await;
    });
}

#[test]
fn history_is_deleted_early_only_if_a_majority_is_short_of_space() {
    run_scenario(1, async |cluster| {
        // The share of history is 1 MiB.
        cluster.resize_disks(16 * MIB).await;
        cluster.start_flood(2, 1, Duration::ZERO).await;
        cluster.wait_until_all_finished(PATIENCE).await;

        let followers = cluster.others(&*cluster.leader().await);
        followers[0].disk.set_foreign_bytes(11 * MIB);
        cluster.wait_for_problem(&format!("cluster:disk:{}", followers[0].name)).await;
        sleep(Duration::from_secs(60)).await;
        let meta = cluster.meta().await;
        cluster.require(meta.finished == 2, "one low disk deletes no history");
        cluster.require(meta.disks.level == DiskLevel::Ample, "one low disk limits nothing");

        followers[1].disk.set_foreign_bytes(11 * MIB);
        let alarm = cluster.wait_for_problem("cluster:history:default").await;
        cluster.require(alarm.contains("were deleted"), "the alarm tells of the deletion");
        cluster.require(cluster.usage().await.excess_history_bytes() == 0, "the excess is gone");
    });
}

#[test]
fn alarm_about_a_low_disk_outlasts_its_node() {
    run_scenario(1, async |cluster| {
        cluster.resize_disks(16 * MIB).await;
        let follower = cluster.others(&*cluster.leader().await).remove(0);
        let alarm = format!("cluster:disk:{}", follower.name);

        follower.disk.set_foreign_bytes(15 * MIB);
        cluster.wait_for_problem(&alarm).await;

        follower.crash();
        cluster.wait_for_problem(&format!("cluster:down:{}", follower.name)).await;
        sleep(Duration::from_secs(120)).await;
        cluster.wait_for_problem(&alarm).await;
    });
}
