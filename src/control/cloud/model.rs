//! What a provider is asked for and answers, in no provider's words. The journal stores these, and `proto/hactl/v1/cloud.proto` has
//! the same fields: they are only added to.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub const API_PORT: u16 = 6443;
/// Takes connections on every node that is not about to go: for the health checks of load balancers. kube-proxy's.
pub const HEALTH_PORT: u16 = 10256;

/// Something that shall exist, whole. Its name is given beside it, and is all that makes it the same one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    Network(Network),
    Machine(Machine),
    Pool(Pool),
    Balancer(Balancer),
    Route(Route),
    Disk(Disk),
}

impl Resource {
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

/// With its subnets, its firewall, its way out, and the rights of the masters. Named as the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Network {
    /// A /16.
    pub cidr: String,
    pub pod_cidr: String,
    pub zones: Vec<String>,
    /// Who may reach port 22.
    pub ssh_from: Vec<String>,
}

/// By itself a master, with the masters' rights; in a [`Pool`] a node, with none. It never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    pub zone: String,
    pub machine_type: String,
    /// Empty: the provider's Debian 12.
    pub image: String,
    pub disk_gib: u32,
    pub spot: bool,
    /// A shell script for its first start.
    pub user_data: String,
    /// It must prove its identity to join; on Google Cloud it also gets one of the cluster's own service accounts.
    /// External providers do not support it. It is omitted when false, because pool names are a hash of this struct.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub instance_identity: bool,
}

/// Equal machines of one zone: an Auto Scaling group, a scale set, a managed instance group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pool {
    pub machine: Machine,
    /// Without the doomed. No other instance is ended for it: the cloud does not know which are drained.
    pub size: u32,
    /// Ids of instances to end.
    pub doomed: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Balancer {
    pub options: Options,
    pub listeners: Vec<Listener>,
    pub targets: Vec<Target>,
}

/// What Services that share a load balancer must agree on. The first three never change under one name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    pub internal: bool,
    /// Of HTTP.
    pub application: bool,
    /// One that the user has reserved; empty: any.
    pub address: String,
    /// Traffic stays in the zone at which it arrives.
    pub zonal: bool,
    /// An internal one is reached from other regions too.
    pub global: bool,
    pub dns_label: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listener {
    /// `namespace/name`; empty for the API, whose machines have no proxy that knows the balancer's address.
    pub service: String,
    /// `TCP` or `UDP`.
    pub protocol: String,
    pub port: u16,
    pub node_port: u16,
    /// CIDRs of who may connect; never empty.
    pub sources: Vec<String>,
    /// A client stays with its node.
    pub sticky: bool,
    pub health_port: u16,
    /// Asked for by HTTP; empty: a connection is enough.
    pub health_path: String,
    pub health_seconds: u32,
    /// TLS ends at the balancer, with this one of the cloud's certificates.
    pub certificate: String,
    pub proxy_protocol: bool,
    /// 0: as the cloud has it.
    pub idle_minutes: u32,
}

impl Listener {
    /// Tells it from the others of its balancer: `tcp-443`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.protocol.to_lowercase(), self.port)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Target {
    /// [`Instance::id`].
    pub id: String,
    pub address: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    pub cidr: String,
    pub target: Target,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    pub zone: String,
    /// It only grows.
    pub gib: u32,
    /// Empty: the provider's SSD for general use.
    pub disk_type: String,
    /// [`Made::id`], once it may hold data: then it is not made anew when it is missing.
    pub id: String,
    /// The id of the only instance that has it attached; empty: none has.
    pub instance: String,
    /// Whichever other has it is dead, and need not agree.
    pub force: bool,
}

/// What only the cloud knows of a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Made {
    /// Of a machine or disk.
    pub id: String,
    /// Of a load balancer: an IP address or a host name.
    pub address: String,
    /// Of an attached disk: paths, of which one comes to be on its machine.
    pub devices: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// `spec.providerID`.
    pub id: String,
    /// Of its Node, or the master's.
    pub name: String,
    /// Empty: of none.
    pub pool: String,
    pub zone: String,
    pub machine_type: String,
    pub address: String,
    pub public_address: String,
    /// It is being shut down, or has been.
    pub stopping: bool,
    /// It has been: nothing runs there.
    pub stopped: bool,
}

impl Instance {
    pub fn target(&self) -> Target {
        Target { id: self.id.clone(), address: self.address.clone() }
    }
}

/// Of a machine type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    pub cores: u32,
    pub memory_mib: u32,
    pub arm: bool,
    /// How many it attaches beside its own; 0: any number.
    pub disks: u32,
    /// Those of the region that have it.
    pub zones: BTreeSet<String>,
}

/// All that carries the cluster's id: names by the provider's word for their kind.
pub type Inventory = BTreeMap<String, BTreeSet<String>>;

/// Named for what can be done about it; the reason of Events and conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The cloud is at work, or does not show yet what it has done.
    Pending,
    Throttled,
    Unauthenticated,
    PermissionDenied,
    /// Also where a zone has no such machine left.
    QuotaExceeded,
    NotFound,
    /// The name is of something that does not carry the cluster's id.
    NotOurs,
    Invalid,
    /// It may or may not have happened.
    #[serde(other)]
    Unavailable,
}

impl Cause {
    pub fn because(self, message: impl std::fmt::Display) -> Problem {
        Problem { cause: self, message: message.to_string().chars().take(700).collect() }
    }

    fn cure(self) -> &'static str {
        match self {
            Self::Pending | Self::Invalid | Self::NotFound => "",
            Self::Throttled => "; hactl calls less often until that ends",
            Self::Unauthenticated => "; docs/cloud.md says where to give or renew the credentials",
            Self::PermissionDenied => "; grant that permission",
            Self::QuotaExceeded => "; ask the provider for more, or choose another type or zone",
            Self::NotOurs => "; it is left as it is: rename or remove it",
            Self::Unavailable => "; if this lasts, check the region and the way to the provider",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}{}", cause.cure())]
pub struct Problem {
    pub cause: Cause,
    pub message: String,
}

impl Problem {
    pub fn reason(&self) -> String {
        format!("{:?}", self.cause)
    }
}
