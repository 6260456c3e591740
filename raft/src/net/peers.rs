//! Connections to the other members. A connection is opened on first use, and reopened after a
//! failure. The member's host name is resolved each time.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sched_core::history::lineage::Lineage;
use sched_core::tables::codec::{self, Kind};
use sched_proto::peer::Route;
use sched_proto::peer::peer_client::PeerClient;
use sched_trust::KeyHash;
use tonic::transport::Error;

use super::MESSAGE_BYTES_MAX;
use super::acked::AckedPositions;
use super::refusals::{LogRateLimiter, Refusals};
use super::stalls::ReportedStalls;
use crate::transport::{Channel, Network};
use crate::types::MemberInfo;

pub(crate) type Client = PeerClient<Channel>;

/// The connections to one member. Each kind of traffic has its own connection, so that urgent
/// messages do not wait behind large messages.
#[derive(Clone)]
pub(crate) struct PeerConnections {
    /// The member's record, with the address and key for which the connections were created.
    pub(crate) addresses: MemberInfo,
    /// Log entries.
    pub(crate) log: Client,
    /// The client for small, urgent messages: votes, heartbeats and read index requests.
    pub(crate) control: Client,
    /// Snapshots.
    pub(crate) bulk: Client,
}

/// This node's identity, and the connections to its peers.
pub(crate) struct Peers {
    me: u64,
    cluster: OnceLock<[u8; 16]>,
    network: Arc<dyn Network>,
    peers: Mutex<BTreeMap<u64, PeerConnections>>,
    /// Log positions that members have acknowledged to this leader.
    pub(crate) acked: AckedPositions,
    /// The lineage of this node's tables, which each route carries.
    lineage: Arc<Mutex<Lineage>>,
    /// Members that have told this leader that they stand still.
    pub(crate) stalls: ReportedStalls,
    /// Members that refuse this node's messages.
    pub(crate) refusals: Refusals,
    /// Rate-limits warnings about failed snapshot transfers, per member.
    pub(crate) unsent_snapshots: LogRateLimiter,
}

impl Peers {
    pub(crate) fn new(
        me: u64,
        cluster: Option<[u8; 16]>,
        network: Arc<dyn Network>,
        lineage: Arc<Mutex<Lineage>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            cluster: cluster.map(OnceLock::from).unwrap_or_default(),
            network,
            peers: Mutex::new(BTreeMap::new()),
            acked: AckedPositions::default(),
            lineage,
            stalls: ReportedStalls::default(),
            refusals: Refusals::default(),
            unsent_snapshots: LogRateLimiter::default(),
        })
    }

    pub(crate) fn local_node_id(&self) -> u64 {
        self.me
    }

    /// Returns the cluster id, once this node belongs to a cluster.
    pub(crate) fn cluster(&self) -> Option<[u8; 16]> {
        self.cluster.get().copied()
    }

    /// Sets the cluster id, which must already be durable. It cannot be changed later.
    pub(crate) fn set_cluster(&self, cluster: [u8; 16]) {
        let _ = self.cluster.set(cluster);
    }

    /// Returns the routing header for a message to node `to`. Returns `None` if this node does not
    /// belong to a cluster yet.
    pub(crate) fn route(&self, to: u64) -> Option<Route> {
        let cluster = self.cluster()?;
        let lineage = codec::encode(Kind::Lineage, &*self.lineage.lock());
        Some(Route { cluster: cluster.to_vec().into(), from: self.me, to, lineage: lineage.into() })
    }

    /// Returns the connections to a member, and keeps them for later calls. Creates new ones on the
    /// first call, and if the member's address or key has changed.
    ///
    /// # Errors
    /// Fails if the address is invalid. This is not expected, because addresses are checked before
    /// they are added to the membership.
    pub(crate) fn connect(
        &self,
        node: u64,
        addresses: &MemberInfo,
    ) -> Result<PeerConnections, Error> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(&node)
            && peer.addresses.peer_address == addresses.peer_address
            && peer.addresses.key == addresses.key
        {
            return Ok(peer.clone());
        }

        let connect = || self.dial(&addresses.peer_address, Some(addresses.key));
        let peer = PeerConnections {
            addresses: addresses.clone(),
            log: connect()?,
            control: connect()?,
            bulk: connect()?,
        };
        peers.insert(node, peer.clone());
        Ok(peer)
    }

    /// Returns a new client for an address, with this protocol's limits. It connects on first use,
    /// and is not kept here. See [`Network::connect`] for `key`.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub(crate) fn dial(&self, address: &str, key: Option<KeyHash>) -> Result<Client, Error> {
        let channel = self.network.connect(address, key)?;
        Ok(PeerClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns the connections to a member, if [`connect`](Self::connect) has created them.
    pub(crate) fn get(&self, node: u64) -> Option<PeerConnections> {
        self.peers.lock().get(&node).cloned()
    }

    /// Drops the connections to nodes that are no longer members.
    pub(crate) fn retain_members(&self, members: &BTreeMap<u64, MemberInfo>) {
        self.peers.lock().retain(|node, _| members.contains_key(node));
        self.refusals.retain_members(members);
    }
}
