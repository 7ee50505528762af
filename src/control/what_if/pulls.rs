//! Finds the images that replacements must pull, and whether their registries fail too. A registry is recognized by
//! its address alone; no name is resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, NodeStatus, Pod, Service, ServiceSpec};
use objects::typed::{items, text};
use state::resource::{NODES, SERVICES};
use state::{Key, Record, State};

use super::{ImagePull, PodOutcome, PodPrediction, RegistryOutcome, ServicePrediction, SitePrediction};
use crate::images::{self, ImageRecord, image_id};
use crate::object::header::NodeHeader;
use crate::object::{json, query, record};

/// Maximum number of a pod's containers whose images are checked.
const MAX_CONTAINERS: usize = 16;

/// An image of a workload that has been seen on a node.
#[derive(Clone)]
struct NeededImage {
    pull: ImagePull,
    /// The IDs under which a node's status lists a usable copy.
    ids: Vec<u32>,
    /// The surviving nodes that have it, whether or not their status says so.
    holders: Vec<String>,
}

/// Adds what is known about images to the predictions for pods.
pub struct PullPredictor<'a> {
    state: &'a State,
    failed: &'a BTreeSet<&'a str>,
    /// The affected hosts, and node ports as `:PORT`.
    addresses: BTreeMap<String, RegistryOutcome>,
    /// The size in bytes of each listed image, by node and image ID.
    listed: BTreeMap<String, BTreeMap<u32, u64>>,
    /// The IDs of the images on all surviving nodes, once they are needed.
    surviving: Option<BTreeSet<u32>>,
    /// The images by namespace and by the UID of the controller.
    workloads: BTreeMap<(String, String), Vec<NeededImage>>,
}

/// Returns the status of a Node, or `None` if it is unreadable. It then has neither addresses nor images.
fn node_status(state: &State, name: &str) -> Option<NodeStatus> {
    record::decode_or_skip::<Node>(state.get(&Key::node(name))?)?.status
}

fn service_spec(state: &State, key: &Key) -> Option<ServiceSpec> {
    record::decode_or_skip::<Service>(state.get(key)?)?.spec
}

fn listed_images(state: &State, node: &str) -> BTreeMap<u32, u64> {
    let status = node_status(state, node).unwrap_or_default();
    let mut sizes = BTreeMap::new();
    for image in items(&status.images) {
        let bytes = u64::try_from(image.size_bytes.unwrap_or(0)).unwrap_or(0);
        sizes.extend(items(&image.names).iter().map(|name| (image_id(name), bytes)));
    }
    sizes
}

impl<'a> PullPredictor<'a> {
    /// Creates the predictor for a failure that affects these nodes, Services and sites.
    pub fn new(
        state: &'a State,
        failed: &'a BTreeSet<&'a str>,
        services: &[ServicePrediction],
        sites: &[SitePrediction],
    ) -> Self {
        let outcome = |recovers: bool| if recovers { RegistryOutcome::Interrupted } else { RegistryOutcome::Down };
        let mut addresses = BTreeMap::new();
        for site in sites {
            addresses.extend(site.hosts.iter().map(|host| (host.clone(), outcome(site.recovers))));
        }
        for ServicePrediction { namespace, name, recovers, .. } in services {
            let spec = service_spec(state, &SERVICES.key(namespace, name)).unwrap_or_default();
            let mut hosts = vec![format!("{name}.{namespace}"), text(&spec.cluster_ip).to_owned()];
            let ports = items(&spec.ports).iter().filter_map(|port| port.node_port);
            hosts.extend(ports.map(|port| format!(":{port}")));
            addresses.extend(hosts.into_iter().map(|host| (host, outcome(*recovers))));
        }
        for &name in failed {
            let status = node_status(state, name).unwrap_or_default();
            let hosts = items(&status.addresses).iter().map(|address| address.address.as_str());
            addresses.extend(hosts.chain([name]).map(|host| (host.to_owned(), RegistryOutcome::Down)));
        }
        Self { state, failed, addresses, listed: BTreeMap::new(), surviving: None, workloads: BTreeMap::new() }
    }

    /// Adds the pulls of the replacement of the pod `current`, and changes its outcome if it cannot get an image.
    pub fn predict(&mut self, pod: &mut PodPrediction, current: &Record) {
        let Some(to) = pod.to.clone() else { return };
        let mut is_blocked = false;
        for image in self.needed(&pod.namespace, current) {
            if image.holders.contains(&to) || self.size_on(&to, &image.ids).is_some() {
                continue;
            }

            let consequence = match image.pull.registry {
                RegistryOutcome::Unaffected => "",
                RegistryOutcome::Interrupted => ", whose registry must move first",
                RegistryOutcome::Down if self.survives(&image) => {
                    ", whose registry fails too, so it moves on to a node that has the image if there is room"
                }
                RegistryOutcome::Down => {
                    is_blocked = true;
                    ", whose registry fails too"
                }
            };
            let size = image.pull.bytes.map_or_else(String::new, |bytes| format!(" ({} MiB)", bytes.div_ceil(1 << 20)));
            pod.reason = format!("{} The replacement must pull {}{size}{consequence}.", pod.reason, image.pull.image);
            pod.pulls.push(image.pull);
        }

        if is_blocked {
            pod.outcome = PodOutcome::CannotPull;
            pod.to = None;
            pod.after_seconds = None;
        }
    }

    fn needed(&mut self, namespace: &str, pod: &Record) -> Vec<NeededImage> {
        let workload = (namespace.to_owned(), query::controller_of(pod).unwrap_or(&pod.header.uid).to_owned());
        if let Some(known) = self.workloads.get(&workload) {
            return known.clone();
        }

        // Nothing is known about the images of an unreadable pod.
        let Some(object) = record::decode_or_skip::<Pod>(pod) else { return Vec::new() };
        let stored = ImageRecord::of_pod(self.state, namespace, pod).unwrap_or_default();
        let holders = stored.holder().into_iter().chain([stored.origin.as_str()]);
        let holders = Vec::from_iter(holders.filter(|node| self.is_survivor(node)).map(str::to_owned));

        let mut needed = Vec::<NeededImage>::new();
        for container in images::pulling_containers(&object).take(MAX_CONTAINERS) {
            let name = text(&container.image);
            let ids = stored.usable_ids(container);
            let node = &pod.header.node;
            let bytes = self.size_on(node, &ids).or_else(|| self.size_on(node, &[image_id(name)]));
            let is_recorded = stored.digest(name).is_some();
            if (is_recorded || bytes.is_some()) && needed.iter().all(|other| other.pull.image != name) {
                let pull = ImagePull { image: json::truncated(name).to_owned(), bytes, registry: self.registry(name) };
                needed.push(NeededImage { pull, ids, holders: if is_recorded { holders.clone() } else { Vec::new() } });
            }
        }
        self.workloads.insert(workload, needed.clone());
        needed
    }

    fn size_on(&mut self, node: &str, ids: &[u32]) -> Option<u64> {
        let state = self.state;
        let sizes = self.listed.entry(node.to_owned()).or_insert_with(|| listed_images(state, node));
        ids.iter().find_map(|id| sizes.get(id).copied())
    }

    fn is_survivor(&self, node: &str) -> bool {
        !self.failed.contains(node)
            && self.state.get(&Key::node(node)).is_some_and(|node| NodeHeader::new(node).is_ready())
    }

    /// Returns whether a surviving node has the image.
    fn survives(&mut self, image: &NeededImage) -> bool {
        if self.surviving.is_none() {
            let state = self.state;
            let nodes = state.list(NODES, None).filter(|(key, _)| self.is_survivor(&key.name));
            let ids = BTreeSet::from_iter(nodes.flat_map(|(key, _)| listed_images(state, &key.name).into_keys()));
            self.surviving = Some(ids);
        }
        let is_listed = |all: &BTreeSet<u32>| image.ids.iter().any(|id| all.contains(id));
        !image.holders.is_empty() || self.surviving.as_ref().is_some_and(is_listed)
    }

    fn registry(&self, image: &str) -> RegistryOutcome {
        let Some((server, _)) = image.split_once('/').filter(|(server, _)| server.contains(['.', ':'])) else {
            return RegistryOutcome::Unaffected;
        };
        let (host, port) = server.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((server, ""));
        let host = host.trim_matches(['[', ']']);

        let mut names = vec![host.to_owned()];
        names.extend(host.split_once(".svc").map(|(service, _)| service.to_owned()));
        if host == "localhost" || host.parse::<IpAddr>().is_ok() || self.state.get(&Key::node(host)).is_some() {
            names.push(format!(":{port}"));
        }
        names.iter().find_map(|name| self.addresses.get(name).copied()).unwrap_or(RegistryOutcome::Unaffected)
    }
}
