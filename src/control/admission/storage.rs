//! Storage admission: adds the in-use protection finalizers, checks that a pre-bound pod may use its claims, and
//! validates claim resizing.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaimSpec};
use objects::typed::{self, TypedApiObject, TypedJson as _, text};
use serde_json::Value;
use state::State;
use state::resource::{CLAIMS, VOLUMES};

use super::views::{self, PodHost};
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
    let Some(old) = request.old else { return Ok(()) };
    if request.subresource != "status" {
        return Ok(());
    }

    let stored = PersistentVolume::from_json(old)?.status.unwrap_or_default();
    let mut volume = TypedApiObject::<PersistentVolume>::decode(request.object.clone())?;
    let status = volume.edit().status.get_or_insert_default();
    let sent = &status.last_phase_transition_time;
    if sent.is_some() && *sent != stored.last_phase_transition_time {
        return Ok(());
    }

    let changes_phase = text(&status.phase) != text(&stored.phase);
    status.last_phase_transition_time =
        if changes_phase { Some(typed::time(request.now)) } else { stored.last_phase_transition_time };
    *request.object = volume.into_json();
    Ok(())
}

/// Rejects a pod that bypasses the scheduler with `spec.nodeName` and uses a claim that another pod holds.
pub(super) fn validate_claim_access(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let host: PodHost = views::pod_spec(request.object)?;
    let node = host.node_name.unwrap_or_default();
    if node.is_empty() {
        return Ok(());
    }
    storage::check_access_modes(state, request.object, node)
        .map_err(|in_use| AdmissionError::Forbidden(in_use.to_string()))
}

/// Rejects a larger request of a claim unless its StorageClass allows volume expansion.
pub(super) fn validate_resize(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let Some(old) = request.old else { return Ok(()) };
    if requested_bytes(request.object)? <= requested_bytes(old)? {
        return Ok(());
    }

    let class = storage::class_of(state, objects::kinds::storage_class(request.object));
    if class.is_ok_and(|class| class.allow_volume_expansion == Some(true)) {
        return Ok(());
    }
    let reason = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must \
                  support resize";
    Err(AdmissionError::Forbidden(reason.into()))
}

fn requested_bytes(claim: &Value) -> Result<i64, AdmissionError> {
    let spec: PersistentVolumeClaimSpec = typed::spec(claim)?;
    let requests = spec.resources.and_then(|resources| resources.requests).unwrap_or_default();
    Ok(requests.get("storage").map_or(0, |size| objects::quantity::value(&size.0)))
}
