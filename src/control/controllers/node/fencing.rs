//! The fencing controller, which carries out the steps of [`fence::step`]. It removes a fenced pod when its volumes are
//! detached, and takes the fencing lease from a pod that cannot fail over.
//!
//! **Invariant:** the leader stops relying on a lease in the same write that tells the kubelet to stop enforcing it.

use objects::kinds::annotations::FENCING_LEASE_SECONDS;
use objects::typed::DecodeError;
use state::resource::{CLAIMS, CSI_DRIVERS, NODES, PODS, VOLUME_ATTACHMENTS, VOLUMES};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::failover::fence::{self, Step, UnfencedVolume, lease};
use crate::failover::timing::DETACH_POLL;
use crate::object::header::{AttachmentHeader, PodHeader};
use crate::object::{event, json, query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch, storage};

/// The controller that removes fenced pods, and fencing leases that are of no use.
pub const CONTROLLER: Controller = Controller {
    name: "fencing",
    watches: &[PODS, NODES, CLAIMS, VOLUMES, VOLUME_ATTACHMENTS, CSI_DRIVERS],
    keys,
    reconcile,
    resync,
};

fn is_managed(pod: &Record) -> bool {
    lease::duration(pod).is_some() || PodHeader::new(pod).is_fenced()
}

fn resync(state: &State) -> Vec<Key> {
    state.list(PODS, None).filter(|(_, pod)| is_managed(pod)).map(|(key, _)| key.clone()).collect()
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let Some(changed) = event.new.as_deref().or(event.old.as_deref()) else { return Vec::new() };
    let on_node = |node: &str| -> Vec<Key> {
        state.on_node(node).filter(|key| state.get(key).is_some_and(|pod| is_managed(pod))).cloned().collect()
    };
    let using = |claim: &Key| -> Vec<Key> {
        state.pods_with_claim(claim).filter(|(_, pod)| is_managed(pod)).map(|(key, _)| key.clone()).collect()
    };
    match Resource::of(&event.key) {
        PODS if is_managed(changed) => vec![event.key.clone()],
        NODES if query::changes(event, storage::node_can_fence) => on_node(&event.key.name),
        CLAIMS if query::changes(event, storage::volume_of) => using(&event.key),
        VOLUMES => storage::claim_of(changed).as_ref().map(using).unwrap_or_default(),
        VOLUME_ATTACHMENTS => on_node(AttachmentHeader::new(changed).node()),
        CSI_DRIVERS => resync(state),
        _ => Vec::new(),
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(pod) = state.get(key) else { return Ok(plan) };
    match fence::step(state, key, pod) {
        None => {}
        Some(Step::AwaitDetach) => plan.requeue_after(DETACH_POLL),
        Some(Step::Remove) => plan.writes.extend(lease::remove(key, pod, cx)),
        Some(Step::DropLease(unfenced)) => plan.writes.extend(drop_lease(state, key, pod, unfenced, cx)?),
    }
    Ok(plan)
}

fn drop_lease(
    state: &State,
    key: &Key,
    pod: &Record,
    unfenced: Option<UnfencedVolume>,
    cx: &mut ReconcileContext,
) -> Result<Option<WriteBatch>, DecodeError> {
    let warning = unfenced.map(|volume| format!("The pod will not fail over automatically, because {volume}"));
    let mut object = record::parse(pod)?;
    let source = ("node-controller", "NoIOFence");
    let recorded = warning.and_then(|message| event::warn_once(state, &object, source, &message, cx));
    json::remove_entry(&mut object, "metadata.annotations", FENCING_LEASE_SECONDS);
    Ok(write::update(key, pod, &object, cx).map(|update| update.and(recorded)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use objects::kinds::annotations::AT_MOST_ONCE;
    use serde_json::{Value, json};
    use state::resource::{DAEMON_SETS, STATEFUL_SETS};

    use super::*;
    use crate::failover::health::taints::OUT_OF_SERVICE;
    use crate::harness::{ControllerTestHarness, deployment, named, pod};

    /// Creates the StatefulSet `db` with one pod, and returns that pod.
    fn stateful_pod(world: &mut ControllerTestHarness, annotations: Value, has_local_claim: bool) -> Key {
        let mut spec = deployment("db", 1)["spec"].take();
        spec["template"]["metadata"]["annotations"] = annotations;
        if has_local_claim {
            let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
            spec["volumeClaimTemplates"] = json!([named("data", claim)]);
        }
        world.create(STATEFUL_SETS, named("db", spec));
        world.settle();
        PODS.key("default", "db-0")
    }

    fn record(world: &ControllerTestHarness, key: &Key) -> std::sync::Arc<Record> {
        world.state.get(key).expect("the pod exists").clone()
    }

    fn has_lease(world: &ControllerTestHarness, key: &Key) -> bool {
        lease::duration(&record(world, key)).is_some()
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
            let actual = (has_lease(&world, &key), lease::is_exclusive(&record(&world, &key)));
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
        world.create(DAEMON_SETS, named("agent", spec));
        let mut mirror = pod("static", json!({"nodeName": node}));
        mirror["metadata"]["annotations"] = json!({objects::kinds::annotations::MIRROR: "uid"});
        mirror["metadata"]["uid"] = "mirror".into();
        world.put(&mirror, &PODS.key("default", "static"));
        world.settle();
        power_off(&mut world, &key);
        let pods = Vec::from_iter(world.state.on_node(&node).map(|key| record(&world, key)));
        assert_eq!(pods.len(), 3);
        assert!(pods.iter().all(|pod| pod.header.deletion_ms == 0 && !PodHeader::new(pod).is_ready()));
    }
}
