//! LimitRange: minimum, maximum and default resources for each pod, container or PersistentVolumeClaim in a namespace.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::LimitRange;
use serde_json::Value;

use crate::kinds::validation::amount;
use crate::kinds::{BuiltinKind, KindStrategy, TypeErasedKindCodec};
use crate::quantity::Quantity;
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

const TYPES: &[&str] = &["Container", "PersistentVolumeClaim", "Pod"];
const QUANTITY_FIELDS: &[&str] = &["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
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
        typed: TypeErasedKindCodec::of::<LimitRange>(),
        default,
        validate,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

fn default(object: &mut Value) {
    for limit in meta::list_mut(object, &["spec", "limits"]) {
        for field in QUANTITY_FIELDS {
            amount::canonicalize(limit, &[field]);
        }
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

fn validate(new: &JsonFieldPathAndValue<'_>, _old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for limit in new.fields(&["spec", "limits"]).items() {
        let kind = limit.field("type");
        errors.extend(names::qualified_name(kind.text()).into_iter().map(|message| kind.invalid(message)));
        if !kind.text().contains('/') && !TYPES.contains(&kind.text()) {
            errors.push(kind.invalid("must be a standard limit type or fully qualified"));
        }
        if !seen.insert(kind.text()) {
            errors.push(kind.duplicate(kind.text()));
        }
        validate_limit(&limit, kind.text(), errors);
    }
}

fn validate_limit(limit: &JsonFieldPathAndValue<'_>, kind: &str, errors: &mut FieldErrors) {
    for at in ["default", "defaultRequest"].map(|field| limit.field(field)) {
        if kind == "Pod" && !at.is_empty() {
            errors.push(at.forbidden("may not be specified when `type` is 'Pod'"));
        }
    }
    let bounded = ["min", "max"].iter().any(|field| limit.fields(&[field, "storage"]).is_set());
    if kind == "PersistentVolumeClaim" && !bounded {
        errors.push(limit.required("either minimum or maximum storage value is required, but neither was provided"));
    }
    let mut resources = BTreeSet::new();
    for (resource, at) in QUANTITY_FIELDS.iter().flat_map(|field| limit.field(field).entries()) {
        errors.extend(names::qualified_name(resource).into_iter().map(|m| at.invalid_value(resource, m)));
        amount::validate_quantity(&at, errors);
        resources.insert(resource);
    }
    for resource in resources {
        validate_order(limit, resource, errors);
    }
}

fn validate_order(limit: &JsonFieldPathAndValue<'_>, resource: &str, errors: &mut FieldErrors) {
    let amount = |field: &str| Quantity::parse(limit.fields(&[field, resource]).text()).ok();
    for (less, more, error_field, named) in ORDERING_RULES {
        let (Some(less_amount), Some(more_amount)) = (amount(less), amount(more)) else { continue };
        if less_amount > more_amount {
            let first = match *less {
                "min" => "min value",
                "default" => "default value",
                _ => "default request value",
            };
            let message = format!("{first} {less_amount} is greater than {named} {more_amount}");
            errors.push(limit.field(error_field).key(resource).invalid(message));
        }
    }
    let at = limit.field("maxLimitRequestRatio").key(resource);
    if let Some(ratio) = amount("maxLimitRequestRatio") {
        if ratio < Quantity::from_value(1) {
            errors.push(at.invalid(format!("ratio {ratio} is less than 1")));
        }
        if let (Some(min), Some(max)) = (amount("min"), amount("max"))
            && exceeds(ratio, max, min)
        {
            errors.push(at.invalid(format!("ratio {ratio} is greater than max/min = {max}/{min}")));
        }
    }
}

/// Returns whether `ratio` is greater than `max / min`, computed in thousandths.
fn exceeds(ratio: Quantity, max: Quantity, min: Quantity) -> bool {
    !min.is_zero() && ratio.milli().saturating_mul(min.milli()) > max.milli().saturating_mul(1000)
}
