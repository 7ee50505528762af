//! Decides a Service's `ipFamilyPolicy` and `ipFamilies` from what the client sent, the stored Service and the families
//! of the cluster. Upstream: `initIPFamilies`.
//!
//! **Invariant:** a Service loses its secondary cluster IP only if its policy becomes `SingleStack`.

use objects::ip::{DualCidr, IpFamily};
use objects::{FieldError, FieldErrors, FieldRef, meta};
use serde_json::Value;

const POLICY: &[&str] = &["spec", "ipFamilyPolicy"];
const FAMILIES: &[&str] = &["spec", "ipFamilies"];
const CLUSTER_IPS: &[&str] = &["spec", "clusterIPs"];

const SINGLE_STACK: &str = "SingleStack";
const PREFER_DUAL_STACK: &str = "PreferDualStack";
const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

/// Validates and completes the policy and the families of a Service whose type is not ExternalName.
///
/// # Errors
/// The errors of the first stage that fails, as in Kubernetes.
pub(super) fn resolve(service: &mut Value, old: Option<&Value>, ranges: DualCidr) -> Result<(), Vec<FieldError>> {
    let old = old.unwrap_or(&Value::Null);
    if keeps_preference(service, old) {
        return Ok(());
    }

    // A headless Service without a selector needs no address of the cluster.
    let allows_any_family = meta::text(service, &["spec", "clusterIP"]) == "None"
        && meta::at(service, &["spec", "selector"]).is_none_or(meta::is_empty);
    let default = if allows_any_family { REQUIRE_DUAL_STACK } else { SINGLE_STACK };
    meta::set_if_absent(service, POLICY, meta::at(old, POLICY).cloned().unwrap_or_else(|| default.into()));
    check(|errors| objects::kinds::validate_cluster_ips(service, errors))?;

    let is_single_stack = meta::text(service, POLICY) == SINGLE_STACK;
    if is_single_stack {
        release_secondary(service, old);
    }
    let mut families = check(|errors| {
        validate_policy(service, old, errors);
        requested_families(service, ranges, errors)
    })?;
    if !allows_any_family {
        check(|errors| validate_configured(service, ranges, errors))?;
    }

    let wanted = if is_single_stack { 1 } else { 2 };
    for family in IpFamily::ALL {
        let is_available = allows_any_family || ranges.get(family).is_some();
        if is_available && families.len() < wanted && !families.contains(&family) {
            families.push(family);
        }
    }
    meta::set(service, FAMILIES, families.into_iter().map(IpFamily::name).collect());
    Ok(())
}

/// Returns the Service's `ipFamilies`.
pub(super) fn listed(service: &Value) -> Vec<IpFamily> {
    meta::list(service, FAMILIES).iter().filter_map(Value::as_str).filter_map(IpFamily::from_name).collect()
}

/// Runs one stage of validation, and fails if it reports an error.
fn check<T>(stage: impl FnOnce(&mut FieldErrors) -> T) -> Result<T, Vec<FieldError>> {
    let mut errors = FieldErrors::default();
    let result = stage(&mut errors);
    if errors.is_empty() { Ok(result) } else { Err(errors.into_vec()) }
}

/// Returns whether an update leaves the type and the addresses of a `PreferDualStack` Service alone. Such a Service
/// does not follow a change of the cluster's families.
fn keeps_preference(service: &Value, old: &Value) -> bool {
    let is_same = |field: &str| meta::at(service, &["spec", field]) == meta::at(old, &["spec", field]);
    meta::text(service, POLICY) == PREFER_DUAL_STACK
        && ["type", "ipFamilyPolicy", "ipFamilies", "clusterIP", "clusterIPs"].into_iter().all(is_same)
}

/// Removes the secondary entry from each list that the update leaves unchanged.
fn release_secondary(service: &mut Value, old: &Value) {
    for path in [CLUSTER_IPS, FAMILIES] {
        let before = meta::list(old, path);
        if before.len() > 1 && meta::list(service, path) == before {
            meta::set(service, path, Value::Array(before[..1].to_vec()));
        }
    }
}

/// Validates that the policy allows the number of cluster IPs and families.
fn validate_policy(service: &Value, old: &Value, errors: &mut FieldErrors) {
    let policy = FieldRef::root(service).fields(POLICY);
    let is_single_stack = policy.text() == SINGLE_STACK;
    for (path, one, many) in [(CLUSTER_IPS, "cluster IP", "cluster IPs"), (FAMILIES, "IP family", "IP families")] {
        let count = meta::list(service, path).len();
        if is_single_stack && count > 1 {
            let message = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {many} are specified");
            errors.push(policy.invalid(message));
        } else if !is_single_stack && count == 1 && meta::list(old, path).len() > 1 {
            errors.push(policy.invalid(format!("must be 'SingleStack' to release the secondary {one}")));
        }
    }
}

/// Returns the listed families, followed by those of further cluster IPs.
fn requested_families(service: &Value, ranges: DualCidr, errors: &mut FieldErrors) -> Vec<IpFamily> {
    let mut families = listed(service);
    let ips = FieldRef::root(service).fields(CLUSTER_IPS);
    for ip in ips.items().skip(families.len()) {
        // The only other value that gets here is `None`.
        let Ok(address) = ip.text().parse() else { break };
        let family = IpFamily::of(address);
        if ranges.get(family).is_none() {
            errors.push(ip.invalid_value(ips.value.clone(), format!("{family} is not configured on this cluster")));
        }
        families.push(family);
    }
    families
}

/// Validates that the cluster has the families that the Service demands.
fn validate_configured(service: &Value, ranges: DualCidr, errors: &mut FieldErrors) {
    let policy = FieldRef::root(service).fields(POLICY);
    if policy.text() == REQUIRE_DUAL_STACK && ranges.secondary.is_none() {
        errors.push(policy.invalid("this cluster is not configured for dual-stack services"));
    }

    let families = FieldRef::root(service).fields(FAMILIES);
    for family in families.items() {
        if !ranges.families().any(|configured| configured.name() == family.text()) {
            errors.push(family.invalid("not configured on this cluster"));
        }
    }
}
