//! Looks up the accounts that commands run as. The data comes from local files or a directory
//! service, depending on the system's configuration.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::path::PathBuf;
use std::time::Duration;

use nix::unistd::{self, Gid, Uid, getgrouplist};
use parking_lot::Mutex;
use sched_supervisor::Credentials;
use sched_supervisor::time_since_boot;

/// Home folder of users without an account.
const HOME_DEFAULT: &str = "/";

/// How long a user stays in the cache. Changes to the user's groups take effect only after the
/// entry expires.
const USER_CACHE_TTL: Duration = Duration::from_secs(10);

/// Maximum number of cached users. The limit is needed because tasks can name any number of users.
const CACHED_USERS_MAX: usize = 64;

/// Cache of recently looked-up users. Without it, each lookup would read several files or query a
/// directory service.
#[derive(Debug, Default)]
pub(crate) struct UserCache {
    entries: Mutex<BTreeMap<String, CachedUser>>,
}

#[derive(Clone, Debug)]
struct CachedUser {
    user: User,
    /// Time since boot at which the entry expires.
    expires_at: Duration,
}

impl UserCache {
    /// Returns the cached user for `name`. If there is no valid entry, calls `look_up` and caches
    /// the result.
    pub(crate) fn find(
        &self,
        name: &str,
        look_up: impl FnOnce(&str) -> Result<User, String>,
    ) -> Result<User, String> {
        self.find_with(name, time_since_boot(), look_up)
    }

    /// Whether `name` is cached, so that [`find`](Self::find) needs no lookup.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.entries.lock().get(name).is_some_and(|entry| time_since_boot() < entry.expires_at)
    }

    fn find_with(
        &self,
        name: &str,
        now: Duration,
        look_up: impl FnOnce(&str) -> Result<User, String>,
    ) -> Result<User, String> {
        let cached = self.entries.lock().get(name).cloned();
        if let Some(entry) = cached
            && now < entry.expires_at
        {
            return Ok(entry.user);
        }

        // The lock is not held during the lookup, because a directory service can be slow.
        let user = look_up(name)?;

        let mut entries = self.entries.lock();
        if entries.len() >= CACHED_USERS_MAX {
            entries.clear();
        }
        let entry = CachedUser { user: user.clone(), expires_at: now + USER_CACHE_TTL };
        entries.insert(name.to_owned(), entry);
        Ok(user)
    }
}

/// A user of this machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) credentials: Credentials,
    pub(crate) home: PathBuf,
    /// Whether the system has an account for this user.
    pub(crate) has_account: bool,
}

impl User {
    /// Returns a user that has no account. Both its user id and its group id are `id`.
    pub(crate) fn without_account(name: String, id: u32) -> Self {
        Self {
            name,
            credentials: Credentials { uid: id, gid: id, groups: vec![id] },
            home: HOME_DEFAULT.into(),
            has_account: false,
        }
    }
}

/// Looks up a user by name or numeric id. A numeric id does not need an account. May block while it
/// queries a directory service.
///
/// # Errors
/// Fails if the user does not exist, or if the lookup fails.
pub(crate) fn find(name: &str) -> Result<User, String> {
    if let Some(user) = find_by_name(name)? {
        return Ok(user);
    }

    // Reject `u32::MAX`, because system calls treat that id as "no user".
    let Some(uid) = name.parse::<u32>().ok().filter(|uid| *uid != u32::MAX) else {
        return Err(format!("there is no user {name:?} on this worker"));
    };

    let account =
        unistd::User::from_uid(Uid::from_raw(uid)).map_err(|error| lookup_error(name, error))?;
    match account {
        Some(user) => look_up_user_groups(user),
        None if is_id_unused(uid) => Ok(User::without_account(name.to_owned(), uid)),
        None => Err(format!(
            "there is no user {name} on this worker, and it would get the rights of the group \
             {name}"
        )),
    }
}

/// Looks an account up by its name.
pub(crate) fn find_by_name(name: &str) -> Result<Option<User>, String> {
    let account = unistd::User::from_name(name).map_err(|error| lookup_error(name, error))?;
    account.map(look_up_user_groups).transpose()
}

/// Whether it is certain that no user and no group has this id.
pub(crate) fn is_id_unused(id: u32) -> bool {
    matches!(unistd::User::from_uid(Uid::from_raw(id)), Ok(None))
        && matches!(unistd::Group::from_gid(Gid::from_raw(id)), Ok(None))
}

fn lookup_error(name: &str, error: nix::Error) -> String {
    format!("user {name:?} cannot be looked up on this worker: {error}")
}

/// Returns the name of the user that this process runs as. If the user has no account, returns the
/// numeric id.
pub(crate) fn current_user_name() -> String {
    let uid = Uid::effective();
    match unistd::User::from_uid(uid) {
        Ok(Some(user)) => user.name,
        _ => uid.to_string(),
    }
}

/// Completes an account with the groups that it belongs to.
fn look_up_user_groups(user: unistd::User) -> Result<User, String> {
    let groups_error = |error: &dyn std::fmt::Display| {
        format!("the groups of user {:?} cannot be looked up: {error}", user.name)
    };
    let name = CString::new(user.name.as_bytes()).map_err(|error| groups_error(&error))?;
    let groups = getgrouplist(&name, user.gid).map_err(|error| groups_error(&error))?;

    Ok(User {
        credentials: Credentials {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
            groups: groups.into_iter().map(Gid::as_raw).collect(),
        },
        name: user.name,
        home: user.dir,
        has_account: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_looked_up_again_after_some_seconds() {
        let users = UserCache::default();
        let with_uid = |uid| move |name: &str| Ok(User::without_account(name.to_owned(), uid));
        let now = Duration::from_secs(100);
        let problem = users.find_with("a", now, |_| Err("unknown".to_owned()));
        assert_eq!(problem, Err("unknown".to_owned()));

        for (name, after, uid, expected) in [
            ("a", Duration::ZERO, 1, 1),
            ("b", Duration::ZERO, 2, 2),
            ("a", USER_CACHE_TTL - Duration::from_millis(1), 3, 1),
            ("a", USER_CACHE_TTL, 4, 4),
        ] {
            let user = users.find_with(name, now + after, with_uid(uid)).unwrap();
            assert_eq!(user.credentials.uid, expected, "{name} after {after:?}");
        }

        for number in 0..1000 {
            users.find_with(&number.to_string(), now, with_uid(number)).unwrap();
            assert!(users.entries.lock().len() <= CACHED_USERS_MAX);
        }
    }
}
