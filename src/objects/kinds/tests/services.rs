//! Tests of Service defaulting and validation.

use serde_json::{Value, json};

use super::{UpdateTargetSubresource, check_defaults, check_rejected, check_updates, created, object};

fn spec(spec: Value) -> Value {
    json!({ "spec": spec })
}

fn load_balancer(more: Value) -> Value {
    let mut whole = spec(json!({"type": "LoadBalancer"}));
    super::merge(&mut whole, spec(more));
    whole
}

#[test]
fn defaults() {
    let addresses = spec(json!({"externalIPs": ["192.0.2.1", "2001:db8::1"]}));
    check_defaults(&[
        ("services", json!({}), "/spec/externalTrafficPolicy", Value::Null),
        ("services", addresses, "/spec/externalTrafficPolicy", json!("Cluster")),
        ("services", load_balancer(json!({})), "/spec/externalTrafficPolicy", json!("Cluster")),
        ("services", load_balancer(json!({})), "/spec/allocateLoadBalancerNodePorts", json!(true)),
        (
            "services",
            spec(json!({"sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 5}}})),
            "/spec/sessionAffinityConfig",
            Value::Null,
        ),
        (
            "services",
            spec(json!({"sessionAffinity": "ClientIP"})),
            "/spec/sessionAffinityConfig",
            json!({"clientIP": {"timeoutSeconds": 10_800}}),
        ),
        // A digit may come first.
        ("services", json!({"metadata": {"name": "7-zip"}}), "/metadata/name", json!("7-zip")),
        (
            "services",
            spec(json!({"trafficDistribution": "PreferSameNode"})),
            "/spec/trafficDistribution",
            json!("PreferSameNode"),
        ),
        (
            "services",
            load_balancer(json!({"loadBalancerSourceRanges": [" 10.0.0.0/8 "]})),
            "/spec/loadBalancerSourceRanges",
            json!([" 10.0.0.0/8 "]),
        ),
    ]);
}

#[test]
fn invalid_objects_are_rejected() {
    let only = "Forbidden: may only be used when `type` is 'LoadBalancer'";
    let annotation = "service.beta.kubernetes.io/load-balancer-source-ranges";
    let annotated = |ranges: &str| json!({"metadata": {"annotations": {annotation: ranges}}});
    let cases = [
        (
            json!({"metadata": {"name": "a.b"}}),
            "metadata.name: Invalid value: \"a.b\": must not contain dots".to_owned(),
        ),
        (spec(json!({"allocateLoadBalancerNodePorts": false})), format!("spec.allocateLoadBalancerNodePorts: {only}")),
        (spec(json!({"loadBalancerClass": "example.com/lb"})), format!("spec.loadBalancerClass: {only}")),
        (spec(json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]})), format!("spec.LoadBalancerSourceRanges: {only}")),
        (annotated("10.0.0.0/8"), format!("metadata.annotations[{annotation}]: {only}")),
        (
            load_balancer(json!({"loadBalancerSourceRanges": ["10.0.0.0/8", "10.0.0.1/8"]})),
            "spec.LoadBalancerSourceRanges[1]: Invalid value: \"10.0.0.1/8\": must not have bits set beyond the"
                .to_owned(),
        ),
        (
            load_balancer(json!({"loadBalancerClass": "a b"})),
            "spec.loadBalancerClass: Invalid value: \"a b\": name part must".to_owned(),
        ),
        (
            load_balancer(json!({"healthCheckNodePort": 30_000})),
            "spec.healthCheckNodePort: Invalid value: 30000: may only be set when `type` is 'LoadBalancer' and"
                .to_owned(),
        ),
        (
            spec(json!({"externalTrafficPolicy": "Local"})),
            "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for externally-accessible"
                .to_owned(),
        ),
        (
            spec(json!({"externalIPs": ["127.0.0.1"]})),
            "spec.externalIPs[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range".to_owned(),
        ),
        (
            spec(json!({"externalIPs": ["::ffff:192.0.2.1"]})),
            "spec.externalIPs[0]: Invalid value: \"::ffff:192.0.2.1\": must not be an IPv4-mapped IPv6".to_owned(),
        ),
        (
            spec(json!({"trafficDistribution": "Near"})),
            "spec.trafficDistribution: Unsupported value: \"Near\": supported values: \"PreferClose\"".to_owned(),
        ),
        (
            spec(json!({"ports": [{"port": 80, "appProtocol": "h2 c"}]})),
            "spec.ports[0].appProtocol: Invalid value: \"h2 c\": name part must".to_owned(),
        ),
        (
            spec(json!({"type": "ExternalName", "externalName": "a.example", "ipFamilyPolicy": "SingleStack"})),
            "spec.ipFamilyPolicy: Forbidden: may not be set for ExternalName services".to_owned(),
        ),
    ];
    for (extra, expected) in cases {
        check_rejected(&[("services", extra, &expected)]);
    }
}

#[test]
fn updates_are_validated() {
    let local = load_balancer(json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30_000}));
    check_updates(&[
        (
            "services",
            load_balancer(json!({"loadBalancerClass": "a.example/x"})),
            spec(json!({"loadBalancerClass": null})),
            "spec.loadBalancerClass: Invalid value: null: may not change once set",
        ),
        (
            "services",
            local.clone(),
            spec(json!({"healthCheckNodePort": 30_001})),
            "spec.healthCheckNodePort: Forbidden: field is immutable",
        ),
        ("services", local.clone(), spec(json!({"externalTrafficPolicy": "Cluster"})), ""),
        ("services", local, spec(json!({"type": "ClusterIP"})), ""),
        // Values that were stored before validation became stricter stay valid.
        (
            "services",
            load_balancer(json!({"loadBalancerSourceRanges": ["10.0.0.1/8"], "externalIPs": ["127.0.0.1"]})),
            json!({"metadata": {"labels": {"a": "b"}}}),
            "",
        ),
    ]);
}

/// A status update must not fail because the stored spec violates a newer rule.
#[test]
fn status_update_does_not_validate_the_spec() {
    let (kind, service) = object("services", spec(json!({"type": "LoadBalancer", "loadBalancerClass": "a class"})));
    let (old, errors) = created(kind, service);
    assert_eq!(errors.len(), 1);
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    for (part, errors) in [(UpdateTargetSubresource::Status, 0), (UpdateTargetSubresource::Main, 1)] {
        let mut new = old.clone();
        super::merge(&mut new, json!({"spec": {"publishNotReadyAddresses": true}, "status": status}));
        kind.prepare_update(&mut new, &old, part);
        assert_eq!(kind.validate_update(&new, &old, part).len(), errors);
    }
}

/// A selector with an empty label value is still a selector.
#[test]
fn selector_with_an_empty_value_is_indexed() {
    for (selector, expected) in [(json!({"primary": null}), Some("primary=")), (json!({}), None)] {
        let (kind, service) = object("services", spec(json!({"selector": {"a": "b"}})));
        let mut service = service;
        service["spec"]["selector"] = selector;
        let (service, _) = created(kind, service);
        assert_eq!(kind.fields(&service).get("selector").map(String::as_str), expected);
    }
}
