//! Tests a master whose state database is lost or differs from that of the other masters.

use std::path::Path;
use std::process::{Command, Stdio};

use consensus::storage::{DatabaseWriteOp, RaftDatabaseKind, StorageBackend, WriteDurability, rocks::RocksDbBackend};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use problem::{Code, Subject};
use state::{Key, StateLoader, StoreTransactionOp, codec};

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::{HACTL, LocalTestCluster, eventually, eventually_async, text};

async fn write(local: &LocalTestCluster, through: &str, names: std::ops::Range<usize>) {
    let api: Api<ConfigMap> = Api::default_namespaced(local.client(through).await);
    for number in names {
        api.create(&PostParams::default(), &config_map(&format!("kept-{number}"), "1")).await.expect("create");
    }
}

async fn get(local: &LocalTestCluster, master: &str, path: &str) -> Result<String, String> {
    let request = http::Request::get(path).body(Vec::new()).expect("request");
    local.client(master).await.request_text(request).await.map_err(|error| format!("{error:?}"))
}

/// Returns the path of the state database that is in use.
fn current_state_db(data_dir: &Path) -> std::path::PathBuf {
    let state = data_dir.join("state");
    let name = std::fs::read_to_string(state.join("current")).expect("current");
    state.join(name.trim())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_state_is_fetched_from_the_other_masters() {
    // A low entry limit makes the masters truncate their logs early.
    let local = LocalTestCluster::up_with(3, 0, &["--raft-log-entries", "100"]);
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    write(&local, &victim, 0..150).await;
    let data_dir = local.dir().join(&victim);
    eventually("its log is cut", || match std::fs::read_dir(data_dir.join("snapshots")).map(Iterator::count) {
        Ok(count) if count > 0 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    local.ok(&["local", "kill", &victim]);
    std::fs::write(current_state_db(&data_dir).join("CURRENT"), "no such file").expect("damage");
    std::fs::remove_dir_all(data_dir.join("snapshots")).expect("remove");
    write(&local, "local", 150..160).await;
    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    let log = local.wait_for_log(&victim, "a snapshot was fetched");
    assert!(log.contains("fetching the state from another member"), "{log}");
    assert_eq!(
        list_all_objects(&local.client(&victim).await).await,
        list_all_objects(&local.client("local").await).await
    );
    assert!(!data_dir.join("quarantine").exists());
    write(&local, &victim, 160..165).await;
}

/// The master requests the state with its peer certificate, which must not expire before the other masters respond.
#[tokio::test(flavor = "multi_thread")]
async fn a_master_that_waits_for_its_state_renews_its_certificates() {
    let local = LocalTestCluster::up_with(3, 0, &["--raft-log-entries", "100", "--certificate-ttl", "15s"]);
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    write(&local, &victim, 0..150).await;
    let data_dir = local.dir().join(&victim);
    eventually("its log is cut", || match std::fs::read_dir(data_dir.join("snapshots")).map(Iterator::count) {
        Ok(count) if count > 0 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    for master in local.masters() {
        local.ok(&["local", "kill", &master]);
    }
    std::fs::write(current_state_db(&data_dir).join("CURRENT"), "no such file").expect("damage");
    std::fs::remove_dir_all(data_dir.join("snapshots")).expect("remove");
    let alone = Command::new(HACTL)
        .args(["local", "start", &victim, "--dir"])
        .arg(local.dir())
        .env("HACTL_LOCAL_NO_WAIT", "true")
        .stdout(Stdio::null())
        .status();
    assert!(alone.expect("started").success());
    let ends = || {
        let credential = rpc::pki::PkiDir::new(&data_dir).credential(rpc::pki::files::PEER).expect("a certificate");
        rpc::pki::expiry(&credential.certificate_pem, "the peer certificate").expect("reads").not_after
    };
    let first = ends();
    eventually("the certificate it began with has ended, and it has another", || {
        let now = rpc::pki::unix_now();
        let ends = ends();
        if first < now && now < ends { Ok(()) } else { Err(format!("{now}: from {first} to {ends}")) }
    });
    for master in local.masters().iter().filter(|name| **name != victim) {
        local.ok(&["local", "start", master]);
    }
    local.serves(&victim).await;
    local.wait_for_log(&victim, "a snapshot was fetched");
}

/// Deletes an object from the state of a stopped master, bypassing its Raft log.
fn diverge(data_dir: &Path, object: &str) {
    let storage = RocksDbBackend::new();
    let db = storage.database(&current_state_db(data_dir), RaftDatabaseKind::State).expect("the database");
    let mut restore = StateLoader::new();
    db.scan(codec::START, codec::END, &mut |key, value| {
        restore.add_row(key, value).expect("a row");
        Ok(true)
    })
    .expect("scan");
    let mut state = restore.finish().expect("whole");
    let command = state::Command {
        ops: vec![StoreTransactionOp::delete(Key::new("", "configmaps", "default", object))],
        ..state::Command::default()
    };
    let applied = state.apply(state.applied(), &command);
    assert_eq!((applied.outcome.rejection.clone(), applied.events.len()), (None, 1));
    let mut rows = Vec::new();
    codec::rows(&applied, &mut |row| rows.push(row));
    rows.push(codec::meta(&state));
    let writes = rows.into_iter().map(|row| match row {
        codec::DatabaseRowWrite::Put(key, value) => DatabaseWriteOp::Put(key, value),
        codec::DatabaseRowWrite::Delete(key) => DatabaseWriteOp::Delete(key),
    });
    db.write(writes.collect(), WriteDurability::Buffered).expect("write");
    db.flush().expect("flush");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_a_diverged_state_is_quarantined_until_it_is_replaced() {
    let local = LocalTestCluster::up(3, 0);
    write(&local, "local", 0..10).await;
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    let data_dir = local.dir().join(&victim);
    // The forwarder may choose the victim until it has noticed the quarantine.
    let healthy = local.masters().into_iter().find(|name| *name != victim).expect("another master");
    get(&local, &victim, "/api/v1/namespaces/default/configmaps/kept-3").await.expect("the victim has applied it");

    // Stop the master gracefully, so that its state is on disk.
    let process = local.pid(&victim);
    nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGTERM).expect("a signal");
    eventually("it ends", || if nix::sys::signal::kill(process, None).is_err() { Ok(()) } else { Err("it runs") });
    diverge(&data_dir, "kept-3");
    // The victim rejects updates of the object that it lacks, so its revision stays behind that of the others.
    for label in ["a=1", "b=1"] {
        local.kubectl(&["label", "configmap", "kept-3", label]);
    }
    local.ok(&["local", "start", &victim]);

    let remedy = format!("hactl cluster replace {victim} --data-dir {}", data_dir.display());
    let mut number = 10;
    eventually_async("it finds out", async || {
        write(&local, &healthy, number..number + 1).await;
        number += 1;
        local.cluster_status().find(Code::MasterQuarantined, &Subject::master(&victim), &[remedy.as_str()])
    })
    .await;
    let rejected = get(&local, &victim, "/api/v1/configmaps?resourceVersion=0").await.expect_err("serves nobody");
    assert!(rejected.contains("503") || rejected.contains("not confirmed"), "{rejected}");
    let ready = get(&local, &victim, "/readyz?verbose").await.expect_err("not ready");
    assert!(ready.contains("state") || ready.contains("500"), "{ready}");
    let metrics = get(&local, &victim, "/metrics").await.expect("metrics");
    assert!(metrics.lines().any(|line| line == "hactl_state_quarantined 1"), "{metrics}");
    local.wait_for_log(&victim, &remedy);
    assert_ne!(local.leader(), victim);
    eventually_async("the forwarder avoids it", async || get(&local, "local", "/readyz").await).await;
    write(&local, "local", number..number + 5).await;

    // The quarantine survives a restart, until the suggested command is run.
    local.ok(&["local", "kill", &victim]);
    let output =
        Command::new(HACTL).args(["run", "--data-dir"]).arg(&data_dir).stdin(Stdio::null()).output().expect("run");
    assert!(!output.status.success() && text(&output.stderr).contains(&remedy), "{}", text(&output.stderr));
    let output = Command::new(HACTL)
        .args(["cluster", "replace", &victim, "--no-start", "--data-dir"])
        .arg(&data_dir)
        .env_remove("KUBECONFIG")
        .stdin(Stdio::null())
        .output()
        .expect("run hactl");
    assert!(output.status.success(), "{}", text(&output.stderr));
    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    let expected = list_all_objects(&local.client("local").await).await;
    assert!(expected.keys().any(|name| name.ends_with("/kept-3")));
    assert_eq!(list_all_objects(&local.client(&victim).await).await, expected);
}
