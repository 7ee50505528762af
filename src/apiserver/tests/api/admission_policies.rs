//! Admission policies through the API: responses, warnings, audit annotations, parameters and mutations.

use control::auth::authorizer::UserIdentity;
use http::StatusCode;
use serde_json::{Value, json};

use super::{MAPS, PODS, TestApiResponse, TestApiServer};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

fn merged(mut base: Value, extra: &Value) -> Value {
    objects::patch::merge(&mut base, extra).expect("an object");
    base
}

fn constraints(resource: &str) -> Value {
    json!({"resourceRules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource]}]})
}

pub async fn create(api: &TestApiServer, path: &str, object: Value) {
    let created = api.post(path, object).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.text);
}

/// Creates a policy for pods and its binding, both called `name`. `phase` is `validating` or `mutating`.
pub async fn bind(api: &TestApiServer, phase: &str, name: &str, policy: &Value, binding: &Value) {
    let mut spec = json!({"matchConstraints": constraints("pods")});
    let mut reference = json!({"policyName": name});
    if phase == "validating" {
        reference["validationActions"] = json!(["Deny"]);
    } else {
        spec["reinvocationPolicy"] = "Never".into();
    }
    for (resource, spec) in [("policies", merged(spec, policy)), ("policybindings", merged(reference, binding))] {
        let object = json!({"metadata": {"name": name}, "spec": spec});
        create(api, &format!("{GROUP}/{phase}admission{resource}"), object).await;
    }
}

pub fn validation(expression: &str) -> Value {
    json!({"validations": [{"expression": expression}]})
}

fn apply_configuration(expression: &str) -> Value {
    json!({"mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}]})
}

fn json_patch(expression: &str) -> Value {
    json!({"mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]})
}

#[track_caller]
fn assert_response(response: &TestApiResponse, code: u16, message_end: &str) {
    assert_eq!(response.status.as_u16(), code, "{}", response.text);
    assert!(response.body["message"].as_str().unwrap_or("").ends_with(message_end), "{message_end}: {}", response.text);
}

#[tokio::test]
async fn validations_admit_or_deny() {
    let broken = validation("object.nope == 1");
    let failed = |more: Value| json!({"validations": [merged(json!({"expression": "false"}), &more)]});
    let conditions = json!([{"name": "a", "expression": "object.nope == 1"}, {"name": "b", "expression": "false"}]);
    let variables =
        json!([{"name": "a", "expression": "object.metadata.name"}, {"name": "b", "expression": "object.x"}]);
    let denied = "pods \"p\" is forbidden: ValidatingAdmissionPolicy 'a' with binding 'a' denied request: \
                  failed expression: false";
    for (policy, code, message) in [
        (validation("oldObject == null && request.operation == 'CREATE'"), 201, ""),
        (validation("namespaceObject.metadata.name == 'default'"), 201, ""),
        (validation("authorizer.requestResource.check('delete').allowed()"), 201, ""),
        (merged(validation("variables.a == 'p'"), &json!({"variables": variables})), 201, ""),
        (failed(json!({})), 422, denied),
        (failed(json!({"reason": "Forbidden", "message": "no"})), 403, ": no"),
        (failed(json!({"messageExpression": "'not ' + object.metadata.name"})), 422, ": not p"),
        (failed(json!({"messageExpression": "'a\\nb'", "message": "fallback"})), 422, ": fallback"),
        (broken.clone(), 422, "expression 'object.nope == 1' resulted in error: no such key: nope"),
        (merged(broken.clone(), &json!({"failurePolicy": "Ignore"})), 201, ""),
        (merged(broken.clone(), &json!({"matchConditions": conditions})), 201, ""),
        (
            merged(validation("true"), &json!({"paramKind": {"apiVersion": "example.com/v1", "kind": "No"}})),
            422,
            "failed to configure policy: failed to find resource referenced by paramKind: 'example.com/v1, Kind=No'",
        ),
    ] {
        let api = TestApiServer::new().await;
        bind(&api, "validating", "a", &policy, &json!({})).await;
        assert_response(&api.pod("p").await, code, message);
    }
}

#[tokio::test]
async fn a_failure_can_be_a_warning_and_an_audit_annotation() {
    let api = TestApiServer::new().await;
    let annotations = json!({"auditAnnotations": [{"key": "name", "valueExpression": "string(object.metadata.name)"}]});
    let actions = json!({"validationActions": ["Warn", "Audit"]});
    bind(&api, "validating", "a", &merged(validation("false"), &annotations), &actions).await;
    api.audit_log.take();
    let created = api.pod("p").await;
    assert_response(&created, 201, "");
    let warning = "Validation failed for ValidatingAdmissionPolicy 'a' with binding 'a': failed expression: false";
    assert_eq!(created.headers["warning"], format!("299 - \"{warning}\"").as_str());
    let annotations = api.audit_log.take()[0]["annotations"].clone();
    assert_eq!(annotations["a/name"], "p");
    let failures = annotations["validation.policy.admission.k8s.io/validation_failure"].as_str().expect("recorded");
    let expected = json!([{"message": "failed expression: false", "policy": "a", "binding": "a", "expressionIndex": 0,
        "validationActions": ["Warn", "Audit"]}]);
    assert_eq!(serde_json::from_str::<Value>(failures).expect("JSON"), expected);
}

#[tokio::test]
async fn parameters_are_found_by_name_or_selector() {
    let policy = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "params.data.ok == 'yes'", "messageExpression": "'by ' + params.metadata.name"}],
    });
    for (param_ref, code, message) in [
        (json!({"name": "allows"}), 201, ""),
        (json!({"name": "denies", "namespace": "default"}), 422, ": by denies"),
        (json!({"selector": {}}), 422, ": by denies"),
        (json!({"selector": {"matchLabels": {"name": "allows"}}}), 201, ""),
        (json!({"name": "allows", "namespace": "other"}), 422, "with `Deny` parameterNotFoundAction"),
        (json!({"name": "missing", "parameterNotFoundAction": "Allow"}), 201, ""),
    ] {
        let api = TestApiServer::new().await;
        api.config_map("allows", json!({"ok": "yes"})).await;
        api.config_map("denies", json!({"ok": "no"})).await;
        let binding = json!({"paramRef": merged(json!({"parameterNotFoundAction": "Deny"}), &param_ref)});
        bind(&api, "validating", "a", &policy, &binding).await;
        assert_response(&api.pod("p").await, code, message);
    }
}

#[tokio::test]
async fn a_custom_object_is_a_parameter_and_its_change_applies_at_once() {
    let api = TestApiServer::new().await;
    let definition = objects::example_definition("example.com", "Limit", "limits");
    create(&api, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let limits = "/apis/example.com/v1/namespaces/default/limits";
    create(&api, limits, json!({"apiVersion": "example.com/v1", "kind": "Limit", "metadata": {"name": "l"}, "max": 0}))
        .await;
    let param_kind = json!({"paramKind": {"apiVersion": "example.com/v1", "kind": "Limit"}});
    let policy = merged(validation("size(object.spec.containers) <= params.max"), &param_kind);
    bind(&api, "validating", "a", &policy, &json!({"paramRef": {"name": "l", "parameterNotFoundAction": "Deny"}}))
        .await;
    assert_response(&api.pod("p").await, 422, "params.max");
    api.patch(&format!("{limits}/l"), "merge-patch+json", json!({"max": 1})).await;
    assert_response(&api.pod("p").await, 201, "");
}

#[tokio::test]
async fn a_policy_that_denies_everything_can_be_removed() {
    let api = TestApiServer::new().await;
    let policy = merged(validation("false"), &json!({"matchConstraints": constraints("*")}));
    bind(&api, "validating", "a", &policy, &json!({})).await;
    assert_response(&api.config_map("c", json!({})).await, 422, "failed expression: false");
    assert_response(&api.delete(&format!("{GROUP}/validatingadmissionpolicybindings/a"), Value::Null).await, 200, "");
    assert_response(&api.config_map("c", json!({})).await, 201, "");
}

#[tokio::test]
async fn the_author_must_be_able_to_read_the_parameters() {
    let mut api = TestApiServer::new().await;
    let rules = json!([
        {"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]},
    ]);
    create(&api, &format!("{RBAC}/clusterroles"), json!({"metadata": {"name": "r"}, "rules": rules})).await;
    let grant = json!({"metadata": {"name": "r"}, "roleRef": {"kind": "ClusterRole", "name": "r"},
        "subjects": [{"kind": "User", "name": "jane"}]});
    create(&api, &format!("{RBAC}/clusterrolebindings"), grant).await;
    api.user = Some(UserIdentity::authenticated("jane", Vec::new()));
    for (kind, code, message) in [("Secret", 422, "(kind=Secret, apiVersion=v1)"), ("ConfigMap", 201, "")] {
        let spec = json!({"matchConstraints": constraints("pods"), "paramKind": {"apiVersion": "v1", "kind": kind}});
        let policy = json!({"metadata": {"name": "a"}, "spec": merged(spec, &validation("true"))});
        assert_response(&api.post(&format!("{GROUP}/validatingadmissionpolicies"), policy).await, code, message);
    }
    for (policy, param_ref, code, message) in [
        ("missing", json!({"name": "c"}), 422, "for all groups, versions and resources"),
        ("a", json!({"selector": {}}), 422, "\"list\" permission on the object referenced by paramRef"),
        ("a", json!({"name": "c"}), 201, ""),
    ] {
        let param_ref = merged(param_ref, &json!({"parameterNotFoundAction": "Deny"}));
        let spec = json!({"policyName": policy, "validationActions": ["Deny"], "paramRef": param_ref});
        let binding = json!({"metadata": {"name": "a"}, "spec": spec});
        assert_response(&api.post(&format!("{GROUP}/validatingadmissionpolicybindings"), binding).await, code, message);
    }
}

#[tokio::test]
async fn mutations_change_the_object() {
    let sidecar = "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'side', image: 's:1'}]}}";
    let label = "[JSONPatch{op: 'add', path: '/metadata/labels', value: {}}, \
                 JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.io/b'), value: 'c'}]";
    let guarded = "[JSONPatch{op: 'test', path: '/metadata/name', value: 'other'}, \
                   JSONPatch{op: 'add', path: '/spec/hostname', value: 'h'}]";
    let ignored = merged(apply_configuration("Object{bogus: 1}"), &json!({"failurePolicy": "Ignore"}));
    for (policy, pointer, expected) in [
        (apply_configuration(sidecar), "/spec/containers/0/name", json!("c")),
        (apply_configuration(sidecar), "/spec/containers/1/imagePullPolicy", json!("IfNotPresent")),
        (json_patch(label), "/metadata/labels", json!({"a.io/b": "c"})),
        (json_patch(guarded), "/spec/hostname", Value::Null),
        (ignored, "/bogus", Value::Null),
    ] {
        let api = TestApiServer::new().await;
        bind(&api, "mutating", "a", &policy, &json!({})).await;
        let created = api.pod("p").await;
        assert_response(&created, 201, "");
        assert_eq!(created.body.pointer(pointer).unwrap_or(&Value::Null), &expected, "{policy}");
        assert_eq!(api.delete(&format!("{PODS}/p"), Value::Null).await.status, StatusCode::OK);
    }
}

#[tokio::test]
async fn a_mutation_that_fails_denies_the_request() {
    let atomic = "Object{spec: Object.spec{tolerations: [Object.spec.tolerations{key: 'k'}]}}";
    for (policy, code, message) in [
        (
            apply_configuration("Object{bogus: 1}"),
            403,
            "policy 'a' with binding 'a' denied request: error applying patch: failed to convert patch object to typed \
             object: .bogus: field not declared in schema",
        ),
        (apply_configuration(atomic), 403, "may not mutate atomic arrays, maps or structs: .spec.tolerations"),
        (json_patch("[JSONPatch{op: 'remove', path: '/a/b'}]"), 403, ""),
        (json_patch("[JSONPatch{op: 'add', path: '/bogus', value: 1}]"), 500, "unknown field \"bogus\""),
        (json_patch("[JSONPatch{op: 'add', path: '/spec/hostname', value: '-'}]"), 422, ""),
    ] {
        let api = TestApiServer::new().await;
        bind(&api, "mutating", "a", &policy, &json!({})).await;
        assert_response(&api.pod("p").await, code, message);
        assert_eq!(api.get(&format!("{PODS}/p")).await.status, StatusCode::NOT_FOUND);
    }
}

#[tokio::test]
async fn a_policy_is_invoked_again_only_if_it_asks_for_that() {
    for (reinvocation, expected) in [("Never", "1"), ("IfNeeded", "2")] {
        let api = TestApiServer::new().await;
        let counts = "Object{data: {'seen': string(size(object.data) - ('seen' in object.data ? 1 : 0))}}";
        for (name, expression) in [("a", counts), ("b", "Object{data: {'added': 'x'}}")] {
            let more = json!({"matchConstraints": constraints("configmaps"), "reinvocationPolicy": reinvocation});
            bind(&api, "mutating", name, &merged(apply_configuration(expression), &more), &json!({})).await;
        }
        let created = api.post(MAPS, json!({"metadata": {"name": "c"}, "data": {"own": "x"}})).await;
        assert_eq!(created.body["data"], json!({"own": "x", "added": "x", "seen": expected}), "{}", created.text);
    }
}
