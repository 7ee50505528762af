//! Rejects invalid content in the ConfigMap with the operator's DNS records, so that the previous records stay in use.

use objects::meta;
use state::State;

use super::{AdmissionError, AdmissionRequest};
use crate::network::dns_records::{self, DnsRecords};

pub(super) fn validate(request: &AdmissionRequest<'_>, _: &State) -> Result<(), AdmissionError> {
    let new = &*request.object;
    if !dns_records::is_source(meta::namespace(new), meta::name(new)) {
        return Ok(());
    }
    // Content that an earlier version accepted must stay writable.
    if request.old.is_some_and(|old| old["data"] == new["data"] && old["binaryData"] == new["binaryData"]) {
        return Ok(());
    }

    let errors = DnsRecords::parse(new).errors;
    if errors.is_empty() { Ok(()) } else { Err(AdmissionError::Invalid(errors)) }
}
