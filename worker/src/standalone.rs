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
use sched_cron::Paths;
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

/// The file that stores the content of `/etc/machine-id` on the machine that the folder belongs to.
const MACHINE_FILE: &str = "MACHINE";

/// Number of characters of its machine id that tell a copy from an original with the same host
/// name.
const COPY_SUFFIX_CHARS: usize = 6;

/// A file that exists only in a node's data folder. A worker rejects any data folder that contains
/// this file.
const NODE_FILE: &str = "IDENTITY";

/// Maximum size of the files `NAME` and `CLUSTER`.
const FILE_BYTES_MAX: u64 = 1024;

/// The mode bit that lets every user read a file.
const READABLE_BY_ALL: u32 = 0o004;

/// Maximum length of the host name in a generated name. The worker's name must stay within 256
/// bytes after the random suffix is added.
const HOST_NAME_CHARS_MAX: usize = 200;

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
    /// `name` is not empty, it is used instead of the generated worker name. `machine` is set for a
    /// machine's own worker.
    fn open(dir: &Path, name: &str, machine: Option<&Paths>) -> Result<Self, StandaloneError> {
        fs::create_dir_all(dir).map_err(folder_error(dir))?;

        // Check that this is a worker's folder before making it private. Otherwise a mistyped path
        // would change the permissions of unrelated files.
        if dir.join(NODE_FILE).exists() {
            return Err(StandaloneError::OfANode(dir.to_owned()));
        }
        if has_foreign_files(dir) && !dir.join(LOCK_FILE).exists() {
            return Err(StandaloneError::NotEmpty(dir.to_owned()));
        }

        // Exempt these folders from the ownership check, because runs put symbolic links and files
        // owned by other users into them.
        let files_of_runs = ["work", "namespaces", "output", "results"]
            .map(|folder| dir.join("worker").join(folder));
        sched_ownership::restrict_to_owner(dir, &files_of_runs)?;

        let lock = lock_folder(dir)?;
        if let Some(paths) = machine {
            bind_to_machine(dir, paths).map_err(folder_error(dir))?;
        }
        let name = choose_name(dir, name)?;
        Ok(Self { dir: dir.to_owned(), name, _lock: lock })
    }

    /// Returns the id of the cluster that the folder belongs to, or an empty string if the id is
    /// not known yet.
    fn cluster(&self) -> String {
        let stored_id = read_line_file(&self.dir.join(CLUSTER_FILE));
        stored_id.ok().flatten().unwrap_or_default()
    }

    /// Stores the id of the folder's cluster, unless the folder has one. From then on, the leaders
    /// of other clusters refuse the worker.
    fn bind_to_cluster(&self, cluster: &str) -> io::Result<()> {
        if read_line_file(&self.dir.join(CLUSTER_FILE))?.is_none() {
            write(&self.dir, CLUSTER_FILE, format!("{cluster}\n"))?;
        }
        Ok(())
    }
}

/// Whether a folder has files that no worker has created. Hidden files do not count, because a new
/// volume or home folder may have some.
fn has_foreign_files(dir: &Path) -> bool {
    let Ok(entries) = fs::read_dir(dir) else { return false };

    let expected = [LOCK_FILE, NAME_FILE, CLUSTER_FILE, MACHINE_FILE, "worker", "lost+found"];
    let is_foreign = |file: &str| !file.starts_with('.') && !expected.contains(&file);
    entries.flatten().any(|entry| is_foreign(&entry.file_name().to_string_lossy()))
}

/// Locks a data folder against other workers, until the returned file is closed.
fn lock_folder(dir: &Path) -> Result<File, StandaloneError> {
    let path = dir.join(LOCK_FILE);
    let lock =
        File::options().create(true).append(true).open(&path).map_err(folder_error(&path))?;

    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(StandaloneError::InUse(dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(StandaloneError::Folder { path, source }),
    }
}

/// Ties a folder to this machine, and names its worker after the host. The name then stays,
/// whatever the host is called later.
///
/// If the folder comes from another machine, this one is a copy of that one's disk. It must not
/// pass for the original, so it starts over with a new journal and a new name.
fn bind_to_machine(dir: &Path, paths: &Paths) -> io::Result<()> {
    let machine_id = read_line_file(&paths.resolve("/etc/machine-id"))?.unwrap_or_default();
    let stored_id = read_line_file(&dir.join(MACHINE_FILE))?;
    let stored_name = read_line_file(&dir.join(NAME_FILE))?;

    let is_copy = !machine_id.is_empty() && stored_id.as_ref().is_some_and(|id| *id != machine_id);
    if is_copy {
        tracing::warn!(original = stored_name, "this machine is a copy, and joins as a new one");
        crate::journal::discard(&dir.join("worker"))?;
        sched_cron::forget_original(paths)?;
    }

    if is_copy || stored_name.is_none() {
        let mut name = hostname().split('.').next().unwrap_or_default().to_owned();
        if stored_name.is_some_and(|original| original.starts_with(&name)) {
            name.push('-');
            name.extend(machine_id.chars().take(COPY_SUFFIX_CHARS));
        }
        write(dir, NAME_FILE, format!("{name}\n"))?;
    }

    // This comes last, so that a crash repeats all of the above.
    if is_copy || stored_id.is_none() {
        write(dir, MACHINE_FILE, format!("{machine_id}\n"))?;
    }
    Ok(())
}

/// Returns the worker's name: the configured name, or else the name that the folder stores. If
/// there is neither, generates a name and stores it.
fn choose_name(dir: &Path, configured_name: &str) -> Result<String, StandaloneError> {
    let path = dir.join(NAME_FILE);
    let stored_name = read_line_file(&path).map_err(folder_error(&path))?;

    if !configured_name.is_empty() {
        return Ok(configured_name.to_owned());
    }
    if let Some(name) = stored_name {
        return Ok(name);
    }

    let name = format!("{}-{:08x}", hostname(), rand::random::<u32>());
    write(dir, NAME_FILE, format!("{name}\n")).map_err(folder_error(&path))?;
    Ok(name)
}

fn folder_error(path: &Path) -> impl FnOnce(io::Error) -> StandaloneError {
    move |source| StandaloneError::Folder { path: path.to_owned(), source }
}

/// Reads a one-line file. Returns `None` if the file is missing or empty.
fn read_line_file(path: &Path) -> io::Result<Option<String>> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if metadata.len() > FILE_BYTES_MAX {
        return Err(io::Error::other("is larger than it can be"));
    }

    let text = fs::read_to_string(path)?;
    match text.trim() {
        "" => Ok(None),
        line => Ok(Some(line.to_owned())),
    }
}

/// Replaces a file atomically, and syncs it. Only its owner can read the new file.
pub(crate) fn write(dir: &Path, file: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
    let draft_path = dir.join(format!("{file}.new"));
    let mut draft =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft_path)?;
    draft.write_all(content.as_ref())?;
    draft.sync_all()?;

    fs::rename(&draft_path, dir.join(file))?;
    File::open(dir)?.sync_all()
}

/// Returns the host name, reduced to the characters and length that a worker's name allows.
pub(crate) fn hostname() -> String {
    let full_name = sched_client::machine::host_name().unwrap_or_default();
    let name: String = full_name
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || ".-_".contains(*c))
        .take(HOST_NAME_CHARS_MAX)
        .collect();

    if name.is_empty() { "worker".to_owned() } else { name }
}

/// Returns the worker's credentials. They come from the token file if it is set, else from the
/// cluster key file, else from the environment. Reads the token once, so that a mistake shows at
/// startup.
fn credentials(
    token_file: Option<&Path>,
    key_file: Option<&Path>,
) -> Result<Credentials, ClientError> {
    // A token file takes the place of both variables for the token.
    let environment = |name: &str| match token_file {
        Some(file) if name == "SCHED_TOKEN_FILE" => Some(file.as_os_str().to_owned()),
        Some(_) if name == "SCHED_TOKEN" => None,
        _ => std::env::var_os(name),
    };

    let credentials = match (token_file, key_file) {
        (None, Some(key_file)) => Credentials::from_cluster_key_file(key_file),
        _ => Credentials::find(&environment, None)?,
    };

    credentials.token()?;
    Ok(credentials)
}

/// Waits until a leader sends the cluster's id, and then stores the id in the worker's data folder.
/// If the folder already has a cluster id, that id is kept.
async fn store_cluster_id(folder: Arc<Folder>, mut status: watch::Receiver<WorkerStatus>) {
    let cluster = match status.wait_for(|status| status.engine.cluster.is_some()).await {
        Ok(status) => status.engine.cluster.clone(),
        // The worker has ended.
        Err(_) => None,
    };
    let Some(cluster) = cluster else { return };

    if let Err(error) = folder.bind_to_cluster(&cluster) {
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
        let machine = config.machine.then(Paths::of_machine);
        let folder = Arc::new(Folder::open(&config.data_dir, &config.name, machine.as_ref())?);
        config.name.clone_from(&folder.name);

        warn_of_readable_secrets(&config);
        let credentials =
            credentials(config.token_file.as_deref(), config.cluster_key_file.as_deref())?;

        let tracer = Tracer::start(&config.otlp_endpoint, "schedworker", &config.name);
        let options = worker_options(&config, folder.clone(), &credentials, tracer.clone());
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

/// Logs a warning if all users can read the file with the token or the mail password.
fn warn_of_readable_secrets(config: &WorkerConfig) {
    for file in config.token_file.iter().chain([&config.mail.password_file]) {
        if fs::metadata(file).is_ok_and(|meta| meta.mode() & READABLE_BY_ALL != 0) {
            tracing::warn!(
                file = %file.display(),
                "commands can read this file; run `chmod 600` on it"
            );
        }
    }
}

/// Turns the configuration of a stand-alone worker into the options that every worker has.
fn worker_options(
    config: &WorkerConfig,
    folder: Arc<Folder>,
    credentials: &Credentials,
    tracer: Tracer,
) -> WorkerOptions {
    // Begin at a random address, so that workers that start together do not all contact the same
    // node first.
    let mut addresses = config.join.clone();
    let first = rand::random_range(0..addresses.len());
    addresses.rotate_left(first);
    let (_, nodes) = watch::channel(addresses);

    // A local cluster belongs to the user who runs this worker, and so gets more generous defaults.
    // Loopback addresses alone do not prove that, because a shared cluster can have a node on this
    // machine. The worker must also use this user's own cluster key.
    let is_local = config.joins_by_loopback()
        && credentials.is_own_cluster_key(&|name| std::env::var_os(name));

    WorkerOptions {
        name: config.name.clone(),
        slots: config.slots,
        labels: config.labels.clone(),
        dedicated: config.dedicated,
        temporary: config.temporary,
        machine: config.machine.then(Paths::of_machine),
        node: None,
        dir: folder.dir.join("worker"),
        nodes,
        clock: WorkerClock::system(),
        supervisor: supervisor_client::supervisor_program_path(),
        containment: config.containment,
        tasks: TaskOptions { rules: config.owner.clone(), data_dir: folder.dir.clone(), is_local },
        tracer,
        mail: config.mail.options(move || folder.cluster()),
        node_tasks: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_folder_is_locked_and_keeps_worker_name_and_cluster_id() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("w");
        let folder = Folder::open(&path, "", None).unwrap();
        let name = folder.name.clone();
        assert!(
            name.rsplit_once('-').is_some_and(|(host, made)| !host.is_empty() && made.len() == 8),
            "{name}"
        );
        assert!(matches!(Folder::open(&path, "", None), Err(StandaloneError::InUse(_))));

        assert_eq!(folder.cluster(), "");
        folder.bind_to_cluster("c1").unwrap();
        folder.bind_to_cluster("c1").unwrap();
        assert_eq!(folder.cluster(), "c1");
        folder.bind_to_cluster("c2").unwrap();
        assert_eq!(folder.cluster(), "c1");

        drop(folder);
        assert_eq!(Folder::open(&path, "", None).unwrap().name, name, "made once");
        assert_eq!(Folder::open(&path, "other", None).unwrap().name, "other", "what is said wins");

        fs::write(path.join(NODE_FILE), "x").unwrap();
        assert!(matches!(Folder::open(&path, "", None), Err(StandaloneError::OfANode(_))));
    }

    #[test]
    fn folder_with_foreign_files_is_refused_and_keeps_its_permissions() {
        use std::os::unix::fs::PermissionsExt;
        for name in ["notes", NODE_FILE] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(name);
            fs::write(&file, "x").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
            assert!(Folder::open(dir.path(), "", None).is_err(), "{name}");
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

    #[test]
    fn copy_of_a_machine_gets_a_name_and_a_journal_of_its_own() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let dir = root.path().join("data");
        let journal = dir.join("worker/journal");
        let open_as = |machine_id: &str| {
            fs::create_dir_all(paths.resolve("/etc")).unwrap();
            fs::write(paths.resolve("/etc/machine-id"), machine_id).unwrap();
            Folder::open(&dir, "", Some(&paths)).unwrap().name
        };

        let original = open_as("aaaaaaaaaa");
        fs::create_dir(dir.join("worker")).unwrap();
        fs::write(&journal, "").unwrap();
        assert_eq!(open_as("aaaaaaaaaa"), original);
        assert!(journal.exists());

        assert_eq!(open_as("bbbbbbbbbb"), format!("{original}-bbbbbb"));
        assert!(!journal.exists());

        // This is what the worker finds after the host was renamed.
        fs::write(dir.join(NAME_FILE), "earlier").unwrap();
        assert_eq!(open_as("bbbbbbbbbb"), "earlier");
    }
}
