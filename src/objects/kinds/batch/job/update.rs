//! Validation of Job updates. Parallelism and suspension may change at any time. Scheduling fields and container
//! resources may change only while the Job is suspended and has no active pods.

use crate::kinds::core::pod;
use crate::{FieldErrors, FieldRef, meta};

const IMMUTABLE: &[&str] =
    &["selector", "completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"];

/// Pod template fields that may change while a Job is suspended and inactive.
const MUTABLE_SCHEDULING_FIELDS: &[&[&str]] = &[
    &["metadata", "labels"],
    &["metadata", "annotations"],
    &["spec", "nodeSelector"],
    &["spec", "tolerations"],
    &["spec", "schedulingGates"],
];

pub(super) fn validate(spec: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let before = old.field("spec");
    validate_completions(spec, &before, errors);
    for field in IMMUTABLE {
        let at = spec.field(field);
        if !meta::field_semantic_eq(field, at.value, before.field(field).value) {
            errors.push(at.invalid("field is immutable"));
        }
    }
    let template = spec.field("template");
    let mut same = before.field("template").value.clone();
    if !is_suspended_and_inactive(old) {
        template.immutable(&FieldRef::new("", &same), errors);
        return;
    }
    for path in MUTABLE_SCHEDULING_FIELDS {
        meta::copy(&mut same, template.value, path);
    }
    if let Some(pod_spec) = same.get_mut("spec") {
        pod::copy_node_affinity(pod_spec, template.field("spec").value);
    }
    for list in ["containers", "initContainers"] {
        let path = ["spec", list];
        for (container, now) in meta::list_mut(&mut same, &path).iter_mut().zip(meta::list(template.value, &path)) {
            if meta::text(container, &["name"]) == meta::text(now, &["name"]) {
                meta::copy(container, now, &["resources"]);
            }
        }
    }
    template.immutable(&FieldRef::root(&same), errors);
}

/// Returns whether the Job is suspended and has no active pods.
fn is_suspended_and_inactive(job: &FieldRef<'_>) -> bool {
    let status = job.field("status");
    let is_suspended = |condition: FieldRef<'_>| {
        condition.field("type").text() == "Suspended" && condition.field("status").text() == "True"
    };
    job.fields(&["spec", "suspend"]).bool()
        && status.field("active").int().unwrap_or(0) == 0
        && (!status.field("startTime").is_set() || status.field("conditions").items().any(is_suspended))
}

/// Validates a change of `completions`, which is allowed only for an Indexed Job and together with `parallelism`.
fn validate_completions(spec: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) {
    let new = spec.field("completions");
    let old = before.field("completions");
    if new.value == old.value {
        return;
    }
    if spec.field("completionMode").text() != "Indexed" {
        errors.push(new.invalid("field is immutable"));
    } else if new.is_set() && spec.field("parallelism").value != new.value {
        errors.push(new.invalid("can only be modified in tandem with spec.parallelism"));
    }
}
