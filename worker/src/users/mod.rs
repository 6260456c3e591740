//! The users that commands run as.
//!
//! If the worker runs as root:
//! - A command that names no user runs as the user of its namespace, in the namespace's work
//!   folder.
//! - A command that names a user runs as that user, in a session as under cron.
//!
//! If the worker runs as another user:
//! - A command that names no user runs as the worker's user, in the namespace's work folder.
//! - A command that names a user runs only if that is the worker's user.
//!
//! User ids are the only isolation mechanism. The kernel keeps a process from reading, signalling,
//! tracing and limiting the processes of other users. So if the worker runs as root, a command
//! cannot touch the worker, its supervisor, a node, or the commands of another namespace.

mod accounts;
mod folders;
mod reach;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use accounts::{User, UserCache};
pub(crate) use folders::WorkFolders;
use folders::is_reserved_id;
pub(crate) use reach::CommandPaths;
use rustix::process::geteuid;
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use sched_core::access::AllowList;
use sched_supervisor::Credentials;
use sched_supervisor::Login;

use crate::umask;

/// Name of the system account that a node runs as. A namespace's account is named
/// `sched-NAMESPACE`.
const SCHED_ACCOUNT: &str = "sched";
const ROOT_ACCOUNT: &str = "root";

/// Umask for commands that run as their namespace's user. It makes new files private, because
/// namespaces share folders such as `/tmp`.
const NAMESPACE_UMASK: u32 = 0o077;

/// PAM services to try, in order. They are installed by Debian's cron, by cronie, and by the sched
/// package. The first service that exists on the machine is used.
const PAM_SERVICES: [&str; 3] = ["cron", "crond", "schedworker"];
const PAM_FOLDERS: [&str; 2] = ["/etc/pam.d", "/usr/lib/pam.d"];

/// The user and working directory with which a command starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessContext {
    /// `USER` and `LOGNAME`.
    pub(crate) name: OsString,
    /// `HOME`.
    pub(crate) home: OsString,
    /// The user to switch to. If this is `None`, the command runs as the worker's user.
    pub(crate) credentials: Option<Credentials>,
    /// A folder that the new process enters before it switches user.
    pub(crate) entry: Option<PathBuf>,
    /// Candidates for the working directory. The command starts in the last candidate that its user
    /// may enter.
    pub(crate) dirs: Vec<PathBuf>,
    /// The command's umask. If this is `None`, the command inherits one.
    pub(crate) umask: Option<u32>,
    /// The PAM session to open for a named user, as cron does.
    pub(crate) login: Option<Login>,
}

/// Determines the user and working directory for each command on a worker.
#[derive(Debug)]
pub(crate) struct CommandUsers {
    folders: WorkFolders,
    /// Users that tasks may ask to run as. The worker's owner sets this list.
    allowed: AllowList,
    /// Whether each namespace has a user of its own.
    separates_namespaces: bool,

    /// Users that tasks have named.
    named: UserCache,
    /// Users of namespaces, by namespace.
    of_namespaces: UserCache,

    /// `HOME` and `USER` of the worker itself.
    home: OsString,
    name: String,
}

impl CommandUsers {
    /// Creates the object that looks up which user a command runs as. `folders` holds the commands'
    /// working directories.
    pub(crate) fn new(
        folders: WorkFolders,
        allowed: AllowList,
        separates_namespaces: bool,
    ) -> Self {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        Self {
            home: home.unwrap_or_else(|| folders.default_dir().into()),
            name: accounts::current_user_name(),
            named: UserCache::default(),
            of_namespaces: UserCache::default(),
            folders,
            allowed,
            separates_namespaces,
        }
    }

    /// Creates an instance for tests, in which commands run in `folder` as this process's user.
    #[cfg(test)]
    pub(crate) fn in_folder(folder: &Path, home: &str, name: &str) -> Self {
        Self {
            home: home.into(),
            name: name.into(),
            ..Self::new(WorkFolders::with_default_dir(folder), AllowList::ANY, false)
        }
    }

    /// Whether [`process_context`](Self::process_context) will be fast for a command that sets
    /// neither a user nor a folder. In the fast case, `process_context` only reads a few cached
    /// inodes, which is cheaper than handing the call to another thread.
    pub(crate) fn is_context_cached(&self, namespace: &str) -> bool {
        let needs_lookup = self.separates_namespaces && !self.of_namespaces.has(namespace);
        !needs_lookup && self.folders.path(namespace).is_dir()
    }

    /// Returns the user and working directory for a command in `namespace`. `user` and `dir` are
    /// what the task has asked for, if anything. Without a `user`, also creates the namespace's
    /// work folder. Blocks, because it accesses files and may look up users in a directory service.
    pub(crate) fn process_context(
        &self,
        namespace: &str,
        user: Option<&str>,
        dir: Option<&str>,
    ) -> Result<ProcessContext, String> {
        let mut context = match user {
            Some(name) => self.named_user_context(name)?,
            None => self.namespace_context(namespace)?,
        };

        if let Some(dir) = dir {
            let is_dir = inspect_as(context.credentials.as_ref(), || Path::new(dir).is_dir());
            if is_dir != Some(true) {
                return Err(format!(
                    "the working directory {dir} does not exist on this worker, or its user \
                     cannot reach it"
                ));
            }
            context.dirs = vec![dir.into()];
        }
        Ok(context)
    }

    /// Returns the context of a command that names no user. It starts in the namespace's work
    /// folder, which is created if necessary.
    fn namespace_context(&self, namespace: &str) -> Result<ProcessContext, String> {
        let folder_error =
            |error| format!("the work folder of namespace {namespace:?} cannot be made: {error}");

        if !self.separates_namespaces {
            let folder = self.folders.get_or_create(namespace, None).map_err(folder_error)?;
            return Ok(ProcessContext { entry: Some(folder), ..self.own_context() });
        }

        let user =
            self.of_namespaces.find(namespace, |namespace| self.namespace_user(namespace))?;
        let folder =
            self.folders.get_or_create(namespace, Some(&user.credentials)).map_err(folder_error)?;
        Ok(ProcessContext {
            name: user.name.into(),
            home: folder.clone().into(),
            credentials: Some(user.credentials),
            entry: Some(folder),
            umask: Some(NAMESPACE_UMASK),
            ..ProcessContext::default()
        })
    }

    /// Returns the context of a command that runs as the worker's own user, without a folder.
    fn own_context(&self) -> ProcessContext {
        ProcessContext {
            name: self.name.clone().into(),
            home: self.home.clone(),
            umask: umask::task_umask(),
            ..ProcessContext::default()
        }
    }

    /// Returns the user for a namespace's commands. This is the account `sched-NAMESPACE` if it
    /// exists. Otherwise it is a user id from a reserved range.
    fn namespace_user(&self, namespace: &str) -> Result<User, String> {
        let name = format!("{SCHED_ACCOUNT}-{namespace}");
        if let Some(user) = accounts::find_by_name(&name)? {
            if user.credentials.uid == 0 {
                return Err(format!("the account {name:?} must not have root's id"));
            }
            return Ok(user);
        }

        match self.folders.reserve_id(namespace, accounts::is_id_unused) {
            Ok(id) => Ok(User::without_account(name, id)),
            Err(error) => Err(format!(
                "namespace {namespace:?} has no user on this worker: {error}; create the account \
                 {name:?}"
            )),
        }
    }

    /// Returns the context of a command that names its user. It starts in that user's home folder.
    fn named_user_context(&self, name: &str) -> Result<ProcessContext, String> {
        let context = if geteuid().is_root() {
            self.switched_user_context(name)?
        } else if name == self.name {
            self.own_context()
        } else {
            return Err(format!(
                "the task is to run as user {name:?}, for which the worker must run as root; it \
                 does not"
            ));
        };

        // Fall back to `/`, because service accounts often have no home folder, or lack permission
        // to enter it.
        let dirs = vec!["/".into(), context.home.clone().into()];
        Ok(ProcessContext { dirs, ..context })
    }

    /// Returns the context with which a worker that runs as root switches to a named user.
    fn switched_user_context(&self, name: &str) -> Result<ProcessContext, String> {
        let user = self.named.find(name, accounts::find)?;
        check_privileged_user(name, &user, &self.allowed)?;

        let login = match pam_service() {
            Some(service) if user.has_account => {
                Some(Login { service: service.to_owned(), user: user.name.clone() })
            }
            _ => None,
        };
        Ok(ProcessContext {
            login,
            name: user.name.into(),
            home: user.home.into(),
            credentials: Some(user.credentials),
            ..self.own_context()
        })
    }
}

/// Rejects sensitive users unless `allowed` lists them by name; `any` is not enough. The sensitive
/// users are root, the node's user, the namespaces' users, and ids without an account. The check
/// looks at the resolved account, because a task could refer to root by id or by an alias.
fn check_privileged_user(name: &str, user: &User, allowed: &AllowList) -> Result<(), String> {
    let is_root = user.credentials.uid == 0;
    if is_root && name != ROOT_ACCOUNT {
        return Err(format!("the user {name:?} is root, and must be named so"));
    }

    let belongs_to_sched =
        user.name.split('-').next() == Some(SCHED_ACCOUNT) || is_reserved_id(user.credentials.uid);
    let is_sensitive = is_root || belongs_to_sched || !user.has_account;
    let is_listed = allowed.names().is_some_and(|names| names.contains(name));
    if is_sensitive && !is_listed {
        return Err(format!(
            "the owner of this worker does not allow the user {name:?}, which must be named in \
             schedworker's --allow-users"
        ));
    }
    Ok(())
}

/// Returns the first of the [`PAM_SERVICES`] that this machine has.
fn pam_service() -> Option<&'static str> {
    let exists =
        |service: &&str| PAM_FOLDERS.iter().any(|folder| Path::new(folder).join(service).exists());
    PAM_SERVICES.into_iter().find(exists)
}

/// Runs `inspect` with the file permissions of a command's user, so that a run's failure reason
/// reveals nothing that the command could not see. If `user` is `None`, uses the worker's own user.
/// Returns `None` if switching to the user fails.
///
/// The switch happens on a temporary thread, because Linux keeps credentials per thread. The
/// thread's real user id stays root, so that the user cannot signal it.
pub(crate) fn inspect_as<T: Send>(
    user: Option<&Credentials>,
    inspect: impl FnOnce() -> T + Send,
) -> Option<T> {
    let Some(user) = user else { return Some(inspect()) };

    let inspect_as_user = || {
        switch_thread_to(user).ok()?;
        Some(inspect())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, inspect_as_user).ok()?;
        thread.join().ok().flatten()
    })
}

/// Gives the current thread the groups and the effective ids of `user`.
fn switch_thread_to(user: &Credentials) -> rustix::io::Result<()> {
    let groups: Vec<Gid> = user.groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_groups(&groups)?;
    set_thread_res_gid(None, Gid::from_raw(user.gid), None)?;
    set_thread_res_uid(None, Uid::from_raw(user.uid), None)
}

#[cfg(test)]
mod tests {
    use super::folders::{FURTHER_IDS, RESERVED_IDS};
    use super::*;

    #[test]
    fn privileged_users_are_allowed_only_by_name() {
        let reserved = *RESERVED_IDS.start();
        for (given, name, uid, by_any, by_name) in [
            ("www", "www", 33, true, true),
            ("scheduler", "scheduler", 1000, true, true),
            ("root", "root", 0, false, true),
            ("0", "root", 0, false, false),
            ("toor", "toor", 0, false, false),
            ("sched", "sched", 998, false, true),
            ("998", "sched", 998, false, true),
            ("sched-shop", "sched-shop", 997, false, true),
            ("60706", "60706", reserved, false, true),
            ("4711", "4711", 4711, false, true),
        ] {
            let user = User {
                has_account: name.parse::<u32>().is_err(),
                ..User::without_account(name.to_owned(), uid)
            };
            let is_allowed = |list| check_privileged_user(given, &user, &list).is_ok();
            let found = (is_allowed(AllowList::ANY), is_allowed(AllowList::from_names([given])));
            assert_eq!(found, (by_any, by_name), "{given}");
        }
    }

    #[test]
    fn namespaces_keep_distinct_ids_across_restarts_also_beyond_the_first_range() {
        if !geteuid().is_root() {
            return println!("skipped: only root can give away folders");
        }

        let dir = tempfile::tempdir().unwrap();
        let start =
            || CommandUsers::new(WorkFolders::create(dir.path()).unwrap(), AllowList::ANY, true);
        let ids = |users: CommandUsers| -> Vec<u32> {
            let contexts = (0..=RESERVED_IDS.count())
                .map(|number| users.process_context(&format!("n{number}"), None, None));
            contexts.map_while(|context| Some(context.ok()?.credentials?.uid)).collect()
        };

        let mut first = ids(start());
        assert_eq!(ids(start()), first);
        first.sort_unstable();
        let unused = RESERVED_IDS.chain(FURTHER_IDS).filter(|id| accounts::is_id_unused(*id));
        assert_eq!(first, unused.take(RESERVED_IDS.count() + 1).collect::<Vec<_>>());
    }
}
