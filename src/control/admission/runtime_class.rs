//! The `RuntimeClass` plugin: gives a pod the overhead, node selector and tolerations of its RuntimeClass.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::api::node::v1::RuntimeClass;
use objects::typed::{self, TypedJson as _, items};
use state::State;
use state::resource::RUNTIME_CLASSES;

use super::views::{self, PodOptions, ResourceList, amounts};
use super::{AdmissionError, AdmissionRequest};
use crate::object::{json, quarantine, record};

/// Returns the pod's RuntimeClass, or `None` if the pod names none.
fn find_class(pod: &PodOptions<'_>, state: &State) -> Result<Option<RuntimeClass>, AdmissionError> {
    let name = pod.runtime_class_name.unwrap_or_default();
    if name.is_empty() {
        return Ok(None);
    }

    let key = RUNTIME_CLASSES.key("", name);
    quarantine::check(state, &key)?;
    let Some(class) = state.get(&key) else {
        return Err(AdmissionError::ForbiddenBeforeNaming(format!("pod rejected: RuntimeClass {name:?} not found")));
    };
    let class = record::parse(class).map_err(AdmissionError::unreadable)?;
    RuntimeClass::from_json(&class).map(Some).map_err(AdmissionError::unreadable)
}

pub(super) fn apply_runtime_class(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &mut *request.object;
    let Some(class) = find_class(&views::pod_spec(pod)?, state)? else { return Ok(()) };
    let spec: PodSpec = typed::spec(pod)?;

    if let Some(overhead) = class.overhead.and_then(|overhead| overhead.pod_fixed)
        && spec.overhead.as_ref().is_none_or(BTreeMap::is_empty)
    {
        json::set(pod, "spec.overhead", overhead.into_iter().map(|(resource, amount)| (resource, amount.0)).collect());
    }

    let scheduling = class.scheduling.unwrap_or_default();
    let selector = spec.node_selector.unwrap_or_default();
    for (key, required) in scheduling.node_selector.unwrap_or_default() {
        if let Some(existing) = selector.get(&key)
            && !existing.is_empty()
            && *existing != required
        {
            return Err(AdmissionError::Forbidden(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {required}; pod.spec.nodeSelector[{key}] = \
                 {existing}"
            )));
        }
        json::set_entry(pod, "spec.nodeSelector", &key, required.into());
    }

    for toleration in items(&scheduling.tolerations) {
        if !items(&spec.tolerations).contains(toleration) {
            json::list(pod, "spec.tolerations").push(toleration.to_json());
        }
    }
    Ok(())
}

/// Rejects a pod whose `spec.overhead` differs from the overhead of its RuntimeClass.
pub(super) fn validate_overhead(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod: PodOptions = views::pod_spec(request.object)?;
    let defined = find_class(&pod, state)?.and_then(|class| class.overhead);
    let given = pod.overhead.as_ref().map(ResourceList::amounts);

    let reason = match (defined, given) {
        (None, None) => return Ok(()),
        (None, Some(_)) => "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
        (Some(defined), given) => {
            if amounts(&defined.pod_fixed) == given.unwrap_or_default() {
                return Ok(());
            }
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"
        }
    };
    Err(AdmissionError::ForbiddenBeforeNaming(reason.to_owned()))
}
