//! The protocol of one occurrence as a state machine. `docs/contributing/proof.md` describes what
//! it contains and omits.

use stateright::{Model, Property};

use crate::state::{
    ATTEMPTS_MAX, Attempt, HeartbeatAck, Machine, Process, Record, Run, State, Token, WORKERS,
    Worker,
};

/// Time passes in ticks; only the order of deadlines matters. After two ticks without contact the
/// worker starts nothing and has killed the processes with short leases (8 s in the protocol),
/// after three the leader may expire the session (11 s).
const KILL_AFTER_TICKS: u8 = 2;
const EXPIRE_AFTER_TICKS: u8 = 3;
/// What a long lease adds to both: its process is still alive when the session expires.
const LONG_LEASE_EXTRA_TICKS: u8 = 2;

/// Delivery guarantee.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// No assumptions about time: sessions may expire at any time, and processes continue without
    /// contact.
    AtMostOnce,
    /// The lease rule: all clocks run at the same rate.
    AtLeastOnce,
}

/// A protocol without one of its rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mutant {
    None,
    /// A restarted worker has no journal.
    NoJournal,
    /// The leader may expire a session at any time.
    NoLease,
    /// A completion counts with any token.
    NoToken,
    /// Processes continue without contact.
    NoKill,
    /// Contact counts from the arrival of the acknowledgement, not from the sending of the
    /// heartbeat.
    NoSendTime,
    /// An attempt with a long lease starts without a grant.
    NoGrant,
    /// The stored silence of a session stays when its worker returns.
    SilenceKept,
    /// A restarted worker kills the processes that it finds.
    NoAdoption,
    /// Processes end with the lease of the session.
    SessionLease,
}

/// Parameters of the exploration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Protocol {
    pub(crate) delivery: Delivery,
    pub(crate) mutant: Mutant,
    /// Ticks by which the lease of an attempt is longer than that of a session.
    pub(crate) longer: u8,
    /// Maximum number of attempts, up to [`TOKENS`].
    pub(crate) tokens: usize,
    /// Maximum number of sessions of both workers.
    pub(crate) sessions: u8,
    /// Maximum number of crashes of both workers.
    pub(crate) crashes: u8,
    /// Maximum number of leader changes.
    pub(crate) elections: u8,
}

/// A step of the leader or a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Committed: `Assign`.
    Assign(Worker),
    /// Committed: `Grant`, requested earlier by the worker.
    Grant(Token),
    /// Committed: `Complete`, sent from the journal, for the first time or again.
    Complete(Token),
    /// Committed: `Nack` or `NotStarted`, after `R` is on disk.
    Nack(Token),
    /// Committed: `SessionExpire`.
    Expire(Worker),
    /// A new leader renews every lease, or continues from the stored silence.
    Elect,
    /// `Run` arrives, or `Granted` if the attempt needs it, and `S` is written.
    Accept(Token),
    /// The worker writes `R`: it will not start this attempt.
    Refuse(Token),
    /// The process starts.
    Start(Token),
    /// The process ends, successfully or not, and the worker writes `X`.
    End(Token, bool),
    /// The worker dies; its processes continue under their supervisor.
    Crash(Worker),
    /// The machine dies, with its worker and its processes.
    Die(Worker),
    /// The worker restarts, reads its journal, and follows the processes that are left.
    Restart(Worker),
    /// A heartbeat or `Hello` is sent, and confirmed by a quorum round that began after its
    /// receipt. Without a live session this is `SessionOpen`.
    Beat(Worker),
    /// The acknowledgement arrives.
    Acknowledge(Worker),
    /// Time passes for all.
    Tick,
}

impl Protocol {
    pub(crate) fn new(delivery: Delivery, mutant: Mutant) -> Self {
        // Limits that can be explored in some seconds. Time multiplies the states of at-least-once.
        let (tokens, crashes) = match delivery {
            Delivery::AtMostOnce => (ATTEMPTS_MAX, 2),
            Delivery::AtLeastOnce => (ATTEMPTS_MAX - 1, 1),
        };
        Self { delivery, mutant, longer: 0, tokens, sessions: 3, crashes, elections: 1 }
    }

    /// Returns the protocol of an at-least-once run with a long lease.
    pub(crate) fn with_long_lease(mutant: Mutant) -> Self {
        Self {
            longer: LONG_LEASE_EXTRA_TICKS,
            sessions: 2,
            ..Self::new(Delivery::AtLeastOnce, mutant)
        }
    }

    fn needs_grant(&self) -> bool {
        !self.has_lease_timers() || self.longer > 0
    }

    fn has_lease_timers(&self) -> bool {
        self.delivery == Delivery::AtLeastOnce
    }

    /// Returns the worker of an attempt, if it runs.
    fn owner(state: &State, token: Token) -> Option<(Worker, &Machine)> {
        let (worker, _) = state.attempts[token].to?;
        let machine = &state.machines[worker];
        (!machine.down).then_some((worker, machine))
    }

    fn may_assign(&self, state: &State, worker: Worker) -> bool {
        let fresh = state.attempts.iter().take(self.tokens).any(|attempt| attempt.to.is_none());
        let session = &state.sessions[worker];
        state.run == Run::Pending && session.live && session.stored == 0 && fresh
    }

    /// The assignment or grant is committed, the worker is in that session, and does not know the
    /// attempt yet.
    fn may_accept(&self, state: &State, token: Token) -> bool {
        let Attempt { to, granted, .. } = state.attempts[token];
        let Some((_, session)) = to else { return false };
        let stated = granted || !self.needs_grant() || self.mutant == Mutant::NoGrant;
        Self::owner(state, token).is_some_and(|(_, machine)| {
            stated
                && machine.session == session
                && machine.journal[token] == Record::None
                && machine.processes[token] != Process::Coming
                && (!self.has_lease_timers() || machine.contact < KILL_AFTER_TICKS)
        })
    }

    fn may_expire(&self, state: &State, worker: Worker) -> bool {
        let session = &state.sessions[worker];
        let over = !self.has_lease_timers()
            || self.mutant == Mutant::NoLease
            || session.silence >= EXPIRE_AFTER_TICKS;
        session.live && over
    }

    fn may_complete(&self, state: &State, token: Token) -> bool {
        Self::owner(state, token).is_some_and(|(_, machine)| {
            matches!(machine.journal[token], Record::Succeeded | Record::Failed)
        })
    }

    fn add_leader_steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend((0..WORKERS).filter(|w| self.may_assign(state, *w)).map(Step::Assign));
        steps.extend((0..WORKERS).filter(|w| self.may_expire(state, *w)).map(Step::Expire));
        for token in 0..self.tokens {
            if state.run == Run::Assigned(token) && state.has_live_session(token) {
                steps.push(Step::Grant(token));
            }
            if self.may_complete(state, token) {
                steps.push(Step::Complete(token));
            }
            if Self::owner(state, token)
                .is_some_and(|(_, machine)| machine.journal[token] == Record::Refused)
            {
                steps.push(Step::Nack(token));
            }
        }
        // Without lease timers, a change of leader has no effect here.
        if self.has_lease_timers() && state.elections < self.elections {
            steps.push(Step::Elect);
        }
    }

    fn add_worker_steps(&self, state: &State, steps: &mut Vec<Step>) {
        for token in 0..self.tokens {
            let Some((worker, _)) = state.attempts[token].to else {
                continue;
            };
            if self.may_accept(state, token) {
                steps.push(Step::Accept(token));
            }
            let machine = &state.machines[worker];
            if !machine.down
                && machine.journal[token] == Record::None
                && machine.processes[token] == Process::None
            {
                steps.push(Step::Refuse(token));
            }
            match machine.processes[token] {
                Process::Coming
                    if !machine.down
                        && (!self.has_lease_timers() || machine.contact < KILL_AFTER_TICKS) =>
                {
                    steps.push(Step::Start(token));
                }
                // Runs under the supervisor, whether the worker is alive or not.
                Process::Alive => steps.extend([Step::End(token, true), Step::End(token, false)]),
                _ => {}
            }
        }
        for (worker, machine) in state.machines.iter().enumerate() {
            if machine.down {
                steps.push(Step::Restart(worker));
            } else if state.crashes < self.crashes {
                steps.extend([Step::Crash(worker), Step::Die(worker)]);
            }
            match machine.beat {
                HeartbeatAck::None if !machine.down && self.may_open(state, worker) => {
                    steps.push(Step::Beat(worker))
                }
                HeartbeatAck::None => {}
                HeartbeatAck::Confirmed(..) if !machine.down => {
                    steps.push(Step::Acknowledge(worker))
                }
                HeartbeatAck::Confirmed(..) => {}
            }
        }
        if self.has_lease_timers() {
            steps.push(Step::Tick);
        }
    }

    /// This limits the exploration, not the protocol.
    fn may_open(&self, state: &State, worker: Worker) -> bool {
        let opened: u8 = state.sessions.iter().map(|session| session.opened).sum();
        state.sessions[worker].live || opened < self.sessions
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::new()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.add_leader_steps(state, steps);
        self.add_worker_steps(state, steps);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        match step {
            Step::Assign(worker) => self.assign(&mut state, worker),
            Step::Grant(token) => {
                state.run = Run::Running(token);
                state.attempts[token].granted = true;
            }
            Step::Complete(token) => self.complete(&mut state, token),
            Step::Nack(token) => {
                if state.run.current_attempt() == Some(token) || state.run == Run::Lost(token) {
                    state.run = Run::Pending;
                }
            }
            Step::Expire(worker) => self.expire(&mut state, worker),
            Step::Elect => {
                state.elections += 1;
                for session in &mut state.sessions {
                    session.silence = session.stored;
                }
            }
            Step::Accept(token) => {
                let (worker, _) = state.attempts[token].to?;
                let machine = &mut state.machines[worker];
                if self.mutant != Mutant::NoJournal {
                    machine.journal[token] = Record::Started;
                }
                machine.forgotten += u8::from(machine.processes[token] == Process::Alive);
                machine.processes[token] = Process::Coming;
            }
            Step::Refuse(token) => {
                let (worker, _) = state.attempts[token].to?;
                state.machines[worker].journal[token] = Record::Refused;
            }
            Step::Start(token) => {
                let (worker, _) = state.attempts[token].to?;
                state.machines[worker].processes[token] = Process::Alive;
                state.starts = (state.starts + 1).min(2);
                if self.mutant == Mutant::NoJournal {
                    // Without a journal, it knows its starts only while it lives.
                    state.machines[worker].journal[token] = Record::Started;
                }
            }
            Step::End(token, well) => {
                let (worker, _) = state.attempts[token].to?;
                end_process(&mut state.machines[worker], token, well);
            }
            Step::Crash(worker) => {
                state.crashes += 1;
                self.crash(&mut state.machines[worker]);
            }
            Step::Die(worker) => {
                state.crashes += 1;
                let machine = &mut state.machines[worker];
                self.crash(machine);
                (machine.processes, machine.forgotten) = Default::default();
            }
            Step::Restart(worker) => {
                state.needless_kill |= self.restart(&mut state.machines[worker])
            }
            Step::Beat(worker) => self.confirm_heartbeat(&mut state, worker),
            Step::Acknowledge(worker) => self.acknowledge(&mut state.machines[worker])?,
            Step::Tick => self.tick(&mut state),
        }
        if self.mutant == Mutant::None {
            // Workers are interchangeable, so keep one of two states that differ only in their
            // names. Counterexamples keep the names.
            state = state.canonical();
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        crate::properties::protocol_properties(self)
    }
}

impl Protocol {
    fn assign(&self, state: &mut State, worker: Worker) {
        let session = state.sessions[worker].opened;
        if let Some(token) = state.attempts.iter().position(|attempt| attempt.to.is_none()) {
            state.attempts[token].to = Some((worker, session));
            state.run = if self.needs_grant() { Run::Assigned(token) } else { Run::Running(token) };
        }
    }

    /// A completion counts for the current or a lost attempt. Otherwise it is stale and has no
    /// effect.
    fn complete(&self, state: &mut State, token: Token) {
        let Some((worker, _)) = state.attempts[token].to else {
            return;
        };
        let well = state.machines[worker].journal[token] == Record::Succeeded;
        let current = state.run.current_attempt() == Some(token) || state.run == Run::Lost(token);
        let under_way = matches!(state.run, Run::Assigned(_) | Run::Running(_) | Run::Lost(_));
        if !(current || self.mutant == Mutant::NoToken && under_way) {
            return;
        }
        state.attempts[token].counted += 1;
        state.run = match (well, self.delivery) {
            (true, _) => Run::Finished,
            // Assumes that at-least-once runs have tries left.
            (false, Delivery::AtLeastOnce) => Run::Pending,
            (false, Delivery::AtMostOnce) => Run::Failed,
        };
    }

    fn expire(&self, state: &mut State, worker: Worker) {
        let held = state.run.current_attempt().filter(|token| {
            let to = state.attempts[*token].to;
            to == Some((worker, state.sessions[worker].opened))
        });
        let session = &mut state.sessions[worker];
        let lasts = self.has_lease_timers()
            && self.mutant != Mutant::NoLease
            && session.silence < EXPIRE_AFTER_TICKS + self.longer;
        if lasts && held.is_some_and(|token| state.run == Run::Running(token)) {
            session.stored = session.silence;
            return;
        }
        session.live = false;
        session.silence = 0;
        session.stored = 0;
        let Some(token) = held else { return };
        state.run = match (state.run, self.delivery) {
            (Run::Running(_), Delivery::AtMostOnce) => Run::Lost(token),
            _ => Run::Pending,
        };
    }

    /// Contact counts from the sending of the acknowledged heartbeat, in whichever session.
    fn acknowledge(&self, machine: &mut Machine) -> Option<()> {
        let HeartbeatAck::Confirmed(age, session) = machine.beat else {
            return None;
        };
        let age = if self.mutant == Mutant::NoSendTime { 0 } else { age };
        machine.beat = HeartbeatAck::None;
        machine.contact = machine.contact.min(age);
        machine.session = session;
        Some(())
    }

    /// Memory is lost.
    fn crash(&self, machine: &mut Machine) {
        machine.down = true;
        machine.session = 0;
        machine.beat = HeartbeatAck::None;
        for token in 0..ATTEMPTS_MAX {
            if machine.processes[token] != Process::Alive {
                machine.processes[token] = Process::None;
            }
            if self.mutant == Mutant::NoJournal {
                machine.journal[token] = Record::None;
            }
        }
    }

    /// Attempts that started by the journal, and of which nothing is left, are recorded as failed.
    /// Returns whether a process was killed.
    fn restart(&self, machine: &mut Machine) -> bool {
        machine.down = false;
        let kills =
            self.mutant == Mutant::NoAdoption && machine.processes.contains(&Process::Alive);
        for token in 0..ATTEMPTS_MAX {
            if machine.journal[token] == Record::Started
                && (kills || machine.processes[token] != Process::Alive)
            {
                end_process(machine, token, false);
            }
        }
        kills
    }

    fn confirm_heartbeat(&self, state: &mut State, worker: Worker) {
        let session = &mut state.sessions[worker];
        if !session.live {
            session.live = true;
            session.opened += 1;
        }
        session.silence = 0;
        if self.mutant != Mutant::SilenceKept {
            session.stored = 0;
        }
        state.machines[worker].beat = HeartbeatAck::Confirmed(0, session.opened);
    }

    /// Time passes for all. The supervisor enforces the deadline, whether the worker is alive,
    /// stopped or dead.
    fn tick(&self, state: &mut State) {
        let killed = KILL_AFTER_TICKS + self.longer;
        for session in state.sessions.iter_mut().filter(|session| session.live) {
            session.silence = (session.silence + 1).min(EXPIRE_AFTER_TICKS + self.longer);
        }
        for machine in &mut state.machines {
            machine.contact = (machine.contact + 1).min(killed);
            machine.beat = match machine.beat {
                // An older acknowledgement is left out, unless contact counts from its arrival: the
                // worker has given up the stream.
                HeartbeatAck::Confirmed(age, session)
                    if age + 1 < KILL_AFTER_TICKS || self.mutant == Mutant::NoSendTime =>
                {
                    HeartbeatAck::Confirmed((age + 1).min(EXPIRE_AFTER_TICKS), session)
                }
                HeartbeatAck::None | HeartbeatAck::Confirmed(..) => HeartbeatAck::None,
            };
            if machine.contact < KILL_AFTER_TICKS {
                continue;
            }
            // The worker gives up the session at 10 s. Until then, only an acknowledgement could
            // still happen.
            machine.session = 0;
            let is_over = machine.contact == killed;
            let kills =
                self.mutant != Mutant::NoKill && (is_over || self.mutant == Mutant::SessionLease);
            if kills {
                machine.forgotten = 0;
                state.needless_kill |= !is_over && machine.processes.contains(&Process::Alive);
            }
            for token in 0..ATTEMPTS_MAX {
                if machine.processes[token] == Process::Coming
                    || kills && machine.processes[token] == Process::Alive
                {
                    end_process(machine, token, false);
                }
            }
        }
    }
}

/// A process ends. Its supervisor keeps the result for a worker that is away, which writes `X`
/// before it does anything else.
fn end_process(machine: &mut Machine, token: Token, well: bool) {
    machine.processes[token] = Process::None;
    machine.journal[token] = if well { Record::Succeeded } else { Record::Failed };
}
