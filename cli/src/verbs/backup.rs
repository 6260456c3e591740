//! `cluster backup`: writes the state of the cluster to a file.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use futures::StreamExt as _;
use sched_client::v1::{BackupEnd, BackupRequest};
use sched_core::Timestamp;
use serde::Serialize;
use tempfile::NamedTempFile;

use super::CommandContext;
use crate::args::Backup;
use crate::error::CliError;
use crate::{input, output};

/// Maximum length of a passphrase, in bytes.
const PASSPHRASE_BYTES_MAX: usize = 4096;

/// Number of bytes to write between two syncs. The backup may be on the same disk as a node's log.
/// One large sync at the end would then stall the log until the whole backup is on disk.
const BYTES_BETWEEN_SYNCS: usize = 1 << 20;

/// Summary of a written backup.
#[derive(Serialize)]
struct BackupSummary {
    file: String,
    bytes: u64,
    at: String,
    node: u64,
}

/// Writes a backup to a new file, or to standard output if the file is `-`.
pub(super) async fn back_up(cluster: &CommandContext, args: &Backup) -> Result<(), CliError> {
    let request = BackupRequest {
        without_key: args.without_key,
        passphrase: read_passphrase(args.passphrase_file.as_deref())?.into(),
    };
    if args.file.as_os_str() == "-" {
        stream_backup(cluster, request, output::write).await?;
        return Ok(());
    }

    let mut file = AtomicFile::create(&args.file)?;
    let end = tokio::select! {
        // An early return drops `file`, which deletes the incomplete backup.
        copied = stream_backup(cluster, request, |bytes| file.write(bytes)) => copied?,
        _ = tokio::signal::ctrl_c() => {
            return Err(CliError::Failed("interrupted, no backup was written".to_owned()));
        }
    };
    file.finish()?;

    let summary = BackupSummary {
        file: args.file.display().to_string(),
        bytes: end.bytes,
        at: Timestamp::from_millis(end.at_unix_ms).to_string(),
        node: end.node,
    };
    if !args.without_key && args.passphrase_file.is_none() {
        output::print_hint("the file contains the cluster key: every reader of it is an admin");
    }
    cluster.print(&summary, |summary| {
        format!("{}: {} bytes, as of {}\n", summary.file, summary.bytes, summary.at)
    })
}

/// Reads the passphrase, without trailing white space. It is empty if no file is given.
fn read_passphrase(file: Option<&Path>) -> Result<Vec<u8>, CliError> {
    let Some(file) = file else { return Ok(Vec::new()) };
    let invalid = |message: &str| {
        CliError::Usage(format!("--passphrase-file: {}: {message}", file.display()))
    };

    let bytes =
        input::read_file(file, PASSPHRASE_BYTES_MAX).map_err(|message| invalid(&message))?;
    match bytes.trim_ascii_end() {
        [] => Err(invalid("is empty")),
        passphrase => Ok(passphrase.to_vec()),
    }
}

/// Requests a backup, and passes each chunk to `write` until the backup is complete.
async fn stream_backup(
    cluster: &CommandContext,
    request: BackupRequest,
    mut write: impl FnMut(&[u8]) -> Result<(), CliError>,
) -> Result<BackupEnd, CliError> {
    let mut chunks = cluster.client.backup(request).await?;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        write(&chunk.data)?;
        if let Some(end) = chunk.end {
            return Ok(end);
        }
    }
    Err(CliError::Failed("the backup ended early; try again".to_owned()))
}

/// A file that has a temporary name while it is being written, and gets its final name once it is
/// complete. Only its owner can read it.
struct AtomicFile {
    path: PathBuf,
    folder: PathBuf,
    file: NamedTempFile,
    /// Bytes written since the last sync.
    unsynced: usize,
}

impl AtomicFile {
    fn create(path: &Path) -> Result<Self, CliError> {
        let failed = |message: &dyn std::fmt::Display| {
            CliError::Usage(format!("{}: {message}", path.display()))
        };
        if path.symlink_metadata().is_ok() {
            return Err(failed(&"exists already; choose another name, or delete it first"));
        }

        let folder = match path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder.to_owned(),
            _ => PathBuf::from("."),
        };
        let file = tempfile::Builder::new()
            .prefix(".sched-backup-")
            .tempfile_in(&folder)
            .map_err(|error| failed(&error))?;
        Ok(Self { path: path.to_owned(), folder, file, unsynced: 0 })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.file.write_all(bytes).map_err(file_error(&self.path))?;
        self.unsynced += bytes.len();

        if self.unsynced >= BYTES_BETWEEN_SYNCS {
            self.file.as_file().sync_data().map_err(file_error(&self.path))?;
            self.unsynced = 0;
        }
        Ok(())
    }

    /// Gives the file its final name, and makes both the content and the name durable.
    fn finish(self) -> Result<(), CliError> {
        let failed = file_error(&self.path);
        self.file.as_file().sync_all().map_err(&failed)?;
        self.file.persist_noclobber(&self.path).map_err(|error| failed(error.error))?;
        File::open(&self.folder).and_then(|folder| folder.sync_all()).map_err(failed)
    }
}

/// Returns a function for `map_err` that adds `path` to an I/O error.
fn file_error(path: &Path) -> impl Fn(std::io::Error) -> CliError {
    move |error| CliError::Failed(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_appears_complete_or_not_at_all() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("new");
        let files = || std::fs::read_dir(folder.path()).expect("a folder").count();
        let mut file = AtomicFile::create(&path).expect("no file yet");
        file.write(b"half").expect("room");
        drop(file);
        assert_eq!(files(), 0);
        let mut file = AtomicFile::create(&path).expect("no file yet");
        file.write(b"whole").expect("room");
        assert!(!path.exists());
        file.finish().expect("room");
        assert_eq!(std::fs::read(&path).expect("the file"), b"whole");
        assert!(AtomicFile::create(&path).is_err(), "it exists");
        assert_eq!(files(), 1);
    }
}
