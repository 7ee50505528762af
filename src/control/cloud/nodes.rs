//! Syncs Nodes with their cloud instances: sets provider ID, topology labels and addresses, taints Nodes that shut
//! down, deletes those that are gone, and manages the routes to their pods. The counterpart of Kubernetes' cloud node,
//! node lifecycle and route controllers.
//!
//! **Invariant:** a machine counts as dead only when the cloud says so and its node is also unresponsive, because
//! credentials of the wrong account would find no instance either.

use std::collections::BTreeSet;

use objects::meta;
use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use super::journal::{self, CloudResourcePhase};
use super::model::{CloudInstance, CloudResource, MachineTypeInfo, PodCidrRoute};
use super::spec::{CloudClusterSpec, NodeGroupSpec};
use super::{COMPONENT, ObservedCloudState, digest, set_taint, warn};
use crate::controllers::node::node_lifecycle::delete_orphaned_pod;
use crate::node::{fencing_lease, placement};
use crate::object::json::ConditionSpec;
use crate::object::{emit, json, record};
use crate::{ReconcileContext, eviction};

/// The taint that a cloud machine joins with, until the cloud controller has initialized its Node.
pub const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const SHUTDOWN: &str = "node.cloudprovider.kubernetes.io/shutdown";
pub(super) const POOL: &str = "hactl.io/pool";
const NO_NETWORK: &str = "NetworkUnavailable";

/// Returns a Node's `spec.providerID`, which is empty if the node is not a cloud instance.
pub(super) fn instance_id(node: &Record) -> &str {
    emit::field(node, "spec.providerID")
}

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<Command> {
    let mut commands = Vec::new();
    for (key, current) in state.list("", "nodes", None) {
        let is_unresponsive = observed.unresponsive_nodes.contains_key(&key.name);
        if is_unresponsive && observed.gone.contains(instance_id(current)) {
            commands.push(delete(state, key, current, cx));
            continue;
        }
        let matches_node = |instance: &&CloudInstance| ["", &instance.id].contains(&instance_id(current));
        let Some(instance) = observed.instance(&key.name).filter(matches_node) else { continue };
        let mut node = record::parse(current);
        if instance_id(current).is_empty() && initialize(state, observed, instance, &mut node, cx).is_none() {
            continue;
        }
        if node["status"]["addresses"].is_array() {
            let addresses = json::list(&mut node, "status.addresses");
            addresses.retain(|address| address["type"] != "ExternalIP");
            addresses.extend(
                (!instance.public_address.is_empty())
                    .then(|| json!({"type": "ExternalIP", "address": instance.public_address})),
            );
        }
        set_disk_limit_label(&mut node, observed, &instance.machine_type);
        set_taint(&mut node, SHUTDOWN, instance.stopping);
        commands.extend(emit::update_spec(key, current, &mut node));
        // Ignore disruption budgets, because they cannot keep a stopping machine running.
        let evicted = super::drain::evictable_pods(state, &key.name).filter(|_| instance.stopping);
        commands.extend(
            evicted.filter_map(|(key, pod)| {
                emit::delete_with(key, pod, cx, |pod| eviction::set_disruption_target(pod, cx))
            }),
        );
    }
    commands
}

/// Deletes a Node whose instance is gone. The cloud's confirmation acts as the fence, so at-most-once pods are ended
/// with the Node without waiting for their fencing leases to expire.
fn delete(state: &State, key: &Key, current: &Record, cx: &mut ReconcileContext) -> Command {
    let message = format!("Deleting node {} because its instance {} is gone", key.name, instance_id(current));
    let event = emit::record_normal_event(state, &record::parse(current), (COMPONENT, "DeletingNode"), &message, cx);
    let pods = state
        .on_node(&key.name)
        .filter_map(|key| Some((key, state.get(key).filter(|pod| fencing_lease::duration(pod).is_some())?)));
    pods.map(|(key, pod)| delete_orphaned_pod(key, pod, cx))
        .chain([event])
        .fold(emit::remove(key, current), emit::combine)
}

/// Sets the provider ID, labels and taints of a new cloud Node. Returns `None` while its group's taints are unknown
/// because there is no valid spec.
fn initialize(
    state: &State,
    observed: &ObservedCloudState,
    instance: &CloudInstance,
    node: &mut Value,
    cx: &ReconcileContext,
) -> Option<()> {
    json::set(node, "spec.providerID", instance.id.as_str().into());
    set_topology_labels(node, observed, &instance.zone, &instance.machine_type);
    if let Some(journal::CloudJournalEntry { resource: CloudResource::Pool(pool), owner, .. }) =
        journal::get(state, &instance.pool)
    {
        json::set_entry(node, "metadata.labels", POOL, instance.pool.as_str().into());
        apply_group(
            node,
            (&owner, &CloudClusterSpec::from_state(state)?.groups.remove(&owner).unwrap_or_default()),
            pool.machine.spot,
        );
    }
    if cx.settings.network.mode == "cloud" {
        let none = ConditionSpec { kind: NO_NETWORK, status: "True", reason: "NoRouteCreated", message: "" };
        json::set_condition(node, &none, "lastHeartbeatTime", &cx.time());
        crate::controllers::node::node_lifecycle::sync_taints(node, cx);
    }
    set_taint(node, UNINITIALIZED, false);
    Some(())
}

pub(super) fn set_topology_labels(node: &mut Value, observed: &ObservedCloudState, zone: &str, machine_type: &str) {
    let labels = [
        (placement::ZONE, zone),
        ("topology.kubernetes.io/region", &observed.cloud.region),
        ("node.kubernetes.io/instance-type", machine_type),
    ];
    for (label, value) in
        labels.into_iter().filter(|(_, value)| !value.is_empty() && objects::names::label_value(value).is_empty())
    {
        json::set_entry(node, "metadata.labels", label, value.into());
    }
}

pub(super) fn set_disk_limit_label(node: &mut Value, observed: &ObservedCloudState, machine_type: &str) {
    if let Some(Ok(MachineTypeInfo { disks: disks @ 1.., .. })) = observed.machine_types.get(machine_type) {
        json::set_entry(node, "metadata.labels", crate::storage::MAX_DISKS_LABEL, disks.to_string().into());
    }
}

/// Adds the labels and taints of its node group to a Node.
pub(super) fn apply_group(node: &mut Value, (name, group): (&str, &NodeGroupSpec), spot: bool) {
    let own = [("hactl.io/group", name), ("hactl.io/capacity-type", if spot { "spot" } else { "on-demand" })];
    for (label, value) in group.labels.iter().map(|(label, value)| (label.as_str(), value.as_str())).chain(own) {
        json::set_entry(node, "metadata.labels", label, value.into());
    }
    for (key, value) in &group.taints {
        set_taint(node, key, false);
        json::list(node, "spec.taints").push(json!({"key": key, "value": value, "effect": "NoSchedule"}));
    }
}

pub(super) fn reconcile_routes(
    state: &State,
    observed: &ObservedCloudState,
    cx: &mut ReconcileContext,
) -> Vec<Command> {
    if cx.settings.network.mode != "cloud" {
        return Vec::new();
    }
    let (known, mut wanted, mut commands) = (journal::all(state, "route"), BTreeSet::new(), Vec::new());
    for (key, current) in state.list("", "nodes", None) {
        let cidr = emit::field(current, "spec.podCIDR");
        if cidr.is_empty() || instance_id(current).is_empty() {
            continue;
        }
        // Name the route after its CIDR, which a later node may reuse. Both then share one journal entry, so their
        // operations are ordered.
        let name = format!("{}-route-{}", observed.cloud.cluster, digest(cidr));
        wanted.insert(name.clone());
        let Some(instance) = observed.instance(&key.name).filter(|instance| !instance.address.is_empty()) else {
            continue;
        };
        let route = CloudResource::Route(PodCidrRoute { cidr: cidr.into(), target: instance.target() });
        let Some(effect) = known.get(&name).filter(|effect| effect.resource == route && effect.is_wanted()) else {
            commands.extend(journal::ensure(state, &name, route, cx));
            continue;
        };
        let mut node = record::parse(current);
        commands.extend(effect.failure().and_then(|problem| warn(state, &node, problem, cx)));
        let (status, reason, message) = match effect.failure() {
            None if effect.phase == CloudResourcePhase::Done => {
                ("False", "RouteCreated", format!("{cidr} is routed to {}", meta::name(&node)))
            }
            // A cloud error does not mark a node as NetworkUnavailable once it has had its route.
            Some(problem) if json::condition_status(&node, NO_NETWORK) == "True" => {
                ("True", "NoRouteCreated", problem.to_string())
            }
            _ => continue,
        };
        if json::set_condition(
            &mut node,
            &ConditionSpec { kind: NO_NETWORK, status, reason, message: &message },
            "lastHeartbeatTime",
            &cx.time(),
        ) {
            commands.extend(emit::update(key, current, &node));
        }
    }
    commands.extend(
        known
            .keys()
            .filter(|name| !wanted.contains(*name))
            .filter_map(|name| journal::mark_for_deletion(state, name, cx)),
    );
    commands
}
