//! The channels between the kubelet and the proxy of one node, which run in one process but do not import each other.
//!
//! ```text
//!   kubelet ── registration, pods ──▶ proxy
//!           ◀── pod_network, enforced, metrics ──
//! ```
//!
//! **Invariant:** each channel has one writer, and holds the current state, not a change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch::Sender;

use crate::client::FailoverClient;

/// The proxy's latest failure to set up the pod network. The proxy retries by itself; the kubelet only reports it.
pub type PodNetworkError = Arc<dyn std::error::Error + Send + Sync>;

/// The watch channels through which a node's kubelet and proxy share state.
#[derive(Default)]
pub struct ProxyLink {
    /// Cancelled once the proxy has read its files and started its tasks.
    pub started: tokio_util::sync::CancellationToken,
    /// The node's address and its client for the masters. It is first set once `pods` holds the pods that already run,
    /// and again when the address changes. `None` while another machine uses this Node object.
    pub registration: Sender<Option<NodeRegistration>>,
    /// The pods that have an IP address on this node. Written by the kubelet.
    pub pods: Sender<LocalPods>,
    /// The UIDs of the pods that other nodes may still take for Ready, although they have not been since a reboot.
    /// Written by the kubelet.
    pub starting_pods: Sender<BTreeSet<String>>,
    /// The host ports that pods request, including pods on the host network. The proxy does not use these ports.
    pub port_claims: Sender<HostPortClaims>,
    /// Number of sandboxes with host ports that have started. A flow that is older than the container runtime's rules
    /// bypasses them, so the proxy then cleans conntrack.
    pub published_sandboxes: Sender<u64>,
    /// The revision that the proxy must reach before a new pod starts, so that older NetworkPolicies apply from the
    /// pod's first packet.
    pub required_revision: Sender<u64>,
    /// The network settings for pods, or the reason why the pod network is not ready; `None` until that is known.
    pub pod_network: Sender<Option<Result<PodNetworkSettings, PodNetworkError>>>,
    /// The pods and the revision whose NetworkPolicies the kernel enforces. Written by the proxy.
    pub enforced: Sender<PolicyAck>,
    /// Like `enforced`, for the pods' secondary addresses, or the reason why the IPv6 rules cannot be written. `None`
    /// until the proxy has tried to write them.
    pub secondary_enforced: Sender<Option<Result<PolicyAck, PodNetworkError>>>,
    /// The reason why the machine cannot route its pods' IPv6 traffic, if there is one. Written by the proxy.
    pub secondary_error: Sender<Option<PodNetworkError>>,
    /// The UIDs of the pods that the applied rules take for ready endpoints, not knowing of any termination. Written by
    /// the proxy.
    pub routed_pods: Sender<BTreeSet<String>>,
    /// The proxy's traffic metrics, in Prometheus text format.
    pub metrics: Sender<String>,
    /// Notified by the kubelet whenever it serves `metrics`. The proxy counts bytes only while they are read.
    pub metrics_read: Sender<()>,
    /// The state of the proxy's network probe, for other nodes; `None` while it does not run.
    pub probe_report: Sender<Option<crate::pb::ProbeReport>>,
    /// What the probe mesh sees of the other nodes; `None` while it does not run. Written by the proxy.
    pub paths: Sender<Option<crate::pb::PathReport>>,
    /// How fit the machine is to hold a floating address. Written by the proxy.
    pub standing: Sender<Standing>,
    /// The state of the dataplane process. Written by the proxy, and read by the machine's agent.
    pub dataplane: Sender<DataplaneHealth>,
    /// The Node's problem conditions. Both sides write here, each its own types.
    pub problems: crate::node_problems::NodeProblemRegistry,
}

impl ProxyLink {
    /// Returns the MTU of new pods in bytes, if it is known.
    pub fn pod_mtu(&self) -> Option<u32> {
        self.pod_network.borrow().as_ref()?.as_ref().ok()?.mtu
    }
}

impl std::fmt::Debug for ProxyLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Link")
    }
}

/// How fit a machine is to hold a floating address, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// Most of its paths to other nodes are faulty.
    Faulty,
    /// It has failed repeatedly, or the leader finds it degraded.
    LastChoice,
    /// Nothing is known against it.
    #[default]
    Sound,
}

/// The state of a node's dataplane process, which decides whether a new binary may be confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataplaneHealth {
    /// Whether a dataplane of this binary has yet to replace one that runs another binary or has failed.
    pub is_pending: bool,
    /// The number of times that a dataplane of this binary has failed to start, exited or stopped responding.
    pub failures: u32,
}

/// The information that the proxy needs from a registered kubelet to join the cluster's network.
#[derive(Clone)]
pub struct NodeRegistration {
    /// Connects to the masters with the node's certificate.
    pub masters: FailoverClient,
    /// The IP address at which other machines reach this node.
    pub address: IpAddr,
}

/// The pods that have an IP address on this node, by UID.
pub type LocalPods = BTreeMap<String, Arc<LocalPod>>;

/// The network properties of a pod on this node, as the kubelet reports them to the proxy.
#[derive(Debug, PartialEq, Eq)]
pub struct LocalPod {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's labels, which NetworkPolicies select.
    pub labels: BTreeMap<String, String>,
    /// The pod's IPv4 address.
    pub address: IpAddr,
    /// The IPv6 address that the pod has, or gets as soon as the rules cover it.
    pub secondary_address: Option<IpAddr>,
    /// The host ports that are forwarded to the pod.
    pub host_ports: Vec<HostPortMapping>,
}

impl LocalPod {
    /// Returns the pod's addresses, the primary one first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.address).chain(self.secondary_address)
    }
}

/// The host ports requested by each pod that has not finished, by pod UID.
pub type HostPortClaims = BTreeMap<String, Arc<HostPortClaim>>;

/// The host ports of one pod.
#[derive(Debug, PartialEq, Eq)]
pub struct HostPortClaim {
    /// The pod's name, as `NAMESPACE/NAME`.
    pub pod: String,
    /// The host ports that the pod requests.
    pub ports: Vec<HostPortMapping>,
}

/// A container port that is published on the host (`hostPort`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPortMapping {
    /// The transport protocol in lower case: `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The host address (`hostIP`); `None` for all addresses of the machine, in both families.
    pub address: Option<IpAddr>,
    /// Port number on the host.
    pub host: u16,
    /// Port number in the pod.
    pub container: u16,
    /// Whether the container runtime has bound the port for the running pod, so that no other program has it.
    pub is_bound: bool,
}

/// The network settings that the proxy gives the kubelet for new pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodNetworkSettings {
    /// MTU of the pods' interfaces, in bytes; `None` keeps the container runtime's default.
    pub mtu: Option<u32>,
    /// The ClusterIP of the cluster's DNS Service.
    pub dns: Option<IpAddr>,
}

/// The proxy's confirmation that the kernel enforces the NetworkPolicies of a revision for a set of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyAck {
    /// The revision of the network feed whose policies are applied.
    pub revision: u64,
    /// The pods to which the policies are applied.
    pub pods: LocalPods,
}

/// Returns the 7-byte prefix of the names of all network interfaces of a cluster.
pub fn interface_prefix(cluster_id: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, cluster_id.as_bytes());
    format!("h{}", hex::encode(&digest.as_ref()[..3]))
}
