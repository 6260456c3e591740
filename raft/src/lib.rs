//! The replicated log. The only crate that uses openraft.
//!
//! A [`Replica`] holds one copy of the log and of the tables that the log produces. Every replica
//! applies the commands that the leader [proposes](Replica::propose), in the same order. The leader
//! answers a command once it is synced on a majority and applied locally.
//!
//! ```text
//! propose ─> proposer: many callers, one entry
//!               └─> openraft ─┬─> log (synced) ───────────────┐
//!                             ├─> peers: one stream each ─────┤ majority
//!                             └─> machine: apply, one batch <─┘
//!                                    └─> replies, effects, applied index
//! ```
//!
//! | file | content |
//! |---|---|
//! | `replica.rs`, `core.rs` | the public API, and the state its tasks share |
//! | `proposer/` | group commit: bounded fair queues, entries in flight, one timestamp per entry |
//! | `election.rs`, `timers.rs` | heartbeats, pre-votes, timeouts that adapt to a busy machine |
//! | `progress/` | a disk or `apply` that stands still |
//! | `forks/` | nodes that return from old copies of their disks |
//! | `reads/` | read barriers: one quorum round for all waiting reads |
//! | `machine.rs` | apply, snapshots, install |
//! | `reads/views.rs` | the view of the tables that requests share |
//! | `log.rs`, `record.rs` | openraft's log storage; the encoding of all that consensus stores |
//! | `net/` | the peer protocol: who may send, log streams, votes, snapshots |
//! | `transport/` | the network: TLS on sockets, or that of the simulation |
//! | `membership/` | creating a cluster; adding, moving and removing members |
//! | `membership/enroll.rs` | getting the cluster key |
//! | `restore.rs` | a new cluster from restored tables |
//! | `watch.rs` | roles, fatal errors, snapshot and purge triggers |
//! | `transfer.rs` | leadership transfer |
//!
//! # Terms
//!
//! - The *tables* hold the scheduler's state. *Applying* a committed entry carries out its commands
//!   on them, and a *view* reads them as they were at one moment.
//! - *Effects* are hints about what applying has changed, for the leader's background tasks (its
//!   *duties*).
//! - A *member* is a node of the cluster. It is a *voter*, or a *learner*, which gets the log but
//!   does not count towards a quorum.
//! - openraft's *vote* is a term and the node chosen in it. A *committed* vote was granted by a
//!   quorum, so it names that term's leader, which sends it with its entries and heartbeats.
//! - To *purge* the log is to remove its oldest entries, which a snapshot of the tables replaces.
//!   To *truncate* it is to remove its newest entries, because they conflict with the leader's.
//!
//! # Invariants
//!
//! - A command is acknowledged only after it is synced on a majority and applied here. If that is
//!   uncertain, the reply is `Unknown`, and the caller retries with the same request key.
//! - The log is purged only up to a durable snapshot. The tables and their applied position are
//!   written together.
//! - A message is accepted only if cluster, sender, receiver and group match, and an entry only if
//!   its checksums are correct.
//! - A sender that claims to be a member must prove that it holds that member's key. Only that key
//!   can change the member's address.
//! - One initial member list creates one cluster. A node makes its agreement durable before it
//!   announces it, and only the member with the lowest id writes the first membership, once.
//! - Nodes whose histories have forked accept no messages from each other. A node gives up its
//!   history only on the word of a leader with a quorum.
//! - A disk or apply failure is permanent: the replica calls [`Options::on_fatal`] once and stops
//!   serving.
//!
//! # Caveats
//!
//! - A [`Replica`] runs until [`Replica::shutdown`]. Dropping it neither stops it nor releases the
//!   data folder.
//! - There is one Raft group. Folders and messages carry its number, but requests are not yet
//!   sharded.
//! - Nodes are trusted: each has the cluster key, with which it could pose as a new node.
//! - The last 256 removed members are refused. Members that were removed earlier count as new
//!   nodes, until the cluster has a new key.
//! - An entry is limited in commands and bytes, not in apply time: each command must bound its own
//!   work.
//! - Snapshots are sent whole. An interrupted transfer restarts from the beginning.
//! - [`Replica::change_voters`] does not wait until a learner has caught up. Check
//!   [`Member::lag_entries`] before you make it a voter.
//! - `members` and `roles` show this node's view, which is stale on a partitioned node.
#![forbid(unsafe_code)]

mod core;
mod election;
mod error;
mod fault;
mod forks;
mod log;
mod machine;
mod membership;
mod net;
mod options;
mod progress;
mod proposer;
mod reads;
mod record;
mod replica;
mod restore;
mod role;
mod shared;
#[cfg(test)]
mod tests;
mod timers;
mod transfer;
mod transport;
mod types;
mod watch;

pub use error::{FatalError, ProposeError, RaftError};
pub use membership::enroll::{EnrollError, KeyHolder, enroll};
pub use options::{
    ApplyFn, Clock, ELECTION_TIMEOUT_MS_DEFAULT, FATAL_EXIT_CODE, FatalHook, HEARTBEAT_MS_DEFAULT,
    Options,
};
pub use proposer::{CommandOrigin, FairQueue, Ticket};
pub use replica::Replica;
pub use restore::create_cluster_from_restore;
pub use role::{BootstrapState, Leader, Member, Metrics, Role, Stall};
pub use transport::{Channel, Identity, Network, RemoteEnd, Tcp};
