//! Validation of `spec.os` and of the fields that belong to one operating system.
//!
//! No node runs Windows, but charts ship workloads for it, so these are validated and stored as in Kubernetes.

use serde_json::Value;

use super::containers;
use crate::{FieldErrors, FieldRef, meta, names};

const WINDOWS_OPTIONS: [&str; 2] = ["securityContext", "windowsOptions"];
/// The fields of a pod's or container's security context that a Windows pod cannot have.
const LINUX_SECURITY_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "fsGroup",
    "fsGroupChangePolicy",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
const MAX_CREDENTIAL_SPEC_KIB: usize = 64;
/// The domain in `runAsUserName` must be shorter than this.
const DOMAIN_LIMIT_BYTES: usize = 256;
const MAX_NETBIOS_CHARS: usize = 15;
const MAX_USER_BYTES: usize = 104;
const FORBIDDEN_IN_USER: &str = r#""/\:;|=,+*?<>@[]"#;

/// Returns whether a pod spec names Windows in `os.name`.
pub(crate) fn is_windows(spec: &Value) -> bool {
    meta::text(spec, &["os", "name"]) == "windows"
}

/// Validates `os` and all `windowsOptions` of a pod spec.
pub(super) fn validate(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let options = pod_and_containers(spec).map(|owner| owner.fields(&WINDOWS_OPTIONS));
    let options = Vec::from_iter(options.filter(FieldRef::is_set));
    options.iter().for_each(|options| validate_windows_options(options, errors));
    if !options.is_empty() {
        validate_host_process(spec, errors);
    }

    let os = spec.field("os");
    match os.field("name").text() {
        "" if os.is_set() => errors.push(os.field("name").required("")),
        "" => {}
        "windows" => forbid_linux_fields(spec, errors),
        "linux" => {
            errors.extend(options.iter().map(|at| at.forbidden("windows options cannot be set for a linux pod")))
        }
        other => errors.push(os.unsupported(&["linux", "windows"]).with_value(other.into())),
    }
}

fn pod_and_containers<'a>(spec: &FieldRef<'a>) -> impl Iterator<Item = FieldRef<'a>> + use<'a> {
    std::iter::once(spec.clone()).chain(containers(spec))
}

/// Upstream: `validateWindows`.
fn forbid_linux_fields(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut found = vec![spec.field("hostPID"), spec.field("hostIPC"), spec.fields(&["securityContext", "sysctls"])];
    found.retain(|at| !at.is_empty());
    // The other fields are pointers in Go, so their zero values count too.
    found.extend([spec.field("hostUsers"), spec.field("shareProcessNamespace")]);
    for owner in pod_and_containers(spec) {
        found.extend(LINUX_SECURITY_FIELDS.iter().map(|field| owner.fields(&["securityContext", field])));
    }
    found.retain(FieldRef::is_set);
    errors.extend(found.iter().map(|at| at.forbidden("cannot be set for a windows pod")));

    let resources = spec.field("resources");
    if resources.is_set() {
        errors.push(resources.forbidden("may not be set for a windows pod"));
    }
}

/// Upstream: `validateWindowsSecurityContextOptions`.
fn validate_windows_options(options: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = options.field("gmsaCredentialSpecName");
    if name.is_set() {
        name.check(names::subdomain, errors);
    }
    let content = options.field("gmsaCredentialSpec");
    if content.is_set() && content.is_empty() {
        errors.push(content.invalid("gmsaCredentialSpec cannot be an empty string"));
    } else if content.text().len() > MAX_CREDENTIAL_SPEC_KIB * 1024 {
        errors.push(content.invalid(format!("gmsaCredentialSpec size must be under {MAX_CREDENTIAL_SPEC_KIB} KiB")));
    }
    let user = options.field("runAsUserName");
    if user.is_set() {
        user.check(user_name_problems, errors);
    }
}

/// Returns what is wrong with a name of the form `USER` or `DOMAIN\USER`.
fn user_name_problems(name: &str) -> Vec<String> {
    if name.is_empty() {
        return vec!["runAsUserName cannot be an empty string".to_owned()];
    }
    if name.contains(|c: char| c.is_ascii_control()) {
        return vec!["runAsUserName cannot contain control characters".to_owned()];
    }
    let (domain, user) = name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));
    if user.contains('\\') {
        return vec!["runAsUserName cannot contain more than one backslash".to_owned()];
    }

    let mut problems = Vec::new();
    let mut report = |problem: &str| problems.push(format!("runAsUserName's {problem}"));
    if domain.is_some_and(|domain| domain.len() >= DOMAIN_LIMIT_BYTES) {
        report(&format!("Domain length must be under {DOMAIN_LIMIT_BYTES} characters"));
    }
    if domain.is_some_and(|domain| !is_domain(domain)) {
        report("Domain doesn't match the NetBios nor the DNS format");
    }
    if user.len() > MAX_USER_BYTES {
        report(&format!("User length must not be longer than {MAX_USER_BYTES} characters"));
    }
    if user.is_empty() {
        report("User cannot be empty");
    } else if user.trim_matches(['.', ' ']).is_empty() {
        report("User cannot contain only periods or spaces");
    } else if user.contains(|c| FORBIDDEN_IN_USER.contains(c)) {
        report(&format!("User cannot contain the following characters: {FORBIDDEN_IN_USER}"));
    }
    problems
}

fn is_domain(name: &str) -> bool {
    let is_netbios = (1..=MAX_NETBIOS_CHARS).contains(&name.chars().count())
        && !name.starts_with('.')
        && !name.contains(['/', ':', '*', '?', '"', '<', '>', '|']);
    is_netbios || name.to_ascii_lowercase().split('.').all(|label| names::label(label).is_empty())
}

/// Upstream: `validateWindowsHostProcessPod`.
fn validate_host_process(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let of_pod = spec.fields(&WINDOWS_OPTIONS).field("hostProcess");
    let mut effective = Vec::new();
    for own in containers(spec).map(|container| container.fields(&WINDOWS_OPTIONS).field("hostProcess")) {
        if own.is_set() && of_pod.is_set() && own.bool() != of_pod.bool() {
            let why = format!("pod hostProcess value must be identical if both are specified, was {}", of_pod.bool());
            errors.push(own.invalid(why));
        }
        effective.push(own.value.as_bool().unwrap_or(of_pod.bool()));
    }
    if !effective.contains(&true) {
        return;
    }

    if effective.contains(&false) {
        let why = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(spec.invalid_value("", why));
    }
    let host_network = spec.field("hostNetwork");
    if !host_network.bool() {
        let why = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(host_network.invalid_value(false, why));
    }
}
