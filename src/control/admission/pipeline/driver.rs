//! Runs the stages of the write path, and awaits the admission webhooks after each of them.
//!
//! The driver needs no runtime. Unless a webhook matches, it finishes in its first poll and copies nothing, so the
//! caller chooses the thread on which the stages run.

use std::task::{Context, Poll, Waker};

use objects::Kind;
use serde_json::Value;
use state::State;

use super::stages::{WriteAdmissionError, WriteUnderAdmission};
use crate::admission::{AdmissionError, AdmissionOperation, AdmissionRequest};

/// The point of the write path at which webhooks are called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionWebhookPhase {
    /// After the mutating plugins, like the webhooks of a MutatingWebhookConfiguration.
    Mutating,
    /// After validation and the validating plugins, like the webhooks of a ValidatingWebhookConfiguration.
    Validating,
}

/// The admission webhooks of a cluster. They are registered in
/// [`ControllerAndAdmissionConfig`](crate::ControllerAndAdmissionConfig).
#[async_trait::async_trait]
pub trait AdmissionWebhooks: std::fmt::Debug + Send + Sync {
    /// Returns whether any webhook of either phase applies to such writes. It is asked for every write and must be
    /// cheap, because an object is parsed for the webhooks only if it returns true.
    fn matches(&self, kind: &Kind, subresource: &str, operation: AdmissionOperation, state: &State) -> bool;

    /// Calls the matching webhooks of one phase. Returns the object if mutating webhooks have changed it.
    ///
    /// # Errors
    /// Fails if a webhook denies the write, or cannot be reached and its failure policy is `Fail`.
    async fn call(
        &self,
        phase: AdmissionWebhookPhase,
        request: &AdmissionRequest<'_>,
        state: &State,
    ) -> Result<Option<Value>, AdmissionError>;
}

/// Admits one write: runs both stages, each followed by its webhooks. The request's object is then ready to be encoded.
///
/// # Errors
/// Returns the first rejection by a plugin, a webhook or validation.
pub async fn admit(write: &mut WriteUnderAdmission<'_>) -> Result<(), WriteAdmissionError> {
    let (AdmissionRequest { kind, subresource, operation, settings, .. }, state) = (&write.request, write.state);
    let settings = *settings;
    let webhooks = settings.webhooks.as_deref().filter(|all| all.matches(kind, subresource, *operation, state));
    write.mutate()?;
    if let Some(webhooks) = webhooks
        && let Some(mutated) = webhooks.call(AdmissionWebhookPhase::Mutating, &write.request, state).await?
    {
        write.accept_mutation(mutated)?;
    }
    write.validate()?;
    if let Some(webhooks) = webhooks {
        webhooks.call(AdmissionWebhookPhase::Validating, &write.request, state).await?;
    }
    Ok(())
}

/// Polls a future of the write path once, and returns `None` if it waits for a webhook.
pub fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
