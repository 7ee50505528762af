//! Tests how opening the Raft log detects torn writes and corruption.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorageExt as _;
use openraft::type_config::TypeConfigExt as _;

use super::*;
use crate::raft::types::{CommandBatch, log_id};
use crate::storage::rocks::RocksDbBackend;
use crate::storage::sim::SimulatedDisk;

fn owner() -> LogIdentity {
    LogIdentity { cluster_id: "c".into(), member_id: 1 }
}

fn entry(index: u64) -> RaftLogEntry {
    let bytes = Bytes::from(vec![index as u8; 300]);
    RaftLogEntry { log_id: log_id(1, index), payload: EntryPayload::Normal(CommandBatch(bytes)) }
}

async fn open(storage: Arc<dyn StorageBackend>, dir: &Path) -> Result<RaftLogStore, Error> {
    let dir = dir.to_path_buf();
    tokio::task::spawn_blocking(move || {
        let disk = DiskMonitor::new(storage.clone(), &dir, 0, Default::default());
        RaftLogStore::open(storage.as_ref(), disk, &dir, &owner())
    })
    .await
    .expect("no panic")
}

/// Writes entries 0 to `n - 1`, syncing each. Returns the contents of the watermark file before the last write.
async fn fill(storage: Arc<dyn StorageBackend>, dir: &Path, n: u64) -> Vec<u8> {
    let mut log = open(storage, dir).await.expect("a fresh log");
    let mut before_last = Vec::new();
    for index in 0..n {
        before_last = fs::read(dir.join("log.synced")).unwrap_or_default();
        log.blocking_append([entry(index)]).await.expect("append");
    }
    log.close().await;
    before_last
}

#[test]
fn the_tail_keeps_a_limited_number_of_synced_entries() {
    let cache = TailCache::new(None, None, None, None, TAIL_BYTES);
    let end = tail::MAX_ENTRIES as u64 + 10;
    (0..end).for_each(|index| cache.push(entry(index)));
    for (synced, on_disk) in [(2, 0..3), (end - 1, 0..10)] {
        cache.mark_synced(synced);
        assert_eq!(cache.read(0, end, usize::MAX).on_disk, on_disk);
    }
}

fn wal(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir.join("log")).expect("a directory");
    let mut logs: Vec<PathBuf> = files
        .map(|file| file.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    logs.sort();
    logs.pop().expect("a write-ahead log")
}

/// Damages the write-ahead log of ten entries and opens it again.
async fn check(damage: impl FnOnce(&mut Vec<u8>), old_watermark: bool, expect: Result<u64, &str>) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let before_last = fill(RocksDbBackend::new(), dir.path(), 10).await;
    if old_watermark {
        fs::write(dir.path().join("log.synced"), before_last).expect("write");
    }
    let file = wal(dir.path());
    let mut bytes = fs::read(&file).expect("read");
    damage(&mut bytes);
    fs::write(&file, bytes).expect("write");
    let found = open(RocksDbBackend::new(), dir.path()).await.map(|log| log.last().map_or(0, |id| id.index + 1));
    match (found, expect) {
        (Ok(found), Ok(expected)) => assert_eq!(found, expected),
        (Err(Error::Corrupt(message)), Err(expected)) => {
            assert!(message.contains(expected), "{message}");
        }
        (found, expect) => panic!("{found:?}, expected {expect:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_is_distinguished_from_a_torn_tail() {
    let none: fn(&mut Vec<u8>) = |_| {};
    let torn: fn(&mut Vec<u8>) = |bytes| bytes.truncate(bytes.len() - 20);
    let header_torn: fn(&mut Vec<u8>) = |bytes| bytes.truncate(bytes.len() - 340);
    let last_flipped: fn(&mut Vec<u8>) = |bytes| {
        let at = bytes.len() - 20;
        bytes[at] ^= 1;
    };
    let middle_flipped: fn(&mut Vec<u8>) = |bytes| {
        let at = bytes.len() / 2;
        bytes[at] ^= 1;
    };
    let emptied: fn(&mut Vec<u8>) = |bytes| bytes.truncate(bytes.len() / 2);
    check(none, false, Ok(10)).await;
    // Nine entries were known to be synced: the tenth was never acknowledged.
    check(torn, true, Ok(9)).await;
    check(header_torn, true, Ok(9)).await;
    check(last_flipped, true, Ok(9)).await;
    // All ten were known to be synced.
    check(torn, false, Err("10 had been synced")).await;
    check(last_flipped, false, Err("10 had been synced")).await;
    check(emptied, true, Err("9 had been synced")).await;
    check(middle_flipped, true, Err("valid records follow")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_torn_tail_is_dropped_whatever_its_record_type() {
    for kind in (1..=12).chain(130..=132) {
        // Within one block of the file, and across several.
        for length in [17, 70_000] {
            check(|bytes| bytes.extend(vec![kind; length]), false, Ok(10)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_torn_manifest_does_not_stall_the_start() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fill(RocksDbBackend::new(), dir.path(), 10).await;
    let name = fs::read_to_string(dir.path().join("log/CURRENT")).expect("read");
    let manifest = dir.path().join("log").join(name.trim());
    let mut bytes = fs::read(&manifest).expect("read");
    bytes.extend([8; 17]);
    fs::write(manifest, bytes).expect("write");

    let log = open(RocksDbBackend::new(), dir.path()).await.expect("opened");
    assert_eq!(log.last().map(|id| id.index), Some(9));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_entry_is_rejected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let sim = SimulatedDisk::new();
    fill(Arc::new(sim.clone()), dir.path(), 10).await;
    sim.flip(&dir.path().join("log"), &entry_key(4));
    let rejected = open(Arc::new(sim), dir.path()).await.err();
    assert!(matches!(&rejected, Some(Error::Corrupt(message)) if message.contains("entry 4")), "{rejected:?}");
}

/// A member that voted based on a stale log suffix could elect a candidate that lacks committed entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_suffix_that_was_not_truncated_is_rejected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let sim = SimulatedDisk::new();
    fill(Arc::new(sim.clone()), dir.path(), 10).await;
    let db = sim.database(&dir.path().join("log"), RaftDatabaseKind::Log).expect("the log");
    let later = RaftLogEntry { log_id: log_id(2, 7), ..entry(7) };
    let write = DatabaseWriteOp::Put(entry_key(7), wire::encode_entry(&later).into());
    db.write(vec![write], WriteDurability::Synced).expect("write");
    drop(db);
    let rejected = open(Arc::new(sim), dir.path()).await.err();
    let Some(Error::Corrupt(reason)) = &rejected else { panic!("{rejected:?}") };
    assert!(reason.contains("entry 8 is of term 1, behind one of term 2"), "{reason}");
}

/// A misdirected write overwrites another entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_misdirected_write_is_found_when_the_log_is_opened() {
    for number in 0..4 {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let sim = SimulatedDisk::new();
        fill(Arc::new(sim.clone()), dir.path(), 10).await;
        sim.misdirect(RaftDatabaseKind::Log, number << 33);
        let mut log = open(Arc::new(sim.clone()), dir.path()).await.expect("all is well yet");
        log.blocking_append([entry(10)]).await.expect("append");
        log.close().await;
        sim.crash();
        let rejected = open(Arc::new(sim), dir.path()).await.err();
        let expected = format!("entry 10 stands where {} should", number * 2);
        assert!(
            matches!(&rejected, Some(Error::Corrupt(reason)) if reason.contains(&expected)),
            "{expected}: {rejected:?}"
        );
    }
}

/// After a downgrade of hactl, a newer entry is a version mismatch, not corruption, so there is no quarantine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_of_a_newer_version_is_rejected_with_a_remedy() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let sim = SimulatedDisk::new();
    fill(Arc::new(sim.clone()), dir.path(), 10).await;
    let db = sim.database(&dir.path().join("log"), RaftDatabaseKind::Log).expect("the log");
    let mut entry = db.get(&entry_key(4)).expect("read").expect("an entry");
    entry[0] += 1;
    db.write(vec![DatabaseWriteOp::Put(entry_key(4), entry)], WriteDurability::Synced).expect("write");
    drop(db);
    let rejected = open(Arc::new(sim), dir.path()).await.err();
    let Some(Error::Mismatch(reason)) = &rejected else { panic!("{rejected:?}") };
    assert!(reason.contains("entry 4") && reason.contains("newer hactl"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_appends_share_a_sync_and_old_entries_are_read_from_disk() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let sim = SimulatedDisk::new();
    let mut log = open(Arc::new(sim.clone()), dir.path()).await.expect("a fresh log");
    let big = |index| RaftLogEntry {
        log_id: log_id(1, index),
        payload: EntryPayload::Normal(CommandBatch(Bytes::from(vec![1; 1 << 20]))),
    };
    let syncs = sim.syncs();
    let mut flushed = Vec::new();
    for index in 0..20 {
        let (done, flush) = RaftTypes::oneshot();
        log.append([big(index)], IOFlushed::signal(done)).await.expect("append");
        flushed.push(flush);
    }
    for flush in flushed {
        flush.await.expect("answered").expect("synced");
    }
    assert!(sim.syncs() - syncs <= 20);
    // The entries exceed the cache. All must be readable, in pieces within the size limit.
    assert_eq!(log.try_get_log_entries(0..20).await.expect("read").len(), 20);
    let piece = log.limited_get_log_entries(0, 20).await.expect("read");
    assert!(!piece.is_empty() && piece.len() <= 3, "{}", piece.len());
}
