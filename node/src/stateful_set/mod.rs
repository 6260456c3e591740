//! A node that is a pod of a StatefulSet. The set determines the members: the pods `SET-0` to
//! `SET-N`.
//!
//! - A pod without data asks all pods of the set whether they have a cluster. If so, it joins that
//!   cluster. Otherwise it bootstraps a new cluster with them.
//! - The leader promotes and removes members until they match the set
//!   (`leader/cluster/membership.rs`).
//! - After a scale-down, a surplus pod stops only once the cluster has removed it, so that the
//!   quorum no longer depends on it.
//! - A removed node discards its data. If its pod comes back with the same volume, it joins as a
//!   new node.
//!
//! A pod with data starts and works without the API of Kubernetes.

pub(crate) mod kubernetes;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use sched_raft::Replica;
use sched_trust::ClusterKey;
use tokio::time::{sleep, timeout};

use crate::config::{Config, ordinal};
use crate::stateful_set::kubernetes::Api;
use crate::voters::VOTERS_MAX;

/// Pause before the API is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a pod waits to be removed from the cluster after its StatefulSet was scaled down. The
/// Helm chart's termination grace period is long enough to cover this wait.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The StatefulSet of this pod.
pub(crate) struct StatefulSet {
    pub(crate) name: String,
    /// Number of this pod.
    ordinal: u64,
    api: Api,
}

impl StatefulSet {
    /// Returns the StatefulSet that this node belongs to, if any.
    ///
    /// # Errors
    /// Fails if the pod has no service account.
    pub(crate) fn from_config(config: &Config) -> Result<Option<Arc<Self>>, String> {
        if config.stateful_set.is_empty() {
            return Ok(None);
        }
        let Some(ordinal) = ordinal(&config.stateful_set, &config.name) else {
            return Ok(None);
        };

        let name = config.stateful_set.clone();
        let api = Api::in_cluster()?;
        Ok(Some(Arc::new(Self { name, ordinal, api })))
    }

    /// Returns the desired number of pods.
    pub(crate) async fn replicas(&self) -> Result<u64, String> {
        self.api.replicas(&self.name).await
    }

    /// Returns the peer addresses through which this node enters the cluster. For a new node, first
    /// waits until the StatefulSet's replica count includes this pod.
    pub(crate) async fn peers(&self, config: &Config, is_new: bool) -> Vec<String> {
        // Only a new node needs the exact number of pods. An existing node needs the addresses only
        // if it has to finish an interrupted join. One reachable member is enough for that, so it
        // simply tries every pod that could exist.
        let pods = if is_new {
            retry_until_ok("the number of pods", || self.replicas_including_this_pod()).await
        } else {
            VOTERS_MAX as u64
        };

        // Another pod's address is this pod's address with the other pod's name in it.
        let peer_address = |pod| {
            let pod_name = format!("{}-{pod}", self.name);
            config.peer_advertise.replacen(&config.name, &pod_name, 1)
        };
        (0..pods.min(VOTERS_MAX as u64)).map(peer_address).collect()
    }

    /// Returns the desired number of pods. Fails if this pod is not among them.
    async fn replicas_including_this_pod(&self) -> Result<u64, String> {
        let replicas = self.replicas().await?;
        if self.ordinal >= replicas {
            return Err(format!("the set has only {replicas}"));
        }
        Ok(replicas)
    }

    fn secret_name(&self) -> String {
        format!("{}-key", self.name)
    }

    /// Waits until the cluster key is in the Kubernetes Secret. Only pod 0 is allowed to create the
    /// key. If pod 0 was restored from a backup, all pods must use the backup's key, so no other
    /// pod may create a different key first.
    pub(crate) async fn wait_for_key(&self) -> ClusterKey {
        retry_until_ok("the cluster key", || self.try_obtain_key()).await
    }

    /// Makes one attempt to read the cluster key. Pod 0 first creates the Secret if it is missing.
    async fn try_obtain_key(&self) -> Result<ClusterKey, String> {
        let secret = self.secret_name();
        if self.ordinal == 0 {
            let new_key = ClusterKey::generate().map_err(|error| error.to_string())?;
            self.api.create_key(&secret, &new_key).await?;
        }

        let key = self.api.read_key(&secret).await?;
        key.ok_or_else(|| format!("{}-0 has not created the Secret {secret} yet", self.name))
    }

    /// On pod 0, creates the Kubernetes Secret from this node's cluster key if the Secret is
    /// missing. Logs an error if the existing Secret holds a different key.
    pub(crate) async fn ensure_key_secret(&self, config: &Config, own_key: &ClusterKey) {
        let has_key_file = !config.cluster_key_file.as_os_str().is_empty();
        if self.ordinal > 0 || has_key_file {
            return;
        }

        let secret = self.secret_name();
        let create_and_read = || async {
            self.api.create_key(&secret, own_key).await?;
            self.api.read_key(&secret).await
        };
        let stored_key = retry_until_ok("the Secret", create_and_read).await;

        if stored_key.is_some_and(|key| key.to_pem() != own_key.to_pem()) {
            tracing::error!(
                secret,
                "the Secret has another cluster key, so new pods cannot join; delete it, and \
                 restart this pod"
            );
        }
    }

    /// If the StatefulSet was scaled down and no longer includes this pod, waits until the cluster
    /// has removed this node. Scaling to zero pods removes no members.
    pub(crate) async fn leave_if_scaled_down(&self, replica: &Replica) {
        // Scaling down never removes pod 0 from the cluster.
        if self.ordinal == 0 {
            return;
        }

        let removal = async {
            let replicas = retry_until_ok("the number of pods", || self.replicas()).await;
            let is_scaled_away = replicas > 0 && replicas <= self.ordinal;
            if is_scaled_away {
                replica.wait_removed().await;
            }
        };
        if timeout(REMOVAL_TIMEOUT, removal).await.is_err() {
            tracing::warn!(
                "this node stops as a member, although the set may have shrunk: Kubernetes or \
                 too many pods do not answer"
            );
        }
    }
}

/// Retries a request until it succeeds. Logs each error that differs from the previous error.
async fn retry_until_ok<T, F: Future<Output = Result<T, String>>>(
    subject: &str,
    request: impl Fn() -> F,
) -> T {
    let mut logged_reason = String::new();
    loop {
        match request().await {
            Ok(value) => return value,
            Err(reason) if reason == logged_reason => {}
            Err(reason) => {
                tracing::warn!(what = subject, reason, "waiting for Kubernetes");
                logged_reason = reason;
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Deletes the data folder of a node that was removed and has stopped. If the process crashes
/// meanwhile, the folder is either intact or gone.
///
/// # Errors
/// Fails if the folder cannot be renamed or deleted, for example because it is the root of its
/// volume.
pub fn discard_data_dir(data_dir: &Path) -> io::Result<()> {
    let removed = data_dir.with_extension("removed");
    if removed.exists() {
        fs::remove_dir_all(&removed)?;
    }
    fs::rename(data_dir, &removed)?;
    fs::remove_dir_all(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_of_the_set_have_an_ordinal() {
        for (name, expected) in [
            ("sched-0", Some(0)),
            ("sched-12", Some(12)),
            ("sched-01", None),
            ("sched-+1", None),
            ("sched-worker-1", None),
            ("sched0", None),
            ("other-0", None),
        ] {
            assert_eq!(ordinal("sched", name), expected, "{name}");
        }
    }

    #[test]
    fn data_dir_is_discarded_even_after_an_interrupted_discard() {
        let volume = tempfile::tempdir().unwrap();
        for folder in ["data/keys", "data.removed/groups"] {
            fs::create_dir_all(volume.path().join(folder)).unwrap();
        }
        discard_data_dir(&volume.path().join("data")).unwrap();
        assert_eq!(fs::read_dir(volume.path()).unwrap().count(), 0);
    }
}
