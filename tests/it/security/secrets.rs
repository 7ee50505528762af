//! Tests that Secrets are encrypted in all of a master's files, that they stay out of a support bundle, and that their
//! encryption key can be rotated, also while the cluster has briefly no leader.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use nix::sys::signal::{Signal, kill};
use rpc::pb::cluster_client::ClusterClient;
use rpc::pb::rotate_request::What;
use rpc::pki::{CertificateLifetimes, PkiDir, kubeconfig, unix_now};
use serde_json::json;
use tonic::transport::Channel;

use crate::commands::diagnostics;
use crate::support::{LocalTestCluster, eventually_async, eventually_promptly};

const PLAIN: [&str; 3] = ["correct-horse-battery", "staple-in-an-annotation", "the-second-password"];

/// Collects the files under a directory that contain one of the test secrets, as plain text or base64.
fn files_with(dir: &Path, found: &mut Vec<String>) {
    use base64::Engine;
    let encoded = PLAIN.map(|plain| regex::escape(&base64::engine::general_purpose::STANDARD_NO_PAD.encode(plain)));
    let needles = regex::bytes::Regex::new(&format!("{}|{}", PLAIN.join("|"), encoded.join("|"))).expect("a pattern");
    for entry in std::fs::read_dir(dir).expect("a directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            files_with(&path, found);
            continue;
        }
        let bytes = std::fs::read(&path).unwrap_or_default();
        // A master's reserve file has 64 MiB of zeros. In a debug build, comparing is much faster than searching.
        let is_blank = bytes == vec![0_u8; bytes.len()];
        if !is_blank && needles.is_match(&bytes) {
            found.push(path.display().to_string());
        }
    }
}

fn keys(local: &LocalTestCluster) -> std::collections::BTreeSet<String> {
    let status: serde_json::Value =
        serde_json::from_str(&local.ok(&["cluster", "status", "-o", "json"])).expect("JSON");
    let members = status["members"].as_array().expect("members");
    members.iter().map(|member| member["sealingKey"].as_str().unwrap_or_default().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_encrypted_on_disk_and_keys_rotate() {
    let local = LocalTestCluster::up(3, 0);
    let api: Api<Secret> = Api::default_namespaced(local.client("local").await);
    let secret = |name: &str| -> Secret {
        serde_json::from_value(json!({
            "metadata": {"name": name, "annotations": {"note": PLAIN[1]}, "labels": {"of": "test"}},
            "stringData": {"password": PLAIN[0]},
        }))
        .expect("a Secret")
    };
    for name in ["kept", "updated", "deleted"] {
        let created = api.create(&PostParams::default(), &secret(name)).await.expect("create");
        assert_eq!(created.data.expect("data")["password"].0, PLAIN[0].as_bytes());
    }
    let patch = json!({"stringData": {"password": PLAIN[2]}});
    let patched = api.patch("updated", &PatchParams::default(), &Patch::Merge(&patch)).await.expect("patch");
    let unchanged = api.patch("updated", &PatchParams::default(), &Patch::Merge(&patch)).await.expect("patch again");
    assert_eq!(
        patched.metadata.resource_version, unchanged.metadata.resource_version,
        "writing the same again changes nothing"
    );
    api.delete("deleted", &DeleteParams::default()).await.expect("delete");

    let read = async |name: &str| {
        let mut seen = Vec::new();
        for master in local.masters() {
            let api: Api<Secret> = Api::default_namespaced(local.client(&master).await);
            let found = api.get(name).await.expect("get");
            assert_eq!(found.metadata.annotations.expect("annotations")["note"], PLAIN[1]);
            seen.push(String::from_utf8_lossy(&found.data.expect("data")["password"].0).into_owned());
        }
        seen
    };
    assert_eq!(read("kept").await, [PLAIN[0]; 3]);
    assert_eq!(read("updated").await, [PLAIN[2]; 3]);
    let table = local.ok(&["get", "secrets"]);
    let row = table.lines().find(|line| line.starts_with("kept")).expect("a row");
    assert!(row.split_whitespace().any(|cell| cell == "1"), "the number of keys is shown: {row}");

    diagnostics::check_healthy_cluster(&local, &PLAIN);

    let before = keys(&local);
    assert_eq!(before.len(), 1, "all masters seal with one key: {before:?}");
    let printed = local.ok(&["cluster", "secrets", "rotate-key"]);
    assert!(printed.contains("new key"), "{printed}");
    eventually_async("all masters seal with the new key", async || {
        let now = keys(&local);
        if now.len() == 1 && now != before { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
    assert_eq!(read("kept").await, [PLAIN[0]; 3]);
    assert_eq!(read("updated").await, [PLAIN[2]; 3]);

    // A rotation is rejected while a master is down, and that master can still read Secrets after its restart.
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    local.ok(&["local", "kill", &victim]);
    let rejected = local.fails(&["cluster", "secrets", "rotate-key"]);
    assert!(rejected.contains(&victim) && rejected.contains("start that master"), "{rejected}");
    diagnostics::check_stopped_master(&local, &victim);
    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    assert_eq!(read("kept").await, [PLAIN[0]; 3]);

    for master in local.masters() {
        local.ok(&["local", "kill", &master]);
    }
    diagnostics::check_stopped_master(&local, &victim);
    let mut found = Vec::new();
    for master in local.masters() {
        files_with(&local.dir().join(master), &mut found);
    }
    assert!(found.is_empty(), "plain text in {found:?}");
}

/// Connects to one master as an administrator. Unlike a command, the client never moves to another master.
async fn connect(local: &LocalTestCluster, master: &str) -> ClusterClient<Channel> {
    let issuers = PkiDir::new(&local.dir().join(master)).authorities().expect("issuers");
    let admin = kubeconfig::admin_credential(&issuers, &CertificateLifetimes::default(), unix_now()).expect("signed");
    let certificate = rpc::tls::ReloadableCertificate::new(&admin, "admin").expect("a pair");
    let tls = rpc::tls::api_client(&issuers.bundles().client, Some(&certificate)).expect("a client");
    let masters = rpc::client::FailoverClient::new(vec![local.address(master)], tls);
    let (_, channel) = eventually_async("it accepts a connection", async || masters.connect().await).await;
    ClusterClient::new(channel)
}

async fn rotate_token_key(mut client: ClusterClient<Channel>) -> Result<(), tonic::Status> {
    let mut steps = client.rotate(rpc::pb::RotateRequest { what: What::TokenKey.into() }).await?.into_inner();
    while !steps.message().await?.expect("a last step").done {}
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_waits_for_a_lapsed_lease_and_for_an_election() {
    const PAUSE: Duration = Duration::from_secs(1);
    let local = LocalTestCluster::up(3, 0);
    let followers_of = |leader: &str| Vec::from_iter(local.masters().into_iter().filter(|name| name != leader));

    let leader = local.leader();
    let client = connect(&local, &leader).await;
    let followers = Vec::from_iter(followers_of(&leader).iter().map(|name| local.pid(name)));
    let signal_followers = |signal| followers.iter().try_for_each(|pid| kill(*pid, signal)).expect("signalled");
    signal_followers(Signal::SIGSTOP);
    eventually_promptly("the lease lapses", || {
        let log = local.log(&leader);
        let last = log.lines().rfind(|line| line.contains(" leading=")).unwrap_or_default();
        if last.contains("leading=None") { Ok(()) } else { Err(last.to_owned()) }
    });
    let mut rotation = pin!(rotate_token_key(client));
    let during_pause = tokio::time::timeout(PAUSE, &mut rotation).await;
    signal_followers(Signal::SIGCONT);
    during_pause.expect_err("it waits for a quorum");
    rotation.await.expect("it rotates after the pause");

    let leader = local.leader();
    let client = connect(&local, &followers_of(&leader)[0]).await;
    kill(local.pid(&leader), Signal::SIGKILL).expect("killed");
    rotate_token_key(client).await.expect("the next leader rotates");
}
