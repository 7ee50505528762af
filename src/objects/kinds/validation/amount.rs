//! Defaulting and validation of quantities and of integer-or-percentage fields.

use serde_json::Value;

use crate::quantity::{self, Quantity};
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

/// Rewrites the quantities in the map at `path` in canonical form.
pub(crate) fn canonicalize(object: &mut Value, path: &[&str]) {
    for (name, amount) in meta::strings(object, path) {
        let better = quantity::canonical(&amount);
        if better != amount {
            let field_path: Vec<&str> = path.iter().copied().chain([name.as_str()]).collect();
            meta::set(object, &field_path, better.into());
        }
    }
}

/// Parses a quantity field, reporting an error if it is malformed.
pub(crate) fn validate_quantity(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) -> Option<Quantity> {
    match Quantity::parse(at.text()) {
        Ok(quantity) => Some(quantity),
        Err(error) => {
            errors.push(at.invalid(error.to_string()));
            None
        }
    }
}

/// Validates that the field is a quantity greater than zero, such as a volume size.
pub(crate) fn validate_positive_quantity(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if validate_quantity(at, errors).is_some_and(|amount| amount.is_zero() || amount.is_negative()) {
        errors.push(at.invalid("must be greater than zero"));
    }
}

/// Validates that the field is a non-negative integer or a percentage.
pub(crate) fn validate_int_or_percent(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    match at.value {
        Value::String(text) => errors.extend(names::percent(text).into_iter().map(|message| at.invalid(message))),
        _ => at.non_negative(errors),
    }
}

/// Validates that a percentage field is at most 100%.
pub(crate) fn validate_at_most_100_percent(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if percentage(at).is_some_and(|n| n > 100) {
        errors.push(at.invalid("must not be greater than 100%"));
    }
}

pub(crate) fn is_zero(at: &JsonFieldPathAndValue<'_>) -> bool {
    at.int() == Some(0) || percentage(at) == Some(0)
}

fn percentage(at: &JsonFieldPathAndValue<'_>) -> Option<u64> {
    at.text().strip_suffix('%')?.parse().ok()
}
