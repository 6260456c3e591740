//! The types with which openraft is configured, including a log entry that caches its encoded
//! bytes.
//!
//! An entry is encoded once, and the same bytes go to the disk and to all peers. The format itself
//! is in [`crate::record`].

use std::fmt;
use std::sync::OnceLock;

use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::impls::{TokioRuntime, leader_id_std};
use openraft::raft::responder::Responder;
use openraft::rt::deterministic_rng::DeterministicRng;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use sched_core::{Rejection, Reply};
use sched_trust::KeyHash;
use serde::{Deserialize, Serialize};

/// openraft's async runtime: tokio, with random election timeouts that are derived from a seed.
///
/// openraft may start tasks only within [`Runtime::scope`], and panics elsewhere. Its own tasks
/// always run within that scope.
pub(crate) type Runtime = DeterministicRng<TokioRuntime>;

/// openraft's configuration: each term has at most one leader, and terms and node ids are plain
/// numbers. The trait is implemented by hand, because openraft's macro cannot set the responder
/// type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct TypeConfig {}

impl RaftTypeConfig for TypeConfig {
    type D = EncodedCommands;
    type R = Replies;
    type NodeId = u64;
    type Node = MemberInfo;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::impls::ChangeMembers<u64, MemberInfo>;
    type Payload = Payload;
    type Entry = LogEntry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = ProposalCallback<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Callback for the outcome of a proposal. The callback must not block, because it runs directly in
/// the tokio task that determines the outcome. Running there saves waking another task. If the
/// callback is dropped without being called, the outcome is unknown.
pub(crate) struct ProposalCallback<T>(Box<dyn FnOnce(T) + Send>);

impl<T> ProposalCallback<T> {
    pub(crate) fn new(callback: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(callback))
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for ProposalCallback<T> {
    fn on_complete(self, outcome: T) {
        let Self(callback) = self;
        callback(outcome);
    }
}

pub(crate) type Vote = <TypeConfig as RaftTypeConfig>::Vote;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, MemberInfo>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Payload = EntryPayload<EncodedCommands, Membership>;
pub(crate) type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;

/// Returns the openraft id of a log position.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// Returns the term of a log position.
pub(crate) fn log_id_term(id: &LogId) -> u64 {
    id.committed_leader_id().term
}

/// A member's addresses, its name, and the key by which other members recognize it. The addresses
/// contain host names, which are resolved at each dial. Do not reorder the fields: their order is
/// part of the disk and wire formats.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MemberInfo {
    pub(crate) peer_address: String,
    pub(crate) client_address: String,
    /// The node's name, as shown to operators. It is stored in the membership so that it can be
    /// shown even while the node is down.
    pub(crate) name: String,
    /// Hash of the member's public key. It never changes. Only the holder of this key can change
    /// the other fields.
    pub(crate) key: KeyHash,
}

/// An encoded [`sched_core::command::Entry`]. The proposer encodes the entry once, and each replica
/// decodes it once to apply it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EncodedCommands(pub(crate) Bytes);

impl fmt::Debug for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "commands of {} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The replies to the commands of one entry, in order. Empty for entries without commands.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Replies(pub(crate) Vec<Result<Reply, Rejection>>);

/// A log entry with its encoded record. The same bytes go to the disk and to every peer.
#[derive(Clone)]
pub(crate) struct LogEntry {
    leader: CommittedLeaderId,
    index: u64,
    pub(crate) payload: Payload,
    record: OnceLock<Bytes>,
}

impl LogEntry {
    /// Creates an entry whose `id` and `payload` were decoded from `record`. The entry keeps
    /// `record` to avoid being encoded again.
    pub(crate) fn from_record(id: LogId, payload: Payload, record: Bytes) -> Self {
        Self { record: OnceLock::from(record), ..Self::new(id, payload) }
    }

    /// Returns the record, encoded on first use.
    pub(crate) fn record(&self) -> Bytes {
        self.record.get_or_init(|| crate::record::encode_entry(&self.id(), &self.payload)).clone()
    }

    /// Returns the log position.
    pub(crate) fn id(&self) -> LogId {
        LogId::new(self.leader, self.index)
    }
}

impl RaftEntry for LogEntry {
    type CommittedLeaderId = CommittedLeaderId;
    type Payload = Payload;

    fn new(id: LogId, payload: Payload) -> Self {
        Self {
            leader: *id.committed_leader_id(),
            index: id.index(),
            payload,
            record: OnceLock::new(),
        }
    }

    fn log_id_parts(&self) -> (&CommittedLeaderId, u64) {
        (&self.leader, self.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        }
    }
}

impl PartialEq for LogEntry {
    fn eq(&self, other: &Self) -> bool {
        self.leader == other.leader && self.index == other.index && self.payload == other.payload
    }
}

impl fmt::Debug for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:?}", self.id(), self.payload)
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.id(), self.payload)
    }
}
