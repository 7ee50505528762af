//! The configuration of a kubelet.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::client::pod_test::PodTester;
use crate::client::restart_announcement::RestartNotifier;

/// Default minimum of free disk space, as in the kubelet.
const DEFAULT_DISK_FREE_PERCENT: u64 = 10;

/// Upper bound of the default minimum. The kubelet has none, and evicts pods from a 1 TB disk with 99 GB free.
const MAX_DEFAULT_DISK_FREE_BYTES: u64 = 5 << 30;

/// The version that the kubelet reports.
pub(crate) const KUBELET_VERSION: &str = concat!("v1.36.0+hactl.", env!("CARGO_PKG_VERSION"));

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
    /// The address that one-to-one NAT gives the machine. It replaces the detected InternalIP, and may change.
    pub outer_address: tokio::sync::watch::Sender<Option<std::net::IpAddr>>,
    /// Addresses that the Node reports as ExternalIP: at most one of each family.
    pub external_ips: Vec<std::net::IpAddr>,
    /// TCP port of the kubelet's read-only API, or 0 to serve it only through the masters.
    pub api_port: u16,
    /// Link to this node's proxy. Without one, pods have no Services, network policies or cluster DNS.
    pub proxy: Option<std::sync::Arc<rpc::link::ProxyLink>>,
    /// The agent of this machine, which masters call through the node's streams; `None` on a hollow node.
    pub agent: Option<std::sync::Arc<dyn rpc::machine::MachineAgent>>,
    /// Overrides for the detected CPU and memory capacity of the node.
    pub capacity: NodeCapacityOverrides,
    /// The limits and thresholds, which the caller may change while the kubelet runs.
    pub policy: tokio::sync::watch::Sender<NodePolicy>,
    /// The cluster's settings as a master last sent them to this process, without logins. Written by the kubelet.
    pub cluster_settings: tokio::sync::watch::Sender<Option<rpc::pb::ClusterSettings>>,
    /// Directory for plugins and the aliases of volumes (kubelet's `--root-dir`). `None` disables both.
    pub root_dir: Option<PathBuf>,
    /// Where the machine has logins for image registries.
    pub logins: LoginSources,
    /// Directory that contains the manifests of static pods.
    pub static_pods: Option<PathBuf>,
    /// Directory of the containers' log files for collectors (the kubelet's `podLogsDir`). `None` writes none.
    pub pod_logs_dir: Option<PathBuf>,
    /// Whether the kubelet terminates its pods when the machine shuts down.
    pub handles_shutdown: bool,
    /// Notified when the cloud provider is about to terminate this machine.
    pub interrupted: std::sync::Arc<tokio::sync::Notify>,
    /// Lets the caller stop the pods before a reboot. It needs `handles_shutdown`.
    pub planned_stop: crate::PlannedStop,
    /// Lets the caller announce a restart before it stops the kubelet.
    pub restart: RestartNotifier,
    /// Lets the caller ask for a test pod.
    pub pod_tester: PodTester,
    /// The monitor of the file system of `data_dir`, which the roles of one machine share.
    pub disk: base::disk_latency::SyncMonitor,
    /// Whether the node is the machine's service. Only such a node gives advice on the runtime's configuration, and
    /// owns the cgroup `kubepods`.
    pub is_installed: bool,
    /// Cancelled once the kubelet has read its files, before it needs the container runtime or a master.
    pub started: tokio_util::sync::CancellationToken,
    /// Additional labels for the Node object.
    pub labels: BTreeMap<String, String>,
    /// Renders this process's metrics in the Prometheus text format, for the kubelet's `/metrics` endpoint.
    pub metrics: Option<fn() -> String>,
}

/// The machine's sources of registry logins, which all of its pods share.
#[derive(Clone, Debug, Default)]
pub struct LoginSources {
    /// Paths of Docker's `config.json`. The first that exists is used.
    pub login_files: Vec<PathBuf>,
    /// File or directory that configures the plugins (kubelet's `--image-credential-provider-config`).
    pub provider_config: Option<PathBuf>,
    /// Directory of the plugins (kubelet's `--image-credential-provider-bin-dir`).
    pub provider_bin_dir: Option<PathBuf>,
}

/// The part of the configuration that takes effect without a restart. Lower limits apply only to new pods.
#[derive(Clone, Copy, Debug)]
pub struct NodePolicy {
    /// Maximum number of pods on the node.
    pub max_pods: u32,
    /// Resources reserved for system processes and subtracted from the node's allocatable amounts.
    pub reserved: ReservedResources,
    /// Thresholds for the garbage collection of unused images.
    pub images: ImageGcPolicy,
    /// Thresholds at which the node reports pressure, rejects new pods and evicts running ones.
    pub pressure: EvictionThresholds,
    /// Total time that pods get to terminate when the machine shuts down.
    pub shutdown_grace: Duration,
    /// Time for which the folder of a deleted local volume is kept.
    pub deleted_volume_retention: Duration,
}

impl Default for NodePolicy {
    fn default() -> Self {
        Self {
            max_pods: 110,
            reserved: ReservedResources::default(),
            images: ImageGcPolicy::default(),
            pressure: EvictionThresholds::default(),
            shutdown_grace: Duration::from_secs(30),
            deleted_volume_retention: Duration::from_hours(24),
        }
    }
}

/// Overrides for the detected capacity of a node. `hactl local` uses them to divide one machine between its nodes.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct NodeCapacityOverrides {
    /// CPU capacity of the node, in millicores.
    pub cpu_millis: Option<u64>,
    /// Memory capacity of the node, in bytes.
    pub memory_bytes: Option<u64>,
}

/// Resources reserved for system processes, which pods cannot request (kubelet's `--system-reserved`).
#[derive(Clone, Copy, Debug, Default)]
pub struct ReservedResources {
    /// Reserved CPU, in millicores.
    pub cpu_millis: u64,
    /// Reserved memory, in bytes.
    pub memory_bytes: u64,
}

/// Minimum free resources, below which the node is under pressure and evicts pods (kubelet's `--eviction-hard`).
#[derive(Clone, Copy, Debug)]
pub struct EvictionThresholds {
    /// Minimum available memory, in bytes.
    pub memory_bytes: u64,
    /// Minimum free space on the file systems of the data directory and the container runtime, in percent. `None`
    /// selects the default of [`Self::disk_bytes`].
    pub disk_percent: Option<u64>,
    /// Minimum share of the machine's process IDs that is free, in percent.
    pub pids_percent: u64,
    /// Time for which a pressure condition stays set after its cause was last observed (kubelet's
    /// `--eviction-pressure-transition-period`).
    pub transition_period: Duration,
}

impl EvictionThresholds {
    /// Returns the minimum free space of a file system of `capacity_bytes`. The default is 10%, but at most 5 GiB.
    pub fn disk_bytes(&self, capacity_bytes: u64) -> u64 {
        match self.disk_percent {
            Some(percent) => capacity_bytes / 100 * percent,
            None => (capacity_bytes / 100 * DEFAULT_DISK_FREE_PERCENT).min(MAX_DEFAULT_DISK_FREE_BYTES),
        }
    }
}

impl Default for EvictionThresholds {
    fn default() -> Self {
        Self {
            memory_bytes: 100 << 20,
            disk_percent: None,
            pids_percent: 10,
            transition_period: Duration::from_secs(300),
        }
    }
}

/// Thresholds for the garbage collection of unused images.
#[derive(Clone, Copy, Debug)]
pub struct ImageGcPolicy {
    /// Disk usage in percent at which image garbage collection starts (kubelet's `--image-gc-high-threshold`).
    pub high_threshold_percent: u64,
    /// Disk usage in percent that image garbage collection tries to reach (kubelet's `--image-gc-low-threshold`).
    pub low_threshold_percent: u64,
    /// Minimum time since an image was last used before it may be removed.
    pub min_age: Duration,
}

impl Default for ImageGcPolicy {
    fn default() -> Self {
        Self { high_threshold_percent: 85, low_threshold_percent: 80, min_age: Duration::from_secs(120) }
    }
}
