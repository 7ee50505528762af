//! Decides a Service's `ipFamilyPolicy` and `ipFamilies` from what the client sent, the stored Service and the families
//! of the cluster. Upstream: `initIPFamilies`.
//!
//! **Invariant:** a Service loses its secondary cluster IP only if its policy becomes `SingleStack`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use objects::ip::{DualCidr, IpFamily};
use objects::typed::{TypedJson as _, items, text};
use objects::{FieldError, FieldErrors};

use super::invalid_field;

const POLICY: &str = "spec.ipFamilyPolicy";

const SINGLE_STACK: &str = "SingleStack";
const PREFER_DUAL_STACK: &str = "PreferDualStack";
const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

/// Validates and completes the policy and the families of a Service whose type is not ExternalName. `old` is empty for
/// a new Service.
///
/// # Errors
/// The errors of the first stage that fails, as in Kubernetes.
pub(super) fn resolve(spec: &mut ServiceSpec, old: &ServiceSpec, ranges: DualCidr) -> Result<(), Vec<FieldError>> {
    if keeps_preference(spec, old) {
        return Ok(());
    }

    // A headless Service without a selector needs no address of the cluster.
    let allows_any_family = text(&spec.cluster_ip) == "None" && spec.selector.as_ref().is_none_or(BTreeMap::is_empty);
    if spec.ip_family_policy.is_none() {
        let default = if allows_any_family { REQUIRE_DUAL_STACK } else { SINGLE_STACK };
        spec.ip_family_policy = Some(old.ip_family_policy.as_deref().unwrap_or(default).to_owned());
    }
    let service = Service { spec: Some(spec.clone()), ..Service::default() }.to_json();
    check(|errors| objects::kinds::validate_cluster_ips(&service, errors))?;

    let is_single_stack = text(&spec.ip_family_policy) == SINGLE_STACK;
    if is_single_stack {
        release_secondary(&mut spec.cluster_ips, items(&old.cluster_ips));
        release_secondary(&mut spec.ip_families, items(&old.ip_families));
    }
    let mut families = check(|errors| {
        validate_policy(spec, old, errors);
        requested_families(spec, ranges, errors)
    })?;
    if !allows_any_family {
        check(|errors| validate_configured(spec, ranges, errors))?;
    }

    let wanted = if is_single_stack { 1 } else { 2 };
    for family in IpFamily::ALL {
        let is_available = allows_any_family || ranges.get(family).is_some();
        if is_available && families.len() < wanted && !families.contains(&family) {
            families.push(family);
        }
    }
    spec.ip_families = Some(families.into_iter().map(|family| family.name().to_owned()).collect());
    Ok(())
}

/// Returns the Service's `ipFamilies`.
pub(super) fn listed(spec: &ServiceSpec) -> Vec<IpFamily> {
    items(&spec.ip_families).iter().filter_map(|name| IpFamily::from_name(name)).collect()
}

/// Runs one stage of validation, and fails if it reports an error.
fn check<T>(stage: impl FnOnce(&mut FieldErrors) -> T) -> Result<T, Vec<FieldError>> {
    let mut errors = FieldErrors::default();
    let result = stage(&mut errors);
    if errors.is_empty() { Ok(result) } else { Err(errors.into_vec()) }
}

/// Returns whether an update leaves the type and the addresses of a `PreferDualStack` Service alone. Such a Service
/// does not follow a change of the cluster's families.
fn keeps_preference(spec: &ServiceSpec, old: &ServiceSpec) -> bool {
    text(&spec.ip_family_policy) == PREFER_DUAL_STACK
        && spec.type_ == old.type_
        && spec.ip_family_policy == old.ip_family_policy
        && spec.ip_families == old.ip_families
        && spec.cluster_ip == old.cluster_ip
        && spec.cluster_ips == old.cluster_ips
}

/// Removes the secondary entry from a list of cluster IPs or families, if the update leaves the list unchanged.
fn release_secondary(list: &mut Option<Vec<String>>, old: &[String]) {
    if let Some(list) = list
        && list.as_slice() == old
    {
        list.truncate(1);
    }
}

/// Validates that the policy allows the number of cluster IPs and families.
fn validate_policy(spec: &ServiceSpec, old: &ServiceSpec, errors: &mut FieldErrors) {
    let policy = text(&spec.ip_family_policy);
    let mut check_list = |new: &[String], old: &[String], one: &str, many: &str| {
        if policy == SINGLE_STACK && new.len() > 1 {
            let message = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {many} are specified");
            errors.push(invalid_field(POLICY, policy, message));
        } else if policy != SINGLE_STACK && new.len() == 1 && old.len() > 1 {
            let message = format!("must be 'SingleStack' to release the secondary {one}");
            errors.push(invalid_field(POLICY, policy, message));
        }
    };
    check_list(items(&spec.cluster_ips), items(&old.cluster_ips), "cluster IP", "cluster IPs");
    check_list(items(&spec.ip_families), items(&old.ip_families), "IP family", "IP families");
}

/// Returns the listed families, followed by those of further cluster IPs.
fn requested_families(spec: &ServiceSpec, ranges: DualCidr, errors: &mut FieldErrors) -> Vec<IpFamily> {
    let mut families = listed(spec);
    let ips = items(&spec.cluster_ips);
    for (index, ip) in ips.iter().enumerate().skip(families.len()) {
        // The only other value that gets here is `None`.
        let Ok(address) = ip.parse() else { break };
        let family = IpFamily::of(address);
        if ranges.get(family).is_none() {
            let message = format!("{family} is not configured on this cluster");
            errors.push(invalid_field(&format!("spec.clusterIPs[{index}]"), ips, message));
        }
        families.push(family);
    }
    families
}

/// Validates that the cluster has the families that the Service demands.
fn validate_configured(spec: &ServiceSpec, ranges: DualCidr, errors: &mut FieldErrors) {
    let policy = text(&spec.ip_family_policy);
    if policy == REQUIRE_DUAL_STACK && ranges.secondary.is_none() {
        errors.push(invalid_field(POLICY, policy, "this cluster is not configured for dual-stack services"));
    }

    for (index, family) in items(&spec.ip_families).iter().enumerate() {
        if !ranges.families().any(|configured| configured.name() == family.as_str()) {
            let field = format!("spec.ipFamilies[{index}]");
            errors.push(invalid_field(&field, family.as_str(), "not configured on this cluster"));
        }
    }
}
