//! Applies pod and container security contexts to a container configuration. Does no IO.
//!
//! Container settings override pod settings. If neither sets a profile, the runtime's default seccomp and AppArmor
//! profiles apply, as with the kubelet's `seccompDefault`. Volume ownership is handled by the volume modules.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;

use crate::runtime::{ContainerConfig, SecurityProfile};
use crate::spec::podspec;

/// Reason and message for rejecting a pod whose security settings this node cannot provide.
pub type SecurityRejection = (&'static str, String);

/// Namespaced sysctls that cannot affect other pods or the host.
const SAFE_SYSCTLS: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The reason why a container cannot be created with its security context.
#[derive(Debug, thiserror::Error)]
pub enum SecurityContextError {
    /// The `Localhost` AppArmor profile would lift the confinement.
    #[error("appArmorProfile.localhostProfile must not be \"unconfined\": use type Unconfined")]
    UnconfinedLocalhostProfile,
    /// The container has `runAsNonRoot`, and may run as root. `pod` is `name_namespace(uid)`.
    #[error("{violation} (pod: \"{pod}\", container: {container})")]
    RunAsNonRoot { violation: NonRootViolation, pod: String, container: String },
}

/// The way in which a container violates `runAsNonRoot`.
#[derive(Debug, thiserror::Error)]
pub enum NonRootViolation {
    /// `runAsUser` is 0.
    #[error("container's runAsUser breaks non-root policy")]
    RootUser,
    /// The image runs as root.
    #[error("container has runAsNonRoot and image will run as root")]
    RootImage,
    /// The image's user is not a valid UID.
    #[error("container has runAsNonRoot and image's user ({0}) is not in 1..={max}", max = i32::MAX)]
    UserOutOfRange(String),
    /// The image's user is a name.
    #[error("container has runAsNonRoot and image has non-numeric user ({0}), cannot verify user is non-root")]
    NonNumericUser(String),
}

fn pod_security_context(pod: &core::Pod) -> core::PodSecurityContext {
    pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default()
}

fn container_security_context(container: &core::Container) -> core::SecurityContext {
    container.security_context.clone().unwrap_or_default()
}

/// Returns the pod's sysctls by name, with slashes in names replaced by dots.
pub fn sysctls(pod: &core::Pod) -> BTreeMap<String, String> {
    let all = pod_security_context(pod).sysctls.unwrap_or_default();
    all.into_iter().map(|sysctl| (sysctl.name.replace('/', "."), sysctl.value)).collect()
}

/// Checks the pod's sysctls and AppArmor profiles, which a retry could not make acceptable.
///
/// # Errors
/// Returns the reason and message for rejecting the pod.
pub fn admit(pod: &core::Pod, has_apparmor: bool) -> Result<(), SecurityRejection> {
    if let Some(name) = sysctls(pod).keys().find(|name| !SAFE_SYSCTLS.contains(&name.as_str())) {
        return Err(("SysctlForbidden", format!("forbidden sysctl: {name:?} not allowlisted")));
    }
    let default = pod_security_context(pod).app_armor_profile;
    let confined = containers(pod).any(|container| {
        let profile = container_security_context(container).app_armor_profile.or_else(|| default.clone());
        profile.is_some_and(|profile| profile.type_ != "Unconfined")
    });
    if confined && !has_apparmor {
        return Err(("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned()));
    }
    Ok(())
}

/// Returns the pod's `fsGroup`, the group that owns its volumes.
pub fn fs_group(pod: &core::Pod) -> Option<u32> {
    pod_security_context(pod).fs_group.and_then(|group| u32::try_from(group).ok())
}

/// Returns the `runAsUser` that all containers of the pod share, if there is one.
pub fn common_run_as_user(pod: &core::Pod) -> Option<i64> {
    let default = pod_security_context(pod).run_as_user;
    let mut users = containers(pod).map(|container| container_security_context(container).run_as_user.or(default));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}

/// Returns the pod's init and main containers, without ephemeral ones.
pub fn containers(pod: &core::Pod) -> impl Iterator<Item = &core::Container> {
    pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

/// Returns the path of the container's `Localhost` seccomp profile, relative to the node's seccomp directory.
pub fn local_seccomp(pod: &core::Pod, container: &core::Container) -> Option<String> {
    let profile =
        container_security_context(container).seccomp_profile.or_else(|| pod_security_context(pod).seccomp_profile)?;
    profile.localhost_profile.filter(|_| profile.type_ == "Localhost")
}

/// Returns whether the user's primary group must be read from the image, because `supplementalGroupsPolicy` is `Strict`
/// and no `runAsGroup` is set.
pub fn needs_primary_group(pod: &core::Pod, container: &core::Container) -> bool {
    let pod_context = pod_security_context(pod);
    let specified = container_security_context(container).run_as_group.or(pod_context.run_as_group);
    pod_context.supplemental_groups_policy.as_deref() == Some("Strict") && specified.is_none()
}

/// Returns the primary group of a user, given by name or number, from an image's `/etc/passwd`. Defaults to 0.
pub fn primary_group(passwd: &str, user: &str) -> i64 {
    let user = if user.is_empty() { "0" } else { user };
    let found = passwd.lines().find_map(|line| {
        let mut words = line.split(':');
        let name = words.next()?;
        let _password = words.next()?;
        let id = words.next()?;
        let group = words.next()?;
        (name == user || id == user).then(|| group.parse().ok()).flatten()
    });
    found.unwrap_or(0)
}

/// Returns the user that the container runs as, without a group.
pub fn user(pod: &core::Pod, container: &core::Container, image_user: &str) -> String {
    let specified = container_security_context(container).run_as_user.or(pod_security_context(pod).run_as_user);
    specified.map_or_else(|| image_user.split(':').next().unwrap_or_default().to_owned(), |user| user.to_string())
}

/// Inputs for a container's security context that come from the image or the node.
#[derive(Clone, Copy, Debug, Default)]
pub struct SecurityContextInputs<'a> {
    /// The image's `USER` setting.
    pub image_user: &'a str,
    /// Contents of the container's `Localhost` seccomp profile, if it uses one.
    pub seccomp: Option<&'a str>,
    /// The user's primary group from the image, if `needs_primary_group` is true.
    pub primary_group: Option<i64>,
}

/// Sets the user, groups, capabilities and security profiles in a container configuration.
///
/// # Errors
/// Fails if the container violates `runAsNonRoot` or names an invalid AppArmor profile.
pub fn apply(
    pod: &core::Pod,
    desired: &core::Container,
    inputs: SecurityContextInputs<'_>,
    spec: &mut ContainerConfig,
) -> Result<(), SecurityContextError> {
    let pod_context = pod_security_context(pod);
    let own = container_security_context(desired);
    let verified_uid = verify_run_as_non_root(pod, desired, inputs.image_user)?;
    let specified = own.run_as_user.or(pod_context.run_as_user).is_some();
    let user = verified_uid.map_or_else(|| user(pod, desired, inputs.image_user), |uid| uid.to_string());
    // When a group is given, the runtime omits the supplemental groups that the image defines for the user.
    spec.user = match own.run_as_group.or(pod_context.run_as_group).or(inputs.primary_group) {
        Some(group) => Some(format!("{}:{group}", if user.is_empty() { "0" } else { &user })),
        // The runtime gets the number that was verified, so it cannot read the image's text in another way.
        None if verified_uid.is_some() => match inputs.image_user.split_once(':') {
            Some((_, group)) => Some(format!("{user}:{group}")),
            None => Some(user),
        },
        None => specified.then_some(user),
    };
    spec.groups = pod_context
        .supplemental_groups
        .iter()
        .flatten()
        .chain(&pod_context.fs_group)
        .map(ToString::to_string)
        .collect();
    spec.privileged = own.privileged.unwrap_or(false);
    spec.read_only_root = own.read_only_root_filesystem.unwrap_or(false);
    spec.no_new_privileges = own.allow_privilege_escalation == Some(false) && !spec.privileged;
    let capabilities = own.capabilities.unwrap_or_default();
    spec.cap_add = capabilities.add.unwrap_or_default();
    spec.cap_drop = capabilities.drop.unwrap_or_default();
    let profile = |kind: &str, own: Option<&str>| match kind {
        "Unconfined" => SecurityProfile::Unconfined,
        "Localhost" => SecurityProfile::Localhost(own.unwrap_or_default().to_owned()),
        _ => SecurityProfile::RuntimeDefault,
    };
    if let Some(desired) = own.seccomp_profile.or(pod_context.seccomp_profile) {
        spec.seccomp = profile(&desired.type_, inputs.seccomp);
    }
    if let Some(desired) = own.app_armor_profile.or(pod_context.app_armor_profile) {
        if desired.localhost_profile.as_deref().is_some_and(objects::names::is_unconfined_profile) {
            return Err(SecurityContextError::UnconfinedLocalhostProfile);
        }
        spec.apparmor = profile(&desired.type_, desired.localhost_profile.as_deref());
    }
    let selinux = own.se_linux_options.or(pod_context.se_linux_options).unwrap_or_default();
    let selinux = [("user", selinux.user), ("role", selinux.role), ("type", selinux.type_), ("level", selinux.level)];
    let option = |(name, value): (&str, Option<String>)| Some(format!("{name}:{}", value.filter(|v| !v.is_empty())?));
    spec.selinux = selinux.into_iter().filter_map(option).collect();
    Ok(())
}

/// Enforces `runAsNonRoot`. Returns the uid if it comes from the image's `USER`.
fn verify_run_as_non_root(
    pod: &core::Pod,
    desired: &core::Container,
    image_user: &str,
) -> Result<Option<i32>, SecurityContextError> {
    let pod_context = pod_security_context(pod);
    let own = container_security_context(desired);
    if own.run_as_non_root.or(pod_context.run_as_non_root) != Some(true) {
        return Ok(None);
    }
    let reject = |violation| {
        let name = podspec::name(pod);
        let namespace = podspec::namespace(pod);
        let uid = podspec::uid(pod);
        let pod = format!("{name}_{namespace}({uid})");
        let container = desired.name.clone();
        Err(SecurityContextError::RunAsNonRoot { violation, pod, container })
    };
    match own.run_as_user.or(pod_context.run_as_user) {
        Some(0) => return reject(NonRootViolation::RootUser),
        Some(_) => return Ok(None),
        None => {}
    }
    let user = image_user.split(':').next().unwrap_or_default();
    match if user.is_empty() { Ok(0) } else { user.parse::<i64>() }.map(i32::try_from) {
        Ok(Ok(0)) => reject(NonRootViolation::RootImage),
        Ok(Ok(uid @ 1..)) => Ok(Some(uid)),
        Ok(_) => reject(NonRootViolation::UserOutOfRange(user.to_owned())),
        Err(_) => reject(NonRootViolation::NonNumericUser(user.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(context: Value, own: Value) -> core::Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"securityContext": context, "containers": [{"name": "c", "securityContext": own}]},
        }))
        .expect("a pod")
    }

    fn applied(
        context: Value,
        own: Value,
        inputs: SecurityContextInputs<'_>,
    ) -> Result<ContainerConfig, SecurityContextError> {
        let pod = pod(context, own);
        let mut spec = ContainerConfig::default();
        apply(&pod, &pod.spec.as_ref().expect("a spec").containers[0], inputs, &mut spec).map(|()| spec)
    }

    #[test]
    fn container_user_follows_security_context_and_image() {
        for (context, own, image_user, expected) in [
            (json!({}), json!({}), "app", Ok(None)),
            (json!({"runAsUser": 1}), json!({}), "app", Ok(Some("1"))),
            (json!({"runAsUser": 1, "runAsGroup": 2}), json!({"runAsUser": 0}), "", Ok(Some("0:2"))),
            (json!({"runAsGroup": 2}), json!({}), "app:app", Ok(Some("app:2"))),
            (json!({"runAsGroup": 2}), json!({}), "", Ok(Some("0:2"))),
            (json!({"runAsNonRoot": true}), json!({}), "1000:1000", Ok(Some("1000:1000"))),
            (json!({"runAsNonRoot": true}), json!({}), "+010", Ok(Some("10"))),
            (json!({"runAsNonRoot": true}), json!({"runAsNonRoot": false}), "", Ok(None)),
            (json!({"runAsNonRoot": true}), json!({"runAsUser": 5}), "", Ok(Some("5"))),
            (
                json!({"runAsNonRoot": true}),
                json!({"runAsUser": 0}),
                "",
                Err("container's runAsUser breaks non-root policy (pod: \"p_n(u)\", container: c)"),
            ),
            (
                json!({"runAsNonRoot": true}),
                json!({}),
                "0:5",
                Err("container has runAsNonRoot and image will run as root (pod"),
            ),
            (
                json!({"runAsNonRoot": true}),
                json!({}),
                "app",
                Err("image has non-numeric user (app), cannot verify user is non-root (pod"),
            ),
        ] {
            let made = applied(
                context.clone(),
                own.clone(),
                SecurityContextInputs { image_user, ..SecurityContextInputs::default() },
            );
            match expected {
                Ok(user) => assert_eq!(made.expect("allowed").user.as_deref(), user, "{context} {own}"),
                Err(reason) => {
                    assert!(
                        made.as_ref().is_err_and(|reported| reported.to_string().contains(reason)),
                        "{reason}, not {made:?}"
                    )
                }
            }
        }
    }

    #[test]
    fn groups_of_the_image_count_unless_strict() {
        let strict = json!({"supplementalGroupsPolicy": "Strict", "supplementalGroups": [7], "fsGroup": 8});
        let desired = pod(strict.clone(), json!({}));
        assert!(needs_primary_group(&desired, &desired.spec.as_ref().expect("a spec").containers[0]));
        let passwd = "root:x:0:0:root:/root:/bin/sh\napp:x:10:20::/:/bin/false\nbroken\n";
        let found = ["", "app", "10", "99"].map(|user| primary_group(passwd, user));
        assert_eq!(found, [0, 20, 20, 0]);
        let spec = applied(
            strict,
            json!({}),
            SecurityContextInputs { image_user: "app", primary_group: Some(20), ..SecurityContextInputs::default() },
        );
        let spec = spec.expect("a spec");
        assert_eq!((spec.user.as_deref(), spec.groups), (Some("app:20"), vec!["7".to_owned(), "8".to_owned()]));
    }

    #[test]
    fn container_profiles_override_pod_profiles() {
        let local = |name: &str| json!({"type": "Localhost", "localhostProfile": name});
        let context = json!({"seccompProfile": {"type": "Unconfined"}, "appArmorProfile": local("a"), "seLinuxOptions": {"level": "s0:c1", "type": "t"}});
        let spec = applied(context.clone(), json!({}), SecurityContextInputs::default()).expect("a spec");
        assert_eq!(
            (spec.seccomp, spec.apparmor),
            (SecurityProfile::Unconfined, SecurityProfile::Localhost("a".to_owned()))
        );
        assert_eq!(spec.selinux, ["type:t", "level:s0:c1"]);
        let own = json!({"seccompProfile": local("x.json"), "appArmorProfile": {"type": "RuntimeDefault"}});
        let desired = pod(context.clone(), own.clone());
        let container = &desired.spec.as_ref().expect("a spec").containers[0];
        assert_eq!(local_seccomp(&desired, container).as_deref(), Some("x.json"));
        let spec =
            applied(context, own, SecurityContextInputs { seccomp: Some("{}"), ..SecurityContextInputs::default() })
                .expect("a spec");
        assert_eq!(
            (spec.seccomp, spec.apparmor),
            (SecurityProfile::Localhost("{}".to_owned()), SecurityProfile::RuntimeDefault)
        );
    }

    #[test]
    fn unsafe_sysctls_and_unavailable_apparmor_are_rejected() {
        let sysctl = |name: &str| json!({"sysctls": [{"name": name, "value": "1"}]});
        let armed = |kind: &str| json!({"appArmorProfile": {"type": kind}});
        for (context, has_apparmor, reason) in [
            (sysctl("kernel/shm_rmid_forced"), false, None),
            (sysctl("kernel.msgmax"), false, Some("SysctlForbidden")),
            (armed("Unconfined"), false, None),
            (armed("RuntimeDefault"), true, None),
            (armed("RuntimeDefault"), false, Some("AppArmor")),
        ] {
            let judged = admit(&pod(context.clone(), json!({})), has_apparmor);
            assert_eq!(judged.err().map(|(reason, _)| reason), reason, "{context}");
        }
    }

    #[test]
    fn no_spelling_of_root_passes_run_as_non_root() {
        let zeros = ["", ":5", "0", "00", "+0", "-0", "0:0", "00:7", "root", " 0", "0 ", "0\n", "0x0"];
        for image_user in zeros.into_iter().chain(["-1", "4294967296", "2147483648", "18446744073709551616"]) {
            let spec = applied(
                json!({"runAsNonRoot": true}),
                json!({}),
                SecurityContextInputs { image_user, ..SecurityContextInputs::default() },
            );
            assert!(spec.is_err(), "{image_user:?}");
        }
    }

    #[test]
    fn a_localhost_profile_cannot_turn_apparmor_off() {
        for (name, is_accepted) in [("unconfined", false), (":ns:unconfined", false), ("not-unconfined", true)] {
            let context = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": name}});
            assert_eq!(applied(context, json!({}), SecurityContextInputs::default()).is_ok(), is_accepted, "{name}");
        }
    }
}
