//! The production storage backend: RocksDB for the databases, and plain files for the rest.
//!
//! It is tuned so that an idle master uses little memory: a small block cache, write buffers that fill only under load,
//! and two background threads for both databases together.
//!
//! `state/` is read only once, sequentially, at startup. So rows are sorted at flush time rather than on insert, and
//! compaction is late (universal compaction), since the number of files slows nothing down. Most rows of `log/` are
//! purged before a compaction would reach them, so it compacts late too.
//!
//! `log/` is opened in the recovery mode that tolerates a torn last record and rejects any other damage. RocksDB cannot
//! tell a partially written last record from a corrupted one. The `wal` module checks whether valid records follow it,
//! and only if none does is the log recovered up to that point. The log's watermark then decides whether the dropped
//! record had been acknowledged.

use std::collections::HashSet;
use std::fs;
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompactionStyle, DBCompressionType, DBRecoveryMode, IteratorMode, MemtableFactory,
    Options, ReadOptions, UniversalCompactOptions, WriteBatch, WriteOptions, checkpoint::Checkpoint,
};

use super::{
    DatabaseWriteOp, InPlaceFile, KeyValueDatabase, RaftDatabaseKind, ScanVisitor, StorageBackend, WriteDurability, wal,
};
use crate::Error;

const BLOCK_CACHE_BYTES: usize = 8 << 20;
const LOG_WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Parameters of RocksDB's deletion-triggered compaction: window size, deletions per window, and deletion ratio of a
/// file. They trigger only on bulk deletions. Under normal load every second row is a deletion, because each new
/// version replaces an old one, and compacting for those would rewrite the whole state with every file. That space is
/// reclaimed when the newer files together are as large as the oldest ([`AMPLIFICATION_PERCENT`]).
const DELETION_COMPACTION_TRIGGER: (usize, usize, f64) = (4096, 2867, 0.7);
const AMPLIFICATION_PERCENT: i32 = 100;
const STATE_WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Number of level-0 files that triggers a compaction of the log database.
const L0_COMPACTION_TRIGGER: i32 = 8;
/// Number of level-0 files that triggers a compaction of the state database, which is not read while it is written.
const STATE_L0_COMPACTION_TRIGGER: i32 = 12;
/// Numbers of level-0 files at which writes to the state database are slowed down and stopped.
const STATE_L0_STALL_TRIGGERS: (i32, i32) = (36, 48);
/// Block size of the state database, in bytes. It is only read sequentially, and large blocks compress well and need a
/// small index.
const STATE_BLOCK_BYTES: usize = 32 << 10;
/// Upper bound for the header of a write batch, and for the tag and lengths of each of its operations, in bytes.
const BATCH_OVERHEAD_BYTES: usize = 12;
const BACKGROUND_THREADS: i32 = 2;
/// SST files are synced in pieces of this many bytes while they are written. One large sync at the end would delay
/// every sync of the log.
const SYNC_BYTES: u64 = 512 << 10;
/// Maximum number of open files per database. By default RocksDB keeps every SST file open.
const MAX_OPEN_FILES: i32 = 64;
/// Size at which a `MANIFEST`, which grows with every flush and compaction, is rewritten. The default is 1 GiB.
const MAX_MANIFEST_BYTES: usize = 1 << 20;
/// Mode of a directory with a copy of a database, because RocksDB creates world-readable files.
const PRIVATE_MODE: u32 = 0o700;

/// The RocksDB storage backend. There is one per process, and its databases share a block cache.
pub struct RocksDbBackend {
    cache: Cache,
}

impl Default for RocksDbBackend {
    fn default() -> Self {
        Self { cache: Cache::new_lru_cache(BLOCK_CACHE_BYTES) }
    }
}

impl RocksDbBackend {
    /// Creates a backend with an empty block cache.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    fn options(&self, purpose: RaftDatabaseKind, recovery: DBRecoveryMode) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_cache_index_and_filter_blocks(true);
        table.set_format_version(5);
        if purpose == RaftDatabaseKind::State {
            table.set_block_size(STATE_BLOCK_BYTES);
        }
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_block_based_table_factory(&table);
        options.set_max_background_jobs(BACKGROUND_THREADS);
        options.set_max_open_files(MAX_OPEN_FILES);
        options.set_max_write_buffer_number(2);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_max_manifest_file_size(MAX_MANIFEST_BYTES);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_wal_recovery_mode(recovery);
        options.set_paranoid_checks(true);
        options.set_bytes_per_sync(SYNC_BYTES);
        options.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER);
        match purpose {
            RaftDatabaseKind::Log => options.set_write_buffer_size(LOG_WRITE_BUFFER_BYTES),
            RaftDatabaseKind::State => {
                options.set_atomic_flush(true);
                options.set_write_buffer_size(STATE_WRITE_BUFFER_BYTES);
                options.set_compaction_style(DBCompactionStyle::Universal);
                let mut universal = UniversalCompactOptions::default();
                universal.set_max_size_amplification_percent(AMPLIFICATION_PERCENT);
                options.set_universal_compaction_options(&universal);
                options.set_level_zero_file_num_compaction_trigger(STATE_L0_COMPACTION_TRIGGER);
                options.set_level_zero_slowdown_writes_trigger(STATE_L0_STALL_TRIGGERS.0);
                options.set_level_zero_stop_writes_trigger(STATE_L0_STALL_TRIGGERS.1);
                options.set_memtable_factory(MemtableFactory::Vector);
                // There is only one writer, and the vector memtable does not support concurrent writes.
                options.set_allow_concurrent_memtable_write(false);
                // Compacting history deletes many rows. Reclaim their space soon, in the background.
                let (window, deletions, share) = DELETION_COMPACTION_TRIGGER;
                options.add_compact_on_deletion_collector_factory(window, deletions, share);
            }
        }
        options
    }

    fn open(&self, dir: &Path, purpose: RaftDatabaseKind, recovery: DBRecoveryMode) -> Result<DB, rocksdb::Error> {
        DB::open(&self.options(purpose, recovery), dir)
    }

    /// Checks that a database with data names its manifest. Otherwise RocksDB would silently create an empty one, or
    /// report an I/O error.
    fn check_current(&self, dir: &Path) -> Result<(), Error> {
        let files = self.files(dir)?;
        let Some(current) = self.read(&dir.join("CURRENT"))? else {
            if files.iter().any(|(name, _)| name.ends_with(".sst") || name.ends_with(".log")) {
                return Err(corrupt(dir, "the file CURRENT is missing"));
            }
            return Ok(());
        };
        if !files.iter().any(|(name, _)| name.as_bytes() == current.trim_ascii_end()) {
            return Err(corrupt(dir, "the file CURRENT names no manifest that exists"));
        }
        Ok(())
    }

    /// Opens a log with a damaged record, provided that no valid record follows it.
    fn open_torn(&self, dir: &Path, error: rocksdb::Error) -> Result<DB, Error> {
        let cause = format!("{}: {error}", dir.display());
        match wal::first_damage(dir)? {
            Some(damage) if !damage.followed_by_valid => {
                tracing::warn!(file = %damage.file.display(), offset = damage.offset,
                    "the last record of the log was cut off before it was acknowledged; it is dropped");
                self.open(dir, RaftDatabaseKind::Log, DBRecoveryMode::PointInTime)
                    .map_err(|error| corrupt(dir, error.as_ref()))
            }
            Some(damage) => Err(corrupt(
                dir,
                &format!("{} at byte {} is damaged and valid records follow it", damage.file.display(), damage.offset),
            )),
            None => Err(corrupt(dir, &cause)),
        }
    }
}

/// Creates a corruption error for `dir`. The remedy depends on the database, so the caller adds it.
pub fn corrupt(dir: &Path, cause: &str) -> Error {
    Error::Corrupt(format!("{}: {cause}", dir.display()))
}

struct RocksDatabase {
    db: DB,
    dir: PathBuf,
    purpose: RaftDatabaseKind,
}

impl RocksDatabase {
    fn convert_error(&self, error: rocksdb::Error) -> Error {
        match error.kind() {
            rocksdb::ErrorKind::Corruption => corrupt(&self.dir, error.as_ref()),
            _ => Error::Storage(format!("{}: {error}", self.dir.display())),
        }
    }

    /// Converts the error of a read. Unlike a failed write, a bad sector does not go away when the file is reopened.
    fn convert_read_error(&self, error: rocksdb::Error) -> Error {
        match error.kind() {
            rocksdb::ErrorKind::IOError => super::verify::rocksdb_error(&self.dir, &error),
            _ => self.convert_error(error),
        }
    }
}

impl StorageBackend for RocksDbBackend {
    fn database(&self, dir: &Path, purpose: RaftDatabaseKind) -> Result<Arc<dyn KeyValueDatabase>, Error> {
        fs::create_dir_all(dir)?;
        self.check_current(dir)?;
        wal::invalidate_recyclable_records(dir)?;
        let db = match self.open(dir, purpose, DBRecoveryMode::TolerateCorruptedTailRecords) {
            Ok(db) => db,
            Err(error) if error.kind() == rocksdb::ErrorKind::Corruption => match purpose {
                RaftDatabaseKind::Log => self.open_torn(dir, error)?,
                RaftDatabaseKind::State => return Err(corrupt(dir, error.as_ref())),
            },
            // Only RocksDB's text tells a failed read of a table from a failed write.
            Err(error) if error.as_ref().contains("While pread") => {
                return Err(super::verify::rocksdb_error(dir, &error));
            }
            Err(error) => return Err(Error::Storage(format!("cannot open {}: {error}", dir.display()))),
        };
        Ok(Arc::new(RocksDatabase { db, dir: dir.to_path_buf(), purpose }))
    }

    fn verify(&self, dir: &Path, purpose: RaftDatabaseKind, visit: &mut ScanVisitor<'_>) -> Result<(), Error> {
        super::verify::run(self.options(purpose, DBRecoveryMode::TolerateCorruptedTailRecords), dir, visit)
    }

    fn in_place_file(&self, path: &Path) -> Result<Box<dyn InPlaceFile>, Error> {
        let new = !path.exists();
        let file = fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        if new && let Some(dir) = path.parent() {
            base::fs::sync(dir)?;
        }
        Ok(Box::new(OsFile { file }))
    }

    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        match fs::read(path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), Error> {
        Ok(base::fs::replace_private(path, bytes)?)
    }

    fn files(&self, dir: &Path) -> Result<Vec<(String, u64)>, Error> {
        let mut files = Vec::new();
        for entry in entries(dir)? {
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                files.push((entry.file_name().to_string_lossy().into_owned(), metadata.len()));
            }
        }
        files.sort();
        Ok(files)
    }

    fn directories(&self, dir: &Path) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for entry in entries(dir)? {
            if entry.file_type()?.is_dir() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn read_at(&self, path: &Path, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        let mut file = fs::File::open(path)?;
        file.seek(std::io::SeekFrom::Start(offset))?;
        let mut bytes = Vec::with_capacity(len);
        file.take(len as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn append(&self, path: &Path, bytes: &[u8]) -> Result<(), Error> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::OpenOptions::new().create(true).append(true).open(path)?.write_all(bytes)?;
        Ok(())
    }

    fn sync_directory(&self, dir: &Path) -> Result<(), Error> {
        for (name, _) in self.files(dir)? {
            base::fs::sync(&dir.join(name))?;
        }
        base::fs::sync(dir)?;
        if let Some(parent) = dir.parent() {
            base::fs::sync(parent)?;
        }
        Ok(())
    }

    fn link_directory(&self, from: &Path, to: &Path) -> Result<(), Error> {
        base::fs::create_dirs(to, PRIVATE_MODE)?;
        for (name, _) in self.files(from)? {
            // RocksDB never changes a table file in place; all others it may append to.
            if name.ends_with(".sst") {
                match fs::hard_link(from.join(&name), to.join(&name)) {
                    Ok(()) => continue,
                    Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => {}
                    Err(error) => return Err(error.into()),
                }
            }
            copy_readable(&from.join(&name), &to.join(&name))?;
        }
        self.sync_directory(to)
    }

    fn link_files(&self, from: &Path, to: &Path) -> Result<(), Error> {
        fs::DirBuilder::new().recursive(true).mode(PRIVATE_MODE).create(to)?;
        for (name, _) in self.files(from)? {
            match fs::hard_link(from.join(&name), to.join(&name)) {
                Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    fn repair_log(&self, dir: &Path) -> Result<(), Error> {
        wal::invalidate_recyclable_records(dir)?;
        let options = self.options(RaftDatabaseKind::Log, DBRecoveryMode::SkipAnyCorruptedRecord);
        DB::repair(&options, dir).map_err(|error| match error.kind() {
            rocksdb::ErrorKind::IOError => Error::Storage(format!("cannot repair {}: {error}", dir.display())),
            _ => corrupt(dir, error.as_ref()),
        })
    }

    fn destroy_database(&self, dir: &Path) -> Result<(), Error> {
        let mut files = self.files(dir)?;
        // What remains without `CURRENT` is not mistaken for a database. The directory may be a mount point, and stays.
        files.sort_by_key(|(name, _)| name != "CURRENT");
        for (name, _) in files {
            fs::remove_file(dir.join(name))?;
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        Ok(base::fs::rename(from, to)?)
    }

    fn remove_directory(&self, dir: &Path) -> Result<(), Error> {
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn disk_usage(&self, dirs: &[PathBuf]) -> Result<Vec<u64>, Error> {
        let mut seen = HashSet::new();
        dirs.iter().map(|dir| allocated_bytes(dir, &mut seen)).collect()
    }

    fn free_space(&self, dir: &Path) -> Result<u64, Error> {
        let stat = nix::sys::statvfs::statvfs(dir).map_err(std::io::Error::from)?;
        Ok(stat.blocks_available() as u64 * stat.fragment_size() as u64)
    }

    fn reserve(&self, path: &Path, bytes: u64) -> Result<(), Error> {
        if bytes == 0 {
            return match fs::remove_file(path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            };
        }
        let file = fs::OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
        file.set_len(bytes)?;
        let len = i64::try_from(bytes).unwrap_or(i64::MAX);
        Ok(nix::fcntl::posix_fallocate(&file, 0, len).map_err(std::io::Error::from)?)
    }
}

/// Copies a file. Pages that a bad sector makes unreadable become zeros, so that the rest can still be used.
fn copy_readable(from: &Path, to: &Path) -> Result<(), Error> {
    const PAGE_BYTES: usize = 4096;
    if fs::copy(from, to).is_ok() {
        return Ok(());
    }

    let source = fs::File::open(from)?;
    let mut bytes = vec![0; source.metadata()?.len() as usize];
    for (offset, page) in (0..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
        match source.read_exact_at(page, offset).map_err(|error| super::verify::io_error(from, &error)) {
            Err(Error::Corrupt(_)) => page.fill(0),
            read => read?,
        }
    }
    Ok(fs::File::create(to)?.write_all(&bytes)?)
}

/// Returns the allocated size of a directory tree, in bytes. File lengths would be wrong for preallocated and sparse
/// files.
fn allocated_bytes(dir: &Path, seen: &mut HashSet<(u64, u64)>) -> Result<u64, Error> {
    let mut sum = 0;
    for entry in entries(dir)? {
        // Files come and go while RocksDB compacts.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            sum += allocated_bytes(&entry.path(), seen)?;
        } else if seen.insert((metadata.dev(), metadata.ino())) {
            sum += metadata.blocks() * 512;
        }
    }
    Ok(sum)
}

fn entries(dir: &Path) -> Result<Vec<fs::DirEntry>, Error> {
    match fs::read_dir(dir) {
        Ok(entries) => Ok(entries.collect::<Result<_, _>>()?),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

impl KeyValueDatabase for RocksDatabase {
    fn write(&self, writes: Vec<DatabaseWriteOp>, durability: WriteDurability) -> Result<(), Error> {
        let bytes: usize = writes.iter().map(|write| write.bytes() + BATCH_OVERHEAD_BYTES).sum();
        let mut batch = WriteBatch::with_capacity_bytes(bytes + BATCH_OVERHEAD_BYTES);
        for write in &writes {
            match write {
                DatabaseWriteOp::Put(key, value) => batch.put(key, value),
                DatabaseWriteOp::Delete(key) => batch.delete(key),
                DatabaseWriteOp::DeleteRange(from, to) => batch.delete_range(from.as_slice(), to.as_slice()),
            }
        }
        let mut options = WriteOptions::default();
        match self.purpose {
            RaftDatabaseKind::Log => options.set_sync(durability == WriteDurability::Synced),
            RaftDatabaseKind::State => options.disable_wal(true),
        }
        self.db.write_opt(batch, &options).map_err(|error| self.convert_error(error))?;
        if self.purpose == RaftDatabaseKind::State && durability == WriteDurability::Synced {
            self.flush()?;
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.db.get(key).map_err(|error| self.convert_read_error(error))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), Error> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(to.to_vec());
        options.fill_cache(false);
        let start = IteratorMode::From(from, rocksdb::Direction::Forward);
        for row in self.db.iterator_opt(start, options) {
            let (key, value) = row.map_err(|error| self.convert_read_error(error))?;
            if !visit(&key, &value)? {
                break;
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        match self.purpose {
            RaftDatabaseKind::Log => self.db.flush_wal(true),
            RaftDatabaseKind::State => self.db.flush(),
        }
        .map_err(|error| self.convert_error(error))
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        if let Some(parent) = dir.parent() {
            fs::create_dir_all(parent)?;
        }
        Checkpoint::new(&self.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(dir))
            .map_err(|error| self.convert_error(error))
    }
}

struct OsFile {
    file: fs::File,
}

impl InPlaceFile for OsFile {
    fn load(&self) -> Result<Option<Vec<u8>>, Error> {
        let len = self.file.metadata()?.len() as usize;
        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, 0)?;
        Ok((len > 0).then_some(bytes))
    }

    fn store(&mut self, bytes: &[u8], durability: WriteDurability) -> Result<(), Error> {
        self.file.write_all_at(bytes, 0)?;
        if durability == WriteDurability::Synced {
            self.file.sync_data()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_manifest_is_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let db = RocksDbBackend::new().database(dir.path(), RaftDatabaseKind::State).expect("opens");
        let current = || fs::read_to_string(dir.path().join("CURRENT")).expect("the name of the manifest");
        let first = current();
        // Each flush adds the first and the last key of its file to the manifest.
        for _ in 0..8 {
            let put = DatabaseWriteOp::Put(vec![1; MAX_MANIFEST_BYTES / 8], Vec::new());
            db.write(vec![put], WriteDurability::Synced).expect("written");
        }
        assert_ne!(current(), first);
    }

    #[test]
    fn the_files_of_purged_log_entries_are_deleted() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let backend = RocksDbBackend::default();
        let db = backend.open(dir.path(), RaftDatabaseKind::Log, DBRecoveryMode::PointInTime).expect("opens");
        for index in 1..=2 * L0_COMPACTION_TRIGGER {
            let mut batch = WriteBatch::default();
            batch.put(index.to_be_bytes(), b"entry");
            batch.delete_range(0_i32.to_be_bytes(), index.to_be_bytes());
            db.write(batch).expect("written");
            db.flush().expect("flushed");
            db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).expect("compacted");
        }
        let files = backend.files(dir.path()).expect("listed");
        let tables = files.iter().filter(|(name, _)| name.ends_with(".sst")).count();
        assert!(tables < L0_COMPACTION_TRIGGER as usize, "{files:?}");
    }
}
