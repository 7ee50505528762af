//! The StatefulSet controller, which manages pods with a stable ordinal, name and claims. Counterpart of
//! `pkg/controller/statefulset`.
//!
//! Unlike Kubernetes, it replaces a pod that never became ready on a reverted template without waiting for it
//! (Kubernetes issue 67250).
//!
//! **Invariant:** each identity is a pod name, so it has at most one pod. The next pod is created only when the
//! previous one is gone, which means that it is known to have stopped.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::meta;
use objects::typed::{self, DecodeError, PartialObjectMetadata, PercentRoundingDirection, TypedJson};
use serde_json::Value;
use state::{Key, Record, State};

use super::history::{DecodedControllerRevision, REVISION_HASH_LABEL, REVISIONS};
use super::workload::{self, KeyedRecord, MIN_RECREATE_DELAY_MS, PODS, WorkloadReconciler};
use crate::controllers::keys_of;
use crate::object::header::PodHeader;
use crate::object::{query, record, write};
use crate::scheduler::MAX_CLAIMS;
use crate::storage::{self, CLAIMS};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const STATEFUL_SETS: (&str, &str) = ("apps", "statefulsets");
const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";
/// Interval for retrying a pod whose claim is being deleted or whose name is taken by another pod.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The controller that manages the pods and claims of StatefulSets.
pub const CONTROLLER: Controller = Controller {
    name: "statefulset",
    watches: &[STATEFUL_SETS, ("", "pods"), REVISIONS],
    keys: |state, event| workload::keys(state, event, STATEFUL_SETS),
    reconcile,
    resync: |state| keys_of(state, STATEFUL_SETS.0, STATEFUL_SETS.1),
};

struct StatefulSetReconciler<'a, 'b> {
    workload: &'b mut WorkloadReconciler<'a, StatefulSet>,
    pods: BTreeMap<usize, KeyedRecord<'a>>,
    ordinals: Range<usize>,
    /// Pods with this ordinal or a higher one get the newest template.
    partition: usize,
    ordered: bool,
    is_rolling: bool,
    /// Whether the retention policy deletes the claims together with the StatefulSet.
    deletes_claims_when_deleted: bool,
    /// Whether the retention policy deletes a pod's claims when the StatefulSet is scaled down.
    deletes_claims_when_scaled: bool,
    current: &'b DecodedControllerRevision<'a>,
    newest: &'b DecodedControllerRevision<'a>,
}

fn ordinal(set: &Key, pod: &Key) -> Option<usize> {
    let digits = pod.name.strip_prefix(&set.name)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal: &usize| ordinal.to_string() == digits)
}

fn has_revision(pod: &Record, revision: &DecodedControllerRevision<'_>) -> bool {
    pod.header.labels.get(REVISION_HASH_LABEL) == Some(revision.name())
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
        let pods = workload.claim(PODS, |pod| ordinal(key, pod).is_some())?;
        count_pods(&mut workload, &pods);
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
    let pods = workload.claim(PODS, |pod| ordinal(key, pod).is_some())?;
    let spec = workload.spec();
    let current = workload.status.current_revision.as_deref();
    let replicas = spec.replicas.ok_or_else(|| DecodeError::missing::<StatefulSet>("spec.replicas"))?;
    let first = typed::size(spec.ordinals.as_ref().and_then(|ordinals| ordinals.start));
    let retention = spec.persistent_volume_claim_retention_policy.clone().unwrap_or_default();
    let mut set = StatefulSetReconciler {
        pods: pods.iter().filter_map(|pod| Some((ordinal(key, pod.0)?, *pod))).collect(),
        ordinals: first..first + typed::size(Some(replicas)),
        partition: first + typed::size(rolling_update_strategy(spec).and_then(|strategy| strategy.partition)),
        ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
        is_rolling: has_rolling_updates(spec),
        deletes_claims_when_deleted: retention.when_deleted.as_deref() == Some("Delete"),
        deletes_claims_when_scaled: retention.when_scaled.as_deref() == Some("Delete"),
        current: history.older.iter().find(|old| Some(old.name()) == current).unwrap_or(&history.newest),
        newest: &history.newest,
        workload: &mut workload,
    };
    // No pod is deleted before its claims have the owner references that the retention policy requires.
    if set.workload.may_start(!pods.is_empty())?
        && set.sync_claim_owners()?
        && set.create_missing_pods()
        && set.scale_down()
        && set.is_rolling
    {
        set.rolling_update();
    }
    set.update_revisions();
    count_pods(&mut workload, &pods);
    let current = workload.status.current_revision.clone();
    let limit = workload.spec().revision_history_limit;
    let of_pods = pods.iter().filter_map(|(_, pod)| pod.header.labels.get(REVISION_HASH_LABEL));
    workload.truncate_history(&history, &of_pods.chain(current.as_deref()).collect(), limit);
    Ok(workload.finish())
}

/// Sets the counts in the status of a StatefulSet. As in Kubernetes, a terminating pod can count as ready.
fn count_pods(workload: &mut WorkloadReconciler<'_, StatefulSet>, pods: &[KeyedRecord<'_>]) {
    let all = || pods.iter().map(|(_, pod)| pod);
    let with_revision = |name: &Option<String>| {
        let staying = all().filter(|pod| pod.header.deletion_ms == 0);
        typed::nonzero(staying.filter(|pod| pod.header.labels.get(REVISION_HASH_LABEL) == name.as_deref()).count())
    };
    let ready = all().filter(|pod| PodHeader::new(pod).is_ready() && !PodHeader::new(pod).is_finished()).count();
    let available = all().filter(|pod| workload.has_been_ready(pod)).count();
    let status = &mut workload.status;
    status.replicas = typed::int32(pods.len());
    status.available_replicas = Some(typed::int32(available));
    status.ready_replicas = typed::nonzero(ready);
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
    fn claim_templates(&self) -> &[PersistentVolumeClaim] {
        typed::items(&self.workload.spec().volume_claim_templates)
    }

    fn claims(&self, ordinal: usize) -> impl Iterator<Item = PodClaim> {
        let set = self.workload.key;
        self.claim_templates().iter().enumerate().map(move |(template_index, template)| {
            let volume_name = template.metadata.name.clone().unwrap_or_default();
            let key = storage::claim_key(&set.namespace, &format!("{volume_name}-{}-{ordinal}", set.name));
            PodClaim { key, template_index, volume_name }
        })
    }

    /// Sets each claim's owner according to the retention policy: its pod, the StatefulSet, or none. Returns whether
    /// all claims were already correct.
    fn sync_claim_owners(&mut self) -> Result<bool, DecodeError> {
        let state = self.workload.state;
        let set_key = self.workload.key;
        let set = self.workload.current;
        // While a wanted pod is unavailable, a condemned pod that is evicted must not take its claims with it.
        let may_shrink = !self.ordered
            || self
                .ordinals
                .clone()
                .all(|ordinal| self.pods.get(&ordinal).is_some_and(|(_, pod)| self.workload.is_available(pod)));
        let with_set = self.deletes_claims_when_deleted.then_some(set);
        let left = state.dependents_of_resource(&set.header.uid, "", CLAIMS).map(|(key, _)| key);
        let left = left.filter(|key| key.namespace == self.workload.key.namespace);
        let mut owners = BTreeMap::from_iter(left.map(|key| (key.clone(), (with_set, set))));
        for (ordinal, (_, pod)) in &self.pods {
            let goes_with_pod = !self.ordinals.contains(ordinal) && self.deletes_claims_when_scaled;
            for PodClaim { key, .. } in self.claims(*ordinal) {
                let Some(claim) = state.get(&key) else { continue };
                let is_handed_over = query::controller_of(claim) == Some(pod.header.uid.as_str());
                let owner = if goes_with_pod && (may_shrink || is_handed_over) { Some(&***pod) } else { with_set };
                owners.insert(key, (owner, &***pod));
            }
        }
        let mut were_correct = true;
        for (key, (desired, pod)) in &owners {
            if !were_correct && !self.workload.has_budget() {
                continue;
            }
            let Some(current) = state.get(key) else { continue };
            let is_managed_owner = |uid: &str| uid == set.header.uid || uid == pod.header.uid;
            let has = current.header.owners.iter().map(|owner| &owner.uid).filter(|uid| is_managed_owner(uid));
            if has.eq(desired.map(|owner| &owner.header.uid))
                || query::controller_of(current).is_some_and(|uid| !is_managed_owner(uid))
            {
                continue;
            }
            let mut claim = record::read::<PartialObjectMetadata>(current)?;
            let references = claim.edit().metadata.owner_references.get_or_insert_default();
            references.retain(|reference| !is_managed_owner(&reference.uid));
            match desired {
                Some(owner) if owner.header.uid == set.header.uid => references.push(self.workload.owner_reference()),
                Some(owner) => references.push(typed::controller_reference(&record::decode::<Pod>(owner)?)),
                None => {}
            }
            if let Some(update) = write::update(key, current, &claim.into_json(), self.workload.cx) {
                // In the meantime the policy or the replicas may have changed, or the claims may have been orphaned.
                self.workload.plan.writes.push(update.if_unchanged(set_key, set));
                self.workload.plan.requeue_after(Duration::ZERO);
                were_correct = false;
            }
        }
        Ok(were_correct)
    }

    /// Creates missing pods and replaces failed ones. Returns whether the reconciliation may continue with scaling down
    /// and updating.
    fn create_missing_pods(&mut self) -> bool {
        for ordinal in self.ordinals.clone() {
            match self.pods.get(&ordinal).copied() {
                Some((key, pod)) if self.workload.is_available(pod) => {
                    self.restore_identity((key, pod), ordinal);
                    continue;
                }
                Some((key, pod)) => {
                    let ended = PodHeader::new(pod).is_finished()
                        && self.workload.plan.is_delay_over(
                            pod.header.creation_ms,
                            MIN_RECREATE_DELAY_MS,
                            self.workload.cx,
                        );
                    // A pod of the current revision is replaced only if no pod has ever run that revision successfully.
                    let fails = PodHeader::new(pod).is_pending() || PodHeader::new(pod).is_crash_looping();
                    let is_proven = has_revision(pod, self.current) && (self.pods.len() > 1 || !fails);
                    let stuck = self.is_rolling
                        && ordinal >= self.partition
                        && !PodHeader::new(pod).is_ready()
                        && !has_revision(pod, self.newest)
                        && !is_proven;
                    // A user abandons a lost node's volume by deleting its claim. The pod is then recreated with a new
                    // claim.
                    let is_unscheduled = pod.header.node.is_empty();
                    let has_lost_claim = is_unscheduled
                        && self.claims(ordinal).any(|claim| self.workload.state.get(&claim.key).is_none());
                    if is_unscheduled {
                        self.workload.plan.requeue_after(workload::CREATE_RETRY_DELAY);
                    }
                    if ended || stuck || has_lost_claim {
                        self.workload.delete((key, pod));
                        self.is_rolling = false;
                    }
                }
                None if !self.workload.has_budget() || !self.create_pod(ordinal) => return false,
                None => {}
            }
            if self.ordered {
                return false;
            }
        }
        true
    }

    /// Restores the labels with a pod's name and ordinal if the former is wrong. Upstream: `updateIdentity`.
    fn restore_identity(&mut self, (key, pod): KeyedRecord<'_>, ordinal: usize) {
        if pod.header.labels.get(POD_NAME_LABEL) == Some(key.name.as_str()) || !self.workload.has_budget() {
            return;
        }
        // An unreadable pod keeps its labels, and does not hold up the others.
        let Ok(mut object) = record::parse(pod) else { return };
        meta::set(&mut object, &["metadata", "labels", POD_NAME_LABEL], key.name.as_str().into());
        meta::set(&mut object, &["metadata", "labels", POD_INDEX_LABEL], ordinal.to_string().into());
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
        let is_taken = state.get(&Key::new("", "pods", &set.namespace, &name)).is_some();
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
        let revision = if ordinal < self.partition { self.current } else { self.newest };
        let subdomain = self.workload.spec().service_name.clone();
        self.workload.create_pod(Some(&revision.template), &format!("{}-", set.name), |pod| {
            workload::set_label(&mut pod.metadata, REVISION_HASH_LABEL, revision.name());
            workload::set_label(&mut pod.metadata, POD_NAME_LABEL, &name);
            workload::set_label(&mut pod.metadata, POD_INDEX_LABEL, &ordinal.to_string());
            pod.metadata.name = Some(name.clone());
            let spec = pod.spec.get_or_insert_default();
            (spec.hostname, spec.subdomain) = (Some(name), subdomain);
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
        match self.workload.creation(("", CLAIMS), object) {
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
        metadata.owner_references.take_if(|_| !self.deletes_claims_when_deleted);
        let mut object = PersistentVolumeClaim { metadata, ..PersistentVolumeClaim::default() }.to_json();
        let raw_template = &self.workload.object.raw()["spec"]["volumeClaimTemplates"][claim.template_index];
        meta::copy(&mut object, raw_template, &["spec"]);
        object
    }

    /// Deletes the condemned pods, the highest ordinal first. Returns whether the set may go on to a rolling update.
    ///
    /// An OrderedReady set deletes one at a time, and an unavailable pod only if no lower ordinal is unavailable too.
    /// Upstream: `processCondemned`.
    fn scale_down(&mut self) -> bool {
        let condemned = self.pods.iter().filter(|(ordinal, _)| !self.ordinals.contains(ordinal));
        let condemned = Vec::from_iter(condemned.map(|(_, pod)| *pod));
        if !self.ordered {
            for pod in condemned.into_iter().rev() {
                self.workload.delete(pod);
            }
            return true;
        }
        let Some((&highest, lower)) = condemned.split_last() else { return true };
        // All desired pods are available, or `create_missing_pods` would have stopped the reconciliation.
        if self.workload.is_available(highest.1) || lower.iter().all(|(_, pod)| self.workload.is_available(pod)) {
            self.workload.delete(highest);
        }
        false
    }

    /// Deletes pods of older revisions, highest ordinal first, within `maxUnavailable`.
    fn rolling_update(&mut self) {
        let strategy = rolling_update_strategy(self.workload.spec());
        let allowed = strategy.and_then(|strategy| strategy.max_unavailable.as_ref()).map_or(1, |limit| {
            workload::resolve_int_or_percent(Some(limit), self.ordinals.len() as i64, PercentRoundingDirection::Down)
                .max(1) as usize
        });
        let available =
            self.pods.range(self.ordinals.clone()).filter(|(_, (_, pod))| self.workload.is_available(pod)).count();
        let mut spare = allowed.saturating_sub(self.ordinals.len() - available);
        let mut in_flight = 0;
        for ordinal in (self.partition..self.ordinals.end).rev() {
            match self.pods.get(&ordinal).copied() {
                Some((_, pod)) if has_revision(pod, self.newest) && self.workload.is_available(pod) => continue,
                // Deleting a pod that is already unavailable does not count against the limit.
                Some((key, pod))
                    if !has_revision(pod, self.newest) && (spare > 0 || !PodHeader::new(pod).is_ready()) =>
                {
                    spare = spare.saturating_sub(self.workload.is_available(pod).into());
                    self.workload.delete((key, pod));
                }
                Some((_, pod)) if !has_revision(pod, self.newest) && pod.header.deletion_ms == 0 => continue,
                _ => {}
            }
            in_flight += 1;
            if in_flight == allowed {
                return;
            }
        }
    }

    /// Sets the revisions in the status. As in Kubernetes, only a rolling update advances the current one.
    fn update_revisions(&mut self) {
        let is_updated = |(_, pod): &KeyedRecord<'_>| {
            PodHeader::new(pod).is_active() && PodHeader::new(pod).is_ready() && has_revision(pod, self.newest)
        };
        let is_complete = self.pods.len() == self.ordinals.len() && self.pods.values().all(is_updated);
        let current = if is_complete && has_rolling_updates(self.workload.spec()) { self.newest } else { self.current };
        let status = &mut self.workload.status;
        status.current_revision = Some(current.name().to_owned());
        status.update_revision = Some(self.newest.name().to_owned());
    }
}
