//! The files in which a command or container receives its inputs and writes its result.
//!
//! The *result* is the value that a run passes on, apart from its output. The *inputs* are the
//! results of upstream tasks, in one file for each task.
//!
//! Each attempt has a folder `results/TOKEN`. The folder is kept until the cluster has recorded the
//! attempt's end, so a restarted worker can still find the result. The worker's user owns the
//! folder. A command that runs as another user owns only the files inside, so it cannot replace
//! them or add new files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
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

/// The owner and the modes that give a [`FileUser`] access to an attempt's files.
struct FileAccess {
    /// `uid` and `gid` are `None` if the files stay with the worker's user.
    uid: Option<u32>,
    gid: Option<u32>,
    folder_mode: u32,
    inputs_mode: u32,
    file_mode: u32,
}

impl FileAccess {
    fn for_user(user: FileUser) -> Self {
        let private =
            Self { uid: None, gid: None, folder_mode: 0o700, inputs_mode: 0o700, file_mode: 0o600 };

        match user {
            FileUser::Worker => private,
            FileUser::Other(uid, gid) => Self {
                uid: Some(uid),
                gid: Some(gid),
                folder_mode: 0o711,
                inputs_mode: 0o750,
                ..private
            },
            FileUser::Container => Self { inputs_mode: 0o755, file_mode: 0o666, ..private },
        }
    }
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

        let in_use: BTreeSet<PathBuf> =
            used.iter().map(|token| dir.join(format_token(*token))).collect();
        let mut existing = BTreeSet::new();
        for entry in fs::read_dir(&dir)? {
            existing.insert(entry?.path());
        }

        for path in existing.difference(&in_use) {
            // Rename the folder before deleting it. If the worker receives the same attempt again,
            // it can then create a folder with the original name while the deletion is still
            // running.
            let new_path = dir.join(format!("old-{:016x}", rand::random::<u64>()));
            if fs::rename(path, &new_path).is_ok() {
                delete_in_background(new_path);
            }
        }

        Ok(Self { dir, used: Mutex::new(used) })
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
        spawn_blocking(move || create_files(&folder, &inputs, user)).await?
    }

    /// Reads an attempt's result file. If the result is too large, reading stops one byte past the
    /// size limit, so that the caller can detect the excess.
    pub(crate) async fn read(&self, token: AttemptToken) -> io::Result<Vec<u8>> {
        let path = self.path(token).join(RESULT_FILE);
        let is_writable = false;
        let read = spawn_blocking(move || read_regular_file(&path, is_writable, RESULT_BYTES_MAX));

        match read.await? {
            Ok((_, bytes)) => Ok(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Deletes an attempt's folder in the background. Called after the cluster has recorded the
    /// attempt's end.
    pub(crate) fn delete(&self, token: AttemptToken) {
        let may_have_folder = self.used.lock().remove(&token);
        if may_have_folder {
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

/// Creates an attempt's folder, with an empty result file and a file for each input. Blocks.
fn create_files(folder: &Path, inputs: &BTreeMap<String, Bytes>, user: FileUser) -> io::Result<()> {
    let access = FileAccess::for_user(user);
    create_folder(folder, access.folder_mode)?;
    write_file(&folder.join(RESULT_FILE), &[], &access)?;
    if inputs.is_empty() {
        return Ok(());
    }

    let inputs_folder = folder.join(INPUTS_FOLDER);
    create_folder(&inputs_folder, access.inputs_mode)?;
    chown(&inputs_folder, None, access.gid)?;
    for (task, result) in inputs {
        write_file(&inputs_folder.join(file_name(task)), result, &access)?;
    }
    Ok(())
}

fn write_file(path: &Path, bytes: &[u8], access: &FileAccess) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.set_permissions(Permissions::from_mode(access.file_mode))?;
    fchown(&file, access.uid, access.gid)?;
    file.write_all(bytes)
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
    // All deletions share one limit on threads, whichever namespace the attempt belongs to.
    let no_namespace = "";
    let deletion = DELETE_THREADS.offload(no_namespace, move || delete_folder(&path));
    tokio::spawn(deletion);
}

fn delete_folder(path: &Path) {
    if let Err(error) = fs::remove_dir_all(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(
            path = %path.display(),
            %error,
            "result folder not deleted; the next start tries again"
        );
    }
}

/// Formats an attempt token for the names of files, cgroups and containers.
pub(crate) fn format_token(token: AttemptToken) -> String {
    format!("{}-{}", token.index, token.position)
}
