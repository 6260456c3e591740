//! RocksDB settings, with the reason for each, and conversion of RocksDB errors.
//!
//! The log and the tables are separate databases, because the log is synced and short-lived while the tables are neither. They share one
//! block cache. Files are checked when a database opens, so that damage shows at the start.

mod manifest;

use crate::error::{REMEDY_REJOIN, Result, StorageError};
use crate::{StorageOptions, files};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompactionStyle, DBCompressionType, DBRecoveryMode,
    ErrorKind, InfoLogger, LogLevel, LruCacheOptions, Options,
};
use sched_core::tables::Table;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Column family of log entries. The key is the big-endian index.
pub(crate) const LOG_ENTRIES_COLUMN_FAMILY: &str = "log";
/// Column family of the vote, purge marker, commit marker and write number.
pub(crate) const LOG_META_COLUMN_FAMILY: &str = "meta";

/// Maximum number of open files per database. Each one costs a file descriptor and a table reader in memory.
const OPEN_FILES_MAX: i32 = 256;
/// Number of write-ahead log files kept for reuse. Overwriting a file syncs faster than appending to one.
const RECYCLED_WAL_FILES: usize = 4;
/// A file is compacted if this many of [`TOMBSTONE_WINDOW`] consecutive entries are deletions. Queues leave such files behind.
const TOMBSTONES_IN_WINDOW: usize = 512;
const TOMBSTONE_WINDOW: usize = 1024;
/// Large tables that are not compacted early. Retention deletes their oldest keys while new ones arrive, so each new file overlaps the
/// whole table, and would have all of it rewritten.
const TABLES_WITHOUT_EARLY_COMPACTION: [Table; 4] = [Table::Tasks, Table::Status, Table::Runs, Table::Ended];

/// Compression of the tables, the same in all levels. Tasks get ascending ids, so a file of theirs overlaps no other, and RocksDB moves it
/// to the next level without rewriting it. It does so only if both levels have the same compression.
const TABLE_COMPRESSION: DBCompressionType = DBCompressionType::Lz4;
/// Number of new files of a table that are merged into older ones at once. More files save writes, but each read looks into all of them.
const LEVEL0_COMPACTION_TRIGGER: i32 = 4;

/// The block cache has four shards. RocksDB's default makes them as small as 512 KiB, and a file's filter can have twice that. A filter
/// that does not fit into its shard is read again for every key.
const CACHE_SHARD_BITS: i32 = 2;
/// Size of the filter for the write buffer of remembered replies, as a share of all write buffers. Nearly every search there finds nothing.
const REQUESTS_BLOOM_FILTER_SIZE_RATIO: f64 = 0.005;

/// Options that the crate has no function for.
///
/// When any snapshot is released, RocksDB 11.8 rewrites each file that overlaps no older one, only to set its sequence numbers to zero
/// (`ComputeBottommostFilesMarkedForCompaction`). With ascending ids, that is every file of tasks. The longest delay turns this off.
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

    fn common_options(&self) -> Options {
        // Cannot fail: the text is constant, and every test opens a database with it.
        let mut o = Options::default().get_options_from_string(EXTRA_ROCKSDB_OPTIONS).expect("the options are valid");
        // The caller decides whether the database is new: one that lost its CURRENT file must not be created again.
        o.create_if_missing(false);
        o.create_missing_column_families(true);
        o.set_paranoid_checks(true);
        o.set_max_open_files(OPEN_FILES_MAX);
        // One compaction and one flush at a time, because a node may have only two cores.
        o.set_max_background_jobs(2);
        o.set_max_subcompactions(1);
        o.set_bytes_per_sync(1 << 20);
        o.set_stats_dump_period_sec(0);
        o.set_stats_persist_period_sec(0);
        // Column families share one write-ahead log or have none. Flushing them together keeps them consistent.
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
        // A crash leaves a torn record at the end. `log::sync_marker` detects any greater loss.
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
        let db = DB::open_cf_descriptors(&o, path, cfs).map_err(|e| convert_open_error(path, &e, REMEDY_REJOIN))?;
        check_files(path, db, REMEDY_REJOIN)
    }

    fn log_entries_options(&self) -> Options {
        let mut o = self.common_options();
        o.set_write_buffer_size(self.options.log_buffer_bytes);
        o.set_max_write_buffer_number(3);
        // Entries arrive in order, so level 0 files move down without a rewrite. There, a purge drops whole files.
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
        let names = Table::ALL.iter().map(|t| t.name()).chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME]);
        let mut names: BTreeSet<String> = names.map(str::to_owned).collect();
        manifest::check(path, remedy)?;
        // A newer release has more tables, which are empty until the cluster is upgraded. RocksDB opens a database only with all of them.
        // If they cannot be listed, opening it says why.
        names.extend(DB::list_cf(&o, path).unwrap_or_default());
        let cfs = names.iter().map(|name| ColumnFamilyDescriptor::new(name, self.table_options(name)));
        let db = DB::open_cf_descriptors(&o, path, cfs).map_err(|e| convert_open_error(path, &e, remedy))?;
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
            o.add_compact_on_deletion_collector_factory(TOMBSTONE_WINDOW, TOMBSTONES_IN_WINDOW, 0.5);
        }
        if name == Table::Audit.name() {
            // For a year it only grows at its end. Level compaction in RocksDB 11.8 never merges files that do not overlap, so each
            // snapshot would leave another small one.
            o.set_compaction_style(DBCompactionStyle::Universal);
        }
        if name == Table::Requests.name() {
            o.set_memtable_prefix_bloom_ratio(REQUESTS_BLOOM_FILTER_SIZE_RATIO);
            o.set_memtable_whole_key_filtering(true);
        }
        o
    }

    fn state_options(&self) -> Options {
        let mut o = self.common_options();
        // Limit for all tables together. One table may use all of it: a flush includes all of them, so a limit of its own would flush the
        // others early. With large payloads, nearly everything is in one table.
        o.set_db_write_buffer_size(self.options.state_buffer_bytes);
        o.set_write_buffer_size(self.options.state_buffer_bytes);
        o.set_max_write_buffer_number(3);
        // There are many tables, most of them small.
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
        // RocksDB logs headers at any level: thousands of lines of settings at each start.
        _ => tracing::trace!(message, "rocksdb"),
    }
}

/// Checks that all files of a database exist and have the expected size. RocksDB checks most files only when it reads them, which may
/// be much later.
fn check_files(folder: &Path, db: DB, remedy: &'static str) -> Result<DB> {
    // A running compaction could otherwise remove files during the check.
    db.disable_file_deletions().map_err(|e| convert_open_error(folder, &e, remedy))?;
    let files = db.live_files().map_err(|e| convert_open_error(folder, &e, remedy))?;
    for file in files {
        files::check_size(&folder.join(file.name.trim_start_matches('/')), file.size as u64, remedy)?;
    }
    db.enable_file_deletions().map_err(|e| convert_open_error(folder, &e, remedy))?;
    Ok(db)
}

/// Returns the file named in a RocksDB error message, or the database's folder if there is none.
fn file_in_error_message(folder: &Path, message: &str) -> PathBuf {
    let punctuation = |c| matches!(c, ':' | ',' | '"' | '\'' | '(' | ')');
    let inside = |w: &&str| Path::new(w).starts_with(folder) && Path::new(w) != folder;
    let named = message.split_whitespace().map(|w| w.trim_matches(punctuation)).rfind(inside);
    named.map_or_else(|| folder.to_owned(), PathBuf::from)
}

/// Returns whether the cause is corrupt data or a missing file, as opposed to a full or failed disk.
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

/// Converts an error from opening a database. Anything but an I/O error, such as a full disk or missing access, counts as damage.
fn convert_open_error(folder: &Path, e: &rocksdb::Error, remedy: &'static str) -> StorageError {
    let message = e.to_string();
    match e.kind() {
        ErrorKind::IOError if !is_damage(e, &message) && message.contains("lock") => {
            StorageError::InUse { path: folder.to_owned() }
        }
        ErrorKind::IOError | ErrorKind::NotSupported => convert_error(folder, "open database", e, remedy),
        _ => StorageError::damaged(&file_in_error_message(folder, &message), message, remedy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rocksdb::WaitForCompactOptions;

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
        // With level compaction. Other tables rely on updates and retention to make their files overlap.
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
                // Includes deleted lines and their tombstones. Universal compaction aims at three times the live data.
                let stored: u64 = db.live_files().unwrap().iter().map(|file| file.num_entries).sum();
                assert!(stored <= 4 * LINES_KEPT, "{stored} entries after line {line}");
            }
        }
    }
}
