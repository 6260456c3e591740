//! `schednode restore`: makes a new cluster from a backup.
//!
//! The whole file is verified before anything is written. The new cluster has one node and starts
//! with its scheduler shut down, so that no task runs twice if the old cluster is still alive. Runs
//! that were in progress at the time of the backup are not continued. Depending on its policy, each
//! such run is marked as lost or becomes due again.
//!
//! A restore has these steps:
//!
//! 1. Read the header, decrypt the cluster keys, and verify the hashes of all files.
//! 2. Install the files as the tables of an empty data folder.
//! 3. Shut the scheduler down, take the runs back from the old workers, and revoke the tokens if
//!    asked to. No Raft log exists yet, so these commands are applied directly to the tables.
//! 4. Store the keys, and create a cluster with a new id and this node as its only member.
//!
//! The old cluster may have kept running after the backup. So that the new cluster repeats none of
//! its ids and attempt tokens, step 3 skips a range of ids, and step 4 a range of log indexes.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};
use sched_core::apply::{self, apply_entry};
use sched_core::command::{AccessChange, Command, CommandWithOrigin, Entry, Reply};
use sched_core::limits::RECORD_BYTES_MAX;
use sched_core::tables::codec::{self, DecodeError, Kind};
use sched_core::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;
use sched_core::tables::{self, StagedView};
use sched_core::{NodeId, StorageFault, Timestamp};
use sched_storage::{
    DataDir, Manifest, ManifestFile, RaftGroupStorage, Storage, StorageError, describe_other_format,
};
use sched_trust::TrustError;
use tokio::sync::oneshot;
use tower::BoxError;

use crate::backup::{BackupHeader, CHUNK_BYTES, MAGIC, StoredKeys, store};
use crate::clock::wall_clock_now;
use crate::{keys, state};

/// Every backup file starts with these bytes, whichever release wrote it.
const MAGIC_PREFIX: &[u8] = b"sched backup ";

/// Why a restore failed. A failed restore leaves no files in the data folder.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file is not a complete backup that this release can read.
    #[error("{path}: {problem}")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file.
        problem: String,
    },
    /// The cluster key in the backup is encrypted, and the passphrase is missing or wrong.
    #[error("the cluster key in the backup is encrypted, and {0}")]
    Passphrase(&'static str),
    /// The data folder cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A key cannot be read or stored.
    #[error(transparent)]
    Keys(#[from] TrustError),
    /// The tables in the backup are inconsistent.
    #[error("the backup cannot be used: {0}")]
    State(#[from] StorageFault),
}

/// A restored cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreSummary {
    /// Id of the restored cluster's only node.
    pub node: NodeId,
    /// Time at which the backup captured the state.
    pub at: Timestamp,
    /// Whether the backup had the cluster key.
    pub has_key: bool,
    /// Number of tasks.
    pub tasks: u64,
    /// Number of runs whose outcome is unknown. An operator must decide whether these runs did
    /// their work.
    pub lost: u64,
    /// Descriptions of the tokens that are valid in the restored cluster. The old cluster may have
    /// revoked some of these tokens after the backup.
    pub valid_tokens: Vec<String>,
}

/// Creates a new cluster from a backup. `data_dir` must be empty or not exist yet. Blocks the
/// thread while copying.
///
/// `file` may be `s3://BUCKET/FILE`, or `s3://BUCKET/FOLDER` for the newest backup in that folder.
/// If `revoke_tokens` is set, all tokens in the backup are revoked.
///
/// # Errors
/// Fails if the file is damaged, truncated or not a backup, if the folder is not empty or not
/// writable, or if the passphrase is missing or wrong.
pub async fn restore(
    file: &Path,
    data_dir: &Path,
    passphrase: Option<&[u8]>,
    revoke_tokens: bool,
) -> Result<RestoreSummary, RestoreError> {
    let mut backup = Backup::open(file).await?;
    let keys = decrypt_keys(&backup.head.keys, passphrase)?;
    backup.verify()?;

    let is_new_folder = !data_dir.exists();
    let restored = match DataDir::open_to_restore(data_dir) {
        Ok(data) => {
            let (release_sender, released) = oneshot::channel::<()>();
            data.on_release(move || drop(release_sender));
            let restored =
                populate_data_dir(data, data_dir, &mut backup, &keys, revoke_tokens).await;

            // Wait until the data folder is released, which means that the databases are closed.
            let _ = released.await;
            restored
        }
        Err(error) => Err(error.into()),
    };

    if restored.is_err() {
        // Ignore cleanup errors, so that the original error is reported. The next restore removes
        // any files that are left over.
        let removed = DataDir::abandon_restore(data_dir);
        if is_new_folder && removed.is_ok() {
            let _ = std::fs::remove_dir(data_dir);
        }
    }
    restored
}

/// Returns the cluster keys as PEM, by epoch.
fn decrypt_keys(
    keys: &StoredKeys,
    passphrase: Option<&[u8]>,
) -> Result<Vec<(u32, String)>, RestoreError> {
    match keys {
        StoredKeys::None => Ok(Vec::new()),
        StoredKeys::Plain(json) => parse_keys(json),
        StoredKeys::Locked(locked) => {
            let Some(passphrase) = passphrase else {
                return Err(RestoreError::Passphrase("--passphrase-file is missing"));
            };
            let Some(json) = locked.decrypt(passphrase) else {
                return Err(RestoreError::Passphrase("this is not its passphrase"));
            };
            parse_keys(&json)
        }
    }
}

fn parse_keys(json: &[u8]) -> Result<Vec<(u32, String)>, RestoreError> {
    serde_json::from_slice(json).map_err(|error| {
        let message = format!("the cluster keys in the backup: {error}");
        RestoreError::Keys(TrustError::Key(message))
    })
}

/// Installs the backup's tables and keys in an empty data folder, and makes it the only node of a
/// new cluster.
async fn populate_data_dir(
    data: DataDir,
    path: &Path,
    backup: &mut Backup,
    keys: &[(u32, String)],
    revoke_tokens: bool,
) -> Result<RestoreSummary, RestoreError> {
    let group = data.open_raft_group()?;
    backup.install(&group)?;

    let message = format!(
        "restored from a backup of {}; stop the old cluster, then run `schedcli start`",
        backup.head.at
    );
    detach_from_old_cluster(&group, message)?;
    if revoke_tokens {
        let ids = tables::keys::AccessToken::prefix().ids(&group.state.view(), usize::MAX)?;
        for id in ids {
            apply_offline(&group, AccessChange::RevokeToken { id }.into())?;
        }
    }

    let node_key_hash = keys::restore(path, keys)?;
    let now = wall_clock_now().max(backup.head.at);
    let first_index = restored_cluster_first_log_index(now);
    let cluster_id = rand::random();
    sched_raft::create_cluster_from_restore(&data, &group, cluster_id, first_index, node_key_hash)
        .await?;

    let meta = state::read_counters_and_flags(&group.state.view())?;
    let valid_tokens = state::describe_valid_tokens(&group.state.view())?;
    data.finish_restore()?;

    Ok(RestoreSummary {
        node: data.identity().node,
        at: backup.head.at,
        has_key: !keys.is_empty(),
        tasks: meta.tasks,
        lost: meta.lost,
        valid_tokens,
    })
}

/// Returns the first log index for a cluster that is restored at `now`. The index is that time in
/// microseconds.
///
/// Every log grows by less than one entry per microsecond. So this index is larger than any index
/// in the old cluster, even if that cluster kept running after the backup. It is also larger than
/// any index in a cluster that was restored earlier. Attempt tokens contain the log index, so they
/// never repeat, and an external system that compares tokens rejects the old cluster's attempts.
fn restored_cluster_first_log_index(now: Timestamp) -> u64 {
    u64::try_from(now.as_millis()).unwrap_or(0).saturating_mul(1000)
}

/// Shuts the scheduler down with `message`, skips the ids that the old cluster may have used, and
/// takes back all runs from its workers.
fn detach_from_old_cluster(group: &RaftGroupStorage, message: String) -> Result<(), RestoreError> {
    apply_offline(group, Command::Restored { message, at: wall_clock_now() })?;

    let sessions = state::sessions(&group.state.view())?;
    for (session, _) in sessions {
        // Repeat the command while its reply says that there is more to do.
        loop {
            let reply = apply_offline(group, Command::SessionAbandon { session })?;
            if !matches!(reply, Reply::Count { more: true, .. }) {
                break;
            }
        }
    }
    Ok(())
}

/// Applies a command directly to the restored tables, as if it were the next entry in the Raft log.
fn apply_offline(group: &RaftGroupStorage, command: Command) -> Result<Reply, RestoreError> {
    let inconsistent = |message: &str| StorageFault::Inconsistent(message.to_owned());

    let mut applied = group.state.applied_state()?;
    let last = applied.last.as_mut().ok_or_else(|| inconsistent("nothing was ever applied"))?;
    last.index += 1;
    let position = apply::LogPosition { index: last.index, term: last.term };

    // Use the earliest timestamp, so that the stored time does not advance until the new cluster
    // has confirmed its own clock.
    let entry = Entry {
        term: position.term,
        epoch: 0,
        now: Timestamp::MIN,
        items: vec![CommandWithOrigin::from_leader(command)],
    };

    let mut staged = StagedView::new(group.state.view());
    let outcome = apply_entry(&mut staged, position, &entry)?
        .pop()
        .ok_or_else(|| inconsistent("a command had no outcome"))?;
    group.state.write(staged.into_changes(), &applied)?;

    let reply = outcome.reply.map_err(|reject| inconsistent(&reject.to_string()))?;
    Ok(reply)
}

/// An open backup.
struct Backup {
    path: PathBuf,
    file: File,
    head: BackupHeader,
    manifest: Manifest,
    /// Byte offset in the backup at which the first contained file begins.
    files_at: u64,
}

impl Backup {
    /// Opens the backup at a path or an S3 URL.
    async fn open(path: &Path) -> Result<Self, RestoreError> {
        let file = open_or_download(path).await.map_err(|error| file_error(path, error))?;
        Self::from_file(path, file).map_err(|error| file_error(path, error))
    }

    /// Reads a backup's header and manifest, and checks that the file has the expected size.
    fn from_file(path: &Path, mut file: File) -> Result<Self, BoxError> {
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err("not a file; copy the backup to a file first".into());
        }

        check_magic(&mut file)?;
        let head_bytes = read_preamble_part(&mut file)?;
        let manifest_bytes = read_preamble_part(&mut file)?;

        let head = decode_header(&head_bytes)?;
        let manifest = Manifest::decode(&manifest_bytes)
            .map_err(|error| format!("its list of files: {error}"))?;

        let files_at = file.stream_position()?;
        let expected = files_at.saturating_add(manifest.total_bytes());
        let size = metadata.len();
        if size != expected {
            let defect = if size < expected { "cut off" } else { "damaged" };
            return Err(format!("{defect}: it has {size} bytes instead of {expected}").into());
        }

        Ok(Self { path: path.to_owned(), file, head, manifest, files_at })
    }

    /// Checks each file in the backup against its hash in the manifest.
    fn verify(&mut self) -> Result<(), RestoreError> {
        let path = self.path.clone();
        let mut hash = Context::new(&SHA256);
        self.for_each_chunk(|file, offset, bytes| {
            hash.update(bytes);
            if offset + (bytes.len() as u64) < file.size {
                return Ok(());
            }

            // The file is complete. Take its hash, and start a new one for the next file.
            let digest = std::mem::replace(&mut hash, Context::new(&SHA256)).finish();
            if digest.as_ref() != file.sha256 {
                let message = format!("damaged: the hash of {} does not match", file.name);
                return Err(file_error(&path, message));
            }
            Ok(())
        })
    }

    /// Installs the files in the backup as the tables of a Raft group.
    fn install(&mut self, group: &RaftGroupStorage) -> Result<(), RestoreError> {
        let mut writer = group.snapshots.begin_receive(self.manifest.clone())?;
        self.for_each_chunk(|file, offset, bytes| {
            Ok(writer.write_chunk(&file.name, offset, bytes)?)
        })?;
        writer.finish()?.install()?;
        Ok(())
    }

    /// Reads all files in chunks, and calls `visit` with the file, the offset and the bytes. An
    /// empty file has one chunk.
    fn for_each_chunk(
        &mut self,
        mut visit: impl FnMut(&ManifestFile, u64, &[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        let path = &self.path;
        let failed = |error: io::Error| file_error(path, error);
        self.file.seek(SeekFrom::Start(self.files_at)).map_err(failed)?;

        let mut buffer = vec![0; CHUNK_BYTES];
        for file in &self.manifest.files {
            for offset in (0..file.size.max(1)).step_by(CHUNK_BYTES) {
                let length = (file.size - offset).min(CHUNK_BYTES as u64) as usize;
                let chunk = &mut buffer[..length];
                self.file.read_exact(chunk).map_err(failed)?;
                visit(file, offset, chunk)?;
            }
        }
        Ok(())
    }
}

fn file_error(path: &Path, error: impl Display) -> RestoreError {
    RestoreError::File { path: path.to_owned(), problem: error.to_string() }
}

/// Opens a local file. If `path` is an S3 URL, downloads the backup to a temporary file instead.
async fn open_or_download(path: &Path) -> Result<File, BoxError> {
    let Some(place) = path.to_str().and_then(|path| path.strip_prefix(store::S3_URL_PREFIX)) else {
        return Ok(File::open(path)?);
    };

    let mut copy = tempfile::tempfile()?;
    store::download(place, &mut copy).await?;
    copy.rewind()?;
    Ok(copy)
}

/// Reads the first bytes of a file, and checks that they mark a backup in this release's format.
fn check_magic(file: &mut File) -> Result<(), BoxError> {
    let mut magic = Vec::new();
    file.take(MAGIC.len() as u64).read_to_end(&mut magic)?;

    if magic == MAGIC {
        Ok(())
    } else if magic.starts_with(MAGIC_PREFIX) {
        Err("has a newer format; restore it with the release that wrote it".into())
    } else {
        Err("not a backup of a sched cluster".into())
    }
}

/// Decodes a backup's header, and checks that this release supports its feature level.
fn decode_header(bytes: &[u8]) -> Result<BackupHeader, String> {
    let head: BackupHeader = codec::decode(Kind::Backup, bytes).map_err(|error| match error {
        DecodeError::Version(version) => {
            describe_other_format(version.into(), codec::VERSION.into())
        }
        error => format!("damaged: its head: {error}"),
    })?;

    if head.level > SUPPORTED_FEATURE_LEVEL_MAX {
        return Err(format!(
            "made at feature level {} by release {}, this release supports \
             {SUPPORTED_FEATURE_LEVEL_MAX}; use that release or a newer one",
            head.level, head.release
        ));
    }
    Ok(head)
}

/// Reads the bytes of the header or of the manifest.
fn read_preamble_part(file: &mut File) -> Result<Vec<u8>, BoxError> {
    match read_length_prefixed(file) {
        Ok(bytes) => Ok(bytes),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err("cut off in its head".into()),
        Err(error) => Err(error.into()),
    }
}

/// Reads a 4-byte length, and then that many bytes.
fn read_length_prefixed(file: &mut File) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > RECORD_BYTES_MAX {
        let message = "damaged: a part of the head is too long";
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }

    let mut bytes = vec![0; length];
    file.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
