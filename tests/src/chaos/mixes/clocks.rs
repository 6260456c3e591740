//! Clock faults: the wall clock of a node is an hour off during elections, or all are set back.

use anyhow::Result;

use crate::chaos::world::World;

const HOUR_MS: i64 = 3_600_000;

/// Size of a step of all clocks. It covers several occurrences of each recurring task.
const STEP_MS: i64 = 4_000;

/// Changes the clock of the leader or a follower, kills leaders meanwhile, and restores the clock.
pub(super) async fn inject_clock_jump(world: &mut World) -> Result<()> {
    let leader = world.cluster.leader().await?;
    let node = match world.random_below(3) {
        0 => leader,
        _ => world.cluster.follower().await?,
    };
    let ahead_ms = if world.random_below(2) == 0 { HOUR_MS } else { -HOUR_MS };
    let jump = world.set_clock(node, ahead_ms).await?;
    world.sleep_random(1500, 3000).await;
    // The node with the wrong clock may win the election. A leader's clock is that of the start of
    // its term.
    for _ in 0..2 {
        let leader = world.cluster.leader().await?;
        if leader == node {
            continue;
        }
        let (kill, _) = world.kill(&[leader], leader).await?;
        world.sleep_random(2500, 3500).await;
        world.restart(kill, &[leader]).await?;
    }
    world.wait_for_progress().await?;
    world.shims[node].set_clock(0)?;
    world.cluster.wait_until_ready().await?;
    world.record_heal(jump);
    Ok(())
}

/// Sets all clocks back at once, as NTP does when their common server was fast, and restores them
/// once the cluster has followed.
pub(super) async fn step_all_clocks(world: &mut World) -> Result<()> {
    let mut jumps = Vec::new();
    for node in 0..world.cluster.nodes.len() {
        jumps.push(world.set_clock(node, -STEP_MS).await?);
    }

    // The leader compares the clocks every five seconds, and its successor sets the state's time.
    world.sleep_random(12_000, 15_000).await;
    world.wait_for_progress().await?;

    for shim in &world.shims {
        shim.set_clock(0)?;
    }
    world.sleep_random(7_000, 8_000).await;
    world.cluster.wait_until_ready().await?;
    for jump in jumps {
        world.record_heal(jump);
    }
    Ok(())
}
