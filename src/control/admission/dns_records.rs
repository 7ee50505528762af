//! Rejects invalid content in the ConfigMap with the operator's DNS records, so that the previous records stay in use.

use k8s_openapi::api::core::v1::ConfigMap;
use objects::meta;
use objects::typed::TypedJson as _;
use state::State;

use super::{AdmissionError, AdmissionRequest};
use crate::network::dns_records::{self, DnsRecords};

pub(super) fn validate(request: &AdmissionRequest<'_>, _: &State) -> Result<(), AdmissionError> {
    let new = &*request.object;
    if !dns_records::is_source(meta::namespace(new), meta::name(new)) {
        return Ok(());
    }
    // Content that an earlier version accepted must stay writable.
    if let Some(Ok(stored)) = request.old.map(ConfigMap::from_json) {
        let sent = ConfigMap::from_json(new)?;
        if stored.data == sent.data && stored.binary_data == sent.binary_data {
            return Ok(());
        }
    }

    let errors = DnsRecords::parse(new).errors;
    if errors.is_empty() { Ok(()) } else { Err(AdmissionError::Invalid(errors)) }
}
