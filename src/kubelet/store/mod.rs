//! The kubelet's view of its node: the assigned objects, the checkpoint, the pods' addresses and their allocations.
//!
//! One lock guards all of them, so that a checkpoint is always consistent. Does no IO.

pub(crate) mod checkpoint;
pub(crate) mod history;
pub(crate) mod leaving;
pub(crate) mod pod_failure;
pub(crate) mod pull_records;
pub(crate) mod shared_storage;
pub(crate) mod successor;
pub(crate) mod withheld;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::node::v1::RuntimeClass;
use objects::typed::TypedJson;
use parking_lot::{Mutex, MutexGuard};
use rpc::markers;
use tokio::sync::{Notify, watch};

use crate::client::tokens::MasterClock;
use crate::plan::allocation::{InsufficientResource, PodResourceAllocation};
use crate::probe::counters::ProbeMetricsRegistry;
use crate::runtime::network::PodIpAllocator;
use crate::spec::env::{NodeResourceAmounts, ObjectSource};
use crate::spec::podspec;
use crate::spec::token::ProjectedTokenSpec;
use crate::store::checkpoint::{CachedObject, KubeletCheckpoint, PodCheckpoint, STATIC_PODS};
use crate::store::pod_failure::PodFailure;
use crate::util::json_text::JsonText;

/// The in-memory state of one kubelet, from which its checkpoint is written.
pub struct Store {
    /// Name of this node's Node object.
    pub node_name: String,
    /// All resources of the node. A new store has no reserved ones.
    pub capacity: NodeResourceAmounts,
    allocatable: Mutex<NodeResourceAmounts>,
    max_pods: AtomicU32,
    /// Notified when the checkpoint has changed and must be written.
    pub checkpoint_dirty: Notify,
    /// Notified when a pod failure, such as an eviction, is waiting for the pod's worker.
    pub pod_failed: Notify,
    /// Notified when an assignment adds or changes a PersistentVolume.
    pub volumes_changed: Notify,
    /// Signalled after each assignment that has changed an object, and after each request to fail a pod.
    pub objects_changed: watch::Sender<()>,
    /// Signalled when a pod is no longer leaving, so that its successor may start.
    pub pod_left: watch::Sender<()>,
    /// The epoch in which a master has found this node's Node deleted, unless a session was opened since.
    pub removed_in_epoch: watch::Sender<Option<u64>>,
    /// The masters' time, by which the pods' tokens must be valid.
    pub master_clock: MasterClock,
    /// ID of the key that signs ServiceAccount tokens; empty until a master has named it.
    pub token_key_id: watch::Sender<String>,
    /// The pods that a node shutdown keeps stopped, by UID, each with the start and seconds of its grace period. It is
    /// not checkpointed, so they run again after the boot.
    pub suspended: watch::Sender<BTreeMap<String, (jiff::Timestamp, i64)>>,
    /// Whether there are folders of deleted volumes, which are erased when the disk fills.
    pub has_kept_volumes: AtomicBool,
    /// The results of the pods' probes.
    pub probe_metrics: ProbeMetricsRegistry,
    state: Mutex<KubeletState>,
}

struct KubeletState {
    checkpoint: KubeletCheckpoint,
    objects: BTreeMap<(String, String, String), CachedObject>,
    addresses: PodIpAllocator,
    /// Pod failures that the pods' workers have not picked up yet, by pod UID.
    pending_failures: BTreeMap<String, PodFailure>,
}

impl Store {
    /// Creates the store, and restores the assigned objects and pod IP addresses from the checkpoint.
    pub fn new(
        mut checkpoint: KubeletCheckpoint,
        node_name: &str,
        allocatable: NodeResourceAmounts,
        max_pods: u32,
    ) -> Self {
        let objects = checkpoint.objects.drain(..).map(|object| (key(&object), object)).collect();
        // Pods whose spec is not known are found again by their containers, if those still run.
        checkpoint.leaving.retain(|_, pod| pod.held.is_some());
        let mut addresses = PodIpAllocator::default();
        for (uid, record) in &checkpoint.pods {
            if let Some(address) = record.address {
                addresses.reserve(address, uid);
            }
        }
        Self {
            node_name: node_name.to_owned(),
            capacity: allocatable,
            allocatable: Mutex::new(allocatable),
            max_pods: AtomicU32::new(max_pods),
            checkpoint_dirty: Notify::new(),
            pod_failed: Notify::new(),
            volumes_changed: Notify::new(),
            objects_changed: watch::Sender::new(()),
            pod_left: watch::Sender::new(()),
            removed_in_epoch: watch::Sender::new(None),
            master_clock: MasterClock::default(),
            token_key_id: watch::Sender::default(),
            suspended: watch::Sender::default(),
            has_kept_volumes: AtomicBool::new(false),
            probe_metrics: ProbeMetricsRegistry::default(),
            state: Mutex::new(KubeletState { checkpoint, objects, addresses, pending_failures: BTreeMap::new() }),
        }
    }

    fn state(&self) -> MutexGuard<'_, KubeletState> {
        self.state.lock()
    }

    /// Returns the node's resources that are available to pods.
    pub fn allocatable(&self) -> NodeResourceAmounts {
        *self.allocatable.lock()
    }

    /// Returns the maximum number of pods on the node.
    pub fn max_pods(&self) -> u32 {
        self.max_pods.load(Ordering::Relaxed)
    }

    /// Changes the limits for later allocations. Admitted pods keep their resources.
    pub fn set_limits(&self, allocatable: NodeResourceAmounts, max_pods: u32) {
        *self.allocatable.lock() = allocatable;
        self.max_pods.store(max_pods, Ordering::Relaxed);
    }

    /// Returns a complete copy of the checkpoint, including the assigned objects, for writing to disk.
    pub fn snapshot_checkpoint(&self) -> KubeletCheckpoint {
        let state = self.state();
        KubeletCheckpoint { objects: state.objects.values().cloned().collect(), ..state.checkpoint.clone() }
    }

    /// Calls `read` with the in-memory checkpoint while holding its lock.
    pub fn read_checkpoint<T>(&self, read: impl FnOnce(&KubeletCheckpoint) -> T) -> T {
        read(&self.state().checkpoint)
    }

    /// Modifies the checkpoint and the assigned objects, and schedules a write to disk.
    pub fn update_checkpoint<T>(
        &self,
        change: impl FnOnce(&mut KubeletCheckpoint, &mut BTreeMap<(String, String, String), CachedObject>) -> T,
    ) -> T {
        let result = {
            let mut state = self.state();
            let KubeletState { checkpoint, objects, .. } = &mut *state;
            change(checkpoint, objects)
        };
        self.checkpoint_dirty.notify_one();
        result
    }

    /// Returns the proof of the cluster epoch that this node follows.
    pub fn epoch_proof(&self) -> String {
        self.state().checkpoint.epoch_proof.clone()
    }

    /// Stores the epoch proof from a master whose session was accepted.
    pub fn set_epoch_proof(&self, proof: String) {
        if !proof.is_empty() && proof != self.epoch_proof() {
            self.update_checkpoint(|checkpoint, _| checkpoint.epoch_proof = proof);
        }
    }

    /// Stores the cluster's configuration of registries, which applies from the next pull.
    pub fn set_registries(&self, new: rpc::pb::Registries) {
        if self.read_checkpoint(|old| old.registries != new.config || old.registry_logins != new.logins) {
            self.update_checkpoint(|checkpoint, _| {
                checkpoint.registries = new.config;
                checkpoint.registry_logins = new.logins;
            });
        }
    }

    /// Returns the epoch and revision of the last applied assignment.
    pub fn position(&self) -> (u64, u64) {
        let state = self.state();
        (state.checkpoint.epoch, state.checkpoint.revision)
    }

    /// Returns the epoch of the last applied assignment, and all objects that the masters have assigned in it.
    pub fn assigned_objects(&self) -> (u64, Vec<CachedObject>) {
        let state = self.state();
        // After a start in a new epoch, the objects are those of the old one until an assignment has been applied.
        if state.checkpoint.revision == 0 {
            return (state.checkpoint.epoch, Vec::new());
        }
        let assigned = state.objects.values().filter(|object| object.resource != STATIC_PODS);
        (state.checkpoint.epoch, assigned.cloned().collect())
    }

    /// Returns the assigned objects of one resource, such as `pods`.
    pub fn objects_of(&self, resource: &str) -> Vec<CachedObject> {
        let state = self.state();
        let from = state.objects.range((resource.to_owned(), String::new(), String::new())..);
        from.take_while(|(key, _)| key.0 == resource).map(|(_, object)| object.clone()).collect()
    }

    /// Returns all pods of this node, including static pods.
    pub fn pods(&self) -> Vec<CachedObject> {
        [self.objects_of("pods"), self.objects_of(STATIC_PODS)].concat()
    }

    /// Allocates node resources to a pod. Only pods that the scheduler certainly counts are counted here, or it would
    /// keep sending pods that are rejected.
    ///
    /// # Errors
    /// Returns the first resource that is insufficient.
    pub fn allocate(&self, uid: &str, requested: &PodResourceAllocation) -> Result<(), InsufficientResource> {
        let mut state = self.state();
        let given = |uid: &str| state.checkpoint.pods.get(uid)?.allocated_resources();
        let others = state.objects.values().filter(|object| object.resource == "pods" && object.uid != uid);
        let others: Vec<_> = others.filter_map(|pod| given(&pod.uid)).collect();
        requested.fits(given(uid).unwrap_or_default(), &others, self.allocatable(), self.max_pods())?;
        state.checkpoint.pods.entry(uid.to_owned()).or_default().allocation = Some(requested.clone());
        self.checkpoint_dirty.notify_one();
        Ok(())
    }

    /// Returns an assigned object, or `None` if it is absent or does not have this type.
    pub fn object<T: TypedJson>(&self, resource: &str, namespace: &str, name: &str) -> Option<T> {
        T::from_slice(self.json(resource, namespace, name)?.get().as_bytes()).ok()
    }

    /// Like [`Self::object`], for a type that is not a `k8s-openapi` struct.
    pub fn parse<T: serde::de::DeserializeOwned>(&self, resource: &str, namespace: &str, name: &str) -> Option<T> {
        serde_json::from_str(self.json(resource, namespace, name)?.get()).ok()
    }

    /// Returns the UID of an assigned object that has no namespace.
    pub fn uid(&self, resource: &str, name: &str) -> Option<String> {
        let key = (resource.to_owned(), String::new(), name.to_owned());
        self.state().objects.get(&key).map(|object| object.uid.clone())
    }

    fn json(&self, resource: &str, namespace: &str, name: &str) -> Option<JsonText> {
        let key = (resource.to_owned(), namespace.to_owned(), name.to_owned());
        self.state().objects.get(&key).map(|object| object.json.clone())
    }

    /// Returns why the masters withhold some objects of this pod, if they do.
    pub fn withheld_reason(&self, pod: &core::Pod) -> Option<String> {
        self.parse(markers::OVER_BUDGET, podspec::namespace(pod), podspec::name(pod))
    }

    /// Returns whether the masters have said that this pod may run beside its replacement.
    pub fn may_overlap(&self, pod: &core::Pod) -> bool {
        let key = (markers::OVERLAP.to_owned(), podspec::namespace(pod).to_owned(), podspec::name(pod).to_owned());
        self.state().objects.get(&key).is_some_and(|marker| marker.uid == podspec::uid(pod))
    }

    /// Returns why the masters let no writer on shared storage start in this namespace, if they do.
    pub fn writer_hold(&self, namespace: &str) -> Option<String> {
        self.parse(markers::WRITER_HOLD, namespace, namespace)
    }

    /// Returns a copy of a pod's checkpoint, or an empty one for an unknown pod.
    pub fn pod_checkpoint(&self, uid: &str) -> PodCheckpoint {
        self.state().checkpoint.pods.get(uid).cloned().unwrap_or_default()
    }

    /// Replaces a pod's checkpoint, and schedules a write to disk if it has changed.
    pub fn set_pod_checkpoint(&self, uid: &str, record: PodCheckpoint) {
        let mut state = self.state();
        if state.checkpoint.pods.get(uid) != Some(&record) {
            state.checkpoint.pods.insert(uid.to_owned(), record);
            self.checkpoint_dirty.notify_one();
        }
    }

    /// Asks the pod's worker to fail the pod.
    pub fn request_pod_failure(&self, uid: &str, end: PodFailure) {
        self.state().pending_failures.insert(uid.to_owned(), end);
        self.pod_failed.notify_one();
        self.objects_changed.send_replace(());
    }

    /// Returns whether a failure is waiting for the pod's worker.
    pub fn has_pod_failure(&self, uid: &str) -> bool {
        self.state().pending_failures.contains_key(uid)
    }

    /// Removes and returns the pending failure of a pod, if there is one.
    pub fn take_pod_failure(&self, uid: &str) -> Option<PodFailure> {
        self.state().pending_failures.remove(uid)
    }

    /// Reserves an IP address that the pod already has. Returns false if another pod holds it.
    pub fn reserve_address(&self, uid: &str, address: Ipv4Addr) -> bool {
        self.state().addresses.reserve(address, uid)
    }

    /// Returns the pod's IP address, allocating one from `subnet` if needed. Returns `None` if the subnet is full.
    pub fn allocate_address(&self, uid: &str, subnet: ipnet::Ipv4Net) -> Option<Ipv4Addr> {
        self.state().addresses.allocate(subnet, uid)
    }

    /// Frees the IP address of a finished pod. Its checkpoint stays.
    pub fn release_address(&self, uid: &str) {
        self.state().addresses.release(uid);
    }

    /// Avoids an address that another program uses, until no other address is free.
    pub fn avoid_address(&self, address: Ipv4Addr) {
        self.state().addresses.avoid(address);
    }

    /// Frees a removed pod's IP address and checkpoint.
    pub fn release(&self, uid: &str) {
        {
            let mut state = self.state();
            state.addresses.release(uid);
            state.checkpoint.pods.remove(uid);
            state.pending_failures.remove(uid);
        }
        self.probe_metrics.forget(uid);
        self.checkpoint_dirty.notify_one();
    }

    /// Returns a view of the assigned objects that pods of this namespace may use.
    pub fn source<'a>(&'a self, namespace: &'a str) -> NamespaceObjects<'a> {
        NamespaceObjects { store: self, namespace }
    }
}

/// Returns the resource, namespace and name that identify an assigned object.
pub fn key(object: &CachedObject) -> (String, String, String) {
    (object.resource.clone(), object.namespace.clone(), object.name.clone())
}

/// The assigned objects that a pod of this namespace may use.
pub struct NamespaceObjects<'a> {
    store: &'a Store,
    namespace: &'a str,
}

impl ObjectSource for NamespaceObjects<'_> {
    fn config_map(&self, name: &str) -> Option<core::ConfigMap> {
        self.store.object("configmaps", self.namespace, name)
    }
    fn secret(&self, name: &str) -> Option<core::Secret> {
        self.store.object("secrets", self.namespace, name)
    }
    fn services(&self) -> Vec<core::Service> {
        let all = self.store.objects_of("services");
        let usable = all
            .into_iter()
            .filter(|o| o.namespace == self.namespace || (o.namespace == "default" && o.name == "kubernetes"));
        usable.filter_map(|object| object.decode::<core::Service>().ok()).collect()
    }
    fn volume(&self, claim: &str) -> Option<core::PersistentVolume> {
        let claim: core::PersistentVolumeClaim = self.store.object("persistentvolumeclaims", self.namespace, claim)?;
        let volume: core::PersistentVolume = self.store.object("persistentvolumes", "", &claim.spec?.volume_name?)?;
        // Check the binding: any claim could name a volume that was assigned to this node for another claim.
        (volume.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid).then_some(volume)
    }
    fn runtime_handler(&self, class: &str) -> Option<String> {
        self.store.object::<RuntimeClass>("runtimeclasses", "", class).map(|class| class.handler)
    }
    fn allocatable(&self) -> NodeResourceAmounts {
        self.store.allocatable()
    }
    fn token(&self, uid: &str, desired: &ProjectedTokenSpec) -> Option<String> {
        self.store.state().checkpoint.pods.get(uid)?.tokens.get(&desired.key()).map(|held| held.token.clone())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_with_a_condition_without_a_time_is_readable() {
        let condition = json!({"type": "A", "status": "True", "reason": "", "message": "", "lastTransitionTime": null});
        let service = CachedObject {
            resource: "services".into(),
            namespace: "default".into(),
            name: "web".into(),
            uid: "u".into(),
            revision: 1,
            json: (&json!({"metadata": {"name": "web"}, "status": {"conditions": [condition]}})).into(),
            node_fit: None,
            proof: String::new(),
        };
        let checkpoint = KubeletCheckpoint { objects: vec![service], ..Default::default() };
        let store = Store::new(checkpoint, "n", Default::default(), 1);
        assert_eq!(store.source("default").services().len(), 1);
    }
}
