//! Tests of the defaults and validation of webhook configurations.

use super::*;

const MUTATING: &str = "mutatingwebhookconfigurations";
const VALIDATING: &str = "validatingwebhookconfigurations";

fn webhook(extra: Value) -> Value {
    let mut webhook = json!({
        "name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "n", "name": "s"}},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
    });
    merge(&mut webhook, extra);
    webhook
}

fn configuration(extra: Value) -> Value {
    json!({"webhooks": [webhook(extra)]})
}

#[test]
fn webhooks_are_defaulted() {
    check_defaults(&[
        (MUTATING, configuration(json!({})), "/webhooks/0/reinvocationPolicy", json!("Never")),
        (VALIDATING, configuration(json!({})), "/webhooks/0/reinvocationPolicy", Value::Null),
        (VALIDATING, configuration(json!({})), "/webhooks/0/failurePolicy", json!("Fail")),
        (VALIDATING, configuration(json!({})), "/webhooks/0/clientConfig/service/port", json!(443)),
        (VALIDATING, configuration(json!({})), "/webhooks/0/rules/0/scope", json!("*")),
    ]);
}

#[test]
fn invalid_webhooks_are_rejected() {
    let url = |url: &str| configuration(json!({"clientConfig": {"service": null, "url": url}}));
    let resources = |resources: Value| configuration(json!({"rules": [{"resources": resources}]}));
    check_rejected(&[
        (MUTATING, json!({"webhooks": [webhook(json!({})), webhook(json!({}))]}), "webhooks[1].name: Duplicate value"),
        (MUTATING, url("https:///path"), "webhooks[0].clientConfig.url: Invalid value: \"\": host must be specified"),
        (MUTATING, url("https://host:port"), "webhooks[0].clientConfig.url: Required value: url must be a valid URL"),
        (MUTATING, resources(json!(["pods/*", "pods/log"])), "webhooks[0].rules[0].resources[1]: Invalid value"),
        (MUTATING, resources(json!(["*", "pods"])), "webhooks[0].rules[0].resources: Invalid value"),
        (VALIDATING, configuration(json!({"timeoutSeconds": 0})), "webhooks[0].timeoutSeconds: Invalid value"),
        (VALIDATING, configuration(json!({"failurePolicy": ""})), "webhooks[0].failurePolicy: Unsupported value"),
    ]);
}
