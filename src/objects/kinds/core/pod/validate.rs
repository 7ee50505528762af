//! Validation of the spec of a Pod or pod template, with Kubernetes' error messages.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{dns, ephemeral, lifecycle, mounts, security, unsupported, volumes};
use crate::quantity::Quantity;
use crate::{FieldErrors, JsonFieldPathAndValue, names};

/// Maximum number of app, init and ephemeral containers in one pod. Some of the kubelet's work is quadratic in this
/// number.
const MAX_CONTAINERS: usize = 512;
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// All field paths that a downward API `fieldRef` may name, in environment variables or volumes.
const DOWNWARD_API_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

pub(super) fn report_invalid(at: &JsonFieldPathAndValue<'_>, messages: Vec<String>, errors: &mut FieldErrors) {
    errors.extend(messages.into_iter().map(|message| at.invalid(message)));
}

/// Validates the spec of a pod or pod template, and rejects fields that the kubelet does not support.
pub(crate) fn validate_spec(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    volumes::validate(&spec.field("volumes"), errors);
    validate_containers(spec, errors);
    lifecycle::validate(spec, errors);
    ephemeral::validate(spec, errors);
    validate_host_namespaces(spec, errors);
    spec.field("restartPolicy").one_of(&["Always", "OnFailure", "Never"], true, errors);
    spec.field("dnsPolicy").one_of(&["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"], true, errors);
    spec.field("preemptionPolicy").one_of(&["Never", "PreemptLowerPriority"], false, errors);
    spec.field("terminationGracePeriodSeconds").non_negative(errors);
    names::check_labels(&spec.field("nodeSelector"), errors);
    for (field, check) in [
        ("nodeName", names::subdomain as fn(&str) -> Vec<String>),
        ("serviceAccountName", names::subdomain),
        ("hostname", names::label),
        ("priorityClassName", names::subdomain),
    ] {
        let at = spec.field(field);
        if !at.is_empty() {
            report_invalid(&at, check(at.text()), errors);
        }
    }
    security::validate_pod_context(spec, errors);
    dns::validate(spec, errors);
    super::scheduling::validate(spec, errors);
    for toleration in spec.field("tolerations").items() {
        validate_toleration(&toleration, errors);
    }
    unsupported::validate(spec, errors);
}

fn validate_toleration(toleration: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let (key, operator, effect) = (toleration.field("key"), toleration.field("operator"), toleration.field("effect"));
    if !key.is_empty() {
        report_invalid(&key, names::qualified_name(key.text()), errors);
    } else if operator.text() != "Exists" {
        errors.push(
            operator
                .invalid("operator must be Exists when `key` is empty, which means \"match all values and all keys\""),
        );
    }
    let value = toleration.field("value");
    match operator.text() {
        "" | "Equal" => report_invalid(&value, names::label_value(value.text()), errors),
        "Exists" if !value.is_empty() => {
            errors.push(operator.invalid("value must be empty when `operator` is 'Exists'"))
        }
        "Exists" => {}
        _ => errors.push(operator.unsupported(&["Equal", "Exists"])),
    }
    effect.one_of(&["NoSchedule", "PreferNoSchedule", "NoExecute"], false, errors);
    if toleration.field("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
        errors.push(effect.invalid("effect must be 'NoExecute' when `tolerationSeconds` is set"));
    }
}

/// Validates that a list item's name is a DNS label and is not in `seen`, then adds it to `seen`.
pub(super) fn validate_unique_name<'a>(
    item: &JsonFieldPathAndValue<'a>,
    seen: &mut BTreeSet<&'a str>,
    errors: &mut FieldErrors,
) {
    let name = item.field("name");
    if name.is_empty() {
        errors.push(name.required(""));
        return;
    }
    report_invalid(&name, names::label(name.text()), errors);
    if !seen.insert(name.text()) {
        errors.push(name.duplicate(name.text()));
    }
}

pub(super) fn validate_non_negative_quantity(
    at: &JsonFieldPathAndValue<'_>,
    errors: &mut FieldErrors,
) -> Option<Quantity> {
    match Quantity::parse(at.text()) {
        Ok(quantity) if quantity.is_negative() => {
            errors.push(at.invalid("must be greater than or equal to 0"));
            None
        }
        Ok(quantity) => Some(quantity),
        Err(error) => {
            errors.push(at.invalid(error.to_string()));
            None
        }
    }
}

/// Returns the names of the items in a list of the pod spec, such as `volumes`.
pub(super) fn names_of<'a>(spec: &JsonFieldPathAndValue<'a>, list: &str) -> BTreeSet<&'a str> {
    spec.field(list).items().map(|item| item.value.get("name").and_then(Value::as_str).unwrap_or("")).collect()
}

/// Validates the fields that interact with `hostPID` and `hostNetwork`.
fn validate_host_namespaces(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let shared = spec.field("shareProcessNamespace");
    if shared.bool() && spec.field("hostPID").bool() {
        errors.push(shared.invalid("ShareProcessNamespace and HostPID cannot both be enabled"));
    }
    if !spec.field("hostNetwork").bool() {
        return;
    }
    for port in spec.field("containers").items().flat_map(|container| container.field("ports").items()) {
        let host = port.field("hostPort");
        if !host.is_empty() && host.value != port.field("containerPort").value {
            errors.push(host.invalid("must match `containerPort` when `hostNetwork` is true"));
        }
    }
}

fn validate_containers(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let list = spec.field("containers");
    if list.is_empty() {
        errors.push(list.required(""));
    }
    let count = list.len() + spec.field("initContainers").len() + spec.field("ephemeralContainers").len();
    if count > MAX_CONTAINERS {
        let message = format!("must have at most {MAX_CONTAINERS} items, including init and ephemeral containers");
        errors.push(list.invalid_value(count, message));
    }
    let known = names_of(spec, "volumes");
    let mut seen = BTreeSet::new();
    let mut host_ports = BTreeSet::new();
    for container in list.items() {
        validate_unique_name(&container, &mut seen, errors);
        validate_container(&container, &known, errors);
        validate_unique_host_ports(&container.field("ports"), &mut host_ports, errors);
    }
}

/// Validates the fields that app, init and ephemeral containers have in common.
pub(super) fn validate_container(
    container: &JsonFieldPathAndValue<'_>,
    volumes: &BTreeSet<&str>,
    errors: &mut FieldErrors,
) {
    let image = container.field("image");
    if image.is_empty() {
        errors.push(image.required(""));
    } else if image.text().trim() != image.text() {
        errors.push(image.invalid("must not have leading or trailing whitespace"));
    }
    container.field("imagePullPolicy").one_of(&["Always", "IfNotPresent", "Never"], true, errors);
    container.field("terminationMessagePolicy").one_of(&["FallbackToLogsOnError", "File"], true, errors);
    validate_ports(&container.field("ports"), errors);
    validate_env(container, errors);
    mounts::validate(container, volumes, errors);
    validate_resources(&container.field("resources"), errors);
    security::validate_container_context(&container.field("securityContext"), errors);
}

fn validate_ports(ports: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.field("name");
        if !name.is_empty() {
            report_invalid(&name, names::port_name(name.text()), errors);
            if !seen.insert(name.text()) {
                errors.push(name.duplicate(name.text()));
            }
        }
        let number = port.field("containerPort");
        match number.int().unwrap_or(0) {
            0 => errors.push(number.required("")),
            n => report_invalid(&number, names::port(n), errors),
        }
        let host = port.field("hostPort");
        if let Some(n) = host.int().filter(|n| *n != 0) {
            report_invalid(&host, names::port(n), errors);
        }
        port.field("protocol").one_of(PROTOCOLS, true, errors);
    }
}

pub(super) fn validate_unique_host_ports(
    ports: &JsonFieldPathAndValue<'_>,
    seen: &mut BTreeSet<String>,
    errors: &mut FieldErrors,
) {
    for port in ports.items() {
        let host = port.field("hostPort");
        let Some(number) = host.int().filter(|n| *n != 0) else { continue };
        let key = format!("{}/{}/{number}", port.field("protocol").text(), port.field("hostIP").text());
        if !seen.insert(key.clone()) {
            errors.push(host.duplicate(key.as_str()));
        }
    }
}

fn validate_env(container: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for variable in container.field("env").items() {
        let name = variable.field("name");
        if name.is_empty() {
            errors.push(name.required(""));
        } else {
            report_invalid(&name, names::env_name(name.text()), errors);
        }
        let source = variable.field("valueFrom");
        if !source.is_set() {
            continue;
        }
        if !variable.field("value").is_empty() {
            errors.push(source.invalid_value("", "may not be specified when `value` is not empty"));
        }
        match source.len() {
            0 => errors.push(source.invalid_value(
                "",
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef` or `secretKeyRef`",
            )),
            1 => {}
            _ => errors.push(source.invalid_value("", "may not have more than one field specified at a time")),
        }
        validate_field_ref(&source.field("fieldRef"), ENV_FIELDS, errors);
        validate_resource_field_ref(&source.field("resourceFieldRef"), false, errors);
        for field in ["configMapKeyRef", "secretKeyRef"] {
            let reference = source.field(field);
            if reference.is_set() {
                validate_key_ref(&reference, errors);
            }
        }
    }
    for source in container.field("envFrom").items() {
        let given: Vec<JsonFieldPathAndValue<'_>> = ["configMapRef", "secretRef"]
            .into_iter()
            .map(|f| source.field(f))
            .filter(JsonFieldPathAndValue::is_set)
            .collect();
        match given.as_slice() {
            [] => errors.push(source.invalid_value("", "must specify one of: `configMapRef` or `secretRef`")),
            [one] => {
                if one.field("name").is_empty() {
                    errors.push(one.field("name").required(""));
                }
            }
            _ => errors.push(source.invalid_value("", "may not have more than one field specified at a time")),
        }
        let prefix = source.field("prefix");
        if !prefix.is_empty() {
            report_invalid(&prefix, names::env_name(prefix.text()), errors);
        }
    }
}

/// Validates a downward API `fieldRef`. It may name a path in `known`, or a single label or annotation.
pub(super) fn validate_field_ref(reference: &JsonFieldPathAndValue<'_>, known: &[&str], errors: &mut FieldErrors) {
    if !reference.is_set() {
        return;
    }
    let path = reference.field("fieldPath");
    let text = path.text();
    let keyed = |map: &str| {
        text.strip_prefix(map).and_then(|rest| rest.strip_prefix("['")).and_then(|rest| rest.strip_suffix("']"))
    };
    if text.is_empty() {
        errors.push(path.required(""));
    } else if let Some(key) = keyed("metadata.labels").or_else(|| keyed("metadata.annotations")) {
        report_invalid(&path, names::qualified_name(&key.to_ascii_lowercase()), errors);
    } else if DOWNWARD_API_FIELDS.contains(&text) {
        if !known.contains(&text) {
            errors.push(path.unsupported(known));
        }
    } else {
        errors.push(path.invalid(format!("error converting fieldPath: field label not supported: {text}")));
    }
}

const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const DIVISORS: &[&str] = &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Validates a downward API `resourceFieldRef`. In a volume (`in_volume`), it must name its container.
pub(super) fn validate_resource_field_ref(
    reference: &JsonFieldPathAndValue<'_>,
    in_volume: bool,
    errors: &mut FieldErrors,
) {
    if !reference.is_set() {
        return;
    }
    let (container, resource) = (reference.field("containerName"), reference.field("resource"));
    let huge = ["limits.hugepages-", "requests.hugepages-"].iter().any(|prefix| resource.text().starts_with(prefix));
    if in_volume && container.is_empty() {
        errors.push(container.required(""));
    } else if resource.is_empty() {
        errors.push(resource.required(""));
    } else if !huge && !RESOURCES.contains(&resource.text()) {
        errors.push(resource.unsupported(RESOURCES));
    }
    let divisor = reference.field("divisor");
    let (kind, valid) = match resource.text().split_once('.').map_or("", |(_, name)| name) {
        "cpu" => ("cpu", &["1m", "1"][..]),
        "ephemeral-storage" => ("local ephemeral storage", DIVISORS),
        _ if huge => ("hugepages", DIVISORS),
        _ => ("memory", DIVISORS),
    };
    if !matches!(divisor.text(), "" | "0") && !valid.contains(&divisor.text()) {
        let list = valid.join(if kind == "cpu" { " and " } else { ", " });
        let message = format!("only divisor's values {list} are supported with the {kind} resource");
        errors.push(divisor.invalid_value(resource.text(), message));
    }
}

fn validate_key_ref(reference: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let (name, key) = (reference.field("name"), reference.field("key"));
    if name.is_empty() {
        errors.push(name.required(""));
    }
    if key.is_empty() {
        errors.push(key.required(""));
    } else {
        report_invalid(&key, names::config_key(key.text()), errors);
    }
}

fn validate_resources(resources: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let limits = resources.field("limits");
    for (name, limit) in limits.entries() {
        validate_resource_name(&limits, name, errors);
        if validate_non_negative_quantity(&limit, errors)
            .is_some_and(|amount| names::is_extended_resource(name) && !amount.is_whole())
        {
            errors.push(limit.invalid("must be an integer"));
        }
    }
    let requests = resources.field("requests");
    for (name, request) in requests.entries() {
        validate_resource_name(&requests, name, errors);
        let amount = validate_non_negative_quantity(&request, errors);
        let limit = limits.value.get(name).and_then(Value::as_str).unwrap_or("");
        let at = JsonFieldPathAndValue::new(requests.path.clone(), request.value);
        match (amount, Quantity::parse(limit), names::is_extended_resource(name)) {
            (Some(_), Err(_), true) => {
                errors.push(limits.required("Limit must be set for non overcommitable resources"))
            }
            (Some(amount), Ok(most), true) if amount != most => {
                errors.push(at.invalid(format!("must be equal to {name} limit of {limit}")));
            }
            (Some(amount), Ok(most), _) if amount > most => {
                errors.push(at.invalid(format!("must be less than or equal to {name} limit of {limit}")));
            }
            _ => {}
        }
    }
}

fn validate_resource_name(at: &JsonFieldPathAndValue<'_>, name: &str, errors: &mut FieldErrors) {
    let key = at.key(name);
    for message in names::qualified_name(name) {
        errors.push(key.invalid_value(name, message));
    }
    let standard = ["cpu", "memory", "ephemeral-storage"].contains(&name) || name.starts_with("hugepages-");
    if !name.contains('/') && !standard {
        errors.push(key.invalid_value(name, "must be a standard resource for containers"));
    }
}
