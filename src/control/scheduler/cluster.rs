//! All nodes with their pods, and what equivalent pods share of the work on them. Nodes are known by their place in a list.
//!
//! **Invariant:** following events gives what a fresh look at the same root gives. What is shared is made on demand, and dropped
//! when a node changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use state::{Key, Record, State};

use super::node::{Node, Resident, tally};
use super::pod::cache_key;
use super::topology::{self, Counted, Domains, Tally, Term};
use super::{filters, scores};
use crate::{emit, json};

/// Of tallies, and of lists of candidates: each pod that comes or goes is shown to every tally.
const SHARED_MAX: usize = 256;
/// The cost of examining a pod for a new tally in addition to its labels, on the scale of bytes parsed.
const CANDIDATE_COST: u64 = 64;

/// The pods of one namespace that have the same pod affinity.
#[derive(Debug, Default)]
pub struct Holders {
    pub terms: Arc<[Term]>,
    /// How many on each node.
    nodes: BTreeMap<usize, i64>,
}

/// Nodes that pods of one sort are for, and like equally.
#[derive(Debug, Default)]
pub struct Tier {
    pub liking: scores::Liking,
    pub nodes: Vec<usize>,
    /// Where the search for the next pod begins.
    pub next: usize,
}

#[derive(Debug, Default)]
pub struct Shared {
    pub tallies: Vec<Tally>,
    tally_names: BTreeMap<String, usize>,
    domains: BTreeMap<String, Arc<Domains>>,
    /// The keys of all labels of nodes.
    label_keys: Option<BTreeSet<String>>,
    /// By `Pod::sort`; the best liked first.
    pub candidates: BTreeMap<String, Vec<Tier>>,
}

#[derive(Debug, Default)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub by_name: BTreeMap<String, usize>,
    /// By namespace and [`Resident::affinity`].
    pub holders: BTreeMap<(String, String), Holders>,
    /// How many pods use a claim on a node.
    claims: BTreeMap<(Key, usize), i64>,
    /// How many pods have each priority.
    pub priorities: BTreeMap<i64, i64>,
    /// Counted on nodes in this pass, though the root does not have them there.
    assumed: Vec<(usize, Arc<Resident>)>,
    pub shared: Shared,
    /// The work of building tallies since the scheduler last charged it to a namespace.
    pub cost: u64,
}

/// Whether the pod takes room on its node: until it is finished or gone, also while it is being deleted.
pub fn occupies(pod: &Record) -> bool {
    !pod.header.node.is_empty() && !emit::is_finished(pod)
}

impl Cluster {
    pub fn of(root: &State) -> Self {
        Self::of_included(root, |_| true)
    }

    /// Calls `includes` just before it reads each node and pod.
    pub fn of_included(root: &State, mut includes: impl FnMut(&Key) -> bool) -> Self {
        let mut cluster = Self::default();
        for (key, node) in root.list("", "nodes", None).filter(|(key, _)| includes(key)) {
            cluster.set_node(&key.name, Some(node));
        }
        for (key, pod) in root.list("", "pods", None).filter(|(key, pod)| occupies(pod) && includes(key)) {
            let node = cluster.place_of(&pod.header.node);
            cluster.add(root, node, Resident::of(key, pod).into());
        }
        cluster
    }

    pub fn place_of(&mut self, name: &str) -> usize {
        self.by_name.get(name).copied().unwrap_or_else(|| {
            self.by_name.insert(name.to_owned(), self.nodes.len());
            self.nodes.push(Node { name: name.to_owned(), ..Node::default() });
            self.nodes.len() - 1
        })
    }

    /// In the order of their names.
    pub fn existing(&self) -> impl Iterator<Item = usize> {
        self.by_name.values().copied().filter(|node| self.nodes[*node].exists)
    }

    /// Returns whether that changes which pods it takes.
    pub fn set_node(&mut self, name: &str, present: Option<&Record>) -> bool {
        let node = self.place_of(name);
        let changed = self.nodes[node].read(present);
        if changed {
            self.shared = Shared::default();
        }
        changed
    }

    /// Terms may select other namespaces now.
    pub fn namespaces_changed(&mut self, root: &State) {
        for ((namespace, affinity), holders) in &mut self.holders {
            holders.terms = topology::terms(root, namespace, affinity);
        }
    }

    pub fn add(&mut self, root: &State, node: usize, pod: Arc<Resident>) {
        self.count(node, &pod, 1);
        tally(&mut self.priorities, &pod.priority, 1);
        if !pod.affinity.is_empty() {
            let new =
                || Holders { terms: topology::terms(root, &pod.key.namespace, &pod.affinity), nodes: BTreeMap::new() };
            tally(
                &mut self.holders.entry((pod.key.namespace.clone(), pod.affinity.clone())).or_insert_with(new).nodes,
                &node,
                1,
            );
        }
        self.nodes[node].pods.push(pod);
    }

    pub fn remove(&mut self, node: usize, key: &Key) {
        let pods = &mut self.nodes[node].pods;
        let Some(pod) =
            pods.iter().rposition(|pod| pod.key.name == key.name && pod.key == *key).map(|at| pods.swap_remove(at))
        else {
            return;
        };
        self.count(node, &pod, -1);
        tally(&mut self.priorities, &pod.priority, -1);
        let sort = (pod.key.namespace.clone(), pod.affinity.clone());
        if let Some(holders) = self.holders.get_mut(&sort) {
            tally(&mut holders.nodes, &node, -1);
            if holders.nodes.is_empty() {
                self.holders.remove(&sort);
            }
        }
    }

    /// In all that filters and scores read. Alone it is for asking what would be, and must be undone before another pod is read.
    pub fn count(&mut self, node: usize, pod: &Resident, sign: i64) {
        self.nodes[node].load.count(pod, sign);
        pod.request.claims.iter().for_each(|claim| tally(&mut self.claims, &(claim.clone(), node), sign));
        self.shared.tallies.iter_mut().for_each(|tally| tally.count(node, pod, sign));
    }

    /// Until [`Self::forget_assumed`].
    pub fn assume(&mut self, root: &State, node: usize, pod: Arc<Resident>) {
        self.add(root, node, pod.clone());
        self.assumed.push((node, pod));
    }

    pub fn forget_assumed(&mut self) {
        self.forget_last(self.assumed.len());
    }

    /// So many of the assumed.
    pub fn forget_last(&mut self, count: usize) {
        for (node, pod) in self.assumed.split_off(self.assumed.len() - count) {
            self.remove(node, &pod.key);
        }
    }

    /// The nodes on which pods use a claim.
    pub fn users(&self, claim: &Key) -> impl Iterator<Item = &str> {
        self.claims
            .range((claim.clone(), 0)..=(claim.clone(), usize::MAX))
            .map(|((_, node), _)| self.nodes[*node].name.as_str())
    }

    /// Between two pods only: it ends what [`Self::tally`] has returned.
    pub fn trim(&mut self) {
        if self.shared.tallies.len().max(self.shared.candidates.len()) > SHARED_MAX {
            self.shared = Shared::default();
        }
    }

    /// Whether any node has a label with this key.
    pub fn has_topology(&mut self, topology: &str) -> bool {
        let keys = self.nodes.iter().flat_map(|node| node.offer.labels.iter()).map(|(key, _)| key.to_owned());
        self.shared.label_keys.get_or_insert_with(|| keys.collect()).contains(topology)
    }

    /// Of the nodes that have this label and take part; `among` is a name for those that do.
    pub fn domains(&mut self, topology: &str, among: &str, takes_part: impl Fn(&Node) -> bool) -> Arc<Domains> {
        let values = self.nodes.iter().map(|node| node.offer.labels.get(topology).filter(|_| takes_part(node)));
        self.shared.domains.entry(format!("{topology} {among}")).or_insert_with(|| Domains::new(values).into()).clone()
    }

    /// Its place in `shared.tallies`. A new one costs what the pods cost that it counts.
    pub fn tally(
        &mut self,
        root: &State,
        counted: Counted,
        topology: &str,
        among: &str,
        takes_part: impl Fn(&Node) -> bool,
    ) -> usize {
        let name = match &counted {
            Counted::Holding(namespace, affinity) => {
                format!("{topology} Holding {namespace} {}", cache_key(namespace, affinity))
            }
            counted => format!("{topology} {counted:?} {among}"),
        };
        if let Some(known) = self.shared.tally_names.get(&name) {
            return *known;
        }
        let mut tally = Tally::new(counted.clone(), topology, self.domains(topology, among, takes_part));
        let found: Vec<_> = match &counted {
            Counted::Selected(pods) | Counted::Staying(pods) => pods
                .namespaces
                .iter()
                .flat_map(|namespace| emit::candidates(root, ("", "pods"), namespace, &pods.labels))
                .collect(),
            Counted::Owned(uid, _) => emit::controlled(root, uid, "pods").collect(),
            Counted::Holding(..) => Vec::new(),
        };
        self.cost += found.iter().map(|(_, pod)| CANDIDATE_COST + pod.header.labels.len() as u64).sum::<u64>();
        for (key, pod) in found.into_iter().filter(|(_, pod)| occupies(pod)) {
            tally.count(self.place_of(&pod.header.node), &Resident::of(key, pod), 1);
        }
        match counted {
            Counted::Holding(namespace, affinity) => {
                let nodes = self.holders.get(&(namespace, affinity)).into_iter().flat_map(|holders| &holders.nodes);
                nodes.for_each(|(node, pods)| tally.add(*node, *pods));
            }
            _ => self.assumed.iter().for_each(|(node, pod)| tally.count(*node, pod, 1)),
        }
        self.shared.tally_names.insert(name, self.shared.tallies.len());
        self.shared.tallies.push(tally);
        self.shared.tallies.len() - 1
    }

    /// Of these nodes those that a pod of this spec is for. They are mixed, so that any stretch of them has all zones.
    pub fn tiers(&self, spec: &Value, nodes: impl Iterator<Item = usize>) -> Vec<Tier> {
        let mut tiers = BTreeMap::<_, Vec<usize>>::new();
        for node in nodes.filter(|node| filters::against_node(spec, &self.nodes[*node]).is_none()) {
            tiers.entry(Reverse(scores::Liking::of(spec, &self.nodes[node]))).or_default().push(node);
        }
        let tiers = tiers.into_iter().map(|(Reverse(liking), mut nodes)| {
            nodes.sort_by_cached_key(|node| json::fnv32(self.nodes[*node].name.as_bytes()).wrapping_mul(0x9e37_79b9));
            Tier { liking, nodes, next: 0 }
        });
        tiers.collect()
    }
}
