//! The disruption controller, which computes how many pods of each PodDisruptionBudget may be evicted now. Evictions
//! decrement that number ([`crate::eviction`]). Counterpart of `pkg/controller/disruption`.
//!
//! The expected number of pods comes from their owners' replica counts, so fewer disruptions are allowed while pods are
//! missing.
//!
//! **Invariant:** if the expected number cannot be determined, no disruption is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::ServedKindSet;
use objects::selector::LabelSelector;
use objects::typed::{self, DecodeError, PercentRoundingDirection, TypedApiObject};
use state::resource::{DEPLOYMENTS, DISRUPTION_BUDGETS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS};
use state::{ChangeEvent, Key, Record, Resource, State};

use crate::controllers::keys_of;
use crate::eviction::{self, SYNC_FAILED};
use crate::index_cache::{IndexChange, PodIndex, PodIndexReader};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::PodHeader;
use crate::object::{query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const COMPONENT: &str = "controllermanager";
/// How long a pod in `status.disruptedPods` counts as disrupted although it is not terminating. Upstream:
/// `DeletionTimeout`.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// The controller that maintains the status of PodDisruptionBudgets.
pub const CONTROLLER: Controller = Controller {
    name: "disruption",
    watches: &[DISRUPTION_BUDGETS, PODS, REPLICATION_CONTROLLERS, DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS],
    keys,
    reconcile,
    resync: |state| keys_of(state, DISRUPTION_BUDGETS),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let namespace = &event.key.namespace;
    let budget_keys =
        |pod: &Arc<Record>| eviction::budgets_of(state, namespace, pod).into_iter().map(|(key, _)| key.clone());
    let mut found: Vec<Key> = match Resource::of(&event.key) {
        DISRUPTION_BUDGETS => vec![event.key.clone()],
        PODS if changes_nothing(event) => Vec::new(),
        PODS => [&event.old, &event.new].into_iter().flatten().flat_map(budget_keys).collect(),
        _ => pods_of_resized(state, event).into_iter().flat_map(budget_keys).collect(),
    };
    found.sort_unstable();
    found.dedup();
    found
}

/// Returns whether a pod update leaves unchanged everything that a PodDisruptionBudget counts.
fn changes_nothing(event: &ChangeEvent) -> bool {
    let seen = |pod: &Record| (PodHeader::new(pod).is_ready(), pod.header.deletion_ms != 0);
    event.old.as_ref().zip(event.new.as_ref()).is_some_and(|(old, new)| {
        seen(old) == seen(new) && old.header.labels == new.header.labels && old.header.owners == new.header.owners
    })
}

/// Returns one pod of each set under a workload whose replica count may have changed. One is enough, because all pods
/// of a set match the same budgets.
fn pods_of_resized<'a>(state: &'a State, event: &'a ChangeEvent) -> Vec<&'a Arc<Record>> {
    let Some((old, new)) = event.old.as_ref().zip(event.new.as_ref()) else { return Vec::new() };
    if old.header.generation == new.header.generation {
        return Vec::new();
    }
    let uid = new.header.uid.as_str();
    let sets = query::dependents(state, uid, REPLICA_SETS).map(|(_, set)| set.header.uid.as_str());
    sets.chain([uid]).filter_map(|uid| query::dependents(state, uid, PODS).next()).map(|(_, pod)| pod).collect()
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let mut budget: TypedApiObject<PodDisruptionBudget> = record::read(current)?;
    let selector = eviction::selector(&budget);
    let indexes = PodIndexReader::new(state, key, cx);
    let (pods, healthy, expected) = indexes.read::<SelectedPods, _>(selector.clone(), |pods, _| {
        (pods.count, pods.healthy, ExpectedPods::compute(state, &cx.kinds, &budget, pods))
    });
    let selected_pod = |name: &str| {
        let pod = state.get(&PODS.key(&key.namespace, name));
        pod.filter(|pod| query::is_selected(&selector, pod))
    };
    let status = budget.edit().status.get_or_insert_default();
    let advisory = match expected {
        Ok(expected) => {
            let is_staying = |name: &str| selected_pod(name).is_some_and(|pod| pod.header.deletion_ms == 0);
            prune_disrupted_pods(status, is_staying, cx, &mut plan);
            let disrupted = status.disrupted_pods.iter().flatten().filter_map(|(name, _)| selected_pod(name.as_str()));
            let healthy = healthy - disrupted.filter(|pod| is_healthy(pod)).count();
            status.observed_generation = Some(current.header.generation);
            set_counts(status, &expected, healthy as i64);
            eviction::sync_allowed_condition(status, cx);
            expected.advisory(&selector, pods)
        }
        Err(error) => {
            status.disruptions_allowed = Some(0);
            eviction::set_allowed_condition(status, false, SYNC_FAILED, &error.to_string(), cx);
            let message = format!("Failed to calculate the number of expected pods: {error}");
            Some(PdbMisconfigurationEvent {
                event_type: EventType::Warning,
                reason: "CalculateExpectedPodCountFailed",
                message,
            })
        }
    };
    if let Some(object) = budget.changed()
        && let Some(update) = write::update_status(key, current, &object, cx)
    {
        let recorded = advisory.and_then(|PdbMisconfigurationEvent { event_type, reason, message }| {
            let spec = EventSpec { component: COMPONENT, event_type, reason, message: &message };
            event::record_event(state, &object, &spec, cx)
        });
        plan.writes.push(update.and(recorded));
    }
    Ok(plan)
}

/// The Event that accompanies a status update of a PodDisruptionBudget that cannot work as intended.
struct PdbMisconfigurationEvent {
    event_type: EventType,
    reason: &'static str,
    message: String,
}

/// The reason why the number of pods that a PodDisruptionBudget expects is unknown.
#[derive(Debug, thiserror::Error)]
enum ExpectedPodsError {
    /// The controller of the named pod does not exist.
    #[error("found no controllers for pod {0:?}")]
    NoController(String),
    /// A pod's controller belongs to the named resource, which has no replica count.
    #[error("{0} does not implement the scale subresource")]
    NotScalable(String),
    /// The record of a pod's controller is unreadable.
    #[error("a controller {0}")]
    Unreadable(#[from] DecodeError),
    /// `minAvailable` or `maxUnavailable` is a string other than a percentage.
    #[error("invalid value for IntOrString: not a percentage")]
    InvalidPercentage,
}

fn is_healthy(pod: &Record) -> bool {
    pod.header.deletion_ms == 0 && PodHeader::new(pod).is_ready()
}

/// The index of the pods that a PodDisruptionBudget selects.
#[derive(Default)]
struct SelectedPods {
    count: usize,
    healthy: usize,
    /// The number of pods without a controller.
    unmanaged: usize,
    /// The names of the other pods, by the UID of their controller.
    by_controller: BTreeMap<String, BTreeSet<String>>,
}

impl PodIndex for SelectedPods {
    type Inputs = LabelSelector;

    fn scan<'a>(selector: &'a LabelSelector, state: &'a State, namespace: &'a str) -> Vec<(&'a Key, &'a Arc<Record>)> {
        query::candidates(state, PODS, namespace, selector)
    }

    fn apply(&mut self, selector: &LabelSelector, key: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        if !query::is_selected(selector, pod) {
            return false;
        }
        let controller = query::controller_of(pod);
        change.count_if(&mut self.count, true);
        change.count_if(&mut self.healthy, is_healthy(pod));
        change.count_if(&mut self.unmanaged, controller.is_none());
        if let Some(uid) = controller {
            let names = self.by_controller.entry(uid.to_owned()).or_default();
            change.update_set(names, key.name.clone());
            if names.is_empty() {
                self.by_controller.remove(uid);
            }
        }
        true
    }
}

/// The number of pods that a PodDisruptionBudget expects, and how many of them must be healthy.
struct ExpectedPods {
    pods: i64,
    healthy: i64,
    /// Whether some selected pods have no controller, so that their expected number is unknown.
    unmanaged: bool,
}

impl ExpectedPods {
    fn compute(
        state: &State,
        kinds: &ServedKindSet,
        budget: &PodDisruptionBudget,
        pods: &SelectedPods,
    ) -> Result<Self, ExpectedPodsError> {
        let max_unavailable = budget.spec.as_ref().and_then(|spec| spec.max_unavailable.as_ref());
        let min_available = budget.spec.as_ref().and_then(|spec| spec.min_available.as_ref());
        let amount = match (max_unavailable, min_available) {
            (None, None) => return Ok(Self { pods: 0, healthy: 0, unmanaged: false }),
            (None, Some(IntOrString::Int(count))) => {
                return Ok(Self { pods: pods.count as i64, healthy: (*count).into(), unmanaged: false });
            }
            (Some(amount), _) | (None, Some(amount)) => amount,
        };
        let (scale, unmanaged) = expected_scale(state, kinds, pods)?;
        let amount =
            typed::scaled(amount, scale, PercentRoundingDirection::Up).ok_or(ExpectedPodsError::InvalidPercentage)?;
        let healthy = if max_unavailable.is_some() { scale - amount } else { amount };
        Ok(Self { pods: scale, healthy: healthy.max(0), unmanaged })
    }

    /// Returns the Event for a budget that selects no pods or unmanaged pods.
    fn advisory(&self, selector: &LabelSelector, pods: usize) -> Option<PdbMisconfigurationEvent> {
        if pods == 0 {
            let message = "No matching pods found".to_owned();
            return Some(PdbMisconfigurationEvent { event_type: EventType::Normal, reason: "NoPods", message });
        }
        if self.unmanaged {
            let message = format!(
                "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a \
                 result, the status of the PDB cannot be calculated correctly, which may result in undefined behavior. \
                 To account for these pods please set \".spec.minAvailable\" field of the PDB to an integer value."
            );
            return Some(PdbMisconfigurationEvent { event_type: EventType::Warning, reason: "UnmanagedPods", message });
        }
        None
    }
}

/// Returns the total desired replicas of the pods' controllers, and whether any pod has no controller.
fn expected_scale(state: &State, kinds: &ServedKindSet, pods: &SelectedPods) -> Result<(i64, bool), ExpectedPodsError> {
    let mut sizes: BTreeMap<&str, i64> = BTreeMap::new();
    // Ordered by the name of each controller's first pod, which an error reports.
    let controllers = pods.by_controller.iter().filter_map(|(uid, names)| Some((names.first()?, uid.as_str())));
    for (pod, owner) in BTreeMap::from_iter(controllers) {
        let none = || ExpectedPodsError::NoController(pod.clone());
        let mut owner_key = state.by_uid(owner).ok_or_else(none)?;
        let mut owner = owner;
        // A Deployment gives the total for all its ReplicaSets.
        if Resource::of(owner_key) == REPLICA_SETS
            && let Some(uid) = state.get(owner_key).and_then(|set| query::controller_of(set))
            && let Some(parent) = state.by_uid(uid)
        {
            owner_key = parent;
            owner = uid;
        }
        if sizes.contains_key(owner) {
            continue;
        }
        let kind = kinds.by_resource(&owner_key.group, &owner_key.resource).ok_or_else(none)?;
        let scaled = record::parse(state.get(owner_key).ok_or_else(none)?)?;
        let kind = kinds.version_of(kind, &scaled);
        if kind.scale.is_none() {
            return Err(ExpectedPodsError::NotScalable(kind.qualified_plural()));
        }
        sizes.insert(owner, kind.replicas(&scaled));
    }
    Ok((sizes.values().sum(), pods.unmanaged > 0))
}

/// Removes the entries of `status.disruptedPods` whose pods are terminating or gone, or whose timeout has expired.
fn prune_disrupted_pods(
    status: &mut PodDisruptionBudgetStatus,
    is_staying: impl Fn(&str) -> bool,
    cx: &ReconcileContext,
    plan: &mut ReconcilePlan,
) {
    let Some(mut disrupted) = status.disrupted_pods.take() else { return };
    disrupted.retain(|name, since| {
        let timeout_ms = DELETION_TIMEOUT.as_millis() as i64;
        is_staying(name.as_str()) && !plan.is_delay_over(since.0.as_millisecond(), timeout_ms, cx)
    });
    status.disrupted_pods = Some(disrupted).filter(|disrupted| !disrupted.is_empty());
}

fn set_counts(status: &mut PodDisruptionBudgetStatus, expected: &ExpectedPods, healthy: i64) {
    // If no pods are expected, none may be evicted, so that new pods are safe until they are counted.
    let allowed = if expected.pods > 0 { healthy - expected.healthy } else { 0 };
    status.disruptions_allowed = Some(typed::int32(allowed));
    status.current_healthy = Some(typed::int32(healthy));
    status.desired_healthy = Some(typed::int32(expected.healthy));
    status.expected_pods = Some(typed::int32(expected.pods));
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};
    use state::resource::JOBS;

    use super::*;
    use crate::WriteBatch;
    use crate::eviction::{DISRUPTION_ALLOWED, EvictionError};
    use crate::harness::{ControllerTestHarness, deployment, pod};
    use crate::object::json;

    fn budget(name: &str, spec: Value) -> Value {
        let mut budget = json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "metadata": { "name": name, "namespace": "default" },
            "spec": { "selector": { "matchLabels": { "app": "web" } } },
        });
        for (field, value) in spec.as_object().into_iter().flatten() {
            budget["spec"][field] = value.clone();
        }
        budget
    }

    fn key(name: &str) -> Key {
        DISRUPTION_BUDGETS.key("default", name)
    }

    /// Returns `disruptionsAllowed`, `currentHealthy`, `desiredHealthy` and `expectedPods` of a budget.
    fn counts(world: &ControllerTestHarness, name: &str) -> [i64; 4] {
        let budget = world.object(&key(name));
        ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"]
            .map(|field| json::count(&budget, &format!("status.{field}")))
    }

    fn condition(world: &ControllerTestHarness, name: &str) -> String {
        let budget = world.object(&key(name));
        let condition = json::condition(&budget, DISRUPTION_ALLOWED).expect("said");
        ["status", "reason", "message"].map(|field| json::text(condition, field)).join(" ")
    }

    fn set_ready(world: &mut ControllerTestHarness, pod: &Key, status: &str) {
        let mut object = world.object(pod);
        for condition in json::list(&mut object, "status.conditions") {
            condition["status"] = status.into();
        }
        world.put(&object, pod);
    }

    /// Returns the status counts of a budget over `replicas` pods, one of which is optionally unhealthy.
    fn allowed(replicas: i64, spec: Value, unhealthy: bool) -> [i64; 4] {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(DEPLOYMENTS, deployment("web", replicas));
        world.create(DISRUPTION_BUDGETS, budget("b", spec));
        world.settle_and_verify();
        if unhealthy {
            let pod = world.pods().remove(0).0;
            set_ready(&mut world, &pod, "False");
            world.settle();
        }
        counts(&world, "b")
    }

    #[test]
    fn disruptions_allowed_follows_the_spec() {
        for (replicas, spec, unhealthy, expected) in [
            (4, json!({ "minAvailable": 3 }), false, [1, 4, 3, 4]),
            (4, json!({ "minAvailable": 3 }), true, [0, 3, 3, 4]),
            (4, json!({ "minAvailable": "51%" }), false, [1, 4, 3, 4]),
            (4, json!({ "maxUnavailable": 1 }), false, [1, 4, 3, 4]),
            (4, json!({ "maxUnavailable": "30%" }), false, [2, 4, 2, 4]),
            (4, json!({ "maxUnavailable": 9 }), true, [3, 3, 0, 4]),
            (0, json!({ "maxUnavailable": 1 }), false, [0, 0, 0, 0]),
            (2, json!({}), false, [0, 2, 0, 0]),
            (2, json!({ "minAvailable": 0, "selector": null }), false, [0, 0, 0, 0]),
            (2, json!({ "minAvailable": 0, "selector": {} }), false, [2, 2, 0, 2]),
        ] {
            assert_eq!(allowed(replicas, spec.clone(), unhealthy), expected, "{replicas} {spec} {unhealthy}");
        }
    }

    #[test]
    fn the_status_follows_the_pods_and_their_owners() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let web = world.create(DEPLOYMENTS, deployment("web", 2));
        world.create(DISRUPTION_BUDGETS, budget("b", json!({ "maxUnavailable": 1 })));
        world.settle_and_verify();
        assert_eq!((counts(&world, "b"), condition(&world, "b").as_str()), ([1, 2, 1, 2], "True SufficientPods "));
        // The Deployment is scaled up, but the new pods are not ready.
        world.broken_images.insert("image:1".into());
        world.edit(&web, |web| web["spec"]["replicas"] = 4.into());
        world.settle();
        assert_eq!((counts(&world, "b"), condition(&world, "b").as_str()), ([0, 2, 3, 4], "False InsufficientPods "));
        world.assert_converged();
        // An entry in `status.disruptedPods` counts until it times out.
        world.edit(&key("b"), |budget| budget["spec"]["maxUnavailable"] = 3.into());
        world.settle();
        assert_eq!(counts(&world, "b")[0], 1);
        let (pod, _) = world.pods().into_iter().find(|(_, pod)| is_healthy(pod)).expect("a healthy one");
        let mut noted = world.object(&key("b"));
        noted["status"]["disruptedPods"] = json!({ &pod.name: world.cx().time(), "gone": world.cx().time() });
        world.put(&noted, &key("b"));
        world.settle();
        assert_eq!(counts(&world, "b")[..2], [0, 1]);
        assert_eq!(world.object(&key("b"))["status"]["disruptedPods"].as_object().map(Map::len), Some(1));
        world.advance(DELETION_TIMEOUT);
        assert_eq!(counts(&world, "b")[..2], [1, 2]);
    }

    #[test]
    fn no_disruption_is_allowed_if_the_expected_count_is_unknown() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let spec = crate::harness::job_spec(json!({"template": {"metadata": {"labels": {"app": "web"}}}}));
        world.create(JOBS, crate::harness::named("once", spec));
        world.create(DISRUPTION_BUDGETS, budget("b", json!({ "maxUnavailable": 1 })));
        world.settle_and_verify();
        let why = "jobs.batch does not implement the scale subresource";
        assert_eq!(condition(&world, "b"), format!("False SyncFailed {why}"));
        // An integer `minAvailable` needs no scale.
        world.create(DISRUPTION_BUDGETS, budget("c", json!({ "minAvailable": 0 })));
        world.settle_and_verify();
        assert_eq!(counts(&world, "c"), [1, 1, 0, 1]);
        let alone = world.create(PODS, pod("alone", json!({})));
        let mut guard = budget("d", json!({ "maxUnavailable": 1 }));
        guard["spec"]["selector"] = json!({ "matchLabels": { "app": "alone" } });
        world.create(DISRUPTION_BUDGETS, guard);
        world.settle_and_verify();
        assert_eq!(counts(&world, "d"), [0, 1, 0, 0], "{alone}");
        assert!(
            world.events_about("d").iter().any(|(reason, _)| reason == "UnmanagedPods"),
            "{:?}",
            world.events_about("d")
        );
    }

    /// Returns the result of evicting the pod now.
    fn charge(world: &mut ControllerTestHarness, pod: &Key) -> Result<Option<WriteBatch>, EvictionError> {
        let cx = world.cx();
        eviction::decrement_budget(&world.state, pod, world.state.get(pod).expect("there"), &cx)
    }

    #[test]
    fn evictions_take_no_more_than_is_allowed() {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(DEPLOYMENTS, deployment("web", 3));
        world.create(DISRUPTION_BUDGETS, budget("b", json!({ "minAvailable": 2 })));
        world.settle_and_verify();
        let pods: Vec<Key> = world.pods().into_iter().map(|(key, _)| key).collect();
        // Both evictions are checked before either is written, so the second fails its precondition.
        let both = [0, 1].map(|i| charge(&mut world, &pods[i]).expect("allowed").expect("a budget"));
        let outcomes = both
            .map(|intent| world.admit(intent.and(write::remove_key(pods[0].clone()))).expect("admitted"))
            .map(|command| world.apply(&command).rejection.is_none());
        assert_eq!(outcomes, [true, false]);
        let none = "The disruption budget b does not allow evicting pods currently";
        assert_eq!(charge(&mut world, &pods[1]), Err(EvictionError::DisruptionNotAllowed(none.into())));
        // Before the Deployment's next pod is ready.
        let mut cx = world.cx();
        let plan = super::reconcile(&world.state, &key("b"), &mut cx).expect("the budget decodes");
        plan.writes.into_iter().for_each(|intent| drop(world.write(intent)));
        let few = "The disruption budget b needs 2 healthy pods and has 2 currently";
        assert_eq!(charge(&mut world, &pods[1]), Err(EvictionError::DisruptionNotAllowed(few.into())));
        world.settle_and_verify();
        assert!(charge(&mut world, &pods[1]).is_ok());

        // An unhealthy pod is evicted without decrementing the budget if enough others are healthy or the policy allows
        // it.
        set_ready(&mut world, &pods[1], "False");
        world.settle();
        assert_eq!(charge(&mut world, &pods[1]), Ok(None));
        set_ready(&mut world, &pods[2], "False");
        world.settle();
        assert!(matches!(charge(&mut world, &pods[1]), Err(EvictionError::DisruptionNotAllowed(_))));
        world.edit(&key("b"), |budget| budget["spec"]["unhealthyPodEvictionPolicy"] = "AlwaysAllow".into());
        assert_eq!(charge(&mut world, &pods[1]), Ok(None));
        set_ready(&mut world, &pods[1], "True");
        assert_eq!(charge(&mut world, &pods[1]), Err(EvictionError::BudgetNotObserved("b".into())));
        world.create(DISRUPTION_BUDGETS, budget("c", json!({ "minAvailable": 0 })));
        assert_eq!(charge(&mut world, &pods[1]), Err(EvictionError::MultipleBudgets));
    }
}
