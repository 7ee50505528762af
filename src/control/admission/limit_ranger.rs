//! The `LimitRanger` plugin: applies the default resources of LimitRanges, and enforces their constraints on
//! containers, pods and PersistentVolumeClaims.

use std::collections::BTreeSet;

use objects::kinds::{ResourceQuantities, amounts, pod_amounts};
use objects::meta;
use objects::quantity::Quantity;
use serde_json::Value;
use state::State;
use state::resource::LIMIT_RANGES;

use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::object::{quarantine, record};

/// The pod annotation that lists the defaults that were applied.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Maximum number of default values that LimitRanges may set in one pod. The number grows with the pod's containers.
const MAX_DEFAULTS: usize = 10_000;
/// The number of LimitRange violations after which the remaining containers are not checked.
const MAX_VIOLATIONS: usize = 100;

/// Returns the `spec.limits` of each LimitRange in the object's namespace, ordered by name.
fn limit_ranges(request: &AdmissionRequest<'_>, state: &State) -> Result<Vec<Vec<Value>>, AdmissionError> {
    let namespace = meta::namespace(request.object);
    quarantine::check_all(state, LIMIT_RANGES, namespace)?;

    let mut limits = Vec::new();
    for (_, range) in state.list(LIMIT_RANGES, Some(namespace)) {
        let range = record::parse(range).map_err(AdmissionError::unreadable)?;
        limits.push(meta::list(&range, &["spec", "limits"]).to_vec());
    }
    Ok(limits)
}

fn has_type(limit: &Value, kind: &str) -> bool {
    meta::text(limit, &["type"]) == kind
}

/// Sets the default requests and limits that a pod's containers do not specify.
pub(super) fn apply_defaults(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let mut count = 0;
    for range in limit_ranges(request, state)? {
        let mut applied = Vec::new();
        let defaults = range.iter().filter(|limit| has_type(limit, "Container"));
        let defaults =
            Vec::from_iter(defaults.map(|limit| ["default", "defaultRequest"].map(|of| amounts(limit, &[of]))));
        for (list, what) in [("containers", "container"), ("initContainers", "init container")] {
            for container in meta::list_mut(request.object, &["spec", list]) {
                for [default_limits, default_requests] in &defaults {
                    let name = meta::text(container, &["name"]).to_owned();
                    let limits = fill_missing(container, "limits", default_limits);
                    let requests = fill_missing(container, "requests", default_requests);
                    count += limits.len() + requests.len();
                    if count > MAX_DEFAULTS {
                        let reason = format!("LimitRanges would set more than {MAX_DEFAULTS} resources in spec.{list}");
                        return Err(AdmissionError::Forbidden(reason));
                    }
                    for (filled, of) in [(requests, "request"), (limits, "limit")] {
                        if !filled.is_empty() {
                            applied.push(format!("{} {of} for {what} {name}", filled.join(", ")));
                        }
                    }
                }
            }
        }
        if !applied.is_empty() {
            let applied = format!("LimitRanger plugin set: {}", applied.join("; "));
            meta::set(request.object, &["metadata", "annotations", ANNOTATION], applied.into());
        }
    }
    Ok(())
}

/// Sets the defaults that are missing in a container's `requests` or `limits`, and returns their resource names.
fn fill_missing(container: &mut Value, list: &str, defaults: &ResourceQuantities) -> Vec<String> {
    let mut filled = Vec::new();
    for (resource, amount) in defaults {
        let path = ["resources", list, resource.as_str()];
        if meta::at(container, &path).is_none() {
            meta::set(container, &path, amount.to_string().into());
            filled.push(resource.clone());
        }
    }
    filled
}

pub(super) fn validate(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let claim = request.kind.plural == "persistentvolumeclaims";
    // Unchanged resources were validated when they were written.
    let same = |old: &Value| resource_fields(old) == resource_fields(request.object);
    if request.operation == AdmissionOperation::Update && request.old.is_none_or(same) {
        return Ok(());
    }
    for range in limit_ranges(request, state)? {
        let mut violations = Vec::new();
        for limit in &range {
            if claim {
                check_claim(limit, request.object, &mut violations);
            } else {
                check_pod(limit, request.object, &mut violations);
            }
        }
        if !violations.is_empty() {
            return Err(AdmissionError::Forbidden(join_messages(violations)));
        }
    }
    Ok(())
}

/// Returns the `resources` of a claim, or of a pod and each of its containers.
fn resource_fields(object: &Value) -> Vec<Option<&Value>> {
    let containers = ["containers", "initContainers"].into_iter().flat_map(|list| meta::list(object, &["spec", list]));
    let all = containers.map(|container| meta::at(container, &["resources"]));
    all.chain([meta::at(object, &["spec", "resources"])]).collect()
}

/// Joins error messages without duplicates, in the format of Kubernetes' aggregate errors.
fn join_messages(reasons: Vec<String>) -> String {
    let mut seen = BTreeSet::new();
    let mut once: Vec<String> = reasons.into_iter().filter(|reason| seen.insert(reason.clone())).collect();
    if once.len() == 1 { once.remove(0) } else { format!("[{}]", once.join(", ")) }
}

/// The resource requests and limits of a container, pod or claim.
struct RequestsAndLimits {
    requests: ResourceQuantities,
    limits: ResourceQuantities,
}

fn check_pod(limit: &Value, pod: &Value, violations: &mut Vec<String>) {
    if has_type(limit, "Pod") {
        let resources =
            RequestsAndLimits { requests: pod_amounts(pod, "requests"), limits: pod_amounts(pod, "limits") };
        check_constraints(limit, &resources, violations);
    }
    if has_type(limit, "Container") {
        for list in ["containers", "initContainers"] {
            for container in meta::list(pod, &["spec", list]) {
                if violations.len() >= MAX_VIOLATIONS {
                    return;
                }
                let of = |list| amounts(container, &["resources", list]);
                check_constraints(
                    limit,
                    &RequestsAndLimits { requests: of("requests"), limits: of("limits") },
                    violations,
                );
            }
        }
    }
}

fn check_constraints(limit: &Value, resources: &RequestsAndLimits, violations: &mut Vec<String>) {
    let kind = meta::text(limit, &["type"]);
    for (resource, min) in amounts(limit, &["min"]) {
        violations.extend(check_min(kind, &resource, &min, resources));
    }
    for (resource, max) in amounts(limit, &["max"]) {
        violations.extend(check_max(kind, &resource, &max, resources));
    }
    for (resource, ratio) in amounts(limit, &["maxLimitRequestRatio"]) {
        violations.extend(check_ratio(kind, &resource, &ratio, resources));
    }
}

/// Checks a PersistentVolumeClaim against one limit. Only its requests count, because a claim has no limits.
fn check_claim(limit: &Value, claim: &Value, violations: &mut Vec<String>) {
    if !has_type(limit, "PersistentVolumeClaim") {
        return;
    }
    let kind = "PersistentVolumeClaim";
    let requests = amounts(claim, &["spec", "resources", "requests"]);
    for (resource, max) in amounts(limit, &["max"]) {
        let constraint = format!("maximum {resource} usage per {kind} is {max}");
        match requests.get(&resource) {
            None => violations.push(format!("{constraint}.  No request is specified")),
            Some(request) if *request > max => violations.push(format!("{constraint}, but request is {request}")),
            Some(_) => {}
        }
    }
    let resources = RequestsAndLimits { requests, limits: ResourceQuantities::new() };
    for (resource, min) in amounts(limit, &["min"]) {
        violations.extend(check_min(kind, &resource, &min, &resources));
    }
}

fn check_min(kind: &str, resource: &str, min: &Quantity, resources: &RequestsAndLimits) -> Option<String> {
    let constraint = format!("minimum {resource} usage per {kind} is {min}");
    match (resources.requests.get(resource), resources.limits.get(resource)) {
        (None, _) => Some(format!("{constraint}.  No request is specified")),
        (Some(request), _) if request < min => Some(format!("{constraint}, but request is {request}")),
        (_, Some(limit)) if limit < min => Some(format!("{constraint}, but limit is {limit}")),
        _ => None,
    }
}

fn check_max(kind: &str, resource: &str, max: &Quantity, resources: &RequestsAndLimits) -> Option<String> {
    let constraint = format!("maximum {resource} usage per {kind} is {max}");
    match (resources.limits.get(resource), resources.requests.get(resource)) {
        (None, _) => Some(format!("{constraint}.  No limit is specified")),
        (Some(limit), _) if limit > max => Some(format!("{constraint}, but limit is {limit}")),
        (_, Some(request)) if request > max => Some(format!("{constraint}, but request is {request}")),
        _ => None,
    }
}

fn check_ratio(kind: &str, resource: &str, ratio: &Quantity, resources: &RequestsAndLimits) -> Option<String> {
    let constraint = format!("{resource} max limit to request ratio per {kind} is {ratio}");
    let some = |amount: Option<&Quantity>| amount.filter(|amount| !amount.is_zero()).map(Quantity::milli);
    let Some(request) = some(resources.requests.get(resource)) else {
        return Some(format!("{constraint}, but no request is specified or request is 0"));
    };
    let Some(limit) = some(resources.limits.get(resource)) else {
        return Some(format!("{constraint}, but no limit is specified or limit is 0"));
    };
    let is_exceeded = limit.saturating_mul(1000) > ratio.milli().saturating_mul(request);
    is_exceeded.then(|| format!("{constraint}, but provided ratio is {:.6}", limit as f64 / request as f64))
}
