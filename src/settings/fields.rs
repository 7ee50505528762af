//! The struct that defines all settings. To add a setting, add a field.
//! A limit is a setting only if Kubernetes, etcd or k3s has a counterpart, or users have a reason to change it.
//!
//! - The doc comment, a single paragraph, is the help text.
//! - `value_parser` is a function of [`units`]. Sizes are in bytes, CPU amounts in millicores, percentages 0 to 100.
//! - The group `CLUSTER` or `NODE` gives the scope. A setting with neither belongs to one machine.
//! - `help_heading` starts a section of the reference page, which lasts until the next one.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use objects::ip::DualCidr;

use crate::network::{Cidrs, DnsUpstreams, IpRanges};
use crate::{PodSecurityLevel, units};

/// The group of settings that `--help` shows. All others are hidden flags, to keep the help short.
pub(super) const COMMON: &str = "common";
/// The group of settings that `init` fixes for the whole cluster.
pub(super) const IMMUTABLE: &str = "immutable";
/// The group of settings with [`Scope::Cluster`](crate::Scope::Cluster).
pub(super) const CLUSTER: &str = "cluster";
/// The group of settings with [`Scope::Node`](crate::Scope::Node).
pub(super) const NODE: &str = "node";
/// The group of settings whose value in the cluster takes effect when a machine restarts.
pub(super) const RESTART: &str = "restart";
/// The group of settings for which a user names a file, and the cluster stores its contents.
pub(super) const FILE: &str = "file";

/// All settings. A setting that Kubernetes has bears the name of the Kubernetes flag.
#[derive(Clone, Debug, PartialEq, clap::Args)]
#[group(skip)]
pub struct Settings {
    /// Log filter: a level, or levels per component as in `info,consensus=debug`.
    #[arg(long, default_value = "info,openraft=error,openraft::raft=off", value_parser = units::log_filter)]
    #[arg(value_name = "TEXT", help_heading = "Every machine", groups = [COMMON, NODE, RESTART])]
    pub log: String,
    /// Format of log lines.
    #[arg(long, default_value = "text", value_parser = units::logging_format, groups = [NODE, RESTART])]
    pub logging_format: units::LoggingFormat,
    /// Whether `hactl cluster upgrade` may replace this machine's binary, and `cluster reboot` may reboot it.
    #[arg(long, default_value = "true", value_parser = units::boolean, action = clap::ArgAction::Set)]
    pub remote_upgrade: bool,

    /// CIDR range for pod IPs; each node gets a /24 of it. For dual stack, append a comma and an IPv6 range. Fixed by
    /// `init`, except that IPv6 can be added.
    #[arg(long, default_value = "10.244.0.0/14", value_parser = units::pod_cidr)]
    #[arg(value_name = "CIDR", help_heading = "The cluster", groups = [COMMON, IMMUTABLE, CLUSTER])]
    pub cluster_cidr: DualCidr,
    /// CIDR range for Service cluster IPs. For dual stack, append a comma and an IPv6 range. Fixed by `init`, except
    /// that IPv6 can be added.
    #[arg(long, default_value = "10.96.0.0/16", value_parser = units::service_cidr)]
    #[arg(value_name = "CIDR", groups = [COMMON, IMMUTABLE, CLUSTER])]
    pub service_cluster_ip_range: DualCidr,
    /// How pod traffic crosses nodes: `routes` (nodes share a link), `vxlan`, `auto` (either, as needed), `wireguard`
    /// (encrypted), `cloud` (provider routes) or `none` (you set up routing). Only `init` can choose `cloud`.
    #[arg(long, default_value = "auto", value_parser = units::pod_network)]
    #[arg(value_name = "WORD", groups = [COMMON, CLUSTER])]
    pub pod_network: String,
    /// Unused addresses on the nodes' link for Services of type LoadBalancer, such as `192.0.2.10-20`; each is assigned
    /// to one healthy node.
    #[arg(long, value_parser = units::ranges, value_name = "RANGES", groups = [COMMON, CLUSTER])]
    pub load_balancer_pool: Option<IpRanges>,
    /// An unused address on the masters' link; a healthy master serves the API on its port 6443.
    #[arg(long, value_parser = units::ip, value_name = "IP", groups = [COMMON, CLUSTER])]
    pub virtual_ip: Option<IpAddr>,
    /// Addresses that Services may use in `externalIPs`; by default none are allowed.
    #[arg(long, value_parser = units::ranges, group = CLUSTER)]
    pub external_ips: Option<IpRanges>,
    /// Upstream DNS servers for names outside the cluster; prefix a server with `domain=` for a stub domain. Defaults
    /// to each node's own resolvers.
    #[arg(long, value_parser = units::forwarders, group = CLUSTER)]
    pub dns_forward: Option<DnsUpstreams>,
    /// CIDR ranges of the load balancers in front of the Ingress. Only they may state a visitor's address and scheme.
    #[arg(long, value_parser = units::cidrs, group = CLUSTER)]
    pub ingress_trusted_proxies: Option<Cidrs>,
    /// `on` requires a PROXY protocol header on the connections from `ingress-trusted-proxies`.
    #[arg(long, default_value = "off", value_parser = units::on_or_off, group = CLUSTER)]
    pub ingress_proxy_protocol: String,
    /// `on` writes each request to an Ingress or a Gateway to `proxy/access.log` in the data dir of the serving node.
    #[arg(long, default_value = "off", value_parser = units::on_or_off, group = CLUSTER)]
    pub ingress_access_log: String,
    /// `off` leaves ports 80 and 443 of the nodes to the LoadBalancer Service of another controller. The built-in
    /// Ingress and Gateways then need `load-balancer-pool`.
    #[arg(long, default_value = "on", value_parser = units::on_or_off, group = CLUSTER)]
    pub builtin_ingress_ports: String,
    /// URL of the ACME directory for automatic certificates (docs/reference/acme.md). By default they are off.
    #[arg(long, value_parser = units::https_url, value_name = "URL", group = CLUSTER)]
    pub acme_directory: Option<String>,
    /// `true` accepts the terms of service of the certificate authority in `acme-directory`.
    #[arg(long, default_value = "false", value_parser = units::boolean, action = clap::ArgAction::Set)]
    #[arg(group = CLUSTER)]
    pub acme_accept_terms: bool,
    /// Contact address of the account at `acme-directory`.
    #[arg(long, value_parser = units::email, group = CLUSTER)]
    pub acme_email: Option<String>,
    /// Cloud provider for machines, load balancers, routes and disks (docs/guides/cloud.md); `hactl cloud up` sets all
    /// `cloud-` settings.
    #[arg(long, default_value = "none", value_parser = units::label_value, groups = [CLUSTER, IMMUTABLE])]
    pub cloud_provider: String,
    /// Cluster ID with which all cloud resources are tagged.
    #[arg(long, value_parser = units::text, groups = [CLUSTER, IMMUTABLE])]
    pub cloud_cluster: Option<String>,
    /// Cloud region of the cluster.
    #[arg(long, value_parser = units::label_value, groups = [CLUSTER, IMMUTABLE])]
    pub cloud_region: Option<String>,
    /// Google Cloud project or Azure subscription.
    #[arg(long, value_parser = units::text, groups = [CLUSTER, IMMUTABLE])]
    pub cloud_project: Option<String>,
    /// Endpoint of the cloud provider's API (`unix:///PATH` for `external`); defaults to the public API.
    #[arg(long, value_parser = units::text, group = CLUSTER)]
    pub cloud_endpoint: Option<String>,
    /// Time without a heartbeat before a node becomes Unknown.
    #[arg(long, default_value = "5s", value_parser = units::duration, group = CLUSTER)]
    pub node_monitor_grace_period: Duration,
    /// How long a stateless or at-most-once pod may be down on a failed node before it is replaced.
    #[arg(long, default_value = "5s", value_parser = units::duration, group = CLUSTER)]
    pub pod_eviction_timeout: Duration,
    /// Maximum failed nodes whose pods are evicted within ten seconds; none while most nodes are not ready.
    #[arg(long, default_value = "5", value_parser = units::count::<usize>, group = CLUSTER)]
    pub node_eviction_limit: usize,
    /// `off` removes the StorageClass `local-path` (`disk` in a cloud), so that another provisioner can take its name.
    /// Existing volumes keep working.
    #[arg(long, default_value = "on", value_parser = units::on_or_off, group = CLUSTER)]
    pub builtin_storage_class: String,
    /// How long a node keeps the folder of a deleted local volume, so that `hactl cluster undo` can bring it back. It
    /// goes earlier if the disk fills. `0` erases it at once.
    #[arg(long, default_value = "24h", value_parser = units::duration_or_zero, value_name = "DURATION", group = CLUSTER)]
    pub deleted_volume_retention: Duration,
    /// `on` spreads the replicas of workloads without `hactl cluster rebalance`, as after a machine has returned.
    #[arg(long, default_value = "off", value_parser = units::on_or_off, group = CLUSTER)]
    pub auto_rebalance: String,
    /// `off` keeps no spare copies of workloads' images on other nodes, so that a failover may have to pull them.
    #[arg(long, default_value = "on", value_parser = units::on_or_off, group = CLUSTER)]
    pub spare_images: String,
    /// Pod Security level of the namespaces without the label `pod-security.kubernetes.io/enforce`: `privileged`,
    /// `baseline` or `restricted`. Running pods are not affected.
    #[arg(long, default_value = "privileged", value_parser = units::pod_security_level)]
    #[arg(value_name = "LEVEL", group = CLUSTER)]
    pub pod_security_enforce: PodSecurityLevel,
    /// File with the logins, certificate authorities and mirrors of image registries, like k3s's `registries.yaml`
    /// (docs/guides/images.md). The cluster stores the file's contents, and its logins in a Secret.
    #[arg(long, value_parser = units::text, value_name = "FILE", groups = [CLUSTER, FILE])]
    pub registries: Option<String>,

    /// Listen address for the API and for connections from nodes. `0.0.0.0` includes IPv6 if the master uses IPv6
    /// (docs/reference/dual-stack.md); `[::]` always serves both families.
    #[arg(long, default_value = "0.0.0.0:6443", value_parser = units::socket_address, help_heading = "Masters")]
    pub listen_api: SocketAddr,
    /// Listen address for other masters.
    #[arg(long, default_value = "0.0.0.0:6444", value_parser = units::socket_address)]
    pub listen_peer: SocketAddr,
    /// Additional DNS names and IP addresses for the API certificate, such as those of a load balancer. Repeat the
    /// flag, or separate them with commas.
    #[arg(long, value_parser = units::host, value_delimiter = ',', value_name = "HOST", groups = [COMMON, CLUSTER])]
    pub tls_san: Vec<String>,
    /// Interval of the Raft leader's heartbeats to the other masters.
    #[arg(long, default_value = "75ms", value_parser = units::duration, groups = [NODE, RESTART])]
    pub raft_heartbeat_interval: Duration,
    /// A master starts an election after hearing nothing from the leader for `raft-election-timeout-max` plus a random
    /// time between this value and `raft-election-timeout-max`: by default after 350 to 400 ms.
    #[arg(long, default_value = "150ms", value_parser = units::duration, groups = [NODE, RESTART])]
    pub raft_election_timeout_min: Duration,
    /// Time without a heartbeat during which no master starts an election (see `raft-election-timeout-min`); also the
    /// leader lease. Both settings are minimums: they are raised automatically when the latency between masters exceeds
    /// half a `raft-heartbeat-interval`.
    #[arg(long, default_value = "200ms", value_parser = units::duration, groups = [NODE, RESTART])]
    pub raft_election_timeout_max: Duration,
    /// Minimum free space on the data dir's file system; below it a master transfers leadership and accepts no writes
    /// until space is freed.
    #[arg(long, default_value = "256MiB", value_parser = units::size)]
    pub disk_reserve: u64,
    /// Number of Raft log entries after which the state is flushed and the log is compacted; a tenth as many are
    /// retained for lagging masters.
    #[arg(long, default_value = "10000", value_parser = units::count::<u64>, groups = [NODE, RESTART])]
    pub raft_log_entries: u64,
    /// How long old versions of objects stay readable, for resumed watches and paginated lists; at least 5m.
    #[arg(long, default_value = "5m", value_parser = units::duration, group = CLUSTER)]
    pub history_retention: Duration,
    /// Maximum total size of old object versions; above it, the busiest kinds and namespaces lose theirs early.
    /// The default follows from the smallest master's memory: 64MiB for 1 GiB, and at most 128MiB.
    #[arg(long, value_parser = units::size, group = CLUSTER)]
    pub history_bytes: Option<u64>,
    /// Maximum memory of all objects. Above it, creates are rejected until objects are deleted. The default follows
    /// from the smallest master's memory: 256MiB for 1 GiB, and at most 2GiB.
    #[arg(long, value_parser = units::size, group = CLUSTER)]
    pub store_quota: Option<u64>,
    /// How often the leader saves a snapshot of the whole cluster, encrypted to the recovery key. After a change of the
    /// configuration, it saves one within an hour. `off` turns automatic snapshots off.
    #[arg(long, default_value = "12h", value_parser = units::duration_or_off)]
    #[arg(value_name = "DURATION", groups = [COMMON, CLUSTER])]
    pub snapshot_interval: Duration,
    /// Destination of automatic snapshots: a directory on the leader's machine, or `s3://bucket/folder` with `AWS_…`
    /// variables or the machine's role. Defaults to `auto-snapshots` in the data dir of every master.
    #[arg(long, value_parser = units::snapshot_destination, value_name = "DIR", groups = [COMMON, CLUSTER])]
    pub snapshot_dir: Option<String>,
    /// Number of automatic snapshots to keep; they are thinned out with age. Other files are not touched. Defaults to
    /// 5, or to 24 if `snapshot-dir` is set.
    #[arg(long, value_parser = units::count::<usize>, value_name = "COUNT", groups = [COMMON, CLUSTER])]
    pub snapshot_retention: Option<usize>,
    /// Folder of manifests that this master applies and keeps in sync. Defaults to `/etc/hactl/manifests` on an
    /// installed machine; a local cluster has none.
    #[arg(long, value_parser = units::absolute_path, value_name = "DIR", group = COMMON)]
    pub manifests_dir: Option<PathBuf>,
    /// Lifetime of master and node certificates; they are renewed automatically after two thirds of it. At least 10s.
    #[arg(long, default_value = "90d", value_parser = units::duration, group = CLUSTER)]
    pub certificate_ttl: Duration,
    /// How long an expired node certificate can still be used to request a new one (and for nothing else).
    #[arg(long, default_value = "30d", value_parser = units::duration, group = CLUSTER)]
    pub certificate_grace_period: Duration,
    /// Lifetime of administrator certificates.
    #[arg(long, default_value = "365d", value_parser = units::duration, group = CLUSTER)]
    pub kubeconfig_ttl: Duration,
    /// Lifetime of new certificate authorities.
    #[arg(long, default_value = "3650d", value_parser = units::duration, group = CLUSTER)]
    pub ca_ttl: Duration,
    /// How long Events are kept after their last occurrence.
    #[arg(long, default_value = "1h", value_parser = units::duration, group = CLUSTER)]
    pub event_ttl: Duration,
    /// File with a Kubernetes AuthenticationConfiguration, which lists the OpenID Connect providers whose tokens the
    /// API accepts (docs/guides/single-sign-on.md). The cluster stores the file's contents.
    #[arg(long, value_parser = units::text, value_name = "FILE", groups = [COMMON, CLUSTER, FILE])]
    pub authentication_config: Option<String>,
    /// Client ID with which the console signs users in at an OpenID Connect provider; it must be one of the issuer's
    /// `audiences`. By default the console has no single sign-on.
    #[arg(long, value_parser = units::text, group = CLUSTER)]
    pub console_oidc_client_id: Option<String>,
    /// File with the secret of `console-oidc-client-id`, from which a missing Secret `hactl-console-oidc` is created.
    #[arg(long, value_parser = units::absolute_path)]
    pub console_oidc_client_secret_file: Option<PathBuf>,
    /// URL of the issuer at which the console signs users in. Defaults to the only issuer of `authentication-config`.
    #[arg(long, value_parser = units::text, group = CLUSTER)]
    pub console_oidc_issuer: Option<String>,
    /// Scopes that the console requests, separated by commas. Many providers need `groups` for that claim, and
    /// `offline_access` for a refresh token.
    #[arg(long, default_value = "openid,email,profile", value_parser = units::text, value_delimiter = ',')]
    #[arg(group = CLUSTER)]
    pub console_oidc_scopes: Vec<String>,
    /// Path of the API audit log: JSON lines that record who did what to objects and to the cluster, never request or
    /// response bodies. By default there is no audit log.
    #[arg(long, value_parser = units::path, group = CLUSTER)]
    pub audit_log_path: Option<PathBuf>,
    /// Size at which the audit log file is rotated.
    #[arg(long, default_value = "100MiB", value_parser = units::size, group = CLUSTER)]
    pub audit_log_maxsize: u64,
    /// Number of rotated audit log files to keep.
    #[arg(long, default_value = "10", value_parser = units::count::<u32>, group = CLUSTER)]
    pub audit_log_maxbackup: u32,
    /// Maximum in-flight user requests; further ones get 429 with `Retry-After`. One user may use half of them. Watches
    /// and followed logs are counted separately (docs/reference/api-limits.md).
    #[arg(long, default_value = "600", value_parser = units::count::<usize>, group = CLUSTER)]
    pub max_requests_inflight: usize,
    /// Maximum open connections to the API. At this limit a new connection replaces one that is not authenticated.
    #[arg(long, default_value = "10000", value_parser = units::count::<usize>, group = CLUSTER)]
    pub api_connections: usize,
    /// Maximum open connections per client address; one user may use half of them.
    #[arg(long, default_value = "4000", value_parser = units::count::<usize>, group = CLUSTER)]
    pub api_connections_per_address: usize,
    /// Maximum concurrent requests, watches and node streams per HTTP/2 connection.
    #[arg(long, default_value = "2000", value_parser = units::count::<u32>, group = CLUSTER)]
    pub http2_max_streams_per_connection: u32,

    /// The Docker engine that runs the pods. If it is not set, a new node takes it from `DOCKER_HOST` or the Docker
    /// context.
    #[arg(long, default_value = "unix:///var/run/docker.sock", value_parser = units::text)]
    #[arg(value_name = "TEXT", group = COMMON, help_heading = "Nodes")]
    pub docker_host: String,
    /// IP address at which other nodes reach this node; defaults to the source address towards the masters. An
    /// address of the other family may follow after a comma.
    #[arg(long, value_parser = units::ip, value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// Public IP address at which visitors reach this node, if it is not `node-ip`. An address of the other family may
    /// follow after a comma.
    #[arg(long, value_parser = units::ip, value_delimiter = ',')]
    pub node_external_ip: Vec<IpAddr>,
    /// TCP port for the node's metrics; 0 turns it off. If it is taken, the node uses a free one and reports that.
    #[arg(long, default_value = "10250", value_parser = units::count::<u16>)]
    pub kubelet_port: u16,
    /// CPU capacity of the node; defaults to the machine's cores.
    #[arg(long, value_parser = units::cpu, value_name = "CORES", group = COMMON)]
    pub node_cpu: Option<u64>,
    /// Memory capacity of the node; defaults to the machine's.
    #[arg(long, value_parser = units::size, value_name = "SIZE", group = COMMON)]
    pub node_memory: Option<u64>,
    /// Maximum number of pods on the node.
    #[arg(long, default_value = "110", value_parser = units::count::<u32>, group = NODE)]
    pub max_pods: u32,
    /// CPU reserved for the system, which pods cannot request.
    #[arg(long, value_parser = units::cpu, group = NODE)]
    pub system_reserved_cpu: Option<u64>,
    /// Memory reserved for the system, in addition to `eviction-hard-memory`.
    #[arg(long, value_parser = units::size, group = NODE)]
    pub system_reserved_memory: Option<u64>,
    /// The node's label `topology.kubernetes.io/zone`.
    #[arg(long, value_parser = units::label_value)]
    pub node_zone: Option<String>,
    /// The node's label `topology.kubernetes.io/region`.
    #[arg(long, value_parser = units::label_value)]
    pub node_region: Option<String>,
    /// Additional labels that the node sets on itself, such as `disk=ssd,rack=7`.
    #[arg(long, value_parser = units::labels)]
    pub node_labels: Option<BTreeMap<String, String>>,
    /// Directory of static Pod manifests, which the node runs even when no master is available.
    #[arg(long, value_parser = units::path)]
    pub pod_manifest_path: Option<PathBuf>,
    /// Directory in which CSI drivers and device plugins register and backup tools find the pods' volumes. Each node
    /// on a machine needs its own.
    #[arg(long, default_value = "/var/lib/kubelet", value_parser = units::path)]
    pub root_dir: PathBuf,
    /// File with a Kubernetes CredentialProviderConfig, or a directory of them, for plugins that log in to registries.
    #[arg(long, value_parser = units::absolute_path)]
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the plugins that `image-credential-provider-config` names.
    #[arg(long, value_parser = units::absolute_path)]
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Directory of the containers' log files for log collectors; `/var/log/containers` has links to them.
    #[arg(long, default_value = "/var/log/pods", value_parser = units::path)]
    pub pod_logs_dir: PathBuf,
    /// Total time that pods have to terminate when the machine shuts down.
    #[arg(long, default_value = "30s", value_parser = units::duration, group = NODE)]
    pub shutdown_grace_period: Duration,
    /// Disk usage of the container runtime above which the node removes unused images that it pulled, least recently
    /// used first.
    #[arg(long, default_value = "85%", value_parser = units::percent, group = NODE)]
    pub image_gc_high_threshold: u64,
    /// Disk usage at which image garbage collection stops.
    #[arg(long, default_value = "80%", value_parser = units::percent, group = NODE)]
    pub image_gc_low_threshold: u64,
    /// Minimum time that an image is kept after its last use.
    #[arg(long, default_value = "2m", value_parser = units::duration, group = NODE)]
    pub minimum_image_ttl_duration: Duration,
    /// Available memory below which the node reports MemoryPressure: it rejects new pods without requests and evicts
    /// pods one at a time.
    #[arg(long, default_value = "100MiB", value_parser = units::size, group = NODE)]
    pub eviction_hard_memory: u64,
    /// Free space on the disk of the data dir or the container runtime below which the node reports DiskPressure: it
    /// rejects new pods and evicts pods one at a time; `0%` disables this. If unset, 10% but at most 5 GiB.
    #[arg(long, value_parser = units::percent, group = NODE)]
    pub eviction_hard_disk: Option<u64>,
    /// Free process IDs below which the node reports PIDPressure.
    #[arg(long, default_value = "10%", value_parser = units::percent, group = NODE)]
    pub eviction_hard_pids: u64,
    /// How long a pressure condition stays set after it ends.
    #[arg(long, default_value = "5m", value_parser = units::duration, group = NODE)]
    pub eviction_pressure_transition_period: Duration,
}
