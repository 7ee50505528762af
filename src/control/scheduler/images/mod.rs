//! Makes failovers independent of registries. For each workload it records which digests run, has one more node keep
//! them (`spare`), and moves a pod that cannot pull to a node that has its images (`moves`). It is part of the
//! scheduler because both need to know where a pod fits. The results are stored in [`crate::images`].
//!
//! ```text
//! events, and a slow sweep over the records ─▶ queue of workloads ─ one round ─▶ records, deletions of pods
//! ```
//!
//! **Invariant:** the work for one workload is limited, whatever its size and that of the cluster.

mod moves;
mod queue;
mod spare;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use objects::typed::{items, text};
use objects::workload_images::{CopyState, RunningImage, TEMPLATE_LABEL};
use serde_json::Value;
use state::resource::{DAEMON_SETS, JOBS, PODS, SECRETS};
use state::{Key, Record, Resource, State};

pub use self::queue::ImageQueue;
use super::cache::SchedulerCache;
use super::node::{NodeInfo, PodInfo};
use super::pod::PodBeingScheduled;
use super::scores::{FeasibleNode, NodePreferenceScore};
use super::{BASE_ATTEMPT_COST, Scheduler, WorkloadView, filters};
use crate::failover::health;
use crate::images::{self, ImageRecord};
use crate::object::header::{NodeHeader, PodHeader, PodPhase};
use crate::object::{quarantine, query, record, write};
use crate::{ReconcileContext, WriteBatch, storage};

/// The work after which a round ends, on the scale of bytes parsed. No pod is scheduled during a round.
const MAX_ROUND_COST: u64 = 1 << 20;
/// The cost of reading one pod's header or of checking one node.
const ITEM_COST: u64 = 32;
/// Maximum number of a workload's pods that are read.
const MAX_PODS: usize = 256;
/// Maximum number of nodes that one search checks. The next search starts at another node.
const MAX_NODES: usize = 100;
/// Maximum number of images, and of pull Secrets, in a record.
const MAX_ENTRIES: usize = 16;
/// Maximum length of an image reference, a digest or a Secret's name in a record. No valid one is longer.
const MAX_NAME_BYTES: usize = 528;

/// A controller of pods, such as a ReplicaSet.
struct Workload<'a> {
    key: &'a Key,
    uid: &'a str,
    current: &'a Record,
    view: WorkloadView,
    /// Some or all of its active pods.
    pods: Vec<(&'a Key, &'a Arc<Record>)>,
}

impl Workload<'_> {
    /// Returns whether a replacement could run on another node.
    fn can_move(&self) -> bool {
        Resource::of(self.key) != DAEMON_SETS && self.view.node_name().is_none()
    }
}

/// The nodes that a pending pod prefers because of its images, as indexes in the cache.
#[derive(Clone, Copy, Default)]
pub struct ImageHints {
    /// The node with the spare copy.
    pub spare: Option<usize>,
    /// The node for which a pod of the workload was just deleted. The pod goes there if it fits.
    pub move_target: Option<usize>,
}

impl ImageHints {
    /// Reads the hints for a pod. One that is bin-packed opens no node for a copy, unless its
    /// workload's node has failed.
    pub fn read(state: &State, cluster: &SchedulerCache, pod: &PodBeingScheduled<'_>, current: &Record) -> Self {
        let Some(images) = ImageRecord::of_pod(state, &pod.info.namespace, current) else { return Self::default() };
        let index = |node: &str| cluster.by_name.get(node).copied();

        let mut hints = Self { spare: None, move_target: moves::target_of(&images, current).and_then(index) };
        if !pod.profile.bin_packs || !is_ready(state, &images.origin) {
            hints.spare = images.holder().and_then(index);
        }
        hints
    }
}

/// Returns the node with the pod's preference for it, if it passes all filters.
pub fn feasible(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, node: usize) -> Option<FeasibleNode> {
    if filters::all_failures(pod, cluster, node).next().is_some() {
        return None;
    }
    Some(FeasibleNode { node, preference: NodePreferenceScore::compute(&pod.spec, &cluster.nodes[node]) })
}

/// Returns whether a node has a pod of the same controller that is not terminating.
pub fn has_replica(node: &NodeInfo, pod: &PodInfo) -> bool {
    pod.owner.is_some_and(|owner| node.requested.owners.contains_key(&owner))
}

fn is_ready(state: &State, node: &str) -> bool {
    state.get(&Key::node(node)).is_some_and(|node| NodeHeader::new(node).is_ready())
}

/// Returns for each image that a pod must pull the IDs under which a node's status can list a usable one.
fn usable_ids(images: &ImageRecord, pod: &Pod) -> Vec<Vec<u32>> {
    images::pulling_containers(pod).map(|container| images.usable_ids(container)).collect()
}

fn lists_all(node: &NodeInfo, usable: &[Vec<u32>]) -> bool {
    usable.iter().all(|ids| ids.iter().any(|id| node.images.contains_key(id)))
}

/// Returns the images of a running pod. Their digests are its node's word, which no other node takes for a tag's.
fn running_images(pod: &Pod) -> Vec<RunningImage> {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| items(&status.init_container_statuses).iter().chain(items(&status.container_statuses)));
    let mut found = Vec::<RunningImage>::new();
    for container in images::pulling_containers(pod).take(MAX_ENTRIES) {
        let name = text(&container.image);
        let status = statuses.clone().find(|status| status.name == container.name);
        // After a change of the pod's image, the status still describes the old one.
        let status = status.filter(|status| status.image == name);
        let reported = status.and_then(|status| status.image_id.split_once('@'));
        let Some((_, digest)) = name.split_once('@').or(reported) else { continue };

        let is_valid = name.len().max(digest.len()) <= MAX_NAME_BYTES
            && digest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b':');
        if is_valid && found.iter().all(|image| image.name != name) {
            found.push(RunningImage { name: name.to_owned(), digest: digest.to_owned() });
        }
    }
    found
}

/// Records a pod's pull Secrets. If they are other objects than before, the copy's node must check them.
fn update_secrets(state: &State, images: &mut ImageRecord, pod: &Pod) {
    let references = pod.spec.iter().flat_map(|spec| items(&spec.image_pull_secrets));
    let names = references.map(|secret| secret.name.as_str());
    let valid = names.filter(|name| (1..=MAX_NAME_BYTES).contains(&name.len()));
    images.pull_secrets = valid.take(MAX_ENTRIES).map(str::to_owned).collect();

    let keys = images.pull_secrets.iter().map(|name| SECRETS.key(&images.namespace, name));
    let uids = Vec::from_iter(keys.filter_map(|key| state.get(&key)).map(|secret| secret.header.uid.clone()));
    if let Some(spare) = &mut images.spare
        && uids != images.secret_uids
    {
        spare.state = CopyState::Wanted;
    }
    images.secret_uids = uids;
}

impl Scheduler {
    /// Runs one round of the upkeep of workloads' images, and returns its writes. It must be called every few seconds,
    /// with a state that includes the outcomes of the last round.
    pub fn sync_images(&mut self, state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        self.images.refill(state);
        if self.images.is_empty() {
            return Vec::new();
        }
        self.sync_cache(state);
        self.cache.cost = 0;

        let mut writes = Vec::new();
        let mut unfinished = Vec::new();
        while self.cache.cost < MAX_ROUND_COST
            && let Some(key) = self.images.pop()
        {
            self.cache.cost += BASE_ATTEMPT_COST;
            let batch = if key.resource == images::SIGNALS.name {
                let is_orphan = state.get(&key).is_some() && state.get(&Key::node(&key.name)).is_none();
                if is_orphan { Some(write::remove_key(key.clone())) } else { None }
            } else {
                self.sync_workload(state, &key.name, cx)
            };
            // A write can fail, and any change of a node can help a pod that cannot pull.
            if batch.is_some() || self.images.stuck_pods(&key.name).next().is_some() {
                unfinished.push(key);
            }
            writes.extend(batch);
        }

        unfinished.into_iter().for_each(|key| self.images.push(key));
        self.progress.current = None;
        writes
    }

    fn sync_workload(&mut self, state: &State, uid: &str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
        let Some(key) = state.by_uid(uid) else { return ImageRecord::default().store(state, uid) };
        let current = state.get(key)?;
        if !self.progress.enter(key) {
            return None;
        }

        // The workload's own controller reports an unreadable one.
        let view = WorkloadView::read(current)?;
        self.cache.cost += current.stored_bytes();
        if current.header.deletion_ms != 0 || view.is_scaled_to_zero() {
            return ImageRecord::default().store(state, uid);
        }
        let mut pods = Vec::from_iter(query::controlled_by(state, uid, PODS).take(MAX_PODS));
        self.cache.cost += ITEM_COST * pods.len() as u64;
        pods.retain(|(_, pod)| PodHeader::new(pod).is_active());
        let workload = Workload { key, uid, current, view, pods };

        let mut images = state.get(&images::key(uid)).and_then(|stored| ImageRecord::parse(stored)).unwrap_or_default();
        images.namespace.clone_from(&key.namespace);
        if !cx.settings.spare_images || !workload.can_move() {
            images.spare = None;
        }
        if Resource::of(key) != JOBS {
            self.follow_running_pod(state, &workload, &mut images, cx);
        }

        let deletion = self.move_stuck_pod(state, &workload, &mut images, cx);
        Some(images.store(state, uid)?.and(deletion))
    }

    /// Updates the record from the newest running pod. Without one it stays as it is, because it is needed most then.
    fn follow_running_pod(
        &mut self,
        state: &State,
        workload: &Workload<'_>,
        images: &mut ImageRecord,
        cx: &mut ReconcileContext,
    ) {
        let mut running = workload.pods.clone();
        running.retain(|(_, pod)| PodHeader::new(pod).phase() == Some(PodPhase::Running));
        let Some(&(key, current)) = running.iter().max_by_key(|(_, pod)| pod.created) else { return };
        if !is_ready(state, &current.header.node) {
            return;
        }
        let Some(object) = record::read_or_skip::<Pod>(current) else { return };
        let _scope = quarantine::suspect(current).enter();
        self.cache.cost += current.stored_bytes();

        let found = running_images(&object);
        // A container that waits for its restart may report no image.
        if found.len() < images.images.len() && !PodHeader::new(current).is_ready() {
            return;
        }
        if found != images.images {
            images.images = found;
            images.origin.clear();
            images.spare = None;
        }
        images.template = current.header.labels.get(TEMPLATE_LABEL).map(str::to_owned);
        update_secrets(state, images, &object);
        if running.iter().all(|(_, pod)| pod.header.node != images.origin) {
            images.origin.clone_from(&current.header.node);
        }

        if cx.settings.spare_images && workload.can_move() && !images.images.is_empty() {
            let known = Vec::from_iter(images.spare.iter().map(|spare| spare.node.as_str()));
            let mut fits = self.replacement_nodes(state, key, current, object.raw(), &known, cx);
            if !images.pull_secrets.is_empty() {
                // An older node could have been given the pod itself. A newer one may have joined to get its Secrets.
                fits.retain(|fit| {
                    let node = state.get(&Key::node(&self.cache.nodes[fit.node].name));
                    node.is_some_and(|node| health::is_senior_to(node, current.created))
                });
            }
            let choice = spare::Choice { state, cluster: &self.cache, workload, usable: usable_ids(images, &object) };
            choice.update(images, &PodInfo::from_record(key, current), fits, cx.now_ms());
        }
    }

    /// Returns other nodes on which the replacement of a bound pod would fit, out of the `known` ones and a sample.
    fn replacement_nodes(
        &mut self,
        state: &State,
        key: &Key,
        current: &Record,
        object: &Value,
        known: &[&str],
        cx: &mut ReconcileContext,
    ) -> Vec<FeasibleNode> {
        let bound = PodInfo::from_record(key, current);
        let mut info = bound.clone();
        // The replacement gets new ephemeral volumes.
        let Ok(ephemeral) = storage::ephemeral_volumes(current) else { return Vec::new() };
        let claims = &mut Arc::make_mut(&mut info.properties).request.claims;
        claims.retain(|claim| ephemeral.iter().all(|volume| volume.claim != *claim));
        let Some(&from) = self.cache.by_name.get(&current.header.node) else { return Vec::new() };
        // The error means that no node can take the pod.
        let Ok(pod) = PodBeingScheduled::read(state, &mut self.cache, Arc::new(info), current, object) else {
            return Vec::new();
        };

        let start = cx.next_random() as usize;
        let mut nodes = self.with_candidates(&pod, |_, tiers| {
            let rotated = tiers.iter().flat_map(|tier| {
                let (head, tail) = tier.nodes.split_at(start % tier.nodes.len());
                tail.iter().chain(head)
            });
            Vec::from_iter(rotated.copied().take(MAX_NODES))
        });
        nodes.extend(known.iter().filter_map(|node| self.cache.by_name.get(*node).copied()));
        nodes.retain(|node| *node != from);
        self.cache.cost += ITEM_COST * nodes.len() as u64;

        self.cache.count(from, &bound, -1);
        let fits = Vec::from_iter(nodes.into_iter().filter_map(|node| feasible(&pod, &self.cache, node)));
        self.cache.count(from, &bound, 1);
        fits
    }
}
