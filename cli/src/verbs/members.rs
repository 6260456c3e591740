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
    // Only a node that is to become a voter may still be joining. Others are looked up without
    // waiting.
    let find_node = |word| wait_for_node(cluster, word, Duration::ZERO);

    let change = match verb {
        ClusterVerb::Promote(args) => {
            Change::Promote(wait_for_node(cluster, &args.node, timeout).await?)
        }
        ClusterVerb::Demote(args) => Change::Demote(find_node(&args.node).await?),
        ClusterVerb::Remove(args) => Change::Remove(find_node(&args.node).await?),
        ClusterVerb::Replace { old, new } => Change::Replace(ReplaceMember {
            old: find_node(old).await?,
            new: wait_for_node(cluster, new, timeout).await?,
        }),
        // The request names the current leader, so that a retry after a lost reply does not
        // transfer leadership again.
        ClusterVerb::HandOver => {
            let leader =
                retry_while_not_ready("for a leader", timeout, || find_leader(client)).await?;
            Change::HandOver(HandOver { from: leader })
        }

        // The remaining verbs do not change the members.
        ClusterVerb::Nodes => return super::cluster::nodes(cluster).await,
        ClusterVerb::ResetClock => return super::cluster::reset_clock(cluster).await,
        ClusterVerb::Keys => {
            let keys = client.call(v1::GetTrustRequest {}).await?;
            return cluster.print(&keys, view::access::format_cluster_keys);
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

/// Asks the cluster to raise its feature level, and prints the level that it then uses.
async fn upgrade(cluster: &CommandContext, timeout: Duration) -> Result<(), CliError> {
    let client = &cluster.client;
    // Retry, because the leader may not yet know which release a freshly restarted node runs. The
    // leader polls the nodes only once a second.
    let send = || client.call(v1::UpgradeRequest::default());
    let reply = retry_while_not_ready("for the nodes", timeout, send).await?;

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

    let deadline = Instant::now() + timeout;
    let mut is_wait_announced = false;
    loop {
        let nodes = cluster.client.confirmed_status().await?.nodes;
        if let Some(node) = find_named_node(&nodes, word)? {
            return Ok(node);
        }

        let members: Vec<String> =
            nodes.iter().map(|node| format!("{} ({})", node.name, node.id)).collect();
        let message = format!("no member is called {word:?}; members: {}", members.join(", "));
        if Instant::now() >= deadline {
            return Err(CliError::Usage(message));
        }

        if !is_wait_announced {
            output::print_notice(&format!("waiting for a node to join: {message}"));
            is_wait_announced = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of the node whose name or address is `word`. Fails if several nodes match.
fn find_named_node(nodes: &[Node], word: &str) -> Result<Option<u64>, CliError> {
    let mut matches = nodes.iter().filter(|node| {
        node.name == word || node.client_address == word || node.peer_address == word
    });
    let first = matches.next();
    let second = matches.next();

    if second.is_some() {
        return Err(CliError::Usage(format!("{word:?} names several nodes; use the number")));
    }
    Ok(first.map(|node| node.id))
}

async fn find_leader(client: &Client) -> Result<u64, ClientError> {
    let nodes = client.confirmed_status().await?.nodes;
    let leader = nodes.iter().find(|node| node.role() == NodeRole::Leader);
    leader.map(|node| node.id).ok_or_else(|| {
        let message = "no node leads; an election may be in progress";
        ClientError::Refused(failure(FailureKind::WrongState, message))
    })
}

/// Repeats a request for up to `timeout` while the cluster is not ready. That is the case if there
/// is no leader, if a member lags behind, or if the leader has not heard from a member. `purpose`
/// completes the message "waiting …".
async fn retry_while_not_ready<T, F: Future<Output = Result<T, ClientError>>>(
    purpose: &str,
    timeout: Duration,
    send: impl Fn() -> F,
) -> Result<T, ClientError> {
    let deadline = Instant::now() + timeout;
    let mut is_wait_announced = false;
    loop {
        let error = match send().await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        if error.refusal() != Some(FailureKind::WrongState) || Instant::now() >= deadline {
            return Err(error);
        }

        if !is_wait_announced {
            output::print_notice(&format!("waiting {purpose}: {error}"));
            is_wait_announced = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}
