//! Records every start and end of a process by true time, independently of the product.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sched_core::ids::{AttemptToken, RunId};
use sched_core::run::{AttemptEnd, Run};
use sched_core::tables::codec::{self, Kind};
use sched_core::tables::{Change, Key, SchedulerMetadata, Table};
use sched_engine::StopCause;
use sched_sim::Environment;

/// Maximum time by which a process may start early: leader time may be ahead of a quorum's clocks.
const EARLY_MS_MAX: i64 = 600;

/// Maximum time by which the state may be ahead of true time. Leader time is within half a second
/// of a majority's clocks, which may differ as much from true time.
const AHEAD_MS_MAX: i64 = 1_000;

/// Starts and ends of one seed.
#[derive(Default)]
pub(crate) struct Recorder {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    starts: BTreeMap<RunId, Vec<AttemptToken>>,
    executing: BTreeMap<RunId, BTreeSet<AttemptToken>>,
    /// Whether each ended attempt succeeded.
    ended: BTreeMap<AttemptToken, bool>,
    /// Attempts whose worker crashed after it had recorded their start. They may never have
    /// started, and their end is unknown.
    interrupted: BTreeSet<AttemptToken>,
    /// Processes that are alive, and that the cluster has not given up.
    alive: BTreeMap<AttemptToken, ProcessStart>,
    /// When each worker sent its last acknowledged heartbeat, in true time since boot.
    contacts: BTreeMap<String, Duration>,
    /// Runs that were told to stop, or have ended without their workers.
    cancelled: BTreeSet<RunId>,
}

/// The start of a process.
#[derive(Clone)]
pub(crate) struct ProcessStart {
    pub(crate) run: RunId,
    pub(crate) token: AttemptToken,
    pub(crate) worker: String,
    pub(crate) scheduled_at_ms: i64,
    pub(crate) at_most_once: bool,
    pub(crate) may_overlap: bool,
    pub(crate) lease: Duration,
}

impl Recorder {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Records the start of a process, and checks that it is allowed.
    pub(crate) fn record_start(&self, env: &Environment, start: &ProcessStart) {
        let ProcessStart { run, token, worker, .. } = start;
        env.log_event(format!("{worker}: starts {run} under {token}"));
        let early = start.scheduled_at_ms - env.now_ms();
        if early > EARLY_MS_MAX {
            env.record_finding(format!("run {run} starts {early} ms early"));
        }
        let (before, beside) = {
            let mut inner = self.inner();
            inner.alive.insert(*token, start.clone());
            let starts = inner.starts.entry(*run).or_default();
            let before = starts.clone();
            starts.push(*token);
            let executing = inner.executing.entry(*run).or_default();
            let beside = executing.clone();
            executing.insert(*token);
            (before, beside)
        };
        if before.contains(token) {
            env.record_finding(format!("attempt {token} of run {run} is started twice"));
        } else if start.at_most_once && !before.is_empty() {
            env.record_finding(format!(
                "at-most-once run {run} is started again, under {token} after {before:?}"
            ));
        } else if !beside.is_empty() && !start.may_overlap {
            env.record_finding(format!("run {run} overlaps itself: {token} beside {beside:?}"));
        }
    }

    /// Records the end of a process.
    pub(crate) fn record_end(
        &self,
        env: &Environment,
        run: RunId,
        token: AttemptToken,
        well: bool,
    ) {
        env.log_event(format!("{run} under {token} ends {}", if well { "well" } else { "badly" }));
        let mut inner = self.inner();
        inner.ended.insert(token, well);
        inner.alive.remove(&token);
        if let Some(executing) = inner.executing.get_mut(&run) {
            executing.remove(&token);
        }
    }

    /// Records the contact of a worker.
    pub(crate) fn record_contact(&self, worker: &str, sent: Duration) {
        self.inner().contacts.insert(worker.to_owned(), sent);
    }

    /// Returns a process that is alive, and how long its worker has been without contact.
    fn time_without_contact(
        &self,
        env: &Environment,
        token: AttemptToken,
    ) -> Option<(ProcessStart, Duration)> {
        let inner = self.inner();
        let start = inner.alive.get(&token)?;
        let contact = inner.contacts.get(&start.worker).copied().unwrap_or_default();
        Some((start.clone(), env.uptime().saturating_sub(contact)))
    }

    /// Checks that a worker has a reason to end a process: a cancel, or an at-least-once lease that
    /// is about to end.
    pub(crate) fn check_stop_is_justified(
        &self,
        env: &Environment,
        token: AttemptToken,
        cause: StopCause,
    ) {
        let Some((start, silence)) = self.time_without_contact(env, token) else {
            return;
        };
        let is_expiring = cause == StopCause::ContactLost
            && !start.at_most_once
            && silence >= start.lease * 3 / 5;
        if !is_expiring && !self.inner().cancelled.contains(&start.run) {
            let run = start.run;
            env.record_finding(format!(
                "needless kill of {run} under {token}: {cause:?} after {silence:?} without contact"
            ));
        }
    }

    /// Checks that the cluster gives up a process that is alive only after its lease.
    fn check_lease_expired(&self, env: &Environment, token: AttemptToken) {
        let Some((ProcessStart { run, lease, .. }, silence)) =
            self.time_without_contact(env, token)
        else {
            return;
        };
        if silence < lease {
            env.record_finding(format!(
                "{run} under {token} is given up after {silence:?} of its lease of {lease:?}"
            ));
        }
        self.inner().alive.remove(&token);
    }

    /// Records that a restarted worker found the start of an attempt in its journal, and no end.
    pub(crate) fn record_interruption(&self, token: AttemptToken) {
        self.inner().interrupted.insert(token);
    }

    /// Whether the worker of an attempt died before it had written down how the attempt ended.
    pub(crate) fn is_interrupted(&self, token: AttemptToken) -> bool {
        self.inner().interrupted.contains(&token)
    }

    /// Whether a process of this attempt runs.
    pub(crate) fn is_executing(&self, run: RunId, token: AttemptToken) -> bool {
        self.inner().executing.get(&run).is_some_and(|tokens| tokens.contains(&token))
    }

    /// Returns the number of processes started.
    pub(crate) fn start_count(&self) -> u64 {
        self.inner().starts.values().map(|starts| starts.len() as u64).sum()
    }

    /// Whether a run ever started.
    pub(crate) fn has_started(&self, run: RunId) -> bool {
        self.inner().starts.contains_key(&run)
    }

    /// Compares the outcomes in the tables with the real ones.
    pub(crate) fn check_changes(&self, env: &Environment, changes: &[Change]) {
        for change in changes {
            if let Change::Put { table: Table::Meta, value, key } = change
                && *key == Key::Meta.encode()
                && let Ok(meta) = codec::decode::<SchedulerMetadata>(Kind::Meta, value)
            {
                let ahead = meta.now.as_millis() - env.now_ms();
                if ahead > AHEAD_MS_MAX {
                    env.record_finding(format!(
                        "the time of the state is {ahead} ms ahead of true time"
                    ));
                }
            }
            let Change::Put { table: Table::Runs, value, .. } = change else {
                continue;
            };
            let Ok(run) = codec::decode::<Run>(Kind::Run, value) else {
                env.record_finding("a run that cannot be read");
                continue;
            };
            if run.stopping.is_some() || run.state.is_terminal() {
                self.inner().cancelled.insert(run.id);
            }
            for attempt in &run.attempts {
                if attempt.ended == Some(AttemptEnd::WorkerLost) {
                    self.check_lease_expired(env, attempt.token);
                }
                let said = match attempt.ended {
                    Some(AttemptEnd::Success) => true,
                    Some(AttemptEnd::Failure) => false,
                    _ => continue,
                };
                let (really, interrupted) = {
                    let inner = self.inner();
                    let really = inner.ended.get(&attempt.token).copied();
                    (really, inner.interrupted.contains(&attempt.token))
                };
                // A worker that crashed before it recorded the end reports a loss, even if the
                // process succeeded or never started.
                let fits = match really {
                    Some(well) => well || !said,
                    None => interrupted && !said,
                };
                if !fits {
                    let token = attempt.token;
                    env.record_finding(format!(
                        "run {} under {token} is said to have ended {said}, and did {really:?}",
                        run.id
                    ));
                }
            }
        }
    }
}
