//! LimitRange: minimum, maximum and default resources for each pod, container or PersistentVolumeClaim in a namespace.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::LimitRange;
use serde_json::Value;

use super::pod::validate_container_resource_name;
use crate::kinds::validation::{amount, resources};
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy};
use crate::quantity::Quantity;
use crate::{FieldErrors, FieldRef, meta, names};

const TYPES: &[&str] = &["Container", "PersistentVolumeClaim", "Pod"];
const RATIO: &str = "maxLimitRequestRatio";
const QUANTITY_FIELDS: &[&str] = &["max", "min", "default", "defaultRequest", RATIO];
/// Ordering rules between LimitRange fields: the smaller field, the larger field, the field that an error is reported
/// on, and the larger field's name in the message.
const ORDERING_RULES: &[(&str, &str, &str, &str)] = &[
    ("min", "max", "min", "max value"),
    ("min", "defaultRequest", "defaultRequest", "default request value"),
    ("defaultRequest", "max", "defaultRequest", "max value"),
    ("defaultRequest", "default", "defaultRequest", "default limit value"),
    ("min", "default", "default", "default value"),
    ("default", "max", "default", "max value"),
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    short_names: &["limits"],
    create_on_update: true,
    strategy: KindStrategy {
        typed: KindCodec::of::<LimitRange>(),
        default,
        validate,
        create: |object| {
            if meta::name(object).is_empty() {
                let name = meta::uid(object).to_owned();
                meta::set(object, &["metadata", "name"], name.into());
            }
        },
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    for limit in meta::list_mut(object, &["spec", "limits"]) {
        if meta::text(limit, &["type"]) == "Container" {
            default_from(limit, "default", "max");
            default_from(limit, "defaultRequest", "default");
            default_from(limit, "defaultRequest", "min");
        }
    }
}

/// Copies into the resource map `field` the entries of `other` that it lacks.
fn default_from(limit: &mut Value, field: &str, other: &str) {
    for (resource, amount) in meta::strings(limit, &[other]) {
        meta::set_if_absent(limit, &[field, &resource], amount.into());
    }
}

fn validate(new: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for limit in new.fields(&["spec", "limits"]).items() {
        let kind = limit.field("type");
        kind.check(names::qualified_name, errors);
        if names::qualified_name(kind.text()).is_empty() && !kind.text().contains('/') && !TYPES.contains(&kind.text())
        {
            errors.push(kind.invalid("must be a standard limit type or fully qualified"));
        }
        if !seen.insert(kind.text()) {
            errors.push(kind.duplicate(kind.text()));
        }
        validate_limit(&limit, kind.text(), errors);
    }
}

fn validate_limit(limit: &FieldRef<'_>, kind: &str, errors: &mut FieldErrors) {
    let is_forbidden = |field: &str| kind == "Pod" && field.starts_with("default");
    let mut resources = BTreeSet::new();
    for field in QUANTITY_FIELDS {
        let amounts = limit.field(field);
        if is_forbidden(field) && !amounts.is_empty() {
            errors.push(amounts.forbidden("may not be specified when `type` is 'Pod'"));
            continue;
        }
        for (resource, at) in amounts.entries() {
            match kind {
                "Container" | "Pod" => validate_container_resource_name(&at, resource, errors),
                _ => resources::validate_name(resource, &at, errors),
            }
            amount::validate_quantity(&at, errors);
            resources.insert(resource);
        }
    }
    let bounded = ["min", "max"].iter().any(|field| limit.fields(&[field, "storage"]).is_set());
    if kind == "PersistentVolumeClaim" && !bounded {
        let message = "either minimum or maximum storage value is required, but neither was provided";
        errors.push(limit.field("limits").required(message));
    }
    for resource in resources {
        let text = |field: &str| if is_forbidden(field) { "" } else { meta::text(limit.value, &[field, resource]) };
        validate_order(limit, resource, text, errors);
    }
}

/// Validates how the amounts of one resource relate to each other. `text` returns its amount in a field of the limit.
fn validate_order<'a>(limit: &FieldRef<'_>, resource: &str, text: impl Fn(&str) -> &'a str, errors: &mut FieldErrors) {
    let amount = |field: &str| Quantity::parse(text(field)).ok();
    let mut report = |field: &str, message: String| errors.push(limit.field(field).key(resource).invalid(message));
    for (less, more, error_field, named) in ORDERING_RULES {
        let (Some(less_amount), Some(more_amount)) = (amount(less), amount(more)) else { continue };
        if less_amount > more_amount {
            let first = match *less {
                "min" => "min value",
                "default" => "default value",
                _ => "default request value",
            };
            report(error_field, format!("{first} {} is greater than {named} {}", text(less), text(more)));
        }
    }
    let ratio = text(RATIO);
    if amount(RATIO).is_some_and(|amount| amount < Quantity::from_value(1)) {
        report(RATIO, format!("ratio {ratio} is less than 1"));
    }
    let milli = |field: &str| Some(resources::as_computed(amount(field)?, text(field)).milli() as f64);
    if let (Some(observed), Some(min), Some(max)) = (milli(RATIO), milli("min"), milli("max"))
        && observed / 1000.0 > max / min
    {
        report(RATIO, format!("ratio {ratio} is greater than max/min = {:.6}", max / min));
    }
    if let (Some(default), Some(request)) = (amount("default"), amount("defaultRequest"))
        && default != request
        && (names::is_extended_resource(resource) || resource.starts_with("hugepages-"))
    {
        let message = format!("default value {default} must equal to defaultRequest value {request} in {resource}");
        report("defaultRequest", message);
    }
}
