//! The memory and disk limits of a data folder.
//!
//! An operator gives one amount of memory, and this module divides it among the caches and write buffers.

/// Largest cache of log entries. More would only help nodes that are far behind, and the log keeps no more for them.
const LOG_CACHE_BYTES_MAX: usize = 64 << 20;

/// Largest write buffer of the log: the log has that many bytes between two snapshots.
const LOG_BUFFER_BYTES_MAX: usize = 256 << 20;

/// Largest total size of the write buffers of all tables. After a crash, the node applies what was in them again: about 150,000 tasks, in
/// one or two seconds.
const STATE_BUFFER_BYTES_MAX: usize = 128 << 20;

/// Largest write-back buffer: some thousand runs. A larger one would save few writes, and be slower to search.
const WRITE_BACK_BYTES_MAX: usize = 16 << 20;

/// Memory and disk limits. With the defaults, a node with a million tasks needs less than 200 MiB in all.
#[derive(Clone, Debug)]
pub struct StorageOptions {
    /// Size of the cache of durable log entries, in bytes. Entries that are not yet durable are kept in addition.
    pub log_cache_bytes: usize,
    /// Size of a write buffer of the log, in bytes. Up to three are in use.
    pub log_buffer_bytes: usize,
    /// Total size of the write buffers of all tables, in bytes. The same amount may be in use while buffers are flushed.
    pub state_buffer_bytes: usize,
    /// Size of a write-back buffer, which collects changes of the tables before they go to the write buffers, in bytes. Two are in use,
    /// and a copy of one while it is written.
    pub write_back_bytes: usize,
    /// Size of the block cache shared by both databases, in bytes.
    pub block_cache_bytes: usize,
    /// Number of snapshots kept. Each one keeps database files that the tables no longer need.
    pub snapshots_kept: usize,
    /// Disk space that must remain free after receiving a snapshot from a peer, in bytes.
    pub disk_reserve_bytes: u64,
}

impl StorageOptions {
    /// Memory that [`default`](Self::default) divides.
    pub const MEMORY_BYTES_DEFAULT: u64 = 160 << 20;
    /// Smallest useful memory. With less, each table would write many small files.
    pub const MEMORY_BYTES_MIN: u64 = 32 << 20;

    /// Divides memory among caches and write buffers. All of it is in use only under load.
    pub fn for_memory(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let log_cache_bytes = (bytes / 8).min(LOG_CACHE_BYTES_MAX);
        let log_buffer_bytes = (bytes / 24).min(LOG_BUFFER_BYTES_MAX);
        let state_buffer_bytes = (bytes / 16 * 3).min(STATE_BUFFER_BYTES_MAX);
        let write_back_bytes = (bytes / 24).min(WRITE_BACK_BYTES_MAX);
        let buffers = 3 * log_buffer_bytes + 2 * state_buffer_bytes + 3 * write_back_bytes;
        Self {
            log_cache_bytes,
            log_buffer_bytes,
            state_buffer_bytes,
            write_back_bytes,
            block_cache_bytes: bytes - log_cache_bytes - buffers,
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
