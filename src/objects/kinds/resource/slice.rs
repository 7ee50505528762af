//! ResourceSlice: the devices that a driver offers in one pool.

use k8s_openapi::api::resource::v1::ResourceSlice;
use serde_json::Value;

use super::{
    BASE, MAX_ITEMS, STRATEGY, TAINT_EFFECTS, list, max_bytes, required, set, validate_attribute_name,
    validate_binding_conditions, validate_driver_name, validate_pool_name,
};
use crate::kinds::core::pod::validate_node_selector;
use crate::kinds::validation::amount;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, spec_changed, table};
use crate::quantity::Quantity;
use crate::{FieldErrors, FieldRef, meta, names};

/// Maximum number of devices in a slice. Half as many are allowed if one has taints or consumes counters.
const MAX_DEVICES: usize = 128;
const MAX_COUNTER_SETS: usize = 8;
const MAX_COUNTER_SETS_PER_DEVICE: usize = 2;
const MAX_TAINTS: usize = 16;
const MAX_ATTRIBUTE_BYTES: usize = 64;
const MAX_VALID_VALUES: usize = 10;

pub(crate) const SLICE: BuiltinKind = BuiltinKind {
    kind: "ResourceSlice",
    plural: "resourceslices",
    singular: "resourceslice",
    namespaced: false,
    selectable_fields: &["spec.driver", "spec.nodeName"],
    columns: &[
        table::NAME,
        table::column("Node", "string", 0, "The node that provides the resources in this pool."),
        table::column("Driver", "string", 0, "The driver that provides the capacity information."),
        table::column("Pool", "string", 0, "The name of the pool."),
        table::AGE,
    ],
    strategy: KindStrategy {
        typed: KindCodec::of::<ResourceSlice>(),
        generation: Some(spec_changed),
        default: drop_alpha_fields,
        validate,
        fields: |object, fields| {
            for name in ["driver", "nodeName"] {
                fields.insert(format!("spec.{name}"), meta::text(object, &["spec", name]).to_owned());
            }
        },
        row: |object, now| {
            let [node, driver, pool] = [&["spec", "nodeName"][..], &["spec", "driver"], &["spec", "pool", "name"]]
                .map(|path| table::text_or(object, path, ""));
            vec![table::name(object), node, driver, pool, table::age(object, now)]
        },
        ..STRATEGY
    },
    ..BASE
};

/// Removes the fields whose feature gates Kubernetes disables by default.
fn drop_alpha_fields(object: &mut Value) {
    for device in meta::list_mut(object, &["spec", "devices"]) {
        meta::remove(device, &["nodeAllocatableResourceMappings"]);
        let attributes = device.get_mut("attributes").and_then(Value::as_object_mut).into_iter().flatten();
        for attribute in attributes.filter_map(|(_, attribute)| attribute.as_object_mut()) {
            attribute.retain(|name, _| !matches!(name.as_str(), "bools" | "ints" | "strings" | "versions"));
        }
    }
}

fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    validate_driver_name(&spec.field("driver"), errors);
    let [name, count, generation] = ["name", "resourceSliceCount", "generation"].map(|of| spec.fields(&["pool", of]));
    validate_pool_name(&name, errors);
    if count.int() <= Some(0) {
        errors.push(count.invalid_value(count.int().unwrap_or(0), "must be greater than zero"));
    }
    if generation.int().is_some_and(i64::is_negative) {
        errors.push(generation.invalid("must be greater than or equal to zero"));
    }
    if let Some(old) = old {
        for path in [&["spec", "pool", "name"][..], &["spec", "driver"], &["spec", "nodeName"]] {
            new.fields(path).immutable(&old.fields(path), errors);
        }
    }
    let message = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    let conflict = format!("{message}, but multiple fields are set");
    validate_node_selection(&spec, [message, &conflict, "must be either unset or set to a non-empty string"], errors);
    let terms = spec.fields(&["nodeSelector", "nodeSelectorTerms"]);
    if spec.field("nodeSelector").is_set() && terms.len() != 1 {
        errors.push(terms.invalid("must have exactly one node selector term"));
    }
    let devices = spec.field("devices");
    let counter_sets = spec.field("sharedCounters");
    if !devices.is_empty() && !counter_sets.is_empty() {
        errors.push(spec.invalid_value("", "only one of `sharedCounters` or `devices` is allowed"));
    }
    let is_large =
        devices.items().any(|one| !one.field("taints").is_empty() || !one.field("consumesCounters").is_empty());
    for device in set(&devices, if is_large { MAX_DEVICES / 2 } else { MAX_DEVICES }, "name", errors) {
        validate_device(&device, spec.field("perDeviceNodeSelection").bool(), errors);
    }
    validate_counter_sets(&counter_sets, MAX_COUNTER_SETS, "name", errors);
}

/// Validates that a slice or a device selects its nodes in exactly one way. The messages are those for no way, for
/// several, and for an empty node name.
fn validate_node_selection(at: &FieldRef<'_>, messages: [&str; 3], errors: &mut FieldErrors) {
    let [missing, conflict, empty_name] = messages;
    let mut chosen = Vec::new();
    for name in ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"] {
        let field = at.field(name);
        match field.value {
            Value::Null => {}
            Value::Bool(false) => errors.push(field.invalid("must be either unset or set to true")),
            Value::String(text) if text.is_empty() => errors.push(field.invalid(empty_name)),
            value => {
                chosen.push(format!("`{name}`"));
                if value.is_string() {
                    field.check(names::subdomain, errors);
                } else if value.is_object() {
                    validate_node_selector(&field, errors);
                }
            }
        }
    }
    match chosen.len() {
        0 => errors.push(at.required(missing)),
        1 => {}
        _ => errors.push(at.invalid_value(format!("{{{}}}", chosen.join(", ")), conflict)),
    }
}

fn validate_device(device: &FieldRef<'_>, selects_nodes: bool, errors: &mut FieldErrors) {
    device.field("name").check(names::label, errors);
    let attributes = device.field("attributes");
    let capacities = device.field("capacity");
    let total = attributes.len() + capacities.len();
    if total > MAX_ITEMS {
        let message = format!("the total number of attributes and capacities must not exceed {MAX_ITEMS}");
        return errors.push(device.invalid_value(total, message));
    }
    for (name, attribute) in attributes.entries() {
        validate_attribute_name(&attribute, name, errors);
        validate_attribute(&attribute, errors);
    }
    for (name, capacity) in capacities.entries() {
        validate_attribute_name(&capacity, name, errors);
        let size = quantity(&capacity.field("value"), errors);
        let policy = capacity.field("requestPolicy");
        if policy.is_set() && !device.field("allowMultipleAllocations").bool() {
            errors.push(policy.forbidden("allowMultipleAllocations must be true"));
        } else if let Some(size) = size {
            validate_request_policy(&policy, size, errors);
        }
    }
    for taint in list(&device.field("taints"), MAX_TAINTS, errors) {
        taint.field("key").check(names::qualified_name, errors);
        taint.field("value").check(names::label_value, errors);
        taint.field("effect").one_of(TAINT_EFFECTS, true, errors);
    }
    validate_counter_sets(&device.field("consumesCounters"), MAX_COUNTER_SETS_PER_DEVICE, "counterSet", errors);
    let condition = "`perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    if selects_nodes {
        let message = format!("exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when {condition}");
        validate_node_selection(device, [&message, &message, "must not be empty"], errors);
    } else if ["nodeName", "nodeSelector", "allNodes"].iter().any(|name| device.field(name).is_set()) {
        let message = format!("`nodeName`, `nodeSelector` and `allNodes` can only be set if {condition}");
        errors.push(device.invalid_value(Value::Null, message));
    }
    validate_binding_conditions(device, errors);
}

fn validate_attribute(attribute: &FieldRef<'_>, errors: &mut FieldErrors) {
    let version = attribute.field("version");
    if version.is_set() && !is_semantic_version(version.text()) {
        errors.push(version.invalid("must be a string compatible with semver.org spec 2.0.0"));
    }
    max_bytes(&version, MAX_ATTRIBUTE_BYTES, errors);
    max_bytes(&attribute.field("string"), MAX_ATTRIBUTE_BYTES, errors);
    match attribute.len() {
        0 => errors.push(attribute.required("exactly one value must be specified")),
        1 => {}
        _ => errors.push(attribute.invalid("exactly one value must be specified")),
    }
}

fn is_semantic_version(text: &str) -> bool {
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let is_word =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let is_identifier = |part: &str| is_word(part) && (part == "0" || !is_digits(part) || !part.starts_with('0'));
    let (version, build) = text.split_once('+').unwrap_or((text, "0"));
    let (core, prerelease) = version.split_once('-').unwrap_or((version, "0"));
    core.split('.').count() == 3
        && core.split('.').all(|part| is_digits(part) && is_identifier(part))
        && prerelease.split('.').all(is_identifier)
        && build.split('.').all(is_word)
}

/// Validates the counter sets that a slice shares or a device consumes. `key` is the field that names a set.
fn validate_counter_sets(sets: &FieldRef<'_>, max: usize, key: &str, errors: &mut FieldErrors) {
    for counter_set in set(sets, max, key, errors) {
        required(&counter_set.field(key), names::label, errors);
        let counters = counter_set.field("counters");
        errors.extend(counters.is_empty().then(|| counters.required("")));
        counters.max_items(MAX_ITEMS, errors);
        for (name, counter) in counters.entries().take(MAX_ITEMS) {
            errors.extend(names::label(name).into_iter().map(|message| counter.invalid_value(name, message)));
        }
    }
}

/// Parses an optional quantity.
fn quantity(at: &FieldRef<'_>, errors: &mut FieldErrors) -> Option<Quantity> {
    if at.is_set() { amount::validate_quantity(at, errors) } else { None }
}

/// Validates the amounts of a capacity of this size that a request may ask for.
fn validate_request_policy(policy: &FieldRef<'_>, size: Quantity, errors: &mut FieldErrors) {
    let [default, values, range] = ["default", "validValues", "validRange"].map(|name| policy.field(name));
    if !values.is_empty() && range.is_set() {
        let message = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the \
                       same time";
        return errors.push(policy.forbidden(message));
    }
    let Some(chosen) = quantity(&default, errors) else {
        let name = if range.is_set() { "validRange" } else { "validValues" };
        let is_required = range.is_set() || !values.is_empty();
        return errors.extend(is_required.then(|| default.required(format!("required when {name} is defined"))));
    };
    let mut options: Vec<Quantity> = Vec::new();
    for at in set(&values, MAX_VALID_VALUES, "", errors) {
        let Some(option) = quantity(&at, errors) else { continue };
        errors.extend((options.last() > Some(&option)).then(|| at.invalid("values must be sorted in ascending order")));
        errors.extend((option > size).then(|| at.invalid(format!("option is larger than capacity value: {size}"))));
        options.push(option);
    }
    if !values.is_empty() && !options.contains(&chosen) {
        errors.push(values.invalid_value(default.text(), "default value is not valid according to the requestPolicy"));
    }
    if range.is_set() {
        validate_request_range(&range, chosen, size, errors);
    }
}

fn validate_request_range(range: &FieldRef<'_>, default: Quantity, size: Quantity, errors: &mut FieldErrors) {
    let [min, max, step] = ["min", "max", "step"].map(|name| quantity(&range.field(name), errors));
    let Some(min) = min else { return errors.push(range.field("min").required("required when validRange is defined")) };
    let mut report = |is_wrong: bool, field: &str, value: Quantity, message: String| {
        errors.extend(is_wrong.then(|| range.field(field).invalid_value(value.to_string(), message)));
    };
    report(min > size, "min", min, format!("min is larger than capacity value: {size}"));
    report(default < min, "min", default, format!("default is less than min: {min}"));
    if let Some(max) = max {
        report(min > max, "max", min, format!("min is larger than max: {max}"));
        report(max > size, "max", max, format!("max is larger than capacity value: {size}"));
        report(default > max, "max", default, format!("default is more than max: {max}"));
    }
    if let Some(step) = step {
        let next = min + step;
        report(next > size, "step", step, format!("one step {next} is larger than capacity value: {size}"));
        for value in [default].into_iter().chain(max) {
            let is_off_step = (value - min).value().checked_rem(step.value()) != Some(0);
            report(
                is_off_step,
                "step",
                value,
                format!("value is not a multiple of a given step ({step}) from ({min})"),
            );
        }
    }
}
