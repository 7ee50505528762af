//! The ReplicaSet and ReplicationController controllers, which create and delete pods to match `spec.replicas` and
//! count them in the status. Counterpart of `pkg/controller/replicaset`.
//!
//! **Invariant:** a pod counts until it has finished or is terminating, regardless of its node, and only then is it
//! replaced. A key is reconciled again only after its last plan is applied, so no pod is created twice. An at-most-once
//! pod is not replaced until it has stopped.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError};
use state::{Key, Precondition, Record, State};

use super::kinds::PodTemplateWorkload;
use super::template_hash::HASH_LABEL;
use super::workload::{self, KeyedRecord, PODS, WorkloadChildCreateError, WorkloadReconciler};
use crate::admission::{AdmissionError, WriteAdmissionError};
use crate::controllers::keys_of;
use crate::node::fencing_lease;
use crate::object::conditions::{self, Condition as _, StatusConditionFields};
use crate::object::header::{PodHeader, PodPhase};
use crate::object::query;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// API group and resource name of ReplicaSets.
pub const REPLICA_SETS: (&str, &str) = ("apps", "replicasets");
const REPLICATION_CONTROLLERS: (&str, &str) = ("", "replicationcontrollers");
/// The condition type that reports why a ReplicaSet cannot create its pods.
pub const REPLICA_FAILURE: &str = "ReplicaFailure";
/// The starts of the messages of the admission plugins that kube-apiserver runs before it generates a pod's name.
const CAUSES_BEFORE_NAMING: [&str; 3] = ["error looking up service account", "no PriorityClass", "pod rejected"];
/// Length in bytes up to which the cause of a failure is compared with the `ReplicaFailure` condition.
const MAX_COMPARED_MESSAGE_BYTES: usize = 1024;
/// Interval for polling the pods of a deleted predecessor, whose termination does not trigger this ReplicaSet.
const PREDECESSOR_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// The controller that manages the pods of ReplicaSets.
pub const CONTROLLER: Controller = Controller {
    name: "replicaset",
    watches: &[REPLICA_SETS, ("", "pods")],
    keys: |state, event| workload::keys(state, event, REPLICA_SETS),
    reconcile: reconcile::<ReplicaSet>,
    resync: |state| keys_of(state, REPLICA_SETS.0, REPLICA_SETS.1),
};

/// The controller that manages the pods of ReplicationControllers.
pub const REPLICATION_CONTROLLER: Controller = Controller {
    name: "replicationcontroller",
    watches: &[REPLICATION_CONTROLLERS, ("", "pods")],
    keys: |state, event| workload::keys(state, event, REPLICATION_CONTROLLERS),
    reconcile: reconcile::<ReplicationController>,
    resync: |state| keys_of(state, REPLICATION_CONTROLLERS.0, REPLICATION_CONTROLLERS.1),
};

/// The numbers of a ReplicaSet's pods that its status reports.
struct ReplicaSetStatusCounts {
    total: usize,
    fully_labeled: usize,
    ready: usize,
    available: usize,
    terminating: usize,
}

/// A ReplicaSet or a ReplicationController, whose structs have the same fields but different types.
trait ReplicaSetOrReplicationController: PodTemplateWorkload {
    /// The controller name that appears as the source of Events.
    const COMPONENT: &'static str;

    fn replicas(spec: &Self::Spec) -> Option<i32>;
    fn set_counts(status: &mut Self::Status, counts: &ReplicaSetStatusCounts, generation: i64);
}

macro_rules! replicated_workload {
    ($kind:ty, $component:literal $(, $terminating:ident)?) => {
        impl ReplicaSetOrReplicationController for $kind {
            const COMPONENT: &'static str = $component;

            fn replicas(spec: &Self::Spec) -> Option<i32> {
                spec.replicas
            }

            fn set_counts(status: &mut Self::Status, counts: &ReplicaSetStatusCounts, generation: i64) {
                status.replicas = typed::int32(counts.total);
                status.fully_labeled_replicas = typed::nonzero(counts.fully_labeled);
                status.ready_replicas = typed::nonzero(counts.ready);
                status.available_replicas = typed::nonzero(counts.available);
                status.observed_generation = Some(generation);
                $(status.$terminating = Some(typed::int32(counts.terminating));)?
            }
        }
    };
}

replicated_workload!(ReplicaSet, "replicaset-controller", terminating_replicas);
replicated_workload!(ReplicationController, "replication-controller");

fn is_active(pod: &Record) -> bool {
    PodHeader::new(pod).is_active()
}

fn reconcile<T: ReplicaSetOrReplicationController>(
    state: &State,
    key: &Key,
    cx: &mut ReconcileContext,
) -> Result<ReconcilePlan, DecodeError> {
    let Some(mut set) = WorkloadReconciler::<T>::read(state, key, T::COMPONENT, cx)? else {
        return Ok(ReconcilePlan::default());
    };
    let desired = T::replicas(set.spec()).ok_or_else(|| DecodeError::missing::<T>("spec.replicas"))?;
    let (desired, mut created) = (typed::size(Some(desired)), Ok(()));
    let mut pods = set.claim(PODS, |_| true)?;
    let stopping = pods.iter().filter(|(_, pod)| !is_active(pod) && fencing_lease::is_exclusive(pod)).count();
    let terminating = pods.iter().filter(|(_, pod)| !is_active(pod) && !PodHeader::new(pod).is_finished()).count();
    pods.retain(|(_, pod)| is_active(pod));
    if set.is_alive() && pods.len() > desired {
        pods_to_delete(state, set.current, &pods, pods.len() - desired).into_iter().for_each(|pod| set.delete(pod));
    } else if set.is_alive() && desired > 0 && set.may_start(!pods.is_empty())? && pods.len() < desired {
        let others = count_predecessor_pods(&set);
        if others > 0 {
            set.plan.requeue_after(PREDECESSOR_POLL_INTERVAL);
        }
        let mut missing = pods.len() + stopping + others..desired;
        while created.is_ok() && set.has_budget() && missing.next().is_some() {
            created = create_pod(&mut set);
        }
    }
    sync_failure_condition(&mut set, created.err());
    let labels = T::template(set.spec()).and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let labels = LabelSelector::from_map(labels.into_iter().flatten());
    let counts = ReplicaSetStatusCounts {
        total: pods.len(),
        fully_labeled: pods.iter().filter(|(_, pod)| query::is_selected(&labels, pod)).count(),
        ready: pods.iter().filter(|(_, pod)| PodHeader::new(pod).is_ready()).count(),
        available: pods.iter().filter(|(_, pod)| set.is_available(pod)).count(),
        terminating,
    };
    T::set_counts(&mut set.status, &counts, set.current.header.generation);
    Ok(set.finish())
}

/// For a ReplicaSet of at-most-once pods, counts the matching pods of deleted owners that may still be running.
fn count_predecessor_pods(set: &WorkloadReconciler<'_, impl PodTemplateWorkload>) -> usize {
    fn is_abandoned(state: &State, object: &Record, levels: u8) -> bool {
        let owner = query::controller_of(object).map(|uid| state.get(state.by_uid(uid)?));
        levels > 0 && owner.is_some_and(|owner| owner.is_none_or(|owner| is_abandoned(state, owner, levels - 1)))
    }
    if !set.is_at_most_once() {
        return 0;
    }
    let mut selector = set.selector().clone();
    selector.requirements.retain(|requirement| requirement.key != HASH_LABEL);
    let pods = query::selected(set.state, PODS, &set.key.namespace, &selector);
    let others = pods.iter().filter(|(_, pod)| query::controller_of(pod) != Some(set.current.header.uid.as_str()));
    // A pod is abandoned if its ReplicaSet or that ReplicaSet's Deployment is gone.
    others.filter(|(_, pod)| fencing_lease::is_exclusive(pod) && is_abandoned(set.state, pod, 2)).count()
}

fn create_pod(set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>) -> Result<(), WorkloadChildCreateError> {
    let pod = set.new_pod(None, &format!("{}-", set.key.name))?;
    // If the ReplicaSet was scaled down concurrently, another one may already have replaced these pods.
    let unchanged = set.is_at_most_once().then(|| Precondition::revision(set.key.clone(), set.current.revision));
    set.push_pod(pod, unchanged)
}

/// Sets the `ReplicaFailure` condition and records one warning per reason if pod creation failed. Otherwise removes the
/// condition.
fn sync_failure_condition<T: PodTemplateWorkload>(
    set: &mut WorkloadReconciler<'_, T>,
    failure: Option<WorkloadChildCreateError>,
) {
    let Some(error) = failure else { return conditions::remove(T::conditions(&mut set.status), REPLICA_FAILURE) };
    // Each write of the status triggers another attempt, so the message must not change with every attempt.
    let (message, stable_part) = match (&error, &set.cx.rejection) {
        (WorkloadChildCreateError::Forbidden { resource, cause, .. }, Some(rejection))
            if !CAUSES_BEFORE_NAMING.iter().any(|start| cause.starts_with(start)) =>
        {
            (format!("{resource} {:?} is forbidden: {cause}", rejection.key.name), cause.clone())
        }
        // A webhook or policy may word every denial differently.
        (
            WorkloadChildCreateError::Rejected(WriteAdmissionError::Denied(
                AdmissionError::Status(_) | AdmissionError::Internal(_),
            )),
            _,
        ) => (error.to_string(), String::new()),
        _ => (error.to_string(), error.to_string()),
    };
    // Only the start is compared, because a long message is stored truncated.
    let stable_part = &stable_part[..stable_part.floor_char_boundary(MAX_COMPARED_MESSAGE_BYTES)];
    let all = T::conditions(&mut set.status);
    if conditions::find(all, REPLICA_FAILURE).is_none_or(|current| !current.spec().message.contains(stable_part)) {
        let failure =
            StatusConditionFields { kind: REPLICA_FAILURE, status: "True", reason: "FailedCreate", message: &message };
        conditions::set(all, &failure, set.cx.now);
    }
    set.report_failed_create(&error);
}

/// Selects the pods to delete when scaling down. In order, it prefers pods that are unscheduled, pending, not ready,
/// lower in deletion cost, on a node with more pods of the same Deployment, ready for a shorter time, restarted more
/// often, and younger.
fn pods_to_delete<'a>(state: &State, set: &Record, pods: &[KeyedRecord<'a>], count: usize) -> Vec<KeyedRecord<'a>> {
    if count == pods.len() {
        return pods.to_vec();
    }
    let mut ranked: Vec<_> = pods
        .iter()
        .map(|&(key, pod)| {
            let header = PodHeader::new(pod);
            let phase = match header.phase() {
                Some(PodPhase::Pending) | None => 0,
                Some(PodPhase::Unknown) => 1,
                Some(_) => 2,
            };
            let worth = (!pod.header.node.is_empty(), phase, header.is_ready(), header.deletion_cost());
            let ready_since_ms = header.ready_since_ms().unwrap_or(0);
            let age = (Reverse(ready_since_ms), Reverse(header.restarts()), Reverse(pod.header.creation_ms));
            (worth, Reverse(0), age, key, pod)
        })
        .collect();
    ranked.sort_by(|a, b| (&a.0, &a.2, a.3).cmp(&(&b.0, &b.2, b.3)));
    // Rank each pod by how many better pods share its node, so that deletions are spread evenly over nodes.
    let mut kept = siblings_per_node(state, set);
    for (_, doubled, _, _, pod) in ranked.iter_mut().rev() {
        let on_node = kept.entry(pod.header.node.as_str()).or_insert(0);
        *on_node += 1;
        *doubled = Reverse(*on_node);
    }
    ranked.sort_by(|a, b| (&a.0, &a.1, &a.2, a.3).cmp(&(&b.0, &b.1, &b.2, b.3)));
    ranked.into_iter().take(count).map(|(_, _, _, key, pod)| (key, pod)).collect()
}

/// Counts, per node, the active pods of the other ReplicaSets of the same Deployment.
fn siblings_per_node<'a>(state: &'a State, set: &Record) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    let Some(owner) = query::controller_of(set) else { return counts };
    let siblings = state.owned_by(owner).filter(|key| query::is_builtin(key, REPLICA_SETS.1));
    for sibling in siblings.filter_map(|key| state.get(key)).filter(|sibling| sibling.header.uid != set.header.uid) {
        for (_, pod) in query::controlled_by(state, &sibling.header.uid, PODS.1).filter(|(_, pod)| is_active(pod)) {
            *counts.entry(pod.header.node.as_str()).or_insert(0) += 1;
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use objects::meta;
    use serde_json::{Value, json};

    use super::*;
    use crate::harness::{ControllerTestHarness, pod};
    use crate::object::json;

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

    fn running(replicas: i64, nodes: usize) -> (ControllerTestHarness, Key) {
        let mut world = ControllerTestHarness::with_nodes(nodes);
        let key = world.create("apps", "replicasets", set(replicas));
        world.settle_and_verify();
        (world, key)
    }

    #[test]
    fn pods_are_created_counted_and_replaced() {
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
        world.settle_and_verify();
        assert_eq!(world.pods().len(), 2);
        assert!(world.state.get(&pods[1].0).is_some(), "a failed pod is replaced and kept for its logs");
        let status = &world.object(&key)["status"];
        assert_eq!(json::count(status, "availableReplicas"), 2);
        assert_eq!(json::count(status, "fullyLabeledReplicas"), 2);
    }

    #[test]
    fn orphans_are_adopted_and_non_matching_pods_released() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let orphan = world.create("", "pods", {
            let mut orphan = pod("orphan", json!({}));
            orphan["metadata"]["labels"] = json!({ "app": "web" });
            orphan
        });
        let key = world.create("apps", "replicasets", set(2));
        world.settle_and_verify();
        assert_eq!(world.pods().len(), 2, "the orphan is one of them");
        let uid = meta::uid(&world.object(&key)).to_owned();
        assert_eq!(meta::controller(&world.object(&orphan)).expect("adopted").uid, uid);
        let mut stranger = world.object(&orphan);
        stranger["metadata"]["labels"] = json!({ "app": "other" });
        world.put(&stranger, &orphan);
        world.settle_and_verify();
        assert_eq!(meta::controller(&world.object(&orphan)), None);
        assert_eq!(world.pods().len(), 3);
    }

    #[test]
    fn pods_are_deleted_in_ranked_order() {
        let (mut world, key) = running(4, 2);
        let pods: Vec<Key> = world.pods().into_iter().map(|(key, _)| key).collect();
        let spoil = |world: &mut ControllerTestHarness, key: &Key, change: &dyn Fn(&mut Value)| {
            let mut pod = world.object(key);
            change(&mut pod);
            world.put(&pod, key);
        };
        spoil(&mut world, &pods[2], &|pod| {
            json::set_entry(pod, "metadata.annotations", "controller.kubernetes.io/pod-deletion-cost", "-5".into())
        });
        spoil(&mut world, &pods[3], &|pod| {
            pod["status"]["conditions"] = json!([{ "type": "Ready", "status": "False" }]);
        });
        let set = world.state.get(&key).expect("there");
        let current: Vec<_> = pods.iter().map(|key| (key, world.state.get(key).expect("there"))).collect();
        let order: Vec<&Key> = pods_to_delete(&world.state, set, &current, 2).into_iter().map(|(key, _)| key).collect();
        assert_eq!(order, [&pods[3], &pods[2]], "not ready before cheap before the others");
    }

    #[test]
    fn scaling_down_keeps_pods_spread_over_nodes() {
        let (mut world, key) = running(9, 2);
        world.edit(&key, |set| set["spec"]["replicas"] = 4.into());
        world.settle_and_verify();
        let on = |node: &str| world.pods().iter().filter(|(_, pod)| pod.header.node == node).count();
        assert_eq!((on("node-1"), on("node-2")), (2, 2));
    }
}
