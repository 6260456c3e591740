//! Faults of nodes, workers and the network.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sched_core::NodeId;
use sched_sim::{Environment, Host, NetworkConditions, Port, SeededRng};
use tokio::time::{Instant, sleep};

use crate::actor::SimWorker;
use crate::poller::POLLER_HOSTS;

/// Jumps of wall clocks, in milliseconds. With these, all clocks still agree, as the protocol
/// defines it.
const SMALL_CLOCK_JUMPS_MS: [i64; 4] = [450, -450, 200, -100];
/// Jumps of the wall clock of a single node, which is never a majority.
const LARGE_CLOCK_JUMPS_MS: [i64; 4] = [3_600_000, -3_600_000, 300_000, -300_000];

type CutLinks = BTreeSet<(String, String)>;

/// A worker and its current process.
pub(crate) struct WorkerHandle {
    pub(crate) actor: Arc<SimWorker>,
    port: Mutex<Port>,
}

impl WorkerHandle {
    pub(crate) fn new(actor: Arc<SimWorker>) -> Arc<Self> {
        let port = Port::new(actor.name());
        actor.spawn(&port);
        Arc::new(Self { actor, port: Mutex::new(port) })
    }

    fn port(&self) -> MutexGuard<'_, Port> {
        self.port.lock()
    }

    /// Crashes the worker, or its whole machine with all processes.
    pub(crate) fn crash(&self, machine: bool) {
        self.port().life.cancel();
        if machine {
            self.actor.kill_processes();
        }
    }

    /// Starts the worker, unless it runs.
    pub(crate) fn start(&self) {
        let mut port = self.port();
        if port.life.is_cancelled() {
            *port = Port::new(self.actor.name());
            self.actor.spawn(&port);
        }
    }
}

/// Focus of the faults of a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FaultFocus {
    /// All kinds.
    Mixed,
    /// Mostly workers. Runs are long, and leaders mostly live long enough to see leases expire.
    Workers,
}

impl FaultFocus {
    /// Draws one at random.
    pub(crate) fn random(chance: &mut SeededRng) -> Self {
        if chance.chance_permille(250) { Self::Workers } else { Self::Mixed }
    }

    /// Of a thousand tasks, this many have long runs.
    pub(crate) fn long_run_permille(self) -> u64 {
        match self {
            Self::Mixed => 200,
            Self::Workers => 700,
        }
    }

    /// Slots of a worker. They must be enough for runs that have lost their worker.
    pub(crate) fn slots(self) -> u32 {
        match self {
            Self::Mixed => 8,
            Self::Workers => 40,
        }
    }
}

/// The targets of the faults.
#[derive(Clone)]
pub(crate) struct FaultInjector {
    pub(crate) focus: FaultFocus,
    /// The node whose wall clock may be far off; 0 in most seeds.
    pub(crate) far: u64,
    pub(crate) env: Arc<Environment>,
    pub(crate) hosts: Vec<Arc<Host>>,
    pub(crate) seats: Vec<Arc<WorkerHandle>>,
}

impl FaultInjector {
    fn pick_host(&self, chance: &mut SeededRng) -> Option<Arc<Host>> {
        // The leader is chosen as often as all others together.
        let leader = self.hosts.iter().find(|host| host.is_leader()).cloned();
        match leader {
            Some(leader) if chance.chance_permille(500) => Some(leader),
            _ => chance.pick(&self.hosts).cloned(),
        }
    }

    fn host_names(&self) -> Vec<String> {
        self.hosts.iter().map(|host| host.name.clone()).collect()
    }

    /// Injects faults until `end`.
    pub(crate) async fn inject_until(self, end: Instant, mut chance: SeededRng) {
        // The pace differs between seeds: some sequences of events need a quiet cluster.
        let pace = chance.range(400, 4_000);
        // A failed seed needs no more faults.
        while Instant::now() < end && self.env.has_no_findings() {
            let pause = chance.range(pace / 4, pace);
            sleep(Duration::from_millis(pause)).await;
            self.inject_random_fault(&mut chance);
        }
    }

    /// Cuts a polling worker off from all nodes, mostly for longer than its lease.
    fn isolate_poller(&self, chance: &mut SeededRng) {
        let Some(&poller) = chance.pick(&POLLER_HOSTS) else {
            return;
        };
        let both = |name: String| [(poller.to_owned(), name.clone()), (name, poller.to_owned())];
        self.env.log_event(format!("{poller} is cut off"));
        self.cut_links_for(
            poller,
            self.host_names().into_iter().flat_map(both).collect(),
            chance.range(8_000, 20_000),
        );
    }

    fn inject_random_fault(&self, chance: &mut SeededRng) {
        if chance.chance_permille(80) {
            self.isolate_poller(chance);
        }
        if self.focus == FaultFocus::Workers && chance.chance_permille(700) {
            return self.inject_worker_fault(chance);
        }
        match chance.next_below(100) {
            0..14 => self.crash_one(chance),
            14..19 => self.crash_all(chance),
            19..24 => self.crash_some(chance),
            24..46 => self.partition(chance),
            46..54 => self.degrade_network(chance),
            54..60 => self.jump_clock(chance),
            60..63 => self.slow_disk(chance),
            63..66 => self.hang_disk(chance),
            66..70 => self.fail_sync(chance),
            70..84 => self.inject_worker_fault(chance),
            84..90 => self.transfer_leadership(chance),
            90..95 => self.snapshot(chance),
            _ => self.demote_voter_temporarily(chance),
        }
    }

    fn crash_for(&self, host: &Arc<Host>, ms: u64) {
        host.crash();
        let host = host.clone();
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            host.start().await;
        });
    }

    fn crash_one(&self, chance: &mut SeededRng) {
        if let Some(host) = self.pick_host(chance) {
            self.crash_for(&host, chance.range(50, 6_000));
        }
    }

    /// Crashes all nodes, as in a power cut.
    fn crash_all(&self, chance: &mut SeededRng) {
        // Some last longer than the lease of a session.
        let least = if chance.chance_permille(200) { 12_000 } else { 0 };
        self.env.log_event("power cut");
        for host in &self.hosts {
            self.crash_for(host, least + chance.range(100, 1_500));
        }
    }

    /// Crashes several nodes shortly after each other.
    fn crash_some(&self, chance: &mut SeededRng) {
        for _ in 0..=self.hosts.len() / 2 {
            if let Some(host) = chance.pick(&self.hosts).cloned() {
                let after = chance.next_below(300);
                let down = chance.range(50, 2_000);
                let this = self.clone();
                tokio::spawn(async move {
                    sleep(Duration::from_millis(after)).await;
                    this.crash_for(&host, down);
                });
            }
        }
    }

    fn partition(&self, chance: &mut SeededRng) {
        let names = self.host_names();
        let hit = self.pick_host(chance).map(|host| host.name.clone()).unwrap_or_default();
        let mut cut = CutLinks::new();
        let both = |cut: &mut CutLinks, a: &str, b: &str| {
            cut.insert((a.to_owned(), b.to_owned()));
            cut.insert((b.to_owned(), a.to_owned()));
        };
        let others = names.iter().filter(|name| **name != hit);
        let shape = match chance.next_below(7) {
            0 => {
                for other in others {
                    both(&mut cut, &hit, other);
                }
                "one alone among peers"
            }
            1 => {
                // From workers and clients too.
                for other in others {
                    both(&mut cut, &hit, other);
                }
                for name in self
                    .seats
                    .iter()
                    .map(|seat| seat.actor.name())
                    .chain(["c1", "c2", "c3"])
                    .chain(POLLER_HOSTS)
                {
                    both(&mut cut, &hit, name);
                }
                "one alone"
            }
            2 => {
                cut.extend(others.map(|other| (hit.clone(), other.clone())));
                "one that is not heard"
            }
            3 => {
                cut.extend(others.map(|other| (other.clone(), hit.clone())));
                "one that hears nothing"
            }
            4 => {
                let (left, right) = names.split_at(
                    1 + usize::try_from(chance.next_below(names.len() as u64 - 1)).unwrap_or(0),
                );
                for a in left {
                    for b in right {
                        both(&mut cut, a, b);
                    }
                }
                "halves"
            }
            5 => {
                for (at, a) in names.iter().enumerate() {
                    for b in
                        names.iter().filter(|b| *b != a && **b != names[(at + 1) % names.len()])
                    {
                        cut.insert((a.clone(), b.clone()));
                    }
                }
                "ring"
            }
            _ => {
                if let Some(seat) = chance.pick(&self.seats) {
                    for name in &names {
                        both(&mut cut, seat.actor.name(), name);
                    }
                }
                "a worker"
            }
        };
        self.env.log_event(format!("partition: {shape}, {hit}"));
        self.cut_links_for("partition", cut, chance.range(300, 14_000));
    }

    fn cut_links_for(&self, what: &str, cut: CutLinks, ms: u64) {
        self.env.set_cut_links(what, cut);
        let env = self.env.clone();
        let what = what.to_owned();
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            env.log_event(format!("{what} heals"));
            env.set_cut_links(&what, CutLinks::new());
        });
    }

    fn degrade_network(&self, chance: &mut SeededRng) {
        let weather = NetworkConditions {
            loss_permille: chance.next_below(200),
            repeat_permille: chance.next_below(150),
            delay_us_max: [2_000, 20_000, 200_000]
                [usize::try_from(chance.next_below(3)).unwrap_or(0)],
        };
        self.env.log_event(format!("storm: {weather:?}"));
        self.env.set_network_conditions(weather);
        let env = self.env.clone();
        let ms = chance.range(500, 8_000);
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            env.set_network_conditions(NetworkConditions::default());
        });
    }

    fn jump_clock(&self, chance: &mut SeededRng) {
        let far = self.hosts.iter().find(|host| host.id == self.far);
        let host = far.filter(|_| chance.chance_permille(500)).cloned();
        let Some(host) = host.or_else(|| self.pick_host(chance)) else {
            return;
        };
        let jumps = if host.id == self.far { LARGE_CLOCK_JUMPS_MS } else { SMALL_CLOCK_JUMPS_MS };
        let ms = chance.pick(&jumps).copied().unwrap_or(0);
        self.env.log_event(format!("{}: its clock jumps by {ms} ms", host.name));
        // Only one clock at a time is wrong, besides the one that may be far off, so that a
        // majority is right.
        for other in self.hosts.iter().filter(|other| other.id != self.far) {
            self.env.set_wall_offset(&other.name, 0);
        }
        self.env.set_wall_offset(&host.name, ms);
    }

    fn slow_disk(&self, chance: &mut SeededRng) {
        let Some(host) = self.pick_host(chance) else { return };
        let ms = chance.range(5, 400);
        self.env.log_event(format!("{}: its disk takes {ms} ms", host.name));
        host.disk.slow_down(ms);
        let after = chance.range(500, 6_000);
        tokio::spawn(async move {
            sleep(Duration::from_millis(after)).await;
            host.disk.slow_down(0);
        });
    }

    /// Hangs the disk of a node or of a worker, mostly for long enough that it is noticed.
    fn hang_disk(&self, chance: &mut SeededRng) {
        let hang_time = Duration::from_millis(chance.range(3_000, 14_000));

        if chance.chance_permille(300) {
            let Some(seat) = chance.pick(&self.seats).cloned() else { return };
            self.env.log_event(format!("{}: its journal hangs", seat.actor.name()));
            seat.actor.set_journal_hung(true);
            tokio::spawn(async move {
                sleep(hang_time).await;
                seat.actor.set_journal_hung(false);
            });
            return;
        }

        let Some(host) = self.pick_host(chance) else { return };
        self.env.log_event(format!("{}: its disk hangs", host.name));
        host.disk.set_hung(true);
        tokio::spawn(async move {
            sleep(hang_time).await;
            host.disk.set_hung(false);
        });
    }

    fn fail_sync(&self, chance: &mut SeededRng) {
        let Some(host) = self.pick_host(chance) else { return };
        host.disk.fail_sync();
        let after = chance.range(500, 5_000);
        tokio::spawn(async move {
            sleep(Duration::from_millis(after)).await;
            // The node has stopped itself, if it wrote anything.
            host.start().await;
        });
    }

    fn inject_worker_fault(&self, chance: &mut SeededRng) {
        let Some(seat) = chance.pick(&self.seats).cloned() else {
            return;
        };
        // Half of the faults last longer than a worker may keep processes with short leases, and
        // some longer than long leases.
        let (from, to) =
            [(200, 14_000), (7_000, 22_000)][usize::try_from(chance.next_below(2)).unwrap_or(0)];
        let what = chance.next_below(5);
        let ms = chance.range(from, to);
        let name = seat.actor.name();
        if what == 3 {
            self.env.log_event(format!("{name}: is cut off for {ms} ms"));
            let both = |node: String| [(node.clone(), name.to_owned()), (name.to_owned(), node)];
            return self.cut_links_for(
                name,
                self.host_names().into_iter().flat_map(both).collect(),
                ms,
            );
        }
        match what {
            0 => {
                self.env.log_event(format!("{name}: freezes for {ms} ms"));
                seat.actor.set_frozen(true);
            }
            1 => {
                self.env.log_event(format!("{name}: its worker crashes for {ms} ms"));
                seat.crash(false);
            }
            4 => {
                self.env.log_event(format!("{name}: its worker leaves for {ms} ms"));
                seat.actor.leave();
            }
            _ => {
                self.env.log_event(format!("{name}: its machine crashes for {ms} ms"));
                seat.crash(true);
            }
        }
        tokio::spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            match what {
                0 => seat.actor.set_frozen(false),
                _ => seat.start(),
            }
        });
    }

    fn transfer_leadership(&self, chance: &mut SeededRng) {
        let wait = Duration::from_millis(chance.range(200, 2_000));
        let leader = self.hosts.iter().find(|host| host.is_leader());
        if let Some(work) = leader.and_then(|host| host.transfer_leadership(wait)) {
            self.env.log_event("the leadership is handed over");
            tokio::spawn(work);
        }
    }

    fn snapshot(&self, chance: &mut SeededRng) {
        if let Some(work) = self.pick_host(chance).and_then(|host| host.snapshot()) {
            tokio::spawn(work);
        }
    }

    /// Makes a voter a learner for a while.
    fn demote_voter_temporarily(&self, chance: &mut SeededRng) {
        let Some(out) = self.pick_host(chance) else { return };
        let voters: Vec<NodeId> = self.hosts.iter().map(|host| NodeId(host.id)).collect();
        let fewer: Vec<NodeId> = voters.iter().copied().filter(|node| node.0 != out.id).collect();
        self.env.log_event(format!("{}: becomes a learner", out.name));
        let this = self.clone();
        let ms = chance.range(200, 5_000);
        tokio::spawn(async move {
            this.set_voters(&fewer).await;
            sleep(Duration::from_millis(ms)).await;
            this.set_voters(&voters).await;
        });
    }

    /// Replaces the set of voters, if there is a leader. Returns whether a quorum confirmed it.
    async fn set_voters(&self, voters: &[NodeId]) -> bool {
        let leader = self.hosts.iter().find(|host| host.is_leader());
        let Some(change) = leader.and_then(|host| host.change_voters(voters.to_vec())) else {
            return false;
        };
        matches!(tokio::time::timeout(Duration::from_secs(5), change).await, Ok(true))
    }

    /// Ends all faults.
    pub(crate) async fn heal(&self) {
        self.env.log_event("all faults end");
        self.env.heal_all_links();
        self.env.set_network_conditions(NetworkConditions::default());
        for host in &self.hosts {
            self.env.set_wall_offset(&host.name, 0);
            host.disk.slow_down(0);
            host.disk.set_hung(false);
            host.disk.clear_sync_failure();
            host.start().await;
        }
        for seat in &self.seats {
            seat.actor.set_frozen(false);
            seat.actor.set_journal_hung(false);
            seat.start();
        }
        let this = self.clone();
        let all: Vec<_> = self.hosts.iter().map(|host| NodeId(host.id)).collect();
        tokio::spawn(async move {
            while !this.set_voters(&all).await {
                sleep(Duration::from_millis(300)).await;
            }
        });
    }

    /// Restarts nodes and workers that have stopped themselves.
    pub(crate) async fn restart_stopped(&self) {
        for host in &self.hosts {
            host.start().await;
        }
        // A worker may have left only after its time to return.
        for seat in &self.seats {
            seat.start();
        }
    }
}
