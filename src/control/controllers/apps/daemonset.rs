//! The DaemonSet controller, which keeps one pod on each node that matches the template. The scheduler binds the pod
//! and preempts others if necessary. Counterpart of `pkg/controller/daemon`.
//!
//! **Invariant:** a rollout deletes an available pod only within `maxUnavailable`, or when the node has an available
//! pod of the new template.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, Toleration};
use objects::typed::{self, DecodeError, PercentRoundingDirection, TypedApiObject};
use state::resource::{CONTROLLER_REVISIONS, DAEMON_SETS, NODES, PODS};
use state::{ChangeEvent, Key, Resource, State};

use super::daemonset_nodes::{DaemonSetNode, DaemonSetNodeIndex, DaemonSetNodeInputs, NodeClass};
use super::history::REVISION_HASH_LABEL;
use super::workload::{self, KeyedRecord, WorkloadReconciler};
use crate::controllers::keys_of;
use crate::node::placement;
use crate::object::budget::MAX_PLAN_COMMANDS;
use crate::object::event::EventType;
use crate::object::header::{NodeHeader, PodHeader, PodPhase};
use crate::object::query;
use crate::{Controller, ReconcileContext, ReconcilePlan};

type DaemonSetSync<'a> = WorkloadReconciler<'a, DaemonSet>;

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
    watches: &[DAEMON_SETS, PODS, NODES, CONTROLLER_REVISIONS],
    keys,
    reconcile,
    resync: |state| keys_of(state, DAEMON_SETS),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match Resource::of(&event.key) {
        NODES if query::changes(event, |node| (&node.header.labels, NodeHeader::new(node).taints_json())) => {
            keys_of(state, DAEMON_SETS)
        }
        NODES => Vec::new(),
        _ => workload::keys(state, event, DAEMON_SETS),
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
    let mut tolerated = TOLERATED.to_vec();
    if spec.host_network == Some(true) {
        tolerated.push(("network-unavailable", "NoSchedule"));
    }
    let tolerations = spec.tolerations.get_or_insert_default();
    for (key, effect) in tolerated {
        let key = Some(format!("node.kubernetes.io/{key}"));
        let effect = Some(effect.to_owned());
        tolerations.retain(|toleration| toleration.key != key || toleration.effect != effect);
        tolerations.push(Toleration { key, effect, operator: Some("Exists".into()), ..Toleration::default() });
    }
    Ok(template)
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let set = DaemonSetSync::read(state, key, "daemonset-controller", cx)?;
    let Some(mut set) = set.filter(WorkloadReconciler::is_alive) else { return Ok(ReconcilePlan::default()) };
    let Some(history) = set.sync_revisions(|status| &mut status.collision_count)? else { return Ok(set.plan) };
    let hash = history.newest.hash();
    let template = template(&set, hash)?;
    let strategy = set.spec().update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref());
    let inputs = DaemonSetNodeInputs {
        rule: set.claim_rule(),
        spec: template.spec.clone().ok_or_else(|| DecodeError::missing::<DaemonSet>("spec.template.spec"))?,
        hash: hash.to_owned(),
        min_ready_ms: set.min_ready_ms(),
        creation_ms: set.current.header.creation_ms,
        is_rolling: strategy != Some("OnDelete"),
    };
    set.indexes().read::<DaemonSetNodeIndex, Result<(), DecodeError>>(inputs, |index, inputs| {
        set.claim_indexed(&index.claimed)?;
        if let Some(at_ms) = index.advance(state, inputs, set.cx.now_ms())? {
            set.plan.is_due(at_ms, set.cx);
        }
        delete_obsolete_pods(&mut set, index);
        if set.may_start(index.pod_count > 0)? {
            let nodes = rolling_update(&mut set, index, inputs.is_rolling);
            if !nodes.is_empty() {
                create_pods(&mut set, &template, &nodes);
            }
        }
        update_status(&mut set, index);
        let limit = set.spec().revision_history_limit;
        set.truncate_history(&history, &index.revision_counts.keys().map(String::as_str).collect(), limit);
        Ok(())
    })?;
    Ok(set.finish())
}

/// Creates a pod for each of the nodes, until one is rejected or the plan is full.
fn create_pods(set: &mut DaemonSetSync<'_>, template: &TypedApiObject<PodTemplateSpec>, nodes: &[&str]) {
    let template = template.to_json();
    let name_prefix = format!("{}-", set.key.name);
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

/// Deletes the pods that have finished, are surplus, or are on a node that may not run them.
fn delete_obsolete_pods(set: &mut DaemonSetSync<'_>, index: &DaemonSetNodeIndex) {
    for class in [NodeClass::NeedsCleanup, NodeClass::NeedsEviction] {
        for (name, node) in index.members(class).take(MAX_PLAN_COMMANDS) {
            for pod in node.obsolete_pods() {
                if class == NodeClass::NeedsCleanup && PodHeader::new(pod.1).is_finished() {
                    delete_finished_pod(set, pod, name);
                } else {
                    set.delete(pod);
                }
            }
        }
    }
}

/// Deletes a pod that has failed or succeeded, which a daemon must not do, and records why.
fn delete_finished_pod(set: &mut DaemonSetSync<'_>, (key, pod): KeyedRecord<'_>, node: &str) {
    let (event_type, reason, outcome, verb) = match PodHeader::new(pod).phase() {
        Some(PodPhase::Failed) => (EventType::Warning, "FailedDaemonPod", "failed", "kill"),
        _ => (EventType::Normal, "SucceededDaemonPod", "succeeded", "delete"),
    };
    set.delete((key, pod));
    if set.has_budget() {
        let Key { namespace, name, .. } = key;
        let message = format!("Found {outcome} daemon pod {namespace}/{name} on node {node}, will try to {verb} it");
        let event = set.event(event_type, reason, &message);
        set.plan.writes.extend(event);
    }
}

/// Deletes the old pods that the update strategy allows, and returns the nodes that need a new pod. It visits no more
/// nodes of a class than one plan can serve.
fn rolling_update<'a>(set: &mut DaemonSetSync<'_>, index: &'a DaemonSetNodeIndex, is_rolling: bool) -> Vec<&'a str> {
    let limits = set.spec().update_strategy.clone().unwrap_or_default().rolling_update.unwrap_or_default();
    let desired = index.count(NodeClass::Desired) as i64;
    let [surge, unavailable] = [limits.max_surge, limits.max_unavailable]
        .map(|limit| workload::resolve_int_or_percent(limit.as_ref(), desired, PercentRoundingDirection::Up) as usize);
    let surges = is_rolling && surge > 0 && !set.is_at_most_once();
    // A node's update begins with its new pod if the rollout surges, and otherwise with the deletion of its old one.
    let (spare_creations, spare_deletions) = if surges {
        (surge.saturating_sub(index.count(NodeClass::Surging)), 0)
    } else {
        (0, unavailable.max(1).saturating_sub(index.count(NodeClass::Disrupted)))
    };
    let with_updates = |class: NodeClass, spare: usize| -> Vec<(&'a str, &'a DaemonSetNode)> {
        let updates = index.members(NodeClass::AwaitsUpdate).take(spare.min(MAX_PLAN_COMMANDS));
        let mut nodes = Vec::from_iter(index.members(class).take(MAX_PLAN_COMMANDS).chain(updates));
        nodes.sort_by_key(|(name, _)| *name);
        nodes
    };
    let outdated = with_updates(NodeClass::NeedsOldPodDeleted, spare_deletions);
    for pod in outdated.into_iter().filter_map(|(_, node)| node.old_pod()) {
        set.delete(pod);
    }
    with_updates(NodeClass::NeedsPod, spare_creations).into_iter().map(|(name, _)| name).collect()
}

fn update_status(set: &mut DaemonSetSync<'_>, index: &DaemonSetNodeIndex) {
    let desired = index.count(NodeClass::Desired);
    let available = index.count(NodeClass::Available);
    let status = &mut set.status;
    status.desired_number_scheduled = typed::int32(desired);
    status.current_number_scheduled = typed::int32(index.count(NodeClass::Scheduled));
    status.number_ready = typed::int32(index.count(NodeClass::Ready));
    status.number_misscheduled = typed::int32(index.count(NodeClass::Misscheduled));
    status.updated_number_scheduled = typed::nonzero(index.count(NodeClass::Updated));
    status.number_available = typed::nonzero(available);
    status.number_unavailable = typed::nonzero(desired - available);
    status.observed_generation = Some(set.current.header.generation);
}
