//! Validation of a container's environment and of the downward API's references.

use super::PodSpecScope;
use super::volumes::validate_no_backsteps;
use crate::quantity::{self, Quantity};
use crate::{FieldErrors, FieldRef, names};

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
/// Field paths besides [`ENV_FIELDS`] that the downward API knows, but does not offer as environment variables.
const OTHER_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "spec.restartPolicy", "spec.schedulerName", "status.phase"];
const ONE_FIELD: &str = "may not have more than one field specified at a time";
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const DIVISORS: &[&str] = &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Validates a container's `env` and `envFrom`. Upstream: `ValidateEnv` and `ValidateEnvFrom`.
pub(super) fn validate(container: &FieldRef<'_>, scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    for variable in container.field("env").items() {
        super::validate_required(&variable.field("name"), names::env_name, errors);
        let source = variable.field("valueFrom");
        if !source.is_set() {
            continue;
        }
        validate_field_ref(&source.field("fieldRef"), ENV_FIELDS, errors);
        validate_resource_field_ref(&source.field("resourceFieldRef"), false, errors);
        for reference in ["configMapKeyRef", "secretKeyRef"].map(|field| source.field(field)) {
            if reference.is_set() {
                reference.field("name").check(names::subdomain, errors);
                super::validate_required(&reference.field("key"), names::config_key, errors);
            }
        }
        validate_file_key_ref(&source.field("fileKeyRef"), scope, errors);
        let problem = match source.len() {
            0 => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
            }
            _ if !variable.field("value").is_empty() => "may not be specified when `value` is not empty",
            1 => continue,
            _ => ONE_FIELD,
        };
        errors.push(source.invalid_value("", problem));
    }
    let sources = container.field("envFrom");
    for source in sources.items() {
        super::validate_optional(&source.field("prefix"), names::env_name, errors);
        let mut count = 0;
        for reference in ["configMapRef", "secretRef"].map(|field| source.field(field)) {
            if reference.is_set() {
                count += 1;
                super::validate_required(&reference.field("name"), name_prefix, errors);
            }
        }
        match count {
            0 => errors.push(sources.invalid_value("", "must specify one of: `configMapRef` or `secretRef`")),
            1 => {}
            _ => errors.push(sources.invalid_value("", ONE_FIELD)),
        }
    }
}

/// Validates a DNS subdomain that may end with a dash.
fn name_prefix(text: &str) -> Vec<String> {
    match text.strip_suffix('-').filter(|stem| !stem.is_empty()) {
        Some(stem) => names::subdomain(&format!("{stem}a")),
        None => names::subdomain(text),
    }
}

fn validate_file_key_ref(reference: &FieldRef<'_>, scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    if !reference.is_set() {
        return;
    }
    let [key, volume, path] = ["key", "volumeName", "path"].map(|field| reference.field(field));
    super::validate_required(&key, names::env_name, errors);
    super::validate_required(&volume, names::label, errors);
    super::require(&path, errors);
    validate_no_backsteps(&path, errors);
    match scope.volumes.get(volume.text()) {
        None => errors.push(super::not_found(&volume)),
        Some(found) if found.get("emptyDir").is_none() => {
            errors.push(volume.invalid("referenced volume must be of type emptyDir"));
        }
        Some(_) => {}
    }
}

/// Validates a downward API `fieldRef`. It may name a path in `known`, or a single label or annotation.
pub(super) fn validate_field_ref(reference: &FieldRef<'_>, known: &[&str], errors: &mut FieldErrors) {
    if !reference.is_set() {
        return;
    }
    let path = reference.field("fieldPath");
    let version = reference.field("apiVersion").text();
    // `spec.host` is an old name of `spec.nodeName`.
    let text = if path.text() == "spec.host" { "spec.nodeName" } else { path.text() };
    let subscripted = text.strip_suffix("']").and_then(|rest| rest.split_once("['")).filter(|(map, _)| !map.is_empty());
    let problem = match subscripted {
        _ if text.is_empty() => return errors.push(path.required("")),
        _ if !matches!(version, "" | "v1") => format!("unsupported pod version: {version}"),
        Some((map @ ("metadata.annotations" | "metadata.labels"), key)) => {
            let key = if map == "metadata.labels" { key.to_owned() } else { key.to_lowercase() };
            let messages = names::qualified_name(&key).into_iter();
            return errors.extend(messages.map(|message| reference.invalid_value(key.as_str(), message)));
        }
        Some(_) => format!("field label does not support subscript: {text}"),
        None if known.contains(&text) => return,
        None if ENV_FIELDS.contains(&text) || OTHER_FIELDS.contains(&text) => {
            return errors.push(path.unsupported(known));
        }
        None => format!("field label not supported: {text}"),
    };
    errors.push(path.invalid(format!("error converting fieldPath: {problem}")));
}

/// Validates a downward API `resourceFieldRef`. In a volume (`in_volume`), it must name its container.
pub(super) fn validate_resource_field_ref(reference: &FieldRef<'_>, in_volume: bool, errors: &mut FieldErrors) {
    if !reference.is_set() {
        return;
    }
    let container = reference.field("containerName");
    let resource = reference.field("resource");
    let huge = ["limits.hugepages-", "requests.hugepages-"].iter().any(|prefix| resource.text().starts_with(prefix));
    if in_volume && container.is_empty() {
        errors.push(container.required(""));
    } else if resource.is_empty() {
        errors.push(resource.required(""));
    } else if !huge && !RESOURCES.contains(&resource.text()) {
        errors.push(resource.unsupported(RESOURCES));
    }
    let divisor = reference.field("divisor");
    let (kind, valid) = match resource.text() {
        "limits.cpu" | "requests.cpu" => ("cpu", &["1m", "1"][..]),
        "limits.memory" | "requests.memory" => ("memory", DIVISORS),
        "limits.ephemeral-storage" | "requests.ephemeral-storage" => ("local ephemeral storage", DIVISORS),
        _ if huge => ("hugepages", DIVISORS),
        _ => return,
    };
    let is_unset = divisor.is_empty() || Quantity::parse(divisor.text()).is_ok_and(|amount| amount.is_zero());
    if !is_unset && !valid.contains(&quantity::canonical(divisor.text()).as_str()) {
        let list = valid.join(if kind == "cpu" { " and " } else { ", " });
        let message = format!("only divisor's values {list} are supported with the {kind} resource");
        errors.push(divisor.invalid_value(resource.text(), message));
    }
}
