//! The stand-alone worker, `schedworker`. It stores nothing of the cluster, opens no port, and finds the leader through any node.
//!
//! It wraps the same worker that a node has, and adds what a node would provide: a locked data folder, a name and credentials. The folder
//! remembers its cluster, so that its journal is never used with another one.

use crate::config::WorkerConfig;
use crate::output::OutputLimits;
use crate::traces::Tracer;
use crate::{
    GRACE_DEFAULT, TaskOptions, Worker, WorkerClock, WorkerError, WorkerHandle, WorkerOptions, WorkerStatus,
    supervisor_client,
};
use sched_client::{Client, ClientError, Credentials, v1};
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Locked while a worker uses the folder.
const LOCK_FILE: &str = "LOCK";
/// The name that was generated with the folder.
const NAME_FILE: &str = "NAME";
/// The cluster that the folder belongs to.
const CLUSTER_FILE: &str = "CLUSTER";
/// A file that only the folder of a node has.
const NODE_FILE: &str = "IDENTITY";
/// Maximum size of the files `NAME` and `CLUSTER`.
const FILE_BYTES_MAX: u64 = 1024;
/// The mode bit that lets every user read a file.
const READABLE_BY_ALL: u32 = 0o004;
/// Pause before asking the cluster for its id again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a stand-alone worker did not start.
#[derive(Debug, thiserror::Error)]
pub enum StandaloneError {
    /// The folder could not be used.
    #[error("{path}: {source}; check its owner and the disk", path = path.display())]
    Folder {
        /// The file or folder concerned.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Another worker uses the folder.
    #[error("{} is in use by another worker; each needs a folder of its own", .0.display())]
    InUse(PathBuf),
    /// The folder is a node's.
    #[error("{} is the data folder of a node; a worker needs a folder of its own", .0.display())]
    OfANode(PathBuf),
    /// The folder belongs to another cluster.
    #[error(
        "{dir} belongs to a worker of cluster {known}, the nodes of --join are cluster {found}; join the old one, or start with an empty folder",
        dir = dir.display()
    )]
    OtherCluster {
        /// The folder.
        dir: PathBuf,
        /// Cluster id that is stored in the folder.
        known: String,
        /// Cluster id that the nodes report.
        found: String,
    },
    /// An address is not acceptable, or there are no credentials.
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
    /// Keeps other workers out of the folder.
    _lock: File,
}

impl Folder {
    /// Opens or creates the folder, and keeps others out of it. `name` takes precedence over the generated one.
    fn open(dir: &Path, name: &str) -> Result<Self, StandaloneError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| StandaloneError::Folder { path, source }
        };
        fs::create_dir_all(dir).map_err(failed(dir))?;
        // Runs put links and files of other users into their folders.
        let files_of_runs = ["work", "namespaces", "output", "results"].map(|folder| dir.join("worker").join(folder));
        sched_ownership::restrict_to_owner(dir, &files_of_runs)?;
        if dir.join(NODE_FILE).exists() {
            return Err(StandaloneError::OfANode(dir.to_owned()));
        }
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
                write(dir, NAME_FILE, &made).map_err(failed(&path))?;
                made
            }
        };
        let dir = dir.to_owned();
        Ok(Self { dir, name, _lock: lock })
    }

    /// Returns the id of the cluster that the folder belongs to, or an empty string while it is unknown.
    fn cluster(&self) -> String {
        let known = read(&self.dir.join(CLUSTER_FILE));
        known.ok().flatten().unwrap_or_default()
    }

    /// Checks that the folder belongs to this cluster, or notes that it does from now on.
    fn bind_to_cluster(&self, cluster: &str) -> Result<(), StandaloneError> {
        let path = self.dir.join(CLUSTER_FILE);
        let failed = |source| StandaloneError::Folder { path: path.clone(), source };
        match read(&path).map_err(failed)? {
            Some(known) if known == cluster => Ok(()),
            Some(known) => {
                Err(StandaloneError::OtherCluster { dir: self.dir.clone(), known, found: cluster.to_owned() })
            }
            None => write(&self.dir, CLUSTER_FILE, cluster).map_err(failed),
        }
    }
}

/// Returns the one line of a file; nothing when there is no file or nothing in it.
fn read(path: &Path) -> io::Result<Option<String>> {
    match fs::metadata(path) {
        Ok(meta) if meta.len() > FILE_BYTES_MAX => Err(io::Error::other("is larger than it can be")),
        Ok(_) => {
            let text = fs::read_to_string(path)?;
            Ok(Some(text.trim().to_owned()).filter(|text| !text.is_empty()))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Writes a file whole or not at all.
fn write(dir: &Path, file: &str, text: &str) -> io::Result<()> {
    let draft = dir.join(format!("{file}.new"));
    let mut new = File::create(&draft)?;
    new.write_all(text.as_bytes())?;
    new.write_all(b"\n")?;
    new.sync_all()?;
    fs::rename(&draft, dir.join(file))?;
    File::open(dir)?.sync_all()
}

/// Returns the host name, reduced to the characters and length that a worker's name allows.
pub(crate) fn hostname() -> String {
    let name = sched_client::machine::host_name().unwrap_or_default();
    let plain = name.chars().filter(|c| c.is_ascii_alphanumeric() || ".-_".contains(*c));
    // The name of a worker has at most 256 bytes, including its suffix.
    let short: String = plain.take(200).collect();
    if short.is_empty() { "worker".to_owned() } else { short }
}

/// Returns the credentials: the token file, the cluster key, or those of the environment. Reads the token, so that a mistake shows at once.
fn credentials(token_file: Option<&Path>, key_file: Option<&Path>) -> Result<Credentials, ClientError> {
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

/// Notes the cluster that a leader names, unless the folder belongs to one already.
async fn store_cluster_id(folder: Arc<Folder>, mut status: watch::Receiver<WorkerStatus>) {
    let named = status.wait_for(|status| status.engine.cluster.is_some()).await;
    if let Some(cluster) = named.ok().and_then(|status| status.engine.cluster.clone())
        && let Err(error) = folder.bind_to_cluster(&cluster)
    {
        tracing::error!(%error, "the cluster of the folder was not noted");
    }
}

/// A stand-alone worker whose folder is open.
#[derive(Debug)]
pub struct StandaloneWorker {
    config: WorkerConfig,
    folder: Folder,
    credentials: Credentials,
    client: Client,
}

impl StandaloneWorker {
    /// Opens the folder.
    ///
    /// # Errors
    /// Says what is wrong with the folder, the credentials or an address, and what to do about it.
    pub fn open(mut config: WorkerConfig) -> Result<Self, StandaloneError> {
        let folder = Folder::open(&config.data_dir, &config.name)?;
        config.name.clone_from(&folder.name);
        for file in config.token_file.iter().chain([&config.mail.password_file]) {
            if fs::metadata(file).is_ok_and(|meta| meta.mode() & READABLE_BY_ALL != 0) {
                tracing::warn!(file = %file.display(), "commands can read this file; run `chmod 600` on it");
            }
        }
        let credentials = credentials(config.token_file.as_deref(), config.cluster_key_file.as_deref())?;
        let client = Client::builder().endpoints(&config.join).credentials(credentials.clone());
        Ok(Self { client: client.build()?, config, folder, credentials })
    }

    /// Returns the configuration, with the name that the folder gave.
    pub fn config(&self) -> &WorkerConfig {
        &self.config
    }

    /// Starts the worker. A new one first waits until some node has said which cluster this is.
    ///
    /// # Errors
    /// The folder belongs to another cluster, or the worker cannot be started.
    pub async fn start(self) -> Result<RunningWorker, StandaloneError> {
        if let Some(cluster) = self.fetch_cluster_id().await {
            self.folder.bind_to_cluster(&cluster)?;
        }
        let Self { config, folder, credentials, .. } = self;
        let folder = Arc::new(folder);
        let known = folder.clone();
        let mut join = config.join.clone();
        // Workers that start together do not all ask the same node first.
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
            output: OutputLimits::default(),
            grace: GRACE_DEFAULT,
            supervisor: Some(supervisor_client::supervisor_program_path()),
            containment: config.containment,
            tasks: TaskOptions {
                rules: config.owner.clone(),
                data_dir: folder.dir.clone(),
                // Loopback addresses alone are not enough, because a shared cluster can have a node on this machine.
                is_local: config.joins_by_loopback() && credentials.is_own_cluster_key(&|name| std::env::var_os(name)),
            },
            tracer: tracer.clone(),
            mail: config.mail.options(move || known.cluster()),
            node_tasks: None,
        };
        let worker = Worker::start(options, credentials)?;
        tokio::spawn(store_cluster_id(folder.clone(), worker.status()));
        Ok(RunningWorker { config, worker, tracer, _folder: folder })
    }

    /// Asks the nodes for the cluster's id until one replies. Returns `None` if the token has no right to ask. A folder that knows its
    /// cluster gets only one try, because it may have runs to adopt. In both cases the leader checks the id later.
    async fn fetch_cluster_id(&self) -> Option<String> {
        let mut silent = false;
        loop {
            match self.client.status().await {
                Ok(status) if !status.cluster.is_empty() => return Some(status.cluster),
                Err(e) if e.refusal() == Some(v1::FailureKind::Denied) => return None,
                _ if !self.folder.cluster().is_empty() => return None,
                // Logged once, because it may take long.
                Ok(_) if !silent => tracing::info!("the nodes have not formed a cluster yet; waiting for it"),
                Err(e) if !silent => tracing::warn!(error = %e, "no node of --join answers; trying until one does"),
                _ => {}
            }
            silent = true;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// A stand-alone worker that runs.
#[derive(Debug)]
pub struct RunningWorker {
    config: WorkerConfig,
    worker: WorkerHandle,
    tracer: Tracer,
    _folder: Arc<Folder>,
}

impl RunningWorker {
    /// Returns what the worker is doing, now and from now on.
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
        assert!(name.rsplit_once('-').is_some_and(|(host, made)| !host.is_empty() && made.len() == 8), "{name}");
        assert!(matches!(Folder::open(&path, ""), Err(StandaloneError::InUse(_))));
        assert_eq!(folder.cluster(), "");
        folder.bind_to_cluster("c1").unwrap();
        folder.bind_to_cluster("c1").unwrap();
        assert_eq!(folder.cluster(), "c1");
        let other = folder.bind_to_cluster("c2").unwrap_err().to_string();
        assert!(other.contains("cluster c1") && other.contains("cluster c2"), "{other}");
        drop(folder);
        assert_eq!(Folder::open(&path, "").unwrap().name, name, "made once");
        assert_eq!(Folder::open(&path, "other").unwrap().name, "other", "what is said wins");
        fs::write(path.join(NODE_FILE), "x").unwrap();
        assert!(matches!(Folder::open(&path, ""), Err(StandaloneError::OfANode(_))));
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
