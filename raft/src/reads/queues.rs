//! The queues in which linearizable reads wait for the next quorum round.
//!
//! They are bounded, so a node without a quorum rejects reads instead of collecting them.
//! [`crate::reads`] runs the rounds.

use tokio::sync::{mpsc, oneshot};

use crate::error::ProposeError;

/// The log index that must be applied before a read may proceed. `None` if the log is empty.
pub(crate) type ReadIndex = Option<u64>;

pub(crate) type Waiter = oneshot::Sender<Result<ReadIndex, ProposeError>>;

/// Maximum number of reads that wait for the next quorum round. Further reads are rejected.
pub(crate) const WAITING_READS_MAX: usize = 16 * 1024;

/// Queues of reads that wait for a quorum round. `own` holds this node's requests, and `peers`
/// holds requests from other nodes. A follower forwards the requests in `own` to the leader. It
/// never forwards the requests in `peers`, because two nodes that each believe the other to be the
/// leader would then wait for each other.
pub(crate) struct ReadQueues {
    pub(crate) own: mpsc::Sender<Waiter>,
    pub(crate) peers: mpsc::Sender<Waiter>,
}

/// The receiving ends of [`ReadQueues`].
pub(crate) struct ReadReceivers {
    pub(crate) own: mpsc::Receiver<Waiter>,
    pub(crate) peers: mpsc::Receiver<Waiter>,
}

impl ReadQueues {
    pub(crate) fn new() -> (Self, ReadReceivers) {
        let (own, own_receiver) = mpsc::channel(WAITING_READS_MAX);
        let (peers, peers_receiver) = mpsc::channel(WAITING_READS_MAX);
        (Self { own, peers }, ReadReceivers { own: own_receiver, peers: peers_receiver })
    }
}
