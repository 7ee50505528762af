//! The index through which a DaemonSet reads its nodes and pods. It sorts the nodes into classes, whose sizes are the
//! status and whose members are the work to do.
//!
//! **Invariant:** the classes of a node depend only on the Node, the DaemonSet's pods on it, and the time. A node is
//! assessed again only when one of these objects changes or its own timer expires.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use objects::typed::DecodeError;
use state::resource::NODES;
use state::{Key, Record, State};

use super::claimed_pods::{ClaimedPods, PodClaimRule};
use super::history::REVISION_HASH_LABEL;
use super::workload::{KeyedRecord, MIN_RECREATE_DELAY_MS};
use crate::index_cache::{IndexChange, IndexScope, PodIndex};
use crate::node::placement;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::record;
use crate::timers;

const MAX_RECREATE_DELAY_MS: i64 = 120_000;

/// The properties of a DaemonSet on which [`DaemonSetNodeIndex`] depends.
#[derive(PartialEq)]
pub struct DaemonSetNodeInputs {
    /// The rule that selects the DaemonSet's pods.
    pub rule: PodClaimRule,
    /// The spec of new pods, with the tolerations that the controller adds.
    pub spec: PodSpec,
    /// The `controller-revision-hash` of the current template.
    pub hash: String,
    /// The DaemonSet's `minReadySeconds`, in milliseconds.
    pub min_ready_ms: i64,
    /// The time of the DaemonSet's creation, in Unix milliseconds.
    pub creation_ms: i64,
    /// Whether the update strategy is `RollingUpdate`.
    pub is_rolling: bool,
}

/// A statement about a node. "Old" and "new" are the node's active pods of an earlier and of the current template.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeClass {
    /// The node has pods that it would not get now.
    Misscheduled,
    /// The node may not run the DaemonSet, and has obsolete pods.
    NeedsEviction,
    /// The node may run the DaemonSet, and has obsolete pods: finished or surplus ones.
    NeedsCleanup,
    /// The node should run a pod. The classes below have only such nodes.
    Desired,
    /// The node has a pod, which may be terminating. The next three classes describe its oldest pod.
    Scheduled,
    /// The oldest pod is ready.
    Ready,
    /// The oldest pod has been ready for `minReadySeconds`.
    Available,
    /// The oldest pod has the current template.
    Updated,
    /// The node counts towards `maxUnavailable`: neither its old nor its new pod is available.
    Disrupted,
    /// The node counts towards `maxSurge`: it has an old pod and another one.
    Surging,
    /// The node has no pod at all.
    NeedsPod,
    /// The old pod can be deleted without any loss of availability.
    NeedsOldPodDeleted,
    /// The only pod is old and available, so its update must fit into `maxSurge` or `maxUnavailable`.
    AwaitsUpdate,
}

/// The DaemonSet's pods on one node, with the result of the node's last assessment.
#[derive(Default)]
pub struct DaemonSetNode {
    pods: Vec<(Key, Arc<Record>)>,
    assessment: NodeAssessment,
}

#[derive(Default)]
struct NodeAssessment {
    classes: Vec<NodeClass>,
    /// The positions of the pods to delete whatever the update strategy is.
    obsolete: Vec<usize>,
    /// The position of the active pod of an old template.
    old: Option<usize>,
    /// The time at which the assessment expires, in Unix milliseconds.
    expiry_ms: Option<i64>,
}

impl NodeAssessment {
    /// Returns whether a delay that began at `since_ms` is over. The assessment expires when that changes.
    fn is_delay_over(&mut self, since_ms: i64, delay_ms: i64, now_ms: i64) -> bool {
        let end_ms = timers::delay_end_ms(since_ms, delay_ms, now_ms);
        let at_ms = if timers::is_future(since_ms, now_ms) { since_ms - timers::MAX_SKEW_MS } else { end_ms };
        if at_ms > now_ms {
            self.expiry_ms = Some(self.expiry_ms.map_or(at_ms, |expiry_ms| expiry_ms.min(at_ms)));
        }
        end_ms <= now_ms
    }

    fn has_been_ready(&mut self, pod: &Record, min_ready_ms: i64, now_ms: i64) -> bool {
        let pod = PodHeader::new(pod);
        pod.is_ready()
            && !pod.is_finished()
            && (min_ready_ms == 0 || self.is_delay_over(pod.ready_since_ms().unwrap_or(0), min_ready_ms, now_ms))
    }

    fn add_if(&mut self, class: NodeClass, condition: bool) {
        if condition {
            self.classes.push(class);
        }
    }
}

/// The extent to which a node suits a DaemonSet's pods.
#[derive(PartialEq)]
enum NodeFit {
    /// The node is missing, does not match, or has an untolerated `NoExecute` taint.
    Unfit,
    /// The node has an untolerated `NoSchedule` taint, so it keeps its pod but gets no new one.
    KeepsPods,
    Fit,
}

fn node_fit(state: &State, name: &str, spec: &PodSpec) -> NodeFit {
    let Some(node) = state.get(&Key::node(name)) else { return NodeFit::Unfit };
    if !["", name].contains(&spec.node_name.as_deref().unwrap_or(""))
        || !placement::matches_node(spec, name, &node.header.labels)
    {
        return NodeFit::Unfit;
    }
    let mut taints = NodeHeader::new(node).taints();
    // A restart of hactl changes neither where pods belong nor the status. The scheduler delays new pods meanwhile.
    taints.retain(|taint| taint.key != objects::kinds::RESTARTING);
    match ["NoExecute", "NoSchedule"].map(|effect| placement::untolerated(spec, &taints, &[effect]).next().is_none()) {
        [false, _] => NodeFit::Unfit,
        [true, false] => NodeFit::KeepsPods,
        [true, true] => NodeFit::Fit,
    }
}

/// Returns whether deleting a pod changes anything. Otherwise it waits for its kubelet or a finalizer.
fn is_deletable(pod: &Record) -> bool {
    pod.header.deletion_ms == 0 || (pod.header.node.is_empty() && pod.header.finalizers.is_empty())
}

impl DaemonSetNode {
    /// Returns the pods to delete whatever the update strategy is.
    pub fn obsolete_pods(&self) -> impl Iterator<Item = KeyedRecord<'_>> {
        self.assessment.obsolete.iter().map(|at| self.pod(*at))
    }

    /// Returns the node's active pod of an old template.
    pub fn old_pod(&self) -> Option<KeyedRecord<'_>> {
        self.assessment.old.map(|at| self.pod(at))
    }

    fn pod(&self, at: usize) -> KeyedRecord<'_> {
        let (key, pod) = &self.pods[at];
        (key, pod)
    }

    /// Assesses the node, whose pods must be sorted by precedence.
    fn assess(&self, fit: &NodeFit, inputs: &DaemonSetNodeInputs, now_ms: i64) -> NodeAssessment {
        let mut result = NodeAssessment::default();
        let pods = || self.pods.iter().map(|(_, pod)| &**pod);
        if *fit == NodeFit::Unfit {
            result.obsolete.extend(pods().enumerate().filter(|(_, pod)| is_deletable(pod)).map(|(at, _)| at));
            result.add_if(NodeClass::Misscheduled, !self.pods.is_empty());
            result.add_if(NodeClass::NeedsEviction, !result.obsolete.is_empty());
            return result;
        }
        let is_updated = |pod: &Record| pod.header.labels.get(REVISION_HASH_LABEL) == Some(inputs.hash.as_str());
        // Whether the old and the new pod are available, if they exist.
        let mut old = None;
        let mut new = None;
        let mut has_leftover_pod = false;
        for (at, pod) in pods().enumerate() {
            let slot = if is_updated(pod) { &mut new } else { &mut old };
            if PodHeader::new(pod).is_active() && slot.is_none() {
                *slot = Some(result.has_been_ready(pod, inputs.min_ready_ms, now_ms));
                if !is_updated(pod) {
                    result.old = Some(at);
                }
                continue;
            }
            has_leftover_pod = true;
            // The backoff grows with the age of the DaemonSet, so it needs no stored state.
            let wait_ms =
                ((pod.header.creation_ms - inputs.creation_ms) / 2).clamp(MIN_RECREATE_DELAY_MS, MAX_RECREATE_DELAY_MS);
            let is_obsolete = if PodHeader::new(pod).is_finished() {
                pod.header.deletion_ms == 0 && result.is_delay_over(pod.header.creation_ms, wait_ms, now_ms)
            } else {
                is_deletable(pod)
            };
            if is_obsolete {
                result.obsolete.push(at);
            }
        }
        result.add_if(NodeClass::NeedsCleanup, !result.obsolete.is_empty());
        let oldest = pods().find(|pod| pod.header.deletion_ms == 0 || !PodHeader::new(pod).is_finished());
        if *fit == NodeFit::KeepsPods {
            result.add_if(NodeClass::Misscheduled, oldest.is_some());
            return result;
        }
        result.classes.push(NodeClass::Desired);
        if let Some(pod) = oldest {
            let is_available = result.has_been_ready(pod, inputs.min_ready_ms, now_ms);
            result.classes.push(NodeClass::Scheduled);
            result.add_if(NodeClass::Ready, PodHeader::new(pod).is_ready());
            result.add_if(NodeClass::Available, is_available);
            result.add_if(NodeClass::Updated, is_updated(pod));
        }
        result.add_if(NodeClass::Disrupted, old != Some(true) && new != Some(true));
        result.add_if(NodeClass::Surging, old.is_some() && (new.is_some() || has_leftover_pod));
        match (old, new) {
            (None, None) => result.add_if(NodeClass::NeedsPod, !has_leftover_pod),
            (None, Some(_)) => {}
            (Some(old), Some(new)) => result.add_if(NodeClass::NeedsOldPodDeleted, new || !old),
            (Some(false), None) => result.add_if(NodeClass::NeedsOldPodDeleted, inputs.is_rolling),
            (Some(true), None) => result.add_if(NodeClass::AwaitsUpdate, inputs.is_rolling && !has_leftover_pod),
        }
        result
    }
}

/// The nodes that run or should run a DaemonSet's pods. [`Self::advance`] must be called before it is read.
#[derive(Default)]
pub struct DaemonSetNodeIndex {
    /// The pods to adopt and to release.
    pub claimed: ClaimedPods,
    /// The number of the DaemonSet's pods.
    pub pod_count: usize,
    /// The number of pods with each `controller-revision-hash`.
    pub revision_counts: BTreeMap<String, usize>,
    nodes: BTreeMap<Arc<str>, DaemonSetNode>,
    classes: BTreeMap<NodeClass, BTreeSet<Arc<str>>>,
    /// The nodes that have changed since their last assessment.
    changed: BTreeSet<Arc<str>>,
    /// The times at which assessments expire, in Unix milliseconds.
    timers: BTreeSet<(i64, Arc<str>)>,
    /// The pods whose node is unknown, because they cannot be decoded.
    damaged: BTreeSet<Key>,
}

impl DaemonSetNodeIndex {
    /// Assesses the nodes that have changed or whose timer has expired, and returns the time of the next timer.
    ///
    /// # Errors
    /// Fails if the record of an unscheduled pod is damaged.
    pub fn advance(
        &mut self,
        state: &State,
        inputs: &DaemonSetNodeInputs,
        now_ms: i64,
    ) -> Result<Option<i64>, DecodeError> {
        if let Some(pod) = self.damaged.first().and_then(|key| state.get(key)) {
            node_of(pod)?;
        }
        let expired = self.timers.iter().take_while(|(at_ms, _)| *at_ms <= now_ms);
        self.changed.extend(expired.map(|(_, name)| name.clone()));
        for name in std::mem::take(&mut self.changed) {
            let node = self.nodes.entry(name.clone()).or_default();
            node.pods.sort_by_key(|(_, pod)| (pod.header.node.is_empty(), pod.created));
            let new = node.assess(&node_fit(state, &name, &inputs.spec), inputs, now_ms);
            let old = std::mem::replace(&mut node.assessment, new);
            let new = &node.assessment;
            for (change, one, other) in [(IndexChange::Remove, &old, new), (IndexChange::Add, new, &old)] {
                for class in one.classes.iter().filter(|class| !other.classes.contains(class)) {
                    change.update_set(self.classes.entry(*class).or_default(), name.clone());
                }
                if let Some(at_ms) = one.expiry_ms {
                    change.update_set(&mut self.timers, (at_ms, name.clone()));
                }
            }
            if node.pods.is_empty() && new.classes.is_empty() {
                self.nodes.remove(&name);
            }
        }
        Ok(self.timers.first().map(|(at_ms, _)| *at_ms))
    }

    /// Returns the number of nodes in a class.
    pub fn count(&self, class: NodeClass) -> usize {
        self.classes.get(&class).map_or(0, BTreeSet::len)
    }

    /// Iterates over the nodes of a class, in the order of their names.
    pub fn members(&self, class: NodeClass) -> impl Iterator<Item = (&str, &DaemonSetNode)> {
        self.classes.get(&class).into_iter().flatten().filter_map(|name| Some((&**name, self.nodes.get(name)?)))
    }
}

impl PodIndex for DaemonSetNodeIndex {
    type Inputs = DaemonSetNodeInputs;
    const SCOPE: IndexScope = IndexScope::PodsAndNodes;

    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        let mut objects = inputs.rule.scan(state, namespace);
        objects.extend(state.list(NODES, None));
        objects
    }

    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, record: &Arc<Record>, change: IndexChange) -> bool {
        if key.resource == "nodes" {
            self.changed.insert(key.name.as_str().into());
            return true;
        }
        if !self.claimed.apply(&inputs.rule, key, record, change) {
            return false;
        }
        change.count_if(&mut self.pod_count, true);
        if let Some(hash) = record.header.labels.get(REVISION_HASH_LABEL) {
            change.count_in(&mut self.revision_counts, hash.to_owned());
        }
        let Ok(name) = node_of(record) else {
            change.update_set(&mut self.damaged, key.clone());
            return true;
        };
        let pods = &mut self.nodes.entry(name.clone()).or_default().pods;
        match change {
            IndexChange::Add => pods.push((key.clone(), record.clone())),
            IndexChange::Remove => pods.retain(|(other, _)| other.name != key.name),
        }
        self.changed.insert(name);
        true
    }
}

/// Returns the node that a pod is bound to or waits for, or an empty string if it names none.
fn node_of(pod: &Record) -> Result<Arc<str>, DecodeError> {
    if !pod.header.node.is_empty() {
        return Ok(pod.header.node.as_str().into());
    }
    let spec = record::decode::<Pod>(pod)?.spec;
    Ok(spec.as_ref().and_then(placement::named_node).unwrap_or_default().into())
}
