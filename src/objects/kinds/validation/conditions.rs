//! Validation of a list of `metav1.Condition`.

use std::collections::BTreeSet;

use crate::{FieldErrors, FieldRef, names};

const MAX_REASON_BYTES: usize = 1024;
const MAX_MESSAGE_BYTES: usize = 32 * 1024;
const REASON_MESSAGE: &str = "a condition reason must start with alphabetic character, optionally followed by a string \
    of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or \
    'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is \
    '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";

/// Validates a list of conditions. Upstream: `ValidateConditions`.
pub(crate) fn validate(conditions: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        let [kind, generation, time, reason, message] =
            ["type", "observedGeneration", "lastTransitionTime", "reason", "message"].map(|name| condition.field(name));
        if !seen.insert(kind.text()) {
            errors.push(kind.duplicate(kind.text()));
        }
        kind.check(names::qualified_name, errors);
        condition.field("status").supported(&["False", "True", "Unknown"], errors);
        if generation.int().is_some_and(|n| n < 0) {
            errors.push(generation.invalid("must be greater than or equal to zero"));
        }
        if time.is_empty() {
            errors.push(time.required(""));
        }
        if reason.is_empty() {
            errors.push(reason.required(""));
        } else if !is_reason(reason.text()) {
            errors.push(reason.invalid(REASON_MESSAGE));
        }
        for (at, max) in [(reason, MAX_REASON_BYTES), (message, MAX_MESSAGE_BYTES)] {
            if at.text().len() > max {
                errors.push(at.too_long(max));
            }
        }
    }
}

fn is_reason(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && !text.ends_with([',', ':'])
        && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"_,:".contains(&c))
}
