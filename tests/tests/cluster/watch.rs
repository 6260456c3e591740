//! Watchers of changes that are disconnected again and again, and continue on other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Node, Plan, http, scenario};
use sched_trust::Token;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::SCENARIO_TIMEOUT;

/// Longest silence: heartbeats come more often.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Tasks that are submitted, each with several changes.
const TASKS: usize = 200;
/// Events after which a watcher is disconnected.
const EVENTS_PER_CONNECTION: usize = 50;

/// An event: its name, id and data.
type Event = (String, String, Value);

/// Returns the entry of an event, and its number within the entry.
fn parse_event_id(id: &str) -> Result<(u64, u32)> {
    let (entry, number) = id.split_once('.').with_context(|| format!("{id:?} names no event"))?;
    Ok((entry.parse()?, number.parse()?))
}

/// Name of the events that only say where to continue.
const BOOKMARK: &str = "bookmark";
/// Path of all events.
const WATCH_ALL_PATH: &str = "/v1/watch";

/// Reads events after one, until `is_enough`, and disconnects.
async fn watch(
    node: &Node,
    token: &Token,
    (path, after): (&str, Option<&str>),
    mut is_enough: impl FnMut(&Event) -> bool,
) -> Result<()> {
    let last = after.map(|id| format!("last-event-id: {id}"));
    let headers: Vec<&str> = last.as_deref().into_iter().collect();
    let request = http::request(Some(token), ("GET", path), &headers, "");
    let mut stream = http::connect(&node.client, token.cluster).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut lines = BufReader::new(stream).lines();
    let mut event: Event = Default::default();
    loop {
        let line = timeout(SILENCE_MAX, lines.next_line()).await.context("silence")??;
        let line = line.context("the stream has ended")?;
        match line.split_once(": ") {
            Some(("event", name)) => event.0 = name.to_owned(),
            Some(("id", id)) => event.1 = id.to_owned(),
            Some(("data", data)) => event.2 = serde_json::from_str(data)?,
            _ if line.is_empty()
                && !event.1.is_empty()
                && is_enough(&std::mem::take(&mut event)) =>
            {
                return Ok(());
            }
            _ => {}
        }
    }
}

#[test]
fn a_watcher_that_changes_nodes_misses_nothing_and_sees_nothing_twice() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let admin = cluster.keys.admin();
        let mut last = String::new();
        watch(&cluster.nodes[0], admin, (WATCH_ALL_PATH, None), |event| {
            // The first event only says where to continue.
            last.clone_from(&event.1);
            true
        })
        .await?;
        let tasks: Vec<_> =
            (0..TASKS).map(|_| serde_json::json!({ "action": { "sample": "ok" } })).collect();
        let body = Value::from(tasks).to_string();
        cluster.nodes[0].http(("POST", "/v1/batch"), &[], &body).await?.json()?;
        let mut ids = BTreeSet::new();
        let mut ended = BTreeSet::new();
        for turn in 0.. {
            let mut seen = 0;
            let mut problem = None;
            let node = &cluster.nodes[turn % cluster.nodes.len()];
            let from = last.clone();
            watch(node, admin, (WATCH_ALL_PATH, Some(&from)), |(name, id, data)| {
                last.clone_from(id);
                if name == BOOKMARK {
                    return false;
                }
                seen += 1;
                if name == "reset" || !parse_event_id(id).is_ok_and(|place| ids.insert(place)) {
                    problem = Some(format!("{name} {id} after {from}"));
                }
                if name == "task" && data["state"] == "FINISHED" {
                    ended.extend(data["id"].as_u64());
                }
                problem.is_some() || seen == EVENTS_PER_CONNECTION || ended.len() == TASKS
            })
            .await?;
            ensure!(problem.is_none(), "lost or repeated: {problem:?}");
            if ended.len() == TASKS {
                break;
            }
        }
        // Another reader, without breaks, sees the same events.
        let mut all = BTreeSet::new();
        let (first, _) = *ids.first().context("no events")?;
        let before = (first - 1).to_string();
        let newest = last.clone();
        watch(&cluster.nodes[1], admin, (WATCH_ALL_PATH, Some(&before)), |(name, id, _)| {
            if name != BOOKMARK {
                all.extend(parse_event_id(id));
            }
            *id == newest
        })
        .await?;
        ensure!(all.is_superset(&ids), "{:?}", ids.difference(&all).next());
        let missed: Vec<_> = all.difference(&ids).collect();
        ensure!(missed.is_empty(), "the first reader has missed {missed:?}");
        Ok(())
    });
}

#[test]
fn namespace_watcher_gets_no_events_of_other_namespaces() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let mut begin = String::new();
        watch(node, admin, (WATCH_ALL_PATH, None), |event| {
            begin.clone_from(&event.1);
            true
        })
        .await?;
        for (name, namespace) in [("other", "office"), ("own", "shop")] {
            let task = serde_json::json!({
                "name": name,
                "namespace": namespace,
                "action": { "sample": "ok" },
            });
            let accepted = node.http(("POST", "/v1/tasks"), &[], &task.to_string()).await?;
            accepted.json()?;
        }
        let mut names = BTreeSet::new();
        let path = "/v1/watch?namespace=shop&kinds=task";
        watch(node, admin, (path, Some(&begin)), |(_, _, data)| {
            names.extend(data["name"].as_str().map(str::to_owned));
            data["name"] == "own"
        })
        .await?;
        ensure!(names == BTreeSet::from(["own".to_owned()]), "{names:?}");
        Ok(())
    });
}
