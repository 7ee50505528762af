//! Scans RocksDB's write-ahead log for a damaged record, and finds out whether valid records follow it.
//!
//! The format is small and stable: blocks of 32 KiB, each a sequence of records `crc32c(4) length(2) type(1) payload`.
//! Trailing bytes of a block that are too few for a header are zeros. After a damaged record the rest of its block
//! cannot be parsed, so the search continues at the next block. A `MANIFEST` file has the same format.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::verify;
use crate::Error;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// Position of the type in a record's header.
const TYPE_OFFSET: usize = 6;
/// The record types of recycled log files (`db/log_format.h`). hactl does not recycle files.
const RECYCLABLE_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];
/// A record type that RocksDB neither knows nor ignores.
const INVALID_TYPE: u8 = 127;

/// The location of a damaged record in RocksDB's write-ahead log.
pub struct WalCorruption {
    /// The log file that contains the record.
    pub file: PathBuf,
    /// Offset of the record in the file, in bytes.
    pub offset: u64,
    /// Whether valid records follow, which means corruption rather than a torn last write.
    pub followed_by_valid: bool,
}

/// Returns the first damaged record of the write-ahead logs in `dir`, oldest file first, or `None` if all are intact.
pub fn first_damage(dir: &Path) -> Result<Option<WalCorruption>, Error> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)?
        .filter_map(|entry| entry.ok().map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    files.sort();
    let mut found: Option<WalCorruption> = None;
    for file in files {
        let bytes = fs::read(&file)?;
        match &mut found {
            Some(damage) => damage.followed_by_valid |= first_valid_block(&bytes, 0),
            None => {
                found = damage_in(&bytes).map(|offset| WalCorruption {
                    file: file.clone(),
                    offset: offset as u64,
                    followed_by_valid: first_valid_block(&bytes, offset / BLOCK_BYTES * BLOCK_BYTES + BLOCK_BYTES)
                        || valid_after_in_block(&bytes, offset),
                });
            }
        }
    }
    Ok(found)
}

/// Gives an invalid type to each damaged record in `dir` that has a recyclable one. Intact records are not changed.
///
/// RocksDB 11.8 reads such a record again and again (`Reader::ReadPhysicalRecord`), so the database would never open.
/// With the invalid type, it handles the record like any other damaged one.
///
/// # Errors
/// When a log or manifest file cannot be read or written.
pub fn invalidate_recyclable_records(dir: &Path) -> Result<(), Error> {
    for (path, offset) in recyclable_records(dir).map_err(|error| verify::io_error(dir, &error))? {
        // Every start repeats this, so it needs no sync.
        fs::OpenOptions::new().write(true).open(&path)?.write_all_at(&[INVALID_TYPE], offset)?;
    }
    Ok(())
}

/// Returns the file and the offset of the type of each record that [`invalidate_recyclable_records`] would change.
///
/// # Errors
/// When a log or manifest file cannot be read.
pub fn recyclable_records(dir: &Path) -> std::io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.ends_with(".log") && !name.starts_with("MANIFEST-") {
            continue;
        }
        for (index, block) in fs::read(&path)?.chunks(BLOCK_BYTES).enumerate() {
            let Some(record) = damage_in(block) else { continue };
            if block.get(record + TYPE_OFFSET).is_some_and(|kind| RECYCLABLE_TYPES.contains(kind)) {
                let offset = index * BLOCK_BYTES + record + TYPE_OFFSET;
                found.push((path.clone(), offset as u64));
            }
        }
    }
    Ok(found)
}

enum WalScanStep {
    Record(usize),
    /// Zeros: preallocated, or the end of a block.
    Blank,
    Bad,
}

fn step(bytes: &[u8], at: usize) -> WalScanStep {
    let block_end = (at / BLOCK_BYTES * BLOCK_BYTES + BLOCK_BYTES).min(bytes.len());
    let left = &bytes[at..block_end];
    if left.len() < HEADER_BYTES {
        return if left.iter().all(|byte| *byte == 0) { WalScanStep::Blank } else { WalScanStep::Bad };
    }
    if left[..HEADER_BYTES].iter().all(|byte| *byte == 0) {
        return WalScanStep::Blank;
    }
    let length = HEADER_BYTES + usize::from(u16::from_le_bytes([left[4], left[5]]));
    let Some(covered) = left.get(TYPE_OFFSET..length) else { return WalScanStep::Bad };
    let stored = u32::from_le_bytes([left[0], left[1], left[2], left[3]]);
    if unmask(stored) == crc_fast::crc32_iscsi(covered) { WalScanStep::Record(at + length) } else { WalScanStep::Bad }
}

fn damage_in(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while at < bytes.len() {
        match step(bytes, at) {
            WalScanStep::Record(next) => at = next,
            WalScanStep::Blank => at = at / BLOCK_BYTES * BLOCK_BYTES + BLOCK_BYTES,
            WalScanStep::Bad => return Some(at),
        }
    }
    None
}

fn first_valid_block(bytes: &[u8], from: usize) -> bool {
    (from..bytes.len()).step_by(BLOCK_BYTES).any(|at| matches!(step(bytes, at), WalScanStep::Record(_)))
}

/// Searches the rest of a block for a valid record at every offset, because the damaged record's header may be
/// unusable.
fn valid_after_in_block(bytes: &[u8], bad: usize) -> bool {
    let block_end = (bad / BLOCK_BYTES * BLOCK_BYTES + BLOCK_BYTES).min(bytes.len());
    (bad + 1..block_end.saturating_sub(HEADER_BYTES)).any(|at| {
        // A zero-length record of zeros would be found in any blank space.
        bytes[at + 4..at + 6] != [0, 0]
            && (1..=4).contains(&bytes[at + TYPE_OFFSET])
            && matches!(step(bytes, at), WalScanStep::Record(_))
    })
}

/// RocksDB stores checksums rotated and offset, so that a checksum of checksums stays useful.
fn unmask(masked: u32) -> u32 {
    masked.wrapping_sub(0xa282_ead8).rotate_right(17)
}
