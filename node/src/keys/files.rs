//! The folder `keys` in a node's data folder.
//!
//! | file | content |
//! |---|---|
//! | `node.key` | the node's own key |
//! | `cluster.key` | the newest cluster key |
//! | `cluster-FINGERPRINT.key` | an older one that is still valid |
//! | `members` | addresses and keys of the other members, to ask them for a lost cluster key |

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sched_trust::{ClusterKey, KeyHash, NodeKey, TrustError, paths};

use super::KeysByEpoch;

const MEMBERS_FILE: &str = "members";

/// The folder of a node's keys.
pub(crate) struct KeyFolder {
    data: PathBuf,
    path: PathBuf,
}

impl KeyFolder {
    pub(super) fn new(data: &Path) -> Self {
        Self { data: data.to_owned(), path: data.join("keys") }
    }

    /// Returns the node's own key, which is created at the first start.
    pub(super) fn node_key(&self) -> Result<NodeKey, TrustError> {
        NodeKey::read_or_create(&paths::node_key_path(&self.data))
    }

    /// Reads the cluster keys, with the newest key last. The result is empty on the node's first
    /// start, or if the key files were lost.
    pub(super) fn cluster_keys(&self) -> Result<KeysByEpoch, TrustError> {
        let mut files = self.older_key_files().map_err(|source| self.io_error("list", source))?;
        files.push(paths::cluster_key_path(&self.data));

        let mut keys = Vec::new();
        for path in files {
            if let Some(key) = ClusterKey::read(&path)? {
                keys.push(key);
            }
        }

        // The files do not record epochs, so number the keys in the order of reading.
        Ok((0..).zip(keys.into_iter().map(Arc::new)).collect())
    }

    /// Stores the given cluster keys and deletes all other cluster key files. A crash partway
    /// through can leave a mix of old and new keys.
    pub(super) fn store(&self, keys: &KeysByEpoch) -> Result<(), TrustError> {
        let mut keys: Vec<&ClusterKey> = keys.values().map(|key| &**key).collect();
        let Some(newest) = keys.pop() else { return Ok(()) };
        let older: BTreeMap<PathBuf, &ClusterKey> =
            keys.into_iter().map(|key| (self.key_path(key), key)).collect();

        for (path, key) in &older {
            key.save(path)?;
        }
        self.store_newest(newest)?;

        let files = self.older_key_files().map_err(|source| self.io_error("list", source))?;
        for path in files {
            if !older.contains_key(&path) {
                fs::remove_file(&path)
                    .map_err(|source| self.io_error("delete an old key", source))?;
            }
        }
        Ok(())
    }

    /// Atomically replaces the file that holds the newest cluster key.
    fn store_newest(&self, key: &ClusterKey) -> Result<(), TrustError> {
        let path = paths::cluster_key_path(&self.data);
        let stored = ClusterKey::read(&path)?;
        if stored.is_some_and(|stored| stored.fingerprint() == key.fingerprint()) {
            return Ok(());
        }

        let new_path = self.key_path(key);
        key.save(&new_path)?;
        fs::rename(&new_path, &path)
            .map_err(|source| self.io_error("replace the cluster key", source))
    }

    fn key_path(&self, key: &ClusterKey) -> PathBuf {
        self.path.join(format!("cluster-{}.key", key.fingerprint()))
    }

    /// Returns the files with older keys.
    fn older_key_files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with("cluster-") && name.ends_with(".key") {
                files.push(entry.path());
            }
        }

        files.sort();
        Ok(files)
    }

    /// Returns the addresses and key hashes of the other members. The list is empty if the file is
    /// missing or unreadable.
    pub(super) fn members(&self) -> Vec<(String, KeyHash)> {
        let text = fs::read(self.path.join(MEMBERS_FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Atomically replaces the list of the other members.
    pub(crate) fn store_members(&self, members: &[(String, KeyHash)]) -> io::Result<()> {
        let new_path = self.path.join(".new-members");
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let json = serde_json::to_vec(members)?;
        options.open(&new_path)?.write_all(&json)?;

        // The file is not synced to disk, because it is written again if it gets lost.
        fs::rename(new_path, self.path.join(MEMBERS_FILE))
    }

    fn io_error(&self, action: &'static str, source: io::Error) -> TrustError {
        TrustError::Io { path: self.path.clone(), action, source }
    }
}
