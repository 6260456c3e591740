//! Clock faults: the wall clock of a node is an hour off during elections.

use anyhow::Result;

use crate::chaos::world::World;

const HOUR_MS: i64 = 3_600_000;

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
