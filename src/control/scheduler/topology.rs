//! Counts matching pods per topology domain, for affinity, anti-affinity and spread constraints. The counts are built
//! when a pod first needs them, shared by all pods with the same constraint, and updated incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Affinity, PodAffinityTerm};
use objects::selector::LabelSelector;
use objects::typed::{TypedJson, items};
use serde_json::{Value, json};
use state::State;
use state::resource::NAMESPACES;

use super::node::{PodInfo, adjust_count};
use crate::object::query;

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
        self.namespaces.contains(&pod.namespace) && query::matches(&self.labels, &pod.labels)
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

impl AffinityTerm {
    /// Resolves a term of a pod in `namespace` against the Namespaces in the state.
    fn new(
        state: &State,
        namespace: &str,
        term: &PodAffinityTerm,
        is_anti_affinity: bool,
        weight: Option<i64>,
    ) -> Self {
        let mut namespaces = BTreeSet::from_iter(items(&term.namespaces).iter().cloned());
        if term.namespace_selector.is_some() {
            let selector = LabelSelector::from_typed(term.namespace_selector.as_ref());
            let selected = query::selected(state, NAMESPACES, "", &selector);
            namespaces.extend(selected.iter().map(|(key, _)| key.name.clone()));
        } else if namespaces.is_empty() {
            namespaces.insert(namespace.to_owned());
        }
        let labels = LabelSelector::from_typed(term.label_selector.as_ref());
        let pods = NamespacedPodSelector { namespaces, labels };
        Self { pods, topology: term.topology_key.clone(), is_anti_affinity, weight }
    }
}

/// Parses the affinity JSON of a pod's header into terms, resolving their namespace selectors against the state.
/// Malformed JSON has no terms; a pending pod with it is reported as unschedulable when its spec is decoded.
pub fn parse_terms(state: &State, namespace: &str, affinity: &str) -> Arc<[AffinityTerm]> {
    let [affinity, anti_affinity] = serde_json::from_str::<[Value; 2]>(affinity).unwrap_or_default();
    let both = json!({"podAffinity": affinity, "podAntiAffinity": anti_affinity});
    let both = Affinity::from_json(&both).unwrap_or_default();
    let affinity = both.pod_affinity.unwrap_or_default();
    let anti = both.pod_anti_affinity.unwrap_or_default();
    let required = [
        affinity.required_during_scheduling_ignored_during_execution,
        anti.required_during_scheduling_ignored_during_execution,
    ];
    let preferred = [
        affinity.preferred_during_scheduling_ignored_during_execution,
        anti.preferred_during_scheduling_ignored_during_execution,
    ];
    let mut terms = Vec::new();
    for ((required, preferred), is_anti_affinity) in required.iter().zip(&preferred).zip([false, true]) {
        let required = items(required).iter().map(|term| (term, None));
        let preferred = items(preferred).iter().map(|term| (&term.pod_affinity_term, Some(i64::from(term.weight))));
        let resolve = |(term, weight)| AffinityTerm::new(state, namespace, term, is_anti_affinity, weight);
        terms.extend(required.chain(preferred).map(resolve));
    }
    terms.into()
}

/// Specifies which pods are counted per topology domain.
#[derive(Clone, Debug)]
pub enum CountSelector {
    /// The pods that match the selector, including terminating ones.
    Selected(NamespacedPodSelector),
    /// The pods that match the selector and are not terminating.
    SelectedActive(NamespacedPodSelector),
    /// The pods in this namespace that have exactly this affinity JSON.
    WithAffinity(String, String),
    /// The non-terminating pods of one controller, given by its UID and the hash of that UID.
    Owned(String, u32),
}

impl CountSelector {
    fn matches(&self, pod: &PodInfo) -> bool {
        match self {
            Self::Selected(pods) => pods.matches(pod),
            Self::SelectedActive(pods) => !pod.terminating && pods.matches(pod),
            Self::WithAffinity(namespace, affinity) => *affinity == pod.affinity && *namespace == pod.namespace,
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
pub struct DomainCounts {
    /// The pods that are counted per domain.
    pub counted: CountSelector,
    /// The node label key that defines the topology domains.
    pub topology: String,
    /// The mapping from nodes to topology domains.
    pub domains: Arc<TopologyDomains>,
    counts: Vec<i64>,
    /// The sum of `counts`.
    total: i64,
    /// Like `counts`, but including the lost pods that may return.
    with_lost: Vec<i64>,
    /// The number of domains that have each value of `with_lost`, for finding the minimum and maximum quickly.
    levels: BTreeMap<i64, i64>,
}

impl DomainCounts {
    /// Creates pod counts that are zero in every domain.
    pub fn new(counted: CountSelector, topology: &str, domains: Arc<TopologyDomains>) -> Self {
        let counts = vec![0; domains.count];
        let levels = [(0, domains.count as i64)].into();
        Self { counted, topology: topology.into(), domains, with_lost: counts.clone(), counts, total: 0, levels }
    }

    /// Adds (`sign` 1) or subtracts (-1) a pod in its node's domain, if it is one of the counted pods. A lost pod
    /// counts only for the minimum and maximum.
    pub fn count(&mut self, node: usize, pod: &PodInfo, sign: i64) {
        if !self.counted.matches(pod) {
            return;
        }

        if !pod.lost {
            self.add(node, sign);
        } else if pod.may_return()
            && let Some(domain) = self.domains.domain_of(node)
        {
            self.adjust_level(domain, sign);
        }
    }

    /// Adds a number of pods to the node's domain. Does nothing if the node has no domain.
    pub fn add(&mut self, node: usize, pods: i64) {
        if let Some(domain) = self.domains.domain_of(node) {
            self.counts[domain] += pods;
            self.total += pods;
            self.adjust_level(domain, pods);
        }
    }

    fn adjust_level(&mut self, domain: usize, pods: i64) {
        let level = &mut self.with_lost[domain];
        adjust_count(&mut self.levels, level, -1);
        *level += pods;
        adjust_count(&mut self.levels, level, 1);
    }

    /// Returns the number of matching pods in the node's domain, or `None` if the node has no domain.
    pub fn in_domain_of(&self, node: usize) -> Option<i64> {
        Some(self.counts[self.domains.domain_of(node)?])
    }

    /// Returns the lowest pod count of any domain. It includes lost pods, or the empty domain of a failed node would
    /// block their replacements.
    pub fn min_count(&self) -> i64 {
        self.levels.keys().next().copied().unwrap_or(0)
    }

    /// Returns the highest pod count of any domain, including lost pods.
    pub fn max_count(&self) -> i64 {
        self.levels.keys().next_back().copied().unwrap_or(0)
    }

    /// Returns whether no domain has a matching pod.
    pub fn is_empty(&self) -> bool {
        self.total == 0
    }
}
