//! The users of this machine, as far as a process needs to know its own: from files or a directory service, as the system is set up.

use nix::unistd::{self, Gid, Uid, getgrouplist};
use parking_lot::Mutex;
use sched_supervisor::pre_exec::Credentials;
use sched_supervisor::time_since_boot;
use std::collections::BTreeMap;
use std::ffi::CString;
use std::path::PathBuf;
use std::time::Duration;

/// Of users that no list knows.
const HOME_DEFAULT: &str = "/";
/// The user without rights. Small images have no list of users.
const NOBODY: (&str, &str) = ("nobody", "65534");

/// Time until a user is looked up again. Changes of its groups have no effect before.
const USER_CACHE_TTL: Duration = Duration::from_secs(10);
/// Users that are remembered. Their names come from tasks, so there could be any number.
const CACHED_USERS_MAX: usize = 64;

/// Users that tasks have named lately. Each lookup reads several files, or asks a directory service.
#[derive(Debug, Default)]
pub(crate) struct UserCache(Mutex<BTreeMap<String, (Duration, User)>>);

impl UserCache {
    /// Like [`find`], but often without a lookup.
    ///
    /// # Errors
    /// See [`find`].
    pub(crate) fn find(&self, name: &str) -> Result<User, String> {
        self.find_with(name, time_since_boot(), find)
    }

    fn find_with(
        &self,
        name: &str,
        now: Duration,
        look_up: impl FnOnce(&str) -> Result<User, String>,
    ) -> Result<User, String> {
        let known = self.0.lock().get(name).cloned();
        if let Some((_, user)) = known.filter(|(until, _)| now < *until) {
            return Ok(user);
        }
        // Others do not wait for a slow directory service.
        let user = look_up(name)?;
        let mut known = self.0.lock();
        if known.len() >= CACHED_USERS_MAX {
            known.clear();
        }
        known.insert(name.to_owned(), (now + USER_CACHE_TTL, user.clone()));
        Ok(user)
    }
}

/// A user of this machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) credentials: Credentials,
    pub(crate) home: PathBuf,
}

/// Looks a user up by name or number; a number need not be in any list. May ask a directory service, and wait for it.
///
/// # Errors
/// Says why the worker cannot run a process as this user.
pub(crate) fn find(name: &str) -> Result<User, String> {
    let user = look_up(name)?;
    if user.credentials.uid == 0 {
        return Err("commands never run as root; name another user, or none".to_owned());
    }
    Ok(user)
}

/// Like [`find`], but `nobody` need not be in any list.
///
/// # Errors
/// See [`find`].
pub(crate) fn find_or_nobody(name: &str) -> Result<User, String> {
    find(name).or_else(|problem| if name == NOBODY.0 { find(NOBODY.1) } else { Err(problem) })
}

fn look_up(name: &str) -> Result<User, String> {
    if !rustix::process::geteuid().is_root() {
        return Err(format!(
            "the task is to run as user {name:?}, for which the worker must run as root; it does not"
        ));
    }
    let failed = |e: nix::Error| format!("user {name:?} cannot be looked up on this worker: {e}");
    if let Some(user) = unistd::User::from_name(name).map_err(failed)? {
        return look_up_user_groups(user);
    }
    // The highest number stands for no user in system calls.
    let Some(uid) = name.parse::<u32>().ok().filter(|uid| *uid != u32::MAX) else {
        return Err(format!("there is no user {name:?} on this worker"));
    };
    match unistd::User::from_uid(Uid::from_raw(uid)).map_err(failed)? {
        Some(user) => look_up_user_groups(user),
        None => Ok(User {
            name: name.to_owned(),
            credentials: Credentials {
                uid,
                gid: uid,
                groups: vec![uid],
            },
            home: HOME_DEFAULT.into(),
        }),
    }
}

/// Returns the name of the user that this process runs as, or its number.
pub(crate) fn current_user_name() -> String {
    let uid = Uid::effective();
    let known = unistd::User::from_uid(uid).ok().flatten();
    known.map_or_else(|| uid.to_string(), |user| user.name)
}

fn look_up_user_groups(user: unistd::User) -> Result<User, String> {
    let failed = |e: &dyn std::fmt::Display| format!("the groups of user {:?} cannot be looked up: {e}", user.name);
    let name = CString::new(user.name.as_bytes()).map_err(|e| failed(&e))?;
    let groups = getgrouplist(&name, user.gid).map_err(|e| failed(&e))?;
    Ok(User {
        credentials: Credentials {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
            groups: groups.into_iter().map(Gid::as_raw).collect(),
        },
        name: user.name,
        home: user.dir,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_looked_up_again_after_some_seconds() {
        let users = UserCache::default();
        let with_uid = |uid| {
            move |name: &str| {
                Ok(User {
                    name: name.to_owned(),
                    credentials: Credentials {
                        uid,
                        ..Credentials::default()
                    },
                    home: HOME_DEFAULT.into(),
                })
            }
        };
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
            assert!(users.0.lock().len() <= CACHED_USERS_MAX);
        }
    }
}
