//! Scheduler filters, which decide whether a node can run a pod. To add one, write a function, add it to `FILTERS`, and
//! add the messages for its failure to `explain`.

use serde_json::{Value, json};

use super::cache::SchedulerCache;
use super::node::{NodeInfo, NodeProperties, NodeRequestTotals, PodRequests, split_host_port};
use super::pod::SchedulingPod;
use super::topology::TopologyCounts;
use super::volumes;
use crate::controllers::node::node_lifecycle::NOT_READY;
use crate::node::placement;

/// The reason why a filter rejects a node for a pod. It is formatted as text only when needed.
pub enum FilterFailure<'a> {
    /// The node is cordoned (`spec.unschedulable`).
    Cordoned,
    /// The node has this taint, which the pod does not tolerate.
    Taint(&'a Value),
    /// The node is not Ready or no longer exists.
    NotReady,
    /// The node does not match the pod's node selector or required node affinity.
    Selector,
    /// Another pod on the node uses this host port.
    Port(&'a str),
    /// The node has too little free capacity for the pod's resource requests.
    Resources,
    /// The named claim of the pod cannot be used on the node.
    Volume(&'a str, volumes::VolumeConflict),
    /// The node lacks the topology label of a spread constraint.
    NoTopology(&'a TopologyCounts),
    /// Placing the pod on the node would cause this skew, which exceeds a spread constraint's `maxSkew`.
    Skew(&'a TopologyCounts, i64),
    /// The node's topology domain has no pod that a required affinity term selects.
    Affinity(&'a TopologyCounts),
    /// A required anti-affinity term is violated. The flag is true if the term belongs to existing pods and not to the
    /// incoming pod.
    AntiAffinity(&'a TopologyCounts, bool),
}

/// Runs the filters that depend only on the Node and not on its pods. The result is cached for all pods with the same
/// node constraints.
pub fn check_node<'a>(spec: &Value, node: &'a NodeInfo) -> Option<FilterFailure<'a>> {
    let NodeProperties { labels, taints, unschedulable, ready, .. } = &node.properties;
    // The controller adds the matching taint only one reconciliation after the node changes.
    let is_repelled_by = |key| {
        placement::untolerated(spec, &[json!({"key": key, "effect": "NoSchedule"})], &["NoSchedule"]).next().is_some()
    };
    (*unschedulable && is_repelled_by("node.kubernetes.io/unschedulable"))
        .then_some(FilterFailure::Cordoned)
        .or_else(|| placement::untolerated(spec, taints, &["NoSchedule", "NoExecute"]).next().map(FilterFailure::Taint))
        .or_else(|| (!node.exists || !ready && is_repelled_by(NOT_READY)).then_some(FilterFailure::NotReady))
        .or_else(|| (!placement::matches_node(spec, &node.name, labels)).then_some(FilterFailure::Selector))
}

type FilterFn = for<'a> fn(&'a SchedulingPod<'_>, &'a SchedulerCache, usize) -> Option<FilterFailure<'a>>;

/// The filters that depend on other pods, in order. The first failure is the one reported for a node.
const FILTERS: &[FilterFn] = &[host_ports, resources, claims, spread, affinity, anti_affinity];

/// Runs the filters that depend on the pods on the node and in its topology domains, and returns the first failure.
pub fn check_against_pods<'a>(
    pod: &'a SchedulingPod<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<FilterFailure<'a>> {
    FILTERS.iter().find_map(|filter| filter(pod, cluster, node))
}

/// Runs all filters for a pod on a node and returns every failure.
pub fn all_failures<'a>(
    pod: &'a SchedulingPod<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> impl Iterator<Item = FilterFailure<'a>> {
    check_node(pod.spec, &cluster.nodes[node])
        .into_iter()
        .chain(FILTERS.iter().filter_map(move |filter| filter(pod, cluster, node)))
}

fn host_ports<'a>(pod: &'a SchedulingPod<'_>, cluster: &'a SchedulerCache, node: usize) -> Option<FilterFailure<'a>> {
    // Two host ports conflict if they have the same address, or if either binds all addresses.
    let taken = &cluster.nodes[node].requested.ports;
    let clashes = |port: &&String| match split_host_port(port) {
        (prefix, "") => taken.range(prefix.clone()..).next().is_some_and(|(other, _)| other.starts_with(&prefix)),
        (prefix, address) => taken.contains_key(&prefix) || taken.contains_key(&(prefix + address)),
    };
    pod.info.request.ports.iter().find(clashes).map(|port| FilterFailure::Port(port))
}

/// Returns each resource of which a node has too little for a pod, with the requested and the free amount.
pub fn insufficient_resources<'a>(
    request: &'a PodRequests,
    properties: &'a NodeProperties,
    load: &'a NodeRequestTotals,
) -> impl Iterator<Item = (&'a str, i64, i64)> {
    let free = |at: usize| properties.cpu_memory[at].saturating_sub(load.cpu_memory[at]);
    let usual = [
        ("pods", 1, properties.pods - load.pods),
        ("cpu", request.cpu_memory[0], free(0)),
        ("memory", request.cpu_memory[1], free(1)),
    ];
    let other = request.other.iter().map(|(name, requested)| {
        let [offered, taken] = [&properties.other, &load.other].map(|amounts| amounts.get(name).copied().unwrap_or(0));
        (name.as_str(), *requested, offered.saturating_sub(taken))
    });
    usual.into_iter().chain(other).filter(|(_, requested, free)| *requested > 0 && requested > free)
}

fn resources<'a>(pod: &'a SchedulingPod<'_>, cluster: &'a SchedulerCache, node: usize) -> Option<FilterFailure<'a>> {
    let NodeInfo { properties, requested: load, .. } = &cluster.nodes[node];
    insufficient_resources(&pod.info.request, properties, load).next().map(|_| FilterFailure::Resources)
}

fn claims<'a>(pod: &'a SchedulingPod<'_>, cluster: &'a SchedulerCache, node: usize) -> Option<FilterFailure<'a>> {
    volumes::choose(&pod.claims, cluster, node).err().map(|(claim, why)| FilterFailure::Volume(claim, why))
}

fn spread<'a>(pod: &'a SchedulingPod<'_>, cluster: &'a SchedulerCache, node: usize) -> Option<FilterFailure<'a>> {
    pod.inter_pod.required_spread.iter().find_map(|spread| {
        let tally = &cluster.shared.topology_counts[spread.counts_index];
        let Some(in_domain) = tally.in_domain_of(node) else {
            // If the node has the label, another filter or constraint reports why it is not eligible.
            return (!cluster.nodes[node].properties.labels.contains_key(&tally.topology))
                .then_some(FilterFailure::NoTopology(tally));
        };
        let skew = in_domain + spread.self_match
            - if tally.domains.count < spread.min_domains { 0 } else { tally.min_count() };
        (skew > spread.max_skew).then_some(FilterFailure::Skew(tally, skew))
    })
}

fn affinity<'a>(pod: &'a SchedulingPod<'_>, cluster: &'a SchedulerCache, node: usize) -> Option<FilterFailure<'a>> {
    pod.inter_pod.required_affinity.iter().find_map(|(tally, matches_self)| {
        let tally = &cluster.shared.topology_counts[*tally];
        let holds = tally
            .in_domain_of(node)
            .is_some_and(|in_domain| in_domain > 0 || (*matches_self && tally.max_count() == 0));
        (!holds).then_some(FilterFailure::Affinity(tally))
    })
}

fn anti_affinity<'a>(
    pod: &'a SchedulingPod<'_>,
    cluster: &'a SchedulerCache,
    node: usize,
) -> Option<FilterFailure<'a>> {
    pod.inter_pod.required_anti_affinity.iter().find_map(|(tally, theirs)| {
        let tally = &cluster.shared.topology_counts[*tally];
        (tally.in_domain_of(node) > Some(0)).then_some(FilterFailure::AntiAffinity(tally, *theirs))
    })
}
