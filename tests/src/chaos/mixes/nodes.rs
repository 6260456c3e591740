//! Killed, restarted and stopped nodes.

use anyhow::Result;

use crate::chaos::world::World;

/// Longer than a short lease, so that those of the node's runs start on other workers.
const LONG_OUTAGE_MS: (u64, u64) = (13_000, 15_000);
const SHORT_OUTAGE_MS: (u64, u64) = (300, 2500);

/// Kills the machine of the leader, of a follower, or of all nodes.
pub(super) async fn kill(world: &mut World) -> Result<()> {
    let leader = world.cluster.leader().await?;
    let follower = world.cluster.follower().await?;
    let (nodes, long): (Vec<usize>, bool) = match world.random_below(10) {
        0..=4 => (vec![leader], false),
        5 => (vec![leader], true),
        6 | 7 => (vec![follower], false),
        8 => (vec![follower], true),
        _ => ((0..world.cluster.nodes.len()).collect(), false),
    };
    let (fault, since) = world.kill(&nodes, leader).await?;
    if nodes == [leader] {
        world.measure_leaderless_time("kill", &nodes, since).await?;
    }
    let (from, to) = if long { LONG_OUTAGE_MS } else { SHORT_OUTAGE_MS };
    world.sleep_random(from, to).await;
    world.restart(fault, &nodes).await
}

/// Ends the daemon of the leader or of a follower, in turn with SIGTERM and with SIGKILL, or kills
/// all daemons. The machines live.
pub(super) async fn restart(world: &mut World) -> Result<()> {
    let mut nodes = vec![match world.random_below(2) {
        0 => world.cluster.leader().await?,
        _ => world.cluster.follower().await?,
    }];
    let fault = if world.fault_count().is_multiple_of(2) {
        world.terminate(nodes[0]).await?
    } else {
        if world.random_below(4) == 0 {
            nodes = (0..world.cluster.nodes.len()).collect();
        }
        world.kill_daemons(&nodes).await?.0
    };
    let (from, to) = if world.random_below(4) == 0 { LONG_OUTAGE_MS } else { SHORT_OUTAGE_MS };
    world.sleep_random(from, to).await;
    world.restart(fault, &nodes).await
}

/// Stops all nodes with SIGSTOP, for longer than the lease of a session.
async fn stop_all(world: &mut World) -> Result<()> {
    let mut faults = Vec::new();
    for node in 0..world.cluster.nodes.len() {
        faults.push(world.stop(node).await?.0);
    }
    world.sleep_random(LONG_OUTAGE_MS.0, LONG_OUTAGE_MS.1).await;
    for node in 0..faults.len() {
        world.cluster.sigcont(node)?;
    }
    world.cluster.wait_until_ready().await?;
    for fault in faults.into_iter() {
        world.record_heal(fault);
    }
    Ok(())
}

/// Stops the leader, a follower or all nodes with SIGSTOP.
pub(super) async fn stop(world: &mut World) -> Result<()> {
    if world.random_below(10) == 0 {
        return stop_all(world).await;
    }
    let leader = world.cluster.leader().await?;
    let (node, long) = match world.random_below(10) {
        0..=5 => (leader, false),
        6 | 7 => (leader, true),
        8 => (world.cluster.follower().await?, false),
        _ => (world.cluster.follower().await?, true),
    };
    let (fault, since) = world.stop(node).await?;
    if node == leader {
        world.measure_leaderless_time("SIGSTOP", &[node], since).await?;
    }
    let (from, to) = if long { LONG_OUTAGE_MS } else { SHORT_OUTAGE_MS };
    world.sleep_random(from, to).await;
    world.resume_node(fault, node).await
}
