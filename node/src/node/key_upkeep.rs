//! Background maintenance of the cluster keys, the stored member list, and the certificate for
//! browsers.
//!
//! The Raft log records which keys are valid, but never contains the keys themselves. Each node
//! therefore compares its key files with the recorded list of valid keys, and fetches a missing key
//! from the leader. Key rotations are started in the API, not here.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use sched_raft::enroll;
use sched_trust::{
    ClusterKey, Fingerprint, KeyHash, PlaintextHandler, TrustAnchor, WebCertificate,
};
use tokio::time::{Instant, timeout};

use crate::clock;
use crate::shared::{SharedNodeState, offload};

/// Interval between two complete checks. If the set of valid keys changes, the next check starts at
/// once.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the node checks the certificate files that it uses for browsers.
const WEB_CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between two requests for a missing key.
const FETCH_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps this node's keys up to date, until the tokio task is aborted. Also updates the cluster
/// certificate that `plaintext` shows to clients that connect without TLS.
pub(crate) async fn maintain_keys(
    shared: Arc<SharedNodeState>,
    web: Arc<WebCertificate>,
    plaintext: PlaintextHandler,
) {
    let mut changes = shared.watchers.access_changes();
    let mut next_web_check = Instant::now();
    let mut next_fetch = Instant::now();
    let mut web_errors = LogOnce::default();
    let mut key_errors = LogOnce::default();
    let mut members = Vec::new();
    let mut keys_in_use = KeysInUse::of(&shared);

    loop {
        // Mark the notification as seen before reading the tables, so that no change is missed.
        changes.borrow_and_update();

        if Instant::now() >= next_web_check {
            next_web_check = Instant::now() + WEB_CERTIFICATE_CHECK_INTERVAL;
            let web = web.clone();
            let refreshed = offload(move || web.refresh(clock::unix_seconds_now())).await;
            web_errors.log_if_new("the certificate for browsers is not up to date", refreshed);
        }

        members = store_members_if_changed(&shared, members).await;

        // Match the keys to the record of valid keys, and fetch the newest key if it is missing.
        let keys = shared.keys.clone();
        let record = shared.key_record();
        let synced = offload(move || keys.sync_with_valid_keys_record(&record)).await;
        let lacks_newest = key_errors.log_if_new("cluster keys not stored", synced);
        if lacks_newest == Some(true) && Instant::now() >= next_fetch {
            next_fetch = Instant::now() + FETCH_INTERVAL;
            fetch_keys_from_leader(&shared).await;
        }

        // After a change of keys, drop the cached connections and show the new certificate.
        let current_keys = KeysInUse::of(&shared);
        if keys_in_use != current_keys {
            keys_in_use = current_keys;
            shared.channels.clear();
            plaintext.replace_certificate(&shared.keys.issuer());
        }

        // The channel's sender lives as long as this node, so `changed` cannot fail.
        let _ = timeout(shared.clock.until_tick(CHECK_INTERVAL), changes.changed()).await;
    }
}

/// The cluster keys on which this node's connections depend.
#[derive(PartialEq)]
struct KeysInUse {
    /// The key by which this node recognizes other nodes.
    trusted: TrustAnchor,
    /// The key that has signed this node's certificate.
    issuer: Fingerprint,
}

impl KeysInUse {
    fn of(shared: &SharedNodeState) -> Self {
        Self { trusted: shared.keys.trusted_servers(), issuer: shared.keys.issuer().fingerprint() }
    }
}

/// Remembers the latest error, so that an error that persists is logged only once.
#[derive(Default)]
struct LogOnce {
    last_error: Option<String>,
}

impl LogOnce {
    /// Returns the value if `outcome` is a success. Logs an inner error, unless it is the same as
    /// the previous error. An outer error means a panic, which is logged elsewhere.
    fn log_if_new<T, E: Display, P>(
        &mut self,
        message: &str,
        outcome: Result<Result<T, E>, P>,
    ) -> Option<T> {
        match outcome.ok()? {
            Ok(result) => {
                self.last_error = None;
                Some(result)
            }
            Err(error) => {
                let error = error.to_string();
                if self.last_error.as_ref() != Some(&error) {
                    tracing::error!(problem = error, "{message}");
                }
                self.last_error = Some(error);
                None
            }
        }
    }
}

/// Fetches the cluster keys from the leader. This node authenticates with its node key.
async fn fetch_keys_from_leader(shared: &Arc<SharedNodeState>) {
    let Some(leader) = shared.role().leader else {
        return;
    };
    let mut peers = shared.replica.peers().into_iter();
    let Some((address, key)) = peers.find(|(address, _)| *address == leader.peer_address) else {
        return;
    };

    let certificate = shared.keys.certificate();
    let no_token = "";
    let keys = match enroll(&address, TrustAnchor::Node(key), &certificate, no_token).await {
        Ok(keys) => keys,
        Err(error) => {
            tracing::info!(%error, "no cluster key from the leader, retrying");
            return;
        }
    };

    let shared = shared.clone();
    let added = offload(move || -> io::Result<()> {
        for (epoch, pem) in keys {
            let key = ClusterKey::from_pem(&pem).map_err(io::Error::other)?;
            shared.keys.add(epoch, key)?;
        }
        Ok(())
    });
    if let Ok(Err(error)) = added.await {
        tracing::error!(%error, "the leader's cluster keys were not stored");
    }
}

/// Stores the addresses and keys of the other members if they differ from `known`. Returns the new
/// list if it was stored, and `known` otherwise, so that the next check tries again.
///
/// A node that has lost its cluster keys needs the stored list to ask the members for them, before
/// its replica has started (`keys/obtain.rs`).
async fn store_members_if_changed(
    shared: &Arc<SharedNodeState>,
    known: Vec<(String, KeyHash)>,
) -> Vec<(String, KeyHash)> {
    let members = shared.replica.peers();
    if members.is_empty() || members == known {
        return known;
    }

    let shared = shared.clone();
    let members_to_store = members.clone();
    let stored = offload(move || match &shared.keys.folder {
        Some(folder) => folder.store_members(&members_to_store),
        None => Ok(()),
    });

    match stored.await {
        Ok(Ok(())) => members,
        Ok(Err(error)) => {
            tracing::debug!(%error, "list of members not stored");
            known
        }
        // Nothing is logged here, because `offload` has already logged any panic.
        Err(_) => known,
    }
}
