//! The content of a snapshot file, encrypted as one age file: a manifest, all rows of the state and an end marker.
//!
//! Each item is a 4-byte little-endian length and a protobuf message, whose schema is append-only. The rows are those
//! of `state` without history, in key order. The manifest contains the header's hash, so that the header cannot be
//! swapped; age itself detects missing or modified data.
//!
//! Anyone who knows the public key can create an age file, so the manifest also has an HMAC of that hash. Only the
//! cluster can compute it, and nobody can copy it out of a file without the recovery key. It shows who chose the age
//! file key, under which age authenticates every later chunk and the end. Unlike a signature at the end of the file, it
//! is verified before the first row is read, and cannot be stripped.
//!
//! **Invariant:** the HMAC is as secret as the keys next to it, and never appears outside the encrypted content.

use std::io::{self, BufReader, Read, Write};

use bytes::Bytes;
use prost::Message;
use rpc::pki::CertificateAuthorities;
use state::{State, StateLoader};

use super::format::{SnapshotChunkTotals, SnapshotFileHeader, SnapshotFileReader, SnapshotFileWriter};
use super::key::{self, MasterKey, SnapshotRecoveryKey};
use crate::Error;

/// Size at which a batch of state rows is written as one item, in bytes.
const ROW_BATCH_BYTES: usize = 256 << 10;
/// Maximum size of one snapshot item, in bytes. A row holds one object, which is at most a few MiB.
const MAX_ITEM_BYTES: u32 = 64 << 20;
/// Maximum size of the age header, in bytes. With two recipients it has a few hundred, and age sets no limit.
const MAX_AGE_HEADER_BYTES: u64 = 4096;
/// The start of the last line of an age header.
const AGE_HEADER_END: &[u8] = b"\n--- ";

/// The CAs, keys and settings that a snapshot file stores in addition to the state. The schema is append-only.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotManifest {
    /// SHA-256 hash of the file's header, which binds the header to the encrypted content.
    #[prost(bytes = "vec", tag = "1")]
    pub header_sha256: Vec<u8>,
    /// PEM certificates of the CAs for peer certificates.
    #[prost(string, tag = "2")]
    pub peer_issuer_pem: String,
    /// PEM certificates of the CAs for node certificates.
    #[prost(string, tag = "3")]
    pub node_issuer_pem: String,
    /// PEM certificates of the CAs for client and API serving certificates.
    #[prost(string, tag = "4")]
    pub client_issuer_pem: String,
    /// The private keys of the CAs, in the JSON format that a joining master receives.
    #[prost(bytes = "vec", tag = "5")]
    pub master_secrets: Vec<u8>,
    /// The Secret encryption keys, in the JSON format that a joining master receives.
    #[prost(bytes = "vec", tag = "6")]
    pub data_keys: Vec<u8>,
    /// The network settings fixed by `hactl cluster init`, keyed by name.
    #[prost(btree_map = "string, string", tag = "7")]
    pub settings: std::collections::BTreeMap<String, String>,
    /// HMAC-SHA256 of `header_sha256` under the [`key::AuthenticationKey`].
    #[prost(bytes = "vec", tag = "8")]
    pub header_hmac: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotFileItem {
    #[prost(oneof = "ItemKind", tags = "1, 2, 3")]
    kind: Option<ItemKind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum ItemKind {
    #[prost(message, tag = "1")]
    Manifest(SnapshotManifest),
    #[prost(message, tag = "2")]
    Rows(SnapshotRowBatch),
    /// The end marker, with the total number of rows.
    #[prost(uint64, tag = "3")]
    End(u64),
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotRowBatch {
    #[prost(message, repeated, tag = "1")]
    rows: Vec<SnapshotRow>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotRow {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Builds the header of a snapshot file for the given state.
pub fn header(state: &State, cluster_id: &str, epoch: u64, created: i64, recipient: &str) -> SnapshotFileHeader {
    SnapshotFileHeader {
        cluster_id: cluster_id.to_owned(),
        epoch,
        revision: state.revision(),
        created,
        recipient: recipient.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state_hash: format!("{:032x}", state.hash()),
        objects: state.len() as u64,
    }
}

/// Returns the manifest of the snapshot with this header, without the settings.
pub(crate) fn manifest(
    header: &SnapshotFileHeader,
    authentication_key: &key::AuthenticationKey,
    issuers: &CertificateAuthorities,
    data_keys: Vec<u8>,
) -> SnapshotManifest {
    let bundles = issuers.bundles();
    SnapshotManifest {
        peer_issuer_pem: bundles.peer,
        node_issuer_pem: bundles.node,
        client_issuer_pem: bundles.client,
        master_secrets: serde_json::json!(issuers.keys_pem()).to_string().into_bytes(),
        data_keys,
        header_hmac: authentication_key.sign(&header.digest()),
        ..SnapshotManifest::default()
    }
}

/// Writes a complete snapshot file. Blocks.
///
/// # Errors
/// Returns the I/O errors of `out`, or [`io::ErrorKind::InvalidInput`] if the header's recipient is not a valid public
/// key.
pub fn write<W: Write>(
    state: &State,
    header: &SnapshotFileHeader,
    manifest: SnapshotManifest,
    out: W,
) -> io::Result<W> {
    let recipient =
        key::recipient(&header.recipient).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let mut state = state.clone();
    state.discard_history(0);
    let recipients = [recipient, MasterKey::derive(&manifest.master_secrets).to_public()];
    let encryptor = age::Encryptor::with_recipients(recipients.iter().map(|one| one as &dyn age::Recipient))
        .map_err(io::Error::other)?;
    let mut out = encryptor.wrap_output(SnapshotFileWriter::begin(out, header)?)?;
    let manifest = SnapshotManifest { header_sha256: header.digest(), ..manifest };
    write_item(&mut out, ItemKind::Manifest(manifest))?;
    let mut rows = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    for (key, value) in state.export_rows() {
        bytes += key.len() + value.len();
        count += 1;
        rows.push(SnapshotRow { key: key.into(), value: value.into() });
        if bytes >= ROW_BATCH_BYTES {
            write_item(&mut out, ItemKind::Rows(SnapshotRowBatch { rows: std::mem::take(&mut rows) }))?;
            bytes = 0;
        }
    }
    write_item(&mut out, ItemKind::Rows(SnapshotRowBatch { rows }))?;
    write_item(&mut out, ItemKind::End(count))?;
    out.finish()?.finish()
}

fn write_item(out: &mut impl Write, kind: ItemKind) -> io::Result<()> {
    let bytes = SnapshotFileItem { kind: Some(kind) }.encode_to_vec();
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&bytes)
}

/// Reads a snapshot file and verifies its checksums, which needs no key. Blocks.
///
/// # Errors
/// Fails if the file is truncated or corrupt, and says where.
pub fn check(input: &mut dyn Read) -> Result<(SnapshotFileHeader, SnapshotChunkTotals), Error> {
    SnapshotFileReader::begin(input)
        .and_then(SnapshotFileReader::check_rest)
        .map_err(|error| Error::Invalid(error.to_string()))
}

/// Reads only the header of a snapshot file, which is not authenticated. Blocks.
///
/// # Errors
/// Fails if the input is no snapshot of this format, or the header is corrupt.
pub fn read_header(input: &mut dyn Read) -> Result<SnapshotFileHeader, Error> {
    let reader = SnapshotFileReader::begin(input).map_err(|error| Error::Invalid(error.to_string()))?;
    Ok(reader.header().clone())
}

/// A snapshot file that has been decrypted and verified.
pub struct DecryptedSnapshot {
    /// The snapshot's unencrypted header.
    pub header: SnapshotFileHeader,
    /// The CAs, keys and settings stored in the snapshot.
    pub manifest: SnapshotManifest,
    /// The cluster state stored in the snapshot, without history.
    pub state: State,
    /// The size of the encrypted content.
    pub totals: SnapshotChunkTotals,
}

/// Decrypts a snapshot file and verifies its origin, its checksums, every row and the hash of the resulting state.
/// Reads the input once. Blocks, and needs as much memory as a master of that cluster.
///
/// # Errors
/// Fails if the file is encrypted to another key, is corrupt or is not authentic.
pub fn open(input: &mut dyn Read, key: &SnapshotRecoveryKey) -> Result<DecryptedSnapshot, Error> {
    let reader = SnapshotFileReader::begin(input).map_err(|error| Error::Invalid(error.to_string()))?;
    decrypt_with_recovery_key(reader, key, StateLoader::new())
}

fn decrypt_with_recovery_key(
    reader: SnapshotFileReader<&mut dyn Read>,
    key: &SnapshotRecoveryKey,
    loader: StateLoader,
) -> Result<DecryptedSnapshot, Error> {
    if reader.header().recipient != key.recipient() {
        return Err(Error::Invalid(format!(
            "the snapshot is encrypted to {}, this recovery key is that of {}: give the key that was current when it was saved",
            reader.header().recipient,
            key.recipient()
        )));
    }
    let opened = decrypt(reader, std::slice::from_ref(&key.0), Some(&key.authentication_key()), loader)?;
    opened.ok_or_else(|| Error::Invalid("it cannot be decrypted with this recovery key".into()))
}

/// Like [`open`], with the key of a master. Returns `None` if the file is not encrypted to it.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn open_on_master(input: &mut dyn Read, key: &MasterKey) -> Result<Option<DecryptedSnapshot>, Error> {
    let reader = SnapshotFileReader::begin(input).map_err(|error| Error::Invalid(error.to_string()))?;
    decrypt(reader, &key.0, None, StateLoader::new())
}

/// Opens a snapshot of the running cluster `cluster_id`, with the recovery key if that is its own. It needs memory only
/// for the objects that `current` lacks. Blocks.
///
/// # Errors
/// Fails if the file is of another cluster, is corrupt, or is encrypted to neither key.
pub(crate) fn open_beside(
    input: &mut dyn Read,
    (cluster_id, current): (&str, &State),
    master_key: &MasterKey,
    recovery_key: Option<&SnapshotRecoveryKey>,
) -> Result<DecryptedSnapshot, Error> {
    let reader = SnapshotFileReader::begin(input).map_err(|error| Error::Invalid(error.to_string()))?;
    let SnapshotFileHeader { cluster_id: saved_id, recipient, .. } = reader.header().clone();
    if saved_id != cluster_id {
        return Err(Error::Invalid(format!("it is of the cluster {saved_id:?}, and this is {cluster_id}")));
    }
    let loader = StateLoader::beside(current);
    if let Some(key) = recovery_key.filter(|key| key.recipient() == recipient) {
        return decrypt_with_recovery_key(reader, key, loader);
    }
    decrypt(reader, &master_key.0, None, loader)?.ok_or_else(|| {
        Error::Invalid(format!(
            "it is from before a rotation of the issuers, or from an earlier release; give the recovery key of \
             {recipient:?} with --recovery-key-file"
        ))
    })
}

/// Returns `None` if none of the `identities` fits. One whose public key is known needs an `authentication` key.
fn decrypt(
    mut reader: SnapshotFileReader<&mut dyn Read>,
    identities: &[impl age::Identity],
    authentication: Option<&key::AuthenticationKey>,
    mut restore: StateLoader,
) -> Result<Option<DecryptedSnapshot>, Error> {
    let invalid = |what: String| Error::Invalid(what);
    let header = reader.header().clone();
    let header_digest = reader.header_digest();
    let undecryptable = |error: &dyn std::fmt::Display| invalid(format!("it cannot be decrypted: {error}"));
    let damaged = |error: io::Error| invalid(format!("its content is damaged: {error}"));
    let encrypted = limit_age_header(&mut reader).map_err(damaged)?;
    let decryptor = age::Decryptor::new(encrypted).map_err(|error| undecryptable(&error))?;
    let plain = match decryptor.decrypt(identities.iter().map(|one| one as &dyn age::Identity)) {
        Err(age::DecryptError::NoMatchingKeys) => return Ok(None),
        plain => plain.map_err(|error| undecryptable(&error))?,
    };
    let mut plain = BufReader::with_capacity(128 << 10, plain);

    let Some(ItemKind::Manifest(manifest)) = read_item(&mut plain).map_err(damaged)? else {
        return Err(invalid("its content does not begin with a manifest".into()));
    };
    if manifest.header_sha256 != header_digest.as_ref() {
        return Err(invalid("its header was exchanged: it is not the one its content was written under".into()));
    }
    if authentication.is_some_and(|key| !key.verifies(&manifest.header_sha256, &manifest.header_hmac)) {
        return Err(invalid("it is forged: the cluster of this recovery key did not save it".into()));
    }

    let mut count = 0;
    loop {
        match read_item(&mut plain).map_err(damaged)? {
            Some(ItemKind::Rows(rows)) => {
                for row in rows.rows {
                    restore.add_row(&row.key, &row.value).map_err(|error| invalid(error.to_string()))?;
                    count += 1;
                }
            }
            Some(ItemKind::End(rows)) if rows == count => break,
            Some(ItemKind::End(rows)) => return Err(invalid(format!("it holds {count} rows of {rows}"))),
            Some(ItemKind::Manifest(_)) | None => {
                return Err(invalid("this version cannot read its content".into()));
            }
        }
    }
    if plain.read(&mut [0]).map_err(damaged)? != 0 {
        return Err(invalid("its content has trailing data".into()));
    }
    drop(plain);
    let (_, totals) = reader.check_rest().map_err(damaged)?;

    // This recomputes the hash from the objects and compares it with the saved one.
    let state = restore.finish().map_err(|error| invalid(error.to_string()))?;
    if state.revision() != header.revision || format!("{:032x}", state.hash()) != header.state_hash {
        return Err(invalid("its state is not the one its header names".into()));
    }
    Ok(Some(DecryptedSnapshot { header, manifest, state, totals }))
}

/// Returns the whole input, provided that its age header ends within [`MAX_AGE_HEADER_BYTES`].
fn limit_age_header(mut input: impl Read) -> io::Result<impl Read> {
    let mut start = Vec::new();
    input.by_ref().take(MAX_AGE_HEADER_BYTES).read_to_end(&mut start)?;
    if !start.windows(AGE_HEADER_END.len()).any(|bytes| bytes == AGE_HEADER_END) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the age header is incomplete or too long"));
    }
    Ok(io::Cursor::new(start).chain(input))
}

fn read_item(plain: &mut impl Read) -> io::Result<Option<ItemKind>> {
    let mut length = [0; 4];
    plain.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > MAX_ITEM_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "an item is too long"));
    }
    let mut bytes = vec![0; length as usize];
    plain.read_exact(&mut bytes)?;
    Ok(SnapshotFileItem::decode(bytes.as_slice()).map_err(io::Error::other)?.kind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::{Command, Key, PutObjectOp, RaftEntryId, RecordHeader, StoreTransactionOp};

    const GOLDEN_KEY: &str = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

    fn fixture_state() -> State {
        let mut state = State::default();
        for index in 1..=300u64 {
            let put = PutObjectOp {
                key: Key::namespace(format!("n{}", index % 100)),
                header: RecordHeader { uid: format!("u{}", index % 100), ..RecordHeader::default() },
                body: Bytes::from(vec![b'a' + (index % 26) as u8; 4096]),
                ..PutObjectOp::default()
            };
            let proposal = Bytes::copy_from_slice(&u128::from(index).to_be_bytes());
            let command = Command { proposal, ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
            assert_eq!(state.apply(RaftEntryId { term: 1, index }, &command).outcome.rejection, None);
        }
        state
    }

    fn saved(state: &State, key: &SnapshotRecoveryKey) -> Vec<u8> {
        let header = header(state, "c-1", 1, 1_700_000_000, &key.recipient());
        saved_with(state, &header, key.authentication_key().sign(&header.digest()))
    }

    fn saved_with(state: &State, header: &SnapshotFileHeader, header_hmac: Vec<u8>) -> Vec<u8> {
        let manifest = SnapshotManifest { master_secrets: b"[]".to_vec(), header_hmac, ..SnapshotManifest::default() };
        write(state, header, manifest, Vec::new()).expect("write")
    }

    fn unpack(file: &[u8]) -> (SnapshotFileHeader, Vec<u8>) {
        let mut reader = SnapshotFileReader::begin(file).expect("begin");
        let mut content = Vec::new();
        reader.read_to_end(&mut content).expect("read");
        (reader.header().clone(), content)
    }

    /// Builds a file with valid checksums, as an attacker can.
    fn pack(header: &SnapshotFileHeader, content: &[u8]) -> Vec<u8> {
        let mut writer = SnapshotFileWriter::begin(Vec::new(), header).expect("begin");
        writer.write_all(content).expect("write");
        writer.finish().expect("finish")
    }

    fn rejection(file: &[u8], key: &SnapshotRecoveryKey) -> String {
        open(&mut &file[..], key).err().expect("rejected").to_string()
    }

    #[test]
    fn the_public_key_is_not_enough_to_forge_a_snapshot() {
        let key = SnapshotRecoveryKey::generate();
        let state = State::default();
        let header = header(&state, "c-1", 1, 1_700_000_000, &key.recipient());

        let of_other_key = SnapshotRecoveryKey::generate().authentication_key().sign(&header.digest());
        let of_other_header = key.authentication_key().sign(&SnapshotFileHeader::default().digest());
        for hmac in [of_other_key, of_other_header, vec![0], Vec::new()] {
            let error = rejection(&saved_with(&state, &header, hmac), &key);
            assert!(error.starts_with("it is forged"), "{error}");
        }
    }

    #[test]
    fn changed_content_is_rejected_despite_valid_checksums() {
        const AGE_NONCE_BYTES: usize = 16;
        const AGE_CHUNK_BYTES: usize = (64 << 10) + 16;
        let key = SnapshotRecoveryKey::generate();
        let state = fixture_state();
        let (header, real) = unpack(&saved(&state, &key));
        let (_, forged) = unpack(&saved_with(&state, &header, Vec::new()));
        let second_chunk = |content: &[u8]| {
            let last_line = content.windows(5).position(|bytes| bytes == AGE_HEADER_END).expect("a header") + 1;
            let length = content[last_line..].iter().position(|byte| *byte == b'\n').expect("a line") + 1;
            last_line + length + AGE_NONCE_BYTES + AGE_CHUNK_BYTES
        };
        let (first, rest) = real.split_at(second_chunk(&real));
        let mut flipped = real.clone();
        flipped[real.len() / 2] ^= 1;

        for content in [
            flipped,
            first.to_vec(),
            real[..real.len() - 1].to_vec(),
            [first, rest, b"x"].concat(),
            [first, &rest[AGE_CHUNK_BYTES..]].concat(),
            [first, &forged[second_chunk(&forged)..]].concat(),
        ] {
            let error = rejection(&pack(&header, &content), &key);
            assert!(error.contains("content is damaged"), "{error}");
        }
    }

    #[test]
    fn hostile_headers_are_rejected() {
        let key = SnapshotRecoveryKey::generate();
        let file = saved(&fixture_state(), &key);
        let (header, content) = unpack(&file);

        let mut extended = header.encode_to_vec();
        let chunks = &file[20 + extended.len()..];
        let unknown_field = [15 << 3, 1];
        extended.extend(unknown_field);
        let length = (extended.len() as u32).to_le_bytes();
        let crc = crc32fast::hash(&extended).to_le_bytes();
        let with_escape = SnapshotFileHeader { recipient: "\x1b[2J".into(), ..header.clone() };
        let many_recipients = format!("age-encryption.org/v1\n{}", "-> a\n\n".repeat(1000));

        for (file, reason) in [
            ([&file[..12], &length, &crc, &extended, chunks].concat(), "exchanged"),
            (pack(&with_escape, &content), "control characters"),
            (pack(&header, many_recipients.as_bytes()), "too long"),
        ] {
            let error = rejection(&file, &key);
            assert!(error.contains(reason), "{error}");
        }
    }

    /// Encryption is randomized, so this file is read and not compared. It is written again only for a new format.
    #[test]
    fn the_golden_file_stays_readable() {
        let key = SnapshotRecoveryKey::parse(GOLDEN_KEY).expect("a key");
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/snapshot/authenticated.bin");
        let read = || std::fs::read(path).expect("golden file");
        if std::env::var_os("HACTL_UPDATE").is_some() && check(&mut read().as_slice()).is_err() {
            std::fs::write(path, saved(&State::default(), &key)).expect("write");
        }
        open(&mut read().as_slice(), &key).expect("readable");
    }

    #[test]
    fn only_a_master_with_the_same_authorities_opens_it_without_the_recovery_key() {
        let file = saved(&fixture_state(), &SnapshotRecoveryKey::generate());
        for (secrets, opens) in [(&b"[]"[..], true), (b"[\"other\"]", false)] {
            let opened = open_on_master(&mut file.as_slice(), &MasterKey(vec![MasterKey::derive(secrets)]));
            assert_eq!(opened.expect("intact").is_some(), opens);
        }
    }

    #[test]
    fn a_state_round_trips_through_a_snapshot_file() {
        let state = fixture_state();
        let key = SnapshotRecoveryKey::generate();
        let file = saved(&state, &key);
        assert!(!file.windows(8).any(|part| part == b"aaaaaaaa"), "nothing of it can be read");
        let (header, sums) = check(&mut file.as_slice()).expect("checked");
        assert_eq!((header.revision, header.objects), (300, 100));
        assert!(sums.chunks > 1);
        let opened = open(&mut file.as_slice(), &key).expect("opened");
        assert_eq!(opened.manifest.master_secrets, b"[]");
        assert_eq!(opened.state.hash(), state.hash());
        assert_eq!(opened.state.compacted(), state.revision());
        assert_eq!(opened.state.outcome_of(300), state.outcome_of(300));
        let mut expected = state;
        expected.discard_history(0);
        assert_eq!(opened.state, expected);
    }

    #[test]
    fn a_wrong_key_or_a_swapped_header_is_rejected() {
        let state = fixture_state();
        let key = SnapshotRecoveryKey::generate();
        let file = saved(&state, &key);
        let error = rejection(&file, &SnapshotRecoveryKey::generate());
        assert!(error.contains(&key.recipient()), "{error}");

        // Combine the chunks of one file with the header of another.
        let (header, content) = unpack(&file);
        let forged = pack(&SnapshotFileHeader { epoch: 9, ..header }, &content);
        assert!(check(&mut forged.as_slice()).is_ok(), "its checksums hold");
        let error = rejection(&forged, &key);
        assert!(error.contains("exchanged"), "{error}");
    }
}
