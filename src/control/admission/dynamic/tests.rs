//! Tests of admission webhooks on the writes of the control plane: matching, responses, versions and reinvocation.

use std::sync::Arc;

use base64::Engine;
use objects::meta;
use parking_lot::Mutex;
use serde_json::{Value, json};
use state::Resource;
use state::resource::{AUTOSCALERS, MUTATING_WEBHOOKS, NODES, PODS, SERVICES, VALIDATING_WEBHOOKS};

use crate::admission::WriteAdmissionError;
use crate::backend::{BackendError, FakeWebhookClient};
use crate::harness::{ControllerTestHarness, named, pod};
use crate::object::{record, write};

/// Returns a cluster whose webhooks respond with the fields that `respond` returns for their name and the request.
fn cluster(
    respond: impl Fn(&str, &Value) -> Value + Send + Sync + 'static,
) -> (ControllerTestHarness, Arc<FakeWebhookClient>) {
    let client = Arc::new(FakeWebhookClient::new(move |url, review| {
        let fields = respond(url.rsplit('/').next().unwrap_or_default(), &review["request"]);
        if fields.is_null() {
            return Some(Err(BackendError::Timeout));
        }
        let mut response = json!({"uid": review["request"]["uid"], "allowed": true});
        objects::patch::merge(&mut response, &fields).expect("an object");
        Some(Ok(json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response})))
    }));
    let mut world = ControllerTestHarness::new();
    world.services.webhook_client = Some(client.clone());
    (world, client)
}

/// Stores a configuration with one webhook, which by default matches everything.
fn configure(world: &mut ControllerTestHarness, resource: Resource<'_>, name: &str, extra: Value) {
    let mut webhook = json!({
        "name": format!("{name}.example.com"), "clientConfig": {"url": format!("https://example.com/{name}")},
        "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": [rule("*", "*", "*/*")],
    });
    objects::patch::merge(&mut webhook, &extra).expect("an object");
    world.create(resource, json!({"metadata": {"name": name}, "webhooks": [webhook]}));
}

fn rule(group: &str, version: &str, resource: &str) -> Value {
    json!({"operations": ["*"], "apiGroups": [group], "apiVersions": [version], "resources": [resource]})
}

fn patch(operations: Value) -> Value {
    json!({"patchType": "JSONPatch", "patch": base64::engine::general_purpose::STANDARD.encode(operations.to_string())})
}

fn add(path: &str, value: Value) -> Value {
    patch(json!([{"op": "add", "path": path, "value": value}]))
}

/// Creates an object as a controller, and returns it as it is stored.
fn create(
    world: &mut ControllerTestHarness,
    resource: Resource<'_>,
    object: Value,
) -> Result<Value, WriteAdmissionError> {
    let intent = write::create(resource, object, &mut world.cx());
    let key = intent.keys().next().cloned().expect("one write");
    let command = world.admit(intent)?;
    assert_eq!(world.apply(&command).rejection, None);
    Ok(world.object(&key))
}

/// Admits a new pod without storing it, while one configuration with these fields of its webhook exists.
fn admit_pod(
    world: &mut ControllerTestHarness,
    resource: Resource<'_>,
    webhook: Value,
) -> Result<(), WriteAdmissionError> {
    configure(world, resource, "a", webhook);
    let intent = write::create(PODS, pod("web", json!({})), &mut world.cx());
    let admitted = world.admit(intent).map(drop);
    world.delete(&resource.key("", "a"));
    admitted
}

fn called(client: &FakeWebhookClient) -> Vec<String> {
    client.take_calls().iter().map(|(url, _)| url.replace("https://example.com/", "")).collect()
}

#[test]
fn rules_selectors_and_conditions_select_requests() {
    let with = |field: &str, value: Value| {
        let mut rule = rule("", "v1", "pods");
        rule[field] = value;
        json!({"rules": [rule]})
    };
    let conditions = |expressions: &[&str]| {
        let conditions = expressions.iter().map(|expression| json!({"name": "a", "expression": expression}));
        json!({"matchConditions": Vec::from_iter(conditions)})
    };
    let namespace = |name: &str| json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}});
    let (mut world, client) = cluster(|_, _| json!({}));
    for (webhook, is_called) in [
        (json!({"rules": []}), false),
        (with("resources", json!(["pods/*"])), true),
        (with("resources", json!(["pods/status", "*/scale"])), false),
        (with("apiVersions", json!(["v2"])), false),
        (with("operations", json!(["UPDATE"])), false),
        (with("scope", json!("Cluster")), false),
        (namespace("default"), true),
        (namespace("other"), false),
        (json!({"objectSelector": {"matchLabels": {"absent": "a"}}}), false),
        (conditions(&["request.operation == 'CREATE'", "authorizer.requestResource.check('get').allowed()"]), true),
        (conditions(&["object.absent == 1", "oldObject != null"]), false),
    ] {
        assert_eq!(admit_pod(&mut world, VALIDATING_WEBHOOKS, webhook.clone()).err(), None, "{webhook}");
        assert_eq!(called(&client).len(), usize::from(is_called), "{webhook}");
    }
}

#[test]
fn bad_responses_are_rejected_unless_the_failure_policy_covers_them() {
    let current = Arc::new(Mutex::new(Value::Null));
    let shared = current.clone();
    let (mut world, _) = cluster(move |_, _| shared.lock().clone());
    for (response, message, is_ignorable) in [
        (Value::Null, "?timeout=10s\": context deadline exceeded", true),
        (json!({"uid": "other"}), "got \"other\"", true),
        (json!({"warnings": "x".repeat(3 << 20)}), "larger than the limit", false),
        (json!({"allowed": "yes"}), "cannot be decoded", true),
        (json!({"allowed": false}), "denied the request without explanation", false),
        (add("/absent/field", json!(1)), "the patch of admission webhook", false),
        (add("/spec/containers", json!(5)), "cannot be handled as a Pod", false),
        (add("/spec/containers", json!([])), "spec.containers: Required value", false),
        (add("/metadata/name", json!("other")), "may not change metadata.name", false),
        (add("/metadata/uid", json!("other")), "may not change metadata.uid", false),
    ] {
        *current.lock() = response;
        for policy in ["Fail", "Ignore"] {
            match admit_pod(&mut world, MUTATING_WEBHOOKS, json!({"failurePolicy": policy})) {
                Ok(()) => assert!(is_ignorable && policy == "Ignore", "{message}"),
                Err(error) => {
                    assert!(error.to_string().contains(message), "{error}");
                    assert!(!is_ignorable || policy == "Fail", "{error}");
                }
            }
        }
    }
}

#[test]
fn a_call_that_was_not_made_is_not_ignored() {
    let mut world = ControllerTestHarness::new();
    world.services.webhook_client = Some(Arc::new(FakeWebhookClient::new(|_, _| Some(Err(BackendError::Overloaded)))));
    for resource in [MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS] {
        let error = admit_pod(&mut world, resource, json!({"failurePolicy": "Ignore"})).expect_err("rejected");
        assert!(error.to_string().contains("too many requests"), "{error}");
    }
}

#[test]
fn a_v1beta1_response_needs_no_uid_or_patch_type() {
    let (mut world, client) =
        cluster(|_, _| json!({"uid": null, "patch": add("/metadata/annotations", json!({"a": "b"}))["patch"]}));
    configure(&mut world, MUTATING_WEBHOOKS, "a", json!({"admissionReviewVersions": ["v2", "v1beta1", "v1"]}));
    let created = create(&mut world, PODS, pod("web", json!({}))).expect("admitted");
    assert_eq!(meta::annotation(&created, "a"), "b");
    assert_eq!(client.take_calls()[0].1["apiVersion"], "admission.k8s.io/v1beta1");
}

#[test]
fn a_mutation_is_defaulted_and_reinvokes_the_earlier_webhooks_that_ask_for_it() {
    let (mut world, client) = cluster(|name, _| match name {
        "c" => add("/spec/containers/-", json!({"name": "sidecar", "image": "i:1", "unknown": 1})),
        _ => json!({}),
    });
    for (name, policy) in [("d", "IfNeeded"), ("c", "IfNeeded"), ("b", "Never"), ("a", "IfNeeded")] {
        configure(&mut world, MUTATING_WEBHOOKS, name, json!({"reinvocationPolicy": policy}));
    }
    let created = create(&mut world, PODS, pod("web", json!({}))).expect("admitted");
    let sidecar = &created["spec"]["containers"][1];
    assert_eq!((sidecar["imagePullPolicy"].as_str(), sidecar.get("unknown")), (Some("IfNotPresent"), None));
    assert_eq!(called(&client), ["a", "b", "c", "d", "a"]);
}

#[test]
fn the_addresses_of_a_service_are_allocated_after_its_mutation() {
    let (mut world, client) = cluster(|_, _| add("/spec/type", json!("NodePort")));
    configure(&mut world, MUTATING_WEBHOOKS, "a", json!({}));
    let created = create(&mut world, SERVICES, named("web", json!({"ports": [{"port": 80}]})));
    assert!(created.expect("admitted")["spec"]["ports"][0]["nodePort"].is_number());
    assert_eq!(client.take_calls()[0].1["request"]["object"]["spec"].get("clusterIP"), None);
}

#[test]
fn an_equivalent_request_is_converted_to_the_version_of_the_rule() {
    let (mut world, client) = cluster(|_, _| add("/spec/targetCPUUtilizationPercentage", json!(55)));
    let rules = json!([rule("autoscaling", "v1", "horizontalpodautoscalers")]);
    configure(&mut world, MUTATING_WEBHOOKS, "equivalent", json!({"rules": rules}));
    configure(&mut world, MUTATING_WEBHOOKS, "exact", json!({"rules": rules, "matchPolicy": "Exact"}));
    let spec =
        json!({"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}});
    let created = create(&mut world, AUTOSCALERS, named("web", spec));
    assert_eq!(created.expect("admitted")["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 55);
    let calls = client.take_calls();
    let request = &calls[0].1["request"];
    assert_eq!(
        (calls.len(), &request["kind"]["version"], &request["requestKind"]["version"]),
        (1, &json!("v1"), &json!("v2"))
    );
}

#[test]
fn a_dead_webhook_blocks_neither_its_configuration_nor_events_nor_node_leases() {
    let mut world = ControllerTestHarness::with_nodes(1);
    configure(&mut world, MUTATING_WEBHOOKS, "dead", json!({}));
    assert!(create(&mut world, PODS, pod("web", json!({}))).is_err());
    let (key, stored) = world.state.list(MUTATING_WEBHOOKS, None).next().expect("stored");
    let key = key.clone();
    let stored = stored.clone();
    let mut cx = world.cx();
    let node = record::parse(world.state.list(NODES, None).next().expect("a node").1).expect("readable");
    let lease = json!({"metadata": {"name": meta::name(&node), "namespace": "kube-node-lease"}});
    for intent in [
        write::delete(&key, &stored, &cx),
        crate::object::event::warn_once(&world.state, &node, ("test", "Example"), "a message", &mut cx),
        Some(write::replace(&objects::kinds::builtin::LEASE, &lease)),
    ] {
        assert_eq!(world.admit(intent.expect("a write")).expect("admitted").ops.len(), 1);
    }
}
