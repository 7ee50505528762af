//! Validation of writes to `/status`, modelled on Kubernetes' `Validate*StatusUpdate` functions.
//!
//! Decoding checks types and timestamps, and the `quantities` module checks the syntax of quantities. The status of a
//! CertificateSigningRequest is validated with the rest of that object.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::address;
use crate::kinds::Kind;
use crate::kinds::batch::job;
use crate::quantity::Quantity;
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

/// Reports the errors that a status update introduces. Errors that the stored status already has are tolerated.
pub(crate) fn validate(
    kind: &Kind,
    new: &JsonFieldPathAndValue<'_>,
    old: &JsonFieldPathAndValue<'_>,
    errors: &mut FieldErrors,
) {
    let found = status_errors(kind, new);
    if !found.is_empty() {
        let existing = status_errors(kind, old);
        // A full list of old errors could hide new ones.
        errors.extend(found.into_vec().into_iter().filter(|error| existing.is_full() || !existing.contains(error)));
    }
    let [collisions, before] = [new, old].map(|object| object.fields(&["status", "collisionCount"]));
    if collisions.int().unwrap_or(0) < before.int().unwrap_or(0) {
        errors.push(collisions.invalid("cannot be decremented"));
    }
}

fn status_errors(kind: &Kind, object: &JsonFieldPathAndValue<'_>) -> FieldErrors {
    let (status, mut errors) = (object.field("status"), FieldErrors::default());
    // Every number directly in a status is a count or a generation.
    for name in status.value.as_object().into_iter().flat_map(serde_json::Map::keys) {
        status.field(name).non_negative(&mut errors);
    }
    for name in ["allocatable", "allocatedResources", "capacity", "hard", "used"] {
        for (_, amount) in status.field(name).entries() {
            if Quantity::parse(amount.text()).is_ok_and(|amount| amount.is_negative()) {
                errors.push(amount.invalid("must be greater than or equal to 0"));
            }
        }
    }
    match kind.plural.as_str() {
        "deployments" | "replicasets" | "replicationcontrollers" | "statefulsets" => {
            validate_replica_counts(&status, &mut errors)
        }
        "ingresses" => validate_load_balancer(&status, &mut errors),
        "jobs" => validate_job_status(object, &mut errors),
        "namespaces" => validate_namespace_status(object, &mut errors),
        "pods" => validate_pod_status(&status, &mut errors),
        "services" => {
            let ingress = status.fields(&["loadBalancer", "ingress"]);
            if !ingress.is_empty() && object.fields(&["spec", "type"]).text() != "LoadBalancer" {
                errors.push(ingress.forbidden("may only be used when `spec.type` is 'LoadBalancer'"));
            }
            validate_load_balancer(&status, &mut errors);
        }
        _ => {}
    }
    errors
}

fn check(at: &JsonFieldPathAndValue<'_>, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
    errors.extend(rule(at.text()).into_iter().map(|message| at.invalid(message)));
}

fn validate_at_most(status: &JsonFieldPathAndValue<'_>, part: &str, whole: &str, errors: &mut FieldErrors) {
    if status.field(part).int().unwrap_or(0) > status.field(whole).int().unwrap_or(0) {
        errors.push(status.field(part).invalid(format!("cannot be greater than status.{whole}")));
    }
}

fn validate_replica_counts(status: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for part in ["availableReplicas", "currentReplicas", "fullyLabeledReplicas", "readyReplicas", "updatedReplicas"] {
        validate_at_most(status, part, "replicas", errors);
    }
    validate_at_most(status, "availableReplicas", "readyReplicas", errors);
}

fn validate_load_balancer(status: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for ingress in status.fields(&["loadBalancer", "ingress"]).items() {
        let [ip, hostname, mode] = ["ip", "hostname", "ipMode"].map(|name| ingress.field(name));
        if !ip.is_empty() {
            address::validate_ip(&ip, errors);
        } else if mode.is_set() {
            errors.push(mode.forbidden("may not be specified when `ip` is not set"));
        }
        mode.one_of(&["Proxy", "VIP"], false, errors);
        if hostname.text().parse::<IpAddr>().is_ok() {
            errors.push(hostname.invalid("must be a DNS name, not an IP address"));
        } else if !hostname.is_empty() {
            check(&hostname, names::subdomain, errors);
        }
    }
}

fn validate_job_status(object: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let (spec, status) = (object.field("spec"), object.field("status"));
    for indexes in ["completedIndexes", "failedIndexes"].map(|name| status.field(name)) {
        if indexes.is_empty() {
            continue;
        }
        if spec.field("completionMode").text() != "Indexed" {
            errors.push(indexes.invalid("cannot be set for a Job that is not indexed"));
        } else if let Err(why) = job::number_of_indexes(indexes.text(), spec.field("completions").int().unwrap_or(0)) {
            errors.push(indexes.invalid(format!("error parsing indexes: {why}")));
        }
    }
    let mut uids = BTreeSet::new();
    for uid in ["succeeded", "failed"].iter().flat_map(|list| status.fields(&["uncountedTerminatedPods", list]).items())
    {
        if uid.is_empty() {
            errors.push(uid.invalid("must not be empty"));
        } else if !uids.insert(uid.text()) {
            errors.push(uid.duplicate(uid.text()));
        }
    }
    let conditions = status.field("conditions");
    let is_true = |kind: &str| conditions.items().any(|one| one.value["type"] == kind && one.value["status"] == "True");
    for other in ["Failed", "FailureTarget"] {
        if is_true("Complete") && is_true(other) {
            errors.push(conditions.invalid(format!("cannot set Complete=True and {other}=True conditions")));
        }
    }
    let [start, end] = ["startTime", "completionTime"].map(|name| meta::time(status.value, &[name]));
    if start.zip(end).is_some_and(|(start, end)| end < start) {
        errors.push(status.field("completionTime").invalid("must be equal to or after `startTime`"));
    }
}

fn validate_namespace_status(object: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let phase = object.fields(&["status", "phase"]);
    let (expected, state) =
        if meta::is_deleting(object.value) { ("Terminating", "not empty") } else { ("Active", "empty") };
    // Kubernetes defaults an empty phase.
    if !phase.is_empty() && phase.text() != expected {
        errors.push(phase.invalid(format!("may only be '{expected}' if `deletionTimestamp` is {state}")));
    }
}

fn validate_pod_status(status: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for condition in status.field("conditions").items() {
        check(&condition.field("type"), names::qualified_name, errors);
        condition.field("observedGeneration").non_negative(errors);
    }
    let nominated = status.field("nominatedNodeName");
    if !nominated.is_empty() {
        check(&nominated, names::subdomain, errors);
    }
    for primary in ["podIP", "hostIP"].map(|name| status.field(name)).into_iter().filter(|at| !at.is_empty()) {
        address::validate_ip(&primary, errors);
    }
    for list in ["podIPs", "hostIPs"].map(|name| status.field(name)) {
        list.items().for_each(|item| address::validate_ip(&item.field("ip"), errors));
        let families: BTreeSet<bool> = list.items().map(|item| item.field("ip").text().contains(':')).collect();
        if families.len() < list.len() {
            errors.push(list.invalid("may specify no more than one IP for each IP family"));
        }
    }
}
