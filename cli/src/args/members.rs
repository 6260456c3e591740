//! Arguments for the verbs that manage the cluster's members, backups and keys.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::access::RotateClusterKeyArgs;

pub(super) const HELP: &str = "A new node is started with `schednode run --join HOST:PORT,…`; it \
                               is a learner until it is promoted.\n\n\
                               Example, a dead node replaced:\n  schednode run --data-dir n4 \
                               --join 127.0.0.1:7501 …\n  schedcli cluster nodes\n  schedcli \
                               cluster replace n3 n4\n\n\
                               Example, a backup, and a new cluster from it:\n  schedcli cluster \
                               backup sched.backup --passphrase-file passphrase\n  schednode \
                               restore sched.backup --passphrase-file passphrase --data-dir \
                               /var/lib/sched";

#[derive(Subcommand, Debug)]
pub(crate) enum ClusterVerb {
    /// List the nodes
    Nodes,
    /// Make a node a voter, after waiting for it to catch up. A cluster has at most five voters;
    /// use three or five
    Promote(NodeId),
    /// Turn a voter into a learner, which does not vote
    Demote(NodeId),
    /// Remove a node permanently: it cannot rejoin with its data folder
    Remove(NodeId),
    /// Make one node a voter and remove another one, in one step
    Replace {
        /// The node to remove
        old: String,
        /// The member that becomes a voter
        new: String,
    },
    /// Transfer leadership to another voter
    HandOver,
    /// Copy the state to a file, from which `schednode restore` makes a new cluster
    Backup(Backup),
    /// Enable the features of a new release now, instead of a day after the last node is upgraded.
    /// Nodes cannot be downgraded afterwards
    Upgrade,
    /// Show the fingerprints of the valid cluster keys, and the progress of a rotation
    Keys,
    /// Give the cluster a new key
    RotateKey(RotateClusterKeyArgs),
    /// Reset the cluster's time after a node with a wrong clock has set it far ahead
    #[command(after_help = "Refused unless the time is ahead of the clocks of a majority. Your \
                            name is recorded.")]
    ResetClock,
}

#[derive(Args, Debug)]
pub(crate) struct Backup {
    /// The new file, or `-` for standard output
    pub(crate) file: PathBuf,
    /// Encrypt the cluster key with the passphrase in this file. Without encryption, anyone who
    /// reads the backup gains admin access
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
    /// Leave the cluster key out. After a restore, you must set all secrets again
    #[arg(long, conflicts_with = "passphrase_file")]
    pub(crate) without_key: bool,
}

#[derive(Args, Debug)]
pub(crate) struct NodeId {
    /// The node's name, number or address, as `schedcli cluster nodes` shows them
    pub(crate) node: String,
}
