//! Authorization reviews, which evaluate a described request with the same authorizer as real requests.

use control::auth::authorizer::{AuthorizationAttributes, UserIdentity};
use control::auth::rbac::{AuthorizationDecision, RbacPolicyRule};
use objects::selector::{FieldSelector, FieldSelectorRequirement};
use objects::{FieldError, FieldErrorType, FieldErrors, FieldRef, meta};
use serde_json::{Value, json};

use super::request::ReviewRequest;
use crate::response::status::{Result, StatusError};

/// Computes the status of a SubjectAccessReview, LocalSubjectAccessReview or SelfSubjectAccessReview.
///
/// # Errors
/// 422 for an invalid spec, 400 for a namespace that does not match the URL.
pub fn subject_access_review(request: &ReviewRequest<'_>) -> Result<Value> {
    let ReviewRequest { server, review, object, user, namespace } = request;
    let spec = object.get("spec").cloned().unwrap_or_default();
    let object_namespace = review.kind == "SelfSubjectAccessReview";
    let mut errors = validate_attributes(&spec);
    if !object_namespace && meta::text(&spec, &["user"]).is_empty() && meta::list(&spec, &["groups"]).is_empty() {
        errors.push(invalid("spec.user", "", "at least one of user or group must be specified"));
    }
    let is_allowed = |field: &String| field == "managedFields" || (review.namespaced && field == "namespace");
    if object["metadata"].as_object().is_some_and(|metadata| !metadata.keys().all(is_allowed)) {
        let reason = if review.namespaced { "must be empty except for namespace" } else { "must be empty" };
        errors.push(FieldRef::root(object).field("metadata").invalid(reason));
    }
    errors.extend(validate_selectors(&FieldRef::root(object).fields(&["spec", "resourceAttributes"])));
    if review.namespaced {
        if meta::at(&spec, &["nonResourceAttributes"]).is_some() {
            let reason = "disallowed on this kind of request";
            errors.push(invalid("spec.nonResourceAttributes", "", reason));
        }
        let within = meta::text(&spec, &["resourceAttributes", "namespace"]);
        let object_namespace = meta::namespace(object);
        if !object_namespace.is_empty() && object_namespace != *namespace {
            return Err(StatusError::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        if within != *namespace && meta::at(&spec, &["resourceAttributes"]).is_some() {
            let reason = "must match metadata.namespace";
            errors.push(invalid("spec.resourceAttributes.namespace", within, reason));
        }
    }
    if !errors.is_empty() {
        return Err(StatusError::invalid_review(review, "", &errors));
    }
    let (attributes, evaluation_error) = attributes_from_spec(&spec);
    let subject = if object_namespace { (*user).clone() } else { subject_from_spec(&spec) };
    let AuthorizationDecision { allowed, reason } =
        server.authorizer.decide(&subject, &attributes, &server.config.replica.local_state());
    let mut status = json!({"allowed": allowed});
    for (field, text) in [("reason", reason), ("evaluationError", evaluation_error)] {
        if !text.is_empty() {
            status[field] = text.into();
        }
    }
    Ok(status)
}

fn invalid(field: &str, value: &str, reason: &str) -> FieldError {
    FieldError::new(field, FieldErrorType::Invalid, reason).with_value(value.into())
}

/// Checks that a review has exactly one of `resourceAttributes` and `nonResourceAttributes`.
fn validate_attributes(spec: &Value) -> Vec<FieldError> {
    let there = |field: &str| meta::at(spec, &[field]).is_some();
    match (there("resourceAttributes"), there("nonResourceAttributes")) {
        (true, true) => {
            let reason = "cannot be specified in combination with resourceAttributes";
            vec![invalid("spec.nonResourceAttributes", "", reason)]
        }
        (false, false) => {
            let reason = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            vec![invalid("spec.resourceAttributes", "", reason)]
        }
        _ => Vec::new(),
    }
}

/// Checks the selectors of a review's `resourceAttributes`. An unknown operator is allowed, and ignored.
fn validate_selectors(attributes: &FieldRef<'_>) -> Vec<FieldError> {
    let mut errors = FieldErrors::default();
    for name in ["fieldSelector", "labelSelector"] {
        let selector = attributes.field(name);
        let raw = selector.field("rawSelector");
        let requirements = selector.field("requirements");
        if raw.is_set() && requirements.is_set() {
            errors.push(raw.invalid("may not specified at the same time as requirements"));
        } else if selector.is_set() && selector.is_empty() {
            let reason = format!("when {} is specified, requirements or rawSelector is required", selector.path);
            errors.push(requirements.required(reason));
        }
        for requirement in requirements.items() {
            let key = requirement.field("key");
            let values = requirement.field("values");
            match requirement.field("operator").text() {
                "In" | "NotIn" if values.is_empty() => {
                    errors.push(values.required("must be specified when `operator` is 'In' or 'NotIn'"));
                }
                "Exists" | "DoesNotExist" if !values.is_empty() => {
                    errors.push(values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'"));
                }
                _ => {}
            }
            if name == "labelSelector" {
                key.check(objects::names::qualified_name, &mut errors);
                values.items().for_each(|value| value.check(objects::names::label_value, &mut errors));
            } else if key.is_empty() {
                errors.push(key.required("must be specified"));
            }
        }
    }
    errors.into_vec()
}

/// Returns the user that a review describes. No groups are added implicitly.
fn subject_from_spec(spec: &Value) -> UserIdentity {
    let texts = |value: &Value| -> Vec<String> {
        value.as_array().into_iter().flatten().filter_map(|text| text.as_str().map(str::to_owned)).collect()
    };
    let extra = meta::at(spec, &["extra"]).and_then(Value::as_object).into_iter().flatten();
    UserIdentity {
        name: meta::text(spec, &["user"]).to_owned(),
        uid: meta::text(spec, &["uid"]).to_owned(),
        groups: meta::at(spec, &["groups"]).map(texts).unwrap_or_default(),
        extra: extra.map(|(key, values)| (key.to_lowercase(), texts(values))).collect(),
    }
}

/// Returns the request attributes that a review describes, and an error message if its field selector could not be
/// parsed.
fn attributes_from_spec(spec: &Value) -> (AuthorizationAttributes, String) {
    let path = |name: &str| meta::text(spec, &["nonResourceAttributes", name]).to_owned();
    let of = |name: &str| meta::text(spec, &["resourceAttributes", name]).to_owned();
    if meta::at(spec, &["nonResourceAttributes"]).is_some() {
        return (
            AuthorizationAttributes { verb: path("verb"), path: path("path"), ..AuthorizationAttributes::default() },
            String::new(),
        );
    }
    let (fields, evaluation_error) = match meta::at(spec, &["resourceAttributes", "fieldSelector"]) {
        Some(selector) => parse_field_selector(selector),
        None => (FieldSelector::default(), String::new()),
    };
    let attributes = AuthorizationAttributes {
        verb: of("verb"),
        group: of("group"),
        resource: of("resource"),
        subresource: of("subresource"),
        namespace: of("namespace"),
        name: of("name"),
        path: String::new(),
        fields,
    };
    (attributes, evaluation_error)
}

/// Parses a review's field selector from text or requirements. Requirements that a query cannot express are dropped,
/// which can only make the decision stricter.
fn parse_field_selector(selector: &Value) -> (FieldSelector, String) {
    let raw = meta::text(selector, &["rawSelector"]);
    if !raw.is_empty() {
        return match FieldSelector::parse(raw) {
            Ok(fields) => (fields, String::new()),
            Err(error) => (
                FieldSelector::default(),
                format!("spec.resourceAttributes.fieldSelector ignored due to parse error: {error}"),
            ),
        };
    }
    let term = |requirement: &Value| {
        let equal = match meta::text(requirement, &["operator"]) {
            "In" => true,
            "NotIn" => false,
            _ => return None,
        };
        let [value] = meta::list(requirement, &["values"]) else { return None };
        let field = meta::text(requirement, &["key"]).to_owned();
        Some(FieldSelectorRequirement { field, equal, value: value.as_str()?.to_owned() })
    };
    let terms = meta::list(selector, &["requirements"]).iter().filter_map(term).collect();
    (FieldSelector { terms }, String::new())
}

/// Computes the status of a SelfSubjectRulesReview: everything that the user may do in a namespace.
///
/// # Errors
/// 400 if the review names no namespace.
pub fn self_subject_rules_review(request: &ReviewRequest<'_>) -> Result<Value> {
    let ReviewRequest { server, object, user, .. } = request;
    let namespace = meta::text(object, &["spec", "namespace"]);
    if namespace.is_empty() {
        return Err(StatusError::bad_request("no namespace on request"));
    }
    let rules = server.authorizer.rules_for(user, namespace, &server.config.replica.local_state());
    let list = |rules: &[RbacPolicyRule]| -> Value { rules.iter().map(|rule| json!(rule)).collect() };
    let mut status = json!({
        "resourceRules": list(&rules.resources),
        "nonResourceRules": list(&rules.paths),
        "incomplete": rules.incomplete,
    });
    if !rules.error.is_empty() {
        status["evaluationError"] = rules.error.into();
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_read_from_the_spec() {
        let selector = |selector: Value| json!({"resourceAttributes": {"verb": "list", "resource": "pods", "fieldSelector": selector}});
        let requirement =
            |operator: &str, values: &[&str]| json!({"key": "spec.nodeName", "operator": operator, "values": values});
        for (spec, fields, evaluation_error) in [
            (selector(json!({"rawSelector": "spec.nodeName=n1"})), "spec.nodeName=n1", false),
            (selector(json!({"rawSelector": "spec.nodeName"})), "", true),
            (selector(json!({"requirements": [requirement("In", &["n1"])]})), "spec.nodeName=n1", false),
            (selector(json!({"requirements": [requirement("NotIn", &["n1"])]})), "spec.nodeName!=n1", false),
            (selector(json!({"requirements": [requirement("In", &["n1", "n2"])]})), "", false),
            (selector(json!({"requirements": [requirement("Exists", &[])]})), "", false),
        ] {
            let (attributes, reason) = attributes_from_spec(&spec);
            assert_eq!((attributes.verb.as_str(), attributes.resource.as_str()), ("list", "pods"));
            assert_eq!(
                (attributes.fields.to_string().as_str(), !reason.is_empty()),
                (fields, evaluation_error),
                "{spec}"
            );
        }
        let (attributes, _) =
            attributes_from_spec(&json!({"nonResourceAttributes": {"verb": "get", "path": "/metrics"}}));
        assert_eq!((attributes.verb.as_str(), attributes.path.as_str()), ("get", "/metrics"));
    }
}
