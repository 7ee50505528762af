//! As many pods as a ReplicaSet or ReplicationController says: makes them, deletes the ones too many, and counts them.
//!
//! Scheduling, restarting and the order of a rollout are others' work.
//!
//! **Invariant:** a pod counts until it is finished or marked deleted, whatever its node does; a replacement is made
//! only then, and a key is planned again only when its last plan is in the root, so no pod is made twice. One that runs at most
//! once keeps its place until it has stopped.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use objects::{meta, selector::LabelSelector};
use serde_json::Value;
use state::{Key, Record, State};

use super::keys_of;
use super::workload::{self, Owned, Workload};
use crate::emit::{self, is_active, is_ready};
use crate::{Context, Plan, Row, grants, json};

const SETS: (&str, &str) = ("apps", "replicasets");
const CONTROLLERS: (&str, &str) = ("", "replicationcontrollers");
/// The end of another's pod wakes no set.
const PREDECESSORS_AGAIN: std::time::Duration = std::time::Duration::from_secs(1);

pub const ROW: Row = Row {
    name: "replicaset",
    watches: &[SETS, ("", "pods")],
    keys: |root, event| workload::keys(root, event, SETS),
    plan: |root, key, cx| plan(root, key, "replicaset-controller", cx),
    resync: |root| keys_of(root, SETS.0, SETS.1),
};

pub const OF_CONTROLLERS: Row = Row {
    name: "replicationcontroller",
    watches: &[CONTROLLERS, ("", "pods")],
    keys: |root, event| workload::keys(root, event, CONTROLLERS),
    plan: |root, key, cx| plan(root, key, "replication-controller", cx),
    resync: |root| keys_of(root, CONTROLLERS.0, CONTROLLERS.1),
};

fn plan(root: &State, key: &Key, component: &'static str, cx: &mut Context) -> Plan {
    let Some(mut set) = Workload::read(root, key, component, cx) else { return Plan::default() };
    let mut pods = set.claim(("", "pods"), |_| true);
    let stopping = pods.iter().filter(|(_, pod)| !is_active(pod) && grants::is_exclusive(pod)).count();
    pods.retain(|(_, pod)| is_active(pod));
    let (wanted, mut made) = (json::size(&set.object, "spec.replicas"), Ok(()));
    if set.is_alive() && pods.len() > wanted {
        victims(root, &set.object, &pods, pods.len() - wanted).into_iter().for_each(|pod| set.delete(pod));
    } else if set.is_alive() && wanted > 0 && set.may_start(!pods.is_empty()) && pods.len() < wanted {
        let others = predecessors(&set);
        if others > 0 {
            set.plan.look_again(PREDECESSORS_AGAIN);
        }
        let mut missing = pods.len() + stopping + others..wanted;
        while made.is_ok() && set.has_room() && missing.next().is_some() {
            made = create_pod(&mut set);
        }
    }
    note_failure(&mut set, made.err());
    let labels = LabelSelector::from_map(&meta::labels(&set.object["spec"]["template"]));
    let counts = [
        ("fullyLabeledReplicas", pods.iter().filter(|(_, pod)| emit::is_selected(&labels, pod)).count()),
        ("readyReplicas", pods.iter().filter(|(_, pod)| is_ready(pod)).count()),
        ("availableReplicas", pods.iter().filter(|(_, pod)| set.is_available(pod)).count()),
    ];
    set.count(&[("replicas", pods.len())], &counts);
    set.finish()
}

/// Of a set whose pods run at most once: how many pods of a deleted set in its place may still run.
fn predecessors(own @ Workload { root, object: set, .. }: &Workload<'_>) -> usize {
    fn is_abandoned(root: &State, object: &Record, levels: u8) -> bool {
        let owner = emit::controller_of(object).map(|uid| root.get(root.by_uid(uid)?));
        levels > 0 && owner.is_some_and(|owner| owner.is_none_or(|owner| is_abandoned(root, owner, levels - 1)))
    }
    if !crate::grants::is_asked_for(set) {
        return 0;
    }
    let mut selector = own.selector();
    selector.requirements.retain(|one| one.key != "pod-template-hash");
    let pods = emit::selected(root, ("", "pods"), meta::namespace(set), &selector);
    let others = pods.iter().filter(|(_, pod)| emit::controller_of(pod) != Some(meta::uid(set)));
    // Its set is gone, or that set's Deployment.
    others.filter(|(_, pod)| grants::is_exclusive(pod) && is_abandoned(root, pod, 2)).count()
}

fn create_pod(set: &mut Workload<'_>) -> Result<(), String> {
    let pod = set.pod(None, &format!("{}-", set.key.name));
    let message = format!("Created pod: {}", meta::name(&pod));
    let mut command = set.making(("", "pods"), pod)?;
    // Were it made smaller meanwhile, another set could have their places by now.
    command.expects.extend(
        grants::is_asked_for(&set.object).then(|| state::Expect::revision(set.key.clone(), set.present.revision)),
    );
    set.push(command, "SuccessfulCreate", &message);
    Ok(())
}

/// Says that pods cannot be made, once per reason; takes it back when they can.
fn note_failure(set: &mut Workload<'_>, failure: Option<String>) {
    let Some(message) = failure else { return json::drop_condition(&mut set.object, "ReplicaFailure") };
    let condition =
        json::Condition { kind: "ReplicaFailure", status: "True", reason: "FailedCreate", message: &message };
    json::set_condition(&mut set.object, &condition, "", &set.cx.time());
    set.warn("FailedCreate", &format!("Error creating: {message}"));
    set.plan.look_again(workload::RETRY);
}

/// The pods that go first: unscheduled, pending, not ready, cheap by annotation, doubled up on a node with the pods of
/// the same Deployment, ready for a shorter time, restarted more often, younger.
fn victims<'a>(root: &State, set: &Value, pods: &[Owned<'a>], count: usize) -> Vec<Owned<'a>> {
    if count == pods.len() {
        return pods.to_vec();
    }
    let mut ranked: Vec<_> = pods
        .iter()
        .map(|&(key, pod)| {
            let phase = match emit::field(pod, "status.phase") {
                "Pending" | "" => 0,
                "Unknown" => 1,
                _ => 2,
            };
            let ready = is_ready(pod);
            let [cost, since, restarts] =
                ["deletion-cost", "ready-since", "restarts"].map(|name| emit::number(pod, name));
            let worth = (!pod.header.node.is_empty(), phase, ready, cost);
            let age = (Reverse(since), Reverse(restarts), Reverse(pod.header.creation_ms));
            (worth, Reverse(0), age, key, pod)
        })
        .collect();
    ranked.sort_by(|a, b| (&a.0, &a.2, a.3).cmp(&(&b.0, &b.2, b.3)));
    // The one of a node that would be kept longest is its first, the next one doubles it: so each node keeps its share.
    let mut kept = siblings_per_node(root, set);
    for (_, doubled, _, _, pod) in ranked.iter_mut().rev() {
        let on_node = kept.entry(pod.header.node.as_str()).or_insert(0);
        *on_node += 1;
        *doubled = Reverse(*on_node);
    }
    ranked.sort_by(|a, b| (&a.0, &a.1, &a.2, a.3).cmp(&(&b.0, &b.1, &b.2, b.3)));
    ranked.into_iter().take(count).map(|(_, _, _, key, pod)| (key, pod)).collect()
}

/// How many active pods of the other sets of this set's Deployment each node has.
fn siblings_per_node<'a>(root: &'a State, set: &Value) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    let Some(owner) = meta::controller(set) else { return counts };
    let siblings = root.owned_by(&owner.uid).filter(|key| key.resource == "replicasets");
    for sibling in siblings.filter_map(|key| root.get(key)).filter(|sibling| sibling.header.uid != meta::uid(set)) {
        for (_, pod) in emit::controlled(root, &sibling.header.uid, "pods").filter(|(_, pod)| is_active(pod)) {
            *counts.entry(pod.header.node.as_str()).or_insert(0) += 1;
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{World, pod};

    fn set(replicas: i64) -> Value {
        json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": { "name": "web", "namespace": "default" },
            "spec": {
                "replicas": replicas,
                "selector": { "matchLabels": { "app": "web" } },
                "template": {
                    "metadata": { "labels": { "app": "web" } },
                    "spec": { "containers": [{ "name": "c", "image": "image:1" }] },
                },
            },
        })
    }

    fn running(replicas: i64, nodes: usize) -> (World, Key) {
        let mut world = World::with_nodes(nodes);
        let key = world.create("apps", "replicasets", set(replicas));
        world.settle_quietly();
        (world, key)
    }

    #[test]
    fn pods_are_made_counted_and_replaced() {
        let (mut world, key) = running(2, 1);
        let pods = world.pods();
        assert_eq!(pods.len(), 2);
        let (name, first) = (&pods[0].0, world.object(&pods[0].0));
        assert!(name.name.starts_with("web-") && name.name.len() == "web-".len() + 5, "{name}");
        assert_eq!(meta::controller(&first).expect("owned").uid, meta::uid(&world.object(&key)));
        world.delete(name);
        let mut failed = world.object(&pods[1].0);
        json::set(&mut failed, "status.phase", "Failed".into());
        world.put(&failed, &pods[1].0);
        world.settle_quietly();
        assert_eq!(world.pods().len(), 2);
        assert!(world.root.get(&pods[1].0).is_some(), "a failed pod is replaced and kept for its logs");
        let status = &world.object(&key)["status"];
        assert_eq!(json::count(status, "availableReplicas"), 2);
        assert_eq!(json::count(status, "fullyLabeledReplicas"), 2);
    }

    #[test]
    fn orphans_are_adopted_and_strangers_let_go() {
        let mut world = World::with_nodes(1);
        let orphan = world.create("", "pods", {
            let mut orphan = pod("orphan", json!({}));
            orphan["metadata"]["labels"] = json!({ "app": "web" });
            orphan
        });
        let key = world.create("apps", "replicasets", set(2));
        world.settle_quietly();
        assert_eq!(world.pods().len(), 2, "the orphan is one of them");
        let uid = meta::uid(&world.object(&key)).to_owned();
        assert_eq!(meta::controller(&world.object(&orphan)).expect("adopted").uid, uid);
        let mut stranger = world.object(&orphan);
        stranger["metadata"]["labels"] = json!({ "app": "other" });
        world.put(&stranger, &orphan);
        world.settle_quietly();
        assert_eq!(meta::controller(&world.object(&orphan)), None);
        assert_eq!(world.pods().len(), 3);
    }

    #[test]
    fn victims_go_in_order() {
        let (mut world, key) = running(4, 2);
        let pods: Vec<Key> = world.pods().into_iter().map(|(key, _)| key).collect();
        let spoil = |world: &mut World, key: &Key, change: &dyn Fn(&mut Value)| {
            let mut pod = world.object(key);
            change(&mut pod);
            world.put(&pod, key);
        };
        spoil(&mut world, &pods[2], &|pod| {
            json::set_entry(pod, "metadata.annotations", "controller.kubernetes.io/pod-deletion-cost", "-5".into())
        });
        spoil(&mut world, &pods[3], &|pod| {
            let condition = json::Condition { kind: "Ready", status: "False", reason: "", message: "" };
            json::set_condition(pod, &condition, "", "2026-01-02T03:04:06Z");
        });
        let set = world.object(&key);
        let present: Vec<_> = pods.iter().map(|key| (key, world.root.get(key).expect("there"))).collect();
        let order: Vec<&Key> = victims(&world.root, &set, &present, 2).into_iter().map(|(key, _)| key).collect();
        assert_eq!(order, [&pods[3], &pods[2]], "not ready before cheap before the others");
    }

    #[test]
    fn each_node_keeps_its_share() {
        let (mut world, key) = running(9, 2);
        world.edit(&key, |set| set["spec"]["replicas"] = 4.into());
        world.settle_quietly();
        let on = |node: &str| world.pods().iter().filter(|(_, pod)| pod.header.node == node).count();
        assert_eq!((on("node-1"), on("node-2")), (2, 2));
    }
}
