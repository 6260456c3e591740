//! What all hosts of one seed share: random numbers, clocks, the network, the trace and the
//! findings.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::check::Checker;
use sched_core::tables::Change;
use tokio::time::Instant;

use crate::chance::SeededRng;
use crate::mutants::Mutant;
use crate::net::Net;
use crate::tables::Image;

/// True time at the start: 1 January 2026, in milliseconds since 1970.
pub const EPOCH_MS: i64 = 1_767_225_600_000;
/// Time since boot at the start. Machines run before their nodes do.
const INITIAL_UPTIME: Duration = Duration::from_secs(3600);
/// Maximum number of lines kept in the event log.
const LOG_LINES_MAX: usize = 20_000;
/// Maximum number of findings kept.
const FINDINGS_MAX: usize = 20;
/// One in this many checked states is read completely.
const FULL_CHECK_INTERVAL: u64 = 50;

thread_local! {
    static ENVIRONMENT: RefCell<Option<Arc<Environment>>> = const { RefCell::new(None) };
}

/// Returns the environment of this thread. Each seed runs on one thread, and `apply` and the random
/// choices of the network have no other way to find it.
///
/// # Panics
/// Outside a simulation.
#[allow(clippy::expect_used, reason = "nothing here runs outside a simulation")]
pub fn env() -> Arc<Environment> {
    ENVIRONMENT.with(|env| env.borrow().clone()).expect("an environment on this thread")
}

/// The environment of one seed.
pub struct Environment {
    /// Source of all randomness.
    pub seed: u64,
    /// The enabled fault of the product.
    pub mutant: Option<Mutant>,
    began: Instant,
    chance: Mutex<SeededRng>,
    pub(crate) net: Net,
    watched: Mutex<Observations>,
    /// Errors of wall clocks by host, in milliseconds.
    offsets: Mutex<BTreeMap<String, i64>>,
    watcher: Mutex<Option<Watcher>>,
}

/// Examines the changes that lead to a new state.
type Watcher = Arc<dyn Fn(&Environment, &[Change]) + Send + Sync>;

#[derive(Default)]
struct Observations {
    trace: u64,
    events: u64,
    lines: Vec<String>,
    findings: Vec<String>,
    /// By log index: the hash of the tables, and the first node that reached it.
    states: BTreeMap<u64, (u64, u64)>,
    /// Leaders by term.
    leaders: BTreeMap<u64, u64>,
    /// Whether a log index or a term may be used twice, in two different histories.
    may_fork: bool,
    checks: u64,
}

impl Environment {
    /// Creates the environment of this thread. Call it within a runtime whose clock is paused.
    pub fn install(seed: u64, mutant: Option<Mutant>) -> Arc<Self> {
        let env = Arc::new(Self {
            seed,
            mutant,
            began: Instant::now(),
            chance: Mutex::new(SeededRng::new(seed)),
            net: Net::default(),
            watched: Mutex::default(),
            offsets: Mutex::default(),
            watcher: Mutex::default(),
        });
        ENVIRONMENT.with(|slot| *slot.borrow_mut() = Some(env.clone()));
        env
    }

    /// Removes the environment of this thread.
    pub fn uninstall() {
        ENVIRONMENT.with(|slot| slot.borrow_mut().take());
    }

    /// Whether this mutant is enabled.
    pub fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Draws from the shared random numbers.
    pub fn with_rng<T>(&self, with: impl FnOnce(&mut SeededRng) -> T) -> T {
        with(&mut self.chance.lock())
    }

    /// Returns a new stream of random numbers, so that the draws of one host do not depend on those
    /// of another.
    pub fn fork_rng(&self) -> SeededRng {
        SeededRng::new(self.with_rng(SeededRng::next_u64))
    }

    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns true time in milliseconds since 1970.
    pub fn now_ms(&self) -> i64 {
        EPOCH_MS + i64::try_from(self.elapsed().as_millis()).unwrap_or(i64::MAX)
    }

    /// Returns the wall clock of a host, which may be wrong.
    pub fn wall_ms(&self, host: &str) -> i64 {
        self.now_ms() + self.offsets.lock().get(host).copied().unwrap_or(0)
    }

    /// Sets the error of a host's wall clock.
    pub fn set_wall_offset(&self, host: &str, offset_ms: i64) {
        self.offsets.lock().insert(host.to_owned(), offset_ms);
    }

    /// Returns the time since boot, the same on all hosts.
    pub fn uptime(&self) -> Duration {
        INITIAL_UPTIME + self.elapsed()
    }

    /// Adds an event to the trace, which a replay must repeat.
    pub fn trace_event(&self, kind: &str, a: u64, b: u64) {
        let mut watched = self.watched.lock();
        let at = u64::try_from(self.elapsed().as_micros()).unwrap_or(u64::MAX);
        let mut hash = watched.trace;
        for part in [at, a, b] {
            hash = (hash ^ part).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
        for byte in kind.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        watched.trace = hash;
        watched.events += 1;
    }

    /// Adds a line to the event log.
    pub fn log_event(&self, line: impl AsRef<str>) {
        let line = line.as_ref();
        self.trace_event(line, 0, 0);
        let at = self.elapsed();
        let mut watched = self.watched.lock();
        if watched.lines.len() < LOG_LINES_MAX {
            watched.lines.push(format!("{:>9.3} {line}", at.as_secs_f64()));
        }
    }

    /// Records a violation.
    pub fn record_finding(&self, what: impl AsRef<str>) {
        self.log_event(format!("FINDING {}", what.as_ref()));
        let mut watched = self.watched.lock();
        if watched.findings.len() < FINDINGS_MAX {
            watched.findings.push(what.as_ref().to_owned());
        }
    }

    /// Whether there are no findings so far.
    pub fn has_no_findings(&self) -> bool {
        self.watched.lock().findings.is_empty()
    }

    /// Returns the findings.
    pub fn findings(&self) -> Vec<String> {
        self.watched.lock().findings.clone()
    }

    /// Returns the hash of the trace and its number of events.
    pub fn trace(&self) -> (u64, u64) {
        let watched = self.watched.lock();
        (watched.trace, watched.events)
    }

    /// Returns the number of checked states.
    pub fn checked_state_count(&self) -> u64 {
        self.watched.lock().checks
    }

    /// Returns the event log.
    pub fn event_log(&self) -> String {
        self.watched.lock().lines.iter().fold(String::new(), |mut text, line| {
            // Writing into a string cannot fail.
            let _ = writeln!(text, "{line}");
            text
        })
    }

    /// Stops comparing nodes by log index and by term. Once a majority has returned from old
    /// copies, it rightly uses both a second time.
    pub fn allow_forks(&self) {
        self.watched.lock().may_fork = true;
    }

    /// Whether [`allow_forks`](Self::allow_forks) was called.
    pub fn may_fork(&self) -> bool {
        self.watched.lock().may_fork
    }

    /// Records the leader of a term. There may be only one.
    pub(crate) fn record_leader(&self, node: u64, term: u64) {
        let other = *self.watched.lock().leaders.entry(term).or_insert(node);
        if other != node && !self.may_fork() {
            self.record_finding(format!("nodes {other} and {node} both lead term {term}"));
        }
    }

    /// Sets the function that examines the changes of each state that no node has reached before.
    pub fn set_watcher(&self, watcher: impl Fn(&Self, &[Change]) + Send + Sync + 'static) {
        *self.watcher.lock() = Some(Arc::new(watcher));
    }

    /// Passes the changes that lead to a log index to the watcher, once per index.
    pub(crate) fn notify_watcher(&self, index: u64, changes: &[Change]) {
        if self.watched.lock().states.contains_key(&index) {
            return;
        }
        let watcher = self.watcher.lock().clone();
        if let Some(watcher) = watcher {
            watcher(self, changes);
        }
    }

    /// Records a panic, wherever it happens.
    pub fn record_panic(what: &str) {
        let env = ENVIRONMENT.with(|env| env.try_borrow().ok().and_then(|env| env.clone()));
        if let Some(env) = env
            && let Some(mut watched) = env.watched.try_lock()
        {
            watched.findings.push(format!("panic: {what}"));
        }
    }

    /// Checks the tables of a node at a log index: all invariants hold, and every node has the same
    /// tables there.
    pub(crate) fn check_applied_state(&self, node: u64, image: &Image, checker: &Checker) {
        let index = image.applied.index().unwrap_or(0);
        self.trace_event("applied", node, index);
        self.trace_event("state", index, image.hash());
        let known = self.watched.lock().states.get(&index).copied();
        match known {
            Some((hash, first)) => {
                if hash != image.hash() && !self.may_fork() {
                    self.record_finding(format!(
                        "nodes {first} and {node} differ at index {index}"
                    ));
                }
            }
            None => {
                let checks = {
                    let mut watched = self.watched.lock();
                    watched.states.insert(index, (image.hash(), node));
                    watched.checks += 1;
                    watched.checks
                };
                // The checker follows the changes. Some states are read completely and compared
                // with it.
                if checks.is_multiple_of(FULL_CHECK_INTERVAL)
                    && Checker::read(image.tables()).ok().as_ref() != Some(checker)
                {
                    self.record_finding(format!(
                        "node {node} at index {index}: the tables differ from what was written"
                    ));
                }
                for finding in checker.findings().iter().take(3) {
                    self.record_finding(format!("node {node} at index {index}: {finding}"));
                }
            }
        }
    }
}
