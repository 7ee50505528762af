//! Validates the syntax of every quantity in an object.
//!
//! Kubernetes rejects a malformed quantity when it decodes a request; the typed structs here take any text. One stored
//! malformed quantity would keep every Go client from decoding a list of its kind.

use serde_json::Value;

use crate::quantity::Quantity;
use crate::{FieldError, FieldErrorType, FieldErrors};

/// Names of the fields that are maps of quantities. A test checks this list against the OpenAPI schemas.
const QUANTITY_MAPS: &[&str] = &[
    "allocatable",
    "allocatedResources",
    "capacity",
    "default",
    "defaultRequest",
    "hard",
    "limits",
    "max",
    "maxLimitRequestRatio",
    "min",
    "overhead",
    "podFixed",
    "requests",
    "resources",
    "used",
];
/// Fields that hold a single quantity, as pairs of parent field and field name. A test checks them against the schemas.
const QUANTITY_FIELDS: &[(&str, &str)] = &[
    ("current", "averageValue"),
    ("current", "value"),
    ("emptyDir", "sizeLimit"),
    ("resourceFieldRef", "divisor"),
    ("scaleDown", "tolerance"),
    ("scaleUp", "tolerance"),
    ("target", "averageValue"),
    ("target", "value"),
];
/// Maximum length and exponent of a quantity that is not in canonical form. Go clients compute every digit.
const MAX_DIGITS: usize = 1000;
/// Fields that hold arbitrary JSON and are not searched for quantities.
const OPAQUE: &[&str] = &["data", "fieldsV1"];

/// Reports the first malformed quantity in each top-level field that differs from `old`.
pub(crate) fn validate(new: &Value, old: Option<&Value>, errors: &mut FieldErrors) {
    for (name, value) in new.as_object().into_iter().flatten() {
        if let Some(mut error) = first_malformed(name, value)
            && old.is_none_or(|old| old.get(name) != Some(value))
        {
            error.field.insert_str(0, name);
            errors.push(error);
        }
    }
}

/// Returns the first malformed quantity in the field `name`. The error's path is relative to that field.
fn first_malformed(name: &str, value: &Value) -> Option<FieldError> {
    let below = |step: String, error: FieldError| FieldError { field: step + &error.field, ..error };
    match value {
        _ if OPAQUE.contains(&name) => None,
        Value::Array(items) => items
            .iter()
            .enumerate()
            // An item of a list is a struct, even if a map of quantities has the name of that list.
            .find_map(|(index, item)| first_malformed("", item).map(|error| below(format!("[{index}]"), error))),
        Value::Object(members) => members.iter().find_map(|(key, member)| match member.as_str() {
            Some(text) if QUANTITY_MAPS.contains(&name) => check(text, || format!("[{key}]")),
            Some(text) if QUANTITY_FIELDS.contains(&(name, key.as_str())) => check(text, || format!(".{key}")),
            _ => first_malformed(key, member).map(|error| below(format!(".{key}"), error)),
        }),
        _ => None,
    }
}

fn check(text: &str, path: impl Fn() -> String) -> Option<FieldError> {
    let exponent = text.rsplit_once(['e', 'E']).and_then(|(_, digits)| digits.parse::<i32>().ok()).unwrap_or(0);
    let message = match Quantity::parse(text) {
        Err(error) => error.to_string(),
        Ok(_) if text.len().max(exponent.unsigned_abs() as usize) <= MAX_DIGITS => return None,
        Ok(_) => format!("must have at most {MAX_DIGITS} digits, and an exponent of at most {MAX_DIGITS}"),
    };
    Some(FieldError::new(path(), FieldErrorType::Invalid, message).with_value(text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServedKindSet;
    use crate::schemas::{OpenApiType, schemas};

    fn target(schema: &Value) -> &str {
        let reference = schema.pointer("/allOf/0/$ref").or_else(|| schema.get("$ref"));
        reference.and_then(Value::as_str).and_then(|text| text.rsplit('/').next()).unwrap_or("")
    }

    #[test]
    fn the_tables_name_exactly_the_quantities_of_the_schemas() {
        let schemas = schemas(ServedKindSet::builtin().all().map(OpenApiType::Kind));
        let properties =
            |name: &str| schemas.get(name).and_then(|one| one["properties"].as_object()).into_iter().flatten();
        let is_quantity = |schema: &Value| target(schema).ends_with(".Quantity");
        for (name, member) in schemas.keys().flat_map(|name| properties(name)) {
            if let Some(entries) = member.get("additionalProperties") {
                assert_eq!(QUANTITY_MAPS.contains(&name.as_str()), is_quantity(entries), "{name}");
            }
            for (key, field) in properties(target(member)) {
                assert_eq!(
                    QUANTITY_FIELDS.contains(&(name.as_str(), key.as_str())),
                    is_quantity(field),
                    "{name}.{key}"
                );
                assert!(!QUANTITY_MAPS.contains(&name.as_str()) || field["type"] != "string", "{name}.{key}");
            }
            for (key, field) in properties(target(&member["items"])) {
                assert!(!is_quantity(field), "{name}[].{key}");
            }
        }
    }
}
