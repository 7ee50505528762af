//! The configuration of a kubelet.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::client::restart_announcement::RestartNotifier;
use crate::image::gc::ImageGcPolicy;
use crate::node::pressure::EvictionThresholds;

/// The directory, within the data directory, that records how far each log file is written.
pub const LOG_CHECKPOINTS_DIR: &str = "kubelet/container-logs";

/// Configuration of one kubelet. Certificates are read from `<data_dir>/pki` by `rpc::pki`.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// Directory that holds the node's certificates, checkpoint and pod volumes.
    pub data_dir: PathBuf,
    /// ID of the cluster that this node belongs to.
    pub cluster_id: String,
    /// Cluster epoch at the time this node joined. Masters with a lower epoch are rejected.
    pub epoch: u64,
    /// Name of this node's Node object.
    pub node_name: String,
    /// UID of this node's Node object.
    pub node_uid: String,
    /// Socket of the container runtime (kubelet's `--container-runtime-endpoint`). Empty selects its default.
    pub runtime_endpoint: String,
    /// API addresses (host:port) of the masters known so far.
    pub masters: Vec<String>,
    /// API addresses that the node keeps regardless of what the masters advertise, such as the address it joined
    /// through. They may change while the kubelet runs.
    pub pinned_masters: tokio::sync::watch::Sender<Vec<String>>,
    /// Addresses that the Node reports as InternalIP: at most one of each family, the primary one first. Those that
    /// are missing are detected.
    pub node_ips: Vec<std::net::IpAddr>,
    /// TCP port of the kubelet's read-only API, or 0 to serve it only through the masters.
    pub api_port: u16,
    /// Link to this node's proxy. Without one, pods have no Services, network policies or cluster DNS.
    pub proxy: Option<std::sync::Arc<rpc::link::ProxyLink>>,
    /// The agent of this machine, which masters call through the node's streams; `None` on a hollow node.
    pub agent: Option<std::sync::Arc<dyn rpc::machine::MachineAgent>>,
    /// Overrides for the detected CPU, memory and pod capacity of the node.
    pub capacity: NodeCapacityOverrides,
    /// Resources reserved for system processes and subtracted from the node's allocatable amounts.
    pub reserved: ReservedResources,
    /// Directory for plugins and the aliases of volumes (kubelet's `--root-dir`). `None` disables both.
    pub root_dir: Option<PathBuf>,
    /// Directory that contains the manifests of static pods.
    pub static_pods: Option<PathBuf>,
    /// Directory of the containers' log files for collectors (the kubelet's `podLogsDir`). `None` writes none.
    pub pod_logs_dir: Option<PathBuf>,
    /// Total time that pods get to terminate when the machine shuts down. `None` disables graceful node shutdown.
    pub shutdown_grace: Option<std::time::Duration>,
    /// Notified when the cloud provider is about to terminate this machine.
    pub interrupted: std::sync::Arc<tokio::sync::Notify>,
    /// Lets the caller announce a restart before it stops the kubelet.
    pub restart: RestartNotifier,
    /// Thresholds for the garbage collection of unused images.
    pub images: ImageGcPolicy,
    /// Thresholds at which the node reports pressure, rejects new pods and evicts running ones.
    pub pressure: EvictionThresholds,
    /// Additional labels for the Node object.
    pub labels: BTreeMap<String, String>,
    /// Renders this process's metrics in the Prometheus text format, for the kubelet's `/metrics` endpoint.
    pub metrics: Option<fn() -> String>,
}

/// Overrides for the detected capacity of a node. `hactl local` uses them to divide one machine between its nodes.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct NodeCapacityOverrides {
    /// CPU capacity of the node, in millicores.
    pub cpu_millis: Option<u64>,
    /// Memory capacity of the node, in bytes.
    pub memory_bytes: Option<u64>,
    /// Maximum number of pods on the node.
    pub pods: Option<u32>,
}

/// Resources reserved for system processes, which pods cannot request (kubelet's `--system-reserved`).
#[derive(Clone, Copy, Debug, Default)]
pub struct ReservedResources {
    /// Reserved CPU, in millicores.
    pub cpu_millis: u64,
    /// Reserved memory, in bytes.
    pub memory_bytes: u64,
}
