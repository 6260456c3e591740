//! The subcommands of `schedcli cluster`, including membership changes.

use std::collections::BTreeMap;
use std::time::Duration;

use sched_client::{Client, ClientError, v1};
use sched_proto::convert::failure;
use sched_proto::v1::change_members_request::Change;
use sched_proto::v1::{FailureKind, HandOver, Node, NodeRole, ReplaceMember};
use tokio::time::{Instant, sleep};

use super::access::trust;
use super::{CommandContext, backup};
use crate::args::ClusterVerb;
use crate::error::CliError;
use crate::{output, view};

/// How often to check whether a node has joined or caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub(super) async fn run_cluster_command(
    cluster: &CommandContext,
    verb: &ClusterVerb,
    timeout: Duration,
) -> Result<(), CliError> {
    let client = &cluster.client;
    let find_node = |word| wait_for_node(cluster, word, Duration::ZERO);
    let change = match verb {
        ClusterVerb::Promote(of) => {
            Change::Promote(wait_for_node(cluster, &of.node, timeout).await?)
        }
        ClusterVerb::Demote(of) => Change::Demote(find_node(&of.node).await?),
        ClusterVerb::Remove(of) => Change::Remove(find_node(&of.node).await?),
        ClusterVerb::Replace { old, new } => Change::Replace(ReplaceMember {
            old: find_node(old).await?,
            new: wait_for_node(cluster, new, timeout).await?,
        }),
        // The call names the current leader, so that a retry after a lost reply does not transfer
        // leadership again.
        ClusterVerb::HandOver => Change::HandOver(HandOver {
            from: retry_while_not_ready("for a leader", timeout, || find_leader(client)).await?,
        }),
        ClusterVerb::Nodes => return super::cluster::nodes(cluster).await,
        ClusterVerb::ResetClock => return super::cluster::reset_clock(cluster).await,
        ClusterVerb::Keys => {
            return cluster.print(
                &client.call(v1::GetTrustRequest {}).await?,
                view::access::format_cluster_keys,
            );
        }
        ClusterVerb::RotateKey(args) => return trust::rotate_cluster_key(cluster, args).await,
        ClusterVerb::Backup(args) => return backup::back_up(cluster, args).await,
        ClusterVerb::Upgrade => return upgrade(cluster, timeout).await,
    };
    let send = || client.call(v1::ChangeMembersRequest { change: Some(change) });
    let reply = match change {
        Change::Promote(new) | Change::Replace(ReplaceMember { new, .. }) => {
            retry_while_not_ready(&format!("for node {new} to catch up"), timeout, send).await?
        }
        _ => send().await?,
    };
    cluster.print(&reply.nodes[..], view::format_node_table)
}

async fn upgrade(cluster: &CommandContext, timeout: Duration) -> Result<(), CliError> {
    let client = &cluster.client;
    // Retry, because the leader may not yet know which release a freshly restarted node runs. The
    // leader polls the nodes only once a second.
    let reply = retry_while_not_ready("for the nodes", timeout, || {
        client.call(v1::UpgradeRequest::default())
    })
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

/// Finds a node by its number, name or address. If the node is unknown, waits up to `timeout` for
/// it to join. Prints a message as soon as the wait begins, in case the user has mistyped the name.
async fn wait_for_node(
    cluster: &CommandContext,
    word: &str,
    timeout: Duration,
) -> Result<u64, CliError> {
    if let Ok(node) = word.parse() {
        return Ok(node);
    }
    let end = Instant::now() + timeout;
    let mut said = false;
    loop {
        let nodes = cluster.client.confirmed_status().await?.nodes;
        let is_it = |node: &&Node| {
            [&node.name, &node.client_address, &node.peer_address].contains(&&word.to_owned())
        };
        let mut found = nodes.iter().filter(is_it);
        match (found.next(), found.next()) {
            (Some(node), None) => return Ok(node.id),
            (Some(_), Some(_)) => {
                return Err(CliError::Usage(format!(
                    "{word:?} names several nodes; use the number"
                )));
            }
            (None, _) => {
                let known = nodes.iter().map(|node| format!("{} ({})", node.name, node.id));
                let known: Vec<String> = known.collect();
                let problem =
                    format!("no member is called {word:?}; members: {}", known.join(", "));
                if Instant::now() >= end {
                    return Err(CliError::Usage(problem));
                }
                if !said {
                    output::print_notice(&format!("waiting for a node to join: {problem}"));
                    said = true;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

async fn find_leader(client: &Client) -> Result<u64, ClientError> {
    let nodes = client.confirmed_status().await?.nodes;
    let leader = nodes.iter().find(|node| node.role() == NodeRole::Leader);
    leader.map(|node| node.id).ok_or_else(|| {
        let problem = "no node leads; an election may be in progress";
        ClientError::Refused(failure(FailureKind::WrongState, problem))
    })
}

/// Repeats a call for up to `timeout` while the cluster is not ready. That is the case if there is
/// no leader, if a member lags behind, or if the leader has not heard from a member.
async fn retry_while_not_ready<T, F: Future<Output = Result<T, ClientError>>>(
    what: &str,
    timeout: Duration,
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    let end = Instant::now() + timeout;
    let mut said = false;
    loop {
        match ask().await {
            Err(error)
                if error.refusal() == Some(FailureKind::WrongState) && Instant::now() < end =>
            {
                if !said {
                    output::print_notice(&format!("waiting {what}: {error}"));
                    said = true;
                }
                sleep(POLL_INTERVAL).await;
            }
            done => return done,
        }
    }
}
