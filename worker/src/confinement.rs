//! Keeps commands away from keys, tokens and the files of others.
//!
//! | the worker | its commands |
//! |---|---|
//! | runs as root | run as the user of the task, or as the task user |
//! | has a cluster that only this machine can reach | run as the worker's user, like everything that this user starts |
//! | has any other cluster | run as the worker's user, without access to its data folder, keys, tokens and passwords |
//!
//! The task user can enter the work folder only in a [`MountView`], because the data folder above it is closed to others. Where mounts are
//! forbidden, commands begin in the work folder, but cannot name it by its path.
//!
//! At the start, the worker tries each way with a supervisor, and takes the first that works. If none does, it refuses commands.

mod folders;
mod rulesets;

pub(crate) use folders::WorkFolders;

use crate::config::{EngineChoice, OwnerRules};
use crate::executors::default_engine_sockets;
use crate::executors::user::{self, User, UserCache};
use crate::umask;
use rulesets::RulesetCache;
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_supervisor::pre_exec::Credentials;
use sched_supervisor::{Confinement as Kept, LandlockMode, MountView, ProcessSpec, Ruleset, probe_confinement};
use sched_trust::paths;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// Only the owner may read what a confined command writes.
const UMASK: u32 = 0o077;
/// Access rights to enter a folder.
const EXECUTE_BITS: u32 = 0o111;
/// Access rights to connect to a socket.
const WRITE_BITS: u32 = 0o222;
/// Sockets of engines that give their users the rights of root, in addition to those that the worker itself uses.
const ENGINE_SOCKETS: [&str; 5] = [
    "/run/containerd/containerd.sock",
    "/run/crio/crio.sock",
    "/var/lib/incus/unix.socket",
    "/var/lib/lxd/unix.socket",
    "/var/snap/lxd/common/lxd/unix.socket",
];
/// Sockets in the runtime folder of a user, whose owners start programs for this user: the service manager, and engines of containers.
const USER_SOCKETS: [&str; 4] = ["bus", "systemd/private", "docker.sock", "podman/podman.sock"];
/// What helps a worker that runs as root.
const CONFINEMENT_ADVICE_FOR_ROOT: &str =
    "run the worker as another user, or choose one to which it can change (--task-user)";
/// What helps other workers.
const CONFINEMENT_ADVICE_FOR_NON_ROOT: &str =
    "allow user namespaces, use a kernel with Landlock (5.19), or start the worker with --unconfined-commands";

/// What a worker needs to know about tasks.
#[derive(Clone, Debug, Default)]
pub struct TaskOptions {
    /// What the worker's owner allows.
    pub rules: OwnerRules,
    /// The data folder of this process, which contains the worker's.
    pub data_dir: PathBuf,
    /// Files with keys, tokens and passwords outside of the data folder. They need not exist.
    pub secret_files: Vec<PathBuf>,
    /// Whether all addresses of the cluster are loopback addresses. Then it belongs to the user who has started it.
    pub is_local: bool,
}

/// Where a command starts, as whom, and what is kept from it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessContext {
    /// `USER` and `LOGNAME`.
    pub(crate) name: OsString,
    /// `HOME`.
    pub(crate) home: OsString,
    /// User, if it is not the worker's.
    pub(crate) credentials: Option<Credentials>,
    /// Working directory: the last of these that the user may enter.
    pub(crate) dirs: Vec<PathBuf>,
    pub(crate) umask: Option<u32>,
    pub(crate) confinement: Option<Kept>,
    /// For [`LandlockMode::Sent`].
    pub(crate) rules: Option<Arc<Ruleset>>,
}

impl ProcessContext {
    /// Returns the command's view of the file system, if it is not the worker's.
    pub(crate) fn mount_view(&self) -> Option<&MountView> {
        self.confinement.as_ref()?.view.as_ref()
    }
}

/// How a worker starts commands.
#[derive(Debug)]
pub struct Confinement {
    method: ConfinementMethod,
    folders: WorkFolders,
    /// Users that tasks name.
    users: UserCache,
    /// Sockets through which a command could have others started that are not confined. They need not exist.
    sockets: Vec<PathBuf>,
    /// `HOME` and `USER` of the worker itself.
    home: OsString,
    name: OsString,
}

#[derive(Debug)]
enum ConfinementMethod {
    /// As the worker's user.
    Open,
    /// As another user.
    AsUser {
        user: User,
        way: WorkDirAccess,
        rules: LandlockMode,
    },
    /// As the worker's user, with a view without these files.
    InView {
        data_dir: PathBuf,
        files: Vec<PathBuf>,
        rules: LandlockMode,
    },
    /// As the worker's user, under rules that hide files.
    UnderRules { data_dir: PathBuf, rulesets: RulesetCache },
    /// Not at all, for this reason.
    Refused(String),
}

/// How another user gets to the work folder.
#[derive(Debug)]
enum WorkDirAccess {
    /// By its path.
    Open,
    /// In a view that replaces this folder, which the user cannot enter, and hides these files. Mounted secrets are often readable for all.
    Covering(PathBuf, Vec<PathBuf>),
    /// It is entered before the change of user.
    Entered,
}

impl Confinement {
    /// Returns a worker's way to start commands. `supervisor` is the program that supervises them; without one, they are not confined. Blocks
    /// for some milliseconds.
    pub(crate) fn detect(options: TaskOptions, folders: WorkFolders, supervisor: Option<&Path>) -> Self {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        let mut this = Self {
            home: home.unwrap_or_else(|| folders.default_dir().into()),
            name: user::current_user_name().into(),
            method: ConfinementMethod::Open,
            users: UserCache::default(),
            folders,
            sockets: Vec::new(),
        };
        let is_root = geteuid().is_root();
        let is_open = !is_root && (options.is_local || options.rules.unconfined_commands);
        let Some(supervisor) = supervisor.filter(|_| !is_open) else {
            return this;
        };
        let engine = options.rules.containers.clone();
        let mut problems = Vec::new();
        let (advice, methods) = if is_root {
            (CONFINEMENT_ADVICE_FOR_ROOT, this.task_user_methods(&options))
        } else {
            (CONFINEMENT_ADVICE_FOR_NON_ROOT, same_user_methods(options))
        };
        for method in methods.unwrap_or_else(|problem| vec![ConfinementMethod::Refused(problem)]) {
            this.sockets = privileged_sockets(engine.as_ref(), method.uid());
            this.method = method;
            match this.probe_method(supervisor) {
                Ok(()) => {
                    this.log_method();
                    return this;
                }
                Err(problem) => problems.push(problem),
            }
        }
        let reason = format!("this worker cannot confine commands: {}; {advice}", problems.join(", "));
        tracing::warn!(reason, "commands are refused");
        this.method = ConfinementMethod::Refused(reason);
        this
    }

    /// Returns a way to start commands without confinement, in one folder.
    #[cfg(test)]
    pub(crate) fn unconfined(folder: &Path, home: &str, name: &str) -> Self {
        Self {
            method: ConfinementMethod::Open,
            folders: WorkFolders::with_default_dir(folder),
            users: UserCache::default(),
            sockets: Vec::new(),
            home: home.into(),
            name: name.into(),
        }
    }

    /// Returns the ways to start commands as the task user, the best first.
    fn task_user_methods(&self, options: &TaskOptions) -> Result<Vec<ConfinementMethod>, String> {
        let user = user::find_or_nobody(&options.rules.task_user)?;
        // Settings that name no file are empty.
        let files = options.secret_files.iter();
        let files = files.filter_map(|file| std::path::absolute(file).ok()).collect();
        let closed =
            first_inaccessible_dir(self.folders.default_dir(), &user.credentials).map_err(|e| e.to_string())?;
        let ways = match closed {
            Some(closed) => vec![WorkDirAccess::Covering(closed, files), WorkDirAccess::Entered],
            None => vec![WorkDirAccess::Open],
        };
        let method = |way| ConfinementMethod::AsUser {
            user: user.clone(),
            way,
            rules: isolation_rules(),
        };
        Ok(ways.into_iter().map(method).collect())
    }

    /// Has a supervisor set up a command, but not start it.
    fn probe_method(&self, supervisor: &Path) -> Result<(), String> {
        let place = self.process_context(DEFAULT_NAMESPACE, None, None)?;
        let spec = ProcessSpec {
            argv: vec!["trial".to_owned()],
            dirs: place.dirs,
            user: place.credentials,
            umask: place.umask,
            confinement: place.confinement,
            is_trial: true,
            ..ProcessSpec::default()
        };
        let tried = probe_confinement(supervisor, &spec, place.rules.as_deref());
        tried.map_err(|e| format!("{} {e}", self.method.describe_requirement()))
    }

    fn log_method(&self) {
        match &self.method {
            ConfinementMethod::AsUser {
                user,
                way: WorkDirAccess::Entered,
                ..
            } => tracing::warn!(
                user = user.name,
                "commands run as another user, who cannot name the work folder by its path: `cd FOLDER` fails there"
            ),
            ConfinementMethod::AsUser { user, .. } => tracing::info!(user = user.name, "commands run as another user"),
            ConfinementMethod::InView { .. } => tracing::info!("commands run without access to the data folder"),
            ConfinementMethod::UnderRules { data_dir, .. } => tracing::info!(
                data_dir = %data_dir.display(),
                "commands run without access to the data folder, and cannot create files directly in a folder above it"
            ),
            ConfinementMethod::Open | ConfinementMethod::Refused(_) => {}
        }
    }

    /// Whether [`place`](Self::process_context) needs only a few cached inodes for a command that names neither user nor folder. That takes less time
    /// than a change of threads.
    pub(crate) fn is_context_cached(&self, namespace: &str) -> bool {
        !matches!(self.method, ConfinementMethod::UnderRules { .. }) && self.folders.path(namespace).is_dir()
    }

    /// Returns where a command of a namespace starts. Blocks: it uses files, and may ask a directory service for users.
    pub(crate) fn process_context(
        &self,
        namespace: &str,
        user: Option<&str>,
        dir: Option<&str>,
    ) -> Result<ProcessContext, String> {
        if let ConfinementMethod::Refused(reason) = &self.method {
            return Err(reason.clone());
        }
        if let Some(user) = user {
            let user = self.users.find(user)?;
            return named_user_context(user, dir, !matches!(self.method, ConfinementMethod::Open));
        }
        let owner = match &self.method {
            ConfinementMethod::AsUser { user, .. } => Some(&user.credentials),
            _ => None,
        };
        let work = self.folders.get_or_create(namespace, owner);
        let (work, work_id) =
            work.map_err(|e| format!("the work folder of namespace {namespace:?} cannot be made: {e}"))?;
        let start = dir.map_or_else(|| Ok(work.clone()), |dir| require_dir(work.join(dir)))?;
        let place = ProcessContext {
            name: self.name.clone(),
            home: self.home.clone(),
            dirs: vec![start],
            umask: Some(UMASK),
            ..ProcessContext::default()
        };
        let place = self.add_confinement(place, work, work_id, dir.is_some())?;
        if let (Some(view), Some(dir)) = (place.mount_view(), place.dirs.last())
            && view.hides(dir)
        {
            return Err(format!(
                "the command has no access to its working directory {}, because {} is closed to it; choose another folder",
                dir.display(),
                view.covered.display()
            ));
        }
        Ok(place)
    }

    /// Refuses commands that may use a socket which cannot be hidden from them.
    fn check_sockets(&self, may_use: impl Fn(&Path) -> bool) -> Result<(), String> {
        match self.sockets.iter().find(|socket| may_use(socket.as_path())) {
            None => Ok(()),
            Some(socket) => Err(format!(
                "commands could start others without limits through {}, which cannot be hidden from them: run them as a user without \
                 access to it",
                socket.display()
            )),
        }
    }

    fn add_confinement(
        &self,
        place: ProcessContext,
        work: PathBuf,
        work_id: (u64, u64),
        elsewhere: bool,
    ) -> Result<ProcessContext, String> {
        let kept = |covered: &Path, emptied: &[PathBuf], in_user_namespace, rules| Kept {
            view: Some(MountView {
                covered: covered.to_owned(),
                shown: work.clone(),
                shown_id: work_id,
                emptied: emptied.iter().chain(&self.sockets).cloned().collect(),
                in_user_namespace,
            }),
            entry: None,
            rules,
        };
        // A home inside the data folder is hidden, too.
        let home = |data_dir: &Path| match Path::new(&self.home).starts_with(data_dir) {
            true => work.clone().into(),
            false => self.home.clone(),
        };
        Ok(match &self.method {
            ConfinementMethod::Open | ConfinementMethod::Refused(_) => ProcessContext {
                umask: umask::task_umask(),
                ..place
            },
            ConfinementMethod::AsUser { user, way, rules } => {
                if !matches!(way, WorkDirAccess::Covering(..)) {
                    self.check_sockets(|socket| may_connect(socket, &user.credentials))?;
                }
                let (dirs, confinement) = match way {
                    WorkDirAccess::Covering(closed, files) => (place.dirs, kept(closed, files, false, *rules)),
                    WorkDirAccess::Entered if !elsewhere => (
                        Vec::new(),
                        Kept {
                            entry: Some(work.clone()),
                            rules: *rules,
                            ..Kept::default()
                        },
                    ),
                    WorkDirAccess::Open | WorkDirAccess::Entered => (
                        place.dirs,
                        Kept {
                            rules: *rules,
                            ..Kept::default()
                        },
                    ),
                };
                ProcessContext {
                    name: user.name.clone().into(),
                    home: work.into(),
                    credentials: Some(user.credentials.clone()),
                    dirs,
                    confinement: Some(confinement),
                    ..place
                }
            }
            ConfinementMethod::InView { data_dir, files, rules } => ProcessContext {
                home: home(data_dir),
                confinement: Some(kept(data_dir, files, true, *rules)),
                ..place
            },
            ConfinementMethod::UnderRules { data_dir, rulesets } => {
                // Before kernel 7.1, Landlock has no rules for connections to sockets.
                self.check_sockets(|socket| access(socket, Access::WRITE_OK).is_ok())?;
                ProcessContext {
                    home: home(data_dir),
                    confinement: Some(Kept {
                        rules: LandlockMode::Sent,
                        ..Kept::default()
                    }),
                    rules: Some(rulesets.get_or_build(&work).map_err(|e| format!("Landlock: {e}"))?),
                    ..place
                }
            }
        })
    }
}

impl ConfinementMethod {
    /// Returns the user id of the commands.
    fn uid(&self) -> u32 {
        match self {
            ConfinementMethod::AsUser { user, .. } => user.credentials.uid,
            _ => geteuid().as_raw(),
        }
    }

    /// Names what a failed trial was missing.
    fn describe_requirement(&self) -> &'static str {
        match self {
            ConfinementMethod::AsUser {
                way: WorkDirAccess::Covering(..),
                ..
            } => "mounts:",
            ConfinementMethod::AsUser { .. } => "change of user:",
            ConfinementMethod::InView { .. } => "user namespaces:",
            ConfinementMethod::UnderRules { .. } => "Landlock:",
            ConfinementMethod::Open | ConfinementMethod::Refused(_) => "",
        }
    }
}

/// Returns the ways to start commands as the worker's user, but without its secrets, the best first.
fn same_user_methods(options: TaskOptions) -> Result<Vec<ConfinementMethod>, String> {
    let data_dir = options.data_dir.canonicalize();
    let data_dir = data_dir.map_err(|e| format!("{}: {e}", options.data_dir.display()))?;
    // This user's own keys and tokens, wherever its programs look for them.
    let environment = |name: &str| std::env::var_os(name);
    let own = [
        paths::user_cluster_key_path(&environment),
        paths::contexts_file_path(&environment),
        environment("SCHED_TOKEN_FILE").map(PathBuf::from),
    ];
    let files = options.secret_files.into_iter().chain(own.into_iter().flatten());
    // Settings that name no file are empty.
    let files: Vec<PathBuf> = files.filter_map(|file| std::path::absolute(file).ok()).collect();
    let hidden = std::iter::once(data_dir.clone()).chain(files.iter().cloned()).collect();
    Ok(vec![
        ConfinementMethod::InView {
            data_dir: data_dir.clone(),
            files,
            rules: isolation_rules(),
        },
        ConfinementMethod::UnderRules {
            data_dir,
            rulesets: RulesetCache::new(hidden),
        },
    ])
}

/// Returns the sockets through which a command of this user could have others started that are not confined.
fn privileged_sockets(engine: Option<&EngineChoice>, uid: u32) -> Vec<PathBuf> {
    let mut sockets = default_engine_sockets();
    if let Some(EngineChoice::Socket(socket)) = engine {
        sockets.push(socket.clone());
    }
    sockets.extend(ENGINE_SOCKETS.map(PathBuf::from));
    let folder = PathBuf::from(format!("/run/user/{uid}"));
    sockets.extend(USER_SOCKETS.map(|socket| folder.join(socket)));
    sockets
}

/// Returns the rules that separate commands from other processes, if the kernel has them.
fn isolation_rules() -> LandlockMode {
    match Ruleset::for_process_isolation() {
        Ok(_) => LandlockMode::Separate,
        Err(e) => {
            tracing::debug!(error = %e, "no Landlock: commands can trace and signal processes of their own user");
            LandlockMode::None
        }
    }
}

/// Returns where a command starts whose task names a user.
fn named_user_context(user: User, dir: Option<&str>, is_confined: bool) -> Result<ProcessContext, String> {
    let dirs = match dir {
        // Users of services often have no home, or none that they may enter, and begin where `su` and cron begin then, too.
        None => vec!["/".into(), user.home.clone()],
        Some(dir) => vec![require_dir(dir.into())?],
    };
    Ok(ProcessContext {
        name: user.name.into(),
        home: user.home.into(),
        credentials: Some(user.credentials),
        dirs,
        umask: if is_confined { Some(UMASK) } else { umask::task_umask() },
        confinement: is_confined.then(Kept::default),
        rules: None,
    })
}

fn require_dir(dir: PathBuf) -> Result<PathBuf, String> {
    if dir.is_dir() {
        return Ok(dir);
    }
    Err(format!(
        "the working directory {} does not exist on this worker",
        dir.display()
    ))
}

/// Returns the first folder on the way to `path` that a user cannot enter.
fn first_inaccessible_dir(path: &Path, user: &Credentials) -> io::Result<Option<PathBuf>> {
    let mut above: Vec<&Path> = path.ancestors().skip(1).collect();
    above.reverse();
    for folder in above {
        if !has_permission(&fs::metadata(folder)?, user, EXECUTE_BITS) {
            return Ok(Some(folder.to_owned()));
        }
    }
    Ok(None)
}

fn has_permission(meta: &fs::Metadata, user: &Credentials, right: u32) -> bool {
    let who = if meta.uid() == user.uid {
        0o700
    } else if meta.gid() == user.gid || user.groups.contains(&meta.gid()) {
        0o070
    } else {
        0o007
    };
    meta.mode() & right & who != 0
}

/// Whether file modes let another user connect to a socket. Access control lists are not considered: only a process of that user could ask the
/// kernel, and a list can also give access that the mode does not show.
fn may_connect(socket: &Path, user: &Credentials) -> bool {
    let has_right = fs::metadata(socket).is_ok_and(|meta| has_permission(&meta, user, WRITE_BITS));
    has_right && matches!(first_inaccessible_dir(socket, user), Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    const NOBODY: u32 = 65534;

    /// A worker's folder in a data folder that only its owner may enter.
    fn folders(data_dir: &Path) -> WorkFolders {
        fs::set_permissions(data_dir, Permissions::from_mode(0o700)).unwrap();
        let worker = data_dir.join("worker");
        fs::create_dir(&worker).unwrap();
        WorkFolders::create(&worker).unwrap()
    }

    fn own_user() -> User {
        User {
            name: "tasks".to_owned(),
            credentials: Credentials {
                uid: geteuid().as_raw(),
                ..Credentials::default()
            },
            home: "/".into(),
        }
    }

    fn confinement(method: ConfinementMethod, folders: WorkFolders) -> Confinement {
        Confinement {
            method,
            home: folders.default_dir().into(),
            name: "me".into(),
            users: UserCache::default(),
            folders,
            sockets: Vec::new(),
        }
    }

    #[test]
    fn commands_are_unconfined_without_supervisor_or_in_local_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let folders = folders(dir.path());
        let found = Confinement::detect(TaskOptions::default(), folders.clone(), None);
        assert!(matches!(found.method, ConfinementMethod::Open));
        if geteuid().is_root() {
            return;
        }
        let local = TaskOptions {
            is_local: true,
            ..TaskOptions::default()
        };
        let found = Confinement::detect(local, folders, Some(Path::new("/no/such/program")));
        assert!(matches!(found.method, ConfinementMethod::Open));
    }

    #[test]
    fn worker_without_confinement_refuses_commands_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let options = TaskOptions {
            data_dir: dir.path().to_owned(),
            ..TaskOptions::default()
        };
        let found = Confinement::detect(options, folders(dir.path()), Some(Path::new("/no/such/program")));
        let reason = found.process_context(DEFAULT_NAMESPACE, None, None).unwrap_err();
        let advice = if geteuid().is_root() {
            CONFINEMENT_ADVICE_FOR_ROOT
        } else {
            CONFINEMENT_ADVICE_FOR_NON_ROOT
        };
        assert!(
            reason.starts_with("this worker cannot confine commands: ") && reason.ends_with(advice),
            "{reason}"
        );
    }

    #[test]
    fn engine_and_service_manager_sockets_are_hidden_from_commands() {
        let dir = tempfile::tempdir().unwrap();
        let folders = folders(dir.path());
        let in_view = ConfinementMethod::InView {
            data_dir: dir.path().canonicalize().unwrap(),
            files: Vec::new(),
            rules: LandlockMode::None,
        };
        let mut confinement = confinement(in_view, folders);
        let engine = EngineChoice::Socket("/srv/engine.sock".into());
        confinement.sockets = privileged_sockets(Some(&engine), 1000);
        let place = confinement.process_context(DEFAULT_NAMESPACE, None, None).unwrap();
        let emptied = &place.mount_view().unwrap().emptied;
        for socket in ["/srv/engine.sock", "/var/run/docker.sock", "/run/user/1000/bus"] {
            assert!(emptied.contains(&socket.into()), "{socket}: {emptied:?}");
        }
    }

    #[test]
    fn commands_are_refused_if_engine_socket_cannot_be_hidden() {
        let dir = tempfile::tempdir().unwrap();
        let folders = folders(dir.path());
        let data_dir = dir.path().canonicalize().unwrap();
        let socket = data_dir.join("engine.sock");
        let user = own_user();
        let under_rules = ConfinementMethod::UnderRules {
            data_dir: data_dir.clone(),
            rulesets: RulesetCache::new(vec![data_dir]),
        };
        let as_user = ConfinementMethod::AsUser {
            user,
            way: WorkDirAccess::Entered,
            rules: LandlockMode::None,
        };
        for method in [under_rules, as_user] {
            let mut confinement = confinement(method, folders.clone());
            confinement.sockets = vec![socket.clone()];
            let refusal = || confinement.process_context(DEFAULT_NAMESPACE, None, None).err();
            // A kernel without Landlock has another reason.
            let is_refused = || refusal().is_some_and(|problem| problem.contains("engine.sock"));
            assert!(!is_refused());
            fs::write(&socket, "").unwrap();
            assert!(is_refused());
            fs::remove_file(&socket).unwrap();
        }
    }

    #[test]
    fn the_worker_files_are_hidden_and_the_work_folder_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (folders, data_dir) = (folders(dir.path()), dir.path().canonicalize().unwrap());
        let in_view = ConfinementMethod::InView {
            data_dir: data_dir.clone(),
            files: vec!["/etc/token".into()],
            rules: LandlockMode::None,
        };
        let confinement = confinement(in_view, folders);
        let hidden = confinement
            .process_context("shop", None, data_dir.to_str())
            .unwrap_err();
        assert!(hidden.contains("no access to its working directory"), "{hidden}");
        let place = confinement.process_context("shop", None, None).unwrap();
        let work = data_dir.join("worker/namespaces/shop");
        assert_eq!((&place.dirs[..], place.umask), (&[work.clone()][..], Some(0o077)));
        assert_eq!(place.home, work, "a home in the data folder would be hidden");
        let view = place.mount_view().unwrap();
        assert_eq!((&view.covered, &view.shown), (&data_dir, &work));
        let folder = fs::metadata(&work).unwrap();
        assert_eq!(view.shown_id, (folder.dev(), folder.ino()));
        assert!(view.in_user_namespace && view.emptied == [Path::new("/etc/token")]);
        for (path, is_hidden) in [
            ("keys/node.key", true),
            ("worker/work", true),
            ("worker/namespaces/shop/a", false),
        ] {
            assert_eq!(view.hides(&data_dir.join(path)), is_hidden, "{path}");
        }
    }

    #[test]
    fn task_user_reaches_work_folder_below_inaccessible_parent() {
        let dir = tempfile::tempdir().unwrap();
        let folders = folders(dir.path());
        let data_dir = dir.path().canonicalize().unwrap();
        let other = Credentials {
            uid: NOBODY,
            gid: NOBODY,
            groups: vec![NOBODY],
        };
        assert_eq!(
            first_inaccessible_dir(folders.default_dir(), &own_user().credentials).unwrap(),
            None
        );
        let closed = first_inaccessible_dir(folders.default_dir(), &other).unwrap().unwrap();
        assert!(data_dir.starts_with(&closed), "{}", closed.display());
        // The folder belongs to this user already, so that the test needs no rights.
        let user = own_user();
        for (way, dirs, has_entry) in [
            (
                WorkDirAccess::Covering(data_dir.clone(), vec!["/etc/token".into()]),
                1,
                false,
            ),
            (WorkDirAccess::Entered, 0, true),
            (WorkDirAccess::Open, 1, false),
        ] {
            let method = ConfinementMethod::AsUser {
                user: user.clone(),
                way,
                rules: LandlockMode::None,
            };
            let place = confinement(method, folders.clone())
                .process_context(DEFAULT_NAMESPACE, None, None)
                .unwrap();
            assert_eq!(
                (place.name.to_str(), place.home.as_os_str()),
                (Some("tasks"), folders.default_dir().as_os_str())
            );
            assert_eq!(place.dirs.len(), dirs);
            assert!(
                place
                    .mount_view()
                    .is_none_or(|view| view.emptied == [Path::new("/etc/token")])
            );
            assert_eq!(place.confinement.unwrap().entry.is_some(), has_entry);
        }
    }
}
