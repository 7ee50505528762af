//! Writes into each PodDisruptionBudget how many of its pods may be evicted now. Evictions take from that
//! ([`crate::eviction`]).
//!
//! How many pods there should be is what their owners say, not how many there are: while some are missing, fewer may go.
//!
//! **Invariant:** where that cannot be found out nothing is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use state::{Event, Key, Record, State};

use crate::emit::{self, Notice};
use crate::eviction::{self, ALLOWED, BUDGETS, GROUP, SYNC_FAILED};
use crate::json::Condition;
use crate::{Context, Plan, Row, json, record};

use super::{deployment, keys_of};

const COMPONENT: &str = "controllermanager";
/// So long a pod in `status.disruptedPods` counts as gone that is not being deleted.
const PROMISE_KEPT: Duration = Duration::from_secs(120);

pub const ROW: Row = Row {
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
    plan,
    resync: |root| keys_of(root, GROUP, BUDGETS),
};

fn keys(root: &State, event: &Event) -> Vec<Key> {
    let namespace = &event.key.namespace;
    let guards = |pod: &Arc<Record>| eviction::budgets_of(root, namespace, pod).into_iter().map(|(key, _)| key.clone());
    let mut found: Vec<Key> = match event.key.resource.as_str() {
        BUDGETS => vec![event.key.clone()],
        "pods" if changes_nothing(event) => Vec::new(),
        "pods" => [&event.old, &event.new].into_iter().flatten().flat_map(guards).collect(),
        _ => pods_of_resized(root, event).into_iter().flat_map(guards).collect(),
    };
    found.sort_unstable();
    found.dedup();
    found
}

/// Whether no budget counts the pod otherwise than before.
fn changes_nothing(event: &Event) -> bool {
    let seen = |pod: &Record| (emit::field(pod, "ready").to_owned(), pod.header.deletion_ms != 0);
    event.old.as_ref().zip(event.new.as_ref()).is_some_and(|(old, new)| {
        seen(old) == seen(new) && old.header.labels == new.header.labels && old.header.owners == new.header.owners
    })
}

/// One pod of each set below a workload whose size may have changed: all pods of a set are alike.
fn pods_of_resized<'a>(root: &'a State, event: &'a Event) -> Vec<&'a Arc<Record>> {
    let Some((old, new)) = event.old.as_ref().zip(event.new.as_ref()) else { return Vec::new() };
    if old.header.generation == new.header.generation {
        return Vec::new();
    }
    let owned = |uid: &'a str, resource: &'static str| {
        root.owned_by(uid).filter(move |key| key.resource == resource).filter_map(|key| root.get(key))
    };
    let sets = owned(&new.header.uid, "replicasets").map(|set| set.header.uid.as_str());
    sets.chain([new.header.uid.as_str()]).filter_map(|uid| owned(uid, "pods").next()).collect()
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    let Some(present) = root.get(key) else { return plan };
    let mut budget = record::parse(present);
    let pods = emit::selected(root, ("", "pods"), &key.namespace, &eviction::selector(&budget));
    let said = match Expected::of(root, &budget, &pods) {
        Ok(expected) => {
            let promised = promised(&budget, &pods, cx, &mut plan);
            let healthy = pods.iter().filter(|(key, pod)| is_healthy(pod) && !promised.contains_key(&key.name)).count();
            write_status(&mut budget, present, &expected, i64::try_from(healthy).unwrap_or(i64::MAX), promised);
            eviction::note_allowed(&mut budget, cx);
            expected.remark(&budget, pods.len())
        }
        Err(why) => {
            json::set(&mut budget, "status.disruptionsAllowed", 0.into());
            let failed = Condition { kind: ALLOWED, status: "False", reason: SYNC_FAILED, message: &why };
            eviction::note(&mut budget, &failed, cx);
            let message = format!("Failed to calculate the number of expected pods: {why}");
            Some(("Warning", "CalculateExpectedPodCountFailed", message))
        }
    };
    if let Some(command) = emit::update(key, present, &budget) {
        let said = said.and_then(|(kind, reason, message)| {
            let notice = Notice { component: COMPONENT, kind, reason, message: &message };
            emit::notice(root, &budget, &notice, cx)
        });
        plan.commands.push(emit::told(command, said));
    }
    plan
}

fn is_healthy(pod: &Record) -> bool {
    pod.header.deletion_ms == 0 && emit::field(pod, "ready") == "true"
}

type Pods<'a> = [(&'a Key, &'a Arc<Record>)];

/// How many pods there should be, and how many of them healthy.
struct Expected {
    pods: i64,
    healthy: i64,
    /// Nobody says how many pods like these there should be.
    unmanaged: bool,
}

impl Expected {
    fn of(root: &State, budget: &Value, pods: &Pods<'_>) -> Result<Self, String> {
        let (most, least) = (json::at(budget, "spec.maxUnavailable"), json::at(budget, "spec.minAvailable"));
        if let (true, Some(least)) = (most.is_null(), least.as_i64()) {
            return Ok(Self { pods: pods.len() as i64, healthy: least, unmanaged: false });
        }
        if most.is_null() && least.is_null() {
            return Ok(Self { pods: 0, healthy: 0, unmanaged: false });
        }
        let (scale, unmanaged) = scale(root, pods)?;
        let healthy = match most {
            Value::Null => deployment::share(least, scale, true),
            most => (scale - deployment::share(most, scale, true)).max(0),
        };
        Ok(Self { pods: scale, healthy, unmanaged })
    }

    /// What whoever wrote the budget should know.
    fn remark(&self, budget: &Value, pods: usize) -> Option<(&'static str, &'static str, String)> {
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

/// The sizes that the owners of these pods should have, together, and whether some pods have no owner.
fn scale(root: &State, pods: &Pods<'_>) -> Result<(i64, bool), String> {
    let mut sizes: BTreeMap<&str, i64> = BTreeMap::new();
    let mut unmanaged = false;
    for (key, pod) in pods {
        let Some(owner) = emit::controller_of(pod) else {
            unmanaged = true;
            continue;
        };
        let none = || format!("found no controllers for pod {:?}", key.name);
        let (mut place, mut owner) = (root.by_uid(owner).ok_or_else(none)?, owner);
        let above =
            root.get(place).and_then(|set| emit::controller_of(set)).filter(|_| place.resource == "replicasets");
        // A Deployment says how many pods its sets have together.
        if let Some((above, uid)) = above.and_then(|uid| Some((root.by_uid(uid)?, uid))) {
            (place, owner) = (above, uid);
        }
        if sizes.contains_key(owner) {
            continue;
        }
        let kind = emit::kind(&place.group, &place.resource).ok_or_else(none)?;
        if !kind.scale {
            return Err(format!("{} does not implement the scale subresource", kind.qualified_plural()));
        }
        let object = root.get(place).map(|record| record::parse(record)).ok_or_else(none)?;
        sizes.insert(owner, json::int(&object, "spec.replicas").unwrap_or(1));
    }
    Ok((sizes.values().sum(), unmanaged))
}

/// Of the pods that somebody wrote into the status as about to go, those that may still.
fn promised(budget: &Value, pods: &Pods<'_>, cx: &Context, plan: &mut Plan) -> Map<String, Value> {
    let mut kept = Map::new();
    let all = json::at(budget, "status.disruptedPods").as_object().into_iter().flatten();
    let staying = pods.iter().filter(|(_, pod)| pod.header.deletion_ms == 0);
    let staying = BTreeSet::from_iter(staying.map(|(key, _)| &key.name));
    for (name, since) in all {
        let there = staying.contains(name);
        let since_ms =
            since.as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok()).map_or(0, |t| t.as_millisecond());
        let left_ms = since_ms + PROMISE_KEPT.as_millis() as i64 - cx.now_ms();
        if let (true, Ok(left_ms @ 1..)) = (there, u64::try_from(left_ms)) {
            kept.insert(name.clone(), since.clone());
            plan.look_again(Duration::from_millis(left_ms));
        }
    }
    kept
}

fn write_status(budget: &mut Value, present: &Record, expected: &Expected, healthy: i64, promised: Map<String, Value>) {
    // Where there should be none, the first ones that come are safe until they are counted.
    let allowed = if expected.pods > 0 { (healthy - expected.healthy).max(0) } else { 0 };
    json::set(budget, "status.observedGeneration", present.header.generation.into());
    for (field, count) in [
        ("disruptionsAllowed", allowed),
        ("currentHealthy", healthy),
        ("desiredHealthy", expected.healthy),
        ("expectedPods", expected.pods),
    ] {
        json::set(budget, &format!("status.{field}"), json::int32(count));
    }
    match promised.is_empty() {
        true => json::remove(budget, "status.disruptedPods"),
        false => json::set(budget, "status.disruptedPods", promised.into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::Op;

    use super::*;
    use crate::eviction::Refused;
    use crate::harness::{World, deployment, pod};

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

    /// Allowed, healthy, desired, expected.
    fn counts(world: &World, name: &str) -> [i64; 4] {
        let budget = world.object(&key(name));
        ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"]
            .map(|field| json::count(&budget, &format!("status.{field}")))
    }

    fn condition(world: &World, name: &str) -> String {
        let budget = world.object(&key(name));
        let condition = json::condition(&budget, ALLOWED).expect("said");
        ["status", "reason", "message"].map(|field| json::text(condition, field)).join(" ")
    }

    fn set_ready(world: &mut World, pod: &Key, status: &str) {
        let mut object = world.object(pod);
        for condition in json::list(&mut object, "status.conditions") {
            condition["status"] = status.into();
        }
        world.put(&object, pod);
    }

    /// What is left of a budget of `replicas` pods, one of which may be ill.
    fn allowed(replicas: i64, spec: Value, ill: bool) -> [i64; 4] {
        let mut world = World::with_nodes(1);
        world.create("apps", "deployments", deployment("web", replicas));
        world.create(GROUP, BUDGETS, budget("b", spec));
        world.settle_quietly();
        if ill {
            let pod = world.pods().remove(0).0;
            set_ready(&mut world, &pod, "False");
            world.settle();
        }
        counts(&world, "b")
    }

    #[test]
    fn how_many_may_go() {
        for (replicas, spec, ill, expected) in [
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
            assert_eq!(allowed(replicas, spec.clone(), ill), expected, "{replicas} {spec} {ill}");
        }
    }

    #[test]
    fn the_status_follows_the_pods_and_their_owners() {
        let mut world = World::with_nodes(1);
        let web = world.create("apps", "deployments", deployment("web", 2));
        world.create(GROUP, BUDGETS, budget("b", json!({ "maxUnavailable": 1 })));
        world.settle_quietly();
        assert_eq!((counts(&world, "b"), condition(&world, "b").as_str()), ([1, 2, 1, 2], "True SufficientPods "));
        // More are wanted, and not there yet.
        world.broken_images.insert("image:1".into());
        world.edit(&web, |web| web["spec"]["replicas"] = 4.into());
        world.settle();
        assert_eq!((counts(&world, "b"), condition(&world, "b").as_str()), ([0, 2, 3, 4], "False InsufficientPods "));
        world.assert_nothing_to_plan();
        // Who wrote that a pod is about to go is believed for a while.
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
        world.advance(PROMISE_KEPT);
        assert_eq!(counts(&world, "b")[..2], [1, 2]);
    }

    #[test]
    fn what_cannot_be_counted_allows_nothing() {
        let mut world = World::with_nodes(1);
        let spec = crate::harness::job_spec(json!({"template": {"metadata": {"labels": {"app": "web"}}}}));
        world.create("batch", "jobs", crate::harness::named("once", spec));
        world.create(GROUP, BUDGETS, budget("b", json!({ "maxUnavailable": 1 })));
        world.settle_quietly();
        let why = "jobs.batch does not implement the scale subresource";
        assert_eq!(condition(&world, "b"), format!("False SyncFailed {why}"));
        // By a number it can.
        world.create(GROUP, BUDGETS, budget("c", json!({ "minAvailable": 0 })));
        world.settle_quietly();
        assert_eq!(counts(&world, "c"), [1, 1, 0, 1]);
        let alone = world.create("", "pods", pod("alone", json!({})));
        let mut guard = budget("d", json!({ "maxUnavailable": 1 }));
        guard["spec"]["selector"] = json!({ "matchLabels": { "app": "alone" } });
        world.create(GROUP, BUDGETS, guard);
        world.settle_quietly();
        assert_eq!(counts(&world, "d"), [0, 1, 0, 0], "{alone}");
        assert!(world.said("d").iter().any(|(reason, _)| reason == "UnmanagedPods"), "{:?}", world.said("d"));
    }

    /// What an eviction of the pod would do now.
    fn charge(world: &mut World, pod: &Key) -> Result<Option<state::Command>, Refused> {
        let cx = world.cx();
        eviction::charge(&world.root, pod, world.root.get(pod).expect("there"), &cx)
    }

    #[test]
    fn evictions_take_no_more_than_is_allowed() {
        let mut world = World::with_nodes(1);
        world.create("apps", "deployments", deployment("web", 3));
        world.create(GROUP, BUDGETS, budget("b", json!({ "minAvailable": 2 })));
        world.settle_quietly();
        let pods: Vec<Key> = world.pods().into_iter().map(|(key, _)| key).collect();
        // Both are judged before either is written: the second comes too late.
        let both = [0, 1].map(|i| charge(&mut world, &pods[i]).expect("allowed").expect("a budget"));
        let outcomes = both.map(|mut command| {
            command.ops.push(Op::delete(pods[0].clone()));
            world.apply(&command).refusal.is_none()
        });
        assert_eq!(outcomes, [true, false]);
        let none = "The disruption budget b does not allow evicting pods currently";
        assert_eq!(charge(&mut world, &pods[1]), Err(Refused::Budget(none.into())));
        // Before the Deployment's next pod is ready.
        let mut cx = world.cx();
        let plan = super::plan(&world.root, &key("b"), &mut cx);
        plan.commands.iter().for_each(|command| drop(world.apply(command)));
        let few = "The disruption budget b needs 2 healthy pods and has 2 currently";
        assert_eq!(charge(&mut world, &pods[1]), Err(Refused::Budget(few.into())));
        world.settle_quietly();
        assert!(charge(&mut world, &pods[1]).is_ok());

        // One that is ill may go for nothing while there are enough others, or if the budget says so.
        set_ready(&mut world, &pods[1], "False");
        world.settle();
        assert_eq!(charge(&mut world, &pods[1]), Ok(None));
        set_ready(&mut world, &pods[2], "False");
        world.settle();
        assert!(matches!(charge(&mut world, &pods[1]), Err(Refused::Budget(_))));
        world.edit(&key("b"), |budget| budget["spec"]["unhealthyPodEvictionPolicy"] = "AlwaysAllow".into());
        assert_eq!(charge(&mut world, &pods[1]), Ok(None));
        set_ready(&mut world, &pods[1], "True");
        assert_eq!(charge(&mut world, &pods[1]), Err(Refused::Pending("b".into())));
        world.create(GROUP, BUDGETS, budget("c", json!({ "minAvailable": 0 })));
        assert_eq!(charge(&mut world, &pods[1]), Err(Refused::Several));
    }
}
