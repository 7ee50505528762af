//! The master's start-up configuration, and the local file that it keeps outside Raft: `<data-dir>/master.json`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use apiserver::{ApiServerLimits, Current};
use control::object::master_memory;
use problem::Problem;
use replica::Replica;
use rpc::pb::MemberInfo;
use serde::{Deserialize, Serialize};

use crate::{Error, StoreLimits};

/// The Raft heartbeat interval and election timeout range.
#[derive(Clone, Copy, Debug)]
pub struct RaftTimeoutConfig {
    /// Interval between the Raft leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower limit of the randomized Raft election timeout.
    pub election_min: Duration,
    /// Upper limit of the randomized Raft election timeout.
    pub election_max: Duration,
}

impl Default for RaftTimeoutConfig {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(60),
            election_min: Duration::from_millis(120),
            election_max: Duration::from_millis(200),
        }
    }
}

/// The changes of a master's address since its start, as the process that runs it observes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressChanges {
    /// The `host:port` of the API and of the peer port, if they are no longer those in [`Config`].
    pub advertised: Option<(String, String)>,
    /// The time at which the master's address last changed, possibly before this start, in Unix seconds.
    pub changed_at: Option<i64>,
    /// Set if the advertised address does not reach this master. The message follows the master's name.
    pub problem: Option<Problem>,
    /// The IPv6 addresses of the machine on which the API listens. The API serving certificate includes them.
    pub ipv6_addresses: Vec<IpAddr>,
}

/// The certificate authority for automatic certificates, whose terms the operator has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcmeConfig {
    /// The URL of the ACME directory. It must be a valid [`http::Uri`].
    pub directory: String,
    /// The contact address of the account.
    pub email: Option<String>,
}

impl AcmeConfig {
    /// Returns `None` if automatic certificates are off.
    pub(crate) fn of(settings: &::settings::Settings) -> Option<Self> {
        let directory = settings.acme_directory.clone()?;
        settings.acme_accept_terms.then(|| Self { directory, email: settings.acme_email.clone() })
    }

    /// Identifies the directory without revealing its URL, which may contain a credential.
    pub(crate) fn directory_id(&self) -> String {
        rpc::pki::inspect::short_fingerprint(self.directory.as_bytes())
    }
}

/// The configuration of one master.
#[derive(Clone, Debug)]
pub struct Config {
    /// Directory that holds this master's certificates, Raft log, state and snapshots.
    pub data_dir: PathBuf,
    /// Unique ID of the cluster to which this master belongs.
    pub cluster_id: String,
    /// The cluster epoch, which every restore or disaster recovery raises.
    pub epoch: u64,
    /// This master's Raft member ID. IDs are never reused.
    pub member_id: u64,
    /// This master's name, as shown by `hactl cluster status`.
    pub name: String,
    /// Listen address (`host:port`) of the API port. Port 0 picks a free port.
    pub listen_api: String,
    /// Listen address (`host:port`) of the peer port, which carries Raft traffic. Port 0 picks a free port.
    pub listen_peer: String,
    /// Address (`host:port`) at which users and nodes reach this master's API.
    pub advertise_api: String,
    /// Address (`host:port`) at which other masters reach this master's peer port.
    pub advertise_peer: String,
    /// Overrides the two advertised addresses while the master runs. Read the current addresses with
    /// [`Config::member`].
    pub address: tokio::sync::watch::Sender<AddressChanges>,
    /// Receives the outer address that a joining machine has found for this master, the cluster's only machine.
    pub proposed_address: tokio::sync::watch::Sender<Option<IpAddr>>,
    /// The cluster's settings in effect. They follow the applied state from the moment that the store is open.
    pub cluster_settings: crate::settings::Channel,
    /// The Raft heartbeat interval and election timeouts.
    pub timing: RaftTimeoutConfig,
    /// Limits on the size of the store. Those that are settings of the cluster are not read from here.
    pub store_limits: StoreLimits,
    /// Reads the memory that this master may use, in bytes. Blocks.
    pub read_memory: fn() -> std::io::Result<u64>,
    /// The `snapshot-dir` that this machine's own flags or file name. The master creates no other.
    pub own_snapshot_dir: Option<String>,
    /// The file from which a missing Secret of the console's OpenID Connect client is created.
    pub client_secret_file: Option<PathBuf>,
    /// The `registries.yaml` from which a missing Secret with the registry logins is created.
    pub registries_file: Option<PathBuf>,
    /// The folders in which no setting may place a file.
    pub reserved: crate::settings::paths::Reserved,
    /// The folder of manifests that this master applies; `None` if it has none.
    pub manifests: Option<ManifestFolderConfig>,
    /// Path of the administrator's kubeconfig in the data directory, whose certificate the master renews.
    pub kubeconfig: Option<PathBuf>,
    /// Minimum time for which a Secret encryption key is kept after a new key has replaced it.
    pub key_retirement_delay: Duration,
    /// The API server's limits. Those that are settings of the cluster are not read from here.
    pub api_limits: ApiServerLimits,
    /// Limits and timeouts of the API port. Those that are settings of the cluster are not read from here.
    pub port_limits: ListenerConnectionLimits,
    /// Additional DNS names and IP addresses for the API serving certificate.
    pub api_names: Vec<String>,
    /// Publishes the result of `/readyz`, without failures of less than a second. It is also false while the other
    /// masters cannot reach this one's API.
    pub ready: tokio::sync::watch::Sender<bool>,
    /// Publishes the key that signs the messages of the election for `virtual-ip`; empty until the store is open.
    pub virtual_ip_key: tokio::sync::watch::Sender<String>,
    /// Lets joining machines verify the first master of a cloud cluster (see `rpc::join::sign_founder_certificate`).
    /// Empty on all other masters.
    pub founder: String,
    /// The hactl version that this master reports.
    pub version: String,
    /// The Git commit from which this binary was built, or empty if unknown.
    pub commit: String,
    /// The agent of this machine, which other masters may call; `None` in a simulation.
    pub agent: Option<std::sync::Arc<dyn rpc::machine::MachineAgent>>,
    /// The conditions that this master shows in the status. The process that runs it may add its own.
    pub health: base::health::Registry<crate::Check>,
    /// The monitor of the file system of `data_dir`, which the roles of one machine share.
    pub disk: base::disk_latency::SyncMonitor,
    /// The master cancels it when the process should restart to retry an object whose quarantine has ended.
    pub retry: tokio_util::sync::CancellationToken,
    /// Cancelled once the ports and the store are open, or the start can continue only with another master.
    pub started: tokio_util::sync::CancellationToken,
}

impl Config {
    /// Creates a master configuration with the given identity and defaults for everything else.
    pub fn new(data_dir: impl Into<PathBuf>, cluster_id: impl Into<String>, member_id: u64) -> Self {
        Self {
            data_dir: data_dir.into(),
            cluster_id: cluster_id.into(),
            epoch: 1,
            member_id,
            name: format!("master-{member_id}"),
            listen_api: "0.0.0.0:6443".into(),
            listen_peer: "0.0.0.0:6444".into(),
            advertise_api: "127.0.0.1:6443".into(),
            advertise_peer: "127.0.0.1:6444".into(),
            cluster_settings: Default::default(),
            timing: RaftTimeoutConfig::default(),
            store_limits: StoreLimits::default(),
            read_memory: base::memory::limit_bytes,
            own_snapshot_dir: None,
            client_secret_file: None,
            registries_file: None,
            reserved: Default::default(),
            manifests: None,
            kubeconfig: None,
            key_retirement_delay: Duration::from_secs(60),
            api_limits: ApiServerLimits::default(),
            port_limits: ListenerConnectionLimits::default(),
            api_names: Vec::new(),
            address: Default::default(),
            proposed_address: Default::default(),
            ready: Default::default(),
            virtual_ip_key: Default::default(),
            founder: String::new(),
            version: env!("CARGO_PKG_VERSION").into(),
            commit: String::new(),
            agent: None,
            health: Default::default(),
            disk: Default::default(),
            started: Default::default(),
            retry: Default::default(),
        }
    }

    /// Returns the lifetimes of the certificates that this master issues now.
    pub(crate) fn lifetimes(&self) -> rpc::pki::CertificateLifetimes {
        lifetimes(&self.cluster_settings.current())
    }

    /// Returns a function that applies `read` to the cluster's settings in effect.
    pub(crate) fn current<T: 'static>(
        &self,
        read: impl Fn(&::settings::Settings) -> T + Send + Sync + 'static,
    ) -> Current<T> {
        let channel = self.cluster_settings.clone();
        std::sync::Arc::new(move || read(&channel.current()))
    }

    /// Lowers the limits on this master's caches, requests and responses to what fits into `memory_bytes`.
    pub(crate) fn fit_into(&mut self, memory_bytes: u64) {
        let limits = ::settings::MemoryLimits::new(memory_bytes);
        let lower = |limit: &mut usize, to: u64| *limit = (*limit).min(usize::try_from(to).unwrap_or(usize::MAX));
        let bodies = limits.body_bytes / self.api_limits.body_bytes.max(1) as u64;
        lower(&mut self.api_limits.large_bodies, bodies);
        lower(&mut self.api_limits.parsed_bytes, limits.parsed_bytes);
        lower(&mut self.api_limits.cache_bytes, limits.cache_bytes);
        lower(&mut self.port_limits.unsent_bytes, limits.unsent_bytes);
    }

    /// Returns the source of the store's limits in effect: the settings, or what fits into the smallest master.
    pub(crate) fn current_store_limits(&self, replica: Replica) -> Current<StoreLimits> {
        let fixed = self.store_limits;
        self.current(move |settings| {
            let defaults = master_memory::limits(&replica.local_state());
            StoreLimits {
                history: settings.history_retention,
                history_bytes: settings.history_bytes.unwrap_or(defaults.history_bytes),
                quota: settings.store_quota.unwrap_or(defaults.store_quota),
                ..fixed
            }
        })
    }

    /// Returns the source of the API server's limits in effect.
    pub(crate) fn current_api_limits(&self) -> Current<ApiServerLimits> {
        let fixed = self.api_limits;
        self.current(move |settings| ApiServerLimits {
            requests: settings.max_requests_inflight,
            requests_per_user: settings.max_requests_inflight.div_ceil(2),
            ..fixed
        })
    }

    /// Returns the source of the API port's limits in effect.
    pub(crate) fn current_port_limits(&self) -> Current<ListenerConnectionLimits> {
        let fixed = self.port_limits;
        self.current(move |settings| ListenerConnectionLimits {
            connections: settings.api_connections,
            connections_per_address: settings.api_connections_per_address,
            streams: settings.http2_max_streams_per_connection,
            ..fixed
        })
    }

    /// Returns this master's ID, name and currently advertised addresses.
    pub fn member(&self) -> MemberInfo {
        let changed = self.address.borrow().advertised.clone();
        let (api_address, peer_address) =
            changed.unwrap_or_else(|| (self.advertise_api.clone(), self.advertise_peer.clone()));
        MemberInfo { id: self.member_id, name: self.name.clone(), peer_address, api_address }
    }

    /// Returns the [`shared_ips`] of the settings in effect.
    pub(crate) fn shared_ips(&self) -> Vec<IpAddr> {
        shared_ips(&control::Settings::default().with_cluster(&self.cluster_settings.current()))
    }

    /// Returns the names that this master's API certificate must have.
    pub fn api_name(&self) -> rpc::pki::ApiServerSubject {
        let mut hosts = api_hosts(&self.member().api_address, &self.api_names);
        hosts.extend(self.cluster_settings.current().tls_san.iter().cloned());
        hosts.extend(self.address.borrow().ipv6_addresses.iter().map(IpAddr::to_string));
        rpc::pki::ApiServerSubject { member: self.member_id, hosts, shared_ips: self.shared_ips() }
    }
}

/// The contents of `master.json`, which `create` or `join` writes for the first start. Later starts read the members
/// from the Raft state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BootstrapFile {
    /// Unique ID of the cluster to which this data directory belongs.
    pub cluster_id: String,
    /// The Raft member ID that owns this data directory.
    pub member_id: u64,
    /// The members at the time of joining. Empty for the first master, which bootstraps the cluster.
    pub members: Vec<InitialRaftMember>,
    /// Whether the member has participated in Raft. If so, it must never start under this ID without its log.
    #[serde(default)]
    pub started: bool,
}

/// A Raft member as stored in `master.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InitialRaftMember {
    /// The Raft member ID.
    pub id: u64,
    /// The master's name.
    pub name: String,
    /// Address (`host:port`) of the master's peer port.
    pub peer_address: String,
    /// Address (`host:port`) of the master's API port.
    pub api_address: String,
}

impl From<InitialRaftMember> for consensus::RaftMember {
    fn from(member: InitialRaftMember) -> Self {
        let InitialRaftMember { id, name, peer_address, api_address } = member;
        Self { id, name, peer_address, api_address }
    }
}

impl From<MemberInfo> for InitialRaftMember {
    fn from(info: MemberInfo) -> Self {
        let MemberInfo { id, name, peer_address, api_address } = info;
        Self { id, name, peer_address, api_address }
    }
}

impl BootstrapFile {
    const NAME: &str = "master.json";

    /// Reads `master.json` from the data directory.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or corrupt.
    pub fn load(data_dir: &Path) -> Result<Self, Error> {
        let path = data_dir.join(Self::NAME);
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        read.map_err(|source| Error::File { path, source })
    }

    /// Reads `master.json`, and writes it again if it is missing, damaged or another member's.
    ///
    /// The new file says that the member has started, so it neither creates a cluster nor takes part without its log.
    pub(crate) fn load_or_rebuild(config: &Config) -> Self {
        match Self::load(&config.data_dir) {
            Ok(file) if file.cluster_id == config.cluster_id && file.member_id == config.member_id => return file,
            Ok(file) => tracing::warn!(?file, "master.json is another member's; replacing it"),
            Err(error) => tracing::warn!(%error, "master.json is missing or damaged; replacing it"),
        }

        let cluster_id = config.cluster_id.clone();
        let file = Self { cluster_id, member_id: config.member_id, members: Vec::new(), started: true };
        if let Err(error) = file.save(&config.data_dir) {
            tracing::warn!(%error, "failed to replace master.json");
        }
        file
    }

    /// Writes `master.json` to the data directory.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, data_dir: &Path) -> Result<(), Error> {
        let bytes = serde_json::to_vec_pretty(self).map_err(|cause| Error::Invalid(cause.to_string()))?;
        let path = data_dir.join(Self::NAME);
        base::fs::replace_private(&path, bytes).map_err(|source| Error::File { path, source })
    }
}

/// Returns `host:port` as a word of a shell command. A shell takes the brackets of an IPv6 address for a pattern.
pub fn shell_word(address: &str) -> String {
    if address.starts_with('[') { format!("'{address}'") } else { address.to_owned() }
}

/// Returns the host part of `host:port`, `[v6]:port` or a bare host.
pub fn host(address: &str) -> &str {
    if let Some(rest) = address.strip_prefix('[') {
        return rest.split(']').next().unwrap_or_default();
    }
    match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') && port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    }
}

/// Returns the IP addresses that all masters share: the ClusterIP of the `kubernetes` Service and the virtual IP.
pub fn shared_ips(settings: &control::Settings) -> Vec<IpAddr> {
    objects::ip::nth(settings.service_cidr.primary, 1).into_iter().chain(settings.network.virtual_ip).collect()
}

/// Returns the hosts for an API serving certificate: the advertised host and the additional names.
pub(crate) fn api_hosts(advertise_api: &str, extra: &[String]) -> Vec<String> {
    std::iter::once(host(advertise_api).to_owned()).chain(extra.iter().cloned()).collect()
}

/// The location of a master's manifests folder, and how often it is read.
#[derive(Clone, Debug)]
pub struct ManifestFolderConfig {
    /// The folder. It need not exist.
    pub dir: PathBuf,
    /// Interval between scans. A file is read once two consecutive scans have found it unchanged.
    pub scan_interval: Duration,
}

impl ManifestFolderConfig {
    /// Creates the configuration for a folder that is scanned every second.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, scan_interval: Duration::from_secs(1) }
    }
}

/// The location and rotation settings of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditLogConfig {
    /// Path of the active audit log file, like kube-apiserver's `--audit-log-path`.
    pub path: PathBuf,
    /// Maximum size of the audit log file before it is rotated, in bytes.
    pub max_bytes: u64,
    /// Number of rotated audit log files to keep, like kube-apiserver's `--audit-log-maxbackup`.
    pub max_backups: u32,
}

impl AuditLogConfig {
    /// Returns `None` if there is no audit log.
    pub(crate) fn of(settings: &::settings::Settings) -> Option<Self> {
        let path = settings.audit_log_path.clone()?;
        Some(Self { path, max_bytes: settings.audit_log_maxsize, max_backups: settings.audit_log_maxbackup })
    }
}

/// Returns the lifetimes of the certificates that a master signs.
pub fn lifetimes(settings: &::settings::Settings) -> rpc::pki::CertificateLifetimes {
    let ttl = settings.certificate_ttl;
    rpc::pki::CertificateLifetimes {
        issuer: settings.ca_ttl,
        peer: ttl,
        node: ttl,
        api: ttl,
        user: settings.kubeconfig_ttl,
    }
}

/// The connection limits and timeouts of one port. The defaults are those of the API port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerConnectionLimits {
    /// Maximum number of open connections (`api-connections`).
    pub connections: usize,
    /// Maximum number of open connections from one IP address (`api-connections-per-address`).
    pub connections_per_address: usize,
    /// Maximum number of concurrent TLS handshakes. One IP address may use half of them.
    pub handshakes: usize,
    /// Timeout for a TLS handshake.
    pub handshake_timeout: Duration,
    /// Timeout for receiving a request's headers, and for a connection's first request.
    pub header_timeout: Duration,
    /// A connection without a request for this long is closed.
    pub idle_timeout: Duration,
    /// A connection whose client reads nothing of a response for this long is closed.
    pub stall_timeout: Duration,
    /// Maximum number of concurrent requests, watches and node streams on one connection
    /// (`http2-max-streams-per-connection`).
    pub streams: u32,
    /// Maximum size of the responses that one user has not received yet, in bytes.
    pub unsent_bytes: usize,
}

impl Default for ListenerConnectionLimits {
    fn default() -> Self {
        Self {
            connections: 10_000,
            connections_per_address: 4_000,
            handshakes: 256,
            handshake_timeout: Duration::from_secs(10),
            header_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(300),
            stall_timeout: Duration::from_secs(60),
            streams: 2_000,
            unsent_bytes: 256 << 20,
        }
    }
}

impl ListenerConnectionLimits {
    /// Returns the limits for the peer port, whose clients are a few authenticated masters with long-lived connections.
    pub fn for_peer_port() -> Self {
        Self {
            connections_per_address: 10_000,
            idle_timeout: Duration::MAX,
            stall_timeout: Duration::MAX,
            ..Self::default()
        }
    }

    /// Exports the timeouts (in seconds) and the stream limit as metrics. The pools export their own limits.
    pub fn export_metrics(&self) {
        for (setting, limit) in [
            ("api-handshake-timeout", self.handshake_timeout.as_secs_f64()),
            ("api-header-timeout", self.header_timeout.as_secs_f64()),
            ("api-idle-timeout", self.idle_timeout.as_secs_f64()),
            ("api-stall-timeout", self.stall_timeout.as_secs_f64()),
            ("http2-max-streams-per-connection", f64::from(self.streams)),
        ] {
            metrics::gauge!("hactl_bound", "setting" => setting).set(limit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuilt_master_file_never_begins_a_cluster() {
        let dir = tempfile::tempdir().expect("dir");
        let config = Config::new(dir.path(), "ours", 1);
        let path = dir.path().join(BootstrapFile::NAME);
        assert!(BootstrapFile::load_or_rebuild(&config).started, "it is missing");

        for (text, started) in [
            ("", true),
            ("{", true),
            (r#"{"cluster_id": "theirs", "member_id": 1, "members": []}"#, true),
            (r#"{"cluster_id": "ours", "member_id": 2, "members": []}"#, true),
            (r#"{"cluster_id": "ours", "member_id": 1, "members": []}"#, false),
        ] {
            std::fs::write(&path, text).expect("write");
            assert_eq!(BootstrapFile::load_or_rebuild(&config).started, started, "{text}");
            assert_eq!(BootstrapFile::load(dir.path()).expect(text).started, started, "{text}");
        }
    }

    #[test]
    fn host_strips_the_port_and_brackets() {
        for (address, want) in [
            ("10.0.0.1:6443", "10.0.0.1"),
            ("[::1]:6443", "::1"),
            ("m.example:1", "m.example"),
            ("m", "m"),
            ("::1", "::1"),
        ] {
            assert_eq!(host(address), want);
        }
    }
}
