//! One namespace cannot take what all share.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::impostor::FakeWorker;
use sched_tests::{Cluster, Plan, http, scenario};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::names::hello_of_program;
use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, token, token_in, words};

/// An action that lasts longer than any scenario.
const ENDLESS: [&str; 2] = ["--sample", "ok,600000"];
/// Notifications for addresses that hang.
const HANGING_NOTIFICATIONS: usize = 96;
/// Timeout for an alarm, which the leader raises at its next look.
const ALARM_TIMEOUT: Duration = Duration::from_secs(60);
const JSON: [&str; 1] = ["Content-Type: application/json"];
const CALENDAR: &str =
    "BEGIN:VCALENDAR\r\nBEGIN:VEVENT\r\nDTSTART:20900101\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n";

/// A web server that never answers below `/hang`, and answers all other requests with a calendar.
struct Server {
    url: String,
    /// Paths without their queries, in the order of arrival.
    paths: watch::Receiver<Vec<String>>,
}

impl Server {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let (add, paths) = watch::channel(Vec::new());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, add.clone()));
            }
        });
        Ok(Self { url, paths })
    }

    /// Waits until the paths so far satisfy a condition, and returns them.
    async fn wait_for(
        &self,
        what: &str,
        limit: Duration,
        fits: impl Fn(&[String]) -> bool,
    ) -> Result<Vec<String>> {
        let mut paths = self.paths.clone();
        let found = timeout(limit, paths.wait_for(|paths| fits(paths))).await;
        let found = found
            .with_context(|| format!("{what} has not come; got {:?}", *self.paths.borrow()))??;
        Ok(found.to_vec())
    }

    /// Waits for a request, and returns the paths before it.
    async fn paths_before(&self, path: &str, limit: Duration) -> Result<Vec<String>> {
        let has_come = |paths: &[String]| paths.iter().any(|one| one == path);
        let paths = self.wait_for(path, limit, has_come).await?;
        Ok(paths.into_iter().take_while(|one| one != path).collect())
    }
}

async fn serve(stream: TcpStream, paths: watch::Sender<Vec<String>>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let path = line.split([' ', '?']).nth(1).context("no path")?;
    paths.send_modify(|paths| paths.push(path.to_owned()));
    if !path.starts_with("/hang") {
        let length = CALENDAR.len();
        let answer = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{CALENDAR}"
        );
        stream.write_all(answer.as_bytes()).await?;
    }
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Submits a task with these flags, and waits until it has finished.
async fn run_in(cluster: &Cluster, namespace: &str, flags: &[&str]) -> Result<()> {
    let line = [&["--namespace", namespace, "--sample", "ok"], flags].concat();
    let run = format!("{}:1", cluster.enqueue(&line).await?);
    cluster.wait_for_state(&run, "FINISHED", EVENT_TIMEOUT).await.map(drop)
}

/// Submits an endless task, and returns its run.
async fn submit_endless(cluster: &Cluster, namespace: &str, priority: &str) -> Result<String> {
    let line = [["--namespace", namespace], ["--priority", priority], ENDLESS].concat();
    Ok(format!("{}:1", cluster.enqueue(&line).await?))
}

/// Makes notifications of namespace `a` wait for a server, each at an address of its own.
async fn flood_notifications(cluster: &Cluster, server: &Server) -> Result<()> {
    for task in 0..HANGING_NOTIFICATIONS / 4 {
        let hooks =
            [0, 1, 2, 3].map(|hook| format!("--notify=end={}/hang/{task}/{hook}", server.url));
        run_in(cluster, "a", &hooks.each_ref().map(String::as_str)).await?;
    }
    Ok(())
}

#[test]
fn notification_overtakes_those_of_another_namespace_and_those_for_a_hanging_host() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let server = Server::start().await?;
        let other = Server::start().await?;
        flood_notifications(cluster, &server).await?;
        run_in(cluster, "b", &[&format!("--notify=end={}/b", server.url)]).await?;
        let before = server.paths_before("/b", EVENT_TIMEOUT).await?;
        ensure!(before.len() < HANGING_NOTIFICATIONS / 2, "{before:?}");
        run_in(cluster, "a", &[&format!("--notify=end={}/a", other.url)]).await?;
        other.paths_before("/a", EVENT_TIMEOUT).await?;
        let tried = server.paths.borrow().len();
        ensure!(tried < HANGING_NOTIFICATIONS / 2, "{tried} were tried before");
        Ok(())
    });
}

#[test]
fn alarm_overtakes_waiting_notifications() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let server = Server::start().await?;
        flood_notifications(cluster, &server).await?;
        cluster.cli_ok(&["channel", "set", "ops", &format!("{}/alarm", server.url)]).await?;
        cluster.cli_ok(&["config", "set", "notify=ops", "request_keys_max=1"]).await?;
        // Its key is the last one of its namespace, which raises an alarm.
        let task = json!({"action": {"sample": "ok"}}).to_string();
        let target = ("POST", "/v1/tasks?namespace=b");
        let answer = cluster.nodes[0].http(target, &["Idempotency-Key: k"], &task).await?;
        ensure!(answer.status == 201, "{answer:?}");
        let before = server.paths_before("/alarm", ALARM_TIMEOUT).await?;
        ensure!(before.len() < HANGING_NOTIFICATIONS / 2, "{before:?}");
        Ok(())
    });
}

#[test]
fn ping_is_sent_while_those_of_another_namespace_hang() {
    const HANGING: usize = 32;
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let server = Server::start().await?;
        for task in 0..HANGING {
            run_in(cluster, "a", &[&format!("--ping-url={}/hang/{task}", server.url)]).await?;
        }
        run_in(cluster, "b", &[&format!("--ping-url={}/b", server.url)]).await?;
        let before = server.paths_before("/b", EVENT_TIMEOUT).await?;
        // No end overtakes its start.
        ensure!(before.iter().any(|path| path == "/b/start"), "{before:?}");
        ensure!(
            before
                .iter()
                .all(|path| path.ends_with("/start") || before.contains(&format!("{path}/start"))),
            "{before:?}"
        );
        Ok(())
    });
}

#[test]
fn calendar_is_read_while_those_of_another_namespace_hang() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let server = Server::start().await?;
        let node = &cluster.nodes[0];
        let put = async |namespace: &str, path: &str| {
            let name = path.replace('/', "-");
            let target = format!("/v1/calendars/{name}?namespace={namespace}");
            let body = json!({"url": format!("{}/{path}", server.url)}).to_string();
            node.http(("PUT", &target), &[], &body).await
        };
        let hanging = async {
            let answers = tokio::join!(
                put("a", "hang/1"),
                put("a", "hang/2"),
                put("a", "hang/3"),
                put("a", "hang/4")
            );
            eprintln!("the hanging calls have ended: {answers:?}");
            std::future::pending::<Result<()>>().await
        };
        let other = async {
            server.wait_for("a fourth request", EVENT_TIMEOUT, |paths| paths.len() >= 4).await?;
            let answer = put("b", "holidays").await?;
            ensure!(answer.status == 200, "{answer:?}");
            Ok::<_, anyhow::Error>(())
        };
        tokio::select! {
            never = hanging => never,
            checked = other => checked,
        }
    });
}

#[test]
fn token_opens_a_stream_while_another_has_all_that_it_can_get() {
    let plan = Plan::nodes(1).with_option("--requests-max", "16");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let greedy = token(cluster, "viewer", |_| {}).await?;
        let other = token(cluster, "viewer", |_| {}).await?;
        let mut api = SchedulerClient::new(cluster.nodes[0].dial(&greedy)?);
        let mut streams = Vec::new();
        for _ in 0..20 {
            streams.extend(api.watch(v1::WatchRequest::default()).await.ok());
        }
        ensure!(streams.len() == 16, "{} streams", streams.len());
        let mut api = SchedulerClient::new(cluster.nodes[0].dial(&other)?);
        api.watch(v1::WatchRequest::default()).await?;
        Ok(())
    });
}

#[test]
fn backfill_at_once_leaves_the_last_slot_to_others() {
    let plan = Plan::nodes(1).with_option("--slots", "4");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let line = [["--namespace", "a"], ["--cron", "0 0 1 1 *"], ENDLESS].concat();
        let task = cluster.enqueue(&line).await?.to_string();
        let range = ["--from", "2015-01-01T00:00:00Z", "--to", "2022-06-01T00:00:00Z"];
        cluster.cli_ok(&[&["backfill", &task, "--at-once"], &range[..]].concat()).await?;
        cluster.wait_for_state(&format!("{task}:3"), "RUNNING", EVENT_TIMEOUT).await?;
        run_in(cluster, "b", &[]).await?;
        let said = cluster.cli_ok(&["explain", &format!("{task}:4")]).await?;
        ensure!(said.contains("leaves the last free slot"), "{said}");
        cluster.cli_ok(&["cancel", &format!("{task}:1")]).await?;
        cluster.wait_for_state(&format!("{task}:4"), "RUNNING", EVENT_TIMEOUT).await?;
        Ok(())
    });
}

#[test]
fn freed_slot_goes_to_the_namespace_that_has_fewest() {
    let plan = Plan::nodes(1).with_option("--slots", "2");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let mut runs = Vec::new();
        for _ in 0..4 {
            runs.push(submit_endless(cluster, "a", "100").await?);
        }
        cluster.wait_for_state(&runs[1], "RUNNING", EVENT_TIMEOUT).await?;
        let other = submit_endless(cluster, "b", "0").await?;
        cluster.cli_ok(&["cancel", &runs[0]]).await?;
        cluster.wait_for_state(&other, "RUNNING", EVENT_TIMEOUT).await.map(drop)
    });
}

#[test]
fn run_beyond_the_limit_of_its_namespace_waits_also_under_a_new_leader() {
    let plan = Plan::nodes(3).with_option("--slots", "2");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["namespace", "set", "a", "--running-max", "1"]).await?;
        // Its lease keeps it running if its worker dies with the leader.
        let line = [["--namespace", "a"], ["--lease", "10m"], ENDLESS].concat();
        let first = format!("{}:1", cluster.enqueue(&line).await?);
        cluster.wait_for_state(&first, "RUNNING", EVENT_TIMEOUT).await?;
        let second = submit_endless(cluster, "a", "0").await?;
        cluster.kill_leader().await?;
        run_in(cluster, "b", &[]).await?;
        let said = cluster.cli_ok(&["explain", &second]).await?;
        ensure!(said.contains("than its limit of 1"), "{said}");
        cluster.cli_ok(&["namespace", "set", "a", "--running-max", "2"]).await?;
        cluster.wait_for_state(&second, "RUNNING", EVENT_TIMEOUT).await.map(drop)
    });
}

#[test]
fn task_is_fired_while_another_namespace_has_more_due_than_the_leader_can_fire() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let app = token_in(cluster, "app", "shop").await?;
        let task = json!({
            "namespace": "shop",
            "schedule": {"every": "10ms"},
            "action": {"queue": "none"},
            "policy": {"priority": 1},
        });
        let node = &cluster.nodes[0].client;
        let tasks = json!(vec![task; 1000]).to_string();
        let answer =
            http::call(node, Some(&app), app.cluster, ("POST", "/v1/batch"), &JSON, &tasks).await?;
        ensure!(answer.status == 200, "{answer:?}");
        let line = words("enqueue -n bank --in 3s --sample ok --wait");
        cluster.cli_ok(&line).await.map(drop)
    });
}

#[test]
fn workers_with_large_labels_do_not_break_the_list_of_all() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let app = token_in(cluster, "app", "shop").await?;
        let open_session = async |number: u64, label_bytes: usize| {
            let mut hello = hello_of_program(&format!("large-{number}"), number);
            hello.labels = (0..2).map(|key| (format!("k{key}"), "x".repeat(label_bytes))).collect();
            FakeWorker::open_session(&cluster.nodes[0], &app, hello).await
        };
        ensure!(open_session(1000, 4096).await.is_err(), "labels above the limit are accepted");

        // Together, these labels exceed the size of one message.
        let mut workers = Vec::new();
        for number in 1..=520 {
            workers.push(open_session(number, 4090).await?);
        }

        let listed = cluster.json(&["workers"]).await?;
        let is_large = |worker: &&serde_json::Value| worker["labels"]["k0"].is_string();
        ensure!(
            listed.as_array().context("a list")?.iter().filter(is_large).count() == workers.len()
        );
        Ok(())
    });
}
