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

use objects::meta;
use serde_json::{Value, json};
use state::{Key, Record, State};

use super::deployment::resolve_int_or_percent;
use super::history::{REVISION_HASH_LABEL, REVISIONS, TemplateRevision};
use super::workload::{self, KeyedRecord, MIN_RECREATE_DELAY_MS, WorkloadSync};
use crate::controllers::keys_of;
use crate::object::{emit, json, record};
use crate::scheduler::MAX_CLAIMS;
use crate::storage::{self, CLAIMS};
use crate::{Controller, Plan, ReconcileContext};

const STATEFUL_SETS: (&str, &str) = ("apps", "statefulsets");
/// Interval for retrying a pod whose claim is being deleted or whose name is taken by another pod.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The controller that manages the pods and claims of StatefulSets.
pub const CONTROLLER: Controller = Controller {
    name: "statefulset",
    watches: &[STATEFUL_SETS, ("", "pods"), REVISIONS],
    keys: |root, event| workload::keys(root, event, STATEFUL_SETS),
    reconcile,
    resync: |root| keys_of(root, STATEFUL_SETS.0, STATEFUL_SETS.1),
};

struct StatefulSetSync<'a, 'b> {
    workload: &'b mut WorkloadSync<'a>,
    pods: BTreeMap<usize, KeyedRecord<'a>>,
    ordinals: Range<usize>,
    /// Pods with this ordinal or a higher one get the newest template.
    partition: usize,
    ordered: bool,
    is_rolling: bool,
    current: &'b TemplateRevision<'a>,
    newest: &'b TemplateRevision<'a>,
}

fn ordinal(set: &Key, pod: &Key) -> Option<usize> {
    let digits = pod.name.strip_prefix(&set.name)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal: &usize| ordinal.to_string() == digits)
}

fn has_revision(pod: &Record, revision: &TemplateRevision<'_>) -> bool {
    pod.header.labels.get(REVISION_HASH_LABEL) == Some(revision.name())
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let Some(mut workload) =
        WorkloadSync::read(state, key, "statefulset-controller", cx).filter(WorkloadSync::is_alive)
    else {
        return Plan::default();
    };
    if json::items(&workload.object, "spec.volumeClaimTemplates").len() > MAX_CLAIMS {
        workload
            .warn("FailedCreate", &format!("spec.volumeClaimTemplates has more than the limit of {MAX_CLAIMS} items"));
        return workload.plan;
    }
    let Some((newest, older)) = workload.sync_revisions() else { return workload.plan };
    let pods = workload.claim(("", "pods"), |pod| ordinal(key, pod).is_some());
    let (spec, first) = (&workload.object["spec"], json::size(&workload.object, "spec.ordinals.start"));
    let mut set = StatefulSetSync {
        pods: pods.iter().filter_map(|pod| Some((ordinal(key, pod.0)?, *pod))).collect(),
        ordinals: first..first + json::size(spec, "replicas"),
        partition: first + json::size(spec, "updateStrategy.rollingUpdate.partition"),
        ordered: spec["podManagementPolicy"] != "Parallel",
        is_rolling: spec["updateStrategy"]["type"] != "OnDelete",
        current: older.iter().find(|one| workload.object["status"]["currentRevision"] == one.name()).unwrap_or(&newest),
        newest: &newest,
        workload: &mut workload,
    };
    // No pod is deleted before its claims have the owner references that the retention policy requires.
    if set.workload.may_start(!pods.is_empty())
        && set.sync_claim_owners()
        && set.create_missing_pods()
        && set.scale_down()
        && set.is_rolling
    {
        set.rolling_update();
    }
    set.update_status();
    workload.truncate_history(&older, &pods);
    workload.finish()
}

impl StatefulSetSync<'_, '_> {
    fn deletes_claims(&self, when: &str) -> bool {
        self.workload.object["spec"]["persistentVolumeClaimRetentionPolicy"][when] == "Delete"
    }

    fn claims(&self, ordinal: usize) -> impl Iterator<Item = (Key, &Value)> {
        let (set, templates) = (self.workload.key, json::items(&self.workload.object, "spec.volumeClaimTemplates"));
        templates.iter().map(move |template| {
            (storage::claim_key(&set.namespace, &format!("{}-{}-{ordinal}", meta::name(template), set.name)), template)
        })
    }

    /// Sets each claim's owner according to the retention policy: its pod, the StatefulSet, or none. Returns whether
    /// all claims were already correct.
    fn sync_claim_owners(&mut self) -> bool {
        let (state, set_key, set) = (self.workload.state, self.workload.key, self.workload.current);
        // While a wanted pod is unavailable, a condemned pod that is evicted must not take its claims with it.
        let may_shrink = !self.ordered
            || self
                .ordinals
                .clone()
                .all(|ordinal| self.pods.get(&ordinal).is_some_and(|(_, pod)| self.workload.is_available(pod)));
        let with_set = self.deletes_claims("whenDeleted").then_some(set);
        let left = state
            .owned_by(&set.header.uid)
            .filter(|key| key.resource == CLAIMS && key.namespace == self.workload.key.namespace);
        let mut owners = BTreeMap::from_iter(left.map(|key| (key.clone(), (with_set, set))));
        for (ordinal, (_, pod)) in &self.pods {
            let with_pod = (!self.ordinals.contains(ordinal) && self.deletes_claims("whenScaled")).then_some(&***pod);
            for (key, _) in self.claims(*ordinal) {
                let Some(claim) = state.get(&key) else { continue };
                let is_handed_over = emit::controller_of(claim) == Some(pod.header.uid.as_str());
                owners.insert(key, (with_pod.filter(|_| may_shrink || is_handed_over).or(with_set), &***pod));
            }
        }
        let changes = owners.iter().filter_map(|(key, (desired, pod))| {
            let (current, is_managed_owner) =
                (state.get(key)?, |uid: &str| uid == set.header.uid || uid == pod.header.uid);
            let has = current.header.owners.iter().map(|owner| &owner.uid).filter(|uid| is_managed_owner(uid));
            if has.eq(desired.map(|owner| &owner.header.uid))
                || emit::controller_of(current).is_some_and(|uid| !is_managed_owner(uid))
            {
                return None;
            }
            let mut claim = record::parse(current);
            let references = json::list(&mut claim, "metadata.ownerReferences");
            references.retain(|one| !is_managed_owner(json::text(one, "uid")));
            references.extend(desired.map(|owner| meta::owner_reference(&record::parse(owner))));
            // The policy or the replicas may have changed in the meantime, or the set was deleted with its claims orphaned.
            Some(emit::if_unchanged(emit::update(key, current, &claim)?, set_key, set))
        });
        let mut changes = changes.peekable();
        if changes.peek().is_none() {
            return true;
        }
        self.workload.plan.commands.extend(changes);
        self.workload.plan.requeue_after(Duration::ZERO);
        false
    }

    /// Creates missing pods and replaces failed ones. Returns whether the reconciliation may continue with scaling down
    /// and updating.
    fn create_missing_pods(&mut self) -> bool {
        for ordinal in self.ordinals.clone() {
            match self.pods.get(&ordinal).copied() {
                Some((_, pod)) if self.workload.is_available(pod) => continue,
                Some((key, pod)) => {
                    let ended = emit::is_finished(pod)
                        && self.workload.plan.is_due(pod.header.creation_ms + MIN_RECREATE_DELAY_MS, self.workload.cx);
                    // A pod of the current revision is replaced only if no pod has ever run that revision successfully.
                    let fails = emit::field(pod, "status.phase") == "Pending" || emit::is_crash_looping(pod);
                    let is_proven = has_revision(pod, self.current) && (self.pods.len() > 1 || !fails);
                    let stuck = self.is_rolling
                        && ordinal >= self.partition
                        && !emit::is_ready(pod)
                        && !has_revision(pod, self.newest)
                        && !is_proven;
                    // A user abandons a lost node's volume by deleting its claim. The pod is then recreated with a new
                    // claim.
                    let is_unscheduled = pod.header.node.is_empty();
                    let has_lost_claim = is_unscheduled
                        && self.claims(ordinal).any(|(claim, _)| self.workload.state.get(&claim).is_none());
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

    /// Creates the pod with this ordinal. Its claims are created first, so that admission sees their access modes.
    /// Returns false if a creation was rejected.
    fn create_pod(&mut self, ordinal: usize) -> bool {
        let (state, set) = (self.workload.state, self.workload.key);
        let (name, claims) = (
            format!("{}-{ordinal}", set.name),
            Vec::from_iter(self.claims(ordinal).map(|(key, one)| (key, one.clone()))),
        );
        let is_being_deleted = |claim: &Record| {
            claim.header.deletion_ms != 0 || emit::controller_of(claim).is_some_and(|uid| state.by_uid(uid).is_none())
        };
        let is_taken = state.get(&Key::new("", "pods", &set.namespace, &name)).is_some();
        if is_taken || claims.iter().any(|(key, _)| state.get(key).is_some_and(|claim| is_being_deleted(claim))) {
            self.workload.warn(
                "FailedCreate",
                &format!("pod {name} waits until another pod of its name, or an earlier claim of it, is gone"),
            );
            self.workload.plan.requeue_after(RETRY_INTERVAL);
            return true;
        }
        let missing = Vec::from_iter(claims.iter().filter(|(key, _)| state.get(key).is_none()));
        if !missing.is_empty() {
            let created = missing.into_iter().all(|(key, template)| {
                let claim = self.new_claim(key, template);
                self.workload.create(("", CLAIMS), claim)
            });
            self.workload.plan.requeue_after(if created { Duration::ZERO } else { workload::CREATE_RETRY_DELAY });
            return created;
        }
        let revision = if ordinal < self.partition { self.current } else { self.newest };
        let mut pod = self.workload.new_pod(Some(&revision.template), &format!("{}-", set.name));
        for (label, value) in [
            (REVISION_HASH_LABEL, revision.name()),
            ("statefulset.kubernetes.io/pod-name", &name),
            ("apps.kubernetes.io/pod-index", &ordinal.to_string()),
        ] {
            json::set_entry(&mut pod, "metadata.labels", label, value.into());
        }
        (pod["metadata"]["name"], pod["spec"]["hostname"]) = (json!(name), json!(name));
        pod["spec"]["subdomain"] = self.workload.object["spec"]["serviceName"].clone();
        for (key, template) in &claims {
            let volumes = json::list(&mut pod, "spec.volumes");
            volumes.retain(|volume| volume["name"] != meta::name(template));
            volumes.push(json!({"name": meta::name(template), "persistentVolumeClaim": {"claimName": key.name}}));
        }
        self.workload.create(("", "pods"), pod)
    }

    fn new_claim(&self, key: &Key, template: &Value) -> Value {
        let mut labels = meta::labels(template);
        labels.extend(meta::strings(&self.workload.object, &["spec", "selector", "matchLabels"]));
        let owners = self.deletes_claims("whenDeleted").then(|| [meta::owner_reference(&self.workload.object)]);
        let metadata = json!({
            "name": key.name, "namespace": key.namespace, "labels": labels, "annotations": template["metadata"]["annotations"],
            "ownerReferences": owners,
        });
        json!({"metadata": metadata, "spec": template["spec"]})
    }

    /// Deletes the condemned pods, the highest ordinal first. Returns whether the set may go on to a rolling update.
    ///
    /// An OrderedReady set deletes one at a time, and an unavailable pod only if no lower ordinal is unavailable too.
    /// Upstream: `processCondemned`.
    fn scale_down(&mut self) -> bool {
        let condemned = self.pods.iter().filter(|(ordinal, _)| !self.ordinals.contains(ordinal));
        let condemned = Vec::from_iter(condemned.map(|(_, pod)| *pod));
        if !self.ordered {
            condemned.into_iter().rev().for_each(|pod| self.workload.delete(pod));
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
        let max_unavailable = json::at(&self.workload.object, "spec.updateStrategy.rollingUpdate.maxUnavailable");
        let allowed = if max_unavailable.is_null() {
            1
        } else {
            resolve_int_or_percent(max_unavailable, self.ordinals.len() as i64, false).max(1) as usize
        };
        let available =
            self.pods.range(self.ordinals.clone()).filter(|(_, (_, pod))| self.workload.is_available(pod)).count();
        let mut spare = allowed.saturating_sub(self.ordinals.len() - available);
        let mut in_flight = 0;
        for ordinal in (self.partition..self.ordinals.end).rev() {
            match self.pods.get(&ordinal).copied() {
                Some((_, pod)) if has_revision(pod, self.newest) && self.workload.is_available(pod) => continue,
                // Deleting a pod that is already unavailable does not count against the limit.
                Some((key, pod)) if !has_revision(pod, self.newest) && (spare > 0 || !emit::is_ready(pod)) => {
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

    fn update_status(&mut self) {
        let pods = || self.pods.values().map(|(_, pod)| pod).filter(|pod| emit::is_active(pod));
        let of = |revision| pods().filter(|pod| has_revision(pod, revision)).count();
        let (ready, available) = (
            pods().filter(|pod| emit::is_ready(pod)).count(),
            pods().filter(|pod| self.workload.is_available(pod)).count(),
        );
        let current = if [self.pods.len(), ready, of(self.newest)] == [self.ordinals.len(); 3] {
            self.newest
        } else {
            self.current
        };
        let collisions = json::size(&self.workload.object, "status.collisionCount");
        self.workload.set_status_counts(
            &[("replicas", self.pods.len()), ("availableReplicas", available), ("collisionCount", collisions)],
            &[("readyReplicas", ready), ("currentReplicas", of(current)), ("updatedReplicas", of(self.newest))],
        );
        json::set(&mut self.workload.object, "status.currentRevision", current.name().into());
        json::set(&mut self.workload.object, "status.updateRevision", self.newest.name().into());
    }
}
