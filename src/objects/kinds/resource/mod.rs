//! The kinds of dynamic resource allocation (`resource.k8s.io`), and the rules that they share. Upstream:
//! `pkg/apis/resource/validation`.
//!
//! They are stored because kube-scheduler does not start without them. hactl allocates no devices, and rejects pods
//! that name a claim.

mod claim;
mod slice;

use std::collections::BTreeSet;

use k8s_openapi::api::resource::v1::DeviceClass;
use serde_json::Value;

use super::{BuiltinKind, KindCodec, KindStrategy, spec_changed, table};
use crate::cel::{CompileError, Environment, ResultType};
use crate::{FieldErrors, FieldRef, names};

pub(crate) use claim::{CLAIM, CLAIM_TEMPLATE};
pub(crate) use slice::SLICE;

/// Maximum number of requests, constraints, configurations, selectors and allocation results in one list.
const MAX_ITEMS: usize = 32;
/// Maximum size of a CEL selector and of a driver's opaque parameters, in bytes.
const MAX_OPAQUE_BYTES: usize = 10 * 1024;
const MAX_DRIVER_NAME_BYTES: usize = 63;
const MAX_POOL_NAME_BYTES: usize = 253;
const MAX_IDENTIFIER_BYTES: usize = 32;
const MAX_BINDING_CONDITIONS: usize = 4;
const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

const STRATEGY: KindStrategy = KindStrategy {
    warnings: |_, _| vec!["this object has no effect: hactl does not implement dynamic resource allocation".into()],
    row: |object, now| vec![table::name(object), table::age(object, now)],
    ..KindStrategy::DEFAULT
};
const BASE: BuiltinKind =
    BuiltinKind { group: "resource.k8s.io", columns: &[table::NAME, table::AGE], ..BuiltinKind::BASE };

pub(crate) const DEVICE_CLASS: BuiltinKind = BuiltinKind {
    kind: "DeviceClass",
    plural: "deviceclasses",
    singular: "deviceclass",
    namespaced: false,
    strategy: KindStrategy {
        typed: KindCodec::of::<DeviceClass>(),
        generation: Some(spec_changed),
        validate: |new, _, errors| validate_class(&new.field("spec"), errors),
        ..STRATEGY
    },
    ..BASE
};

fn validate_class(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_selectors(&spec.field("selectors"), errors);
    for config in list(&spec.field("config"), MAX_ITEMS, errors) {
        validate_configuration(&config, errors);
    }
    let name = spec.field("extendedResourceName");
    if name.is_set() && !names::is_extended_resource(name.text()) {
        errors.push(name.invalid("must be a valid extended resource name"));
    }
}

/// Returns the items of a list, or reports that there are more than `max` and returns none.
fn list<'a>(at: &FieldRef<'a>, max: usize, errors: &mut FieldErrors) -> Vec<FieldRef<'a>> {
    at.max_items(max, errors);
    if at.len() > max { Vec::new() } else { at.items().collect() }
}

/// Like [`list`], for items that must differ in the field `key`, or as a whole if `key` is empty.
fn set<'a>(at: &FieldRef<'a>, max: usize, key: &str, errors: &mut FieldErrors) -> Vec<FieldRef<'a>> {
    let items = list(at, max, errors);
    let mut seen = BTreeSet::new();
    for item in &items {
        let key = if key.is_empty() { item.clone() } else { item.field(key) };
        errors.extend((!seen.insert(key.text())).then(|| item.duplicate(key.text())));
    }
    items
}

fn required(at: &FieldRef<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    if at.is_empty() { errors.push(at.required("")) } else { at.check(rule, errors) }
}

fn max_bytes(at: &FieldRef<'_>, max: usize, errors: &mut FieldErrors) {
    errors.extend((at.text().len() > max).then(|| at.too_long(max)));
}

fn validate_driver_name(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    max_bytes(at, MAX_DRIVER_NAME_BYTES, errors);
    required(at, |name| names::subdomain(&name.to_lowercase()), errors);
}

fn validate_pool_name(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if at.is_empty() {
        return errors.push(at.required(""));
    }
    max_bytes(at, MAX_POOL_NAME_BYTES, errors);
    for part in at.text().split('/').take(MAX_POOL_NAME_BYTES) {
        errors.extend(names::subdomain(part).into_iter().map(|message| at.invalid_value(part, message)));
    }
}

/// Validates the name of an attribute or a capacity: a C identifier, optionally after a domain and a slash.
fn validate_attribute_name(at: &FieldRef<'_>, name: &str, errors: &mut FieldErrors) {
    let identifier = match name.split_once('/') {
        None => name,
        Some((domain, identifier)) => {
            if domain.is_empty() {
                errors.push(at.invalid_value("", "the domain must not be empty"));
            } else {
                validate_driver_name(&FieldRef::new(&at.path, &domain.into()), errors);
            }
            if identifier.is_empty() {
                return errors.push(at.invalid_value("", "the name must not be empty"));
            }
            identifier
        }
    };
    errors.extend((identifier.len() > MAX_IDENTIFIER_BYTES).then(|| at.too_long(MAX_IDENTIFIER_BYTES)));
    let is_valid = identifier.starts_with(|first: char| !first.is_ascii_digit())
        && identifier.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_valid {
        let message = "a valid C identifier must start with alphabetic character or '_', followed by a string of \
            alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is \
            '[A-Za-z_][A-Za-z0-9_]*')";
        errors.push(at.invalid_value(identifier, message));
    }
}

fn validate_selectors(selectors: &FieldRef<'_>, errors: &mut FieldErrors) {
    for cel in list(selectors, MAX_ITEMS, errors).iter().map(|selector| selector.field("cel")) {
        let source = cel.field("expression");
        if !cel.is_set() {
            errors.push(cel.required(""));
        } else if source.text().len() > MAX_OPAQUE_BYTES {
            errors.push(source.too_long(MAX_OPAQUE_BYTES));
        } else if let Err(error) = Environment::device_selector().compile(source.text(), ResultType::Bool) {
            errors.push(source.invalid(match error {
                CompileError::WrongResultType { actual, .. } if actual == "dyn" => continue,
                CompileError::WrongResultType { actual, .. } => {
                    format!("must evaluate to bool or the unknown type, not {actual}")
                }
                invalid => invalid.to_string(),
            }));
        }
    }
}

fn validate_configuration(config: &FieldRef<'_>, errors: &mut FieldErrors) {
    let opaque = config.field("opaque");
    if !opaque.is_set() {
        return errors.push(opaque.required(""));
    }
    validate_driver_name(&opaque.field("driver"), errors);
    validate_raw_object(&opaque.field("parameters"), errors);
}

fn validate_raw_object(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    errors.extend(match at.value {
        Value::Null => Some(at.required("")),
        value if value.to_string().len() > MAX_OPAQUE_BYTES => Some(at.too_long(MAX_OPAQUE_BYTES)),
        Value::Object(_) => None,
        _ => Some(at.invalid_value("<value omitted>", "must be a valid JSON object")),
    });
}

/// Validates the conditions that a device, or the result of its allocation, waits for and fails on.
fn validate_binding_conditions(device: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [success, failure] = ["bindingConditions", "bindingFailureConditions"].map(|name| device.field(name));
    let mut awaited = BTreeSet::new();
    for condition in set(&success, MAX_BINDING_CONDITIONS, "", errors) {
        condition.check(names::qualified_name, errors);
        awaited.insert(condition.text());
    }
    for condition in set(&failure, MAX_BINDING_CONDITIONS, "", errors) {
        condition.check(names::qualified_name, errors);
        if awaited.contains(condition.text()) {
            errors.push(condition.invalid("bindingFailureConditions must not overlap with bindingConditions"));
        }
    }
    if success.is_empty() && !failure.is_empty() {
        errors.push(success.invalid("bindingConditions are required to use bindingFailureConditions"));
    } else if failure.is_empty() && !success.is_empty() {
        errors.push(failure.invalid("bindingFailureConditions are required to use bindingConditions"));
    }
}
