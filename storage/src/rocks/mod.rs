//! RocksDB settings, with the reason for each, and conversion of RocksDB errors.
//!
//! The log and the tables are separate databases, because log entries are synced and short-lived,
//! while table data is unsynced and long-lived. The two databases share one block cache. Files are
//! checked when a database opens, so that damage is detected at startup.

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
/// Column family of the vote, purge marker, commit marker and write number.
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
/// Large tables whose files are not compacted early, even if they contain many deletions. Their
/// oldest keys expire while new keys arrive, so each new file spans the table's whole key range.
/// Compacting such a file would rewrite the whole table.
const TABLES_WITHOUT_EARLY_COMPACTION: [Table; 6] =
    [Table::Tasks, Table::Status, Table::Runs, Table::Ended, Table::Payloads, Table::Steps];

/// The indexes of calls. They can have many millions of entries, which take a few bytes each on
/// disk, and only scans read them.
pub(crate) const CALL_INDEXES: [Table; 2] = [Table::Calls, Table::Backlog];
/// Size of a file of these indexes, and of the level into which their new files are merged. The
/// cost of a compaction depends on the number of entries, and at the usual sizes each compaction
/// would rewrite a whole backlog.
const CALL_INDEX_FILE_BYTES: u64 = 1 << 20;

/// Compression for the tables. All RocksDB levels use the same compression, because only then can
/// RocksDB move a file to the next level without rewriting it. Files that hold tasks qualify for
/// such a move: task ids ascend, so these files do not overlap.
const TABLE_COMPRESSION: DBCompressionType = DBCompressionType::Lz4;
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

/// State shared by the databases of a data folder.
#[derive(Clone)]
pub(crate) struct DbFactory {
    cache: Cache,
    options: StorageOptions,
}

impl DbFactory {
    pub(crate) fn new(options: StorageOptions) -> Self {
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(options.block_cache_bytes);
        cache.set_num_shard_bits(CACHE_SHARD_BITS);
        Self { cache: Cache::new_lru_cache_opts(&cache), options }
    }

    pub(crate) fn options(&self) -> &StorageOptions {
        &self.options
    }

    /// Frees the blocks in the cache that no reader holds.
    pub(crate) fn empty_cache(&self) {
        let mut cache = self.cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(self.options.block_cache_bytes);
    }

    fn common_options(&self) -> Options {
        // Parsing cannot fail, because the string is constant and every test opens a database with
        // it.
        let mut o = Options::default()
            .get_options_from_string(EXTRA_ROCKSDB_OPTIONS)
            .expect("the options are valid");
        // Do not create a missing database unless the caller overrides this option. Otherwise a
        // database that lost its CURRENT file would be recreated as empty.
        o.create_if_missing(false);
        o.create_missing_column_families(true);
        o.set_paranoid_checks(true);
        o.set_max_open_files(OPEN_FILES_MAX);
        // Allow only one compaction and one flush at a time, because a node may have only two
        // cores.
        o.set_max_background_jobs(2);
        o.set_max_subcompactions(1);
        o.set_bytes_per_sync(1 << 20);
        o.set_stats_dump_period_sec(0);
        o.set_stats_persist_period_sec(0);
        // Flush all column families together, so that they stay consistent with each other, with or
        // without a write-ahead log.
        o.set_atomic_flush(true);
        o.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, log_rocksdb_message));
        o
    }

    fn block_options(&self, block_bytes: usize) -> BlockBasedOptions {
        let mut t = BlockBasedOptions::default();
        t.set_block_cache(&self.cache);
        t.set_block_size(block_bytes);
        // Indexes and filters count towards the cache limit.
        t.set_cache_index_and_filter_blocks(true);
        t.set_cache_index_and_filter_blocks_with_high_priority(true);
        t.set_pin_l0_filter_and_index_blocks_in_cache(true);
        t
    }

    /// Opens the log's database.
    pub(crate) fn open_log(&self, path: &Path, create: bool) -> Result<DB> {
        let mut o = self.common_options();
        o.create_if_missing(create);
        // Recover up to the first bad record, because a crash can leave a partly written record at
        // the end. `log::sync_marker` detects whether synced writes were lost too.
        o.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        o.set_recycle_log_file_num(RECYCLED_WAL_FILES);
        let entries = self.log_entries_options();
        let mut meta = self.common_options();
        meta.set_write_buffer_size(4 << 20);
        let cfs = [
            ColumnFamilyDescriptor::new(LOG_ENTRIES_COLUMN_FAMILY, entries),
            ColumnFamilyDescriptor::new(LOG_META_COLUMN_FAMILY, meta),
        ];
        manifest::check(path, REMEDY_REJOIN)?;
        let db = DB::open_cf_descriptors(&o, path, cfs)
            .map_err(|e| convert_open_error(path, &e, REMEDY_REJOIN))?;
        check_files(path, db, REMEDY_REJOIN)
    }

    fn log_entries_options(&self) -> Options {
        let mut o = self.common_options();
        o.set_write_buffer_size(self.options.log_buffer_bytes);
        o.set_max_write_buffer_number(3);
        // Move files out of level 0 early, because a purge can drop whole files only in the other
        // levels. The move needs no rewrite, because entries arrive in key order.
        o.set_level_zero_file_num_compaction_trigger(2);
        o.set_target_file_size_base(self.options.log_buffer_bytes as u64);
        // Entries are short-lived and read from memory, so compression is not worth its cost.
        o.set_compression_type(DBCompressionType::None);
        o.set_block_based_table_factory(&self.block_options(16 << 10));
        o
    }

    /// Opens a database of state tables.
    pub(crate) fn open_state(&self, path: &Path, create: bool, remedy: &'static str) -> Result<DB> {
        let mut o = self.state_options();
        o.create_if_missing(create);
        let names =
            Table::ALL.iter().map(|t| t.name()).chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME]);
        let mut names: BTreeSet<String> = names.map(str::to_owned).collect();
        manifest::check(path, remedy)?;
        // Also open the tables that this release does not know, because RocksDB requires opening
        // all column families. A newer release may have added tables, which stay empty until the
        // cluster is upgraded. An error from the listing is ignored, because opening the database
        // then reports the cause.
        names.extend(DB::list_cf(&o, path).unwrap_or_default());
        let cfs =
            names.iter().map(|name| ColumnFamilyDescriptor::new(name, self.table_options(name)));
        let db = DB::open_cf_descriptors(&o, path, cfs)
            .map_err(|e| convert_open_error(path, &e, remedy))?;
        check_files(path, db, remedy)
    }

    /// Opens a database of state tables read-only, to check its log position.
    pub(crate) fn open_state_read_only(&self, path: &Path, remedy: &'static str) -> Result<DB> {
        let names = [rocksdb::DEFAULT_COLUMN_FAMILY_NAME];
        manifest::check(path, remedy)?;
        DB::open_cf_for_read_only(&self.common_options(), path, names, false)
            .map_err(|e| convert_open_error(path, &e, remedy))
    }

    /// Returns the options of one table.
    fn table_options(&self, name: &str) -> Options {
        let mut o = self.state_options();
        if !TABLES_WITHOUT_EARLY_COMPACTION.map(Table::name).contains(&name) {
            o.add_compact_on_deletion_collector_factory(
                TOMBSTONE_WINDOW,
                TOMBSTONES_IN_WINDOW,
                0.5,
            );
        }
        if name == Table::Audit.name() {
            // Use universal compaction for the audit table. During the first year, lines are only
            // appended, so the table's files do not overlap. Level compaction in RocksDB 11.8 never
            // merges such files, so each snapshot would leave another small file.
            o.set_compaction_style(DBCompactionStyle::Universal);
        }
        if CALL_INDEXES.map(Table::name).contains(&name) {
            o.set_target_file_size_base(CALL_INDEX_FILE_BYTES);
            o.set_max_bytes_for_level_base(CALL_INDEX_FILE_BYTES);
            // A file with changes at both ends of a backlog is then split, instead of moving down
            // whole and overlapping all older files.
            o.set_max_compaction_bytes(3 * CALL_INDEX_FILE_BYTES);
            // Use no Bloom filters, because they do not help scans, and would fill the cache.
            o.set_block_based_table_factory(&self.block_options(8 << 10));
        }
        if name == Table::Runs.name() {
            // Use filters of half the size, because they stay in memory for each call of a backlog.
            // They still skip nine files in ten.
            let mut t = self.block_options(8 << 10);
            t.set_bloom_filter(5.0, false);
            t.set_optimize_filters_for_memory(true);
            o.set_block_based_table_factory(&t);
        }
        if name == Table::Payloads.name() {
            // Bypass the cache, because a payload is usually read once, and a few large ones would
            // evict everything else. The indexes of this table then stay with its open files, whose
            // number is limited.
            let mut t = BlockBasedOptions::default();
            t.disable_cache();
            t.set_block_size(16 << 10);
            o.set_block_based_table_factory(&t);
        }
        if name == Table::Requests.name() {
            o.set_memtable_prefix_bloom_ratio(REQUESTS_BLOOM_FILTER_SIZE_RATIO);
            o.set_memtable_whole_key_filtering(true);
        }
        o
    }

    fn state_options(&self) -> Options {
        let mut o = self.common_options();
        // Limit the total size of all tables' write buffers, and let a single table use that whole
        // amount. With large payloads, one table holds nearly all data. If that table had a lower
        // limit, reaching it would flush the other tables early too, because all tables are flushed
        // together.
        o.set_db_write_buffer_size(self.options.state_buffer_bytes);
        o.set_write_buffer_size(self.options.state_buffer_bytes);
        o.set_max_write_buffer_number(3);
        // Allocate buffer memory in small blocks, because there are many tables and most of them
        // are small.
        o.set_arena_block_size(128 << 10);
        o.set_target_file_size_base(16 << 20);
        o.set_max_bytes_for_level_base(64 << 20);
        o.set_level_zero_file_num_compaction_trigger(LEVEL0_COMPACTION_TRIGGER);
        o.set_compression_type(TABLE_COMPRESSION);
        let mut t = self.block_options(8 << 10);
        t.set_bloom_filter(10.0, false);
        t.set_optimize_filters_for_memory(true);
        o.set_block_based_table_factory(&t);
        o
    }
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
    db.disable_file_deletions().map_err(|e| convert_open_error(folder, &e, remedy))?;
    let files = db.live_files().map_err(|e| convert_open_error(folder, &e, remedy))?;
    for file in files {
        files::check_size(
            &folder.join(file.name.trim_start_matches('/')),
            file.size as u64,
            remedy,
        )?;
    }
    db.enable_file_deletions().map_err(|e| convert_open_error(folder, &e, remedy))?;
    Ok(db)
}

/// Returns the file named in a RocksDB error message, or the database's folder if the message names
/// no file.
fn file_in_error_message(folder: &Path, message: &str) -> PathBuf {
    let punctuation = |c| matches!(c, ':' | ',' | '"' | '\'' | '(' | ')');
    let inside = |w: &&str| Path::new(w).starts_with(folder) && Path::new(w) != folder;
    let named = message.split_whitespace().map(|w| w.trim_matches(punctuation)).rfind(inside);
    named.map_or_else(|| folder.to_owned(), PathBuf::from)
}

/// Returns whether the cause is corrupt data or a missing file, as opposed to a full or failed
/// disk.
fn is_damage(e: &rocksdb::Error, message: &str) -> bool {
    e.kind() == ErrorKind::Corruption || message.contains("No such file")
}

/// Converts an error from reading or writing an open database.
pub(crate) fn convert_error(
    folder: &Path,
    action: &'static str,
    e: &rocksdb::Error,
    remedy: &'static str,
) -> StorageError {
    let message = e.to_string();
    if is_damage(e, &message) {
        return StorageError::damaged(&file_in_error_message(folder, &message), message, remedy);
    }
    StorageError::Database { path: folder.to_owned(), action, problem: message }
}

/// Converts an error from opening a database. I/O errors (a full disk, missing permissions) and
/// unsupported operations do not count as damage. Missing files and all other errors are reported
/// as damage.
fn convert_open_error(folder: &Path, e: &rocksdb::Error, remedy: &'static str) -> StorageError {
    let message = e.to_string();
    match e.kind() {
        ErrorKind::IOError if !is_damage(e, &message) && message.contains("lock") => {
            StorageError::InUse { path: folder.to_owned() }
        }
        ErrorKind::IOError | ErrorKind::NotSupported => {
            convert_error(folder, "open database", e, remedy)
        }
        _ => StorageError::damaged(&file_in_error_message(folder, &message), message, remedy),
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::WaitForCompactOptions;

    use super::*;

    #[test]
    fn files_of_the_audit_log_do_not_grow_with_the_number_of_snapshots() {
        const SNAPSHOTS: usize = 20;
        let folder = tempfile::tempdir().unwrap();
        let factory = DbFactory::new(StorageOptions::default());
        let db = factory.open_state(folder.path(), true, REMEDY_REJOIN).unwrap();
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
        let db = factory.open_state(folder.path(), true, REMEDY_REJOIN).unwrap();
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
