//! Builds the configuration of each role from the installation and the settings, and checks the constraints that only
//! apply to that role.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use master::lifetimes;

use crate::error::{Error, ErrorContextExt, Result};
use crate::installation::{ADMIN_KUBECONFIG, Installation, InstalledMasterConfig, InstalledNodeConfig};
use crate::settings::{ResolvedSettings, Settings};
use crate::{advertise, cleanup, setting};

/// Validates the machine's own `snapshot-dir`. The master reports a value of the cluster that it cannot use.
///
/// # Errors
/// Fails if `snapshot-dir` is a directory that hactl removes or replaces.
pub fn check_snapshot_dir(data_dir: &Path, settings: &ResolvedSettings) -> Result<()> {
    let own = settings.own_value(setting!(snapshot_dir));
    let Some(dir) = own.map(|(text, _)| Path::new(text)).filter(|dir| dir.is_absolute()) else {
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
    config.cluster_settings = master::settings::Channel::new(settings.cluster()?);
    config.own_snapshot_dir = settings.own_value(setting!(snapshot_dir)).map(|(text, _)| text.to_owned());
    config.manifests = manifests_dir(data_dir, settings)?.map(master::ManifestFolderConfig::new);
    config.timing = master::RaftTimeoutConfig {
        heartbeat: settings.raft_heartbeat_interval,
        election_min: settings.raft_election_timeout_min,
        election_max: settings.raft_election_timeout_max,
    };
    config.registries_file = settings.own_value(setting!(registries)).map(|(text, _)| PathBuf::from(text));
    config.client_secret_file = settings.console_oidc_client_secret_file.clone();
    let is_owned: fn(&str) -> bool = cleanup::is_owned;
    config.reserved.data_dir = Some((data_dir.to_owned(), is_owned));
    config.reserved.dirs = vec![kubelet::provisioned_volumes(data_dir), settings.root_dir.clone()];
    config.reserved.dirs.extend(config.manifests.as_ref().map(|folder| folder.dir.clone()));
    config.reserved.dirs.extend(settings.pod_manifest_path.clone());
    config.store_limits.disk_reserve = settings.disk_reserve;
    config.store_limits.log_entries = settings.raft_log_entries;
    config.kubeconfig = Some(data_dir.join(ADMIN_KUBECONFIG));
    config.api_names = api_names();
    // Only the first master of a cloud cluster has this file.
    config.founder = std::fs::read_to_string(data_dir.join(rpc::join::FOUNDER_FILE)).unwrap_or_default();
    config.version = env!("CARGO_PKG_VERSION").to_owned();
    Ok(config)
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
    settings.cluster()?;
    Ok(())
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
        outer_address: Default::default(),
        node_ips: settings.node_ip.clone(),
        external_ips: settings.node_external_ip.clone(),
        api_port: settings.kubelet_port,
        proxy: None,
        agent: None,
        capacity: kubelet::NodeCapacityOverrides { cpu_millis: settings.node_cpu, memory_bytes: settings.node_memory },
        policy: tokio::sync::watch::Sender::new(node_policy(settings)),
        cluster_settings: Default::default(),
        labels: node_labels(settings),
        root_dir: Some(settings.root_dir.clone()),
        logins: login_sources(data_dir, settings),
        static_pods: settings.pod_manifest_path.clone(),
        pod_logs_dir: Some(settings.pod_logs_dir.clone()),
        handles_shutdown: true,
        interrupted: Default::default(),
        planned_stop: Default::default(),
        restart: Default::default(),
        pod_tester: Default::default(),
        disk: Default::default(),
        is_installed: false,
        started: Default::default(),
        metrics: Some(master::render_node_metrics),
    }
}

/// Returns where the machine has registry logins. `config.json` is searched for as by Kubernetes' kubelet.
fn login_sources(data_dir: &Path, settings: &Settings) -> kubelet::LoginSources {
    let mut dirs = vec![data_dir.join(&settings.root_dir)];
    dirs.extend(std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".docker")));
    dirs.push(PathBuf::from("/.docker"));
    kubelet::LoginSources {
        login_files: dirs.iter().map(|dir| dir.join("config.json")).collect(),
        provider_config: settings.image_credential_provider_config.clone(),
        provider_bin_dir: settings.image_credential_provider_bin_dir.clone(),
    }
}

/// Returns the part of the kubelet's configuration for which the cluster can have defaults.
pub(crate) fn node_policy(settings: &Settings) -> kubelet::NodePolicy {
    kubelet::NodePolicy {
        max_pods: settings.max_pods,
        deleted_volume_retention: settings.deleted_volume_retention,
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

/// Returns the settings of the cloud provider, or `None` if there is none.
///
/// # Errors
/// Fails if the provider is unknown, or lacks a setting that it needs.
pub fn cloud_settings(settings: &ResolvedSettings) -> Result<Option<control::CloudSettings>> {
    let Some(cloud) = control::cluster_settings::cloud(settings) else { return Ok(None) };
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
/// Fails like [`cloud_settings`].
pub fn control_settings(settings: &ResolvedSettings) -> Result<control::Settings> {
    cloud_settings(settings)?;
    Ok(control::Settings::default().with_cluster(settings))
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
