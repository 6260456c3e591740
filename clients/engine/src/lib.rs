//! The worker's side of the protocol as a state machine: no clock, no network, no disk, no processes.
//!
//! [`Engine::handle`] takes one [`Event`] and the time. [`Engine::take_commands`] returns what is to be done about it, in order, and
//! [`Engine::next_message`] what is to be told to the leader. `docs/contributing/protocol.md` says what a worker promises; `testscripts/`
//! shows how the engine keeps it.
//!
//! ```text
//!   messages, time, journal, ends of attempts  ->  Engine  ->  messages, records to write, starts, stops
//! ```
//!
//! - `held.rs`: the attempts, from the leader's `Run` until their end is recorded
//! - `inbound.rs`: the leader's messages
//! - `timers.rs`: contact, dialling, heartbeats, repeats, leaving
//! - `outbox.rs`: messages to the leader
//!
//! Four programs drive the engine: the nodes' own worker and the stand-alone one (`sched-worker`), the SDK for remote workers
//! (`sched-client`), and the simulation.
#![forbid(unsafe_code)]

mod contact;
mod held;
mod inbound;
mod outbox;
mod record;
mod settled;
mod stop;
mod timers;

pub use contact::{LeaderContact, LeaderContactPhase};
pub use record::{AwaitedRecord, Record, RecoveredState};
pub use stop::{StopCause, StopUrgency};

use held::HeldAttempts;
use sched_core::run::RunResult;
use sched_core::workers::session::JournalPosition;
use sched_core::{AttemptToken, NodeId, SessionId};
use sched_proto::worker as pb;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use timers::Timers;

/// Who the worker is.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Its name, unique in the cluster.
    pub name: String,
    /// The node that it is part of.
    pub node: Option<NodeId>,
    /// Attempts that it runs at once.
    pub slots: u32,
    /// Attempts that it asks for in addition. They wait for a slot.
    pub prefetch: u32,
    /// Labels for tasks to select by.
    pub labels: BTreeMap<String, String>,
    /// The queues that it serves; none for runs that belong to no queue.
    pub queues: BTreeSet<String>,
    /// Whether the worker takes only runs that require at least one of its labels.
    pub dedicated: bool,
    /// Whether the cluster forgets the worker when its session ends, so that tasks for each worker do not wait for it.
    pub temporary: bool,
    /// Factor for the pauses before it dials again, 0.5 to 1. Random, so that workers that lost the same leader do not dial in step.
    pub pause_factor: f64,
}

/// What the leader is told about the journal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct JournalInfo {
    /// Its number: 128 random bits.
    pub id: u128,
    /// Where it ends on disk; nothing for a journal in memory.
    pub position: Option<JournalPosition>,
    /// The random numbers of session openings on disk: the last one that a leader has accepted, and all later ones.
    pub openings: Vec<u64>,
}

/// Something that has happened.
#[derive(Debug)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// These nodes know where the leader is, or one of them is the leader.
    Nodes(Vec<String>),
    /// The connection of [`EngineCommand::Dial`] is there.
    Connected,
    /// The leader has sent a message.
    Message(Box<pb::ToWorker>),
    /// The connection could not be made, or has ended.
    Disconnected(String),
    /// Records are on disk.
    Written(Vec<AwaitedRecord>, JournalInfo),
    /// The journal cannot be written any more.
    JournalFailed(String),
    /// The new journal of [`EngineCommand::Renew`] is there.
    Renewed(JournalInfo),
    /// An attempt has ended.
    Ended(AttemptToken, RunResult),
    /// The worker is leaving, and has let go of a running attempt that survives it. Nothing is written or reported.
    Detached(AttemptToken),
    /// The worker is to leave. What runs may continue for this long.
    Leave(Duration),
}

/// Something to be done. Orders are carried out in order.
#[derive(Debug)]
pub enum EngineCommand {
    /// Connects to a node, and answers [`Event::Connected`].
    Dial(String),
    /// Opens the stream with this message.
    Hello(Box<pb::Hello>),
    /// Ends the stream or the attempt to connect. Everything that belongs to it is of no use any more.
    HangUp,
    /// Writes a record, and answers [`Event::Written`] if the record has a [`AwaitedRecord`].
    Write(Record),
    /// Records that the leader has accepted the journal's newest opening number. The next session needs a new number.
    Opened,
    /// Begins the journal of a new worker, and answers [`Event::Renewed`].
    Renew,
    /// Starts an attempt, and answers [`Event::Ended`].
    Start(AttemptToken, Box<pb::Run>),
    /// Tells a started attempt to end. May be repeated, and raised from asking to killing.
    Stop(AttemptToken, StopUrgency, StopCause),
}

/// The worker as seen from outside.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The leader that has welcomed it.
    pub leader: Option<String>,
    /// Its session.
    pub session: Option<SessionId>,
    /// The cluster's id, as the last leader has said.
    pub cluster: Option<String>,
    /// Attempts that run.
    pub running: usize,
    /// Attempts that wait for a slot or for contact.
    pub waiting: usize,
    /// Attempts that have ended or were refused, and are not recorded yet.
    pub unrecorded: usize,
    /// Whether it takes no new attempts because it is leaving.
    pub draining: bool,
}

/// Where the stream to the leader stands.
#[derive(Debug)]
enum LeaderStreamState {
    /// There is no stream. The worker dials again at this time.
    Idle(Duration),
    Dialing {
        address: String,
    },
    /// Hello was sent, and must be answered in time.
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
    /// Attempts of the old journal still run.
    Ending,
    /// The new journal was ordered.
    Ordered,
}

/// The protocol state of one worker: its stream, its contact with the leader, and its attempts.
#[derive(Debug)]
pub struct Engine {
    identity: Identity,
    /// The time of the current event, since boot.
    now: Duration,
    /// When the worker started. Until its first contact, the leases of the attempts that it adopts count from here.
    started: Duration,
    stream: LeaderStreamState,
    nodes: LeaderCandidates,
    session: Option<SessionId>,
    cluster: Option<String>,
    journal: JournalInfo,
    renewing: Option<JournalRenewalStage>,
    held: HeldAttempts,
    contact: LeaderContact,
    /// The contact phase at the last event, to detect a change.
    phase: LeaderContactPhase,
    timers: Timers,
    /// A heartbeat is due.
    heartbeat: bool,
    /// The leader is to be told that the worker leaves.
    goodbye: bool,
}

/// Where the leader may be.
#[derive(Debug, Default)]
struct LeaderCandidates {
    all: Vec<String>,
    next: usize,
    /// Where a node said that the leader is, or where it was last. Tried first.
    hint: Option<String>,
    /// The leader that fell silent. Others are asked first.
    silent: Option<String>,
}

impl LeaderCandidates {
    fn pick(&mut self) -> Option<String> {
        let silent = self.silent.take();
        if let Some(hint) = self.hint.take() {
            return Some(hint);
        }
        let count = self.all.len();
        let mut turns = (self.next..self.next + count).filter(|turn| silent.as_ref() != Some(&self.all[turn % count]));
        let turn = turns.next().unwrap_or(self.next);
        self.next = turn + 1;
        self.all.get(turn.checked_rem(count)?).cloned()
    }
}

impl Engine {
    /// Returns the engine of a worker that starts at `now`, with what its journal says.
    pub fn new(identity: Identity, journal: JournalInfo, recovered: RecoveredState, now: Duration) -> Self {
        Self {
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
            contact: LeaderContact::new(),
            phase: LeaderContactPhase::GivenUp,
            timers: Timers::new(now),
            heartbeat: false,
            goodbye: false,
        }
    }

    /// Handles an event. `now` is the time since boot, including suspension.
    pub fn handle(&mut self, event: Event, now: Duration) {
        self.now = now;
        match event {
            Event::Tick => {}
            Event::Nodes(nodes) => self.on_node_addresses_changed(nodes),
            Event::Connected => self.send_hello(),
            Event::Message(message) => self.on_message(*message),
            Event::Disconnected(reason) => self.disconnect(&reason, None),
            Event::Written(marks, journal) => {
                self.journal = journal;
                let is_good = self.has_good_contact();
                marks.into_iter().for_each(|mark| self.held.on_journal_record_written(mark, is_good));
            }
            Event::JournalFailed(_) => self.held.on_journal_failed(),
            Event::Renewed(journal) => {
                tracing::warn!(worker = self.identity.name, "joins as a new worker");
                self.journal = journal;
                self.renewing = None;
                self.held.on_journal_renewed();
            }
            Event::Ended(token, result) => self.held.on_ended(token, result),
            Event::Detached(token) => self.held.detach_running_attempt(token),
            Event::Leave(timeout) => self.on_shutdown_requested(timeout),
        }
        self.run_timers();
    }

    /// Takes the pending commands, which the host must execute in order.
    pub fn take_commands(&mut self) -> Vec<EngineCommand> {
        std::mem::take(&mut self.held.orders)
    }

    /// Returns when the last acknowledged heartbeat was sent, and the length of the session's lease. It stays after the session is given
    /// up.
    pub fn lease(&self) -> Option<(Duration, Duration)> {
        self.contact.lease()
    }

    /// Whether the leader has welcomed the worker on this stream.
    pub fn is_stream_open(&self) -> bool {
        matches!(self.stream, LeaderStreamState::Open { .. })
    }

    /// Returns the worker's state, for status pages and metrics.
    pub fn status(&self) -> Status {
        Status {
            leader: self.stream.address().filter(|_| self.is_stream_open()).map(str::to_owned),
            session: self.session,
            cluster: self.cluster.clone(),
            running: self.held.running_count(),
            waiting: self.held.waiting_count(),
            unrecorded: self.held.unrecorded_count(),
            draining: self.held.is_draining(),
        }
    }

    fn push_command(&mut self, order: EngineCommand) {
        self.held.orders.push(order);
    }

    /// Returns the time from which the leases of attempts count.
    fn last_contact(&self) -> Duration {
        self.contact.lease().map_or(self.started, |(sent, _)| sent)
    }

    fn has_good_contact(&self) -> bool {
        self.contact.phase(self.now) == LeaderContactPhase::Good
    }
}
