//! Measures the memory that an object takes relative to its encoded size. Objects are applied to a state under a
//! counting allocator. History is compacted first, because it has its own limits.
//!
//! `HACTL_OBJECTS=100000 cargo test -p control --test memory -- --nocapture` prints the figures for as many objects.

use objects::apply::{FieldManagerContext, track_update};
use objects::kinds::builtin::POD;
use objects::{Kind, ServedKindSet};
use serde_json::{Value, json};
use state::{Command, CompactHistoryOp, RaftEntryId, Resource, State, StoreTransactionOp, op};

#[path = "../../../tests/support/counting.rs"]
mod counting;

/// The maximum permitted ratio of an object's memory to its encoded size.
const MAX_RATIO: f64 = 2.5;
/// Returns a running pod of a Deployment, with the fields that the scheduler and kubelet set.
fn pod(i: usize) -> Value {
    let app = format!("app-{}", i / 10);
    let node = format!("node-{}", i % 100);
    let uid = objects::meta::uuid(i as u64, 7);
    let condition = |kind: &str| json!({"type": kind, "status": "True", "lastTransitionTime": "2026-01-02T03:04:05Z"});
    let conditions = ["Initialized", "Ready", "ContainersReady", "PodScheduled"].map(condition);
    json!({
        "metadata": {
            "name": format!("{app}-5d9c7b8f6d-{i:05}"), "generateName": format!("{app}-5d9c7b8f6d-"),
            "namespace": "default", "uid": uid, "creationTimestamp": "2026-01-02T03:04:05Z",
            "labels": {"app": app, "pod-template-hash": "5d9c7b8f6d", "tier": "web"},
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("{app}-5d9c7b8f6d"),
                "uid": objects::meta::uuid(i as u64 / 10, 8), "controller": true, "blockOwnerDeletion": true,
            }],
        },
        "spec": {
            "nodeName": node, "restartPolicy": "Always", "schedulerName": "default-scheduler",
            "serviceAccountName": "default", "terminationGracePeriodSeconds": 30, "dnsPolicy": "ClusterFirst",
            "tolerations": [
                {"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5},
                {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5},
            ],
            "containers": [{
                "name": "web", "image": "registry.example.com/web:1.2.3", "imagePullPolicy": "IfNotPresent",
                "ports": [{"containerPort": 8080, "protocol": "TCP"}],
                "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
                "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            }],
        },
        "status": {
            "phase": "Running", "podIP": "10.244.3.7", "podIPs": [{"ip": "10.244.3.7"}], "hostIP": "10.0.0.3",
            "startTime": "2026-01-02T03:04:05Z",
            "conditions": conditions,
        },
    })
}

/// Returns [`pod`] with the `managedFields` of its controller and its kubelet.
fn managed_pod(i: usize) -> Value {
    static ENTRIES: std::sync::LazyLock<Value> = std::sync::LazyLock::new(|| {
        let write = |manager, subresource| FieldManagerContext::new(&POD, manager, subresource, Default::default());
        let mut running = pod(0);
        let mut created = pod(0);
        created["status"] = json!({});
        track_update(None, &mut created, &write("kube-controller-manager", ""));
        track_update(Some(&created), &mut running, &write("kubelet", "status"));
        running["metadata"]["managedFields"].take()
    });

    let mut pod = pod(i);
    pod["metadata"]["managedFields"] = ENTRIES.clone();
    pod
}

/// Returns a ConfigMap of about one kilobyte, with a single value.
fn config_map(i: usize) -> Value {
    json!({
        "metadata": {
            "name": format!("config-{i:06}"), "namespace": "default", "uid": objects::meta::uuid(i as u64, 9),
            "creationTimestamp": "2026-01-02T03:04:05Z", "labels": {"app": format!("app-{}", i / 10)},
        },
        "data": {"file": "x".repeat(830)},
    })
}

fn put(kind: &Kind, object: &Value) -> StoreTransactionOp {
    StoreTransactionOp::put(control::object::record::put(kind, object).expect("complete"))
}

fn apply(state: &mut State, ops: Vec<StoreTransactionOp>) {
    let entry = RaftEntryId { term: 1, index: state.applied().index + 1 };
    let outcome = state.apply(entry, &Command { ops, ..Command::default() }).outcome;
    assert_eq!(outcome.rejection, None);
}

/// Returns the bytes of memory used per encoded byte, for `count` objects.
fn ratio(resource: &str, count: usize, make: fn(usize) -> Value) -> f64 {
    let kinds = ServedKindSet::builtin();
    let kind = |resource| kinds.by_resource("", resource).expect("a kind");
    let mut state = State::default();
    let named = |name: &str| json!({"metadata": {"name": name, "uid": name}});
    apply(&mut state, vec![put(kind("namespaces"), &named("default"))]);
    let nodes = (0..100).map(|i| put(kind("nodes"), &named(&format!("node-{i}")))).collect();
    apply(&mut state, nodes);
    let before = counting::in_use();
    let mut encoded = 0;
    for first in (0..count).step_by(100) {
        // Insert in an order in which the names are not sorted.
        let ops: Vec<StoreTransactionOp> =
            (first..first + 100).map(|i| put(kind(resource), &make(i * 7919 % count))).collect();
        apply(&mut state, ops);
        let revision = state.revision();
        apply(&mut state, vec![StoreTransactionOp { kind: Some(op::OpKind::Compact(CompactHistoryOp { revision })) }]);
    }
    for (_, record) in state.list(Resource::new("", resource), None) {
        encoded += record.body.len() + record.managed_fields.len();
    }
    let took = counting::in_use() - before;
    assert_eq!(state.list(Resource::new("", resource), None).count(), count);
    let ratio = took as f64 / encoded as f64;
    println!(
        "{count} {resource}: {} bytes encoded, {} bytes of memory each: {ratio:.2}",
        encoded / count,
        took / count as i64
    );
    ratio
}

#[test]
fn an_object_takes_at_most_two_and_a_half_times_its_bytes() {
    let count = std::env::var("HACTL_OBJECTS").ok().and_then(|text| text.parse().ok()).unwrap_or(10_000);
    for (resource, make) in [("pods", pod as fn(usize) -> Value), ("pods", managed_pod), ("configmaps", config_map)] {
        let ratio = ratio(resource, count, make);
        assert!(ratio <= MAX_RATIO, "{resource}: {ratio:.2}");
    }
}
