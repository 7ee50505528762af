//! Tests of `hactl settings get`, `set` and `unset`.

use serde_json::Value;

use crate::support::{LocalTestCluster, eventually_promptly};

fn reported(local: &LocalTestCluster, name: &str) -> Value {
    let printed: Value = serde_json::from_str(&local.ok(&["settings", "get", name, "-o", "json"])).expect("JSON");
    printed["settings"][0]["reports"][0].clone()
}

#[test]
fn changes_are_atomic_and_an_administrator_can_undo_a_lock_out() {
    let local = LocalTestCluster::up(1, 0);
    let error = local.fails(&["settings", "set", "event-ttl=2h", "api-connections=1"]);
    assert!(error.contains("change it back"), "{error}");
    local.ok(&["settings", "set", "event-ttl=2h", "--dry-run"]);
    assert_eq!(reported(&local, "event-ttl")["source"], "default");

    local.ok(&["settings", "set", "event-ttl", "2h", "store-quota=1KiB", "max-requests-inflight=1"]);
    let report = reported(&local, "event-ttl");
    assert_eq!([&report["value"], &report["source"], &report["state"]], ["2h", "cluster", "InEffect"]);

    let file = local.dir().join("probe.yaml");
    let mut attempts = 0;
    let mut wait_until_writable = |expected: bool| {
        eventually_promptly("the store's quota changes", || {
            attempts += 1;
            let manifest = format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: probe-{attempts}\n");
            std::fs::write(&file, manifest).expect("write");
            let output = local.hactl(&["apply", "-f", file.to_str().expect("a path")]);
            if output.status.success() == expected { Ok(()) } else { Err(format!("{output:?}")) }
        });
    };
    wait_until_writable(false);
    local.ok(&["settings", "unset", "store-quota", "max-requests-inflight"]);
    wait_until_writable(true);
}
