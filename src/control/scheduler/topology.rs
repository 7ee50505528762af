//! Counts matching pods per topology domain, for affinity, anti-affinity and spread constraints. The counts are built
//! when a pod first needs them, shared by all pods with the same constraint, and updated incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use objects::selector::LabelSelector;
use serde_json::Value;
use state::State;

use super::node::{PodInfo, adjust_count};
use crate::node::placement::{PREFERRED, REQUIRED};
use crate::object::{emit, json};

/// Selects pods by namespace and labels.
#[derive(Clone, Debug)]
pub struct NamespacedPodSelector {
    /// The namespaces in which pods are selected.
    pub namespaces: BTreeSet<String>,
    /// The selector that a pod's labels must match.
    pub labels: LabelSelector,
}

impl NamespacedPodSelector {
    /// Returns whether the pod is in one of the namespaces and matches the labels.
    pub fn matches(&self, pod: &PodInfo) -> bool {
        self.namespaces.contains(&pod.key.namespace) && emit::matches(&self.labels, &pod.labels)
    }
}

/// A parsed PodAffinityTerm, for affinity or anti-affinity.
#[derive(Debug)]
pub struct AffinityTerm {
    /// The pods that the affinity term refers to.
    pub pods: NamespacedPodSelector,
    /// The term's `topologyKey`: the node label that defines its domains.
    pub topology: String,
    /// Whether the term is an anti-affinity term.
    pub is_anti_affinity: bool,
    /// The weight of a preferred term; `None` for a required term.
    pub weight: Option<i64>,
}

/// Parses a pod's affinity JSON into terms, resolving their namespace selectors against the state.
pub fn parse_terms(state: &State, namespace: &str, affinity: &str) -> Arc<[AffinityTerm]> {
    let term = |term: &Value, is_anti_affinity, weight| {
        let mut namespaces = BTreeSet::from_iter(
            json::items(term, "namespaces").iter().filter_map(|one| Some(one.as_str()?.to_owned())),
        );
        match term.get("namespaceSelector").map(LabelSelector::from_stored) {
            Some(selector) => namespaces.extend(
                emit::selected(state, ("", "namespaces"), "", &selector).iter().map(|(key, _)| key.name.clone()),
            ),
            None if namespaces.is_empty() => drop(namespaces.insert(namespace.to_owned())),
            None => {}
        }
        let pods = NamespacedPodSelector { namespaces, labels: LabelSelector::from_stored(&term["labelSelector"]) };
        AffinityTerm { pods, topology: json::text(term, "topologyKey").into(), is_anti_affinity, weight }
    };
    let (both, mut all) = (serde_json::from_str::<[Value; 2]>(affinity).unwrap_or_default(), Vec::new());
    for (kind, is_anti_affinity) in both.iter().zip([false, true]) {
        all.extend(json::items(kind, REQUIRED).iter().map(|one| term(one, is_anti_affinity, None)));
        all.extend(
            json::items(kind, PREFERRED)
                .iter()
                .map(|one| term(&one["podAffinityTerm"], is_anti_affinity, Some(json::count(one, "weight")))),
        );
    }
    all.into()
}

/// Specifies which pods are counted per topology domain.
#[derive(Clone, Debug)]
pub enum CountedPods {
    /// The pods that match the selector, including terminating ones.
    Selected(NamespacedPodSelector),
    /// The pods that match the selector and are not terminating.
    SelectedActive(NamespacedPodSelector),
    /// The pods in this namespace that have exactly this affinity JSON.
    WithAffinity(String, String),
    /// The non-terminating pods of one controller, given by its UID and the hash of that UID.
    Owned(String, u32),
}

impl CountedPods {
    fn matches(&self, pod: &PodInfo) -> bool {
        match self {
            Self::Selected(pods) => pods.matches(pod),
            Self::SelectedActive(pods) => !pod.terminating && pods.matches(pod),
            Self::WithAffinity(namespace, affinity) => *affinity == pod.affinity && *namespace == pod.key.namespace,
            Self::Owned(_, owner) => !pod.terminating && pod.owner == Some(*owner),
        }
    }
}

/// Maps each eligible node to its topology domain. Domains are numbered from 0.
#[derive(Debug)]
pub struct TopologyDomains {
    of_node: Vec<Option<u32>>,
    /// The number of distinct topology domains.
    pub count: usize,
}

impl TopologyDomains {
    /// Numbers the domains from each node's topology label value, which is `None` for an ineligible node.
    pub fn new<'a>(values: impl Iterator<Item = Option<&'a str>>) -> Self {
        let mut numbers = BTreeMap::new();
        let mut number = |value| {
            let next = numbers.len() as u32;
            *numbers.entry(value).or_insert(next)
        };
        Self { of_node: values.map(|value| value.map(&mut number)).collect(), count: numbers.len() }
    }

    fn domain_of(&self, node: usize) -> Option<usize> {
        Some((*self.of_node.get(node)?)? as usize)
    }
}

/// The number of matching pods in each domain of one topology, such as in each zone.
#[derive(Debug)]
pub struct TopologyCounts {
    /// The pods that are counted per domain.
    pub counted: CountedPods,
    /// The node label key that defines the topology domains.
    pub topology: String,
    /// The mapping from nodes to topology domains.
    pub domains: Arc<TopologyDomains>,
    counts: Vec<i64>,
    /// The number of domains that have each pod count, for finding the minimum and maximum quickly.
    levels: BTreeMap<i64, i64>,
}

impl TopologyCounts {
    /// Creates pod counts that are zero in every domain.
    pub fn new(counted: CountedPods, topology: &str, domains: Arc<TopologyDomains>) -> Self {
        let (counts, levels) = (vec![0; domains.count], [(0, domains.count as i64)].into());
        Self { counted, topology: topology.into(), domains, counts, levels }
    }

    /// Adds (`sign` 1) or subtracts (-1) a pod in its node's domain, if it is one of the counted pods.
    pub fn count(&mut self, node: usize, pod: &PodInfo, sign: i64) {
        if self.counted.matches(pod) {
            self.add(node, sign);
        }
    }

    /// Adds a number of pods to the node's domain. Does nothing if the node has no domain.
    pub fn add(&mut self, node: usize, pods: i64) {
        if let Some(count) = self.domains.domain_of(node).map(|domain| &mut self.counts[domain]) {
            adjust_count(&mut self.levels, count, -1);
            *count += pods;
            adjust_count(&mut self.levels, count, 1);
        }
    }

    /// Returns the number of matching pods in the node's domain, or `None` if the node has no domain.
    pub fn in_domain_of(&self, node: usize) -> Option<i64> {
        Some(self.counts[self.domains.domain_of(node)?])
    }

    /// Returns the lowest pod count of any domain.
    pub fn min_count(&self) -> i64 {
        self.levels.keys().next().copied().unwrap_or(0)
    }

    /// Returns the highest pod count of any domain.
    pub fn max_count(&self) -> i64 {
        self.levels.keys().next_back().copied().unwrap_or(0)
    }
}
