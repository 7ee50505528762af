//! Translates a pod spec into sandbox and container configurations for the container runtime. Does no IO.
//!
//! The volume modules prepare the mounts, and `plan` decides when containers are created.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::runtime::{
    ContainerConfig, ContainerMount, ExportRequest, PidNamespaceMode, PodSandboxConfig, SandboxNetwork, label,
};
use crate::spec::dns::{self, HostnameTooLong};
use crate::spec::env::{ExpandedProcess, ObjectSource};
use crate::spec::podspec::{flag, host_network, host_ports, name, named_port, namespace, spec_hash, uid};
use crate::spec::security::{self, SecurityContextError, SecurityContextInputs};
use crate::spec::{oom_score, resources, roles};

/// The reason why a sandbox or container cannot be configured from its pod spec.
#[derive(Debug, thiserror::Error)]
pub enum ContainerConfigError {
    /// The pod's RuntimeClass is not assigned to this node. It may arrive later.
    #[error("RuntimeClass {0:?} not found")]
    RuntimeClassNotFound(String),
    /// The pod's hostname is too long.
    #[error(transparent)]
    Hostname(#[from] HostnameTooLong),
    /// The container violates its security context.
    #[error(transparent)]
    SecurityContext(#[from] SecurityContextError),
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

/// Builds the configuration of the pod's sandbox, without its volumes and its cgroup parent. `network` is `None` for a
/// host network pod.
///
/// # Errors
/// Fails if the hostname is too long or the pod's RuntimeClass is missing.
pub fn sandbox_config(
    hash: &str,
    pod: &core::Pod,
    network: Option<SandboxNetwork>,
    attempt: u32,
    source: &dyn ObjectSource,
) -> Result<PodSandboxConfig, ContainerConfigError> {
    let mut labels = labels(pod, label::SANDBOX, attempt);
    labels.extend(network.as_ref().map(|network| (label::ADDRESS.to_owned(), network.address.to_string())));
    Ok(PodSandboxConfig {
        name: container_name(hash, pod, "POD", attempt),
        labels,
        hostname: if network.is_some() { dns::hostname(pod)? } else { String::new() },
        ports: if network.is_some() { host_ports(pod).collect() } else { Vec::new() },
        network,
        host_pid: flag(pod, |spec| spec.host_pid),
        host_ipc: flag(pod, |spec| spec.host_ipc),
        sysctls: security::sysctls(pod),
        volumes: Vec::new(),
        cpu_shares: sandbox_cpu_shares(pod),
        cgroup_parent: None,
        runtime_handler: runtime_handler(pod, source)?,
    })
}

/// Returns the highest CPU weight of the pod's containers.
///
/// The runtime sets a sandbox up inside the sandbox's cgroup. Kubernetes gives that cgroup the lowest weight, which
/// would starve the start on a busy node that has no cgroups for pods.
fn sandbox_cpu_shares(pod: &core::Pod) -> Option<i64> {
    let containers = roles::main_containers(pod).iter().chain(roles::init_containers(pod));
    containers.filter_map(|container| resources::for_container(pod, container).cpu_shares).max()
}

/// Returns the runtime handler of the pod's RuntimeClass, or an empty string for the default handler.
fn runtime_handler(pod: &core::Pod, source: &dyn ObjectSource) -> Result<String, ContainerConfigError> {
    let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).filter(|name| !name.is_empty());
    class.map_or(Ok(String::new()), |name| {
        source.runtime_handler(name).ok_or_else(|| ContainerConfigError::RuntimeClassNotFound(name.to_owned()))
    })
}

/// Builds the request to export `path` of an image for the pod, in an archive of at most `max_bytes`.
pub fn image_export(hash: &str, pod: &core::Pod, image: &str, path: &str, max_bytes: u64) -> ExportRequest {
    ExportRequest {
        image: image.to_owned(),
        path: path.to_owned(),
        max_bytes,
        name: format!("{}_{:08x}", container_name(hash, pod, "FILES", 0), rand::random::<u32>()),
        labels: labels(pod, label::FILES, 0),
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
    /// The node's memory capacity in bytes, for the OOM score.
    pub node_memory_bytes: i64,
    /// The container's prepared volume and file mounts.
    pub mounts: Vec<ContainerMount>,
    /// Node-local inputs for the container's security context.
    pub security: SecurityContextInputs<'a>,
}

/// Builds the configuration of a main, init or ephemeral container.
///
/// # Errors
/// Fails if the pod's RuntimeClass is missing or the container violates its security context.
pub fn container_config(
    pod: &core::Pod,
    desired: &core::Container,
    context: ContainerCreateContext<'_>,
    environment: &ExpandedProcess,
    source: &dyn ObjectSource,
) -> Result<ContainerConfig, ContainerConfigError> {
    let mut labels = labels(pod, &desired.name, context.attempt);
    labels.insert(label::SPEC_HASH.to_owned(), spec_hash(desired));
    labels.insert(label::BACK_OFF_STEP.to_owned(), context.back_off_step.to_string());
    labels.insert(label::SANDBOX_ID.to_owned(), context.sandbox_id.to_owned());
    labels.extend(roles::role(pod, &desired.name).label().map(|role| (label::ROLE.to_owned(), role)));
    labels.extend(hook_labels(desired));
    labels.insert(
        label::RESOURCES.to_owned(),
        serde_json::json!(desired.resources.clone().unwrap_or_default()).to_string(),
    );
    let mut spec = ContainerConfig {
        name: container_name(context.hash, pod, &desired.name, context.attempt),
        image: desired.image.clone().unwrap_or_default(),
        labels,
        entrypoint: environment.command.clone(),
        args: environment.args.clone(),
        env: environment.variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        working_dir: desired.working_dir.clone().filter(|dir| !dir.is_empty()),
        mounts: context.mounts,
        sandbox_id: Some(context.sandbox_id.to_owned()),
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
        resources: resources::for_container(pod, desired),
        oom_score_adj: Some(oom_score::adjustment(pod, desired, context.node_memory_bytes)),
        tty: desired.tty.unwrap_or(false),
        stdin: desired.stdin.unwrap_or(false),
        stdin_once: desired.stdin_once.unwrap_or(false),
        runtime_handler: runtime_handler(pod, source)?,
        stop_signal: desired.lifecycle.as_ref().and_then(|hooks| hooks.stop_signal.clone()),
        ..ContainerConfig::default()
    };
    // A runtime may keep an image's CMD when only the entrypoint is replaced; Kubernetes drops it.
    if spec.entrypoint.is_some() && spec.args.is_none() {
        spec.args = Some(Vec::new());
    }
    security::apply(pod, desired, context.security, &mut spec)?;
    Ok(spec)
}

/// Returns the labels that store a container's lifecycle hooks, with named ports resolved to numbers.
pub fn hook_labels(desired: &core::Container) -> impl Iterator<Item = (String, String)> {
    let hooks = desired.lifecycle.clone().unwrap_or_default();
    let hooks = [(label::POST_START, hooks.post_start), (label::PRE_STOP, hooks.pre_stop)];
    hooks.into_iter().filter_map(|(key, hook)| {
        let mut hook = hook?;
        if let Some(get) = &mut hook.http_get
            && let IntOrString::String(port) = &get.port
            && let Some(number) = named_port(desired, port)
        {
            get.port = IntOrString::Int(number);
        }
        Some((key.to_owned(), serde_json::to_string(&hook).ok()?))
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::json;

    use super::*;
    use crate::spec::podspec::tests::pod;

    struct EmptySource;

    impl ObjectSource for EmptySource {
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
    fn sandbox_and_container_configs_follow_the_pod_spec() {
        let pod = pod(json!({"limits": {"cpu": "500m", "memory": "64Mi"}}));
        let network = SandboxNetwork { bridge: "abcd-pods".into(), address: Ipv4Addr::new(10, 1, 0, 5) };
        let box_spec = sandbox_config("abcd", &pod, Some(network), 2, &EmptySource).expect("a spec");
        assert_eq!(box_spec.name, "abcd_POD_web-1_shop_111122223333_2");
        assert_eq!(box_spec.ports.len(), 1);
        assert_eq!(box_spec.labels[label::ADDRESS], "10.1.0.5");
        let facts = crate::spec::env::DownwardApiValues::default();
        let context = ContainerCreateContext {
            hash: "abcd",
            sandbox_id: "s",
            target_id: None,
            attempt: 1,
            back_off_step: 3,
            node_memory_bytes: 1 << 30,
            mounts: Vec::new(),
            security: SecurityContextInputs::default(),
        };
        let desired = &pod.spec.as_ref().expect("spec").containers[0];
        let environment =
            crate::spec::env::build(&pod, desired, &facts, &Default::default(), &EmptySource).expect("an environment");
        let spec = container_config(&pod, desired, context, &environment, &EmptySource).expect("a spec");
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
    fn sandbox_has_the_highest_cpu_weight_of_its_containers() {
        let weight = |pod: &core::Pod| sandbox_config("abcd", pod, None, 0, &EmptySource).expect("a spec").cpu_shares;
        assert_eq!(weight(&pod(json!({}))), Some(2));
        let mut pod = pod(json!({"requests": {"cpu": "250m"}}));
        assert_eq!(weight(&pod), Some(256));

        let init = json!([{"name": "migrate", "resources": {"requests": {"cpu": "1"}}}]);
        pod.spec.as_mut().expect("spec").init_containers = serde_json::from_value(init).expect("containers");
        assert_eq!(weight(&pod), Some(1024));
    }

    #[test]
    fn pid_namespace_follows_the_pod_spec() {
        let mut pod = pod(json!({}));
        let mut seen = |change: fn(&mut core::PodSpec), target_id| {
            let spec = pod.spec.as_mut().expect("spec");
            (spec.host_pid, spec.share_process_namespace) = (None, None);
            change(spec);
            let context = ContainerCreateContext {
                hash: "abcd",
                sandbox_id: "s",
                target_id,
                attempt: 0,
                back_off_step: 0,
                node_memory_bytes: 1 << 30,
                mounts: Vec::new(),
                security: SecurityContextInputs::default(),
            };
            let desired = pod.spec.as_ref().expect("spec").containers[0].clone();
            let made =
                container_config(&pod, &desired, context, &ExpandedProcess::default(), &EmptySource).expect("a spec");
            let sandbox = sandbox_config("abcd", &pod, None, 0, &EmptySource).expect("a spec");
            (sandbox.host_pid, made.processes)
        };
        let of = |id: &str| PidNamespaceMode::Container(id.to_owned());
        assert_eq!(seen(|_| {}, None), (false, PidNamespaceMode::Private));
        assert_eq!(seen(|_| {}, Some("t")), (false, of("t")));
        assert_eq!(seen(|spec| spec.host_pid = Some(true), None), (true, PidNamespaceMode::Host));
        assert_eq!(seen(|spec| spec.share_process_namespace = Some(true), None), (false, of("s")));
    }
}
