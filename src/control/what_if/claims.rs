//! Finds the PersistentVolumeClaims whose data is on the disks of the failed machines.
//!
//! **Invariant:** the result depends on where the data is, not on whether a pod can reach it. A network disk that only
//! the failed machines can attach is not lost, and a local volume that no pod uses is.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume, PersistentVolumeSpec};
use objects::kinds::{CLOUD_DRIVER, DOCKER_DRIVER, LOCAL_DRIVER};
use objects::typed::items;
use state::resource::{CLAIMS, NODES, PODS};
use state::{Key, Record, State};

use super::LostClaim;
use crate::node::placement;
use crate::object::header::PodHeader;
use crate::object::{query, record};
use crate::storage::{self, HOSTNAME, STORAGE};

/// The values of the option `type` with which Docker's driver `local` mounts a server's file system.
const NETWORK_FILE_SYSTEMS: [&str; 5] = ["nfs", "nfs4", "cifs", "smb3", "ceph"];

/// Where a kind of volume keeps its data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Medium {
    /// On the node that mounts it.
    NodeDisk,
    /// Outside the nodes.
    Network,
    /// Wherever a third-party driver puts it. Drivers for local disks name the node in the volume's node affinity.
    Driver,
}

impl Medium {
    fn of(spec: &PersistentVolumeSpec) -> Self {
        if spec.local.is_some() || spec.host_path.is_some() {
            return Self::NodeDisk;
        }
        let Some(csi) = &spec.csi else { return Self::Network };
        let option = |name: &str| csi.volume_attributes.as_ref()?.get(name).map(String::as_str);
        match csi.driver.as_str() {
            LOCAL_DRIVER => Self::NodeDisk,
            CLOUD_DRIVER => Self::Network,
            DOCKER_DRIVER if option("type").is_some_and(|kind| NETWORK_FILE_SYSTEMS.contains(&kind)) => Self::Network,
            DOCKER_DRIVER if matches!(option("driver"), None | Some("local")) => Self::NodeDisk,
            _ => Self::Driver,
        }
    }
}

/// How a volume's node affinity relates to the failed nodes.
#[derive(Clone, Copy)]
struct Topology<'a> {
    /// The first failed node that the affinity selects.
    failed_node: &'a str,
    /// Whether it selects that node by its name, as opposed to its zone or rack.
    names_node: bool,
    /// Whether it also selects a node that does not fail.
    has_survivor: bool,
}

impl<'a> Topology<'a> {
    /// Returns `None` if the selector matches no failed node.
    fn of(state: &State, failed: &BTreeMap<&'a str, &Record>, selector: Option<&NodeSelector>) -> Option<Self> {
        let selects = |name: &str, node: &Record| placement::selects(selector, name, &node.header.labels);
        let (&failed_node, node) = failed.iter().find(|(name, node)| selects(name, node))?;

        let names = [Some(failed_node), node.header.labels.get(HOSTNAME)];
        let terms = selector.iter().flat_map(|selector| &selector.node_selector_terms);
        let requirements =
            terms.flat_map(|term| items(&term.match_fields).iter().chain(items(&term.match_expressions)));
        let mut values = requirements.flat_map(|requirement| items(&requirement.values));
        let names_node = values.any(|value| names.contains(&Some(value.as_str())));

        let mut selected = state.list(NODES, None).filter(|(key, node)| selects(&key.name, node));
        let has_survivor = selected.any(|(key, _)| !failed.contains_key(key.name.as_str()));
        Some(Self { failed_node, names_node, has_survivor })
    }
}

/// Returns the bound claims that lose data with the `failed` nodes, ordered by namespace and name. Adds a note, without
/// names, if the location of some data is unknown. Decodes every bound volume once.
pub fn lost(state: &State, failed: &BTreeSet<&str>, notes: &mut Vec<String>) -> Vec<LostClaim> {
    let failed = BTreeMap::from_iter(failed.iter().filter_map(|name| Some((*name, &**state.get(&Key::node(*name))?))));
    let consumers = consumer_nodes(state);
    let mut topologies = BTreeMap::new();
    let mut lost = Vec::new();
    let mut unknown = 0;

    for (key, claim) in state.list(CLAIMS, None).filter(|(key, claim)| !is_ephemeral(state, key, claim)) {
        let Some(volume_key) = storage::volume_of(claim) else { continue };
        let Some(stored) = state.get(&volume_key) else { continue };
        let Some(volume) = record::decode_or_skip::<PersistentVolume>(stored) else {
            unknown += 1;
            continue;
        };
        let Some(spec) = &volume.spec else { continue };
        let selector = storage::required_nodes(&volume);
        let cached = topologies.entry(format!("{selector:?}"));
        let Some(topology) = *cached.or_insert_with(|| Topology::of(state, &failed, selector)) else { continue };

        let used_on = consumers.get(key);
        let failed_consumer = used_on.into_iter().flatten().copied().find(|node| failed.contains_key(node));
        let node = match Medium::of(spec) {
            Medium::NodeDisk if !topology.has_survivor => failed_consumer.or(Some(topology.failed_node)),
            Medium::NodeDisk => {
                unknown += usize::from(used_on.is_none());
                failed_consumer
            }
            Medium::Driver if topology.names_node && !topology.has_survivor => Some(topology.failed_node),
            Medium::Driver | Medium::Network => None,
        };
        let Some(node) = node else { continue };
        lost.push(LostClaim {
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            volume: volume_key.name.clone(),
            node: node.to_owned(),
            capacity: spec.capacity.as_ref().and_then(|sizes| sizes.get(STORAGE)).map(|size| size.0.clone()),
        });
    }

    if unknown > 0 {
        notes.push(format!(
            "Claims that may lose data too, because neither a pod nor their volume's node affinity shows which node \
             has it: {unknown}."
        ));
    }
    lost
}

/// Returns, for each claim, the nodes of the pods that name it. Finished pods count, because their files remain.
fn consumer_nodes(state: &State) -> BTreeMap<Key, BTreeSet<&str>> {
    let mut nodes = BTreeMap::<Key, BTreeSet<&str>>::new();
    for (key, pod) in state.list(PODS, None).filter(|(_, pod)| !pod.header.node.is_empty()) {
        for claim in storage::claims_of(&key.namespace, pod) {
            nodes.entry(claim).or_default().insert(&pod.header.node);
        }
    }
    nodes
}

/// Returns whether a claim is meant to end with its pod.
fn is_ephemeral(state: &State, key: &Key, claim: &Record) -> bool {
    let owner = query::controller_of(claim).and_then(|uid| state.get(state.by_uid(uid)?));
    owner.is_some_and(|pod| PodHeader::new(pod).has_claims() && storage::is_ephemeral(state, key, pod))
}
