//! Notifications about runs, and alarms, by webhook and mail.
//!
//! `apply` stores each notification together with the change that causes it. This duty sends them, and deletes those that were accepted. So none is
//! lost when the leader changes, and one whose answer was lost is sent again under the same key. A receiver that does not answer is asked less
//! and less often. After a day, or when it refuses, the notification is given up.

mod notice;
mod sender;
mod signature;

use super::outbox::{Outbox, OutboxLimits, Route};
use super::{LeaderTerm, RETRY_DELAY};
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;
use notice::{Notice, direct_alarm_notice, read_notice, read_notice_page};
use sched_core::StorageFault;
use sched_core::access::NamespaceRules;
use sched_core::command::{Command, CommandWithOrigin};
use sched_core::config::Config;
use sched_core::limits::{ITEMS_PER_COMMAND_MAX, NOTICE_AGE_MS_MAX};
use sched_core::notice::Alarm;
use sched_core::tables::View;
use sender::{SendOutcome, Sender};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Delay after the first attempt. Each further delay is three times as long, up to [`RETRY_DELAY_MAX`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest delay between two attempts.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// Those beyond `waiting` are dropped: their receivers have not answered for very long.
const LIMITS: OutboxLimits = OutboxLimits {
    waiting: 50_000,
    in_flight: 32,
    in_flight_per_host: 4,
};
/// Notifications deleted at once: more than a few log entries create.
const DELETED_PER_ROUND_MAX: usize = 32 * ITEMS_PER_COMMAND_MAX;

/// A notification that waits for its next attempt. Its content is in the tables.
struct PendingNotice {
    number: u64,
    route: Route,
    /// Failed attempts of this leader.
    tries: u32,
    /// Earliest time of the next attempt.
    not_before: Option<Instant>,
}

/// Sends notifications until the term ends.
pub(super) async fn run(shared: Arc<SharedNodeState>, term: Arc<LeaderTerm>) {
    let sender = Arc::new(Sender::new(&shared));
    let (mut queue, mut in_flight, mut done) = (Outbox::new(LIMITS), JoinSet::new(), Vec::new());
    let (mut next, mut arrived) = (0, Vec::new());
    loop {
        read_new_notices(&shared.replica.view(), &mut next, &mut arrived).or_stop();
        for dropped in arrived.drain(..).filter_map(|new| queue.push(new.route, new)) {
            let problem = "it was dropped, because too many of its namespace were waiting";
            *term.last_undelivered_notice() = Some((Instant::now(), problem.to_owned()));
            shared.counters.notices_dropped.add(1);
            done.push(dropped.number);
        }
        if !done.is_empty() {
            done = delete_notices(&shared, done).await;
        }
        let now = Instant::now();
        while let Some((waiting, places)) = queue.take(|waiting| waiting.not_before.is_none_or(|at| at <= now)) {
            let view = shared.replica.view();
            let Some(notice) = read_notice(&view, waiting.number).or_stop() else {
                continue;
            };
            let rules = rules_for_notice(&view, &notice).or_stop();
            let sender = sender.clone();
            let secrets = signature::load_signing_secrets(&shared, &view, &notice).or_stop();
            in_flight.spawn(async move {
                let sent = sender.send(&notice, &rules, secrets).await;
                drop(places);
                (waiting, notice, sent)
            });
        }
        let due = queue.sendable().filter_map(|waiting| waiting.not_before).min();
        let mut ended = None;
        tokio::select! {
            () = term.notify.notified() => {}
            Some(first) = in_flight.join_next() => ended = Some(first),
            () = sleep_until_due(due) => {}
            // What was sent must be deleted, even if nothing else happens.
            () = tokio::time::sleep(RETRY_DELAY), if !done.is_empty() => {}
        }
        // All that have ended share one deletion.
        for ended in ended
            .into_iter()
            .chain(std::iter::from_fn(|| in_flight.try_join_next()))
        {
            match ended {
                Ok((waiting, notice, sent)) => {
                    done.extend(handle_send_outcome(
                        (&shared, &term),
                        &mut arrived,
                        waiting,
                        &notice,
                        sent,
                    ));
                }
                // A bug. The other duties continue, and the next leader sends this notification again.
                Err(e) => tracing::error!(error = %e, "notification task failed"),
            }
        }
    }
}

/// Sends an alarm from this node, without the cluster. Returns whether all receivers got it.
pub(super) async fn send_alarm_directly(shared: &SharedNodeState, alarm: &Alarm, over: bool) -> bool {
    let receivers = Config::read(&shared.replica.view())
        .or_stop()
        .alarm_receivers()
        .to_vec();
    let (sender, rules) = (Sender::new(shared), NamespaceRules::default());
    let mut all = true;
    for to in receivers {
        let notice = direct_alarm_notice(to, alarm, over);
        let secrets = signature::load_signing_secrets(shared, &shared.replica.view(), &notice).or_stop();
        match sender.send(&notice, &rules, secrets).await {
            SendOutcome::Taken => shared.counters.notices_sent.add(1),
            SendOutcome::Later(problem) | SendOutcome::Refused(problem) => {
                tracing::warn!(key = notice.key, problem, "alarm not sent");
                all = false;
            }
        }
    }
    all
}

async fn sleep_until_due(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Reads the notifications from the number `next` on, and advances it. There are none before a restored cluster is started.
fn read_new_notices(view: &impl View, next: &mut u64, arrived: &mut Vec<PendingNotice>) -> Result<(), StorageFault> {
    let meta = state::read_counters_and_flags(view)?;
    while meta.restored_from.is_none() && *next < meta.notice_tail {
        let found = read_notice_page(view, meta.notice_head.max(*next))?;
        *next = found.last().map_or(meta.notice_tail, |(last, _)| last + 1);
        arrived.extend(found.into_iter().map(|(number, route)| PendingNotice {
            number,
            route,
            tries: 0,
            not_before: None,
        }));
    }
    Ok(())
}

/// Returns the rules that say where a notification may be sent. Alarms go to receivers that an operator of the whole cluster has named.
fn rules_for_notice(view: &impl View, notice: &Notice) -> Result<NamespaceRules, StorageFault> {
    if notice.namespace.is_empty() {
        return Ok(NamespaceRules::default());
    }
    NamespaceRules::read(view, &notice.namespace)
}

/// Deletes notifications. Returns those that must be deleted later.
async fn delete_notices(shared: &SharedNodeState, mut numbers: Vec<u64>) -> Vec<u64> {
    let rest = numbers.split_off(numbers.len().min(DELETED_PER_ROUND_MAX));
    let delete = |part: &[u64]| CommandWithOrigin::from_leader(Command::NoticesDone { numbers: part.to_vec() });
    let items: Vec<CommandWithOrigin> = numbers.chunks(ITEMS_PER_COMMAND_MAX).map(delete).collect();
    let results = shared.replica.propose_internal(items).await;
    match results.into_iter().find_map(Result::err) {
        None => rest,
        Some(e) => {
            tracing::info!(error = %e, "notifications not deleted, retrying");
            numbers.extend(rest);
            numbers
        }
    }
}

/// Updates the metrics, and queues a failed notification again. Returns its number if it is done.
fn handle_send_outcome(
    (shared, term): (&SharedNodeState, &LeaderTerm),
    arrived: &mut Vec<PendingNotice>,
    mut waiting: PendingNotice,
    notice: &Notice,
    sent: SendOutcome,
) -> Option<u64> {
    waiting.tries += 1;
    let (number, key, tries) = (waiting.number, &notice.key, waiting.tries);
    let is_old = shared.clock.now().millis_since(notice.at) >= NOTICE_AGE_MS_MAX;
    match sent {
        SendOutcome::Taken => shared.counters.notices_sent.add(1),
        SendOutcome::Later(problem) if !is_old => {
            tracing::info!(key, tries, problem, "notification failed, will retry");
            waiting.not_before = Some(Instant::now() + retry_delay(tries));
            arrived.push(waiting);
            return None;
        }
        SendOutcome::Later(problem) | SendOutcome::Refused(problem) => {
            shared.counters.notices_failed.add(1);
            tracing::warn!(key, tries, problem, "notification given up");
            // An alarm about a lost alarm would go the same way.
            if !notice.namespace.is_empty() {
                *term.last_undelivered_notice() = Some((Instant::now(), format!("{}: {problem}", notice.subject)));
            }
        }
    }
    Some(number)
}

fn retry_delay(tries: u32) -> Duration {
    FIRST_RETRY_DELAY
        .saturating_mul(3u32.saturating_pow(tries.saturating_sub(1)))
        .min(RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_grows_up_to_an_hour() {
        let pauses = [1, 2, 3, 8, 9, 100].map(|tries| retry_delay(tries).as_secs());
        assert_eq!(pauses, [1, 3, 9, 2187, 3600, 3600]);
    }
}
