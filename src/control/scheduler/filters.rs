//! Scheduler filters, which decide whether a node can run a pod. To add one, write a function, add it to `FILTERS`, and
//! add the messages for its failure to `explain`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodSpec, Taint};

use super::cache::SchedulerCache;
use super::node::{NodeInfo, NodeSchedulingProperties, PodResourceRequests, RequestTotals, split_host_port};
use super::pod::PodBeingScheduled;
use super::topology::DomainCounts;
use super::volumes;
use crate::failover::health::taints::{NOT_READY, UNSCHEDULABLE};
use crate::node::placement;

/// The reason why a filter rejects a node for a pod. It is formatted as text only when needed.
pub enum SchedulerFilterFailure<'a> {
    /// The node is cordoned (`spec.unschedulable`).
    Cordoned,
    /// The node has this taint, which the pod does not tolerate.
    Taint(&'a Taint),
    /// The node is not Ready or no longer exists.
    NotReady,
    /// The node does not match the pod's node selector or required node affinity.
    Selector,
    /// Another pod on the node uses this host port.
    Port(&'a str),
    /// The node has too little free capacity for the pod's resource requests.
    Resources,
    /// The named claim of the pod cannot be used on the node.
    Volume(&'a str, volumes::VolumeNodeConflict),
    /// The node lacks the topology label of a spread constraint.
    NoTopology(&'a DomainCounts),
    /// Placing the pod on the node would cause this skew, which exceeds a spread constraint's `maxSkew`.
    Skew(&'a DomainCounts, i64),
    /// The node's topology domain has no pod that a required affinity term selects.
    Affinity(&'a DomainCounts),
    /// A required anti-affinity term is violated. The flag is true if the term belongs to existing pods and not to the
    /// incoming pod.
    AntiAffinity(&'a DomainCounts, bool),
}

/// Runs the filters that depend only on the Node and not on its pods. The result is cached for all pods with the same
/// node constraints.
pub fn check_node<'a>(spec: &PodSpec, node: &'a NodeInfo) -> Option<SchedulerFilterFailure<'a>> {
    let NodeSchedulingProperties { labels, taints, unschedulable, ready, .. } = &node.properties;
    // The controller adds the matching taint only one reconciliation after the node changes.
    let is_repelled_by = |key: &str| {
        let taint = Taint { key: key.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
        placement::untolerated(spec, &[taint], &["NoSchedule"]).next().is_some()
    };

    if *unschedulable && is_repelled_by(UNSCHEDULABLE) {
        return Some(SchedulerFilterFailure::Cordoned);
    }
    if let Some(taint) = placement::untolerated(spec, taints, &["NoSchedule", "NoExecute"]).next() {
        return Some(SchedulerFilterFailure::Taint(taint));
    }
    if !node.exists || (!ready && is_repelled_by(NOT_READY)) {
        return Some(SchedulerFilterFailure::NotReady);
    }
    if !placement::matches_node(spec, &node.name, labels) {
        return Some(SchedulerFilterFailure::Selector);
    }
    None
}

type FilterFn = for<'a> fn(&'a PodBeingScheduled<'_>, &'a SchedulerCache, usize) -> Option<SchedulerFilterFailure<'a>>;

/// The filters that depend on other pods, in order. The first failure is the one reported for a node.
const FILTERS: &[FilterFn] =
    &[lost_replicas, returning_pods, host_ports, resources, claims, spread, affinity, anti_affinity];

/// Runs the filters that depend on the pods on the node and in its topology domains, and returns the first failure.
pub fn check_against_pods<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    FILTERS.iter().find_map(|filter| filter(pod, cluster, node))
}

/// Runs all filters for a pod on a node and returns every failure.
pub fn all_failures<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> impl Iterator<Item = SchedulerFilterFailure<'a>> {
    check_node(&pod.spec, &cluster.nodes[node])
        .into_iter()
        .chain(FILTERS.iter().filter_map(move |filter| filter(pod, cluster, node)))
}

/// Keeps a replacement off the node of the lost pod: it may tolerate the node's taints, and a stand-in is of no
/// use beside an original that has returned.
fn lost_replicas<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    let has_lost = cluster.lost_replicas.contains_key(&(pod.info.owner?, node));
    // `check_node` reports the usual case.
    let is_rejected = has_lost && check_node(&pod.spec, &cluster.nodes[node]).is_none();
    if is_rejected { Some(SchedulerFilterFailure::NotReady) } else { None }
}

/// Keeps a pod with required anti-affinity off a node that has just returned, until its lost pods are unmarked and
/// repel other pods again.
fn returning_pods<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    if cluster.lost_replicas.is_empty() || pod.inter_pod.required_anti_affinity.is_empty() {
        return None;
    }

    let NodeInfo { properties, pods, .. } = &cluster.nodes[node];
    let is_returning = properties.ready && pods.iter().any(|other| other.may_return());
    if is_returning { Some(SchedulerFilterFailure::NotReady) } else { None }
}

fn host_ports<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    // Two host ports conflict if they have the same address, or if either binds all addresses.
    let taken = &cluster.nodes[node].requested.ports;
    let clashes = |port: &&String| match split_host_port(port) {
        (prefix, address) if address.is_empty() => {
            taken.range(prefix.clone()..).next().is_some_and(|(other, _)| other.starts_with(&prefix))
        }
        (prefix, address) => taken.contains_key(&prefix) || taken.contains_key(&(prefix + address.as_str())),
    };
    pod.info.request.ports.iter().find(clashes).map(|port| SchedulerFilterFailure::Port(port))
}

/// A resource of which a node has too little for a pod.
pub struct InsufficientResource<'a> {
    /// The name of the resource, such as `cpu` or `pods`.
    pub name: &'a str,
    /// The amount that the pod requests: millicores for CPU, otherwise whole units.
    pub requested: i64,
    /// The amount that is free on the node, which is negative if the node is overcommitted.
    pub free: i64,
}

/// Returns each resource of which a node has too little for a pod.
pub fn insufficient_resources<'a>(
    request: &'a PodResourceRequests,
    properties: &'a NodeSchedulingProperties,
    totals: &'a RequestTotals,
) -> impl Iterator<Item = InsufficientResource<'a>> {
    let compare = |name: &'a str, requested: i64, allocatable: i64, used: i64| InsufficientResource {
        name,
        requested,
        free: allocatable.saturating_sub(used),
    };
    let requested = request.resources;
    let allocatable = properties.allocatable;
    let used = totals.resources;
    let standard = [
        compare("pods", 1, properties.pods, totals.pods),
        compare("cpu", requested.cpu_millis, allocatable.cpu_millis, used.cpu_millis),
        compare("memory", requested.memory_bytes, allocatable.memory_bytes, used.memory_bytes),
    ];
    let other = request.other.iter().map(move |(name, requested)| {
        let amount = |amounts: &BTreeMap<String, i64>| amounts.get(name).copied().unwrap_or(0);
        compare(name.as_str(), *requested, amount(&properties.other), amount(&totals.other))
    });
    standard.into_iter().chain(other).filter(|resource| resource.requested > resource.free.max(0))
}

fn resources<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    let NodeInfo { properties, requested, .. } = &cluster.nodes[node];
    insufficient_resources(&pod.info.request, properties, requested).next().map(|_| SchedulerFilterFailure::Resources)
}

fn claims<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    volumes::choose(&pod.claims, cluster, node).err().map(|(claim, why)| SchedulerFilterFailure::Volume(claim, why))
}

fn spread<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    for spread in &pod.inter_pod.required_spread {
        let counts = &cluster.shared.topology_counts[spread.counts_index];
        let Some(in_domain) = counts.in_domain_of(node) else {
            // If the node has the label, another filter or constraint reports why it is not eligible.
            if cluster.nodes[node].properties.labels.contains_key(&counts.topology) {
                continue;
            }
            return Some(SchedulerFilterFailure::NoTopology(counts));
        };

        let minimum = if counts.domains.count < spread.min_domains { 0 } else { counts.min_count() };
        let skew = in_domain + spread.self_match - minimum;
        if skew > spread.max_skew {
            return Some(SchedulerFilterFailure::Skew(counts, skew));
        }
    }
    None
}

fn affinity<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    for &(index, matches_self) in &pod.inter_pod.required_affinity {
        let counts = &cluster.shared.topology_counts[index];
        let is_met = |in_domain: i64| in_domain > 0 || (matches_self && counts.is_empty());
        if !counts.in_domain_of(node).is_some_and(is_met) {
            return Some(SchedulerFilterFailure::Affinity(counts));
        }
    }
    None
}

fn anti_affinity<'a>(
    pod: &'a PodBeingScheduled<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<SchedulerFilterFailure<'a>> {
    for &(index, is_theirs) in &pod.inter_pod.required_anti_affinity {
        let counts = &cluster.shared.topology_counts[index];
        if counts.in_domain_of(node) > Some(0) {
            return Some(SchedulerFilterFailure::AntiAffinity(counts, is_theirs));
        }
    }
    None
}
