//! One seed, from its first node to its verdict.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

use sched_sim::{ClusterSetup, Environment, Host, Mutant, SeededRng, client_address};
use tokio::runtime::{Builder, RngSeed};
use tokio::time::{Instant, sleep};

use crate::actor::SimWorker;
use crate::client::{Client, ClientHistory};
use crate::faults::{FaultFocus, FaultInjector, WorkerHandle};
use crate::poller::{POLLER_HOSTS, Poller};
use crate::recorder::Recorder;
use crate::verdict;

/// Time for the cluster to come to rest after the last fault: a lease, and the work in progress.
const QUIESCENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval between two checks for it.
const QUIESCENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Result of a seed.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    /// The seed.
    pub(crate) seed: u64,
    /// Violations.
    pub(crate) findings: Vec<String>,
    /// Hash of all events, and their number.
    pub(crate) trace: (u64, u64),
    /// The event log.
    pub(crate) log: String,
    /// Number of log indexes whose tables were checked.
    pub(crate) states: u64,
    /// Number of processes started.
    pub(crate) starts: u64,
    /// Number of prefetched attempts.
    pub(crate) prefetched: u64,
    /// Number of client calls.
    pub(crate) calls: usize,
    /// Time from the last fault until the cluster was at rest, in milliseconds.
    pub(crate) rest_ms: Option<u64>,
}

/// Runs one seed.
pub(crate) fn run_seed(seed: u64, mutant: Option<Mutant>) -> Outcome {
    record_panics();
    block_on_seeded_runtime(seed, simulate(seed, mutant))
}

/// Runs a future on paused time, then uninstalls the sim environment.
///
/// # Panics
/// The runtime cannot be created.
#[allow(clippy::expect_used, reason = "without a runtime there is nothing to run")]
pub(crate) fn block_on_seeded_runtime<T>(seed: u64, future: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .build()
        .expect("a runtime");
    let outcome = runtime.block_on(future);
    drop(runtime);
    Environment::uninstall();
    outcome
}

/// Records panics as findings. A panic in a task ends only that task.
fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            Environment::record_panic(&info.to_string());
            before(info);
        }));
    });
}

async fn simulate(seed: u64, mutant: Option<Mutant>) -> Outcome {
    let env = Environment::install(seed, mutant);
    let mut chance = env.fork_rng();
    let recorder = Arc::new(Recorder::default());
    {
        let recorder = recorder.clone();
        env.set_watcher(move |env, changes| recorder.check_changes(env, changes));
    }
    let setup = ClusterSetup {
        nodes: if chance.chance_permille(200) { 5 } else { 3 },
        snapshot_entries: chance.range(5, 100),
        log_keep_entries: chance.next_below(25),
    };
    let focus = FaultFocus::random(&mut chance);
    env.log_event(format!("{setup:?}, {focus:?}"));
    let hosts: Vec<Arc<Host>> = (1..=setup.nodes).map(|id| Host::new(id, setup)).collect();
    for host in &hosts {
        host.start().await;
    }
    let nodes: Vec<String> = (1..=setup.nodes).map(client_address).collect();
    let actors: Vec<Arc<SimWorker>> = (1..=chance.range(2, 4))
        .map(|n| {
            SimWorker::new(format!("w{n}"), nodes.clone(), (focus.slots(), 0), recorder.clone())
        })
        .collect();
    let seats = actors.iter().cloned().map(WorkerHandle::new).collect();
    let answers = Arc::new(ClientHistory::new(seed));
    (1..=chance.range(1, 4)).for_each(|number| Client::start(number, setup.nodes, focus, &answers));
    let far = if chance.chance_permille(300) { chance.range(1, setup.nodes + 1) } else { 0 };
    let targets = FaultInjector { focus, far, env: env.clone(), hosts: hosts.clone(), seats };
    // Some faults happen during the bootstrap.
    let end = Instant::now() + Duration::from_millis(chance.range(15_000, 45_000));
    for host in POLLER_HOSTS {
        Poller::start(host, setup.nodes, end, &recorder, &answers);
    }
    targets.clone().inject_until(end, chance.clone()).await;
    // Wait until all faults have ended by themselves, so that none begins or ends after `heal`.
    if env.has_no_findings() {
        sleep(Duration::from_secs(7)).await;
    }
    targets.heal().await;
    let healed = Instant::now();
    sleep(Duration::from_millis(chance.range(0, 3_000))).await;
    answers.closing.store(true, Ordering::SeqCst);
    let rest_ms = wait_for_quiescence(&env, &targets, &recorder, &actors, &answers, healed).await;
    let leader = hosts.iter().find(|host| host.is_leader()).and_then(|host| host.replica());
    // A finding ends the run early. The work that is still open then would bury it under further
    // findings.
    let checked = leader.filter(|_| env.has_no_findings()).map_or(Ok(0), |leader| {
        verdict::check_acknowledged_tasks(&env, &leader.view(), &answers, &recorder)?;
        answers.jobs.check(&env, &leader.view())
    });
    let prefetched =
        checked.inspect_err(|fault| env.record_finding(fault.to_string())).unwrap_or(0);
    Outcome {
        seed,
        findings: env.findings(),
        trace: env.trace(),
        log: env.event_log(),
        states: env.checked_state_count(),
        starts: recorder.start_count(),
        calls: answers.calls.load(Ordering::SeqCst),
        prefetched,
        rest_ms,
    }
}

/// Waits until the cluster is at rest, and returns how long that took.
async fn wait_for_quiescence(
    env: &Environment,
    targets: &FaultInjector,
    recorder: &Recorder,
    actors: &[Arc<SimWorker>],
    answers: &ClientHistory,
    healed: Instant,
) -> Option<u64> {
    loop {
        sleep(QUIESCENCE_POLL_INTERVAL).await;
        targets.restart_stopped().await;
        let Some(why) = verdict::find_pending_work(env, &targets.hosts, recorder, actors, answers)
        else {
            env.log_event("at rest");
            return u64::try_from(healed.elapsed().as_millis()).ok();
        };
        if healed.elapsed() > QUIESCENCE_TIMEOUT || !env.has_no_findings() {
            if env.has_no_findings() {
                env.record_finding(format!(
                    "not at rest {} s after the last fault: {why}",
                    QUIESCENCE_TIMEOUT.as_secs()
                ));
            }
            return None;
        }
    }
}

/// Runs seeds on all processors, until `failures_max` of them have failed.
pub(crate) fn run_seeds(
    seeds: impl Iterator<Item = u64> + Send,
    mutant: Option<Mutant>,
    failures_max: usize,
) -> Vec<Outcome> {
    let threads = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let seeds = parking_lot::Mutex::new(seeds);
    let outcomes = parking_lot::Mutex::new(Vec::new());
    let locked = |outcomes: &parking_lot::Mutex<Vec<Outcome>>| {
        let outcomes = outcomes.lock();
        outcomes.iter().filter(|outcome| !outcome.findings.is_empty()).count()
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while locked(&outcomes) < failures_max {
                    let next = seeds.lock().next();
                    let Some(next) = next else { return };
                    let mut outcome = run_seed(next, mutant);
                    if outcome.findings.is_empty() && std::env::var_os("SIM_LOG").is_none() {
                        // Free the memory: nobody reads it.
                        outcome.log.clear();
                        outcome.log.shrink_to_fit();
                    }
                    outcomes.lock().push(outcome);
                }
            });
        }
    });
    outcomes.into_inner()
}

/// Returns random seeds derived from one.
pub(crate) fn derive_seeds(from: u64) -> impl Iterator<Item = u64> + Send {
    let mut chance = SeededRng::new(from);
    std::iter::from_fn(move || Some(chance.next_u64() >> 32))
}
