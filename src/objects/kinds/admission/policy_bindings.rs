//! ValidatingAdmissionPolicyBinding and MutatingAdmissionPolicyBinding: put a policy into effect for some resources,
//! with some parameters.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{MutatingAdmissionPolicyBinding, ValidatingAdmissionPolicyBinding};
use serde_json::Value;

use super::match_resources;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta, names, selector};

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("PolicyName", "string", 0, "The name of the policy that this binding puts into effect."),
    table::column("ParamRef", "string", 0, "The objects that are the parameters of the policy."),
    table::AGE,
];

pub(crate) const VALIDATING: BuiltinKind = BuiltinKind {
    group: "admissionregistration.k8s.io",
    kind: "ValidatingAdmissionPolicyBinding",
    plural: "validatingadmissionpolicybindings",
    singular: "validatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ValidatingAdmissionPolicyBinding>(),
        default,
        validate: |new, _, errors| {
            validate(&new.field("spec"), errors);
            validate_actions(&new.fields(&["spec", "validationActions"]), errors);
        },
        generation: Some(spec_changed),
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

pub(crate) const MUTATING: BuiltinKind = BuiltinKind {
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    strategy: KindStrategy {
        typed: KindCodec::of::<MutatingAdmissionPolicyBinding>(),
        validate: |new, _, errors| {
            validate(&new.field("spec"), errors);
            match_resources::validate_mutating_operations(&new.fields(&["spec", "matchResources"]), errors);
        },
        ..VALIDATING.strategy
    },
    ..VALIDATING
};

fn default(object: &mut Value) {
    if let Some(resources) = object.pointer_mut("/spec/matchResources") {
        match_resources::default(resources);
    }
}

fn validate(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [policy, param_ref, resources] = ["policyName", "paramRef", "matchResources"].map(|name| spec.field(name));
    if policy.is_empty() {
        errors.push(policy.required(""));
    } else {
        errors.extend(names::subdomain(policy.text()).into_iter().map(|reason| policy.invalid(reason)));
    }
    if param_ref.is_set() {
        validate_param_ref(&param_ref, errors);
    }
    if resources.is_set() {
        match_resources::validate(&resources, errors);
    }
}

fn validate_param_ref(param_ref: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = param_ref.field("name");
    let labels = param_ref.field("selector");
    errors.extend(names::path_segment(name.text()).into_iter().map(|reason| name.invalid(reason)));
    match (name.is_empty(), labels.is_set()) {
        (true, false) => errors.push(param_ref.required("one of name or selector must be specified")),
        (false, true) => {
            errors.extend([&name, &labels].map(|field| field.forbidden("name and selector are mutually exclusive")));
        }
        _ => {}
    }
    selector::validate(&labels, errors);
    param_ref.field("parameterNotFoundAction").one_of(&["Deny", "Allow"], true, errors);
}

fn validate_actions(actions: &FieldRef<'_>, errors: &mut FieldErrors) {
    const SUPPORTED: &[&str] = &["Audit", "Deny", "Warn"];
    let mut seen = BTreeSet::new();
    for action in actions.items() {
        if !SUPPORTED.contains(&action.text()) {
            errors.push(action.unsupported(SUPPORTED));
        }
        if !seen.insert(action.text()) {
            errors.push(action.duplicate(action.text()));
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        errors.push(actions.invalid(
            "must not contain both Deny and Warn (repeating the same validation failure information in the API \
             response and headers serves no purpose)",
        ));
    }
    if seen.is_empty() {
        errors.push(actions.required("at least one validation action is required"));
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let text = |field| meta::text(object, &["spec", "paramRef", field]);
    let selector = ["spec", "paramRef", "selector"];
    let parameters: Value = match (text("namespace"), text("name")) {
        (_, "") if meta::at(object, &selector).is_some() => table::selector(object, &selector),
        (_, "") => "<unset>".into(),
        ("", name) => format!("*/{name}").into(),
        (namespace, name) => format!("{namespace}/{name}").into(),
    };
    vec![table::name(object), meta::text(object, &["spec", "policyName"]).into(), parameters, table::age(object, now)]
}
