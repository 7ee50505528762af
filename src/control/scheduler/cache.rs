//! The scheduler cache: all nodes with their pods, and results that equivalent pods share. Nodes are identified by
//! their index in a list.
//!
//! **Invariant:** applying events gives the same cache as rebuilding it from the same state. Shared results are
//! computed on demand and dropped when a node changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PodSpec;
use state::resource::{NODES, PODS};
use state::{Key, Record, State};

use super::node::{NodeInfo, PodInfo, PodSchedulingProperties, adjust_count, have_same_properties};
use super::pod::cache_key;
use super::topology::{self, AffinityTerm, CountSelector, DomainCounts, TopologyDomains};
use super::{filters, scores};
use crate::object::header::PodHeader;
use crate::object::{json, query};

/// Maximum number of cached topology counts, and of cached candidate lists. Every pod addition or removal updates all
/// topology counts.
const MAX_CACHED_ENTRIES: usize = 256;
/// Maximum number of distinct properties per controller that its next pod can share. Replicas differ in the zone label
/// that they get when they are bound.
const MAX_REPLICA_VARIANTS: usize = 8;
/// The cost of examining one pod for new topology counts, in addition to its labels, on the scale of bytes parsed.
const CANDIDATE_COST: u64 = 64;

/// The pods of one namespace that have the same pod affinity.
#[derive(Debug, Default)]
pub struct AffinityGroup {
    /// The pod affinity and anti-affinity terms that all pods of the group have.
    pub terms: Arc<[AffinityTerm]>,
    /// The number of the group's pods on each node, by node index.
    nodes: BTreeMap<usize, i64>,
}

/// Candidate nodes that satisfy a pod's node constraints and that the pod prefers equally.
#[derive(Debug, Default)]
pub struct EquallyPreferredNodes {
    /// How much the pod prefers the nodes of this tier.
    pub preference: scores::NodePreferenceScore,
    /// The cache indexes of the nodes in this tier.
    pub nodes: Vec<usize>,
    /// The position in `nodes` at which the search for the next pod starts.
    pub next: usize,
}

/// Cached scheduling results that pods with the same constraints share. They are dropped when a node changes.
#[derive(Debug, Default)]
pub struct EquivalenceCache {
    /// Pod counts per topology domain, one entry for each distinct affinity term or spread constraint.
    pub topology_counts: Vec<DomainCounts>,
    topology_count_indexes: BTreeMap<String, usize>,
    domains: BTreeMap<String, Arc<TopologyDomains>>,
    /// The keys of all node labels in the cluster.
    label_keys: Option<BTreeSet<String>>,
    /// Candidate nodes by a pod's `node_constraints_key`, with the most preferred tier first.
    pub candidates: BTreeMap<String, Vec<EquallyPreferredNodes>>,
}

/// The scheduler's in-memory view of all nodes and the pods on them.
#[derive(Debug, Default)]
pub struct SchedulerCache {
    /// All known nodes. A node's position in this list is its index throughout the scheduler.
    pub nodes: Vec<NodeInfo>,
    /// The index of each node by name.
    pub by_name: BTreeMap<String, usize>,
    /// The bound pods that have pod affinity or anti-affinity, grouped by namespace and affinity JSON.
    pub affinity_groups: BTreeMap<(String, String), AffinityGroup>,
    /// The number of pods that use each claim on each node.
    claims: BTreeMap<(Key, usize), i64>,
    /// The number of bound pods with each priority.
    pub priorities: BTreeMap<i64, i64>,
    /// The number of pods that may take over from a stand-in, by the hash of their controller's UID and their node.
    pub lost_replicas: BTreeMap<(u32, usize), i64>,
    /// By the hash of a controller's UID: the number of its cached pods, and their latest distinct properties.
    replicas: BTreeMap<u32, (usize, Vec<Arc<PodSchedulingProperties>>)>,
    /// Pods that this pass has placed on nodes, but that are not yet bound in the state.
    assumed: Vec<(usize, Arc<PodInfo>)>,
    /// Pods that new topology counts treat as lost, although the state does not. Only an estimate has any.
    pub assumed_lost: BTreeSet<Key>,
    /// Pods that new topology counts leave out, although the state has them. Only a plan of moves has any.
    pub assumed_evicted: BTreeSet<Key>,
    /// The pods whose replacements the descheduler waits for, each with the index of its node.
    pub moving: BTreeMap<Key, (usize, Arc<PodInfo>)>,
    /// Cached results that pods with the same constraints share.
    pub shared: EquivalenceCache,
    /// The cost of building topology counts since the scheduler last charged it to a namespace.
    pub cost: u64,
}

/// Returns whether a pod consumes resources on a node. It does until it has finished or is removed, even while
/// terminating.
pub fn occupies(pod: &Record) -> bool {
    !pod.header.node.is_empty() && !PodHeader::new(pod).is_finished()
}

impl SchedulerCache {
    /// Builds the scheduler cache from all nodes and bound pods in the state.
    pub fn from_state(state: &State) -> Self {
        Self::from_state_filtered(state, |_| true, |_, _| {})
    }

    /// Builds the cache from the nodes and pods that `includes` accepts. It is called just before each object is read.
    /// The pods without a node are passed to `unbound`.
    pub fn from_state_filtered(
        state: &State,
        mut includes: impl FnMut(&Key) -> bool,
        mut unbound: impl FnMut(&Key, &Record),
    ) -> Self {
        let mut cluster = Self::default();
        for (key, node) in state.list(NODES, None).filter(|(key, _)| includes(key)) {
            cluster.set_node(&key.name, Some(node));
        }

        // Replicas are neighbors in key order, so most pods have the properties of one that was just read.
        let mut recent = Vec::<(&Record, Arc<PodSchedulingProperties>)>::new();
        for (key, pod) in state.list(PODS, None).filter(|(key, _)| includes(key)) {
            if pod.header.node.is_empty() {
                unbound(key, pod);
                continue;
            }
            let replica = recent
                .iter()
                .find(|(other, known)| have_same_properties(pod, other) && known.namespace == key.namespace);
            let info = match replica {
                Some((_, known)) => PodInfo::with_properties(key, pod, known.clone()),
                None if !occupies(pod) => continue,
                None => {
                    let info = PodInfo::from_record(key, pod);
                    recent.truncate(MAX_REPLICA_VARIANTS - 1);
                    recent.insert(0, (pod, info.properties.clone()));
                    info
                }
            };
            let node = cluster.node_index(&pod.header.node);
            cluster.add(state, node, info.into());
        }
        cluster
    }

    /// Returns the index of the named node, adding an empty entry if the node is unknown.
    pub fn node_index(&mut self, name: &str) -> usize {
        self.by_name.get(name).copied().unwrap_or_else(|| {
            self.by_name.insert(name.to_owned(), self.nodes.len());
            self.nodes.push(NodeInfo { name: name.to_owned(), ..NodeInfo::default() });
            self.nodes.len() - 1
        })
    }

    /// Returns the indexes of the nodes whose Node objects exist, ordered by name.
    pub fn existing(&self) -> impl Iterator<Item = usize> {
        self.by_name.values().copied().filter(|node| self.nodes[*node].exists)
    }

    /// Updates or deletes a node, and returns whether the change can affect which pods it accepts.
    pub fn set_node(&mut self, name: &str, current: Option<&Record>) -> bool {
        let node = self.node_index(name);
        let changed = self.nodes[node].update(current);
        if changed {
            self.shared = EquivalenceCache::default();
        }
        changed
    }

    /// Resolves the namespace selectors of all affinity terms again after a Namespace has changed.
    pub fn namespaces_changed(&mut self, state: &State) {
        for ((namespace, affinity), group) in &mut self.affinity_groups {
            group.terms = topology::parse_terms(state, namespace, affinity);
        }
    }

    /// Returns a pod's affinity and anti-affinity terms. They are parsed only if no bound pod has the same ones.
    pub fn affinity_terms(&self, state: &State, pod: &PodInfo) -> Arc<[AffinityTerm]> {
        if pod.affinity.is_empty() {
            return Arc::default();
        }
        match self.affinity_groups.get(&(pod.namespace.clone(), pod.affinity.clone())) {
            Some(group) => group.terms.clone(),
            None => topology::parse_terms(state, &pod.namespace, &pod.affinity),
        }
    }

    /// Adds a pod to a node and updates all counts.
    pub fn add(&mut self, state: &State, node: usize, mut pod: Arc<PodInfo>) {
        if let Some(owner) = pod.owner {
            let (count, variants) = self.replicas.entry(owner).or_default();
            *count += 1;
            if let Some(known) = variants.iter().find(|known| **known == pod.properties) {
                Arc::make_mut(&mut pod).properties = known.clone();
            } else {
                variants.truncate(MAX_REPLICA_VARIANTS - 1);
                variants.insert(0, pod.properties.clone());
            }
        }
        self.count(node, &pod, 1);
        adjust_count(&mut self.priorities, &pod.priority, 1);
        if !pod.affinity.is_empty() {
            let new = || AffinityGroup {
                terms: topology::parse_terms(state, &pod.namespace, &pod.affinity),
                nodes: BTreeMap::new(),
            };
            adjust_count(
                &mut self
                    .affinity_groups
                    .entry((pod.namespace.clone(), pod.affinity.clone()))
                    .or_insert_with(new)
                    .nodes,
                &node,
                1,
            );
        }
        if pod.moving {
            self.moving.insert(pod.key(), (node, pod.clone()));
        }
        self.nodes[node].pods.push(pod);
    }

    /// Removes a pod from a node and updates all counts. Does nothing if the pod is not there.
    pub fn remove(&mut self, node: usize, key: &Key) {
        let pods = &mut self.nodes[node].pods;
        let Some(pod) = pods
            .iter()
            .rposition(|pod| *pod.name == *key.name && pod.namespace == key.namespace)
            .map(|at| pods.swap_remove(at))
        else {
            return;
        };
        self.count(node, &pod, -1);
        adjust_count(&mut self.priorities, &pod.priority, -1);
        if pod.moving {
            self.moving.remove(key);
        }
        if let Some(owner) = pod.owner
            && let Some((count, _)) = self.replicas.get_mut(&owner)
        {
            *count -= 1;
            if *count == 0 {
                self.replicas.remove(&owner);
            }
        }
        let group_key = (pod.namespace.clone(), pod.affinity.clone());
        if let Some(group) = self.affinity_groups.get_mut(&group_key) {
            adjust_count(&mut group.nodes, &node, -1);
            if group.nodes.is_empty() {
                self.affinity_groups.remove(&group_key);
            }
        }
    }

    /// Adds (`sign` 1) or subtracts (-1) a pod in all counts that filters and scores read. When called directly for a
    /// what-if check, it must be undone before another pod is read.
    pub fn count(&mut self, node: usize, pod: &PodInfo, sign: i64) {
        self.nodes[node].requested.count(pod, sign);
        if let Some(owner) = pod.owner
            && pod.awaited
        {
            adjust_count(&mut self.lost_replicas, &(owner, node), sign);
        }
        pod.request.claims.iter().for_each(|claim| adjust_count(&mut self.claims, &(claim.clone(), node), sign));
        self.shared.topology_counts.iter_mut().for_each(|counts| counts.count(node, pod, sign));
    }

    /// Adds a pod to a node provisionally, until [`Self::forget_assumed`] is called.
    pub fn assume(&mut self, state: &State, node: usize, pod: Arc<PodInfo>) {
        self.add(state, node, pod.clone());
        self.assumed.push((node, pod));
    }

    /// Removes all provisionally placed pods from their nodes.
    pub fn forget_assumed(&mut self) {
        self.forget_last(self.assumed.len());
    }

    /// Leaves the assumed pods on their nodes for good if there are more than `limit`. Topology counts that are built
    /// afterwards miss them.
    pub fn limit_assumed(&mut self, limit: usize) {
        if self.assumed.len() > limit {
            self.assumed.clear();
        }
    }

    /// Removes the `count` most recently assumed pods from their nodes.
    pub fn forget_last(&mut self, count: usize) {
        for (node, pod) in self.assumed.split_off(self.assumed.len() - count) {
            self.remove(node, &pod.key());
        }
    }

    /// Returns the names of the nodes on which pods use a claim.
    pub fn nodes_using_claim(&self, claim: &Key) -> impl Iterator<Item = &str> {
        self.claims
            .range((claim.clone(), 0)..=(claim.clone(), usize::MAX))
            .map(|((_, node), _)| self.nodes[*node].name.as_str())
    }

    /// Drops the shared results if there are too many. Call it only between pods, because it invalidates the indexes of
    /// topology counts.
    pub fn trim(&mut self) {
        if self.shared.topology_counts.len().max(self.shared.candidates.len()) > MAX_CACHED_ENTRIES {
            self.shared = EquivalenceCache::default();
        }
    }

    /// Whether any node has a label with this key.
    pub fn has_topology(&mut self, topology: &str) -> bool {
        let keys = self.nodes.iter().flat_map(|node| node.properties.labels.iter()).map(|(key, _)| key.to_owned());
        self.shared.label_keys.get_or_insert_with(|| keys.collect()).contains(topology)
    }

    /// Returns the topology domains of the eligible nodes that have the label `topology`. `node_set_key` identifies the
    /// set of eligible nodes for caching.
    pub fn domains(
        &mut self,
        topology: &str,
        node_set_key: &str,
        is_eligible: impl Fn(&NodeInfo) -> bool,
    ) -> Arc<TopologyDomains> {
        let values = self.nodes.iter().map(|node| node.properties.labels.get(topology).filter(|_| is_eligible(node)));
        self.shared
            .domains
            .entry(format!("{topology} {node_set_key}"))
            .or_insert_with(|| TopologyDomains::new(values).into())
            .clone()
    }

    /// Returns the index of the matching entry in `shared.topology_counts`, creating it if necessary at a cost
    /// proportional to the pods counted.
    pub fn topology_counts_index(
        &mut self,
        state: &State,
        counted: CountSelector,
        topology: &str,
        node_set_key: &str,
        is_eligible: impl Fn(&NodeInfo) -> bool,
    ) -> usize {
        let name = match &counted {
            CountSelector::WithAffinity(namespace, affinity) => {
                format!("{topology} WithAffinity {namespace} {}", cache_key(namespace, affinity))
            }
            counted => format!("{topology} {counted:?} {node_set_key}"),
        };
        if let Some(known) = self.shared.topology_count_indexes.get(&name) {
            return *known;
        }
        let mut counts =
            DomainCounts::new(counted.clone(), topology, self.domains(topology, node_set_key, is_eligible));
        let found: Vec<_> = match &counted {
            CountSelector::Selected(pods) | CountSelector::SelectedActive(pods) => pods
                .namespaces
                .iter()
                .flat_map(|namespace| query::candidates(state, PODS, namespace, &pods.labels))
                .collect(),
            CountSelector::Owned(uid, _) => query::controlled_by(state, uid, PODS).collect(),
            CountSelector::WithAffinity(..) => Vec::new(),
        };
        self.cost += found.iter().map(|(_, pod)| CANDIDATE_COST + pod.header.labels.len() as u64).sum::<u64>();
        for (key, pod) in found.into_iter().filter(|(_, pod)| occupies(pod)) {
            if self.assumed_evicted.contains(key) {
                continue;
            }
            let mut info = PodInfo::from_record(key, pod);
            Arc::make_mut(&mut info.properties).lost |= self.assumed_lost.contains(key);
            counts.count(self.node_index(&pod.header.node), &info, 1);
        }
        match counted {
            CountSelector::WithAffinity(namespace, affinity) => {
                let nodes = self.affinity_groups.get(&(namespace, affinity)).into_iter().flat_map(|group| &group.nodes);
                nodes.for_each(|(node, pods)| counts.add(*node, *pods));
            }
            _ => self.assumed.iter().for_each(|(node, pod)| counts.count(*node, pod, 1)),
        }
        self.shared.topology_count_indexes.insert(name, self.shared.topology_counts.len());
        self.shared.topology_counts.push(counts);
        self.shared.topology_counts.len() - 1
    }

    /// Groups the nodes that satisfy a pod spec's node constraints into tiers by preference. Each tier is shuffled
    /// deterministically, so that any part of it covers all zones.
    pub fn tiers(&self, spec: &PodSpec, nodes: impl Iterator<Item = usize>) -> Vec<EquallyPreferredNodes> {
        let mut tiers = BTreeMap::<_, Vec<usize>>::new();
        for node in nodes.filter(|node| filters::check_node(spec, &self.nodes[*node]).is_none()) {
            tiers.entry(Reverse(scores::NodePreferenceScore::compute(spec, &self.nodes[node]))).or_default().push(node);
        }
        let tiers = tiers.into_iter().map(|(Reverse(preference), mut nodes)| {
            nodes.sort_by_cached_key(|node| json::fnv32(self.nodes[*node].name.as_bytes()).wrapping_mul(0x9e37_79b9));
            EquallyPreferredNodes { preference, nodes, next: 0 }
        });
        tiers.collect()
    }
}
