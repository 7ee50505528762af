//! Checks that each invariant fails for a state that violates it, that no other invariant fails there, and that it
//! holds for a valid state. An invariant that has never failed proves nothing.
//!
//! The state machine rejects some invalid states. Those are restored from edited storage rows, which are not validated.

use std::sync::Arc;

use control::invariants::{InvariantViolation, check, check_event, check_quiescent};
use control::object::record;
use objects::ServedKindSet;
use serde_json::{Value, json};
use state::{ChangeEvent, Command, Key, RaftEntryId, Record, State, StateLoader, StoreTransactionOp, codec};

type TestObject = (&'static str, &'static str, Value);
type StorageRows = Vec<(Vec<u8>, Vec<u8>)>;

fn put((group, resource, object): &TestObject) -> state::PutObjectOp {
    let kind = ServedKindSet::builtin().by_resource(group, resource).expect("a kind");
    record::put(kind, object).expect("complete")
}

fn apply(state: &mut State, op: StoreTransactionOp) {
    let entry = RaftEntryId { term: 1, index: state.applied().index + 1 };
    let outcome = state.apply(entry, &Command { ops: vec![op], ..Command::default() }).outcome;
    assert_eq!(outcome.rejection, None);
}

/// Returns a state with a namespace, a node and the given objects.
fn with(objects: &[TestObject]) -> State {
    let mut state = State::default();
    for object in [&("", "namespaces", named("default", json!({}))), &("", "nodes", named("n1", json!({})))] {
        apply(&mut state, StoreTransactionOp::put(put(object)));
    }
    for object in objects {
        apply(&mut state, StoreTransactionOp::put(put(object)));
    }
    state
}

fn without(mut state: State, key: Key) -> State {
    apply(&mut state, StoreTransactionOp::delete(key));
    state
}

fn restore(rows: &StorageRows) -> Result<State, String> {
    let mut restore = StateLoader::new();
    rows.iter().try_for_each(|(key, value)| restore.add_row(key, value)).map_err(|error| error.to_string())?;
    restore.finish().map_err(|error| error.to_string())
}

/// Edits the storage rows of a state and restores a new state from them, with a corrected hash.
fn altered(state: &State, alter: impl FnOnce(&mut StorageRows)) -> State {
    let mut rows = codec::dump(state);
    alter(&mut rows);
    let error = restore(&rows).expect_err("other objects have another hash");
    let hash = error.split_once("have the hash ").and_then(|(_, rest)| rest.get(..32)).expect(&error);
    let hash = u128::from_str_radix(hash, 16).expect("hexadecimal");
    replace(&mut rows[0].1, &state.hash().to_be_bytes(), &hash.to_be_bytes());
    restore(&rows).expect("rows of a state")
}

/// Replaces every occurrence of `old` with `new`, which must have the same length.
fn replace(bytes: &mut [u8], old: &[u8], new: &[u8]) {
    assert_eq!(old.len(), new.len());
    for at in 0..=bytes.len().saturating_sub(old.len()) {
        if bytes[at..].starts_with(old) {
            bytes[at..at + old.len()].copy_from_slice(new);
        }
    }
}

/// Replaces a text in all storage rows of a state.
fn reworded(state: &State, old: &str, new: &str) -> State {
    altered(state, |rows| rows.iter_mut().for_each(|(_, value)| replace(value, old.as_bytes(), new.as_bytes())))
}

/// Builds an object with the UID `uid-NAME`, the extra metadata in `more`, and the top-level fields in `rest`.
fn object(name: &str, namespace: &str, more: Value, rest: Value) -> Value {
    let mut object = rest;
    object["metadata"] =
        json!({"name": name, "uid": format!("uid-{name}"), "creationTimestamp": "2026-01-02T03:04:05Z"});
    if !namespace.is_empty() {
        object["metadata"]["namespace"] = namespace.into();
    }
    for (key, value) in more.as_object().into_iter().flatten() {
        object["metadata"][key] = value.clone();
    }
    object
}

fn named(name: &str, rest: Value) -> Value {
    object(name, "", json!({}), rest)
}

fn config(name: &str, more: Value) -> TestObject {
    ("", "configmaps", object(name, "default", more, json!({"data": {"k": "v"}})))
}

fn service(name: &str, ip: &str) -> TestObject {
    let spec = json!({"type": "ClusterIP", "clusterIP": ip, "clusterIPs": [ip], "ports": [{"port": 80}]});
    ("", "services", object(name, "default", json!({}), json!({ "spec": spec })))
}

fn owned_by(name: &str) -> Value {
    json!({"ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": format!("uid-{name}"), "controller": true}
    ]})
}

fn pod(name: &str, more: Value, node: &str, phase: &str) -> TestObject {
    let mut pod = json!({"spec": {"containers": []}, "status": {"phase": phase}});
    if !node.is_empty() {
        pod["spec"]["nodeName"] = node.into();
    }
    ("", "pods", object(name, "default", more, pod))
}

fn set(replicas: u64) -> TestObject {
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": "a"}}});
    ("apps", "replicasets", object("set", "default", json!({}), json!({ "spec": spec })))
}

fn deployment(more: Value, spec: Value, status: Value) -> TestObject {
    ("apps", "deployments", object("web", "default", more, json!({"spec": spec, "status": status})))
}

fn violated(found: Vec<InvariantViolation>) -> Vec<&'static str> {
    let mut names: Vec<&str> = found.into_iter().map(|violation| violation.invariant).collect();
    names.dedup();
    names
}

#[test]
fn each_state_invariant_detects_its_violation() {
    let two_maps = with(&[config("aa", json!({})), config("bb", json!({}))]);
    let two_services = with(&[service("aa", "10.96.0.7"), service("bb", "10.96.0.8")]);
    let younger = altered(&two_maps, |rows| {
        // The last field of a row is the revision that created the key: here one above its own.
        let created = rows.last_mut().and_then(|(_, value)| value.last_mut()).expect("a row");
        *created += 1;
    });
    let table = [
        ("one object per uid", reworded(&two_maps, "uid-bb", "uid-aa"), two_maps.clone()),
        ("one object per uid", with(&[config("aa", json!({"uid": ""}))]), two_maps.clone()),
        ("an allocation has one holder", reworded(&two_services, "10.96.0.8", "10.96.0.7"), two_services.clone()),
        ("a record's revisions are in range", younger, two_maps.clone()),
        (
            "an object's namespace exists",
            without(two_maps.clone(), Key::namespace("default")),
            without(with(&[]), Key::namespace("default")),
        ),
    ];
    for (invariant, bad, good) in table {
        assert_eq!(violated(check(&bad)), [invariant]);
        assert_eq!(violated(check(&good)), [""; 0], "{invariant}");
    }
}

#[test]
fn each_quiescent_invariant_detects_its_violation() {
    let mine = || owned_by("set");
    let gone = json!({"deletionTimestamp": "2026-01-02T03:04:05Z", "finalizers": ["a/b"]});
    let both = |mut one: Value, other: &Value| {
        one.as_object_mut().expect("an object").extend(other.as_object().expect("an object").clone());
        one
    };
    let counts = |observed: u64, all: u64, updated: u64, available: u64| {
        json!({
            "observedGeneration": observed, "replicas": all, "updatedReplicas": updated, "availableReplicas": available,
        })
    };
    let of = |spec: Value, status: Value| with(&[deployment(json!({"generation": 2}), spec, status)]);
    let two = || json!({"replicas": 2});
    let paused = json!({"replicas": 2, "paused": true});
    let full = || with(&[set(1), pod("aa", mine(), "", "Pending")]);
    let bound = || with(&[pod("aa", json!({}), "n1", "Running")]);
    let template = "a Deployment runs its template";
    let table = [
        ("a bound pod's node exists", without(bound(), Key::node("n1")), bound()),
        (
            "a dependent has a living owner",
            with(&[config("aa", mine())]),
            with(&[set(0), config("aa", mine()), config("bb", both(owned_by("other"), &gone))]),
        ),
        ("a ReplicaSet has its pods", with(&[set(1)]), full()),
        ("a ReplicaSet has its pods", with(&[set(0), pod("aa", mine(), "", "Pending")]), with(&[set(0)])),
        ("a ReplicaSet has its pods", with(&[set(1), pod("aa", mine(), "", "Failed")]), full()),
        ("a ReplicaSet has its pods", with(&[set(1), pod("aa", both(mine(), &gone), "", "Running")]), full()),
        (template, of(two(), counts(1, 2, 2, 2)), of(two(), counts(2, 2, 2, 2))),
        (template, of(two(), counts(2, 3, 2, 2)), of(two(), counts(2, 2, 2, 2))),
        (template, of(two(), counts(2, 2, 1, 2)), of(two(), counts(2, 2, 2, 2))),
        (template, of(two(), counts(2, 2, 2, 1)), of(paused, counts(2, 2, 2, 1))),
    ];
    for (row, (invariant, bad, good)) in table.into_iter().enumerate() {
        assert_eq!(violated(check_quiescent(&bad)), [invariant], "row {row}");
        assert_eq!(violated(check(&bad)), [""; 0], "row {row}: this is allowed until controllers converge");
        assert_eq!(violated(check_quiescent(&good)), [""; 0], "row {row}: {invariant}");
    }
}

#[test]
fn each_change_invariant_detects_its_violation() {
    let kept = || config("aa", json!({}));
    let renewed = || config("aa", json!({"uid": "uid-other"}));
    let doomed = || config("aa", json!({"deletionTimestamp": "2026-01-02T03:04:05Z", "finalizers": ["a/b"]}));
    let bare = |node: &str, phase: &str| pod("aa", json!({}), node, phase);
    let moved = |node: &str| pod("aa", json!({"uid": "uid-other"}), node, "Pending");
    type ObjectChange = (Option<TestObject>, Option<TestObject>);
    let table: [(&str, ObjectChange, ObjectChange); 6] = [
        (
            "a bound pod never moves",
            (Some(bare("n1", "Pending")), Some(bare("n2", "Pending"))),
            (Some(bare("", "Pending")), Some(bare("n1", "Pending"))),
        ),
        (
            "a bound pod never moves",
            (Some(bare("n1", "Pending")), Some(bare("", "Pending"))),
            (Some(bare("n1", "Pending")), None),
        ),
        ("a key changes its uid only by deletion", (Some(kept()), Some(renewed())), (Some(kept()), Some(kept()))),
        (
            "a key changes its uid only by deletion",
            (Some(bare("n1", "Failed")), Some(moved("n2"))),
            (None, Some(moved("n2"))),
        ),
        (
            "a pod's phase never goes back",
            (Some(bare("n1", "Succeeded")), Some(bare("n1", "Running"))),
            (Some(bare("n1", "Running")), Some(bare("n1", "Succeeded"))),
        ),
        ("a deletion is never undone", (Some(doomed()), Some(kept())), (Some(kept()), Some(doomed()))),
    ];
    for (row, (invariant, bad, good)) in table.into_iter().enumerate() {
        assert_eq!(violated(check_event(&event(bad))), [invariant], "row {row}");
        assert_eq!(violated(check_event(&event(good))), [""; 0], "row {row}: {invariant}");
    }
}

fn event((old, new): (Option<TestObject>, Option<TestObject>)) -> ChangeEvent {
    let key = old.iter().chain(&new).next().map(|object| put(object).key).expect("a change of something");
    let version = |object: &TestObject| {
        let state::PutObjectOp { header, body, split, managed_fields, .. } = put(object);
        Arc::new(Record { header, body, split, managed_fields, created: 1, revision: 1 })
    };
    ChangeEvent { revision: 2, key, old: old.as_ref().map(version), new: new.as_ref().map(version) }
}
