//! Remembers which of a node's pods in one namespace may run beside their replacements.
//!
//! That depends on the pod's workload, its autoscaler and its namespace. They are not watched, because each status
//! update of a large workload would wake the sessions of all its nodes. [`OverlapCache::recheck`] polls them.

use std::collections::{BTreeMap, BTreeSet};

use control::failover::replica::can_overlap;
use control::object::header::{AutoscalerHeader, PodHeader};
use control::object::{quarantine, query};
use control::storage;
use state::resource::AUTOSCALERS;
use state::{Key, Record, Revision, State, WatchTopic};

/// The masters' decisions about the pods that have a controller and have not finished.
#[derive(Default)]
pub(super) struct OverlapCache {
    pods: BTreeMap<Key, Decision>,
    /// The revision up to which the changes of autoscalers have been seen.
    checked_at: Revision,
}

struct Decision {
    uid: String,
    /// The revision of the state from which it was made.
    revision: Revision,
    may_overlap: bool,
}

impl Decision {
    fn new(state: &State, key: &Key, pod: &Record) -> Self {
        let _scope = quarantine::suspect(pod).enter();
        let may_overlap = super::catch_panic(key, || can_overlap(state, key, pod)).unwrap_or(false);
        Self { uid: pod.header.uid.clone(), revision: state.revision(), may_overlap }
    }
}

impl OverlapCache {
    /// Decides about those of `pods` that are new, and forgets all others.
    pub fn select(&mut self, state: &State, pods: &BTreeSet<Key>) {
        if self.pods.is_empty() {
            self.checked_at = state.revision();
        }
        self.pods.retain(|key, _| pods.contains(key));
        for (key, pod) in pods.iter().filter_map(|key| Some((key, state.get(key)?))) {
            if query::controller_of(pod).is_none() || PodHeader::new(pod).is_finished() {
                self.pods.remove(key);
            } else if self.pods.get(key).is_none_or(|known| known.uid != pod.header.uid) {
                self.pods.insert(key.clone(), Decision::new(state, key, pod));
            }
        }
    }

    /// Returns the key and the UID of each pod that may overlap.
    pub fn overlapping(&self) -> impl Iterator<Item = (&Key, &str)> {
        self.pods.iter().filter(|(_, known)| known.may_overlap).map(|(key, known)| (key, known.uid.as_str()))
    }

    /// Returns whether there is nothing to recheck.
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Decides again about each pod whose inputs have changed. Returns whether any result has.
    pub fn recheck(&mut self, state: &State, namespace: &str) -> bool {
        if self.pods.is_empty() {
            return false;
        }

        let targets = changed_scale_targets(state, namespace, self.checked_at);
        self.checked_at = state.revision();
        let mut has_changed = false;
        for (key, known) in &mut self.pods {
            let Some(pod) = state.get(key).filter(|pod| pod.header.uid == known.uid) else { continue };
            let is_newer = |key: &Key| state.get(key).is_none_or(|record| record.revision > known.revision);
            let is_rescaled = |owner: &Key| targets.as_ref().is_none_or(|names| names.contains(owner.name.as_str()));
            let is_outdated = pod.revision > known.revision
                || is_newer(&Key::namespace(namespace))
                || storage::claims_of(namespace, pod).any(|claim| is_newer(&claim))
                || owners(state, pod).any(|owner| is_newer(owner) || is_rescaled(owner));
            if is_outdated {
                let current = Decision::new(state, key, pod);
                has_changed |= current.may_overlap != known.may_overlap;
                *known = current;
            }
        }
        has_changed
    }
}

/// Returns the keys of a pod's controller and of that one's controller.
fn owners<'a>(state: &'a State, pod: &Record) -> impl Iterator<Item = &'a Key> {
    let controller = |owned: &Record| state.by_uid(query::controller_of(owned)?);
    let first = controller(pod);
    let second = first.and_then(|owner| controller(state.get(owner)?));
    first.into_iter().chain(second)
}

/// Returns the names of the workloads whose autoscalers have changed after `since`, or `None` if that is not known.
fn changed_scale_targets<'a>(state: &'a State, namespace: &str, since: Revision) -> Option<BTreeSet<&'a str>> {
    let events = state.events_on(WatchTopic::namespace(AUTOSCALERS, namespace), since).ok()?;
    let versions = events.flat_map(|event| event.old.iter().chain(&event.new));
    Some(versions.filter_map(|autoscaler| AutoscalerHeader::new(autoscaler).target()).map(|(_, name)| name).collect())
}
