//! Defaulting and validation of quantities and of integer-or-percentage fields.

use serde_json::Value;

use crate::quantity::{self, Quantity};
use crate::{FieldErrors, FieldRef, names};

/// Rounds the quantities of the `ResourceList` at `path` up to thousandths and writes them in canonical form. Upstream:
/// `SetDefaults_ResourceList`.
pub(crate) fn canonicalize(object: &mut Value, path: &[&str]) {
    let amounts = path.iter().try_fold(object, |value, name| value.get_mut(*name)).and_then(Value::as_object_mut);
    for amount in amounts.into_iter().flat_map(|amounts| amounts.values_mut()) {
        if let Value::String(text) = amount {
            *text = quantity::canonical_milli(text);
        }
    }
}

/// Parses a quantity field, reporting an error if it is malformed.
pub(crate) fn validate_quantity(at: &FieldRef<'_>, errors: &mut FieldErrors) -> Option<Quantity> {
    match Quantity::parse(at.text()) {
        Ok(quantity) => Some(quantity),
        Err(error) => {
            errors.push(at.invalid(error.to_string()));
            None
        }
    }
}

/// Validates that the field is a quantity greater than zero, such as a volume size.
pub(crate) fn validate_positive_quantity(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if validate_quantity(at, errors).is_some_and(|amount| amount.is_zero() || amount.is_negative()) {
        errors.push(at.invalid("must be greater than zero"));
    }
}

/// Validates that the field is a non-negative integer or a percentage.
pub(crate) fn validate_int_or_percent(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    match at.value {
        Value::String(text) => errors.extend(names::percent(text).into_iter().map(|message| at.invalid(message))),
        _ => at.non_negative(errors),
    }
}

/// Validates that a percentage field is at most 100%.
pub(crate) fn validate_at_most_100_percent(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if percentage(at).is_some_and(|n| n > 100) {
        errors.push(at.invalid("must not be greater than 100%"));
    }
}

/// Returns whether an integer or percentage is zero. As in Kubernetes, so is a text that is neither.
pub(crate) fn is_zero(at: &FieldRef<'_>) -> bool {
    match at.value {
        Value::String(text) => percentage(at).or_else(|| text.parse().ok()).unwrap_or(0) == 0,
        _ => at.int() == Some(0),
    }
}

fn percentage(at: &FieldRef<'_>) -> Option<u64> {
    at.text().strip_suffix('%')?.parse().ok()
}
