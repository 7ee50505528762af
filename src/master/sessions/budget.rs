//! Selects which objects of one namespace a node gets, within limits that keep a tenant from exhausting the node or its
//! master.
//!
//! Pods are served in this order: those that have started, those that are being deleted, those that wait, those that
//! have finished. The selection depends only on the state, so every master makes the same one.
//!
//! **Invariant:** a pod that has started is always selected, with its claims. Only its ConfigMaps and Secrets can be
//! withheld.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::object::header::{PodHeader, PodPhase};
use control::object::quarantine;
use control::storage;
use serde_json::{Value, json};
use state::resource::{CLAIMS, CONFIG_MAPS, CSI_DRIVERS, RUNTIME_CLASSES, SECRETS, SERVICES};
use state::{Key, Record, Resource, Revision, State};

/// Maximum JSON size of the ConfigMaps and Secrets that one pod refers to, in bytes.
pub const MAX_POD_REFERENCED_BYTES: usize = 16 << 20;
/// Maximum JSON size of one namespace's ConfigMaps and Secrets on one node, in bytes. An object that pods share counts
/// once.
pub const MAX_NAMESPACE_REFERENCED_BYTES: usize = 32 << 20;
/// Maximum JSON size of one namespace's pods on one node, in bytes.
pub const MAX_NAMESPACE_POD_BYTES: usize = 24 << 20;
/// Maximum JSON size of one namespace's Services that are sent to a node, in bytes. Pods get no `*_SERVICE_HOST`
/// variables for further ones.
const MAX_NAMESPACE_SERVICE_BYTES: usize = 4 << 20;
/// Minimum size charged for a referenced object, even an absent one, in bytes. It covers the memory that tracks the
/// object.
const MIN_REFERENCE_BYTES: usize = 4 << 10;
const MIN_POD_BYTES: usize = 8 << 10;
const MIN_SERVICE_BYTES: usize = 512;

/// The objects of one namespace that are selected to be sent to a node.
#[derive(Default)]
pub struct SelectedObjects {
    /// The keys of the selected pods and Services.
    pub objects: BTreeSet<Key>,
    /// The objects that the pods refer to, whether they exist or not.
    pub referenced: BTreeSet<Key>,
    /// The Secrets that the PersistentVolumes of the pods name, whether they exist or not.
    pub volume_secrets: BTreeSet<Key>,
    /// The records of workloads' images; see [`control::images`].
    pub images: BTreeSet<Key>,
    /// Further objects whose changes can change the selection.
    pub watched: BTreeSet<Key>,
    /// The selected pods that lack some of their objects, each with the reason.
    pub over_budget: BTreeMap<Key, ReferenceLimitError>,
    /// The pods that are not selected and have not finished.
    pub withheld_pods: Vec<Key>,
    /// The bytes that the kubelet reads when it refreshes the volumes of all these pods.
    pub refresh_bytes: usize,
    /// The number of keys that were looked up.
    pub lookups: usize,
}

/// Caches the objects that each selected pod refers to, with the revision of the pod that was parsed.
#[derive(Default)]
pub struct ReferenceCache(BTreeMap<Key, (Revision, Vec<Key>)>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PodLifecycleStage {
    Started,
    Deleting,
    Waiting,
    Finished,
}

fn stage(pod: &Record) -> PodLifecycleStage {
    let has_started =
        PodHeader::new(pod).phase() == Some(PodPhase::Running) || !PodHeader::new(pod).pod_ip().is_empty();
    if PodHeader::new(pod).is_finished() && pod.header.deletion_ms == 0 {
        PodLifecycleStage::Finished
    } else if (has_started && !PodHeader::new(pod).is_finished()) || PodHeader::new(pod).is_mirror() {
        PodLifecycleStage::Started
    } else if pod.header.deletion_ms != 0 {
        PodLifecycleStage::Deleting
    } else {
        PodLifecycleStage::Waiting
    }
}

/// Selects among `pods`, which are those of one namespace on one node, and among the objects that they need.
pub fn select(state: &State, pods: &[&Key], cache: &mut ReferenceCache) -> SelectedObjects {
    let mut selection = SelectedObjects { lookups: pods.len(), ..SelectedObjects::default() };
    let pods = select_pods(state, pods, &mut selection);
    cache.0.retain(|key, _| selection.objects.contains(key));
    for (_, key, pod) in &pods {
        if cache.0.get(*key).is_none_or(|(revision, _)| *revision != pod.revision) {
            let found = super::catch_panic(*key, || references(key, pod)).unwrap_or_default();
            cache.0.insert((*key).clone(), (pod.revision, found));
        }
    }
    let mut budget = ReferenceBudget { root: state, used_bytes: 0, selection };
    // Started pods that fit come first, so that a pod whose objects grew takes nothing from the others.
    let mut partial = Vec::new();
    for group in pods.chunk_by(|one, other| one.0 == other.0) {
        for (stage, key, pod) in group {
            let Some((_, references)) = cache.0.get(*key) else { continue };
            let is_quarantined = |reference: &Key| quarantine::check(state, reference).is_err();
            if quarantine::contains(pod) || references.iter().any(is_quarantined) {
                budget.selection.over_budget.insert((*key).clone(), ReferenceLimitError::Quarantined);
            }
            let Err(reason) = budget.add_all(references) else { continue };
            if *stage != PodLifecycleStage::Finished {
                budget.selection.over_budget.insert((*key).clone(), reason);
            }
            if *stage == PodLifecycleStage::Started {
                partial.push(references);
            }
        }
        partial.drain(..).for_each(|references| budget.add_smallest(references));
    }
    let mut selection = budget.selection;
    if state::mutants::is_chosen("node-gets-all-secrets")
        && let Some((_, pod, _)) = pods.first()
    {
        selection.referenced.extend(state.list(SECRETS, Some(pod.namespace.as_str())).map(|(key, _)| key.clone()));
    }
    let is_withheld = |key: &Key| is_config_map_or_secret(key) && quarantine::check(state, key).is_err();
    selection.watched.extend(selection.referenced.extract_if(.., is_withheld));
    selection
}

/// Selects the Services for which the pods of `namespace` get environment variables.
pub fn select_services(state: &State, namespace: &str) -> SelectedObjects {
    let mut selection = SelectedObjects::default();
    let mut used_bytes = 0;
    for (key, service) in state.list(SERVICES, Some(namespace)) {
        selection.lookups += 1;
        let bytes = used_bytes + service.body.len().max(MIN_SERVICE_BYTES);
        if bytes <= MAX_NAMESPACE_SERVICE_BYTES {
            used_bytes = bytes;
            selection.objects.insert(key.clone());
        }
    }
    selection
}

/// Returns the pods that fit, in the order in which they are served.
fn select_pods<'a>(
    state: &'a State,
    pods: &[&'a Key],
    selection: &mut SelectedObjects,
) -> Vec<(PodLifecycleStage, &'a Key, &'a Arc<Record>)> {
    let mut pods = Vec::from_iter(pods.iter().filter_map(|key| state.get(key).map(|pod| (stage(pod), *key, pod))));
    // Among finished pods, the logs of the newest are the most useful.
    pods.sort_by_key(|(stage, _, pod)| {
        (*stage, if *stage == PodLifecycleStage::Finished { !pod.created } else { pod.created })
    });
    let mut used_bytes = 0;
    pods.retain(|(stage, key, pod)| {
        let bytes = used_bytes + pod.body.len().max(MIN_POD_BYTES);
        let is_selected = *stage == PodLifecycleStage::Started || bytes <= MAX_NAMESPACE_POD_BYTES;
        if is_selected {
            used_bytes = bytes;
            selection.objects.insert((*key).clone());
        } else if !PodHeader::new(pod).is_finished() {
            selection.withheld_pods.push((*key).clone());
        }
        is_selected
    });
    pods
}

/// The reason why some of a pod's ConfigMaps and Secrets are not sent to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceLimitError {
    /// The pod itself refers to too much data.
    #[error(
        "the ConfigMaps and Secrets of this pod exceed the limit of {} MiB per pod",
        MAX_POD_REFERENCED_BYTES >> 20
    )]
    Pod,
    /// The pods of the namespace on this node together refer to too much data.
    #[error(
        "the ConfigMaps and Secrets of this namespace's pods exceed the limit of {} MiB per node",
        MAX_NAMESPACE_REFERENCED_BYTES >> 20
    )]
    Namespace,
    /// The pod's references are unknown, or one of them must not be parsed.
    #[error("this pod or an object that it uses is quarantined; see `hactl cluster status`")]
    Quarantined,
}

struct ReferenceBudget<'a> {
    root: &'a State,
    used_bytes: usize,
    selection: SelectedObjects,
}

impl ReferenceBudget<'_> {
    fn bytes(&self, key: &Key) -> usize {
        let stored = self.root.get(key).filter(|_| is_config_map_or_secret(key));
        stored.map_or(0, |record| record.body.len()).max(MIN_REFERENCE_BYTES)
    }

    /// Selects all references of a pod, or none.
    fn add_all(&mut self, references: &[Key]) -> Result<(), ReferenceLimitError> {
        self.selection.lookups += references.len();
        let mut all_bytes = 0;
        let mut new_bytes = 0;
        for key in references {
            let bytes = self.bytes(key);
            all_bytes += bytes;
            new_bytes += if self.selection.referenced.contains(key) { 0 } else { bytes };
        }
        if all_bytes > MAX_POD_REFERENCED_BYTES {
            return Err(ReferenceLimitError::Pod);
        }
        if new_bytes > 0 && self.used_bytes + new_bytes > MAX_NAMESPACE_REFERENCED_BYTES {
            return Err(ReferenceLimitError::Namespace);
        }
        self.used_bytes += new_bytes;
        self.selection.refresh_bytes += all_bytes;
        self.selection.referenced.extend(references.iter().cloned());
        Ok(())
    }

    /// Selects as many references of a started pod as fit.
    fn add_smallest(&mut self, references: &[Key]) {
        let mut sized = Vec::from_iter(references.iter().map(|key| (self.bytes(key), key)));
        sized.sort_unstable();
        let mut pod_bytes = 0;
        for (bytes, key) in sized {
            pod_bytes += bytes;
            let fits =
                pod_bytes <= MAX_POD_REFERENCED_BYTES && self.used_bytes + bytes <= MAX_NAMESPACE_REFERENCED_BYTES;
            if (fits || !is_config_map_or_secret(key)) && self.selection.referenced.insert(key.clone()) {
                self.used_bytes += bytes;
                self.selection.refresh_bytes += bytes;
            }
        }
    }
}

/// Returns whether the key is that of a ConfigMap or a Secret.
pub fn is_config_map_or_secret(key: &Key) -> bool {
    matches!(key.resource.as_str(), "configmaps" | "secrets")
}

/// The part of a pod that names other objects. Its metadata and status are skipped, which is faster than parsing them.
#[derive(serde::Deserialize)]
struct PodExcerpt {
    #[serde(default)]
    spec: Value,
}

/// Returns the RuntimeClass, CSIDrivers, claims, ConfigMaps and Secrets that a pod names, up to one more than can fit
/// its budget. Of an unreadable pod, only the claims are known.
fn references(pod: &Key, record: &Record) -> Vec<Key> {
    let _scope = quarantine::suspect(record).enter();
    let Some(PodExcerpt { spec }) = control::object::record::typed(record) else {
        return storage::claims_of(&pod.namespace, record).collect();
    };

    let mut object = json!({"metadata": {"name": pod.name}});
    object["spec"] = spec;
    let found = objects::kinds::pod_references(&object);
    let key = |resource: Resource<'static>| move |name: String| resource.key(&pod.namespace, name);
    let class = found.runtime_class.map(|name| RUNTIME_CLASSES.key("", name));
    let claims = found.claims.into_iter().map(key(CLAIMS));
    let config_maps = found.config_maps.into_iter().map(key(CONFIG_MAPS));
    let drivers = found.csi_drivers.into_iter().map(|name| CSI_DRIVERS.key("", &name));
    let secrets = found.secrets.into_iter().map(key(SECRETS));
    let all = class.into_iter().chain(drivers).chain(claims).chain(config_maps).chain(secrets);
    all.take(MAX_POD_REFERENCED_BYTES / MIN_REFERENCE_BYTES + 1).collect()
}
