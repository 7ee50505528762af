//! Tests what a recovery reads from the damaged RocksDB files of an only member, and that it can continue from there.
//! Also tests how a member starts on such files.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use problem::Code;
use rand::distr::{Alphanumeric, SampleString as _};
use rand::{SeedableRng as _, rngs::StdRng};
use state::codec;

use super::cluster::{TEST_TIMEOUT, accepted, create, member, put};
use super::{RaftTestCluster, TestDisk};
use crate::Error;
use crate::recovery::{self, EpochStart, quarantine};
use crate::state_machine::store;
use crate::storage::rocks::RocksDbBackend;
use crate::storage::{DatabaseWriteOp, RaftDatabaseKind, StorageBackend, WriteDurability};

/// Number of objects that the member writes, each in a log entry of its own.
const OBJECTS: usize = 60;
const ALL: Option<RangeInclusive<usize>> = Some(OBJECTS..=OBJECTS);

/// The contents of the files below a directory, by relative path.
type Image = BTreeMap<PathBuf, Vec<u8>>;
/// A name, the damage, and the number of objects that survive it. `None` if nothing is readable.
type Case = (&'static str, fn(&mut Image), Option<RangeInclusive<usize>>);

/// What happens after half of the writes.
enum Halfway {
    /// The write-ahead log holds everything.
    Nothing,
    /// The first half of the log is in a table.
    Crash,
    /// The state holds the first half, which is purged from the log.
    Snapshot,
}

fn read_image(dir: &Path) -> Image {
    let mut image = Image::new();
    for entry in fs::read_dir(dir).expect("a directory").flatten() {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            image.extend(read_image(&entry.path()).into_iter().map(|(path, bytes)| (name.join(path), bytes)));
        } else if let Ok(bytes) = fs::read(entry.path()) {
            image.insert(name, bytes);
        }
    }
    image
}

fn write_image(dir: &Path, image: &Image) {
    fs::remove_dir_all(dir).expect("removed");
    for (path, bytes) in image {
        fs::create_dir_all(dir.join(path).parent().expect("a parent")).expect("created");
        fs::write(dir.join(path), bytes).expect("written");
    }
}

fn matches(path: &Path, dir: &str, part: &str) -> bool {
    path.starts_with(dir) && path.file_name().is_some_and(|name| name.to_string_lossy().contains(part))
}

/// Returns the newest file below `dir` whose name contains `part`.
fn file<'a>(image: &'a mut Image, dir: &str, part: &str) -> &'a mut Vec<u8> {
    image.iter_mut().rfind(|(path, _)| matches(path, dir, part)).expect("such a file").1
}

fn remove(image: &mut Image, dir: &str, part: &str) {
    let before = image.len();
    image.retain(|path, _| !matches(path, dir, part));
    assert!(image.len() < before, "no {part} in {dir}");
}

fn flip(bytes: &mut [u8], percent: usize) {
    bytes[bytes.len() * percent / 100] ^= 0x20;
}

fn cut(bytes: &mut Vec<u8>, count: usize) {
    bytes.truncate(bytes.len() - count);
}

fn zero_tail(bytes: &mut [u8]) {
    bytes.iter_mut().rev().take(4096).for_each(|byte| *byte = 0);
}

/// Returns a stopped member, its files as a crash leaves them, and the hash of its state at each revision.
async fn crashed(halfway: Halfway) -> (RaftTestCluster, Image, BTreeMap<u64, u128>) {
    let mut cluster = RaftTestCluster::new(TestDisk::Real);
    cluster.tune = |config| {
        config.keep_entries = 1;
        config.heartbeat_ms = 10;
        config.election_ms_min = 30;
        config.election_ms_max = 60;
    };
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    let dir = cluster.data_dir(1);
    let mut random = StdRng::seed_from_u64(1);
    let mut history = BTreeMap::new();

    for number in 1..=OBJECTS {
        let value = Alphanumeric.sample_string(&mut random, 2000);
        accepted(cluster.replica(1).propose(put(&format!("thing-{number}"), &value)).await);
        history.insert(cluster.state(1).revision(), cluster.state(1).hash());
        if number != OBJECTS / 2 {
            continue;
        }
        match halfway {
            Halfway::Nothing => {}
            Halfway::Crash => {
                let image = read_image(&dir);
                cluster.kill(1).await;
                write_image(&dir, &image);
                cluster.start(1).await.expect("starts");
            }
            Halfway::Snapshot => {
                cluster.members[&1].snapshot().await.expect("requested");
                let mut metrics = cluster.members[&1].inner().raft.metrics();
                let purged = metrics.wait_until(|metrics| metrics.purged.is_some());
                tokio::time::timeout(TEST_TIMEOUT, purged).await.expect("the log is purged").expect("running");
            }
        }
    }

    // Closing the state database would flush it.
    let image = read_image(&dir);
    cluster.kill(1).await;
    (cluster, image, history)
}

/// Recovers from each damage, both at once and after an attempt to start.
async fn check(halfway: Halfway, cases: &[Case]) {
    let (mut cluster, sound, history) = crashed(halfway).await;
    let dir = cluster.data_dir(1);
    for (name, damage, expected) in cases {
        for starts_first in [false, true] {
            let case = format!("{name}, started first: {starts_first}");
            let mut image = sound.clone();
            damage(&mut image);
            write_image(&dir, &image);
            if starts_first && cluster.start(1).await.is_ok() {
                cluster.kill(1).await;
            }

            let before = read_image(&dir);
            let read = recovery::read_offline_state(&dir, "cluster", 1);
            let after = read_image(&dir);
            assert!(before.iter().all(|(path, bytes)| after.get(path) == Some(bytes)), "{case}: a file was changed");
            let Some(expected) = expected else {
                assert!(matches!(read, Err(Error::Corrupt(_))), "{case}: {:?}", read.map(|read| read.state.len()));
                continue;
            };
            let read = read.unwrap_or_else(|error| panic!("{case}: {error}"));
            let objects = read.state.len();
            assert!(expected.contains(&objects), "{case}: {objects} objects; {:?}", read.damage);
            assert_eq!(history.get(&read.state.revision()), Some(&read.state.hash()), "{case}");
            assert_eq!(read.lost > 0, objects < OBJECTS, "{case}");
            assert!(read.lost == 0 || !read.is_intact, "{case}");
            assert_eq!(read.voters, [1], "{case}");

            let is_damaged = !read.damage.is_empty();
            let is_intact = read.is_intact;
            let start = EpochStart { at: read.next_position(), revision_bump: state::EPOCH_REVISION_BUMP };
            recovery::keep_damaged_files(&dir, &read).expect("kept");
            recovery::start_new_epoch(&dir, "cluster", member(1), read.state, start, &[]).expect("a new epoch");
            let repeated = recovery::read_offline_state(&dir, "cluster", 1).expect("still readable");
            assert_eq!((repeated.last, repeated.state.len()), (start.at, objects), "{case}");
            let archive = dir.join("archive");
            assert_eq!(recovery::archive_damaged_files(&dir, &archive).expect("moved"), is_damaged, "{case}");
            if is_damaged {
                let kept = read_image(&archive);
                let mut data =
                    image.iter().filter(|(path, _)| matches(path, "log", ".log") || matches(path, "log", ".sst"));
                assert!(is_intact || data.all(|(path, bytes)| kept.get(path) == Some(bytes)), "{case}: not kept");
            }

            cluster.start(1).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            accepted(cluster.replica(1).propose(create("afterwards")).await);
            assert_eq!(cluster.state(1).len(), objects + 1, "{case}");
            cluster.kill(1).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_salvaged_up_to_its_first_gap() {
    let cases: [Case; 9] = [
        ("lost tail", |image| cut(file(image, "log", ".log"), 4096), Some(57..=59)),
        ("zeroed tail", |image| zero_tail(file(image, "log", ".log")), Some(57..=59)),
        ("flipped byte", |image| flip(file(image, "log", ".log"), 50), Some(27..=31)),
        ("flipped manifest", |image| flip(file(image, "log", "MANIFEST"), 50), ALL),
        ("wrong CURRENT", |image| *file(image, "log", "CURRENT") = b"MANIFEST-000999\n".to_vec(), ALL),
        ("no CURRENT", |image| remove(image, "log", "CURRENT"), ALL),
        ("no state", |image| remove(image, "state", ""), ALL),
        ("quarantine", |image| drop(image.insert("quarantine".into(), b"it differs\n".to_vec())), ALL),
        ("no log", |image| remove(image, "log", ""), None),
    ];
    check(Halfway::Nothing, &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tables_of_a_log_are_salvaged() {
    let cases: [Case; 5] = [
        ("flipped table", |image| flip(file(image, "log", ".sst"), 50), Some(10..=18)),
        ("shortened manifest", |image| cut(file(image, "log", "MANIFEST"), 60), ALL),
        ("empty manifest", |image| file(image, "log", "MANIFEST").clear(), ALL),
        ("no write-ahead log", |image| remove(image, "log", ".log"), Some(30..=30)),
        ("no table", |image| remove(image, "log", ".sst"), None),
    ];
    check(Halfway::Crash, &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_readable_state_is_continued() {
    let no_state_at_all = |image: &mut Image| {
        flip(file(image, "state", ".sst"), 50);
        flip(file(image, "snapshots", ".sst"), 50);
    };
    let cases: [Case; 6] = [
        ("flipped byte that the state covers", |image| flip(file(image, "log", ".log"), 10), ALL),
        ("no log", |image| remove(image, "log", ""), Some(30..=30)),
        ("flipped state", |image| flip(file(image, "state", ".sst"), 50), ALL),
        ("wrong pointer", |image| *file(image, "state", "current") = b"7".to_vec(), ALL),
        ("no pointer", |image| remove(image, "state", "current"), ALL),
        ("flipped state and snapshot", no_state_at_all, None),
    ];
    check(Halfway::Snapshot, &cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_sound_log_state_or_snapshot_waits_at_every_start() {
    for voters in [1, 3] {
        let mut cluster = RaftTestCluster::with_voters(voters, TestDisk::Real).await;
        let victim = voters;
        let leader = cluster.leader().await;
        let value = Alphanumeric.sample_string(&mut StdRng::seed_from_u64(1), 100_000);
        accepted(cluster.replica(leader).propose(put("thing", &value)).await);
        cluster.catch_up(victim, leader).await;
        cluster.members[&victim].snapshot().await.expect("requested");
        let mut metrics = cluster.members[&victim].inner().raft.metrics();
        let taken = metrics.wait_until(|metrics| metrics.snapshot.is_some());
        tokio::time::timeout(TEST_TIMEOUT, taken).await.expect("a snapshot is taken").expect("running");
        cluster.kill(victim).await;

        let dir = cluster.data_dir(victim);
        let mut image = read_image(&dir);
        remove(&mut image, "log", "");
        flip(file(&mut image, "state", ".sst"), 50);
        flip(file(&mut image, "snapshots", ".sst"), 50);
        write_image(&dir, &image);

        cluster.net.set_cut(victim, true);
        for start in 1..=3 {
            let case = format!("{voters} voters, start {start}");
            cluster.kill(victim).await;
            cluster.start(victim).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            let status = cluster.members[&victim].status().await.expect("a status");
            assert_eq!(status.problem.map(|problem| problem.code), Some(Code::MasterDamaged), "{case}");
            assert_eq!(status.members.len() as u64, voters, "{case}");
            assert_eq!(cluster.state(victim).len(), 0, "{case}");
        }

        if voters > 1 {
            cluster.net.set_cut(victim, false);
            let repaired = async {
                while !cluster.members[&victim].inner().rollback.is_intact() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::time::timeout(TEST_TIMEOUT, repaired).await.expect("repairs itself");
            cluster.kill(victim).await;
            cluster.start(victim).await.expect("starts");
            cluster.catch_up(victim, 1).await;
            cluster.assert_equal(&[1, victim]);
            assert!(cluster.members[&victim].inner().rollback.is_intact());
        }
        for id in 1..=voters {
            cluster.kill(id).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_state_with_unknown_rows_is_too_new_and_not_corrupt() {
    let (mut cluster, ..) = crashed(Halfway::Snapshot).await;
    let dir = cluster.data_dir(1);
    let storage: Arc<dyn StorageBackend> = RocksDbBackend::new();
    let state_dir = store::current_dir(storage.as_ref(), &dir).expect("a database");
    let db = storage.database(&state_dir, RaftDatabaseKind::State).expect("opens");
    let mut meta = db.get(codec::META_KEY).expect("read").expect("a meta row");
    // Field 3 is the version, and its last value counts.
    prost::encoding::uint32::encode(3, &(state::VERSION + 1), &mut meta);
    let meta = DatabaseWriteOp::Put(codec::META_KEY.to_vec(), meta);
    let unknown = DatabaseWriteOp::Put(vec![0x1f], vec![codec::FORMAT]);
    db.write(vec![meta, unknown], WriteDurability::Buffered).expect("written");
    db.flush().expect("flushed");
    drop(db);

    let started = cluster.start(1).await;
    assert!(matches!(started, Err(Error::Mismatch(_))), "{started:?}");
    assert!(!quarantine::file(&dir).exists());
    assert_eq!(store::current_dir(storage.as_ref(), &dir).expect("a database"), state_dir, "it was rebuilt");
    assert!(matches!(recovery::read_offline_state(&dir, "cluster", 1), Err(Error::Mismatch(_))));
}
