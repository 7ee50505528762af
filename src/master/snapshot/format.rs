//! The container format of a snapshot file, which can be read and verified without a key.
//!
//! ```text
//!   "HACTLSNP"  format (4)  length (4)  crc32 (4)  header         cluster, revision and public key
//!   length (4)  crc32 (4)  bytes                                  … any number of chunks: together one age file
//!   0 (4)       crc32 (4)  chunks (8)  bytes (8)  sha256 (32)     trailer: totals and hash of all earlier bytes
//! ```
//!
//! Numbers are little-endian. The header is a protobuf message with an append-only schema; any other change needs a new
//! [`DATA_FORMAT`]. Files are written and read in a single pass, so they may be larger than memory.
//!
//! [`super::content`] describes the encrypted content.

use std::io::{self, Read, Write};

use prost::Message;
use ring::digest;
use state::DATA_FORMAT;

/// The first eight bytes of every snapshot file.
pub const MAGIC: &[u8; 8] = b"HACTLSNP";
/// Size of the chunks that are written to a snapshot file, in bytes. A reader accepts up to four times as much.
const CHUNK_BYTES: usize = 256 << 10;
const MAX_CHUNK_BYTES: usize = 4 * CHUNK_BYTES;
const MAX_HEADER_BYTES: usize = 64 << 10;
const TRAILER_BYTES: usize = 8 + 8 + 32;

/// The unencrypted header of a snapshot file. Its schema is append-only.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotFileHeader {
    /// Unique ID of the cluster from which the snapshot was taken.
    #[prost(string, tag = "1")]
    pub cluster_id: String,
    /// The cluster epoch at the time of the snapshot.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The store revision that the snapshot contains.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// Time at which the snapshot was taken, in Unix seconds.
    #[prost(int64, tag = "4")]
    pub created: i64,
    /// The public recovery key to which the snapshot is encrypted.
    #[prost(string, tag = "5")]
    pub recipient: String,
    /// The hactl version that wrote the snapshot.
    #[prost(string, tag = "6")]
    pub version: String,
    /// The hash of the snapshot's state, in lower-case hexadecimal.
    #[prost(string, tag = "7")]
    pub state_hash: String,
    /// Number of objects in the snapshot.
    #[prost(uint64, tag = "8")]
    pub objects: u64,
}

impl SnapshotFileHeader {
    /// Returns the SHA-256 hash of the header, which the encrypted manifest repeats in order to bind the two.
    pub fn digest(&self) -> Vec<u8> {
        digest::digest(&digest::SHA256, &self.encode_to_vec()).as_ref().to_vec()
    }
}

/// The number of chunks and bytes in a snapshot file, as recorded in its trailer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotChunkTotals {
    /// Number of chunks in the snapshot file.
    pub chunks: u64,
    /// Total payload size of all chunks, in bytes.
    pub bytes: u64,
}

fn corrupt(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

fn read_u32_le(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u32::from(*byte))
}

fn read_u64_le(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Writes a snapshot file, splitting its content into checksummed chunks.
pub struct SnapshotFileWriter<W: Write> {
    out: W,
    chunk: Vec<u8>,
    totals: SnapshotChunkTotals,
    file_hash: digest::Context,
}

impl<W: Write> SnapshotFileWriter<W> {
    /// Starts a snapshot file by writing its header.
    ///
    /// # Errors
    /// Returns the I/O errors of `out`.
    pub fn begin(out: W, header: &SnapshotFileHeader) -> io::Result<Self> {
        let mut this = Self {
            out,
            chunk: Vec::with_capacity(CHUNK_BYTES),
            totals: SnapshotChunkTotals::default(),
            file_hash: digest::Context::new(&digest::SHA256),
        };

        let header = header.encode_to_vec();
        let length = u32::try_from(header.len()).map_err(io::Error::other)?;
        this.emit(MAGIC)?;
        this.emit(&DATA_FORMAT.to_le_bytes())?;
        this.emit(&length.to_le_bytes())?;
        this.emit(&crc32fast::hash(&header).to_le_bytes())?;
        this.emit(&header)?;
        Ok(this)
    }

    fn emit(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file_hash.update(bytes);
        self.out.write_all(bytes)
    }

    fn end_chunk(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }

        let chunk = std::mem::take(&mut self.chunk);
        self.emit(&(chunk.len() as u32).to_le_bytes())?;
        self.emit(&crc32fast::hash(&chunk).to_le_bytes())?;
        self.emit(&chunk)?;
        self.totals.chunks += 1;
        self.totals.bytes += chunk.len() as u64;

        // Reuse the allocation for the next chunk.
        self.chunk = chunk;
        self.chunk.clear();
        Ok(())
    }

    /// Writes the last chunk and the trailer, without which the file is invalid.
    ///
    /// # Errors
    /// Returns the I/O errors of `out`.
    pub fn finish(mut self) -> io::Result<W> {
        self.end_chunk()?;
        let mut trailer = Vec::with_capacity(TRAILER_BYTES);
        trailer.extend(self.totals.chunks.to_le_bytes());
        trailer.extend(self.totals.bytes.to_le_bytes());
        trailer.extend(self.file_hash.clone().finish().as_ref());

        // A chunk length of zero marks the trailer.
        self.out.write_all(&0u32.to_le_bytes())?;
        self.out.write_all(&crc32fast::hash(&trailer).to_le_bytes())?;
        self.out.write_all(&trailer)?;
        self.out.flush()?;
        Ok(self.out)
    }
}

impl<W: Write> Write for SnapshotFileWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if self.chunk.len() == CHUNK_BYTES {
            self.end_chunk()?;
        }
        Ok(taken)
    }

    /// Does nothing, because a chunk is written only when it is full.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the content of a snapshot file. It verifies each chunk before returning its data, and the whole file at the
/// end.
pub struct SnapshotFileReader<R: Read> {
    input: R,
    header: SnapshotFileHeader,
    header_digest: digest::Digest,
    chunk: Vec<u8>,
    /// The offset in `chunk` of the next byte to return.
    position: usize,
    totals: SnapshotChunkTotals,
    file_hash: digest::Context,
    ended: bool,
}

impl<R: Read> SnapshotFileReader<R> {
    /// Reads and verifies the header of a snapshot file.
    ///
    /// # Errors
    /// Fails if the input is not a snapshot, has another format or has a corrupt header.
    pub fn begin(mut input: R) -> io::Result<Self> {
        let mut file_hash = digest::Context::new(&digest::SHA256);
        let prefix: [u8; 20] = read_array(&mut input, "the header")?;
        if prefix[..8] != MAGIC[..] {
            return Err(corrupt("this is not a hactl snapshot"));
        }
        let format = read_u32_le(&prefix[8..12]);
        if format != DATA_FORMAT {
            return Err(corrupt(format!(
                "the snapshot has format {format}, but this hactl reads only format {DATA_FORMAT}. Restore it with the \
                 hactl that saved it; see docs/guides/upgrades.md#oldest-supported-build"
            )));
        }

        let length = read_u32_le(&prefix[12..16]) as usize;
        if length > MAX_HEADER_BYTES {
            return Err(corrupt("the header is damaged"));
        }
        let mut header = vec![0; length];
        fill(&mut input, &mut header, "the header")?;
        if crc32fast::hash(&header) != read_u32_le(&prefix[16..20]) {
            return Err(corrupt("the header is damaged"));
        }
        file_hash.update(&prefix);
        file_hash.update(&header);

        let header_digest = digest::digest(&digest::SHA256, &header);
        let header = SnapshotFileHeader::decode(header.as_slice()).map_err(|_| corrupt("the header is damaged"))?;
        // These are printed before the file is authenticated.
        let texts = [&header.cluster_id, &header.recipient, &header.version, &header.state_hash];
        if texts.iter().any(|text| text.contains(char::is_control)) {
            return Err(corrupt("the header contains control characters"));
        }

        Ok(Self {
            input,
            header,
            header_digest,
            chunk: Vec::new(),
            position: 0,
            totals: SnapshotChunkTotals::default(),
            file_hash,
            ended: false,
        })
    }

    /// Returns the snapshot file's header.
    pub fn header(&self) -> &SnapshotFileHeader {
        &self.header
    }

    /// Returns the SHA-256 hash of the header as it is in the file, including fields that this version does not know.
    pub fn header_digest(&self) -> digest::Digest {
        self.header_digest
    }

    /// Reads and verifies the rest of the file, and returns its header and totals.
    ///
    /// # Errors
    /// Fails if the file is corrupt, truncated or has trailing data.
    pub fn check_rest(mut self) -> io::Result<(SnapshotFileHeader, SnapshotChunkTotals)> {
        while self.next_chunk()? {}
        Ok((self.header, self.totals))
    }

    /// Reads and verifies the next chunk. Returns `false` at the end of the file.
    fn next_chunk(&mut self) -> io::Result<bool> {
        if self.ended {
            return Ok(false);
        }

        let what = format!("chunk {}", self.totals.chunks + 1);
        let prefix: [u8; 8] = read_array(&mut self.input, &what)?;
        let length = read_u32_le(&prefix[..4]) as usize;
        let crc = read_u32_le(&prefix[4..]);
        if length == 0 {
            return self.read_trailer(crc).map(|()| false);
        }
        if length > MAX_CHUNK_BYTES {
            return Err(corrupt(format!("{what} is damaged")));
        }

        self.chunk.resize(length, 0);
        fill(&mut self.input, &mut self.chunk, &what)?;
        if crc32fast::hash(&self.chunk) != crc {
            return Err(corrupt(format!("{what} is damaged: its checksum does not match")));
        }

        self.file_hash.update(&prefix);
        self.file_hash.update(&self.chunk);
        self.position = 0;
        self.totals.chunks += 1;
        self.totals.bytes += length as u64;
        Ok(true)
    }

    fn read_trailer(&mut self, crc: u32) -> io::Result<()> {
        let trailer: [u8; TRAILER_BYTES] = read_array(&mut self.input, "the end")?;
        let file_hash = self.file_hash.clone().finish();
        let totals = SnapshotChunkTotals { chunks: read_u64_le(&trailer[..8]), bytes: read_u64_le(&trailer[8..16]) };
        if crc32fast::hash(&trailer) != crc || totals != self.totals || trailer[16..] != *file_hash.as_ref() {
            return Err(corrupt("the sums at the end do not match: chunks are missing, doubled or changed"));
        }
        if self.input.read(&mut [0])? != 0 {
            return Err(corrupt("the file has trailing data"));
        }

        self.ended = true;
        self.chunk.clear();
        self.position = 0;
        Ok(())
    }
}

impl<R: Read> Read for SnapshotFileReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.position == self.chunk.len() && !self.next_chunk()? {
            return Ok(0);
        }
        let taken = out.len().min(self.chunk.len() - self.position);
        out[..taken].copy_from_slice(&self.chunk[self.position..self.position + taken]);
        self.position += taken;
        Ok(taken)
    }
}

fn read_array<const N: usize>(input: &mut impl Read, what: &str) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(input, &mut bytes, what)?;
    Ok(bytes)
}

fn fill(input: &mut impl Read, bytes: &mut [u8], what: &str) -> io::Result<()> {
    input.read_exact(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => corrupt(format!("the file ends early, in {what}")),
        _ => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SnapshotFileHeader {
        SnapshotFileHeader {
            cluster_id: "c-1".into(),
            epoch: 2,
            revision: 300,
            created: 1_700_000_000,
            recipient: "age1x".into(),
            version: "0.1.0".into(),
            state_hash: "0f".into(),
            objects: 7,
        }
    }

    fn file(content: &[u8]) -> Vec<u8> {
        let mut writer = SnapshotFileWriter::begin(Vec::new(), &header()).expect("begin");
        writer.write_all(content).expect("write");
        writer.finish().expect("finish")
    }

    fn read(file: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        SnapshotFileReader::begin(file)?.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    fn content_round_trips_at_chunk_boundaries() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 5] {
            let content: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let file = file(&content);
            assert_eq!(read(&file).expect("whole"), content);
            let (found, sums) = SnapshotFileReader::begin(file.as_slice()).expect("begin").check_rest().expect("check");
            assert_eq!((found, sums.bytes), (header(), length as u64));
        }
    }

    #[test]
    fn every_changed_missing_or_extra_byte_is_detected() {
        let whole = file(b"some content");
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 0x20;
            assert!(read(&changed).is_err(), "byte {at}");
            assert!(read(&whole[..at]).is_err(), "cut at {at}");
        }
        assert!(read(&[whole.as_slice(), b"x"].concat()).is_err());
    }

    #[test]
    fn swapped_or_missing_chunks_are_detected() {
        let content: Vec<u8> = (0..2 * CHUNK_BYTES).map(|at| (at / CHUNK_BYTES) as u8).collect();
        let whole = file(&content);
        let begin = whole.len() - (8 + TRAILER_BYTES) - 2 * (8 + CHUNK_BYTES);
        let (head, rest) = whole.split_at(begin);
        let (one, rest) = rest.split_at(8 + CHUNK_BYTES);
        let (two, end) = rest.split_at(8 + CHUNK_BYTES);
        assert!(read(&[head, two, one, end].concat()).is_err());
        assert!(read(&[head, one, end].concat()).is_err());
    }

    #[test]
    fn the_bytes_of_a_file_never_change() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/snapshot/file.bin");
        let current = file(b"chunk");
        if std::env::var_os("HACTL_UPDATE").is_some() {
            std::fs::create_dir_all(std::path::Path::new(path).parent().expect("a folder")).expect("folder");
            std::fs::write(path, &current).expect("write");
        }
        assert_eq!(std::fs::read(path).expect("golden file"), current);
    }
}
