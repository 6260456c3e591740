//! Membership changes under load: a new node replaces a member, sometimes the leader.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1::{Node, NodeRole};
use serde_json::Value;

use crate::chaos::world::World;
use crate::checker::{EvidenceKind, FaultKind};
use crate::eventually;

/// Longest time for a new node to join, and for a replacement to be committed.
const CHANGE_LIMIT: Duration = Duration::from_secs(40);

/// Starts the spare node, replaces a member with it, and wipes that member.
pub(super) async fn replace_random_member(world: &mut World) -> Result<()> {
    let (out, within): (Vec<usize>, Vec<usize>) =
        (0..world.cluster.nodes.len()).partition(|node| !world.cluster.nodes[*node].is_running());
    let new = *out.first().context("one node is no member")?;
    let old = within[usize::try_from(world.random_below(within.len() as u64))?];
    let names = format!("{} for {}", world.node_names(&[new]), world.node_names(&[old]));
    let fault = world.begin_fault(FaultKind::Membership, names);
    let old_id = member_id(world, old).await?;
    let nodes = replace(world, old_id, new).await?;
    world.record_evidence(fault, EvidenceKind::MembersChanged, nodes.to_string());
    world.cluster.kill9(old).await?;
    world.kill_survivors(old)?;
    wipe_node(world, old, &[within.as_slice(), &[new]].concat())?;
    world.cluster.wait_until_ready().await?;
    world.record_heal(fault);
    Ok(())
}

/// Returns the id of a member.
///
/// # Errors
/// The node is not a member.
pub(super) async fn member_id(world: &World, index: usize) -> Result<u64> {
    eventually("the number of a member", CHANGE_LIMIT, async || member_at(world, index, None).await)
        .await
}

/// Starts a node and replaces the member `old_id` with it. Returns the new members.
///
/// # Errors
/// The node does not join, or the change is not committed.
pub(super) async fn replace(world: &mut World, old_id: u64, new: usize) -> Result<Value> {
    world.cluster.start(new)?;
    // A wiped node may have the same address as its former self.
    let new_id = eventually("the newcomer is taken in", CHANGE_LIMIT, async || {
        member_at(world, new, Some(old_id)).await
    })
    .await?;
    let leaves = old_id.to_string();
    let votes = new_id.to_string();
    eventually("the newcomer votes", CHANGE_LIMIT, async || {
        let replace = ["cluster", "replace", &leaves, &votes, "--deadline=5s"];
        let nodes = world.cluster.json(&replace).await?;
        let members = world.cluster.client()?.confirmed_status().await?.nodes;
        let role = |id| members.iter().find(|node| node.id == id).map(Node::role);
        ensure!(role(old_id).is_none(), "{members:?}");
        ensure!(role(new_id).is_some_and(|role| role != NodeRole::Learner), "{members:?}");
        Ok(nodes)
    })
    .await
}

/// Removes the data folder of a stopped node. At its next start it gets a new id and joins
/// `members`.
///
/// # Errors
/// The folder cannot be removed.
pub(super) fn wipe_node(world: &mut World, node: usize, members: &[usize]) -> Result<()> {
    let data = world.cluster.nodes[node].data.clone();
    std::fs::remove_dir_all(&data).with_context(|| data.display().to_string())?;
    let others = members.iter().filter(|member| **member != node);
    let peers: Vec<_> = others.map(|member| world.cluster.nodes[*member].peer.clone()).collect();
    let arguments = ["--join".to_owned(), peers.join(",")];
    world.cluster.nodes[node].set_arguments(arguments.into());
    Ok(())
}

/// Returns the id of the member at a node's address. It needs a quorum, because a newcomer lists
/// former members while it replays the log.
async fn member_at(world: &World, index: usize, except: Option<u64>) -> Result<u64> {
    let address = &world.cluster.nodes[index].client;
    let nodes = world.cluster.client()?.confirmed_status().await?.nodes;
    let is_it = |node: &&Node| node.client_address == *address && Some(node.id) != except;
    let id = nodes.iter().find(is_it).map(|node| node.id);
    id.with_context(|| format!("no member at {address}: {nodes:?}"))
}
