//! The context shared by all kubelet tasks: the container runtime, the assigned objects, the checkpoint and the outbox.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::node::v1::RuntimeClass;
use tokio::sync::{Notify, watch};

use crate::client::events::KubeletEventRecorder;
use crate::client::outbox::StatusOutbox;
use crate::fencing::guard::FencingGuard;
use crate::fencing::lease::FencingLeaseManager;
use crate::network::PodIpAllocator;
use crate::node::pressure::NodePressure;
use crate::pod::admission::RejectionBackOff;
use crate::pod::allocation::{InsufficientResource, PodAllocation};
use crate::pod::checkpoint::{CachedObject, KubeletCheckpoint, PodCheckpoint};
use crate::pod::pod_failure::PodFailure;
use crate::runtime::{ContainerRuntime, PodBridgeConfig};
use crate::spec::env::{NodeResourceAmounts, PodObjectSource};
use crate::stats::endpoint::StatsSources;
use crate::streams::NodeStreamLimiter;
use crate::util::limiter::NamespaceLimiter;
use crate::volumes::tokens::{ProjectedTokenSpec, ServiceAccountTokenClient};

/// Maximum number of concurrent container runtime operations for one namespace. Docker gets no faster with more.
pub const MAX_NAMESPACE_OPERATIONS: usize = 8;
/// Maximum number of concurrent container runtime operations on the node. It leaves capacity next to a namespace whose
/// calls hang.
const MAX_NODE_OPERATIONS: usize = 12;
/// Maximum number of concurrent image pulls on the node.
pub const MAX_PARALLEL_PULLS: usize = 16;
/// Maximum number of concurrent image pulls for one namespace: fewer than the three layers that Docker downloads at
/// once.
const MAX_NAMESPACE_PULLS: usize = 2;
/// Minimum interval between the starts of two image pulls: five per second, like the kubelet's `registryPullQPS`.
const PULL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);
/// The bridge's error value until the first attempt to create it has finished.
pub const BRIDGE_STARTING: &str = "the pod network is being set up";
/// Timeout for waiting until the first attempt to create the bridge has finished.
const BRIDGE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The state and services that all tasks and pod workers of one kubelet share.
pub struct KubeletContext {
    /// The container runtime that runs the pods.
    pub runtime: Arc<dyn ContainerRuntime>,
    /// Absolute path of the node's data directory.
    pub data_dir: PathBuf,
    /// Short hash of cluster ID and node UID that prefixes container and network names.
    pub name_prefix: String,
    /// Name of this node's Node object.
    pub node_name: String,
    /// The address that the node announces.
    pub host_ip: watch::Sender<String>,
    /// This machine's claim to own the Node, used to detect cloned machines.
    pub claim: crate::node::ownership::NodeOwnershipClaim,
    /// The node's resources that are available to pods.
    pub allocatable: NodeResourceAmounts,
    /// Data sources for the node's statistics and metrics.
    pub sources: StatsSources,
    /// Queue of status updates and Events for the masters.
    pub outbox: Arc<StatusOutbox>,
    /// Records Events about the node and its pods.
    pub recorder: KubeletEventRecorder,
    /// Limits concurrent container runtime operations, in total and per namespace.
    pub operations: NamespaceLimiter,
    /// Limits concurrent image pulls, in total and per namespace.
    pub pulls: NamespaceLimiter,
    /// Limits the disk usage measurement slices that run concurrently.
    pub measurements: tokio::sync::Semaphore,
    /// The in-flight image pulls that use credentials.
    pub private_pulls: crate::image::pull::AuthenticatedPulls,
    /// Rate limiter for image pulls. It ticks when another pull may start.
    pub pull_rate_limiter: tokio::sync::Mutex<tokio::time::Interval>,
    /// The fencing leases of this node's at-most-once pods.
    pub leases: FencingLeaseManager,
    /// The static pods that should run now.
    pub static_pods: watch::Sender<Vec<CachedObject>>,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: watch::Sender<bool>,
    /// Device paths of the mounted cloud disks, by volume UID.
    pub disks: watch::Sender<BTreeMap<String, String>>,
    /// Held while the files of an image are unpacked.
    pub unpacking: tokio::sync::Mutex<()>,
    /// Limits concurrent exec, attach, log and port-forward streams.
    pub streams: NodeStreamLimiter,
    /// Requests ServiceAccount tokens from the masters.
    pub tokens: ServiceAccountTokenClient,
    /// The connection to the node proxy.
    pub proxy: crate::network::proxy::NodeProxyClient,
    /// The Node's problem conditions, shared with the proxy.
    pub problems: rpc::node_problems::NodeProblems,
    /// The node's current pressure conditions.
    pub pressures: watch::Sender<BTreeSet<NodePressure>>,
    /// The pod bridge, or the reason why it is not ready.
    pub bridge: watch::Receiver<Result<PodBridgeConfig, String>>,
    /// Notified when a pod worker finds that the bridge was removed from the container runtime.
    pub bridge_missing: Notify,
    state: Mutex<KubeletState>,
    admissions: Mutex<RejectionBackOff>,
    /// Notified when the checkpoint has changed and must be written.
    pub checkpoint_dirty: Notify,
    /// Notified when a pod failure, such as an eviction, is waiting for the pod's worker.
    pub pod_failed: Notify,
    /// Notified when an assignment adds or changes a PersistentVolume.
    pub volumes_changed: Notify,
}

#[derive(Default)]
struct KubeletState {
    checkpoint: KubeletCheckpoint,
    objects: BTreeMap<(String, String, String), CachedObject>,
    addresses: PodIpAllocator,
    /// Pod failures that the pods' workers have not picked up yet, by pod UID.
    pending_failures: BTreeMap<String, PodFailure>,
}

/// The arguments for creating a `KubeletContext`.
pub struct KubeletContextParams {
    /// Stops pods whose fencing leases expire.
    pub guard: Arc<dyn FencingGuard>,
    /// The container runtime that runs the pods.
    pub runtime: Arc<dyn ContainerRuntime>,
    /// Absolute path of the node's data directory.
    pub data_dir: PathBuf,
    /// Short hash of cluster ID and node UID that prefixes container and network names.
    pub name_prefix: String,
    /// Name of this node's Node object.
    pub node_name: String,
    /// The address that the node announces initially.
    pub host_ip: String,
    /// The node's resources that are available to pods.
    pub allocatable: NodeResourceAmounts,
    /// The pod bridge, or the reason why it is not ready.
    pub bridge: watch::Receiver<Result<PodBridgeConfig, String>>,
    /// Data sources for the node's statistics and metrics.
    pub sources: StatsSources,
    /// The checkpoint that was loaded from disk.
    pub checkpoint: KubeletCheckpoint,
}

impl KubeletContext {
    /// Creates the context, and restores the assigned objects and pod IP addresses from the checkpoint.
    pub fn new(parts: KubeletContextParams) -> KubeletContext {
        let outbox = Arc::new(StatusOutbox::default());
        let mut checkpoint = parts.checkpoint;
        let mut pull_turns = tokio::time::interval(PULL_INTERVAL);
        pull_turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let objects = checkpoint.objects.drain(..).map(|object| (key(&object), object)).collect();
        let mut addresses = PodIpAllocator::default();
        for (uid, record) in &checkpoint.pods {
            if let Some(address) = record.address {
                addresses.reserve(address, uid);
            }
        }
        KubeletContext {
            runtime: parts.runtime,
            data_dir: parts.data_dir,
            name_prefix: parts.name_prefix,
            host_ip: watch::Sender::new(parts.host_ip),
            claim: Default::default(),
            allocatable: parts.allocatable,
            recorder: KubeletEventRecorder::new(&parts.node_name, outbox.clone()),
            node_name: parts.node_name,
            sources: parts.sources,
            outbox,
            operations: NamespaceLimiter::new(MAX_NODE_OPERATIONS, MAX_NAMESPACE_OPERATIONS),
            pulls: NamespaceLimiter::new(MAX_PARALLEL_PULLS, MAX_NAMESPACE_PULLS),
            measurements: tokio::sync::Semaphore::new(crate::stats::disk_usage::MAX_CONCURRENT_SLICES),
            private_pulls: Default::default(),
            pull_rate_limiter: pull_turns.into(),
            leases: FencingLeaseManager::new(parts.guard),
            static_pods: watch::Sender::default(),
            shutting_down: watch::Sender::default(),
            disks: watch::Sender::default(),
            unpacking: tokio::sync::Mutex::default(),
            streams: NodeStreamLimiter::default(),
            tokens: ServiceAccountTokenClient::default(),
            proxy: Default::default(),
            problems: Default::default(),
            pressures: watch::Sender::new(BTreeSet::new()),
            bridge: parts.bridge,
            bridge_missing: Notify::new(),
            state: Mutex::new(KubeletState { checkpoint, objects, addresses, pending_failures: BTreeMap::new() }),
            admissions: Mutex::default(),
            checkpoint_dirty: Notify::new(),
            pod_failed: Notify::new(),
            volumes_changed: Notify::new(),
        }
    }

    /// Waits for the first attempt to create the pod bridge, and returns the bridge.
    ///
    /// # Errors
    /// Returns the reason why the bridge is not ready.
    pub async fn wait_for_bridge(&self) -> Result<PodBridgeConfig, String> {
        let mut bridge = self.bridge.clone();
        let settled = bridge.wait_for(|bridge| bridge.as_ref().err().is_none_or(|reason| reason != BRIDGE_STARTING));
        match tokio::time::timeout(BRIDGE_TIMEOUT, settled).await {
            Ok(Ok(bridge)) => bridge.clone(),
            _ => Err(BRIDGE_STARTING.to_owned()),
        }
    }

    fn state(&self) -> MutexGuard<'_, KubeletState> {
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Returns the address that the node currently announces.
    pub fn host_ip(&self) -> String {
        self.host_ip.borrow().clone()
    }

    /// Locks admission: pods are admitted one at a time.
    pub fn admissions(&self) -> MutexGuard<'_, RejectionBackOff> {
        self.admissions.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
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

    /// Returns the epoch and revision of the last applied assignment.
    pub fn position(&self) -> (u64, u64) {
        let state = self.state();
        (state.checkpoint.epoch, state.checkpoint.revision)
    }

    /// Returns the assigned objects of one resource, such as `pods`.
    pub fn objects_of(&self, resource: &str) -> Vec<CachedObject> {
        let state = self.state();
        state.objects.values().filter(|object| object.resource == resource).cloned().collect()
    }

    /// Returns all pods of this node, including static pods.
    pub fn pods(&self) -> Vec<CachedObject> {
        [self.objects_of("pods"), self.objects_of(crate::pod::static_pods::RESOURCE)].concat()
    }

    /// Allocates node resources to a pod. Only pods that the scheduler certainly counts are counted here, or it would
    /// keep sending pods that are rejected.
    ///
    /// # Errors
    /// Returns the first resource that is insufficient.
    pub fn allocate(&self, uid: &str, requested: &PodAllocation) -> Result<(), InsufficientResource> {
        let mut state = self.state();
        let given = |uid: &str| state.checkpoint.pods.get(uid)?.allocated_resources();
        let others = state.objects.values().filter(|object| object.resource == "pods" && object.uid != uid);
        let others: Vec<_> = others.filter_map(|pod| given(&pod.uid)).collect();
        requested.fits(given(uid).unwrap_or_default(), &others, self.allocatable, self.sources.max_pods)?;
        state.checkpoint.pods.entry(uid.to_owned()).or_default().allocation = Some(requested.clone());
        self.checkpoint_dirty.notify_one();
        Ok(())
    }

    fn object<T: serde::de::DeserializeOwned>(&self, resource: &str, namespace: &str, name: &str) -> Option<T> {
        let key = (resource.to_owned(), namespace.to_owned(), name.to_owned());
        let json = self.state().objects.get(&key)?.json.clone();
        serde_json::from_str(json.get()).ok()
    }

    /// Returns why the masters withhold some objects of this pod, if they do.
    pub fn withheld_reason(&self, pod: &core::Pod) -> Option<String> {
        self.object(
            crate::pod::withheld::RESOURCE,
            crate::spec::podspec::namespace(pod),
            crate::spec::podspec::name(pod),
        )
    }

    /// Returns a copy of a pod's checkpoint, or an empty one for an unknown pod.
    pub fn pod_checkpoint(&self, uid: &str) -> PodCheckpoint {
        self.state().checkpoint.pods.get(uid).cloned().unwrap_or_default()
    }

    /// Replaces a pod's checkpoint, and schedules a write to disk if it has changed.
    pub fn set_pod_checkpoint(&self, uid: &str, record: PodCheckpoint) {
        let changed = {
            let mut state = self.state();
            let old = state.checkpoint.pods.insert(uid.to_owned(), record.clone());
            old.as_ref() != Some(&record)
        };
        if changed {
            self.checkpoint_dirty.notify_one();
        }
    }

    /// Asks the pod's worker to fail the pod.
    pub fn request_pod_failure(&self, uid: &str, end: PodFailure) {
        self.state().pending_failures.insert(uid.to_owned(), end);
        self.pod_failed.notify_one();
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
        self.proxy.withdraw(uid);
        self.state().addresses.release(uid);
    }

    /// Avoids an address that another program uses, until no other address is free.
    pub fn avoid_address(&self, address: Ipv4Addr) {
        self.state().addresses.avoid(address);
    }

    /// Frees a removed pod's IP address, checkpoint and proxy entry.
    pub fn release(&self, uid: &str) {
        self.proxy.withdraw(uid);
        {
            let mut state = self.state();
            state.addresses.release(uid);
            state.checkpoint.pods.remove(uid);
            state.pending_failures.remove(uid);
        }
        self.checkpoint_dirty.notify_one();
    }

    /// Returns a view of the assigned objects that pods of this namespace may use.
    pub fn source<'a>(&'a self, namespace: &'a str) -> NamespacedObjectSource<'a> {
        NamespacedObjectSource { shared: self, namespace }
    }
}

/// Returns the resource, namespace and name that identify an assigned object.
pub fn key(object: &CachedObject) -> (String, String, String) {
    (object.resource.clone(), object.namespace.clone(), object.name.clone())
}

/// The assigned objects that a pod of this namespace may use.
pub struct NamespacedObjectSource<'a> {
    shared: &'a KubeletContext,
    namespace: &'a str,
}

impl PodObjectSource for NamespacedObjectSource<'_> {
    fn config_map(&self, name: &str) -> Option<core::ConfigMap> {
        self.shared.object("configmaps", self.namespace, name)
    }
    fn secret(&self, name: &str) -> Option<core::Secret> {
        self.shared.object("secrets", self.namespace, name)
    }
    fn services(&self) -> Vec<core::Service> {
        let all = self.shared.objects_of("services");
        let usable = all
            .into_iter()
            .filter(|o| o.namespace == self.namespace || (o.namespace == "default" && o.name == "kubernetes"));
        usable.filter_map(|object| serde_json::from_str(object.json.get()).ok()).collect()
    }
    fn volume(&self, claim: &str) -> Option<core::PersistentVolume> {
        let claim: core::PersistentVolumeClaim = self.shared.object("persistentvolumeclaims", self.namespace, claim)?;
        let volume: core::PersistentVolume = self.shared.object("persistentvolumes", "", &claim.spec?.volume_name?)?;
        // Check the binding: any claim could name a volume that was assigned to this node for another claim.
        (volume.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid).then_some(volume)
    }
    fn node_name(&self) -> &str {
        &self.shared.node_name
    }
    fn runtime_handler(&self, class: &str) -> Option<String> {
        self.shared.object::<RuntimeClass>("runtimeclasses", "", class).map(|class| class.handler)
    }
    fn allocatable(&self) -> NodeResourceAmounts {
        self.shared.allocatable
    }
    fn token(&self, uid: &str, desired: &ProjectedTokenSpec) -> Option<String> {
        self.shared.state().checkpoint.pods.get(uid)?.tokens.get(&desired.key()).map(|held| held.token.clone())
    }
}
