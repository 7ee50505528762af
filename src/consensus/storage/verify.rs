//! Verifies a RocksDB database by opening it a second time, read-only, and reading every block. RocksDB checks the
//! checksums of the manifest, the write-ahead log and the tables as it reads them.
//!
//! **Invariant:** nothing is written, and a database that another handle changes meanwhile does not count as damaged.

use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use rocksdb::{BlockBasedOptions, DB, DEFAULT_COLUMN_FAMILY_NAME, ErrorKind, Options, ReadOptions};

use super::rocks::corrupt;
use super::{ScanVisitor, wal};
use crate::Error;

/// Maximum number of attempts on a database whose files keep changing.
const MAX_ATTEMPTS: usize = 5;
/// The errors with which the kernel reports a bad sector, a damaged file system or a lost file.
const DAMAGE_ERRORS: [Errno; 4] = [Errno::EIO, Errno::EBADMSG, Errno::EUCLEAN, Errno::ENOENT];

/// Implements [`super::StorageBackend::verify`] for a database that was written with `options`. Blocks.
pub fn run(mut options: Options, dir: &Path, visit: &mut ScanVisitor<'_>) -> Result<(), Error> {
    let mut table = BlockBasedOptions::default();
    table.disable_cache();
    options.set_block_based_table_factory(&table);
    options.create_if_missing(false);
    // A table that is open stays readable when a compaction deletes it.
    options.set_max_open_files(-1);
    options.set_max_file_opening_threads(1);

    // A file may be deleted before it is opened. The next attempt does not miss the same one, but damage stays.
    let mut previous = None;
    for _ in 0..MAX_ATTEMPTS {
        match read_all(&options, dir, visit) {
            Err(Error::Corrupt(reason)) if previous.as_ref() != Some(&reason) => previous = Some(reason),
            outcome => return outcome,
        }
    }
    Err(Error::Storage(format!("{} changes too fast to be verified", dir.display())))
}

fn read_all(options: &Options, dir: &Path, visit: &mut ScanVisitor<'_>) -> Result<(), Error> {
    evict_files(dir).map_err(|error| io_error(dir, &error))?;
    // RocksDB would never return from such a record.
    if let Some((file, offset)) = wal::recyclable_records(dir).map_err(|error| io_error(dir, &error))?.first() {
        return Err(corrupt(file, &format!("the record at byte {offset} is damaged")));
    }

    let families = [(DEFAULT_COLUMN_FAMILY_NAME, options.clone())];
    let db = DB::open_cf_with_opts_for_read_only(options, dir, families, false);
    let db = db.map_err(|error| rocksdb_error(dir, &error))?;

    let mut read = ReadOptions::default();
    // A compaction reads the deleted rows too, and fails if they are damaged.
    #[expect(deprecated, reason = "the bindings have no other way to read every block")]
    read.set_ignore_range_deletions(true);
    let mut rows = db.raw_iterator_opt(read);
    rows.seek_to_first();
    while let Some((key, value)) = rows.item() {
        if !visit(key, value)? {
            break;
        }
        rows.next();
    }
    rows.status().map_err(|error| rocksdb_error(dir, &error))
}

/// Drops the files of `dir` from the page cache, which would hide damage on the disk.
fn evict_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // Closing `LOCK` would release the lock that this process has on it.
        if path.ends_with("LOCK") {
            continue;
        }
        match fs::File::open(path) {
            Ok(file) => base::fs::evict(&file)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Converts the error of a read in `dir`: to [`Error::Corrupt`] if the file is damaged, else to [`Error::Storage`].
pub fn io_error(dir: &Path, error: &io::Error) -> Error {
    let is_damage = error.raw_os_error().is_some_and(|code| DAMAGE_ERRORS.contains(&Errno::from_raw(code)));
    classify(dir, is_damage, error)
}

/// Like [`io_error`], for a read by RocksDB.
pub fn rocksdb_error(dir: &Path, error: &rocksdb::Error) -> Error {
    // RocksDB passes an error of the kernel on only as the text of `strerror`.
    let names = |errno: &Errno| {
        let text = io::Error::from(*errno).to_string();
        text.split(" (").next().is_some_and(|description| error.as_ref().ends_with(description))
    };
    let is_damage = error.kind() != ErrorKind::IOError || DAMAGE_ERRORS.iter().any(names);
    classify(dir, is_damage, error)
}

fn classify(dir: &Path, is_damage: bool, error: &dyn std::fmt::Display) -> Error {
    if is_damage {
        return corrupt(dir, &error.to_string());
    }
    Error::Storage(format!("cannot read {}: {error}", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::path::PathBuf;
    use std::sync::Arc;

    use super::*;
    use crate::storage::rocks::RocksDbBackend;
    use crate::storage::{DatabaseWriteOp, KeyValueDatabase, RaftDatabaseKind, StorageBackend as _, WriteDurability};

    fn write(db: &dyn KeyValueDatabase, rows: std::ops::Range<u32>) {
        let value = |row: u32| (0..250).flat_map(move |at| crc32fast::hash(&(row + at).to_le_bytes()).to_le_bytes());
        let put = |row: u32| DatabaseWriteOp::Put(row.to_be_bytes().to_vec(), value(row * 250).collect());
        db.write(rows.map(put).collect(), WriteDurability::Synced).expect("written");
    }

    /// Returns an open log with a table, most of whose rows are deleted, and with records in its write-ahead log.
    fn log(dir: &Path) -> Arc<dyn KeyValueDatabase> {
        let open = || RocksDbBackend::new().database(dir, RaftDatabaseKind::Log).expect("opens");
        write(open().as_ref(), 0..100);

        let db = open();
        let purge = DatabaseWriteOp::DeleteRange(vec![0], 90_u32.to_be_bytes().to_vec());
        db.write(vec![purge], WriteDurability::Synced).expect("written");
        for row in 100..110 {
            write(db.as_ref(), row..row + 1);
        }
        db
    }

    fn verify(dir: &Path, purpose: RaftDatabaseKind) -> Result<(), Error> {
        RocksDbBackend::new().verify(dir, purpose, &mut |_, _| Ok(true))
    }

    fn file(dir: &Path, part: &str) -> PathBuf {
        let files = RocksDbBackend::new().files(dir).expect("listed");
        dir.join(&files.iter().find(|(name, _)| name.contains(part)).expect("such a file").0)
    }

    #[test]
    fn damage_in_any_file_of_an_open_database_is_found() {
        let flip = |path: &Path| {
            let bytes = fs::read(path).expect("read");
            let file = fs::OpenOptions::new().write(true).open(path).expect("opens");
            file.write_all_at(&[bytes[bytes.len() / 2] ^ 1], bytes.len() as u64 / 2).expect("written");
        };
        let recycle = |path: &Path| {
            let file = fs::OpenOptions::new().write(true).open(path).expect("opens");
            file.write_all_at(&[5], 6).expect("written");
        };
        let remove = |path: &Path| fs::remove_file(path).expect("removed");
        let empty = |path: &Path| fs::write(path, "").expect("written");
        type Damage = fn(&Path);
        let cases: [(&str, Damage); 9] = [
            (".sst", flip),
            (".sst", remove),
            (".sst", empty),
            (".log", flip),
            (".log", recycle),
            ("MANIFEST", flip),
            ("MANIFEST", remove),
            ("CURRENT", flip),
            ("CURRENT", remove),
        ];
        for (case, (part, damage)) in cases.into_iter().enumerate() {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let _db = log(dir.path());
            verify(dir.path(), RaftDatabaseKind::Log).expect("intact");

            damage(&file(dir.path(), part));
            let found = verify(dir.path(), RaftDatabaseKind::Log);
            assert!(matches!(found, Err(Error::Corrupt(_))), "case {case}, {part}: {found:?}");
        }
    }

    #[test]
    fn nothing_is_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let _db = log(dir.path());
        let modified = || {
            let files = fs::read_dir(dir.path()).expect("listed").map(|entry| entry.expect("an entry").path());
            // The open database writes its own info log when it likes.
            let paths = files.filter(|path| !path.ends_with("LOG")).chain([dir.path().to_owned()]);
            Vec::from_iter(paths.map(|path| fs::metadata(path).and_then(|file| file.modified()).expect("a time")))
        };

        let before = modified();
        verify(dir.path(), RaftDatabaseKind::Log).expect("intact");
        assert_eq!(modified(), before);
    }

    #[test]
    fn a_database_that_is_written_and_compacted_is_not_damaged() {
        for purpose in [RaftDatabaseKind::Log, RaftDatabaseKind::State] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let db = RocksDbBackend::new().database(dir.path(), purpose).expect("opens");
            let writer = std::thread::spawn(move || (0..60).for_each(|_| write(db.as_ref(), 0..300)));
            while !writer.is_finished() {
                let found = verify(dir.path(), purpose);
                assert!(!matches!(found, Err(Error::Corrupt(_))), "{purpose:?}: {found:?}");
            }
            writer.join().expect("no panic");
            verify(dir.path(), purpose).expect("intact");
        }
    }
}
