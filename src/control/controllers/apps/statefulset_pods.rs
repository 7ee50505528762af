//! The index through which a StatefulSet reads its pods: their numbers, and the ordinals that each step of a reconcile
//! has to visit. An ordinal is classified again when its pod or one of its claims changes, or when time changes the
//! pod's availability. Only headers are read.
//!
//! A pod is *wanted* if its ordinal is in the set's range, and *condemned* otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use state::resource::{CLAIMS, PODS};
use state::{Key, Record, State};

use super::claimed_pods::{ClaimedPods, PodClaimRule, ordinal};
use super::history::REVISION_HASH_LABEL;
use super::workload::KeyedRecord;
use crate::controllers::range_set::RangeSet;
use crate::index_cache::{IndexChange, IndexScope, PodIndex};
use crate::object::header::PodHeader;
use crate::object::query;
use crate::{storage, timers};

/// The label with the name of a StatefulSet's pod.
pub const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";

/// The pods and claims that a StatefulSet should have. One that is being deleted uses the default.
#[derive(Default, PartialEq)]
pub struct DesiredPods {
    /// The ordinals of the wanted pods.
    pub ordinals: Range<usize>,
    /// Pods with this ordinal or a higher one get the newest template.
    pub partition: usize,
    /// Whether the pod management policy is OrderedReady.
    pub ordered: bool,
    /// The name of the ControllerRevision from which the set is being updated.
    pub current: String,
    /// The name of the ControllerRevision of the set's template.
    pub newest: String,
    /// For each claim template, the name of its claims without `-<ordinal>`.
    pub claim_prefixes: Vec<String>,
    /// Whether the retention policy deletes the claims together with the StatefulSet.
    pub deletes_claims_when_deleted: bool,
    /// Whether the retention policy deletes a pod's claims when the StatefulSet is scaled down.
    pub deletes_claims_when_scaled: bool,
}

impl DesiredPods {
    /// Returns the ordinal to which the claim with this name belongs.
    pub fn claim_ordinal(&self, name: &str) -> Option<usize> {
        self.claim_prefixes.iter().find_map(|prefix| ordinal(prefix, name))
    }

    /// Returns whether a rolling update replaces a pod out of order, because it is unready on an abandoned revision.
    pub fn is_stuck(&self, ordinal: usize, pod: &Record, is_only_pod: bool) -> bool {
        let header = PodHeader::new(pod);
        // A pod of the current revision is replaced only if no pod has ever run that revision successfully.
        let fails = header.is_pending() || header.is_crash_looping();
        let is_proven = has_revision(pod, &self.current) && !(is_only_pod && fails);
        ordinal >= self.partition && !header.is_ready() && !has_revision(pod, &self.newest) && !is_proven
    }
}

fn has_revision(pod: &Record, name: &str) -> bool {
    pod.header.labels.get(REVISION_HASH_LABEL) == Some(name)
}

/// The properties of a StatefulSet on which [`StatefulSetPodIndex`] depends.
#[derive(PartialEq)]
pub struct StatefulSetPodInputs {
    /// The key of the StatefulSet.
    pub set: Key,
    /// The rule that selects its pods.
    pub rule: PodClaimRule,
    /// Its `minReadySeconds`, in milliseconds.
    pub min_ready_ms: i64,
    /// The pods and claims that it should have.
    pub desired: DesiredPods,
}

impl StatefulSetPodInputs {
    /// Returns the key of the pod with this ordinal.
    pub fn pod_key(&self, ordinal: usize) -> Key {
        PODS.key(&self.set.namespace, format!("{}-{ordinal}", self.set.name))
    }

    /// Returns the pod with this ordinal, if it exists and is the set's.
    pub fn pod<'a>(&self, state: &'a State, ordinal: usize) -> Option<(Key, &'a Arc<Record>)> {
        let key = self.pod_key(ordinal);
        let pod = state.get(&key).filter(|pod| self.rule.claims(&key, pod))?;
        Some((key, pod))
    }

    /// Iterates over the keys of an ordinal's claims, in the order of their templates.
    pub fn claim_keys(&self, ordinal: usize) -> impl Iterator<Item = Key> {
        let prefixes = self.desired.claim_prefixes.iter();
        prefixes.map(move |prefix| storage::claim_key(&self.set.namespace, &format!("{prefix}-{ordinal}")))
    }

    /// Returns whether an unscheduled pod lacks a claim. A user abandons a lost node's volume by deleting its claim.
    pub fn has_lost_claim(&self, state: &State, ordinal: usize, pod: &Record) -> bool {
        pod.header.node.is_empty() && self.claim_keys(ordinal).any(|key| state.get(&key).is_none())
    }
}

/// Whether a pod, which may be terminating, has been ready for `minReadySeconds`. Times are in Unix milliseconds.
#[derive(Clone, Copy)]
enum Availability {
    Unready,
    AvailableFrom(i64),
    Available,
    /// The pod became ready in the future. It is available for as long as [`timers::is_future`] holds.
    AvailableUntil(i64),
}

impl Availability {
    fn new(pod: PodHeader<'_>, min_ready_ms: i64, now_ms: i64) -> Self {
        let since_ms = pod.ready_since_ms().unwrap_or(0);
        let available_ms = since_ms.saturating_add(min_ready_ms);
        if !pod.is_ready() || pod.is_finished() {
            Self::Unready
        } else if min_ready_ms == 0 || available_ms <= now_ms {
            Self::Available
        } else if timers::is_future(since_ms, now_ms) {
            Self::AvailableUntil(since_ms - timers::MAX_SKEW_MS)
        } else {
            Self::AvailableFrom(available_ms)
        }
    }

    fn is_available(self) -> bool {
        matches!(self, Self::Available | Self::AvailableUntil(_))
    }
}

/// A pod with the facts outside its record by which it was classified.
struct IndexedPod {
    record: Arc<Record>,
    availability: Availability,
    has_name_label: bool,
    has_lost_claim: bool,
}

/// The numbers of a StatefulSet's pods.
#[derive(Default)]
pub struct PodCounts {
    /// The pods in any state.
    pub total: usize,
    /// The ready pods, including terminating ones.
    pub ready: usize,
    /// The pods that have been ready for `minReadySeconds`, including terminating ones.
    pub available: usize,
    /// The wanted pods that are available and not terminating.
    pub wanted_available: usize,
    /// The condemned pods that are unavailable or terminating.
    pub condemned_unavailable: usize,
    /// The active and ready pods of the newest revision.
    pub updated: usize,
    /// The pods by their revision label.
    pub by_revision: BTreeMap<Option<String>, usize>,
    /// The pods that are not terminating, by their revision label.
    pub staying_by_revision: BTreeMap<Option<String>, usize>,
}

/// The pods of a StatefulSet by ordinal, as of the last call of [`Self::refresh`].
#[derive(Default)]
pub struct StatefulSetPodIndex {
    /// The pods to adopt and to release.
    pub claimed: ClaimedPods,
    /// The numbers of pods.
    pub counts: PodCounts,
    /// The condemned pods.
    pub condemned: BTreeSet<usize>,
    /// The condemned pods that are not terminating.
    pub to_scale_down: BTreeSet<usize>,
    /// The pods that a rolling update has yet to delete.
    pub outdated: BTreeSet<usize>,
    /// The outdated pods that are not ready.
    pub outdated_unready: BTreeSet<usize>,
    /// The wanted pods that do not count as an update in progress: available new ones, and ready old ones.
    pub serving: RangeSet,
    /// The wanted pods that have finished or are terminating.
    pub inactive: BTreeSet<usize>,
    /// The claims whose owner references may be wrong. The controller removes those that it finds correct.
    pub unchecked_claims: BTreeSet<Key>,
    /// Whether the set may scale down, which an OrderedReady one may only while all wanted pods are available.
    pub may_shrink: bool,
    pods: BTreeMap<usize, IndexedPod>,
    /// The wanted pods that need no repair, unless they are stuck, and do not hold up higher ordinals.
    settled: RangeSet,
    /// The wanted pods that are [stuck](DesiredPods::is_stuck) in a set of several pods.
    stuck: BTreeSet<usize>,
    /// The wanted, unavailable pods that have no node.
    unscheduled: BTreeSet<usize>,
    available_from: BTreeSet<(i64, usize)>,
    available_until: BTreeSet<(i64, usize)>,
    changed: BTreeSet<usize>,
}

impl StatefulSetPodIndex {
    /// Classifies the ordinals that have changed, and returns the time at which the next pod becomes available.
    pub fn refresh(&mut self, inputs: &StatefulSetPodInputs, state: &State, now_ms: i64) -> Option<i64> {
        let desired = &inputs.desired;
        for times in [&self.available_from, &self.available_until] {
            self.changed.extend(times.range(..=(now_ms, usize::MAX)).map(|(_, ordinal)| *ordinal));
        }

        for ordinal in std::mem::take(&mut self.changed) {
            self.unchecked_claims.extend(inputs.claim_keys(ordinal));
            if let Some(old) = self.pods.remove(&ordinal) {
                self.classify(desired, ordinal, &old, IndexChange::Remove);
            }
            let Some((key, record)) = inputs.pod(state, ordinal) else { continue };
            let pod = IndexedPod {
                record: record.clone(),
                availability: Availability::new(PodHeader::new(record), inputs.min_ready_ms, now_ms),
                has_name_label: record.header.labels.get(POD_NAME_LABEL) == Some(key.name.as_str()),
                has_lost_claim: inputs.has_lost_claim(state, ordinal, record),
            };
            self.classify(desired, ordinal, &pod, IndexChange::Add);
            self.pods.insert(ordinal, pod);
        }

        let may_shrink = !desired.ordered || self.counts.wanted_available == desired.ordinals.len();
        if may_shrink != self.may_shrink && desired.deletes_claims_when_scaled {
            self.unchecked_claims.extend(self.condemned.iter().flat_map(|ordinal| inputs.claim_keys(*ordinal)));
        }
        self.may_shrink = may_shrink;
        self.available_from.first().map(|(at_ms, _)| *at_ms)
    }

    /// Returns the lowest ordinal at or above `from` whose pod may have to be created, repaired or waited for.
    ///
    /// One reconcile replaces only one stuck pod, and one unscheduled pod is enough to requeue the set, so only the
    /// first of each is returned.
    pub fn next_unsettled(&self, from: usize) -> usize {
        let only_pod = if self.pods.len() == 1 { self.pods.keys().next() } else { None };
        let firsts = [self.stuck.first(), self.unscheduled.first(), only_pod].into_iter().flatten().copied();
        firsts.filter(|ordinal| *ordinal >= from).fold(self.settled.next_missing(from), usize::min)
    }

    fn classify(&mut self, desired: &DesiredPods, ordinal: usize, pod: &IndexedPod, change: IndexChange) {
        self.count(desired, pod, change);
        match pod.availability {
            Availability::AvailableFrom(at_ms) => change.update_set(&mut self.available_from, (at_ms, ordinal)),
            Availability::AvailableUntil(at_ms) => change.update_set(&mut self.available_until, (at_ms, ordinal)),
            Availability::Unready | Availability::Available => {}
        }

        let record = &*pod.record;
        let header = PodHeader::new(record);
        let is_staying = record.header.deletion_ms == 0;
        let is_available = is_staying && pod.availability.is_available();
        if !desired.ordinals.contains(&ordinal) {
            change.update_set(&mut self.condemned, ordinal);
            change.update_set_if(&mut self.to_scale_down, &ordinal, is_staying);
            change.count_if(&mut self.counts.condemned_unavailable, !is_available);
            return;
        }

        let is_added = change == IndexChange::Add;
        let is_settled = match is_available {
            true => pod.has_name_label,
            false => !desired.ordered && !header.is_finished() && !pod.has_lost_claim,
        };
        self.settled.set(ordinal, is_added && is_settled);
        change.count_if(&mut self.counts.wanted_available, is_available);
        change.update_set_if(&mut self.inactive, &ordinal, !header.is_active());
        change.update_set_if(&mut self.stuck, &ordinal, desired.is_stuck(ordinal, record, false));
        change.update_set_if(&mut self.unscheduled, &ordinal, !is_available && record.header.node.is_empty());

        let is_outdated = is_staying && ordinal >= desired.partition && !has_revision(record, &desired.newest);
        let is_serving = if is_outdated { header.is_ready() } else { is_available };
        self.serving.set(ordinal, is_added && is_serving);
        change.update_set_if(&mut self.outdated, &ordinal, is_outdated);
        change.update_set_if(&mut self.outdated_unready, &ordinal, is_outdated && !header.is_ready());
    }

    fn count(&mut self, desired: &DesiredPods, pod: &IndexedPod, change: IndexChange) {
        let counts = &mut self.counts;
        let is_ready = !matches!(pod.availability, Availability::Unready);
        change.count_if(&mut counts.total, true);
        change.count_if(&mut counts.ready, is_ready);
        change.count_if(&mut counts.available, pod.availability.is_available());

        let revision = pod.record.header.labels.get(REVISION_HASH_LABEL).map(str::to_owned);
        if pod.record.header.deletion_ms == 0 {
            change.count_if(&mut counts.updated, is_ready && has_revision(&pod.record, &desired.newest));
            change.count_in(&mut counts.staying_by_revision, revision.clone());
        }
        change.count_in(&mut counts.by_revision, revision);
    }
}

impl PodIndex for StatefulSetPodIndex {
    type Inputs = StatefulSetPodInputs;
    const SCOPE: IndexScope = IndexScope::PodsAndClaims;

    /// The claims that the set does not own are found through their pods.
    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        let mut objects = inputs.rule.scan(state, namespace);
        objects.extend(query::dependents(state, &inputs.rule.uid, CLAIMS));
        objects
    }

    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, record: &Arc<Record>, change: IndexChange) -> bool {
        if key.resource == CLAIMS.name {
            let is_owned = record.header.owners.iter().any(|owner| owner.uid == inputs.rule.uid);
            change.update_set_if(&mut self.unchecked_claims, key, is_owned);
            self.changed.extend(inputs.desired.claim_ordinal(&key.name));
            return is_owned;
        }

        let is_claimed = self.claimed.apply(&inputs.rule, key, record, change);
        if is_claimed {
            self.changed.extend(ordinal(&inputs.set.name, &key.name));
        }
        is_claimed
    }
}
