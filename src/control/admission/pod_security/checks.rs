//! The checks of the Pod Security Standards, with the versions that they apply to and Kubernetes' exact messages.

use std::collections::BTreeSet;

use objects::{meta, names};
use serde_json::Value;

use super::policy::{PodSecurityLevel, PodSecurityLevelAndVersion};

/// The metadata and spec of a pod or pod template, as the Pod Security checks read them.
#[derive(Clone, Copy)]
pub struct PodSecurityCheckInput<'a> {
    metadata: &'a Value,
    spec: &'a Value,
}

/// A pod's violation of one Pod Security check.
#[derive(Debug, PartialEq, Eq)]
pub struct PodSecurityViolation {
    /// The short name of the violation, such as `host namespaces`.
    pub reason: &'static str,
    /// The containers and fields that cause the violation.
    pub detail: String,
}

struct PodSecurityCheck {
    level: PodSecurityLevel,
    /// The Kubernetes minor version that introduced the check.
    since: u32,
    /// The minor version from which the `restricted` level replaces this check with a stricter one.
    replaced_from: Option<u32>,
    /// Evaluates a pod under the rules of the given minor version.
    evaluate: fn(PodSecurityCheckInput<'_>, u32) -> Option<PodSecurityViolation>,
}

const fn baseline(
    since: u32,
    evaluate: fn(PodSecurityCheckInput<'_>, u32) -> Option<PodSecurityViolation>,
) -> PodSecurityCheck {
    PodSecurityCheck { level: PodSecurityLevel::Baseline, since, replaced_from: None, evaluate }
}

const fn restricted(
    since: u32,
    evaluate: fn(PodSecurityCheckInput<'_>, u32) -> Option<PodSecurityViolation>,
) -> PodSecurityCheck {
    PodSecurityCheck { level: PodSecurityLevel::Restricted, since, replaced_from: None, evaluate }
}

/// All Pod Security checks, in the order in which their violations are reported.
const CHECKS: &[PodSecurityCheck] = &[
    baseline(0, app_armor),
    PodSecurityCheck { replaced_from: Some(22), ..baseline(0, added_capabilities) },
    baseline(0, host_namespaces),
    PodSecurityCheck { replaced_from: Some(0), ..baseline(0, host_paths) },
    baseline(0, host_ports),
    baseline(34, probed_hosts),
    baseline(0, privileged),
    PodSecurityCheck { replaced_from: Some(35), ..baseline(0, proc_mount) },
    baseline(0, selinux),
    PodSecurityCheck { replaced_from: Some(19), ..baseline(0, seccomp) },
    baseline(0, sysctls),
    baseline(0, host_process),
    restricted(8, privilege_escalation),
    restricted(22, dropped_capabilities),
    restricted(35, masked_proc),
    restricted(0, volume_types),
    restricted(0, non_root),
    restricted(23, root_user),
    restricted(19, seccomp_required),
];

/// The minor version from which Windows pods are exempt from the Linux-only checks.
const WINDOWS_EXEMPT_SINCE: u32 = 25;
/// The minor version from which pods in a user namespace (`hostUsers: false`) may run as root.
const USER_NAMESPACES_RELAXED_SINCE: u32 = 35;

/// Returns a pod's violations of a Pod Security Standard.
pub fn violations(standard: PodSecurityLevelAndVersion, pod: PodSecurityCheckInput<'_>) -> Vec<PodSecurityViolation> {
    let PodSecurityLevelAndVersion { level, minor } = standard;
    let minor = minor.unwrap_or(u32::MAX);
    let applies = |check: &&PodSecurityCheck| {
        let replaced = level == PodSecurityLevel::Restricted && check.replaced_from.is_some_and(|from| from <= minor);
        check.level <= level && check.since <= minor && !replaced
    };
    CHECKS.iter().filter(applies).filter_map(|check| (check.evaluate)(pod, minor)).collect()
}

impl<'a> PodSecurityCheckInput<'a> {
    /// Borrows the `metadata` and `spec` of a pod or pod template.
    pub fn from_object(object: &'a Value) -> Self {
        Self { metadata: &object["metadata"], spec: &object["spec"] }
    }

    fn containers(self) -> impl Iterator<Item = &'a Value> {
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |of| meta::list(self.spec, &[of]))
    }

    /// Returns the names of the containers that match a predicate.
    fn matching_containers(self, mut predicate: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers()
            .filter(|container| predicate(container))
            .map(|container| meta::text(container, &["name"]))
            .collect()
    }

    /// Describes whose security context matches a predicate: `pod`, `containers "a", "b"`, both or neither.
    fn matching_contexts(self, mut predicate: impl FnMut(&'a Value) -> bool) -> Vec<String> {
        let mut setters = Vec::new();
        if predicate(security_context(self.spec)) {
            setters.push("pod".to_owned());
        }
        let containers = self.matching_containers(|container| predicate(security_context(container)));
        if !containers.is_empty() {
            setters.push(format_names("container", &containers));
        }
        setters
    }

    fn is_windows(self, minor: u32) -> bool {
        minor >= WINDOWS_EXEMPT_SINCE && meta::text(self.spec, &["os", "name"]) == "windows"
    }

    fn has_user_namespace(self, minor: u32) -> bool {
        minor >= USER_NAMESPACES_RELAXED_SINCE && self.spec["hostUsers"] == false
    }
}

/// Returns the `securityContext` of a pod spec or a container.
fn security_context(of: &Value) -> &Value {
    &of["securityContext"]
}

fn plural<'a>(one: &'a str, many: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { many }
}

/// Formats items as a quoted list: `"a", "b"`.
fn quoted<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| format!("\"{}\"", item.as_ref())).collect::<Vec<_>>().join(", ")
}

/// Formats a noun and names: `container "a"` or `containers "a", "b"`.
fn format_names(what: &str, names: &[&str]) -> String {
    format!("{what}{} {}", plural("", "s", names.len()), quoted(names))
}

/// Builds a violation whose detail starts with the container names, or `None` if there are no containers.
fn container_violation(reason: &'static str, containers: &[&str], what: &str) -> Option<PodSecurityViolation> {
    let detail = || format!("{} {what}", format_names("container", containers));
    (!containers.is_empty()).then(|| PodSecurityViolation { reason, detail: detail() })
}

/// Builds a violation whose detail starts with the result of `matching_contexts`, or `None` if that is empty.
fn context_violation(reason: &'static str, setters: &[String], what: &str) -> Option<PodSecurityViolation> {
    (!setters.is_empty()).then(|| PodSecurityViolation { reason, detail: format!("{} {what}", setters.join(" and ")) })
}

/// Returns whether an AppArmor or seccomp profile is neither `RuntimeDefault` nor `Localhost`, and if so adds its type
/// to `types`.
fn is_forbidden_profile<'a>(profile: &'a Value, types: &mut BTreeSet<&'a str>) -> bool {
    // Kubernetes accepts `localhostProfile: unconfined`, although it has the effect of the type `Unconfined`.
    let is_unconfined = names::is_unconfined_profile(meta::text(profile, &["localhostProfile"]));
    let kind = if is_unconfined { "Unconfined" } else { meta::text(profile, &["type"]) };
    let is_forbidden = !profile.is_null() && !matches!(kind, "RuntimeDefault" | "Localhost");
    if is_forbidden {
        types.insert(kind);
    }
    is_forbidden
}

/// Returns the pod's relevant annotations that have a forbidden value, formatted as `name="value"`.
fn forbidden_annotations(
    pod: PodSecurityCheckInput<'_>,
    is_relevant: impl Fn(&str) -> bool,
    is_allowed: impl Fn(&str) -> bool,
) -> Vec<String> {
    let all = meta::strings(pod.metadata, &["annotations"]);
    let bad = all.iter().filter(|(name, value)| is_relevant(name) && !is_allowed(value));
    bad.map(|(name, value)| format!("{name}={value:?}")).collect()
}

/// Returns whether the value of an AppArmor or seccomp annotation names a confining profile on the node.
fn is_local_profile(value: &str) -> bool {
    value.strip_prefix("localhost/").is_some_and(|name| !names::is_unconfined_profile(name))
}

fn app_armor(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut types = BTreeSet::new();
    let mut setters = pod.matching_contexts(|context| is_forbidden_profile(&context["appArmorProfile"], &mut types));
    let is_allowed = |value: &str| matches!(value, "" | "runtime/default") || is_local_profile(value);
    let annotations = forbidden_annotations(pod, |name| name.starts_with(ANNOTATION), is_allowed);
    if !annotations.is_empty() {
        setters.push(plural("annotation", "annotations", annotations.len()).to_owned());
    }
    let profiles: Vec<&str> = types.into_iter().chain(annotations.iter().map(String::as_str)).collect();
    let reason = plural("forbidden AppArmor profile", "forbidden AppArmor profiles", profiles.len());
    context_violation(reason, &setters, &format!("must not set AppArmor profile type to {}", quoted(profiles)))
}

/// Describes the capabilities that containers add beyond the allowed ones.
fn forbidden_capabilities(pod: PodSecurityCheckInput<'_>, allowed: &[&str]) -> Option<String> {
    let mut added = BTreeSet::new();
    let containers = pod.matching_containers(|container| {
        let all = meta::list(security_context(container), &["capabilities", "add"]).iter().filter_map(Value::as_str);
        let forbidden: Vec<&str> = all.filter(|capability| !allowed.contains(capability)).collect();
        added.extend(forbidden.iter().copied());
        !forbidden.is_empty()
    });
    let what = format!("must not include {} in securityContext.capabilities.add", quoted(&added));
    container_violation("", &containers, &what).map(|violation| violation.detail)
}

fn added_capabilities(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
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
    forbidden_capabilities(pod, DEFAULT)
        .map(|detail| PodSecurityViolation { reason: "non-default capabilities", detail })
}

fn dropped_capabilities(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    if pod.is_windows(minor) {
        return None;
    }
    let keeping = pod.matching_containers(|container| {
        !meta::list(security_context(container), &["capabilities", "drop"]).iter().any(|capability| capability == "ALL")
    });
    let kept = container_violation("", &keeping, "must set securityContext.capabilities.drop=[\"ALL\"]");
    let details: Vec<String> = kept
        .map(|violation| violation.detail)
        .into_iter()
        .chain(forbidden_capabilities(pod, &["NET_BIND_SERVICE"]))
        .collect();
    (!details.is_empty())
        .then(|| PodSecurityViolation { reason: "unrestricted capabilities", detail: details.join("; ") })
}

fn host_namespaces(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| meta::flag(pod.spec, &[*field]));
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    (!shared.is_empty()).then(|| PodSecurityViolation { reason: "host namespaces", detail: shared.join(", ") })
}

fn host_paths(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    let volumes = meta::list(pod.spec, &["volumes"]).iter().filter(|volume| meta::at(volume, &["hostPath"]).is_some());
    let names: Vec<&str> = volumes.map(|volume| meta::text(volume, &["name"])).collect();
    (!names.is_empty())
        .then(|| PodSecurityViolation { reason: "hostPath volumes", detail: format_names("volume", &names) })
}

fn volume_types(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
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
        format!("{} {} {kinds} {}", format_names("volume", &names), plural("uses", "use", names.len()), quoted(&types))
    };
    (!names.is_empty()).then(|| PodSecurityViolation { reason: "restricted volume types", detail: detail() })
}

fn host_ports(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    let mut ports = BTreeSet::new();
    let containers = pod.matching_containers(|container| {
        let all = meta::list(container, &["ports"]).iter().filter_map(|port| meta::int(port, &["hostPort"]));
        let taken: Vec<String> = all.filter(|port| *port != 0).map(|port| port.to_string()).collect();
        let takes = !taken.is_empty();
        ports.extend(taken);
        takes
    });
    let (uses, what) = (plural("uses", "use", containers.len()), plural("hostPort", "hostPorts", ports.len()));
    let ports = ports.into_iter().collect::<Vec<_>>().join(", ");
    container_violation("hostPort", &containers, &format!("{uses} {what} {ports}"))
}

/// Forbids a `host` in probes and lifecycle hooks, which would let the pod's author send requests from the node's
/// network.
fn probed_hosts(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];
    let mut hosts = BTreeSet::new();
    let containers = pod.matching_containers(|container| {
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
    container_violation("probe or lifecycle host", &containers, &what)
}

fn privileged(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    let containers = pod.matching_containers(|container| meta::flag(security_context(container), &["privileged"]));
    container_violation("privileged", &containers, "must not set securityContext.privileged=true")
}

fn proc_mount(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    if pod.has_user_namespace(minor) { None } else { masked_proc(pod, minor) }
}

fn masked_proc(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    let mut types = BTreeSet::new();
    let containers = pod.matching_containers(|container| {
        let kind = meta::at(security_context(container), &["procMount"]).and_then(Value::as_str);
        kind.filter(|kind| *kind != "Default").map(|kind| types.insert(kind)).is_some()
    });
    container_violation(
        "procMount",
        &containers,
        &format!("must not set securityContext.procMount to {}", quoted(types)),
    )
}

fn selinux(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    let (mut types, mut user, mut role) = (BTreeSet::new(), false, false);
    let setters = pod.matching_contexts(|context| {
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
    context_violation("seLinuxOptions", &setters, &what)
}

/// Requires a seccomp profile, if set, to be the runtime's default or a local one. Before v1.19 the check reads
/// annotations.
fn seccomp(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    if minor >= 19 {
        return forbidden_seccomp(pod);
    }
    let containers = BTreeSet::from_iter(pod.matching_containers(|_| true));
    let is_relevant = |name: &str| {
        let of_container = name.strip_prefix("container.seccomp.security.alpha.kubernetes.io/");
        name == "seccomp.security.alpha.kubernetes.io/pod"
            || of_container.is_some_and(|name| containers.contains(&name))
    };
    let is_allowed = |value: &str| matches!(value, "runtime/default" | "docker/default") || is_local_profile(value);
    let bad = forbidden_annotations(pod, is_relevant, is_allowed);
    let detail = || format!("forbidden {} {}", plural("annotation", "annotations", bad.len()), bad.join(", "));
    (!bad.is_empty()).then(|| PodSecurityViolation { reason: "seccompProfile", detail: detail() })
}

fn forbidden_seccomp(pod: PodSecurityCheckInput<'_>) -> Option<PodSecurityViolation> {
    let mut types = BTreeSet::new();
    let setters = pod.matching_contexts(|context| is_forbidden_profile(&context["seccompProfile"], &mut types));
    let what = format!("must not set securityContext.seccompProfile.type to {}", quoted(types));
    context_violation("seccompProfile", &setters, &what)
}

fn seccomp_required(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    if pod.is_windows(minor) {
        return None;
    }
    let unset = |of: &Value| security_context(of)["seccompProfile"].is_null();
    let rule = "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    forbidden_seccomp(pod).or_else(|| {
        let containers = if unset(pod.spec) { pod.matching_containers(unset) } else { Vec::new() };
        pod_or(container_violation("seccompProfile", &containers, rule))
    })
}

/// Prefixes a violation with "pod or", for a field that the pod can set for all its containers.
fn pod_or(violation: Option<PodSecurityViolation>) -> Option<PodSecurityViolation> {
    violation.map(|PodSecurityViolation { reason, detail }| PodSecurityViolation {
        reason,
        detail: format!("pod or {detail}"),
    })
}

fn sysctls(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    /// The sysctls that affect only the pod, each with the minor version from which it is allowed.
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
    let all = meta::list(security_context(pod.spec), &["sysctls"]).iter().map(|sysctl| meta::text(sysctl, &["name"]));
    let unsafe_ones = all.filter(|name| !SAFE.iter().any(|(safe, since)| safe == name && *since <= minor));
    let unsafe_ones: Vec<&str> = unsafe_ones.collect();
    (!unsafe_ones.is_empty())
        .then(|| PodSecurityViolation { reason: "forbidden sysctls", detail: unsafe_ones.join(", ") })
}

fn host_process(pod: PodSecurityCheckInput<'_>, _: u32) -> Option<PodSecurityViolation> {
    let setters = pod.matching_contexts(|context| meta::flag(context, &["windowsOptions", "hostProcess"]));
    context_violation("hostProcess", &setters, "must not set securityContext.windowsOptions.hostProcess=true")
}

fn privilege_escalation(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    if pod.is_windows(minor) {
        return None;
    }
    let containers =
        pod.matching_containers(|container| security_context(container)["allowPrivilegeEscalation"] != false);
    let what = "must set securityContext.allowPrivilegeEscalation=false";
    container_violation("allowPrivilegeEscalation != false", &containers, what)
}

fn non_root(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    const REASON: &str = "runAsNonRoot != true";
    if pod.has_user_namespace(minor) {
        return None;
    }
    let setters = pod.matching_contexts(|context| context["runAsNonRoot"] == false);
    context_violation(REASON, &setters, "must not set securityContext.runAsNonRoot=false").or_else(|| {
        let unset = |of: &Value| security_context(of)["runAsNonRoot"].is_null();
        let containers = if unset(pod.spec) { pod.matching_containers(unset) } else { Vec::new() };
        pod_or(container_violation(REASON, &containers, "must set securityContext.runAsNonRoot=true"))
    })
}

fn root_user(pod: PodSecurityCheckInput<'_>, minor: u32) -> Option<PodSecurityViolation> {
    if pod.has_user_namespace(minor) {
        return None;
    }
    let setters = pod.matching_contexts(|context| context["runAsUser"] == 0);
    context_violation("runAsUser=0", &setters, "must not set runAsUser=0")
}
