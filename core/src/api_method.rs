//! The table of all API methods. For each method, it says who may use it, which node answers it,
//! and how long it takes. Both nodes and clients use the table.
//!
//! The code for authorization, forwarding and timeouts reads the same row for a method, so these
//! three always agree. The `.proto` files define each method's messages.

use serde::{Deserialize, Serialize};

use crate::access::Role;

/// The rights that a caller needs to use a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Permission {
    /// Required role. The caller's role must include all rights of this role.
    pub role: Role,
    /// Whether the method affects all namespaces. If true, a token that is limited to some
    /// namespaces is rejected. If false, the method is limited to the token's namespaces: requests
    /// for other namespaces are rejected, and their records are left out of the reply.
    pub everywhere: bool,
}

/// The node that answers a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AnsweredBy {
    /// The node that received the request.
    AnyNode,
    /// The leader; other nodes forward the request.
    Leader,
}

/// Expected duration of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpectedDuration {
    /// The request needs one Raft proposal or one read.
    Short,
    /// The request needs several Raft proposals or reads. A client waits for the same node until
    /// the request's deadline, instead of trying the next node.
    Slow,
    /// The request lasts as long as the caller wants.
    Long,
    /// The request is a stream, and lasts as long as the caller wants.
    Stream,
}

/// Defines [`ApiMethod`] and its accessors from the table below.
macro_rules! api_methods {
    (@role Leader) => { None };
    (@role $role:ident) => { Some(Role::$role) };
    (@everywhere Cluster) => { true };
    (@everywhere Namespace) => { false };
    (@changes Changes) => { true };
    (@changes Reads) => { false };
    ($(
        $(#[$doc:meta])*
        $name:ident =>
            $role:ident, $scope:ident, $effect:ident, $by:ident, $length:ident, $purpose:literal;
    )*) => {
        /// A method that a client, worker or node can use.
        #[allow(missing_docs, reason = "the .proto files document the methods")]
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub enum ApiMethod {
            $($(#[$doc])* $name,)*
        }

        impl ApiMethod {
            /// All methods.
            pub const ALL: &'static [ApiMethod] = &[$(ApiMethod::$name,)*];

            /// Returns the method's name in the `.proto` files.
            pub fn name(self) -> &'static str {
                match self { $(ApiMethod::$name => stringify!($name),)* }
            }

            /// Returns the permission that the method requires, or `None` if only the leader itself
            /// can use the method.
            pub fn permission(self) -> Option<Permission> {
                let role = match self { $(ApiMethod::$name => api_methods!(@role $role),)* };
                let everywhere = match self {
                    $(ApiMethod::$name => api_methods!(@everywhere $scope),)*
                };
                role.map(|role| Permission { role, everywhere })
            }

            /// Whether the method changes the cluster's state. If the reply to such a request is
            /// lost, the caller cannot know whether the change was made.
            pub fn changes_state(self) -> bool {
                match self { $(ApiMethod::$name => api_methods!(@changes $effect),)* }
            }

            /// Returns the node that answers the method.
            pub fn answered_by(self) -> AnsweredBy {
                match self { $(ApiMethod::$name => AnsweredBy::$by,)* }
            }

            /// Returns the expected duration of a request.
            pub fn length(self) -> ExpectedDuration {
                match self { $(ApiMethod::$name => ExpectedDuration::$length,)* }
            }

            /// Returns a phrase that describes the method in the terms of `schedcli`. Error
            /// messages put the phrase after "cannot", as in "cannot submit tasks".
            pub fn purpose(self) -> &'static str {
                match self { $(ApiMethod::$name => $purpose,)* }
            }
        }
    };
}

// The order is part of the disk format: append new methods.
api_methods! {
    // method          role       scope      effect   answered length  purpose
    Submit          => Submitter, Namespace, Changes, Leader,  Short,  "submit tasks";
    SubmitMany      => Submitter, Namespace, Changes, Leader,  Short,  "submit tasks";
    Update          => Submitter, Namespace, Changes, Leader,  Short,  "change tasks";
    Dequeue         => Submitter, Namespace, Changes, Leader,  Short,  "dequeue tasks";
    Move            => Submitter, Namespace, Changes, Leader,  Short,  "move tasks";
    Pause           => Submitter, Namespace, Changes, Leader,  Short,  "pause tasks";
    Resume          => Submitter, Namespace, Changes, Leader,  Short,  "resume tasks";
    Trigger         => Runner,    Namespace, Changes, Leader,  Short,  "run tasks";
    Retry           => Runner,    Namespace, Changes, Leader,  Short,  "retry runs";
    Cancel          => Runner,    Namespace, Changes, Leader,  Short,  "cancel runs";
    Resolve         => Operator,  Namespace, Changes, Leader,  Short,  "resolve lost runs";
    Backfill        => Submitter, Namespace, Changes, Leader,  Short,  "backfill tasks";
    DeleteHistory   => Operator,  Namespace, Changes, Leader,  Slow,   "delete the history of tasks";
    GetTask         => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    ListTasks       => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    // The leader answers the next three methods, because only the leader knows the progress of
    // runs, and which workers are connected.
    GetRun          => Viewer,    Namespace, Reads,   Leader,  Short,  "read tasks and runs";
    ListRuns        => Viewer,    Namespace, Reads,   Leader,  Short,  "read tasks and runs";
    Explain         => Viewer,    Namespace, Reads,   Leader,  Short,  "read tasks and runs";
    Wait            => Viewer,    Namespace, Reads,   AnyNode, Long,   "read tasks and runs";
    Logs            => Viewer,    Namespace, Reads,   Leader,  Long,   "read tasks and runs";
    SetCalendar     => Submitter, Namespace, Changes, Leader,  Short,  "change calendars";
    DeleteCalendar  => Submitter, Namespace, Changes, Leader,  Short,  "change calendars";
    GetCalendar     => Viewer,    Namespace, Reads,   AnyNode, Short,  "read calendars";
    ListCalendars   => Viewer,    Namespace, Reads,   AnyNode, Short,  "read calendars";
    ShowSpool       => Viewer,    Namespace, Reads,   AnyNode, Short,  "read the spool";
    ClearSpool      => Operator,  Cluster,   Changes, Leader,  Slow,   "clear the spool";
    Shutdown        => Operator,  Cluster,   Changes, Leader,  Short,  "shut down the scheduler";
    Start           => Operator,  Cluster,   Changes, Leader,  Short,  "start the scheduler";
    GetConfig       => Viewer,    Namespace, Reads,   AnyNode, Short,  "read settings";
    SetConfig       => Operator,  Cluster,   Changes, Leader,  Short,  "change settings";
    Workers         => Viewer,    Namespace, Reads,   Leader,  Short,  "list workers";
    DrainWorker     => Operator,  Cluster,   Changes, Leader,  Short,  "drain workers";
    UndrainWorker   => Operator,  Cluster,   Changes, Leader,  Short,  "drain workers";
    ForgetWorker    => Operator,  Cluster,   Changes, Leader,  Short,  "forget workers";
    Status          => Viewer,    Namespace, Reads,   AnyNode, Short,  "read the status of the cluster";
    Nodes           => Viewer,    Namespace, Reads,   AnyNode, Short,  "read the status of the cluster";
    Check           => Viewer,    Namespace, Reads,   AnyNode, Slow,   "read the status of the cluster";
    /// `GET /metrics`.
    Metrics         => Viewer,    Cluster,   Reads,   AnyNode, Short,  "read metrics";
    ChangeMembers   => Admin,     Cluster,   Changes, Leader,  Slow,   "change the members of the cluster";
    ResetClock      => Admin,     Cluster,   Changes, Leader,  Short,  "set the clock of the cluster back";
    CreateToken     => Admin,     Cluster,   Changes, Leader,  Short,  "manage tokens";
    RevokeToken     => Admin,     Cluster,   Changes, Leader,  Short,  "manage tokens";
    ListTokens      => Admin,     Cluster,   Reads,   AnyNode, Short,  "manage tokens";
    /// Exchanges a one-time token for a personal one.
    Login           => Viewer,    Namespace, Changes, Leader,  Short,  "log in";
    SetNamespace    => Admin,     Cluster,   Changes, Leader,  Short,  "manage the rules of namespaces";
    DeleteNamespace => Admin,     Cluster,   Changes, Leader,  Short,  "manage the rules of namespaces";
    ListNamespaces  => Admin,     Cluster,   Reads,   AnyNode, Short,  "manage the rules of namespaces";
    SetSecret       => Operator,  Namespace, Changes, Leader,  Short,  "manage secrets";
    DeleteSecret    => Operator,  Namespace, Changes, Leader,  Short,  "manage secrets";
    ListSecrets     => Operator,  Namespace, Reads,   AnyNode, Short,  "manage secrets";
    RotateKey       => Admin,     Cluster,   Changes, Leader,  Slow,   "manage the cluster key";
    // The description in the last column mentions tokens, because `token create` calls `GetTrust`
    // before it creates a token.
    GetTrust        => Admin,     Cluster,   Reads,   AnyNode, Short,  "manage tokens or the cluster key";
    Audit           => Admin,     Cluster,   Reads,   AnyNode, Long,   "read the audit log";
    /// Opens the stream between a worker and the leader.
    // A follower normally redirects the worker to the leader. The follower forwards this request
    // only if the worker cannot reach the leader.
    Connect         => Worker,    Namespace, Changes, Leader,  Stream, "work as a worker";
    /// Lets a node join.
    Enter           => Node,      Namespace, Changes, Leader,  Short,  "join as a node";
    /// A command that the leader itself proposes. Clients cannot use this method.
    Internal        => Leader,    Cluster,   Changes, Leader,  Short,  "act for the cluster";
    /// Lets another node report its events to the leader.
    Report          => Admin,     Cluster,   Changes, Leader,  Short,  "act for the cluster";
    Watch           => Viewer,    Namespace, Reads,   AnyNode, Long,   "read tasks and runs";
    Minutes         => Viewer,    Cluster,   Reads,   AnyNode, Short,  "read metrics";
    Timeline        => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    Backup          => Admin,     Cluster,   Reads,   AnyNode, Long,   "make a backup";
    Upgrade         => Admin,     Cluster,   Changes, Leader,  Short,  "upgrade the cluster";
    /// Revokes the caller's own token.
    Logout          => Viewer,    Namespace, Changes, Leader,  Short,  "log out";
    Apply           => Submitter, Namespace, Changes, Leader,  Short,  "submit or change tasks";
    CancelAll       => Submitter, Namespace, Changes, Leader,  Short,  "cancel runs";
    ListRevisions   => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    ListOutcomes    => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    SetProvider     => Admin,     Cluster,   Changes, Leader,  Slow,   "manage sign-on";
    DeleteProvider  => Admin,     Cluster,   Changes, Leader,  Short,  "manage sign-on";
    ListProviders   => Admin,     Cluster,   Reads,   AnyNode, Short,  "manage sign-on";
    /// Creates a token for a person whose identity a node has verified through single sign-on.
    SignOn          => Admin,     Cluster,   Changes, Leader,  Short,  "act for the cluster";
    SetChannel      => Operator,  Cluster,   Changes, Leader,  Short,  "manage channels";
    DeleteChannel   => Operator,  Cluster,   Changes, Leader,  Short,  "manage channels";
    TestChannel     => Operator,  Cluster,   Changes, Leader,  Slow,   "manage channels";
    ListChannels    => Viewer,    Namespace, Reads,   AnyNode, Short,  "list channels";
    DismissProblem  => Submitter, Namespace, Changes, Leader,  Short,  "dismiss problems";
    Poll            => Worker,    Namespace, Changes, Leader,  Long,   "work as a worker";
    ApplyApp        => Submitter, Namespace, Changes, Leader,  Slow,   "submit or change tasks";
    ListQueues      => Viewer,    Namespace, Reads,   AnyNode, Short,  "list queues";
    SettleQueue     => Submitter, Namespace, Changes, Leader,  Slow,   "retry or dismiss the failures of queues";
    ChangeRuns      => Runner,    Namespace, Changes, Leader,  Short,  "retry, cancel or resolve runs";
    Enqueue         => Submitter, Namespace, Changes, Leader,  Short,  "call jobs";
    ChangeCalls     => Submitter, Namespace, Changes, Leader,  Short,  "retry, cancel or dismiss calls";
    WriteStep       => Worker,    Namespace, Changes, Leader,  Short,  "work as a worker";
    ListSteps       => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    Answer          => Runner,    Namespace, Changes, Leader,  Short,  "answer runs";
    FinishSteps     => Worker,    Namespace, Changes, Leader,  Short,  "work as a worker";
    CancelById      => Submitter, Namespace, Changes, Leader,  Short,  "retry, cancel or dismiss calls";
    DeleteCall      => Submitter, Namespace, Changes, Leader,  Short,  "delete finished calls";
    ListGroupKeys   => Viewer,    Namespace, Reads,   AnyNode, Short,  "read tasks and runs";
    UpdateGroupKey  => Submitter, Namespace, Changes, Leader,  Short,  "submit or change tasks";
}

impl ApiMethod {
    /// Looks up a method by the name that it has in the `.proto` files.
    pub fn from_name(name: &str) -> Option<Self> {
        let mut methods = ApiMethod::ALL.iter().copied();
        methods.find(|method| method.name() == name && *method != ApiMethod::Internal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_answers_methods_that_change_state() {
        for method in ApiMethod::ALL.iter().filter(|method| method.changes_state()) {
            assert_eq!(method.answered_by(), AnsweredBy::Leader, "{method:?}");
        }
    }
}
