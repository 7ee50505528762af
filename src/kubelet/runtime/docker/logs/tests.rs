//! Tests of following Docker's log files and of copying them into the files for collectors.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use prost::Message;
use tokio::time::Instant;

use super::cri_file::{self, CriLogPaths};
use super::exporter::{self, CriLogExporter, RETENTION};
use super::follow;
use super::local_driver::{self, CURRENT_FILE, LogEntry, PartialLogEntryMetadata, ROTATED_FILE};
use crate::runtime::{ContainerLogQuery, PodLogDirectories, label};

const ID: &str = "c0ffee";

/// One container's log in a temporary directory, written as Docker writes it.
struct TestLog {
    root: tempfile::TempDir,
    records: i64,
}

fn labels(pod: &str, container: &str) -> BTreeMap<String, String> {
    let names = [label::POD_NAMESPACE, label::POD_NAME, label::POD_UID, label::CONTAINER, label::ATTEMPT];
    names.into_iter().zip(["shop", pod, "u-1", container, "2"]).map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
}

fn framed(entry: &LogEntry) -> Vec<u8> {
    let message = entry.encode_to_vec();
    let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    [&length[..], &message, &length].concat()
}

fn append(path: &Path, bytes: &[u8]) {
    OpenOptions::new().append(true).create(true).open(path).and_then(|mut file| file.write_all(bytes)).expect("append");
}

impl TestLog {
    fn new() -> Self {
        let log = Self { root: tempfile::tempdir().expect("a directory"), records: 0 };
        for directory in [log.source(), log.directories().checkpoints] {
            fs::create_dir_all(directory).expect("a directory");
        }
        log
    }

    fn source(&self) -> PathBuf {
        local_driver::directory(self.root.path(), ID)
    }

    fn directories(&self) -> PodLogDirectories {
        let [pods, containers, checkpoints] = ["pods", "links", "checkpoints"].map(|name| self.root.path().join(name));
        PodLogDirectories { pods, containers, checkpoints }
    }

    fn paths(&self) -> CriLogPaths {
        let labels = labels("web", "app");
        CriLogPaths::new(&self.directories(), ID, |name| labels.get(name)).expect("paths")
    }

    fn checkpoint(&self) -> PathBuf {
        self.directories().checkpoints.join(ID)
    }

    fn entry(&mut self, line: &str) -> LogEntry {
        self.records += 1;
        LogEntry { source: "stdout".to_owned(), time_nano: self.records, line: line.into(), part: None }
    }

    fn write(&mut self, lines: &[&str]) {
        for line in lines {
            let entry = self.entry(line);
            append(&self.source().join(CURRENT_FILE), &framed(&entry));
        }
    }

    fn rotate(&self) {
        fs::rename(self.source().join(CURRENT_FILE), self.source().join(ROTATED_FILE)).expect("rename");
        append(&self.source().join(CURRENT_FILE), b"");
    }

    fn copy_at(&self, second: i64) {
        let now = Timestamp::from_second(second).expect("a time");
        while cri_file::copy_batch(&self.source(), &self.paths(), &self.checkpoint(), now).expect("copy") {}
    }

    /// Copies what is new, and returns the messages in the current file.
    fn copied(&self) -> Vec<String> {
        self.copy_at(0);
        let text = fs::read_to_string(self.paths().link).expect("the link leads to the file");
        text.lines().map(|line| line.splitn(4, ' ').nth(3).unwrap_or(line).to_owned()).collect()
    }
}

#[test]
fn files_have_the_paths_and_the_format_of_a_kubelet() {
    let mut log = TestLog::new();
    log.write(&["one\r"]);
    for (line, last) in [("t", false), ("wo", true)] {
        let part = Some(PartialLogEntryMetadata { last, ordinal: 1 + i32::from(last) });
        let entry = LogEntry { source: "stderr".to_owned(), time_nano: 1_500_000_000, line: line.into(), part };
        append(&log.source().join(CURRENT_FILE), &framed(&entry));
    }
    log.copy_at(0);
    let expected = "1970-01-01T00:00:00.000000001Z stdout F one\n\
        1970-01-01T00:00:01.500000000Z stderr P t\n1970-01-01T00:00:01.500000000Z stderr F wo\n";
    for path in ["pods/shop_web_u-1/app/2.log", "links/web_shop_app-c0ffee.log"] {
        assert_eq!(fs::read_to_string(log.root.path().join(path)).expect(path), expected);
    }
}

#[test]
fn only_kubernetes_names_become_paths() {
    let log = TestLog::new();
    let paths = |pod: &str, container: &str| {
        let labels = labels(pod, container);
        CriLogPaths::new(&log.directories(), ID, |name| labels.get(name))
    };
    for (pod, container) in [("web", label::SANDBOX), ("web", label::FILES), ("web", ".."), ("a/b", "app"), ("", "app")]
    {
        assert_eq!(paths(pod, container), None, "{pod} {container}");
    }
    let long = paths(&"p".repeat(253), "app").expect("paths");
    assert!(long.link.to_string_lossy().ends_with("p_shop_app-c0ffee.log"));
    cri_file::copy_batch(&log.source(), &long, &log.checkpoint(), Timestamp::UNIX_EPOCH).expect("the names fit");
}

#[test]
fn a_copy_that_is_interrupted_at_any_byte_loses_and_repeats_nothing() {
    let mut log = TestLog::new();
    log.write(&["one"]);
    assert_eq!(log.copied(), ["one"]);
    let checkpoint = fs::read(log.checkpoint()).expect("read");
    let before = fs::read(log.paths().file).expect("read");
    log.write(&["two", "three"]);
    log.copy_at(0);
    let after = fs::read(log.paths().file).expect("read");
    log.rotate();
    log.write(&["four"]);
    for length in before.len()..=after.len() {
        fs::write(log.checkpoint(), &checkpoint).expect("write");
        fs::write(log.paths().file, &after[..length]).expect("write");
        assert_eq!(log.copied(), ["one", "two", "three", "four"], "at {length}");
    }
}

#[test]
fn a_copy_waits_for_an_incomplete_record_and_continues_after_damage_and_gaps() {
    let mut log = TestLog::new();
    log.write(&["one"]);
    let record = framed(&log.entry("two"));
    let current = log.source().join(CURRENT_FILE);
    append(&current, &record[..10]);
    assert_eq!(log.copied(), ["one"]);
    append(&current, &[&record[10..], &[0; 64][..]].concat());
    log.rotate();
    log.write(&["three"]);
    assert_eq!(log.copied(), ["one", "two", "three"]);

    append(&log.paths().file, b"torn");
    for line in ["deleted", "four", "five"] {
        log.rotate();
        log.write(&[line]);
    }
    assert_eq!(log.copied(), ["one", "two", "three", "torn", "four", "five"]);
}

#[test]
fn a_full_file_is_rotated_and_one_rotated_file_is_kept() {
    let mut log = TestLog::new();
    log.copy_at(0);
    let directory = log.root.path().join("pods/shop_web_u-1/app");
    let names = || {
        let entries = fs::read_dir(&directory).expect("a directory").flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    };
    // Each round enlarges the file to a size, as if that much had been copied, and copies one more line.
    let mut round = |bytes: u64, second: i64| {
        OpenOptions::new().write(true).open(log.paths().file).and_then(|file| file.set_len(bytes)).expect("resize");
        let mut saved: serde_json::Value =
            serde_json::from_slice(&fs::read(log.checkpoint()).expect("read")).expect("JSON");
        saved["length"] = bytes.into();
        fs::write(log.checkpoint(), saved.to_string()).expect("write");
        log.write(&["line"]);
        log.copy_at(second);
        names()
    };
    assert_eq!(round(cri_file::ROTATION_BYTES, 9), ["2.log"], "collectors get time to find a file");
    assert_eq!(round(cri_file::ROTATION_BYTES, 10), ["2.log", "2.log.19700101-000010"]);
    assert_eq!(round(cri_file::MAX_FILE_BYTES, 11), ["2.log", "2.log.19700101-000011"]);
    log.write(&["next"]);
    assert_eq!(log.copied(), ["next"]);
}

#[test]
fn the_exporter_waits_only_while_it_has_no_container() {
    let log = TestLog::new();
    let exporter = CriLogExporter::new(log.directories(), log.root.path().to_owned()).expect("an exporter");
    let labels = labels("web", "app");
    let mut waiting = Box::pin(exporter.wait_for_containers());
    assert!(waiting.as_mut().now_or_never().is_none());

    exporter.add(ID, |name| labels.get(name));
    assert!(waiting.now_or_never().is_some());
    assert!(exporter.wait_for_containers().now_or_never().is_some());

    let now = Instant::now();
    exporter.reconcile(&[], now).expect("reconcile");
    exporter.reconcile(&[], now + RETENTION).expect("reconcile");
    assert!(exporter.wait_for_containers().now_or_never().is_none());
}

#[test]
fn files_outlive_their_container_for_a_while_and_those_of_other_nodes_stay() {
    let mut log = TestLog::new();
    let start = || CriLogExporter::new(log.directories(), log.root.path().to_owned()).expect("an exporter");
    let first = start();
    let restarted = start();
    let labels = labels("web", "app");
    first.add(ID, |name| labels.get(name));
    log.write(&["one"]);
    assert!(first.copy_all() && !first.copy_all());
    log.write(&["last words"]);
    first.finish(ID);
    fs::remove_dir_all(log.source()).expect("the container is removed");
    let foreign = log.directories().pods.join("shop_other_u-2");
    fs::create_dir(&foreign).expect("a directory");

    let now = Instant::now();
    restarted.reconcile(&[], now).expect("reconcile");
    assert!(fs::read_to_string(log.paths().link).expect("the file").ends_with(" F last words\n"));
    restarted.reconcile(&[], now + RETENTION).expect("reconcile");
    let count = |directory: PathBuf| fs::read_dir(directory).expect("a directory").count();
    let PodLogDirectories { pods, containers, checkpoints } = log.directories();
    assert_eq!([count(pods), count(containers), count(checkpoints.clone())], [1, 0, 0]);
    assert!(foreign.exists());

    log.copy_at(0);
    cri_file::remove(&log.checkpoint(), |_| true).expect("remove");
    assert!(log.paths().file.exists() && !log.paths().link.is_symlink(), "a successor keeps the file");
    log.copy_at(0);
    exporter::remove_all(&checkpoints).expect("remove");
    assert!(!log.paths().file.exists() && !log.paths().link.is_symlink());
}

#[tokio::test(start_paused = true)]
async fn following_continues_through_rotations_and_ends_with_the_container() {
    for (tail, earlier) in [(None, "a b c "), (Some(9), "a b c "), (Some(2), "b c "), (Some(0), "")] {
        let mut log = TestLog::new();
        log.write(&["a", "b"]);
        log.rotate();
        log.write(&["c"]);
        let (exit, exited) = tokio::sync::oneshot::channel::<()>();
        let query = ContainerLogQuery { follow: true, ..ContainerLogQuery::default() };
        let frames = follow::frames(log.source(), &query, tail, exited.map(drop).boxed()).await.expect("frames");
        let mut lines = frames.map(|frame| frame.expect("a frame").to_string()[31..].replace('\n', " "));
        let count = earlier.len() / 2;
        assert_eq!(lines.by_ref().take(count).collect::<String>().await, earlier);
        for _ in 0..3 {
            log.write(&["before"]);
            log.rotate();
            log.write(&["after"]);
            assert_eq!(lines.by_ref().take(2).collect::<String>().await, "before after ");
        }
        assert_eq!(lines.next().now_or_never(), None);
        log.write(&["last"]);
        drop(exit);
        assert_eq!(lines.collect::<String>().await, "last ");
    }
}
