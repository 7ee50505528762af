//! Tests adding, removing and replacing masters and transferring leadership, through the command line.

use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::{HACTL, LocalTestCluster, eventually, eventually_async, text};

fn status(local: &LocalTestCluster) -> serde_json::Value {
    serde_json::from_str(&local.ok(&["cluster", "status", "-o", "json"])).expect("JSON")
}

/// Returns the first status without problems.
fn wait_until_healthy(local: &LocalTestCluster) -> serde_json::Value {
    eventually("nothing is wrong", || {
        let status = status(local);
        if status["problems"] == serde_json::json!([]) { Ok(status) } else { Err(status.to_string()) }
    })
}

fn member<'a>(status: &'a serde_json::Value, name: &str) -> Option<&'a serde_json::Value> {
    status["members"].as_array().expect("members").iter().find(|member| member["name"] == name)
}

pub(super) fn replace(local: &LocalTestCluster, name: &str, arguments: &[&str]) -> Output {
    Command::new(HACTL)
        .args(["cluster", "replace", "--no-start", "--data-dir"])
        .arg(local.dir().join(name))
        .args(arguments)
        .env_remove("KUBECONFIG")
        .stdin(Stdio::null())
        .output()
        .expect("run hactl")
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_a_lost_database_is_replaced_and_a_master_is_removed() {
    let local = LocalTestCluster::up(3, 0);
    for to in ["master-2", "master-3", "master-1"] {
        let printed = local.ok(&["cluster", "transfer-leadership", to]);
        assert_eq!(printed, format!("{to} leads\n"));
        assert_eq!(status(&local)["leader"], *to);
    }
    assert!(local.fails(&["cluster", "transfer-leadership", "nobody"]).contains("there is no master nobody"));
    let printed = local.ok(&["cluster", "transfer-leadership"]);
    assert!(!printed.contains("master-1 "), "{printed}");
    local.ok(&["cluster", "transfer-leadership", "master-1"]);

    let api: Api<ConfigMap> = Api::default_namespaced(local.client("local").await);
    for number in 0..20 {
        api.create(&PostParams::default(), &config_map(&format!("kept-{number}"), "1")).await.expect("create");
    }

    // A healthy master is not replaced, either locally or from another machine. One with a slow disk can.
    wait_until_healthy(&local);
    let needless = replace(&local, "master-2", &[]);
    assert!(needless.status.success() && text(&needless.stderr).contains("nothing to replace"), "{needless:?}");
    local.serves("master-2").await;
    assert_eq!(local.log("master-2").matches("master stopped").count(), 0, "it was left alone");
    local.ok(&["local", "kill", "master-2"]);
    let rejected = replace(&local, "master-2", &["master-3"]);
    assert!(!rejected.status.success());
    assert!(text(&rejected.stderr).contains("answers, so it is not dead"), "{}", text(&rejected.stderr));

    // After its database is lost, one command without arguments makes the machine a new member.
    let data = local.dir().join("master-2");
    std::fs::remove_dir_all(data.join("state")).expect("remove");
    std::fs::write(data.join("log.synced"), "damaged").expect("write");
    let old_id = member(&status(&local), "master-2").expect("listed")["id"].as_u64().expect("an id");

    // Transferring leadership to the dead master fails without causing an election.
    let before = status(&local);
    let error = local.fails(&["cluster", "transfer-leadership", "master-2"]);
    assert!(error.contains("master-2") && error.contains("does not answer, so it cannot lead"), "{error}");
    let term = |status: &serde_json::Value| member(status, "master-1").expect("listed")["term"].clone();
    let after = status(&local);
    assert_eq!((&after["leader"], term(&after)), (&before["leader"], term(&before)), "no election");

    // With one of three masters dead, no other may be removed.
    let error = eventually("the removal is judged by who answers", || {
        let output = local.hactl(&["cluster", "remove", "master-3"]);
        let error = text(&output.stderr);
        if output.status.success() || !error.contains("majority") { Err(error) } else { Ok(error) }
    });
    assert!(error.contains("start master-2 first"), "{error}");

    let output = replace(&local, "master-2", &[]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(data.join(format!("replaced-{old_id}/log")).exists(), "the old database is put aside");
    local.ok(&["local", "start", "master-2"]);
    local.serves("master-2").await;
    let id = eventually("the new member votes", || {
        let status = status(&local);
        match member(&status, "master-2") {
            Some(found) if found["voter"] == true => Ok(found["id"].as_u64().expect("an id")),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(id > old_id);
    let expected = list_all_objects(&local.client("master-1").await).await;
    assert!(expected.keys().any(|name| name.ends_with("/kept-19")));
    assert_eq!(list_all_objects(&local.client("master-2").await).await, expected);
    assert_eq!(status(&local)["members"].as_array().map(Vec::len), Some(3));

    // Removing the leader transfers leadership first. The removed master can no longer start.
    let leader = local.leader();
    let printed = local.ok(&["cluster", "remove", &leader]);
    assert!(printed.contains(&format!("{leader} (member ")), "{printed}");
    local.ok(&["local", "kill", &leader]);
    let status = status(&local);
    assert_eq!(status["members"].as_array().map(Vec::len), Some(2));
    assert!(member(&status, &leader).is_none() && status["leader"].is_string());
    eventually_async("writes go on", async || {
        match api.create(&PostParams::default(), &config_map("after", "1")).await {
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            other => other.map(drop).map_err(|error| error.to_string()),
        }
    })
    .await;
    let error = local.fails(&["local", "start", &leader]);
    assert!(error.contains("was removed from cluster") && error.contains("hactl cluster leave --force"), "{error}");
    let removed = local.dir().join(&leader);
    local.ok(&["cluster", "leave", "--force", "--data-dir", removed.to_str().expect("a path")]);
}

#[test]
fn up_replaces_a_master_whose_data_dir_is_gone() {
    let local = LocalTestCluster::up(3, 0);
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    let before = member(&status(&local), &victim).expect("listed")["id"].clone();
    local.ok(&["local", "kill", &victim]);
    std::fs::remove_dir_all(local.dir().join(&victim)).expect("remove");
    let error = local.fails(&["local", "start", &victim]);
    assert!(error.contains("has no data any more") && error.contains("hactl local up --dir"), "{error}");
    local.ok(&["local", "up"]);
    let after = wait_until_healthy(&local);
    assert_eq!(after["members"].as_array().map(Vec::len), Some(3), "{after}");
    assert_ne!(member(&after, &victim).expect("listed")["id"], before, "under an id of its own");
}

#[test]
fn deleting_a_local_cluster_keeps_volumes_and_other_files_unless_they_are_named() {
    let local = LocalTestCluster::up(1, 0);
    let orders = local.dir().join("master-1/volumes/pvc-1/orders");
    let notes = local.dir().join("notes.txt");
    std::fs::create_dir_all(orders.parent().expect("a parent")).expect("a volume");
    [&orders, &notes].iter().for_each(|file| std::fs::write(file, "precious").expect("write"));
    let names = |dir: &std::path::Path| {
        let entries = std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").file_name());
        entries.map(|name| name.to_string_lossy().into_owned()).collect::<std::collections::BTreeSet<_>>()
    };
    let printed = local.ok(&["local", "down", "--delete"]);
    assert!(printed.contains("master-1/volumes") && printed.contains("notes.txt") && orders.exists(), "{printed}");
    assert_eq!(Vec::from_iter(names(&local.dir().join("master-1"))), ["volumes"]);
    local.ok(&["local", "up", "--masters", "1", "--nodes", "0"]);
    local.ok(&["local", "down", "--delete", "--delete-volumes"]);
    let (keys, others): (Vec<_>, Vec<_>) =
        names(local.dir()).into_iter().partition(|name| name.starts_with("recovery-until-"));
    assert_eq!(others, ["notes.txt"]);
    assert!(!keys.is_empty() && printed.contains("kept the recovery key"), "{printed}");
}

#[test]
fn the_last_master_leaves_only_with_delete_last_copy() {
    let local = LocalTestCluster::up(1, 0);
    let data = local.dir().join("master-1");
    let leave = |extra: &[&str]| {
        let mut command = Command::new(HACTL);
        command.args(["cluster", "leave", "--data-dir"]).arg(&data).args(extra).env_remove("KUBECONFIG");
        command.stdin(Stdio::null()).output().expect("run hactl")
    };
    local.kubectl(&["create", "configmap", "kept"]);
    let output = leave(&[]);
    let error = text(&output.stderr);
    assert!(!output.status.success() && error.contains("this is the last master"), "{error}");
    assert!(error.contains("nothing was changed") && error.contains("--force"), "{error}");
    assert!(error.find("this is the last master") < error.find("nothing was changed"), "{error}");
    let output = leave(&["--force"]);
    assert!(!output.status.success() && text(&output.stderr).contains("--delete-last-copy"), "{output:?}");
    assert!(local.ok(&["get", "cm"]).contains("kept"), "it serves as before");
    let snapshot = eventually("the first automatic snapshot is saved", || {
        let status = local.ok(&["cluster", "status"]);
        let line = status.lines().find(|line| line.starts_with("Last automatic snapshot: "));
        line.and_then(|line| line.split_once("master-1:")).map(|(_, path)| path.to_owned()).ok_or(status.clone())
    });
    let output = leave(&["--force", "--delete-last-copy"]);
    assert!(output.status.success() && !data.join("pki").exists(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("kept the automatic snapshots"), "{}", text(&output.stdout));
    assert_eq!(std::fs::read_dir(&data).expect("the data dir").count(), 1, "nothing else is kept");
    let key = local.dir().join("recovery.key");
    local.ok(&["cluster", "snapshot", "verify", &snapshot, "--recovery-key-file", key.to_str().expect("a path")]);
    assert!(text(&output.stderr).contains("continuing because of --force"), "{}", text(&output.stderr));
    assert!(local.status()["masters"][0]["pid"].is_null(), "its process ended");
}

/// The first master's kubeconfig was written when it was the only master, so it names no other.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_master_finds_the_others_when_its_database_is_lost() {
    let local = LocalTestCluster::up(3, 0);
    local.ok(&["local", "kill", "master-1"]);
    let data = local.dir().join("master-1");
    std::fs::remove_dir_all(data.join("state")).expect("remove");
    std::fs::write(data.join("log.synced"), "damaged").expect("write");
    let output = replace(&local, "master-1", &[]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_on_a_stopped_first_master_use_the_masters_that_joined_later() {
    let local = LocalTestCluster::up(3, 0);
    local.ok(&["local", "kill", "master-1"]);
    local.serves("master-2").await;
    local.serves("master-3").await;

    let data = local.dir().join("master-1");
    let data = data.to_str().expect("UTF-8");
    assert!(local.ok(&["get", "namespaces", "--data-dir", data]).contains("kube-system"));
    assert!(local.ok(&["cluster", "status", "--data-dir", data]).contains("master-3"));
    local.ok(&["cluster", "token", "list", "--data-dir", data]);
    let rejected = local.fails(&["what-if", "node/absent", "--data-dir", data]);
    assert!(rejected.contains("absent"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_master_that_knows_only_a_follower_finds_the_leader() {
    let local = LocalTestCluster::up_with(3, 0, &["--service-cluster-ip-range", "10.55.0.0/16"]);
    local.ok(&["local", "kill", "master-2"]);
    let data = local.dir().join("master-2");
    std::fs::remove_dir_all(&data).expect("remove");
    let token: serde_json::Value =
        serde_json::from_str(&local.ok(&["cluster", "token", "create", "--master", "-o", "json"])).expect("JSON");
    let plan = local.plan();
    let address = local.address("master-1");
    let [api, peer] = ["api", "peer"].map(|port| format!("127.0.0.1:{}", plan["masters"][1][port]));
    let address_arguments =
        ["--node-name", "master-2", "--advertise", "127.0.0.1", "--listen-api", &api, "--listen-peer", &peer];
    let join_arguments = ["master-2", "--from", &address, "--token", token["token"].as_str().expect("a token")];
    // A rejected replacement leaves the dead master's membership intact.
    let others = ["--node-name", "master-2", "--advertise", &address, "--listen-api", &api, "--listen-peer", &peer];
    let output = replace(&local, "master-2", &[&join_arguments[..], &others[..]].concat());
    let error = text(&output.stderr);
    assert!(!output.status.success() && error.contains("has that address already"), "{error}");
    assert!(!data.exists() && member(&status(&local), "master-2").is_some(), "nothing has changed");
    let output = replace(&local, "master-2", &[&join_arguments[..], &address_arguments[..]].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let read = |name: &str| -> serde_json::Value {
        serde_json::from_slice(&std::fs::read(data.join(name)).expect("read")).expect("JSON")
    };
    assert_eq!(
        read("hactl.json")["settings"]["service-cluster-ip-range"],
        "10.55.0.0/16",
        "what init fixed was handed to it"
    );

    local.ok(&["cluster", "transfer-leadership", "master-1"]);
    let file = data.join("master.json");
    let mut master_file = read("master.json");
    let members = master_file["members"].as_array_mut().expect("members");
    assert_eq!(members.len(), 2, "those that are members now: {members:?}");
    members.retain(|member| member["name"] == "master-3");
    std::fs::write(&file, master_file.to_string()).expect("write");
    local.ok(&["local", "start", "master-2"]);
    eventually("it votes", || {
        let output = local.hactl(&["cluster", "status", "-o", "json"]);
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|_| text(&output.stderr))?;
        match member(&status, "master-2") {
            Some(found) if found["voter"] == true => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Returns the PID of a master of the local cluster.
fn pid(local: &LocalTestCluster, master: &str) -> i32 {
    let status = local.status();
    let masters = status["masters"].as_array().expect("masters");
    let found = masters.iter().find(|one| one["name"] == master).expect("the master");
    i32::try_from(found["pid"].as_i64().expect("a pid")).expect("a pid")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_stop_of_the_leader_costs_each_client_at_most_one_retry() {
    const WRITERS: usize = 8;
    let local = LocalTestCluster::up(3, 0);
    let leader = local.leader();
    let ended = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicUsize::new(0));
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let api: Api<ConfigMap> = Api::default_namespaced(local.client("local").await);
        let ended = ended.clone();
        let written = written.clone();
        writers.push(tokio::spawn(async move {
            let mut failures: Vec<String> = Vec::new();
            for number in 0.. {
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                let name = format!("w{writer}-{number}");
                let mut tries = 0;
                loop {
                    match api.create(&PostParams::default(), &config_map(&name, "1")).await {
                        Ok(_) => break,
                        // This is the retry of a write that succeeded but whose response was lost.
                        Err(kube::Error::Api(status)) if status.code == 409 && tries > 0 => break,
                        Err(error) => {
                            tries += 1;
                            failures.push(error.to_string());
                            // Honor the response's Retry-After, as real clients do.
                            if matches!(&error, kube::Error::Api(status) if status.code == 503) {
                                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                            }
                        }
                    }
                }
                written.fetch_add(1, Ordering::Relaxed);
            }
            failures
        }));
    }
    let enough = async |count: usize| {
        eventually_async("the writers write", async || {
            let now = written.load(Ordering::Relaxed);
            if now >= count { Ok(()) } else { Err(now) }
        })
        .await;
    };
    enough(50).await;
    let process = nix::unistd::Pid::from_raw(pid(&local, &leader));
    nix::sys::signal::kill(process, nix::sys::signal::Signal::SIGTERM).expect("a signal");
    eventually("it ends", || if nix::sys::signal::kill(process, None).is_err() { Ok(()) } else { Err("it runs") });
    enough(written.load(Ordering::Relaxed) + 100).await;
    ended.store(true, Ordering::Relaxed);
    for writer in writers {
        let failures = writer.await.expect("no panic");
        assert!(failures.len() <= 1, "{} failures: {failures:?}", failures.len());
    }
    let log = local.log(&leader);
    assert!(log.contains("master stopped") && !log.contains("failed to transfer leadership"), "{log}");
}

#[test]
fn the_replacement_of_a_master_that_was_a_node_is_a_node() {
    let local = LocalTestCluster::up(3, 0);
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    let installation = |name: &str| -> serde_json::Value {
        serde_json::from_slice(&std::fs::read(local.dir().join(name).join("hactl.json")).expect("read")).expect("JSON")
    };
    let manifest = local.dir().join("node.json");
    let node = serde_json::json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": victim, "labels": {"disk": "ssd"}},
        "spec": {"taints": [
            {"key": "dedicated", "effect": "NoSchedule"},
            {"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"},
        ]},
    });
    std::fs::write(&manifest, node.to_string()).expect("write");
    local.kubectl(&["create", "-f", manifest.to_str().expect("a path")]);

    let created = local.ok(&["cluster", "token", "create", "--master", "-o", "json"]);
    let created: serde_json::Value = serde_json::from_str(&created).expect("JSON");
    let token = created["token"].as_str().expect("a token");
    let survivor = local.masters().into_iter().find(|name| *name != victim).expect("another master");
    let address = |name: &str, port: &str| installation(name)["master"][port].as_str().expect("an address").to_owned();
    let from = address(&survivor, "advertise_api");
    let api = address(&victim, "advertise_api");
    let peer = address(&victim, "advertise_peer");
    local.ok(&["local", "kill", &victim]);

    let identity = [victim.as_str(), "--node-name", &victim, "--from", &from, "--token", token];
    let addresses = ["--advertise", "127.0.0.1", "--listen-api", &api, "--listen-peer", &peer];
    let output = replace(&local, "new", &[&identity[..], &addresses[..]].concat());
    assert!(output.status.success(), "{output:?}");
    let uid = local.kubectl(&["get", "node", &victim, "-o", "jsonpath={.metadata.uid}"]);
    assert_eq!(installation("new")["node"]["uid"], uid.trim(), "{output:?}");

    let kept = local.kubectl(&["get", "node", &victim, "-o", "jsonpath={.metadata.labels.disk} {.spec.taints[*].key}"]);
    assert!(kept.starts_with("ssd") && kept.contains("dedicated") && !kept.contains("out-of-service"), "{kept}");
}

#[test]
fn a_running_master_becomes_a_node_without_a_token() {
    let local = LocalTestCluster::up(1, 0);
    local.kubectl(&["create", "configmap", "kept"]);
    let address = local.address("master-1");
    let join = |name: &str| {
        let data_dir = local.dir().join(name).display().to_string();
        let engine = "--docker-host=unix:///nonexistent/docker.sock";
        local.hactl(&["cluster", "join", &address, "--node", engine, "--data-dir", &data_dir])
    };
    let stranger = join("stranger");
    assert!(text(&stranger.stderr).contains("--token is required"), "{stranger:?}");

    let joined = join("master-1");
    assert!(joined.status.success(), "{joined:?}");
    eventually("its kubelet reports", || {
        let nodes = text(&local.hactl(&["get", "nodes", "-o", "json"]).stdout);
        if nodes.contains("kubernetes.io/arch") { Ok(()) } else { Err(nodes) }
    });
    assert!(local.ok(&["get", "cm"]).contains("kept"));

    let again = join("master-1");
    assert!(text(&again.stderr).contains("is the node master-1 already"), "{again:?}");
    crate::support::leave_cluster(&local.dir().join("master-1"));
}
