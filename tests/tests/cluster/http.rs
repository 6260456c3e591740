//! The HTTP API on real clusters.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Node, Plan, eventually, http, scenario};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{SCENARIO_TIMEOUT, text};

/// Submits a task and returns its id.
async fn submit(node: &Node, document: &Value) -> Result<u64> {
    let response = node.http(("POST", "/v1/tasks"), &[], &document.to_string()).await?;
    response.json()?["id"].as_u64().context("no id")
}

#[test]
fn http_responses_match_cli_json_output() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        // A follower passes on what only the leader can do.
        let follower = cluster.follower().await?;
        let document = json!({
            "name": "report", "labels": { "team": "a" }, "schedule": {
                "cron": "0 3 * * *",
                "tz": "Europe/Zurich",
            },
            "action": { "sample": "ok" }, "policy": { "tries": 3 },
        });
        let id = submit(&cluster.nodes[follower], &document).await?.to_string();
        cluster.cli_ok(&["run", "report", "--wait"]).await?;
        let run = format!("{id}:1");
        for (path, arguments, list) in [
            ("/v1/tasks/report", &["get", "report"][..], None),
            ("/v1/tasks?label=team=a", &["list", "--label", "team=a"], Some("tasks")),
            ("/v1/tasks/report/runs", &["runs", "report"], Some("runs")),
            ("/v1/tasks/report/ledger", &["ledger", "report"], Some("occurrences")),
            ("/v1/tasks/report/revisions", &["revisions", "report"], Some("revisions")),
            ("/v1/tasks/report/explain", &["explain", "report"], Some("lines")),
            (&format!("/v1/runs/{run}"), &["get", &run], None),
            ("/v1/spool", &["show", "spool"], Some("operations")),
            ("/v1/config", &["config", "list"], Some("settings")),
            ("/v1/calendars", &["calendar", "list"], Some("calendars")),
            ("/v1/namespaces", &["namespace", "list"], Some("namespaces")),
            ("/v1/trust", &["cluster", "keys"], None),
        ] {
            // Some texts tell how long ago something was.
            eventually(path, Duration::from_secs(10), async || {
                let told = cluster.json(arguments).await?;
                let answer = cluster.nodes[follower].http(("GET", path), &[], "").await?.json()?;
                let answer = list.map_or(&answer, |list| &answer[list]);
                ensure!(*answer == told, "{path}: {answer}\n{arguments:?}: {told}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn bad_input_gets_a_problem_document_and_changes_nothing() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let relative = r#"{"action":{"command":["ls"],"dir":"x"}}"#;
        for (method, path, headers, body, status, field, part) in [
            ("POST", "/v1/tasks", "", "{", 400, "body", "not JSON"),
            ("POST", "/v1/tasks", "", "[]", 422, "body", "holds no task"),
            ("POST", "/v1/tasks", "", "[{}, {}]", 422, "body", "/v1/batch"),
            ("POST", "/v1/tasks", "", r#"[{"action":{"sample":"ok"}}]"#, 422, "body", "/v1/batch"),
            ("PUT", "/v1/tasks/a", "", r#"[{"action":{"sample":"ok"}}]"#, 422, "body", "is a list"),
            (
                "POST",
                "/v1/tasks",
                "",
                r#"{"action":{"sample":"ok"},"params":{"A":["x"]}}"#,
                422,
                "params.A",
                "a mapping",
            ),
            (
                "PUT",
                "/v1/calendars/a",
                "",
                r#"{"intervals":[["a","b"]]}"#,
                422,
                "intervals",
                "is not an interval",
            ),
            ("POST", "/v1/tasks", "", "7", 422, "body", "a task"),
            (
                "POST",
                "/v1/tasks",
                "",
                r#"{"action":{"sampel":"ok"}}"#,
                422,
                "action",
                "did you mean `sample`",
            ),
            (
                "POST",
                "/v1/tasks",
                "",
                r#"{"policy":{"tries":"x"}}"#,
                422,
                "policy.tries",
                "a number",
            ),
            (
                "POST",
                "/v1/batch",
                "",
                r#"[{"action":{"sample":"ok"}},{"name":"x"}]"#,
                422,
                "[1].action",
                "missing",
            ),
            ("POST", "/v1/tasks", "", relative, 422, "action.dir", "absolute"),
            (
                "POST",
                "/v1/tasks",
                "content-type: text/plain",
                "{}",
                415,
                "Content-Type",
                "application/json",
            ),
            ("POST", "/v1/tasks?nmae=x", "", "{}", 400, "nmae", "unknown parameter"),
            ("POST", "/v1/tasks", "idempotency-key: ", "{}", 422, "Idempotency-Key", "1 to 200"),
            (
                "PUT",
                "/v1/tasks/a",
                "",
                r#"{"name":"b","action":{"sample":"ok"}}"#,
                422,
                "name",
                "PATCH",
            ),
            ("PUT", "/v1/tasks/7", "", r#"{"action":{"sample":"ok"}}"#, 404, "", "task 7"),
            ("PATCH", "/v1/tasks/a", "", "[]", 422, "body", "JSON object"),
            ("DELETE", "/v1/tasks", "", "", 405, "", "expected GET, POST"),
            ("GET", "/v1/runs/retry", "", "", 405, "", "expected POST"),
            ("GET", "/v1/task", "", "", 404, "", "openapi.json"),
            ("GET", "/v1/", "", "", 404, "", "openapi.json"),
            ("GET", "/v1/tasks?limit=x", "", "", 422, "limit", "a whole number"),
            ("GET", "/v1/tasks?limit=1001", "", "", 422, "limit", "1000"),
            ("GET", "/v1/tasks?cursor=x", "", "", 422, "cursor", "omit it"),
            ("GET", "/v1/tasks/%FF", "", "", 400, "path", "UTF-8"),
            ("GET", "/v1/runs/7", "", "", 422, "run", "TASK:NUMBER"),
            ("POST", "/v1/runs/7:1/resolve", "", "", 422, "as", "is missing"),
            ("POST", "/v1/nodes/1/replace", "", r#"{"new":"x"}"#, 422, "new", "not a number"),
            ("PUT", "/v1/calendars/a", "if-match: *", "", 422, "If-Match", "the ETag"),
            ("GET", "/v1/runs/7:1", "", "", 404, "", "run 7:1"),
            ("POST", "/v1/tasks/a/pause", "", r#"{"not":"x"}"#, 400, "not", "did you mean"),
            ("POST", "/v1/tasks/a/pause", "", r#"{"note":7}"#, 422, "note", "a text"),
            (
                "POST",
                "/v1/tasks/a/resume",
                "if-match: \"1\"",
                "",
                400,
                "If-Match",
                "compares no generations",
            ),
            // An empty object counts as no body, so the call reaches the node.
            ("POST", "/v1/tasks/7/resume", "", "{ }", 404, "", "task 7"),
            ("POST", "/v1/tasks/7/resume", "", r#"{"note":"x"}"#, 400, "body", "no body"),
        ] {
            let headers: Vec<&str> =
                Some(headers).filter(|header| !header.is_empty()).into_iter().collect();
            let response = node.http((method, path), &headers, body).await?;
            let what = format!("{method} {path} {body:.80}: {} {}", response.status, response.body);
            ensure!(response.status == status, "{what}");
            ensure!(response.header("content-type") == Some("application/problem+json"), "{what}");
            ensure!(status != 405 || response.header("allow").is_some(), "{what}");
            let problem: Value =
                serde_json::from_str(&response.body).with_context(|| what.clone())?;
            ensure!(problem["status"] == status && problem["code"].is_string(), "{what}");
            ensure!(problem["field"].as_str().unwrap_or_default() == field, "{what}");
            ensure!(
                problem["detail"].as_str().is_some_and(|detail| detail.contains(part)),
                "{what}"
            );
        }
        // The answer comes before the body.
        let admin = cluster.keys.admin();
        let large = http::request(Some(admin), ("POST", "/v1/tasks"), &[], "")
            .replace("Length: 0", "Length: 5000000");
        let stream = http::connect(&node.client, admin.cluster).await?;
        let (status, body) = http::parse(&http::send(stream, &large).await?)?;
        ensure!(status == 413 && body.contains("several requests"), "{status} {body}");
        let tasks = node.http(("GET", "/v1/tasks"), &[], "").await?.json()?;
        ensure!(tasks["tasks"] == json!([]), "{tasks}");
        Ok(())
    });
}

/// Whether the bytes of an answer have as long a body as its head announces.
fn is_complete(answer: &[u8]) -> bool {
    let answer = String::from_utf8_lossy(answer);
    answer.split_once("\r\n\r\n").is_some_and(|(head, body)| {
        let length = format!("content-length: {}", body.len());
        head.lines().any(|line| line == length)
    })
}

#[test]
fn response_with_unread_request_body_closes_the_connection() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut stream =
            http::connect(&cluster.nodes[0].client, cluster.keys.admin().cluster).await?;
        // Requests without a token are refused before their body is read. The first one has none.
        for (length, is_last) in [(0, false), (2, true)] {
            let request = http::request(None, ("POST", "/v1/tasks"), &[], "");
            let request = request.replace("HTTP/1.0", "HTTP/1.1");
            let request = request.replace("Length: 0", &format!("Length: {length}"));
            stream.write_all(request.as_bytes()).await?;
            let mut answer = Vec::new();
            while !is_complete(&answer) {
                ensure!(stream.read_buf(&mut answer).await? > 0, "closed within {answer:?}");
            }
            let answer = String::from_utf8(answer)?.to_lowercase();
            ensure!(
                answer.starts_with("http/1.1 401")
                    && answer.contains("\r\nconnection: close\r\n") == is_last,
                "{length} bytes: {answer}"
            );
        }
        Ok(())
    });
}

#[test]
fn each_route_needs_a_token() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let api = node.http(("GET", "/v1/openapi.json"), &[], "").await?.json()?;
        let paths = api["paths"].as_object().context("no paths")?;
        ensure!(paths.len() > 40, "only {} paths", paths.len());
        let cluster = cluster.keys.admin().cluster;
        for (path, methods) in paths {
            for method in methods.as_object().into_iter().flat_map(|methods| methods.keys()) {
                let method = method.to_uppercase();
                let path = format!("/v1{path}");
                let response =
                    http::call(&node.client, None, cluster, (&method, &path), &[], "{}").await?;
                ensure!(
                    response.status == 401,
                    "{method} {path}: {} {}",
                    response.status,
                    response.body
                );
            }
        }
        Ok(())
    });
}

#[test]
fn repeated_request_is_executed_once() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let task = json!({ "schedule": { "in": "1h" }, "action": { "sample": "ok" } }).to_string();
        let first = node.http(("POST", "/v1/tasks"), &["idempotency-key: a"], &task).await?;
        ensure!(first.status == 201 && first.header("idempotency-key") == Some("a"), "{first:?}");
        let again = node.http(("POST", "/v1/tasks"), &["idempotency-key: a"], &task).await?;
        ensure!(again.body == first.body, "{again:?}");
        let other = task.replace("1h", "2h");
        let refused = node.http(("POST", "/v1/tasks"), &["idempotency-key: a"], &other).await?;
        ensure!(refused.status == 422, "{refused:?}");
        // The node makes a key for a request without one.
        let first = node.http(("POST", "/v1/tasks"), &[], &task).await?;
        let key =
            format!("idempotency-key: {}", first.header("idempotency-key").context("no key")?);
        let again = node.http(("POST", "/v1/tasks"), &[&key], &task).await?;
        ensure!(again.body == first.body, "{again:?}");
        let list = format!("[{task}, {task}]");
        let both = node.http(("POST", "/v1/batch"), &["idempotency-key: b"], &list).await?;
        let again = node.http(("POST", "/v1/batch"), &["idempotency-key: b"], &list).await?;
        ensure!(again.body == both.body, "{again:?}");
        let tasks = node.http(("GET", "/v1/tasks"), &[], "").await?.json()?;
        ensure!(tasks["tasks"].as_array().map(Vec::len) == Some(4), "{tasks}");
        Ok(())
    });
}

#[test]
fn conditional_updates_check_the_task_generation() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let put = async |headers: &[&str], every: &str| {
            let task = json!({ "schedule": { "every": every }, "action": { "sample": "ok" } });
            node.http(("PUT", "/v1/tasks/report"), headers, &task.to_string()).await
        };
        let created = put(&["if-none-match: *"], "5m").await?;
        let tag = created.header("etag").context("no ETag")?.to_owned();
        ensure!(created.status == 201 && created.json()?["result"] == "created", "{created:?}");
        ensure!(put(&["if-none-match: *"], "6m").await?.status == 412);
        ensure!(put(&[], "5m").await?.json()?["result"] == "unchanged");
        let updated = put(&[&format!("if-match: {tag}")], "6m").await?;
        ensure!(updated.json()?["result"] == "updated", "{updated:?}");
        let late = put(&[&format!("if-match: {tag}")], "7m").await?;
        ensure!(late.status == 412, "{late:?}");
        let patch =
            json!({ "labels": { "team": "a" }, "schedule": { "cron": "@daily" } }).to_string();
        node.http(("PATCH", "/v1/tasks/report"), &[], &patch).await?.json()?;
        let patch = json!({ "labels": null, "policy": { "tries": 3 } }).to_string();
        node.http(("PATCH", "/v1/tasks/report"), &[], &patch).await?.json()?;
        let task = node.http(("GET", "/v1/tasks/report"), &[], "").await?.json()?;
        let expected = json!({
            "name": "report", "schedule": { "cron": "@daily" },
            "action": { "sample": "ok" }, "policy": { "tries": 3 },
        });
        ensure!(task["document"] == expected, "{task}");
        Ok(())
    });
}

#[test]
fn repeated_update_returns_first_response_despite_stale_precondition() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let every = |every: &str| {
            json!({ "schedule": { "every": every }, "action": { "sample": "ok" } }).to_string()
        };
        let tries = |tries: u64| json!({ "policy": { "tries": tries } }).to_string();
        let path = "/v1/tasks/report";
        for (key, method, condition, body) in [
            ("idempotency-key: a", "PUT", "if-none-match: *", every("300d")),
            ("idempotency-key: b", "PUT", "if-match: \"1\"", every("400d")),
            ("idempotency-key: c", "PATCH", "if-match: \"2\"", tries(3)),
        ] {
            let first = node.http((method, path), &[key, condition], &body).await?;
            first.json()?;
            let again = node.http((method, path), &[key, condition], &body).await?;
            let seen = |answer: &http::Response| {
                let tag = answer.header("etag").map(str::to_owned);
                (answer.status, answer.body.clone(), tag)
            };
            ensure!(seen(&again) == seen(&first), "{first:?}\n{again:?}");
            let other = node.http((method, path), &[key], &every("500d")).await?;
            ensure!(other.status == 422, "{other:?}");
        }
        // Another client changes the task. A late repeat neither reverts that nor fails.
        node.http(("PATCH", path), &[], &tries(5)).await?.json()?;
        let headers = ["idempotency-key: b", "if-match: \"1\""];
        let late = node.http(("PUT", path), &headers, &every("400d")).await?;
        ensure!(
            late.json()?["result"] == "updated" && late.header("etag") == Some("\"2\""),
            "{late:?}"
        );
        let task = node.http(("GET", path), &[], "").await?.json()?;
        ensure!(task["document"]["policy"]["tries"] == 5 && task["generation"] == 4, "{task}");
        // A request that has found the task as it wants it is remembered, too.
        let wanted = json!({
            "schedule": { "every": "400d" }, "action": { "sample": "ok" }, "policy": { "tries": 5 },
        });
        for tries_by_now in [5, 6] {
            let put =
                node.http(("PUT", path), &["idempotency-key: e"], &wanted.to_string()).await?;
            ensure!(
                put.json()?["result"] == "unchanged" && put.header("etag") == Some("\"4\""),
                "{put:?}"
            );
            let task = node.http(("GET", path), &[], "").await?.json()?;
            ensure!(task["document"]["policy"]["tries"] == tries_by_now, "{task}");
            node.http(("PATCH", path), &[], &tries(6)).await?.json()?;
        }
        // The first try takes away the name in the path.
        let rename = json!({ "name": "summary" }).to_string();
        for _ in 0..2 {
            let renamed = node.http(("PATCH", path), &["idempotency-key: d"], &rename).await?;
            ensure!(renamed.json()?["result"] == "updated", "{renamed:?}");
        }
        Ok(())
    });
}

#[test]
fn lists_are_read_page_by_page() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let task =
            |number: usize| json!({ "name": format!("t{number}"), "action": { "sample": "fail" } });
        let list = Value::from((0..7).map(task).collect::<Vec<_>>());
        let results = node.http(("POST", "/v1/batch"), &[], &list.to_string()).await?.json()?;
        ensure!(results["results"].as_array().map(Vec::len) == Some(7), "{results}");
        for number in 0..7 {
            node.http(("GET", &format!("/v1/tasks/t{number}?wait=30s")), &[], "").await?.json()?;
        }
        let mut path = "/v1/tasks?limit=3&failing".to_owned();
        let mut names = Vec::new();
        loop {
            let page = node.http(("GET", &path), &[], "").await?;
            let tasks = page.json()?["tasks"].as_array().cloned().unwrap_or_default();
            for task in &tasks {
                names.push(text(task, "name")?.to_owned());
            }
            let Some(link) = page.header("link") else { break };
            let next = link.strip_prefix('<').and_then(|link| link.split_once(">; rel=\"next\""));
            path = format!("/v1/tasks{}", next.context("no link")?.0);
        }
        // The list begins with the task that has failed last.
        names.sort();
        let all: Vec<_> = (0..7).map(|number| format!("t{number}")).collect();
        ensure!(names == all, "{names:?}");
        let elsewhere = "/v1/runs/retry?namespace=shop";
        let none = node.http(("POST", elsewhere), &[], "").await?.json()?;
        ensure!(none["done"] == 0, "runs of another namespace were changed: {none}");
        // Each step changes some runs. A repeated step changes no run again.
        let retry = "/v1/runs/retry?since=1h&limit=4";
        let first = node.http(("POST", retry), &["idempotency-key: r"], "").await?.json()?;
        ensure!(first["done"] == 4 && first["next_cursor"].is_string(), "{first}");
        Ok(())
    });
}

/// Without a quorum, a change is refused with what is needed to repeat it.
#[test]
fn response_without_quorum_has_retry_after_and_idempotency_key() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        for index in [0, 1] {
            cluster.nodes[index].kill9().await?;
        }
        let node = &cluster.nodes[2];
        let task = json!({ "action": { "sample": "ok" } }).to_string();
        let refused = node.http(("POST", "/v1/tasks"), &[], &task).await?;
        ensure!(refused.status == 503 && refused.header("retry-after").is_some(), "{refused:?}");
        let key =
            format!("idempotency-key: {}", refused.header("idempotency-key").context("no key")?);
        let status = node.http(("GET", "/v1/status"), &[], "").await?.json()?;
        ensure!(status["confirmed"] == false, "{status}");
        repeat_until_done(cluster, &task, &key).await
    });
}

async fn repeat_until_done(cluster: &mut Cluster, task: &str, key: &str) -> Result<()> {
    cluster.start(0)?;
    cluster.leader().await?;
    let node = &cluster.nodes[2];
    for _ in 0..2 {
        eventually("the task is accepted", Duration::from_secs(30), async || {
            node.http(("POST", "/v1/tasks"), &[key], task).await?.json()
        })
        .await?;
    }
    let tasks = node.http(("GET", "/v1/tasks"), &[], "").await?.json()?;
    ensure!(tasks["tasks"].as_array().map(Vec::len) == Some(1), "{tasks}");
    Ok(())
}

#[test]
fn parent_parameter_lists_the_children_of_a_run_in_pages() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let (parent, workers) = crate::run_on_each_node(cluster).await?;
        let node = &cluster.nodes[0];
        let get = async |path: &str| node.http(("GET", path), &[], "").await?.json();
        let all = get("/v1/runs").await?;
        ensure!(all["runs"].as_array().map(Vec::len) == Some(1), "only the parent: {all}");
        ensure!(all["runs"][0]["children"]["finished"] == 3, "{all}");

        let path = format!("/v1/runs?parent={parent}&limit=2");
        let first = get(&path).await?;
        let second = get(&format!("{path}&cursor={}", text(&first, "next_cursor")?)).await?;
        for (page, workers) in [(&first, &workers[..2]), (&second, &workers[2..])] {
            let children = page["runs"].as_array().context("no runs")?;
            ensure!(children.len() == workers.len(), "{page}");
            for (child, worker) in children.iter().zip(workers) {
                ensure!(
                    child["parent"] == parent
                        && child["worker"] == *worker
                        && child["state"] == "FINISHED",
                    "{worker}: {child}"
                );
            }
        }
        let failed = get(&format!("{path}&state=failed")).await?;
        ensure!(failed["runs"] == json!([]), "{failed}");
        for (parent, expected) in [("7", 422), ("7:1", 404)] {
            let (status, body) = node.get(&format!("/v1/runs?parent={parent}")).await?;
            ensure!(status == expected, "{parent}: {status} {body}");
        }
        Ok(())
    });
}
