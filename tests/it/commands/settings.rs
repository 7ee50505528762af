//! Tests of `hactl settings get`, `set` and `unset`.

use serde_json::Value;

use crate::support::LocalTestCluster;

fn reported(local: &LocalTestCluster, name: &str) -> Value {
    let printed: Value = serde_json::from_str(&local.ok(&["settings", "get", name, "-o", "json"])).expect("JSON");
    printed["settings"][0]["reports"][0].clone()
}

#[test]
fn changes_are_atomic_and_an_administrator_can_undo_a_lock_out() {
    let local = LocalTestCluster::up(1, 0);
    let error = local.fails(&["settings", "set", "event-ttl=2h", "api-connections=1"]);
    assert!(error.contains("change it back"), "{error}");
    let error = local.fails(&["settings", "set", "event-ttl=2h", "store-quota=1KiB"]);
    assert!(error.contains("the objects already take"), "{error}");
    local.ok(&["settings", "set", "event-ttl=2h", "--dry-run"]);
    assert_eq!(reported(&local, "event-ttl")["source"], "default");

    local.ok(&["settings", "set", "event-ttl", "2h", "max-requests-inflight=1"]);
    let report = reported(&local, "event-ttl");
    assert_eq!([&report["value"], &report["source"], &report["state"]], ["2h", "cluster", "InEffect"]);

    local.ok(&["settings", "unset", "max-requests-inflight"]);
    assert_eq!(reported(&local, "max-requests-inflight")["source"], "default");
}
