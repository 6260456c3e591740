//! Calls.

use serde::{Deserialize, Serialize};

/// Defines the calls, with the names that they have in the `.proto` files.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A call that a client, worker or node can make. The numbers are part of the disk format: append new calls.
        #[allow(missing_docs, reason = "the .proto files document the calls")]
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub enum Call {
            $($(#[$doc])* $name,)*
        }

        impl Call {
            /// All calls.
            pub const ALL: &'static [Call] = &[$(Call::$name,)*];

            /// Returns the call's name in the `.proto` files.
            pub fn name(self) -> &'static str {
                match self {
                    $(Call::$name => stringify!($name),)*
                }
            }
        }
    };
}

calls! {
    Submit,
    SubmitMany,
    SubmitStream,
    Update,
    Dequeue,
    Move,
    Pause,
    Resume,
    Trigger,
    Retry,
    Cancel,
    Resolve,
    Backfill,
    DeleteHistory,
    GetTask,
    ListTasks,
    GetRun,
    ListRuns,
    Explain,
    Wait,
    Logs,
    SetCalendar,
    DeleteCalendar,
    GetCalendar,
    ListCalendars,
    ShowSpool,
    ClearSpool,
    Shutdown,
    Start,
    GetConfig,
    SetConfig,
    Workers,
    DrainWorker,
    UndrainWorker,
    Status,
    Nodes,
    Check,
    /// `GET /metrics`.
    Metrics,
    ChangeMembers,
    ResetClock,
    CreateToken,
    RevokeToken,
    ListTokens,
    /// Exchanges a one-time token for a personal one.
    Login,
    SetNamespace,
    DeleteNamespace,
    ListNamespaces,
    SetSecret,
    DeleteSecret,
    ListSecrets,
    RotateKey,
    GetTrust,
    Audit,
    /// The stream of a worker.
    Connect,
    /// Lets a node join.
    Enter,
    /// A command of the leader itself, which no client can ask for.
    Internal,
    /// Reports events on another node to the leader.
    Report,
    ListGroups,
    Watch,
    Minutes,
    Timeline,
    Backup,
    Upgrade,
    /// Ends the caller's own token.
    Logout,
}

impl Call {
    /// Returns the call with a name of the `.proto` files.
    pub fn of(name: &str) -> Option<Self> {
        let found = Call::ALL.iter().find(|call| call.name() == name);
        found.copied().filter(|call| *call != Call::Internal)
    }

    /// Returns what the caller wants to do, in the words of `schedcli`, to follow "cannot".
    pub fn purpose(self) -> &'static str {
        use Call::*;
        match self {
            Submit | SubmitMany | SubmitStream => "submit tasks",
            Update => "change tasks",
            Dequeue => "dequeue tasks",
            Move => "move tasks",
            Pause => "pause tasks",
            Resume => "resume tasks",
            Trigger => "run tasks",
            Backfill => "backfill tasks",
            Retry => "retry runs",
            Cancel => "cancel runs",
            Resolve => "resolve lost runs",
            DeleteHistory => "delete the history of tasks",
            GetTask | ListTasks | GetRun | ListRuns | Explain | Wait | Logs | Watch | Timeline => "read tasks and runs",
            ShowSpool => "read the spool",
            ListGroups => "list groups",
            SetCalendar | DeleteCalendar => "change calendars",
            GetCalendar | ListCalendars => "read calendars",
            ClearSpool => "clear the spool",
            Shutdown => "shut down the scheduler",
            Start => "start the scheduler",
            GetConfig => "read settings",
            SetConfig => "change settings",
            Workers => "list workers",
            DrainWorker | UndrainWorker => "drain workers",
            Status | Nodes | Check => "read the status of the cluster",
            Metrics | Minutes => "read metrics",
            ChangeMembers => "change the members of the cluster",
            ResetClock => "set the clock of the cluster back",
            Backup => "make a backup",
            Upgrade => "upgrade the cluster",
            CreateToken | RevokeToken | ListTokens => "manage tokens",
            SetNamespace | DeleteNamespace | ListNamespaces => "manage the rules of namespaces",
            SetSecret | DeleteSecret | ListSecrets => "manage secrets",
            RotateKey => "manage the cluster key",
            // `token create` begins with this call.
            GetTrust => "manage tokens or the cluster key",
            Audit => "read the audit log",
            Login => "log in",
            Logout => "log out",
            Connect => "work as a worker",
            Enter => "join as a node",
            Report | Internal => "act for the cluster",
        }
    }
}
