//! Persistent storage of a node: the Raft log, the state tables, snapshots and the identity of the
//! data folder.
//!
//! ```text
//! data/
//!   IDENTITY          format version, node id, cluster id
//!   FORMATION         the agreed member list during cluster bootstrap
//!   LOCK              held while a process uses the folder
//!   BALLAST           space that is given up to start on a full disk
//!   groups/0/log/     RocksDB: entries, vote, purge marker; synced by one writer thread
//!   groups/0/state/   the tables, in a subfolder named by the CURRENT file
//!   groups/0/snap/    snapshots: checkpoints of the tables, with manifests of sizes and hashes
//!   forked/N/         data of a history that the cluster has left, kept for the operator
//!   worker/           the worker's journal and output files
//!   tmp/              temporary files; deleted at startup
//! ```
//!
//! The Raft layer uses this crate through the traits in `interface.rs`, beginning with [`Storage`].
//!
//! Three rules keep the stored data consistent:
//!
//! - Log writes are synced before they are acknowledged.
//! - Table writes are not synced. The tables are derived from the log, and record the last applied
//!   entry.
//! - The log is purged only up to a durable snapshot.
#![forbid(unsafe_code)]

mod context;
mod dir;
mod error;
mod files;
mod interface;
mod log;
mod offload;
mod options;
mod pace;
mod record;
mod rocks;
mod snapshot;
mod space;
mod state;

pub use dir::DataDir;
pub use error::{StorageError, describe_other_format};
pub use interface::{
    DiskSpace, LogStats, LogStore, RaftGroupStorage, ReceivedSnapshot, SnapshotReader,
    SnapshotWriter, Snapshots, StateStore, StateView, Storage, WriteCallback, WriteFuture,
};
pub use offload::offload;
pub use options::StorageOptions;
pub use pace::RateLimiter;
pub use record::{AppliedState, Identity, LogPosition};
pub use snapshot::{Manifest, ManifestFile};
