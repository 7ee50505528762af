//! Warnings about pods and pod templates that are valid but probably not what their author meant. Upstream:
//! `GetWarningsForPod` and `GetWarningsForPodTemplate`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde_json::Value;

use super::profiles::{self, APP_ARMOR_FIELD, APP_ARMOR_PREFIX, SECCOMP_POD, SECCOMP_PREFIX};
use super::scheduling::{NODE_TERMS, POD_AFFINITY_FIELDS, PREFERRED, REQUIRED};
use super::spec::containers;
use crate::kinds::validation::address::ip_warning;
use crate::kinds::validation::resources::is_fractional;
use crate::{FieldRef, meta, names};

/// Maximum number of warnings about one pod spec.
const MAX_WARNINGS: usize = 100;
/// Maximum number of earlier ports or files with which each one is compared.
const MAX_COMPARISONS: usize = 64;
/// Deprecated node labels, each with the advice about it.
const DEPRECATED_LABELS: &[(&str, &str)] = &[
    ("beta.kubernetes.io/arch", r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#),
    ("beta.kubernetes.io/os", r#"deprecated since v1.14; use "kubernetes.io/os" instead"#),
    ("beta.kubernetes.io/instance-type", r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#),
    (
        "failure-domain.beta.kubernetes.io/region",
        r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#,
    ),
    ("failure-domain.beta.kubernetes.io/zone", r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#),
    ("node-role.kubernetes.io/master", r#"use "node-role.kubernetes.io/control-plane" instead"#),
];
const USE_SYSCTLS: &str = r#"non-functional in v1.11+; use the "sysctls" field instead"#;
const DEPRECATED_ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    ("security.alpha.kubernetes.io/sysctls", USE_SYSCTLS),
    ("security.alpha.kubernetes.io/unsafe-sysctls", USE_SYSCTLS),
];
const NULL_SELECTOR: &str = "a null labelSelector results in matching no pod";

/// The first [`MAX_WARNINGS`] warnings about a pod spec.
#[derive(Default)]
struct PodWarnings(Vec<String>);

impl PodWarnings {
    fn add(&mut self, subject: &str, message: impl Display) {
        if self.0.len() < MAX_WARNINGS {
            self.0.push(format!("{subject}: {message}"));
        }
    }
}

/// Returns the advice about a deprecated node label. Upstream: `GetNodeLabelDeprecatedMessage`.
pub(crate) fn deprecated_node_label(key: &str) -> Option<&'static str> {
    DEPRECATED_LABELS.iter().find(|(label, _)| *label == key).map(|(_, advice)| *advice)
}

/// Returns the warning about an object whose name is no DNS label. `usage` says where the name appears.
pub(crate) fn name_warning(object: &Value, usage: &str) -> Option<String> {
    let problems = names::label(meta::name(object)).join(" ");
    let advice = "which can result in surprising behavior; a DNS label is recommended";
    (!problems.is_empty()).then(|| format!("metadata.name: this is used in {usage}, {advice}: [{problems}]"))
}

/// Returns the warnings about a Pod, whose path is empty, or about a pod template.
pub(crate) fn warnings(pod: &FieldRef<'_>) -> Vec<String> {
    if find_warnings(&pod.without_paths()).is_empty() { Vec::new() } else { find_warnings(pod) }
}

fn find_warnings(pod: &FieldRef<'_>) -> Vec<String> {
    let spec = pod.field("spec");
    let mut found = PodWarnings::default();
    check_scheduling(&spec, &mut found);
    check_annotations(pod, &mut found);
    spec.field("volumes").items().for_each(|volume| check_volume(&volume, &mut found));
    for (list, field) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
        let mut seen = BTreeSet::new();
        for at in spec.field(list).items().map(|item| item.field(field)) {
            if !seen.insert(at.text()) {
                found.add(&at.path, format_args!("duplicate {field} {:?}", at.text()));
            }
            if at.is_empty() {
                found.add(&at.path, "invalid empty name \"\"");
            }
        }
    }
    check_byte_amounts(&spec.field("overhead"), &mut found);
    for container in containers(&spec) {
        for list in ["limits", "requests"] {
            check_byte_amounts(&container.fields(&["resources", list]), &mut found);
        }
        check_env(&container, &mut found);
    }
    check_ports(&spec, &mut found);
    let grace = spec.field("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds < 0) {
        found.add(&grace.path, "must be >= 0; negative values are invalid and will be treated as 1");
    }
    let aliases = spec.field("hostAliases").items().map(|alias| alias.field("ip"));
    let addresses = spec.fields(&["dnsConfig", "nameservers"]).items().chain(aliases);
    found.0.into_iter().chain(addresses.filter_map(|at| ip_warning(&at))).take(MAX_WARNINGS).collect()
}

fn check_scheduling(spec: &FieldRef<'_>, found: &mut PodWarnings) {
    for (key, at) in spec.field("nodeSelector").entries() {
        if let Some(advice) = deprecated_node_label(key) {
            found.add(&at.path, advice);
        }
    }
    let preferred = spec.fields(&["affinity", "nodeAffinity", PREFERRED]).items().map(|term| term.field("preference"));
    let terms = spec.fields(&NODE_TERMS).items().chain(preferred);
    for requirement in terms.flat_map(|term| term.field("matchExpressions").items()) {
        check_label_key(&requirement.field("key"), found);
        for value in requirement.field("values").items() {
            for problem in names::label_value(value.text()) {
                found.add(&value.path, format_args!("{} is invalid, {problem}", value.text()));
            }
        }
    }
    let constraints = spec.field("topologySpreadConstraints");
    constraints.items().for_each(|constraint| check_label_key(&constraint.field("topologyKey"), found));
    let terms = POD_AFFINITY_FIELDS.map(|kind| spec.fields(&["affinity", kind])).into_iter().flat_map(|affinity| {
        let preferred = affinity.field(PREFERRED).items().map(|term| term.field("podAffinityTerm"));
        affinity.field(REQUIRED).items().chain(preferred)
    });
    for selector in constraints.items().chain(terms).map(|term| term.field("labelSelector")) {
        if !selector.is_set() {
            found.add(&selector.path, NULL_SELECTOR);
        }
    }
}

fn check_label_key(key: &FieldRef<'_>, found: &mut PodWarnings) {
    if let Some(advice) = deprecated_node_label(key.text()) {
        found.add(&key.path, format_args!("{} is {advice}", key.text()));
    }
}

fn check_annotations(pod: &FieldRef<'_>, found: &mut PodWarnings) {
    let annotations = pod.fields(&["metadata", "annotations"]);
    let spec = pod.field("spec");
    if annotations.is_empty() {
        return;
    }
    for (at, advice) in DEPRECATED_ANNOTATIONS.iter().map(|(key, advice)| (annotations.key(key), advice)) {
        if at.is_set() {
            found.add(&at.path, advice);
        }
    }
    let of_containers = containers(&spec).map(|one| (format!("{SECCOMP_PREFIX}{}", one.field("name").text()), one));
    for (key, owner) in std::iter::once((SECCOMP_POD.to_owned(), spec.clone())).chain(of_containers) {
        let at = annotations.key(&key);
        if at.is_set() && !owner.fields(&["securityContext", "seccompProfile"]).is_set() {
            found.add(&at.path, r#"non-functional in v1.27+; use the "seccompProfile" field instead"#);
        }
    }
    for container in containers(&spec) {
        let at = annotations.key(&format!("{APP_ARMOR_PREFIX}{}", container.field("name").text()));
        // In a Pod, the container's field may have been copied from the annotation.
        let own = meta::at(container.value, &APP_ARMOR_FIELD).filter(|_| !pod.path.is_empty());
        let profile = own.or_else(|| meta::at(spec.value, &APP_ARMOR_FIELD));
        if at.is_set() && (profile.is_none() || profile != profiles::app_armor_profile(at.text()).as_ref()) {
            found.add(&at.path, r#"deprecated since v1.30; use the "appArmorProfile" field instead"#);
        }
    }
}

fn check_volume(volume: &FieldRef<'_>, found: &mut PodWarnings) {
    let name = volume.field("name").text();
    for list in ["requests", "limits"] {
        check_byte_amounts(&volume.fields(&["ephemeral", "volumeClaimTemplate", "spec", "resources", list]), found);
    }
    // Each file has a path and, in a projected volume, the description of its source.
    let mut files = Vec::new();
    let mut kind = "Projected".to_owned();
    for source in ["configMap", "secret", "downwardAPI"] {
        if let Some(value) = volume.value.get(source) {
            kind = describe_source(source, value);
            files.extend(file_paths(value).map(|path| (path, String::new())));
        }
    }
    for entry in volume.fields(&["projected", "sources"]).items() {
        if entry.is_empty() && found.0.len() < MAX_WARNINGS {
            found.0.push(format!("volume {name:?} (Projected) has no sources provided"));
        }
        for (source, at) in entry.entries() {
            let paths = file_paths(at.value).take(MAX_COMPARISONS);
            files.extend(paths.map(|path| (path, format!(" ({})", describe_source(source, at.value)))));
        }
    }
    let contains = |outer: &str, inner: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let subject = format!("volume {name:?} ({kind})");
    for (index, (path, source)) in files.iter().enumerate() {
        for (other, other_source) in files.iter().take(index.min(MAX_COMPARISONS)) {
            if contains(path, other) || contains(other, path) {
                found.add(&subject, format_args!("overlapping paths: {path:?}{source} with {other:?}{other_source}"));
            }
        }
    }
}

fn file_paths(source: &Value) -> impl Iterator<Item = &str> {
    let files = meta::list(source, &["items"]).iter().chain([source]);
    files.map(|file| meta::text(file, &["path"]).trim_end_matches('/')).filter(|path| !path.is_empty())
}

fn describe_source(kind: &str, source: &Value) -> String {
    let name = source.get("name").or(source.get("secretName")).and_then(Value::as_str).unwrap_or("");
    match kind {
        "configMap" => format!("ConfigMap {name:?}"),
        "secret" => format!("Secret {name:?}"),
        "downwardAPI" => "DownwardAPI".to_owned(),
        _ => "ServiceAccountToken".to_owned(),
    }
}

fn check_byte_amounts(resources: &FieldRef<'_>, found: &mut PodWarnings) {
    for (name, at) in resources.entries() {
        if matches!(name, "memory" | "ephemeral-storage" | "storage") && is_fractional(&at) {
            found.add(&at.path, format_args!("fractional byte value {:?} is invalid, must be an integer", at.text()));
        }
    }
}

fn check_env(container: &FieldRef<'_>, found: &mut PodWarnings) {
    let mut seen = BTreeSet::new();
    for variable in container.field("env").items() {
        let [name, value] = ["name", "value"].map(|field| meta::text(variable.value, &[field]));
        if seen.insert(name) {
            continue;
        }
        // A definition that extends the previous one is intended.
        let reference = format!("$({name})");
        if value == reference || !value.contains(&reference) {
            let message = format!("hides previous definition of {name:?}, which may be dropped when using apply");
            found.add(&variable.path, message);
        }
    }
}

fn check_ports(spec: &FieldRef<'_>, found: &mut PodWarnings) {
    let mut by_number = BTreeMap::<(i64, &str), Vec<FieldRef<'_>>>::new();
    let mut by_name = BTreeMap::<&str, String>::new();
    for port in containers(spec).flat_map(|container| container.field("ports").items()) {
        let [name, protocol, ip] = ["name", "protocol", "hostIP"].map(|field| meta::text(port.value, &[field]));
        let [number, host] = ["containerPort", "hostPort"].map(|field| meta::int(port.value, &[field]).unwrap_or(0));
        if !ip.is_empty() && host == 0 {
            let shown = format!("{{Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{ip}}}");
            found.add(&port.path, format_args!("hostIP set without hostPort: {shown}"));
        }
        let earlier = by_number.entry((number, protocol)).or_default();
        for other in earlier.iter().take(MAX_COMPARISONS) {
            let other_ip = meta::text(other.value, &["hostIP"]);
            let other_host = meta::int(other.value, &["hostPort"]);
            let relation = match other_host.unwrap_or(0) {
                same if same == host && ip == other_ip => "duplicate",
                other_host if host == 0 || other_host == 0 => "overlapping",
                same if same == host && ip.is_empty() != other_ip.is_empty() => "dangerously ambiguous",
                _ => continue,
            };
            found.add(&port.path, format_args!("{relation} port definition with {}", other.path));
        }
        if let Some(first) = by_name.get(name) {
            let effect = "services and probes that select ports by name will use";
            found.add(&port.path, format_args!("duplicate port name {name:?} with {first}, {effect} {first}"));
        } else if !name.is_empty() {
            by_name.insert(name, port.path.clone());
        }
        earlier.push(port);
    }
}
