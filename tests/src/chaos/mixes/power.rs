//! Power cut: all nodes lose their unsynced data at once.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::Instant;

use crate::chaos::world::World;
use crate::checker::{EvidenceKind, FaultKind};
use crate::promptly;

/// Longest time for the last processes that use a disk to end.
const DISK_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Cuts the power under load and waits until the cluster serves again.
pub(super) async fn inject_power_cut(world: &mut World) -> Result<()> {
    let nodes = [0, 1, 2];
    let leader = world.cluster.leader().await?;
    let before = world.accepted_count();
    world.sleep_random(500, 2500).await;
    let fault = world.begin_fault(FaultKind::PowerCut, world.node_names(&nodes));
    // Stop the programs first. A program that outlives its disk's power could report to the other
    // nodes, whose disks still work, that it cannot start its runs.
    for node in nodes {
        world.cluster.nodes[node].signal(rustix::process::Signal::STOP)?;
    }
    // Cut all disks at once, so that no disk stores data long after another has lost power.
    std::thread::scope(|scope| {
        let cuts: Vec<_> =
            world.disks.iter().map(|disk| scope.spawn(|| disk.cut_power())).collect();
        cuts.into_iter()
            .try_for_each(|cut| cut.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?)
    })?;
    let down = world.disks.iter().filter(|disk| disk.is_down()).count();
    let disk_count = world.disks.len();
    ensure!(down == disk_count, "{down} of {disk_count} file systems are down");
    world.record_evidence(
        fault,
        EvidenceKind::FilesystemDown,
        format!("{down} file systems answer no more"),
    );
    for node in nodes {
        world.cluster.nodes[node].signal(rustix::process::Signal::KILL)?;
        world.cluster.wait_for_exit(node, DISK_RELEASE_TIMEOUT).await?;
        world.kill_survivors(node)?;
    }
    for disk in &world.disks {
        promptly("the file system is free", DISK_RELEASE_TIMEOUT, async || disk.power_on()).await?;
    }
    let on = Instant::now();
    for node in nodes {
        world.cluster.start(node)?;
    }
    wait_until_serving(world, leader).await?;
    world.measured.serving_ms.push(u64::try_from(on.elapsed().as_millis())?);
    world.cluster.wait_until_ready().await?;
    world.record_heal(fault);
    ensure!(world.accepted_count() > before, "nothing was accepted since the last cut");
    Ok(())
}

/// Waits until a node answers a read confirmed by a quorum.
async fn wait_until_serving(world: &World, node: usize) -> Result<()> {
    promptly("a call is answered", Duration::from_secs(60), async || {
        let status = world.cluster.nodes[node].status().await?;
        ensure!(status.confirmed && status.leader.is_some(), "no leader is confirmed");
        Ok(())
    })
    .await
}
