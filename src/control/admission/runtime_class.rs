//! The `RuntimeClass` plugin: gives a pod the overhead, node selector and tolerations of its RuntimeClass.

use objects::kinds::amounts;
use objects::meta;
use serde_json::Value;
use state::State;
use state::resource::RUNTIME_CLASSES;

use super::{AdmissionError, AdmissionRequest};
use crate::object::{quarantine, record};

fn forbidden<T>(reason: String) -> Result<T, AdmissionError> {
    Err(AdmissionError::Forbidden(reason))
}

/// Returns the pod's RuntimeClass, or null if the pod names none.
fn find_class(pod: &Value, state: &State) -> Result<Value, AdmissionError> {
    let name = meta::text(pod, &["spec", "runtimeClassName"]);
    if name.is_empty() {
        return Ok(Value::Null);
    }
    let key = RUNTIME_CLASSES.key("", name);
    quarantine::check(state, &key)?;
    match state.get(&key) {
        Some(class) => record::parse(class).map_err(AdmissionError::unreadable),
        None => forbidden(format!("pod rejected: RuntimeClass {name:?} not found")),
    }
}

pub(super) fn apply_runtime_class(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &mut *request.object;
    let class = find_class(pod, state)?;
    if let Some(overhead) = meta::at(&class, &["overhead", "podFixed"])
        && meta::at(pod, &["spec", "overhead"]).is_none_or(meta::is_empty)
    {
        meta::set(pod, &["spec", "overhead"], overhead.clone());
    }
    for (key, required) in meta::strings(&class, &["scheduling", "nodeSelector"]) {
        let path = ["spec", "nodeSelector", key.as_str()];
        let existing = meta::text(pod, &path).to_owned();
        if !existing.is_empty() && existing != required {
            return forbidden(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {required}; pod.spec.nodeSelector[{key}] = {existing}"
            ));
        }
        meta::set(pod, &path, required.into());
    }
    let existing = meta::list(pod, &["spec", "tolerations"]);
    let more =
        meta::list(&class, &["scheduling", "tolerations"]).iter().filter(|toleration| !existing.contains(toleration));
    let more: Vec<Value> = more.cloned().collect();
    if !more.is_empty() {
        let tolerations = [existing, &more].concat();
        meta::set(pod, &["spec", "tolerations"], tolerations.into());
    }
    Ok(())
}

/// Rejects a pod whose `spec.overhead` differs from the overhead of its RuntimeClass.
pub(super) fn validate_overhead(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let class = find_class(request.object, state)?;
    let existing = amounts(request.object, &["spec", "overhead"]);
    match meta::at(&class, &["overhead"]) {
        Some(overhead) if amounts(overhead, &["podFixed"]) != existing => {
            forbidden("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".to_owned())
        }
        None if meta::at(request.object, &["spec", "overhead"]).is_some() => {
            forbidden("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead".to_owned())
        }
        _ => Ok(()),
    }
}
