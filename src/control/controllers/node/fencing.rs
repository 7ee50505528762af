//! Removes the fencing lease from pods that are pinned to their node by a volume, so that losing the masters no longer
//! stops them. No second instance of such a pod could start anyway.
//!
//! **Invariant:** the leader stops relying on a lease in the same write that tells the kubelet to stop enforcing it.

use k8s_openapi::api::core::v1::Pod;
use objects::kinds::annotations::FENCING_LEASE_SECONDS;
use objects::typed::{self, DecodeError, TypedApiObject};
use state::{Key, State};

use crate::node::fencing_lease;
use crate::object::record;
use crate::{Controller, ReconcileContext, ReconcilePlan, storage};

/// The controller that removes fencing leases from pods that do not need one.
pub const CONTROLLER: Controller = Controller {
    name: "fencing",
    watches: &[("", "pods")],
    keys: |_, event| Vec::from_iter(event.new.as_deref().and_then(fencing_lease::duration).map(|_| event.key.clone())),
    reconcile,
    resync: |state| {
        let fenced = state.list("", "pods", None).filter(|(_, pod)| fencing_lease::duration(pod).is_some());
        fenced.map(|(key, _)| key.clone()).collect()
    },
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|pod| fencing_lease::duration(pod).is_some()) else { return Ok(plan) };
    if !storage::is_pinned(state, current, &current.header.node) {
        return Ok(plan);
    }

    let mut pod: TypedApiObject<Pod> = record::read(current)?;
    typed::remove_annotation(&mut pod.edit().metadata, FENCING_LEASE_SECONDS);
    if let Some(object) = pod.changed() {
        plan.update(key, current, &object, cx);
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use objects::kinds::annotations::AT_MOST_ONCE;
    use serde_json::{Value, json};
    use state::Record;

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment, named, pod};
    use crate::node::taints::OUT_OF_SERVICE;
    use crate::object::header::PodHeader;
    use crate::object::json;

    /// Creates the StatefulSet `db` with one pod, and returns that pod.
    fn stateful_pod(world: &mut ControllerTestHarness, annotations: Value, has_local_claim: bool) -> Key {
        let mut spec = deployment("db", 1)["spec"].take();
        spec["template"]["metadata"]["annotations"] = annotations;
        if has_local_claim {
            let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
            spec["volumeClaimTemplates"] = json!([named("data", claim)]);
        }
        world.create("apps", "statefulsets", named("db", spec));
        world.settle();
        Key::new("", "pods", "default", "db-0")
    }

    fn record(world: &ControllerTestHarness, key: &Key) -> std::sync::Arc<Record> {
        world.state.get(key).expect("the pod exists").clone()
    }

    fn is_fenced(world: &ControllerTestHarness, key: &Key) -> bool {
        fencing_lease::duration(&record(world, key)).is_some()
    }

    /// Powers off the pod's machine, lets an hour pass, and returns the node's key.
    fn power_off(world: &mut ControllerTestHarness, key: &Key) -> Key {
        let node = record(world, key).header.node.clone();
        world.dead_nodes.insert(node.clone());
        world.observe(&node, 6_000, Some(false));
        world.advance(Duration::from_secs(3600));
        Key::node(node)
    }

    #[test]
    fn only_a_pod_that_opts_in_and_could_move_is_fenced() {
        for (annotations, has_local_claim, fenced, exclusive) in [
            (json!({}), false, false, false),
            (json!({}), true, false, false),
            (json!({AT_MOST_ONCE: "true"}), false, true, true),
            (json!({FENCING_LEASE_SECONDS: "60"}), false, true, true),
            (json!({AT_MOST_ONCE: "true"}), true, false, true),
        ] {
            let mut world = ControllerTestHarness::with_nodes(2);
            let key = stateful_pod(&mut world, annotations.clone(), has_local_claim);
            let actual = (is_fenced(&world, &key), fencing_lease::is_exclusive(&record(&world, &key)));
            assert_eq!(actual, (fenced, exclusive), "{annotations}, local claim: {has_local_claim}");
            world.settle_and_verify();
        }
    }

    #[test]
    fn a_default_stateful_pod_waits_for_its_dead_node_until_the_out_of_service_taint() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let key = stateful_pod(&mut world, json!({}), false);
        let node = power_off(&mut world, &key);
        let waiting = record(&world, &key);
        assert!(waiting.header.node == node.name && waiting.header.deletion_ms != 0);
        let taint = json!({"key": OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"});
        world.edit(&node, |node| json::list(node, "spec.taints").push(taint));
        world.settle_and_verify();
        let moved = record(&world, &key);
        assert!(moved.header.node != node.name && PodHeader::new(&moved).is_ready());
    }

    #[test]
    fn the_out_of_service_taint_does_not_force_delete_pods_of_a_ready_node() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let key = stateful_pod(&mut world, json!({}), false);
        let before = record(&world, &key);
        world.dead_nodes.insert(before.header.node.clone());
        let taints = json!([{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]);
        world.change(&Key::node(&before.header.node), "spec.taints", taints);
        world.advance(Duration::from_secs(3600));
        assert_eq!(record(&world, &key).header.uid, before.header.uid);
    }

    #[test]
    fn pods_that_nothing_could_replace_are_never_evicted_from_a_dead_node() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let key = stateful_pod(&mut world, json!({}), true);
        let node = record(&world, &key).header.node.clone();
        let mut spec = deployment("agent", 0)["spec"].take();
        json::remove(&mut spec, "replicas");
        world.create("apps", "daemonsets", named("agent", spec));
        let mut mirror = pod("static", json!({"nodeName": node}));
        mirror["metadata"]["annotations"] = json!({objects::kinds::annotations::MIRROR: "uid"});
        mirror["metadata"]["uid"] = "mirror".into();
        world.put(&mirror, &Key::new("", "pods", "default", "static"));
        world.settle();
        power_off(&mut world, &key);
        let pods = Vec::from_iter(world.state.on_node(&node).map(|key| record(&world, key)));
        assert_eq!(pods.len(), 3);
        assert!(pods.iter().all(|pod| pod.header.deletion_ms == 0 && !PodHeader::new(pod).is_ready()));
    }
}
