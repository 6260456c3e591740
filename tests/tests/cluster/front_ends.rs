//! The node owns each rule, so all front ends give the same answer.

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, binaries, cli, eventually, scenario};
use serde_json::{Value, json};

use crate::dashboard::{FORM_CONTENT_TYPE, field};
use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, text};

/// One document on each line. An invalid one has a part of its refusal beside it.
const CASES: &str = include_str!("front_ends.jsonl");

/// Enqueues the documents of the cases on standard input as `Python-NUMBER`, and prints the list of
/// refusals.
const PYTHON: &str = "
import json, sys
from sched_client import Client, errors
client, answers = Client(sys.argv[1]), []
for number, line in enumerate(sys.stdin):
    try:
        client.enqueue(json.loads(line)['document'] | {'name': f'Python-{number}'})
        answers.append('')
    except errors.Refused as refusal:
        answers.append(str(refusal))
print(json.dumps(answers))
";

/// Returns the Python library's answer to each case. One process submits them all, because each
/// start costs a second of processor time.
async fn submit_cases_from_python(cluster: &Cluster) -> Result<Vec<String>> {
    let top = binaries::repository();
    let mut python = tokio::process::Command::new(top.join(".tools/python/bin/python"));
    cluster.keys.set_credentials(&mut python);
    python.args(["-c", PYTHON, &cluster.nodes[0].client]).current_dir(top.join("clients/python"));
    Ok(serde_json::from_str(&cli::run(python, Some(CASES.as_bytes())).await?.expect_success()?)?)
}

#[derive(Clone, Copy, Debug)]
enum FrontEnd {
    JsonFile,
    YamlFile,
    Post,
    Put,
    Dashboard,
}

impl FrontEnd {
    const ALL: [Self; 5] = [Self::JsonFile, Self::YamlFile, Self::Post, Self::Put, Self::Dashboard];

    /// Submits a document with a name, and returns all that the front end says.
    async fn submit(self, cluster: &Cluster, document: &Value) -> Result<String> {
        let node = &cluster.nodes[0];
        let json = document.to_string();
        Ok(match self {
            Self::JsonFile => {
                cluster.cli_with_input(&["enqueue", "-f", "-"], Some(json.as_bytes())).await?.stderr
            }
            Self::YamlFile => {
                let yaml = format!("---\n{json}");
                cluster.cli_with_input(&["enqueue", "-f", "-"], Some(yaml.as_bytes())).await?.stderr
            }
            Self::Post => node.http(("POST", "/v1/tasks"), &[], &json).await?.body,
            Self::Put => {
                let path = format!("/v1/tasks/{}", text(document, "name")?);
                node.http(("PUT", &path), &[], &json).await?.body
            }
            Self::Dashboard => save_in_editor(cluster, "/ui/tasks/new", &json).await?,
        })
    }
}

/// Sends the form of the dashboard's editor, and returns the page that answers it.
async fn save_in_editor(cluster: &Cluster, path: &str, document: &str) -> Result<String> {
    let node = &cluster.nodes[0];
    let page = node.http(("GET", path), &[], "").await?.body;
    let mut form = format!(
        "do=save&document={}",
        document.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>()
    );
    for name in ["key", "proof", "generation"] {
        form += &format!("&{name}={}", field(&page, name)?);
    }
    Ok(node.http(("POST", path), &[FORM_CONTENT_TYPE], &form).await?.body)
}

// Tier: ci, with client.
#[test]
fn every_client_interface_gives_the_same_answer_to_a_task_document() {
    scenario(Plan::nodes(1).with_arg("--slots=0"), 2 * SCENARIO_TIMEOUT, async |cluster| {
        for line in [
            "calendar set holidays --day 2037-12-25",
            "namespace set default --users nobody",
            "enqueue --name a --every 1h --sample ok",
            "enqueue --name b --every 1h --sample ok",
        ] {
            cluster.cli(&line.split(' ').collect::<Vec<_>>()).await?.expect_success()?;
        }
        cluster
            .cli_with_input(&["secret", "set", "api"], Some(b"value"))
            .await?
            .expect_success()?;
        let node = &cluster.nodes[0];
        let python_answers = submit_cases_from_python(cluster).await?;
        for (number, line) in CASES.lines().enumerate() {
            let mut case: Value = serde_json::from_str(line)?;
            let mut answers = vec![(format!("Python-{number}"), python_answers[number].clone())];
            for front_end in FrontEnd::ALL {
                let name = format!("{front_end:?}-{number}");
                case["document"]["name"] = json!(name);
                answers.push((name, front_end.submit(cluster, &case["document"]).await?));
            }
            let mut first = None;
            for (name, answer) in answers {
                let stored = node.http(("GET", &format!("/v1/tasks/{name}")), &[], "").await?;
                if let Some(refusal) = case["refused"].as_str() {
                    ensure!(
                        stored.status == 404 && answer.contains(refusal),
                        "{name}: {line}\n{answer}"
                    );
                    continue;
                }
                let mut stored =
                    stored.json().with_context(|| format!("{name}: {line}\n{answer}"))?["document"]
                        .take();
                stored["name"].take();
                let first = first.get_or_insert_with(|| stored.clone());
                ensure!(stored == *first, "{name}: {line}\n{stored}\n{first}");
            }
        }
        Ok(())
    });
}

#[test]
fn task_that_ended_with_its_parent_is_created_anew_by_every_front_end() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let parent = ["--name", "a", "--manual", "--sample", "ok"];
        let child =
            json!({ "name": "b", "schedule": { "after_each": "a" }, "action": { "sample": "ok" } });
        cluster.enqueue(&parent).await?;
        FrontEnd::Put.submit(cluster, &child).await?;
        for front_end in [FrontEnd::JsonFile, FrontEnd::Put, FrontEnd::Dashboard] {
            cluster.cli(&["dequeue", "a"]).await?.expect_success()?;
            cluster.enqueue(&parent).await?;
            match front_end {
                FrontEnd::Dashboard => {
                    save_in_editor(cluster, "/ui/tasks/b/edit", &child.to_string()).await?
                }
                _ => front_end.submit(cluster, &child).await?,
            };
            cluster.cli(&["run", "a", "--wait"]).await?.expect_success()?;
            eventually(&format!("b runs after {front_end:?}"), EVENT_TIMEOUT, async || {
                let task = cluster.json(&["get", "b"]).await?;
                ensure!(task["finished"] == 1 && task["ended_at"].is_null(), "{task}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn every_front_end_reports_a_cluster_without_workers() {
    scenario(Plan::nodes(1).with_arg("--slots=0"), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        for answer in [
            cluster.cli(&["status"]).await?.expect_success()?,
            node.http(("GET", "/v1/status"), &[], "").await?.body,
            node.http(("GET", "/ui/now"), &[], "").await?.body,
        ] {
            ensure!(
                answer.contains("no worker is connected") && !answer.contains("healthy"),
                "{answer}"
            );
        }
        Ok(())
    });
}

#[test]
fn command_line_and_http_give_the_same_warnings() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["calendar", "set", "holidays", "--day", "2037-01-31"]).await?;
        let schedule = json!({
            "rrule": "FREQ=MONTHLY",
            "dtstart": "2037-01-31T12:00:00Z",
            "calendars": ["holidays"],
        });
        for front_end in [FrontEnd::JsonFile, FrontEnd::Post, FrontEnd::Put] {
            let document = json!({
                "name": format!("{front_end:?}"),
                "schedule": schedule,
                "action": {"queue": "none"},
            });
            let reply = front_end.submit(cluster, &document).await?;
            for warning in [
                "no worker serves queue",
                "without day 31 are skipped",
                "next run is on Tue 2037-03-31",
            ] {
                ensure!(reply.contains(warning), "{front_end:?} lacks {warning:?}: {reply}");
            }
        }
        Ok(())
    });
}
