//! Network faults: partitions, packet loss and delay.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::Instant;

use crate::chaos::net::{Link, links_between};
use crate::chaos::world::World;
use crate::checker::{EvidenceKind, FaultKind};

/// Length of a partition in milliseconds.
const SHORT_PARTITION_MS: (u64, u64) = (2500, 6000);
/// Length of a long partition: longer than a lease.
const LONG_PARTITION_MS: (u64, u64) = (13_000, 15_000);

/// Injects a partition of random shape.
pub(super) async fn partition(world: &mut World) -> Result<()> {
    let leader = world.cluster.leader().await?;
    let others: Vec<usize> =
        (0..world.cluster.nodes.len()).filter(|node| *node != leader).collect();
    let (shape, links, deposed): (&str, Vec<Link>, bool) = match world.random_below(9) {
        0..=2 => ("the leader alone", links_between(&[leader], &others), true),
        3 => {
            let minority = [leader, others[0]];
            ("halves, the leader in the minority", links_between(&minority, &others[1..]), true)
        }
        4 => {
            let minority = [others[0], others[1]];
            let majority = [&[leader], &others[2..]].concat();
            ("halves, the leader in the majority", links_between(&minority, &majority), false)
        }
        5 => (
            "one-way, the leader is not heard",
            others.iter().map(|other| (leader, *other)).collect(),
            true,
        ),
        6 => (
            "one-way, the leader does not hear",
            others.iter().map(|other| (*other, leader)).collect(),
            false,
        ),
        7 => ("a ring", links_outside_ring(world.cluster.nodes.len()), false),
        _ => {
            // `others[0]` can reach all nodes.
            let left = [leader, others[1]];
            let right = [others[2], others[3]];
            ("two groups with one node in common", links_between(&left, &right), false)
        }
    };
    let long = world.random_below(6) == 0;
    let (fault, since) = world.cut_links(shape, &links)?;
    if deposed {
        // A leader in the minority is deposed, and the rest of the minority cannot win.
        world.measure_leaderless_time("partition", &[leader], since).await?;
    }
    let (from, to) = if long { LONG_PARTITION_MS } else { SHORT_PARTITION_MS };
    world.sleep_random(from, to).await;
    world.heal(fault).await
}

/// Cuts all links except those between neighbours in a ring.
fn links_outside_ring(nodes: usize) -> Vec<Link> {
    let all: Vec<usize> = (0..nodes).collect();
    let pairs = links_between(&all, &all);
    let near = |a: usize, b: usize| (a + 1) % nodes == b || (b + 1) % nodes == a;
    pairs.into_iter().filter(|(a, b)| a != b && !near(*a, *b)).collect()
}

/// Injects packet loss, delay or both, sometimes with a killed leader.
pub(super) async fn inject_loss_and_delay(world: &mut World) -> Result<()> {
    // Start with both, so that neither is left out.
    let what = if world.fault_count() == 0 { 2 } else { world.random_below(4) };
    let lossy = what != 1;
    let slow = what != 0;
    let kill = world.random_below(3) == 0;
    let loss = lossy.then(|| world.begin_fault(FaultKind::Loss, "all nodes"));
    if lossy {
        let share = [0.02, 0.05, 0.1][usize::try_from(world.random_below(3))?];
        world.network.set_packet_loss(share)?;
    }
    let delay = slow.then(|| world.begin_fault(FaultKind::Delay, "all links"));
    let proxies = world.proxies.as_ref().context("this scenario has proxies")?;
    let held = proxies.delayed_bytes();
    if slow {
        proxies.set_delay(Duration::from_millis(40), Duration::from_millis(60));
    }
    world.sleep_random(3000, 6000).await;
    if kill {
        let leader = world.cluster.leader().await?;
        let (fault, _) = world.kill(&[leader], leader).await?;
        world.sleep_random(1000, 3000).await;
        world.restart(fault, &[leader]).await?;
    }
    if let Some(fault) = delay {
        let proxies = world.proxies.as_ref().context("this scenario has proxies")?;
        let bytes = proxies.delayed_bytes() - held;
        proxies.set_delay(Duration::ZERO, Duration::ZERO);
        if bytes > 0 {
            world.record_evidence(
                fault,
                EvidenceKind::TrafficDelayed,
                format!("{bytes} bytes held back"),
            );
        }
    }
    if let Some(fault) = loss {
        let packets = world.network.lost_packets()?;
        if packets > 0 {
            world.record_evidence(
                fault,
                EvidenceKind::TrafficLost,
                format!("{packets} packets lost"),
            );
        }
        world.network.set_packet_loss(0.0)?;
        wait_for_recovery(world).await?;
        world.record_heal(fault);
    }
    if let Some(fault) = delay {
        wait_for_recovery(world).await?;
        world.record_heal(fault);
    }
    Ok(())
}

async fn wait_for_recovery(world: &mut World) -> Result<()> {
    let start = Instant::now();
    world
        .cluster
        .wait_until_ready()
        .await
        .with_context(|| format!("{:?} after the network was whole", start.elapsed()))
}
