//! Pod annotations that control how a pod is run: fencing leases (at most once) and mirror pods.
//!
//! **Invariant:** no client changes them after the pod was created. The control plane adds a fencing lease at the
//! latest when it binds the pod. Afterwards it only removes a lease that is of no use, or marks the pod as fenced.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::pod_fields;
use super::{HeaderFields, pod_references};
use crate::{FieldErrors, FieldRef, meta};

/// Pod annotation. If `"true"`, the pod runs only under a fencing lease and is not replaced before that lease has
/// expired. On a StorageClass, it is the default for the pods that use its claims. Otherwise that is `"false"`.
pub const AT_MOST_ONCE: &str = "hactl.io/at-most-once";
/// Pod annotation that admission writes together with [`AT_MOST_ONCE`]. The oldest supported build may remove the
/// fencing lease from a stateful pod that lacks it.
pub const FENCING_OPT_IN: &str = "hactl.io/fencing-opt-in";
/// Pod annotation with the duration of the fencing lease, in seconds. A pod needs a lease exactly while it has this
/// annotation; admission sets a default.
pub const FENCING_LEASE_SECONDS: &str = "hactl.io/grant-seconds";
/// Allowed fencing lease durations, in seconds. The minimum gives a node time to fail over from a dead master to
/// another.
pub const FENCING_LEASE_SECONDS_RANGE: RangeInclusive<u64> = 5..=86_400;
/// Node annotation that the kubelet sets to `"true"` if its kernel can discard the pending writes of an NFS mount.
pub const NFS_FENCE: &str = "hactl.io/nfs-fence";
/// Pod annotation that only the leader writes. If `"true"`, the pod's fencing lease has expired and is never granted
/// again, and the pod is removed when its volumes are detached.
pub const FENCED: &str = "hactl.io/fenced";
/// CSIDriver annotation that states what keeps a failed node from writing: `detach`, `node` or `none`.
pub const IO_FENCE: &str = "hactl.io/io-fence";
/// Annotation of a mirror pod. Its value is the UID that the kubelet uses for the corresponding static pod.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
/// Pod annotations that clients cannot change after the pod is created.
pub const IMMUTABLE: [&str; 4] = [AT_MOST_ONCE, FENCING_LEASE_SECONDS, FENCED, MIRROR];

/// Pod annotation. If `"true"`, the pod is evicted when another node fits it better. It may be changed at any time.
pub const DESCHEDULE: &str = "hactl.io/deschedule";
/// Annotation of a workload or a Namespace. If `"true"`, a second copy of a pod may run beside it, and either may be
/// discarded with what it has written. `"false"` forbids that. It is not in the pod template, so it replaces no pod.
pub const STATELESS: &str = "hactl.io/stateless";
pub(super) const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Copies the pod annotations that controllers read into header fields.
pub(super) fn add_header_fields(pod: &Value, fields: &mut HeaderFields) {
    for (field, annotation) in [
        (pod_fields::AT_MOST_ONCE, AT_MOST_ONCE),
        (pod_fields::FENCING_LEASE_SECONDS, FENCING_LEASE_SECONDS),
        (pod_fields::FENCED, FENCED),
        (pod_fields::MIRROR, MIRROR),
        (pod_fields::DESCHEDULE, DESCHEDULE),
        (pod_fields::DELETION_COST, DELETION_COST),
    ] {
        let value = meta::annotation(pod, annotation);
        if !value.is_empty() {
            fields.insert(field.into(), value.into());
        }
    }
}

pub(super) fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let all = new.fields(&["metadata", "annotations"]);
    let [once, seconds, fenced, mirror] = IMMUTABLE.map(|name| all.key(name));
    if let Some(old) = old {
        let before = old.fields(&["metadata", "annotations"]);
        for name in [AT_MOST_ONCE, FENCING_LEASE_SECONDS, FENCED] {
            all.key(name).immutable(&before.key(name), errors);
        }
        if mirror.value != before.key(MIRROR).value {
            let change = if before.key(MIRROR).is_set() { "remove or update" } else { "add" };
            errors.push(mirror.forbidden(format!("may not {change} mirror pod annotation")));
        }
        if mirror.is_set() && !meta::semantic_eq(new.field("spec").value, old.field("spec").value) {
            errors.push(new.field("spec").forbidden("a static pod can only be changed in its manifest on the node"));
        }
        return;
    }
    if fenced.is_set() {
        errors.push(fenced.forbidden("only the control plane marks a pod as fenced"));
    }
    once.one_of(&["false", "true"], false, errors);
    all.key(DESCHEDULE).one_of(&["false", "true"], false, errors);
    if seconds.is_set() && once.text() != "true" {
        errors.push(seconds.forbidden(format!("only for a pod with {AT_MOST_ONCE}: \"true\"")));
    } else if seconds.is_set()
        && !seconds.text().parse().is_ok_and(|seconds| FENCING_LEASE_SECONDS_RANGE.contains(&seconds))
    {
        let (least, most) = FENCING_LEASE_SECONDS_RANGE.into_inner();
        errors.push(seconds.invalid(format!("must be a number of seconds from {least} to {most}")));
    }
    if mirror.is_set() {
        validate_mirror_pod(new, &mirror, errors);
    }
    if mirror.is_set() && once.text() == "true" {
        errors.push(once.forbidden("a static pod cannot use a fencing lease"));
    }
}

/// Validates a mirror pod. It may not reference other API objects, because the node that creates it would gain access
/// to them.
fn validate_mirror_pod(pod: &FieldRef<'_>, mirror: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = pod.field("spec");
    if mirror.is_empty() {
        errors.push(mirror.required(""));
    }
    let references = pod_references(pod.value);
    let mut sources = spec.field("volumes").items().flat_map(|volume| volume.fields(&["projected", "sources"]).items());
    let token = sources.any(|source| source.field("serviceAccountToken").is_set());
    for (is_referenced, what) in [
        (!references.secrets.is_empty(), "secrets"),
        (!references.config_maps.is_empty(), "configmaps"),
        (!references.claims.is_empty(), "persistentvolumeclaims"),
        (references.runtime_class.is_some(), "runtimeclasses"),
        (token || !spec.field("serviceAccountName").is_empty(), "serviceaccounts"),
    ] {
        if is_referenced {
            errors.push(spec.forbidden(format!("static pods may not reference {what}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check(annotations: Value, spec: Value, before: Option<Value>, expected: &str) {
        let pod = |annotations| json!({"metadata": {"annotations": annotations}, "spec": spec});
        let new = pod(annotations);
        let old = before.map(pod);
        let mut errors = FieldErrors::default();
        validate(&FieldRef::root(&new), old.as_ref().map(FieldRef::root).as_ref(), &mut errors);
        let messages: String = errors.iter().map(ToString::to_string).collect();
        assert!(messages.contains(expected) && messages.is_empty() == expected.is_empty(), "{messages}");
    }

    #[test]
    fn annotation_values_are_validated() {
        check(json!({AT_MOST_ONCE: "true", FENCING_LEASE_SECONDS: "60"}), json!({}), None, "");
        check(json!({AT_MOST_ONCE: "yes"}), json!({}), None, "Unsupported value");
        check(json!({AT_MOST_ONCE: "true", FENCING_LEASE_SECONDS: "1"}), json!({}), None, "from 5 to 86400");
        check(json!({FENCING_LEASE_SECONDS: "60"}), json!({}), None, "only for a pod with");
        check(json!({}), json!({}), Some(json!({FENCING_LEASE_SECONDS: "5"})), "immutable");
        check(json!({FENCED: "true"}), json!({}), None, "only the control plane");
        check(json!({FENCED: "true"}), json!({}), Some(json!({})), "immutable");
        check(json!({MIRROR: "a"}), json!({"nodeName": "n"}), None, "");
        check(json!({MIRROR: "a"}), json!({"nodeName": "n"}), Some(json!({})), "may not add");
        let secret = json!({"nodeName": "n", "volumes": [{"secret": {"secretName": "s"}}]});
        check(json!({MIRROR: "a"}), secret, None, "may not reference secrets");
        check(json!({MIRROR: "a"}), json!({"nodeName": "n", "serviceAccountName": "a"}), None, "serviceaccounts");
    }
}
