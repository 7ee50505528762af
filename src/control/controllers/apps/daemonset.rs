//! The DaemonSet controller, which keeps one pod on each node that matches the template. The scheduler binds the pod
//! and preempts others if necessary. Counterpart of `pkg/controller/daemon`.
//!
//! **Invariant:** a rollout deletes an available pod only within `maxUnavailable`, or when the node has an available
//! pod of the new template.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, Toleration};
use objects::typed::{self, DecodeError, PercentRoundingDirection, TypedApiObject};
use state::{Key, ObjectChangeEvent, Record, State};

use super::history::{REVISION_HASH_LABEL, REVISIONS};
use super::workload::{self, KeyedRecord, MIN_RECREATE_DELAY_MS, PODS, WorkloadReconciler};
use crate::controllers::keys_of;
use crate::node::placement;
use crate::object::header::{NodeHeader, PodHeader, PodPhase};
use crate::object::{query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

type DaemonSetSync<'a> = WorkloadReconciler<'a, DaemonSet>;

const DAEMON_SETS: (&str, &str) = ("apps", "daemonsets");
const MAX_RECREATE_DELAY_MS: i64 = 120_000;
/// The annotation in which the API server counts the changes of a DaemonSet's template.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
/// The taints that all DaemonSet pods tolerate, as the key after `node.kubernetes.io/` and the effect.
const TOLERATED: [(&str, &str); 6] = [
    ("not-ready", "NoExecute"),
    ("unreachable", "NoExecute"),
    ("disk-pressure", "NoSchedule"),
    ("memory-pressure", "NoSchedule"),
    ("pid-pressure", "NoSchedule"),
    ("unschedulable", "NoSchedule"),
];

/// The controller that runs a pod of each DaemonSet on every matching node.
pub const CONTROLLER: Controller = Controller {
    name: "daemonset",
    watches: &[DAEMON_SETS, ("", "pods"), ("", "nodes"), REVISIONS],
    keys,
    reconcile,
    resync: |state| keys_of(state, DAEMON_SETS.0, DAEMON_SETS.1),
};

fn keys(state: &State, event: &ObjectChangeEvent) -> Vec<Key> {
    match event.key.resource.as_str() {
        "nodes" if query::changes(event, |node| (&node.header.labels, NodeHeader::new(node).taints_json())) => {
            keys_of(state, DAEMON_SETS.0, DAEMON_SETS.1)
        }
        "nodes" => Vec::new(),
        _ => workload::keys(state, event, DAEMON_SETS),
    }
}

/// A node that should run a pod of a DaemonSet, with the pods that it currently has.
struct DaemonSetTargetNode<'a> {
    node: &'a str,
    /// The node's active pod of an old template, and whether it is available. `new` is the same for the current
    /// template.
    old: Option<(KeyedRecord<'a>, bool)>,
    new: Option<(KeyedRecord<'a>, bool)>,
    /// Whether another pod of the DaemonSet on this node is finished, terminating or surplus.
    has_leftover_pod: bool,
    /// The node's oldest pod, even if it is terminating. The DaemonSet's status counts only this one.
    oldest: Option<&'a Record>,
}

impl DaemonSetTargetNode<'_> {
    fn is_available(&self) -> bool {
        self.old.iter().chain(&self.new).any(|(_, available)| *available)
    }
}

/// Returns the DaemonSet's template with the revision labels and the tolerations that all its pods get.
fn template(set: &DaemonSetSync<'_>, hash: &str) -> Result<TypedApiObject<PodTemplateSpec>, DecodeError> {
    let mut template = TypedApiObject::<PodTemplateSpec>::decode(set.raw_template().clone())?;
    let metadata = template.edit().metadata.get_or_insert_default();
    workload::set_label(metadata, REVISION_HASH_LABEL, hash);
    let generation = typed::annotation(&set.object.metadata, TEMPLATE_GENERATION);
    if let Some(generation) = generation.and_then(|text| text.parse::<u64>().ok()) {
        workload::set_label(metadata, "pod-template-generation", &generation.to_string());
    }
    let spec = template.edit().spec.get_or_insert_default();
    let of_host = (spec.host_network == Some(true)).then_some(("network-unavailable", "NoSchedule"));
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.into_iter().chain(of_host) {
        let (key, effect) = (Some(format!("node.kubernetes.io/{key}")), Some(effect.to_owned()));
        tolerations.retain(|toleration| toleration.key != key || toleration.effect != effect);
        tolerations.push(Toleration { key, effect, operator: Some("Exists".into()), ..Toleration::default() });
    }
    Ok(template)
}

/// Returns the node that a pod is bound to or waits for, or an empty string if it names none.
fn node_of(pod: &Record) -> Result<String, DecodeError> {
    if !pod.header.node.is_empty() {
        return Ok(pod.header.node.clone());
    }
    let spec = record::decode::<Pod>(pod)?.spec;
    Ok(spec.as_ref().and_then(placement::named_node).unwrap_or_default().to_owned())
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let set = DaemonSetSync::read(state, key, "daemonset-controller", cx)?;
    let Some(mut set) = set.filter(WorkloadReconciler::is_alive) else { return Ok(ReconcilePlan::default()) };
    let Some(history) = set.sync_revisions(|status| &mut status.collision_count)? else { return Ok(set.plan) };
    let hash = history.newest.hash();
    let (template, mut pods) = (template(&set, hash)?, set.claim(PODS, |_| true)?);
    let spec = template.spec.as_ref().ok_or_else(|| DecodeError::missing::<DaemonSet>("spec.template.spec"))?;
    pods.sort_by_key(|(_, pod)| (pod.header.node.is_empty(), pod.created));
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for pod in &pods {
        by_node.entry(node_of(pod.1)?).or_default().push(*pod);
    }
    let (mut targets, mut misplaced) = (Vec::new(), 0);
    for (Key { name, .. }, node) in state.list("", "nodes", None) {
        let mut taints = NodeHeader::new(node).taints();
        // A restart of hactl changes neither where pods belong nor the status. The scheduler delays new pods meanwhile.
        taints.retain(|taint| taint.key != objects::kinds::RESTARTING);
        let tolerates_effect = |effect| placement::untolerated(spec, &taints, &[effect]).next().is_none();
        if ["", name].contains(&spec.node_name.as_deref().unwrap_or(""))
            && placement::matches_node(spec, name, &node.header.labels)
            && tolerates_effect("NoExecute")
        {
            match (
                tolerates_effect("NoSchedule"),
                sync_node_pods(&mut set, name, by_node.remove(name).unwrap_or_default(), hash),
            ) {
                (true, target) => targets.push(target),
                (false, target) => misplaced += usize::from(target.oldest.is_some()),
            }
        }
    }
    misplaced += by_node.len();
    by_node.into_values().flatten().for_each(|pod| set.delete(pod));
    let nodes = if set.may_start(!pods.is_empty())? { rolling_update(&mut set, &targets) } else { Vec::new() };
    if !nodes.is_empty() {
        create_pods(&mut set, &template, &nodes);
    }
    update_status(&mut set, &targets, misplaced, hash);
    let limit = set.spec().revision_history_limit;
    set.truncate_history(&history, &pods, None, limit);
    Ok(set.finish())
}

/// Creates a pod for each of the nodes, until one is rejected or the plan is full.
fn create_pods(set: &mut DaemonSetSync<'_>, template: &TypedApiObject<PodTemplateSpec>, nodes: &[&str]) {
    let (template, name_prefix) = (template.to_json(), format!("{}-", set.key.name));
    for node in nodes {
        let pin = |pod: &mut Pod| {
            let affinity = pod.spec.get_or_insert_default().affinity.get_or_insert_default();
            affinity.node_affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution =
                Some(placement::single_node_selector(node));
        };
        if !set.create_pod(Some(&template), &name_prefix, pin) {
            break;
        }
    }
}

/// Classifies a node's pods as old or new, and deletes those that have finished or are surplus.
fn sync_node_pods<'a>(
    set: &mut DaemonSetSync<'_>,
    node: &'a str,
    pods: Vec<KeyedRecord<'a>>,
    hash: &str,
) -> DaemonSetTargetNode<'a> {
    let is_gone = |pod: &Record| pod.header.deletion_ms != 0 && PodHeader::new(pod).is_finished();
    let oldest = pods.iter().map(|&(_, pod)| &**pod).find(|pod| !is_gone(pod));
    let mut target = DaemonSetTargetNode { node, old: None, new: None, has_leftover_pod: false, oldest };
    for (key, pod) in pods {
        let slot =
            if pod.header.labels.get(REVISION_HASH_LABEL) == Some(hash) { &mut target.new } else { &mut target.old };
        if PodHeader::new(pod).is_active() && slot.is_none() {
            *slot = Some(((key, pod), set.is_available(pod)));
            continue;
        }
        target.has_leftover_pod = true;
        // The backoff grows with the age of the DaemonSet, so it needs no stored state.
        let wait_ms = ((pod.header.creation_ms - set.current.header.creation_ms) / 2)
            .clamp(MIN_RECREATE_DELAY_MS, MAX_RECREATE_DELAY_MS);
        if !PodHeader::new(pod).is_finished() {
            set.delete((key, pod));
        } else if pod.header.deletion_ms == 0 && set.plan.is_due(pod.header.creation_ms + wait_ms, set.cx) {
            delete_finished_pod(set, (key, pod), node);
        }
    }
    target
}

/// Deletes a pod that has failed or succeeded, which a daemon must not do, and records why.
fn delete_finished_pod(set: &mut DaemonSetSync<'_>, (key, pod): KeyedRecord<'_>, node: &str) {
    let (event_type, reason, outcome, verb) = match PodHeader::new(pod).phase() {
        Some(PodPhase::Failed) => ("Warning", "FailedDaemonPod", "failed", "kill"),
        _ => ("Normal", "SucceededDaemonPod", "succeeded", "delete"),
    };
    set.delete((key, pod));
    if set.has_budget() {
        let Key { namespace, name, .. } = key;
        let message = format!("Found {outcome} daemon pod {namespace}/{name} on node {node}, will try to {verb} it");
        let event = set.event(event_type, reason, &message);
        set.plan.writes.extend(event);
    }
}

/// Deletes the old pods that the update strategy allows, and returns the nodes that need a new pod.
fn rolling_update<'a>(set: &mut DaemonSetSync<'_>, targets: &[DaemonSetTargetNode<'a>]) -> Vec<&'a str> {
    let strategy = set.spec().update_strategy.clone().unwrap_or_default();
    let (is_rolling, limits) =
        (strategy.type_.as_deref() != Some("OnDelete"), strategy.rolling_update.unwrap_or_default());
    let [surge, unavailable] = [limits.max_surge, limits.max_unavailable].map(|limit| {
        workload::resolve_int_or_percent(limit.as_ref(), targets.len() as i64, PercentRoundingDirection::Up) as usize
    });
    let surges = is_rolling && surge > 0 && !set.is_at_most_once();
    let mut spare = match surges {
        true => surge.saturating_sub(
            targets
                .iter()
                .filter(|target| target.old.is_some() && (target.new.is_some() || target.has_leftover_pod))
                .count(),
        ),
        false => unavailable.max(1).saturating_sub(targets.iter().filter(|target| !target.is_available()).count()),
    };
    let mut needs_pod = Vec::new();
    for target in targets {
        match (target.old, target.new) {
            (None, None) if !target.has_leftover_pod => needs_pod.push(target.node),
            (Some((old, old_available)), Some((_, new_available))) if new_available || !old_available => {
                set.delete(old)
            }
            (Some((old, false)), None) if is_rolling => set.delete(old),
            (Some((old, true)), None) if is_rolling && spare > 0 && !target.has_leftover_pod => {
                spare -= 1;
                if surges { needs_pod.push(target.node) } else { set.delete(old) }
            }
            _ => {}
        }
    }
    needs_pod
}

fn update_status(set: &mut DaemonSetSync<'_>, targets: &[DaemonSetTargetNode<'_>], misplaced: usize, hash: &str) {
    let pods = || targets.iter().filter_map(|target| target.oldest);
    let available = pods().filter(|pod| set.has_been_ready(pod)).count();
    let updated = pods().filter(|pod| pod.header.labels.get(REVISION_HASH_LABEL) == Some(hash)).count();
    let status = &mut set.status;
    status.desired_number_scheduled = typed::int32(targets.len());
    status.current_number_scheduled = typed::int32(pods().count());
    status.number_ready = typed::int32(pods().filter(|pod| PodHeader::new(pod).is_ready()).count());
    status.number_misscheduled = typed::int32(misplaced);
    status.updated_number_scheduled = typed::nonzero(updated);
    status.number_available = typed::nonzero(available);
    status.number_unavailable = typed::nonzero(targets.len() - available);
    status.observed_generation = Some(set.current.header.generation);
}
