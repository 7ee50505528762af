//! MutatingWebhookConfiguration and ValidatingWebhookConfiguration: lists of the admission webhooks that writes pass.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use serde_json::{Value, json};

use super::{client_config, matching};
use crate::cel::{Environment, ResultType};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldErrors, FieldRef, meta, names, selector};

const DEFAULT_TIMEOUT_SECONDS: i64 = 10;
const MAX_TIMEOUT_SECONDS: i64 = 30;
const SIDE_EFFECT_CLASSES: &[&str] = &["None", "NoneOnDryRun"];

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column(
        "Webhooks",
        "integer",
        0,
        "Webhooks indicates the number of webhooks registered in this configuration",
    ),
    table::AGE,
];

const STRATEGY: KindStrategy = KindStrategy {
    default,
    validate,
    generation: Some(|new, old| meta::list(new, &["webhooks"]) != meta::list(old, &["webhooks"])),
    row,
    ..KindStrategy::DEFAULT
};

pub(crate) const MUTATING: BuiltinKind = BuiltinKind {
    group: "admissionregistration.k8s.io",
    kind: "MutatingWebhookConfiguration",
    plural: "mutatingwebhookconfigurations",
    singular: "mutatingwebhookconfiguration",
    categories: &["api-extensions"],
    namespaced: false,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<MutatingWebhookConfiguration>(),
        default: default_mutating,
        ..STRATEGY
    },
    ..BuiltinKind::BASE
};

pub(crate) const VALIDATING: BuiltinKind = BuiltinKind {
    kind: "ValidatingWebhookConfiguration",
    plural: "validatingwebhookconfigurations",
    singular: "validatingwebhookconfiguration",
    strategy: KindStrategy { typed: KindCodec::of::<ValidatingWebhookConfiguration>(), ..STRATEGY },
    ..MUTATING
};

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![table::name(object), meta::list(object, &["webhooks"]).len().into(), table::age(object, now)]
}

fn default(object: &mut Value) {
    for webhook in meta::list_mut(object, &["webhooks"]) {
        meta::set_if_absent(webhook, &["failurePolicy"], "Fail".into());
        meta::set_if_absent(webhook, &["matchPolicy"], "Equivalent".into());
        meta::set_if_absent(webhook, &["namespaceSelector"], json!({}));
        meta::set_if_absent(webhook, &["objectSelector"], json!({}));
        meta::set_if_absent(webhook, &["timeoutSeconds"], DEFAULT_TIMEOUT_SECONDS.into());
        meta::list_mut(webhook, &["rules"]).iter_mut().for_each(matching::default_rule);
        if let Some(config) = webhook.get_mut("clientConfig") {
            client_config::default_client_config(config);
        }
    }
}

fn default_mutating(object: &mut Value) {
    default(object);
    for webhook in meta::list_mut(object, &["webhooks"]) {
        meta::set_if_absent(webhook, &["reinvocationPolicy"], "Never".into());
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    // Each expression is compiled once, and a stored one not at all, so that it never blocks an update.
    let stored = old.iter().flat_map(|old| meta::list(old.value, &["webhooks"]));
    let stored = stored.flat_map(|webhook| meta::list(webhook, &["matchConditions"]));
    let mut accepted = BTreeSet::from_iter(stored.map(|condition| meta::text(condition, &["expression"]).to_owned()));
    let mut seen = BTreeSet::new();
    for webhook in new.field("webhooks").items() {
        validate_webhook(&webhook, errors);
        matching::validate_match_conditions(&webhook.field("matchConditions"), errors, |expression, errors| {
            if accepted.contains(expression.text()) {
                return;
            }
            let source = expression.text().trim();
            match Environment::admission().compile(source, ResultType::Bool) {
                Ok(_) => accepted.extend([expression.text().to_owned()]),
                Err(error) => errors.push(expression.invalid_value(source, error.to_string())),
            }
        });
        client_config::validate_review_versions(&webhook.field("admissionReviewVersions"), errors);
        let name = webhook.field("name");
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
    }
}

/// Upstream: `validateMutatingWebhook` and `validateValidatingWebhook`.
fn validate_webhook(webhook: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_name(&webhook.field("name"), errors);
    webhook.field("rules").items().for_each(|rule| matching::validate_rule(&rule, errors));
    validate_enum(&webhook.field("failurePolicy"), &["Fail", "Ignore"], errors);
    validate_enum(&webhook.field("matchPolicy"), &["Equivalent", "Exact"], errors);
    let side_effects = webhook.field("sideEffects");
    if !side_effects.is_set() {
        errors.push(side_effects.required(format!("must specify one of {}", SIDE_EFFECT_CLASSES.join(", "))));
    }
    validate_enum(&side_effects, SIDE_EFFECT_CLASSES, errors);
    let timeout = webhook.field("timeoutSeconds");
    if timeout.int().is_some_and(|seconds| !(1..=MAX_TIMEOUT_SECONDS).contains(&seconds)) {
        errors.push(timeout.invalid(format!("the timeout value must be between 1 and {MAX_TIMEOUT_SECONDS} seconds")));
    }
    selector::validate(&webhook.field("namespaceSelector"), errors);
    selector::validate(&webhook.field("objectSelector"), errors);
    validate_enum(&webhook.field("reinvocationPolicy"), &["IfNeeded", "Never"], errors);
    client_config::validate_client_config(&webhook.field("clientConfig"), errors);
}

/// Validates an optional enumeration, in which the empty string is no valid value.
fn validate_enum(field: &FieldRef<'_>, supported: &[&str], errors: &mut FieldErrors) {
    if field.is_set() && !supported.contains(&field.text()) {
        errors.push(field.unsupported(supported));
    }
}

/// Upstream: `IsFullyQualifiedName`.
fn validate_name(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    let problems = names::subdomain(name.text());
    if name.is_empty() {
        errors.push(name.required(""));
    } else if !problems.is_empty() {
        errors.push(name.invalid(problems.join(",")));
    } else if name.text().split('.').count() < 3 {
        errors.push(name.invalid("should be a domain with at least three segments separated by dots"));
    }
}
