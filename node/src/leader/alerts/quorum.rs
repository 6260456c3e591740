//! Sends an alarm if this node cannot reach a majority of the nodes. Without a majority the cluster
//! cannot store the alarm, so the node sends it directly.
//!
//! If several nodes in a minority can still reach each other, only the node with the lowest id
//! sends the alarm. From then on, it also sends the alerts of [failing jobs](super::unrecorded).

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use sched_core::alerts::channel::{Channel, Format};
use sched_core::alerts::notice::Stage;
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::Report;
use sched_core::config::Config;
use sched_raft::BootstrapState;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::notify;
use super::unrecorded::{SentAlerts, UnrecordedFailures};
use crate::leader::cluster::clocks;
use crate::shared::{SharedNodeState, StopOnFault};

/// How often to check for a quorum.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long the quorum must be missing before the alarm is sent. This leaves time for many election
/// attempts.
const ALARM_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of attempts to tell a channel that the alarm is over. At one attempt per minute,
/// this is an hour.
const CLOSING_TRIES_MAX: u32 = 60;

/// The channels that may have the alarm, by name. The value says whether the channel has accepted
/// the alarm.
type AlarmedChannels = BTreeMap<String, bool>;

/// The tokio tasks that tell channels that an alarm is over, by channel name.
type Closings = BTreeMap<String, AbortOnDropHandle<()>>;

/// Checks for a quorum regularly, and sends an alarm while there is no quorum. Runs until the tokio
/// task is aborted.
pub(crate) async fn run(shared: Arc<SharedNodeState>, failures: Arc<UnrecordedFailures>) {
    // Let the tables catch up with the log, which may hold the channels.
    sleep(CHECK_INTERVAL).await;

    // This node may have opened an incident before it restarted. PagerDuty ignores the end of an
    // incident that it does not have, so the node need not store whether it did.
    let mut alarmed_channels: AlarmedChannels = alarm_channels(&shared)
        .into_iter()
        .filter(|channel| channel.format == Format::PagerDuty)
        .map(|channel| (channel.name, false))
        .collect();
    let mut closings = Closings::new();

    loop {
        let mut alarm = no_quorum_alarm(&shared);
        let alarm_at = Instant::now() + ALARM_DELAY;
        let mut next_try = alarm_at;
        let mut sent_alerts = SentAlerts::new();
        while !has_quorum(&shared).await {
            let is_sender = Instant::now() >= alarm_at && should_send_alarm(&shared).await;
            if is_sender && Instant::now() >= next_try && !alarm_channels(&shared).is_empty() {
                next_try = Instant::now() + notify::REPEAT_INTERVAL;
                alarm.report = describe_missing_quorum(&shared);
                cancel_closings(take(&mut closings), &mut alarmed_channels);
                tracing::error!(
                    text = alarm.report.message(),
                    advice = alarm.report.advice(),
                    "alarm"
                );
                send_alarm(&shared, &alarm, &mut alarmed_channels).await;
            }
            if is_sender {
                failures.send_new(&shared, &mut sent_alerts).await;
            }
            sleep(CHECK_INTERVAL).await;
        }

        // There is a quorum, so end the alarm in each channel that may have it.
        for channel in take(&mut alarmed_channels).into_keys() {
            let closing = tokio::spawn(send_end(shared.clone(), channel.clone(), alarm.clone()));
            closings.insert(channel, AbortOnDropHandle::new(closing));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Cancels the pending "alarm is over" messages for an earlier alarm, so that they do not arrive
/// after a new alarm. Their channels still show the earlier alarm, so they get the end of the new
/// alarm in any case.
fn cancel_closings(closings: Closings, alarmed_channels: &mut AlarmedChannels) {
    for (channel, closing) in closings {
        if !closing.is_finished() {
            alarmed_channels.insert(channel, false);
        }
    }
}

/// Whether this node reaches a majority that can store changes. Also returns `true` until the node
/// has joined a cluster.
async fn has_quorum(shared: &SharedNodeState) -> bool {
    let replica = &shared.replica;
    let is_member =
        matches!(&*replica.watch_bootstrap_state().borrow(), BootstrapState::Done { .. });
    if !is_member {
        return true;
    }

    // A stalled node cannot read. If another node leads, that node raises the alarm.
    if replica.stall().is_some() {
        return replica.hears_leader();
    }

    // Stalled members still answer heartbeats, so they do not make a read fail.
    let voters: Vec<_> = replica.members().into_iter().filter(|member| member.voter).collect();
    let has_stalled_voter = voters.iter().any(|voter| voter.stall.is_some());
    let working_voters =
        voters.iter().filter(|voter| voter.stall.is_none() && voter.reachable != Some(false));
    if has_stalled_voter && working_voters.count() <= voters.len() / 2 {
        return false;
    }

    replica.read_barrier().await.is_ok()
}

/// Returns the default channels. A cluster that was restored from a backup sends nothing until its
/// scheduler is started.
fn alarm_channels(shared: &SharedNodeState) -> Vec<Channel> {
    let config = Config::read(&shared.replica.view()).or_stop();
    let mut channels = Channel::read_all(&shared.replica.view()).or_stop();
    channels.retain(|channel| {
        config.default_channels().contains(&channel.name)
            && shared.metadata().restored_from.is_none()
    });
    channels
}

/// Sends the alarm to the default channels that have not accepted it yet. Alertmanager channels get
/// the alarm again even if they have accepted it.
async fn send_alarm(
    shared: &SharedNodeState,
    alarm: &Problem,
    alarmed_channels: &mut AlarmedChannels,
) {
    let mut channels = alarm_channels(shared);
    channels.retain(|channel| {
        let has_accepted = alarmed_channels.get(&channel.name) == Some(&true);
        !has_accepted || channel.format == Format::Alertmanager
    });

    let requests = channels
        .iter()
        .map(|channel| notify::send_directly(shared, &channel.name, alarm, Stage::Opened));
    let results = join_all(requests).await;

    for (result, channel) in results.into_iter().zip(channels) {
        if let Err(failure) = &result {
            tracing::warn!(channel = channel.name, problem = %failure, "alarm not sent");
            // A chat that never got the alarm must not get its end. Resolving an unknown incident
            // is harmless.
            if !failure.is_in_doubt && !channel.format.tracks_incidents() {
                continue;
            }
        }
        alarmed_channels.insert(channel.name, result.is_ok());
    }
}

/// Tells a channel that the alarm is over, with up to [`CLOSING_TRIES_MAX`] attempts.
async fn send_end(shared: Arc<SharedNodeState>, channel: String, mut alarm: Problem) {
    alarm.report = alarm.report.into_closing(None);

    for _ in 0..CLOSING_TRIES_MAX {
        let Err(failure) = notify::send_directly(&shared, &channel, &alarm, Stage::Closed).await
        else {
            return;
        };
        tracing::warn!(channel, problem = %failure, "end of an alarm not sent");
        sleep(notify::REPEAT_INTERVAL).await;
    }
}

fn no_quorum_alarm(shared: &SharedNodeState) -> Problem {
    let id = ProblemId::new(ProblemKind::Cluster, "", format!("quorum:{}", shared.config.name));
    Problem::new(id, describe_missing_quorum(shared), shared.clock.now())
}

/// Describes the missing quorum, with its cause if this node knows it.
fn describe_missing_quorum(shared: &SharedNodeState) -> Report {
    const CONSEQUENCE: &str = "without one, only the local tasks of each server start";

    let mut stalls = Vec::new();
    for member in shared.replica.members() {
        if let Some(stall) = member.stall {
            stalls.push(format!("node {} stands still: {stall}", member.name));
        }
    }
    if !stalls.is_empty() {
        let message = format!("no quorum: {}; {CONSEQUENCE}", stalls.join("; "));
        let advice = "repair the disks of their data folders, and start the nodes that are down";
        return Report::observed(message, advice);
    }

    let name = &shared.config.name;
    let message = format!("no quorum: node {name} reaches no majority of the nodes; {CONSEQUENCE}");
    let refusal = shared.replica.members().into_iter().find_map(|member| member.refuses);
    let advice = shared.replica.abstention().or(refusal).unwrap_or_else(|| {
        "start the other nodes, or check the network between them; `schedcli cluster nodes` shows \
         who answers"
            .to_owned()
    });
    Report::observed(message, &advice)
}

/// Whether this node should send the alarm, which is the case if no reachable member has a lower
/// id. Only the leader knows of stalls, so it does not leave their alarm to others.
async fn should_send_alarm(shared: &SharedNodeState) -> bool {
    if shared.metadata().restored_from.is_some() {
        return false;
    }

    let members = shared.replica.members();
    if members.iter().any(|member| member.stall.is_some()) {
        return true;
    }

    let this_node = shared.replica.node();
    for member in members {
        if member.node < this_node && clocks::fetch_member_status(shared, &member).await.is_some() {
            return false;
        }
    }
    true
}
