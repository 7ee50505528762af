//! Admission of hactl's Ingresses, Gateways and routes: records their [`claims`], and warns about what is not served.

use k8s_openapi::api::networking::v1::Ingress;
use objects::meta;
use objects::typed::TypedJson as _;
use serde_json::Value;
use state::State;

use super::{AdmissionError, AdmissionRequest};
use crate::network::{self, claims, gateway};
use crate::object::{private, record};

pub(super) fn record_claims(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let object = &mut *request.object;
    if request.kind.group == gateway::GROUP {
        let key = record::key(request.kind, meta::namespace(object), meta::name(object));
        let claims = claims::record_for_gateway_api(state, &key, object);
        claims::set_record(object, &claims);
    } else if request.subresource.is_empty() {
        let old = request.old.map(Ingress::from_json).transpose()?;
        let claims = claims::record_for_ingress(state, &Ingress::from_json(object)?, old.as_ref());
        claims::set_record(object, &claims);
    } else if let Some(old) = request.old {
        private::restore(request.kind.resource(), object, old);
    }
    Ok(())
}

/// Returns why a written object will not be served, and which of its parts have no effect.
pub(super) fn warnings(request: &AdmissionRequest<'_>, state: &State) -> Vec<String> {
    let object = &*request.object;
    let messages = match request.kind.resource() {
        (network::GROUP, "ingresses") => ingress_warnings(object, state),
        (gateway::GROUP, resource) => gateway::warnings(state, resource, object),
        _ => return Vec::new(),
    };

    // kubectl prints equal warnings only once.
    messages.iter().map(|message| format!("{}/{}: {message}", meta::namespace(object), meta::name(object))).collect()
}

fn ingress_warnings(object: &Value, state: &State) -> Vec<String> {
    // `record_claims` rejects an Ingress that cannot be decoded.
    let Ok(ingress) = Ingress::from_json(object) else { return Vec::new() };
    if !network::is_builtin_ingress(state, &ingress) {
        return Vec::new();
    }

    let translation = network::ingress::translate(state, &ingress);
    [translation.errors, translation.warnings].concat()
}
