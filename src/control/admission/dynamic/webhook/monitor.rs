//! The interface through which a master limits and observes the calls of admission webhooks. It needs a clock, which
//! this crate does not have.

use std::fmt;
use std::time::Duration;

use super::{AdmissionWebhookPhase, WebhookCallError};
use crate::admission::AdmissionOperation;

/// Identifies one webhook of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdmissionWebhookId {
    /// The phase of the webhook, which is also the kind of its configuration.
    pub phase: AdmissionWebhookPhase,
    /// The name of the configuration.
    pub configuration: String,
    /// The name of the webhook within its configuration.
    pub name: String,
}

/// A call of an admission webhook that is about to start.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionWebhookCall<'a> {
    /// The webhook to call.
    pub webhook: &'a AdmissionWebhookId,
    /// The revision at which the webhook's configuration was last changed.
    pub revision: u64,
    /// The webhook's `timeoutSeconds`.
    pub timeout: Duration,
    /// Whether a failed call admits the request (`failurePolicy: Ignore`).
    pub fails_open: bool,
    /// The operation of the request that is admitted.
    pub operation: AdmissionOperation,
    /// Whether an API request waits for the call, and meanwhile counts towards the limit on concurrent requests.
    pub is_api_request: bool,
}

/// The result of a call of an admission webhook.
#[derive(Clone, Copy, Debug)]
pub enum WebhookCallOutcome<'a> {
    /// The webhook allowed the request.
    Allowed,
    /// The webhook denied the request with this HTTP status code.
    Denied(u16),
    /// The webhook gave no valid response.
    Failed(&'a WebhookCallError),
}

/// The reason why a webhook is not called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebhookPermitError {
    /// Too many requests wait for the webhook. The request is rejected with 429 whatever the failure policy is, so
    /// that load cannot bypass a webhook that works.
    #[error("too many requests are waiting for it, please try again later")]
    Overloaded,
    /// The webhook's last calls timed out, and other calls are finding out whether it has recovered. The failure policy
    /// applies.
    #[error("it is not responding: its last calls timed out")]
    Unresponsive,
}

/// The permission to make one call of a webhook. Dropping it cancels the call.
pub trait WebhookCallPermit: Send {
    /// Records the result of the call and releases the permit.
    fn finish(self: Box<Self>, outcome: WebhookCallOutcome<'_>);
}

/// Limits the concurrent calls of each admission webhook, and records their results for metrics and the cluster status.
#[async_trait::async_trait]
pub trait AdmissionWebhookMonitor: fmt::Debug + Send + Sync {
    /// Waits until a call may start, for no longer than the call's timeout.
    ///
    /// # Errors
    /// Fails if the webhook is overloaded or does not respond.
    async fn acquire(&self, call: AdmissionWebhookCall<'_>) -> Result<Box<dyn WebhookCallPermit>, WebhookPermitError>;
}
