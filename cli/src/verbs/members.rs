//! The verbs below `cluster`, and changes of the membership.

use super::{CommandContext, backup, trust};
use crate::args::{ClusterVerb, ReplaceNodeArgs};
use crate::error::CliError;
use crate::{output, view};
use sched_client::{Client, ClientError, v1};
use sched_proto::convert::failure;
use sched_proto::v1::change_members_request::Change;
use sched_proto::v1::{FailureKind, HandOver, Node, NodeRole, NodesReply, ReplaceMember};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between checks of a node that is catching up: far shorter than any copy that is worth waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) async fn run_cluster_command(
    cluster: &CommandContext,
    verb: &ClusterVerb,
    patience: Duration,
) -> Result<(), CliError> {
    let reply = match verb {
        ClusterVerb::Promote(of) => {
            let node = wait_for_node(cluster, &of.node, patience).await?;
            change_after_catch_up(cluster, Change::Promote(node), node, patience).await?
        }
        ClusterVerb::Demote(of) => {
            let node = find_node(cluster, &of.node).await?;
            change_members(&cluster.client, Change::Demote(node)).await?
        }
        ClusterVerb::Remove(of) => {
            let node = find_node(cluster, &of.node).await?;
            change_members(&cluster.client, Change::Remove(node)).await?
        }
        ClusterVerb::Replace(ReplaceNodeArgs { old, new }) => {
            let (old, new) = (find_node(cluster, old).await?, wait_for_node(cluster, new, patience).await?);
            change_after_catch_up(cluster, Change::Replace(ReplaceMember { old, new }), new, patience).await?
        }
        ClusterVerb::HandOver => transfer_leadership(cluster, patience).await?,
        ClusterVerb::Nodes => return super::cluster::nodes(cluster).await,
        ClusterVerb::ResetClock => return super::cluster::reset_clock(cluster).await,
        ClusterVerb::Keys => {
            return trust::show_cluster_keys(cluster, cluster.client.call(v1::GetTrustRequest {}).await?);
        }
        ClusterVerb::RotateKey(args) => return trust::rotate_cluster_key(cluster, args).await,
        ClusterVerb::Backup(args) => return backup::back_up(cluster, args).await,
        ClusterVerb::Upgrade => return upgrade(cluster, patience).await,
    };
    cluster.print(&reply.nodes, |nodes| view::format_node_table(nodes))
}

async fn upgrade(cluster: &CommandContext, patience: Duration) -> Result<(), CliError> {
    let client = &cluster.client;
    // The leader asks the nodes for their releases once a second, so it may not know the release of a node that was just restarted.
    let reply =
        retry_while_not_ready(
            "for the nodes",
            patience,
            || async move { client.call(v1::UpgradeRequest::default()).await },
        )
        .await?;
    let level = reply.level;
    cluster.print(&BTreeMap::from([("level", level)]), |_| {
        if reply.raised {
            format!("the cluster now uses feature level {level}\n")
        } else {
            format!("already at feature level {level}\n")
        }
    })
}

/// Finds a node by its number, name or address.
async fn find_node(cluster: &CommandContext, word: &str) -> Result<u64, CliError> {
    wait_for_node(cluster, word, Duration::ZERO).await
}

/// Like [`find_node`], but waits up to `patience` for a node that was just started. A mistyped name looks the same, so a message is printed at
/// once.
async fn wait_for_node(cluster: &CommandContext, word: &str, patience: Duration) -> Result<u64, CliError> {
    if let Ok(node) = word.parse() {
        return Ok(node);
    }
    let end = Instant::now() + patience;
    let mut said = false;
    loop {
        let nodes = cluster.client.confirmed_status().await?.nodes;
        let is_it = |node: &&Node| [&node.name, &node.client_address, &node.peer_address].contains(&&word.to_owned());
        let mut found = nodes.iter().filter(is_it);
        match (found.next(), found.next()) {
            (Some(node), None) => return Ok(node.id),
            (Some(_), Some(_)) => {
                return Err(CliError::Usage(format!("{word:?} names several nodes; use the number")));
            }
            (None, _) => {
                let known = nodes.iter().map(|node| format!("{} ({})", node.name, node.id));
                let known: Vec<String> = known.collect();
                let problem = format!("no member is called {word:?}; members: {}", known.join(", "));
                if Instant::now() >= end {
                    return Err(CliError::Usage(problem));
                }
                if !said {
                    output::print_message(&format!("schedcli: waiting for a node to join: {problem}"));
                    said = true;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Names the current leader in the call, so that a repetition after a lost answer does not transfer leadership again.
async fn transfer_leadership(cluster: &CommandContext, patience: Duration) -> Result<NodesReply, ClientError> {
    let client = &cluster.client;
    let from = retry_while_not_ready("for a leader", patience, || find_leader(client)).await?;
    change_members(client, Change::HandOver(HandOver { from })).await
}

async fn find_leader(client: &Client) -> Result<u64, ClientError> {
    let nodes = client.confirmed_status().await?.nodes;
    let leader = nodes.iter().find(|node| node.role() == NodeRole::Leader);
    leader.map(|node| node.id).ok_or_else(|| {
        let problem = "no node leads; an election may be in progress";
        ClientError::Refused(failure(FailureKind::WrongState, problem))
    })
}

/// Changes the members once this one has caught up.
async fn change_after_catch_up(
    cluster: &CommandContext,
    change: Change,
    node: u64,
    patience: Duration,
) -> Result<NodesReply, ClientError> {
    let client = &cluster.client;
    let what = format!("for node {node} to catch up");
    retry_while_not_ready(&what, patience, || async move { change_members(client, change).await }).await
}

/// Repeats a call for up to `patience` while there is no leader, a member is behind, or the leader has not heard from it.
async fn retry_while_not_ready<T, F: Future<Output = Result<T, ClientError>>>(
    what: &str,
    patience: Duration,
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    let end = Instant::now() + patience;
    let mut said = false;
    loop {
        match ask().await {
            Err(error) if error.refusal() == Some(FailureKind::WrongState) && Instant::now() < end => {
                if !said {
                    output::print_message(&format!("schedcli: waiting {what}: {error}"));
                    said = true;
                }
                sleep(POLL_INTERVAL).await;
            }
            done => return done,
        }
    }
}

async fn change_members(client: &Client, change: Change) -> Result<NodesReply, ClientError> {
    client.call(v1::ChangeMembersRequest { change: Some(change) }).await
}
