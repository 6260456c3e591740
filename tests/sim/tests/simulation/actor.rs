//! A simulated worker: the product's engine and driver on a machine whose disk, processes and
//! network are simulated.
//!
//! The journal and the processes outlive the worker, which follows them again after a restart. A
//! process ends with its lease, whatever becomes of the worker, as its supervisor would end it.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, FutureExt as _, ready};
use parking_lot::Mutex;
use sched_client::worker::WorkerClock;
use sched_client::worker::driver::{WorkerHost, output_error_chunk, run_worker_loop};
use sched_client::worker::link::{Connection, Dialer, OpenLeaderStream};
use sched_core::Timestamp;
use sched_core::ids::{AttemptToken, RunId};
use sched_core::run::{RunResult, Verdict};
use sched_core::task::DeliveryGuarantee;
use sched_core::workers::lease::stop_and_kill_timeouts;
use sched_core::workers::session::{ANY_QUEUE, JournalPosition};
use sched_engine::{
    Engine, EngineCommand, Event, Identity, JournalInfo, Record, RecoveredState, StopCause,
};
use sched_proto::action::Action;
use sched_proto::convert::worker::{Assignment, assignment_from_wire};
use sched_proto::worker as pb;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_raft::Channel;
use sched_sim::{Environment, Mutant, Port, SeededRng, env};
use sched_worker::journal::{JournalState, extend_chain};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::recorder::{ProcessStart, Recorder};

/// The queue that all workers serve, besides runs without one.
pub(crate) const QUEUE: &str = "served";
/// Time for a connection, as over the real network.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How much slower the clocks of workers are with [`Mutant::LeaseNotAwaited`].
const CLOCK_SLOWDOWN_FACTOR: u32 = 30;

/// What is on the worker's disk.
struct Disk {
    id: u128,
    position: JournalPosition,
    book: JournalState,
}

impl Disk {
    /// Returns a disk with an empty journal.
    fn new() -> Self {
        Self {
            id: env().with_rng(SeededRng::next_u64).into(),
            position: JournalPosition { length: 0, head: [0; 16] },
            book: JournalState::default(),
        }
    }

    fn append(&mut self, records: &[Record]) {
        self.position = extend_chain(self.position, records);
        for record in records {
            self.book.apply(record);
        }
    }

    fn state(&self) -> JournalInfo {
        JournalInfo {
            id: self.id,
            position: Some(self.position),
            openings: self.book.openings.clone(),
        }
    }
}

/// What a supervisor knows, until the end of its attempt is recorded.
struct Process {
    kill: CancellationToken,
    /// Absent if it is never stopped for lack of contact.
    lease: Option<Duration>,
    result: Option<RunResult>,
}

/// A worker.
pub(crate) struct SimWorker {
    name: String,
    nodes: Vec<String>,
    slots: u32,
    prefetch: u32,
    disk: Mutex<Disk>,
    processes: Mutex<BTreeMap<AttemptToken, Process>>,
    /// Events for the newest life of the worker.
    tell: Mutex<Option<mpsc::UnboundedSender<Event>>>,
    /// When the last acknowledged heartbeat was sent, as the supervisors know it.
    contact: watch::Sender<Duration>,
    recorder: Arc<Recorder>,
    frozen: watch::Sender<bool>,
    is_journal_hung: watch::Sender<bool>,
    /// The stored copy of the local tasks.
    local_tasks: Mutex<Arc<pb::LocalTasks>>,
    /// The commands that have started. They are checked by occurrence, so the recorder does not get
    /// them.
    pub(crate) command_starts: Mutex<Vec<Assignment>>,
}

/// Returns how many seconds pass in one second of the workers' clocks.
fn clock_slowdown(env: &Environment) -> u32 {
    if env.has_mutant(Mutant::LeaseNotAwaited) { CLOCK_SLOWDOWN_FACTOR } else { 1 }
}

/// Returns the time since boot by the clock of a worker.
fn worker_uptime() -> Duration {
    let env = env();
    env.uptime() / clock_slowdown(&env)
}

impl SimWorker {
    pub(crate) fn new(
        name: String,
        nodes: Vec<String>,
        (slots, prefetch): (u32, u32),
        recorder: Arc<Recorder>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            nodes,
            slots,
            prefetch,
            disk: Mutex::new(Disk::new()),
            processes: Mutex::default(),
            tell: Mutex::default(),
            contact: watch::Sender::new(Duration::ZERO),
            recorder,
            frozen: watch::Sender::new(false),
            is_journal_hung: watch::Sender::new(false),
            local_tasks: Mutex::default(),
            command_starts: Mutex::default(),
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the wall clock of the worker's machine, which may be wrong.
    fn wall_time(&self) -> Timestamp {
        Timestamp::from_millis(env().wall_ms(&self.name))
    }

    /// Makes writes of the journal wait until it is no longer hung.
    pub(crate) fn set_journal_hung(&self, is_hung: bool) {
        self.is_journal_hung.send_replace(is_hung);
    }

    /// Stops or continues the worker, as a signal would. Supervisors continue.
    pub(crate) fn set_frozen(&self, frozen: bool) {
        self.frozen.send_replace(frozen);
    }

    /// The machine goes down: no process is left.
    pub(crate) fn kill_processes(&self) {
        let processes = std::mem::take(&mut *self.processes.lock());
        for process in processes.values() {
            process.kill.cancel();
        }
    }

    /// Tells the worker to leave without its processes.
    pub(crate) fn leave(&self) {
        self.send_event(Event::Leave(Duration::from_secs(1)));
        for (token, _) in
            self.processes.lock().iter().filter(|(_, process)| process.result.is_none())
        {
            self.send_event(Event::Detached(*token));
        }
    }

    fn send_event(&self, event: Event) {
        // A worker that is away finds out when it starts.
        if let Some(tell) = self.tell.lock().as_ref() {
            let _ = tell.send(event);
        }
    }

    /// Whether the worker knows how an attempt ended, or will.
    pub(crate) fn knows_outcome(&self, token: AttemptToken) -> bool {
        let disk = self.disk.lock();
        let is_settled = disk.book.settled.contains(&token) && !self.recorder.is_interrupted(token);
        disk.book.open.contains_key(&token) || is_settled
    }

    /// Lives until the port's life is over.
    pub(crate) fn spawn(self: &Arc<Self>, port: &Port) {
        let this = self.clone();
        let port = port.clone();
        let chance = env().fork_rng();
        tokio::spawn(async move {
            let life = port.life.clone();
            tokio::select! {
                biased;
                () = life.cancelled() => {}
                () = this.run(port, chance) => life.cancel(),
            }
        });
    }

    async fn run(self: Arc<Self>, port: Port, mut chance: SeededRng) {
        let (tell, events) = mpsc::unbounded_channel();
        *self.tell.lock() = Some(tell.clone());
        let recovered = self.recover();
        let identity = Identity {
            name: self.name.clone(),
            node: None,
            slots: self.slots,
            labels: [("host".to_owned(), self.name.clone())].into(),
            queues: [ANY_QUEUE, QUEUE].map(str::to_owned).into(),
            prefetch: self.prefetch,
            pause_factor: 0.5
                + f64::from(u32::try_from(chance.next_below(500)).unwrap_or(0)) / 1000.0,
            dedicated: false,
            temporary: false,
            boot_id: String::new(),
        };
        let mut nodes = self.nodes.clone();
        let first = chance.next_below(nodes.len() as u64);
        nodes.rotate_left(usize::try_from(first).unwrap_or(0));
        let (to_disk, records) = mpsc::unbounded_channel();
        tokio::spawn(run_journal_writer(self.clone(), port.life.clone(), chance, records, tell));
        // Before the first Hello, as the product does.
        let number = env().with_rng(SeededRng::next_u64);
        self.disk.lock().append(&[Record::Opening { number }]);
        let state = self.disk.lock().state();
        let mut engine = Engine::new(identity, state, recovered, worker_uptime());
        engine.enable_offline_starts(pb::LocalTasks::clone(&self.local_tasks.lock()));
        engine.handle(Event::Nodes(nodes), worker_uptime());
        let mut machine =
            Machine { actor: self.clone(), env: env(), to_disk, events, leader: None };
        let actor = self.clone();
        let clock = WorkerClock::new(worker_uptime, move || actor.wall_time());
        let network = Network(port);
        let mut worker = pin!(run_worker_loop(engine, &clock, &network, &mut machine));
        let mut frozen = self.frozen.subscribe();
        loop {
            // The sender lives as long as this task.
            let _ = frozen.wait_for(|frozen| !frozen).await;
            tokio::select! {
                biased;
                _ = frozen.wait_for(|frozen| *frozen) => {}
                () = &mut worker => return,
            }
        }
    }

    fn recover(&self) -> RecoveredState {
        if env().has_mutant(Mutant::JournalNotRead) {
            return RecoveredState::default();
        }
        let mut recovered = self.disk.lock().book.to_recovered_state(self.wall_time());
        let processes = self.processes.lock();
        for record in &recovered.open {
            let Record::Started { token, .. } = record else {
                continue;
            };
            let Some(process) = processes.get(token) else {
                self.recorder.record_interruption(*token);
                continue;
            };
            recovered.followed.insert(*token, process.lease);
            if let Some(result) = process.result.clone() {
                self.send_event(Event::Ended(*token, result));
            }
        }
        recovered
    }
}

/// Writes records to the disk. All that wait share a sync, and a crash may come before it.
async fn run_journal_writer(
    actor: Arc<SimWorker>,
    life: CancellationToken,
    mut chance: SeededRng,
    mut records: mpsc::UnboundedReceiver<Record>,
    tell: mpsc::UnboundedSender<Event>,
) {
    while let Some(first) = records.recv().await {
        let mut batch = vec![first];
        while let Ok(record) = records.try_recv() {
            batch.push(record);
        }
        sleep(Duration::from_micros(chance.range(100, 2_000))).await;
        // The wait cannot fail, because `actor` holds the sender.
        let _ = actor.is_journal_hung.subscribe().wait_for(|is_hung| !is_hung).await;
        // The worker has crashed: the system may still write what it was given.
        if life.is_cancelled() && chance.chance_permille(500) {
            return;
        }
        let marks = batch.iter().filter_map(Record::awaited_record).collect();
        let state = {
            let mut disk = actor.disk.lock();
            disk.append(&batch);
            disk.state()
        };
        if life.is_cancelled() || tell.send(Event::Written(marks, state)).is_err() {
            return;
        }
    }
}

/// What one life of the worker sees of its machine.
struct Machine {
    actor: Arc<SimWorker>,
    env: Arc<Environment>,
    to_disk: mpsc::UnboundedSender<Record>,
    events: mpsc::UnboundedReceiver<Event>,
    /// The last leader, for the log.
    leader: Option<String>,
}

impl Machine {
    fn write(&self, record: Record) {
        // The disk's end is this life's end.
        let _ = self.to_disk.send(record);
    }

    fn start(&self, assignment: Assignment) {
        let actor = self.actor.clone();
        let start = ProcessStart {
            run: assignment.run,
            token: assignment.token,
            worker: actor.name.clone(),
            scheduled_at_ms: assignment.scheduled_at.as_millis(),
            at_most_once: assignment.delivery == DeliveryGuarantee::AtMostOnce,
            may_overlap: false,
            lease: assignment.lease,
        };
        if let Action::Command(_) = assignment.action {
            self.env.log_event(format!(
                "{}: starts {} at {} under {}",
                actor.name, assignment.run, assignment.scheduled_at, assignment.token
            ));
            actor.command_starts.lock().push(assignment.clone());
        } else {
            actor.recorder.record_start(&self.env, &start);
        }
        let kill = CancellationToken::new();
        let supervised = Process {
            kill: kill.clone(),
            lease: (assignment.delivery == DeliveryGuarantee::AtLeastOnce)
                .then_some(assignment.lease),
            result: None,
        };
        actor.processes.lock().insert(assignment.token, supervised);
        tokio::spawn(run_process(actor, assignment, kill));
    }
}

/// Runs a process under its supervisor.
async fn run_process(actor: Arc<SimWorker>, assignment: Assignment, kill: CancellationToken) {
    let env = env();
    let begun = actor.wall_time();
    let (duration, success) = match &assignment.action {
        Action::Sample(sample) => (Duration::from_millis(sample.duration_ms), sample.succeed),
        Action::Command(_) => (Duration::from_secs(3), true),
        _ => (Duration::ZERO, true),
    };
    let verdict = tokio::select! {
            biased;
            () = kill.cancelled() => StopCause::Cancelled.verdict(),
            () = wait_for_lease_expiry(actor.contact.subscribe(), assignment.lease),
                if assignment.delivery == DeliveryGuarantee::AtLeastOnce =>
            {
                StopCause::ContactLost.verdict()
            }
            () = sleep(duration) => if success { Verdict::Success
    } else { Verdict::Failure { reason: "exit code 1".to_owned() }
    },
        };
    let (run, token): (RunId, AttemptToken) = (assignment.run, assignment.token);
    actor.recorder.record_end(&env, run, token, verdict == Verdict::Success);
    // Nothing is left of it if the machine has died.
    if let Some(process) = actor.processes.lock().get_mut(&token) {
        let result = RunResult::new(verdict, begun, actor.wall_time());
        process.result = Some(result.clone());
        actor.send_event(Event::Ended(token, result));
    }
}

/// Waits until a supervisor kills what needs contact.
async fn wait_for_lease_expiry(mut contact: watch::Receiver<Duration>, lease: Duration) {
    loop {
        let until = *contact.borrow_and_update() + stop_and_kill_timeouts(lease).1;
        let left = until.saturating_sub(worker_uptime()) * clock_slowdown(&env());
        tokio::select! {
            () = sleep(left) => return,
            changed = contact.changed() => if changed.is_err() { return },
        }
    }
}

impl WorkerHost for Machine {
    fn execute_command(&mut self, order: EngineCommand) {
        match order {
            EngineCommand::Write(record) => {
                if let Record::Recorded { token } = &record {
                    self.actor.processes.lock().remove(token);
                }
                self.write(record);
            }
            EngineCommand::Opened => {
                if let Some(number) = self.actor.disk.lock().book.openings.last().copied() {
                    self.write(Record::Opened { number });
                }
                let number = self.env.with_rng(SeededRng::next_u64);
                self.write(Record::Opening { number });
            }
            EngineCommand::Release(_) => {}
            EngineCommand::Renew => {
                let actor = &self.actor;
                if !self.env.may_fork() {
                    let finding =
                        format!("{}: its journal is refused, and was never copied", actor.name);
                    self.env.record_finding(finding);
                }

                let mut disk = actor.disk.lock();
                *disk = Disk::new();
                let number = self.env.with_rng(SeededRng::next_u64);
                disk.append(&[Record::Opening { number }]);
                actor.send_event(Event::Renewed(disk.state()));
            }
            EngineCommand::Start(_, run) => match assignment_from_wire(*run) {
                Ok(assignment) => self.start(assignment),
                Err(e) => self
                    .env
                    .record_finding(format!("{}: a run makes no sense: {e}", self.actor.name)),
            },
            EngineCommand::Stop(token, _, cause) => {
                let processes = self.actor.processes.lock();
                let Some(process) =
                    processes.get(&token).filter(|process| process.result.is_none())
                else {
                    return;
                };
                if cause == StopCause::Leaving {
                    return self.actor.send_event(Event::Detached(token));
                }
                self.actor.recorder.check_stop_is_justified(&self.env, token, cause);
                process.kill.cancel();
            }
            EngineCommand::Dial(_) | EngineCommand::Hello(_) | EngineCommand::HangUp => {}
        }
    }

    async fn next_event(&mut self) -> Event {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    fn read_output(&self, request: pb::OutputRequest) -> BoxFuture<'static, pb::OutputChunk> {
        ready(output_error_chunk(&request, pb::OutputStatus::NotFound, String::new())).boxed()
    }

    fn machine_status(&self) -> Option<pb::MachineStatus> {
        Some(pb::MachineStatus {
            local_version: self.actor.local_tasks.lock().version,
            ..Default::default()
        })
    }

    fn observe_engine(&mut self, engine: &Engine) {
        self.actor.local_tasks.lock().clone_from(engine.local_tasks());
        if let Some((sent, _)) = engine.lease()
            && sent > *self.actor.contact.borrow()
        {
            self.actor.contact.send_replace(sent);
            self.actor.recorder.record_contact(&self.actor.name, sent * clock_slowdown(&self.env));
        }
        let leader = engine.status().leader;
        if leader != self.leader {
            self.env.log_event(format!("{}: has a session at {leader:?}", self.actor.name));
            self.leader = leader;
        }
    }
}

/// Dials over the simulated network.
struct Network(Port);

struct SimConnection(Channel);

impl Dialer for Network {
    fn dial(&self, address: &str) -> BoxFuture<'static, Result<Box<dyn Connection>, String>> {
        let line = SimConnection(self.0.channel(address));
        ready(Ok(Box::new(line) as Box<dyn Connection>)).boxed()
    }
}

impl Connection for SimConnection {
    fn open(
        self: Box<Self>,
        hello: pb::FromWorker,
    ) -> BoxFuture<'static, Result<OpenLeaderStream, String>> {
        async move {
            let (tx, rx) = mpsc::channel(2);
            tx.try_send(hello).map_err(|e| e.to_string())?;
            let mut client = WorkerGatewayClient::new(self.0);
            let opened = timeout(CONNECT_TIMEOUT, client.connect(ReceiverStream::new(rx))).await;
            let response = opened.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
            let rx = response.into_inner().map(|item| item.map_err(|e| e.to_string())).boxed();
            Ok(OpenLeaderStream { tx, rx })
        }
        .boxed()
    }
}
