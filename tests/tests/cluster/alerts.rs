//! Problems, and their way to channels. tests/neighbours/run.sh sends them to real receivers.

use std::time::Duration;

use anyhow::{Result, ensure};
use axum::http::{StatusCode, Uri};
use sched_tests::hook::{Hook, Notification};
use sched_tests::{Cluster, Plan, Worker, eventually, scenario, tasks};
use serde_json::json;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

/// Timeout for a message: the leader's patience with a cause, and the time in which it gathers
/// problems.
pub(crate) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(75);

/// Submits a task that fails until the file `mended` exists, and runs it.
async fn fail_backup(cluster: &Cluster) -> Result<()> {
    let script =
        format!("echo \"no space for $KEY\"; test -e '{}'", cluster.file("mended").display());
    cluster
        .cli_with_input(&["secret", "set", "key"], Some(b"canary-value"))
        .await?
        .expect_success()?;
    cluster
        .enqueue(&[
            "--name=backup",
            "--manual",
            "--secret-env=KEY=key",
            "--",
            "/bin/sh",
            "-c",
            &script,
        ])
        .await?;
    cluster.cli(&["run", "backup", "--wait"]).await.map(drop)
}

fn accepted_stages(hook: &Hook) -> Vec<String> {
    hook.received().iter().filter(|one| one.accepted).flat_map(Notification::problems).collect()
}

/// Checks that every front end shows a problem.
async fn require_everywhere(cluster: &Cluster, kind: &str, words: &str) -> Result<()> {
    for verb in ["status", "check"] {
        let said = cluster.cli(&[verb]).await?;
        ensure!(said.stdout.contains(words), "{said}");
    }
    let node = &cluster.nodes[0];
    let page = node.http(("GET", "/ui/now"), &[], "").await?.body;
    ensure!(page.contains(words) && !page.contains("healthy"), "{page}");
    ensure!(page.matches(&format!(" id=\"{kind}\"")).count() == 1, "{page}");
    let metrics = node.http(("GET", "/metrics"), &[], "").await?.body;
    ensure!(metrics.contains(&format!("sched_problems{{kind=\"{kind}\"}} 1")), "{metrics}");
    Ok(())
}

#[test]
fn two_commands_bring_an_earlier_failure_to_a_channel_once() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        fail_backup(cluster).await?;
        let hook = Hook::start_as_default(cluster).await?;
        let sent = hook.wait_for_problem("opened failing:1", MESSAGE_TIMEOUT).await?;
        ensure!(!sent.body.to_string().contains("/runs/"), "a link without --web-url: {sent:?}");
        for part in ["backup failed at", "exit code 1", "no space for ***"] {
            ensure!(text(&sent.body, "text")?.contains(part), "{part}: {sent:?}");
        }
        require_everywhere(cluster, "failing", "exit code 1").await?;
        cluster.cli(&["run", "backup", "--wait"]).await?;
        cluster.cli_ok(&["dismiss", "failing:1"]).await?;
        hook.wait_for_problem("closed", MESSAGE_TIMEOUT).await?;
        ensure!(
            accepted_stages(&hook) == ["opened failing:1", "closed failing:1"],
            "{:?}",
            hook.received()
        );
        ensure!(rows(&cluster.json(&["status"]).await?["problems"])?.is_empty());
        Ok(())
    });
}

#[test]
fn hundred_tasks_in_ten_namespaces_that_fail_together_make_at_most_three_messages() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        let task = |n| {
            json!({
                "name": format!("job-{n}"),
                "namespace": format!("host-{}", n % 10),
                "action": {"sample": "fail"},
            })
        };
        let tasks = json!((0..100).map(task).collect::<Vec<_>>()).to_string();
        cluster.cli_ok(&["shutdown"]).await?;
        cluster
            .cli_with_input(&["enqueue", "-f", "-"], Some(tasks.as_bytes()))
            .await?
            .expect_success()?;
        cluster.cli_ok(&["start"]).await?;
        eventually("all problems are sent", MESSAGE_TIMEOUT, async || {
            ensure!(accepted_stages(&hook).len() == 100);
            Ok(())
        })
        .await?;
        ensure!(hook.received().len() <= 3);
        Ok(())
    });
}

#[test]
fn recovery_does_not_overtake_a_failure_that_is_repeated() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        hook.set_accepting(false);
        fail_backup(cluster).await?;
        // The pause after the third attempt is longer than the recovery waits for others.
        eventually("three attempts", MESSAGE_TIMEOUT, async || {
            ensure!(hook.received().len() >= 3);
            Ok(())
        })
        .await?;
        hook.set_accepting(true);
        std::fs::write(cluster.file("mended"), "")?;
        cluster.cli_ok(&["run", "backup", "--wait"]).await?;
        hook.wait_for_problem("closed", MESSAGE_TIMEOUT).await?;
        ensure!(
            accepted_stages(&hook) == ["opened failing:1", "closed failing:1"],
            "{:?}",
            hook.received()
        );
        Ok(())
    });
}

#[test]
fn alert_about_a_low_disk_arrives_while_new_work_is_refused() {
    scenario(
        Plan::nodes(1).with_arg("--disk-reserve=9000000M"),
        2 * SCENARIO_TIMEOUT,
        async |cluster| {
            let hook = Hook::start_as_default(cluster).await?;
            hook.wait_for_problem("opened cluster:disk:", 2 * MESSAGE_TIMEOUT).await?;
            let reply = cluster.nodes[0]
                .api()
                .submit(tasks::submit_request(tasks::task_due_tomorrow(0)))
                .await;
            ensure!(
                reply.as_ref().is_err_and(|status| status.message().contains("free up space")),
                "{reply:?}"
            );
            ensure!(cluster.count(&["list"]).await? == 0, "the refused task is stored");

            cluster.sigterm(0).await?;
            let mut arguments = cluster.nodes[0].arguments().to_vec();
            arguments.retain(|argument| !argument.starts_with("--disk-reserve"));
            cluster.nodes[0].set_arguments(arguments);
            cluster.start_and_wait(0).await?;
            cluster.run_sample_task().await
        },
    );
}

#[test]
fn runs_without_a_worker_and_slow_runs_are_problems_until_they_go_on() {
    scenario(Plan::nodes(1), 2 * SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        let due =
            (chrono::Utc::now() - chrono::Duration::minutes(6)).format("--at=%FT%TZ").to_string();
        cluster.enqueue(&["--name=render", &due, "--require=gpu=yes", "--sample=ok"]).await?;
        let script = format!("test ! -e '{}' || sleep 600", cluster.file("hang").display());
        cluster.enqueue(&["--name=sync", "--manual", "--", "/bin/sh", "-c", &script]).await?;
        cluster.cli_ok(&["run", "sync", "--wait"]).await?;
        std::fs::write(cluster.file("hang"), "")?;
        cluster.cli_ok(&["run", "sync"]).await?;
        for stage in ["opened waiting:1", "opened slow:2"] {
            hook.wait_for_problem(stage, MESSAGE_TIMEOUT).await?;
        }
        require_everywhere(cluster, "waiting", "cannot start: no worker").await?;
        require_everywhere(cluster, "slow", "as run 2:2. It usually takes").await?;
        let said = cluster.cli(&["check"]).await?;
        ensure!(
            said.stdout.contains("schedcli logs 2:2")
                && said.stdout.contains("schedcli cancel 2:2"),
            "{said}"
        );
        let mut worker = Worker::new(cluster, "gpu", &["--labels", "gpu=yes"]);
        worker.start(cluster)?;
        cluster.cli_ok(&["cancel", "2:2"]).await?;
        for stage in ["closed waiting:1", "closed slow:2"] {
            hook.wait_for_problem(stage, MESSAGE_TIMEOUT).await?;
        }
        Ok(())
    });
}

#[test]
fn refusal_is_shown_with_its_explanation_and_a_new_address_gets_the_open_problems() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = format!("http://{}/canary", listener.local_addr()?);
        let refuse = async |uri: Uri| (StatusCode::GONE, format!("channel_is_archived at {uri}"));
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(refuse)).into_future());
        cluster.cli_ok(&["channel", "set", "ops", &address]).await?;
        cluster.cli_ok(&["config", "set", "notify=ops"]).await?;
        let test = cluster.cli(&["channel", "test", "ops"]).await?;
        let answer = "410 Gone: channel_is_archived at ***";
        ensure!(test.code == 1 && test.stdout.contains(answer), "{test}");
        fail_backup(cluster).await?;
        cluster
            .wait_for_json("the refusal", &["channel", "list"], MESSAGE_TIMEOUT, |list| {
                list[0]["problem"].is_string()
            })
            .await?;
        let status = cluster.json(&["status"]).await?.to_string();
        ensure!(status.contains("channel_is_archived at ***"), "{status}");
        // Those who see only the task get the status code.
        let answer = "answered 410 Gone";
        crate::wait_for_explanation(cluster, "backup", answer).await?;
        let page = cluster.nodes[0].http(("GET", "/ui/tasks/backup"), &[], "").await?.body;
        ensure!(page.contains(answer), "{page}");
        eventually("all show it", EVENT_TIMEOUT, async || {
            require_everywhere(cluster, "undelivered", answer).await
        })
        .await?;
        let hook = Hook::start_as_default(cluster).await?;
        hook.wait_for_problem("opened failing:1", MESSAGE_TIMEOUT).await.map(drop)
    });
}

#[test]
fn wrong_channels_are_refused_and_change_nothing() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let _hook = Hook::start_as_default(cluster).await?;
        let before = cluster.json(&["channel", "list"]).await?;
        for (line, problem) in [
            ("channel set ops hooks.example.org/a", "is not an http or https address"),
            ("channel set ops mailto:ann@example.org", "--smtp-relay"),
            ("channel set ops https://example.org --format ntfy", "topic"),
            ("channel set ops https://example.org/#secret=missing", "does not exist"),
            ("channel set a/b https://example.org", "is not the name of a channel"),
            ("channel delete ops", "a default of the cluster"),
            ("config set notify=opz", "did you mean \"ops\""),
            ("namespace set shop --notify opz", "did you mean \"ops\""),
            ("enqueue --notify opz --sample ok", "did you mean \"ops\""),
        ] {
            let said = cluster.cli(&line.split(' ').collect::<Vec<_>>()).await?;
            ensure!(said.code != 0 && said.stderr.contains(problem), "{line}: {said}");
        }
        ensure!(
            cluster.json(&["channel", "list"]).await? == before
                && cluster.count(&["list"]).await? == 0
        );
        ensure!(
            cluster.count(&["secret", "list"]).await? == 0,
            "an address is no secret of a namespace"
        );
        cluster.cli_ok(&["channel", "test", "ops"]).await.map(drop)
    });
}

#[test]
fn receiver_gets_nothing_during_the_pause_that_it_asks_for() {
    const PAUSE: Duration = Duration::from_secs(8);
    static ARRIVALS: parking_lot::Mutex<Vec<std::time::Instant>> =
        parking_lot::Mutex::new(Vec::new());
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let receiver = sched_tests::http::Server::start(|_| {
            ARRIVALS.lock().push(std::time::Instant::now());
            ("429 Too Many Requests\r\nRetry-After: 8", String::new())
        })
        .await?;
        cluster.cli_ok(&["channel", "set", "ops", &receiver.url]).await?;
        cluster.enqueue(&["--notify", "ops", "--sample", "fail"]).await?;
        let pause =
            eventually("a second request", MESSAGE_TIMEOUT, async || match ARRIVALS.lock()[..] {
                [first, second, ..] => Ok(second - first),
                _ => anyhow::bail!("none yet"),
            })
            .await?;
        ensure!(pause >= PAUSE, "{pause:?}");
        Ok(())
    });
}

#[test]
fn alert_arrives_while_ends_of_runs_exceed_the_rate_of_its_receiver() {
    static ACCEPTED: parking_lot::Mutex<Vec<(std::time::Instant, bool)>> =
        parking_lot::Mutex::new(Vec::new());
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let receiver = sched_tests::http::Server::start(|request| {
            let mut accepted = ACCEPTED.lock();
            if accepted.last().is_some_and(|(at, _)| at.elapsed() < Duration::from_secs(1)) {
                return ("429 Too Many Requests\r\nRetry-After: 1", String::new());
            }
            accepted.push((std::time::Instant::now(), request.contains("payroll")));
            ("200 OK", String::new())
        })
        .await?;
        cluster.cli_ok(&["channel", "set", "ops", &receiver.url]).await?;
        for _ in 0..4 {
            cluster
                .enqueue(&["--namespace=shop", "--every=1s", "--notify=end=ops", "--sample=ok"])
                .await?;
        }
        cluster.enqueue(&["--name=payroll", "--notify=ops", "--sample=fail"]).await?;
        eventually("the alert", MESSAGE_TIMEOUT, async || {
            ensure!(ACCEPTED.lock().iter().any(|(_, is_alert)| *is_alert), "not yet");
            Ok(())
        })
        .await
    });
}

#[test]
fn alert_arrives_although_the_receiver_refuses_that_of_another_namespace() {
    static ACCEPTED: parking_lot::Mutex<String> = parking_lot::Mutex::new(String::new());
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let receiver = sched_tests::http::Server::start(|request| {
            if request.contains("flood") {
                return ("403 Forbidden", String::new());
            }
            ACCEPTED.lock().push_str(request);
            ("200 OK", String::new())
        })
        .await?;
        cluster.cli_ok(&["channel", "set", "ops", &receiver.url]).await?;
        cluster.cli_ok(&["shutdown"]).await?;
        for name in ["flood", "victim"] {
            cluster.enqueue(&["-n", name, "--notify", "ops", "--sample", "fail"]).await?;
        }
        cluster.cli_ok(&["start"]).await?;
        eventually("the other alert is accepted", MESSAGE_TIMEOUT, async || {
            ensure!(ACCEPTED.lock().contains("victim"));
            Ok(())
        })
        .await
    });
}

#[test]
fn refused_start_ping_is_not_repeated_and_opens_a_problem() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/check", listener.local_addr()?);
        let (add, mut paths) = tokio::sync::mpsc::unbounded_channel();
        let monitor = axum::Router::new().fallback(move |uri: Uri, _body: String| {
            let _ = add.send(uri.path().to_owned());
            std::future::ready(if uri.path() == "/check" {
                StatusCode::OK
            } else {
                StatusCode::NOT_FOUND
            })
        });
        tokio::spawn(async move { axum::serve(listener, monitor).await });
        cluster.enqueue(&["--ping-url", &url, "--sample", "ok"]).await?;
        for expected in ["/check/start", "/check"] {
            let path = paths.recv().await;
            ensure!(path.as_deref() == Some(expected), "{path:?}");
        }
        let status = cluster.cli(&["status"]).await?;
        ensure!(status.stdout.contains("ping URL/start: 404"), "{status}");
        Ok(())
    });
}

#[test]
fn incidents_are_resolved_after_a_restart_and_when_their_channel_is_deleted() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start().await?;
        let is = |action: &'static str, kind: &'static str| {
            move |one: &Notification| {
                one.body["event_action"] == action && one.body["payload"]["class"] == kind
            }
        };
        for name in ["ops", "team"] {
            cluster
                .cli_ok(&[
                    "channel",
                    "set",
                    name,
                    &format!("{}#key={name}", hook.url),
                    "--format=pagerduty",
                ])
                .await?;
        }
        cluster.cli_ok(&["config", "set", "notify=ops"]).await?;
        cluster.enqueue(&["--name=backup", "--notify=team", "--tries=1", "--sample=fail"]).await?;
        let opened = hook
            .wait_for_notification("the incident", MESSAGE_TIMEOUT, is("trigger", "failing"))
            .await?;
        cluster.cli_ok(&["channel", "delete", "team"]).await?;
        let closed = hook
            .wait_for_notification("its end", MESSAGE_TIMEOUT, is("resolve", "failing"))
            .await?;
        ensure!(
            closed.body["dedup_key"] == opened.body["dedup_key"]
                && closed.body["routing_key"] == "team",
            "{closed:?}"
        );
        cluster.kill9(0).await?;
        cluster.start_and_wait(0).await?;
        hook.wait_for_notification(
            "the end of the alarm",
            MESSAGE_TIMEOUT,
            is("resolve", "cluster"),
        )
        .await
        .map(drop)
    });
}
