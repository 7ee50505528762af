//! Tests of the kinds that are stored without an effect: Service addresses, flow control and resource allocation.

use serde_json::{Value, json};

use super::{UpdateTargetSubresource, check_defaults, check_rejected, check_rows, check_updates, created, object};

fn spec(spec: Value) -> Value {
    json!({"spec": spec})
}

fn request(exactly: Value) -> Value {
    spec(json!({"devices": {"requests": [{"name": "a", "exactly": exactly}]}}))
}

fn queuing(queuing: Value) -> Value {
    spec(json!({"limited": {"limitResponse": {"type": "Queue", "queuing": queuing}}}))
}

fn device(mut device: Value) -> Value {
    device["name"] = "a".into();
    spec(json!({"devices": [device]}))
}

fn selector(expression: &str) -> Value {
    spec(json!({"selectors": [{"cel": {"expression": expression}}]}))
}

#[test]
fn every_write_warns() {
    let plurals = "ipaddresses servicecidrs flowschemas prioritylevelconfigurations deviceclasses resourceclaims \
                   resourceclaimtemplates resourceslices";
    for (kind, object) in plurals.split(' ').map(|plural| object(plural, json!({}))) {
        for old in [None, Some(&object)] {
            assert!(kind.warnings(&object, old).iter().any(|text| text.contains("has no effect")), "{kind:?}");
        }
    }
}

#[test]
fn defaults() {
    let attributes = json!({"attributes": {"max": {"string": "x"}, "a.io/b": {"version": "1.0.0-rc.1+x"}}});
    let expression = "device.attributes['a.io'].fast && device.capacity['a.io'].memory.compareTo(quantity('1Gi')) > 0";
    check_defaults(&[
        ("flowschemas", json!({}), "/spec/matchingPrecedence", json!(1000)),
        ("prioritylevelconfigurations", json!({}), "/spec/limited/nominalConcurrencyShares", json!(30)),
        ("prioritylevelconfigurations", queuing(json!({})), "/spec/limited/limitResponse/queuing/queues", json!(64)),
        (
            "resourceclaims",
            request(json!({"deviceClassName": "c"})),
            "/spec/devices/requests/0/exactly/count",
            json!(1),
        ),
        ("resourceslices", device(attributes), "/metadata/generation", json!(1)),
        ("deviceclasses", selector(expression), "/metadata/generation", json!(1)),
    ]);
}

#[test]
fn invalid_objects_are_rejected() {
    let rule =
        json!({"subjects": [{"kind": "User"}], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["/a*"]}]});
    let range = json!({"value": "8", "requestPolicy": {"default": "2", "validRange": {"min": "1", "step": "0"}}});
    check_rejected(&[
        ("ipaddresses", json!({"metadata": {"name": "2001:DB8::1"}}), "metadata.name: Invalid value"),
        ("ipaddresses", spec(json!({"parentRef": null})), "spec.parentRef: Required value"),
        ("servicecidrs", spec(json!({"cidrs": ["10.0.0.1/8"]})), "spec.cidrs[0]: Invalid value"),
        ("servicecidrs", spec(json!({"cidrs": ["10.0.0.0/8", "11.0.0.0/8"]})), "spec.cidrs: Invalid value"),
        ("flowschemas", spec(json!({"matchingPrecedence": 1})), "spec.matchingPrecedence: Invalid value: 1"),
        ("flowschemas", spec(json!({"rules": [rule]})), "spec.rules[0].subjects[0].user: Required value"),
        (
            "flowschemas",
            spec(json!({"rules": [rule]})),
            "spec.rules[0].nonResourceRules[0].nonResourceURLs[0]: Invalid",
        ),
        ("flowschemas", json!({"metadata": {"name": "catch-all"}}), "spec: Invalid value"),
        ("prioritylevelconfigurations", spec(json!({"type": "Exempt"})), "spec.limited: Forbidden"),
        (
            "prioritylevelconfigurations",
            queuing(json!({"handSize": 11})),
            "spec.limited.limitResponse.queuing.handSize",
        ),
        (
            "deviceclasses",
            selector("1"),
            "spec.selectors[0].cel.expression: Invalid value: \"1\": must evaluate to bool",
        ),
        ("resourceclaims", request(json!({})), "spec.devices.requests[0].exactly.deviceClassName: Required value"),
        (
            "resourceclaims",
            spec(json!({"devices": {"constraints": [{"requests": ["a"], "matchAttribute": "a.io/b"}]}})),
            "spec.devices.constraints[0].requests[0]: Invalid value",
        ),
        ("resourceclaimtemplates", spec(json!({"metadata": {"name": "a"}})), "spec.metadata.name: Forbidden"),
        ("resourceslices", spec(json!({"nodeName": "n"})), "spec: Invalid value: \"{`nodeName`, `allNodes`}\""),
        (
            "resourceslices",
            device(json!({"attributes": {"a": {"version": "1.0"}}})),
            "spec.devices[0].attributes[a].version: Invalid value",
        ),
        (
            "resourceslices",
            device(json!({"allowMultipleAllocations": true, "capacity": {"a": range}})),
            "spec.devices[0].capacity[a].requestPolicy.validRange.step: Invalid value",
        ),
    ]);
}

#[test]
fn updates() {
    check_updates(&[
        ("servicecidrs", json!({}), spec(json!({"cidrs": ["10.0.0.0/24", "fd00::/64"]})), ""),
        ("servicecidrs", json!({}), spec(json!({"cidrs": ["10.0.1.0/24"]})), "spec.cidrs[0]: Invalid value"),
        ("ipaddresses", json!({}), spec(json!({"parentRef": {"name": "other"}})), "spec.parentRef: Invalid value"),
        ("resourceclaims", json!({}), request(json!({"deviceClassName": "c"})), "spec: Invalid value"),
        ("resourceslices", json!({}), spec(json!({"driver": "other.io"})), "spec.driver: Invalid value"),
    ]);
}

#[test]
fn the_status_of_a_claim_refers_to_its_requests() {
    let (kind, claim) = object("resourceclaims", request(json!({"deviceClassName": "c"})));
    let (old, _) = created(kind, claim);
    let allocated = |request: &str| {
        let result = json!({"request": request, "driver": "a.io", "pool": "p", "device": "d"});
        json!({"allocation": {"devices": {"results": [result]}}})
    };
    for (status, expected) in [
        (allocated("a"), None),
        (allocated("b"), Some("status.allocation.devices.results[0].request")),
        (json!({"reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}), Some("status.reservedFor")),
        (json!({"devices": [{"driver": "a.io", "pool": "p", "device": "d"}]}), Some("status.devices[0]")),
    ] {
        let mut new = old.clone();
        new["status"] = status;
        let errors = kind.validate_update(&new, &old, UpdateTargetSubresource::Status);
        assert_eq!(errors.first().map(|error| error.field.as_str()), expected, "{new}");
    }
}

#[test]
fn rows() {
    check_rows(&[
        ("ipaddresses", json!({}), json!(["10.0.0.1", "services/n/web"])),
        ("servicecidrs", json!({}), json!(["x", "10.0.0.0/24", "60m"])),
        ("flowschemas", spec(json!({"matchingPrecedence": 5})), json!(["x", "p", 5, "<none>", "60m", "?"])),
        ("resourceclaims", json!({}), json!(["x", "pending", "60m"])),
        ("resourceslices", json!({}), json!(["x", "", "example.com", "p", "60m"])),
    ]);
}
