//! Tests that a data directory or a snapshot of an older format is rejected, stays untouched, and can be removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::support::{LocalTestCluster, text};

const OLDER_SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/snapshot/format-1.bin");
const RECOVERY_KEY: &str = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

/// Returns the content of every file below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            all.extend(files(&path));
        } else if path.is_file() {
            let content = std::fs::read(&path).expect("read");
            all.insert(path, content);
        }
    }
    all
}

/// Returns a stopped cluster of one master, and that master's data directory, which states no format.
fn older_cluster() -> (LocalTestCluster, PathBuf) {
    let local = LocalTestCluster::up(1, 0);
    local.ok(&["local", "down"]);

    let data_dir = local.dir().join("master-1");
    let file = data_dir.join("hactl.json");
    let mut stored: Map<String, Value> = serde_json::from_slice(&std::fs::read(&file).expect("read")).expect("JSON");
    stored.remove("format").expect("a format");
    std::fs::write(file, Value::Object(stored).to_string()).expect("write");
    (local, data_dir)
}

#[test]
fn an_older_data_dir_stays_untouched_until_it_is_deleted() {
    let (local, data_dir) = older_cluster();
    let dir = data_dir.to_str().expect("a path");
    let before = files(local.dir());

    for arguments in [
        &["run", "--data-dir", dir][..],
        &["cluster", "init", "--advertise", "127.0.0.1", "--node-name", "m", "--data-dir", dir],
        &["cluster", "join", "127.0.0.1:1", "--node", "--data-dir", dir],
        &["cluster", "recover", "--from-this-member", "--data-dir", dir],
        &["cluster", "replace", "--data-dir", dir],
        &["cluster", "snapshot", "restore", OLDER_SNAPSHOT, "--yes", "--data-dir", dir],
        &["local", "start", "master-1"],
        &["local", "up"],
    ] {
        let error = local.fails(arguments);
        assert!(error.contains("was written by an earlier hactl"), "{arguments:?}: {error}");
        assert!(files(local.dir()) == before, "{arguments:?} changed a file");
    }

    local.ok(&["local", "down", "--delete"]);
    assert!(!data_dir.join("hactl.json").exists() && !data_dir.join("state").exists());
}

#[test]
fn leave_empties_an_older_data_dir() {
    let (local, data_dir) = older_cluster();
    let dir = data_dir.to_str().expect("a path");
    local.ok(&["cluster", "leave", "--force", "--delete-last-copy", "--data-dir", dir]);
    assert!(!data_dir.join("hactl.json").exists() && !data_dir.join("state").exists());
}

#[test]
fn an_older_snapshot_is_rejected() {
    let dir = tempfile::tempdir().expect("dir");
    std::fs::write(dir.path().join("key"), RECOVERY_KEY).expect("write");

    for arguments in [&["verify"][..], &["restore", "--data-dir", "data", "--node-name", "m"]] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_hactl"));
        command.args(["cluster", "snapshot"]).args(arguments).args([OLDER_SNAPSHOT, "--recovery-key-file", "key"]);
        let output = command.current_dir(dir.path()).output().expect("hactl runs");
        let error = text(&output.stderr);
        assert!(!output.status.success() && error.contains("the snapshot has format 1"), "{error}");
    }
    assert!(!dir.path().join("data").exists());
}
