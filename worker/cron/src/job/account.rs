//! The account as which a job runs.
//!
//! A stand-in without root, as in a rehearsal, runs only the jobs of its own user, and opens no PAM
//! session.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;

use nix::unistd::{User, getgrouplist};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use sched_crontab::Variables;
use sched_supervisor::{ACCOUNT_REFUSED_ERRNO, Credentials, Login};

/// The PAM service of Debian's cron.
const PAM_SERVICE: &str = "cron";

pub(super) struct Account {
    user: User,
    groups: Vec<u32>,
    /// Whether this process is root, and so has to become the user.
    must_switch: bool,
}

impl Account {
    pub(super) fn find(name: &str) -> io::Result<Self> {
        let user = User::from_name(name)?.ok_or(ACCOUNT_REFUSED_ERRNO)?;

        let must_switch = geteuid().is_root();
        if !must_switch && user.uid.as_raw() != geteuid().as_raw() {
            return Err(Errno::PERM.into());
        }

        let groups = getgrouplist(&CString::new(&*user.name)?, user.gid)?;
        let groups = groups.into_iter().map(nix::unistd::Gid::as_raw).collect();
        Ok(Self { user, groups, must_switch })
    }

    pub(super) fn name(&self) -> &str {
        &self.user.name
    }

    pub(super) fn uid(&self) -> u32 {
        self.user.uid.as_raw()
    }

    /// Returns the ids to which a new process must switch, if it must.
    pub(super) fn credentials(&self) -> Option<Credentials> {
        self.must_switch.then(|| Credentials {
            uid: self.user.uid.as_raw(),
            gid: self.user.gid.as_raw(),
            groups: self.groups.clone(),
        })
    }

    pub(super) fn login(&self) -> Option<Login> {
        let login = Login { service: PAM_SERVICE.to_owned(), user: self.user.name.clone() };
        self.must_switch.then_some(login)
    }

    /// Adds the variables that cron sets to those of a crontab. They all win over those of PAM.
    pub(super) fn complete_variables(&self, from_crontab: &Variables) -> Variables {
        let mut variables = from_crontab.clone();

        let home = self.user.dir.as_os_str().as_bytes();
        for (name, default) in
            [("SHELL", &b"/bin/sh"[..]), ("HOME", home), ("PATH", b"/usr/bin:/bin")]
        {
            variables.entry(name.into()).or_insert_with(|| default.to_vec());
        }
        variables.insert("LOGNAME".into(), self.user.name.clone().into());
        variables
    }

    /// Calls `action` with only the user's rights to files. Returns `None` if the rights cannot be
    /// changed.
    ///
    /// Only the effective ids change, so the user can neither signal nor trace this process
    /// meanwhile.
    pub(super) fn with_own_rights<T>(&self, action: impl FnOnce() -> T) -> Option<T> {
        if !self.must_switch {
            return Some(action());
        }

        let own_groups = getgroups().ok()?;
        let own_gid = getegid();
        let value = self.take_rights().ok().map(|()| action());

        let restored = set_thread_res_uid(None, Uid::ROOT, None)
            .and_then(|()| set_thread_res_gid(None, own_gid, None))
            .and_then(|()| set_thread_groups(&own_groups));
        restored.ok().and(value)
    }

    fn take_rights(&self) -> Result<(), Errno> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        set_thread_res_gid(None, Gid::from_raw(self.user.gid.as_raw()), None)?;
        set_thread_res_uid(None, Uid::from_raw(self.user.uid.as_raw()), None)
    }
}
