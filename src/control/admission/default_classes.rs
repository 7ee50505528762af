//! Assigns the default StorageClass to PersistentVolumeClaims and the default IngressClass to Ingresses that name no
//! class. Of several default classes, the newest wins.

use std::cmp::Reverse;

use objects::kinds::is_default_class;
use serde_json::Value;
use state::resource::{INGRESS_CLASSES, STORAGE_CLASSES};
use state::{Resource, State};

use super::{AdmissionError, AdmissionRequest};
use crate::object::{json, record};

/// The legacy annotation that names the class of a PersistentVolumeClaim. `INGRESS_CLASS` is the same for an Ingress.
const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";

pub(super) fn set_default_storage_class(
    request: &mut AdmissionRequest<'_>,
    state: &State,
) -> Result<(), AdmissionError> {
    default_storage_class(request.object, state);
    Ok(())
}

/// Sets the default StorageClass on a claim that names no class. Also used for claims that were created before the
/// class.
pub(crate) fn default_storage_class(claim: &mut Value, state: &State) {
    set_default_class(claim, state, STORAGE_CLASSES, STORAGE_CLASS, "spec.storageClassName");
}

pub(super) fn set_default_ingress_class(
    request: &mut AdmissionRequest<'_>,
    state: &State,
) -> Result<(), AdmissionError> {
    set_default_class(request.object, state, INGRESS_CLASSES, INGRESS_CLASS, "spec.ingressClassName");
    Ok(())
}

/// Sets the field at `path` to the default among `resource`, unless that field or the legacy `annotation` is set.
fn set_default_class(object: &mut Value, state: &State, resource: Resource<'_>, annotation: &str, path: &str) {
    // An empty class name is an explicit choice of no class.
    if json::entry(object, "metadata.annotations", annotation).is_some() || !json::at(object, path).is_null() {
        return;
    }
    // An unreadable class could not be used, so it is not the default.
    let classes = state
        .list(resource, None)
        .filter(|(_, class)| record::parse_or_skip(class).is_some_and(|class| is_default_class(&class)));
    if let Some((key, _)) = classes.min_by_key(|(key, class)| (Reverse(class.header.creation_ms), *key)) {
        json::set(object, path, key.name.as_str().into());
    }
}
