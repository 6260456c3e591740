//! A worker chooses its name, queues and labels. None of them gives it anything of another.

use anyhow::{Result, ensure};
use sched_proto::worker as pb;
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::{Cluster, Plan, eventually, http, scenario};
use sched_trust::Token;
use serde_json::{Value, json};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, allow_list, token, token_in, words};

async fn call(
    cluster: &Cluster,
    token: &Token,
    target: (&str, &str),
    body: &Value,
) -> Result<http::Response> {
    http::call(&cluster.nodes[0].client, Some(token), token.cluster, target, &[], &body.to_string())
        .await
}

/// Returns the first message of a worker of the queue `q` that has no journal on disk, as those of
/// programs.
pub(super) fn hello_of_program(name: &str, journal: u64) -> pb::Hello {
    pb::Hello {
        queues: vec!["q".to_owned()],
        journal_position: None,
        ..hello(name, journal, 0, &[])
    }
}

#[test]
fn name_taken_by_another_namespace_does_not_block_a_worker() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let bank = token_in(cluster, "worker", "bank").await?;
        let shop = token_in(cluster, "worker", "shop").await?;
        let node = &cluster.nodes[0];
        let id = cluster.enqueue(&words("--namespace bank --queue q")).await?;
        let mut holder = FakeWorker::open_session(node, &bank, hello_of_program("b2", 1)).await?;
        let attempt = holder.wait_for_attempt().await?;
        drop(holder);

        // It takes the name of a worker that pauses, and that of one that is yet to start.
        let mut thieves = Vec::new();
        for (name, journal) in [("b2", 2), ("b3", 3)] {
            let open = async || {
                FakeWorker::open_session(node, &shop, hello_of_program(name, journal)).await
            };
            let thief = eventually("the name is accepted", EVENT_TIMEOUT, open).await?;
            thieves.push(thief);
        }
        let returned = pb::Hello { held: vec![attempt], ..hello_of_program("b2", 1) };
        let holder = FakeWorker::open_session(node, &bank, returned).await?;
        holder.complete(attempt).await?;
        cluster.wait_for_state(&format!("{id}:1"), "FINISHED", EVENT_TIMEOUT).await?;
        let _newcomer = FakeWorker::open_session(node, &bank, hello_of_program("b3", 4)).await?;

        // Each sees only its own workers. The second holder of a name has a suffix.
        for (namespace, expected) in [("bank", ["b2", "b3~"]), ("shop", ["b2~", "b3"])] {
            let viewer = token_in(cluster, "viewer", namespace).await?;
            let listed = cluster.cli_as(&viewer, &words("workers -o json")).await?.json()?;
            let names = listed
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|worker| worker["name"].as_str());
            let names = names
                .filter(|name| name.starts_with('b'))
                .flat_map(|name| name.split_inclusive('~').next());
            ensure!(names.eq(expected), "{namespace}: {listed}");
        }
        Ok(())
    });
}

#[test]
fn output_is_not_read_from_a_worker_with_the_same_name() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let bank = token_in(cluster, "worker", "bank").await?;
        let shop = token_in(cluster, "worker", "shop").await?;
        let node = &cluster.nodes[0];
        let run = format!("{}:1", cluster.enqueue(&words("--namespace bank --queue q")).await?);
        let mut worker = FakeWorker::open_session(node, &bank, hello_of_program("b3", 1)).await?;
        let attempt = worker.wait_for_attempt().await?;
        worker.complete(attempt).await?;
        worker.wait_for_recorded_attempts().await?;
        worker.leave().await?;

        // It even has the same journal id.
        let mut thief = FakeWorker::open_session(node, &shop, hello_of_program("b3", 1)).await?;
        cluster.cli_ok(&["logs", &run]).await?;
        // A request for output would have come before this run.
        cluster.enqueue(&words("--namespace shop --queue q")).await?;
        let is_work = |message: &pb::ToWorker| {
            !message.runs.is_empty() || !message.output_requests.is_empty()
        };
        let first = thief.wait_for_message("work", is_work).await?;
        ensure!(first.output_requests.is_empty(), "{:?}", first.output_requests);
        Ok(())
    });
}

#[test]
fn app_cannot_run_built_in_actions_and_so_gets_no_secrets() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let app = token_in(cluster, "app", "shop").await?;
        let set = words("secret set -n shop api --hosts api.example.org");
        cluster.cli_with_input(&set, Some(b"canary-value")).await?.expect_success()?;
        let task = "enqueue -n shop --http https://api.example.org/ --secret-header Key={api} \
                    --require impostor=mine";
        cluster.cli_as(&app, &words(task)).await?.expect_success()?;
        for queues in [&[][..], &["q", "@any"], &["@container"]] {
            let hello = pb::Hello {
                queues: queues.iter().map(|queue| (*queue).to_owned()).collect(),
                ..hello("mine", 1, 1, &[1])
            };
            let mut worker = FakeWorker::connect(&cluster.nodes[0], &app, hello).await?;
            let is_end =
                |message: &pb::ToWorker| message.refused.is_some() || !message.runs.is_empty();
            let message = worker.wait_for_message("a refusal", is_end).await?;
            ensure!(
                message.runs.iter().all(|run| run.secrets.is_empty()),
                "{queues:?} got the secret"
            );
            ensure!(
                message.refused.is_some_and(|refused| refused.reason.contains("only named queues"))
            );
        }
        Ok(())
    });
}

#[test]
fn labels_of_a_worker_that_may_not_submit_do_not_hold_back_an_application() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let images =
            token(cluster, "worker", |request| request.queues = allow_list(&["q"])).await?;
        let claim = pb::Hello {
            labels: [("app", "bank"), ("app-namespace", "default"), ("app-version", "old")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            ..hello_of_program("images", 1)
        };
        let _worker = FakeWorker::open_session(&cluster.nodes[0], &images, claim).await?;
        for (version, cron, change) in
            [("old", "@yearly", "created"), ("new", "@monthly", "updated")]
        {
            let tasks = json!([{
                "name": "bank.close",
                "schedule": {"cron": cron},
                "action": {"queue": "bank"},
            }]);
            let path = format!("/v1/apps/bank/tasks?version={version}");
            let reply =
                call(cluster, cluster.keys.admin(), ("PUT", &path), &tasks).await?.json()?;
            ensure!(reply[change] == json!(["bank.close"]), "{reply}");
        }
        Ok(())
    });
}

#[test]
fn app_gets_no_secret_by_changing_the_task_of_its_attempt() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let app = token_in(cluster, "app", "shop").await?;
        let node = &cluster.nodes[0];
        let set = words("secret set -n shop api --hosts http://localhost:1");
        cluster.cli_with_input(&set, Some(b"canary-value")).await?.expect_success()?;
        cluster
            .cli_as(&app, &words("enqueue -n shop --name j --queue q"))
            .await?
            .expect_success()?;
        let mut worker = FakeWorker::open_session(node, &app, hello_of_program("mine", 1)).await?;
        worker.wait_for_attempt().await?;
        let request = "--http http://localhost:1/ --secret-header Key={api}";
        cluster
            .cli_as(&app, &words(&format!("update -n shop j {request}")))
            .await?
            .expect_success()?;

        // The leader sends an attempt again that the worker does not list.
        let mut worker = FakeWorker::open_session(node, &app, hello_of_program("mine", 1)).await?;
        let is_end =
            |message: &pb::ToWorker| !message.runs.is_empty() || !message.recorded.is_empty();
        let message = worker.wait_for_message("the attempt or its end", is_end).await?;
        ensure!(message.runs.is_empty(), "it got {} secrets", message.runs[0].secrets.len());

        for header in ["Host:", "X-Forwarded-Host:", "X_Forwarded_Host:", "Forwarded:host="] {
            let line = format!("enqueue -n shop --wait {request} --header {header}other.example");
            let said = cluster.cli_as(&app, &words(&line)).await?;
            ensure!(said.to_string().contains("without a header Host"), "{said}");
        }
        Ok(())
    });
}

/// A node's worker would take such an action for the order to make a backup.
#[test]
fn worker_gets_no_action_of_a_queue_that_it_does_not_serve() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let token = token_in(cluster, "worker", "shop").await?;
        let node = &cluster.nodes[0];
        for (journal, first, queues, change) in [
            (1, "--sample ok", vec![], "--queue b"),
            (2, "--queue a", vec!["a".to_owned()], "--queue b"),
            (3, "--sample ok", vec![], "--require impostor=other"),
        ] {
            let name = format!("w{journal}");
            let hello = pb::Hello { queues, ..hello_of_program(&name, journal) };
            let mut worker = FakeWorker::open_session(node, &token, hello.clone()).await?;
            let id = cluster
                .enqueue(&words(&format!("-n shop --require impostor={name} {first}")))
                .await?;
            worker.wait_for_attempt().await?;
            cluster.cli_ok(&words(&format!("update {id} {change}"))).await?;

            let mut worker = FakeWorker::open_session(node, &token, hello).await?;
            let is_end =
                |message: &pb::ToWorker| !message.runs.is_empty() || !message.recorded.is_empty();
            ensure!(
                worker.wait_for_message("the attempt or its end", is_end).await?.runs.is_empty(),
                "{first}"
            );
            // The run is not lost: it waits for a worker of its new place.
            cluster.wait_for_state(&format!("{id}:1"), "PENDING", EVENT_TIMEOUT).await?;
        }
        Ok(())
    });
}

#[test]
fn name_of_a_queue_cannot_put_its_runs_before_those_of_another_namespace() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&words("namespace set bank --running-max 20")).await?;
        // With FNV-1a, this run had the same place in the ready list as all plain runs of `bank`.
        cluster.enqueue(&words("-n shop --queue byrOa/xr47p3?.9")).await?;
        let id = cluster.enqueue(&words("-n bank --sample ok")).await?;
        let run = format!("{id}:1");
        cluster.wait_for_state(&run, "FINISHED", EVENT_TIMEOUT).await.map(drop)
    });
}

#[test]
fn lesser_token_keeps_no_name_from_a_node_or_a_greater_token() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let lesser = token(cluster, "worker", |rights| rights.queues = allow_list(&["q"])).await?;
        let greater = token(cluster, "worker", |_| {}).await?;
        let _thief = FakeWorker::open_session(node, &lesser, hello_of_program("pay-0", 1)).await?;
        let hello = pb::Hello { queues: vec!["pay".to_owned()], ..hello_of_program("pay-0", 2) };
        drop(FakeWorker::open_session(node, &greater, hello).await?);
        // The first session is still connected under the name when its owner restarts.
        let restart = async || {
            let hello =
                pb::Hello { queues: vec!["pay".to_owned()], ..hello_of_program("pay-0", 5) };
            FakeWorker::open_session(node, &greater, hello).await
        };
        eventually("the owner is back", EVENT_TIMEOUT, restart).await?;

        // No token can be the worker of a node, which makes the backups.
        let of_node = pb::Hello {
            queues: vec![sched_core::run::queue::NODE_QUEUE.to_owned()],
            ..hello_of_program("n9.node", 3)
        };
        let _thief =
            FakeWorker::open_session(node, &greater, hello_of_program("n9.node", 4)).await?;
        FakeWorker::open_session(node, cluster.keys.admin(), of_node).await.map(drop)
    });
}

#[test]
fn remembered_reply_to_a_publication_is_only_for_its_namespace() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let owner = token_in(cluster, "app", "default").await?;
        let other = token_in(cluster, "submitter", "shop").await?;
        let tasks = json!([{
            "name": "bank.close",
            "schedule": {"manual": true},
            "action": {"queue": "bank"},
        }]);
        for (token, status) in [(&owner, 200), (&owner, 200), (&other, 403)] {
            let reply =
                call(cluster, token, ("PUT", "/v1/apps/bank/tasks?version=1"), &tasks).await?;
            ensure!(reply.status == status, "{reply:?}");
        }
        Ok(())
    });
}
