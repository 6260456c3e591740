//! The replicated state of the disks, which limits the [accounts](crate::access::account).

use serde::{Deserialize, Serialize};

/// How much space a majority of the voters has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DiskLevel {
    /// There is enough space.
    #[default]
    Ample,
    /// The reserve is near. History above a namespace's share counts against its quota.
    Tight,
    /// The reserve is reached. Nothing may grow.
    Low,
}

/// What the leader has last found out about the disks. It is replicated, so that `apply` decides
/// alike on every node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskState {
    /// The quota of a namespace whose rules set none, in bytes. It is `None` while the size of the
    /// disks is unknown.
    pub default_quota: Option<u64>,
    /// How much space is left.
    pub level: DiskLevel,
}
