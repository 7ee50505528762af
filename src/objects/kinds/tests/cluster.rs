//! Tests of metadata, Namespaces, Nodes, Events, Secrets, and of the warnings and the status rules of small kinds.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{UpdateTargetSubresource, check_defaults, check_rejected, check_updates, created, merge, object};
use crate::kinds::core::event::validate_strictly;
use crate::meta;

const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\n\
    MIIBbTCCAROgAwIBAgIUGizF3uhbURpbLsVmdn36qUNCvMgwCgYIKoZIzj0EAwIw\n\
    DDEKMAgGA1UEAwwBYTAeFw0yNjEyMjYxOTQzMDRaFw0yNzAxMjUxOTQzMDRaMAwx\n\
    CjAIBgNVBAMMAWEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAR+CxS+VwLjR2wD\n\
    TCRUebVrabnYE2/0wCOvy9UZDDSgQDwBToKka8o9ePakWeToFcdhdqejtAFblrSp\n\
    tesjOM0Do1MwUTAdBgNVHQ4EFgQUJ/T381YKqcpqRvOqzA6i6zMzobwwHwYDVR0j\n\
    BBgwFoAUJ/T381YKqcpqRvOqzA6i6zMzobwwDwYDVR0TAQH/BAUwAwEB/zAKBggq\n\
    hkjOPQQDAgNIADBFAiBawqt2U4iI0cx29nDBnbKvfdL3Y+ElAG6W5Yk8juxj3AIh\n\
    AIstvxX4BZ7jYrmpieIKKYgcXzsvnXMzlovQtajRSaYH\n\
    -----END CERTIFICATE-----\n";
const TIME: &str = "2026-01-01T00:00:00.000000Z";

fn metadata(metadata: Value) -> Value {
    json!({ "metadata": metadata })
}

#[test]
fn defaults() {
    let cidrs = json!({"spec": {"podCIDR": "10.1.0.0/24", "podCIDRs": ["10.2.0.0/24"]}});
    check_defaults(&[
        ("events", metadata(json!({"name": "system:x.1"})), "/metadata/name", json!("system:x.1")),
        ("certificatesigningrequests", metadata(json!({"name": "Jo_Doe"})), "/metadata/name", json!("Jo_Doe")),
        ("leases", metadata(json!({"finalizers": ["x"]})), "/metadata/finalizers", json!(["x"])),
        ("leases", json!({"spec": {"strategy": "OldestEmulationVersion"}}), "/spec/strategy", Value::Null),
        ("nodes", cidrs, "/spec/podCIDRs", json!(["10.1.0.0/24"])),
        ("nodes", json!({"spec": {"podCIDRs": ["10.2.0.0/24"]}}), "/spec/podCIDR", json!("10.2.0.0/24")),
        ("nodes", json!({"status": {"capacity": {"cpu": "2"}}}), "/status/allocatable", json!({"cpu": "2"})),
        ("serviceaccounts", json!({"secrets": [{"name": "a", "namespace": "b"}]}), "/secrets", json!([{"name": "a"}])),
    ]);
}

#[test]
fn invalid_objects_are_rejected() {
    let owner = |version: &str, kind: &str| {
        metadata(json!({"ownerReferences": [{"apiVersion": version, "kind": kind, "name": "o", "uid": "u"}]}))
    };
    let endpoint = |endpoint: Value| json!({"endpoints": [endpoint]});
    check_rejected(&[
        ("configmaps", owner("a/b/c", "K"), "metadata.ownerReferences.apiVersion: Invalid value: \"a/b/c\""),
        ("configmaps", owner("v1", "Event"), "metadata.ownerReferences: Invalid value"),
        ("namespaces", json!({"spec": {"finalizers": ["other"]}}), "spec.finalizers: Invalid value: \"other\""),
        ("nodes", json!({"spec": {"podCIDR": "010.1.0.0/24"}}), "spec.podCIDRs[0]: Invalid value"),
        ("nodes", json!({"spec": {"podCIDRs": ["10.1.0.0/24", "10.2.0.0/24"]}}), "spec.podCIDRs: Invalid value"),
        ("events", json!({"eventTime": TIME}), "reportingComponent: Required value"),
        ("endpointslices", endpoint(json!({"addresses": ["fd00::1"]})), "endpoints[0].addresses: Invalid value"),
        (
            "endpointslices",
            endpoint(json!({"addresses": ["10.0.0.1"], "hints": {"forZones": [{"name": "a"}, {"name": "a"}]}})),
            "endpoints[0].hints.forZones[1].name: Duplicate value",
        ),
        (
            "horizontalpodautoscalers",
            json!({"spec": {"scaleTargetRef": {"apiVersion": null}}}),
            "spec.scaleTargetRef.apiVersion: Invalid value: \"\": apiVersion must specify API group",
        ),
    ]);
}

/// An object that an earlier version accepted can be updated, but gets no further errors.
#[test]
fn stored_errors_do_not_block_updates() {
    let label = metadata(json!({"labels": {"a": "b"}}));
    let no_group = json!({"spec": {"scaleTargetRef": {"apiVersion": null}}});
    check_updates(&[
        ("events", json!({"eventTime": TIME}), label.clone(), ""),
        ("runtimeclasses", json!({"overhead": {"podFixed": {"memroy": "1"}}}), label.clone(), ""),
        ("nodes", json!({"status": {"capacity": {"pods": "1500m"}}}), label, ""),
        ("horizontalpodautoscalers", no_group, json!({"spec": {"maxReplicas": 9}}), ""),
        ("nodes", json!({}), json!({"spec": {"externalID": "a"}}), "spec.externalID: Forbidden"),
        (
            "configmaps",
            json!({}),
            metadata(json!({"deletionTimestamp": "2026-01-01T00:00:00Z"})),
            "metadata.deletionTimestamp: Invalid value",
        ),
    ]);
}

#[test]
fn status_updates_are_validated() {
    let address = json!({"type": "InternalIP", "address": "10.0.0.1"});
    for (plural, status, field) in [
        ("namespaces", json!({"phase": "Terminating"}), "status.Phase"),
        ("nodes", json!({"addresses": [address, address]}), "status.addresses[1]"),
        ("nodes", json!({"capacity": {"cpu": "-1"}}), "status.capacity.cpu"),
        ("resourcequotas", json!({"used": {"cpus": "1"}}), "status.used[cpus]"),
        ("poddisruptionbudgets", json!({"conditions": [{"type": "A"}]}), "status.conditions[0].status"),
        ("horizontalpodautoscalers", json!({"desiredReplicas": -1}), "status.desiredReplicas"),
        ("ingresses", json!({"loadBalancer": {"ingress": [{"ip": "01.1.1.1"}]}}), "status.loadBalancer.ingress[0].ip"),
        ("services", json!({"loadBalancer": {"ingress": [{"ip": "1.1.1.1"}]}}), "status.loadBalancer.ingress"),
    ] {
        let (kind, object) = object(plural, json!({}));
        let (old, _) = created(kind, object);
        let mut new = old.clone();
        merge(&mut new, json!({ "status": status }));
        let errors = kind.validate_update(&new, &old, UpdateTargetSubresource::Status);
        assert_eq!(errors.first().map(|error| error.field.as_str()), Some(field), "{plural}");
    }
}

#[test]
fn warnings() {
    let tls = |certificate: &str, key: &str| json!({"type": "kubernetes.io/tls", "stringData": {"tls.crt": certificate, "tls.key": key}});
    let other_key = format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", STANDARD.encode([1; 138]));
    for (plural, extra, expected) in [
        ("secrets", tls("a", "b"), "tls: failed to find any PEM data in certificate input"),
        ("secrets", tls(CERTIFICATE, "b"), "tls: failed to find any PEM data in key input"),
        ("secrets", tls(CERTIFICATE, &other_key), "tls: private key does not match public key"),
        ("services", json!({"spec": {"externalName": "a"}}), "spec.externalName is ignored when"),
        ("services", json!({"spec": {"loadBalancerIP": "01.1.1.1"}}), "spec.loadBalancerIP: non-standard IP address"),
        ("nodes", json!({"spec": {"podCIDR": "FD00::/64"}}), "spec.podCIDRs[0]: IPv6 CIDR value"),
        ("endpointslices", json!({"addressType": "FQDN"}), "spec.addressType: FQDN endpoints are deprecated"),
        ("ingresses", metadata(json!({"annotations": {"kubernetes.io/ingress.class": "a"}})), "annotation"),
    ] {
        let (kind, object) = object(plural, extra);
        let warnings = kind.warnings(&created(kind, object).0, None);
        assert!(matches!(&warnings[..], [one] if one.starts_with(expected)), "{expected}: {warnings:?}");
    }
}

#[test]
fn duplicate_owners_are_removed() {
    let owners = [json!({"name": "a", "uid": "1"}), json!({"uid": "1", "name": "a"}), json!({"name": "b", "uid": "1"})];
    let mut object = metadata(json!({ "ownerReferences": owners }));
    assert!(meta::remove_duplicate_owners(&mut object).is_some_and(|warning| warning.ends_with("observed: 1")));
    assert_eq!(object["metadata"]["ownerReferences"], json!([owners[0], owners[2]]));
    assert_eq!(meta::remove_duplicate_owners(&mut object), None);
}

#[test]
fn the_events_group_has_stricter_rules() {
    let old = json!({"metadata": {"name": "e"}, "eventTime": TIME, "type": "Normal", "message": "m"});
    let series = json!({"series": {"count": 2, "lastObservedTime": TIME}});
    for (is_update, change, expected) in [
        (false, json!({}), &[][..]),
        (false, json!({"metadata": {"name": "A"}, "type": "Odd", "count": 1}), &["metadata.name", "type", "count"]),
        (true, series, &[]),
        (true, json!({"message": "other", "reportingComponent": "c"}), &["message", "reportingController"]),
    ] {
        let mut new = old.clone();
        let mut errors = Vec::new();
        merge(&mut new, change);
        validate_strictly(&new, is_update.then_some(&old), &mut errors);
        assert_eq!(errors.iter().map(|error| error.field.as_str()).collect::<Vec<_>>(), expected);
    }
}
