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

use serde_json::{Map, Value};
use state::{ChangeEvent, Key, Record, State};

use crate::eviction::{self, BUDGETS, DISRUPTION_ALLOWED, GROUP, SYNC_FAILED};
use crate::object::emit::{self, EventSpec};
use crate::object::json::ConditionSpec;
use crate::object::{json, record};
use crate::{Controller, Plan, ReconcileContext};

use crate::controllers::apps::deployment;
use crate::controllers::keys_of;

const COMPONENT: &str = "controllermanager";
/// How long a pod in `status.disruptedPods` counts as disrupted although it is not terminating. Upstream:
/// `DeletionTimeout`.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// The controller that maintains the status of PodDisruptionBudgets.
pub const CONTROLLER: Controller = Controller {
    name: "disruption",
    watches: &[
        (GROUP, BUDGETS),
        ("", "pods"),
        ("", "replicationcontrollers"),
        ("apps", "deployments"),
        ("apps", "replicasets"),
        ("apps", "statefulsets"),
    ],
    keys,
    reconcile,
    resync: |root| keys_of(root, GROUP, BUDGETS),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let namespace = &event.key.namespace;
    let budget_keys =
        |pod: &Arc<Record>| eviction::budgets_of(state, namespace, pod).into_iter().map(|(key, _)| key.clone());
    let mut found: Vec<Key> = match event.key.resource.as_str() {
        BUDGETS => vec![event.key.clone()],
        "pods" if changes_nothing(event) => Vec::new(),
        "pods" => [&event.old, &event.new].into_iter().flatten().flat_map(budget_keys).collect(),
        _ => pods_of_resized(state, event).into_iter().flat_map(budget_keys).collect(),
    };
    found.sort_unstable();
    found.dedup();
    found
}

/// Returns whether a pod update leaves unchanged everything that a PodDisruptionBudget counts.
fn changes_nothing(event: &ChangeEvent) -> bool {
    let seen = |pod: &Record| (emit::field(pod, "ready").to_owned(), pod.header.deletion_ms != 0);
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
    let owned = |uid: &'a str, resource: &'static str| {
        state.owned_by(uid).filter(move |key| key.resource == resource).filter_map(|key| state.get(key))
    };
    let sets = owned(&new.header.uid, "replicasets").map(|set| set.header.uid.as_str());
    sets.chain([new.header.uid.as_str()]).filter_map(|uid| owned(uid, "pods").next()).collect()
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key) else { return plan };
    let mut budget = record::parse(current);
    let pods = emit::selected(state, ("", "pods"), &key.namespace, &eviction::selector(&budget));
    let event = match ExpectedPodCounts::compute(state, &budget, &pods) {
        Ok(expected) => {
            let disrupted = pending_disruptions(&budget, &pods, cx, &mut plan);
            let healthy =
                pods.iter().filter(|(key, pod)| is_healthy(pod) && !disrupted.contains_key(&key.name)).count();
            write_status(&mut budget, current, &expected, i64::try_from(healthy).unwrap_or(i64::MAX), disrupted);
            eviction::sync_allowed_condition(&mut budget, cx);
            expected.advisory_event(&budget, pods.len())
        }
        Err(why) => {
            json::set(&mut budget, "status.disruptionsAllowed", 0.into());
            let failed =
                ConditionSpec { kind: DISRUPTION_ALLOWED, status: "False", reason: SYNC_FAILED, message: &why };
            eviction::set_budget_condition(&mut budget, &failed, cx);
            let message = format!("Failed to calculate the number of expected pods: {why}");
            Some(("Warning", "CalculateExpectedPodCountFailed", message))
        }
    };
    if let Some(command) = emit::update(key, current, &budget) {
        let event = event.and_then(|(kind, reason, message)| {
            let spec = EventSpec { component: COMPONENT, event_type: kind, reason, message: &message };
            emit::record_event(state, &budget, &spec, cx)
        });
        plan.commands.push(emit::combine(command, event));
    }
    plan
}

fn is_healthy(pod: &Record) -> bool {
    pod.header.deletion_ms == 0 && emit::field(pod, "ready") == "true"
}

type SelectedPods<'a> = [(&'a Key, &'a Arc<Record>)];

/// The number of pods that a PodDisruptionBudget expects, and how many of them must be healthy.
struct ExpectedPodCounts {
    pods: i64,
    healthy: i64,
    /// Whether some selected pods have no controller, so that their expected number is unknown.
    unmanaged: bool,
}

impl ExpectedPodCounts {
    fn compute(state: &State, budget: &Value, pods: &SelectedPods<'_>) -> Result<Self, String> {
        let (max_unavailable, min_available) =
            (json::at(budget, "spec.maxUnavailable"), json::at(budget, "spec.minAvailable"));
        if let (true, Some(min_available)) = (max_unavailable.is_null(), min_available.as_i64()) {
            return Ok(Self { pods: pods.len() as i64, healthy: min_available, unmanaged: false });
        }
        if max_unavailable.is_null() && min_available.is_null() {
            return Ok(Self { pods: 0, healthy: 0, unmanaged: false });
        }
        let (scale, unmanaged) = expected_scale(state, pods)?;
        let healthy = match max_unavailable {
            Value::Null => deployment::resolve_int_or_percent(min_available, scale, true),
            max_unavailable => (scale - deployment::resolve_int_or_percent(max_unavailable, scale, true)).max(0),
        };
        Ok(Self { pods: scale, healthy, unmanaged })
    }

    /// Returns the type, reason and message of an Event for a budget that selects no pods or unmanaged pods.
    fn advisory_event(&self, budget: &Value, pods: usize) -> Option<(&'static str, &'static str, String)> {
        if pods == 0 {
            return Some(("Normal", "NoPods", "No matching pods found".to_owned()));
        }
        self.unmanaged.then(|| {
            let selector = eviction::selector(budget);
            let message = format!(
                "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, \
                 the status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account \
                 for these pods please set \".spec.minAvailable\" field of the PDB to an integer value."
            );
            ("Warning", "UnmanagedPods", message)
        })
    }
}

/// Returns the total desired replicas of the pods' controllers, and whether any pod has no controller.
fn expected_scale(state: &State, pods: &SelectedPods<'_>) -> Result<(i64, bool), String> {
    let mut sizes: BTreeMap<&str, i64> = BTreeMap::new();
    let mut unmanaged = false;
    for (key, pod) in pods {
        let Some(owner) = emit::controller_of(pod) else {
            unmanaged = true;
            continue;
        };
        let none = || format!("found no controllers for pod {:?}", key.name);
        let (mut owner_key, mut owner) = (state.by_uid(owner).ok_or_else(none)?, owner);
        let parent = state
            .get(owner_key)
            .and_then(|set| emit::controller_of(set))
            .filter(|_| owner_key.resource == "replicasets");
        // A Deployment gives the total for all its ReplicaSets.
        if let Some((parent, uid)) = parent.and_then(|uid| Some((state.by_uid(uid)?, uid))) {
            (owner_key, owner) = (parent, uid);
        }
        if sizes.contains_key(owner) {
            continue;
        }
        let kind = emit::kind(&owner_key.group, &owner_key.resource).ok_or_else(none)?;
        if !kind.scale {
            return Err(format!("{} does not implement the scale subresource", kind.qualified_plural()));
        }
        let object = state.get(owner_key).map(|record| record::parse(record)).ok_or_else(none)?;
        sizes.insert(owner, json::int(&object, "spec.replicas").unwrap_or(1));
    }
    Ok((sizes.values().sum(), unmanaged))
}

/// Returns the entries of `status.disruptedPods` whose pods are not yet terminating and whose timeout has not expired.
fn pending_disruptions(
    budget: &Value,
    pods: &SelectedPods<'_>,
    cx: &ReconcileContext,
    plan: &mut Plan,
) -> Map<String, Value> {
    let mut kept = Map::new();
    let all = json::at(budget, "status.disruptedPods").as_object().into_iter().flatten();
    let staying = pods.iter().filter(|(_, pod)| pod.header.deletion_ms == 0);
    let staying = BTreeSet::from_iter(staying.map(|(key, _)| &key.name));
    for (name, since) in all {
        let there = staying.contains(name);
        let since_ms =
            since.as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok()).map_or(0, |t| t.as_millisecond());
        let left_ms = since_ms + DELETION_TIMEOUT.as_millis() as i64 - cx.now_ms();
        if let (true, Ok(left_ms @ 1..)) = (there, u64::try_from(left_ms)) {
            kept.insert(name.clone(), since.clone());
            plan.requeue_after(Duration::from_millis(left_ms));
        }
    }
    kept
}

fn write_status(
    budget: &mut Value,
    current: &Record,
    expected: &ExpectedPodCounts,
    healthy: i64,
    disrupted: Map<String, Value>,
) {
    // If no pods are expected, none may be evicted, so that new pods are safe until they are counted.
    let allowed = if expected.pods > 0 { (healthy - expected.healthy).max(0) } else { 0 };
    json::set(budget, "status.observedGeneration", current.header.generation.into());
    for (field, count) in [
        ("disruptionsAllowed", allowed),
        ("currentHealthy", healthy),
        ("desiredHealthy", expected.healthy),
        ("expectedPods", expected.pods),
    ] {
        json::set(budget, &format!("status.{field}"), json::int32(count));
    }
    match disrupted.is_empty() {
        true => json::remove(budget, "status.disruptedPods"),
        false => json::set(budget, "status.disruptedPods", disrupted.into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::CommandOp;

    use super::*;
    use crate::eviction::EvictionError;
    use crate::harness::{ControlHarness, deployment, pod};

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
        Key::new(GROUP, BUDGETS, "default", name)
    }

    /// Returns `disruptionsAllowed`, `currentHealthy`, `desiredHealthy` and `expectedPods` of a budget.
    fn counts(world: &ControlHarness, name: &str) -> [i64; 4] {
        let budget = world.object(&key(name));
        ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"]
            .map(|field| json::count(&budget, &format!("status.{field}")))
    }

    fn condition(world: &ControlHarness, name: &str) -> String {
        let budget = world.object(&key(name));
        let condition = json::condition(&budget, DISRUPTION_ALLOWED).expect("said");
        ["status", "reason", "message"].map(|field| json::text(condition, field)).join(" ")
    }

    fn set_ready(world: &mut ControlHarness, pod: &Key, status: &str) {
        let mut object = world.object(pod);
        for condition in json::list(&mut object, "status.conditions") {
            condition["status"] = status.into();
        }
        world.put(&object, pod);
    }

    /// Returns the status counts of a budget over `replicas` pods, one of which is optionally unhealthy.
    fn allowed(replicas: i64, spec: Value, unhealthy: bool) -> [i64; 4] {
        let mut world = ControlHarness::with_nodes(1);
        world.create("apps", "deployments", deployment("web", replicas));
        world.create(GROUP, BUDGETS, budget("b", spec));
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
        let mut world = ControlHarness::with_nodes(1);
        let web = world.create("apps", "deployments", deployment("web", 2));
        world.create(GROUP, BUDGETS, budget("b", json!({ "maxUnavailable": 1 })));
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
        let mut world = ControlHarness::with_nodes(1);
        let spec = crate::harness::job_spec(json!({"template": {"metadata": {"labels": {"app": "web"}}}}));
        world.create("batch", "jobs", crate::harness::named("once", spec));
        world.create(GROUP, BUDGETS, budget("b", json!({ "maxUnavailable": 1 })));
        world.settle_and_verify();
        let why = "jobs.batch does not implement the scale subresource";
        assert_eq!(condition(&world, "b"), format!("False SyncFailed {why}"));
        // An integer `minAvailable` needs no scale.
        world.create(GROUP, BUDGETS, budget("c", json!({ "minAvailable": 0 })));
        world.settle_and_verify();
        assert_eq!(counts(&world, "c"), [1, 1, 0, 1]);
        let alone = world.create("", "pods", pod("alone", json!({})));
        let mut guard = budget("d", json!({ "maxUnavailable": 1 }));
        guard["spec"]["selector"] = json!({ "matchLabels": { "app": "alone" } });
        world.create(GROUP, BUDGETS, guard);
        world.settle_and_verify();
        assert_eq!(counts(&world, "d"), [0, 1, 0, 0], "{alone}");
        assert!(
            world.events_about("d").iter().any(|(reason, _)| reason == "UnmanagedPods"),
            "{:?}",
            world.events_about("d")
        );
    }

    /// Returns the result of evicting the pod now.
    fn charge(world: &mut ControlHarness, pod: &Key) -> Result<Option<state::Command>, EvictionError> {
        let cx = world.cx();
        eviction::decrement_budget(&world.state, pod, world.state.get(pod).expect("there"), &cx)
    }

    #[test]
    fn evictions_take_no_more_than_is_allowed() {
        let mut world = ControlHarness::with_nodes(1);
        world.create("apps", "deployments", deployment("web", 3));
        world.create(GROUP, BUDGETS, budget("b", json!({ "minAvailable": 2 })));
        world.settle_and_verify();
        let pods: Vec<Key> = world.pods().into_iter().map(|(key, _)| key).collect();
        // Both evictions are checked before either is written, so the second fails its precondition.
        let both = [0, 1].map(|i| charge(&mut world, &pods[i]).expect("allowed").expect("a budget"));
        let outcomes = both.map(|mut command| {
            command.ops.push(CommandOp::delete(pods[0].clone()));
            world.apply(&command).rejection.is_none()
        });
        assert_eq!(outcomes, [true, false]);
        let none = "The disruption budget b does not allow evicting pods currently";
        assert_eq!(charge(&mut world, &pods[1]), Err(EvictionError::DisruptionNotAllowed(none.into())));
        // Before the Deployment's next pod is ready.
        let mut cx = world.cx();
        let plan = super::reconcile(&world.state, &key("b"), &mut cx);
        plan.commands.iter().for_each(|command| drop(world.apply(command)));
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
        world.create(GROUP, BUDGETS, budget("c", json!({ "minAvailable": 0 })));
        assert_eq!(charge(&mut world, &pods[1]), Err(EvictionError::MultipleBudgets));
    }
}
