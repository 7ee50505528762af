//! The file `log.synced`, which records how many log entries are known to be synced.
//!
//! It is written after each sync but not synced itself, so it costs one small write, and a power failure only leaves an
//! older value. It is lowered durably before the log is truncated.
//!
//! **Invariant:** the recorded value never exceeds what the log has synced.

use std::path::Path;

use crate::Error;
use crate::storage::{InPlaceFile, StorageBackend, WriteDurability};

const LEN: usize = 12;

/// The number of Raft log entries known to be synced, stored outside the log to detect lost writes.
pub struct Watermark {
    cell: Box<dyn InPlaceFile>,
    next: u64,
}

impl Watermark {
    /// Opens or creates the watermark file of a data directory.
    pub fn open(storage: &dyn StorageBackend, data_dir: &Path) -> Result<Self, Error> {
        let cell = storage.in_place_file(&data_dir.join("log.synced"))?;
        // A file torn by a power failure counts as zero, which is as safe as an old value.
        let next = cell.load()?.and_then(|bytes| decode(&bytes)).unwrap_or(0);
        Ok(Self { cell, next })
    }

    /// Returns the index below which all entries are known to be synced.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Records that all entries below index `next` are synced.
    pub fn set(&mut self, next: u64, durability: WriteDurability) -> Result<(), Error> {
        self.cell.store(&encode(next), durability)?;
        self.next = next;
        Ok(())
    }
}

fn encode(next: u64) -> [u8; LEN] {
    let mut out = [0; LEN];
    out[..8].copy_from_slice(&next.to_le_bytes());
    let crc = crc32fast::hash(&out[..8]);
    out[8..].copy_from_slice(&crc.to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let (next, crc) = bytes.get(..LEN)?.split_at(8);
    let crc = u32::from_le_bytes(crc.try_into().ok()?);
    (crc32fast::hash(next) == crc).then_some(())?;
    Some(u64::from_le_bytes(next.try_into().ok()?))
}
