//! When a job gives up or is content early: `podFailurePolicy`, `podReplacementPolicy` and `successPolicy`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{At, Errors, Reason, meta, names};

const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const PATTERNS_MAX: usize = 20;
const INDEXES_BYTES_MAX: usize = 64 * 1024;

/// A pattern of a condition means that it is true.
pub(in crate::kinds) fn default(object: &mut Value, rules: &[&str]) {
    for rule in meta::list_mut(object, rules) {
        for pattern in meta::list_mut(rule, &["onPodConditions"]) {
            meta::set_empty(pattern, &["status"], json!("True"));
        }
    }
}

pub(super) fn validate(spec: &At<'_>, errors: &mut Errors) {
    let failure = spec.field("podFailurePolicy");
    let rules = failure.field("rules");
    too_many(&rules, RULES_MAX, errors);
    // Each rule is compared with all containers.
    for rule in rules.items().take(RULES_MAX) {
        failure_rule(spec, &rule, errors);
    }
    let replacement = spec.field("podReplacementPolicy");
    let supported: &[&str] = if failure.is_set() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    replacement.one_of(supported, false, errors);
    let success = spec.field("successPolicy");
    if success.is_set() {
        let rules = success.field("rules");
        if rules.is_empty() {
            errors.push(rules.required("at least one rules must be specified when the successPolicy is specified"));
        }
        too_many(&rules, RULES_MAX, errors);
        for rule in rules.items() {
            success_rule(spec, &rule, errors);
        }
    }
}

fn too_many(at: &At<'_>, max: usize, errors: &mut Errors) {
    if at.len() > max {
        errors.push(at.error(Reason::TooMany, format!("must have at most {max} items")).with_value(at.len().into()));
    }
}

fn failure_rule(spec: &At<'_>, rule: &At<'_>, errors: &mut Errors) {
    let action = rule.field("action");
    action.one_of(&["Count", "FailIndex", "FailJob", "Ignore"], true, errors);
    if action.text() == "FailIndex" && !spec.field("backoffLimitPerIndex").is_set() {
        errors.push(action.invalid("requires the backoffLimitPerIndex to be set"));
    }
    let (codes, conditions) = (rule.field("onExitCodes"), rule.field("onPodConditions"));
    match (codes.is_set(), !conditions.is_empty()) {
        (true, true) => {
            let why = "specifying both OnExitCodes and OnPodConditions is not supported";
            errors.push(rule.error(Reason::Invalid, why));
        }
        (false, false) => {
            errors.push(rule.error(Reason::Invalid, "specifying one of OnExitCodes and OnPodConditions is required"));
        }
        (true, false) => exit_codes(spec, &codes, errors),
        (false, true) => pod_conditions(&conditions, errors),
    }
}

fn exit_codes(spec: &At<'_>, codes: &At<'_>, errors: &mut Errors) {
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
    too_many(&values, EXIT_CODES_MAX, errors);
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

fn pod_conditions(conditions: &At<'_>, errors: &mut Errors) {
    too_many(conditions, PATTERNS_MAX, errors);
    for pattern in conditions.items() {
        let kind = pattern.field("type");
        errors.extend(names::qualified_name(kind.text()).into_iter().map(|message| kind.invalid(message)));
        pattern.field("status").one_of(&["False", "True", "Unknown"], true, errors);
    }
}

fn success_rule(spec: &At<'_>, rule: &At<'_>, errors: &mut Errors) {
    let (indexes, count) = (rule.field("succeededIndexes"), rule.field("succeededCount"));
    let completions = spec.field("completions").int().unwrap_or(0);
    if !indexes.is_set() && !count.is_set() {
        errors.push(rule.required("at least one of succeededCount or succeededIndexes must be specified"));
    }
    let named = indexes.value.as_str().map(|text| number_of_indexes(text, completions));
    if let Some(Err(why)) = &named {
        errors.push(indexes.invalid(format!("error parsing succeededIndexes: {why}")));
    }
    if indexes.text().len() > INDEXES_BYTES_MAX {
        errors.push(indexes.too_long(INDEXES_BYTES_MAX));
    }
    count.non_negative(errors);
    if count.int().is_some_and(|n| n > completions) {
        errors.push(
            count.invalid(format!("must be less than or equal to {completions} (the number of specified completions)")),
        );
    }
    if let Some(Ok(total)) = named
        && count.int().is_some_and(|n| n > total)
    {
        errors.push(count.invalid(format!(
            "must be less than or equal to {total} (the number of indexes in the specified succeededIndexes field)"
        )));
    }
}

/// How many `0,2-4` names: ascending, and below the number of completions.
pub(in crate::kinds) fn number_of_indexes(text: &str, completions: i64) -> Result<i64, String> {
    let index = |text: &str| match text.parse::<u32>().map(i64::from) {
        Ok(index) if index >= completions => Err(format!("too large index: {text:?}")),
        Ok(index) => Ok(index),
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
    };
    let (mut total, mut last) = (0, -1);
    for interval in text.split(',').filter(|_| !text.is_empty()) {
        let ends: Vec<i64> = interval.split('-').map(index).collect::<Result<_, _>>()?;
        if ends.len() > 2 {
            return Err(format!(
                "the fragment {interval:?} violates the requirement that an index interval can have at most two parts separated by '-'"
            ));
        }
        for end in &ends {
            if *end <= last {
                return Err(format!("non-increasing order, previous: {last}, current: {end}"));
            }
            last = *end;
        }
        total += last - ends[0] + 1;
    }
    Ok(total)
}
