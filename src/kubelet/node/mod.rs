//! Builds and reports the Node object: capacity, addresses, conditions and images.
//!
//! **Invariant:** a condition keeps its transition time while its status is unchanged. The object is sent again only
//! when something other than a heartbeat time has changed, or after `STATUS_REPORT_INTERVAL`.

pub(crate) mod address;
pub(crate) mod certificate;
pub(crate) mod health;
pub(crate) mod ownership;
pub(crate) mod problems;
pub(crate) mod shutdown;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::net::IpAddr;

use base::health::Conditions;
use jiff::Timestamp;
use objects::quantity::Quantity;
use rpc::node_problems::NodeCheck;
use rpc::pki::NodeCertificateReport;
use serde_json::{Value, json};

use crate::config::{Config, KUBELET_VERSION, NodePolicy};
use crate::host::{ARCHITECTURE, HostStats, HostSystemIdentifiers};
use crate::network::bridge_manager::PodBridgeError;
use crate::runtime::{self, ContainerRuntimeInfo};
use crate::spec::env::NodeResourceAmounts;

/// The identity, capacity and allocatable resources that a node reports in its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineInfo {
    /// Machine identifiers for `status.nodeInfo`.
    pub identity: HostSystemIdentifiers,
    /// Total resources of the node, for `status.capacity`.
    pub capacity: NodeResourceAmounts,
    /// Resources available to pods: the capacity minus reserved resources and eviction thresholds.
    pub allocatable: NodeResourceAmounts,
    /// Maximum number of pods on the node.
    pub pods: u32,
    /// Whether the kernel can discard pending NFS writes.
    pub can_fence_nfs: bool,
}

impl MachineInfo {
    /// Computes capacity and allocatable resources from the host's statistics and the kubelet's configuration.
    pub fn new(identity: HostSystemIdentifiers, stats: &HostStats, config: &Config) -> MachineInfo {
        let signed = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
        let capacity = NodeResourceAmounts {
            cpu_millis: signed(config.capacity.cpu_millis.unwrap_or(stats.cores * 1000)),
            memory_bytes: signed(config.capacity.memory_bytes.unwrap_or(stats.memory_bytes)),
            disk_bytes: signed(stats.disk_bytes),
        };
        let mut machine = MachineInfo { identity, capacity, allocatable: capacity, pods: 0, can_fence_nfs: false };
        machine.apply_policy(config);
        machine
    }

    /// Computes the allocatable resources and the pod capacity from the current policy.
    fn apply_policy(&mut self, config: &Config) {
        let NodePolicy { max_pods, reserved, pressure, .. } = *config.policy.borrow();
        // The memory eviction threshold applies to the whole machine, so it is not subtracted from an overridden
        // capacity.
        let free = if config.capacity.memory_bytes.is_none() { pressure.memory_bytes } else { 0 };
        let rest = |all: i64, kept: u64| all.saturating_sub_unsigned(kept).max(0);

        let NodeResourceAmounts { cpu_millis, memory_bytes, disk_bytes } = self.capacity;
        self.allocatable = NodeResourceAmounts {
            cpu_millis: rest(cpu_millis, reserved.cpu_millis),
            memory_bytes: rest(memory_bytes, reserved.memory_bytes.saturating_add(free)),
            disk_bytes: rest(disk_bytes, pressure.disk_bytes(disk_bytes.unsigned_abs())),
        };
        self.pods = max_pods;
    }

    /// Limits the pod capacity to the addresses of the node's pod CIDR, once that is known.
    fn limited_to(&self, pod_cidr: Option<ipnet::Ipv4Net>) -> MachineInfo {
        let addresses = pod_cidr.map_or(u32::MAX, crate::runtime::network::pod_addresses);
        MachineInfo { pods: self.pods.min(addresses), ..self.clone() }
    }

    fn resources(&self, amounts: NodeResourceAmounts) -> Value {
        json!({
            "cpu": Quantity::from_milli(amounts.cpu_millis.into()).to_string(),
            "memory": format!("{}Ki", amounts.memory_bytes / 1024),
            "ephemeral-storage": format!("{}Ki", amounts.disk_bytes / 1024),
            "pods": self.pods.to_string(),
        })
    }
}

/// The current health of the node, from which its conditions are derived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// The problems that the kubelet and the proxy have raised.
    pub problems: Conditions<NodeCheck>,
    /// Error from the container runtime, or `None` if it is healthy.
    pub runtime_error: Option<runtime::Error>,
    /// Error from the pod network setup, or `None` if the network is ready.
    pub network_error: Option<PodBridgeError>,
    /// Whether the node is under memory pressure.
    pub memory_pressure: bool,
    /// Whether the node is under disk pressure.
    pub disk_pressure: bool,
    /// Whether the node is running out of process IDs.
    pub pid_pressure: bool,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: bool,
}

/// Key of the Node annotation that describes the node's certificate as JSON.
const CERTIFICATE_ANNOTATION: &str = "hactl.io/certificate";

/// Builds the Node object. `since` holds the status and last transition time of each condition.
pub fn build_node(
    config: &Config,
    machine: &MachineInfo,
    info: &ContainerRuntimeInfo,
    host_ips: &[IpAddr],
    health: &NodeHealth,
    certificate: &NodeCertificateReport,
    since: &mut BTreeMap<String, (String, String)>,
) -> Value {
    let now = Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default().to_string();
    let mut condition = |kind: &str, status: bool, reason: &str, message: &str| {
        let status = if status { "True" } else { "False" };
        let entry = since.entry(kind.to_owned()).or_insert_with(|| (status.to_owned(), now.clone()));
        if entry.0 != status {
            *entry = (status.to_owned(), now.clone());
        }
        json!({ "type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": entry.1 })
    };
    let pressure = |under_pressure: bool, yes: &'static str, no: &'static str| if under_pressure { yes } else { no };
    let ready = match health::verdict(health) {
        Some(fault) => condition("Ready", false, fault.reason, &fault.message),
        None => condition("Ready", true, "KubeletReady", "kubelet is posting ready status"),
    };
    let conditions = json!([
        condition(
            "MemoryPressure",
            health.memory_pressure,
            pressure(health.memory_pressure, "KubeletHasInsufficientMemory", "KubeletHasSufficientMemory"),
            pressure(
                health.memory_pressure,
                "kubelet has insufficient memory available",
                "kubelet has sufficient memory available"
            ),
        ),
        condition(
            "DiskPressure",
            health.disk_pressure,
            pressure(health.disk_pressure, "KubeletHasDiskPressure", "KubeletHasNoDiskPressure"),
            pressure(health.disk_pressure, "kubelet has disk pressure", "kubelet has no disk pressure"),
        ),
        condition(
            "PIDPressure",
            health.pid_pressure,
            pressure(health.pid_pressure, "KubeletHasInsufficientPID", "KubeletHasSufficientPID"),
            pressure(
                health.pid_pressure,
                "kubelet has insufficient PID available",
                "kubelet has sufficient PID available"
            ),
        ),
        ready,
    ]);
    let mut labels: BTreeMap<String, String> = config.labels.clone();
    for prefix in ["kubernetes.io", "beta.kubernetes.io"] {
        labels.insert(format!("{prefix}/os"), "linux".to_owned());
        labels.insert(format!("{prefix}/arch"), ARCHITECTURE.to_owned());
    }
    labels.insert("kubernetes.io/hostname".to_owned(), config.node_name.clone());
    let mut addresses = Vec::from_iter(host_ips.iter().map(|ip| json!({ "type": "InternalIP", "address": ip })));
    addresses.extend(config.external_ips.iter().map(|ip| json!({ "type": "ExternalIP", "address": ip })));
    addresses.push(json!({ "type": "Hostname", "address": config.node_name }));
    let mut annotations = json!({ CERTIFICATE_ANNOTATION: json!(certificate).to_string() });
    annotations[objects::kinds::annotations::NFS_FENCE] = machine.can_fence_nfs.to_string().into();
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": config.node_name, "uid": config.node_uid, "labels": labels, "annotations": annotations },
        "status": {
            "addresses": addresses,
            "capacity": machine.resources(machine.capacity),
            "allocatable": machine.resources(machine.allocatable),
            "conditions": conditions,
            "daemonEndpoints": { "kubeletEndpoint": { "Port": config.api_port } },
            "nodeInfo": {
                "architecture": ARCHITECTURE,
                "operatingSystem": "linux",
                "bootID": machine.identity.boot_id,
                "machineID": machine.identity.machine_id,
                "systemUUID": machine.identity.system_uuid,
                "kernelVersion": if info.kernel.is_empty() { &machine.identity.kernel } else { &info.kernel },
                "osImage": if info.os_image.is_empty() { "Linux".to_owned() } else { info.os_image.clone() },
                "containerRuntimeVersion": format!("{}://{}", info.name, info.version),
                "kubeletVersion": KUBELET_VERSION,
                "kubeProxyVersion": "",
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_reports_resources_and_an_unavailable_runtime() {
        let reserved = crate::ReservedResources { cpu_millis: 500, memory_bytes: 924 << 20 };
        let config = Config {
            node_name: "n1".into(),
            policy: tokio::sync::watch::Sender::new(NodePolicy { reserved, ..NodePolicy::default() }),
            labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
            ..Config::default()
        };
        let stats = HostStats { cores: 2, memory_bytes: 2 << 30, ..HostStats::default() };
        let machine = MachineInfo::new(HostSystemIdentifiers::default(), &stats, &config);
        let mut since = BTreeMap::new();
        let ready = |health: &NodeHealth, since: &mut _| {
            let node = build_node(
                &config,
                &machine,
                &ContainerRuntimeInfo::default(),
                &["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().expect("an address")),
                health,
                &NodeCertificateReport::default(),
                since,
            );
            let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let ready = conditions.into_iter().find(|c| c["type"] == "Ready").unwrap_or_default();
            (node, ready)
        };
        let (node, fine) = ready(&NodeHealth::default(), &mut since);
        assert_eq!(fine["status"], "True");
        assert_eq!(node["status"]["addresses"][1], json!({"type": "InternalIP", "address": "2001:db8::1"}));
        assert_eq!(node["status"]["allocatable"]["cpu"], "1500m");
        assert_eq!(node["status"]["allocatable"]["memory"], "1048576Ki");
        assert_eq!(node["status"]["capacity"]["cpu"], "2");
        assert_eq!(node["metadata"]["labels"]["kubernetes.io/hostname"], "n1");
        assert_eq!(node["metadata"]["labels"]["zone"], "a");
        let error = runtime::Error::Unavailable("no Docker Engine answers".to_owned());
        let down = NodeHealth { runtime_error: Some(error), ..NodeHealth::default() };
        let (_, broken) = ready(&down, &mut since);
        assert_eq!((&broken["status"], &broken["reason"]), (&json!("False"), &json!("ContainerRuntimeNotReady")));
    }

    #[test]
    fn a_restart_of_the_runtime_is_no_fault_of_the_network() {
        for (error, reason) in [
            (PodBridgeError::RuntimeUnavailable, "ContainerRuntimeNotReady"),
            (PodBridgeError::Runtime(runtime::Error::Unavailable(String::new())), "ContainerRuntimeNotReady"),
            (PodBridgeError::CidrOverdue, "NetworkNotReady"),
        ] {
            let node = NodeHealth { network_error: Some(error), ..NodeHealth::default() };
            assert_eq!(health::verdict(&node).map(|fault| fault.reason), Some(reason));
        }
    }
}
