//! ResourceQuota: limits the total resource usage of a namespace, optionally only of the objects in given scopes.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use serde_json::{Value, json};

use crate::kinds::validation::{resources, status};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, table};
use crate::{FieldErrors, FieldRef, meta, quantity};

const SCOPES: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
/// Pairs of quota scopes that exclude each other.
const CONFLICTING_SCOPES: &[[&str; 2]] = &[["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Request",
        "string",
        0,
        "Request represents a minimum amount of cpu/memory that a container may consume.",
    ),
    table::column(
        "Limit",
        "string",
        0,
        "Limits control the maximum amount of cpu/memory that a container may use independent of contention on the node.",
    ),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    status: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ResourceQuota>(),
        validate,
        validate_update: |new, old, target, errors| {
            if target == UpdateTargetSubresource::Status {
                status::report_new(new, old, errors, |quota, errors| {
                    validate_amounts(&quota.fields(&["status", "hard"]), errors);
                    validate_amounts(&quota.fields(&["status", "used"]), errors);
                });
            }
        },
        create: |object| meta::set(object, &["status"], json!({})),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Upstream: `IsStandardQuotaResourceName`.
fn is_standard(resource: &str) -> bool {
    resource != "storage" && resources::is_standard(resource)
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let hard = spec.field("hard");
    validate_amounts(&hard, errors);
    let scopes = spec.field("scopes");
    let named: BTreeSet<&str> = scopes.items().map(|scope| scope.text()).collect();
    if named.iter().any(|scope| !SCOPES.contains(scope)) {
        errors.push(scopes.invalid("unsupported scope"));
    }
    validate_scopes(&scopes, &named, &hard, errors);
    let expressions = spec.fields(&["scopeSelector", "matchExpressions"]);
    for requirement in expressions.items() {
        // The paths of these errors have no index.
        validate_scope_requirement(&FieldRef::new(expressions.path.as_str(), requirement.value), errors);
    }
    let selected: BTreeSet<&str> = expressions.items().map(|one| one.field("scopeName").text()).collect();
    validate_scopes(&expressions, &selected, &hard, errors);
    let before = old.map(|old| old.fields(&["spec", "scopes"]).items().map(|one| one.text()).collect::<BTreeSet<_>>());
    if before.is_some_and(|before| before != named) {
        errors.push(scopes.invalid("field is immutable"));
    }
}

fn validate_amounts(amounts: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (name, at) in amounts.entries() {
        resources::validate_name(name, &at, errors);
        if !name.contains('/') && !is_standard(name) {
            errors.push(at.invalid_value(name, "must be a standard resource for quota"));
        }
        resources::validate_amount(name, &at, errors);
    }
}

/// Validates that the scopes fit the limited resources and each other.
fn validate_scopes(at: &FieldRef<'_>, scopes: &BTreeSet<&str>, hard: &FieldRef<'_>, errors: &mut FieldErrors) {
    for scope in SCOPES.iter().filter(|scope| scopes.contains(*scope)) {
        if hard.entries().any(|(resource, _)| is_standard(resource) && !scope_supports_resource(scope, resource)) {
            errors.push(at.invalid("unsupported scope applied to resource"));
        }
    }
    if CONFLICTING_SCOPES.iter().any(|pair| pair.iter().all(|scope| scopes.contains(scope))) {
        errors.push(at.invalid("conflicting scopes"));
    }
}

/// Returns whether a quota with this scope may limit the resource.
fn scope_supports_resource(scope: &str, resource: &str) -> bool {
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => matches!(resource, "persistentvolumeclaims" | "requests.storage"),
        _ => resource == "pods" || resources::COMPUTE.contains(&resource),
    }
}

fn validate_scope_requirement(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [scope, operator, values] = ["scopeName", "operator", "values"].map(|name| at.field(name));
    if !SCOPES.contains(&scope.text()) {
        errors.push(scope.invalid("unsupported scope"));
    } else if !matches!(scope.text(), "PriorityClass" | "VolumeAttributesClass") && operator.text() != "Exists" {
        errors.push(operator.invalid(
            "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity",
        ));
    }
    match operator.text() {
        "In" | "NotIn" if values.is_empty() => errors
            .push(values.required("must be at least one value when `operator` is 'In' or 'NotIn' for scope selector")),
        "In" | "NotIn" => {}
        "Exists" | "DoesNotExist" if !values.is_empty() => errors
            .push(values.invalid("must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector")),
        "Exists" | "DoesNotExist" => {}
        _ => errors.push(operator.invalid("not a valid selector operator")),
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let used = meta::strings(object, &["status", "used"]);
    let mut requests = Vec::new();
    let mut limits = Vec::new();
    for (resource, hard) in meta::strings(object, &["status", "hard"]) {
        let used = used.get(&resource).map_or("0".to_owned(), |used| quantity::canonical(used));
        let cell = format!("{resource}: {used}/{}", quantity::canonical(&hard));
        if resource.starts_with("limits.") { limits.push(cell) } else { requests.push(cell) }
    }
    vec![table::name(object), requests.join(", ").into(), limits.join(", ").into(), table::age(object, now)]
}
