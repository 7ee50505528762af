//! Defaulting and validation of an autoscaler's `spec.behavior`, which limits how fast it scales up and down.

use serde_json::{Value, json};

use crate::quantity::Quantity;
use crate::{FieldErrors, FieldRef, meta};

const MAX_WINDOW_SECONDS: i64 = 3600;
const MAX_PERIOD_SECONDS: i64 = 1800;

/// Fills in the defaults of both scaling directions if `spec.behavior` is set.
pub(super) fn default(object: &mut Value) {
    let Some(behavior) = object.pointer_mut("/spec/behavior") else { return };
    let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
    let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
    meta::set_if_absent(behavior, &["scaleUp", "stabilizationWindowSeconds"], json!(0));
    for (direction, policies) in [("scaleUp", json!([pods, percent])), ("scaleDown", json!([percent]))] {
        meta::set_if_absent(behavior, &[direction, "selectPolicy"], json!("Max"));
        meta::set_if_absent(behavior, &[direction, "policies"], policies);
    }
}

pub(super) fn validate(behavior: &FieldRef<'_>, errors: &mut FieldErrors) {
    for direction in ["scaleUp", "scaleDown"] {
        let rules = behavior.field(direction);
        if rules.is_set() {
            validate_rules(&rules, errors);
        }
    }
}

fn validate_rules(rules: &FieldRef<'_>, errors: &mut FieldErrors) {
    let window = rules.field("stabilizationWindowSeconds");
    if window.int().is_some_and(|n| n < 0) {
        errors.push(window.invalid("must be greater than or equal to zero"));
    }
    if window.int().is_some_and(|n| n > MAX_WINDOW_SECONDS) {
        errors.push(window.invalid(format!("must be less than or equal to {MAX_WINDOW_SECONDS}")));
    }
    if rules.field("selectPolicy").is_set() {
        rules.field("selectPolicy").supported(&["Disabled", "Max", "Min"], errors);
    }
    let tolerance = rules.field("tolerance");
    if Quantity::parse(tolerance.text()).is_ok_and(|amount| amount.is_negative()) {
        errors.push(tolerance.invalid("must be greater than or equal to 0"));
    }
    let policies = rules.field("policies");
    if policies.is_empty() {
        errors.push(policies.required("must specify at least one Policy"));
    }
    for policy in policies.items() {
        policy.field("type").supported(&["Percent", "Pods"], errors);
        for field in ["value", "periodSeconds"] {
            let at = policy.field(field);
            if at.int().unwrap_or(0) <= 0 {
                errors.push(at.invalid_value(at.int().unwrap_or(0), "must be greater than zero"));
            }
        }
        let period = policy.field("periodSeconds");
        if period.int().is_some_and(|n| n > MAX_PERIOD_SECONDS) {
            errors.push(period.invalid(format!("must be less than or equal to {MAX_PERIOD_SECONDS}")));
        }
    }
}
