//! Random commands of workers, valid and forged.

use std::collections::BTreeMap;

use sched_core::command::Command;
use sched_core::run::{RunResult, Verdict};
use sched_core::tables::{Key, read_record};
use sched_core::workers::session::{JournalPosition, Session};
use sched_core::{AttemptToken, RunId, SessionId, Timestamp};

use super::World;
use crate::rng::Rng;

impl World {
    /// Returns a current attempt most of the time, sometimes an old or invented one.
    pub(super) fn attempt(&mut self) -> (RunId, AttemptToken, SessionId) {
        let runs = self.runs();
        let held: Vec<(RunId, AttemptToken, SessionId)> = runs
            .iter()
            .filter_map(|run| run.state.current_attempt_and_session().map(|(t, s)| (run.id, t, s)))
            .collect();
        let old: Vec<(RunId, AttemptToken)> =
            runs.iter().flat_map(|run| run.attempts.iter().map(|a| (run.id, a.token))).collect();
        let invented = SessionId(AttemptToken { index: self.rng.below(50), position: 0 });
        match (self.rng.below(6), self.rng.pick(&held), self.rng.pick(&old)) {
            (0, _, Some((run, token))) => (run, token, SessionId::default()),
            (1, ..) | (_, None, _) => (self.run_id(), invented.0, invented),
            (_, Some(held), _) => held,
        }
    }

    pub(super) fn result(&mut self) -> RunResult {
        let verdict = match self.rng.below(10) {
            0 | 1 => Verdict::Failure { reason: "no".into() },
            2 => Verdict::Snooze { delay_ms: self.rng.below(500), reason: "later".into() },
            3 => Verdict::Cancelled,
            4 => Verdict::Abandoned { reason: "stopped".into(), stopping: self.rng.one_in(2) },
            5 => Verdict::Lost { reason: "gone".into() },
            _ => Verdict::Success,
        };
        let now = Timestamp::from_millis(self.now);
        RunResult {
            verdict,
            exit_code: self.rng.one_in(2).then_some(429),
            started_at: now,
            ended_at: now,
            output_tail: vec![b'x'; 3],
            result: vec![b'r'; 2],
            usage: None,
            error: None,
        }
    }

    pub(super) fn session(&mut self) -> SessionId {
        let sessions = self.sessions.clone();
        self.rng.pick(&sessions).unwrap_or_default()
    }

    /// Returns a session and its newest opening.
    pub(super) fn session_and_open_token(&mut self) -> (SessionId, AttemptToken) {
        let session = self.session();
        let record: Option<Session> =
            read_record(&self.tables, &Key::Session(session)).expect("readable");
        (session, record.map_or(session.0, |session| session.opened_at_position))
    }

    pub(super) fn position(&mut self) -> Option<JournalPosition> {
        self.rng.one_in(2).then(|| JournalPosition {
            length: self.rng.below(50),
            head: [self.rng.below(2) as u8; 16],
        })
    }

    /// Returns the attempt's holder most of the time, sometimes another session.
    pub(super) fn reporting_session(&mut self, holder: SessionId) -> SessionId {
        if holder == SessionId::default() || self.rng.one_in(4) { self.session() } else { holder }
    }

    pub(super) fn open(&mut self) -> Command {
        let mut held = Vec::new();
        for _ in 0..self.rng.below(4) {
            let (run, token, _) = self.attempt();
            held.push((run, token));
        }
        Command::SessionOpen {
            worker: format!("w{}", self.rng.below(3)),
            journal: u128::from(self.rng.below(3)),
            node: None,
            slots: 4,
            labels: BTreeMap::from([("l".to_owned(), self.rng.below(2).to_string())]),
            held,
            queues: (0..2).map(|_| format!("q{}", self.rng.below(2))).collect(),
            position: self.position(),
            openings: (0..self.rng.below(3)).map(|_| self.rng.below(3)).collect(),
            dedicated: self.rng.one_in(5),
            temporary: self.rng.one_in(5),
        }
    }
}

/// Drains, undrains or forgets a worker, which may not exist.
pub(crate) fn drain_or_undrain_command(rng: &mut Rng) -> Command {
    let worker = format!("w{}", rng.below(4));
    let note = String::new();
    if rng.one_in(5) {
        Command::ForgetWorker { worker }
    } else if rng.one_in(3) {
        Command::DrainWorker { worker, note }
    } else {
        Command::UndrainWorker { worker }
    }
}
