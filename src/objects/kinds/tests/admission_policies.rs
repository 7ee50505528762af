//! Tests of admission policies and their bindings. The expected errors are those of kube-apiserver.

use serde_json::{Value, json};

use super::{check_defaults, check_rejected, check_rows};

const VALIDATING: &str = "validatingadmissionpolicies";
const VALIDATING_BINDINGS: &str = "validatingadmissionpolicybindings";
const MUTATING: &str = "mutatingadmissionpolicies";
const MUTATING_BINDINGS: &str = "mutatingadmissionpolicybindings";

fn spec(spec: Value) -> Value {
    json!({"spec": spec})
}

#[test]
fn defaults() {
    check_defaults(&[
        (VALIDATING, json!({}), "/spec/failurePolicy", json!("Fail")),
        (VALIDATING, json!({}), "/spec/matchConstraints/resourceRules/0/scope", json!("*")),
        (VALIDATING, json!({"status": {"observedGeneration": 7}}), "/status", json!({})),
        (MUTATING, json!({}), "/spec/matchConstraints/matchPolicy", json!("Equivalent")),
        (VALIDATING_BINDINGS, json!({}), "/spec/matchResources", Value::Null),
        (MUTATING_BINDINGS, spec(json!({"matchResources": {}})), "/spec/matchResources/objectSelector", json!({})),
    ]);
}

#[test]
fn invalid_validating_policies_are_rejected() {
    let validation = |validation: Value| spec(json!({"validations": [validation]}));
    let param_kind = |version: &str, kind: &str| spec(json!({"paramKind": {"apiVersion": version, "kind": kind}}));
    let cases = [
        (spec(json!({"matchConstraints": null})), "spec.matchConstraints: Required value"),
        (spec(json!({"validations": null})), "spec.auditAnnotations: Required value: validations or auditAnnotations"),
        (spec(json!({"failurePolicy": ""})), r#"spec.failurePolicy: Unsupported value: "": supported values: "Fail""#),
        (param_kind("a/", "A"), r#"spec.paramKind.apiVersion: Invalid value: "a/": version must be specified"#),
        (param_kind("v1", "A.B"), r#"spec.paramKind.kind: Invalid value: "A.B": may have mixed case"#),
        (
            validation(json!({"expression": "1"})),
            r#"spec.validations[0].expression: Invalid value: "1": must evaluate to bool"#,
        ),
        (
            validation(json!({"expression": "params.x == 1"})),
            r#"spec.validations[0].expression: Invalid value: "params.x == 1": compilation failed"#,
        ),
        (
            validation(json!({"expression": "true", "message": "a\nb"})),
            r#"spec.validations[0].message: Invalid value: "a\nb": must not contain line breaks"#,
        ),
        (validation(json!({"expression": "true", "reason": "x"})), "spec.validations[0].reason: Unsupported value"),
        (
            spec(json!({"variables": [{"name": "in", "expression": "1"}]})),
            r#"spec.variables[0].name: Invalid value: "in": must be a valid CEL identifier"#,
        ),
        (
            spec(json!({"variables": [{"name": "a", "expression": "variables.b"}, {"name": "b", "expression": "1"}]})),
            r#"spec.variables[0].expression: Invalid value: "variables.b": compilation failed"#,
        ),
        (
            spec(json!({"auditAnnotations": [{"key": "a/b", "valueExpression": "'x'"}]})),
            r#"spec.auditAnnotations[0].key: Invalid value: "x/a/b""#,
        ),
    ];
    check_rejected(&cases.map(|(extra, expected)| (VALIDATING, extra, expected)));
}

#[test]
fn invalid_mutating_policies_and_bindings_are_rejected() {
    let mutation = |mutation: Value| spec(json!({"mutations": [mutation]}));
    check_rejected(&[
        (MUTATING, spec(json!({"reinvocationPolicy": null})), "spec.reinvocationPolicy: Required value"),
        (MUTATING, spec(json!({"mutations": []})), "spec.mutations: Required value: mutations must contain at least"),
        (
            MUTATING,
            mutation(json!({"patchType": "JSONPatch"})),
            "spec.mutations[0].jsonPatch: Required value: must be specified when patchType is JSONPatch",
        ),
        (
            MUTATING,
            mutation(json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "1"}})),
            r#"spec.mutations[0].applyConfiguration.expression: Invalid value: "1": must evaluate to Object"#,
        ),
        (
            MUTATING_BINDINGS,
            spec(json!({"matchResources": {"resourceRules": [{"operations": ["DELETE"]}]}})),
            r#"spec.matchResources.resourceRules.operations: Unsupported value: "DELETE""#,
        ),
        (
            MUTATING_BINDINGS,
            spec(json!({"paramRef": {"name": "a", "selector": {}}})),
            "spec.paramRef.selector: Forbidden: name and selector are mutually exclusive",
        ),
        (VALIDATING_BINDINGS, spec(json!({"paramRef": {}})), "spec.paramRef.parameterNotFoundAction: Required value"),
        (
            VALIDATING_BINDINGS,
            spec(json!({"validationActions": ["Deny", "Warn"]})),
            r#"spec.validationActions: Invalid value: ["Deny","Warn"]: must not contain both Deny and Warn"#,
        ),
    ]);
}

#[test]
fn rows() {
    let param_kind = spec(json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}));
    check_rows(&[
        (VALIDATING, param_kind, json!(["x", 1, "v1/ConfigMap", "60m"])),
        (MUTATING, json!({}), json!(["x", 1, "<unset>", "60m"])),
        (VALIDATING_BINDINGS, spec(json!({"paramRef": {"name": "a"}})), json!(["x", "p", "*/a", "60m"])),
        (MUTATING_BINDINGS, json!({}), json!(["x", "p", "<unset>", "60m"])),
    ]);
}
