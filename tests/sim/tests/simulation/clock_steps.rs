//! Clocks that are all set back, as NTP does when their common server was fast.

use std::time::Duration;

use sched_proto::v1::{self, schedule::Form};
use tokio::time::sleep;

use crate::scenario::{PATIENCE, command_task, count_starts, run_scenario};

const PERIOD_MS: u64 = 120_000;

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
