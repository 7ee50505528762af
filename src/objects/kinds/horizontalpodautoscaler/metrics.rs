//! Validation of a HorizontalPodAutoscaler's metric sources and their targets.

use crate::kinds::core::pod::validate_container_resource_name;
use crate::kinds::validation::amount;
use crate::{FieldErrors, FieldRef, names};

/// Metric source types, each with the field that configures it.
pub(super) const SOURCES: &[(&str, &str)] = &[
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

/// The fields of the metric sources. Only the first one that a metric has is validated.
const VALIDATION_ORDER: [&str; 5] = ["object", "external", "pods", "resource", "containerResource"];

pub(super) fn validate(metric: &FieldRef<'_>, errors: &mut FieldErrors) {
    let kind = metric.field("type");
    if kind.is_empty() {
        errors.push(kind.required("must specify a metric source type"));
    }
    kind.supported(&SOURCES.iter().map(|(name, _)| *name).collect::<Vec<_>>(), errors);
    let given: Vec<&str> = VALIDATION_ORDER.into_iter().filter(|field| metric.field(field).is_set()).collect();
    if let Some((name, field)) = SOURCES.iter().find(|(_, field)| given.first() == Some(field)) {
        validate_source(name, &metric.field(field), errors);
    }
    let expected = SOURCES.iter().find(|(name, _)| *name == kind.text()).map(|(_, field)| *field);
    if let Some(field) = expected.filter(|field| !given.contains(field)) {
        errors.push(metric.field(field).required("must populate information for the given metric source"));
    }
    for field in given.iter().filter(|field| given.len() > 1 && Some(**field) != expected) {
        errors.push(metric.field(field).forbidden("must populate the given metric source only"));
    }
}

fn validate_source(kind: &str, source: &FieldRef<'_>, errors: &mut FieldErrors) {
    let target = source.field("target");
    validate_target(&target, errors);
    let has = |field| target.field(field).is_set();
    match kind {
        "Resource" | "ContainerResource" => {
            require_name(&source.field("name"), "must specify a resource name", errors);
            if kind == "ContainerResource" {
                let name = source.field("name");
                let container = source.field("container");
                if !name.is_empty() {
                    validate_container_resource_name(&name, name.text(), errors);
                }
                require_name(&container, "must specify a container", errors);
                if !container.is_empty() {
                    container.check(names::label, errors);
                }
            }
            match (has("averageUtilization"), has("averageValue")) {
                (false, false) => errors.push(
                    target
                        .field("averageUtilization")
                        .required("must set either a target raw value or a target utilization"),
                ),
                (true, true) => errors.push(
                    target
                        .field("averageValue")
                        .forbidden("may not set both a target raw value and a target utilization"),
                ),
                _ => {}
            }
            return;
        }
        "Pods" => {
            if !has("averageValue") {
                errors.push(target.field("averageValue").required("must specify a positive target averageValue"));
            }
        }
        _ => match (has("value"), has("averageValue")) {
            (false, false) if kind == "Object" => {
                errors.push(target.field("averageValue").required("must set either a target value or averageValue"));
            }
            (false, false) => errors.push(
                target.field("averageValue").required("must set either a target value for metric or a per-pod target"),
            ),
            (true, true) if kind == "External" => errors.push(
                target.field("value").forbidden("may not set both a target value for metric and a per-pod target"),
            ),
            _ => {}
        },
    }
    if kind == "Object" {
        super::validate_object_reference(&source.field("describedObject"), errors);
    }
    let name = source.fields(&["metric", "name"]);
    require_name(&name, "must specify a metric name", errors);
    name.check(names::path_segment, errors);
}

fn require_name(at: &FieldRef<'_>, message: &str, errors: &mut FieldErrors) {
    if at.is_empty() {
        errors.push(at.required(message));
    }
}

fn validate_target(target: &FieldRef<'_>, errors: &mut FieldErrors) {
    let kind = target.field("type");
    require_name(&kind, "must specify a metric target type", errors);
    if !matches!(kind.text(), "Utilization" | "Value" | "AverageValue") {
        errors.push(kind.invalid_value(kind.text(), "must be either Utilization, Value, or AverageValue"));
    }
    for field in ["value", "averageValue"] {
        let at = target.field(field);
        if at.is_set() && amount::validate_quantity(&at, errors).is_some_and(|n| n.is_zero() || n.is_negative()) {
            errors.push(at.invalid("must be positive"));
        }
    }
    let utilization = target.field("averageUtilization");
    if utilization.int().is_some_and(|n| n < 1) {
        errors.push(utilization.invalid("must be greater than 0"));
    }
}
