//! Admission for CertificateSigningRequests: restricts the subject, and sets the timestamps of conditions.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use objects::typed::{self, TypedApiObject, TypedJson as _, items};
use state::State;

use super::{AdmissionError, AdmissionRequest};
use crate::auth::csr;

/// Rejects a request for the built-in signer whose subject could never be signed (`CertificateSubjectRestriction`).
pub(super) fn restrict_subject(request: &AdmissionRequest<'_>, _root: &State) -> Result<(), AdmissionError> {
    let spec = CertificateSigningRequest::from_json(request.object)?.spec;
    if let Some(signer) = &request.services.certificate_signer
        && let Some(pem) = csr::builtin_signer_request(&spec)
    {
        csr::check_subject(pem, &**signer).map_err(|error| AdmissionError::Forbidden(error.to_string()))?;
    }
    Ok(())
}

/// Fills in `lastTransitionTime` and `lastUpdateTime` of conditions that lack them.
pub(super) fn default_condition_times(request: &mut AdmissionRequest<'_>, _: &State) -> Result<(), AdmissionError> {
    let now = typed::time(request.now);
    let old = request.old.map(CertificateSigningRequest::from_json).transpose()?;
    let old_status = old.and_then(|old| old.status).unwrap_or_default();

    let mut new = TypedApiObject::<CertificateSigningRequest>::decode(request.object.clone())?;
    let Some(status) = &mut new.edit().status else { return Ok(()) };
    for condition in status.conditions.iter_mut().flatten() {
        let mut stored = items(&old_status.conditions).iter();
        let same = stored.find(|stored| stored.type_ == condition.type_ && stored.status == condition.status);
        let since = same.and_then(|same| same.last_transition_time.as_ref()).unwrap_or(&now);
        condition.last_transition_time.get_or_insert_with(|| since.clone());
        condition.last_update_time.get_or_insert_with(|| now.clone());
    }
    *request.object = new.into_json();
    Ok(())
}
