//! Pod defaulting, as in Kubernetes. Zero values count as unset for fields that are not pointers upstream.

use serde_json::{Value, json};

use super::requests::container_amounts;
use crate::kinds::storage::persistentvolumeclaim;
use crate::{meta, names};

const DEFAULT_FILE_MODE: i64 = 0o644;
/// Default lifetime of a projected ServiceAccount token, in seconds.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;
const MAX_IMAGE_NAME_BYTES: usize = 255;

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

/// Applies the pod spec defaults, plus those that apply to Pods but not to pod templates.
pub(super) fn default_pod(pod: &mut Value) {
    if let Some(status) = meta::field_mut(pod, "status") {
        default_status(status);
    }
    set_if_absent(pod, "spec", json!({}));
    let Some(spec) = meta::field_mut(pod, "spec") else { return };
    default_spec(spec);
    if meta::int(spec, &["terminationGracePeriodSeconds"]).is_some_and(|seconds| seconds < 0) {
        meta::set(spec, &["terminationGracePeriodSeconds"], json!(1));
    }
    set_if_absent(spec, "enableServiceLinks", json!(true));
    let host_network = meta::flag(spec, &["hostNetwork"]);
    for list in ["initContainers", "containers"] {
        for container in meta::list_mut(spec, &[list]) {
            requests_from_limits(container);
            if host_network {
                default_host_ports(container);
            }
        }
    }
    default_pod_requests(spec);
}

/// Defaults the missing pod-level requests of a pod that has pod-level limits: to what its containers request, or else
/// to the limit. Upstream: `defaultPodRequests`.
fn default_pod_requests(spec: &mut Value) {
    if meta::strings(spec, &["resources", "limits"]).is_empty() {
        return;
    }
    let requested = container_amounts(spec, "requests");
    for resource in ["cpu", "memory"] {
        if let Some(amount) = requested.get(resource) {
            meta::set_if_absent(spec, &["resources", "requests", resource], amount.to_string().into());
        }
    }
    requests_from_limits(spec);
}

/// Keeps `podIP` and `podIPs` in step. If the addresses disagree, `podIP` wins.
fn default_status(status: &mut Value) {
    let first = meta::list(status, &["podIPs"]).first().map_or("", |entry| meta::text(entry, &["ip"])).to_owned();
    match meta::text(status, &["podIP"]).to_owned() {
        primary if primary == first => {}
        primary if primary.is_empty() => meta::set(status, &["podIP"], first.into()),
        primary => meta::set(status, &["podIPs"], json!([{"ip": primary}])),
    }
}

/// Defaults each `hostPort` to its `containerPort`, for pods on the host network.
fn default_host_ports(container: &mut Value) {
    for port in meta::list_mut(container, &["ports"]) {
        if let Some(number) = port.get("containerPort").filter(|number| !meta::is_empty(number)).cloned() {
            set_if_empty(port, "hostPort", number);
        }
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

/// Applies the defaults of a pod template.
pub(crate) fn default_template(template: &mut Value) {
    set_if_absent(template, "spec", json!({}));
    remove_empty_overhead(template);
    if let Some(spec) = meta::field_mut(template, "spec") {
        default_spec(spec);
    }
}

/// Removes `spec.overhead: {}`, which decoding keeps only because admission tells it from an absent one.
pub(super) fn remove_empty_overhead(pod: &mut Value) {
    if meta::at(pod, &["spec", "overhead"]).is_some_and(meta::is_empty) {
        meta::remove(pod, &["spec", "overhead"]);
    }
}

/// Applies the defaults that the specs of Pods and pod templates share.
fn default_spec(spec: &mut Value) {
    set_if_empty(spec, "restartPolicy", json!("Always"));
    set_if_empty(spec, "dnsPolicy", json!("ClusterFirst"));
    set_if_empty(spec, "schedulerName", json!("default-scheduler"));
    set_if_absent(spec, "terminationGracePeriodSeconds", json!(30));
    set_if_absent(spec, "securityContext", json!({}));
    // `serviceAccount` is a deprecated alias of `serviceAccountName`.
    let account = meta::text(spec, &["serviceAccountName"]);
    let alias = meta::text(spec, &["serviceAccount"]);
    match (account.is_empty(), alias.is_empty()) {
        (true, false) => meta::set(spec, &["serviceAccountName"], alias.to_owned().into()),
        (false, _) => meta::set(spec, &["serviceAccount"], account.to_owned().into()),
        (true, true) => {}
    }
    for volume in meta::list_mut(spec, &["volumes"]) {
        default_volume(volume);
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in meta::list_mut(spec, &[list]) {
            default_container(container);
        }
    }
}

fn default_volume(volume: &mut Value) {
    if volume.as_object().is_some_and(|map| map.keys().all(|key| key == "name")) {
        meta::set(volume, &["emptyDir"], json!({}));
    }
    for source in ["configMap", "secret", "downwardAPI", "projected"] {
        if let Some(source) = meta::field_mut(volume, source) {
            set_if_absent(source, "defaultMode", json!(DEFAULT_FILE_MODE));
        }
    }
    for item in meta::list_mut(volume, &["downwardAPI", "items"]) {
        default_field(item);
    }
    for source in meta::list_mut(volume, &["projected", "sources"]) {
        if let Some(token) = meta::field_mut(source, "serviceAccountToken") {
            set_if_absent(token, "expirationSeconds", json!(DEFAULT_TOKEN_SECONDS));
        }
        for item in meta::list_mut(source, &["downwardAPI", "items"]) {
            default_field(item);
        }
    }
    if let Some(source) = meta::field_mut(volume, "hostPath") {
        set_if_absent(source, "type", json!(""));
    }
    if let Some(source) = meta::field_mut(volume, "image") {
        let policy = pull_policy(meta::text(source, &["reference"]));
        set_if_empty(source, "pullPolicy", json!(policy));
    }
    if let Some(template) = meta::at_mut(volume, &["ephemeral", "volumeClaimTemplate"]) {
        set_if_absent(template, "spec", json!({}));
        if let Some(spec) = meta::field_mut(template, "spec") {
            persistentvolumeclaim::default_spec(spec);
        }
    }
}

fn default_field(item: &mut Value) {
    if let Some(reference) = meta::field_mut(item, "fieldRef") {
        set_if_empty(reference, "apiVersion", json!("v1"));
    }
    if let Some(reference) = meta::field_mut(item, "resourceFieldRef") {
        set_if_empty(reference, "divisor", json!("0"));
    }
}

fn default_container(container: &mut Value) {
    let policy = pull_policy(meta::text(container, &["image"]));
    set_if_empty(container, "imagePullPolicy", json!(policy));
    set_if_empty(container, "terminationMessagePath", json!("/dev/termination-log"));
    set_if_empty(container, "terminationMessagePolicy", json!("File"));
    set_if_absent(container, "resources", json!({}));
    for port in meta::list_mut(container, &["ports"]) {
        set_if_empty(port, "protocol", json!("TCP"));
    }
    for variable in meta::list_mut(container, &["env"]) {
        if let Some(source) = meta::field_mut(variable, "valueFrom") {
            default_field(source);
        }
    }
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = meta::field_mut(container, probe) {
            default_probe(probe);
        }
    }
    for hook in ["postStart", "preStop"] {
        if let Some(hook) = meta::at_mut(container, &["lifecycle", hook]) {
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
    if let Some(call) = meta::field_mut(probe, "grpc") {
        set_if_absent(call, "service", json!(""));
    }
}

/// Defaults the path and scheme of a probe's or hook's `httpGet` action.
fn default_http_get(handler: &mut Value) {
    if let Some(get) = meta::field_mut(handler, "httpGet") {
        set_if_empty(get, "path", json!("/"));
        set_if_empty(get, "scheme", json!("HTTP"));
    }
}

/// Returns the default pull policy: `Always` for a valid reference with the tag `latest` or without tag and digest,
/// otherwise `IfNotPresent`.
fn pull_policy(image: &str) -> &'static str {
    let (tagged, has_digest) = image.split_once('@').map_or((image, false), |(name, _)| (name, true));
    let (name, is_latest) = match tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
        Some((name, tag)) => (name, tag == "latest"),
        None => (tagged, !has_digest),
    };
    if is_latest && is_image_name(name) { "Always" } else { "IfNotPresent" }
}

/// Returns whether `name` is a repository, optionally with a registry, in the grammar of image references.
fn is_image_name(name: &str) -> bool {
    let is_registry = |registry: &str| {
        let port = registry.rsplit_once(':').filter(|(_, port)| port.parse::<u32>().is_ok());
        let host = port.map_or(registry, |(host, _)| host);
        host.starts_with('[') || names::subdomain(&host.to_lowercase()).is_empty()
    };
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|c| c == b'-');
    let is_component = |part: &str| {
        part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.split(is_alphanumeric).all(is_separator)
    };
    let path = name.split_once('/').filter(|(first, _)| is_registry(first)).map_or(name, |(_, path)| path);
    let is_image_id = name.len() == 64 && name.bytes().all(|c| c.is_ascii_hexdigit());
    name.len() <= MAX_IMAGE_NAME_BYTES && !is_image_id && path.split('/').all(is_component)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policies() {
        for (image, expected) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("", "IfNotPresent"),
            ("Nginx", "IfNotPresent"),
            ("../up", "IfNotPresent"),
            ("a__b/c-d.e", "Always"),
            ("nginx:1", "IfNotPresent"),
            ("host:5000/nginx", "Always"),
            ("host:5000/nginx:1", "IfNotPresent"),
            ("nginx@sha256:aa", "IfNotPresent"),
        ] {
            assert_eq!(pull_policy(image), expected, "{image}");
        }
    }
}
