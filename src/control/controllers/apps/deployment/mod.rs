//! The Deployment controller, which keeps one ReplicaSet per pod template and shifts replicas from the old ReplicaSets
//! to the new one. Counterpart of `pkg/controller/deployment`.
//!
//! This file collects the ReplicaSets and selects the action. `revisions` matches ReplicaSets to templates, `rollout`
//! computes their sizes, and `status` sets the conditions that `kubectl rollout` reads. The ReplicaSet controller
//! manages the pods and reports how many are available.
//!
//! ```text
//! paused, or spec.replicas changed ─▶ scale (all active sets, in proportion)
//! Recreate                         ─▶ old sets to 0 ─▶ their pods gone ─▶ new set to full size
//! RollingUpdate                    ─▶ new set up within maxSurge ─▶ old sets down within maxUnavailable
//! ```
//!
//! **Invariant:** the sizes of all ReplicaSets sum to at most replicas + maxSurge, unless they already exceeded that,
//! and no plan reduces the available pods below replicas − maxUnavailable.

mod revisions;
mod rollback;
mod rollout;
mod status;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::sync::Arc;

use objects::{meta, selector::LabelSelector};
use serde_json::{Value, json};
use state::{ChangeEvent, ChangeEventKind, Key, Precondition, Record, State};

use crate::object::emit::{self, EventSpec};
use crate::object::{json, record};
use crate::{Controller, Plan, ReconcileContext, budget};

use crate::controllers::keys_of;

pub(crate) use revisions::hash as template_hash;
pub(crate) use rollout::resolve_int_or_percent;

const COMPONENT: &str = "deployment-controller";

/// The controller that rolls out Deployments through ReplicaSets.
pub const CONTROLLER: Controller = Controller {
    name: "deployment",
    watches: &[("apps", "deployments"), ("apps", "replicasets"), ("", "pods")],
    keys,
    reconcile,
    resync: |root| keys_of(root, "apps", "deployments"),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let records = || [&event.old, &event.new].into_iter().flatten();
    let mut found: Vec<Key> = match event.key.resource.as_str() {
        "deployments" => vec![event.key.clone()],
        "replicasets" => records()
            .flat_map(|set| match emit::controller_of(set) {
                Some(uid) => state.by_uid(uid).cloned().into_iter().collect(),
                None => state
                    .selector_candidates("apps", "deployments", &event.key.namespace, &set.header.labels)
                    .into_iter()
                    .map(|(key, _)| key.clone())
                    .collect::<Vec<_>>(),
            })
            .collect(),
        // Recreate waits for the last old pod to be gone; the sets do not count pods that are being deleted.
        _ if event.kind() == ChangeEventKind::Deleted || records().any(|pod| emit::is_finished(pod)) => records()
            .filter_map(|pod| state.get(state.by_uid(emit::controller_of(pod)?)?))
            .filter_map(|set| state.by_uid(emit::controller_of(set)?).cloned())
            .collect(),
        _ => Vec::new(),
    };
    found.retain(|key| key.resource == "deployments");
    found.sort_unstable();
    found.dedup();
    found
}

/// One ReplicaSet of a Deployment, with its stored and its desired size.
#[derive(Clone, Debug)]
pub(crate) struct OwnedReplicaSet {
    key: Key,
    /// The stored ReplicaSet; `None` if this plan creates it.
    record: Option<Arc<Record>>,
    object: Value,
    /// The desired `spec.replicas` of the ReplicaSet.
    replicas: i64,
    /// The stored `spec.replicas` of the ReplicaSet.
    stored_replicas: i64,
    /// The ReplicaSet's `status.replicas`. `ready` and `available` also come from its status.
    actual: i64,
    ready: i64,
    available: i64,
}

impl OwnedReplicaSet {
    fn read(key: &Key, record: &Arc<Record>) -> Self {
        let object = record::parse(record);
        let replicas = json::int(&object, "spec.replicas").unwrap_or(1);
        Self {
            key: key.clone(),
            record: Some(record.clone()),
            replicas,
            stored_replicas: replicas,
            actual: json::count(&object, "status.replicas"),
            ready: json::count(&object, "status.readyReplicas"),
            // The status may lag behind the size. Pods that are about to be deleted do not count as available.
            available: json::count(&object, "status.availableReplicas").min(replicas),
            object,
        }
    }

    fn annotation(&self, key: &str) -> Option<i64> {
        json::entry(&self.object, "metadata.annotations", key)?.parse().ok()
    }

    fn created_ms(&self) -> i64 {
        self.record.as_ref().map_or(i64::MAX, |record| record.header.creation_ms)
    }
}

/// The ReplicaSets of one Deployment.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeploymentReplicaSets {
    /// The ReplicaSet of the Deployment's current template.
    new: Option<OwnedReplicaSet>,
    /// The ReplicaSets of earlier templates, oldest first.
    old: Vec<OwnedReplicaSet>,
}

impl DeploymentReplicaSets {
    fn all(&self) -> impl Iterator<Item = &OwnedReplicaSet> {
        self.old.iter().chain(&self.new)
    }

    fn all_mut(&mut self) -> impl Iterator<Item = &mut OwnedReplicaSet> {
        self.old.iter_mut().chain(&mut self.new)
    }

    /// Returns the sum of the desired sizes of all ReplicaSets.
    fn size(&self) -> i64 {
        self.all().map(|set| set.replicas).sum()
    }

    fn available(&self) -> i64 {
        self.all().map(|set| set.available.min(set.replicas)).sum()
    }
}

/// A Deployment's desired replicas and rollout strategy, with `maxSurge` and `maxUnavailable` resolved to pod counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RolloutParams {
    replicas: i64,
    max_surge: i64,
    max_unavailable: i64,
    recreate: bool,
}

impl RolloutParams {
    fn read(deployment: &Value) -> Self {
        let replicas = json::int(deployment, "spec.replicas").unwrap_or(1).max(0);
        if json::text(deployment, "spec.strategy.type") == "Recreate" {
            return Self { replicas, max_surge: 0, max_unavailable: 0, recreate: true };
        }
        let part = |name: &str| json::at(deployment, &format!("spec.strategy.rollingUpdate.{name}"));
        let surge = if crate::node::fencing_lease::is_requested_by(deployment) {
            0
        } else {
            rollout::resolve_int_or_percent(part("maxSurge"), replicas, true)
        };
        let mut unavailable = rollout::resolve_int_or_percent(part("maxUnavailable"), replicas, false);
        if surge == 0 && unavailable == 0 {
            // Both values may round to zero. Then one pod at a time is deleted first.
            unavailable = 1;
        }
        Self { replicas, max_surge: surge, max_unavailable: unavailable.min(replicas), recreate: false }
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key) else { return plan };
    let mut deployment = record::parse(current);
    let params = RolloutParams::read(&deployment);
    let mut sets = claim_replica_sets(state, key, &deployment, current.header.deletion_ms == 0, &mut plan);
    if current.header.deletion_ms != 0 {
        status::set_counts(&mut deployment, &sets, &params, cx);
        plan.commands.extend(emit::update(key, current, &deployment));
        return plan;
    }

    if let Some(undone) = rollback::roll_back(state, (key, current), &deployment, &sets, cx, &mut plan) {
        plan.commands.push(undone);
        return plan;
    }
    let paused = json::flag(&deployment, "spec.paused");
    rollback::exempt_if_paused(current, &deployment, &mut sets);
    status::sync_paused_condition(&mut deployment, paused, cx);
    revisions::sync(&mut deployment, &mut sets, cx);
    let rolling_out = !paused && !rollout::is_scaling(&sets, &params);
    let waits = crate::node::fencing_lease::is_requested_by(&deployment) && old_pods_are_stopping(state, &sets);
    if rolling_out {
        let ready_for_new =
            !params.recreate || { rollout::scale_to_zero(&mut sets.old) == 0 && !old_pods_left(state, &sets) };
        if ready_for_new && !waits {
            if sets.new.is_none() && !create_new(state, key, &mut deployment, &mut sets, cx) {
                // Another ReplicaSet has this name, so the next reconciliation tries a new hash.
                plan.commands.extend(emit::update(key, current, &deployment));
                return plan;
            }
            rollout::roll(&mut sets, &params);
        }
    } else if !waits {
        rollout::scale(&mut sets, &params, json::count(&deployment, "status.replicas"));
    }
    write_sets(state, &deployment, &mut sets, &params, cx, &mut plan);
    if paused || (rolling_out && status::is_complete(&sets, &params)) {
        plan.commands.extend(revisions::clean_up(&deployment, &sets, cx));
    }
    let again = status::sync(&mut deployment, &sets, &params, rolling_out, cx);
    plan.commands.extend(emit::update(key, current, &deployment));
    if let Some(again) = again {
        plan.requeue_after(again);
    }
    plan
}

/// Returns the ReplicaSets that the Deployment controls. Matching orphans are adopted and count from the next
/// reconciliation on.
fn claim_replica_sets(
    state: &State,
    key: &Key,
    deployment: &Value,
    adopt: bool,
    plan: &mut Plan,
) -> DeploymentReplicaSets {
    let uid = meta::uid(deployment);
    let mut owned = Vec::from_iter(emit::controlled_by(state, uid, "replicasets"));
    let readable = |owned: &[(&Key, &Arc<Record>)]| budget::readable_count(owned.iter().map(|(_, set)| &***set));
    if readable(&owned) < owned.len() {
        // Sets without pods that were written longest ago are ignored until others have been deleted.
        owned
            .sort_by_cached_key(|(_, set)| (state.dependents(&set.header.uid).next().is_none(), Reverse(set.revision)));
        owned.truncate(readable(&owned));
    }
    let mut found = Vec::from_iter(owned.into_iter().map(|(key, record)| OwnedReplicaSet::read(key, record)));
    found.sort_by(|a, b| (a.created_ms(), &a.key).cmp(&(b.created_ms(), &b.key)));
    if let Some(owner) = state.get(key).filter(|_| adopt) {
        let selector = LabelSelector::from_stored(json::at(deployment, "spec.selector"));
        for (set_key, record) in emit::selected(state, ("apps", "replicasets"), &key.namespace, &selector) {
            if emit::controller_of(record).is_none() && record.header.deletion_ms == 0 && !plan.commands.is_full() {
                let mut object = record::parse(record);
                json::list(&mut object, "metadata.ownerReferences").push(meta::owner_reference(deployment));
                // A ReplicaSet adopted by a Deployment that was deleted in the meantime would be garbage collected.
                let adoption = emit::update(set_key, record, &object);
                plan.commands.extend(adoption.map(|command| emit::if_unchanged(command, key, owner)));
            }
        }
    }
    let new = revisions::find_new(deployment, &found).map(|i| found.remove(i));
    DeploymentReplicaSets { new, old: found }
}

/// Returns whether any old ReplicaSet still has pods, including terminating ones.
fn old_pods_left(state: &State, sets: &DeploymentReplicaSets) -> bool {
    sets.old.iter().any(|set| set.actual > 0 || unfinished(state, set) > 0)
}

/// Returns whether an old ReplicaSet has more unfinished pods than its desired size.
fn old_pods_are_stopping(state: &State, sets: &DeploymentReplicaSets) -> bool {
    sets.old.iter().any(|set| unfinished(state, set) > usize::try_from(set.replicas).unwrap_or(0))
}

fn unfinished(state: &State, set: &OwnedReplicaSet) -> usize {
    emit::dependents(state, meta::uid(&set.object), "pods").filter(|(_, pod)| !emit::is_finished(pod)).count()
}

/// Adds a ReplicaSet for the current template to `sets`, to be created. If its name is taken, increments the collision
/// count and returns false.
fn create_new(
    state: &State,
    key: &Key,
    deployment: &mut Value,
    sets: &mut DeploymentReplicaSets,
    cx: &mut ReconcileContext,
) -> bool {
    let hash = revisions::hash(deployment);
    let name = format!("{}-{hash}", key.name);
    let set_key = Key::new("apps", "replicasets", &key.namespace, &name);
    if state.get(&set_key).is_some() {
        json::count_collision(deployment);
        return false;
    }
    let object = revisions::new_set(deployment, &name, &hash);
    sets.new = Some(OwnedReplicaSet {
        key: set_key,
        record: None,
        object,
        replicas: 0,
        stored_replicas: 0,
        actual: 0,
        ready: 0,
        available: 0,
    });
    revisions::sync(deployment, sets, cx);
    true
}

/// Adds a command to the plan for every ReplicaSet that is new or whose size or annotations changed.
fn write_sets(
    state: &State,
    deployment: &Value,
    sets: &mut DeploymentReplicaSets,
    params: &RolloutParams,
    cx: &mut ReconcileContext,
    plan: &mut Plan,
) {
    for set in sets.all_mut() {
        if plan.commands.is_full() {
            return;
        }
        // With its share of maxSurge a set can be larger than the field allows.
        set.replicas = set.replicas.min(i32::MAX.into());
        if set.replicas != set.stored_replicas || set.replicas > 0 || set.record.is_none() {
            let annotate = |object: &mut Value, key: &str, n: i64| {
                json::set_entry(object, "metadata.annotations", key, n.to_string().into());
            };
            annotate(&mut set.object, revisions::DESIRED_REPLICAS, params.replicas);
            annotate(&mut set.object, revisions::MAX_REPLICAS, params.replicas + params.max_surge);
        }
        json::set(&mut set.object, "spec.replicas", set.replicas.into());
        let command = match &set.record {
            None => emit::create(state, "apps", "replicasets", set.object.clone(), cx).ok().map(|mut command| {
                let owner = Key::new("apps", "deployments", &set.key.namespace, meta::name(deployment));
                command.preconditions.push(Precondition::uid(owner, meta::uid(deployment)));
                command
            }),
            Some(record) if record::parse(record)["spec"] != set.object["spec"] => {
                emit::update_spec(&set.key, record, &mut set.object)
            }
            Some(record) => emit::update(&set.key, record, &set.object),
        };
        let Some(command) = command else { continue };
        let event = (set.replicas != set.stored_replicas).then(|| {
            let direction = if set.replicas > set.stored_replicas { "up" } else { "down" };
            let (name, before, now) = (&set.key.name, set.stored_replicas, set.replicas);
            let message = format!("Scaled {direction} replica set {name} from {before} to {now}");
            let spec = EventSpec {
                component: COMPONENT,
                event_type: "Normal",
                reason: "ScalingReplicaSet",
                message: &message,
            };
            emit::record_event(state, deployment, &spec, cx)
        });
        plan.commands.push(emit::combine(command, event.flatten()));
    }
}

/// Builds a DeploymentCondition.
fn condition(kind: &str, status: &str, reason: &str, message: &str, update: &str, since: &str) -> Value {
    json!({
        "type": kind,
        "status": status,
        "lastUpdateTime": update,
        "lastTransitionTime": since,
        "reason": reason,
        "message": message,
    })
}
