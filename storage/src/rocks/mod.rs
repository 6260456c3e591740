//! RocksDB settings, with the reason for each, and conversion of RocksDB errors.
//!
//! The log and the tables are separate databases, because log entries are synced and short-lived,
//! while table data is unsynced and long-lived. The two databases share one block cache. Files are
//! checked when a database opens, so that damage is detected at startup.
//!
//! The reasons rely on how RocksDB stores data:
//!
//! - A *column family* is a separate key space within a database. Each table is one.
//! - A write goes to a *write buffer* in memory. A *flush* turns the buffer into a sorted file,
//!   which never changes afterwards.
//! - The files are arranged in *levels*. New files enter level 0, where their key ranges may
//!   overlap. A *compaction* merges files with the overlapping files of the next level, by
//!   rewriting them. A file that overlaps none can move down without a rewrite.
//! - A deletion is stored as a *tombstone*, which scans step over until a compaction drops it.
//! - Files are read in *blocks*, which the *block cache* keeps in memory. A file's *Bloom filter*
//!   lets the lookup of a single key skip most files that lack the key.

mod manifest;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompactionStyle, DBCompressionType,
    DBRecoveryMode, ErrorKind, InfoLogger, LogLevel, LruCacheOptions, Options,
};
use sched_core::tables::Table;

use crate::error::{REMEDY_REJOIN, Result, StorageError};
use crate::{StorageOptions, files};

/// Column family of log entries. The key is the big-endian index.
pub(crate) const LOG_ENTRIES_COLUMN_FAMILY: &str = "log";
/// Column family of the log's other records: the vote, the last purged position, the last committed
/// position, and the write number that `log::sync_marker` checks.
pub(crate) const LOG_META_COLUMN_FAMILY: &str = "meta";

/// Maximum number of open files per database. Each one costs a file descriptor and a table reader
/// in memory.
const OPEN_FILES_MAX: i32 = 256;
/// Number of write-ahead log files kept for reuse. A sync is faster after overwriting an existing
/// file than after appending to a file.
const RECYCLED_WAL_FILES: usize = 4;

/// A file is compacted if any [`TOMBSTONE_WINDOW`] consecutive entries in it include this many
/// deletions. Tables that serve as queues produce such files.
const TOMBSTONES_IN_WINDOW: usize = 512;
const TOMBSTONE_WINDOW: usize = 1024;
/// A file is also compacted if this fraction of all its entries are deletions.
const TOMBSTONE_RATIO: f64 = 0.5;

/// Large tables whose files are not compacted early, even if they contain many deletions. Their
/// oldest keys expire while new keys arrive, so each new file spans the table's whole key range.
/// Compacting such a file would rewrite the whole table.
const TABLES_WITHOUT_EARLY_COMPACTION: [Table; 6] =
    [Table::Tasks, Table::Status, Table::Runs, Table::Ended, Table::Payloads, Table::Steps];

/// The tables that index calls, which are the runs of jobs. They can have many millions of entries,
/// which take a few bytes each on disk, and only scans read them.
pub(crate) const CALL_INDEXES: [Table; 2] = [Table::Calls, Table::Backlog];
/// Size of a file of these indexes, and of the level into which their new files are merged. The
/// cost of a compaction depends on the number of entries, and at the usual sizes each compaction
/// would rewrite a whole backlog.
const CALL_INDEX_FILE_BYTES: u64 = 1 << 20;

/// Compression for the tables. All RocksDB levels use the same compression, because only then can
/// RocksDB move a file to the next level without rewriting it. Files that hold tasks qualify for
/// such a move: task ids ascend, so these files do not overlap.
const TABLE_COMPRESSION: DBCompressionType = DBCompressionType::Lz4;
/// Size of a block in the files of all tables except `Payloads`.
const TABLE_BLOCK_BYTES: usize = 8 << 10;
/// Size of the tables' Bloom filters, in bits per key.
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// RocksDB merges a table's new (level 0) files into its older files once there are this many new
/// files. A higher number saves writes, but each read must check every level 0 file.
const LEVEL0_COMPACTION_TRIGGER: i32 = 4;

/// Splits the block cache into four shards. RocksDB's default shards can be as small as 512 KiB,
/// while a file's Bloom filter can be twice that size. A filter that does not fit into its shard is
/// read again for every lookup.
const CACHE_SHARD_BITS: i32 = 2;
/// Size of the Bloom filter for the write buffer of the `Requests` table, as a fraction of the
/// total write buffer size. This table stores replies for retried requests. It has a filter because
/// nearly every lookup in it finds nothing.
const REQUESTS_BLOOM_FILTER_SIZE_RATIO: f64 = 0.005;

/// RocksDB options for which the `rocksdb` crate has no setter.
///
/// When any snapshot is released, RocksDB 11.8 rewrites each file that overlaps no older file, only
/// to set its sequence numbers to zero (`ComputeBottommostFilesMarkedForCompaction`). Task ids
/// ascend, so this would affect every file that holds tasks. Setting
/// `bottommost_file_compaction_delay` to its maximum turns these rewrites off.
const EXTRA_ROCKSDB_OPTIONS: &str = "bottommost_file_compaction_delay=4294967295";

/// Opens the databases of a data folder, with one block cache for all of them.
#[derive(Clone)]
pub(crate) struct DbFactory {
    cache: Cache,
    options: StorageOptions,
}

impl DbFactory {
    pub(crate) fn new(options: StorageOptions) -> Self {
        let mut cache_options = LruCacheOptions::default();
        cache_options.set_capacity(options.block_cache_bytes);
        cache_options.set_num_shard_bits(CACHE_SHARD_BITS);
        Self { cache: Cache::new_lru_cache_opts(&cache_options), options }
    }

    pub(crate) fn options(&self) -> &StorageOptions {
        &self.options
    }

    /// Frees the blocks in the cache that no reader holds.
    pub(crate) fn empty_cache(&self) {
        // Shrinking the cache evicts its blocks. The clone is a handle to the same cache.
        let mut cache = self.cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(self.options.block_cache_bytes);
    }

    /// Returns the options that the log and the tables have in common.
    fn common_options(&self) -> Options {
        // Parsing cannot fail, because the string is constant and every test opens a database with
        // it.
        let mut options = Options::default()
            .get_options_from_string(EXTRA_ROCKSDB_OPTIONS)
            .expect("the options are valid");

        // Do not create a missing database unless the caller overrides this option. Otherwise a
        // database that lost its CURRENT file would be recreated as empty.
        options.create_if_missing(false);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        options.set_max_open_files(OPEN_FILES_MAX);

        // Allow only one compaction and one flush at a time, because a node may have only two
        // cores.
        options.set_max_background_jobs(2);
        options.set_max_subcompactions(1);
        options.set_bytes_per_sync(1 << 20);

        // Flush all column families together, so that they stay consistent with each other, with or
        // without a write-ahead log.
        options.set_atomic_flush(true);

        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        let logger = InfoLogger::new_callback_logger(LogLevel::Warn, log_rocksdb_message);
        options.set_info_logger(logger);
        options
    }

    /// Returns options for files whose blocks go through the shared cache.
    fn block_options(&self, block_bytes: usize) -> BlockBasedOptions {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&self.cache);
        blocks.set_block_size(block_bytes);

        // Indexes and filters count towards the cache limit.
        blocks.set_cache_index_and_filter_blocks(true);
        blocks.set_cache_index_and_filter_blocks_with_high_priority(true);
        blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
        blocks
    }

    /// Returns options for table files that have a Bloom filter.
    fn block_options_with_filter(&self, bits_per_key: f64) -> BlockBasedOptions {
        let mut blocks = self.block_options(TABLE_BLOCK_BYTES);
        let is_block_based = false;
        blocks.set_bloom_filter(bits_per_key, is_block_based);
        blocks.set_optimize_filters_for_memory(true);
        blocks
    }

    /// Opens the log's database. A missing database is an error, unless `create` is set.
    pub(crate) fn open_log(&self, path: &Path, create: bool) -> Result<DB> {
        let mut options = self.common_options();
        options.create_if_missing(create);
        // Recover up to the first bad record, because a crash can leave a partly written record at
        // the end. `log::sync_marker` detects whether synced writes were lost too.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options.set_recycle_log_file_num(RECYCLED_WAL_FILES);

        let entries_options = self.log_entries_options();
        let mut meta_options = self.common_options();
        meta_options.set_write_buffer_size(4 << 20);
        let families = [
            ColumnFamilyDescriptor::new(LOG_ENTRIES_COLUMN_FAMILY, entries_options),
            ColumnFamilyDescriptor::new(LOG_META_COLUMN_FAMILY, meta_options),
        ];

        manifest::check(path, REMEDY_REJOIN)?;
        let db = DB::open_cf_descriptors(&options, path, families)
            .map_err(|error| convert_open_error(path, &error, REMEDY_REJOIN))?;
        check_files(path, db, REMEDY_REJOIN)
    }

    fn log_entries_options(&self) -> Options {
        let mut options = self.common_options();
        options.set_write_buffer_size(self.options.log_buffer_bytes);
        options.set_max_write_buffer_number(3);

        // Move files out of level 0 early, because a purge can drop whole files only in the other
        // levels. The move needs no rewrite, because entries arrive in key order.
        options.set_level_zero_file_num_compaction_trigger(2);
        options.set_target_file_size_base(self.options.log_buffer_bytes as u64);

        // Entries are short-lived and read from memory, so compression is not worth its cost.
        options.set_compression_type(DBCompressionType::None);
        options.set_block_based_table_factory(&self.block_options(16 << 10));
        options
    }

    /// Opens a database of state tables. A missing database is an error, unless `create` is set. If
    /// the database is damaged, the error includes `remedy` as advice. Unless `compacts` is set,
    /// the database starts no compactions by itself.
    pub(crate) fn open_state(
        &self,
        path: &Path,
        create: bool,
        compacts: bool,
        remedy: &'static str,
    ) -> Result<DB> {
        let mut options = self.state_options();
        options.create_if_missing(create);
        manifest::check(path, remedy)?;

        let mut names: BTreeSet<String> = state_column_family_names().map(str::to_owned).collect();
        // Also open the tables that this release does not know, because RocksDB requires opening
        // all column families. A newer release may have added tables, which stay empty until the
        // cluster is upgraded. An error from the listing is ignored, because opening the database
        // then reports the cause.
        names.extend(DB::list_cf(&options, path).unwrap_or_default());

        let families = names.iter().map(|name| {
            let mut table_options = self.table_options(name);
            table_options.set_disable_auto_compactions(!compacts);
            ColumnFamilyDescriptor::new(name, table_options)
        });
        let db = DB::open_cf_descriptors(&options, path, families)
            .map_err(|error| convert_open_error(path, &error, remedy))?;
        check_files(path, db, remedy)
    }

    /// Opens a database of state tables read-only, to check its log position.
    pub(crate) fn open_state_read_only(&self, path: &Path, remedy: &'static str) -> Result<DB> {
        let names = [rocksdb::DEFAULT_COLUMN_FAMILY_NAME];
        manifest::check(path, remedy)?;

        let error_if_wal_exists = false;
        DB::open_cf_for_read_only(&self.common_options(), path, names, error_if_wal_exists)
            .map_err(|error| convert_open_error(path, &error, remedy))
    }

    /// Returns the options of one table.
    fn table_options(&self, name: &str) -> Options {
        let mut options = self.state_options();

        if !TABLES_WITHOUT_EARLY_COMPACTION.map(Table::name).contains(&name) {
            options.add_compact_on_deletion_collector_factory(
                TOMBSTONE_WINDOW,
                TOMBSTONES_IN_WINDOW,
                TOMBSTONE_RATIO,
            );
        }

        if name == Table::Audit.name() {
            // Use universal compaction for the audit table. During the first year, lines are only
            // appended, so the table's files do not overlap. Level compaction in RocksDB 11.8 never
            // merges such files, so each snapshot would leave another small file.
            options.set_compaction_style(DBCompactionStyle::Universal);
        }

        if CALL_INDEXES.map(Table::name).contains(&name) {
            options.set_target_file_size_base(CALL_INDEX_FILE_BYTES);
            options.set_max_bytes_for_level_base(CALL_INDEX_FILE_BYTES);
            // A file with changes at both ends of a backlog is then split, instead of moving down
            // whole and overlapping all older files.
            options.set_max_compaction_bytes(3 * CALL_INDEX_FILE_BYTES);
            // Use no Bloom filters, because they do not help scans, and would fill the cache.
            options.set_block_based_table_factory(&self.block_options(TABLE_BLOCK_BYTES));
        }

        if name == Table::Runs.name() {
            // Each call in a job's backlog is a record of this table, and enlarges its Bloom
            // filters, which stay in memory. So use filters of half the size. They still skip nine
            // files in ten.
            let blocks = self.block_options_with_filter(BLOOM_BITS_PER_KEY / 2.0);
            options.set_block_based_table_factory(&blocks);
        }

        if name == Table::Payloads.name() {
            // Bypass the cache, because a payload is usually read once, and a few large ones would
            // evict everything else. The indexes of this table then stay with its open files, whose
            // number is limited.
            let mut blocks = BlockBasedOptions::default();
            blocks.disable_cache();
            blocks.set_block_size(16 << 10);
            options.set_block_based_table_factory(&blocks);
        }

        if name == Table::Requests.name() {
            options.set_memtable_prefix_bloom_ratio(REQUESTS_BLOOM_FILTER_SIZE_RATIO);
            options.set_memtable_whole_key_filtering(true);
        }

        options
    }

    /// Returns the options that all tables have in common.
    fn state_options(&self) -> Options {
        let mut options = self.common_options();

        // Limit the total size of all tables' write buffers, and let a single table use that whole
        // amount. With large payloads, one table holds nearly all data. If that table had a lower
        // limit, reaching it would flush the other tables early too, because all tables are flushed
        // together.
        options.set_db_write_buffer_size(self.options.state_buffer_bytes);
        options.set_write_buffer_size(self.options.state_buffer_bytes);
        options.set_max_write_buffer_number(3);
        // Allocate buffer memory in small blocks, because there are many tables and most of them
        // are small.
        options.set_arena_block_size(128 << 10);

        options.set_target_file_size_base(16 << 20);
        options.set_max_bytes_for_level_base(64 << 20);
        options.set_level_zero_file_num_compaction_trigger(LEVEL0_COMPACTION_TRIGGER);
        options.set_compression_type(TABLE_COMPRESSION);

        let blocks = self.block_options_with_filter(BLOOM_BITS_PER_KEY);
        options.set_block_based_table_factory(&blocks);
        options
    }
}

/// Returns the names of the column families of a state database: one for each table, and the
/// default column family.
pub(crate) fn state_column_family_names() -> impl Iterator<Item = &'static str> {
    let table_names = Table::ALL.map(Table::name);
    table_names.into_iter().chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME])
}

fn log_rocksdb_message(level: LogLevel, message: &str) {
    let message = message.trim();
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::error!(message, "rocksdb"),
        LogLevel::Warn => tracing::warn!(message, "rocksdb"),
        // Log everything else at trace level, because RocksDB emits thousands of lines of settings
        // at each start, whatever its log level.
        _ => tracing::trace!(message, "rocksdb"),
    }
}

/// Checks that all files of a database exist and have the expected size. RocksDB checks most files
/// only when it reads them, which may be much later.
fn check_files(folder: &Path, db: DB, remedy: &'static str) -> Result<DB> {
    // Disable file deletions, because a running compaction could otherwise remove files during the
    // check.
    db.disable_file_deletions().map_err(|error| convert_open_error(folder, &error, remedy))?;

    let files = db.live_files().map_err(|error| convert_open_error(folder, &error, remedy))?;
    for file in files {
        let path = folder.join(file.name.trim_start_matches('/'));
        files::check_size(&path, file.size as u64, remedy)?;
    }

    db.enable_file_deletions().map_err(|error| convert_open_error(folder, &error, remedy))?;
    Ok(db)
}

/// Returns the file named in a RocksDB error message, or the database's folder if the message names
/// no file.
fn file_in_error_message(folder: &Path, message: &str) -> PathBuf {
    let is_punctuation = |c| matches!(c, ':' | ',' | '"' | '\'' | '(' | ')');
    let last_file = message
        .split_whitespace()
        .map(|word| Path::new(word.trim_matches(is_punctuation)))
        .rfind(|path| path.starts_with(folder) && *path != folder);
    last_file.unwrap_or(folder).to_owned()
}

/// Returns whether the cause is corrupt data or a missing file, as opposed to a full or failed
/// disk.
fn is_damage(error: &rocksdb::Error, message: &str) -> bool {
    error.kind() == ErrorKind::Corruption || message.contains("No such file")
}

/// Returns whether another process, or this one, holds the database's lock. RocksDB has no error
/// code for that.
fn is_lock_held(message: &str) -> bool {
    message.contains("While lock file") || message.contains("lock hold by current process")
}

/// Converts an error from reading or writing an open database.
pub(crate) fn convert_error(
    folder: &Path,
    action: &'static str,
    error: &rocksdb::Error,
    remedy: &'static str,
) -> StorageError {
    let message = error.to_string();
    if is_damage(error, &message) {
        return StorageError::damaged(&file_in_error_message(folder, &message), message, remedy);
    }
    StorageError::Database { path: folder.to_owned(), action, problem: message }
}

/// Converts an error from opening a database. I/O errors (a full disk, missing permissions) and
/// unsupported operations do not count as damage. Missing files and all other errors are reported
/// as damage.
fn convert_open_error(folder: &Path, error: &rocksdb::Error, remedy: &'static str) -> StorageError {
    let message = error.to_string();
    match error.kind() {
        ErrorKind::IOError if is_lock_held(&message) => {
            StorageError::InUse { path: folder.to_owned() }
        }
        ErrorKind::IOError | ErrorKind::NotSupported => {
            convert_error(folder, "open database", error, remedy)
        }
        _ => StorageError::damaged(&file_in_error_message(folder, &message), message, remedy),
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::WaitForCompactOptions;

    use super::*;

    #[test]
    fn only_a_held_lock_counts_as_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let open_error = |path: &Path| {
            let error = rocksdb::DB::open_default(path).map(drop).unwrap_err();
            convert_open_error(path, &error, REMEDY_REJOIN)
        };

        let held = folder.path().join("held");
        let _db = rocksdb::DB::open_default(&held).unwrap();
        assert!(matches!(open_error(&held), StorageError::InUse { .. }));

        // RocksDB quotes the path in its message, and this path contains the word "lock".
        let broken = folder.path().join("block-device");
        std::fs::create_dir_all(broken.join("LOCK")).unwrap();
        let error = open_error(&broken);
        assert!(matches!(error, StorageError::Database { .. }), "{error}");
    }

    #[test]
    fn files_of_the_audit_log_do_not_grow_with_the_number_of_snapshots() {
        const SNAPSHOTS: usize = 20;
        let folder = tempfile::tempdir().unwrap();
        let factory = DbFactory::new(StorageOptions::default());
        let db = factory.open_state(folder.path(), true, true, REMEDY_REJOIN).unwrap();

        let files_after_appends = |table: Table| {
            let family = db.cf_handle(table.name()).unwrap();
            for line in 0..SNAPSHOTS {
                db.put_cf(&family, line.to_be_bytes(), "line").unwrap();
                db.flush_cf(&family).unwrap();
                db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            }
            let files = db.live_files().unwrap();
            files.iter().filter(|file| file.column_family_name == table.name()).count()
        };

        assert!(files_after_appends(Table::Audit) <= LEVEL0_COMPACTION_TRIGGER as usize);
        // With level compaction. Other tables rely on updates and retention to make their files
        // overlap.
        assert_eq!(files_after_appends(Table::Tasks), SNAPSHOTS);
    }

    #[test]
    fn audit_log_at_its_limit_stops_growing_on_disk() {
        const LINES_PER_SNAPSHOT: u64 = 100;
        const LINES_KEPT: u64 = 10 * LINES_PER_SNAPSHOT;
        let folder = tempfile::tempdir().unwrap();
        let factory = DbFactory::new(StorageOptions::default());
        let db = factory.open_state(folder.path(), true, true, REMEDY_REJOIN).unwrap();
        let family = db.cf_handle(Table::Audit.name()).unwrap();

        for line in 0..10 * LINES_KEPT {
            db.put_cf(&family, line.to_be_bytes(), "line").unwrap();
            if let Some(oldest) = line.checked_sub(LINES_KEPT) {
                db.delete_cf(&family, oldest.to_be_bytes()).unwrap();
            }

            if line % LINES_PER_SNAPSHOT == 0 {
                db.flush_cf(&family).unwrap();
                db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
                // Includes deleted lines and their tombstones. Universal compaction aims at three
                // times the live data.
                let stored: u64 =
                    db.live_files().unwrap().iter().map(|file| file.num_entries).sum();
                assert!(stored <= 4 * LINES_KEPT, "{stored} entries after line {line}");
            }
        }
    }
}
