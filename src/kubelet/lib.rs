//! One node: runs the pods that the masters assign to it on the local Docker Engine and reports what became of them.
//!
//! ```text
//!   masters ──session──► assignment ──► plan (pure) ──► sync ──► runtime (Docker)
//!      ▲                                   ▲                        │
//!      └──────────── status ◄──────────────┴──── observed ◄─────────┘
//! ```
//!
//! Not here: what should run where (the masters decide), Service traffic and DNS (the proxy). Invariant: this crate lists and
//! touches only what carries both its cluster's and its node's label; only absence from a confirmed full assignment, or a
//! deletion, stops a pod.

use std::collections::BTreeMap;
use std::path::PathBuf;

mod address;
mod admission;
mod allocation;
pub mod bench;
mod blocking;
mod certificate;
mod claims;
mod containment;
mod disk_usage;
mod disks;
mod endpoint;
mod env;
#[cfg(test)]
mod extreme_tests;
mod grants;
pub mod guard;
mod history;
mod hook;
mod host;
mod image_reference;
mod images;
pub mod interfaces;
mod lease_timeout;
mod limiter;
mod limits;
mod naming;
mod nested_mounts;
mod network;
mod node;
mod node_claim;
mod node_problems;
mod outbox;
mod ping;
mod plan;
mod podspec;
mod pressure;
mod probe;
mod projected;
mod proxy;
mod pull;
mod pulled;
mod recorder;
mod registry;
mod restart;
mod roles;
mod run;
pub mod runtime;
mod saved;
mod security;
mod session;
mod shared;
mod shutdown;
mod statics;
mod status;
mod streams;
mod subpath;
mod sweep;
mod sync;
mod tokens;
pub mod tree;
mod unpack;
mod uplink;
mod usage;
mod verdict;
mod volumes;
mod withheld;
mod worker;

pub use claims::provisioned as provisioned_volumes;
pub use host::{Figures, Host, Identity};
pub use network::bridge_interface;
pub use node_claim::{is_copy, machine_id};
pub use pressure::Thresholds;
pub use restart::RestartAnnouncement;
pub use run::{Ways, kill_containers, known_masters_of, release_volumes, run, run_over, teardown};
pub use sweep::Bounds as ImageBounds;
pub use uplink::{Downs, Uplink};

/// What one kubelet needs to know. Certificates are read from `<data_dir>/pki` by `rpc::pki`.
#[derive(Clone, Debug, Default)]
pub struct Config {
    pub data_dir: PathBuf,
    pub cluster_id: String,
    /// The epoch this node joined in; a lower one is refused.
    pub epoch: u64,
    pub node_name: String,
    pub node_uid: String,
    /// `unix:///var/run/docker.sock`; empty means that default.
    pub docker_host: String,
    /// API addresses (host:port) of the masters known so far.
    pub masters: Vec<String>,
    /// API addresses that the node keeps whatever the masters advertise, such as the one by which it joined. They may change
    /// while it runs.
    pub pinned_masters: tokio::sync::watch::Sender<Vec<String>>,
    /// The address that the Node object shows as InternalIP; found out when absent.
    pub node_ip: Option<std::net::IpAddr>,
    /// The way to this node's proxy; without one pods have no Services, policies or cluster DNS.
    pub proxy: Option<std::sync::Arc<rpc::link::Link>>,
    pub capacity: Capacity,
    /// What of it is kept for the machine's own programs.
    pub reserved: Reserved,
    /// The folder with the manifests of static pods.
    pub static_pods: Option<PathBuf>,
    /// How long all pods together have to end when the machine shuts down; `None`: that is not listened for.
    pub shutdown_grace: Option<std::time::Duration>,
    /// Told when the cloud is about to take the machine away.
    pub interrupted: std::sync::Arc<tokio::sync::Notify>,
    /// Lets the caller announce a restart before it stops the kubelet.
    pub restart: RestartAnnouncement,
    /// When images that are used no more are removed.
    pub images: ImageBounds,
    /// From when on the node takes no more pods, and ends some.
    pub pressure: Thresholds,
    /// Further labels of the Node object.
    pub labels: BTreeMap<String, String>,
    /// What this process records, in Prometheus' text format, for those who ask the node.
    pub metrics: Option<fn() -> String>,
}

/// Overrides of what the machine has: `hactl local` divides one machine between its nodes.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Capacity {
    pub cpu_millis: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub pods: Option<u32>,
}

/// What pods cannot request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reserved {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Docker(String),
    #[error("{path}: {source}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}
