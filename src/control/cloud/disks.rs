//! Provisions cloud disks for PersistentVolumeClaims: creates each in the zone of its first pod, attaches it to the
//! pod's machine, expands it, and deletes it according to the reclaim policy.
//!
//! ```text
//! PVC ─▶ disk ─▶ PV ─▶ attached, and the PV names the device ─▶ the kubelet mounts it … no pod left ─▶ detached
//! ```
//!
//! **Invariant:** a disk is detached from a machine only when its node reports that it is not mounted, when its pods
//! there are fenced, or when the cloud or the operator (with the out-of-service taint) confirms that the machine has
//! stopped. A volume names a device only while the disk is attached.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeClaim, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::kinds::{ATTACHED, CLOUD_DRIVER, disk_in_use};
use objects::quantity;
use objects::typed::{self, TypedApiObject, text};
use serde_json::Value;
use state::resource::{CLAIMS, NODES, PODS};
use state::{Key, Record, State};

use super::spec::NamespaceCloudResourceLimits;
use super::{ObservedCloudState, has_finalizer, nodes, read_or_warn, warn};
use crate::cloud_resources::journal::{self, CloudResourcePhase, JournalEntry};
use crate::cloud_resources::model::{CloudDisk, CloudError, CloudErrorKind, DesiredCloudResource};
use crate::controllers::storage::provision;
use crate::failover::health::taints::is_out_of_service;
use crate::node::placement;
use crate::object::header::{ClaimHeader, NodeHeader, PodHeader};
use crate::object::{json, record, write};
use crate::storage::{self, SharingMode, csi};
use crate::{ReconcileContext, WriteBatch};

const FINALIZER: &str = "hactl.io/disk-cleanup";

/// The number and total size of one namespace's disks.
#[derive(Clone, Copy, Default)]
struct DiskUsage {
    disks: u64,
    gib: u64,
}

/// Keeps the cloud disks of each namespace within its [`NamespaceCloudResourceLimits`].
struct DiskBudget {
    limits: NamespaceCloudResourceLimits,
    usage: BTreeMap<String, DiskUsage>,
}

impl DiskBudget {
    fn new(state: &State, known: &BTreeMap<String, JournalEntry>) -> Self {
        let mut usage = BTreeMap::<_, DiskUsage>::new();
        for effect in known.values().filter(|effect| effect.phase != CloudResourcePhase::Removed) {
            // A retained disk outlives its claim, and still counts.
            let from_volume = || {
                let volume = state.get(&storage::volume_key(&provision::volume_name(&effect.owner)))?;
                Some(storage::claim_of(volume).map(|claim| claim.namespace).unwrap_or_default())
            };
            let namespace = state.by_uid(&effect.owner).map(|claim| claim.namespace.to_string()).or_else(from_volume);
            if let (DesiredCloudResource::Disk(disk), Some(namespace)) = (&effect.resource, namespace) {
                let used = usage.entry(namespace).or_default();
                *used = DiskUsage { disks: used.disks + 1, gib: used.gib + u64::from(disk.gib) };
            }
        }
        Self { limits: NamespaceCloudResourceLimits::from_state(state), usage }
    }

    /// Adds `more` to the usage of the claim's namespace, unless that would exceed a limit.
    fn reserve(&mut self, claim: &PersistentVolumeClaim, more: DiskUsage) -> Result<(), CloudError> {
        let used = self.usage.entry(text(&claim.metadata.namespace).to_owned()).or_default();
        let total = DiskUsage { disks: used.disks + more.disks, gib: used.gib + more.gib };
        if more.disks > 0 && total.disks > self.limits.disks {
            return Err(NamespaceCloudResourceLimits::exceeded("disks", self.limits.disks));
        }
        if more.gib > 0 && total.gib > self.limits.disk_gib {
            return Err(NamespaceCloudResourceLimits::exceeded("diskGiB", self.limits.disk_gib));
        }
        *used = total;
        Ok(())
    }
}

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    let known = journal::all(state, "disk");
    let mut writes = Vec::new();
    let mut budget = DiskBudget::new(state, &known);
    for (key, current) in state.list(CLAIMS, None).filter(|(_, claim)| ClaimHeader::new(claim).is_pending()) {
        let name = format!("{}-{}", observed.cloud.cluster, provision::volume_name(&current.header.uid));
        let Some(claim) = read_or_warn::<PersistentVolumeClaim>(state, current, &mut writes, cx) else { continue };
        let Some(class) =
            storage::provisioning_class(state, &claim).ok().filter(|class| class.provisioner == CLOUD_DRIVER)
        else {
            continue;
        };
        if current.header.deletion_ms == 0
            && !storage::candidate_volumes(state, key, &claim)
                .iter()
                .any(storage::CandidatePersistentVolume::is_reserved)
        {
            let created =
                provision_claim(state, observed, (&name, known.get(&name)), (key, &*claim), &class, &mut budget, cx);
            writes.extend(created.unwrap_or_else(|problem| warn(state, claim.raw(), &problem, cx)));
        }
    }
    let users = if known.is_empty() { BTreeMap::new() } else { claim_nodes(state) };
    for (name, effect) in &known {
        let (DesiredCloudResource::Disk(disk), key) =
            (&effect.resource, storage::volume_key(&provision::volume_name(&effect.owner)))
        else {
            continue;
        };
        let is_awaited = state
            .by_uid(&effect.owner)
            .and_then(|key| state.get(key))
            .is_some_and(|claim| ClaimHeader::new(claim).is_pending());
        let intent = match state.get(&key) {
            Some(current) => {
                let Some(volume) = read_or_warn::<PersistentVolume>(state, current, &mut writes, cx) else { continue };
                let claim = state.by_uid(storage::bound_uid(&volume)).and_then(|key| state.get(key));
                // A damaged claim must not be mistaken for a deleted one.
                let claim = match claim.map(|claim| read_or_warn(state, claim, &mut writes, cx)) {
                    Some(None) => continue,
                    claim => claim.flatten(),
                };
                let disk_volume = DiskVolume { state, observed, name, effect, disk, key: &key, current };
                disk_volume.reconcile(volume, claim, &users, &mut budget, cx)
            }
            None if !effect.is_wanted() || is_awaited => None,
            None if disk.id.is_empty() => journal::mark_for_deletion(state, name, cx),
            // A missing PersistentVolume object must not delete data, so the disk stays in the cloud.
            None => journal::forget(state, name),
        };
        writes.extend(intent);
    }
    writes
}

/// Returns the node that uses each PersistentVolumeClaim.
fn claim_nodes(state: &State) -> BTreeMap<Key, &str> {
    let placed = state.list(PODS, None).filter(|(_, pod)| !pod.header.node.is_empty() && csi::holds_volumes(pod));
    placed
        .flat_map(|(key, pod)| storage::claims_of(&key.namespace, pod).map(|claim| (claim, pod.header.node.as_str())))
        .collect()
}

fn gib(claim: &PersistentVolumeClaim) -> u32 {
    storage::requested_bytes(claim).unsigned_abs().div_ceil(1 << 30).try_into().unwrap_or(u32::MAX)
}

/// Takes the next provisioning step for a pending claim: first the disk, then its PersistentVolume.
fn provision_claim(
    state: &State,
    observed: &ObservedCloudState,
    (name, effect): (&str, Option<&JournalEntry>),
    (key, claim): (&Key, &PersistentVolumeClaim),
    class: &StorageClass,
    budget: &mut DiskBudget,
    cx: &mut ReconcileContext,
) -> Result<Option<WriteBatch>, CloudError> {
    let Some(mut effect) = effect.cloned() else {
        let disk = disk_for_claim(state, observed, claim, class)?;
        if let Some(disk) = &disk {
            budget.reserve(claim, DiskUsage { disks: 1, gib: disk.gib.into() })?;
        }
        return Ok(disk.and_then(|disk| {
            journal::put(
                state,
                name,
                &JournalEntry {
                    owner: text(&claim.metadata.uid).into(),
                    ..JournalEntry::new(DesiredCloudResource::Disk(disk), cx)
                },
            )
        }));
    };
    effect.failure().cloned().map_or(Ok(()), Err)?;
    let (DesiredCloudResource::Disk(disk), CloudResourcePhase::Done) = (&mut effect.resource, effect.phase) else {
        return Ok(None);
    };
    disk.id.clone_from(&effect.outputs.id);
    let zone = NodeSelectorRequirement {
        key: placement::ZONE.into(),
        operator: "In".into(),
        values: Some(vec![disk.zone.clone()]),
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![zone]), match_fields: None };
    let affinity = VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) };
    let source = CSIPersistentVolumeSource { volume_handle: disk.id.clone(), ..CSIPersistentVolumeSource::default() };
    let mut volume = provision::new_volume(claim, class, source, Some(affinity));
    volume.metadata.finalizers = Some(vec![FINALIZER.into()]);
    storage::set_capacity(&mut volume, Quantity(format!("{}Gi", disk.gib)));
    Ok(Some(provision::create_volume((key, claim), &volume, cx).and(journal::put(state, name, &effect))))
}

/// Builds the disk for a claim, or returns `None` while its zone is not known.
fn disk_for_claim(
    state: &State,
    observed: &ObservedCloudState,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> Result<Option<CloudDisk>, CloudError> {
    let mut parameters = class.parameters.clone().unwrap_or_default();
    let disk_type = parameters.remove("type").unwrap_or_default();
    if let Some(other) = parameters.keys().next() {
        let message =
            format!("parameters.{other} of StorageClass {}: the only one is type", text(&class.metadata.name));
        return Err(CloudErrorKind::Invalid.with_message(message));
    }
    if SharingMode::from_claim(claim) == SharingMode::Any {
        return Err(
            CloudErrorKind::Invalid.with_message("spec.accessModes: a disk is ReadWriteOnce or ReadWriteOncePod")
        );
    }
    let instance = match storage::selected_node(claim) {
        "" if storage::waits_for_consumer(state, claim) => None,
        "" => {
            let open =
                state.list(NODES, None).filter(|(_, node)| storage::can_provision_on(class, &node.header.labels));
            open.filter_map(|(key, _)| observed.instance(&key.name))
                .max_by_key(|one| super::digest(&format!("{}{}", one.name, text(&claim.metadata.uid))))
        }
        node => observed.instance(node),
    };
    Ok(instance.map(|instance| CloudDisk {
        zone: instance.zone.clone(),
        gib: gib(claim),
        disk_type,
        ..CloudDisk::default()
    }))
}

/// A PersistentVolume together with its cloud disk and that disk's journal entry.
struct DiskVolume<'a> {
    state: &'a State,
    observed: &'a ObservedCloudState,
    name: &'a str,
    effect: &'a JournalEntry,
    disk: &'a CloudDisk,
    key: &'a Key,
    current: &'a Record,
}

impl DiskVolume<'_> {
    fn reconcile(
        &self,
        mut volume: TypedApiObject<PersistentVolume>,
        claim: Option<TypedApiObject<PersistentVolumeClaim>>,
        users: &BTreeMap<Key, &str>,
        budget: &mut DiskBudget,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let Self { state, name, effect, key, current, .. } = *self;
        let bound_to = storage::bound_uid(&volume);
        let deletes = claim.is_none() && !bound_to.is_empty() && storage::reclaim_policy(&volume) == "Delete";
        let subject = claim.as_ref().map_or(volume.raw(), TypedApiObject::raw);
        if let Some(warning) = effect.failure().and_then(|problem| warn(state, subject, problem, cx)) {
            return Some(warning);
        }
        let node = state.by_uid(bound_to).and_then(|claim| users.get(claim).copied()).unwrap_or_default();
        let is_fenced = state.by_uid(bound_to).is_some_and(|claim| self.has_fenced_pod(claim));
        if !is_fenced && let Some(holder) = self.mounted_on().filter(|holder| *holder != node) {
            let waiting =
                CloudErrorKind::Pending.with_message(format!("waiting for node {holder} to unmount the disk"));
            return warn(state, claim.as_ref().filter(|_| !node.is_empty())?.raw(), &waiting, cx);
        }
        let mut disk = match self.moved_to(node, is_fenced) {
            Ok(disk) => disk,
            Err(problem) => return warn(state, subject, &problem, cx),
        };
        let capacity_gib = storage::capacity_bytes(&volume) >> 30;
        // Expand only when the disk is not moving, so that a rejected expansion never keeps it from a pod.
        let is_in_place = disk.instance == self.disk.instance
            && (disk.instance.is_empty()
                || typed::annotation(&volume.metadata, ATTACHED).is_some_and(|devices| !devices.is_empty()));
        disk.gib =
            claim.as_deref().filter(|_| is_in_place).map_or(0, gib).max(capacity_gib.try_into().unwrap_or(disk.gib));
        let growth = DiskUsage { disks: 0, gib: disk.gib.saturating_sub(self.disk.gib).into() };
        if let Some(claim) = &claim
            && let Err(problem) = budget.reserve(claim, growth)
        {
            disk.gib = self.disk.gib;
            if let Some(warning) = warn(state, claim.raw(), &problem, cx) {
                return Some(warning);
            }
        }
        match effect.phase {
            CloudResourcePhase::Unwanted => return None,
            CloudResourcePhase::Removed => return Some(write::remove(key, current)),
            _ if disk != *self.disk => {
                if disk.instance != self.disk.instance {
                    typed::remove_annotation(&mut volume.edit().metadata, ATTACHED);
                }
                let detached = volume.changed().and_then(|volume| write::update(key, current, &volume, cx));
                return Some(journal::ensure(state, name, DesiredCloudResource::Disk(disk), cx)?.and(detached));
            }
            _ if deletes => return journal::mark_for_deletion(state, name, cx),
            CloudResourcePhase::Wanted
                if effect.failure().is_none_or(|problem| problem.cause != CloudErrorKind::NotFound) =>
            {
                return None;
            }
            _ if claim.is_none() && current.header.deletion_ms != 0 && has_finalizer(current, FINALIZER) => {
                return write::remove_finalizer(key, current, FINALIZER, cx);
            }
            CloudResourcePhase::Wanted => return None,
            CloudResourcePhase::Done => {}
        }
        storage::set_capacity(volume.edit(), Quantity(quantity::canonical(&format!("{}Gi", disk.gib))));
        if !disk.instance.is_empty() {
            let devices = format!("{node} {}", effect.outputs.devices.join(" "));
            typed::set_annotation(&mut volume.edit().metadata, ATTACHED, devices);
        }
        write::update(key, current, &volume.changed()?, cx)
    }

    /// Returns whether a fenced pod uses `claim` on the machine that the disk is attached to.
    fn has_fenced_pod(&self, claim: &Key) -> bool {
        let is_holder = |name: &str| match self.state.get(&Key::node(name)) {
            Some(node) => nodes::instance_id(node) == self.disk.instance,
            None => self.observed.instance(name).is_some_and(|instance| instance.id == self.disk.instance),
        };
        self.state.pods_with_claim(claim).any(|(_, pod)| PodHeader::new(pod).is_fenced() && is_holder(&pod.header.node))
    }

    /// Returns the Node that the disk is attached to, and whether that Node's status is up to date.
    fn attached_node(&self) -> Option<(&Key, &Record, bool)> {
        let mut nodes = self.state.list(NODES, None).take_while(|_| !self.disk.instance.is_empty());
        let (key, node) = nodes.find(|(_, node)| nodes::instance_id(node) == self.disk.instance)?;
        Some((
            key,
            node,
            !NodeHeader::new(node).is_unknown() && !self.observed.unresponsive_nodes.contains_key(&key.name),
        ))
    }

    /// Returns the node that reports the disk as mounted. Finished or force-deleted pods do not prove that all their
    /// writes have reached the disk.
    fn mounted_on(&self) -> Option<&str> {
        let (key, node, is_responsive) = self.attached_node()?;
        let name = disk_in_use(&self.current.header.uid);
        // An unreadable Node may list it.
        let lists_disk = |node: Value| json::items(&node, "status.volumesInUse").iter().any(|one| *one == *name);
        let is_mounted = record::mentions(node, &name) && record::parse_or_skip(node).is_none_or(lists_disk);
        if is_responsive && is_mounted { Some(&key.name) } else { None }
    }

    /// Returns the desired disk: attached to the machine of `node`, or detached if `node` is empty.
    ///
    /// # Errors
    /// Fails if the disk must stay on an unresponsive machine that may still write to it.
    fn moved_to(&self, node: &str, is_fenced: bool) -> Result<CloudDisk, CloudError> {
        let Self { state, observed, disk, .. } = *self;
        let instance = state.get(&Key::node(node)).map_or("", |node| nodes::instance_id(node));
        if instance == disk.instance || disk.instance.is_empty() {
            let force = disk.force && self.effect.phase != CloudResourcePhase::Done;
            return Ok(CloudDisk { instance: instance.into(), force, ..disk.clone() });
        }
        if is_fenced {
            return Ok(CloudDisk { instance: instance.into(), force: true, ..disk.clone() });
        }

        let listed = observed.instances.values().map(|(one, _)| one).find(|one| one.id == disk.instance);
        let holder = self.attached_node();
        let is_responsive = holder.is_some_and(|(.., is_responsive)| is_responsive);
        let is_stopped = observed.has_current_list() && listed.map_or(holder.is_none(), |one| one.stopped);
        let is_dead = !is_responsive && (is_stopped || holder.is_some_and(|(_, node, _)| is_out_of_service(node)));
        if !is_responsive && !is_dead {
            return Err(CloudErrorKind::Pending.with_message(format!(
                "the disk stays with {}, which is unresponsive and may be writing to it; stop that machine",
                disk.instance
            )));
        }
        Ok(CloudDisk { instance: instance.into(), force: is_dead, ..disk.clone() })
    }
}
