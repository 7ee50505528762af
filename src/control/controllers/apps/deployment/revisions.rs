//! Matches ReplicaSets to pod templates, and maintains the revision numbers that `kubectl rollout history` and `undo`
//! read.
//!
//! **Invariant:** the ReplicaSet of the current template has the highest revision, even if it is an old one that a
//! rollback made current again.

use objects::meta;
use serde_json::{Map, Value, json};
use state::Command;

use super::{DeploymentReplicaSets, OwnedReplicaSet};
use crate::ReconcileContext;
use crate::object::{emit, json};

/// Annotation with the rollout revision of a ReplicaSet or Deployment.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation that lists the earlier revisions of a ReplicaSet that was reused by rollbacks.
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// ReplicaSet annotation with the Deployment's `spec.replicas` when the ReplicaSet was last sized.
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// ReplicaSet annotation with the Deployment's replicas plus `maxSurge` when the ReplicaSet was last sized.
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// The label that distinguishes the pods and ReplicaSets of a Deployment's templates.
pub const HASH_LABEL: &str = "pod-template-hash";
/// Annotations of a Deployment that are not copied to its ReplicaSets.
const NOT_COPIED: [&str; 9] = [
    objects::kinds::apps::workload::OBSERVED_DIGESTS,
    super::rollback::UNDONE,
    super::rollback::KEPT,
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];
/// Maximum length of a ReplicaSet's revision history annotation, in bytes.
const MAX_HISTORY_BYTES: usize = 2000;
const NAME_LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns a pod template without the `pod-template-hash` label.
pub fn without_hash_label(template: &Value) -> Value {
    let mut template = template.clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.shift_remove(HASH_LABEL);
    }
    template
}

/// Returns the normalized form of a template that is hashed. This must never change, because the hashes of existing
/// ReplicaSets depend on it.
fn normalize_for_hash(template: &Value) -> Value {
    let mut template = without_hash_label(template);
    prune(&mut template);
    template
}

/// Removes nulls and certain empty maps from a value. `false` and 0 are kept, because they can differ from the default.
fn prune(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.values_mut().for_each(prune);
            // Fields such as `emptyDir: {}` have meaning even when empty, so only the listed empty maps are removed.
            map.retain(|_, value| !value.is_null());
            for name in ["metadata", "labels", "annotations", "securityContext", "resources"] {
                if map.get(name).is_some_and(|value| value.as_object().is_some_and(Map::is_empty)) {
                    map.shift_remove(name);
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(prune),
        _ => {}
    }
}

/// Returns the hash of a workload's pod template, encoded in characters that are safe in a name.
pub fn hash(deployment: &Value) -> String {
    let mut text = String::new();
    json::canonical(&normalize_for_hash(json::at(deployment, "spec.template")), &mut text);
    let mut bytes = text.into_bytes();
    if let Some(collisions) = json::int(deployment, "status.collisionCount") {
        bytes.extend_from_slice(&collisions.to_be_bytes());
    }
    let letter = |digit: u8| char::from(NAME_LETTERS[usize::from(digit) % NAME_LETTERS.len()]);
    json::fnv32(&bytes).to_string().bytes().map(letter).collect()
}

/// Returns the index of the oldest ReplicaSet with the current template, ignoring how empty fields are written. A
/// ReplicaSet with the template's hash also matches, so that a later version that writes a default differently does not
/// start a rollout.
pub fn find_new(deployment: &Value, sets: &[OwnedReplicaSet]) -> Option<usize> {
    let desired = without_hash_label(json::at(deployment, "spec.template"));
    let equal = |set: &OwnedReplicaSet| {
        meta::semantic_eq(&without_hash_label(json::at(&set.object, "spec.template")), &desired)
    };
    sets.iter().position(equal).or_else(|| {
        let hash = hash(deployment);
        sets.iter().position(|set| json::entry(&set.object, "metadata.labels", HASH_LABEL) == Some(&hash))
    })
}

/// Builds the ReplicaSet for the Deployment's current template, with zero replicas.
pub fn new_set(deployment: &Value, name: &str, hash: &str) -> Value {
    let mut template = json::at(deployment, "spec.template").clone();
    json::set_entry(&mut template, "metadata.labels", HASH_LABEL, hash.into());
    let mut selector = json::at(deployment, "spec.selector").clone();
    json::set_entry(&mut selector, "matchLabels", HASH_LABEL, hash.into());
    let mut set = json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "metadata": {
            "name": name,
            "namespace": meta::namespace(deployment),
            "labels": json::at(&template, "metadata.labels"),
            "ownerReferences": [meta::owner_reference(deployment)],
        },
        "spec": { "replicas": 0, "selector": selector, "template": template },
    });
    let min_ready = json::count(deployment, "spec.minReadySeconds");
    if min_ready != 0 {
        json::set(&mut set, "spec.minReadySeconds", min_ready.into());
    }
    set
}

fn revision(object: &Value) -> i64 {
    json::entry(object, "metadata.annotations", REVISION).and_then(|n| n.parse().ok()).unwrap_or(0)
}

/// Updates the new ReplicaSet's revision, copied annotations and `minReadySeconds`, and the Deployment's revision.
pub fn sync(deployment: &mut Value, sets: &mut DeploymentReplicaSets, cx: &ReconcileContext) {
    let highest_old = sets.old.iter().map(|set| revision(&set.object)).max().unwrap_or(0);
    let Some(set) = &mut sets.new else { return };
    if let Some(annotations) = json::at(deployment, "metadata.annotations").as_object() {
        for (key, value) in annotations.iter().filter(|(key, _)| !NOT_COPIED.contains(&key.as_str())) {
            json::set_entry(&mut set.object, "metadata.annotations", key, value.clone());
        }
    }
    let current = revision(&set.object);
    if current < highest_old.saturating_add(1) {
        let next = highest_old.saturating_add(1).to_string();
        json::set_entry(&mut set.object, "metadata.annotations", REVISION, next.into());
        if current > 0 {
            let history = history(&set.object, current);
            json::set_entry(&mut set.object, "metadata.annotations", REVISION_HISTORY, history.into());
        }
    }
    let min_ready = json::count(deployment, "spec.minReadySeconds");
    if json::count(&set.object, "spec.minReadySeconds") != min_ready {
        json::set(&mut set.object, "spec.minReadySeconds", min_ready.into());
    }
    let now_at = revision(&set.object).to_string();
    if json::entry(deployment, "metadata.annotations", REVISION) != Some(&now_at) {
        json::set_entry(deployment, "metadata.annotations", REVISION, now_at.into());
    }
    super::status::start_progress(deployment, &sets.new, cx);
}

/// Returns a ReplicaSet's revision history with `revision` appended, truncated to the size limit.
fn history(set: &Value, revision: i64) -> String {
    let mut list: Vec<String> = json::entry(set, "metadata.annotations", REVISION_HISTORY)
        .map(|text| text.split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect())
        .unwrap_or_default();
    list.push(revision.to_string());
    let mut bytes = 0;
    let kept = list.iter().rev().take_while(|part| {
        bytes += part.len() + 1;
        bytes <= MAX_HISTORY_BYTES
    });
    list[list.len() - kept.count()..].join(",")
}

/// Returns the commands that delete empty old ReplicaSets beyond `revisionHistoryLimit`, lowest revision first.
pub fn clean_up(deployment: &Value, sets: &DeploymentReplicaSets, cx: &ReconcileContext) -> Vec<Command> {
    let Some(limit) = json::int(deployment, "spec.revisionHistoryLimit").and_then(|n| usize::try_from(n).ok()) else {
        return Vec::new();
    };
    let mut old: Vec<&OwnedReplicaSet> = sets
        .old
        .iter()
        .filter(|set| set.record.as_ref().is_some_and(|record| record.header.deletion_ms == 0))
        .collect();
    old.sort_by_key(|set| revision(&set.object));
    let surplus = old.len().saturating_sub(limit);
    old.truncate(surplus);
    old.into_iter()
        .filter(|set| {
            let settled = meta::generation(&set.object) <= json::count(&set.object, "status.observedGeneration");
            set.actual == 0 && set.replicas == 0 && set.stored_replicas == 0 && settled
        })
        .filter_map(|set| set.record.as_ref().and_then(|record| emit::delete(&set.key, record, cx)))
        .collect()
}
