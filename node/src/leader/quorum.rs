//! The alarm of a node that reaches no majority. The cluster cannot record it, so the node sends it itself.
//!
//! Of several nodes without a majority that still reach each other, the one with the lowest number speaks.

use super::{clocks, notify};
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;
use sched_core::config::Config;
use sched_core::notice::Alarm;
use sched_raft::BootstrapState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between two looks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long there must be no majority: many elections.
const ALARM_DELAY: Duration = Duration::from_secs(30);
/// Interval between attempts to send the alarm.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);

/// Watches for a majority until it is aborted.
pub(super) async fn run(shared: Arc<SharedNodeState>) {
    let (mut since, mut told, mut next_try) = (None, None::<Alarm>, Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let belongs = matches!(
            &*shared.replica.watch_bootstrap_state().borrow(),
            BootstrapState::Done { .. }
        );
        if !belongs || shared.replica.read_barrier().await.is_ok() {
            since = None;
            if let Some(alarm) = told.take() {
                notify::send_alarm_directly(&shared, &alarm, true).await;
            }
            continue;
        }
        let began = *since.get_or_insert_with(Instant::now);
        let is_due = began.elapsed() >= ALARM_DELAY && Instant::now() >= next_try;
        if !is_due || told.is_some() || !should_send_alarm(&shared).await {
            continue;
        }
        next_try = Instant::now() + RESEND_INTERVAL;
        let alarm = no_quorum_alarm(&shared, began.elapsed());
        tracing::error!(text = alarm.text, advice = alarm.advice, "alarm");
        if notify::send_alarm_directly(&shared, &alarm, false).await {
            told = Some(alarm);
        }
    }
}

fn no_quorum_alarm(shared: &SharedNodeState, lasted: Duration) -> Alarm {
    let name = &shared.config.name;
    let lasted_ms = i64::try_from(lasted.as_millis()).unwrap_or(i64::MAX);
    Alarm {
        name: format!("quorum:{name}"),
        text: format!("no quorum: node {name} reaches no majority of the nodes; without one, no task starts"),
        advice: "start the other nodes, or check the network between them; `schedcli nodes` shows who answers"
            .to_owned(),
        since: shared.clock.now().plus_millis(-lasted_ms),
    }
}

/// Whether this node speaks for those that it reaches. A restored cluster says nothing before it is started.
async fn should_send_alarm(shared: &SharedNodeState) -> bool {
    let (receivers, restored) = {
        let view = shared.replica.view();
        let config = Config::read(&view).or_stop();
        let is_restored = state::read_counters_and_flags(&view).or_stop().restored_from.is_some();
        (config.alarm_receivers().len(), is_restored)
    };
    if receivers == 0 || restored {
        return false;
    }
    let this = shared.replica.node();
    let lower = shared.replica.members().into_iter().filter(|member| member.node < this);
    for member in lower {
        if clocks::fetch_member_status(shared, &member).await.is_some() {
            return false;
        }
    }
    true
}
