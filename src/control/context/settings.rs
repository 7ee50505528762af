//! The settings that decisions depend on. [`crate::cluster_settings`] derives them from the cluster's ConfigMap.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use objects::ip::DualCidr;
use serde::{Deserialize, Serialize};
use settings::PodSecurityLevel;
use settings::network::{Cidrs, DnsUpstreams, IpRanges};

/// The cluster-wide settings of controllers and admission. Plain data.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Time without a heartbeat after which a Node's Ready condition becomes Unknown, like
    /// `--node-monitor-grace-period`.
    pub node_monitor_grace_period: Duration,
    /// The setting `pod-eviction-timeout`: for how many seconds a pod without its own toleration may be down on a
    /// failed node before its replacement is created.
    pub default_toleration_seconds: i64,
    /// Maximum number of failed nodes whose pods are evicted within ten seconds.
    pub eviction_nodes: usize,
    /// The ranges of pod addresses. Each node is allocated one subnet of each.
    pub cluster_cidr: DualCidr,
    /// The ranges of cluster IPs. The first address of the primary range belongs to the Service `kubernetes`.
    pub service_cidr: DualCidr,
    /// Settings for the pod network, load balancer addresses and DNS.
    pub network: ClusterNetworkSettings,
    /// Settings of the cloud provider; `None` on bare metal.
    pub cloud: Option<CloudSettings>,
    /// Whether the cluster has a StorageClass of hactl's own: `local-path`, or `disk` in a cloud.
    pub builtin_storage_class: bool,
    /// Whether the descheduler also spreads the replicas of workloads that lack `hactl.io/deschedule`.
    pub auto_rebalance: bool,
    /// Whether one more node keeps the images of each workload that can move.
    pub spare_images: bool,
    /// The Pod Security level of a namespace that has no label for it, like `defaults.enforce` of a
    /// PodSecurityConfiguration.
    pub pod_security_enforce: PodSecurityLevel,
    /// Time after which Event objects are deleted, like kube-apiserver's `--event-ttl`.
    pub event_ttl: Duration,
    /// The API addresses of all masters, for the endpoints of the Service `kubernetes`.
    pub masters: Vec<SocketAddr>,
    /// Those of `masters` that cannot serve. They stay listed as not ready, so that Prometheus still finds them.
    pub unready_masters: Vec<SocketAddr>,
    /// The names of all masters, which are also those of their Nodes. Empty while they are unknown.
    pub master_names: Vec<String>,
    /// PEM certificates with which clients verify the API server. They are published in the ConfigMap
    /// `kube-root-ca.crt` of every namespace.
    pub root_ca_pem: String,
    /// PEM certificates with which pods verify the kubelets' ports. They follow `root_ca_pem` in that ConfigMap.
    pub node_ca_pem: String,
    /// Whether admission mounts ServiceAccount tokens into pods. It is false in tests and simulations, which have no
    /// signing key.
    pub mount_tokens: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node_monitor_grace_period: Duration::from_secs(5),
            default_toleration_seconds: 5,
            eviction_nodes: 5,
            cluster_cidr: IpNet::new_assert(Ipv4Addr::new(10, 244, 0, 0).into(), 14).into(),
            service_cidr: IpNet::new_assert(Ipv4Addr::new(10, 96, 0, 0).into(), 16).into(),
            network: ClusterNetworkSettings::default(),
            cloud: None,
            builtin_storage_class: true,
            auto_rebalance: false,
            spare_images: true,
            pod_security_enforce: PodSecurityLevel::Privileged,
            event_ttl: Duration::from_secs(3600),
            masters: Vec::new(),
            unready_masters: Vec::new(),
            master_names: Vec::new(),
            root_ca_pem: String::new(),
            node_ca_pem: String::new(),
            mount_tokens: false,
        }
    }
}

/// Cluster-wide settings for the pod network, load balancer addresses and DNS forwarding.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterNetworkSettings {
    /// How pod traffic travels between machines: `auto`, `routes`, `vxlan`, `wireguard`, `cloud` or `none`.
    pub mode: String,
    /// The addresses that are allocated to Services of type LoadBalancer.
    pub load_balancer_pool: IpRanges,
    /// The addresses that Services may use in `spec.externalIPs`.
    pub external_ips: IpRanges,
    /// The floating IP address of the API server, if one is configured.
    pub virtual_ip: Option<IpAddr>,
    /// The upstream name servers to which cluster DNS forwards queries, by domain.
    pub dns_forwarders: DnsUpstreams,
    /// The load balancers in front of the Ingress proxy, which may state a client's address.
    pub trusted_proxies: Cidrs,
    /// Whether their connections begin with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Whether the Ingress proxy logs every request.
    pub access_log: bool,
    /// Whether the Ingress proxy may have ports 80 and 443 of the nodes.
    pub builtin_ingress_ports: bool,
}

impl Default for ClusterNetworkSettings {
    fn default() -> Self {
        Self {
            mode: "auto".into(),
            load_balancer_pool: IpRanges::default(),
            external_ips: IpRanges::default(),
            virtual_ip: None,
            dns_forwarders: DnsUpstreams::default(),
            trusted_proxies: Cidrs::default(),
            proxy_protocol: false,
            access_log: false,
            builtin_ingress_ports: true,
        }
    }
}

/// The `cloud-*` settings: the cloud provider and the cluster's location in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudSettings {
    /// Name of the cloud provider, such as `aws`.
    pub provider: String,
    /// Cluster ID with which every cloud resource is tagged, and with which its name begins.
    pub cluster: String,
    /// Cloud region in which the cluster runs, such as `eu-central-1`.
    pub region: String,
    /// Google Cloud project or Azure subscription.
    pub project: String,
    /// Endpoint of the cloud provider's API. If empty, the public endpoint is used.
    pub endpoint: String,
}

impl CloudSettings {
    /// Returns the non-empty cloud settings as pairs of setting name (as in `docs/reference/settings.md`) and value.
    pub fn to_pairs(&self) -> impl Iterator<Item = (String, String)> {
        let Self { provider, cluster, region, project, endpoint } = self;
        let all = [
            ("provider", provider),
            ("cluster", cluster),
            ("region", region),
            ("project", project),
            ("endpoint", endpoint),
        ];
        all.into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (format!("cloud-{name}"), value.clone()))
    }
}
