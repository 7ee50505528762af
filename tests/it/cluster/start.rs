//! Tests that invalid starts fail with the cause and the remedy, and that valid ones succeed.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::{HACTL, LocalTestCluster, eventually, run, text};

fn fails(arguments: &[&str], dir: &Path) -> String {
    // The timeout stops the process if it starts after all.
    let output = Command::new("timeout")
        .args(["30", HACTL])
        .args(arguments)
        .arg("--data-dir")
        .arg(dir)
        .env_remove("KUBECONFIG")
        .stdin(Stdio::null())
        .output()
        .expect("run hactl");
    assert_ne!(output.status.code(), Some(124), "{arguments:?} started");
    assert!(!output.status.success(), "{arguments:?} succeeded");
    text(&output.stderr)
}

/// Returns a CIDR that overlaps the first network to which this host has a route, or `None` if it has none.
fn network_of_this_host() -> Option<String> {
    let routes = std::fs::read_to_string("/proc/net/route").expect("routes");
    let networks = routes.lines().skip(1).map(|line| line.split_whitespace().nth(1).expect("a destination"));
    let first = networks.into_iter().find(|destination| *destination != "00000000")?;
    let [_, _, second, first] = u32::from_str_radix(first, 16).expect("hexadecimal").to_be_bytes();
    Some(format!("{first}.{second}.0.0/16"))
}

#[test]
fn failed_starts_name_the_cause_and_the_remedy() {
    let dir = tempfile::tempdir().expect("dir");
    let data = dir.path().join("data");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let taken = taken.local_addr().map(|address| (taken, address.to_string())).expect("address");

    let error = fails(&["run"], &data);
    assert!(error.contains("hactl cluster init"), "{error}");

    let init = ["cluster", "init", "--foreground", "--node-name", "m", "--advertise", "127.0.0.1"];
    let with = |extra: &[&str]| {
        let mut all = init.to_vec();
        all.extend(extra);
        fails(&all, &data)
    };
    // The token is well formed but is never sent to a master.
    let token = rpc::token::JoinToken::generate(&"0".repeat(64)).expect("a token").to_string();
    let join = ["cluster", "join", "127.0.0.1:1", "--token", &token, "--master", "--foreground", "--node-name", "m"];
    let join = [&join[..], &["--advertise", "127.0.0.1"]].concat();
    for (port, other) in [("--listen-api", "--listen-peer"), ("--listen-peer", "--listen-api")] {
        for command in [&init[..], &join[..]] {
            let error = fails(&[command, &[port, &taken.1, other, "127.0.0.1:0"]].concat(), &data);
            assert!(error.contains(&taken.1) && error.contains("ss -ltnp") && error.contains(port), "{error}");
        }
    }
    let error = with(&["--cluster-cidr", "198.18.0.0/16", "--service-cluster-ip-range", "198.18.255.0/24"]);
    assert!(error.contains("overlap") && error.contains("--service-cluster-ip-range"), "{error}");
    if let Some(network) = network_of_this_host() {
        for (setting, other) in
            [("--cluster-cidr", "--service-cluster-ip-range"), ("--service-cluster-ip-range", "--cluster-cidr")]
        {
            let error = with(&[setting, &network, other, "198.18.0.0/16"]);
            assert!(error.contains("overlaps") && error.contains(setting), "{error}");
        }
    }
    let error = with(&["--raft-heartbeat-interval", "soon"]);
    assert!(error.contains("--raft-heartbeat-interval"), "{error}");

    let file = dir.path().join("hactl.yaml");
    std::fs::write(&file, "log: info\nheartbeet: 40ms\n").expect("write");
    let error = with(&["--config", file.to_str().expect("a path")]);
    assert!(error.contains("hactl.yaml:2: unknown setting `heartbeet`"), "{error}");
    assert!(!data.exists(), "nothing half made is left");
}

#[test]
fn local_up_is_idempotent() {
    let local = LocalTestCluster::up(1, 0);
    let before = (local.plan(), local.status()["masters"][0]["pid"].clone());
    local.ok(&["local", "up", "--masters", "1", "--nodes", "0"]);
    assert_eq!((local.plan(), local.status()["masters"][0]["pid"].clone()), before);
    let error = local.fails(&["local", "kill", "master-9"]);
    assert!(error.contains("master-1"), "{error}");
    let error = local.fails(&["local", "up", "--masters", "2", "--nodes", "0"]);
    assert!(error.contains("1, 3, 5 or 7"), "{error}");
}

#[test]
fn local_up_returns_when_pods_can_be_created() {
    let local = LocalTestCluster::up(1, 0);
    local.kubectl(&["get", "serviceaccount", "default"]);
    local.kubectl(&["run", "first", "--image", "unused"]);
}

/// Converts a value from `docs/reference/settings.md` to the unit used in `/metrics`: bytes, seconds or a count.
fn number(value: &str) -> f64 {
    let unit = value.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let digits: f64 = value[..value.len() - unit.len()].parse().expect("a number");
    let times = match unit {
        "" | "s" => 1.0,
        "ms" => 0.001,
        "m" => 60.0,
        "h" => 3600.0,
        "KiB" => 1024.0,
        "MiB" => 1_048_576.0,
        "GiB" => 1_073_741_824.0,
        other => panic!("{other} in {value}"),
    };
    digits * times
}

#[tokio::test(flavor = "multi_thread")]
async fn every_limit_is_exported_as_a_metric() {
    // The defaults of the last two depend on the machine's memory.
    let flags = ["--max-requests-inflight", "1234", "--store-quota", "100MiB", "--history-bytes", "20MiB"];
    let local = LocalTestCluster::up_with(1, 0, &flags);
    let request = http::Request::get("/metrics").body(Vec::new()).expect("request");
    let metrics = local.client("local").await.request_text(request).await.expect("metrics");
    let shown = |setting: &str| -> Option<f64> {
        let name = format!("hactl_bound{{setting=\"{setting}\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&name)).and_then(|value| value.parse().ok())
    };
    let bounds = ["disk-", "raft-log-", "history-", "store-quota", "event-ttl", "api-", "max-requests-", "http2-"];
    let mut count = 0;
    for setting in daemon::settings::definitions() {
        let label = setting.name;
        if bounds.iter().any(|bound| label.starts_with(bound)) {
            let given = flags.chunks(2).find(|flag| flag[0] == format!("--{label}")).map(|flag| flag[1]);
            let wanted = number(given.or(setting.default).expect(label));
            assert_eq!(shown(label), Some(wanted), "{label}");
            count += 1;
        }
    }
    let memory = ::settings::MemoryLimits::new(base::memory::limit_bytes().expect("the memory"));
    let large_bodies = (memory.body_bytes / (3 << 20)).to_string();
    let without_setting = [
        ("max-requests-inflight-per-user", "617"),
        ("raft-log-bytes", "64MiB"),
        ("raft-batch-bytes", "2MiB"),
        ("api-body", "3MiB"),
        ("api-large-bodies", large_bodies.as_str()),
        ("max-requests-inflight-system", "200"),
        ("api-administrators", "20"),
        ("api-watches", "20000"),
        ("api-watches-per-user", "12000"),
        ("api-streaming-sessions", "1000"),
        ("api-streaming-sessions-per-user", "200"),
        ("api-handshakes", "256"),
        ("api-node-handshakes", "256"),
        ("api-handshake-timeout", "10s"),
        ("api-header-timeout", "30s"),
        ("api-idle-timeout", "5m"),
        ("api-stall-timeout", "1m"),
    ];
    for (label, value) in without_setting {
        assert_eq!(shown(label), Some(number(value)), "{label}");
        count += 1;
    }
    assert!(count > 20, "{count} limits");
}

#[test]
fn local_start_waits_until_the_master_serves_or_reports_its_exit() {
    let local = LocalTestCluster::up(1, 0);
    local.ok(&["local", "kill", "master-1"]);
    let taken = std::net::TcpListener::bind(local.address("master-1")).expect("bind");
    let error = local.fails(&["local", "start", "master-1"]);
    assert!(error.contains("master-1 ended: ") && error.contains("--listen-api"), "{error}");
    assert!(!error.contains("started"), "{error}");
    let address = taken.local_addr().expect("an address");
    drop(taken);
    // A child of another test holds a copy of the listener until it calls `exec`.
    eventually("the port is closed", || std::net::TcpStream::connect(address).err().ok_or("it is open"));

    // The master accepts connections immediately, because `local start` waited for it.
    local.ok(&["local", "start", "master-1"]);
    std::net::TcpStream::connect(local.address("master-1")).expect("it serves");

    local.ok(&["local", "kill", "master-1"]);
    let data = local.dir().join("master-1");
    std::fs::remove_file(data.join("pki/seal.key")).expect("remove");
    let error = local.fails(&["local", "start", "master-1"]);
    assert!(error.contains("seal.key") && !error.contains("--listen-api"), "why it ended this time: {error}");
    let started = local.hactl(&["local", "start", "master-1", "--no-wait"]);
    assert!(started.status.success(), "{}", text(&started.stderr));
}

#[test]
fn a_master_serves_although_its_log_cannot_be_written() {
    let local = LocalTestCluster::up(1, 0);
    local.ok(&["local", "kill", "master-1"]);
    let full = std::fs::File::options().write(true).open("/dev/full").expect("open /dev/full");
    let mut command = Command::new("timeout");
    command.args(["300", HACTL, "run", "--data-dir"]).arg(local.dir().join("master-1"));
    let mut master = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(full).spawn().expect("run hactl");
    eventually("the master serves", || {
        assert_eq!(master.try_wait().expect("its status"), None, "the master exited");
        let output = local.hactl(&["get", "namespace", "default"]);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    });
    // `timeout` passes the signal on.
    run("kill", &[&master.id().to_string()]);
    master.wait().expect("the master exits");
}

#[test]
fn a_second_process_on_one_data_dir_is_rejected() {
    let local = LocalTestCluster::up(1, 0);
    let error = fails(&["run"], &local.dir().join("master-1"));
    assert!(error.contains("another `hactl run` uses"), "{error}");
}

#[test]
fn a_data_dir_of_another_cluster_is_rejected() {
    let one = LocalTestCluster::up(1, 0);
    let other = LocalTestCluster::up(1, 0);
    one.ok(&["local", "kill", "master-1"]);
    other.ok(&["local", "kill", "master-1"]);
    let data = one.dir().join("master-1");
    let foreign = other.dir().join("master-1");
    let id = |dir: &Path| -> String {
        let text = std::fs::read(dir.join("hactl.json")).expect("hactl.json");
        let installation: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
        installation["cluster_id"].as_str().expect("an id").to_owned()
    };
    let ours = id(&data);
    let theirs = id(&foreign);

    // Neither `init` nor `join` accepts a data directory that is in use.
    let token = rpc::token::JoinToken::generate(&"0".repeat(64)).expect("a token").to_string();
    let name = ["--foreground", "--node-name", "m"];
    let ranges = ["--cluster-cidr", "198.18.0.0/16", "--service-cluster-ip-range", "198.19.0.0/17"];
    let free = [&["--listen-api", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"][..], &ranges].concat();
    let init = [&["cluster", "init", "--advertise", "127.0.0.1"][..], &free[..]].concat();
    let join = ["cluster", "join", "127.0.0.1:1", "--token", &token];
    for command in [&init[..], &join[..]] {
        let error = fails(&[command, &name].concat(), &data);
        assert!(error.contains(&format!("already belongs to cluster {ours} as `master-1`")), "{error}");
        assert!(error.contains("hactl cluster leave"), "{error}");
    }

    // Swap in another cluster's log, and then also its keys.
    std::fs::rename(data.join("log"), data.join("own-log")).expect("move");
    std::fs::rename(foreign.join("log"), data.join("log")).expect("move");
    let error = fails(&["run"], &data);
    let whose = format!("belongs to member 1 of cluster {theirs}, but this is member 1 of cluster {ours}");
    assert!(error.contains(&whose), "{error}");
    std::fs::rename(data.join("pki"), data.join("own-pki")).expect("move");
    std::fs::rename(foreign.join("pki"), data.join("pki")).expect("move");
    let error = fails(&["run"], &data);
    assert!(error.contains(&format!("of cluster {theirs}")) && error.contains("give its own --data-dir"), "{error}");
}

#[test]
fn settings_fixed_by_init_cannot_be_changed_on_any_machine() {
    let local = LocalTestCluster::up(1, 0);
    let file = local.dir().join("hactl.yaml");
    std::fs::write(&file, "log: info\nservice-cluster-ip-range: 10.97.0.0/16\n").expect("write");
    let file = file.to_str().expect("a path");
    let place =
        "hactl.yaml:2: service-cluster-ip-range = 10.97.0.0/16, but `hactl cluster init` fixed it at 10.96.0.0/16";

    let response: serde_json::Value =
        serde_json::from_str(&local.ok(&["cluster", "token", "create", "--node", "-o", "json"])).expect("JSON");
    let address = local.address("master-1");
    let dir = tempfile::tempdir().expect("dir");
    let token = response["token"].as_str().expect("a token");
    let join = ["cluster", "join", &address, "--token", token, "--foreground", "--node-name", "n", "--config", file];
    let error = fails(&join, &dir.path().join("data"));
    assert!(error.contains(place) && error.contains("join again"), "{error}");

    let error = local.fails(&["settings", "set", "service-cluster-ip-range=10.97.0.0/16"]);
    assert!(error.contains("fixed it at 10.96.0.0/16"), "{error}");
}
