//! Damaged files: flipped bits and truncations in the data folder of a stopped node.
//!
//! If the node stopped before it contacted its peers, its original folder is restored, since it
//! made no new promises. Otherwise it is replaced by a new node, as its log advises.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::members;
use super::sick::copy_folder;
use crate::chaos::world::World;
use crate::chaos::{read, watch};
use crate::checker::{EvidenceKind, FaultKind};
use crate::eventually;

/// Longest time for a node with a damaged folder to stop or serve.
const REACTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The node must log one of these words as advice on how to replace it.
const ADVICE_KEYWORDS: [&str; 5] =
    ["empty", "new member", "rejoin", "restore", "remove this group's"];
/// Log text of a node that serves its peers.
const SERVING_PEERS_LOG_TEXT: &str = "  peers    ";
/// Number of damages to a node in a row, because restoring the node takes most of the time.
const DAMAGES_PER_KILL: usize = 4;

/// Kills a follower and starts it several times, each time with other damage.
pub(super) async fn damage_follower(world: &mut World) -> Result<()> {
    let node = world.cluster.follower().await?;
    let leader = world.cluster.leader().await?;
    let id = members::member_id(world, node).await?;
    let (kill, _) = world.kill(&[node], leader).await?;
    let data = world.cluster.nodes[node].data.clone();
    let kept = data.with_extension("kept");
    copy_folder(&data, &kept)?;
    let mut spoke = false;
    for _ in 0..DAMAGES_PER_KILL {
        let log_from = world.cluster.nodes[node].log()?.len();
        let fault = world.begin_fault(FaultKind::Damage, world.node_names(&[node]));
        let (path, what) = damage_random_file(world, &data)?;
        let detail = format!("{}: {what}", path.strip_prefix(&data)?.display());
        world.record_evidence(fault, EvidenceKind::BytesChanged, detail.clone());
        match start_and_check_reaction(world, node, log_from).await {
            Ok(end) => *world.measured.damages.entry(end).or_default() += 1,
            Err(error) => {
                *world.measured.damages.entry("WRONG").or_default() += 1;
                world.measured.wrongs.push(format!("{detail}: {error:#}"));
            }
        }
        if world.cluster.nodes[node].is_running() {
            world.cluster.kill9(node).await?;
        }
        world.kill_survivors(node)?;
        world.record_heal(fault);
        spoke = world.cluster.nodes[node].log()?[log_from..].contains(SERVING_PEERS_LOG_TEXT);
        if spoke {
            break;
        }
        std::fs::remove_dir_all(&data).context("the damaged folder")?;
        copy_folder(&kept, &data)?;
    }
    std::fs::remove_dir_all(&kept)?;
    if !spoke {
        return world.restart(kill, &[node]).await;
    }
    let all: Vec<usize> = (0..world.cluster.nodes.len()).collect();
    members::wipe_node(world, node, &all)?;
    members::replace(world, id, node).await?;
    world.cluster.wait_until_ready().await?;
    world.record_heal(kill);
    Ok(())
}

/// Damages a file; returns its path and a description.
fn damage_random_file(world: &mut World, data: &Path) -> Result<(PathBuf, String)> {
    let mut files = Vec::new();
    walk(data, &mut files)?;
    // Skip the output of tasks and RocksDB's own log, which the node does not read, and the keys,
    // which tests/tests/security damages.
    files.retain(|(path, size)| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let relative = path.strip_prefix(data).unwrap_or(path);
        *size > 0
            && !relative.starts_with("worker")
            && !relative.starts_with("keys")
            && !relative.starts_with("tmp")
            && !name.starts_with("LOG")
            && name != "LOCK"
    });
    files.sort();
    ensure!(!files.is_empty(), "no files in {}", data.display());
    let (path, size) = files[usize::try_from(world.random_below(files.len() as u64))?].clone();
    let mut bytes = std::fs::read(&path)?;
    let what = if world.random_below(3) == 0 {
        let left = world.random_below(size);
        bytes.truncate(usize::try_from(left)?);
        format!("cut to {left} of {size} bytes")
    } else {
        let at = world.random_below(size);
        let bit = world.random_below(8);
        bytes[usize::try_from(at)?] ^= 1 << bit;
        format!("bit {bit} of byte {at} of {size} turned over")
    };
    // Tables and snapshots are links to the same files, and a damaged disk damages both. This keeps
    // the links.
    std::fs::write(&path, bytes)?;
    Ok((path, what))
}

fn walk(folder: &Path, found: &mut Vec<(PathBuf, u64)>) -> Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let meta = std::fs::symlink_metadata(&path)?;
        if meta.is_dir() {
            walk(&path, found)?;
        } else if meta.is_file() {
            found.push((path, meta.len()));
        }
    }
    Ok(())
}

/// Starts the node and returns its reaction: it must stop with advice, or serve the same data as
/// the others.
async fn start_and_check_reaction(
    world: &mut World,
    node: usize,
    log_from: usize,
) -> Result<&'static str> {
    world.cluster.start(node)?;
    let served = eventually("the node stops or serves", REACTION_TIMEOUT, async || {
        if world.cluster.nodes[node].check_alive().is_err() {
            return Ok(false);
        }
        let leader = world.cluster.leader().await?;
        let goal = applied_index(world, leader).await?;
        let own = applied_index(world, node).await?;
        // Allow for entries added between the two reads.
        ensure!(own + 2000.0 > goal && own > 0.0, "applied {own} of {goal}");
        watch::local_status(&mut world.cluster.nodes[node].api_as_member()?).await?;
        Ok(true)
    })
    .await?;
    if !served {
        world.expect_exit_with_message(node, log_from, &ADVICE_KEYWORDS).await?;
        return Ok("stopped with advice");
    }
    check_data_matches_leader(world, node).await?;
    let log = world.cluster.nodes[node].log()?;
    ensure!(!log[log_from..].contains("panicked at"), "it panicked and goes on");
    Ok("served what the others have")
}

async fn applied_index(world: &World, node: usize) -> Result<f64> {
    world.cluster.nodes[node].metric("sched_log_applied_index").await
}

/// Compares tasks and finished runs with the leader's. Neither changes any more.
async fn check_data_matches_leader(world: &World, node: usize) -> Result<()> {
    let leader = world.cluster.leader().await?;
    let other = read::replica(&world.cluster.nodes[leader], &world.clock).await?;
    let own = read::replica(&world.cluster.nodes[node], &world.clock).await?;
    let mut own: std::collections::BTreeMap<_, _> =
        own.tasks.into_iter().map(|task| (task.id, task)).collect();
    for task in other.tasks {
        let found = own
            .remove(&task.id)
            .with_context(|| format!("task {} ({}) is not there", task.id, task.key))?;
        ensure!(found.key == task.key, "task {} is {} and {}", task.id, task.key, found.key);
        let runs: std::collections::BTreeMap<_, _> =
            found.runs.iter().map(|run| (&run.run, run)).collect();
        for run in task.runs.iter().filter(|run| run.state == "FINISHED") {
            let same = runs.get(&run.run).is_some_and(|found| {
                found.state == run.state && found.success_token == run.success_token
            });
            ensure!(same, "run {} is {run:?} and {:?}", run.run, runs.get(&run.run));
        }
    }
    Ok(())
}
