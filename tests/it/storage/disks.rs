//! Tests full disks, slow disks and power loss, using a small file system, a preloaded fsync delay, and `kill -9` of
//! all masters followed by the loss of unsynced data.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use lab::{Disk, Fault, Topology};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use problem::{Code, Subject};

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::{LocalTestCluster, eventually, eventually_async};

/// Leaves less space than a disk reserve of 16 MiB.
const NEARLY_FULL: Fault = Fault::FullDisk(4 << 10);
const FULL: Fault = Fault::FullDisk(0);

/// Starts masters, of which those named in `small` have a disk of `mib` MiB.
fn up_with_small_disks(masters: usize, small: &[&str], mib: u64, reserve: &str) -> LocalTestCluster {
    let mut topology = Topology::separate(masters, 0);
    for machine in &mut topology.machines {
        if small.contains(&machine.name.as_str()) {
            machine.disk = Disk::Small(mib);
        }
    }
    LocalTestCluster::up_on(LocalTestCluster::fresh(), topology, &["--disk-reserve", reserve])
}

async fn get(local: &LocalTestCluster, master: &str, path: &str) -> Result<String, String> {
    let client = local.client(master).await;
    let request = http::Request::get(path).body(Vec::new()).expect("request");
    client.request_text(request).await.map_err(|error| error.to_string())
}

async fn metric(local: &LocalTestCluster, master: &str, name: &str) -> f64 {
    let text = get(local, master, "/metrics").await.expect("metrics");
    let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{name} in\n{text}"));
    line.rsplit_once(' ').expect("a value").1.parse().expect("a number")
}

fn member(local: &LocalTestCluster, name: &str) -> serde_json::Value {
    let status: serde_json::Value =
        serde_json::from_str(&local.ok(&["cluster", "status", "-o", "json"])).expect("status is JSON");
    let members = status["members"].as_array().expect("members").clone();
    members.into_iter().find(|member| member["name"] == name).expect("the member")
}

async fn create(local: &LocalTestCluster, master: &str, name: &str, value: &str) -> Result<(), kube::Error> {
    let api: Api<ConfigMap> = Api::default_namespaced(local.client(master).await);
    api.create(&PostParams::default(), &config_map(name, value)).await.map(drop)
}

/// Waits until a ConfigMap with a new name is committed through `master`.
async fn wait_for_write(local: &LocalTestCluster, master: &str, name: &str) {
    eventually_async(&format!("{master} takes writes again"), async || match create(local, master, name, "1").await {
        // An earlier attempt with an unknown outcome was committed.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        other => other,
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_with_a_full_disk_steps_down_and_recovers_when_there_is_space() {
    let local = up_with_small_disks(3, &["master-1"], 96, "16MiB");
    let small = local.lab.machine("master-1").expect("a machine");
    let before = local.pid("master-1");
    create(&local, "master-2", "before", "1").await.expect("create");

    small.inject(NEARLY_FULL).expect("injected");
    eventually("it says so", || local.cluster_status().find(Code::DiskFull, &Subject::master("master-1"), &[]));
    eventually("another one leads", || match local.leader() {
        leader if leader == "master-1" => Err("master-1 leads"),
        _ => Ok(()),
    });
    let ready = get(&local, "master-1", "/readyz?verbose").await.expect_err("not ready");
    assert!(ready.contains("disk") || ready.contains("500"), "{ready}");
    assert_eq!(metric(&local, "master-1", "hactl_disk_full").await, 1.0);
    for number in 0..20 {
        create(&local, "master-2", &format!("meanwhile-{number}"), &"x".repeat(10_000)).await.expect("two of three");
    }
    let rejected = create(&local, "master-1", "refused", "1").await.expect_err("no room");
    assert!(rejected.to_string().contains("full disk"), "{rejected}");
    // Fill the disk completely.
    small.inject(FULL).expect("injected");
    for number in 20..30 {
        create(&local, "master-3", &format!("meanwhile-{number}"), &"x".repeat(10_000)).await.expect("two of three");
    }
    let behind = get(&local, "master-1", "/api/v1/configmaps").await.expect_err("what was written it does not have");
    assert!(behind.contains("full disk"), "{behind}");

    small.heal(FULL).expect("healed");
    // Until it has caught up, its backlog can still grow old enough to end its readiness again.
    eventually_async("it catches up", async || get(&local, "master-1", "/api/v1/configmaps").await).await;
    local.serves("master-1").await;
    eventually("its disk is no longer reported", || local.cluster_status().check_absent(Code::DiskFull));
    create(&local, "master-1", "afterwards", "1").await.expect("create");
    let expected = list_all_objects(&local.client("master-2").await).await;
    assert_eq!(list_all_objects(&local.client("master-1").await).await, expected);
    assert_eq!(local.pid("master-1"), before, "the same process");

    // A master that starts on a completely full disk uses its reserve file.
    local.ok(&["local", "kill", "master-1"]);
    small.inject(FULL).expect("injected");
    local.ok(&["local", "start", "master-1"]);
    eventually("it says so again", || local.cluster_status().find(Code::DiskFull, &Subject::master("master-1"), &[]));
    small.heal(FULL).expect("healed");
    local.serves("master-1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn writes_survive_one_full_disk_and_are_rejected_while_a_majority_is_full() {
    let full = ["master-2", "master-3"];
    let local = up_with_small_disks(3, &full, 96, "16MiB");
    let small = full.map(|name| local.lab.machine(name).expect("a machine"));
    local.ok(&["cluster", "transfer-leadership", "master-1"]);
    let says = |name: &str, wanted: bool| {
        eventually(&format!("the status says that {name} is full: {wanted}"), || {
            let found = local.cluster_status().find(Code::DiskFull, &Subject::master(name), &[]);
            if found.is_ok() == wanted { Ok(()) } else { Err(format!("{found:?}")) }
        });
    };
    let term = member(&local, "master-1")["term"].as_u64();
    let before: Vec<Pid> = full.iter().map(|name| local.pid(name)).collect();

    // One full follower: the leader stays, and commits writes with the third master.
    small[0].inject(NEARLY_FULL).expect("injected");
    says("master-2", true);
    for number in 0..20 {
        create(&local, "master-3", &format!("one-full-{number}"), &"x".repeat(10_000)).await.expect("two of three");
    }
    assert_eq!(local.leader(), "master-1");
    assert_eq!(member(&local, "master-1")["term"].as_u64(), term, "nobody was elected");

    // A full majority: every master rejects writes at once and names the cause, even the leader, which has free space.
    small[1].inject(NEARLY_FULL).expect("injected");
    says("master-3", true);
    for master in local.masters() {
        let rejected = eventually_async(&format!("{master} refuses"), async || {
            match create(&local, &master, "refused", "1").await {
                Err(kube::Error::Api(status)) if status.code == 503 => Ok(status.message),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        assert!(rejected.contains("full disk"), "{master}: {rejected}");
        if master == "master-1" {
            assert!(rejected.contains("master-2") && rejected.contains("master-3"), "{rejected}");
        }
    }
    let written = list_all_objects(&local.client("master-1").await).await;
    assert!(written.contains_key("/api/v1/configmaps default/one-full-19"), "reads go on");

    for machine in &small {
        machine.heal(NEARLY_FULL).expect("healed");
    }
    for name in full {
        says(name, false);
        local.serves(name).await;
    }
    for master in local.masters() {
        wait_for_write(&local, &master, &format!("again-{master}")).await;
    }
    let expected = list_all_objects(&local.client("master-1").await).await;
    for (name, pid_before) in full.into_iter().zip(before) {
        local.serves(name).await;
        eventually_async(&format!("{name} has all of it"), async || {
            let all = list_all_objects(&local.client(name).await).await;
            if all == expected { Ok(()) } else { Err(format!("{} of {} objects", all.len(), expected.len())) }
        })
        .await;
        assert_eq!(local.pid(name), pid_before, "the same process");
    }
}

/// Returns random text that does not compress.
fn noise(len: usize) -> String {
    let mut random = rand::random::<u64>() | 1;
    let letters = std::iter::repeat_with(|| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        char::from(b'0' + (random % 64) as u8)
    });
    letters.filter(char::is_ascii_alphanumeric).take(len).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_disk_that_fills_up_in_the_middle_of_a_write_loses_nothing_acknowledged() {
    // The reserve is too small to stop writes before the disk is full.
    let local = up_with_small_disks(1, &["master-1"], 128, "1MiB");
    let small = local.lab.machine("master-1").expect("a machine");
    let fault = Fault::FullDisk(8 << 10);
    let before = local.pid("master-1");
    let mut acknowledged = Vec::new();
    let mut refusals = 0;
    for round in 0..2 {
        small.inject(fault).expect("injected");
        for number in 0..60 {
            let name = format!("thing-{round}-{number}");
            match create(&local, "master-1", &name, &noise(400_000)).await {
                Ok(()) => acknowledged.push(name),
                Err(_) => {
                    refusals += 1;
                    break;
                }
            }
        }
        assert_eq!(local.pid("master-1"), before, "the process stays up");
        small.heal(fault).expect("healed");
        local.serves("master-1").await;
        wait_for_write(&local, "master-1", &format!("again-{round}")).await;
    }
    assert!(refusals > 0, "the disk was never full");
    let client = local.client("master-1").await;
    let all = list_all_objects(&client).await;
    for name in &acknowledged {
        assert!(all.contains_key(&format!("/api/v1/configmaps default/{name}")), "{name} was acknowledged");
    }
    // The objects also survive a restart.
    local.ok(&["local", "kill", "master-1"]);
    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;
    let client = local.client("master-1").await;
    assert!(list_all_objects(&client).await.len() >= all.len());
}

/// Starts three masters whose syncs the lab can delay and record.
fn up_with_shim() -> LocalTestCluster {
    let mut topology = Topology::separate(3, 0);
    for machine in &mut topology.machines {
        machine.shim = true;
    }
    LocalTestCluster::up_on(LocalTestCluster::fresh(), topology, &[])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_is_reported_and_causes_no_election() {
    let local = up_with_shim();
    let leader = local.leader();
    let term = member(&local, &leader)["term"].as_u64().expect("a term");
    let slow = |names: &[String]| {
        for name in names {
            local.lab.machine(name).expect("a machine").inject(Fault::SlowDisk(500)).expect("injected");
        }
    };
    // First slow down only the leader's disk, then all disks.
    for (round, names) in [vec![leader.clone()], local.masters()].iter().enumerate() {
        slow(names);
        let writes = (0..15).map(|number| {
            let local = &local;
            let leader = &leader;
            async move { create(local, leader, &format!("slow-{round}-{number}"), "1").await.expect("slow, but done") }
        });
        let writes: Vec<_> = writes.collect();
        for write in writes {
            write.await;
        }
        assert_eq!(local.leader(), leader, "round {round}");
        assert_eq!(member(&local, &leader)["term"].as_u64(), Some(term), "no election in round {round}");
    }
    for name in local.masters() {
        eventually("it says so", || {
            let member = member(&local, &name);
            let problems = member["problems"].as_array().expect("problems");
            let reported = problems.iter().any(|problem| problem["code"] == Code::DiskSlow.as_str());
            let figure = member["disk"]["syncP50Us"].as_u64().unwrap_or_default();
            if reported && figure >= 500_000 { Ok(()) } else { Err(member.to_string()) }
        });
        eventually_async("so do its metrics", async || {
            match metric(&local, &name, "hactl_disk_sync_median_seconds").await {
                median if median >= 0.5 => Ok(()),
                median => Err(median),
            }
        })
        .await;
        assert!(metric(&local, &name, "hactl_raft_fsync_seconds_count").await > 0.0);
    }
    // Other fsyncs must not delay heartbeats either. A key rotation requested at a follower writes keys on every
    // master.
    let follower = local.masters().into_iter().find(|name| *name != leader).expect("a follower");
    local.ok(&["cluster", "secrets", "rotate-key", "--context", &follower]);
    assert_eq!(member(&local, &leader)["term"].as_u64(), Some(term));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_loss_on_all_masters_loses_no_acknowledged_write() {
    let local = up_with_shim();
    let masters = local.masters();
    for name in &masters {
        local.lab.machine(name).expect("a machine").record_syncs().expect("recording");
    }
    let pids: Vec<Pid> = masters.iter().map(|name| local.pid(name)).collect();
    let mut writers = Vec::new();
    for (at, name) in masters.iter().enumerate() {
        let api: Api<ConfigMap> = Api::default_namespaced(local.client(name).await);
        writers.push(tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                let name = format!("w{at}-{number}");
                match api.create(&PostParams::default(), &config_map(&name, &"x".repeat(2000))).await {
                    Ok(_) => acknowledged.push(name),
                    Err(_) => break,
                }
            }
            acknowledged
        }));
    }
    let some: Api<ConfigMap> = Api::default_namespaced(local.client(&masters[0]).await);
    eventually_async("some are written", async || match some.get_opt("w1-40").await {
        Ok(Some(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    for pid in pids {
        kill(pid, Signal::SIGKILL).expect("kill");
    }
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged
            .extend(tokio::time::timeout(Duration::from_secs(60), writer).await.expect("ends").expect("no panic"));
    }
    eventually("all are dead", || {
        let status = local.status();
        let alive = status["masters"].as_array().expect("masters").iter().any(|master| !master["pid"].is_null());
        if alive { Err(status.to_string()) } else { Ok(()) }
    });
    for name in &masters {
        local.lab.machine(name).expect("a machine").lose_unsynced_data().expect("truncated");
    }
    for name in &masters {
        local.ok(&["local", "start", name]);
    }
    for name in &masters {
        local.serves(name).await;
        let all = list_all_objects(&local.client(name).await).await;
        for object in &acknowledged {
            assert!(all.contains_key(&format!("/api/v1/configmaps default/{object}")), "{object} on {name}");
        }
    }
    assert!(acknowledged.len() > 40);
}
