//! Deletes a quarantined or damaged object, like Kubernetes' unsafe deletion of a corrupt object (KEP-3926).
//!
//! The object is removed at once, because a deletion timestamp cannot be written into its body.

use control::admission::dynamic::AdmissionTarget;
use control::admission::{self, AdmissionOperation};
use control::object::{quarantine, record};
use serde_json::Value;
use state::{CommandRejection, Key, Precondition, Record, State, StoreTransactionOp};

use crate::context::RequestContext;
use crate::response::status::{Result, StatusError};
use crate::verbs::write;

/// The verb that allows a deletion to skip finalizers and admission, as in Kubernetes.
const UNSAFE_DELETE_VERB: &str = "unsafe-delete-ignore-read-errors";
const WARNING: &str = "a quarantined object is removed at once, without waiting for finalizers or containers";

/// Removes one version of a quarantined object. Returns its placeholder, or `None` if a concurrent write changed it.
///
/// # Errors
/// 403 if the removal would skip a protection and the user lacks the verb for that.
pub async fn remove(
    call: &RequestContext,
    key: &Key,
    state: &State,
    stored: &Record,
    dry_run: bool,
) -> Result<Option<Value>> {
    let placeholder = quarantine::placeholder(&call.kind, stored).map_err(StatusError::internal)?;
    let object = record::parse(&placeholder).map_err(StatusError::internal)?;
    let mut cx = call.server.context();
    if is_protected(call, state, stored) {
        call.authorize_verb(UNSAFE_DELETE_VERB)?;
        admission::authorize_reserved(key, &call.user, call.server.services(), state)
            .map_err(|error| write::write_error(&call.kind, &key.name, error.into()))?;
    } else {
        write::admit_deletion(call, &object, || write::request_options(call), &mut cx, state).await?;
    }
    call.warnings.add([WARNING.to_owned()]);
    if dry_run {
        return Ok(Some(object));
    }

    let preconditions = vec![Precondition::revision(key.clone(), stored.revision)];
    let outcome = write::propose(call, &cx, preconditions, vec![StoreTransactionOp::delete(key.clone())]).await?;
    match outcome.rejection {
        None => Ok(Some(object)),
        Some(CommandRejection::Conflict(_) | CommandRejection::NotFound(_)) => Ok(None),
        Some(rejection) => Err(write::rejection_error(call, &key.name, rejection)),
    }
}

/// Returns whether an ordinary deletion might wait for a finalizer, or be rejected because of the object's body.
/// Cluster-scoped objects count, because Namespaces and CustomResourceDefinitions wait for their content.
fn is_protected(call: &RequestContext, state: &State, stored: &Record) -> bool {
    let target = AdmissionTarget { kind: &call.kind, subresource: "", operation: AdmissionOperation::Delete };
    !call.kind.namespaced
        || !stored.header.finalizers.is_empty()
        || call.server.services().dynamic_admission.may_match(&target, state)
}
