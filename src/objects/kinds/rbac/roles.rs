//! Role and ClusterRole: rules that allow verbs on resources. A ClusterRole may also allow non-resource URLs.

use k8s_openapi::api::rbac::v1 as api;

use super::{BASE, BASE_STRATEGY};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy};
use crate::{FieldErrors, FieldRef, selector};

pub(crate) const ROLE: BuiltinKind = BuiltinKind {
    kind: "Role",
    plural: "roles",
    singular: "role",
    strategy: KindStrategy {
        typed: KindCodec::of::<api::Role>(),
        validate: |new, _, errors| validate_rules(&new.field("rules"), true, errors),
        ..BASE_STRATEGY
    },
    ..BASE
};

pub(crate) const CLUSTER_ROLE: BuiltinKind = BuiltinKind {
    kind: "ClusterRole",
    plural: "clusterroles",
    singular: "clusterrole",
    namespaced: false,
    strategy: KindStrategy {
        typed: KindCodec::of::<api::ClusterRole>(),
        validate: |new, _, errors| {
            validate_rules(&new.field("rules"), false, errors);
            validate_aggregation_rule(&new.field("aggregationRule"), errors);
        },
        ..BASE_STRATEGY
    },
    ..BASE
};

fn validate_rules(rules: &FieldRef<'_>, namespaced: bool, errors: &mut FieldErrors) {
    for at in rules.items() {
        validate_rule(&at, namespaced, errors);
    }
}

/// Validates a policy rule, which allows verbs on either resources or non-resource URLs.
fn validate_rule(rule: &FieldRef<'_>, namespaced: bool, errors: &mut FieldErrors) {
    let [verbs, paths, groups, resources, names] =
        ["verbs", "nonResourceURLs", "apiGroups", "resources", "resourceNames"].map(|field| rule.field(field));
    if verbs.is_empty() {
        errors.push(verbs.required("verbs must contain at least one value"));
    }
    if !paths.is_empty() {
        if namespaced {
            errors.push(paths.invalid("namespaced rules cannot apply to non-resource URLs"));
        }
        if [&groups, &resources, &names].iter().any(|list| !list.is_empty()) {
            errors.push(paths.invalid("rules cannot apply to both regular resources and non-resource URLs"));
        }
        return;
    }
    if groups.is_empty() {
        errors.push(groups.required("resource rules must supply at least one api group"));
    }
    if resources.is_empty() {
        errors.push(resources.required("resource rules must supply at least one resource"));
    }
}

fn validate_aggregation_rule(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !at.is_set() {
        return;
    }
    let selectors = at.field("clusterRoleSelectors");
    if selectors.is_empty() {
        errors.push(selectors.required("at least one clusterRoleSelector required if aggregationRule is non-nil"));
    }
    for at in selectors.items() {
        let before = errors.len();
        selector::validate(&at, errors);
        if errors.len() > before {
            errors.push(at.invalid_value(serde_json::Value::Null, "invalid label selector."));
        }
    }
}
