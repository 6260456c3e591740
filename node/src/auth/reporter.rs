//! Sends this node's events to the leader: rejected requests and backups for the audit log, the
//! tokens that were used, and which cluster key the node has stored.
//!
//! These reports are needed because only the leader can write to the log. Rejected requests are
//! batched for a minute, so that a flood of requests produces few log entries. If a node stops, its
//! unreported events are lost.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sched_core::NodeId;
use sched_core::access::{BackupContent, Principal, Refusal};
use sched_core::command::{AccessChange, CommandWithOrigin};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::text::truncate_for_message;
use sched_proto::convert::access::{refusal_from_wire, refusal_to_wire};
use sched_proto::v1::access_client::AccessClient;
use sched_proto::v1::{BackupRequest, ReportRequest, ReportedBackup};
use sched_raft::ProposeError;
use tokio::time::{Instant, timeout};

use crate::auth::{Authenticator, Caller, internal_request};
use crate::shared::SharedNodeState;

/// The requests that this node rejected, and the ids of the access tokens that callers used. The
/// default value means that there is nothing to report.
type UsageReport = (Vec<Refusal>, Vec<u64>);

/// Interval at which a node checks whether it has a new cluster key to report. A longer interval
/// makes a key rotation take longer.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reports of rejected requests and used tokens. Rejected requests within one
/// interval share a line in the audit log.
const USAGE_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the leader's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Reports this node's rejected requests, used tokens and new cluster keys to the current leader.
/// Also tells the leader if callers wait for changes on this node. Runs until it is aborted.
pub(crate) async fn run(auth: Arc<Authenticator>) {
    let shared = &auth.shared;
    let mut usage = UsageReport::default();
    let mut next_usage_at = Instant::now() + USAGE_REPORT_INTERVAL;

    loop {
        shared.clock.tick(KEY_CHECK_INTERVAL).await;

        if !shared.watchers.is_empty() && !shared.is_leading() {
            // The leader delays the news of commits unless it knows that a follower has waiting
            // callers (watchers), and it forgets that after two seconds. The next read barrier
            // reminds it. If the barrier fails, the watchers only see changes a little later.
            shared.replica.note_watcher();
            let _ = shared.replica.read_barrier().await;
        }

        // Start a new usage report only after the previous report was delivered, so that reports do
        // not pile up while the leader is unreachable.
        if usage == UsageReport::default() && Instant::now() >= next_usage_at {
            next_usage_at = Instant::now() + USAGE_REPORT_INTERVAL;
            usage = auth.usage().take();
        }

        let key_epoch = unreported_key_epoch(shared);
        if key_epoch.is_none() && usage == UsageReport::default() {
            continue;
        }

        let (refused, tokens_used) = &usage;
        let report = ReportRequest {
            node: shared.replica.node().0,
            key_epoch,
            tokens_used: tokens_used.clone(),
            refused: refused.iter().map(refusal_to_wire).collect(),
            backup: None,
        };
        match send_report_to_leader(shared, report).await {
            Ok(()) => usage = UsageReport::default(),
            Err(error) => tracing::debug!(problem = error, "report not delivered, retrying"),
        }
    }
}

/// Records in the audit log that a backup is being made, and waits for the write. The wait has a
/// timeout, because backups must work without a quorum. After a timeout, the report is retried in
/// the background for as long as this node runs. If a reply is lost, the backup may be recorded
/// twice.
pub(crate) async fn report_backup(
    shared: &Arc<SharedNodeState>,
    caller: &Caller,
    request: &BackupRequest,
) {
    let mut backup = ReportedBackup {
        name: caller.access.name.clone(),
        address: caller.address.map(|address| address.to_string()).unwrap_or_default(),
        without_key: request.without_key,
        has_passphrase: !request.passphrase.is_empty(),
        ..ReportedBackup::default()
    };
    match caller.principal {
        Principal::Token(id) => backup.token = Some(id),
        Principal::Key { epoch } => backup.key_epoch = epoch,
        Principal::Leader => {}
    }
    let report = ReportRequest {
        node: shared.replica.node().0,
        backup: Some(backup),
        ..ReportRequest::default()
    };

    let delivery = tokio::spawn(retry_until_delivered(Arc::downgrade(shared), report));
    if timeout(REPLY_TIMEOUT, delivery).await.is_err() {
        tracing::warn!(
            by = caller.access.name,
            request.without_key,
            "backup not in the audit log yet"
        );
    }
}

/// Sends a report to the leader until it is delivered, or the node has stopped. Between tries it
/// holds only a weak reference, so that it does not keep a stopped node's state alive.
async fn retry_until_delivered(node: Weak<SharedNodeState>, report: ReportRequest) {
    while let Some(shared) = node.upgrade() {
        if send_report_to_leader(&shared, report.clone()).await.is_ok() {
            return;
        }
        drop(shared);
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;
    }
}

/// Returns the epoch of the newest cluster key, if this node has stored the key but is not yet
/// recorded as having it.
fn unreported_key_epoch(shared: &SharedNodeState) -> Option<u32> {
    let key_record = shared.key_record();
    let (epoch, newest_fingerprint) = key_record.keys.last_key_value()?;

    let is_stored = shared.keys.fingerprint().0 == *newest_fingerprint;
    let is_reported = key_record.stored_by.contains(&shared.replica.node());
    (is_stored && !is_reported).then_some(*epoch)
}

/// Delivers a report: directly if this node is the leader, and otherwise over the network.
async fn send_report_to_leader(
    shared: &SharedNodeState,
    report: ReportRequest,
) -> Result<(), String> {
    if shared.is_leading() {
        return record_node_report(shared, &report).await.map_err(|error| error.to_string());
    }

    let address = shared.remote_leader_address().ok_or("no leader is known")?;
    let channel = shared.channels.get(&address).ok_or("the leader's address is invalid")?;
    let mut leader = AccessClient::new(channel);

    let request = internal_request(shared, report);
    let reply = timeout(REPLY_TIMEOUT, leader.report(request)).await;
    match reply {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("the leader did not answer in time".to_owned()),
    }
}

/// Records a cluster member's report, which lists events such as used tokens and rejected requests.
///
/// # Errors
/// Fails if this node is not the leader, or if the outcome of the proposal is unknown.
pub(crate) async fn record_node_report(
    shared: &SharedNodeState,
    report: &ReportRequest,
) -> Result<(), ProposeError> {
    let commands = commands_for_report(report);
    for reply in shared.replica.propose_internal(commands).await {
        reply?;
    }
    Ok(())
}

/// Returns one command for each kind of event in a report.
fn commands_for_report(report: &ReportRequest) -> Vec<CommandWithOrigin> {
    let to_command = |change: AccessChange| CommandWithOrigin::from_leader(change.into());
    let mut commands = Vec::new();

    if let Some(epoch) = report.key_epoch {
        let node = NodeId(report.node);
        commands.push(to_command(AccessChange::KeyStored { node, epoch }));
    }

    let ids: Vec<u64> = report.tokens_used.iter().copied().take(ITEMS_PER_COMMAND_MAX).collect();
    if !ids.is_empty() {
        commands.push(to_command(AccessChange::TokensUsed { ids }));
    }

    let refusals: Vec<Refusal> =
        report.refused.iter().take(ITEMS_PER_COMMAND_MAX).filter_map(refusal_from_wire).collect();
    if !refusals.is_empty() {
        commands.push(to_command(AccessChange::RequestsRefused(refusals)));
    }

    if let Some(backup) = &report.backup {
        commands.push(to_command(change_for_backup(backup)));
    }

    commands
}

/// Returns the change that records a backup in the audit log.
fn change_for_backup(backup: &ReportedBackup) -> AccessChange {
    let principal = match backup.token {
        Some(id) => Principal::Token(id),
        None => Principal::Key { epoch: backup.key_epoch },
    };
    let content = match (backup.without_key, backup.has_passphrase) {
        (true, _) => BackupContent::WithoutKey,
        (false, false) => BackupContent::WithKey,
        (false, true) => BackupContent::WithEncryptedKey,
    };

    AccessChange::BackupMade {
        principal,
        name: truncate_for_message(&backup.name),
        address: backup.address.parse().ok(),
        content,
    }
}
