//! Sends notifications to channels and addresses.
//!
//! `apply` stores each notification together with the change that causes it. This module runs on
//! the leader. It batches notifications into messages ([`lanes`]), sends the messages in a fair
//! order ([`Outbox`]), and deletes a notification once the receiver has accepted it. A leader
//! change therefore loses no notification. If a response is lost, the message is sent again.
//!
//! A *notification* (in names also *notice*) is one stored event for one *receiver*, which is a
//! channel or an address. The event is a change to a problem, or the end of a run. A *lane* queues
//! the notifications for a receiver that must stay in order, and a *batch* is those of them that
//! are sent together. An *alarm* is a problem of the cluster itself. It has the empty namespace,
//! and does not wait for others to join its batch.
//!
//! If a receiver does not respond, the message is retried with increasing delays. A receiver that
//! responds with `Retry-After` gets no messages until the time that it has named. A message is
//! abandoned after a day, or if the receiver rejects it. A problem is then opened for that
//! receiver.

mod endpoint;
mod formats;
mod lanes;
mod message;
mod sender;
mod signature;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use endpoint::Endpoint;
use lanes::{Batch, Destination, Lanes};
use message::Message;
use sched_core::alerts::channel::{ADDRESS_NAMESPACE, Channel, Format};
use sched_core::alerts::notice::{Event, Notification, Stage};
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::{Incident, Report};
use sched_core::command::Command;
use sched_core::limits::{ITEMS_PER_COMMAND_MAX, NOTICE_AGE_MS_MAX};
use sched_core::tables::{Key, SchedulerMetadata, Table, View, decode_record, keys, read_record};
use sched_core::task::NotifyTarget;
use sched_core::{StorageFault, TaskId, Timestamp};
use sched_worker::executors::on_behalf_of;
pub(super) use sender::SendOutcome;
use sender::Sender;
pub(crate) use sender::{Answer, check_relay, is_temporary};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::outbox::{Outbox, OutboxLimits, Route};
use crate::leader::{LeaderTerm, RETRY_DELAY, propose_one};
use crate::shared::shares::QuotaKey;
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;

/// Delay after the first attempt. Each further delay is three times as long, up to
/// [`RETRY_DELAY_MAX`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Longest delay between two attempts. It is short, because newer notifications must wait until the
/// retried message is sent.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(120);

/// Upper limit for the delay that a receiver can request with `Retry-After`. Alerts to that
/// receiver are held back for the whole delay.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(15 * 60);

/// After a `Retry-After` pause ends, the receiver gets only notifications about problems for this
/// long. Without this head start, the end-of-run notifications of frequent tasks would use up the
/// receiver's rate limit again.
const PROBLEMS_HEAD_START: Duration = Duration::from_secs(1);

/// Number of failed delivery attempts after which the leader opens a problem about the receiver.
/// The attempts span 40 s, which leaves the receiver enough time to restart.
const TRIES_UNTIL_PROBLEM: u32 = 5;

/// How long deliveries to a receiver must go without a failure before the receiver's problem can
/// close. After this time, the problem closes as soon as an end-of-run notification is delivered.
/// The wait is needed because one success proves little: a receiver may accept the notifications
/// for some runs and reject others.
pub(super) const CALM_MS: i64 = 10 * 60_000;

/// Takes the place of [`CALM_MS`] if one successful delivery is enough to close the receiver's
/// problem.
const NO_CALM_MS: i64 = 0;

/// Minimum time between two updates of a receiver's open problem. Without it, a receiver that
/// rejects every notification would flood the Raft log.
const PROBLEM_UPDATE_INTERVAL_MS: i64 = 60_000;

/// Limits of the outbox. If more than `waiting` notifications are queued, the oldest are dropped.
/// That happens only if a receiver has been unreachable for a very long time.
const LIMITS: OutboxLimits = OutboxLimits { waiting: 50_000, in_flight: 32, in_flight_per_host: 4 };

/// Number of notifications to read per page.
const NOTICES_PER_PAGE: usize = 1024;

/// Maximum number of notifications deleted in one round. It exceeds the number that a few log
/// entries can create, so that deletion keeps up.
const DELETED_PER_ROUND_MAX: usize = 32 * ITEMS_PER_COMMAND_MAX;

/// Interval at which all open problems are sent to Alertmanager again. Alertmanager resolves alerts
/// that are not repeated, and forgets all alerts when it restarts.
pub(crate) const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of open problems of each kind that are resent to Alertmanager. The namespaces are
/// handled in turn, and each may use at most half of what remains of this limit.
const REPEATED_PER_KIND_MAX: usize = 4000;

/// Sends notifications until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut notifier = Notifier::new(term);
    loop {
        notifier.delete_finished_notices().await;

        let now = Instant::now();
        notifier.fill_lanes(now);
        notifier.fill_outbox(now);
        notifier.start_deliveries(now);

        notifier.wait_for_work(now).await;
    }
}

/// The notifications that the leader is working on. Each one moves from the tables to a lane, then
/// as part of a batch to the outbox, and then to a delivery task. Finally it is deleted.
struct Notifier {
    term: Arc<LeaderTerm>,
    sender: Arc<Sender>,

    /// Number of the next notification to read from the tables.
    next_number: u64,
    /// Time at which the open problems are next sent to Alertmanager.
    repeat_at: Instant,

    lanes: Lanes,
    outbox: Outbox<Batch>,
    deliveries: JoinSet<(Batch, Delivery)>,

    /// Batches that return to the outbox after a failed attempt.
    retries: Vec<Batch>,
    /// For each receiver that sent `Retry-After`, the time at which its pause ends.
    pauses: BTreeMap<String, Instant>,

    /// Notifications that were delivered, abandoned or dropped, and are not deleted yet.
    finished_notices: Vec<u64>,
    /// Lanes that wait for this deletion before they send their next message.
    finished_lanes: Vec<QuotaKey>,
}

/// The state of a batch after an attempt to send it.
enum Delivery {
    /// The batch was delivered or abandoned.
    Finished,
    /// The batch needs another attempt.
    Retry,
}

impl Notifier {
    fn new(term: Arc<LeaderTerm>) -> Self {
        let sender = Arc::new(Sender::new(&term));
        Self {
            term,
            sender,
            next_number: 0,
            repeat_at: Instant::now(),
            lanes: Lanes::new(LIMITS.waiting),
            outbox: Outbox::new(LIMITS),
            deliveries: JoinSet::new(),
            retries: Vec::new(),
            pauses: BTreeMap::new(),
            finished_notices: Vec::new(),
            finished_lanes: Vec::new(),
        }
    }

    /// Deletes the finished notifications from the tables, and then lets their lanes continue.
    async fn delete_finished_notices(&mut self) {
        if !self.finished_notices.is_empty() {
            let numbers = std::mem::take(&mut self.finished_notices);
            self.finished_notices = delete_notices(&self.term, numbers).await;
        }

        // A lane may send its next message only after the sent notifications have been deleted. So
        // after a leader change, at most one message per lane is sent twice.
        if self.finished_notices.is_empty() {
            for lane in self.finished_lanes.drain(..) {
                self.lanes.finish(lane);
            }
        }
    }

    /// Moves new notifications from the tables into their lanes. Also schedules the periodic
    /// message to each Alertmanager channel. After a restore from a backup, nothing is sent until
    /// the scheduler is started.
    fn fill_lanes(&mut self, now: Instant) {
        let is_repeat_due = now >= self.repeat_at;
        if is_repeat_due {
            self.repeat_at = now + REPEAT_INTERVAL;
        }

        let view = self.term.replica.view();
        let meta = state::read_counters_and_flags(&view).or_stop();
        if meta.restored_from.is_some() {
            return;
        }

        let new_notices = read_new_notices(&view, &meta, &mut self.next_number).or_stop();
        for (destination, number) in new_notices {
            if let Some(dropped) = self.lanes.push(destination, Some(number), now) {
                self.term.counters.notices_dropped.add(1);
                self.finished_notices.push(dropped);
            }
        }

        if is_repeat_due {
            // The repetition is a message without a notification, so it has no number.
            for destination in alertmanager_destinations(&view).or_stop() {
                self.lanes.push(destination, None, now);
            }
        }
    }

    /// Moves the batches to retry, and then the due batches of the lanes, into the outbox.
    fn fill_outbox(&mut self, now: Instant) {
        let due_batches = self.lanes.take_due(now);
        for batch in self.retries.drain(..).chain(due_batches) {
            if let Some(dropped) = self.outbox.push(batch.destination.route, batch) {
                self.term.counters.notices_dropped.add(dropped.numbers.len() as u64);
                self.finished_lanes.push(dropped.destination.lane);
                self.finished_notices.extend(dropped.numbers);
            }
        }
    }

    /// Starts a delivery task for each due batch, as far as the limits of the outbox allow.
    fn start_deliveries(&mut self, now: Instant) {
        self.pauses.retain(|_, end| *end + PROBLEMS_HEAD_START > now);

        let is_due = |batch: &Batch| due_at(batch, &self.pauses, now) <= now;
        while let Some((mut batch, permits)) = self.outbox.take(is_due) {
            let shared = self.term.shared.clone();
            let sender = self.sender.clone();
            self.deliveries.spawn(async move {
                let delivery = deliver(&shared, &sender, &mut batch).await;
                drop(permits);
                (batch, delivery)
            });
        }
    }

    /// Waits until a notification is stored, a delivery ends, or a message is due. Records the
    /// results of the deliveries that have ended meanwhile.
    async fn wait_for_work(&mut self, now: Instant) {
        let wake_at = self.next_due(now);
        let has_notices_to_delete = !self.finished_notices.is_empty();
        tokio::select! {
            () = self.term.notify.notified() => {}
            Some(result) = self.deliveries.join_next() => self.record_delivery(result),
            () = sleep_until(wake_at) => {}
            // Wake up to delete the sent notifications, even if no other event occurs.
            () = sleep(RETRY_DELAY), if has_notices_to_delete => {}
        }

        // Collect all finished deliveries, so that one proposal deletes their notifications.
        while let Some(result) = self.deliveries.try_join_next() {
            self.record_delivery(result);
        }
    }

    /// Returns the earliest time at which a batch, a lane or the message to Alertmanager is due.
    fn next_due(&self, now: Instant) -> Instant {
        self.outbox
            .sendable()
            .map(|batch| due_at(batch, &self.pauses, now))
            .chain(self.lanes.next_due())
            .fold(self.repeat_at, Instant::min)
    }

    /// Marks the batch of an ended delivery task for deletion, or for another attempt.
    fn record_delivery(&mut self, result: Result<(Batch, Delivery), JoinError>) {
        match result {
            Ok((batch, Delivery::Finished)) => {
                self.finished_lanes.push(batch.destination.lane);
                self.finished_notices.extend(batch.numbers);
            }
            Ok((batch, Delivery::Retry)) => {
                if batch.pauses_receiver {
                    self.pauses.insert(batch.destination.to.to_string(), batch.not_before);
                }
                self.retries.push(batch);
            }
            // The delivery task panicked, which is a bug. The other lanes continue, and the next
            // leader sends this message again.
            Err(error) => tracing::error!(%error, "notification task failed"),
        }
    }
}

/// Returns when a batch may be sent, which is after its own retry delay and after any pause of its
/// receiver.
fn due_at(batch: &Batch, pauses: &BTreeMap<String, Instant>, now: Instant) -> Instant {
    let allowed_at = match pauses.get(&batch.destination.to.to_string()) {
        Some(end) if batch.destination.is_end => *end + PROBLEMS_HEAD_START,
        Some(end) => *end,
        None => now,
    };
    batch.not_before.max(allowed_at)
}

/// Returns the destination and number of each notification from `next` onwards, and advances
/// `next`.
fn read_new_notices(
    view: &impl View,
    meta: &SchedulerMetadata,
    next: &mut u64,
) -> Result<Vec<(Destination, u64)>, StorageFault> {
    let mut notices = Vec::new();
    while *next < meta.notice_tail {
        let (from, to) = keys::Notice::starting_at(meta.notice_head.max(*next));
        // End the loop if this page is empty.
        *next = meta.notice_tail;

        for (key, value) in view.scan(Table::Notices, &from, &to, NOTICES_PER_PAGE)? {
            let notice: Notification = decode_record(Table::Notices, &key, &value)?;
            let number = keys::Notice::parts(&key)?;

            let ended_task = match notice.event {
                Event::End { .. } => notice.report.task,
                Event::Problem { .. } => None,
            };
            let destination = find_destination(view, notice.to, notice.namespace, ended_task)?;
            notices.push((destination, number));
            *next = number + 1;
        }
    }
    Ok(notices)
}

/// Returns the destination of each Alertmanager channel.
fn alertmanager_destinations(view: &impl View) -> Result<Vec<Destination>, StorageFault> {
    let mut destinations = Vec::new();
    for channel in Channel::read_all(view)? {
        if channel.format == Format::Alertmanager {
            let to = NotifyTarget::Channel(channel.name);
            destinations.push(find_destination(view, to, String::new(), None)?);
        }
    }
    Ok(destinations)
}

/// Chooses the lane and the route for a notification. Notifications in the same lane stay in order
/// and can share a message. `ended_task` is set if the notification reports the end of a run.
fn find_destination(
    view: &impl View,
    to: NotifyTarget,
    namespace: String,
    ended_task: Option<TaskId>,
) -> Result<Destination, StorageFault> {
    let receiver = match &to {
        NotifyTarget::Channel(name) => {
            Channel::read(view, name)?.map(|channel| (channel.format, channel.destination))
        }
        NotifyTarget::Address(address) => Endpoint::parse_own(address)
            .ok()
            .map(|endpoint| (endpoint.format, endpoint.destination())),
    };
    let (format, origin) = receiver.unwrap_or((Format::Webhook, String::new()));

    // Notifications with the same receiver and scope share a lane.
    let is_alarm = namespace.is_empty();
    let (scope, quota_namespace) = if let Some(task) = ended_task {
        (format!("task {task}"), namespace.as_str())
    } else if format == Format::Alertmanager {
        // Alertmanager has a single lane, because each message to it lists all open problems.
        ("all".to_owned(), "")
    } else if to.channel().is_some() && !is_alarm && format != Format::PagerDuty {
        // A message to a channel can combine problems from several namespaces, so it is not charged
        // to any namespace's quota.
        ("all".to_owned(), ADDRESS_NAMESPACE)
    } else {
        (format!("namespace {namespace}"), namespace.as_str())
    };

    Ok(Destination {
        lane: QuotaKey::from_name(&format!("{to} {scope}")),
        route: Route::new(quota_namespace, &origin),
        gathers: !is_alarm,
        is_end: ended_task.is_some(),
        is_split: false,
        items_max: if ended_task.is_some() { 1 } else { formats::items_max(format) },
        to,
        namespace,
    })
}

/// Makes one attempt to send a batch. If another attempt is needed, prepares the batch for it.
async fn deliver(shared: &Arc<SharedNodeState>, sender: &Sender, batch: &mut Batch) -> Delivery {
    let node = shared.clone();
    let destination = batch.destination.clone();
    let numbers = batch.numbers.clone();
    let composed = offload(move || compose(&node, &destination, &numbers)).await;
    // The batch is finished if there is nothing to send. If `compose` has panicked, the batch is
    // given up, and the call of `offload` above has logged the panic.
    let Ok(Some((composed, newest_at))) = composed else {
        return Delivery::Finished;
    };

    let can_split =
        composed.as_ref().is_ok_and(|(_, messages)| messages.iter().any(mixes_namespaces));
    let outcome = send_composed(sender, &batch.destination, composed).await;
    batch.tries += 1;

    let count = batch.numbers.len() as u64;
    let tries = batch.tries;
    let receiver = describe_receiver(&batch.destination.to);
    let is_recent = || shared.clock.now().millis_since(newest_at) < NOTICE_AGE_MS_MAX;
    let (delivery, failure) = match outcome {
        SendOutcome::Taken(_) => {
            shared.counters.notices_sent.add(count);
            (Delivery::Finished, None)
        }
        // Retry with a separate message per namespace. One namespace's content may have made the
        // message too large or triggered a filter, and other namespaces must not lose their
        // notifications because of that.
        SendOutcome::Refused(_) if can_split => {
            batch.destination.is_split = true;
            return Delivery::Retry;
        }
        SendOutcome::Later(answer) if is_recent() => {
            tracing::info!(receiver, tries, problem = %answer, "notification failed, will retry");
            let delay = schedule_retry(batch, answer.retry_after);
            // A short outage opens no problem about the receiver.
            if delay < retry_delay(TRIES_UNTIL_PROBLEM) {
                return Delivery::Retry;
            }
            (Delivery::Retry, Some(answer))
        }
        SendOutcome::Later(answer) | SendOutcome::Refused(answer) => {
            shared.counters.notices_failed.add(count);
            tracing::warn!(receiver, tries, problem = %answer, "notification given up");
            (Delivery::Finished, Some(answer))
        }
    };

    let destination = &batch.destination;
    let calm_ms = if destination.is_end { CALM_MS } else { NO_CALM_MS };
    record_receiver(shared, &destination.namespace, &destination.to, failure, calm_ms).await;
    delivery
}

/// Whether a message has notifications from more than one namespace.
fn mixes_namespaces(message: &Message) -> bool {
    message.items.windows(2).any(|pair| pair[0].notice.namespace != pair[1].notice.namespace)
}

/// Sends the messages of a batch. If they could not be composed, returns the reason as a failure.
async fn send_composed(
    sender: &Sender,
    destination: &Destination,
    composed: Composed,
) -> SendOutcome {
    let is_channel = destination.to.channel().is_some();
    match composed {
        Ok((endpoint, messages)) => {
            // Use an empty namespace for a channel, because channels belong to the whole cluster.
            let namespace = if is_channel { "" } else { destination.namespace.as_str() };
            on_behalf_of(namespace, sender.send_all(&endpoint, &messages)).await
        }
        // Retry later, because a new leader may not yet have the cluster key that decrypts the
        // channel's URL.
        Err(error) if is_channel => SendOutcome::Later(Answer::new(error)),
        Err(error) => SendOutcome::Refused(Answer::new(error)),
    }
}

/// Sets the time of a batch's next attempt, and returns the delay until then. `retry_after` is the
/// delay that the receiver has requested.
fn schedule_retry(batch: &mut Batch, retry_after: Option<Duration>) -> Duration {
    let requested_delay = retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
    let delay = retry_delay(batch.tries).max(requested_delay);

    batch.not_before = Instant::now() + delay;
    batch.pauses_receiver = retry_after.is_some();
    delay
}

/// An endpoint and the messages to send to it, or the reason why nothing can be sent.
type Composed = Result<(Endpoint, Vec<Message>), String>;

/// Reads the notifications with the given numbers and builds their messages. Also returns the time
/// of the newest notification. Returns `None` if there is nothing to send.
fn compose(
    shared: &SharedNodeState,
    destination: &Destination,
    numbers: &[u64],
) -> Option<(Composed, Timestamp)> {
    let view = shared.replica.view();
    let now = shared.clock.now();
    let format = match destination.to.channel() {
        // If the channel was deleted, send nothing.
        Some(name) => Channel::read(&view, name).or_stop()?.format,
        None => Format::Webhook,
    };

    let mut notices = read_notices(&view, numbers.iter().copied());
    for notice in &mut notices {
        refresh_failed_calls(&view, notice);
    }
    let newest_at = notices.last().map_or(now, |notice| notice.at);

    let is_run_end = |notice: &Notification| matches!(notice.event, Event::End { .. });
    if format.tracks_incidents() && notices.iter().any(is_run_end) {
        let error = "its format takes only problems, but a task sends it the end of each run";
        return Some((Err(error.to_owned()), newest_at));
    }

    if format == Format::Alertmanager {
        notices = read_alert_state(&view, &destination.to, notices, now).or_stop();
    }
    if notices.is_empty() {
        return None;
    }

    Some((build_messages(shared, &view, destination, notices), newest_at))
}

/// Reads the notifications with the given numbers, and skips those that no longer exist.
fn read_notices(view: &impl View, numbers: impl Iterator<Item = u64>) -> Vec<Notification> {
    numbers.filter_map(|number| read_record(view, &Key::Notice(number)).or_stop()).collect()
}

/// Gives a notification about failed calls the current report of its problem. The notification was
/// stored at the first failure, and thousands may have followed since.
fn refresh_failed_calls(view: &impl View, notice: &mut Notification) {
    let is_about_failed_calls = matches!(notice.report.incident, Incident::CallsFailed { .. });
    if !is_about_failed_calls || notice.report.is_rerouted {
        return;
    }

    if let Event::Problem { id, .. } = &notice.event
        && let Some(problem) = Problem::read(view, id).or_stop()
    {
        notice.report = problem.report;
    }
}

/// Looks up the endpoint of a destination, and divides the notifications into messages for it.
fn build_messages(
    shared: &SharedNodeState,
    view: &impl View,
    destination: &Destination,
    mut notices: Vec<Notification>,
) -> Composed {
    let endpoint = Endpoint::resolve(shared, view, &destination.namespace, &destination.to)?;

    // A split destination has one group for each namespace. Any other has a single group.
    if destination.is_split {
        notices.sort_by(|a, b| a.namespace.cmp(&b.namespace));
    }
    let groups = notices.chunk_by(|a, b| !destination.is_split || a.namespace == b.namespace);

    let items_max = formats::items_max(endpoint.format);
    let messages = groups
        .flat_map(|group| group.chunks(items_max))
        .map(|chunk| Message::new(shared, view, chunk.to_vec()))
        .collect();
    Ok((endpoint, messages))
}

/// Returns up-to-date notifications for the problems in `notices` and for all open problems that
/// are reported to the receiver `to`. Alertmanager must not get an outdated state, because it could
/// then fire an alert that is already over, or wrongly resolve a newer alert.
fn read_alert_state(
    view: &impl View,
    to: &NotifyTarget,
    notices: Vec<Notification>,
    now: Timestamp,
) -> Result<Vec<Notification>, StorageFault> {
    let mut alerts = BTreeMap::new();
    let mut open_problems = Vec::new();

    // Start with each of the given problems as closed.
    for mut notice in notices {
        if let Event::Problem { id, stage, .. } = &mut notice.event {
            *stage = Stage::Closed;
            open_problems.extend(Problem::read(view, id)?);
            alerts.insert(id.clone(), notice);
        }
    }

    for kind in ProblemKind::ALL {
        add_problems_to_repeat(view, kind, &mut open_problems)?;
    }

    // An open problem replaces its closed alert.
    for problem in open_problems {
        if problem.receivers.contains(to) {
            let notice = Notification::for_problem(to, &problem, Stage::Opened, now);
            alerts.insert(problem.id, notice);
        }
    }

    Ok(alerts.into_values().collect())
}

/// Adds up to [`REPEATED_PER_KIND_MAX`] open problems of one kind, one namespace at a time.
fn add_problems_to_repeat(
    view: &impl View,
    kind: ProblemKind,
    problems: &mut Vec<Problem>,
) -> Result<(), StorageFault> {
    let (mut from, end) = keys::Problem::with(kind as u8).all();
    let mut remaining = REPEATED_PER_KIND_MAX;
    while remaining > 0 {
        // Find the next namespace that has a problem of this kind.
        let Some(first) = Problem::scan(view, (from, end.clone()), 1)?.pop() else {
            break;
        };
        let (namespace_start, namespace_end) =
            keys::Problem::with(kind as u8).with(&first.id.namespace).all();
        from = namespace_end.clone();

        let share = Problem::scan(view, (namespace_start, namespace_end), remaining.div_ceil(2))?;
        remaining -= share.len();
        problems.extend(share);
    }
    Ok(())
}

/// Names a receiver without revealing the secret parts of its address.
fn describe_receiver(to: &NotifyTarget) -> String {
    match to {
        NotifyTarget::Channel(name) => format!("Channel {name}"),
        NotifyTarget::Address(address) => match Endpoint::parse_own(address) {
            Ok(endpoint) => endpoint.destination(),
            Err(_) => "An address".to_owned(),
        },
    }
}

/// Records whether a notification was delivered. A failed delivery opens a problem for the
/// receiver. A successful delivery closes that problem if the last failure was at least `calm_ms`
/// ago. If the Raft proposal fails, it is not retried, because the next delivery records a new
/// result.
pub(super) async fn record_receiver(
    shared: &SharedNodeState,
    namespace: &str,
    to: &NotifyTarget,
    failure: Option<Answer>,
    calm_ms: i64,
) {
    let id = ProblemId::for_receiver(namespace, to);
    let problem = Problem::read(&shared.replica.view(), &id).or_stop();
    let report_age_ms =
        problem.map(|problem| shared.clock.now().millis_since(problem.reported_at).abs());

    let mut open = Vec::new();
    let mut close = Vec::new();
    match (failure, report_age_ms) {
        (None, Some(age_ms)) if age_ms >= calm_ms => close.push(id),
        (None, _) => return,
        (Some(_), Some(age_ms)) if age_ms < PROBLEM_UPDATE_INTERVAL_MS => return,
        (Some(failure), _) => open.push((id, report_failed_delivery(to, &failure))),
    }

    let command = Command::Problems { open, close, review: Vec::new() };
    if let Err(error) = propose_one(shared, command).await {
        tracing::info!(%error, "state of a receiver not recorded");
    }
}

/// Returns the report about a receiver that does not accept notifications.
fn report_failed_delivery(to: &NotifyTarget, failure: &Answer) -> Report {
    let message = format!("does not accept notifications: {}", failure.status);
    let advice = "check its address and format, and whether the nodes can reach it; or stop using \
                  it, and dismiss this problem";
    let report = Report { name: Some(describe_receiver(to)), ..Report::observed(message, advice) };

    // Store the response body as output rather than in `message`, because `message` also appears in
    // channel lists and warnings, which callers with fewer rights can read.
    report.with_output(failure.body.as_bytes())
}

/// Notifies a channel of a problem. This node sends the message directly, and does not store or
/// retry it. Returns the receiver's response, as `Ok` if the message was accepted and as `Err`
/// otherwise.
pub(crate) async fn send_directly(
    shared: &SharedNodeState,
    channel: &str,
    problem: &Problem,
    stage: Stage,
) -> Result<String, Answer> {
    match send_once(shared, &NotifyTarget::Channel(channel.to_owned()), problem, stage).await {
        SendOutcome::Taken(answer) => Ok(answer.to_string()),
        SendOutcome::Later(answer) | SendOutcome::Refused(answer) => Err(answer),
    }
}

/// Makes one attempt to notify a receiver of a problem, without storing anything.
pub(super) async fn send_once(
    shared: &SharedNodeState,
    to: &NotifyTarget,
    problem: &Problem,
    stage: Stage,
) -> SendOutcome {
    // Channels belong to the whole cluster.
    let namespace = if to.channel().is_some() { "" } else { problem.id.namespace.as_str() };

    let (endpoint, message) = {
        let view = shared.replica.view();
        let endpoint = match Endpoint::resolve(shared, &view, namespace, to) {
            Ok(endpoint) => endpoint,
            Err(error) => return SendOutcome::Refused(Answer::new(error)),
        };
        let notice = Notification::for_problem(to, problem, stage, problem.since);
        (endpoint, Message::new(shared, &view, vec![notice]))
    };

    on_behalf_of(namespace, Sender::new(shared).send_all(&endpoint, &[message])).await
}

/// Returns a future that resolves the incidents of a PagerDuty channel, with one attempt. Call this
/// function before the channel is deleted, while its address is known, and run the future
/// afterwards. Alertmanager needs no such step, because its alerts expire.
pub(crate) fn prepare_resolving(
    shared: &SharedNodeState,
    channel: &str,
) -> Option<impl Future<Output = ()> + use<>> {
    let view = shared.replica.view();
    let to = NotifyTarget::Channel(channel.to_owned());
    let endpoint = Endpoint::resolve(shared, &view, "", &to).ok()?;
    if endpoint.format != Format::PagerDuty {
        return None;
    }

    // Include the newest waiting notifications: a problem may have closed, or moved to another
    // channel, just before.
    let meta = state::read_counters_and_flags(&view).or_stop();
    let numbers = (meta.notice_head..meta.notice_tail).rev().take(NOTICES_PER_PAGE);
    let mut waiting = read_notices(&view, numbers);
    waiting.retain(|notice| notice.to == to);

    let sender = Sender::new(shared);
    let mut messages = Vec::new();
    for mut notice in read_alert_state(&view, &to, waiting, shared.clock.now()).or_stop() {
        if let Event::Problem { stage, .. } = &mut notice.event {
            *stage = Stage::Closed;
        }
        messages.push(Message::new(shared, &view, vec![notice]));
    }

    // A cluster that was restored from a backup sends nothing until its scheduler is started.
    if meta.restored_from.is_some() {
        return None;
    }
    Some(async move {
        let outcome = sender.send_all(&endpoint, &messages).await;
        if let SendOutcome::Later(answer) | SendOutcome::Refused(answer) = outcome {
            tracing::warn!(%to, problem = %answer, "incidents not resolved");
        }
    })
}

/// Sends a test message to a channel. Returns the receiver's response, as `Ok` if the message was
/// accepted and as `Err` otherwise.
pub(crate) async fn send_test(
    shared: &SharedNodeState,
    channel: &Channel,
    by: &str,
) -> Result<String, Answer> {
    let name = &channel.name;
    let text = format!("{by} is testing this channel. Nothing is wrong.");
    let report = Report::observed(text, "");
    let id = ProblemId::new(ProblemKind::Cluster, "", "test");
    let problem = Problem::new(id, report, shared.clock.now());

    let answer = send_directly(shared, name, &problem, Stage::Opened).await?;
    // Close the test alert only for PagerDuty. In Alertmanager the alert expires by itself, and
    // resolving it immediately would keep Alertmanager from forwarding it.
    if channel.format == Format::PagerDuty {
        send_directly(shared, name, &problem, Stage::Closed).await?;
    }

    // The channel works, so close any problem about it at once.
    let to = NotifyTarget::Channel(name.clone());
    let no_namespace = "";
    let no_failure = None;
    record_receiver(shared, no_namespace, &to, no_failure, NO_CALM_MS).await;
    Ok(answer)
}

/// Deletes the notifications with the given numbers. Returns the numbers of any notifications that
/// remain because the proposal failed or the limit per round was reached.
async fn delete_notices(term: &LeaderTerm, mut numbers: Vec<u64>) -> Vec<u64> {
    let rest = numbers.split_off(numbers.len().min(DELETED_PER_ROUND_MAX));
    let delete = |part: &[u64]| Command::NoticesDone { numbers: part.to_vec() };
    let commands = numbers.chunks(ITEMS_PER_COMMAND_MAX).map(delete).collect();

    let is_deleted = term.try_propose(commands, "notifications not deleted, retrying").await;
    if is_deleted { rest } else { [numbers, rest].concat() }
}

/// Returns the delay before the next attempt, after `tries` failed attempts.
fn retry_delay(tries: u32) -> Duration {
    let factor = 3u32.saturating_pow(tries.saturating_sub(1));
    FIRST_RETRY_DELAY.saturating_mul(factor).min(RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use sched_core::tables::codec::{Kind, encode};
    use sched_core::tables::{Change, MemTables};

    use super::*;

    #[test]
    fn many_problems_of_one_namespace_do_not_let_the_alerts_of_another_expire() {
        let to = NotifyTarget::Channel("ops".to_owned());
        let put = |(number, namespace): (usize, &str)| {
            let id = ProblemId::new(ProblemKind::ALL[0], namespace, number.to_string());
            let mut problem = Problem::new(id, Report::observed("", ""), Timestamp::EPOCH);
            problem.receivers.extend((namespace == "shop").then(|| to.clone()));
            Change::Put {
                table: problem.id.key().table(),
                key: problem.id.key().encode(),
                value: encode(Kind::Problem, &problem),
            }
        };
        let namespaces = std::iter::repeat_n("blog", REPEATED_PER_KIND_MAX).chain(["shop"]);
        let mut tables = MemTables::new();
        tables.write(namespaces.enumerate().map(put).collect::<Vec<_>>());
        let repeated = read_alert_state(&tables, &to, Vec::new(), Timestamp::EPOCH).unwrap();
        assert_eq!(repeated.len(), 1);
    }

    #[test]
    fn retry_delay_grows_up_to_two_minutes() {
        let pauses = [1, 2, 3, 5, 6, 100].map(|tries| retry_delay(tries).as_secs());
        assert_eq!(pauses, [1, 3, 9, 81, 120, 120]);
    }
}
