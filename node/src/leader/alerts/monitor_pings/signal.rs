//! Pings to monitoring services.

use reqwest::Url;
use sched_core::access::NamespaceRules;
use sched_core::ids::RunId;
use sched_core::run::reason::RunReason;
use sched_core::run::{Run, RunState};
use sched_core::tables::View;
use sched_core::task::trace::TraceContext;
use sched_core::{StorageFault, Timestamp};

use crate::state;

/// A ping to a monitoring service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct MonitorPing {
    /// Base URL of the check at the monitoring service.
    pub(super) url: String,
    /// Path segment appended to `url`, such as `start` or `fail`. It is empty for a success ping.
    pub(super) event: &'static str,
    /// Request body, which the monitoring service displays.
    pub(super) text: String,
    /// The run id, or `cluster`. It identifies the ping in log messages.
    pub(super) subject: String,
    /// UUID of the run, which lets the monitoring service pair a start ping with its end ping.
    run_id: Option<String>,
    /// Namespace of the task; empty for the cluster.
    pub(super) namespace: String,
    /// Rules of the task's namespace; the default rules for the cluster.
    pub(super) rules: NamespaceRules,
}

impl MonitorPing {
    /// Returns the periodic ping that tells the monitoring service that the scheduler works.
    pub(super) fn for_cluster(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            text: "the scheduler works\n".to_owned(),
            subject: "cluster".to_owned(),
            ..Self::default()
        }
    }

    /// Returns the full URL to request for this ping, or `None` if the base URL is invalid.
    pub(super) fn address(&self) -> Option<Url> {
        let mut address = Url::parse(&self.url).ok()?;
        if !self.event.is_empty() {
            address.path_segments_mut().ok()?.pop_if_empty().push(self.event);
        }
        if let Some(id) = &self.run_id {
            address.query_pairs_mut().append_pair("rid", id);
        }
        Some(address)
    }
}

/// Returns the ping for the start or the end of a run. Returns `None` if the run or its task was
/// deleted meanwhile, or has changed so that no ping is needed.
pub(super) fn ping_for_run(
    view: &impl View,
    id: RunId,
    ended: bool,
) -> Result<Option<MonitorPing>, StorageFault> {
    let run = state::read_run(view, id)?;
    let status = state::read_task_status(view, id.task)?;
    let Some((run, status)) = run.zip(status) else {
        return Ok(None);
    };
    let Some(url) = status.policy.ping_url else {
        return Ok(None);
    };

    let event = if ended { end_event(run.state) } else { Some("start") };
    let Some(event) = event else {
        return Ok(None);
    };

    let round = run.tries.before_retry.unwrap_or(0);
    Ok(Some(MonitorPing {
        url,
        event,
        text: describe_run(&run),
        subject: id.to_string(),
        run_id: Some(run_uuid(id, round, run.scheduled_at)),
        rules: NamespaceRules::read(view, &status.namespace)?,
        namespace: status.namespace,
    }))
}

/// Returns the event that reports the end of a run in this state, or `None` if no ping is needed.
fn end_event(state: RunState) -> Option<&'static str> {
    match state {
        RunState::Finished => Some(""),
        RunState::Failed => Some("fail"),
        // A cancelled run is neither a success nor a failure. On a `log` ping, the monitoring
        // service records the event and keeps waiting for a success.
        RunState::Terminated => Some("log"),
        // The run is active again because an operator retried it. Send no ping until it ends again.
        _ => None,
    }
}

fn describe_run(run: &Run) -> String {
    let mut text = format!("run {} is {}\n", run.id, run.state.as_str());
    if run.reason != RunReason::None {
        text.push_str(&run.reason.to_string());
        text.push('\n');
    }
    text
}

/// Returns a deterministic version 8 UUID for a run. `round` changes when an operator retries the
/// run, so the retry gets a new UUID.
fn run_uuid(run: RunId, round: u32, scheduled_at: Timestamp) -> String {
    let seed = format!("{run} {round} {scheduled_at}");
    let bits = TraceContext::new(seed.as_bytes(), false).trace;

    // Set the UUID's version field to 8, and its variant field to binary 10.
    let bits = (bits & !(0xf000_u128 << 64)) | (0x8000_u128 << 64);
    let bits = (bits & !(0xc000_u128 << 48)) | (0x8000_u128 << 48);

    let hex = format!("{bits:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signal(url: &str, event: &'static str) -> MonitorPing {
        MonitorPing {
            event,
            run_id: (event != "log").then(|| "1".to_owned()),
            ..MonitorPing::for_cluster(url)
        }
    }

    #[test]
    fn ping_url_path_ends_with_the_event_name() {
        for (url, event, expected) in [
            ("https://hc-ping.com/uuid", "", "https://hc-ping.com/uuid?rid=1"),
            ("https://hc-ping.com/uuid/", "start", "https://hc-ping.com/uuid/start?rid=1"),
            (
                "https://hc-ping.com/key/slug?create=1",
                "fail",
                "https://hc-ping.com/key/slug/fail?create=1&rid=1",
            ),
            ("http://127.0.0.1:8000", "log", "http://127.0.0.1:8000/log"),
        ] {
            assert_eq!(signal(url, event).address().unwrap().as_str(), expected);
        }
        assert_eq!(signal("https://", "").address(), None);
    }

    #[test]
    fn each_run_has_its_own_uuid() {
        let task = sched_core::TaskId(1);
        let [one, other] =
            [1, 2].map(|number| run_uuid(RunId::new(task, number), 0, Timestamp::EPOCH));
        assert_ne!(one, other);
        let lengths: Vec<usize> = one.split('-').map(str::len).collect();
        assert_eq!(lengths, [8, 4, 4, 4, 12]);
        assert!(
            one[14..].starts_with('8')
                && ['8', '9', 'a', 'b'].contains(&one.chars().nth(19).unwrap()),
            "{one}"
        );
    }
}
