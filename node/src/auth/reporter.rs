//! Sends this node's events to the leader: rejected calls and backups for the audit log, the tokens
//! that were used, and which cluster key the node has stored.
//!
//! These reports are needed because only the leader can write to the log. Rejected calls are
//! batched for a minute, so that a flood of calls produces few log entries. If a node stops, its
//! unreported events are lost.

use std::sync::Arc;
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

/// The calls that this node rejected, and the ids of the access tokens that callers used.
type UsageReport = (Vec<Refusal>, Vec<u64>);

/// Interval at which a node checks whether it has a new cluster key to report. A longer interval
/// makes a key rotation take longer.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reports of rejected calls and used tokens. Rejected calls within one interval
/// share a line in the audit log.
const USAGE_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the leader's reply.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Reports this node's rejected calls, used tokens, watchers and new cluster keys to the current
/// leader. Runs until it is aborted.
pub(crate) async fn run(auth: Arc<Authenticator>) {
    let shared = &auth.shared;
    let mut notes = UsageReport::default();
    let mut notes_at = Instant::now() + USAGE_REPORT_INTERVAL;
    loop {
        shared.clock.tick(KEY_CHECK_INTERVAL).await;
        if !shared.watchers.is_empty() && !shared.is_leading() {
            // A read tells the leader of the watchers. If it fails, they only see changes a little
            // later.
            shared.replica.note_watcher();
            let _ = shared.replica.read_barrier().await;
        }
        // Start a new usage report only after the previous report was delivered, so that reports do
        // not pile up while the leader is unreachable.
        if notes == UsageReport::default() && Instant::now() >= notes_at {
            notes_at = Instant::now() + USAGE_REPORT_INTERVAL;
            notes = auth.usage().take();
        }
        let key_epoch = unreported_key_epoch(shared);
        if key_epoch.is_none() && notes == UsageReport::default() {
            continue;
        }
        let (refused, tokens_used) = &notes;
        let report = ReportRequest {
            node: shared.replica.node().0,
            key_epoch,
            tokens_used: tokens_used.clone(),
            refused: refused.iter().map(refusal_to_wire).collect(),
            backup: None,
        };
        match send_report_to_leader(shared, report).await {
            Ok(()) => notes = UsageReport::default(),
            Err(problem) => tracing::debug!(problem, "report not delivered, retrying"),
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
    let node = Arc::downgrade(shared);
    let delivery = tokio::spawn(async move {
        while let Some(shared) = node.upgrade() {
            if send_report_to_leader(&shared, report.clone()).await.is_ok() {
                return;
            }
            drop(shared);
            tokio::time::sleep(KEY_CHECK_INTERVAL).await;
        }
    });
    if timeout(ANSWER_TIMEOUT, delivery).await.is_err() {
        tracing::warn!(
            by = caller.access.name,
            request.without_key,
            "backup not in the audit log yet"
        );
    }
}

/// Returns the epoch of the newest cluster key, if this node has stored the key but is not yet
/// recorded as having it.
fn unreported_key_epoch(shared: &SharedNodeState) -> Option<u32> {
    let trust = shared.key_record();
    let (epoch, newest) = trust.keys.last_key_value()?;
    let is_new =
        shared.keys.fingerprint().0 == *newest && !trust.stored_by.contains(&shared.replica.node());
    is_new.then_some(*epoch)
}

async fn send_report_to_leader(
    shared: &SharedNodeState,
    report: ReportRequest,
) -> Result<(), String> {
    let is_leading = shared.is_leading();
    if is_leading {
        return record_node_report(shared, &report).await.map_err(|e| e.to_string());
    }
    let leader = shared.remote_leader_address().ok_or("no leader is known")?;
    let channel = shared.channels.get(&leader).ok_or("the leader's address is invalid")?;
    let mut leader = AccessClient::new(channel);
    let answer = timeout(ANSWER_TIMEOUT, leader.report(internal_request(shared, report))).await;
    match answer {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("the leader did not answer in time".to_owned()),
    }
}

/// Records a cluster member's report, which lists events such as used tokens and rejected calls.
///
/// # Errors
/// Fails if this node is not the leader, or if the outcome of the proposal is unknown.
pub(crate) async fn record_node_report(
    shared: &SharedNodeState,
    report: &ReportRequest,
) -> Result<(), ProposeError> {
    let key =
        report.key_epoch.map(|epoch| AccessChange::KeyStored { node: NodeId(report.node), epoch });
    let ids: Vec<u64> = report.tokens_used.iter().copied().take(ITEMS_PER_COMMAND_MAX).collect();
    let used = (!ids.is_empty()).then_some(AccessChange::TokensUsed { ids });
    let refused = report.refused.iter().take(ITEMS_PER_COMMAND_MAX);
    let refused: Vec<_> = refused.filter_map(refusal_from_wire).collect();
    let refused = (!refused.is_empty()).then_some(AccessChange::RequestsRefused(refused));
    let backup = report.backup.as_ref().map(|backup| AccessChange::BackupMade {
        principal: backup
            .token
            .map_or(Principal::Key { epoch: backup.key_epoch }, Principal::Token),
        name: truncate_for_message(&backup.name),
        address: backup.address.parse().ok(),
        content: match (backup.without_key, backup.has_passphrase) {
            (true, _) => BackupContent::WithoutKey,
            (false, false) => BackupContent::WithKey,
            (false, true) => BackupContent::WithEncryptedKey,
        },
    });
    let changes = key.into_iter().chain(used).chain(refused).chain(backup);
    let items = changes.map(|change| CommandWithOrigin::from_leader(change.into()));
    for reply in shared.replica.propose_internal(items.collect()).await {
        reply?;
    }
    Ok(())
}
