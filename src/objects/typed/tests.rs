//! Tests of typed decoding and of writing edits back to JSON.

use k8s_openapi::api::core::v1::{Pod, PodCondition};
use serde_json::json;

use super::*;

fn newer_pod() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "future": 1,
        "metadata": { "name": "a", "annotations": { "x": "y" }, "creationTimestamp": "2026-01-02T04:04:05+01:00" },
        "spec": { "future": 2, "tolerations": [{ "key": "a" }, { "key": "b", "future": 3 }] },
        "status": { "conditions": [
            { "type": "Old", "status": "True", "future": 4 },
            { "type": "Ready", "status": "False", "future": 5 },
        ] },
    })
}

#[test]
fn an_edit_that_changes_nothing_yields_nothing() {
    let mut pod = TypedApiObject::<Pod>::decode(newer_pod()).expect("a pod");
    assert_eq!(pod.changed(), None);
    set_annotation(&mut pod.edit().metadata, "x", "y");
    assert_eq!(pod.changed(), None);
    assert_eq!(pod.to_json(), newer_pod());
}

#[test]
fn edits_keep_unknown_fields_and_untouched_values() {
    let mut pod = TypedApiObject::<Pod>::decode(newer_pod()).expect("a pod");
    remove_annotation(&mut pod.edit().metadata, "x");
    let spec = pod.edit().spec.get_or_insert_default();
    spec.node_name = Some("n".into());
    spec.tolerations.get_or_insert_default().remove(0);
    let conditions = pod.edit().status.get_or_insert_default().conditions.get_or_insert_default();
    conditions[0] = PodCondition { type_: "New".into(), status: "True".into(), ..PodCondition::default() };
    conditions[1].status = "True".into();
    conditions.reverse();
    let expected = json!({
        "apiVersion": "v1", "kind": "Pod", "future": 1,
        "metadata": { "name": "a", "creationTimestamp": "2026-01-02T04:04:05+01:00" },
        "spec": { "future": 2, "nodeName": "n", "tolerations": [{ "key": "b", "future": 3 }] },
        "status": { "conditions": [
            { "type": "Ready", "status": "True", "future": 5 },
            { "type": "New", "status": "True" },
        ] },
    });
    assert_eq!(pod.changed(), Some(expected));
}

#[test]
fn damaged_objects_are_errors() {
    for text in ["", "{\"metadata\":", "{\"spec\":{\"priority\":\"high\"}}", "{\"kind\":\"Node\"}"] {
        let error = Pod::from_slice(text.as_bytes()).expect_err(text);
        assert!(error.to_string().starts_with("cannot be decoded as Pod: "), "{error}");
    }
}

#[test]
fn percentages_are_rounded_up_or_down() {
    let quarter = IntOrString::String("25%".into());
    assert_eq!(
        (scaled(&quarter, 10, PercentRoundingDirection::Up), scaled(&quarter, 10, PercentRoundingDirection::Down)),
        (Some(3), Some(2))
    );
    assert_eq!(scaled(&IntOrString::Int(4), 10, PercentRoundingDirection::Up), Some(4));
    assert_eq!(scaled(&IntOrString::String("many".into()), 10, PercentRoundingDirection::Up), None);
}

#[test]
fn counts_are_clamped() {
    assert_eq!((int32(-1_i64), int32(usize::MAX), nonzero(0_usize), nonzero(2_i64)), (0, i32::MAX, None, Some(2)));
}
