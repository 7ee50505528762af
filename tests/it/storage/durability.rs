//! Tests a damaged Raft log: a torn last record is dropped, and corruption before it is repaired from the others.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::LocalTestCluster;

/// Returns the largest write-ahead log file in `log/`.
fn write_ahead_log(data_dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(data_dir.join("log")).expect("log").flatten().map(|entry| entry.path());
    let logs = files.filter(|path| path.extension().is_some_and(|kind| kind == "log"));
    logs.max_by_key(|path| path.metadata().map_or(0, |meta| meta.len())).expect("a write-ahead log")
}

async fn write_config_maps(local: &LocalTestCluster) {
    let api: Api<ConfigMap> = Api::default_namespaced(local.client("local").await);
    for number in 0..40 {
        api.create(&PostParams::default(), &config_map(&format!("kept-{number}"), &"x".repeat(200)))
            .await
            .expect("create");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_torn_last_record_is_dropped_at_start() {
    let local = LocalTestCluster::up(3, 0);
    write_config_maps(&local).await;
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    local.ok(&["local", "kill", &victim]);
    let file = write_ahead_log(&local.dir().join(&victim));
    // Append half a record, as a power loss would.
    let mut bytes = std::fs::read(&file).expect("read");
    let tail: Vec<u8> = bytes[bytes.len() - 40..].to_vec();
    bytes.extend_from_slice(&tail[..17]);
    std::fs::write(&file, bytes).expect("write");
    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    let expected = list_all_objects(&local.client("local").await).await;
    assert_eq!(list_all_objects(&local.client(&victim).await).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_byte_in_the_log_is_repaired_from_the_others() {
    let local = LocalTestCluster::up(3, 0);
    write_config_maps(&local).await;
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    local.ok(&["local", "kill", &victim]);
    let file = write_ahead_log(&local.dir().join(&victim));
    let mut bytes = std::fs::read(&file).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x40;
    std::fs::write(&file, bytes).expect("write");

    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    local.wait_for_log(&victim, "the Raft log is damaged");
    let expected = list_all_objects(&local.client("local").await).await;
    assert_eq!(list_all_objects(&local.client(&victim).await).await, expected);
}
