//! Claims and volumes: none goes while it is in use, and no pod gets past the scheduler to one that another holds.

use state::State;

use super::{Denied, Request};
use crate::{json, storage};

pub(super) fn protect(request: &mut Request<'_>, _root: &State) -> Result<(), Denied> {
    let finalizer = if request.kind.namespaced { storage::CLAIM_PROTECTION } else { storage::VOLUME_PROTECTION };
    let finalizers = json::list(request.object, "metadata.finalizers");
    if !finalizers.iter().any(|present| present == finalizer) {
        finalizers.push(finalizer.into());
    }
    Ok(())
}

/// Of a pod that names its node itself.
pub(super) fn judge(request: &Request<'_>, root: &State) -> Result<(), Denied> {
    let node = json::text(request.object, "spec.nodeName");
    if node.is_empty() {
        return Ok(());
    }
    storage::check_holders(root, request.object, node).map_err(Denied::Forbidden)
}

pub(super) fn resize(request: &Request<'_>, root: &State) -> Result<(), Denied> {
    let size = |claim| objects::quantity::value(json::text(claim, "spec.resources.requests.storage"));
    let grows = request.old.is_some_and(|old| size(request.object) > size(old));
    if grows && !storage::class_of(root, request.object).is_some_and(|class| class["allowVolumeExpansion"] == true) {
        let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize";
        return Err(Denied::Forbidden(why.into()));
    }
    Ok(())
}
