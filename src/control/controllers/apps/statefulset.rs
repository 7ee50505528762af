//! The StatefulSet controller, which manages pods with a stable ordinal, name and claims. Counterpart of
//! `pkg/controller/statefulset`.
//!
//! Unlike Kubernetes, it replaces a pod that never became ready on a reverted template without waiting for it
//! (Kubernetes issue 67250), and a pod that a drain or a node shutdown has ended without waiting for lower ordinals.
//!
//! **Invariant:** each identity is a pod name, so it has at most one pod. The next pod is created only when the
//! previous one is gone, which means that it is known to have stopped.

use std::ops::Bound;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::typed::{self, DecodeError, PartialObjectMetadata, PercentRoundingDirection, TypedJson};
use serde_json::Value;
use state::resource::{CLAIMS, CONTROLLER_REVISIONS, PODS, STATEFUL_SETS};
use state::{Key, Record, State};

use super::claimed_pods::PodClaimRule;
use super::history::{DecodedControllerRevision, REVISION_HASH_LABEL};
use super::statefulset_pods::{DesiredPods, POD_NAME_LABEL, PodCounts, StatefulSetPodIndex, StatefulSetPodInputs};
use super::statefulset_recreation::{MAX_RECREATED_PODS, RECREATING, RecreationMessage};
use super::workload::{self, KeyedRecord, MIN_RECREATE_DELAY_MS, WorkloadReconciler};
use crate::controllers::keys_of;
use crate::eviction::was_evicted;
use crate::failover::replica::pod_deletion::was_shut_down;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::PodHeader;
use crate::object::{json, query, record, write};
use crate::scheduler::MAX_CLAIMS;
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";
/// Interval for retrying a pod whose claim is being deleted or whose name is taken by another pod.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The controller that manages the pods and claims of StatefulSets.
pub const CONTROLLER: Controller = Controller {
    name: "statefulset",
    watches: &[STATEFUL_SETS, PODS, CONTROLLER_REVISIONS],
    keys: |state, event| workload::keys(state, event, STATEFUL_SETS),
    reconcile,
    resync: |state| keys_of(state, STATEFUL_SETS),
};

struct StatefulSetReconciler<'a, 'b> {
    workload: &'b mut WorkloadReconciler<'a, StatefulSet>,
    pods: &'b mut StatefulSetPodIndex,
    inputs: &'b StatefulSetPodInputs,
    is_rolling: bool,
    current: &'b DecodedControllerRevision<'a>,
    newest: &'b DecodedControllerRevision<'a>,
}

fn has_rolling_updates(spec: &StatefulSetSpec) -> bool {
    spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
}

fn rolling_update_strategy(spec: &StatefulSetSpec) -> Option<&RollingUpdateStatefulSetStrategy> {
    spec.update_strategy.as_ref()?.rolling_update.as_ref()
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let workload = WorkloadReconciler::<StatefulSet>::read(state, key, "statefulset-controller", cx)?;
    let Some(mut workload) = workload else { return Ok(ReconcilePlan::default()) };
    if !workload.is_alive() {
        let inputs = index_inputs(&workload, DesiredPods::default());
        workload.indexes().read::<StatefulSetPodIndex, _>(inputs, |pods, inputs| {
            refresh(&mut workload, pods, inputs);
            set_counts(&mut workload, &pods.counts);
        });
        return Ok(workload.finish());
    }
    if typed::items(&workload.spec().volume_claim_templates).len() > MAX_CLAIMS {
        workload
            .warn("FailedCreate", &format!("spec.volumeClaimTemplates has more than the limit of {MAX_CLAIMS} items"));
        return Ok(workload.plan);
    }
    let Some(history) = workload.sync_revisions(|status| &mut status.collision_count)? else {
        return Ok(workload.plan);
    };

    let newest = &history.newest;
    let current = workload.status.current_revision.as_deref();
    let current = history.older.iter().find(|old| Some(old.name()) == current).unwrap_or(newest);
    let inputs = index_inputs(&workload, desired_pods(&workload, current.name(), newest.name())?);
    let indexes = workload.indexes();
    indexes.read::<StatefulSetPodIndex, _>(inputs, |pods, inputs| {
        refresh(&mut workload, pods, inputs);
        workload.claim_indexed(&pods.claimed)?;
        let is_rolling = has_rolling_updates(workload.spec());
        StatefulSetReconciler { workload: &mut workload, pods, inputs, is_rolling, current, newest }.reconcile()?;
        set_counts(&mut workload, &pods.counts);

        let current = workload.status.current_revision.clone();
        let limit = workload.spec().revision_history_limit;
        let used = pods.counts.by_revision.keys().chain([&current]).filter_map(Option::as_deref);
        workload.truncate_history(&history, &used.collect(), limit);
        Ok(workload.finish())
    })
}

fn desired_pods(
    workload: &WorkloadReconciler<'_, StatefulSet>,
    current: &str,
    newest: &str,
) -> Result<DesiredPods, DecodeError> {
    let spec = workload.spec();
    let replicas = spec.replicas.ok_or_else(|| DecodeError::missing::<StatefulSet>("spec.replicas"))?;
    let first = typed::size(spec.ordinals.as_ref().and_then(|ordinals| ordinals.start));
    let retention = spec.persistent_volume_claim_retention_policy.clone().unwrap_or_default();
    let volumes = typed::items(&spec.volume_claim_templates).iter().map(|claim| typed::text(&claim.metadata.name));
    Ok(DesiredPods {
        ordinals: first..first + typed::size(Some(replicas)),
        partition: first + typed::size(rolling_update_strategy(spec).and_then(|strategy| strategy.partition)),
        ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
        current: current.to_owned(),
        newest: newest.to_owned(),
        claim_prefixes: volumes.map(|volume| format!("{volume}-{}", workload.key.name)).collect(),
        deletes_claims_when_deleted: retention.when_deleted.as_deref() == Some("Delete"),
        deletes_claims_when_scaled: retention.when_scaled.as_deref() == Some("Delete"),
    })
}

fn index_inputs(workload: &WorkloadReconciler<'_, StatefulSet>, desired: DesiredPods) -> StatefulSetPodInputs {
    let rule = PodClaimRule { ordinal_prefix: Some(workload.key.name.clone()), ..workload.claim_rule() };
    StatefulSetPodInputs { set: workload.key.clone(), rule, min_ready_ms: workload.min_ready_ms(), desired }
}

/// Brings the index up to date, and requeues the set for the next pod that becomes available.
fn refresh(
    workload: &mut WorkloadReconciler<'_, StatefulSet>,
    pods: &mut StatefulSetPodIndex,
    inputs: &StatefulSetPodInputs,
) {
    if let Some(at_ms) = pods.refresh(inputs, workload.state, workload.cx.now_ms()) {
        workload.plan.is_due(at_ms, workload.cx);
    }
}

/// Sets the counts in the status of a StatefulSet. As in Kubernetes, a terminating pod can count as ready.
fn set_counts(workload: &mut WorkloadReconciler<'_, StatefulSet>, counts: &PodCounts) {
    let with_revision = |name: &Option<String>| counts.staying_by_revision.get(name).copied().map(typed::int32);
    let status = &mut workload.status;
    status.replicas = typed::int32(counts.total);
    status.available_replicas = Some(typed::int32(counts.available));
    status.ready_replicas = typed::nonzero(counts.ready);
    status.current_replicas = with_revision(&status.current_revision);
    status.updated_replicas = with_revision(&status.update_revision);
    status.collision_count = Some(typed::int32(status.collision_count.unwrap_or(0)));
    status.observed_generation = Some(workload.current.header.generation);
}

/// A claim that one pod of a StatefulSet needs.
struct PodClaim {
    key: Key,
    /// The position of the claim's template in `spec.volumeClaimTemplates`.
    template_index: usize,
    /// The name of the template, which is also the name of the pod's volume.
    volume_name: String,
}

impl StatefulSetReconciler<'_, '_> {
    fn reconcile(mut self) -> Result<(), DecodeError> {
        // No pod is deleted before its claims have the owner references that the retention policy requires.
        if self.workload.may_start(self.pods.counts.total > 0)?
            && self.sync_claim_owners()?
            && self.create_missing_pods()
            && self.scale_down()
            && self.is_rolling
        {
            self.rolling_update();
        }
        self.update_revisions();
        Ok(())
    }

    fn claim_templates(&self) -> &[PersistentVolumeClaim] {
        typed::items(&self.workload.spec().volume_claim_templates)
    }

    fn claims(&self, ordinal: usize) -> impl Iterator<Item = PodClaim> {
        self.inputs.claim_keys(ordinal).enumerate().map(|(template_index, key)| {
            let volume_name = self.claim_templates()[template_index].metadata.name.clone().unwrap_or_default();
            PodClaim { key, template_index, volume_name }
        })
    }

    /// Sets each claim's owner according to the retention policy: its pod, the StatefulSet, or none. Returns whether
    /// all claims were already correct.
    fn sync_claim_owners(&mut self) -> Result<bool, DecodeError> {
        let mut were_correct = true;
        let mut after = Bound::<Key>::Unbounded;
        while (were_correct || self.workload.has_budget())
            && let Some(key) = self.pods.unchecked_claims.range((after, Bound::Unbounded)).next().cloned()
        {
            if let Some(update) = self.claim_owner_update(&key)? {
                // In the meantime the policy or the replicas may have changed, or the claims may have been orphaned.
                self.workload.plan.writes.push(update.if_unchanged(self.workload.key, self.workload.current));
                self.workload.plan.requeue_after(Duration::ZERO);
                were_correct = false;
            } else {
                self.pods.unchecked_claims.remove(&key);
            }
            after = Bound::Excluded(key);
        }
        Ok(were_correct)
    }

    /// Returns the write that corrects a claim's owner. A claim without a pod is changed only if the set owns it.
    fn claim_owner_update(&self, key: &Key) -> Result<Option<WriteBatch>, DecodeError> {
        let state = self.workload.state;
        let set = self.workload.current;
        let desired = &self.inputs.desired;
        let Some(current) = state.get(key) else { return Ok(None) };
        let ordinal = desired.claim_ordinal(&key.name);
        let pod = ordinal.and_then(|ordinal| self.inputs.pod(state, ordinal)).map(|(_, pod)| &**pod);
        let controller = query::controller_of(current);

        let is_condemned = ordinal.is_some_and(|ordinal| !desired.ordinals.contains(&ordinal));
        let is_handed_over = pod.is_some_and(|pod| controller == Some(pod.header.uid.as_str()));
        // While a wanted pod is unavailable, a condemned pod that is evicted must not take its claims with it.
        let goes_with_pod =
            is_condemned && desired.deletes_claims_when_scaled && (self.pods.may_shrink || is_handed_over);
        let owner = if goes_with_pod && pod.is_some() {
            pod
        } else if desired.deletes_claims_when_deleted {
            Some(set)
        } else {
            None
        };

        let is_managed_owner = |uid: &str| uid == set.header.uid || pod.is_some_and(|pod| uid == pod.header.uid);
        let owners = || current.header.owners.iter().map(|owner| &owner.uid).filter(|uid| is_managed_owner(uid));
        if (pod.is_none() && owners().next().is_none())
            || owners().eq(owner.map(|owner| &owner.header.uid))
            || controller.is_some_and(|uid| !is_managed_owner(uid))
        {
            return Ok(None);
        }

        let mut claim = record::read::<PartialObjectMetadata>(current)?;
        let references = claim.edit().metadata.owner_references.get_or_insert_default();
        references.retain(|reference| !is_managed_owner(&reference.uid));
        match owner {
            Some(owner) if owner.header.uid == set.header.uid => references.push(self.workload.owner_reference()),
            Some(owner) => references.push(typed::controller_reference(&record::decode::<Pod>(owner)?)),
            None => {}
        }
        Ok(write::update(key, current, &claim.into_json(), self.workload.cx))
    }

    /// Creates missing pods and replaces failed ones. Returns whether the reconciliation may continue with scaling down
    /// and updating.
    fn create_missing_pods(&mut self) -> bool {
        let inputs = self.inputs;
        self.recreate_interrupted_pods();

        let mut ordinal = self.pods.next_unsettled(inputs.desired.ordinals.start);
        while ordinal < inputs.desired.ordinals.end {
            let may_continue = match inputs.pod(self.workload.state, ordinal) {
                _ if !self.workload.has_budget() => false,
                Some((key, pod)) if self.workload.is_available(pod) => {
                    self.restore_identity((&key, pod), ordinal);
                    true
                }
                Some((key, pod)) => {
                    self.delete_if_failed((&key, pod), ordinal);
                    !inputs.desired.ordered
                }
                None => self.create_pod(ordinal) && !inputs.desired.ordered,
            };
            if !may_continue {
                return false;
            }
            ordinal = self.pods.next_unsettled(ordinal + 1);
        }
        true
    }

    /// Replaces the pods that a drain or a node shutdown has ended, out of order. After a power cut they would restart
    /// together, and a lower one may need them to become ready (cockroachdb/cockroach-operator#262).
    fn recreate_interrupted_pods(&mut self) {
        let state = self.workload.state;
        let inputs = self.inputs;
        let stored = conditions::find(&self.workload.status.conditions, RECREATING);
        let message = stored.map_or("", |condition| typed::text(&condition.message));
        let mut recorded = RecreationMessage::parse(message).ordinals;
        recorded.retain(|ordinal| {
            let is_replaced = inputs.pod(state, *ordinal).is_some_and(|(_, pod)| PodHeader::new(pod).is_active());
            inputs.desired.ordered && inputs.desired.ordinals.contains(ordinal) && !is_replaced
        });

        // The caller handles the first unsettled ordinal.
        let first = self.pods.next_unsettled(inputs.desired.ordinals.start);
        for &ordinal in recorded.range(first + 1..) {
            match inputs.pod(state, ordinal) {
                _ if !self.workload.has_budget() => break,
                Some((key, pod)) => self.delete_if_failed((&key, pod), ordinal),
                None if self.create_pod(ordinal) => {}
                None => break,
            }
        }

        if inputs.desired.ordered {
            // The first unsettled ordinal counts too, because a lower pod may become unready once that one is gone.
            for &ordinal in self.pods.inactive.range(inputs.desired.ordinals.start + 1..).take(MAX_RECREATED_PODS) {
                if inputs.pod(state, ordinal).is_some_and(|(_, pod)| was_shut_down(pod) || was_evicted(pod)) {
                    recorded.insert(ordinal);
                }
            }
        }
        let conditions = &mut self.workload.status.conditions;
        if recorded.is_empty() {
            conditions::remove(conditions, RECREATING);
            return;
        }
        let message = &RecreationMessage { ordinals: recorded }.to_string();
        let condition =
            StatusConditionFields { kind: RECREATING, status: ConditionStatus::True, reason: "Disruption", message };
        if conditions::set(conditions, &condition, self.workload.cx.now).is_some() {
            self.workload.plan.requeue_after(RETRY_INTERVAL);
        }
    }

    /// Deletes an unavailable pod that has finished, is stuck or has lost a claim, so that it is created again.
    fn delete_if_failed(&mut self, (key, pod): KeyedRecord<'_>, ordinal: usize) {
        if pod.header.node.is_empty() {
            self.workload.plan.requeue_after(workload::CREATE_RETRY_DELAY);
        }

        let has_ended = PodHeader::new(pod).is_finished()
            && self.workload.plan.is_delay_over(pod.header.creation_ms, MIN_RECREATE_DELAY_MS, self.workload.cx);
        let is_stuck = self.is_rolling && self.inputs.desired.is_stuck(ordinal, pod, self.pods.counts.total == 1);
        if has_ended || is_stuck || self.inputs.has_lost_claim(self.workload.state, ordinal, pod) {
            self.workload.delete((key, pod));
            self.is_rolling = false;
        }
    }

    /// Restores the labels with a pod's name and ordinal if the former is wrong. Upstream: `updateIdentity`.
    fn restore_identity(&mut self, (key, pod): KeyedRecord<'_>, ordinal: usize) {
        if pod.header.labels.get(POD_NAME_LABEL) == Some(key.name.as_str()) {
            return;
        }
        // An unreadable pod keeps its labels, and does not hold up the others.
        let Some(mut object) = record::parse_or_skip(pod) else { return };
        json::set_entry(&mut object, "metadata.labels", POD_NAME_LABEL, key.name.as_str().into());
        json::set_entry(&mut object, "metadata.labels", POD_INDEX_LABEL, ordinal.to_string().into());
        if let Some(update) = write::update(key, pod, &object, self.workload.cx) {
            let message = format!("update Pod {} in StatefulSet {} successful", key.name, self.workload.key.name);
            self.workload.push(update, "SuccessfulUpdate", &message);
        }
    }

    /// Creates the pod with this ordinal. Its claims are created first, so that admission sees their access modes.
    /// Returns false if a creation was rejected.
    fn create_pod(&mut self, ordinal: usize) -> bool {
        let state = self.workload.state;
        let set = self.workload.key;
        let name = format!("{}-{ordinal}", set.name);
        let claims = Vec::from_iter(self.claims(ordinal));
        let is_being_deleted = |claim: &Record| {
            claim.header.deletion_ms != 0 || query::controller_of(claim).is_some_and(|uid| state.by_uid(uid).is_none())
        };
        let is_taken = state.get(&PODS.key(&set.namespace, &name)).is_some();
        if is_taken || claims.iter().filter_map(|claim| state.get(&claim.key)).any(|claim| is_being_deleted(claim)) {
            self.workload.warn(
                "FailedCreate",
                &format!("pod {name} waits until another pod of its name, or an earlier claim of it, is gone"),
            );
            self.workload.plan.requeue_after(RETRY_INTERVAL);
            return true;
        }
        let missing = Vec::from_iter(claims.iter().filter(|claim| state.get(&claim.key).is_none()));
        if !missing.is_empty() {
            let created =
                missing.into_iter().all(|claim| self.workload.has_budget() && self.create_claim(claim, &name));
            self.workload.plan.requeue_after(if created { Duration::ZERO } else { workload::CREATE_RETRY_DELAY });
            return created;
        }
        let revision = if ordinal < self.inputs.desired.partition { self.current } else { self.newest };
        let subdomain = self.workload.spec().service_name.clone();
        self.workload.create_pod(Some(&revision.template), &format!("{}-", set.name), |pod| {
            workload::set_label(&mut pod.metadata, REVISION_HASH_LABEL, revision.name());
            workload::set_label(&mut pod.metadata, POD_NAME_LABEL, &name);
            workload::set_label(&mut pod.metadata, POD_INDEX_LABEL, &ordinal.to_string());
            pod.metadata.name = Some(name.clone());
            let spec = pod.spec.get_or_insert_default();
            spec.hostname = Some(name);
            spec.subdomain = subdomain;
            for PodClaim { key, volume_name, .. } in claims.into_iter().rev() {
                let volumes = spec.volumes.get_or_insert_default();
                volumes.retain(|volume| volume.name != volume_name);
                let source = PersistentVolumeClaimVolumeSource { claim_name: key.name.clone(), read_only: None };
                let volume = Volume { name: volume_name, persistent_volume_claim: Some(source), ..Volume::default() };
                volumes.insert(0, volume);
            }
        })
    }

    /// Creates a claim for the named pod. Returns false if it was rejected.
    fn create_claim(&mut self, claim: &PodClaim, pod: &str) -> bool {
        let object = self.new_claim(claim);
        let name = &claim.key.name;
        let set = self.workload.key;
        match self.workload.creation(CLAIMS, object) {
            Ok(creation) => {
                let message = format!("create Claim {name} Pod {pod} in StatefulSet {} success", set.name);
                self.workload.push(creation, "SuccessfulCreate", &message);
                true
            }
            Err(error) => {
                let failed = format!("create Claim {name} for Pod {pod} in StatefulSet {} failed", set.name);
                self.workload.retry_create(&format!("{failed} error: {error}"));
                false
            }
        }
    }

    fn new_claim(&self, claim: &PodClaim) -> Value {
        let template = &self.claim_templates()[claim.template_index].metadata;
        let mut labels = template.labels.clone().unwrap_or_default();
        labels.extend(self.workload.spec().selector.match_labels.clone().unwrap_or_default());
        let mut metadata = ObjectMeta {
            labels: Some(labels),
            annotations: template.annotations.clone(),
            ..self.workload.child_metadata(&claim.key.name)
        };
        if !self.inputs.desired.deletes_claims_when_deleted {
            metadata.owner_references = None;
        }
        let mut object = PersistentVolumeClaim { metadata, ..PersistentVolumeClaim::default() }.to_json();
        let raw_template = &self.workload.object.raw()["spec"]["volumeClaimTemplates"][claim.template_index];
        json::copy(&mut object, raw_template, "spec");
        object
    }

    /// Deletes the condemned pods, the highest ordinal first. Returns whether the set may go on to a rolling update.
    ///
    /// An OrderedReady set deletes one at a time, and an unavailable pod only if no lower ordinal is unavailable too.
    /// Upstream: `processCondemned`.
    fn scale_down(&mut self) -> bool {
        let inputs = self.inputs;
        if !inputs.desired.ordered {
            self.workload.delete_all(self.pods.to_scale_down.iter().rev().map(|ordinal| inputs.pod_key(*ordinal)));
            return true;
        }

        let highest = self.pods.condemned.last().and_then(|ordinal| inputs.pod(self.workload.state, *ordinal));
        let Some((key, pod)) = highest else { return true };
        // All desired pods are available, or `create_missing_pods` would have stopped the reconciliation.
        if self.workload.is_available(pod) || self.pods.counts.condemned_unavailable == 1 {
            self.workload.delete((&key, pod));
        }
        false
    }

    /// Deletes pods of older revisions, highest ordinal first, within `maxUnavailable`.
    fn rolling_update(&mut self) {
        let ordinals = &self.inputs.desired.ordinals;
        let strategy = rolling_update_strategy(self.workload.spec());
        let allowed = strategy.and_then(|strategy| strategy.max_unavailable.as_ref()).map_or(1, |limit| {
            workload::resolve_int_or_percent(Some(limit), ordinals.len() as i64, PercentRoundingDirection::Down).max(1)
                as usize
        });
        let unavailable = ordinals.len() - self.pods.counts.wanted_available;
        let mut spare = allowed.saturating_sub(unavailable);

        // Unready pods are deleted even without a spare one, but only among the `allowed` highest that do not serve.
        let mut left = 0..ordinals.end;
        if unavailable > allowed && !self.pods.outdated_unready.is_empty() {
            left.start = self.pods.serving.start_of_last_missing(allowed, ordinals.end);
        }
        while self.workload.has_budget() {
            let candidates = if spare > 0 { &self.pods.outdated } else { &self.pods.outdated_unready };
            let Some(&ordinal) = candidates.range(left.clone()).next_back() else { return };
            if let Some((key, pod)) = self.inputs.pod(self.workload.state, ordinal) {
                spare = spare.saturating_sub(self.workload.is_available(pod).into());
                self.workload.delete((&key, pod));
            }
            left.end = ordinal;
        }
    }

    /// Sets the revisions in the status. As in Kubernetes, only a rolling update advances the current one.
    fn update_revisions(&mut self) {
        let counts = &self.pods.counts;
        let is_complete = counts.total == self.inputs.desired.ordinals.len() && counts.updated == counts.total;
        let current = if is_complete && has_rolling_updates(self.workload.spec()) { self.newest } else { self.current };
        let status = &mut self.workload.status;
        status.current_revision = Some(current.name().to_owned());
        status.update_revision = Some(self.newest.name().to_owned());
    }
}
