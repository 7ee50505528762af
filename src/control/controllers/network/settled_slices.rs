//! Remembers which EndpointSlices of a Service are correct, so that a reconcile reads only the others and their pods.
//!
//! **Invariant:** a settled slice lists exactly the desired endpoints of its pods, and every backend pod is either in
//! one settled slice or open. Reopening a slice is always safe: with none settled, a reconcile reads everything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::Endpoint;
use objects::ip::{IpFamily, PerFamily};
use objects::selector::LabelSelector;
use objects::typed::text;
use state::resource::PODS;
use state::{Key, Record, Revision, State};

use super::endpointslice::{MAX_ENDPOINTS_PER_SLICE, zone_of};
use crate::index_cache::{IndexChange, IndexScope, PodIndex};
use crate::network::backends::{self, ServiceBackendPort};
use crate::object::query;

struct SettledSlice {
    revision: Revision,
    ports: Vec<ServiceBackendPort>,
    /// The UID and the name of each pod.
    pods: Vec<(Arc<str>, String)>,
}

/// The settled slices and the open pods of one family of a Service. [`Self::reopen_changed`] must be called before it
/// is read.
#[derive(Default)]
pub(super) struct SettledSlices {
    slices: BTreeMap<Arc<str>, SettledSlice>,
    /// The name of the settled slice of each pod, by the pod's UID.
    slice_of_pod: BTreeMap<Arc<str>, Arc<str>>,
    /// The names of the backend pods that are in no settled slice.
    open_pods: BTreeSet<String>,
    /// The zone that each Node which has changed since the last reconcile had at that time.
    earlier_zones: BTreeMap<String, Option<String>>,
}

impl SettledSlices {
    /// Reopens the slices that have changed or are not among `stored`, which is in key order. Reopens all if the zone
    /// of a node has changed.
    pub fn reopen_changed(&mut self, state: &State, stored: &[(&Key, &Arc<Record>)]) {
        let has_moved = std::mem::take(&mut self.earlier_zones)
            .into_iter()
            .any(|(node, zone)| state.get(&Key::node(node)).and_then(|node| zone_of(node)) != zone.as_deref());
        let stored_revision = |name: &str| {
            stored.binary_search_by(|(key, _)| key.name.as_str().cmp(name)).ok().map(|at| stored[at].1.revision)
        };
        let changed = self.slices.iter().filter(|(name, one)| has_moved || stored_revision(name) != Some(one.revision));
        for name in Vec::from_iter(changed.map(|(name, _)| name.clone())) {
            self.reopen(&name);
        }
    }

    /// Reopens the slice that lists a pod, and returns whether there was one.
    pub fn reopen_slice_of(&mut self, pod_uid: &str) -> bool {
        let Some(name) = self.slice_of_pod.get(pod_uid).cloned() else { return false };
        self.reopen(&name);
        true
    }

    /// Reopens the first slices with these ports that together have room for `count` more endpoints, and returns
    /// whether there were any.
    pub fn reopen_room_for(&mut self, ports: &[ServiceBackendPort], mut count: usize) -> bool {
        let mut names = Vec::new();
        for (name, slice) in &self.slices {
            if count > 0 && slice.pods.len() < MAX_ENDPOINTS_PER_SLICE && slice.ports == ports {
                count = count.saturating_sub(MAX_ENDPOINTS_PER_SLICE - slice.pods.len());
                names.push(name.clone());
            }
        }
        names.iter().for_each(|name| self.reopen(name));
        !names.is_empty()
    }

    fn reopen(&mut self, name: &str) {
        for (uid, pod) in self.slices.remove(name).into_iter().flat_map(|slice| slice.pods) {
            self.slice_of_pod.remove(&uid);
            self.open_pods.insert(pod);
        }
    }

    /// Records that the stored slice with this name and revision has exactly the desired `endpoints`.
    pub fn settle(&mut self, name: &str, revision: Revision, ports: &[ServiceBackendPort], endpoints: &[Endpoint]) {
        let name = Arc::<str>::from(name);
        let mut pods = Vec::with_capacity(endpoints.len());
        for pod in endpoints.iter().filter_map(|endpoint| endpoint.target_ref.as_ref()) {
            let uid = Arc::<str>::from(text(&pod.uid));
            self.slice_of_pod.insert(uid.clone(), name.clone());
            pods.extend(self.open_pods.take(text(&pod.name)).map(|pod| (uid, pod)));
        }
        self.slices.insert(name, SettledSlice { revision, ports: ports.to_vec(), pods });
    }

    /// Returns whether the slice with this name is settled.
    pub fn is_settled(&self, name: &str) -> bool {
        self.slices.contains_key(name)
    }

    /// Returns the distinct port lists of the settled slices.
    pub fn settled_ports(&self) -> BTreeSet<&[ServiceBackendPort]> {
        self.slices.values().map(|slice| slice.ports.as_slice()).collect()
    }

    /// Returns the keys of the backend pods that are in no settled slice.
    pub fn open_pods(&self, namespace: &str) -> Vec<Key> {
        self.open_pods.iter().map(|name| PODS.key(namespace, name)).collect()
    }
}

/// What the slices of a Service depend on, besides pods and Nodes.
#[derive(PartialEq)]
pub(super) struct ServiceVersion {
    /// The revision of the Service.
    pub revision: Revision,
    /// Its pod selector.
    pub selector: LabelSelector,
    /// Its IP families.
    pub families: Vec<IpFamily>,
}

impl PodIndex for PerFamily<SettledSlices> {
    type Inputs = ServiceVersion;
    const SCOPE: IndexScope = IndexScope::PodsAndNodes;

    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<(&'a Key, &'a Arc<Record>)> {
        query::candidates(state, PODS, namespace, &inputs.selector)
    }

    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, record: &Arc<Record>, change: IndexChange) -> bool {
        if key.resource == "nodes" {
            let zone = if change == IndexChange::Remove { zone_of(record) } else { None };
            for index in self.values_mut() {
                index.earlier_zones.entry(key.name.clone()).or_insert_with(|| zone.map(str::to_owned));
            }
            return false;
        }
        if !query::is_selected(&inputs.selector, record) {
            return false;
        }
        for &family in inputs.families.iter().filter(|family| backends::is_backend_in(record, **family)) {
            let index = self.slot(family).get_or_insert_default();
            index.reopen_slice_of(&record.header.uid);
            change.update_set(&mut index.open_pods, key.name.clone());
        }
        true
    }
}
