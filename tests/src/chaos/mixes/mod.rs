//! Fault scenarios.

mod clocks;
mod damage;
mod disks;
mod members;
mod network;
mod nodes;
mod power;
mod sick;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::Instant;

use super::figures::Outcome;
use super::workload::Rates;
use super::world::{self, Setting, World};
use crate::checker::{self, FaultKind};

/// Longest time for a scenario to finish after its load.
const TIMEOUT: Duration = Duration::from_secs(240);

/// A scenario.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// Name.
    pub name: &'static str,
    /// Description.
    pub about: &'static str,
    intended: &'static [FaultKind],
    setting: Setting,
}

const DEFAULT_SETTING: Setting = Setting::DEFAULT;
const SETTING_WITH_DISKS: Setting = Setting {
    disks: true,
    // Low enough that a disk of this size does not reach the reserve by itself.
    arguments: &["--disk-reserve", "512M"],
    ..DEFAULT_SETTING
};
/// Lower rates, because five nodes share two cores.
const SETTING_WITH_FIVE_NODES: Setting = Setting {
    nodes: 5,
    rates: Rates { periodic: 12, one_shots: 8.0, submits: 150.0, ..Rates::DEFAULT },
    ..DEFAULT_SETTING
};

/// All scenarios.
pub const MIXES: [Mix; 13] = [
    Mix {
        name: "kill",
        about: "machines die with their commands: the leader, a follower, all",
        intended: &[FaultKind::Kill],
        setting: DEFAULT_SETTING,
    },
    Mix {
        name: "restart",
        about: "SIGTERM and SIGKILL of daemons, whose commands continue",
        intended: &[FaultKind::Restart],
        setting: DEFAULT_SETTING,
    },
    Mix {
        name: "stop",
        about: "SIGSTOP of the leader, of followers and of all, for less and for more than a lease",
        intended: &[FaultKind::Stop],
        setting: DEFAULT_SETTING,
    },
    Mix {
        name: "partition",
        about: "five nodes: the leader alone, halves, one-way, a ring, two groups with one node \
                in common",
        intended: &[FaultKind::Partition],
        setting: SETTING_WITH_FIVE_NODES,
    },
    Mix {
        name: "network",
        about: "loss of packets, delay by proxies, and a killed leader under both",
        intended: &[FaultKind::Loss, FaultKind::Delay],
        setting: Setting { proxies: true, ..DEFAULT_SETTING },
    },
    Mix {
        name: "clock",
        about: "the wall clock of one node jumps by an hour, and elections meanwhile",
        intended: &[FaultKind::ClockJump],
        setting: DEFAULT_SETTING,
    },
    Mix {
        name: "disk",
        about: "disks that are low, full, or fail to sync",
        intended: &[FaultKind::DiskFull, FaultKind::SyncError],
        setting: Setting { fills_disks: true, ..SETTING_WITH_DISKS },
    },
    Mix {
        name: "hang",
        about: "the disk of the leader or of a follower is frozen",
        intended: &[FaultKind::DiskHang],
        setting: SETTING_WITH_DISKS,
    },
    Mix {
        name: "copy",
        about: "one node at a time returns from an older copy of its folder",
        intended: &[FaultKind::OldCopy],
        setting: DEFAULT_SETTING,
    },
    Mix {
        name: "step",
        about: "the wall clocks of all nodes are set back by seconds, and forward again",
        intended: &[FaultKind::ClockJump],
        setting: DEFAULT_SETTING,
    },
    Mix {
        name: "power",
        about: "all nodes lose their power, and what was not synced",
        intended: &[FaultKind::PowerCut],
        setting: SETTING_WITH_DISKS,
    },
    Mix {
        name: "members",
        about: "newcomers take the place of members, of the leader too",
        intended: &[FaultKind::Membership],
        setting: Setting { spares: 1, ..DEFAULT_SETTING },
    },
    Mix {
        name: "damage",
        about: "bits turned over and files cut short in the folder of a minority",
        intended: &[FaultKind::Damage],
        setting: DEFAULT_SETTING,
    },
];

/// Runs a scenario with a load of this length. If it fails, writes its history and logs to a
/// folder.
///
/// # Errors
/// The machine lacks something, or the cluster did not recover from a fault. Violations are in the
/// outcome.
pub async fn run(mix: &Mix, length: Duration, seed: u64, folder: &Path) -> Result<Outcome> {
    let start = Instant::now();
    let mut world = World::new(mix.setting, length, seed)
        .await
        .with_context(|| format!("{}: the start", mix.name))?;
    let driven = tokio::time::timeout(length + TIMEOUT, async {
        while world.has_time_for_fault() {
            inject_next_fault(mix, &mut world).await?;
        }
        world.finish(mix.name, mix.intended).await
    });
    let driven = driven.await.with_context(|| format!("not done within {:?}", length + TIMEOUT));
    let (history, measured) = match driven.and_then(|driven| driven) {
        Ok(driven) => driven,
        Err(error) => {
            world.save_logs(folder, mix.name)?;
            return Err(error.context(format!(
                "logs are in {}; {}",
                folder.display(),
                world.describe_last_faults()
            )));
        }
    };
    let report = checker::check(&history);
    let (restarted_ms, restarted_with_leader_ms) =
        world::restart_delays(&history.processes, &measured.deaths, &history.faults);
    let outcome = Outcome {
        mix: mix.name.to_owned(),
        seed,
        seconds: start.elapsed().as_secs(),
        report,
        wrongs: measured.wrongs,
        leaderless_ms: with_owned_keys(measured.leaderless_ms),
        restarted_ms,
        restarted_with_leader_ms,
        serving_ms: measured.serving_ms,
        hang_ms: measured.hang_ms,
        damages: with_owned_keys(measured.damages),
        refused_for_room: measured.refused_for_room,
    };
    let file = folder.join(format!("{}-{seed}.history.json", mix.name));
    if outcome.passed() {
        // Histories take some ten megabytes each, so keep only those of failed scenarios.
        let _ = std::fs::remove_file(&file);
    } else {
        std::fs::write(&file, serde_json::to_vec(&history)?)?;
        world.save_logs(folder, mix.name)?;
    }
    Ok(outcome)
}

fn with_owned_keys<T>(map: BTreeMap<&'static str, T>) -> BTreeMap<String, T> {
    map.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Injects the next fault and waits until it is healed.
async fn inject_next_fault(mix: &Mix, world: &mut World) -> Result<()> {
    world.wait_for_progress().await?;
    match mix.name {
        "kill" => nodes::kill(world).await,
        "restart" => nodes::restart(world).await,
        "stop" => nodes::stop(world).await,
        "partition" => network::partition(world).await,
        "network" => network::inject_loss_and_delay(world).await,
        "clock" => clocks::inject_clock_jump(world).await,
        "disk" => disks::inject_disk_fault(world).await,
        "hang" => sick::hang_disk(world).await,
        "copy" => sick::restore_old_copy(world).await,
        "step" => clocks::step_all_clocks(world).await,
        "power" => power::inject_power_cut(world).await,
        "members" => members::replace_random_member(world).await,
        _ => damage::damage_follower(world).await,
    }
}
