//! Steps that test `hactl doctor` and `hactl support-bundle` on the cluster of another test, and the test of `doctor`
//! before the installation.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{HACTL, LocalTestCluster, text};

/// Runs `hactl doctor` and returns its findings as lines of the form `status check: message`.
fn doctor(data_dir: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(HACTL);
    let output = command.args(["doctor", "-o", "json", "--data-dir"]).arg(data_dir).args(arguments).output();
    let output = output.expect("run hactl");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(report["ok"], output.status.success(), "{report}");
    let line = |finding: &Value| {
        let [status, check, message] = ["status", "check", "message"].map(|key| finding[key].as_str().expect(key));
        format!("{status} {check}: {message}\n")
    };
    report["findings"].as_array().expect("findings").iter().map(line).collect()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn doctor_reports_all_failures_of_an_unfit_machine_and_changes_nothing() {
    let dir = LocalTestCluster::fresh();
    let taken = std::net::TcpListener::bind("0.0.0.0:0").expect("bind");
    let port = taken.local_addr().expect("an address").port().to_string();
    let listen = format!("127.0.0.1:{port}");
    let ports = ["--listen-api", &listen, "--listen-peer", "127.0.0.1:0", "--kubelet-port", &port];
    let others = ["127.0.0.1:1", "--master", "--node", "--docker-host", "unix:///nonexistent"];
    let findings = doctor(&dir.path().join("data"), &[&ports[..], &others[..]].concat());
    assert_contains(&findings, &["failed ports: cannot listen", "warning ports: TCP port", "failed docker: no Docker"]);
    assert_contains(&findings, &["failed reachability: no master responds at 127.0.0.1:1", "passed settings"]);
    let findings = doctor(&dir.path().join("data"), &["--master", "--max-pods", "many"]);
    assert_contains(&findings, &["failed settings: --max-pods"]);
    assert_eq!(std::fs::read_dir(dir.path()).expect("listed").count(), 0);
}

/// Writes a support bundle, and returns its files by their paths below the top directory.
pub fn bundle(local: &LocalTestCluster) -> BTreeMap<String, String> {
    let dir = LocalTestCluster::fresh();
    let path = dir.path().join("bundle.tar.gz");
    let arguments = ["support-bundle", "-o", path.to_str().expect("a path")];
    local.ok(&arguments);
    assert_contains(&local.fails(&arguments), &["exists already"]);
    assert_eq!(path.metadata().expect("written").permissions().mode() & 0o777, 0o600);
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path).expect("opened")));
    let mut files = BTreeMap::new();
    for entry in archive.entries().expect("an archive") {
        let mut entry = entry.expect("an entry");
        let mut content = String::new();
        entry.read_to_string(&mut content).expect("text");
        files.insert(text(&entry.path_bytes()).split_once('/').expect("a directory").1.to_owned(), content);
    }
    files
}

/// Plants secrets in a log, an Event and a ConfigMap of a healthy cluster, and searches its bundle for them and for
/// `stored`, the values of its Secrets.
pub fn check_healthy_cluster(local: &LocalTestCluster, stored: &[&str]) {
    let data_dir = local.dir().join("master-1");
    let findings = doctor(&data_dir, &[]);
    assert_contains(&findings, &["passed service", "passed ports", "passed certificates", "passed cluster"]);
    assert_contains(&findings, &["passed reachability", "passed clock: the clock agrees"]);

    let printed = local.ok(&["cluster", "token", "create", "--node"]);
    let token = printed.split_whitespace().find(|word| word.starts_with("hactl-")).expect("a token");
    let key = std::fs::read_to_string(data_dir.join("pki/api.key")).expect("a key");
    let planted = format!(
        "marker {token} AGE-SECRET-KEY-1PLANTED https://me:planted@proxy Bearer planted-token \
         eyJplanted12.planted.planted AWS_SECRET_ACCESS_KEY=planted {key}"
    );
    let mut log = std::fs::File::options().append(true).open(data_dir.join("hactl.log")).expect("the log");
    log.write_all(planted.as_bytes()).expect("written");
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "bundled"}, "data": {"a": "planted"}},
        {
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": "bundled", "annotations": {"a": "planted"}},
            "involvedObject": {"kind": "ConfigMap", "namespace": "default", "name": "bundled"}, "message": planted,
        },
        {
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": "probed"},
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "probed"},
            "message": "Readiness probe failed: planted",
        },
    ]});
    let file = local.dir().join("planted.json");
    std::fs::write(&file, objects.to_string()).expect("written");
    local.ok(&["apply", "-f", file.to_str().expect("a path")]);

    let files = bundle(local);
    assert_contains(&files["summary.txt"], &["master-1, master-2, master-3", "Missing: nothing"]);
    assert_contains(&files["cluster/events.json"], &["marker [REDACTED]", "Readiness probe failed: [REDACTED]"]);
    assert_contains(&files["machines/master-1/hactl.log"], &["marker [REDACTED]"]);
    for master in local.masters() {
        assert_contains(&files[&format!("machines/{master}/metrics.txt")], &["hactl_"]);
        assert_contains(&files[&format!("machines/{master}/settings.txt")], &["listen-api: 127.0.0.1:"]);
        assert_contains(&files[&format!("machines/{master}/doctor.txt")], &["installed as master"]);
    }
    let mut secrets = vec!["planted", "PLANTED", token.split('.').nth(1).expect("the token's secret")];
    secrets.extend(key.lines().filter(|line| !line.starts_with("-----")).chain(stored.iter().copied()));
    for (name, content) in &files {
        assert_eq!(secrets.iter().find(|secret| content.contains(**secret)), None, "{name}");
    }
    assert_contains(&local.fails(&["support-bundle", "--machine", "typo"]), &["--machine typo"]);
}

/// Checks that a stopped master is reported, and that its log is collected nevertheless. Others may be stopped too.
pub fn check_stopped_master(local: &LocalTestCluster, master: &str) {
    let files = bundle(local);
    assert_contains(&files["summary.txt"], &["Missing:\n- "]);
    assert_contains(&files[&format!("machines/{master}/doctor.txt")], &["hactl does not run"]);
    assert!(files.contains_key(&format!("machines/{master}/hactl.log")), "{:?}", files.keys());
}
