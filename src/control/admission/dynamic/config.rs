//! The objects that configure dynamic admission, as they are stored.
//!
//! One struct serves both the validating and the mutating kind, for which `k8s-openapi` has separate ones. A test
//! compares the field names with the API's schema. Selectors and client configurations have decoders of their own, and
//! stay JSON here.

use objects::typed::DecodeError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Decodes the `spec` of a policy or binding. An absent one is empty.
///
/// # Errors
/// Fails if a value has the wrong type.
pub fn spec<T: DeserializeOwned + Default>(object: &Value) -> Result<T, DecodeError> {
    member(object, "spec")
}

/// Decodes the webhooks of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
///
/// # Errors
/// Fails if a value has the wrong type.
pub fn webhooks(configuration: &Value) -> Result<Vec<Webhook>, DecodeError> {
    member(configuration, "webhooks")
}

fn member<T: DeserializeOwned + Default>(object: &Value, name: &str) -> Result<T, DecodeError> {
    match Option::<T>::deserialize(&object[name]) {
        Ok(member) => Ok(member.unwrap_or_default()),
        Err(error) => Err(DecodeError { type_name: "admission configuration", reason: format!("{name}: {error}") }),
    }
}

/// A `MutatingWebhook` or `ValidatingWebhook`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Webhook {
    pub name: Option<String>,
    pub client_config: Option<Value>,
    pub rules: Option<Vec<Rule>>,
    pub match_policy: Option<String>,
    pub namespace_selector: Option<Value>,
    pub object_selector: Option<Value>,
    pub match_conditions: Option<Vec<Expression>>,
    pub admission_review_versions: Option<Vec<String>>,
    pub timeout_seconds: Option<i64>,
    pub failure_policy: Option<String>,
    pub reinvocation_policy: Option<String>,
}

/// The spec of a MutatingAdmissionPolicy or ValidatingAdmissionPolicy.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicySpec {
    pub match_constraints: Option<MatchResources>,
    pub param_kind: Option<ParamKind>,
    pub failure_policy: Option<String>,
    pub reinvocation_policy: Option<String>,
    pub match_conditions: Option<Vec<Expression>>,
    pub variables: Option<Vec<Variable>>,
    pub validations: Option<Vec<Validation>>,
    pub audit_annotations: Option<Vec<AuditAnnotation>>,
    pub mutations: Option<Vec<Mutation>>,
}

/// The spec of a MutatingAdmissionPolicyBinding or ValidatingAdmissionPolicyBinding.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BindingSpec {
    pub policy_name: Option<String>,
    pub match_resources: Option<MatchResources>,
    pub param_ref: Option<ParamRef>,
    pub validation_actions: Option<Vec<String>>,
}

/// The requests that a policy or binding applies to.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MatchResources {
    pub resource_rules: Option<Vec<Rule>>,
    pub exclude_resource_rules: Option<Vec<Rule>>,
    pub match_policy: Option<String>,
    pub namespace_selector: Option<Value>,
    pub object_selector: Option<Value>,
}

/// A `NamedRuleWithOperations`, or a `RuleWithOperations`, which has no names.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    pub operations: Option<Vec<String>>,
    pub api_groups: Option<Vec<String>>,
    pub api_versions: Option<Vec<String>>,
    pub resources: Option<Vec<String>>,
    pub resource_names: Option<Vec<String>>,
    pub scope: Option<String>,
}

/// The kind of a policy's parameters.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ParamKind {
    pub api_version: Option<String>,
    pub kind: Option<String>,
}

/// The parameter objects of a binding.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ParamRef {
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub selector: Option<Value>,
    pub parameter_not_found_action: Option<String>,
}

/// A `MatchCondition`, `ApplyConfiguration` or `JSONPatch`.
#[derive(Debug, Deserialize)]
pub struct Expression {
    pub expression: Option<String>,
}

/// An item of a policy's `variables`.
#[derive(Debug, Deserialize)]
pub struct Variable {
    pub name: Option<String>,
    pub expression: Option<String>,
}

/// An item of a policy's `validations`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Validation {
    pub expression: Option<String>,
    pub message: Option<String>,
    pub message_expression: Option<String>,
    pub reason: Option<String>,
}

/// An item of a policy's `auditAnnotations`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditAnnotation {
    pub key: Option<String>,
    pub value_expression: Option<String>,
}

/// An item of a policy's `mutations`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mutation {
    pub patch_type: Option<String>,
    pub apply_configuration: Option<Expression>,
    pub json_patch: Option<Expression>,
}

#[cfg(test)]
mod tests {
    use objects::ServedKindSet;
    use serde_json::json;

    use super::*;
    use crate::admission::dynamic::GROUP;

    /// Removes the fields that a resource does not have.
    fn pruned(resource: &str, mut object: Value) -> Value {
        let kind = ServedKindSet::builtin().by_resource(GROUP, resource).expect("a built-in kind");
        kind.decode_configuration(&mut object).expect("values of the right types");
        object
    }

    /// Returns the names of the fields that are `None`, at any depth.
    fn unset(decoded: Result<impl std::fmt::Debug, DecodeError>) -> Vec<String> {
        let text = format!("{:#?}", decoded.expect("decodable"));
        text.lines().filter_map(|line| line.trim().strip_suffix(": None,")).map(str::to_owned).collect()
    }

    #[test]
    fn the_structs_have_the_field_names_of_the_api() {
        let rules = json!([{
            "operations": [], "apiGroups": [], "apiVersions": [], "resources": [], "resourceNames": [], "scope": "*",
        }]);
        let matching = json!({
            "resourceRules": rules, "excludeResourceRules": [], "matchPolicy": "Exact", "namespaceSelector": {},
            "objectSelector": {},
        });
        let expression = json!({"expression": "true"});

        let configuration = json!({"webhooks": [{
            "name": "a", "clientConfig": {}, "rules": rules, "matchPolicy": "Exact", "namespaceSelector": {},
            "objectSelector": {}, "matchConditions": [expression], "admissionReviewVersions": [], "timeoutSeconds": 1,
            "failurePolicy": "Fail", "reinvocationPolicy": "Never",
        }]});
        assert_eq!(unset(webhooks(&pruned("mutatingwebhookconfigurations", configuration))), ["resource_names"]);

        let policy = json!({"spec": {
            "matchConstraints": matching, "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "failurePolicy": "Fail", "reinvocationPolicy": "Never", "matchConditions": [expression],
            "variables": [{"name": "a", "expression": "1"}],
            "validations": [{"expression": "true", "message": "a", "messageExpression": "'a'", "reason": "Invalid"}],
            "auditAnnotations": [{"key": "a", "valueExpression": "'a'"}],
            "mutations": [{"patchType": "JSONPatch", "applyConfiguration": expression, "jsonPatch": expression}],
        }});
        let validating = pruned("validatingadmissionpolicies", policy.clone());
        assert_eq!(unset(spec::<PolicySpec>(&validating)), ["reinvocation_policy", "mutations"]);
        let mutating = pruned("mutatingadmissionpolicies", policy);
        assert_eq!(unset(spec::<PolicySpec>(&mutating)), ["validations", "audit_annotations"]);

        let binding = json!({"spec": {
            "policyName": "a", "matchResources": matching, "validationActions": [],
            "paramRef": {"name": "a", "namespace": "a", "selector": {}, "parameterNotFoundAction": "Deny"},
        }});
        assert!(unset(spec::<BindingSpec>(&pruned("validatingadmissionpolicybindings", binding))).is_empty());
    }
}
