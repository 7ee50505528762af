//! Defaulting and validation of a Job's `podFailurePolicy`, `podReplacementPolicy` and `successPolicy`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::kinds::core::pod;
use crate::{FieldErrorType, FieldErrors, FieldRef, meta, names};

const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_PATTERNS: usize = 20;
const MAX_INDEXES_BYTES: usize = 64 * 1024;

/// Defaults the `status` of each `onPodConditions` pattern to `True`. `rules` is the path of the rule list.
pub(crate) fn default(object: &mut Value, rules: &[&str]) {
    for rule in meta::list_mut(object, rules) {
        for pattern in meta::list_mut(rule, &["onPodConditions"]) {
            meta::set_if_empty(pattern, &["status"], json!("True"));
        }
    }
}

pub(super) fn validate(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let failure = spec.field("podFailurePolicy");
    let rules = failure.field("rules");
    rules.max_items(MAX_RULES, errors);
    // Each rule is compared with all containers, so rules beyond the limit are not validated.
    for rule in rules.items().take(MAX_RULES) {
        validate_failure_rule(spec, &rule, errors);
    }
    let replacement = spec.field("podReplacementPolicy");
    let supported: &[&str] = if failure.is_set() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    pod::validate_optional_enum(&replacement, supported, errors);
    let success = spec.field("successPolicy");
    if success.is_set() && spec.field("completionMode").text() == "Indexed" {
        let rules = success.field("rules");
        if rules.is_empty() {
            errors.push(rules.required("at least one rules must be specified when the successPolicy is specified"));
        }
        rules.max_items(MAX_RULES, errors);
        for rule in rules.items() {
            validate_success_rule(spec, &rule, errors);
        }
    }
}

fn validate_failure_rule(spec: &FieldRef<'_>, rule: &FieldRef<'_>, errors: &mut FieldErrors) {
    let action = rule.field("action");
    action.one_of(&["Count", "FailIndex", "FailJob", "Ignore"], true, errors);
    if action.text() == "FailIndex" && !spec.field("backoffLimitPerIndex").is_set() {
        errors.push(action.invalid("requires the backoffLimitPerIndex to be set"));
    }
    let codes = rule.field("onExitCodes");
    let conditions = rule.field("onPodConditions");
    if codes.is_set() {
        validate_exit_codes(spec, &codes, errors);
    }
    validate_pod_conditions(&conditions, errors);
    match (codes.is_set(), !conditions.is_empty()) {
        (true, true) => {
            let why = "specifying both OnExitCodes and OnPodConditions is not supported";
            errors.push(rule.error(FieldErrorType::Invalid, why));
        }
        (false, false) => {
            errors.push(
                rule.error(FieldErrorType::Invalid, "specifying one of OnExitCodes and OnPodConditions is required"),
            );
        }
        _ => {}
    }
}

fn validate_exit_codes(spec: &FieldRef<'_>, codes: &FieldRef<'_>, errors: &mut FieldErrors) {
    let operator = codes.field("operator");
    operator.one_of(&["In", "NotIn"], true, errors);
    let container = codes.field("containerName");
    let pod = spec.fields(&["template", "spec"]);
    let known = ["containers", "initContainers"]
        .iter()
        .flat_map(|list| pod.field(list).items())
        .any(|one| one.field("name").text() == container.text());
    if container.is_set() && !known {
        errors.push(container.invalid("must be one of the container or initContainer names in the pod template"));
    }
    let values = codes.field("values");
    if values.is_empty() {
        errors.push(values.invalid("at least one value is required"));
    }
    values.max_items(MAX_EXIT_CODES, errors);
    let mut seen = BTreeSet::new();
    for value in values.items() {
        if operator.text() == "In" && value.int() == Some(0) {
            errors.push(value.invalid("must not be 0 for the In operator"));
        }
        if !seen.insert(value.int()) {
            errors.push(value.duplicate(value.value.clone()));
        }
    }
    if !values.items().map(|value| value.int()).is_sorted() {
        errors.push(values.invalid("must be ordered"));
    }
}

fn validate_pod_conditions(conditions: &FieldRef<'_>, errors: &mut FieldErrors) {
    conditions.max_items(MAX_PATTERNS, errors);
    for pattern in conditions.items() {
        let kind = pattern.field("type");
        errors.extend(names::qualified_name(kind.text()).into_iter().map(|message| kind.invalid(message)));
        pattern.field("status").one_of(&["False", "True", "Unknown"], true, errors);
    }
}

fn validate_success_rule(spec: &FieldRef<'_>, rule: &FieldRef<'_>, errors: &mut FieldErrors) {
    let indexes = rule.field("succeededIndexes");
    let count = rule.field("succeededCount");
    let completions = spec.field("completions").int().unwrap_or(0);
    if !indexes.is_set() && !count.is_set() {
        errors.push(rule.required("at least one of succeededCount or succeededIndexes must be specified"));
    }
    let named = indexes.value.as_str().map(|text| number_of_indexes(text, completions));
    if let Some(Err(why)) = &named {
        errors.push(indexes.invalid(format!("error parsing succeededIndexes: {why}")));
    }
    if indexes.text().len() > MAX_INDEXES_BYTES {
        errors.push(indexes.too_long(MAX_INDEXES_BYTES));
    }
    count.non_negative(errors);
    if count.int().is_some_and(|n| n > completions) {
        errors.push(
            count.invalid(format!("must be less than or equal to {completions} (the number of specified completions)")),
        );
    }
    if let Some(total) = named.map(Result::unwrap_or_default)
        && count.int().is_some_and(|n| n > total)
    {
        errors.push(count.invalid(format!(
            "must be less than or equal to {total} (the number of indexes in the specified succeededIndexes field)"
        )));
    }
}

/// The reason why a list of a Job's completion indexes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum IndexListError {
    /// This index is not below the number of completions.
    #[error("too large index: {0:?}")]
    TooLarge(String),
    /// This index is not a number.
    #[error("cannot convert string to integer for index: {0:?}")]
    NotANumber(String),
    /// This interval has more than two parts.
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two parts separated by '-'"
    )]
    MalformedInterval(String),
    /// The indexes are not in ascending order.
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
}

/// Counts the indexes in an interval list such as `0,2-4`.
fn number_of_indexes(text: &str, completions: i64) -> Result<i64, IndexListError> {
    Ok(parse_indexes(text, completions)?.iter().map(|(first, last)| last - first + 1).sum())
}

/// Parses an interval list such as `0,2-4` into the first and last index of each interval.
///
/// # Errors
/// Fails unless the indexes are ascending and below `completions`.
pub(super) fn parse_indexes(text: &str, completions: i64) -> Result<Vec<(i64, i64)>, IndexListError> {
    let index = |text: &str| match text.parse::<i64>() {
        Ok(index) if index >= completions => Err(IndexListError::TooLarge(text.to_owned())),
        Ok(index) => Ok(index),
        Err(_) => Err(IndexListError::NotANumber(text.to_owned())),
    };
    let mut intervals = Vec::new();
    let mut previous = -1;
    for interval in text.split(',').filter(|_| !text.is_empty()) {
        if interval.matches('-').count() > 1 {
            return Err(IndexListError::MalformedInterval(interval.to_owned()));
        }
        let mut first = None;
        for current in interval.split('-').map(index) {
            let current = current?;
            if current <= previous {
                return Err(IndexListError::NotIncreasing { previous, current });
            }
            (first, previous) = (first.or(Some(current)), current);
        }
        intervals.extend(first.map(|first| (first, previous)));
    }
    Ok(intervals)
}
