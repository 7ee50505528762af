//! How many pods of some sort each domain of a topology holds: what affinity, anti-affinity and spread are decided by. A tally is
//! made when a pod first needs it, shared by all that need the same, and kept current pod by pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use objects::selector::LabelSelector;
use serde_json::Value;
use state::State;

use super::node::{Resident, tally};
use crate::placement::{PREFERRED, REQUIRED};
use crate::{emit, json};

/// Pods by namespace and labels.
#[derive(Clone, Debug)]
pub struct Selection {
    pub namespaces: BTreeSet<String>,
    pub labels: LabelSelector,
}

impl Selection {
    pub fn has(&self, pod: &Resident) -> bool {
        self.namespaces.contains(&pod.key.namespace) && emit::matches(&self.labels, &pod.labels)
    }
}

/// A PodAffinityTerm.
#[derive(Debug)]
pub struct Term {
    pub pods: Selection,
    pub topology: String,
    pub repels: bool,
    /// `None`: it is required.
    pub weight: Option<i64>,
}

/// Of [`Resident::affinity`].
pub fn terms(root: &State, namespace: &str, affinity: &str) -> Arc<[Term]> {
    let term = |term: &Value, repels, weight| {
        let mut namespaces = BTreeSet::from_iter(
            json::items(term, "namespaces").iter().filter_map(|one| Some(one.as_str()?.to_owned())),
        );
        match term.get("namespaceSelector").map(LabelSelector::of) {
            Some(selector) => namespaces.extend(
                emit::selected(root, ("", "namespaces"), "", &selector).iter().map(|(key, _)| key.name.clone()),
            ),
            None if namespaces.is_empty() => drop(namespaces.insert(namespace.to_owned())),
            None => {}
        }
        let pods = Selection { namespaces, labels: LabelSelector::of(&term["labelSelector"]) };
        Term { pods, topology: json::text(term, "topologyKey").into(), repels, weight }
    };
    let (both, mut all) = (serde_json::from_str::<[Value; 2]>(affinity).unwrap_or_default(), Vec::new());
    for (kind, repels) in both.iter().zip([false, true]) {
        all.extend(json::items(kind, REQUIRED).iter().map(|one| term(one, repels, None)));
        all.extend(
            json::items(kind, PREFERRED)
                .iter()
                .map(|one| term(&one["podAffinityTerm"], repels, Some(json::count(one, "weight")))),
        );
    }
    all.into()
}

/// Which pods a tally counts.
#[derive(Clone, Debug)]
pub enum Counted {
    Selected(Selection),
    /// And are not being deleted.
    Staying(Selection),
    /// Those of a namespace with this [`Resident::affinity`].
    Holding(String, String),
    /// Those that stay of a controller: its uid, and [`Resident::owner`].
    Owned(String, u32),
}

impl Counted {
    fn has(&self, pod: &Resident) -> bool {
        match self {
            Self::Selected(pods) => pods.has(pod),
            Self::Staying(pods) => !pod.terminating && pods.has(pod),
            Self::Holding(namespace, affinity) => *affinity == pod.affinity && *namespace == pod.key.namespace,
            Self::Owned(_, owner) => !pod.terminating && pod.owner == Some(*owner),
        }
    }
}

/// The domain of each node that takes part, numbered from 0.
#[derive(Debug)]
pub struct Domains {
    of_node: Vec<Option<u32>>,
    pub count: usize,
}

impl Domains {
    pub fn new<'a>(values: impl Iterator<Item = Option<&'a str>>) -> Self {
        let mut numbers = BTreeMap::new();
        let mut number = |value| {
            let next = numbers.len() as u32;
            *numbers.entry(value).or_insert(next)
        };
        Self { of_node: values.map(|value| value.map(&mut number)).collect(), count: numbers.len() }
    }

    fn of(&self, node: usize) -> Option<usize> {
        Some((*self.of_node.get(node)?)? as usize)
    }
}

#[derive(Debug)]
pub struct Tally {
    pub counted: Counted,
    pub topology: String,
    pub domains: Arc<Domains>,
    counts: Vec<i64>,
    /// How many domains have each count.
    levels: BTreeMap<i64, i64>,
}

impl Tally {
    pub fn new(counted: Counted, topology: &str, domains: Arc<Domains>) -> Self {
        let (counts, levels) = (vec![0; domains.count], [(0, domains.count as i64)].into());
        Self { counted, topology: topology.into(), domains, counts, levels }
    }

    pub fn count(&mut self, node: usize, pod: &Resident, sign: i64) {
        if self.counted.has(pod) {
            self.add(node, sign);
        }
    }

    pub fn add(&mut self, node: usize, pods: i64) {
        if let Some(count) = self.domains.of(node).map(|domain| &mut self.counts[domain]) {
            tally(&mut self.levels, count, -1);
            *count += pods;
            tally(&mut self.levels, count, 1);
        }
    }

    /// In the node's domain; `None` where it has none.
    pub fn around(&self, node: usize) -> Option<i64> {
        Some(self.counts[self.domains.of(node)?])
    }

    pub fn least(&self) -> i64 {
        self.levels.keys().next().copied().unwrap_or(0)
    }

    pub fn most(&self) -> i64 {
        self.levels.keys().next_back().copied().unwrap_or(0)
    }
}
