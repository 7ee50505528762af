//! The ReplicaSet and ReplicationController controllers, which create and delete pods to match `spec.replicas` and
//! count them in the status. Counterpart of `pkg/controller/replicaset`.
//!
//! **Invariant:** a pod counts until it has finished, is terminating or is marked for [`crate::failover::replica`],
//! and only then is it replaced. A key is reconciled again only after its last plan is applied, so no pod is created
//! twice. A pod that runs at most once, or that hactl has evicted and that may not overlap, is not replaced until it
//! has stopped. A replica has at most one unmarked stand-in.

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError};
use state::resource::{PODS, REPLICA_SETS, REPLICATION_CONTROLLERS};
use state::{Key, Precondition, Resource, State};

use super::kinds::PodTemplateWorkload;
use super::replicaset_pods::{
    DeletionOrderInputs, ExclusivePodCounts, PodCounts, PodDeletionOrder, ReplicaSetPodIndex, ReplicaSetPodInputs,
};
use super::stand_ins;
use super::template_hash::HASH_LABEL;
use super::workload::{self, CreateError, WorkloadReconciler};
use crate::admission::{AdmissionError, WriteAdmissionError};
use crate::controllers::keys_of;
use crate::failover::replica::{Replica, STAND_IN_FOR, Vacancy};
use crate::object::budget::MAX_PLAN_COMMANDS;
use crate::object::conditions::{self, Condition as _, ConditionStatus, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::query;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The condition type that reports why a ReplicaSet cannot create its pods.
pub const REPLICA_FAILURE: &str = "ReplicaFailure";
/// Length in bytes up to which the cause of a failure is compared with the `ReplicaFailure` condition.
const MAX_COMPARED_MESSAGE_BYTES: usize = 1024;
/// Interval for polling the pods of a deleted predecessor, whose termination does not trigger this ReplicaSet.
const PREDECESSOR_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// The controller that manages the pods of ReplicaSets.
pub const CONTROLLER: Controller = Controller {
    name: "replicaset",
    watches: &[REPLICA_SETS, PODS],
    keys: |state, event| workload::keys(state, event, REPLICA_SETS),
    reconcile: reconcile::<ReplicaSet>,
    resync: |state| keys_of(state, REPLICA_SETS),
};

/// The controller that manages the pods of ReplicationControllers.
pub const REPLICATION_CONTROLLER: Controller = Controller {
    name: "replicationcontroller",
    watches: &[REPLICATION_CONTROLLERS, PODS],
    keys: |state, event| workload::keys(state, event, REPLICATION_CONTROLLERS),
    reconcile: reconcile::<ReplicationController>,
    resync: |state| keys_of(state, REPLICATION_CONTROLLERS),
};

/// A ReplicaSet or a ReplicationController, whose structs have the same fields but different types.
trait ReplicaOwner: PodTemplateWorkload {
    /// The controller name that appears as the source of Events.
    const COMPONENT: &'static str;

    fn replicas(spec: &Self::Spec) -> Option<i32>;
    fn set_counts(status: &mut Self::Status, counts: &PodCounts, generation: i64);
}

macro_rules! replicated_workload {
    ($kind:ty, $component:literal $(, $terminating:ident)?) => {
        impl ReplicaOwner for $kind {
            const COMPONENT: &'static str = $component;

            fn replicas(spec: &Self::Spec) -> Option<i32> {
                spec.replicas
            }

            fn set_counts(status: &mut Self::Status, counts: &PodCounts, generation: i64) {
                status.replicas = typed::int32(counts.active);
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

fn reconcile<T: ReplicaOwner>(
    state: &State,
    key: &Key,
    cx: &mut ReconcileContext,
) -> Result<ReconcilePlan, DecodeError> {
    let Some(mut set) = WorkloadReconciler::<T>::read(state, key, T::COMPONENT, cx)? else {
        return Ok(ReconcilePlan::default());
    };

    let desired = T::replicas(set.spec()).ok_or_else(|| DecodeError::missing::<T>("spec.replicas"))?;
    let desired = typed::size(Some(desired));
    let Pods { counts, reported, mut vacancies, has_pods } = claim_and_count_pods(&mut set, desired)?;

    let mut created = Ok(());
    if set.is_alive() && counts.active > desired {
        let surplus = pods_to_delete(&set, (counts.active - desired).min(MAX_PLAN_COMMANDS));
        set.delete_all(surplus.into_iter());
    } else if set.is_alive() && desired > 0 && set.may_start(has_pods)? && counts.active < desired {
        let others = count_predecessor_pods(&set);
        if others > 0 {
            set.plan.requeue_after(PREDECESSOR_POLL_INTERVAL);
        }

        let present = counts.active + counts.stopping + vacancies.restored + others;
        let mut missing = present + set.delayed.len()..desired;
        while created.is_ok() && set.has_budget() && missing.next().is_some() {
            created = create_pod(&mut set, vacancies.names.pop());
        }
        if created.is_ok()
            && present < desired
            && let Some(eviction) = set.delayed.last()
        {
            created = Err(CreateError::BackOff(eviction.message()));
        }
    }

    sync_failure_condition(&mut set, created.err());
    T::set_counts(&mut set.status, &reported, set.current.header.generation);
    Ok(set.finish())
}

/// What one reconciliation needs to know about the pods of a ReplicaSet.
struct Pods {
    /// The numbers of pods, without those that are being replaced.
    counts: PodCounts,
    /// The numbers for the status.
    reported: PodCounts,
    vacancies: Vacancies,
    /// Whether any pod is active, with or without a mark.
    has_pods: bool,
}

/// The replicas that have only marked pods.
#[derive(Default)]
struct Vacancies {
    /// The names of those that need a stand-in.
    names: Vec<String>,
    /// The number of those whose pod has returned, and is being unmarked.
    restored: usize,
}

/// Adopts and releases pods, counts those of the ReplicaSet, and requeues it for the next one that becomes available.
/// Also deletes or unmarks the marked pods whose fate is decided.
fn claim_and_count_pods<T: PodTemplateWorkload>(
    set: &mut WorkloadReconciler<'_, T>,
    desired: usize,
) -> Result<Pods, DecodeError> {
    let labels = T::template(set.spec()).and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let template_labels = LabelSelector::from_map(labels.into_iter().flatten());
    let inputs = ReplicaSetPodInputs { rule: set.claim_rule(), template_labels, min_ready_ms: set.min_ready_ms() };

    set.indexes().read::<ReplicaSetPodIndex, _>(inputs, |index, inputs| {
        if let Some(at_ms) = index.advance(set.cx.now_ms()) {
            set.plan.is_due(at_ms, set.cx);
        }
        let counts = index.counts(inputs.min_ready_ms, set.cx.now_ms());
        let displaced = index.displaced(set.state);
        let reported = add_moving_pods(set, index, inputs, counts, desired);
        let reported = add_returned_pods(set, &displaced, reported);
        let has_pods = counts.active + displaced.len() + index.moving.len() > 0;
        set.claim_indexed(&index.claimed)?;

        let mut vacancies = Vacancies::default();
        if set.is_alive() {
            vacancies = sync_vacancies(set, &displaced, desired.saturating_sub(counts.available));
            if counts.active <= desired && desired > 0 {
                stand_ins::resolve(set, &displaced);
                stand_ins::promote(set, index.successors(set.state));
            } else if counts.available >= desired {
                set.delete_all(index.moving.iter().cloned());
            }
        }
        Ok(Pods { counts, reported, vacancies, has_pods })
    })
}

/// Counts each pod that is being rebalanced in place of its replacement, so that a move does not change the status.
fn add_moving_pods(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    index: &ReplicaSetPodIndex,
    inputs: &ReplicaSetPodInputs,
    mut counts: PodCounts,
    desired: usize,
) -> PodCounts {
    let state = set.state;
    let add = |count: &mut usize, applies: bool| *count += usize::from(applies && *count < desired);
    for pod in index.moving.iter().filter_map(|key| state.get(key)) {
        add(&mut counts.active, true);
        add(&mut counts.fully_labeled, query::is_selected(&inputs.template_labels, pod));
        add(&mut counts.ready, PodHeader::new(pod).is_ready());
        add(&mut counts.available, set.is_available(pod));
    }
    counts
}

/// Counts a replica as ready or available if its returned pod is, although its stand-in is not.
fn add_returned_pods(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    displaced: &[Replica<'_>],
    mut counts: PodCounts,
) -> PodCounts {
    for replica in displaced {
        let Some((at, (_, stand_in))) = replica.first_returned().zip(replica.stand_in) else { continue };
        let (_, original) = replica.originals[at];
        counts.ready += usize::from(PodHeader::new(original).is_ready() && !PodHeader::new(stand_in).is_ready());
        counts.available += usize::from(set.is_available(original) && !set.is_available(stand_in));
    }
    PodCounts { ready: counts.ready.min(counts.active), available: counts.available.min(counts.active), ..counts }
}

/// Handles the replicas without a stand-in. The ReplicaSet has `unavailable` places that no available pod fills.
fn sync_vacancies(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    displaced: &[Replica<'_>],
    unavailable: usize,
) -> Vacancies {
    let all = displaced.iter().filter_map(|replica| replica.stand_in);
    let starting = all.filter(|(_, pod)| !set.is_available(pod)).count();

    let mut vacancies = Vacancies::default();
    for replica in displaced.iter().filter(|replica| replica.stand_in.is_none()) {
        match replica.fill(set.state, starting + vacancies.names.len() < unavailable) {
            Vacancy::Restore(at) => {
                vacancies.restored += 1;
                if set.has_budget() {
                    stand_ins::restore(set, replica, at, None);
                }
            }
            Vacancy::CreateStandIn => vacancies.names.push(replica.name.to_owned()),
            Vacancy::Delete => replica.originals.iter().for_each(|original| set.delete(*original)),
        }
    }
    vacancies
}

/// For a ReplicaSet of at-most-once pods, counts the matching pods of deleted owners that may still be running.
fn count_predecessor_pods(set: &WorkloadReconciler<'_, impl PodTemplateWorkload>) -> usize {
    if !set.is_at_most_once() {
        return 0;
    }

    let mut selector = set.selector().clone();
    selector.requirements.retain(|requirement| requirement.key != HASH_LABEL);

    let find = |uid: &str| set.state.get(set.state.by_uid(uid)?);
    // A pod is abandoned if its ReplicaSet or that ReplicaSet's Deployment is gone.
    let has_abandoned = |uid: &str| {
        find(uid).is_none_or(|owner| query::controller_of(owner).is_some_and(|parent| find(parent).is_none()))
    };
    set.indexes().read::<ExclusivePodCounts, usize>(selector, |index, _| {
        let others = index.by_controller.iter().filter(|(uid, _)| **uid != set.current.header.uid);
        others.filter(|(uid, _)| has_abandoned(uid.as_str())).map(|(_, count)| *count).sum()
    })
}

/// Creates a pod, which is a stand-in if it is given the name of a replica.
fn create_pod(
    set: &mut WorkloadReconciler<'_, impl PodTemplateWorkload>,
    replica: Option<String>,
) -> Result<(), CreateError> {
    let mut pod = set.new_pod(None, &format!("{}-", set.key.name))?;
    if let Some(name) = replica {
        typed::set_annotation(&mut pod.edit().metadata, STAND_IN_FOR, name);
    } else if typed::annotation(&pod.metadata, STAND_IN_FOR).is_some() {
        typed::remove_annotation(&mut pod.edit().metadata, STAND_IN_FOR);
    }
    // If the ReplicaSet was scaled down concurrently, another one may already have replaced these pods.
    let unchanged =
        if set.is_at_most_once() { Some(Precondition::revision(set.key.clone(), set.current.revision)) } else { None };
    set.push_pod(pod, unchanged)
}

/// Sets the `ReplicaFailure` condition and records one warning per reason if pod creation failed. Otherwise removes the
/// condition.
fn sync_failure_condition<T: PodTemplateWorkload>(set: &mut WorkloadReconciler<'_, T>, failure: Option<CreateError>) {
    let Some(error) = failure else { return conditions::remove(T::conditions(&mut set.status), REPLICA_FAILURE) };

    // Each write of the status triggers another attempt, so the message must not change with every attempt.
    let (message, stable_part) = match (&error, &set.cx.rejection) {
        (CreateError::Forbidden { resource, cause, precedes_naming: false, .. }, Some(rejection)) => {
            (format!("{resource} {:?} is forbidden: {cause}", rejection.key.name), cause.clone())
        }
        // A webhook or policy may word every denial differently.
        (
            CreateError::Rejected(WriteAdmissionError::Denied(AdmissionError::Status(_) | AdmissionError::Internal(_))),
            _,
        ) => (error.to_string(), String::new()),
        _ => (error.to_string(), error.to_string()),
    };

    // Only the start is compared, because a long message is stored truncated.
    let stable_part = &stable_part[..stable_part.floor_char_boundary(MAX_COMPARED_MESSAGE_BYTES)];
    let all = T::conditions(&mut set.status);
    if conditions::find(all, REPLICA_FAILURE).is_none_or(|current| !current.spec().message.contains(stable_part)) {
        let failure = StatusConditionFields {
            kind: REPLICA_FAILURE,
            status: ConditionStatus::True,
            reason: "FailedCreate",
            message: &message,
        };
        conditions::set(all, &failure, set.cx.now);
    }

    set.report_failed_create(&error);
}

/// Selects the pods to delete when scaling down, in the order of [`PodDeletionOrder`].
fn pods_to_delete(set: &WorkloadReconciler<'_, impl PodTemplateWorkload>, count: usize) -> Vec<Key> {
    let state = set.state;
    let namespace = &set.key.namespace;
    let of_owner = query::controller_of(set.current).into_iter().flat_map(|owner| state.dependents(owner));
    let siblings = of_owner
        .filter(|(key, _)| Resource::of(key) == REPLICA_SETS && key.namespace == *namespace && *key != set.key)
        .map(|(_, sibling)| sibling.header.uid.clone());

    let inputs = DeletionOrderInputs { rule: set.claim_rule(), siblings: siblings.collect() };
    let names = set.indexes().read::<PodDeletionOrder, _>(inputs, |order, _| order.first(count));
    names.iter().map(|name| PODS.key(namespace, &**name)).collect()
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BTreeMap;

    use objects::meta;
    use serde_json::{Value, json};
    use state::resource::DEPLOYMENTS;

    use super::*;
    use crate::controllers::apps::replicaset_pods::worth_and_seniority;
    use crate::harness::{ControllerTestHarness, deployment, pod};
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
        let key = world.create(REPLICA_SETS, set(replicas));
        world.settle_and_verify();
        (world, key)
    }

    #[test]
    fn pods_are_created_counted_and_replaced() {
        let (mut world, key) = running(2, 1);
        let pods = world.pods();
        assert_eq!(pods.len(), 2);
        let name = &pods[0].0;
        let first = world.object(&pods[0].0);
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
        let orphan = world.create(PODS, {
            let mut orphan = pod("orphan", json!({}));
            orphan["metadata"]["labels"] = json!({ "app": "web" });
            orphan
        });
        let key = world.create(REPLICA_SETS, set(2));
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
        let order = deletion_order(&mut world, &key, 2);
        assert_eq!(order, [pods[3].clone(), pods[2].clone()], "not ready before cheap before the others");
    }

    fn deletion_order(world: &mut ControllerTestHarness, key: &Key, count: usize) -> Vec<Key> {
        let mut cx = world.cx();
        let set = WorkloadReconciler::<ReplicaSet>::read(&world.state, key, "test", &mut cx);
        pods_to_delete(&set.expect("a valid ReplicaSet").expect("there"), count)
    }

    #[test]
    fn merging_the_nodes_gives_the_order_of_sorting_all_pods() {
        let mut world = ControllerTestHarness::with_nodes(3);
        let web = world.create(DEPLOYMENTS, deployment("web", 12));
        world.settle();
        let (key, old_set) = world.list(REPLICA_SETS, "default").remove(0);
        // The rollout stalls, so that pods of a second ReplicaSet share the nodes.
        world.broken_images.insert("image:2".into());
        world.change(&web, "spec.template.spec.containers", json!([{ "name": "c", "image": "image:2" }]));
        let mut ranked = Vec::new();
        let mut on_node = BTreeMap::<String, usize>::new();
        for (at, (name, pod)) in world.pods().into_iter().enumerate() {
            if query::controller_of(&pod) != Some(meta::uid(&old_set)) {
                *on_node.entry(pod.header.node.clone()).or_default() += 1;
                continue;
            }
            let cost = json!({ "controller.kubernetes.io/pod-deletion-cost": (at % 4 / 3).to_string() });
            world.edit(&name, |pod| pod["metadata"]["annotations"] = cost);
            let (worth, seniority) = worth_and_seniority(world.state.get(&name).expect("there"));
            ranked.push((worth, Reverse(0), seniority, name, pod.header.node.clone()));
        }
        assert!(!on_node.is_empty() && ranked.len() > 6);
        ranked.sort();
        for (_, crowding, _, _, node) in ranked.iter_mut().rev() {
            let count = on_node.entry(node.clone()).or_default();
            *count += 1;
            *crowding = Reverse(*count);
        }
        ranked.sort();
        let expected = Vec::from_iter(ranked.into_iter().map(|(_, _, _, name, _)| name));
        for count in 1..=expected.len() {
            assert_eq!(deletion_order(&mut world, &key, count), expected[..count]);
        }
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
