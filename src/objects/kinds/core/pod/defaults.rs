//! Pod defaulting, as in Kubernetes. Zero values count as unset for fields that are not pointers upstream.

use serde_json::{Value, json};

use crate::{meta, quantity};

const DEFAULT_FILE_MODE: i64 = 0o644;
/// Default lifetime of a projected ServiceAccount token, in seconds.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// Sets a field if it is absent.
fn set_if_absent(object: &mut Value, field: &str, value: Value) {
    if meta::at(object, &[field]).is_none() {
        meta::set(object, &[field], value);
    }
}

/// Sets a field if it is absent or has a zero value.
fn set_if_empty(object: &mut Value, field: &str, value: Value) {
    if meta::at(object, &[field]).is_none_or(meta::is_empty) {
        meta::set(object, &[field], value);
    }
}

fn items<'a>(object: &'a mut Value, field: &str) -> &'a mut [Value] {
    match object.get_mut(field) {
        Some(Value::Array(list)) => list,
        _ => &mut [],
    }
}

/// Returns the items of the list at a JSON pointer, or an empty slice if there is none.
fn items_at<'a>(object: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    match object.pointer_mut(pointer) {
        Some(Value::Array(list)) => list,
        _ => &mut [],
    }
}

/// Applies the pod spec defaults, plus those that apply to Pods but not to pod templates.
pub(super) fn default_pod(pod: &mut Value) {
    let Some(spec) = pod.get_mut("spec") else { return };
    default_spec(spec);
    set_if_absent(spec, "enableServiceLinks", json!(true));
    let host_network = meta::flag(spec, &["hostNetwork"]);
    for list in ["initContainers", "containers"] {
        for container in items(spec, list) {
            requests_from_limits(container);
            if host_network {
                default_host_ports(container);
            }
        }
    }
}

/// Defaults each `hostPort` to its `containerPort`, for pods on the host network.
fn default_host_ports(container: &mut Value) {
    for port in items(container, "ports") {
        let number = port.get("containerPort").cloned().unwrap_or_default();
        set_if_empty(port, "hostPort", number);
    }
}

/// Defaults each missing resource request of a container to its limit.
fn requests_from_limits(container: &mut Value) {
    for (resource, limit) in meta::strings(container, &["resources", "limits"]) {
        let path = ["resources", "requests", resource.as_str()];
        if meta::at(container, &path).is_none() {
            meta::set(container, &path, limit.into());
        }
    }
}

/// Applies the defaults that the specs of Pods and pod templates share.
pub(crate) fn default_spec(spec: &mut Value) {
    set_if_empty(spec, "restartPolicy", json!("Always"));
    set_if_empty(spec, "dnsPolicy", json!("ClusterFirst"));
    set_if_empty(spec, "schedulerName", json!("default-scheduler"));
    set_if_absent(spec, "terminationGracePeriodSeconds", json!(30));
    set_if_absent(spec, "securityContext", json!({}));
    // `serviceAccount` is a deprecated alias of `serviceAccountName`.
    let (account, alias) = (meta::text(spec, &["serviceAccountName"]), meta::text(spec, &["serviceAccount"]));
    match (account.is_empty(), alias.is_empty()) {
        (true, false) => meta::set(spec, &["serviceAccountName"], alias.to_owned().into()),
        (false, _) => meta::set(spec, &["serviceAccount"], account.to_owned().into()),
        (true, true) => {}
    }
    for resource in meta::strings(spec, &["overhead"]).keys() {
        canonicalize_quantity(spec, &["overhead", resource]);
    }
    for volume in items(spec, "volumes") {
        default_volume(volume);
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in items(spec, list) {
            default_container(container);
        }
    }
}

fn default_volume(volume: &mut Value) {
    if volume.as_object().is_some_and(|map| map.keys().all(|key| key == "name")) {
        meta::set(volume, &["emptyDir"], json!({}));
    }
    for source in ["configMap", "secret", "downwardAPI", "projected"] {
        if let Some(source) = volume.get_mut(source) {
            set_if_absent(source, "defaultMode", json!(DEFAULT_FILE_MODE));
        }
    }
    for item in items_at(volume, "/downwardAPI/items") {
        default_field(item);
    }
    for source in items_at(volume, "/projected/sources") {
        if let Some(token) = source.get_mut("serviceAccountToken") {
            set_if_absent(token, "expirationSeconds", json!(DEFAULT_TOKEN_SECONDS));
        }
        for item in items_at(source, "/downwardAPI/items") {
            default_field(item);
        }
    }
    if let Some(source) = volume.get_mut("hostPath") {
        set_if_absent(source, "type", json!(""));
    }
    if let Some(source) = volume.get_mut("image") {
        let policy = pull_policy(meta::text(source, &["reference"]));
        set_if_empty(source, "pullPolicy", json!(policy));
    }
    canonicalize_quantity(volume, &["emptyDir", "sizeLimit"]);
}

fn default_field(item: &mut Value) {
    if let Some(reference) = item.get_mut("fieldRef") {
        set_if_empty(reference, "apiVersion", json!("v1"));
    }
    if let Some(reference) = item.get_mut("resourceFieldRef") {
        set_if_empty(reference, "divisor", json!("0"));
    }
}

fn canonicalize_quantity(object: &mut Value, path: &[&str]) {
    let text = meta::text(object, path);
    let better = quantity::canonical(text);
    if better != text {
        meta::set(object, path, better.into());
    }
}

fn default_container(container: &mut Value) {
    let policy = pull_policy(meta::text(container, &["image"]));
    set_if_empty(container, "imagePullPolicy", json!(policy));
    set_if_empty(container, "terminationMessagePath", json!("/dev/termination-log"));
    set_if_empty(container, "terminationMessagePolicy", json!("File"));
    set_if_absent(container, "resources", json!({}));
    for list in ["limits", "requests"] {
        for resource in meta::strings(container, &["resources", list]).keys() {
            canonicalize_quantity(container, &["resources", list, resource]);
        }
    }
    for port in items(container, "ports") {
        set_if_empty(port, "protocol", json!("TCP"));
    }
    for variable in items(container, "env") {
        if let Some(source) = variable.get_mut("valueFrom") {
            default_field(source);
        }
    }
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(probe) {
            default_probe(probe);
        }
    }
    for hook in ["postStart", "preStop"] {
        if let Some(hook) = container.pointer_mut(&format!("/lifecycle/{hook}")) {
            default_http_get(hook);
        }
    }
}

fn default_probe(probe: &mut Value) {
    set_if_empty(probe, "timeoutSeconds", json!(1));
    set_if_empty(probe, "periodSeconds", json!(10));
    set_if_empty(probe, "successThreshold", json!(1));
    set_if_empty(probe, "failureThreshold", json!(3));
    default_http_get(probe);
    if let Some(call) = probe.get_mut("grpc") {
        set_if_absent(call, "service", json!(""));
    }
}

/// Defaults the path and scheme of a probe's or hook's `httpGet` action.
fn default_http_get(handler: &mut Value) {
    if let Some(get) = handler.get_mut("httpGet") {
        set_if_empty(get, "path", json!("/"));
        set_if_empty(get, "scheme", json!("HTTP"));
    }
}

/// Returns the default pull policy: `Always` for the tag `latest` or for an image without tag or digest, otherwise
/// `IfNotPresent`.
fn pull_policy(image: &str) -> &'static str {
    let (name, digest) = image.split_once('@').map_or((image, false), |(name, _)| (name, true));
    let last = name.rsplit('/').next().unwrap_or(name);
    match last.split_once(':') {
        Some((_, "latest")) => "Always",
        Some(_) => "IfNotPresent",
        None if digest => "IfNotPresent",
        None => "Always",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policies() {
        for (image, expected) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1", "IfNotPresent"),
            ("host:5000/nginx", "Always"),
            ("host:5000/nginx:1", "IfNotPresent"),
            ("nginx@sha256:aa", "IfNotPresent"),
        ] {
            assert_eq!(pull_policy(image), expected, "{image}");
        }
    }
}
