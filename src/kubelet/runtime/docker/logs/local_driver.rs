//! Reads the files of Docker's `local` log driver.
//!
//! Docker's API cannot resume a log at an exact position, and engines before version 23 lose or repeat lines when they
//! follow a log through a rotation. The files allow both. Each is a sequence of protobuf messages with their length
//! before and after them. A reader holds no file open between calls: its whole state is a [`LogPosition`].

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use prost::Message;

/// The file that Docker appends to.
pub const CURRENT_FILE: &str = "container.log";
/// The file before it. Containers are created with `max-file=2` and without compression.
pub const ROTATED_FILE: &str = "container.log.1";
/// Maximum size of one message, as in Docker. A larger length marks a damaged file.
const MAX_MESSAGE_BYTES: u32 = 1_000_000;
/// Size of the two lengths around a message.
const FRAMING_BYTES: u64 = 8;
/// Number of attempts to open both files without a rotation in between.
const OPEN_ATTEMPTS: usize = 3;

/// One record of a container's log (Docker's `logdriver.LogEntry`): a line, or 16 KiB of one.
#[derive(Clone, PartialEq, Message)]
pub struct LogEntry {
    /// `stdout` or `stderr`.
    #[prost(string, tag = "1")]
    pub source: String,
    /// Time at which the line began, in nanoseconds since the Unix epoch.
    #[prost(int64, tag = "2")]
    pub time_nano: i64,
    /// The bytes, without a newline.
    #[prost(bytes = "vec", tag = "3")]
    pub line: Vec<u8>,
    /// Present if the line was split, or if the stream ended without a newline.
    #[prost(message, optional, tag = "5")]
    pub part: Option<PartialLogEntryMetadata>,
}

/// The place of a [`LogEntry`] within a split line.
#[derive(Clone, PartialEq, Message)]
pub struct PartialLogEntryMetadata {
    /// Whether this part ends the line.
    #[prost(bool, tag = "1")]
    pub last: bool,
    /// Number of this part, from 1.
    #[prost(int32, tag = "3")]
    pub ordinal: i32,
}

impl LogEntry {
    /// Returns whether a newline followed these bytes.
    pub fn ends_line(&self) -> bool {
        self.part.as_ref().is_none_or(|part| part.last)
    }

    /// Returns whether the container wrote these bytes to its standard error.
    pub fn is_stderr(&self) -> bool {
        self.source == "stderr"
    }

    /// Returns the time in RFC 3339, with nine fractional digits.
    pub fn timestamp(&self) -> String {
        // Every 64-bit number of nanoseconds is in range.
        format!("{:.9}", Timestamp::from_nanosecond(self.time_nano.into()).unwrap_or(Timestamp::UNIX_EPOCH))
    }
}

/// A position between two records of a log. It stays valid through rotations until its file is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LogPosition {
    /// The time and part number of the file's first record. An inode number would be reused by a later file.
    file: (i64, i32),
    offset: u64,
}

/// Consecutive records of one file.
#[derive(Debug, Default)]
pub struct LogEntryBatch {
    /// The records. There are none at the end of the log.
    pub entries: Vec<LogEntry>,
    /// The position after them. `None` is the start of the log.
    pub next: Option<LogPosition>,
    /// Docker has deleted the file of the requested position, so records before these may be lost.
    pub follows_gap: bool,
}

/// Returns the directory of a container's log files below Docker's data root.
pub fn directory(data_root: &Path, id: &str) -> PathBuf {
    data_root.join("containers").join(id).join("local-logs")
}

/// Reads about `max_bytes` of records after `from`, or from the start if that is `None`. Blocks.
///
/// # Errors
/// Fails if a file cannot be read. A missing log is empty, and the rest of a damaged file is skipped.
pub fn read(directory: &Path, from: Option<LogPosition>, max_bytes: u64) -> io::Result<LogEntryBatch> {
    let files = open_all(directory)?;
    let found = from.and_then(|from| Some((files.iter().position(|file| file.id == from.file)?, from.offset)));
    let (first, mut start) = found.unwrap_or_default();
    for mut file in files.into_iter().skip(first) {
        file.seek(start)?;
        let mut entries = Vec::new();
        let mut offset = start;
        while offset - start < max_bytes
            && let Some(entry) = file.next_entry()?
        {
            entries.push(entry);
            offset = file.offset;
        }
        if !entries.is_empty() {
            let next = Some(LogPosition { file: file.id, offset });
            return Ok(LogEntryBatch { entries, next, follows_gap: from.is_some() && found.is_none() });
        }
        start = 0;
    }
    Ok(LogEntryBatch { next: from, ..LogEntryBatch::default() })
}

/// Returns the position before the last `records` records, or `None` if the log has fewer. Blocks.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn before_last(directory: &Path, mut records: u64) -> io::Result<Option<LogPosition>> {
    for mut file in open_all(directory)?.into_iter().rev() {
        let count = file.skip_from_start(u64::MAX)?;
        if let Some(earlier) = count.checked_sub(records) {
            file.skip_from_start(earlier)?;
            return Ok(Some(LogPosition { file: file.id, offset: file.offset }));
        }
        records -= count;
    }
    Ok(None)
}

/// Opens the files that have a record, oldest first.
fn open_all(directory: &Path) -> io::Result<Vec<OpenLogFile>> {
    let current_path = directory.join(CURRENT_FILE);
    let inode = |path: &Path| if_exists(path.metadata()).map(|found| found.map(|metadata| metadata.ino()));
    for _ in 0..OPEN_ATTEMPTS {
        // The current file is missing for a moment during a rotation.
        let current = if_exists(File::open(&current_path))?;
        let rotated = if_exists(File::open(directory.join(ROTATED_FILE)))?;
        if current.as_ref().map(File::metadata).transpose()?.map(|opened| opened.ino()) == inode(&current_path)? {
            let files = [rotated, current].into_iter().flatten();
            return files.filter_map(|file| OpenLogFile::identify(file).transpose()).collect();
        }
    }
    Err(io::Error::other("the log is rotated faster than it can be opened"))
}

/// Turns the error for a missing file into `None`.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

struct OpenLogFile {
    reader: BufReader<File>,
    id: (i64, i32),
    /// The offset after the last whole message that was read.
    offset: u64,
    message: Vec<u8>,
}

impl OpenLogFile {
    /// Returns `None` if the file has no record yet.
    fn identify(file: File) -> io::Result<Option<Self>> {
        let mut file = Self { reader: BufReader::new(file), id: (0, 0), offset: 0, message: Vec::new() };
        let first = file.next_entry()?;
        Ok(first.map(|first| Self { id: (first.time_nano, first.part.map_or(0, |part| part.ordinal)), ..file }))
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.offset = self.reader.seek(SeekFrom::Start(offset))?;
        Ok(())
    }

    /// Skips at most `limit` records from the start of the file, and returns their number.
    fn skip_from_start(&mut self, limit: u64) -> io::Result<u64> {
        self.seek(0)?;
        let mut count = 0;
        while count < limit && self.next_message()? {
            count += 1;
        }
        Ok(count)
    }

    fn next_entry(&mut self) -> io::Result<Option<LogEntry>> {
        Ok(if self.next_message()? { LogEntry::decode(self.message.as_slice()).ok() } else { None })
    }

    /// Reads the next message. Returns false at the end of the file, and at an incomplete or damaged message.
    fn next_message(&mut self) -> io::Result<bool> {
        let mut read = || -> io::Result<bool> {
            let mut before = [0; 4];
            let mut after = [0; 4];
            self.reader.read_exact(&mut before)?;
            let length = u32::from_be_bytes(before);
            if !(1..=MAX_MESSAGE_BYTES).contains(&length) {
                return Ok(false);
            }
            self.message.resize(length as usize, 0);
            self.reader.read_exact(&mut self.message)?;
            self.reader.read_exact(&mut after)?;
            if before == after {
                self.offset += u64::from(length) + FRAMING_BYTES;
            }
            Ok(before == after)
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            result => result,
        }
    }
}
