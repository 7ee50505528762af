//! Defaults and validates the rules and match conditions with which admission webhooks and policies select requests.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{FieldErrors, FieldRef, meta, names};

const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: &[&str] = &["*", "Cluster", "Namespaced"];
/// Maximum number of match conditions of one webhook or policy.
const MAX_MATCH_CONDITIONS: usize = 64;

/// Defaults the scope of a `RuleWithOperations`.
pub(super) fn default_rule(rule: &mut Value) {
    meta::set_if_absent(rule, &["scope"], "*".into());
}

/// Validates a `RuleWithOperations`. Upstream: `validateRuleWithOperations`.
pub(super) fn validate_rule(rule: &FieldRef<'_>, errors: &mut FieldErrors) {
    let operations = rule.field("operations");
    let versions = rule.field("apiVersions");
    validate_wildcard_list(&operations, "operations", errors);
    for operation in operations.items().filter(|operation| !OPERATIONS.contains(&operation.text())) {
        errors.push(operation.unsupported(OPERATIONS));
    }
    validate_wildcard_list(&rule.field("apiGroups"), "API groups", errors);
    validate_wildcard_list(&versions, "API versions", errors);
    errors.extend(versions.items().filter(FieldRef::is_empty).map(|version| version.required("")));
    validate_resources(&rule.field("resources"), errors);
    let scope = rule.field("scope");
    if scope.is_set() && !SCOPES.contains(&scope.text()) {
        errors.push(scope.unsupported(SCOPES));
    }
}

/// Validates that a list is not empty, and has no other item if it has `*`.
fn validate_wildcard_list(list: &FieldRef<'_>, what: &str, errors: &mut FieldErrors) {
    if list.is_empty() {
        errors.push(list.required(""));
    } else if list.len() > 1 && list.items().any(|item| item.text() == "*") {
        errors.push(list.invalid(format!("if '*' is present, must not specify other {what}")));
    }
}

fn validate_resources(resources: &FieldRef<'_>, errors: &mut FieldErrors) {
    if resources.is_empty() {
        errors.push(resources.required(""));
    }
    let mut with_all_subresources = BTreeSet::new();
    let mut of_all_resources = BTreeSet::new();
    // As in Kubernetes, only the last item without a subresource counts.
    let mut has_named_resource = false;
    for item in resources.items() {
        let text = item.text();
        let Some((resource, subresource)) = text.split_once('/') else {
            match text {
                "" => errors.push(item.required("")),
                _ => has_named_resource = text != "*",
            }
            continue;
        };
        if with_all_subresources.contains(resource) {
            errors.push(item.invalid(format!("if '{resource}/*' is present, must not specify {text}")));
        }
        if of_all_resources.contains(subresource) {
            errors.push(item.invalid(format!("if '*/{subresource}' is present, must not specify {text}")));
        }
        with_all_subresources.extend((subresource == "*").then_some(resource));
        of_all_resources.extend((resource == "*").then_some(subresource));
    }
    let has = |wildcard: &str| resources.items().any(|item| item.text() == wildcard);
    if resources.len() > 1 && has("*/*") {
        errors.push(resources.invalid("if '*/*' is present, must not specify other resources"));
    }
    if has_named_resource && has("*") {
        errors.push(resources.invalid("if '*' is present, must not specify other resources without subresources"));
    }
}

/// Validates the number and names of match conditions, and passes each expression that is not blank to
/// `check_expression`.
pub(super) fn validate_match_conditions(
    list: &FieldRef<'_>,
    errors: &mut FieldErrors,
    mut check_expression: impl FnMut(&FieldRef<'_>, &mut FieldErrors),
) {
    list.max_items(MAX_MATCH_CONDITIONS, errors);
    let mut seen = BTreeSet::new();
    for condition in list.items().take(MAX_MATCH_CONDITIONS) {
        let name = condition.field("name");
        let expression = condition.field("expression");
        if expression.text().trim().is_empty() {
            errors.push(expression.required(""));
        } else {
            check_expression(&expression, errors);
        }
        if name.is_empty() {
            errors.push(name.required(""));
            continue;
        }
        errors.extend(names::qualified_name(name.text()).into_iter().map(|message| name.invalid(message)));
        if !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
    }
}
