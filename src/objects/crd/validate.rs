//! Validation of a value against the OpenAPI keywords of its schema, with the error texts of `kube-openapi`.
//!
//! An update is ratcheted: a value that equals the corresponding old value is not validated, so a stricter schema does
//! not make stored objects unwritable. Values correspond through object fields and the keys of map lists.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde_json::{Map, Number, Value};

use super::path::FieldPath;
use super::structural::SchemaKeyword;
use super::{ListType, SchemaType, StructuralSchema, exact_integer, formats, json_equal};
use crate::error::abbreviated;
use crate::{FieldError, FieldErrorType, FieldErrors, size};

/// Maximum work for one object, in steps of roughly one visited value. Without `anyOf` and the like, the largest object
/// needs about a tenth of it.
const MAX_STEPS: usize = 10_000_000;
/// Number of bytes of a string whose examination counts as one step.
const BYTES_PER_STEP: usize = 16;
/// The cost of a search with a regular expression that counts as one step, in the ticks of its cost estimate.
const PATTERN_TICKS_PER_STEP: usize = 32;
/// Maximum number of allowed values that an error lists.
const MAX_LISTED_VALUES: usize = 256;

/// Validates `new`, whose field path is `base`, against its schema. Upstream: `ValidateCustomResourceUpdate`.
pub(crate) fn validate(
    schema: &StructuralSchema,
    base: &str,
    new: &Value,
    old: Option<&Value>,
    errors: &mut FieldErrors,
) {
    SchemaValidator::default().validate(schema, base, new, old, errors);
}

/// Validates values against schemas within one budget.
#[derive(Default)]
pub(crate) struct SchemaValidator {
    /// The field path of the validated value. Messages name fields relative to it.
    base: String,
    steps: usize,
    /// The number of failed checks. It goes on counting when errors are no longer kept.
    failures: usize,
    /// Whether only the number of failures matters, as for the branches of `anyOf`.
    is_quiet: bool,
    errors: FieldErrors,
}

impl SchemaValidator {
    /// Validates `new`, whose field path is `base`, against its schema.
    pub fn validate(
        &mut self,
        schema: &StructuralSchema,
        base: &str,
        new: &Value,
        old: Option<&Value>,
        errors: &mut FieldErrors,
    ) {
        base.clone_into(&mut self.base);
        self.check(schema, new, old, &FieldPath::Root(""));
        if self.steps > MAX_STEPS {
            let message = "validation against the schema exceeds its cost limit";
            errors.push(FieldError::new(self.field(&FieldPath::Root("")), FieldErrorType::Forbidden, message));
        } else {
            errors.extend(std::mem::take(&mut self.errors).into_vec());
        }
    }

    /// Counts `steps` of work, and returns whether the work may be done.
    fn spend(&mut self, steps: usize) -> bool {
        self.steps = self.steps.saturating_add(steps);
        self.steps <= MAX_STEPS
    }

    fn field(&self, path: &FieldPath<'_>) -> String {
        match (self.base.as_str(), path.is_empty()) {
            ("", true) => "<nil>".to_owned(),
            ("", false) => path.to_string(),
            (base, true) => base.to_owned(),
            (base, false) => format!("{base}.{path}"),
        }
    }

    fn fail(&mut self, path: &FieldPath<'_>, reason: FieldErrorType, value: &Value, message: impl FnOnce() -> String) {
        self.failures += 1;
        if !self.is_quiet && !self.errors.is_full() {
            let error = FieldError::new(self.field(path), reason, message());
            let shows_value = !matches!(reason, FieldErrorType::Required | FieldErrorType::TooLong);
            self.errors.push(if shows_value { error.with_value(abbreviated(value)) } else { error });
        }
    }

    /// Reports a value with a message like `spec.size in body should be less than 3`.
    fn invalid(&mut self, path: &FieldPath<'_>, value: &Value, rule: std::fmt::Arguments<'_>) {
        self.fail(path, FieldErrorType::Invalid, value, || format!("{path} in body {rule}"));
    }

    /// Reports an error that Kubernetes attributes to the whole validated value instead of to a field.
    fn invalid_object(&mut self, message: std::fmt::Arguments<'_>) {
        self.fail(&FieldPath::Root(""), FieldErrorType::Invalid, &Value::from(""), || message.to_string());
    }

    fn wrong_type(&mut self, path: &FieldPath<'_>, expected: &str, found: &Value) {
        let message = || format!("{path} in body must be of type {expected}: {}", abbreviated(found));
        self.fail(path, FieldErrorType::TypeInvalid, found, message);
    }

    fn too_many(&mut self, path: &FieldPath<'_>, count: usize, max: i64) {
        let message = || format!("must have at most {max} item{}", plural(max));
        self.fail(path, FieldErrorType::TooMany, &count.into(), message);
    }

    fn check(&mut self, schema: &StructuralSchema, value: &Value, old: Option<&Value>, path: &FieldPath<'_>) {
        if !self.spend(1 + schema.keywords.len()) || old.is_some_and(|old| json_equal(value, old)) {
            return;
        }
        self.check_type(schema, value, path);
        let mut is_string_valid = true;
        for keyword in &schema.keywords {
            match (keyword, value) {
                (SchemaKeyword::Enum(allowed), _) => self.check_enum(allowed, value, path),
                (_, Value::Null) => {}
                (
                    SchemaKeyword::AnyOf(_) | SchemaKeyword::OneOf(_) | SchemaKeyword::AllOf(_) | SchemaKeyword::Not(_),
                    _,
                ) => self.check_junctor(keyword, value, path),
                (SchemaKeyword::Format(format), Value::String(text)) => {
                    let is_valid = !self.spend(text.len() / BYTES_PER_STEP) || formats::is_valid(format, text);
                    if !is_valid {
                        self.wrong_type(path, format, value);
                    }
                }
                // Only the first violation of length and pattern is reported.
                (_, Value::String(text)) if is_string_valid => {
                    let failures = self.failures;
                    self.check_string(keyword, text, value, path);
                    is_string_valid = self.failures == failures;
                }
                (_, Value::Number(number)) => self.check_number(schema, keyword, number, path),
                _ => {}
            }
        }
        match value {
            Value::Object(members) => self.check_members(schema, members, old, path),
            Value::Array(items) => self.check_items(schema, items, old, path),
            _ => return,
        }
        schema.keywords.iter().for_each(|keyword| self.check_size(keyword, value, path));
    }

    fn check_type(&mut self, schema: &StructuralSchema, value: &Value, path: &FieldPath<'_>) {
        let (found, go_type) = match value {
            Value::Null if schema.nullable => return,
            Value::Null => (SchemaType::Unspecified, ""),
            Value::Bool(_) => (SchemaType::Boolean, ""),
            Value::Number(number) if as_integer(number).is_some() => (SchemaType::Integer, "int64"),
            Value::Number(_) => (SchemaType::Number, "float64"),
            Value::String(_) => (SchemaType::String, ""),
            Value::Array(_) => (SchemaType::Array, ""),
            Value::Object(_) => (SchemaType::Object, ""),
        };
        let expected = match (schema.int_or_string, schema.schema_type, found) {
            (true, _, SchemaType::Integer | SchemaType::String) => return,
            (true, ..) => "integer,string",
            (false, SchemaType::Unspecified, _) | (false, SchemaType::Number, SchemaType::Integer) => return,
            (false, expected, _) if expected == found => return,
            (false, expected, _) => expected.name(),
        };
        match (schema.format(), found) {
            (_, SchemaType::Unspecified) => self.wrong_type(path, expected, &"null".into()),
            ("", _) | (_, SchemaType::String | SchemaType::Array) => {
                self.wrong_type(path, expected, &found.name().into());
            }
            (format, _) => self.wrong_type(path, format, &go_type.into()),
        }
    }

    fn check_enum(&mut self, allowed: &[Value], value: &Value, path: &FieldPath<'_>) {
        // A comparison ends at the first difference, so it takes at most the size of the value.
        let cost = 1 + size::estimate(value, usize::MAX) / (8 * BYTES_PER_STEP);
        // As in Kubernetes, null is never allowed, even if it is listed.
        let is_allowed = || !value.is_null() && allowed.iter().any(|one| json_equal(one, value));
        if !self.spend(allowed.len().saturating_mul(cost)) || is_allowed() {
            return;
        }
        self.fail(path, FieldErrorType::NotSupported, value, || {
            let quoted = |one: &Value| match abbreviated(one) {
                text @ Value::String(_) => text.to_string(),
                other => Value::from(other.to_string()).to_string(),
            };
            let all: Vec<String> = allowed.iter().take(MAX_LISTED_VALUES).map(quoted).collect();
            format!("supported values: {}", all.join(", "))
        });
    }

    fn check_string(&mut self, keyword: &SchemaKeyword, text: &str, value: &Value, path: &FieldPath<'_>) {
        let steps = text.len() / BYTES_PER_STEP;
        let length = || text.chars().count() as i64;
        match keyword {
            SchemaKeyword::MaxLength(max) if self.spend(steps) && length() > *max => {
                let message = || format!("may not be more than {max} byte{}", plural(*max));
                self.fail(path, FieldErrorType::TooLong, value, message);
            }
            SchemaKeyword::MinLength(min) if self.spend(steps) && length() < *min => {
                self.invalid(path, value, format_args!("should be at least {min} chars long"));
            }
            SchemaKeyword::Pattern(pattern) => {
                let source = &pattern.source;
                match pattern.compiled() {
                    Ok(compiled) if !self.spend(text.len() * compiled.ticks_per_byte / PATTERN_TICKS_PER_STEP) => {}
                    Ok(compiled) if compiled.regex.is_match(text) => {}
                    Ok(_) => self.invalid(path, value, format_args!("should match '{source}'")),
                    Err(error) => {
                        let rule = format_args!("should match '{source}, but pattern is invalid: {error}'");
                        self.invalid(path, value, rule);
                    }
                }
            }
            _ => {}
        }
    }

    fn check_number(
        &mut self,
        schema: &StructuralSchema,
        keyword: &SchemaKeyword,
        number: &Number,
        path: &FieldPath<'_>,
    ) {
        let value = Value::Number(number.clone());
        let float = number.as_f64().unwrap_or_default();
        // A float cannot hold every integer.
        let compare = |limit: f64| match (number.as_i64(), exact_integer(limit)) {
            (Some(integer), Some(limit)) => integer.cmp(&limit),
            _ => float.partial_cmp(&limit).unwrap_or(Ordering::Equal),
        };
        let or_equal = |is_exclusive: bool| if is_exclusive { "" } else { " or equal to" };
        match *keyword {
            SchemaKeyword::Format(ref format) => {
                let fits = match &**format {
                    "int32" => as_integer(number).is_some_and(|integer| i32::try_from(integer).is_ok()),
                    "int64" => as_integer(number).is_some(),
                    "float" => float.abs() <= f64::from(f32::MAX),
                    _ => true,
                };
                if !fits {
                    let name = schema.schema_type.name();
                    self.invalid_object(format_args!(
                        "Checked value must be of type {name} with format {format} in {path}"
                    ));
                }
            }
            SchemaKeyword::MultipleOf(factor) if factor <= 0.0 => {
                let message = || format!("factor MultipleOf declared for {path} must be positive: {factor}");
                self.fail(path, FieldErrorType::Invalid, &value, message);
            }
            SchemaKeyword::MultipleOf(factor) if !is_multiple(number, factor) => {
                self.invalid(path, &value, format_args!("should be a multiple of {factor}"));
            }
            SchemaKeyword::Minimum { limit, is_exclusive }
                if compare(limit).is_lt() || (is_exclusive && compare(limit).is_eq()) =>
            {
                self.invalid(path, &value, format_args!("should be greater than{} {limit}", or_equal(is_exclusive)));
            }
            SchemaKeyword::Maximum { limit, is_exclusive }
                if compare(limit).is_gt() || (is_exclusive && compare(limit).is_eq()) =>
            {
                self.invalid(path, &value, format_args!("should be less than{} {limit}", or_equal(is_exclusive)));
            }
            _ => {}
        }
    }

    /// Checks the number of items or members, and the required members.
    fn check_size(&mut self, keyword: &SchemaKeyword, value: &Value, path: &FieldPath<'_>) {
        match (keyword, value) {
            (SchemaKeyword::MinItems(min), Value::Array(items)) if (items.len() as i64) < *min => {
                self.invalid(path, &items.len().into(), format_args!("should have at least {min} items"));
            }
            (SchemaKeyword::MaxItems(max), Value::Array(items)) if items.len() as i64 > *max => {
                self.too_many(path, items.len(), *max);
            }
            (SchemaKeyword::MinProperties(min), Value::Object(members)) if (members.len() as i64) < *min => {
                self.invalid(path, &members.len().into(), format_args!("should have at least {min} properties"));
            }
            (SchemaKeyword::MaxProperties(max), Value::Object(members)) if members.len() as i64 > *max => {
                self.too_many(path, members.len(), *max);
            }
            (SchemaKeyword::Required(names), Value::Object(members)) => {
                for name in names {
                    if !self.spend(1 + name.len() / BYTES_PER_STEP) {
                        return;
                    }
                    if !members.contains_key(name) {
                        self.fail(&path.field(name), FieldErrorType::Required, &Value::Null, String::new);
                    }
                }
            }
            _ => {}
        }
    }

    fn check_members(
        &mut self,
        schema: &StructuralSchema,
        members: &Map<String, Value>,
        old: Option<&Value>,
        path: &FieldPath<'_>,
    ) {
        if !self.spend(members.len()) {
            return;
        }
        for (name, member) in members {
            if schema.forbids_other_properties && schema.property(name).is_none() {
                let message = || format!("{path}.{name} in body is a forbidden property");
                self.fail(path, FieldErrorType::Invalid, &name.as_str().into(), message);
            } else if let Some(field) = schema.field(name) {
                self.check(field, member, old.and_then(|old| old.get(name)), &path.field(name));
            }
        }
    }

    fn check_items(&mut self, schema: &StructuralSchema, items: &[Value], old: Option<&Value>, path: &FieldPath<'_>) {
        let Some(item_schema) = schema.items() else { return };
        let old_items = old.filter(|_| schema.list_type == ListType::Map).and_then(Value::as_array);
        let old_items: BTreeMap<String, &Value> =
            old_items.into_iter().flatten().filter_map(|item| Some((schema.list_map_key(item)?, item))).collect();
        for (index, item) in items.iter().enumerate() {
            if self.steps > MAX_STEPS {
                return;
            }
            let key = if old_items.is_empty() { None } else { schema.list_map_key(item) };
            self.check(item_schema, item, key.and_then(|key| old_items.get(&key).copied()), &path.index(index));
        }
    }

    /// Returns the number of checks of a branch that a value fails, without reporting them.
    fn count_failures(&mut self, branch: &StructuralSchema, value: &Value, path: &FieldPath<'_>) -> usize {
        let failures = self.failures;
        let was_quiet = std::mem::replace(&mut self.is_quiet, true);
        self.check(branch, value, None, path);
        self.is_quiet = was_quiet;
        std::mem::replace(&mut self.failures, failures) - failures
    }

    /// Checks `anyOf`, `oneOf`, `allOf` or `not`. If no branch fits, the errors of the closest one are reported too.
    fn check_junctor(&mut self, keyword: &SchemaKeyword, value: &Value, path: &FieldPath<'_>) {
        match keyword {
            SchemaKeyword::AnyOf(branches) | SchemaKeyword::OneOf(branches) => {
                let is_any = matches!(keyword, SchemaKeyword::AnyOf(_));
                let mut valid = 0;
                let mut closest = None;
                for branch in branches {
                    match self.count_failures(branch, value, path) {
                        0 if is_any => return,
                        0 => valid += 1,
                        failures if closest.is_none_or(|(fewest, _)| failures < fewest) => {
                            closest = Some((failures, branch));
                        }
                        _ => {}
                    }
                }
                let one_of = "must validate one and only one schema (oneOf). Found";
                match valid {
                    1 => return,
                    0 if is_any => {
                        self.invalid_object(format_args!("\"{path}\" must validate at least one schema (anyOf)"));
                    }
                    0 => self.invalid_object(format_args!("\"{path}\" {one_of} none valid")),
                    _ => return self.invalid_object(format_args!("\"{path}\" {one_of} {valid} valid alternatives")),
                }
                if let Some((_, branch)) = closest.filter(|_| !self.is_quiet) {
                    self.check(branch, value, None, path);
                }
            }
            SchemaKeyword::AllOf(branches) => {
                let mut valid = 0;
                for branch in branches {
                    let failures = self.failures;
                    self.check(branch, value, None, path);
                    valid += usize::from(self.failures == failures);
                }
                if valid < branches.len() {
                    let none = if valid == 0 { ". None validated" } else { "" };
                    self.invalid_object(format_args!("\"{path}\" must validate all the schemas (allOf){none}"));
                }
            }
            SchemaKeyword::Not(branch) if self.count_failures(branch, value, path) == 0 => {
                self.invalid_object(format_args!("\"{path}\" must not validate the schema (not)"));
            }
            _ => {}
        }
    }
}

fn plural(count: i64) -> &'static str {
    if count == 1 { "" } else { "s" }
}

fn as_integer(number: &Number) -> Option<i64> {
    number.as_i64().or_else(|| number.as_f64().and_then(exact_integer))
}

fn is_multiple(number: &Number, factor: f64) -> bool {
    /// The relative error that is tolerated, because most decimal fractions have no exact binary form.
    const TOLERANCE: f64 = 1e-9;
    if let (Some(integer), Some(factor)) = (number.as_i64(), exact_integer(factor)) {
        return integer.checked_rem(factor) == Some(0);
    }
    let quotient = number.as_f64().unwrap_or_default() / factor;
    (quotient - quotient.round()).abs() <= TOLERANCE * quotient.abs()
}
