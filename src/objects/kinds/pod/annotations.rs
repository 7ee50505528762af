//! The annotations that decide how a pod is run: at most once, or out of a file on its node.
//!
//! **Invariant:** no client changes them after the pod was created. The only later change is that the leader removes a fencing
//! lease that the pod does not need (`control::controllers::fencing`).

use std::ops::RangeInclusive;

use serde_json::Value;

use super::{Fields, pod_references};
use crate::{At, Errors, meta};

/// `"true"`: the pod runs only under a fencing lease, and is not replaced before that lease has expired. The default is `"false"`.
pub const AT_MOST_ONCE: &str = "hactl.io/at-most-once";
/// Written by admission beside [`AT_MOST_ONCE`]. It distinguishes a user's choice from the value that earlier builds set by default.
pub const FENCING_OPT_IN: &str = "hactl.io/fencing-opt-in";
/// The duration of the fencing lease in seconds. A pod needs a lease exactly while it has this annotation; admission sets a default.
pub const GRANT_SECONDS: &str = "hactl.io/grant-seconds";
/// The shortest leaves a node the time to go from a dead master to another one.
pub const GRANT_SECONDS_RANGE: RangeInclusive<u64> = 5..=86_400;
/// On a mirror pod: the uid by which its node knows the static pod that it stands for.
pub const MIRROR: &str = "kubernetes.io/config.mirror";
pub const FIXED: [&str; 3] = [AT_MOST_ONCE, GRANT_SECONDS, MIRROR];

/// `"true"`: the pod is evicted when another node suits it better. It may change.
pub const DESCHEDULE: &str = "hactl.io/deschedule";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Their header fields.
pub(super) fn insert(pod: &Value, fields: &mut Fields) {
    for (field, annotation) in [
        ("at-most-once", AT_MOST_ONCE),
        ("grant-seconds", GRANT_SECONDS),
        ("mirror", MIRROR),
        ("deschedule", DESCHEDULE),
        ("deletion-cost", DELETION_COST),
    ] {
        let value = meta::annotation(pod, annotation);
        if !value.is_empty() {
            fields.insert(field.into(), value.into());
        }
    }
}

pub(super) fn validate(new: &At<'_>, old: Option<&At<'_>>, errors: &mut Errors) {
    let all = new.fields(&["metadata", "annotations"]);
    let [once, seconds, mirror] = FIXED.map(|name| all.key(name));
    if let Some(old) = old {
        for name in FIXED {
            all.key(name).immutable(&old.fields(&["metadata", "annotations"]).key(name), errors);
        }
        if mirror.is_set() && !meta::alike(new.field("spec").value, old.field("spec").value) {
            errors.push(new.field("spec").forbidden("a static pod is changed in its file on its node"));
        }
        return;
    }
    once.one_of(&["false", "true"], false, errors);
    all.key(DESCHEDULE).one_of(&["false", "true"], false, errors);
    if seconds.is_set() && once.text() != "true" {
        errors.push(seconds.forbidden(format!("only for a pod with {AT_MOST_ONCE}: \"true\"")));
    } else if seconds.is_set() && !seconds.text().parse().is_ok_and(|seconds| GRANT_SECONDS_RANGE.contains(&seconds)) {
        let (least, most) = GRANT_SECONDS_RANGE.into_inner();
        errors.push(seconds.invalid(format!("must be a number of seconds from {least} to {most}")));
    }
    if mirror.is_set() {
        validate_static(new, &mirror, errors);
    }
    if mirror.is_set() && once.text() == "true" {
        errors.push(once.forbidden("a static pod runs whatever becomes of the masters"));
    }
}

/// Its node makes it, which so would get at whatever it names.
fn validate_static(pod: &At<'_>, mirror: &At<'_>, errors: &mut Errors) {
    let spec = pod.field("spec");
    if mirror.is_empty() {
        errors.push(mirror.required(""));
    }
    if spec.field("nodeName").is_empty() {
        errors.push(mirror.invalid("must set spec.nodeName if mirror pod annotation is set"));
    }
    let named = pod_references(pod.value);
    let mut sources = spec.field("volumes").items().flat_map(|volume| volume.fields(&["projected", "sources"]).items());
    let token = sources.any(|source| source.field("serviceAccountToken").is_set());
    for (is_named, what) in [
        (!named.secrets.is_empty(), "secrets"),
        (!named.config_maps.is_empty(), "configmaps"),
        (!named.claims.is_empty(), "persistentvolumeclaims"),
        (named.runtime_class.is_some(), "runtimeclasses"),
        (token || !spec.field("serviceAccountName").is_empty(), "serviceaccounts"),
    ] {
        if is_named {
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
        let (new, old) = (pod(annotations), before.map(pod));
        let mut errors = Errors::default();
        validate(&At::root(&new), old.as_ref().map(At::root).as_ref(), &mut errors);
        let said: String = errors.iter().map(ToString::to_string).collect();
        assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{said}");
    }

    #[test]
    fn what_they_may_say() {
        check(json!({AT_MOST_ONCE: "true", GRANT_SECONDS: "60"}), json!({}), None, "");
        check(json!({AT_MOST_ONCE: "yes"}), json!({}), None, "Unsupported value");
        check(json!({AT_MOST_ONCE: "true", GRANT_SECONDS: "1"}), json!({}), None, "from 5 to 86400");
        check(json!({GRANT_SECONDS: "60"}), json!({}), None, "only for a pod with");
        check(json!({}), json!({}), Some(json!({GRANT_SECONDS: "5"})), "immutable");
        check(json!({MIRROR: "a"}), json!({"nodeName": "n"}), None, "");
        check(json!({MIRROR: "a"}), json!({"nodeName": "n"}), Some(json!({})), "immutable");
        check(json!({MIRROR: "a"}), json!({}), None, "must set spec.nodeName");
        let secret = json!({"nodeName": "n", "volumes": [{"secret": {"secretName": "s"}}]});
        check(json!({MIRROR: "a"}), secret, None, "may not reference secrets");
        check(json!({MIRROR: "a"}), json!({"nodeName": "n", "serviceAccountName": "a"}), None, "serviceaccounts");
    }
}
