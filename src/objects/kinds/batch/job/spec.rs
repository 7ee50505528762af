//! Validation of a Job spec, also used for the Job template of a CronJob.

use super::policy;
use crate::kinds::core::pod;
use crate::{FieldErrors, FieldRef, names};

/// Maximum `parallelism` and `maxFailedIndexes` of an Indexed Job.
pub(super) const MAX_INDEXED: i64 = 100_000;
/// Maximum `parallelism` and `maxFailedIndexes` of a Job with `backoffLimitPerIndex` and more than `MAX_INDEXED`
/// completions.
pub(super) const MAX_INDEXED_FOR_HIGH_COMPLETIONS: i64 = 10_000;
const MAX_MANAGED_BY_BYTES: usize = 63;
const INDEXED_ONLY: &str = "requires indexed completion mode";

pub(crate) fn validate(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.field(field).non_negative(errors);
    }
    validate_indexed(spec, errors);
    validate_managed_by(&spec.field("managedBy"), errors);
    policy::validate(spec, errors);
    pod::validate_template(&spec.field("template"), errors);
    validate_restart_policy(spec, errors);
}

fn validate_indexed(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mode = spec.field("completionMode");
    pod::validate_optional_enum(&mode, &["NonIndexed", "Indexed"], errors);
    let per_index = spec.field("backoffLimitPerIndex");
    let failed = spec.field("maxFailedIndexes");
    if failed.is_set() && !per_index.is_set() {
        errors.push(per_index.required("when maxFailedIndexes is specified"));
    }
    if mode.text() != "Indexed" {
        let is_known = !mode.is_set() || mode.text() == "NonIndexed";
        let indexed = [per_index, failed].into_iter().filter(|_| is_known).chain([spec.field("successPolicy")]);
        errors.extend(indexed.filter(FieldRef::is_set).map(|at| at.invalid(INDEXED_ONLY)));
        return;
    }
    let completions = spec.field("completions");
    let parallelism = spec.field("parallelism");
    if !completions.is_set() {
        errors.push(completions.required("when completion mode is Indexed"));
    }
    if parallelism.int().is_some_and(|n| n > MAX_INDEXED) {
        let message = format!("must be less than or equal to {MAX_INDEXED} when completion mode is Indexed");
        errors.push(parallelism.invalid(message));
    }
    if failed.int().is_some_and(|n| completions.int().is_some_and(|all| n > all)) {
        errors.push(failed.invalid("must be less than or equal to completions"));
    }
    if failed.int().is_some_and(|n| n > MAX_INDEXED) {
        errors.push(failed.invalid(format!("must be less than or equal to {MAX_INDEXED}")));
    }
    if per_index.is_set() && completions.int().is_some_and(|n| n > MAX_INDEXED) {
        if !failed.is_set() {
            errors.push(failed.required(format!("must be specified when completions is above {MAX_INDEXED}")));
        }
        let beyond = [parallelism, failed]
            .into_iter()
            .filter(|at| at.int().is_some_and(|n| n > MAX_INDEXED_FOR_HIGH_COMPLETIONS));
        errors.extend(beyond.map(|at| {
            at.invalid(format!(
                "must be less than or equal to {MAX_INDEXED_FOR_HIGH_COMPLETIONS} when completions are above {MAX_INDEXED} and used with backoff limit per index"
            ))
        }));
    }
}

fn validate_managed_by(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !at.is_set() {
        return;
    }
    if at.is_empty() {
        return errors.push(at.required(""));
    }
    errors.extend(names::domain_path(at.text()).into_iter().map(|message| at.invalid(message)));
    if at.text().len() > MAX_MANAGED_BY_BYTES {
        errors.push(at.too_long(MAX_MANAGED_BY_BYTES));
    }
}

/// Validates that a Job's pods have `restartPolicy` `OnFailure` or `Never`, because otherwise they would never finish.
fn validate_restart_policy(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let at = spec.fields(&["template", "spec", "restartPolicy"]);
    match at.text() {
        "" | "Always" => errors.push(at.required("valid values: \"OnFailure\", \"Never\"")),
        "OnFailure" if spec.field("podFailurePolicy").is_set() => {
            errors.push(at.invalid("only \"Never\" is supported when podFailurePolicy is specified"));
        }
        _ => at.one_of(&["OnFailure", "Never"], true, errors),
    }
}
