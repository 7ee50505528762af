//! Builds the configuration of each role from the installation and the settings, and checks the constraints that only
//! apply to that role.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{Error, ErrorContextExt, Result};
use crate::installation::{ADMIN_KUBECONFIG, Installation, InstalledMasterConfig, InstalledNodeConfig};
use crate::settings::{ResolvedSettings, SettingDefinition, Settings};
use crate::{advertise, cleanup, routes, setting};

const MIN_CERTIFICATE_TTL: Duration = Duration::from_secs(10);
/// Default number of automatic snapshots in the data directory, where they share the disk with the database.
const SNAPSHOTS_KEPT_IN_DATA_DIR: usize = 5;
/// Default number of automatic snapshots in a `snapshot-dir`.
const SNAPSHOTS_KEPT_ELSEWHERE: usize = 24;

/// Validates the `snapshot-dir` setting.
///
/// # Errors
/// Fails if `snapshot-dir` is a directory that hactl removes or replaces.
pub fn check_snapshot_dir(data_dir: &Path, settings: &Settings) -> Result<()> {
    let Some(dir) = settings.snapshot_dir.as_deref().map(Path::new).filter(|dir| dir.is_absolute()) else {
        return Ok(());
    };
    cleanup::reject_owned_path(dir, Some(data_dir)).context("snapshot-dir cannot be used")
}

/// Builds the master's configuration from the installation and the settings.
///
/// # Errors
/// Fails if a setting is out of range or conflicts with another.
pub fn master_config(
    data_dir: &Path,
    installation: &Installation,
    role: &InstalledMasterConfig,
    settings: &ResolvedSettings,
) -> Result<master::Config> {
    check_snapshot_dir(data_dir, settings)?;
    let mut config = master::Config::new(data_dir, &installation.cluster_id, role.member_id);
    config.epoch = installation.epoch;
    config.name = installation.name.clone();
    let listen = advertise::listen_addresses(settings, &role.advertise_api);
    config.listen_api = listen.api.to_string();
    config.listen_peer = listen.peer.to_string();
    config.advertise_api = role.advertise_api.clone();
    config.advertise_peer = role.advertise_peer.clone();
    config.settings = control_settings(settings)?;
    config.automatic_snapshots = automatic_snapshots(data_dir, settings)?;
    config.manifests = manifests_dir(data_dir, settings)?.map(master::ManifestFolderConfig::new);
    config.timing = master::RaftTimeoutConfig {
        heartbeat: settings.raft_heartbeat_interval,
        election_min: settings.raft_election_timeout_min,
        election_max: settings.raft_election_timeout_max,
    };
    config.audit = settings.audit_log_path.clone().map(|path| master::AuditLogConfig {
        path,
        max_bytes: settings.audit_log_maxsize,
        max_backups: settings.audit_log_maxbackup,
    });
    config.oidc = oidc(settings);
    config.acme = acme(settings);
    config.store_limits = store_limits(settings)?;
    (config.api_limits, config.port_limits) = api_limits(settings)?;
    config.lifetimes = lifetimes(settings)?;
    config.certificate_grace = settings.certificate_grace_period;
    config.kubeconfig = Some(data_dir.join(ADMIN_KUBECONFIG));
    config.api_names = api_names();
    config.tls_sans = settings.tls_san.clone();
    // Only the first master of a cloud cluster has this file.
    config.founder = std::fs::read_to_string(data_dir.join(rpc::join::FOUNDER_FILE)).unwrap_or_default();
    config.version = env!("CARGO_PKG_VERSION").to_owned();
    Ok(config)
}

/// Returns the settings of automatic certificates, or `None` if they are off.
fn acme(settings: &Settings) -> Option<master::AcmeConfig> {
    let directory = settings.acme_directory.clone().filter(|_| settings.acme_accept_terms)?;
    Some(master::AcmeConfig { directory, email: settings.acme_email.clone() })
}

/// Returns the settings of authentication with OpenID Connect, or `None` if it is off.
fn oidc(settings: &ResolvedSettings) -> Option<master::OidcConfig> {
    let console = settings.console_oidc_client_id.clone().map(|client_id| master::ConsoleClient {
        issuer: settings.console_oidc_issuer.clone(),
        client_id,
        client_secret_file: settings.console_oidc_client_secret_file.clone(),
        scopes: settings.console_oidc_scopes.clone(),
    });
    Some(master::OidcConfig { path: settings.authentication_config.clone()?, console })
}

/// Returns the schedule and the destination of automatic snapshots, or `None` if they are off.
pub(crate) fn automatic_snapshots(
    data_dir: &Path,
    settings: &Settings,
) -> Result<Option<master::snapshot::AutoSnapshotConfig>> {
    use master::snapshot::{AutoSnapshotConfig, SnapshotDestination};
    if settings.snapshot_interval.is_zero() {
        return Ok(None);
    }
    let (target, keep) = match &settings.snapshot_dir {
        Some(dir) => {
            (SnapshotDestination::parse(dir).context("snapshot-dir cannot be used")?, SNAPSHOTS_KEPT_ELSEWHERE)
        }
        None => (SnapshotDestination::Directory(data_dir.join(cleanup::AUTO_SNAPSHOTS)), SNAPSHOTS_KEPT_IN_DATA_DIR),
    };
    let keep = settings.snapshot_retention.unwrap_or(keep);
    Ok(Some(AutoSnapshotConfig {
        interval: settings.snapshot_interval,
        keep,
        target,
        on_every_master: settings.snapshot_dir.is_none(),
    }))
}

/// Returns the master's manifests folder. The folder in `/etc` belongs to the machine's installation, so a master with
/// another data directory has none by default.
pub(crate) fn manifests_dir(data_dir: &Path, settings: &ResolvedSettings) -> Result<Option<PathBuf>> {
    if data_dir == Path::new(crate::installation::DEFAULT_DATA_DIR) || crate::systemd::is_installed(data_dir)? {
        return Ok(settings.manifests_dir.clone().or_else(|| Some(crate::settings::DEFAULT_MANIFESTS_DIR.into())));
    }
    // A local cluster, whose processes log to their data directories, reads the machine's settings file too.
    let is_of_host = data_dir.join("hactl.log").exists() && settings.is_from_default_file(setting!(manifests_dir));
    Ok(settings.manifests_dir.clone().filter(|_| !is_of_host))
}

/// Checks the constraints that apply only to the settings of a master.
///
/// # Errors
/// Fails if a setting is out of range or conflicts with another.
pub(crate) fn check_master_settings(data_dir: &Path, settings: &ResolvedSettings) -> Result<()> {
    check_snapshot_dir(data_dir, settings)?;
    control_settings(settings)?;
    automatic_snapshots(data_dir, settings)?;
    store_limits(settings)?;
    api_limits(settings)?;
    lifetimes(settings).map(drop)
}

/// Returns the lifetimes of the certificates that a master signs.
///
/// # Errors
/// Fails if a lifetime is too short, or a certificate would outlive its authority.
pub fn lifetimes(settings: &ResolvedSettings) -> Result<rpc::pki::CertificateLifetimes> {
    let ttl = settings.certificate_ttl;
    let user = settings.kubeconfig_ttl;
    let issuer = settings.ca_ttl;
    let too_short = "must be at least 10s, or nothing could be renewed in time";
    settings.require(ttl >= MIN_CERTIFICATE_TTL, setting!(certificate_ttl), too_short)?;
    settings.require(user >= MIN_CERTIFICATE_TTL, setting!(kubeconfig_ttl), too_short)?;
    settings.require(
        issuer >= ttl.saturating_mul(2).max(user),
        setting!(ca_ttl),
        "must be at least twice certificate-ttl, and at least kubeconfig-ttl",
    )?;
    Ok(rpc::pki::CertificateLifetimes { issuer, peer: ttl, node: ttl, api: ttl, user })
}

/// Returns the validated size and retention limits of the replicated store.
fn store_limits(settings: &ResolvedSettings) -> Result<master::StoreLimits> {
    let limits = master::StoreLimits {
        disk_reserve: settings.disk_reserve,
        log_entries: settings.raft_log_entries,
        history: settings.history_retention,
        history_bytes: settings.history_bytes,
        quota: settings.store_quota,
        ..master::StoreLimits::default()
    };
    settings.require(
        limits.history >= Duration::from_secs(300),
        setting!(history_retention),
        "must be at least 5m: clients resume from resource versions of that age",
    )?;
    settings.require(
        limits.log_entries >= 100,
        setting!(raft_log_entries),
        "must be at least 100, or slightly lagging members would need full snapshots",
    )?;
    Ok(limits)
}

/// Returns the API server's limits on concurrent requests and connections.
fn api_limits(settings: &ResolvedSettings) -> Result<(master::ApiServerLimits, master::ListenerConnectionLimits)> {
    const ZERO: &str = "= 0 would reject all clients; use at least 1";
    let positive =
        |count: usize, setting: &SettingDefinition| settings.require(count > 0, setting, ZERO).map(|()| count);
    let streams = settings.http2_max_streams_per_connection;
    settings.require(streams > 0, setting!(http2_max_streams_per_connection), ZERO)?;
    let in_flight = positive(settings.max_requests_inflight, setting!(max_requests_inflight))?;
    let requests = master::ApiServerLimits {
        requests: in_flight,
        requests_per_user: in_flight.div_ceil(2),
        ..master::ApiServerLimits::default()
    };
    let port = master::ListenerConnectionLimits {
        connections: positive(settings.api_connections, setting!(api_connections))?,
        connections_per_address: positive(settings.api_connections_per_address, setting!(api_connections_per_address))?,
        streams,
        ..master::ListenerConnectionLimits::default()
    };
    Ok((requests, port))
}

/// Builds the kubelet's configuration, without its links to the other roles.
pub(crate) fn node_config(
    data_dir: &Path,
    installation: &Installation,
    role: &InstalledNodeConfig,
    settings: &Settings,
) -> kubelet::Config {
    let mut masters = role.masters.clone();
    if let Some(own) = &installation.master {
        masters.insert(0, own.advertise_api.clone());
        masters.dedup();
    }
    kubelet::Config {
        data_dir: data_dir.to_owned(),
        cluster_id: installation.cluster_id.clone(),
        epoch: installation.epoch,
        node_name: role.name.clone(),
        node_uid: role.uid.clone(),
        runtime_endpoint: settings.docker_host.clone(),
        masters,
        pinned_masters: Default::default(),
        node_ips: settings.node_ip.clone(),
        api_port: settings.kubelet_port,
        proxy: None,
        agent: None,
        capacity: kubelet::NodeCapacityOverrides { cpu_millis: settings.node_cpu, memory_bytes: settings.node_memory },
        policy: tokio::sync::watch::Sender::new(node_policy(settings)),
        cluster_settings: Default::default(),
        labels: node_labels(settings),
        root_dir: Some(settings.root_dir.clone()),
        static_pods: settings.pod_manifest_path.clone(),
        pod_logs_dir: Some(settings.pod_logs_dir.clone()),
        handles_shutdown: true,
        interrupted: Default::default(),
        restart: Default::default(),
        disk: Default::default(),
        metrics: Some(master::render_node_metrics),
    }
}

/// Returns the part of the kubelet's configuration for which the cluster can have defaults.
pub(crate) fn node_policy(settings: &Settings) -> kubelet::NodePolicy {
    kubelet::NodePolicy {
        max_pods: settings.max_pods,
        images: kubelet::ImageGcPolicy {
            high_threshold_percent: settings.image_gc_high_threshold,
            low_threshold_percent: settings.image_gc_low_threshold,
            min_age: settings.minimum_image_ttl_duration,
        },
        pressure: kubelet::EvictionThresholds {
            memory_bytes: settings.eviction_hard_memory,
            disk_percent: settings.eviction_hard_disk,
            pids_percent: settings.eviction_hard_pids,
            transition_period: settings.eviction_pressure_transition_period,
        },
        reserved: kubelet::ReservedResources {
            cpu_millis: settings.system_reserved_cpu.unwrap_or_default(),
            memory_bytes: settings.system_reserved_memory.unwrap_or_default(),
        },
        shutdown_grace: settings.shutdown_grace_period,
    }
}

/// Builds the node proxy's configuration.
pub(crate) fn proxy_config(data_dir: &Path, installation: &Installation, role: &InstalledNodeConfig) -> proxy::Config {
    proxy::Config {
        data_dir: data_dir.to_owned(),
        cluster_id: installation.cluster_id.clone(),
        node_name: role.name.clone(),
        bridge: kubelet::bridge_interface(&installation.cluster_id, &role.uid),
    }
}

/// Returns the API address on the virtual IP, which any healthy master may serve, if `virtual-ip` is set.
pub fn virtual_api(settings: &Settings) -> Option<SocketAddr> {
    settings.virtual_ip.map(|address| SocketAddr::new(address, 6443))
}

fn network_settings(settings: &ResolvedSettings) -> Result<control::network::ClusterNetworkSettings> {
    let pool = settings.load_balancer_pool.clone().unwrap_or_default();
    for (other, range) in routes::cluster_ranges(settings) {
        let rule = format!("and {other} {range} overlap: choose free addresses of the machines' own link");
        settings.require(!pool.overlaps(range), setting!(load_balancer_pool), &rule)?;
        settings.require(settings.virtual_ip.is_none_or(|ip| !range.contains(&ip)), setting!(virtual_ip), &rule)?;
    }
    if let Some(address) = settings.virtual_ip {
        let rule = format!("{address} is in load-balancer-pool: remove it from the pool");
        settings.require(!pool.overlaps(address.into()), setting!(virtual_ip), &rule)?;
    }

    let trusted_proxies = settings.ingress_trusted_proxies.clone().unwrap_or_default();
    let proxy_protocol = settings.ingress_proxy_protocol == "on";
    let rule = "needs ingress-trusted-proxies, the addresses of the load balancers that send the header";
    settings.require(!proxy_protocol || !trusted_proxies.0.is_empty(), setting!(ingress_proxy_protocol), rule)?;

    Ok(control::network::ClusterNetworkSettings {
        mode: settings.pod_network.clone(),
        load_balancer_pool: pool,
        external_ips: settings.external_ips.clone().unwrap_or_default(),
        virtual_ip: settings.virtual_ip,
        dns_forwarders: settings.dns_forward.clone().unwrap_or_default(),
        trusted_proxies,
        proxy_protocol,
        access_log: settings.ingress_access_log == "on",
    })
}

/// Returns the settings of the cloud provider, or `None` if there is none.
///
/// # Errors
/// Fails if the provider lacks a setting that it needs, or another setting conflicts with it.
pub fn cloud_settings(settings: &ResolvedSettings) -> Result<Option<control::cloud::CloudSettings>> {
    if settings.cloud_provider == "none" {
        settings.require(settings.pod_network != "cloud", setting!(pod_network), "cloud needs a cloud-provider")?;
        return Ok(None);
    }
    let has_no_pool = settings.load_balancer_pool.is_none();
    settings.require(has_no_pool, setting!(load_balancer_pool), "is for cloud-provider none")?;
    let cloud = control::cloud::CloudSettings {
        provider: settings.cloud_provider.clone(),
        cluster: settings.cloud_cluster.clone().unwrap_or_default(),
        region: settings.cloud_region.clone().unwrap_or_default(),
        project: settings.cloud_project.clone().unwrap_or_default(),
        endpoint: settings.cloud_endpoint.clone().unwrap_or_default(),
    };
    cloud::from_config(&cloud, cloud::CloudApiClient::with_lease(|| false))
        .map_err(|error| Error::Cloud(error.into()))?;
    Ok(Some(cloud))
}

fn node_labels(settings: &Settings) -> BTreeMap<String, String> {
    let mut labels = settings.node_labels.clone().unwrap_or_default();
    for (key, value) in [("zone", &settings.node_zone), ("region", &settings.node_region)] {
        labels.extend(value.clone().map(|value| (format!("topology.kubernetes.io/{key}"), value)));
    }
    labels
}

/// Builds the settings for the controllers and the scheduler.
///
/// # Errors
/// Fails if the network or cloud settings conflict with each other.
pub fn control_settings(settings: &ResolvedSettings) -> Result<control::Settings> {
    Ok(control::Settings {
        node_monitor_grace_period: settings.node_monitor_grace_period,
        auto_rebalance: settings.auto_rebalance == "on",
        event_ttl: settings.event_ttl,
        builtin_storage_class: settings.builtin_storage_class == "on",
        default_toleration_seconds: i64::try_from(settings.pod_eviction_timeout.as_secs()).unwrap_or(i64::MAX),
        cluster_cidr: settings.cluster_cidr,
        service_cidr: settings.service_cluster_ip_range,
        eviction_nodes: settings.node_eviction_limit,
        network: network_settings(settings)?,
        cloud: cloud_settings(settings)?,
        ..control::Settings::default()
    })
}

/// Returns the local names of this machine, which are added as SANs to the API server's certificate.
pub fn api_names() -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    names.extend(host_name());
    names
}

/// Returns this machine's host name.
pub(crate) fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_owned()).filter(|name| !name.is_empty())
}
