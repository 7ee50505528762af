//! Syncs Nodes with their cloud instances: sets provider ID, topology labels and addresses, taints Nodes that shut
//! down, deletes those that are gone, and manages the routes to their pods. The counterpart of Kubernetes' cloud node,
//! node lifecycle and route controllers.
//!
//! **Invariant:** a machine counts as dead only when the cloud says so and its node is also unresponsive, because
//! credentials of the wrong account would find no instance either.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, NodeAddress, Taint};
use objects::typed::{self, set_label};
use state::resource::NODES;
use state::{Key, Record, State};

use super::spec::{CloudClusterSpec, NodeGroupSpec};
use super::{COMPONENT, ObservedCloudState, digest, read_or_warn, set_taint, taints, warn};
use crate::cloud_resources::journal::{self, CloudResourcePhase};
use crate::cloud_resources::model::{CloudInstance, DesiredCloudResource, MachineTypeInfo, PodCidrRoute};
use crate::failover::fence::lease;
use crate::failover::replica::pod_deletion::delete_orphaned_pod;
use crate::maintenance::{self, drain};
use crate::node::placement;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::NodeHeader;
use crate::object::{event, write};
use crate::{ReconcileContext, WriteBatch};

/// The taint that a cloud machine joins with, until the cloud controller has initialized its Node.
pub const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const SHUTDOWN: &str = "node.cloudprovider.kubernetes.io/shutdown";
pub(super) const POOL: &str = "hactl.io/pool";
const NO_NETWORK: &str = "NetworkUnavailable";

/// Returns a Node's `spec.providerID`, which is empty if the node is not a cloud instance.
pub(super) fn instance_id(node: &Record) -> &str {
    NodeHeader::new(node).provider_id()
}

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    let mut writes = Vec::new();
    for (key, current) in state.list(NODES, None) {
        let is_unresponsive = observed.unresponsive_nodes.contains_key(&key.name);
        if is_unresponsive && observed.gone.contains(instance_id(current)) {
            writes.push(delete(state, key, current, cx));
            continue;
        }
        let matches_node = |instance: &&CloudInstance| ["", &instance.id].contains(&instance_id(current));
        let Some(instance) = observed.instance(&key.name).filter(matches_node) else { continue };
        let Some(mut node) = read_or_warn::<Node>(state, current, &mut writes, cx) else { continue };
        if instance_id(current).is_empty() && initialize(state, observed, instance, node.edit(), cx).is_none() {
            continue;
        }
        if let Some(addresses) = node.edit().status.as_mut().and_then(|status| status.addresses.as_mut()) {
            addresses.retain(|address| address.type_ != "ExternalIP");
            if !instance.public_address.is_empty() {
                addresses.push(NodeAddress { type_: "ExternalIP".into(), address: instance.public_address.clone() });
            }
        }
        set_disk_limit_label(node.edit(), observed, &instance.machine_type);
        set_taint(node.edit(), SHUTDOWN, instance.stopping);
        writes.extend(node.changed().and_then(|mut node| write::update_spec(key, current, &mut node, cx)));
        if instance.stopping {
            // Ignore disruption budgets, because they cannot keep a stopping machine running. It may be started again.
            let leaving = drain::workload_pods(state, &key.name).filter(|(key, pod)| drain::may_leave(state, key, pod));
            writes.extend(leaving.filter_map(|(key, pod)| maintenance::deletion(state, key, pod, cx)));
        }
    }
    writes
}

/// Deletes a Node whose instance is gone. The cloud's confirmation acts as the fence, so at-most-once pods are ended
/// with the Node without waiting for their fencing leases to expire.
fn delete(state: &State, key: &Key, current: &Record, cx: &mut ReconcileContext) -> WriteBatch {
    let message = format!("Deleting node {} because its instance {} is gone", key.name, instance_id(current));
    let event = event::subject(key, current, cx)
        .and_then(|node| event::record_normal_event(state, &node, (COMPONENT, "DeletingNode"), &message, cx));
    let pods = state
        .on_node(&key.name)
        .filter_map(|key| Some((key, state.get(key).filter(|pod| lease::duration(pod).is_some())?)));
    pods.map(|(key, pod)| delete_orphaned_pod(key, pod, cx))
        .chain([event])
        .fold(write::remove(key, current), WriteBatch::and)
}

/// Sets the provider ID, labels and taints of a new cloud Node. Returns `None` while its group's taints are unknown
/// because there is no valid spec.
fn initialize(
    state: &State,
    observed: &ObservedCloudState,
    instance: &CloudInstance,
    node: &mut Node,
    cx: &ReconcileContext,
) -> Option<()> {
    node.spec.get_or_insert_default().provider_id = Some(instance.id.clone());
    set_topology_labels(node, observed, &instance.zone, &instance.machine_type);
    if let Some(journal::JournalEntry { resource: DesiredCloudResource::Pool(pool), owner, .. }) =
        journal::get(state, &instance.pool)
    {
        set_label(&mut node.metadata, POOL, &instance.pool);
        apply_group(
            node,
            (&owner, &CloudClusterSpec::from_state(state)?.groups.remove(&owner).unwrap_or_default()),
            pool.machine.spot,
        );
    }
    if cx.settings.network.mode == "cloud" {
        let none = StatusConditionFields {
            kind: NO_NETWORK,
            status: ConditionStatus::True,
            reason: "NoRouteCreated",
            message: "",
        };
        set_condition(node, &none, cx);
        crate::failover::health::taints::sync_taints(node, cx);
    }
    set_taint(node, UNINITIALIZED, false);
    Some(())
}

/// Sets a condition of a Node, and its `lastHeartbeatTime` if it changes.
fn set_condition(node: &mut Node, desired: &StatusConditionFields<'_>, cx: &ReconcileContext) {
    if let Some(condition) = conditions::set(&mut node.status.get_or_insert_default().conditions, desired, cx.now) {
        condition.last_heartbeat_time = Some(typed::time(cx.now));
    }
}

/// Labels a Node with its zone, region and machine type, omitting those that are not valid label values.
pub(super) fn set_topology_labels(node: &mut Node, observed: &ObservedCloudState, zone: &str, machine_type: &str) {
    let labels = [
        (placement::ZONE, zone),
        ("topology.kubernetes.io/region", &observed.cloud.region),
        ("node.kubernetes.io/instance-type", machine_type),
    ];
    for (label, value) in
        labels.into_iter().filter(|(_, value)| !value.is_empty() && objects::names::label_value(value).is_empty())
    {
        set_label(&mut node.metadata, label, value);
    }
}

/// Labels a Node with the number of disks that its machine type can attach, if there is a limit.
pub(super) fn set_disk_limit_label(node: &mut Node, observed: &ObservedCloudState, machine_type: &str) {
    if let Some(Ok(MachineTypeInfo { disks: disks @ 1.., .. })) = observed.machine_types.get(machine_type) {
        set_label(&mut node.metadata, crate::storage::MAX_DISKS_LABEL, disks.to_string());
    }
}

/// Adds the labels and taints of its node group to a Node.
pub(super) fn apply_group(node: &mut Node, (name, group): (&str, &NodeGroupSpec), spot: bool) {
    let own = [("hactl.io/group", name), ("hactl.io/capacity-type", if spot { "spot" } else { "on-demand" })];
    for (label, value) in group.labels.iter().map(|(label, value)| (label.as_str(), value.as_str())).chain(own) {
        set_label(&mut node.metadata, label, value);
    }
    for (key, value) in &group.taints {
        set_taint(node, key, false);
        let key = key.clone();
        let value = Some(value.clone());
        taints(node).push(Taint { key, value, effect: "NoSchedule".into(), time_added: None });
    }
}

pub(super) fn reconcile_routes(
    state: &State,
    observed: &ObservedCloudState,
    cx: &mut ReconcileContext,
) -> Vec<WriteBatch> {
    if cx.settings.network.mode != "cloud" {
        return Vec::new();
    }
    let known = journal::all(state, "route");
    let mut wanted = BTreeSet::new();
    let mut writes = Vec::new();
    for (key, current) in state.list(NODES, None) {
        let cidr = NodeHeader::new(current).pod_cidr();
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
        let route = DesiredCloudResource::Route(PodCidrRoute { cidr: cidr.into(), target: instance.target() });
        let Some(effect) = known.get(&name).filter(|effect| effect.resource == route && effect.is_wanted()) else {
            writes.extend(journal::ensure(state, &name, route, cx));
            continue;
        };
        let Some(mut node) = read_or_warn::<Node>(state, current, &mut writes, cx) else { continue };
        writes.extend(effect.failure().and_then(|problem| warn(state, node.raw(), problem, cx)));
        let has_no_route =
            node.status.as_ref().is_some_and(|status| conditions::is_true(&status.conditions, NO_NETWORK));
        let (status, reason, message) = match effect.failure() {
            None if effect.phase == CloudResourcePhase::Done => {
                (ConditionStatus::False, "RouteCreated", format!("{cidr} is routed to {}", key.name))
            }
            // A cloud error does not mark a node as NetworkUnavailable once it has had its route.
            Some(problem) if has_no_route => (ConditionStatus::True, "NoRouteCreated", problem.to_string()),
            _ => continue,
        };
        set_condition(node.edit(), &StatusConditionFields { kind: NO_NETWORK, status, reason, message: &message }, cx);
        writes.extend(node.changed().and_then(|node| write::update_status(key, current, &node, cx)));
    }
    writes.extend(
        known
            .keys()
            .filter(|name| !wanted.contains(*name))
            .filter_map(|name| journal::mark_for_deletion(state, name, cx)),
    );
    writes
}
