//! Tests with objects designed to exhaust the server or break other clients, and tests of status validation.

use serde_json::{Value, json};

use super::{UpdateTargetSubresource, created, merge, object};
use crate::{aggregate, apply, meta, patch};

/// Returns the errors of writing `change` to the given update target of the minimal object merged with `extra`.
fn update_errors(plural: &str, extra: Value, part: UpdateTargetSubresource, change: Value) -> Vec<String> {
    let (kind, old) = object(plural, extra.clone());
    let (mut old, _) = created(kind, old);
    merge(&mut old, extra);
    let mut new = old.clone();
    merge(&mut new, change);
    kind.default(&mut new);
    kind.prepare_update(&mut new, &old, part);
    kind.validate_update(&new, &old, part).iter().map(ToString::to_string).collect()
}

#[test]
fn errors_are_few_and_short() {
    let owner = json!({"apiVersion": "v1", "kind": "K", "name": "n", "uid": "u", "controller": true});
    let metadata = json!({"name": "N".repeat(100_000), "ownerReferences": vec![owner; 2000]});
    let (kind, object) = object("configmaps", json!({"metadata": metadata}));
    let errors = kind.validate(&object, None);
    assert_eq!(errors.len(), 100);
    assert!(errors.iter().all(|error| error.to_string().len() < 5000), "{}", aggregate(&errors));
}

#[test]
fn list_items_are_counted_before_they_are_decoded() {
    let (kind, mut pod) = object("pods", json!({"spec": {"volumes": vec![json!({}); 40_001]}}));
    assert!(kind.decode(&mut pod).is_err_and(|error| error.message.contains("at most 25000 items")));
    let (kind, account) = object("serviceaccounts", json!({"secrets": vec![json!({}); 25_001]}));
    assert_eq!(kind.validate(&account, None).len(), 1);
    assert_eq!(
        kind.validate_update(&account, &account, UpdateTargetSubresource::Main),
        [],
        "a stored object stays writable"
    );
}

#[test]
fn deep_values_are_compared_once_per_level() {
    let data = (0..100).fold(json!(0), |inner, _| json!({"a": inner}));
    assert!(meta::semantic_eq(&data, &data));
    assert_eq!(
        update_errors(
            "controllerrevisions",
            json!({"data": data}),
            UpdateTargetSubresource::Main,
            json!({"revision": 2})
        ),
        [""; 0]
    );
}

/// Copying the key once per value below it would move terabytes.
#[test]
fn a_long_key_is_not_copied_for_each_value_below_it() {
    let key = "k".repeat(16 << 20);
    let entries: Value = (0..20_000).map(|number| (number.to_string(), json!("1"))).collect();
    let (kind, mut revision) = object("controllerrevisions", json!({"data": {key.as_str(): entries}}));
    assert_eq!(kind.decode(&mut revision), Ok(Vec::new()));
    let (kind, mut pod) =
        object("pods", json!({"spec": {"containers": [{"name": key, "resources": {"limits": entries}}]}}));
    let write = apply::FieldManagerContext::new(kind, "test", "", jiff::Timestamp::UNIX_EPOCH);
    apply::track_update(None, &mut pod, &write);
    assert_eq!(meta::list(&pod, &["metadata", "managedFields"]).len(), 1);
}

#[test]
fn many_managers_are_capped_in_one_pass() {
    let entry = |number: usize| {
        json!({"manager": number.to_string(), "operation": "Update", "apiVersion": format!("v{}", number.min(2000)),
            "fieldsType": "FieldsV1", "fieldsV1": {"f:data": {}}})
    };
    let (kind, old) = object("configmaps", json!({}));
    let mut new = old.clone();
    new["metadata"]["managedFields"] = (0..6000).map(entry).collect();
    apply::track_update(
        Some(&old),
        &mut new,
        &apply::FieldManagerContext::new(kind, "test", "", jiff::Timestamp::UNIX_EPOCH),
    );
    assert_eq!(meta::list(&new, &["metadata", "managedFields"]).len(), 2001, "one entry per version");
}

#[test]
fn long_lists_merge() {
    let names = |range: std::ops::Range<usize>| range.map(|number| format!("a.b/{number}")).collect::<Vec<_>>();
    let (kind, mut map) = object("configmaps", json!({"metadata": {"finalizers": names(0..20_000)}}));
    let change = json!({"finalizers": names(20_000..21_000), "$deleteFromPrimitiveList/finalizers": names(0..10_000)});
    assert_eq!(patch::strategic(kind, &mut map, &json!({"metadata": change})), Ok(()));
    assert_eq!(meta::finalizers(&map), [names(20_000..21_000), names(10_000..20_000)].concat());
}

#[test]
fn long_device_selectors_count_several_times() {
    let selector = json!({"cel": {"expression": format!("true{}", " ".repeat(10_000))}});
    let request = json!({"name": "r", "exactly": {"deviceClassName": "c", "selectors": vec![selector; 13]}});
    let (kind, claim) = object("resourceclaims", json!({"spec": {"devices": {"requests": [request]}}}));
    let (_, errors) = created(kind, claim);
    assert!(errors[0].contains("at most 256 selectors"), "{errors:?}");
}

#[test]
fn label_keys_are_limited() {
    let term = json!({"topologyKey": "k", "labelSelector": {}, "matchLabelKeys": vec!["a"; 1000]});
    let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let (kind, pod) = object("pods", json!({"metadata": {"labels": {"a": "b"}}, "spec": {"affinity": affinity}}));
    let (pod, errors) = created(kind, pod);
    assert!(errors[0].ends_with("must have at most 64 items"), "{errors:?}");
    assert_eq!(pod.to_string().matches("\"In\"").count(), 64);
}

#[test]
fn nothing_is_stored_that_a_typed_client_cannot_decode() {
    for (plural, extra) in [
        ("pods", json!({"spec": {"overhead": {"cpu": "much"}}})),
        ("pods", json!({"status": {"containerStatuses": [{"allocatedResources": {"cpu": "x"}}]}})),
        ("persistentvolumeclaims", json!({"status": {"capacity": {"storage": "much"}}})),
        ("resourcequotas", json!({"status": {"used": {"cpu": "1e-2147483647"}}})),
    ] {
        let (kind, mut malformed) = object(plural, extra.clone());
        assert!(kind.decode(&mut malformed).is_err(), "{extra}");
    }
    for time in ["-000001-01-01T00:00:00Z", "0000-01-01T00:00:00+01:00", "-000001-01-01\nT00:00:00Z"] {
        let (kind, mut event) = object("events", json!({"firstTimestamp": time}));
        assert_eq!(kind.decode(&mut event).map_err(|error| error.field), Err("firstTimestamp".to_owned()), "{time}");
    }
    let errors = update_errors(
        "deployments",
        json!({}),
        UpdateTargetSubresource::Scale,
        json!({"spec": {"replicas": 1_i64 << 31}}),
    );
    assert_eq!(errors, ["spec.replicas: Invalid value: 2147483648: must be less than or equal to 2147483647"]);
}

#[test]
fn statuses_are_validated() {
    let both = json!([{"type": "SuccessCriteriaMet", "status": "True"}, {"type": "FailureTarget", "status": "True"}]);
    let balancer = |ingress: Value| json!({"loadBalancer": {"ingress": [ingress]}});
    for (plural, status, field) in [
        ("daemonsets", json!({"numberReady": -1}), "numberReady"),
        ("deployments", json!({"replicas": 1, "updatedReplicas": 2}), "updatedReplicas"),
        ("replicasets", json!({"replicas": 1, "availableReplicas": 1}), "availableReplicas"),
        ("statefulsets", json!({"currentReplicas": 1}), "currentReplicas"),
        ("jobs", json!({"completedIndexes": "0"}), "completedIndexes"),
        ("jobs", json!({"conditions": both}), "conditions"),
        ("jobs", json!({"uncountedTerminatedPods": {"failed": ["a", "a"]}}), "uncountedTerminatedPods.failed[1]"),
        ("ingresses", balancer(json!({"ip": "1.2.3.4; drop"})), "loadBalancer.ingress[0].ip"),
        ("ingresses", balancer(json!({"hostname": "1.2.3.4"})), "loadBalancer.ingress[0].hostname"),
        ("services", balancer(json!({"ip": "1.2.3.4"})), "loadBalancer.ingress"),
        ("namespaces", json!({"phase": "Terminating"}), "Phase"),
        ("nodes", json!({"allocatable": {"cpu": "-1"}}), "allocatable.cpu"),
        ("resourcequotas", json!({"used": {"pods": "-1"}}), "used[pods]"),
        ("pods", json!({"podIP": "localhost"}), "podIPs[0]"),
        ("pods", json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]}), "podIPs"),
        ("pods", json!({"conditions": [{"type": "a b", "status": "True"}]}), "conditions[0].Type"),
    ] {
        let errors = update_errors(plural, json!({}), UpdateTargetSubresource::Status, json!({"status": status}));
        assert!(errors.len() == 1 && errors[0].starts_with(&format!("status.{field}: ")), "{plural}: {errors:?}");
    }
}

#[test]
fn an_invalid_stored_object_stays_writable() {
    let invalid = || json!({"spec": {"minReadySeconds": -1}, "status": {"readyReplicas": -1}});
    for (part, change) in [
        (UpdateTargetSubresource::Main, json!({"metadata": {"labels": {"a": "b"}}})),
        (UpdateTargetSubresource::Scale, json!({"spec": {"replicas": 0}})),
        (UpdateTargetSubresource::Status, json!({"status": {"observedGeneration": 1, "availableReplicas": null}})),
    ] {
        assert_eq!(update_errors("deployments", invalid(), part, change), [""; 0], "{part:?}");
    }
    // Only the errors that an update introduces count.
    for (spec, count) in [(json!({"paused": true}), 0), (json!({"minReadySeconds": -2}), 1)] {
        let errors = update_errors("deployments", invalid(), UpdateTargetSubresource::Main, json!({"spec": spec}));
        assert_eq!(errors.len(), count, "{errors:?}");
    }
    // Ignored errors of the spec do not crowd out those of the status.
    let pod = json!({"spec": {"readinessGates": vec![json!({"conditionType": "?"}); 200]}});
    assert_eq!(update_errors("pods", pod, UpdateTargetSubresource::Status, json!({"status": {"podIP": "x"}})).len(), 1);
}

#[test]
fn labels_are_limited_unless_the_stored_object_has_as_many() {
    let labelled = |count: usize| {
        let labels = serde_json::Map::from_iter((0..count).map(|number| (format!("l{number}"), Value::from(""))));
        object("configmaps", json!({"metadata": {"labels": labels}}))
    };
    let (kind, most) = labelled(1000);
    let (_, more) = labelled(1001);
    assert_eq!(kind.validate(&most, None), []);
    assert!(aggregate(&kind.validate(&more, Some(&most))).contains("must have at most 1000 items"));
    assert_eq!(kind.validate(&more, Some(&more)), []);
}
