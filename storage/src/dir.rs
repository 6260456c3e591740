//! The data folder: layout, identity and the lock against concurrent use by another process.
//!
//! The node id is created with the folder, because a node that has lost its log and vote must not
//! return under its old id. For the same reason, a folder that lacks its identity file or its log
//! is rejected instead of repaired.
//!
//! While a backup is being restored, the folder is incomplete. A marker file says so, and keeps
//! nodes from opening the folder. [`DataDir::open_to_restore`] creates the marker, and
//! [`DataDir::finish_restore`] removes it. If a restore fails, [`DataDir::abandon_restore`] empties
//! the folder again.

use std::fs::{OpenOptions, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::ids::NodeId;
use sched_core::tables::codec::{self, DecodeError, Kind};
use sched_core::text::hex;

use crate::context::{GroupContext, Lock};
use crate::error::{IoContext, REMEDY_REJOIN, Result, StorageError};
use crate::files;
use crate::interface::{DiskSpace, LogStore, RaftGroupStorage, Storage};
use crate::log::RocksLog;
use crate::options::StorageOptions;
use crate::record::Identity;
use crate::rocks::DbFactory;
use crate::snapshot::StoredSnapshots;
use crate::space;
use crate::state::RocksState;

/// Data folder format version.
const FORMAT_VERSION: u32 = codec::VERSION as u32;

const IDENTITY_FILE: &str = "IDENTITY";
/// Holds the list of initial members that this node has agreed to during cluster bootstrap.
const CLUSTER_FORMATION_FILE: &str = "FORMATION";
const LOCK: &str = "LOCK";
/// Name of a marker file that exists while a backup is being restored into the data folder.
const RESTORE_MARKER_FILE: &str = "RESTORING";

/// Marker file that says that the Raft group must be moved aside.
const FORKED_MARKER_FILE: &str = "FORKED";
/// The name of that marker from the move until the node has caught up with the leader.
const REBUILDING_MARKER_FILE: &str = "REBUILDING";
/// Holds the forked data that was moved aside, in numbered data folders. Only an operator deletes
/// them, because they may have the only copy of what the cluster has lost.
const FORKED_FOLDER: &str = "forked";

const TMP: &str = "tmp";
const WORKER_FOLDER: &str = "worker";
const RAFT_GROUPS_FOLDER: &str = "groups";
/// Subfolder of [`RAFT_GROUPS_FOLDER`] for the node's only Raft group.
const ONLY_GROUP_FOLDER: &str = "0";
/// Subfolders of the worker's folder: working directories, captured output and results of tasks.
const WORKER_SUBFOLDERS: [&str; 4] = ["work", "namespaces", "output", "results"];
/// Subfolder for the node key and the cluster key. It may already exist in an otherwise new data
/// folder, because a node that was removed from the cluster keeps the cluster key.
const KEYS_FOLDER: &str = "keys";

/// Files that may already exist in a folder when it is initialized as a data folder. They are left
/// by an interrupted start, or come with a new file system.
const ALLOWED_FILES: [&str; 5] =
    [LOCK, "IDENTITY.new", LOST_AND_FOUND, KEYS_FOLDER, RESTORE_MARKER_FILE];
const LOST_AND_FOUND: &str = "lost+found";

/// An open data folder. Its lock is released once all clones of this value, and all storage handles
/// for its Raft groups, are dropped.
#[derive(Clone)]
pub struct DataDir {
    inner: Arc<Inner>,
}

struct Inner {
    path: PathBuf,
    identity: Mutex<Identity>,
    shared: DbFactory,
    lock: Arc<Lock>,
}

impl DataDir {
    /// Opens or creates a data folder with the default limits.
    ///
    /// # Errors
    /// See [`open_with`](Self::open_with).
    pub fn open(path: &Path) -> Result<Self> {
        Self::open_with(path, StorageOptions::default())
    }

    /// Opens or creates a data folder.
    ///
    /// # Errors
    /// Fails if the folder is in use by another process, contains other files, is damaged, or has
    /// an unknown format.
    pub fn open_with(path: &Path, options: StorageOptions) -> Result<Self> {
        if path.join(RESTORE_MARKER_FILE).exists() {
            let message = "a backup was not restored completely; run `schednode restore` again";
            return Err(StorageError::precondition_violated(path, message));
        }
        Self::open_unchecked(path, options)
    }

    /// Opens an empty or new folder to restore a backup into it. Removes any files left by an
    /// interrupted restore. Until [`finish_restore`](Self::finish_restore) is called, no node can
    /// use the folder.
    ///
    /// # Errors
    /// Fails if the folder is not empty, or cannot be written.
    pub fn open_to_restore(path: &Path) -> Result<Self> {
        Self::abandon_restore(path)?;
        files::make_dir(path)?;

        let names = files::list_names(path)?;
        if let Some(name) = names.iter().find(|name| *name != LOST_AND_FOUND) {
            let message = format!(
                "contains {name:?}; a backup is restored into an empty folder or one that does \
                 not exist"
            );
            return Err(StorageError::precondition_violated(path, message));
        }

        files::replace_file_atomically(&path.join(RESTORE_MARKER_FILE), b"")?;
        Self::open_unchecked(path, StorageOptions::default())
    }

    /// Allows nodes to use a folder after a restore.
    ///
    /// # Errors
    /// Fails if the folder cannot be written.
    pub fn finish_restore(&self) -> Result<()> {
        files::remove_file(&self.inner.path.join(RESTORE_MARKER_FILE))
    }

    /// Removes the files that a failed or interrupted restore has left in `path`. Does nothing if
    /// the folder has no unfinished restore.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub fn abandon_restore(path: &Path) -> Result<()> {
        let marker = path.join(RESTORE_MARKER_FILE);
        if !marker.exists() {
            return Ok(());
        }

        // Lock the folder first, because another process may be restoring into it.
        let _lock = lock(path)?;
        if !marker.exists() {
            // Another process finished the restore just before this process got the lock.
            return Ok(());
        }

        for name in files::list_names(path)? {
            if name == LOST_AND_FOUND || name == RESTORE_MARKER_FILE {
                continue;
            }
            let file = path.join(name);
            if file.is_dir() {
                files::remove_tree(&file)?;
            } else {
                files::remove_file(&file)?;
            }
        }

        // Remove the marker file last, so that this cleanup runs again if it is interrupted.
        files::remove_file(&marker)
    }

    /// Opens or creates a data folder, without checking for an unfinished restore.
    fn open_unchecked(path: &Path, options: StorageOptions) -> Result<Self> {
        files::make_dir(path)?;

        // `restrict_to_owner` changes the permissions of the files in the folder. A mistyped path
        // could name a folder with unrelated files, so reject such a folder first. If the listing
        // fails, `restrict_to_owner` reports the cause.
        let names = files::list_names(path).unwrap_or_default();
        if !names.iter().any(|name| name == IDENTITY_FILE) {
            check_unused(path, names)?;
        }
        restrict_to_owner(path)?;

        let lock = Arc::new(lock(path)?);
        let identity = match read_identity(path)? {
            Some(identity) => identity,
            None => create_identity(path)?,
        };

        files::remove_tree(&path.join(TMP))?;
        space::drop_ballast_if_full(path, options.disk_reserve_bytes)?;
        for dir in [TMP, WORKER_FOLDER, RAFT_GROUPS_FOLDER] {
            files::make_dir(&path.join(dir))?;
        }

        let inner = Inner {
            path: path.to_owned(),
            identity: Mutex::new(identity),
            shared: DbFactory::new(options),
            lock,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Registers a callback that runs when the folder's lock is released. That happens once all
    /// clones of this value, and all storage handles for its Raft groups, are dropped.
    pub fn on_release(&self, callback: impl FnOnce() + Send + 'static) {
        self.inner.lock.on_release.lock().push(Box::new(callback));
    }

    /// Returns the folder for the worker's journal and output files.
    pub fn worker_dir(&self) -> PathBuf {
        self.inner.path.join(WORKER_FOLDER)
    }

    /// Returns the folder for temporary files, which is emptied at startup.
    pub fn tmp_dir(&self) -> PathBuf {
        self.inner.path.join(TMP)
    }

    /// Moves the Raft group into a new data folder below [`FORKED_FOLDER`], if it is marked as
    /// forked. After a crash, the next call completes the move.
    fn set_forked_group_aside(&self) -> Result<()> {
        let path = &self.inner.path;
        let marker = path.join(FORKED_MARKER_FILE);
        if !marker.exists() {
            return Ok(());
        }

        let group = Path::new(RAFT_GROUPS_FOLDER).join(ONLY_GROUP_FOLDER);
        if path.join(&group).exists() {
            let mut number = 1;
            let aside = loop {
                let aside = path.join(FORKED_FOLDER).join(number.to_string());
                if !aside.join(&group).exists() {
                    break aside;
                }
                number += 1;
            };

            files::make_dir(&aside.join(RAFT_GROUPS_FOLDER))?;
            let identity = codec::encode(Kind::Identity, &self.identity());
            files::replace_file_atomically(&aside.join(IDENTITY_FILE), &identity)?;
            files::rename(&path.join(&group), &aside.join(&group))?;
            tracing::warn!(folder = %aside.display(), "forked data moved aside");
        }

        files::rename(&marker, &path.join(REBUILDING_MARKER_FILE))
    }
}

impl Storage for DataDir {
    fn path(&self) -> &Path {
        &self.inner.path
    }

    fn space(&self) -> Result<DiskSpace> {
        space::measure(&self.inner.path)
    }

    fn create_ballast(&self) -> Result<()> {
        space::create_ballast(&self.inner.path, self.inner.shared.options().disk_reserve_bytes)
    }

    fn identity(&self) -> Identity {
        *self.inner.identity.lock()
    }

    fn set_cluster(&self, id: [u8; 16]) -> Result<()> {
        let mut identity = self.inner.identity.lock();
        let path = self.inner.path.join(IDENTITY_FILE);

        match identity.cluster {
            Some(cluster) if cluster == id => Ok(()),
            Some(cluster) => {
                Err(StorageError::OtherCluster { path, found: hex(&cluster), wanted: hex(&id) })
            }
            None => {
                let updated = Identity { cluster: Some(id), ..*identity };
                files::replace_file_atomically(&path, &codec::encode(Kind::Identity, &updated))?;
                *identity = updated;
                Ok(())
            }
        }
    }

    fn save_bootstrap_agreement(&self, bytes: &[u8]) -> Result<()> {
        let path = self.inner.path.join(CLUSTER_FORMATION_FILE);
        files::replace_file_atomically(&path, &codec::encode(Kind::Formation, &bytes))
    }

    fn read_bootstrap_agreement(&self) -> Result<Option<Vec<u8>>> {
        let path = self.inner.path.join(CLUSTER_FORMATION_FILE);
        let Some(bytes) = files::read_optional(&path)? else {
            return Ok(None);
        };

        let agreement: Vec<u8> = codec::decode(Kind::Formation, &bytes)
            .map_err(|error| StorageError::damaged(&path, error.to_string(), REMEDY_REJOIN))?;
        Ok(Some(agreement))
    }

    fn mark_forked(&self) -> Result<()> {
        files::replace_file_atomically(&self.inner.path.join(FORKED_MARKER_FILE), b"")
    }

    fn is_rebuilding(&self) -> bool {
        self.inner.path.join(REBUILDING_MARKER_FILE).exists()
    }

    fn finish_rebuilding(&self) -> Result<()> {
        files::remove_file(&self.inner.path.join(REBUILDING_MARKER_FILE))
    }

    fn open_raft_group(&self) -> Result<RaftGroupStorage> {
        self.set_forked_group_aside()?;

        let dir = self.inner.path.join(RAFT_GROUPS_FOLDER).join(ONLY_GROUP_FOLDER);
        files::make_dir(&dir)?;
        let ctx = GroupContext {
            dir,
            tmp: self.tmp_dir(),
            shared: self.inner.shared.clone(),
            _lock: Arc::clone(&self.inner.lock),
        };

        // Tables are created only after the log. If they exist, a missing log was therefore lost,
        // and must not be created anew.
        let has_tables = RocksState::exists(&ctx);
        let log = RocksLog::open(&ctx, has_tables)?;
        let snapshots = StoredSnapshots::load(&ctx)?;
        let state = RocksState::open(&ctx, log.last_purged_position(), &snapshots)?;

        Ok(RaftGroupStorage {
            log: Arc::new(log),
            snapshots: Arc::new(snapshots.with_state_tables(state.clone())),
            state: Arc::new(state),
        })
    }
}

/// Makes a data folder accessible only to its owner. Skips the files that belong to runs.
fn restrict_to_owner(path: &Path) -> Result<()> {
    let files_of_runs = WORKER_SUBFOLDERS.map(|name| path.join(WORKER_FOLDER).join(name));
    sched_ownership::restrict_to_owner(path, &files_of_runs)
        .map_err(|error| StorageError::precondition_violated(&error.path, error.problem))
}

/// Locks the data folder `dir` against other processes. Fails at once if it is already locked.
fn lock(dir: &Path) -> Result<Lock> {
    let path = dir.join(LOCK);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .context(&path, "open")?;

    match file.try_lock() {
        Ok(()) => Ok(Lock { file: Some(file), on_release: Mutex::default() }),
        Err(TryLockError::WouldBlock) => Err(StorageError::InUse { path: dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(StorageError::io(&path, "lock", error)),
    }
}

/// Reads the identity file, if it exists. Fails if this release does not support its format.
fn read_identity(dir: &Path) -> Result<Option<Identity>> {
    let path = dir.join(IDENTITY_FILE);
    let Some(bytes) = files::read_optional(&path)? else {
        return Ok(None);
    };

    let identity: Identity = match codec::decode(Kind::Identity, &bytes) {
        Ok(identity) => identity,
        Err(DecodeError::Version(version)) => {
            let found = u32::from(version);
            return Err(StorageError::Format { path, found, known: FORMAT_VERSION });
        }
        Err(error) => return Err(StorageError::damaged(&path, error.to_string(), REMEDY_REJOIN)),
    };

    if identity.format != FORMAT_VERSION {
        return Err(StorageError::Format { path, found: identity.format, known: FORMAT_VERSION });
    }
    Ok(Some(identity))
}

/// Checks that a folder without an identity may become a data folder. `names` are its entries.
fn check_unused(dir: &Path, names: Vec<String>) -> Result<()> {
    let path = dir.join(IDENTITY_FILE);
    for name in names {
        if name == RAFT_GROUPS_FOLDER || name == CLUSTER_FORMATION_FILE {
            // Do not create a new identity, because a node that voted under its old id could vote
            // again under the new id.
            let message = format!("the file is missing although there is {name:?}");
            return Err(StorageError::damaged(&path, message, REMEDY_REJOIN));
        }

        if !ALLOWED_FILES.contains(&name.as_str()) {
            let message = format!(
                "not a data folder: it contains {name:?}; specify an empty folder or one that \
                 does not exist"
            );
            return Err(StorageError::precondition_violated(dir, message));
        }
    }
    Ok(())
}

/// Durably creates the identity of an unused folder, with a random node id.
fn create_identity(dir: &Path) -> Result<Identity> {
    // Check again, because the check in `open_unchecked` ran before the folder was locked.
    check_unused(dir, files::list_names(dir)?)?;

    let path = dir.join(IDENTITY_FILE);
    let random = getrandom::u64().context(&path, "generate a random node id")?;
    // Node id 0 is reserved, so that an unset id field never refers to a real node.
    let node = NodeId((random >> 1).max(1));

    let identity = Identity { format: FORMAT_VERSION, node, cluster: None };
    files::replace_file_atomically(&path, &codec::encode(Kind::Identity, &identity))?;
    Ok(identity)
}
