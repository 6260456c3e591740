//! The files in which a command or container receives its inputs and writes its result.
//!
//! Each attempt has a folder `results/TOKEN`. The folder is kept until the cluster has recorded the
//! attempt's end, so a restarted worker can still find the result. The worker's user owns the
//! folder. A command that runs as another user owns only the files inside, so it cannot replace
//! them or add new files.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use sched_core::AttemptToken;
use sched_core::limits::RESULT_BYTES_MAX;
use sched_supervisor::{RESULT_VARIABLE, read_regular_file};
use tokio::task::spawn_blocking;

use crate::offload::NamespaceThreads;
use crate::wire::Assignment;

/// Name of the folder that holds the results of all attempts. It is a subfolder of the folder for
/// the files of commands.
const FOLDER: &str = "results";
/// Name of the result file in an attempt's folder.
pub(crate) const RESULT_FILE: &str = "result";
/// Name of the subfolder that holds an attempt's inputs.
pub(crate) const INPUTS_FOLDER: &str = "inputs";
/// Longest file name on Linux.
const FILE_NAME_BYTES_MAX: usize = 255;

/// Threads that delete folders. A deletion can block while a leftover process of the command holds
/// the result file's lock.
static DELETE_THREADS: NamespaceThreads = NamespaceThreads::new(16);

/// The user who needs access to an attempt's result and input files.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FileUser {
    /// The user that the worker runs as.
    Worker,
    /// Another user, given by user id and group id.
    Other(u32, u32),
    /// The user that a container runs as. Because this can be any user, the files' permissions
    /// allow access to everyone. However, users other than the worker's own user can reach the
    /// files only through the container's mounts.
    Container,
}

/// Manages the folders that hold each attempt's result and inputs.
#[derive(Debug)]
pub(crate) struct ResultFolders {
    dir: PathBuf,
    /// Attempts that may have a folder.
    used: Mutex<BTreeSet<AttemptToken>>,
}

impl ResultFolders {
    /// Opens a worker's `results` folder. In the background, deletes each subfolder that does not
    /// belong to an attempt in `used`.
    pub(crate) fn open(commands_dir: &Path, used: BTreeSet<AttemptToken>) -> io::Result<Self> {
        let dir = commands_dir.join(FOLDER);
        let is_root = rustix::process::geteuid().is_root();
        create_folder(&dir, if is_root { 0o711 } else { 0o700 })?;
        let kept: BTreeSet<PathBuf> =
            used.iter().map(|token| dir.join(format_token(*token))).collect();
        let found = fs::read_dir(&dir)?.map(|found| Ok(found?.path()));
        for path in found.collect::<io::Result<BTreeSet<PathBuf>>>()?.difference(&kept) {
            // Rename the folder before deleting it. If the worker receives the same attempt again,
            // it can then create a folder with the original name while the deletion is still
            // running.
            let aside = dir.join(format!("old-{:016x}", rand::random::<u64>()));
            if fs::rename(path, &aside).is_ok() {
                delete_in_background(aside);
            }
        }
        let used = Mutex::new(used);
        Ok(Self { dir, used })
    }

    /// Returns the folder of an attempt.
    pub(crate) fn path(&self, token: AttemptToken) -> PathBuf {
        self.dir.join(format_token(token))
    }

    /// Creates the files of an attempt.
    pub(crate) async fn create(&self, assignment: &Assignment, user: FileUser) -> io::Result<()> {
        self.used.lock().insert(assignment.token);
        let folder = self.path(assignment.token);
        let inputs = assignment.inputs.clone();
        let create = move || -> io::Result<()> {
            let (owner, folder_mode, inputs_mode, file_mode) = match user {
                FileUser::Worker => (None, 0o700, 0o700, 0o600),
                FileUser::Other(uid, gid) => (Some((uid, gid)), 0o711, 0o750, 0o600),
                FileUser::Container => (None, 0o700, 0o755, 0o666),
            };
            let (uid, gid) = owner.unzip();
            let write = |path: PathBuf, bytes: &[u8]| -> io::Result<()> {
                let mut file = File::create(path)?;
                file.set_permissions(Permissions::from_mode(file_mode))?;
                fchown(&file, uid, gid)?;
                file.write_all(bytes)
            };
            create_folder(&folder, folder_mode)?;
            write(folder.join(RESULT_FILE), &[])?;
            let folder = folder.join(INPUTS_FOLDER);
            if !inputs.is_empty() {
                create_folder(&folder, inputs_mode)?;
                chown(&folder, None, gid)?;
            }
            inputs.iter().try_for_each(|(task, result)| write(folder.join(file_name(task)), result))
        };
        spawn_blocking(create).await?
    }

    /// Reads an attempt's result file. If the result is too large, reading stops one byte past the
    /// size limit, so that the caller can detect the excess.
    pub(crate) async fn read(&self, token: AttemptToken) -> io::Result<Vec<u8>> {
        let path = self.path(token).join(RESULT_FILE);
        match spawn_blocking(move || read_regular_file(&path, false, RESULT_BYTES_MAX)).await? {
            Ok((_, bytes)) => Ok(bytes),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(e) => Err(e),
        }
    }

    /// Deletes an attempt's folder in the background. Called after the cluster has recorded the
    /// attempt's end.
    pub(crate) fn delete(&self, token: AttemptToken) {
        if self.used.lock().remove(&token) {
            delete_in_background(self.path(token));
        }
    }
}

/// Returns the environment variables with the paths of an attempt's result file and inputs.
/// `folder` is the attempt's folder as the command or container sees it.
pub(crate) fn path_variables(
    assignment: &Assignment,
    folder: &Path,
) -> Vec<(&'static str, PathBuf)> {
    let mut variables = vec![(RESULT_VARIABLE, folder.join(RESULT_FILE))];
    if !assignment.inputs.is_empty() {
        variables.push(("SCHED_INPUTS", folder.join(INPUTS_FOLDER)));
    }
    variables
}

/// Returns the name of the input file that holds an upstream task's result. Escapes the task's
/// name, because it may not be a valid file name.
fn file_name(task: &str) -> OsString {
    let name = match task {
        "." | ".." => task.replace('.', "%2E"),
        _ => task.replace('%', "%25").replace('/', "%2F"),
    };
    OsString::from_vec(name.bytes().take(FILE_NAME_BYTES_MAX).collect())
}

fn create_folder(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn delete_in_background(path: PathBuf) {
    drop(tokio::spawn(DELETE_THREADS.offload("", move || delete_folder(&path))));
}

fn delete_folder(path: &Path) {
    if let Err(e) = fs::remove_dir_all(path)
        && e.kind() != ErrorKind::NotFound
    {
        tracing::warn!(
            path = %path.display(),
            error = %e,
            "result folder not deleted; the next start tries again"
        );
    }
}

/// Formats an attempt token for the names of files, cgroups and containers.
pub(crate) fn format_token(token: AttemptToken) -> String {
    format!("{}-{}", token.index, token.position)
}
