//! Matches ReplicaSets to pod templates, and maintains the revision numbers that `kubectl rollout history` and `undo`
//! read.
//!
//! **Invariant:** the ReplicaSet of the current template has the highest revision, even if it is an old one that a
//! rollback made current again.

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};
use objects::kinds::annotations::STATELESS;
use objects::kinds::apps::workload::{OBSERVED_DIGESTS, RESTARTED_FOR};
use objects::meta;
use objects::typed::{self, DecodeError, TypedApiObject, TypedJson};

use super::{DeploymentReplicaSets, DeploymentSync, OwnedReplicaSet};
use crate::controllers::apps::template_hash::{self, HASH_LABEL, without_hash_label};
use crate::controllers::apps::workload;
use crate::object::{json, private, write};

/// Annotation with the rollout revision of a ReplicaSet or Deployment.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation that lists the earlier revisions of a ReplicaSet that was reused by rollbacks.
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// ReplicaSet annotation with the Deployment's `spec.replicas` when the ReplicaSet was last sized.
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// ReplicaSet annotation with the Deployment's replicas plus `maxSurge` when the ReplicaSet was last sized.
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Annotations of a Deployment that are not copied to its ReplicaSets.
const NOT_COPIED: [&str; 11] = [
    crate::failover::gate::back_off::ANNOTATION,
    OBSERVED_DIGESTS,
    private::UNDONE,
    private::KEPT,
    private::SUPERSEDED,
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];
/// Maximum length of a ReplicaSet's revision history annotation, in bytes.
const MAX_HISTORY_BYTES: usize = 2000;

/// Returns the index of the oldest ReplicaSet with the current template, ignoring how empty fields are written. A
/// ReplicaSet with the template's hash also matches, so that a later version that writes a default differently does not
/// start a rollout.
pub fn find_new(deployment: &DeploymentSync<'_>, sets: &[OwnedReplicaSet]) -> Option<usize> {
    let desired = without_hash_label(deployment.raw_template());
    let equal = |set: &OwnedReplicaSet| {
        meta::templates_eq(&without_hash_label(workload::raw_template(set.object.raw())), &desired)
    };
    sets.iter().position(equal).or_else(|| {
        let hash = template_hash::hash(deployment.raw_template(), deployment.status.collision_count);
        let has_hash = |set: &OwnedReplicaSet| {
            set.object.metadata.labels.as_ref().is_some_and(|labels| labels.get(HASH_LABEL) == Some(&hash))
        };
        sets.iter().position(has_hash)
    })
}

/// Builds the ReplicaSet for the Deployment's current template, with zero replicas.
///
/// # Errors
/// Fails if the template does not describe a pod.
pub fn new_set(
    deployment: &DeploymentSync<'_>,
    name: &str,
    hash: &str,
) -> Result<TypedApiObject<ReplicaSet>, DecodeError> {
    let mut selector = deployment.spec().selector.clone();
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.to_owned(), hash.to_owned());
    let min_ready_seconds = deployment.spec().min_ready_seconds.filter(|seconds| *seconds != 0);
    let spec = ReplicaSetSpec { replicas: Some(0), min_ready_seconds, selector, template: None };
    let mut json = ReplicaSet { metadata: deployment.child_metadata(name), spec: Some(spec), status: None }.to_json();
    json::copy(&mut json, deployment.object.raw(), "spec.template");
    let mut set = TypedApiObject::<ReplicaSet>::decode(json)?;
    let ReplicaSet { metadata, spec, .. } = set.edit();
    let of_pods = spec.get_or_insert_default().template.get_or_insert_default().metadata.get_or_insert_default();
    workload::set_label(of_pods, HASH_LABEL, hash);
    metadata.labels.clone_from(&of_pods.labels);
    Ok(set)
}

fn revision(set: &OwnedReplicaSet) -> i64 {
    set.annotation(REVISION).unwrap_or(0)
}

/// Updates the new ReplicaSet's revision, copied annotations and `minReadySeconds`, and the Deployment's revision.
pub fn sync(deployment: &mut DeploymentSync<'_>, sets: &mut DeploymentReplicaSets) {
    mark_superseded(deployment, sets);
    mirror_declaration(deployment, sets);

    let next = sets.old.iter().map(revision).max().unwrap_or(0).saturating_add(1);
    let Some(set) = &mut sets.new else { return };
    for (key, value) in deployment.object.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&key.as_str()) {
            set.set_annotation(key, value);
        }
    }
    let current = revision(set);
    if current < next {
        set.set_annotation(REVISION, &next.to_string());
        if current > 0 {
            let history = history(set, current);
            set.set_annotation(REVISION_HISTORY, &history);
        }
    }
    let min_ready = deployment.spec().min_ready_seconds.unwrap_or(0);
    if set.object.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0) != min_ready {
        set.object.edit().spec.get_or_insert_default().min_ready_seconds = Some(min_ready);
    }
    let current = revision(set).to_string();
    if typed::annotation(&deployment.object.metadata, REVISION) != Some(current.as_str()) {
        typed::set_annotation(&mut deployment.object.edit().metadata, REVISION, current);
    }
    super::status::start_progress(deployment, set);
}

/// Returns a ReplicaSet's revision history with `revision` appended, truncated to the size limit.
fn history(set: &OwnedReplicaSet, revision: i64) -> String {
    let earlier = typed::annotation(&set.object.metadata, REVISION_HISTORY).unwrap_or_default();
    let mut list = Vec::from_iter(earlier.split(',').filter(|part| !part.is_empty()).map(str::to_owned));
    list.push(revision.to_string());
    let mut bytes = 0;
    let kept = list.iter().rev().take_while(|part| {
        bytes += part.len() + 1;
        bytes <= MAX_HISTORY_BYTES
    });
    list[list.len() - kept.count()..].join(",")
}

/// Marks the ReplicaSets whose last restart is not the Deployment's as [`private::SUPERSEDED`].
fn mark_superseded(deployment: &DeploymentSync<'_>, sets: &mut DeploymentReplicaSets) {
    let last_restart = meta::annotation(deployment.raw_template(), RESTARTED_FOR);
    for set in sets.all_mut() {
        let template = set.object.spec.as_ref().and_then(|spec| spec.template.as_ref()?.metadata.as_ref());
        let restart = template.and_then(|metadata| typed::annotation(metadata, RESTARTED_FOR));
        if restart.unwrap_or_default() != last_restart {
            set.set_annotation(private::SUPERSEDED, "true");
        } else if typed::annotation(&set.object.metadata, private::SUPERSEDED).is_some() {
            typed::remove_annotation(&mut set.object.edit().metadata, private::SUPERSEDED);
        }
    }
}

/// Gives every ReplicaSet the Deployment's [`STATELESS`]. `kubectl rollout undo` replaces a Deployment's annotations
/// with those of an old ReplicaSet, and must not bring back a declaration that was withdrawn.
fn mirror_declaration(deployment: &DeploymentSync<'_>, sets: &mut DeploymentReplicaSets) {
    let declared = typed::annotation(&deployment.object.metadata, STATELESS);
    for set in sets.all_mut() {
        if let Some(value) = declared {
            set.set_annotation(STATELESS, value);
        } else if typed::annotation(&set.object.metadata, STATELESS).is_some() {
            typed::remove_annotation(&mut set.object.edit().metadata, STATELESS);
        }
    }
}

/// Deletes empty old ReplicaSets beyond `revisionHistoryLimit`, lowest revision first.
pub fn clean_up(deployment: &mut DeploymentSync<'_>, sets: &DeploymentReplicaSets) {
    let Some(Ok(limit)) = deployment.spec().revision_history_limit.map(usize::try_from) else { return };
    let mut old = Vec::from_iter(sets.old.iter().filter_map(|set| Some((set, set.record.as_deref()?))));
    old.retain(|(_, record)| record.header.deletion_ms == 0);
    old.sort_by_key(|(set, _)| revision(set));
    old.truncate(old.len().saturating_sub(limit));
    old.retain(|(set, record)| {
        let observed = set.object.status.as_ref().and_then(|status| status.observed_generation).unwrap_or(0);
        set.actual == 0 && set.replicas == 0 && set.stored_replicas == 0 && record.header.generation <= observed
    });
    let deletions = old.into_iter().filter_map(|(set, record)| write::delete(&set.key, record, deployment.cx));
    deployment.plan.writes.extend(deletions);
}
