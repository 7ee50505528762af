//! The encoding of what the members have acknowledged, on the wire and in the file `log.acknowledged`.
//!
//! A report is appended to an encoded Raft message. Protobuf reads the two as one message, and each decoder skips the
//! other's fields.

use std::path::Path;

use bytes::Bytes;
use prost::Message as _;

use crate::Error;
use crate::raft::wire::{self, WireLogId};
use crate::storage::{InPlaceFile, StorageBackend, WriteDurability};

/// The name of the stored report in the data directory.
pub const FILE_NAME: &str = "log.acknowledged";

/// What one member knows about the disks of all members. No Raft message may use these field numbers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Report {
    #[prost(message, repeated, tag = "140")]
    pub acknowledged: Vec<Acknowledged>,
    /// The member that made the report.
    #[prost(uint64, tag = "141")]
    pub author: u64,
    /// Whether the author was rolled back and has not caught up yet.
    #[prost(bool, tag = "142")]
    pub rolled_back: bool,
    /// Whether the author must discard its uncommitted entries.
    #[prost(bool, tag = "143")]
    pub resumed: bool,
    /// The author's membership as snapshot metadata. Set only in the response to a rolled-back member.
    #[prost(bytes = "bytes", optional, tag = "144")]
    pub membership: Option<Bytes>,
    /// Whether the author has lost its log to damage. It then counts as rolled back too.
    #[prost(bool, tag = "145")]
    pub damaged: bool,
    /// Whether the author has all that it acknowledged, but on a damaged or full disk. Set only in a vote response.
    #[prost(bool, tag = "146")]
    pub impaired: bool,
}

/// The latest term and the last committed entry that a member is known to have synced.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Acknowledged {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(message, optional, tag = "3")]
    pub entry: Option<WireLogId>,
}

impl Report {
    /// Returns the encoded Raft message `body` with this report.
    pub fn append_to(&self, body: &[u8]) -> Bytes {
        [body, self.encode_to_vec().as_slice()].concat().into()
    }
}

/// The file that keeps a member's report across restarts: `length(4)` and a framed [`Report`]. It fits into one disk
/// sector, so it is overwritten in place. All methods block.
pub struct ReportFile {
    file: Box<dyn InPlaceFile>,
    /// The content that this handle has synced. What `load` returns may still be only in the page cache.
    synced: Option<Report>,
}

impl ReportFile {
    /// Opens or creates the file.
    pub fn open(storage: &dyn StorageBackend, data_dir: &Path) -> Result<Self, Error> {
        storage.in_place_file(&data_dir.join(FILE_NAME)).map(|file| Self { file, synced: None })
    }

    /// Returns the stored report, or `None` if the file is empty or damaged.
    pub fn load(&self) -> Result<Option<Report>, Error> {
        let Some(bytes) = self.file.load()? else { return Ok(None) };
        let report = decode(&bytes);
        if report.is_none() {
            tracing::warn!("log.acknowledged is damaged; the other masters will send its content again");
        }
        Ok(report)
    }

    /// Writes and syncs `report`, unless it is on disk already.
    pub fn store(&mut self, report: &Report) -> Result<(), Error> {
        if self.synced.as_ref() == Some(report) {
            return Ok(());
        }
        let framed = wire::encode_framed(report);
        let mut bytes = (framed.len() as u32).to_le_bytes().to_vec();
        bytes.extend_from_slice(&framed);

        // After a failure, the content is unknown.
        self.synced = None;
        self.file.store(&bytes, WriteDurability::Synced)?;
        self.synced = Some(report.clone());
        Ok(())
    }
}

fn decode(bytes: &[u8]) -> Option<Report> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let framed = rest.get(..u32::from_le_bytes(*length) as usize)?;
    wire::decode_framed(&Bytes::copy_from_slice(framed)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;
    use crate::storage::RaftDatabaseKind;
    use crate::storage::sim::SimulatedDisk;

    #[test]
    fn a_report_is_written_again_only_after_a_change_or_a_failure() {
        let disk = SimulatedDisk::new();
        let mut file = ReportFile::open(&disk, Path::new("/data")).expect("opens");
        let report = Report { author: 1, ..Report::default() };
        file.store(&report).expect("the disk works");

        disk.fail_syncs(RaftDatabaseKind::Log);
        file.store(&report).expect("needs no write");
        assert!(file.store(&Report { author: 1, rolled_back: true, ..Report::default() }).is_err());
        assert!(file.store(&report).is_err());
    }

    #[test]
    fn a_report_and_its_message_do_not_affect_each_other() {
        let message = wire::encode_append_response(&Ok(Some(log_id(2, 5))));
        let acknowledged = vec![Acknowledged { member: 3, term: 2, entry: Some(log_id(2, 4).into()) }];
        let report = Report { acknowledged, author: 1, rolled_back: true, ..Report::default() };
        let both = report.append_to(&message);

        assert_eq!(report.encode_to_vec(), [226, 8, 10, 8, 3, 16, 2, 26, 4, 8, 2, 16, 4, 232, 8, 1, 240, 8, 1]);
        assert_eq!(Report::decode(both.clone()).expect("a report"), report);
        assert_eq!(Report::decode(message).expect("a message without a report"), Report::default());
        assert_eq!(wire::decode_append_response(both).expect("a response").ok(), Some(Some(log_id(2, 5))));
    }
}
