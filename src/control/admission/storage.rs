//! Storage admission: adds the in-use protection finalizers, checks that a pre-bound pod may use its claims, and
//! validates claim resizing.

use state::State;
use state::resource::{CLAIMS, VOLUMES};

use super::{AdmissionError, AdmissionRequest};
use crate::object::{json, resource_of};
use crate::storage;

pub(super) fn add_protection_finalizer(
    request: &mut AdmissionRequest<'_>,
    _root: &State,
) -> Result<(), AdmissionError> {
    let finalizer = match resource_of(request.kind) {
        CLAIMS => storage::CLAIM_PROTECTION,
        VOLUMES => storage::VOLUME_PROTECTION,
        _ => storage::ATTRIBUTES_CLASS_PROTECTION,
    };
    let finalizers = json::list(request.object, "metadata.finalizers");
    if !finalizers.iter().any(|current| current == finalizer) {
        finalizers.push(finalizer.into());
    }
    Ok(())
}

/// Maintains `lastPhaseTransitionTime` when a client writes a PersistentVolume's status without a new time.
pub(super) fn set_phase_transition_time(request: &mut AdmissionRequest<'_>, _: &State) -> Result<(), AdmissionError> {
    const TIME: &str = "status.lastPhaseTransitionTime";
    let Some(old) = request.old.filter(|_| request.subresource == "status") else { return Ok(()) };
    let sent = json::text(request.object, TIME);
    let stored = json::text(old, TIME);
    if sent.is_empty() || sent == stored {
        let changes_phase = json::text(request.object, "status.phase") != json::text(old, "status.phase");
        let time = if changes_phase { objects::meta::format_time(request.now) } else { stored.to_owned() };
        if !time.is_empty() {
            json::set(request.object, TIME, time.into());
        }
    }
    Ok(())
}

/// Rejects a pod that bypasses the scheduler with `spec.nodeName` and uses a claim that another pod holds.
pub(super) fn validate_claim_access(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let node = json::text(request.object, "spec.nodeName");
    if node.is_empty() {
        return Ok(());
    }
    storage::check_access_modes(state, request.object, node)
        .map_err(|in_use| AdmissionError::Forbidden(in_use.to_string()))
}

pub(super) fn validate_resize(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let size = |claim| objects::quantity::value(json::text(claim, "spec.resources.requests.storage"));
    let grows = request.old.is_some_and(|old| size(request.object) > size(old));
    let class = || storage::class_of(state, objects::kinds::storage_class(request.object));
    if grows && !class().is_ok_and(|class| class.allow_volume_expansion == Some(true)) {
        let reason = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
        return Err(AdmissionError::Forbidden(reason.into()));
    }
    Ok(())
}
