//! The turns and the limits of group keys, while leaders crash.
//!
//! The checks read the attempts that the cluster has recorded. Their times come from the log, so
//! they are in one order for all leaders.

use std::time::Duration;

use sched_core::run::{Run, RunState};
use sched_core::tables::keys;
use sched_proto::v1::{self, Param};
use tokio::time::sleep;

use crate::application::Application;
use crate::jobs::{new_call, publish_request};
use crate::scenario::{PATIENCE, Scenario, run_scenario};

const JOB: &str = "plain";
const WORKERS: [&str; 5] = ["p1", "p2", "p3", "p4", "p5"];

/// An attempt of a call.
struct Start {
    group_key: String,
    from_ms: i64,
    until_ms: i64,
}

impl Scenario {
    /// Publishes the jobs with these policies, and enqueues the calls of one key after those of
    /// the other.
    async fn enqueue_backlogs(&self, policies: &[(&str, &str)], backlogs: &[(&str, usize)]) {
        let mut request = publish_request();
        for task in &mut request.tasks {
            task.policy = policies.iter().map(|(name, value)| Param::new(*name, *value)).collect();
        }
        self.publish(request).await;

        for (group_key, count) in backlogs {
            let call = v1::NewCall { group_key: Some((*group_key).to_owned()), ..new_call(JOB) };
            self.require(self.enqueue(vec![call; *count]).await, "the calls are accepted");
        }
    }

    /// Lets workers finish all calls, and crashes the leader twice meanwhile. Returns the attempts
    /// in the order of their assignment.
    async fn work_through_crashes(&self, workers: &[&'static str]) -> Vec<Start> {
        for name in workers {
            Application::start(name, Vec::new());
        }

        for finished in [5, 20] {
            let has_progressed = async || self.meta().await.finished >= finished;
            self.wait_until("calls finish", PATIENCE, has_progressed).await;
            self.require(self.meta().await.finished < finished + 15, "calls are left");

            let leader = self.leader().await;
            leader.crash();
            sleep(Duration::from_secs(3)).await;
            leader.start().await;
        }

        let all_have_finished =
            async || self.read_calls().await.iter().all(|call| call.state == RunState::Finished);
        self.wait_until("all calls finish", 2 * PATIENCE, all_have_finished).await;
        self.wait_until_all_finished(PATIENCE).await;

        let mut attempts = Vec::new();
        for call in self.read_calls().await {
            for attempt in &call.attempts {
                // Only the end of the last attempt is recorded.
                let is_last = call.attempts.last() == Some(attempt);
                let ended_at = if is_last { call.times.ended_at } else { None };
                let start = Start {
                    group_key: call.group_key().to_owned(),
                    from_ms: attempt.assigned_at.as_millis(),
                    until_ms: ended_at.unwrap_or(attempt.assigned_at).as_millis(),
                };
                attempts.push((attempt.token, start));
            }
        }
        attempts.sort_by_key(|(token, _)| *token);
        attempts.into_iter().map(|(_, start)| start).collect()
    }

    async fn read_calls(&self) -> Vec<Run> {
        keys::Run::prefix().values(&self.view().await, usize::MAX).expect("the tables are readable")
    }
}

/// Returns the highest number of attempts at once.
fn most_at_once(starts: &[&Start]) -> usize {
    let count_at = |ms: i64| {
        starts.iter().filter(|start| (start.from_ms..start.until_ms).contains(&ms)).count()
    };
    starts.iter().map(|start| count_at(start.from_ms)).max().unwrap_or(0)
}

/// Returns the highest number of starts within a second.
fn most_in_a_second(starts: &[&Start]) -> usize {
    let count_from =
        |ms: i64| starts.iter().filter(|start| (ms..ms + 1000).contains(&start.from_ms)).count();
    starts.iter().map(|start| count_from(start.from_ms)).max().unwrap_or(0)
}

#[test]
fn keys_take_turns_through_changes_of_leader() {
    run_scenario(2, async |cluster| {
        cluster.enqueue_backlogs(&[], &[("ann", 40), ("bob", 15), ("eve", 15)]).await;
        let starts = cluster.work_through_crashes(&WORKERS[..1]).await;

        // A crash can cost a call its attempt, and so move its key ahead by one.
        let order: Vec<&str> = starts.iter().map(|start| start.group_key.as_str()).collect();
        for length in 1..=45 {
            let count = |key: &str| order[..length].iter().filter(|other| **other == key).count();
            let is_fair = ["bob", "eve"].iter().all(|key| count("ann").abs_diff(count(key)) <= 3);
            cluster.require(is_fair, &format!("the keys take turns in {order:?}"));
        }
    });
}

#[test]
fn limits_of_job_and_keys_hold_together_through_changes_of_leader() {
    let policies = [
        ("concurrency", "3"),
        ("rate", "5/s"),
        ("group_key_concurrency", "1"),
        ("group_key_rate", "2/s"),
    ];
    let backlogs = [("ann", 24), ("bob", 8), ("eve", 8), ("ida", 4), ("joe", 4)];

    run_scenario(2, async |cluster| {
        cluster.enqueue_backlogs(&policies, &backlogs).await;
        let starts = cluster.work_through_crashes(&WORKERS).await;

        let all: Vec<&Start> = starts.iter().collect();
        cluster.require(most_at_once(&all) == 3, "the job reaches its concurrency, and no more");
        cluster.require(most_in_a_second(&all) == 5, "the job reaches its rate, and no more");

        for (key, _) in backlogs {
            let own: Vec<&Start> = starts.iter().filter(|start| start.group_key == key).collect();
            cluster.require(most_at_once(&own) == 1, &format!("{key} runs one call at a time"));
            cluster.require(most_in_a_second(&own) <= 2, &format!("{key} keeps to its rate"));
        }
    });
}
