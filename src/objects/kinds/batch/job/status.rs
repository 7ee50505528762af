//! Validation of writes to a Job's `/status`, which a controller named in `managedBy` makes. Upstream:
//! `ValidateJobStatusUpdate`.
//!
//! A rule applies only if a field that it is about has changed, because a change of the spec may break it until the
//! controller has caught up.

use std::collections::BTreeSet;

use super::policy::parse_indexes;
use crate::kinds::validation::status::report_new;
use crate::{FieldErrorType, FieldErrors, FieldRef, meta};

const CRITERIA_MET: &str = "SuccessCriteriaMet";

pub(super) fn validate(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    report_new(new, old, errors, |job, errors| {
        validate_counts(&job.field("status"), errors);
        validate_conditions(&job.field("status"), errors);
    });
    let spec = new.field("spec");
    let status = new.field("status");
    let before = old.field("status");
    validate_indexes(&spec, &status, &before, errors);
    for kind in ["Failed", "Complete", "FailureTarget", CRITERIA_MET] {
        if is_true(&before, kind) && !is_true(&status, kind) {
            let terminal = if kind == CRITERIA_MET { "" } else { "terminal " };
            let why = format!("cannot disable the {terminal}{kind}=True condition");
            errors.push(status.field("conditions").error(FieldErrorType::Invalid, why));
        }
    }
    // An elastic Indexed Job loses completed indexes when it is scaled down.
    let is_elastic = spec.field("completionMode").text() == "Indexed"
        && spec.field("completions").value == spec.field("parallelism").value;
    for name in ["failed", "succeeded"].into_iter().filter(|name| *name == "failed" || !is_elastic) {
        if count(&status, name) < count(&before, name) {
            errors.push(
                status.field(name).invalid_value(count(&status, name), format!("cannot decrease the {name} counter")),
            );
        }
    }
    let [start, end] = ["startTime", "completionTime"].map(|name| (status.field(name), before.field(name)));
    if end.0.is_set() && end.1.is_set() {
        end.0.immutable(&end.1, errors);
    }
    let is_resuming = is_true(&before, "Suspended") && !is_true(&status, "Suspended");
    if start.1.is_set() && start.0.value != start.1.value && !spec.field("suspend").bool() && !is_resuming {
        errors.push(start.0.required("startTime cannot be removed for unsuspended job"));
    }
    let is_finished = is_true(&status, "Complete") || is_true(&status, "Failed");
    let was_finished = is_true(&before, "Complete") || is_true(&before, "Failed");
    // A suspended Job without completions finishes without ever starting.
    let never_starts = spec.field("suspend").bool() && spec.field("completions").int() == Some(0);
    if is_finished && !start.0.is_set() && !never_starts && (!was_finished || start.1.is_set()) {
        errors.push(start.0.required("startTime is required for finished job"));
    }
}

fn count(status: &FieldRef<'_>, name: &str) -> i64 {
    meta::int(status.value, &[name]).unwrap_or(0)
}

fn is_true(status: &FieldRef<'_>, kind: &str) -> bool {
    let is_match = |one| meta::text(one, &["type"]) == kind && meta::text(one, &["status"]) == "True";
    meta::list(status.value, &["conditions"]).iter().any(is_match)
}

fn validate_counts(status: &FieldRef<'_>, errors: &mut FieldErrors) {
    for name in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.field(name).non_negative(errors);
    }
    let uncounted = status.field("uncountedTerminatedPods");
    let mut uids = BTreeSet::new();
    for uid in ["succeeded", "failed"].into_iter().flat_map(|list| uncounted.field(list).items()) {
        if uid.is_empty() {
            errors.push(uid.invalid("must not be empty"));
        } else if !uids.insert(uid.text()) {
            errors.push(uid.duplicate(uid.text()));
        }
    }
    let ready = status.field("ready");
    if ready.int().is_some_and(|ready| ready > count(status, "active")) {
        errors.push(ready.invalid("cannot set more ready pods than active"));
    }
    if !is_true(status, "Complete") && !is_true(status, "Failed") {
        return;
    }
    for name in ["active", "terminating"].into_iter().filter(|name| count(status, name) > 0) {
        errors.push(status.field(name).invalid(format!("{name}>0 is invalid for finished job")));
    }
    errors.extend((!uids.is_empty()).then(|| uncounted.invalid("must be empty for finished job")));
}

fn validate_conditions(status: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut reject = |why: String| errors.push(status.field("conditions").error(FieldErrorType::Invalid, why));
    for success in ["Complete", CRITERIA_MET].into_iter().filter(|kind| is_true(status, kind)) {
        for failure in ["Failed", "FailureTarget"].into_iter().filter(|kind| is_true(status, kind)) {
            reject(format!("cannot set {success}=True and {failure}=true conditions"));
        }
    }
    for (end, target) in [("Failed", "FailureTarget"), ("Complete", CRITERIA_MET)] {
        if is_true(status, end) && !is_true(status, target) {
            reject(format!("cannot set {end}=True condition without the {target}=true condition"));
        }
    }
    let at = status.field("completionTime");
    match (at.is_set(), is_true(status, "Complete")) {
        (true, false) => errors.push(at.invalid("cannot set completionTime when there is no Complete=True condition")),
        (false, true) => errors.push(at.required("completionTime is required for Complete jobs")),
        _ => {}
    }
    let [start, end] = ["startTime", "completionTime"].map(|name| meta::time(status.value, &[name]));
    if start.zip(end).is_some_and(|(start, end)| end < start) {
        errors.push(at.invalid("must be equal to or after `startTime`"));
    }
}

fn validate_indexes(spec: &FieldRef<'_>, status: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) {
    let completions = spec.field("completions").int();
    let parse = |name: &str| completions.map(|all| parse_indexes(status.field(name).text(), all));
    let has_changed = |name: &str| status.field(name).value != before.field(name).value;
    for name in ["completedIndexes", "failedIndexes"].into_iter().filter(|name| has_changed(name)) {
        let at = status.field(name);
        if name == "completedIndexes" && !at.is_empty() && spec.field("completionMode").text() != "Indexed" {
            errors.push(at.invalid("cannot set non-empty completedIndexes when non-indexed completion mode"));
        } else if name == "failedIndexes" && at.is_set() && !spec.field("backoffLimitPerIndex").is_set() {
            errors.push(at.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null"));
        } else if let Some(Err(why)) = parse(name) {
            errors.push(at.invalid(format!("error parsing {name}: {why}")));
        }
    }
    if (has_changed("completedIndexes") || has_changed("failedIndexes"))
        && let (Some(Ok(completed)), Some(Ok(failed))) = (parse("completedIndexes"), parse("failedIndexes"))
        && let Some(index) = first_overlap(&completed, &failed)
    {
        let why = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errors.push(status.field("failedIndexes").invalid(why));
    }
}

/// Returns the lowest index that is in both of two ascending lists of intervals.
fn first_overlap(one: &[(i64, i64)], other: &[(i64, i64)]) -> Option<i64> {
    one.iter().find_map(|(first, last)| {
        let (start, _) = other.get(other.partition_point(|(_, end)| end < first))?;
        (start <= last).then_some(*start.max(first))
    })
}
