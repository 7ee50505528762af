//! Preparing a data dir, for `init`, `join` and `hactl local up` alike: the masters' part makes ids and certificates, this
//! adds the record `hactl.json`. Whatever fails, nothing half made is left.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use ipnet::Ipv4Net;

use super::super::credentials::FILE;
use super::super::installation::{Draft, Installation, MasterRole, NodeRole};
use super::super::run;
use super::super::settings::{FIXED, Flags, Settings};
use super::preflight::routes;

/// Settings that a joiner takes over unless it was given its own.
const SHARED: [&str; 8] = [
    "tls-san",
    "node-silence",
    "eviction-after",
    "eviction-nodes",
    "load-balancer-pool",
    "virtual-ip",
    "external-ips",
    "dns-forward",
];

/// What the first master is made of.
pub struct Init {
    pub data_dir: PathBuf,
    pub name: String,
    pub advertise_api: String,
    pub advertise_peer: String,
    /// The node's name, where this machine runs pods too.
    pub node: Option<String>,
    pub flags: Flags,
}

/// How a machine joins.
pub struct Join {
    pub data_dir: PathBuf,
    pub name: String,
    /// `host:port` of any master's API.
    pub address: String,
    pub token: String,
    /// Of a master: the `host:port` of its API and peer port.
    pub master: Option<(String, String)>,
    /// Of a node: its name.
    pub node: Option<String>,
    /// Of a master: name or id of the dead one whose place it takes.
    pub replaces: Option<String>,
    pub flags: Flags,
}

impl Join {
    /// Returns what the masters are asked for. `nonce` identifies this machine when it asks again.
    pub fn request(&self, nonce: String) -> master::Join {
        let master = self.master.clone().map(|(advertise_api, advertise_peer)| master::JoinMaster {
            name: self.name.clone(),
            advertise_api,
            advertise_peer,
            kubeconfig: self.data_dir.join(FILE),
        });
        master::Join {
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

/// Checks ports and ranges, then prepares the data dir of a first master.
pub async fn init(options: Init) -> Result<Installation> {
    let settings = options.flags.resolve(&Default::default())?;
    for name in ["listen-api", "listen-peer"] {
        check_port(settings.text(name).unwrap_or_default(), name)?;
    }
    check_ranges(&settings)?;
    init_after_preflight(options)
}

/// As [`init`], for a caller that has made those checks.
pub fn init_after_preflight(options: Init) -> Result<Installation> {
    let settings = options.flags.resolve(&Default::default())?;
    run::check_snapshot_dir(&options.data_dir, &settings)?;
    let draft = Draft::begin(&options.data_dir)?;
    let created = master::create(&master::Create {
        data_dir: options.data_dir.clone(),
        kubeconfig: options.data_dir.join(FILE),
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
    let installation = Installation {
        cluster_id: created.cluster_id,
        epoch: created.epoch,
        name: options.name,
        master: Some(MasterRole {
            member_id: created.member_id,
            advertise_api: options.advertise_api,
            advertise_peer: options.advertise_peer,
        }),
        node,
        settings: recorded(options.flags.given(), settings.fixed()),
    };
    installation.save(&options.data_dir)?;
    draft.keep();
    Ok(installation)
}

/// Checks a master's ports, then joins and prepares the data dir.
pub async fn join(options: Join) -> Result<Installation> {
    join_instance(options, None).await
}

/// As [`join`]. With `cloud`, this machine also proves its instance identity in that cloud.
pub async fn join_instance(options: Join, cloud: Option<&control::cloud::Settings>) -> Result<Installation> {
    Installation::reject_existing(&options.data_dir)?;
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

/// As [`join`], for a caller that has made those checks.
pub async fn join_after_preflight(options: Join) -> Result<Installation> {
    register(options, None).await
}

async fn register(options: Join, cloud: Option<&control::cloud::Settings>) -> Result<Installation> {
    let settings = options.flags.resolve(&Default::default())?;
    if options.master.is_some() {
        run::check_snapshot_dir(&options.data_dir, &settings)?;
    }
    let draft = Draft::begin(&options.data_dir)?;
    let asked = options.request(draft.nonce()?);
    let joined = match master::join_instance(&asked, cloud).await {
        Ok(joined) => joined,
        // An instance is admitted with the first nonce that it used, and with no other.
        Err(error) if cloud.is_some() || matches!(error, master::Error::Lost(_)) => {
            draft.keep_nonce();
            return Err(error.into());
        }
        Err(error) => return Err(error.into()),
    };
    if let Err(error) = settings.keeps(&joined.settings) {
        // It has joined, and asks again once that is mended.
        draft.keep_nonce();
        return Err(error.context("this machine cannot run in that cluster; mend this and join again"));
    }
    // The node keeps the first address for good: behind NAT or a load balancer it may be the only one that works.
    let mut masters = vec![options.address.clone()];
    masters.extend(joined.masters.iter().filter(|address| **address != options.address).cloned());
    let node = options.node.zip(joined.node_uid).map(|(name, uid)| NodeRole { name, uid, masters });
    let master = options.master.zip(joined.member_id).map(|((advertise_api, advertise_peer), member_id)| MasterRole {
        member_id,
        advertise_api,
        advertise_peer,
    });
    let mut shared = settings.fixed();
    shared.extend(joined.settings);
    let recorded = recorded(options.flags.given(), shared);
    let installation = Installation {
        cluster_id: joined.cluster_id,
        epoch: joined.epoch,
        name: options.name,
        master,
        node,
        settings: recorded,
    };
    installation.save(&options.data_dir)?;
    draft.keep();
    Ok(installation)
}

/// The settings to write down: those given here and those that all machines share. What `init` fixed wins over what a
/// joiner says.
pub fn recorded(given: BTreeMap<String, String>, shared: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut recorded = given;
    for (name, value) in shared {
        // A newer master may share settings that this version does not know.
        if FIXED.contains(&name.as_str()) {
            recorded.insert(name, value);
        } else if SHARED.contains(&name.as_str())
            || name.starts_with("cloud-") && super::super::settings::find(&name).is_some()
        {
            recorded.entry(name).or_insert(value);
        }
    }
    recorded
}

/// # Errors
/// When another process listens there: found out before anything is made.
pub fn check_port(address: &str, setting: &str) -> Result<()> {
    match std::net::TcpListener::bind(address) {
        Ok(_) => Ok(()),
        Err(error) => bail!(
            "cannot listen on {address}: {error}; stop what uses it (`ss -ltnp` shows it), or choose another with --{setting}"
        ),
    }
}

/// # Errors
/// When the ranges of pods and Services overlap each other or a network of this host.
fn check_ranges(settings: &Settings) -> Result<()> {
    routes::check_disjoint(settings)?;
    match routes::conflicts_of_new_cluster(settings)?.first() {
        Some(conflict) => bail!("{conflict}"),
        None => Ok(()),
    }
}

/// A range for the pods of a local cluster that neither `taken` nor a network of this host overlaps. Several clusters live side
/// by side, and a range shows as taken only once its first node has its bridge: so where the search begins is left to chance.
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
    fn what_init_fixed_wins_over_what_a_joiner_says() {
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
        assert_eq!(recorded(given, shared), want);
    }

    #[test]
    fn pods_and_services_have_ranges_of_their_own() {
        let ranges = |pods: &str, services: &str| {
            let mut flags = Flags::default();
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
