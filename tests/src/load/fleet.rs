//! Many workers in one process. Their runs only take time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::{BoxFuture, FutureExt as _, pending, ready};
use parking_lot::Mutex;
use rand::RngExt;
use sched_client::worker::WorkerClock;
use sched_client::worker::driver::{WorkerHost, output_error_chunk, run_worker_loop};
use sched_client::worker::link::{Connection, Dialer, GrpcDialer};
use sched_client::worker::memory::MemoryJournal;
use sched_core::AttemptToken;
use sched_core::run::{RunResult, Verdict};
use sched_engine::{Engine, EngineCommand, Event, Identity, Record, RecoveredState};
use sched_proto::action::Action;
use sched_proto::worker as pb;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::{Cluster, keys};

/// Handshakes of a fleet at once. Its workers share one process: if thousands of them compute in
/// turns, none finishes before its timeout.
const HANDSHAKES_MAX: usize = 64;

/// Observations of the workers.
#[derive(Clone, Debug, Default)]
pub struct FleetStats {
    /// Number of runs by worker.
    pub runs: BTreeMap<String, u32>,
    /// Time from heartbeat to acknowledgement.
    pub round_trips: Vec<Duration>,
    /// Longest time between acknowledged heartbeats of a worker, measured from sending the first to
    /// the acknowledgement of the next.
    pub oldest_contact: Duration,
    /// Number of results recorded by the cluster.
    pub recorded: usize,
}

/// A group of workers. They disconnect on drop.
#[derive(Debug)]
pub struct Fleet {
    seen: Arc<Mutex<FleetStats>>,
    connected: watch::Receiver<usize>,
    count: Arc<watch::Sender<usize>>,
    workers: Vec<JoinHandle<()>>,
}

impl Fleet {
    /// Starts `workers` workers with `slots` slots and a connection each, for all nodes of the
    /// cluster. Must be called within a runtime.
    pub fn start(cluster: &Cluster, workers: usize, slots: u32) -> Self {
        let (count, connected) = watch::channel(0);
        let mut fleet =
            Self { seen: Arc::default(), connected, count: Arc::new(count), workers: Vec::new() };
        fleet.add_workers(cluster, workers, slots);
        fleet
    }

    /// Starts more workers.
    pub fn add_workers(&mut self, cluster: &Cluster, workers: usize, slots: u32) {
        let turns = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        let workers = (self.workers.len()..self.workers.len() + workers).map(|number| {
            let dialer = ThrottledDialer(keys::dialer(cluster.keys.admin()), turns.clone());
            let machine = Machine {
                name: format!("fleet-{number:03}"),
                clock: WorkerClock::system(),
                journal: MemoryJournal::new(),
                samples: JoinSet::new(),
                contact: None,
                is_connected: false,
                seen: self.seen.clone(),
                connected: self.count.clone(),
            };
            tokio::spawn(machine.run(cluster.endpoints(), slots, dialer))
        });
        self.workers.extend(workers);
    }

    /// Waits until all workers are connected at once.
    ///
    /// # Errors
    /// Not all workers connect within the limit.
    pub async fn wait_until_connected(&mut self, limit: Duration) -> Result<()> {
        let all = self.workers.len();
        let wait = timeout(limit, self.connected.wait_for(|count| *count == all))
            .await
            .map(|found| found.map(drop));
        match wait {
            Ok(found) => Ok(found?),
            Err(_) => {
                bail!("{} of {all} workers connected within {limit:?}", *self.connected.borrow())
            }
        }
    }

    /// Returns and resets the observations.
    pub fn take_stats(&self) -> FleetStats {
        std::mem::take(&mut *self.seen.lock())
    }

    /// Returns the observations.
    pub fn stats(&self) -> FleetStats {
        self.seen.lock().clone()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.workers.iter().for_each(JoinHandle::abort);
    }
}

/// Dials once it has a turn.
struct ThrottledDialer(GrpcDialer, Arc<Semaphore>);

impl Dialer for ThrottledDialer {
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>> {
        let connection = self.0.dial(address);
        let turns = self.1.clone();
        async move {
            let _turn = turns.acquire().await;
            connection.await
        }
        .boxed()
    }
}

/// The machine of a worker: its runs only take time.
struct Machine {
    name: String,
    clock: WorkerClock,
    journal: MemoryJournal,
    samples: JoinSet<AttemptToken>,
    /// When the newest acknowledged heartbeat was sent.
    contact: Option<Duration>,
    is_connected: bool,
    seen: Arc<Mutex<FleetStats>>,
    connected: Arc<watch::Sender<usize>>,
}

impl Machine {
    async fn run(mut self, nodes: Vec<String>, slots: u32, dialer: impl Dialer) {
        let identity = Identity {
            boot_id: String::new(),
            name: self.name.clone(),
            node: None,
            slots,
            labels: BTreeMap::new(),
            queues: BTreeSet::new(),
            prefetch: 0,
            pause_factor: rand::rng().random_range(0.5..1.0),
            dedicated: false,
            temporary: false,
        };
        let clock = self.clock.clone();
        let mut engine = Engine::new(
            identity,
            self.journal.journal(),
            RecoveredState::default(),
            clock.time_since_boot(),
        );
        engine.handle(Event::Nodes(nodes), clock.time_since_boot());
        run_worker_loop(engine, &clock, &dialer, &mut self).await;
    }

    fn start(&mut self, token: AttemptToken, run: &pb::Run) {
        *self.seen.lock().runs.entry(self.name.clone()).or_default() += 1;
        let ms = match Action::decode(&run.action) {
            Ok(Action::Sample(sample)) => sample.duration_ms,
            _ => 0,
        };
        self.samples.spawn(async move {
            sleep(Duration::from_millis(ms)).await;
            token
        });
    }
}

impl WorkerHost for Machine {
    fn execute_command(&mut self, order: EngineCommand) {
        match order {
            EngineCommand::Write(record) => {
                self.seen.lock().recorded += usize::from(matches!(record, Record::Recorded { .. }));
                self.journal.write(&record);
            }
            // This host observes no machine.
            EngineCommand::Release(_) => {}
            EngineCommand::Renew => self.journal.reset_with_new_identity(),
            EngineCommand::Start(token, run) => self.start(token, &run),
            // They end soon enough.
            EngineCommand::Stop(..) => {}
            EngineCommand::Dial(_)
            | EngineCommand::Hello(_)
            | EngineCommand::HangUp
            | EngineCommand::Opened => {}
        }
    }

    async fn next_event(&mut self) -> Event {
        if let Some(event) = self.journal.take_event() {
            return event;
        }
        match self.samples.join_next().await {
            Some(Ok(token)) => {
                let now = self.clock.wall_clock_time();
                Event::Ended(token, RunResult::new(Verdict::Success, now, now))
            }
            _ => pending().await,
        }
    }

    fn read_output(&self, request: pb::OutputRequest) -> BoxFuture<'static, pb::OutputChunk> {
        ready(output_error_chunk(&request, pb::OutputStatus::NotFound, String::new())).boxed()
    }

    fn observe_engine(&mut self, engine: &Engine) {
        if self.is_connected != engine.is_stream_open() {
            self.is_connected = engine.is_stream_open();
            let change = if self.is_connected { 1 } else { -1 };
            self.connected.send_modify(|count| *count = count.saturating_add_signed(change));
        }
        let contact = engine.lease().map(|(sent, _)| sent);
        if let Some(sent) = contact.filter(|_| contact != self.contact) {
            let now = self.clock.time_since_boot();
            let mut seen = self.seen.lock();
            seen.round_trips.push(now.saturating_sub(sent));
            let last = self.contact.unwrap_or(sent);
            seen.oldest_contact = seen.oldest_contact.max(now.saturating_sub(last));
        }
        self.contact = contact;
    }
}
