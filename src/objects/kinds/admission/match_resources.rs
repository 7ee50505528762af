//! Defaults and validation of `MatchResources`, with which admission policies and their bindings select requests.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::matching;
use crate::{FieldErrors, FieldRef, meta, names, selector};

const RULE_LISTS: [&str; 2] = ["resourceRules", "excludeResourceRules"];

pub(super) fn default(resources: &mut Value) {
    meta::set_if_absent(resources, &["matchPolicy"], "Equivalent".into());
    for selector in ["namespaceSelector", "objectSelector"] {
        meta::set_if_absent(resources, &[selector], json!({}));
    }
    for list in RULE_LISTS {
        meta::list_mut(resources, &[list]).iter_mut().for_each(matching::default_rule);
    }
}

pub(super) fn validate(resources: &FieldRef<'_>, errors: &mut FieldErrors) {
    let match_policy = resources.field("matchPolicy");
    if !matches!(match_policy.text(), "Equivalent" | "Exact") {
        errors.push(match_policy.unsupported(&["Equivalent", "Exact"]));
    }
    for name in ["namespaceSelector", "objectSelector"] {
        selector::validate(&resources.field(name), errors);
    }
    for rule in RULE_LISTS.into_iter().flat_map(|list| resources.field(list).items()) {
        let mut seen = BTreeSet::new();
        for name in rule.field("resourceNames").items() {
            errors.extend(names::path_segment(name.text()).into_iter().map(|reason| name.invalid(reason)));
            if !seen.insert(name.text()) {
                errors.push(name.duplicate(name.text()));
            }
        }
        matching::validate_rule(&rule, errors);
    }
}

/// Validates that the rules of a mutating policy or binding name only operations that have an object to mutate.
pub(super) fn validate_mutating_operations(resources: &FieldRef<'_>, errors: &mut FieldErrors) {
    const SUPPORTED: &[&str] = &["*", "CONNECT", "CREATE", "UPDATE"];
    let rules = resources.field("resourceRules");
    for operation in rules.items().flat_map(|rule| rule.field("operations").items()) {
        if !SUPPORTED.contains(&operation.text()) {
            // Kubernetes reports this error without indexes.
            errors.push(FieldRef::new(format!("{}.operations", rules.path), operation.value).unsupported(SUPPORTED));
        }
    }
}
