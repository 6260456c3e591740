//! Disk faults: low space, full disks and failed syncs.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sched_client::{Client, Options};
use sched_proto::v1::FailureKind;
use tokio::time::Instant;

use crate::chaos::workload::CALLS_PREFIX;
use crate::chaos::world::World;
use crate::checker::{EvidenceKind, FaultKind};
use crate::{eventually, keys, tasks};

/// Free space on a low disk: below the reserve, but enough for a restarted node, which writes a
/// hundred MiB at once to catch up.
const LOW_DISK_FREE_BYTES: u64 = 256 << 20;
/// Longest time for the leader to notice a change.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Longest time for a full disk to stop its node: the log files have up to 100 MiB of preallocated
/// space.
const FILL_LIMIT: Duration = Duration::from_secs(120);

/// Injects each of the three faults in turn.
pub(super) async fn inject_disk_fault(world: &mut World) -> Result<()> {
    match world.fault_count() % 3 {
        0 => inject_low_space(world).await,
        1 => inject_sync_error(world).await,
        _ => inject_full_disk(world).await,
    }
}

/// Low disk space on a majority: new work is rejected, due tasks run, and work is accepted again
/// once there is space.
async fn inject_low_space(world: &mut World) -> Result<()> {
    let fault = world.begin_fault(FaultKind::DiskFull, "low on n1,n2");
    let free = world.disks[0].free_bytes()? >> 20;
    let options = Options { deadline: Duration::from_millis(1200), ..Options::default() };
    let client = client(world, options)?;
    let said = eventually("new work is refused", DETECTION_TIMEOUT, async || {
        // Fill the disks on each attempt, because nodes free space by deleting log files.
        for disk in &world.disks[..2] {
            disk.fill(LOW_DISK_FREE_BYTES)?;
        }
        let mut task = tasks::task_due_tomorrow(0);
        // This prefix keeps the task out of the history.
        task.name = Some(format!("{CALLS_PREFIX}room-{}", world.clock.now_us()));
        match client.submit(tasks::submission(task)?).await {
            Err(error) if error.refusal() == Some(FailureKind::Overloaded) => Ok(error.to_string()),
            Err(error) => Err(error.into()),
            Ok(reply) => bail!("accepted as task {}", reply.id),
        }
    })
    .await
    .with_context(|| format!("{free} MiB were free before"))?;
    world.measured.refused_for_room += 1;
    world.record_evidence(fault, EvidenceKind::WriteRefused, said);
    for disk in &world.disks[..2] {
        disk.fill(LOW_DISK_FREE_BYTES)?;
    }
    let status = world.cluster.nodes[world.cluster.leader().await?].status().await?;
    let low = status.nodes.iter().filter(|node| node.disk_low).count();
    let refuses = status.refuses_work;
    ensure!(refuses && low == 2, "status says {low} low, refuses {refuses}");
    // Due tasks still run, using the reserve.
    world.wait_for_progress().await?;
    for disk in &world.disks[..2] {
        disk.remove_filler()?;
    }
    eventually("new work is taken again", DETECTION_TIMEOUT, async || {
        let status = world.cluster.nodes[world.cluster.leader().await?].status().await?;
        ensure!(!status.refuses_work, "it is still refused");
        Ok(())
    })
    .await?;
    world.record_heal(fault);
    Ok(())
}

/// A full disk: its node stops with a message, and the others continue. It starts again on the
/// full disk.
async fn inject_full_disk(world: &mut World) -> Result<()> {
    let node = usize::try_from(world.random_below(3))?;
    let log_from = world.cluster.nodes[node].log()?.len();
    let fault = world.begin_fault(FaultKind::DiskFull, world.node_names(&[node]));
    world.disks[node].fill(0)?;
    // Log files are preallocated, and the node first writes to the space left in them.
    write_until_node_exits(world, node).await?;
    let (status, said) = world
        .expect_exit_with_message(node, log_from, &["No space left on device", "os error 28"])
        .await?;
    let line = said.lines().find(|line| line.contains("space")).unwrap_or_default().to_owned();
    world.record_evidence(fault, EvidenceKind::WriteRefused, format!("{status}: {line}"));
    world.wait_for_progress().await?;

    // The node gives up its ballast, and so starts although nothing was deleted.
    world.disks[node].fill(0)?;
    world.restart(fault, &[node]).await?;
    world.disks[node].remove_filler()
}

/// Returns a client for the initial members.
fn client(world: &World, options: Options) -> Result<Client> {
    let mut endpoints = world.cluster.endpoints();
    endpoints.truncate(3);
    keys::client(endpoints, options, world.cluster.keys.admin())
}

/// Submits large tasks until a node has ended. Their prefix keeps them out of the history.
async fn write_until_node_exits(world: &mut World, node: usize) -> Result<()> {
    let client = client(world, Options::default())?;
    let start = Instant::now();
    for batch in 0.. {
        if world.cluster.nodes[node].check_alive().is_err() {
            return Ok(());
        }
        ensure!(
            start.elapsed() < FILL_LIMIT,
            "the node goes on, its disk has {} bytes free",
            world.disks[node].free_bytes()?
        );
        let large = |number| {
            let mut task = tasks::task_due_tomorrow(56 * 1024);
            task.name =
                Some(format!("{CALLS_PREFIX}large-{}-{batch}-{number}", world.clock.now_us()));
            tasks::submission(task)
        };
        let batch: Vec<_> = (0..16).map(large).collect::<Result<_>>()?;
        // Ignore whether they were accepted.
        let _ = client.submit_many(&batch).await;
    }
    Ok(())
}

/// A failed sync: the node must stop, because no later sync can be trusted.
async fn inject_sync_error(world: &mut World) -> Result<()> {
    let node = usize::try_from(world.random_below(3))?;
    let log_from = world.cluster.nodes[node].log()?.len();
    let before = world.shims[node].failed_syncs()?;
    let fault = world.begin_fault(FaultKind::SyncError, world.node_names(&[node]));
    world.shims[node].fail_syncs(true)?;
    let (status, _) = world
        .expect_exit_with_message(node, log_from, &["Input/output error", "os error 5", "IO error"])
        .await?;
    let failed = world.shims[node].failed_syncs()? - before;
    if failed > 0 {
        world.record_evidence(
            fault,
            EvidenceKind::WriteRefused,
            format!("{failed} syncs failed; {status}"),
        );
    }
    world.shims[node].fail_syncs(false)?;
    world.wait_for_progress().await?;
    world.restart(fault, &[node]).await?;
    world.cluster.wait_until_ready().await
}
