//! Snapshots on disk. Each is a folder, named by the snapshot's id, with the files of a database
//! and their manifest.
//!
//! Hashing all files would slow down every start, so loading a snapshot checks only their sizes. A
//! file is *verified*, which means compared with the hash in the manifest, before its first use.
//!
//! A peer may still be fetching a snapshot when a newer one replaces it. So
//! [`StoredSnapshots::prune`] only takes the old snapshot off the list and marks it. Its folder is
//! removed when the last reference to it is dropped.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::manifest::{MANIFEST_FILE, Manifest, ManifestFile};
use crate::context::GroupContext;
use crate::error::{IoContext, REMEDY_DROP_SNAPSHOT, Result, StorageError};
use crate::files::{self, ScratchDir};
use crate::interface::SnapshotReader;

/// Name of the subfolder that holds the snapshots, inside the Raft group's folder.
const FOLDER: &str = "snap";

/// The stored snapshots of one group, oldest first.
pub(crate) struct StoredSnapshots {
    context: GroupContext,
    list: Mutex<Vec<Arc<StoredSnapshot>>>,
}

/// One stored snapshot.
pub(crate) struct StoredSnapshot {
    folder: PathBuf,
    tmp: PathBuf,
    manifest: Manifest,
    /// Files verified against the manifest since startup.
    verified: Mutex<BTreeSet<String>>,
    /// Whether newer snapshots have replaced this one. It is then removed when its last reader is
    /// dropped.
    replaced: AtomicBool,
}

impl StoredSnapshots {
    /// Loads the snapshots of a group.
    pub(crate) fn load(ctx: &GroupContext) -> Result<Self> {
        let folder = ctx.dir.join(FOLDER);
        files::make_dir(&folder)?;

        let mut list = Vec::new();
        for name in files::list_names(&folder)? {
            list.push(Arc::new(StoredSnapshot::load(ctx, folder.join(name))?));
        }
        list.sort_by_key(|snapshot| snapshot.sort_key());

        let snapshots = Self { context: ctx.clone(), list: Mutex::new(list) };
        snapshots.prune();
        Ok(snapshots)
    }

    pub(crate) fn newest(&self) -> Option<Arc<StoredSnapshot>> {
        self.list.lock().last().cloned()
    }

    pub(super) fn find(&self, id: &str) -> Option<Arc<StoredSnapshot>> {
        let list = self.list.lock();
        list.iter().find(|snapshot| snapshot.manifest.id == id).cloned()
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.context.dir.join(FOLDER)
    }

    pub(super) fn context(&self) -> &GroupContext {
        &self.context
    }

    /// Stores the folder `scratch` as a new snapshot. The files in it must already be complete and
    /// durable.
    pub(super) fn store(
        &self,
        scratch: ScratchDir,
        manifest: Manifest,
    ) -> Result<Arc<StoredSnapshot>> {
        let manifest_path = scratch.path().join(MANIFEST_FILE);
        files::replace_file_atomically(&manifest_path, &manifest.encode())?;

        let folder = self.folder().join(&manifest.id);
        // After the rename, dropping `scratch` finds nothing to remove.
        files::rename(scratch.path(), &folder)?;

        let stored = Arc::new(StoredSnapshot::new(&self.context, folder, manifest));
        let mut list = self.list.lock();
        list.push(Arc::clone(&stored));
        list.sort_by_key(|snapshot| snapshot.sort_key());
        Ok(stored)
    }

    /// Removes all but the newest snapshots. A snapshot that has no readers is deleted from disk
    /// during this call, and any other when its last reader is dropped.
    pub(super) fn prune(&self) {
        let mut list = self.list.lock();
        // Always keep the newest snapshot, because the log entries that it covers may already be
        // purged.
        let kept_count = self.context.shared.options().snapshots_kept.max(1);
        let old_count = list.len().saturating_sub(kept_count);
        let old_snapshots: Vec<_> = list.drain(..old_count).collect();

        // Release the lock before the old snapshots are dropped. Removing their files is slow, and
        // would block async threads that ask for the newest snapshot.
        drop(list);
        for snapshot in old_snapshots {
            snapshot.replaced.store(true, Ordering::Relaxed);
        }
    }
}

impl StoredSnapshot {
    fn new(ctx: &GroupContext, folder: PathBuf, manifest: Manifest) -> Self {
        let verified = Mutex::new(BTreeSet::new());
        let replaced = AtomicBool::new(false);
        Self { folder, tmp: ctx.tmp.clone(), manifest, verified, replaced }
    }

    /// Reads the manifest and checks that all files exist with the expected size. Contents are
    /// verified before their first use.
    fn load(ctx: &GroupContext, folder: PathBuf) -> Result<Self> {
        let path = folder.join(MANIFEST_FILE);
        let damaged = |message: String| StorageError::damaged(&path, message, REMEDY_DROP_SNAPSHOT);

        let Some(bytes) = files::read_optional(&path)? else {
            return Err(damaged("the file is missing".to_owned()));
        };
        let manifest = Manifest::decode(&bytes).map_err(damaged)?;
        if folder.file_name().is_none_or(|name| name != manifest.id.as_str()) {
            return Err(damaged(format!("it belongs to snapshot {:?}", manifest.id)));
        }

        for file in &manifest.files {
            files::check_size(&folder.join(&file.name), file.size, REMEDY_DROP_SNAPSHOT)?;
        }
        Ok(Self::new(ctx, folder, manifest))
    }

    /// Returns a key that sorts snapshots by their log position, oldest first.
    fn sort_key(&self) -> (Option<u64>, u64) {
        let last = self.manifest.applied.last;
        let index = last.map(|last| last.index);
        let term = last.map_or(0, |last| last.term);
        (index, term)
    }

    /// Verifies all files against the manifest. If a file is damaged, the error includes `remedy`
    /// as advice.
    pub(crate) fn verify(&self, remedy: &'static str) -> Result<()> {
        for file in &self.manifest.files {
            self.verify_file(&file.name, remedy)?;
        }
        Ok(())
    }

    /// Verifies a file against the manifest, once per process.
    fn verify_file(&self, name: &str, remedy: &'static str) -> Result<()> {
        if self.verified.lock().contains(name) {
            return Ok(());
        }

        let Some(file) = self.manifest.file(name) else {
            let message = format!("snapshot {:?} has no file {name:?}", self.manifest.id);
            return Err(StorageError::precondition_violated(&self.folder, message));
        };

        file.verify(&self.folder.join(name), remedy)?;
        self.mark_verified(name);
        Ok(())
    }

    /// Marks a file as verified, after it has just been hashed.
    pub(super) fn mark_verified(&self, name: &str) {
        self.verified.lock().insert(name.to_owned());
    }

    /// Checks whether `path` is a hard link to the `.sst` file called `name` in this snapshot. If
    /// so, returns that file's manifest entry. The hash in the entry is valid for `path` too,
    /// because RocksDB never changes `.sst` files.
    pub(super) fn find_hard_linked_file(&self, path: &Path, name: &str) -> Option<&ManifestFile> {
        if !name.ends_with(".sst") {
            return None;
        }
        let file = self.manifest.file(name)?;

        let stored = fs::metadata(self.folder.join(name)).ok()?;
        let candidate = fs::metadata(path).ok()?;
        let is_same_file = stored.dev() == candidate.dev() && stored.ino() == candidate.ino();
        is_same_file.then_some(file)
    }

    /// Marks all files as verified, after they have just been hashed.
    pub(super) fn mark_all_verified(&self) {
        for file in &self.manifest.files {
            self.mark_verified(&file.name);
        }
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Durably copies the snapshot to a database folder. The `.sst` files, which hold the data, are
    /// hard-linked, because RocksDB never changes them.
    pub(crate) fn copy_to(&self, folder: &Path) -> Result<()> {
        for file in &self.manifest.files {
            let from = self.folder.join(&file.name);
            let to = folder.join(&file.name);

            if file.name.ends_with(".sst") {
                let link_result = fs::hard_link(&from, &to);
                if link_result.is_ok() {
                    continue;
                }
            }

            // Copy the other files, and the `.sst` files that could not be linked.
            fs::copy(&from, &to).context(&to, "copy to")?;
            files::sync_file(&to)?;
        }

        files::sync_dir(folder)
    }

    /// Removes the snapshot from disk.
    fn remove_folder(&self) -> Result<()> {
        // Move the snapshot's folder away before deleting it. If a partly deleted snapshot stayed
        // in place, the node would report it as damaged at the next start.
        let trash = self.tmp.join(format!("gone-{}", self.manifest.id));
        files::remove_tree(&trash)?;
        files::rename(&self.folder, &trash)?;

        files::remove_tree(&trash)
    }
}

impl Drop for StoredSnapshot {
    fn drop(&mut self) {
        if !self.replaced.load(Ordering::Relaxed) {
            return;
        }

        if let Err(error) = self.remove_folder() {
            tracing::warn!(%error, "could not remove old snapshot");
        }
    }
}

impl SnapshotReader for StoredSnapshot {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, file: &str, offset: u64, len: usize) -> Result<Bytes> {
        self.verify_file(file, REMEDY_DROP_SNAPSHOT)?;

        let path = self.folder.join(file);
        let mut handle = File::open(&path).context(&path, "open")?;
        handle.seek(SeekFrom::Start(offset)).context(&path, "seek in")?;

        let mut bytes = Vec::new();
        handle.take(len as u64).read_to_end(&mut bytes).context(&path, "read")?;
        Ok(Bytes::from(bytes))
    }
}
