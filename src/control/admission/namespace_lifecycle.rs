//! Namespace admission (`NamespaceLifecycle`): objects need an active namespace, each Namespace gets its name label and
//! finalizer, and system namespaces cannot be deleted.

use objects::meta;
use state::resource::NAMESPACES;
use state::{Key, Resource, State};

use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::object::json;

/// The label by which selectors find a namespace by its name.
const NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// The finalizer that the namespace controller removes when the namespace is empty.
const FINALIZER: &str = "kubernetes";
/// The namespaces that cannot be deleted, because clients and the system rely on them.
const IMMORTAL: &[&str] = &["default", "kube-system", "kube-public"];

/// Returns whether `key` is that of a Namespace that cannot be deleted.
pub(crate) fn is_immortal_namespace(key: &Key) -> bool {
    Resource::of(key) == NAMESPACES && IMMORTAL.contains(&key.name.as_str())
}

/// Rejects a create in a namespace that does not exist or is being deleted. The state machine checks this again.
pub(super) fn require_active(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    if !request.kind.namespaced {
        return Ok(());
    }
    let name = meta::namespace(request.object);
    match state.get(&Key::namespace(name)) {
        None => Err(AdmissionError::NamespaceNotFound(name.to_owned())),
        Some(namespace) if namespace.header.deletion_ms != 0 => {
            Err(AdmissionError::NamespaceTerminating(name.to_owned()))
        }
        Some(_) => Ok(()),
    }
}

pub(super) fn set_label_and_finalizer(request: &mut AdmissionRequest<'_>, _root: &State) -> Result<(), AdmissionError> {
    let name = meta::name(request.object).to_owned();
    json::set_entry(request.object, "metadata.labels", NAME_LABEL, name.into());

    if request.operation == AdmissionOperation::Create {
        let finalizers = json::list(request.object, "spec.finalizers");
        if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            finalizers.push(FINALIZER.into());
        }
    }
    Ok(())
}

pub(super) fn reject_system_deletion(request: &AdmissionRequest<'_>, _root: &State) -> Result<(), AdmissionError> {
    if IMMORTAL.contains(&meta::name(request.object)) {
        return Err(AdmissionError::Forbidden("this namespace may not be deleted".into()));
    }
    Ok(())
}
