//! The table of all settings. Each entry defines a flag of `hactl run`, `init` and `join`, a `HACTL_…` environment
//! variable, a key of `/etc/hactl/hactl.yaml` and a row of `docs/settings.md`. Settings are not defined anywhere else.
//!
//! Precedence: flag, environment variable, file, the value that `init` or `join` recorded in the data directory,
//! default.
//!
//! **Invariant:** an unknown or invalid setting prevents startup, and the error names its source line. No value is
//! silently replaced.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};

#[cfg(test)]
mod page;
mod show;
pub mod units;

pub use show::SettingsArgs;
pub use units::SettingType;

/// Path of the configuration file when `--config` is not given.
pub const DEFAULT_CONFIG_FILE: &str = "/etc/hactl/hactl.yaml";

/// Settings that `init` fixes for the whole cluster. Each machine keeps the value that it received when it joined.
pub const IMMUTABLE_SETTINGS: [&str; 3] = ["cluster-cidr", "service-cidr", "pod-network"];

/// The settings that `--help` shows. All others are hidden flags, to keep the help short.
const COMMON_SETTINGS: [&str; 12] = [
    "cluster-cidr",
    "service-cidr",
    "pod-network",
    "load-balancer-pool",
    "virtual-ip",
    "tls-san",
    "docker-host",
    "node-cpu",
    "node-memory",
    "snapshot-dir",
    "snapshot-every",
    "log",
];
/// The source that is reported for a setting that has its default value.
const DEFAULT_SOURCE: &str = "the default";
/// Footer of `--help` that points to the hidden settings.
const HELP_FOOTER: &str = "Every other setting is a flag too: `hactl settings` lists them with their defaults.";

/// Definition of one setting: its name, value type, default and help text.
pub struct SettingDefinition {
    pub name: &'static str,
    pub unit: SettingType,
    /// Default value as a user would write it. If empty, the component chooses a value, as the help text describes.
    pub default: &'static str,
    pub help: &'static str,
    pub group: SettingGroup,
}

/// The component that a setting applies to. Each group is a section of the settings reference page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SettingGroup {
    Machine,
    Cluster,
    Master,
    Node,
}

const fn define(
    group: SettingGroup,
    name: &'static str,
    unit: SettingType,
    default: &'static str,
    help: &'static str,
) -> SettingDefinition {
    SettingDefinition { name, unit, default, help, group }
}

/// Every setting, in the order of the reference page.
pub const ALL: &[SettingDefinition] = &[
    define(
        SettingGroup::Machine,
        "log",
        SettingType::Text,
        "info,openraft=error,openraft::raft=off",
        "Log filter: a level, or levels per component as in `info,consensus=debug`",
    ),
    define(SettingGroup::Machine, "log-format", SettingType::OneOf(&["text", "json"]), "text", "Format of log lines"),
    define(
        SettingGroup::Cluster,
        "cluster-cidr",
        SettingType::Cidr,
        "10.244.0.0/16",
        "CIDR range for pod IPs; each node gets a /24 of it. Fixed by `init`",
    ),
    define(
        SettingGroup::Cluster,
        "service-cidr",
        SettingType::Cidr,
        "10.96.0.0/16",
        "CIDR range for Service cluster IPs. Fixed by `init`",
    ),
    define(
        SettingGroup::Cluster,
        "pod-network",
        SettingType::OneOf(&["auto", "routes", "vxlan", "wireguard", "cloud", "none"]),
        "auto",
        "How pod traffic crosses nodes: `routes` (nodes share a link), `vxlan`, `auto` (either, as needed), `wireguard` (encrypted), `cloud` (provider routes) or `none` (you set up routing). Fixed by `init`",
    ),
    define(
        SettingGroup::Cluster,
        "load-balancer-pool",
        SettingType::Ranges,
        "",
        "Unused addresses on the nodes' link for Services of type LoadBalancer, such as `192.0.2.10-20`; each is assigned to one healthy node",
    ),
    define(
        SettingGroup::Cluster,
        "virtual-ip",
        SettingType::Ip,
        "",
        "An unused address on the masters' link; a healthy master serves the API on its port 6443",
    ),
    define(
        SettingGroup::Cluster,
        "external-ips",
        SettingType::Ranges,
        "",
        "Addresses that Services may use in `externalIPs`; by default none are allowed",
    ),
    define(
        SettingGroup::Cluster,
        "dns-forward",
        SettingType::Forwardings,
        "",
        "Upstream DNS servers for names outside the cluster; prefix a server with `domain=` for a stub domain. Defaults to each node's own resolvers",
    ),
    define(
        SettingGroup::Cluster,
        "cloud-provider",
        SettingType::OneOf(&["none", "aws", "azure", "gcp", "external"]),
        "none",
        "Cloud provider for machines, load balancers, routes and disks (docs/cloud.md); `hactl cloud up` sets all `cloud-` settings",
    ),
    define(
        SettingGroup::Cluster,
        "cloud-cluster",
        SettingType::Text,
        "",
        "Cluster ID with which all cloud resources are tagged",
    ),
    define(SettingGroup::Cluster, "cloud-region", SettingType::LabelValue, "", "Cloud region of the cluster"),
    define(SettingGroup::Cluster, "cloud-project", SettingType::Text, "", "Google Cloud project or Azure subscription"),
    define(
        SettingGroup::Cluster,
        "cloud-endpoint",
        SettingType::Text,
        "",
        "Endpoint of the cloud provider's API (`unix:///PATH` for `external`); defaults to the public API",
    ),
    define(
        SettingGroup::Cluster,
        "node-silence",
        SettingType::Duration,
        "5s",
        "Time without a heartbeat before a node becomes Unknown",
    ),
    define(
        SettingGroup::Cluster,
        "eviction-after",
        SettingType::Duration,
        "5s",
        "How long pods stay on a node that is not Ready after they stop responding, unless they tolerate it longer",
    ),
    define(
        SettingGroup::Cluster,
        "eviction-nodes",
        SettingType::Count,
        "5",
        "Maximum failed nodes per zone whose pods are evicted within ten seconds; none while most of the zone is not ready",
    ),
    define(
        SettingGroup::Master,
        "listen-api",
        SettingType::Address,
        "0.0.0.0:6443",
        "Listen address for the API and for connections from nodes",
    ),
    define(
        SettingGroup::Master,
        "listen-peer",
        SettingType::Address,
        "0.0.0.0:6444",
        "Listen address for other masters",
    ),
    define(
        SettingGroup::Master,
        "tls-san",
        SettingType::Hosts,
        "",
        "Additional DNS names and IP addresses for the API certificate, such as those of a load balancer. Repeat the flag, or separate them with commas. Masters that join inherit them",
    ),
    define(
        SettingGroup::Master,
        "heartbeat",
        SettingType::Duration,
        "75ms",
        "Interval of the Raft leader's heartbeats to the other masters",
    ),
    define(
        SettingGroup::Master,
        "election-min",
        SettingType::Duration,
        "150ms",
        "A master starts an election after hearing nothing from the leader for `election-max` plus a random time between this value and `election-max`: by default after 350 to 400 ms",
    ),
    define(
        SettingGroup::Master,
        "election-max",
        SettingType::Duration,
        "200ms",
        "Time without a heartbeat during which no master starts an election (see `election-min`); also the leader lease. Both settings are minimums: they are raised automatically when the latency between masters exceeds half a `heartbeat`",
    ),
    define(
        SettingGroup::Master,
        "disk-reserve",
        SettingType::Size,
        "256MiB",
        "Minimum free space on the data dir's file system; below it a master transfers leadership and accepts no writes until space is freed",
    ),
    define(
        SettingGroup::Master,
        "disk-slow",
        SettingType::Duration,
        "100ms",
        "A disk is reported as slow when its typical sync takes longer than this",
    ),
    define(
        SettingGroup::Master,
        "raft-log-entries",
        SettingType::Count,
        "10000",
        "Number of Raft log entries after which the state is flushed and the log is compacted; a tenth as many are retained for lagging masters",
    ),
    define(
        SettingGroup::Master,
        "raft-log-bytes",
        SettingType::Size,
        "64MiB",
        "Size of the Raft log after which the state is flushed and the log is compacted; at most half is retained for lagging masters",
    ),
    define(
        SettingGroup::Master,
        "raft-batch-bytes",
        SettingType::Size,
        "2MiB",
        "Maximum size of a batch of writes in one Raft log entry, 64KiB to 8MiB; a larger write gets its own entry",
    ),
    define(
        SettingGroup::Master,
        "history",
        SettingType::Duration,
        "5m",
        "How long old versions of objects stay readable, for resumed watches and paginated lists; at least 5m",
    ),
    define(
        SettingGroup::Master,
        "history-bytes",
        SettingType::Size,
        "128MiB",
        "Maximum total size of old object versions; above it they are compacted early, with a warning",
    ),
    define(
        SettingGroup::Master,
        "store-quota",
        SettingType::Size,
        "2GiB",
        "Maximum total size of all objects. Above it, creates are rejected until objects are deleted. The leader's value applies to all masters",
    ),
    define(
        SettingGroup::Master,
        "snapshot-every",
        SettingType::Duration,
        "",
        "How often the leader saves a snapshot of the whole cluster, encrypted to the recovery key; by default no snapshots are saved automatically",
    ),
    define(
        SettingGroup::Master,
        "snapshot-dir",
        SettingType::Text,
        "",
        "Destination of automatic snapshots: a directory on the leader's machine, or `s3://bucket/folder` with `AWS_…` variables or the machine's role",
    ),
    define(
        SettingGroup::Master,
        "snapshot-keep",
        SettingType::Count,
        "24",
        "Number of automatic snapshots to keep; the oldest are deleted first. Other files are not touched",
    ),
    define(
        SettingGroup::Master,
        "certificate-life",
        SettingType::Duration,
        "90d",
        "Lifetime of master and node certificates; they are renewed automatically after two thirds of it. At least 10s",
    ),
    define(
        SettingGroup::Master,
        "certificate-grace",
        SettingType::Duration,
        "30d",
        "How long an expired node certificate can still be used to request a new one (and for nothing else)",
    ),
    define(
        SettingGroup::Master,
        "kubeconfig-life",
        SettingType::Duration,
        "365d",
        "Lifetime of administrator certificates",
    ),
    define(
        SettingGroup::Master,
        "issuer-life",
        SettingType::Duration,
        "3650d",
        "Lifetime of new certificate authorities",
    ),
    define(
        SettingGroup::Master,
        "event-ttl",
        SettingType::Duration,
        "1h",
        "How long Events are kept after their last occurrence",
    ),
    define(
        SettingGroup::Master,
        "audit-file",
        SettingType::Text,
        "",
        "Path of the API audit log: JSON lines that record who did what to objects and to the cluster, never request or response bodies. By default there is no audit log",
    ),
    define(
        SettingGroup::Master,
        "audit-size",
        SettingType::Size,
        "100MiB",
        "Size at which the audit log file is rotated",
    ),
    define(SettingGroup::Master, "audit-keep", SettingType::Count, "10", "Number of rotated audit log files to keep"),
    define(
        SettingGroup::Master,
        "api-body",
        SettingType::Size,
        "3MiB",
        "Maximum size of a request body; a larger one gets 413",
    ),
    define(
        SettingGroup::Master,
        "api-large-bodies",
        SettingType::Count,
        "100",
        "Maximum in-flight requests with a body over 64 KiB; one user may use half of them",
    ),
    define(
        SettingGroup::Master,
        "api-requests",
        SettingType::Count,
        "600",
        "Maximum in-flight user requests; further ones get 429 with `Retry-After`. Watches and followed logs are counted separately",
    ),
    define(
        SettingGroup::Master,
        "api-requests-per-user",
        SettingType::Count,
        "300",
        "Maximum in-flight requests per user. In all per-user limits, the ServiceAccounts of a namespace count as one user",
    ),
    define(
        SettingGroup::Master,
        "api-requests-system",
        SettingType::Count,
        "200",
        "In-flight requests reserved, in addition to `api-requests`, for nodes and for administrators reading nodes, status and metrics",
    ),
    define(
        SettingGroup::Master,
        "api-administrators",
        SettingType::Count,
        "20",
        "Number of requests, watches, sessions and large bodies (each) reserved for administrators (group `system:masters`) in addition to all other limits, so that they keep access under overload",
    ),
    define(SettingGroup::Master, "api-watches", SettingType::Count, "20000", "Maximum open watches"),
    define(SettingGroup::Master, "api-watches-per-user", SettingType::Count, "12000", "Maximum open watches per user"),
    define(
        SettingGroup::Master,
        "api-logs",
        SettingType::Count,
        "1000",
        "Maximum streaming sessions: followed logs, exec, attach, port-forward and upgraded proxy connections",
    ),
    define(SettingGroup::Master, "api-logs-per-user", SettingType::Count, "200", "Maximum streaming sessions per user"),
    define(
        SettingGroup::Master,
        "api-connections",
        SettingType::Count,
        "10000",
        "Maximum open connections to the API. At this limit a new connection replaces one that is not authenticated",
    ),
    define(
        SettingGroup::Master,
        "api-connections-per-address",
        SettingType::Count,
        "4000",
        "Maximum open connections per client address; one user may use half of them",
    ),
    define(
        SettingGroup::Master,
        "api-streams",
        SettingType::Count,
        "2000",
        "Maximum concurrent requests, watches and node streams per HTTP/2 connection",
    ),
    define(
        SettingGroup::Master,
        "api-handshakes",
        SettingType::Count,
        "256",
        "Maximum concurrent TLS handshakes; one address may use half of them, and further ones are queued. A client that stalls for more than 100 ms is no longer counted",
    ),
    define(SettingGroup::Master, "api-handshake-time", SettingType::Duration, "10s", "Timeout for a TLS handshake"),
    define(
        SettingGroup::Master,
        "api-header-time",
        SettingType::Duration,
        "30s",
        "Timeout for receiving a request's headers, or the first request of a connection",
    ),
    define(
        SettingGroup::Master,
        "api-idle",
        SettingType::Duration,
        "5m",
        "Timeout for connections without an open request",
    ),
    define(
        SettingGroup::Master,
        "api-stalled",
        SettingType::Duration,
        "1m",
        "Timeout after which a connection whose client reads none of a response is closed; watches and followed logs may pause",
    ),
    define(
        SettingGroup::Node,
        "docker-host",
        SettingType::Text,
        "unix:///var/run/docker.sock",
        "The Docker engine that runs the pods. If it is not set, a new node takes it from `DOCKER_HOST` or the Docker context",
    ),
    define(
        SettingGroup::Node,
        "node-ip",
        SettingType::Ip,
        "",
        "IP address at which other nodes reach this node; defaults to the source address towards the masters",
    ),
    define(
        SettingGroup::Node,
        "node-cpu",
        SettingType::Cpu,
        "",
        "CPU capacity of the node; defaults to the machine's cores",
    ),
    define(
        SettingGroup::Node,
        "node-memory",
        SettingType::Size,
        "",
        "Memory capacity of the node; defaults to the machine's",
    ),
    define(SettingGroup::Node, "node-pods", SettingType::Count, "110", "Maximum number of pods on the node"),
    define(
        SettingGroup::Node,
        "reserved-cpu",
        SettingType::Cpu,
        "",
        "CPU reserved for the system, which pods cannot request",
    ),
    define(
        SettingGroup::Node,
        "reserved-memory",
        SettingType::Size,
        "",
        "Memory reserved for the system, on top of `pressure-memory`",
    ),
    define(
        SettingGroup::Node,
        "node-zone",
        SettingType::LabelValue,
        "",
        "The node's label `topology.kubernetes.io/zone`",
    ),
    define(
        SettingGroup::Node,
        "node-region",
        SettingType::LabelValue,
        "",
        "The node's label `topology.kubernetes.io/region`",
    ),
    define(
        SettingGroup::Node,
        "node-labels",
        SettingType::Labels,
        "",
        "Additional labels that the node sets on itself, such as `disk=ssd,rack=7`",
    ),
    define(
        SettingGroup::Node,
        "static-pods",
        SettingType::Text,
        "",
        "Directory of static Pod manifests, which the node runs even when no master is available",
    ),
    define(
        SettingGroup::Node,
        "shutdown-grace",
        SettingType::Duration,
        "30s",
        "Total time that pods have to terminate when the machine shuts down",
    ),
    define(
        SettingGroup::Node,
        "image-gc-high",
        SettingType::Percent,
        "85%",
        "Disk usage of the container runtime above which the node removes unused images that it pulled, least recently used first",
    ),
    define(
        SettingGroup::Node,
        "image-gc-low",
        SettingType::Percent,
        "80%",
        "Disk usage at which image garbage collection stops",
    ),
    define(
        SettingGroup::Node,
        "image-gc-age",
        SettingType::Duration,
        "2m",
        "Minimum time that an image is kept after its last use",
    ),
    define(
        SettingGroup::Node,
        "pressure-memory",
        SettingType::Size,
        "100MiB",
        "Available memory below which the node reports MemoryPressure: it rejects new pods without requests and evicts pods one at a time",
    ),
    define(
        SettingGroup::Node,
        "pressure-disk",
        SettingType::Percent,
        "10%",
        "Free space on the disk of the data dir or the container runtime below which the node reports DiskPressure: it rejects new pods and evicts pods one at a time; `0%` disables this",
    ),
    define(
        SettingGroup::Node,
        "pressure-pids",
        SettingType::Percent,
        "10%",
        "Free process IDs below which the node reports PIDPressure",
    ),
    define(
        SettingGroup::Node,
        "pressure-hold",
        SettingType::Duration,
        "5m",
        "How long a pressure condition stays set after it ends",
    ),
];

/// The resolved settings of a machine: each value by name, with the source that set it.
#[derive(Clone, Debug, Default)]
pub struct ResolvedSettings {
    values: BTreeMap<&'static str, (String, String)>,
}

/// The command-line flags of all settings plus `--config`, for `#[command(flatten)]`.
#[derive(Clone, Debug, Default)]
pub struct SettingFlags {
    pub config: Option<PathBuf>,
    given: BTreeMap<&'static str, (String, String)>,
}

impl clap::Args for SettingFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        let config = clap::Arg::new("config")
            .long("config")
            .value_name("FILE")
            .help_heading("Settings")
            .help(format!("The settings file [default: {DEFAULT_CONFIG_FILE} where it exists]"));
        ALL.iter().fold(command.arg(config).after_help(HELP_FOOTER), |command, setting| {
            let mut help = setting.help.to_owned();
            if !setting.default.is_empty() {
                help.push_str(&format!(" [default: {}]", setting.default));
            }
            command.arg(
                clap::Arg::new(setting.name)
                    .long(setting.name)
                    .env(env_var_name_static(setting.name))
                    .hide_env(true)
                    .action(if setting.unit == SettingType::Hosts {
                        clap::ArgAction::Append
                    } else {
                        clap::ArgAction::Set
                    })
                    .value_name(setting.unit.value_name())
                    .help_heading("Settings")
                    .hide(!COMMON_SETTINGS.contains(&setting.name))
                    .help(help),
            )
        })
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let mut flags =
            SettingFlags { config: matches.get_one::<String>("config").map(PathBuf::from), ..SettingFlags::default() };
        for setting in ALL {
            let Some(values) = matches.get_many::<String>(setting.name) else { continue };
            let value = Vec::from_iter(values.map(String::as_str)).join(",");
            let source = match matches.value_source(setting.name) {
                Some(clap::parser::ValueSource::EnvVariable) => env_var_name(setting.name),
                _ => format!("--{}", setting.name),
            };
            flags.given.insert(setting.name, (value, source));
        }
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl SettingFlags {
    /// Returns the settings given as flags or environment variables, which `init` and `join` record in the data
    /// directory.
    pub fn given(&self) -> BTreeMap<String, String> {
        self.given.iter().map(|(name, (value, _))| ((*name).to_owned(), value.clone())).collect()
    }

    /// Sets a flag as if the user had passed it. `hactl local` uses this to configure its processes.
    pub fn set(&mut self, name: &'static str, value: impl Into<String>) {
        self.given.insert(name, (value.into(), format!("--{name}")));
    }

    /// Merges flags, environment variables, the configuration file, the `recorded` values and the defaults, and
    /// validates every value.
    ///
    /// # Errors
    /// Fails with the source of the first setting that is unknown, invalid, or different from the value that `init`
    /// fixed.
    pub fn resolve(&self, recorded: &BTreeMap<String, String>) -> Result<ResolvedSettings> {
        let mut values = BTreeMap::new();
        for setting in ALL.iter().filter(|setting| !setting.default.is_empty()) {
            values.insert(setting.name, (setting.default.to_owned(), DEFAULT_SOURCE.to_owned()));
        }
        for (name, value) in recorded {
            // A newer version may have recorded settings that this one does not know. Failing is safer than ignoring
            // them.
            let setting = find(name).with_context(|| {
                format!("the data dir records a setting `{name}` that this version does not know; use the newer hactl")
            })?;
            values.insert(setting.name, (value.clone(), "hactl.json in the data dir".to_owned()));
        }
        let file = match &self.config {
            Some(path) => Some(path.clone()),
            None => Some(PathBuf::from(DEFAULT_CONFIG_FILE)).filter(|path| path.exists()),
        };
        if let Some(path) = file {
            values.extend(read(&path)?);
        }
        values.extend(self.given.clone());
        let settings = ResolvedSettings { values };
        settings.validate()?;
        settings.check_immutable(recorded)?;
        Ok(settings)
    }
}

impl ResolvedSettings {
    fn validate(&self) -> Result<()> {
        for (name, (value, source)) in &self.values {
            let setting = find(name).expect("only known names are kept");
            if let Err(reason) = setting.unit.check(value) {
                bail!("{source}: {name} = {value:?}: {reason}; write for example {}", setting.unit.example());
            }
        }
        if self.duration("election-min") > self.duration("election-max") {
            bail!("{}: election-min is above election-max; make it smaller", self.source("election-min"));
        }
        if self.percent("image-gc-low") > self.percent("image-gc-high") {
            bail!("{}: image-gc-low is above image-gc-high; make it smaller", self.source("image-gc-low"));
        }
        if self.text("snapshot-every").is_some() && self.text("snapshot-dir").is_none() {
            bail!("{}: snapshot-every needs snapshot-dir, such as /var/backups/hactl", self.source("snapshot-every"));
        }
        if self.count("snapshot-keep") == Some(0) {
            bail!("{}: snapshot-keep must be at least 1", self.source("snapshot-keep"));
        }
        if self.duration("heartbeat") * 2 > self.duration("election-min") {
            bail!(
                "{}: heartbeat must be at most half of election-min, or leadership changes needlessly",
                self.source("heartbeat")
            );
        }
        Ok(())
    }

    /// Checks that no immutable setting was set to a value other than the one that `init` fixed.
    ///
    /// # Errors
    /// Fails with the source of the conflicting value.
    pub fn check_immutable(&self, fixed: &BTreeMap<String, String>) -> Result<()> {
        for name in IMMUTABLE_SETTINGS {
            let Some(fixed) = fixed.get(name) else { continue };
            let Some((value, source)) = self.values.get(name).filter(|(value, _)| value != fixed) else { continue };
            if source != DEFAULT_SOURCE {
                bail!(
                    "{source}: {name} = {value}, but `hactl cluster init` fixed it at {fixed} for this whole cluster, and its addresses \
                     are in use: remove the setting there. Only a new cluster can use another value"
                );
            }
        }
        Ok(())
    }

    /// Returns the values of the settings that `init` fixes, to be recorded in the data directory.
    pub fn immutable_values(&self) -> BTreeMap<String, String> {
        IMMUTABLE_SETTINGS.iter().filter_map(|name| Some(((*name).to_owned(), self.text(name)?.to_owned()))).collect()
    }

    /// Returns whether the setting was not set explicitly.
    pub fn is_default(&self, name: &str) -> bool {
        self.source(name) == DEFAULT_SOURCE
    }

    fn source(&self, name: &str) -> &str {
        self.values.get(name).map_or(DEFAULT_SOURCE, |(_, source)| source)
    }

    /// Returns a setting's value as written, or `None` if it has neither a value nor a default.
    pub fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(find(name).is_some(), "{name} is not in the table");
        self.values.get(name).map(|(value, _)| value.as_str())
    }

    /// Returns a duration setting, or zero if it is not set.
    pub fn duration(&self, name: &str) -> Duration {
        self.text(name).and_then(|text| units::duration(text).ok()).unwrap_or_default()
    }

    /// Returns a size setting in bytes, or `None` if it is not set.
    pub fn size(&self, name: &str) -> Option<u64> {
        self.text(name).and_then(|text| units::size(text).ok())
    }

    /// Parses a setting with `FromStr`. Returns `None` if it is not set or does not parse.
    pub fn parsed<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.text(name).and_then(|text| text.parse().ok())
    }

    /// Returns an integer setting, or `None` if it is not set.
    pub fn count(&self, name: &str) -> Option<u64> {
        self.parsed(name)
    }

    /// Returns a percentage setting from 0 to 100, or 0 if it is not set.
    pub fn percent(&self, name: &str) -> u64 {
        self.text(name).and_then(|text| units::percent(text).ok()).unwrap_or_default()
    }

    /// Returns a `key=value,...` setting as a map, which is empty if it is not set.
    pub fn labels(&self, name: &str) -> BTreeMap<String, String> {
        self.text(name).and_then(|text| units::labels(text).ok()).unwrap_or_default()
    }

    /// Returns a setting's list of DNS names and IP addresses, which is empty if it is not set.
    pub fn hosts(&self, name: &str) -> Vec<String> {
        self.text(name).and_then(|text| units::hosts(text).ok()).unwrap_or_default()
    }

    /// Returns a CPU setting in millicores, or `None` if it is not set.
    pub fn cpu(&self, name: &str) -> Option<u64> {
        self.text(name).and_then(|text| units::cpu(text).ok())
    }
}

/// Returns the definition of the setting with this name.
pub fn find(name: &str) -> Option<&'static SettingDefinition> {
    ALL.iter().find(|setting| setting.name == name)
}

/// Returns the environment variable of a setting, for example `HACTL_NODE_CPU` for `node-cpu`.
pub fn env_var_name(name: &str) -> String {
    format!("HACTL_{}", name.to_uppercase().replace('-', "_"))
}

/// Returns a setting's environment variable name as the `&'static str` that clap needs. The leak is small: it happens
/// once per setting and command.
fn env_var_name_static(name: &'static str) -> &'static str {
    Box::leak(env_var_name(name).into_boxed_str())
}

fn read(path: &Path) -> Result<BTreeMap<&'static str, (String, String)>> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read the settings file {}", path.display()))?;
    parse(&text, &path.display().to_string())
}

/// Parses a configuration file, which is a flat YAML mapping. `file` is its name for error messages.
fn parse(text: &str, file: &str) -> Result<BTreeMap<&'static str, (String, String)>> {
    let tree: Option<BTreeMap<String, serde_yaml::Value>> =
        serde_yaml::from_str(text).with_context(|| format!("{file} is not a YAML mapping of settings to values"))?;
    let mut values = BTreeMap::new();
    for (name, value) in tree.unwrap_or_default() {
        let line = text
            .lines()
            .position(|line| line.trim_start().trim_start_matches(['"', '\'']).starts_with(name.as_str()))
            .map_or(1, |at| at + 1);
        let source = format!("{file}:{line}");
        let Some(setting) = find(&name) else {
            bail!("{source}: unknown setting `{name}`{}; docs/settings.md lists them", suggestion(&name));
        };
        let value = match value {
            serde_yaml::Value::String(text) => text,
            serde_yaml::Value::Number(number) => number.to_string(),
            serde_yaml::Value::Bool(flag) => flag.to_string(),
            serde_yaml::Value::Sequence(items) if setting.unit == SettingType::Hosts => {
                let hosts: Option<Vec<&str>> = items.iter().map(serde_yaml::Value::as_str).collect();
                hosts.with_context(|| format!("{source}: {name} must be a list of names and addresses"))?.join(",")
            }
            _ => bail!("{source}: {name} must be one value; write for example `{name}: {}`", setting.unit.example()),
        };
        values.insert(setting.name, (value, source));
    }
    Ok(values)
}

/// Returns ` (did you mean …?)` if a known setting has a similar name, and an empty string otherwise.
fn suggestion(name: &str) -> String {
    let wanted: String = name.to_lowercase().chars().filter(char::is_ascii_alphanumeric).collect();
    let close = ALL.iter().find(|setting| {
        let known: String = setting.name.chars().filter(char::is_ascii_alphanumeric).collect();
        known == wanted || known.starts_with(&wanted) || wanted.starts_with(&known)
    });
    close.map_or(String::new(), |setting| format!(" (did you mean `{}`?)", setting.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> Result<ResolvedSettings> {
        let values = parse(text, "hactl.yaml")?;
        let mut flags = SettingFlags::default();
        flags.given.extend(values);
        flags.resolve(&BTreeMap::new())
    }

    #[test]
    fn tls_san_takes_a_list_of_names_and_addresses() {
        let hosts = resolve("tls-san: [API.example.com, '*.example.org', 'fd00::1']").expect("valid").hosts("tls-san");
        assert_eq!(hosts, ["api.example.com", "*.example.org", "fd00::1"]);
        for wrong in ["https://api.example.com", "api.example.com:6443", "10.0.0.256", "a,,b"] {
            assert!(resolve(&format!("tls-san: '{wrong}'")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn every_default_is_valid() {
        SettingFlags::default().resolve(&BTreeMap::new()).expect("defaults");
        for setting in ALL {
            setting.unit.check(setting.unit.example()).expect(setting.name);
        }
    }

    #[test]
    fn errors_in_the_config_file_name_their_line() {
        for (text, expected) in [
            ("# first\nheartbeet: 40ms\n", "hactl.yaml:2: unknown setting `heartbeet`"),
            ("node_cpu: 2\n", "did you mean `node-cpu`?"),
            ("heartbeat: soon\n", "hactl.yaml:1: heartbeat = \"soon\""),
            ("\nnode-memory: 12\n", "hactl.yaml:2: node-memory = \"12\": a size needs a unit"),
            ("log-format: xml\n", "one of text, json"),
            ("node-cpu: [1]\n", "hactl.yaml:1: node-cpu must be one value"),
            ("snapshot-every: 1h\n", "snapshot-every needs snapshot-dir"),
            ("heartbeat: 90ms\n", "at most half of election-min"),
        ] {
            let error = format!("{:#}", resolve(text).expect_err(text));
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn help_shows_common_flags_and_points_to_the_others() {
        use clap::Args;
        for name in COMMON_SETTINGS {
            assert!(find(name).is_some(), "{name}");
        }
        let mut command = SettingFlags::augment_args(clap::Command::new("hactl"));
        let help = command.render_long_help().to_string();
        assert!(help.contains("--docker-host") && !help.contains("--heartbeat"), "{help}");
        assert!(help.ends_with(&format!("{HELP_FOOTER}\n")), "{help}");
        let matches = command.try_get_matches_from(["hactl", "--heartbeat", "20ms"]).expect("hidden, but there");
        assert_eq!(matches.get_one::<String>("heartbeat").map(String::as_str), Some("20ms"));
    }

    #[test]
    fn immutable_settings_cannot_be_overridden() {
        let recorded = BTreeMap::from([("service-cidr".to_owned(), "10.96.0.0/16".to_owned())]);
        let mut flags = SettingFlags::default();
        flags.given.extend(parse("log: info\nservice-cidr: 10.97.0.0/16\n", "hactl.yaml").expect("settings"));
        let error = flags.resolve(&recorded).expect_err("another value").to_string();
        assert!(
            error.starts_with("hactl.yaml:2: service-cidr = 10.97.0.0/16") && error.contains("10.96.0.0/16"),
            "{error}"
        );
        flags.set("service-cidr", "10.96.0.0/16");
        flags.resolve(&recorded).expect("the same value");
        // A default value never conflicts with the cluster's value.
        let other = BTreeMap::from([("service-cidr".to_owned(), "10.55.0.0/16".to_owned())]);
        SettingFlags::default()
            .resolve(&Default::default())
            .expect("defaults")
            .check_immutable(&other)
            .expect("a joining machine with default settings");
        let settings = SettingFlags::default().resolve(&other).expect("recorded");
        assert_eq!(settings.immutable_values().get("service-cidr").map(String::as_str), Some("10.55.0.0/16"));
        assert!(settings.is_default("cluster-cidr") && !settings.is_default("service-cidr"));
    }

    #[test]
    fn a_flag_overrides_a_recorded_value() {
        let recorded = BTreeMap::from([("node-pods".to_owned(), "20".to_owned())]);
        let mut flags = SettingFlags::default();
        assert_eq!(flags.resolve(&recorded).expect("recorded").count("node-pods"), Some(20));
        flags.set("node-pods", "30");
        assert_eq!(flags.resolve(&recorded).expect("given").count("node-pods"), Some(30));
    }
}
