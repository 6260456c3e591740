//! Everything that needs attention is recorded in a single list of problems. Front ends, metrics
//! and [channels](crate::alerts::channel) all show this list.
//!
//! When a run ends or an occurrence is missed, `apply` opens or closes the resulting problem in the
//! same step. Other problems depend on time or on connections, so the leader detects and proposes
//! them. Receivers are notified when a problem opens, once a day while it stays open, and when it
//! closes.
//!
//! The first notification can be held back for a *local* task, which its worker can also start
//! without the cluster. While that worker is out of contact, the task seems to fail or to miss
//! occurrences, although it may be running well. The problem is listed at once, but it has no
//! receivers until the worker has had time to report (`Problem::awaits_worker`).

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::access::NamespaceRules;
use crate::alerts::channel::Channel;
use crate::alerts::report::{Incident, Report};
use crate::config::Config;
use crate::error::StorageFault;
use crate::hash::stable_hash;
use crate::history::ledger::MissedRange;
use crate::ids::{RunId, TaskId};
use crate::run::Run;
use crate::run::queue::ACTION_KIND_QUEUE_PREFIX;
use crate::run::reason::{Cause, NoRunReason, RunReason};
use crate::tables::{Key, Table, View, decode_record, read_record};
use crate::task::{NotifyRule, NotifyTarget, OverlapPolicy, ScheduleKind, TaskStatus};
use crate::time::Timestamp;
use crate::workers::fleet::find_present_worker;

const HOUR_MS: i64 = 3_600_000;

/// Time between two messages about a problem that stays open.
const REMINDER_INTERVAL_MS: i64 = 24 * HOUR_MS;

/// Once a queue has this many failures, its problem is announced again each time the number of
/// failures doubles. The announcements are at least `GROWTH_INTERVAL_MS_MIN` apart. Without them, a
/// problem opened by a few failures would hide a later mass failure.
const GROWTH_REPORTS_MIN: u64 = 16;

const GROWTH_INTERVAL_MS_MIN: i64 = HOUR_MS / 4;

/// How long a problem of a local task is not announced if it may only reflect a lack of contact.
/// The worker has usually run the task, and its report closes the problem.
const OFFLINE_REPORT_WAIT_MS: i64 = HOUR_MS / 6;

/// How long a worker that has returned gets to report the runs that it started while it was away.
const RETURN_WAIT_MS: i64 = 5000;

/// How long a machine gets to report its starts, after it or the cluster has returned.
const MACHINE_REPORT_WAIT_MS: i64 = 20_000;

/// A local task that runs again sooner than this after its first missed start, as after a reboot,
/// raises no alert.
pub(crate) const GAP_MS_MIN: i64 = HOUR_MS / 12;

/// The kinds of problems, worst first. The discriminants are part of the disk format.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum ProblemKind {
    /// An alarm: the scheduler itself needs an operator.
    Cluster,
    /// A receiver does not accept its notifications.
    Undelivered,
    /// The runs of a task fail or are lost.
    Failing,
    /// No connected worker can take a run, or a queue makes no progress.
    Waiting,
    /// Occurrences of a task were missed.
    Missed,
    /// A run takes much longer than usual.
    Slow,
    /// One-shot tasks in a queue have failed.
    Queue,
    /// A run asks people for an answer.
    Approval,
}

impl ProblemKind {
    /// All kinds.
    pub const ALL: [Self; 8] = *Self::VARIANTS.as_array().expect("checked at compile time");
    /// The kinds of problems that the leader detects by monitoring. Users cannot dismiss such a
    /// problem. It closes only when its cause is gone.
    pub const OBSERVED: [Self; 3] = [Self::Cluster, Self::Waiting, Self::Slow];

    /// Returns the kind's name, as used in the API, the command line, metrics and messages.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Identifies a problem. Within a namespace, the id is written as `KIND:SUBJECT`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ProblemId {
    /// Kind.
    pub kind: ProblemKind,
    /// The problem's namespace. It is empty for cluster alarms and for problems with channels.
    pub namespace: String,
    /// Task id, queue, receiver, or the name of an alarm such as `behind:n3`.
    pub subject: String,
}

impl ProblemId {
    /// Returns the id with these parts.
    pub fn new(kind: ProblemKind, namespace: &str, subject: impl ToString) -> Self {
        Self { kind, namespace: namespace.to_owned(), subject: subject.to_string() }
    }

    /// Reads `KIND:SUBJECT`.
    pub fn parse(namespace: &str, text: &str) -> Option<Self> {
        let (kind, subject) = text.split_once(':')?;
        let kind = ProblemKind::ALL.into_iter().find(|known| known.as_str() == kind)?;
        if subject.contains(char::is_control) {
            return None;
        }

        // Alarms belong to no namespace.
        let namespace = if kind == ProblemKind::Cluster { "" } else { namespace };
        Some(Self::new(kind, namespace, subject))
    }

    /// Returns the id of a task's problem. Tasks that have the same [`TaskStatus::shared_queue`]
    /// and the same receivers share one problem id.
    pub fn for_task(kind: ProblemKind, task: TaskId, status: &TaskStatus) -> Self {
        let Some(queue) = status.shared_queue() else {
            return Self::new(kind, &status.namespace, task);
        };

        let problem_rules: Vec<String> = status
            .policy
            .notify
            .iter()
            .filter(|rule| !matches!(rule, NotifyRule::End(_)))
            .map(NotifyRule::to_string)
            .collect();
        let rules_hash = stable_hash(problem_rules.join(" ").as_bytes()) as u32;
        let subject = format!("{queue}-{rules_hash:08x}");

        let kind = if kind == ProblemKind::Waiting { kind } else { ProblemKind::Queue };
        Self::new(kind, &status.namespace, subject)
    }

    /// Returns the id of the problem for a job that has lost its schedule. `job` is its name.
    pub fn for_lost_schedule(namespace: &str, job: &str) -> Self {
        Self::new(ProblemKind::Missed, namespace, job)
    }

    /// Returns the id of the problem for a job's calls that have failed with the same
    /// [cause](crate::jobs::calls::FailureCause).
    pub fn for_cause(namespace: &str, task: TaskId, cause: u32) -> Self {
        Self::new(ProblemKind::Failing, namespace, format!("{task}-{cause:08x}"))
    }

    /// Returns the id of the problem by which a step of a run asks for an answer.
    pub fn for_approval(run: &Run, step: &str) -> Self {
        let step_hash = stable_hash(step.as_bytes()) as u32;
        let subject = format!("{}-{step_hash:08x}", run.id);
        Self::new(ProblemKind::Approval, &run.namespace, subject)
    }

    /// Returns the id of the problem which says that steps ask without a problem of their own.
    pub fn for_unannounced_approvals(namespace: &str) -> Self {
        Self::new(ProblemKind::Approval, namespace, "unannounced")
    }

    /// Returns the id of the problem that opens if notifications from `namespace` cannot be
    /// delivered to `to`.
    pub fn for_receiver(namespace: &str, to: &NotifyTarget) -> Self {
        match to {
            NotifyTarget::Channel(name) => Self::new(ProblemKind::Undelivered, "", name),
            // Use a hash as the subject, because the address itself is secret.
            NotifyTarget::Address(address) => {
                let subject = format!("{:016x}", stable_hash(address.as_bytes()));
                Self::new(ProblemKind::Undelivered, namespace, subject)
            }
        }
    }

    /// Returns the key of the record.
    pub fn key(&self) -> Key<'_> {
        Key::Problem(self.kind as u8, &self.namespace, &self.subject)
    }
}

impl fmt::Display for ProblemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind.as_str(), self.subject)
    }
}

impl TaskStatus {
    /// Returns the queue under which this task's problems are grouped, if any. Only one-shot tasks
    /// are grouped, because an application submits thousands of them and they tend to fail
    /// together. Unnamed one-shot tasks without a queue are grouped under the empty string.
    pub fn shared_queue(&self) -> Option<&str> {
        if self.kind != ScheduleKind::OneShot {
            return None;
        }
        if let Some(queue) = self.queue.as_deref()
            && !queue.starts_with(ACTION_KIND_QUEUE_PREFIX)
        {
            return Some(queue);
        }
        if self.is_named { None } else { Some("") }
    }
}

/// An open problem.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Problem {
    /// Identity.
    pub id: ProblemId,
    /// Newest report.
    pub report: Report,
    /// Number of reports since the problem opened.
    pub reports: u64,
    /// Time at which the problem opened.
    pub since: Timestamp,
    /// Time of the newest report.
    pub reported_at: Timestamp,
    /// Receivers that were told of the problem, and will be told when it closes.
    pub receivers: Vec<NotifyTarget>,
    /// Time at which a receiver was last notified of the problem.
    pub announced_at: Timestamp,
}

/// The notifications that must now be sent about an open problem.
pub(crate) struct Announcement {
    /// All current receivers of the problem.
    pub(crate) receivers: Vec<NotifyTarget>,
    /// Receivers that have not been notified of the problem yet, or whose address has changed since
    /// they were notified.
    pub(crate) new: Vec<NotifyTarget>,
    /// Whether to send a reminder to the receivers that already know about the problem (those not
    /// listed in `new`).
    pub(crate) is_reminder: bool,
}

impl Problem {
    /// Creates a problem that has not been announced to any receiver yet.
    pub fn new(id: ProblemId, report: Report, since: Timestamp) -> Self {
        Self {
            id,
            report,
            reports: 1,
            since,
            reported_at: since,
            receivers: Vec::new(),
            announced_at: since,
        }
    }

    /// Reads an open problem.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read(view: &impl View, id: &ProblemId) -> Result<Option<Self>, StorageFault> {
        read_record(view, &id.key())
    }

    /// Reads up to `limit` problems from a key range.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn scan(
        view: &impl View,
        (from, to): (Vec<u8>, Vec<u8>),
        limit: usize,
    ) -> Result<Vec<Self>, StorageFault> {
        let pairs = view.scan(Table::Notices, &from, &to, limit)?;
        pairs.iter().map(|(key, value)| decode_record(Table::Notices, key, value)).collect()
    }

    /// Reads the problems that were opened for a queue's failed tasks ([`ProblemId::for_task`]).
    /// Returns no more problems than fit into one command.
    pub(crate) fn of_queue(
        view: &impl View,
        namespace: &str,
        queue: &str,
    ) -> Result<Vec<Self>, StorageFault> {
        // A subject is the queue's name, a hyphen and a hash in hexadecimal, so the hash sorts
        // between "0" and "g".
        let first = ProblemId::new(ProblemKind::Queue, namespace, format!("{queue}-0"));
        let end = ProblemId::new(ProblemKind::Queue, namespace, format!("{queue}-g"));
        let range = (first.key().encode(), end.key().encode());
        let mut problems = Self::scan(view, range, crate::limits::ITEMS_PER_COMMAND_MAX)?;

        // The range can include queues with longer names, such as `mail-eu` for `mail`.
        problems.retain(|problem| {
            problem.id.subject.rsplit_once('-').is_some_and(|(name, _)| name == queue)
        });
        Ok(problems)
    }

    /// Whether the leader should propose a review of this problem. A review is needed if the
    /// problem is ready to close, if a notification is due, or if the receivers have changed.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn needs_review(&self, view: &impl View, now: Timestamp) -> Result<bool, StorageFault> {
        let due = self.due_announcement(view, now)?;
        let must_notify = due.is_reminder || !due.new.is_empty();
        Ok(self.is_quiet(now) || must_notify || due.receivers != self.receivers)
    }

    /// Returns how long the problem must go without a new report before it closes automatically.
    /// Returns `None` for most problems, because a later success is expected to close them.
    pub(crate) fn quiet_ms(&self) -> Option<i64> {
        match self.id.kind {
            ProblemKind::Queue => Some(HOUR_MS),
            ProblemKind::Undelivered if !self.id.namespace.is_empty() => {
                Some(2 * REMINDER_INTERVAL_MS)
            }
            _ => None,
        }
    }

    /// Whether the problem's last report is so old that the problem can be closed.
    pub(crate) fn is_quiet(&self, now: Timestamp) -> bool {
        self.quiet_ms().is_some_and(|ms| age_ms(self.reported_at, now) >= ms)
    }

    /// Whether the number of a queue's or a job's failures has just doubled, so that its problem
    /// should be announced again.
    pub(crate) fn has_doubled(&self) -> bool {
        let counts_failures = self.id.kind == ProblemKind::Queue
            || matches!(self.report.incident, Incident::CallsFailed { .. });
        let is_at_threshold = self.reports >= GROWTH_REPORTS_MIN && self.reports.is_power_of_two();
        let since_announcement_ms = self.reported_at.millis_since(self.announced_at);
        counts_failures && is_at_threshold && since_announcement_ms >= GROWTH_INTERVAL_MS_MIN
    }

    /// Whether it is too early to announce this problem of a local task, because its worker may yet
    /// report that it has run the task.
    fn awaits_worker(
        &self,
        view: &impl View,
        task: TaskId,
        status: &TaskStatus,
        now: Timestamp,
    ) -> Result<bool, StorageFault> {
        if self.awaits_live_run(view, task, status, now)? {
            return Ok(true);
        }

        let is_new = age_ms(self.since, now) < OFFLINE_REPORT_WAIT_MS;
        match &self.report.incident {
            // The occurrences were missed because a run was waiting for the absent worker. That
            // absence has an alert of its own, so hold this one back until the worker has returned
            // and has had time to report. It has returned once the waiting run is assigned. Until
            // then, `back_at` is always `now`, so the wait does not end.
            Incident::Missed {
                range: MissedRange { first, reason: NoRunReason::Unserved(number), .. },
                ..
            } => {
                let waiting_run = RunId::new(task, *number);
                let back_at = match read_record::<Run>(view, &Key::Run(waiting_run))? {
                    Some(run) if run.state.is_ready() => Some(now),
                    Some(run) => run.last_assigned_at(),
                    None => None,
                };
                let last_event_at = self.reported_at.max(back_at.unwrap_or(*first));

                let is_short_gap = age_ms(*first, now) < GAP_MS_MIN;
                Ok(is_short_gap || age_ms(last_event_at, now) < RETURN_WAIT_MS)
            }
            Incident::Missed { .. } => Ok(is_new),
            Incident::Failing { run, .. } => {
                let lacks_contact = matches!(
                    run.reason,
                    RunReason::Lost(Cause::LeaseExpired) | RunReason::WorkerAbsent(_)
                );
                Ok(is_new && lacks_contact)
            }
            _ => Ok(false),
        }
    }

    /// Whether it is too early to announce this problem of a watched task. A machine that is out of
    /// contact has an alarm of its own, and usually goes on starting its jobs.
    fn awaits_machine(
        &self,
        view: &impl View,
        task: TaskId,
        status: &TaskStatus,
        now: Timestamp,
    ) -> Result<bool, StorageFault> {
        let Some(machine) = status.watched_machine() else { return Ok(false) };
        let Incident::Missed { range, .. } = &self.report.incident else {
            return self.awaits_worker(view, task, status, now);
        };
        let Some(session) = find_present_worker(view, machine)? else { return Ok(true) };

        let last_event_at = self.reported_at.max(session.opened_at);
        let may_be_reporting = age_ms(last_event_at, now) < MACHINE_REPORT_WAIT_MS;
        Ok(may_be_reporting || age_ms(range.first, now) < GAP_MS_MIN)
    }

    /// Whether this problem is about missed occurrences, and a run of the task may have been under
    /// way when they were due. If so, the overlap policy would have skipped them anyway, and there
    /// is nothing to announce. That becomes known when the run ends, or outlives its lease.
    fn awaits_live_run(
        &self,
        view: &impl View,
        task: TaskId,
        status: &TaskStatus,
        now: Timestamp,
    ) -> Result<bool, StorageFault> {
        let Some((_, last_missed)) = self.report.backfill_range() else {
            return Ok(false);
        };
        let Some(oldest_live) = status.live.first() else {
            return Ok(false);
        };
        let allows_overlap = status.policy.task_overlap() == OverlapPolicy::Allow;
        if allows_overlap || age_ms(self.reported_at, now) >= HOUR_MS {
            return Ok(false);
        }

        let run_id = RunId::new(task, *oldest_live);
        let Some(run) = read_record::<Run>(view, &Key::Run(run_id))? else {
            return Ok(false);
        };
        if run.state.is_pending() {
            return Ok(false);
        }
        Ok(run.has_started_offline() || run.last_assigned_at() <= Some(last_missed))
    }

    /// Returns the problem's current receivers, and which of them must be notified now.
    pub(crate) fn due_announcement(
        &self,
        view: &impl View,
        now: Timestamp,
    ) -> Result<Announcement, StorageFault> {
        // A receiver is not told about its own failure to accept notifications.
        let mut receivers = self.current_receivers(view, now)?;
        receivers.retain(|to| ProblemId::for_receiver(&self.id.namespace, to) != self.id);

        let mut new = Vec::new();
        for to in &receivers {
            let channel = match to.channel() {
                Some(name) => Channel::read(view, name)?,
                None => None,
            };
            let has_changed = channel.is_some_and(|channel| {
                self.announced_at < channel.changed_at && channel.changed_at <= now
            });
            if has_changed || !self.receivers.contains(to) {
                new.push(to.clone());
            }
        }

        let is_old = age_ms(self.announced_at, now) >= REMINDER_INTERVAL_MS;
        let is_reminder = !receivers.is_empty() && (is_old || self.has_doubled());
        Ok(Announcement { receivers, new, is_reminder })
    }

    /// Returns the receivers that the current rules give this problem. There are none while it is
    /// too early to announce the problem. If its task was deleted, the earlier receivers stay.
    fn current_receivers(
        &self,
        view: &impl View,
        now: Timestamp,
    ) -> Result<Vec<NotifyTarget>, StorageFault> {
        let namespace = &self.id.namespace;
        let Some(task) = self.report.task else {
            return find_receivers(view, namespace, &[]);
        };
        let Some(status) = read_record::<TaskStatus>(view, &Key::Status(task))? else {
            return Ok(self.receivers.clone());
        };

        let is_unannounced = self.receivers.is_empty();
        if status.is_local() && is_unannounced && self.awaits_worker(view, task, &status, now)? {
            return Ok(Vec::new());
        }
        if is_unannounced && self.awaits_machine(view, task, &status, now)? {
            return Ok(Vec::new());
        }
        find_receivers(view, namespace, &status.policy.notify)
    }
}

/// Returns the time between `at` and `now`. It is the absolute difference, because the clock may
/// have been set back.
fn age_ms(at: Timestamp, now: Timestamp) -> i64 {
    now.millis_since(at).abs()
}

/// Returns the receivers for a task's problems, given the task's notification rules.
///
/// If the rules name a channel that still exists, the default channels are not used. Direct
/// addresses do not replace the default channels, so that a `MAILTO` imported from a crontab does
/// not turn off the task's chat alerts.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn find_receivers(
    view: &impl View,
    namespace: &str,
    rules: &[NotifyRule],
) -> Result<Vec<NotifyTarget>, StorageFault> {
    let mut receivers = Vec::new();
    for rule in rules {
        let NotifyRule::Problems(to) = rule else { continue };
        if let NotifyTarget::Channel(name) = to
            && Channel::read(view, name)?.is_none()
        {
            continue;
        }
        if !receivers.contains(to) {
            receivers.push(to.clone());
        }
    }

    let has_channel = receivers.iter().any(|to| to.channel().is_some());
    if !has_channel && !rules.contains(&NotifyRule::NoDefault) {
        let defaults = default_channels(view, namespace)?;
        receivers.extend(defaults.into_iter().map(NotifyTarget::Channel));
    }
    Ok(receivers)
}

/// Returns the namespace's default channels, or the cluster's default channels if the namespace
/// sets no channel. For cluster alarms, `namespace` is empty.
fn default_channels(view: &impl View, namespace: &str) -> Result<Vec<String>, StorageFault> {
    let mut names = match namespace {
        "" => Vec::new(),
        _ => NamespaceRules::read(view, namespace)?.notify,
    };
    if names.is_empty() {
        names = Config::read(view)?.default_channels().to_vec();
    }

    names.sort();
    names.dedup();
    Ok(names)
}
