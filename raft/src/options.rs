//! Replica options and their checks.
//!
//! The network, the clock, the random seed and `apply` are options too, so that the simulation can
//! run the real replica with simulated versions of them.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::io::Write;
use std::ops::Range;
use std::sync::Arc;

use sched_core::apply::{LogPosition, apply_entry};
use sched_core::command::{Entry, Outcome};
use sched_core::limits::NAME_BYTES_MAX;
use sched_core::tables::StagedView;
use sched_core::{StorageFault, Timestamp};
use sched_storage::StateView;

use crate::error::{FatalError, RaftError};
use crate::membership::enroll::KeyHolder;
use crate::transport::Network;

/// The clock that the leader uses to timestamp log entries. This crate reads no wall clock itself.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

/// State machine: applies one log entry to the tables.
pub type ApplyFn =
    fn(&mut StagedView<StateView>, LogPosition, &Entry) -> Result<Vec<Outcome>, StorageFault>;

/// Callback for a fatal failure, called once.
pub type FatalHook = Arc<dyn Fn(&FatalError) + Send + Sync>;

/// Exit code after a replica failure: "internal software error" in `sysexits.h`.
pub const FATAL_EXIT_CODE: i32 = 70;

/// Default heartbeat interval. Most of an idle node's work comes from heartbeats.
pub const HEARTBEAT_MS_DEFAULT: u64 = 200;

/// Default bounds of the election timeout.
///
/// After each message from its leader, a follower helps to elect no other node for a while. This
/// time is the leader's *lease*, and is as long as the upper bound. When the lease has expired, the
/// follower waits for its own random timeout. So an election begins 750 to 1000 ms after the last
/// heartbeat (before 850 ms in half of all cases), and takes some tens of milliseconds.
///
/// A heartbeat may thus be half a second late. The margin is needed because, on two busy cores, it
/// can be late by 100 ms or more. More frequent heartbeats would add little, because TCP delivers
/// them in order. A single follower that hears nothing cannot depose the leader. It first asks
/// whether it would be elected (pre-vote), which succeeds only if a majority has heard nothing.
///
/// The timeout is random so that two followers do not become candidates at once, which would cost
/// another timeout. On a busy machine, all these times grow up to fourfold (`election.rs`).
pub const ELECTION_TIMEOUT_MS_DEFAULT: Range<u64> = 250..500;

/// Replica options, created by [`Options::new`] and then changed field by field.
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// Connects this node with its peers.
    pub network: Arc<dyn Network>,
    /// Address of this node for peers: `host:port`, resolved at each dial.
    pub peer_advertise: String,
    /// Address of this node for clients. It is part of the membership, so that every node can
    /// direct clients to the leader.
    pub client_advertise: String,
    /// Human-readable name of this node. It is stored in the cluster's membership.
    pub name: String,
    /// Peer addresses of all initial members. Every initial member must be given the same set.
    /// Ignored if the data folder already belongs to a cluster.
    pub initial_cluster: Vec<String>,
    /// Peer addresses through which this new node joins an existing cluster, as a learner (a member
    /// without a vote). Cannot be combined with `initial_cluster`.
    pub join: Vec<String>,
    /// Gives the cluster key to nodes that do not have the key. If this is `None`, such nodes are
    /// rejected.
    pub key_holder: Option<Arc<dyn KeyHolder>>,

    /// Clock for the timestamp of each entry.
    pub clock: Clock,
    /// Seed for the election timeouts, and for the ids of the epochs that this node leads. By
    /// default it is random. The simulation sets a fixed seed to get reproducible results.
    pub seed: u64,
    /// The function that applies a log entry; [`apply_entry`] by default. The simulation passes
    /// deliberately faulty functions, to test that its checks detect them.
    pub apply: ApplyFn,
    /// Called once after a fatal failure. By default it logs the failure and exits with
    /// [`FATAL_EXIT_CODE`].
    pub on_fatal: FatalHook,

    /// Heartbeat interval of the leader.
    pub heartbeat_ms: u64,
    /// Lower bound of the random time that a follower waits before it asks for votes. The wait
    /// begins when the leader's lease expires.
    pub election_timeout_ms_min: u64,
    /// Upper bound of the random time that a follower waits before it asks for votes. The leader's
    /// lease also lasts this long, counted from the leader's last message.
    pub election_timeout_ms_max: u64,

    /// Number of log entries between two snapshots. An entry holds up to 1024 commands.
    pub snapshot_entries: u64,
    /// Number of log entries to keep even though a snapshot already covers them. They let a node
    /// that was briefly down catch up without receiving a snapshot.
    pub log_keep_entries: u64,

    /// Timeout for a proposed command. When it expires, the caller gets an `Overloaded` error if
    /// the command was still in the queue, and otherwise an `Unknown` error.
    pub propose_timeout_ms: u64,
    /// Timeout of a read barrier, the wait until this node has applied all acknowledged writes.
    pub read_timeout_ms: u64,
}

impl Options {
    /// Returns options with default limits.
    pub fn new(
        network: impl Network + 'static,
        peer_advertise: String,
        client_advertise: String,
        clock: Clock,
    ) -> Self {
        Self {
            network: Arc::new(network),
            peer_advertise,
            client_advertise,
            name: String::new(),
            initial_cluster: Vec::new(),
            join: Vec::new(),
            key_holder: None,
            clock,
            // Get a random seed by hashing a constant with `RandomState`, which is randomly
            // initialized. The standard library has no other source of random numbers.
            seed: RandomState::new().hash_one(0),
            apply: apply_entry,
            on_fatal: Arc::new(log_and_exit),
            heartbeat_ms: HEARTBEAT_MS_DEFAULT,
            election_timeout_ms_min: ELECTION_TIMEOUT_MS_DEFAULT.start,
            election_timeout_ms_max: ELECTION_TIMEOUT_MS_DEFAULT.end,
            snapshot_entries: 20_000,
            log_keep_entries: 20_000,
            propose_timeout_ms: 5_000,
            read_timeout_ms: 5_000,
        }
    }

    /// Checks the options before anything is opened.
    ///
    /// # Errors
    /// Fails if an option is invalid. The error names the option and says what is expected.
    pub fn validate(&self) -> Result<(), RaftError> {
        check_address("peer_advertise", &self.peer_advertise)?;
        check_address("client_advertise", &self.client_advertise)?;
        for address in &self.initial_cluster {
            check_address("initial_cluster", address)?;
        }
        for address in &self.join {
            check_address("join", address)?;
        }

        if self.snapshot_entries == 0 {
            return Err(RaftError::Option {
                option: "snapshot_entries",
                problem: "must be at least 1".to_owned(),
            });
        }

        check_name(&self.name)
    }
}

/// Maximum length of an address: 253 bytes of DNS name, a colon and five digits of port, rounded
/// up.
const ADDRESS_BYTES_MAX: usize = 260;

/// Checks that `address` has the form `host:port`. An error names `option`.
pub(crate) fn check_address(option: &'static str, address: &str) -> Result<(), RaftError> {
    let invalid = |reason: &str| RaftError::Option {
        option,
        problem: format!("{address:?} {reason}; expected host:port"),
    };

    if address.len() > ADDRESS_BYTES_MAX {
        return Err(invalid("is longer than 260 bytes"));
    }

    let is_port = |text: &str| text.parse::<u16>().is_ok_and(|port| port > 0);
    let has_host_and_port =
        address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && is_port(port));
    if !has_host_and_port {
        return Err(invalid("has no host or no port"));
    }

    // Check that the address is valid as the host and port of a URL. Each connection attempt builds
    // a URL from the address, so an invalid address could never be reached.
    match format!("http://{address}").parse::<tonic::transport::Uri>() {
        Ok(uri) if uri.authority().is_some_and(|authority| authority.as_str() == address) => Ok(()),
        _ => Err(invalid("is not a network address")),
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), RaftError> {
    if name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    Err(RaftError::Option {
        option: "name",
        problem: format!("has {} bytes; expected at most {NAME_BYTES_MAX}", name.len()),
    })
}

fn log_and_exit(fatal: &FatalError) {
    tracing::error!(node = fatal.node, "{fatal}");

    // Logs may go to a file or a collector, so write to the terminal too.
    #[allow(clippy::print_stderr, reason = "the process is about to exit")]
    {
        // Ignore a write error, because stderr may be closed.
        let _ = writeln!(std::io::stderr(), "fatal: {fatal}");
    }

    std::process::exit(FATAL_EXIT_CODE);
}
