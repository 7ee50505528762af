//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: admission rules in CEL, which bindings put into effect.
//!
//! Validation compiles every expression, so that a mistake is reported to the policy's author and not to the users
//! whose requests the policy matches.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{MutatingAdmissionPolicy, ValidatingAdmissionPolicy};
use serde_json::{Value, json};

use super::{match_resources, matching};
use crate::cel::{self, Environment, ResultType};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, spec_changed, table};
use crate::{FieldErrors, FieldRef, meta, names};

/// Maximum number of `auditAnnotations` of one policy.
const MAX_AUDIT_ANNOTATIONS: usize = 20;
/// Maximum size of an audit annotation's `valueExpression`, in bytes.
const MAX_VALUE_EXPRESSION_BYTES: usize = 5 * 1024;
/// Maximum number of items in `variables`, `validations` or `mutations`. Each is compiled by every master.
const MAX_EXPRESSIONS: usize = 1000;

const PARAM_KIND: TableColumn =
    table::column("ParamKind", "string", 0, "The kind of the objects that parameterize this policy.");

static VALIDATING_COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Validations", "integer", 0, "The number of validation rules that this policy defines."),
    PARAM_KIND,
    table::AGE,
];

static MUTATING_COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Mutations", "integer", 0, "The number of mutations that this policy defines."),
    PARAM_KIND,
    table::AGE,
];

pub(crate) const VALIDATING: BuiltinKind = BuiltinKind {
    group: "admissionregistration.k8s.io",
    kind: "ValidatingAdmissionPolicy",
    plural: "validatingadmissionpolicies",
    singular: "validatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    status: true,
    requires_resource_version: true,
    columns: VALIDATING_COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<ValidatingAdmissionPolicy>(),
        default,
        validate: validate_validating_policy,
        validate_update: validate_status,
        create: |object| meta::set(object, &["status"], json!({})),
        generation: Some(spec_changed),
        row: |object, now| row(object, "validations", now),
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

pub(crate) const MUTATING: BuiltinKind = BuiltinKind {
    group: "admissionregistration.k8s.io",
    kind: "MutatingAdmissionPolicy",
    plural: "mutatingadmissionpolicies",
    singular: "mutatingadmissionpolicy",
    categories: &["api-extensions"],
    namespaced: false,
    requires_resource_version: true,
    columns: MUTATING_COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<MutatingAdmissionPolicy>(),
        default,
        validate: validate_mutating_policy,
        generation: Some(spec_changed),
        row: |object, now| row(object, "mutations", now),
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    meta::set_if_absent(object, &["spec", "failurePolicy"], "Fail".into());
    if let Some(constraints) = object.pointer_mut("/spec/matchConstraints") {
        match_resources::default(constraints);
    }
}

fn row(object: &Value, counted: &str, now: Timestamp) -> Vec<Value> {
    let param_kind = match meta::at(object, &["spec", "paramKind"]) {
        Some(kind) => format!("{}/{}", meta::text(kind, &["apiVersion"]), meta::text(kind, &["kind"])),
        None => "<unset>".to_owned(),
    };
    let count = meta::list(object, &["spec", counted]).len();
    vec![table::name(object), count.into(), param_kind.into(), table::age(object, now)]
}

/// Returns the spec of a policy, or `None` if an update leaves it unchanged and nothing needs to be compiled.
fn changed_spec<'a>(new: &FieldRef<'a>, old: Option<&FieldRef<'_>>) -> Option<FieldRef<'a>> {
    Some(new.field("spec")).filter(|spec| old.is_none_or(|old| old.field("spec").value != spec.value))
}

fn validate_validating_policy(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let Some(spec) = changed_spec(new, old) else { return };
    validate_parameters_and_constraints(&spec, errors);
    let environment = validate_conditions_and_variables(&spec, errors);
    let validations = spec.field("validations");
    let annotations = spec.field("auditAnnotations");
    if validations.is_empty() && annotations.is_empty() {
        for list in [&validations, &annotations] {
            errors.push(list.required("validations or auditAnnotations must contain at least one item"));
        }
    }
    let message_environment = environment.clone().without_authorizer();
    validations.max_items(MAX_EXPRESSIONS, errors);
    for validation in validations.items().take(MAX_EXPRESSIONS) {
        validate_validation(&validation, &environment, &message_environment, errors);
    }
    validate_audit_annotations(&annotations, meta::name(new.value), &environment, errors);
}

fn validate_mutating_policy(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let Some(spec) = changed_spec(new, old) else { return };
    validate_parameters_and_constraints(&spec, errors);
    match_resources::validate_mutating_operations(&spec.field("matchConstraints"), errors);
    let environment = validate_conditions_and_variables(&spec, errors).with_patch_types();
    let mutations = spec.field("mutations");
    if mutations.is_empty() {
        errors.push(mutations.required("mutations must contain at least one item"));
    }
    mutations.max_items(MAX_EXPRESSIONS, errors);
    for mutation in mutations.items().take(MAX_EXPRESSIONS) {
        validate_mutation(&mutation, &environment, errors);
    }
    spec.field("reinvocationPolicy").one_of(&["IfNeeded", "Never"], true, errors);
}

fn validate_parameters_and_constraints(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let failure_policy = spec.field("failurePolicy");
    if !matches!(failure_policy.text(), "Fail" | "Ignore") {
        errors.push(failure_policy.unsupported(&["Fail", "Ignore"]));
    }
    let param_kind = spec.field("paramKind");
    let constraints = spec.field("matchConstraints");
    if param_kind.is_set() {
        validate_param_api_version(&param_kind.field("apiVersion"), errors);
        let kind = param_kind.field("kind");
        let reasons = names::dns1035_label(&kind.text().to_lowercase());
        if kind.is_empty() {
            errors.push(kind.required(""));
        } else if !reasons.is_empty() {
            errors
                .push(kind.invalid(format!("may have mixed case, but should otherwise match: {}", reasons.join(","))));
        }
    }
    if !constraints.is_set() {
        return errors.push(constraints.required(""));
    }
    match_resources::validate(&constraints, errors);
    if constraints.field("resourceRules").is_empty() {
        errors.push(constraints.field("resourceRules").required(""));
    }
}

fn validate_param_api_version(api_version: &FieldRef<'_>, errors: &mut FieldErrors) {
    let text = api_version.text();
    let (group, version) = text.split_once('/').unwrap_or(("", text));
    if text.is_empty() {
        return errors.push(api_version.required(""));
    }
    if version.contains('/') {
        return errors.push(api_version.invalid(format!("unexpected GroupVersion string: {text}")));
    }
    for (part, reasons) in [(group, names::subdomain(group)), (version, names::dns1035_label(version))] {
        if !part.is_empty() && !reasons.is_empty() {
            errors.push(api_version.invalid_value(part, reasons.join(",")));
        }
    }
    if version.is_empty() {
        errors.push(api_version.invalid("version must be specified"));
    }
}

/// Validates `matchConditions` and `variables`, and returns the environment of the expressions that follow them.
fn validate_conditions_and_variables(spec: &FieldRef<'_>, errors: &mut FieldErrors) -> Environment {
    let mut environment = Environment::admission();
    if spec.field("paramKind").is_set() {
        environment = environment.with_params();
    }
    matching::validate_match_conditions(&spec.field("matchConditions"), errors, |expression, errors| {
        validate_expression(expression, &environment, ResultType::Bool, errors);
    });
    let variables = spec.field("variables");
    variables.max_items(MAX_EXPRESSIONS, errors);
    for variable in variables.items().take(MAX_EXPRESSIONS) {
        let name = variable.field("name");
        let expression = variable.field("expression");
        if is_blank(&name) {
            errors.push(name.required("name is not specified"));
        } else if !cel::is_identifier(name.text()) {
            errors.push(name.invalid("must be a valid CEL identifier"));
        }
        if is_blank(&expression) {
            errors.push(expression.required("expression is not specified"));
        } else if let Err(error) = environment.compile_variable(name.text(), expression.text()) {
            errors.push(expression.invalid(error.to_string()));
        }
    }
    environment
}

fn is_blank(field: &FieldRef<'_>) -> bool {
    field.text().trim().is_empty()
}

fn validate_expression(at: &FieldRef<'_>, environment: &Environment, result: ResultType, errors: &mut FieldErrors) {
    if !errors.is_full()
        && let Err(error) = environment.compile(at.text(), result)
    {
        errors.push(at.invalid(error.to_string()));
    }
}

fn validate_validation(
    validation: &FieldRef<'_>,
    environment: &Environment,
    message_environment: &Environment,
    errors: &mut FieldErrors,
) {
    const REASONS: &[&str] = &["Forbidden", "Invalid", "RequestEntityTooLarge"];
    let [expression, message_expression, message, reason] =
        ["expression", "messageExpression", "message", "reason"].map(|name| validation.field(name));
    if is_blank(&expression) {
        errors.push(expression.required("expression is not specified"));
    } else {
        validate_expression(&expression, environment, ResultType::Bool, errors);
    }
    if !is_blank(&message_expression) {
        validate_expression(&message_expression, message_environment, ResultType::String, errors);
    } else if !message_expression.is_empty() {
        errors.push(message_expression.invalid("must be non-empty if specified"));
    }
    if is_blank(&message) && !message.is_empty() {
        errors.push(message.invalid("must be non-empty if specified"));
    } else if message.text().trim().contains(['\n', '\r']) {
        errors.push(message.invalid("must not contain line breaks"));
    }
    if reason.is_set() && !REASONS.contains(&reason.text()) {
        errors.push(reason.unsupported(REASONS));
    }
}

fn validate_audit_annotations(list: &FieldRef<'_>, policy: &str, environment: &Environment, errors: &mut FieldErrors) {
    if list.len() > MAX_AUDIT_ANNOTATIONS {
        return errors.push(list.invalid(format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations")));
    }
    let mut keys = BTreeSet::new();
    for annotation in list.items() {
        let key = annotation.field("key");
        let expression = annotation.field("valueExpression");
        let qualified = format!("{policy}/{}", key.text());
        let reasons = names::qualified_name(&qualified);
        errors.extend(reasons.into_iter().map(|reason| key.invalid_value(qualified.as_str(), reason)));
        if is_blank(&expression) {
            errors.push(expression.required("valueExpression is not specified"));
        } else if expression.text().trim().len() > MAX_VALUE_EXPRESSION_BYTES {
            errors.push(expression.required(format!("must not exceed {MAX_VALUE_EXPRESSION_BYTES} bytes in length")));
        } else {
            validate_expression(&expression, environment, ResultType::StringOrNull, errors);
        }
        if !keys.insert(key.text()) {
            errors.push(key.duplicate(key.text()));
        }
    }
}

fn validate_mutation(mutation: &FieldRef<'_>, environment: &Environment, errors: &mut FieldErrors) {
    let patch_type = mutation.field("patchType");
    let (used, unused, result) = match patch_type.text() {
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", ResultType::ApplyConfiguration),
        "JSONPatch" => ("jsonPatch", "applyConfiguration", ResultType::JsonPatch),
        _ => return patch_type.one_of(&["ApplyConfiguration", "JSONPatch"], true, errors),
    };
    let patch = mutation.field(used);
    let other = mutation.field(unused);
    let expression = patch.field("expression");
    if !patch.is_set() {
        errors.push(patch.required(format!("must be specified when patchType is {}", patch_type.text())));
    } else if is_blank(&expression) {
        errors.push(expression.required(""));
    } else {
        validate_expression(&expression, environment, result, errors);
    }
    if other.is_set() {
        let reason = format!("must not be specified when patchType is {}", patch_type.text());
        errors.push(other.invalid_value(format!("{{{unused}}}"), reason));
    }
}

fn validate_status(new: &FieldRef<'_>, _old: &FieldRef<'_>, target: UpdateTargetSubresource, errors: &mut FieldErrors) {
    if target != UpdateTargetSubresource::Status {
        return;
    }
    for warning in new.fields(&["status", "typeChecking", "expressionWarnings"]).items() {
        let fields = ["warning", "fieldRef"].map(|name| warning.field(name));
        errors.extend(fields.iter().filter(|field| is_blank(field)).map(|field| field.required("")));
    }
    let mut types = BTreeSet::new();
    for condition in new.fields(&["status", "conditions"]).items() {
        let kind = condition.field("type");
        if !types.insert(kind.text()) {
            errors.push(condition.duplicate(kind.text()));
        }
        errors.extend(names::qualified_name(kind.text()).into_iter().map(|reason| kind.invalid(reason)));
        condition.field("status").one_of(&["False", "True", "Unknown"], true, errors);
        condition.field("observedGeneration").non_negative(errors);
        let fields = ["lastTransitionTime", "reason"].map(|name| condition.field(name));
        errors.extend(fields.iter().filter(|field| field.is_empty()).map(|field| field.required("")));
    }
}
