//! The worker's side of the protocol as a state machine: no clock, no network, no disk, no
//! processes.
//!
//! [`Engine::handle`] takes one [`Event`] and the time. [`Engine::take_commands`] returns the
//! commands that the caller must execute, in order. [`Engine::next_message`] returns the next
//! message to send to the leader. `docs/contributing/protocol.md` says what a worker promises;
//! `testscripts/` shows how the engine keeps these promises.
//!
//! ```text
//!   messages, time,                             messages, records to write,
//!   journal, ends of attempts  ->  Engine  ->   starts, stops
//! ```
//!
//! The engine relies on these terms:
//!
//! - The *host* is the program that drives the engine, and does all its I/O.
//! - An *attempt* is one execution of a run on this worker. Its *token* identifies it.
//! - The *journal* is the worker's own log of attempts. It tells a restarted worker which attempts
//!   may have started, so that none starts twice.
//! - The *stream* is the connection to the leader. The worker opens it with `Hello`, and the
//!   leader's `Welcome` names the *session* under which the worker gets its attempts.
//! - A *lease* is how long a session or an attempt lasts without an acknowledged heartbeat. The
//!   worker stops an attempt before its lease ends, because the run may then start elsewhere.
//! - A worker *drains* when it shuts down: it accepts no more attempts, and gives the running ones
//!   time to end.
//!
//! The work is divided among these files:
//!
//! - `held.rs`: the attempts, from the leader's `Run` until their end is recorded
//! - `inbound.rs`: the leader's messages
//! - `journal_watch.rs`: a disk that hangs
//! - `offline.rs`: starts without the cluster
//! - `timers.rs`: contact, dialling, heartbeats, repeats, leaving
//! - `outbox.rs`: messages to the leader
//!
//! Four programs drive the engine: the nodes' own worker and the stand-alone worker
//! (`sched-worker`), the SDK for remote workers (`sched-client`), and the simulation.
#![forbid(unsafe_code)]

mod contact;
mod held;
mod inbound;
mod journal_watch;
mod offline;
mod outbox;
mod record;
mod settled;
mod stop;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use contact::{LeaderContact, LeaderContactPhase};
use held::HeldAttempts;
use journal_watch::JournalWatch;
pub use offline::observed_token;
pub use record::{AwaitedRecord, Record, RecoveredState};
use sched_core::run::RunResult;
use sched_core::workers::session::JournalPosition;
use sched_core::{AttemptToken, NodeId, RunId, SessionId};
use sched_proto::worker as pb;
pub use stop::{StopCause, StopUrgency};
use timers::{Redial, Timers};

/// The worker's name, capacity and other settings.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The worker's name, unique in the cluster.
    pub name: String,
    /// The node that this worker is built into, or `None` for a separate worker.
    pub node: Option<NodeId>,
    /// Maximum number of attempts that the worker runs at the same time.
    pub slots: u32,
    /// Number of attempts that the worker requests in addition to `slots`. They wait on the worker
    /// until a slot is free.
    pub prefetch: u32,
    /// Labels by which tasks select this worker.
    pub labels: BTreeMap<String, String>,
    /// The queues that the worker serves. If the set is empty, the worker takes the runs that
    /// belong to no queue.
    pub queues: BTreeSet<String>,
    /// Whether the worker takes only runs that require at least one of its labels.
    pub dedicated: bool,
    /// Whether the cluster forgets the worker when its session ends, so that tasks that run on
    /// every worker do not wait for this worker.
    pub temporary: bool,
    /// The id of the current boot if this is the worker of a machine, and empty otherwise.
    pub boot_id: String,
    /// Random factor from 0.5 to 1 that scales the delays before reconnecting. It keeps workers
    /// that lost the same leader from all reconnecting at once.
    pub pause_factor: f64,
}

/// Information about the worker's journal that is sent to the leader.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct JournalInfo {
    /// The journal's id: 128 random bits.
    pub id: u128,
    /// The position of the journal's end on disk, or `None` for an in-memory journal.
    pub position: Option<JournalPosition>,
    /// Nonces of the worker's requests to open a session, as stored on disk. The list holds the
    /// last nonce that a leader accepted, and all later nonces.
    pub openings: Vec<u64>,
}

/// An input to the engine.
#[derive(Debug)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// New addresses of nodes to connect to. Each of these nodes is the leader or can redirect the
    /// worker to the leader.
    Nodes(Vec<String>),
    /// The connection that [`EngineCommand::Dial`] requested is established.
    Connected,
    /// The leader has sent a message.
    Message(Box<pb::ToWorker>),
    /// The connection could not be made, or has ended.
    Disconnected(String),
    /// These journal records have reached the disk.
    Written(Vec<AwaitedRecord>, JournalInfo),
    /// The journal cannot be written any more.
    JournalFailed(String),
    /// The new journal that [`EngineCommand::Renew`] requested is ready.
    Renewed(JournalInfo),
    /// An attempt has ended.
    Ended(AttemptToken, RunResult),
    /// The worker is shutting down, and has detached from an attempt that keeps running without it.
    /// The engine writes no record and sends no report for this event.
    Detached(AttemptToken),
    /// The machine has started an occurrence of a watched task by itself, or that start has ended
    /// with a result. The host passes the starts of each task in order, and keeps their records
    /// until [`EngineCommand::Release`].
    Observed(RunId, AttemptToken, Option<Box<RunResult>>),
    /// The worker must shut down. Running attempts may continue for the given time.
    Leave(Duration),
}

/// An action that the engine asks its host program to perform. The host must execute the commands
/// in order.
#[derive(Debug)]
pub enum EngineCommand {
    /// Connect to the node at the given address, and then pass [`Event::Connected`] to the engine.
    Dial(String),
    /// Open the stream to the leader, with this message as the first message.
    Hello(Box<pb::Hello>),
    /// Close the stream, or abort the connection attempt. Any pending messages and events of that
    /// connection are obsolete.
    HangUp,
    /// Write a record to the journal. If the record has an [`AwaitedRecord`], pass
    /// [`Event::Written`] to the engine once the record is on disk.
    Write(Record),
    /// Record in the journal that the leader has accepted the newest nonce for opening a session.
    /// The next session needs a new nonce.
    Opened,
    /// Start a new journal, as a new worker would, and then pass [`Event::Renewed`] to the engine.
    Renew,
    /// Start an attempt, and pass [`Event::Ended`] to the engine when the attempt ends.
    Start(AttemptToken, Box<pb::Run>),
    /// Delete the record of an [observed](Event::Observed) start, because the cluster has its end.
    Release(RunId),
    /// Stop a running attempt. The engine may repeat this command, and may escalate it from
    /// `Terminate` to `Kill`.
    Stop(AttemptToken, StopUrgency, StopCause),
}

/// A summary of the worker's state, for status pages and metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// Address of the leader, if the worker has an open stream to it.
    pub leader: Option<String>,
    /// The worker's current session.
    pub session: Option<SessionId>,
    /// The cluster's id, as reported by the most recent leader.
    pub cluster: Option<String>,
    /// Number of running attempts.
    pub running: usize,
    /// Number of attempts that wait for a free slot or for contact with the leader.
    pub waiting: usize,
    /// Number of ended or refused attempts that the leader has not recorded yet.
    pub unrecorded: usize,
    /// Whether the worker is shutting down and accepts no new attempts.
    pub draining: bool,
}

/// State of the stream to the leader.
#[derive(Debug)]
enum LeaderStreamState {
    /// There is no stream. The value is the time at which the worker will dial again, or
    /// `Duration::MAX` while it knows no node.
    Idle(Duration),
    Dialing {
        address: String,
    },
    /// The worker has sent `Hello`, and waits for the leader's reply until a timeout.
    Opening {
        address: String,
        sent: Duration,
    },
    /// The leader has welcomed the worker.
    Open {
        address: String,
    },
}

impl LeaderStreamState {
    fn address(&self) -> Option<&str> {
        match self {
            LeaderStreamState::Idle(_) => None,
            LeaderStreamState::Dialing { address }
            | LeaderStreamState::Opening { address, .. }
            | LeaderStreamState::Open { address } => Some(address),
        }
    }
}

/// Progress of replacing a journal that the leader has rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JournalRenewalStage {
    /// The engine waits until the attempts that were started under the old journal have ended.
    Ending,
    /// The engine has asked its host for a new journal, and waits for it.
    Ordered,
}

/// The protocol state of one worker: its stream, its contact with the leader, and its attempts.
#[derive(Debug)]
pub struct Engine {
    identity: Identity,
    /// The time of the current event, since boot.
    now: Duration,
    /// The worker's start time. Until the worker first reaches the leader, it uses this time to
    /// measure the leases of any attempts that it adopted after a restart.
    started: Duration,

    stream: LeaderStreamState,
    nodes: LeaderCandidates,
    session: Option<SessionId>,
    cluster: Option<String>,

    journal: JournalInfo,
    renewing: Option<JournalRenewalStage>,
    journal_watch: JournalWatch,
    held: HeldAttempts,

    /// The leader's newest mark of the cluster's state, or nothing.
    history_mark: Vec<u8>,
    /// Whether the next mark must go into the journal. An idle worker writes none.
    is_history_mark_due: bool,

    contact: LeaderContact,
    /// The phase of the contact with the leader when the last event was handled. It is stored so
    /// that the engine notices when the phase changes.
    phase: LeaderContactPhase,

    timers: Timers,
    is_heartbeat_due: bool,
    /// Whether the worker still has to tell the leader that it is shutting down.
    is_goodbye_due: bool,
}

/// Addresses of the nodes to try when looking for the leader.
#[derive(Debug, Default)]
struct LeaderCandidates {
    all: Vec<String>,
    /// The position in `all` to try next, modulo the number of nodes.
    next: usize,
    /// The address to try first. It comes from a redirect, or is the last known leader's address.
    hint: Option<String>,
    /// Address of the leader that stopped replying. Other nodes are tried first.
    silent: Option<String>,
}

impl LeaderCandidates {
    /// Returns the address to dial: the hint if there is one, and otherwise the next node in turn.
    fn pick(&mut self) -> Option<String> {
        let silent = self.silent.take();
        if let Some(hint) = self.hint.take() {
            return Some(hint);
        }

        // Skip the silent leader, unless it is the only known node.
        let count = self.all.len();
        let is_silent = |turn: usize| silent.as_ref() == Some(&self.all[turn % count]);
        let mut turns = self.next..self.next + count;
        let turn = turns.find(|turn| !is_silent(*turn)).unwrap_or(self.next);
        self.next = turn + 1;

        let index = turn.checked_rem(count)?;
        self.all.get(index).cloned()
    }
}

impl Engine {
    /// Creates the engine for a worker that starts at `now`, from the state that was recovered from
    /// its journal.
    pub fn new(
        identity: Identity,
        journal: JournalInfo,
        mut recovered: RecoveredState,
        now: Duration,
    ) -> Self {
        Self {
            history_mark: std::mem::take(&mut recovered.history_mark),
            is_history_mark_due: false,
            journal_watch: JournalWatch::new(now),
            held: HeldAttempts::recover(identity.slots, identity.prefetch, recovered),
            identity,
            now,
            started: now,
            stream: LeaderStreamState::Idle(now),
            nodes: LeaderCandidates::default(),
            session: None,
            cluster: None,
            journal,
            renewing: None,
            contact: LeaderContact::default(),
            phase: LeaderContactPhase::GivenUp,
            timers: Timers::new(now),
            is_heartbeat_due: false,
            is_goodbye_due: false,
        }
    }

    /// Handles an event. `now` is the time since boot, including any time that the machine was
    /// suspended.
    pub fn handle(&mut self, event: Event, now: Duration) {
        self.now = now;

        match event {
            Event::Tick => {}
            Event::Nodes(nodes) => self.on_node_addresses_changed(nodes),
            Event::Connected => self.send_hello(),
            Event::Message(message) => self.on_message(*message),
            Event::Disconnected(reason) => self.disconnect(&reason, Redial::AfterBackoff),
            Event::Written(records, journal) => {
                self.journal = journal;
                self.journal_watch.on_written(records.len(), now);
                let has_good_contact = self.has_good_contact();
                for record in records {
                    self.held.on_journal_record_written(record, has_good_contact);
                }
            }
            Event::JournalFailed(_) => self.held.on_journal_failed(),
            Event::Renewed(journal) => {
                tracing::warn!(worker = self.identity.name, "joins as a new worker");
                self.journal = journal;
                self.renewing = None;
                self.journal_watch = JournalWatch::new(now);
                self.history_mark.clear();
                self.held.on_journal_renewed();
            }
            Event::Ended(token, result) => self.held.on_ended(token, result),
            Event::Observed(id, token, result) => self.held.offline.observe(id, token, result),
            Event::Detached(token) => self.held.detach_running_attempt(token),
            Event::Leave(timeout) => self.on_shutdown_requested(timeout),
        }

        self.run_timers();
    }

    /// Takes the pending commands, which the host must execute in order.
    pub fn take_commands(&mut self) -> Vec<EngineCommand> {
        let commands = std::mem::take(&mut self.held.commands);
        self.journal_watch.on_commands(&commands, self.now);
        commands
    }

    /// Returns the send time of the last acknowledged heartbeat, and the length of the session's
    /// lease. Both values remain available after the worker has given up the session.
    pub fn lease(&self) -> Option<(Duration, Duration)> {
        self.contact.lease()
    }

    /// Whether the leader has welcomed the worker on this stream.
    pub fn is_stream_open(&self) -> bool {
        matches!(self.stream, LeaderStreamState::Open { .. })
    }

    /// Returns the worker's state, for status pages and metrics.
    pub fn status(&self) -> Status {
        let leader = match &self.stream {
            LeaderStreamState::Open { address } => Some(address.clone()),
            _ => None,
        };

        Status {
            leader,
            session: self.session,
            cluster: self.cluster.clone(),
            running: self.held.running_count(),
            waiting: self.held.waiting_count(),
            unrecorded: self.held.unrecorded_count(),
            draining: self.held.is_draining(),
        }
    }

    fn push_command(&mut self, command: EngineCommand) {
        self.held.commands.push(command);
    }

    /// Returns the time from which the attempts' leases are measured.
    fn last_contact(&self) -> Duration {
        self.contact.lease().map_or(self.started, |(sent, _)| sent)
    }

    fn has_good_contact(&self) -> bool {
        self.contact.phase(self.now) == LeaderContactPhase::Good
    }
}
