//! A cluster in its sandbox, with its load, faults and recorder.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::net::{self, Network};
use super::proxy::Proxies;
use super::recorder::{Clock, Recorder};
use super::shim::{Shim, Tools};
use super::workload::{LONG_LEASE_PREFIX, Rates, Workload};
use super::{read, watch};
use crate::checker::{
    self, Bounds, FORMAT_VERSION, Fault, FaultKind, History, Process, last_heal_ms,
};
use crate::load::applications::Applications;
use crate::{Cluster, Node, Plan, Site, eventually};

/// Client port of every node.
pub(super) const CLIENT_PORT: u16 = 7400;
/// Peer port of every node.
pub(super) const PEER_PORT: u16 = 7500;
/// Longest wait for due runs to end after the load: a long lease, and a long run. The checker
/// reports what did not end.
const RUNS_END_TIMEOUT: Duration = Duration::from_secs(70);
/// Longest time to read all pages of one node.
const READ_LIMIT: Duration = Duration::from_secs(60);
/// Time without faults at the end of the load, in which due runs must end.
const FAULT_FREE_PERIOD: Duration = Duration::from_secs(12);

/// Settings of a scenario's cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    pub(super) nodes: usize,
    /// Additional nodes that are not started and are not members.
    pub(super) spares: usize,
    /// Whether each node has its own file system.
    pub(super) disks: bool,
    /// Whether the faults leave disks low on space, so that the cluster deletes old finished calls.
    pub(super) fills_disks: bool,
    /// Whether proxies connect the nodes.
    pub(super) proxies: bool,
    pub(super) rates: Rates,
    /// Command line arguments of each node.
    pub(super) arguments: &'static [&'static str],
}

impl Setting {
    /// Three nodes with default settings.
    pub(super) const DEFAULT: Self = Self {
        nodes: 3,
        spares: 0,
        disks: false,
        fills_disks: false,
        proxies: false,
        rates: Rates::DEFAULT,
        arguments: &[],
    };
}

/// The death of a node's machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Death {
    pub(super) at_ms: i64,
    /// Whether the leader died too.
    pub(super) with_leader: bool,
}

/// Measurements of a scenario.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    /// Milliseconds without a leader, by fault.
    pub(super) leaderless_ms: BTreeMap<&'static str, Vec<u64>>,
    /// Milliseconds from the return of power until calls are answered.
    pub(super) serving_ms: Vec<u64>,
    /// Milliseconds from the hang of a disk until its node says so, and another node leads.
    pub(super) hang_ms: Vec<u64>,
    /// Number of damaged folders, by the node's reaction.
    pub(super) damages: BTreeMap<&'static str, u64>,
    /// Errors that a history does not show.
    pub(super) wrongs: Vec<String>,
    pub(super) deaths: Vec<Death>,
    /// Submits rejected by the disk guard.
    pub(super) refused_for_room: u64,
}

pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) network: Network,
    pub(super) disks: Vec<Disk>,
    pub(super) shims: Vec<Shim>,
    pub(super) proxies: Option<Proxies>,
    pub(super) clock: Clock,
    pub(super) recorder: Arc<Recorder>,
    workload: Option<Workload>,
    applications: Option<Applications>,
    pub(super) faults: Vec<Fault>,
    pub(super) deaths: Vec<checker::Death>,
    pub(super) measured: Measurements,
    pub(super) rng: StdRng,
    seed: u64,
    started_at_ms: i64,
    load_ends: Instant,
}

impl World {
    /// Creates the network, the disks and the cluster, waits until the cluster is ready, and starts
    /// the load for `length`.
    ///
    /// # Errors
    /// A tool is missing, or the cluster does not form.
    pub(super) async fn new(setting: Setting, length: Duration, seed: u64) -> Result<Self> {
        let network = Network::new(setting.nodes + setting.spares)?;
        let mut cluster = Cluster::new(Plan::empty()).await?;
        let folder = cluster.folder().to_owned();
        let tools = Tools::compile(&folder)?;
        let mut disks = Vec::new();
        let mut shims = Vec::new();
        let mut sites = Vec::new();
        for node in 0..setting.nodes + setting.spares {
            let address = net::address(node);
            let mut site =
                Site::new(format!("{address}:{CLIENT_PORT}"), format!("{address}:{PEER_PORT}"));
            site.prefix = net::nsenter_prefix(node);
            let shim = Shim::new(folder.join(format!("{}.shim", net::name(node))))?;
            site.environment = shim.environment(&tools.shim);
            shims.push(shim);
            if setting.disks {
                let disk = Disk::new(&folder, &net::name(node))?;
                site.data = Some(disk.data_folder());
                disks.push(disk);
            }
            sites.push(site);
        }
        let mut plan = Plan::empty();
        for argument in setting.arguments {
            plan = plan.with_arg(argument);
        }
        let spares = sites.split_off(setting.nodes);
        let proxies = if setting.proxies {
            Some(Proxies::start(&network, setting.nodes, &[CLIENT_PORT, PEER_PORT]).await?)
        } else {
            None
        };
        cluster.add_initial_nodes(plan.with_sites(sites))?;
        for index in 0..setting.nodes {
            cluster.start(index)?;
        }
        cluster.wait_until_ready().await?;
        for site in spares {
            cluster.add_at(site, setting.arguments)?;
        }
        let applications = Applications::start(&cluster, seed, setting.fills_disks).await?;
        let clock = Clock::start();
        let recorder = Arc::new(Recorder::bind(folder.join("told"), clock)?);
        let started_at_ms = clock.now_ms();
        let until_ms = started_at_ms + i64::try_from(length.as_millis())?;
        let load_ends = Instant::now() + length;
        let heard = (clock, recorder.clone(), &tools);
        let workload = Workload::start(&cluster, heard, setting.rates, until_ms, seed).await?;
        recorder
            .wait_for_more_starts(20, Duration::from_secs(30))
            .await
            .context("before any fault")?;
        Ok(Self {
            cluster,
            network,
            disks,
            shims,
            proxies,
            clock,
            recorder,
            workload: Some(workload),
            applications: Some(applications),
            faults: Vec::new(),
            deaths: Vec::new(),
            measured: Measurements::default(),
            rng: StdRng::seed_from_u64(seed),
            seed,
            started_at_ms,
            load_ends,
        })
    }

    /// Returns whether there is time for another fault.
    pub(super) fn has_time_for_fault(&self) -> bool {
        Instant::now() + FAULT_FREE_PERIOD < self.load_ends
    }

    /// Returns the number of submits acknowledged so far.
    pub(super) fn accepted_count(&self) -> u64 {
        self.workload.as_ref().map_or(0, Workload::accepted_count)
    }

    /// Returns the number of faults so far, for scenarios that alternate between faults.
    pub(super) fn fault_count(&self) -> usize {
        self.faults.len()
    }

    /// Returns a random number below `bound`.
    pub(super) fn random_below(&mut self, bound: u64) -> u64 {
        self.rng.random_range(0..bound)
    }

    /// Waits for a random time.
    pub(super) async fn sleep_random(&mut self, from_ms: u64, to_ms: u64) {
        let ms = self.rng.random_range(from_ms..to_ms);
        sleep(Duration::from_millis(ms)).await;
    }

    /// Waits for 20 more starts, which the usual load makes in less than a second.
    ///
    /// # Errors
    /// Nothing runs.
    pub(super) async fn wait_for_progress(&self) -> Result<()> {
        // A slow fault, such as a disk that fills, can outlast the load. The checker still requires
        // all due runs.
        if Instant::now() + Duration::from_secs(1) >= self.load_ends {
            return Ok(());
        }
        self.recorder
            .wait_for_more_starts(20, Duration::from_secs(40))
            .await
            .context("the cluster did not resume work")
    }

    /// Returns the running nodes except those in `but`.
    pub(super) fn running_nodes_except(&self, but: &[usize]) -> Vec<&Node> {
        let nodes = self.cluster.nodes.iter().enumerate();
        nodes
            .filter(|(index, node)| !but.contains(index) && node.is_running())
            .map(|(_, node)| node)
            .collect()
    }

    /// Waits for a leader among the nodes not in `but`, and records the time without one.
    ///
    /// # Errors
    /// No node becomes leader.
    pub(super) async fn measure_leaderless_time(
        &mut self,
        fault: &'static str,
        but: &[usize],
        since: Instant,
    ) -> Result<()> {
        let (_, time) = watch::next_leader(&self.running_nodes_except(but), since).await?;
        let ms = u64::try_from(time.as_millis())?;
        self.measured.leaderless_ms.entry(fault).or_default().push(ms);
        Ok(())
    }

    /// Ends the load, waits until due runs have ended, reads every node, and returns the history.
    ///
    /// # Errors
    /// A node does not run, or does not answer.
    pub(super) async fn finish(
        &mut self,
        label: &str,
        intended: &[FaultKind],
    ) -> Result<(History, Measurements)> {
        self.cluster.wait_until_ready().await?;
        let bounds = Bounds::default();
        tokio::time::sleep_until(self.load_ends).await;
        let workload = self.workload.take().context("finished twice")?;
        let (tasks, operations) = workload.stop().await?;
        let applications = self.applications.take().context("finished twice")?;
        self.measured.wrongs.extend(applications.finish().await?);
        let healed = last_heal_ms(&self.faults).unwrap_or_default();
        let settled = healed + bounds.heal_ms_max - self.clock.now_ms();
        sleep(Duration::from_millis(u64::try_from(settled.max(0))? + 500)).await;
        // Not an error here: the checker reports runs that did not end.
        let leader = self.cluster.leader().await?;
        let ended = eventually("everything due has ended", RUNS_END_TIMEOUT, async || {
            let status = self.cluster.nodes[leader].status().await?;
            let ready = status.ready;
            let running = status.running;
            ensure!(ready + running == 0, "{ready} ready, {running} running");
            Ok(())
        });
        if let Err(error) = ended.await {
            eprintln!("{label}: {error:#}");
        }
        let mut replicas = Vec::new();
        let mut nodes = Vec::new();
        for node in self.cluster.nodes.iter_mut().filter(|node| node.is_running()) {
            node.check_alive()?;
            let node = &*node;
            // An election may interrupt the read on a busy machine.
            let read = eventually("the tables of a node", READ_LIMIT, async || {
                read::replica(node, &self.clock).await
            });
            replicas.push(read.await?);
            nodes.push(node.name.clone());
        }
        self.measured.wrongs.extend(self.recorder.errors().into_iter().take(20));
        let history = History {
            format: FORMAT_VERSION,
            label: label.to_owned(),
            seed: self.seed,
            bounds,
            started_at_ms: self.started_at_ms,
            processes: self.recorder.processes(),
            ended_at_ms: self.clock.now_ms(),
            nodes,
            tasks,
            intended: intended.to_vec(),
            faults: std::mem::take(&mut self.faults),
            deaths: std::mem::take(&mut self.deaths),
            replicas,
            operations,
        };
        Ok((history, std::mem::take(&mut self.measured)))
    }

    /// Copies the logs of all nodes into a folder.
    ///
    /// # Errors
    /// The logs cannot be copied.
    pub(super) fn save_logs(&self, folder: &Path, label: &str) -> Result<()> {
        for node in self.cluster.nodes.iter().filter(|node| node.log_path().exists()) {
            std::fs::copy(node.log_path(), folder.join(format!("{label}-{}.log", node.name)))?;
        }
        Ok(())
    }
}

/// Returns how long interrupted runs took to start again after their worker died, in milliseconds:
/// first where the leader survived, then where it died too. Deaths followed by another fault are
/// skipped, because a new leader renews all leases in full.
pub(super) fn restart_delays(
    processes: &[Process],
    deaths: &[Death],
    faults: &[Fault],
) -> (Vec<u64>, Vec<u64>) {
    /// The processes of a machine die within this time.
    const KILL_WINDOW_MS: i64 = 3000;
    /// Longer than a lease and an election.
    const FAULT_FREE_WINDOW_MS: i64 = 13_000;
    let alone = |death: &&Death| {
        let after = death.at_ms + 1..death.at_ms + FAULT_FREE_WINDOW_MS;
        !faults.iter().any(|fault| after.contains(&fault.applied_at_ms))
    };
    let deaths: Vec<&Death> = deaths.iter().filter(alone).collect();
    let mut by_run: BTreeMap<&str, Vec<&Process>> = BTreeMap::new();
    // Those with long leases wait for longer.
    for process in processes.iter().filter(|process| !process.key.starts_with(LONG_LEASE_PREFIX)) {
        by_run.entry(&process.run).or_default().push(process);
    }
    let mut alone = Vec::new();
    let mut with_leader = Vec::new();
    for attempts in by_run.values_mut() {
        attempts.sort_by_key(|process| process.started_at_ms);
        for pair in attempts.windows(2) {
            let Some(ended) = pair[0].ended_at_ms.filter(|_| pair[0].exit_code.is_none()) else {
                continue;
            };
            let killed =
                |death: &&&Death| (death.at_ms..death.at_ms + KILL_WINDOW_MS).contains(&ended);
            let Some(death) = deaths.iter().find(killed) else {
                continue;
            };
            let ms = u64::try_from(pair[1].started_at_ms - death.at_ms).unwrap_or(0);
            if death.with_leader { with_leader.push(ms) } else { alone.push(ms) }
        }
    }
    (alone, with_leader)
}
