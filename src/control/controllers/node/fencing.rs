//! Removes the fencing lease from pods that do not need one, so that losing the masters no longer stops them:
//!
//! - pods that an earlier build fenced by default, because they belong to a StatefulSet or have a ReadWriteOnce claim;
//! - pods that are pinned to their node by a volume, where no second instance could start anyway.
//!
//! **Invariant:** the leader stops relying on a lease in the same write that tells the kubelet to stop enforcing it.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use objects::kinds::annotations::{AT_MOST_ONCE, FENCING_LEASE_SECONDS, FENCING_OPT_IN};
use objects::meta;
use objects::typed::{self, DecodeError, TypedApiObject};
use serde_json::Value;
use state::{Key, Record, State};

use crate::node::fencing_lease;
use crate::object::{quarantine, query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan, storage};

/// Raising the state version causes no event, so it is polled during an upgrade.
const VERSION_POLL_INTERVAL: Duration = Duration::from_secs(1);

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
    // An older master would stop renewing the lease while an older kubelet still enforces it.
    if state.version() < fencing_lease::OPT_IN_VERSION {
        plan.requeue_after(VERSION_POLL_INTERVAL);
        return Ok(plan);
    }
    let mut pod: TypedApiObject<Pod> = record::read(current)?;
    let has_opted_in = has_opted_in(state, current, &pod);
    let metadata = &mut pod.edit().metadata;
    if has_opted_in {
        typed::set_annotation(metadata, FENCING_OPT_IN, "true");
    } else {
        typed::remove_annotation(metadata, AT_MOST_ONCE);
    }
    if !has_opted_in || storage::is_pinned(state, current, &current.header.node) {
        typed::remove_annotation(metadata, FENCING_LEASE_SECONDS);
    }
    if let Some(object) = pod.changed() {
        plan.update(key, current, &object, cx);
    }
    Ok(plan)
}

/// Whether the user set the annotation. Earlier builds left no marker, so for their pods the template or the field
/// manager decides.
fn has_opted_in(state: &State, current: &Record, pod: &TypedApiObject<Pod>) -> bool {
    // The owner can be of any kind, so its template is read from JSON.
    let owner = query::controller_of(current).and_then(|uid| state.get(state.by_uid(uid)?));
    if owner.is_some_and(|owner| quarantine::contains(owner)) {
        return true;
    }
    let template = owner.map(|owner| record::parse(owner)["spec"]["template"].take()).unwrap_or_default();
    let was_set_by_user = |annotation: &str| {
        let path = ["f:metadata", "f:annotations", &format!("f:{annotation}")];
        let mut managed =
            typed::items(&pod.metadata.managed_fields).iter().filter_map(|entry| entry.fields_v1.as_ref());
        let in_template = meta::at(&template, &["metadata", "annotations", annotation]).and_then(Value::as_str);
        in_template.is_some_and(|value| value != "false") || managed.any(|fields| meta::at(&fields.0, &path).is_some())
    };
    typed::annotation(&pod.metadata, FENCING_OPT_IN).is_some()
        || !fencing_lease::was_fenced_by_default(pod.raw())
        || [AT_MOST_ONCE, FENCING_LEASE_SECONDS].into_iter().any(was_set_by_user)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::node::node_lifecycle::OUT_OF_SERVICE;
    use crate::harness::{ControllerTestHarness, deployment, named, pod};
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
    fn pods_that_an_earlier_build_fenced_by_default_are_released_once_all_masters_are_upgraded() {
        let fields = json!({"f:metadata": {"f:annotations": {"f:hactl.io/at-most-once": {}}}});
        let managed = json!([{"manager": "kubectl", "fieldsV1": fields}]);
        let claim =
            json!({"nodeName": "node-1", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]});
        for (case, stays_fenced) in [("default", false), ("template", true), ("bare", false), ("bare, explicit", true)]
        {
            let mut world = ControllerTestHarness::with_version(fencing_lease::OPT_IN_VERSION - 1);
            world.create("", "nodes", crate::harness::node("node-1"));
            let key = match case {
                "default" => stateful_pod(&mut world, json!({}), false),
                "template" => stateful_pod(&mut world, json!({AT_MOST_ONCE: "true"}), false),
                _ => world.create("", "pods", pod("bare", claim.clone())),
            };
            let mut old = world.object(&key);
            old["metadata"]["annotations"] = json!({AT_MOST_ONCE: "true", FENCING_LEASE_SECONDS: "5"});
            if case == "bare, explicit" {
                old["metadata"]["managedFields"] = managed.clone();
            }
            world.put(&old, &key);
            world.advance(Duration::from_secs(5));
            assert!(is_fenced(&world, &key), "{case}: an older master remains");
            let raise =
                state::op::OpKind::RaiseVersion(state::RaiseStateVersionOp { version: fencing_lease::OPT_IN_VERSION });
            world.apply(&state::Command {
                ops: vec![state::StoreTransactionOp { kind: Some(raise) }],
                ..Default::default()
            });
            world.advance(Duration::from_secs(2));
            assert_eq!(is_fenced(&world, &key), stays_fenced, "{case}");
            assert_eq!(record(&world, &key).header.uid, meta::uid(&old), "{case}: the pod is not replaced");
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
