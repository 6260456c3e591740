//! Pings tell an external monitoring service that the scheduler works, and when runs start and end.
//! The service raises an alarm if the pings stop.
//!
//! The requests follow the convention of Healthchecks.io: `URL/start` when a run is first assigned,
//! `URL` when it has finished, `URL/fail` when it has failed, each with the run's id as `rid`. A
//! channel of the format `ping` stands for the cluster, and gets a plain success ping each minute.
//!
//! A lost ping can cause a false alarm, but never hides a real failure. Pings are therefore not
//! stored, and a new leader sends pings only for new events.

mod signal;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use reqwest::StatusCode;
use sched_core::alerts::channel::{Channel, Format};
use sched_core::task::NotifyTarget;
use sched_core::text::format_error_chain;
use sched_core::{LeaderHint, StorageFault};
use sched_worker::executors::{egress_client, on_behalf_of};
use signal::{MonitorPing, ping_for_run};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::notify::{Answer, CALM_MS, Endpoint, is_temporary, record_receiver};
use super::outbox::{InFlight, Outbox, OutboxLimits, Route};
use crate::health::{self, Finding};
use crate::leader::LeaderTerm;
use crate::leader::cluster::health_snapshot;
use crate::shared::shares::{Permit, QuotaKey, Shares};
use crate::shared::{SharedNodeState, StopOnFault};

/// Ping interval. Monitoring services accept no period below one minute.
const CLUSTER_PING_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which the leader looks for channels whose ping is due. It also delays a new leader's
/// first ping, which gives it time to compare clocks and to start the tasks that are overdue.
const CHANNEL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum attempts per ping.
const TRIES_MAX: u32 = 4;

/// Delay before the first retry of a ping. Each further delay is four times as long as the previous
/// delay.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Most pings go to the same monitoring service, so the limit per host is high.
const LIMITS: OutboxLimits = OutboxLimits { waiting: 8192, in_flight: 64, in_flight_per_host: 32 };

/// A ping that waits in the outbox.
struct QueuedPing {
    /// Hash of the ping's base URL.
    url_key: QuotaKey,
    ping: MonitorPing,
}

/// Sends pings until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>, effects: Receiver<Arc<[LeaderHint]>>) {
    tokio::join!(send_cluster_pings(&term), send_run_pings(&term, effects));
}

/// Pings each channel of the format `ping` at regular intervals, as long as the scheduler works.
async fn send_cluster_pings(term: &LeaderTerm) {
    let mut pinged_at = BTreeMap::<String, Instant>::new();
    let mut checks = interval_at(Instant::now() + CHANNEL_CHECK_INTERVAL, CHANNEL_CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    loop {
        let now = checks.tick().await;
        pinged_at.retain(|_, at| now - *at < CLUSTER_PING_INTERVAL);

        let mut due = Channel::read_all(&term.replica.view()).or_stop();
        due.retain(|channel| {
            channel.format == Format::Ping && !pinged_at.contains_key(&channel.name)
        });
        if due.is_empty() {
            continue;
        }
        pinged_at.extend(due.iter().map(|channel| (channel.name.clone(), now)));

        if let Some(reason) = unhealthy_reason(term).await {
            tracing::warn!(
                reason,
                term = term.number,
                "no ping, because the scheduler does not work"
            );
            continue;
        }
        join_all(due.into_iter().map(|channel| ping_channel(term, channel))).await;
    }
}

async fn ping_channel(shared: &SharedNodeState, channel: Channel) {
    let to = NotifyTarget::Channel(channel.name);
    let endpoint = Endpoint::resolve(shared, &shared.replica.view(), "", &to);
    match endpoint {
        Ok(endpoint) => {
            let ping = MonitorPing::for_cluster(endpoint.url.as_str());
            send_with_retry(shared, &ping, &to).await;
        }
        // A new leader may not have the key of the address yet.
        Err(problem) => tracing::warn!(%to, problem, "ping not sent"),
    }
}

/// Returns the reason why the scheduler is not starting tasks, or `None` if it is working.
async fn unhealthy_reason(term: &LeaderTerm) -> Option<String> {
    let mut snapshot = health_snapshot::take(term, Some(term));
    snapshot.quorum_error =
        term.replica.confirm_leadership().await.err().map(|error| error.to_string());
    snapshot.is_overdue = health_snapshot::is_overdue(term).await;

    health::examine(&snapshot).into_iter().find(Finding::stops_ping).map(|finding| finding.text)
}

/// Sends a ping whenever a run of a task with a ping URL starts or ends.
async fn send_run_pings(term: &LeaderTerm, mut effects: Receiver<Arc<[LeaderHint]>>) {
    let mut outbox = Outbox::<QueuedPing>::new(LIMITS);
    let mut busy_urls = Shares::default();
    let mut in_flight = JoinSet::<(InFlight, Permit)>::new();

    loop {
        let may_have_work = tokio::select! {
            batch = effects.recv() => match batch {
                Ok(batch) => enqueue_pings(term, &batch, &mut outbox).or_stop(),
                Err(RecvError::Lagged(lost)) => {
                    tracing::warn!(
                        lost,
                        term = term.number,
                        "effects missed, some pings of runs are lost"
                    );
                    false
                }
                // The replica has stopped, so just wait: this loop will soon be cancelled too.
                Err(RecvError::Closed) => std::future::pending().await,
            },
            Some(result) = in_flight.join_next() => {
                // An error means that the tokio task sending this ping panicked. Log it and
                // continue with the other pings.
                if let Err(error) = result {
                    tracing::error!(%error, "ping task failed");
                }
                true
            }
        };
        if !may_have_work {
            continue;
        }

        // Send pings to the same URL one at a time, to keep their order. If a run's start ping
        // arrived after its end ping, the service would count it as a new start.
        while let Some((queued, outbox_permits)) =
            outbox.take(|queued| busy_urls.held_by(queued.url_key) == 0)
        {
            let shared = term.shared.clone();
            let permits = (outbox_permits, busy_urls.take(queued.url_key));
            in_flight.spawn(async move {
                send_run_ping(&shared, &queued.ping).await;
                // Return the permits, so that the main loop releases them. Releasing them here
                // could unblock the URL while that loop is searching the outbox, and a later ping
                // could then overtake an earlier one.
                permits
            });
        }
    }
}

/// Adds a ping to the outbox for each run start or end in `batch`. Returns whether the batch
/// contained any such event.
fn enqueue_pings(
    shared: &SharedNodeState,
    batch: &[LeaderHint],
    outbox: &mut Outbox<QueuedPing>,
) -> Result<bool, StorageFault> {
    let mut view = None;
    for effect in batch {
        let LeaderHint::Ping { run, ended } = effect else {
            continue;
        };
        let view = view.get_or_insert_with(|| shared.replica.view());
        let Some(ping) = ping_for_run(view, *run, *ended)? else {
            continue;
        };

        let route = Route::new(&ping.namespace, &ping.url);
        let queued = QueuedPing { url_key: QuotaKey::from_name(&ping.url), ping };
        if let Some(dropped) = outbox.push(route, queued) {
            shared.counters.pings_failed.add(1);
            tracing::warn!(
                run = dropped.ping.subject,
                event = dropped.ping.event,
                "ping dropped, because too many are waiting"
            );
        }
    }

    // The view is opened for the first start or end in the batch.
    Ok(view.is_some())
}

/// Sends the ping for the start or the end of a run.
async fn send_run_ping(shared: &SharedNodeState, ping: &MonitorPing) {
    // Each event has its own problem. Otherwise a service that accepts only successes would open
    // and close the problem with every run.
    let to = NotifyTarget::Address(format!("{}/{}", ping.url, ping.event));
    send_with_retry(shared, ping, &to).await;
}

/// Sends a ping, and retries with increasing delays after a temporary failure. A lasting failure
/// opens a problem about the receiver `to`.
async fn send_with_retry(shared: &SharedNodeState, ping: &MonitorPing, to: &NotifyTarget) {
    let Err(PingFailure { error, is_lasting }) = post_with_retry(ping).await else {
        shared.counters.pings_sent.add(1);
        record_receiver(shared, &ping.namespace, to, None, CALM_MS).await;
        return;
    };

    shared.counters.pings_failed.add(1);
    // Do not log the URL. Anyone who knows it could send fake pings, and so keep the monitoring
    // service from raising an alarm.
    tracing::warn!(subject = ping.subject, event = ping.event, problem = error, "ping given up");

    if is_lasting {
        let failure = Answer::new(format!("ping URL/{}: {error}", ping.event));
        record_receiver(shared, &ping.namespace, to, Some(failure), CALM_MS).await;
    }
}

/// The reason why a ping was given up.
struct PingFailure {
    error: String,
    /// Whether the service rejected the ping, or several attempts failed.
    is_lasting: bool,
}

/// Posts a ping until the service accepts or rejects it, or no attempt is left.
async fn post_with_retry(ping: &MonitorPing) -> Result<(), PingFailure> {
    let mut tries = 1;
    loop {
        let error = match on_behalf_of(&ping.namespace, post(ping)).await {
            Ok(status) if status.is_success() => return Ok(()),
            Ok(status) if is_temporary(status) => status.to_string(),
            Ok(status) => return Err(PingFailure { error: status.to_string(), is_lasting: true }),
            Err(error) => error,
        };

        // A start is not repeated, because the ping for the run's end waits behind it.
        if tries == TRIES_MAX || ping.event == "start" {
            return Err(PingFailure { error, is_lasting: tries > 1 });
        }

        sleep(FIRST_RETRY_DELAY * 4u32.pow(tries - 1)).await;
        tries += 1;
    }
}

async fn post(ping: &MonitorPing) -> Result<StatusCode, String> {
    let address = ping.address().ok_or("the address is invalid")?;
    let client = egress_client(&ping.rules, &address).await?;

    let request = client.post(address).timeout(TIMEOUT).body(ping.text.clone());
    let response =
        request.send().await.map_err(|error| format_error_chain(&error.without_url()))?;
    Ok(response.status())
}
