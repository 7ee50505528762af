//! The provider-neutral types of cloud requests and responses. The journal stores them and `proto/hactl/v1/cloud.proto`
//! has the same fields, so fields may only be added.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Port of the Kubernetes API on masters and on their cloud load balancer.
pub const API_PORT: u16 = 6443;
/// Port for load balancer health checks, as in kube-proxy. Every node that is not about to be removed accepts
/// connections on it.
pub const HEALTH_PORT: u16 = 10256;

/// The complete desired state of one cloud resource. Its name is passed separately and is its only identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredCloudResource {
    /// The cluster's network.
    Network(CloudNetwork),
    /// A single machine, used for a master.
    Machine(CloudMachineSpec),
    /// A pool of identical machines, used for nodes.
    Pool(CloudInstancePool),
    /// A load balancer for Services or for the API.
    Balancer(CloudLoadBalancer),
    /// A route to the pod CIDR of one node.
    Route(PodCidrRoute),
    /// A disk for a PersistentVolume.
    Disk(CloudDisk),
}

impl DesiredCloudResource {
    /// Returns the kind of the cloud resource, as stored in the journal and shown in messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Network(_) => "network",
            Self::Machine(_) => "machine",
            Self::Pool(_) => "pool",
            Self::Balancer(_) => "load balancer",
            Self::Route(_) => "route",
            Self::Disk(_) => "disk",
        }
    }
}

/// The cluster's cloud network, including its subnets, firewall, internet access and the masters' permissions. It has
/// the cluster's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudNetwork {
    /// CIDR range of the machines' addresses, by default a /16.
    pub cidr: String,
    /// CIDR range of the cluster's pod addresses.
    pub pod_cidr: String,
    /// The availability zones in which the cluster has machines.
    pub zones: Vec<String>,
    /// CIDR ranges that may connect to port 22 (SSH).
    pub ssh_from: Vec<String>,
}

/// The immutable specification of a cloud machine. A standalone machine is a master and has the masters' cloud
/// permissions; a machine in an [`CloudInstancePool`] is a node and has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudMachineSpec {
    /// Availability zone of the machine.
    pub zone: String,
    /// The provider's name of the machine type, such as `m6i.large`.
    pub machine_type: String,
    /// The machine image. If empty, the provider's Debian 12 is used.
    pub image: String,
    /// Size of the boot disk, in GiB.
    pub disk_gib: u32,
    /// Whether the machine is a spot (preemptible) instance.
    pub spot: bool,
    /// Shell script that runs at the machine's first boot.
    pub user_data: String,
    /// Whether the machine must prove its identity to join. On Google Cloud it then also gets one of the cluster's own
    /// service accounts. External providers do not support this. The field is omitted when false, because pool names
    /// are a hash of this struct.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub instance_identity: bool,
}

/// A pool of identical machines in one zone: an AWS Auto Scaling group, an Azure scale set or a Google managed instance
/// group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudInstancePool {
    /// The specification of every machine in the pool.
    pub machine: CloudMachineSpec,
    /// Desired number of instances, not counting those to terminate. The cloud must not terminate other instances to
    /// reach it, because it does not know which are drained.
    pub size: u32,
    /// IDs of the instances to terminate.
    #[serde(rename = "doomed")]
    pub to_terminate: BTreeSet<String>,
}

/// The desired state of a cloud load balancer: its options, listeners and targets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudLoadBalancer {
    /// Options that apply to the whole load balancer.
    pub options: LoadBalancerSettings,
    /// One listener for each port of the load balancer.
    pub listeners: Vec<LoadBalancerListener>,
    /// The machines that receive the load balancer's traffic.
    pub targets: Vec<TargetInstance>,
}

/// Load balancer options, on which all Services that share the load balancer must agree. `internal`, `application` and
/// `address` never change for a given name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancerSettings {
    /// Whether the load balancer is reachable only from within the cloud network.
    pub internal: bool,
    /// Whether this is an application (HTTP) load balancer rather than a network one.
    pub application: bool,
    /// An IP address that the user has reserved for the load balancer. If empty, the cloud assigns one.
    pub address: String,
    /// Whether traffic stays in the zone in which it arrives (no cross-zone load balancing).
    pub zonal: bool,
    /// Whether an internal load balancer is also reachable from other regions.
    pub global: bool,
    /// DNS label for the load balancer's public address on Azure; empty for none.
    pub dns_label: String,
}

/// One port of a cloud load balancer, with its allowed sources and its health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancerListener {
    /// The Service of this listener, as `namespace/name`. Empty for the API, whose machines have no proxy that knows
    /// the load balancer's address.
    pub service: String,
    /// Protocol of the listener: `TCP` or `UDP`.
    pub protocol: String,
    /// Port on which the load balancer accepts traffic.
    pub port: u16,
    /// Port on the target machines; 0 if the Service has no node port.
    pub node_port: u16,
    /// CIDR ranges that may connect to the listener; never empty.
    pub sources: Vec<String>,
    /// Whether each client is always sent to the same node (`sessionAffinity: ClientIP`).
    pub sticky: bool,
    /// Port on the target machines that the health check connects to.
    pub health_port: u16,
    /// HTTP path of the health check. If empty, a successful TCP connection is enough.
    pub health_path: String,
    /// Interval between health checks, in seconds.
    pub health_seconds: u32,
    /// ID of the cloud certificate with which the load balancer terminates TLS; empty for no termination.
    pub certificate: String,
    /// Whether the load balancer sends a PROXY protocol header to the targets.
    pub proxy_protocol: bool,
    /// Idle timeout of connections, in minutes; 0 for the cloud's default.
    pub idle_minutes: u32,
}

impl LoadBalancerListener {
    /// Returns a name that is unique among the listeners of a load balancer, such as `tcp-443`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.protocol.to_lowercase(), self.port)
    }
}

/// A cloud instance that a load balancer or a route sends traffic to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetInstance {
    /// The provider ID of the target instance.
    pub id: String,
    /// The private IP address of the target instance.
    pub address: String,
}

/// A cloud route that sends the traffic for one node's pod CIDR to that node's instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodCidrRoute {
    /// The pod CIDR of the node.
    pub cidr: String,
    /// The instance that is the route's next hop.
    pub target: TargetInstance,
}

/// The desired state of a cloud disk that backs a PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudDisk {
    /// Availability zone of the disk.
    pub zone: String,
    /// Size of the disk, in GiB. It can only grow.
    pub gib: u32,
    /// The provider's disk type. If empty, its general-purpose SSD is used.
    pub disk_type: String,
    /// The cloud's ID of the disk, set once the disk may hold data. From then on a missing disk is not recreated.
    pub id: String,
    /// ID of the only instance that the disk is attached to; empty if it is detached.
    pub instance: String,
    /// Whether to force-detach the disk from any other instance, because that instance is known to be dead.
    pub force: bool,
}

/// The values that the cloud assigns to a resource when it is created or attached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudAssignedAttributes {
    /// The cloud's ID of a machine or a disk.
    pub id: String,
    /// The IP address or host name of a load balancer.
    pub address: String,
    /// Candidate device paths of an attached disk, one of which appears on its machine.
    pub devices: Vec<String>,
}

/// A virtual machine of the cluster, as the cloud provider lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudInstance {
    /// The provider ID of the instance, as in a Node's `spec.providerID`.
    pub id: String,
    /// Name of the instance, which is also the name of its Node or master.
    pub name: String,
    /// Name of the instance's pool; empty for a standalone machine.
    pub pool: String,
    /// Availability zone of the instance.
    pub zone: String,
    /// The provider's name of the instance's machine type.
    pub machine_type: String,
    /// Private IP address of the instance; empty until one is assigned.
    pub address: String,
    /// Public IP address of the instance; empty if it has none.
    pub public_address: String,
    /// Whether the instance is shutting down or has shut down.
    pub stopping: bool,
    /// Whether the instance has fully shut down, so that nothing runs on it.
    pub stopped: bool,
}

impl CloudInstance {
    /// Returns this instance as the target of a load balancer or a route.
    pub fn target(&self) -> TargetInstance {
        TargetInstance { id: self.id.clone(), address: self.address.clone() }
    }
}

/// The capacity and availability of a cloud machine type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineTypeInfo {
    /// Number of virtual CPUs of the machine type.
    pub cores: u32,
    /// Memory of the machine type, in MiB.
    pub memory_mib: u32,
    /// Whether the machine type has an Arm CPU (arm64) rather than amd64.
    pub arm: bool,
    /// Maximum number of disks that can be attached in addition to the boot disk; 0 for no limit.
    pub disks: u32,
    /// The zones of the region in which the machine type is available.
    pub zones: BTreeSet<String>,
}

/// The names of all cloud resources that are tagged with the cluster ID, grouped by the provider's term for their kind.
pub type CloudInventory = BTreeMap<String, BTreeSet<String>>;

/// The category of a cloud provider error, by what can be done about it. Also used as the reason of Events and
/// conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloudErrorKind {
    /// The operation is still in progress, or its result is not visible yet.
    Pending,
    /// The provider's rate limit was exceeded.
    Throttled,
    /// The cloud credentials are missing, invalid or expired.
    Unauthenticated,
    /// The cloud credentials lack a required permission.
    PermissionDenied,
    /// A quota was exceeded, or the zone has no capacity for the machine type.
    QuotaExceeded,
    /// A cloud resource that the operation needs does not exist.
    NotFound,
    /// A resource with this name exists but is not tagged with the cluster ID.
    NotOurs,
    /// The request or the configuration is invalid.
    Invalid,
    /// The provider is unreachable or failed. The operation may or may not have taken effect.
    #[serde(other)]
    Unavailable,
}

impl CloudErrorKind {
    /// Creates an error of this kind. The message is truncated to 700 characters.
    pub fn with_message(self, message: impl std::fmt::Display) -> CloudError {
        CloudError { cause: self, message: message.to_string().chars().take(700).collect() }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Pending | Self::Invalid | Self::NotFound => "",
            Self::Throttled => "; hactl calls less often until that ends",
            Self::Unauthenticated => "; docs/reference/cloud.md says where to give or renew the credentials",
            Self::PermissionDenied => "; grant that permission",
            Self::QuotaExceeded => "; ask the provider for more, or choose another type or zone",
            Self::NotOurs => "; it is left as it is: rename or remove it",
            Self::Unavailable => "; if this persists, check the region and the connection to the provider",
        }
    }
}

/// An error of a cloud operation. It is displayed with a suggested remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}{}", cause.remedy())]
pub struct CloudError {
    /// The category of the error.
    pub cause: CloudErrorKind,
    /// Description of the error, without the remedy.
    pub message: String,
}

impl CloudError {
    /// Returns the reason for Events and conditions, such as `QuotaExceeded`.
    pub fn reason(&self) -> String {
        format!("{:?}", self.cause)
    }
}
