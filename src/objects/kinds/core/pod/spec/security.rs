//! Validation of the security contexts of a pod and its containers.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{validate_optional_enum, volumes};
use crate::{FieldErrors, FieldRef};

/// Maximum user ID and group ID.
const MAX_ID: i64 = i32::MAX as i64;
const MAX_SYSCTL_NAME_BYTES: usize = 253;
const SYSCTL_PATTERN: &str = "^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
/// Maximum length of an AppArmor `localhostProfile` in bytes: `PATH_MAX` without the terminating zero.
const MAX_PROFILE_BYTES: usize = 4095;
const PROFILES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];

/// Validates the pod-level `securityContext` of a pod spec.
pub(super) fn validate_pod_context(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let context = spec.field("securityContext");
    for field in ["fsGroup", "runAsUser", "runAsGroup"] {
        validate_id(&context.field(field), errors);
    }
    context.field("supplementalGroups").items().for_each(|group| validate_id(&group, errors));
    validate_optional_enum(&context.field("supplementalGroupsPolicy"), &["Merge", "Strict"], errors);
    validate_optional_enum(&context.field("fsGroupChangePolicy"), &["Always", "OnRootMismatch"], errors);
    // Kubernetes accepts `MountOption` only behind a feature gate.
    validate_optional_enum(&context.field("seLinuxChangePolicy"), &["Recursive"], errors);
    validate_profiles(&context, errors);
    validate_sysctls(spec, &context.field("sysctls"), errors);
}

/// Validates a container's `securityContext`.
pub(super) fn validate_container_context(context: &FieldRef<'_>, uses_host_users: bool, errors: &mut FieldErrors) {
    for field in ["runAsUser", "runAsGroup"] {
        validate_id(&context.field(field), errors);
    }
    validate_profiles(context, errors);
    let proc = context.field("procMount");
    validate_optional_enum(&proc, &["Default", "Unmasked"], errors);
    if proc.text() == "Unmasked" && uses_host_users {
        errors.push(proc.invalid("`hostUsers` must be false to use `Unmasked`"));
    }
    if context.field("allowPrivilegeEscalation").value != &Value::Bool(false) {
        return;
    }
    if context.field("privileged").bool() {
        errors.push(context.invalid("cannot set `allowPrivilegeEscalation` to false and `privileged` to true"));
    }
    if context.fields(&["capabilities", "add"]).items().any(|capability| capability.text() == "CAP_SYS_ADMIN") {
        errors.push(
            context.invalid("cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN"),
        );
    }
}

/// Validates a user ID or group ID.
pub(crate) fn validate_id(id: &FieldRef<'_>, errors: &mut FieldErrors) {
    if id.int().is_some_and(|id| !(0..=MAX_ID).contains(&id)) {
        errors.push(id.invalid(format!("must be between 0 and {MAX_ID}, inclusive")));
    }
}

/// Validates the seccomp and AppArmor profiles of a security context.
fn validate_profiles(context: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (field, kind) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        let profile = context.field(field);
        if !profile.is_set() {
            continue;
        }
        let which = profile.field("type");
        let local = profile.field("localhostProfile");
        match which.text() {
            "" => errors.push(which.required(format!("type is required when {field} is set"))),
            _ => which.supported(PROFILES, errors),
        }
        match (which.text(), kind) {
            ("Localhost", "seccomp") if local.is_set() => volumes::validate_descending_path(&local, errors),
            ("Localhost", _) if local.is_empty() => {
                errors.push(local.required(format!("must be set when {kind} type is Localhost")));
            }
            ("Localhost", _) if local.text().trim() != local.text() => {
                errors.push(local.invalid("must not be padded with whitespace"));
            }
            ("Localhost", _) if local.text().len() > MAX_PROFILE_BYTES => {
                errors.push(local.too_long(MAX_PROFILE_BYTES))
            }
            ("Localhost", _) => {}
            ("RuntimeDefault" | "Unconfined", _) | (_, "seccomp") if local.is_set() => {
                errors.push(local.invalid(format!("can only be set when {kind} type is Localhost")));
            }
            _ => {}
        }
    }
}

fn validate_sysctls(spec: &FieldRef<'_>, sysctls: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for sysctl in sysctls.items() {
        let name = sysctl.field("name");
        if name.is_empty() {
            errors.push(name.required(""));
        } else if !is_sysctl(name.text()) {
            errors.push(name.invalid(format!(
                "must have at most {MAX_SYSCTL_NAME_BYTES} characters and match regex {SYSCTL_PATTERN}"
            )));
        } else if !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        }
        let plain = name.text().replace('/', ".");
        if spec.field("hostNetwork").bool() && plain.starts_with("net.") {
            errors.push(name.invalid("may not be specified when 'hostNetwork' is true"));
        }
        let ipc = plain.starts_with("kernel.shm")
            || plain.starts_with("kernel.msg")
            || plain == "kernel.sem"
            || plain.starts_with("fs.mqueue.");
        if spec.field("hostIPC").bool() && ipc {
            errors.push(name.invalid("may not be specified when 'hostIPC' is true"));
        }
    }
}

fn is_sysctl(name: &str) -> bool {
    let end = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let inner = |byte: u8| end(Some(&byte)) || b"-_".contains(&byte);
    name.len() <= MAX_SYSCTL_NAME_BYTES
        && name
            .split(['.', '/'])
            .map(str::as_bytes)
            .all(|part| end(part.first()) && end(part.last()) && part.iter().copied().all(inner))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn security_contexts_are_validated() {
        let local = |of: &str| json!({"type": "Localhost", "localhostProfile": of});
        for (pod, container, expected) in [
            (
                json!({"runAsUser": 0, "fsGroup": 2000, "supplementalGroups": [1], "supplementalGroupsPolicy": "Strict"}),
                json!({}),
                "",
            ),
            (
                json!({"sysctls": [{"name": "kernel/shm_rmid_forced", "value": "1"}], "seccompProfile": local("a/b.json")}),
                json!({}),
                "",
            ),
            (
                json!({}),
                json!({"seccompProfile": {"type": "Unconfined"}, "appArmorProfile": local("my-profile"), "procMount": "Default"}),
                "",
            ),
            (
                json!({"fsGroup": -1}),
                json!({}),
                "securityContext.fsGroup: Invalid value: -1: must be between 0 and 2147483647, inclusive",
            ),
            (
                json!({"supplementalGroups": [1, -2]}),
                json!({}),
                "securityContext.supplementalGroups[1]: Invalid value: -2: must be",
            ),
            (
                json!({"fsGroupChangePolicy": "Never"}),
                json!({}),
                "securityContext.fsGroupChangePolicy: Unsupported value: \"Never\": supported values: \"Always\", \"OnRootMismatch\"",
            ),
            (
                json!({"sysctls": [{"name": "a"}, {"name": "a"}]}),
                json!({}),
                "securityContext.sysctls[1].name: Duplicate value: \"a\"",
            ),
            (
                json!({"sysctls": [{"name": "a..b"}]}),
                json!({}),
                "sysctls[0].name: Invalid value: \"a..b\": must have at most 253 characters and match regex ^(",
            ),
            (
                json!({"sysctls": [{"name": "net.ipv4.tcp_syncookies"}]}),
                json!({}),
                "may not be specified when 'hostNetwork' is true",
            ),
            (
                json!({"seccompProfile": {}}),
                json!({}),
                "seccompProfile.type: Required value: type is required when seccompProfile is set",
            ),
            (
                json!({"seccompProfile": local("../a")}),
                json!({}),
                "seccompProfile.localhostProfile: Invalid value: \"../a\": must not contain '..'",
            ),
            (json!({}), json!({"seccompProfile": local("/a")}), "must be a relative path"),
            (
                json!({}),
                json!({"seccompProfile": {"type": "Localhost"}}),
                "localhostProfile: Required value: must be set when seccomp type is Localhost",
            ),
            (
                json!({}),
                json!({"appArmorProfile": {"type": "Unconfined", "localhostProfile": "a"}}),
                "can only be set when AppArmor type is Localhost",
            ),
            (
                json!({}),
                json!({"appArmorProfile": {"type": "Any"}}),
                "appArmorProfile.type: Unsupported value: \"Any\": supported values: \"Localhost\"",
            ),
            (
                json!({}),
                json!({"procMount": "Unmasked"}),
                "procMount: Invalid value: \"Unmasked\": `hostUsers` must be false to use `Unmasked`",
            ),
            (
                json!({}),
                json!({"allowPrivilegeEscalation": false, "privileged": true}),
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true",
            ),
        ] {
            let spec = json!({"securityContext": pod, "hostNetwork": expected.contains("hostNetwork")});
            let mut errors = FieldErrors::default();
            validate_pod_context(&FieldRef::new("spec", &spec), &mut errors);
            validate_container_context(&FieldRef::new("container.securityContext", &container), true, &mut errors);
            let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
            let fits = if expected.is_empty() {
                messages.is_empty()
            } else {
                messages.len() == 1 && messages[0].contains(expected)
            };
            assert!(fits, "{expected:?}, not {messages:?}");
        }
    }
}
