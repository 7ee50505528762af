//! The `LimitRanger` plugin: applies the default resources of LimitRanges, and enforces their constraints on
//! containers, pods and PersistentVolumeClaims.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, PersistentVolumeClaimSpec};
use objects::kinds::{ResourceQuantities, pod_amounts};
use objects::meta;
use objects::quantity::Quantity;
use objects::typed::{self, TypedJson as _};
use serde_json::Value;
use state::State;
use state::resource::{CLAIMS, LIMIT_RANGES};

use super::views::{self, ContainerResources, PodContainers, ResourceList, amounts};
use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::object::{json, quarantine, record, resource_of};

/// The pod annotation that lists the defaults that were applied.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Maximum number of default values that LimitRanges may set in one pod. The number grows with the pod's containers.
const MAX_DEFAULTS: usize = 10_000;
/// The number of LimitRange violations after which the remaining containers are not checked.
const MAX_VIOLATIONS: usize = 100;

/// Returns the `spec.limits` of each LimitRange in the object's namespace, ordered by name.
fn limit_ranges(request: &AdmissionRequest<'_>, state: &State) -> Result<Vec<Vec<LimitRangeItem>>, AdmissionError> {
    let namespace = meta::namespace(request.object);
    quarantine::check_all(state, LIMIT_RANGES, namespace)?;

    let mut limits = Vec::new();
    for (_, range) in state.list(LIMIT_RANGES, Some(namespace)) {
        let range = record::parse(range).map_err(AdmissionError::unreadable)?;
        let range = LimitRange::from_json(&range).map_err(AdmissionError::unreadable)?;
        limits.push(range.spec.unwrap_or_default().limits);
    }
    Ok(limits)
}

/// The resource requests and limits of a container, pod or claim, or their defaults.
struct RequestsAndLimits {
    requests: ResourceQuantities,
    limits: ResourceQuantities,
}

/// Sets the default requests and limits that a pod's containers do not specify.
pub(super) fn apply_defaults(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let mut count = 0;
    for range in limit_ranges(request, state)? {
        let all_defaults = container_defaults(&range);
        let mut applied = Vec::new();
        for (path, what) in [("spec.containers", "container"), ("spec.initContainers", "init container")] {
            for container in json::items_mut(request.object, path) {
                for defaults in &all_defaults {
                    let limits = fill_missing(container, "resources.limits", &defaults.limits);
                    let requests = fill_missing(container, "resources.requests", &defaults.requests);
                    count += limits.len() + requests.len();
                    if count > MAX_DEFAULTS {
                        let reason = format!("LimitRanges would set more than {MAX_DEFAULTS} resources in {path}");
                        return Err(AdmissionError::Forbidden(reason));
                    }

                    let name = json::text(container, "name");
                    if !requests.is_empty() {
                        applied.push(format!("{} request for {what} {name}", requests.join(", ")));
                    }
                    if !limits.is_empty() {
                        applied.push(format!("{} limit for {what} {name}", limits.join(", ")));
                    }
                }
            }
        }

        if !applied.is_empty() {
            let applied = format!("LimitRanger plugin set: {}", applied.join("; "));
            json::set_entry(request.object, "metadata.annotations", ANNOTATION, applied.into());
        }
    }
    Ok(())
}

/// Returns the defaults of each item of a LimitRange that applies to containers.
fn container_defaults(range: &[LimitRangeItem]) -> Vec<RequestsAndLimits> {
    let items = range.iter().filter(|limit| limit.type_ == "Container");
    items
        .map(|limit| RequestsAndLimits { requests: amounts(&limit.default_request), limits: amounts(&limit.default) })
        .collect()
}

/// Sets the defaults that are missing in the resource list at `path` of a container, and returns their resource names.
fn fill_missing<'a>(container: &mut Value, path: &str, defaults: &'a ResourceQuantities) -> Vec<&'a str> {
    let mut filled = Vec::new();
    for (resource, amount) in defaults {
        if json::at(container, path)[resource].is_null() {
            json::set_entry(container, path, resource, amount.to_string().into());
            filled.push(resource.as_str());
        }
    }
    filled
}

/// Rejects a pod or claim with the violations of the first LimitRange that it violates.
pub(super) fn validate(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    // Unchanged resources were validated when they were written.
    let is_same = |old: &Value| resource_fields(old).eq(resource_fields(request.object));
    if request.operation == AdmissionOperation::Update && request.old.is_none_or(is_same) {
        return Ok(());
    }

    for range in limit_ranges(request, state)? {
        let violations = if resource_of(request.kind) == CLAIMS {
            check_claim(&range, request.object)?
        } else {
            check_pod(&range, request.object)?
        };
        if !violations.is_empty() {
            return Err(AdmissionError::Forbidden(join_messages(violations)));
        }
    }
    Ok(())
}

/// Iterates over the `resources` of a claim, or of a pod and each of its containers. Every status report compares them,
/// so they are not decoded.
fn resource_fields(object: &Value) -> impl Iterator<Item = &Value> {
    let containers = json::items(object, "spec.containers").iter().chain(json::items(object, "spec.initContainers"));
    containers.map(|container| json::at(container, "resources")).chain([json::at(object, "spec.resources")])
}

/// Joins error messages without duplicates, in the format of Kubernetes' aggregate errors.
fn join_messages(reasons: Vec<String>) -> String {
    let mut seen = BTreeSet::new();
    let mut once: Vec<String> = reasons.into_iter().filter(|reason| seen.insert(reason.clone())).collect();
    if once.len() == 1 { once.remove(0) } else { format!("[{}]", once.join(", ")) }
}

/// Returns a pod's violations of one LimitRange.
fn check_pod(range: &[LimitRangeItem], pod: &Value) -> Result<Vec<String>, AdmissionError> {
    let containers: PodContainers<ContainerResources> = views::pod_spec(pod)?;
    let mut violations = Vec::new();
    for limit in range {
        if limit.type_ == "Pod" {
            let resources =
                RequestsAndLimits { requests: pod_amounts(pod, "requests"), limits: pod_amounts(pod, "limits") };
            check_constraints(limit, &resources, &mut violations);
        }
        if limit.type_ == "Container" {
            for container in containers.with_resources() {
                if violations.len() >= MAX_VIOLATIONS {
                    break;
                }
                let requests = container.requests().map(ResourceList::amounts).unwrap_or_default();
                let limits = container.limits().map(ResourceList::amounts).unwrap_or_default();
                check_constraints(limit, &RequestsAndLimits { requests, limits }, &mut violations);
            }
        }
    }
    Ok(violations)
}

fn check_constraints(limit: &LimitRangeItem, resources: &RequestsAndLimits, violations: &mut Vec<String>) {
    let kind = limit.type_.as_str();
    for (resource, min) in amounts(&limit.min) {
        violations.extend(check_min(kind, &resource, &min, resources));
    }
    for (resource, max) in amounts(&limit.max) {
        violations.extend(check_max(kind, &resource, &max, resources));
    }
    for (resource, ratio) in amounts(&limit.max_limit_request_ratio) {
        violations.extend(check_ratio(kind, &resource, &ratio, resources));
    }
}

/// Returns a PersistentVolumeClaim's violations of one LimitRange. Only its requests count, because it has no limits.
fn check_claim(range: &[LimitRangeItem], claim: &Value) -> Result<Vec<String>, AdmissionError> {
    let kind = "PersistentVolumeClaim";
    let spec: PersistentVolumeClaimSpec = typed::spec(claim)?;
    let requests = amounts(&spec.resources.unwrap_or_default().requests);
    let resources = RequestsAndLimits { requests, limits: ResourceQuantities::new() };

    let mut violations = Vec::new();
    for limit in range.iter().filter(|limit| limit.type_ == kind) {
        for (resource, max) in amounts(&limit.max) {
            let constraint = format!("maximum {resource} usage per {kind} is {max}");
            match resources.requests.get(&resource) {
                None => violations.push(format!("{constraint}.  No request is specified")),
                Some(request) if *request > max => violations.push(format!("{constraint}, but request is {request}")),
                Some(_) => {}
            }
        }
        for (resource, min) in amounts(&limit.min) {
            violations.extend(check_min(kind, &resource, &min, &resources));
        }
    }
    Ok(violations)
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
    if limit.saturating_mul(1000) <= ratio.milli().saturating_mul(request) {
        return None;
    }
    Some(format!("{constraint}, but provided ratio is {:.6}", limit as f64 / request as f64))
}
