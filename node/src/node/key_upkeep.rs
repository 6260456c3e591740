//! Upkeep while a node runs: the cluster's keys, the members, and the certificate for browsers.
//!
//! The log records only which keys are valid, never the keys. So each node compares its files with that record, and fetches a missing key
//! from the leader. Rotations are started elsewhere, in the API.

use crate::clock;
use crate::shared::{SharedNodeState, offload};
use sched_raft::enroll;
use sched_trust::{ClusterKey, KeyHash, PlaintextHandler, TrustAnchor, WebCertificate};
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Interval between two complete checks. A change of the valid keys ends it early.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two checks of the files of the certificate for browsers.
const WEB_CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between two requests for a missing key.
const FETCH_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the keys up to date, until it is aborted. `plain` shows the cluster's certificate.
pub(crate) async fn maintain_keys(shared: Arc<SharedNodeState>, web: Arc<WebCertificate>, plain: PlaintextHandler) {
    let mut changes = shared.watchers.access_changes();
    let (mut web_from, mut fetch_from) = (Instant::now(), Instant::now());
    let (mut web_problem, mut key_problem, mut members) = (LogOnce::default(), LogOnce::default(), Vec::new());
    let mut in_use = (shared.keys.trusted_servers(), shared.keys.issuer().fingerprint());
    loop {
        // Before the tables are read, so that no change is missed.
        changes.borrow_and_update();
        if Instant::now() >= web_from {
            web_from = Instant::now() + WEB_CERTIFICATE_CHECK_INTERVAL;
            let web = web.clone();
            let refreshed = offload(move || web.refresh(clock::unix_seconds_now())).await;
            web_problem.log_if_new("the certificate for browsers is not up to date", refreshed);
        }
        members = store_members_if_changed(&shared, members).await;
        let (keys, valid) = (shared.keys.clone(), shared.key_record());
        let synced = offload(move || keys.sync_with_valid_keys_record(&valid)).await;
        let lacks_newest = key_problem.log_if_new("cluster keys not stored", synced);
        if lacks_newest == Some(true) && Instant::now() >= fetch_from {
            fetch_from = Instant::now() + FETCH_INTERVAL;
            fetch_keys_from_leader(&shared).await;
        }
        let now = (shared.keys.trusted_servers(), shared.keys.issuer().fingerprint());
        if in_use != now {
            in_use = now;
            shared.channels.clear();
            plain.replace_certificate(&shared.keys.issuer());
        }
        // The sender lives as long as this node, so the wait cannot fail.
        let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
    }
}

/// A problem that is logged once, until it is over.
#[derive(Default)]
struct LogOnce(Option<String>);

impl LogOnce {
    /// Returns the result of some work. An outer error is a panic, which is logged elsewhere.
    fn log_if_new<T, E: Display, P>(&mut self, what: &str, outcome: Result<Result<T, E>, P>) -> Option<T> {
        match outcome.ok()? {
            Ok(result) => {
                self.0 = None;
                Some(result)
            }
            Err(error) => {
                let problem = error.to_string();
                if self.0.as_ref() != Some(&problem) {
                    tracing::error!(problem, "{what}");
                }
                self.0 = Some(problem);
                None
            }
        }
    }
}

/// Gets the cluster keys from the leader, which knows this node by its own key.
async fn fetch_keys_from_leader(shared: &Arc<SharedNodeState>) {
    let Some(leader) = shared.role().leader else {
        return;
    };
    let mut peers = shared.replica.peers().into_iter();
    let Some((address, key)) = peers.find(|(address, _)| *address == leader.peer_address) else {
        return;
    };
    let certificate = shared.keys.certificate();
    let keys = match enroll(&address, TrustAnchor::Node(key), &certificate, "").await {
        Ok(keys) => keys,
        Err(error) => return tracing::info!(%error, "no cluster key from the leader, retrying"),
    };
    let owner = shared.clone();
    let added = offload(move || {
        let mut keys = keys.into_iter();
        keys.try_for_each(|(epoch, pem)| owner.keys.add(epoch, ClusterKey::from_pem(&pem).map_err(io::Error::other)?))
    });
    if let Ok(Err(error)) = added.await {
        tracing::error!(%error, "the leader's cluster keys were not stored");
    }
}

/// Stores the addresses and keys of the other members when they have changed. Returns what is stored.
async fn store_members_if_changed(
    shared: &Arc<SharedNodeState>,
    known: Vec<(String, KeyHash)>,
) -> Vec<(String, KeyHash)> {
    let members = shared.replica.peers();
    if members.is_empty() || members == known {
        return known;
    }
    let (owner, new) = (shared.clone(), members.clone());
    let stored = offload(move || match &owner.keys.folder {
        Some(folder) => folder.store_members(&new),
        None => Ok(()),
    });
    match stored.await {
        Ok(Ok(())) => members,
        Ok(Err(error)) => {
            tracing::debug!(%error, "list of members not stored");
            known
        }
        // `offload` has logged any panic.
        Err(_) => known,
    }
}
