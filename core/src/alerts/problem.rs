//! Problems: the one list of what needs attention. Front ends, metrics and [channels](crate::alerts::channel) all show it.
//!
//! `apply` opens and closes the problems that follow from the end of a run or a missed occurrence, in the same step. The leader looks for
//! those that depend on time or on connections, and proposes them. A receiver hears of a problem when it opens, each day, and when it
//! closes.

use crate::access::NamespaceRules;
use crate::alerts::channel::Channel;
use crate::alerts::report::Report;
use crate::config::Config;
use crate::error::StorageFault;
use crate::hash::stable_hash;
use crate::ids::TaskId;
use crate::tables::{Key, Table, View, decode_record, read_record};
use crate::task::{NotifyRule, NotifyTarget, ScheduleKind, TaskStatus};
use crate::time::Timestamp;
use crate::workers::session::ACTION_KIND_QUEUE_PREFIX;
use serde::{Deserialize, Serialize};
use std::fmt;

const HOUR_MS: i64 = 3_600_000;
/// Time between two messages about a problem that stays open.
const REMINDER_INTERVAL_MS: i64 = 24 * HOUR_MS;
/// The problem of a queue is also repeated whenever its failures have doubled, from this number on and at most this often. Otherwise a
/// trickle of failures would hide a flood.
const GROWTH_REPORTS_MIN: u64 = 16;
const GROWTH_INTERVAL_MS_MIN: i64 = HOUR_MS / 4;

/// The kinds of problems, worst first. The numbers are part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum ProblemKind {
    /// An alarm: the scheduler itself needs an operator.
    Cluster,
    /// A receiver does not accept its notifications.
    Undelivered,
    /// The runs of a task fail or are lost.
    Failing,
    /// No connected worker can take a run, or a queue stands still.
    Waiting,
    /// Occurrences of a task were missed.
    Missed,
    /// A run takes much longer than usual.
    Slow,
    /// Tasks of a queue that run once have failed.
    Queue,
}

impl ProblemKind {
    /// All kinds.
    pub const ALL: [Self; 7] =
        [Self::Cluster, Self::Undelivered, Self::Failing, Self::Waiting, Self::Missed, Self::Slow, Self::Queue];
    /// The kinds that the leader observes. They close only when their cause ends, so they cannot be dismissed.
    pub const OBSERVED: [Self; 3] = [Self::Cluster, Self::Waiting, Self::Slow];

    /// Returns the word used by API, command line, metrics and messages.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The identity of a problem. It is written `KIND:SUBJECT`, within its namespace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ProblemId {
    /// Kind.
    pub kind: ProblemKind,
    /// Namespace; empty for alarms and channels.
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
        (!subject.contains(char::is_control)).then(|| Self::new(kind, namespace, subject))
    }

    /// Returns the id for a task. The tasks of a [`TaskStatus::shared_queue`] have one in common, as far as their receivers are the same.
    pub fn for_task(kind: ProblemKind, task: TaskId, status: &TaskStatus) -> Self {
        let Some(queue) = status.shared_queue() else {
            return Self::new(kind, &status.namespace, task);
        };
        let own = status.policy.notify.iter().filter(|rule| !matches!(rule, NotifyRule::End(_)));
        let own: Vec<String> = own.map(NotifyRule::to_string).collect();
        let subject = format!("{queue}-{:08x}", stable_hash(own.join(" ").as_bytes()) as u32);
        let kind = if kind == ProblemKind::Waiting { kind } else { ProblemKind::Queue };
        Self::new(kind, &status.namespace, subject)
    }

    /// Returns the id for a receiver that does not accept the notifications of a namespace.
    pub fn for_receiver(namespace: &str, to: &NotifyTarget) -> Self {
        match to {
            NotifyTarget::Channel(name) => Self::new(ProblemKind::Undelivered, "", name),
            // The address is a secret.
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
    /// Returns the queue whose problem the task shares: an application submits thousands of tasks that run once, and they fail together.
    /// Tasks without a queue that run once and have no name share the empty one.
    pub fn shared_queue(&self) -> Option<&str> {
        let queue = self.queue.as_deref().filter(|queue| !queue.starts_with(ACTION_KIND_QUEUE_PREFIX));
        queue.or((!self.is_named).then_some("")).filter(|_| self.kind == ScheduleKind::OneShot)
    }
}

/// An open problem.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Problem {
    /// Identity.
    pub id: ProblemId,
    /// Newest report.
    pub report: Report,
    /// Number of reports since it opened.
    pub reports: u64,
    /// When it opened.
    pub since: Timestamp,
    /// Time of the newest report.
    pub reported_at: Timestamp,
    /// Receivers that were told of the problem, and will be told when it closes.
    pub receivers: Vec<NotifyTarget>,
    /// When the problem was last sent to a receiver.
    pub announced_at: Timestamp,
}

/// The messages that are due about an open problem.
pub(crate) struct Announcement {
    /// All present receivers.
    pub(crate) receivers: Vec<NotifyTarget>,
    /// Receivers that do not know the problem, or have a new address.
    pub(crate) new: Vec<NotifyTarget>,
    /// Whether the others get a reminder.
    pub(crate) is_reminder: bool,
}

impl Problem {
    /// Returns a problem that no receiver has got yet.
    pub fn new(id: ProblemId, report: Report, since: Timestamp) -> Self {
        Self { id, report, reports: 1, since, reported_at: since, receivers: Vec::new(), announced_at: since }
    }

    /// Reads an open problem.
    ///
    /// # Errors
    /// The tables cannot be read.
    pub fn read(view: &impl View, id: &ProblemId) -> Result<Option<Self>, StorageFault> {
        read_record(view, &id.key())
    }

    /// Reads the first problems in a range of keys.
    ///
    /// # Errors
    /// The tables cannot be read.
    pub fn scan(view: &impl View, (from, to): (Vec<u8>, Vec<u8>), limit: usize) -> Result<Vec<Self>, StorageFault> {
        let pairs = view.scan(Table::Notices, &from, &to, limit)?;
        pairs.iter().map(|(key, value)| decode_record(Table::Notices, key, value)).collect()
    }

    /// Reads the first problems that the failures of a queue have opened ([`ProblemId::for_task`]).
    pub(crate) fn of_queue(view: &impl View, namespace: &str, queue: &str) -> Result<Vec<Self>, StorageFault> {
        let key = |end| ProblemId::new(ProblemKind::Queue, namespace, format!("{queue}-{end}")).key().encode();
        let mut found = Self::scan(view, (key("0"), key("g")), crate::limits::ITEMS_PER_COMMAND_MAX)?;
        found.retain(|problem| problem.id.subject.rsplit_once('-').is_some_and(|(name, _)| name == queue));
        Ok(found)
    }

    /// Whether a review would close the problem, or send a message about it.
    ///
    /// # Errors
    /// The tables cannot be read.
    pub fn needs_review(&self, view: &impl View, now: Timestamp) -> Result<bool, StorageFault> {
        let due = self.due_announcement(view, now)?;
        Ok(self.is_quiet(now) || due.is_reminder || !due.new.is_empty() || due.receivers != self.receivers)
    }

    /// Returns how long the problem stays open without a report, if no success can be expected to close it.
    pub(crate) fn quiet_ms(&self) -> Option<i64> {
        match self.id.kind {
            ProblemKind::Queue => Some(HOUR_MS),
            ProblemKind::Undelivered if !self.id.namespace.is_empty() => Some(2 * REMINDER_INTERVAL_MS),
            _ => None,
        }
    }

    /// Whether the problem has had no report for long enough to close. The difference is absolute, because the clock may have been set
    /// back.
    pub(crate) fn is_quiet(&self, now: Timestamp) -> bool {
        self.quiet_ms().is_some_and(|ms| now.millis_since(self.reported_at).abs() >= ms)
    }

    /// Whether the newest report has made the problem of a queue worth another message.
    pub(crate) fn has_doubled(&self) -> bool {
        self.id.kind == ProblemKind::Queue
            && self.reports >= GROWTH_REPORTS_MIN
            && self.reports.is_power_of_two()
            && self.reported_at.millis_since(self.announced_at) >= GROWTH_INTERVAL_MS_MIN
    }

    pub(crate) fn due_announcement(&self, view: &impl View, now: Timestamp) -> Result<Announcement, StorageFault> {
        let namespace = &self.id.namespace;
        let mut receivers = match self.report.task {
            None => find_receivers(view, namespace, &[])?,
            Some(task) => match read_record::<TaskStatus>(view, &Key::Status(task))? {
                Some(status) => find_receivers(view, namespace, &status.policy.notify)?,
                None => self.receivers.clone(),
            },
        };
        receivers.retain(|to| ProblemId::for_receiver(namespace, to) != self.id);
        let mut new = Vec::new();
        for to in &receivers {
            let channel = to.channel().map(|name| Channel::read(view, name)).transpose()?.flatten();
            let has_changed =
                channel.is_some_and(|channel| self.announced_at < channel.changed_at && channel.changed_at <= now);
            if has_changed || !self.receivers.contains(to) {
                new.push(to.clone());
            }
        }
        let is_old = now.millis_since(self.announced_at).abs() >= REMINDER_INTERVAL_MS;
        let is_reminder = !receivers.is_empty() && (is_old || self.has_doubled());
        Ok(Announcement { receivers, new, is_reminder })
    }
}

/// Returns the receivers of the problems of a task with these rules.
///
/// The task's channels replace the default ones, unless they were deleted. Its addresses do not: an imported `MAILTO` must not keep the
/// task out of the chat.
///
/// # Errors
/// The tables cannot be read.
pub fn find_receivers(
    view: &impl View,
    namespace: &str,
    rules: &[NotifyRule],
) -> Result<Vec<NotifyTarget>, StorageFault> {
    let mut receivers = Vec::new();
    for rule in rules {
        match rule {
            NotifyRule::Problems(NotifyTarget::Channel(name)) if Channel::read(view, name)?.is_none() => {}
            NotifyRule::Problems(to) if !receivers.contains(to) => receivers.push(to.clone()),
            _ => {}
        }
    }
    if !rules.contains(&NotifyRule::NoDefault) && receivers.iter().all(|to| to.channel().is_none()) {
        receivers.extend(default_channels(view, namespace)?.into_iter().map(NotifyTarget::Channel));
    }
    Ok(receivers)
}

/// Returns the channels for tasks that name none: those of their namespace, or else of the cluster. Alarms have an empty namespace.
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
