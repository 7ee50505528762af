//! Reads the fields of a pod, and derives its names, resources and QoS class from them. Does no IO.

use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::annotations::MIRROR;
use objects::quantity;
use objects::typed::TypedJson as _;
use serde_json::Value;

use crate::runtime::ContainerHostPort;
use crate::spec::roles;

/// The share of the node's threads that one pod may use.
const POD_THREADS_PERCENT: u64 = 50;

/// The beginning of the UID of a pod that the kubelet runs as a test. The masters do not know such a pod.
pub const TEST_UID_PREFIX: &str = "test-pod-";

/// Returns whether the kubelet runs this pod as a test.
pub fn is_test(pod: &core::Pod) -> bool {
    uid(pod).starts_with(TEST_UID_PREFIX)
}

/// Returns the pod as a JSON object whose only field is `spec`.
pub fn to_json(pod: &core::Pod) -> Value {
    let spec = pod.spec.as_ref().map_or(Value::Null, core::PodSpec::to_json);
    Value::from_iter([("spec", spec)])
}

/// Returns whether the pod comes from a manifest file on the node.
pub fn is_static(pod: &core::Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR))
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

/// Returns a Boolean field of the pod spec, which is false by default.
pub fn flag(pod: &core::Pod, of: impl Fn(&core::PodSpec) -> Option<bool>) -> bool {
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

/// Returns a hash of the container's name and image. A change of the hash restarts the container.
pub fn spec_hash(container: &core::Container) -> String {
    let text = format!("{}\0{}", container.name, container.image.as_deref().unwrap_or_default());
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..8])
}

/// Returns the number of the pod's containers of all kinds.
pub fn container_count(pod: &core::Pod) -> usize {
    roles::main_containers(pod).len() + roles::init_containers(pod).len() + ephemeral(pod).len()
}

/// Returns the maximum number of processes and threads for one container of the pod, on a node that allows
/// `node_threads`.
///
/// The containers that can run at the same time share the pod's limit equally, so that it also holds without a cgroup
/// for the pod.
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
        volume_devices: ephemeral.volume_devices,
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

/// Returns the host ports of the pod's main and sidecar containers.
pub fn host_ports(pod: &core::Pod) -> impl Iterator<Item = ContainerHostPort> {
    roles::long_running_containers(pod).flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
        let host_ip = port.host_ip.as_deref().unwrap_or_default();
        Some(ContainerHostPort {
            container: u16::try_from(port.container_port).ok()?,
            host: port.host_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)?,
            protocol: port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
            // An IPv6 address has many spellings.
            host_ip: host_ip
                .parse::<IpAddr>()
                .map_or_else(|_| host_ip.to_owned(), |address| address.to_canonical().to_string()),
        })
    })
}

/// Returns the container's quantity of one resource. `kind` is `requests` or `limits`.
pub fn amount<'a>(container: &'a core::Container, kind: &str, name: &str) -> Option<&'a str> {
    stated_amount(container.resources.as_ref()?, kind, name)
}

/// Like [`amount`], for the pod-level `resources`.
pub fn pod_amount<'a>(pod: &'a core::Pod, kind: &str, name: &str) -> Option<&'a str> {
    stated_amount(pod.spec.as_ref()?.resources.as_ref()?, kind, name)
}

/// Like [`amount`], for any requests and limits.
pub fn stated_amount<'a>(resources: &'a core::ResourceRequirements, kind: &str, name: &str) -> Option<&'a str> {
    let all = if kind == "limits" { &resources.limits } else { &resources.requests };
    all.as_ref()?.get(name).map(|quantity| quantity.0.as_str())
}

/// Returns the pod's QoS class: `Guaranteed`, `Burstable` or `BestEffort`. Pod-level `resources` decide it alone.
pub fn qos_class(pod: &core::Pod) -> &'static str {
    let is_stated = |kind: &&str| ["cpu", "memory"].iter().any(|name| pod_amount(pod, kind, name).is_some());
    let all = if ["requests", "limits"].iter().any(is_stated) {
        vec![pod.spec.as_ref().and_then(|spec| spec.resources.as_ref())]
    } else {
        let containers = roles::main_containers(pod).iter().chain(roles::init_containers(pod));
        containers.map(|container| container.resources.as_ref()).collect()
    };

    let mut any = false;
    let mut guaranteed = !roles::main_containers(pod).is_empty();
    for resources in all {
        for name in ["cpu", "memory"] {
            let milli = |kind: &str| stated_amount(resources?, kind, name).map(quantity::milli);
            let limit = milli("limits").filter(|amount| *amount > 0);
            let request = milli("requests").filter(|amount| *amount > 0);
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

/// Returns the number of the container's port with this name.
pub fn named_port(container: &core::Container, name: &str) -> Option<i32> {
    let port = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name))?;
    Some(port.container_port)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::json;

    /// Returns a pod with one container that has these resources.
    pub fn pod(resources: serde_json::Value) -> core::Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "web-1", "namespace": "shop", "uid": "11112222-3333-4444-5555-666677778888"},
            "spec": {"containers": [{"name": "web", "image": "i:1", "resources": resources,
                "command": ["run", "$(A)"], "env": [{"name": "A", "value": "x"}],
                "ports": [{"containerPort": 80, "hostPort": 8080}, {"containerPort": 81}]}]}
        }))
        .expect("a pod")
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
            let spec = json!({"containers": [{"name": "web"}], "resources": resources});
            let pod_level: core::Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
            assert_eq!(qos_class(&pod_level), expect, "{spec}");
        }
    }

    #[test]
    fn a_host_ip_has_one_spelling() {
        for (written, expected) in [("::ffff:10.0.0.1", "10.0.0.1"), ("FD00:0::01", "fd00::1"), ("", "")] {
            let ports = json!([{"containerPort": 80, "hostPort": 8080, "hostIP": written}]);
            let spec = json!({"containers": [{"name": "web", "ports": ports}]});
            let pod: core::Pod = serde_json::from_value(json!({"spec": spec})).expect("a pod");
            assert_eq!(Vec::from_iter(host_ports(&pod).map(|port| port.host_ip)), [expected]);
        }
    }

    #[test]
    fn the_containers_of_a_pod_share_half_of_the_threads() {
        let mut pod = pod(json!({}));
        assert_eq!(pids_limit(&pod, 32_768), 16_384);
        pod.spec.as_mut().expect("spec").containers.resize(4, core::Container::default());
        assert_eq!(pids_limit(&pod, 32_768), 4096);
    }
}
