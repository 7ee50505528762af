//! ResourceQuota admission: requires pods to specify the resources that a quota limits. The state machine's `apply`
//! enforces the quota itself, and [`super::quota_exceeded_message`] formats its rejection.

use std::collections::{BTreeMap, BTreeSet};

use objects::{meta, quota};
use serde_json::Value;
use state::State;

use super::{AdmissionError, AdmissionRequest};

/// Rejects a pod in which a container does not specify a compute resource that a quota limits.
pub(super) fn require_limited_resources(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &*request.object;
    let mut quotas = state.namespace_quotas(meta::namespace(pod)).peekable();
    if quotas.peek().is_none() {
        return Ok(());
    }
    let class = request.kind.quota_usage(pod).scope_tags.join(",");
    for (key, limits) in quotas.filter(|(_, limits)| limits.matches_scope(&class)) {
        let names = limits.limits.iter().map(|limit| limit.name.as_str());
        let required: Vec<&str> = names.filter(|name| quota::COMPUTE_RESOURCES.contains(name)).collect();
        let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for container in ["containers", "initContainers"].iter().flat_map(|list| meta::list(pod, &["spec", list])) {
            for name in required.iter().filter(|name| !specifies(container, name)) {
                missing.entry(*name).or_default().insert(meta::text(container, &["name"]));
            }
        }
        if !missing.is_empty() {
            let missing: Vec<String> = missing
                .into_iter()
                .map(|(name, of)| format!("{name} for: {}", of.into_iter().collect::<Vec<_>>().join(",")))
                .collect();
            return Err(AdmissionError::Forbidden(format!(
                "failed quota: {}: must specify {}",
                key.name,
                missing.join("; ")
            )));
        }
    }
    Ok(())
}

fn specifies(container: &Value, name: &str) -> bool {
    let (list, resource) = name.split_once('.').unwrap_or(("requests", name));
    meta::at(container, &["resources", list, resource]).is_some()
}
