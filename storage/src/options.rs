//! The memory and disk limits of a data folder.
//!
//! The operator configures only the total amount of memory, and this module divides it among the
//! caches and write buffers.

/// Maximum size of the cache for log entries. Only nodes that are far behind could benefit from a
/// larger cache. But the log keeps at most this many bytes of old entries for such nodes, so a
/// larger cache would be useless.
const LOG_CACHE_BYTES_MAX: usize = 64 << 20;

/// Maximum size of a write buffer for the log. It equals the number of bytes by which the log grows
/// between two snapshots.
const LOG_BUFFER_BYTES_MAX: usize = 256 << 20;

/// Maximum total size of the tables' write buffers. A crash loses their contents, so the node must
/// apply those changes again from the log. Full buffers hold about 150,000 tasks, which take one or
/// two seconds to apply.
const STATE_BUFFER_BYTES_MAX: usize = 128 << 20;

/// Maximum size of a write-back buffer, which collects table changes before RocksDB gets them
/// (`state/buffer.rs`). It is enough for a few thousand runs. A larger buffer would save few
/// writes, and be slower to search.
const WRITE_BACK_BYTES_MAX: usize = 16 << 20;

/// Memory and disk limits. With the defaults, a node with a million tasks needs less than 200 MiB
/// in all.
#[derive(Clone, Debug)]
pub struct StorageOptions {
    /// Size of the cache of durable log entries, in bytes. Entries that are not yet durable are
    /// also kept in memory, but do not count towards this size.
    pub log_cache_bytes: usize,
    /// Size of each RocksDB write buffer for the log, in bytes. Up to three such buffers exist at
    /// once.
    pub log_buffer_bytes: usize,
    /// Total size of the write buffers of all tables, in bytes. Buffers that are being flushed may
    /// use the same amount again.
    pub state_buffer_bytes: usize,
    /// Size of each write-back buffer, in bytes. Such a buffer collects table changes before they
    /// go to RocksDB's write buffers. Up to three times this size is in use: two buffers, plus a
    /// copy of the buffer that is being written.
    pub write_back_bytes: usize,
    /// Size of the block cache shared by both databases, in bytes.
    pub block_cache_bytes: usize,
    /// Number of snapshots to keep. Each snapshot costs disk space, because it retains database
    /// files that the tables no longer need.
    pub snapshots_kept: usize,
    /// Disk space that must remain free after receiving a snapshot from a peer, in bytes. It also
    /// decides the size of the ballast, and when compactions pause.
    pub disk_reserve_bytes: u64,
}

impl StorageOptions {
    /// Amount of memory that [`default`](Self::default) divides among caches and write buffers.
    pub const MEMORY_BYTES_DEFAULT: u64 = 160 << 20;
    /// Smallest useful amount of memory for caches and write buffers. With less, each table would
    /// write many small files.
    pub const MEMORY_BYTES_MIN: u64 = 32 << 20;

    /// Returns options that divide `bytes` of memory among caches and write buffers. The node uses
    /// the full amount only under load.
    pub fn for_memory(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);

        let log_cache_bytes = (bytes / 16).min(LOG_CACHE_BYTES_MAX);
        let log_buffer_bytes = (bytes / 24).min(LOG_BUFFER_BYTES_MAX);
        let state_buffer_bytes = (bytes / 16 * 3).min(STATE_BUFFER_BYTES_MAX);
        let write_back_bytes = (bytes / 24).min(WRITE_BACK_BYTES_MAX);
        // Each kind of buffer can be in memory several times over, as its field describes. The
        // block cache gets the memory that remains.
        let all_buffers_bytes =
            3 * log_buffer_bytes + 2 * state_buffer_bytes + 3 * write_back_bytes;

        Self {
            log_cache_bytes,
            log_buffer_bytes,
            state_buffer_bytes,
            write_back_bytes,
            // Count the log cache twice, because entries that have left it can still be on their
            // way to a follower or to `apply`.
            block_cache_bytes: bytes - 2 * log_cache_bytes - all_buffers_bytes,
            snapshots_kept: 1,
            disk_reserve_bytes: 0,
        }
    }
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self::for_memory(Self::MEMORY_BYTES_DEFAULT)
    }
}
