//! Admission for CertificateSigningRequests: restricts the subject, and sets the timestamps of conditions.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use objects::meta;
use objects::typed::TypedJson as _;
use serde_json::Value;
use state::State;

use super::{AdmissionError, AdmissionRequest};
use crate::auth::csr;

/// Rejects a request for the built-in signer whose subject could never be signed (`CertificateSubjectRestriction`).
pub(super) fn restrict_subject(request: &AdmissionRequest<'_>, _root: &State) -> Result<(), AdmissionError> {
    let spec = CertificateSigningRequest::from_json(request.object)?.spec;
    match (&request.services.certificate_signer, csr::builtin_signer_request(&spec)) {
        (Some(signer), Some(pem)) => {
            csr::check_subject(pem, &**signer).map_err(|error| AdmissionError::Forbidden(error.to_string()))
        }
        _ => Ok(()),
    }
}

/// Fills in `lastTransitionTime` and `lastUpdateTime` of conditions that lack them.
pub(super) fn default_condition_times(request: &mut AdmissionRequest<'_>, _root: &State) -> Result<(), AdmissionError> {
    let now = meta::format_time(request.now);
    let before = request.old.map(|old| meta::list(old, &["status", "conditions"])).unwrap_or_default();
    for condition in meta::list_mut(request.object, &["status", "conditions"]) {
        let same = |other: &&Value| ["type", "status"].iter().all(|field| other[*field] == condition[*field]);
        let since = before.iter().find(same).map(|before| meta::text(before, &["lastTransitionTime"]).to_owned());
        let since = since.filter(|since| !since.is_empty()).unwrap_or_else(|| now.clone());
        meta::set_if_empty(condition, &["lastTransitionTime"], since.into());
        meta::set_if_empty(condition, &["lastUpdateTime"], now.as_str().into());
    }
    Ok(())
}
