//! Workers over HTTP, and the periodic jobs of applications, request by request.

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use sched_tests::http::Response;
use sched_tests::{Node, Plan, binaries, eventually, scenario};
use serde_json::{Value, json};
use std::cell::Cell;

/// A worker of the queue `q`, with two slots.
struct Poller {
    identity: Value,
    seq: Cell<u64>,
}

impl Poller {
    /// Its name is also its version of the application `shop`.
    fn new(name: &str) -> Self {
        let instance = format!("{:032x}", rand::random::<u128>());
        let labels = json!({"app": "shop", "app-version": name});
        let identity = json!({"worker": name, "instance": instance, "queues": ["q"], "slots": 2, "labels": labels});
        Self { identity, seq: Cell::new(0) }
    }

    async fn send(&self, node: &Node, fields: &Value) -> Result<Response> {
        let mut body = self.identity.clone();
        body["seq"] = self.seq.replace(self.seq.get() + 1).into();
        for (name, value) in fields.as_object().into_iter().flatten() {
            body[name] = value.clone();
        }
        node.http(("POST", "/v1/poll?wait=200ms"), &[], &body.to_string()).await
    }

    /// Repeats a request until a list of the answer has an item, and returns that.
    async fn wait_for(&self, node: &Node, list: &str, fields: Value) -> Result<Value> {
        eventually(list, EVENT_TIMEOUT, async || {
            let answer = self.send(node, &fields).await?.json()?;
            ensure!(!answer[list][0].is_null(), "{answer}");
            Ok(answer[list][0].clone())
        })
        .await
    }

    async fn take(&self, node: &Node) -> Result<Value> {
        self.wait_for(node, "start", json!({})).await
    }

    async fn report(&self, node: &Node, job: &Value, mut end: Value) -> Result<()> {
        end["attempt"] = job["attempt"].clone();
        ensure!(self.wait_for(node, "recorded", json!({"ended": [end]})).await? == job["attempt"]);
        Ok(())
    }
}

fn running(job: &Value) -> Value {
    json!({"running": [{"attempt": job["attempt"]}]})
}

#[test]
fn lost_answer_is_repeated_also_by_the_next_leader_and_a_repeated_result_counts_once() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let (worker, follower) = (Poller::new("w"), cluster.follower().await?);
        // A parser that is not exact changes the last digit.
        cluster.enqueue(&["--queue", "q", "--payload", "0.9238829120510785", "--delivery", "at-most-once"]).await?;
        let job = worker.take(&cluster.nodes[follower]).await?;
        ensure!(job["payload"] == 0.923_882_912_051_078_5 && job["stop_after_ms"].is_null(), "{job}");
        ensure!(cluster.json(&["get", "1:1"]).await?["state"] == "RUNNING", "it was not granted");
        ensure!(worker.take(&cluster.nodes[follower]).await? == job);
        cluster.kill_leader().await?;
        let node = &cluster.nodes[follower];
        ensure!(worker.take(node).await? == job);
        for result in [1, 2] {
            worker.report(node, &job, json!({"outcome": "finished", "result": result})).await?;
            let answer = worker.send(node, &json!({})).await?;
            ensure!(answer.json()?["start"] == json!([]) && answer.header("sched-leader").is_some(), "{answer:?}");
        }
        let run = cluster.json(&["get", "1:1"]).await?;
        ensure!(run["state"] == "FINISHED" && run["result"] == 1 && run["stale_reports"] == 0, "{run}");
        Ok(())
    });
}

#[test]
fn only_failures_use_tries_and_giving_up_ends_them() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let (worker, node) = (Poller::new("w"), &cluster.nodes[0]);
        cluster
            .enqueue(&[
                "--queue",
                "q",
                "--label",
                "job=add",
                "--tries",
                "9",
                "--retry-delay",
                "10ms",
                "--group",
                "single:1",
            ])
            .await?;
        for (end, try_number) in [
            (json!({"outcome": "refused"}), 1),
            (json!({"outcome": "stopped"}), 1),
            (json!({"outcome": "crashed"}), 1),
            (json!({"outcome": "snoozed", "delay": "1s"}), 1),
            (json!({"outcome": "failed", "result": {"page": 7}}), 1),
            (json!({"outcome": "failed", "retry": false, "reason": "no such order", "output": "last words"}), 2),
        ] {
            let job = worker.take(node).await?;
            ensure!(job["try_number"] == try_number && job["kill_after_ms"] == 8000, "{job}");
            ensure!((job["last_result"]["page"] == 7) == (try_number == 2), "{job}");
            worker.report(node, &job, end).await?;
        }
        let run = cluster.json(&["get", "1:1"]).await?;
        ensure!(run["state"] == "FAILED" && run["reason"] == "no such order", "{run}");
        ensure!(run["losses"] == 1, "{run}");
        ensure!(cluster.cli_ok(&["runs", "-o", "table"]).await?.contains("q/add"));
        ensure!(cluster.cli_ok(&["logs", "1:1"]).await?.contains("last words"));
        Ok(())
    });
}

#[test]
fn cancelled_and_foreign_attempts_are_stopped_and_forgotten_ones_start_again() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let (worker, node) = (Poller::new("w"), &cluster.nodes[0]);
        for has_arrived in [true, false] {
            let run = format!("{}:1", cluster.enqueue(&["--queue", "q"]).await?);
            let job = worker.take(node).await?;
            cluster.cli_ok(&["cancel", &run]).await?;
            let (held, outcome) = if has_arrived { (running(&job), "stopped") } else { (json!({}), "refused") };
            ensure!(worker.wait_for(node, "stop", held).await? == job["attempt"]);
            worker.report(node, &job, json!({"outcome": outcome})).await?;
            cluster.wait_for_state(&run, "TERMINATED", EVENT_TIMEOUT).await?;
        }
        cluster.enqueue(&["--queue", "q"]).await?;
        let job = worker.take(node).await?;
        let other = Poller::new("other");
        ensure!(other.wait_for(node, "stop", running(&job)).await? == job["attempt"]);
        other.report(node, &job, json!({"outcome": "finished"})).await?;
        other.send(node, &json!({"leave": true})).await?.json()?;
        worker.send(node, &running(&job)).await?.json()?;
        ensure!(worker.take(node).await?["run"] == job["run"]);
        Ok(())
    });
}

#[test]
fn at_most_once_run_reaches_a_worker_that_keeps_reopening_and_is_not_lost_when_that_leaves() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let (worker, node) = (Poller::new("w"), &cluster.nodes[0]);
        cluster.enqueue(&["--queue", "q", "--delivery", "at-most-once"]).await?;
        eventually("the run is offered", EVENT_TIMEOUT, async || {
            let answer = worker.send(node, &json!({"slots": 1 + worker.seq.get()})).await?.json()?;
            ensure!(answer["start"][0]["run"] == "1:1", "{answer}");
            Ok(())
        })
        .await?;
        worker.send(node, &json!({"leave": true})).await?.json()?;
        ensure!(Poller::new("w").take(node).await?["run"] == "1:1");
        Ok(())
    });
}

#[test]
fn poll_with_many_values_and_half_a_character_is_accepted() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut body = Poller::new("w").identity;
        let end = |task| json!({"attempt": format!("{task}:1@5.0"), "outcome": "finished", "result": vec![1; 8000], "output": "HALF"});
        (body["seq"], body["ended"]) = (1.into(), (1..40).map(end).collect());
        let body = body.to_string().replace("HALF", "\\ud83d");
        cluster.nodes[0].http(("POST", "/v1/poll"), &[], &body).await?.json().map(drop)
    });
}

#[test]
fn output_of_a_running_attempt_is_fetched_for_its_reader() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let (worker, node) = (Poller::new("w"), &cluster.nodes[0]);
        cluster.enqueue(&["--queue", "q"]).await?;
        let job = worker.take(node).await?;
        let work = async {
            worker.wait_for(node, "send_output", running(&job)).await?;
            let begun = json!({"running": [{"attempt": job["attempt"], "output": "one\n", "progress": 50}]});
            worker.wait_for(node, "send_output", begun).await?;
            let run = node.http(("GET", "/v1/runs/1:1"), &[], "").await?.json()?;
            ensure!(run["progress"]["percent"] == 50, "{run}");
            // Only the running attempt has had the first line.
            worker.report(node, &job, json!({"outcome": "finished", "output": "two\n", "output_size": 8})).await
        };
        let (output, ()) = tokio::try_join!(cluster.cli_ok(&["logs", "--follow", "1:1"]), work)?;
        ensure!(output.trim() == "one\ntwo", "{output:?}");
        Ok(())
    });
}

#[test]
fn wrong_polls_are_refused_with_their_field() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let (worker, node) = (Poller::new("w"), &cluster.nodes[0]);
        let held = json!({"attempt": "1:1@5.0"});
        for (fields, status, part) in [
            (json!({"instance": "abc"}), 422, "instance"),
            (json!({"worker": ""}), 422, "worker"),
            (json!({"queues": []}), 422, "queues"),
            (json!({"queues": ["@any"]}), 422, "reserved"),
            (json!({"slots": 10_001}), 422, "slots"),
            (json!({"slot": 1}), 422, "slots"),
            (json!({"ended": [["1:1@5.0", "finished", "", 7, true, null, 0, 0, "", 0]]}), 422, "found a list"),
            (json!({"running": [["1:1@5.0", 0, "", "", 0]]}), 422, "found a list"),
            (json!({"running": [{"attempt": "1:1"}]}), 422, "running[0].attempt"),
            (json!({"running": [held, held]}), 422, "once"),
            (json!({"running": [held], "leave": true}), 422, "leave"),
            (json!({"ended": [{"attempt": "1:1@5.0", "outcome": "done"}]}), 422, "ended[0].outcome"),
            (json!({"ended": [{"attempt": "1:1@5.0", "outcome": "snoozed"}]}), 422, "ended[0].delay"),
            (json!({"ended": [{"attempt": "1:1@5.0", "outcome": "failed", "error": ""}]}), 422, "error"),
        ] {
            let answer = worker.send(node, &fields).await?;
            ensure!(answer.status == status && answer.body.contains(part), "{fields}: {answer:?}");
        }
        ensure!(!cluster.json(&["workers"]).await?.to_string().contains("app-version"), "a session was opened");
        worker.send(node, &json!({})).await?.json()?;
        let (late, namesake, nothing) = (json!({"seq": 0}), Poller::new("w"), json!({}));
        let (late, namesake) = tokio::try_join!(worker.send(node, &late), namesake.send(node, &nothing))?;
        ensure!(late.status == 409 && namesake.status == 409, "{late:?} {namesake:?}");
        Ok(())
    });
}

fn periodic(name: &str, cron: &str) -> Value {
    json!({"name": name, "schedule": {"cron": cron}, "action": {"queue": "periodic"}})
}

async fn put_app(node: &Node, version: &str, tasks: &Value) -> Result<Response> {
    node.http(("PUT", &format!("/v1/apps/shop/tasks?version={version}")), &[], &tasks.to_string()).await
}

#[test]
fn periodic_jobs_change_once_all_workers_have_the_same_version() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let (old, new, node) = (Poller::new("old"), Poller::new("new"), &cluster.nodes[0]);
        cluster.enqueue(&["--name", "shop.by-hand", "--cron", "@yearly", "--sample", "ok"]).await?;
        let before = json!([periodic("shop.a", "@daily"), periodic("shop.b", "@daily"), periodic("shop.c", "@daily")]);
        let after = json!([periodic("shop.a", "@daily"), periodic("shop.b", "@weekly")]);
        for answer in try_join_all((0..20).map(|_| put_app(node, "old", &before))).await? {
            answer.json()?;
        }
        ensure!(cluster.count(&["list"]).await? == 4);
        old.send(node, &json!({})).await?.json()?;
        ensure!(put_app(node, "new", &after).await?.json()?["waiting_for"] == json!(["old"]));
        old.send(node, &json!({"leave": true})).await?.json()?;
        let applied = put_app(node, "new", &after).await?.json()?;
        ensure!(
            applied == json!({"created": [], "updated": ["shop.b"], "dequeued": ["shop.c"], "waiting_for": []}),
            "{applied}"
        );
        new.send(node, &json!({})).await?.json()?;
        ensure!(put_app(node, "old", &before).await?.json()?["waiting_for"] == json!(["new"]));
        let once = json!({"name": "shop.once", "action": {"queue": "q"}});
        for wrong in [once, periodic("other.x", "@daily"), periodic("shop.d", "@daily"), periodic("shop.e", "often")] {
            let answer = put_app(node, "new", &json!([periodic("shop.d", "@daily"), wrong])).await?;
            ensure!(answer.status == 422 && answer.body.contains("[1]."), "{answer:?}");
        }
        ensure!(put_app(node, "new", &json!([])).await?.json()?["dequeued"] == json!(["shop.a", "shop.b"]));
        Ok(())
    });
}

#[test]
fn book_prints_the_tested_shell_worker() -> Result<()> {
    let read = |path: &str| std::fs::read_to_string(binaries::repository().join(path));
    let script = read("examples/worker.sh")?;
    ensure!(script.lines().count() <= 30 && read("docs/reference/http-workers.md")?.contains(&script));
    Ok(())
}
