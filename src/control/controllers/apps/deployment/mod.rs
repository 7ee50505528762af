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

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use objects::typed::{self, DecodeError, PercentRoundingDirection, TypedApiObject};
use state::resource::{DEPLOYMENTS, PODS, REPLICA_SETS};
use state::{ChangeEvent, ChangeKind, Key, Record, Resource, State};

use super::template_hash;
use super::workload::{CreateError, KeyedRecord, WorkloadReconciler, resolve_int_or_percent};
use crate::admission::WriteAdmissionError;
use crate::controllers::keys_of;
use crate::failover::fence::lease;
use crate::index_cache::{IndexChange, PodIndex, PodIndexReader};
use crate::object::event::EventType;
use crate::object::header::PodHeader;
use crate::object::{budget, query, record, write};
use crate::{Controller, ReconcileContext, ReconcilePlan};

type DeploymentSync<'a> = WorkloadReconciler<'a, Deployment>;

/// The controller that rolls out Deployments through ReplicaSets.
pub const CONTROLLER: Controller = Controller {
    name: "deployment",
    watches: &[DEPLOYMENTS, REPLICA_SETS, PODS],
    keys,
    reconcile,
    resync: |state| keys_of(state, DEPLOYMENTS),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let records = || [&event.old, &event.new].into_iter().flatten();
    let mut found: Vec<Key> = match Resource::of(&event.key) {
        DEPLOYMENTS => vec![event.key.clone()],
        REPLICA_SETS => records()
            .flat_map(|set| match query::controller_of(set) {
                Some(uid) => state.by_uid(uid).cloned().into_iter().collect(),
                None => state
                    .selector_candidates(DEPLOYMENTS, &event.key.namespace, &set.header.labels)
                    .into_iter()
                    .map(|(key, _)| key.clone())
                    .collect::<Vec<_>>(),
            })
            .collect(),
        // Recreate waits for the last old pod to be gone; the sets do not count pods that are being deleted.
        _ if event.kind() == ChangeKind::Deleted || records().any(|pod| PodHeader::new(pod).is_finished()) => records()
            .filter_map(|pod| state.get(state.by_uid(query::controller_of(pod)?)?))
            .filter_map(|set| state.by_uid(query::controller_of(set)?).cloned())
            .collect(),
        _ => Vec::new(),
    };

    found.retain(|key| Resource::of(key) == DEPLOYMENTS);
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
    object: TypedApiObject<ReplicaSet>,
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
    fn new(key: Key, record: Option<Arc<Record>>, object: TypedApiObject<ReplicaSet>) -> Self {
        let replicas = i64::from(object.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1));
        let status = object.status.as_ref();
        Self {
            key,
            record,
            replicas,
            stored_replicas: replicas,
            actual: status.map_or(0, |status| status.replicas).into(),
            ready: status.and_then(|status| status.ready_replicas).unwrap_or(0).into(),
            // The status may lag behind the size. Pods that are about to be deleted do not count as available.
            available: replicas.min(status.and_then(|status| status.available_replicas).unwrap_or(0).into()),
            object,
        }
    }

    /// Returns the number in an annotation of the ReplicaSet.
    fn annotation(&self, key: &str) -> Option<i64> {
        typed::annotation(&self.object.metadata, key)?.parse().ok()
    }

    fn set_annotation(&mut self, key: &str, value: &str) {
        if typed::annotation(&self.object.metadata, key) != Some(value) {
            typed::set_annotation(&mut self.object.edit().metadata, key, value);
        }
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
pub(crate) struct DeploymentRolloutParams {
    replicas: i64,
    max_surge: i64,
    max_unavailable: i64,
    recreate: bool,
}

impl DeploymentRolloutParams {
    fn read(deployment: &DeploymentSync<'_>) -> Self {
        let replicas = i64::from(deployment.spec().replicas.unwrap_or(1).max(0));
        let strategy = deployment.spec().strategy.clone().unwrap_or_default();
        if strategy.type_.as_deref() == Some("Recreate") {
            return Self { replicas, max_surge: 0, max_unavailable: 0, recreate: true };
        }

        let limits = strategy.rolling_update.unwrap_or_default();
        let surge = if deployment.is_at_most_once() {
            0
        } else {
            resolve_int_or_percent(limits.max_surge.as_ref(), replicas, PercentRoundingDirection::Up)
        };
        let mut unavailable =
            resolve_int_or_percent(limits.max_unavailable.as_ref(), replicas, PercentRoundingDirection::Down);

        if surge == 0 && unavailable == 0 {
            // Both values may round to zero. Then one pod at a time is deleted first.
            unavailable = 1;
        }
        Self { replicas, max_surge: surge, max_unavailable: unavailable.min(replicas), recreate: false }
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let Some(mut deployment) = DeploymentSync::read(state, key, "deployment-controller", cx)? else {
        return Ok(ReconcilePlan::default());
    };

    let params = DeploymentRolloutParams::read(&deployment);
    if deployment.is_alive() && claim_replica_sets(&mut deployment)? {
        return Ok(deployment.plan);
    }

    let mut sets = read_replica_sets(&deployment)?;
    if !deployment.is_alive() {
        status::set_counts(&mut deployment, &sets, &params);
    } else if let Some(rollback) = rollback::roll_back(&mut deployment, &sets)? {
        deployment.plan.writes.push(rollback);
        return Ok(deployment.plan);
    } else {
        sync(&mut deployment, &mut sets, &params)?;
    }

    // A full plan omits the status, which may describe writes that were left to the next reconciliation.
    if let Some(update) = deployment.status_update() {
        deployment.plan.writes.push(update);
    }
    Ok(deployment.plan)
}

/// Performs the next step of a rollout, or scales the ReplicaSets, and updates the Deployment's status.
fn sync(
    deployment: &mut DeploymentSync<'_>,
    sets: &mut DeploymentReplicaSets,
    params: &DeploymentRolloutParams,
) -> Result<(), DecodeError> {
    let paused = is_paused(deployment);
    rollback::exempt_if_paused(deployment, sets);
    status::sync_paused_condition(deployment, paused);
    revisions::sync(deployment, sets);

    let rolling_out = !paused && !rollout::is_scaling(sets, params);
    let waits = deployment.is_at_most_once() && old_pods_are_stopping(deployment, sets);
    if rolling_out {
        let ready_for_new = if params.recreate {
            let removed = rollout::scale_to_zero(&mut sets.old);
            removed == 0 && !old_pods_left(deployment, sets)
        } else {
            true
        };
        if ready_for_new && !waits {
            if sets.new.is_none() && !create_new(deployment, sets)? {
                // The ReplicaSet was rejected, or its name is taken and the next reconciliation tries a new hash.
                return Ok(());
            }
            rollout::roll(sets, params);
        }
    } else if !waits {
        rollout::scale(sets, params, deployment.status.replicas.unwrap_or(0).into());
    }

    write_sets(deployment, sets, params);
    if paused || (rolling_out && status::is_complete(sets, params)) {
        revisions::clean_up(deployment, sets);
    }

    if let Some(delay) = status::sync(deployment, sets, params, rolling_out) {
        deployment.plan.requeue_after(delay);
    }
    Ok(())
}

fn is_paused(deployment: &DeploymentSync<'_>) -> bool {
    deployment.spec().paused == Some(true)
}

/// Adopts matching orphans and releases the ReplicaSets that the selector no longer matches. Returns whether there are
/// any: an orphan may have the current template, so nothing else is decided before it is adopted.
fn claim_replica_sets(deployment: &mut DeploymentSync<'_>) -> Result<bool, DecodeError> {
    let state = deployment.state;
    let current = deployment.current;
    // A selector that excludes the hash label would release every ReplicaSet as soon as it is created.
    let mut selector = deployment.selector().clone();
    selector.requirements.retain(|requirement| requirement.key != template_hash::HASH_LABEL);

    let uid = &current.header.uid;
    let others = query::controlled_by(state, uid, REPLICA_SETS).filter(|(_, set)| !query::is_selected(&selector, set));
    deployment.plan.writes.extend(others.filter_map(|(key, set)| write::remove_owner(key, set, uid, deployment.cx)));

    deployment.adopt_orphans(REPLICA_SETS)?;
    Ok(!deployment.plan.writes.is_empty())
}

/// Returns the ReplicaSets that the Deployment controls.
fn read_replica_sets(deployment: &DeploymentSync<'_>) -> Result<DeploymentReplicaSets, DecodeError> {
    let state = deployment.state;
    let mut owned = Vec::from_iter(query::controlled_by(state, &deployment.current.header.uid, REPLICA_SETS));
    let readable = |owned: &[(&Key, &Arc<Record>)]| budget::readable_count(owned.iter().map(|(_, set)| &***set));
    if readable(&owned) < owned.len() {
        // Sets without pods that were written longest ago are ignored until others have been deleted.
        owned
            .sort_by_cached_key(|(_, set)| (state.dependents(&set.header.uid).next().is_none(), Reverse(set.revision)));
        owned.truncate(readable(&owned));
    }

    let mut found = Vec::with_capacity(owned.len());
    for (key, set) in owned {
        found.push(OwnedReplicaSet::new(key.clone(), Some(set.clone()), record::read(set)?));
    }
    found.sort_by(|a, b| (a.created_ms(), &a.key).cmp(&(b.created_ms(), &b.key)));

    let new = revisions::find_new(deployment, &found).map(|i| found.remove(i));
    Ok(DeploymentReplicaSets { new, old: found })
}

/// Returns whether any old ReplicaSet still has pods, including terminating ones.
fn old_pods_left(deployment: &DeploymentSync<'_>, sets: &DeploymentReplicaSets) -> bool {
    sets.old.iter().any(|set| set.actual > 0 || unfinished(deployment, set) > 0)
}

/// Returns whether an old ReplicaSet has more unfinished pods than its desired size.
fn old_pods_are_stopping(deployment: &DeploymentSync<'_>, sets: &DeploymentReplicaSets) -> bool {
    sets.old.iter().any(|set| unfinished(deployment, set) > usize::try_from(set.replicas).unwrap_or(0))
}

fn unfinished(deployment: &DeploymentSync<'_>, set: &OwnedReplicaSet) -> usize {
    let Some(record) = &set.record else { return 0 };
    let indexes = PodIndexReader::new(deployment.state, &set.key, deployment.cx);
    indexes.read::<UnfinishedPodCount, _>(record.header.uid.clone(), |count, _| count.0)
}

/// Counts the unfinished pods that have an owner with a given UID.
#[derive(Default)]
struct UnfinishedPodCount(usize);

impl PodIndex for UnfinishedPodCount {
    type Inputs = String;

    fn scan<'a>(uid: &'a Self::Inputs, state: &'a State, _: &'a str) -> Vec<KeyedRecord<'a>> {
        query::dependents(state, uid, PODS).collect()
    }

    fn apply(&mut self, uid: &Self::Inputs, _: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        let is_owned = pod.header.owners.iter().any(|owner| owner.uid == *uid);
        let is_unfinished = !PodHeader::new(pod).is_finished() || lease::occupies_node(pod);
        change.count_if(&mut self.0, is_owned && is_unfinished);
        is_owned
    }
}

/// Adds a ReplicaSet for the current template to `sets`, to be created. Returns false if it has just been rejected,
/// or if its name is taken, which increments the collision count.
fn create_new(deployment: &mut DeploymentSync<'_>, sets: &mut DeploymentReplicaSets) -> Result<bool, DecodeError> {
    let hash = template_hash::hash(deployment.raw_template(), deployment.status.collision_count);
    let name = format!("{}-{hash}", deployment.key.name);
    let key = REPLICA_SETS.key(&deployment.key.namespace, &name);
    if deployment.state.get(&key).is_some() {
        template_hash::count_collision(&mut deployment.status.collision_count);
        return Ok(false);
    }

    // The write path reports an exceeded limit itself, as `LimitExceeded`.
    if let Err(error) = deployment.check_not_rejected(REPLICA_SETS, &name, "")
        && !matches!(error, CreateError::Rejected(WriteAdmissionError::OverBudget(_)))
    {
        status::report_create_error(deployment, &name, &error);
        return Ok(false);
    }

    sets.new = Some(OwnedReplicaSet::new(key, None, revisions::new_set(deployment, &name, &hash)?));
    revisions::sync(deployment, sets);
    Ok(true)
}

/// Adds a write to the plan for every ReplicaSet that is new or whose size or annotations changed.
fn write_sets(deployment: &mut DeploymentSync<'_>, sets: &mut DeploymentReplicaSets, params: &DeploymentRolloutParams) {
    for set in sets.all_mut() {
        if !deployment.has_budget() {
            return;
        }

        // With its share of maxSurge a set can be larger than the field allows.
        set.replicas = set.replicas.min(i32::MAX.into());
        let is_scaled = set.replicas != set.stored_replicas;
        let is_outdated = set.replicas > 0 && set.annotation(revisions::DESIRED_REPLICAS) != Some(params.replicas);
        if is_scaled || is_outdated || set.record.is_none() {
            set.set_annotation(revisions::DESIRED_REPLICAS, &params.replicas.to_string());
            set.set_annotation(revisions::MAX_REPLICAS, &(params.replicas + params.max_surge).to_string());
        }
        if is_scaled {
            set.object.edit().spec.get_or_insert_default().replicas = Some(typed::int32(set.replicas));
        }

        let mut object = set.object.as_json();
        let intent = match &set.record {
            None => Some(write::create(REPLICA_SETS, object.into_owned(), deployment.cx).require(deployment.exists())),
            Some(record) if object["spec"] != set.object.raw()["spec"] => {
                write::update_spec(&set.key, record, object.to_mut(), deployment.cx)
            }
            Some(record) => write::update(&set.key, record, &object, deployment.cx),
        };
        let Some(mut intent) = intent else { continue };

        if is_scaled {
            let direction = if set.replicas > set.stored_replicas { "up" } else { "down" };
            let name = &set.key.name;
            let before = set.stored_replicas;
            let now = set.replicas;
            let message = format!("Scaled {direction} replica set {name} from {before} to {now}");
            intent = intent.and(deployment.event(EventType::Normal, "ScalingReplicaSet", &message));
        }
        deployment.plan.writes.push(intent);
    }
}
