//! What the levels forbid a pod: one table of checks, each with the versions of the standards that have it, worded as
//! Kubernetes words them.

use std::collections::BTreeSet;

use objects::{meta, names};
use serde_json::Value;

use super::policy::{Level, Standard};

/// A pod, or the template of some.
#[derive(Clone, Copy)]
pub struct Pod<'a> {
    metadata: &'a Value,
    spec: &'a Value,
}

/// What one check has against a pod.
#[derive(Debug, PartialEq, Eq)]
pub struct Violation {
    pub reason: &'static str,
    pub detail: String,
}

struct Check {
    level: Level,
    /// The minor version that brought it.
    since: u32,
    /// From this one on `restricted` has a stricter check in its place.
    replaced_from: Option<u32>,
    /// Judges by this minor version.
    judge: fn(Pod<'_>, u32) -> Option<Violation>,
}

const fn baseline(since: u32, judge: fn(Pod<'_>, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Baseline, since, replaced_from: None, judge }
}

const fn restricted(since: u32, judge: fn(Pod<'_>, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Restricted, since, replaced_from: None, judge }
}

/// In the order in which what they say is told.
const CHECKS: &[Check] = &[
    baseline(0, app_armor),
    Check { replaced_from: Some(22), ..baseline(0, added_capabilities) },
    baseline(0, host_namespaces),
    Check { replaced_from: Some(0), ..baseline(0, host_paths) },
    baseline(0, host_ports),
    baseline(34, probed_hosts),
    baseline(0, privileged),
    Check { replaced_from: Some(35), ..baseline(0, proc_mount) },
    baseline(0, selinux),
    Check { replaced_from: Some(19), ..baseline(0, seccomp) },
    baseline(0, sysctls),
    baseline(0, host_process),
    restricted(8, privilege_escalation),
    restricted(22, dropped_capabilities),
    restricted(35, masked_proc),
    restricted(0, volume_types),
    restricted(0, non_root),
    restricted(23, root_user),
    restricted(19, seccomp_set),
];

/// Since this version pods of Windows need not say what means nothing there.
const WINDOWS_SPARED: u32 = 25;
/// Since this version pods with users of their own (`hostUsers: false`) may be root among them.
const OWN_USERS_TRUSTED: u32 = 35;

/// What a standard has against a pod.
pub fn violations(standard: Standard, pod: Pod<'_>) -> Vec<Violation> {
    let Standard { level, minor } = standard;
    let minor = minor.unwrap_or(u32::MAX);
    let holds = |check: &&Check| {
        let replaced = level == Level::Restricted && check.replaced_from.is_some_and(|from| from <= minor);
        check.level <= level && check.since <= minor && !replaced
    };
    CHECKS.iter().filter(holds).filter_map(|check| (check.judge)(pod, minor)).collect()
}

impl<'a> Pod<'a> {
    /// Of an object that has `metadata` and `spec`.
    pub fn of(object: &'a Value) -> Self {
        Self { metadata: &object["metadata"], spec: &object["spec"] }
    }

    fn containers(self) -> impl Iterator<Item = &'a Value> {
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |of| meta::list(self.spec, &[of]))
    }

    /// The names of the containers of which this is true.
    fn which(self, mut is: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers().filter(|container| is(container)).map(|container| meta::text(container, &["name"])).collect()
    }

    /// Whose security context does this: `pod`, `containers "a", "b"`, both or nobody's.
    fn whose(self, mut does: impl FnMut(&'a Value) -> bool) -> Vec<String> {
        let mut whose = Vec::new();
        if does(context(self.spec)) {
            whose.push("pod".to_owned());
        }
        let containers = self.which(|container| does(context(container)));
        if !containers.is_empty() {
            whose.push(named("container", &containers));
        }
        whose
    }

    fn is_windows(self, minor: u32) -> bool {
        minor >= WINDOWS_SPARED && meta::text(self.spec, &["os", "name"]) == "windows"
    }

    fn has_own_users(self, minor: u32) -> bool {
        minor >= OWN_USERS_TRUSTED && self.spec["hostUsers"] == false
    }
}

/// Of a pod's spec or a container.
fn context(of: &Value) -> &Value {
    &of["securityContext"]
}

fn plural<'a>(one: &'a str, many: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { many }
}

/// `"a", "b"`
fn quoted<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| format!("\"{}\"", item.as_ref())).collect::<Vec<_>>().join(", ")
}

/// `container "a"`, `containers "a", "b"`
fn named(what: &str, names: &[&str]) -> String {
    format!("{what}{} {}", plural("", "s", names.len()), quoted(names))
}

/// With a detail that begins with the containers; nothing where there are none.
fn against(reason: &'static str, containers: &[&str], what: &str) -> Option<Violation> {
    let detail = || format!("{} {what}", named("container", containers));
    (!containers.is_empty()).then(|| Violation { reason, detail: detail() })
}

/// The same with whoever [`Pod::whose`] names.
fn against_whose(reason: &'static str, whose: &[String], what: &str) -> Option<Violation> {
    (!whose.is_empty()).then(|| Violation { reason, detail: format!("{} {what}", whose.join(" and ")) })
}

/// Whether a profile of AppArmor or seccomp is neither the engine's nor one of the machine's, and which.
fn is_foreign<'a>(profile: &'a Value, types: &mut BTreeSet<&'a str>) -> bool {
    // Kubernetes accepts `localhostProfile: unconfined`, although it has the effect of the type `Unconfined`.
    let is_unconfined = names::is_unconfined_profile(meta::text(profile, &["localhostProfile"]));
    let kind = if is_unconfined { "Unconfined" } else { meta::text(profile, &["type"]) };
    let foreign = !profile.is_null() && !matches!(kind, "RuntimeDefault" | "Localhost");
    if foreign {
        types.insert(kind);
    }
    foreign
}

/// The pod's annotations that begin so and do not have one of these values, as `name="value"`.
fn annotations(pod: Pod<'_>, is_meant: impl Fn(&str) -> bool, is_fine: impl Fn(&str) -> bool) -> Vec<String> {
    let all = meta::strings(pod.metadata, &["annotations"]);
    let bad = all.iter().filter(|(name, value)| is_meant(name) && !is_fine(value));
    bad.map(|(name, value)| format!("{name}={value:?}")).collect()
}

/// Returns whether the value of an AppArmor or seccomp annotation names a confining profile on the node.
fn is_local_profile(value: &str) -> bool {
    value.strip_prefix("localhost/").is_some_and(|name| !names::is_unconfined_profile(name))
}

fn app_armor(pod: Pod<'_>, _: u32) -> Option<Violation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut types = BTreeSet::new();
    let mut whose = pod.whose(|context| is_foreign(&context["appArmorProfile"], &mut types));
    let is_fine = |value: &str| matches!(value, "" | "runtime/default") || is_local_profile(value);
    let annotations = annotations(pod, |name| name.starts_with(ANNOTATION), is_fine);
    if !annotations.is_empty() {
        whose.push(plural("annotation", "annotations", annotations.len()).to_owned());
    }
    let profiles: Vec<&str> = types.into_iter().chain(annotations.iter().map(String::as_str)).collect();
    let reason = plural("forbidden AppArmor profile", "forbidden AppArmor profiles", profiles.len());
    against_whose(reason, &whose, &format!("must not set AppArmor profile type to {}", quoted(profiles)))
}

/// What containers add beyond these.
fn adding(pod: Pod<'_>, allowed: &[&str]) -> Option<String> {
    let mut added = BTreeSet::new();
    let containers = pod.which(|container| {
        let all = meta::list(context(container), &["capabilities", "add"]).iter().filter_map(Value::as_str);
        let beyond: Vec<&str> = all.filter(|capability| !allowed.contains(capability)).collect();
        added.extend(beyond.iter().copied());
        !beyond.is_empty()
    });
    let what = format!("must not include {} in securityContext.capabilities.add", quoted(&added));
    against("", &containers, &what).map(|violation| violation.detail)
}

fn added_capabilities(pod: Pod<'_>, _: u32) -> Option<Violation> {
    const DEFAULT: &[&str] = &[
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];
    adding(pod, DEFAULT).map(|detail| Violation { reason: "non-default capabilities", detail })
}

fn dropped_capabilities(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if pod.is_windows(minor) {
        return None;
    }
    let keeping = pod.which(|container| {
        !meta::list(context(container), &["capabilities", "drop"]).iter().any(|capability| capability == "ALL")
    });
    let kept = against("", &keeping, "must set securityContext.capabilities.drop=[\"ALL\"]");
    let details: Vec<String> =
        kept.map(|violation| violation.detail).into_iter().chain(adding(pod, &["NET_BIND_SERVICE"])).collect();
    (!details.is_empty()).then(|| Violation { reason: "unrestricted capabilities", detail: details.join("; ") })
}

fn host_namespaces(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| meta::flag(pod.spec, &[*field]));
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    (!shared.is_empty()).then(|| Violation { reason: "host namespaces", detail: shared.join(", ") })
}

fn host_paths(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let volumes = meta::list(pod.spec, &["volumes"]).iter().filter(|volume| meta::at(volume, &["hostPath"]).is_some());
    let names: Vec<&str> = volumes.map(|volume| meta::text(volume, &["name"])).collect();
    (!names.is_empty()).then(|| Violation { reason: "hostPath volumes", detail: named("volume", &names) })
}

fn volume_types(pod: Pod<'_>, _: u32) -> Option<Violation> {
    const ALLOWED: &[&str] = &[
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];
    const KNOWN: &[&str] = &[
        "hostPath",
        "gcePersistentDisk",
        "awsElasticBlockStore",
        "gitRepo",
        "nfs",
        "iscsi",
        "glusterfs",
        "rbd",
        "flexVolume",
        "cinder",
        "cephfs",
        "flocker",
        "fc",
        "azureFile",
        "vsphereVolume",
        "quobyte",
        "azureDisk",
        "photonPersistentDisk",
        "portworxVolume",
        "scaleIO",
        "storageos",
    ];
    let (mut names, mut types) = (Vec::new(), BTreeSet::new());
    for volume in meta::list(pod.spec, &["volumes"]) {
        let has = |kind: &str| meta::at(volume, &[kind]).is_some();
        if !ALLOWED.iter().any(|kind| has(kind)) {
            names.push(meta::text(volume, &["name"]));
            types.insert(KNOWN.iter().copied().find(|kind| has(kind)).unwrap_or("unknown"));
        }
    }
    let detail = || {
        let kinds = plural("restricted volume type", "restricted volume types", types.len());
        format!("{} {} {kinds} {}", named("volume", &names), plural("uses", "use", names.len()), quoted(&types))
    };
    (!names.is_empty()).then(|| Violation { reason: "restricted volume types", detail: detail() })
}

fn host_ports(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let containers = pod.which(|container| {
        let all = meta::list(container, &["ports"]).iter().filter_map(|port| meta::int(port, &["hostPort"]));
        let taken: Vec<String> = all.filter(|port| *port != 0).map(|port| port.to_string()).collect();
        let takes = !taken.is_empty();
        ports.extend(taken);
        takes
    });
    let (uses, what) = (plural("uses", "use", containers.len()), plural("hostPort", "hostPorts", ports.len()));
    let ports = ports.into_iter().collect::<Vec<_>>().join(", ");
    against("hostPort", &containers, &format!("{uses} {what} {ports}"))
}

/// A probe of another host lets a pod's author ask from the node's network.
fn probed_hosts(pod: Pod<'_>, _: u32) -> Option<Violation> {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];
    let mut hosts = BTreeSet::new();
    let containers = pod.which(|container| {
        let handlers = HANDLERS.iter().filter_map(|path| meta::at(container, path));
        let named =
            handlers.flat_map(|handler| ["httpGet", "tcpSocket"].map(|how| meta::text(handler, &[how, "host"])));
        let named: Vec<&str> = named.filter(|host| !host.is_empty()).collect();
        hosts.extend(named.iter().copied());
        !named.is_empty()
    });
    let containers: Vec<&str> = containers.into_iter().collect::<BTreeSet<_>>().into_iter().collect();
    let what = plural("probe or lifecycle host", "probe or lifecycle hosts", hosts.len());
    let what = format!("{} {what} {}", plural("uses", "use", containers.len()), quoted(hosts));
    against("probe or lifecycle host", &containers, &what)
}

fn privileged(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let containers = pod.which(|container| meta::flag(context(container), &["privileged"]));
    against("privileged", &containers, "must not set securityContext.privileged=true")
}

fn proc_mount(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if pod.has_own_users(minor) { None } else { masked_proc(pod, minor) }
}

fn masked_proc(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let mut types = BTreeSet::new();
    let containers = pod.which(|container| {
        let kind = meta::at(context(container), &["procMount"]).and_then(Value::as_str);
        kind.filter(|kind| *kind != "Default").map(|kind| types.insert(kind)).is_some()
    });
    against("procMount", &containers, &format!("must not set securityContext.procMount to {}", quoted(types)))
}

fn selinux(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    let (mut types, mut user, mut role) = (BTreeSet::new(), false, false);
    let whose = pod.whose(|context| {
        let option = |name| meta::text(context, &["seLinuxOptions", name]);
        let kind = option("type");
        let known = matches!(kind, "" | "container_t" | "container_init_t" | "container_kvm_t")
            || (minor >= 31 && kind == "container_engine_t");
        if !known {
            types.insert(kind);
        }
        let (sets_user, sets_role) = (!option("user").is_empty(), !option("role").is_empty());
        user |= sets_user;
        role |= sets_role;
        !known || sets_user || sets_role
    });
    let mut set = Vec::new();
    if !types.is_empty() {
        set.push(format!("{} {}", plural("type", "types", types.len()), quoted(types)));
    }
    for (is_set, what) in [(user, "user may not be set"), (role, "role may not be set")] {
        if is_set {
            set.push(what.to_owned());
        }
    }
    let what = format!("set forbidden securityContext.seLinuxOptions: {}", set.join("; "));
    against_whose("seLinuxOptions", &whose, &what)
}

/// Of the engine's own system calls, or those of a profile on the machine. Before the field there were annotations.
fn seccomp(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= 19 {
        return foreign_seccomp(pod);
    }
    let containers = BTreeSet::from_iter(pod.which(|_| true));
    let is_meant = |name: &str| {
        let of_container = name.strip_prefix("container.seccomp.security.alpha.kubernetes.io/");
        name == "seccomp.security.alpha.kubernetes.io/pod"
            || of_container.is_some_and(|name| containers.contains(&name))
    };
    let is_fine = |value: &str| matches!(value, "runtime/default" | "docker/default") || is_local_profile(value);
    let bad = annotations(pod, is_meant, is_fine);
    let detail = || format!("forbidden {} {}", plural("annotation", "annotations", bad.len()), bad.join(", "));
    (!bad.is_empty()).then(|| Violation { reason: "seccompProfile", detail: detail() })
}

fn foreign_seccomp(pod: Pod<'_>) -> Option<Violation> {
    let mut types = BTreeSet::new();
    let whose = pod.whose(|context| is_foreign(&context["seccompProfile"], &mut types));
    let what = format!("must not set securityContext.seccompProfile.type to {}", quoted(types));
    against_whose("seccompProfile", &whose, &what)
}

fn seccomp_set(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if pod.is_windows(minor) {
        return None;
    }
    let unset = |of: &Value| context(of)["seccompProfile"].is_null();
    let rule = "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    foreign_seccomp(pod).or_else(|| {
        let containers = if unset(pod.spec) { pod.which(unset) } else { Vec::new() };
        pod_or(against("seccompProfile", &containers, rule))
    })
}

/// What the pod may say for all its containers.
fn pod_or(violation: Option<Violation>) -> Option<Violation> {
    violation.map(|Violation { reason, detail }| Violation { reason, detail: format!("pod or {detail}") })
}

fn sysctls(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    /// Those that concern nobody but the pod, since when that is certain.
    const SAFE: &[(&str, u32)] = &[
        ("kernel.shm_rmid_forced", 0),
        ("net.ipv4.ip_local_port_range", 0),
        ("net.ipv4.tcp_syncookies", 0),
        ("net.ipv4.ping_group_range", 0),
        ("net.ipv4.ip_unprivileged_port_start", 0),
        ("net.ipv4.ip_local_reserved_ports", 27),
        ("net.ipv4.tcp_keepalive_time", 29),
        ("net.ipv4.tcp_fin_timeout", 29),
        ("net.ipv4.tcp_keepalive_intvl", 29),
        ("net.ipv4.tcp_keepalive_probes", 29),
        ("net.ipv4.tcp_rmem", 32),
        ("net.ipv4.tcp_wmem", 32),
    ];
    let all = meta::list(context(pod.spec), &["sysctls"]).iter().map(|sysctl| meta::text(sysctl, &["name"]));
    let unsafe_ones = all.filter(|name| !SAFE.iter().any(|(safe, since)| safe == name && *since <= minor));
    let unsafe_ones: Vec<&str> = unsafe_ones.collect();
    (!unsafe_ones.is_empty()).then(|| Violation { reason: "forbidden sysctls", detail: unsafe_ones.join(", ") })
}

fn host_process(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let whose = pod.whose(|context| meta::flag(context, &["windowsOptions", "hostProcess"]));
    against_whose("hostProcess", &whose, "must not set securityContext.windowsOptions.hostProcess=true")
}

fn privilege_escalation(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if pod.is_windows(minor) {
        return None;
    }
    let containers = pod.which(|container| context(container)["allowPrivilegeEscalation"] != false);
    let what = "must set securityContext.allowPrivilegeEscalation=false";
    against("allowPrivilegeEscalation != false", &containers, what)
}

fn non_root(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if pod.has_own_users(minor) {
        return None;
    }
    let whose = pod.whose(|context| context["runAsNonRoot"] == false);
    against_whose(REASON, &whose, "must not set securityContext.runAsNonRoot=false").or_else(|| {
        let unset = |of: &Value| context(of)["runAsNonRoot"].is_null();
        let containers = if unset(pod.spec) { pod.which(unset) } else { Vec::new() };
        pod_or(against(REASON, &containers, "must set securityContext.runAsNonRoot=true"))
    })
}

fn root_user(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if pod.has_own_users(minor) {
        return None;
    }
    let whose = pod.whose(|context| context["runAsUser"] == 0);
    against_whose("runAsUser=0", &whose, "must not set runAsUser=0")
}
