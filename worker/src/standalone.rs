//! The stand-alone worker, `schedworker`. It stores no cluster state, opens no port, and finds the
//! leader through any node.
//!
//! `schedworker` runs the same code as a node's built-in worker, and adds the things that the
//! built-in worker gets from its node: a locked data folder, a name and credentials. The data
//! folder stores the cluster's id, so that the worker's journal is never used with another cluster.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sched_client::{ClientError, Credentials};
use tokio::sync::watch;

use crate::config::WorkerConfig;
use crate::traces::Tracer;
use crate::{
    TaskOptions, Worker, WorkerClock, WorkerError, WorkerHandle, WorkerOptions, WorkerStatus,
    supervisor_client,
};

/// The file that a worker locks while it uses the data folder.
const LOCK_FILE: &str = "LOCK";
/// The file that stores the worker's generated name.
const NAME_FILE: &str = "NAME";
/// The file that stores the id of the cluster to which the data folder belongs.
const CLUSTER_FILE: &str = "CLUSTER";
/// A file that exists only in a node's data folder. A worker rejects any data folder that contains
/// this file.
const NODE_FILE: &str = "IDENTITY";
/// Maximum size of the files `NAME` and `CLUSTER`.
const FILE_BYTES_MAX: u64 = 1024;
/// The mode bit that lets every user read a file.
const READABLE_BY_ALL: u32 = 0o004;

/// Why a stand-alone worker did not start.
#[derive(Debug, thiserror::Error)]
pub enum StandaloneError {
    /// The folder could not be used.
    #[error("{path}: {source}; check its owner and the disk", path = path.display())]
    Folder {
        /// The file or folder concerned.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another worker uses the folder.
    #[error("{} is in use by another worker; each needs a folder of its own", .0.display())]
    InUse(PathBuf),
    /// The folder is the data folder of a node.
    #[error("{} is the data folder of a node; a worker needs a folder of its own", .0.display())]
    OfANode(PathBuf),
    /// The folder has foreign files, and no worker has used it.
    #[error("{} is not empty; a worker needs a folder of its own", .0.display())]
    NotEmpty(PathBuf),
    /// There are no credentials.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Other users have access to the folder.
    #[error(transparent)]
    Access(#[from] sched_ownership::AccessError),
    /// The worker could not be started.
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// The folder of a stand-alone worker.
#[derive(Debug)]
struct Folder {
    dir: PathBuf,
    name: String,
    /// A file lock that keeps other workers from using the folder.
    _lock: File,
}

impl Folder {
    /// Opens or creates the data folder, makes it private, and locks it against other workers. If
    /// `name` is not empty, it is used instead of the generated worker name.
    fn open(dir: &Path, name: &str) -> Result<Self, StandaloneError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| StandaloneError::Folder { path, source }
        };
        fs::create_dir_all(dir).map_err(failed(dir))?;
        if dir.join(NODE_FILE).exists() {
            return Err(StandaloneError::OfANode(dir.to_owned()));
        }
        // Reject a mistyped path before its files lose their permissions. A new volume or home
        // folder may have hidden files.
        let is_foreign = |file: &str| {
            !file.starts_with('.')
                && ![LOCK_FILE, NAME_FILE, CLUSTER_FILE, "worker", "lost+found"].contains(&file)
        };
        let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
        if entries.any(|entry| is_foreign(&entry.file_name().to_string_lossy()))
            && !dir.join(LOCK_FILE).exists()
        {
            return Err(StandaloneError::NotEmpty(dir.to_owned()));
        }
        // Exempt these folders from the ownership check, because runs put symbolic links and files
        // owned by other users into them.
        let files_of_runs = ["work", "namespaces", "output", "results"]
            .map(|folder| dir.join("worker").join(folder));
        sched_ownership::restrict_to_owner(dir, &files_of_runs)?;
        let path = dir.join(LOCK_FILE);
        let lock = File::options().create(true).append(true).open(&path).map_err(failed(&path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StandaloneError::InUse(dir.to_owned())),
            Err(TryLockError::Error(e)) => return Err(failed(&path)(e)),
        }
        let path = dir.join(NAME_FILE);
        let known = read(&path).map_err(failed(&path))?;
        let name = match known {
            _ if !name.is_empty() => name.to_owned(),
            Some(known) => known,
            None => {
                let made = format!("{}-{:08x}", hostname(), rand::random::<u32>());
                write(dir, NAME_FILE, format!("{made}\n")).map_err(failed(&path))?;
                made
            }
        };
        let dir = dir.to_owned();
        Ok(Self { dir, name, _lock: lock })
    }

    /// Returns the id of the cluster that the folder belongs to, or an empty string if the id is
    /// not known yet.
    fn cluster(&self) -> String {
        let known = read(&self.dir.join(CLUSTER_FILE));
        known.ok().flatten().unwrap_or_default()
    }

    /// Stores the id of the folder's cluster, unless the folder has one. From then on, the leaders
    /// of other clusters refuse the worker.
    fn bind_to_cluster(&self, cluster: &str) -> io::Result<()> {
        if read(&self.dir.join(CLUSTER_FILE))?.is_none() {
            write(&self.dir, CLUSTER_FILE, format!("{cluster}\n"))?;
        }
        Ok(())
    }
}

/// Reads a one-line file. Returns `None` if the file is missing or empty.
fn read(path: &Path) -> io::Result<Option<String>> {
    match fs::metadata(path) {
        Ok(meta) if meta.len() > FILE_BYTES_MAX => {
            Err(io::Error::other("is larger than it can be"))
        }
        Ok(_) => {
            let text = fs::read_to_string(path)?;
            Ok(Some(text.trim().to_owned()).filter(|text| !text.is_empty()))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Writes a file atomically.
pub(crate) fn write(dir: &Path, file: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
    let draft = dir.join(format!("{file}.new"));
    let mut new =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
    new.write_all(content.as_ref())?;
    new.sync_all()?;
    fs::rename(&draft, dir.join(file))?;
    File::open(dir)?.sync_all()
}

/// Returns the host name, reduced to the characters and length that a worker's name allows.
pub(crate) fn hostname() -> String {
    let name = sched_client::machine::host_name().unwrap_or_default();
    let plain = name.chars().filter(|c| c.is_ascii_alphanumeric() || ".-_".contains(*c));
    // Truncate the host name, so that the worker's name stays within 256 bytes after the random
    // suffix is added.
    let short: String = plain.take(200).collect();
    if short.is_empty() { "worker".to_owned() } else { short }
}

/// Returns the worker's credentials. They come from the token file if it is set, else from the
/// cluster key file, else from the environment. Reads the token once, so that a mistake shows at
/// startup.
fn credentials(
    token_file: Option<&Path>,
    key_file: Option<&Path>,
) -> Result<Credentials, ClientError> {
    let environment = |name: &str| match token_file {
        Some(file) if name == "SCHED_TOKEN_FILE" => Some(file.as_os_str().to_owned()),
        Some(_) if name == "SCHED_TOKEN" => None,
        _ => std::env::var_os(name),
    };
    let credentials = match key_file.filter(|_| token_file.is_none()) {
        Some(file) => Credentials::from_cluster_key_file(file),
        None => Credentials::find(&environment, None)?,
    };
    credentials.token()?;
    Ok(credentials)
}

/// Waits until a leader sends the cluster's id, and then stores the id in the worker's data folder.
/// If the folder already has a cluster id, that id is kept.
async fn store_cluster_id(folder: Arc<Folder>, mut status: watch::Receiver<WorkerStatus>) {
    let named = status.wait_for(|status| status.engine.cluster.is_some()).await;
    if let Some(cluster) = named.ok().and_then(|status| status.engine.cluster.clone())
        && let Err(error) = folder.bind_to_cluster(&cluster)
    {
        tracing::error!(
            dir = %folder.dir.display(),
            %error,
            "the cluster of the folder was not noted"
        );
    }
}

/// A running stand-alone worker.
#[derive(Debug)]
pub struct StandaloneWorker {
    config: WorkerConfig,
    worker: WorkerHandle,
    tracer: Tracer,
    _folder: Arc<Folder>,
}

impl StandaloneWorker {
    /// Opens the data folder, loads the credentials, and starts the worker. Does not wait for the
    /// cluster.
    ///
    /// # Errors
    /// Fails if the folder, the credentials or the journal cannot be used. The error says how to
    /// fix the problem.
    pub fn start(mut config: WorkerConfig) -> Result<Self, StandaloneError> {
        let folder = Arc::new(Folder::open(&config.data_dir, &config.name)?);
        config.name.clone_from(&folder.name);
        for file in config.token_file.iter().chain([&config.mail.password_file]) {
            if fs::metadata(file).is_ok_and(|meta| meta.mode() & READABLE_BY_ALL != 0) {
                tracing::warn!(
                    file = %file.display(),
                    "commands can read this file; run `chmod 600` on it"
                );
            }
        }
        let credentials =
            credentials(config.token_file.as_deref(), config.cluster_key_file.as_deref())?;
        let known = folder.clone();
        let mut join = config.join.clone();
        // Begin at a random address, so that workers that start together do not all contact the
        // same node first.
        let first = rand::random_range(0..join.len());
        join.rotate_left(first);
        let (_, nodes) = watch::channel(join);
        let tracer = Tracer::start(&config.otlp_endpoint, "schedworker", &config.name);
        let options = WorkerOptions {
            name: config.name.clone(),
            slots: config.slots,
            labels: config.labels.clone(),
            dedicated: config.dedicated,
            temporary: config.temporary,
            node: None,
            dir: folder.dir.join("worker"),
            nodes,
            clock: WorkerClock::system(),
            supervisor: supervisor_client::supervisor_program_path(),
            containment: config.containment,
            tasks: TaskOptions {
                rules: config.owner.clone(),
                data_dir: folder.dir.clone(),
                // The cluster counts as local only if the worker also uses this user's own cluster
                // key. Loopback addresses alone do not prove it, because a shared cluster can have
                // a node on this machine.
                is_local: config.joins_by_loopback()
                    && credentials.is_own_cluster_key(&|name| std::env::var_os(name)),
            },
            tracer: tracer.clone(),
            mail: config.mail.options(move || known.cluster()),
            node_tasks: None,
        };
        let worker = Worker::start(options, credentials)?;
        tokio::spawn(store_cluster_id(folder.clone(), worker.status()));
        Ok(Self { config, worker, tracer, _folder: folder })
    }

    /// Returns the configuration, with the generated name if no name was configured.
    pub fn config(&self) -> &WorkerConfig {
        &self.config
    }

    /// Returns a channel with the worker's current status and all later updates.
    pub fn status(&self) -> watch::Receiver<WorkerStatus> {
        self.worker.status()
    }

    /// Stops the worker: see [`WorkerHandle::stop`].
    pub async fn stop(self) {
        self.worker.stop(self.config.drain_timeout()).await;
        self.tracer.flush().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_folder_is_locked_and_keeps_worker_name_and_cluster_id() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("w");
        let folder = Folder::open(&path, "").unwrap();
        let name = folder.name.clone();
        assert!(
            name.rsplit_once('-').is_some_and(|(host, made)| !host.is_empty() && made.len() == 8),
            "{name}"
        );
        assert!(matches!(Folder::open(&path, ""), Err(StandaloneError::InUse(_))));
        assert_eq!(folder.cluster(), "");
        folder.bind_to_cluster("c1").unwrap();
        folder.bind_to_cluster("c1").unwrap();
        assert_eq!(folder.cluster(), "c1");
        folder.bind_to_cluster("c2").unwrap();
        assert_eq!(folder.cluster(), "c1");
        drop(folder);
        assert_eq!(Folder::open(&path, "").unwrap().name, name, "made once");
        assert_eq!(Folder::open(&path, "other").unwrap().name, "other", "what is said wins");
        fs::write(path.join(NODE_FILE), "x").unwrap();
        assert!(matches!(Folder::open(&path, ""), Err(StandaloneError::OfANode(_))));
    }

    #[test]
    fn folder_with_foreign_files_is_refused_and_keeps_its_permissions() {
        use std::os::unix::fs::PermissionsExt;
        for name in ["notes", NODE_FILE] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(name);
            fs::write(&file, "x").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
            assert!(Folder::open(dir.path(), "").is_err(), "{name}");
            assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o644, "{name}");
        }
    }

    #[test]
    fn token_file_overrides_environment_and_is_read_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let error = credentials(Some(&file), Some(dir.path())).unwrap_err().to_string();
        assert!(error.contains("token: does not exist"), "{error}");
        let token = sched_fake::admin_token();
        fs::write(&file, token.to_text().as_bytes()).unwrap();
        let found = credentials(Some(&file), Some(dir.path())).unwrap().token().unwrap();
        assert_eq!(found.to_text().as_str(), token.to_text().as_str());
    }
}
