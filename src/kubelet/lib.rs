//! The kubelet: runs the pods that the masters assign to this node on the local container runtime and reports their
//! status.
//!
//! ```text
//!   masters ──session──► assignment ──► plan (pure) ──► sync ──► runtime (Docker)
//!      ▲                                   ▲                        │
//!      └──────────── status ◄──────────────┴──── observed ◄─────────┘
//! ```
//!
//! The masters decide which pods run where, and the proxy handles Service traffic and DNS.
//!
//! **Invariants:** this crate lists and changes only resources that carry the labels of both its cluster and its node.
//! A pod is stopped only when it is deleted or is absent from a confirmed full assignment.

use std::collections::BTreeMap;
use std::path::PathBuf;

pub mod bench;
mod client;
mod context;
pub mod fencing;
mod image;
mod network;
pub mod node;
mod pod;
mod run;
pub mod runtime;
mod spec;
mod stats;
mod streams;
pub mod util;
mod volumes;

pub use client::restart_announcement::RestartAnnouncement;
pub use client::uplink::{IncomingMasterMessages, MasterConnector};
pub use image::image_gc::ImageGcPolicy;
pub use network::bridge_interface;
pub use node::host::{HostIdentity, HostMachine, HostStats};
pub use node::ownership::{is_copy, machine_id};
pub use node::pressure::EvictionThresholds;
pub use run::{
    KubeletDependencies, checkpointed_masters, kill_containers, release_volumes, run, run_with_dependencies, teardown,
};
pub use volumes::pvc::provisioned as provisioned_volumes;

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
    /// Address of the Docker Engine. Empty means `unix:///var/run/docker.sock`.
    pub docker_host: String,
    /// API addresses (host:port) of the masters known so far.
    pub masters: Vec<String>,
    /// API addresses that the node keeps regardless of what the masters advertise, such as the address it joined
    /// through. They may change while the kubelet runs.
    pub pinned_masters: tokio::sync::watch::Sender<Vec<String>>,
    /// Address that the Node object reports as InternalIP. Detected automatically when `None`.
    pub node_ip: Option<std::net::IpAddr>,
    /// Link to this node's proxy. Without one, pods have no Services, network policies or cluster DNS.
    pub proxy: Option<std::sync::Arc<rpc::link::KubeletProxyLink>>,
    /// Overrides for the detected CPU, memory and pod capacity of the node.
    pub capacity: NodeCapacity,
    /// Resources reserved for system processes and subtracted from the node's allocatable amounts.
    pub reserved: ReservedResources,
    /// Directory that contains the manifests of static pods.
    pub static_pods: Option<PathBuf>,
    /// Total time that pods get to terminate when the machine shuts down. `None` disables graceful node shutdown.
    pub shutdown_grace: Option<std::time::Duration>,
    /// Notified when the cloud provider is about to terminate this machine.
    pub interrupted: std::sync::Arc<tokio::sync::Notify>,
    /// Lets the caller announce a restart before it stops the kubelet.
    pub restart: RestartAnnouncement,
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
pub struct NodeCapacity {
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

/// An error that prevents the kubelet from starting or from tearing down its node.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kubelet's configuration or certificate is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A request to the Docker Engine failed.
    #[error("{0}")]
    Docker(String),
    /// A file in the data directory could not be read or written.
    #[error("{path}: {source}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}
