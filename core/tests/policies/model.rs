//! The expected outcome, as documented.

use std::collections::VecDeque;

use sched_core::task::{MissedRunPolicy, OverlapPolicy};

use crate::{GRACE, INTERVAL, Outcome, World};

/// Below this age, an occurrence is late, not missed.
const MISSED_THRESHOLD_MS: i64 = 15_000;

pub(crate) struct Model {
    missed: MissedRunPolicy,
    overlap: OverlapPolicy,
    length: i64,
    /// End time of each live run.
    alive: Vec<i64>,
    waiting: VecDeque<i64>,
    /// End time of the catch-up run in progress, if runs may overlap.
    catching_up: Option<i64>,
    /// Released in this step, and not on a worker yet.
    released: Vec<i64>,
    /// The first undecided occurrence.
    next: i64,
    outcome: Outcome,
}

impl Model {
    pub(crate) fn new(missed: MissedRunPolicy, overlap: OverlapPolicy, length: i64) -> Self {
        Self {
            missed,
            overlap,
            length,
            alive: Vec::new(),
            waiting: VecDeque::new(),
            catching_up: None,
            released: Vec::new(),
            next: INTERVAL,
            outcome: Outcome::default(),
        }
    }

    fn start(&mut self, at: i64, now: i64) {
        self.outcome.runs.insert(at, Some(now));
        self.alive.push(now + self.length);
        self.released.push(at);
    }

    /// Returns the missed occurrences that run anyway.
    fn catch_up_occurrences(&self, old: &[i64], none_is_fresh: bool, now: i64) -> Vec<i64> {
        let in_grace: Vec<i64> = old.iter().copied().filter(|at| now - at <= GRACE).collect();
        let want = match self.missed {
            MissedRunPolicy::Skip => 0,
            MissedRunPolicy::Latest => usize::from(none_is_fresh),
            MissedRunPolicy::All { max } => max as usize,
        };
        in_grace[in_grace.len().saturating_sub(want)..].to_vec()
    }

    fn apply_overlap_policy(&mut self, at: i64, now: i64, may_drop: bool) {
        let old = now - at >= MISSED_THRESHOLD_MS;
        if self.overlap == OverlapPolicy::Allow && old {
            // Catch-up runs follow each other, regardless of other runs.
            if self.catching_up.is_some() {
                self.outcome.runs.insert(at, None);
                return self.waiting.push_back(at);
            }
            self.catching_up = Some(now + self.length);
            return self.start(at, now);
        }
        if self.alive.is_empty() {
            return self.start(at, now);
        }
        match self.overlap {
            OverlapPolicy::Allow => self.start(at, now),
            OverlapPolicy::Skip if may_drop => self.outcome.skipped.push(at),
            OverlapPolicy::QueueOne if may_drop && !self.waiting.is_empty() => {
                self.outcome.skipped.push(at)
            }
            OverlapPolicy::Skip | OverlapPolicy::QueueOne | OverlapPolicy::QueueAll => {
                self.outcome.runs.insert(at, None);
                self.waiting.push_back(at);
            }
            OverlapPolicy::Replace => {
                // The new run replaces all earlier ones, running or waiting.
                self.waiting.clear();
                self.alive.clear();
                for at in self.released.drain(..) {
                    self.outcome.runs.insert(at, None);
                }
                self.start(at, now);
            }
        }
    }
}

impl World for Model {
    fn step(&mut self, now: i64, leader_since: i64) {
        self.alive.retain(|end| *end > now);
        self.catching_up = self.catching_up.filter(|end| *end > now);
        let free = match self.overlap {
            OverlapPolicy::Allow => self.catching_up.is_none(),
            _ => self.alive.is_empty(),
        };
        if free && let Some(at) = self.waiting.pop_front() {
            if self.overlap == OverlapPolicy::Allow {
                self.catching_up = Some(now + self.length);
            }
            self.start(at, now);
        }
        self.released.clear();
        let mut due = Vec::new();
        while self.next <= now {
            due.push(self.next);
            self.next += INTERVAL;
        }
        let (old, fresh): (Vec<i64>, Vec<i64>) =
            due.into_iter().partition(|at| now - at >= MISSED_THRESHOLD_MS);
        let caught_up = self.catch_up_occurrences(&old, fresh.is_empty(), now);
        let gone = &old[..old.len() - caught_up.len()];
        if let (Some(first), Some(last)) = (gone.first(), gone.last()) {
            self.outcome.missed.push((*first, *last, gone.len() as u64));
        }
        let busy = !self.alive.is_empty();
        for at in caught_up.into_iter().chain(fresh) {
            // Occurrences during the time without a leader are not skipped because of a run that
            // was live then.
            let spared = at < leader_since && now - at < MISSED_THRESHOLD_MS;
            self.apply_overlap_policy(at, now, busy && !spared);
        }
    }

    fn outcome(self) -> Outcome {
        self.outcome
    }
}
