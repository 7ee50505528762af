//! Prepares a data directory for `init`, `join` and `hactl local up`. The `master` crate generates IDs and
//! certificates, and this module adds `hactl.json`. On failure, partially created files are removed.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use ipnet::Ipv4Net;

use super::super::credentials::ADMIN_KUBECONFIG;
use super::super::installation::{MachineInstallation, MasterRole, NodeRole, PendingDataDir};
use super::super::run;
use super::super::settings::{IMMUTABLE_SETTINGS, ResolvedSettings, SettingFlags};
use super::preflight::routes;

/// Settings that a joining machine inherits from the cluster unless it sets them itself.
const INHERITED_SETTINGS: [&str; 8] = [
    "tls-san",
    "node-silence",
    "eviction-after",
    "eviction-nodes",
    "load-balancer-pool",
    "virtual-ip",
    "external-ips",
    "dns-forward",
];

/// Parameters for creating the first master of a new cluster.
pub struct InitOptions {
    pub data_dir: PathBuf,
    pub name: String,
    pub advertise_api: String,
    pub advertise_peer: String,
    /// Name of the node, if this machine also runs pods.
    pub node: Option<String>,
    pub flags: SettingFlags,
}

/// Parameters for joining a machine to an existing cluster.
pub struct JoinOptions {
    pub data_dir: PathBuf,
    pub name: String,
    /// `host:port` of any master's API.
    pub address: String,
    pub token: String,
    /// The advertised `host:port` of the API and of the peer port, if the machine joins as a master.
    pub master: Option<(String, String)>,
    /// Name of the node, if the machine joins as a node.
    pub node: Option<String>,
    /// Name or ID of the failed master that this machine replaces, if any.
    pub replaces: Option<String>,
    pub flags: SettingFlags,
}

impl JoinOptions {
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
pub async fn init(options: InitOptions) -> Result<MachineInstallation> {
    let settings = options.flags.resolve(&Default::default())?;
    for name in ["listen-api", "listen-peer"] {
        check_port(settings.text(name).unwrap_or_default(), name)?;
    }
    check_ranges(&settings)?;
    init_after_preflight(options)
}

/// Prepares the data directory of a first master like [`init`], but without the port and CIDR checks.
pub fn init_after_preflight(options: InitOptions) -> Result<MachineInstallation> {
    let settings = options.flags.resolve(&Default::default())?;
    run::check_snapshot_dir(&options.data_dir, &settings)?;
    let pending = PendingDataDir::begin(&options.data_dir)?;
    let created = master::create(&master::CreateClusterOptions {
        data_dir: options.data_dir.clone(),
        kubeconfig: options.data_dir.join(ADMIN_KUBECONFIG),
        advertise_api: options.advertise_api.clone(),
        api_names: run::api_names(),
        node: options.node.clone(),
        settings: run::control_settings(&settings)?,
        lifetimes: run::lifetimes(&settings)?,
    })?;
    let node = options.node.zip(created.node_uid).map(|(name, uid)| NodeRole {
        name,
        uid,
        masters: vec![options.advertise_api.clone()],
    });
    let installation = MachineInstallation {
        cluster_id: created.cluster_id,
        epoch: created.epoch,
        name: options.name,
        master: Some(MasterRole {
            member_id: created.member_id,
            advertise_api: options.advertise_api,
            advertise_peer: options.advertise_peer,
        }),
        node,
        settings: settings_to_record(options.flags.given(), settings.immutable_values()),
    };
    installation.save(&options.data_dir)?;
    pending.commit();
    Ok(installation)
}

/// Checks a master's ports, then joins and prepares the data dir.
pub async fn join(options: JoinOptions) -> Result<MachineInstallation> {
    join_instance(options, None).await
}

/// Joins the cluster like [`join`]. If `cloud` is given, the machine also proves its instance identity in that cloud.
pub async fn join_instance(
    options: JoinOptions,
    cloud: Option<&control::cloud::CloudSettings>,
) -> Result<MachineInstallation> {
    MachineInstallation::reject_existing(&options.data_dir)?;
    if options.master.is_some() {
        let settings = options.flags.resolve(&Default::default())?;
        for name in ["listen-api", "listen-peer"] {
            check_port(settings.text(name).unwrap_or_default(), name)?;
        }
        master::check_peer_ports(&options.request(String::new()), settings.text("listen-peer").unwrap_or_default())
            .await?;
    }
    register(options, cloud).await
}

/// Joins the cluster like [`join`], but without the port checks.
pub async fn join_after_preflight(options: JoinOptions) -> Result<MachineInstallation> {
    register(options, None).await
}

async fn register(options: JoinOptions, cloud: Option<&control::cloud::CloudSettings>) -> Result<MachineInstallation> {
    let settings = options.flags.resolve(&Default::default())?;
    if options.master.is_some() {
        run::check_snapshot_dir(&options.data_dir, &settings)?;
    }
    let pending = PendingDataDir::begin(&options.data_dir)?;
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
        return Err(error.context("this machine cannot run in that cluster; fix this and join again"));
    }
    // The node keeps the first address permanently: behind NAT or a load balancer it may be the only one that works.
    let mut masters = vec![options.address.clone()];
    masters.extend(joined.masters.iter().filter(|address| **address != options.address).cloned());
    let node = options.node.zip(joined.node_uid).map(|(name, uid)| NodeRole { name, uid, masters });
    let master = options.master.zip(joined.member_id).map(|((advertise_api, advertise_peer), member_id)| MasterRole {
        member_id,
        advertise_api,
        advertise_peer,
    });
    let mut shared = settings.immutable_values();
    shared.extend(joined.settings);
    let recorded = settings_to_record(options.flags.given(), shared);
    let installation = MachineInstallation {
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

/// Returns the settings to record in `hactl.json`: those `given` on this machine, plus the cluster's `shared` ones. For
/// immutable settings the cluster's value wins.
pub fn settings_to_record(
    given: BTreeMap<String, String>,
    shared: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut recorded = given;
    for (name, value) in shared {
        // A newer master may share settings that this version does not know.
        if IMMUTABLE_SETTINGS.contains(&name.as_str()) {
            recorded.insert(name, value);
        } else if INHERITED_SETTINGS.contains(&name.as_str())
            || name.starts_with("cloud-") && super::super::settings::find(&name).is_some()
        {
            recorded.entry(name).or_insert(value);
        }
    }
    recorded
}

/// Checks that `address` can be bound, before anything is created.
///
/// # Errors
/// Fails if another process listens there. The message suggests changing `setting`.
pub fn check_port(address: &str, setting: &str) -> Result<()> {
    match std::net::TcpListener::bind(address) {
        Ok(_) => Ok(()),
        Err(error) => bail!(
            "cannot listen on {address}: {error}; stop what uses it (`ss -ltnp` shows it), or choose another with --{setting}"
        ),
    }
}

/// Fails if the pod and Service CIDRs overlap each other or a network of this host.
fn check_ranges(settings: &ResolvedSettings) -> Result<()> {
    routes::check_disjoint(settings)?;
    match routes::conflicts_of_new_cluster(settings)?.first() {
        Some(conflict) => bail!("{conflict}"),
        None => Ok(()),
    }
}

/// Returns a pod CIDR for a local cluster that overlaps neither `taken` nor a network of this host. The search starts
/// at a random range, because several clusters can start concurrently and a range is visible as used only after its
/// first node has a bridge.
pub fn free_range(taken: &str) -> Result<String> {
    let mut networks: Vec<Ipv4Net> = routes::read()?.into_iter().map(|route| route.network).collect();
    networks.extend(taken.parse::<Ipv4Net>());
    let first = rand::random::<u8>() % 127;
    let mut ranges = (0..127).map(|step| Ipv4Net::new_assert(Ipv4Addr::new(10, 128 + (first + step) % 127, 0, 0), 16));
    let free = ranges.find(|range| !networks.iter().any(|network| routes::overlap(*range, *network)));
    Ok(free.context("every range of 10.128.0.0/9 is in use here; give --cluster-cidr")?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn immutable_cluster_settings_override_those_of_a_joining_machine() {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let given = map(&[("service-cidr", "10.1.0.0/16"), ("node-silence", "9s"), ("log", "debug")]);
        let shared = map(&[
            ("service-cidr", "10.96.0.0/16"),
            ("node-silence", "5000ms"),
            ("eviction-after", "5000ms"),
            ("of-a-newer-version", "1"),
        ]);
        let want = map(&[
            ("service-cidr", "10.96.0.0/16"),
            ("node-silence", "9s"),
            ("log", "debug"),
            ("eviction-after", "5000ms"),
        ]);
        assert_eq!(settings_to_record(given, shared), want);
    }

    #[test]
    fn pod_and_service_cidrs_must_not_overlap() {
        let ranges = |pods: &str, services: &str| {
            let mut flags = SettingFlags::default();
            flags.set("cluster-cidr", pods);
            flags.set("service-cidr", services);
            check_ranges(&flags.resolve(&Default::default()).expect("valid")).map_err(|error| error.to_string())
        };
        let error = ranges("198.18.0.0/16", "198.18.128.0/24").expect_err("they overlap");
        assert!(error.contains("198.18.128.0/24 overlap") && error.contains("--service-cidr"), "{error}");
        assert_eq!(ranges("198.18.0.0/16", "198.19.0.0/16"), Ok(()));
        assert!(free_range("10.128.0.0/9").is_err(), "nothing is left beside the Services");
    }
}
