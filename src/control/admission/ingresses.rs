//! Admission of the Ingresses of hactl's class: records their [claims](crate::network::ingress::claims), and warns
//! about their annotations.

use k8s_openapi::api::networking::v1::Ingress;
use objects::typed::{TypedJson as _, text};
use serde_json::json;
use state::{Revision, State};

use super::{AdmissionError, AdmissionRequest};
use crate::network;
use crate::network::ingress::claims::{IngressClaims, OTHER_NAMES, UNRECORDED, claims, recorded};
use crate::object::{json, private, record};

/// Maximum total size of the Ingresses that are read to find a namespace's earlier host claims, in bytes.
const MAX_SEARCHED_BYTES: usize = 2 << 20;

pub(super) fn record_claims(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let annotation = if request.subresource.is_empty() {
        let old = request.old.map(Ingress::from_json).transpose()?;
        annotation(&Ingress::from_json(request.object)?, old.as_ref(), state)
    } else {
        request.old.and_then(|old| json::entry(old, "metadata.annotations", private::CLAIMS)).map(str::to_owned)
    };
    match annotation {
        Some(text) => json::set_entry(request.object, "metadata.annotations", private::CLAIMS, text.into()),
        None => json::remove_entry(request.object, "metadata.annotations", private::CLAIMS),
    }
    Ok(())
}

/// Returns why a written Ingress will not be served, and which of its annotations have no effect.
pub(super) fn warnings(request: &AdmissionRequest<'_>, state: &State) -> Vec<String> {
    if request.kind.group != network::GROUP || request.kind.plural != "ingresses" {
        return Vec::new();
    }
    // `record_claims` rejects an Ingress that cannot be decoded.
    let Ok(ingress) = Ingress::from_json(request.object) else { return Vec::new() };
    if !network::is_builtin_ingress(state, &ingress) {
        return Vec::new();
    }

    let translation = network::ingress::translate(state, &ingress);
    // kubectl prints equal warnings only once.
    let name = format!("{}/{}", text(&ingress.metadata.namespace), text(&ingress.metadata.name));
    translation.errors.iter().chain(&translation.warnings).map(|message| format!("{name}: {message}")).collect()
}

fn annotation(ingress: &Ingress, old: Option<&Ingress>, state: &State) -> Option<String> {
    if !network::is_builtin_ingress(state, ingress) {
        return None;
    }
    let now = state.revision() + 1;
    // An Ingress of another class has claimed nothing.
    let old = old.filter(|old| network::is_builtin_ingress(state, old));
    let initial = old.map_or(now, |old| recorded(old).get(OTHER_NAMES).copied().unwrap_or(UNRECORDED));
    let before = old.map(claims).unwrap_or_default();
    let mut all = claims(ingress);
    for (name, revision) in &mut all {
        *revision = before.get(name).copied().unwrap_or(now);
    }
    if all.values().any(|revision| *revision == now) {
        inherit(&mut all, now, text(&ingress.metadata.namespace), state);
    }
    all.retain(|_, revision| *revision != initial);
    if initial != UNRECORDED {
        all.insert(OTHER_NAMES.to_owned(), initial);
    }
    (!all.is_empty()).then(|| json!(all).to_string())
}

/// Gives new host claims the revision of the namespace's earlier claims, so that a namespace keeps a host while it
/// replaces an Ingress.
fn inherit(all: &mut IngressClaims, now: Revision, namespace: &str, state: &State) {
    let mut earliest = IngressClaims::new();
    let mut bytes = 0;
    for (_, sibling) in state.list(network::GROUP, "ingresses", Some(namespace)) {
        bytes += sibling.body.len();
        if bytes > MAX_SEARCHED_BYTES {
            break;
        }
        // A damaged Ingress serves no host, so it has no claim to pass on.
        let Ok(sibling) = record::decode::<Ingress>(sibling) else { continue };
        let mut shared = claims(&sibling);
        shared.retain(|name, _| all.get(name) == Some(&now));
        if !shared.is_empty() && network::is_builtin_ingress(state, &sibling) {
            for (name, revision) in shared {
                let known = earliest.entry(name).or_insert(now);
                *known = revision.min(*known);
            }
        }
    }
    all.extend(earliest);
}
