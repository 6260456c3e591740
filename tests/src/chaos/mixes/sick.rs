//! Machines that run, but whose disks hang or are old copies.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::Instant;

use crate::chaos::net::run_tool;
use crate::chaos::world::World;
use crate::checker::{EvidenceKind, FaultKind};
use crate::{eventually, http};

/// The promised time from the hang of a disk until the node says so, and another node leads.
const TAKE_OVER_TIME_MAX: Duration = Duration::from_secs(15);

/// Freezes the disk of the leader or of a follower, until the others have gone on without it.
pub(super) async fn hang_disk(world: &mut World) -> Result<()> {
    let is_leaders_turn = world.fault_count().is_multiple_of(2);
    let node = if is_leaders_turn {
        world.cluster.leader().await?
    } else {
        world.cluster.follower().await?
    };

    let fault = world.begin_fault(FaultKind::DiskHang, world.node_names(&[node]));
    world.disks[node].freeze()?;
    let outcome = wait_until_others_go_on(world, node).await;
    // Thaw in any case, because a process that waits for a frozen disk cannot be killed.
    world.disks[node].thaw()?;

    world.record_evidence(fault, EvidenceKind::ProbeFailed, outcome?);
    world.cluster.wait_until_ready().await?;
    world.record_heal(fault);
    Ok(())
}

/// Waits until a node with a frozen disk fails its probe, and another node leads and starts runs.
/// Returns the text of the probe.
async fn wait_until_others_go_on(world: &mut World, node: usize) -> Result<String> {
    let frozen_at = Instant::now();
    let sick = &world.cluster.nodes[node];
    let sick_id = sick.id()?;

    let text = eventually("the node is replaced", TAKE_OVER_TIME_MAX, async || {
        let (code, text) = http::get(&sick.client, "/livez").await?;
        ensure!(code == 503, "its probe says {code} {text}");

        let status = world.running_nodes_except(&[node])[0].status().await?;
        let has_other_leader = status.leader.is_some_and(|leader| leader != sick_id);
        ensure!(status.confirmed && has_other_leader, "no other node leads");
        Ok(text)
    })
    .await?;

    let elapsed_ms = u64::try_from(frozen_at.elapsed().as_millis())?;
    world.measured.hang_ms.push(elapsed_ms);
    world.wait_for_progress().await?;
    Ok(text)
}

/// Copies the folder of a node, lets the node run for a while, and starts it from the copy.
pub(super) async fn restore_old_copy(world: &mut World) -> Result<()> {
    let node = usize::try_from(world.random_below(3))?;
    let data = world.cluster.nodes[node].data.clone();
    let copy = world.cluster.file("old-copy");

    let leader = world.cluster.leader().await?;
    let (kill, _) = world.kill(&[node], leader).await?;
    copy_folder(&data, &copy)?;
    world.restart(kill, &[node]).await?;
    world.sleep_random(2000, 6000).await;

    let leader = world.cluster.leader().await?;
    let (kill, _) = world.kill(&[node], leader).await?;
    let fault = world.begin_fault(FaultKind::OldCopy, world.node_names(&[node]));
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&copy, &data)?;
    world.record_evidence(fault, EvidenceKind::BytesChanged, "the folder is an older copy");

    world.restart(kill, &[node]).await?;
    world.record_heal(fault);
    Ok(())
}

pub(super) fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(from).arg(to);
    run_tool(copy).map(drop)
}
