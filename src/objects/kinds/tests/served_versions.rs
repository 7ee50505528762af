//! Tests that conversion between served and storage versions is correct and lossless.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{ServedKindSet, created, merge, object};
use crate::kinds::NonStorageApiVersion;
use crate::meta;

fn view(group: &str, plural: &str) -> &'static NonStorageApiVersion {
    match ServedKindSet::builtin().by_version(group, "v1", plural) {
        Some((_, Some(view))) => view,
        _ => panic!("{plural} are not served in {group}/v1"),
    }
}

#[test]
fn versions_are_found() {
    for (group, version, plural, expected) in [
        ("autoscaling", "v2", "horizontalpodautoscalers", Some(false)),
        ("autoscaling", "v1", "horizontalpodautoscalers", Some(true)),
        ("autoscaling", "v3", "horizontalpodautoscalers", None),
        ("", "v1", "events", Some(false)),
        ("events.k8s.io", "v1", "events", Some(true)),
        ("events.k8s.io", "v1", "pods", None),
    ] {
        let found = ServedKindSet::builtin().by_version(group, version, plural);
        assert_eq!(found.map(|(_, view)| view.is_some()), expected, "{group}/{version}");
        assert!(found.is_none_or(|(kind, _)| kind.plural == plural));
    }
}

#[test]
fn autoscaler_v1_converts_the_cpu_target() {
    let view = view("autoscaling", "horizontalpodautoscalers");
    let mut typed = json!({"metadata": {"name": "x", "namespace": "n"},
        "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 50, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}});
    assert_eq!(view.decode(&mut typed), Ok(Vec::new()));
    assert_eq!(typed["apiVersion"], "autoscaling/v1");
    let mut stored = typed.clone();
    view.convert_to_storage(&mut stored);
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
    assert_eq!(stored["spec"]["metrics"], json!([cpu]));
    let (kind, _) = object("horizontalpodautoscalers", json!({}));
    let (stored, errors) = created(kind, stored);
    assert_eq!(errors, Vec::<String>::new());

    let mut shown = stored.clone();
    merge(
        &mut shown,
        json!({"status": {"currentReplicas": 2, "currentMetrics": [
        {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 12, "averageValue": "120m"}}}]}}),
    );
    view.convert_from_storage(&mut shown);
    assert_eq!(shown["spec"]["targetCPUUtilizationPercentage"], 50);
    assert_eq!(shown["status"]["currentCPUUtilizationPercentage"], 12);
    assert_eq!(view.decode(&mut shown.clone()), Ok(Vec::new()), "v1 knows every field");

    // The client changes the CPU target, and the fields that v1 lacks are preserved.
    shown["spec"]["targetCPUUtilizationPercentage"] = json!(70);
    view.convert_to_storage(&mut shown);
    assert_eq!(shown["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 70);
    assert_eq!(shown["status"]["currentMetrics"][0]["resource"]["current"]["averageValue"], "120m");
}

#[test]
fn autoscaler_v1_annotations_have_the_format_of_kubernetes() {
    let pods = json!({"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "1"}});
    let behavior = json!({"scaleUp": {"selectPolicy": "Max", "policies": []}});
    let mut object = json!({"spec": {"metrics": [{"type": "Pods", "pods": pods}], "behavior": behavior}});
    view("autoscaling", "horizontalpodautoscalers").convert_from_storage(&mut object);
    let annotation = |name: &str| meta::annotation(&object, &format!("autoscaling.alpha.kubernetes.io/{name}"));
    assert_eq!(annotation("metrics"), r#"[{"type":"Pods","pods":{"metricName":"m","targetAverageValue":"1"}}]"#);
    assert!(
        annotation("behavior").starts_with(r#"{"ScaleUp":{"StabilizationWindowSeconds":null,"SelectPolicy":"Max""#)
    );
}

#[test]
fn events_k8s_io_event_round_trips() {
    let view = view("events.k8s.io", "events");
    let (kind, _) = object("events", json!({}));
    let mut event = json!({"metadata": {"name": "e", "namespace": "n"}, "note": "m", "regarding": {"kind": "Pod", "name": "p", "namespace": "n"},
        "reportingController": "kubelet", "reportingInstance": "a", "deprecatedCount": 3, "eventTime": "2026-01-01T00:00:00.000000Z"});
    assert_eq!(view.decode(&mut event), Ok(Vec::new()));
    let mut stored = event.clone();
    view.convert_to_storage(&mut stored);
    assert_eq!(kind.decode(&mut stored), Ok(Vec::new()), "the stored version knows every field");
    assert_eq!((&stored["message"], &stored["count"]), (&json!("m"), &json!(3)));
    assert_eq!(kind.fields(&stored)[&view.stored_field("regarding.name")], "p");
    assert_eq!(view.stored_field("reportingController"), "reportingComponent");
    assert_eq!(view.stored_field("metadata.name"), "metadata.name");
    view.convert_from_storage(&mut stored);
    assert_eq!(stored, event);
}

fn metric() -> impl Strategy<Value = Value> {
    let cpu = |target: Value| json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
    prop_oneof![
        (1..100_i64).prop_map(move |n| cpu(json!({"type": "Utilization", "averageUtilization": n}))),
        (1..100_i64).prop_map(move |n| cpu(json!({"type": "AverageValue", "averageValue": n.to_string()}))),
        (1..100_i64).prop_map(|n| json!({"type": "Pods", "pods": {"metric": {"name": "q"}, "target": {"type": "AverageValue", "averageValue": n.to_string()}}})),
    ]
}

proptest! {
    /// Converting to v1 and back keeps every metric. Only the CPU utilization target moves to the end.
    #[test]
    fn views_lose_nothing(metrics in proptest::collection::vec(metric(), 1..5), behaved in any::<bool>(), annotated in any::<bool>()) {
        let (kind, mut object) = object("horizontalpodautoscalers", json!({"spec": {"metrics": metrics}}));
        if behaved {
            merge(&mut object, json!({"spec": {"behavior": {"scaleUp": {"selectPolicy": "Min"}}}}));
        }
        if annotated {
            merge(&mut object, json!({"metadata": {"annotations": {"a": "b"}}, "status": {"conditions": [{"type": "AbleToScale", "status": "True"}]}}));
        }
        kind.decode(&mut object).map_err(|e| TestCaseError::fail(e.to_string()))?;
        kind.default(&mut object);
        let view = view("autoscaling", "horizontalpodautoscalers");
        let mut there = object.clone();
        view.convert_from_storage(&mut there);
        prop_assert_eq!(view.decode(&mut there.clone()), Ok(Vec::new()));
        view.convert_to_storage(&mut there);
        meta::set(&mut there, &["apiVersion"], kind.api_version().into());
        kind.default(&mut there);
        for one in [&mut there, &mut object] {
            meta::list_mut(one, &["spec", "metrics"]).sort_by_key(|metric| meta::canonical(metric.clone()));
        }
        prop_assert_eq!(there, object);
    }
}
