//! Lets workers bear witness to the cluster's history.
//!
//! If all nodes return from old copies of their disks, none of them knows that anything is missing.
//! But their workers may. So the leader gives each worker a *history mark*, which is the newest
//! epoch of its [lineage](sched_core::history::lineage). The worker keeps the mark in its journal,
//! and shows it in each `Hello`.
//!
//! A mark that reveals a loss fails at-most-once runs of all namespaces. So marks are signed, and
//! no worker can invent one.

use std::sync::Arc;
use std::time::Duration;

use sched_core::command::Command;
use sched_core::history::lineage::{Lineage, Witness};
use sched_core::tables::codec::{self, Kind};
use sched_proto::v1::{Failure, FailureKind};
use sched_proto::{convert, worker as pb};
use sched_trust::SIGNATURE_BYTES;
use tokio::time::{sleep, timeout};

use crate::leader::{LeaderTerm, propose_one};
use crate::shared::{SharedNodeState, StopOnFault};
use crate::{state, status};

/// How long the first leader after a start of the cluster waits for its workers. Each dials at
/// least every two seconds, and may be redirected once.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which it looks whether they have all connected.
const WITNESS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a future that ends when runs may be assigned. Call this at the beginning of a term.
///
/// If no leader has written anything since this node started, all nodes may have returned from old
/// copies. A run that seems overdue may then have started in the lost history. So the workers that
/// could remember that get some time to show their marks first.
pub(in crate::leader) fn wait_for_witnesses(
    term: &Arc<LeaderTerm>,
    uptime: Duration,
) -> impl Future<Output = ()> + use<> {
    let view = term.replica.view();
    let written_at = state::read_counters_and_flags(&view).or_stop().now;
    let unwritten_ms = term.clock.now().millis_since(written_at);

    // A worker inside a node returns from the node's copy, and one without a journal keeps no mark.
    let mut witnesses = Vec::new();
    if unwritten_ms.unsigned_abs() as u128 >= uptime.as_millis() {
        witnesses = state::sessions(&view).or_stop();
        witnesses.retain(|(_, session)| {
            session.node.is_none() && session.position.is_some() && !session.closing
        });
    }

    let term = term.clone();
    let all_have_connected = async move {
        for (id, _) in witnesses {
            while term.registry.session_link(id).is_none() {
                sleep(WITNESS_POLL_INTERVAL).await;
            }
        }
    };
    async move { drop(timeout(WITNESS_TIMEOUT, all_have_connected).await) }
}

/// Returns the mark of this node's tables.
pub(super) fn issue(shared: &SharedNodeState) -> Vec<u8> {
    let newest_epoch = shared.replica.lineage().current();
    let mut mark = codec::encode(Kind::Lineage, &Lineage(vec![newest_epoch]));

    let signature = shared.keys.issuer().sign_history_mark(&mark);
    mark.extend_from_slice(&signature);
    mark
}

/// Returns the lineage in a mark. It is empty if no valid key of the cluster has signed the mark.
fn read(shared: &SharedNodeState, mark: &[u8]) -> Lineage {
    let Some((content, signature)) = mark.split_last_chunk::<SIGNATURE_BYTES>() else {
        return Lineage::default();
    };

    let keys = shared.keys.all_cluster_keys();
    if !keys.iter().any(|(_, key)| key.has_signed_history_mark(content, signature)) {
        return Lineage::default();
    }
    codec::decode(Kind::Lineage, content).unwrap_or_default()
}

/// Records a loss of history that a worker's `Hello` reveals.
///
/// # Errors
/// Fails if the loss could not be recorded. Also fails if the worker has got attempts in the lost
/// history. It then needs a new journal, because their tokens will be issued again.
pub(super) async fn check_hello(term: &LeaderTerm, hello: &pb::Hello) -> Result<(), Failure> {
    let remembered = read(term, &hello.history_mark);
    let own = term.replica.lineage();
    let token_index = hello.newest_token_index;
    if own.lacks(&remembered).is_none() && !is_token_lost(&own, &remembered, token_index) {
        return Ok(());
    }

    // The commit also proves that this node still leads. A deposed leader merely lags.
    let witness = Witness::Worker(hello.worker.clone());
    let command = Command::Remembered { witness, lineage: remembered.clone() };
    propose_one(term, command).await.map_err(|error| status::to_failure(&error))?;

    if !is_token_lost(&own, &remembered, token_index) {
        return Ok(());
    }
    let reason = format!(
        "worker {:?} has attempts that the cluster has lost, because its nodes were restored from \
         old copies",
        hello.worker
    );
    Err(convert::failure(FailureKind::OtherJournal, reason))
}

/// Whether a worker's newest attempt token, with the log index `token_index`, was issued in entries
/// that the lineage `own` lacks.
fn is_token_lost(own: &Lineage, remembered: &Lineage, token_index: u64) -> bool {
    // A worker gets a new mark before any token of a new epoch.
    match own.find(&remembered.current()) {
        Some(epoch) if !remembered.0.is_empty() => token_index > epoch.last_index,
        _ => own.lacks(remembered).is_some() || token_index > own.current().last_index,
    }
}
