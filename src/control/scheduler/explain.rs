//! Formats filter failures: in Kubernetes' wording for conditions and Events, and with advice for `hactl why`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodSpec, Taint};
use objects::quantity::Quantity;
use objects::typed::items;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use state::{Key, Record, State};

use super::cache::SchedulerCache;
use super::filters::{self, InsufficientResource, SchedulerFilterFailure};
use super::message::{CORDONED, UnschedulableMessage};
use super::node::{NodeInfo, RequestTotals};
use super::pod::{PodBeingScheduled, UnschedulablePodError};
use super::scores;
use super::topology::{CountSelector, DomainCounts};
use super::volumes::VolumeNodeConflict::{
    InUse, NoCapacity, NoVolume, NodeAffinityMismatch, StaleMount, TooManyDisks, ZoneMismatch,
};
use crate::failover::health::taints::{NOT_READY, UNREACHABLE};
use crate::failover::outage::{self, outlook};
use crate::node::placement;
use crate::object::header::PodHeader;
use crate::object::record;
use crate::storage::SharingMode;

/// The response of the `pods/why` subresource, which explains why a pod is or is not scheduled.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SchedulingExplanation {
    /// A description of the pod's scheduling state, for users.
    pub summary: String,
    /// The filter failures of each node, by node name. The pod fits on a node whose list is empty.
    pub nodes: BTreeMap<String, Vec<SchedulerFilterExplanation>>,
}

/// One reason why a node cannot run a pod, with advice for the user.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SchedulerFilterExplanation {
    /// The name of the corresponding kube-scheduler plugin, such as `NodeResourcesFit`.
    pub filter: String,
    /// A description of the problem and of what would make the pod fit.
    #[serde(rename = "cure")]
    pub advice: String,
}

/// Explains a pod's scheduling state and checks the pod against every node. The cost is proportional to the number of
/// pods in the cluster.
///
/// `now_ms` is Unix time.
pub fn explain(state: &State, key: &Key, current: &Record, now_ms: i64) -> SchedulingExplanation {
    let header = PodHeader::new(current);
    let mut nodes = BTreeMap::new();
    let summary = if !current.header.node.is_empty() {
        format!("It is on node {}.", current.header.node)
    } else if header.has_scheduling_gates() {
        describe_gates(current)
    } else if scores::profile(current).is_none() {
        let ours = Vec::from_iter(scores::PROFILES.iter().map(|profile| profile.name)).join(", ");
        format!("It waits for the scheduler {:?}, which is not one of hactl's: {ours}.", header.scheduler_name())
    } else {
        let mut cluster = SchedulerCache::from_state(state);
        match PodBeingScheduled::from_record(state, &mut cluster, key, current) {
            Err(UnschedulablePodError::Claim(error @ super::volumes::ClaimError::NotFound(_))) => {
                format!(
                    "No node can take it: {error}. If it was deleted, `hactl cluster undo` brings it back with its data."
                )
            }
            Err(UnschedulablePodError::Claim(error)) => {
                format!("No node can take it: {error}; `kubectl describe pvc` tells more.")
            }
            Err(error) => format!("No node can take it: {error}."),
            Ok(pod) => {
                nodes.extend(cluster.existing().map(|at| {
                    let node = &cluster.nodes[at];
                    (
                        node.name.clone(),
                        Vec::from_iter(filters::all_failures(&pod, &cluster, at).map(|one| one.explain(&pod, node))),
                    )
                }));
                let fitting = format!(
                    "{} of {} nodes can take it.",
                    nodes.values().filter(|all| all.is_empty()).count(),
                    nodes.len()
                );
                match header.nominated_node() {
                    None => fitting,
                    Some(node) => format!("{fitting} Pods of a lower priority are making room on {node}."),
                }
            }
        }
    };
    let summary = match outage::explain_pod(state, key, current, now_ms) {
        Some(outage) if current.header.node.is_empty() => format!("{summary}\n{outage}"),
        Some(outage) => outage,
        None => summary,
    };
    let summary = match outlook::describe_role(state, key, current, now_ms) {
        Some(role) => format!("{summary}\n{role}"),
        None => summary,
    };
    SchedulingExplanation { summary, nodes }
}

fn describe_gates(pod: &Record) -> String {
    match record::decode::<Pod>(pod) {
        Ok(pod) => {
            let gates = pod.spec.iter().flat_map(|spec| items(&spec.scheduling_gates)).map(|gate| gate.name.as_str());
            format!("It waits until its spec.schedulingGates are removed: {}.", Vec::from_iter(gates).join(", "))
        }
        Err(error) => format!("It has spec.schedulingGates, and it {error}."),
    }
}

/// The reasons why a pod fits on no node, and why preemption does not help, in kube-scheduler's words.
pub struct UnschedulableSummary {
    /// The reasons of the filters; `None` if there are no nodes.
    filters: Option<String>,
    preemption: String,
}

impl UnschedulableSummary {
    /// Checks the pod against every node.
    pub fn new(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache) -> Self {
        // For a DaemonSet pod only its target node is checked, because one such pod may be pending for each node.
        let named = placement::named_node(&pod.spec)
            .and_then(|name| cluster.by_name.get(name))
            .filter(|at| cluster.nodes[**at].exists);
        let nodes = named.map_or_else(|| Vec::from_iter(cluster.existing()), |at| vec![*at]);
        let has_lower_priorities = cluster.priorities.range(..pod.info.priority).next().is_some();
        let mut of_filters = BTreeMap::new();
        let mut of_preemption = BTreeMap::new();
        let count = |counts: &mut BTreeMap<String, usize>, reason: &str| {
            *counts.entry(reason.to_owned()).or_default() += 1;
        };
        for &at in &nodes {
            let Some(failure) = filters::all_failures(pod, cluster, at).next() else { continue };
            let node = &cluster.nodes[at];
            let reasons = failure.reasons(pod, node);
            reasons.iter().for_each(|reason| count(&mut of_filters, reason));
            if !failure.is_resolvable(pod, node) {
                count(&mut of_preemption, "Preemption is not helpful for scheduling");
            } else if has_lower_priorities && node.pods.iter().any(|other| other.priority < pod.info.priority) {
                reasons.iter().for_each(|reason| count(&mut of_preemption, reason));
            } else {
                count(&mut of_preemption, "No preemption victims found for incoming pod");
            }
        }
        let list = |counts: BTreeMap<String, usize>| {
            let mut parts = Vec::from_iter(counts.into_iter().map(|(reason, nodes)| format!("{nodes} {reason}")));
            parts.sort_unstable();
            format!("0/{} nodes are available: {}", nodes.len(), parts.join(", "))
        };
        let preemption = match pod.spec.preemption_policy.as_deref() {
            Some("Never") => "not eligible due to preemptionPolicy=Never.".to_owned(),
            _ => format!("{}.", list(of_preemption)),
        };
        let filters = if nodes.is_empty() { None } else { Some(list(of_filters)) };
        Self { filters, preemption }
    }

    /// Returns the summary for a pod that would preempt if it were not a stand-in.
    pub fn for_stand_in(self) -> Self {
        Self { preemption: "not eligible while the pod stands in for one that may return.".to_owned(), ..self }
    }

    /// Returns the message for the pod's PodScheduled condition and FailedScheduling Event. `has_victims` means that
    /// the pod waits for the pods that it has preempted.
    pub fn message(&self, has_victims: bool) -> String {
        let Some(filters) = &self.filters else { return "no nodes available to schedule pods".to_owned() };
        let waiting = "not eligible due to a terminating pod on the nominated node.";
        let preemption = if has_victims { waiting } else { &self.preemption };
        UnschedulableMessage { filters, preemption: Some(preemption) }.to_string()
    }
}

impl SchedulerFilterFailure<'_> {
    /// Returns whether removing other pods from the node could end the failure. Upstream: `Unschedulable`, as opposed
    /// to `UnschedulableAndUnresolvable`.
    fn is_resolvable(&self, pod: &PodBeingScheduled<'_>, node: &NodeInfo) -> bool {
        match self {
            Self::Resources => {
                let empty = RequestTotals::default();
                let mut short = filters::insufficient_resources(&pod.info.request, &node.properties, &empty);
                short.all(|resource| resource.name == "pods")
            }
            Self::Port(_) | Self::Skew(..) | Self::AntiAffinity(..) | Self::Volume(_, InUse(_) | TooManyDisks) => true,
            _ => false,
        }
    }

    fn reasons(&self, pod: &PodBeingScheduled<'_>, node: &NodeInfo) -> Vec<String> {
        let reason = match self {
            Self::Resources => {
                let short = filters::insufficient_resources(&pod.info.request, &node.properties, &node.requested);
                let reason = |resource: InsufficientResource<'_>| match resource.name {
                    "pods" => "Too many pods".to_owned(),
                    name => format!("Insufficient {name}"),
                };
                return short.map(reason).collect();
            }
            Self::Cordoned => return vec![CORDONED.to_owned()],
            Self::Taint(_) => "had untolerated taint(s)",
            Self::NotReady => "were not ready",
            Self::Selector => "didn't match Pod's node affinity/selector",
            Self::Port(_) => "didn't have free ports for the requested pod ports",
            Self::Volume(_, InUse(SharingMode::OnePod)) => {
                "unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another \
                 pod"
            }
            Self::Volume(_, InUse(_)) => "cannot have a ReadWriteOnce claim that is in use on another node",
            Self::Volume(_, NodeAffinityMismatch) => "didn't match PersistentVolume's node affinity",
            Self::Volume(_, StaleMount) => "had not unmounted a detached volume",
            Self::Volume(_, NoVolume) => "didn't find available persistent volumes to bind",
            Self::Volume(_, ZoneMismatch) => "had no available volume zone",
            Self::Volume(_, NoCapacity) => "did not have enough free storage",
            Self::Volume(_, TooManyDisks) => "exceed max volume count",
            Self::NoTopology(_) => "didn't match pod topology spread constraints (missing required label)",
            Self::Skew(..) => "didn't match pod topology spread constraints",
            Self::Affinity(_) => "didn't match pod affinity rules",
            Self::AntiAffinity(_, false) => "didn't match pod anti-affinity rules",
            Self::AntiAffinity(_, true) => "didn't satisfy existing pods anti-affinity rules",
        };
        vec![format!("node(s) {reason}")]
    }

    fn explain(&self, pod: &PodBeingScheduled<'_>, node: &NodeInfo) -> SchedulerFilterExplanation {
        let (filter, advice) = match self {
            Self::Cordoned => ("NodeUnschedulable", "it is cordoned: `kubectl uncordon` it".into()),
            Self::Taint(Taint { key, .. }) if matches!(key.as_str(), UNREACHABLE | NOT_READY) => {
                ("TaintToleration", format!("it is not Ready (taint {key}): `kubectl describe node` says why"))
            }
            Self::Taint(Taint { key, value, effect, .. }) => {
                let value = value.as_deref().unwrap_or("");
                ("TaintToleration", format!("it has the taint {key}={value}:{effect}: tolerate that, or end its cause"))
            }
            Self::NotReady => ("NodeReady", "it is not Ready: `kubectl describe node` says why".into()),
            Self::Selector => (
                "NodeAffinity",
                format!("the pod wants {}: ask for less, or label a node", describe_unmet_selectors(&pod.spec, node)),
            ),
            Self::Port(port) => {
                ("NodePorts", format!("another pod has the host port {port}: choose another, or use a Service"))
            }
            Self::Resources => {
                ("NodeResourcesFit", format!("{}: ask for less, or make room", describe_shortages(pod, node)))
            }
            Self::Volume(claim, InUse(_)) => {
                ("VolumeRestrictions", format!("another pod holds the claim {claim}: end that one"))
            }
            Self::Volume(claim, NodeAffinityMismatch) => (
                "VolumeBinding",
                format!(
                    "the volume of {claim} is on another node, which `kubectl describe pv` names: make that node \
                     available, or join it again under the same name if it has left. Deleting the claim instead gives \
                     up its data for good"
                ),
            ),
            Self::Volume(claim, StaleMount) => {
                ("VolumeRestrictions", format!("it has a stale mount of {claim}: wait, or repair its CSI driver"))
            }
            Self::Volume(claim, NoVolume) => {
                ("VolumeBinding", format!("no volume for {claim} is there or can be made: create one"))
            }
            Self::Volume(claim, ZoneMismatch) => {
                ("VolumeZone", format!("the volume of {claim} is labelled with another zone: add a node there"))
            }
            Self::Volume(claim, NoCapacity) => {
                ("VolumeBinding", format!("its CSI driver has too little capacity for {claim}: free or add some"))
            }
            Self::Volume(claim, TooManyDisks) => (
                "NodeVolumeLimits",
                format!("its machine cannot attach {claim} too: add a node, or take a larger type"),
            ),
            Self::NoTopology(counts) => {
                ("PodTopologySpread", format!("it has no label {}: give it one", counts.topology))
            }
            Self::Skew(counts, skew) => (
                "PodTopologySpread",
                format!(
                    "{} would be {skew} more than elsewhere: make room there, or raise maxSkew",
                    describe_matching_pods(counts)
                ),
            ),
            Self::Affinity(counts) => {
                ("InterPodAffinity", format!("there are no {}: start one", describe_matching_pods(counts)))
            }
            Self::AntiAffinity(counts, _) => (
                "InterPodAffinity",
                format!("there are {}: add a node, or only prefer to be apart", describe_matching_pods(counts)),
            ),
        };
        SchedulerFilterExplanation { filter: filter.into(), advice }
    }
}

fn describe_matching_pods(counts: &DomainCounts) -> String {
    let which = match &counts.counted {
        CountSelector::Selected(pods) | CountSelector::SelectedActive(pods) => {
            format!("with {}", pods.labels)
        }
        CountSelector::WithAffinity(..) | CountSelector::Owned(..) => "with anti-affinity to this one".into(),
    };
    format!("pods {which} in its {}", counts.topology)
}

fn describe_shortages(pod: &PodBeingScheduled<'_>, node: &NodeInfo) -> String {
    let all = filters::insufficient_resources(&pod.info.request, &node.properties, &node.requested).map(
        |InsufficientResource { name, requested, free }| {
            let [requested, free] = [requested, free.max(0)].map(|amount| match name {
                "cpu" => Quantity::from_milli(amount.into()),
                "memory" | "ephemeral-storage" if amount >> 20 > 0 => Quantity::from_bytes((amount >> 20 << 20).into()),
                _ => Quantity::from_value(amount.into()),
            });
            format!("{name} {requested} asked for, {free} free")
        },
    );
    Vec::from_iter(all).join("; ")
}

fn describe_unmet_selectors(spec: &PodSpec, node: &NodeInfo) -> String {
    let name = node.name.as_str();
    let labels = &node.properties.labels;
    let pairs = spec.node_selector.iter().flatten().filter(|(key, value)| labels.get(key) != Some(value.as_str()));
    let mut unmet = Vec::from_iter(pairs.map(|(key, value)| format!("{key}={value}")));
    let required = placement::required_nodes(spec);
    if !placement::selects(required, name, labels) {
        let terms = required.iter().flat_map(|required| &required.node_selector_terms).map(|term| {
            let requirements = placement::unmet_requirements(term, name, labels)
                .map(|unmet| format!("{} {} {}", unmet.key, unmet.operator, Value::from(items(&unmet.values))));
            Vec::from_iter(requirements).join(" and ")
        });
        unmet.push(Vec::from_iter(terms).join(", or "));
    }
    unmet.join(" and ")
}
