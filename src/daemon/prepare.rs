//! Prepares a data directory for `init`, `join` and `hactl local up`. The `master` crate generates IDs and
//! certificates, and this module adds `hactl.json`. On failure, partially created files are removed.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use futures::future::LocalBoxFuture;
use ipnet::IpNet;

use crate::error::{AddressError, ErrorContextExt, Result};
use crate::installation::{ADMIN_KUBECONFIG, Installation, InstalledMasterConfig, InstalledNodeConfig, SetupGuard};
use crate::settings::{self, Scope, SettingFlags, Settings};
use crate::{advertise, config, routes, setting};

/// The context of an error about an immutable setting that differs from the cluster's.
pub(crate) const INCOMPATIBLE_SETTINGS: &str = "this machine cannot run in that cluster; fix this and join again";

/// Parameters for creating the first master of a new cluster.
pub struct ClusterInitOptions {
    /// The data directory to prepare.
    pub data_dir: PathBuf,
    /// Name of this machine in the cluster.
    pub name: String,
    /// `host:port` at which users and nodes reach the API.
    pub advertise_api: String,
    /// `host:port` at which other masters reach this one.
    pub advertise_peer: String,
    /// Name of the node, if this machine also runs pods.
    pub node: Option<String>,
    /// The settings to record in the data directory.
    pub flags: SettingFlags,
}

/// Parameters for joining a machine to an existing cluster.
#[derive(Clone)]
pub struct MachineJoinOptions {
    /// The data directory to prepare.
    pub data_dir: PathBuf,
    /// Name of this machine in the cluster.
    pub name: String,
    /// `host:port` of any master's API.
    pub address: String,
    /// The join token.
    pub token: String,
    /// The advertised `host:port` of the API and of the peer port, if the machine joins as a master.
    pub master: Option<(String, String)>,
    /// Name of the node, if the machine joins as a node.
    pub node: Option<String>,
    /// Name or ID of the failed master that this machine replaces, if any.
    pub replaces: Option<String>,
    /// The settings to record in the data directory.
    pub flags: SettingFlags,
}

impl MachineJoinOptions {
    /// Builds the join request for the masters. `nonce` identifies this machine if it retries.
    pub fn request(&self, nonce: String) -> master::ClusterJoinOptions {
        let master = self.master.clone().map(|(advertise_api, advertise_peer)| master::MasterJoinOptions {
            name: self.name.clone(),
            advertise_api,
            advertise_peer,
            kubeconfig: self.data_dir.join(ADMIN_KUBECONFIG),
        });
        master::ClusterJoinOptions {
            data_dir: self.data_dir.clone(),
            address: self.address.clone(),
            token: self.token.clone(),
            master,
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nonce,
            replaces: self.replaces.clone(),
            epoch: 0,
        }
    }
}

/// Checks the listen ports and the CIDR ranges, then prepares the data directory of a new cluster's first master.
///
/// # Errors
/// Fails if a check fails, a setting is invalid, or the directory is in use or cannot be written.
pub fn init(options: ClusterInitOptions) -> Result<Installation> {
    let settings = options.flags.resolve(&Default::default())?;
    check_ports(&settings)?;
    check_ranges(&settings)?;
    init_after_preflight(options)
}

/// Prepares the data directory of a first master like [`init`], but without the port and CIDR checks.
///
/// # Errors
/// Fails if a setting is invalid, or the directory is in use or cannot be written.
pub fn init_after_preflight(options: ClusterInitOptions) -> Result<Installation> {
    let settings = options.flags.resolve(&Default::default())?;
    config::check_snapshot_dir(&options.data_dir, &settings)?;
    settings.cluster()?;
    // They seed the cluster at the first start.
    let mut recorded = options.flags.given();
    recorded.extend(settings.immutable_values());
    let pending = SetupGuard::begin(&options.data_dir)?;
    let created = master::create(&master::CreateClusterOptions {
        data_dir: options.data_dir.clone(),
        kubeconfig: options.data_dir.join(ADMIN_KUBECONFIG),
        advertise_api: options.advertise_api.clone(),
        api_names: config::api_names(),
        node: options.node.clone(),
        settings: config::control_settings(&settings)?,
        lifetimes: config::lifetimes(&settings),
    })?;
    let node = options.node.zip(created.node_uid).map(|(name, uid)| InstalledNodeConfig {
        name,
        uid,
        masters: vec![options.advertise_api.clone()],
    });
    let installation = Installation {
        format: state::DATA_FORMAT,
        cluster_id: created.cluster_id,
        epoch: created.epoch,
        name: options.name,
        master: Some(InstalledMasterConfig {
            member_id: created.member_id,
            advertise_api: options.advertise_api,
            advertise_peer: options.advertise_peer,
        }),
        node,
        settings: recorded,
    };
    installation.save(&options.data_dir)?;
    pending.commit();
    Ok(installation)
}

/// Checks a master's ports, then joins and prepares the data dir.
///
/// # Errors
/// Fails if a check fails, the masters reject the machine, or the directory is in use or cannot be written.
pub fn join(options: MachineJoinOptions) -> LocalBoxFuture<'static, Result<Installation>> {
    join_instance(options, None)
}

/// Joins the cluster like [`join`]. If `cloud` is given, the machine also proves its instance identity in that cloud.
///
/// # Errors
/// Fails like [`join`].
pub fn join_instance(
    options: MachineJoinOptions,
    cloud: Option<&control::CloudSettings>,
) -> LocalBoxFuture<'_, Result<Installation>> {
    Box::pin(async move {
        Installation::reject_existing(&options.data_dir)?;
        if let Some((advertised, _)) = &options.master {
            let settings = options.flags.resolve(&Default::default())?;
            check_ports(&settings)?;
            let listen = advertise::listen_addresses(&settings, advertised);
            master::check_peer_ports(&options.request(String::new()), &listen.peer.to_string()).await?;
        }
        register(options, cloud).await
    })
}

/// Joins the cluster like [`join`], but without the port checks.
///
/// # Errors
/// Fails like [`join`].
pub fn join_after_preflight(options: MachineJoinOptions) -> LocalBoxFuture<'static, Result<Installation>> {
    Box::pin(register(options, None))
}

async fn register(options: MachineJoinOptions, cloud: Option<&control::CloudSettings>) -> Result<Installation> {
    let settings = options.flags.resolve(&Default::default())?;
    if options.master.is_some() {
        config::check_snapshot_dir(&options.data_dir, &settings)?;
    }
    let pending = SetupGuard::begin(&options.data_dir)?;
    let request = options.request(pending.nonce()?);
    let joined = match master::join_instance(&request, cloud).await {
        Ok(joined) => joined,
        // An instance is admitted with the first nonce that it used, and with no other.
        Err(error) if cloud.is_some() || matches!(error, master::Error::ResponseLost(_)) => {
            pending.keep_nonce();
            return Err(error.into());
        }
        Err(error) => return Err(error.into()),
    };
    if let Err(error) = settings.check_immutable(&joined.settings) {
        // The master has registered this machine, which retries with the same nonce once the setting is fixed.
        pending.keep_nonce();
        return Err(error).context(INCOMPATIBLE_SETTINGS);
    }
    // The node keeps the first address permanently: behind NAT or a load balancer it may be the only one that works.
    let mut masters = vec![options.address.clone()];
    masters.extend(joined.masters.iter().filter(|address| **address != options.address).cloned());
    let node = options.node.zip(joined.node_uid).map(|(name, uid)| InstalledNodeConfig { name, uid, masters });
    let master = options.master.zip(joined.member_id).map(|((advertise_api, advertise_peer), member_id)| {
        InstalledMasterConfig { member_id, advertise_api, advertise_peer }
    });
    master::settings::cache::save(&options.data_dir, &joined.settings)?;
    let recorded = settings_to_record(options.flags.given(), joined.settings);
    let installation = Installation {
        format: state::DATA_FORMAT,
        cluster_id: joined.cluster_id,
        epoch: joined.epoch,
        name: options.name,
        master,
        node,
        settings: recorded,
    };
    installation.save(&options.data_dir)?;
    pending.commit();
    Ok(installation)
}

/// Returns the settings to record in `hactl.json` of a machine in an existing cluster: its own among those `given`, and
/// those of the `cluster` that `init` fixed, without which its rules and routes could not be removed.
pub fn settings_to_record(
    mut given: BTreeMap<String, String>,
    mut cluster: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    given.retain(|name, _| settings::find(name).is_some_and(|setting| setting.scope != Scope::Cluster));
    cluster.retain(|name, _| settings::find(name).is_some_and(|setting| setting.is_immutable));
    given.extend(cluster);
    given
}

/// Returns an error for each of a master's listen addresses that cannot be bound.
pub(crate) fn unavailable_ports(settings: &Settings) -> Vec<AddressError> {
    let ports = [(setting!(listen_api).name, settings.listen_api), (setting!(listen_peer).name, settings.listen_peer)];
    let errors = ports.into_iter().filter_map(|(setting, address)| {
        let reason = std::net::TcpListener::bind(address).err()?;
        Some(AddressError::CannotListen { address, setting, reason })
    });
    errors.collect()
}

fn check_ports(settings: &Settings) -> Result<()> {
    unavailable_ports(settings).into_iter().next().map_or(Ok(()), |error| Err(error.into()))
}

/// Fails if the pod and Service CIDRs overlap each other or a network of this host.
fn check_ranges(settings: &Settings) -> Result<()> {
    routes::check_disjoint(settings)?;
    routes::conflicts_of_new_cluster(settings)?.into_iter().next().map_or(Ok(()), |error| Err(error.into()))
}

/// Returns the name of this machine in the cluster: `given`, or the lowercase host name.
///
/// # Errors
/// Fails if the name is not a valid DNS subdomain.
pub fn machine_name(given: Option<&str>) -> Result<String> {
    let name = match given {
        Some(name) => name.to_owned(),
        None => config::host_name().ok_or(AddressError::NoHostName)?.to_lowercase(),
    };
    let part = |part: &str| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
    let letters = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'));
    if name.len() > 253 || !letters || !name.split('.').all(part) {
        return Err(AddressError::InvalidName(name).into());
    }
    Ok(name)
}

/// Returns a pod CIDR for a local cluster that overlaps neither `taken` nor a network of this host. The search starts
/// at a random range, because several clusters can start concurrently and a range is visible as used only after its
/// first node has a bridge.
///
/// # Errors
/// Fails if the routes cannot be read, or no range is free.
pub fn free_range(taken: IpNet) -> Result<IpNet> {
    let mut networks: Vec<IpNet> = routes::read()?.into_iter().map(|route| route.network).collect();
    // The default range stays free for a cluster that is installed on this host later.
    networks.extend([taken, control::Settings::default().cluster_cidr.primary]);
    let first = rand::random::<u8>() % 127;
    let mut ranges =
        (0..127).map(|step| IpNet::new_assert(Ipv4Addr::new(10, 128 + (first + step) % 127, 0, 0).into(), 16));
    let free = ranges.find(|range| !networks.iter().any(|network| routes::overlap(*range, *network)));
    Ok(free.ok_or(AddressError::NoFreeRange)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joining_machine_records_no_cluster_setting_that_can_change() {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let given =
            map(&[("service-cluster-ip-range", "10.1.0.0/16"), ("node-monitor-grace-period", "9s"), ("log", "debug")]);
        let shared = map(&[
            ("service-cluster-ip-range", "10.96.0.0/16"),
            ("node-monitor-grace-period", "5000ms"),
            ("pod-eviction-timeout", "5000ms"),
            ("of-a-newer-version", "1"),
        ]);
        let want = map(&[("service-cluster-ip-range", "10.96.0.0/16"), ("log", "debug")]);
        assert_eq!(settings_to_record(given, shared), want);
    }

    #[test]
    fn a_machine_name_is_a_dns_subdomain() {
        assert!(machine_name(Some("node-1.example")).is_ok());
        for wrong in ["", "Node", "a_b", "-a", "a..b"] {
            assert!(machine_name(Some(wrong)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn pod_and_service_cidrs_must_not_overlap() {
        let ranges = |pods: &str, services: &str| {
            let mut flags = SettingFlags::default();
            flags.set(setting!(cluster_cidr), pods);
            flags.set(setting!(service_cluster_ip_range), services);
            check_ranges(&flags.resolve(&Default::default()).expect("valid")).map_err(|error| error.to_string())
        };
        let error = ranges("198.18.0.0/16", "198.18.128.0/24").expect_err("they overlap");
        assert!(error.contains("198.18.128.0/24 overlap") && error.contains("--service-cluster-ip-range"), "{error}");
        assert_eq!(ranges("198.18.0.0/16", "198.19.0.0/17"), Ok(()));
        assert!(free_range("10.128.0.0/9".parse().expect("a range")).is_err(), "nothing is left beside the Services");
    }
}
