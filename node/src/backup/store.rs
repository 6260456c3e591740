//! Where scheduled backups are kept: a folder, or a bucket of an S3-compatible store.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, WriteMultipart};
use tower::BoxError;

/// URL prefix that identifies an S3 bucket.
pub(crate) const S3_URL_PREFIX: &str = "s3://";
/// File name suffix of backups. Pruning never deletes files without this suffix.
const FILE_SUFFIX: &str = ".backup";

/// Maximum number of parts of a multipart upload that are sent concurrently.
const CONCURRENT_PARTS_MAX: usize = 4;
/// Size of one part of a multipart upload. S3 allows 10,000 parts, so a backup can be up to
/// 156 GiB.
const PART_BYTES: usize = 16 * 1024 * 1024;

/// The folder or bucket that stores one cluster's backups.
pub(super) struct Store {
    store: Arc<dyn ObjectStore>,
    folder: Path,
    /// File name prefix that identifies the cluster, so that several clusters can share a folder.
    prefix: String,
}

/// A backup that is being written. It becomes visible when it is complete.
pub(super) struct Upload {
    /// `None` once the upload is finished or aborted.
    parts: Option<WriteMultipart>,
}

impl Store {
    /// Opens `/folder` or `s3://bucket/folder`. A bucket's credentials, region and endpoint come
    /// from the standard `AWS_…` environment variables, or from the machine's instance metadata.
    ///
    /// # Errors
    /// Fails if `location` is neither an absolute path nor an S3 URL, or if the bucket's settings
    /// are incomplete.
    pub(super) fn open(location: &str, cluster: &str) -> Result<Self, BoxError> {
        let (store, folder) = if let Some(bucket_and_path) = location.strip_prefix(S3_URL_PREFIX) {
            open_bucket(bucket_and_path)?
        } else if location.starts_with('/') {
            (open_folder(location)?, Path::default())
        } else {
            let message =
                format!("{location:?} is neither an absolute folder nor s3://BUCKET/FOLDER");
            return Err(message.into());
        };

        let short_cluster_id = cluster.get(..8).unwrap_or(cluster);
        let prefix = format!("sched-{short_cluster_id}-");
        Ok(Self { store, folder, prefix })
    }

    /// Returns the file name for a backup made at `at_ms`. The names sort chronologically.
    pub(super) fn backup_name(&self, at_ms: i64) -> String {
        format!("{}{at_ms:014}{FILE_SUFFIX}", self.prefix)
    }

    /// Begins to write a backup.
    ///
    /// # Errors
    /// Fails if the store rejects the upload.
    pub(super) async fn begin_upload(&self, name: &str) -> Result<Upload, BoxError> {
        let path = self.folder.clone().join(name);
        let upload = self.store.put_multipart(&path).await?;
        let parts = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
        Ok(Upload { parts: Some(parts) })
    }

    /// Keeps this cluster's newest `keep` backups and deletes the rest. Returns the names of the
    /// deleted files.
    ///
    /// `written` is the name of the backup that was just written. Backups whose names sort after it
    /// were made while a clock was ahead. They are not deleted and do not count towards `keep`.
    ///
    /// # Errors
    /// Fails if the backups cannot be listed or deleted.
    pub(super) async fn prune(&self, written: &str, keep: usize) -> Result<Vec<String>, BoxError> {
        // Do not list subfolders. They may contain copies of backups, or be unreadable, like
        // `lost+found`.
        let objects = self.store.list_with_delimiter(Some(&self.folder)).await?.objects;
        let names: Vec<String> = objects
            .iter()
            .filter_map(|object| object.location.filename())
            .filter(|name| *name <= written)
            .map(str::to_owned)
            .collect();

        let excess = excess_backups(names, &self.prefix, keep);
        for name in &excess {
            let path = self.folder.clone().join(name.as_str());
            self.store.delete(&path).await?;
        }
        Ok(excess)
    }
}

impl Upload {
    /// Appends bytes to the upload. Waits while too many parts are in flight.
    ///
    /// # Errors
    /// Fails if the store rejected a part.
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), BoxError> {
        if let Some(parts) = &mut self.parts {
            parts.wait_for_capacity(CONCURRENT_PARTS_MAX).await?;
            parts.put(bytes);
        }
        Ok(())
    }

    /// Completes the backup, even if the caller stops waiting.
    ///
    /// # Errors
    /// Fails if the store rejected a part. No partial backup is left behind.
    pub(super) async fn finish(mut self) -> Result<(), BoxError> {
        if let Some(parts) = self.parts.take() {
            tokio::spawn(parts.finish()).await??;
        }
        Ok(())
    }

    /// Cancels the upload and removes the parts that were already written.
    fn abort(&mut self) -> impl Future<Output = ()> + use<> {
        let parts = self.parts.take();
        async move {
            if let Some(parts) = parts
                && let Err(error) = parts.abort().await
            {
                tracing::warn!(%error, "parts of a failed backup were not removed");
            }
        }
    }
}

/// Aborts an upload that was not finished, because its backup has failed or was stopped.
impl Drop for Upload {
    fn drop(&mut self) {
        tokio::spawn(self.abort());
    }
}

/// Opens a local folder, and creates it if it is missing.
fn open_folder(folder: &str) -> Result<Arc<dyn ObjectStore>, BoxError> {
    std::fs::create_dir_all(folder).map_err(|error| format!("{folder}: {error}"))?;
    let store = LocalFileSystem::new_with_prefix(folder)?.with_fsync(true);
    Ok(Arc::new(store))
}

/// Opens `BUCKET/PATH`. An endpoint that begins with `http://` is used without TLS.
fn open_bucket(bucket_and_path: &str) -> Result<(Arc<dyn ObjectStore>, Path), BoxError> {
    let (bucket, path) = bucket_and_path.split_once('/').unwrap_or((bucket_and_path, ""));
    let store =
        AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true).build()?;
    let path = Path::parse(path.trim_matches('/'))?;
    Ok((Arc::new(store), path))
}

/// Downloads a backup into the writer `to`. `bucket_and_path` is either `BUCKET/FILE`, or
/// `BUCKET/FOLDER` for the newest backup in that folder. The writes block the thread.
///
/// # Errors
/// Fails if the store rejects the request or the copy cannot be written. Also fails if the folder
/// contains no backup, or contains backups from several clusters.
pub(crate) async fn download(bucket_and_path: &str, to: &mut impl Write) -> Result<(), BoxError> {
    let (store, mut path) = open_bucket(bucket_and_path)?;
    if !bucket_and_path.ends_with(FILE_SUFFIX) {
        let objects = store.list_with_delimiter(Some(&path)).await?.objects;
        let names = objects.iter().filter_map(|object| object.location.filename());
        path = path.join(newest_backup(names)?);
    }

    let mut parts = store.get(&path).await?.into_stream();
    while let Some(part) = parts.try_next().await? {
        to.write_all(&part).map_err(|error| format!("its copy in TMPDIR: {error}"))?;
    }
    Ok(())
}

/// Picks the newest scheduled backup from a folder's file names. Fails if there is no backup, or if
/// the backups come from several clusters.
fn newest_backup<'a>(names: impl Iterator<Item = &'a str>) -> Result<&'a str, String> {
    let mut by_cluster = BTreeMap::new();
    for name in names.filter(|name| name.starts_with("sched-") && name.ends_with(FILE_SUFFIX)) {
        let cluster = name.rsplit_once('-').map(|(cluster, _)| cluster);
        let newest = by_cluster.entry(cluster).or_insert(name);
        *newest = name.max(newest);
    }

    let candidates: Vec<&str> = by_cluster.into_values().collect();
    match candidates[..] {
        [] => Err("the folder has no backup".to_owned()),
        [name] => Ok(name),
        _ => Err(format!(
            "the folder has backups of several clusters; add the name of one: {}",
            candidates.join(", ")
        )),
    }
}

/// Returns the names of the backups to delete so that only the newest `keep` backups remain.
fn excess_backups(mut names: Vec<String>, prefix: &str, keep: usize) -> Vec<String> {
    names.retain(|name| name.starts_with(prefix) && name.ends_with(FILE_SUFFIX));
    names.sort();
    names.truncate(names.len().saturating_sub(keep));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a message when the upload is aborted.
    #[derive(Debug)]
    struct AbortRecorder(tokio::sync::mpsc::UnboundedSender<()>);

    #[tonic::async_trait]
    impl object_store::MultipartUpload for AbortRecorder {
        fn put_part(&mut self, _: object_store::PutPayload) -> object_store::UploadPart {
            Box::pin(std::future::pending())
        }

        async fn complete(&mut self) -> object_store::Result<object_store::PutResult> {
            std::future::pending().await
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            self.0.send(()).unwrap();
            Ok(())
        }
    }

    #[tokio::test]
    async fn dropped_upload_is_aborted() {
        let (recorder, mut aborted) = tokio::sync::mpsc::unbounded_channel();
        let parts = WriteMultipart::new(Box::new(AbortRecorder(recorder)));
        drop(Upload { parts: Some(parts) });
        assert_eq!(aborted.recv().await, Some(()));
    }

    #[test]
    fn only_the_oldest_backups_of_this_cluster_are_deleted() {
        let names = [
            "sched-a-3.backup",
            "sched-a-1.backup",
            "sched-b-0.backup",
            "sched-a-2.backup",
            "sched-a-0.txt",
        ];
        let excess = |keep| excess_backups(names.map(str::to_owned).to_vec(), "sched-a-", keep);
        assert_eq!(excess(1), ["sched-a-1.backup", "sched-a-2.backup"]);
        assert!(excess(3).is_empty() && excess(9).is_empty());
    }

    #[test]
    fn folder_resolves_to_newest_backup_unless_it_has_several_clusters() {
        let names = ["sched-a-2.backup", "sched-a-3.backup", "sched-a-1.backup", "z.backup"];
        assert_eq!(newest_backup(names.into_iter()), Ok("sched-a-3.backup"));
        let several = newest_backup(names.into_iter().chain(["sched-b-0.backup"])).unwrap_err();
        assert!(several.ends_with("sched-a-3.backup, sched-b-0.backup"), "{several}");
        assert!(newest_backup(["sched-a-1.txt"].into_iter()).is_err());
    }

    #[tokio::test]
    async fn backups_from_a_clock_that_was_ahead_do_not_replace_new_ones() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().to_str().unwrap(), "0123456789abcdef").unwrap();
        for at in [1, 900, 901, 2, 3] {
            std::fs::write(folder.path().join(store.backup_name(at)), "state").unwrap();
        }
        assert_eq!(store.prune(&store.backup_name(3), 2).await.unwrap(), [store.backup_name(1)]);
    }

    #[tokio::test]
    async fn a_folder_keeps_complete_backups_only() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().to_str().unwrap(), "0123456789abcdef").unwrap();
        for (at, complete) in [(1, true), (2, false), (3, true)] {
            let mut upload = store.begin_upload(&store.backup_name(at)).await.unwrap();
            upload.write(Bytes::from_static(b"state")).await.unwrap();
            if complete {
                upload.finish().await.unwrap();
            } else {
                upload.abort().await;
            }
        }

        // Copies elsewhere do not count.
        let archive = folder.path().join("archive");
        std::fs::create_dir(&archive).unwrap();
        std::fs::write(archive.join(store.backup_name(0)), "state").unwrap();
        assert_eq!(
            store.prune(&store.backup_name(3), 1).await.unwrap(),
            ["sched-01234567-00000000000001.backup"]
        );

        let left: Vec<_> = std::fs::read_dir(folder.path()).unwrap().collect();
        assert_eq!(left.len(), 2, "{left:?}");
        assert!(Store::open("backups", "0").is_err() && Store::open("ftp://x", "0").is_err());
    }
}
