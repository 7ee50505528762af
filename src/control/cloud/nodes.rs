//! What the cloud says of a node's machine: who and where it is, that it stops, that it is gone; and the route to its pods.
//!
//! **Invariant:** a machine counts as dead only when the cloud says so and its node is silent too. Credentials of another account
//! find no instance either.

use std::collections::BTreeSet;

use objects::meta;
use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use super::journal::{self, Phase};
use super::model::{Instance, Resource, Route, Shape};
use super::spec::{Group, Spec};
use super::{COMPONENT, Seen, digest, set_taint, warn};
use crate::controllers::node::end_lost;
use crate::json::Condition;
use crate::{Context, emit, eviction, grants, json, placement, record};

/// The taint with which a cloud's machine joins.
pub const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const SHUTDOWN: &str = "node.cloudprovider.kubernetes.io/shutdown";
pub(super) const POOL: &str = "hactl.io/pool";
const NO_NETWORK: &str = "NetworkUnavailable";

/// "" for a node that is none of the cloud's.
pub(super) fn instance_id(node: &Record) -> &str {
    emit::field(node, "spec.providerID")
}

pub(super) fn plan(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    let mut commands = Vec::new();
    for (key, present) in root.list("", "nodes", None) {
        let is_silent = seen.silent.contains_key(&key.name);
        if is_silent && seen.gone.contains(instance_id(present)) {
            commands.push(delete(root, key, present, cx));
            continue;
        }
        let is_its = |instance: &&Instance| ["", &instance.id].contains(&instance_id(present));
        let Some(instance) = seen.instance(&key.name).filter(is_its) else { continue };
        let mut node = record::parse(present);
        if instance_id(present).is_empty() && initialize(root, seen, instance, &mut node, cx).is_none() {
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
        limit_disks(&mut node, seen, &instance.machine_type);
        set_taint(&mut node, SHUTDOWN, instance.stopping);
        commands.extend(emit::update_spec(key, present, &mut node));
        // No budget keeps a machine running.
        let doomed = super::drain::guests(root, &key.name).filter(|_| instance.stopping);
        commands.extend(
            doomed.filter_map(|(key, pod)| emit::delete_with(key, pod, cx, |pod| eviction::note_target(pod, cx))),
        );
    }
    commands
}

/// The cloud's word is the fence: pods that run at most once go with the Node, without waiting for their grants to end.
fn delete(root: &State, key: &Key, present: &Record, cx: &mut Context) -> Command {
    let message = format!("Deleting node {} because its instance {} is gone", key.name, instance_id(present));
    let told = emit::tell(root, &record::parse(present), (COMPONENT, "DeletingNode"), &message, cx);
    let pods = root
        .on_node(&key.name)
        .filter_map(|key| Some((key, root.get(key).filter(|pod| grants::duration(pod).is_some())?)));
    pods.map(|(key, pod)| end_lost(key, pod, cx)).chain([told]).fold(emit::remove(key, present), emit::told)
}

/// `None` while the taints of its group cannot be known.
fn initialize(root: &State, seen: &Seen, instance: &Instance, node: &mut Value, cx: &Context) -> Option<()> {
    json::set(node, "spec.providerID", instance.id.as_str().into());
    locate(node, seen, &instance.zone, &instance.machine_type);
    if let Some(journal::Effect { resource: Resource::Pool(pool), owner, .. }) = journal::get(root, &instance.pool) {
        json::set_entry(node, "metadata.labels", POOL, instance.pool.as_str().into());
        enrol(node, (&owner, &Spec::of(root)?.groups.remove(&owner).unwrap_or_default()), pool.machine.spot);
    }
    if cx.settings.network.mode == "cloud" {
        let none = Condition { kind: NO_NETWORK, status: "True", reason: "NoRouteCreated", message: "" };
        json::set_condition(node, &none, "lastHeartbeatTime", &cx.time());
        crate::controllers::node::sync_taints(node, cx);
    }
    set_taint(node, UNINITIALIZED, false);
    Some(())
}

pub(super) fn locate(node: &mut Value, seen: &Seen, zone: &str, machine_type: &str) {
    let labels = [
        (placement::ZONE, zone),
        ("topology.kubernetes.io/region", &seen.cloud.region),
        ("node.kubernetes.io/instance-type", machine_type),
    ];
    for (label, value) in
        labels.into_iter().filter(|(_, value)| !value.is_empty() && objects::names::label_value(value).is_empty())
    {
        json::set_entry(node, "metadata.labels", label, value.into());
    }
}

pub(super) fn limit_disks(node: &mut Value, seen: &Seen, machine_type: &str) {
    if let Some(Ok(Shape { disks: disks @ 1.., .. })) = seen.shapes.get(machine_type) {
        json::set_entry(node, "metadata.labels", crate::storage::DISKS_MAX, disks.to_string().into());
    }
}

/// Gives a node what those of its group have.
pub(super) fn enrol(node: &mut Value, (name, group): (&str, &Group), spot: bool) {
    let own = [("hactl.io/group", name), ("hactl.io/capacity-type", if spot { "spot" } else { "on-demand" })];
    for (label, value) in group.labels.iter().map(|(label, value)| (label.as_str(), value.as_str())).chain(own) {
        json::set_entry(node, "metadata.labels", label, value.into());
    }
    for (key, value) in &group.taints {
        set_taint(node, key, false);
        json::list(node, "spec.taints").push(json!({"key": key, "value": value, "effect": "NoSchedule"}));
    }
}

pub(super) fn routes(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    if cx.settings.network.mode != "cloud" {
        return Vec::new();
    }
    let (known, mut wanted, mut commands) = (journal::all(root, "route"), BTreeSet::new(), Vec::new());
    for (key, present) in root.list("", "nodes", None) {
        let cidr = emit::field(present, "spec.podCIDR");
        if cidr.is_empty() || instance_id(present).is_empty() {
            continue;
        }
        // By its range, which the next node may have: then one effect follows the other.
        let name = format!("{}-route-{}", seen.cloud.cluster, digest(cidr));
        wanted.insert(name.clone());
        let Some(instance) = seen.instance(&key.name).filter(|instance| !instance.address.is_empty()) else { continue };
        let route = Resource::Route(Route { cidr: cidr.into(), target: instance.target() });
        let Some(effect) = known.get(&name).filter(|effect| effect.resource == route && effect.is_wanted()) else {
            commands.extend(journal::want(root, &name, route, cx));
            continue;
        };
        let mut node = record::parse(present);
        commands.extend(effect.trouble().and_then(|problem| warn(root, &node, problem, cx)));
        let (status, reason, message) = match effect.trouble() {
            None if effect.phase == Phase::Done => {
                ("False", "RouteCreated", format!("{cidr} is routed to {}", meta::name(&node)))
            }
            // That the cloud cannot be asked closes no node that has had its route.
            Some(problem) if json::condition_status(&node, NO_NETWORK) == "True" => {
                ("True", "NoRouteCreated", problem.to_string())
            }
            _ => continue,
        };
        if json::set_condition(
            &mut node,
            &Condition { kind: NO_NETWORK, status, reason, message: &message },
            "lastHeartbeatTime",
            &cx.time(),
        ) {
            commands.extend(emit::update(key, present, &node));
        }
    }
    commands
        .extend(known.keys().filter(|name| !wanted.contains(*name)).filter_map(|name| journal::unwant(root, name, cx)));
    commands
}
