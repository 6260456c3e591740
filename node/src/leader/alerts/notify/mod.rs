//! Sends notifications to channels and addresses.
//!
//! `apply` stores each notification together with the change that causes it. This module runs on
//! the leader. It batches notifications into messages ([`lanes`]), sends the messages in a fair
//! order ([`Outbox`]), and deletes a notification once the receiver has accepted it. A leader
//! change therefore loses no notification. If a response is lost, the message is sent again.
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
use sched_core::tables::{Key, Table, View, decode_record, keys, read_record};
use sched_core::task::NotifyTarget;
use sched_core::{StorageFault, TaskId, Timestamp};
use sched_worker::executors::on_behalf_of;
pub(crate) use sender::{Answer, check_relay, is_temporary};
use sender::{SendOutcome, Sender};
use tokio::task::JoinSet;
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
    let sender = Arc::new(Sender::new(&term));
    let mut lanes = Lanes::new(LIMITS.waiting);
    let mut outbox = Outbox::new(LIMITS);
    let mut in_flight = JoinSet::new();
    let mut next = 0;
    let mut repeat_at = Instant::now();
    let mut done = Vec::new();
    let mut finished = Vec::new();
    let mut again = Vec::new();
    // For each receiver that sent `Retry-After`, the time at which its pause ends.
    let mut pauses = BTreeMap::<String, Instant>::new();
    loop {
        if !done.is_empty() {
            done = delete_notices(&term, done).await;
        }
        // A lane (an ordered notification queue) may send its next message only after the sent
        // notifications have been deleted. So after a leader change, at most one message per lane
        // is sent twice.
        if done.is_empty() {
            finished.drain(..).for_each(|lane| lanes.finish(lane));
        }
        let now = Instant::now();
        let deleted_later = done.len();
        for (destination, number) in
            read_work(&term.replica.view(), &mut next, now >= repeat_at).or_stop()
        {
            done.extend(lanes.push(destination, number, now));
        }
        if now >= repeat_at {
            repeat_at = now + REPEAT_INTERVAL;
        }
        for dropped in again
            .drain(..)
            .chain(lanes.take_due(now))
            .filter_map(|batch: Batch| outbox.push(batch.destination.route, batch))
        {
            finished.push(dropped.destination.lane);
            done.extend(dropped.numbers);
        }
        term.counters.notices_dropped.add((done.len() - deleted_later) as u64);
        pauses.retain(|_, end| *end + PROBLEMS_HEAD_START > now);
        let due_at = |batch: &Batch| {
            let allowed_at = match pauses.get(&batch.destination.to.to_string()) {
                Some(end) if batch.destination.is_end => *end + PROBLEMS_HEAD_START,
                Some(end) => *end,
                None => now,
            };
            batch.not_before.max(allowed_at)
        };
        while let Some((mut batch, permits)) = outbox.take(|batch| due_at(batch) <= now) {
            let shared = term.shared.clone();
            let sender = sender.clone();
            in_flight.spawn(async move {
                let is_done = deliver(&shared, &sender, &mut batch).await;
                drop(permits);
                (batch, is_done)
            });
        }
        let due =
            outbox.sendable().map(due_at).chain(lanes.next_due()).fold(repeat_at, Instant::min);
        let mut ended = None;
        tokio::select! {
            () = term.notify.notified() => {}
            Some(first) = in_flight.join_next() => ended = Some(first),
            () = sleep_until(due) => {}
            // Wake up to delete the sent notifications, even if no other event occurs.
            () = sleep(RETRY_DELAY), if !done.is_empty() => {}
        }
        // Collect all finished deliveries, so that one proposal deletes their notifications.
        for ended in ended.into_iter().chain(std::iter::from_fn(|| in_flight.try_join_next())) {
            match ended {
                Ok((batch, true)) => {
                    finished.push(batch.destination.lane);
                    done.extend(batch.numbers);
                }
                Ok((batch, false)) => {
                    pauses.extend(
                        batch
                            .pauses_receiver
                            .then(|| (batch.destination.to.to_string(), batch.not_before)),
                    );
                    again.push(batch);
                }
                // The delivery task panicked, which is a bug. The other lanes continue, and the
                // next leader sends this message again.
                Err(e) => tracing::error!(error = %e, "notification task failed"),
            }
        }
    }
}

/// Returns the destination and number of each notification from `next` onwards, and advances
/// `next`. If `repeats` is set, the result also has one entry for each Alertmanager channel. Such
/// an entry has no number, and causes the open problems to be sent again. After a restore from a
/// backup, the result is empty until the scheduler is started.
fn read_work(
    view: &impl View,
    next: &mut u64,
    repeats: bool,
) -> Result<Vec<(Destination, Option<u64>)>, StorageFault> {
    let meta = state::read_counters_and_flags(view)?;
    let mut work = Vec::new();
    if meta.restored_from.is_some() {
        return Ok(work);
    }
    while *next < meta.notice_tail {
        let (from, to) = keys::Notice::starting_at(meta.notice_head.max(*next));
        *next = meta.notice_tail;
        for (key, value) in view.scan(Table::Notices, &from, &to, NOTICES_PER_PAGE)? {
            let notice: Notification = decode_record(Table::Notices, &key, &value)?;
            let number = keys::Notice::parts(&key)?;
            let ended_task =
                notice.report.task.filter(|_| matches!(notice.event, Event::End { .. }));
            work.push((
                find_destination(view, notice.to, notice.namespace, ended_task)?,
                Some(number),
            ));
            *next = number + 1;
        }
    }
    if repeats {
        for channel in Channel::read_all(view)?
            .into_iter()
            .filter(|channel| channel.format == Format::Alertmanager)
        {
            work.push((
                find_destination(view, NotifyTarget::Channel(channel.name), String::new(), None)?,
                None,
            ));
        }
    }
    Ok(work)
}

/// Chooses the lane and the route for a notification. Notifications in the same lane stay in order
/// and can share a message. `ended_task` is set if the notification reports the end of a run.
fn find_destination(
    view: &impl View,
    to: NotifyTarget,
    namespace: String,
    ended_task: Option<TaskId>,
) -> Result<Destination, StorageFault> {
    let found = match &to {
        NotifyTarget::Channel(name) => {
            Channel::read(view, name)?.map(|channel| (channel.format, channel.destination))
        }
        NotifyTarget::Address(address) => {
            Endpoint::parse_own(address).ok().map(|to| (to.format, to.destination()))
        }
    };
    let (format, origin) = found.unwrap_or((Format::Webhook, String::new()));
    let is_alarm = namespace.is_empty();
    let (scope, sender) = match (ended_task, format) {
        (Some(task), _) => (format!("task {task}"), namespace.as_str()),
        // Alertmanager has a single lane, because each message to it lists all open problems.
        (_, Format::Alertmanager) => ("all".to_owned(), ""),
        // A message to a channel can combine problems from several namespaces, so it is not charged
        // to any namespace's quota.
        _ if to.channel().is_some() && !is_alarm && format != Format::PagerDuty => {
            ("all".to_owned(), ADDRESS_NAMESPACE)
        }
        _ => (format!("namespace {namespace}"), namespace.as_str()),
    };
    Ok(Destination {
        lane: QuotaKey::from_name(&format!("{to} {scope}")),
        route: Route::new(sender, &origin),
        gathers: !is_alarm,
        is_end: ended_task.is_some(),
        is_split: false,
        items_max: if ended_task.is_some() { 1 } else { formats::items_max(format) },
        to,
        namespace,
    })
}

/// Makes one attempt to send a batch. Returns `true` if the batch was delivered or abandoned.
/// Otherwise it prepares the batch for the next attempt and returns `false`.
async fn deliver(shared: &Arc<SharedNodeState>, sender: &Sender, batch: &mut Batch) -> bool {
    let node = shared.clone();
    let destination = batch.destination.clone();
    let numbers = batch.numbers.clone();
    let composed = offload(move || compose(&node, &destination, &numbers)).await;
    // The batch is done if there is nothing to send, or if `compose` panicked. `offload` has
    // already logged the panic.
    let Ok(Some((composed, newest))) = composed else {
        return true;
    };
    let is_shared = |message: &Message| {
        message.items.windows(2).any(|pair| pair[0].notice.namespace != pair[1].notice.namespace)
    };
    let has_shared = composed.as_ref().is_ok_and(|(_, messages)| messages.iter().any(is_shared));
    let outcome = match composed {
        Ok((endpoint, messages)) => {
            // If the receiver is a channel, use an empty namespace, because channels belong to the
            // whole cluster.
            let namespace =
                batch.destination.to.channel().map_or(batch.destination.namespace.as_str(), |_| "");
            on_behalf_of(namespace, sender.send_all(&endpoint, &messages)).await
        }
        // Retry later, because a new leader may not yet have the cluster key that decrypts the
        // channel's URL.
        Err(problem) if batch.destination.to.channel().is_some() => {
            SendOutcome::Later(Answer::new(problem))
        }
        Err(problem) => SendOutcome::Refused(Answer::new(problem)),
    };
    batch.tries += 1;
    let count = batch.numbers.len() as u64;
    let tries = batch.tries;
    let receiver = describe_receiver(&batch.destination.to);
    let (is_done, failure) = match outcome {
        SendOutcome::Taken(_) => {
            shared.counters.notices_sent.add(count);
            (true, None)
        }
        // Retry with a separate message per namespace. One namespace's content may have made the
        // message too large or triggered a filter, and other namespaces must not lose their
        // notifications because of that.
        SendOutcome::Refused(_) if has_shared => {
            batch.destination.is_split = true;
            return false;
        }
        SendOutcome::Later(problem)
            if shared.clock.now().millis_since(newest) < NOTICE_AGE_MS_MAX =>
        {
            tracing::info!(receiver, tries, %problem, "notification failed, will retry");
            let delay = retry_delay(tries)
                .max(problem.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX));
            batch.not_before = Instant::now() + delay;
            batch.pauses_receiver = problem.retry_after.is_some();
            if delay < retry_delay(TRIES_UNTIL_PROBLEM) {
                return false;
            }
            (false, Some(problem))
        }
        SendOutcome::Later(problem) | SendOutcome::Refused(problem) => {
            shared.counters.notices_failed.add(count);
            tracing::warn!(receiver, tries, %problem, "notification given up");
            (true, Some(problem))
        }
    };
    let calm_ms = if batch.destination.is_end { CALM_MS } else { 0 };
    record_receiver(
        shared,
        (&batch.destination.namespace, &batch.destination.to),
        failure,
        calm_ms,
    )
    .await;
    is_done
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
    let read = |number: &u64| read_record(&view, &Key::Notice(*number)).or_stop();
    let mut notices: Vec<Notification> = numbers.iter().filter_map(read).collect();
    for notice in &mut notices {
        // The notification was stored at the first failure, and thousands may have followed since.
        if let (Event::Problem { id, .. }, Incident::CallsFailed { .. }) =
            (&notice.event, &notice.report.incident)
            && !notice.report.is_rerouted
            && let Some(problem) = Problem::read(&view, id).or_stop()
        {
            notice.report = problem.report;
        }
    }
    let newest = notices.last().map_or(now, |notice| notice.at);
    if format.tracks_incidents()
        && notices.iter().any(|notice| matches!(notice.event, Event::End { .. }))
    {
        return Some((
            Err("its format takes only problems, but a task sends it the end of each run"
                .to_owned()),
            newest,
        ));
    }
    if format == Format::Alertmanager {
        notices = read_alert_state(&view, &destination.to, notices, now).or_stop();
    }
    notices.first()?;
    if destination.is_split {
        notices.sort_by(|one, other| one.namespace.cmp(&other.namespace));
    }
    let composed =
        Endpoint::resolve(shared, &view, &destination.namespace, &destination.to).map(|endpoint| {
            let groups = notices
                .chunk_by(|one, other| !destination.is_split || one.namespace == other.namespace);
            let items_max = formats::items_max(endpoint.format);
            let parts = groups.flat_map(|group| group.chunks(items_max));
            (endpoint, parts.map(|part| Message::new(shared, &view, part.to_vec())).collect())
        });
    Some((composed, newest))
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
    let mut open = Vec::new();
    for mut notice in notices {
        if let Event::Problem { id, stage, .. } = &mut notice.event {
            *stage = Stage::Closed;
            open.extend(Problem::read(view, id)?);
            alerts.insert(id.clone(), notice);
        }
    }
    for kind in ProblemKind::ALL {
        let (mut from, end) = keys::Problem::with(kind as u8).all();
        let mut left = REPEATED_PER_KIND_MAX;
        while left > 0
            && let Some(first) = Problem::scan(view, (from, end.clone()), 1)?.pop()
        {
            let range = keys::Problem::with(kind as u8).with(&first.id.namespace).all();
            from = range.1.clone();
            let of_namespace = Problem::scan(view, range, left.div_ceil(2))?;
            left -= of_namespace.len();
            open.extend(of_namespace);
        }
    }
    for problem in open.into_iter().filter(|problem| problem.receivers.contains(to)) {
        let notice = Notification::for_problem(to, &problem, Stage::Opened, now);
        alerts.insert(problem.id, notice);
    }
    Ok(alerts.into_values().collect())
}

fn describe_receiver(to: &NotifyTarget) -> String {
    match to {
        NotifyTarget::Channel(name) => format!("Channel {name}"),
        NotifyTarget::Address(address) => {
            Endpoint::parse_own(address).map_or("An address".to_owned(), |to| to.destination())
        }
    }
}

/// Records whether a notification was delivered. A failed delivery opens a problem for the
/// receiver. A successful delivery closes that problem if the last failure was at least `calm_ms`
/// ago. If the Raft proposal fails, it is not retried, because the next delivery records a new
/// result.
pub(super) async fn record_receiver(
    shared: &SharedNodeState,
    (namespace, to): (&str, &NotifyTarget),
    failure: Option<Answer>,
    calm_ms: i64,
) {
    let id = ProblemId::for_receiver(namespace, to);
    let known = Problem::read(&shared.replica.view(), &id).or_stop();
    let mut open = Vec::new();
    let mut close = Vec::new();
    let review = Vec::new();
    match (failure, known.map(|known| shared.clock.now().millis_since(known.reported_at).abs())) {
        (None, Some(age_ms)) if age_ms >= calm_ms => close.push(id),
        (None, _) => return,
        // Update an open problem at most once a minute, so that a receiver that rejects every
        // notification does not flood the Raft log.
        (Some(_), Some(..60_000)) => return,
        (Some(failure), _) => {
            let message = format!("does not accept notifications: {}", failure.status);
            let advice = "check its address and format, and whether the nodes can reach it; or \
                          stop using it, and dismiss this problem";
            let report =
                Report { name: Some(describe_receiver(to)), ..Report::observed(message, advice) };
            // Store the response body as output rather than in `message`, because `message` also
            // appears in channel lists and warnings, which callers with fewer rights can read.
            let report = report.with_output(failure.body.as_bytes());
            open.push((id, report));
        }
    }
    if let Err(e) = propose_one(shared, Command::Problems { open, close, review }).await {
        tracing::info!(error = %e, "state of a receiver not recorded");
    }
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
    let to = NotifyTarget::Channel(channel.to_owned());
    let (endpoint, message) = {
        let view = shared.replica.view();
        let notice = Notification::for_problem(&to, problem, stage, problem.since);
        (
            Endpoint::resolve(shared, &view, "", &to).map_err(Answer::new)?,
            Message::new(shared, &view, vec![notice]),
        )
    };
    match Sender::new(shared).send_all(&endpoint, &[message]).await {
        SendOutcome::Taken(answer) => Ok(answer.to_string()),
        SendOutcome::Later(answer) | SendOutcome::Refused(answer) => Err(answer),
    }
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
    let endpoint = Endpoint::resolve(shared, &view, "", &to)
        .ok()
        .filter(|found| found.format == Format::PagerDuty)?;
    // Include the newest waiting notifications: a problem may have closed, or moved to another
    // channel, just before.
    let meta = state::read_counters_and_flags(&view).or_stop();
    let numbers = (meta.notice_head..meta.notice_tail).rev().take(NOTICES_PER_PAGE);
    let mut waiting: Vec<Notification> =
        numbers.filter_map(|n| read_record(&view, &Key::Notice(n)).or_stop()).collect();
    waiting.retain(|notice| notice.to == to);
    let sender = Sender::new(shared);
    let mut messages = Vec::new();
    for mut notice in read_alert_state(&view, &to, waiting, shared.clock.now()).or_stop() {
        if let Event::Problem { stage, .. } = &mut notice.event {
            *stage = Stage::Closed;
        }
        messages.push(Message::new(shared, &view, vec![notice]));
    }
    meta.restored_from.is_none().then_some(async move {
        if let SendOutcome::Later(problem) | SendOutcome::Refused(problem) =
            sender.send_all(&endpoint, &messages).await
        {
            tracing::warn!(%to, %problem, "incidents not resolved");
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
    let problem =
        Problem::new(ProblemId::new(ProblemKind::Cluster, "", "test"), report, shared.clock.now());
    let answer = send_directly(shared, name, &problem, Stage::Opened).await?;
    // Close the test alert only for PagerDuty. In Alertmanager the alert expires by itself, and
    // resolving it immediately would keep Alertmanager from forwarding it.
    if channel.format == Format::PagerDuty {
        send_directly(shared, name, &problem, Stage::Closed).await?;
    }
    record_receiver(shared, ("", &NotifyTarget::Channel(name.clone())), None, 0).await;
    Ok(answer)
}

/// Deletes the notifications with the given numbers. Returns the numbers of any notifications that
/// remain because the proposal failed or the limit per round was reached.
async fn delete_notices(term: &LeaderTerm, mut numbers: Vec<u64>) -> Vec<u64> {
    let rest = numbers.split_off(numbers.len().min(DELETED_PER_ROUND_MAX));
    let delete = |part: &[u64]| Command::NoticesDone { numbers: part.to_vec() };
    let commands = numbers.chunks(ITEMS_PER_COMMAND_MAX).map(delete).collect();
    if term.try_propose(commands, "notifications not deleted, retrying").await {
        rest
    } else {
        [numbers, rest].concat()
    }
}

fn retry_delay(tries: u32) -> Duration {
    FIRST_RETRY_DELAY
        .saturating_mul(3u32.saturating_pow(tries.saturating_sub(1)))
        .min(RETRY_DELAY_MAX)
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
