//! An in-memory storage backend that can simulate power failures, which lose unsynced data.
//!
//! It replaces [`rocks`](super::rocks) in tests and simulations. Clones share one disk, which outlives the member that
//! used it, like a real one.
//!
//! ```text
//!   kill    the process ends: unflushed state writes are lost, but the page cache survives
//!   crash   the power fails: only a prefix of the unsynced batches may survive
//! ```
//!
//! A power failure can also be scheduled for the n-th disk operation of a kind, and a write can be misdirected, which
//! leaves two wrong rows on the disk.
//!
//! **Invariant:** handles opened before a crash or kill write nothing afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{
    BlockingExecutor, DatabaseWriteOp, InPlaceFile, KeyValueDatabase, RaftDatabaseKind, ScanVisitor, StorageBackend,
    WriteDurability,
};
use crate::Error;

/// The rows of a simulated database. The durable and the visible copy share their bytes.
type SimulatedRows = BTreeMap<Bytes, Bytes>;

/// Key prefix of metadata rows. Writes to them are never misdirected, because only a second copy could detect that.
const METADATA_PREFIX: &[u8] = b"m/";

/// The file that holds a checkpoint's rows.
const ROWS_FILE: &str = "rows";
/// Page size of the simulated disk, in bytes. Pages of a file reach the disk in any order.
const PAGE_BYTES: usize = 4096;
/// Number of rows that a scan reads while holding the lock.
const SCAN_ROWS: usize = 64;

/// A simulated in-memory disk with fault injection: power failures, failing syncs, corruption and latency.
#[derive(Clone, Default)]
pub struct SimulatedDisk {
    disk: Arc<Mutex<SimDiskState>>,
    executor: BlockingExecutor,
    /// The only incarnation of the disk for which this handle works. `None` means that it works for all of them.
    mounted: Option<u64>,
}

/// A kind of disk operation at which a simulated power failure can be scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    /// A batch is written to a database.
    Write(RaftDatabaseKind),
    /// A small file is overwritten in place and synced, such as the watermark before the log is truncated.
    OverwriteInPlace,
    /// A small file is replaced, such as when a snapshot is completed or the state database is switched.
    Replace,
    /// A checkpoint of a database is created.
    Checkpoint,
    /// A piece of a received snapshot is written.
    Append,
}

/// A simulated power failure that is scheduled for a future disk operation.
struct ScheduledPowerCut {
    at: DiskOperation,
    /// Number of operations of kind `at` that succeed before the countdown starts.
    skip: u64,
    /// Number of operations of any kind that succeed during the countdown.
    countdown: u64,
    counting: bool,
}

#[derive(Default)]
struct SimDiskState {
    /// Counts crashes and kills.
    incarnation: u64,
    scheduled_cut: Option<ScheduledPowerCut>,
    /// Number of scheduled power failures that have happened.
    power_cuts: watch::Sender<u64>,
    /// The kind of database whose syncs fail.
    failing: Option<RaftDatabaseKind>,
    /// The kind of database whose syncs report corruption.
    damaged: Option<RaftDatabaseKind>,
    /// Whether every database write fails for lack of space.
    out_of_space: bool,
    /// Free space that the disk reports, in bytes. `None` means unlimited.
    free: Option<u64>,
    /// Latency of a sync of the log.
    sync_latency: Duration,
    /// Whether the writers of the log and the state wait.
    hung: bool,
    syncs: u64,
    databases: BTreeMap<PathBuf, SimDatabaseContents>,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// Files whose contents a power failure can still lose.
    unsynced: BTreeSet<PathBuf>,
    /// Files that were not synced at the last power failure.
    torn: Vec<PathBuf>,
    cells: BTreeMap<PathBuf, FileData>,
}

#[derive(Clone)]
struct SimDatabaseContents {
    purpose: RaftDatabaseKind,
    durable: SimulatedRows,
    /// The batches written since the last sync.
    unsynced: Vec<Vec<SharedWriteOp>>,
    /// The durable rows with the unsynced batches applied, which readers see.
    current: SimulatedRows,
    /// Rows that cannot be read any more.
    damaged: BTreeSet<Bytes>,
    /// If set, one write of the next synced batch is misdirected to another row, which this random number selects.
    misdirect_seed: Option<u64>,
}

fn is_content(key: &Bytes) -> bool {
    !key.starts_with(METADATA_PREFIX)
}

/// A database write whose key and value are reference-counted.
#[derive(Clone)]
enum SharedWriteOp {
    Put(Bytes, Bytes),
    Delete(Bytes),
    DeleteRange(Bytes, Bytes),
}

impl From<DatabaseWriteOp> for SharedWriteOp {
    fn from(write: DatabaseWriteOp) -> Self {
        match write {
            DatabaseWriteOp::Put(key, value) => Self::Put(key.into(), value.into()),
            DatabaseWriteOp::Delete(key) => Self::Delete(key.into()),
            DatabaseWriteOp::DeleteRange(from, to) => Self::DeleteRange(from.into(), to.into()),
        }
    }
}

#[derive(Clone, Default)]
struct FileData {
    durable: Option<Vec<u8>>,
    current: Option<Vec<u8>>,
}

impl SimDatabaseContents {
    fn sync(&mut self) {
        for mut batch in std::mem::take(&mut self.unsynced) {
            self.misdirect(&mut batch);
            apply(&mut self.durable, batch);
        }
    }

    /// Misdirects one write of the batch, if that was requested and is possible. Readers see the correct data until the
    /// next crash.
    fn misdirect(&mut self, batch: &mut [SharedWriteOp]) {
        let Some(number) = self.misdirect_seed else { return };
        let puts = batch.iter_mut().filter_map(|change| match change {
            SharedWriteOp::Put(key, _) if is_content(key) => Some(key),
            _ => None,
        });
        let mut puts: Vec<&mut Bytes> = puts.collect();
        let others: Vec<&Bytes> = self.durable.keys().filter(|key| is_content(key)).collect();
        if puts.is_empty() || others.is_empty() {
            return;
        }
        let at = number as usize % puts.len();
        let other = others[(number >> 32) as usize % others.len()];
        if *puts[at] != *other {
            *puts[at] = other.clone();
            self.misdirect_seed = None;
        }
    }

    /// Discards all unsynced batches except the first `keep`.
    fn discard_unsynced(&mut self, keep: usize) {
        self.unsynced.truncate(keep);
        self.sync();
        self.current = self.durable.clone();
    }
}

impl SimulatedDisk {
    /// Creates an empty disk whose calls run on blocking threads.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty disk that never blocks, for use by tasks on one thread in virtual time.
    pub fn non_blocking() -> Self {
        Self { executor: BlockingExecutor::Tasks, ..Self::default() }
    }

    /// Returns a handle for one process. It stops working at the next crash or kill.
    pub fn mount(&self) -> Self {
        let mounted = Some(self.lock().incarnation);
        Self { mounted, ..self.clone() }
    }

    /// Returns whether this handle still works, that is, no crash or kill has happened since it was mounted.
    pub fn is_mounted(&self) -> bool {
        self.lock_mounted().is_ok()
    }

    /// Simulates a power failure: unsynced writes are lost, and existing handles stop working.
    pub fn crash(&self) {
        self.crash_keeping(|_| 0);
    }

    /// Simulates a power failure. Given a number of unsynced batches or bytes, `keep` returns how many of them survive.
    pub fn crash_keeping(&self, mut keep: impl FnMut(usize) -> usize) {
        let mut disk = self.lock();
        disk.invalidate_handles();
        for table in disk.databases.values_mut() {
            let left = keep(table.unsynced.len());
            table.discard_unsynced(left);
        }
        for cell in disk.cells.values_mut().filter(|cell| cell.current != cell.durable) {
            let new = cell.current.clone().unwrap_or_default();
            let mut torn = cell.durable.clone().unwrap_or_default();
            // The new bytes reach the disk in order, but perhaps not all of them.
            let written = keep(new.len()).min(new.len());
            torn.resize(torn.len().max(written), 0);
            torn[..written].copy_from_slice(&new[..written]);
            cell.durable = Some(torn);
            cell.current = cell.durable.clone();
        }
        disk.torn = std::mem::take(&mut disk.unsynced).into_iter().collect();
        for path in disk.torn.clone() {
            if let Some(bytes) = disk.files.get_mut(&path) {
                let length = keep(bytes.len());
                bytes.truncate(length);
                // A page in the middle of the surviving part may never have been written.
                let last = length.div_ceil(PAGE_BYTES).saturating_sub(1);
                let page = keep(last).min(last) * PAGE_BYTES;
                let end = (page + PAGE_BYTES).min(length);
                if keep(1) == 0 {
                    bytes[page..end].fill(0);
                }
            }
        }
    }

    /// Returns the files that were not synced at the last power failure.
    pub fn torn(&self) -> Vec<PathBuf> {
        self.lock().torn.clone()
    }

    /// Schedules a power failure: after `pass` operations of kind `at`, the next one starts a countdown of `then`
    /// operations of any kind. The operation after that fails, and existing handles stop working. Call
    /// [`Self::crash_keeping`] afterwards to discard the unsynced data.
    pub fn schedule_power_cut(&self, at: DiskOperation, pass: u64, then: u64) {
        self.lock().scheduled_cut = Some(ScheduledPowerCut { at, skip: pass, countdown: then, counting: false });
    }

    /// Cancels a scheduled power failure. Returns false if it has already happened.
    pub fn cancel_power_cut(&self) -> bool {
        self.lock().scheduled_cut.take().is_some()
    }

    /// Returns a receiver for the number of scheduled power failures that have happened.
    pub fn power_cuts(&self) -> watch::Receiver<u64> {
        self.lock().power_cuts.subscribe()
    }

    /// Misdirects the next possible row write to another row. After the next crash the intended row has its old value,
    /// and the other row has the written bytes.
    pub fn misdirect(&self, purpose: RaftDatabaseKind, number: u64) {
        let mut disk = self.lock();
        let tables = disk.databases.values_mut().filter(|table| table.purpose == purpose);
        if let Some(table) = tables.max_by_key(|table| table.durable.len()) {
            table.misdirect_seed = Some(number);
        }
    }

    /// Simulates killing the process. Given the number of unflushed batches of a state database, `keep` returns how
    /// many survive.
    pub fn kill(&self, mut keep: impl FnMut(usize) -> usize) {
        let mut disk = self.lock();
        disk.invalidate_handles();
        for table in disk.databases.values_mut().filter(|table| table.purpose == RaftDatabaseKind::State) {
            let left = keep(table.unsynced.len());
            table.discard_unsynced(left);
        }
    }

    /// Returns an independent disk with what this one has synced, like a VM snapshot. A member that starts on it later
    /// has been rolled back.
    pub fn image(&self) -> Self {
        let disk = self.lock();
        let copy = SimDiskState {
            databases: disk.databases.clone(),
            files: disk.files.clone(),
            unsynced: disk.unsynced.clone(),
            cells: disk.cells.clone(),
            ..SimDiskState::default()
        };

        let image = Self { disk: Arc::new(Mutex::new(copy)), executor: self.executor, ..Self::default() };
        image.crash();
        image
    }

    /// Simulates killing the process and erases the disk.
    pub fn discard(&self) {
        let mut disk = self.lock();
        disk.invalidate_handles();
        disk.databases.clear();
        disk.files.clear();
        disk.unsynced.clear();
        disk.cells.clear();
    }

    /// Makes every sync of the given kind of database fail, until this is called with `None` or until the next crash.
    pub fn fail_syncs(&self, of: impl Into<Option<RaftDatabaseKind>>) {
        self.lock().failing = of.into();
    }

    /// Makes every sync of the given kind of database report corruption, as a RocksDB compaction would, until a
    /// database is destroyed.
    pub fn report_corruption(&self, of: RaftDatabaseKind) {
        self.lock().damaged = Some(of);
    }

    /// Sets whether every database write fails for lack of space.
    pub fn set_out_of_space(&self, out_of_space: bool) {
        self.lock().out_of_space = out_of_space;
    }

    /// Sets the free space that the disk reports, in bytes.
    pub fn set_free(&self, bytes: u64) {
        self.lock().free = Some(bytes);
    }

    /// Sets the latency of every sync of the log.
    pub fn set_sync_latency(&self, duration: Duration) {
        self.lock().sync_latency = duration;
    }

    /// Makes all writes of the log and the state wait, until this is called with `false` or until the next crash or
    /// kill. It affects only a disk from [`Self::non_blocking`].
    pub fn set_hung(&self, hung: bool) {
        self.lock().hung = hung;
    }

    /// Returns the number of database syncs so far.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Flips a bit in the stored value of `key`, to test corruption detection.
    pub fn flip(&self, dir: &Path, key: &[u8]) {
        let mut disk = self.lock();
        if let Some(table) = disk.databases.get_mut(dir) {
            for rows in [&mut table.durable, &mut table.current] {
                if let Some(value) = rows.get_mut(key) {
                    let mut bytes = value.to_vec();
                    bytes.last_mut().into_iter().for_each(|last| *last ^= 1);
                    *value = bytes.into();
                }
            }
        }
    }

    /// Makes one stored row unreadable, like a bad sector. `pick` selects it, given the number of rows. Returns false
    /// if there is no row.
    pub fn damage(&self, purpose: RaftDatabaseKind, pick: impl FnOnce(usize) -> usize) -> bool {
        let mut disk = self.lock();
        let tables = disk.databases.values_mut();
        let Some(table) = tables.filter(|table| table.purpose == purpose).max_by_key(|table| table.durable.len())
        else {
            return false;
        };
        let at = pick(table.durable.len().max(1));
        let Some(key) = table.durable.keys().nth(at).cloned() else { return false };
        table.damaged.insert(key);
        true
    }

    fn lock(&self) -> MutexGuard<'_, SimDiskState> {
        self.disk.lock()
    }

    /// Locks the disk, or fails if this handle has stopped working.
    fn lock_mounted(&self) -> Result<MutexGuard<'_, SimDiskState>, Error> {
        let disk = self.lock();
        match self.mounted {
            Some(mounted) if mounted != disk.incarnation => Err(power_cut()),
            _ => Ok(disk),
        }
    }
}

impl SimDiskState {
    /// Starts a new incarnation, so that all existing handles stop working.
    fn invalidate_handles(&mut self) {
        self.incarnation += 1;
        self.failing = None;
        self.hung = false;
        self.scheduled_cut = None;
    }

    /// Counts an operation towards the scheduled power failure, and returns an error if the power fails now.
    fn check_power(&mut self, action: DiskOperation) -> Result<(), Error> {
        let Some(scheduled) = &mut self.scheduled_cut else { return Ok(()) };
        if !scheduled.counting {
            if scheduled.at != action {
                return Ok(());
            }
            if scheduled.skip > 0 {
                scheduled.skip -= 1;
                return Ok(());
            }
            scheduled.counting = true;
        }
        if scheduled.countdown > 0 {
            scheduled.countdown -= 1;
            return Ok(());
        }
        self.invalidate_handles();
        self.power_cuts.send_modify(|hits| *hits += 1);
        Err(power_cut())
    }
}

fn power_cut() -> Error {
    Error::Storage("the power was cut".into())
}

struct SimDatabase {
    sim: SimulatedDisk,
    dir: PathBuf,
    incarnation: u64,
    purpose: RaftDatabaseKind,
}

impl SimDatabase {
    fn with<T>(&self, action: impl FnOnce(&mut SimDiskState) -> Result<T, Error>) -> Result<T, Error> {
        let mut disk = self.sim.lock();
        if disk.incarnation != self.incarnation {
            return Err(power_cut());
        }
        action(&mut disk)
    }

    fn table<'a>(&self, disk: &'a mut SimDiskState) -> Result<&'a mut SimDatabaseContents, Error> {
        let gone = || Error::Storage(format!("{} was removed", self.dir.display()));
        disk.databases.get_mut(&self.dir).ok_or_else(gone)
    }

    fn sync(&self, disk: &mut SimDiskState) -> Result<(), Error> {
        if disk.failing == Some(self.purpose) {
            return Err(Error::Storage("the disk fails".into()));
        }
        if disk.damaged == Some(self.purpose) {
            return Err(super::rocks::corrupt(&self.dir, "block checksum mismatch"));
        }
        disk.syncs += 1;
        self.table(disk)?.sync();
        Ok(())
    }
}

fn apply(rows: &mut SimulatedRows, changes: Vec<SharedWriteOp>) {
    for change in changes {
        match change {
            SharedWriteOp::Put(key, value) => {
                rows.insert(key, value);
            }
            SharedWriteOp::Delete(key) => {
                rows.remove(&key);
            }
            SharedWriteOp::DeleteRange(from, to) if from < to => {
                let gone: Vec<Bytes> = rows.range(from..to).map(|(key, _)| key.clone()).collect();
                for key in gone {
                    rows.remove(&key);
                }
            }
            SharedWriteOp::DeleteRange(..) => {}
        }
    }
}

fn unreadable(dir: &Path) -> Error {
    super::rocks::corrupt(dir, "a block does not have its checksum")
}

impl KeyValueDatabase for SimDatabase {
    fn write(&self, writes: Vec<DatabaseWriteOp>, durability: WriteDurability) -> Result<(), Error> {
        let slow = self.with(|disk| {
            if disk.out_of_space {
                return Err(Error::Storage("no space left on device".into()));
            }
            disk.check_power(DiskOperation::Write(self.purpose))?;
            let slow = disk.sync_latency;
            let table = self.table(disk)?;
            let changes: Vec<SharedWriteOp> = writes.into_iter().map(SharedWriteOp::from).collect();
            for change in &changes {
                if let SharedWriteOp::Put(key, _) | SharedWriteOp::Delete(key) = change {
                    table.damaged.remove(key);
                }
            }
            apply(&mut table.current, changes.clone());
            table.unsynced.push(changes);
            Ok(slow)
        })?;
        if durability == WriteDurability::Buffered {
            return Ok(());
        }
        if self.purpose == RaftDatabaseKind::Log && self.sim.executor == BlockingExecutor::Threads && !slow.is_zero() {
            std::thread::sleep(slow);
        }
        self.with(|disk| self.sync(disk))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.with(|disk| {
            let table = self.table(disk)?;
            if table.damaged.contains(key) {
                return Err(unreadable(&self.dir));
            }
            Ok(table.current.get(key).map(|value| value.to_vec()))
        })
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), Error> {
        let mut from = from.to_vec();
        while from.as_slice() < to {
            let rows: Vec<(Bytes, Bytes)> = self.with(|disk| {
                let table = self.table(disk)?;
                let range = (Bound::Included(from.as_slice()), Bound::Excluded(to));
                let range = table.current.range::<[u8], _>(range).take(SCAN_ROWS);
                let rows =
                    range.map(|(key, value)| (!table.damaged.contains(key)).then(|| (key.clone(), value.clone())));
                rows.collect::<Option<_>>().ok_or_else(|| unreadable(&self.dir))
            })?;
            match rows.last() {
                Some((last, _)) => from = [last.as_ref(), &[0]].concat(),
                None => return Ok(()),
            }
            for (key, value) in rows {
                if !visit(&key, &value)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        self.with(|disk| self.sync(disk))
    }

    fn simulated_sync_latency(&self) -> Duration {
        match self.sim.executor {
            BlockingExecutor::Threads => Duration::ZERO,
            BlockingExecutor::Tasks => self.sim.lock().sync_latency,
        }
    }

    fn simulates_hang(&self) -> bool {
        self.sim.executor == BlockingExecutor::Tasks && self.sim.lock().hung
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        self.with(|disk| {
            disk.check_power(DiskOperation::Checkpoint)?;
            self.sync(disk)?;
            let rows = encode(&self.table(disk)?.current);
            let path = dir.join(ROWS_FILE);
            disk.unsynced.insert(path.clone());
            disk.files.insert(path, rows);
            Ok(())
        })
    }
}

fn encode(rows: &SimulatedRows) -> Vec<u8> {
    let mut out = Vec::new();
    for (key, value) in rows {
        out.extend((key.len() as u32).to_le_bytes());
        out.extend(key);
        out.extend((value.len() as u32).to_le_bytes());
        out.extend(value);
    }
    out
}

fn decode(mut bytes: &[u8]) -> SimulatedRows {
    fn take(bytes: &mut &[u8]) -> Option<Bytes> {
        let (len, rest) = bytes.split_first_chunk::<4>()?;
        let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        *bytes = rest;
        Some(Bytes::copy_from_slice(value))
    }
    let mut rows = SimulatedRows::new();
    while let (Some(key), Some(value)) = (take(&mut bytes), take(&mut bytes)) {
        rows.insert(key, value);
    }
    rows
}

struct SimFile {
    sim: SimulatedDisk,
    path: PathBuf,
    incarnation: u64,
}

impl InPlaceFile for SimFile {
    fn load(&self) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.sim.lock_mounted()?.cells.get(&self.path).and_then(|cell| cell.current.clone()))
    }

    fn store(&mut self, bytes: &[u8], durability: WriteDurability) -> Result<(), Error> {
        let mut disk = self.sim.lock();
        if disk.incarnation != self.incarnation {
            return Err(power_cut());
        }
        if durability == WriteDurability::Synced && disk.failing == Some(RaftDatabaseKind::Log) {
            return Err(Error::Storage("the disk fails".into()));
        }
        // A probe changes nothing, so a scheduled power failure waits for a write that does.
        let is_probe = disk.cells.get(&self.path).is_some_and(|cell| cell.current.as_deref() == Some(bytes));
        // The periodic write of the report would use up the power failures that are meant for truncations.
        let is_report = self.path.ends_with(crate::rollback::report::FILE_NAME);
        if durability == WriteDurability::Synced && !is_probe && !is_report {
            disk.check_power(DiskOperation::OverwriteInPlace)?;
        }
        let cell = disk.cells.entry(self.path.clone()).or_default();
        cell.current = Some(bytes.to_vec());
        if durability == WriteDurability::Synced {
            cell.durable.clone_from(&cell.current);
        }
        Ok(())
    }
}

/// Moves the entries at or below `from` to `to`.
fn move_paths<T>(entries: &mut BTreeMap<PathBuf, T>, from: &Path, to: &Path) {
    for (path, entry) in std::mem::take(entries) {
        let moved = path.strip_prefix(from).map(|rest| to.join(rest)).ok();
        entries.insert(moved.unwrap_or(path), entry);
    }
}

impl StorageBackend for SimulatedDisk {
    fn executor(&self) -> BlockingExecutor {
        self.executor
    }

    fn database(&self, dir: &Path, purpose: RaftDatabaseKind) -> Result<Arc<dyn KeyValueDatabase>, Error> {
        let mut disk = self.lock_mounted()?;
        if !disk.databases.contains_key(dir) {
            let durable = disk.files.get(&dir.join(ROWS_FILE)).map(|bytes| decode(bytes)).unwrap_or_default();
            let current = durable.clone();
            let table = SimDatabaseContents {
                purpose,
                durable,
                unsynced: Vec::new(),
                current,
                damaged: BTreeSet::new(),
                misdirect_seed: None,
            };
            disk.databases.insert(dir.to_path_buf(), table);
        }
        let incarnation = disk.incarnation;
        drop(disk);
        Ok(Arc::new(SimDatabase { sim: self.clone(), dir: dir.to_path_buf(), incarnation, purpose }))
    }

    fn verify(&self, dir: &Path, _purpose: RaftDatabaseKind, visit: &mut ScanVisitor<'_>) -> Result<(), Error> {
        let disk = self.lock_mounted()?;
        let rows = match disk.databases.get(dir) {
            Some(table) if table.damaged.is_empty() => Some(table.current.clone()),
            Some(_) => None,
            None => disk.files.get(&dir.join(ROWS_FILE)).map(|bytes| decode(bytes)),
        };
        drop(disk);

        for (key, value) in rows.ok_or_else(|| unreadable(dir))? {
            if !visit(&key, &value)? {
                break;
            }
        }
        Ok(())
    }

    fn in_place_file(&self, path: &Path) -> Result<Box<dyn InPlaceFile>, Error> {
        let incarnation = self.lock_mounted()?.incarnation;
        Ok(Box::new(SimFile { sim: self.clone(), path: path.to_path_buf(), incarnation }))
    }

    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.lock_mounted()?.files.get(path).cloned())
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), Error> {
        let mut disk = self.lock_mounted()?;
        disk.check_power(DiskOperation::Replace)?;
        disk.files.insert(path.to_path_buf(), bytes.to_vec());
        Ok(())
    }

    fn files(&self, dir: &Path) -> Result<Vec<(String, u64)>, Error> {
        let disk = self.lock_mounted()?;
        let inside = disk.files.iter().filter(|(path, _)| path.parent() == Some(dir));
        Ok(inside
            .filter_map(|(path, bytes)| Some((path.file_name()?.to_string_lossy().into_owned(), bytes.len() as u64)))
            .collect())
    }

    fn directories(&self, dir: &Path) -> Result<Vec<String>, Error> {
        let disk = self.lock_mounted()?;
        let mut names: Vec<String> = disk
            .files
            .keys()
            .chain(disk.databases.keys())
            .filter_map(|path| path.strip_prefix(dir).ok())
            .filter(|rest| rest.components().count() > 1 || disk.databases.contains_key(&dir.join(rest)))
            .filter_map(|rest| rest.components().next().map(|name| name.as_os_str().to_string_lossy().into_owned()))
            .collect();
        names.sort();
        names.dedup();
        Ok(names)
    }

    fn read_at(&self, path: &Path, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        let disk = self.lock_mounted()?;
        let bytes = disk.files.get(path).ok_or_else(|| Error::Storage(format!("no file {}", path.display())))?;
        let from = (offset as usize).min(bytes.len());
        Ok(bytes[from..(from + len).min(bytes.len())].to_vec())
    }

    fn append(&self, path: &Path, bytes: &[u8]) -> Result<(), Error> {
        let mut disk = self.lock_mounted()?;
        disk.check_power(DiskOperation::Append)?;
        disk.files.entry(path.to_path_buf()).or_default().extend(bytes);
        disk.unsynced.insert(path.to_path_buf());
        Ok(())
    }

    fn sync_directory(&self, dir: &Path) -> Result<(), Error> {
        self.lock_mounted()?.unsynced.retain(|path| path.parent() != Some(dir));
        Ok(())
    }

    fn link_directory(&self, from: &Path, to: &Path) -> Result<(), Error> {
        let mut disk = self.lock_mounted()?;
        let copies: Vec<(PathBuf, Vec<u8>)> = disk
            .files
            .iter()
            .filter(|(path, _)| path.parent() == Some(from))
            .filter_map(|(path, bytes)| Some((to.join(path.file_name()?), bytes.clone())))
            .collect();
        disk.files.extend(copies);
        if let Some(mut copy) = disk.databases.get(from).cloned() {
            copy.sync();
            disk.databases.insert(to.to_path_buf(), copy);
        }
        Ok(())
    }

    fn link_files(&self, from: &Path, to: &Path) -> Result<(), Error> {
        self.link_directory(from, to)
    }

    fn repair_log(&self, dir: &Path) -> Result<(), Error> {
        if let Some(table) = self.lock_mounted()?.databases.get_mut(dir) {
            for key in std::mem::take(&mut table.damaged) {
                table.durable.remove(&key);
                table.current.remove(&key);
            }
        }
        Ok(())
    }

    fn destroy_database(&self, dir: &Path) -> Result<(), Error> {
        self.lock_mounted()?.damaged = None;
        self.remove_directory(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error> {
        let mut disk = self.lock_mounted()?;
        move_paths(&mut disk.files, from, to);
        move_paths(&mut disk.databases, from, to);
        move_paths(&mut disk.cells, from, to);
        Ok(())
    }

    fn remove_directory(&self, dir: &Path) -> Result<(), Error> {
        let mut disk = self.lock_mounted()?;
        disk.files.retain(|path, _| !path.starts_with(dir));
        disk.databases.retain(|path, _| !path.starts_with(dir));
        disk.cells.retain(|path, _| !path.starts_with(dir));
        disk.unsynced.retain(|path| !path.starts_with(dir));
        Ok(())
    }

    fn disk_usage(&self, dirs: &[PathBuf]) -> Result<Vec<u64>, Error> {
        let disk = self.lock_mounted()?;
        let below = |dir: &PathBuf| {
            let files = disk.files.iter().filter(|(path, _)| path.starts_with(dir)).map(|(_, bytes)| bytes.len());
            let rows = disk.databases.iter().filter(|(path, _)| path.starts_with(dir));
            let rows = rows.flat_map(|(_, table)| table.current.iter()).map(|(key, value)| key.len() + value.len());
            files.chain(rows).sum::<usize>() as u64
        };
        Ok(dirs.iter().map(below).collect())
    }

    fn free_space(&self, _dir: &Path) -> Result<u64, Error> {
        Ok(self.lock_mounted()?.free.unwrap_or(u64::MAX))
    }

    fn reserve(&self, _path: &Path, _bytes: u64) -> Result<(), Error> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(number: u8) -> Vec<DatabaseWriteOp> {
        vec![DatabaseWriteOp::Put(vec![number], vec![number])]
    }

    fn keys(db: &dyn KeyValueDatabase) -> Vec<u8> {
        let mut keys = Vec::new();
        db.scan(&[], &[255], &mut |key, _| {
            keys.extend(key);
            Ok(true)
        })
        .expect("a scan");
        keys
    }

    #[test]
    fn power_fails_at_the_scheduled_operation() {
        let sim = SimulatedDisk::non_blocking();
        let dir = Path::new("/d");
        let open = |sim: &SimulatedDisk| sim.mount().database(dir, RaftDatabaseKind::Log).expect("a database");
        let db = open(&sim);
        let mounted = sim.mount();
        sim.schedule_power_cut(DiskOperation::Write(RaftDatabaseKind::Log), 1, 1);
        let hits = sim.power_cuts();
        sim.replace(Path::new("/f"), b"not aimed at").expect("replaced");
        for number in [1, 2] {
            db.write(row(number), WriteDurability::Synced).expect("written");
        }
        assert!(db.write(row(3), WriteDurability::Synced).is_err() && *hits.borrow() == 1);
        assert!(db.get(&[1]).is_err() && !mounted.is_mounted() && sim.mount().is_mounted(), "the power is off");
        assert!(!sim.cancel_power_cut(), "it has hit");
        sim.crash();
        assert_eq!(keys(open(&sim).as_ref()), [1, 2]);
        sim.schedule_power_cut(DiskOperation::OverwriteInPlace, 0, 0);
        assert!(sim.cancel_power_cut());
        open(&sim).write(row(4), WriteDurability::Synced).expect("written");
    }

    #[test]
    fn a_crash_tears_unsynced_files() {
        let sim = SimulatedDisk::non_blocking();
        let mut cell = sim.in_place_file(Path::new("/c")).expect("a cell");
        cell.store(b"old bytes", WriteDurability::Synced).expect("stored");
        cell.store(b"NEW", WriteDurability::Buffered).expect("stored");
        sim.append(Path::new("/s/f"), &[7; 3 * PAGE_BYTES]).expect("written");
        sim.crash_keeping(|most| most.min(2 * PAGE_BYTES + 1).saturating_sub(1));
        let torn = sim.in_place_file(Path::new("/c")).expect("a cell").load().expect("loaded");
        assert_eq!(torn.as_deref(), Some(b"NEd bytes".as_slice()));
        let file = sim.read(Path::new("/s/f")).expect("read").expect("a file");
        assert!(file.len() == 2 * PAGE_BYTES && file.contains(&0) && file.contains(&7), "{} bytes", file.len());
    }

    #[test]
    fn a_misdirected_write_shows_only_after_a_crash() {
        let sim = SimulatedDisk::non_blocking();
        let db = sim.database(Path::new("/d"), RaftDatabaseKind::State).expect("a database");
        db.write([row(1), row(2)].concat(), WriteDurability::Synced).expect("written");
        sim.misdirect(RaftDatabaseKind::State, 1 << 32);
        db.write(row(3), WriteDurability::Synced).expect("written");
        assert_eq!(db.get(&[3]).expect("read"), Some(vec![3]));
        sim.crash();
        let db = sim.database(Path::new("/d"), RaftDatabaseKind::State).expect("a database");
        assert_eq!((db.get(&[2]).expect("read"), db.get(&[3]).expect("read")), (Some(vec![3]), None));
    }
}
