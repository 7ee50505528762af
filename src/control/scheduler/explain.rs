//! Objections in words: Kubernetes' for conditions and Events, and what would help for `hactl why`.

use std::collections::BTreeMap;

use objects::quantity::Quantity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use state::{Key, Record, State};

use super::cluster::Cluster;
use super::filters::{self, Objection};
use super::node::{Node, Resident};
use super::pod::Pod;
use super::scores;
use super::topology::{Counted, Tally};
use super::volumes::Objection::{Elsewhere, InUse, NoVolume, TooManyDisks};
use crate::storage::Sharing;
use crate::{json, outage, placement, record};

/// The answer of `pods/why`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Explanation {
    pub summary: String,
    /// By name; without a refusal it fits.
    pub nodes: BTreeMap<String, Vec<Refusal>>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Refusal {
    /// As kube-scheduler calls its plugin.
    pub filter: String,
    /// What is the matter, and what would make the pod fit.
    pub cure: String,
}

/// Costs a look at every pod of the cluster.
pub fn explain(root: &State, key: &Key, present: &Record) -> Explanation {
    let (object, mut nodes) = (record::parse(present), BTreeMap::new());
    let gates =
        Vec::from_iter(json::items(&object, "spec.schedulingGates").iter().map(|gate| json::text(gate, "name")));
    let summary = if !present.header.node.is_empty() {
        format!("It is on node {}; `hactl describe` tells how it fares there.", present.header.node)
    } else if !gates.is_empty() {
        format!("It waits until its spec.schedulingGates are taken out: {}.", gates.join(", "))
    } else if scores::profile(present).is_none() {
        let ours = Vec::from_iter(scores::PROFILES.iter().map(|profile| profile.name)).join(", ");
        format!("It waits for the scheduler {}, which is none of hactl's: {ours}.", object["spec"]["schedulerName"])
    } else {
        let mut cluster = Cluster::of(root);
        match Pod::read(root, &mut cluster, (Resident::of(key, present).into(), present), &object["spec"]) {
            Err(why) if why.contains("scheduler's limit") => format!("No node can take it: {why}."),
            Err(why) => format!("No node can take it: {why}; `kubectl describe pvc` tells more."),
            Ok(pod) => {
                nodes.extend(cluster.existing().map(|at| {
                    let node = &cluster.nodes[at];
                    (
                        node.name.clone(),
                        Vec::from_iter(filters::objections(&pod, &cluster, at).map(|one| one.refusal(&pod, node))),
                    )
                }));
                let fitting = format!(
                    "{} of {} nodes can take it.",
                    nodes.values().filter(|all| all.is_empty()).count(),
                    nodes.len()
                );
                match json::text(&object, "status.nominatedNodeName") {
                    "" => fitting,
                    node => format!("{fitting} Pods of a lower priority are making room on {node}."),
                }
            }
        }
    };
    let summary = match outage::explain_pod(root, key, present) {
        Some(outage) if present.header.node.is_empty() => format!("{summary}\n{outage}"),
        Some(outage) => outage,
        None => summary,
    };
    Explanation { summary, nodes }
}

/// Of a pod that no node takes.
pub fn summary(pod: &Pod<'_>, cluster: &Cluster) -> String {
    let mut reasons = BTreeMap::<String, usize>::new();
    // Of a DaemonSet's pod only its own: there may be one waiting for each node.
    let named = placement::named_node(pod.spec)
        .and_then(|name| cluster.by_name.get(name))
        .filter(|at| cluster.nodes[**at].exists);
    let nodes = named.map_or_else(|| Vec::from_iter(cluster.existing()), |at| vec![*at]);
    for &at in &nodes {
        let (node, first) = (&cluster.nodes[at], filters::objections(pod, cluster, at).next());
        for reason in first.iter().flat_map(|objection| objection.reasons(pod, node)) {
            *reasons.entry(reason).or_default() += 1;
        }
    }
    let mut parts = Vec::from_iter(reasons.into_iter().map(|(reason, nodes)| format!("{nodes} {reason}")));
    parts.sort_unstable();
    match nodes.len() {
        0 => "no nodes available to schedule pods".to_owned(),
        nodes => format!("0/{nodes} nodes are available: {}.", parts.join(", ")),
    }
}

impl Objection<'_> {
    fn reasons(&self, pod: &Pod<'_>, node: &Node) -> Vec<String> {
        let reason = match self {
            Self::Resources => {
                let short = filters::shortages(&pod.resident.request, &node.offer, &node.load);
                return short
                    .map(
                        |(name, ..)| {
                            if name == "pods" { "Too many pods".into() } else { format!("Insufficient {name}") }
                        },
                    )
                    .collect();
            }
            Self::Cordoned => "were unschedulable",
            Self::Taint(taint) => {
                &format!("had untolerated taint {{{}: {}}}", json::text(taint, "key"), json::text(taint, "value"))
            }
            Self::NotReady => "were not ready",
            Self::Selector => "didn't match Pod's node affinity/selector",
            Self::Port(_) => "didn't have free ports for the requested pod ports",
            Self::Volume(_, InUse(Sharing::OnePod)) => {
                "unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod"
            }
            Self::Volume(_, InUse(_)) => "cannot have a ReadWriteOnce claim that is in use on another node",
            Self::Volume(_, Elsewhere) => "didn't match PersistentVolume's node affinity",
            Self::Volume(_, NoVolume) => "didn't find available persistent volumes to bind",
            Self::Volume(_, TooManyDisks) => "exceed max volume count",
            Self::NoTopology(_) => "didn't match pod topology spread constraints (missing required label)",
            Self::Skew(..) => "didn't match pod topology spread constraints",
            Self::Affinity(_) => "didn't match pod affinity rules",
            Self::AntiAffinity(_, false) => "didn't match pod anti-affinity rules",
            Self::AntiAffinity(_, true) => "didn't satisfy existing pods anti-affinity rules",
        };
        vec![format!("node(s) {reason}")]
    }

    fn refusal(&self, pod: &Pod<'_>, node: &Node) -> Refusal {
        let (filter, cure) = match self {
            Self::Cordoned => ("NodeUnschedulable", "it is cordoned: `kubectl uncordon` it".into()),
            Self::Taint(taint) => {
                let [key, value, effect] = ["key", "value", "effect"].map(|field| json::text(taint, field));
                ("TaintToleration", format!("it has the taint {key}={value}:{effect}: tolerate that, or end its cause"))
            }
            Self::NotReady => ("NodeReady", "it is not Ready: `kubectl describe node` says why".into()),
            Self::Selector => {
                ("NodeAffinity", format!("the pod wants {}: ask for less, or label a node", unmet(pod.spec, node)))
            }
            Self::Port(port) => {
                ("NodePorts", format!("another pod has the host port {port}: choose another, or use a Service"))
            }
            Self::Resources => ("NodeResourcesFit", format!("{}: ask for less, or make room", lacking(pod, node))),
            Self::Volume(claim, InUse(_)) => {
                ("VolumeRestrictions", format!("another pod holds the claim {claim}: end that one"))
            }
            Self::Volume(claim, Elsewhere) => (
                "VolumeBinding",
                format!(
                    "the volume of {claim} is on another node, which `kubectl describe pv` names: make that node available, or join \
                     it again under the same name if it has left. Deleting the claim instead gives up its data for good"
                ),
            ),
            Self::Volume(claim, NoVolume) => {
                ("VolumeBinding", format!("no volume for {claim} is there or can be made: create one"))
            }
            Self::Volume(claim, TooManyDisks) => (
                "NodeVolumeLimits",
                format!("its machine cannot attach {claim} too: add a node, or take a larger type"),
            ),
            Self::NoTopology(tally) => {
                ("PodTopologySpread", format!("it has no label {}: give it one", tally.topology))
            }
            Self::Skew(tally, skew) => (
                "PodTopologySpread",
                format!("{} would be {skew} more than elsewhere: make room there, or raise maxSkew", around(tally)),
            ),
            Self::Affinity(tally) => ("InterPodAffinity", format!("there are no {}: start one", around(tally))),
            Self::AntiAffinity(tally, _) => {
                ("InterPodAffinity", format!("there are {}: add a node, or only prefer to be apart", around(tally)))
            }
        };
        Refusal { filter: filter.into(), cure }
    }
}

fn around(tally: &Tally) -> String {
    let which = match &tally.counted {
        Counted::Selected(pods) | Counted::Staying(pods) => format!("with {}", pods.labels),
        Counted::Holding(..) | Counted::Owned(..) => "that shun this one".into(),
    };
    format!("pods {which} in its {}", tally.topology)
}

fn lacking(pod: &Pod<'_>, node: &Node) -> String {
    let all = filters::shortages(&pod.resident.request, &node.offer, &node.load).map(|(name, asked, free)| {
        let [asked, free] = [asked, free.max(0)].map(|amount| match name {
            "cpu" => Quantity::from_milli(amount.into()),
            "memory" | "ephemeral-storage" if amount >> 20 > 0 => Quantity::from_bytes((amount >> 20 << 20).into()),
            _ => Quantity::from_value(amount.into()),
        });
        format!("{name} {asked} asked for, {free} free")
    });
    Vec::from_iter(all).join("; ")
}

fn unmet(spec: &Value, Node { name, offer, .. }: &Node) -> String {
    let pairs = spec["nodeSelector"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, value)| offer.labels.get(key) != value.as_str());
    let mut all = Vec::from_iter(pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or(""))));
    let required = &spec["affinity"]["nodeAffinity"][placement::REQUIRED];
    let terms = json::items(required, "nodeSelectorTerms").iter().map(|term| {
        let labels = json::items(term, "matchExpressions")
            .iter()
            .filter(|one| !placement::holds(one, offer.labels.get(json::text(one, "key"))));
        let unmet =
            labels.chain(json::items(term, "matchFields").iter().filter(|one| !placement::holds(one, Some(name))));
        let words = unmet.map(|one| {
            format!(
                "{} {} {}",
                json::text(one, "key"),
                json::text(one, "operator"),
                Value::from(json::items(one, "values"))
            )
        });
        Vec::from_iter(words).join(" and ")
    });
    all.extend((!placement::selects(required, name, &offer.labels)).then(|| Vec::from_iter(terms).join(", or ")));
    all.join(" and ")
}
