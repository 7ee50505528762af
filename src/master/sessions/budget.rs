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

use control::{emit, storage};
use state::{Key, Record, Revision, State};

/// The ConfigMaps and Secrets of one pod, in bytes of JSON.
pub const MAX_POD_REFERENCED_BYTES: usize = 16 << 20;
/// The ConfigMaps and Secrets of one namespace on one node, in bytes of JSON. A shared one counts once.
pub const MAX_NAMESPACE_REFERENCED_BYTES: usize = 32 << 20;
/// The pods of one namespace on one node, in bytes of JSON.
pub const MAX_NAMESPACE_POD_BYTES: usize = 24 << 20;
/// The Services of one namespace, in bytes of JSON. Pods get no `*_SERVICE_HOST` variables for further ones.
const MAX_NAMESPACE_SERVICE_BYTES: usize = 4 << 20;
/// A smaller or absent object counts as this many bytes, for the memory that tracks it.
const MIN_REFERENCE_BYTES: usize = 4 << 10;
const MIN_POD_BYTES: usize = 8 << 10;
const MIN_SERVICE_BYTES: usize = 512;

/// The objects of one namespace that a node gets.
#[derive(Default)]
pub struct Selection {
    /// The pods and the Services.
    pub objects: BTreeSet<Key>,
    /// The objects that the pods refer to, whether they exist or not.
    pub referenced: BTreeSet<Key>,
    /// The selected pods that lack some of their objects, each with the reason.
    pub over_budget: BTreeMap<Key, String>,
    /// The pods that are not selected and have not finished.
    pub withheld_pods: Vec<Key>,
    /// The bytes that the kubelet reads when it refreshes the volumes of all these pods.
    pub refresh_bytes: usize,
    /// The number of keys that were looked up.
    pub lookups: usize,
}

/// The references of the selected pods, each with the revision of the pod that was parsed.
#[derive(Default)]
pub struct ReferenceCache(BTreeMap<Key, (Revision, Vec<Key>)>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Started,
    Deleting,
    Waiting,
    Finished,
}

fn stage(pod: &Record) -> Stage {
    let has_started = emit::field(pod, "status.phase") == "Running" || !emit::field(pod, "status.podIP").is_empty();
    if emit::is_finished(pod) && pod.header.deletion_ms == 0 {
        Stage::Finished
    } else if (has_started && !emit::is_finished(pod)) || emit::is_mirror(pod) {
        Stage::Started
    } else if pod.header.deletion_ms != 0 {
        Stage::Deleting
    } else {
        Stage::Waiting
    }
}

/// Selects among `pods`, which are those of `namespace` on one node, and among the objects that they need.
pub fn select(root: &State, namespace: &str, pods: &[&Key], cache: &mut ReferenceCache) -> Selection {
    let mut selection = Selection { lookups: pods.len(), ..Selection::default() };
    let pods = select_pods(root, pods, &mut selection);
    cache.0.retain(|key, _| selection.objects.contains(key));
    for (_, key, pod) in &pods {
        if cache.0.get(*key).is_none_or(|(revision, _)| *revision != pod.revision) {
            let found = super::contain(*key, || references(key, pod)).unwrap_or_default();
            cache.0.insert((*key).clone(), (pod.revision, found));
        }
    }
    let mut budget = ReferenceBudget { root, used_bytes: 0, selection };
    // Started pods that fit come first, so that one whose objects grew takes nothing from its neighbours.
    let mut partial = Vec::new();
    for group in pods.chunk_by(|one, other| one.0 == other.0) {
        for (stage, key, _) in group {
            let Some((_, references)) = cache.0.get(*key) else { continue };
            let Err(reason) = budget.add_all(references) else { continue };
            if *stage != Stage::Finished {
                budget.selection.over_budget.insert((*key).clone(), reason);
            }
            if *stage == Stage::Started {
                partial.push(references);
            }
        }
        partial.drain(..).for_each(|references| budget.add_smallest(references));
    }
    let mut selection = budget.selection;
    let mut used_bytes = 0;
    for (key, service) in root.list("", "services", Some(namespace)) {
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
    root: &'a State,
    pods: &[&'a Key],
    selection: &mut Selection,
) -> Vec<(Stage, &'a Key, &'a Arc<Record>)> {
    let mut pods = Vec::from_iter(pods.iter().filter_map(|key| root.get(key).map(|pod| (stage(pod), *key, pod))));
    // Among finished pods, the logs of the newest are the most useful.
    pods.sort_by_key(|(stage, _, pod)| (*stage, if *stage == Stage::Finished { !pod.created } else { pod.created }));
    let mut used_bytes = 0;
    pods.retain(|(stage, key, pod)| {
        let bytes = used_bytes + pod.body.len().max(MIN_POD_BYTES);
        let is_selected = *stage == Stage::Started || bytes <= MAX_NAMESPACE_POD_BYTES;
        if is_selected {
            used_bytes = bytes;
            selection.objects.insert((*key).clone());
        } else if !emit::is_finished(pod) {
            selection.withheld_pods.push((*key).clone());
        }
        is_selected
    });
    pods
}

struct ReferenceBudget<'a> {
    root: &'a State,
    used_bytes: usize,
    selection: Selection,
}

impl ReferenceBudget<'_> {
    fn bytes(&self, key: &Key) -> usize {
        let stored = self.root.get(key).filter(|_| is_configuration(key));
        stored.map_or(0, |record| record.body.len()).max(MIN_REFERENCE_BYTES)
    }

    /// Selects all references of a pod, or none.
    fn add_all(&mut self, references: &[Key]) -> Result<(), String> {
        self.selection.lookups += references.len();
        let (mut all_bytes, mut new_bytes) = (0, 0);
        for key in references {
            let bytes = self.bytes(key);
            all_bytes += bytes;
            new_bytes += if self.selection.referenced.contains(key) { 0 } else { bytes };
        }
        if all_bytes > MAX_POD_REFERENCED_BYTES {
            let limit = MAX_POD_REFERENCED_BYTES >> 20;
            return Err(format!("the ConfigMaps and Secrets of this pod exceed the limit of {limit} MiB per pod"));
        }
        if new_bytes > 0 && self.used_bytes + new_bytes > MAX_NAMESPACE_REFERENCED_BYTES {
            let limit = MAX_NAMESPACE_REFERENCED_BYTES >> 20;
            return Err(format!(
                "the ConfigMaps and Secrets of this namespace's pods exceed the limit of {limit} MiB per node"
            ));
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
            if (fits || !is_configuration(key)) && self.selection.referenced.insert(key.clone()) {
                self.used_bytes += bytes;
                self.selection.refresh_bytes += bytes;
            }
        }
    }
}

/// Whether the key is that of a ConfigMap or a Secret.
pub fn is_configuration(key: &Key) -> bool {
    matches!(key.resource.as_str(), "configmaps" | "secrets")
}

/// Returns the RuntimeClass, claims, ConfigMaps and Secrets that a pod names, up to one more than can fit its budget.
fn references(pod: &Key, record: &Record) -> Vec<Key> {
    let found = objects::kinds::pod_references(&control::record::parse(record));
    let key = |resource: &'static str| move |name: String| Key::new("", resource, &pod.namespace, name);
    let class = found.runtime_class.map(|name| Key::new("node.k8s.io", "runtimeclasses", "", name));
    let claims = found.claims.into_iter().map(key(storage::CLAIMS));
    let config_maps = found.config_maps.into_iter().map(key("configmaps"));
    let all = class.into_iter().chain(claims).chain(config_maps).chain(found.secrets.into_iter().map(key("secrets")));
    all.take(MAX_POD_REFERENCED_BYTES / MIN_REFERENCE_BYTES + 1).collect()
}
