//! Workers over HTTP, and the periodic jobs of applications, request by request.

use std::cell::Cell;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use sched_tests::http::Response;
use sched_tests::{Node, Plan, binaries, eventually, scenario};
use serde_json::{Value, json};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT};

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
        let identity = json!({
            "worker": name,
            "instance": instance,
            "queues": ["q"],
            "slots": 2,
            "labels": labels,
        });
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
        let worker = Poller::new("w");
        let follower = cluster.follower().await?;
        // A parser that is not exact changes the last digit.
        cluster
            .enqueue(&[
                "--queue",
                "q",
                "--payload",
                "0.9238829120510785",
                "--delivery",
                "at-most-once",
            ])
            .await?;
        let job = worker.take(&cluster.nodes[follower]).await?;
        ensure!(
            job["payload"] == 0.923_882_912_051_078_5 && job["stop_after_ms"].is_null(),
            "{job}"
        );
        ensure!(cluster.json(&["get", "1:1"]).await?["state"] == "RUNNING", "it was not granted");
        ensure!(worker.take(&cluster.nodes[follower]).await? == job);
        cluster.kill_leader().await?;
        let node = &cluster.nodes[follower];
        ensure!(worker.take(node).await? == job);
        for result in [1, 2] {
            worker.report(node, &job, json!({"outcome": "finished", "result": result})).await?;
            let answer = worker.send(node, &json!({})).await?;
            ensure!(
                answer.json()?["start"] == json!([]) && answer.header("sched-leader").is_some(),
                "{answer:?}"
            );
        }
        let run = cluster.json(&["get", "1:1"]).await?;
        ensure!(
            run["state"] == "FINISHED" && run["result"] == 1 && run["stale_reports"] == 0,
            "{run}"
        );
        Ok(())
    });
}

#[test]
fn only_failures_use_tries_and_giving_up_ends_them() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let worker = Poller::new("w");
        let node = &cluster.nodes[0];
        cluster
            .enqueue(&[
                "--queue",
                "q",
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
            (
                json!({
                    "outcome": "failed",
                    "retry": false,
                    "reason": "no such order",
                    "output": "last words",
                }),
                2,
            ),
        ] {
            let job = worker.take(node).await?;
            ensure!(job["try_number"] == try_number && job["kill_after_ms"] == 8000, "{job}");
            ensure!((job["last_result"]["page"] == 7) == (try_number == 2), "{job}");
            worker.report(node, &job, end).await?;
        }
        let run = cluster.json(&["get", "1:1"]).await?;
        ensure!(run["state"] == "FAILED" && run["reason"] == "no such order", "{run}");
        ensure!(run["losses"] == 1, "{run}");
        ensure!(cluster.cli_ok(&["logs", "1:1"]).await?.contains("last words"));
        Ok(())
    });
}

#[test]
fn cancelled_and_foreign_attempts_are_stopped_and_forgotten_ones_start_again() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let worker = Poller::new("w");
        let node = &cluster.nodes[0];
        for has_arrived in [true, false] {
            let run = format!("{}:1", cluster.enqueue(&["--queue", "q"]).await?);
            let job = worker.take(node).await?;
            cluster.cli_ok(&["cancel", &run]).await?;
            let (held, outcome) =
                if has_arrived { (running(&job), "stopped") } else { (json!({}), "refused") };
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
        let worker = Poller::new("w");
        let node = &cluster.nodes[0];
        cluster.enqueue(&["--queue", "q", "--delivery", "at-most-once"]).await?;
        eventually("the run is offered", EVENT_TIMEOUT, async || {
            let answer =
                worker.send(node, &json!({"slots": 1 + worker.seq.get()})).await?.json()?;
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
        let end = |task| {
            json!({
                "attempt": format!("{task}:1@5.0"),
                "outcome": "finished",
                "result": vec![1; 8000],
                "output": "HALF",
            })
        };
        body["seq"] = 1.into();
        body["ended"] = (1..40).map(end).collect();
        let body = body.to_string().replace("HALF", "\\ud83d");
        cluster.nodes[0].http(("POST", "/v1/poll"), &[], &body).await?.json().map(drop)
    });
}

#[test]
fn output_of_a_running_attempt_is_fetched_for_its_reader() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let worker = Poller::new("w");
        let node = &cluster.nodes[0];
        cluster.enqueue(&["--queue", "q"]).await?;
        let job = worker.take(node).await?;
        let work = async {
            worker.wait_for(node, "send_output", running(&job)).await?;
            let begun = json!({
                "running": [{"attempt": job["attempt"], "output": "one\n", "progress": 50}]
            });
            worker.wait_for(node, "send_output", begun).await?;
            let run = node.http(("GET", "/v1/runs/1:1"), &[], "").await?.json()?;
            ensure!(run["progress"]["percent"] == 50, "{run}");
            // Only the running attempt has had the first line.
            worker
                .report(
                    node,
                    &job,
                    json!({"outcome": "finished", "output": "two\n", "output_size": 8}),
                )
                .await
        };
        let (output, ()) = tokio::try_join!(cluster.cli_ok(&["logs", "--follow", "1:1"]), work)?;
        ensure!(output.trim() == "one\ntwo", "{output:?}");
        Ok(())
    });
}

#[test]
fn wrong_polls_are_refused_with_their_field() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let worker = Poller::new("w");
        let node = &cluster.nodes[0];
        let held = json!({"attempt": "1:1@5.0"});
        for (fields, status, part) in [
            (json!({"instance": "abc"}), 422, "instance"),
            (json!({"worker": ""}), 422, "worker"),
            (json!({"queues": []}), 422, "queues"),
            (json!({"queues": ["@any"]}), 422, "reserved"),
            (json!({"slots": 10_001}), 422, "slots"),
            (json!({"slot": 1}), 422, "slots"),
            (
                json!({"ended": [["1:1@5.0", "finished", "", 7, true, null, 0, 0, "", 0]]}),
                422,
                "found a list",
            ),
            (json!({"running": [["1:1@5.0", 0, "", "", 0]]}), 422, "found a list"),
            (json!({"running": [{"attempt": "1:1"}]}), 422, "running[0].attempt"),
            (json!({"running": [held, held]}), 422, "once"),
            (json!({"running": [held], "leave": true}), 422, "leave"),
            (
                json!({"ended": [{"attempt": "1:1@5.0", "outcome": "done"}]}),
                422,
                "ended[0].outcome",
            ),
            (
                json!({"ended": [{"attempt": "1:1@5.0", "outcome": "snoozed"}]}),
                422,
                "ended[0].delay",
            ),
            (
                json!({"ended": [{"attempt": "1:1@5.0", "outcome": "failed", "error": ""}]}),
                422,
                "error",
            ),
        ] {
            let answer = worker.send(node, &fields).await?;
            ensure!(answer.status == status && answer.body.contains(part), "{fields}: {answer:?}");
        }
        ensure!(
            !cluster.json(&["workers"]).await?.to_string().contains("app-version"),
            "a session was opened"
        );
        worker.send(node, &json!({})).await?.json()?;
        let late = json!({"seq": 0});
        let namesake = Poller::new("w");
        let nothing = json!({});
        let (late, namesake) =
            tokio::try_join!(worker.send(node, &late), namesake.send(node, &nothing))?;
        ensure!(late.status == 409 && namesake.status == 409, "{late:?} {namesake:?}");
        Ok(())
    });
}

fn periodic(name: &str, cron: &str) -> Value {
    json!({"name": name, "schedule": {"cron": cron}, "action": {"queue": "periodic"}})
}

async fn put_app(node: &Node, version: &str, tasks: &Value) -> Result<Response> {
    node.http(("PUT", &format!("/v1/apps/shop/tasks?version={version}")), &[], &tasks.to_string())
        .await
}

/// Opens the session of a worker of the application `shop`. The worker is named after its version.
async fn connect_release(node: &Node, version: &str, queue: &str) -> Result<Poller> {
    let mut worker = Poller::new(version);
    worker.identity["labels"] =
        json!({"app": "shop", "app-namespace": "default", "app-version": version});
    worker.identity["queues"] = json!([queue]);
    worker.send(node, &json!({})).await?.json()?;
    Ok(worker)
}

async fn post_json(node: &Node, path: &str, body: &str) -> Result<Value> {
    node.http(("POST", path), &[], body).await?.json()
}

#[test]
fn job_changes_once_all_workers_that_know_it_agree() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        cluster.enqueue(&["--name", "shop.by-hand", "--cron", "@yearly", "--sample", "ok"]).await?;
        let before = json!([
            periodic("shop.a", "@daily"),
            periodic("shop.b", "@daily"),
            periodic("shop.c", "@daily")
        ]);
        let after = json!([
            periodic("shop.a", "@daily"),
            periodic("shop.b", "@weekly"),
            periodic("shop.n", "@daily")
        ]);
        for answer in try_join_all((0..20).map(|_| put_app(node, "old", &before))).await? {
            answer.json()?;
        }
        ensure!(cluster.count(&["list"]).await? == 4);
        connect_release(node, "images", "images").await?;
        ensure!(
            put_app(node, "images", &json!([])).await?.json()?["dequeued"] == json!([]),
            "it serves another queue"
        );

        let expect = async |changes: Value| {
            let mut applied = put_app(node, "new", &after).await?.json()?;
            applied
                .as_object_mut()
                .into_iter()
                .for_each(|lists| lists.retain(|_, list| *list != json!([])));
            ensure!(applied == changes, "{applied}");
            Ok(())
        };
        let old = connect_release(node, "old", "periodic").await?;
        let new = connect_release(node, "new", "periodic").await?;
        expect(json!({"created": ["shop.n"], "waiting_for": ["old"], "unknown": ["shop.c"]}))
            .await?;
        old.send(node, &json!({"leave": true})).await?.json()?;
        let warning = "shop.c is no longer in the code, so its schedule was removed.";
        let id = cluster.json(&["get", "shop.c"]).await?["id"].clone();
        expect(json!({"updated": ["shop.b"], "warnings": [warning]})).await?;
        expect(json!({})).await?;
        let has_problem =
            async || anyhow::Ok(cluster.cli_ok(&["status"]).await?.contains("missed:shop.c"));
        ensure!(has_problem().await?, "the removal opens a problem");
        ensure!(put_app(node, "old", &before).await?.json()?["waiting_for"] == json!(["new"]));
        ensure!(!has_problem().await?, "the rollback closes the problem");
        let restored = cluster.json(&["get", "shop.c"]).await?;
        ensure!(restored["id"] == id && restored["next_run"].is_string(), "{restored}");
        let once = json!({"name": "shop.once", "action": {"queue": "q"}});
        for wrong in [
            once,
            periodic("other.x", "@daily"),
            periodic("shop.d", "@daily"),
            periodic("shop.e", "often"),
        ] {
            let answer =
                put_app(node, "new", &json!([periodic("shop.d", "@daily"), wrong])).await?;
            ensure!(answer.status == 422 && answer.body.contains("[1]."), "{answer:?}");
        }

        // A job that has left the code stays while it has a call, a pause or its problem, but its
        // schedule stops.
        new.send(node, &json!({"leave": true})).await?.json()?;
        post_json(node, "/v1/calls", r#"[{"job": "shop.a"}]"#).await?;
        post_json(node, "/v1/tasks/shop.b/pause", "{}").await?;
        connect_release(node, "empty", "periodic").await?;
        let applied = put_app(node, "empty", &json!([])).await?.json()?;
        ensure!(
            applied["dequeued"] == json!([]) && applied["unknown"] == json!(["shop.a"]),
            "{applied}"
        );
        ensure!(applied["warnings"][0] == warning.replace("shop.c", "shop.a"), "{applied}");
        let kept = newest_definition(node, "shop.a").await?;
        ensure!(kept["schedule"] == json!({"manual": true}), "{kept}");
        cluster.cli_ok(&["dismiss", "missed:shop.a", "missed:shop.b", "missed:shop.c"]).await?;
        ensure!(put_app(node, "empty", &json!([])).await?.json()?["dequeued"] == json!(["shop.c"]));
        let explained = cluster.cli_ok(&["explain", "shop.c"]).await?;
        ensure!(explained.contains("DEQUEUED") && explained.contains("deployment"), "{explained}");
        Ok(())
    });
}

#[test]
fn job_that_loses_its_schedule_has_a_problem_until_the_schedule_is_back_or_the_job_is_gone() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let hook = sched_tests::hook::Hook::start_as_default(cluster).await?;
        let scheduled = json!([periodic("shop.a", "@daily")]);
        let manual = json!([{
            "name": "shop.a",
            "schedule": {"manual": true},
            "action": {"queue": "periodic"},
        }]);
        let has_problem =
            async || anyhow::Ok(cluster.cli_ok(&["status"]).await?.contains("missed:shop.a"));
        for (version, tasks, expected) in
            [("1", &scheduled, false), ("2", &manual, true), ("1", &scheduled, false)]
        {
            put_app(node, version, tasks).await?.json()?;
            ensure!(has_problem().await? == expected, "version {version}");
            if expected {
                hook.wait_for_problem("opened missed:shop.a", crate::alerts::MESSAGE_TIMEOUT)
                    .await?;
            }
        }
        let closed = hook
            .wait_for_problem("closed missed:shop.a", crate::alerts::MESSAGE_TIMEOUT)
            .await?
            .body;
        ensure!(closed.to_string().contains("schedcli backfill 1 --from"), "{closed}");
        cluster
            .cli_ok(&[
                "backfill",
                "shop.a",
                "--from",
                "2026-01-01T00:00Z",
                "--to",
                "2026-01-02T12:00Z",
            ])
            .await?;
        ensure!(
            cluster.count(&["runs", "shop.a"]).await? > 0,
            "the gap can be filled after the rollback"
        );
        put_app(node, "2", &manual).await?.json()?;
        ensure!(has_problem().await?);
        cluster.cli_ok(&["dequeue", "shop.a", "--yes"]).await?;
        ensure!(!has_problem().await?, "a job that is gone has no problem");
        Ok(())
    });
}

#[test]
fn resume_retry_and_run_get_the_new_options_as_soon_as_the_old_worker_has_left() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let mut old = connect_release(node, "first", "periodic").await?;
        put_app(node, "first", &json!([periodic("shop.a", "@daily")])).await?.json()?;
        post_json(node, "/v1/tasks/shop.a/pause", "{}").await?;
        for (tries, version, verb) in
            [(7, "second", "resume"), (8, "third", "calls/retry"), (9, "fourth", "run")]
        {
            let new = connect_release(node, version, "periodic").await?;
            let mut job = periodic("shop.a", "@daily");
            job["policy"] = json!({"tries": tries});
            put_app(node, version, &json!([job])).await?.json()?;
            ensure!(newest_definition(node, "shop.a").await?["policy"]["tries"] != tries);
            std::mem::replace(&mut old, new).send(node, &json!({"leave": true})).await?.json()?;
            post_json(node, &format!("/v1/tasks/shop.a/{verb}"), "").await?;
            ensure!(newest_definition(node, "shop.a").await?["policy"]["tries"] == tries, "{verb}");
        }
        Ok(())
    });
}

async fn newest_definition(node: &Node, task: &str) -> Result<Value> {
    let list = node.http(("GET", &format!("/v1/tasks/{task}/revisions")), &[], "").await?.json()?;
    Ok(list["revisions"][0]["document"].clone())
}

fn send_job_with(policy: &Value) -> Value {
    json!([{
        "name": "shop.send",
        "schedule": {"manual": true},
        "action": {"queue": "q"},
        "policy": policy,
    }])
}

#[test]
fn policy_of_an_operator_outlasts_deployments_until_it_is_unset() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        post_json(node, "/v1/calls", r#"[{"job": "shop.send"}]"#).await?;
        // A step without a version is an operator's.
        for (version, policy, expected) in [
            (None, json!({"rate": "1/s"}), json!({"rate": "1/s"})),
            (
                Some("1"),
                json!({"tries": 3, "group": "g:2"}),
                json!({"rate": "1/s", "tries": 3, "group": "g:2"}),
            ),
            (Some("2"), json!({"rate": "9/s", "tries": 4}), json!({"rate": "1/s", "tries": 4})),
            (None, json!({"rate": null}), json!({"rate": "9/s", "tries": 4})),
            (Some("3"), json!({"tries": 5}), json!({"tries": 5})),
        ] {
            match version {
                Some(version) => put_app(node, version, &send_job_with(&policy)).await?.json()?,
                None => node
                    .http(
                        ("PATCH", "/v1/tasks/shop.send"),
                        &[],
                        &json!({"policy": policy}).to_string(),
                    )
                    .await?
                    .json()?,
            };
            let stored = newest_definition(node, "shop.send").await?;
            ensure!(stored["policy"] == expected, "{policy}: {stored}");
        }
        Ok(())
    });
}

#[test]
fn program_without_workers_keeps_its_failure_job_while_another_program_publishes() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let job = |name: &str| {
            json!({
                "name": format!("shop.{name}"),
                "schedule": {"manual": true},
                "action": {"queue": name},
            })
        };
        put_app(node, "absent", &json!([job("mail"), job("on_failure")])).await?.json()?;
        for (version, jobs) in
            [("1", json!([job("resize")])), ("2", json!([job("resize"), job("on_failure")]))]
        {
            let worker = connect_release(node, version, "resize").await?;
            put_app(node, version, &jobs).await?.json()?;
            worker.send(node, &json!({"leave": true})).await?.json()?;
        }
        let worker = connect_release(node, "absent", "mail").await?;
        post_json(node, "/v1/calls", r#"[{"job": "shop.mail", "tries": 1}]"#).await?;
        worker.report(node, &worker.take(node).await?, json!({"outcome": "failed"})).await?;
        ensure!(worker.take(node).await?["name"] == "shop.on_failure");
        Ok(())
    });
}

#[test]
fn calls_are_stored_once_and_verbatim_or_not_at_all() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let of_size = |bytes: usize| json!({"job": "shop.send", "args": "x".repeat(bytes - 2)});
        for (wrong, field) in [
            (of_size((1 << 20) + 1), "[1].args"),
            (json!({"job": "send"}), "[1].job"),
            (json!({"job": "shop.send", "priority": 256}), "[1].priority"),
            (
                json!({"job": "shop.send", "delay": "2h", "expires": "1h", "request_id": "r"}),
                "[1].expires",
            ),
        ] {
            let answer = node
                .http(("POST", "/v1/calls"), &[], &json!([of_size(9), wrong]).to_string())
                .await?;
            ensure!(answer.status == 422 && answer.body.contains(field), "{answer:?}");
        }
        let args = r#""args":{"b": 18446744073709551616123, "a": 1.10}"#;
        let body = format!(
            r#"[{{"job": "shop.send", "request_id": "r", {args}}}, {{"job": "shop.send"}}]"#
        );
        for (key, second) in [("a", "1:1"), ("a", "1:1"), ("b", "1:3")] {
            let answer = node
                .http(("POST", "/v1/calls"), &[&format!("idempotency-key: {key}")], &body)
                .await?;
            ensure!(answer.json()?["runs"] == json!(["1:2", second]), "{answer:?}");
        }
        let run = node.http(("GET", "/v1/runs/1:2"), &[], "").await?;
        ensure!(run.json()?["name"] == "shop.send" && run.body.contains(args), "{run:?}");
        let largest = [0, 0, 0, 500].map(|less| of_size((1 << 20) - less));
        post_json(node, "/v1/calls", &json!(largest).to_string()).await?;
        ensure!(
            node.http(("GET", "/v1/runs/1:4"), &[], "").await?.json()?["args"]
                == largest[0]["args"],
            "other arguments"
        );
        Ok(())
    });
}

#[test]
fn verbs_for_many_runs_reach_the_calls_of_a_job() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let worker = connect_release(node, "1", "q").await?;
        put_app(node, "1", &send_job_with(&json!({"tries": 1}))).await?.json()?;
        for reason in ["AError in send", "BError in send", "CError in send", "DError in send"] {
            post_json(node, "/v1/calls", r#"[{"job": "shop.send"}]"#).await?;
            worker
                .report(
                    node,
                    &worker.take(node).await?,
                    json!({"outcome": "failed", "reason": reason}),
                )
                .await?;
        }
        worker.send(node, &json!({"leave": true})).await?.json()?;
        for (path, field, count) in [
            ("tasks/shop.send/calls/cancel", "changed", 0),
            ("tasks/shop.send/calls/retry?error=AError", "changed", 1),
            ("tasks/shop.send/calls/dismiss?error=BError", "changed", 1),
            ("runs/retry?task=shop.send&error=CError", "done", 1),
            ("queues/q/retry", "jobs", 1),
            ("tasks/shop.send/calls/cancel", "changed", 3),
        ] {
            let answer = post_json(node, &format!("/v1/{path}"), "").await?;
            ensure!(answer[field] == count, "{path}: {answer}");
        }
        ensure!(
            node.http(("DELETE", "/v1/tasks/shop.send/history"), &[], "").await?.json()?["runs"]
                == 4
        );
        Ok(())
    });
}

#[test]
fn large_values_pass_and_a_pause_recalls_prefetched_calls() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let mut worker = connect_release(node, "1", "own").await?;
        put_app(node, "1", &send_job_with(&json!({}))).await?.json()?;
        let call = |args: &str| json!({"job": "shop.send", "queue": "own", "args": args});
        let largest = "x".repeat((1 << 20) - 2);
        for (run, excess) in [("1:1", ""), ("1:2", "x")] {
            post_json(node, "/v1/calls", &json!([call(&largest)]).to_string()).await?;
            let job = worker.take(node).await?;
            ensure!(
                job["payload"] == largest && job["queue"] == "own",
                "other arguments or another queue"
            );
            worker
                .report(
                    node,
                    &job,
                    json!({"outcome": "finished", "result": largest.clone() + excess}),
                )
                .await?;
            let result =
                node.http(("GET", &format!("/v1/runs/{run}")), &[], "").await?.json()?["result"]
                    .take();
            ensure!(
                if excess.is_empty() { result == largest } else { result["$unstored"].is_string() },
                "{run}"
            );
        }

        worker.identity["slots"] = 1.into();
        worker.identity["prefetch"] = 2.into();
        worker.send(node, &json!({})).await?.json()?;
        post_json(node, "/v1/calls", &json!([call("a"), call("b"), call("c")]).to_string()).await?;
        let [started, prefetched, on_its_way] =
            eventually("three offers", EVENT_TIMEOUT, async || {
                let answer = worker.send(node, &json!({})).await?.json()?;
                ensure!(!answer["start"][2].is_null(), "{answer}");
                Ok([0, 1, 2].map(|index| answer["start"][index]["attempt"].clone()))
            })
            .await?;
        post_json(node, "/v1/tasks/shop.send/pause", "{}").await?;
        // Another value of `prefetch` opens a new connection, which must find the recalls in the
        // tables.
        for prefetch in [2, 3] {
            let held = json!({
                "prefetch": prefetch,
                "running": [{"attempt": started}, {"attempt": prefetched}],
            });
            ensure!(worker.wait_for(node, "stop", held.clone()).await? == on_its_way);
            ensure!(worker.wait_for(node, "recall", held).await? == prefetched);
        }
        Ok(())
    });
}

#[test]
fn book_prints_the_tested_shell_worker() -> Result<()> {
    let read = |path: &str| std::fs::read_to_string(binaries::repository().join(path));
    let script = read("examples/worker.sh")?;
    ensure!(read("docs/reference/http-workers.md")?.contains(&script));
    Ok(())
}
