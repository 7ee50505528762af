//! Translates a pod spec into sandbox and container configurations for the container runtime. Does no IO.
//!
//! The volume modules prepare the mounts, and `plan` decides when containers are created.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1 as core;
use objects::quantity;

use crate::pod::hook;
use crate::pod::plan::spec_hash;
use crate::runtime::{
    CgroupResources, ContainerConfig, ContainerHostPort, ContainerMount, ContainerNetworkMode, PidNamespaceMode, label,
};
use crate::spec::dns;
use crate::spec::env::{ContainerEnvironment, DownwardApiValues, PodObjectSource};
use crate::spec::roles;
use crate::spec::security::{self, SecurityContextInputs};

/// Upper bound for CPU requests and limits, in millicores. It exceeds any real machine, so clamping to it has no
/// effect.
const MAX_CPU_MILLIS: i64 = 100_000_000;
/// The share of the node's threads that one pod may use.
const POD_THREADS_PERCENT: u64 = 50;

/// Returns a short hash of the cluster ID and node UID, which prefixes the names of the node's containers and networks.
pub fn short_hash(cluster_id: &str, node_uid: &str) -> String {
    let text = format!("{cluster_id}/{node_uid}");
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..4])
}

/// Returns the pod's UID, or an empty string if it has none.
pub fn uid(pod: &core::Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
/// Returns the pod's name, or an empty string if it has none.
pub fn name(pod: &core::Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}
/// Returns the pod's namespace, or `default` if it has none.
pub fn namespace(pod: &core::Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("default")
}
/// Returns whether the pod uses the host's network namespace.
pub fn host_network(pod: &core::Pod) -> bool {
    flag(pod, |spec| spec.host_network)
}

fn flag(pod: &core::Pod, of: impl Fn(&core::PodSpec) -> Option<bool>) -> bool {
    pod.spec.as_ref().and_then(of).unwrap_or(false)
}

/// Returns the pod's main, init or ephemeral container with this name.
pub fn find_container(pod: &core::Pod, name: &str) -> Option<core::Container> {
    let own = roles::main_containers(pod)
        .iter()
        .chain(roles::init_containers(pod))
        .find(|container| container.name == name)
        .cloned();
    own.or_else(|| ephemeral(pod).iter().find(|container| container.name == name).map(as_container))
}

/// Returns the number of the pod's containers of all kinds.
pub fn container_count(pod: &core::Pod) -> usize {
    roles::main_containers(pod).len() + roles::init_containers(pod).len() + ephemeral(pod).len()
}

/// Returns the maximum number of processes and threads for one container of the pod, on a node that allows
/// `node_threads`.
///
/// Docker has no cgroup for a pod, so the containers that can run at the same time share the pod's limit equally.
pub fn pids_limit(pod: &core::Pod, node_threads: u64) -> i64 {
    let containers = (roles::long_running_containers(pod).count() + ephemeral(pod).len()).max(1) as u64;
    i64::try_from(node_threads.saturating_mul(POD_THREADS_PERCENT) / 100 / containers).unwrap_or(i64::MAX).max(1)
}

/// Returns the pod's ephemeral containers.
pub fn ephemeral(pod: &core::Pod) -> &[core::EphemeralContainer] {
    pod.spec.as_ref().and_then(|spec| spec.ephemeral_containers.as_deref()).unwrap_or_default()
}

/// Converts an ephemeral container to a regular one. The omitted fields are rejected by API validation.
pub fn as_container(ephemeral: &core::EphemeralContainer) -> core::Container {
    let ephemeral = ephemeral.clone();
    core::Container {
        name: ephemeral.name,
        image: ephemeral.image,
        image_pull_policy: ephemeral.image_pull_policy,
        command: ephemeral.command,
        args: ephemeral.args,
        working_dir: ephemeral.working_dir,
        env: ephemeral.env,
        env_from: ephemeral.env_from,
        volume_mounts: ephemeral.volume_mounts,
        security_context: ephemeral.security_context,
        stdin: ephemeral.stdin,
        stdin_once: ephemeral.stdin_once,
        tty: ephemeral.tty,
        termination_message_path: ephemeral.termination_message_path,
        termination_message_policy: ephemeral.termination_message_policy,
        ..core::Container::default()
    }
}

/// Returns the `targetContainerName` of an ephemeral container, whose PID namespace it joins.
pub fn target_container<'a>(pod: &'a core::Pod, name: &str) -> Option<&'a str> {
    let found = ephemeral(pod).iter().find(|container| container.name == name);
    found.and_then(|container| container.target_container_name.as_deref()).filter(|target| !target.is_empty())
}

fn container_name(hash: &str, pod: &core::Pod, container: &str, attempt: u32) -> String {
    let uid: String = uid(pod).chars().filter(char::is_ascii_alphanumeric).take(12).collect();
    format!("{hash}_{container}_{}_{}_{uid}_{attempt}", name(pod), namespace(pod))
}

fn labels(pod: &core::Pod, container: &str, attempt: u32) -> BTreeMap<String, String> {
    let grace = roles::grace_seconds(pod);
    [
        (label::POD_UID, uid(pod).to_owned()),
        (label::POD_NAME, name(pod).to_owned()),
        (label::POD_NAMESPACE, namespace(pod).to_owned()),
        (label::CONTAINER, container.to_owned()),
        (label::ATTEMPT, attempt.to_string()),
        (label::GRACE, grace.to_string()),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), value))
    .collect()
}

/// Builds the configuration of the pod's sandbox, which owns the network namespace, the pod IP and the host ports.
///
/// # Errors
/// Returns the message for a `FailedCreatePodSandBox` Event.
pub fn sandbox_config(
    hash: &str,
    pod: &core::Pod,
    bridge: &str,
    address: Option<Ipv4Addr>,
    attempt: u32,
    source: &dyn PodObjectSource,
) -> Result<ContainerConfig, String> {
    let mut labels = labels(pod, label::SANDBOX, attempt);
    let network = match address {
        Some(address) => {
            labels.insert(label::ADDRESS.to_owned(), address.to_string());
            ContainerNetworkMode::Bridge { name: bridge.to_owned(), address }
        }
        None => ContainerNetworkMode::Host,
    };
    Ok(ContainerConfig {
        name: container_name(hash, pod, "POD", attempt),
        image: crate::image::builtin::sandbox(),
        labels,
        hostname: if address.is_some() { dns::hostname(pod)? } else { String::new() },
        ports: if address.is_some() { host_ports(pod).collect() } else { Vec::new() },
        network,
        processes: if flag(pod, |spec| spec.host_pid) { PidNamespaceMode::Host } else { PidNamespaceMode::Private },
        host_ipc: flag(pod, |spec| spec.host_ipc),
        resources: CgroupResources { cpu_shares: Some(2), ..CgroupResources::default() },
        sysctls: security::sysctls(pod),
        runtime: runtime_handler(pod, source)?,
        ..ContainerConfig::default()
    })
}

/// Returns the host ports of the pod's main and sidecar containers.
pub fn host_ports(pod: &core::Pod) -> impl Iterator<Item = ContainerHostPort> {
    roles::long_running_containers(pod).flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
        Some(ContainerHostPort {
            container: u16::try_from(port.container_port).ok()?,
            host: port.host_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)?,
            protocol: port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        })
    })
}

/// Returns the runtime handler of the pod's RuntimeClass, or an empty string for the default handler.
fn runtime_handler(pod: &core::Pod, source: &dyn PodObjectSource) -> Result<String, String> {
    let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).filter(|name| !name.is_empty());
    class.map_or(Ok(String::new()), |name| {
        source.runtime_handler(name).ok_or_else(|| format!("RuntimeClass {name:?} not found"))
    })
}

/// Builds the configuration of a container that is never started and only serves to read the files of an image.
pub fn image_reader_config(hash: &str, pod: &core::Pod, image: &str) -> ContainerConfig {
    let name = format!("{}_{:08x}", container_name(hash, pod, "FILES", 0), rand::random::<u32>());
    let program = Some(vec!["/none".to_owned()]);
    ContainerConfig {
        name,
        image: image.to_owned(),
        labels: labels(pod, label::FILES, 0),
        entrypoint: program,
        ..ContainerConfig::default()
    }
}

/// The node-local inputs, besides the pod spec, that are needed to configure one container.
pub struct ContainerCreateContext<'a> {
    /// Short hash of cluster and node that prefixes the container's name.
    pub hash: &'a str,
    /// ID of the sandbox whose namespaces the container joins.
    pub sandbox_id: &'a str,
    /// ID of the container whose PID namespace an ephemeral container joins.
    pub target_id: Option<&'a str>,
    /// Attempt number of the container, which is its restart count.
    pub attempt: u32,
    /// Position in the crash loop back-off sequence, stored in a container label.
    pub back_off_step: u32,
    /// Downward API values, including the node's allocatable memory for the OOM score.
    pub downward_api: &'a DownwardApiValues,
    /// The container's prepared volume and file mounts.
    pub mounts: Vec<ContainerMount>,
    /// Node-local inputs for the container's security context.
    pub security: SecurityContextInputs<'a>,
}

/// Builds the configuration of a main, init or ephemeral container.
///
/// # Errors
/// Returns the message of a `CreateContainerConfigError`.
pub fn container_config(
    pod: &core::Pod,
    desired: &core::Container,
    context: ContainerCreateContext<'_>,
    environment: &ContainerEnvironment,
    source: &dyn PodObjectSource,
) -> Result<ContainerConfig, String> {
    let mut labels = labels(pod, &desired.name, context.attempt);
    labels.insert(label::SPEC_HASH.to_owned(), spec_hash(desired));
    labels.insert(label::BACK_OFF_STEP.to_owned(), context.back_off_step.to_string());
    labels.insert(label::SANDBOX_ID.to_owned(), context.sandbox_id.to_owned());
    labels.extend(roles::role(pod, &desired.name).label().map(|role| (label::ROLE.to_owned(), role)));
    labels.extend(hook::labels(desired));
    labels.insert(
        label::RESOURCES.to_owned(),
        serde_json::json!(desired.resources.clone().unwrap_or_default()).to_string(),
    );
    let memory_request = amount(desired, "requests", "memory").map_or(0, quantity::value);
    let mut spec = ContainerConfig {
        name: container_name(context.hash, pod, &desired.name, context.attempt),
        image: desired.image.clone().unwrap_or_default(),
        labels,
        entrypoint: environment.command.clone(),
        args: environment.args.clone(),
        env: environment.variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        working_dir: desired.working_dir.clone().filter(|dir| !dir.is_empty()),
        mounts: context.mounts,
        network: ContainerNetworkMode::Container(context.sandbox_id.to_owned()),
        processes: match context.target_id {
            Some(target) => PidNamespaceMode::Container(target.to_owned()),
            None if flag(pod, |spec| spec.host_pid) => PidNamespaceMode::Host,
            None if flag(pod, |spec| spec.share_process_namespace) => {
                PidNamespaceMode::Container(context.sandbox_id.to_owned())
            }
            None => PidNamespaceMode::Private,
        },
        host_ipc: flag(pod, |spec| spec.host_ipc),
        host_uts: host_network(pod),
        resources: resources(desired),
        oom_score_adj: Some(oom_score(qos_class(pod), memory_request, context.downward_api.node.memory_bytes)),
        tty: desired.tty.unwrap_or(false),
        stdin: desired.stdin.unwrap_or(false),
        stdin_once: desired.stdin_once.unwrap_or(false),
        runtime: runtime_handler(pod, source)?,
        stop_signal: desired.lifecycle.as_ref().and_then(|hooks| hooks.stop_signal.clone()),
        ..ContainerConfig::default()
    };
    // Docker keeps an image's CMD when only the entrypoint is replaced; Kubernetes drops it.
    if spec.entrypoint.is_some() && spec.args.is_none() {
        spec.args = Some(Vec::new());
    }
    security::apply(pod, desired, context.security, &mut spec)?;
    Ok(spec)
}

fn amount<'a>(container: &'a core::Container, kind: &str, name: &str) -> Option<&'a str> {
    let resources = container.resources.as_ref()?;
    let all = if kind == "limits" { &resources.limits } else { &resources.requests };
    all.as_ref()?.get(name).map(|quantity| quantity.0.as_str())
}

/// Converts a container's requests and limits to cgroup settings.
pub fn resources(desired: &core::Container) -> CgroupResources {
    let cpu = |kind| amount(desired, kind, "cpu").map(|text| quantity::milli(text).min(MAX_CPU_MILLIS));
    CgroupResources {
        cpu_shares: Some(cpu("requests").or(cpu("limits")).map_or(2, |milli| (milli * 1024 / 1000).clamp(2, 262_144))),
        cpu_quota: cpu("limits").filter(|milli| *milli > 0).map(|milli| (milli * 100).max(1000)),
        memory: amount(desired, "limits", "memory").map(quantity::value).filter(|bytes| *bytes > 0),
    }
}

/// Returns the pod's QoS class: `Guaranteed`, `Burstable` or `BestEffort`.
pub fn qos_class(pod: &core::Pod) -> &'static str {
    let mut any = false;
    let mut guaranteed = !roles::main_containers(pod).is_empty();
    for container in roles::main_containers(pod).iter().chain(roles::init_containers(pod)) {
        let resources = container.resources.clone().unwrap_or_default();
        let (limits, requests) = (resources.limits.unwrap_or_default(), resources.requests.unwrap_or_default());
        for name in ["cpu", "memory"] {
            let limit = limits.get(name).map(|q| quantity::milli(&q.0)).filter(|amount| *amount > 0);
            let request = requests.get(name).map(|q| quantity::milli(&q.0)).filter(|amount| *amount > 0);
            any |= limit.is_some() || request.is_some();
            guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }
    match (guaranteed, any) {
        (true, _) => "Guaranteed",
        (false, true) => "Burstable",
        (false, false) => "BestEffort",
    }
}

/// Returns the container's `oom_score_adj`, ordered by QoS class as in Kubernetes. It is never negative, because a
/// runtime without `CAP_SYS_RESOURCE` could not start such a container.
fn oom_score(class: &str, request: i64, capacity: i64) -> i64 {
    match class {
        "Guaranteed" => 0,
        "BestEffort" => 1000,
        _ if capacity <= 0 => 999,
        _ => (1000 - (1000 * i128::from(request) / i128::from(capacity)) as i64).clamp(3, 999),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(resources: serde_json::Value) -> core::Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "web-1", "namespace": "shop", "uid": "11112222-3333-4444-5555-666677778888"},
            "spec": {"containers": [{"name": "web", "image": "i:1", "resources": resources,
                "command": ["run", "$(A)"], "env": [{"name": "A", "value": "x"}],
                "ports": [{"containerPort": 80, "hostPort": 8080}, {"containerPort": 81}]}]}
        }))
        .expect("a pod")
    }

    struct EmptyObjectSource;
    impl PodObjectSource for EmptyObjectSource {
        fn config_map(&self, _: &str) -> Option<core::ConfigMap> {
            None
        }
        fn secret(&self, _: &str) -> Option<core::Secret> {
            None
        }
        fn services(&self) -> Vec<core::Service> {
            Vec::new()
        }
    }

    #[test]
    fn qos_class_follows_requests_and_limits() {
        for (resources, expect) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}}), "Guaranteed"),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}}),
                "Guaranteed",
            ),
            (json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}), "Burstable"),
        ] {
            assert_eq!(qos_class(&pod(resources.clone())), expect, "{resources}");
        }
    }

    #[test]
    fn sandbox_and_container_configs_follow_the_pod_spec() {
        let pod = pod(json!({"limits": {"cpu": "500m", "memory": "64Mi"}}));
        let address = Ipv4Addr::new(10, 1, 0, 5);
        let box_spec = sandbox_config("abcd", &pod, "abcd-pods", Some(address), 2, &EmptyObjectSource).expect("a spec");
        assert_eq!(box_spec.name, "abcd_POD_web-1_shop_111122223333_2");
        assert_eq!(box_spec.ports.len(), 1);
        assert_eq!(box_spec.labels[label::ADDRESS], "10.1.0.5");
        let facts = DownwardApiValues::default();
        let context = ContainerCreateContext {
            hash: "abcd",
            sandbox_id: "s",
            target_id: None,
            attempt: 1,
            back_off_step: 3,
            downward_api: &facts,
            mounts: Vec::new(),
            security: SecurityContextInputs::default(),
        };
        let desired = &pod.spec.as_ref().expect("spec").containers[0];
        let environment = crate::spec::env::build(&pod, desired, &facts, &EmptyObjectSource).expect("an environment");
        let spec = container_config(&pod, desired, context, &environment, &EmptyObjectSource).expect("a spec");
        assert_eq!(spec.entrypoint, Some(vec!["run".to_owned(), "x".to_owned()]));
        assert_eq!(spec.args, Some(Vec::new()));
        assert_eq!(
            (spec.resources.cpu_shares, spec.resources.cpu_quota, spec.resources.memory),
            (Some(512), Some(50_000), Some(64 << 20))
        );
        assert_eq!(spec.labels[label::BACK_OFF_STEP], "3");
        assert_eq!(spec.processes, PidNamespaceMode::Private);
    }

    #[test]
    fn pid_namespace_follows_the_pod_spec() {
        let mut pod = pod(json!({}));
        let mut seen = |change: fn(&mut core::PodSpec), target_id| {
            let spec = pod.spec.as_mut().expect("spec");
            (spec.host_pid, spec.share_process_namespace) = (None, None);
            change(spec);
            let facts = DownwardApiValues::default();
            let context = ContainerCreateContext {
                hash: "abcd",
                sandbox_id: "s",
                target_id,
                attempt: 0,
                back_off_step: 0,
                downward_api: &facts,
                mounts: Vec::new(),
                security: SecurityContextInputs::default(),
            };
            let desired = pod.spec.as_ref().expect("spec").containers[0].clone();
            let made = container_config(&pod, &desired, context, &ContainerEnvironment::default(), &EmptyObjectSource)
                .expect("a spec");
            let sandbox = sandbox_config("abcd", &pod, "b", None, 0, &EmptyObjectSource).expect("a spec");
            (sandbox.processes, made.processes)
        };
        let of = |id: &str| PidNamespaceMode::Container(id.to_owned());
        assert_eq!(seen(|_| {}, None), (PidNamespaceMode::Private, PidNamespaceMode::Private));
        assert_eq!(seen(|_| {}, Some("t")), (PidNamespaceMode::Private, of("t")));
        assert_eq!(seen(|spec| spec.host_pid = Some(true), None), (PidNamespaceMode::Host, PidNamespaceMode::Host));
        assert_eq!(seen(|spec| spec.share_process_namespace = Some(true), None), (PidNamespaceMode::Private, of("s")));
    }

    #[test]
    fn the_containers_of_a_pod_share_half_of_the_threads() {
        let mut pod = pod(json!({}));
        assert_eq!(pids_limit(&pod, 32_768), 16_384);
        pod.spec.as_mut().expect("spec").containers.resize(4, core::Container::default());
        assert_eq!(pids_limit(&pod, 32_768), 4096);
    }
}
