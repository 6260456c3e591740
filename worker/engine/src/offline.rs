//! Starts the worker's local tasks while it has no contact with the leader, and reports these
//! *offline* attempts afterwards.
//!
//! A *local* task is a recurring command that only this worker can run, and an *occurrence* is one
//! of its due times. The cluster has no run for an offline attempt yet, so the worker makes up a
//! token and a *provisional* run id, whose number is the due time.
//!
//! Back in contact, the worker reports the offline attempts of each task, oldest first. It reports
//! one that has ended with its result, and one that still runs with a request for a grant. That
//! grant permits nothing: it only confirms that the leader knows the attempt.
//!
//! The leader sends the due times of the next days, so the worker evaluates no schedule and needs
//! no time zone data. Two rules keep an occurrence from starting twice:
//!
//! - The worker starts an occurrence offline only if it is later than all occurrences of its task
//!   that the cluster knows to have started.
//! - An assignment waits until the leader knows all offline attempts up to its occurrence, and then
//!   needs a grant. If one of them was for the same occurrence, it has replaced the assigned
//!   attempt by then, and the leader refuses the grant.
//!
//! The starts of *watched* tasks are reported in the same way. The machine begins them, so the
//! engine only *observes* them: they take no slot, and their records are not in the journal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sched_core::run::RunResult;
use sched_core::{AttemptToken, RunId, TaskId, Timestamp};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker as pb;

use crate::contact::LeaderContactPhase;
use crate::{Engine, outbox};

/// How long a worker that has just started looks for the leader before it acts alone.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// An occurrence that was due this long before the contact was lost may not have been assigned yet,
/// for example during an election.
const ASSIGNMENT_DELAY_MS_MAX: i64 = 15_000;

/// An occurrence starts offline at most this late. This covers a restart of the worker. As under
/// cron, the occurrences that a machine or its clock has slept through do not start; the policy
/// `missed` decides on them when the cluster is back.
const LATENESS_MS_MAX: i64 = 55_000;

/// How long the worker waits for the reply to a report before it repeats the report.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);

/// Above this number of unreported attempts, a report has only `SHORT_TAIL_BYTES` of output. The
/// rest stays in the output store.
const FULL_REPORTS_MAX: usize = 1000;
const SHORT_TAIL_BYTES: usize = 200;

/// The bit in a token's position that marks an observed start.
const OBSERVED_FLAG: u32 = 1 << 31;

/// Returns the token of the observed start with this provisional id. It is the same in each worker
/// process, so that the leader recognizes a repeated report.
pub fn observed_token(id: RunId) -> AttemptToken {
    let hash = sched_core::hash::stable_hash(id.to_string().as_bytes());
    AttemptToken { index: 0, position: hash as u32 | OBSERVED_FLAG }
}

pub(crate) fn is_observed(token: AttemptToken) -> bool {
    token.is_offline() && token.position & OBSERVED_FLAG != 0
}

/// An offline attempt whose end the leader has not recorded yet.
#[derive(Debug, Default)]
struct OfflineAttempt {
    token: AttemptToken,
    /// The result, or `None` until the attempt has ended.
    result: Option<Arc<RunResult>>,
    /// Whether the attempt runs, and the leader has confirmed that.
    is_known: bool,
    /// When the newest report was sent.
    sent_at: Option<Duration>,
}

/// The worker's local tasks, and the offline attempts that it has started for them.
#[derive(Debug, Default)]
pub(crate) struct OfflineStarts {
    is_enabled: bool,
    pub(crate) tasks: Arc<pb::LocalTasks>,
    /// For each local task, the latest occurrence that has started with the cluster's knowledge.
    pub(crate) started: BTreeMap<TaskId, Timestamp>,
    /// All due times up to this wall clock time have been decided.
    checked_until_ms: i64,
    /// For each task, a due occurrence that waits for a slot, or for the end of an earlier run.
    queued: BTreeMap<TaskId, Timestamp>,
    /// The attempts by provisional run id. There are at most as many as the leader has sent due
    /// times.
    attempts: BTreeMap<RunId, OfflineAttempt>,
    /// The token of the newest offline attempt. Its index stays 0, which marks a token as offline.
    last_token: AttemptToken,
}

impl OfflineStarts {
    /// Tracks an attempt that the leader has yet to hear of, or replaces it when it has a `result`.
    pub(crate) fn insert(
        &mut self,
        id: RunId,
        token: AttemptToken,
        result: Option<Arc<RunResult>>,
    ) {
        self.attempts.insert(id, OfflineAttempt { token, result, ..OfflineAttempt::default() });
    }

    /// Tracks a start of a watched task.
    pub(crate) fn observe(
        &mut self,
        id: RunId,
        token: AttemptToken,
        result: Option<Box<RunResult>>,
    ) {
        self.insert(id, token, result.map(Arc::from));
    }

    pub(crate) fn remove(&mut self, id: RunId) {
        self.attempts.remove(&id);
    }

    /// Forgets the tasks and the attempts, because they belong to a journal that the leader has
    /// refused.
    pub(crate) fn clear(&mut self) {
        self.tasks = Arc::default();
        self.attempts.clear();
    }

    pub(crate) fn mark_started(&mut self, task: TaskId, at: Timestamp) {
        let latest = self.started.entry(task).or_insert(at);
        *latest = at.max(*latest);
    }

    /// Records that the leader knows the attempt. A grant does not count for an attempt that has
    /// ended meanwhile, because its result must still be reported.
    pub(crate) fn on_granted(&mut self, id: RunId) {
        if let Some(attempt) = self.attempts.get_mut(&id) {
            attempt.is_known = attempt.result.is_none();
        }
    }

    /// Shortens the output in a result if many reports are waiting.
    pub(crate) fn limit_output(&self, result: &mut RunResult) {
        if self.attempts.len() > FULL_REPORTS_MAX {
            let tail_start = result.output_tail.len().saturating_sub(SHORT_TAIL_BYTES);
            result.output_tail = result.output_tail.split_off(tail_start);
        }
    }

    /// Whether an assigned run must wait: for the report of an offline attempt, or for the end of
    /// one that it must not overlap.
    pub(crate) fn holds_back(&self, task: TaskId, at: Timestamp) -> bool {
        let first = RunId::new(task, 0);
        let last = RunId::provisional(task, at);
        let mut earlier_attempts = self.attempts.range(first..=last);
        earlier_attempts.any(|(_, attempt)| {
            !is_observed(attempt.token) && (!attempt.is_known || !self.may_overlap(task))
        })
    }

    /// Whether `task` is a local task whose runs may overlap.
    fn may_overlap(&self, task: TaskId) -> bool {
        self.tasks.tasks.iter().any(|local| local.task == task.0 && local.may_overlap)
    }

    /// Adds the oldest open report of each task to `batch`. The leader relies on this order to
    /// recognize repeated reports.
    pub(crate) fn add_reports(
        &mut self,
        batch: &mut pb::FromWorker,
        mut bytes_left: usize,
        now: Duration,
    ) {
        let mut from = RunId::new(TaskId(0), 0);
        while let Some((id, attempt)) =
            self.attempts.range_mut(from..).find(|(_, attempt)| !attempt.is_known)
        {
            // The next search skips the other attempts of this task.
            from = RunId::new(id.task, u64::MAX);

            let is_recently_sent = attempt.sent_at.is_some_and(|at| now < at + RESEND_INTERVAL);
            if bytes_left == 0 || is_recently_sent {
                continue;
            }

            attempt.sent_at = Some(now);
            let wire = attempt_to_wire(*id, attempt.token);
            match &attempt.result {
                Some(result) => {
                    let bytes = outbox::add_completion_report(batch, wire, result);
                    bytes_left = bytes_left.saturating_sub(bytes);
                }
                None => batch.grant_requests.push(wire),
            }
        }
    }

    /// Returns the latest occurrence of a task that has come due since the last check, unless it
    /// has started.
    fn find_due(&self, local: &pb::LocalTask, now_ms: i64) -> Option<Timestamp> {
        let due_count = local.due_ms.partition_point(|due_ms| *due_ms <= now_ms);
        let latest_due_ms = *local.due_ms[..due_count].last()?;

        let is_decided = latest_due_ms <= self.checked_until_ms;
        let is_too_late = latest_due_ms <= now_ms - LATENESS_MS_MAX;
        if is_decided || is_too_late {
            return None;
        }

        let task = TaskId(local.task);
        let at = Timestamp::from_millis(latest_due_ms);
        let has_started = self.started.get(&task).is_some_and(|latest| *latest >= at)
            || self.attempts.contains_key(&RunId::provisional(task, at));
        if has_started { None } else { Some(at) }
    }
}

impl Engine {
    /// Lets the worker start local tasks without the cluster. `stored` is the last value of
    /// [`local_tasks`](Self::local_tasks) that the host has stored under the present journal, which
    /// must be on disk.
    pub fn enable_offline_starts(&mut self, stored: pb::LocalTasks) {
        self.held.offline.is_enabled = true;
        self.held.offline.tasks = Arc::new(stored);
    }

    /// Returns the worker's local tasks. The host stores them whenever their version changes.
    pub fn local_tasks(&self) -> &Arc<pb::LocalTasks> {
        &self.held.offline.tasks
    }

    /// Starts the local tasks that are due at the wall clock time `now`, if the worker has no
    /// session. The host calls this after [`handle`](Self::handle), at least once a second.
    pub fn start_due_tasks(&mut self, now: Timestamp) {
        let now_ms = now.as_millis();

        // While the contact is good, the leader assigns the occurrences.
        if self.phase == LeaderContactPhase::Good {
            self.held.offline.checked_until_ms = now_ms - ASSIGNMENT_DELAY_MS_MAX;
            self.held.offline.queued.clear();
        }
        if !self.may_start_offline() {
            return;
        }

        let local_tasks = self.held.offline.tasks.clone();
        for local in &local_tasks.tasks {
            let task = TaskId(local.task);
            let queued = self.held.offline.queued.remove(&task);
            let Some(at) = queued.or_else(|| self.held.offline.find_due(local, now_ms)) else {
                continue;
            };

            // An occurrence always waits for a slot. It waits for the end of an earlier run only if
            // its task allows that, and is skipped otherwise.
            let would_overlap = !local.may_overlap && self.held.is_running_task(task);
            if !would_overlap && self.held.has_free_slot() {
                self.start_occurrence(local, at);
            } else if !would_overlap || local.may_queue {
                self.held.offline.queued.insert(task, at);
            }
        }

        self.held.offline.checked_until_ms = now_ms;
    }

    /// Whether the worker is without a leader, and is allowed and able to start attempts alone.
    fn may_start_offline(&self) -> bool {
        let is_alone = self.phase == LeaderContactPhase::GivenUp
            && self.now >= self.started + FIRST_CONTACT_TIMEOUT;
        let accepts_attempts = !self.held.is_draining() && !self.held.has_journal_failed();
        is_alone && accepts_attempts && self.held.offline.is_enabled
    }

    /// Starts the occurrence of a local task that is due at `at`, under a new offline token.
    fn start_occurrence(&mut self, local: &pb::LocalTask, at: Timestamp) {
        // The token must differ from those of earlier worker processes, but `last_token` is not
        // stored. Each attempt adds a record to the journal, so the journal's length is beyond all
        // of these tokens, and counting continues from there.
        let journal_length = self.journal.position.map_or(0, |position| position.length as u32);
        let last_token = &mut self.held.offline.last_token;
        last_token.position =
            last_token.position.max(journal_length).wrapping_add(1) & !OBSERVED_FLAG;
        let token = *last_token;

        let id = RunId::provisional(TaskId(local.task), at);
        let run = pb::Run {
            attempt: Some(attempt_to_wire(id, token)),
            scheduled_at_ms: at.as_millis(),
            ..local.run.clone().unwrap_or_default()
        };
        self.held.start_offline(id, token, Box::new(run));
    }
}
