//! Validation of the spec of a Pod or pod template, with Kubernetes' field paths and messages. Upstream:
//! `ValidatePodSpec`.

mod dns;
mod env;
pub(super) mod ephemeral;
pub(super) mod lifecycle;
mod mounts;
pub(super) mod os;
pub(super) mod resources;
pub(super) mod security;
pub(super) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{scheduling, unsupported};
use crate::{FieldError, FieldErrorType, FieldErrors, FieldRef, meta, names};

/// Maximum number of app, init and ephemeral containers in one pod. Some of the kubelet's work is quadratic in this
/// number.
const MAX_CONTAINERS: usize = 512;
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
/// The lists of containers in a pod spec, in the order in which Kubernetes visits them.
pub(super) const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// The parts of a pod spec that its containers refer to.
struct PodSpecScope<'a> {
    spec: FieldRef<'a>,
    /// The valid volumes by name.
    volumes: BTreeMap<&'a str, &'a Value>,
    /// The names in `resourceClaims`.
    claims: BTreeSet<&'a str>,
}

impl<'a> PodSpecScope<'a> {
    /// Validates the volumes and resource claims of a spec, and collects their names.
    fn validate(spec: &FieldRef<'a>, pod_name: Option<&str>, errors: &mut FieldErrors) -> Self {
        let volumes = volumes::validate(&spec.field("volumes"), pod_name, errors);
        let claims = resources::validate_pod_claims(&spec.field("resourceClaims"), errors);
        Self { spec: spec.clone(), volumes, claims }
    }
}

/// Validates the spec of the Pod `pod_name`, or of a pod template for `None`. If the spec is valid, it also rejects the
/// fields that the kubelet does not support.
pub(crate) fn validate(spec: &FieldRef<'_>, pod_name: Option<&str>, errors: &mut FieldErrors) {
    spec.validate_with(errors, &|spec, errors| validate_fields(spec, pod_name, errors));
}

fn validate_fields(spec: &FieldRef<'_>, pod_name: Option<&str>, errors: &mut FieldErrors) {
    let known_errors = errors.len();
    let scope = PodSpecScope::validate(spec, pod_name, errors);
    validate_containers(&scope, errors);
    lifecycle::validate(&scope, errors);
    ephemeral::validate(&scope, errors);
    resources::validate_pod_level(&scope, errors);
    validate_host_namespaces(spec, errors);
    spec.field("restartPolicy").one_of(&["Always", "OnFailure", "Never"], true, errors);
    spec.field("dnsPolicy").one_of(&["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"], true, errors);
    names::check_labels(&spec.field("nodeSelector"), errors);
    security::validate_pod_context(spec, errors);
    scheduling::validate(spec, errors);
    dns::validate(spec, errors);
    for field in ["serviceAccountName", "nodeName", "priorityClassName"] {
        validate_optional(&spec.field(field), names::subdomain, errors);
    }
    validate_optional(&spec.field("hostname"), names::label, errors);
    validate_tolerations(&spec.field("tolerations"), errors);
    let class = spec.field("runtimeClassName");
    let preemption = spec.field("preemptionPolicy");
    if class.is_set() {
        class.check(names::subdomain, errors);
    }
    if preemption.is_set() {
        preemption.one_of(&["PreemptLowerPriority", "Never"], true, errors);
    }
    resources::validate_overhead(&spec.field("overhead"), errors);
    os::validate(spec, errors);
    if pod_name.is_some() {
        validate_for_pod(spec, errors);
    }
    if errors.len() == known_errors {
        unsupported::validate(spec, errors);
    }
}

/// Validates the rules from which pod templates are exempt.
fn validate_for_pod(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    if spec.field("serviceAccountName").is_empty() {
        let sources = spec.field("volumes").items().flat_map(|volume| volume.fields(&["projected", "sources"]).items());
        let tokens = sources.map(|source| source.field("serviceAccountToken")).filter(FieldRef::is_set);
        errors.extend(tokens.map(|token| token.forbidden("must not be specified when serviceAccountName is not set")));
    }
    for image in containers(spec).map(|container| container.field("image")) {
        if image.text().trim() != image.text() {
            errors.push(image.invalid("must not have leading or trailing whitespace"));
        }
    }
}

/// Iterates over the init, app and ephemeral containers of a pod spec.
pub(super) fn containers<'a>(spec: &FieldRef<'a>) -> impl Iterator<Item = FieldRef<'a>> + use<'a> {
    CONTAINER_LISTS.map(|list| spec.field(list)).into_iter().flat_map(|list| list.items())
}

/// Returns the names of the items in a list of the pod spec, such as `containers`.
pub(super) fn names_of<'a>(spec: &FieldRef<'a>, list: &str) -> BTreeSet<&'a str> {
    meta::list(spec.value, &[list]).iter().map(|item| meta::text(item, &["name"])).collect()
}

fn require(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if at.is_empty() {
        errors.push(at.required(""));
    }
}

fn validate_required(at: &FieldRef<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    require(at, errors);
    validate_optional(at, rule, errors);
}

fn validate_optional(at: &FieldRef<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    if !at.is_empty() {
        at.check(rule, errors);
    }
}

/// Validates an enumeration that is a pointer in Go: it may be absent, but not empty.
pub(crate) fn validate_optional_enum(at: &FieldRef<'_>, supported: &[&str], errors: &mut FieldErrors) {
    if at.is_set() {
        at.supported(supported, errors);
    }
}

fn not_found(name: &FieldRef<'_>) -> FieldError {
    name.error(FieldErrorType::NotFound, "").with_value(name.text().into())
}

/// Validates a list of tolerations. Upstream: `ValidateTolerations`.
pub(crate) fn validate_tolerations(list: &FieldRef<'_>, errors: &mut FieldErrors) {
    for toleration in list.items() {
        let [key, operator, value, effect] = ["key", "operator", "value", "effect"].map(|name| toleration.field(name));
        validate_optional(&key, names::qualified_name, errors);
        if key.is_empty() && operator.text() != "Exists" {
            let why = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(operator.invalid_value(operator.text(), why));
        }
        if toleration.field("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
            let why = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(effect.invalid_value(effect.text(), why));
        }
        match operator.text() {
            "" | "Equal" => {
                let messages = names::label_value(value.text());
                errors.extend((!messages.is_empty()).then(|| operator.invalid_value(value.text(), messages.join(";"))));
            }
            "Exists" if !value.is_empty() => {
                errors.push(operator.invalid_value(value.text(), "value must be empty when `operator` is 'Exists'"));
            }
            "Exists" => {}
            _ => errors.push(operator.unsupported(&["Equal", "Exists"])),
        }
        effect.one_of(&["NoSchedule", "PreferNoSchedule", "NoExecute"], false, errors);
    }
}

/// Validates the fields that interact with the namespaces of the host.
fn validate_host_namespaces(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    if spec.field("shareProcessNamespace").bool() && spec.field("hostPID").bool() {
        let at = spec.fields(&["securityContext", "shareProcessNamespace"]);
        errors.push(at.invalid_value(true, "ShareProcessNamespace and HostPID cannot both be enabled"));
    }
    if !uses_host_users(spec) {
        for (field, reported) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
            errors
                .extend(spec.field(field).bool().then(|| spec.field(reported).forbidden("when `hostUsers` is false")));
        }
        let devices = containers(spec).map(|container| container.field("volumeDevices"));
        errors.extend(devices.filter(|at| !at.is_empty()).map(|at| at.forbidden("when `hostUsers` is false")));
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

fn uses_host_users(spec: &FieldRef<'_>) -> bool {
    spec.value.get("hostUsers").and_then(Value::as_bool).unwrap_or(true)
}

fn validate_containers(scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    let list = scope.spec.field("containers");
    require(&list, errors);
    let count: usize = CONTAINER_LISTS.iter().map(|list| meta::list(scope.spec.value, &[*list]).len()).sum();
    if count > MAX_CONTAINERS {
        let message = format!("must have at most {MAX_CONTAINERS} items, including init and ephemeral containers");
        errors.push(list.invalid_value(count, message));
    }
    let mut seen = BTreeSet::new();
    let mut host_ports = BTreeSet::new();
    for container in list.items() {
        validate_container(&container, scope, &mut seen, errors);
        validate_unique_host_ports(&container.field("ports"), &mut host_ports, errors);
    }
}

/// Validates the fields that app, init and ephemeral containers have in common, and adds the name to `used_names`.
fn validate_container<'a>(
    container: &FieldRef<'a>,
    scope: &PodSpecScope<'_>,
    used_names: &mut BTreeSet<&'a str>,
    errors: &mut FieldErrors,
) {
    let name = container.field("name");
    validate_required(&name, names::label, errors);
    require(&container.field("image"), errors);
    container.field("terminationMessagePolicy").one_of(&["File", "FallbackToLogsOnError"], true, errors);
    validate_ports(&container.field("ports"), errors);
    env::validate(container, scope, errors);
    mounts::validate(container, &scope.volumes, errors);
    container.field("imagePullPolicy").one_of(&["Always", "IfNotPresent", "Never"], true, errors);
    resources::validate_container(container, scope, errors);
    security::validate_container_context(&container.field("securityContext"), uses_host_users(&scope.spec), errors);
    if !used_names.insert(name.text()) {
        errors.push(name.duplicate(name.text()));
    }
}

fn validate_ports(ports: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let [name, number, host] = ["name", "containerPort", "hostPort"].map(|field| port.field(field));
        validate_optional(&name, names::port_name, errors);
        if !name.is_empty() && names::port_name(name.text()).is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        require(&number, errors);
        for at in [number, host].iter().filter(|at| !at.is_empty()) {
            errors.extend(names::port(at.int().unwrap_or(0)).into_iter().map(|message| at.invalid(message)));
        }
        port.field("protocol").one_of(PROTOCOLS, true, errors);
    }
}

fn validate_unique_host_ports(ports: &FieldRef<'_>, seen: &mut BTreeSet<String>, errors: &mut FieldErrors) {
    for port in ports.items() {
        let host = port.field("hostPort");
        let Some(number) = host.int().filter(|n| *n != 0) else { continue };
        let key = format!("{}/{}/{number}", port.field("protocol").text(), port.field("hostIP").text());
        if !seen.insert(key.clone()) {
            errors.push(host.duplicate(key.as_str()));
        }
    }
}
