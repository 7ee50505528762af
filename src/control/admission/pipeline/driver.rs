//! Runs the stages of the write path, and awaits the admission policies and webhooks after each of them.
//!
//! The driver needs no runtime. Unless a policy or webhook may match, it finishes in its first poll and copies nothing,
//! so the caller chooses the thread on which the stages run.

use std::task::{Context, Poll, Waker};

use super::stages::WriteUnderAdmission;
use crate::admission::WriteAdmissionError;
use crate::admission::dynamic::DynamicAdmissionRequest;

/// Maximum number of passes over the mutating policies and webhooks: their invocation, and one reinvocation.
const MAX_MUTATING_PASSES: usize = 2;

/// Admits one write: runs both stages, each followed by its policies and webhooks. The request's object is then ready
/// to be encoded.
///
/// # Errors
/// Returns the first rejection by a plugin, a policy, a webhook or validation.
pub async fn admit(write: &mut WriteUnderAdmission<'_>) -> Result<(), WriteAdmissionError> {
    if !write.needs_dynamic_admission() {
        let admitted = write.mutate().and_then(|()| write.validate());
        if admitted.is_err() {
            write.diagnostics.warnings.clear();
        }
        return admitted;
    }

    write.begin_mutation()?;
    let mut request = Box::new(write.dynamic_request());
    // The boxes keep the future of every other write small.
    let admitted = Box::pin(admit_dynamically(write, &mut request)).await;
    if admitted.is_err() {
        write.diagnostics.warnings.clear();
    }

    write.diagnostics.is_webhook_rejection = request.diagnostics.is_webhook_rejection;
    write.diagnostics.warnings.append(&mut request.diagnostics.warnings);
    write.diagnostics.audit_annotations.append(&mut request.diagnostics.audit_annotations);
    admitted
}

async fn admit_dynamically(
    write: &mut WriteUnderAdmission<'_>,
    request: &mut DynamicAdmissionRequest<'_>,
) -> Result<(), WriteAdmissionError> {
    let services = request.services;
    for _ in 0..MAX_MUTATING_PASSES {
        if !services.dynamic_admission.mutate(request).await? {
            break;
        }
        write.accept_mutation(request)?;
        write.refresh(request);
    }

    write.finish_mutation()?;
    write.validate()?;
    write.refresh(request);
    Ok(services.dynamic_admission.validate(request).await?)
}

/// Polls a future of the write path once, and returns `None` if it waits for a webhook.
pub fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
