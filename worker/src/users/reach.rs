//! Keeps what commands need within their reach.
//!
//! A worker that runs as root starts commands as other users. They need their home, their result
//! and inputs, the socket for steps, and `schedcli`. These are normally in the worker's folder and
//! beside its program. But a folder above either may be *closed* to other users, as root's home is.
//! The worker must not open that folder, so it uses a *relay folder* below [`RELAY_ROOT`] instead.
//!
//! A relay folder is named by a hash of the worker's path and of a random seed in the worker's
//! folder. So a copy of the data folder, or a new data folder at the same path, gets another one.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

/// The parent of all relay folders. Only root can create files on the way to it.
const RELAY_ROOT: &str = "/var/lib/sched-commands";

/// File in the worker's folder with the random part of its relay folder's name.
const SEED_FILE: &str = "relay.seed";

/// File in a relay folder with the path of the worker's folder.
const OWNER_FILE: &str = "owner";

/// Subfolder of a relay folder with `schedcli`.
const PROGRAMS_FOLDER: &str = "bin";

/// Subfolder of a relay folder that stands in for the worker's folder.
const FILES_FOLDER: &str = "files";

const CLIENT_PROGRAM: &str = "schedcli";

/// The mode bits that let all users traverse a folder, or run a program.
const PASS_BITS: u32 = 0o011;

/// Mode of a folder that all users can traverse, and only its owner can list.
const PASSABLE_MODE: u32 = 0o711;

/// Mode of a program that all users can run, and only its owner can change.
const PROGRAM_MODE: u32 = 0o755;

const SEED_BYTES_MAX: usize = 64;

/// Levels of folders that the worker creates below [`FILES_FOLDER`], as in `namespaces/shop`.
const OWN_LEVELS: u32 = 2;

/// The folders in which commands find what they need.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CommandPaths {
    /// The parent of the work folders, the results and the socket for steps.
    pub(crate) files: PathBuf,
    /// The folder with `schedcli`, if that program is installed beside the daemon.
    pub(crate) programs: Option<PathBuf>,
}

impl CommandPaths {
    /// Returns the paths for commands that run as the worker's own user.
    pub(crate) fn for_own_user(worker_dir: &Path) -> Self {
        let daemon = std::env::current_exe().unwrap_or_default();
        let programs = daemon.parent().filter(|folder| folder.join(CLIENT_PROGRAM).exists());
        Self { files: worker_dir.to_owned(), programs: programs.map(Path::to_owned) }
    }

    /// Returns paths that all users can reach. Opens the way from `data_dir` down to the worker's
    /// folder, and moves to a relay folder whatever lies behind another closed folder.
    ///
    /// # Errors
    /// Fails if a relay folder is needed and cannot be created.
    pub(crate) fn for_all_users(&self, data_dir: &Path) -> io::Result<Self> {
        self.relay_below(Path::new(RELAY_ROOT), data_dir)
    }

    /// Like [`for_all_users`](Self::for_all_users), with the relay folders in `relay_root`.
    fn relay_below(&self, relay_root: &Path, data_dir: &Path) -> io::Result<Self> {
        let worker_dir = &self.files;
        for folder in worker_dir.ancestors().take_while(|folder| folder.starts_with(data_dir)) {
            allow_passage(folder)?;
        }

        // Once the files of commands are in the relay folder, keep using it, even if the worker's
        // folder has become reachable. Existing files are never moved.
        let known_relay = find_relay(relay_root, worker_dir)?;
        let has_moved = known_relay.is_some_and(|relay| relay.join(FILES_FOLDER).exists());
        let moves_files = has_moved || !is_reachable(worker_dir)?;
        let closed_programs = match &self.programs {
            Some(programs) if !is_reachable(&programs.join(CLIENT_PROGRAM))? => Some(programs),
            _ => None,
        };
        if !moves_files && closed_programs.is_none() {
            return Ok(self.clone());
        }

        let relay = create_relay(relay_root, worker_dir)?;
        remove_abandoned_relays(relay_root);

        let mut paths = self.clone();
        if moves_files {
            paths.files = relay.join(FILES_FOLDER);
            create_passable_folder(&paths.files)?;
        }
        if let Some(programs) = closed_programs {
            // Only log a failure, such as a full disk. The paths must be returned in any case,
            // because commands that have survived a restart still have their files there.
            let folder = relay.join(PROGRAMS_FOLDER);
            if let Err(error) = install_client(programs, &folder) {
                tracing::warn!(
                    %error,
                    folder = %folder.display(),
                    "schedcli not installed; commands may lack steps"
                );
            }
            paths.programs = Some(folder);
        }
        Ok(paths)
    }
}

/// Lets all users traverse a folder. They still cannot list it, and its other contents stay
/// private.
pub(super) fn allow_passage(folder: &Path) -> io::Result<()> {
    let mode = fs::metadata(folder)?.mode();
    if mode & PASS_BITS == PASS_BITS {
        return Ok(());
    }
    fs::set_permissions(folder, Permissions::from_mode(mode | PASS_BITS))
}

fn is_passable(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.mode() & PASS_BITS == PASS_BITS)
}

/// Whether all users can enter a folder or run a program. A symbolic link on the way can lead
/// through other folders, so the real path counts too.
fn is_reachable(path: &Path) -> io::Result<bool> {
    let real_path = path.canonicalize()?;
    for step in path.ancestors().chain(real_path.ancestors()) {
        if !is_passable(step)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn create_passable_folder(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(PASSABLE_MODE))
}

/// Returns the path of a worker's relay folder, or `None` if the worker has never needed one.
fn find_relay(relay_root: &Path, worker_dir: &Path) -> io::Result<Option<PathBuf>> {
    let seed_path = worker_dir.join(SEED_FILE);
    let is_writable = false;

    // Any user may have put a pipe or a link at the path of a deleted data folder.
    // `read_regular_file` refuses both.
    match sched_supervisor::read_regular_file(&seed_path, is_writable, SEED_BYTES_MAX) {
        Ok((_, seed)) => Ok(Some(relay_path(relay_root, worker_dir, &seed))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn relay_path(relay_root: &Path, worker_dir: &Path, seed: &[u8]) -> PathBuf {
    let hash =
        Sha256::new().chain_update(seed).chain_update(worker_dir.as_os_str().as_bytes()).finalize();
    relay_root.join(HEXLOWER.encode(&hash[..8]))
}

/// Returns a worker's relay folder, and creates it if necessary.
fn create_relay(relay_root: &Path, worker_dir: &Path) -> io::Result<PathBuf> {
    // Write the seed first and the owner file last, so that no other worker mistakes the folder for
    // an abandoned one.
    let relay = match find_relay(relay_root, worker_dir)? {
        Some(relay) => relay,
        None => {
            let seed = HEXLOWER.encode(&rand::random::<[u8; 16]>());
            sched_trust::replace_private_file(&worker_dir.join(SEED_FILE), &seed, None)
                .map_err(io::Error::other)?;
            relay_path(relay_root, worker_dir, seed.as_bytes())
        }
    };

    create_passable_folder(relay_root)?;
    create_passable_folder(&relay)?;

    let owner = relay.join(OWNER_FILE);
    if !owner.exists() {
        let draft = owner.with_extension("new");
        fs::write(&draft, worker_dir.as_os_str().as_bytes())?;
        fs::rename(draft, owner)?;
    }
    Ok(relay)
}

/// Puts `schedcli` into another folder, for all users. A command that starts it meanwhile gets the
/// old version or the new one.
fn install_client(from: &Path, to: &Path) -> io::Result<()> {
    create_passable_folder(to)?;
    let source = from.join(CLIENT_PROGRAM).canonicalize()?;
    let target = to.join(CLIENT_PROGRAM);
    let draft = target.with_extension("new");
    let _ = fs::remove_file(&draft);

    // A hard link costs no space, but shares its mode with the source. Link only if that mode is
    // right, because the source may be protected by nothing but its closed folder.
    let has_right_mode = fs::metadata(&source)?.mode() & 0o7777 == PROGRAM_MODE;
    let is_linked = has_right_mode && fs::hard_link(&source, &draft).is_ok();
    if !is_linked {
        let mut copy = File::options().write(true).create_new(true).mode(0o700).open(&draft)?;
        io::copy(&mut File::open(&source)?, &mut copy)?;
        fs::set_permissions(&draft, Permissions::from_mode(PROGRAM_MODE))?;
    }

    fs::rename(&draft, target)?;
    // If both names already are links to one file, `rename` keeps both.
    let _ = fs::remove_file(&draft);
    Ok(())
}

/// Removes the relay folders whose data folder is gone. Errors are ignored, because another worker
/// may be doing the same, and the next start tries again.
fn remove_abandoned_relays(relay_root: &Path) {
    let Ok(entries) = fs::read_dir(relay_root) else { return };
    for relay in entries.flatten().map(|entry| entry.path()) {
        let Ok(owner) = fs::read(relay.join(OWNER_FILE)) else { continue };
        let worker_dir = PathBuf::from(OsString::from_vec(owner));

        let is_abandoned = find_relay(relay_root, &worker_dir)
            .is_ok_and(|current| current.as_ref() != Some(&relay));
        if is_abandoned {
            remove_relay(&relay);
        }
    }
}

/// Removes a relay folder, but keeps any files that commands have written. The worker's data folder
/// may not really be gone, but on a disk that is not mounted yet.
fn remove_relay(relay: &Path) {
    let files = relay.join(FILES_FOLDER);
    let _ = fs::remove_dir_all(relay.join(PROGRAMS_FOLDER));
    let _ = fs::remove_file(files.join(crate::executors::STEPS_SOCKET));
    remove_empty_folders(&files, OWN_LEVELS);

    if !files.exists() {
        let _ = fs::remove_dir_all(relay);
    }
}

/// Removes a folder if it holds nothing but empty folders, at most `levels` deep. Enters only
/// folders of this process's user, because another user could swap a subfolder for a link.
///
/// Removing an empty work folder also frees the user id that its owner has reserved for the
/// namespace. That is acceptable, because the hash of the namespace's name normally gives the same
/// id again.
fn remove_empty_folders(folder: &Path, levels: u32) {
    let own_user = rustix::process::geteuid().as_raw();
    let is_own =
        fs::symlink_metadata(folder).is_ok_and(|meta| meta.is_dir() && meta.uid() == own_user);
    if is_own && levels > 0 {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            remove_empty_folders(&entry.path(), levels - 1);
        }
    }
    let _ = fs::remove_dir(folder);
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// A machine with an open and a closed folder, for data folders and programs.
    struct Machine {
        root: TempDir,
    }

    impl Machine {
        fn new() -> Self {
            // `TMPDIR` may itself be closed.
            let machine = Self { root: tempfile::tempdir_in("/tmp").unwrap() };
            allow_passage(machine.root.path()).unwrap();

            for (name, mode) in [("open", 0o755), ("closed", 0o700)] {
                let program = machine.path(name).join(CLIENT_PROGRAM);
                fs::create_dir(machine.path(name)).unwrap();
                fs::write(&program, name).unwrap();
                set_mode(&program, 0o755);
                set_mode(&machine.path(name), mode);
            }
            machine
        }

        fn path(&self, name: &str) -> PathBuf {
            self.root.path().join(name)
        }

        /// Returns the paths that a worker with this data folder and these programs gives to
        /// commands.
        fn start_worker(&self, data_dir: &str, programs: &str) -> CommandPaths {
            let data_dir = self.path(data_dir);
            let worker_dir = data_dir.join("worker");
            fs::create_dir_all(&worker_dir).unwrap();
            set_mode(&data_dir, 0o700);

            let own = CommandPaths { files: worker_dir, programs: Some(self.path(programs)) };
            own.relay_below(&self.path("relays"), &data_dir).unwrap()
        }
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn only_what_is_behind_a_closed_folder_moves() {
        let machine = Machine::new();
        std::os::unix::fs::symlink(machine.path("closed"), machine.path("link")).unwrap();

        for (data_dir, programs, moves_files, moves_programs) in [
            ("open/a", "open", false, false),
            ("open/b", "closed", false, true),
            ("closed/c", "open", true, false),
            ("closed/d", "closed", true, true),
            ("link/e", "link", true, true),
        ] {
            let paths = machine.start_worker(data_dir, programs);
            let client = paths.programs.unwrap().join(CLIENT_PROGRAM);

            assert!(is_reachable(&paths.files).unwrap(), "{data_dir}");
            assert!(is_reachable(&client).unwrap(), "{data_dir}");
            assert_eq!(paths.files.starts_with(machine.path("relays")), moves_files, "{data_dir}");
            assert_eq!(client.starts_with(machine.path("relays")), moves_programs, "{data_dir}");
        }
        assert!(!is_passable(&machine.path("closed")).unwrap());
    }

    #[test]
    fn private_or_writable_program_is_copied_and_keeps_its_mode() {
        let machine = Machine::new();
        let original = machine.path("closed").join(CLIENT_PROGRAM);
        let mode_of = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;

        for mode in [0o700, 0o777] {
            set_mode(&original, mode);
            let programs = machine.start_worker("open/data", "closed").programs.unwrap();

            assert_eq!(mode_of(&programs.join(CLIENT_PROGRAM)), PROGRAM_MODE);
            assert_eq!(mode_of(&original), mode);
        }
    }

    #[test]
    fn files_stay_in_the_relay_folder_if_the_program_cannot_be_installed() {
        let machine = Machine::new();
        let first = machine.start_worker("closed/data", "closed");
        let programs = first.programs.unwrap();
        fs::remove_dir_all(&programs).unwrap();
        fs::write(&programs, "in the way").unwrap();

        assert_eq!(machine.start_worker("closed/data", "closed").files, first.files);
    }

    #[test]
    fn seed_must_be_a_regular_file() {
        let machine = Machine::new();
        let seed = machine.path("open").join(SEED_FILE);
        std::os::unix::fs::symlink(CLIENT_PROGRAM, seed).unwrap();

        assert!(find_relay(&machine.path("relays"), &machine.path("open")).is_err());
    }

    #[test]
    fn restarted_worker_keeps_its_relay_folder_even_if_the_way_has_opened() {
        let machine = Machine::new();
        let first = machine.start_worker("closed/data", "closed");
        assert_eq!(machine.start_worker("closed/data", "closed"), first);

        set_mode(&machine.path("closed"), 0o755);
        assert_eq!(machine.start_worker("closed/data", "closed").files, first.files);
    }

    #[test]
    fn copied_data_folder_gets_another_relay_folder() {
        let machine = Machine::new();
        let original = machine.start_worker("closed/original", "open");
        let seed = |data_dir: &str| machine.path(data_dir).join("worker").join(SEED_FILE);
        fs::create_dir_all(machine.path("closed/copy/worker")).unwrap();
        fs::copy(seed("closed/original"), seed("closed/copy")).unwrap();

        let copy = machine.start_worker("closed/copy", "open");

        assert_ne!(copy.files, original.files);
        assert!(original.files.exists());
    }

    #[test]
    fn relay_folder_of_a_deleted_data_folder_is_removed_unless_commands_left_files() {
        let machine = Machine::new();
        let unused = machine.start_worker("closed/unused", "closed");
        let used = machine.start_worker("closed/used", "closed");
        for paths in [&unused, &used] {
            fs::create_dir_all(paths.files.join("namespaces/shop")).unwrap();
        }
        let report = used.files.join("namespaces/shop/report");
        fs::write(&report, "").unwrap();
        fs::remove_dir_all(machine.path("closed/unused")).unwrap();
        fs::remove_dir_all(machine.path("closed/used")).unwrap();

        let fresh = machine.start_worker("closed/used", "closed");

        assert_ne!(fresh.files, used.files);
        assert!(!unused.files.parent().unwrap().exists());
        assert!(report.exists());
        assert!(!used.programs.unwrap().exists());
    }
}
