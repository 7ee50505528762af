//! From the security contexts of a pod and a container to what the engine is asked. Pure.
//!
//! What a container says goes before what its pod says. Where neither says anything, the engine's own seccomp and AppArmor profiles
//! confine it, as a kubelet with `seccompDefault` does. Not here: who owns the files of volumes (`volumes`).

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;

use crate::podspec;
use crate::runtime::{Profile, Spec};

/// Reason and message of the end of a pod that its node cannot run at all.
pub type Rejection = (&'static str, String);

/// Sysctls of a pod's own namespaces that touch nobody else.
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

fn of_pod(pod: &core::Pod) -> core::PodSecurityContext {
    pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default()
}

fn of_container(container: &core::Container) -> core::SecurityContext {
    container.security_context.clone().unwrap_or_default()
}

/// By name, with dots between its parts.
pub fn sysctls(pod: &core::Pod) -> BTreeMap<String, String> {
    let all = of_pod(pod).sysctls.unwrap_or_default();
    all.into_iter().map(|sysctl| (sysctl.name.replace('/', "."), sysctl.value)).collect()
}

/// Judges what no further attempt would change.
///
/// # Errors
/// Why this node cannot run the pod.
pub fn admit(pod: &core::Pod, has_apparmor: bool) -> Result<(), Rejection> {
    if let Some(name) = sysctls(pod).keys().find(|name| !SAFE_SYSCTLS.contains(&name.as_str())) {
        return Err(("SysctlForbidden", format!("forbidden sysctl: {name:?} not allowlisted")));
    }
    let default = of_pod(pod).app_armor_profile;
    let confined = containers(pod).any(|container| {
        let profile = of_container(container).app_armor_profile.or_else(|| default.clone());
        profile.is_some_and(|profile| profile.type_ != "Unconfined")
    });
    if confined && !has_apparmor {
        return Err(("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned()));
    }
    Ok(())
}

/// The group that owns the pod's volumes.
pub fn fs_group(pod: &core::Pod) -> Option<u32> {
    of_pod(pod).fs_group.and_then(|group| u32::try_from(group).ok())
}

/// The user that all containers of the pod are said to run as.
pub fn only_user(pod: &core::Pod) -> Option<i64> {
    let default = of_pod(pod).run_as_user;
    let mut users = containers(pod).map(|container| of_container(container).run_as_user.or(default));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}

/// All but ephemeral ones.
pub fn containers(pod: &core::Pod) -> impl Iterator<Item = &core::Container> {
    pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

/// The profile of this node's that shall confine the container's system calls, as a path below those that the node has.
pub fn local_seccomp(pod: &core::Pod, container: &core::Container) -> Option<String> {
    let profile = of_container(container).seccomp_profile.or_else(|| of_pod(pod).seccomp_profile)?;
    profile.localhost_profile.filter(|_| profile.type_ == "Localhost")
}

/// Whether the groups that the image gives the container's user count for nothing, and which one is its first is not said.
pub fn needs_first_group(pod: &core::Pod, container: &core::Container) -> bool {
    let of_pod = of_pod(pod);
    let stated = of_container(container).run_as_group.or(of_pod.run_as_group);
    of_pod.supplemental_groups_policy.as_deref() == Some("Strict") && stated.is_none()
}

/// The first group of a user, by name or number, in an image's `/etc/passwd`.
pub fn first_group(passwd: &str, user: &str) -> i64 {
    let user = if user.is_empty() { "0" } else { user };
    let found = passwd.lines().find_map(|line| {
        let mut words = line.split(':');
        let (name, _, id, group) = (words.next()?, words.next()?, words.next()?, words.next()?);
        (name == user || id == user).then(|| group.parse().ok()).flatten()
    });
    found.unwrap_or(0)
}

/// The user that the container runs as, without a group.
pub fn user(pod: &core::Pod, container: &core::Container, image_user: &str) -> String {
    let stated = of_container(container).run_as_user.or(of_pod(pod).run_as_user);
    stated.map_or_else(|| image_user.split(':').next().unwrap_or_default().to_owned(), |user| user.to_string())
}

/// What is only known on the node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known<'a> {
    /// `USER` of the image.
    pub image_user: &'a str,
    /// The text of `local_seccomp`.
    pub seccomp: Option<&'a str>,
    /// Of the user, where `needs_first_group`.
    pub first_group: Option<i64>,
}

/// Completes what the engine is asked. An error is the message of CreateContainerConfigError.
pub fn apply(pod: &core::Pod, wanted: &core::Container, known: Known<'_>, spec: &mut Spec) -> Result<(), String> {
    let (of_pod, own) = (of_pod(pod), of_container(wanted));
    let verified_uid = non_root(pod, wanted, known.image_user)?;
    let stated = own.run_as_user.or(of_pod.run_as_user).is_some();
    let user = verified_uid.map_or_else(|| user(pod, wanted, known.image_user), |uid| uid.to_string());
    // With a group the engine leaves out those that the image gives the user.
    spec.user = match own.run_as_group.or(of_pod.run_as_group).or(known.first_group) {
        Some(group) => Some(format!("{}:{group}", if user.is_empty() { "0" } else { &user })),
        // The runtime gets the number that was verified, so it cannot read the image's text in another way.
        None if verified_uid.is_some() => match known.image_user.split_once(':') {
            Some((_, group)) => Some(format!("{user}:{group}")),
            None => Some(user),
        },
        None => stated.then_some(user),
    };
    spec.groups =
        of_pod.supplemental_groups.iter().flatten().chain(&of_pod.fs_group).map(ToString::to_string).collect();
    spec.privileged = own.privileged.unwrap_or(false);
    spec.read_only_root = own.read_only_root_filesystem.unwrap_or(false);
    spec.no_new_privileges = own.allow_privilege_escalation == Some(false) && !spec.privileged;
    let capabilities = own.capabilities.unwrap_or_default();
    spec.cap_add = capabilities.add.unwrap_or_default();
    spec.cap_drop = capabilities.drop.unwrap_or_default();
    let profile = |kind: &str, own: Option<&str>| match kind {
        "Unconfined" => Profile::Unconfined,
        "Localhost" => Profile::Own(own.unwrap_or_default().to_owned()),
        _ => Profile::Engine,
    };
    if let Some(wanted) = own.seccomp_profile.or(of_pod.seccomp_profile) {
        spec.seccomp = profile(&wanted.type_, known.seccomp);
    }
    if let Some(wanted) = own.app_armor_profile.or(of_pod.app_armor_profile) {
        if wanted.localhost_profile.as_deref().is_some_and(objects::names::is_unconfined_profile) {
            return Err("appArmorProfile.localhostProfile must not be \"unconfined\": use type Unconfined".to_owned());
        }
        spec.apparmor = profile(&wanted.type_, wanted.localhost_profile.as_deref());
    }
    let selinux = own.se_linux_options.or(of_pod.se_linux_options).unwrap_or_default();
    let selinux = [("user", selinux.user), ("role", selinux.role), ("type", selinux.type_), ("level", selinux.level)];
    let option = |(name, value): (&str, Option<String>)| Some(format!("{name}:{}", value.filter(|v| !v.is_empty())?));
    spec.selinux = selinux.into_iter().filter_map(option).collect();
    Ok(())
}

/// Enforces `runAsNonRoot`. Returns the uid if it comes from the image's `USER`.
fn non_root(pod: &core::Pod, wanted: &core::Container, image_user: &str) -> Result<Option<i32>, String> {
    let (of_pod, own) = (of_pod(pod), of_container(wanted));
    if own.run_as_non_root.or(of_pod.run_as_non_root) != Some(true) {
        return Ok(None);
    }
    let refuse = |why: &str| {
        let (name, namespace, uid) = (podspec::name(pod), podspec::namespace(pod), podspec::uid(pod));
        Err(format!("{why} (pod: \"{name}_{namespace}({uid})\", container: {})", wanted.name))
    };
    match own.run_as_user.or(of_pod.run_as_user) {
        Some(0) => return refuse("container's runAsUser breaks non-root policy"),
        Some(_) => return Ok(None),
        None => {}
    }
    let user = image_user.split(':').next().unwrap_or_default();
    match if user.is_empty() { Ok(0) } else { user.parse::<i64>() }.map(i32::try_from) {
        Ok(Ok(0)) => refuse("container has runAsNonRoot and image will run as root"),
        Ok(Ok(uid @ 1..)) => Ok(Some(uid)),
        Ok(_) => refuse(&format!("container has runAsNonRoot and image's user ({user}) is not in 1..={}", i32::MAX)),
        Err(_) => refuse(&format!(
            "container has runAsNonRoot and image has non-numeric user ({user}), cannot verify user is non-root"
        )),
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

    fn applied(context: Value, own: Value, known: Known<'_>) -> Result<Spec, String> {
        let pod = pod(context, own);
        let mut spec = Spec::default();
        apply(&pod, &pod.spec.as_ref().expect("a spec").containers[0], known, &mut spec).map(|()| spec)
    }

    #[test]
    fn who_a_container_runs_as() {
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
            let made = applied(context.clone(), own.clone(), Known { image_user, ..Known::default() });
            match expected {
                Ok(user) => assert_eq!(made.map(|spec| spec.user), Ok(user.map(str::to_owned)), "{context} {own}"),
                Err(why) => assert!(made.as_ref().is_err_and(|said| said.contains(why)), "{why}, not {made:?}"),
            }
        }
    }

    #[test]
    fn groups_of_the_image_count_unless_strict() {
        let strict = json!({"supplementalGroupsPolicy": "Strict", "supplementalGroups": [7], "fsGroup": 8});
        let wanted = pod(strict.clone(), json!({}));
        assert!(needs_first_group(&wanted, &wanted.spec.as_ref().expect("a spec").containers[0]));
        let passwd = "root:x:0:0:root:/root:/bin/sh\napp:x:10:20::/:/bin/false\nbroken\n";
        let found = ["", "app", "10", "99"].map(|user| first_group(passwd, user));
        assert_eq!(found, [0, 20, 20, 0]);
        let spec = applied(strict, json!({}), Known { image_user: "app", first_group: Some(20), ..Known::default() });
        let spec = spec.expect("a spec");
        assert_eq!((spec.user.as_deref(), spec.groups), (Some("app:20"), vec!["7".to_owned(), "8".to_owned()]));
    }

    #[test]
    fn profiles_of_the_container_go_first() {
        let local = |name: &str| json!({"type": "Localhost", "localhostProfile": name});
        let context = json!({"seccompProfile": {"type": "Unconfined"}, "appArmorProfile": local("a"), "seLinuxOptions": {"level": "s0:c1", "type": "t"}});
        let spec = applied(context.clone(), json!({}), Known::default()).expect("a spec");
        assert_eq!((spec.seccomp, spec.apparmor), (Profile::Unconfined, Profile::Own("a".to_owned())));
        assert_eq!(spec.selinux, ["type:t", "level:s0:c1"]);
        let own = json!({"seccompProfile": local("x.json"), "appArmorProfile": {"type": "RuntimeDefault"}});
        let wanted = pod(context.clone(), own.clone());
        let container = &wanted.spec.as_ref().expect("a spec").containers[0];
        assert_eq!(local_seccomp(&wanted, container).as_deref(), Some("x.json"));
        let spec = applied(context, own, Known { seccomp: Some("{}"), ..Known::default() }).expect("a spec");
        assert_eq!((spec.seccomp, spec.apparmor), (Profile::Own("{}".to_owned()), Profile::Engine));
    }

    #[test]
    fn what_a_node_never_runs() {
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
            let spec = applied(json!({"runAsNonRoot": true}), json!({}), Known { image_user, ..Known::default() });
            assert!(spec.is_err(), "{image_user:?}");
        }
    }

    #[test]
    fn a_localhost_profile_cannot_turn_apparmor_off() {
        for (name, is_accepted) in [("unconfined", false), (":ns:unconfined", false), ("not-unconfined", true)] {
            let context = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": name}});
            assert_eq!(applied(context, json!({}), Known::default()).is_ok(), is_accepted, "{name}");
        }
    }
}
