//! What all workers of a node share: the engine, the assigned objects, addresses, the way up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::node::v1::RuntimeClass;
use tokio::sync::{Notify, watch};

use crate::admission::RejectionBackOff;
use crate::allocation::{Allocation, Lack};
use crate::endpoint::Sources;
use crate::env::{Allocatable, Source};
use crate::grants::Grants;
use crate::guard::Guard;
use crate::limiter::NamespaceLimiter;
use crate::network::Addresses;
use crate::outbox::Outbox;
use crate::pressure::Short;
use crate::recorder::Recorder;
use crate::runtime::{Bridge, Runtime};
use crate::saved::{Object, PodRecord, Saved};
use crate::streams::Places;
use crate::tokens::{Tokens, Wanted};
use crate::verdict::End;

/// Concurrent changes for one namespace. Docker takes no advantage of more.
pub const DOCKER_OPERATIONS_MAX: usize = 8;
/// Concurrent changes on the node. It leaves room beside a namespace whose calls hang.
const NODE_OPERATIONS_MAX: usize = 12;
/// Concurrent image pulls on the node.
pub const PULLS_MAX: usize = 16;
/// Concurrent image pulls for one namespace: fewer than the three layers that Docker downloads at once.
const NAMESPACE_PULLS_MAX: usize = 2;
/// Registries limit their clients: five pulls a second, as a kubelet's `registryPullQPS`.
const PULL_EVERY: std::time::Duration = std::time::Duration::from_millis(200);
/// Stands for the bridge until it was tried to make it.
pub const BRIDGE_STARTING: &str = "the pod network is being set up";
/// Nothing waits longer for that.
const BRIDGE_WAIT: std::time::Duration = std::time::Duration::from_secs(5);

pub struct Shared {
    pub runtime: Arc<dyn Runtime>,
    pub data_dir: PathBuf,
    pub hash: String,
    pub node_name: String,
    /// The address that the node announces.
    pub host_ip: watch::Sender<String>,
    pub claim: crate::node_claim::NodeClaim,
    pub node: Allocatable,
    /// Of what this node tells of itself.
    pub sources: Sources,
    pub outbox: Arc<Outbox>,
    pub recorder: Recorder,
    pub operations: NamespaceLimiter,
    pub pulls: NamespaceLimiter,
    /// A turn to run one slice of a measurement of disk usage.
    pub measurements: tokio::sync::Semaphore,
    pub private_pulls: crate::pull::PrivatePulls,
    /// Ticks when another pull may begin.
    pub pull_turns: tokio::sync::Mutex<tokio::time::Interval>,
    pub grants: Grants,
    /// Those that are to run now.
    pub static_pods: watch::Sender<Vec<Object>>,
    pub shutting_down: watch::Sender<bool>,
    /// The cloud's disks that are mounted: the device of each volume's uid.
    pub disks: watch::Sender<BTreeMap<String, String>>,
    /// Held while the files of an image are unpacked.
    pub unpacking: tokio::sync::Mutex<()>,
    pub streams: Places,
    pub tokens: Tokens,
    pub proxy: crate::proxy::Proxy,
    /// The Node's problem conditions, shared with the proxy.
    pub problems: rpc::node_problems::NodeProblems,
    /// What the node is short of.
    pub pressures: watch::Sender<BTreeSet<Short>>,
    /// The bridge once it stands, or why it does not.
    pub bridge: watch::Receiver<Result<Bridge, String>>,
    /// The engine has lost the bridge: somebody removed it.
    pub bridge_missed: Notify,
    state: Mutex<State>,
    admissions: Mutex<RejectionBackOff>,
    /// Something that is kept on disk has changed.
    pub unsaved: Notify,
    /// There is word for the worker of a pod that was ended.
    pub pod_ended: Notify,
    /// The assignment has brought a PersistentVolume.
    pub volumes_changed: Notify,
}

#[derive(Default)]
struct State {
    saved: Saved,
    objects: BTreeMap<(String, String, String), Object>,
    addresses: Addresses,
    /// Pods that were ended, until their workers know.
    ended: BTreeMap<String, End>,
}

/// Everything but the state, for building.
pub struct Parts {
    pub guard: Arc<dyn Guard>,
    pub runtime: Arc<dyn Runtime>,
    pub data_dir: PathBuf,
    pub hash: String,
    pub node_name: String,
    pub host_ip: String,
    pub node: Allocatable,
    pub bridge: watch::Receiver<Result<Bridge, String>>,
    pub sources: Sources,
    pub saved: Saved,
}

impl Shared {
    pub fn new(parts: Parts) -> Shared {
        let outbox = Arc::new(Outbox::default());
        let mut saved = parts.saved;
        let mut pull_turns = tokio::time::interval(PULL_EVERY);
        pull_turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let objects = saved.objects.drain(..).map(|object| (key(&object), object)).collect();
        let mut addresses = Addresses::default();
        for (uid, record) in &saved.pods {
            if let Some(address) = record.address {
                addresses.hold(address, uid);
            }
        }
        Shared {
            runtime: parts.runtime,
            data_dir: parts.data_dir,
            hash: parts.hash,
            host_ip: watch::Sender::new(parts.host_ip),
            claim: Default::default(),
            node: parts.node,
            recorder: Recorder::new(&parts.node_name, outbox.clone()),
            node_name: parts.node_name,
            sources: parts.sources,
            outbox,
            operations: NamespaceLimiter::new(NODE_OPERATIONS_MAX, DOCKER_OPERATIONS_MAX),
            pulls: NamespaceLimiter::new(PULLS_MAX, NAMESPACE_PULLS_MAX),
            measurements: tokio::sync::Semaphore::new(crate::disk_usage::CONCURRENT_SLICES_MAX),
            private_pulls: Default::default(),
            pull_turns: pull_turns.into(),
            grants: Grants::new(parts.guard),
            static_pods: watch::Sender::default(),
            shutting_down: watch::Sender::default(),
            disks: watch::Sender::default(),
            unpacking: tokio::sync::Mutex::default(),
            streams: Places::default(),
            tokens: Tokens::default(),
            proxy: Default::default(),
            problems: Default::default(),
            pressures: watch::Sender::new(BTreeSet::new()),
            bridge: parts.bridge,
            bridge_missed: Notify::new(),
            state: Mutex::new(State { saved, objects, addresses, ended: BTreeMap::new() }),
            admissions: Mutex::default(),
            unsaved: Notify::new(),
            pod_ended: Notify::new(),
            volumes_changed: Notify::new(),
        }
    }

    /// The bridge, or why there is none, once that is known.
    pub async fn settled_bridge(&self) -> Result<Bridge, String> {
        let mut bridge = self.bridge.clone();
        let settled = bridge.wait_for(|bridge| bridge.as_ref().err().is_none_or(|why| why != BRIDGE_STARTING));
        match tokio::time::timeout(BRIDGE_WAIT, settled).await {
            Ok(Ok(bridge)) => bridge.clone(),
            _ => Err(BRIDGE_STARTING.to_owned()),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub fn host_ip(&self) -> String {
        self.host_ip.borrow().clone()
    }

    /// Locks admission: pods are admitted one at a time.
    pub fn admissions(&self) -> MutexGuard<'_, RejectionBackOff> {
        self.admissions.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Everything to be written to disk.
    pub fn to_save(&self) -> Saved {
        let state = self.state();
        Saved { objects: state.objects.values().cloned().collect(), ..state.saved.clone() }
    }

    /// Reads of what is kept on disk.
    pub fn saved<T>(&self, read: impl FnOnce(&Saved) -> T) -> T {
        read(&self.state().saved)
    }

    /// Changes what is kept on disk.
    pub fn change<T>(
        &self,
        change: impl FnOnce(&mut Saved, &mut BTreeMap<(String, String, String), Object>) -> T,
    ) -> T {
        let result = {
            let mut state = self.state();
            let State { saved, objects, .. } = &mut *state;
            change(saved, objects)
        };
        self.unsaved.notify_one();
        result
    }

    /// What proves the epoch that is followed.
    pub fn epoch_proof(&self) -> String {
        self.state().saved.epoch_proof.clone()
    }

    /// A master that may be followed has shown this.
    pub fn keep_proof(&self, proof: String) {
        if !proof.is_empty() && proof != self.epoch_proof() {
            self.change(|saved, _| saved.epoch_proof = proof);
        }
    }

    pub fn position(&self) -> (u64, u64) {
        let state = self.state();
        (state.saved.epoch, state.saved.revision)
    }

    pub fn objects_of(&self, resource: &str) -> Vec<Object> {
        let state = self.state();
        state.objects.values().filter(|object| object.resource == resource).cloned().collect()
    }

    /// All that this node runs, static ones too.
    pub fn pods(&self) -> Vec<Object> {
        [self.objects_of("pods"), self.objects_of(crate::statics::RESOURCE)].concat()
    }

    /// Gives a pod this part of the node. Counted are the pods that the scheduler counts for sure, or it would send one after
    /// the other to be rejected.
    pub fn allocate(&self, uid: &str, asked: &Allocation) -> Result<(), Lack> {
        let mut state = self.state();
        let given = |uid: &str| state.saved.pods.get(uid)?.takes();
        let others = state.objects.values().filter(|object| object.resource == "pods" && object.uid != uid);
        let others: Vec<_> = others.filter_map(|pod| given(&pod.uid)).collect();
        asked.fits(given(uid).unwrap_or_default(), &others, self.node, self.sources.pods_max)?;
        state.saved.pods.entry(uid.to_owned()).or_default().allocation = Some(asked.clone());
        self.unsaved.notify_one();
        Ok(())
    }

    fn object<T: serde::de::DeserializeOwned>(&self, resource: &str, namespace: &str, name: &str) -> Option<T> {
        let key = (resource.to_owned(), namespace.to_owned(), name.to_owned());
        let json = self.state().objects.get(&key)?.json.clone();
        serde_json::from_str(json.get()).ok()
    }

    /// Returns why the masters withhold some objects of this pod, if they do.
    pub fn withheld_reason(&self, pod: &core::Pod) -> Option<String> {
        self.object(crate::withheld::RESOURCE, crate::podspec::namespace(pod), crate::podspec::name(pod))
    }

    pub fn record(&self, uid: &str) -> PodRecord {
        self.state().saved.pods.get(uid).cloned().unwrap_or_default()
    }

    pub fn set_record(&self, uid: &str, record: PodRecord) {
        let changed = {
            let mut state = self.state();
            let old = state.saved.pods.insert(uid.to_owned(), record.clone());
            old.as_ref() != Some(&record)
        };
        if changed {
            self.unsaved.notify_one();
        }
    }

    /// Leaves word for the pod's worker.
    pub fn end_pod(&self, uid: &str, end: End) {
        self.state().ended.insert(uid.to_owned(), end);
        self.pod_ended.notify_one();
    }

    /// The word that was left, once.
    pub fn end_of(&self, uid: &str) -> Option<End> {
        self.state().ended.remove(uid)
    }

    pub fn hold_address(&self, uid: &str, address: Ipv4Addr) -> bool {
        self.state().addresses.hold(address, uid)
    }

    pub fn take_address(&self, uid: &str, subnet: ipnet::Ipv4Net) -> Option<Ipv4Addr> {
        self.state().addresses.take(subnet, uid)
    }

    /// Frees the address of a finished pod. Its record stays.
    pub fn release_address(&self, uid: &str) {
        self.proxy.withdraw(uid);
        self.state().addresses.release(uid);
    }

    /// Skips this address until no other is free: something that is not ours uses it.
    pub fn avoid_address(&self, address: Ipv4Addr) {
        self.state().addresses.avoid(address);
    }

    pub fn release(&self, uid: &str) {
        self.proxy.withdraw(uid);
        {
            let mut state = self.state();
            state.addresses.release(uid);
            state.saved.pods.remove(uid);
            state.ended.remove(uid);
        }
        self.unsaved.notify_one();
    }

    pub fn source<'a>(&'a self, namespace: &'a str) -> InNamespace<'a> {
        InNamespace { shared: self, namespace }
    }
}

pub fn key(object: &Object) -> (String, String, String) {
    (object.resource.clone(), object.namespace.clone(), object.name.clone())
}

/// The assigned objects that a pod of this namespace may use.
pub struct InNamespace<'a> {
    shared: &'a Shared,
    namespace: &'a str,
}

impl Source for InNamespace<'_> {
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
        // Anybody's claim may name a volume that is here for another's.
        (volume.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid).then_some(volume)
    }
    fn node_name(&self) -> &str {
        &self.shared.node_name
    }
    fn runtime_handler(&self, class: &str) -> Option<String> {
        self.shared.object::<RuntimeClass>("runtimeclasses", "", class).map(|class| class.handler)
    }
    fn node(&self) -> Allocatable {
        self.shared.node
    }
    fn token(&self, uid: &str, wanted: &Wanted) -> Option<String> {
        self.shared.state().saved.pods.get(uid)?.tokens.get(&wanted.key()).map(|held| held.token.clone())
    }
}
