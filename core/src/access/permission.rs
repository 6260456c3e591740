//! The table of permissions.

use super::Role;
use crate::call::Call;

/// What a call needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Permission {
    /// The caller's role must include this one.
    pub role: Role,
    /// Whether the call concerns all namespaces. Tokens with access to some of them are then refused. Other calls are limited to the
    /// namespaces of the token: they refuse other namespaces, and leave out their records.
    pub everywhere: bool,
}

impl Call {
    /// Returns what a call needs; `None` if only the leader itself can do it.
    ///
    /// This is the only table of permissions. A call without an entry does not compile, and a test compares the calls with the `.proto`
    /// files.
    pub fn permission(self) -> Option<Permission> {
        use Call::*;
        let (role, everywhere) = match self {
            Status | Nodes | Check | Workers | GetConfig => (Role::Viewer, false),
            Metrics | Minutes => (Role::Viewer, true),
            GetTask | ListTasks | GetRun | ListRuns | Explain | Wait | Logs | ShowSpool => (Role::Viewer, false),
            GetCalendar | ListCalendars | Login | Logout | ListGroups | Watch | Timeline => (Role::Viewer, false),

            Submit | SubmitMany | SubmitStream | Update | Dequeue | Move | Pause | Resume => (Role::Submitter, false),
            Trigger | Retry | Cancel | Backfill | SetCalendar | DeleteCalendar => (Role::Submitter, false),

            Resolve | DeleteHistory | SetSecret | DeleteSecret | ListSecrets => (Role::Operator, false),
            ClearSpool | Shutdown | Start | SetConfig | DrainWorker | UndrainWorker => (Role::Operator, true),

            ChangeMembers | ResetClock | RotateKey | GetTrust | Audit | Report => (Role::Admin, true),
            CreateToken | RevokeToken | ListTokens | Backup | Upgrade => (Role::Admin, true),
            SetNamespace | DeleteNamespace | ListNamespaces => (Role::Admin, true),

            Connect => (Role::Worker, false),
            Enter => (Role::Node, false),
            Internal => return None,
        };
        Some(Permission { role, everywhere })
    }
}
