//! The DaemonSet controller, which keeps one pod on each node that matches the template. The scheduler binds the pod
//! and preempts others if necessary. Counterpart of `pkg/controller/daemon`.
//!
//! **Invariant:** a rollout deletes an available pod only within `maxUnavailable`, or when the node has an available
//! pod of the new template.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use state::{ChangeEvent, Key, Record, State};

use super::deployment::resolve_int_or_percent;
use super::history::{REVISION_HASH_LABEL, REVISIONS};
use super::workload::{self, KeyedRecord, MIN_RECREATE_DELAY_MS, WorkloadSync};
use crate::controllers::keys_of;
use crate::node::placement;
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

const DAEMON_SETS: (&str, &str) = ("apps", "daemonsets");
const MAX_RECREATE_DELAY_MS: i64 = 120_000;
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
    resync: |root| keys_of(root, DAEMON_SETS.0, DAEMON_SETS.1),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match event.key.resource.as_str() {
        "nodes" if emit::changes(event, |node| (&node.header.labels, emit::field(node, "taints"))) => {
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
}

impl DaemonSetTargetNode<'_> {
    fn is_available(&self) -> bool {
        self.old.iter().chain(&self.new).any(|(_, available)| *available)
    }
}

fn template(set: &Value, hash: &str) -> Value {
    let mut template = set["spec"]["template"].clone();
    json::set_entry(&mut template, "metadata.labels", REVISION_HASH_LABEL, hash.into());
    let of_host = json::flag(&template, "spec.hostNetwork").then_some(("network-unavailable", "NoSchedule"));
    let tolerations = json::list(&mut template, "spec.tolerations");
    for (key, effect) in TOLERATED.into_iter().chain(of_host) {
        let key = format!("node.kubernetes.io/{key}");
        tolerations.retain(|one| one["key"] != key || one["effect"] != effect);
        tolerations.push(json!({"key": key, "operator": "Exists", "effect": effect}));
    }
    template
}

fn node_of(pod: &Record) -> String {
    match pod.header.node.as_str() {
        "" => placement::named_node(&record::parse(pod)["spec"]).unwrap_or_default().to_owned(),
        node => node.to_owned(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let Some(mut set) = WorkloadSync::read(state, key, "daemonset-controller", cx).filter(WorkloadSync::is_alive)
    else {
        return Plan::default();
    };
    let Some((newest, older)) = set.sync_revisions() else { return set.plan };
    let (template, mut pods) = (template(&set.object, newest.hash()), set.claim(("", "pods"), |_| true));
    pods.sort_by_key(|(_, pod)| (pod.header.node.is_empty(), pod.created));
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    pods.iter().for_each(|pod| by_node.entry(node_of(pod.1)).or_default().push(*pod));
    let (mut targets, mut misplaced, spec) = (Vec::new(), 0, &template["spec"]);
    for (Key { name, .. }, node) in state.list("", "nodes", None) {
        let mut taints = placement::taints(node);
        // A restart of hactl changes neither where pods belong nor the status. The scheduler delays new pods meanwhile.
        taints.retain(|taint| taint["key"] != objects::kinds::RESTARTING);
        let tolerates_effect = |effect| placement::untolerated(spec, &taints, &[effect]).next().is_none();
        if ["", name].contains(&json::text(spec, "nodeName"))
            && placement::matches_node(spec, name, &node.header.labels)
            && tolerates_effect("NoExecute")
        {
            match (
                tolerates_effect("NoSchedule"),
                sync_node_pods(&mut set, name, by_node.remove(name).unwrap_or_default(), newest.hash()),
            ) {
                (true, target) => targets.push(target),
                (false, target) => misplaced += usize::from(target.old.or(target.new).is_some()),
            }
        }
    }
    misplaced += by_node.len();
    by_node.into_values().flatten().for_each(|pod| set.delete(pod));
    for node in if set.may_start(!pods.is_empty()) { rolling_update(&mut set, &targets) } else { Vec::new() } {
        let mut pod = set.new_pod(Some(&template), &format!("{}-", key.name));
        json::set_entry(
            &mut pod,
            "spec.affinity.nodeAffinity",
            placement::REQUIRED,
            placement::single_node_selector(node),
        );
        if !set.create(("", "pods"), pod) {
            break;
        }
    }
    update_status(&mut set, &targets, misplaced);
    set.truncate_history(&older, &pods);
    set.finish()
}

/// Classifies a node's pods as old or new, and deletes those that have finished or are surplus.
fn sync_node_pods<'a>(
    set: &mut WorkloadSync<'_>,
    node: &'a str,
    pods: Vec<KeyedRecord<'a>>,
    hash: &str,
) -> DaemonSetTargetNode<'a> {
    let mut target = DaemonSetTargetNode { node, old: None, new: None, has_leftover_pod: false };
    for (key, pod) in pods {
        let slot =
            if pod.header.labels.get(REVISION_HASH_LABEL) == Some(hash) { &mut target.new } else { &mut target.old };
        if emit::is_active(pod) && slot.is_none() {
            *slot = Some(((key, pod), set.is_available(pod)));
            continue;
        }
        target.has_leftover_pod = true;
        // The backoff grows with the age of the DaemonSet, so it needs no stored state.
        let wait_ms = ((pod.header.creation_ms - set.current.header.creation_ms) / 2)
            .clamp(MIN_RECREATE_DELAY_MS, MAX_RECREATE_DELAY_MS);
        if !emit::is_finished(pod) || set.plan.is_due(pod.header.creation_ms + wait_ms, set.cx) {
            set.delete((key, pod));
        }
    }
    target
}

/// Deletes the old pods that the update strategy allows, and returns the nodes that need a new pod.
fn rolling_update<'a>(set: &mut WorkloadSync<'_>, targets: &[DaemonSetTargetNode<'a>]) -> Vec<&'a str> {
    let strategy = &set.object["spec"]["updateStrategy"];
    let is_rolling = strategy["type"] != "OnDelete";
    let [surge, unavailable] = ["maxSurge", "maxUnavailable"]
        .map(|field| resolve_int_or_percent(&strategy["rollingUpdate"][field], targets.len() as i64, true) as usize);
    let surges = is_rolling && surge > 0 && !crate::node::fencing_lease::is_requested_by(&set.object);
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

fn update_status(set: &mut WorkloadSync<'_>, targets: &[DaemonSetTargetNode<'_>], misplaced: usize) {
    let count_where = |is: fn(&DaemonSetTargetNode<'_>) -> bool| targets.iter().filter(|target| is(target)).count();
    set.set_status_counts(
        &[
            ("desiredNumberScheduled", targets.len()),
            ("currentNumberScheduled", count_where(|target| target.old.or(target.new).is_some())),
            (
                "numberReady",
                count_where(|target| target.old.iter().chain(&target.new).any(|((_, pod), _)| emit::is_ready(pod))),
            ),
            ("numberMisscheduled", misplaced),
        ],
        &[
            ("updatedNumberScheduled", count_where(|target| target.old.is_none() && target.new.is_some())),
            ("numberAvailable", count_where(|target| target.is_available())),
            ("numberUnavailable", count_where(|target| !target.is_available())),
        ],
    );
}
