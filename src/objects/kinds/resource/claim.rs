//! ResourceClaim and ResourceClaimTemplate: requests for devices, and the devices that a scheduler has allocated.

use std::collections::BTreeSet;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use serde_json::{Value, json};

use super::{
    BASE, MAX_ITEMS, STRATEGY, TAINT_EFFECTS, list, max_bytes, required, set, validate_attribute_name,
    validate_binding_conditions, validate_configuration, validate_driver_name, validate_pool_name, validate_raw_object,
    validate_selectors,
};
use crate::kinds::core::pod::validate_node_selector;
use crate::kinds::validation::conditions;
use crate::kinds::{BuiltinKind, KindCodec, KindStrategy, UpdateTargetSubresource, table};
use crate::{FieldErrors, FieldRef, meta, names};

const MAX_SUBREQUESTS: usize = 8;
const MAX_TOLERATIONS: usize = 16;
const MAX_CONSUMERS: usize = 256;
const MAX_DEVICE_CONDITIONS: usize = 8;
const MAX_DEVICE_ADDRESSES: usize = 16;
const MAX_INTERFACE_NAME_BYTES: usize = 256;
const MAX_HARDWARE_ADDRESS_BYTES: usize = 128;
/// Maximum number of CEL selectors of all requests together, which bounds the time that they take to compile.
const MAX_SELECTORS: usize = 256;
/// A long selector counts as one for each part of this size, in bytes.
const SELECTOR_BYTES: usize = 512;

pub(crate) const CLAIM: BuiltinKind = BuiltinKind {
    kind: "ResourceClaim",
    plural: "resourceclaims",
    singular: "resourceclaim",
    status: true,
    columns: &[
        table::NAME,
        table::column("State", "string", 0, "A summary of the current state (allocated, pending, reserved, etc.)."),
        table::AGE,
    ],
    strategy: KindStrategy {
        typed: KindCodec::of::<ResourceClaim>(),
        default: |object| default_requests(meta::list_mut(object, &["spec", "devices", "requests"])),
        create: |object| meta::set(object, &["status"], json!({})),
        update: drop_status_of_deallocated_devices,
        validate: |new, old, errors| match old {
            Some(old) => new.field("spec").immutable(&old.field("spec"), errors),
            None => validate_devices(&new.fields(&["spec", "devices"]), errors),
        },
        validate_update: validate_status,
        row,
        ..STRATEGY
    },
    ..BASE
};

pub(crate) const CLAIM_TEMPLATE: BuiltinKind = BuiltinKind {
    kind: "ResourceClaimTemplate",
    plural: "resourceclaimtemplates",
    singular: "resourceclaimtemplate",
    strategy: KindStrategy {
        typed: KindCodec::of::<ResourceClaimTemplate>(),
        default: |object| default_requests(meta::list_mut(object, &["spec", "spec", "devices", "requests"])),
        validate: |new, old, errors| match old {
            Some(old) => new.field("spec").immutable(&old.field("spec"), errors),
            None => validate_template(&new.field("spec"), errors),
        },
        ..STRATEGY
    },
    ..BASE
};

fn default_requests(requests: &mut [Value]) {
    let default = |request: &mut Value| {
        meta::set_if_empty(request, &["allocationMode"], "ExactCount".into());
        if request["allocationMode"] == "ExactCount" {
            meta::set_if_empty(request, &["count"], 1.into());
        }
        for toleration in meta::list_mut(request, &["tolerations"]) {
            meta::set_if_empty(toleration, &["operator"], "Equal".into());
        }
    };
    for request in requests {
        request.get_mut("exactly").filter(|exactly| exactly.is_object()).into_iter().for_each(default);
        meta::list_mut(request, &["firstAvailable"]).iter_mut().for_each(default);
    }
}

fn validate_template(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let metadata = spec.field("metadata");
    names::check_annotations(&metadata.field("annotations"), errors);
    names::check_labels(&metadata.field("labels"), errors);
    let others = metadata.entries().filter(|(name, at)| !matches!(*name, "labels" | "annotations") && !at.is_empty());
    errors.extend(others.map(|(name, _)| metadata.field(name).forbidden("cannot be set")));
    validate_devices(&spec.fields(&["spec", "devices"]), errors);
}

/// Returns the names by which other fields refer to a claim's requests: `request` and `request/subrequest`.
fn request_names(devices: &FieldRef<'_>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for request in meta::list(devices.value, &["requests"]).iter().take(MAX_ITEMS) {
        let name = meta::text(request, &["name"]);
        let alternatives = meta::list(request, &["firstAvailable"]).iter().take(MAX_SUBREQUESTS);
        names.extend(alternatives.map(|alternative| format!("{name}/{}", meta::text(alternative, &["name"]))));
        names.insert(name.to_owned());
    }
    names
}

fn validate_devices(devices: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut selectors = 0;
    for request in set(&devices.field("requests"), MAX_ITEMS, "name", errors) {
        request.field("name").check(names::label, errors);
        let exactly = request.field("exactly");
        let alternatives = request.field("firstAvailable");
        let message = "exactly one of `exactly` or `firstAvailable` is required";
        match (exactly.is_set(), !alternatives.is_empty()) {
            (false, false) => errors.push(request.required(message)),
            (true, true) => {
                errors.push(request.invalid_value(Value::Null, format!("{message}, but multiple fields are set")));
            }
            (true, false) => validate_request(&exactly, &mut selectors, errors),
            (false, true) => {
                for alternative in set(&alternatives, MAX_SUBREQUESTS, "name", errors) {
                    alternative.field("name").check(names::label, errors);
                    validate_request(&alternative, &mut selectors, errors);
                }
            }
        }
    }
    let requests = request_names(devices);
    for constraint in list(&devices.field("constraints"), MAX_ITEMS, errors) {
        validate_references(&constraint, &requests, errors);
        let attributes = ["matchAttribute", "distinctAttribute"].map(|name| constraint.field(name));
        let Some(attribute) = attributes.iter().find(|attribute| attribute.is_set()) else {
            errors.push(constraint.field("matchAttribute").required(""));
            continue;
        };
        validate_attribute_name(attribute, attribute.text(), errors);
        if !attribute.is_empty() && !attribute.text().contains('/') {
            errors.push(attribute.invalid("must include a domain"));
        }
    }
    for config in list(&devices.field("config"), MAX_ITEMS, errors) {
        validate_references(&config, &requests, errors);
        validate_configuration(&config, errors);
    }
}

/// Validates an exact request or a subrequest. `selector_count` counts the selectors of the whole claim.
fn validate_request(request: &FieldRef<'_>, selector_count: &mut usize, errors: &mut FieldErrors) {
    required(&request.field("deviceClassName"), names::subdomain, errors);
    let [selectors, mode, count] = ["selectors", "allocationMode", "count"].map(|name| request.field(name));
    for selector in selectors.items().take(MAX_ITEMS) {
        let bytes = selector.fields(&["cel", "expression"]).text().len();
        *selector_count += bytes.div_ceil(SELECTOR_BYTES).max(1);
    }
    if *selector_count <= MAX_SELECTORS {
        validate_selectors(&selectors, errors);
    } else {
        let limit = format!("{MAX_SELECTORS} selectors, where a long one counts once for each {SELECTOR_BYTES} bytes");
        errors.push(selectors.forbidden(format!("all requests together must have at most {limit}")));
    }
    match (mode.text(), count.int().unwrap_or(0)) {
        ("All", 0) | ("ExactCount", 1..) => {}
        ("All", _) => errors.push(count.invalid("must not be specified when allocationMode is 'All'")),
        ("ExactCount", _) => errors.push(count.invalid("must be greater than zero")),
        _ => mode.supported(&["All", "ExactCount"], errors),
    }
    for toleration in list(&request.field("tolerations"), MAX_TOLERATIONS, errors) {
        let [key, operator, value] = ["key", "operator", "value"].map(|name| toleration.field(name));
        if !key.is_empty() {
            key.check(names::qualified_name, errors);
        }
        match operator.text() {
            "Exists" if !value.is_empty() => errors.push(value.invalid("must be empty for operator `Exists`")),
            "Equal" => value.check(names::label_value, errors),
            _ => operator.one_of(&["Equal", "Exists"], true, errors),
        }
        toleration.field("effect").one_of(TAINT_EFFECTS, false, errors);
    }
}

fn validate_references(owner: &FieldRef<'_>, requests: &BTreeSet<String>, errors: &mut FieldErrors) {
    for reference in set(&owner.field("requests"), MAX_ITEMS, "", errors) {
        validate_reference(&reference, requests, errors);
    }
}

fn validate_reference(at: &FieldRef<'_>, requests: &BTreeSet<String>, errors: &mut FieldErrors) {
    if at.text().split('/').nth(2).is_none() {
        for part in at.text().split('/') {
            errors.extend(names::label(part).into_iter().map(|message| at.invalid_value(part, message)));
        }
    }
    if !requests.contains(at.text()) {
        errors.push(at.invalid(
            "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'",
        ));
    }
}

/// Returns the driver, pool, name and share of a device in an allocation result or a device status.
fn device_id(device: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|field| meta::text(device, &[field]))
}

fn allocated_devices(claim: &Value) -> BTreeSet<[&str; 4]> {
    meta::list(claim, &["status", "allocation", "devices", "results"]).iter().map(device_id).collect()
}

/// Lets a scheduler clear an allocation without knowing the status that drivers have added.
fn drop_status_of_deallocated_devices(new: &mut Value, old: &Value, _target: UpdateTargetSubresource) {
    let before = allocated_devices(old);
    let after = allocated_devices(new);
    let is_kept = |device: &&Value| !before.contains(&device_id(device)) || after.contains(&device_id(device));
    let devices = meta::list(new, &["status", "devices"]);
    let kept = Vec::from_iter(devices.iter().filter(is_kept).cloned());
    if kept.len() < devices.len() {
        meta::set(new, &["status", "devices"], kept.into());
    }
}

fn validate_status(new: &FieldRef<'_>, old: &FieldRef<'_>, target: UpdateTargetSubresource, errors: &mut FieldErrors) {
    if target != UpdateTargetSubresource::Status {
        return;
    }
    let [allocation, devices, reserved] =
        ["allocation", "devices", "reservedFor"].map(|name| new.fields(&["status", name]));
    let consumers = set(&reserved, MAX_CONSUMERS, "uid", errors);
    for field in consumers.iter().flat_map(|consumer| ["resource", "name", "uid"].map(|name| consumer.field(name))) {
        errors.extend(field.is_empty().then(|| field.required("")));
    }
    let allocated = allocated_devices(new.value);
    let mut seen = BTreeSet::new();
    for device in devices.items() {
        let id = device_id(device.value);
        validate_device_id(&device, errors);
        if !allocated.contains(&id) {
            errors.push(device.invalid_value(id[..3].join("/"), "must be an allocated device in the claim"));
        }
        errors.extend((!seen.insert(id)).then(|| device.duplicate(id[..3].join("/"))));
        validate_device_status(&device, errors);
    }
    let known = meta::list(old.value, &["status", "reservedFor"]);
    if !reserved.is_empty() && !allocation.is_set() {
        errors.push(reserved.forbidden("may not be specified when `allocated` is not set"));
    } else if meta::is_deleting(new.value) && consumers.iter().any(|consumer| !known.contains(consumer.value)) {
        let message = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.push(reserved.forbidden(message));
    }
    match old.fields(&["status", "allocation"]) {
        _ if !allocation.is_set() => {}
        before if before.is_set() => allocation.immutable(&before, errors),
        _ => validate_allocation(&allocation, &request_names(&new.fields(&["spec", "devices"])), errors),
    }
}

fn validate_allocation(allocation: &FieldRef<'_>, requests: &BTreeSet<String>, errors: &mut FieldErrors) {
    for result in list(&allocation.fields(&["devices", "results"]), MAX_ITEMS, errors) {
        validate_reference(&result.field("request"), requests, errors);
        validate_device_id(&result, errors);
        validate_binding_conditions(&result, errors);
    }
    // The configuration of the class and that of the claim.
    for config in list(&allocation.fields(&["devices", "config"]), 2 * MAX_ITEMS, errors) {
        config.field("source").one_of(&["FromClaim", "FromClass"], true, errors);
        validate_references(&config, requests, errors);
        validate_configuration(&config, errors);
    }
    if allocation.field("nodeSelector").is_set() {
        validate_node_selector(&allocation.field("nodeSelector"), errors);
    }
}

fn validate_device_id(device: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_driver_name(&device.field("driver"), errors);
    validate_pool_name(&device.field("pool"), errors);
    device.field("device").check(names::label, errors);
    let share = device.field("shareID");
    let is_uuid = share.text().split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && share.text().bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
    if share.is_set() && !is_uuid {
        errors.push(share.invalid(
            "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase \
             hexadecimal characters",
        ));
    }
}

fn validate_device_status(device: &FieldRef<'_>, errors: &mut FieldErrors) {
    device.field("conditions").max_items(MAX_DEVICE_CONDITIONS, errors);
    conditions::validate(&device.field("conditions"), errors);
    if device.field("data").is_set() {
        validate_raw_object(&device.field("data"), errors);
    }
    let network = device.field("networkData");
    max_bytes(&network.field("interfaceName"), MAX_INTERFACE_NAME_BYTES, errors);
    max_bytes(&network.field("hardwareAddress"), MAX_HARDWARE_ADDRESS_BYTES, errors);
    for address in set(&network.field("ips"), MAX_DEVICE_ADDRESSES, "", errors) {
        errors.extend(match address.text().parse::<IpNet>() {
            Ok(parsed) if parsed.to_string() == address.text() => None,
            Ok(parsed) => Some(address.invalid(format!("must be in canonical form (\"{parsed}\")"))),
            Err(_) => {
                Some(address.invalid("must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)"))
            }
        });
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let is_deleted = meta::is_deleting(object);
    let is_allocated = meta::at(object, &["status", "allocation"]).is_some();
    let states = [
        (is_deleted, "deleted"),
        (!is_deleted && !is_allocated, "pending"),
        (is_allocated, "allocated"),
        (is_allocated && !meta::list(object, &["status", "reservedFor"]).is_empty(), "reserved"),
    ];
    let states = Vec::from_iter(states.into_iter().filter_map(|(applies, state)| applies.then_some(state)));
    vec![table::name(object), states.join(",").into(), table::age(object, now)]
}
