//! What the kubelet and the proxy of one node tell each other. They share a process and no code.
//!
//! ```text
//!   kubelet ── site, pods ──▶ proxy
//!           ◀── offer, enforced, metrics ──
//! ```
//!
//! **Invariant:** each field has one writer, and says how things are, not what changed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch::Sender;

use crate::client::Masters;

#[derive(Default)]
pub struct Link {
    /// First set when `pods` holds those that run already, and again when the node's address changes. `None` while another
    /// machine has this Node.
    pub site: Sender<Option<Site>>,
    pub pods: Sender<Pods>,
    /// The machine's ports that pods ask for, also those on the host network. The proxy leaves these ports to them.
    pub port_claims: Sender<PortClaims>,
    /// How many sandboxes with host ports have started. A flow that is older than the runtime's rules bypasses them.
    pub published_sandboxes: Sender<u64>,
    /// The revision that a new pod waits for: policies that are older than it count from its first packet.
    pub wanted: Sender<u64>,
    /// What pods get, or why they can have no network; `None` until that is known.
    pub offer: Sender<Option<Result<Offer, String>>>,
    pub enforced: Sender<Enforced>,
    /// Traffic, in Prometheus' text format.
    pub metrics: Sender<String>,
    /// The state of the proxy's network probe, for other nodes; `None` while it does not run.
    pub probe_report: Sender<Option<crate::pb::ProbeReport>>,
    /// The Node's problem conditions. Both sides write here, each its own types.
    pub problems: crate::node_problems::NodeProblems,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Link")
    }
}

#[derive(Clone)]
pub struct Site {
    /// Dials with the node's certificate.
    pub masters: Masters,
    /// By which other machines reach this one.
    pub address: IpAddr,
}

/// Those that have an address on this node, by uid.
pub type Pods = BTreeMap<String, Arc<Pod>>;

#[derive(Debug, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub labels: BTreeMap<String, String>,
    pub address: IpAddr,
    pub host_ports: Vec<HostPort>,
}

/// The claims of the pods that have host ports and have not finished, by uid.
pub type PortClaims = BTreeMap<String, Arc<PortClaim>>;

/// The host ports of one pod.
#[derive(Debug, PartialEq, Eq)]
pub struct PortClaim {
    /// `NAMESPACE/NAME`.
    pub pod: String,
    pub ports: Vec<HostPort>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// Lower case.
    pub protocol: String,
    /// `None`: all of the machine's.
    pub address: Option<IpAddr>,
    pub host: u16,
    pub container: u16,
    /// The pod runs, so the container runtime has bound the port and no program of the host has it.
    pub is_bound: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    pub mtu: Option<u32>,
    /// The address of the cluster's DNS.
    pub dns: Option<IpAddr>,
}

/// The kernel holds these pods to the policies of this revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Enforced {
    pub revision: u64,
    pub pods: Pods,
}

/// How the names of all interfaces of a cluster begin; 7 bytes.
pub fn interface_prefix(cluster_id: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, cluster_id.as_bytes());
    format!("h{}", hex::encode(&digest.as_ref()[..3]))
}
