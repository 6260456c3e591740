//! State of the model: the replicated state, two workers and their clocks.
//!
//! The model has no network. Every message either states a committed fact (`Run`, `Granted`: any
//! leader, even a deposed one, may send it at any time, in any order and repeatedly) or repeats
//! what is on a worker's disk (`Completed`, `Nack`: the same). So a message may arrive at any time
//! after its fact. That covers delay, duplication, reordering and resending; a lost message never
//! arrives. Only acknowledgements age, so they are part of the state: see [`Beat`].

/// Maximum number of attempts: enough for an old, a current and a next one.
pub(crate) const ATTEMPTS_MAX: usize = 3;
/// Number of workers.
pub(crate) const WORKERS: usize = 2;

/// Index of an attempt, which stands for the position of its `Assign`.
pub(crate) type Token = usize;
/// Index of a worker.
pub(crate) type Worker = usize;

/// State of the run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Run {
    Pending,
    /// Assigned, but the start is not granted yet.
    Assigned(Token),
    Running(Token),
    /// At-most-once: the lease ended after the grant.
    Lost(Token),
    Finished,
    Failed,
}

impl Run {
    pub(crate) fn current_attempt(self) -> Option<Token> {
        match self {
            Run::Assigned(token) | Run::Running(token) => Some(token),
            _ => None,
        }
    }
}

/// Journal record of an attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) enum Record {
    #[default]
    None,
    /// `S`: about to start.
    Started,
    /// `X`: succeeded.
    Succeeded,
    /// `X`: failed, killed or unknown.
    Failed,
    /// `R`: refused; will never start.
    Refused,
}

/// State of an attempt's process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) enum Process {
    #[default]
    None,
    /// The journal has `S`; the process is about to start.
    Coming,
    Alive,
}

/// Acknowledgement of a heartbeat or `Hello`, on its way back. One is enough: an older one confirms
/// less contact than a newer one.
///
/// A heartbeat is sent and confirmed in one step. Its delay on the way to the leader only makes the
/// leader wait longer than the worker, which is safe. The way back is critical, and how contact is
/// counted after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) enum HeartbeatAck {
    #[default]
    None,
    /// Ticks since it was sent and confirmed, and its session.
    Confirmed(u8, u8),
}

/// A worker and its machine.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Machine {
    pub(crate) down: bool,
    /// Session known to the worker; 0: none.
    pub(crate) session: u8,
    /// Ticks since the last acknowledged heartbeat was sent.
    pub(crate) contact: u8,
    pub(crate) beat: HeartbeatAck,
    pub(crate) journal: [Record; ATTEMPTS_MAX],
    /// Processes run under the supervisor and outlive the worker.
    pub(crate) processes: [Process; ATTEMPTS_MAX],
    /// Processes that the worker forgot and started again; only without a journal.
    pub(crate) forgotten: u8,
}

/// A worker, as known to the replicated state and the leader.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Session {
    /// Number of sessions so far, which is also the number of the newest.
    pub(crate) opened: u8,
    pub(crate) live: bool,
    /// Ticks since the leader confirmed a heartbeat or was elected.
    pub(crate) silence: u8,
    /// The silence that `SessionExpire` has stored; 0: none.
    pub(crate) stored: u8,
}

/// An attempt in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Attempt {
    /// Worker and its session.
    pub(crate) to: Option<(Worker, u8)>,
    pub(crate) granted: bool,
    /// Number of completions that changed the run.
    pub(crate) counted: u8,
}

/// State of the whole model.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct State {
    pub(crate) run: Run,
    pub(crate) attempts: [Attempt; ATTEMPTS_MAX],
    pub(crate) sessions: [Session; WORKERS],
    pub(crate) machines: [Machine; WORKERS],
    /// Number of starts, up to two.
    pub(crate) starts: u8,
    /// A process was killed although its machine lived and its lease lasted.
    pub(crate) needless_kill: bool,
    /// Crashes and leader changes so far.
    pub(crate) crashes: u8,
    pub(crate) elections: u8,
}

impl State {
    pub(crate) fn new() -> Self {
        Self {
            run: Run::Pending,
            attempts: Default::default(),
            sessions: Default::default(),
            machines: Default::default(),
            starts: 0,
            needless_kill: false,
            crashes: 0,
            elections: 0,
        }
    }

    /// Returns the number of live processes on both machines.
    pub(crate) fn live_process_count(&self) -> usize {
        let alive = |machine: &Machine| {
            machine.processes.iter().filter(|process| **process == Process::Alive).count()
        };
        self.machines.iter().map(|machine| alive(machine) + usize::from(machine.forgotten)).sum()
    }

    /// Returns whether the session of an attempt is live.
    pub(crate) fn has_live_session(&self, token: Token) -> bool {
        self.attempts[token].to.is_some_and(|(worker, session)| {
            self.sessions[worker].live && self.sessions[worker].opened == session
        })
    }

    /// Returns the state with the workers swapped.
    fn with_workers_swapped(&self) -> Self {
        let mut other = self.clone();
        other.sessions.swap(0, 1);
        other.machines.swap(0, 1);
        for attempt in &mut other.attempts {
            attempt.to = attempt.to.map(|(worker, session)| (1 - worker, session));
        }
        other
    }

    /// Returns a unique representative of two states that differ only in the order of workers.
    pub(crate) fn canonical(self) -> Self {
        let other = self.with_workers_swapped();
        if other < self { other } else { self }
    }
}
