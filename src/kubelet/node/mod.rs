//! Builds and reports the Node object: capacity, addresses, conditions and images.
//!
//! **Invariant:** a condition keeps its transition time while its status is unchanged. The object is sent again only
//! when something other than a heartbeat time has changed, or after `STATUS_REPORT_INTERVAL`.

pub(crate) mod address;
pub(crate) mod certificate;
pub(crate) mod host;
pub mod interfaces;
pub(crate) mod ownership;
pub(crate) mod pressure;
pub(crate) mod problems;
pub(crate) mod shutdown;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use objects::quantity::Quantity;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use rpc::node_problems::NodeProblemRegistry;
use rpc::pki::NodeCertificateReport;

use crate::client::events::KubeletEventRecorder;
use crate::client::outbox::KubeletStatusUpdateQueue;
use crate::config::Config;
use crate::network::bridge_manager::{BridgeState, PodBridge};
use crate::node::host::{HostStats, HostSystemIdentifiers};
use crate::node::pressure::NodePressure;
use crate::node::problems::{NodeProblemConditions, NodeProblemEvent};
use crate::runtime::{ContainerRuntimeInfo, ImageService, RuntimeImage, RuntimeService};
use crate::spec::env::NodeResourceAmounts;
use crate::store::KubeletStateStore;
use crate::volumes::plugins::cloud_disk::MountedDisks;

/// The version that the kubelet reports.
pub(crate) const KUBELET_VERSION: &str = concat!("v1.36.0+hactl.", env!("CARGO_PKG_VERSION"));
/// The machine's architecture, under its name in Go.
pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
const STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(300);
const DEFAULT_MAX_PODS: u32 = 110;
const IMAGE_LIST_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for listing images, so that a slow container runtime does not delay the Node's conditions.
const IMAGE_LIST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REPORTED_IMAGES: usize = 50;
const MAX_NAMES_PER_IMAGE: usize = 5;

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
}

impl MachineInfo {
    /// Computes capacity and allocatable resources from the host's statistics and the kubelet's configuration.
    pub fn new(identity: HostSystemIdentifiers, stats: &HostStats, config: &Config) -> MachineInfo {
        let Config { capacity: given, reserved, pressure, .. } = config;
        let amounts = |kept: [u64; 3]| {
            let rest = |all: u64, kept: u64| i64::try_from(all.saturating_sub(kept)).unwrap_or(i64::MAX);
            NodeResourceAmounts {
                cpu_millis: rest(given.cpu_millis.unwrap_or(stats.cores * 1000), kept[0]),
                memory_bytes: rest(given.memory_bytes.unwrap_or(stats.memory_bytes), kept[1]),
                disk_bytes: rest(stats.disk_bytes, kept[2]),
            }
        };
        // The memory eviction threshold applies to the whole machine, so it is not subtracted from an overridden
        // capacity.
        let free = if given.memory_bytes.is_none() { pressure.memory_bytes } else { 0 };
        let kept =
            [reserved.cpu_millis, reserved.memory_bytes.saturating_add(free), pressure.disk_bytes(stats.disk_bytes)];
        MachineInfo {
            identity,
            capacity: amounts([0; 3]),
            allocatable: amounts(kept),
            pods: given.pods.unwrap_or(DEFAULT_MAX_PODS),
        }
    }

    /// Limits the pod capacity to the addresses of the node's pod CIDR, once that is known.
    fn limited_to(&self, pod_cidr: Option<ipnet::Ipv4Net>) -> MachineInfo {
        let addresses = pod_cidr.map_or(u32::MAX, crate::network::pod_addresses);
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

/// Returns the entries for the Node's `status.images`: the largest images that have a tag or digest.
fn image_statuses(mut images: Vec<RuntimeImage>) -> Vec<Value> {
    images.retain(|image| image.digest.is_some() || !image.tags.is_empty());
    images.sort_by(|one, other| (other.size, &one.id).cmp(&(one.size, &other.id)));
    let entry = |image: &RuntimeImage| json!({"names": Vec::from_iter(image.digest.iter().chain(&image.tags).take(MAX_NAMES_PER_IMAGE)), "sizeBytes": image.size});
    images.iter().take(MAX_REPORTED_IMAGES).map(entry).collect()
}

/// The current health of the node, from which its conditions are derived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// Error from the container runtime, or empty if it is healthy.
    pub runtime_error: String,
    /// Error from the pod network setup, or empty if the network is ready.
    pub network_error: String,
    /// Whether the node is under memory pressure.
    pub memory_pressure: bool,
    /// Whether the node is under disk pressure.
    pub disk_pressure: bool,
    /// Whether the node is running out of process IDs.
    pub pid_pressure: bool,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: bool,
}

fn health(
    under_pressure: &BTreeSet<NodePressure>,
    runtime_error: &str,
    network: &BridgeState,
    shutting_down: bool,
) -> NodeHealth {
    NodeHealth {
        shutting_down,
        runtime_error: runtime_error.to_owned(),
        network_error: network.as_ref().err().map(ToString::to_string).unwrap_or_default(),
        memory_pressure: under_pressure.contains(&NodePressure::Memory),
        disk_pressure: under_pressure.contains(&NodePressure::Disk),
        pid_pressure: under_pressure.contains(&NodePressure::Processes),
    }
}

/// Key of the Node annotation that describes the node's certificate as JSON.
const CERTIFICATE_ANNOTATION: &str = "hactl.io/certificate";

/// The sources of the Node's status. A change on one of the channels triggers an update.
pub struct NodeStatusInputs {
    /// Provides the container runtime's version.
    pub runtime: Arc<dyn RuntimeService>,
    /// Lists the node's images.
    pub images: Arc<dyn ImageService>,
    /// Provides the node's pod CIDR.
    pub store: Arc<KubeletStateStore>,
    /// The Node's problem conditions, shared with the proxy.
    pub problems: NodeProblemRegistry,
    /// The pod bridge.
    pub bridge: PodBridge,
    /// The address that the node announces.
    pub host_ip: watch::Receiver<String>,
    /// The node's current pressure conditions.
    pub pressures: watch::Receiver<BTreeSet<NodePressure>>,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: watch::Receiver<bool>,
    /// The mounted cloud disks.
    pub disks: watch::Receiver<MountedDisks>,
    /// The container runtime's current error, or empty while it is healthy.
    pub runtime_error: watch::Receiver<String>,
    /// Description of the node's current certificate.
    pub certificate: watch::Receiver<NodeCertificateReport>,
}

/// Builds the Node object. `since` holds the status and last transition time of each condition.
pub fn build_node(
    config: &Config,
    machine: &MachineInfo,
    info: &ContainerRuntimeInfo,
    host_ip: &str,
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
    let ready = if !health.runtime_error.is_empty() {
        condition("Ready", false, "ContainerRuntimeNotReady", &health.runtime_error)
    } else if health.shutting_down {
        condition("Ready", false, "KubeletNotReady", "node is shutting down")
    } else if !health.network_error.is_empty() {
        condition("Ready", false, "NetworkNotReady", &health.network_error)
    } else {
        condition("Ready", true, "KubeletReady", "kubelet is posting ready status")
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
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": config.node_name, "uid": config.node_uid, "labels": labels,
            "annotations": { CERTIFICATE_ANNOTATION: json!(certificate).to_string() } },
        "status": {
            "addresses": [
                { "type": "InternalIP", "address": host_ip },
                { "type": "Hostname", "address": config.node_name },
            ],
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

/// Keeps the Node object up to date until shutdown. Publishes each version to `changed` and queues it for the masters.
pub async fn run(
    config: Config,
    machine: MachineInfo,
    inputs: NodeStatusInputs,
    outbox: Arc<KubeletStatusUpdateQueue>,
    recorder: Arc<KubeletEventRecorder>,
    changed: watch::Sender<Bytes>,
    shutdown: CancellationToken,
) {
    let NodeStatusInputs {
        mut runtime_error,
        mut certificate,
        mut pressures,
        mut shutting_down,
        mut disks,
        host_ip: mut address,
        ..
    } = inputs;
    let (mut bridge, profile) = (inputs.bridge.state.subscribe(), inputs.runtime.profile());
    let mut since = BTreeMap::new();
    let mut info = ContainerRuntimeInfo { name: profile.name, ..ContainerRuntimeInfo::default() };
    let (mut problems, mut problem_conditions) = (inputs.problems.subscribe(), NodeProblemConditions::default());
    let (mut images, mut images_due) = (Vec::new(), tokio::time::Instant::now());
    let mut sent: Option<(NodeHealth, ContainerRuntimeInfo, String, NodeCertificateReport, tokio::time::Instant)> =
        None;
    // Wait for the first network check, so that a restarting node is not reported as not ready.
    tokio::select! {
        () = shutdown.cancelled() => return,
        _ = inputs.bridge.wait() => {}
    }
    let mut ticker = tokio::time::interval(STATUS_UPDATE_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = ticker.tick() => {}
            Ok(()) = runtime_error.changed() => {}
            Ok(()) = bridge.changed() => {}
            Ok(()) = address.changed() => {}
            Ok(()) = certificate.changed() => {}
            Ok(()) = pressures.changed() => {}
            Ok(()) = shutting_down.changed() => {}
            Ok(()) = disks.changed() => sent = None,
            Ok(()) = problems.changed() => {}
        }
        let events = problem_conditions.update(&problems.borrow_and_update(), Timestamp::now());
        for NodeProblemEvent { kind, reason, message } in &events {
            match *kind {
                "Warning" => tracing::warn!(reason, "node problem: {message}"),
                _ => tracing::info!("{message}"),
            }
            recorder.record_node_event(&config.node_uid, kind, reason, message);
        }
        let down = runtime_error.borrow_and_update().clone();
        let network = bridge.borrow_and_update().clone();
        if down.is_empty()
            && (info.version.is_empty() || sent.as_ref().is_some_and(|(old, ..)| !old.runtime_error.is_empty()))
            && let Ok(found) = inputs.runtime.version().await
        {
            if let Some((kind, reason)) = profile.configuration_problem {
                match &found.unsupported {
                    Some(message) => inputs.problems.raise(kind, reason, message),
                    None => inputs.problems.clear(kind),
                }
            }
            info = found;
        }
        if down.is_empty() && images_due <= tokio::time::Instant::now() {
            images_due = tokio::time::Instant::now() + IMAGE_LIST_INTERVAL;
            let found = tokio::time::timeout(IMAGE_LIST_TIMEOUT, inputs.images.list_images()).await;
            if let Some(found) = found.ok().and_then(Result::ok).map(image_statuses).filter(|found| *found != images) {
                (images, sent) = (found, None);
            }
        }
        let health = health(&pressures.borrow_and_update(), &down, &network, *shutting_down.borrow_and_update());
        let host_ip = address.borrow().clone();
        let report = certificate.borrow_and_update().clone();
        let same = sent.as_ref().is_some_and(|(old, known, ip, held, at)| {
            *old == health
                && *known == info
                && *ip == host_ip
                && *held == report
                && at.elapsed() < STATUS_REPORT_INTERVAL
        });
        if same && events.is_empty() {
            continue;
        }
        let pod_cidr = inputs.store.read_checkpoint(|checkpoint| checkpoint.pod_cidr.parse().ok());
        let machine = machine.limited_to(pod_cidr);
        let mut node = build_node(&config, &machine, &info, &host_ip, &health, &report, &mut since);
        node["status"]["images"] = json!(images);
        if let Some(conditions) = node["status"]["conditions"].as_array_mut() {
            // Ready stays last, because scripts read `conditions[-1]`.
            conditions.splice(0..0, problem_conditions.to_json(Timestamp::now()));
        }
        let in_use = Vec::from_iter(disks.borrow_and_update().keys().map(|uid| objects::kinds::disk_in_use(uid)));
        if !in_use.is_empty() {
            node["status"]["volumesInUse"] = json!(in_use);
        }
        let bytes = Bytes::from(node.to_string());
        changed.send_replace(bytes.clone());
        outbox.push_node_status(bytes);
        sent = Some((health, info.clone(), host_ip, report, tokio::time::Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_reports_resources_and_an_unavailable_runtime() {
        let config = Config {
            node_name: "n1".into(),
            reserved: crate::ReservedResources { cpu_millis: 500, memory_bytes: 924 << 20 },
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
                "192.0.2.1",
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
        assert_eq!(node["status"]["allocatable"]["cpu"], "1500m");
        assert_eq!(node["status"]["allocatable"]["memory"], "1048576Ki");
        assert_eq!(node["status"]["capacity"]["cpu"], "2");
        assert_eq!(node["metadata"]["labels"]["kubernetes.io/hostname"], "n1");
        assert_eq!(node["metadata"]["labels"]["zone"], "a");
        let down = NodeHealth { runtime_error: "no Docker Engine answers".to_owned(), ..NodeHealth::default() };
        let (_, broken) = ready(&down, &mut since);
        assert_eq!((&broken["status"], &broken["reason"]), (&json!("False"), &json!("ContainerRuntimeNotReady")));
    }
}
