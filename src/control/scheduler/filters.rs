//! Which nodes can take a pod. To add a rule: a function, a row, and its objection's words in `explain`.

use serde_json::{Value, json};

use super::cluster::Cluster;
use super::node::{Load, Node, Offer, Request, split_host_port};
use super::pod::Pod;
use super::topology::Tally;
use super::volumes;
use crate::controllers::node::NOT_READY;
use crate::placement;

/// Costs nothing until it is put into words.
pub enum Objection<'a> {
    Cordoned,
    Taint(&'a Value),
    NotReady,
    Selector,
    Port(&'a str),
    Resources,
    Volume(&'a str, volumes::Objection),
    NoTopology(&'a Tally),
    /// With by how many pods.
    Skew(&'a Tally, i64),
    Affinity(&'a Tally),
    /// With whether it is that of the pods around.
    AntiAffinity(&'a Tally, bool),
}

/// Whatever runs there: asked once for all pods of a sort.
pub fn against_node<'a>(spec: &Value, node: &'a Node) -> Option<Objection<'a>> {
    let Offer { labels, taints, unschedulable, ready, .. } = &node.offer;
    // Between a change of the node and its taint there is one plan.
    let minds = |key| {
        placement::untolerated(spec, &[json!({"key": key, "effect": "NoSchedule"})], &["NoSchedule"]).next().is_some()
    };
    (*unschedulable && minds("node.kubernetes.io/unschedulable"))
        .then_some(Objection::Cordoned)
        .or_else(|| placement::untolerated(spec, taints, &["NoSchedule", "NoExecute"]).next().map(Objection::Taint))
        .or_else(|| (!node.exists || !ready && minds(NOT_READY)).then_some(Objection::NotReady))
        .or_else(|| (!placement::is_for(spec, &node.name, labels)).then_some(Objection::Selector))
}

type Filter = for<'a> fn(&'a Pod<'_>, &'a Cluster, usize) -> Option<Objection<'a>>;

/// In order; the first that objects speaks for the node.
const FILTERS: &[Filter] = &[host_ports, resources, claims, spread, affinity, anti_affinity];

/// For what runs there and around it.
pub fn against_company<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    FILTERS.iter().find_map(|filter| filter(pod, cluster, node))
}

pub fn objections<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> impl Iterator<Item = Objection<'a>> {
    against_node(pod.spec, &cluster.nodes[node])
        .into_iter()
        .chain(FILTERS.iter().filter_map(move |filter| filter(pod, cluster, node)))
}

fn host_ports<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    // Two clash on one address, or where one of them is on all addresses.
    let taken = &cluster.nodes[node].load.ports;
    let clashes = |port: &&String| match split_host_port(port) {
        (prefix, "") => taken.range(prefix.clone()..).next().is_some_and(|(other, _)| other.starts_with(&prefix)),
        (prefix, address) => taken.contains_key(&prefix) || taken.contains_key(&(prefix + address)),
    };
    pod.resident.request.ports.iter().find(clashes).map(|port| Objection::Port(port))
}

/// Each resource of which too little is free, with what is asked for and what is free.
pub fn shortages<'a>(
    request: &'a Request,
    offer: &'a Offer,
    load: &'a Load,
) -> impl Iterator<Item = (&'a str, i64, i64)> {
    let free = |at: usize| offer.cpu_memory[at].saturating_sub(load.cpu_memory[at]);
    let usual = [
        ("pods", 1, offer.pods - load.pods),
        ("cpu", request.cpu_memory[0], free(0)),
        ("memory", request.cpu_memory[1], free(1)),
    ];
    let other = request.other.iter().map(|(name, asked)| {
        let [offered, taken] = [&offer.other, &load.other].map(|amounts| amounts.get(name).copied().unwrap_or(0));
        (name.as_str(), *asked, offered.saturating_sub(taken))
    });
    usual.into_iter().chain(other).filter(|(_, asked, free)| *asked > 0 && asked > free)
}

fn resources<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    let Node { offer, load, .. } = &cluster.nodes[node];
    shortages(&pod.resident.request, offer, load).next().map(|_| Objection::Resources)
}

fn claims<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    volumes::choose(&pod.claims, cluster, node).err().map(|(claim, why)| Objection::Volume(claim, why))
}

fn spread<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    pod.company.spreads.iter().find_map(|spread| {
        let tally = &cluster.shared.tallies[spread.tally];
        let Some(around) = tally.around(node) else {
            // Else another filter, or another constraint, says why it takes no part.
            return (!cluster.nodes[node].offer.labels.contains_key(&tally.topology))
                .then_some(Objection::NoTopology(tally));
        };
        let skew = around + spread.own - if tally.domains.count < spread.domains_min { 0 } else { tally.least() };
        (skew > spread.skew_max).then_some(Objection::Skew(tally, skew))
    })
}

fn affinity<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    pod.company.needed.iter().find_map(|(tally, is_one)| {
        let tally = &cluster.shared.tallies[*tally];
        let holds = tally.around(node).is_some_and(|around| around > 0 || (*is_one && tally.most() == 0));
        (!holds).then_some(Objection::Affinity(tally))
    })
}

fn anti_affinity<'a>(pod: &'a Pod<'_>, cluster: &'a Cluster, node: usize) -> Option<Objection<'a>> {
    pod.company.shunned.iter().find_map(|(tally, theirs)| {
        let tally = &cluster.shared.tallies[*tally];
        (tally.around(node) > Some(0)).then_some(Objection::AntiAffinity(tally, *theirs))
    })
}
