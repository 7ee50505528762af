//! Classes that objects get which name none: the newest that calls itself the default.

use std::cmp::Reverse;

use objects::kinds::is_default_class;
use objects::meta;
use state::State;

use super::{Denied, Request};
use crate::record;

/// How claims and Ingresses named their class in the first days.
const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";

pub(super) fn of_storage(request: &mut Request<'_>, root: &State) -> Result<(), Denied> {
    default_storage_class(request.object, root);
    Ok(())
}

/// Also of a claim that was there before the class.
pub(crate) fn default_storage_class(claim: &mut serde_json::Value, root: &State) {
    default(claim, root, crate::storage::CLASSES, (STORAGE_CLASS, "storageClassName"));
}

pub(super) fn of_ingress(request: &mut Request<'_>, root: &State) -> Result<(), Denied> {
    default(request.object, root, ("networking.k8s.io", "ingressclasses"), (INGRESS_CLASS, "ingressClassName"));
    Ok(())
}

fn default(
    object: &mut serde_json::Value,
    root: &State,
    (group, resource): (&str, &str),
    (annotation, field): (&str, &str),
) {
    // An empty name is a choice too: no class at all.
    let named = meta::at(object, &["metadata", "annotations", annotation]).is_some()
        || meta::at(object, &["spec", field]).is_some();
    if named {
        return;
    }
    let classes = root.list(group, resource, None).filter(|(_, class)| is_default_class(&record::parse(class)));
    if let Some((key, _)) = classes.min_by_key(|(key, class)| (Reverse(class.header.creation_ms), *key)) {
        meta::set(object, &["spec", field], key.name.as_str().into());
    }
}
