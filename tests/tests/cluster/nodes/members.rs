//! Membership changes by an operator: join, promote, demote, transfer leadership, remove and
//! replace.

use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1::Node;
use sched_proto::v1::NodeRole::{self, Follower, Learner};
use sched_tests::cli::combined_output;
use sched_tests::{Cluster, Plan, eventually, scenario};

use crate::{SCENARIO_TIMEOUT, rows};

#[test]
fn dead_node_is_replaced() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let task = cluster.enqueue(&["--in", "1h", "--sample", "ok"]).await?.to_string();
        let dead = cluster.leader().await?;
        let dead_id = id(cluster, dead).await?;
        let dead_name = cluster.nodes[dead].name.clone();
        cluster.kill9(dead).await?;
        cluster.leader().await?;
        let known = cluster.json(&["cluster", "nodes"]).await?;
        let named = rows(&known)?
            .iter()
            .any(|node| node["id"] == *dead_id.to_string() && node["name"] == *dead_name);
        ensure!(named, "the new leader knows the name of the dead one: {known}");

        let new = cluster.add(&[])?;
        cluster.start(new)?;
        let new_id = eventually("the new node is a member", Duration::from_secs(30), async || {
            id(cluster, new).await
        })
        .await?;
        ensure!(role(cluster, new_id).await? == Some(Learner), "a newcomer does not vote");
        let swapped = cluster.cli(&["cluster", "replace", &new_id.to_string(), &dead_name]).await?;
        ensure!(swapped.stderr.contains("name the node that leaves first"), "{swapped:?}");
        cluster.json(&["cluster", "replace", &dead_name, &new_id.to_string()]).await?;
        ensure!(role(cluster, new_id).await? == Some(Follower), "the new node votes");
        ensure!(role(cluster, dead_id).await?.is_none(), "the dead node is gone");
        // Repeating the command, as after a lost answer, changes nothing.
        cluster.json(&["cluster", "replace", &dead_id.to_string(), &new_id.to_string()]).await?;

        // With three voters again, any one of them can fail.
        let follower = cluster.follower().await?;
        cluster.kill9(follower).await?;
        cluster.enqueue(&["--in", "1h", "--sample", "ok"]).await?;
        cluster.cli_ok_at(new, &["get", &task]).await.map(drop)
    });
}

#[test]
fn changes_do_not_rely_on_a_node_without_a_quorum() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let leader = cluster.leader().await?;
        let members = cluster.endpoints().join(",");
        // It answers clients, and never finds the cluster.
        let stray = cluster.add(&[])?;
        let absent = cluster.add(&[])?;
        let nowhere = cluster.nodes[absent].peer.clone();
        cluster.nodes[stray].set_arguments(vec!["--join".to_owned(), nowhere]);
        cluster.start(stray)?;
        let status = eventually("the node answers", Duration::from_secs(30), async || {
            cluster.nodes[stray].status().await
        })
        .await?;
        ensure!(!status.confirmed, "{status:?}");

        let name = &cluster.nodes[leader].name;
        let alone = cluster.cli_at(stray, &["cluster", "demote", name, "--deadline=5s"]).await?;
        alone.expect_failure(3, &["no quorum confirmed"])?;
        // It asks only at a terminal.
        let mut clear_spool = cluster.command_at(stray, &["clear-spool", "--deadline=5s"])?;
        let asked = combined_output(&clear_spool.stdin(File::open("/dev/ptmx")?).output().await?);
        ensure!(asked.contains("no quorum confirmed"), "{asked}");
        let stray_first = format!("--endpoint={},{members}", cluster.nodes[stray].client);
        cluster.cli_ok(&[&stray_first, "cluster", "hand-over"]).await?;
        ensure!(cluster.leader().await? != leader, "{name} still leads");
        cluster.cli_ok(&[&stray_first, "cluster", "demote", name]).await?;
        ensure!(role(cluster, cluster.nodes[leader].id()?).await? == Some(Learner));
        Ok(())
    });
}

#[test]
fn a_running_leader_is_replaced_and_exits() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let old = cluster.leader().await?;
        let new = cluster.add(&[])?;
        cluster.start(new)?;
        let [leaves, votes] = [old, new].map(|node| cluster.nodes[node].name.clone());
        let nodes = cluster.json(&["cluster", "replace", &leaves, &votes]).await?;
        let roles: Vec<_> = rows(&nodes)?.iter().map(|node| &node["role"]).collect();
        ensure!(roles.len() == 3 && roles.iter().all(|role| *role != "LEARNER"), "{nodes}");
        let status = cluster.wait_for_exit(old, Duration::from_secs(30)).await?;
        ensure!(status.code() == Some(78), "{status}");
        Ok(())
    });
}

#[test]
fn new_node_can_be_promoted_by_name_right_after_start() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let new = cluster.add(&[])?;
        let name = cluster.nodes[new].name.clone();
        cluster.start(new)?;
        cluster.json(&["cluster", "promote", &name]).await?;
        ensure!(
            role(cluster, id(cluster, new).await?).await? == Some(Follower),
            "the new node votes"
        );
        Ok(())
    });
}

#[test]
fn removed_member_exits_with_advice() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let gone = cluster.follower().await?;
        let away = Duration::from_secs(30);
        let gone_id = id(cluster, gone).await?.to_string();
        // A node is removed while it is stopped and cannot be told.
        cluster.sigterm(gone).await?;
        cluster.json(&["cluster", "remove", &gone_id]).await?;
        for start in 1..=2 {
            cluster.start(gone)?;
            let status = cluster.wait_for_exit(gone, away).await?;
            let log = cluster.nodes[gone].log()?;
            ensure!(status.code() == Some(78), "start {start}: {status}: {log}");
            let advice = "this node was removed from the cluster; to add it again, empty its \
                          data folder and use --join";
            ensure!(log.matches(advice).count() == start, "start {start}: {log}");
        }
        let workers = cluster.json(&["workers"]).await?;
        let name = cluster.nodes[gone].name.clone();
        ensure!(
            rows(&workers)?
                .iter()
                .all(|worker| worker["name"] != *name || worker["state"] != "CONNECTED"),
            "{workers}"
        );

        // Another node is removed while it has work: it finishes its runs, then exits.
        let leaves = cluster.follower().await?;
        let leaves_id = id(cluster, leaves).await?.to_string();
        let go = cluster.file("go");
        let mark = cluster.nodes[leaves].name.clone();
        let script = format!("until [ -e {} ]; do sleep 0.05; done", go.display());
        let drained = rows(&workers)?.iter().filter_map(|worker| worker["name"].as_str());
        for other in drained.filter(|name| **name != mark) {
            cluster.cli_ok(&["workers", "drain", other]).await?;
        }
        let task = cluster.enqueue(&["--", "/bin/sh", "-c", &script]).await?.to_string();
        let runs_there =
            |run: &serde_json::Value| run["state"] == "RUNNING" && run["worker"] == *mark;
        cluster.wait_for_run(&task, away, runs_there).await?;
        // The remaining voter is a majority, because removed nodes and learners have no vote.
        cluster.json(&["cluster", "remove", &leaves_id]).await?;
        let leaving = &cluster.nodes[leaves];
        leaving.wait_for_log("this node was removed", away).await?;
        cluster.nodes[leaves].check_alive()?;
        std::fs::write(&go, "")?;
        cluster.cli_ok(&["wait", &task]).await?;
        let status = cluster.wait_for_exit(leaves, away).await?;
        ensure!(status.code() == Some(78), "{status}");
        Ok(())
    });
}

#[test]
fn leadership_is_transferred_and_the_leader_can_be_removed() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let first = cluster.leader().await?;
        let nodes = cluster.json(&["cluster", "hand-over"]).await?;
        ensure!(rows(&nodes)?.iter().all(|node| node["reachable"] == true), "{nodes}");
        let second = cluster.leader().await?;
        ensure!(first != second, "the same node leads");
        // Repeated after a lost answer, a request that names the old leader moves nothing.
        let from = format!(r#"{{"from":"{}"}}"#, id(cluster, first).await?);
        let target = ("POST", "/v1/nodes/hand-over");
        cluster.nodes[second].http(target, &[], &from).await?.json()?;
        ensure!(cluster.leader().await? == second, "transferred again");
        let unnamed = cluster.nodes[second].http(target, &[], "").await?;
        ensure!(unnamed.status == 422 && unnamed.body.contains("from"), "{unnamed:?}");

        let leaves = id(cluster, second).await?.to_string();
        cluster.json(&["cluster", "demote", &leaves]).await?;
        ensure!(cluster.leader().await? != second, "a node that does not vote leads");
        ensure!(role(cluster, leaves.parse()?).await? == Some(Learner), "demoted");
        cluster.json(&["cluster", "promote", &leaves]).await?;
        ensure!(role(cluster, leaves.parse()?).await? == Some(Follower), "promoted again");

        let leader = cluster.leader().await?;
        let leaves = id(cluster, leader).await?.to_string();
        cluster.json(&["cluster", "remove", &leaves]).await?;
        ensure!(role(cluster, leaves.parse()?).await?.is_none(), "the leader left");
        cluster.kill9(leader).await?;
        cluster.enqueue(&["--in", "1h", "--sample", "ok"]).await.map(drop)
    });
}

#[test]
fn membership_change_that_loses_the_quorum_is_rejected() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let upgrade = ["--deadline", "30s", "cluster", "upgrade"];
        cluster.cli_ok(&upgrade).await?;
        let down = cluster.follower().await?;
        cluster.kill9(down).await?;
        let up = cluster.follower().await?;
        let up = id(cluster, up).await?.to_string();
        // Two voters would remain, and one of them is down.
        eventually("the leader knows that it is down", Duration::from_secs(10), async || {
            let nodes = cluster.json(&["cluster", "nodes"]).await?;
            let reachable = rows(&nodes)?.iter().filter(|node| node["reachable"] == true).count();
            ensure!(reachable == 2, "{nodes}");
            Ok(())
        })
        .await?;
        for verb in ["demote", "remove"] {
            let ran = cluster.cli(&["cluster", verb, &up]).await?;
            ensure!(ran.code == 1, "{verb}: {ran:?}");
            ensure!(ran.stderr.contains("a majority is 2"), "{verb}: {ran:?}");
        }
        let ran = cluster.cli(&["cluster", "promote", "4711"]).await?;
        ensure!(ran.code == 4 && ran.stderr.contains("node 4711"), "{ran:?}");
        let ran = cluster.cli(&["cluster", "promote", "n9", "--deadline", "5s"]).await?;
        ensure!(
            ran.code == 2 && ran.stderr.contains("no member is called \"n9\"; members: "),
            "{ran:?}"
        );
        // There is nothing to upgrade, so it does not matter that a node is down.
        let ran = cluster.cli(&upgrade).await?;
        ensure!(ran.code == 0 && ran.stdout.starts_with("already at feature level"), "{ran:?}");
        // Promoting a voter changes nothing. Nodes can be given by name.
        let name = format!("n{}", cluster.leader().await? + 1);
        cluster.json(&["cluster", "promote", &name]).await?;
        Ok(())
    });
}

/// Returns the id of a member.
async fn id(cluster: &Cluster, index: usize) -> Result<u64> {
    let address = &cluster.nodes[index].client;
    let nodes = cluster.client()?.confirmed_status().await?.nodes;
    let node = nodes.iter().find(|node| node.client_address == *address);
    Ok(node.with_context(|| format!("no member at {address}: {nodes:?}"))?.id)
}

/// Returns the role of a node, or `None` if it is no member.
async fn role(cluster: &Cluster, id: u64) -> Result<Option<NodeRole>> {
    let nodes = cluster.client()?.confirmed_status().await?.nodes;
    Ok(nodes.iter().find(|node| node.id == id).map(Node::role))
}
