//! Roles, members and metrics, as seen by one node.
//!
//! These are plain values, so that other crates need no openraft types. On a partitioned node the
//! values can be outdated.

use sched_core::NodeId;

/// The leader and its addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    /// Node id.
    pub node: NodeId,
    /// Address for clients: `host:port`, resolved at each dial.
    pub client_address: String,
    /// Address for peers.
    pub peer_address: String,
}

/// Current role of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Role {
    /// Highest term this node has seen.
    pub term: u64,
    /// Leader of this term, if known.
    pub leader: Option<Leader>,
    /// Whether this node is the leader in `term` and has applied the blank entry that begins the
    /// term. Its tables then hold every write acknowledged earlier, so the leader's duties may run.
    pub leading: bool,
}

/// A cluster member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Node id.
    pub node: NodeId,
    /// Human-readable name.
    pub name: String,
    /// Address for peers.
    pub peer_address: String,
    /// Address for clients.
    pub client_address: String,
    /// `true` for a voter, `false` for a learner.
    pub voter: bool,
    /// Whether the member replied within the last election timeout. Known on the leader only;
    /// always true for this node itself.
    pub reachable: Option<bool>,
    /// Number of log entries by which the member is behind the leader. Known only on the leader,
    /// and only after the member's first acknowledgement.
    pub lag_entries: Option<u64>,
    /// Whether the member needs a snapshot, because the leader has purged log entries that the
    /// member lacks. Known on the leader only.
    pub needs_snapshot: bool,
    /// The reason why the member currently rejects this node's messages, if any. This happens if
    /// one of the two nodes was started with a data folder or address that belongs to a different
    /// node.
    pub refuses: Option<String>,
    /// What stands still on the member, if anything. Known on the leader, and for this node itself.
    pub stall: Option<Stall>,
    /// Whether this leader has recently found that the member lacked entries which it had
    /// acknowledged, because its disk is an older copy.
    pub was_rolled_back: bool,
}

/// The part of a node that makes no progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stall {
    /// Writes to the log do not return.
    Log,
    /// Committed entries do not reach the tables.
    Apply,
    /// The threads that serve requests and do the leader's duties are blocked.
    Services,
}

impl std::fmt::Display for Stall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Log => "writes to its disk do not return",
            Self::Apply => "changes do not reach its tables",
            Self::Services => "the threads that serve its requests are blocked",
        })
    }
}

/// Progress of the cluster bootstrap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BootstrapState {
    /// The node waits for other members.
    Waiting {
        /// One line per missing member, with its address and why it is missing.
        waiting: Vec<String>,
    },
    /// The node belongs to a cluster.
    Done {
        /// Cluster id.
        cluster: [u8; 16],
    },
    /// Bootstrap failed; an operator must act.
    Failed {
        /// Cause and remedy.
        reason: String,
    },
}

/// Metrics of one replica. Counters start at zero with the process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Metrics {
    /// Highest term this node has seen.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log_index: u64,
    /// Index of the last entry known to be stored by a quorum.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the last entry in the newest snapshot.
    pub snapshot_index: u64,
    /// Index of the last purged entry.
    pub purged_index: u64,

    /// Current duration of the leader's lease. It grows on a busy machine.
    pub lease_ms: u64,
    /// Number of times that the consensus thread was delayed by at least the minimum election
    /// timeout.
    pub delays: u64,

    /// Commands accepted into the proposal queue.
    pub proposed_items: u64,
    /// Log entries proposed. Each entry carries one or more queued commands.
    pub proposed_entries: u64,
    /// Requests rejected because the proposal queue was full, or because they timed out while still
    /// queued.
    pub overloaded: u64,
    /// Commands with an unknown outcome.
    pub unknown: u64,
    /// Commands in the proposal queue.
    pub waiting_items: u64,

    /// Elections won by this node.
    pub elections_won: u64,
    /// Snapshots built.
    pub snapshots_built: u64,
    /// Snapshots installed.
    pub snapshots_installed: u64,

    /// Peer messages that this node refused.
    pub peer_refused: u64,
    /// Messages that this node sent and peers rejected.
    pub refused_by_peers: u64,
    /// Messages to followers with entries, or only with a commit index.
    pub appends_sent: u64,
    /// Heartbeats sent to followers, periodically or for a quorum round.
    pub pings_sent: u64,
    /// Rounds in which this node has asked a quorum to confirm its leadership.
    pub quorum_rounds: u64,

    /// Synced log writes.
    pub log_syncs: u64,
    /// Total duration of the log writes, in nanoseconds.
    pub log_sync_ns: u64,
}
