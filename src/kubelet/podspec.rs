//! From a pod to what the engine is asked to create. Pure.
//!
//! Not here: volumes' contents (`volumes`) and when anything is created (`plan`).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1 as core;
use objects::quantity;

use crate::env::{Environment, Facts, Source};
use crate::naming;
use crate::plan::spec_hash;
use crate::runtime::{Mount, Network, Port, Processes, Resources, Spec, label};
use crate::security::{self, Known};
use crate::{hook, roles};

/// More cores than any machine has: a greater limit is none.
const CPU_MILLI_MAX: i64 = 100_000_000;
/// The share of the node's threads that one pod may use.
const POD_THREADS_PERCENT: u64 = 50;

/// The first characters of the names of everything that this node makes: a hash of cluster and node.
pub fn short_hash(cluster_id: &str, node_uid: &str) -> String {
    let text = format!("{cluster_id}/{node_uid}");
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..4])
}

pub fn uid(pod: &core::Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
pub fn name(pod: &core::Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}
pub fn namespace(pod: &core::Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("default")
}
pub fn host_network(pod: &core::Pod) -> bool {
    flag(pod, |spec| spec.host_network)
}

fn flag(pod: &core::Pod, of: impl Fn(&core::PodSpec) -> Option<bool>) -> bool {
    pod.spec.as_ref().and_then(of).unwrap_or(false)
}

/// A container of the pod, of whichever kind.
pub fn find(pod: &core::Pod, name: &str) -> Option<core::Container> {
    let own = roles::mains(pod).iter().chain(roles::inits(pod)).find(|container| container.name == name).cloned();
    own.or_else(|| ephemeral(pod).iter().find(|container| container.name == name).map(as_container))
}

/// Returns the number of the pod's containers of all kinds.
pub fn container_count(pod: &core::Pod) -> usize {
    roles::mains(pod).len() + roles::inits(pod).len() + ephemeral(pod).len()
}

/// Returns the most processes and threads for one container of the pod, on a node that allows `node_threads`.
///
/// Docker has no cgroup for a pod, so the containers that can run at the same time share the pod's limit equally.
pub fn pids_limit(pod: &core::Pod, node_threads: u64) -> i64 {
    let containers = (roles::lasting(pod).count() + ephemeral(pod).len()).max(1) as u64;
    i64::try_from(node_threads.saturating_mul(POD_THREADS_PERCENT) / 100 / containers).unwrap_or(i64::MAX).max(1)
}

pub fn ephemeral(pod: &core::Pod) -> &[core::EphemeralContainer] {
    pod.spec.as_ref().and_then(|spec| spec.ephemeral_containers.as_deref()).unwrap_or_default()
}

/// What the engine makes of an ephemeral container: what else one could say is refused.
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

/// The container whose processes an ephemeral one shall see.
pub fn target<'a>(pod: &'a core::Pod, name: &str) -> Option<&'a str> {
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

/// The sandbox: the network namespace, its address and the ports published on the host. An error is the message of
/// FailedCreatePodSandBox.
pub fn sandbox(
    hash: &str,
    pod: &core::Pod,
    bridge: &str,
    address: Option<Ipv4Addr>,
    attempt: u32,
    source: &dyn Source,
) -> Result<Spec, String> {
    let mut labels = labels(pod, label::SANDBOX, attempt);
    let network = match address {
        Some(address) => {
            labels.insert(label::ADDRESS.to_owned(), address.to_string());
            Network::Bridge { name: bridge.to_owned(), address }
        }
        None => Network::Host,
    };
    Ok(Spec {
        name: container_name(hash, pod, "POD", attempt),
        image: crate::images::sandbox(),
        labels,
        hostname: if address.is_some() { naming::hostname(pod)? } else { String::new() },
        ports: if address.is_some() { host_ports(pod).collect() } else { Vec::new() },
        network,
        processes: if flag(pod, |spec| spec.host_pid) { Processes::Host } else { Processes::Own },
        host_ipc: flag(pod, |spec| spec.host_ipc),
        resources: Resources { cpu_shares: Some(2), ..Resources::default() },
        sysctls: security::sysctls(pod),
        runtime: runtime(pod, source)?,
        ..Spec::default()
    })
}

pub fn host_ports(pod: &core::Pod) -> impl Iterator<Item = Port> {
    roles::lasting(pod).flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
        Some(Port {
            container: u16::try_from(port.container_port).ok()?,
            host: port.host_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)?,
            protocol: port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        })
    })
}

/// The engine's runtime that the pod's RuntimeClass names; empty: the default one.
fn runtime(pod: &core::Pod, source: &dyn Source) -> Result<String, String> {
    let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).filter(|name| !name.is_empty());
    class.map_or(Ok(String::new()), |name| {
        source.runtime_handler(name).ok_or_else(|| format!("RuntimeClass {name:?} not found"))
    })
}

/// A container that never runs: only the files of its image are wanted.
pub fn reader(hash: &str, pod: &core::Pod, image: &str) -> Spec {
    let name = format!("{}_{:08x}", container_name(hash, pod, "FILES", 0), rand::random::<u32>());
    let program = Some(vec!["/none".to_owned()]);
    Spec { name, image: image.to_owned(), labels: labels(pod, label::FILES, 0), entrypoint: program, ..Spec::default() }
}

/// Where one container stands in the pod's life.
pub struct Place<'a> {
    pub hash: &'a str,
    pub sandbox_id: &'a str,
    /// The container whose processes it sees beside its own.
    pub target_id: Option<&'a str>,
    pub attempt: u32,
    pub step: u32,
    pub facts: &'a Facts,
    pub mounts: Vec<Mount>,
    pub known: Known<'a>,
}

/// An app container. An error is the message of CreateContainerConfigError.
pub fn container(
    pod: &core::Pod,
    wanted: &core::Container,
    place: Place<'_>,
    environment: &Environment,
    source: &dyn Source,
) -> Result<Spec, String> {
    let mut labels = labels(pod, &wanted.name, place.attempt);
    labels.insert(label::SPEC_HASH.to_owned(), spec_hash(wanted));
    labels.insert(label::STEP.to_owned(), place.step.to_string());
    labels.insert(label::SANDBOX_ID.to_owned(), place.sandbox_id.to_owned());
    labels.extend(roles::role(pod, &wanted.name).label().map(|role| (label::ROLE.to_owned(), role)));
    labels.extend(hook::labels(wanted));
    labels.insert(
        label::RESOURCES.to_owned(),
        serde_json::json!(wanted.resources.clone().unwrap_or_default()).to_string(),
    );
    let memory_request = amount(wanted, "requests", "memory").map_or(0, quantity::value);
    let mut spec = Spec {
        name: container_name(place.hash, pod, &wanted.name, place.attempt),
        image: wanted.image.clone().unwrap_or_default(),
        labels,
        entrypoint: environment.command.clone(),
        args: environment.args.clone(),
        env: environment.variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        working_dir: wanted.working_dir.clone().filter(|dir| !dir.is_empty()),
        mounts: place.mounts,
        network: Network::Of(place.sandbox_id.to_owned()),
        processes: match place.target_id {
            Some(target) => Processes::Of(target.to_owned()),
            None if flag(pod, |spec| spec.host_pid) => Processes::Host,
            None if flag(pod, |spec| spec.share_process_namespace) => Processes::Of(place.sandbox_id.to_owned()),
            None => Processes::Own,
        },
        host_ipc: flag(pod, |spec| spec.host_ipc),
        host_uts: host_network(pod),
        resources: resources(wanted),
        oom_score_adj: Some(oom_score(qos_class(pod), memory_request, place.facts.node.memory_bytes)),
        tty: wanted.tty.unwrap_or(false),
        stdin: wanted.stdin.unwrap_or(false),
        stdin_once: wanted.stdin_once.unwrap_or(false),
        runtime: runtime(pod, source)?,
        stop_signal: wanted.lifecycle.as_ref().and_then(|hooks| hooks.stop_signal.clone()),
        ..Spec::default()
    };
    // Docker keeps an image's CMD when only the entrypoint is replaced; Kubernetes drops it.
    if spec.entrypoint.is_some() && spec.args.is_none() {
        spec.args = Some(Vec::new());
    }
    security::apply(pod, wanted, place.known, &mut spec)?;
    Ok(spec)
}

fn amount<'a>(container: &'a core::Container, kind: &str, name: &str) -> Option<&'a str> {
    let resources = container.resources.as_ref()?;
    let all = if kind == "limits" { &resources.limits } else { &resources.requests };
    all.as_ref()?.get(name).map(|quantity| quantity.0.as_str())
}

/// What its requests and limits are to the kernel.
pub fn resources(wanted: &core::Container) -> Resources {
    let cpu = |kind| amount(wanted, kind, "cpu").map(|text| quantity::milli(text).min(CPU_MILLI_MAX));
    Resources {
        cpu_shares: Some(cpu("requests").or(cpu("limits")).map_or(2, |milli| (milli * 1024 / 1000).clamp(2, 262_144))),
        cpu_quota: cpu("limits").filter(|milli| *milli > 0).map(|milli| (milli * 100).max(1000)),
        memory: amount(wanted, "limits", "memory").map(quantity::value).filter(|bytes| *bytes > 0),
    }
}

/// Guaranteed, Burstable or BestEffort.
pub fn qos_class(pod: &core::Pod) -> &'static str {
    let mut any = false;
    let mut guaranteed = !roles::mains(pod).is_empty();
    for container in roles::mains(pod).iter().chain(roles::inits(pod)) {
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

/// How readily the kernel ends the container when memory is short, in Kubernetes' order. Never below zero: engines without
/// CAP_SYS_RESOURCE cannot start such a container at all.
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

    struct Nothing;
    impl Source for Nothing {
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
    fn classes() {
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
    fn specs() {
        let pod = pod(json!({"limits": {"cpu": "500m", "memory": "64Mi"}}));
        let address = Ipv4Addr::new(10, 1, 0, 5);
        let box_spec = sandbox("abcd", &pod, "abcd-pods", Some(address), 2, &Nothing).expect("a spec");
        assert_eq!(box_spec.name, "abcd_POD_web-1_shop_111122223333_2");
        assert_eq!(box_spec.ports.len(), 1);
        assert_eq!(box_spec.labels[label::ADDRESS], "10.1.0.5");
        let facts = Facts::default();
        let place = Place {
            hash: "abcd",
            sandbox_id: "s",
            target_id: None,
            attempt: 1,
            step: 3,
            facts: &facts,
            mounts: Vec::new(),
            known: Known::default(),
        };
        let wanted = &pod.spec.as_ref().expect("spec").containers[0];
        let environment = crate::env::build(&pod, wanted, &facts, &Nothing).expect("an environment");
        let spec = container(&pod, wanted, place, &environment, &Nothing).expect("a spec");
        assert_eq!(spec.entrypoint, Some(vec!["run".to_owned(), "x".to_owned()]));
        assert_eq!(spec.args, Some(Vec::new()));
        assert_eq!(
            (spec.resources.cpu_shares, spec.resources.cpu_quota, spec.resources.memory),
            (Some(512), Some(50_000), Some(64 << 20))
        );
        assert_eq!(spec.labels[label::STEP], "3");
        assert_eq!(spec.processes, Processes::Own);
    }

    #[test]
    fn whose_processes_a_container_sees() {
        let mut pod = pod(json!({}));
        let mut seen = |change: fn(&mut core::PodSpec), target_id| {
            let spec = pod.spec.as_mut().expect("spec");
            (spec.host_pid, spec.share_process_namespace) = (None, None);
            change(spec);
            let facts = Facts::default();
            let place = Place {
                hash: "abcd",
                sandbox_id: "s",
                target_id,
                attempt: 0,
                step: 0,
                facts: &facts,
                mounts: Vec::new(),
                known: Known::default(),
            };
            let wanted = pod.spec.as_ref().expect("spec").containers[0].clone();
            let made = container(&pod, &wanted, place, &Environment::default(), &Nothing).expect("a spec");
            let sandbox = sandbox("abcd", &pod, "b", None, 0, &Nothing).expect("a spec");
            (sandbox.processes, made.processes)
        };
        let of = |id: &str| Processes::Of(id.to_owned());
        assert_eq!(seen(|_| {}, None), (Processes::Own, Processes::Own));
        assert_eq!(seen(|_| {}, Some("t")), (Processes::Own, of("t")));
        assert_eq!(seen(|spec| spec.host_pid = Some(true), None), (Processes::Host, Processes::Host));
        assert_eq!(seen(|spec| spec.share_process_namespace = Some(true), None), (Processes::Own, of("s")));
    }

    #[test]
    fn the_containers_of_a_pod_share_half_of_the_threads() {
        let mut pod = pod(json!({}));
        assert_eq!(pids_limit(&pod, 32_768), 16_384);
        pod.spec.as_mut().expect("spec").containers.resize(4, core::Container::default());
        assert_eq!(pids_limit(&pod, 32_768), 4096);
    }
}
